//! Checks a task's access log against the user's files, and decides what to do about those that the
//! task has missed.
//!
//! Invariants:
//! - The log is untrusted. Outside the project and the named directories, only listings and small
//!   files that are not private are sent without a question, and only from where programs keep their state.
//! - An excluded file or a credential is never sent because a task has asked for it.
//!
//! `software` finds the programs among the misses, `planning` turns misses into additions and questions, and `extension` adds them to a workspace.
//!
//! Source: decision 0191.

mod extension;
mod planning;
mod software;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::SystemTime;

use rustix::fs::Access;
use serde::{Deserialize, Serialize};
use swarm_protocol::workspace::{
    AccessKinds, AccessLog, WorkspaceManifest, WorkspacePath, WorkspaceReport, WorkspaceTask,
    WorkspaceViolation, WriteScope,
};

pub use self::extension::{AddedFiles, add_listings};
pub use self::planning::PathToAskFor;
use super::InvokedPrograms;
use super::file_system::{LocalFileSystem, ResolvedPath, is_lock_contended, local_path};
use crate::selector::{
    FileSelector, IgnorePatternError, WithheldFileReason, is_private_file, is_temporary_directory,
};

/// Maximum size of the files that a workspace gets without a question because tasks need them.
pub const AUTOMATIC_BYTES_MAX: u64 = 1_000_000_000;
/// The corresponding limit on the number of files, and on that of listed names.
pub const AUTOMATIC_ENTRIES_MAX: usize = 50_000;
/// Maximum size of a file in `/tmp` or the hidden part of the home directory that is sent without a question.
pub const SETTING_BYTES_MAX: u64 = 1_000_000;

/// Where the machine and its installed software keep their state.
const MACHINE_STATE_DIRECTORIES: [&str; 3] = ["/run", "/var/cache", "/var/lib"];
/// The services in `/var/lib` that libraries consult by themselves. The files of others are data.
const AMBIENT_SERVICES: [&str; 8] = [
    "dbus", "flatpak", "locales", "misc", "nscd", "snapd", "sss", "systemd",
];
/// What nearly every program looks for, and does without.
const OPTIONAL_SOFTWARE: [&str; 7] = [
    "/etc/ld.so.",
    "/etc/selinux/",
    "/gconv/",
    "/locale/",
    "/locale-langpack/",
    "/__pycache__/",
    "/nscd/",
];

/// How much of a path a workspace gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Addition {
    /// Only that it exists, with its type, mode and time.
    Metadata,
    /// The names in a directory.
    Names,
    /// A file, or the files in a directory that may be sent.
    Content,
    /// Also the hidden and ignored files in a directory that was such itself when tasks needed it.
    IgnoredDirectory,
    /// A program with what it needs, which the job's environment ships.
    Program,
}

/// How a workspace differs from the one that its commands and options call for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WorkspaceAdjustments {
    /// What tasks have needed. Content is by its real location, so that a link which leads elsewhere by
    /// now gets nothing sent.
    pub additions: BTreeMap<WorkspacePath, Addition>,
    /// The real locations at and below which the user lets tasks have what they need.
    pub allowed: BTreeSet<WorkspacePath>,
    /// The paths at and below which the user has chosen that tasks find nothing.
    pub without: BTreeSet<WorkspacePath>,
}

/// Something that the user has, and that a task would have used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MissedPath {
    /// Where the task looked.
    pub path: WorkspacePath,
    /// Where that leads on this machine.
    pub location: WorkspacePath,
    pub need: Addition,
    /// The size of a file in bytes.
    pub len: u64,
    /// Whether the task used a placeholder or a partial directory, so that its result is unusable.
    pub is_entry: bool,
    pub handling: MissHandling,
}

/// What becomes of a [`MissedPath`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MissHandling {
    /// The task runs again with it, or without its placeholder if the user has said so.
    Automatic,
    /// It is outside the project, or too large.
    NeedsConsent,
    /// It is sent only if the user names it.
    Withheld(WithheldFileReason),
    /// It is a socket, FIFO or device.
    SpecialFile,
    /// The task has locked its copy, while a process on this machine holds the lock of the original.
    Locked,
    /// It is unreadable, has too many entries, lies in a system directory, or is gone.
    Unavailable,
}

/// The verdict on one access log.
#[derive(Debug, Default)]
pub struct TaskMisses {
    /// Unless this is empty, the result is not that of a local run.
    pub missed: Vec<MissedPath>,
    /// What the task looked for, and has been created or replaced since the job was submitted.
    pub newer: Vec<WorkspacePath>,
    /// Software and credentials that the user has, and that the task did not find. If it has failed,
    /// the first are the most likely causes.
    pub tolerated: Vec<WorkspacePath>,
}

