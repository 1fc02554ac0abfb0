//! Finds what a task has asked its sandbox, and this machine would have answered differently.
//!
//! That gets a warning, since the answer may not have mattered. But a task that then removes
//! files, without converting them, has probably chosen them by it, and is refused.
//!
//! Source: decision 0211.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::MetadataExt as _;

use swarm_protocol::workspace::{
    AccessKinds, FileChangeKind, UNSHIPPED_PATHS_MAX, UnsentMetadata, WorkspaceEntry,
    WorkspaceManifest, WorkspacePath, WorkspaceReport, WorkspaceTask,
};
use swarm_workspace::selector::is_credential;

use super::is_appended;
use crate::files::attributes::{default_acl_mode, has_extended_attributes};
use crate::files::trash::roots::is_mount_point;
use crate::files::tree::as_std_path;

/// The mode bit that decides whether a task may write to a file, since it owns them all.
const OWNER_WRITE: u32 = 0o200;
const OWNER_READ: u32 = 0o400;
const OTHERS_READ: u32 = 0o004;
/// The setuid and setgid bits.
const SET_ID: u32 = 0o6000;
/// The unit of `st_blocks`.
const SECTOR_BYTES: u64 = 512;

/// Something of which tasks see the sandbox's version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum UnsentState {
    Processes,
    HostName,
    Port,
    Credential,
    SystemSetting,
    ProbedSetting,
    UnshippedFile,
    UncheckedSoftware,
    TemporaryFile,
    Times,
    GitIndex,
    Owner,
    ReadPermission,
    WritePermission,
    MountPoint,
    LinkCount,
    Identity,
    DiskUsage,
    FreeSpace,
    InodeFlags,
    SetId,
    Attributes,
    NewAttribute,
    NewHardLink,
    DefaultAcl,
    SharedRemoval,
}

/// Warns once about each kind of state.
#[derive(Default)]
pub(crate) struct UnsentStateMonitor {
    reported: BTreeSet<UnsentState>,
    /// The [`default_acl_mode`] of each directory in which tasks have created something.
    default_acl_modes: BTreeMap<WorkspacePath, Option<u32>>,
}

impl UnsentStateMonitor {
    pub(crate) const fn new() -> Self {
        Self {
            reported: BTreeSet::new(),
            default_acl_modes: BTreeMap::new(),
        }
    }

    /// Returns the new warnings for a task whose changes have not been applied yet.
    pub(crate) fn check(
        &mut self,
        manifest: &WorkspaceManifest,
        task: &WorkspaceTask,
        report: &WorkspaceReport,
    ) -> Vec<String> {
        let credential = missed_credentials(manifest, task, report).next();
        let log = report
            .accesses
            .as_ref()
            .filter(|_| !report.violations.is_empty());
        let shared_file = log.and_then(|it| it.removed_shared_file.as_ref());
        let new_entry = self.find_entry_with_other_mode(manifest, task, report);
        find_differences(manifest, task, report)
            .into_iter()
            .chain(new_entry.map(|path| (UnsentState::DefaultAcl, path)))
            .chain(find_new_set_id(manifest, task, report).map(|path| (UnsentState::SetId, path)))
            .chain(shared_file.map(|path| (UnsentState::SharedRemoval, path)))
            .chain(credential.map(|path| (UnsentState::Credential, path)))
            .filter(|(state, _)| self.reported.insert(*state))
            .map(|(state, path)| state.warning(&path.display_from(&manifest.working_directory)))
            .collect()
    }

    /// A new file or directory to which the umask has given another mode than the default ACL around it would.
    fn find_entry_with_other_mode<'a>(
        &mut self,
        manifest: &WorkspaceManifest,
        task: &WorkspaceTask,
        report: &'a WorkspaceReport,
    ) -> Option<&'a WorkspacePath> {
        let changes = report
            .changes
            .iter()
            .filter(|_| report.violations.is_empty());
        let mut new_entries = changes.filter(|it| manifest.entry(task, &it.path).is_none());
        let found = new_entries.find(|change| {
            let requested_mode = match change.kind {
                FileChangeKind::Write { .. } => 0o666,
                FileChangeKind::CreateDirectory => 0o777,
                _ => return false,
            };
            let allowed = change.path.parent().and_then(|directory| {
                *self
                    .default_acl_modes
                    .entry(directory)
                    .or_insert_with_key(|it| default_acl_mode(as_std_path(it)))
            });
            // Any other mode is the task's own choice.
            change.mode & 0o777 == requested_mode & !manifest.umask
                && allowed.is_some_and(|it| change.mode & 0o777 != requested_mode & it)
        });
        found.map(|it| &it.path)
    }
}

