//! Errors that prevent a node from starting.

use std::io;
use std::path::PathBuf;

use swarm_protocol::admission::SecretsRefused;
use swarm_protocol::{InvalidNodeRecord, NodeRestoreError, SECRETS_MAX};
use swarm_store::BlobError;

use super::data_dir::InvalidDataDirError;
use crate::api::ApiServerError;
use crate::network::{NetworkStartError, NodeKeyFileError};
use crate::runner::TaskRunnerStartError;
use crate::supervisor::ServiceError;

/// The reason why a node failed to start.
#[derive(Debug, thiserror::Error)]
pub enum NodeStartError {
    /// The data directory cannot be created or written to.
    #[error("the data directory `{dir}` cannot be used")]
    DataDir { dir: PathBuf, source: io::Error },
    /// The directory belongs to another user or contains unrelated files.
    #[error(transparent)]
    InvalidDataDirError(#[from] InvalidDataDirError),
    /// Another node has locked the data directory.
    #[error("another node is running in `{dir}`")]
    Locked { dir: PathBuf },
    /// The data directory belongs to another swarm.
    #[error("the data directory `{dir}` belongs to the swarm `{actual}`, not to `{requested}`")]
    OtherSwarm {
        dir: PathBuf,
        /// The swarm that the stored records belong to.
        actual: String,
        /// The requested swarm.
        requested: String,
    },
    /// The node's identity key cannot be loaded or created.
    #[error(transparent)]
    Identity(#[from] NodeKeyFileError),
    /// The record store cannot be opened.
    #[error("the records in `{dir}` cannot be opened")]
    Storage { dir: PathBuf, source: ServiceError },
    /// The record store is corrupt.
    #[error("the records in `{dir}` are damaged")]
    Corrupt {
        dir: PathBuf,
        /// The corruption that was detected, including the affected table.
        source: ServiceError,
    },
    /// The records are intact, but were written by a newer version.
    #[error("the records in `{dir}` were written by a newer version of swarm")]
    NewerVersion {
        dir: PathBuf,
        /// What this version failed to understand.
        source: ServiceError,
    },
    /// The blob store cannot be opened.
    #[error(transparent)]
    Blobs(#[from] BlobError),
    /// The node's own membership record is invalid.
    #[error(transparent)]
    Record(#[from] InvalidNodeRecord),
    /// Secrets are configured, but the node's swarm or role does not allow them.
    #[error(transparent)]
    SecretsRefused(#[from] SecretsRefused),
    /// The node may not run tasks without a sandbox.
    #[error(transparent)]
    NoSandboxRefused(#[from] swarm_protocol::admission::NoSandboxRefused),
    /// The node has more secrets than it can announce.
    #[error("a node can have at most {SECRETS_MAX} secrets")]
    TooManySecrets,
    /// The task execution subsystem failed to start.
    #[error(transparent)]
    Work(#[from] TaskRunnerStartError),
    /// The network failed to start.
    #[error(transparent)]
    Network(#[from] NetworkStartError),
    /// The API server failed to start.
    #[error(transparent)]
    Api(#[from] ApiServerError),
    /// The supervisor failed to start.
    #[error("the node cannot be started")]
    Supervisor(#[source] ServiceError),
}

impl NodeStartError {
    pub(super) fn from_restore_error(dir: PathBuf, error: NodeRestoreError) -> Self {
        match error.is_from_newer_version() {
            true => Self::NewerVersion {
                dir,
                source: error.into(),
            },
            false => Self::Corrupt {
                dir,
                source: error.into(),
            },
        }
    }

    /// Wraps an error from opening or reading the record store.
    pub(super) fn storage(
        dir: PathBuf,
        is_corruption: bool,
        error: impl Into<ServiceError>,
    ) -> Self {
        match is_corruption {
            true => Self::Corrupt {
                dir,
                source: error.into(),
            },
            false => Self::Storage {
                dir,
                source: error.into(),
            },
        }
    }
}
