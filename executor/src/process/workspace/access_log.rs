//! Selects the part of a task's accesses that its submitter needs.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::sync::Arc;

use swarm_protocol::workspace::{
    AccessKinds, AccessLog, EntryKind, FileChange, FileChangeKind, UnsentMetadata, WorkspaceEntry,
    WorkspacePath, WorkspaceTask, WorkspaceViolation, WriteScope, is_cache_name,
};

use super::tree::WorkspaceTree;
use super::{WorkspaceDefinition, WorkspaceProgram};
use crate::process::trace::{AccessRecorder, MissCertainty};

/// Maximum total length of the paths in the log of a running task.
const LIVE_LOG_BYTES_MAX: usize = 32 << 10;
/// Maximum number of paths that are logged only so that the submitter notices later changes to them.
const USED_INPUTS_MAX: usize = 256;
/// How many of them may be files that it has only tested.
const TESTED_INPUTS_MAX: usize = 16;
/// How much of a task's files is searched for the names of its temporary files.
const RESULT_TEXT_BYTES_MAX: u64 = 1 << 20;
/// What the next task of a persistent worker may continue through a descriptor that is still open.
const LASTING_ACCESSES: AccessKinds = AccessKinds::APPENDED.union(AccessKinds::LOCKED);

/// Tells what a running task may have missed so far.
#[derive(Clone)]
pub struct LiveAccessLog {
    recorder: Arc<AccessRecorder>,
    definition: Arc<WorkspaceDefinition>,
    task: Arc<WorkspaceTask>,
}

impl LiveAccessLog {
    /// Returns some of the unverified paths, and of the entries that were used without being sent.
    pub fn read(&self) -> AccessLog {
        let Self {
            definition, task, ..
        } = self;
        let mut log = self
            .recorder
            .log(|path, kinds| definition.may_be_missed(task, path, kinds));
        let mut bytes = 0;
        log.paths.retain(|path, _| {
            bytes += path.as_bytes().len();
            bytes <= LIVE_LOG_BYTES_MAX
        });
        log.missing_software.clear();
        log.unshipped_paths.clear();
        log.unsent_metadata.clear();
        log
    }
}

impl WorkspaceTree {
    /// Why the tracer has killed the task, if it has.
    pub(super) fn take_tracer_violation(&self) -> Option<WorkspaceViolation> {
        self.recorder.as_ref()?.take_violation()
    }

    /// Tells the tracer what the current task would miss.
    pub(super) fn describe_task_to_tracer(&self) {
        let Some(recorder) = self
            .recorder
            .as_ref()
            .filter(|it| it.has_shared_directories())
        else {
            return;
        };
        let (definition, task) = (Arc::clone(&self.definition), Arc::clone(&self.task));
        recorder.set_miss_classifier(Box::new(move |path, kinds| {
            if definition
                .manifest
                .is_unsent(&task, path, kinds.difference(AccessKinds::LISTED))
            {
                return Some(MissCertainty::Certain);
            }
            let may_be_missed =
                kinds.is_only_observed() && definition.is_unverified(&task, path, kinds);
            may_be_missed.then_some(MissCertainty::Possible)
        }));
    }

    pub(super) fn live_access_log(&self) -> Option<LiveAccessLog> {
        Some(LiveAccessLog {
            recorder: Arc::clone(self.recorder.as_ref()?),
            definition: Arc::clone(&self.definition),
            task: Arc::clone(&self.task),
        })
    }

