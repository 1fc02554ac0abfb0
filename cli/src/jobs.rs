//! Commands for jobs and nodes: `swarm ls`, `show`, `wait`, `cancel`, `status`, `nodes` and
//! `drain`.

use std::collections::BTreeMap;
use std::collections::HashMap;
use std::time::Duration;

use swarm_api::display::{self, variant_name};
use swarm_api::view::{
    DRAINED_SCHEMA, JobDetail, JobStageSummary, NODE_SCHEMA, NodeRole, STATUS_SCHEMA,
    TaskListEntry, TaskRangeListEntry, parse_hash,
};
use swarm_api::view::{NodeListEntry, NodeState};
use swarm_api::{ApiError, ErrorCode, UNKNOWN_JOB_PREFIX, resolve_node};
use swarm_client::SwarmClient;
use swarm_client::delivery::abbreviate_item;
use swarm_client::follow::{WaitDeadline, WaitOptions, read_bounded, wait_until_finished};
use swarm_client::selector::{JobOrTaskSelector, stage_at, task_name};
use swarm_client::tree::JobTree;
use swarm_protocol::{JobState, TaskArrayParameter, codec};

use super::args::{self, GlobalArgs};
use super::for_each_argument;
use super::output::{self, CliOutputFormat, print_bytes, sanitize};
use super::wait::{detach_on_interrupt, interruptible, report_job_result};

/// Maximum size of a list of items that `swarm show --tasks` downloads.
const ITEM_LIST_BYTES_MAX: usize = 64 << 20;
/// How long `swarm show --tasks` waits for a list of items.
const ITEM_LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs `swarm ls`.
pub(super) async fn ls(
    client: &SwarmClient,
    global: &GlobalArgs,
    args: &args::LsArgs,
) -> Result<(), ApiError> {
    let limit = if args.all { usize::MAX } else { args.limit };
    let shows_sizes = global.output != CliOutputFormat::Id;
    let jobs = client
        .filtered_jobs(
            limit,
            &args.state.join(","),
            &args.labels.join("\n"),
            shows_sizes,
        )
        .await?;
    if jobs.items.is_empty() && client.status().await?.role == NodeRole::Volunteer {
        return Err(ApiError::refused_to_volunteer());
    }
    output::print_list(global.output, &jobs)
}

/// Runs `swarm show`.
pub(super) async fn show(
    client: &SwarmClient,
    global: &GlobalArgs,
    args: &args::ShowArgs,
) -> Result<(), ApiError> {
    if args.spec {
        return print_bytes(&client.source(&args.id).await?);
    }
    let target = JobOrTaskSelector::parse(&args.id)?;
    let job = match client.job_with_size(&target.job).await {
        // No job matches, so try the argument as a node name. An ambiguous job name does not get
        // here: its error, which lists the matching jobs, is returned instead.
        Err(unknown) if is_job_not_found(&unknown) && target.is_whole_job() && !args.tasks => {
            let nodes = client.nodes().await?.items;
            let message =
                unknown
                    .message
                    .replacen(UNKNOWN_JOB_PREFIX, "there is no job or node `", 1);
            let not_found = || ApiError { message, ..unknown };
            let node = resolve_node(&args.id, &nodes)?.ok_or_else(not_found)?;
            return output::print_object(global.output, NODE_SCHEMA, node, &node.id, || {
                output::format_node(node)
            });
        }
        job => job?,
    };
    let tree = JobTree::starting_at(client, job).await?;
    let job = tree.combined();
    let outcomes = if args.tasks || args.id.contains('/') {
        Some(fetch_task_items(client, &tree, &target).await?)
    } else {
        None
    };
    let data = client.job_data(&job.item.job).await?;
    output::print_job(global.output, &job, Some(data), outcomes.as_deref())
}

/// Returns whether a job lookup found nothing or was denied, in which case the argument may name a
/// node instead.
fn is_job_not_found(failure: &ApiError) -> bool {
    failure.message.starts_with(UNKNOWN_JOB_PREFIX) || failure.code == ErrorCode::NotAllowed
}

