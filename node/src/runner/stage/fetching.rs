//! Fetches and verifies the blobs that a stage needs.
//!
//! Invariants:
//! - A blob that is corrupt on the local disk is fetched again.
//! - A blob is guarded before it is fetched.
//!
//! See also: `blobs` transfers blobs between nodes.

use std::collections::{BTreeMap, BTreeSet};

use futures::{TryStreamExt, stream};
use serde::de::DeserializeOwned;
use swarm_protocol::reasons::DownloadContent;
use swarm_protocol::{BundleUsage, Hash, LeasedTaskBatch, NodeId, codec};
use swarm_store::BlobError;

use super::{StagePrepareError, StagePreparer};
use crate::blobs::{BlobSources, ListMemoryLimit, PagedList};
use crate::blocking::blocking;
use crate::stage_downloads::{DownloadRegistration, StageDownload};

/// Size limit for an encoded list of items or of a directory tree's files: about ten million short
/// lines.
const LIST_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Limit on concurrent shard queries for an upstream stage, and on concurrent fetches from
/// different holders.
pub(super) const CONCURRENT_REQUESTS_MAX: usize = 8;

/// A set of required blobs, each with the nodes known to have it.
#[derive(Default)]
pub(super) struct RequiredBlobs(BTreeMap<Hash, BTreeSet<NodeId>>);

impl FromIterator<Hash> for RequiredBlobs {
    fn from_iter<I: IntoIterator<Item = Hash>>(hashes: I) -> Self {
        Self(hashes.into_iter().map(|it| (it, BTreeSet::new())).collect())
    }
}

impl RequiredBlobs {
    pub(super) fn one(hash: Hash) -> Self {
        Self::from_iter([hash])
    }

    pub(super) fn add(&mut self, hash: Hash, holders: &[NodeId]) {
        self.0.entry(hash).or_default().extend(holders);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Groups the blobs by the nodes to fetch them from: their known holders first, then
    /// `sources`.
    fn group_by_holders(&self, sources: &BlobSources) -> BTreeMap<Vec<NodeId>, Vec<Hash>> {
        let mut by_holders = BTreeMap::<_, Vec<_>>::new();
        for (hash, holders) in &self.0 {
            let others = sources.nodes.iter().filter(|node| !holders.contains(node));
            by_holders
                .entry(holders.iter().chain(others).copied().collect())
                .or_default()
                .push(*hash);
        }
        by_holders
    }
}

impl StagePreparer {
    /// Fetches and decodes a whole list.
    pub(super) async fn fetch_list<T: DeserializeOwned + Send + 'static>(
        &self,
        hash: Hash,
        sources: &BlobSources,
    ) -> Result<Vec<T>, StagePrepareError> {
        self.fetch_decoded(hash, LIST_BYTES_MAX, sources).await
    }

