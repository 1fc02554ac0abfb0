//! Makes a download a run that `swarm undo` reverses: logs what it adds, and keeps what it replaces.
//!
//! Invariants:
//! - A file that does not fit into the trash is not replaced.
//! - The run's directory is locked from the first record to the end of the download, which keeps an undo away.
//! - A log that cannot be written does not keep a file from being added, which destroys nothing.

use std::fs::File;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::path::PathBuf;

use swarm_protocol::Hash;
use swarm_protocol::workspace::WorkspacePath;
use swarm_workspace::selector::STAGING_PREFIX;

use super::compound::database_of_journal;
use super::trash::{
    CreatedDirectories, DeliveredJob, DeliveryRecord, KeepError, NewFile, ObsoleteFile, RunTrash,
    TaskResultId, UndoRecorder,
};
use super::tree::{FileStatus, FileTree, to_workspace_path};

/// Where `swarm undo` finds a download, and by which ids.
pub(crate) struct DownloadRun {
    pub(crate) job: DeliveredJob,
    pub(crate) trash_root: PathBuf,
}

/// The undo log and the originals of one download.
pub(super) struct DownloadLog {
    recorder: UndoRecorder,
    run_directory: PathBuf,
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
        let trash = RunTrash::shared(trash_root, &run_id, true);
        let run_directory = trash.lock().run_directory();
        // Partial files have no part of the run's id in their names, so that another run resumes them.
        let prefix = STAGING_PREFIX.to_owned();
        let delivery = DeliveryRecord::new(job, directory, to_workspace_path(&journal)?, prefix);
        let mut recorder = UndoRecorder::new(trash, delivery);
        if let Some(created) = created {
            recorder.adopt_destination(created);
        }
        Ok(Self {
            recorder,
            run_directory,
            log_error: None,
            run_lock: None,
        })
    }

    /// Logs a directory in which a partial file is about to be created.
    pub(super) fn before_partial_file(&mut self, tree: &mut FileTree, directory: &WorkspacePath) {
        self.recorder.begin_batch();
        let logged = self.recorder.before_staging(tree, directory);
        self.note_addition(logged);
    }

    /// Logs a directory that is about to be created.
    pub(super) fn before_new_directory(&mut self, tree: &mut FileTree, path: &WorkspacePath) {
        self.recorder.begin_batch();
        let logged = self
            .recorder
            .before_new_directory(tree, TaskResultId::CLIENT, path);
        self.note_addition(logged.map(drop));
    }

    /// Renames a downloaded file to its path, and moves what it displaces to the trash.
    pub(super) fn place(&mut self, tree: &mut FileTree, file: &DownloadedFile) -> io::Result<()> {
        let DownloadedFile { staged, path, .. } = file;
        let content = Some(file.content);
        let new = NewFile {
            staged,
            path,
            content,
        };
        // Each file is undone on its own, but a database with its journals.
        let task = TaskResultId::of(database_of_journal(path).as_ref().unwrap_or(path));
        self.recorder.begin_batch();
        if file.replaces.is_none() && file.outdated_journals.is_empty() {
            if let Err(error) = self.recorder.create(tree, task, new) {
                tree.rename(staged, path)?;
                self.note_addition(Err(error));
            }
            return Ok(());
        }
        let placed = self.displace_and_place(tree, task, file, new);
        self.recorder.end_batch();
        placed.map_err(|cause| match cause {
            KeepError::NoRoom(_) => {
                io::Error::other(format!("remove the existing `{path}` first, since {cause}"))
            }
            cause => cause.into_io(),
        })
    }

    /// Makes the log durable. Returns the warnings about it, and about the earlier runs that have given way.
    pub(super) fn finish(&mut self) -> Vec<String> {
        self.recorder.end_batch();
        // Closing would not be enough while a forked child has the descriptor.
        if let Some(directory) = self.run_lock.take() {
            let _released_on_close = directory.unlock();
            self.recorder.remove_expired();
        }
        let mut warnings = self.recorder.take_warnings();
        warnings.extend(self.log_error.take().map(|error| {
            format!("`swarm undo` may not know of this download, since its log cannot be written: {error}")
        }));
        warnings
    }

    fn displace_and_place(
        &mut self,
        tree: &mut FileTree,
        task: TaskResultId,
        file: &DownloadedFile,
        new: NewFile<'_>,
    ) -> Result<(), KeepError> {
        let obsolete = |status| ObsoleteFile {
            status,
            is_only_copy: true,
        };
        // A database and its journals go together or not at all.
        let journals = file.outdated_journals.iter().map(|(_, status)| status);
        let bytes = journals.chain(&file.replaces).map(|it| it.disk_bytes).sum();
        self.recorder.check_room(new.path, bytes)?;
        for (journal, status) in &file.outdated_journals {
            self.recorder
                .remove(tree, task, journal, obsolete(*status), None)?;
        }
        match file.replaces {
            Some(status) => self
                .recorder
                .replace(tree, task, new, obsolete(status), None),
            None => self
                .recorder
                .create(tree, task, new)
                .map_err(KeepError::Change),
        }
    }

    fn note_addition(&mut self, logged: io::Result<()>) {
        self.log_error = self.log_error.take().or(logged.err());
        // A download has no journal whose lock would show that it is running.
        if self.run_lock.is_none() {
            // Some network file systems lack locks.
            let directory = File::open(&self.run_directory).ok();
            self.run_lock = directory.filter(|it| it.try_lock_shared().is_ok());
        }
    }
}
