//! Simulated users who exercise retention in some runs. They pin and unpin blobs, and submit jobs
//! that expire within seconds or that they remove, but which share modules, inputs and results with
//! long-lived jobs.
//!
//! Invariant: users never query a short-lived job. The end of the run checks that it expired in
//! time and left no blobs behind.

use std::collections::BTreeSet;
use std::time::Duration;

use fastrand::Rng;
use swarm_protocol::{
    DataRelease, Event, Hash, JobId, JobOptions, JobSpec, Node, RETENTION_MS_DEFAULT,
};

use crate::virtual_time::clients::SimStageSpec;
use crate::virtual_time::garbage_collection::{GC_GRACE_PERIOD, GC_INTERVAL};
use crate::virtual_time::history::SimObservation;
use crate::virtual_time::random;
use crate::virtual_time::run::FINISH_TIMEOUT;
use crate::virtual_time::tasks::{SimTaskOutputKind, SimTaskScript};
use crate::virtual_time::transfers::DownloadProgress;
use crate::virtual_time::world::{SimEvent, SimWorld};

/// Possible retention periods of job results, in milliseconds. The first two expire during a run.
const KEEP_MS: [u64; 4] = [2_000, 12_000, KEEP_UNTIL_REMOVED_MS, RETENTION_MS_DEFAULT];
/// A retention period that outlasts every run, and marks a job as one that users may remove.
const KEEP_UNTIL_REMOVED_MS: u64 = 12 * 3600 * 1000;
/// Maximum number of short-lived jobs in one run, so that the run terminates.
const SHORT_LIVED_JOBS_MAX: usize = 12;
/// Interval between two pin, unpin, submit or remove actions, in milliseconds.
const ACTION_INTERVAL_MS: std::ops::RangeInclusive<u64> = 200..=1500;
/// How often to check whether all short-lived jobs have expired.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

impl SimWorld {
    pub(crate) fn start_retention_clients(&mut self) {
        if self.clients.has_expiring_jobs() {
            self.schedule_after(Duration::ZERO, SimEvent::RetentionAction);
        }
    }

    pub(crate) fn on_retention_action(&mut self) {
        let Some(mut rng) = self
            .clients
            .retention_rng
            .clone()
            .filter(|_| self.in_fault_phase)
        else {
            return;
        };
        let wait = random::millis(&mut rng, ACTION_INTERVAL_MS);
        self.schedule_after(wait, SimEvent::RetentionAction);
        if let Some(node) = self.pick_client_node() {
            match rng.u32(0..13) {
                0..4 => self.submit_job_with_shared_blobs(node, &mut rng),
                4..7 => self.pin_random_blob(node, &mut rng),
                7..10 => self.remove_finished_job(node, &mut rng),
                _ => self.unpin_random_blob(node, &mut rng),
            }
        }
        self.clients.retention_rng = Some(rng);
    }

    /// Submits a small job that often shares its module and output files with other jobs.
    fn submit_job_with_shared_blobs(&mut self, node: usize, rng: &mut Rng) {
        let known: Vec<_> = self
            .clients
            .submitted
            .iter()
            .chain(&self.clients.short_lived)
            .copied()
            .collect();
        if self.clients.short_lived.len() >= SHORT_LIVED_JOBS_MAX
            || known.len() >= 2 * SHORT_LIVED_JOBS_MAX
        {
            return;
        }
        let nonce = rng.u64(..);
        let other = random::pick(rng, &known)
            .filter(|_| rng.u32(0..3) > 0)
            .and_then(|job| self.job_spec(job));
        let shared_module = other.and_then(|spec| Some(spec.stages[0].program.as_module()?.wasm));
        let module = shared_module.unwrap_or_else(|| Hash::of(&nonce.to_be_bytes()));
        let output = [
            SimTaskOutputKind::SharedFile,
            SimTaskOutputKind::SharedFile,
            SimTaskOutputKind::UniqueFile,
        ][rng.usize(0..3)];
        let script = SimTaskScript {
            output,
            ..SimTaskScript::running_for(Duration::from_millis(rng.u64(1..500)))
        };
        let mut plans = vec![SimStageSpec::simple(rng.u32(1..=10), script)];
        let mut options = JobOptions {
            retention_ms: KEEP_MS[rng.usize(0..KEEP_MS.len())],
            ..JobOptions::default()
        };
        self.plan_job_data(node, &mut plans, &mut options);
        self.submit_module(node, nonce, module, plans, Some(0), options);
    }

