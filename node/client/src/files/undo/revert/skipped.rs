//! The changes that are not reversed: why, what they hold back, and what the user is told.

use std::io;

use swarm_protocol::workspace::WorkspacePath;
use swarm_workspace::selector::{IGNORE_FILE_NAME, is_ignore_file};

use super::{PendingChange, RunReverter};
use crate::files::trash::log::{Original, OriginalFate, RecordedChange};
use crate::files::tree::ConcurrentChangeError;

/// Why a change is not reversed.
pub(super) enum SkipReason {
    Changed,
    /// Another file has taken the original's place.
    Occupied,
    /// The file was moved, and has been edited, linked, replaced or removed under its new name.
    MovedAndChanged,
    /// The user has moved or removed the file or its directory.
    Missing,
    /// This later job has moved or removed the file, and undoing that would bring it back.
    TakenByLaterJob(String),
    /// It may have been made from a file that is no longer there.
    MayBeLastCopy,
    /// Its task has made it from this file, which the user has since moved, deleted or emptied.
    InputIsGone(WorkspacePath),
    NotEmpty,
    OpenForWriting,
    /// The original has been copied back, and another program's bytes may lie in its midst.
    WrittenMeanwhile,
    /// It is a database or its journal, and the other one, which has this path, is newer than the run.
    DatabaseChanged(WorkspacePath),
    /// It is in this repository, whose newer files may refer to it.
    RepositoryChanged(WorkspacePath),
    /// It is an ignore file that the user has come to rely on.
    ExcludesNewerFile,
    /// The ignore file of a directory around it could not be restored.
    MissingIgnoreFile,
    /// The original is or was excluded, and would not be at its former path.
    NoLongerExcluded,
    /// Another run has made this directory around it an environment, which is shipped as a whole.
    InLaterEnvironment(WorkspacePath),
    /// The original is withheld, and would be written into a file with a name that is not.
    LinkedToSentFile,
    /// Another message has the reason.
    Consequence,
    Failed(io::Error),
}

pub(super) type StepResult<T = ()> = Result<T, SkipReason>;

impl From<io::Error> for SkipReason {
    fn from(error: io::Error) -> Self {
        match ConcurrentChangeError::is_in(&error) {
            true => Self::Changed,
            false => Self::Failed(error),
        }
    }
}

impl SkipReason {
    /// Whether the cause is known to pass. Any other may last until the trash expires.
    pub(super) fn is_transient(&self) -> bool {
        match self {
            Self::OpenForWriting => true,
            Self::Failed(error) => matches!(
                error.kind(),
                io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
            ),
            _ => false,
        }
    }
}

impl<'a> RunReverter<'a> {
    /// Keeps the earlier changes that depend on this one from being reversed.
    pub(super) fn hold_back(&mut self, change: &PendingChange<'a>) {
        self.blocked_paths.insert(change.path);
        let old = change.change.original();
        if matches!(change.change, RecordedChange::Removed(_)) {
            self.unrestored_tasks.insert(change.task);
        }
        if is_ignore_file(change.path) && old.is_some() && !self.equals_original(change) {
            self.unguarded_directories.extend(change.path.parent());
        }
        if let Some(old) = old.filter(|old| matches!(old.fate, OriginalFate::Moved(_))) {
            self.pinned_inodes
                .insert(self.index.identity(change.path, &old.status));
        }
    }

    /// Whether the path has the content of its original again, as after `git restore`.
    fn equals_original(&mut self, change: &PendingChange<'_>) -> bool {
        let (Some(original), Ok(Some(current))) =
            (self.original_in_trash(change), self.status(change.path))
        else {
            return false;
        };
        self.status(&original)
            .is_ok_and(|it| it.is_some_and(|it| it.len == current.len))
            && matches!(
                self.continues_with(change.path, &current, 0, &original),
                Ok(true)
            )
    }

    /// The intact version of a change's original, or else the edited one.
    pub(super) fn original_in_trash(
        &mut self,
        change: &PendingChange<'_>,
    ) -> Option<WorkspacePath> {
        let old = change.change.original()?;
        match &old.fate {
            OriginalFate::Kept(kept) if self.status(kept).is_ok_and(|it| it.is_some()) => {
                let intact = self.intact_version(kept, &old.status).ok().flatten();
                Some(intact.unwrap_or_else(|| kept.clone()))
            }
            _ => self.copy_of_moved_file(old),
        }
    }

