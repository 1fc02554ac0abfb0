//! Gives the files that a task has moved their new names.
//!
//! Invariant: such a file loses its former name in the rename that gives it the new one. With both
//! names after an interruption, the user would take one for a copy, and overwrite both. Its temporary
//! link only stands in if another file has taken the former name, as in a swap.

use std::collections::BTreeSet;
use std::io;

use rustix::fs::OFlags;
use swarm_protocol::workspace::WorkspacePath;
use swarm_workspace::selector::is_ignore_file;

use super::commit::RemovalStep;
use super::layout::with_suffix;
use super::originals::PlanContext;
use super::{ApplyError, ChangeApplier};
use crate::files::trash::log::{Original, OriginalFate, RecordedChange};
use crate::files::tree::FileStatus;

/// A file that a plan moves, and that still has its former name.
pub(super) struct PendingMove<'a> {
    pub(super) source: &'a WorkspacePath,
    status: FileStatus,
    /// Whether it has changed since the plan was made.
    pub(super) is_edited: bool,
}

impl ChangeApplier {
    /// The move for which `staged` is the temporary link, if any.
    pub(super) fn pending_move<'a>(
        &mut self,
        context: &PlanContext<'a>,
        staged: &WorkspacePath,
    ) -> Option<PendingMove<'a>> {
        let (source, planned) = context.move_source(staged)?;
        // An ignore file must stay until the files that it excludes have left.
        if is_ignore_file(source) || self.policy_context.is_behind_ignore_file(source) {
            return None;
        }
        let status = self.tree.status(source).ok()??;
        (status.inode == planned.inode).then(|| PendingMove {
            source,
            status,
            is_edited: !status.is_unchanged_since(&planned),
        })
    }

    /// Turns the new names of the files whose `removals` have failed into copies.
    pub(super) fn separate_unfinished_moves(
        &mut self,
        context: &PlanContext<'_>,
        removals: &[RemovalStep],
    ) -> Result<(), ApplyError> {
        for RemovalStep { path: source, .. } in removals {
            for step in context.new_names_of(source) {
                let (path, at) = (&step.path, ApplyError::at(&step.path));
                let linked = self
                    .tree
                    .status(path)
                    .ok()
                    .flatten()
                    .filter(|it| it.inode == step.inode);
                let Some(linked) = linked.filter(|_| self.has_inode(source, step.inode)) else {
                    continue;
                };
                let (copy, new) = self.copy_beside(&step.staged, path, &linked).map_err(&at)?;
                let change = RecordedChange::Placed {
                    new,
                    old: None,
                    content: None,
                    is_excluded: self.is_excluded(path, &new),
                };
                self.log(context, path, change)?;
                self.tree
                    .replace_examined(&copy, path, &linked)
                    .map_err(at)?;
            }
        }
        Ok(())
    }

    /// Replaces the temporary link to a moved original by a copy, if the trash has another link.
    pub(super) fn detach_from_original(
        &mut self,
        context: &PlanContext<'_>,
        staged: &WorkspacePath,
    ) -> io::Result<()> {
        if context.move_source(staged).is_some()
            && let Some(status) = self.tree.status(staged)?.filter(|it| it.links > 1)
        {
            let (copy, _) = self.copy_beside(staged, staged, &status)?;
            self.tree.replace(&copy, staged)?;
        }
        Ok(())
    }

    /// Copies `source` to another temporary file beside `staged`.
    fn copy_beside(
        &mut self,
        staged: &WorkspacePath,
        source: &WorkspacePath,
        status: &FileStatus,
    ) -> io::Result<(WorkspacePath, FileStatus)> {
        let copy = with_suffix(staged, ".copy")?;
        let mut content = self.tree.open(source, OFlags::RDONLY)?;
        self.tree.copy_to(&mut content, &copy, status)?;
        let status = self.tree.status(&copy)?.ok_or(io::ErrorKind::NotFound)?;
        Ok((copy, status))
    }

    /// Renames `staged`, or the moved file to which it is a link, to the vacant `path`.
    pub(super) fn rename_into_place(
        &mut self,
        context: &PlanContext<'_>,
        staged: &WorkspacePath,
        path: &WorkspacePath,
    ) -> Result<(), ApplyError> {
        let at = ApplyError::at(path);
        if let Some(PendingMove {
            source,
            status,
            is_edited,
        }) = self.pending_move(context, staged)
        {
            let original = Original {
                was_ignored: self.workspace_selector.has_ignored_path(source),
                content: context.moved_content(source).filter(|_| !is_edited),
                status,
                fate: OriginalFate::Moved(staged.clone()),
                was_excluded: self.was_excluded(source, &status),
                excluded_entries: BTreeSet::new(),
                copy: self.copy_if_rewritten(context, source, &status),
            };
            self.log(context, source, RecordedChange::Removed(original))?;
            self.tree
                .rename_examined(source, &status, path)
                .map_err(ApplyError::at(source))?;
            self.summary.files_removed += 1;
            return self.tree.remove_file(staged).map_err(at);
        }
        self.tree.rename(staged, path).map_err(at)
    }
}
