//! Tracks this node's most recent submission (`@last`) and idempotency keys, which let a client
//! resend a job after a lost response without submitting it twice, or withdraw a job whose id it
//! does not know yet.
//!
//! Invariants:
//! - A job is recorded here before it is acknowledged, and the entry is synced together with the
//!   job.
//! - `@last` follows arrival order, never a clock.
//! - Until a key's entry is marked as acknowledged, it counts only if the swarm knows the job.
//! - A withdrawal either learns of its key's job, or keeps that job from being submitted.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::Serialize;
use swarm_protocol::{Hash, JobId, StoreWrite, Table, codec};

use crate::core::clock::unix_ms;
use crate::core::storage::{AsyncRecordStoreHandle, StoredRecord};
use crate::handle::UserRequestError;

/// How long an idempotency key is retained.
const KEY_RETENTION: Duration = Duration::from_hours(24);
/// Maximum number of idempotency keys, which take about 250 bytes of memory each. The oldest are evicted
/// first.
const KEYS_MAX: usize = 100_000;
/// How many withdrawn keys are remembered. One matters only while its request is on its way, and
/// the API has fewer connections than this.
const WITHDRAWN_KEYS_MAX: usize = 1024;
/// Number of lock stripes for idempotency keys, which bounds the concurrent submissions with keys.
const LOCK_STRIPES: usize = 64;
/// The key in [`Table::Meta`] under which the last job's id is stored.
const LAST_JOB_KEY: &[u8] = b"last job";
/// The prefix of idempotency key entries in [`Table::Meta`].
const ENTRY_KEY_PREFIX: &[u8] = b"submission/";
/// Size limit of an encoded idempotency key entry.
const ENTRY_BYTES_MAX: usize = 256;

/// A client's `Idempotency-Key`, together with the job that it was sent with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct IdempotencyKey {
    text: Hash,
    spec: Hash,
}

impl IdempotencyKey {
    /// `request` is the job as the client sent it, without the fields that the node fills in.
    pub(crate) fn new(text: &[u8], request: &impl Serialize) -> Self {
        Self {
            text: Hash::of(text),
            spec: Hash::of(&codec::encode(request)),
        }
    }
}

/// The submission that an idempotency key was used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EarlierSubmission {
    pub(crate) job: JobId,
    pub(crate) is_acknowledged: bool,
    /// Whether the key was sent with the same job as now.
    pub(crate) has_same_spec: bool,
}

/// The entry for an idempotency key: when it was recorded (Unix milliseconds), the job, whether the
/// job was acknowledged, and the hash of the spec that the client sent.
type IdempotencyEntry = (u64, JobId, bool, Hash);

/// A persistent record of the last submitted job and of idempotency keys. Cheap to clone.
#[derive(Clone)]
pub(crate) struct JobSubmissionTracker {
    // Held only to copy an entry or to queue a write, neither of which blocks.
    state: Arc<Mutex<LastJobAndIdempotencyKeys>>,
    key_locks: Arc<[tokio::sync::Mutex<()>; LOCK_STRIPES]>,
    storage: AsyncRecordStoreHandle,
}

#[derive(Default)]
struct LastJobAndIdempotencyKeys {
    last: Option<JobId>,
    by_key: BTreeMap<Hash, IdempotencyEntry>,
    /// The keys of `by_key` with their times, so that no submission has to scan all entries.
    by_age: BTreeSet<(u64, Hash)>,
    withdrawn: VecDeque<Hash>,
}

impl JobSubmissionTracker {
    /// Restores the tracker from the records of [`Table::Meta`].
    pub(crate) fn open(records: &[StoredRecord], storage: AsyncRecordStoreHandle) -> Self {
        let meta = || records.iter().filter(|(table, ..)| *table == Table::Meta);
        let last = meta()
            .find(|(_, key, _)| key == LAST_JOB_KEY)
            .and_then(|(_, _, job)| job.as_slice().try_into().ok());
        let decode_entry = |(_, key, value): &StoredRecord| {
            let key = key.strip_prefix(ENTRY_KEY_PREFIX)?;
            Some((
                Hash::from_bytes(key.try_into().ok()?),
                codec::decode::<IdempotencyEntry>(value, ENTRY_BYTES_MAX).ok()?,
            ))
        };
        let by_key: BTreeMap<_, _> = meta().filter_map(decode_entry).collect();
        let state = LastJobAndIdempotencyKeys {
            last: last.map(JobId::from_bytes),
            by_age: by_key.iter().map(|(key, entry)| (entry.0, *key)).collect(),
            by_key,
            withdrawn: VecDeque::new(),
        };
        let key_locks = Arc::new(std::array::from_fn(|_| tokio::sync::Mutex::default()));
        Self {
            state: Arc::new(Mutex::new(state)),
            key_locks,
            storage,
        }
    }

