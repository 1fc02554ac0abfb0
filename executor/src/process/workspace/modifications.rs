//! Learns from inotify which paths a task may have changed, so that the cost of a task does not
//! depend on the size of its workspace.
//!
//! Invariant: if any event may have been missed, the caller is told to scan everything.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io;

use swarm_protocol::workspace::WorkspacePath;

use super::inotify::{self, Inotify, InotifyEvent, WatchId};

/// Events that change a file's content or metadata. A write through `mmap` raises only the last.
const UPDATES: u32 = inotify::MODIFY | inotify::ATTRIB | inotify::CLOSE_WRITE;
/// Events that change which inode a name refers to.
const REPLACEMENTS: u32 =
    inotify::CREATE | inotify::DELETE | inotify::MOVED_FROM | inotify::MOVED_TO;

/// The paths that may have changed.
pub(super) type ModifiedPaths = BTreeMap<WorkspacePath, ModificationKind>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ModificationKind {
    /// The path still refers to the same inode. Changes inside a directory are reported separately.
    Updated,
    /// Anything at or below the path may differ.
    Replaced,
}

/// Watches the directories and sent files of a workspace.
pub(super) struct ModificationMonitor {
    /// `None` once the user's limit on instances or watches has been reached.
    inotify: Option<Inotify>,
    paths: HashMap<WatchId, WorkspacePath>,
}

impl ModificationMonitor {
    pub(super) fn new() -> Self {
        Self {
            inotify: Inotify::new().ok(),
            paths: HashMap::new(),
        }
    }

    /// Watches a directory's children, or a file. A file needs its own watch only because it could
    /// be changed through a hard link in another directory.
    ///
    /// Returns the same id for the same inode, and unlike an inode number, never for another one.
    pub(super) fn watch(&mut self, file: &File, path: &WorkspacePath) -> Option<WatchId> {
        let watch = self
            .inotify
            .as_ref()?
            .watch(file, UPDATES | REPLACEMENTS)
            .ok();
        match watch {
            Some(watch) => drop(self.paths.insert(watch, path.clone())),
            None => self.inotify = None,
        }
        watch
    }

    /// Returns the paths with events since the previous call, or `None` if events were lost.
    pub(super) fn take(&mut self) -> io::Result<Option<ModifiedPaths>> {
        let Some(inotify) = &self.inotify else {
            return Ok(None);
        };
        let mut modified = ModifiedPaths::new();
        let mut is_complete = true;
        inotify.drain(|event| {
            if event.mask & inotify::IGNORED != 0 {
                self.paths.remove(&event.watch);
                return;
            }
            let Some(path) = event_path(&self.paths, &event) else {
                is_complete = false;
                return;
            };
            let kind = if event.mask & REPLACEMENTS == 0 {
                ModificationKind::Updated
            } else {
                ModificationKind::Replaced
            };
            let known = modified.entry(path).or_insert(kind);
            *known = kind.max(*known);
        })?;
        Ok(is_complete.then_some(modified))
    }
}

/// Returns `None` for an overflow of the queue, and for a path that is too long.
fn event_path(
    paths: &HashMap<WatchId, WorkspacePath>,
    event: &InotifyEvent<'_>,
) -> Option<WorkspacePath> {
    let watched = paths.get(&event.watch)?;
    match event.name {
        Some(name) => watched.join(name).ok(),
        None => Some(watched.clone()),
    }
}
