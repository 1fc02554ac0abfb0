//! Ends `swarm run --detach`: says whether the job needs this machine, and how to get its results.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use swarm_api::display::{abbreviate_list, sanitize};
use swarm_api::view::{NodeListEntry, NodeState, SubmitResponse};
use swarm_api::{ApiError, ErrorCode};
use swarm_client::SwarmClient;
use swarm_client::delivery::{WorkspaceJob, check_before_detaching};
use swarm_client::environment::command_version;
use swarm_client::follow::StalledJobMonitor;
use swarm_protocol::workspace::{DirectoryListing, EntryKind, FileContent};
use tokio::time::{sleep, timeout};

use super::command_job::PreparedCommandJob;
use super::target::{RunTarget, unschedulable_reason};
use crate::args::{GlobalArgs, RunArgs};
use crate::submit::print_submitted;

/// How long to wait for the nodes to look for a program that this machine lacks.
const PROGRAM_SEARCH_TIMEOUT: Duration = Duration::from_secs(15);
const PROGRAM_SEARCH_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Checks that the job's first tasks have their files, and prints its id and what the user may do next.
///
/// # Errors
///
/// Cancels the job and fails if no node turns out to have a program that it needs, or a task needs a
/// file that may not be sent.
pub(super) async fn detach(
    global: &GlobalArgs,
    args: &RunArgs,
    client: &SwarmClient,
    target: &RunTarget,
    job: &PreparedCommandJob,
    mut submitted: SubmitResponse,
) -> Result<(), ApiError> {
    let mut workspace = Arc::clone(&job.workspace);
    let mut is_checked = false;
    // Tasks with side effects are never repeated.
    if !(args.no_trace || workspace.plan.has_side_effects || args.check_for.is_zero()) {
        let check = check_before_detaching(client, workspace, submitted, args.check_for).await?;
        (workspace, submitted, is_checked) = (check.job, check.submitted, check.is_checked);
    }
    let submitted = &submitted;
    // A node looks for a program only when it is about to run a task that needs it.
    let environment = job.workspace.plan.environment.as_ref();
    if environment.is_some_and(|it| !it.has_shipped_variant()) {
        let search = timeout(PROGRAM_SEARCH_TIMEOUT, wait_for_start(client, submitted));
        search.await.unwrap_or(Ok(()))?;
    }
    print_submitted(global.output, submitted)?;
    let mut others = client.nodes().await?.items;
    others.retain(|node| node.state == NodeState::Alive && !target.is_local(node));
    // A node that has just failed is still listed as alive.
    let has_replica = client.job_data(&submitted.job).await?.has_replica;
    let dependence = match target.is_remote() {
        true => "the swarm has the job; this machine may be switched off".to_owned(),
        false => {
            // A node of an older version cannot tell.
            let dependents = client
                .dependent_nodes()
                .await
                .map(|it| it.names)
                .unwrap_or_default();
            describe_dependence(job, has_replica, &others, &dependents)
        }
    };
    if !args.in_place && !args.check_for.is_zero() {
        describe_check(&workspace, is_checked);
    }
    stderr_line!("{dependence}");
    stderr_line!(
        "hint: run `swarm attach {}` on any machine of the swarm to get the results",
        submitted.id
    );
    Ok(())
}

/// Says what a later task may still miss.
fn describe_check(job: &WorkspaceJob, is_checked: bool) {
    if !is_checked {
        stderr_line!(
            "note: nothing was checked, so a task may still miss a file that was not sent"
        );
    }
    let unsent = unsent_directories(job);
    if !unsent.is_empty() {
        let names = sanitize(&abbreviate_list(&unsent));
        stderr_line!(
            "note: staying on this machine: {names}; add `--include` for those that tasks read"
        );
    }
}

/// The visible directories in the working directory that have files, of which no task gets any.
fn unsent_directories(job: &WorkspaceJob) -> Vec<String> {
    let (mut sent, mut unsent) = (BTreeSet::new(), BTreeSet::new());
    let of_tasks = job.tasks.iter().flat_map(|task| &task.entries);
    for (path, entry) in job.manifest.entries.iter().chain(of_tasks) {
        let relative = path
            .strip_prefix(&job.manifest.working_directory)
            .unwrap_or_default();
        let top = relative
            .split(|byte| *byte == b'/')
            .next()
            .unwrap_or_default();
        match entry.kind {
            _ if top.is_empty() || top.starts_with(b".") => false,
            EntryKind::File {
                content: FileContent::Sent(_),
                ..
            } => sent.insert(top),
            EntryKind::File { .. } => top != relative && unsent.insert(top),
            EntryKind::Directory(DirectoryListing::Partial) => unsent.insert(top),
            _ => false,
        };
    }
    let names = unsent.difference(&sent);
    names
        .map(|it| format!("`{}/`", String::from_utf8_lossy(it)))
        .collect()
}

/// Waits until a task has finished, or cancels the job if no node can run it.
async fn wait_for_start(client: &SwarmClient, submitted: &SubmitResponse) -> Result<(), ApiError> {
    let mut monitor = StalledJobMonitor::new(false);
    loop {
        sleep(PROGRAM_SEARCH_POLL_INTERVAL).await;
        let job = client.job(&submitted.job).await?;
        if job.item.done > 0 {
            return Ok(());
        }
        monitor.poll(client, &job.item, true).await;
        let reason = monitor.take_unrunnable_reason();
        if let Some(reason) = reason.filter(|_| monitor.is_unschedulable()) {
            client.cancel(&submitted.job).await?;
            let message = format!("{reason}; the job was cancelled");
            return Err(ApiError::new(ErrorCode::NeverRunnable, message)
                .hint("check the command for typing errors, or install the program on a node"));
        }
        if job.item.is_finished() {
            return Ok(());
        }
    }
}

/// Says whether a job that the swarm has acknowledged finishes with only the `others`, of which the
/// `dependents` are connected through this machine.
fn describe_dependence(
    job: &PreparedCommandJob,
    has_replica: bool,
    others: &[NodeListEntry],
    dependents: &[String],
) -> String {
    if !has_replica {
        return "keep this machine on: no other permanent node has the job and its inputs".into();
    }
    if !dependents.is_empty() {
        let names = sanitize(&abbreviate_list(dependents));
        return format!("keep this machine on: without it, the other nodes cannot reach {names}");
    }
    if let Some(reason) = unschedulable_reason(&job.plan, others) {
        return format!("keep this machine on: without it, {reason}");
    }
    let programs = unconfirmed_programs(job, others);
    let permission = "the job is replicated; this machine may be switched off";
    if programs.is_empty() {
        return permission.into();
    }
    let programs = abbreviate_list(&programs);
    format!("{permission}, provided that another node has {programs}")
}

/// The programs that the job needs on one of the `others`, unless one of those that can run it gets
/// them shipped or is known to have them.
fn unconfirmed_programs(job: &PreparedCommandJob, others: &[NodeListEntry]) -> Vec<String> {
    let Some(environment) = &job.workspace.plan.environment else {
        return Vec::new();
    };
    let is_confirmed = |node: &NodeListEntry| {
        let mut programs = environment.installed_programs();
        let has_programs = programs.all(|name| command_version(node, name).is_some());
        (has_programs || environment.is_shipped_to(node))
            && unschedulable_reason(&job.plan, std::slice::from_ref(node)).is_none()
    };
    if others.iter().any(is_confirmed) {
        return Vec::new();
    }
    let programs = environment.installed_programs();
    programs.map(|name| format!("`{name}`")).collect()
}
