//! `swarm add`.

use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use etcetera::BaseStrategy as _;
use futures::{StreamExt as _, stream};
use schemars::JsonSchema;
use serde::Serialize;
use swarm_api::display::{format_bytes, pluralize, sanitize};
use swarm_api::ssh::SshDestination;
use swarm_api::view::{
    ConnectNodeRequest, InviteRequest, NodeListEntry, NodeRole, NodeState, RosterRole,
};
use swarm_api::{ApiError, ErrorCode};
use swarm_client::SwarmClient;
use swarm_protocol::{CommandObstacle, NodeName};
use tokio::process::Command;
use tokio::time::{Instant, sleep};

use super::executables::{HostExecutableSource, HostFiles};
use super::messages::{
    APPARMOR_PROFILE_PATH, HostRequest, HostState, InstallRequest, RunningHostNode,
    SYSTEM_DIRECTORY, UninstallRequest, UninstalledNode, VerifyRequest, apparmor_profile,
};
use super::session::{HostProgram, HostSession};
use super::test_task::run_test_task;
use crate::args::{AddHostsArgs, GlobalArgs};
use crate::background::start_detached;
use crate::node::{data_dir, is_node_running, local_node_dir};
use crate::output::print_object;
use crate::service::parse_start_flags;
use crate::terminal;

/// Schema name for [`AddHostsReport`].
pub(crate) const ADDED_SCHEMA: &str = "swarm.added/1";
/// A jump host's sshd refuses further connections while ten have not logged in.
const CONCURRENT_HOSTS_MAX: usize = 8;
/// How long the nodes may try each other's addresses before ssh is tried.
const DIRECT_LINK_TIMEOUT: Duration = Duration::from_secs(4);
/// How much longer they may try if ssh cannot carry the link.
const SLOW_DIRECT_LINK_TIMEOUT: Duration = Duration::from_secs(10);
const SSH_LINK_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const INVITATION_LIFETIME: Duration = Duration::from_hours(1);
/// A temporary node needs its invitation whenever it returns.
const TEMPORARY_INVITATION_LIFETIME: Duration = Duration::from_hours(365 * 24);

/// What `swarm add` has done.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct AddHostsReport {
    /// One entry for each host, in the order given.
    hosts: Vec<HostReport>,
}

/// What `swarm add` has done with one host.
#[derive(Debug, Serialize, JsonSchema)]
struct HostReport {
    /// The ssh destination.
    host: String,
    outcome: HostOutcome,
    /// The host's node. Absent after a failure.
    #[serde(skip_serializing_if = "Option::is_none")]
    node: Option<NodeListEntry>,
    /// What the node offers, or why the host has failed.
    detail: String,
    /// What the user can do next. May be empty.
    hint: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
enum HostOutcome {
    /// The node has joined the swarm.
    Added,
    /// The node was a member, and has been started again.
    Restarted,
    /// The node was running as requested.
    Unchanged,
    Failed,
}

/// What all hosts of one command share.
struct HostInstaller<'a> {
    args: &'a AddHostsArgs,
    client: SwarmClient,
    local_node: String,
    executables: HostExecutableSource,
}