    /// Removes a short-lived job that has finished on this node, with its later generations.
    fn remove_finished_job(&mut self, node: usize, rng: &mut Rng) {
        let Some(process) = &self.machines[node].process else {
            return;
        };
        let has_finished = |job: &JobId| {
            let status = process.core.job_status(*job);
            status.is_some_and(|status| status.state().is_terminal())
        };
        let finished = self
            .clients
            .short_lived
            .iter()
            .copied()
            .filter(has_finished);
        let Some(job) = random::pick(rng, &Vec::from_iter(finished)) else {
            return;
        };
        self.trace_node(
            node,
            format_args!("gets a user's request to remove {job:?}"),
        );
        self.counts.increment("job removed");
        self.observe(&SimObservation::RemovalRequested { job });
        let (boot, jobs) = (self.machines[node].boot, vec![job]);
        self.deliver_event(node, boot, Event::RemoveJobs { token: 0, jobs });
    }

    fn job_spec(&self, job: JobId) -> Option<&JobSpec> {
        self.jobs.get(&job).map(|(spec, _)| &**spec)
    }

    /// Pins a random blob on a node, fetching it first if necessary.
    fn pin_random_blob(&mut self, node: usize, rng: &mut Rng) {
        let blobs: BTreeSet<_> = self
            .machines
            .iter()
            .flat_map(|machine| machine.blobs.iter().copied())
            .collect();
        let blobs: Vec<_> = blobs.into_iter().collect();
        let Some(blob) = random::pick(rng, &blobs) else {
            return;
        };
        // Do not pin on a node whose identity two machines have shared, since one would not know
        // about the other's pins.
        if self.last_active_clone.contains_key(&self.machines[node].id)
            || self.download_blobs(node, &[blob], None) != DownloadProgress::Complete
        {
            return;
        }
        self.trace_node(node, format_args!("gets a user's request to pin {blob}"));
        self.counts.increment("blob pinned");
        self.machines[node].pins.insert(blob);
        self.observe(&SimObservation::Pinned {
            node: self.machines[node].id,
            blob,
        });
    }

    fn unpin_random_blob(&mut self, node: usize, rng: &mut Rng) {
        let pins: Vec<_> = self.machines[node].pins.iter().copied().collect();
        let Some(blob) = random::pick(rng, &pins) else {
            return;
        };
        self.trace_node(node, format_args!("gets a user's request to unpin {blob}"));
        self.counts.increment("blob unpinned");
        self.machines[node].pins.remove(&blob);
        self.observe(&SimObservation::Unpinned {
            node: self.machines[node].id,
            blob,
        });
    }

    /// Reports the jobs that had already expired on a node before its restart.
    pub(crate) fn observe_expired(&mut self, node: usize) {
        let Some(process) = &self.machines[node].process else {
            return;
        };
        let expired: Vec<_> = self
            .clients
            .short_lived
            .iter()
            .copied()
            .filter(|job| process.core.has_expired(*job))
            .collect();
        let id = self.machines[node].id;
        expired
            .into_iter()
            .for_each(|job| self.observe(&SimObservation::Expired { node: id, job }));
    }

