//! `swarm doctor`: diagnoses problems with this machine and its node.
//!
//! Invariants:
//! - The checks modify nothing.
//! - Every check that finds a problem suggests a command to run.

use std::net::TcpListener;
use std::path::Path;
use std::time::Duration;

use jiff::Timestamp;
use schemars::JsonSchema;
use serde::Serialize;
use swarm_api::view::{
    JobListEntry, ListResponse, NodeCommandLimitation, NodeDiskSpace, NodeListEntry, NodeState,
    NodeStatus,
};
use swarm_api::{ApiError, ErrorCode, RemoteNodeClient, display, format_error_chain};
use swarm_daemon::{
    NodeRuntimeOptions, PORT_DEFAULT, SavedNodeSettings, check_data_dir, check_port,
    probe_commands, probe_protections, to_socket, to_sockets,
};
use swarm_executor::WasmHostKernelProtections;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::args::{self, GlobalArgs};
use super::bridge::proxy::as_ssh_url;
use super::node::node_dir;
use super::output::{TableRow, format_bytes, format_short_duration, print_list, sanitize};
use super::start::runtime_options;

/// Schema name for a list of [`DoctorCheckResult`].
pub(super) const CHECKS_SCHEMA: &str = "swarm.checks/1";
/// Threshold for the low disk space warning. Below it, a few jobs with outputs can fill the disk.
const FREE_BYTES_MIN: u64 = 2 << 30;
/// Threshold for the low inode warning. One environment can have this many files.
const FREE_INODES_MIN: u64 = 10_000;
/// The disk budget gets a warning if at most this fraction of it is available.
const AVAILABLE_BUDGET_DIVISOR: u64 = 5;
/// Timeout for connecting to a bootstrap address. A reachable machine accepts much sooner.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Clock skew that triggers a warning. Clocks without NTP drift this far within days. Only ages and
/// expiry times depend on clocks.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(5);

/// The status of a diagnostic check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub(super) enum DoctorCheckStatus {
    /// The check found no issue.
    Ok,
    /// The checked component works, but is degraded or likely to fail soon.
    Warning,
    /// The checked component does not work.
    Problem,
}

/// The result of one diagnostic check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub(super) struct DoctorCheckResult {
    /// The name of the check.
    check: &'static str,
    state: DoctorCheckStatus,
    /// A description of what the check found.
    found: String,
    /// A hint on what to do next; empty if the check passed.
    next: String,
}

impl DoctorCheckResult {
    fn ok(check: &'static str, found: impl Into<String>) -> Self {
        Self {
            check,
            state: DoctorCheckStatus::Ok,
            found: found.into(),
            next: String::new(),
        }
    }

    fn warning(check: &'static str, found: impl Into<String>, next: impl Into<String>) -> Self {
        Self {
            check,
            state: DoctorCheckStatus::Warning,
            found: found.into(),
            next: next.into(),
        }
    }

    fn problem(check: &'static str, found: impl Into<String>, next: impl Into<String>) -> Self {
        Self {
            state: DoctorCheckStatus::Problem,
            ..Self::warning(check, found, next)
        }
    }
}

impl TableRow for DoctorCheckResult {
    const HEADER: &'static [&'static str] = &["CHECK", "STATE", "FOUND", "HINT"];
    const WRAPPED_COLUMNS: &'static [&'static str] = &["FOUND"];

    fn cells(&self) -> Vec<String> {
        let state = format!("{:?}", self.state).to_lowercase();
        vec![
            self.check.into(),
            state,
            sanitize(&self.found),
            sanitize(&self.next),
        ]
    }

    fn id(&self) -> String {
        self.check.into()
    }
}

/// Runs `swarm doctor`.
pub(super) async fn doctor(
    global: &GlobalArgs,
    start: args::StartNodeArgs,
) -> Result<(), ApiError> {
    if global.node.as_deref().and_then(as_ssh_url).is_some() {
        let client = RemoteNodeClient::new(&node_dir(global)?);
        let status = client.status().await?;
        // Only what the node says itself: this machine's disk and kernel are not the node's.
        let options = NodeRuntimeOptions::new(&status.data);
        return report(global, check_running_node(&client, &status, &options).await);
    }
    let has_data_flag = start.data.is_some();
    let options = runtime_options(global, start)?;
    // The default may be the system service's node.
    let client = match has_data_flag {
        true => RemoteNodeClient::new(&options.data),
        false => RemoteNodeClient::new(&node_dir(global)?),
    };
    let mut checks = vec![data_dir_check(&options.data)];
    checks.extend(check_disk_space(&options.data));
    checks.push(check_wasm_sandbox(&options));
    checks.extend(match client.status().await {
        Ok(status) => check_running_node(&client, &status, &options).await,
        Err(failure) if failure.code == ErrorCode::Unreachable && failure != client.silent() => {
            check_stopped_node(&options).await
        }
        Err(failure) => vec![DoctorCheckResult::problem(
            "node",
            failure.message,
            failure.hint,
        )],
    });
    report(global, checks)
}

