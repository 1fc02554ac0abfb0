//! Captures one workspace after another for a process that submits function calls.
//!
//! Invariant: the result is what a first capture would give, apart from its packs and the times of
//! unlisted directories. While nothing changes, it costs one `lstat` for each path.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::Arc;

use swarm_protocol::workspace::{DirectoryListing, EntryKind, WorkspaceManifest, WorkspaceTask};
use swarm_protocol::{Hash, codec};

use super::packing::PackSet;
use super::plan::WorkspacePlanner;
use super::stamps::{HashCache, ObservedPaths, StampPolicy};
use super::{
    CaptureError, CaptureProgress, CaptureRequest, CapturedBlob, CapturedEnvironment,
    CommandToCapture, EnvironmentError, EnvironmentRequest, PathValue, SoftwareSource,
    WithheldReason, WorkspaceAdjustments, capture_with_cache,
};
use super::{InPlaceCaptureError, capture_in_place};

/// The state of the calling process, and the options of its job.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CallerContext {
    /// An absolute path.
    pub working_directory: PathBuf,
    pub variables: Vec<(OsString, OsString)>,
    /// The file mode creation mask, if it may differ from this process's.
    pub umask: Option<u32>,
    /// The strings that all tasks have.
    pub common_values: BTreeSet<PathValue>,
    /// See [`CaptureRequest::includes`].
    pub includes: Vec<PathBuf>,
    /// See [`CaptureRequest::excludes`].
    pub excludes: Vec<String>,
    /// The shared directories that the job uses.
    pub shared_directories: Vec<PathBuf>,
    /// Whether the calls may use the network.
    pub has_network: bool,
    /// Whether later jobs may reuse the results.
    pub reuse: bool,
    /// Whether the calls stand for a new process pool.
    pub is_new_pool: bool,
    /// See [`CaptureRequest::adjustments`].
    pub adjustments: WorkspaceAdjustments,
}

/// A workspace for a persistent worker.
#[derive(Debug)]
pub struct CallWorkspace {
    pub manifest: Arc<WorkspaceManifest>,
    /// The hash of the encoded manifest.
    pub manifest_hash: Hash,
    /// The manifest, and the blobs that it and the tasks reference.
    pub blobs: Vec<Arc<CapturedBlob>>,
    /// The search directories that tasks must not list.
    pub partial_search_directories: Vec<OsString>,
    /// The variables that tasks lack.
    pub withheld: BTreeMap<String, WithheldReason>,
    /// Messages for the user, without the `warning:` prefix.
    pub warnings: Vec<String>,
}

