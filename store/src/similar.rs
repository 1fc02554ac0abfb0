//! Finds the stored blobs that resemble one which is being downloaded, and copies the chunk groups
//! that they have in common.
//!
//! Invariant: a copied group is verified like a received one, so a wrong guess costs only time.
//!
//! A hint from the client about a path's previous hash would not do: a node may have any earlier
//! version, and results need this too.
//!
//! See also: `swarm_transfer` has the algorithms.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use bao_tree::io::sync::ReadAt;
use parking_lot::Mutex;
use swarm_protocol::Hash;
use swarm_transfer::{BlobOutline, BlobSketch, GROUP_BYTES, GroupSearch, SKETCHED_BYTES_MIN};

use crate::blobs::{BlobError, BlobStore};
use crate::partial::PartialBlob;
use crate::tree::{self, Outboard};

/// Maximum number of features in the index, which then takes about 5 MB.
const FEATURES_MAX: usize = 100_000;
/// How many of the most recently used blobs are indexed after a start. Each costs three reads.
const INDEXED_AT_START_MAX: usize = 2048;

/// The latest blob with each feature. Blobs that have been removed stay until they are replaced.
#[derive(Debug, Default)]
pub(crate) struct SimilarityIndex(Mutex<HashMap<u64, Hash>>);

/// A stored blob, as if one of its ranges were a group of another blob.
struct ShiftedBase<'a> {
    file: &'a File,
    /// Where the group starts in the file, and in the other blob.
    offsets: (u64, u64),
}

/// Why the search of a base has ended early.
enum SearchInterruption {
    /// The search was cancelled, or its base cannot be read. The rest is downloaded.
    Abandoned,
    Store(BlobError),
}

impl BlobStore {
    /// The sketch of a stored blob, unless it is too small for one.
    pub fn sketch(&self, hash: Hash) -> Option<BlobSketch> {
        let (file, len) = self.open_with_len(hash).ok()?;
        (len >= SKETCHED_BYTES_MIN).then(|| BlobSketch::read(file).ok())?
    }

    /// The encoded [`BlobOutline`] of a stored blob.
    pub fn outline(&self, hash: Hash) -> Result<Vec<u8>, BlobError> {
        let (file, len) = self.open_with_len(hash)?;
        let tree = self.load_tree(hash, &file, len)?;
        BlobOutline::encode(tree.data, file, len)
            .map_err(|error| self.io_failure("read", &self.path(hash), error))
    }

    /// Whether [`Self::find_similar`] could find anything.
    pub fn has_sketches(&self) -> bool {
        !self.similarity_index().0.lock().is_empty()
    }

    /// The stored blobs that share a feature with a sketch, most promising first.
    pub fn find_similar(&self, sketch: BlobSketch) -> Vec<Hash> {
        let mut similar = Vec::new();
        for feature in sketch.features() {
            let found = self.similarity_index().0.lock().get(&feature).copied();
            similar.extend(found.filter(|it| !similar.contains(it) && self.contains(*it)));
        }
        similar
    }

    /// Lets [`Self::find_similar`] find the blobs that were stored before the store was opened.
    pub fn index_earlier_blobs(&self) -> Result<(), BlobError> {
        let mut stored = self.list()?;
        stored.retain(|blob| blob.len >= SKETCHED_BYTES_MIN);
        stored.sort_by_key(|blob| Reverse(blob.claimed));
        stored.truncate(INDEXED_AT_START_MAX);
        stored.iter().rev().for_each(|it| self.index(it.hash));
        Ok(())
    }

    pub(crate) fn index(&self, hash: Hash) {
        let Some(sketch) = self.sketch(hash) else {
            return;
        };
        let mut index = self.similarity_index().0.lock();
        if index.len() >= FEATURES_MAX {
            index.clear();
        }
        index.extend(sketch.features().map(|feature| (feature, hash)));
    }
}

