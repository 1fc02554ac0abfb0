//! Streams the change archive of a task from its workspace, without a copy on disk.

use std::collections::VecDeque;
use std::fmt;
use std::fs::File;
use std::io::{self, Cursor, Read, Seek as _, SeekFrom, Take};

use swarm_protocol::workspace::{FileChange, FileChangeKind, WorkspaceReport};

use super::WorkspaceError;
use super::root::WorkspaceRoot;
use crate::process::{FileListLimit, FileListTooLarge};

/// The bytes of a task's [change archive](swarm_protocol::workspace). They must be read before the
/// next task runs in the same workspace.
pub struct ChangeArchive {
    len: u64,
    has_changes: bool,
    header: Cursor<Vec<u8>>,
    root: WorkspaceRoot,
    /// The changes whose content has not been opened yet.
    pending: VecDeque<FileChange>,
    current: Option<Take<File>>,
}

impl ChangeArchive {
    pub(in crate::process) fn new(
        report: WorkspaceReport,
        root: WorkspaceRoot,
    ) -> Result<Self, WorkspaceError> {
        let header = report.encode_header().ok_or(FileListTooLarge {
            limit: FileListLimit::LARGEST,
        })?;
        let has_changes = !report.changes.is_empty() || !report.violations.is_empty();
        let mut pending = VecDeque::from(report.changes);
        pending.retain(|change| change.content_len() > 0);
        let lengths = pending.iter().map(FileChange::content_len);
        Ok(Self {
            len: lengths.fold(header.len() as u64, u64::saturating_add),
            has_changes,
            header: Cursor::new(header),
            root,
            pending,
            current: None,
        })
    }

    /// The size of the whole archive, in bytes.
    pub const fn total_len(&self) -> u64 {
        self.len
    }

    /// The whole archive, if it reports neither a change nor a violation.
    pub fn access_log_only(&self) -> Option<&[u8]> {
        (!self.has_changes).then(|| self.header.get_ref().as_slice())
    }

    fn open_content(&mut self, change: &FileChange) -> io::Result<Take<File>> {
        let mut file = self.root.open_file(&change.path)?;
        if let FileChangeKind::Append { len } = change.kind {
            let offset = i64::try_from(len).map_err(io::Error::other)?;
            file.seek(SeekFrom::End(-offset))?;
        }
        Ok(file.take(change.content_len()))
    }
}

impl Read for ChangeArchive {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.header.read(buffer)?;
        if read > 0 || buffer.is_empty() {
            return Ok(read);
        }
        let mut content = match self.current.take().filter(|rest| rest.limit() > 0) {
            Some(content) => content,
            None => match self.pending.pop_front() {
                Some(change) => self.open_content(&change)?,
                None => return Ok(0),
            },
        };
        let read = content.read(buffer);
        self.current = Some(content);
        match read? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            read => Ok(read),
        }
    }
}

impl fmt::Debug for ChangeArchive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChangeArchive")
            .field("len", &self.len)
            .finish_non_exhaustive()
    }
}