/// Judges the accesses of one job's tasks.
pub struct MissChecker {
    pub adjustments: WorkspaceAdjustments,
    /// Files that were created after this time do not count as missed.
    pub submitted_at: Option<SystemTime>,
    /// The programs of the job's environment, if a continuation can add to them.
    pub shipped_programs: Option<InvokedPrograms>,
    selector: FileSelector,
    working_directory: WorkspacePath,
    home: Option<WorkspacePath>,
    named_directories: BTreeSet<WorkspacePath>,
    /// The directories of `PATH`, for whose programs the job's environment is responsible.
    search_path: Vec<WorkspacePath>,
}

impl MissedPath {
    fn unsendable(path: &WorkspacePath, handling: MissHandling) -> Self {
        Self {
            path: path.clone(),
            location: path.clone(),
            need: Addition::Metadata,
            len: 0,
            is_entry: false,
            handling,
        }
    }
}

impl MissChecker {
    /// Creates the checker for a workspace.
    ///
    /// # Errors
    ///
    /// If one of the job's patterns is invalid.
    pub fn new(
        manifest: &WorkspaceManifest,
        tasks: &[WorkspaceTask],
        adjustments: WorkspaceAdjustments,
    ) -> Result<Self, IgnorePatternError> {
        let (working_directory, home) = (manifest.working_directory.clone(), manifest.home.clone());
        let directory_items = tasks.iter().flat_map(|task| {
            let items = task.items.iter();
            items.filter(|it| manifest.entry(task, it).is_some_and(|it| it.is_directory()))
        });
        Ok(Self {
            adjustments,
            submitted_at: None,
            shipped_programs: None,
            selector: FileSelector::new(&working_directory, home.as_ref(), &manifest.excludes)?,
            named_directories: directory_items
                .chain(&manifest.named_paths)
                .cloned()
                .collect(),
            search_path: search_path(manifest),
            working_directory,
            home,
        })
    }

    /// Whether a result may depend on files that only the submitter can check for.
    pub fn needs_check(
        manifest: &WorkspaceManifest,
        task: &WorkspaceTask,
        report: &WorkspaceReport,
    ) -> bool {
        let mut paths = report
            .accesses
            .iter()
            .flat_map(|log| log.unverified(manifest, task));
        let mut programs = None;
        paths.any(|(path, kinds)| {
            kinds.contains(AccessKinds::READ)
                || !is_on_search_path(path, programs.get_or_insert_with(|| search_path(manifest)))
        })
    }

    /// Checks a finished task.
    pub fn check(
        &mut self,
        manifest: &WorkspaceManifest,
        task: &WorkspaceTask,
        report: &WorkspaceReport,
    ) -> TaskMisses {
        // The node has watched the inodes, so its verdict counts. A report lists only the first few.
        let mut unsent = BTreeMap::from_iter(report.violations.iter().filter_map(|it| match it {
            WorkspaceViolation::ReadPlaceholder { path, .. } => Some((path, AccessKinds::READ)),
            WorkspaceViolation::ListedPartialDirectory(path) => Some((path, AccessKinds::LISTED)),
            _ => None,
        }));
        let untraced = AccessLog::default();
        let log = report.accesses.as_ref().unwrap_or(&untraced);
        if !unsent.is_empty() {
            unsent.extend(unsent_entries(manifest, task, log));
        }
        let mut misses = self.check_paths(manifest, task, log, unsent);
        misses.missed.extend(contended_locks(manifest, log));
        misses
    }

    /// Checks the log of a task that is still running.
    pub fn check_running(
        &mut self,
        manifest: &WorkspaceManifest,
        task: &WorkspaceTask,
        log: &AccessLog,
    ) -> Vec<MissedPath> {
        self.check_paths(
            manifest,
            task,
            log,
            unsent_entries(manifest, task, log).collect(),
        )
        .missed
    }