    /// Fetches a list with an element for each task, of which this node may need only a few.
    pub(super) async fn fetch_paged_list<T: DeserializeOwned + Send + Sync + 'static>(
        &self,
        hash: Hash,
        sources: &BlobSources,
    ) -> Result<PagedList<T>, StagePrepareError> {
        self.fetch_bounded(hash, LIST_BYTES_MAX, sources).await?;
        let blobs = self.blobs.clone();
        let list = blocking(move || PagedList::open(&blobs, hash)).await?;
        self.list_memory_limit()
            .check_list(list.largest_page_bytes())?;
        Ok(list)
    }

    /// Fetches and decodes a blob of at most `bytes_max`.
    pub(super) async fn fetch_decoded<T: DeserializeOwned + Send + 'static>(
        &self,
        hash: Hash,
        bytes_max: usize,
        sources: &BlobSources,
    ) -> Result<T, StagePrepareError> {
        let len = self.fetch_bounded(hash, bytes_max, sources).await?;
        self.list_memory_limit().check_list(len)?;
        let blobs = self.blobs.clone();
        blocking(move || Ok(codec::decode(&blobs.read(hash, len)?, bytes_max)?)).await
    }

    /// Fetches and verifies a blob of at most `bytes_max`, and returns its length.
    async fn fetch_bounded(
        &self,
        hash: Hash,
        bytes_max: usize,
        sources: &BlobSources,
    ) -> Result<u64, StagePrepareError> {
        self.fetch_verified(RequiredBlobs::one(hash), sources)
            .await?;
        let (len, max) = (self.blobs.len(hash)?, bytes_max as u64);
        if len > max {
            return Err(BlobError::TooLarge { max }.into());
        }
        Ok(len)
    }

    /// A stage that exceeds this limit is left to larger nodes.
    pub(super) fn list_memory_limit(&self) -> ListMemoryLimit {
        ListMemoryLimit::for_stages(self.capacity.memory_bytes)
    }

    pub(super) async fn fetch_bytes(
        &self,
        hash: Hash,
        max: u64,
        sources: &BlobSources,
    ) -> Result<Vec<u8>, StagePrepareError> {
        self.fetch_verified(RequiredBlobs::one(hash), sources)
            .await?;
        let blobs = self.blobs.clone();
        Ok(blocking(move || blobs.read(hash, max)).await?)
    }

    /// Fetches blobs to this node and verifies them. Corrupt blobs are fetched once more.
    pub(super) async fn fetch_verified(
        &self,
        required: RequiredBlobs,
        sources: &BlobSources,
    ) -> Result<(), StagePrepareError> {
        if required.is_empty() {
            return Ok(());
        }
        self.blobs.extend_guard(required.0.keys().copied());
        self.fetch(&required, sources).await?;
        let corrupt = self.filter_corrupt(required).await;
        if corrupt.is_empty() {
            return Ok(());
        }
        self.fetch(&corrupt, sources).await?;
        let blobs = self.blobs.clone();
        Ok(blocking(move || {
            corrupt
                .0
                .keys()
                .try_for_each(|hash| blobs.verify_cached(*hash).map(drop))
        })
        .await?)
    }

    /// Keeps the inputs that all of a job's tasks share in the cache for as long as the job exists.
    pub(super) fn cache_shared_bundles(&self, batch: &LeasedTaskBatch) {
        self.cache_bundles(batch, |usage| usage == BundleUsage::Shared);
    }

    /// Like [`Self::cache_shared_bundles`], for the inputs of the leased tasks.
    pub(super) fn cache_task_bundles(&self, batch: &LeasedTaskBatch) {
        let stage = batch.lease.shard.stage;
        self.cache_bundles(batch, |usage| {
            let mut ranges = batch.tasks.iter();
            ranges.any(|(tasks, _)| usage.tasks_within(stage, *tasks).is_some())
        });
    }

    /// Fetches the lists of some bundles in the background. Without its list, garbage collection
    /// takes a bundle's blobs for unreferenced.
    fn cache_bundles(&self, batch: &LeasedTaskBatch, is_used: impl Fn(BundleUsage) -> bool) {
        let bundles = batch.spec.options.bundles.iter();
        let lists = Vec::from_iter(bundles.filter(|it| is_used(it.usage)).map(|it| it.list));
        if lists.is_empty() {
            return;
        }
        let fetch = (self.services.fetch_blobs)((lists, batch.into()));
        tokio::spawn(async move {
            if let Err(error) = fetch.await {
                tracing::debug!(%error, "failed to fetch the lists of cached inputs");
            }
        });
    }

    /// Lets users see that their tasks wait for these blobs, until the result is dropped.
    pub(super) fn list_download(
        &self,
        content: DownloadContent,
        required: &RequiredBlobs,
        total_bytes: Option<u64>,
    ) -> Option<DownloadRegistration<'_>> {
        Some(self.downloads.register(StageDownload {
            stage: self.waiting_stage?,
            content,
            hashes: required.0.keys().copied().collect(),
            total_bytes,
            blobs: self.blobs.clone(),
        }))
    }

    async fn fetch(
        &self,
        required: &RequiredBlobs,
        sources: &BlobSources,
    ) -> Result<(), StagePrepareError> {
        let _listed = self.list_download(DownloadContent::Inputs, required, None);
        let origin = sources.origin;
        let fetch_blobs = &self.services.fetch_blobs;
        let fetches = required
            .group_by_holders(sources)
            .into_iter()
            .map(|(nodes, hashes)| Ok(fetch_blobs((hashes, BlobSources { nodes, origin }))));
        let all = stream::iter(fetches)
            .try_buffer_unordered(CONCURRENT_REQUESTS_MAX)
            .try_collect::<()>();
        Ok(all.await?)
    }

    async fn filter_corrupt(&self, mut required: RequiredBlobs) -> RequiredBlobs {
        let blobs = self.blobs.clone();
        blocking(move || {
            required
                .0
                .retain(|hash, _| blobs.verify_cached(*hash).is_err());
            required
        })
        .await
    }
}
