//! Keeps the files that a forced download replaces, so that `swarm undo` restores them.
//!
//! Invariant: a file that does not fit into the trash is not replaced.

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::path::PathBuf;
use std::time::SystemTime;

use rustix::fs::OFlags;
use swarm_protocol::Hash;
use swarm_protocol::workspace::{FileTime, WorkspacePath};
use swarm_workspace::selector::{FileSelector, STAGING_PREFIX};

use super::compound::database_of_journal;
use super::trash::budget::Eviction;
use super::trash::log::{DeliveryRecord, Original, OriginalFate, RecordedChange, TaskResultId};
use super::trash::{DeliveredJob, KeepError, RunTrash, TrashPurpose, spare_copy_path};
use super::tree::{FileStatus, FileTree, LocalFileKind, to_workspace_path};

/// The originals of one download, which is a run of its own for an undo.
#[derive(Debug)]
pub(super) struct ReplacedFiles {
    trash: RunTrash,
    delivery: DeliveryRecord,
    has_changes: bool,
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
        let since_epoch = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let now = FileTime {
            seconds: since_epoch.as_secs().cast_signed(),
            nanoseconds: since_epoch.subsec_nanos(),
        };
        Ok(Self {
            trash: RunTrash::for_run(trash_root, &run_id, true),
            delivery: DeliveryRecord {
                job,
                directory,
                is_directory_excluded: matches!(is_excluded, Ok(true)),
                started_at: Some(now),
                journal: to_workspace_path(&journal)?,
                staging_prefix: format!("{STAGING_PREFIX}{run_id}-"),
                follows_undo: false,
                follows_deleted_log: false,
            },
            has_changes: false,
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

    /// Moves the `journals` of a `database` to the trash, if that has room for the database too.
    pub(super) fn remove_journals(
        &mut self,
        tree: &mut FileTree,
        database: &WorkspacePath,
        journals: &[(WorkspacePath, FileStatus)],
    ) -> io::Result<()> {
        let files = journals
            .iter()
            .map(|(_, it)| *it)
            .chain(tree.status(database)?);
        let room = self
            .trash
            .check_room(database, files.map(needed_bytes).sum());
        room.map_err(|cause| not_kept(database, cause))?;
        for (path, old) in journals {
            let kept = self.log_change(tree, path, *old, RecordedChange::Removed)?;
            tree.rename_examined(path, old, &kept)?;
            self.end_change()?;
        }
        Ok(())
    }

    /// Renames `staged`, whose hash is `content`, to a free `path`, from which an undo removes it.
    pub(super) fn create(
        &mut self,
        tree: &mut FileTree,
        (staged, content): (&WorkspacePath, Hash),
        path: &WorkspacePath,
    ) -> io::Result<()> {
        // Without a replaced file, the download is no run.
        if !self.has_changes {
            return tree.rename(staged, path);
        }
        let change = RecordedChange::Placed {
            new: tree.status(staged)?.ok_or(io::ErrorKind::NotFound)?,
            old: None,
            content: Some(content),
            is_excluded: matches!(
                FileSelector::without_project().is_excluded(path, false),
                Ok(true)
            ),
        };
        let task = self.begin_change(path);
        self.trash.log_change(tree, task, path, change)?;
        tree.rename(staged, path)?;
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
        let task = self.begin_change(path);
        let counted = FileStatus {
            disk_bytes: needed_bytes(old),
            ..old
        };
        let kept = self
            .trash
            .allot(task, path, &counted, TrashPurpose::UnsentOriginal);
        let kept = kept.map_err(|cause| not_kept(path, cause))?;
        if has_other_names(&old) {
            let mut source = tree.open(path, OFlags::RDONLY)?;
            tree.copy_to(&mut source, &spare_copy_path(&kept)?, &old)?;
        }
        let mut selector = FileSelector::without_project();
        let change = describe(Original {
            status: old,
            fate: OriginalFate::Kept(kept.clone()),
            was_excluded: matches!(selector.is_excluded(path, false), Ok(true)),
            was_ignored: selector.has_ignored_path(path),
            excluded_entries: BTreeSet::new(),
            copy: None,
            content: None,
        });
        self.trash.log_change(tree, task, path, change)?;
        Ok(kept)
    }

    /// Returns the id of a change at `path`. A database shares it with its journals, which are undone together.
    fn begin_change(&mut self, path: &WorkspacePath) -> TaskResultId {
        if !std::mem::replace(&mut self.has_changes, true) {
            self.evicted = self.trash.enforce_limits();
        }
        self.trash.begin_batch(&self.delivery);
        let database = database_of_journal(path);
        let hash = Hash::of(database.as_ref().unwrap_or(path).as_bytes());
        TaskResultId(u64::from_be_bytes(std::array::from_fn(|index| {
            hash.as_bytes()[index]
        })))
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

/// Whether an original needs a copy too, because it can still be edited through another hard link.
fn has_other_names(file: &FileStatus) -> bool {
    file.kind == LocalFileKind::Regular && file.links > 1
}

fn needed_bytes(file: FileStatus) -> u64 {
    file.disk_bytes + if has_other_names(&file) { file.len } else { 0 }
}

fn not_kept(path: &WorkspacePath, cause: KeepError) -> io::Error {
    match cause {
        KeepError::NoRoom(_) => {
            io::Error::other(format!("remove the existing `{path}` first, since {cause}"))
        }
        cause => cause.into_io(),
    }
}