async fn fetch_task_items(
    client: &SwarmClient,
    tree: &JobTree,
    target: &JobOrTaskSelector,
) -> Result<Vec<TaskListEntry>, ApiError> {
    let mut items = Vec::new();
    let nodes = client.nodes().await?.items;
    for (job, selection) in tree.select(target)? {
        let stage_start = items.len();
        let stage = stage_at(job, selection.stage)?;
        let without_record = |task| TaskListEntry {
            task: task_name(stage, task),
            ..TaskListEntry::default()
        };
        let mut runs = client
            .tasks(&job.item.job, Some(selection.stage), selection.tasks.start)
            .await?;
        let mut next = selection.tasks.start;
        while let Some(run) = runs.next().await? {
            let tasks = selection.intersect(&run);
            if tasks.start >= selection.tasks.end {
                break;
            }
            items.extend((next..tasks.start).map(without_record));
            next = tasks.end;
            items.extend(tasks.map(|task| task_item(stage, &run, task)));
        }
        items.extend((next..selection.tasks.end).map(without_record));
        let parameters = fetch_parameters(client, job, stage).await;
        let parameters = parameters.iter().skip(selection.tasks.start as usize);
        for (item, parameter) in items[stage_start..].iter_mut().zip(parameters) {
            item.item = Some(abbreviate_item(&parameter.text));
        }
    }
    let named = nodes.iter().filter(|node| !node.name.is_empty());
    let names: HashMap<_, _> = named.map(|node| (&node.id, &node.name)).collect();
    for item in &mut items {
        item.node_name = item
            .node
            .as_ref()
            .and_then(|node| names.get(node).copied().cloned());
    }
    Ok(items)
}

/// Returns the items of a stage's tasks. The list is empty if the stage has none, or with a warning
/// if they are unavailable.
async fn fetch_parameters(
    client: &SwarmClient,
    job: &JobDetail,
    stage: &JobStageSummary,
) -> Vec<TaskArrayParameter> {
    let Some(hash) = &stage.items else {
        return Vec::new();
    };
    let fetch = async {
        let holders = std::slice::from_ref(&job.item.submitter);
        let bytes = read_bounded(client, parse_hash(hash)?, holders, ITEM_LIST_BYTES_MAX).await?;
        codec::decode(&bytes, ITEM_LIST_BYTES_MAX)
            .map_err(|error| ApiError::with_cause(ErrorCode::Invalid, "invalid list", &error))
    };
    let cause = match tokio::time::timeout(ITEM_LIST_TIMEOUT, fetch).await {
        Ok(Ok(parameters)) => return parameters,
        Ok(Err(error)) => error.message,
        Err(_) => "no node sent the list in time".to_owned(),
    };
    stderr_line!(
        "warning: the items of `{}` are not shown: {cause}",
        stage.name
    );
    Vec::new()
}

fn task_item(stage: &JobStageSummary, run: &TaskRangeListEntry, task: u32) -> TaskListEntry {
    // Show no status for an unfinished task: `run.status` then describes an earlier failed attempt,
    // and would be mistaken for the final result.
    let status = if run.state.is_some() {
        run.status.as_str()
    } else {
        ""
    };
    let status = [Some(status), run.truncation.as_deref()]
        .into_iter()
        .flatten()
        .collect::<Vec<_>>()
        .join("; ");
    let task = task_name(stage, task);
    let usage = run.usage.as_ref();
    let node = run.producer.as_ref().or(run.failed_on.as_ref()).cloned();
    let run_ms = usage.map(|usage| usage.run_ms);
    let memory_bytes = usage.map(|usage| usage.memory_bytes);
    TaskListEntry {
        task,
        status,
        attempts: run.attempts,
        node,
        run_ms,
        memory_bytes,
        ..TaskListEntry::default()
    }
}

/// Runs `swarm wait`.
pub(super) async fn wait(
    client: &SwarmClient,
    global: &GlobalArgs,
    args: &args::WaitArgs,
) -> Result<(), ApiError> {
    let deadline = args.timeout.map(WaitDeadline::after);
    // Resolve all names before waiting, so that `@last` cannot come to mean another job.
    let mut jobs = Vec::with_capacity(args.ids.len());
    let resolved = for_each_argument(&args.ids, async |id| {
        jobs.push(client.job(id).await?.item);
        Ok(())
    });
    let resolved = resolved.await;
    let finished = for_each_argument(&jobs, async |job| {
        let finished = wait_until_finished(
            client,
            &job.job,
            WaitOptions {
                deadline,
                ..WaitOptions::default()
            },
        );
        let finished = detach_on_interrupt(&job.id, false, finished).await?;
        if global.output != CliOutputFormat::Table {
            output::print_job(global.output, &finished.combined(), None, None)?;
        }
        report_job_result(client, &finished).await
    });
    finished.await.and(resolved)
}