/// A file on which the task has set the setuid or setgid bit, which no delivery does.
fn find_new_set_id<'a>(
    manifest: &WorkspaceManifest,
    task: &WorkspaceTask,
    report: &'a WorkspaceReport,
) -> Option<&'a WorkspacePath> {
    let mut changes = report.changes.iter().filter(|it| it.mode & SET_ID != 0);
    let found = changes.find(|change| match change.kind {
        FileChangeKind::Write { .. } | FileChangeKind::Link { .. } => true,
        FileChangeKind::Metadata | FileChangeKind::Append { .. } => manifest
            .entry(task, &change.path)
            .is_some_and(|it| !it.is_directory() && it.mode != change.mode),
        _ => false,
    });
    found
        .filter(|_| report.violations.is_empty())
        .map(|it| &it.path)
}

/// A file that the task may have removed because of a wrong answer.
pub(super) fn find_removal_by_unsent_state<'a>(
    manifest: &WorkspaceManifest,
    task: &WorkspaceTask,
    report: &'a WorkspaceReport,
) -> Option<&'a WorkspacePath> {
    let mut removed = removed_paths(report);
    let may_convert = has_new_file(task, report);
    if may_convert {
        let log = report.accesses.as_ref()?;
        removed.retain(|it| {
            !log.kinds(it).contains(AccessKinds::READ)
                && as_std_path(it)
                    .symlink_metadata()
                    .is_ok_and(|it| it.is_file())
        });
    }
    if removed.is_empty() {
        return None;
    }
    if manifest.tests_unsent_metadata || manifest.may_compute_withheld_name {
        return removed.first().copied();
    }
    // Many programs look for a hidden one, whatever they are asked to do.
    if missed_credentials(manifest, task, report).any(|it| !is_in_hidden_path(it)) {
        return removed.first().copied();
    }
    let removed_link = find_removed_hard_link(report, &removed);
    let mut differences = find_differences(manifest, task, report).into_iter();
    differences.find_map(|(state, path)| match state {
        // Such a task most likely logs the name.
        UnsentState::HostName if may_convert => None,
        // Such a task has most likely started a server for itself.
        UnsentState::Port if may_convert => None,
        UnsentState::Processes
        | UnsentState::TemporaryFile
        | UnsentState::Times
        | UnsentState::GitIndex
        | UnsentState::FreeSpace
        | UnsentState::SystemSetting
        | UnsentState::Port
        | UnsentState::HostName => removed.first().copied(),
        UnsentState::Owner
        | UnsentState::ReadPermission
        | UnsentState::WritePermission
        | UnsentState::LinkCount
        | UnsentState::DiskUsage
        | UnsentState::InodeFlags
        | UnsentState::Attributes => removed.get(path).copied(),
        UnsentState::MountPoint => removed.iter().find(|it| it.starts_with(path)).copied(),
        UnsentState::Identity => removed_link,
        // Many programs look for one, whatever they are asked to do.
        UnsentState::ProbedSetting
        | UnsentState::UnshippedFile
        | UnsentState::UncheckedSoftware => None,
        UnsentState::Credential
        | UnsentState::NewAttribute
        | UnsentState::NewHardLink
        | UnsentState::SetId
        | UnsentState::DefaultAcl
        | UnsentState::SharedRemoval => None,
    })
}

/// A file that is `removed`, after the task has seen a hard link to it as a separate file, and has kept that.
fn find_removed_hard_link<'a>(
    report: &'a WorkspaceReport,
    removed: &BTreeSet<&WorkspacePath>,
) -> Option<&'a WorkspacePath> {
    let identity = |path| {
        as_std_path(path)
            .symlink_metadata()
            .ok()
            .map(|it| (it.dev(), it.ino()))
    };
    let uses = report.accesses.as_ref()?.unsent_metadata.iter();
    let inspected = uses
        .filter(|(_, used)| used.contains(UnsentMetadata::IDENTITY))
        .map(|(path, _)| path);
    let (gone, kept): (Vec<_>, Vec<_>) = inspected.partition(|it| removed.contains(it));
    let kept = BTreeSet::from_iter(kept.into_iter().filter_map(identity));
    gone.into_iter()
        .find(|it| identity(it).is_some_and(|it| kept.contains(&it)))
}

