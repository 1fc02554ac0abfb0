//! The swarm on which `swarm run` runs its job: that of the local node, or an embedded one.
//!
//! Invariant: a node that the user selected is never replaced by an embedded one.

use std::path::PathBuf;

use semver::Version;
use swarm_api::display::{pluralize, sanitize};
use swarm_api::view::{
    NodeCommandLimitation, NodeListEntry, NodeState, NodeStatus, RunnableCommands,
};
use swarm_api::{ApiError, ErrorCode, RemoteNodeClient, remote_node_of};
use swarm_client::environment::{node_platforms, shared_directories, was_built_for};
use swarm_environment::NodePlatform;
use swarm_jobfile::JobReadyToSign;
use swarm_protocol::JobSpec;

use crate::args::{GlobalArgs, RunArgs};
use crate::node::{CliNodeConnection, NO_NODE_NOTICE, is_node_running, node_dir};

/// Where a job of `swarm run` goes, and what is known about the nodes there.
pub(super) struct RunTarget {
    kind: RunTargetKind,
    /// The data directory of the local node, whether or not it is running.
    pub(super) node_dir: PathBuf,
    /// The nodes that are alive and may run the job. Empty for an embedded swarm.
    pub(super) nodes: Vec<NodeListEntry>,
    /// The nodes for which the environment is built.
    pub(super) platforms: Vec<NodePlatform>,
}

enum RunTargetKind {
    /// The swarm of the selected node, with that node's id if it is on this machine.
    Swarm { local_node: Option<String> },
    /// An embedded swarm, because of `--local`.
    Local,
    /// An embedded swarm, because no node is running.
    NoNode,
}

impl RunTarget {
    /// Asks the local node about its swarm, if it is running.
    pub(super) async fn discover(global: &GlobalArgs, args: &RunArgs) -> Result<Self, ApiError> {
        let node_dir = node_dir(global)?;
        let submits = !args.parallel.dry_run;
        let needs_node = global.node.is_some() && submits;
        let (kind, mut nodes) = if args.local {
            (RunTargetKind::Local, Vec::new())
        } else if needs_node || is_node_running(&node_dir).await {
            let client = RemoteNodeClient::new(&node_dir);
            let status = client.status().await?;
            check_node_version(&status)?;
            let nodes = client.nodes().await?.items;
            let local_node = remote_node_of(&node_dir).is_none().then_some(status.node);
            (RunTargetKind::Swarm { local_node }, nodes)
        } else {
            check_needs_no_swarm(args, submits)?;
            (RunTargetKind::NoNode, Vec::new())
        };
        let platforms = node_platforms(&nodes, false);
        nodes.retain(|node| node.state == NodeState::Alive && !node.is_volunteer());
        Ok(Self {
            kind,
            node_dir,
            nodes,
            platforms,
        })
    }

    pub(super) const fn is_embedded(&self) -> bool {
        !matches!(self.kind, RunTargetKind::Swarm { .. })
    }

    /// How many tasks the swarm can run at once, which is at least one.
    pub(super) fn total_slots(&self) -> u32 {
        if self.is_embedded() {
            let cores = std::thread::available_parallelism().map_or(1, usize::from);
            return u32::try_from(cores).unwrap_or(u32::MAX);
        }
        let slots = self.nodes.iter().map(|node| node.slots);
        slots.fold(0, u32::saturating_add).max(1)
    }

    /// The directories that the local node shares with commands. For one that only other nodes
    /// share, nothing says that the path means the same on this machine.
    pub(super) fn shared_directories(&self) -> Vec<PathBuf> {
        shared_directories(self.nodes.iter().filter(|node| self.is_local(node)))
    }

    /// Connects to the local node, or starts an embedded one that can run `job`.
    pub(super) async fn connect(
        &self,
        global: &GlobalArgs,
        job: &JobSpec,
    ) -> Result<CliNodeConnection, ApiError> {
        if matches!(self.kind, RunTargetKind::NoNode) {
            stderr_line!("{NO_NODE_NOTICE}");
        }
        CliNodeConnection::open(global, self.is_embedded(), job).await
    }

    /// Whether the selected node is on another machine.
    pub(super) const fn is_remote(&self) -> bool {
        matches!(self.kind, RunTargetKind::Swarm { local_node: None })
    }

    pub(super) fn is_local(&self, node: &NodeListEntry) -> bool {
        matches!(&self.kind, RunTargetKind::Swarm { local_node } if local_node.as_ref() == Some(&node.id))
    }
}

