//! Runs the owner's `--notify` command when a job that was submitted on this node ends.
//!
//! The jobs are polled, because their submitter need not be among the replicas that see them end.
//! The watched jobs are stored, so one that ends while the node is off is reported after its start.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use swarm_api::format_error_chain;
use swarm_protocol::workspace::RunPart;
use swarm_protocol::{JobId, JobState, JobSummary, StoreWrite, Table, UserRequestRejection};
use tokio::time::sleep;

use crate::core::commands::ProtocolCoreCommandError;
use crate::core::storage::{AsyncRecordStoreHandle, StoredRecord};
use crate::handle::{NodeHandle, UserRequestError};
use crate::owner_command::run_owner_command;
use crate::supervisor::ServiceError;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How many jobs are checked per interval, in turn.
const POLLED_JOBS_MAX: usize = 64;
/// How many jobs can be watched. The oldest are dropped, with a warning.
const WATCHED_JOBS_MAX: usize = 100_000;
/// In [`Table::Meta`], this prefix and the id of a job mark that job as watched.
const WATCHED_KEY_PREFIX: &[u8] = b"notify/";
/// A notification that takes longer is killed.
const COMMAND_TIME_MAX: Duration = Duration::from_secs(60);

/// The `--notify` command, and the jobs for which it has yet to run. Cheap to clone.
#[derive(Clone)]
pub(crate) struct JobEndNotifier {
    command: Arc<str>,
    watched: Arc<Mutex<VecDeque<WatchedJob>>>,
    storage: AsyncRecordStoreHandle,
}

#[derive(Clone, Copy)]
struct WatchedJob {
    /// The job that the user submitted.
    submitted: JobId,
    /// Its latest known generation of dynamic tasks, or the job itself.
    current: JobId,
    /// The failed tasks of the earlier generations.
    failed: u64,
}

impl WatchedJob {
    const fn new(job: JobId) -> Self {
        Self {
            submitted: job,
            current: job,
            failed: 0,
        }
    }

    fn storage_key(self) -> Vec<u8> {
        [WATCHED_KEY_PREFIX, self.submitted.as_bytes()].concat()
    }
}

impl JobEndNotifier {
    /// Restores the watched jobs from the records of [`Table::Meta`].
    pub(crate) fn open(
        command: &str,
        records: &[StoredRecord],
        storage: AsyncRecordStoreHandle,
    ) -> Self {
        let meta = records.iter().filter(|(table, ..)| *table == Table::Meta);
        let jobs =
            meta.filter_map(|(_, key, _)| key.strip_prefix(WATCHED_KEY_PREFIX)?.try_into().ok());
        let watched = jobs.map(JobId::from_bytes).map(WatchedJob::new).collect();
        Self {
            command: command.into(),
            watched: Arc::new(Mutex::new(watched)),
            storage,
        }
    }

    pub(super) fn watch(&self, job: JobId) {
        let mut watched = self.watched.lock();
        if watched.len() >= WATCHED_JOBS_MAX
            && let Some(oldest) = watched.pop_front()
        {
            tracing::warn!("--notify watches at most {WATCHED_JOBS_MAX} jobs; dropping one");
            self.forget(oldest);
        }
        let job = WatchedJob::new(job);
        self.persist(StoreWrite::put(Table::Meta, job.storage_key(), Vec::new()));
        watched.push_back(job);
    }

    fn forget(&self, job: WatchedJob) {
        self.persist(StoreWrite::remove(Table::Meta, job.storage_key()));
    }

    fn persist(&self, write: StoreWrite) {
        if let Err(error) = self.storage.write_unsynced(vec![write]) {
            tracing::warn!(%error, "failed to store the jobs that --notify watches");
        }
    }

    pub(crate) async fn run(self, node: NodeHandle) -> Result<(), ServiceError> {
        loop {
            sleep(POLL_INTERVAL).await;
            let count = self.watched.lock().len().min(POLLED_JOBS_MAX);
            for _ in 0..count {
                let Some(job) = self.watched.lock().pop_front() else {
                    break;
                };
                let unfinished = match self.check(&node, job).await {
                    Ok(unfinished) => unfinished,
                    // The submitter knows a job until it is removed.
                    Err(UserRequestError::Core(ProtocolCoreCommandError::Refused(
                        UserRequestRejection::Unknown,
                    ))) => None,
                    Err(_) => Some(job),
                };
                match unfinished {
                    Some(job) => self.watched.lock().push_back(job),
                    None => self.forget(job),
                }
            }
        }
    }

    /// Notifies the owner if the job has ended. Returns what remains to be watched.
    async fn check(
        &self,
        node: &NodeHandle,
        job: WatchedJob,
    ) -> Result<Option<WatchedJob>, UserRequestError> {
        let (spec, status) = node.job(job.current).await?;
        if !status.state().is_terminal() {
            return Ok(Some(job));
        }
        if RunPart::of(&spec.options.labels).is_some() {
            let run = node
                .run_jobs(&JobSummary::new(job.current, &spec, status))
                .await?;
            let Some(run) = run.parts().map(|it| it.run) else {
                return Ok(None);
            };
            if !run.is_finished() {
                return Ok(Some(job));
            }
            self.notify(job.submitted, run.name, run.state, run.failed)
                .await;
            return Ok(None);
        }
        let failed = job.failed + u64::from(status.counts().failed);
        if let Some(current) = node.next_generation(job.current, &spec, &status).await? {
            return Ok(Some(WatchedJob {
                current,
                failed,
                ..job
            }));
        }
        // Later generations have names of their own.
        let name = match node.job(job.submitted).await {
            Ok((submitted, _)) => submitted.name.clone(),
            Err(_) => spec.name.clone(),
        };
        self.notify(job.submitted, name, status.state(), failed)
            .await;
        Ok(None)
    }

    async fn notify(&self, job: JobId, name: String, state: JobState, failed: u64) {
        let state = match state {
            JobState::Cancelled => "cancelled",
            JobState::Done if failed == 0 => "done",
            _ => "failed",
        };
        let variables = [
            ("SWARM_JOB", job.to_hex()),
            ("SWARM_JOB_NAME", name),
            ("SWARM_JOB_STATE", state.to_owned()),
            ("SWARM_JOB_FAILED_TASKS", failed.to_string()),
        ];
        match run_owner_command(&self.command, &variables, COMMAND_TIME_MAX).await {
            Ok(status) if status.success() => {}
            Ok(status) => tracing::warn!(?job, %status, "--notify failed"),
            Err(error) => {
                tracing::warn!(?job, error = format_error_chain(&error), "--notify failed")
            }
        }
    }
}