fn report(global: &GlobalArgs, checks: Vec<DoctorCheckResult>) -> Result<(), ApiError> {
    let problems: Vec<String> = checks
        .iter()
        .filter(|check| check.state == DoctorCheckStatus::Problem)
        .map(|check| check.next.clone())
        .collect();
    print_list(global.output, &ListResponse::new(CHECKS_SCHEMA, checks))?;
    let Some(next) = problems.first() else {
        return Ok(());
    };
    let message = format!(
        "{} found a problem",
        display::pluralize(problems.len() as u64, "check")
    );
    Err(ApiError::new(ErrorCode::Failed, message).hint(next.clone()))
}

fn data_dir_check(dir: &Path) -> DoctorCheckResult {
    const NAME: &str = "data directory";
    let shown = dir.display().to_string();
    if !dir.exists() {
        return DoctorCheckResult::warning(
            NAME,
            format!("{shown} does not exist yet"),
            format!("run `swarm start --data {shown}` to create it"),
        );
    }
    match check_data_dir(dir) {
        Err(error) => DoctorCheckResult::problem(
            NAME,
            error.to_string(),
            "choose another directory with `--data DIR`",
        ),
        Ok(()) if rustix::fs::access(dir, rustix::fs::Access::WRITE_OK).is_err() => {
            DoctorCheckResult::problem(
                NAME,
                format!("{shown} is not writable"),
                format!("run `ls -ld '{shown}'` to check its permissions"),
            )
        }
        Ok(()) => DoctorCheckResult::ok(NAME, shown),
    }
}

fn check_disk_space(dir: &Path) -> Option<DoctorCheckResult> {
    let disk = rustix::fs::statvfs(dir).ok()?;
    let free = disk.f_bavail.saturating_mul(disk.f_frsize);
    // File systems that allocate inodes on demand report none at all.
    if disk.f_files > 0 && disk.f_favail < FREE_INODES_MIN {
        let found = format!(
            "{} free, but only {} inodes",
            format_bytes(free),
            disk.f_favail
        );
        let next =
            "check `df -i` and delete files, or use another disk with `swarm start --data DIR`";
        return Some(DoctorCheckResult::warning("disk", found, next));
    }
    let found = format!("{} free", format_bytes(free));
    Some(match free < FREE_BYTES_MIN {
        true => DoctorCheckResult::warning(
            "disk",
            found,
            "free up space, or use another disk with `swarm start --data DIR`",
        ),
        false => DoctorCheckResult::ok("disk", found),
    })
}

/// Checks that the kernel can confine the wasm host with Landlock and seccomp, in addition to
/// WebAssembly's own isolation.
fn check_wasm_sandbox(options: &NodeRuntimeOptions) -> DoctorCheckResult {
    const NAME: &str = "sandbox";
    match probe_protections(options.wasm_host_command.clone()) {
        Ok(WasmHostKernelProtections {
            landlock: true,
            seccomp: true,
        }) => DoctorCheckResult::ok(
            NAME,
            "tasks are isolated from the network and the file system",
        ),
        Ok(_) => {
            let found = "Landlock or seccomp is unavailable: only WebAssembly isolates tasks from files and the network";
            DoctorCheckResult::warning(
                NAME,
                found,
                "check the kernel version with `uname -r`; a container may block features that the kernel supports",
            )
        }
        Err(error) => DoctorCheckResult::problem(
            NAME,
            format_error_chain(&error),
            "run `swarm version` to check the installation",
        ),
    }
}

/// Reports which native commands the running node runs, as it says itself.
async fn check_commands_of_node(
    client: &RemoteNodeClient,
    status: &NodeStatus,
) -> Option<DoctorCheckResult> {
    let nodes = client.nodes().await.ok()?.items;
    let node = nodes.into_iter().find(|node| node.id == status.node)?;
    Some(commands_result("the node", node.command_limitation))
}

