//! `swarm start`: runs a node in the foreground, from startup to graceful shutdown.

use std::io::{IsTerminal, Write, stderr};
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::time::Duration;

use swarm_api::view::{NodeStatus, STATUS_SCHEMA};
use swarm_api::{ApiError, ErrorCode, display, format_error_chain};
use swarm_daemon::{
    AllowCommandsFlag, ApiServer, ApiServerError, AvailabilityRules, BandwidthLimits,
    COPIED_KEY_FILE, DataDirLockHolder, DrainOutcome, DrainRequest, FatalServiceError,
    HttpServerOptions, JoinRefusal, NetworkStartError, NodeHandle, NodeIdentity, NodeKeyFileError,
    NodeRuntime, NodeRuntimeOptions, NodeStartError, SCRUB_INTERVAL_MIN, SavedNodeSettings,
    archive_node_data,
};
use swarm_protocol::admission::{InvitationCode as Invitation, NodeAdmissionError, Role};
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::admission::{join_command, join_instructions};
use super::args::{self, GlobalArgs};
use super::node::data_dir;
use super::output::{CliOutputFormat, OPEN_SWARM_WARNING, SchemaTaggedJson, json_line};
use super::stdio::{StdoutWriter, is_stderr_json};
use super::value_parsers::{BootstrapPeer, HttpListenSetting};
use super::{restart, secrets};

/// The drain timeout when no task is running and no blob is pinned. It covers the ten seconds that
/// a peer must be connected before it is sent blobs, plus a few round trips to each replica.
const IDLE_DRAIN_TIMEOUT: Duration = Duration::from_secs(15);
/// Listen addresses are discovered one by one. The list counts as complete once it has not changed
/// for this long.
const ADDRESSES_SETTLE_TIME: Duration = Duration::from_millis(150);
/// Timeout for the list of listen addresses to settle.
const ADDRESSES_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an invited node waits to be admitted before it reports `ready` anyway.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(5);
/// Lifetime of the invitation printed on first start: long enough to set up the next machine.
const INVITATION_LIFETIME: Duration = Duration::from_secs(3600);

/// Why a node stopped, which determines whether it restarts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NodeStopReason {
    /// The node was asked to shut down.
    Shutdown,
    /// Another running node has the same key. This node restarts with a new key.
    DuplicateIdentity,
    /// The node is switching to another swarm, and restarts as a new node.
    SwitchSwarm,
}

/// Runs a node until it is asked to stop.
pub(super) async fn start(global: &GlobalArgs, args: args::StartNodeArgs) -> Result<(), ApiError> {
    // Install the handlers first, so that a signal during startup is not lost.
    let mut signals = ShutdownSignals::new()?;
    let leave = args.leave;
    let secrets = secrets::read_all(&args.secrets)?;
    let options = NodeRuntimeOptions {
        secrets,
        ..runtime_options(global, args)?
    };
    loop {
        match run_node(global.output, options.clone(), leave, &mut signals).await? {
            NodeStopReason::Shutdown => return Ok(()),
            NodeStopReason::DuplicateIdentity => {}
            NodeStopReason::SwitchSwarm => leave_swarm(&options.data)?,
        }
    }
}

/// Moves the previous swarm's data aside within the data directory.
fn leave_swarm(data: &Path) -> Result<(), ApiError> {
    let aside = archive_node_data(data).map_err(|error| {
        let message = format!(
            "cannot move the old swarm's data aside in `{}`",
            data.display()
        );
        ApiError::with_cause(ErrorCode::Failed, &message, &error)
            .hint("use a new directory with `swarm start --data DIR --bootstrap …`")
    })?;
    stderr_line!(
        "left the swarm; its data was moved to `{}` and can be deleted",
        aside.display()
    );
    Ok(())
}

