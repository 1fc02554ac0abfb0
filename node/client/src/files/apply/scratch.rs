//! Compares a task's use of scratch space with this machine, where the same paths may have files.

use std::collections::BTreeSet;

use swarm_protocol::workspace::{
    AccessKinds, FileChangeKind, WorkspaceManifest, WorkspacePath, WorkspaceReport, WorkspaceTask,
    WriteScope,
};

use super::is_appended;
use crate::files::tree::as_std_path;

/// A file of the user that the task has tried to remove, and that stays.
pub(super) fn find_discarded_removal<'a>(
    manifest: &'a WorkspaceManifest,
    task: &'a WorkspaceTask,
    report: &'a WorkspaceReport,
) -> Option<&'a WorkspacePath> {
    scratch_paths(manifest, task, report, AccessKinds::REMOVED).find(|it| as_std_path(it).exists())
}

/// A file that the task has removed, perhaps because it did not find an entry of `~/.cache` that the
/// user has. Programs look for their own caches all the time, so if the task has written a file
/// that may replace it, the names must be related.
pub(super) fn find_removal_after_cache_miss<'a>(
    manifest: &'a WorkspaceManifest,
    task: &'a WorkspaceTask,
    report: &'a WorkspaceReport,
) -> Option<&'a WorkspacePath> {
    let stem = |path: &WorkspacePath| {
        let mut parts = path.file_name()?.split(|byte| *byte == b'.');
        parts.next().filter(|it| !it.is_empty()).map(<[u8]>::to_vec)
    };
    let missed = scratch_paths(manifest, task, report, AccessKinds::OBSERVED).filter(|it| {
        manifest.is_rebuilt(it) && !manifest.describes(task, it) && as_std_path(it).exists()
    });
    let missed = Vec::from_iter(missed);
    let may_be_pruned =
        !has_new_file(task, report) && missed.iter().any(|it| as_std_path(it).is_file());
    let in_cache = missed
        .iter()
        .flat_map(|path| path.ancestors().take_while(|it| manifest.is_rebuilt(it)));
    let missed_stems = BTreeSet::from_iter(in_cache.filter_map(|it| stem(&it)));
    let removed = report
        .changes
        .iter()
        .filter(|it| it.kind == FileChangeKind::Remove);
    removed
        .map(|it| &it.path)
        .find(|it| may_be_pruned || stem(it).is_some_and(|it| missed_stems.contains(&it)))
}

/// Whether a task has written or moved a file, other than by appending to it.
pub(super) fn has_new_file(task: &WorkspaceTask, report: &WorkspaceReport) -> bool {
    report.changes.iter().any(|it| match it.kind {
        FileChangeKind::Write { .. } => !is_appended(task, report, &it.path),
        FileChangeKind::Link { .. } => true,
        _ => false,
    })
}

/// The paths outside well-known caches and `--without` that the task has used in one of these ways,
/// without writing them.
fn scratch_paths<'a>(
    manifest: &'a WorkspaceManifest,
    task: &'a WorkspaceTask,
    report: &'a WorkspaceReport,
    uses: AccessKinds,
) -> impl Iterator<Item = &'a WorkspacePath> {
    let accesses = report.accesses.iter().flat_map(|it| &it.paths);
    accesses
        .filter(move |(_, kinds)| {
            kinds.intersects(uses) && !kinds.intersects(AccessKinds::WRITTEN | AccessKinds::CREATED)
        })
        .map(|(path, _)| path)
        .filter(|path| manifest.write_scope(task, path) == WriteScope::Scratch)
        .filter(|path| {
            !path
                .ancestors()
                .any(|it| manifest.is_cache(&it) || manifest.without.contains(&it))
        })
}
