//! Interprets a system call that is about to be made, and records the paths that it uses.

use std::collections::{HashMap, HashSet};
use std::ffi::OsString;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::ffi::OsStringExt as _;
use std::sync::Arc;
use std::{fs, io};

use libc::c_int;
use swarm_protocol::workspace::{
    AccessKinds, UnsentMetadata, WORKSPACE_PATH_BYTES_MAX, WorkspacePath,
};

use super::block_counts::BlockCountCorrection;
use super::listings::OrderedListings;
use super::lookup::{LookupState, PathLookup, SandboxRoot};
use super::process_ids::SandboxProcessIds;
use super::recorder::{AccessRecorder, PathAccess, PathOwner};
use super::shared_files::SharedChangeTracker;
use super::syscalls::{
    AT, AttributeOperation, LastSymlink, PLAIN, PathArgument, SECOND_AT, StatusBuffer,
    SyscallWidth, TracedCall,
};
use super::unsent_metadata;
use crate::process::shared_memory::is_library_segment_name;

/// Memory is read in aligned blocks of this size, so that none crosses into an unmapped page.
const BLOCK_BYTES: u64 = 256;
/// The Python worker also looks it up, to report that a call has asked for the name.
const HOST_NAME_FILE: &[u8] = b"/proc/sys/kernel/hostname";
/// The number of fields that `uname` can print.
const UNAME_OPTIONS_MAX: u64 = 8;
/// Maximum number of paths that are remembered as leading only through read-only software.
const KNOWN_SOFTWARE_PATHS_MAX: usize = 10_000;
/// The size of `sockaddr_un`, which is the largest address of interest.
const SOCKET_ADDRESS_BYTES_MAX: u64 = 110;
/// How `/proc/net/tcp` writes the state of a listening socket.
const LISTEN_STATE: &str = "0A";
/// Programs that list a directory only when a script tells them to.
const LISTING_PROGRAMS: [&str; 6] = ["bash", "busybox", "dash", "find", "ls", "zsh"];
/// Interpreters, without their versions, that list the working directory as `.` only when a script tells them to.
const LISTING_INTERPRETERS: [&str; 6] = ["R", "node", "perl", "php", "python", "ruby"];
/// Programs that look for a file in `/etc` only when a script tells them to.
const SCRIPT_INTERPRETERS: [&str; 5] = ["bash", "dash", "gawk", "mawk", "perl"];
/// The prefixes of the files in `/etc` that common libraries read by themselves, and that describe the
/// machine rather than what a program computes.
const MACHINE_SETTINGS: [&str; 13] = [
    "gai.conf",
    "gnutls/",
    "host.conf",
    "inputrc",
    "ld.so.",
    "local",
    "machine-id",
    "mtab",
    "nsswitch.conf",
    "resolv.conf",
    "selinux/",
    "ssl/",
    "terminfo/",
];

/// The directories below `/usr` in which nearly every program looks in vain. Programs have stubs.
const OPTIONAL_SOFTWARE_DIRECTORIES: [&[u8]; 6] = [
    b"__pycache__",
    b"bin",
    b"glibc-hwcaps",
    b"locale",
    b"locale-langpack",
    b"sbin",
];

/// A system call of a stopped thread.
pub(super) struct StoppedCall {
    pub(super) thread: i32,
    pub(super) width: SyscallWidth,
    pub(super) number: u32,
    pub(super) arguments: [u64; 6],
}

pub(super) struct SyscallObserver {
    recorder: Arc<AccessRecorder>,
    /// Opened at the first call, when the sandbox has its mounts.
    root: Option<SandboxRoot>,
    /// For paths whose resolution cannot change, where they lead if nothing is there.
    software_paths: HashMap<(Vec<u8>, bool), Option<WorkspacePath>>,
    pub(super) process_ids: SandboxProcessIds,
    /// For the threads whose current calls must be stopped again when they return.
    pub(super) corrections: HashMap<i32, BlockCountCorrection>,
    listings: OrderedListings,
    /// The threads of interpreters that have just opened the directory `.`.
    deliberate_listers: HashSet<i32>,
    /// The result of the current call, if the tracer has carried it out.
    emulated_result: Option<i64>,
}

/// What a call does, depending on what it finds.
#[derive(Clone, Copy)]
enum PathOperation {
    Use(AccessKinds),
    /// See [`TracedCall::Modify`].
    Modify(AccessKinds),
    Inspect(StatusBuffer),
    InspectFileSystem,
    TestWritePermission,
    Attribute(AttributeOperation),
    OpenDirectory,
    Execute,
    /// Creates the path unless it exists, and then uses it.
    OpenOrCreate(AccessKinds),
    /// Fails if the path exists.
    Create,
    Overwrite,
    /// Removes or renames the path.
    TakeAway(AccessKinds),
}

