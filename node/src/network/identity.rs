//! The identity of this node: an ed25519 key in one file of the data directory.
//!
//! Invariants: an existing key file is never overwritten, only renamed. A new key file is fully
//! written and synced before it is renamed into place, and only its owner may read it.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use ed25519_dalek::SigningKey;
use swarm_protocol::NodeId;
use swarm_store::CrashPoint;

/// The name of the key file in the data directory.
pub(crate) const FILE_NAME: &str = "identity.key";
/// The name that the key file is renamed to when it turns out to be a copy of another node's.
pub const COPIED_KEY_FILE: &str = "identity.key.copied";
/// The length of the secret key at the start of the key file.
const SECRET_BYTES: usize = 32;
/// The key file holds the secret key followed by the public key, which serves as an integrity
/// check.
const FILE_BYTES: usize = SECRET_BYTES + 32;

/// A node's ed25519 key pair. The `Debug` output shows only the public key.
#[derive(Clone)]
pub struct NodeIdentity {
    key: SigningKey,
}

/// An error while loading or creating the node's key file.
#[derive(Debug, thiserror::Error)]
pub enum NodeKeyFileError {
    /// The key file exists, but cannot be read.
    #[error("cannot read the identity file `{path}`")]
    Read {
        /// The path of the key file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The key file does not contain a valid key pair.
    #[error(
        "the identity `{path}` is damaged: expected a secret key and its matching public key, \
         {FILE_BYTES} bytes; restore it, or move it away to become a new node"
    )]
    Corrupt {
        /// The path of the key file.
        path: PathBuf,
    },
    /// The key file cannot be written.
    #[error("cannot write the identity file `{path}`")]
    Write {
        /// The path of the key file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The operating system's random number generator failed.
    #[error("cannot read random bytes for a new identity")]
    Random(#[source] io::Error),
}

/// Returns cryptographically secure random bytes from the operating system.
pub(crate) fn random<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(bytes)
}

impl NodeIdentity {
    /// Derives the key pair from a 32-byte secret key.
    pub(crate) fn from_secret(secret: [u8; SECRET_BYTES]) -> Self {
        Self {
            key: SigningKey::from_bytes(&secret),
        }
    }

    /// Generates a new key pair from the operating system's random number generator.
    pub(crate) fn generate() -> Result<Self, NodeKeyFileError> {
        Ok(Self::from_secret(
            random().map_err(NodeKeyFileError::Random)?,
        ))
    }

    /// Loads the key pair from `data/identity.key`, or generates and stores one if the file does
    /// not exist. The directory `data` must exist. Performs blocking I/O.
    pub(crate) fn load_or_create(data: &Path) -> Result<Self, NodeKeyFileError> {
        let path = data.join(FILE_NAME);
        match fs::read(&path) {
            Ok(bytes) => Self::from_file(&bytes, path),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Self::create(data, path),
            Err(source) => Err(NodeKeyFileError::Read { path, source }),
        }
    }

    /// Returns the id of the node with this data directory, if it has an intact key. Blocks.
    pub fn node_in(data: &Path) -> Option<NodeId> {
        let path = data.join(FILE_NAME);
        Some(Self::from_file(&fs::read(&path).ok()?, path).ok()?.node())
    }

    /// Renames the key file in `data`, so that the next start generates a new key. Used when the
    /// data directory is a copy of another node's. Performs blocking I/O.
    pub fn retire_key_file(data: &Path) -> Result<(), NodeKeyFileError> {
        let path = data.join(FILE_NAME);
        fs::rename(&path, data.join(COPIED_KEY_FILE))
            .map_err(|source| NodeKeyFileError::Write { path, source })
    }

    /// The public key, which is the node's id.
    pub(crate) fn node(&self) -> NodeId {
        NodeId::from_bytes(self.key.verifying_key().to_bytes())
    }

    /// The key that signs jobs.
    pub(crate) fn signing_key(&self) -> &SigningKey {
        &self.key
    }

    /// Converts the node's key to libp2p's key pair type.
    pub(super) fn keypair(&self) -> libp2p::identity::Keypair {
        libp2p::identity::Keypair::ed25519_from_bytes(self.key.to_bytes())
            .expect("any 32 bytes are an ed25519 secret")
    }

    fn from_file(bytes: &[u8], path: PathBuf) -> Result<Self, NodeKeyFileError> {
        let identity = bytes.first_chunk().map(|secret| Self::from_secret(*secret));
        identity
            .filter(|identity| bytes == identity.to_file())
            .ok_or(NodeKeyFileError::Corrupt { path })
    }

    fn create(data: &Path, path: PathBuf) -> Result<Self, NodeKeyFileError> {
        let identity = Self::generate()?;
        identity
            .write(data, &path)
            .map_err(|source| NodeKeyFileError::Write { path, source })?;
        Ok(identity)
    }

    fn write(&self, data: &Path, path: &Path) -> io::Result<()> {
        let partial = path.with_extension("partial");
        let mut file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&partial)?;
        file.write_all(&self.to_file())?;
        file.sync_all()?;
        CrashPoint::IdentityUnnamed.hit();
        fs::rename(&partial, path)?;
        CrashPoint::IdentityNamed.hit();
        File::open(data)?.sync_all()?;
        CrashPoint::IdentityDurable.hit();
        Ok(())
    }

    /// The secret with which the node marks the jobs of its own user.
    pub(crate) fn owner_key(&self) -> [u8; 32] {
        blake3::derive_key("swarm owner tag 1", self.key.as_bytes())
    }

    fn to_file(&self) -> [u8; FILE_BYTES] {
        self.key.to_keypair_bytes()
    }
}

impl std::fmt::Debug for NodeIdentity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Identity").field(&self.node()).finish()
    }
}
