//! Recognizes a git index that a task has only refreshed.
//!
//! Commands such as `git diff` store the inodes and times of the task's copies in the index. Those
//! mean nothing here, and would make tasks that change no file conflict. The format is described in
//! gitformat-index(5). Version 4 and SHA-256 are not parsed, so such an index counts as changed.

use std::io::Read as _;

use rustix::fs::OFlags;
use swarm_protocol::workspace::WorkspacePath;

use crate::files::tree::FileTree;

/// A larger index counts as changed, so that a task cannot exhaust the memory.
const INDEX_BYTES_MAX: u64 = 64 << 20;
const HEADER_BYTES: usize = 12;
const CHECKSUM_BYTES: usize = 20;
/// An entry starts with the file's status, of which only the mode is versioned.
const STATUS_BYTES: usize = 40;
const MODE_OFFSET: usize = 24;
/// Two bytes of flags follow the object id, and two more if the first has `EXTENDED_FLAG`.
const FLAGS_OFFSET: usize = 60;
const EXTENDED_FLAG: u8 = 0x40;
/// The signatures of the extensions that only speed git up.
const CACHE_EXTENSIONS: [&[u8; 4]; 5] = [b"EOIE", b"FSMN", b"IEOT", b"TREE", b"UNTR"];

/// Whether `path` is a git index from which `staged` differs only in what it caches.
pub(super) fn is_only_refreshed(
    tree: &mut FileTree,
    path: &WorkspacePath,
    staged: &WorkspacePath,
) -> bool {
    let mut read = |path| {
        let mut index = Vec::new();
        let mut file = tree.open(path, OFlags::RDONLY).ok()?.take(INDEX_BYTES_MAX);
        file.read_to_end(&mut index).ok()?;
        without_caches(index).filter(|_| file.limit() > 0)
    };
    path.file_name() == Some(b"index")
        && read(path).is_some_and(|local| read(staged) == Some(local))
}

fn without_caches(mut index: Vec<u8>) -> Option<Vec<u8>> {
    index.truncate(index.len().checked_sub(CHECKSUM_BYTES)?);
    let [b'D', b'I', b'R', b'C', 0, 0, 0, 2 | 3, entry_count @ ..] =
        *index.first_chunk::<HEADER_BYTES>()?
    else {
        return None;
    };
    let mut offset = HEADER_BYTES;
    for _ in 0..u32::from_be_bytes(entry_count) {
        let entry = index.get_mut(offset..)?;
        let flags: [u8; 2] = *entry.get(FLAGS_OFFSET..)?.first_chunk()?;
        let name_offset = FLAGS_OFFSET + if flags[0] & EXTENDED_FLAG == 0 { 2 } else { 4 };
        let name_len = entry.get(name_offset..)?.iter().position(|it| *it == 0)?;
        // The flags end with the name's length, which fails to match if object ids are longer.
        if name_len != usize::from(u16::from_be_bytes(flags) & 0xfff) {
            return None;
        }
        entry[..MODE_OFFSET].fill(0);
        entry[MODE_OFFSET + size_of::<u32>()..STATUS_BYTES].fill(0);
        offset += (name_offset + name_len + 1).next_multiple_of(8);
    }
    let mut extensions = index.get(offset..)?;
    let mut essence = index[..offset].to_vec();
    while let Some((&[a, b, c, d, len @ ..], rest)) = extensions.split_first_chunk::<8>() {
        let (data, rest) = rest.split_at_checked(u32::from_be_bytes(len) as usize)?;
        if !CACHE_EXTENSIONS.contains(&&[a, b, c, d]) {
            essence.extend([a, b, c, d].iter().chain(data));
        }
        extensions = rest;
    }
    Some(essence)
}
