//! The file names under which users have pinned blobs on this node.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use swarm_api::replace_file_durably;
use swarm_protocol::Hash;

const FILE_NAME: &str = "blob-names.json";

/// Names by the hexadecimal hashes of their blobs.
pub(super) type BlobNames = BTreeMap<String, String>;

/// Keeps [`BlobNames`] in the data directory. Cheap to clone. All methods block.
#[derive(Clone)]
pub(super) struct BlobNameStore {
    directory: PathBuf,
    update_lock: Arc<Mutex<()>>,
}

impl BlobNameStore {
    pub(super) fn new(data: &Path) -> Self {
        Self {
            directory: data.to_owned(),
            update_lock: Arc::default(),
        }
    }

    pub(super) fn read(&self) -> io::Result<BlobNames> {
        match std::fs::read(self.directory.join(FILE_NAME)) {
            Ok(bytes) => Ok(serde_json::from_slice(&bytes)?),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BlobNames::new()),
            Err(error) => Err(error),
        }
    }

    /// Sets or removes the name of a blob.
    pub(super) fn set(&self, blob: Hash, name: Option<String>) -> io::Result<()> {
        let _exclusive = self.update_lock.lock();
        let mut names = self.read()?;
        let previous = match name.clone() {
            Some(name) => names.insert(blob.to_hex(), name),
            None => names.remove(&blob.to_hex()),
        };
        if previous == name {
            return Ok(());
        }

        let content = serde_json::to_vec(&names)?;
        replace_file_durably(&self.directory.join(FILE_NAME), &content, 0o600)
    }
}
