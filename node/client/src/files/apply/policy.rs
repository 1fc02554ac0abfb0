//! Refuses results whose changes are within a task's scope, but would do harm that no undo repairs:
//! lose another program's writes, make git run a program, or make a later run send a private file.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::PermissionsExt as _;

use swarm_protocol::workspace::{
    EntryKind, FileChangeKind, FileContent, WorkspaceEntry, WorkspaceManifest, WorkspacePath,
    WorkspaceTask,
};
use swarm_workspace::selector::{FileSelector, GuardedFile, SYMLINKS_MAX, guarded_file};

use super::overwrite::is_open_for_writing;
use super::problem::{ApplyProblem, ProblemKind, Refusal};
use super::validate::AcceptedChange;
use super::{ChangeApplier, TaskChanges};
use crate::files::tree::{FileTree, LocalFileKind, as_std_path};

struct ResultPolicy<'a> {
    manifest: &'a WorkspaceManifest,
    task: &'a WorkspaceTask,
    changes: BTreeMap<&'a WorkspacePath, &'a FileChangeKind>,
    tree: &'a mut FileTree,
    /// Whether workspace paths are local paths.
    is_in_place: bool,
    /// Created when a change needs it.
    selector: Option<FileSelector>,
}

impl ChangeApplier {
    /// Returns the problem because of which none of the `accepted` changes may be applied.
    pub(super) fn check_policy(
        &mut self,
        manifest: &WorkspaceManifest,
        result: &TaskChanges<'_>,
        accepted: &[Option<AcceptedChange<'_>>],
    ) -> Result<(), ApplyProblem> {
        let changes = result.report.changes.iter();
        let mut policy = ResultPolicy {
            manifest,
            task: result.task,
            changes: changes.map(|it| (&it.path, &it.kind)).collect(),
            tree: &mut self.tree,
            is_in_place: self.layout.is_in_place() && result.subdirectory.is_none(),
            selector: None,
        };
        let moved: BTreeSet<_> = policy
            .changes
            .values()
            .filter_map(|kind| match kind {
                FileChangeKind::Link { source } => Some(source),
                _ => None,
            })
            .collect();
        let mut warnings = Vec::new();
        for change in accepted.iter().flatten() {
            let (path, target) = (&change.change.path, &change.target);
            let refused = |refusal| Err(self.layout.problem(target, ProblemKind::Refused(refusal)));
            match policy.guard_of(change) {
                Some(GuardedFile::GitHook) => return refused(Refusal::GitHook),
                Some(GuardedFile::IgnoreFile) => return refused(Refusal::IgnoreFile),
                Some(GuardedFile::GitConfiguration) => warnings.push(format!(
                    "a task has changed `{}`, which can make git run programs",
                    self.layout.display(target)
                )),
                None => {}
            }
            match &change.change.kind {
                FileChangeKind::Remove
                    if !moved.contains(path) && policy.is_being_written(change) =>
                {
                    return Err(self.layout.problem(target, ProblemKind::OpenForWriting));
                }
                FileChangeKind::Link { source } if policy.exposes_by_link(source, path) => {
                    return refused(Refusal::ExposesWithheldFile);
                }
                FileChangeKind::Symlink { target } => {
                    policy.check_symlink(path, target).or_else(refused)?
                }
                _ => {}
            }
        }
        self.warnings.append(&mut warnings);
        Ok(())
    }
}

impl ResultPolicy<'_> {
    fn is_being_written(&mut self, change: &AcceptedChange<'_>) -> bool {
        let is_file = change
            .baseline
            .is_some_and(|it| matches!(it.kind, EntryKind::File { .. }));
        self.is_in_place && is_file && is_open_for_writing(self.tree, &change.target)
    }

    /// What the change would affect, unless the command names it, or the task creates or removes the
    /// whole repository or directory.
    fn guard_of(&mut self, change: &AcceptedChange<'_>) -> Option<GuardedFile> {
        let (guard, owner) = guarded_file(&change.target)?;
        let is_named = change.change.path.ancestors().any(|path| {
            let is_granted =
                self.task.writable.contains(&path) || self.manifest.writable.contains(&path);
            is_granted && guarded_file(&path).is_some()
        });
        let is_removed = self.changes.get(&owner) == Some(&&FileChangeKind::Remove);
        let exists = self.tree.status(&owner).is_ok_and(|it| it.is_some());
        let is_harmless = matches!(change.change.kind, FileChangeKind::CreateDirectory);
        (exists && !(is_named || is_removed || is_harmless)).then_some(guard)
    }

    /// Whether a file that is withheld at `source` would be sent under the name `path`.
    fn exposes_by_link(&mut self, source: &WorkspacePath, path: &WorkspacePath) -> bool {
        let Some(withheld) = self.withheld_ancestor(source) else {
            return false;
        };
        // If a whole directory is moved, its ignore file arrives together with the other files.
        let moves_along = withheld.parent().is_some_and(|directory| {
            let rest = source.strip_prefix(&directory).unwrap_or_default();
            self.changes.get(&directory) == Some(&&FileChangeKind::Remove)
                && as_std_path(path).ends_with(OsStr::from_bytes(rest))
        });
        !moves_along && self.withheld_ancestor(path).is_none()
    }

