//! Notices tasks that coordinate through files, as when the last one merges those of the others.
//!
//! If two local processes each change a directory and then list it, at
//! least one sees the other's change. Here neither does. That is only a warning, since a wildcard for
//! a task's own files lists the directory too. Other signs of coordination get one as well.

use std::collections::{BTreeMap, BTreeSet};

use swarm_protocol::workspace::{
    AccessKinds, CommandPart, FileChange, FileChangeKind, WorkspaceManifest, WorkspacePath,
    WorkspaceReport, WorkspaceTask,
};

use super::{ChangeApplier, TaskChanges};
use crate::files::tree::FileTree;

/// With fewer tasks, a local run could well have had all of them list a directory before any wrote.
const LISTING_TASKS_MIN: usize = 3;
/// What programs put before the number when they create the next free directory.
const NUMBERED_DIRECTORY_STEMS: [&str; 8] = [
    "",
    "attempt",
    "exp",
    "experiment",
    "job",
    "run",
    "trial",
    "version",
];

#[derive(Default)]
pub(super) struct CoordinationMonitor {
    /// The directories that the tasks so far have changed and then listed.
    directories: BTreeSet<WorkspacePath>,
    /// How many of them have listed each output directory, and then added to it.
    listing_tasks: BTreeMap<WorkspacePath, usize>,
    numbered_directories: BTreeSet<WorkspacePath>,
    stamp_files: BTreeSet<WorkspacePath>,
    /// The directories that they have claimed or left empty, by parent.
    markers: BTreeMap<WorkspacePath, MarkerDirectories>,
    /// The sent files that they have changed, each with what its task has done to it.
    rewritten_files: BTreeMap<WorkspacePath, AccessKinds>,
    has_reported_directory: bool,
    has_reported_creation: bool,
    has_reported_read: bool,
}

/// Compares the listings of different jobs, over which a pool spreads its calls.
pub(crate) struct SharedListingMonitor {
    /// The latest job that has changed and then listed each directory.
    jobs: BTreeMap<WorkspacePath, String>,
    has_warned: bool,
}

#[derive(Default)]
struct MarkerDirectories {
    created: BTreeSet<WorkspacePath>,
    /// One that several tasks have created.
    repeated: Option<WorkspacePath>,
}

impl ChangeApplier {
    /// Warns once per delivery.
    pub(super) fn warn_about_stale_listing(&mut self, result: &TaskChanges<'_>) {
        // Each machine of `--on-all` has its own files, and a failed task may have another result.
        if self.coordination.has_reported_directory
            || result.subdirectory.is_some()
            || !result.is_success
        {
            return;
        }
        let mut listed =
            listed_after_change(&self.manifest, result.task, result.report).into_iter();
        let shared = listed.find_map(|it| self.coordination.directories.replace(it));
        let shared = shared.or_else(|| self.count_listings_of_outputs(result));
        if let Some(directory) = shared {
            self.warnings
                .push(stale_listing_warning(&directory, &self.manifest));
            self.coordination.has_reported_directory = true;
        } else if let Some(directory) = self
            .find_shared_number(result)
            .or_else(|| self.find_shared_marker(result))
        {
            let directory = directory.display_from(&self.manifest.working_directory);
            self.warnings.push(format!(
                "several tasks created `{directory}` without seeing each other's changes; if each needs its own directory, name it after the item; if only one may create it, use `-j1`"
            ));
            self.coordination.has_reported_directory = true;
        } else if let Some(file) = self.find_shared_stamp(result) {
            let file = file.display_from(&self.manifest.working_directory);
            self.warnings.push(format!(
                "several tasks examined `{file}` and set its time, without seeing each other's changes; if they need to, use `-j1`"
            ));
            self.coordination.has_reported_directory = true;
        }
    }

    /// Warns once per delivery if a task has created the same file as another one, after testing for it.
    pub(super) fn warn_about_repeated_creation(
        &mut self,
        report: &WorkspaceReport,
        change: &FileChange,
    ) {
        let FileChange {
            path,
            kind,
            modified,
            ..
        } = change;
        let kinds = report
            .accesses
            .as_ref()
            .map(|it| it.kinds(path))
            .unwrap_or_default();
        // `mv` and archivers create a file exclusively only to replace it if that fails.
        let is_claimed = kinds.contains(AccessKinds::EXCLUSIVE)
            && !kinds.contains(AccessKinds::RENAMED_TO)
            && *modified >= report.started;
        // Creating a link fails if the path exists.
        let has_tested = matches!(kind, FileChangeKind::Link { .. })
            || is_claimed
            || kinds.contains(AccessKinds::INSPECTED)
            || (kinds.contains(AccessKinds::READ) && !kinds.contains(AccessKinds::CREATED));
        let path = path.display_from(&self.manifest.working_directory);
        // Whether another process has filled a cache affects only the time. An empty file is a marker.
        let is_cache = path.contains("cache") && change.content_len() > 0;
        if has_tested
            && !is_cache
            && !std::mem::replace(&mut self.coordination.has_reported_creation, true)
        {
            self.warnings.push(format!(
                "several tasks found `{path}` missing and created it, without seeing each other's changes; if they need to, use `-j1`"
            ));
        }
    }

