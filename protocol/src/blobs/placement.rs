//! Places and repairs the bundles of the jobs that this node coordinates.
//!
//! Invariants:
//! - A job's first reachable replica is its coordinator. Two coordinators at once cause only
//!   surplus copies.
//! - Nothing is copied for a job whose bundles cannot all fit, since a part would only take the
//!   space that its tasks need.
//! - After the acknowledgement, a silent holder is replaced only after the repair delay.
//!
//! See also: `copies` chooses the nodes; `jobs::acknowledgement` waits for them.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use super::RepairBackoff;
use super::copies::{BlobCopier, CopyOutcome, CopyOwner, CopyPurpose, CopyRequest, ReplicaRule};
use crate::jobs::{JobTable, LocalJobEntry};
use crate::planted::PlantedBug;
use crate::swarm::{NodeContext, ReconnectionMark};
use crate::{HeldContent, JobId, NodeId, Time};

/// How long an attached job runs before its bundles are replicated. Most interactive jobs have
/// finished by then.
const ATTACHED_DELAY: Duration = Duration::from_secs(1);
/// The longest wait between attempts to place a job that is not acknowledged yet.
const PLACEMENT_BACKOFF_MAX: Duration = Duration::from_secs(5);
/// Space is tight if the bundles would not fit if they were this many times as large.
const TIGHT_SPACE_FACTOR: u64 = 2;

#[derive(Debug, Default)]
pub(super) struct BundlePlacer {
    jobs: BTreeMap<JobId, JobPlacement>,
    /// When each job's bundles are next reviewed.
    reviews: BTreeMap<JobId, Time>,
    /// Whether a review may be due.
    is_due: bool,
}

#[derive(Debug, Default)]
struct JobPlacement {
    /// The bundles that are being copied or verified.
    active: BTreeSet<u16>,
    /// Holders that reconnected after this mark have not been verified.
    verified_at: ReconnectionMark,
    /// The nodes that have turned out to lack each bundle. A holder is never taken off the record.
    stale_holders: BTreeMap<u16, BTreeSet<NodeId>>,
    /// Whether a copy has ended incomplete since the last review.
    has_failed: bool,
    backoff: RepairBackoff,
}

impl BundlePlacer {
    pub(super) fn schedule_review(&mut self, cx: &NodeContext, jobs: &JobTable, id: JobId) {
        let Some(job) = jobs.get(id) else { return };
        if !job.bundles().any(|(at, _)| job.needs_replicas_of(at)) {
            return;
        }
        let at = match job.is_attached() {
            true => job.arrived_at + ATTACHED_DELAY,
            false => cx.now,
        };
        self.reviews.insert(id, at);
        self.is_due = true;
    }

    /// Reviews a job at once if its client has detached while the review was being delayed.
    pub(super) fn on_job_changed(&mut self, cx: &NodeContext, jobs: &JobTable, id: JobId) {
        let is_delayed = self.reviews.contains_key(&id) && !self.jobs.contains_key(&id);
        if is_delayed {
            self.schedule_review(cx, jobs, id);
        }
    }

    pub(super) fn on_heartbeat(&mut self) {
        self.is_due = !self.reviews.is_empty();
    }

    pub(super) fn forget(&mut self, id: JobId) {
        self.jobs.remove(&id);
        self.reviews.remove(&id);
    }

    pub(super) fn review_due_jobs(
        &mut self,
        cx: &NodeContext,
        jobs: &mut JobTable,
        copier: &mut BlobCopier,
    ) {
        // After a restart, this node would take every holder for silent and itself for a replica.
        if !self.is_due || !cx.is_startup_complete() || cx.is_membership_incomplete() {
            return;
        }
        self.is_due = false;
        let due = self.reviews.extract_if(.., |_, at| *at <= cx.now);
        for (id, _) in due.collect::<Vec<_>>() {
            match jobs.get(id) {
                Some(job) if job.coordinator(cx) == Some(cx.me()) => {
                    self.review(cx, jobs, id, job, copier);
                }
                _ => {
                    if self.jobs.remove(&id).is_some() {
                        copier.cancel_placement(id);
                    }
                }
            }
            self.update_placing_flag(jobs, id);
        }
    }

