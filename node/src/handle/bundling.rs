//! Splits a new job's blobs into those that are stored with its record, and bundles that are placed
//! on other nodes individually.
//!
//! A job's software and its data are bundled separately, and only if they are large. Small files
//! stay with the job if they are small in total. Jobs with the same environment and large files,
//! but different small arguments, therefore have identical bundles.
//!
//! Invariants:
//! - Every blob in `spec.blobs` is on this node when the job is signed.
//! - A bundled blob is on this node or on one of its bundle's sources. It is never downloaded here.
//! - Bundles that a client put in the spec are discarded.
//!
//! See also: `blob_usage` finds the users of each blob, and `swarm_protocol::plan_bundles` groups
//! the blobs.

use std::collections::{BTreeMap, BTreeSet};

use swarm_protocol::{
    BUNDLES_MAX, BlobRef, BundleInput, BundleUsage, Hash, JobSpec, NodeId, PlannedBundle,
    UNBUNDLED_BYTES_MAX, codec, plan_bundles,
};
use swarm_store::{BlobError, BlobGuard, BlobStore};

use super::blob_usage::{TaskBlobUsage, decode, metadata_blobs, software_blobs};
use crate::blobs::BLOB_LIST_BYTES_MAX;
use crate::blobs::collector::BlobGarbageCollector;
use crate::blocking::blocking;
use crate::handle::{NodeHandle, UserRequestError};

/// Keeps the blobs of a submission on this node until it is dropped, and then ends the protection
/// of the client's uploads. By then the core references them, or has refused the job.
pub(super) struct SubmissionBlobGuard {
    blobs: BlobGuard,
    uploads: Vec<Hash>,
    collector: BlobGarbageCollector,
}

/// The blobs of a job that retries another.
#[derive(Debug, Default)]
pub(super) struct RetriedJobBlobs {
    /// The metadata and the inputs. The files of individual tasks may be missing from it.
    pub(super) listed: BTreeSet<Hash>,
    /// The blobs of the reused results.
    pub(super) reused: BTreeSet<Hash>,
    /// Nodes that may have the blobs.
    pub(super) sources: BTreeSet<NodeId>,
}

/// The length of each blob, and the nodes that have it unless this one does.
#[derive(Default)]
struct BlobLocations(BTreeMap<Hash, (u64, Vec<NodeId>)>);

/// A job's blobs by their purpose. Only `reused` may overlap the others.
struct ClassifiedJobBlobs {
    metadata: BTreeSet<Hash>,
    software: BTreeSet<Hash>,
    data: BTreeSet<Hash>,
    reused: BTreeSet<Hash>,
}

impl SubmissionBlobGuard {
    pub(super) fn new(node: &NodeHandle) -> Self {
        Self {
            blobs: node.blobs.guard([]),
            uploads: Vec::new(),
            collector: node.collector.clone(),
        }
    }

    /// Adds blobs that were uploaded for this submission.
    pub(super) fn add_uploads(&mut self, hashes: impl IntoIterator<Item = Hash>) {
        let known = self.uploads.len();
        self.uploads.extend(hashes);
        self.blobs.add(self.uploads[known..].iter().copied());
    }
}

impl Drop for SubmissionBlobGuard {
    fn drop(&mut self) {
        self.collector.on_submitted(&self.uploads);
    }
}

impl NodeHandle {
    /// Bundles the blobs of a job whose `spec.blobs` lists all of them.
    pub(super) async fn bundle_new_job(
        &self,
        spec: &mut JobSpec,
        guard: &mut SubmissionBlobGuard,
    ) -> Result<(), UserRequestError> {
        spec.options.bundles.clear();
        guard.add_uploads([spec.blobs]);
        let blob_guard = guard.blobs.clone();
        let (store, list, limit) = (self.blobs.clone(), spec.blobs, self.list_memory_limit);
        let local = blocking(move || {
            let listed: Vec<Hash> = decode(&store, list, BLOB_LIST_BYTES_MAX, limit)?;
            blob_guard.add(listed.iter().copied());
            let locations = BlobLocations::measure(&store, listed.iter().copied())?;
            Ok((listed, locations))
        });
        let (listed, locations) = match local.await {
            Err(UserRequestError::Blob(BlobError::Missing { .. } | BlobError::Corrupt { .. })) => {
                let listed = self.decode_blob(list, &[], BLOB_LIST_BYTES_MAX).await?;
                (listed, BlobLocations::default())
            }
            local => local?,
        };
        guard.add_uploads(listed.iter().copied());
        if locations.are_small(&listed) {
            self.fetcher.cache_list(list, &listed);
            return Ok(());
        }
        let blobs = self
            .classify(spec, listed.into_iter().collect(), &[])
            .await?;
        self.bundle(spec, blobs, None, locations, &[], guard).await
    }

