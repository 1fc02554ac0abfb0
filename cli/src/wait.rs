//! Handles Ctrl-C while a command waits for a job, and reports how the job has ended.

use std::time::Duration;

use swarm_api::display::{self, format_task_counts, sanitize, variant_name};
use swarm_api::view::{JobStatusExplanation, SubmitResponse};
use swarm_api::{ApiError, ErrorCode};
use swarm_client::replication::replicate_before_leaving;
use swarm_client::tree::JobTree;
use swarm_client::{SwarmClient, detached_error};
use swarm_protocol::JobState;
use tokio::time::timeout;

/// Maximum number of failure reasons to list.
const REASONS_MAX: usize = 5;
/// Timeout for asking the node why a job failed.
const EXPLAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Awaits `work`, or fails with `interrupted` on Ctrl-C. With an embedded node, Ctrl-C exits the
/// process instead.
pub(super) async fn interruptible<T>(
    embedded: bool,
    work: impl Future<Output = Result<T, ApiError>>,
    interrupted: ApiError,
) -> Result<T, ApiError> {
    if embedded {
        return work.await;
    }
    tokio::select! {
        result = work => result,
        _ = tokio::signal::ctrl_c() => Err(interrupted),
    }
}

/// Awaits `work`, detaching on Ctrl-C. The job keeps running unless its node is embedded.
pub(super) async fn detach_on_interrupt<T>(
    id: &str,
    embedded: bool,
    work: impl Future<Output = Result<T, ApiError>>,
) -> Result<T, ApiError> {
    let reattach = format!("run `swarm wait {id}` to reattach");
    let result = interruptible(embedded, work, detached_error(id).hint(reattach)).await;
    result.map_err(|failure| match failure.code {
        ErrorCode::Unreachable if !embedded => {
            failure.hint(format!("the job continues; run `swarm wait {id}` on another machine, or here once the node is back"))
        }
        _ => failure,
    })
}

/// Like [`detach_on_interrupt`], for a job that this process submitted as attached. After Ctrl-C,
/// waits until the job is replicated, or until another Ctrl-C.
pub(super) async fn replicate_on_interrupt<T>(
    client: &SwarmClient,
    submitted: &SubmitResponse,
    work: impl Future<Output = Result<T, ApiError>>,
) -> Result<T, ApiError> {
    let SubmitResponse { id, job, .. } = submitted;
    let result = detach_on_interrupt(id, client.is_embedded, work).await;
    match result {
        Err(error) if error.code == ErrorCode::Detached => {
            replicate_before_leaving(client, id, std::slice::from_ref(job), tokio::signal::ctrl_c()).await;
            Err(error)
        }
        Err(error) if error.code == ErrorCode::Unreachable && !submitted.acknowledged => {
            Err(error.hint(format!(
                "the job may need files that only this node has; run `swarm wait {id}` once it is back"
            )))
        }
        result => result,
    }
}

/// Returns the hint for commands that do not deliver the results of `swarm run`.
pub(super) fn attach_hint(id: &str) -> String {
    format!("run `swarm attach {id}` to receive the job's output and files")
}

/// Prints a summary of a finished job, across all generations. Fails unless every task succeeded.
pub(super) async fn report_job_result(
    client: &SwarmClient,
    tree: &JobTree,
) -> Result<(), ApiError> {
    let job = tree.first();
    let attach = job.workspace().map(|_| attach_hint(&job.item.id));
    report_job_result_with_hint(client, tree, |explanation| {
        if client.is_embedded {
            String::new()
        } else {
            attach.as_ref().unwrap_or(&explanation.hint).clone()
        }
    })
    .await?;
    if let Some(hint) = attach {
        stderr_line!("hint: {hint}");
    }
    Ok(())
}

/// Like [`report_job_result`], with the caller's own hint for a failed job.
pub(super) async fn report_job_result_with_hint(
    client: &SwarmClient,
    tree: &JobTree,
    hint: impl FnOnce(&JobStatusExplanation) -> String,
) -> Result<(), ApiError> {
    let item = &tree.summary();
    let summary = format!(
        "{} {}: {}",
        item.id,
        variant_name(&item.state),
        format_task_counts(item)
    );
    if item.state == JobState::Done {
        stderr_line!("{summary}");
        return Ok(());
    }
    // The job is reported as failed even if the node cannot explain why in time.
    let explained = timeout(
        EXPLAIN_TIMEOUT,
        client.explain(&tree.decisive().item.job, None),
    )
    .await;
    let Ok(Ok(explanation)) = explained else {
        return Err(ApiError::new(ErrorCode::JobFailed, summary)
            .hint(format!("run `swarm explain {}` to see why", item.id)));
    };
    let reasons = &explanation.reasons;
    let named = reasons
        .iter()
        .take(REASONS_MAX)
        .map(|reason| format!("  {}", sanitize(&reason.text)));
    let more = reasons.len().saturating_sub(REASONS_MAX);
    let more =
        (more > 0).then(|| format!("  and {}", display::pluralize(more as u64, "other reason")));
    let lines: Vec<String> = [summary].into_iter().chain(named).chain(more).collect();
    Err(ApiError::new(ErrorCode::JobFailed, lines.join("\n")).hint(hint(&explanation)))
}
