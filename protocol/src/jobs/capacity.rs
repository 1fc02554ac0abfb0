//! The memory budget for jobs. A node stores each job until it expires, so it accepts only as many
//! as fit.
//!
//! Invariants: an accepted job is never evicted in favour of another.
//!
//! See also: `replication` pages task state out to disk. The caller configures the budget.

use super::{JobTable, LocalJobEntry};
use crate::{JobId, JobSpec, SignedJob, UserRequestRejection};

/// Estimated memory of a job, excluding its record and shards, in bytes. A finished job takes about
/// 3 KB in total.
const JOB_BYTES: usize = 1200;
/// Estimated memory of a finished or idle shard, in bytes.
const SHARD_BYTES: usize = 1 << 10;
/// Estimated memory of a bundle and its holders, in bytes.
const BUNDLE_BYTES: usize = 128;
/// Estimated memory, in bytes, of the reduced spec (outline) that stays in memory when a job's full
/// record is paged out to disk.
const OUTLINE_BYTES: usize = 1 << 10;
/// Memory use of a job record as a multiple of its encoded size, covering the signed bytes and the
/// decoded spec.
const RECORD_MEMORY_FACTOR: usize = 3;

/// Estimated memory of a job, in bytes.
fn estimate_job_bytes(signed: Option<&SignedJob>, spec: &JobSpec) -> usize {
    let shards: usize = spec
        .stages
        .iter()
        .map(|stage| stage.shards() as usize)
        .sum();
    JOB_BYTES
        + signed.map_or(OUTLINE_BYTES, |signed| {
            RECORD_MEMORY_FACTOR * signed.record_bytes()
        })
        + SHARD_BYTES * shards
        + BUNDLE_BYTES * spec.options.bundles.len()
}

impl LocalJobEntry {
    pub(super) fn estimated_bytes(&self) -> usize {
        estimate_job_bytes(self.signed.as_ref(), &self.spec)
    }
}

impl JobTable {
    /// Applies `change` to a job and updates the memory accounting.
    pub(super) fn update_with_accounting(
        &mut self,
        id: JobId,
        change: impl FnOnce(&mut LocalJobEntry),
    ) {
        let Some(job) = self.jobs.get_mut(&id) else {
            return;
        };
        self.bytes_used -= job.estimated_bytes();
        change(job);
        self.bytes_used += job.estimated_bytes();
    }

    /// Whether more than three quarters of the memory budget for jobs is in use.
    pub(super) const fn is_under_memory_pressure(&self) -> bool {
        self.bytes_used > self.bytes_max / 4 * 3
    }

    /// Rejects a job that would exceed the memory budget.
    pub(super) fn check_capacity(
        &self,
        signed: &SignedJob,
        spec: &JobSpec,
    ) -> Result<(), UserRequestRejection> {
        let needs = estimate_job_bytes(Some(signed), spec);
        let has = self.bytes_used;
        let max = self.bytes_max;
        if has.saturating_add(needs) <= max {
            return Ok(());
        }
        let [needs, has, max] = [needs, has, max].map(|bytes| bytes.div_ceil(1 << 20));
        Err(UserRequestRejection::JobMemoryFull { needs, has, max })
    }
}