    fn check_symlink(&mut self, path: &WorkspacePath, target: &[u8]) -> Result<(), Refusal> {
        if self.is_users_own_link(path, target) {
            return Ok(());
        }
        // A loop leads nowhere.
        let Some(destination) = self.resolve(path, target)? else {
            return Ok(());
        };
        if self.is_sent(&destination) || self.task.items.contains(&destination) {
            return Ok(());
        }
        let is_in_project = self.is_in_project(&destination);
        if is_software(&destination) {
            Ok(())
        } else if !is_in_project && !self.is_named_output(&destination) {
            Err(Refusal::LinkLeavesProject)
        } else if self.withheld_ancestor(&destination).is_some()
            && self.withheld_ancestor(path).is_none()
        {
            Err(Refusal::ExposesWithheldFile)
        } else {
            Ok(())
        }
    }

    /// Whether the task has only touched, moved or copied a link that the user had under this name.
    fn is_users_own_link(&self, path: &WorkspacePath, target: &[u8]) -> bool {
        let mut entries = self.task.entries.iter().chain(&self.manifest.entries);
        entries.any(|(original, entry)| {
            matches!(&entry.kind, EntryKind::Symlink(it) if **it == *target)
                && original.file_name() == path.file_name()
        })
    }

    fn is_in_project(&self, path: &WorkspacePath) -> bool {
        let is_hidden_in_home = |it: WorkspacePath| {
            !self.manifest.working_directory.starts_with(&it)
                && it.parent() == self.manifest.home
                && it.file_name().is_some_and(|name| name.starts_with(b"."))
        };
        path.starts_with(&self.manifest.working_directory)
            && !path.ancestors().any(is_hidden_in_home)
    }

    /// Whether the command names `path` as a place for results, or the task has created it there.
    fn is_named_output(&self, path: &WorkspacePath) -> bool {
        let is_created = matches!(self.changes.get(path), Some(FileChangeKind::Write { .. }));
        is_created || self.task.writable.contains(path) || self.manifest.writable.contains(path)
    }

    fn is_sent(&self, path: &WorkspacePath) -> bool {
        matches!(
            self.manifest.entry(self.task, path),
            Some(WorkspaceEntry {
                kind: EntryKind::File {
                    content: FileContent::Sent(_),
                    ..
                },
                ..
            })
        )
    }

    /// The file or directory because of which the content of `path` stays on this machine.
    fn withheld_ancestor(&mut self, path: &WorkspacePath) -> Option<WorkspacePath> {
        if !self.is_in_place || self.is_sent(path) {
            return None;
        }
        let manifest = self.manifest;
        if self.selector.is_none() {
            let selector = FileSelector::new(
                &manifest.working_directory,
                manifest.home.as_ref(),
                &manifest.excludes,
            );
            self.selector = selector.ok();
        }
        let is_directory = self
            .tree
            .status(path)
            .is_ok_and(|it| it.is_some_and(|it| it.is_directory()));
        let withheld = self
            .selector
            .as_mut()?
            .withheld_ancestor(path, is_directory);
        // An ignore file that has become invalid may be meant to match.
        withheld.unwrap_or_else(|_| Some(path.clone()))
    }

    /// Where a link at `path` will lead once the result is applied. `None` for a loop.
    fn resolve(
        &mut self,
        path: &WorkspacePath,
        target: &[u8],
    ) -> Result<Option<WorkspacePath>, Refusal> {
        let mut position = path.parent().unwrap_or_else(WorkspacePath::root);
        let mut pending = Vec::new();
        let mut next_target = Some(target.to_vec());
        for _ in 0..=SYMLINKS_MAX {
            let Some(target) = next_target.take() else {
                return Ok(Some(position));
            };
            if target.starts_with(b"/") {
                position = WorkspacePath::root();
            }
            let names = target
                .rsplit(|byte| *byte == b'/')
                .filter(|it| !matches!(*it, b"" | b"."));
            pending.extend(names.map(<[u8]>::to_vec));
            while next_target.is_none()
                && let Some(name) = pending.pop()
            {
                if name == b".." {
                    // Another task could put a link there, which would change the meaning of `..`.
                    if !self.is_directory(&position) {
                        return Err(Refusal::LinkLeavesProject);
                    }
                    position = position.parent().unwrap_or_else(WorkspacePath::root);
                    continue;
                }
                let child = position.join(&name).map_err(|_| Refusal::Malformed)?;
                next_target = self.link_target(&child);
                if next_target.is_none() {
                    position = child;
                }
            }
        }
        Ok(None)
    }

    fn is_directory(&mut self, path: &WorkspacePath) -> bool {
        match self.changes.get(path) {
            Some(FileChangeKind::CreateDirectory) => true,
            None | Some(FileChangeKind::Metadata) => {
                self.manifest
                    .entry(self.task, path)
                    .is_some_and(WorkspaceEntry::is_directory)
                    || self
                        .tree
                        .status(path)
                        .is_ok_and(|it| it.is_some_and(|it| it.is_directory()))
            }
            Some(_) => false,
        }
    }

    fn link_target(&mut self, path: &WorkspacePath) -> Option<Vec<u8>> {
        match self.changes.get(path) {
            Some(FileChangeKind::Symlink { target }) => Some(target.to_vec()),
            None if self.is_in_place => {
                self.tree
                    .status(path)
                    .ok()?
                    .filter(|it| it.kind == LocalFileKind::Symlink)?;
                self.tree.read_link(path).ok()
            }
            _ => None,
        }
    }
}

/// Whether a path is in a system directory, or is an installed program such as the interpreter of a
/// new virtual environment.
fn is_software(path: &WorkspacePath) -> bool {
    let local = as_std_path(path);
    let is_program = || {
        let metadata = local.metadata();
        metadata.is_ok_and(|it| it.is_file() && it.permissions().mode() & 0o111 != 0)
    };
    let is_system_path = path.mount_point().is_none() && !path.is_root();
    is_system_path || (local.parent().is_some_and(|it| it.ends_with("bin")) && is_program())
}
