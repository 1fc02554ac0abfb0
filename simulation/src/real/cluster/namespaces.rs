//! One network namespace per node, so that nodes can be partitioned while clients still reach all
//! of them.
//!
//! Each node's namespace has one address. A separate hub namespace has two bridges: all nodes start
//! on the first, and partitioned nodes are moved to the second. The local API uses Unix sockets, so
//! clients keep working on both sides.
//!
//! Invariant: the namespaces are removed on drop. Their names contain this process's pid, and those
//! left by killed processes are removed at startup.
//!
//! A loopback proxy would not work, because nodes learn each other's addresses and dial them
//! directly. Without root, use a user namespace: `unshare -Urnm sh -c 'mount -t tmpfs tmpfs /run &&
//! swarm-sim cluster …'`.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};

use super::TestClusterError;

const NETNS_DIR: &str = "/run/netns";
const PREFIX: &str = "swarm-sim-";
/// Nodes get the public addresses 203.0.113.1 and up, so the node number must fit in the last
/// octet.
const NODES_MAX: usize = 250;
/// A fixed port is safe, because nothing else listens in a node's namespace.
const PORT: u16 = 4100;

/// Gives each cluster of this process a unique number, because tests run several at once.
static NEXT_CLUSTER_ID: AtomicUsize = AtomicUsize::new(0);

/// An `nft` ruleset that drops new inbound connections.
const DROP_INBOUND_RULES: &str = r#"table inet router { chain in {
    type filter hook input priority filter
    iifname "eth0" ct state new drop
}
}"#;

/// The network in which a node's processes run.
#[derive(Clone, Debug)]
pub(super) enum TestNodeNetworkMode {
    /// The host's loopback interface.
    Loopback,
    /// A dedicated network namespace.
    Namespace { namespace: String, host: String },
}

impl TestNodeNetworkMode {
    /// Builds a command that runs `program` in this network. The child's pid is that of `program`.
    pub(super) fn command(&self, program: &Path) -> Command {
        match self {
            Self::Loopback => Command::new(program),
            Self::Namespace { namespace, .. } => {
                // `ip netns exec` would remount /sys, hiding the cgroups that the command sandbox
                // needs.
                let mut command = Command::new("nsenter");
                command
                    .arg(format!("--net={NETNS_DIR}/{namespace}"))
                    .arg(program);
                command
            }
        }
    }

    /// Returns the listen address for a node's first start.
    pub(super) fn listen_address(&self) -> String {
        let port = match self {
            Self::Loopback => 0,
            Self::Namespace { .. } => PORT,
        };
        format!("{}{port}", self.address_prefix())
    }

    /// Returns the prefix of the multiaddr at which peers can dial a node in this network.
    pub(super) fn address_prefix(&self) -> String {
        let host = match self {
            Self::Loopback => "127.0.0.1",
            Self::Namespace { host, .. } => host,
        };
        format!("/ip4/{host}/tcp/")
    }
}

/// The network namespaces of one cluster.
#[derive(Debug)]
pub(super) struct NetworkNamespaces {
    prefix: String,
    nodes: usize,
}

impl NetworkNamespaces {
    /// Creates namespaces for `nodes` nodes, all attached to the first bridge.
    pub(super) fn create(nodes: usize) -> Result<Self, TestClusterError> {
        if nodes > NODES_MAX {
            return Err(TestClusterError::InvalidOptions(format!(
                "network partitions support at most {NODES_MAX} nodes"
            )));
        }
        remove_stale();
        let cluster = NEXT_CLUSTER_ID.fetch_add(1, Ordering::Relaxed);
        let namespaces = Self {
            prefix: format!("{PREFIX}{}-{cluster}-", std::process::id()),
            nodes,
        };
        run_ip_batch(&[], &namespaces.add_namespaces_script())?;
        let hub = namespaces.hub();
        run_ip_batch(&["-n", &hub], &namespaces.hub_setup_script())?;
        for node in 0..nodes {
            run_ip_batch(&["-n", &namespaces.name(node)], &node_setup_script(node))?;
        }
        Ok(namespaces)
    }

    pub(super) fn network(&self, node: usize) -> TestNodeNetworkMode {
        TestNodeNetworkMode::Namespace {
            namespace: self.name(node),
            host: host(node),
        }
    }

    /// Partitions the nodes in `side` from all others.
    pub(super) fn partition(&self, side: &[usize]) -> Result<(), TestClusterError> {
        self.assign_bridges(|node| side.contains(&node))
    }

    /// Blocks inbound connections to all nodes but the first, as NAT routers would.
    pub(super) fn block_inbound(&self) -> Result<(), TestClusterError> {
        (1..self.nodes).try_for_each(|node| {
            let mut nft = Command::new("ip");
            nft.args(["netns", "exec", &self.name(node), "nft", "-f", "-"]);
            run_with_stdin(nft, DROP_INBOUND_RULES)
        })
    }

    /// Sets whether the nodes other than the first have routes to each other. Without routes, their
    /// dials to each other fail immediately.
    pub(super) fn set_direct_routes(&self, are_enabled: bool) -> Result<(), TestClusterError> {
        let action = if are_enabled { "del" } else { "add" };
        (1..self.nodes).try_for_each(|node| {
            let others = (1..self.nodes).filter(|other| *other != node);
            let lines = others.map(|other| format!("route {action} unreachable {}\n", host(other)));
            run_ip_batch(&["-n", &self.name(node)], &lines.collect::<String>())
        })
    }

