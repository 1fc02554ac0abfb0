//! Makes a download a run that `swarm undo` reverses: logs what it adds, and keeps what it replaces.
//!
//! Invariants:
//! - A file that does not fit into the trash is not replaced.
//! - The run's directory is locked from the first record to the end of the download, which keeps an undo away.
//! - A log that cannot be written does not keep a file from being added, which destroys nothing.

use std::collections::BTreeSet;
use std::fs::File;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::path::PathBuf;
use std::time::SystemTime;

use rustix::fs::OFlags;
use swarm_protocol::Hash;
use swarm_protocol::workspace::{FileTime, WorkspacePath};
use swarm_workspace::selector::{FileSelector, STAGING_PREFIX, is_ignore_file};

use super::apply::is_open_for_writing;
use super::compound::database_of_journal;
use super::trash::budget::Eviction;
use super::trash::log::{DeliveryRecord, Original, OriginalFate, RecordedChange, TaskResultId};
use super::trash::{
    CreatedDirectories, DeliveredJob, KeepError, RunTrash, TrashPurpose, spare_copy_path,
};
use super::tree::{FileStatus, FileTree, LocalFileKind, to_workspace_path};

/// Where `swarm undo` finds a download, and by which ids.
pub(crate) struct DownloadRun {
    pub(crate) job: DeliveredJob,
    pub(crate) trash_root: PathBuf,
}

/// The undo log and the originals of one download.
pub(super) struct DownloadLog {
    trash: RunTrash,
    delivery: DeliveryRecord,
    /// Knows the ignore files as they are since the download has last written one.
    selector: Option<FileSelector>,
    has_changes: bool,
    has_replaced_files: bool,
    evicted: Vec<Eviction>,
    /// Why the first addition that is missing from the log could not be written to it.
    log_error: Option<io::Error>,
    run_lock: Option<File>,
}

/// A complete download under its temporary name, and what is in its way.
pub(super) struct DownloadedFile {
    pub(super) staged: WorkspacePath,
    pub(super) content: Hash,
    pub(super) path: WorkspacePath,
    pub(super) replaces: Option<FileStatus>,
    /// The user's journals beside `path`, which the next query would apply to the new database.
    pub(super) outdated_journals: Vec<(WorkspacePath, FileStatus)>,
}

impl DownloadLog {
    /// Creates nothing before the first change in `directory`.
    pub(super) fn new(
        DownloadRun { job, trash_root }: DownloadRun,
        directory: WorkspacePath,
        created: Option<CreatedDirectories>,
    ) -> io::Result<Self> {
        let run_id = format!("{:016x}", RandomState::new().hash_one(&job.full_id));
        // A download has no journal, so this file never exists. Its name tells an undo which runs are parts
        // of one download.
        let journal_name =
            Hash::of(&[b"download", job.full_id.as_bytes(), directory.as_bytes()].concat());
        let journal = std::path::absolute(
            trash_root
                .with_file_name("journals")
                .join(journal_name.to_hex()),
        )?;
        let verdict = FileSelector::without_project().is_excluded(&directory, true);
        let since_epoch = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let now = FileTime {
            seconds: since_epoch.as_secs().cast_signed(),
            nanoseconds: since_epoch.subsec_nanos(),
        };
        let mut trash = RunTrash::for_run(trash_root, &run_id, true);
        if let Some(created) = created {
            trash.adopt_destination(created);
        }
        Ok(Self {
            trash,
            delivery: DeliveryRecord {
                job,
                directory,
                started_in: DeliveryRecord::current_directory(),
                is_directory_excluded: matches!(verdict, Ok(true)),
                started_at: Some(now),
                journal: to_workspace_path(&journal)?,
                // Partial files have no part of the run's id in their names, so that another run resumes them.
                staging_prefix: STAGING_PREFIX.to_owned(),
                follows_undo: false,
                follows_deleted_log: false,
            },
            selector: None,
            has_changes: false,
            has_replaced_files: false,
            evicted: Vec::new(),
            log_error: None,
            run_lock: None,
        })
    }

    /// Logs a directory in which a partial file is about to be created.
    pub(super) fn before_partial_file(&mut self, tree: &mut FileTree, directory: &WorkspacePath) {
        self.begin_change(directory);
        let logged = self.trash.log_directory(tree, directory);
        self.note_addition(logged);
        self.lock_run();
    }

    /// Logs a directory that is about to be created.
    pub(super) fn before_new_directory(&mut self, tree: &mut FileTree, path: &WorkspacePath) {
        let task = self.begin_change(path);
        let change = RecordedChange::CreatedDirectory;
        let logged = self.trash.log_change(tree, task, path, change);
        self.note_addition(logged);
        self.lock_run();
    }

    /// A download has no journal whose lock would show that it is running.
    fn lock_run(&mut self) {
        if self.run_lock.is_none() {
            // Some network file systems lack locks.
            let directory = File::open(self.trash.run_directory()).ok();
            self.run_lock = directory.filter(|it| it.try_lock_shared().is_ok());
        }
    }

    /// Renames a downloaded file to its path, and moves what it displaces to the trash.
    pub(super) fn place(&mut self, tree: &mut FileTree, file: &DownloadedFile) -> io::Result<()> {
        let displaces_files = file.replaces.is_some() || !file.outdated_journals.is_empty();
        // An undo must take it away before it restores the database.
        let may_follow_database =
            self.has_replaced_files && database_of_journal(&file.path).is_some();
        let task = self.begin_change(&file.path);
        if !displaces_files && !may_follow_database {
            let logged = self.log_placement(tree, task, file, None);
            self.note_addition(logged);
            return tree.rename(&file.staged, &file.path);
        }
        self.has_replaced_files = true;
        let placed = self.log_and_place(tree, task, file);
        let synced = self.trash.end_batch();
        self.evicted.extend(self.trash.take_evicted());
        placed.and(synced)
    }

