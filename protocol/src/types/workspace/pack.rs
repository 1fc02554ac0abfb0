//! Packs: blobs that hold the content of many small files.
//!
//! Nodes check and replicate each blob of each job. A client that submits many jobs from one
//! directory therefore sends its small files in a few packs, which those jobs share.
//!
//! A pack consists of:
//! 1. the length of the next part, as four bytes in big-endian order;
//! 2. an encoded list of [`BlobRef`]s;
//! 3. the content of each of them, in order and without padding.
//!
//! Invariant: the hashes in that list are the submitter's claims, so a node uses them only for the
//! workspace that names the pack, and never stores a member as a blob.

use core::ops::Range;

use crate::{BlobRef, Hash, codec};

/// Maximum size of a pack, which nodes and clients hold in memory.
pub const PACK_BYTES_MAX: usize = 32 << 20;

/// The bytes are not a pack.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a pack of the workspace's files is malformed")]
pub struct InvalidPack;

/// Builds a pack from the hashes and contents of its members.
pub fn encode_pack(members: &[(Hash, Vec<u8>)]) -> Vec<u8> {
    let index = members.iter().map(|(hash, content)| BlobRef {
        hash: *hash,
        len: content.len() as u64,
    });
    let index = codec::encode(&Vec::from_iter(index));
    let index_len = u32::try_from(index.len()).unwrap_or(u32::MAX);
    let mut pack = [&index_len.to_be_bytes()[..], &index].concat();
    for (_, content) in members {
        pack.extend_from_slice(content);
    }
    pack
}

/// Returns the hash of each member of a pack, and the position of its content in the pack.
pub fn pack_members(pack: &[u8]) -> Result<Vec<(Hash, Range<u64>)>, InvalidPack> {
    let (index_len, rest) = pack.split_first_chunk().ok_or(InvalidPack)?;
    let index_len = u32::from_be_bytes(*index_len) as usize;
    let (index, contents) = rest.split_at_checked(index_len).ok_or(InvalidPack)?;
    let index: Vec<BlobRef> = codec::decode(index, PACK_BYTES_MAX).map_err(|_| InvalidPack)?;
    let mut offset = (pack.len() - contents.len()) as u64;
    let mut members = Vec::with_capacity(index.len());
    for BlobRef { hash, len } in index {
        let end = offset.checked_add(len).ok_or(InvalidPack)?;
        members.push((hash, offset..end));
        offset = end;
    }
    (offset == pack.len() as u64)
        .then_some(members)
        .ok_or(InvalidPack)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_are_found_unless_the_pack_is_truncated() {
        let members = [&b"first"[..], b"", b"last"].map(|it| (Hash::of(it), it.to_vec()));
        let pack = encode_pack(&members);
        let content = |range: Range<u64>| pack[range.start as usize..range.end as usize].to_vec();
        let found = pack_members(&pack).unwrap().into_iter();
        let found = found.map(|(hash, range)| (hash, content(range)));
        assert_eq!(Vec::from_iter(found), members);
        for len in 0..pack.len() {
            assert_eq!(pack_members(&pack[..len]), Err(InvalidPack));
        }
    }
}
