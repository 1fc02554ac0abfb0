//! Expiry: some time after its end, as its user chose, a job is removed with all that is known of its tasks.
//!
//! Always true:
//! - a job expires only after one of its custodians has seen it finished for its retention time, measured by that node's clock
//!   while it ran. So no two clocks are compared, and a swarm that is switched off loses nothing;
//! - that a job expired is a fact that is never taken back. A node that accepts it removes the job, forwards the fact, and sends
//!   it to every peer that still mentions the job: a node that was away cannot bring the job back. Nodes that have no reason to
//!   mention it ask, and so does a custodian that cannot find the job's blobs;
//! - one faulty node cannot remove a job: two have to report the expiry, unless this node is a custodian and has seen no progress
//!   in the job for its retention time.
//!
//! The list of expired jobs is bounded ([`EXPIRED_MAX`]); the oldest are forgotten first.
//!
//! Elsewhere: deleting the blobs is `node::blobs`; which blobs are in use is `uses`.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use super::{JOBS_PER_MESSAGE, Job, Jobs};
use crate::codec::{self, DecodeError};
use crate::message::Wants;
use crate::swarm::Context;
use crate::{JobId, JobSpec, KEEP_MS_DEFAULT, Message, NodeId, Table, Time, Write};

/// How often the age of finished jobs is updated.
const AGE_EVERY: Duration = Duration::from_secs(5);
/// How many times a job's age is written to the disk during its retention time: a restart loses at most 1/16 of it.
const AGE_STEPS: u32 = 16;
/// Expired jobs that are remembered: three months at a thousand jobs a day, 4 MB.
const EXPIRED_MAX: usize = 100_000;
/// How long a job that names no time of its own is kept at least, where memory for jobs is short.
const KEEP_MIN: Duration = Duration::from_secs(24 * 3600);
/// Jobs that only one node has reported as expired, so far.
const UNCONFIRMED_MAX: usize = 16 * 1024;

/// Expired jobs, and reports of expiry that are not confirmed yet.
#[derive(Debug, Default)]
pub(crate) struct Expiry {
    /// Expired jobs, numbered in the order in which this node learnt of their expiry.
    expired: BTreeMap<JobId, u64>,
    next_number: u64,
    /// The first node that reported each expiry that is not confirmed yet.
    voices: BTreeMap<JobId, NodeId>,
    next_look: Time,
    looked: Time,
}

impl Expiry {
    /// Nothing has expired, and time counts from now.
    pub(super) fn new(now: Time) -> Self {
        Self { next_look: now, looked: now, ..Self::default() }
    }

    pub(crate) fn len(&self) -> usize {
        self.expired.len() + self.voices.len()
    }
}

impl Jobs {
    /// Whether the job has expired and was removed here.
    pub(crate) fn has_expired(&self, job: JobId) -> bool {
        self.expiry.expired.contains_key(&job)
    }

    pub(crate) fn restore_expired(&mut self, key: &[u8], value: &[u8]) -> Result<(), DecodeError> {
        let job = <[u8; 32]>::try_from(key).map_err(|_| DecodeError::Malformed("a job's key is cut off".into()))?;
        let (job, number): (_, u64) = (JobId::from_bytes(job), codec::decode(value, 64)?);
        self.expiry.expired.insert(job, number);
        self.expiry.next_number = self.expiry.next_number.max(number.saturating_add(1));
        Ok(())
    }

    /// Called every heartbeat: the time since the last update of ages, if the next one is due.
    pub(crate) fn ageing_due(&mut self, cx: &Context) -> Option<Duration> {
        if cx.now < self.expiry.next_look {
            return None;
        }
        self.expiry.next_look = cx.now + AGE_EVERY;
        Some(cx.now.since(core::mem::replace(&mut self.expiry.looked, cx.now)))
    }

    /// Custodians measure how long their jobs have been over. They leave out jobs with an open shard that they keep: that counts for more
    /// than the progress reported by others. Returns the jobs whose retention time has passed.
    pub(crate) fn age_jobs(&mut self, cx: &mut Context, passed: Duration, open: &BTreeSet<JobId>) -> Vec<JobId> {
        let (me, is_short) = (cx.me(), self.is_short_of_room());
        let (mut old, mut aged) = (Vec::new(), Vec::new());
        let is_over = |job: &Job| job.said_over && job.custodians.contains(&me) && !open.contains(&job.id);
        for job in self.jobs.values_mut().filter(|job| is_over(job)) {
            // The time before the job was over does not count.
            if !core::mem::replace(&mut job.ages, true) {
                continue;
            }
            let keep = retention_of(&job.spec, is_short);
            job.over_for += passed;
            if job.over_for >= keep {
                old.push(job.id);
            } else if has_passed(job.over_for, passed, keep / AGE_STEPS) {
                aged.push(job.id);
            }
        }
        aged.into_iter().for_each(|id| self.persist_notes(cx, id));
        old
    }

