//! Job expiry: removes a finished job and all of its task state once its retention period has
//! passed.
//!
//! Invariants:
//! - A job expires only after one of its replicas has seen it finished for the whole retention
//!   period, measured in that node's uptime. Clocks are never compared, and a swarm that is powered
//!   off loses nothing.
//! - Expiry is irreversible. A node that accepts it deletes the job, forwards the expiry, and
//!   repeats it to any peer that still mentions the job, so a node that was offline cannot
//!   resurrect the job. Nodes with no other reason to mention a job poll for its expiry, as does a
//!   replica that cannot find the job's blobs.
//! - A single node with a wrong clock cannot expire a job. Two nodes must report the expiry, unless
//!   this node is a replica and has seen no progress in the job for the retention period. A user's
//!   `removal` needs only one.
//!
//! The list of expired jobs is bounded by [`EXPIRED_MAX`]; the oldest entries are evicted first.
//!
//! See also: the daemon's `blobs::collector` deletes the blobs; `crate::blobs` tracks
//! which are in use.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{JOBS_PER_MESSAGE, JobTable, LocalJobEntry};
use crate::codec::{self, DecodeError};
use crate::message::RequestedAnnouncementReply;
use crate::swarm::NodeContext;
use crate::{JobCompletion, JobId, Message, NodeId, StoreWrite, Table, Time};

/// How often the age of finished jobs is updated.
const AGE_UPDATE_INTERVAL: Duration = Duration::from_secs(5);
/// How many times a job's age is persisted during its retention period, so that a restart loses at
/// most 1/16 of the period.
const AGE_CHECKPOINTS: u32 = 16;
/// Maximum number of expired job ids to remember: three months at a thousand jobs a day, or 4 MB.
const EXPIRED_MAX: usize = 100_000;
/// The number of removals that a node repeats on every new link, about 8 KiB.
const REPEATED_REMOVALS_MAX: usize = 256;
/// Retention period of delivered jobs, and of all jobs under memory pressure, unless they set their
/// own.
const RETENTION_MIN: Duration = Duration::from_secs(24 * 3600);
/// Maximum number of tracked jobs whose expiry only one node has reported.
const UNCONFIRMED_MAX: usize = 16 * 1024;

/// Why a job was deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JobDeletionCause {
    Expired,
    /// A user removed it.
    Removed,
}

impl JobDeletionCause {
    const fn message(self, jobs: Vec<JobId>) -> Message {
        match self {
            Self::Expired => Message::Expired(jobs),
            Self::Removed => Message::RemoveJobs { jobs, number: None },
        }
    }
}

/// What remains of a deleted job: a number in the order in which this node learnt of the deletions.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum JobTombstone {
    Expired(u64),
    Removed { number: u64 },
}

impl JobTombstone {
    const fn number(self) -> u64 {
        let (Self::Expired(number) | Self::Removed { number }) = self;
        number
    }

    const fn cause(self) -> JobDeletionCause {
        match self {
            Self::Expired(_) => JobDeletionCause::Expired,
            Self::Removed { .. } => JobDeletionCause::Removed,
        }
    }
}

/// Tombstones of expired jobs, and expiry reports that await confirmation by a second node.
#[derive(Debug, Default)]
pub(crate) struct JobExpiryTracker {
    expired: BTreeMap<JobId, JobTombstone>,
    next_number: u64,
    /// For each unconfirmed expiry, the first node that reported it.
    first_reporters: BTreeMap<JobId, NodeId>,
    next_age_update: Time,
    last_age_update: Time,
}

impl JobExpiryTracker {
    /// Creates an empty tracker that measures job ages from `now`.
    pub(super) fn new(now: Time) -> Self {
        Self {
            next_age_update: now,
            last_age_update: now,
            ..Self::default()
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.expired.len() + self.first_reporters.len()
    }
}

impl JobTable {
    /// Whether the job has expired and was deleted from this node.
    pub(crate) fn has_expired(&self, job: JobId) -> bool {
        self.expiry.expired.contains_key(&job)
    }

    /// Whether a user has removed the job.
    pub(super) fn was_removed(&self, job: JobId) -> bool {
        let tombstone = self.expiry.expired.get(&job);
        tombstone.is_some_and(|it| it.cause() == JobDeletionCause::Removed)
    }

