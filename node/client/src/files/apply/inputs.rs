//! Notices that the user has edited a file which a task names, so that its result is outdated.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use swarm_protocol::workspace::{
    EntryKind, FileContent, FileTime, WorkspaceEntry, WorkspacePath, WorkspaceReport, WorkspaceTask,
};

use super::ChangeApplier;
use super::version::FileVersion;
use crate::files::tree::LocalFileKind;

/// The files that all tasks name are examined again after this many times as long as that took.
const RECHECK_FACTOR: u32 = 20;
/// Maximum number of edited files that get a warning of their own.
const WARNINGS_MAX: usize = 10;

#[derive(Default)]
pub(super) struct InputMonitor {
    /// The edited ones among the files that all tasks name, with their times.
    common: Vec<(WorkspacePath, FileTime)>,
    /// Until when `common` is trusted.
    valid_until: Option<Instant>,
    reported: BTreeSet<WorkspacePath>,
}

impl ChangeApplier {
    /// Warns about the files that a task names, and that something other than this run has changed
    /// since they were sent. Returns the earliest of their modification times.
    pub fn check_inputs(
        &mut self,
        task: &WorkspaceTask,
        report: &WorkspaceReport,
    ) -> Option<FileTime> {
        if !self.layout.is_in_place() {
            return None;
        }
        let manifest = Arc::clone(&self.manifest);
        let started = Instant::now();
        if self.inputs.valid_until.is_none_or(|time| time <= started) {
            let named = manifest.named_inputs.iter();
            let edited = named.filter_map(|path| self.edit_of(path, manifest.entries.get(path)?));
            self.inputs.common = edited.collect();
            let pause = started.elapsed() * RECHECK_FACTOR;
            self.inputs.valid_until = Some(started + pause);
        }
        let own = task.entries.keys().chain(&task.shared_inputs);
        let mut edited =
            Vec::from_iter(own.filter_map(|path| self.edit_of(path, manifest.entry(task, path)?)));
        edited.extend(self.inputs.common.iter().cloned());
        // If the task has changed the file too, that is an append or a conflict.
        edited.retain(|(path, _)| {
            report
                .changes
                .binary_search_by(|it| it.path.cmp(path))
                .is_err()
        });
        for (path, _) in &edited {
            self.warn_about_edit(path);
        }
        edited.into_iter().map(|(_, time)| time).min()
    }

    fn edit_of(
        &mut self,
        path: &WorkspacePath,
        entry: &WorkspaceEntry,
    ) -> Option<(WorkspacePath, FileTime)> {
        let EntryKind::File {
            len,
            content: FileContent::Sent(_),
        } = entry.kind
        else {
            return None;
        };
        if self.journal.claims().contains_key(path) {
            return None;
        }
        let status = self.tree.status(path).ok()??;
        let is_untouched = status.kind != LocalFileKind::Regular
            || (status.len, status.modified) == (len, entry.modified);
        if is_untouched {
            return None;
        }
        let has_same_content = FileVersion::of(entry)
            .matches(&mut self.tree, path, &status)
            .ok()?;
        (!has_same_content).then(|| (path.clone(), status.modified))
    }

    fn warn_about_edit(&mut self, path: &WorkspacePath) {
        let reported = &mut self.inputs.reported;
        if reported.len() > WARNINGS_MAX || !reported.insert(path.clone()) {
            return;
        }
        self.warnings.push(match reported.len() > WARNINGS_MAX {
            true => "more inputs have changed since the job was submitted".to_owned(),
            false => format!(
                "`{}` has changed since the job was submitted, so the results are those of its earlier content",
                self.layout.display(path)
            ),
        });
    }
}
