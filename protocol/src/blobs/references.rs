//! The blobs that this node holds for jobs, the space that they take, and their release under disk
//! pressure.
//!
//! Invariants:
//! - A reference is persisted in the event that adds it, so before any message relies on it.
//! - A reference is dropped only when its job is deleted, or the blob is released or an obsolete
//!   checkpoint.
//! - Only a succeeded job's inputs and a delivered job's results are released, and nothing of a
//!   job that sets its retention period.

use core::cmp::Reverse;
use core::ops::RangeInclusive;
use std::collections::{BTreeMap, BTreeSet};

use crate::codec::DecodeError;
use crate::jobs::{JobTable, LocalJobEntry};
use crate::planted::PlantedBug;
use crate::swarm::NodeContext;
use crate::{
    BlobBundle, BlobsInUse, CheckpointPosition, ClientNotification, DataRelease, DiskUsage, Hash,
    JobDataState, JobDiskUsage, JobId, JobState, OutputBlob, ShardId, StoreWrite, Table, codec,
};

/// Maximum number of jobs in a report of disk usage. The smallest are left out.
pub const DISK_USAGE_JOBS_MAX: usize = 2000;

/// The byte after the job id and the hash in a key of [`Table::Uses`].
const BUNDLE_TAG: u8 = 0;
const RESULT_TAG: u8 = 1;
const INTERMEDIATE_TAG: u8 = 2;
const CHECKPOINT_TAG: u8 = 3;

/// All references of this node.
#[derive(Debug, Default)]
pub(crate) struct BlobReferences {
    jobs: BTreeMap<JobId, JobReferences>,
    /// The latest measurement of the blob store.
    pub(super) disk: Option<DiskUsage>,
    /// The size of the referenced blobs that cannot be released, in bytes. Too high while
    /// `is_stale`.
    committed_bytes: u64,
    /// The lists of the bundles in `committed_bytes`. One that several jobs share counts once.
    committed_bundles: BTreeSet<Hash>,
    /// The shards of which this node may hold checkpoints.
    checkpointed_shards: BTreeSet<ShardId>,
    /// Those of them that have finished, and whose remaining checkpoints are kept for a retry.
    settled_shards: BTreeSet<ShardId>,
    is_stale: bool,
}

#[derive(Debug, Default)]
struct JobReferences {
    /// The list of each held bundle, by index.
    bundles: BTreeMap<u16, Hash>,
    /// The size in bytes of each held output.
    outputs: BTreeMap<OutputKey, u64>,
    intermediate_bytes: u64,
    result_bytes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct OutputKey {
    /// Stage index and shard number.
    shard: (u16, u32),
    hash: Hash,
    is_intermediate: bool,
    checkpoint: Option<CheckpointPosition>,
}

impl OutputKey {
    const fn new(shard: ShardId, blob: &OutputBlob) -> Self {
        Self {
            shard: (shard.stage, shard.number),
            hash: blob.hash,
            is_intermediate: blob.is_intermediate,
            checkpoint: blob.checkpoint,
        }
    }

    /// The keys of a shard's outputs.
    fn range_of(shard: ShardId) -> RangeInclusive<Self> {
        let with_hash = |byte| Self {
            shard: (shard.stage, shard.number),
            hash: Hash::from_bytes([byte; 32]),
            is_intermediate: false,
            checkpoint: None,
        };
        with_hash(u8::MIN)..=with_hash(u8::MAX)
    }

    fn encode(self, job: JobId) -> Vec<u8> {
        let mut key = [&job.as_bytes()[..], self.hash.as_bytes()].concat();
        let (stage, number) = self.shard;
        key.push(match (self.checkpoint, self.is_intermediate) {
            (Some(_), _) => CHECKPOINT_TAG,
            (None, true) => INTERMEDIATE_TAG,
            (None, false) => RESULT_TAG,
        });
        key.extend(stage.to_be_bytes());
        key.extend(number.to_be_bytes());
        key.extend(self.checkpoint.iter().flat_map(codec::encode));
        key
    }
}

fn bundle_key(job: JobId, list: Hash, index: u16) -> Vec<u8> {
    let [high, low] = index.to_be_bytes();
    [
        &job.as_bytes()[..],
        list.as_bytes(),
        &[BUNDLE_TAG, high, low],
    ]
    .concat()
}

impl JobReferences {
    /// Returns whether the reference is new.
    fn insert_output(&mut self, key: OutputKey, len: u64) -> bool {
        if self.outputs.contains_key(&key) {
            return false;
        }
        self.outputs.insert(key, len);
        let total = if key.is_intermediate {
            &mut self.intermediate_bytes
        } else {
            &mut self.result_bytes
        };
        *total = total.saturating_add(len);
        true
    }