    /// Where the file is that a change has moved away.
    fn new_name_of(&mut self, change: &PendingChange<'_>) -> Option<&'a WorkspacePath> {
        let old = change
            .change
            .original()
            .filter(|it| matches!(it.fate, OriginalFate::Moved(_)))?;
        let names = self.current_names(self.index.identity(change.path, &old.status));
        names.into_iter().find(|it| *it != change.path)
    }

    /// `recovered` is where the original is if it has left the trash.
    pub(super) fn report_skipped(
        &mut self,
        change: &PendingChange<'_>,
        reason: &SkipReason,
        recovered: Option<WorkspacePath>,
    ) {
        let location = match recovered {
            Some(location) => Some(location),
            None => self.original_in_trash(change),
        };
        if let Some(Original {
            fate: OriginalFate::Kept(kept),
            ..
        }) = change.change.original()
            && location.as_ref().is_some_and(|it| it != kept)
            && self.status(kept).is_ok_and(|it| it.is_some())
        {
            self.warn_about_edited_original(change.path, kept);
        }
        self.report.has_held_back_original |= location.is_some() && !reason.is_transient();
        let original = location.map_or_else(String::new, |it| format!("; the original is `{it}`"));
        let path = change.path.display_from(&self.base);
        let reason = match reason {
            SkipReason::Consequence if self.lost_moves.contains(&change.entry.offset) => {
                &SkipReason::MovedAndChanged
            }
            reason => reason,
        };
        let mut message = match reason {
            SkipReason::Consequence if original.is_empty() => return,
            SkipReason::Consequence => format!("did not restore `{path}`{original}"),
            SkipReason::Changed => {
                format!("kept `{path}`, which changed after the job{original}")
            }
            SkipReason::Occupied => {
                format!("kept `{path}`, which was created after the job{original}")
            }
            SkipReason::MovedAndChanged => {
                format!(
                    "cannot restore `{path}`, which was moved, and then changed, linked or removed under its new name"
                )
            }
            SkipReason::Missing => {
                format!(
                    "cannot undo the change to `{path}`, because it or its directory is no longer there{original}"
                )
            }
            SkipReason::TakenByLaterJob(job) => {
                format!(
                    "cannot remove `{path}`, which {job} has moved or removed; undo that job first"
                )
            }
            SkipReason::MayBeLastCopy => {
                format!("kept `{path}`, which may be all that is left of another file{original}")
            }
            SkipReason::InputIsGone(input) => {
                let input = input.display_from(&self.base);
                format!(
                    "kept `{path}`, which may be all that is left of `{input}`; `--force` moves it to the trash{original}"
                )
            }
            SkipReason::NotEmpty => format!("kept the directory `{path}`, which has newer files"),
            SkipReason::OpenForWriting => {
                format!("kept `{path}`, which a program has open for writing{original}")
            }
            SkipReason::WrittenMeanwhile => {
                format!("a program has written to `{path}` while it was being restored{original}")
            }
            SkipReason::DatabaseChanged(companion) => {
                let companion = companion.display_from(&self.base);
                format!(
                    "did not undo the change to `{path}`, because `{companion}` has changed, and a database needs both{original}"
                )
            }
            SkipReason::RepositoryChanged(_) if !original.is_empty() => {
                format!("did not restore `{path}`, because its repository has changed{original}")
            }
            SkipReason::RepositoryChanged(repository) => {
                let repository = repository.display_from(&self.base);
                let message = format!(
                    "kept the job's changes to the repository `{repository}`, on which later ones may depend"
                );
                if self.report.skipped.contains(&message) {
                    return;
                }
                message
            }
            SkipReason::ExcludesNewerFile => {
                format!("kept `{path}`, which excludes files that may be newer{original}")
            }
            SkipReason::MissingIgnoreFile => {
                format!(
                    "cannot restore `{path}` without the ignore file of its directory{original}"
                )
            }
            SkipReason::NoLongerExcluded => {
                format!(
                    "did not restore `{path}`, because `{IGNORE_FILE_NAME}` would not exclude it at its former path{original}"
                )
            }
            SkipReason::InLaterEnvironment(environment) => {
                let environment = environment.display_from(&self.base);
                format!(
                    "did not restore `{path}`, because a later job has made `{environment}` an environment, which is shipped as a whole{original}"
                )
            }
            SkipReason::LinkedToSentFile => {
                format!(
                    "did not restore `{path}`, because later jobs would send it through another hard link{original}"
                )
            }
            SkipReason::Failed(error) => format!("cannot restore `{path}`: {error}{original}"),
        };
        if let Some(name) = self.new_name_of(change).filter(|_| original.is_empty()) {
            message += &format!("; it is now `{}`", name.display_from(&self.base));
        }
        self.report.skipped.push(message);
    }
}
