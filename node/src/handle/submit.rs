//! Job submission: parsing a job file, storing its blobs, and signing and publishing the job.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use swarm_api::format_error_chain;
use swarm_api::view::StageReuse;
use swarm_executor::WasmEngine;
use swarm_jobfile::{
    BlobContentSource, JobFileError, JobFileLoadOptions, JobReadyToSign, LocalBlobToUpload,
};
use swarm_protocol::workspace::{RunPart, RunPartKind};
use swarm_protocol::{JobId, JobSpec, MemberLivenessState, SignedJob, StageSpec};
use swarm_store::BlobGuard;
use tokio::runtime;
use tokio::time::sleep;

use crate::blocking::blocking;
use crate::core::clock::unix_ms;
use crate::core::commands::{ProtocolCoreCommandError, ProtocolCoreHandle};
use crate::handle::bundling::SubmissionBlobGuard;
use crate::handle::{IdempotencyKey, NodeHandle, UserRequestError};

/// How long the failure of a submission remains available to a client that stopped waiting for it.
const FAILURE_RETENTION: Duration = Duration::from_secs(10);
/// How often a withdrawal checks whether the core has received a job that is on its way there.
const WITHDRAWAL_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How a client submits a job. By default, the submission returns at the acknowledgement.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SubmissionOptions {
    pub(crate) key: Option<IdempotencyKey>,
    /// Whether the client follows the job, and so does not wait for its inputs to be replicated.
    pub(crate) is_attached: bool,
    /// How long to wait for the inputs to be replicated.
    pub(crate) wait_max: Option<Duration>,
    /// Whether the job has arrived on the node's socket from the node's own user.
    pub(crate) is_from_owner: bool,
}

/// A job that the core has accepted.
#[derive(Clone, Debug)]
pub(crate) struct SubmittedJob {
    pub(crate) job: JobId,
    pub(crate) is_acknowledged: bool,
    /// What was reused, if the job asked for it.
    pub(crate) reuse: Vec<StageReuse>,
}

/// The submissions that may outlast their requests. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct PendingSubmissionTable(Arc<Mutex<HashMap<JobId, SubmissionOutcome>>>);

type SubmissionOutcome = Shared<BoxFuture<'static, Result<(), ProtocolCoreCommandError>>>;

