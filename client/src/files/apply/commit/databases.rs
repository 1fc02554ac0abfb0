//! Keeps a database and its journal together while a plan is carried out.
//!
//! See also: `in_use` refuses a result that would separate the two.

use std::collections::BTreeSet;

use super::entries::trash_conflict;
use super::{CommitTarget, StepRunner};
use crate::files::apply::ApplyError;
use crate::files::apply::problem::ConflictCause;
use crate::files::apply::steps::{PlacementStep, TaskPlan};
use crate::files::compound::{
    database_companions, database_of_journal, is_database, is_hot_journal,
};
use crate::files::trash::ObsoleteFile;
use crate::files::tree::{FileStatus, FileTree, LocalFileKind};

/// A transaction that was committed during an interruption is only in the journal, so the database
/// looks unchanged to the step that would replace it.
pub(super) fn check_are_unused(tree: &mut FileTree, plan: &TaskPlan) -> Result<(), ApplyError> {
    let written_in_place = BTreeSet::from_iter(plan.writes_in_place().map(|(_, path)| path));
    let is_newer = |it: FileStatus| plan.planned_at.is_some_and(|time| it.modified > time);
    let used = plan.paths().flat_map(database_companions).find(|journal| {
        tree.status(journal)
            .is_ok_and(|it| it.is_some_and(is_newer))
            && !written_in_place.contains(journal)
            && is_hot_journal(journal)
    });
    used.map_or(Ok(()), |journal| Err(ApplyError::DatabaseInUse { journal }))
}

impl StepRunner<'_> {
    /// Copies to the trash each database of which the plan writes only the journal. The next program
    /// that opens it, even for a query, merges the task's transactions into it for good.
    pub(super) fn keep_journaled_databases(&mut self) -> Result<(), ApplyError> {
        let plan = self.plan;
        let placed = plan.all_placements().map(|step| &step.path);
        let written = placed.chain(plan.writes_in_place().map(|(_, path)| path));
        for database in BTreeSet::from_iter(written.filter_map(database_of_journal)) {
            if let Some(status) = self.status(&database)?
                && status.kind == LocalFileKind::Regular
                && is_database(&database)
                && !plan.obsolete_files().any(|(path, _)| *path == database)
                && !plan.writes_in_place().any(|(_, path)| *path == database)
            {
                let old = ObsoleteFile {
                    status,
                    is_only_copy: false,
                };
                let CommitTarget { recorder, tree, .. } = &mut self.target;
                trash_conflict(
                    &database,
                    recorder.keep_snapshot(tree, self.id, &database, old),
                )?;
            }
        }
        Ok(())
    }

    /// Places a journal, unless a conflict has left the user's version of its database in place.
    pub(super) fn place_journal(&mut self, step: &PlacementStep) -> Result<(), ApplyError> {
        let is_written = self.plan.content_hashes.contains_key(&step.staged);
        let has_other_database =
            database_of_journal(&step.path).is_some_and(|it| self.has_problem_at(&it));
        if is_written && has_other_database && self.target.tree.has_inode(&step.staged, step.inode)
        {
            return self.keep_beside(&step.staged, &step.path, ConflictCause::DatabaseStays);
        }
        self.place(step)
    }

    /// Removes each journal whose database has been written, even after a problem elsewhere. The next
    /// program would merge the two.
    pub(super) fn remove_outdated_journals(&mut self) -> Result<(), ApplyError> {
        let plan = self.plan;
        let placed = plan.placements.iter().map(|step| &step.path);
        let written =
            BTreeSet::from_iter(placed.chain(plan.writes_in_place().map(|(_, path)| path)));
        for step in &plan.removals {
            if let Some(database) = database_of_journal(&step.path)
                && written.contains(&database)
                && !self.has_problem_at(&database)
                && !self.moves.is_moved(&step.path)
                && is_hot_journal(&step.path)
            {
                self.remove(step)?;
            }
        }
        Ok(())
    }
}