async fn run_node(
    output: CliOutputFormat,
    options: NodeRuntimeOptions,
    leave: bool,
    signals: &mut ShutdownSignals,
) -> Result<NodeStopReason, ApiError> {
    let is_invited = options.invitation.is_some();
    let allows_commands = options.commands == Some(AllowCommandsFlag::Any);
    let mut runtime = tokio::select! {
        started = restart::start_when_unlocked(options) => started.map_err(|error| startup_error(&error))?,
        () = signals.recv() => return Ok(NodeStopReason::Shutdown),
    };
    let node = runtime.handle().clone();
    let rejected = runtime.join_rejected();
    let options_refused = runtime.options_refused();
    let notice = tokio::spawn(print_volunteer_notice(node.clone(), allows_commands));
    let reason = tokio::select! {
        refusal = options_refused => Err(startup_error(&refusal)),
        rejection = rejected => match rejection.reason {
            NodeAdmissionError::OtherSwarm if leave => Ok(NodeStopReason::SwitchSwarm),
            _ => Err(admission_error(&node, &rejection, is_invited)),
        },
        reason = serve(output, &mut runtime, is_invited, signals) => reason,
    };
    notice.abort();
    if reason.is_ok() {
        tracing::info!("node stopping");
    }
    runtime.shutdown().await;
    reason
}

/// Prints the node's addresses, then waits until the node has to stop.
async fn serve(
    output: CliOutputFormat,
    runtime: &mut NodeRuntime,
    is_invited: bool,
    signals: &mut ShutdownSignals,
) -> Result<NodeStopReason, ApiError> {
    let api = runtime.api().clone();
    let node = runtime.handle().clone();
    let duplicate_detected = runtime.duplicate_identity_detected();
    announce_startup(output, &api, &node, is_invited).await?;
    tokio::select! {
        crash = runtime.crashed() => Err(crash_error(&crash, &node.data_dir)),
        () = api.drained() => Ok(NodeStopReason::Shutdown),
        () = signals.recv() => drain_and_stop(&node, None, signals).await,
        request = node.drain_requested() => drain_and_stop(&node, Some(request), signals).await,
        () = duplicate_detected => discard_duplicate_identity(&node),
    }
}

/// Builds the error for a node that the swarm refused to admit.
fn admission_error(
    node: &NodeHandle,
    JoinRefusal { address, reason }: &JoinRefusal,
    invited: bool,
) -> ApiError {
    let host = address.split('/').nth(2).unwrap_or(address);
    let (message, hint) = match reason {
        NodeAdmissionError::Uninvited if invited => (
            format!("the machine at {host} did not issue this invitation"),
            "pass `--bootstrap CODE@ADDRESS` exactly as `swarm invite` printed it",
        ),
        NodeAdmissionError::Uninvited => (
            format!("the swarm at {host} is closed; run `swarm invite` on one of its machines"),
            "run `swarm start --bootstrap CODE@ADDRESS` on this machine with that invitation",
        ),
        NodeAdmissionError::PeerIsOpen => (
            format!(
                "the swarm at {host} is open: any machine that connects joins with full access"
            ),
            "run `swarm start --open --bootstrap ADDRESS` to join anyway",
        ),
        NodeAdmissionError::OtherSwarm => (
            other_swarm_message(node, host),
            "run `swarm start --leave --bootstrap …` to leave the current swarm",
        ),
        why => (why.to_string(), ""),
    };
    ApiError::new(ErrorCode::NotAllowed, message).hint(hint)
}

fn other_swarm_message(node: &NodeHandle, host: &str) -> String {
    let me = node.node();
    let admission = node.admission();
    let others = admission
        .roster()
        .nodes()
        .filter(|(other, standing)| *other != me && standing.role.is_some());
    let names: Vec<_> = others
        .map(|(other, it)| {
            if it.name.is_empty() {
                format!("{other:?}")
            } else {
                it.name.clone()
            }
        })
        .collect();
    format!(
        "the machine at {host} belongs to another swarm; this machine is in a swarm with {}",
        display::abbreviate_list(&names)
    )
}