impl PartialBlob {
    /// Stores those missing groups that the `bases` have anywhere.
    ///
    /// # Errors
    ///
    /// Fails only if this blob cannot be written.
    pub fn copy_groups_from(
        &self,
        bases: &[Hash],
        outline: BlobOutline,
        is_cancelled: impl Fn() -> bool,
    ) -> Result<(), BlobError> {
        let tree = Outboard {
            root: tree::to_blake3(self.hash()),
            tree: tree::geometry(self.len()),
            data: outline.tree,
        };
        for base in bases {
            let present = self.present_groups();
            let Ok((file, _)) = self.store().open_with_len(*base) else {
                continue;
            };
            let take_group = |group: usize, offset| {
                if is_cancelled() {
                    return Err(SearchInterruption::Abandoned);
                }
                let base = ShiftedBase {
                    file: &file,
                    offsets: (offset, group as u64 * GROUP_BYTES),
                };
                let groups = group as u32..group as u32 + 1;
                let Ok(encoded) = tree::encode(&tree, &base, &groups) else {
                    return Ok(false);
                };
                let written = self.write_groups(&groups, &encoded);
                written.map(|()| true).map_err(SearchInterruption::Store)
            };
            let search = GroupSearch::new(&file, &outline.anchors, |it| !present.contains(it));
            match search.run(take_group) {
                Err(SearchInterruption::Store(error)) => return Err(error),
                Err(SearchInterruption::Abandoned) => break,
                // Another base would have to be read for the little that is left.
                Ok(()) if is_mostly_present(self) => break,
                Ok(()) => {}
            }
        }
        Ok(())
    }
}

fn is_mostly_present(blob: &PartialBlob) -> bool {
    let present = blob.present_groups();
    present.count_ones(..) * 2 > present.len()
}

impl ReadAt for ShiftedBase<'_> {
    fn read_at(&self, position: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let (in_file, in_blob) = self.offsets;
        FileExt::read_at(
            self.file,
            buffer,
            (position + in_file).saturating_sub(in_blob),
        )
    }
}

impl From<io::Error> for SearchInterruption {
    fn from(_: io::Error) -> Self {
        Self::Abandoned
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earlier_version_is_found_after_a_restart_and_supplies_its_groups() {
        let (old, new) = versions();
        let [source, receiver] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let source = BlobStore::open(source.path()).unwrap();
        let hash = source.put(&new).unwrap();
        let base = BlobStore::open(receiver.path()).unwrap().put(&old).unwrap();
        let receiver = BlobStore::open(receiver.path()).unwrap();
        receiver.index_earlier_blobs().unwrap();
        assert_eq!(receiver.find_similar(source.sketch(hash).unwrap()), [base]);

        let outline = source.outline(hash).unwrap();
        assert_eq!(copied_groups(&receiver, base, &new, outline), [0, 1, 3, 4]);
    }

    #[test]
    fn corrupt_outline_or_base_supplies_no_wrong_group() {
        let (mut old, new) = versions();
        let directory = tempfile::tempdir().unwrap();
        let blobs = BlobStore::open(directory.path()).unwrap();
        let outline = blobs.outline(blobs.put(&new).unwrap()).unwrap();
        let base = blobs.put(&old).unwrap();
        let mut corrupt = outline.clone();
        corrupt[0] ^= 1;
        assert!(copied_groups(&blobs, base, &new, corrupt).is_empty());

        old[1000] ^= 1;
        std::fs::write(blobs.path(base), old).unwrap();
        assert_eq!(copied_groups(&blobs, base, &new, outline), [1, 3, 4]);
    }

    /// Six groups, and the same with an insertion into the third.
    fn versions() -> (Vec<u8>, Vec<u8>) {
        let mut old = vec![0; 5 * GROUP_BYTES as usize + 100];
        fastrand::Rng::with_seed(1).fill(&mut old);
        let (start, end) = old.split_at(2 * GROUP_BYTES as usize + 100);
        let new = [start, b"inserted", end].concat();
        (old, new)
    }

    fn copied_groups(blobs: &BlobStore, base: Hash, new: &[u8], outline: Vec<u8>) -> Vec<usize> {
        let len = new.len() as u64;
        let arriving = blobs.open_partial(Hash::of(new), len).unwrap();
        let outline = BlobOutline::decode(outline, len).unwrap();
        arriving
            .copy_groups_from(&[base], outline, || false)
            .unwrap();
        arriving.present_groups().ones().collect()
    }
}
