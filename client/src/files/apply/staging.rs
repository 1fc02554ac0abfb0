//! Temporary files that hold a task's content until it is committed.
//!
//! A temporary file is in the directory of its target, or the nearest one that exists, so that a
//! rename can move it into place. The journal knows that directory before the file is created.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read, Seek as _, Write as _};
use std::time::SystemTime;

use serde_bytes::ByteBuf;
use swarm_protocol::Hash;
use swarm_protocol::workspace::{FileTime, WorkspacePath};
use swarm_workspace::selector::STAGING_PREFIX;

use super::ApplyError;
use super::journal::{Journal, JournalRecord};
use super::steps::TaskPlan;
use super::version::FileVersion;
use crate::files::trash::UndoRecorder;
use crate::files::tree::{COPY_BUFFER_BYTES, FileStatus, FileTree, PendingSyncs};

/// The size of the smallest hole on common file systems.
const HOLE_BYTES_MIN: usize = 4096;

/// Names the temporary files of a run.
pub(super) struct StagingArea {
    /// Starts the names of this run's temporary files.
    pub(super) prefix: String,
    /// Starts at the time in nanoseconds, so that names differ from those of earlier processes.
    next_number: u128,
    buffer: Vec<u8>,
}

/// Creates the temporary files of one result.
pub(super) struct FileStager<'a> {
    pub(super) area: &'a mut StagingArea,
    pub(super) tree: &'a mut FileTree,
    pub(super) journal: &'a mut Journal,
    pub(super) recorder: &'a mut UndoRecorder,
    pub(super) syncs: &'a mut PendingSyncs,
    /// The paths that were handed out so far.
    pub(super) paths: Vec<WorkspacePath>,
}

/// Where one of the task's files or directories goes.
pub(super) struct FilePlace {
    /// The change's target, unless a conflict has diverted a directory above it.
    pub(super) path: WorkspacePath,
    /// What is there now.
    pub(super) status: Option<FileStatus>,
    /// The directory for the temporary file.
    pub(super) staging_directory: WorkspacePath,
    pub(super) has_new_parent: bool,
}

/// What a temporary file gets besides its content.
#[derive(Clone, Copy)]
pub(super) struct StagedMetadata {
    pub(super) mode: u32,
    pub(super) modified: FileTime,
    /// Whether blocks of zeros become holes.
    pub(super) is_sparse: bool,
}

/// A temporary file, hard link or symbolic link.
pub(super) struct StagedFile {
    pub(super) path: WorkspacePath,
    pub(super) status: FileStatus,
    pub(super) version: FileVersion,
}

impl StagingArea {
    pub(super) fn new(run: &str) -> Self {
        let since_epoch = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        Self {
            prefix: format!("{STAGING_PREFIX}{run}-"),
            next_number: since_epoch.as_nanos(),
            buffer: vec![0; COPY_BUFFER_BYTES],
        }
    }

    /// Removes the temporary files of killed processes, except those of unfinished plans.
    pub(super) fn remove_abandoned_files(
        &self,
        tree: &mut FileTree,
        journal: &mut Journal,
    ) -> Result<(), ApplyError> {
        let unfinished = journal.unfinished_plans();
        let plans = unfinished.iter().map(AsRef::as_ref);
        let needed: BTreeSet<_> = plans.flat_map(TaskPlan::staged_files).collect();
        let mut is_swept = needed.is_empty();
        for directory in journal.staging_directories() {
            // The user may have removed the directory since.
            let mut names = tree.list(directory).unwrap_or_default();
            names.retain(|name| name.starts_with(self.prefix.as_bytes()));
            for path in names.iter().filter_map(|name| directory.join(name).ok()) {
                is_swept &= !needed.contains(&path) && tree.remove_file(&path).is_ok();
            }
        }
        match is_swept {
            true => journal.record(JournalRecord::Swept),
            false => Ok(()),
        }
    }
}