    /// The log for the report of a task that has made these changes, and may have printed something.
    pub(super) fn access_log(
        &mut self,
        changes: &[FileChange],
        has_failed: bool,
        has_output: bool,
    ) -> Option<AccessLog> {
        let definition = &self.definition;
        let is_changed =
            |path: &WorkspacePath| changes.binary_search_by(|it| it.path.cmp(path)).is_ok();
        let recorder = self.recorder.as_ref()?;
        let has_lock = recorder.has_access(|path, kinds| definition.manifest.is_mutex(path, kinds));
        let decisive = AccessKinds::decisive(has_lock, changes);
        let changed_directories =
            BTreeSet::from_iter(changes.iter().filter_map(|it| it.path.parent()));
        let mut log = recorder.log(|path, kinds| {
            let is_used =
                kinds.intersects(AccessKinds::READ | AccessKinds::INSPECTED | LASTING_ACCESSES);
            // Unpacking an archive creates many files in this way.
            let may_be_claim =
                kinds.contains(AccessKinds::EXCLUSIVE) && changes.len() <= USED_INPUTS_MAX;
            let may_expect_others = kinds.contains(AccessKinds::OBSERVED_AFTER_CHANGE)
                || (kinds.contains(AccessKinds::LISTED) && changed_directories.contains(path));
            // The task owns every file, but the user may be unable to read this one.
            let may_test_permission = kinds.contains(AccessKinds::LOOKED_UP)
                && !kinds.contains(AccessKinds::READ)
                && self
                    .entry(path)
                    .is_some_and(|it| !it.is_directory() && it.mode & 0o004 == 0);
            definition.may_be_missed(&self.task, path, kinds)
                || may_test_permission
                || kinds.contains(AccessKinds::LOCKED)
                || (!kinds.intersects(AccessKinds::WRITTEN | AccessKinds::CREATED)
                    && kinds.contains(AccessKinds::REMOVED)
                    && self.is_unexpected_scratch(path))
                || ((kinds.intersects(decisive) || may_expect_others)
                    && self.write_scope(path, false) == WriteScope::Result)
                || ((is_used || may_be_claim) && is_changed(path))
                || (definition.manifest.is_reusable && !self.is_own_scratch_file(path, kinds))
        });
        log.paths
            .extend(self.used_inputs(recorder, !changes.is_empty()));
        if definition.manifest.is_reusable {
            self.note_copied_times(&mut log, changes);
        }
        log.unsent_metadata.retain(|path, used| {
            match used.contains(UnsentMetadata::NEW_ATTRIBUTE) {
                true => self.write_scope(path, false) == WriteScope::Result,
                false => self.entry(path).is_some_and(|it| match it.kind {
                    EntryKind::File { len, .. } if *used == UnsentMetadata::BLOCKS => {
                        len >= UnsentMetadata::HOLE_BYTES_MIN
                    }
                    _ => true,
                }),
            }
        });
        for path in self.possible_hard_links(recorder) {
            *log.unsent_metadata.entry(path).or_default() |= UnsentMetadata::IDENTITY;
        }
        let manifest = &definition.manifest;
        let cache_lookups =
            recorder.log(|path, kinds| manifest.is_cache_lookup(&self.task, path, kinds));
        for (path, kinds) in cache_lookups.paths {
            // An earlier task may have rebuilt the entry, or this one under another name.
            if !self.root.status(&path).is_ok_and(|it| it.is_some()) {
                log.absent_cache_entries.insert(path.clone());
                log.paths.insert(path, kinds);
            }
        }
        if let Some(path) = self.find_new_hard_link(changes) {
            *log.unsent_metadata.entry(path).or_default() |= UnsentMetadata::NEW_HARD_LINK;
        }
        if !has_failed {
            log.missing_software.clear();
        }
        let has_other_effect = has_failed || !changes.is_empty() || has_output;
        log.discarded_file = self
            .find_lasting_scratch_file()
            .or_else(|| self.find_other_scratch_file())
            .or_else(|| self.find_product_in_cache().filter(|_| !has_other_effect));
        Some(log)
    }

    /// Counts a file as inspected if an output has its time. The tracer does not see `fstat`.
    fn note_copied_times(&self, log: &mut AccessLog, changes: &[FileChange]) {
        let outputs = changes.iter().filter(|it| it.content_len() > 0);
        let times = BTreeSet::from_iter(outputs.map(|it| it.modified));
        for (path, kinds) in &mut log.paths {
            if kinds.contains(AccessKinds::READ)
                && self
                    .entry(path)
                    .is_some_and(|it| times.contains(&it.modified))
            {
                *kinds |= AccessKinds::INSPECTED;
            }
        }
    }

