//! Invariant: data is replicated before it is acknowledged. An acknowledged job is on two nodes
//! besides the one that acknowledges it, and an outcome acknowledged to its worker is on one node
//! besides the arbiter.
//!
//! Only checked while all nodes have been linked for [`MEMBERSHIP_CONVERGENCE_TIME`] and no node
//! has suffered a fault. Otherwise the required number of copies depends on which peers a node
//! considered reachable. Peers that it considers full count as absent.
//!
//! A failure of a task with a speculative attempt is exempt, since the arbiter may discard it and let
//! the other attempt decide.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_protocol::{Epoch, Hash, JobId, LeaseId, Message, NodeId, ShardId, TaskIndexRange, Time};

use super::Invariant;
use crate::virtual_time::history::{
    SimObservation, SimObservationHistory, segment_in_message, task_indexes,
};

/// Linked nodes know each other as members after this time, even if a handshake was lost, because
/// gossip is repeated.
const MEMBERSHIP_CONVERGENCE_TIME: Duration = Duration::from_secs(15);
/// How many nodes must store a job, not counting the node that acknowledges it.
const JOB_COPIES: usize = 2;

/// Identifies a replication message by its shard, and by the epoch and sequence number of the
/// arbiter that sent it.
type RecordId = (ShardId, Epoch, u64);

#[derive(Default)]
pub(super) struct ReplicatedBeforeAckInvariant {
    /// For each submitting node and job, the peers whose storage confirmation the node has
    /// received.
    published: BTreeMap<(NodeId, JobId), BTreeSet<NodeId>>,
    /// The tasks in each replication message that no replica has confirmed yet, keyed by sender and
    /// message.
    unconfirmed: BTreeMap<(NodeId, RecordId), BTreeSet<u32>>,
    /// For each node and shard, the tasks whose outcome also exists on another node.
    replicated: BTreeMap<(NodeId, ShardId), BTreeSet<u32>>,
    /// The tasks that were granted a speculative attempt.
    speculated: BTreeSet<(ShardId, u32)>,
    /// The failed attempts of such tasks.
    discardable: BTreeSet<(LeaseId, u32)>,
    /// For each node, the members that it has seen full, and since when they have had room again.
    full_members: BTreeMap<NodeId, BTreeMap<NodeId, Option<Time>>>,
}

/// Returns the number of nodes if the swarm is fully connected and undisrupted, and its membership
/// has converged.
fn stable_swarm_size(history: &SimObservationHistory) -> Option<usize> {
    let (at, nodes) = history.linked?;
    let nodes = nodes.saturating_sub(history.blobs.temporary.len()).max(1);
    (!history.disrupted && history.now >= at + MEMBERSHIP_CONVERGENCE_TIME).then_some(nodes)
}

impl ReplicatedBeforeAckInvariant {
    /// Counts the permanent peers that were full when `node` may have started a pending write.
    fn count_full_peers(&self, history: &SimObservationHistory, node: NodeId) -> usize {
        let members = self.full_members.get(&node).into_iter().flatten();
        let was_full = |(member, has_room_since): &(&NodeId, &Option<Time>)| {
            **member != node
                && !history.blobs.temporary.contains(*member)
                && has_room_since.is_none_or(|at| history.now < at + MEMBERSHIP_CONVERGENCE_TIME)
        };
        members.filter(was_full).count()
    }

    fn on_member_changed(&mut self, now: Time, node: NodeId, member: NodeId, is_full: bool) {
        let members = self.full_members.entry(node).or_default();
        if is_full {
            members.insert(member, None);
        } else if let Some(has_room_since) = members.get_mut(&member) {
            has_room_since.get_or_insert(now);
        }
    }

    fn on_acknowledged(
        &self,
        history: &SimObservationHistory,
        node: NodeId,
        job: JobId,
    ) -> Result<(), String> {
        let Some(nodes) = stable_swarm_size(history) else {
            return Ok(());
        };
        let have = self.published.get(&(node, job)).map_or(0, BTreeSet::len);
        let others = nodes - usize::from(!history.blobs.temporary.contains(&node));
        // A job needs one copy even if all peers are full.
        let with_room = others.saturating_sub(self.count_full_peers(history, node));
        let need = JOB_COPIES.min(others).min(with_room.max(1));
        if have >= need {
            Ok(())
        } else {
            Err(format!(
                "{node:?} acknowledges {job:?} with only {have} of {need} required copies"
            ))
        }
    }