/// The paths that a task has removed, except for the files that it has moved and their directories.
pub(crate) fn removed_paths(report: &WorkspaceReport) -> BTreeSet<&WorkspacePath> {
    let removals = report
        .changes
        .iter()
        .filter(|it| it.kind == FileChangeKind::Remove);
    let mut removed = BTreeSet::from_iter(removals.map(|it| &it.path));
    for change in &report.changes {
        if let FileChangeKind::Link { source } = &change.kind {
            for path in source.ancestors() {
                removed.remove(&path);
            }
        }
    }
    removed
}

/// Whether a task has written or moved a file, other than by appending to it.
pub(crate) fn has_new_file(task: &WorkspaceTask, report: &WorkspaceReport) -> bool {
    report.changes.iter().any(|it| match it.kind {
        FileChangeKind::Write { .. } => !is_appended(task, report, &it.path),
        FileChangeKind::Link { .. } => true,
        _ => false,
    })
}

/// Each state that the task has used, with its file. Those without one get the working directory.
fn find_differences<'a>(
    manifest: &'a WorkspaceManifest,
    task: &WorkspaceTask,
    report: &'a WorkspaceReport,
) -> Vec<(UnsentState, &'a WorkspacePath)> {
    let mut differences = Vec::new();
    let Some(log) = report
        .accesses
        .as_ref()
        .filter(|_| report.violations.is_empty())
    else {
        return differences;
    };
    if log.has_listed_processes {
        differences.push((UnsentState::Processes, &manifest.working_directory));
    }
    if log.has_read_host_name {
        differences.push((UnsentState::HostName, &manifest.working_directory));
    }
    if log.bound_ports.iter().copied().any(is_port_in_use) {
        differences.push((UnsentState::Port, &manifest.working_directory));
    }
    for (state, paths) in [
        (UnsentState::SystemSetting, &log.missing_settings),
        (UnsentState::ProbedSetting, &log.probed_settings),
    ] {
        let settings = paths
            .iter()
            .filter(|it| is_missed_setting(manifest, it, state));
        differences.extend(settings.map(|path| (state, path)));
    }
    // After a failure, a hint names them.
    if report.commands.iter().all(|it| it.status.is_success()) {
        let unshipped = log
            .unshipped_paths
            .iter()
            .filter(|it| is_missed_software(manifest, it));
        differences.extend(unshipped.map(|path| (UnsentState::UnshippedFile, path)));
    }
    if log.unshipped_paths.len() >= UNSHIPPED_PATHS_MAX {
        differences.push((UnsentState::UncheckedSoftware, &manifest.working_directory));
    }
    let missed = log
        .paths
        .iter()
        .filter(|(path, kinds)| is_in_exported_directory(manifest, path, **kinds));
    differences.extend(missed.map(|(path, _)| (UnsentState::TemporaryFile, path)));
    let tested = log.paths.iter().filter(|(path, kinds)| {
        kinds.contains(AccessKinds::LOOKED_UP) && is_readable_only_in_task(manifest, task, path)
    });
    differences.extend(tested.map(|(path, _)| (UnsentState::ReadPermission, path)));
    let mut inodes = BTreeSet::new();
    for (path, used) in &log.unsent_metadata {
        let mut add = |state| differences.push((state, path));
        if used.contains(UnsentMetadata::NEW_ATTRIBUTE) {
            add(UnsentState::NewAttribute);
        }
        if used.contains(UnsentMetadata::NEW_HARD_LINK) {
            add(UnsentState::NewHardLink);
        }
        if used.contains(UnsentMetadata::FREE_SPACE) {
            add(UnsentState::FreeSpace);
        }
        if used.contains(UnsentMetadata::INODE_FLAGS) {
            add(UnsentState::InodeFlags);
        }
        let Ok(file) = as_std_path(path).symlink_metadata() else {
            continue;
        };
        if used.contains(UnsentMetadata::INDEXED_STATUS) {
            add(UnsentState::GitIndex);
        }
        // A scan that starts at a mount point stays on that mount here too.
        let is_entered = used.contains(UnsentMetadata::DEVICE)
            && path
                .parent()
                .and_then(|it| log.unsent_metadata.get(&it))
                .is_some_and(|it| it.contains(UnsentMetadata::DEVICE));
        if (used.contains(UnsentMetadata::MOUNT_POINT) || is_entered)
            && file.is_dir()
            && is_mount_point(as_std_path(path))
        {
            add(UnsentState::MountPoint);
        }
        if used.contains(UnsentMetadata::TIMES) {
            add(UnsentState::Times);
        }
        if used.contains(UnsentMetadata::OWNER)
            && (file.uid(), file.gid()) != (manifest.user.uid, manifest.user.gid)
        {
            add(UnsentState::Owner);
        }
        if used.contains(UnsentMetadata::WRITE_PERMISSION)
            && file.uid() != manifest.user.uid
            && is_writable(path) != (file.mode() & OWNER_WRITE != 0)
        {
            add(UnsentState::WritePermission);
        }
        if used.contains(UnsentMetadata::LINK_COUNT) && file.is_file() && file.nlink() > 1 {
            add(UnsentState::LinkCount);
        } else if used.contains(UnsentMetadata::IDENTITY)
            && !inodes.insert((file.dev(), file.ino()))
        {
            add(UnsentState::Identity);
        }
        if used.contains(UnsentMetadata::BLOCKS)
            && file.is_file()
            && file.len().saturating_sub(file.blocks() * SECTOR_BYTES)
                >= UnsentMetadata::HOLE_BYTES_MIN
        {
            add(UnsentState::DiskUsage);
        }
        if used.contains(UnsentMetadata::ATTRIBUTES) && has_extended_attributes(as_std_path(path)) {
            add(UnsentState::Attributes);
        }
    }
    differences
}