/// Runs `swarm add`.
pub(crate) async fn add(global: &GlobalArgs, args: &AddHostsArgs) -> Result<(), ApiError> {
    if args
        .start
        .iter()
        .any(|flag| flag.starts_with("--bootstrap"))
    {
        return Err(
            ApiError::new(ErrorCode::Usage, "`swarm add` invites the hosts itself")
                .hint("remove `--bootstrap`"),
        );
    }
    parse_start_flags(&args.start)?;
    let executables = HostExecutableSource::new(&args.binaries)?;
    let client = SwarmClient::new(&ensure_local_node(global).await?, terminal::frontend());
    let local_node = client.status().await?.node;
    let installer = HostInstaller {
        args,
        client,
        local_node,
        executables,
    };
    stderr_line!(
        "each host becomes fully trusted: whoever administers it can read all jobs, and run commands on every node"
    );

    let is_first = |(index, host): &(usize, &SshDestination)| !args.hosts[..*index].contains(host);
    let hosts = args.hosts.iter().enumerate().filter(is_first);
    let reports =
        stream::iter(hosts).map(async |(index, host)| (index, installer.add_host(host).await));
    let mut reports: Vec<_> = reports
        .buffer_unordered(CONCURRENT_HOSTS_MAX)
        .collect()
        .await;
    reports.sort_by_key(|(index, _)| *index);
    let report = AddHostsReport {
        hosts: reports.into_iter().map(|(_, it)| it).collect(),
    };

    let ids = Vec::from_iter(
        report
            .hosts
            .iter()
            .filter_map(|it| Some(it.node.as_ref()?.id.as_str())),
    );
    print_object(
        global.output,
        ADDED_SCHEMA,
        &report,
        &ids.join("\n"),
        || report.to_text(),
    )?;
    match report.hosts.len() - ids.len() {
        0 => Ok(()),
        failed => Err(ApiError::new(
            ErrorCode::Failed,
            format!("{} failed", pluralize(failed as u64, "host")),
        )),
    }
}

/// Returns the directory of the local node, which is started if necessary.
async fn ensure_local_node(global: &GlobalArgs) -> Result<PathBuf, ApiError> {
    let running = local_node_dir(global)?;
    if is_node_running(&running).await {
        return Ok(running);
    }
    let failed = |error: &(dyn std::error::Error + 'static)| {
        ApiError::with_cause(
            ErrorCode::Failed,
            "cannot start a node on this machine",
            error,
        )
    };
    let data = std::path::absolute(data_dir(global)?).map_err(|it| failed(&it))?;
    let base = etcetera::choose_base_strategy().map_err(|it| failed(&it))?;
    let log = base
        .state_dir()
        .unwrap_or_else(|| base.data_dir())
        .join("swarm/node.log");
    let mut command = Command::new(std::env::current_exe().map_err(|it| failed(&it))?);
    command
        .args(["start", "--data"])
        .arg(&data)
        .current_dir("/");
    if let Some(config) = &global.config {
        command
            .arg("--config")
            .arg(std::path::absolute(config).map_err(|it| failed(&it))?);
    }
    start_detached(command, &data, &log).await?;
    stderr_line!(
        "started a node on this machine, with its log in {}\nhint: `swarm stop` stops it, and `swarm service install` then starts it at every boot",
        log.display()
    );
    Ok(data)
}

