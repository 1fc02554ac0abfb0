//! The temporary directory of one task, with the files that receive its output.
//!
//! The tasks of a persistent worker use one in turn, because creating and deleting its files costs a
//! tenth of a small command.
//!
//! Invariant: a task's files are used again only if nothing can still read its output from them.

use std::fs::File;
use std::io::{self, Seek as _};
use std::path::Path;
use std::sync::Arc;

use super::create_capture_files;
use crate::scratch::ScratchDir;

pub(super) struct CaptureDirectory {
    /// Standard output and standard error.
    pub(super) files: [Arc<File>; 2],
    directory: ScratchDir,
}

impl CaptureDirectory {
    pub(super) fn create_in(scratch: &Path) -> io::Result<Self> {
        let directory = ScratchDir::new("command-", scratch)?;
        Ok(Self {
            files: create_capture_files(directory.path())?,
            directory,
        })
    }

    pub(super) fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Makes the files like new ones, also in their modification time. Returns `None` if they are in use.
    pub(super) fn reset(mut self) -> Option<Self> {
        for file in &mut self.files {
            let file = Arc::get_mut(file)?;
            file.set_len(0).and_then(|()| file.rewind()).ok()?;
        }
        Some(self)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn files_are_emptied_unless_they_have_a_reader() {
        let scratch = tempfile::tempdir().unwrap();
        let capture = CaptureDirectory::create_in(scratch.path()).unwrap();
        (&*capture.files[1]).write_all(b"output").unwrap();
        let capture = capture.reset().unwrap();
        assert_eq!(capture.files[1].metadata().unwrap().len(), 0);

        let reader = Arc::clone(&capture.files[1]);
        (&*reader).write_all(b"output").unwrap();
        assert!(capture.reset().is_none());
        assert_eq!(reader.metadata().unwrap().len(), 6);
    }
}