    pub(crate) fn restore_expired(&mut self, key: &[u8], value: &[u8]) -> Result<(), DecodeError> {
        let job = <[u8; 32]>::try_from(key)
            .map_err(|_| DecodeError::Malformed("truncated job key".into()))?;
        let tombstone: JobTombstone = codec::decode(value, 64)?;
        self.expiry
            .expired
            .insert(JobId::from_bytes(job), tombstone);
        let number = tombstone.number();
        self.expiry.next_number = self.expiry.next_number.max(number.saturating_add(1));
        Ok(())
    }

    /// Returns the time since job ages were last updated, if another update is due. Called every
    /// heartbeat.
    pub(crate) fn poll_age_update(&mut self, cx: &NodeContext) -> Option<Duration> {
        if cx.now < self.expiry.next_age_update {
            return None;
        }
        self.expiry.next_age_update = cx.now + AGE_UPDATE_INTERVAL;
        Some(
            cx.now
                .since(core::mem::replace(&mut self.expiry.last_age_update, cx.now)),
        )
    }

    /// Adds the elapsed time to the age of the finished jobs that this node replicates, and returns
    /// those past their retention period. A job is skipped if one of its shards is unfinished on
    /// this node, even if other nodes report the job as finished.
    pub(crate) fn age_jobs(
        &mut self,
        cx: &mut NodeContext,
        elapsed: Duration,
        open: &BTreeSet<JobId>,
    ) -> Vec<JobId> {
        let me = cx.me();
        let under_pressure = self.is_under_memory_pressure();
        let mut old = Vec::new();
        let mut aged = Vec::new();
        let is_finished = |job: &LocalJobEntry| {
            job.reported_finished && job.replicas.contains(&me) && !open.contains(&job.id)
        };
        for job in self.jobs.values_mut().filter(|job| is_finished(job)) {
            // Time before the job finished does not count towards its age.
            if !core::mem::replace(&mut job.is_ageing, true) {
                continue;
            }
            let keep = retention_of(job, under_pressure);
            job.finished_for += elapsed;
            if job.finished_for >= keep {
                old.push(job.id);
            } else if crossed_multiple(job.finished_for, elapsed, keep / AGE_CHECKPOINTS) {
                aged.push(job.id);
            }
        }
        aged.into_iter()
            .for_each(|id| self.persist_metadata(cx, id));
        old
    }

    /// Once per retention period, asks a replica of each job that this node does not replicate
    /// whether the job has expired. A node that was offline at the time would otherwise never find
    /// out.
    pub(crate) fn poll_replicas_for_expiry(&self, cx: &mut NodeContext, elapsed: Duration) {
        let me = cx.me();
        let now = cx.now;
        let is_due = |job: &LocalJobEntry| {
            crossed_multiple(now.since(job.arrived_at), elapsed, retention_of(job, true))
        };
        let others = self
            .jobs
            .values()
            .filter(|job| !job.replicas.contains(&me) && is_due(job));
        let reached = |job: &LocalJobEntry| {
            job.replicas
                .iter()
                .copied()
                .find(|node| cx.is_reachable(*node))
        };
        let requests: Vec<_> = others
            .filter_map(|job| Some((reached(job)?, vec![job.announcement()])))
            .collect();
        for (replica, jobs) in requests {
            cx.send(
                replica,
                Message::Jobs {
                    jobs,
                    reply: RequestedAnnouncementReply::Confirmation,
                },
            );
        }
    }

    /// Records a peer's report that a job has expired, and returns whether there is enough evidence
    /// to accept it.
    pub(crate) fn accept_expiry_report(
        &mut self,
        cx: &NodeContext,
        from: NodeId,
        id: JobId,
    ) -> bool {
        let me = cx.me();
        let now = cx.now;
        let keep = |job: &LocalJobEntry| retention_of(job, true); // the reporter may be under memory pressure
        let is_past = |job: &LocalJobEntry| {
            job.replicas.contains(&me) && now.since(job.last_progress_at) >= keep(job)
        };
        // A temporary node's copy is only a cache, and there may be no second node to ask.
        let is_cache = cx.is_trusted(me) && !cx.is_permanent(me) && cx.is_permanent(from);
        if is_cache || self.get(id).is_some_and(is_past) {
            return true;
        }
        if self.expiry.first_reporters.len() >= UNCONFIRMED_MAX {
            self.expiry
                .first_reporters
                .retain(|job, _| self.jobs.contains_key(job));
        }
        *self.expiry.first_reporters.entry(id).or_insert(from) != from
    }