/// Discards a key that another node was already using, so that this node restarts with a new
/// identity.
fn discard_duplicate_identity(node: &NodeHandle) -> Result<NodeStopReason, ApiError> {
    let data = &node.data_dir;
    NodeIdentity::retire_key_file(data).map_err(|error| {
        let hint = format!(
            "run `rm '{}/identity.key'`, and `swarm start` will generate a new key",
            data.display()
        );
        let message =
            "this data directory is a clone of another node's, and its key cannot be replaced";
        ApiError::with_cause(ErrorCode::Failed, message, &error).hint(hint)
    })?;
    tracing::warn!(
        "restarting with a new key; the duplicate key was moved to `{}/{COPIED_KEY_FILE}`",
        data.display()
    );
    SavedNodeSettings::update(data, |home| home.port = None);
    Ok(NodeStopReason::DuplicateIdentity)
}

/// Converts the flags of `swarm start` into runtime options.
pub(super) fn runtime_options(
    global: &GlobalArgs,
    args: args::StartNodeArgs,
) -> Result<NodeRuntimeOptions, ApiError> {
    let data = args.data.map_or_else(|| data_dir(global), Ok)?;
    // Use an absolute path, so that the one shown by `swarm status` is valid from any working
    // directory.
    let data = std::path::absolute(&data).unwrap_or(data);
    let (bootstrap, invitation) = split_bootstrap(args.bootstrap, args.lan)?;
    let http = match args.http {
        Some(HttpListenSetting::Off) => None,
        Some(HttpListenSetting::At(address)) => Some(HttpServerOptions {
            listen: Some(address),
            hosts: args.http_host,
        }),
        None => Some(HttpServerOptions {
            listen: None,
            hosts: args.http_host,
        }),
    };
    let rate = |bytes: Option<u64>| bytes.and_then(NonZeroU64::new);
    let defaults = NodeRuntimeOptions::new(data);
    Ok(NodeRuntimeOptions {
        name: args.name,
        listen: args.listen,
        shared_dir: std::env::var_os("RUNTIME_DIRECTORY").map(PathBuf::from),
        http,
        bootstrap,
        invitation,
        lan: args.lan,
        uses_any_relay: args.use_any_relay,
        open: args.open,
        labels: args.labels.into_iter().collect(),
        commands: args.allow_commands,
        no_sandbox: args.no_sandbox,
        allow_network: args.allow_network,
        folders: args.folders,
        resources: args.resources.into_iter().collect(),
        disk_bytes: args.disk,
        disk_reserve_bytes: args.disk_reserve,
        upload_rates: BandwidthLimits {
            total: rate(args.upload_rate),
            per_peer: rate(args.upload_rate_per_peer),
        },
        download_rates: BandwidthLimits {
            total: rate(args.download_rate),
            per_peer: rate(args.download_rate_per_peer),
        },
        slots: args.slots.map_or(defaults.slots, |slots| {
            usize::try_from(slots).unwrap_or(usize::MAX)
        }),
        memory_bytes: args.memory.unwrap_or(defaults.memory_bytes),
        speed: args.speed,
        task_priority: args
            .task_priority
            .map_or(defaults.task_priority, Into::into),
        availability: AvailabilityRules {
            hours: args.hours.clone(),
            condition: args.only_when.clone(),
            works_on_battery: args.on_battery,
            power_supply_dir: args
                .power_supply_dir
                .clone()
                .unwrap_or_else(|| defaults.availability.power_supply_dir.clone()),
        },
        notify: args.notify.clone(),
        drain_timeout: args.drain_timeout.unwrap_or(defaults.drain_timeout),
        gc_grace: args.gc_grace.unwrap_or(defaults.gc_grace),
        repair_delay: args.repair_delay.unwrap_or(defaults.repair_delay),
        scrub_interval: args.scrub_every.map_or(defaults.scrub_interval, |every| {
            every.max(SCRUB_INTERVAL_MIN)
        }),
        code_cache_bytes: args.code_cache.unwrap_or(defaults.code_cache_bytes),
        layer_cache_bytes: args.layer_cache.unwrap_or(defaults.layer_cache_bytes),
        swarm: args.swarm.unwrap_or(defaults.swarm),
        ..defaults
    })
}

