//! Tasks that end without a report: their job was stopped, no node took them in time, or their retry budget was exceeded.
//!
//! Always true: leased ones are recalled.
//!
//! Elsewhere: the stop itself is `jobs`; recalling second runs is `stragglers`.

use core::time::Duration;

use super::records::Acks;
use super::{Arbiter, other_custodians};
use crate::jobs::Jobs;
use crate::lattice::{End, Segment, ShardState, Span, TaskState};
use crate::shards::{Shard, Shards};
use crate::swarm::Context;
use crate::{Ending, JobId, LeaseId, Message, NodeRecord, Range, ShardId, time_in_words};

/// Length of the text that says why no node took a task: some lines of a terminal.
const WHY_CHARS_MAX: usize = 300;

impl Shards {
    /// Ends the open tasks of the job, and recalls leased ones.
    pub(crate) fn on_job_stopped(&mut self, cx: &mut Context, jobs: &Jobs, job: JobId) {
        let open = self.open_of(job);
        self.touched.extend(&open);
        for id in open {
            if self.arbiter(id).is_some_and(|arbiter| !arbiter.is_preparing()) {
                self.cancel_rest(cx, jobs, id);
            }
        }
    }

    pub(super) fn cancel_rest(&mut self, cx: &mut Context, jobs: &Jobs, id: ShardId) {
        self.record_gathered(cx, jobs, id);
        let Some(shard) = self.shard_mut(id) else { return };
        let open = shard.open_tasks();
        let Some(arbiter) = shard.arbiter.as_deref_mut() else { return };
        arbiter.pending = Default::default();
        arbiter.delayed.clear();
        arbiter.blocked.clear();
        arbiter.recall_all(cx, id);
        self.record(cx, jobs, id, TaskState::ended(End::Cancelled).of_all(open.ranges()), Acks::new());
    }

    /// Fails tasks that no node took within `timeout.queue`, if every custodian could be reached.
    pub(super) fn end_by_queue_timeout(&mut self, cx: &mut Context, jobs: &Jobs, id: ShardId) {
        let Some(shard) = self.shard(id) else { return };
        let Some(queue_ms_max) = shard.stage().queue_ms_max else { return };
        let is_complete = other_custodians(cx, shard).len() + 1 == shard.custodians.len();
        let has_pending = |arbiter: &Arbiter| !arbiter.pending.is_empty();
        // Tasks held back by the job's own parallel limit do not wait for a node.
        let waits =
            is_complete && !self.is_held_back(jobs, id.job) && self.grantable(cx, jobs, id).is_some_and(has_pending);
        let Some(arbiter) = self.arbiter_mut(id) else { return };
        if !waits {
            arbiter.waiting_since = None;
            return;
        }
        let waited = cx.now.since(*arbiter.waiting_since.get_or_insert(cx.now));
        if waited >= Duration::from_millis(queue_ms_max) {
            let late = arbiter.pending.clone();
            let Some(shard) = self.shard(id) else { return };
            let limit = time_in_words(queue_ms_max);
            let why = format!("no node took it within timeout.queue = \"{limit}\": {}", why_untaken(cx, shard));
            let failed = TaskState::given_up(Ending::Rejected(why));
            self.record(cx, jobs, id, failed.of_all(late.ranges()), Acks::new());
        }
    }

    /// Fails tasks that are not over when `timeout.total` of their stage has passed since they could first run.
    pub(super) fn end_by_total_timeout(&mut self, cx: &mut Context, jobs: &Jobs, id: ShardId) {
        let is_able = self.grantable(cx, jobs, id).is_some();
        let Some(shard) = self.shard_mut(id) else { return };
        let Some(arbiter) = shard.arbiter.as_deref_mut() else { return };
        if is_able {
            arbiter.able_since.get_or_insert(cx.now);
        }
        let able_since = arbiter.able_since;
        let (Some(since), Some(total_ms_max)) = (able_since, shard.stage().options.total_ms_max) else { return };
        if cx.now.since(since) < Duration::from_millis(total_ms_max) {
            return;
        }
        let mut late = shard.open_tasks();
        let Some(arbiter) = shard.arbiter.as_deref_mut() else { return };
        arbiter.blocked.keys().for_each(|task| late.remove(Range::one(*task)));
        arbiter.unconfirmed_tasks().ranges().for_each(|range| late.remove(range));
        arbiter.recall_all(cx, id);
        if !late.is_empty() {
            let why = format!("not over within timeout.total = \"{}\"", time_in_words(total_ms_max));
            let failed = TaskState::given_up(Ending::Rejected(why));
            self.record(cx, jobs, id, failed.of_all(late.ranges()), Acks::new());
        }
    }

    /// Ends tasks that have more failed attempts than allowed: arbiters on both sides of a partition each counted their own.
    pub(crate) fn fail_over_budget(&mut self, cx: &mut Context, jobs: &Jobs, id: ShardId) {
        self.record_gathered(cx, jobs, id);
        let Some(shard) = self.shard(id).filter(|shard| shard.arbiter.is_some()) else { return };
        let retry = &shard.stage().retry;
        let overrun = |(range, state): (Range, &TaskState)| {
            Some(Span { range, state: TaskState::given_up(state.overrun(retry)?) })
        };
        let segment: Segment = shard.state().into_iter().flat_map(ShardState::states).filter_map(overrun).collect();
        if !segment.is_empty() {
            self.recall_ended(cx, id, &segment);
            self.record(cx, jobs, id, segment, Acks::new());
        }
    }
}

impl Arbiter {
    /// Recalls all leased tasks.
    fn recall_all(&mut self, cx: &mut Context, shard: ShardId) {
        for (number, lease) in core::mem::take(&mut self.leases) {
            let (id, tasks) = (LeaseId { shard, epoch: self.epoch, number }, lease.tasks.ranges().collect());
            cx.send(lease.worker, Message::Recall { lease: id, tasks });
        }
    }
}

/// Why no node took tasks of this shard, judged by the present members.
fn why_untaken(cx: &Context, shard: &Shard) -> String {
    let stage = shard.stage();
    let is_eligible = |record: &&NodeRecord| cx.is_eligible(record.node, shard.allows_volunteers());
    let (nodes, excluded): (Vec<_>, Vec<_>) = cx.living_records().partition(is_eligible);
    let why = match nodes.iter().filter(|node| stage.fits(node)).count() {
        0 => stage.unmet_without(&nodes, &excluded).to_string(),
        1 => "the one node that could run it had no room".to_owned(),
        able => format!("none of the {able} nodes that could run it had room"),
    };
    why.chars().take(WHY_CHARS_MAX).collect()
}