    fn on_sent(
        &mut self,
        history: &SimObservationHistory,
        node: NodeId,
        message: &Message,
    ) -> Result<(), String> {
        match message {
            Message::Record {
                shard,
                epoch,
                number,
                segment,
            } => {
                let tasks = segment
                    .iter()
                    .flat_map(|span| task_indexes(span.range))
                    .collect();
                self.unconfirmed
                    .entry((node, (*shard, *epoch, *number)))
                    .or_insert(tasks);
            }
            Message::Grant(grant) if grant.is_speculative => {
                let tasks = grant.tasks.iter().flat_map(|(it, _)| task_indexes(*it));
                self.speculated
                    .extend(tasks.map(|task| (grant.lease.shard, task)));
            }
            Message::Ack { lease, tasks } => return self.on_ack(history, node, *lease, tasks),
            Message::DigestsCompared { same, .. } => self.on_matching_digests(node, same),
            _ => {}
        }
        Ok(())
    }

    /// Treats the task outcomes that `node` sent for these shards as replicated without an explicit
    /// confirmation, because another node has the same hash of the shard's state.
    fn on_matching_digests(&mut self, node: NodeId, same: &[(ShardId, Hash)]) {
        for (shard, _) in same {
            let recorded = self
                .unconfirmed
                .range((node, (*shard, Epoch::default(), 0))..);
            let recorded = recorded
                .take_while(|((sender, (record, ..)), _)| *sender == node && record == shard);
            let tasks: Vec<_> = recorded
                .flat_map(|(_, tasks)| tasks.iter().copied())
                .collect();
            self.replicated
                .entry((node, *shard))
                .or_default()
                .extend(tasks);
        }
    }

    fn on_ack(
        &self,
        history: &SimObservationHistory,
        node: NodeId,
        lease: LeaseId,
        tasks: &[TaskIndexRange],
    ) -> Result<(), String> {
        let full_peers = self.count_full_peers(history, node);
        if stable_swarm_size(history).is_none_or(|nodes| nodes < 2 + full_peers) {
            return Ok(());
        }
        let have = self.replicated.get(&(node, lease.shard));
        let mut acknowledged = tasks.iter().flat_map(|range| task_indexes(*range));
        let is_missing = |task: &u32| {
            !have.is_some_and(|have| have.contains(task))
                && !self.discardable.contains(&(lease, *task))
        };
        match acknowledged.find(is_missing) {
            Some(task) => Err(format!(
                "{node:?} acknowledges task {task} of {lease:?}, but no other node has stored its outcome"
            )),
            None => Ok(()),
        }
    }

    fn on_received(&mut self, node: NodeId, from: NodeId, message: &Message) {
        match message {
            Message::Published(job) => {
                self.published.entry((node, *job)).or_default().insert(from);
            }
            // A job that was submitted before its node had peers is replicated by anti-entropy.
            Message::Jobs { jobs, .. } => {
                for (job, ..) in jobs.iter().filter(|(.., is_stored)| *is_stored) {
                    self.published.entry((node, *job)).or_default().insert(from);
                }
            }
            Message::Report { lease, outcomes } => {
                let failures = outcomes.iter().filter(|(_, it)| !it.status.is_success());
                let tasks = failures
                    .flat_map(|(range, _)| task_indexes(*range))
                    .filter(|task| self.speculated.contains(&(lease.shard, *task)));
                self.discardable.extend(tasks.map(|task| (*lease, task)));
            }
            Message::Recorded {
                shard,
                epoch,
                number,
            } => {
                let confirmed = self.unconfirmed.remove(&(node, (*shard, *epoch, *number)));
                self.replicated
                    .entry((node, *shard))
                    .or_default()
                    .extend(confirmed.into_iter().flatten());
            }
            Message::DigestsCompared { same, .. } => self.on_matching_digests(node, same),
            _ => {
                let Some((shard, segment)) = segment_in_message(message) else {
                    return;
                };
                let tasks = segment.iter().flat_map(|span| task_indexes(span.range));
                self.replicated
                    .entry((node, shard))
                    .or_default()
                    .extend(tasks);
            }
        }
    }
}

