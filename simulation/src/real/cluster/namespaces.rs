//! A network of its own for each node, so that some can be cut off from the others while users reach all of them.
//!
//! Every node has a network namespace with one address; a further namespace, the hub, has two bridges. All nodes are at the
//! first bridge; nodes that are cut off are moved to the second. The sockets of the local API are files, so users on both
//! sides go on.
//!
//! Always true: what was made is removed when this is dropped. Names contain the id of this process; namespaces of killed processes are
//! removed first.
//!
//! Why not a proxy on loopback: nodes learn each other's addresses from each other and dial them past any proxy. Without
//! root, use a user namespace: `unshare -Urnm sh -c 'mount -t tmpfs tmpfs /run && swarm-sim cluster …'`.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};

use super::ClusterError;

const NAMED: &str = "/run/netns";
const PREFIX: &str = "swarm-sim-";
/// Addresses are 203.0.113.1 and so on, which are public: the last byte counts the nodes.
const NODES_MAX: usize = 250;
/// Nothing else listens in a namespace of our own.
const PORT: u16 = 4100;

/// Numbers the clusters of this process, of which tests run several at once.
static CLUSTERS: AtomicUsize = AtomicUsize::new(0);

/// Rules of a firewall, for `nft`.
const ONLY_ANSWERS: &str = r#"table inet router { chain in {
    type filter hook input priority filter
    iifname "eth0" ct state new drop
}
}"#;

/// Where a node's processes live.
#[derive(Clone, Debug)]
pub(super) enum Home {
    /// On this machine's loopback.
    Here,
    /// In a network namespace.
    Apart { namespace: String, host: String },
}

impl Home {
    /// A command that runs `program` there; it keeps the process id.
    pub(super) fn command(&self, program: &Path) -> Command {
        match self {
            Self::Here => Command::new(program),
            Self::Apart { namespace, .. } => {
                // `ip netns exec` would mount another /sys, without the cgroups that the sandbox of commands needs.
                let mut command = Command::new("nsenter");
                command.arg(format!("--net={NAMED}/{namespace}")).arg(program);
                command
            }
        }
    }

    /// Where to listen for the first time.
    pub(super) fn listen(&self) -> String {
        let port = match self {
            Self::Here => 0,
            Self::Apart { .. } => PORT,
        };
        format!("{}{port}", self.dialable())
    }

    /// The beginning of the address at which others can dial the node in this namespace.
    pub(super) fn dialable(&self) -> String {
        let host = match self {
            Self::Here => "127.0.0.1",
            Self::Apart { host, .. } => host,
        };
        format!("/ip4/{host}/tcp/")
    }
}

/// The networks of some nodes.
#[derive(Debug)]
pub(super) struct Namespaces {
    prefix: String,
    nodes: usize,
}

impl Namespaces {
    /// Makes the networks of `nodes` nodes, all at the first bridge.
    pub(super) fn create(nodes: usize) -> Result<Self, ClusterError> {
        if nodes > NODES_MAX {
            return Err(ClusterError::Options(format!("partitions are for at most {NODES_MAX} nodes")));
        }
        remove_left_behind();
        let cluster = CLUSTERS.fetch_add(1, Ordering::Relaxed);
        let namespaces = Self { prefix: format!("{PREFIX}{}-{cluster}-", std::process::id()), nodes };
        batch(&[], &namespaces.add_namespaces())?;
        let hub = namespaces.hub();
        batch(&["-n", &hub], &namespaces.build_hub())?;
        for node in 0..nodes {
            batch(&["-n", &namespaces.name(node)], &settle(node))?;
        }
        Ok(namespaces)
    }

    /// Where a node lives.
    pub(super) fn home(&self, node: usize) -> Home {
        Home::Apart { namespace: self.name(node), host: host(node) }
    }

    /// Cuts these nodes off from all others.
    pub(super) fn cut(&self, side: &[usize]) -> Result<(), ClusterError> {
        self.arrange(|node| side.contains(&node))
    }

    /// Lets only answers in to all nodes but the first, as routers do.
    pub(super) fn hide_from_each_other(&self) -> Result<(), ClusterError> {
        (1..self.nodes).try_for_each(|node| {
            let mut nft = Command::new("ip");
            nft.args(["netns", "exec", &self.name(node), "nft", "-f", "-"]);
            feed(nft, ONLY_ANSWERS)
        })
    }

