//! Keeps the files that a forced download replaces, so that `swarm undo` restores them.
//!
//! Invariant: a file that does not fit into the trash is not replaced.

use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::path::PathBuf;

use swarm_protocol::Hash;
use swarm_protocol::workspace::WorkspacePath;
use swarm_workspace::selector::{FileSelector, STAGING_PREFIX};

use super::trash::budget::Eviction;
use super::trash::log::{DeliveryRecord, Original, OriginalFate, RecordedChange, TaskResultId};
use super::trash::{DeliveredJob, KeepError, RunTrash, TrashPurpose};
use super::tree::{FileStatus, FileTree, to_workspace_path};

/// The originals of one download, which is a run of its own for an undo.
#[derive(Debug)]
pub(super) struct ReplacedFiles {
    trash: RunTrash,
    delivery: DeliveryRecord,
    count: u64,
    evicted: Vec<Eviction>,
}

impl ReplacedFiles {
    /// Creates nothing until a file in `directory` is replaced.
    pub(super) fn new(
        trash_root: PathBuf,
        job: DeliveredJob,
        directory: WorkspacePath,
    ) -> io::Result<Self> {
        let run_id = format!("{:016x}", RandomState::new().hash_one(&job.full_id));
        // A download has no journal, so this file never exists.
        let journal = std::path::absolute(trash_root.with_file_name("journals").join(&run_id))?;
        let is_excluded = FileSelector::without_project().is_excluded(&directory, true);
        Ok(Self {
            trash: RunTrash::for_run(trash_root, &run_id, true),
            delivery: DeliveryRecord {
                job,
                directory,
                is_directory_excluded: matches!(is_excluded, Ok(true)),
                started_at: None,
                journal: to_workspace_path(&journal)?,
                staging_prefix: format!("{STAGING_PREFIX}{run_id}-"),
                follows_undo: false,
                follows_deleted_log: false,
            },
            count: 0,
            evicted: Vec::new(),
        })
    }

    /// Moves the file `old` at `path` to the trash, and renames `staged`, whose hash is `content`, to its place.
    pub(super) fn replace(
        &mut self,
        tree: &mut FileTree,
        (staged, content): (&WorkspacePath, Hash),
        (path, old): (&WorkspacePath, FileStatus),
    ) -> io::Result<()> {
        let new = tree.status(staged)?.ok_or(io::ErrorKind::NotFound)?;
        let kept = self.log_change(tree, path, old, |original| RecordedChange::Placed {
            new,
            is_excluded: original.was_excluded,
            old: Some(original),
            content: Some(content),
        })?;
        // A hard link leaves no moment in which readers find no file.
        match tree.link_examined(path, &old, &kept) {
            Ok(()) => tree.replace_examined(staged, path, &old)?,
            Err(_) => {
                tree.rename_examined(path, &old, &kept)?;
                tree.rename(staged, path)?;
            }
        }
        self.end_change()
    }

    /// Moves the file `old` at `path` to the trash.
    pub(super) fn remove(
        &mut self,
        tree: &mut FileTree,
        path: &WorkspacePath,
        old: FileStatus,
    ) -> io::Result<()> {
        let kept = self.log_change(tree, path, old, RecordedChange::Removed)?;
        tree.rename_examined(path, &old, &kept)?;
        self.end_change()
    }

    /// Logs the change that `describe` makes of the original, and returns its future path in the trash.
    fn log_change(
        &mut self,
        tree: &mut FileTree,
        path: &WorkspacePath,
        old: FileStatus,
        describe: impl FnOnce(Original) -> RecordedChange,
    ) -> io::Result<WorkspacePath> {
        if self.count == 0 {
            self.evicted = self.trash.enforce_limits();
        }
        self.count += 1;
        let task = TaskResultId(self.count);
        self.trash.begin_batch(&self.delivery);
        let kept = self
            .trash
            .allot(task, path, &old, TrashPurpose::UnsentOriginal);
        let kept = kept.map_err(|cause| match cause {
            KeepError::NoRoom(_) => {
                io::Error::other(format!("remove the existing `{path}` first, since {cause}"))
            }
            cause => cause.into_io(),
        })?;
        let mut selector = FileSelector::without_project();
        let change = describe(Original {
            status: old,
            fate: OriginalFate::Kept(kept.clone()),
            was_excluded: matches!(selector.is_excluded(path, false), Ok(true)),
            was_ignored: selector.has_ignored_path(path),
            excluded_entries: Default::default(),
            copy: None,
            content: None,
        });
        self.trash.log_change(tree, task, path, change)?;
        Ok(kept)
    }

    fn end_change(&mut self) -> io::Result<()> {
        let synced = self.trash.end_batch();
        self.evicted.extend(self.trash.take_evicted());
        synced
    }

    /// The warnings about the earlier runs that have given way.
    pub(super) fn take_warnings(&mut self) -> Vec<String> {
        let warnings = Eviction::warnings(&self.evicted);
        self.evicted.drain(..).for_each(Eviction::mark_reported);
        warnings
    }
}
