//! Describes the user's files and environment as a workspace.
//!
//! A task gets the content of the files that its line or its items name, of the smallest other
//! files, and of what `--include` adds. Other files nearby are placeholders.
//!
//! Invariants:
//! - The result passes [`WorkspaceManifest::check`] and [`WorkspaceManifest::check_task`].
//! - What is left out is a placeholder or lies in a partial directory, so that a task that needs it
//!   fails. The caches that are known by name are the exception, and appear empty.
//! - [`crate::selector`] decides what may be sent.
//!
//! `shell` reads the lines; `tasks`, `named`, `sidecars`, `mentions`, `writable`, `programs`, `shared` and `listing` fill
//! in the `plan`; `hashing` and `assemble` turn it into the result. For function calls, `session`
//! repeats this cheaply, with `values`, `stamps` and `packing`. `misses` checks afterwards whether
//! the tasks needed more, and adds it. `run_changes` captures the parts of a run that has begun.

mod assemble;
mod blob;
mod derived;
mod downloads;
mod environment;
mod error;
mod file_system;
mod guesses;
mod hash_table;
mod hashing;
mod in_place;
mod listing;
mod listing_order;
mod mentions;
mod misses;
mod named;
mod packing;
mod plan;
mod programs;
mod run_changes;
mod scripts;
mod session;
mod shared;
mod shell;
mod sidecars;
mod stamps;
mod tasks;
#[cfg(test)]
mod tests;
mod values;
mod writable;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use swarm_protocol::workspace::{
    CommandPart, DirectoryListing, EntryKind, WorkspaceManifest, WorkspacePath, WorkspaceTask,
};

pub use self::blob::{CapturedBlob, CapturedBlobSource};
pub use self::downloads::{
    DownloadPlacementError, DownloadedFile, is_download_directory, is_downloaded_file,
};
pub use self::environment::{
    CapturedEnvironment, EnvironmentError, EnvironmentRequest, WithheldReason,
    is_credential_variable,
};
pub(crate) use self::environment::{account_home, has_credential_setting};
pub use self::error::CaptureError;
pub(crate) use self::file_system::read_quietly;
use self::file_system::{LocalFileSystem, PathPredicate};
pub use self::hash_table::hash_unless_unchanged;
pub use self::in_place::{InPlaceCaptureError, capture_in_place};
pub use self::listing::{
    LISTED_ENTRIES_MAX, UNNAMED_BYTES_MAX, UNNAMED_FILES_MAX, WORKING_DIRECTORY_ENTRIES_MAX,
};
pub use self::misses::{
    AUTOMATIC_BYTES_MAX, AUTOMATIC_ENTRIES_MAX, AddedFiles, Addition, MissChecker, MissHandling,
    MissedPath, PathToAskFor, SETTING_BYTES_MAX, TaskMisses, WorkspaceAdjustments, add_listings,
};
pub use self::named::is_script;
use self::plan::{PathUse, WorkspacePlanner, paths_used_as};
pub use self::programs::{InvokedPrograms, programs_and_scripts};
pub use self::run_changes::{PartCapture, RunChanges};
pub use self::scripts::template_names;
pub use self::session::{CallCaptureError, CallWorkspace, CallerContext, CaptureSession};
use self::shell::ShellEnvironment;
pub use self::shell::{ScriptReferences, script_references};
use self::stamps::HashCache;
pub use self::tasks::{SHARED_NAMED_BYTES_MAX, SHARED_NAMED_FILES_MAX};
pub use self::values::PathValue;
pub use crate::quiet_open::open_quietly;

/// The commands of a job, and where they are submitted.
pub struct CaptureRequest<'a> {
    /// An absolute path, which may lead through symbolic links.
    pub working_directory: &'a Path,
    pub environment: &'a CapturedEnvironment,
    /// The commands of each task.
    pub tasks: Vec<Vec<CommandToCapture>>,
    /// Files and directories that all tasks get. A directory comes without the credentials in it.
    pub includes: &'a [PathBuf],
    /// Patterns with the syntax of `.gitignore`, for files whose content is not sent unless named.
    pub excludes: &'a [String],
    /// The shared directories that tasks may use in place.
    pub shared_directories: &'a [PathBuf],
    pub software: SoftwareSource<'a>,
    /// What earlier runs have shown the tasks to need, and what the user has decided.
    pub adjustments: &'a WorkspaceAdjustments,
    /// Called on the calling thread.
    pub on_progress: &'a dyn Fn(CaptureProgress),
}

/// Where the installed programs of a job come from.
#[derive(Clone, Copy)]
pub enum SoftwareSource<'a> {
    /// From the submitter's machine.
    Submitter {
        /// Whether a program belongs to an installation that is shipped as a whole, such as a
        /// virtual environment, or is the shim of a version manager.
        is_in_installation: &'a dyn Fn(&Path) -> bool,
    },
    /// From a container image, so neither programs in `PATH` nor system files are sent.
    Image,
}

/// One rendered command line, or the function calls of one task.
#[derive(Clone, Debug, Default)]
pub struct CommandToCapture {
    /// The number of the command among all of the job's, from 1.
    pub sequence: u64,
    pub line: Vec<CommandPart>,
    /// The line with NUL for the slot number and for each modified item, such as `{.}`. `None` if
    /// it modifies no item.
    pub masked_line: Option<Box<[u8]>>,
    /// The items from which the line was rendered.
    pub items: Vec<OsString>,
    /// A regular file with the command's standard input.
    pub stdin: Option<PathBuf>,
    /// The strings of the function calls.
    pub values: Vec<PathValue>,
}