fn is_port_in_use(port: u16) -> bool {
    let bound = TcpListener::bind((Ipv4Addr::LOCALHOST, port));
    bound.is_err_and(|it| it.kind() == io::ErrorKind::AddrInUse)
}

/// Whether a path is a setting in `/etc` that the user has, and has not chosen to do without. Libraries
/// probe many directories, so those count only in a script.
fn is_missed_setting(
    manifest: &WorkspaceManifest,
    path: &WorkspacePath,
    state: UnsentState,
) -> bool {
    let local = as_std_path(path);
    let has_entries = || local.read_dir().is_ok_and(|mut it| it.next().is_some());
    local.starts_with("/etc")
        && (local.is_file() || (state == UnsentState::SystemSetting && has_entries()))
        && !path.ancestors().any(|it| manifest.without.contains(&it))
}

/// Whether a path is a file in `/usr` that the user has, and has not chosen to do without.
fn is_missed_software(manifest: &WorkspaceManifest, path: &WorkspacePath) -> bool {
    let local = as_std_path(path);
    local.starts_with("/usr")
        && local.is_file()
        && !path.ancestors().any(|it| manifest.without.contains(&it))
}

/// Whether the user may not read a file of which the task owns a readable stand-in.
fn is_readable_only_in_task(
    manifest: &WorkspaceManifest,
    task: &WorkspaceTask,
    path: &WorkspacePath,
) -> bool {
    let is_private = |it: &WorkspaceEntry| it.mode & OWNER_READ != 0 && it.mode & OTHERS_READ == 0;
    manifest.entry(task, path).is_some_and(is_private)
        && rustix::fs::access(as_std_path(path), rustix::fs::Access::READ_OK)
            == Err(rustix::io::Errno::ACCESS)
}

fn is_writable(path: &WorkspacePath) -> bool {
    rustix::fs::access(as_std_path(path), rustix::fs::Access::WRITE_OK).is_ok()
}

/// The user's credentials that a successful task has looked for in vain. After a failure, a hint names them.
fn missed_credentials<'a>(
    manifest: &WorkspaceManifest,
    task: &WorkspaceTask,
    report: &'a WorkspaceReport,
) -> impl Iterator<Item = &'a WorkspacePath> {
    let is_success =
        report.violations.is_empty() && report.commands.iter().all(|it| it.status.is_success());
    let log = report.accesses.as_ref().filter(|_| is_success);
    let observed = log
        .into_iter()
        .flat_map(|it| &it.paths)
        .filter(|(_, kinds)| kinds.intersects(AccessKinds::OBSERVED));
    observed.map(|(path, _)| path).filter(move |path| {
        path.ancestors().any(|it| is_credential(&it))
            && !manifest.was_found_absent(task, path, AccessKinds::LOOKED_UP)
            && manifest.entry(task, path).is_none()
            && !path.ancestors().any(|it| manifest.without.contains(&it))
            && as_std_path(path).is_file()
    })
}

fn is_in_hidden_path(path: &WorkspacePath) -> bool {
    path.components().any(|it| it.starts_with(b"."))
}