impl SyscallObserver {
    pub(super) fn new(recorder: Arc<AccessRecorder>) -> Self {
        Self {
            recorder,
            root: None,
            software_paths: HashMap::new(),
            process_ids: SandboxProcessIds::default(),
            corrections: HashMap::new(),
            listings: OrderedListings::default(),
            deliberate_listers: HashSet::new(),
            emulated_result: None,
        }
    }

    /// Returns the result of the call if the kernel is to skip it.
    pub(super) fn observe(&mut self, call: io::Result<StoppedCall>) -> Option<i64> {
        if let Err(error) = call.and_then(|call| self.interpret(&call)) {
            self.on_error(&error);
        }
        self.emulated_result.take()
    }

    /// Handles the return of a call that has one of the `corrections`.
    pub(super) fn finish_call(&mut self, thread: i32, has_succeeded: bool) {
        if let Some(correction) = self.corrections.remove(&thread)
            && has_succeeded
            && let Err(error) = correction.apply(thread)
        {
            self.on_error(&error);
        }
    }

    pub(super) fn on_error(&self, error: &io::Error) {
        // The thread has been killed, or its call will fail for an invalid pointer or descriptor.
        let is_harmless = matches!(
            error.raw_os_error(),
            Some(libc::ESRCH | libc::ENOENT | libc::EFAULT | libc::ENAMETOOLONG)
        );
        if !is_harmless {
            tracing::debug!(%error, "cannot inspect a system call of a task");
            self.recorder.mark_incomplete();
        }
    }

    fn interpret(&mut self, call: &StoppedCall) -> io::Result<()> {
        use PathOperation::{Create, Execute, Inspect, Modify, Overwrite, TakeAway, Use};

        self.process_ids.note_thread(call.thread);
        let mut traced_calls = call.width.traced_calls();
        // A task's own seccomp filter may stop other calls.
        let Some((_, traced)) = traced_calls.find(|(number, _)| *number == call.number) else {
            return Ok(());
        };
        match traced {
            TracedCall::Use(path, last, kinds) => {
                self.on_path(call, path, call.follows(last), Use(kinds))
            }
            TracedCall::Modify(path, last, kinds) => {
                self.on_path(call, path, call.follows(last), Modify(kinds))
            }
            TracedCall::Inspect(path, last, buffer) => {
                self.on_path(call, path, call.follows(last), Inspect(buffer))
            }
            TracedCall::InspectFileSystem => {
                self.on_path(call, PLAIN, true, PathOperation::InspectFileSystem)
            }
            TracedCall::TestPermission(path, last) => {
                let operation = match call.integer(path.path + 1) & libc::W_OK {
                    0 => Use(AccessKinds::LOOKED_UP),
                    _ => PathOperation::TestWritePermission,
                };
                self.on_path(call, path, call.follows(last), operation)
            }
            TracedCall::StatAt => {
                let follows = call.follows(LastSymlink::FollowUnlessFlag(3));
                self.on_path(call, AT, follows, Inspect(StatusBuffer::Stat(2)))
            }
            TracedCall::Open { path, flags } => self.on_open(call, path, call.integer(flags)),
            TracedCall::OpenHow => {
                let mut flags = [0; size_of::<u64>()];
                call.read_memory(call.arguments[2], &mut flags)?;
                self.on_open(call, AT, u64::from_ne_bytes(flags) as c_int)
            }
            TracedCall::Truncate => self.on_path(call, PLAIN, true, Overwrite),
            TracedCall::Execute(path) => self.on_path(call, path, true, Execute),
            TracedCall::Create(path) => {
                if call.is_from_strict_mkdir() {
                    self.on_path(call, path, false, Use(AccessKinds::CLAIMED))?;
                }
                self.on_path(call, path, false, Create)
            }
            TracedCall::Link(source, path) => {
                self.on_path(call, source, false, Use(AccessKinds::READ))?;
                self.on_path(call, source, true, Use(AccessKinds::READ))?;
                self.on_path(call, path, false, Create)
            }
            TracedCall::Remove(path) => {
                self.on_path(call, path, false, TakeAway(AccessKinds::REMOVED))
            }
            TracedCall::Rename(source, path) => {
                self.on_path(call, source, false, TakeAway(AccessKinds::MOVED))?;
                self.on_path(call, path, false, Overwrite)?;
                self.on_path(call, path, false, Use(AccessKinds::RENAMED_TO))?;
                self.on_rename(call, source, path)
            }
            TracedCall::RenameWithFlags => {
                let at_destination = match call.integer(4).cast_unsigned() {
                    flags if flags & libc::RENAME_EXCHANGE != 0 => TakeAway(AccessKinds::MOVED),
                    flags if flags & libc::RENAME_NOREPLACE != 0 => Create,
                    _ => Overwrite,
                };
                self.on_path(call, AT, false, TakeAway(AccessKinds::MOVED))?;
                self.on_path(call, SECOND_AT, false, at_destination)?;
                self.on_path(call, SECOND_AT, false, Use(AccessKinds::RENAMED_TO))?;
                self.on_rename(call, AT, SECOND_AT)
            }
            TracedCall::Attribute(last, operation) => self.on_path(
                call,
                PLAIN,
                call.follows(last),
                PathOperation::Attribute(operation),
            ),
            TracedCall::OpenFileAttribute(operation) => {
                let used = unsent_metadata::of_attribute_call(call, operation)?;
                if let Some(path) = self.workspace_path_of_descriptor(call)? {
                    self.recorder.record_unsent_metadata(&path, used);
                }
                Ok(())
            }
            TracedCall::List => self.on_list(call),
            TracedCall::Lock => self.on_lock(call, call.integer(1) & libc::LOCK_EX != 0),
            TracedCall::FileControl => self.on_lock(call, call.is_write_lock_from_start()?),
            TracedCall::Connect => self.on_connect(call),
            TracedCall::Bind => {
                let (family, address) = call.read_socket_address()?;
                if let Some(port) = local_port(family, &address) {
                    self.recorder.record_bound_port(port);
                }
                Ok(())
            }
            TracedCall::Signal => {
                self.on_process(call, call.integer(0));
                Ok(())
            }
            TracedCall::Ptrace => {
                self.recorder.record_ptrace();
                Ok(())
            }
        }
    }

