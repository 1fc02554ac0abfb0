//! Prepares a stage whose tasks run in a workspace.
//!
//! Successive jobs of one process usually have the same manifest, or at least the same packs. What
//! is derived from those is shared for as long as a prepared stage uses it.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use swarm_executor::{
    PackIndex, SandboxedProgram, WorkspaceDefinition, WorkspaceError, WorkspaceProgram,
};
use swarm_protocol::workspace::{
    PACK_BYTES_MAX, WORKSPACE_BLOB_BYTES_MAX, WorkspaceBlobs, WorkspaceManifest, WorkspaceTask,
};
use swarm_protocol::{Hash, LeasedTaskBatch};

use super::fetching::RequiredBlobs;
use super::{StagePrepareError, StagePreparer};
use crate::blobs::{BlobSources, PagedList, ReadListError};
use crate::blocking::blocking;

/// A workspace whose shared files are on this node.
pub(super) struct PreparedWorkspace {
    pub(super) definition: Arc<WorkspaceDefinition>,
    files: Arc<WorkspaceFiles>,
    /// By task index. Their own files are fetched for each lease.
    pub(super) tasks: PagedList<WorkspaceTask>,
}

/// A valid manifest, and where its content is.
pub(super) struct WorkspaceFiles {
    pub(super) manifest: Arc<WorkspaceManifest>,
    packs: Vec<Arc<PackIndex>>,
    /// The blobs that all tasks need.
    blobs: Vec<Hash>,
    /// The definition of the latest stage with a persistent worker.
    worker_definition: Mutex<Option<Arc<WorkspaceDefinition>>>,
}

/// The manifests and packs that prepared stages use, by their hashes.
#[derive(Default)]
pub(in crate::runner) struct WorkspaceCache {
    manifests: WeakCache<WorkspaceFiles>,
    packs: WeakCache<PackIndex>,
}

/// Finds values that are in use elsewhere.
struct WeakCache<T>(Mutex<BTreeMap<Hash, Weak<T>>>);

impl StagePreparer {
    pub(super) async fn fetch_workspace_manifest(
        &self,
        blobs: &WorkspaceBlobs,
        sources: &BlobSources,
    ) -> Result<Arc<WorkspaceFiles>, StagePrepareError> {
        if let Some(files) = self.workspaces.manifests.get(blobs.manifest) {
            return Ok(files);
        }
        let manifest: WorkspaceManifest = self
            .fetch_decoded(blobs.manifest, WORKSPACE_BLOB_BYTES_MAX, sources)
            .await?;
        // The environment creates mount points for the paths in the manifest.
        let checked = blocking(move || manifest.check().map(|()| manifest)).await;
        let manifest = checked.map_err(WorkspaceError::from)?;
        let mut packs = Vec::new();
        for hash in &manifest.packs {
            packs.push(self.fetch_pack(*hash, sources).await?);
        }
        let files = blocking(move || WorkspaceFiles::new(manifest, packs)).await;
        Ok(self.workspaces.manifests.insert(blobs.manifest, files))
    }

    pub(super) async fn prepare_workspace(
        &self,
        batch: &LeasedTaskBatch,
        blobs: &WorkspaceBlobs,
        files: Arc<WorkspaceFiles>,
        is_persistent: bool,
        sandboxed: &SandboxedProgram,
    ) -> Result<PreparedWorkspace, StagePrepareError> {
        let tasks = self.fetch_paged_list(blobs.tasks, &batch.into()).await?;
        let (shared_files, sandboxed) = (Arc::clone(&files), sandboxed.clone());
        let definition = blocking(move || match is_persistent {
            true => shared_files.worker_definition(&sandboxed),
            false => shared_files.define(WorkspaceProgram::Shell, &sandboxed),
        })
        .await?;
        let required = RequiredBlobs::from_iter(files.blobs.iter().copied());
        self.fetch_verified(required, &batch.into()).await?;
        Ok(PreparedWorkspace {
            definition,
            files,
            tasks,
        })
    }

    async fn fetch_pack(
        &self,
        hash: Hash,
        sources: &BlobSources,
    ) -> Result<Arc<PackIndex>, StagePrepareError> {
        if let Some(index) = self.workspaces.packs.get(hash) {
            return Ok(index);
        }
        let content = self
            .fetch_bytes(hash, PACK_BYTES_MAX as u64, sources)
            .await?;
        let index = blocking(move || PackIndex::read(hash, &content)).await?;
        Ok(self.workspaces.packs.insert(hash, index))
    }
}

impl PreparedWorkspace {
    /// How often the job lets a command run.
    pub(super) fn attempts_max(&self) -> u32 {
        self.files.manifest.attempts_max
    }

    /// The blobs that only this task needs.
    pub(super) fn blobs_of(&self, index: u32) -> Result<Vec<Hash>, ReadListError> {
        let task = self.task(index)?;
        let blobs = task.iter().flat_map(|task| task.blobs());
        Ok(blobs.filter(|hash| !self.files.is_packed(*hash)).collect())
    }

    pub(super) fn task(&self, index: u32) -> Result<Option<Arc<WorkspaceTask>>, ReadListError> {
        match (self.definition.program(), self.tasks.len()) {
            (WorkspaceProgram::PersistentWorker, 1) => self.tasks.get(0),
            _ => self.tasks.get(index),
        }
    }
}

impl WorkspaceFiles {
    fn new(manifest: WorkspaceManifest, packs: Vec<Arc<PackIndex>>) -> Self {
        let mut files = Self {
            manifest: Arc::new(manifest),
            packs,
            blobs: Vec::new(),
            worker_definition: Mutex::default(),
        };
        let manifest = &files.manifest;
        let unpacked = manifest.blobs().filter(|hash| !files.is_packed(*hash));
        // These are mounted, so they must be blobs even if a pack has the same content.
        let system_files = manifest.system_files.iter().map(|file| file.content.hash);
        let packs = manifest.packs.iter().copied();
        files.blobs = unpacked.chain(system_files).chain(packs).collect();
        files
    }

    fn is_packed(&self, content: Hash) -> bool {
        self.packs.iter().any(|pack| pack.contains(content))
    }

    /// Blocks.
    fn worker_definition(
        &self,
        sandboxed: &SandboxedProgram,
    ) -> Result<Arc<WorkspaceDefinition>, WorkspaceError> {
        let latest = self.worker_definition.lock().clone();
        if let Some(definition) = latest.filter(|it| it.is_valid_for(sandboxed)) {
            return Ok(definition);
        }
        let definition = self.define(WorkspaceProgram::PersistentWorker, sandboxed)?;
        *self.worker_definition.lock() = Some(Arc::clone(&definition));
        Ok(definition)
    }

    /// Blocks.
    fn define(
        &self,
        program: WorkspaceProgram,
        sandboxed: &SandboxedProgram,
    ) -> Result<Arc<WorkspaceDefinition>, WorkspaceError> {
        let manifest = WorkspaceManifest::clone(&self.manifest);
        WorkspaceDefinition::new(manifest, self.packs.clone(), program, sandboxed)
    }
}

impl<T> WeakCache<T> {
    fn get(&self, key: Hash) -> Option<Arc<T>> {
        self.0.lock().get(&key)?.upgrade()
    }

    fn insert(&self, key: Hash, value: T) -> Arc<T> {
        let value = Arc::new(value);
        let mut entries = self.0.lock();
        entries.retain(|_, entry| entry.strong_count() > 0);
        entries.insert(key, Arc::downgrade(&value));
        value
    }
}

impl<T> Default for WeakCache<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}
