//! Gives a job of native commands a workspace.
//!
//! A job file cannot describe one. `swarm run` has the job's options validated like those of any
//! job file, and attaches the workspace to the result. For a persistent worker, the `workspace` key
//! names one that is already stored in the swarm.

use std::collections::BTreeMap;

use serde::Serialize;
use swarm_protocol::limits::OUTPUTS_BYTES_MAX;
use swarm_protocol::workspace::{
    WORKSPACE_BLOB_BYTES_MAX, WorkspaceBlobs, WorkspaceManifest, WorkspaceTask,
};
use swarm_protocol::{
    Hash, InPlaceProof, InputStagingMode, JobFileText, PlacementConstraint, Program,
    STAGE_TASKS_MAX, StageSpec, TaskArray, TaskArrayParameter, codec,
};

use crate::blobs::{JobBlobLoader, PathWithTaskName};
use crate::error::JobFileErrorWithSpan;
use crate::parsed::JobFileTaskDefinition;
use crate::{BlobContentSource, JobReadyToSign, LIST_BYTES_MAX, LocalBlobToUpload};

/// What [`JobReadyToSign::attach_workspace`] adds to a job.
#[derive(Debug)]
pub struct WorkspaceAttachment<'a, D> {
    pub manifest: &'a WorkspaceManifest,
    /// At least one task.
    pub tasks: &'a [WorkspaceTask],
    /// For each task, the text that stands for it in listings. `None` if there is one task, which is
    /// known by the name of its stage.
    pub labels: Option<Vec<String>>,
    /// How a client delivers the results.
    pub delivery: &'a D,
    /// The blobs that the manifest and the tasks reference.
    pub files: Vec<LocalBlobToUpload>,
    /// Set if the tasks run in the user's directory itself.
    pub in_place: Option<InPlaceProof>,
}

/// Why a workspace cannot be attached to a job.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AttachWorkspaceError {
    #[error("the job has {0} tasks, but the limit is {STAGE_TASKS_MAX}")]
    TooManyTasks(usize),
    #[error("the job's {what} takes {len} bytes, but the limit is {len_max}")]
    TooLarge {
        what: &'static str,
        len: usize,
        len_max: usize,
    },
}

/// The blobs of a job, by hash.
struct JobBlobSet(BTreeMap<Hash, LocalBlobToUpload>);

impl JobReadyToSign {
    /// Makes every stage of native commands run the tasks of `workspace`, and drops the job's
    /// source text, which no longer describes it. The job must not reference blobs by hash alone.
    pub fn attach_workspace<D: Serialize>(
        mut self,
        workspace: WorkspaceAttachment<'_, D>,
    ) -> Result<Self, AttachWorkspaceError> {
        let count = u32::try_from(workspace.tasks.len())
            .ok()
            .filter(|count| *count <= STAGE_TASKS_MAX)
            .ok_or(AttachWorkspaceError::TooManyTasks(workspace.tasks.len()))?;
        let source = self.spec.source.take();
        let obsolete = [
            Some(self.spec.blobs),
            source.as_ref().and_then(JobFileText::blob),
        ];
        let kept = self.blobs.into_iter();
        let kept = kept.filter(|blob| !obsolete.contains(&Some(blob.hash)));
        let all = kept.chain(workspace.files).map(|blob| (blob.hash, blob));
        let mut blobs = JobBlobSet(all.collect());

        let len_max = WORKSPACE_BLOB_BYTES_MAX;
        let workspace_blobs = WorkspaceBlobs {
            manifest: blobs.add("directory listing", workspace.manifest, len_max)?,
            tasks: blobs.add("list of commands", &workspace.tasks, len_max)?,
            delivery: blobs.add("delivery plan", workspace.delivery, len_max)?,
        };
        // Commands are numbered from 1, like `{#}`.
        let (elements, first_index) = match workspace.labels {
            Some(labels) => {
                let items = Vec::from_iter(labels.into_iter().map(TaskArrayParameter::text));
                let list = blobs.add("list of items", &items, LIST_BYTES_MAX)?;
                (TaskArray::List(list), 1)
            }
            None => (TaskArray::One, 0),
        };
        for stage in &mut self.spec.stages {
            let Program::Process(process) = &mut stage.program else {
                continue;
            };
            process.workspace = Some(Box::new(workspace_blobs));
            if let Some(proof) = &workspace.in_place {
                process.in_place = Some(proof.clone());
                // A node without a sandbox advertises no commands.
                let has_shell = PlacementConstraint::has_command(process.command.as_str());
                let required = &mut stage.options.placement.require;
                required.retain(|constraint| *constraint != has_shell);
                required.push(PlacementConstraint::can_run_in_place());
            }
            stage.elements = elements.clone();
            stage.options.first_index = first_index;
            stage.count = count;
            stage.shard_tasks = StageSpec::shard_tasks_for(count, 1);
            stage.outputs.clear();
            stage.limits.stdout_bytes_max = OUTPUTS_BYTES_MAX;
        }
        let hashes: Vec<Hash> = blobs.0.keys().copied().collect();
        self.spec.blobs = blobs.add("list of files", &hashes, LIST_BYTES_MAX)?;
        self.blobs = blobs.0.into_values().collect();
        Ok(self)
    }
}

impl JobBlobSet {
    /// Encodes a value and adds it as a blob of at most `len_max` bytes.
    fn add(
        &mut self,
        what: &'static str,
        value: &impl Serialize,
        len_max: usize,
    ) -> Result<Hash, AttachWorkspaceError> {
        let bytes = codec::encode(value);
        let len = bytes.len();
        if len > len_max {
            return Err(AttachWorkspaceError::TooLarge { what, len, len_max });
        }
        let hash = Hash::of(&bytes);
        let blob = LocalBlobToUpload {
            hash,
            len: len as u64,
            location: BlobContentSource::Memory(bytes),
        };
        self.0.insert(hash, blob);
        Ok(hash)
    }
}

/// Validates the `workspace` key, and adds it to the task's program.
pub(super) fn apply_prebuilt(
    task: &mut JobFileTaskDefinition,
    blobs: &mut JobBlobLoader<'_>,
) -> Result<(), JobFileErrorWithSpan> {
    let (Some(key), Program::Process(process)) = (&task.workspace, &mut task.spec.program) else {
        return Ok(());
    };
    if !task.persistent.value {
        return Err(key.error("`workspace` requires `persistent = true`"));
    }
    let mut modes = task.inputs.values().map(|input| &input.value.workdir);
    if let Some(mode) = modes.find(|mode| mode.value != InputStagingMode::Absent) {
        return Err(mode.error("`workdir` cannot be combined with `workspace`"));
    }
    let workspace = &key.value;
    let (Some(manifest), Some(tasks)) = (workspace.manifest, workspace.tasks) else {
        return Ok(());
    };
    if let Some(path) = &workspace.blob_list {
        let task = &task.name.value;
        for line in blobs.read_lines(PathWithTaskName { path, task })? {
            let path = &path.with_value(line);
            blobs.add_reference(PathWithTaskName { path, task })?;
        }
    }
    for hash in workspace.blobs.iter().chain([&manifest, &tasks]) {
        blobs.add_stored(*hash);
    }
    process.workspace = Some(Box::new(WorkspaceBlobs {
        manifest,
        tasks,
        // The submitter delivers the results by itself, so there is no plan.
        delivery: Hash::of(b""),
    }));
    Ok(())
}