/// Fails if the nodes' labels and resources show that none of them can run a stage of the job.
pub(super) async fn check_runnable(
    node: &CliNodeConnection,
    plan: &JobReadyToSign,
) -> Result<(), ApiError> {
    let nodes = node.client().nodes().await?.items;
    let Some(reason) = unschedulable_reason(plan, &nodes) else {
        return Ok(());
    };
    if let Some(error) = limited_nodes_error(plan, &nodes) {
        return Err(error);
    }
    if let Some(error) = unshipped_software_error(plan, &nodes) {
        return Err(error);
    }
    let message = match plan.spec.stages.len() {
        1 => format!("no node can run the command: {reason}"),
        stages => format!(
            "the command cannot run on all {}: {reason}",
            pluralize(stages as u64, "machine")
        ),
    };
    Err(
        ApiError::new(ErrorCode::NeverRunnable, message).hint(if node.is_embedded() {
            "run `swarm doctor` to see what this machine offers, or use a swarm with a suitable node"
        } else {
            "run `swarm nodes -o json` to see each node's resources and labels; nothing was submitted"
        }),
    )
}

/// The error for a swarm in which no node runs this kind of command, with their own reasons.
fn limited_nodes_error(plan: &JobReadyToSign, nodes: &[NodeListEntry]) -> Option<ApiError> {
    let program = plan.spec.stages.first()?.program.as_process()?;
    let is_obstacle = |limitation: &&NodeCommandLimitation| match limitation.runs {
        RunnableCommands::None => true,
        RunnableCommands::InPlace => program.in_place.is_none(),
        RunnableCommands::Untraced => program.trace || program.in_place.is_some(),
    };
    let mut limited = Vec::new();
    for node in nodes
        .iter()
        .filter(|it| it.state == NodeState::Alive && it.slots > 0)
    {
        limited.push((
            &node.name,
            node.command_limitation.as_ref().filter(is_obstacle)?,
        ));
    }
    limited.sort_by_key(|(_, limitation)| limitation.is_intended);
    let (name, limitation) = limited.first()?;
    let others = match limited.len() {
        1 => "",
        _ => "; `swarm nodes` has the reasons of the others",
    };
    let message = format!(
        "no node can run the command: {name} {}{others}",
        limitation.summary()
    );
    Some(ApiError::new(ErrorCode::NeverRunnable, sanitize(&message)).hint(&limitation.remedy))
}

/// The error for a machine that cannot run its stage of `--on-all`, and to which the submitter's
/// software is not shipped. Such a stage is named after its machine.
fn unshipped_software_error(plan: &JobReadyToSign, nodes: &[NodeListEntry]) -> Option<ApiError> {
    let stages = &plan.spec.stages;
    if stages.len() == 1 {
        return None;
    }
    stages.iter().enumerate().find_map(|(index, stage)| {
        let node = nodes
            .iter()
            .find(|it| it.name == stage.name && it.state == NodeState::Alive)?;
        let environment = &stage.program.as_process()?.environment;
        let mut variants = environment.variants.iter();
        if environment.reference_target().is_none()
            || variants.any(|it| was_built_for(&it.target, node))
        {
            return None;
        }
        // With all nodes, the reason would be that the others were not selected.
        let preview = swarm_jobfile::preview(plan, Some(std::slice::from_ref(node)));
        let reason = preview
            .stages
            .into_iter()
            .nth(index)?
            .unschedulable_reason?;
        let message = format!("the command cannot run on {}: {reason}", stage.name);
        Some(
            ApiError::new(ErrorCode::NeverRunnable, message)
                .hint("add `--ship always` to send your programs, or install them on that machine"),
        )
    })
}

/// Returns why one of the job's stages can run on none of `nodes`.
pub(super) fn unschedulable_reason(
    plan: &JobReadyToSign,
    nodes: &[NodeListEntry],
) -> Option<String> {
    let preview = swarm_jobfile::preview(plan, Some(nodes));
    let mut stages = preview.stages.into_iter();
    stages.find_map(|stage| stage.unschedulable_reason)
}

/// Refuses a node that was started before this program was upgraded. It would drop the parts of the
/// job that it does not know, and run the rest. The node itself checks its peers.
fn check_node_version(status: &NodeStatus) -> Result<(), ApiError> {
    let versions = [status.version.as_str(), env!("CARGO_PKG_VERSION")].map(Version::parse);
    match versions {
        [Ok(node), Ok(client)] if node < client => {
            let message = format!("the node runs swarm {node}, but this command is {client}");
            Err(ApiError::new(ErrorCode::NeverRunnable, message)
                .hint("restart the node, so that it runs the new version"))
        }
        _ => Ok(()),
    }
}

/// Refuses the options that make no sense with an embedded node.
fn check_needs_no_swarm(args: &RunArgs, submits: bool) -> Result<(), ApiError> {
    let options = [
        ("--detach", args.detach && submits),
        ("--on-all", args.on_all),
    ];
    let used = options.into_iter().find(|(_, is_used)| *is_used);
    used.map_or(Ok(()), |(option, _)| {
        let message = format!("`{option}` requires a node, but none is running");
        Err(ApiError::new(ErrorCode::Unreachable, message).hint(format!(
            "run `swarm start` to start a node, or remove `{option}`"
        )))
    })
}