    /// The files that the task has read, found absent or tested. Named ones that it has read matter only if it `has_changes`.
    /// The least deeply nested come first, since the others are usually libraries.
    fn used_inputs(
        &self,
        recorder: &AccessRecorder,
        has_changes: bool,
    ) -> Vec<(WorkspacePath, AccessKinds)> {
        let manifest = &self.definition.manifest;
        let is_input = |path: &WorkspacePath, kinds: AccessKinds| {
            let is_named =
                manifest.named_inputs.contains(path) || self.task.entries.contains_key(path);
            let is_read = kinds.contains(AccessKinds::READ)
                && self.entry(path).is_some_and(|it| !it.is_directory())
                && (has_changes || !is_named);
            is_read || manifest.was_found_absent(&self.task, path, kinds)
        };
        let mut inputs = Vec::from_iter(recorder.log(is_input).paths);
        inputs.sort_by_cached_key(|(path, _)| path.components().count());
        let is_tested = |path: &WorkspacePath, kinds: AccessKinds| {
            kinds.is_only_tested() && self.entry(path).is_some_and(|it| !it.is_directory())
        };
        // A program that walks a directory inspects all of its entries.
        let tested = recorder
            .log(is_tested)
            .paths
            .into_iter()
            .filter(|(path, _)| {
                path.parent()
                    .is_some_and(|it| !recorder.kinds(&it).contains(AccessKinds::LISTED))
            });
        inputs.extend(tested.take(TESTED_INPUTS_MAX));
        inputs.truncate(USED_INPUTS_MAX);
        inputs
    }

    /// The inspected files that have the size and the time of another. Programs inspect whatever they
    /// read, move or remove, so one of each group must have been left alone.
    fn possible_hard_links(&self, recorder: &AccessRecorder) -> Vec<WorkspacePath> {
        let mut by_stamp = BTreeMap::<_, Vec<_>>::new();
        let inspected = recorder.log(|_, kinds| kinds.contains(AccessKinds::INSPECTED));
        for (path, kinds) in inspected.paths {
            if let Some(entry) = self.entry(&path)
                && let EntryKind::File { len, .. } = entry.kind
            {
                by_stamp
                    .entry((len, entry.modified))
                    .or_default()
                    .push((path, kinds));
            }
        }
        let uses = AccessKinds::READ | AccessKinds::MOVED | AccessKinds::REMOVED;
        by_stamp
            .into_values()
            .filter(|files| {
                files.len() > 1 && files.iter().any(|(_, kinds)| !kinds.intersects(uses))
            })
            .flatten()
            .map(|(path, _)| path)
            .collect()
    }

    /// One of the written files that is the same as another, and will be delivered as its copy.
    fn find_new_hard_link(&mut self, changes: &[FileChange]) -> Option<WorkspacePath> {
        let mut by_stamp = BTreeMap::<_, Vec<_>>::new();
        for change in changes.iter().filter(|it| it.content_len() > 0) {
            by_stamp
                .entry(change.modified)
                .or_default()
                .push(&change.path);
        }
        let mut inodes = BTreeSet::new();
        by_stamp
            .into_values()
            .filter(|paths| paths.len() > 1)
            .flatten()
            .find(|path| {
                self.root
                    .status(path)
                    .is_ok_and(|it| it.is_some_and(|it| !inodes.insert(it.inode)))
            })
            .cloned()
    }