    /// Advances time until all nodes have deleted every acknowledged short-lived job and its blobs.
    pub(crate) fn wait_for_expiry(&mut self) {
        // A hostile node may have convinced others that an unfinished job is finished.
        if !self.clients.has_expiring_jobs() || self.hostile.is_some() {
            return;
        }
        let deadline = self.now() + FINISH_TIMEOUT;
        while self.violation.is_none()
            && let Some((node, job)) = self.find_unexpired_job()
        {
            if self.now() >= deadline {
                return self.report_violation(
                    "jobs_expire",
                    format!("n{node} still knows {job:?}, which should have expired"),
                );
            }
            self.run_for(POLL_INTERVAL);
        }
        // Fix the set of expired jobs now, since other short-lived jobs may only finish during the
        // wait below.
        let expired = self.expiring_jobs().collect();
        let boots: Vec<_> = self
            .machines
            .iter()
            .map(|machine| (machine.is_up(), machine.boot))
            .collect();
        self.run_for(GC_GRACE_PERIOD + GC_INTERVAL * 2);
        // A node that restarted meanwhile has had less time to collect garbage.
        let had_time = |node: usize| boots[node] == (true, self.machines[node].boot);
        if let Some((node, blob)) = self
            .find_leaked_blob(&expired, had_time)
            .filter(|_| self.violation.is_none())
        {
            self.report_violation(
                "expired_jobs_leave_nothing",
                format!("n{node} still has {blob}, which nothing needs"),
            );
        }
    }

    /// The acknowledged short-lived jobs that some node has seen finish or has removed, and that must therefore
    /// expire. Others may never finish, for example if an isolated node acknowledged the job and
    /// then lost its disk, so that only the job's definition survived.
    fn expiring_jobs(&self) -> impl Iterator<Item = JobId> + '_ {
        let acknowledged = |job: &JobId| self.auditor.history().jobs[job].acknowledged.is_some();
        let seen_finished = move |job: &JobId| {
            let mut cores = self
                .machines
                .iter()
                .filter_map(|machine| Some(&machine.process.as_ref()?.core));
            let expires = self.jobs[job].0.options.retention_ms < KEEP_UNTIL_REMOVED_MS;
            cores.any(|core| core.has_expired(*job) || (expires && is_finished(core, *job)))
        };
        self.clients
            .short_lived
            .iter()
            .copied()
            .filter(acknowledged)
            .filter(seen_finished)
    }

    fn find_unexpired_job(&self) -> Option<(usize, JobId)> {
        self.machines
            .iter()
            .enumerate()
            .find_map(|(node, machine)| {
                let core = &machine.process.as_ref()?.core;
                let known = self
                    .expiring_jobs()
                    .find(|job| core.job_status(*job).is_some())?;
                Some((node, known))
            })
    }

    /// Finds a leaked blob: one that belongs only to expired jobs and is not pinned.
    fn find_leaked_blob(
        &self,
        expired: &BTreeSet<JobId>,
        had_time: impl Fn(usize) -> bool,
    ) -> Option<(usize, Hash)> {
        let others = self.jobs.keys().filter(|job| !expired.contains(job));
        let needed: BTreeSet<_> = others.flat_map(|job| self.blobs_of(*job)).collect();
        let expired_blobs: BTreeSet<_> =
            expired.iter().flat_map(|job| self.blobs_of(*job)).collect();
        self.machines
            .iter()
            .enumerate()
            .filter(|(node, machine)| machine.is_up() && had_time(*node))
            .find_map(|(node, machine)| {
                let is_retained =
                    |blob: &Hash| needed.contains(blob) || machine.pins.contains(blob);
                let leaked = machine
                    .blobs
                    .iter()
                    .find(|blob| expired_blobs.contains(blob) && !is_retained(blob))?;
                Some((node, *leaked))
            })
    }

    /// All input blobs of a job, and the output blobs of its attempts.
    fn blobs_of(&self, job: JobId) -> Vec<Hash> {
        let job = &self.auditor.history().jobs[&job];
        let mut blobs = self.expand_blob_list(job.spec.blobs);
        blobs.extend(
            job.blobs_by_release(DataRelease::Nothing)
                .map(|(blob, _)| blob),
        );
        blobs
    }
}

/// Whether the job has finished on this node.
fn is_finished(core: &Node, job: JobId) -> bool {
    core.job_status(job)
        .is_some_and(|status| status.state().is_terminal())
}