impl Invariant for ReplicatedBeforeAckInvariant {
    fn name(&self) -> &'static str {
        "replicated_before_ack"
    }

    fn check(
        &mut self,
        history: &SimObservationHistory,
        observation: &SimObservation<'_>,
    ) -> Result<(), String> {
        match observation {
            SimObservation::Acknowledged { node, job } => {
                self.on_acknowledged(history, *node, *job)
            }
            SimObservation::Sent { node, message, .. } => self.on_sent(history, *node, message),
            SimObservation::Received {
                node,
                from,
                message,
            } => {
                self.on_received(*node, *from, message);
                Ok(())
            }
            SimObservation::MemberChanged {
                node,
                member,
                is_full,
                ..
            } => {
                self.on_member_changed(history.now, *node, *member, *is_full);
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use swarm_protocol::message::Grant;
    use swarm_protocol::{AttemptStatus, Outcome};

    use super::super::test_history::{
        InvariantTestFixture, TestJob, epoch, id, record, report, single_task,
    };
    use super::*;

    /// A swarm of four nodes that has been fully connected long enough for membership to converge.
    fn stable_swarm(job: &TestJob) -> InvariantTestFixture<ReplicatedBeforeAckInvariant> {
        InvariantTestFixture::new(ReplicatedBeforeAckInvariant::default())
            .with_unacknowledged_job(job)
            .observe(&SimObservation::FullyLinked { nodes: 4 })
            .after_secs(16)
    }

    fn published(
        job: &TestJob,
        replicas: u8,
    ) -> InvariantTestFixture<ReplicatedBeforeAckInvariant> {
        (2..2 + replicas).fold(stable_swarm(job), |history, node| {
            history.delivers(node, 1, &Message::Published(job.id))
        })
    }

    #[test]
    fn accepts_job_ack_with_two_copies() {
        let job = TestJob::new(1);
        published(&job, 2)
            .observe(&SimObservation::Acknowledged {
                node: id(1),
                job: job.id,
            })
            .assert_holds();
    }

    #[test]
    fn detects_job_ack_with_one_copy() {
        let job = TestJob::new(1);
        published(&job, 1)
            .observe(&SimObservation::Acknowledged {
                node: id(1),
                job: job.id,
            })
            .assert_violation("1 of 2 required copies");
    }

    #[test]
    fn copy_count_is_not_checked_after_a_disruption() {
        let job = TestJob::new(1);
        let disrupted = published(&job, 1).observe(&SimObservation::Disrupted);
        disrupted
            .observe(&SimObservation::Acknowledged {
                node: id(1),
                job: job.id,
            })
            .assert_holds();
    }

    #[test]
    fn outcome_must_be_replicated_before_ack() {
        let job = TestJob::new(1);
        let ack = Message::Ack {
            lease: job.lease(1, 1),
            tasks: vec![single_task(0)],
        };
        let recorded = Message::Recorded {
            shard: job.shard(),
            epoch: epoch(1, 1),
            number: 1,
        };
        let record = || stable_swarm(&job).delivers(1, 2, &record(job.shard(), 1, job.done(0)));
        record()
            .delivers(2, 1, &recorded)
            .sends(1, 3, &ack)
            .assert_holds();
        record()
            .sends(1, 3, &ack)
            .assert_violation("no other node has");
    }

    #[test]
    fn only_a_failure_beside_a_speculative_attempt_may_be_discarded() {
        let job = TestJob::new(1);
        let lease = job.lease(1, 1);
        let acknowledge = |is_speculative, status| {
            let other_attempt = Message::Grant(Grant {
                lease: job.lease(1, 2),
                continues: None,
                tasks: vec![(single_task(0), 0)],
                checkpoints: BTreeMap::new(),
                is_speculative,
            });
            let tasks = vec![single_task(0)];
            stable_swarm(&job)
                .delivers(1, 2, &other_attempt)
                .delivers(3, 1, &report(lease, 0, Outcome::without_output(status)))
                .sends(1, 3, &Message::Ack { lease, tasks })
        };
        acknowledge(true, AttemptStatus::TimedOut).assert_holds();
        acknowledge(true, AttemptStatus::Exited(0)).assert_violation("no other node has");
        acknowledge(false, AttemptStatus::TimedOut).assert_violation("no other node has");
    }
}
