//! What an undo tells the user.

use std::collections::BTreeMap;
use std::path::PathBuf;

use swarm_protocol::workspace::WorkspacePath;

use super::operations::UndoOperation;
use super::reversal::{SkipReason, is_temporary};
use super::steps::{LoggedStep, is_in_trash};
use super::units::{CompoundFile, CompoundFiles};
use crate::files::tree::as_std_path;

/// What an undo has done.
#[derive(Debug, Default)]
pub struct UndoReport {
    /// The short ids of the run's jobs, in order. Only a Python process has several.
    pub jobs: Vec<String>,
    /// Whether an earlier undo had left nothing to do.
    pub was_undone: bool,
    /// With `was_undone`, the latest run in the same directory that can still be undone.
    pub earlier_job: Option<String>,
    /// What has become of each file and cache.
    pub actions: BTreeMap<String, UndoAction>,
    /// A sentence for each change that was not reversed.
    pub skipped: Vec<String>,
    /// Whether one of those is due to a file that has changed since the run, which a forced undo disregards.
    pub has_changed_files: bool,
    pub warnings: Vec<String>,
    /// The directories that have received the files of the run, one for each mount.
    pub trash_directories: Vec<PathBuf>,
}

/// What an undo does to a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UndoAction {
    Restored,
    Removed,
    /// It leaves this path, and is restored at its former one.
    MovedBack,
}

/// The net effect of operations on each of the user's files, by its path from `base`.
pub(super) fn describe_operations(
    operations: &[UndoOperation],
    base: &WorkspacePath,
) -> BTreeMap<String, UndoAction> {
    let mut actions = BTreeMap::new();
    for operation in operations {
        match operation {
            UndoOperation::Displace { path, .. } => drop(actions.insert(path, UndoAction::Removed)),
            UndoOperation::Rename { from, to, .. } => {
                actions.extend([(from, UndoAction::MovedBack), (to, UndoAction::Restored)]);
            }
            UndoOperation::Truncate { path, .. }
            | UndoOperation::Rewrite { path, .. }
            | UndoOperation::SetMetadata {
                path,
                mode: Some(_),
                ..
            }
            | UndoOperation::SetMetadata {
                path,
                modified: Some(_),
                ..
            } => {
                actions.insert(path, UndoAction::Restored);
            }
            UndoOperation::RemoveDirectory { path } => drop(actions.remove(path)),
            UndoOperation::CreateDirectory { .. } | UndoOperation::SetMetadata { .. } => {}
        }
    }
    actions.retain(|path, _| !is_temporary(path) && !is_in_trash(path));
    actions
        .into_iter()
        .map(|(path, action)| (path.display_from(base), action))
        .collect()
}

/// One sentence for each file or repository that has skipped steps.
pub(super) fn describe_skipped<'a>(
    skipped: impl Iterator<Item = (&'a LoggedStep, &'a SkipReason)>,
    units: &'a CompoundFiles,
    base: &WorkspacePath,
) -> Vec<String> {
    let mut subjects = BTreeMap::<&WorkspacePath, (&SkipReason, Option<&WorkspacePath>)>::new();
    for (step, reason) in skipped.filter(|(_, reason)| **reason != SkipReason::NotEmpty) {
        let (subject, original) = match units.of(step).next() {
            Some(CompoundFile::Repository(directory)) => (directory, None),
            _ => (&step.path, step.original_in_trash()),
        };
        let known = subjects.entry(subject).or_insert((reason, None));
        // A cause says more than its consequences, and the earliest step has the user's own version.
        if matches!(known.0, SkipReason::DependsOn(_)) {
            known.0 = reason;
        }
        known.1 = original
            .filter(|it| as_std_path(it).symlink_metadata().is_ok())
            .or(known.1);
    }
    let describe = |(subject, (reason, original)): (_, (_, Option<_>))| {
        let location = original.map_or_else(String::new, |it| format!("; the original is `{it}`"));
        explain(subject, reason, base) + &location
    };
    subjects.into_iter().map(describe).collect()
}

fn explain(subject: &WorkspacePath, reason: &SkipReason, base: &WorkspacePath) -> String {
    let show = |path: &WorkspacePath| format!("`{}`", path.display_from(base));
    let path = show(subject);
    match reason {
        SkipReason::Changed(changed) if changed == subject => {
            format!("kept {path}, which changed after the job")
        }
        SkipReason::Changed(changed) => {
            format!(
                "kept {path} as it is, because {} changed after the job",
                show(changed)
            )
        }
        SkipReason::Missing(missing) if missing == subject => {
            format!("cannot undo the change to {path}, which is no longer there")
        }
        SkipReason::Missing(missing) => {
            format!(
                "cannot undo the change to {path}, because {} is no longer there",
                show(missing)
            )
        }
        SkipReason::NotInTrash => {
            format!("cannot restore {path}, whose original is not in the trash")
        }
        SkipReason::InSharedDirectory => {
            format!("cannot undo what a task did to {path}, which is in a shared directory")
        }
        SkipReason::OpenForWriting => format!("kept {path}, which a program has open for writing"),
        SkipReason::DependsOn(other) if other == subject => {
            format!("did not undo the change to {path}")
        }
        SkipReason::DependsOn(other) => {
            format!(
                "did not undo the change to {path}, which goes with that to {}",
                show(other)
            )
        }
        SkipReason::MayBeLastCopy(original) => {
            format!(
                "kept {path}, because its task's change to {} cannot be undone",
                show(original)
            )
        }
        SkipReason::NotEmpty => format!("kept the directory {path}, which has newer files"),
        SkipReason::Failed(error) => format!("cannot restore {path}: {error}"),
    }
}
