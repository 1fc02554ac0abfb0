//! Checks a worker's report against what its task was allowed to do, without changing any file.

use std::collections::BTreeMap;

use swarm_protocol::workspace::{
    EntryKind, FileChange, FileChangeKind, FileContent, WORKSPACE_PATH_BYTES_MAX, WorkspaceEntry,
    WorkspaceManifest, WorkspacePath, WriteScope,
};

use super::TaskChanges;
use super::layout::{DestinationLayout, NAME_BYTES_MAX};
use super::problem::{ApplyProblem, ProblemKind, Refusal};

/// A change that may be applied.
pub(super) struct AcceptedChange<'a> {
    pub(super) change: &'a FileChange,
    /// The local path.
    pub(super) target: WorkspacePath,
    /// What was at `target` when the job was submitted.
    pub(super) baseline: Option<&'a WorkspaceEntry>,
}

pub(super) struct ReportValidator<'a, 'b> {
    pub(super) manifest: &'a WorkspaceManifest,
    pub(super) layout: &'b DestinationLayout,
    pub(super) result: &'b TaskChanges<'a>,
}

impl<'a> ReportValidator<'a, '_> {
    /// Returns one element for each change, which is `None` in scratch space.
    pub(super) fn validate(&self) -> Result<Vec<Option<AcceptedChange<'a>>>, ApplyProblem> {
        let report = self.result.report;
        let is_discarded = !report.violations.is_empty();
        let mut earlier = BTreeMap::new();
        let mut accepted = Vec::with_capacity(report.changes.len());
        for change in &report.changes {
            let previous = earlier.last_key_value();
            let verdict = if is_discarded {
                Err(Refusal::DiscardedResult)
            } else if previous.is_some_and(|(path, _)| *path >= &change.path) {
                Err(Refusal::Unsorted)
            } else {
                self.accept(change, &earlier)
            };
            accepted.push(verdict.map_err(|refusal| ApplyProblem {
                path: change.path.display_from(&self.manifest.working_directory),
                kind: ProblemKind::Refused(refusal),
            })?);
            earlier.insert(&change.path, &change.kind);
        }
        Ok(accepted)
    }

    fn accept(
        &self,
        change: &'a FileChange,
        earlier: &BTreeMap<&WorkspacePath, &FileChangeKind>,
    ) -> Result<Option<AcceptedChange<'a>>, Refusal> {
        let cleans_cache = change.kind == FileChangeKind::Remove
            && self
                .manifest
                .is_in_removable_cache(self.result.task, &change.path);
        match self.scope(&change.path) {
            WriteScope::Result => {}
            WriteScope::Scratch if cleans_cache => {}
            WriteScope::Scratch => return Ok(None),
            WriteScope::Forbidden => return Err(Refusal::OutOfScope),
        }
        check_format(change)?;
        self.check_original(change)?;
        self.check_parent(change, earlier)?;
        let subdirectory = self.result.subdirectory.as_deref();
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
                // Under another name, a cache without a tag would be sent with the next job.
                let stays_cache = self.manifest.caches.contains(source)
                    || source.file_name() == change.path.file_name();
                if !stays_cache {
                    return Err(Refusal::RenamedCache);
                }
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

    fn entry(&self, path: &WorkspacePath) -> Option<&'a WorkspaceEntry> {
        self.manifest.entry(self.result.task, path)
    }

    fn scope(&self, path: &WorkspacePath) -> WriteScope {
        self.manifest.write_scope(self.result.task, path)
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