    /// Starts the log of the task that follows `previous`.
    ///
    /// A persistent worker may remember what it has seen, so that still counts.
    pub(super) fn begin_access_log(&self, previous: &WorkspaceTask) {
        let Some(recorder) = &self.recorder else {
            return;
        };
        let manifest = &self.definition.manifest;
        if self.definition.program() == WorkspaceProgram::Shell {
            return recorder.clear();
        }
        recorder.begin_next_task(|path, kinds| {
            let is_described = manifest.describes(previous, path);
            if !is_described && manifest.write_scope(previous, path) == WriteScope::Scratch {
                None
            } else if is_described && !manifest.is_reusable && !self.continues_task {
                Some(kinds & LASTING_ACCESSES)
            } else {
                Some(kinds & (AccessKinds::OBSERVED | LASTING_ACCESSES))
            }
        });
    }

    /// Whether a persistent worker has looked in vain for something that `task` gets from `next`.
    pub(super) fn supplies_missed_path(
        &self,
        next: &WorkspaceDefinition,
        task: &WorkspaceTask,
    ) -> bool {
        let is_supplied = |path: &WorkspacePath, kinds: AccessKinds| {
            !kinds.intersects(AccessKinds::WRITTEN | AccessKinds::CREATED)
                && next.manifest.entry(task, path).is_some()
                && (self.definition.is_unverified(&self.task, path, kinds)
                    || self
                        .definition
                        .manifest
                        .is_cache_lookup(&self.task, path, kinds))
        };
        let recorder = self.recorder.as_ref();
        recorder.is_some_and(|it| !it.log(is_supplied).paths.is_empty())
    }

    /// Whether the task has used a file that was meant for it alone. In the log of a later task, that
    /// would tie its reuse to another task's input.
    pub(super) fn has_used_own_input(&self) -> bool {
        let is_used = |path: &WorkspacePath| {
            let kinds = self.recorder.as_ref().map(|it| it.kinds(path));
            kinds.is_some_and(|it| it.intersects(AccessKinds::OBSERVED))
                && self.entry(path).is_some_and(|it| !it.is_directory())
        };
        self.task
            .entries
            .keys()
            .chain(&self.task.shared_inputs)
            .any(is_used)
    }

    /// The paths of the workspace that the task has examined or listed, with what it has found there.
    pub(super) fn observed_entries(
        &self,
    ) -> impl Iterator<Item = (WorkspacePath, Option<WorkspaceEntry>)> {
        let is_observed = |path: &WorkspacePath, kinds: AccessKinds| {
            let is_directory = self.entry(path).is_some_and(WorkspaceEntry::is_directory);
            let relevant = if is_directory {
                AccessKinds::LISTED
            } else {
                AccessKinds::OBSERVED
            };
            kinds.intersects(relevant) && self.definition.manifest.describes(&self.task, path)
        };
        let paths = self.recorder.as_ref().map(|it| it.log(is_observed).paths);
        paths.into_iter().flatten().map(|(path, _)| {
            let entry = self.entry(&path).cloned();
            (path, entry)
        })
    }

    /// A file that the task has written by way of a link in the project, and that would be discarded.
    pub(super) fn find_discarded_result(&mut self) -> Option<WorkspacePath> {
        let is_discarded = |path: &WorkspacePath, kinds: AccessKinds| {
            kinds.contains(AccessKinds::VIA_PROJECT_LINK)
                && kinds.intersects(AccessKinds::WRITTEN | AccessKinds::CREATED)
                && self.write_scope(path, false) == WriteScope::Scratch
                && !path
                    .ancestors()
                    .any(|it| self.definition.manifest.is_cache(&it))
        };
        let mut paths = self.recorder.as_ref()?.log(is_discarded).paths.into_keys();
        paths.find(|path| self.root.status(path).is_ok_and(|it| it.is_some()))
    }

    /// A file that the task has left in scratch space, where it would last on the submitter's machine: in
    /// no cache, and not from `mktemp`.
    pub(super) fn find_lasting_scratch_file(&mut self) -> Option<WorkspacePath> {
        let manifest = &self.definition.manifest;
        let is_discarded = |path: &WorkspacePath, kinds: AccessKinds| {
            // A list that is consulted and extended cannot be rebuilt, even if it lies among the caches.
            let is_ledger = kinds.contains(AccessKinds::READ | AccessKinds::APPENDED);
            self.is_discarded_write(path, kinds) && (is_ledger || !manifest.is_rebuilt(path))
        };
        let mut paths = self.recorder.as_ref()?.log(is_discarded).paths.into_keys();
        paths.find(|path| self.may_be_result(path) && !self.is_private_temporary(path))
    }