    fn held_bundles<'a>(&'a self, job: &'a LocalJobEntry) -> impl Iterator<Item = &'a BlobBundle> {
        self.bundles.keys().filter_map(|index| job.bundle(*index))
    }

    /// The size of the outputs that `release` does not include.
    fn output_bytes_after(&self, release: DataRelease) -> u64 {
        match release {
            DataRelease::Nothing => self.intermediate_bytes.saturating_add(self.result_bytes),
            DataRelease::Inputs => self.result_bytes,
            DataRelease::Results => 0,
        }
    }

    /// The size of the bundles and outputs that `release` does not include.
    fn bytes_after(&self, job: &LocalJobEntry, release: DataRelease) -> u64 {
        let kept = self
            .held_bundles(job)
            .filter(|bundle| !release.includes_bundle(bundle));
        kept.map(|bundle| bundle.bytes)
            .fold(self.output_bytes_after(release), u64::saturating_add)
    }

    fn is_empty(&self) -> bool {
        self.bundles.is_empty() && self.outputs.is_empty()
    }
}

impl BlobReferences {
    // ---- after a restart

    pub(crate) fn restore(&mut self, key: &[u8], value: &[u8]) -> Result<(), DecodeError> {
        let malformed = || DecodeError::Malformed("invalid blob reference key".into());
        let (job, rest) = key.split_first_chunk::<32>().ok_or_else(malformed)?;
        let (hash, suffix) = rest.split_first_chunk::<32>().ok_or_else(malformed)?;
        let hash = Hash::from_bytes(*hash);
        let job = JobId::from_bytes(*job);
        let references = self.jobs.entry(job).or_default();
        let mut checkpoint = None;
        let (shard, is_intermediate) = match *suffix {
            [BUNDLE_TAG, high, low] => {
                let index = u16::from_be_bytes([high, low]);
                references.bundles.insert(index, hash);
                return Ok(());
            }
            [
                tag @ (RESULT_TAG | INTERMEDIATE_TAG),
                high,
                low,
                ref number @ ..,
            ] => {
                let number = u32::from_be_bytes(number.try_into().map_err(|_| malformed())?);
                let stage = u16::from_be_bytes([high, low]);
                ((stage, number), tag == INTERMEDIATE_TAG)
            }
            [CHECKPOINT_TAG, high, low, ref rest @ ..] => {
                let (number, position) = rest.split_first_chunk().ok_or_else(malformed)?;
                let (stage, number) =
                    (u16::from_be_bytes([high, low]), u32::from_be_bytes(*number));
                checkpoint = Some(codec::decode(position, position.len())?);
                self.checkpointed_shards
                    .insert(ShardId { job, stage, number });
                ((stage, number), true)
            }
            _ => return Err(malformed()),
        };
        let key = OutputKey {
            shard,
            hash,
            is_intermediate,
            checkpoint,
        };
        references.insert_output(key, value.try_into().map_or(0, u64::from_be_bytes));
        Ok(())
    }

    /// Drops the references that outlived their job or its release, and lists this node as a holder
    /// of its bundles in case that fact was lost. Called at startup.
    pub(crate) fn reconcile(&mut self, cx: &mut NodeContext, jobs: &mut JobTable) {
        for id in self.jobs.keys().copied().collect::<Vec<_>>() {
            let Some(job) = jobs.get_mut(id) else {
                self.drop_job(cx, id);
                continue;
            };
            job.data.has_references = true;
            self.drop_released(cx, jobs, id);
            let bundles = self.bundles_of(id).collect();
            publish_holder(cx, jobs, id, bundles);
        }
    }

    // ---- adding and dropping references

