//! Recognizes the versions of a file by a few samples of their content.
//!
//! The largest rolling hash of a region usually survives a small edit or shift, as in MinHash
//! (Broder, 1997). So nobody has to tell a node which blob replaces which.

use std::io::{self, Read, Seek, SeekFrom};

use crate::rolling_hash::window_hashes;

/// A smaller blob is sent whole, because an edit and the proof of its length take half of it.
pub const SKETCHED_BYTES_MIN: u64 = 1 << 20;
const REGION_BYTES: u64 = 32 << 10;
/// Where the second region starts: after the headers that unrelated files have in common.
const INNER_REGION_OFFSET: u64 = SKETCHED_BYTES_MIN / 2;

/// One feature each of a blob's start, inside and end. Blobs that share one are probably similar.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlobSketch(pub [u64; 3]);

impl BlobSketch {
    /// Reads the regions of a blob of at least [`SKETCHED_BYTES_MIN`].
    pub fn read(mut blob: impl Read + Seek) -> io::Result<Self> {
        let mut region = vec![0; REGION_BYTES as usize];
        let mut feature = |position| {
            blob.seek(position)?;
            blob.read_exact(&mut region)?;
            io::Result::Ok(window_hashes(&region).max().unwrap_or_default())
        };
        Ok(Self([
            feature(SeekFrom::Start(INNER_REGION_OFFSET))?,
            feature(SeekFrom::End(-REGION_BYTES.cast_signed()))?,
            feature(SeekFrom::Start(0))?,
        ]))
    }

    /// The features, most telling first. A region of zeros has none.
    pub fn features(self) -> impl Iterator<Item = u64> {
        self.0.into_iter().filter(|feature| *feature != 0)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::*;
    use crate::random_bytes;

    #[test]
    fn versions_share_a_feature_and_other_blobs_do_not() {
        let blob = random_bytes(1, 2 << 20);
        let zeros = vec![0; 2 << 20];
        let edited_at_both_ends = [b"new header", &blob[..], &random_bytes(2, 100_000)].concat();
        let without_start = &blob[700_000..];
        assert!(are_similar(&blob, &edited_at_both_ends));
        assert!(are_similar(&blob, without_start));
        assert!(!are_similar(&blob, &random_bytes(3, 2 << 20)));
        assert!(!are_similar(&zeros, &zeros));
    }

    fn are_similar(one: &[u8], other: &[u8]) -> bool {
        let [one, other] = [one, other].map(|it| BlobSketch::read(Cursor::new(it)).unwrap());
        one.features().any(|it| other.0.contains(&it))
    }
}
