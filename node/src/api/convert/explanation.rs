//! Builds the response that explains why a job has not finished.

use swarm_api::display::{self, short_hex, short_id};
use swarm_api::view::{JobFailureRemedy, JobStatusExplanation, UnfinishedJobReason};
use swarm_protocol::reasons::{NodeIdAndName, TaskStateCause, TaskStateExplanation};
use swarm_protocol::{
    AttemptStatus, Checkpoint, InputSource, JobId, JobSpec, JobState, NodeId, PauseReason,
    StageSpec, TaskArray,
};

use crate::handle::explain::JobWaitExplanation;

/// The exit code of a process that Linux killed with SIGILL.
const SIGILL_EXIT_CODE: i32 = 128 + 4;
/// Lowercase fragments of the errors that programs print when they have no network access.
const NO_NETWORK_PATTERNS: [&str; 8] = [
    "connection refused",
    "internet connection",
    "name or service not known",
    "name resolution",
    "network is unreachable",
    "no matching distribution found",
    "outgoing traffic has been disabled",
    "resolve host",
];

/// Builds the response from an explain report, with times relative to `now_unix_ms`.
pub(in crate::api) fn explanation(
    job: JobId,
    report: &JobWaitExplanation,
    now_unix_ms: u64,
) -> JobStatusExplanation {
    let JobWaitExplanation {
        spec,
        status,
        reasons,
        checkpoints,
        unsampled_shards,
        exclusions,
        full_nodes,
    } = report;
    let id = short_id(&spec.name, job);
    let item = |(reason, checkpoint): (&TaskStateExplanation, &Option<Checkpoint>)| {
        let mut text = display::format_reason(reason, now_unix_ms) + hint(reason, spec);
        if let Some(node) = full_node_of(&reason.cause, full_nodes) {
            text += &format!("; the disk of {} is full", display::sanitize(&node.name));
        }
        text += &describe_checkpoint(reason, spec, checkpoint.as_ref(), now_unix_ms);
        let mut evidence = match serde_json::to_value(reason) {
            Ok(serde_json::Value::Object(evidence)) => evidence,
            _ => serde_json::Map::new(),
        };
        if let Some(Checkpoint {
            run_ms,
            len,
            taken_unix_ms,
            ..
        }) = checkpoint
        {
            let checkpoint = serde_json::json!({ "run_ms": run_ms, "bytes": len, "taken_unix_ms": taken_unix_ms });
            evidence.insert("checkpoint".into(), checkpoint);
        }
        UnfinishedJobReason { text, evidence }
    };
    let root_cause = reasons.first().map(|reason| &reason.cause);
    let hint = match root_cause.and_then(|cause| full_node_of(cause, full_nodes)) {
        Some(_) if status.state().is_terminal() => {
            format!(
                "free space with `swarm df` and `swarm prune`, and run `swarm retry {id} --failed`"
            )
        }
        Some(_) => "free space with `swarm df` and `swarm prune`".into(),
        None => suggest_next_step(root_cause, &id, spec, status.state()),
    };
    JobStatusExplanation {
        hint,
        remedy: remedy(root_cause, status.state()),
        job: job.to_hex(),
        state: status.state(),
        done: status.counts().done.into(),
        tasks: status.tasks(),
        reasons: reasons.iter().zip(checkpoints).map(item).collect(),
        unsampled_shards: unsampled_shards.clone(),
        exclusions: exclusions.clone().into(),
        id,
    }
}

/// Returns a node that runs a reason's tasks, or has lost one, and is among `full_nodes`.
fn full_node_of<'a>(cause: &'a TaskStateCause, full_nodes: &[NodeId]) -> Option<&'a NodeIdAndName> {
    let is_full = |node: &&NodeIdAndName| full_nodes.iter().any(|it| it.to_hex() == node.id);
    match cause {
        TaskStateCause::Running { nodes } => nodes.iter().map(|it| &it.node).find(is_full),
        TaskStateCause::Failed { last, .. } | TaskStateCause::BackingOff { last, .. } => {
            let may_lack_space = matches!(
                last.ending,
                AttemptStatus::Lost | AttemptStatus::Rejected(_) | AttemptStatus::OutputTooLarge(_)
            );
            last.node
                .as_ref()
                .filter(is_full)
                .filter(|_| may_lack_space)
        }
        _ => None,
    }
}

