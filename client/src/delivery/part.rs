//! Delivers one part of a run: passes the results of its job to the worker, and continues it with further
//! jobs while its tasks miss files.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::FusedFuture;
use swarm_api::ApiError;
use swarm_protocol::JobState;
use swarm_protocol::workspace::HaltTiming;
use swarm_workspace::capture::MissChecker;
use tokio::sync::{Mutex, mpsc};
use tokio::time::{Instant, sleep, timeout};

use super::misses::{Continuation, MissDecision, MissResolver, MissesByTask, wait_until_ended};
use super::part_queue::{ActivePart, Detachment};
use super::part_results::PartResults;
use super::running_tasks::{POLLED_TASKS_MAX, find_running_misses};
use super::session::{CANCEL_TIMEOUT, RunningSession, StopCause};
use super::state::PartJob;
use super::worker::{UnresolvedMisses, WorkerRequest, is_resolvable};
use super::{DeliveryRole, WorkspaceJob};
use crate::follow::{
    BATCH_EVENTS_MAX, FollowMode, FollowOptions, TaskFollower, TaskId, WantedResults,
};
use crate::frontend::OutputStream;

/// How long after a cancellation results that were already finished are still accepted.
const CANCEL_GRACE: Duration = Duration::from_secs(3);
/// How often `--halt soon` checks whether the running tasks have finished.
const HALT_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often the numbers of tasks with and without misses are compared.
const MISS_COUNT_INTERVAL: Duration = Duration::from_millis(200);
/// How often running tasks are asked what they have missed.
const RUNNING_MISS_INTERVAL: Duration = Duration::from_secs(2);
/// How long a job goes on although its running tasks will fail for their misses. Those that finish
/// in this time make the hint complete.
const UNRESOLVABLE_MISS_GRACE: Duration = Duration::from_secs(30);

/// One job of a part, while its results arrive.
struct FollowedJob<'a> {
    run: &'a RunningSession<'a>,
    part: &'a ActivePart,
    job: &'a WorkspaceJob,
    full_id: &'a str,
    follower: TaskFollower<'a>,
    /// Set if tasks that miss files may be stopped.
    checker: Mutex<Option<MissChecker>>,
    /// What the running tasks have missed so far.
    running_misses: RefCell<MissesByTask>,
    /// Whether this process has asked the swarm to cancel the job.
    is_cancelled: Cell<bool>,
}

/// How following a job has ended.
enum JobEnd {
    Finished,
    /// Most tasks missed files, so the job was cancelled.
    StoppedForMisses,
    /// The whole run stops.
    Interrupted,
}

/// Delivers a part to its end, or until the run stops. The error is a reason to stop the run.
pub(super) async fn deliver_part(
    run: &RunningSession<'_>,
    part: Rc<ActivePart>,
    first: PartJob,
) -> Result<(), StopCause> {
    let session = run.session;
    let is_checked = session.role != DeliveryRole::Observer && first.job.plan.in_place.is_none();
    let resolver = is_checked.then(|| {
        MissResolver::new(
            session.client,
            &first.job,
            session.without,
            first.submitted_at,
        )
    });
    let mut resolver = resolver.transpose().map_err(StopCause::Failed)?;
    let mut results = Box::new(PartResults::new(
        first.job,
        &first.id,
        Arc::clone(&part.counters),
    ));
    let options = FollowOptions {
        mode: FollowMode::UntilFinished {
            is_attached: session.is_attached(),
        },
        live: run.live,
        wanted: WantedResults {
            changes: true,
            ..WantedResults::OUTPUT
        },
    };
    loop {
        let (job, full_id) = (Arc::clone(&results.job), part.latest_id());
        let new_checker = || {
            let checker = resolver.as_ref().map(|it| it.checker(&job));
            checker.transpose().map_err(StopCause::Failed)
        };
        results.checker = new_checker()?;
        let selections = results.unsuccessful_tasks();
        let followed = FollowedJob {
            run,
            part: &part,
            job: &job,
            full_id: &full_id,
            follower: TaskFollower::new(
                session.client,
                &full_id,
                selections,
                &options,
                &run.downloader,
            ),
            checker: Mutex::new(new_checker()?.filter(|_| !job.plan.has_side_effects)),
            running_misses: RefCell::default(),
            is_cancelled: Cell::new(false),
        };
        part.counters.accepted.store(0, Ordering::Relaxed);
        part.counters.missed.store(0, Ordering::Relaxed);
        run.worker.send(WorkerRequest::Begin(results)).await;
        let end = followed.follow().await?;
        let Some(taken) = run.worker.take(part.first_position).await else {
            return Ok(());
        };
        results = taken;
        if run.stop_cause().is_some() || matches!(end, JobEnd::Interrupted) {
            return Ok(());
        }
        let resolution = match &mut resolver {
            Some(resolver) => tokio::select! {
                resolution = followed.resolve_misses(resolver, &mut results, &end) => resolution?,
                () = abandonment(run) => return Ok(()),
            },
            None => ControlFlow::Break(UnresolvedMisses::Drop),
        };
        match resolution {
            ControlFlow::Continue(Continuation { job, submitted }) => {
                results.job = job;
                part.job_ids.borrow_mut().push(submitted.job);
                part.is_acknowledged.set(submitted.acknowledged);
                part.is_stopped.set(false);
            }
            ControlFlow::Break(unresolved) => {
                return end_part(run, &part, results, unresolved).await;
            }
        }
    }
}

