//! A persistent, sequence-numbered log of every state change that this node observes, which clients
//! can follow.
//!
//! Invariants:
//! - Sequence numbers only grow, also across restarts. Each start skips [`RESTART_SEQ_SKIP`]
//!   numbers, more than a crash can lose, so no number is reused.
//! - The first sequence number is random and therefore far from those of any other log. A reader
//!   that returns after the data directory was replaced always gets a `gap`.
//! - An event is published only after it has been queued for the disk. A returning reader gets
//!   either all events after its cursor or a `gap`.
//! - The hot path only appends in memory. An asynchronous write follows at most every
//!   [`FLUSH_INTERVAL`].
//!
//! The log is a ring buffer of [`BATCHES_MAX`] batches on disk and [`EVENTS_MAX`] events in memory.
//! Batches are overwritten in place, because deleting from the front of a queue would slow the
//! store down.
//!
//! See also: `event` defines the entries; `api` and `cli` expose the log.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use swarm_api::view::StateChangeEventView;
use swarm_protocol::{StoreWrite, Table, codec};
use tokio::sync::watch;

use super::event;
use crate::core::storage::{AsyncRecordStoreHandle, StoredRecord};

/// The number of events retained for readers, which takes a few MiB of memory.
pub(crate) const EVENTS_MAX: usize = 16 * 1024;
/// The number of batches retained on disk. A busy node writes four per second, and an idle one
/// almost none.
const BATCHES_MAX: u64 = 4096;
/// The minimum interval between two batch writes.
const FLUSH_INTERVAL: Duration = Duration::from_millis(250);
/// A batch that reaches this many events is written immediately.
const BATCH_EVENTS_MAX: usize = 1024;
/// How many of the newest unpublished events are searched for one that a new event can be merged
/// into. Checking only the last is not enough, since events for task grants and task results
/// interleave.
const MERGE_WINDOW: usize = 4;
/// How many sequence numbers are skipped on each start.
const RESTART_SEQ_SKIP: u64 = 1 << 20;
/// The first sequence number is [`RESTART_SEQ_SKIP`] times a random factor below this bound. That
/// keeps all numbers below 2^53, above which JavaScript and `jq` lose precision.
const FIRST_SEQ_FACTOR_MAX: u64 = 1 << 32;
/// The maximum size of a batch that is read back from disk.
const BATCH_BYTES_MAX: usize = 64 << 20;

/// A page of events read from the event log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EventLogPage {
    /// If events after the reader's cursor were discarded, the sequence number of the oldest one
    /// that remains.
    pub(crate) gap: Option<u64>,
    pub(crate) events: Vec<StateChangeEventView>,
    /// The cursor to pass to the next read.
    pub(crate) cursor: u64,
}

/// The node's event log. Cheap to clone.
#[derive(Clone)]
pub(crate) struct EventLog(Arc<EventLogInner>);

struct EventLogInner {
    // Locked for a push or a copy, never across an await.
    log: Mutex<EventLogState>,
    storage: AsyncRecordStoreHandle,
    /// The sequence number of the last published event.
    last_published: watch::Sender<u64>,
}

struct EventLogState {
    /// Events that have been queued for the disk and are visible to readers.
    published: VecDeque<StateChangeEventView>,
    /// Events that have not been queued for the disk yet.
    unpublished: Vec<StateChangeEventView>,
    next_seq: u64,
    /// Whether the log still starts with its very first event.
    is_complete: bool,
    next_batch: u64,
    last_flush: Instant,
}

impl EventLog {
    /// Restores the log from the records of [`Table::Events`], skipping those that cannot be
    /// decoded.
    pub(crate) fn open(records: &[StoredRecord], storage: AsyncRecordStoreHandle) -> Self {
        let read = |(_, _, value): &StoredRecord| {
            codec::decode::<(u64, Vec<StateChangeEventView>)>(value, BATCH_BYTES_MAX).ok()
        };
        let mut batches: Vec<_> = records.iter().filter_map(read).collect();
        batches.sort_by_key(|(number, _)| *number);
        let next_batch = batches.last().map_or(0, |(number, _)| number + 1);
        let first_batch = batches.first().map_or(0, |(number, _)| *number);
        let mut published: VecDeque<StateChangeEventView> =
            batches.into_iter().flat_map(|(_, events)| events).collect();
        let excess = published.len().saturating_sub(EVENTS_MAX);
        published.drain(..excess);
        let next_seq = published.back().map_or_else(
            || fastrand::u64(1..FIRST_SEQ_FACTOR_MAX) * RESTART_SEQ_SKIP,
            |last| last.seq + RESTART_SEQ_SKIP,
        );
        let last = published.back().map_or(0, |last| last.seq);
        let is_complete = first_batch == 0 && excess == 0;
        let log = EventLogState {
            published,
            unpublished: Vec::new(),
            next_seq,
            is_complete,
            next_batch,
            last_flush: Instant::now(),
        };
        let events = Self(Arc::new(EventLogInner {
            log: Mutex::new(log),
            storage,
            last_published: watch::Sender::new(last),
        }));
        events.push(event::started());
        events
    }

