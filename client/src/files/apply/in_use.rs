//! Keeps a result from losing the writes of a local program, and from separating a database from its
//! journal. Such a result is a conflict as a whole.

use std::collections::BTreeSet;

use swarm_protocol::workspace::{EntryKind, FileChangeKind, WorkspacePath};

use super::open_files::{has_open_companion, has_record_lock, is_open_for_writing};
use super::problem::{ApplyProblem, ProblemKind};
use super::validate::{AcceptedChange, ValidatedResult};
use super::version::{ClaimedEffect, PathClaims};
use crate::files::compound::{
    database_companions, database_of_journal, is_database, is_hot_journal,
};
use crate::files::tree::{FileTree, LocalFileKind};

/// Returns the conflict because of which none of a result's changes may be applied.
pub(super) fn check(
    result: &ValidatedResult<'_>,
    tree: &mut FileTree,
    claims: &PathClaims,
) -> Result<(), ApplyProblem> {
    let sources = result.accepted().filter_map(|it| match &it.change.kind {
        FileChangeKind::Link { source } => Some(source),
        _ => None,
    });
    let moved = BTreeSet::from_iter(sources);
    for change in result.accepted() {
        let path = &change.target;
        // A program goes on writing to a moved file, unless it finds that by the name of another.
        let loses_writes = || !moved.contains(&change.change.path) || has_open_companion(path);
        let conflict = if removes_file(change) && loses_writes() && is_open_for_writing(tree, path)
        {
            ProblemKind::OpenForWriting
        } else if let Some(companion) = separated_companion(result, tree, claims, change) {
            ProblemKind::DatabaseChanged(result.layout.display(&companion))
        } else if rewrites_file(change) && has_record_lock(tree, path) {
            // A database engine that holds a lock trusts its cache, and would mix that into the new content.
            ProblemKind::Locked
        } else {
            continue;
        };
        return Err(result.problem(path, conflict));
    }
    Ok(())
}

/// Whether a result changes the journal of a local database, and so must not be applied in part.
pub(super) fn changes_journal(result: &ValidatedResult<'_>) -> bool {
    let mut databases = result
        .accepted()
        .filter_map(|it| database_of_journal(&it.target));
    databases.any(|it| is_database(&it))
}

fn removes_file(
    AcceptedChange {
        change, baseline, ..
    }: &AcceptedChange<'_>,
) -> bool {
    baseline.is_some_and(|it| matches!(it.kind, EntryKind::File { .. }))
        && matches!(
            change.kind,
            FileChangeKind::Remove
                | FileChangeKind::CreateDirectory
                | FileChangeKind::Symlink { .. }
        )
}

const fn rewrites_file(
    AcceptedChange {
        change, baseline, ..
    }: &AcceptedChange<'_>,
) -> bool {
    baseline.is_some()
        && matches!(
            change.kind,
            FileChangeKind::Write { .. }
                | FileChangeKind::Link { .. }
                | FileChangeKind::Symlink { .. }
        )
}

/// The local journal or database that stays as it is, and would no longer match the changed file.
fn separated_companion(
    result: &ValidatedResult<'_>,
    tree: &mut FileTree,
    claims: &PathClaims,
    AcceptedChange { change, target, .. }: &AcceptedChange<'_>,
) -> Option<WorkspacePath> {
    if change.kind == FileChangeKind::Metadata {
        return None;
    }
    let database = database_of_journal(target);
    let companions = database_companions(target).into_iter();
    let mut companions = companions.zip(database_companions(&change.path));
    let found = companions.find(|(local, in_workspace)| {
        let status = tree.status(local).ok().flatten();
        let Some(status) = status.filter(|it| it.kind == LocalFileKind::Regular) else {
            return false;
        };
        // A wildcard gives each file of a database its own task.
        let is_delivered = claims
            .get(local)
            .is_some_and(|it| !matches!(it.effect, ClaimedEffect::Touched { .. }));
        if is_delivered || result.changes_content(in_workspace) {
            return false;
        }
        if database.as_ref() != Some(local) {
            return is_hot_journal(local);
        }
        let submitted = result.entry(in_workspace).filter(|_| local == in_workspace);
        let takes_journal_away = change.content_len() == 0 && is_hot_journal(target);
        is_database(local)
            && (takes_journal_away
                || submitted.is_none_or(|it| it.modified != status.modified)
                || is_open_for_writing(tree, local)
                || has_record_lock(tree, local))
    });
    found.map(|(local, _)| local)
}
