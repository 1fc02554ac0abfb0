//! Reads from the change archives of an earlier stage what its tasks have used and written.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Cursor, Read};

use swarm_protocol::lattice::RecordedOutcomes;
use swarm_protocol::workspace::{FileChangeKind, WorkspacePath, WorkspaceReport};
use swarm_protocol::{BlobRef, CapturedOutputContent, Hash};
use swarm_store::{BlobStore, VerifiedBlobReader};

use super::comparison::TaskFootprint;
use crate::handle::reuse::tasks::StageTasks;

/// Reads a blob from its start, and verifies each chunk group.
struct BlobStream {
    blob: VerifiedBlobReader,
    next_group: u32,
    group: Cursor<Vec<u8>>,
}

/// Returns the footprint of each successful task, and adds the paths that any task has changed to
/// `outputs`. Skips the archives that are not on this node. Blocks.
pub(super) fn read_footprints(
    blobs: &BlobStore,
    tasks: &StageTasks,
    outputs: &mut BTreeSet<WorkspacePath>,
) -> BTreeMap<u32, TaskFootprint> {
    let mut read = |recorded| {
        let mut archive = open_archive(blobs, recorded)?;
        let report = WorkspaceReport::read_header(&mut archive).ok()?;
        outputs.extend(report.changes.iter().map(|change| change.path.clone()));
        Some((report, archive))
    };
    for failure in &tasks.failures {
        read(failure);
    }

    let mut footprints = BTreeMap::new();
    for (range, state) in tasks.results.states() {
        let opened = state.results().and_then(&mut read);
        if let Some(footprint) =
            opened.and_then(|(report, archive)| read_footprint(report, archive))
        {
            footprints.extend(range.indexes().map(|task| (task, footprint.clone())));
        }
    }
    footprints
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

/// `contents` is the rest of the archive.
fn read_footprint(report: WorkspaceReport, mut contents: impl Read) -> Option<TaskFootprint> {
    let (mut usage, mut written) = (report.usage?, Vec::new());
    for change in report.changes {
        let mut hasher = blake3::Hasher::new();
        hasher
            .update_reader(contents.by_ref().take(change.content_len()))
            .ok()?;
        match change.kind {
            FileChangeKind::Write { len, .. } => {
                let hash = Hash::from_bytes(*hasher.finalize().as_bytes());
                written.push((change.path, BlobRef { hash, len }));
            }
            // These changes are relative to the file that was there.
            FileChangeKind::Append { .. } | FileChangeKind::Metadata | FileChangeKind::Remove => {
                usage.opened.insert(change.path);
            }
            FileChangeKind::Link { source } | FileChangeKind::MovedCache { source } => {
                _ = usage.opened.insert(source)
            }
            FileChangeKind::CreateDirectory | FileChangeKind::Symlink { .. } => {}
        }
    }
    Some(TaskFootprint { usage, written })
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
