//! Collects the accesses of a workspace's processes.
//!
//! Invariant: an access that is not recorded makes the log [incomplete](AccessLog::is_incomplete).

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use swarm_protocol::workspace::{
    ACCESS_LOG_BYTES_MAX, AccessKinds, AccessLog, UNSHIPPED_PATHS_MAX, UnsentMetadata,
    WorkspaceManifest, WorkspacePath, WorkspaceViolation, is_cache_name,
};

use super::shared_files::{MissCertainty, SharedFileGuard};
use crate::process::{FileListLimit, FileListTooLarge};

/// Maximum number of paths that are remembered as missing from the installed software. They only
/// serve as hints, and the latest are the most likely causes of a failure.
const MISSING_SOFTWARE_MAX: usize = 200;

/// The accesses since the start of a task or of a persistent worker. It outlives their sandboxes.
#[derive(Default)]
pub(in crate::process) struct AccessRecorder {
    working_directory: Option<WorkspacePath>,
    has_submitters_host_name: bool,
    /// Whether the system directories are a selection of the submitter's.
    has_submitters_system: bool,
    /// Where the job's environment is mounted in the workspace.
    software_mounts: BTreeSet<WorkspacePath>,
    /// Where tasks use the real files.
    shared_mounts: BTreeSet<WorkspacePath>,
    /// Mounts that cover something inside `shared_mounts`.
    hidden_mounts: BTreeSet<WorkspacePath>,
    /// If set, accesses are judged at once instead of being recorded.
    is_forbidden: Option<Box<AccessPredicate>>,
    file_list_limit: FileListLimit,
    /// The length of each placeholder, by inode.
    placeholders: Mutex<HashMap<u64, u64>>,
    /// The [submitter's order](WorkspaceManifest::listing_orders) of each directory, by inode.
    listing_orders: Mutex<HashMap<u64, Arc<[u8]>>>,
    /// Set for the current task if it has shared directories.
    miss_classifier: Mutex<Option<Box<MissClassifier>>>,
    state: Mutex<RecordedAccesses>,
}

/// Tells whether an access to the workspace may have missed a file.
type MissClassifier = dyn Fn(&WorkspacePath, AccessKinds) -> Option<MissCertainty> + Send + Sync;

/// Decides about an access to a path that is neither software nor in a shared directory.
type AccessPredicate = dyn Fn(&WorkspacePath, AccessKinds) -> bool + Send + Sync;

/// What a system call is about to do with a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PathAccess {
    pub(super) kinds: AccessKinds,
    /// Whether the original is no longer at the path afterwards.
    pub(super) replaces: bool,
}

/// Who provides the files at a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PathOwner {
    Workspace,
    /// The node's system directories, or the job's environment.
    Software,
    SharedDirectory,
}

#[derive(Default)]
struct RecordedAccesses {
    paths: HashMap<WorkspacePath, PathAccess>,
    path_bytes: usize,
    /// The parents of those `paths` that the current task has written or removed.
    changed_directories: HashSet<WorkspacePath>,
    /// What the current task has used of some of those `paths`.
    unsent_metadata: BTreeMap<WorkspacePath, UnsentMetadata>,
    has_listed_processes: bool,
    has_read_host_name: bool,
    missing_settings: BTreeSet<WorkspacePath>,
    probed_settings: BTreeSet<WorkspacePath>,
    missing_software: Vec<WorkspacePath>,
    unshipped_paths: BTreeSet<WorkspacePath>,
    bound_ports: BTreeSet<u16>,
    /// Whether the latest connection to each port of `localhost` has found a server.
    local_ports: BTreeMap<u16, bool>,
    is_incomplete: bool,
    /// Set if that is why the log is incomplete.
    exceeded_limit: Option<FileListTooLarge>,
    has_called_ptrace: bool,
    forbidden_path: Option<WorkspacePath>,
    shared_files: SharedFileGuard,
}

impl AccessRecorder {
    pub(in crate::process) fn new(
        manifest: &WorkspaceManifest,
        has_submitters_system: bool,
        software_mounts: BTreeSet<WorkspacePath>,
        shared_mounts: BTreeSet<WorkspacePath>,
        file_list_limit: FileListLimit,
    ) -> Self {
        Self {
            working_directory: Some(manifest.working_directory.clone()),
            has_submitters_host_name: manifest.host.name.is_some(),
            has_submitters_system,
            software_mounts,
            shared_mounts,
            file_list_limit,
            ..Self::default()
        }
    }