    fn check_paths<'a>(
        &mut self,
        manifest: &WorkspaceManifest,
        task: &WorkspaceTask,
        log: &'a AccessLog,
        mut unsent: BTreeMap<&'a WorkspacePath, AccessKinds>,
    ) -> TaskMisses {
        let mut file_system = LocalFileSystem::default();
        let mut misses = TaskMisses::default();
        for (path, kinds) in &log.paths {
            // A placeholder is a regular file, so even a test of its type has had the wrong answer.
            if manifest.may_be_special_file(task, path, *kinds)
                && file_system
                    .follow(path)
                    .is_some_and(|it| it.is_special_file())
            {
                unsent.insert(path, *kinds);
            }
        }
        for (path, kinds) in unsent {
            misses
                .missed
                .push(self.judge_entry(&mut file_system, path, kinds));
        }
        for (path, kinds) in log.unverified(manifest, task) {
            if !self.is_omitted(path) {
                let is_scratch = |path: &_| manifest.write_scope(task, path) == WriteScope::Scratch;
                let is_scratch =
                    is_scratch(path) || path.join(b"child").is_ok_and(|it| is_scratch(&it));
                self.judge_lookup(&mut file_system, path, kinds, is_scratch, &mut misses);
            }
        }
        self.ship_virtual_environments(&mut file_system, &mut misses.missed);
        let is_relevant = |path: &&WorkspacePath| {
            let text = path.to_string();
            !OPTIONAL_SOFTWARE.iter().any(|it| text.contains(it))
                && !is_on_search_path(path, &self.search_path)
                && local_path(path).is_file()
        };
        misses
            .tolerated
            .extend(log.missing_software.iter().filter(is_relevant).cloned());
        misses
    }

    /// Judges the use of a placeholder or a partial directory.
    fn judge_entry(
        &mut self,
        file_system: &mut LocalFileSystem,
        path: &WorkspacePath,
        kinds: AccessKinds,
    ) -> MissedPath {
        let need = match kinds.contains(AccessKinds::LISTED) {
            true => Addition::Names,
            false => Addition::Content,
        };
        let resolved = file_system.follow(path).filter(|it| it.path == *path);
        let handling = match &resolved {
            // Removing the entry is what remains to be done.
            _ if self.is_omitted(path) && !self.working_directory.starts_with(path) => {
                MissHandling::Automatic
            }
            Some(resolved) if resolved.is_directory() == (need == Addition::Names) => {
                self.handling(file_system, resolved, need)
            }
            _ => MissHandling::Unavailable,
        };
        MissedPath {
            path: path.clone(),
            location: path.clone(),
            need,
            len: resolved.and_then(|it| it.file).map_or(0, |it| it.len()),
            is_entry: true,
            handling,
        }
    }

    /// Judges an access to a path of which the workspace said nothing.
    fn judge_lookup(
        &mut self,
        file_system: &mut LocalFileSystem,
        path: &WorkspacePath,
        kinds: AccessKinds,
        is_scratch: bool,
        misses: &mut TaskMisses,
    ) {
        let Ok(metadata) = fs::symlink_metadata(local_path(path)) else {
            return;
        };
        let Some(resolved) = file_system.follow(path) else {
            return;
        };
        let location = &resolved.path;
        let is_in_project = self.selector.is_in_project(location);
        let is_program = !self.selector.is_in_project(path) && self.is_program_search(path, kinds);
        if is_program || self.is_omitted(location) {
            return;
        }
        let is_linked_system_file =
            kinds.contains(AccessKinds::VIA_PROJECT_LINK) && path.mount_point().is_none();
        if (is_linked_system_file && resolved.file.is_some()) || path.is_in_shared_memory() {
            return misses
                .missed
                .push(MissedPath::unsendable(path, MissHandling::Unavailable));
        }
        let is_credential = resolved
            .route()
            .any(|it| self.selector.is_within_credential(&it));
        let is_software = resolved.link.is_none() && is_machine_file(&resolved);
        if !is_in_project && ((is_credential && !self.is_inherited_setting(path)) || is_software) {
            misses
                .tolerated
                .extend((!resolved.is_directory()).then(|| path.clone()));
            return;
        }
        let Some(need) = need_of(file_system, &resolved, kinds, is_scratch) else {
            return;
        };
        let created = metadata.created().ok();
        if created
            .zip(self.submitted_at)
            .is_some_and(|(created, submitted)| created > submitted)
        {
            return misses.newer.push(path.clone());
        }
        misses.missed.push(MissedPath {
            path: path.clone(),
            location: location.clone(),
            need,
            len: resolved.file.as_ref().map_or(0, |it| it.len()),
            is_entry: false,
            handling: self.handling(file_system, &resolved, need),
        });
    }

    /// Whether an access may be the search for a program, for which the job's environment is responsible.
    fn is_program_search(&mut self, path: &WorkspacePath, kinds: AccessKinds) -> bool {
        // Python lists the directory of every script that it runs.
        if self.search_path.contains(path) {
            return true;
        }
        let local = local_path(path);
        is_on_search_path(path, &self.search_path)
            && !kinds.contains(AccessKinds::READ)
            && local.is_file()
            && rustix::fs::access(local, Access::EXEC_OK).is_ok()
            // The environment leaves an excluded script out.
            && matches!(self.selector.withholds_needed(path, false), Ok(None))
    }

    /// Whether a file is one that a search upward from the working directory finds, as dotenv's does.
    /// The others in the home directory, such as `.netrc`, are for the network.
    fn is_inherited_setting(&self, path: &WorkspacePath) -> bool {
        path.parent().is_some_and(|directory| {
            self.working_directory.starts_with(&directory)
                && (Some(directory) != self.home || path.file_name() == Some(b".env"))
        })
    }

    fn handling(
        &mut self,
        file_system: &mut LocalFileSystem,
        resolved: &ResolvedPath,
        need: Addition,
    ) -> MissHandling {
        if resolved.is_special_file() && need >= Addition::Content {
            return MissHandling::SpecialFile;
        }
        let location = &resolved.path;
        let is_near = self.is_near(location);
        let is_credential = resolved
            .route()
            .any(|it| self.selector.is_within_credential(&it));
        for link in file_system.links_of(resolved) {
            self.selector.note_link(&link);
        }
        // An invalid ignore file was meant to exclude something.
        let withheld = match self
            .selector
            .withholds_needed(location, resolved.is_directory())
        {
            _ if is_credential => Some(WithheldFileReason::Credential),
            reason => reason.unwrap_or(Some(WithheldFileReason::Excluded)),
        };
        // The names of withheld files are no secret where a workspace lists them anyway.
        let is_harmless =
            need < Addition::Content && is_near && withheld != Some(WithheldFileReason::Trash);
        if let Some(reason) = withheld.filter(|_| !is_harmless) {
            return MissHandling::Withheld(reason);
        }
        let is_available = match need {
            Addition::Metadata => return MissHandling::Automatic,
            _ if location.mount_point().is_none() => false,
            _ if resolved.is_directory() => {
                (!is_temporary_directory(location) || *location == self.working_directory)
                    && file_system
                        .names_up_to(location, AUTOMATIC_ENTRIES_MAX)
                        .is_some()
            }
            _ => {
                resolved.is_file()
                    && rustix::fs::access(local_path(location), Access::READ_OK).is_ok()
            }
        };
        match is_available {
            false => MissHandling::Unavailable,
            true if is_near || self.is_allowed(location) => MissHandling::Automatic,
            true if self.is_harmless_state(resolved, need) => MissHandling::Automatic,
            true => MissHandling::NeedsConsent,
        }
    }

    /// Whether a task needs only names, or a small file that is not private, from the state of programs.
    fn is_harmless_state(&self, resolved: &ResolvedPath, need: Addition) -> bool {
        let len = resolved
            .file
            .as_ref()
            .filter(|_| resolved.is_file())
            .map(|it| it.len());
        let is_public = |len| {
            len == 0
                || (len <= SETTING_BYTES_MAX
                    && !is_private_file(&resolved.path, self.home.as_ref()))
        };
        self.is_program_state(&resolved.path)
            && (need == Addition::Names || len.is_some_and(is_public))
    }

    /// Whether a real location is where programs keep their settings and temporary files.
    fn is_program_state(&self, location: &WorkspacePath) -> bool {
        self.selector.is_hidden_in_home(location)
            || location.ancestors().any(|it| is_temporary_directory(&it))
    }

    /// Whether a real location is in the project or a named directory.
    fn is_near(&self, location: &WorkspacePath) -> bool {
        self.selector.is_in_project(location) || is_within(location, &self.named_directories)
    }

    fn is_allowed(&self, location: &WorkspacePath) -> bool {
        is_within(location, &self.adjustments.allowed)
    }

    fn is_omitted(&self, path: &WorkspacePath) -> bool {
        is_within(path, &self.adjustments.without)
    }
}

