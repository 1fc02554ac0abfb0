//! The content that a workspace references by hash.

use std::path::PathBuf;

use swarm_protocol::Hash;

/// A blob that must be uploaded before the job is submitted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CapturedBlob {
    /// The hash of the content when it was captured.
    pub hash: Hash,
    /// The length in bytes.
    pub len: u64,
    pub source: CapturedBlobSource,
}

/// Where the bytes of a [`CapturedBlob`] are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CapturedBlobSource {
    /// A local file, which may have changed since it was hashed.
    File(PathBuf),
    Memory(Vec<u8>),
}

impl CapturedBlob {
    /// Hashes bytes that exist only in memory.
    pub fn in_memory(bytes: Vec<u8>) -> Self {
        Self {
            hash: Hash::of(&bytes),
            len: bytes.len() as u64,
            source: CapturedBlobSource::Memory(bytes),
        }
    }
}