    /// Starts copies for the job's bundles that lack holders or whose holders need verification.
    fn review(
        &mut self,
        cx: &NodeContext,
        jobs: &JobTable,
        id: JobId,
        job: &LocalJobEntry,
        copier: &mut BlobCopier,
    ) {
        let state = &job.data.state;
        let placement = self.jobs.entry(id).or_default();
        let purpose = if state.is_replicated {
            CopyPurpose::Repair
        } else if placement.active.is_empty() && jobs.space_shortfall(cx, job, 1) > 0 {
            self.reviews.insert(id, cx.now + PLACEMENT_BACKOFF_MAX);
            return;
        } else {
            let is_space_tight = jobs.space_shortfall(cx, job, TIGHT_SPACE_FACTOR) > 0;
            CopyPurpose::Placement { is_space_tight }
        };
        if purpose == CopyPurpose::Repair && cx.has_bug(PlantedBug::SkipsBlobRepair) {
            return;
        }
        if placement.active.is_empty() {
            placement.has_failed = false;
        }
        // A job that seems new may be an old one whose holders this node has yet to learn, so it is
        // verified in the next review.
        let is_new = state.holders.is_empty() && !state.is_replicated;
        // Verify only when no copy is running, so that one mark covers all bundles.
        let verified_at = (placement.active.is_empty() && !is_new)
            .then(|| core::mem::replace(&mut placement.verified_at, cx.reconnection_mark()));
        let needs_verification = |node: &NodeId| {
            !cx.has_bug(PlantedBug::SkipsHolderVerification)
                && verified_at.is_some_and(|mark| cx.has_reconnected_since(*node, mark))
                && cx.is_verifiable(*node)
        };
        for (index, bundle) in job.bundles() {
            if !job.needs_replicas_of(index) || placement.active.contains(&index) {
                continue;
            }
            let holders = job.holders_of(index);
            let mut unverified: BTreeSet<_> =
                holders.iter().copied().filter(needs_verification).collect();
            let stale = placement
                .stale_holders
                .get(&index)
                .cloned()
                .unwrap_or_default();
            let mut counted = &holders - &stale;
            counted.retain(|node| state.is_replicated || cx.is_reachable(*node));
            let lacks_copy = ReplicaRule::for_bundle(job, bundle.list).needs_repair(cx, &counted);
            // A draining holder hands its bundles over itself.
            let is_leaving = |node: &NodeId| {
                cx.is_reachable(*node) && cx.record_of(*node).is_some_and(|it| it.draining)
            };
            if holders.iter().any(is_leaving) {
                // The other holders must still be verified once it has left.
                let postponed = verified_at.filter(|_| !unverified.is_empty());
                placement.verified_at = postponed.unwrap_or(placement.verified_at);
                continue;
            }
            if unverified.is_empty() && !lacks_copy {
                continue;
            }
            unverified.extend(stale);
            placement.active.insert(index);
            copier.start(
                cx,
                CopyRequest {
                    owner: CopyOwner::Placement(id, index),
                    purpose,
                    job: id,
                    content: HeldContent::Bundle(index),
                    holders,
                    unverified,
                    cache: None,
                },
            );
        }
    }

    pub(super) fn on_copied(
        &mut self,
        cx: &NodeContext,
        jobs: &mut JobTable,
        id: JobId,
        bundle: u16,
        outcome: &CopyOutcome,
    ) {
        let Some(placement) = self.jobs.get_mut(&id) else {
            return;
        };
        placement.active.remove(&bundle);
        let stale = placement.stale_holders.entry(bundle).or_default();
        if let Some(job) = jobs.get(id) {
            stale.extend(job.holders_of(bundle).difference(&outcome.holders));
        }
        stale.retain(|node| !outcome.confirmed.contains(node));
        placement.has_failed |= !outcome.is_complete;
        if !placement.active.is_empty() {
            return;
        }
        let is_replicated = jobs.get(id).is_some_and(LocalJobEntry::is_replicated);
        let backoff = if placement.has_failed {
            // A recorded holder may have turned out to lack its bundle, so verify all again.
            placement.verified_at = ReconnectionMark::default();
            let backoff = placement.backoff.on_failure(cx.now);
            match is_replicated {
                true => backoff,
                false => backoff.min(PLACEMENT_BACKOFF_MAX),
            }
        } else {
            placement.backoff = RepairBackoff::default();
            Duration::ZERO
        };
        // Review once more, for holders that reconnected or left meanwhile. The delay lets the
        // holders' own announcements arrive first.
        let delay = backoff.max(ATTACHED_DELAY);
        self.reviews.insert(id, cx.now + delay);
        self.update_placing_flag(jobs, id);
    }

    fn update_placing_flag(&self, jobs: &mut JobTable, id: JobId) {
        if let Some(job) = jobs.get_mut(id) {
            job.data.is_placing = self.jobs.get(&id).is_some_and(|it| !it.active.is_empty());
        }
    }
}
