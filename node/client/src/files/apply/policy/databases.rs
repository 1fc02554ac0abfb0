//! Keeps a result from losing the writes of a local program, and from separating a database from its journal.
//!
//! See also: `apply::databases` keeps the originals while an accepted result is applied.

use std::os::unix::fs::MetadataExt as _;

use swarm_protocol::workspace::{EntryKind, FileChangeKind, WorkspacePath};

use super::ResultPolicy;
use crate::files::apply::layout::DestinationLayout;
use crate::files::apply::overwrite::{has_open_companion, has_record_lock, is_open_for_writing};
use crate::files::apply::problem::{ProblemKind, Refusal};
use crate::files::apply::validate::AcceptedChange;
use crate::files::apply::version::ClaimedEffect;
use crate::files::compound::{
    database_companions, database_of_journal, has_no_transaction, is_database, is_hot_journal,
    journal_of_index,
};
use crate::files::tree::{FileTree, LocalFileKind, as_std_path};

impl ResultPolicy<'_> {
    /// The conflict of a change with a program that is using its file, or with the rest of its database.
    pub(super) fn find_database_conflict(
        &mut self,
        accepted: &AcceptedChange<'_>,
        layout: &DestinationLayout,
    ) -> Option<ProblemKind> {
        if self.removes_file_being_written(accepted) {
            return Some(ProblemKind::OpenForWriting);
        }
        let companion = self
            .changed_database_companion(accepted)
            .or_else(|| self.mismatched_database_companion(accepted));
        if let Some(companion) = companion {
            return Some(ProblemKind::DatabaseChanged(layout.display(&companion)));
        }
        self.replaces_locked_file(accepted)
            .then_some(ProblemKind::Locked)
    }

    /// Checks that a database and its journal change only under their own names, by which the other
    /// checks and the trash find the rest.
    pub(super) fn check_journal_alias(&self, accepted: &AcceptedChange<'_>) -> Result<(), Refusal> {
        let path = &accepted.target;
        // Its database may arrive at any time.
        let is_journal = |it: &WorkspacePath| {
            database_of_journal(it)
                .or_else(|| journal_of_index(it))
                .is_some()
        };
        let has_linked_database = self.adds_content(accepted)
            && database_of_journal(path).is_some_and(|it| self.will_have_other_name(&it));
        let is_aliased = has_linked_database
            || match &accepted.change.kind {
                FileChangeKind::Symlink { .. } => is_journal(path),
                FileChangeKind::Link { source } if !self.is_redirected => {
                    !self.is_renamed(source) && (is_journal(path) || is_journal(source))
                }
                FileChangeKind::Append { .. }
                | FileChangeKind::Write {
                    keeps_inode: true, ..
                } => !self.is_redirected && has_hard_link(path) && is_database(path),
                _ => false,
            };
        match is_aliased {
            true => Err(Refusal::AliasOfJournal),
            false => Ok(()),
        }
    }

    /// Whether the file at a path has several hard links after the result.
    fn will_have_other_name(&self, path: &WorkspacePath) -> bool {
        match self.changes.get(path) {
            Some(FileChangeKind::Link { source }) => {
                !self.is_redirected && !self.is_renamed(source)
            }
            Some(
                FileChangeKind::Remove
                | FileChangeKind::Write {
                    keeps_inode: false, ..
                },
            ) => false,
            _ => has_hard_link(path) || self.new_name_counts.contains_key(path),
        }
    }

    fn removes_file_being_written(&mut self, accepted: &AcceptedChange<'_>) -> bool {
        matches!(
            accepted.change.kind,
            FileChangeKind::Remove
                | FileChangeKind::CreateDirectory
                | FileChangeKind::Symlink { .. }
        ) && accepted
            .baseline
            .is_some_and(|it| matches!(it.kind, EntryKind::File { .. }))
            && (!self.new_name_counts.contains_key(&accepted.change.path)
                || has_open_companion(&accepted.target))
            && is_open_for_writing(self.tree, &accepted.target)
    }

    /// A database engine that holds a lock trusts its cache, and would mix that into the new content.
    fn replaces_locked_file(&mut self, accepted: &AcceptedChange<'_>) -> bool {
        accepted.baseline.is_some()
            && matches!(
                accepted.change.kind,
                FileChangeKind::Write { .. }
                    | FileChangeKind::Link { .. }
                    | FileChangeKind::Symlink { .. }
            )
            && has_record_lock(self.tree, &accepted.target)
    }

    /// The journal of a changed database, or the database of a changed journal, if a local program has
    /// written to that since the submission. Also a journal that the task leaves behind, since SQLite
    /// would delete it, and the trash would then have only half of the database.
    fn changed_database_companion(
        &mut self,
        accepted: &AcceptedChange<'_>,
    ) -> Option<WorkspacePath> {
        if accepted.change.kind == FileChangeKind::Metadata && !self.adds_content(accepted) {
            return None;
        }
        let in_workspace = database_companions(&accepted.change.path);
        let mut companions = database_companions(&accepted.target)
            .into_iter()
            .zip(in_workspace);
        let found = companions.find(|(local, companion)| {
            let Some(status) = self.local_status(local) else {
                return false;
            };
            let is_newer = match self.manifest.entry(self.task, companion) {
                // The times of a copy say nothing.
                _ if local != companion => false,
                Some(entry) => status.modified != entry.modified,
                // Its directory may not have been listed.
                None => accepted
                    .baseline
                    .is_some_and(|it| status.modified >= it.modified),
            };
            let is_left_behind = || {
                accepted.baseline.is_some()
                    && !self.changes_content(companion)
                    && is_hot_journal(local)
            };
            let is_separated = match self.claims.get(local).map(|it| &it.effect) {
                None => is_newer || is_left_behind(),
                Some(ClaimedEffect::Touched { .. }) => is_left_behind(),
                Some(_) => false,
            };
            status.kind == LocalFileKind::Regular && is_separated
        });
        found.map(|(local, _)| local)
    }

    /// Whether the result changes more of a workspace path than its mode and time.
    fn changes_content(&self, path: &WorkspacePath) -> bool {
        self.changes
            .get(path)
            .is_some_and(|it| **it != FileChangeKind::Metadata)
    }

    /// The file that stays while a change takes its journal or that journal's index away, or a journal
    /// next to which it moves another database. A wildcard gives each of these files its own task.
    fn mismatched_database_companion(
        &self,
        accepted: &AcceptedChange<'_>,
    ) -> Option<WorkspacePath> {
        let path = &accepted.target;
        let is_file = |it: &WorkspacePath| as_std_path(it).is_file();
        let written_database = database_of_journal(path).filter(|_| self.adds_content(accepted));
        // A program needs its own journal, and a task's would take effect after transactions that the trash lacks.
        let is_locked = |it: &_| has_record_lock(&mut FileTree::default(), it);
        let changes_journal =
            written_database.is_some() || accepted.change.kind != FileChangeKind::Metadata;
        if let Some(database) = database_of_journal(path).filter(|_| changes_journal)
            && (has_open_companion(path) || is_locked(&database))
        {
            return Some(database);
        }
        // SQLite may delete one journal when it applies another.
        let other_journal = written_database.and_then(|database| {
            let mut journals = database_companions(&database).into_iter();
            journals.find(|it| it != path && is_hot_journal(it))
        });
        let companion = match accepted.change.kind {
            _ if other_journal.is_some() => other_journal,
            FileChangeKind::Remove
            | FileChangeKind::CreateDirectory
            | FileChangeKind::Write { len: 0, .. } => database_of_journal(path)
                .filter(|it| is_file(it) && is_hot_journal(path))
                .or_else(|| journal_of_index(path).filter(is_hot_journal)),
            FileChangeKind::Link { ref source } => {
                // Only beside its database can a journal without a signature be recognized.
                let is_hot = |it: &WorkspacePath| {
                    is_hot_journal(it)
                        || (is_file(it) && is_database(source) && !has_no_transaction(it))
                };
                database_companions(path).into_iter().find(is_hot)
            }
            _ => None,
        };
        let companion = companion?;
        let directory = accepted.change.path.parent()?;
        let in_workspace = directory.join(companion.file_name()?).ok()?;
        (!self.changes_content(&in_workspace)).then_some(companion)
    }
}

/// Whether a local file has several names.
fn has_hard_link(path: &WorkspacePath) -> bool {
    let metadata = as_std_path(path).symlink_metadata();
    metadata.is_ok_and(|it| it.is_file() && it.nlink() > 1)
}
