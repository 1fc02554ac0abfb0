//! Notices when a task uses something that was not sent: a placeholder, or the listing of a partial
//! directory.
//!
//! Invariant: an access is never missed. Watches are on inodes, so they survive renames and hard
//! links, and a task whose events overflow the queue has no result.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, PipeWriter, pipe};
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;

use super::WorkspaceError;
use super::inotify::{self, Inotify, InotifyEvent, WatchId};
use crate::process::processes::poll_readable;

/// How long events accumulate between reads, so that a task that reads many files in a partial
/// directory does not wake the reader for each. The queue holds 16,384 events by default.
const READ_INTERVAL: Duration = Duration::from_millis(1);
/// Events that a file raises when it gets another name. A new link count is one of its attributes.
const RELINKS: u32 = inotify::MOVE_SELF | inotify::ATTRIB;

/// Records accesses to watched inodes. A thread keeps the kernel's queue from overflowing.
pub(super) struct AccessMonitor {
    shared: Arc<AccessQueue>,
    /// Closing this pipe ends the thread.
    _stop: PipeWriter,
}

struct AccessQueue {
    inotify: Inotify,
    log: Mutex<InodeAccessLog>,
}

/// What happened to the watched inodes.
#[derive(Default)]
pub(super) struct InodeAccessLog {
    by_watch: HashMap<WatchId, InodeAccess>,
    has_overflowed: bool,
    has_relinked_placeholder: bool,
}

/// What a task did to one watched inode.
#[derive(Clone, Copy, Default)]
pub(super) struct InodeAccess {
    /// The task read the file before it wrote to it, or listed the directory.
    pub(super) is_read: bool,
    is_opened: bool,
    /// The task truncated or wrote to the file.
    pub(super) is_overwritten: bool,
    /// The inode no longer exists, so its number may now belong to a new file.
    pub(super) is_deleted: bool,
}

/// What counts as a read of a watched inode.
#[derive(Clone, Copy)]
pub(super) enum WatchedAccess {
    /// Opening the file. `mmap` and `copy_file_range` need not raise any other event.
    Open,
    /// Reading the file before writing to it.
    ReadBeforeWrite,
    /// Listing the directory.
    List,
}

impl AccessMonitor {
    pub(super) fn start() -> Result<Self, WorkspaceError> {
        let shared = Arc::new(AccessQueue {
            inotify: Inotify::new().map_err(WorkspaceError::InotifyInstance)?,
            log: Mutex::default(),
        });
        let (stopped, stop) = pipe()?;
        let queue = Arc::clone(&shared);
        let read_until_stopped = move || -> io::Result<()> {
            while !poll_readable(&[stopped.as_fd()], Some(READ_INTERVAL))? {
                poll_readable(&[stopped.as_fd(), queue.inotify.as_fd()], None)?;
                queue.read_events()?;
            }
            Ok(())
        };
        // If the thread fails, `take_log` still reads the queue, and notices an overflow.
        thread::Builder::new()
            .name("workspace-watch".into())
            .spawn(read_until_stopped)?;
        Ok(Self {
            shared,
            _stop: stop,
        })
    }

    pub(super) fn watch(
        &self,
        file: &File,
        access: WatchedAccess,
    ) -> Result<WatchId, WorkspaceError> {
        let mask = match access {
            WatchedAccess::Open => inotify::OPEN | RELINKS,
            WatchedAccess::ReadBeforeWrite => {
                inotify::ACCESS | inotify::CLOSE_NOWRITE | inotify::MODIFY | RELINKS
            }
            WatchedAccess::List => inotify::ACCESS,
        };
        self.shared.inotify.watch(file, mask).map_err(|error| {
            // inotify reports its limit as a full disk, which must not be mistaken for one.
            if error.kind() == io::ErrorKind::StorageFull {
                WorkspaceError::InotifyWatches
            } else {
                error.into()
            }
        })
    }

    /// Replaces the accesses since the last [`Self::take_log`] with `log`.
    pub(super) fn replace_log(&self, log: InodeAccessLog) -> io::Result<()> {
        let discarded = self.shared.read_events();
        *self.shared.log.lock() = log;
        discarded
    }

    /// Returns the accesses since the previous call.
    pub(super) fn take_log(&self) -> io::Result<InodeAccessLog> {
        self.shared.read_events()?;
        Ok(std::mem::take(&mut self.shared.log.lock()))
    }
}

impl InodeAccess {
    const fn uses_content(self) -> bool {
        self.is_read || (self.is_opened && !self.is_overwritten)
    }
}

impl AccessQueue {
    fn read_events(&self) -> io::Result<()> {
        let mut log = self.log.lock();
        self.inotify.drain(|event| log.record(&event))
    }
}

impl InodeAccessLog {
    /// Whether events were lost, so that any watched inode may have been read.
    pub(super) const fn has_overflowed(&self) -> bool {
        self.has_overflowed
    }

    /// Whether a placeholder may have been renamed or hard-linked.
    pub(super) const fn has_relinked_placeholder(&self) -> bool {
        self.has_relinked_placeholder
    }

    pub(super) fn get(&self, watch: WatchId) -> InodeAccess {
        self.by_watch.get(&watch).copied().unwrap_or_default()
    }

    pub(super) fn read_watches(&self) -> impl Iterator<Item = WatchId> + '_ {
        let reads = self
            .by_watch
            .iter()
            .filter(|(_, access)| access.uses_content());
        reads.map(|(watch, _)| *watch)
    }

    fn record(&mut self, event: &InotifyEvent<'_>) {
        if event.mask & inotify::OVERFLOW != 0 {
            self.has_overflowed = true;
        } else if event.mask & RELINKS != 0 {
            self.has_relinked_placeholder = true;
        } else if event.name.is_none() {
            let access = self.by_watch.entry(event.watch).or_default();
            if event.mask & inotify::IGNORED != 0 {
                access.is_deleted = true;
            } else if event.mask & inotify::MODIFY != 0 {
                access.is_overwritten = true;
            } else if event.mask & inotify::OPEN != 0 {
                access.is_opened = true;
            } else {
                access.is_read |= !access.is_overwritten;
            }
        }
    }
}