impl NodeHandle {
    /// Parses a job file with the given parameters, resolving published modules through this node.
    /// The job file may reference only files uploaded with it.
    pub(crate) async fn load_job_file(
        &self,
        parameters: Vec<(String, String)>,
        read: impl FnOnce(&JobFileLoadOptions<'_>) -> Result<JobReadyToSign, JobFileError>
        + Send
        + 'static,
    ) -> Result<JobReadyToSign, JobFileError> {
        let node = self.clone();
        let runtime = runtime::Handle::current();
        blocking(move || {
            let resolve = |name: &str| runtime.block_on(node.resolve_module(name));
            let validate = &validate_module;
            read(&JobFileLoadOptions {
                name: None,
                param_values: parameters,
                user_files: None,
                list_memory_bytes_max: Some(node.list_memory_limit.memory_bytes()),
                validate,
                resolve: &resolve,
                submitter: None,
            })
        })
        .await
    }

    /// Stores those of a job's blobs that this node does not have yet, and keeps all of them until
    /// the guard is dropped.
    pub(crate) async fn store_blobs(
        &self,
        mut sources: Vec<LocalBlobToUpload>,
    ) -> Result<BlobGuard, UserRequestError> {
        let guard = self.blobs.guard(sources.iter().map(|source| source.hash));
        let blobs = self.blobs.clone();
        blocking(move || {
            sources.retain(|source| !blobs.claim(source.hash));
            let in_memory = sources.iter().filter_map(|source| match &source.location {
                BlobContentSource::Memory(bytes) => Some(bytes.as_slice()),
                BlobContentSource::File(_) => None,
            });
            blobs.put_all(in_memory)?;
            for LocalBlobToUpload { hash, location, .. } in &sources {
                let BlobContentSource::File(path) = location else {
                    continue;
                };
                let unreadable = |source| UserRequestError::File {
                    path: path.clone(),
                    source,
                };
                let (stored, _) = blobs.put_from(File::open(path).map_err(unreadable)?, path)?;
                if stored != *hash {
                    return Err(unreadable(io::Error::other(
                        "the file changed after the job was created",
                    )));
                }
            }
            Ok(guard)
        })
        .await
    }

    /// Submits a job whose blobs are available in the swarm, and listed in `spec.blobs`. If a job
    /// was submitted with the same key within a day, returns that job instead.
    pub(crate) async fn submit_spec(
        &self,
        mut spec: JobSpec,
        options: SubmissionOptions,
    ) -> Result<SubmittedJob, UserRequestError> {
        let submission = async {
            let mut guard = SubmissionBlobGuard::new(self);
            let reuse = self.reuse_and_bundle(&mut spec, &mut guard).await?;
            let submitted = self.sign_and_submit(spec, options).await?;
            Ok(SubmittedJob { reuse, ..submitted })
        };
        self.submit_once(options, submission).await
    }

    /// Awaits `submission`, unless a job was submitted with the same key.
    pub(super) async fn submit_once(
        &self,
        options: SubmissionOptions,
        submission: impl Future<Output = Result<SubmittedJob, UserRequestError>>,
    ) -> Result<SubmittedJob, UserRequestError> {
        let _key_guard = match options.key {
            Some(key) => Some(self.submissions.lock_key(key).await),
            None => None,
        };
        match self.earlier_submission(options).await? {
            Some(earlier) => Ok(earlier),
            None => submission.await,
        }
    }

    /// Keeps the idempotency key `text` from creating a job. Returns the job if it already has.
    pub(crate) async fn withdraw_submission(
        &self,
        text: &[u8],
    ) -> Result<Option<JobId>, UserRequestError> {
        let Some(job) = self.submissions.withdraw(text) else {
            return Ok(None);
        };
        // Waiting for the submission to end would give the job's tasks time to start.
        loop {
            let may_arrive = self.submissions.is_key_locked(text);
            if self.job_if_known(job).await?.is_some() {
                return Ok(Some(job));
            }
            if !may_arrive {
                return Ok(None);
            }
            sleep(WITHDRAWAL_POLL_INTERVAL).await;
        }
    }

    /// Returns the job that was submitted with the same key, or an error if it is a different job.
    async fn earlier_submission(
        &self,
        options: SubmissionOptions,
    ) -> Result<Option<SubmittedJob>, UserRequestError> {
        let Some(earlier) = options.key.and_then(|key| self.submissions.job(key)) else {
            return Ok(None);
        };
        let (job, is_acknowledged) = (earlier.job, earlier.is_acknowledged);
        // The job's replicas may have acknowledged it just before this node crashed.
        if !is_acknowledged && self.job_if_known(job).await?.is_none() {
            return Ok(None);
        }
        if !earlier.has_same_spec {
            return Err(UserRequestError::IdempotencyKeyReused(job));
        }
        let must_wait = !(is_acknowledged || options.is_attached || options.wait_max.is_some());
        if must_wait {
            self.detach(job).await?;
        }
        Ok(Some(SubmittedJob {
            job,
            is_acknowledged: is_acknowledged || must_wait,
            reuse: Vec::new(),
        }))
    }

    /// Fills in the fields that only this node knows (submitter, time, nonce, protocol version, ids
    /// of named nodes and shard size), then signs and submits a job whose blobs are bundled.
    pub(super) async fn sign_and_submit(
        &self,
        mut spec: JobSpec,
        options: SubmissionOptions,
    ) -> Result<SubmittedJob, UserRequestError> {
        let alive = self
            .members
            .borrow()
            .iter()
            .filter(|member| member.state == MemberLivenessState::Alive)
            .count();
        spec.options.origin = None; // only the swarm creates later generations of a job
        spec.options.attached = options.is_attached;
        spec.mark_intermediates();
        (spec.submitted_unix_ms, spec.nonce) = (unix_ms(), fastrand::u64(..));
        self.mark_module_features(&mut spec);
        (spec.version, spec.submitter) = (spec.required_protocol_version(), self.node());
        let nodes = self.known_nodes();
        for stage in &mut spec.stages {
            stage.shard_tasks = StageSpec::shard_tasks_for(stage.count, alive);
            stage.options.placement.resolve_nodes(&nodes)?;
        }
        let is_tagged = options.is_from_owner && spec.runs_in_place();
        spec.options.owner_tag = is_tagged.then(|| spec.owner_tag(&self.identity.owner_key()));
        let signed = SignedJob::sign(&spec, self.identity.signing_key())?;
        let job = signed.id();
        let has_bundles = !spec.options.bundles.is_empty();
        self.submissions.begin(job, options.key)?;
        let _attached_client = options
            .is_attached
            .then(|| self.attached_jobs.register(job, &self.commands));
        let is_acknowledged = match options.wait_max {
            Some(wait_max) if has_bundles && !options.is_attached => {
                self.submit_within(signed, wait_max).await?
            }
            _ => {
                self.commands.submit(signed).await?;
                !(options.is_attached && has_bundles)
            }
        };
        // The job that ends a run stands for its parts.
        let is_open =
            RunPart::of(&spec.options.labels).is_some_and(|it| it.kind == RunPartKind::Open);
        if let Some(notifier) = self.notifier.as_ref().filter(|_| !is_open) {
            notifier.watch(job);
        }
        if let Some(key) = options.key.filter(|_| is_acknowledged) {
            self.submissions.acknowledge(job, key);
        }
        Ok(SubmittedJob {
            job,
            is_acknowledged,
            reuse: Vec::new(),
        })
    }

    /// Returns whether the job was acknowledged within `wait_max`. If not, the submission continues,
    /// and [`Self::detach`] returns its outcome.
    async fn submit_within(
        &self,
        signed: SignedJob,
        wait_max: Duration,
    ) -> Result<bool, ProtocolCoreCommandError> {
        let job = signed.id();
        let outcome = self.pending_submissions.start(signed, &self.commands);
        let waited = async {
            sleep(wait_max).await;
            // The core handles events in order, so a refusal arrives before this response.
            self.commands.job(job).await
        };
        tokio::select! {
            biased;
            outcome = outcome => outcome.map(|()| true),
            Ok(_) = waited => Ok(false),
        }
    }

    /// Detaches a job, and returns once it is acknowledged.
    pub(crate) async fn detach(&self, job: JobId) -> Result<(), UserRequestError> {
        match self.pending_submissions.outcome(job) {
            Some(outcome) => Ok(outcome.await?),
            None => Ok(self.commands.detach(job).await?),
        }
    }
}

impl PendingSubmissionTable {
    /// Submits a job in the background.
    fn start(&self, job: SignedJob, core: &ProtocolCoreHandle) -> SubmissionOutcome {
        let (id, core) = (job.id(), core.clone());
        let outcome = async move { core.submit(job).await.map(drop) }
            .boxed()
            .shared();
        self.0.lock().insert(id, outcome.clone());
        let (table, running) = (self.clone(), outcome.clone());
        tokio::spawn(async move {
            if running.await.is_err() {
                sleep(FAILURE_RETENTION).await;
            }
            table.0.lock().remove(&id);
        });
        outcome
    }

    fn outcome(&self, job: JobId) -> Option<SubmissionOutcome> {
        self.0.lock().get(&job).cloned()
    }
}

/// Checks that a module can be run from the exported function `entry`, and returns its initial
/// memory size.
fn validate_module(bytes: &[u8], entry: &str) -> Result<u64, String> {
    WasmEngine::validate(bytes, entry).map_err(|error| format_error_chain(&error))
}