/// What a task needs of a path that the user has. `None` if its absence has made no difference.
fn need_of(
    file_system: &mut LocalFileSystem,
    resolved: &ResolvedPath,
    kinds: AccessKinds,
    is_scratch: bool,
) -> Option<Addition> {
    let is_own = is_scratch && kinds.intersects(AccessKinds::WRITTEN | AccessKinds::CREATED);
    let Some(file) = resolved
        .file
        .as_ref()
        .filter(|_| !is_machine_file(resolved))
    else {
        // A symbolic link that leads nowhere, or to something that the node provides.
        return Some(Addition::Metadata);
    };
    if !resolved.is_directory() {
        // An empty file whose existence is tested is a marker. An exclusive creation tests it too.
        let is_tested = kinds.intersects(AccessKinds::LOOKED_UP | AccessKinds::INSPECTED);
        let is_marker = (is_tested && !kinds.contains(AccessKinds::LOCKED))
            || kinds.contains(AccessKinds::EXCLUSIVE);
        let is_lock_file = is_own && !is_marker && resolved.is_file() && file.len() == 0;
        return (!is_lock_file).then_some(Addition::Content);
    }
    let is_empty = is_scratch && file_system.names_up_to(&resolved.path, 0).is_some();
    if !is_empty && kinds.intersects(AccessKinds::LISTED | AccessKinds::MOVED) {
        Some(Addition::Names)
    } else {
        // Whatever the task looks for in a directory that it has created is in the log too.
        (!is_own).then_some(Addition::Metadata)
    }
}

