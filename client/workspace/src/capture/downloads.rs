//! Shows downloaded files to tasks as if they were in the working directory.
//!
//! The files stay in the user's cache, but what a task writes beside one is an ordinary result. It
//! therefore arrives in the working directory, and never in the cache.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use swarm_protocol::BlobRef;
use swarm_protocol::workspace::{
    DirectoryListing, EntryKind, FileContent, FileTime, WorkspaceEntry, WorkspacePath,
};

use super::{CapturedBlob, CapturedBlobSource, CapturedWorkspace};

/// A directory that exists only in a task's workspace, to hold a download. It is partial because
/// the server has more files in it, and its time tells it from the directories of the user.
const DOWNLOAD_DIRECTORY: WorkspaceEntry = WorkspaceEntry {
    kind: EntryKind::Directory(DirectoryListing::Partial),
    mode: 0o755,
    modified: FileTime {
        seconds: 0,
        nanoseconds: 1,
    },
    status: None,
};

/// A file in the user's cache, and the tasks that get it.
#[derive(Clone, Debug)]
pub struct DownloadedFile {
    pub blob: BlobRef,
    pub file: PathBuf,
    /// Indices into [`CapturedWorkspace::tasks`].
    pub tasks: BTreeSet<usize>,
}

/// Why a download cannot appear in the working directory.
#[derive(Debug, thiserror::Error)]
pub enum DownloadPlacementError {
    #[error("`{0}` is not a valid path for a download")]
    InvalidPath(String),
    #[error("tasks cannot get the download `{download}`, because `{obstacle}` is in the way")]
    Obstructed { download: String, obstacle: String },
    #[error("tasks cannot get downloads in a shared directory, which they use in place")]
    SharedDirectory,
}

impl DownloadPlacementError {
    /// What the user can do about it.
    pub fn hint(&self) -> Option<String> {
        let is_local_cause = !matches!(self, Self::InvalidPath(_));
        is_local_cause.then(|| "run the command in another directory".to_owned())
    }
}

impl CapturedWorkspace {
    /// Adds files by their paths relative to the working directory. Each hides a local file with
    /// the same path.
    ///
    /// # Errors
    ///
    /// If a path is invalid, or leads through something that is not a directory.
    pub fn add_downloads(
        &mut self,
        downloads: BTreeMap<String, DownloadedFile>,
    ) -> Result<(), DownloadPlacementError> {
        let mut known_blobs: BTreeSet<_> = self.blobs.iter().map(|blob| blob.hash).collect();
        for (relative, download) in downloads {
            let BlobRef { hash, len } = download.blob;
            let path = self.download_path(&relative)?;
            let entry = WorkspaceEntry {
                kind: EntryKind::File {
                    len,
                    content: FileContent::Sent(hash),
                },
                mode: 0o666 & !self.manifest.umask,
                modified: FileTime {
                    seconds: download.file.metadata().map_or(0, |it| it.mtime()),
                    nanoseconds: DOWNLOAD_DIRECTORY.modified.nanoseconds,
                },
                status: None,
            };
            for task_index in download.tasks {
                self.add_to_task(task_index, &path, entry.clone())?;
            }
            self.sent_paths.insert(path, len);
            if known_blobs.insert(hash) {
                let source = CapturedBlobSource::File(download.file);
                self.blobs.push(CapturedBlob { hash, len, source });
            }
        }
        Ok(())
    }

    fn download_path(&self, relative: &str) -> Result<WorkspacePath, DownloadPlacementError> {
        let start = self.manifest.working_directory.clone();
        let path = relative
            .split('/')
            .try_fold(start, |path, name| path.join(name.as_bytes()));
        let path = path.map_err(|_| DownloadPlacementError::InvalidPath(relative.to_owned()))?;
        let mut shares = self
            .shared_directories
            .iter()
            .filter_map(|it| WorkspacePath::new(it.as_os_str().as_encoded_bytes()).ok());
        if shares.any(|share| path.starts_with(&share)) {
            return Err(DownloadPlacementError::SharedDirectory);
        }
        Ok(path)
    }

    fn add_to_task(
        &mut self,
        task_index: usize,
        path: &WorkspacePath,
        file: WorkspaceEntry,
    ) -> Result<(), DownloadPlacementError> {
        let (manifest, task) = (&self.manifest, &mut self.tasks[task_index]);
        let working_directory = &manifest.working_directory;
        for step in path.ancestors().take_while(|it| it != working_directory) {
            let is_parent = step != *path;
            match manifest.entry(task, &step) {
                Some(existing) if existing.is_directory() != is_parent => {
                    return Err(DownloadPlacementError::Obstructed {
                        download: path.display_from(working_directory),
                        obstacle: step.display_from(working_directory),
                    });
                }
                None if is_parent => _ = task.entries.insert(step, DOWNLOAD_DIRECTORY),
                _ => {}
            }
        }
        task.entries.insert(path.clone(), file);
        task.items.insert(path.clone());
        Ok(())
    }
}

/// Whether an entry is a directory that the user's machine is not expected to have.
pub fn is_download_directory(entry: &WorkspaceEntry) -> bool {
    *entry == DOWNLOAD_DIRECTORY
}

/// Whether an entry is a downloaded file, which has no local original. The fraction of its time tells.
pub const fn is_downloaded_file(entry: &WorkspaceEntry) -> bool {
    entry.modified.nanoseconds == DOWNLOAD_DIRECTORY.modified.nanoseconds
}
