//! Makes a file that the client writes during a run, such as the job log, a part of what an undo reverses.
//!
//! If the client is killed, the file's last state is unknown, so an undo keeps it and names it. Its original then needs
//! `swarm undo --force`.

use std::io::{self, Seek as _, SeekFrom};
use std::path::Path;

use rustix::fs::OFlags;
use swarm_protocol::Hash;
use swarm_protocol::workspace::WorkspacePath;

use super::{ApplyError, ChangeApplier};
use crate::files::trash::{KeepError, NewFile, ObsoleteFile, TaskResultId};
use crate::files::tree::{FileStatus, FileTree, LocalFileKind, to_workspace_path};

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
        let tree = &mut FileTree::default();
        let status = tree.status(&path).map_err(ApplyError::at(&path))?;
        if status.is_some_and(|it| it.kind != LocalFileKind::Regular) {
            return Ok(None);
        }
        self.recorder.begin_batch();
        let logged = self.log_output(tree, &path, status, appends);
        self.recorder.end_batch();
        logged.map_err(ApplyError::at(&path))?;
        let offset = status.filter(|_| appends).map_or(0, |it| it.len);
        Ok(Some(ClientOutputFile { path, offset }))
    }

    fn log_output(
        &mut self,
        tree: &mut FileTree,
        path: &WorkspacePath,
        status: Option<FileStatus>,
        appends: bool,
    ) -> io::Result<()> {
        let task = TaskResultId::of(path);
        // No content is staged, so an undo can compare the file only with its last logged state.
        let staged = &self.recorder.temporary_path(path, "output")?;
        let old = match status {
            Some(status) if appends => status,
            Some(status) => {
                let is_only_copy = status.len > 0;
                let old = ObsoleteFile {
                    status,
                    is_only_copy,
                };
                return self
                    .recorder
                    .keep_snapshot(tree, task, path, old)
                    .map_err(KeepError::into_io);
            }
            // By way of the temporary file, the log has its status before it appears at the path.
            None => {
                let directory = path.parent().unwrap_or_else(WorkspacePath::root);
                self.recorder.before_staging(tree, &directory)?;
                let file = tree.open_or_create(staged)?;
                let content = Some(Hash::of(b""));
                let created = self.recorder.create(
                    tree,
                    task,
                    NewFile {
                        staged,
                        path,
                        content,
                    },
                );
                created.inspect_err(|_| drop(tree.remove_file(staged)))?;
                FileStatus::from_stat(&rustix::fs::fstat(file)?)
            }
        };
        self.recorder.before_append(tree, task, path, &old, staged)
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
        let tree = &mut FileTree::default();
        let (path, at) = (&file.path, ApplyError::at(&file.path));
        let status = tree.status(path).map_err(&at)?;
        if status.is_none_or(|it| it.kind != LocalFileKind::Regular)
            || hash_from(tree, path, file.offset).map_err(&at)? != content
        {
            return Ok(());
        }
        self.recorder.begin_batch();
        let logged = self.recorder.after_write(tree, path);
        self.recorder.end_batch();
        logged.map_err(ApplyError::UndoLog)
    }
}

fn hash_from(tree: &mut FileTree, path: &WorkspacePath, offset: u64) -> io::Result<Hash> {
    let mut file = tree.open(path, OFlags::RDONLY)?;
    file.seek(SeekFrom::Start(offset))?;
    let hash = blake3::Hasher::new().update_reader(file)?.finalize();
    Ok(Hash::from_bytes(*hash.as_bytes()))
}

/// Resolves the links in a path whose last component need not exist.
fn real_location(path: &Path) -> Option<WorkspacePath> {
    let in_directory = || Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?));
    to_workspace_path(&path.canonicalize().ok().or_else(in_directory)?).ok()
}