    fn on_open(&mut self, call: &StoppedCall, path: PathArgument, flags: c_int) -> io::Result<()> {
        let has = |flag| flags & flag == flag;
        let access_mode = flags & (libc::O_WRONLY | libc::O_RDWR);
        let kinds = match access_mode {
            _ if has(libc::O_PATH) || has(libc::O_DIRECTORY) => AccessKinds::LOOKED_UP,
            libc::O_WRONLY if has(libc::O_APPEND) => AccessKinds::APPENDED,
            libc::O_RDWR if has(libc::O_APPEND) => AccessKinds::APPENDED | AccessKinds::READ,
            // Writing into a file keeps the rest of its content.
            _ => AccessKinds::READ,
        };
        let operation = match has(libc::O_CREAT) {
            true if has(libc::O_EXCL) => PathOperation::Create,
            true if has(libc::O_TRUNC) => PathOperation::Overwrite,
            true => PathOperation::OpenOrCreate(kinds),
            false if has(libc::O_TRUNC) => {
                PathOperation::TakeAway(AccessKinds::WRITTEN | AccessKinds::LOOKED_UP)
            }
            false if has(libc::O_DIRECTORY) && !has(libc::O_PATH) => PathOperation::OpenDirectory,
            false => PathOperation::Use(kinds),
        };
        let follows = !(has(libc::O_NOFOLLOW) || has(libc::O_CREAT | libc::O_EXCL));
        self.on_path(call, path, follows, operation)?;
        if matches!(operation, PathOperation::OpenDirectory) {
            self.note_directory_spelling(call, path)?;
        }
        if access_mode != 0
            && let Some(lookup) = self.look_up_if_sharing(call, path, follows)?
            && self.recorder.owner_of(&lookup.path) == PathOwner::SharedDirectory
        {
            let appends = has(libc::O_APPEND);
            if !(appends || has(libc::O_TRUNC) || has(libc::O_EXCL)) {
                self.on_shared_path(lookup, PathOperation::Overwrite);
            }
            self.recorder
                .record_shared(|it| it.on_open_for_writing(appends));
        }
        Ok(())
    }

    /// Python's import system lists the working directory by its absolute path, and `glob` as `.`.
    fn note_directory_spelling(
        &mut self,
        call: &StoppedCall,
        path: PathArgument,
    ) -> io::Result<()> {
        let text = call.read_string(call.arguments[path.path])?;
        let is_interpreter = || {
            let program = call.program_name();
            let is_version = |it: char| it.is_ascii_digit() || it == '.';
            LISTING_INTERPRETERS.contains(&program.to_string_lossy().trim_end_matches(is_version))
        };
        match matches!(&text[..], b"." | b"./") && is_interpreter() {
            true => self.deliberate_listers.insert(call.thread),
            false => self.deliberate_listers.remove(&call.thread),
        };
        Ok(())
    }

    fn on_shared_path(&self, lookup: PathLookup, operation: PathOperation) {
        use PathOperation::{Create, Modify, OpenOrCreate, Overwrite, TakeAway, Use};

        self.note_shared_change(&lookup, operation);
        let length_of = |path: &WorkspacePath| {
            let (_, len) = self.root.as_ref()?.look_up(path.as_bytes(), true)?.file?;
            Some(len)
        };
        let is_absent = matches!(lookup.state, LookupState::Absent);
        let path = lookup.path;
        self.recorder
            .record_shared(|guard| match (operation, lookup.file) {
                (Create | Overwrite | OpenOrCreate(_), _) if is_absent => guard.on_create(path),
                (Use(AccessKinds::READ), Some(_)) => guard.on_read(path),
                (TakeAway(AccessKinds::REMOVED), Some((_, len))) => guard.on_remove(path, len),
                (Overwrite | Modify(AccessKinds::READ), Some((_, len))) => {
                    guard.on_overwrite(path, len, length_of)
                }
                (TakeAway(kinds), Some((_, len))) if kinds.contains(AccessKinds::WRITTEN) => {
                    guard.on_overwrite(path, len, length_of);
                }
                _ => {}
            });
    }