impl FileStager<'_> {
    /// Writes all of `content` to a temporary file.
    pub(super) fn write(
        &mut self,
        place: &FilePlace,
        content: &mut dyn Read,
        metadata: StagedMetadata,
    ) -> Result<StagedFile, ApplyError> {
        let at = ApplyError::at(&place.path);
        let path = self.reserve(place)?;
        let mut file = self.tree.create(&path).map_err(&at)?;
        let mut hasher = blake3::Hasher::new();
        loop {
            let chunk = match content.read(&mut self.area.buffer) {
                Ok(0) => break,
                Ok(len) => &self.area.buffer[..len],
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(ApplyError::ReadArchive(error)),
            };
            let written = match metadata.is_sparse {
                true => write_with_holes(&mut file, hasher.count(), chunk),
                false => file.write_all(chunk),
            };
            written.map_err(&at)?;
            hasher.update(chunk);
        }
        let (len, hash) = (
            hasher.count(),
            Hash::from_bytes(*hasher.finalize().as_bytes()),
        );
        if metadata.is_sparse {
            file.set_len(len).map_err(&at)?;
        }
        self.tree
            .set_modified(&path, metadata.modified)
            .map_err(&at)?;
        self.tree.set_mode(&path, metadata.mode).map_err(&at)?;
        self.syncs.add(file).map_err(&at)?;
        self.describe(path, FileVersion::Hashed { len, hash })
    }

    pub(super) fn symlink(
        &mut self,
        place: &FilePlace,
        target: &ByteBuf,
        modified: FileTime,
    ) -> Result<StagedFile, ApplyError> {
        let path = self.reserve(place)?;
        let created = self.tree.symlink(target, &path);
        let created = created.and_then(|()| self.tree.set_modified(&path, modified));
        created.map_err(ApplyError::at(&place.path))?;
        self.describe(path, FileVersion::Symlink(target.clone()))
    }

    /// Links the local file `source`, which has this `inode`. Returns `None` if it must be copied instead.
    pub(super) fn hard_link(
        &mut self,
        place: &FilePlace,
        source: &WorkspacePath,
        inode: u64,
        version: FileVersion,
    ) -> Result<Option<StagedFile>, ApplyError> {
        let path = self.reserve(place)?;
        if self.tree.hard_link(source, &path).is_err() {
            return Ok(None);
        }
        let staged = self.describe(path, version)?;
        // A move is recognized by its inode, but some file systems give each link another number.
        if staged.status.inode != inode {
            discard(self.tree, [&staged.path]);
            return Ok(None);
        }
        Ok(Some(staged))
    }

    pub(super) fn discard_all(self) {
        discard(self.tree, &self.paths);
        // Open descriptors would keep the discarded files' disk space in use.
        self.syncs.close_deleted();
    }

    /// Chooses the path of a new temporary file.
    fn reserve(&mut self, place: &FilePlace) -> Result<WorkspacePath, ApplyError> {
        let directory = &place.staging_directory;
        let logged = self.recorder.before_staging(self.tree, directory);
        logged.map_err(ApplyError::UndoLog)?;
        if !self.journal.staging_directories().contains(directory) {
            self.journal
                .record(JournalRecord::Staging(directory.clone()))?;
        }
        self.area.next_number += 1;
        let name = format!("{}{:x}", self.area.prefix, self.area.next_number);
        let path = directory.join(name.as_bytes()).map_err(io::Error::other);
        let path = path.map_err(ApplyError::at(directory))?;
        self.paths.push(path.clone());
        Ok(path)
    }

    fn describe(
        &mut self,
        path: WorkspacePath,
        version: FileVersion,
    ) -> Result<StagedFile, ApplyError> {
        let status = self.tree.status(&path);
        let status = status.and_then(|it| it.ok_or_else(|| io::ErrorKind::NotFound.into()));
        let status = status.map_err(ApplyError::at(&path))?;
        Ok(StagedFile {
            path,
            status,
            version,
        })
    }
}

/// Removes temporary files. Any that remain are removed when the journal is next opened.
pub(super) fn discard<'a>(
    tree: &mut FileTree,
    staged: impl IntoIterator<Item = &'a WorkspacePath>,
) {
    for path in staged {
        let _ = tree.remove_file(path);
    }
}

/// Writes `chunk` to a new file, whose position is `offset`, but skips the blocks that have only zeros.
fn write_with_holes(file: &mut File, offset: u64, chunk: &[u8]) -> io::Result<()> {
    let unaligned_len = (offset.next_multiple_of(HOLE_BYTES_MIN as u64) - offset) as usize;
    let (unaligned, aligned) = chunk.split_at(unaligned_len.min(chunk.len()));
    for block in std::iter::once(unaligned).chain(aligned.chunks(HOLE_BYTES_MIN)) {
        match [0; HOLE_BYTES_MIN].starts_with(block) {
            true => file.seek_relative(block.len() as i64)?,
            false => file.write_all(block)?,
        }
    }
    Ok(())
}
