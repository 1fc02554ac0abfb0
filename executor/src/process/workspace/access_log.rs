//! Selects the part of a task's accesses that its submitter needs: the paths that it may have
//! missed, and the files whose content it has used.
//!
//! A path in `~/.cache` is no miss if the task has rebuilt it. Otherwise it is judged like any
//! other, since people also keep models and data sets there.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use swarm_protocol::AttemptStatus;
use swarm_protocol::workspace::{
    AccessKinds, AccessLog, FileChange, WorkspaceEntry, WorkspacePath, WorkspaceTask,
    WorkspaceViolation, WriteScope,
};

use super::tree::WorkspaceTree;
use super::{WorkspaceDefinition, WorkspaceProgram};
use crate::process::trace::AccessRecorder;

/// Maximum total length of the paths in the log of a running task.
const LIVE_LOG_BYTES_MAX: usize = 32 << 10;
/// What the next task of a persistent worker may continue through a descriptor that is still open.
const LASTING_ACCESSES: AccessKinds = AccessKinds::APPENDED.union(AccessKinds::LOCKED);
/// The accesses by which the submitter finds edited inputs and conflicts between tasks.
const CONTENT_ACCESSES: AccessKinds = LASTING_ACCESSES
    .union(AccessKinds::READ)
    .union(AccessKinds::MOVED);
/// The accesses that may create a file.
const CREATING_ACCESSES: AccessKinds = AccessKinds::WRITTEN.union(AccessKinds::CREATED);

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
        log
    }
}

impl WorkspaceTree {
    /// Why the tracer has killed the task, if it has.
    pub(super) fn take_tracer_violation(&self) -> Option<WorkspaceViolation> {
        self.recorder.as_ref()?.take_violation()
    }

    /// The status of a task that the tracer has killed for attempting what cannot work.
    pub(super) fn take_unsupported_status(&self) -> Option<AttemptStatus> {
        self.recorder.as_ref()?.take_unsupported_status()
    }

    /// Tells the tracer where to find the status of the current task's entries.
    pub(super) fn describe_task_to_tracer(&self) {
        if let Some(recorder) = &self.recorder {
            let (definition, task) = (Arc::clone(&self.definition), Arc::clone(&self.task));
            let source = move |path: &_| definition.entry(&task, path)?.status;
            recorder.originals.set_status_source(Box::new(source));
        }
    }

    pub(super) fn live_access_log(&self) -> Option<LiveAccessLog> {
        Some(LiveAccessLog {
            recorder: Arc::clone(self.recorder.as_ref()?),
            definition: Arc::clone(&self.definition),
            task: Arc::clone(&self.task),
        })
    }

    /// The log for the report of a task that has made these changes.
    pub(super) fn access_log(
        &mut self,
        changes: &[FileChange],
        has_failed: bool,
    ) -> Option<AccessLog> {
        let (definition, task) = (Arc::clone(&self.definition), Arc::clone(&self.task));
        let manifest = &definition.manifest;
        // The submitter knows them, and a call with an empty log needs no archive.
        let is_implied = |path: &WorkspacePath| {
            changes.is_empty()
                && (manifest.named_inputs.contains(path) || task.entries.contains_key(path))
        };
        let mut log = self.recorder.as_ref()?.log(|path, kinds| {
            definition.may_be_missed(&task, path, kinds)
                || kinds.contains(AccessKinds::LOCKED)
                || match manifest.is_reusable {
                    true => kinds.intersects(AccessKinds::OBSERVED) || !self.is_scratch(path),
                    false => {
                        kinds.intersects(CONTENT_ACCESSES)
                            && !is_implied(path)
                            && (self.entry(path).is_some() || !self.is_scratch(path))
                    }
                }
        });
        if manifest.is_reusable {
            self.note_copied_times(&mut log, changes);
            log.software = self.recorder.as_ref()?.used_software();
        }
        for (path, kinds) in
            self.accesses(|path, kinds| manifest.is_cache_lookup(&task, path, kinds))
        {
            // An earlier task may have rebuilt the entry, or this one under another name.
            if !self.exists(&path) {
                log.absent_cache_entries.insert(path.clone());
                log.paths.insert(path, kinds);
            }
        }
        if !has_failed {
            log.missing_software.clear();
        }
        log.scratch_directories = self.changed_scratch_directories();
        Some(log)
    }