    /// Returns a directory that enough tasks have listed and added to, without reading from it.
    fn count_listings_of_outputs(&mut self, result: &TaskChanges<'_>) -> Option<WorkspacePath> {
        let log = result.report.accesses.as_ref()?;
        let changes = result.report.changes.iter();
        let created = changes.filter(|it| self.manifest.entry(result.task, &it.path).is_none());
        let mut listed = BTreeSet::from_iter(created.filter_map(|it| it.path.parent()));
        listed.retain(|it| {
            log.kinds(it).contains(AccessKinds::LISTED) && *it != self.manifest.working_directory
        });
        let has_input = |directory: &WorkspacePath| {
            let mut inside = log
                .paths
                .range(directory..)
                .take_while(|(it, _)| it.starts_with(directory));
            inside.any(|(path, kinds)| {
                path != directory && kinds.intersects(AccessKinds::READ | AccessKinds::MOVED)
            })
        };
        listed
            .into_iter()
            .filter(|it| !has_input(it))
            .find(|directory| {
                let count = self
                    .coordination
                    .listing_tasks
                    .entry(directory.clone())
                    .or_default();
                *count += 1;
                *count >= LISTING_TASKS_MIN
            })
    }

    /// A directory that both this task and an earlier one may have created as the next free one.
    fn find_shared_number(&mut self, result: &TaskChanges<'_>) -> Option<WorkspacePath> {
        let is_next = |path: &WorkspacePath| {
            let (parent, name) = path.parent().zip(path.file_name())?;
            let name = str::from_utf8(name).ok()?;
            let stem = name.trim_end_matches(|it: char| it.is_ascii_digit());
            let (number, width) = (
                name[stem.len()..].parse::<u32>().ok()?,
                name.len() - stem.len(),
            );
            let was_taken = |width: usize| {
                let previous = parent.join(format!("{stem}{:0width$}", number - 1).as_bytes());
                previous.is_ok_and(|it| self.manifest.entry(result.task, &it).is_some())
            };
            // A month or a day.
            let is_date = parent.file_name()?.iter().all(u8::is_ascii_digit);
            let is_counter =
                NUMBERED_DIRECTORY_STEMS.contains(&stem.trim_end_matches(['-', '_'])) && !is_date;
            let is_named = is_in_command(
                result.task,
                &path.display_from(&self.manifest.working_directory),
            );
            Some(is_counter && !is_named && (number <= 1 || was_taken(width) || was_taken(0)))
        };
        let changes = result.report.changes.iter();
        changes
            .filter(|it| {
                it.kind == FileChangeKind::CreateDirectory && is_next(&it.path) == Some(true)
            })
            .find_map(|it| {
                self.coordination
                    .numbered_directories
                    .replace(it.path.clone())
            })
    }

    /// A file that both this task and an earlier one have examined and touched, as `make` does with a stamp.
    fn find_shared_stamp(&mut self, result: &TaskChanges<'_>) -> Option<WorkspacePath> {
        let log = result.report.accesses.as_ref()?;
        let mut touched = result.report.changes.iter().filter(|change| {
            let entry = self.manifest.entry(result.task, &change.path);
            change.kind == FileChangeKind::Metadata
                && entry.is_some_and(|it| !it.is_directory() && it.modified != change.modified)
                && log.kinds(&change.path).contains(AccessKinds::INSPECTED)
        });
        touched.find_map(|it| self.coordination.stamp_files.replace(it.path.clone()))
    }

    /// A directory by which several tasks may have claimed the same key. Unlike one that all
    /// tasks create just in case, it has siblings from the tasks with other keys.
    fn find_shared_marker(&mut self, result: &TaskChanges<'_>) -> Option<WorkspacePath> {
        let changes = &result.report.changes;
        let mut child_counts = BTreeMap::<_, usize>::new();
        for parent in changes.iter().filter_map(|it| it.path.parent()) {
            *child_counts.entry(parent).or_default() += 1;
        }
        let log = result.report.accesses.as_ref();
        let is_claimed = |path| log.is_some_and(|it| it.kinds(path).contains(AccessKinds::CLAIMED));
        let mut candidates = changes.iter().filter(|it| {
            it.kind == FileChangeKind::CreateDirectory
                && (is_claimed(&it.path) || !child_counts.contains_key(&it.path))
        });
        candidates.find_map(|FileChange { path, .. }| {
            let parent = path.parent().filter(|it| child_counts[it] == 1)?;
            let markers = self.coordination.markers.entry(parent).or_default();
            if !markers.created.insert(path.clone()) {
                markers.repeated = Some(path.clone());
            }
            markers
                .repeated
                .clone()
                .filter(|_| markers.created.len() > 1)
        })
    }

