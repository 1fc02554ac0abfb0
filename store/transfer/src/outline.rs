//! What a node needs in order to find a blob's chunk groups in another blob, and to verify them.
//!
//! ```text
//! the blob's hash tree    64 bytes for each group but the last
//! the groups' anchors      8 bytes for each group but the last, big-endian
//! ```
//!
//! An anchor is the rolling hash of a group's first bytes. The last group needs none, because every
//! download starts with it.

use std::io::{self, Read, Seek, SeekFrom};

use crate::GROUP_BYTES;
use crate::rolling_hash::{WINDOW_BYTES, window_hashes};

const TREE_BYTES_PER_GROUP: usize = 64;
const ANCHOR_BYTES: usize = size_of::<u64>();

/// The outline of a blob, as a peer claims it to be.
#[derive(Debug)]
pub struct BlobOutline {
    pub tree: Vec<u8>,
    /// By group.
    pub anchors: Vec<u64>,
}

impl BlobOutline {
    /// The size of the outline of a blob with `len` bytes.
    pub const fn encoded_bytes(len: u64) -> usize {
        anchor_count(len) * (TREE_BYTES_PER_GROUP + ANCHOR_BYTES)
    }

    /// Appends the anchors of a blob with `len` bytes to its hash tree.
    pub fn encode(mut tree: Vec<u8>, mut blob: impl Read + Seek, len: u64) -> io::Result<Vec<u8>> {
        let mut window = [0; WINDOW_BYTES];
        for group in 0..anchor_count(len) as u64 {
            blob.seek(SeekFrom::Start(group * GROUP_BYTES))?;
            blob.read_exact(&mut window)?;
            tree.extend(window_hashes(&window).flat_map(u64::to_be_bytes));
        }
        Ok(tree)
    }

    /// Returns `None` unless `encoded` has the size for a blob with `len` bytes.
    pub fn decode(mut encoded: Vec<u8>, len: u64) -> Option<Self> {
        if encoded.len() != Self::encoded_bytes(len) {
            return None;
        }
        let anchors = encoded.split_off(anchor_count(len) * TREE_BYTES_PER_GROUP);
        let (anchors, _) = anchors.as_chunks();
        Some(Self {
            tree: encoded,
            anchors: anchors.iter().copied().map(u64::from_be_bytes).collect(),
        })
    }
}

const fn anchor_count(len: u64) -> usize {
    (len.saturating_sub(1) / GROUP_BYTES) as usize
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::*;
    use crate::random_bytes;

    #[test]
    fn outline_of_another_size_is_refused() {
        let len = 3 * GROUP_BYTES;
        let blob = Cursor::new(random_bytes(1, len as usize));
        let tree = vec![7; 2 * TREE_BYTES_PER_GROUP];
        let encoded = BlobOutline::encode(tree.clone(), blob, len).unwrap();
        let outline = BlobOutline::decode(encoded.clone(), len).unwrap();
        assert_eq!((outline.tree, outline.anchors.len()), (tree, 2));
        assert!(BlobOutline::decode(encoded[1..].to_vec(), len).is_none());
        assert!(BlobOutline::decode(encoded.repeat(2), len).is_none());
        assert!(BlobOutline::decode(encoded, len + 1).is_none());
    }
}