    /// The last submitted job, which may have expired.
    pub(crate) fn last(&self) -> Option<JobId> {
        self.state.lock().last
    }

    /// Locks an idempotency key, waiting for any other submission that uses it.
    pub(crate) async fn lock_key(&self, key: IdempotencyKey) -> tokio::sync::MutexGuard<'_, ()> {
        self.key_lock(key.text).lock().await
    }

    /// Returns whether a submission with the key `text` may be in progress.
    pub(crate) fn is_key_locked(&self, text: &[u8]) -> bool {
        self.key_lock(Hash::of(text)).try_lock().is_err()
    }

    fn key_lock(&self, text: Hash) -> &tokio::sync::Mutex<()> {
        &self.key_locks[usize::from(text.as_bytes()[0]) % LOCK_STRIPES]
    }

    /// Refuses new jobs with the key `text`, and returns the job that has been begun with it.
    pub(crate) fn withdraw(&self, text: &[u8]) -> Option<JobId> {
        let text = Hash::of(text);
        let mut state = self.state.lock();
        if state.withdrawn.len() == WITHDRAWN_KEYS_MAX {
            state.withdrawn.pop_front();
        }
        state.withdrawn.push_back(text);
        let entry = state.by_key.get(&text);
        entry.filter(|it| !is_expired(it.0)).map(|it| it.1)
    }

    /// Returns the submission that used `key` within the last day.
    pub(crate) fn job(&self, key: IdempotencyKey) -> Option<EarlierSubmission> {
        let state = self.state.lock();
        state
            .by_key
            .get(&key.text)
            .filter(|entry| !is_expired(entry.0))
            .map(|&(_, job, is_acknowledged, spec)| EarlierSubmission {
                job,
                is_acknowledged,
                has_same_spec: spec == key.spec,
            })
    }

    /// Records a new submission. The entry is synced together with the job's own records.
    pub(crate) fn begin(
        &self,
        job: JobId,
        key: Option<IdempotencyKey>,
    ) -> Result<(), UserRequestError> {
        let mut state = self.state.lock();
        if key.is_some_and(|key| state.withdrawn.contains(&key.text)) {
            return Err(UserRequestError::SubmissionWithdrawn);
        }
        state.last = Some(job);
        let mut writes = vec![StoreWrite::put(Table::Meta, LAST_JOB_KEY, *job.as_bytes())];
        writes.extend(
            key.into_iter()
                .flat_map(|key| state.insert(key, job, false)),
        );
        self.persist(writes);
        Ok(())
    }

    /// Marks the job submitted with `key` as acknowledged.
    pub(crate) fn acknowledge(&self, job: JobId, key: IdempotencyKey) {
        let mut state = self.state.lock();
        self.persist(state.insert(key, job, true));
    }

    fn persist(&self, writes: Vec<StoreWrite>) {
        if let Err(error) = self.storage.write_unsynced(writes) {
            tracing::warn!(%error, "failed to persist a submission; it will be forgotten on restart");
        }
    }
}