    fn note_shared_change(&self, lookup: &PathLookup, operation: PathOperation) {
        use PathOperation::{Attribute, Create, Modify, OpenOrCreate, Overwrite, TakeAway, Use};

        let is_found = matches!(lookup.state, LookupState::Found { .. });
        let is_absent = matches!(lookup.state, LookupState::Absent);
        let note: fn(&mut SharedChangeTracker, &WorkspacePath) = match operation {
            Create | Overwrite | OpenOrCreate(_) if is_absent => SharedChangeTracker::on_create,
            _ if !is_found => return,
            TakeAway(kinds) if !kinds.contains(AccessKinds::WRITTEN) => {
                SharedChangeTracker::on_remove
            }
            Use(kinds) | OpenOrCreate(kinds) if kinds.contains(AccessKinds::APPENDED) => {
                SharedChangeTracker::on_modify
            }
            TakeAway(_) | Overwrite | Modify(_) | Attribute(AttributeOperation::Set) => {
                SharedChangeTracker::on_modify
            }
            _ => return,
        };
        self.recorder
            .record_shared(|guard| note(&mut guard.changes, &lookup.path));
    }

    /// Resolves an argument once more, for the checks that only jobs with shared directories need.
    fn look_up_if_sharing(
        &self,
        call: &StoppedCall,
        argument: PathArgument,
        follows_last: bool,
    ) -> io::Result<Option<PathLookup>> {
        let root = self.root.as_ref();
        let Some(root) = root.filter(|_| self.recorder.has_shared_directories()) else {
            return Ok(None);
        };
        let text = call.read_string(call.arguments[argument.path])?;
        let directory = argument.directory.map(|it| call.integer(it));
        let text = call.make_absolute(text, directory.unwrap_or(libc::AT_FDCWD))?;
        Ok(root.look_up(&text, follows_last))
    }

    fn on_path(
        &mut self,
        call: &StoppedCall,
        argument: PathArgument,
        follows_last: bool,
        operation: PathOperation,
    ) -> io::Result<()> {
        let text = call.read_string(call.arguments[argument.path])?;
        // An empty path stands for a descriptor, whose file is in the log already.
        if text.is_empty() {
            return Ok(());
        }
        let directory = argument.directory.map(|it| call.integer(it));
        let text = call.make_absolute(text, directory.unwrap_or(libc::AT_FDCWD))?;
        // The system call does not tell, since every shell makes it.
        if text == HOST_NAME_FILE
            || (matches!(operation, PathOperation::Execute)
                && call.prints_host_name(&text, call.arguments[argument.path + 1]))
        {
            self.recorder.record_host_name_use();
        }
        if let Some(pid) = process_of(&text) {
            self.on_process(call, pid);
        }
        let lookup = self.record(call, text, follows_last, operation)?;
        if let PathOperation::Inspect(buffer) = operation
            && let Some((inode, len)) = lookup.as_ref().and_then(|it| it.file)
            && self.recorder.is_placeholder(inode, len)
            && let Some(correction) = BlockCountCorrection::new(call, buffer, len)
        {
            self.corrections.insert(call.thread, correction);
        }
        if let Some(lookup) = &lookup
            && matches!(lookup.state, LookupState::Found { .. })
        {
            self.recorder
                .record_unsent_metadata(&lookup.path, operation.unsent_metadata(call, lookup)?);
        }
        // The kernel opens the interpreter of a script by itself.
        if matches!(operation, PathOperation::Execute)
            && let Some(interpreter) = lookup.and_then(|it| it.interpreter())
        {
            let text = call.make_absolute(interpreter, libc::AT_FDCWD)?;
            self.record(call, text, true, operation)?;
        }
        Ok(())
    }

    /// Between two mounts the call fails, and programs then copy the file and remove it.
    fn on_rename(
        &self,
        call: &StoppedCall,
        source: PathArgument,
        destination: PathArgument,
    ) -> io::Result<()> {
        let look_up = |argument| self.look_up_if_sharing(call, argument, false);
        let is_shared =
            |it: &PathLookup| self.recorder.owner_of(&it.path) == PathOwner::SharedDirectory;
        if let (Some(source), Some(destination)) = (look_up(source)?, look_up(destination)?)
            && matches!(source.state, LookupState::Found { .. })
            && is_shared(&source)
        {
            let is_leaving = !is_shared(&destination);
            self.recorder
                .record_shared(|it| it.on_rename(source.path, &destination.path, is_leaving));
        }
        Ok(())
    }

