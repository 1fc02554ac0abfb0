//! `swarm retry`: reruns all or part of a finished job.

use swarm_api::view::{JobListEntry, JobRetryScope, SubmitResponse};
use swarm_api::{ApiError, ErrorCode, RemoteNodeClient, display, resolve_node};
use swarm_client::SwarmClient;
use swarm_client::delivery::wait_until_ended;
use swarm_client::environment::{JobFileSubmitter, upload_job_blobs};
use swarm_client::follow::{WaitOptions, wait_until_finished};
use swarm_client::replication::warn_if_alone;
use swarm_client::selector::JobOrTaskSelector;
use swarm_client::tree::JobTree;
use swarm_client::upload::FileGrowthPolicy;
use swarm_protocol::{JobState, NodeId};

use super::args::{self, GlobalArgs};
use super::interrupts::cancel_on_interrupt;
use super::node::node_dir;
use super::submit::{PublishedModuleResolver, load_job_file, print_submitted};
use super::wait::{attach_hint, detach_on_interrupt, report_job_result};
use crate::terminal;

/// Runs `swarm retry`.
pub(super) async fn retry(
    client: &SwarmClient,
    global: &GlobalArgs,
    args: &args::RetryJobArgs,
) -> Result<(), ApiError> {
    let target = JobOrTaskSelector::parse(&args.id)?;
    let producer = match &args.produced_by {
        Some(selector) => Some(resolve_producer(client, selector).await?),
        None => None,
    };
    let scope = match target.whole_stage() {
        Some(_) if args.missing => {
            let message = "--missing applies to a whole job, not to a single task";
            let hint = format!("run `swarm retry {} --missing` instead", target.job);
            return Err(ApiError::new(ErrorCode::Usage, message).hint(hint));
        }
        Some(_) if producer.is_some() => {
            let failure = ApiError::new(
                ErrorCode::Usage,
                "--produced-by applies to a whole job, not to a single task",
            );
            return Err(failure.hint(format!(
                "run `swarm retry {} --produced-by NODE` instead",
                target.job
            )));
        }
        Some(stage) => JobRetryScope::Stage(stage.into()),
        None if !target.is_whole_job() => {
            let message = format!(
                "`{}` is one task of an array and cannot be retried individually",
                args.id
            );
            return Err(ApiError::new(ErrorCode::Usage, message).hint(format!(
                "run `swarm retry {} --failed` to rerun the failed tasks",
                target.job
            )));
        }
        None => match producer {
            Some(node) => JobRetryScope::ProducedBy(node),
            None if args.missing => JobRetryScope::Missing,
            None if args.failed => JobRetryScope::FailedOrChanged,
            None => JobRetryScope::All,
        },
    };
    let job = client.job(&target.job).await?;
    if job.item.part().is_some() && args.file.is_none() {
        return retry_parts(
            client,
            global,
            args,
            JobTree::starting_at(client, job).await?,
            &scope,
        )
        .await;
    }
    let plan = match &args.file {
        Some(file) => Some(load_job_file(
            file,
            None,
            args.set.clone(),
            PublishedModuleResolver::new(global, false)?,
            &JobFileSubmitter::new(
                terminal::frontend(),
                Some(RemoteNodeClient::new(&node_dir(global)?)),
            ),
        )?),
        None => None,
    };
    let jobs = match scope {
        JobRetryScope::ProducedBy(node) => {
            vec![first_generation_with_results_of(client, &target, node).await?]
        }
        JobRetryScope::FailedOrChanged if plan.is_none() => {
            unsuccessful_generations(client, &target).await?
        }
        _ => vec![target.job.clone()],
    };
    if let Some((plan, environments)) = &plan {
        let upload = upload_job_blobs(client, &plan.blobs, FileGrowthPolicy::Fail, environments);
        cancel_on_interrupt(client, upload).await?;
    }
    let spec = plan.as_ref().map(|(plan, _)| &plan.spec);
    let mut retries = Vec::new();
    for job in jobs {
        let submission = client.retry(&job, spec, &scope, client.new_submission_key());
        let resubmitted = cancel_on_interrupt(client, submission).await?;
        print_submitted(global.output, &resubmitted)?;
        report_resubmission(client, &resubmitted, &scope, args.wait).await;
        retries.push(resubmitted);
    }
    let mut result = Ok(());
    for resubmitted in retries.iter().filter(|_| args.wait) {
        let finished = wait_until_finished(client, &resubmitted.job, WaitOptions::default());
        let tree = detach_on_interrupt(&resubmitted.id, false, finished).await?;
        result = result.and(report_job_result(client, &tree).await);
    }
    result
}