/// Runs the test that a node would run when it starts.
fn probe_commands_without_node(options: &NodeRuntimeOptions) -> DoctorCheckResult {
    let is_writable = |it: &&Path| rustix::fs::access(*it, rustix::fs::Access::WRITE_OK).is_ok();
    let existing = options.data.ancestors().find(|it| it.exists());
    let directory = existing
        .filter(is_writable)
        .map_or_else(std::env::temp_dir, Path::to_owned);
    let offered = probe_commands(options, !options.open, &directory);
    let limitation = offered
        .obstacle()
        .map(|(it, detail)| NodeCommandLimitation::new(it, detail));
    commands_result("a node here", limitation)
}

fn commands_result(subject: &str, limitation: Option<NodeCommandLimitation>) -> DoctorCheckResult {
    const NAME: &str = "commands";
    let Some(limitation) = limitation else {
        return DoctorCheckResult::ok(NAME, format!("{subject} runs commands in a sandbox"));
    };
    let found = format!("{subject} {}", limitation.summary());
    match limitation.is_intended {
        true => DoctorCheckResult::ok(NAME, found),
        false => DoctorCheckResult::warning(NAME, found, limitation.remedy),
    }
}

/// Runs the checks for when no node is running: whether one could listen and join the swarm.
async fn check_stopped_node(options: &NodeRuntimeOptions) -> Vec<DoctorCheckResult> {
    let data = options.data.display();
    let node = DoctorCheckResult::warning(
        "node",
        format!("not running at {data}"),
        format!("run `swarm start --data {data}` to start a node"),
    );
    [
        probe_commands_without_node(options),
        node,
        check_listen_port(options),
    ]
    .into_iter()
    .chain(check_bootstrap(&options.bootstrap).await)
    .collect()
}

fn check_listen_port(options: &NodeRuntimeOptions) -> DoctorCheckResult {
    const NAME: &str = "port";
    if options.listen.is_empty() {
        let port = SavedNodeSettings::load(&options.data)
            .port
            .unwrap_or(PORT_DEFAULT);
        return match check_port(port) {
            Ok(()) => DoctorCheckResult::ok(NAME, format!("{port} is free")),
            Err(error) => DoctorCheckResult::warning(
                NAME,
                format!("{port}: {error}; the node will use the next free port"),
                "run `ss -tlpn` to find the process using the port",
            ),
        };
    }
    let bind_error = |address: &String| {
        Some(format!(
            "{address}: {}",
            TcpListener::bind(to_socket(address)?).err()?
        ))
    };
    match options.listen.iter().find_map(bind_error) {
        None => DoctorCheckResult::ok(NAME, format!("{} is available", options.listen.join(", "))),
        Some(error) => DoctorCheckResult::problem(
            NAME,
            error,
            "use a free port with `--listen 0.0.0.0:0`, or run `ss -tulpn` to find the process using this one",
        ),
    }
}

/// Checks that each bootstrap address accepts a TCP connection.
async fn check_bootstrap(addresses: &[String]) -> Option<DoctorCheckResult> {
    const NAME: &str = "bootstrap";
    let mut unreachable = Vec::new();
    for socket in addresses.iter().filter_map(|address| to_socket(address)) {
        if !matches!(
            timeout(CONNECT_TIMEOUT, TcpStream::connect(socket)).await,
            Ok(Ok(_))
        ) {
            unreachable.push(socket.to_string());
        }
    }
    let found = format!(
        "cannot connect to {}",
        display::abbreviate_list(&unreachable)
    );
    let next =
        "run `swarm status` on that machine to see its `listen` addresses, and check firewalls";
    match (addresses.len(), unreachable.len()) {
        (0, _) => None,
        (_, 0) => Some(DoctorCheckResult::ok(NAME, "all addresses are reachable")),
        (all, down) if down < all => Some(DoctorCheckResult::warning(NAME, found, next)),
        _ => Some(DoctorCheckResult::problem(NAME, found, next)),
    }
}

/// The hint for when the node is full of data that it must keep.
const FULL_BUDGET_HINT: &str = "find large jobs with `swarm df` and delete them with `swarm rm`, \
                                or give the node more space (`df`, `swarm start --disk`)";
const PEERS_CHECK: &str = "other nodes";
/// The hint for when another node is unreachable.
const UNREACHABLE_HINT: &str = "pass `--bootstrap` an address that this machine can reach; a firewall or guest Wi-Fi may \
                        block it; between two NATs, one router must forward port 7919";