    /// Announces these jobs to their other replicas, which reply if the jobs have expired.
    pub(crate) fn request_expiry_confirmation(
        &self,
        cx: &mut NodeContext,
        from: NodeId,
        jobs: &[JobId],
    ) {
        let mut requests: BTreeMap<NodeId, Vec<_>> = BTreeMap::new();
        for job in jobs.iter().filter_map(|id| self.get(*id)) {
            for other in job
                .replicas
                .iter()
                .filter(|node| **node != from && **node != cx.me())
            {
                requests.entry(*other).or_default().push(job.announcement());
            }
        }
        for (other, jobs) in requests {
            cx.send(
                other,
                Message::Jobs {
                    jobs,
                    reply: RequestedAnnouncementReply::Confirmation,
                },
            );
        }
    }

    pub(crate) fn remember_deleted(
        &mut self,
        cx: &mut NodeContext,
        job: JobId,
        cause: JobDeletionCause,
    ) {
        let JobExpiryTracker {
            expired,
            next_number,
            first_reporters,
            ..
        } = &mut self.expiry;
        first_reporters.remove(&job);
        let tombstone = match cause {
            JobDeletionCause::Expired => JobTombstone::Expired(*next_number),
            JobDeletionCause::Removed => JobTombstone::Removed {
                number: *next_number,
            },
        };
        expired.insert(job, tombstone);
        cx.effects.persist.push(StoreWrite::put(
            Table::Expired,
            job.as_bytes(),
            codec::encode(&tombstone),
        ));
        *next_number += 1;
        if expired.len() > EXPIRED_MAX {
            let is_old = |_: &JobId, tombstone: &mut JobTombstone| {
                tombstone
                    .number()
                    .saturating_add(EXPIRED_MAX as u64 * 9 / 10)
                    < *next_number
            };
            let oldest = expired.extract_if(.., is_old);
            cx.effects
                .persist
                .extend(oldest.map(|(job, _)| StoreWrite::remove(Table::Expired, job.as_bytes())));
        }
    }

    /// Tells a peer that has just connected of the latest removals. It may have missed them, and
    /// would mention the jobs only to their replicas.
    pub(crate) fn send_latest_removals(&self, cx: &mut NodeContext, to: NodeId) {
        // A sparse swarm opens links all the time.
        if cx.is_sparse() || !cx.is_trusted(to) || !cx.is_trusted(cx.me()) {
            return;
        }
        let tombstones = self.expiry.expired.iter();
        let removed = tombstones.filter(|(_, it)| it.cause() == JobDeletionCause::Removed);
        let mut removed: Vec<_> = removed.map(|(job, it)| (it.number(), *job)).collect();
        removed.sort_unstable();
        let latest = removed.iter().rev().take(REPEATED_REMOVALS_MAX);
        let jobs: Vec<_> = latest.map(|(_, job)| *job).collect();
        if !jobs.is_empty() {
            cx.send(to, JobDeletionCause::Removed.message(jobs));
        }
    }

    /// Returns whether the job has expired, and if so notifies the peer that mentioned it.
    pub(crate) fn reply_if_expired(&self, cx: &mut NodeContext, to: NodeId, job: JobId) -> bool {
        let tombstone = self.expiry.expired.get(&job);
        if let Some(tombstone) = tombstone.filter(|_| to != cx.me()) {
            cx.send(to, tombstone.cause().message(vec![job]));
        }
        tombstone.is_some()
    }
}

/// Forwards the deletion of these jobs to all linked neighbours except the sender.
pub(crate) fn broadcast_deletion(
    cx: &mut NodeContext,
    new: &[JobId],
    cause: JobDeletionCause,
    from: Option<NodeId>,
) {
    let mut others = cx.linked_neighbours();
    others.retain(|other| Some(*other) != from);
    for other in others {
        cx.send_chunked(other, new, JOBS_PER_MESSAGE, |jobs| cause.message(jobs));
    }
}

/// Returns a finished job's retention period. The default period is shortened once the results are
/// delivered, and under memory pressure.
fn retention_of(job: &LocalJobEntry, under_pressure: bool) -> Duration {
    let options = &job.spec.options;
    let is_delivered = job.data.state.completion == JobCompletion::Delivered;
    if (under_pressure || is_delivered) && !options.is_retention_explicit() {
        RETENTION_MIN
    } else {
        Duration::from_millis(options.retention_ms)
    }
}

/// Whether `age` crossed a multiple of `every` within the most recent `last` interval.
fn crossed_multiple(age: Duration, last: Duration, every: Duration) -> bool {
    let multiples = |age: Duration| age.as_micros() / every.as_micros().max(1);
    multiples(age) > multiples(age.saturating_sub(last))
}