/// How far [`capture`] has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CaptureProgress {
    /// This much will be hashed. Reported once, before any hashing.
    Planned { files: u64, bytes: u64 },
    /// This many more bytes have been hashed.
    Hashed { bytes: u64 },
}

/// Everything that nodes need in order to run the commands.
#[derive(Debug)]
pub struct CapturedWorkspace {
    /// `attempts_max`, `halt` and `is_reusable` have their defaults.
    pub manifest: WorkspaceManifest,
    /// In the order of the request.
    pub tasks: Vec<WorkspaceTask>,
    /// The distinct blobs that the manifest and the tasks reference, including the environment's.
    pub blobs: Vec<CapturedBlob>,
    /// The files whose content is sent, with their sizes in bytes.
    pub sent_paths: BTreeMap<WorkspacePath, u64>,
    /// The shared directories that tasks use in place.
    pub shared_directories: Vec<PathBuf>,
    /// The programs that the lines start, including those that the workspace sends.
    pub programs: InvokedPrograms,
    /// The variables that the lines and their scripts expect from the node, such as `SWARM_SEED`.
    /// Tasks whose results may be reused do not get them.
    pub task_variables: BTreeSet<String>,
    /// The first file that a line truncates with `>`.
    pub truncated_file: Option<String>,
    /// Messages for the user, without the `warning:` prefix. Includes the environment's.
    pub warnings: Vec<String>,
}

/// Decides which files the tasks get, and hashes them. Blocks, and changes none of the user's files.
///
/// # Errors
///
/// If a line needs something that cannot be sent, such as a pipe or a withheld variable.
pub fn capture(request: CaptureRequest<'_>) -> Result<CapturedWorkspace, CaptureError> {
    capture_with_cache(&request, &mut HashCache::default(), None).map(|(workspace, _)| workspace)
}

/// Also returns the planner, which knows the paths that were examined.
fn capture_with_cache<'a>(
    request: &'a CaptureRequest<'a>,
    hashes: &mut HashCache,
    hidden_paths: Option<PathPredicate>,
) -> Result<(CapturedWorkspace, WorkspacePlanner<'a>), CaptureError> {
    let mut offered_shares = shared::usable_shares(request.shared_directories);
    let mut warnings = BTreeSet::new();
    let mut informed_selector = None;
    loop {
        let mut planner = WorkspacePlanner::new(
            request,
            offered_shares.clone(),
            LocalFileSystem::hiding(hidden_paths.clone()),
        )?;
        let is_informed = informed_selector.is_some();
        if let Some(selector) = informed_selector.take() {
            planner.selector = selector;
        }
        planner.add_includes()?;
        let tasks = planner.plan_tasks()?;
        let checks = match planner.shared_checks(&tasks) {
            Ok(checks) => checks,
            Err(share) => {
                warnings.insert(format!(
                    "the shared directory `{share}` is not used in place, because nothing in it \
                     tells it from an empty mount point"
                ));
                offered_shares.remove(&share);
                continue;
            }
        };
        let named_files = tasks.iter().flat_map(|it| paths_used_as(it, PathUse::Sent));
        planner.add_unnamed_files(&named_files.collect())?;
        if planner.has_new_private_link && !is_informed {
            informed_selector = Some(planner.selector);
            continue;
        }
        planner.warnings.append(&mut warnings);
        let mut workspace = assemble::assemble(&mut planner, &tasks, checks, hashes)?;
        workspace.adjust(request, &mut planner.file_system, hashes)?;
        let (manifest, file_system) = (&mut workspace.manifest, &planner.file_system);
        listing_order::record_listing_orders(manifest, &workspace.tasks, file_system);
        return Ok((workspace, planner));
    }
}

/// Lets tasks list the directories at or below `mounts`, where the job's environment covers the
/// workspace.
pub fn cover_with(
    manifest: &mut WorkspaceManifest,
    tasks: &mut [WorkspaceTask],
    mounts: &BTreeSet<WorkspacePath>,
) {
    let of_tasks = tasks.iter_mut().flat_map(|task| &mut task.entries);
    for (path, entry) in manifest.entries.iter_mut().chain(of_tasks) {
        if entry.kind == EntryKind::Directory(DirectoryListing::Partial)
            && path.ancestors().any(|it| mounts.contains(&it))
        {
            entry.kind = EntryKind::Directory(DirectoryListing::Complete);
        }
    }
}

impl CaptureRequest<'_> {
    fn shell_environment(&self) -> ShellEnvironment<'_> {
        let variables = self.environment.variables.iter();
        let home = self.environment.home.as_ref();
        ShellEnvironment {
            variables: variables.map(|it| (it.0.as_str(), it.1.as_str())).collect(),
            home: home.map(|it| it.as_os_str().as_bytes()),
            working_directory: self.working_directory.as_os_str().as_bytes(),
        }
    }

    /// The value that tasks have for an environment variable.
    fn variable(&self, name: &str) -> Option<&str> {
        let mut variables = self.environment.variables.iter();
        variables.find_map(|it| (it.0.as_str() == name).then(|| it.1.as_str()))
    }
}