/// The hint for when all previously reachable nodes have become unreachable.
const ALL_PEERS_LOST_HINT: &str = "check this machine's network with `ping 1.1.1.1`, and that the other machines are on, including any relay \
                          between NATs; this node keeps retrying";

/// Runs the checks that need a running node.
async fn check_running_node(
    client: &RemoteNodeClient,
    status: &NodeStatus,
    options: &NodeRuntimeOptions,
) -> Vec<DoctorCheckResult> {
    let mut checks = Vec::from_iter(check_commands_of_node(client, status).await);
    checks.push(check_node_storage(status));
    checks.push(check_listen_addresses(&status.addresses));
    checks.extend(check_version(status));
    if status.removed {
        checks.push(DoctorCheckResult::problem(
            PEERS_CHECK,
            "this machine was removed from the swarm",
            format!(
                "to readmit it, run `swarm remove --undo {}` on a machine of the swarm",
                status.name
            ),
        ));
    } else if status.join_pending {
        let found = "not in a swarm yet: the inviting machine is unreachable";
        checks.push(DoctorCheckResult::problem(
            PEERS_CHECK,
            found,
            UNREACHABLE_HINT,
        ));
    } else if let Ok(nodes) = client.nodes().await {
        let local_node = nodes.items.iter().find(|node| node.id == status.node);
        checks.extend(local_node.and_then(|node| node.disk).map(check_disk_budget));
        let others = nodes
            .items
            .iter()
            .filter(|node| node.id != status.node && node.state != NodeState::Left);
        checks.push(check_peers(&others.collect::<Vec<_>>(), options));
    }
    checks.extend(
        client
            .jobs()
            .await
            .map(|jobs| check_clock_skew(&jobs.items, &status.node)),
    );
    checks
}

fn check_version(status: &NodeStatus) -> Option<DoctorCheckResult> {
    let installed = env!("CARGO_PKG_VERSION");
    let found = if status.version != installed {
        format!(
            "the node runs version {}, but this is {installed}",
            status.version
        )
    } else if status.executable_replaced {
        "the node's executable was replaced after it started".to_owned()
    } else {
        return None;
    };
    let next = "restart the node with `swarm stop` and `swarm start`, or restart its service";
    Some(DoctorCheckResult::warning("version", found, next))
}

fn check_node_storage(status: &NodeStatus) -> DoctorCheckResult {
    let problem = |reason: &str, next: String| {
        DoctorCheckResult::problem("node", format!("cannot store new data: {reason}"), next)
    };
    match (&status.disk_full_reason, &status.blob_store_full_reason) {
        // The node cannot even delete jobs while its database is paused.
        (Some(reason), _) => problem(
            reason,
            "check `df -h` and `df -i`, and delete other files on the disk".into(),
        ),
        (None, Some(reason)) => problem(
            reason,
            format!("{FULL_BUDGET_HINT}; `swarm blob gc --grace 1s` deletes abandoned uploads"),
        ),
        (None, None) => DoctorCheckResult::ok("node", format!("{} is running", status.name)),
    }
}

/// Checks what the node could still take on. A budget that is full of caches is no problem.
fn check_disk_budget(disk: NodeDiskSpace) -> DoctorCheckResult {
    const NAME: &str = "disk budget";
    let found = format!(
        "{} of {} available for new data",
        format_bytes(disk.available_bytes),
        format_bytes(disk.capacity_bytes)
    );
    if disk.available_bytes > disk.capacity_bytes / AVAILABLE_BUDGET_DIVISOR {
        DoctorCheckResult::ok(NAME, found)
    } else {
        DoctorCheckResult::warning(NAME, found, FULL_BUDGET_HINT)
    }
}

fn check_listen_addresses(listen: &[String]) -> DoctorCheckResult {
    let is_local =
        |address: &String| to_socket(address).is_some_and(|socket| socket.ip().is_loopback());
    match listen.iter().all(is_local) {
        true => DoctorCheckResult::warning(
            "addresses",
            "other machines cannot reach this node",
            "restart the node with `--listen 0.0.0.0:0`",
        ),
        false => {
            let relayed = listen
                .iter()
                .any(|address| address.contains("/p2p-circuit"));
            let relay_note = if relayed {
                "; externally via a relay"
            } else {
                ""
            };
            DoctorCheckResult::ok(
                "addresses",
                format!(
                    "{}{relay_note}",
                    display::abbreviate_list(&to_sockets(listen))
                ),
            )
        }
    }
}

