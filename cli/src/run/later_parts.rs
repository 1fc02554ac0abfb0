//! Submits the parts of a streamed run after the first, as its input arrives and its tasks finish.
//!
//! Invariant: every command is submitted once, or the run ends with an error that names the last one.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use swarm_api::view::RunInputState;
use swarm_api::{ApiError, ErrorCode};
use swarm_client::SwarmClient;
use swarm_client::delivery::{
    Detachment, HaltRule, PartJob, PartQueue, WorkspaceJob, submit_part, unread_input_error,
};
use tokio::time::{sleep, timeout};

use super::input_reader::InputReader;
use super::pacing::{PART_COMMANDS_MAX, PartPacer};
use super::part_builder::PartBuilder;

/// How often a run that waits for input asks whether it was cancelled.
const CANCELLATION_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How long a user who detaches waits for further input.
const INPUT_PAUSE_MAX: Duration = Duration::from_secs(2);

/// Submits the rest of one run.
pub(super) struct PartSubmitter<'a> {
    client: &'a SwarmClient,
    parts: &'a PartQueue,
    /// Used on other threads, since it blocks.
    builder: Arc<Mutex<PartBuilder>>,
    reader: Option<InputReader>,
    pacer: PartPacer,
    halt: Option<HaltRule>,
    latest: Arc<WorkspaceJob>,
}

impl<'a> PartSubmitter<'a> {
    /// `first` is the workspace of the part that has been submitted.
    pub(super) fn new(
        client: &'a SwarmClient,
        parts: &'a PartQueue,
        builder: PartBuilder,
        pacer: PartPacer,
        first: Arc<WorkspaceJob>,
    ) -> Self {
        Self {
            client,
            parts,
            reader: builder.source.reader.clone(),
            builder: Arc::new(Mutex::new(builder)),
            pacer,
            halt: first.plan.halt,
            latest: first,
        }
    }

    /// Completes when the last part has been submitted.
    pub(super) async fn run(mut self) -> Result<(), ApiError> {
        let cause = match self.submit_all().await {
            Ok(true) => return Ok(()),
            Ok(false) => None,
            Err(error) => Some(error),
        };
        let unread = unread_input_error(&self.latest);
        Err(match cause {
            Some(cause) => ApiError {
                message: format!("{}; {}", cause.message, unread.message),
                ..cause
            },
            None => unread,
        })
    }

    /// Returns whether that covered all of the input.
    async fn submit_all(&mut self) -> Result<bool, ApiError> {
        // One more tells whether a full part is the last.
        let wanted_count = PART_COMMANDS_MAX + 1;
        while self.latest.plan.is_open {
            let progress = self.parts.progress();
            if let Some(detachment) = self.parts.detachment() {
                return self.submit_rest(detachment).await;
            }
            let (ready_count, has_ended) = self.fill(wanted_count).await?;
            if ready_count == 0 && has_ended {
                return self.mark_end().await;
            }
            if let Some(count) = self.pacer.room(self.parts, ready_count, has_ended) {
                self.submit(count, true).await?;
                continue;
            }
            tokio::select! {
                () = progress => {}
                () = self.arrival(wanted_count) => {}
                () = self.pacer.timer() => {}
                () = sleep(CANCELLATION_POLL_INTERVAL) => self.ensure_not_cancelled().await?,
            }
        }
        Ok(true)
    }

