//! Memory for jobs: a node keeps each job until it expires, so it accepts only as many as fit.
//!
//! Always true: an accepted job is never dropped to make room for another.
//!
//! Elsewhere: facts about tasks can leave the memory (`custody`); the limit is a setting of the caller.

use super::{Job, Jobs};
use crate::{JobId, JobSpec, Refusal, SignedJob};

/// Estimated memory of a job without its record and its shards, in bytes; 3 KB with the rest of one that is over.
const JOB_BYTES: usize = 1200;
/// Estimated memory of a shard that is over or waits, in bytes.
const SHARD_BYTES: usize = 1 << 10;
/// Estimated memory of the outline of a shelved record, in bytes.
const OUTLINE_BYTES: usize = 1 << 10;
/// Memory of a record as a multiple of its encoded size: the signed bytes, and the decoded spec.
const COPIES_OF_RECORD: usize = 3;

/// Estimated memory of a job, in bytes.
fn weight_of(signed: Option<&SignedJob>, spec: &JobSpec) -> usize {
    let shards: usize = spec.stages.iter().map(|stage| stage.shards() as usize).sum();
    JOB_BYTES + signed.map_or(OUTLINE_BYTES, |signed| COPIES_OF_RECORD * signed.record_bytes()) + SHARD_BYTES * shards
}

impl Job {
    pub(super) fn weight(&self) -> usize {
        weight_of(self.signed.as_ref(), &self.spec)
    }
}

impl Jobs {
    /// Changes a job that takes more or less memory afterwards.
    pub(super) fn resize(&mut self, id: JobId, change: impl FnOnce(&mut Job)) {
        let Some(job) = self.jobs.get_mut(&id) else { return };
        self.weight -= job.weight();
        change(job);
        self.weight += job.weight();
    }

    /// Whether three quarters of the memory for jobs are taken.
    pub(super) const fn is_short_of_room(&self) -> bool {
        self.weight > self.bytes_max / 4 * 3
    }

    /// Refuses a job for which there is no memory left.
    pub(super) fn check_room(&self, signed: &SignedJob, spec: &JobSpec) -> Result<(), Refusal> {
        let (needs, has, max) = (weight_of(Some(signed), spec), self.weight, self.bytes_max);
        if has.saturating_add(needs) <= max {
            return Ok(());
        }
        let [needs, has, max] = [needs, has, max].map(|bytes| bytes.div_ceil(1 << 20));
        Err(Refusal::NoRoom { needs, has, max })
    }
}
