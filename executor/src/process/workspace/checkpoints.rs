//! Checkpoints of a command line in a workspace.
//!
//! Invariants:
//! - A snapshot leaves the record of what the task has changed and read as it was.
//! - A restored snapshot counts as the task's own changes, so they are delivered with the later ones.

use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use swarm_protocol::workspace::{WorkspacePath, WorkspaceReport};

use super::ChangeArchive;
use super::scan::scan_for_checkpoint;
use super::tree::WorkspaceTree;
use crate::process::checkpoint::{SaveChanges, SnapshotError, SnapshotReader, SnapshotSource};
use crate::process::network::NetworkMonitor;
use crate::process::sandbox::AttemptDirs;

/// The workspace of a running command line.
pub(super) struct WorkspaceChanges<'a> {
    pub(super) tree: Mutex<&'a mut WorkspaceTree>,
    pub(super) dirs: &'a AttemptDirs,
    /// Set unless the command may try to use the network.
    pub(super) network: Option<Arc<NetworkMonitor>>,
}

impl SnapshotSource for WorkspaceChanges<'_> {
    fn save_changes(&self, save: &mut SaveChanges<'_>) -> Result<(), SnapshotError> {
        let has_tried_network = self
            .network
            .as_ref()
            .map_or(Ok(false), |it| it.has_attempt())?;
        if has_tried_network || self.dirs.has_missing_program() {
            return Err(SnapshotError::InvalidResult);
        }
        let mut tree = self.tree.lock();
        let events = tree.take_task_events()?;
        let mut save_scanned = || {
            let scanned = scan_for_checkpoint(&mut tree, &events)?;
            if !scanned.violations.is_empty() {
                return Err(SnapshotError::InvalidResult);
            }
            let report = WorkspaceReport {
                changes: scanned.changes,
                accesses: tree.recorder.as_ref().map(|it| it.log(|_, _| true)),
                ..WorkspaceReport::default()
            };
            save(vec![ChangeArchive::new(report, tree.root.try_clone()?)?])
        };
        let saved = save_scanned();
        tree.put_back_task_events(events)?;
        saved
    }
}

/// Applies a snapshot to a prepared tree. No sandbox may be running in it.
pub(super) fn restore(tree: &mut WorkspaceTree, snapshot: &mut SnapshotReader) -> io::Result<()> {
    // bubblewrap would follow a symbolic link in place of a mount point.
    let definition = &tree.definition;
    let is_fixed = |path: &WorkspacePath| {
        path.mount_point().is_none_or(|it| it == *path) || definition.contains_mount(path)
    };
    let accesses = snapshot.restore_directory(&mut tree.root, is_fixed)?;
    if let Some((recorder, accesses)) = tree.recorder.as_ref().zip(accesses) {
        recorder.restore(accesses);
    }
    Ok(())
}
