//! Compares a task's use of scratch space with this machine, where the same paths may have files.

use swarm_protocol::workspace::{
    AccessKinds, WorkspaceManifest, WorkspacePath, WorkspaceReport, WorkspaceTask, WriteScope,
};

use crate::files::tree::as_std_path;

/// A file of the user that the task has tried to remove, and that stays. Well-known caches and the
/// paths of `--without` do not count.
pub(super) fn find_discarded_removal<'a>(
    manifest: &WorkspaceManifest,
    task: &WorkspaceTask,
    report: &'a WorkspaceReport,
) -> Option<&'a WorkspacePath> {
    let is_exempt = |it: WorkspacePath| manifest.is_cache(&it) || manifest.without.contains(&it);
    let mut accesses = report.accesses.iter().flat_map(|it| &it.paths);
    let (path, _) = accesses.find(|(path, kinds)| {
        kinds.contains(AccessKinds::REMOVED)
            && !kinds.intersects(AccessKinds::WRITTEN | AccessKinds::CREATED)
            && manifest.write_scope(task, path) == WriteScope::Scratch
            && !path.ancestors().any(is_exempt)
            && as_std_path(path).exists()
    })?;
    Some(path)
}
