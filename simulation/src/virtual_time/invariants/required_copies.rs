//! The number of copies that each blob had to have when the swarm took responsibility for it, for
//! the invariants that require those copies to exist and to stay.

use std::collections::BTreeMap;

use swarm_protocol::{DataRelease, Hash, JobId, NodeId};

use crate::virtual_time::history::{JobHistory, SimObservationHistory};

/// How many trusted nodes must keep a blob for a job.
#[derive(Clone, Copy, Debug)]
pub(super) struct CopyRequirement {
    pub(super) job: JobId,
    pub(super) copies: usize,
    /// A node whose copy does not count.
    pub(super) uncounted: Option<NodeId>,
    /// The least release that ends the requirement.
    pub(super) ended_by: DataRelease,
}

impl CopyRequirement {
    fn applies(&self, job: &JobHistory) -> bool {
        !job.data.has_expired && job.data.release < self.ended_by
    }

    fn check(&self, history: &SimObservationHistory, blob: &Hash) -> Result<(), String> {
        let Self { job, copies, .. } = *self;
        let have = history.blobs.count_copies(blob, self.uncounted);
        if have >= copies || !self.applies(&history.jobs[&job]) {
            return Ok(());
        }
        let besides = self.uncounted.map_or("", |_| " besides the submitter");
        Err(format!(
            "{blob} of {job:?} is on {have} of {copies} required trusted nodes{besides}"
        ))
    }
}

/// All requirements so far, by blob.
#[derive(Default)]
pub(super) struct RequiredCopies(BTreeMap<Hash, Vec<CopyRequirement>>);

impl RequiredCopies {
    /// Adds a requirement, which must already be met.
    pub(super) fn require(
        &mut self,
        history: &SimObservationHistory,
        blob: Hash,
        requirement: CopyRequirement,
    ) -> Result<(), String> {
        self.0.entry(blob).or_default().push(requirement);
        requirement.check(history, &blob)
    }

    pub(super) fn is_required(&self, job: JobId, blob: &Hash) -> bool {
        self.0
            .get(blob)
            .into_iter()
            .flatten()
            .any(|it| it.job == job)
    }

    /// Requires no more copies of a blob for this job.
    pub(super) fn waive(&mut self, job: JobId, blob: &Hash) {
        let requirements = self.0.get_mut(blob).into_iter().flatten();
        requirements
            .filter(|it| it.job == job)
            .for_each(|it| it.copies = 0);
    }

    /// Checks that a blob still has its copies after `node` has deleted one.
    pub(super) fn check_deletion(
        &self,
        history: &SimObservationHistory,
        node: NodeId,
        blob: &Hash,
    ) -> Result<(), String> {
        let mut requirements = self.0.get(blob).into_iter().flatten();
        let result = requirements.try_for_each(|it| it.check(history, blob));
        result.map_err(|shortage| format!("{node:?} deletes its copy, so that {shortage}"))
    }
}
