//! Opens a node's data directory.
//!
//! Layout: `identity.key`, `lock`, `node.json` (see `saved_settings`), `api.sock`, `db/` (records),
//! `blobs/`, `cache/` and `layers/` (compiled code and unpacked environments, safe to delete while
//! no node is running) and `scratch/`
//! (files of running tasks).

use std::fs::{self, File, TryLockError};
use std::path::Path;

use swarm_store::{BlobStore, DiskBudget};

use super::lock::lock_data_dir;
use super::saved_settings::SavedNodeSettings;
use super::{NodeRuntimeOptions, NodeStartError, data_dir};
use crate::core::storage::AsyncRecordStoreHandle;
pub(crate) use crate::handle::SCRATCH_DIR;
use crate::network::NodeIdentity;

/// The subdirectory of the data directory that holds the record store.
pub(super) const RECORDS_DIR: &str = "db";

/// The subdirectory of the data directory that caches compiled code.
pub(crate) const CACHE_DIR: &str = "cache";
/// The subdirectory of the data directory that caches the unpacked layers of environments.
pub(crate) const LAYERS_DIR: &str = "layers";
/// The subdirectory of the data directory that holds blobs.
pub(crate) const BLOBS_DIR: &str = "blobs";
/// The content of a `CACHEDIR.TAG`, from <https://bford.info/cachedir/>.
const CACHE_TAG: &str = "Signature: 8a477f597d28d172789f06886806bc55\n";

/// A locked data directory, with its identity and stores opened.
pub(super) struct OpenedDataDir {
    pub(super) lock: File,
    pub(super) identity: NodeIdentity,
    pub(super) storage: AsyncRecordStoreHandle,
    pub(super) blobs: BlobStore,
}

impl OpenedDataDir {
    pub(super) fn open(options: &NodeRuntimeOptions) -> Result<Self, NodeStartError> {
        let dir = &options.data;
        let lock = lock(dir)?;
        if let Some(actual) = SavedNodeSettings::load(dir)
            .swarm
            .filter(|actual| *actual != options.swarm)
        {
            return Err(NodeStartError::OtherSwarm {
                dir: dir.clone(),
                actual,
                requested: options.swarm.clone(),
            });
        }
        let records = dir.join(RECORDS_DIR);
        let storage = AsyncRecordStoreHandle::open(&records)
            .map_err(|error| NodeStartError::storage(records, error.is_corruption(), error))?;
        let blobs = BlobStore::open(&dir.join(BLOBS_DIR))?;
        let budget = options.disk_bytes.map(DiskBudget::Bytes);
        blobs.set_budget(budget.unwrap_or(DiskBudget::HalfOfFreeSpace));
        if let Some(bytes) = options.disk_reserve_bytes {
            blobs.set_reserve(bytes);
        }
        Ok(Self {
            lock,
            identity: NodeIdentity::load_or_create(dir)?,
            storage,
            blobs,
        })
    }
}

/// Marks the directory of running tasks as a cache, so that backups and workspaces leave it out.
///
/// Otherwise a run in a directory that contains `data_dir` would list the sandboxes of earlier runs,
/// which contain the same listing, and so double in size each time.
pub(super) fn tag_scratch_as_cache(data_dir: &Path) {
    let tag = data_dir.join(SCRATCH_DIR).join("CACHEDIR.TAG");
    // A node must start on a full disk too.
    if let Err(error) = fs::write(&tag, CACHE_TAG) {
        tracing::warn!(%error, path = %tag.display(), "cannot mark the directory as a cache");
    }
}

/// Creates the data directory with owner-only access and locks it against other nodes. The lock is
/// held until the returned file is closed.
fn lock(dir: &Path) -> Result<File, NodeStartError> {
    let unusable = |source| NodeStartError::DataDir {
        dir: dir.into(),
        source,
    };
    data_dir::create(dir).map_err(unusable)?;
    data_dir::check(dir)?;
    data_dir::make_private(dir).map_err(unusable)?;
    match lock_data_dir(dir) {
        Ok(file) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(NodeStartError::Locked { dir: dir.into() }),
        Err(TryLockError::Error(source)) => Err(unusable(source)),
    }
}
