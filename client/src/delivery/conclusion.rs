//! Turns the outcome of a delivery into a summary and an exit code.
//!
//! Invariant: a delivery succeeds only if it delivered every task of all input without a problem, or the
//! run was halted by a `--halt` policy that counts successes.

use std::io;
use std::time::Duration;

use swarm_api::display::pluralize;
use swarm_api::{ApiError, ErrorCode};
use swarm_protocol::workspace::HaltCondition;
use tokio::time::timeout;

use super::DeliveryRole;
use super::session::{CANCEL_TIMEOUT, RunningSession, StopCause};
use super::worker::{WorkerError, WorkerOutcome};
use crate::error::{detached_error, output_error};
use crate::frontend::{Frontend, OutputStream};

/// How long the summary waits for the versions of the nodes' programs.
const NODE_LIST_TIMEOUT: Duration = Duration::from_secs(2);

impl RunningSession<'_> {
    /// `input_error` says why the parts do not cover all of the input.
    pub(super) async fn conclude(
        &self,
        cause: Option<StopCause>,
        input_error: Option<ApiError>,
        mut outcome: WorkerOutcome,
    ) -> Result<(), ApiError> {
        let is_detached = matches!(cause, Some(StopCause::Detached(_)));
        let worker_error = outcome.error.take().filter(|_| !is_detached);
        let is_pipe_closed = matches!(&worker_error, Some(WorkerError::Stdout(error)) if error.kind() == io::ErrorKind::BrokenPipe);
        if is_pipe_closed && self.session.role != DeliveryRole::Observer {
            self.cancel_run(CANCEL_TIMEOUT).await;
        }
        print_summary(
            self.frontend,
            &outcome,
            self.frontend.is_interactive(OutputStream::Stderr) && !is_pipe_closed,
        );
        if !is_pipe_closed && matches!(cause, None | Some(StopCause::Halted(_))) {
            self.print_own_copies(&outcome).await;
        }
        let failure = match (worker_error, cause) {
            (Some(WorkerError::Stdout(error)), _) => Some(output_error(error)),
            (None, Some(StopCause::Failed(error))) => return Err(error),
            (Some(WorkerError::JobLog(error)), _)
            | (None, Some(StopCause::Disconnected(error))) => Some(error),
            (None, Some(StopCause::Detached(_))) => {
                let detached = self.detached_error();
                return Err(match input_error {
                    Some(error) => ApiError {
                        code: ErrorCode::Failed,
                        message: format!("{}, but {}", detached.message, error.message),
                        ..detached
                    },
                    None => detached,
                });
            }
            (None, Some(StopCause::Cancelled)) => {
                let message = format!("cancelled after {}", self.describe_count(&outcome));
                return Err(ApiError::new(ErrorCode::Detached, message).hint(self.rerun_hint()));
            }
            (None, Some(StopCause::Unrunnable(reason))) => {
                let message = format!(
                    "{reason}; the job was cancelled after {}",
                    self.describe_count(&outcome)
                );
                let hint = "check the command for typing errors, and compare what it needs with `swarm nodes`";
                return Err(ApiError::new(ErrorCode::NeverRunnable, message).hint(hint));
            }
            (
                None,
                Some(StopCause::Halted(_) | StopCause::Incomplete | StopCause::WorkerEnded) | None,
            ) => None,
        };
        match failure {
            Some(error) if self.session.role == DeliveryRole::EmbeddedSubmitter => Err(error),
            Some(error) => Err(error.hint(format!(
                "the job continues; run `{}` to receive its results",
                self.attach_command
            ))),
            None => match (self.judge(&outcome), input_error) {
                (judged, None) => judged,
                (Ok(()), Some(error)) => Err(error),
                (Err(failure), Some(error)) => Err(ApiError {
                    message: format!("{}; {}", failure.message, error.message),
                    ..failure
                }),
            },
        }
    }

    /// Whether every task succeeded and all of its changes and output were written.
    pub(super) fn has_delivered_everything(
        &self,
        WorkerOutcome { tally, .. }: &WorkerOutcome,
    ) -> bool {
        tally.delivered == self.parts.totals().tasks
            && !tally.is_halted
            && tally.problems.failure_count == 0
            && tally.problems.problem_count == 0
    }

    /// Names the nodes that ran tasks with their own programs instead of the submitter's.
    async fn print_own_copies(&self, outcome: &WorkerOutcome) {
        let Some(environment) = &self.parts.first.plan.environment else {
            return;
        };
        let request = timeout(NODE_LIST_TIMEOUT, self.session.client.nodes());
        let Ok(Ok(mut nodes)) = request.await else {
            return;
        };
        nodes
            .items
            .retain(|node| outcome.tally.nodes.contains(&node.id));
        for sentence in environment.describe_own_copies(&nodes.items) {
            self.frontend.info(sentence);
        }
    }

    /// Decides whether a delivery that was not interrupted counts as a success.
    fn judge(&self, outcome: &WorkerOutcome) -> Result<(), ApiError> {
        let WorkerOutcome { tally, .. } = outcome;
        let command_count = self.parts.totals().commands;
        let condition = self
            .parts
            .first
            .plan
            .halt
            .filter(|_| tally.is_halted)
            .map(|policy| policy.condition);
        let are_failures_accepted = matches!(condition, Some(HaltCondition::Succeeded(_)));
        let mut phrases = tally.problems.summarize(command_count);
        if are_failures_accepted && tally.problems.problem_count == 0 {
            phrases.clear();
        }
        if tally.after_halt > 0 {
            self.frontend.warn(format!(
                "{} finished after the `--halt` condition was met, and may have started after it",
                pluralize(tally.after_halt, "task")
            ));
        }
        let mut hint = tally
            .problems
            .exit_hint(&self.parts.first)
            .unwrap_or_default();
        let missing = self.parts.totals().tasks - tally.delivered;
        if tally.is_halted && (tally.commands < command_count || self.has_more_input.get()) {
            let halted = format!(
                "`--halt` stopped the job after {}",
                self.describe_count(outcome)
            );
            match phrases.is_empty() {
                true => self.frontend.info(halted),
                false => phrases.push(halted),
            }
        } else if missing > 0 {
            phrases.push(format!(
                "the job was stopped after {}",
                self.describe_count(outcome)
            ));
            if tally.problems.miss_remedy.is_none() {
                hint = self.rerun_hint();
            }
        }
        if phrases.is_empty() {
            return Ok(());
        }
        let is_job_failure = tally.problems.failure_count > 0 || missing > 0;
        let code = if is_job_failure {
            ErrorCode::JobFailed
        } else {
            ErrorCode::Failed
        };
        Err(ApiError::new(code, phrases.join("; "))
            .hint(hint)
            .remedy(tally.problems.miss_remedy.clone()))
    }

    /// Formats the number of delivered commands, as in `3 of 10 tasks`.
    fn describe_count(&self, outcome: &WorkerOutcome) -> String {
        let total = pluralize(self.parts.totals().commands as u64, "task");
        let bound = if self.has_more_input.get() {
            "at least "
        } else {
            ""
        };
        format!("{} of {bound}{total}", outcome.tally.commands)
    }

    /// What to do about the tasks that a stopped run has left.
    pub(super) fn rerun_hint(&self) -> String {
        match self.has_more_input.get() && self.session.is_attached() {
            true => "run the command again for the remaining items; `--joblog FILE --resume` skips finished ones".to_owned(),
            false => self.session.retry_hint(self.attach_command),
        }
    }

    pub(super) fn detached_error(&self) -> ApiError {
        detached_error(self.session.id).hint(format!(
            "run `{}` to receive its results, or `swarm cancel {}` to stop it",
            self.attach_command, self.session.id
        ))
    }
}