impl HostInstaller<'_> {
    async fn add_host(&self, host: &SshDestination) -> HostReport {
        let added = async {
            let session = HostSession::open(host).await?;
            let added = self.copy_and_install(host, &session).await;
            session.close().await;
            added
        };
        added.await.unwrap_or_else(|error| HostReport {
            host: host.to_string(),
            outcome: HostOutcome::Failed,
            node: None,
            detail: error.message,
            hint: error.hint,
        })
    }

    async fn copy_and_install(
        &self,
        host: &SshDestination,
        session: &HostSession<'_>,
    ) -> Result<HostReport, ApiError> {
        let files = self.executables.for_system(&session.system)?;
        session.check_loader(&files).await?;
        let upload_name = format!("swarm.{:08x}.part", fastrand::u32(..));
        let verify = HostRequest::Verify(VerifyRequest {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            executable_hash: files.hash,
            bubblewrap: files.bubblewrap.clone(),
            flags: self.args.start.clone(),
        });
        let installed = async {
            let state = match session
                .request(HostProgram::Copied(&files, "swarm"), &verify)
                .await
            {
                Ok(state) => state,
                Err(_missing_or_damaged) => {
                    stderr_line!("{host}: copying swarm ({})", format_bytes(files.len));
                    session.upload(&files, &upload_name).await?;
                    session
                        .request(HostProgram::Copied(&files, &upload_name), &verify)
                        .await?
                }
            };
            self.install(host, session, &files, state).await
        };
        let installed = installed.await;
        session.discard(&files, &upload_name).await;
        installed
    }

    async fn install(
        &self,
        host: &SshDestination,
        session: &HostSession<'_>,
        files: &HostFiles,
        state: HostState,
    ) -> Result<HostReport, ApiError> {
        let nodes = self.client.nodes().await?.items;
        let find = |id: &Option<String>| {
            nodes
                .iter()
                .find(|node| Some(&node.id) == id.as_ref() && node.role != Some(RosterRole::None))
        };
        if state.unmanaged_node.is_some() && state.added_by.is_none() {
            let node = find(&state.unmanaged_node).ok_or_else(|| {
                ApiError::new(
                    ErrorCode::NotAllowed,
                    "it already runs a node of another swarm",
                )
                .hint("run `swarm stop` there, and add it again")
            })?;
            return Ok(self.describe(
                host,
                HostOutcome::Unchanged,
                node.clone(),
                vec!["not managed by `swarm add`"],
            ));
        }
        let is_member = find(&state.node).is_some();
        let leaves = self.args.start.iter().any(|flag| flag == "--leave");
        if !is_member && !leaves && state.added_by.is_some() && find(&state.added_by).is_none() {
            return Err(
                ApiError::new(ErrorCode::NotAllowed, "it was added to another swarm").hint(
                    format!("run `swarm add {host} -- --leave` to move it to this one"),
                ),
            );
        }
        if self.args.sudo {
            let notice = format!(
                "{host}: copying swarm to {SYSTEM_DIRECTORY} as root, and installing {APPARMOR_PROFILE_PATH}:\n\n{}",
                apparmor_profile()
            );
            session.install_apparmor_profile(files, &notice).await?;
        }
        let is_name = |name: &&str| {
            name.parse::<NodeName>().is_ok() && name.parse::<std::net::IpAddr>().is_err()
        };
        let request = HostRequest::Install(InstallRequest {
            added_by: self.local_node.clone(),
            invitation: match is_member {
                true => None,
                false => Some(self.invite(state.is_temporary).await?),
            },
            name: Some(host.host()).filter(is_name).map(str::to_owned),
            flags: self.args.start.clone(),
            no_sandbox: (self.args.no_sandbox || self.args.sudo).then_some(self.args.no_sandbox),
        });
        // The host has received the invitation, whatever it reports.
        let mention_invitation = || {
            if !is_member {
                stderr_line!(
                    "{host}: it can still join with its invitation, unless you run `swarm invite --revoke`"
                );
            }
        };
        let running: RunningHostNode = session
            .request(HostProgram::Verified(files), &request)
            .await
            .inspect_err(|_| mention_invitation())?;
        let node = match self.link(host, &running).await {
            Ok(node) => node,
            Err(error) => {
                mention_invitation();
                let is_new = state.node.is_none() && state.added_by.is_none();
                if is_new && self.entry(&running.id).await?.is_none() {
                    let request = HostRequest::Uninstall(UninstallRequest {
                        members: vec![self.local_node.clone()],
                        discards_data: true,
                    });
                    session
                        .request::<UninstalledNode>(HostProgram::Installed, &request)
                        .await?;
                }
                return Err(error);
            }
        };

        let mut notes = Vec::new();
        if node.slots_free == 0 || node.pause.is_some() {
            notes.push("not tested, because it has no free slot now");
        } else {
            run_test_task(&self.client, &node).await?;
        }
        notes.extend((node.link.as_deref() == Some("ssh")).then_some("connected through ssh"));
        notes.extend(
            (!node.is_permanent())
                .then_some("temporary, because its only local storage is cleaned automatically"),
        );
        notes.extend(
            (!running.starts_at_boot)
                .then_some("stops at a reboot, because it cannot have a systemd user service"),
        );
        let outcome = match (is_member, running.was_started) {
            (false, _) => HostOutcome::Added,
            (true, true) => HostOutcome::Restarted,
            (true, false) => HostOutcome::Unchanged,
        };
        Ok(self.describe(host, outcome, node, notes))
    }

    async fn invite(&self, is_temporary: bool) -> Result<String, ApiError> {
        let (role, lifetime) = match is_temporary {
            true => (NodeRole::Temporary, TEMPORARY_INVITATION_LIFETIME),
            false => (NodeRole::Trusted, INVITATION_LIFETIME),
        };
        let request = InviteRequest {
            role,
            uses: 1,
            ttl_ms: lifetime.as_secs() * 1000,
            without_relay: true,
        };
        Ok(self.client.invite(&request).await?.bootstrap)
    }

    /// Connects the local node to the host's: in either direction, or else through ssh.
    async fn link(
        &self,
        host: &SshDestination,
        running: &RunningHostNode,
    ) -> Result<NodeListEntry, ApiError> {
        let mut request = ConnectNodeRequest {
            addresses: running.addresses.clone(),
            ssh: None,
        };
        self.client.connect_node(&running.id, &request).await?;
        if let Some(node) = self.wait_for_link(&running.id, DIRECT_LINK_TIMEOUT).await? {
            return Ok(node);
        }
        request.ssh = Some(host.clone());
        let (timeout, error) = match self.client.connect_node(&running.id, &request).await {
            Ok(()) => (
                SSH_LINK_TIMEOUT,
                ApiError::new(ErrorCode::TimedOut, format!("its node has not connected within {} s", SSH_LINK_TIMEOUT.as_secs()))
                    .hint(format!("if it was removed from the swarm, run `swarm remove --undo {}`", host.host())),
            ),
            Err(error) => (
                SLOW_DIRECT_LINK_TIMEOUT,
                ApiError::new(
                    ErrorCode::Unreachable,
                    format!("neither machine can dial the other, and the node on this one cannot use ssh without a password: {}", error.message),
                )
                .hint(format!("run `ssh-copy-id {host}` with a key that the node can use, or open TCP port 7919 on either machine")),
            ),
        };
        self.wait_for_link(&running.id, timeout).await?.ok_or(error)
    }

    async fn wait_for_link(
        &self,
        id: &str,
        timeout: Duration,
    ) -> Result<Option<NodeListEntry>, ApiError> {
        let deadline = Instant::now() + timeout;
        loop {
            let node = self
                .entry(id)
                .await?
                .filter(|it| it.state == NodeState::Alive && it.link.is_some());
            if node.is_some() || Instant::now() >= deadline {
                return Ok(node);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn entry(&self, id: &str) -> Result<Option<NodeListEntry>, ApiError> {
        Ok(self
            .client
            .nodes()
            .await?
            .items
            .into_iter()
            .find(|it| it.id == id))
    }

    fn describe(
        &self,
        host: &SshDestination,
        outcome: HostOutcome,
        node: NodeListEntry,
        notes: Vec<&str>,
    ) -> HostReport {
        let limitation = node.command_limitation.as_ref();
        let commands = limitation.map_or_else(|| "runs commands".to_owned(), |it| it.summary());
        let offer = format!("{}, {commands}", pluralize(node.slots.into(), "slot"));
        let hint = match limitation.filter(|it| !it.is_intended) {
            Some(it) if it.cause == CommandObstacle::AppArmor.name() && !self.args.sudo => {
                format!("run `swarm add --sudo {host}`, or `swarm add --no-sandbox {host}`")
            }
            Some(it) if it.cause == CommandObstacle::SandboxRefused.name() => {
                format!(
                    "allow user namespaces there, or run `swarm add --no-sandbox {host}` and use `swarm run --in-place`"
                )
            }
            Some(it) => it.remedy.clone(),
            None => String::new(),
        };
        let detail = [vec![offer.as_str()], notes].concat().join("; ");
        HostReport {
            host: host.to_string(),
            outcome,
            node: Some(node),
            detail,
            hint,
        }
    }
}

impl AddHostsReport {
    fn to_text(&self) -> String {
        let width = self
            .hosts
            .iter()
            .map(|it| it.host.chars().count())
            .max()
            .unwrap_or_default();
        let mut text = String::new();
        for HostReport {
            host,
            outcome,
            detail,
            hint,
            ..
        } in &self.hosts
        {
            let outcome = format!("{outcome:?}").to_lowercase();
            let _infallible = writeln!(text, "{host:width$}  {outcome}: {}", sanitize(detail));
            if !hint.is_empty() {
                let _infallible = writeln!(text, "{:width$}  hint: {}", "", sanitize(hint));
            }
        }
        text
    }
}