    /// Warns once per delivery if a task has read or tested a file that an earlier one has changed or removed, such as a status.
    /// Is called for each result in turn, even without changes.
    pub fn check_reads(&mut self, task: &WorkspaceTask, report: &WorkspaceReport) {
        if self.coordination.has_reported_read {
            return;
        }
        let is_changed = |path: &WorkspacePath| {
            report
                .changes
                .binary_search_by(|it| it.path.cmp(path))
                .is_ok()
        };
        let rewritten = &mut self.coordination.rewritten_files;
        let accesses = report.accesses.iter().flat_map(|it| &it.paths);
        let is_in_listing = |path: &WorkspacePath| {
            let mut logs = report.accesses.iter().zip(path.parent());
            logs.any(|(log, directory)| log.kinds(&directory).contains(AccessKinds::LISTED))
        };
        let read = accesses.filter_map(|(path, kinds)| {
            let is_tested = kinds.is_only_tested() && !is_in_listing(path);
            (kinds.contains(AccessKinds::READ) || is_tested).then_some(path)
        });
        // The log of a task without changes omits named files. It has probably read what others have.
        let named = self
            .manifest
            .named_inputs
            .iter()
            .take_while(|_| report.changes.is_empty() && !rewritten.is_empty());
        let named = named.filter(|it| {
            rewritten
                .get(*it)
                .is_some_and(|it| it.contains(AccessKinds::READ))
        });
        // If it has changed the file too, that is a conflict.
        if let Some(path) = read
            .chain(named)
            .find(|it| rewritten.contains_key(*it) && !is_changed(it))
        {
            let path = path.display_from(&self.manifest.working_directory);
            self.warnings.push(format!(
                "several tasks read or tested files such as `{path}` without seeing each other's changes to them; if they need to, use `-j1`"
            ));
            self.coordination.has_reported_read = true;
        }
        let changes = report.changes.iter();
        for FileChange { path, .. } in
            changes.filter(|it| it.content_len() > 0 || it.kind == FileChangeKind::Remove)
        {
            // A change that has only refreshed git's index is not delivered, and has no claim.
            if let Some(log) = &report.accesses
                && self.manifest.entry(task, path).is_some()
                && self.journal.claims().contains_key(path)
            {
                rewritten.insert(path.clone(), log.kinds(path));
            }
        }
    }
}

impl SharedListingMonitor {
    pub(crate) const fn new() -> Self {
        Self {
            jobs: BTreeMap::new(),
            has_warned: false,
        }
    }

    /// Returns a warning, at most once, if a task of `job` and one of another job have changed and listed a
    /// directory without seeing each other. The task's changes must not have been applied.
    pub(crate) fn check(
        &mut self,
        job: &str,
        manifest: &WorkspaceManifest,
        task: &WorkspaceTask,
        report: &WorkspaceReport,
    ) -> Option<String> {
        if self.has_warned {
            return None;
        }
        // A job that was submitted after the other's delivery has seen that.
        let has_changed = |directory: &WorkspacePath| {
            let local = FileTree::default().status(directory).ok().flatten();
            local.map(|it| it.modified) != manifest.entry(task, directory).map(|it| it.modified)
        };
        let mut listed = listed_after_change(manifest, task, report).into_iter();
        let shared = listed.find(|directory| {
            let earlier = self.jobs.insert(directory.clone(), job.to_owned());
            earlier.is_some_and(|it| it != job) && has_changed(directory)
        })?;
        self.has_warned = true;
        Some(stale_listing_warning(&shared, manifest))
    }
}

/// The directories to which a task has added an entry or from which it has removed one for good,
/// and that it has listed afterwards.
fn listed_after_change(
    manifest: &WorkspaceManifest,
    task: &WorkspaceTask,
    report: &WorkspaceReport,
) -> BTreeSet<WorkspacePath> {
    let Some(log) = &report.accesses else {
        return BTreeSet::new();
    };
    let changes = report.changes.iter();
    changes
        .filter(|it| it.kind == FileChangeKind::Remove || manifest.entry(task, &it.path).is_none())
        .filter_map(|it| it.path.parent())
        .filter(|it| log.kinds(it).contains(AccessKinds::OBSERVED_AFTER_CHANGE))
        .collect()
}

fn stale_listing_warning(directory: &WorkspacePath, manifest: &WorkspaceManifest) -> String {
    let directory = directory.display_from(&manifest.working_directory);
    format!(
        "several tasks changed `{directory}` and examined its entries, without seeing each other's changes; if they need to, do that step after the job"
    )
}

fn is_in_command(task: &WorkspaceTask, text: &str) -> bool {
    let mut parts = task.commands.iter().flat_map(|it| &it.line);
    parts.any(
        |it| matches!(it, CommandPart::Text(code) if String::from_utf8_lossy(code).contains(text)),
    )
}
