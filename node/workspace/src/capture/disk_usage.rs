//! Refuses lines that would print the disk usage of placeholders.
//!
//! A placeholder has the size of its file, but occupies no blocks. Without a tracer, `du` would
//! silently report zero, and with one it gets an estimate that ignores holes (decision 0210).

use std::ops::Bound;

use swarm_protocol::workspace::{
    EntryKind, FileContent, WorkspaceManifest, WorkspacePath, WorkspaceTask,
};

use super::plan::{PathUse, PathUses};
use super::{CaptureError, CapturedWorkspace};

/// Checks the directories that tasks measure. `common` applies to all of `tasks`.
pub(super) fn check_measured_directories(
    workspace: &CapturedWorkspace,
    common: &PathUses,
    tasks: &[PathUses],
) -> Result<(), CaptureError> {
    let is_measurement = |(path_use, _): &&(PathUse, WorkspacePath)| {
        matches!(path_use, PathUse::MeasuredTree | PathUse::MeasuredChildren)
    };
    let common: Vec<_> = common.iter().filter(is_measurement).collect();
    for (task, uses) in workspace.tasks.iter().zip(tasks) {
        let own = uses.iter().filter(is_measurement);
        for (path_use, directory) in own.chain(common.iter().copied()) {
            let is_recursive = *path_use == PathUse::MeasuredTree;
            if has_placeholder(&workspace.manifest, task, directory, is_recursive) {
                let working_directory = &workspace.manifest.working_directory;
                let shown = directory.display_from(working_directory);
                return Err(CaptureError::UnsentDiskUsage(shown));
            }
        }
    }
    Ok(())
}

fn has_placeholder(
    manifest: &WorkspaceManifest,
    task: &WorkspaceTask,
    directory: &WorkspacePath,
    is_recursive: bool,
) -> bool {
    let paths = [&manifest.entries, &task.entries]
        .into_iter()
        .flat_map(|entries| {
            let following = entries.range((Bound::Excluded(directory), Bound::Unbounded));
            following
                .map(|(path, _)| path)
                .take_while(|path| path.starts_with(directory))
        });
    paths
        .filter(|path| is_recursive || path.parent().as_ref() == Some(directory))
        .filter_map(|path| manifest.entry(task, path))
        .any(|entry| {
            matches!(
                entry.kind,
                EntryKind::File {
                    len: 1..,
                    content: FileContent::Placeholder
                }
            )
        })
}
