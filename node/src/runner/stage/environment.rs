//! Prepares the environment that a job ships: chooses its variant, and fetches and unpacks the
//! layers that this node does not have yet.
//!
//! Invariant: the variant is chosen by what is installed, not by what the node advertises.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use swarm_executor::SandboxedProgram;
use swarm_layers::{DiskQuota, UnpackedLayer, system_fingerprint};
use swarm_protocol::reasons::DownloadContent;
use swarm_protocol::workspace::WorkspaceManifest;
use swarm_protocol::{
    BlobRef, ENVIRONMENT_MANIFEST_BYTES_MAX, Environment, EnvironmentManifest, EnvironmentTarget,
    Event, ExecutableName, Hash, codec,
};
use swarm_store::{BlobError, BlobStore, DiskReservation};
use tokio::sync::mpsc;

use super::{StagePrepareError, StagePreparer};
use crate::blobs::BlobSources;
use crate::blocking::blocking;

/// How long a fingerprint is trusted. Computing it takes longer than a small job.
const FINGERPRINT_TTL: Duration = Duration::from_secs(2);
/// Smaller archives are fetched in groups of this size, which share their requests and syncs.
const GROUP_BYTES_MIN: u64 = 16 << 20;
/// How many groups are fetched at once. More would delay the unpacking of the first.
const CONCURRENT_GROUPS_MAX: usize = 2;

/// What the node knows and advertises about its installed software.
#[derive(Default)]
pub(in crate::runner) struct SystemFingerprintState {
    /// The latest fingerprint, and when it was computed.
    latest: Option<(String, Instant)>,
    announced: String,
    pins: AdvertisedSystemPin,
}

/// Keeps the node from advertising a new fingerprint while it exists.
///
/// Otherwise a package upgrade would strand a running stage that was built only for the old
/// software. Such a stage continues on the upgraded system, as a local run would.
#[derive(Clone, Default)]
pub(super) struct AdvertisedSystemPin(Arc<()>);

/// Charges unpacked layers against the blob store's disk budget.
#[derive(Debug)]
pub(in crate::runner) struct LayerDiskQuota(DiskReservation);