    pub(crate) fn push(&self, event: StateChangeEventView) {
        let mut log = self.0.log.lock();
        if !log
            .unpublished
            .iter_mut()
            .rev()
            .take(MERGE_WINDOW)
            .any(|earlier| event::try_merge(earlier, &event))
        {
            let seq = log.next_seq;
            log.next_seq += 1;
            log.unpublished.push(StateChangeEventView { seq, ..event });
        }
    }

    /// Queues the unpublished events for the disk if a flush is due. Called after every round of
    /// the core.
    pub(crate) fn flush_if_due(&self) {
        let log = self.0.log.lock();
        if log.last_flush.elapsed() >= FLUSH_INTERVAL || log.unpublished.len() >= BATCH_EVENTS_MAX {
            self.write_batch(log);
        }
    }

    /// Queues the unpublished events for the disk immediately. Called when the node is about to
    /// leave.
    pub(crate) fn flush_now(&self) {
        self.write_batch(self.0.log.lock());
    }

    fn write_batch(&self, mut log: MutexGuard<'_, EventLogState>) {
        if log.unpublished.is_empty() {
            return;
        }
        let key = u16::try_from(log.next_batch % BATCHES_MAX)
            .unwrap_or_default()
            .to_be_bytes();
        let value = codec::encode(&(log.next_batch, &log.unpublished));
        // If the store's write queue is full, the flush is retried after the protocol core's next
        // round of events.
        let Ok(()) =
            self.0
                .storage
                .write_unsynced(vec![StoreWrite::put(Table::Events, key, value)])
        else {
            return;
        };
        log.next_batch += 1;
        log.last_flush = Instant::now();
        let unpublished = std::mem::take(&mut log.unpublished);
        let last = unpublished.last().map_or(0, |last| last.seq);
        log.published.extend(unpublished);
        let excess = log.published.len().saturating_sub(EVENTS_MAX);
        log.published.drain(..excess);
        log.is_complete &= excess == 0;
        drop(log);
        self.0.last_published.send_replace(last);
    }

    /// Returns up to `limit` events after sequence number `since`. `None` or 0 starts at the oldest
    /// retained event.
    pub(crate) fn read_after(&self, since: Option<u64>, limit: usize) -> EventLogPage {
        let log = self.0.log.lock();
        let first = log
            .published
            .front()
            .map_or(log.next_seq, |first| first.seq);
        let last = log.published.back().map_or(0, |last| last.seq);
        // A reader's cursor that is beyond the newest event comes from an earlier log, such as that
        // of a replaced data directory, and is reported as a gap.
        let is_known = |since: u64| {
            (first..=last + 1).contains(&since.saturating_add(1)) || (since == 0 && log.is_complete)
        };
        let known = since.filter(|since| is_known(*since));
        let gap = since.filter(|_| known.is_none()).map(|_| first);
        let start = known.map_or(0, |since| {
            log.published.partition_point(|event| event.seq <= since)
        });
        let events: Vec<StateChangeEventView> = log
            .published
            .iter()
            .skip(start)
            .take(limit)
            .cloned()
            .collect();
        let cursor = events
            .last()
            .map_or(known.unwrap_or(last), |event| event.seq);
        EventLogPage {
            gap,
            events,
            cursor,
        }
    }

    /// Returns the cursor that precedes the newest `count` events, or `None` if the log has no more
    /// than `count` events.
    pub(crate) fn tail_cursor(&self, count: usize) -> Option<u64> {
        let log = self.0.log.lock();
        let index = log.published.len().checked_sub(count)?.checked_sub(1)?;
        Some(log.published[index].seq)
    }