    /// Bundles the blobs of a job that retries another, and sets `spec.blobs`.
    pub(super) async fn bundle_retried_job(
        &self,
        spec: &mut JobSpec,
        retried: RetriedJobBlobs,
        guard: &SubmissionBlobGuard,
    ) -> Result<(), UserRequestError> {
        guard.blobs.add(retried.listed.iter().copied());
        let sources = Vec::from_iter(retried.sources);
        let mut blobs = self.classify(spec, retried.listed, &sources).await?;
        let usage = self.read_task_usage(spec).await?;
        blobs.data.retain(|hash| !usage.is_unneeded(*hash));
        let is_data =
            |hash: &Hash| !(blobs.metadata.contains(hash) || blobs.software.contains(hash));
        blobs.data.extend(usage.needed_blobs().filter(is_data));
        blobs.reused = retried.reused;
        let locations = BlobLocations::default();
        self.bundle(spec, blobs, Some(usage), locations, &sources, guard)
            .await
    }

    /// Fetches the job's metadata, and sorts the listed blobs by their purpose.
    async fn classify(
        &self,
        spec: &JobSpec,
        mut listed: BTreeSet<Hash>,
        sources: &[NodeId],
    ) -> Result<ClassifiedJobBlobs, UserRequestError> {
        let metadata = &metadata_blobs(spec) & &listed;
        let wanted = metadata.iter().copied().collect();
        self.fetcher.ensure(wanted, sources).await?;
        let (store, spec, limit) = (self.blobs.clone(), spec.clone(), self.list_memory_limit);
        let software = &blocking(move || software_blobs(&store, &spec, limit)).await? - &metadata;
        listed.retain(|hash| !(metadata.contains(hash) || software.contains(hash)));
        Ok(ClassifiedJobBlobs {
            metadata,
            software,
            data: listed,
            reused: BTreeSet::new(),
        })
    }

    async fn read_task_usage(&self, spec: &JobSpec) -> Result<TaskBlobUsage, UserRequestError> {
        let (store, spec, limit) = (self.blobs.clone(), spec.clone(), self.list_memory_limit);
        blocking(move || TaskBlobUsage::read(&store, &spec, limit)).await
    }

    async fn bundle(
        &self,
        spec: &mut JobSpec,
        blobs: ClassifiedJobBlobs,
        usage: Option<TaskBlobUsage>,
        mut locations: BlobLocations,
        sources: &[NodeId],
        guard: &SubmissionBlobGuard,
    ) -> Result<(), UserRequestError> {
        let ClassifiedJobBlobs {
            metadata: mut unbundled,
            software,
            data,
            reused,
        } = blobs;
        let all = software.iter().chain(&data).chain(&reused).copied();
        guard.blobs.add(all.clone());
        self.locate(&mut locations, all.collect(), sources).await?;

        let is_large = |hash: &Hash| !locations.are_small([hash]);
        let (mut large_data, mut small_data): (BTreeSet<_>, BTreeSet<_>) =
            data.into_iter().partition(is_large);
        if !locations.are_small(&small_data) {
            large_data.append(&mut small_data);
        }
        unbundled.append(&mut small_data);
        let usage = match usage {
            Some(usage) => usage,
            None if large_data.is_empty() => TaskBlobUsage::default(),
            None => self.read_task_usage(spec).await?,
        };
        let data_input = |hash| locations.input(hash, usage.usage_of(hash));
        let mut groups = vec![large_data.into_iter().map(data_input).collect()];
        for (blobs, usage) in [
            (software, BundleUsage::Shared),
            (reused, BundleUsage::ReusedResults),
        ] {
            if locations.are_small(&blobs) {
                unbundled.extend(blobs);
            } else {
                groups.push(
                    blobs
                        .into_iter()
                        .map(|hash| locations.input(hash, usage))
                        .collect(),
                );
            }
        }

        let (remote, holders) = locations.remote(&unbundled);
        if !remote.is_empty() {
            self.fetcher.ensure(remote, &holders).await?;
        }
        self.store_lists(spec, groups, unbundled, guard).await
    }