    fn on_process(&self, call: &StoppedCall, pid: i32) {
        if self.process_ids.is_foreign(call.thread, pid)
            && let Ok(path) = WorkspacePath::new(format!("/proc/{pid}"))
        {
            self.recorder.record_foreign_path(path);
        }
    }

    fn on_list(&mut self, call: &StoppedCall) -> io::Result<()> {
        let is_from_script = self.deliberate_listers.remove(&call.thread);
        if let Some(directory) = self.workspace_path_of_descriptor(call)? {
            self.recorder.record_listing(directory, || {
                is_from_script || call.is_from(&LISTING_PROGRAMS)
            });
            self.emulated_result = self.listings.answer(call, &self.recorder)?;
        } else if call.path_of(call.integer(0))? == b"/proc" {
            self.recorder.record_process_listing();
        }
        Ok(())
    }

    fn on_lock(&self, call: &StoppedCall, is_mutex: bool) -> io::Result<()> {
        let mut kinds = AccessKinds::LOCKED;
        kinds.set(AccessKinds::MUTEX, is_mutex);
        if let Some(path) = self.workspace_path_of_descriptor(call)? {
            self.recorder.record(path, PathAccess::of(kinds));
        }
        Ok(())
    }

    /// The path of a call's first argument, if it is in the workspace.
    fn workspace_path_of_descriptor(
        &self,
        call: &StoppedCall,
    ) -> io::Result<Option<WorkspacePath>> {
        let path = WorkspacePath::new(call.path_of(call.integer(0))?).ok();
        Ok(path.filter(|it| self.recorder.owner_of(it) == PathOwner::Workspace))
    }

    fn on_connect(&mut self, call: &StoppedCall) -> io::Result<()> {
        let (family, address) = call.read_socket_address()?;
        if family == libc::AF_UNIX {
            let text = address.split(|byte| *byte == 0).next().unwrap_or_default();
            if !text.is_empty() {
                let text = call.make_absolute(text.to_vec(), libc::AT_FDCWD)?;
                self.record(call, text, true, PathOperation::Use(AccessKinds::LOOKED_UP))?;
            }
        } else if let Some(port) = local_port(family, &address) {
            self.recorder
                .record_connection(port, || is_listening(call.thread, port));
        }
        Ok(())
    }

    /// Returns the lookup if it has led into the workspace.
    fn record(
        &mut self,
        call: &StoppedCall,
        text: Vec<u8>,
        follows_last: bool,
        operation: PathOperation,
    ) -> io::Result<Option<PathLookup>> {
        let (recorder, key) = (&self.recorder, (text, follows_last));
        if let Some(missing) = self.software_paths.get(&key) {
            missing
                .iter()
                .for_each(|it| record_missing(recorder, call, it));
            return Ok(None);
        }
        let root = match &mut self.root {
            Some(root) => root,
            none => none.insert(SandboxRoot::of_thread(call.thread)?),
        };
        let Some(lookup) = root.look_up(&key.0, follows_last) else {
            return Ok(None);
        };
        let mut is_constant = true;
        for detour in &lookup.detours {
            let owner = recorder.owner_of(detour);
            is_constant &= owner == PathOwner::Software && !detour.is_in_shared_memory();
            if owner == PathOwner::Workspace {
                recorder.record(detour.clone(), PathAccess::of(AccessKinds::LOOKED_UP));
            }
        }
        let is_linked = lookup.symlinks.iter().any(|it| recorder.is_in_project(it));
        match recorder.owner_of(&lookup.path) {
            PathOwner::Workspace => {
                let (path, mut access) = operation.access_for(&lookup);
                access.kinds.set(AccessKinds::VIA_PROJECT_LINK, is_linked);
                // The task learns that an absent directory has no entries.
                let is_found = matches!(lookup.state, LookupState::Found { .. });
                if !is_found && operation.precedes_listing(call) {
                    if recorder.is_in_project(&path) {
                        access.kinds |= AccessKinds::LISTED;
                    } else if call.is_from(&LISTING_PROGRAMS) {
                        access.kinds |= AccessKinds::LISTED_ON_PURPOSE;
                    }
                }
                recorder.record(path, access);
                return Ok(Some(lookup));
            }
            PathOwner::Software if lookup.path.is_in_shared_memory() => {
                let is_found = matches!(lookup.state, LookupState::Found { .. });
                let (path, access) = operation.access_for(&lookup);
                if !is_found
                    && access.kinds.is_only_observed()
                    && !path.components().any(is_library_segment_name)
                {
                    recorder.record_foreign_path(path);
                }
            }
            PathOwner::Software => {
                let is_found = matches!(lookup.state, LookupState::Found { .. });
                // What the user has linked into the project is data, wherever it lies.
                if !is_found && is_linked && !is_constant && lookup.path.mount_point().is_none() {
                    let kinds = AccessKinds::LOOKED_UP | AccessKinds::VIA_PROJECT_LINK;
                    recorder.record(lookup.path.clone(), PathAccess::of(kinds));
                }
                let missing = (!is_found).then_some(lookup.path);
                missing
                    .iter()
                    .for_each(|it| record_missing(recorder, call, it));
                if is_constant && self.software_paths.len() < KNOWN_SOFTWARE_PATHS_MAX {
                    self.software_paths.insert(key, missing);
                }
            }
            PathOwner::SharedDirectory => self.on_shared_path(lookup, operation),
        }
        Ok(None)
    }
}

