//! The steps that write into an existing file: appends, and overwrites for the sake of the file's
//! attributes, its other hard links and the processes that have it open.
//!
//! Invariants:
//! - The temporary file is kept until the plan is finished, and an overwritten original is copied to
//!   the trash first. A full disk or a crash therefore loses neither.
//! - Bytes are only ever added at the end, so an interruption leaves a prefix of the new content.
//!   Anything else is the user's edit, and a conflict.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::MetadataExt as _;

use rustix::fs::{FlockOperation, OFlags, fcntl_lock};
use rustix::io::Errno;
use swarm_protocol::workspace::WorkspacePath;

use super::entries::trash_conflict;
use super::{CommitTarget, StepRunner};
use crate::files::apply::ApplyError;
use crate::files::apply::journal::JournalRecord;
use crate::files::apply::layout::appended_suffix;
use crate::files::apply::open_files::truncate_if_unchanged;
use crate::files::apply::problem::{ConflictCause, ConflictResolution, ProblemKind};
use crate::files::apply::steps::{AppendStep, OverwriteStep};
use crate::files::trash::roots::DiskSpace;
use crate::files::trash::{KeepError, ObsoleteFile};
use crate::files::tree::{
    COPY_BUFFER_BYTES, ConcurrentChangeError, FileStatus, as_std_path, contains_at,
    interruption_point,
};

impl<'a> StepRunner<'a> {
    pub(super) fn append(&mut self, step: &'a AppendStep) -> Result<(), ApplyError> {
        let AppendStep {
            staged,
            path,
            original,
        } = step;
        let at = ApplyError::at(path);
        let Some(addition) = self.status(staged)? else {
            return self.report_lost(path);
        };
        let before = self.status(path)?;
        // An interrupted append is in the log already.
        if let Some(old) = before.filter(|it| it.len == original.len) {
            let CommitTarget { recorder, tree, .. } = &mut self.target;
            let logged = recorder.before_append(tree, self.id, path, &old, staged);
            logged.map_err(ApplyError::UndoLog)?;
            self.begin_write(path)?;
        }
        // What another program has appended, or a task under another name, may look like the start
        // of these bytes.
        if self.has_begun_write(path) && self.append_remainder(step, before).map_err(&at)? {
            // Any further bytes are another program's.
            if before.is_some_and(|it| it.len <= original.len + addition.len) {
                self.end_write(path)?;
            }
            self.target.summary.files_written += 1;
            return Ok(());
        }
        self.rollback.is_irreversible = true;
        let suffix = appended_suffix(self.plan.key.task_index);
        let kept = self.target.tree.unused_path(path, &suffix).map_err(&at)?;
        let resolution = ConflictResolution::AppendedBytesKeptAs(self.target.layout.display(&kept));
        self.report(
            path,
            ProblemKind::Conflict(ConflictCause::ChangedLocally, resolution),
        )?;
        self.create(staged, &kept)
    }

    /// Appends the staged bytes that the file does not have yet. Returns `false` if it has others.
    fn append_remainder(
        &mut self,
        step: &'a AppendStep,
        current: Option<FileStatus>,
    ) -> io::Result<bool> {
        let original = &step.original;
        let is_intact = |it: &FileStatus| it.inode == original.inode && it.len >= original.len;
        let Some(status) = current.filter(is_intact) else {
            return Ok(false);
        };
        let mut staged = self.target.tree.open(&step.staged, OFlags::RDONLY)?;
        let mut file = self
            .target
            .tree
            .open(&step.path, OFlags::RDWR | OFlags::APPEND)?;
        let present = (status.len - original.len).min(staged.metadata()?.len());
        // Logging the step may have waited for an undo that has restored the file.
        let opened = FileStatus::from_stat(&rustix::fs::fstat(&file)?);
        if !is_intact(&opened) || !contains_at(&file, original.len, &staged, present)? {
            return Ok(false);
        }
        staged.seek(SeekFrom::Start(present))?;
        let mut written = 0;
        let result = append_counting(&mut staged, &mut file, &mut written);
        self.rollback.appends.push((step, written));
        result?;
        self.target.syncs.add(file)?;
        Ok(true)
    }

    pub(super) fn overwrite(&mut self, step: &OverwriteStep) -> Result<(), ApplyError> {
        self.rollback.is_irreversible = true;
        if self.status(&step.staged)?.is_none() {
            return self.report_lost(&step.path);
        }
        match self.try_overwrite(step)? {
            Some(cause) => self.keep_beside(&step.staged, &step.path, cause)?,
            None => self.target.summary.files_replaced += 1,
        }
        self.target.summary.files_written += 1;
        Ok(())
    }

