//! Reads the [packed outputs](swarm_protocol::output_packs) of upstream tasks.
//!
//! Invariants:
//! - A packed file that a stage needs becomes a local blob, so it is staged like any other input.
//! - A pack is guarded only while it is unpacked, so that the inputs need not fit on the disk twice.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read as _};
use std::sync::Arc;

use swarm_executor::CaptureFileRegion;
use swarm_protocol::output_packs::{
    LocatedOutputFile, PACK_LIST_BYTES_MAX, PackPosition, locate_outputs,
};
use swarm_protocol::{Hash, NodeId, Outcome, OutputFile};
use swarm_store::{BlobError, BlobStore};

use super::fetching::RequiredBlobs;
use super::{StagePrepareError, StagePreparer};
use crate::blobs::BlobSources;
use crate::blocking::blocking;

/// Files up to this size are read into memory, and stored in batches that share their syncs.
const BATCHED_FILE_BYTES_MAX: u64 = 64 << 10;
/// Limits a batch to 64 MiB.
const BATCH_FILES_MAX: usize = 1024;

/// The blobs that inputs need, some of which must first be taken out of packs.
#[derive(Default)]
pub(super) struct RequiredInputs {
    pub(super) blobs: RequiredBlobs,
    packs: BTreeMap<Hash, RequiredPack>,
    /// The files of all `packs`.
    packed_files: BTreeSet<Hash>,
}

struct RequiredPack {
    len: u64,
    holders: Vec<NodeId>,
    /// The required files, with their offsets.
    files: Vec<(u64, OutputFile)>,
}

impl RequiredInputs {
    pub(super) fn add_output(&mut self, output: &LocatedOutputFile, holders: &[NodeId]) {
        self.blobs.add(output.file.hash, holders);
        if let Some(PackPosition { pack, offset }) = output.position
            && self.packed_files.insert(output.file.hash)
        {
            let required = self.packs.entry(pack.hash).or_insert_with(|| RequiredPack {
                len: pack.len,
                holders: holders.to_vec(),
                files: Vec::new(),
            });
            required.files.push((offset, output.file.clone()));
        }
    }

    /// The disk space that unpacking takes.
    fn unpacking_bytes(&self) -> u64 {
        let largest_pack = self.packs.values().map(|it| it.len).max().unwrap_or(0);
        let files = self.packs.values().flat_map(|it| &it.files);
        files.fold(largest_pack, |sum, (_, file)| sum.saturating_add(file.len))
    }
}

impl StagePreparer {
    /// All output files of an upstream task.
    pub(super) async fn list_outputs(
        &self,
        outcome: &Outcome,
        holders: &[NodeId],
        sources: &BlobSources,
    ) -> Result<Vec<LocatedOutputFile>, StagePrepareError> {
        let mut packs = Vec::new();
        if let Some(list) = outcome.pack_list() {
            self.fetch_from_holders(list, holders, sources).await?;
            packs = self
                .fetch_decoded(list, PACK_LIST_BYTES_MAX, sources)
                .await?;
        }
        Ok(locate_outputs(outcome.outputs.iter().cloned(), packs))
    }

    /// Fetches, unpacks and verifies inputs.
    pub(super) async fn fetch_inputs(
        &self,
        required: RequiredInputs,
        sources: &BlobSources,
    ) -> Result<(), StagePrepareError> {
        if !required.packs.is_empty() {
            // No node can be asked for the size of a packed file, so a lack of space would later
            // seem temporary.
            let fits = self.blobs.check_capacity(required.unpacking_bytes());
            fits.map_err(BlobError::from)?;
            self.blobs.extend_guard(required.packed_files);
        }
        for (
            hash,
            RequiredPack {
                holders, mut files, ..
            },
        ) in required.packs
        {
            let blobs = self.blobs.clone();
            let missing = blocking(move || {
                files.retain(|(_, file)| blobs.verify_cached(file.hash).is_err());
                files
            })
            .await;
            if missing.is_empty() {
                continue;
            }
            let pack_guard = self.blobs.guard([hash]);
            let preparer = self.with_guard(&pack_guard);
            preparer.fetch_from_holders(hash, &holders, sources).await?;
            let blobs = self.blobs.clone();
            blocking(move || unpack(&blobs, hash, missing)).await?;
        }
        self.fetch_verified(required.blobs, sources).await
    }

    async fn fetch_from_holders(
        &self,
        hash: Hash,
        holders: &[NodeId],
        sources: &BlobSources,
    ) -> Result<(), StagePrepareError> {
        let mut required = RequiredBlobs::default();
        required.add(hash, holders);
        self.fetch_verified(required, sources).await
    }
}

/// Stores some files of a local pack as blobs.
fn unpack(
    blobs: &BlobStore,
    pack: Hash,
    files: Vec<(u64, OutputFile)>,
) -> Result<(), StagePrepareError> {
    let path = blobs.path(pack);
    let opened = Arc::new(blobs.open_with_len(pack)?.0);
    let content = |(offset, file): &(u64, OutputFile)| CaptureFileRegion {
        file: Arc::clone(&opened),
        offset: *offset,
        len: file.len,
    };
    let check = |(_, file): &(u64, OutputFile), stored: Hash| match stored == file.hash {
        true => Ok(()),
        false => Err(StagePrepareError::PackMismatch(file.path.to_string())),
    };
    let (small, large): (Vec<_>, Vec<_>) = files
        .into_iter()
        .partition(|(_, file)| file.len <= BATCHED_FILE_BYTES_MAX);
    for batch in small.chunks(BATCH_FILES_MAX) {
        let read = |file| {
            let mut bytes = Vec::new();
            content(file).read_to_end(&mut bytes).map(|_| bytes)
        };
        let contents: io::Result<Vec<_>> = batch.iter().map(read).collect();
        let contents = contents.map_err(|source| BlobError::Io {
            operation: "read",
            path: path.clone(),
            source,
        })?;
        let stored = blobs.put_all(contents.iter().map(Vec::as_slice))?;
        let mut pairs = batch.iter().zip(stored);
        pairs.try_for_each(|(file, stored)| check(file, stored))?;
    }
    large
        .iter()
        .try_for_each(|file| check(file, blobs.put_from(content(file), &path)?.0))
}