    /// Returns a receiver that is notified whenever new events are published.
    pub(crate) fn subscribe(&self) -> watch::Receiver<u64> {
        self.0.last_published.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use swarm_protocol::{JobId, NodeStateChange, ShardId, TaskIndexRange, TaskStateChangeKind};

    use super::*;

    const JOB: JobId = JobId::from_bytes([1; 32]);

    fn tasks(first: u32, count: u32) -> StateChangeEventView {
        let shard = ShardId {
            job: JOB,
            stage: 0,
            number: 0,
        };
        let tasks = vec![(TaskIndexRange { first, count }, TaskStateChangeKind::Done)];
        event::state_change(NodeStateChange::Tasks {
            shard,
            stage: "tile".into(),
            first_index: 0,
            tasks,
        })
        .unwrap()
    }

    fn force_flush(events: &EventLog) {
        events.0.log.lock().last_flush = Instant::now().checked_sub(FLUSH_INTERVAL).unwrap();
        events.flush_if_due();
    }

    fn sequence_numbers(read: &EventLogPage) -> Vec<u64> {
        read.events.iter().map(|event| event.seq).collect()
    }

    async fn stored(storage: &AsyncRecordStoreHandle) -> Vec<StoredRecord> {
        // Commits are ordered, so an empty one waits for all earlier writes.
        storage.commit(Vec::new()).await.unwrap();
        storage.table(Table::Events).await.unwrap()
    }

    #[tokio::test]
    async fn reader_resumes_from_its_cursor_after_a_restart() {
        let storage = AsyncRecordStoreHandle::in_memory();
        let events = EventLog::open(&[], storage.clone());
        events.push(tasks(0, 5));
        events.push(tasks(5, 3));
        events.push(event::job_finished(JOB));
        assert_eq!(
            events.read_after(None, 10).events,
            [],
            "events are not published before they are queued for the disk"
        );
        force_flush(&events);
        let read = events.read_after(None, 10);
        let first = read.events[0].seq;
        assert_eq!(sequence_numbers(&read), [first, first + 1, first + 2]);
        assert_eq!(
            read.events[1].tasks,
            tasks(0, 8).tasks,
            "adjacent task ranges are merged into one event"
        );
        let again = events.read_after(Some(first + 1), 10);
        assert_eq!(
            (again.gap, again.events.len(), again.cursor),
            (None, 1, first + 2)
        );

        let events = EventLog::open(&stored(&storage).await, storage);
        events.push(tasks(8, 1));
        force_flush(&events);
        let read = events.read_after(Some(first + 1), 10);
        assert_eq!(read.gap, None);
        let last = first + 2;
        assert_eq!(
            sequence_numbers(&read),
            [last, last + RESTART_SEQ_SKIP, last + 1 + RESTART_SEQ_SKIP]
        );
        assert_eq!(
            events.read_after(Some(0), 10),
            events.read_after(None, 10),
            "cursor 0 precedes all events"
        );
    }

    #[tokio::test]
    async fn cursor_from_a_replaced_log_reports_a_gap() {
        let logs = [(); 2].map(|()| EventLog::open(&[], AsyncRecordStoreHandle::in_memory()));
        for events in &logs {
            (0..1000).for_each(|_| events.push(event::job_finished(JOB)));
            force_flush(events);
        }
        let [old, new] = logs.map(|events| (events.read_after(None, EVENTS_MAX), events));
        for seen in [old.0.events[0].seq, old.0.cursor] {
            let read = new.1.read_after(Some(seen), EVENTS_MAX);
            assert_eq!(
                (read.gap, read.events.len()),
                (Some(new.0.events[0].seq), 1001)
            );
        }
    }

    #[tokio::test]
    async fn cursor_before_the_retained_events_reports_a_gap() {
        let events = EventLog::open(&[], AsyncRecordStoreHandle::in_memory());
        for _ in 0..=EVENTS_MAX {
            events.push(event::job_finished(JOB));
        }
        force_flush(&events);
        let first = events.read_after(None, 1).events[0].seq;
        let read = events.read_after(Some(first - 2), 1);
        assert_eq!((read.gap, read.events[0].seq), (Some(first), first));
        assert_eq!(events.read_after(Some(first - 1), 1).gap, None);
        assert_eq!(
            events.read_after(Some(0), 1).gap,
            Some(first),
            "the oldest events were evicted"
        );
    }
}