    /// Any file that the task has left in scratch space, except for the state of well-known programs. Nothing
    /// tells whether the user will look for it.
    fn find_other_scratch_file(&mut self) -> Option<WorkspacePath> {
        let manifest = &self.definition.manifest;
        let is_discarded = |path: &WorkspacePath, kinds: AccessKinds| {
            self.is_discarded_write(path, kinds) && !manifest.is_state_of_known_program(path)
        };
        let mut paths = self.recorder.as_ref()?.log(is_discarded).paths.into_keys();
        paths.find(|path| {
            self.may_be_result(path) && (self.has_content(path) || !self.is_private_temporary(path))
        })
    }

    /// A file in a well-known cache that is named after an item.
    fn find_product_in_cache(&mut self) -> Option<WorkspacePath> {
        let manifest = &self.definition.manifest;
        let may_be_product = |path: &WorkspacePath, kinds: AccessKinds| {
            let mut item_stems = self.task.items.iter().map(|it| it.stem());
            kinds.contains(AccessKinds::WRITTEN)
                && manifest.is_in_removable_cache(&self.task, path)
                && item_stems.any(|it| it == path.stem())
        };
        let mut paths = self
            .recorder
            .as_ref()?
            .log(may_be_product)
            .paths
            .into_keys();
        paths.find(|path| self.has_content(path))
    }

    fn has_content(&mut self, path: &WorkspacePath) -> bool {
        let status = self.root.status(path).ok().flatten();
        status.is_some_and(|it| it.file_type.is_file() && it.len > 0)
    }

    /// What the task has written to files, the smallest first.
    pub(super) fn result_text(&mut self, changes: &[FileChange]) -> String {
        let mut written = Vec::from_iter(changes.iter().filter(|it| it.content_len() > 0));
        written.sort_by_key(|it| it.content_len());
        let mut text = Vec::new();
        let mut remaining = RESULT_TEXT_BYTES_MAX;
        for change in written {
            let len = change.content_len();
            if len > remaining {
                break;
            }
            remaining -= len;
            // Reading it for the archive reports any error.
            let _ = self.root.open_file(&change.path).and_then(|mut file| {
                file.seek(SeekFrom::End(-len.cast_signed()))?;
                file.take(len).read_to_end(&mut text)
            });
        }
        String::from_utf8_lossy(&text).into_owned()
    }

    fn is_discarded_write(&self, path: &WorkspacePath, kinds: AccessKinds) -> bool {
        kinds.intersects(AccessKinds::WRITTEN | AccessKinds::CREATED | AccessKinds::APPENDED)
            && self.is_unexpected_scratch(path)
    }

    /// Whether a path is scratch space, other than a well-known cache or a path of `--without`.
    fn is_unexpected_scratch(&self, path: &WorkspacePath) -> bool {
        let manifest = &self.definition.manifest;
        self.write_scope(path, false) == WriteScope::Scratch
            && !path.ancestors().any(|it| {
                it.file_name().is_some_and(is_cache_name) || manifest.without.contains(&it)
            })
    }

    /// A file that the task has read and removed, if it has written none that could have the content.
    pub(super) fn find_consumed_file(&self, changes: &[FileChange]) -> Option<WorkspacePath> {
        let is_new_content = |it: &FileChange| {
            it.content_len() > 0 && !self.kinds(&it.path).contains(AccessKinds::APPENDED)
                || matches!(it.kind, FileChangeKind::Link { .. })
        };
        let is_consumed = |it: &&FileChange| {
            it.kind == FileChangeKind::Remove
                && self
                    .kinds(&it.path)
                    .intersects(AccessKinds::READ | AccessKinds::MOVED)
        };
        let consumed = changes.iter().find(is_consumed)?;
        (!changes.iter().any(is_new_content)).then(|| consumed.path.clone())
    }

