//! Notices that a file which a task has read was edited meanwhile, so that its result is outdated.
//!
//! The result is delivered with a warning: a local run gives the same one if all tasks start at
//! once, and a repetition would lose the same race. A file that appears after the submission gets
//! no warning.

use std::collections::BTreeSet;
use std::time::Instant;

use swarm_protocol::workspace::{
    AccessKinds, EntryKind, FileContent, FileTime, WorkspaceEntry, WorkspaceManifest,
    WorkspacePath, WorkspaceReport, WorkspaceTask,
};
use swarm_workspace::capture::is_downloaded_file;

use super::version::{FileVersion, PathClaims, starts_with};
use crate::files::tree::{FileTree, LocalFileKind};

/// The files that all tasks name are examined again after this many times as long as that took.
const RECHECK_FACTOR: u32 = 20;
/// Maximum number of edited files that get a warning of their own.
const WARNINGS_MAX: usize = 10;

/// A sent file that something other than the run has changed or removed since.
#[derive(Clone)]
pub(super) struct EditedInput {
    path: WorkspacePath,
    pub(super) modified: FileTime,
}

#[derive(Default)]
pub(super) struct InputMonitor {
    /// The edited ones among the files that all tasks name.
    common: Vec<EditedInput>,
    /// Until when `common` is trusted.
    valid_until: Option<Instant>,
    reported: BTreeSet<WorkspacePath>,
}

impl InputMonitor {
    /// The edited files that a task names or has read.
    pub(super) fn find_edits(
        &mut self,
        tree: &mut FileTree,
        claims: &PathClaims,
        manifest: &WorkspaceManifest,
        task: &WorkspaceTask,
        report: &WorkspaceReport,
    ) -> Vec<EditedInput> {
        let mut edit_of = |path| find_edit(tree, claims, path, manifest.entry(task, path)?);
        let started = Instant::now();
        if self.valid_until.is_none_or(|time| time <= started) {
            self.common = manifest
                .named_inputs
                .iter()
                .filter_map(&mut edit_of)
                .collect();
            self.valid_until = Some(started + started.elapsed() * RECHECK_FACTOR);
        }
        let accesses = report.accesses.iter().flat_map(|log| &log.paths);
        let read =
            accesses.filter_map(|(path, kinds)| kinds.contains(AccessKinds::READ).then_some(path));
        let own = task.entries.keys().chain(&task.shared_inputs).chain(read);
        let mut edits = Vec::from_iter(own.filter_map(edit_of));
        edits.extend(self.common.iter().cloned());
        // If the task has changed the file too, that is an append or a conflict.
        let changes = &report.changes;
        edits.retain(|edit| {
            changes
                .binary_search_by(|it| it.path.cmp(&edit.path))
                .is_err()
        });
        // A script names the log to which its caller appends. The report of a task with changes tells
        // whether it has read that.
        if let Some(log) = report.accesses.as_ref().filter(|_| !changes.is_empty()) {
            edits.retain(|EditedInput { path, .. }| {
                log.kinds(path).contains(AccessKinds::READ)
                    || task.items.contains(path)
                    || !has_only_grown(tree, path, manifest.entry(task, path))
            });
        }
        edits
    }

    pub(super) const fn forget_common_edits(&mut self) {
        self.valid_until = None;
    }

    /// The warning about an edit, unless it would repeat one or there have been too many.
    pub(super) fn warning(
        &mut self,
        edit: &EditedInput,
        directory: &WorkspacePath,
    ) -> Option<String> {
        if self.reported.len() > WARNINGS_MAX || !self.reported.insert(edit.path.clone()) {
            return None;
        }
        Some(match self.reported.len() > WARNINGS_MAX {
            true => "more inputs have changed since the job was submitted".to_owned(),
            false => format!(
                "`{}` has changed since the job was submitted, so the results are those of its earlier content",
                edit.path.display_from(directory)
            ),
        })
    }
}

fn find_edit(
    tree: &mut FileTree,
    claims: &PathClaims,
    path: &WorkspacePath,
    entry: &WorkspaceEntry,
) -> Option<EditedInput> {
    let EntryKind::File {
        len,
        content: FileContent::Sent(_),
    } = entry.kind
    else {
        return None;
    };
    if claims.contains_key(path) || is_downloaded_file(entry) {
        return None;
    }
    let modified = match tree.status(path).ok()? {
        // This run may have moved or removed its directory.
        None if path.ancestors().any(|it| claims.contains_key(&it)) => return None,
        None => entry.modified,
        Some(status) => {
            let is_unedited = status.kind != LocalFileKind::Regular
                || (status.len, status.modified) == (len, entry.modified)
                || FileVersion::of(entry).matches(tree, path, &status).ok()?;
            (!is_unedited).then_some(status.modified)?
        }
    };
    let path = path.clone();
    Some(EditedInput { path, modified })
}

fn has_only_grown(
    tree: &mut FileTree,
    path: &WorkspacePath,
    entry: Option<&WorkspaceEntry>,
) -> bool {
    match entry.map(FileVersion::of) {
        Some(FileVersion::Hashed { len, hash }) => {
            starts_with(tree, path, len, hash).unwrap_or(false)
        }
        _ => false,
    }
}