    /// See [`AccessLog::scratch_directories`].
    fn changed_scratch_directories(&mut self) -> BTreeSet<WorkspacePath> {
        let definition = Arc::clone(&self.definition);
        let manifest = &definition.manifest;
        let changes = CREATING_ACCESSES | AccessKinds::APPENDED | AccessKinds::REMOVED;
        let mut roots = self.new_caches.clone();
        for (path, kinds) in
            self.accesses(|path, kinds| kinds.intersects(changes) && self.is_scratch(path))
        {
            let root = manifest.scratch_root(&path).filter(|root| {
                !roots.contains(root)
                    && (manifest.caches.contains(root) || !manifest.is_rebuilt(root))
                    && !path.ancestors().any(|it| manifest.without.contains(&it))
            });
            let Some(root) = root else { continue };
            let is_changed = match self.root.status(&path) {
                // The log has the files of a directory, unless that got here by a rename.
                Ok(Some(status)) => {
                    !status.file_type.is_dir() || kinds.contains(AccessKinds::RENAMED_TO)
                }
                _ => self.entry(&path).is_some(),
            };
            roots.extend(is_changed.then_some(root));
        }
        roots
    }

    /// Counts a file as inspected if an output has its time. The log does not have `fstat`.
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
            !kinds.intersects(CREATING_ACCESSES)
                && next.manifest.entry(task, path).is_some()
                && (self.definition.is_unverified(&self.task, path, kinds)
                    || self
                        .definition
                        .manifest
                        .is_cache_lookup(&self.task, path, kinds))
        };
        !self.accesses(is_supplied).is_empty()
    }

    /// Whether the task has used a file that was meant for it alone. In the log of a later task, that
    /// would tie its reuse to another task's input.
    pub(super) fn has_used_own_input(&self) -> bool {
        let is_used = |path: &WorkspacePath| {
            self.kinds(path).intersects(AccessKinds::OBSERVED)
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
        self.accesses(is_observed).into_keys().map(|path| {
            let entry = self.entry(&path).cloned();
            (path, entry)
        })
    }

    /// A file that the task has written by way of a link in the project, and that would be discarded.
    pub(super) fn find_discarded_result(&mut self) -> Option<WorkspacePath> {
        let is_discarded = |path: &WorkspacePath, kinds: AccessKinds| {
            kinds.contains(AccessKinds::VIA_PROJECT_LINK)
                && kinds.intersects(CREATING_ACCESSES)
                && self.is_scratch(path)
                && !self.is_in_cache(path)
        };
        let mut paths = self.accesses(is_discarded).into_keys();
        paths.find(|path| self.exists(path))
    }

    /// Whether a persistent worker has looked for a file in scratch space, and then created it.
    pub(super) fn has_cache_file(&mut self) -> bool {
        let may_be_cache = |path: &WorkspacePath, kinds: AccessKinds| {
            kinds.intersects(AccessKinds::OBSERVED)
                && kinds.intersects(CREATING_ACCESSES)
                && self.is_scratch(path)
                && !self.definition.manifest.is_rebuilt(path)
        };
        let mut paths = self.accesses(may_be_cache).into_keys();
        paths.any(|path| self.root.metadata(&path).is_ok_and(|it| it.is_file()))
    }

    /// Whether the task has truncated or replaced a file before anything else could see its content.
    pub(super) fn is_overwritten_unread(&self, path: &WorkspacePath) -> bool {
        let kinds = self.kinds(path);
        kinds.contains(AccessKinds::WRITTEN)
            && !kinds.intersects(CONTENT_ACCESSES - AccessKinds::LOCKED)
    }

    /// What the task is known to have done with a path.
    pub(super) fn kinds(&self, path: &WorkspacePath) -> AccessKinds {
        let recorder = self.recorder.as_ref();
        recorder.map(|it| it.kinds(path)).unwrap_or_default()
    }

    fn accesses(
        &self,
        is_wanted: impl Fn(&WorkspacePath, AccessKinds) -> bool,
    ) -> BTreeMap<WorkspacePath, AccessKinds> {
        let recorder = self.recorder.as_ref();
        recorder
            .map(|it| it.log(is_wanted).paths)
            .unwrap_or_default()
    }

    fn is_scratch(&self, path: &WorkspacePath) -> bool {
        self.write_scope(path, false) == WriteScope::Scratch
    }

    fn is_in_cache(&self, path: &WorkspacePath) -> bool {
        self.new_cache_of(path).is_some()
            || path
                .ancestors()
                .any(|it| self.definition.manifest.is_cache(&it))
    }

    fn exists(&mut self, path: &WorkspacePath) -> bool {
        self.root.metadata(path).is_ok()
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