    fn may_be_result(&mut self, path: &WorkspacePath) -> bool {
        let Ok(Some(status)) = self.root.status(path) else {
            return false;
        };
        let kinds = self.kinds(path);
        if status.file_type.is_dir() {
            // The log has the files of any other directory.
            return kinds.contains(AccessKinds::RENAMED_TO);
        }
        let is_lock_file = status.len == 0
            && (kinds.contains(AccessKinds::LOCKED) || path.as_bytes().ends_with(b"lock"));
        status.file_type.is_symlink() || (status.file_type.is_file() && !is_lock_file)
    }

    /// Whether a path is or lies in an entry of `/tmp` that was created as `mkstemp` and `mkdtemp` do.
    fn is_private_temporary(&mut self, path: &WorkspacePath) -> bool {
        let is_top = |it: &WorkspacePath| it.parent().is_some_and(|it| it.is_temporary_directory());
        path.ancestors().find(is_top).is_some_and(|top| {
            let status = self.root.status(&top).ok().flatten();
            let kinds = self.kinds(&top);
            kinds.contains(AccessKinds::EXCLUSIVE)
                && !kinds.contains(AccessKinds::RENAMED_TO)
                && status.is_some_and(|it| it.mode & 0o077 == 0)
        })
    }

    /// Whether a persistent worker has looked for a file in scratch space, and then created it.
    pub(super) fn has_cache_file(&mut self) -> bool {
        let may_be_cache = |path: &WorkspacePath, kinds: AccessKinds| {
            kinds.intersects(AccessKinds::OBSERVED)
                && kinds.intersects(AccessKinds::WRITTEN | AccessKinds::CREATED)
                && self.write_scope(path, false) == WriteScope::Scratch
                && !self.definition.manifest.is_rebuilt(path)
        };
        let paths = self.recorder.as_ref().map(|it| it.log(may_be_cache).paths);
        paths.into_iter().flatten().any(|(path, _)| {
            let status = self.root.status(&path).ok().flatten();
            status.is_some_and(|it| it.file_type.is_file())
        })
    }

    /// Whether the task has truncated or replaced a file before anything else could see its content.
    pub(super) fn is_overwritten_unread(&self, path: &WorkspacePath) -> bool {
        let kinds = self.recorder.as_ref().map(|it| it.kinds(path));
        let uses_content = AccessKinds::READ | AccessKinds::APPENDED | AccessKinds::MOVED;
        kinds.is_some_and(|it| it.contains(AccessKinds::WRITTEN) && !it.intersects(uses_content))
    }

    /// What the task is known to have done with a path.
    pub(super) fn kinds(&self, path: &WorkspacePath) -> AccessKinds {
        let recorder = self.recorder.as_ref();
        recorder.map(|it| it.kinds(path)).unwrap_or_default()
    }

    fn is_own_scratch_file(&self, path: &WorkspacePath, kinds: AccessKinds) -> bool {
        !kinds.intersects(AccessKinds::OBSERVED)
            && self.write_scope(path, false) == WriteScope::Scratch
    }
}

impl WorkspaceDefinition {
    fn may_be_missed(
        &self,
        task: &WorkspaceTask,
        path: &WorkspacePath,
        kinds: AccessKinds,
    ) -> bool {
        self.manifest.is_unsent(task, path, kinds)
            || self.manifest.may_be_special_file(task, path, kinds)
            || self.is_unverified(task, path, kinds)
    }
}

impl fmt::Debug for LiveAccessLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LiveAccessLog").finish_non_exhaustive()
    }
}

/// Whether a component of `path` has the name of `source`, apart from extensions.
pub(super) fn is_named_after(path: &WorkspacePath, source: &WorkspacePath) -> bool {
    path.ancestors()
        .any(|it| !it.is_root() && it.stem() == source.stem())
}