    /// Creates a recorder that keeps no log. The tracer kills all processes before the first access
    /// that `is_forbidden` accepts.
    pub(in crate::process) fn guarding(
        shared_mounts: BTreeSet<WorkspacePath>,
        hidden_mounts: BTreeSet<WorkspacePath>,
        is_forbidden: Box<AccessPredicate>,
    ) -> Self {
        Self {
            shared_mounts,
            hidden_mounts,
            is_forbidden: Some(is_forbidden),
            ..Self::default()
        }
    }

    pub(in crate::process) fn add_placeholder(&self, inode: u64, len: u64) {
        self.placeholders.lock().insert(inode, len);
    }

    pub(in crate::process) fn forget_placeholder(&self, inode: u64) {
        self.placeholders.lock().remove(&inode);
    }

    pub(super) fn is_placeholder(&self, inode: u64, len: u64) -> bool {
        self.placeholders.lock().get(&inode) == Some(&len)
    }

    pub(in crate::process) fn set_listing_order(&self, inode: u64, order: Arc<[u8]>) {
        self.listing_orders.lock().insert(inode, order);
    }

    pub(in crate::process) fn forget_listing_order(&self, inode: u64) {
        self.listing_orders.lock().remove(&inode);
    }

    pub(super) fn listing_order(&self, inode: u64) -> Option<Arc<[u8]>> {
        self.listing_orders.lock().get(&inode).cloned()
    }

    /// Fails, as the task then does, if the node has no memory for the names that it has added to a directory.
    pub(super) fn check_listing_size(&self, count: usize, name_bytes: usize) -> io::Result<()> {
        self.file_list_limit
            .check(count, name_bytes)
            .map_err(|error| {
                self.state.lock().exceeded_limit = Some(error);
                io::Error::other(error)
            })
    }

    /// The path of the first forbidden access.
    pub(in crate::process) fn forbidden_path(&self) -> Option<WorkspacePath> {
        self.is_forbidden.as_ref()?;
        self.state.lock().forbidden_path.clone()
    }

    /// Whether the tracer must kill all processes before the current call is made.
    pub(super) fn must_stop(&self) -> bool {
        let state = self.state.lock();
        state.forbidden_path.is_some() || state.shared_files.violation.is_some()
    }

    /// What a process was about to do in a shared directory when all were killed.
    pub(in crate::process) fn take_violation(&self) -> Option<WorkspaceViolation> {
        self.state.lock().shared_files.violation.take()
    }

    pub(in crate::process) fn set_miss_classifier(&self, classifier: Box<MissClassifier>) {
        *self.miss_classifier.lock() = Some(classifier);
    }

    /// Lets `note` tell the guard of an access to a shared directory. A job in place has no result that could be
    /// dropped, and misses nothing, so its files are only recorded.
    pub(super) fn record_shared(&self, note: impl FnOnce(&mut SharedFileGuard)) {
        let guard = &mut self.state.lock().shared_files;
        note(guard);
        guard.violation.take_if(|_| self.is_forbidden.is_some());
    }

    pub(in crate::process) fn has_shared_directories(&self) -> bool {
        !self.shared_mounts.is_empty()
    }

    /// Whether an access could not be inspected.
    pub(in crate::process) fn is_incomplete(&self) -> bool {
        self.state.lock().is_incomplete
    }

    /// Fails if the log is incomplete because of the node's limit.
    pub(in crate::process) fn check_file_list_limit(&self) -> Result<(), FileListTooLarge> {
        self.state.lock().exceeded_limit.map_or(Ok(()), Err)
    }

    /// Forgets everything, because no process of an earlier task is left.
    pub(in crate::process) fn clear(&self) {
        *self.state.lock() = RecordedAccesses::default();
    }