impl LastJobAndIdempotencyKeys {
    /// Inserts the entry for `key`, evicts expired or excess entries, and returns the storage
    /// writes.
    fn insert(&mut self, key: IdempotencyKey, job: JobId, acknowledged: bool) -> Vec<StoreWrite> {
        let entry = (unix_ms(), job, acknowledged, key.spec);
        if let Some(replaced) = self.by_key.insert(key.text, entry) {
            self.by_age.remove(&(replaced.0, key.text));
        }
        let mut writes = Vec::new();
        while let Some(&(recorded_unix_ms, oldest)) = self.by_age.first()
            && (is_expired(recorded_unix_ms) || self.by_key.len() > KEYS_MAX)
        {
            self.by_age.pop_first();
            self.by_key.remove(&oldest);
            writes.push(StoreWrite::remove(Table::Meta, storage_key(oldest)));
        }
        self.by_age.insert((entry.0, key.text));
        let encoded = codec::encode(&entry);
        writes.push(StoreWrite::put(Table::Meta, storage_key(key.text), encoded));
        writes
    }
}

fn is_expired(recorded_unix_ms: u64) -> bool {
    u128::from(unix_ms().saturating_sub(recorded_unix_ms)) > KEY_RETENTION.as_millis()
}

fn storage_key(key: Hash) -> Vec<u8> {
    [ENTRY_KEY_PREFIX, key.as_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn withdrawal_finds_the_job_of_its_key_or_prevents_it() {
        let submissions = JobSubmissionTracker::open(&[], AsyncRecordStoreHandle::in_memory());
        let job = JobId::from_bytes([1; 32]);
        let begin = |text: &[u8]| submissions.begin(job, Some(IdempotencyKey::new(text, &())));

        assert_eq!(submissions.withdraw(b"late"), None);
        assert!(matches!(
            begin(b"late"),
            Err(UserRequestError::SubmissionWithdrawn)
        ));
        assert_eq!(submissions.last(), None);

        begin(b"early").unwrap();
        assert_eq!(submissions.withdraw(b"early"), Some(job));
    }

    #[test]
    fn expired_and_excess_keys_are_evicted_oldest_first() {
        let job = JobId::from_bytes([1; 32]);
        let key = |number: usize| IdempotencyKey::new(&number.to_be_bytes(), &());
        let mut state = LastJobAndIdempotencyKeys::default();
        let now = unix_ms();
        for (number, recorded) in [0, now - 2]
            .into_iter()
            .chain([now - 1].repeat(KEYS_MAX - 2))
            .enumerate()
        {
            let IdempotencyKey { text, spec } = key(number);
            state.by_key.insert(text, (recorded, job, true, spec));
            state.by_age.insert((recorded, text));
        }
        for evicted in [0, 1] {
            let writes = state.insert(key(KEYS_MAX + evicted), job, false);
            let removal = StoreWrite::remove(Table::Meta, storage_key(key(evicted).text));
            assert_eq!((writes.len(), &writes[0]), (2, &removal));
        }
        assert_eq!(state.insert(key(KEYS_MAX), job, true).len(), 1);
        assert_eq!([state.by_key.len(), state.by_age.len()], [KEYS_MAX; 2]);
    }

    #[tokio::test]
    async fn last_job_and_idempotency_keys_survive_restart() {
        let storage = AsyncRecordStoreHandle::in_memory();
        let submissions = JobSubmissionTracker::open(&[], storage.clone());
        let key_for = |text: &[u8], spec: &[u8]| IdempotencyKey {
            text: Hash::of(text),
            spec: Hash::of(spec),
        };
        let (key, [first, second]) = (
            key_for(b"nightly", b"backup"),
            [9, 1].map(|byte| JobId::from_bytes([byte; 32])),
        );
        assert_eq!((submissions.last(), submissions.job(key)), (None, None));
        submissions.begin(first, Some(key)).unwrap();
        submissions.begin(second, None).unwrap();
        submissions.acknowledge(first, key);
        storage.commit(Vec::new()).await.unwrap();
        let reopened = JobSubmissionTracker::open(&storage.records().await.unwrap(), storage);
        assert_eq!([submissions.last(), reopened.last()], [Some(second); 2]);
        let earlier = EarlierSubmission {
            job: first,
            is_acknowledged: true,
            has_same_spec: true,
        };
        assert_eq!(
            [submissions.job(key), reopened.job(key)],
            [Some(earlier); 2]
        );
        assert_eq!(reopened.job(key_for(b"weekly", b"backup")), None);
        assert!(
            !reopened
                .job(key_for(b"nightly", b"report"))
                .unwrap()
                .has_same_spec
        );
    }
}
