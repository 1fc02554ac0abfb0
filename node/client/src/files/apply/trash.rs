//! Keeps originals whose content was never sent when a task replaces or removes them.
//!
//! Each run has its own directory, in which a file has its former absolute path.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rustix::fs::{CWD, OFlags};
use rustix::io::Errno;
use swarm_protocol::workspace::WorkspacePath;

use super::interruption_point;
use super::layout::{as_std_path, with_suffix};
use crate::files::tree::{FileStatus, FileTree, LocalFileKind};

/// How long a run's trash directory is kept after its last use.
const TRASH_RETENTION: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// Starts the name of each run's directory. Nothing else expires.
const DIRECTORY_PREFIX: &str = "run-";

pub(super) struct Trash {
    directory: PathBuf,
}

impl Trash {
    pub(super) fn new(parent: &Path, run: &str) -> Self {
        let directory = parent.join(format!("{DIRECTORY_PREFIX}{run}"));
        Self { directory }
    }

    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Moves a file or symbolic link to the trash. After an error, it is still in place.
    pub(super) fn store(
        &self,
        tree: &mut FileTree,
        path: &WorkspacePath,
        status: &FileStatus,
    ) -> io::Result<()> {
        let destination = self.prepare(path)?;
        interruption_point();
        let (parent, name) = tree.resolve(path)?;
        match rustix::fs::renameat(parent, name, CWD, &destination) {
            Err(Errno::XDEV) => {}
            result => return Ok(result?),
        }
        copy_durably(tree, path, status, &destination)?;
        if !tree
            .status(path)?
            .is_some_and(|now| now.is_unchanged_since(status))
        {
            return Err(io::Error::other("it changed while it was being copied"));
        }
        tree.remove_file(path)
    }

    /// Copies a file to the trash, and waits until the copy is on disk.
    pub(super) fn store_copy(
        &self,
        tree: &mut FileTree,
        path: &WorkspacePath,
        status: &FileStatus,
    ) -> io::Result<()> {
        copy_durably(tree, path, status, &self.prepare(path)?)
    }

    /// Chooses the place of a file in the trash, and creates its directory.
    fn prepare(&self, path: &WorkspacePath) -> io::Result<PathBuf> {
        let destination = self.unused_path(path)?;
        let directory = destination.parent().unwrap_or(&self.directory);
        let mut builder = DirBuilder::new();
        builder.recursive(true).mode(0o700).create(directory)?;
        File::open(&self.directory)?.set_modified(SystemTime::now())?;
        Ok(destination)
    }

    fn unused_path(&self, path: &WorkspacePath) -> io::Result<PathBuf> {
        let mut candidate = path.clone();
        let mut number = 1_u64;
        loop {
            let relative = as_std_path(&candidate).components().skip(1);
            let destination = self.directory.join(relative.collect::<PathBuf>());
            match fs::symlink_metadata(&destination) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(destination),
                Err(error) => return Err(error),
                Ok(_) => {}
            }
            number += 1;
            candidate = with_suffix(path, &format!(".{number}"))?;
        }
    }
}

fn copy_durably(
    tree: &mut FileTree,
    path: &WorkspacePath,
    status: &FileStatus,
    destination: &Path,
) -> io::Result<()> {
    if let Err(error) = copy(tree, path, status, destination) {
        let _ = fs::remove_file(destination);
        return Err(error);
    }
    File::open(destination.parent().unwrap_or(destination))?.sync_all()
}

fn copy(
    tree: &mut FileTree,
    path: &WorkspacePath,
    status: &FileStatus,
    destination: &Path,
) -> io::Result<()> {
    if status.kind == LocalFileKind::Symlink {
        return Ok(rustix::fs::symlink(tree.read_link(path)?, destination)?);
    }
    let mut original = tree.open(path, OFlags::RDONLY)?;
    let metadata = original.metadata()?;
    let mut copy = File::create_new(destination)?;
    io::copy(&mut original, &mut copy)?;
    copy.set_permissions(metadata.permissions())?;
    copy.set_modified(metadata.modified()?)?;
    copy.sync_all()
}

/// Removes the directories in `parent` that were last used more than [`TRASH_RETENTION`] ago.
/// Failures are ignored, since the next run tries again.
pub(super) fn remove_expired(parent: &Path) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let modified = entry.metadata().and_then(|metadata| metadata.modified());
        let age = modified.ok().and_then(|time| time.elapsed().ok());
        let name = entry.file_name();
        if name.to_string_lossy().starts_with(DIRECTORY_PREFIX) && age > Some(TRASH_RETENTION) {
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}