/// Whether a task has looked in vain in `/tmp` for a file that the user has in another `TMPDIR`.
fn is_in_exported_directory(
    manifest: &WorkspaceManifest,
    path: &WorkspacePath,
    kinds: AccessKinds,
) -> bool {
    let Ok(relative) = as_std_path(path).strip_prefix("/tmp") else {
        return false;
    };
    let mut variables = manifest.variables.iter();
    !kinds.intersects(AccessKinds::WRITTEN | AccessKinds::CREATED)
        && variables.any(|(name, value)| (name.as_str(), value.as_str()) == ("TMPDIR", "/tmp"))
        && std::env::temp_dir().join(relative).is_file()
        && !as_std_path(path).exists()
}

impl UnsentState {
    fn warning(self, path: &str) -> String {
        match self {
            Self::Processes => {
                "a task listed the running processes, and saw none of this machine's".to_owned()
            }
            Self::HostName => {
                "a task read the host name, which is `swarm` on every machine; `$SWARM_NODE_NAME` names the node".to_owned()
            }
            Self::Port => {
                "a task bound a port that is in use on this machine, and found it free in its sandbox".to_owned()
            }
            Self::Credential => format!(
                "a task went on without `{path}`, which may hold credentials; `--include` sends it, and `--without` accepts that it is missing (`include=` and `without=` in Python)"
            ),
            Self::SystemSetting | Self::ProbedSetting => format!(
                "a task did not find `{path}`, because most of `/etc` is not sent; `--include` sends single files, and `--without` accepts that it is missing (`include=` and `without=` in Python)"
            ),
            Self::UnshippedFile => format!(
                "a task went on without `{path}`, which was not shipped; `--with` ships it, and `--without` accepts that it is missing (`with_=` and `without=` in Python)"
            ),
            Self::UncheckedSoftware => format!(
                "a task looked in vain for more than {UNSHIPPED_PATHS_MAX} paths in `/usr`; the others were not compared with your files"
            ),
            Self::TemporaryFile => format!(
                "a task did not find `{path}`, which you have in `TMPDIR`; for tasks that is `/tmp`, so name the file by its own path"
            ),
            Self::Times => format!(
                "a task read the access, change or creation time of files such as `{path}`, but only the modification time is sent"
            ),
            Self::GitIndex => format!(
                "git took a task's copies of the files in `{path}` for changed; have the task run `git update-index -q --refresh` first"
            ),
            Self::Owner => format!(
                "a task saw your user and group on files such as `{path}`, because owners are not sent"
            ),
            Self::ReadPermission => format!(
                "a task tested files such as `{path}`, which you may not read, and got the answer for their owner, because owners are not sent"
            ),
            Self::WritePermission => format!(
                "a task tested whether it may write to files such as `{path}`, and got the answer for their owner, because owners are not sent"
            ),
            Self::MountPoint => format!(
                "a task looked for mount points, and saw `{path}` as an ordinary directory"
            ),
            Self::LinkCount => format!(
                "a task read the link count of files such as `{path}`, whose hard links are sent as separate files"
            ),
            Self::Identity => format!(
                "a task examined `{path}` and another hard link to it, and saw two separate files"
            ),
            Self::DiskUsage => format!(
                "a task measured the disk usage of sparse or compressed files such as `{path}`, whose copies use their full length"
            ),
            Self::FreeSpace => format!(
                "a task measured the file system of `{path}`, and got the size and free space of its node's"
            ),
            Self::InodeFlags => format!(
                "a task read or set the inode flags of files such as `{path}`, which are neither sent nor delivered"
            ),
            Self::SetId => format!(
                "the setuid and setgid bits of files such as `{path}` are not delivered"
            ),
            Self::Attributes => format!(
                "a task did not see the extended attributes or ACLs of files such as `{path}`, which are not sent"
            ),
            Self::DefaultAcl => format!(
                "new files such as `{path}` have the mode that your umask gives them, not that of their directory's default ACL, which is not sent"
            ),
            Self::SharedRemoval => format!(
                "a task whose changes are not applied has already removed or overwritten files in a shared directory, such as `{path}`"
            ),
            Self::NewHardLink => format!(
                "hard links among a task's own files, such as `{path}`, are delivered as copies"
            ),
            Self::NewAttribute => format!(
                "a task set extended attributes or ACLs on files such as `{path}`, which are not delivered"
            ),
        }
    }
}
