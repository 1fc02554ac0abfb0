//! Announces jobs to other nodes: immediately when a job is new, and periodically to replicas that
//! have not confirmed it or whose shards report no progress.
//!
//! Invariants: a job is not announced again to a replica that has confirmed it and its stop cause,
//! unless that node may have lost its disk.

use core::ops::Bound;
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use super::{JobBlobFetchState, JobTable, LocalJobEntry};
use crate::message::{JobAnnouncement, RequestedAnnouncementReply};
use crate::planted::PlantedBug;
use crate::swarm::{ANTI_ENTROPY_INTERVAL, ANTI_ENTROPY_INTERVAL_SHORT, NodeContext};
use crate::{Gossip, JobId, JobStopCause, Message, NodeId, ShardId};

/// Maximum number of jobs per message, about 40 KiB.
pub(crate) const JOBS_PER_MESSAGE: usize = 1000;
/// How often the replicas of an unfinished job poll the replicas of its unfinished shards for
/// progress.
const PROGRESS_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How long a job that has cancelled tasks, but is not known to be stopped, waits after its last
/// progress for a peer to report the stop. After that, this node cancels the job itself.
const STOP_REPORT_TIMEOUT: Duration = Duration::from_secs(30);

impl JobTable {
    /// Announces a job to linked neighbours if this node is one of its replicas. In a sparse (not
    /// fully meshed) swarm every node does so, which avoids one node sending the job to a thousand
    /// others.
    pub(super) fn announce(&mut self, cx: &mut NodeContext, id: JobId) {
        let Some(job) = self.jobs.get(&id) else {
            return;
        };
        let is_replica = job.replicas.contains(&cx.me());
        if is_replica {
            self.gossip_due.insert(id);
        }
        if is_replica || cx.is_sparse() {
            for peer in cx.linked_neighbours() {
                cx.send(
                    peer,
                    Message::Jobs {
                        jobs: vec![job.announcement()],
                        reply: RequestedAnnouncementReply::Progress,
                    },
                );
            }
        }
    }

    /// Gossips new jobs. A small swarm has already announced them over direct links, and every node
    /// must verify a gossip signature, so there gossip is deferred to the next heartbeat and skips
    /// jobs that have finished by then.
    pub(crate) fn gossip_jobs(&mut self, cx: &mut NodeContext) {
        let holder = cx.me();
        for job in core::mem::take(&mut self.gossip_due) {
            if self.get(job).is_some_and(|job| !job.reported_finished) {
                cx.effects.gossip.push(Gossip::Job { job, holder });
            }
        }
    }

    /// Polls unfinished shards for progress and retries missing blob fetches, if that is due.
    /// Returns whether it was. Called every heartbeat.
    pub(crate) fn poll_progress_if_due(&mut self, cx: &mut NodeContext) -> bool {
        let is_due = cx.now >= self.next_progress_poll;
        if is_due {
            self.next_progress_poll = cx.now + PROGRESS_POLL_INTERVAL;
            self.poll_unfinished_shards(cx);
            let lacking = self
                .jobs
                .values()
                .filter(|job| job.blobs == JobBlobFetchState::Unknown && job.stop.is_none());
            let lacking: Vec<_> = lacking.map(|job| job.id).collect();
            lacking
                .into_iter()
                .for_each(|id| self.fetch_job_blobs(cx, id, Vec::new()));
        }
        is_due
    }