/// Splits `--bootstrap` values into the addresses to dial and the invitation to present.
fn split_bootstrap(
    peers: Vec<BootstrapPeer>,
    lan: bool,
) -> Result<(Vec<String>, Option<Invitation>), ApiError> {
    let mut codes: Vec<Invitation> = peers.iter().filter_map(|peer| peer.code).collect();
    codes.dedup();
    if codes.len() > 1 {
        let message = "--bootstrap accepts only one invitation";
        return Err(ApiError::new(ErrorCode::Usage, message)
            .hint("pass the invitation as `--bootstrap CODE@ADDRESS`"));
    }
    if !lan && peers.iter().any(|peer| peer.address.is_none()) {
        let message = "an invitation without an address requires local network discovery";
        return Err(ApiError::new(ErrorCode::Usage, message)
            .hint("add `--lan`, or give the address with `--bootstrap CODE@ADDRESS`"));
    }
    Ok((
        peers.into_iter().filter_map(|peer| peer.address).collect(),
        codes.pop(),
    ))
}

fn locked_hint(dir: &Path) -> String {
    let shown = dir.display();
    let user = match DataDirLockHolder::of(dir) {
        Some(holder) if holder.is_on_another_host() => {
            format!("the node on `{}`", display::sanitize(&holder.host))
        }
        Some(holder) if !holder.is_running_here() => {
            "a node on another machine or in a container".to_owned()
        }
        _ => {
            return format!(
                "run `swarm status --node {shown}` to see that node, or `swarm start --data DIR` to start a second one"
            );
        }
    };
    format!(
        "{user} shares this directory; give each machine its own with `swarm start --data DIR`, or for all \
         commands with `export SWARM_NODE=/var/tmp/swarm-$USER`"
    )
}

fn startup_error(error: &NodeStartError) -> ApiError {
    let failure = ApiError::new(ErrorCode::Failed, format_error_chain(error));
    match error {
        NodeStartError::Locked { dir } => failure.hint(locked_hint(dir)),
        NodeStartError::OtherSwarm { actual, .. } => ApiError { code: ErrorCode::Usage, ..failure }
            .hint(format!("run `swarm start --swarm {actual}`, or give the other swarm its own directory with `--data DIR`")),
        NodeStartError::Corrupt { dir, .. } => ApiError { code: ErrorCode::Integrity, ..failure }.hint(corruption_hint(dir)),
        NodeStartError::NewerVersion { .. } => failure.hint("reinstall that version; the data directory was not modified"),
        NodeStartError::Identity(NodeKeyFileError::Corrupt { path }) => {
            ApiError { code: ErrorCode::Integrity, ..failure }.hint(corruption_hint(path))
        }
        NodeStartError::InvalidDataDirError(_) | NodeStartError::DataDir { .. } => {
            failure.hint("pass a new directory or an existing data directory to `--data`")
        }
        NodeStartError::Storage { dir, .. } => {
            failure.hint(format!("check the disk with `df -h '{}'`, then restart the node", dir.display()))
        }
        NodeStartError::Network(NetworkStartError::SwarmName { .. }) => {
            ApiError { code: ErrorCode::Usage, ..failure }.hint("choose another name with `--swarm NAME`")
        }
        NodeStartError::Api(ApiServerError::Http(_)) => {
            failure.hint("use `--http 127.0.0.1:0` or `--http off`, or run `ss -tlpn` to find the process using the port")
        }
        NodeStartError::SecretsRefused(_) => {
            ApiError { code: ErrorCode::NotAllowed, ..failure }.hint("run `swarm start` without `--secret`")
        }
        NodeStartError::NoSandboxRefused(_) => {
            ApiError { code: ErrorCode::NotAllowed, ..failure }.hint("run `swarm start` without `--no-sandbox`")
        }
        NodeStartError::Record(_) | NodeStartError::TooManySecrets => ApiError { code: ErrorCode::Usage, ..failure },
        NodeStartError::Network(_) => {
            failure.hint("use a free port with `--listen 0.0.0.0:0`, or run `ss -tulpn` to find the process using this one")
        }
        _ => failure.hint("run `swarm doctor` to diagnose the problem"),
    }
}

