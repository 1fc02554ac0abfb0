//! `swarm undo --force`: restores the originals that an undo would otherwise hold back.
//!
//! Invariant: what is at an original's path stays beside it, since it may be a later edit, or all that is
//! left of another file. Exclusions, journals, open files and a repository's later changes keep their protection.

use swarm_workspace::selector::{CONFLICT_INFIX, FileSelector, is_ignore_file};

use super::{PendingChange, RunReverter, SkipReason, StepResult};
use crate::files::apply::is_open_for_writing;
use crate::files::compound::database_companions;
use crate::files::trash::log::{OriginalFate, RecordedChange};
use crate::files::tree::FileStatus;

impl SkipReason {
    /// Whether restoring the original would lose nothing, as long as the current file is kept.
    const fn is_precaution(&self) -> bool {
        matches!(
            self,
            Self::Changed
                | Self::Occupied
                | Self::MayBeLastCopy
                | Self::WrittenMeanwhile
                | Self::RepositoryChanged(_)
                | Self::Consequence
        )
    }
}

impl RunReverter<'_> {
    /// Restores the original of a change that has been skipped for this `reason`, or returns a reason.
    pub(super) fn revert_by_force(
        &mut self,
        change: &PendingChange<'_>,
        reason: SkipReason,
    ) -> StepResult {
        let path = change.path;
        let mut closed_directories = self
            .skipped_directories
            .iter()
            .chain(&self.unguarded_directories);
        if !reason.is_precaution()
            || is_ignore_file(path)
            || !self.directories_with_rules_in(path).is_empty()
            || self.blocked_paths.contains(path)
            || closed_directories.any(|it| path.starts_with(it))
        {
            return Err(reason);
        }
        let current = self.status(path)?;
        if let RecordedChange::RemovedDirectory { mode, attributes } = change.change {
            return self.create_directory(change, current, *mode, attributes.as_ref());
        }
        let original = change.change.original();
        let Some(old) = original.filter(|it| matches!(it.fate, OriginalFate::Kept(_))) else {
            return Err(reason);
        };
        // A database needs the journal that belongs to its version.
        for companion in database_companions(path) {
            if self.index.logged_times.contains_key(&companion)
                || self.status(&companion)?.is_some()
            {
                return Err(reason);
            }
        }
        // Git would no longer see the later references that such a file has.
        let is_as_left = |current: FileStatus| matches!(change.change, RecordedChange::Placed { new, .. } if current.is_unchanged_since(new));
        if let Err(reason) = self.dependents.check_change(change, &self.index)
            && !current.is_none_or(is_as_left)
        {
            return Err(reason);
        }
        if self.is_in_place(change, old) || current.is_some_and(|it| it.is_directory()) {
            return Err(reason);
        }
        if is_open_for_writing(&mut self.tree, path) {
            return Err(SkipReason::OpenForWriting);
        }
        let source = self.find_original(change, old)?;
        if let Some(current) = current {
            let beside = self
                .tree
                .unused_path(path, &format!("{CONFLICT_INFIX}undone"))?;
            self.report_detached_links(change, &current);
            if !self.is_dry_run() {
                let state_directory = self.trash.main_root().with_file_name("");
                // The user may have added patterns on which later files will rely.
                if let Err(error) = FileSelector::keep_patterns(&state_directory, path) {
                    let path = path.display_from(&self.base);
                    let warning =
                        format!("the later patterns of `{path}` no longer apply: {error}");
                    self.report.warnings.push(warning);
                }
                self.tree.rename_examined(path, &current, &beside)?;
            }
            let [path, beside] = [path, &beside].map(|it| it.display_from(&self.base));
            let links = match current.links {
                1 => "",
                _ => ", with its other hard links",
            };
            let warning = match self.is_dry_run() {
                true => format!("what is at `{path}` would be kept as `{beside}`{links}"),
                false => format!("what was at `{path}` is kept as `{beside}`{links}"),
            };
            self.report.warnings.push(warning);
        }
        self.restore(&source, path, old)
    }
}