impl PathOperation {
    fn unsent_metadata(
        self,
        call: &StoppedCall,
        lookup: &PathLookup,
    ) -> io::Result<UnsentMetadata> {
        let is_regular_file = lookup.file.is_some();
        match self {
            Self::Use(AccessKinds::READ) | Self::Modify(AccessKinds::READ) => {
                Ok(unsent_metadata::of_read(call, &lookup.path))
            }
            Self::Inspect(StatusBuffer::Statx(_)) if is_regular_file => {
                Ok(unsent_metadata::of_statx(call))
            }
            Self::Inspect(StatusBuffer::Statx(_)) => {
                Ok(unsent_metadata::of_statx(call) | unsent_metadata::of_options(call, false))
            }
            Self::Inspect(_) => Ok(unsent_metadata::of_options(call, is_regular_file)),
            Self::InspectFileSystem => Ok(unsent_metadata::of_statfs(call)),
            Self::TestWritePermission => Ok(UnsentMetadata::WRITE_PERMISSION),
            Self::Attribute(operation) => unsent_metadata::of_attribute_call(call, operation),
            _ => Ok(UnsentMetadata::empty()),
        }
    }

    fn precedes_listing(self, call: &StoppedCall) -> bool {
        match self {
            Self::OpenDirectory => true,
            Self::Inspect(_) => call.is_from(&["find", "ls"]),
            _ => false,
        }
    }

    fn access_for(self, lookup: &PathLookup) -> (WorkspacePath, PathAccess) {
        let replacing = |kinds| PathAccess {
            kinds,
            replaces: true,
        };
        let access = match (self, lookup.state) {
            // Only the directory decides whether the file can be created.
            (Self::Create | Self::Overwrite | Self::OpenOrCreate(_), LookupState::Unreachable) => {
                let directory = lookup.path.parent().unwrap_or_else(WorkspacePath::root);
                return (directory, PathAccess::of(AccessKinds::LOOKED_UP));
            }
            (Self::Create, LookupState::Absent) => {
                replacing(AccessKinds::WRITTEN | AccessKinds::EXCLUSIVE)
            }
            (Self::Overwrite, _) => replacing(AccessKinds::WRITTEN),
            (Self::Create, _) => PathAccess::of(AccessKinds::LOOKED_UP),
            (Self::OpenOrCreate(kinds), LookupState::Absent) => {
                PathAccess::of(kinds | AccessKinds::CREATED)
            }
            (Self::Use(kinds) | Self::Modify(kinds) | Self::OpenOrCreate(kinds), _) => {
                PathAccess::of(kinds)
            }
            (
                Self::OpenDirectory
                | Self::Attribute(_)
                | Self::InspectFileSystem
                | Self::TestWritePermission,
                _,
            ) => PathAccess::of(AccessKinds::LOOKED_UP),
            (Self::Inspect(_), _) => PathAccess::of(AccessKinds::INSPECTED),
            (Self::Execute, LookupState::Found { .. }) => PathAccess::of(AccessKinds::READ),
            // `execvp` tries each directory of `PATH`.
            (Self::Execute, _) => PathAccess::of(AccessKinds::LOOKED_UP),
            (Self::TakeAway(kinds), _) => replacing(kinds),
        };
        (lookup.path.clone(), access)
    }
}

impl StoppedCall {
    pub(super) const fn integer(&self, position: usize) -> c_int {
        self.arguments[position] as c_int
    }

    const fn follows(&self, last: LastSymlink) -> bool {
        match last {
            LastSymlink::Follow => true,
            LastSymlink::NoFollow => false,
            LastSymlink::FollowUnlessFlag(flags) => {
                self.integer(flags) & libc::AT_SYMLINK_NOFOLLOW == 0
            }
        }
    }

    pub(super) fn is_from(&self, programs: &[&str]) -> bool {
        let program = self.program_name();
        programs.iter().any(|it| program == *it)
    }

    /// The file name of the executable. Empty if the process is gone.
    pub(super) fn program_name(&self) -> OsString {
        let executable = fs::read_link(format!("/proc/{}/exe", self.thread)).unwrap_or_default();
        executable.file_name().unwrap_or_default().to_owned()
    }