    /// Records that this node holds a bundle, and tells the other nodes.
    pub(crate) fn add_bundle(
        &mut self,
        cx: &mut NodeContext,
        jobs: &mut JobTable,
        id: JobId,
        index: u16,
    ) {
        let Some(job) = jobs.get_mut(id) else { return };
        let release = job.data.state.release;
        let Some(bundle) = job.bundle(index).filter(|it| !release.includes_bundle(it)) else {
            return;
        };
        let references = self.jobs.entry(id).or_default();
        if references.bundles.insert(index, bundle.list).is_none() {
            if !cx.has_bug(PlantedBug::ForgetsHeldBundles) {
                let key = bundle_key(id, bundle.list, index);
                cx.effects
                    .persist
                    .push(StoreWrite::put(Table::Uses, key, []));
            }
            if self.committed_bundles.insert(bundle.list) {
                self.committed_bytes = self.committed_bytes.saturating_add(bundle.bytes);
            }
            self.is_stale = true;
        }
        job.data.has_references = true;
        publish_holder(cx, jobs, id, [index].into());
    }

    /// Records that this node holds the originals of a job that was just submitted to it.
    pub(crate) fn add_originals(&mut self, cx: &mut NodeContext, jobs: &mut JobTable, id: JobId) {
        let Some(job) = jobs.get(id).filter(|job| job.spec.submitter == cx.me()) else {
            return;
        };
        let originals: Vec<_> = job
            .bundles()
            .filter(|(_, bundle)| job.spec.is_bundle_on_submitter(bundle))
            .map(|(index, _)| index)
            .collect();
        for index in originals {
            self.add_bundle(cx, jobs, id, index);
        }
    }

    /// Records that this node holds outputs of a shard's tasks.
    pub(crate) fn add_outputs(
        &mut self,
        cx: &mut NodeContext,
        jobs: &mut JobTable,
        shard: ShardId,
        blobs: impl IntoIterator<Item = OutputBlob>,
    ) {
        let Some(job) = jobs.get_mut(shard.job) else {
            return;
        };
        let release = job.data.state.release;
        let blobs = blobs.into_iter();
        for blob in blobs.filter(|blob| !release.includes_output(blob.is_intermediate)) {
            let key = OutputKey::new(shard, &blob);
            if blob.checkpoint.is_some() {
                self.checkpointed_shards.insert(shard);
                self.settled_shards.remove(&shard);
            }
            let references = self.jobs.entry(shard.job).or_default();
            if references.insert_output(key, blob.len) {
                let (key, len) = (key.encode(shard.job), blob.len.to_be_bytes());
                cx.effects
                    .persist
                    .push(StoreWrite::put(Table::Uses, key, len));
                self.committed_bytes = self.committed_bytes.saturating_add(blob.len);
                self.is_stale = true;
                job.data.has_references = true;
            }
        }
    }

    /// Drops the references to a job's released blobs.
    pub(super) fn drop_released(&mut self, cx: &mut NodeContext, jobs: &mut JobTable, id: JobId) {
        let (Some(job), Some(references)) = (jobs.get_mut(id), self.jobs.get_mut(&id)) else {
            return;
        };
        self.is_stale = true;
        let release = job.data.state.release;
        if release == DataRelease::Nothing {
            return;
        }
        let is_released = |index: &u16, _: &mut Hash| {
            job.bundle(*index)
                .is_none_or(|bundle| release.includes_bundle(bundle))
        };
        let bundles = references.bundles.extract_if(.., is_released);
        let bundle_keys = bundles.map(|(index, list)| bundle_key(id, list, index));
        let outputs = references
            .outputs
            .extract_if(.., |key, _| release.includes_output(key.is_intermediate));
        let keys = bundle_keys.chain(outputs.map(|(key, _)| key.encode(id)));
        cx.effects
            .persist
            .extend(keys.map(|key| StoreWrite::remove(Table::Uses, key)));
        references.result_bytes = references.output_bytes_after(release);
        references.intermediate_bytes = 0;
        if references.is_empty() {
            self.jobs.remove(&id);
            job.data.has_references = false;
        }
    }

    pub(super) fn drop_job(&mut self, cx: &mut NodeContext, id: JobId) {
        let Some(references) = self.jobs.remove(&id) else {
            return;
        };
        let bundles = references.bundles.into_iter();
        let bundle_keys = bundles.map(|(index, list)| bundle_key(id, list, index));
        let keys = bundle_keys.chain(references.outputs.into_keys().map(|key| key.encode(id)));
        cx.effects
            .persist
            .extend(keys.map(|key| StoreWrite::remove(Table::Uses, key)));
        self.is_stale = true;
    }

    // ---- checkpoints

