//! Makes a file that the client writes during a run, such as the job log, a part of what an undo reverses.
//!
//! If the client is killed, the file's last state is unknown, so an undo keeps it and names it. Its original then needs
//! `swarm undo --force`.

use std::io::{self, Seek as _, SeekFrom};
use std::path::Path;

use rustix::fs::OFlags;
use swarm_protocol::Hash;
use swarm_protocol::workspace::WorkspacePath;

use super::commit::{ObsoleteFile, TaskPlan};
use super::journal::ResultKey;
use super::originals::PlanContext;
use super::{ApplyError, ChangeApplier};
use crate::files::trash::log::RecordedChange;
use crate::files::tree::{FileStatus, LocalFileKind, to_workspace_path};

/// A file that the client has begun to write.
pub struct ClientOutputFile {
    path: WorkspacePath,
    /// Where the client's bytes start.
    offset: u64,
}

impl ChangeApplier {
    /// Keeps the original of a file that is about to be truncated, or with `appends` extended. Creates the file if
    /// it does not exist. Returns `None` for a device or a pipe.
    ///
    /// # Errors
    ///
    /// If the change cannot be logged, or the original does not fit into the trash.
    pub fn before_writing_output(
        &mut self,
        path: &Path,
        appends: bool,
    ) -> Result<Option<ClientOutputFile>, ApplyError> {
        let Some(path) = real_location(path) else {
            return Ok(None);
        };
        let at = ApplyError::at(&path);
        let status = self.tree.status(&path).map_err(&at)?;
        if status.is_some_and(|it| it.kind != LocalFileKind::Regular) {
            return Ok(None);
        }
        // It has no steps, and only sets the file's changes apart from those of tasks.
        let mut plan = TaskPlan::new(ResultKey {
            task_index: u32::MAX,
            archive: Hash::of(path.as_bytes()),
            subdirectory: None,
        });
        plan.planned_at = Some(self.journal.file_time_now()?);
        let context = self.context(&plan);
        // No content is staged, so an undo can compare the file only with its last logged state.
        let directory = path.parent().unwrap_or_else(WorkspacePath::root);
        let staged = directory.join(format!("{}unstaged", self.staging.prefix).as_bytes());
        let staged = staged.map_err(|it| at(io::Error::other(it)))?;
        let content = None;
        self.trash.lock().begin_batch(&self.delivery);
        match status {
            None => {
                let logged = self.trash.lock().log_directory(&mut self.tree, &directory);
                logged.map_err(ApplyError::UndoLog)?;
                let old = self.create_empty_output(&context, &path, &staged)?;
                let change = RecordedChange::Appended {
                    old,
                    staged,
                    content,
                };
                self.log(&context, &path, change)?;
            }
            Some(old) if appends => {
                let change = RecordedChange::Appended {
                    old,
                    staged,
                    content,
                };
                self.log(&context, &path, change)?;
            }
            Some(status) => {
                let file = ObsoleteFile {
                    status,
                    is_only_copy: status.len > 0,
                };
                let old = self.copy_original(&context, &path, &file, status);
                let old = old.map_err(|it| at(it.into_io()))?;
                let change = RecordedChange::Overwritten {
                    old,
                    staged,
                    content,
                };
                self.log(&context, &path, change)?;
            }
        }
        self.end_batch();
        Ok(Some(ClientOutputFile {
            path: path.clone(),
            offset: status.filter(|_| appends).map_or(0, |it| it.len),
        }))
    }

    /// Creates an empty file by way of `staged`, so that the log has its status before it appears at `path`.
    fn create_empty_output(
        &mut self,
        context: &PlanContext<'_>,
        path: &WorkspacePath,
        staged: &WorkspacePath,
    ) -> Result<FileStatus, ApplyError> {
        let at = ApplyError::at(path);
        let file = self.tree.open_or_create(staged).map_err(&at)?;
        let stat = rustix::fs::fstat(file).map_err(|it| at(it.into()))?;
        let new = FileStatus::from_stat(&stat);
        let change = RecordedChange::Placed {
            new,
            old: None,
            content: Some(Hash::of(b"")),
            is_excluded: self.is_excluded(path, &new),
        };
        let placed = self
            .log(context, path, change)
            .and_then(|()| self.tree.rename(staged, path).map_err(&at));
        if placed.is_err() {
            let _best_effort = self.tree.remove_file(staged);
        }
        placed.map(|()| new)
    }

    /// Logs the state in which the client leaves a file, to which it has written bytes with the hash `content`. If
    /// another program has written to it too, an undo finds no such state, and keeps the file.
    ///
    /// # Errors
    ///
    /// If the file cannot be read, or the undo log cannot be written.
    pub fn after_writing_output(
        &mut self,
        file: &ClientOutputFile,
        content: Hash,
    ) -> Result<(), ApplyError> {
        let path = &file.path;
        let at = ApplyError::at(path);
        let status = self.tree.status(path).map_err(&at)?;
        let Some(new) = status.filter(|it| it.kind == LocalFileKind::Regular) else {
            return Ok(());
        };
        if self.hash_from(path, file.offset).map_err(&at)? != content {
            return Ok(());
        }
        self.trash.lock().begin_batch(&self.delivery);
        let logged = self.trash.lock().log_written(path, new);
        self.end_batch();
        logged.map_err(ApplyError::UndoLog)
    }

    fn hash_from(&mut self, path: &WorkspacePath, offset: u64) -> io::Result<Hash> {
        let mut file = self.tree.open(path, OFlags::RDONLY)?;
        file.seek(SeekFrom::Start(offset))?;
        let hash = blake3::Hasher::new().update_reader(file)?.finalize();
        Ok(Hash::from_bytes(*hash.as_bytes()))
    }
}

/// Resolves the links in a path whose last component need not exist.
fn real_location(path: &Path) -> Option<WorkspacePath> {
    let in_directory = || Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?));
    to_workspace_path(&path.canonicalize().ok().or_else(in_directory)?).ok()
}