/// Returns the state of the checkpoints of a reason's first task, or an empty string.
fn describe_checkpoint(
    reason: &TaskStateExplanation,
    spec: &JobSpec,
    checkpoint: Option<&Checkpoint>,
    now_unix_ms: u64,
) -> String {
    let stage = spec
        .stages
        .iter()
        .find(|stage| Some(&stage.name) == reason.stage.as_ref());
    let policy = stage.and_then(|stage| stage.options.checkpoint.as_ref());
    match (checkpoint, policy, &reason.cause) {
        (Some(checkpoint), ..) => format!(
            "; checkpoint {} ago, after {}",
            display::format_duration(now_unix_ms.saturating_sub(checkpoint.taken_unix_ms)),
            display::format_duration(checkpoint.run_ms),
        ),
        (None, Some(policy), TaskStateCause::Running { .. }) => format!(
            "; no checkpoint yet (at most every {}, when `{}` has changed)",
            display::format_duration(policy.interval_ms),
            display::sanitize(&policy.path),
        ),
        _ => String::new(),
    }
}

fn remedy(root_cause: Option<&TaskStateCause>, state: JobState) -> Option<JobFailureRemedy> {
    match root_cause.filter(|_| state.is_terminal())? {
        TaskStateCause::Failed { last, .. } if last.ending.is_limit_exceeded() => {
            Some(JobFailureRemedy::RaiseLimit)
        }
        TaskStateCause::Failed { last, .. }
            if matches!(
                last.ending,
                AttemptStatus::Lost | AttemptStatus::Rejected(_)
            ) =>
        {
            Some(JobFailureRemedy::Retry)
        }
        TaskStateCause::Stale => Some(JobFailureRemedy::Retry),
        TaskStateCause::Failed { last, .. } if last.ending == AttemptStatus::NetworkAttempt => {
            Some(JobFailureRemedy::AllowNetwork)
        }
        TaskStateCause::Failed { .. }
        | TaskStateCause::TooManyFailed { .. }
        | TaskStateCause::NeedFailed { .. } => Some(JobFailureRemedy::FixJob),
        _ => None,
    }
}

/// Suggests the next step for the user, based on the root cause.
fn suggest_next_step(
    root_cause: Option<&TaskStateCause>,
    id: &str,
    spec: &JobSpec,
    state: JobState,
) -> String {
    // Command lines and Python calls have no job file that the user could correct.
    let has_workspace = spec
        .stages
        .iter()
        .any(|stage| stage.program.workspace().is_some());
    if let Some(remedy) = remedy(root_cause, state) {
        return match remedy {
            JobFailureRemedy::RaiseLimit if has_workspace => {
                "run the original command again with a higher limit".into()
            }
            JobFailureRemedy::FixJob if has_workspace => format!(
                "run `swarm logs {id} --failed` to find the cause, then fix it and run the original command again"
            ),
            JobFailureRemedy::RaiseLimit => {
                format!("run `swarm retry {id} --failed FILE` on a job file with a higher limit")
            }
            JobFailureRemedy::AllowNetwork => format!(
                "set `network = true`, or `offline = true` if the attempts are harmless, and run `swarm retry {id} --failed FILE`"
            ),
            JobFailureRemedy::Retry => {
                format!("run `swarm retry {id} --failed` to rerun the failed tasks")
            }
            JobFailureRemedy::FixJob => {
                format!(
                    "run `swarm logs {id} --failed` to find the cause, then `swarm retry {id} --failed FILE` with a corrected job file"
                )
            }
        };
    }
    match root_cause {
        Some(TaskStateCause::Cancelled) if state.is_terminal() => {
            format!("run `swarm retry {id}` to rerun the job")
        }
        Some(TaskStateCause::Behind { name, job, .. }) => {
            format!("run `swarm show {name}-{}` to see the job", short_hex(job))
        }
        Some(TaskStateCause::Running { .. }) => {
            format!("run `swarm logs {id} --follow` to follow the output")
        }
        Some(TaskStateCause::NodesPaused { nodes })
            if nodes.iter().all(|it| it.reason == PauseReason::Battery) =>
        {
            "connect a charger, or start the nodes with `--on-battery`".into()
        }
        Some(TaskStateCause::NodesPaused { nodes })
            if nodes
                .iter()
                .any(|it| matches!(it.reason, PauseReason::User(_))) =>
        {
            "run `swarm resume NODE` to end a pause".into()
        }
        Some(TaskStateCause::NodesFull { .. }) => {
            "see the disk usage with `swarm df`, and remove finished jobs with `swarm prune`".into()
        }
        Some(TaskStateCause::WaitsForMajority) => {
            "run `swarm nodes` to check the nodes; invite those that vanish together with `--temporary`".into()
        }
        Some(TaskStateCause::Done) => format!("run `swarm logs {id}` to see the job's output"),
        Some(
            TaskStateCause::NoNode { .. }
            | TaskStateCause::NodesGone { .. }
            | TaskStateCause::Unreachable { .. }
            | TaskStateCause::BlobsMissing { .. }
            | TaskStateCause::InputsOffline { .. }
            | TaskStateCause::Busy { .. }
            | TaskStateCause::NotAcknowledged { .. },
        ) => "run `swarm nodes` to check the nodes".into(),
        _ if state.is_terminal() => format!("run `swarm show {id} --tasks` to list the tasks"),
        _ => format!("run `swarm wait {id}` to wait for the job"),
    }
}