/// Formats the hint for corrupt data: move it aside, so that the node starts without it and
/// refetches what other nodes replicate.
fn corruption_hint(path: &Path) -> String {
    let path = path.display();
    format!(
        "run `mv '{path}' '{path}.damaged'` and restart the node; replicated data is restored from other nodes"
    )
}

/// Builds the error and hint for a component failure that stopped the node.
fn crash_error(crash: &FatalServiceError, data: &Path) -> ApiError {
    let message = format!(
        "{}; the node cannot continue without its {} component",
        format_error_chain(crash.source.as_ref()),
        crash.child
    );
    let hint = match crash.child {
        "storage" | "blobs" => format!(
            "check the disk with `df -h '{}'`, then restart the node",
            data.display()
        ),
        _ => "run `swarm start` to start a node".to_owned(),
    };
    ApiError::new(ErrorCode::Failed, message).hint(hint)
}

/// Prints the node's id, addresses and admission status at startup.
async fn announce_startup(
    format: CliOutputFormat,
    api: &ApiServer,
    node: &NodeHandle,
    is_invited: bool,
) -> Result<(), ApiError> {
    let is_admitted = !is_invited
        || tokio::time::timeout(ADMISSION_TIMEOUT, node.wait_until_admitted())
            .await
            .is_ok();
    wait_for_addresses(node).await;
    let status = api.status().await?;
    tracing::info!(name = status.name, node = ?node.node(), version = env!("CARGO_PKG_VERSION"), "node started");
    let text = match format {
        CliOutputFormat::Table => format_startup_banner(&status),
        CliOutputFormat::Json | CliOutputFormat::Jsonl => json_line(&SchemaTaggedJson {
            schema: STATUS_SCHEMA,
            content: &status,
        })?,
        CliOutputFormat::Id => format!("{}\n", status.node),
    };
    if let Err(error) = StdoutWriter.write_all(text.as_bytes()) {
        tracing::warn!(
            "the node is running, but cannot write its addresses to standard output: {error}"
        );
    }
    match (is_invited, is_admitted) {
        (true, true) => stderr_line!("joined the swarm"),
        (true, false) => report_pending_join(node),
        _ => {}
    }
    if status.open {
        stderr_line!("warning: this swarm is {OPEN_SWARM_WARNING}");
    }
    if !is_invited {
        print_invite_hint(node).await;
    }
    Ok(())
}

/// Reports that the node has not joined yet, and reports again once it has.
fn report_pending_join(node: &NodeHandle) {
    stderr_line!("not in the swarm yet: the inviting machine is unreachable; still trying");
    let node = node.clone();
    tokio::spawn(async move {
        node.wait_until_admitted().await;
        stderr_line!("joined the swarm");
    });
}

/// If the node is admitted as a volunteer, prints what the swarm may run on this machine.
async fn print_volunteer_notice(node: NodeHandle, allows_commands: bool) {
    node.wait_until_admitted().await;
    if !node.admission().is_volunteering() {
        return;
    }
    let permissions = match allows_commands {
        true => {
            "WebAssembly modules and sandboxed native commands on it; to forbid commands, start it without --allow-commands"
        }
        false => {
            "WebAssembly modules on it, and no native commands; to allow them, start it with --allow-commands"
        }
    };
    stderr_line!("this machine is a volunteer: the swarm may run {permissions}");
}

/// Prints how to add a machine if the node is alone in a closed swarm. An invitation is printed
/// only to a terminal, because other users can read the system journal.
async fn print_invite_hint(node: &NodeHandle) {
    let admission = node.admission();
    if !admission.roster().is_closed() || admission.is_established() {
        return;
    }
    if !stderr().is_terminal() || is_stderr_json() {
        stderr_line!("hint: run `swarm add HOST` or `swarm invite` to add a machine");
        return;
    }
    match node.invite(Role::Trusted, 1, INVITATION_LIFETIME).await {
        Ok(invitation) => stderr_line!(
            "{}\n{}",
            join_instructions(1, INVITATION_LIFETIME),
            join_command(&invitation)
        ),
        Err(error) => tracing::warn!("cannot create an invitation: {error}"),
    }
}

