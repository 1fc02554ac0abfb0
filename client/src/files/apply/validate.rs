//! Checks a worker's report against what its task was allowed to do, without changing any file.

use std::collections::BTreeMap;
use std::path::PathBuf;

use swarm_protocol::Hash;
use swarm_protocol::workspace::{
    AccessKinds, EntryKind, FileChange, FileChangeKind, FileContent, WORKSPACE_PATH_BYTES_MAX,
    WorkspaceEntry, WorkspaceManifest, WorkspacePath, WorkspaceReport, WorkspaceTask, WriteScope,
};

use super::TaskChanges;
use super::layout::DestinationLayout;
use super::problem::{ApplyProblem, ProblemKind, Refusal};
use crate::files::tree::NAME_BYTES_MAX;

/// A result whose changes are sorted, well-formed and within the task's scope.
pub(super) struct ValidatedResult<'a> {
    pub(super) manifest: &'a WorkspaceManifest,
    pub(super) layout: &'a DestinationLayout,
    pub(super) task_index: u32,
    pub(super) task: &'a WorkspaceTask,
    pub(super) report: &'a WorkspaceReport,
    pub(super) is_reused: bool,
    pub(super) subdirectory: Option<&'a str>,
    pub(super) originals: &'a BTreeMap<Hash, PathBuf>,
    /// One element for each of the report's changes, which is `None` in scratch space.
    pub(super) changes: Vec<Option<AcceptedChange<'a>>>,
}

/// A change that may be applied.
pub(super) struct AcceptedChange<'a> {
    pub(super) change: &'a FileChange,
    /// The local path.
    pub(super) target: WorkspacePath,
    /// What was at `target` when the job was submitted.
    pub(super) baseline: Option<&'a WorkspaceEntry>,
}

impl<'a> ValidatedResult<'a> {
    pub(super) fn new(
        manifest: &'a WorkspaceManifest,
        layout: &'a DestinationLayout,
        result: &'a TaskChanges<'_>,
    ) -> Result<Self, ApplyProblem> {
        let report = result.report;
        let mut validated = Self {
            manifest,
            layout,
            task_index: result.task_index,
            task: result.task,
            report,
            is_reused: result.is_reused,
            subdirectory: result.subdirectory.as_deref(),
            originals: &result.originals,
            changes: Vec::with_capacity(report.changes.len()),
        };
        let mut earlier = BTreeMap::new();
        for change in &report.changes {
            let previous = earlier.last_key_value();
            let verdict = if !report.violations.is_empty() {
                Err(Refusal::DiscardedResult)
            } else if previous.is_some_and(|(path, _)| *path >= &change.path) {
                Err(Refusal::Unsorted)
            } else {
                validated.accept(change, &earlier)
            };
            validated
                .changes
                .push(verdict.map_err(|refusal| ApplyProblem {
                    path: change.path.display_from(&manifest.working_directory),
                    kind: ProblemKind::Refused(refusal),
                })?);
            earlier.insert(&change.path, &change.kind);
        }
        Ok(validated)
    }