/// Whether a file belongs to the machine and not to its users, so that no workspace has it.
fn is_machine_file(resolved: &ResolvedPath) -> bool {
    let path = &resolved.path;
    let is_in = |directory: &&str| local_path(path).starts_with(directory);
    let is_owned_by_root = || local_path(path).metadata().is_ok_and(|it| it.uid() == 0);
    path.mount_point()
        .is_none_or(|it| it == *path && !resolved.is_directory())
        || is_in(&"/run/user")
        || (MACHINE_STATE_DIRECTORIES.iter().any(is_in)
            && !is_in(&"/run/media")
            && is_owned_by_root()
            && !is_service_data(resolved))
}

/// Whether a path is a readable file such as the database of installed packages.
fn is_service_data(resolved: &ResolvedPath) -> bool {
    let local = local_path(&resolved.path);
    let is_ambient = |relative: &Path| AMBIENT_SERVICES.iter().any(|it| relative.starts_with(it));
    resolved.is_file()
        && local
            .strip_prefix("/var/lib")
            .is_ok_and(|it| !is_ambient(it))
        && rustix::fs::access(local, Access::READ_OK).is_ok()
}

/// The locks that a task has taken, and could not have taken here. One that was released in the
/// meantime does not count: the task might as well have run after that.
fn contended_locks(
    manifest: &WorkspaceManifest,
    log: &AccessLog,
) -> impl Iterator<Item = MissedPath> {
    let contended = log.paths.iter().filter(|(path, kinds)| {
        kinds.contains(AccessKinds::LOCKED)
            && !manifest.is_rebuilt(path)
            && is_lock_contended(path, kinds.contains(AccessKinds::MUTEX))
    });
    contended.map(|(path, _)| MissedPath::unsendable(path, MissHandling::Locked))
}

fn unsent_entries<'a>(
    manifest: &WorkspaceManifest,
    task: &WorkspaceTask,
    log: &'a AccessLog,
) -> impl Iterator<Item = (&'a WorkspacePath, AccessKinds)> {
    let paths = log.paths.iter().map(|(path, kinds)| (path, *kinds));
    paths.filter(|(path, kinds)| manifest.is_unsent(task, path, *kinds))
}

fn search_path(manifest: &WorkspaceManifest) -> Vec<WorkspacePath> {
    let variable = manifest
        .variables
        .iter()
        .rfind(|(name, _)| name.as_str() == "PATH");
    let directories = variable
        .into_iter()
        .flat_map(|(_, value)| value.as_str().split(':'));
    directories
        .filter_map(|it| WorkspacePath::new(it.trim_end_matches('/')).ok())
        .collect()
}

fn is_on_search_path(path: &WorkspacePath, search_path: &[WorkspacePath]) -> bool {
    path.ancestors().take(2).any(|it| search_path.contains(&it))
}

fn is_within(path: &WorkspacePath, directories: &BTreeSet<WorkspacePath>) -> bool {
    !directories.is_empty() && path.ancestors().any(|it| directories.contains(&it))
}

#[cfg(test)]
mod tests {
    use swarm_test_support::skip_missing_prerequisite;

    use super::*;

    #[test]
    fn package_database_is_data_unlike_its_directory() {
        let [database, directory] = ["/var/lib/dpkg/status", "/var/lib/dpkg"].map(|path| {
            LocalFileSystem::default()
                .follow(&WorkspacePath::new(path).unwrap())
                .unwrap()
        });
        if !database.is_file() {
            return skip_missing_prerequisite("dpkg is not installed");
        }
        assert!(!is_machine_file(&database));
        assert!(is_machine_file(&directory));
    }
}