    /// Limits a node's link to this many Mbit/s in each direction.
    pub(super) fn throttle(&self, node: usize, megabits: u32) -> Result<(), TestClusterError> {
        [
            (self.name(node), "eth0".to_owned()),
            (self.hub(), format!("port{node}")),
        ]
        .iter()
        .try_for_each(|(namespace, device)| {
            let mut tc = Command::new("tc");
            tc.args(["-n", namespace, "-batch", "-"]);
            run_with_stdin(
                tc,
                &format!(
                    "qdisc add dev {device} root tbf rate {megabits}mbit burst 16k latency 100ms\n"
                ),
            )
        })
    }

    /// Makes the hub drop packets larger than `bytes`, without an ICMP message to the sender.
    pub(super) fn drop_packets_over(&self, bytes: u32) -> Result<(), TestClusterError> {
        (0..self.nodes).try_for_each(|node| {
            // Packets that use segmentation offload are exempt from the MTU.
            run_ip_batch(&["-n", &self.name(node)], "link set eth0 gso_max_segs 1\n")?;
            run_ip_batch(
                &["-n", &self.hub()],
                &format!("link set port{node} mtu {bytes}\n"),
            )
        })
    }

    /// Removes any partition.
    pub(super) fn heal(&self) -> Result<(), TestClusterError> {
        self.assign_bridges(|_| false)
    }

    fn assign_bridges(
        &self,
        is_partitioned: impl Fn(usize) -> bool,
    ) -> Result<(), TestClusterError> {
        let bridge = |node| {
            if is_partitioned(node) {
                "bridge1"
            } else {
                "bridge0"
            }
        };
        let lines =
            (0..self.nodes).map(|node| format!("link set port{node} master {}\n", bridge(node)));
        run_ip_batch(&["-n", &self.hub()], &lines.collect::<String>())
    }

    fn hub(&self) -> String {
        format!("{}hub", self.prefix)
    }

    fn name(&self, node: usize) -> String {
        format!("{}{node}", self.prefix)
    }

    fn add_namespaces_script(&self) -> String {
        let names = (0..self.nodes)
            .map(|node| self.name(node))
            .chain([self.hub()]);
        names.map(|name| format!("netns add {name}\n")).collect()
    }

    fn hub_setup_script(&self) -> String {
        let bridges = ["bridge0", "bridge1"]
            .map(|name| format!("link add {name} type bridge\nlink set {name} up\n"));
        let veth_pair = |node| {
            let namespace = self.name(node);
            format!(
                "link add port{node} type veth peer name eth0 netns {namespace}\n\
                 link set port{node} master bridge0\nlink set port{node} up\n"
            )
        };
        bridges
            .into_iter()
            .chain((0..self.nodes).map(veth_pair))
            .collect()
    }
}

impl Drop for NetworkNamespaces {
    fn drop(&mut self) {
        remove(|name| name.starts_with(&self.prefix));
    }
}

fn node_setup_script(node: usize) -> String {
    format!(
        "link set lo up\naddr add {}/24 dev eth0\nlink set eth0 up\n",
        host(node)
    )
}

fn host(node: usize) -> String {
    format!("203.0.113.{}", node + 1)
}

/// Removes the namespaces of processes that were killed.
fn remove_stale() {
    remove(|name| {
        let process = name
            .strip_prefix(PREFIX)
            .and_then(|rest| rest.split('-').next());
        process.is_some_and(|id| !Path::new("/proc").join(id).exists())
    });
}

/// Deletes the namespaces whose names match. This also deletes their interfaces, including the peer
/// end of each veth pair.
fn remove(matches: impl Fn(&str) -> bool) {
    let names = fs::read_dir(NETNS_DIR)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.file_name());
    for name in names
        .filter_map(|name| name.into_string().ok())
        .filter(|name| matches(name))
    {
        if let Err(error) = run_ip_batch(&[], &format!("netns del {name}\n")) {
            stderr_line!("{error}");
        }
    }
}

/// Runs `lines` with `ip -batch`.
fn run_ip_batch(options: &[&str], lines: &str) -> Result<(), TestClusterError> {
    let mut command = Command::new("ip");
    command.args(options).args(["-batch", "-"]);
    run_with_stdin(command, lines)
}

/// Runs a command with `lines` as its stdin.
fn run_with_stdin(mut command: Command, lines: &str) -> Result<(), TestClusterError> {
    let name = format!("{command:?}");
    let failed = |stderr: String| TestClusterError::NetworkSetup {
        command: name.clone(),
        stderr: format!("{stderr} (requires root or `unshare -Urnm`; see --help)"),
    };
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|error| failed(error.to_string()))?;
    let written = child
        .stdin
        .take()
        .map_or(Ok(()), |mut stdin| stdin.write_all(lines.as_bytes()));
    let output = child
        .wait_with_output()
        .map_err(|error| failed(error.to_string()))?;
    match (output.status.success(), written) {
        (true, Ok(())) => Ok(()),
        (true, Err(error)) => Err(failed(error.to_string())),
        (false, _) => Err(failed(
            String::from_utf8_lossy(&output.stderr).trim().into(),
        )),
    }
}
