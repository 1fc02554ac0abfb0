//! Finds the content of small files in the packs of a workspace.

use std::collections::HashMap;
use std::ops::Range;

use swarm_protocol::Hash;
use swarm_protocol::workspace::{InvalidPack, pack_members};

/// The position of each member of a pack.
#[derive(Debug)]
pub struct PackIndex {
    /// The pack's blob.
    pub(super) blob: Hash,
    pub(super) members: HashMap<Hash, Range<u64>>,
}

impl PackIndex {
    /// Reads the index from the `content` of the pack that is stored as `blob`.
    ///
    /// # Errors
    ///
    /// Fails if the content is not a pack.
    pub fn read(blob: Hash, content: &[u8]) -> Result<Self, InvalidPack> {
        let members = pack_members(content)?.into_iter().collect();
        Ok(Self { blob, members })
    }

    /// Whether the pack has the content with this hash.
    pub fn contains(&self, content: Hash) -> bool {
        self.members.contains_key(&content)
    }
}
