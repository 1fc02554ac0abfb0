//! Reads from the change archives of an earlier stage what its tasks have used and written.

use std::collections::BTreeMap;
use std::io::{self, Cursor, Read};

use swarm_protocol::lattice::RecordedOutcomes;
use swarm_protocol::workspace::{
    AccessKinds, DirectoryListing, EntryKind, FileChangeKind, FileContent, SoftwareHistory,
    SoftwareVerdict, WorkspaceEntry, WorkspacePath, WorkspaceReport,
};
use swarm_protocol::{CapturedOutputContent, Hash};
use swarm_store::{BlobStore, VerifiedBlobReader};

use super::comparison::{TaskFootprint, TaskOutputs};
use crate::handle::reuse::tasks::StageTasks;

/// Reads a blob from its start, and verifies each chunk group.
struct BlobStream {
    blob: VerifiedBlobReader,
    next_group: u32,
    group: Cursor<Vec<u8>>,
}

/// Returns the footprint of each successful task that has an access log, and the outputs of all tasks.
/// Skips the archives that are not on this node. `software` has the new and the earlier job's history. Blocks.
pub(super) fn read_footprints(
    blobs: &BlobStore,
    tasks: &StageTasks,
    software: Option<(&SoftwareHistory, &SoftwareHistory)>,
) -> (BTreeMap<u32, TaskFootprint>, TaskOutputs) {
    let mut outputs = TaskOutputs::new();
    let mut read = |recorded| {
        let footprint = read_footprint(open_archive(blobs, recorded)?, software)?;
        outputs.extend(footprint.outputs.clone());
        Some(footprint)
    };
    for failure in &tasks.failures {
        read(failure);
    }

    let mut footprints = BTreeMap::new();
    for (range, state) in tasks.results.states() {
        if let Some(footprint) = state.results().and_then(&mut read) {
            footprints.extend(range.indexes().map(|task| (task, footprint.clone())));
        }
    }
    (footprints, outputs)
}

fn open_archive<'a>(
    blobs: &BlobStore,
    recorded: &'a RecordedOutcomes,
) -> Option<Box<dyn Read + 'a>> {
    Some(match recorded.outcome().changes.as_deref()? {
        CapturedOutputContent::Inline(archive) => Box::new(archive.as_slice()),
        CapturedOutputContent::Blob { hash, .. } => Box::new(BlobStream {
            blob: blobs.source(*hash).ok()?,
            next_group: 0,
            group: Cursor::default(),
        }),
    })
}

fn read_footprint(
    mut archive: impl Read,
    software: Option<(&SoftwareHistory, &SoftwareHistory)>,
) -> Option<TaskFootprint> {
    let report = WorkspaceReport::read_header(&mut archive).ok()?;
    let log = report.accesses?;
    let software = match software.zip(log.software) {
        Some(((new, earlier), used)) => new.compare(earlier, &used),
        None => SoftwareVerdict::Unknown,
    };
    let mut accesses = log.paths;
    let mut outputs = TaskOutputs::new();
    for change in report.changes {
        let mut hasher = blake3::Hasher::new();
        hasher
            .update_reader(archive.by_ref().take(change.content_len()))
            .ok()?;
        // The log lacks the paths that were changed through another name.
        let mut add =
            |path: &WorkspacePath, kinds| *accesses.entry(path.clone()).or_default() |= kinds;
        let left = match change.kind {
            FileChangeKind::Write { len, .. } => {
                let content = FileContent::Sent(Hash::from_bytes(*hasher.finalize().as_bytes()));
                Some(EntryKind::File { len, content })
            }
            FileChangeKind::CreateDirectory => {
                Some(EntryKind::Directory(DirectoryListing::Complete))
            }
            FileChangeKind::Symlink { target } => Some(EntryKind::Symlink(target)),
            // These changes are relative to what was there.
            FileChangeKind::Append { .. } | FileChangeKind::Metadata => {
                add(&change.path, AccessKinds::READ);
                None
            }
            FileChangeKind::Remove => {
                add(&change.path, AccessKinds::MOVED);
                None
            }
            FileChangeKind::Link { source } | FileChangeKind::MovedCache { source } => {
                add(&source, AccessKinds::READ);
                None
            }
        };
        let kinds = accesses.entry(change.path.clone()).or_default();
        if kinds.is_empty() {
            *kinds = AccessKinds::INSPECTED | AccessKinds::WRITTEN;
        }
        let (mode, modified) = (change.mode, change.modified);
        outputs.insert(
            change.path,
            left.map(|kind| WorkspaceEntry {
                kind,
                mode,
                modified,
                status: None,
            }),
        );
    }
    Some(TaskFootprint {
        accesses,
        outputs,
        software,
    })
}

impl Read for BlobStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let is_exhausted = self.group.position() == self.group.get_ref().len() as u64;
        if is_exhausted && self.next_group < self.blob.group_count() {
            self.group = Cursor::new(self.blob.read(self.next_group).map_err(io::Error::other)?);
            self.next_group += 1;
        }
        self.group.read(buffer)
    }
}