async fn end_part(
    run: &RunningSession<'_>,
    part: &ActivePart,
    results: Box<PartResults>,
    unresolved: UnresolvedMisses,
) -> Result<(), StopCause> {
    let is_complete = results.has_all_results();
    run.worker
        .send(WorkerRequest::Settle(results, unresolved))
        .await;
    // Whatever has stopped this job would stop the next ones too, or was meant for them.
    let stops_run = !is_complete && run.session.is_attached();
    if stops_run {
        return Err(StopCause::Incomplete);
    }
    run.retire(part).await;
    Ok(())
}

/// Completes if the run stops in such a way that no continuation should be submitted.
async fn abandonment(run: &RunningSession<'_>) {
    if matches!(
        run.stopped().await,
        StopCause::Detached(Detachment::Requested)
    ) {
        std::future::pending().await
    }
}

impl FollowedJob<'_> {
    /// Passes the job's results to the worker, until the job ends or there is a cause to stop.
    async fn follow(&self) -> Result<JobEnd, StopCause> {
        let mut feed = Box::pin(self.feed().fuse());
        // Unlike the other causes, this one may take as long as the running tasks.
        let stop_for_misses = async {
            self.watch_misses().await;
            self.wait_for_valid_tasks().await;
            self.cancel().await;
        };
        let is_stopped_for_misses = tokio::select! {
            biased;
            cause = self.run.stopped() => {
                self.stop_job(&cause, feed).await;
                return Ok(JobEnd::Interrupted);
            }
            () = stop_for_misses => true,
            fed = &mut feed => {
                fed.map_err(StopCause::Disconnected)?;
                // The job may have ended before the response to its cancellation arrived.
                self.is_cancelled.get()
            }
        };
        if !feed.is_terminated() {
            tokio::select! {
                fed = feed => fed.map_err(StopCause::Disconnected)?,
                _ = self.run.stopped() => return Ok(JobEnd::Interrupted),
            }
        }
        self.part.is_stopped.set(true);
        Ok(match is_stopped_for_misses {
            true => JobEnd::StoppedForMisses,
            false => JobEnd::Finished,
        })
    }

    /// Sends all results and live output to the worker.
    async fn feed(&self) -> Result<(), ApiError> {
        let (events, mut receiver) = mpsc::channel(BATCH_EVENTS_MAX);
        let receive = async move {
            let can_stream = |task| self.job.can_stream(task);
            self.follower.send_to(&events, &can_stream).await
        };
        let forward = async move {
            while let Some(event) = receiver.recv().await {
                let request = WorkerRequest::Event(self.part.first_position, event);
                self.run.worker.send(request).await;
            }
        };
        tokio::join!(receive, forward).0
    }

    /// Cancels the job if `cause` calls for it, while `feed` passes on the results that still count.
    async fn stop_job(&self, cause: &StopCause, feed: impl Future) {
        match cause {
            StopCause::Detached(_) | StopCause::Disconnected(_) | StopCause::WorkerEnded => {}
            StopCause::Halted(HaltTiming::Now) => self.cancel().await,
            StopCause::Halted(HaltTiming::Soon) => {
                let cancel = async {
                    self.wait_for_running_tasks().await;
                    self.cancel().await;
                };
                tokio::join!(cancel, feed);
            }
            StopCause::Unrunnable(_) | StopCause::Incomplete | StopCause::Failed(_) => {
                tokio::join!(self.cancel(), feed);
            }
            StopCause::Cancelled => {
                let _ = tokio::join!(self.cancel(), timeout(CANCEL_GRACE, feed));
            }
        }
    }

    async fn cancel(&self) {
        self.is_cancelled.set(true);
        self.run.cancel_part(self.part, CANCEL_TIMEOUT).await;
    }

    /// Submits a continuation if tasks have missed files.
    async fn resolve_misses(
        &self,
        resolver: &mut MissResolver,
        results: &mut PartResults,
        end: &JobEnd,
    ) -> Result<ControlFlow<UnresolvedMisses, Continuation>, StopCause> {
        let (client, is_attached) = (self.run.session.client, self.run.session.is_attached());
        results.add_misses_of_stopped_tasks(self.running_misses.take());
        let is_stopped = matches!(end, JobEnd::StoppedForMisses);
        if results.misses.is_empty() && !is_stopped {
            return Ok(ControlFlow::Break(UnresolvedMisses::Drop));
        }
        let resolve = async {
            if !is_stopped && !results.has_all_results() {
                let ended = wait_until_ended(client, self.full_id, is_attached).await?;
                if ended.item.state == JobState::Cancelled {
                    return Ok(ControlFlow::Break(UnresolvedMisses::Drop));
                }
            }
            match resolver.decide(self.job, &mut results.misses).await? {
                MissDecision::Fail => return Ok(ControlFlow::Break(UnresolvedMisses::Fail)),
                MissDecision::Accept
                    if results.has_all_results() || self.job.plan.has_side_effects =>
                {
                    return Ok(ControlFlow::Break(UnresolvedMisses::Accept));
                }
                MissDecision::Accept | MissDecision::RunAgain => {}
            }
            let pending = results.unsuccessful_tasks();
            let continuation = resolver.continue_job(self.job, self.full_id, &pending, is_attached);
            continuation.await.map(ControlFlow::Continue)
        };
        let resolved = self.run.parts.submit_exclusively(client, resolve).await;
        resolved.map_err(|mut error: ApiError| {
            error
                .message
                .insert_str(0, "tasks have missed files, and cannot be run again: ");
            StopCause::Failed(error)
        })
    }

    /// Returns once at least as many tasks have missed files as have not.
    async fn watch_misses(&self) {
        if self.checker.lock().await.is_none() {
            return std::future::pending().await;
        }
        let can_ask = self.run.frontend.is_interactive(OutputStream::Stderr);
        let started = Instant::now();
        let mut polled_at = started;
        loop {
            sleep(MISS_COUNT_INTERVAL).await;
            if polled_at.elapsed() >= RUNNING_MISS_INTERVAL {
                self.poll_running_tasks().await;
                polled_at = Instant::now();
            }
            let may_fail = started.elapsed() >= UNRESOLVABLE_MISS_GRACE;
            let running = self.running_misses.borrow();
            let running = running.iter().filter(|(position, missed)| {
                self.follower.is_unsent(self.job.task_id(**position))
                    && (may_fail || missed.iter().any(|it| is_resolvable(it, can_ask)))
            });
            let missed_count = running.count() + self.part.counters.missed.load(Ordering::Relaxed);
            if missed_count >= self.part.counters.accepted.load(Ordering::Relaxed).max(1) {
                return;
            }
        }
    }

    async fn poll_running_tasks(&self) {
        let (client, full_id) = (self.run.session.client, self.full_id);
        let mut tasks = self.follower.running_tasks(POLLED_TASKS_MAX).await;
        tasks.truncate(POLLED_TASKS_MAX);
        if let Some(checker) = &mut *self.checker.lock().await {
            let misses = find_running_misses(client, self.job, full_id, checker, &tasks).await;
            self.running_misses.borrow_mut().extend(misses);
        }
    }

    /// Waits for the tasks that are running now, except those whose results will not count.
    async fn wait_for_valid_tasks(&self) {
        let mut awaited = self.running_tasks().await;
        let mut polled_at = Instant::now();
        loop {
            let has_missed = |task: &TaskId| {
                self.job
                    .position(*task)
                    .is_some_and(|it| self.running_misses.borrow().contains_key(&it))
            };
            awaited.retain(|task| !has_missed(task));
            if awaited.is_empty() {
                return;
            }
            sleep(HALT_POLL_INTERVAL).await;
            if polled_at.elapsed() >= RUNNING_MISS_INTERVAL {
                self.poll_running_tasks().await;
                polled_at = Instant::now();
            }
            awaited = &awaited & &self.running_tasks().await;
        }
    }

    /// Waits for the tasks that are leased now. The swarm cannot pause a job, so others may start
    /// meanwhile.
    async fn wait_for_running_tasks(&self) {
        let mut awaited = self.running_tasks().await;
        while !awaited.is_empty() {
            sleep(HALT_POLL_INTERVAL).await;
            awaited = &awaited & &self.running_tasks().await;
        }
    }

    async fn running_tasks(&self) -> BTreeSet<TaskId> {
        BTreeSet::from_iter(self.follower.running_tasks(usize::MAX).await)
    }
}
