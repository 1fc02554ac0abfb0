//! The plan for one result, which `plan` makes, `journal` stores and `commit` carries out.
//!
//! Invariant: the plans in the journals of earlier releases can be read, and mean the same.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use swarm_protocol::Hash;
use swarm_protocol::workspace::{FileTime, WorkspacePath};

use super::ApplyProblem;
use super::journal::ResultKey;
use super::version::PathClaim;
use crate::files::trash::ObsoleteFile;
use crate::files::tree::FileStatus;

/// The steps that apply one result, in the order in which they run. All paths are local.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct TaskPlan {
    pub(super) key: ResultKey,
    /// If the task has succeeded, the short id of its job.
    pub(super) succeeded_in: Option<String>,
    /// When the local files were examined.
    #[serde(default)]
    pub(super) planned_at: Option<FileTime>,
    /// First, because they need disk space and can be undone.
    pub(super) appends: Vec<AppendStep>,
    pub(super) preparations: Vec<PreparationStep>,
    pub(super) placements: Vec<PlacementStep>,
    #[serde(default)]
    pub(super) overwrites: Vec<OverwriteStep>,
    /// Children come before their parents.
    pub(super) removals: Vec<RemovalStep>,
    /// Files that take the place of removed directories.
    pub(super) late_placements: Vec<PlacementStep>,
    /// Parents come before their children, and are processed after them.
    pub(super) metadata: Vec<MetadataStep>,
    /// For each temporary hard link, the file from which it was made.
    pub(super) link_sources: Vec<(WorkspacePath, WorkspacePath)>,
    /// The hash of each other temporary file, by which an undo tells it from a later edit.
    #[serde(default)]
    pub(super) content_hashes: BTreeMap<WorkspacePath, Hash>,
    /// A file that the task has removed in a shared directory, where there is no trash.
    #[serde(default)]
    pub(super) removed_shared_file: Option<WorkspacePath>,
    /// A path that the task has changed there in any way.
    #[serde(default)]
    pub(super) changed_shared_path: Option<WorkspacePath>,
    pub(super) claims: Vec<(WorkspacePath, PathClaim)>,
    pub(super) problems: Vec<ApplyProblem>,
}

/// Adds a temporary file to the end of the file at its path.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct AppendStep {
    pub(super) staged: WorkspacePath,
    pub(super) path: WorkspacePath,
    /// The file before the append.
    pub(super) original: FileStatus,
}

/// Makes room for files.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum PreparationStep {
    CreateDirectory {
        path: WorkspacePath,
        mode: u32,
    },
    /// Removes a file in whose place the task created a directory.
    Evict(RemovalStep),
    /// Gives the user write permission on a directory from which entries are taken.
    MakeWritable(MetadataStep),
    /// Renames a cache directory with everything in it.
    MoveCache {
        from: WorkspacePath,
        path: WorkspacePath,
    },
}

/// Renames a temporary file to its path.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct PlacementStep {
    pub(super) staged: WorkspacePath,
    /// The temporary file's inode, by which it is recognized after the rename.
    pub(super) inode: u64,
    pub(super) path: WorkspacePath,
    pub(super) replaces: Option<ObsoleteFile>,
}

/// Copies a temporary file into the file at its path.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct OverwriteStep {
    pub(super) staged: WorkspacePath,
    pub(super) path: WorkspacePath,
    pub(super) original: ObsoleteFile,
    pub(super) mode: u32,
    /// `None` for the time of the write.
    pub(super) modified: Option<FileTime>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct RemovalStep {
    pub(super) path: WorkspacePath,
    pub(super) file: ObsoleteFile,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct MetadataStep {
    pub(super) path: WorkspacePath,
    /// The file that is meant, or `None` for a directory that the plan creates.
    pub(super) inode: Option<u64>,
    pub(super) mode: Option<u32>,
    pub(super) modified: Option<FileTime>,
}

impl TaskPlan {
    /// A plan without steps.
    pub(super) const fn new(key: ResultKey, problems: Vec<ApplyProblem>) -> Self {
        Self {
            key,
            succeeded_in: None,
            planned_at: None,
            appends: Vec::new(),
            preparations: Vec::new(),
            placements: Vec::new(),
            overwrites: Vec::new(),
            removals: Vec::new(),
            late_placements: Vec::new(),
            metadata: Vec::new(),
            link_sources: Vec::new(),
            content_hashes: BTreeMap::new(),
            removed_shared_file: None,
            changed_shared_path: None,
            claims: Vec::new(),
            problems,
        }
    }

    pub(super) fn all_placements(&self) -> impl Iterator<Item = &PlacementStep> {
        self.placements.iter().chain(&self.late_placements)
    }

    pub(super) fn staged_files(&self) -> impl Iterator<Item = &WorkspacePath> {
        let placed = self.all_placements().map(|step| &step.staged);
        placed.chain(self.writes_in_place().map(|(staged, _)| staged))
    }

    /// The temporary files that are copied rather than renamed, and so outlast their steps, with their paths.
    pub(super) fn writes_in_place(&self) -> impl Iterator<Item = (&WorkspacePath, &WorkspacePath)> {
        let appended = self.appends.iter().map(|step| (&step.staged, &step.path));
        appended.chain(
            self.overwrites
                .iter()
                .map(|step| (&step.staged, &step.path)),
        )
    }

    /// The files and directories that lose their paths.
    pub(super) fn obsolete_files(&self) -> impl Iterator<Item = (&WorkspacePath, ObsoleteFile)> {
        let replaced = self
            .placements
            .iter()
            .filter(|step| !step.replaces_itself());
        let replaced = replaced.filter_map(|step| Some((&step.path, step.replaces?)));
        let evictions = self.preparations.iter().filter_map(|step| match step {
            PreparationStep::Evict(removal) => Some(removal),
            _ => None,
        });
        replaced.chain(
            evictions
                .chain(&self.removals)
                .map(|step| (&step.path, step.file)),
        )
    }

    /// The paths that the plan changes or claims.
    pub(super) fn paths(&self) -> impl Iterator<Item = &WorkspacePath> {
        let claimed = self.claims.iter().map(|(path, _)| path);
        let metadata = self.metadata.iter().map(|step| &step.path);
        self.created_paths().chain(claimed).chain(metadata)
    }

    pub(super) fn created_paths(&self) -> impl Iterator<Item = &WorkspacePath> {
        let prepared = self.preparations.iter().map(|step| match step {
            PreparationStep::CreateDirectory { path, .. }
            | PreparationStep::MoveCache { path, .. }
            | PreparationStep::MakeWritable(MetadataStep { path, .. })
            | PreparationStep::Evict(RemovalStep { path, .. }) => path,
        });
        prepared.chain(self.all_placements().map(|step| &step.path))
    }
}

impl PlacementStep {
    /// Whether the temporary file is another hard link to the file at its path, which therefore stays.
    pub(super) fn replaces_itself(&self) -> bool {
        self.replaces
            .is_some_and(|it| it.status.inode == self.inode)
    }
}