/// Runs `swarm cancel`.
pub(super) async fn cancel(
    client: &SwarmClient,
    global: &GlobalArgs,
    args: &args::CancelArgs,
) -> Result<(), ApiError> {
    let cancelled = for_each_argument(&args.ids, async |id| {
        let job = JobTree::starting_at(client, client.cancel(id).await?)
            .await?
            .combined();
        match job.item.state {
            JobState::Done | JobState::Failed => {
                stderr_line!(
                    "{} had already finished: {}",
                    job.item.id,
                    variant_name(&job.item.state)
                )
            }
            _ => stderr_line!("{} {}", job.item.id, variant_name(&job.item.state)),
        }
        if global.output != CliOutputFormat::Table {
            output::print_job(global.output, &job, None, None)?;
        }
        Ok(())
    });
    cancelled.await
}

/// Runs `swarm status`.
pub(super) async fn status(client: &SwarmClient, global: &GlobalArgs) -> Result<(), ApiError> {
    let status = client.status().await?;
    output::print_object(global.output, STATUS_SCHEMA, &status, &status.node, || {
        output::format_status(&status)
    })
}

/// Runs `swarm nodes`.
pub(super) async fn nodes(client: &SwarmClient, global: &GlobalArgs) -> Result<(), ApiError> {
    let nodes = client.nodes().await?;
    output::print_list(global.output, &nodes)?;
    if global.output == output::CliOutputFormat::Table {
        print_command_limitations(&nodes.items);
    }
    Ok(())
}

/// Names the live nodes that cannot run every command although they are meant to, with the remedy.
fn print_command_limitations(nodes: &[NodeListEntry]) {
    let mut names = BTreeMap::<_, Vec<_>>::new();
    for node in nodes
        .iter()
        .filter(|it| it.state == NodeState::Alive && it.slots > 0)
    {
        if let Some(limitation) = node
            .command_limitation
            .as_ref()
            .filter(|it| !it.is_intended)
        {
            let key = (limitation.summary(), &limitation.remedy);
            names.entry(key).or_default().push(node.name.clone());
        }
    }
    for ((summary, remedy), names) in names {
        let subject = match &names[..] {
            [name] => name.clone(),
            names => format!("each of {}", display::abbreviate_list(names)),
        };
        stderr_line!(
            "warning: {} {}\nhint: {remedy}",
            sanitize(&subject),
            sanitize(&summary)
        );
    }
}

/// Runs `swarm drain`.
pub(super) async fn drain(
    client: &SwarmClient,
    global: &GlobalArgs,
    args: &args::DrainArgs,
) -> Result<(), ApiError> {
    let detached = ApiError::new(
        ErrorCode::Detached,
        "the node keeps draining in the background",
    )
    .hint("run `swarm nodes` to check the nodes");
    let drained = client.drain(args.target.as_deref(), args.drain_timeout);
    let drained = interruptible(false, drained, detached).await?;
    // The table format prints nothing, because the messages on standard error say it all.
    output::print_object(
        global.output,
        DRAINED_SCHEMA,
        &drained,
        &drained.node,
        String::new,
    )?;
    match drained.handed_over {
        Some(false) if !drained.remaining_pins.is_empty() => {
            let pins = display::abbreviate_list(&drained.remaining_pins);
            let message =
                format!("the node has left, but held the only pinned copy of these blobs: {pins}");
            Err(ApiError::new(ErrorCode::TimedOut, message).hint(
                "run `swarm start` to restart the node; the blobs remain in the data directory",
            ))
        }
        Some(false) => {
            let message = "the node has left, but the handoff is incomplete; the data remains in its data directory";
            Err(ApiError::new(ErrorCode::TimedOut, message).hint(format!(
                "run `swarm start` on {} to restart the node",
                sanitize(&drained.name)
            )))
        }
        Some(true) => {
            stderr_line!("drained: all data was handed off and the node has left");
            Ok(())
        }
        None => {
            stderr_line!("drained: node {} has left", sanitize(&drained.name));
            Ok(())
        }
    }
}