/// Why layers cannot be charged against the disk budget.
#[derive(Debug, thiserror::Error)]
#[error("it exceeds this node's disk budget (swarm start --disk)")]
struct DiskBudgetExceeded(#[source] BlobError);

/// Tells a blocking thread that the future which started it was dropped.
#[derive(Default)]
struct CancelOnDrop(Arc<AtomicBool>);

impl StagePreparer {
    /// Puts `program` into the variant of `environment` that fits this node.
    pub(super) async fn prepare_environment(
        &self,
        program: SandboxedProgram,
        environment: &Environment,
        workspace: Option<Arc<WorkspaceManifest>>,
        sources: &BlobSources,
    ) -> Result<SandboxedProgram, StagePrepareError> {
        let manifest = self.choose_variant(environment).await?;
        let bytes_max = ENVIRONMENT_MANIFEST_BYTES_MAX;
        let encoded = self
            .fetch_bytes(manifest, bytes_max as u64, sources)
            .await?;
        let manifest: EnvironmentManifest =
            blocking(move || codec::decode(&encoded, bytes_max)).await?;
        manifest.check()?;
        // Once they are unpacked, the archives are only a cache.
        let unpacker = self.with_guard(&self.blobs.guard([]));
        let layers = unpacker.unpack_layers(&manifest, sources).await?;
        let cache = Arc::clone(&self.layers);
        let merge =
            move || program.with_environment(manifest, &layers, &cache, workspace.as_deref());
        Ok(blocking(merge).await?)
    }

    /// Returns the fingerprint of the node's installed software, and announces it if it has changed.
    pub(in crate::runner) async fn refresh_system_fingerprint(&self) -> String {
        let mut state = self.system.lock().await;
        let fingerprint = blocking(system_fingerprint).await;
        state.latest = Some((fingerprint.clone(), Instant::now()));
        let is_pinned = Arc::strong_count(&state.pins.0) > 1;
        if state.announced != fingerprint && !is_pinned {
            let fingerprint = fingerprint.clone();
            state.announced.clone_from(&fingerprint);
            (self.services.send_event)(Event::SystemChanged { fingerprint }).await;
        }
        fingerprint
    }

    /// Pins the advertised fingerprint if the environment has no variant for other software.
    pub(super) async fn pin_system(
        &self,
        environment: &Environment,
    ) -> Option<AdvertisedSystemPin> {
        let has_only_reference =
            environment.variants.len() == 1 && environment.reference_target().is_some();
        let state = self.system.lock().await;
        has_only_reference.then(|| state.pins.clone())
    }

    /// Returns a fingerprint that is at most [`FINGERPRINT_TTL`] old.
    async fn recent_system_fingerprint(&self) -> String {
        let latest = self.system.lock().await.latest.clone();
        match latest.filter(|(_, computed_at)| computed_at.elapsed() < FINGERPRINT_TTL) {
            Some((fingerprint, _)) => fingerprint,
            None => self.refresh_system_fingerprint().await,
        }
    }

    /// Returns the manifest of the first variant whose target this node matches.
    async fn choose_variant(&self, environment: &Environment) -> Result<Hash, StagePrepareError> {
        let chosen = self.first_matching_variant(environment).await;
        if chosen.is_ok() || environment.reference_target().is_none() {
            return chosen;
        }
        // The user may just have installed a program. While another variant fits, an outdated
        // fingerprint only costs its transfer.
        self.refresh_system_fingerprint().await;
        self.first_matching_variant(environment).await
    }

    async fn first_matching_variant(
        &self,
        environment: &Environment,
    ) -> Result<Hash, StagePrepareError> {
        let mut mismatch = StagePrepareError::NoEnvironmentVariant;
        for variant in &environment.variants {
            let is_match = match &variant.target {
                EnvironmentTarget::System(fingerprint) => {
                    self.recent_system_fingerprint().await == *fingerprint
                }
                EnvironmentTarget::Arch(arch) => arch == std::env::consts::ARCH,
                EnvironmentTarget::Installed(programs) => {
                    let probed = self.probe_programs(programs).await;
                    probed.map_err(|error| mismatch = error).is_ok()
                }
            };
            if is_match {
                return Ok(variant.manifest);
            }
        }
        Err(mismatch)
    }

    /// Checks that programs are installed, and announces their versions, which clients compare with
    /// their own.
    async fn probe_programs(
        &self,
        names: &BTreeSet<ExecutableName>,
    ) -> Result<(), StagePrepareError> {
        let mut programs = Vec::new();
        for name in names.iter().map(ExecutableName::as_str) {
            match self.commands.get(name, false) {
                Some(program) => programs.push((name, program)),
                None => return Err(self.report_missing_program(name).await),
            }
        }
        for (name, program) in programs {
            self.announce_version(name, program).await;
        }
        Ok(())
    }

    async fn unpack_layers(
        &self,
        manifest: &EnvironmentManifest,
        sources: &BlobSources,
    ) -> Result<Vec<Arc<UnpackedLayer>>, StagePrepareError> {
        let hashes = Vec::from_iter(manifest.layers.iter().map(|layer| layer.hash));
        let (cache, wanted) = (Arc::clone(&self.layers), hashes.clone());
        // These references keep the cached layers from being evicted while the others are fetched.
        let cached: Vec<_> =
            blocking(move || wanted.into_iter().filter_map(|it| cache.get(it)).collect()).await;
        let mut layers = BTreeMap::from_iter(cached.into_iter().map(|it| (it.hash(), it)));
        let mut missing = manifest.layers.clone();
        missing.retain(|archive| !layers.contains_key(&archive.hash));
        if !missing.is_empty() {
            let unpacked = self.fetch_and_unpack(missing, sources).await?;
            layers.extend(unpacked.into_iter().map(|it| (it.hash(), it)));
        }
        Ok(hashes.iter().map(|it| Arc::clone(&layers[it])).collect())
    }

    /// Unpacks the archives that have arrived while the others are fetched.
    async fn fetch_and_unpack(
        &self,
        archives: Vec<BlobRef>,
        sources: &BlobSources,
    ) -> Result<Vec<Arc<UnpackedLayer>>, StagePrepareError> {
        let required = archives.iter().map(|it| it.hash).collect();
        let total_bytes = archives
            .iter()
            .map(|it| it.len)
            .fold(0, u64::saturating_add);
        self.blobs
            .check_capacity(total_bytes)
            .map_err(BlobError::from)?;
        let _listed = self.list_download(DownloadContent::Software, &required, Some(total_bytes));
        let (sender, mut arrivals) = mpsc::unbounded_channel();
        let fetch = |group: Vec<Hash>| {
            let sender = sender.clone();
            async move {
                let required = group.iter().copied().collect();
                self.fetch_verified(required, sources).await?;
                let _unpacking_has_failed = sender.send(group);
                Ok::<_, StagePrepareError>(())
            }
        };
        let fetches = Vec::from_iter(group_archives(archives).into_iter().map(fetch));
        drop(sender);
        let fetch_all = stream::iter(fetches).buffer_unordered(CONCURRENT_GROUPS_MAX);
        let unpack_all = async {
            let (mut layers, mut arrived) = (Vec::new(), Vec::new());
            while arrivals.recv_many(&mut arrived, usize::MAX).await > 0 {
                layers.extend(self.unpack(std::mem::take(&mut arrived).concat()).await?);
            }
            Ok(layers)
        };
        let ((), layers) = tokio::try_join!(fetch_all.try_collect(), unpack_all)?;
        Ok(layers)
    }

    async fn unpack(
        &self,
        hashes: Vec<Hash>,
    ) -> Result<Vec<Arc<UnpackedLayer>>, StagePrepareError> {
        let archives = Vec::from_iter(hashes.into_iter().map(|it| (it, self.blobs.path(it))));
        let cache = Arc::clone(&self.layers);
        let guard = CancelOnDrop::default();
        let is_cancelled = Arc::clone(&guard.0);
        let unpack = move || cache.unpack(&archives, &|| is_cancelled.load(Ordering::Relaxed));
        Ok(blocking(unpack).await?)
    }
}

/// Puts the largest first, since one thread unpacks each while the rest arrive.
fn group_archives(mut archives: Vec<BlobRef>) -> Vec<Vec<Hash>> {
    archives.sort_by_key(|it| Reverse(it.len));
    let mut group_bytes = 0_u64;
    let groups = archives.split_inclusive(|archive| {
        group_bytes = group_bytes.saturating_add(archive.len);
        let is_full = group_bytes >= GROUP_BYTES_MIN;
        if is_full {
            group_bytes = 0;
        }
        is_full
    });
    let hashes = |group: &[BlobRef]| group.iter().map(|it| it.hash).collect();
    groups.map(hashes).collect()
}

impl LayerDiskQuota {
    pub(in crate::runner) const fn new(blobs: BlobStore) -> Self {
        Self(DiskReservation::new(blobs))
    }
}

impl DiskQuota for LayerDiskQuota {
    fn grow_to(&mut self, bytes: u64) -> Result<(), Box<dyn Error + Send + Sync>> {
        Ok(self.0.grow_to(bytes).map_err(DiskBudgetExceeded)?)
    }
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