/// Returns a hint to append to a reason's message, or an empty string.
fn hint(reason: &TaskStateExplanation, spec: &JobSpec) -> &'static str {
    let stage = spec
        .stages
        .iter()
        .find(|stage| Some(&stage.name) == reason.stage.as_ref());
    match (&reason.cause, stage) {
        (TaskStateCause::Failed { last, .. }, Some(stage)) => {
            hint_for_software(&last.ending, &last.said, stage)
                .unwrap_or_else(|| hint_for_stderr(&last.said, stage))
        }
        _ => "",
    }
}

/// Explains a failure that comes from running the submitter's software on another machine.
fn hint_for_software(
    status: &AttemptStatus,
    stderr: &str,
    stage: &StageSpec,
) -> Option<&'static str> {
    let is_inferred = stage.program.environment()?.reference_target().is_some();
    match status {
        AttemptStatus::MissingProgram(_) => {
            Some(" (add it to `with = [...]` in the job file, or use `swarm run --with`)")
        }
        AttemptStatus::WorkspaceViolation(_) => Some(
            " (after a missed file, the job continues with `swarm attach` on the submitting machine)",
        ),
        AttemptStatus::Exited(SIGILL_EXIT_CODE) => Some(
            " (illegal instruction: the program may be built for a newer CPU, as with `-march=native`)",
        ),
        _ if is_inferred && stderr.contains("cannot open shared object file") => Some(
            " (add the library's path to `with = [...]` in the job file, or use `swarm run --with`)",
        ),
        _ => None,
    }
}

fn hint_for_stderr(stderr: &str, stage: &StageSpec) -> &'static str {
    let lacks_network = stage
        .program
        .as_process()
        .is_some_and(|process| !process.network);
    let lowercase = stderr.to_lowercase();
    let has_item = stage
        .inputs
        .iter()
        .any(|input| matches!(input.source, InputSource::Item));
    if stderr.contains("No such file") && matches!(stage.elements, TaskArray::List(_)) && !has_item
    {
        " (inputs are in /in, and `inputs.file = { item = true }` puts the item's file there)"
    } else if stderr.contains("No such file") {
        " (inputs are in /in)" // a common first mistake
    } else if lacks_network
        && NO_NETWORK_PATTERNS
            .iter()
            .any(|pattern| lowercase.contains(pattern))
    {
        " (tasks have no network: provide the data as an input, or set `network = true` and start nodes with --allow-network)"
    } else {
        ""
    }
}

#[cfg(test)]
mod tests {
    use swarm_protocol::NativeCommandProgram;

    use super::*;

    #[test]
    fn network_errors_get_a_no_network_hint() {
        let python = NativeCommandProgram::new("python3".parse().unwrap());
        let mut stage = StageSpec::minimal("main", python.clone().into());
        let messages = [
            "Check your internet connection or see how to run the library in offline mode at 'https://huggingface.co/docs'.",
            "LocalEntryNotFoundError: … on the local disk and outgoing traffic has been disabled. To enable …",
            "urllib.error.URLError: <urlopen error [Errno -3] Temporary failure in name resolution>",
            "curl: (6) Could not resolve host: example.org",
            "wget: unable to resolve host address ‘example.org’",
            "ConnectionRefusedError: [Errno 111] Connection refused",
            "OSError: [Errno 101] Network is unreachable",
            "ERROR: No matching distribution found for numpy",
        ];
        for stderr in messages {
            assert!(
                hint_for_stderr(stderr, &stage).contains("no network"),
                "{stderr}"
            );
        }
        assert_eq!(
            hint_for_stderr("ValueError: this neural network has 3 layers", &stage),
            ""
        );
        assert_eq!(
            hint_for_stderr("cat: data.csv: No such file or directory", &stage),
            " (inputs are in /in)"
        );
        stage.program = NativeCommandProgram {
            network: true,
            ..python
        }
        .into();
        assert!(
            messages
                .iter()
                .all(|stderr| hint_for_stderr(stderr, &stage).is_empty())
        );
    }
}