    /// Submits the remaining commands as one job, which needs this process no more.
    async fn submit_rest(&mut self, detachment: Detachment) -> Result<bool, ApiError> {
        if self.pacer.has_delay() {
            return Ok(false);
        }
        let may_end = detachment == Detachment::Requested || self.builder.lock().source.on_signal();
        let (ready_count, has_ended) = loop {
            let (ready_count, has_ended) = self.fill(usize::MAX).await?;
            let pause = if may_end {
                INPUT_PAUSE_MAX
            } else {
                Duration::ZERO
            };
            let is_full = ready_count >= swarm_parallel::COMMANDS_MAX / 2;
            if has_ended || is_full || timeout(pause, self.arrival(usize::MAX)).await.is_err() {
                break (ready_count, has_ended && may_end);
            }
        };
        if ready_count == 0 {
            return if has_ended {
                self.mark_end().await
            } else {
                Ok(false)
            };
        }
        let frontend = &self.client.frontend;
        // Only this process can enforce these options across jobs.
        if self.pacer.has_limit() || self.halt.is_some() {
            frontend.info(
                "waiting for the submitted tasks, since `-j` and `--halt` apply to the rest too",
            );
            let (succeeded, failed) = self.parts.wait_for_parts(self.client).await?;
            let [succeeded, failed] =
                [succeeded, failed].map(|it| u32::try_from(it).unwrap_or(u32::MAX));
            if self
                .halt
                .is_some_and(|it| it.condition.is_met(succeeded, failed))
            {
                return Err(ApiError::new(
                    ErrorCode::JobFailed,
                    "`--halt` stopped the job",
                ));
            }
        }
        frontend.progress(format!("submitting the remaining {ready_count} commands"));
        self.submit(ready_count, has_ended).await?;
        Ok(has_ended)
    }

    /// Returns how many commands are ready, and whether they are the last.
    async fn fill(&self, count: usize) -> Result<(usize, bool), ApiError> {
        let has_news = self.reader.as_ref().is_some_and(InputReader::has_news);
        if has_news && self.builder.lock().source.wants_input(count) {
            self.with_builder(move |it| it.fill(count)).await?;
        }
        let source = &self.builder.lock().source;
        Ok((source.ready_count(), source.has_ended()))
    }

    /// Completes when [`Self::fill`] has work to do.
    async fn arrival(&self, count: usize) {
        let wants_input = self.builder.lock().source.wants_input(count);
        match self.reader.as_ref().filter(|_| wants_input) {
            Some(reader) => reader.arrival().await,
            None => std::future::pending().await,
        }
    }

    async fn submit(&mut self, count: usize, may_be_last: bool) -> Result<(), ApiError> {
        let job = self
            .with_builder(move |it| it.build(count, may_be_last))
            .await?;
        self.ensure_not_cancelled().await?;
        let submission = submit_part(
            self.client,
            &job.plan,
            &job.environment,
            Arc::clone(&job.workspace),
        );
        let part: PartJob = self
            .parts
            .submit_exclusively(self.client, submission)
            .await?;
        job.remove_blocks();
        self.pacer.on_submitted(part.job.tasks.len());
        self.latest = job.workspace;
        self.parts.add(part);
        Ok(())
    }

    /// Records that the latest part has turned out to be the last.
    async fn mark_end(&self) -> Result<bool, ApiError> {
        if !self.client.is_embedded
            && let Err(error) = self.client.end_run(&self.parts.latest_id(), false).await
        {
            let cause = error.message;
            self.client.frontend.warn(format!(
                "the job is listed as running, since its end was not recorded: {cause}"
            ));
        }
        Ok(true)
    }

    async fn ensure_not_cancelled(&self) -> Result<(), ApiError> {
        match self.client.run_parts(&self.parts.latest_id(), true).await {
            Ok(run) if run.input != RunInputState::Open => {
                Err(ApiError::new(ErrorCode::JobFailed, "the job was cancelled")
                    .hint("run the command again for the remaining items"))
            }
            // A submission deals with an unreachable node.
            Ok(_) | Err(_) => Ok(()),
        }
    }

    async fn with_builder<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut PartBuilder) -> Result<T, ApiError> + Send + 'static,
    ) -> Result<T, ApiError> {
        let builder = Arc::clone(&self.builder);
        let done = tokio::task::spawn_blocking(move || work(&mut builder.lock())).await;
        done.map_err(|error| {
            ApiError::with_cause(ErrorCode::Bug, "cannot prepare further commands", &error)
        })?
    }
}