    /// Starts the next task of a persistent worker. `inherit` returns those of a path's accesses that
    /// still count, or `None` if the path is as the worker has left it.
    pub(in crate::process) fn begin_next_task(
        &self,
        inherit: impl Fn(&WorkspacePath, AccessKinds) -> Option<AccessKinds>,
    ) {
        let mut state = self.state.lock();
        state.paths.retain(|path, access| {
            if let Some(kinds) = inherit(path, access.kinds) {
                *access = PathAccess::of(kinds);
            }
            !access.kinds.is_empty()
        });
        state.path_bytes = state.paths.keys().map(|it| it.as_bytes().len()).sum();
        state.changed_directories.clear();
        state.unsent_metadata.clear();
        state.has_listed_processes = false;
        state.has_read_host_name = false;
        state.missing_settings.clear();
        state.probed_settings.clear();
        state.missing_software.clear();
        state.unshipped_paths.clear();
        state.bound_ports.clear();
        state.local_ports.clear();
        state.shared_files = SharedFileGuard::default();
    }

    /// Adds what a task did before its checkpoint.
    pub(in crate::process) fn restore(&self, log: AccessLog) {
        for (path, kinds) in log.paths {
            let replaces = kinds.intersects(AccessKinds::WRITTEN | AccessKinds::REMOVED);
            self.record(path, PathAccess { kinds, replaces });
        }
        let mut state = self.state.lock();
        state.unsent_metadata.extend(log.unsent_metadata);
        state.has_listed_processes |= log.has_listed_processes;
        state.has_read_host_name |= log.has_read_host_name;
        state.missing_settings.extend(log.missing_settings);
        state.probed_settings.extend(log.probed_settings);
        state.unshipped_paths.extend(log.unshipped_paths);
        state.bound_ports.extend(log.bound_ports);
        let destroyed_file = &mut state.shared_files.destroyed_file;
        *destroyed_file = log.removed_shared_file.or(destroyed_file.take());
        if let Some(path) = &log.changed_shared_path {
            state.shared_files.changes.on_modify(path);
        }
        state.is_incomplete |= log.is_incomplete;
    }

    /// The log so far, with the paths that `is_wanted` accepts.
    pub(in crate::process) fn log(
        &self,
        is_wanted: impl Fn(&WorkspacePath, AccessKinds) -> bool,
    ) -> AccessLog {
        let state = self.state.lock();
        let paths = state.paths.iter();
        let wanted = paths.filter(|(path, access)| is_wanted(path, access.kinds));
        let latest_missing = state.missing_software.iter().rev();
        AccessLog {
            absent_cache_entries: BTreeSet::new(),
            paths: wanted.map(|(path, it)| (path.clone(), it.kinds)).collect(),
            missing_software: latest_missing.take(MISSING_SOFTWARE_MAX).cloned().collect(),
            discarded_file: None,
            removed_shared_file: state.shared_files.destroyed_file.clone(),
            changed_shared_path: state.shared_files.changes.any_path().cloned(),
            unsent_metadata: state.unsent_metadata.clone(),
            has_listed_processes: state.has_listed_processes,
            has_read_host_name: state.has_read_host_name,
            missing_settings: state.missing_settings.clone(),
            probed_settings: state.probed_settings.clone(),
            unshipped_paths: state.unshipped_paths.clone(),
            bound_ports: state.bound_ports.clone(),
            is_incomplete: state.is_incomplete,
            has_called_ptrace: state.has_called_ptrace,
        }
    }

    /// Whether the log has a path that `is_wanted` accepts.
    pub(in crate::process) fn has_access(
        &self,
        is_wanted: impl Fn(&WorkspacePath, AccessKinds) -> bool,
    ) -> bool {
        let state = self.state.lock();
        state
            .paths
            .iter()
            .any(|(path, access)| is_wanted(path, access.kinds))
    }

    /// Empty if the path has not been used.
    pub(in crate::process) fn kinds(&self, path: &WorkspacePath) -> AccessKinds {
        let state = self.state.lock();
        state.paths.get(path).map(|it| it.kinds).unwrap_or_default()
    }

    pub(in crate::process) fn path_count(&self) -> usize {
        self.state.lock().paths.len()
    }

    /// Whether a process has connected to a port of `localhost` on which it never found a server.
    pub(in crate::process) fn has_unserved_port(&self) -> bool {
        self.state.lock().local_ports.values().any(|it| !it)
    }

    pub(super) fn is_in_project(&self, path: &WorkspacePath) -> bool {
        self.working_directory
            .as_ref()
            .is_some_and(|it| path.starts_with(it))
    }

