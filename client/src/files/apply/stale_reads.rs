//! Finds the tasks that have relied on a file which another task has changed.
//!
//! Tasks that merely read such a file would race locally too. But one that takes a lock relies on
//! seeing the others' changes, and so does one that removes a file: two that each remove a file because
//! the other's is equal would leave no copy. That anomaly of snapshot isolation is known as write skew.
//!
//! Not every lock counts, since each SQLite query takes some. Tasks that coordinate without a lock,
//! through `mkdir` or a test for a file, all succeed.

use swarm_protocol::workspace::{AccessKinds, FileChangeKind, WorkspacePath};

use super::validate::ValidatedResult;
use super::version::{ClaimedEffect, FileVersion, PathClaims};
use crate::files::compound::journal_of_index;

/// The local paths that a task has read or moved, if it has also taken a lock or removed a file.
pub(super) fn decisive_reads(result: &ValidatedResult<'_>) -> Vec<(WorkspacePath, AccessKinds)> {
    // Each machine of `--on-all` has its own files.
    let log = result
        .report
        .accesses
        .iter()
        .filter(|_| result.subdirectory.is_none());
    let accesses = log.flat_map(|it| &it.paths);
    let has_lock = accesses
        .clone()
        .any(|(path, kinds)| result.manifest.is_mutex(path, *kinds));
    let removes_file = result.accepted().any(|it| match it.change.kind {
        FileChangeKind::Remove => true,
        FileChangeKind::Symlink { .. } => it.baseline.is_some(),
        _ => false,
    });
    // Under a lock, even the absence of a file is a state that the tasks share.
    let is_decisive = |path| has_lock || (removes_file && result.entry(path).is_some());
    accesses
        .filter(|(path, kinds)| {
            kinds.intersects(AccessKinds::READ | AccessKinds::MOVED) && is_decisive(path)
        })
        // Every reader of a database builds the index of its write-ahead log.
        .filter(|(path, _)| journal_of_index(path).is_none())
        .filter_map(|(path, kinds)| Some((result.layout.locate(path).ok()?, *kinds)))
        .collect()
}

/// Those of the [`decisive_reads`] whose files another task has changed.
pub(super) fn stale_reads(result: &ValidatedResult<'_>, claims: &PathClaims) -> Vec<WorkspacePath> {
    let is_stale = |(path, kinds): &(WorkspacePath, AccessKinds)| {
        let claim = claims.get(path);
        let claim = claim.filter(|it| it.task_index != result.task_index || it.is_shared);
        claim.is_some_and(|it| match it.effect {
            ClaimedEffect::Touched { .. } | ClaimedEffect::Wrote(FileVersion::Directory) => false,
            ClaimedEffect::Appended { len } => len > 0,
            // Every task creates the lock file, and may remove it.
            ClaimedEffect::Wrote(FileVersion::Hashed { len: 0, .. }) | ClaimedEffect::Removed => {
                !kinds.contains(AccessKinds::LOCKED)
            }
            ClaimedEffect::Wrote(_) => true,
        })
    };
    let reads = decisive_reads(result).into_iter();
    reads.filter(is_stale).map(|(path, _)| path).collect()
}
