//! Jobs with dynamic tasks: the machine that runs a job's expansion stage submits the next
//! generation, as `node/src/runner` does.

use std::sync::Arc;
use std::time::Duration;

use swarm_protocol::{
    AttemptStatus, CapturedOutputContent, Event, Hash, JobId, JobSpec, Outcome, Program, SignedJob,
    StageSpec, UserRequestRejection,
};

use crate::virtual_time::bug::InjectedBugKind;
use crate::virtual_time::clients::PendingSimClientRequest;
use crate::virtual_time::history::SimObservation;
use crate::virtual_time::tasks::{SimAttempt, SimTaskScript};
use crate::virtual_time::world::SimWorld;

/// The maximum length of a chain of follow-up jobs, each made of the tasks that the previous job
/// spawned.
const GENERATIONS_MAX: u32 = 4;
/// Upper bound on the number of dynamically spawned tasks in one follow-up job.
const GENERATION_TASKS_MAX: usize = 12;

/// Lets the tasks of a single-stage job spawn dynamic tasks.
pub(super) fn enable_dynamic_tasks(spec: &mut JobSpec, scripts: &mut Vec<SimTaskScript>) {
    if spec.stages.len() == 1 {
        spec.stages[0].options.dynamic = true;
        spec.stages.push(StageSpec::expansion());
        scripts.push(SimTaskScript::running_for(Duration::from_millis(1)));
    }
}

/// Derives the next generation deterministically from the job. `salt` is non-zero only for the
/// planted `nondeterministic-expansion` bug.
fn next_generation(job: JobId, spec: &JobSpec, salt: u64) -> Option<SignedJob> {
    let generation = spec
        .options
        .origin
        .as_ref()
        .map_or(0, |expansion| expansion.generation);
    let count = usize::from(job.as_bytes()[0]) % GENERATION_TASKS_MAX;
    let items = Hash::of(&[job.as_bytes().as_slice(), &salt.to_le_bytes()].concat());
    let is_last = generation >= GENERATIONS_MAX || count == 0;
    (!is_last).then(|| {
        spec.next_generation(job, items, count, spec.blobs)
            .expect("the job is within the size and generation limits")
    })
}

impl SimWorld {
    /// If this attempt runs the job's built-in expansion step, submits the follow-up job that holds
    /// the dynamically spawned tasks. Returns whether it did, in which case the attempt finishes
    /// only when the submission is answered.
    pub(super) fn expand_job(
        &mut self,
        node: usize,
        attempt: SimAttempt,
        elapsed: Duration,
    ) -> bool {
        let parent = attempt.lease.shard.job;
        let Some((spec, scripts)) = self.jobs.get(&parent).cloned() else {
            return false;
        };
        if spec.stages[usize::from(attempt.lease.shard.stage)].program != Program::Expand {
            return false;
        }
        let salt = if self.scenario.bug == Some(InjectedBugKind::NondeterministicExpansion) {
            attempt.lease.number
        } else {
            0
        };
        let Some(signed) = next_generation(parent, &spec, salt) else {
            return false;
        };
        let job = signed.id();
        let listed = self
            .blob_lists
            .get(&spec.blobs)
            .cloned()
            .unwrap_or_default();
        self.store_blobs(node, listed.into_iter().chain([spec.blobs]));
        let is_new = !self.jobs.contains_key(&job);
        if is_new {
            let spec = Arc::new(
                signed
                    .decode_trusted()
                    .expect("a freshly built job is valid"),
            );
            self.jobs.insert(job, (Arc::clone(&spec), scripts.clone()));
            self.counts.increment("job expanded");
            self.record_submitted(job, spec, scripts);
        }
        self.trace_node(
            node,
            format_args!("creates {job:?} from the dynamic tasks of {parent:?}"),
        );
        let token = self.clients.register_request(
            node,
            PendingSimClientRequest::Expansion(job, attempt, elapsed),
        );
        self.deliver_event(
            node,
            self.machines[node].boot,
            Event::Submit { token, job: signed },
        );
        true
    }

    /// Finishes the task attempt that submitted a follow-up job of dynamically spawned tasks, once
    /// that submission is acknowledged or rejected.
    pub(super) fn on_expansion_response(
        &mut self,
        node: usize,
        (job, attempt, elapsed): (JobId, SimAttempt, Duration),
        result: Result<(), UserRequestRejection>,
    ) {
        let stdout = CapturedOutputContent::Inline(job.to_hex().into_bytes());
        let outcome = match &result {
            Ok(()) => Outcome {
                stdout,
                ..Outcome::without_output(AttemptStatus::Exited(0))
            },
            Err(refusal) => Outcome::without_output(AttemptStatus::Rejected(refusal.to_string())),
        };
        if result.is_ok() {
            self.observe(&SimObservation::Expanded { job });
        }
        // Track the follow-up job's submission only if its parent job was acknowledged to a user.
        // Otherwise the swarm guarantees nothing for either job.
        if self.auditor.history().jobs[&attempt.lease.shard.job]
            .acknowledged
            .is_some()
        {
            self.on_submitted(node, job, result);
        }
        self.finish_attempt(node, attempt, outcome, elapsed);
    }
}