    /// The tasks of which this node holds checkpoints that can still become obsolete, by shard.
    pub(super) fn checkpointed_tasks(&mut self, jobs: &JobTable) -> Vec<(ShardId, BTreeSet<u32>)> {
        // A late success overrides a cancellation or a failure, even in a finished shard.
        let has_succeeded = |job: &LocalJobEntry| job.status().state() == JobState::Done;
        self.settled_shards
            .retain(|shard| jobs.get(shard.job).is_some_and(|job| !has_succeeded(job)));

        let open = self.checkpointed_shards.difference(&self.settled_shards);
        let mut held = Vec::new();
        for shard in Vec::from_iter(open.copied()) {
            let tasks: BTreeSet<u32> = self.checkpoints_of(shard).map(|it| it.task).collect();
            if tasks.is_empty() {
                self.checkpointed_shards.remove(&shard);
            } else {
                held.push((shard, tasks));
            }
        }
        held
    }

    /// Drops the references to the selected checkpoints of a shard.
    pub(super) fn drop_checkpoints(
        &mut self,
        cx: &mut NodeContext,
        shard: ShardId,
        is_obsolete: impl Fn(CheckpointPosition) -> bool,
    ) {
        let Some(references) = self.jobs.get_mut(&shard.job) else {
            return;
        };
        let is_dropped = |key: &OutputKey, _: &mut u64| key.checkpoint.is_some_and(&is_obsolete);
        for (key, len) in references
            .outputs
            .extract_if(OutputKey::range_of(shard), is_dropped)
        {
            references.intermediate_bytes = references.intermediate_bytes.saturating_sub(len);
            cx.effects
                .persist
                .push(StoreWrite::remove(Table::Uses, key.encode(shard.job)));
            cx.effects.has_released_checkpoint = true;
            self.is_stale = true;
        }
    }

    /// Keeps the remaining checkpoints of a finished shard for a retry, provided that a replica has
    /// described all of their tasks.
    pub(super) fn settle_checkpoints(
        &mut self,
        shard: ShardId,
        is_described: impl Fn(u32) -> bool,
    ) {
        if self.checkpoints_of(shard).all(|it| is_described(it.task)) {
            self.settled_shards.insert(shard);
        }
    }

    fn checkpoints_of(&self, shard: ShardId) -> impl Iterator<Item = CheckpointPosition> + '_ {
        let references = self.jobs.get(&shard.job).into_iter();
        let outputs = references.flat_map(move |it| it.outputs.range(OutputKey::range_of(shard)));
        outputs.filter_map(|(key, _)| key.checkpoint)
    }

    // ---- lookups

    pub(super) fn mark_blobs(&self, jobs: &JobTable, in_use: &mut BlobsInUse) {
        for (_, references) in self.jobs.iter().filter(|(id, _)| jobs.get(**id).is_some()) {
            in_use.held_lists.extend(references.bundles.values());
            in_use
                .blobs
                .extend(references.outputs.keys().map(|key| key.hash));
        }
    }