    /// Adds the blobs that are not in `locations` yet. Fails if no reachable node has one of them.
    async fn locate(
        &self,
        locations: &mut BlobLocations,
        mut hashes: Vec<Hash>,
        sources: &[NodeId],
    ) -> Result<(), UserRequestError> {
        hashes.retain(|hash| !locations.0.contains_key(hash));
        if hashes.is_empty() {
            return Ok(());
        }
        let me = self.node();
        for (blob, mut holders) in self.fetcher.locate(hashes, sources).await? {
            if holders.contains(&me) {
                holders.clear();
            }
            locations.0.insert(blob.hash, (blob.len, holders));
        }
        Ok(())
    }

    /// Bundles the `groups`, stores their lists and the job's own, and updates the spec.
    async fn store_lists(
        &self,
        spec: &mut JobSpec,
        groups: Vec<Vec<BundleInput>>,
        mut unbundled: BTreeSet<Hash>,
        guard: &SubmissionBlobGuard,
    ) -> Result<(), UserRequestError> {
        let store = self.blobs.with_guard(&guard.blobs);
        let stored = blocking(move || {
            let encode = |planned: PlannedBundle| {
                let list = codec::encode(&planned.blobs);
                (planned.with_list(Hash::of(&list)), list)
            };
            let (bundles, mut lists): (Vec<_>, Vec<_>) =
                plan_groups(groups).into_iter().map(encode).unzip();
            unbundled.extend(bundles.iter().map(|bundle| bundle.list));
            let listed = Vec::from_iter(unbundled);
            let job_list = codec::encode(&listed);
            let job_list_hash = Hash::of(&job_list);
            lists.push(job_list);
            // Storing a blob again would sync its directory, once for each bundle of an environment.
            lists.retain(|list| !store.claim(Hash::of(list)));
            store.put_all(lists.iter().map(Vec::as_slice))?;
            Ok::<_, BlobError>((bundles, job_list_hash, listed))
        });
        let (bundles, list, listed) = stored.await?;
        self.fetcher.cache_list(list, &listed);
        (spec.options.bundles, spec.blobs) = (bundles, list);
        Ok(())
    }
}

/// Keeps the groups in separate bundles, unless that takes too many. Each group must be empty, or
/// too large to stay with the job.
fn plan_groups(groups: Vec<Vec<BundleInput>>) -> Vec<PlannedBundle> {
    let separate: Vec<_> = groups.iter().cloned().flat_map(plan_bundles).collect();
    if separate.len() <= BUNDLES_MAX {
        return separate;
    }
    plan_bundles(groups.concat())
}

impl BlobLocations {
    /// Finds those of the blobs that are on this node. Blocks.
    fn measure(store: &BlobStore, hashes: impl Iterator<Item = Hash>) -> Result<Self, BlobError> {
        let mut found = BTreeMap::new();
        for hash in hashes {
            match store.len(hash) {
                Ok(len) => _ = found.insert(hash, (len, Vec::new())),
                Err(BlobError::Missing { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(Self(found))
    }

    /// Whether all these blobs were found, and together are small enough to stay with the job.
    fn are_small<'a>(&self, hashes: impl IntoIterator<Item = &'a Hash>) -> bool {
        let add = |total: u64, hash| total.checked_add(self.0.get(hash)?.0);
        let total = hashes.into_iter().try_fold(0, add);
        total.is_some_and(|total| total < UNBUNDLED_BYTES_MAX)
    }

    fn input(&self, hash: Hash, usage: BundleUsage) -> BundleInput {
        let (len, sources) = self.0.get(&hash).cloned().unwrap_or_default();
        BundleInput {
            blob: BlobRef { hash, len },
            usage,
            sources,
        }
    }

    /// Returns those of the blobs that are only on other nodes, and these nodes.
    fn remote(&self, hashes: &BTreeSet<Hash>) -> (Vec<Hash>, Vec<NodeId>) {
        let mut remote = Vec::new();
        let mut nodes = BTreeSet::new();
        for (hash, (_, holders)) in &self.0 {
            if !holders.is_empty() && hashes.contains(hash) {
                remote.push(*hash);
                nodes.extend(holders);
            }
        }
        (remote, nodes.into_iter().collect())
    }
}