    fn poll_unfinished_shards(&mut self, cx: &mut NodeContext) {
        let mut polls: BTreeMap<NodeId, Vec<_>> = BTreeMap::new();
        let after = self
            .progress_poll_cursor
            .map_or(Bound::Unbounded, Bound::Excluded);
        let waits = |job: &LocalJobEntry| {
            !job.reported_finished
                && job.replicas.contains(&cx.me())
                && !job.status().state().is_terminal()
        };
        let waiting = self
            .jobs
            .range((after, Bound::Unbounded))
            .map(|(_, job)| job)
            .filter(|job| waits(job));
        let waiting: Vec<_> = waiting.take(JOBS_PER_MESSAGE).collect();
        for job in &waiting {
            let is_open = |shard: &ShardId| {
                let tasks = job.spec.stages[usize::from(shard.stage)]
                    .shard_range(shard.number)
                    .count;
                job.finished_counts(*shard).finished() < tasks
            };
            // Sample only 64 unfinished shards to find the nodes to poll. A large job has many
            // more, but the replicas of 64 already cover all nodes of a small swarm.
            let shards = job.spec.shards(job.id).filter(is_open).take(64);
            for node in shards
                .flat_map(|shard| cx.shard_replicas(shard))
                .collect::<BTreeSet<_>>()
            {
                polls.entry(node).or_default().push(job.announcement());
            }
        }
        // Find jobs that have cancelled tasks although no node has reported the job as stopped. A
        // faulty node must have cancelled those tasks, so cancel the whole job, which would
        // otherwise never end.
        let lacks_stop = |job: &&&LocalJobEntry| {
            let is_late =
                job.stop.is_none() && cx.now.since(job.last_progress_at) >= STOP_REPORT_TIMEOUT;
            is_late && job.progress.values().any(|counts| counts.cancelled > 0)
        };
        let unexplained: Vec<_> = waiting
            .iter()
            .filter(lacks_stop)
            .map(|job| job.id)
            .collect();
        self.progress_poll_cursor = waiting
            .last()
            .map(|job| job.id)
            .filter(|_| waiting.len() == JOBS_PER_MESSAGE);
        for (node, jobs) in polls {
            for (id, ..) in jobs.iter().filter(|_| cx.is_sparse()) {
                let job = self.jobs.get_mut(id);
                if let Some(job) = job.filter(|job| !job.spec.options.bundles.is_empty()) {
                    job.data.subscribers.insert(node);
                }
            }
            cx.send(
                node,
                Message::Jobs {
                    jobs,
                    reply: RequestedAnnouncementReply::Progress,
                },
            );
        }
        unexplained
            .into_iter()
            .for_each(|id| self.apply_stop(cx, id, JobStopCause::Cancelled));
    }

    /// Handles a peer's announcement that it stores a job. If the two nodes disagree on whether or
    /// why the job was stopped, the higher-ranking stop cause is applied here or sent to the peer.
    /// Returns this node's own announcement for the job, if it knows the job.
    pub(crate) fn on_announcement(
        &mut self,
        cx: &mut NodeContext,
        from: NodeId,
        announced: JobAnnouncement,
    ) -> Option<JobAnnouncement> {
        let (id, stop, _) = announced;
        self.record_confirmation(from, announced);
        let Some(job) = self.jobs.get(&id) else {
            self.pull_job(cx, id, from);
            return None;
        };
        let known = (id, job.stop.max(stop), job.holds_blobs());
        if job.stop > stop {
            if self
                .queue_if_paged_out(cx, from, Message::JobPull(id))
                .is_some()
            {
                self.on_job_pull(cx, from, id);
            }
        } else if let Some(cause) = stop {
            self.apply_stop(cx, id, cause);
        }
        Some(known)
    }

    /// Announces jobs to replicas that have not confirmed them. Called every heartbeat.
    pub(crate) fn send_digests_if_due(&mut self, cx: &mut NodeContext) {
        if cx.now < self.next_digest || !cx.is_trusted(cx.me()) {
            return;
        }
        let me = cx.me();
        let draining = cx.record().draining;
        self.next_digest = cx.jittered_deadline(if draining {
            ANTI_ENTROPY_INTERVAL_SHORT
        } else {
            ANTI_ENTROPY_INTERVAL
        });
        self.sync_job_data(cx);
        let mut digests: BTreeMap<NodeId, Vec<_>> = BTreeMap::new();
        for job in self.jobs.values() {
            let is_replica = job.replicas.contains(&me);
            // In a sparse swarm every node knows every job, so to limit traffic only the job's
            // replicas and nodes with its blobs announce it periodically.
            if cx.is_sparse() && !is_replica && job.blobs == JobBlobFetchState::Unknown {
                continue;
            }
            let must_hand_over_blobs =
                draining && job.holds_blobs() && !job.status().state().is_terminal();
            let should_announce = is_replica || !cx.has_bug(PlantedBug::AnnouncesOnlyAsReplica);
            for other in job.replicas.iter().filter(|other| **other != me) {
                if (must_hand_over_blobs && !job.blob_holders.contains(other))
                    || (should_announce && !job.confirmed_by.contains(other))
                {
                    digests.entry(*other).or_default().push(job.announcement());
                }
            }
        }
        for (other, jobs) in digests {
            let to_message = |jobs| Message::Jobs {
                jobs,
                reply: RequestedAnnouncementReply::Confirmation,
            };
            cx.send_chunked(other, &jobs, JOBS_PER_MESSAGE, to_message);
        }
    }
}