fn format_startup_banner(status: &NodeStatus) -> String {
    let listen: String = status
        .addresses
        .iter()
        .map(|address| format!("listen {address}\n"))
        .collect();
    let dashboard: String = status
        .dashboard
        .iter()
        .map(|address| format!("dashboard {address}\n"))
        .collect();
    format!(
        "node {}\n{listen}{dashboard}data {}\nready\n",
        status.node, status.data
    )
}

async fn wait_for_addresses(node: &NodeHandle) {
    let settle = async {
        let mut known = node.listening().await;
        loop {
            tokio::time::sleep(ADDRESSES_SETTLE_TIME).await;
            let now = node.addresses();
            if now == known {
                return;
            }
            known = now;
        }
    };
    if tokio::time::timeout(ADDRESSES_TIMEOUT, settle)
        .await
        .is_err()
    {
        tracing::warn!("no dialable address is known yet");
    }
}

/// Drains the node. A second signal stops it immediately.
async fn drain_and_stop(
    node: &NodeHandle,
    request: Option<DrainRequest>,
    signals: &mut ShutdownSignals,
) -> Result<NodeStopReason, ApiError> {
    let busy = node.slots_busy();
    let timeout = request
        .and_then(|request| request.timeout)
        .unwrap_or(node.drain_timeout);
    let is_idle = busy == 0 && node.has_no_pins().await;
    let wait = if is_idle {
        timeout.min(IDLE_DRAIN_TIMEOUT)
    } else {
        timeout
    };
    let requester = request
        .map(|request| format!(", requested by node {:?}", request.requester))
        .unwrap_or_default();
    stderr_line!("leaving ({busy} tasks running){requester}; interrupt again to stop immediately");
    tokio::select! {
        left = node.drain(wait) => match left {
            DrainOutcome::HandedOver => {}
            DrainOutcome::PinsRemain(pins) => {
                let pins: Vec<String> = pins.iter().map(ToString::to_string).collect();
                stderr_line!("no remaining node has these pinned blobs: {}; they stay in the data directory", display::abbreviate_list(&pins));
            }
            DrainOutcome::NoRemainingPeers => stderr_line!("no other node remains: this node's jobs resume when it is restarted"),
            DrainOutcome::TimedOut => stderr_line!("the handoff timed out; the remaining data stays in the data directory"),
        },
        () = signals.recv() => stderr_line!("stopping immediately"),
    }
    Ok(NodeStopReason::Shutdown)
}

/// Listens for the signals that shut down a node: SIGINT and SIGTERM.
struct ShutdownSignals {
    interrupt: Signal,
    terminate: Signal,
    /// SIGHUP is caught and ignored, so that closing the terminal or losing the connection does not
    /// stop the node.
    _hangup: Signal,
}

impl ShutdownSignals {
    fn new() -> Result<Self, ApiError> {
        let listen = |kind| {
            signal(kind).map_err(|error| {
                ApiError::with_cause(ErrorCode::Failed, "cannot install signal handlers", &error)
            })
        };
        Ok(Self {
            interrupt: listen(SignalKind::interrupt())?,
            terminate: listen(SignalKind::terminate())?,
            _hangup: listen(SignalKind::hangup())?,
        })
    }

    async fn recv(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crash_message_starts_with_the_cause() {
        let crash = FatalServiceError {
            child: "storage",
            source: "the disk is full".into(),
        };
        assert_eq!(
            crash_error(&crash, Path::new("/data")).to_string(),
            "the disk is full; the node cannot continue without its storage component\n\
             hint: check the disk with `df -h '/data'`, then restart the node"
        );
    }
}
