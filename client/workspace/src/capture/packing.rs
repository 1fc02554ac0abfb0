//! Puts the small files of successive workspaces into packs that those workspaces share.
//!
//! New content goes into a new pack, which absorbs the packs that are not much larger, as in a
//! log-structured merge tree. The number of packs, and how often a byte is sent again, therefore
//! grow with the logarithm of the number of changes.
//!
//! Invariants:
//! - A member's hash is that of the bytes that were packed, also if its file has changed.
//! - A pack's unused members are earlier versions of files that are still sent. Any other may have
//!   been excluded since, and would be uploaded again with the pack.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io::Read;
use std::ops::Range;
use std::sync::Arc;

use swarm_protocol::Hash;
use swarm_protocol::workspace::{
    EntryKind, FileContent, PACK_BYTES_MAX, WorkspaceManifest, WorkspacePath, encode_pack,
    pack_members,
};

use super::file_system::local_path;
use super::hashing::leads_through_link;
use super::{CapturedBlob, CapturedBlobSource};
use crate::quiet_open::open_quietly;

/// Maximum size of a packed file. Nodes remember that they have verified a larger blob.
const MEMBER_BYTES_MAX: u64 = 1 << 20;
/// Maximum size of all packed files of a workspace, which stay in memory. Others are blobs.
const PACKED_BYTES_MAX: u64 = 128 << 20;
/// The size at which a pack is full.
const PACK_TARGET_BYTES: u64 = PACK_BYTES_MAX as u64 / 2;
/// An upper bound for the size of a member's entry in the index of a pack.
const INDEX_ENTRY_BYTES: u64 = 128;
/// A new pack absorbs one with at most this many times as much content in use.
const MERGE_RATIO: u64 = 2;
/// A pack is rewritten once it is this many times as large as its content in use.
const WASTE_RATIO: u64 = 4;

/// The packs of the latest workspace, oldest first.
#[derive(Default)]
pub(super) struct PackSet {
    packs: Vec<StoredPack>,
    /// The path at which each member was last used.
    member_paths: HashMap<Hash, WorkspacePath>,
}

struct StoredPack {
    /// Has its bytes in memory.
    blob: Arc<CapturedBlob>,
    members: HashMap<Hash, Range<u64>>,
}

/// Content for new packs.
#[derive(Default)]
struct PendingMembers {
    contents: BTreeMap<Hash, Vec<u8>>,
    bytes: u64,
}

impl PackSet {
    /// Packs the small files that all tasks get, and lists the packs in the manifest.
    pub(super) fn update(&mut self, manifest: &mut WorkspaceManifest) {
        let mut pending = PendingMembers::default();
        let mut used = HashSet::new();
        let mut used_bytes = 0;
        for (path, entry) in &mut manifest.entries {
            let EntryKind::File { len, content } = &mut entry.kind else {
                continue;
            };
            let FileContent::Sent(hash) = *content else {
                continue;
            };
            let fits = *len <= MEMBER_BYTES_MAX && used_bytes + *len <= PACKED_BYTES_MAX;
            if !fits || used.contains(&hash) {
                continue;
            }
            used_bytes += *len + INDEX_ENTRY_BYTES;
            if self.contains(hash) {
                used.insert(hash);
            } else if let Some((hash, bytes)) = read_member(path, hash) {
                (*len, *content) = (bytes.len() as u64, FileContent::Sent(hash));
                if used.insert(hash) && !self.contains(hash) {
                    pending.insert(hash, bytes);
                }
            } else {
                *content = FileContent::Placeholder;
            }
        }
        let withdrawn = self.find_withdrawn_members(manifest, &used);
        self.absorb_into(&mut pending, &used, &withdrawn);
        self.packs.extend(pending.into_packs());
        let packs = &self.packs;
        self.member_paths
            .retain(|hash, _| packs.iter().any(|pack| pack.members.contains_key(hash)));
        manifest.packs = self.blobs().map(|blob| blob.hash).collect();
    }

    /// Whether a pack has the content with this hash.
    pub(super) fn contains(&self, content: Hash) -> bool {
        let mut packs = self.packs.iter();
        packs.any(|pack| pack.members.contains_key(&content))
    }

    pub(super) fn blobs(&self) -> impl Iterator<Item = &Arc<CapturedBlob>> {
        self.packs.iter().map(|pack| &pack.blob)
    }