/// Retries the parts of a streamed run. Each new job takes the place of the old, so the run keeps its id.
async fn retry_parts(
    client: &SwarmClient,
    global: &GlobalArgs,
    args: &args::RetryJobArgs,
    tree: JobTree,
    scope: &JobRetryScope,
) -> Result<(), ApiError> {
    let run = tree.summary();
    if !run.is_finished() {
        let message = format!("{}: the job is still running", run.id);
        return Err(ApiError::new(ErrorCode::Usage, message)
            .hint(format!("run `swarm explain {}` to see why", run.id)));
    }
    let (mut latest, mut refusal, mut reused_tasks) = (None::<SubmitResponse>, None, 0);
    for part in tree.generations() {
        if let (Some(previous), Some(_)) = (&latest, part.max_parallel) {
            client.frontend.progress(
                "waiting for the retried tasks, since `-j` applies to the rest too".to_owned(),
            );
            let ended = wait_until_ended(client, &previous.job, false);
            detach_on_interrupt(&run.id, false, ended).await?;
        }
        let submission = client.retry(&part.item.job, None, scope, client.new_submission_key());
        match cancel_on_interrupt(client, submission).await {
            Ok(resubmitted) => reused_tasks += latest.insert(resubmitted).reused_tasks,
            // This part has nothing to rerun.
            Err(error) if error.code == ErrorCode::Usage && part.item.state == JobState::Done => {
                reused_tasks += part.item.tasks;
                refusal.get_or_insert(error);
            }
            Err(error) => return Err(error),
        }
    }
    let Some(latest) = latest else {
        return refusal.map_or(Ok(()), Err);
    };
    let resubmitted = SubmitResponse {
        id: run.id,
        reused_tasks,
        ..latest
    };
    print_submitted(global.output, &resubmitted)?;
    report_resubmission(client, &resubmitted, scope, args.wait).await;
    if !args.wait {
        return Ok(());
    }
    let finished = wait_until_finished(client, &resubmitted.job, WaitOptions::default());
    let tree = detach_on_interrupt(&resubmitted.id, false, finished).await?;
    report_job_result(client, &tree).await
}

async fn report_resubmission(
    client: &SwarmClient,
    resubmitted: &SubmitResponse,
    scope: &JobRetryScope,
    waits: bool,
) {
    warn_if_alone(client, &resubmitted.job).await;
    if *scope != JobRetryScope::All && resubmitted.reused_tasks > 0 {
        stderr_line!(
            "reusing the results of {}; only failed or new tasks will run",
            display::pluralize(resubmitted.reused_tasks, "task")
        );
    }
    for outdated in &resubmitted.outdated {
        stderr_line!("warning: {outdated}");
    }
    if !resubmitted.outdated.is_empty() {
        stderr_line!("hint: `swarm submit --reuse` reruns every task that a change affects");
    }
    if !waits {
        // The job is submitted, so failing to look it up only costs the hint.
        let job = client.job(&resubmitted.job).await;
        if job.is_ok_and(|job| job.workspace().is_some()) {
            stderr_line!("hint: {}", attach_hint(&resubmitted.id));
        }
    }
}

/// Returns the ids of a job's generations that have not succeeded, or the given job if there are
/// none. Each is retried as a job of its own.
async fn unsuccessful_generations(
    client: &SwarmClient,
    target: &JobOrTaskSelector,
) -> Result<Vec<String>, ApiError> {
    let tree = JobTree::fetch(client, &target.job).await?;
    let mut unsuccessful: Vec<&JobListEntry> = tree
        .generations()
        .iter()
        .map(|generation| &generation.item)
        .filter(|generation| generation.state != JobState::Done)
        .collect();
    // The node refuses a running one, and should do so before anything is retried.
    unsuccessful.sort_by_key(|generation| generation.is_finished());
    if unsuccessful.is_empty() {
        return Ok(vec![target.job.clone()]);
    }
    Ok(unsuccessful.iter().map(|it| it.job.clone()).collect())
}

/// Resolves the name or id of a node, which may have been removed.
async fn resolve_producer(client: &SwarmClient, selector: &str) -> Result<NodeId, ApiError> {
    let nodes = client.nodes().await?.items;
    let id = resolve_node(selector, &nodes)?.map_or(selector, |node| &node.id);
    NodeId::from_hex(id).ok().ok_or_else(|| {
        let message = format!("there is no node `{}`", display::sanitize(selector));
        ApiError::new(ErrorCode::NotFound, message)
            .hint("`swarm show JOB --tasks -o json` shows the full id of each producer")
    })
}

/// Returns the id of the first of a job's generations (the jobs that run its successive rounds of
/// dynamic tasks) in which `node` produced a result, or the given job if there is none. Retrying
/// that generation recreates the later ones.
async fn first_generation_with_results_of(
    client: &SwarmClient,
    target: &JobOrTaskSelector,
    node: NodeId,
) -> Result<String, ApiError> {
    let node = node.to_hex();
    for generation in JobTree::fetch(client, &target.job).await?.generations() {
        let mut runs = client.tasks(&generation.item.job, None, 0).await?;
        while let Some(run) = runs.next().await? {
            if run.producer.as_ref() == Some(&node) {
                return Ok(generation.item.job.clone());
            }
        }
    }
    Ok(target.job.clone())
}