    /// A node that is not a custodian of a job may have been away when it expired, and would never learn of it. So it asks a
    /// custodian once every retention time.
    pub(crate) fn ask_after_jobs(&self, cx: &mut Context, passed: Duration) {
        let (me, now) = (cx.me(), cx.now);
        let is_due = |job: &Job| has_passed(now.since(job.arrived), passed, retention_of(&job.spec, true));
        let others = self.jobs.values().filter(|job| !job.custodians.contains(&me) && is_due(job));
        let reached = |job: &Job| job.custodians.iter().copied().find(|node| cx.reaches(*node));
        let asks: Vec<_> = others.filter_map(|job| Some((reached(job)?, vec![job.known()]))).collect();
        for (custodian, jobs) in asks {
            cx.send(custodian, Message::Jobs { jobs, wants: Wants::Confirmation });
        }
    }

    /// Whether this node accepts that a job has expired, which a neighbour reports.
    pub(crate) fn believes_expired(&mut self, cx: &Context, from: NodeId, id: JobId) -> bool {
        let (me, now) = (cx.me(), cx.now);
        let keep = |job: &Job| retention_of(&job.spec, true); // the other one may be short of room
        let is_past = |job: &Job| job.custodians.contains(&me) && now.since(job.progressed) >= keep(job);
        if self.get(id).is_some_and(is_past) {
            return true;
        }
        if self.expiry.voices.len() >= UNCONFIRMED_MAX {
            self.expiry.voices.retain(|job, _| self.jobs.contains_key(job));
        }
        *self.expiry.voices.entry(id).or_insert(from) != from
    }

    /// Mentions these jobs to their other custodians, which answer if the jobs have expired.
    pub(crate) fn ask_others_after(&self, cx: &mut Context, from: NodeId, jobs: &[JobId]) {
        let mut asks: BTreeMap<NodeId, Vec<_>> = BTreeMap::new();
        for job in jobs.iter().filter_map(|id| self.get(*id)) {
            for other in job.custodians.iter().filter(|node| **node != from && **node != cx.me()) {
                asks.entry(*other).or_default().push(job.known());
            }
        }
        for (other, jobs) in asks {
            cx.send(other, Message::Jobs { jobs, wants: Wants::Confirmation });
        }
    }

    pub(crate) fn remember_expired(&mut self, cx: &mut Context, job: JobId) {
        let Expiry { expired, next_number, voices, .. } = &mut self.expiry;
        voices.remove(&job);
        expired.insert(job, *next_number);
        cx.out.persist.push(Write::put(Table::Expired, job.as_bytes(), codec::encode(next_number)));
        *next_number += 1;
        if expired.len() > EXPIRED_MAX {
            let is_old =
                |_: &JobId, number: &mut u64| number.saturating_add(EXPIRED_MAX as u64 * 9 / 10) < *next_number;
            let oldest = expired.extract_if(.., is_old);
            cx.out.persist.extend(oldest.map(|(job, _)| Write::remove(Table::Expired, job.as_bytes())));
        }
    }

    /// Whether the job has expired. If so, the peer that mentioned it is notified.
    pub(crate) fn reply_if_expired(&self, cx: &mut Context, to: NodeId, job: JobId) -> bool {
        let expired = self.has_expired(job);
        if expired && to != cx.me() {
            cx.send(to, Message::Expired(vec![job]));
        }
        expired
    }
}

/// Forwards that these jobs have expired.
pub(crate) fn tell_all_expired(cx: &mut Context, new: &[JobId], from: Option<NodeId>) {
    let mut others = cx.linked_neighbours();
    others.retain(|other| Some(*other) != from);
    others.into_iter().for_each(|other| cx.send_list(other, new, JOBS_PER_MESSAGE, Message::Expired));
}

/// How long a job is kept after its end on a node that may be short of room.
fn retention_of(spec: &JobSpec, is_short: bool) -> Duration {
    match Duration::from_millis(spec.options.keep_ms) {
        chosen if spec.options.keep_ms != KEEP_MS_DEFAULT => chosen,
        _ if is_short => KEEP_MIN,
        usual => usual,
    }
}

/// Whether an age has passed a multiple of `every` during its last part.
fn has_passed(age: Duration, last: Duration, every: Duration) -> bool {
    let multiples = |age: Duration| age.as_micros() / every.as_micros().max(1);
    multiples(age) > multiples(age.saturating_sub(last))
}
