//! Makes a file that the client writes during a run, such as the job log, a part of what an undo reverses.
//!
//! If the client is killed, the file's last state is unknown, and its original needs `swarm undo --force`.

use std::io;
use std::path::Path;

use swarm_protocol::Hash;
use swarm_protocol::workspace::WorkspacePath;

use super::commit::{ObsoleteFile, TaskPlan};
use super::journal::ResultKey;
use super::{ApplyError, ChangeApplier};
use crate::files::trash::log::RecordedChange;
use crate::files::tree::{LocalFileKind, to_workspace_path};

/// A file that the client has begun to write.
pub struct ClientOutputFile {
    path: WorkspacePath,
    /// Has no steps. It only sets the file's changes apart from those of tasks.
    plan: TaskPlan,
    is_new: bool,
}

impl ChangeApplier {
    /// Keeps the original of a file that is about to be created, truncated, or with `appends` extended. Returns
    /// `None` for a device or a pipe.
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
        let mut plan = TaskPlan::new(ResultKey {
            task_index: u32::MAX,
            archive: Hash::of(path.as_bytes()),
            subdirectory: None,
        });
        plan.planned_at = Some(self.journal.file_time_now()?);
        let context = self.context(&plan);
        // Nothing is staged, so an undo can compare the file only with its last logged state.
        let directory = path.parent().unwrap_or_else(WorkspacePath::root);
        let staged = directory.join(format!("{}unstaged", self.staging.prefix).as_bytes());
        let staged = staged.map_err(|it| at(io::Error::other(it)))?;
        let content = None;
        self.trash.lock().begin_batch(&self.delivery);
        match status {
            None => {
                let logged = self.trash.lock().log_directory(&mut self.tree, &directory);
                logged.map_err(ApplyError::UndoLog)?;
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
            plan,
            is_new: status.is_none(),
        }))
    }

    /// Logs the state in which the client leaves a file.
    ///
    /// # Errors
    ///
    /// If the undo log cannot be written.
    pub fn after_writing_output(&mut self, file: &ClientOutputFile) -> Result<(), ApplyError> {
        let ClientOutputFile { path, plan, is_new } = file;
        self.trash.lock().begin_batch(&self.delivery);
        let logged = match self.tree.status(path).map_err(ApplyError::at(path))? {
            Some(new) if *is_new => {
                let change = RecordedChange::Placed {
                    new,
                    old: None,
                    content: None,
                    is_excluded: self.is_excluded(path, &new),
                };
                self.log(&self.context(plan), path, change)
            }
            _ => self.log_written(path),
        };
        self.end_batch();
        logged
    }
}

/// Resolves the links in a path whose last component need not exist.
fn real_location(path: &Path) -> Option<WorkspacePath> {
    let in_directory = || Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?));
    to_workspace_path(&path.canonicalize().ok().or_else(in_directory)?).ok()
}