    pub(super) fn accepted(&self) -> impl Iterator<Item = &AcceptedChange<'a>> + Clone {
        self.changes.iter().flatten()
    }

    /// What the task had at a workspace path.
    pub(super) fn entry(&self, path: &WorkspacePath) -> Option<&'a WorkspaceEntry> {
        self.manifest.entry(self.task, path)
    }

    /// The accepted change to a workspace path.
    pub(super) fn change_at(&self, path: &WorkspacePath) -> Option<&'a FileChange> {
        let position = self.report.changes.binary_search_by(|it| it.path.cmp(path));
        Some(self.changes[position.ok()?].as_ref()?.change)
    }

    pub(super) fn removes(&self, path: &WorkspacePath) -> bool {
        self.change_at(path)
            .is_some_and(|it| it.kind == FileChangeKind::Remove)
    }

    /// Whether the result changes more of a workspace path than its mode and time.
    pub(super) fn changes_content(&self, path: &WorkspacePath) -> bool {
        self.change_at(path)
            .is_some_and(|it| it.kind != FileChangeKind::Metadata)
    }

    /// How the task has used a workspace path. Empty without an access log.
    pub(super) fn access_kinds(&self, path: &WorkspacePath) -> AccessKinds {
        let log = self.report.accesses.as_ref();
        log.map(|it| it.kinds(path)).unwrap_or_default()
    }

    /// Whether the changes go elsewhere than to their workspace paths.
    pub(super) const fn is_redirected(&self) -> bool {
        !self.layout.is_in_place() || self.subdirectory.is_some()
    }

    pub(super) fn problem(&self, local: &WorkspacePath, kind: ProblemKind) -> ApplyProblem {
        self.layout.problem(local, kind)
    }

    fn accept(
        &self,
        change: &'a FileChange,
        earlier: &BTreeMap<&WorkspacePath, &FileChangeKind>,
    ) -> Result<Option<AcceptedChange<'a>>, Refusal> {
        let cleans_cache = change.kind == FileChangeKind::Remove
            && self.manifest.is_in_removable_cache(self.task, &change.path);
        match self.scope(&change.path) {
            WriteScope::Result => {}
            WriteScope::Scratch if cleans_cache => {}
            WriteScope::Scratch => return Ok(None),
            WriteScope::Forbidden => return Err(Refusal::OutOfScope),
        }
        check_format(change)?;
        self.check_original(change)?;
        self.check_parent(change, earlier)?;
        let subdirectory = self.subdirectory;
        let leaves_directory = matches!(
            change.kind,
            FileChangeKind::Metadata | FileChangeKind::CreateDirectory
        );
        if !leaves_directory && self.layout.is_protected(&change.path, subdirectory) {
            return Err(Refusal::ReplacesDestination);
        }
        let path = self.layout.redirect(&change.path, subdirectory)?;
        let target = self.layout.locate(&path)?;
        Ok(Some(AcceptedChange {
            change,
            target,
            baseline: self.entry(&path),
        }))
    }

    /// Checks that the task had the entry on which a change builds.
    fn check_original(&self, change: &FileChange) -> Result<(), Refusal> {
        let content = |path| match self.entry(path).map(|entry| &entry.kind) {
            Some(EntryKind::File { content, .. }) => Some(*content),
            _ => None,
        };
        let is_known = match &change.kind {
            FileChangeKind::Remove | FileChangeKind::Metadata => self.entry(&change.path).is_some(),
            FileChangeKind::Append { .. } => {
                matches!(content(&change.path), Some(FileContent::Sent(_)))
            }
            FileChangeKind::MovedCache { source } => {
                self.manifest.is_cache(source)
                    && self.scope(source) == WriteScope::Result
                    && self.entry(source).is_some_and(WorkspaceEntry::is_directory)
            }
            FileChangeKind::Link { source } => {
                self.layout.locate(source)?;
                match content(source) {
                    None => false,
                    Some(FileContent::Sent(_)) => true,
                    Some(_) if self.scope(source) != WriteScope::Result => {
                        return Err(Refusal::OutOfScope);
                    }
                    Some(_) => true,
                }
            }
            _ => true,
        };
        is_known.then_some(()).ok_or(Refusal::UnknownEntry)
    }

    fn check_parent(
        &self,
        change: &FileChange,
        earlier: &BTreeMap<&WorkspacePath, &FileChangeKind>,
    ) -> Result<(), Refusal> {
        let parent = change.path.parent().ok_or(Refusal::InvalidParent)?;
        let was_directory = match self.entry(&parent) {
            Some(entry) => entry.is_directory(),
            // The sandbox provides `/` and `/tmp` without an entry.
            None => parent.mount_point().is_none() || self.scope(&parent) == WriteScope::Scratch,
        };
        // The policy lifts its guards for a directory that is removed, but that removal may not succeed.
        let mut ancestors = parent.ancestors().filter_map(|it| earlier.get(&it));
        let is_in_removed_directory = ancestors.any(|it| {
            !matches!(
                it,
                FileChangeKind::CreateDirectory
                    | FileChangeKind::Metadata
                    | FileChangeKind::MovedCache { .. }
            )
        });
        let is_valid = match earlier.get(&parent) {
            _ if change.kind == FileChangeKind::Remove => was_directory,
            _ if is_in_removed_directory => false,
            None | Some(FileChangeKind::Metadata) => was_directory,
            Some(kind) => **kind == FileChangeKind::CreateDirectory,
        };
        is_valid.then_some(()).ok_or(Refusal::InvalidParent)
    }

    fn scope(&self, path: &WorkspacePath) -> WriteScope {
        self.manifest.write_scope(self.task, path)
    }
}

fn check_format(change: &FileChange) -> Result<(), Refusal> {
    let has_valid_target = match &change.kind {
        FileChangeKind::Symlink { target } => {
            (1..=WORKSPACE_PATH_BYTES_MAX).contains(&target.len()) && !target.contains(&0)
        }
        _ => true,
    };
    let is_valid = has_valid_target
        && change
            .path
            .components()
            .all(|it| it.len() <= NAME_BYTES_MAX)
        && change.mode <= 0o7777
        && change.modified.nanoseconds < 1_000_000_000;
    is_valid.then_some(()).ok_or(Refusal::Malformed)
}