    /// Notes the paths of the `used` content, and returns the other members whose paths are no longer sent.
    fn find_withdrawn_members(
        &mut self,
        manifest: &WorkspaceManifest,
        used: &HashSet<Hash>,
    ) -> HashSet<Hash> {
        let mut sent_paths = HashSet::new();
        for (path, entry) in &manifest.entries {
            if let EntryKind::File {
                content: FileContent::Sent(hash),
                ..
            } = &entry.kind
            {
                sent_paths.insert(path);
                if used.contains(hash) && self.member_paths.get(hash) != Some(path) {
                    self.member_paths.insert(*hash, path.clone());
                }
            }
        }
        let members = self.member_paths.iter();
        let withdrawn =
            members.filter(|(hash, path)| !used.contains(hash) && !sent_paths.contains(path));
        withdrawn.map(|(hash, _)| *hash).collect()
    }

    /// Removes the packs that are small or mostly unused, and adds their `used` content to
    /// `pending`. Rewrites the others that have a `withdrawn` member.
    fn absorb_into(
        &mut self,
        pending: &mut PendingMembers,
        used: &HashSet<Hash>,
        withdrawn: &HashSet<Hash>,
    ) {
        for position in (0..self.packs.len()).rev() {
            let pack = &self.packs[position];
            let members = pack.members.iter().filter(|(hash, _)| used.contains(hash));
            let lengths = members.clone().map(|(_, range)| range.end - range.start);
            let used_bytes: u64 = lengths.map(|len| len + INDEX_ENTRY_BYTES).sum();
            let is_small = used_bytes <= pending.bytes * MERGE_RATIO
                && used_bytes + pending.bytes <= PACK_TARGET_BYTES;
            let has_withdrawn_member = withdrawn.iter().any(|it| pack.members.contains_key(it));
            if is_small || used_bytes * WASTE_RATIO < pack.blob.len {
                members.for_each(|(hash, range)| pending.insert(*hash, pack.content(range)));
                self.packs.remove(position);
            } else if has_withdrawn_member {
                // The new content stays apart: as the argument of a single call, it is withdrawn next.
                let mut remaining = PendingMembers::default();
                members.for_each(|(hash, range)| remaining.insert(*hash, pack.content(range)));
                self.packs
                    .splice(position..=position, remaining.into_packs());
            }
        }
    }
}

impl StoredPack {
    fn new(members: &[(Hash, Vec<u8>)]) -> Self {
        let bytes = encode_pack(members);
        let members = pack_members(&bytes).expect("the pack was just encoded");
        Self {
            members: members.into_iter().collect(),
            blob: Arc::new(CapturedBlob::in_memory(bytes)),
        }
    }

    fn content(&self, range: &Range<u64>) -> Vec<u8> {
        let CapturedBlobSource::Memory(bytes) = &self.blob.source else {
            unreachable!("a pack is built in memory");
        };
        bytes[range.start as usize..range.end as usize].to_vec()
    }
}

impl PendingMembers {
    fn insert(&mut self, hash: Hash, content: Vec<u8>) {
        self.bytes += content.len() as u64 + INDEX_ENTRY_BYTES;
        self.contents.insert(hash, content);
    }

    fn into_packs(self) -> Vec<StoredPack> {
        let mut packs = Vec::new();
        let mut members = Vec::new();
        let mut bytes = 0;
        for (hash, content) in self.contents {
            bytes += content.len() as u64 + INDEX_ENTRY_BYTES;
            members.push((hash, content));
            if bytes >= PACK_TARGET_BYTES {
                packs.push(StoredPack::new(&std::mem::take(&mut members)));
                bytes = 0;
            }
        }
        packs.extend((!members.is_empty()).then(|| StoredPack::new(&members)));
        packs
    }
}

/// Returns `None` if the file has vanished, grown too large or become a link since it had the hash `former`.
fn read_member(path: &WorkspacePath, former: Hash) -> Option<(Hash, Vec<u8>)> {
    let file = open_quietly(local_path(path)).ok()?;
    file.metadata().ok().filter(|it| it.is_file())?;
    let mut bytes = Vec::new();
    file.take(MEMBER_BYTES_MAX + 1)
        .read_to_end(&mut bytes)
        .ok()?;
    let hash = Hash::of(&bytes);
    let is_same_file = hash == former || !leads_through_link(local_path(path));
    (is_same_file && bytes.len() as u64 <= MEMBER_BYTES_MAX).then_some((hash, bytes))
}