    /// Limits a node's link to this many Mbit/s in each direction.
    pub(super) fn throttle(&self, node: usize, megabits: u32) -> Result<(), ClusterError> {
        [(self.name(node), "eth0".to_owned()), (self.hub(), format!("port{node}"))].iter().try_for_each(
            |(space, device)| {
                let mut tc = Command::new("tc");
                tc.args(["-n", space, "-batch", "-"]);
                feed(tc, &format!("qdisc add dev {device} root tbf rate {megabits}mbit burst 16k latency 100ms\n"))
            },
        )
    }

    /// Ends every cut.
    pub(super) fn heal(&self) -> Result<(), ClusterError> {
        self.arrange(|_| false)
    }

    fn arrange(&self, is_apart: impl Fn(usize) -> bool) -> Result<(), ClusterError> {
        let bridge = |node| if is_apart(node) { "bridge1" } else { "bridge0" };
        let lines = (0..self.nodes).map(|node| format!("link set port{node} master {}\n", bridge(node)));
        batch(&["-n", &self.hub()], &lines.collect::<String>())
    }

    fn hub(&self) -> String {
        format!("{}hub", self.prefix)
    }

    fn name(&self, node: usize) -> String {
        format!("{}{node}", self.prefix)
    }

    fn add_namespaces(&self) -> String {
        let names = (0..self.nodes).map(|node| self.name(node)).chain([self.hub()]);
        names.map(|name| format!("netns add {name}\n")).collect()
    }

    fn build_hub(&self) -> String {
        let bridges = ["bridge0", "bridge1"].map(|name| format!("link add {name} type bridge\nlink set {name} up\n"));
        let cable = |node| {
            let namespace = self.name(node);
            format!(
                "link add port{node} type veth peer name eth0 netns {namespace}\n\
                 link set port{node} master bridge0\nlink set port{node} up\n"
            )
        };
        bridges.into_iter().chain((0..self.nodes).map(cable)).collect()
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        remove(|name| name.starts_with(&self.prefix));
    }
}

fn settle(node: usize) -> String {
    format!("link set lo up\naddr add {}/24 dev eth0\nlink set eth0 up\n", host(node))
}

fn host(node: usize) -> String {
    format!("203.0.113.{}", node + 1)
}

/// Removes the namespaces of processes that were killed.
fn remove_left_behind() {
    remove(|name| {
        let process = name.strip_prefix(PREFIX).and_then(|rest| rest.split('-').next());
        process.is_some_and(|id| !Path::new("/proc").join(id).exists())
    });
}

/// Removing a namespace removes what is in it, and with the hub's ports the other ends of the cables.
fn remove(chosen: impl Fn(&str) -> bool) {
    let names = fs::read_dir(NAMED).into_iter().flatten().flatten().map(|entry| entry.file_name());
    for name in names.filter_map(|name| name.into_string().ok()).filter(|name| chosen(name)) {
        if let Err(error) = batch(&[], &format!("netns del {name}\n")) {
            stderr_line!("{error}");
        }
    }
}

/// Runs lines of `ip`.
fn batch(options: &[&str], lines: &str) -> Result<(), ClusterError> {
    let mut command = Command::new("ip");
    command.args(options).args(["-batch", "-"]);
    feed(command, lines)
}

/// Runs a command that reads these lines.
fn feed(mut command: Command, lines: &str) -> Result<(), ClusterError> {
    let name = format!("{command:?}");
    let failed = |said: String| ClusterError::Network {
        command: name.clone(),
        said: format!("{said} (it takes root, or `unshare -Urnm`; see --help)"),
    };
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|error| failed(error.to_string()))?;
    let written = child.stdin.take().map_or(Ok(()), |mut stdin| stdin.write_all(lines.as_bytes()));
    let output = child.wait_with_output().map_err(|error| failed(error.to_string()))?;
    match (output.status.success(), written) {
        (true, Ok(())) => Ok(()),
        (true, Err(error)) => Err(failed(error.to_string())),
        (false, _) => Err(failed(String::from_utf8_lossy(&output.stderr).trim().into())),
    }
}