fn check_peers(others: &[&NodeListEntry], options: &NodeRuntimeOptions) -> DoctorCheckResult {
    let relayed = others
        .iter()
        .filter(|node| {
            node.link
                .as_ref()
                .is_some_and(|link| link.starts_with("over "))
        })
        .count();
    let relay_note = if relayed == 0 {
        String::new()
    } else {
        format!("; {relayed} via a relay because of NAT")
    };
    let unreachable = others
        .iter()
        .filter(|node| matches!(node.state, NodeState::Down | NodeState::Suspect));
    let unreachable: Vec<String> = unreachable
        .map(|it| {
            format!(
                "{} (last seen {} ago)",
                it.name,
                format_short_duration(Duration::from_millis(it.last_seen_ago_ms))
            )
        })
        .collect();
    match (others.len(), unreachable.len()) {
        (0, _) if options.bootstrap.is_empty() && !options.lan => {
            DoctorCheckResult::ok(PEERS_CHECK, "none known (single-node swarm)")
        }
        (0, _) => DoctorCheckResult::problem(PEERS_CHECK, "none known", UNREACHABLE_HINT),
        (all, 0) => DoctorCheckResult::ok(PEERS_CHECK, format!("{all}, all reachable{relay_note}")),
        (all, down) if down < all => DoctorCheckResult::warning(
            PEERS_CHECK,
            format!("unreachable: {}", display::abbreviate_list(&unreachable)),
            "run `swarm nodes` to check the nodes",
        ),
        _ => DoctorCheckResult::problem(
            PEERS_CHECK,
            format!(
                "all unreachable: {}",
                display::abbreviate_list(&unreachable)
            ),
            ALL_PEERS_LOST_HINT,
        ),
    }
}

/// Checks for clock skew. A job is timestamped by its submitter, so a time in the future means that
/// the submitter's clock is ahead of the local one.
fn check_clock_skew(jobs: &[JobListEntry], local_node: &str) -> DoctorCheckResult {
    let now = Timestamp::now();
    let remote_times = jobs
        .iter()
        .filter(|job| job.submitter != local_node)
        .filter_map(|job| job.submitted.parse::<Timestamp>().ok());
    let ahead = remote_times
        .max()
        .and_then(|newest| Duration::try_from(newest.duration_since(now)).ok());
    match ahead.filter(|ahead| *ahead > CLOCK_SKEW_MAX) {
        Some(ahead) => {
            let found = format!(
                "another node's clock is at least {} ahead of the local clock",
                format_short_duration(ahead)
            );
            DoctorCheckResult::warning(
                "clock",
                found,
                "run `timedatectl` on both machines to check their clocks",
            )
        }
        None => DoctorCheckResult::ok("clock", format!("{now:.0}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str, state: NodeState) -> NodeListEntry {
        NodeListEntry {
            id: name.repeat(16),
            name: name.into(),
            state,
            last_seen_ago_ms: 90_000,
            ..NodeListEntry::default()
        }
    }

    #[test]
    fn unreachable_nodes_are_listed() {
        let options = NodeRuntimeOptions::new("/data");
        let anna = node("anna", NodeState::Alive);
        let ben = node("ben", NodeState::Down);
        assert_eq!(check_peers(&[], &options).state, DoctorCheckStatus::Ok);
        assert_eq!(
            check_peers(
                &[],
                &NodeRuntimeOptions {
                    lan: true,
                    ..options.clone()
                }
            )
            .state,
            DoctorCheckStatus::Problem
        );
        assert_eq!(check_peers(&[&anna], &options).state, DoctorCheckStatus::Ok);
        let found = check_peers(&[&anna, &ben], &options);
        assert_eq!(found.state, DoctorCheckStatus::Warning);
        assert_eq!(found.found, "unreachable: ben (last seen 1m ago)");
        assert_eq!(
            check_peers(&[&ben], &options).state,
            DoctorCheckStatus::Problem
        );
    }

    #[test]
    fn port_in_use_is_reported() {
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let address = format!(
            "/ip4/127.0.0.1/tcp/{}",
            listener.local_addr().unwrap().port()
        );
        let options = NodeRuntimeOptions {
            listen: vec![address.clone()],
            ..NodeRuntimeOptions::new("/data")
        };
        let found = check_listen_port(&options);
        assert!(
            found.state == DoctorCheckStatus::Problem && found.found.starts_with(&address),
            "{found:?}"
        );
    }
}