    /// Examines a `program` that is about to start, with its argument vector at the address `argv`.
    fn prints_host_name(&self, program: &[u8], argv: u64) -> bool {
        let argument = |index: u64| {
            let mut pointer = [0; size_of::<usize>()];
            self.read_memory(
                argv.wrapping_add(index * pointer.len() as u64),
                &mut pointer,
            )
            .ok()?;
            self.read_string(usize::from_ne_bytes(pointer) as u64).ok()
        };
        // With `-a`, launchers usually look for the architecture.
        let selects_name = |option: Vec<u8>| match option.strip_prefix(b"--") {
            Some(long) => long.starts_with(b"n"),
            None => option.contains(&b'n'),
        };
        program.ends_with(b"bin/hostname")
            || (program.ends_with(b"bin/uname")
                && (1..=UNAME_OPTIONS_MAX)
                    .map_while(argument)
                    .any(selects_name))
    }

    /// With `-p` or `--parents`, an existing directory is no error.
    fn is_from_strict_mkdir(&self) -> bool {
        let is_parents_option = |word: &[u8]| word.starts_with(b"-") && word.contains(&b'p');
        self.is_from(&["mkdir"]) && !self.has_argument(is_parents_option)
    }

    /// Whether a word on the command line of the process `is_wanted`.
    pub(super) fn has_argument(&self, is_wanted: impl Fn(&[u8]) -> bool) -> bool {
        self.command_line().split(|byte| *byte == 0).any(is_wanted)
    }

    /// The words, each followed by NUL. Empty if the process is gone.
    pub(super) fn command_line(&self) -> Vec<u8> {
        fs::read(format!("/proc/{}/cmdline", self.thread)).unwrap_or_default()
    }

    /// Examines the `struct flock` of an `fcntl`. For a 32-bit program, in which the position of
    /// `l_start` varies, any write lock counts.
    fn is_write_lock_from_start(&self) -> io::Result<bool> {
        let mut lock = [0; 16];
        self.read_memory(self.arguments[2], &mut lock)?;
        let lock_type = i16::from_ne_bytes([lock[0], lock[1]]);
        let is_from_start = self.width == SyscallWidth::Compat32 || lock[8..] == [0; 8];
        Ok(c_int::from(lock_type) == libc::F_WRLCK && is_from_start)
    }

    /// The family of the address of a `connect` or `bind`, and the bytes after it.
    fn read_socket_address(&self) -> io::Result<(c_int, Vec<u8>)> {
        let len = u64::from(self.integer(2).cast_unsigned()).min(SOCKET_ADDRESS_BYTES_MAX);
        let mut address = vec![0; len as usize];
        self.read_memory(self.arguments[1], &mut address)?;
        Ok(match address.split_first_chunk() {
            Some((family, rest)) => (u16::from_ne_bytes(*family).into(), rest.to_vec()),
            None => (libc::AF_UNSPEC, Vec::new()),
        })
    }

    /// The path of a descriptor in the sandbox, or of the working directory for `AT_FDCWD`.
    fn path_of(&self, descriptor: c_int) -> io::Result<Vec<u8>> {
        let link = match descriptor {
            libc::AT_FDCWD => format!("/proc/{}/cwd", self.thread),
            _ => format!("/proc/{}/fd/{descriptor}", self.thread),
        };
        Ok(fs::read_link(link)?.into_os_string().into_vec())
    }

    /// Also resolves the links by which a process refers to its own directory and descriptors.
    fn make_absolute(&self, text: Vec<u8>, directory: c_int) -> io::Result<Vec<u8>> {
        let (directory, rest) = match own_link(&text) {
            Some(link) => link,
            None if text.starts_with(b"/") => return Ok(text),
            None => (directory, &text[..]),
        };
        let base = self.path_of(directory)?;
        Ok(match rest {
            // A pipe or a socket.
            _ if !base.starts_with(b"/") => b"/dev".to_vec(),
            [] => base,
            _ => [&base[..], b"/", rest].concat(),
        })
    }

    pub(super) fn read_string(&self, mut address: u64) -> io::Result<Vec<u8>> {
        let mut text = Vec::new();
        while text.len() <= WORKSPACE_PATH_BYTES_MAX {
            let mut block = [0; BLOCK_BYTES as usize];
            let block = &mut block[(address % BLOCK_BYTES) as usize..];
            self.read_memory(address, block)?;
            if let Some(end) = block.iter().position(|byte| *byte == 0) {
                text.extend_from_slice(&block[..end]);
                return Ok(text);
            }
            text.extend_from_slice(block);
            address = address.wrapping_add(block.len() as u64);
        }
        Err(io::Error::from_raw_os_error(libc::ENAMETOOLONG))
    }