    /// Runs or continues the step, unless there is a conflict.
    fn try_overwrite(&mut self, step: &OverwriteStep) -> Result<Option<ConflictCause>, ApplyError> {
        let OverwriteStep {
            staged,
            path,
            original,
            ..
        } = step;
        let at = ApplyError::at(path);
        let Some(status) = self.status(path)? else {
            return Ok(Some(ConflictCause::MissingLocally));
        };
        let content = self.target.tree.open(staged, OFlags::RDONLY).map_err(&at)?;
        // Size and time do not tell whether the write has begun, since a task may keep both.
        let is_resumed =
            self.has_begun_write(path) && self.has_prefix(step, &status, &content).map_err(&at)?;
        if !is_resumed {
            if !status.is_unchanged_since(&original.status) {
                return Ok(Some(ConflictCause::ChangedLocally));
            }
            let (new, old) = (
                self.new_file(staged, path),
                ObsoleteFile {
                    status,
                    ..*original
                },
            );
            let CommitTarget { recorder, tree, .. } = &mut self.target;
            let conflict = match recorder.before_overwrite(tree, self.id, new, old) {
                Err(KeepError::Change(error)) if ConcurrentChangeError::is_in(&error) => {
                    Some(ConflictCause::ChangedLocally)
                }
                kept => trash_conflict(path, kept)?,
            };
            if conflict.is_some() {
                return Ok(conflict);
            }
            self.begin_write(path)?;
        }
        let conflict = self.write_into(step, status, content).map_err(&at)?;
        if conflict.is_none() {
            self.end_write(path)?;
        }
        Ok(conflict)
    }

    fn write_into(
        &mut self,
        step: &OverwriteStep,
        status: FileStatus,
        mut staged: File,
    ) -> io::Result<Option<ConflictCause>> {
        let path = &step.path;
        let is_original = status.is_unchanged_since(&step.original.status);
        let Ok(mut file) = self.target.tree.open_for_overwrite(path, &status) else {
            return Ok(Some(ConflictCause::NotWritable));
        };
        // Otherwise two deliveries could both find it unchanged, and mix their contents. Some file
        // systems lack locks.
        let locked = fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive);
        if let Err(error @ (Errno::AGAIN | Errno::ACCESS)) = locked {
            // A file that is half written must be finished by another attempt.
            return match is_original {
                true => Ok(Some(ConflictCause::ChangedLocally)),
                false => Err(error.into()),
            };
        }
        // Copying or comparing a large file leaves time for another program to write to it.
        if !FileStatus::from_stat(&rustix::fs::fstat(&file)?).is_unchanged_since(&status) {
            return Ok(Some(ConflictCause::ChangedLocally));
        }
        if is_original {
            // Half a file may be worse than the old one, as with the patterns of an ignore file.
            let growth = staged
                .metadata()?
                .len()
                .saturating_sub(status.disk_bytes.max(status.len));
            if DiskSpace::of(as_std_path(path))?.available < growth {
                return Err(Errno::NOSPC.into());
            }
            if !truncate_if_unchanged(&file, &status, 0)? {
                return Ok(Some(ConflictCause::ChangedLocally));
            }
            interruption_point();
        } else {
            staged.seek(SeekFrom::Start(status.len))?;
        }
        append_counting(&mut staged, &mut file, &mut 0)?;
        if let Some(modified) = step.modified {
            self.target.tree.set_modified(path, modified)?;
        }
        if file.metadata()?.mode() & 0o1777 != step.mode {
            self.target.tree.set_mode(path, step.mode)?;
        }
        let _ends_with_the_descriptor = fcntl_lock(&file, FlockOperation::NonBlockingUnlock);
        self.target.syncs.add(file)?;
        Ok(None)
    }

    /// Whether the file that a step overwrites consists of the start of its new content.
    fn has_prefix(
        &mut self,
        step: &OverwriteStep,
        status: &FileStatus,
        staged: &File,
    ) -> io::Result<bool> {
        let original = &step.original.status;
        let is_same_file = (status.kind, status.inode) == (original.kind, original.inode);
        if !is_same_file || status.len > staged.metadata()?.len() {
            return Ok(false);
        }
        match self.target.tree.open(&step.path, OFlags::RDONLY) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(false),
            file => contains_at(&file?, 0, staged, status.len),
        }
    }

    fn begin_write(&mut self, path: &WorkspacePath) -> Result<(), ApplyError> {
        let record = JournalRecord::Overwriting(self.plan.key.clone(), path.clone());
        self.target.journal.record(record)
    }

    fn has_begun_write(&self, path: &WorkspacePath) -> bool {
        self.target
            .journal
            .has_begun_overwrite(&self.plan.key, path)
    }

    fn end_write(&mut self, path: &WorkspacePath) -> Result<(), ApplyError> {
        let CommitTarget { recorder, tree, .. } = &mut self.target;
        recorder
            .after_write(tree, path)
            .map_err(ApplyError::UndoLog)
    }
}

/// Like [`io::copy`], but counts the bytes written even if it fails.
fn append_counting(source: &mut File, file: &mut File, written: &mut u64) -> io::Result<()> {
    let mut buffer = vec![0; COPY_BUFFER_BYTES];
    loop {
        let len = source.read(&mut buffer)?;
        if len == 0 {
            return Ok(());
        }
        let mut rest = &buffer[..len];
        while !rest.is_empty() {
            let accepted = file.write(rest)?;
            if accepted == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            *written += accepted as u64;
            rest = &rest[accepted..];
            interruption_point();
        }
    }
}
