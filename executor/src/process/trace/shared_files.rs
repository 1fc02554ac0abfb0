//! Follows a task's use of shared directories, where changes take effect at once and have no trash.
//!
//! Its other changes arrive only with its result, which a miss, a failure or Ctrl-C may drop. So a task is
//! killed before it destroys a shared file whose only copy would be in that result, or after it has missed
//! what may have decided on that.

use std::collections::{BTreeSet, HashMap, HashSet};

use swarm_protocol::workspace::{WorkspacePath, WorkspaceViolation, is_cache_name};

/// Maximum number of paths of each kind that are remembered.
const PATHS_MAX: usize = 100_000;

/// What one task has done so far. Only for jobs with shared directories.
#[derive(Default)]
pub(super) struct SharedFileGuard {
    /// The files in shared directories that the task has created.
    own_files: HashSet<WorkspacePath>,
    read_files: HashSet<WorkspacePath>,
    has_appended: bool,
    /// Whether it has opened a shared file for writing, other than for appending.
    has_written: bool,
    /// The latest file that it has written, and that exists only once its result is delivered.
    latest_result: Option<WorkspacePath>,
    /// The same for each [stem](WorkspacePath::stem).
    results_by_stem: HashMap<Vec<u8>, WorkspacePath>,
    used_placeholder: Option<WorkspacePath>,
    /// The paths that it has not found, but that the submitter may have.
    unverified_by_stem: HashMap<Vec<u8>, WorkspacePath>,
    /// The first of the user's files that has lost its content.
    pub(super) destroyed_file: Option<WorkspacePath>,
    /// Why all processes must be killed before the current call is made.
    pub(super) violation: Option<WorkspaceViolation>,
    pub(super) changes: SharedChangeTracker,
}

/// Finds out whether a task leaves a shared directory changed, other than in well-known caches. It sees calls
/// before they are made, so one that fails counts too.
#[derive(Default)]
pub(super) struct SharedChangeTracker {
    /// What the task has created.
    own_paths: HashSet<WorkspacePath>,
    /// Those that it has not removed again. A rename that fails is often followed by a second removal.
    remaining_paths: BTreeSet<WorkspacePath>,
    /// The first other path that it has changed.
    changed_path: Option<WorkspacePath>,
}

/// Whether an access has missed one of the submitter's files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::process) enum MissCertainty {
    Certain,
    /// Only the submitter can tell.
    Possible,
}

impl SharedFileGuard {
    pub(super) fn on_create(&mut self, path: WorkspacePath) {
        if self.own_files.len() < PATHS_MAX {
            self.own_files.insert(path);
        }
    }

    pub(super) fn on_read(&mut self, path: WorkspacePath) {
        if self.read_files.len() < PATHS_MAX {
            self.read_files.insert(path);
        }
    }

    pub(super) const fn on_open_for_writing(&mut self, appends: bool) {
        self.has_appended |= appends;
        self.has_written |= !appends;
    }

    /// Notes a write to a path of the workspace that is no scratch space.
    pub(super) fn on_result(&mut self, path: &WorkspacePath) {
        insert_by_stem(&mut self.results_by_stem, path);
        self.latest_result = Some(path.clone());
    }

    pub(super) fn on_miss(&mut self, path: &WorkspacePath, certainty: MissCertainty) {
        // Programs probe for their settings, and shells for programs.
        let is_routine = || {
            path.components().any(|it| it.starts_with(b"."))
                || path
                    .parent()
                    .is_some_and(|it| it.file_name() == Some(b"bin"))
        };
        match certainty {
            MissCertainty::Certain => {
                self.used_placeholder.get_or_insert_with(|| path.clone());
            }
            MissCertainty::Possible if is_routine() => {}
            MissCertainty::Possible => insert_by_stem(&mut self.unverified_by_stem, path),
        }
    }

