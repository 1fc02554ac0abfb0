//! Notices tasks that expect each other's files in a directory, as when the last one merges them.
//!
//! If two local processes each change a directory and then list it, at
//! least one sees the other's change. Here neither does. That is only a warning, since a wildcard for
//! a task's own files lists the directory too. The same holds if each rewrites a file that the other reads.

use std::collections::BTreeSet;

use swarm_protocol::workspace::{AccessKinds, FileChangeKind, WorkspacePath};

use super::{ChangeApplier, TaskChanges};

#[derive(Default)]
pub(super) struct ListingMonitor {
    /// The directories that the tasks so far have changed and then listed.
    directories: BTreeSet<WorkspacePath>,
    /// The files that those which rewrite others have read.
    read_files: BTreeSet<WorkspacePath>,
    rewritten_files: BTreeSet<WorkspacePath>,
    has_warned: bool,
}

impl ChangeApplier {
    /// Warns once per delivery.
    pub(super) fn warn_about_stale_listing(&mut self, result: &TaskChanges<'_>) {
        // Each machine of `--on-all` has its own files, and a failed task may have another result.
        if self.listings.has_warned || result.subdirectory.is_some() || !result.is_success {
            return;
        }
        let mut listed = self.listed_after_change(result).into_iter();
        let shared = listed.find_map(|it| self.listings.directories.replace(it));
        if let Some(directory) = shared {
            let directory = directory.display_from(&self.manifest.working_directory);
            self.warnings.push(format!(
                "several tasks changed `{directory}` and then examined its entries, without seeing each other's changes; if they need to, do that step after the job"
            ));
            self.listings.has_warned = true;
        } else if let Some(path) = self.find_mutual_read(result) {
            let path = path.display_from(&self.manifest.working_directory);
            self.warnings.push(format!(
                "several tasks read files such as `{path}` without seeing each other's changes to them; if they need to, use `-j1`"
            ));
            self.listings.has_warned = true;
        }
    }

    /// An earlier task's file that this one has read, if an earlier one has read one of its files too.
    fn find_mutual_read(&mut self, result: &TaskChanges<'_>) -> Option<WorkspacePath> {
        let changes = result.report.changes.iter();
        let rewritten = changes.filter(|it| {
            it.content_len() > 0 && self.manifest.entry(result.task, &it.path).is_some()
        });
        let rewritten = BTreeSet::from_iter(rewritten.map(|it| &it.path));
        let log = result
            .report
            .accesses
            .as_ref()
            .filter(|_| !rewritten.is_empty())?;
        let read = log.paths.iter().filter_map(|(path, kinds)| {
            (kinds.contains(AccessKinds::READ) && !rewritten.contains(path)).then_some(path)
        });
        let monitor = &mut self.listings;
        let was_read = rewritten.iter().any(|it| monitor.read_files.contains(*it));
        let mutual = read
            .clone()
            .find(|it| was_read && monitor.rewritten_files.contains(*it));
        monitor.read_files.extend(read.cloned());
        monitor
            .rewritten_files
            .extend(rewritten.into_iter().cloned());
        mutual.cloned()
    }

    /// The directories to which a task has added an entry or from which it has removed one for good,
    /// and that it has listed afterwards.
    fn listed_after_change(&self, result: &TaskChanges<'_>) -> BTreeSet<WorkspacePath> {
        let Some(log) = &result.report.accesses else {
            return BTreeSet::new();
        };
        let changes = result.report.changes.iter();
        changes
            .filter(|it| {
                it.kind == FileChangeKind::Remove
                    || self.manifest.entry(result.task, &it.path).is_none()
            })
            .filter_map(|it| it.path.parent())
            .filter(|it| log.kinds(it).contains(AccessKinds::OBSERVED_AFTER_CHANGE))
            // Python and make list it by themselves, usually after a redirection has created a file.
            .filter(|it| *it != self.manifest.working_directory)
            .collect()
    }
}