    /// Whether a path of the workspace is neither in a cache nor in the usual places of scratch space.
    fn may_be_result(&self, path: &WorkspacePath) -> bool {
        let is_scratch = |it: WorkspacePath| {
            it.is_temporary_directory() || it.file_name().is_some_and(|it| it.starts_with(b"."))
        };
        !path.components().any(is_cache_name)
            && (self.is_in_project(path) || !path.ancestors().any(is_scratch))
    }

    pub(super) fn owner_of(&self, path: &WorkspacePath) -> PathOwner {
        if path.mount_point().is_none() {
            return PathOwner::Software;
        }
        for ancestor in path.ancestors() {
            if self.hidden_mounts.contains(&ancestor) {
                break;
            }
            if self.shared_mounts.contains(&ancestor) {
                return PathOwner::SharedDirectory;
            }
            if self.software_mounts.contains(&ancestor) {
                return PathOwner::Software;
            }
        }
        PathOwner::Workspace
    }

    pub(super) fn record(&self, path: WorkspacePath, mut access: PathAccess) {
        if let Some(is_forbidden) = &self.is_forbidden {
            if is_forbidden(&path, access.kinds) {
                self.state.lock().forbidden_path.get_or_insert(path);
            }
            return;
        }
        let state = &mut *self.state.lock();
        if self.has_shared_directories() {
            self.inform_guard(state, &path, access.kinds);
        }
        if access.kinds.contains(AccessKinds::REMOVED) && state.changed_directories.contains(&path)
        {
            access.kinds |= AccessKinds::OBSERVED_AFTER_CHANGE;
        }
        if (access.replaces || access.kinds.contains(AccessKinds::CREATED)) && !state.is_incomplete
        {
            state.changed_directories.extend(path.parent());
        }
        if let Some(known) = state.paths.get_mut(&path) {
            if known.kinds.contains(AccessKinds::EXCLUSIVE)
                && access.kinds.contains(AccessKinds::REMOVED)
                && has_lock_name(&path)
            {
                known.kinds |= AccessKinds::LOCKED | AccessKinds::MUTEX;
            }
            // A new directory may stand for one that the user has, with other entries, and a
            // truncated file keeps its locks.
            known.kinds |= match known.replaces {
                true => {
                    access.kinds
                        & (AccessKinds::LISTED
                            | AccessKinds::OBSERVED_AFTER_CHANGE
                            | AccessKinds::WRITTEN
                            | AccessKinds::LOCKED
                            | AccessKinds::MUTEX
                            | AccessKinds::RENAMED_TO)
                }
                false => access.kinds,
            };
            known.replaces |= access.replaces;
            return;
        }
        let path_bytes = state.path_bytes + path.as_bytes().len();
        if path_bytes > ACCESS_LOG_BYTES_MAX {
            state.is_incomplete = true;
        } else if let Err(error) = self.file_list_limit.check(state.paths.len(), path_bytes) {
            state.is_incomplete = true;
            state.exceeded_limit = Some(error);
        } else {
            state.path_bytes = path_bytes;
            state.paths.insert(path, access);
        }
    }

    fn inform_guard(&self, state: &mut RecordedAccesses, path: &WorkspacePath, kinds: AccessKinds) {
        let writes = AccessKinds::WRITTEN | AccessKinds::CREATED | AccessKinds::APPENDED;
        if kinds.intersects(writes) && self.may_be_result(path) {
            state.shared_files.on_result(path);
        }
        let is_own_file = |it: &PathAccess| it.replaces || it.kinds.contains(AccessKinds::CREATED);
        if !state.paths.get(path).is_some_and(is_own_file)
            && let Some(classify) = &*self.miss_classifier.lock()
            && let Some(certainty) = classify(path, kinds)
        {
            state.shared_files.on_miss(path, certainty);
        }
    }

    /// Python, make and many libraries list the working directory by themselves, so there a listing
    /// after a change is noted only if it `is_deliberate`.
    pub(super) fn record_listing(
        &self,
        directory: WorkspacePath,
        is_deliberate: impl FnOnce() -> bool,
    ) {
        let is_changed = self.state.lock().changed_directories.contains(&directory);
        let mut kinds = AccessKinds::LISTED;
        let is_working_directory = self.working_directory.as_ref() == Some(&directory);
        let is_on_purpose =
            (is_working_directory || !self.is_in_project(&directory)) && is_deliberate();
        kinds.set(AccessKinds::LISTED_ON_PURPOSE, is_on_purpose);
        if is_changed && (!is_working_directory || is_on_purpose) {
            kinds |= AccessKinds::OBSERVED_AFTER_CHANGE;
        }
        self.record(directory, PathAccess::of(kinds));
    }

