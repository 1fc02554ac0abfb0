//! Simulated clients that receive results: attached ones, which follow their job until it ends or
//! they detach, and users who fetch the results of a succeeded job.
//!
//! Invariants:
//! - An attached job is acknowledged only by the answer to its client's detachment.
//! - An attached client reports a task as delivered only after its results are on the submitter.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_protocol::lattice::{Span, TerminalTaskState};
use swarm_protocol::{Event, JobId, JobState, JobStatus, Query, ShardId, Time};

use crate::virtual_time::clients::PendingSimClientRequest;
use crate::virtual_time::history::{SimObservation, task_indexes};
use crate::virtual_time::random;
use crate::virtual_time::transfers::DownloadProgress;
use crate::virtual_time::world::{SimEvent, SimWorld};

/// How often an attached client asks for new results.
const POLL_INTERVAL: Duration = Duration::from_millis(700);
/// How long a client stays attached, unless its job is delivered first.
const ATTACHED_MS: std::ops::RangeInclusive<u64> = 0..=15_000;

/// A client that follows its job on the submitter.
pub(crate) struct AttachedSimClient {
    node: usize,
    detach_at: Time,
    /// The stage and index of each task whose results the client has received.
    delivered: BTreeSet<(u16, u32)>,
}

impl SimWorld {
    /// Starts following an attached job that its submitter has accepted.
    pub(crate) fn attach_client(&mut self, node: usize, job: JobId) {
        self.counts.increment("job attached");
        let attached_for = random::millis(&mut self.clients.data_rng, ATTACHED_MS);
        let client = AttachedSimClient {
            node,
            detach_at: self.now() + attached_for,
            delivered: BTreeSet::new(),
        };
        self.clients.attached.insert(job, client);
        let boot = self.machines[node].boot;
        self.schedule_after(Duration::ZERO, SimEvent::FollowJob { job, boot });
    }

    pub(crate) fn on_follow_job(&mut self, job: JobId, boot: u64) {
        let Some(&AttachedSimClient {
            node, detach_at, ..
        }) = self.clients.attached.get(&job)
        else {
            return;
        };
        if !self.is_current_boot(node, boot) {
            self.clients.attached.remove(&job);
            return;
        }
        if self.now() >= detach_at {
            return self.detach(job);
        }
        self.schedule_after(POLL_INTERVAL, SimEvent::FollowJob { job, boot });
        if self.machines[node].is_responsive() {
            for shard in self.shards_of(job) {
                self.send_query(node, Query::Shard { shard, first: 0 });
            }
            self.send_query(node, Query::Job(job));
        }
    }

    /// Stops following a job, and waits for its acknowledgement.
    fn detach(&mut self, job: JobId) {
        let Some(AttachedSimClient { node, .. }) = self.clients.attached.remove(&job) else {
            return;
        };
        self.counts.increment("job detached");
        self.trace_node(node, format_args!("gets a request to detach from {job:?}"));
        self.observe(&SimObservation::DetachmentRequested { job });
        let request = PendingSimClientRequest::Acknowledgement(job);
        let token = self.clients.register_request(node, request);
        self.deliver_event(node, self.machines[node].boot, Event::Detach { token, job });
    }

    /// Downloads the new results in a response, if the job's client is attached to this node.
    pub(crate) fn deliver_results(&mut self, node: usize, shard: ShardId, segment: &[Span]) {
        let ShardId { job, stage, .. } = shard;
        for Span { range, state } in segment {
            let client = self.clients.attached.get(&job);
            let Some(client) = client.filter(|client| client.node == node) else {
                return;
            };
            let is_new = |task| !client.delivered.contains(&(stage, task));
            let Some(TerminalTaskState::Done(results)) = &state.terminal else {
                continue;
            };
            if !task_indexes(*range).any(is_new) {
                continue;
            }
            let outputs =
                self.jobs[&job].0.stages[usize::from(stage)].output_blobs(results.outcome());
            let finals = outputs.filter(|blob| !blob.is_intermediate);
            let finals: Vec<_> = finals.map(|blob| blob.hash).collect();
            if self.download_blobs(node, &finals, None) != DownloadProgress::Complete {
                continue;
            }
            if let Some(client) = self.clients.attached.get_mut(&job) {
                let tasks = task_indexes(*range).map(|task| (stage, task));
                client.delivered.extend(tasks);
            }
            let tasks = *range;
            self.observe(&SimObservation::TasksDelivered { job, stage, tasks });
            let tasks = vec![tasks];
            let boot = self.machines[node].boot;
            self.deliver_event(node, boot, Event::TasksDelivered { job, stage, tasks });
        }
    }

    /// Reports a succeeded job as delivered if its attached client has all results, or at random
    /// for another user.
    pub(crate) fn on_job_seen_finished(&mut self, node: usize, job: JobId, status: &JobStatus) {
        let has_succeeded = status.state() == JobState::Done;
        let is_delivered = match self.clients.attached.get(&job) {
            Some(client) => client.node == node && client.delivered.len() as u64 == status.tasks(),
            None => self.in_fault_phase && self.clients.data_rng.bool(),
        };
        if !has_succeeded || !is_delivered {
            return;
        }
        self.clients.attached.remove(&job);
        self.counts.increment("job delivered");
        self.trace_node(node, format_args!("has delivered the results of {job:?}"));
        self.observe(&SimObservation::ResultsDelivered { job });
        let boot = self.machines[node].boot;
        self.deliver_event(node, boot, Event::ResultsDelivered { token: 0, job });
    }
}
