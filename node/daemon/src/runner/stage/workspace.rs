//! Prepares a stage whose tasks are the command lines of `swarm run`.

use std::sync::Arc;

use swarm_executor::{SandboxedProgram, WorkspaceDefinition, WorkspaceError};
use swarm_protocol::workspace::{
    WORKSPACE_BLOB_BYTES_MAX, WorkspaceBlobs, WorkspaceManifest, WorkspaceTask,
};
use swarm_protocol::{LeasedTaskBatch, codec};

use super::fetching::RequiredBlobs;
use super::{StagePrepareError, StagePreparer};
use crate::blobs::BlobSources;
use crate::blocking::blocking;

/// A workspace whose shared files are on this node.
pub(super) struct PreparedWorkspace {
    pub(super) definition: Arc<WorkspaceDefinition>,
    /// By task index. Their own files are fetched for each lease.
    pub(super) tasks: Vec<Arc<WorkspaceTask>>,
}

impl StagePreparer {
    pub(super) async fn fetch_workspace_manifest(
        &self,
        blobs: &WorkspaceBlobs,
        sources: &BlobSources,
    ) -> Result<Arc<WorkspaceManifest>, StagePrepareError> {
        let bytes_max = WORKSPACE_BLOB_BYTES_MAX;
        let encoded = self
            .fetch_bytes(blobs.manifest, bytes_max as u64, sources)
            .await?;
        blocking(move || {
            let manifest: WorkspaceManifest = codec::decode(&encoded, bytes_max)?;
            // The environment creates mount points for the paths in the manifest.
            manifest.check().map_err(WorkspaceError::from)?;
            Ok(Arc::new(manifest))
        })
        .await
    }

    pub(super) async fn prepare_workspace(
        &self,
        batch: &LeasedTaskBatch,
        blobs: &WorkspaceBlobs,
        manifest: WorkspaceManifest,
        shell: &SandboxedProgram,
    ) -> Result<PreparedWorkspace, StagePrepareError> {
        let tasks = self
            .fetch_list::<WorkspaceTask>(blobs.tasks, &batch.into())
            .await?;
        let shell = shell.clone();
        let definition = blocking(move || WorkspaceDefinition::new(manifest, &shell)).await?;
        // A node that has the job's blob list protects the listed blobs from garbage collection,
        // which matters because each new sandbox reads them again.
        let mut required = RequiredBlobs::one(batch.spec.blobs);
        let shared_files = definition.manifest().blobs();
        shared_files.for_each(|hash| required.add(hash, &[]));
        self.fetch_verified(required, &batch.into()).await?;
        Ok(PreparedWorkspace {
            definition,
            tasks: tasks.into_iter().map(Arc::new).collect(),
        })
    }

    /// Fetches the files that only the leased tasks need.
    pub(super) async fn fetch_workspace_files(
        &self,
        workspace: &PreparedWorkspace,
        batch: &LeasedTaskBatch,
    ) -> Result<(), StagePrepareError> {
        let indexes = batch.tasks.iter().flat_map(|(range, _)| range.indexes());
        let mut required = RequiredBlobs::default();
        for task in indexes.filter_map(|index| workspace.tasks.get(index as usize)) {
            task.blobs().for_each(|hash| required.add(hash, &[]));
        }
        self.fetch_verified(required, &batch.into()).await
    }
}