    /// Ignores a path that is not in the log, and what a task reads from a file of its own.
    pub(super) fn record_unsent_metadata(&self, path: &WorkspacePath, used: UnsentMetadata) {
        if used.is_empty() {
            return;
        }
        let mut state = self.state.lock();
        let access = state.paths.get(path);
        if access.is_some_and(|it| !it.replaces || used == UnsentMetadata::NEW_ATTRIBUTE) {
            *state.unsent_metadata.entry(path.clone()).or_default() |= used;
        }
    }

    pub(super) fn record_process_listing(&self) {
        self.state.lock().has_listed_processes = true;
    }

    pub(super) fn record_host_name_use(&self) {
        self.state.lock().has_read_host_name |= !self.has_submitters_host_name;
    }

    pub(super) fn record_missing_setting(&self, path: WorkspacePath, is_deliberate: bool) {
        let state = &mut *self.state.lock();
        let missing = match is_deliberate {
            true => &mut state.missing_settings,
            false => &mut state.probed_settings,
        };
        if missing.len() < MISSING_SOFTWARE_MAX {
            missing.insert(path);
        }
    }

    pub(super) fn record_unshipped_path(&self, path: &WorkspacePath) {
        let unshipped = &mut self.state.lock().unshipped_paths;
        if self.has_submitters_system && unshipped.len() < UNSHIPPED_PATHS_MAX {
            unshipped.insert(path.clone());
        }
    }

    pub(super) fn record_missing_software(&self, path: WorkspacePath) {
        let missing = &mut self.state.lock().missing_software;
        if missing.len() == 2 * MISSING_SOFTWARE_MAX {
            missing.drain(..MISSING_SOFTWARE_MAX);
        }
        missing.push(path);
    }

    pub(super) fn record_bound_port(&self, port: u16) {
        self.state.lock().bound_ports.insert(port);
    }

    /// `has_server` is not called for a port that is known to have had one.
    pub(super) fn record_connection(&self, port: u16, has_server: impl FnOnce() -> bool) {
        if self.state.lock().local_ports.get(&port) != Some(&true) {
            let is_served = has_server();
            self.state.lock().local_ports.insert(port, is_served);
        }
    }

    /// Records a lookup of what only the submitter's machine can have, such as `/proc/PID`.
    pub(super) fn record_foreign_path(&self, path: WorkspacePath) {
        if self.is_forbidden.is_none() {
            self.record(path, PathAccess::of(AccessKinds::LOOKED_UP));
        }
    }

    pub(super) fn record_ptrace(&self) {
        self.state.lock().has_called_ptrace = true;
    }

    pub(super) fn mark_incomplete(&self) {
        self.state.lock().is_incomplete = true;
    }
}

impl PathAccess {
    /// An access that leaves the original in place.
    pub(super) const fn of(kinds: AccessKinds) -> Self {
        Self {
            kinds,
            replaces: false,
        }
    }
}

/// Whether a path that is created exclusively and then removed is a lock rather than a temporary file.
/// git's own locks protect single files, whose conflicts are found anyway.
fn has_lock_name(path: &WorkspacePath) -> bool {
    let name = path.file_name().unwrap_or_default().to_ascii_lowercase();
    let mut words = name.split(|byte| !byte.is_ascii_alphabetic());
    words.any(|it| matches!(it, b"lck" | b"lock" | b"lockdir" | b"lockfile" | b"mutex"))
        && !path.components().any(|it| it.ends_with(b".git"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_that_exceeds_its_limit_says_so() {
        let recorder = AccessRecorder::default();
        let long_name = "x".repeat(4000);
        for number in 0..=ACCESS_LOG_BYTES_MAX / long_name.len() {
            let path = WorkspacePath::new(format!("/work/{number}{long_name}")).unwrap();
            recorder.record(path, PathAccess::of(AccessKinds::READ));
        }
        assert!(recorder.log(|_, _| false).is_incomplete);
    }
}