    fn log_and_place(
        &mut self,
        tree: &mut FileTree,
        task: TaskResultId,
        file: &DownloadedFile,
    ) -> io::Result<()> {
        let DownloadedFile { staged, path, .. } = file;
        // A database and its journals go together or not at all.
        let journals = file
            .outdated_journals
            .iter()
            .map(|(path, status)| (path, status));
        let originals = journals.chain(file.replaces.iter().map(|status| (path, status)));
        let bytes = originals
            .map(|(path, status)| needed_bytes(tree, path, status))
            .sum();
        let room = self.trash.reserve(task, path, bytes);
        room.map_err(|cause| not_kept(path, cause))?;

        let mut removals = Vec::new();
        for (journal, status) in &file.outdated_journals {
            let (kept, original) = self.plan_original(tree, task, journal, *status)?;
            let change = RecordedChange::Removed(original);
            self.trash.log_change(tree, task, journal, change)?;
            removals.push((journal, status, kept));
        }
        let replaced = file
            .replaces
            .map(|status| self.plan_original(tree, task, path, status))
            .transpose()?;
        let original = replaced.as_ref().map(|(_, original)| original.clone());
        self.log_placement(tree, task, file, original)?;
        // Unlike a delivery, a download has no journal that would tell of them after a power loss.
        self.trash.sync_log()?;

        for (journal, status, kept) in removals {
            tree.rename_examined(journal, status, &kept)?;
        }
        let Some((kept, Original { status, .. })) = replaced else {
            return tree.rename(staged, path);
        };
        // A hard link leaves no moment in which readers find no file.
        if tree.link_examined(path, &status, &kept).is_ok() {
            return tree.replace_examined(staged, path, &status);
        }
        tree.rename_examined(path, &status, &kept)?;
        tree.rename(staged, path)
    }

    fn log_placement(
        &mut self,
        tree: &mut FileTree,
        task: TaskResultId,
        file: &DownloadedFile,
        old: Option<Original>,
    ) -> io::Result<()> {
        let change = RecordedChange::Placed {
            new: tree.status(&file.staged)?.ok_or(io::ErrorKind::NotFound)?,
            old,
            content: Some(file.content),
            is_excluded: self.is_excluded(&file.path),
        };
        self.trash.log_change(tree, task, &file.path, change)
    }

    fn note_addition(&mut self, logged: io::Result<()>) {
        self.log_error = self.log_error.take().or(logged.err());
    }

    fn is_excluded(&mut self, file: &WorkspacePath) -> bool {
        if is_ignore_file(file) {
            self.selector = None;
            return matches!(
                FileSelector::without_project().is_excluded(file, false),
                Ok(true)
            );
        }
        let selector = self
            .selector
            .get_or_insert_with(FileSelector::without_project);
        matches!(selector.is_excluded(file, false), Ok(true))
    }

    /// Returns the future path in the trash of the file at `path`, and its description for the log.
    fn plan_original(
        &mut self,
        tree: &mut FileTree,
        task: TaskResultId,
        path: &WorkspacePath,
        status: FileStatus,
    ) -> io::Result<(WorkspacePath, Original)> {
        let counted = FileStatus {
            links: 1,
            disk_bytes: needed_bytes(tree, path, &status),
            ..status
        };
        let kept = self
            .trash
            .allot(task, path, &counted, TrashPurpose::UnsentOriginal);
        let kept = kept.map_err(|cause| not_kept(path, cause))?;
        if needs_copy(tree, path, &status) {
            let mut source = tree.open(path, OFlags::RDONLY)?;
            tree.copy_to(&mut source, &spare_copy_path(&kept)?, &status)?;
        }
        let original = Original {
            status,
            fate: OriginalFate::Kept(kept.clone()),
            was_excluded: self.is_excluded(path),
            was_ignored: FileSelector::without_project().has_ignored_path(path),
            excluded_entries: BTreeSet::new(),
            copy: None,
            content: None,
        };
        Ok((kept, original))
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

    /// Makes the log durable. Returns the warnings about it, and about the earlier runs that have given way.
    pub(super) fn finish(&mut self) -> Vec<String> {
        let synced = self.trash.end_batch();
        self.note_addition(synced);
        // Closing would not be enough while a forked child has the descriptor.
        if let Some(directory) = self.run_lock.take() {
            let _released_on_close = directory.unlock();
        }
        let mut warnings = Eviction::warnings(&self.evicted);
        warnings.extend(self.log_error.take().map(|error| {
            format!("`swarm undo` may not know of this download, since its log cannot be written: {error}")
        }));
        self.evicted.drain(..).for_each(Eviction::mark_reported);
        warnings
    }
}

/// Whether an original needs a copy too, because it can still be edited through another hard link or a descriptor.
fn needs_copy(tree: &mut FileTree, path: &WorkspacePath, file: &FileStatus) -> bool {
    file.kind == LocalFileKind::Regular && (file.links > 1 || is_open_for_writing(tree, path))
}

fn needed_bytes(tree: &mut FileTree, path: &WorkspacePath, file: &FileStatus) -> u64 {
    match needs_copy(tree, path, file) {
        true => 2 * file.disk_bytes,
        false => file.disk_bytes,
    }
}

fn not_kept(path: &WorkspacePath, cause: KeepError) -> io::Error {
    match cause {
        KeepError::NoRoom(_) => {
            io::Error::other(format!("remove the existing `{path}` first, since {cause}"))
        }
        cause => cause.into_io(),
    }
}