    /// Notes a call that is about to rename an existing `source`, perhaps out of the shared directories.
    pub(super) fn on_rename(
        &mut self,
        source: WorkspacePath,
        destination: &WorkspacePath,
        is_leaving: bool,
    ) {
        if self.own_files.contains(&source) {
            return;
        }
        // The destination has just been noted as a new file.
        self.own_files.remove(destination);
        if is_leaving {
            self.violation = Some(WorkspaceViolation::LeftSharedDirectory(source));
        }
    }

    /// Notes a call that is about to remove a file of `len` bytes. After `cp` or a conversion, that is a move too.
    pub(super) fn on_remove(&mut self, path: WorkspacePath, len: u64) {
        if self.own_files.remove(&path) {
            return;
        }
        // What the task has appended may be a line of a log, or the file's content.
        let may_be_converted = match self.has_appended {
            true => by_stem(&self.results_by_stem, &path).is_some(),
            false => self.latest_result.is_some(),
        };
        self.on_destroy(path, len, may_be_converted && !self.has_written);
    }

    /// Notes a call that is about to replace or truncate a file of `len` bytes, or lets the task write into it.
    /// `length_of` returns the size of a regular file.
    pub(super) fn on_overwrite(
        &mut self,
        path: WorkspacePath,
        len: u64,
        length_of: impl Fn(&WorkspacePath) -> Option<u64>,
    ) {
        if self.own_files.contains(&path) {
            return;
        }
        // Most files are rewritten with their new content, so only a backup counts.
        let mut results = by_stem(&self.results_by_stem, &path)
            .into_iter()
            .chain(&self.latest_result);
        let has_backup = results.any(|it| length_of(it) == Some(len));
        self.on_destroy(path, len, has_backup);
    }

    fn on_destroy(&mut self, path: WorkspacePath, len: u64, has_copy_in_result: bool) {
        let may_be_read = self.read_files.contains(&path) || self.read_files.len() == PATHS_MAX;
        let unverified = by_stem(&self.unverified_by_stem, &path);
        if len == 0 {
            // A marker has no content to lose.
        } else if let Some(missed) = self.used_placeholder.as_ref().or(unverified).cloned() {
            self.violation = Some(WorkspaceViolation::SharedChangeAfterMiss { path, missed });
        } else if may_be_read && has_copy_in_result {
            self.violation = Some(WorkspaceViolation::LeftSharedDirectory(path));
        } else {
            self.destroyed_file.get_or_insert(path);
        }
    }
}

impl SharedChangeTracker {
    pub(super) fn on_create(&mut self, path: &WorkspacePath) {
        if self.own_paths.len() == PATHS_MAX {
            self.on_modify(path);
        } else if !path.components().any(is_cache_name) {
            self.own_paths.insert(path.clone());
            self.remaining_paths.insert(path.clone());
        }
    }

    pub(super) fn on_modify(&mut self, path: &WorkspacePath) {
        if self.changed_path.is_none()
            && !self.own_paths.contains(path)
            && !path.components().any(is_cache_name)
        {
            self.changed_path = Some(path.clone());
        }
    }

    /// Notes that a path is removed or renamed.
    pub(super) fn on_remove(&mut self, path: &WorkspacePath) {
        self.remaining_paths.remove(path);
        self.on_modify(path);
    }

    /// One of the paths that differ from before the task.
    pub(super) fn any_path(&self) -> Option<&WorkspacePath> {
        self.changed_path.as_ref().or(self.remaining_paths.first())
    }
}

fn insert_by_stem(paths: &mut HashMap<Vec<u8>, WorkspacePath>, path: &WorkspacePath) {
    if let Some(stem) = path.stem().filter(|_| paths.len() < PATHS_MAX) {
        paths.insert(stem.to_vec(), path.clone());
    }
}

/// The one of the `paths` that has the name of `path`, apart from extensions.
fn by_stem<'a>(
    paths: &'a HashMap<Vec<u8>, WorkspacePath>,
    path: &WorkspacePath,
) -> Option<&'a WorkspacePath> {
    paths.get(path.stem()?)
}