    #[expect(unsafe_code, reason = "rustix lacks `process_vm_readv`")]
    fn read_memory(&self, address: u64, buffer: &mut [u8]) -> io::Result<()> {
        let local = libc::iovec {
            iov_base: buffer.as_mut_ptr().cast(),
            iov_len: buffer.len(),
        };
        let remote = libc::iovec {
            iov_base: std::ptr::without_provenance_mut(address as usize),
            iov_len: buffer.len(),
        };
        // SAFETY: the kernel writes only to `buffer`, and checks the other process's address.
        let len = unsafe {
            libc::process_vm_readv(self.thread, &raw const local, 1, &raw const remote, 1, 0)
        };
        match usize::try_from(len) {
            Ok(len) if len == buffer.len() => Ok(()),
            Ok(_) => Err(io::Error::from_raw_os_error(libc::EFAULT)),
            Err(_) => Err(io::Error::last_os_error()),
        }
    }
}

/// Writes all of `bytes` to an address of a stopped thread.
#[expect(unsafe_code, reason = "rustix lacks `process_vm_writev`")]
pub(super) fn write_memory(thread: i32, address: u64, bytes: &[u8]) -> io::Result<()> {
    let local = libc::iovec {
        iov_base: bytes.as_ptr().cast_mut().cast(),
        iov_len: bytes.len(),
    };
    let remote = libc::iovec {
        iov_base: std::ptr::without_provenance_mut(address as usize),
        iov_len: bytes.len(),
    };
    // SAFETY: the kernel only reads `bytes`, and checks the other process's address.
    let len =
        unsafe { libc::process_vm_writev(thread, &raw const local, 1, &raw const remote, 1, 0) };
    match usize::try_from(len) {
        Ok(len) if len == bytes.len() => Ok(()),
        Ok(_) => Err(io::Error::from_raw_os_error(libc::EFAULT)),
        Err(_) => Err(io::Error::last_os_error()),
    }
}

/// Libraries look for many files in `/etc`, and do without them. Those that a script names matter.
fn record_missing(recorder: &AccessRecorder, call: &StoppedCall, path: &WorkspacePath) {
    recorder.record_missing_software(path.clone());
    let text = path.as_bytes();
    let is_optional = |name| OPTIONAL_SOFTWARE_DIRECTORIES.contains(&name);
    if text.starts_with(b"/usr/") && !path.components().any(is_optional) {
        recorder.record_unshipped_path(path);
    }
    let Some(relative) = text.strip_prefix(b"/etc/") else {
        return;
    };
    let is_machine_setting = MACHINE_SETTINGS
        .iter()
        .any(|it| relative.starts_with(it.as_bytes()));
    if !is_machine_setting {
        let is_deliberate =
            call.is_from(&SCRIPT_INTERPRETERS) || call.has_argument(|it| it == text);
        recorder.record_missing_setting(path.clone(), is_deliberate);
    }
}

/// Splits a path such as `/proc/self/fd/3/a` into the descriptor and the rest.
fn own_link(text: &[u8]) -> Option<(c_int, &[u8])> {
    if let Some(rest) = text.strip_prefix(b"/proc/self/cwd/") {
        return Some((libc::AT_FDCWD, rest));
    }
    let in_proc = text.strip_prefix(b"/proc/self/fd/");
    let mut parts = in_proc
        .or(text.strip_prefix(b"/dev/fd/"))?
        .splitn(2, |byte| *byte == b'/');
    let descriptor = str::from_utf8(parts.next()?).ok()?.parse().ok()?;
    Some((descriptor, parts.next().unwrap_or_default()))
}

/// The id in a path such as `/proc/42/status`.
fn process_of(text: &[u8]) -> Option<i32> {
    let name = text
        .strip_prefix(b"/proc/")?
        .split(|byte| *byte == b'/')
        .next()?;
    str::from_utf8(name).ok()?.parse().ok()
}

/// The port of a socket address after its family, if the address is this machine's.
fn local_port(family: c_int, address: &[u8]) -> Option<u16> {
    let (port, rest) = address.split_first_chunk()?;
    let host: IpAddr = match family {
        libc::AF_INET => Ipv4Addr::from(*rest.first_chunk::<4>()?).into(),
        // The flow label comes first.
        libc::AF_INET6 => Ipv6Addr::from(*rest.get(4..)?.first_chunk::<16>()?).to_canonical(),
        _ => return None,
    };
    let port = u16::from_be_bytes(*port);
    (port != 0 && (host.is_loopback() || host.is_unspecified())).then_some(port)
}

fn is_listening(thread: i32, port: u16) -> bool {
    let suffix = format!(":{port:04X}");
    let is_listener = |line: &str| {
        let fields = Vec::from_iter(line.split_whitespace());
        matches!(fields[..], [_, local, _, LISTEN_STATE, ..] if local.ends_with(&suffix))
    };
    ["tcp", "tcp6"].iter().any(|name| {
        let table = fs::read_to_string(format!("/proc/{thread}/net/{name}"));
        table.is_ok_and(|table| table.lines().any(is_listener))
    })
}
