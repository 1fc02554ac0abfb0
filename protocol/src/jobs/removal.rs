//! Removal of jobs at a user's request: expiry before its time.
//!
//! Invariants:
//! - Any trusted node can remove a job. A node that hears of it from one trusted peer deletes the
//!   job, and repeats the removal to every peer that still mentions the job. It repeats the latest
//!   ones to every peer that connects.
//! - The later generations of a job are removed with it.
//!
//! See also: `expiry` keeps the tombstones.

use core::time::Duration;
use std::collections::BTreeSet;

use super::{JOBS_PER_MESSAGE, JobTable};
use crate::placement::PlacementKey;
use crate::swarm::{NodeContext, RETRY_INTERVAL, SEQUENCE_START_MAX};
use crate::{ClientNotification, JobId, MemberLivenessState, Message, NodeId, Time};

/// How long a removal waits for reachable nodes to confirm it.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(10);

/// A user's removal that other nodes have yet to confirm.
#[derive(Debug)]
pub(super) struct PendingRemoval {
    token: u64,
    /// The jobs of each message, and the nodes that have not confirmed it.
    parts: Vec<(Vec<JobId>, BTreeSet<NodeId>)>,
    /// The request number of the first part. The others follow.
    first_number: u64,
    deadline: Time,
    next_retry: Time,
}

impl JobTable {
    /// Returns these jobs and all known jobs that grew from them.
    pub(crate) fn with_descendants(&self, roots: Vec<JobId>) -> Vec<JobId> {
        let mut family: BTreeSet<_> = roots.into_iter().collect();
        let mut generations: Vec<_> = self
            .jobs
            .values()
            .filter_map(|job| {
                let origin = job.spec.options.origin.as_ref()?;
                Some((origin.generation, origin.parent, job.id))
            })
            .collect();
        generations.sort_unstable();
        for (_, parent, child) in generations {
            if family.contains(&parent) {
                family.insert(child);
            }
        }
        family.into_iter().collect()
    }

    /// Asks the other nodes to remove jobs that this node has just deleted, and answers `token`
    /// when they have.
    pub(crate) fn start_removal(&mut self, cx: &mut NodeContext, token: u64, jobs: &[JobId]) {
        let first_number = cx.rng.u64(..SEQUENCE_START_MAX);
        let parts = jobs
            .chunks(JOBS_PER_MESSAGE)
            .map(|jobs| (jobs.to_vec(), nodes_to_confirm(cx, jobs)));
        self.removals.push(PendingRemoval {
            token,
            parts: parts.collect(),
            first_number,
            deadline: cx.now + REMOVAL_TIMEOUT,
            next_retry: cx.now,
        });
        self.advance_removals(cx);
    }

    pub(crate) fn on_removal_confirmed(&mut self, cx: &mut NodeContext, from: NodeId, number: u64) {
        for removal in &mut self.removals {
            let position = number.checked_sub(removal.first_number);
            let part = position.and_then(|at| removal.parts.get_mut(usize::try_from(at).ok()?));
            if let Some((_, waiting)) = part {
                waiting.remove(&from);
            }
        }
        self.advance_removals(cx);
    }

    pub(super) fn advance_removals(&mut self, cx: &mut NodeContext) {
        for mut removal in core::mem::take(&mut self.removals) {
            let waiting = removal.parts.iter().flat_map(|(_, waiting)| waiting);
            let unconfirmed: BTreeSet<_> = waiting.copied().collect();
            if cx.now >= removal.deadline || !unconfirmed.iter().any(|it| cx.is_reachable(*it)) {
                cx.effects.notify.push(ClientNotification::JobsRemoved {
                    token: removal.token,
                    unconfirmed: unconfirmed.into_iter().collect(),
                });
                continue;
            }
            if cx.now >= removal.next_retry {
                removal.next_retry = cx.now + RETRY_INTERVAL;
                for (number, (jobs, waiting)) in (removal.first_number..).zip(&removal.parts) {
                    for node in waiting {
                        let message = Message::RemoveJobs {
                            jobs: jobs.clone(),
                            number: Some(number),
                        };
                        cx.send(*node, message);
                    }
                }
            }
            self.removals.push(removal);
        }
    }
}

/// The nodes that a removal waits for, and reports if they are offline: all permanent ones, or in a
/// sparse swarm the jobs' replicas and the members that are down.
fn nodes_to_confirm(cx: &NodeContext, jobs: &[JobId]) -> BTreeSet<NodeId> {
    let members = cx.members();
    let listed = members.iter().filter(|member| match member.state {
        MemberLivenessState::Left => false,
        state => !cx.is_sparse() || !state.is_live(),
    });
    let replicas = jobs
        .iter()
        .flat_map(|job| cx.replica_ring().replicas(PlacementKey::of_job(*job)));
    let unseen = cx.expected_peers().filter(|it| cx.record_of(*it).is_none());
    listed
        .map(|member| member.record.node)
        .chain(replicas)
        .chain(unseen)
        .filter(|node| *node != cx.me() && cx.is_permanent(*node))
        .collect()
}