    pub(super) fn held_jobs(&self) -> impl Iterator<Item = JobId> + '_ {
        self.jobs.keys().copied()
    }

    pub(super) fn bundles_of(&self, job: JobId) -> impl Iterator<Item = u16> + '_ {
        let references = self.jobs.get(&job).into_iter();
        references.flat_map(|it| it.bundles.keys().copied())
    }

    /// The outputs that this node holds for a job, each with its shard.
    pub(super) fn outputs_of(&self, job: JobId) -> impl Iterator<Item = (ShardId, OutputBlob)> {
        let outputs = self.jobs.get(&job).into_iter().flat_map(|it| &it.outputs);
        outputs.map(move |(key, len)| {
            let (stage, number) = key.shard;
            let blob = OutputBlob {
                hash: key.hash,
                len: *len,
                is_intermediate: key.is_intermediate,
                checkpoint: key.checkpoint,
            };
            (ShardId { job, stage, number }, blob)
        })
    }

    pub(super) fn holds_output(&self, shard: ShardId, blob: &OutputBlob) -> bool {
        let references = self.jobs.get(&shard.job);
        references.is_some_and(|it| it.outputs.contains_key(&OutputKey::new(shard, blob)))
    }

    /// What this node holds for each job, largest first.
    pub(crate) fn usage_by_job(&self, cx: &NodeContext, jobs: &JobTable) -> Vec<JobDiskUsage> {
        let usage_of = |(id, references): (&JobId, &JobReferences)| {
            let job = jobs.get(*id)?;
            let total_bytes = references.bytes_after(job, DataRelease::Nothing);
            let result_bytes = references.bytes_after(job, DataRelease::Inputs);
            Some(JobDiskUsage {
                node: cx.me(),
                job: *id,
                input_bytes: total_bytes.saturating_sub(result_bytes),
                result_bytes,
            })
        };
        let mut usage: Vec<_> = self.jobs.iter().filter_map(usage_of).collect();
        usage.sort_by_key(|it| Reverse(it.input_bytes.saturating_add(it.result_bytes)));
        usage.truncate(DISK_USAGE_JOBS_MAX);
        usage
    }

    // ---- space

    /// The size of the referenced blobs that cannot be released, in bytes. It may be too high until
    /// [`Self::recount`] is called.
    pub(super) const fn committed_bytes(&self) -> u64 {
        self.committed_bytes
    }

    /// Whether a bundle with this list already counts towards [`Self::committed_bytes`].
    pub(super) fn is_committed(&self, list: Hash) -> bool {
        self.committed_bundles.contains(&list)
    }

    pub(super) fn recount(&mut self, cx: &NodeContext, jobs: &JobTable) {
        if !core::mem::take(&mut self.is_stale) {
            return;
        }
        self.committed_bundles.clear();
        let mut total = 0u64;
        for (id, references) in &self.jobs {
            let Some(job) = jobs.get(*id) else { continue };
            let release = job.release_max(cx);
            total = total.saturating_add(references.output_bytes_after(release));
            for bundle in references.held_bundles(job) {
                if !release.includes_bundle(bundle) && self.committed_bundles.insert(bundle.list) {
                    total = total.saturating_add(bundle.bytes);
                }
            }
        }
        self.committed_bytes = total;
    }

    /// Releases data of jobs until this node holds `bytes` less: first inputs, then results, each
    /// starting with the oldest job.
    pub(crate) fn release_space(
        &mut self,
        cx: &mut NodeContext,
        jobs: &mut JobTable,
        token: u64,
        bytes: u64,
    ) {
        let mut held: Vec<_> = self
            .held_jobs()
            .filter_map(|id| {
                jobs.get(id)
                    .map(|it| (it.spec.submitted_unix_ms, it.arrival, id))
            })
            .collect();
        held.sort_unstable();
        let mut released_bytes = 0u64;
        for release in [DataRelease::Inputs, DataRelease::Results] {
            for (.., id) in &held {
                if released_bytes < bytes {
                    let freed = self.release_job(cx, jobs, *id, release);
                    released_bytes = released_bytes.saturating_add(freed);
                }
            }
        }
        if released_bytes < bytes {
            jobs.refresh_data_of_held_jobs();
        }
        cx.effects.notify.push(ClientNotification::SpaceReleased {
            token,
            bytes: released_bytes,
        });
    }

    /// Releases a job's data if that is allowed and helps this node. Returns how many bytes this
    /// node held of it.
    fn release_job(
        &mut self,
        cx: &mut NodeContext,
        jobs: &mut JobTable,
        id: JobId,
        release: DataRelease,
    ) -> u64 {
        let (Some(job), Some(references)) = (jobs.get(id), self.jobs.get(&id)) else {
            return 0;
        };
        let held_bytes = references.bytes_after(job, DataRelease::Nothing);
        let freed_bytes = held_bytes.saturating_sub(references.bytes_after(job, release));
        if freed_bytes == 0 || job.release_max(cx) < release {
            return 0;
        }
        let facts = JobDataState {
            release,
            ..JobDataState::default()
        };
        jobs.publish_data(cx, id, facts);
        self.drop_released(cx, jobs, id);
        freed_bytes
    }
}

/// Lists this node as a holder of those of `bundles` for which the job's spec does not imply it.
fn publish_holder(
    cx: &mut NodeContext,
    jobs: &mut JobTable,
    id: JobId,
    mut bundles: BTreeSet<u16>,
) {
    let Some(job) = jobs.get(id) else { return };
    bundles.retain(|index| !job.holders_of(*index).contains(&cx.me()));
    let facts = JobDataState {
        holders: [(cx.me(), bundles)].into(),
        ..JobDataState::default()
    };
    jobs.publish_data(cx, id, facts);
}