/// Prints the summary line. If it is not `is_complete`, omits the counts.
fn print_summary(
    frontend: &dyn Frontend,
    WorkerOutcome { tally, files, .. }: &WorkerOutcome,
    is_complete: bool,
) {
    let counts = is_complete.then(|| {
        format!(
            "{} on {}, {} written, {} removed",
            pluralize(tally.commands as u64, "task"),
            pluralize(tally.nodes.len() as u64, "machine"),
            pluralize(files.files_written, "file"),
            files.files_removed
        )
    });
    let has_originals = files.files_removed + files.files_replaced > 0 && !files.has_lost_originals;
    let trash =
        (is_complete && has_originals).then(|| "`swarm undo` restores the originals".to_owned());
    let outside = files.outside.as_ref().map(|path| {
        format!(
            "files outside the working directory are in `{}`",
            path.display()
        )
    });
    let ignored = (files.removals_ignored > 0).then(|| {
        format!(
            "{} not applied, because `--on-all` keeps each machine's results apart",
            pluralize(files.removals_ignored, "removal")
        )
    });
    let parts: Vec<String> = [counts, trash, outside, ignored, tally.scratch.describe()]
        .into_iter()
        .flatten()
        .collect();
    if !parts.is_empty() {
        frontend.info(parts.join("; "));
    }
}
