//! Downloads the submitted files that a result renames or appends to, for a destination that does
//! not have them.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use swarm_protocol::workspace::{EntryKind, WorkspacePath};
use swarm_protocol::{CapturedOutputContent, Hash};
use tempfile::TempDir;

use super::WorkspaceJob;
use crate::follow::{ResultDownloader, TaskResultReader};
use crate::frontend::Frontend;

/// Temporary local copies of submitted files, which last until [`Self::clear`].
pub(super) struct OriginalFileCache {
    frontend: Arc<dyn Frontend>,
    downloader: Arc<ResultDownloader>,
    /// Where the temporary directory is created. The files may be too large for `/tmp`.
    parent: PathBuf,
    directory: Option<TempDir>,
    copies: BTreeMap<Hash, PathBuf>,
    /// Whether the swarm has released the job's inputs. Small and cached ones may remain.
    are_released: bool,
}

impl OriginalFileCache {
    pub(super) const fn new(
        frontend: Arc<dyn Frontend>,
        downloader: Arc<ResultDownloader>,
        parent: PathBuf,
        are_released: bool,
    ) -> Self {
        Self {
            frontend,
            downloader,
            parent,
            directory: None,
            copies: BTreeMap::new(),
            are_released,
        }
    }

    /// Downloads the files that the task at `position` was sent at the given paths. Blocks.
    pub(super) fn fetch(
        &mut self,
        job: &WorkspaceJob,
        position: usize,
        files: Vec<(WorkspacePath, Hash)>,
    ) -> io::Result<BTreeMap<Hash, PathBuf>> {
        let mut copies = BTreeMap::new();
        for (path, hash) in files {
            let entry = job.manifest.entry(job.task(position), &path);
            if let Some(&EntryKind::File { len, .. }) = entry.map(|entry| &entry.kind) {
                let copy = self
                    .download(hash, len)
                    .map_err(|error| match self.are_released {
                        true => io::Error::other(format!(
                            "the job's inputs were released to free disk space: {error}"
                        )),
                        false => error,
                    });
                copies.insert(hash, copy?);
            }
        }
        Ok(copies)
    }

    /// Removes the copies.
    pub(super) fn clear(&mut self) {
        for path in std::mem::take(&mut self.copies).into_values() {
            let _removed_with_the_directory = std::fs::remove_file(path);
        }
    }

    fn download(&mut self, hash: Hash, len: u64) -> io::Result<PathBuf> {
        if let Some(path) = self.copies.get(&hash) {
            return Ok(path.clone());
        }
        let directory = match &self.directory {
            Some(directory) => directory,
            None => self.directory.insert(
                self.frontend
                    .create_temporary_directory("originals-", Some(&self.parent))?,
            ),
        };
        let path = directory.path().join(hash.to_hex());
        let content = CapturedOutputContent::Blob { hash, len };
        let mut reader =
            TaskResultReader::new(Arc::clone(&self.downloader), content, Arc::default());
        io::copy(&mut reader, &mut File::create(&path)?)?;
        self.copies.insert(hash, path.clone());
        Ok(path)
    }
}