/// Why the workspace of some calls cannot be captured.
#[derive(Debug, thiserror::Error)]
pub enum CallCaptureError {
    #[error(transparent)]
    Environment(#[from] EnvironmentError),
    #[error(transparent)]
    Files(#[from] CaptureError),
    #[error(transparent)]
    InPlace(#[from] InPlaceCaptureError),
}

/// Remembers earlier captures, in order to make the next one cheap.
pub struct CaptureSession {
    caller_pid: u32,
    hashes: HashCache,
    packs: PackSet,
    latest: Option<LatestCapture>,
}

/// The relevant strings of one task.
type TaskValues = BTreeSet<PathValue>;

struct LatestCapture {
    context: CallerContext,
    environment: CapturedEnvironment,
    tasks: BTreeMap<TaskValues, WorkspaceTask>,
    /// `None` if a change could go unnoticed.
    observed: Option<ObservedPaths>,
    workspace: Arc<CallWorkspace>,
}

impl CaptureSession {
    /// Starts a session for the process with this id.
    pub fn new(caller_pid: u32) -> Self {
        Self {
            caller_pid,
            hashes: HashCache::default(),
            packs: PackSet::default(),
            latest: None,
        }
    }

    /// Captures the workspace for tasks with these strings, of which there is at least one. Returns
    /// it with the list of tasks, which has a single element if they are all alike. Blocks.
    ///
    /// # Errors
    ///
    /// If a variable or a named file cannot be sent.
    pub fn capture(
        &mut self,
        mut context: CallerContext,
        mut tasks: Vec<BTreeSet<PathValue>>,
        on_progress: &dyn Fn(CaptureProgress),
    ) -> Result<(Arc<CallWorkspace>, Vec<WorkspaceTask>), CallCaptureError> {
        for values in tasks.iter_mut().chain([&mut context.common_values]) {
            values.retain(|value| value.is_relevant(&context.working_directory));
        }
        let distinct = BTreeSet::from_iter(&tasks);
        let latest = match self.latest.take() {
            Some(latest) if latest.is_valid_for(&context, &distinct) => latest,
            outdated => {
                let environment = match outdated.filter(|it| it.has_environment_of(&context)) {
                    Some(outdated) => outdated.environment,
                    None => capture_environment(&context)?,
                };
                self.capture_files(context, environment, &distinct, on_progress)?
            }
        };
        let count = if distinct.len() == 1 { 1 } else { tasks.len() };
        let tasks = tasks[..count].iter().map(|it| latest.tasks[it].clone());
        let captured = (Arc::clone(&latest.workspace), tasks.collect());
        self.latest = Some(latest);
        Ok(captured)
    }

    /// Describes calls that run in the caller's own directory, of which only the variables are sent.
    ///
    /// # Errors
    ///
    /// If a variable cannot be sent, or the directory belongs to the system.
    pub fn capture_in_place(
        context: &CallerContext,
    ) -> Result<(Arc<CallWorkspace>, Vec<WorkspaceTask>), CallCaptureError> {
        let environment = capture_environment(context)?;
        let captured = capture_in_place(&context.working_directory, &environment, &[Vec::new()])?;
        let encoded = CapturedBlob::in_memory(codec::encode(&captured.manifest));
        let workspace = CallWorkspace {
            manifest: Arc::new(captured.manifest),
            manifest_hash: encoded.hash,
            blobs: captured
                .blobs
                .into_iter()
                .chain([encoded])
                .map(Arc::new)
                .collect(),
            partial_search_directories: Vec::new(),
            withheld: environment.withheld,
            warnings: captured.warnings,
        };
        Ok((Arc::new(workspace), captured.tasks))
    }

    fn capture_files(
        &mut self,
        context: CallerContext,
        environment: CapturedEnvironment,
        tasks: &BTreeSet<&TaskValues>,
        on_progress: &dyn Fn(CaptureProgress),
    ) -> Result<LatestCapture, CaptureError> {
        let to_commands = |values: &&TaskValues| {
            vec![CommandToCapture {
                values: values.union(&context.common_values).cloned().collect(),
                ..CommandToCapture::default()
            }]
        };
        let request = CaptureRequest {
            working_directory: &context.working_directory,
            environment: &environment,
            tasks: tasks.iter().map(to_commands).collect(),
            includes: &context.includes,
            excludes: &context.excludes,
            shared_directories: &context.shared_directories,
            software: SoftwareSource::Submitter {
                is_in_installation: &|_| false,
            },
            adjustments: &context.adjustments,
            on_progress,
        };
        self.hashes.policy = Some(StampPolicy::starting_now(self.caller_pid));
        let (mut captured, mut planner) = capture_with_cache(&request, &mut self.hashes, None)?;
        let partial_search_directories =
            planner.partial_search_directories(&context.common_values, &captured.manifest);
        let policy = self.hashes.policy.take();
        let observed = Some(planner.into_observed_paths())
            .filter(|observed| policy.is_some_and(|it| observed.are_trusted(&it)));

        self.packs.update(&mut captured.manifest);
        let packs = &self.packs;
        captured.manifest.is_reusable = context.reuse;
        captured.manifest.is_new_pool = context.is_new_pool;
        captured.tasks.iter_mut().for_each(|it| it.commands.clear());
        let manifest = captured.manifest;
        let contents = captured.tasks.iter().flat_map(WorkspaceTask::blobs);
        let contents = contents.chain(manifest.blobs());
        let system_files = manifest.system_files.iter().map(|file| file.content.hash);
        let needed = contents.filter(|hash| !packs.contains(*hash));
        let needed = BTreeSet::from_iter(needed.chain(system_files));
        captured.blobs.retain(|blob| needed.contains(&blob.hash));
        let encoded = CapturedBlob::in_memory(codec::encode(&manifest));
        let manifest_hash = encoded.hash;
        let blobs = captured.blobs.into_iter().chain([encoded]).map(Arc::new);
        let workspace = CallWorkspace {
            manifest: Arc::new(manifest),
            manifest_hash,
            blobs: blobs.chain(packs.blobs().cloned()).collect(),
            partial_search_directories,
            withheld: environment.withheld.clone(),
            warnings: captured.warnings,
        };
        let tasks = tasks.iter().copied().cloned();
        Ok(LatestCapture {
            tasks: tasks.zip(captured.tasks).collect(),
            context,
            environment,
            observed,
            workspace: Arc::new(workspace),
        })
    }
}

impl LatestCapture {
    fn is_valid_for(&self, context: &CallerContext, tasks: &BTreeSet<&TaskValues>) -> bool {
        self.context == *context
            && self.tasks.keys().eq(tasks.iter().copied())
            && self
                .observed
                .as_ref()
                .is_some_and(ObservedPaths::are_unchanged)
    }

    fn has_environment_of(&self, context: &CallerContext) -> bool {
        self.context.has_network == context.has_network
            && self.context.variables == context.variables
            && self.context.umask == context.umask
    }
}

impl WorkspacePlanner<'_> {
    fn partial_search_directories(
        &mut self,
        values: &BTreeSet<PathValue>,
        manifest: &WorkspaceManifest,
    ) -> Vec<OsString> {
        let mut directories = Vec::new();
        for value in values {
            if let PathValue::SearchDirectory(text) = value
                && let Some(found) = self
                    .file_system
                    .resolve(&self.working_directory, text.as_bytes())
                && let Some(entry) = manifest.entries.get(&found.path)
                && entry.kind == EntryKind::Directory(DirectoryListing::Partial)
            {
                directories.push(text.clone());
            }
        }
        directories
    }

    fn into_observed_paths(mut self) -> ObservedPaths {
        for path in self.selector.examined_files() {
            // The stamp of a listed directory tells that it still lacks the file.
            let is_listed = path
                .parent()
                .is_some_and(|it| self.file_system.is_listed(&it));
            if !is_listed {
                self.file_system.follow(&path);
            }
        }
        self.file_system.into_observed_paths()
    }
}

fn capture_environment(context: &CallerContext) -> Result<CapturedEnvironment, EnvironmentError> {
    let environment = CapturedEnvironment::capture(EnvironmentRequest {
        variables: context.variables.clone(),
        explicit: &[],
        sends_host_name: !context.has_network,
        working_directory: &context.working_directory,
    })?;
    Ok(CapturedEnvironment {
        umask: context.umask.unwrap_or(environment.umask),
        ..environment
    })
}

#[cfg(test)]
mod tests;
