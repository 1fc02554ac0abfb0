//! Why layers cannot be unpacked or merged.

use std::error::Error;
use std::io;

use swarm_protocol::workspace::{WORKSPACE_PATH_BYTES_MAX, WorkspacePath};
use swarm_protocol::{Hash, format_size};

use crate::limits::{
    DIRECTORIES_MAX, ENTRIES_MAX, EXTENSION_BYTES_MAX, LAYER_BYTES_MAX, MERGE_STEPS_MAX,
    NAME_BYTES_MAX, PATH_BYTES_TOTAL_MAX, PATH_DEPTH_MAX, SYMLINKS_FOLLOWED_MAX, TRAILER_BYTES_MAX,
    ZSTD_WINDOW_LOG_MAX,
};

const DISK_SPACE_HINT: &str = "free disk space on the node, or use a smaller environment";

/// Why [`LayerCache::unpack`](crate::LayerCache::unpack) failed.
#[derive(Debug, thiserror::Error)]
pub enum LayerUnpackError {
    /// The layer is at fault, so every node refuses it.
    #[error("layer {layer} is invalid")]
    Invalid { layer: Hash, source: InvalidLayer },
    #[error("not enough disk space to unpack the environment")]
    Quota(#[source] Box<dyn Error + Send + Sync>),
    #[error("cannot unpack the environment")]
    Io(#[from] io::Error),
    #[error("unpacking the environment was cancelled")]
    Cancelled,
}

/// Why [`LayerCache::merge`](crate::LayerCache::merge) failed.
#[derive(Debug, thiserror::Error)]
pub enum LayerMergeError {
    /// The layer does not fit on those below it, so every node refuses it.
    #[error("cannot apply `{path}` of layer {layer}")]
    Invalid {
        layer: Hash,
        path: WorkspacePath,
        source: InvalidLayer,
    },
    #[error("cannot create the mount point `{path}`")]
    MountPoint {
        path: WorkspacePath,
        source: InvalidLayer,
    },
    /// The layer has been removed from the cache, and can be unpacked again.
    #[error("the unpacked copy of layer {layer} is damaged")]
    Damaged { layer: Hash, source: io::Error },
    /// A node with more memory may be able to merge the layers.
    #[error(
        "the environment's list of files exceeds {}, which is the limit for this node's memory (swarm start --memory)",
        format_size(*memory_bytes_max)
    )]
    Memory { memory_bytes_max: u64 },
    #[error("not enough disk space to merge the environment's layers")]
    Quota(#[source] Box<dyn Error + Send + Sync>),
    #[error("cannot merge the environment's layers")]
    Io(#[from] io::Error),
}

/// What is wrong with a layer. Control characters in paths are escaped.
#[derive(Debug, thiserror::Error)]
pub enum InvalidLayer {
    #[error("it is compressed with {0}, which is not supported")]
    UnsupportedCompression(&'static str),
    #[error("it cannot be decompressed")]
    Decompression(#[source] io::Error),
    #[error("its zstd window exceeds the limit of {} MiB", 1 << (ZSTD_WINDOW_LOG_MAX - 20))]
    WindowTooLarge,
    #[error("it is truncated")]
    Truncated,
    #[error("it is not a valid tar archive: {0}")]
    Malformed(&'static str),
    #[error("an entry's extension headers exceed the limit of {} MiB", EXTENSION_BYTES_MAX >> 20)]
    ExtensionTooLarge,
    #[error("the padding at its end exceeds the limit of {} MiB", TRAILER_BYTES_MAX >> 20)]
    TrailerTooLarge,
    #[error("its unpacked size exceeds the limit of {} GiB", LAYER_BYTES_MAX >> 30)]
    TooLarge,
    #[error("the number of entries exceeds the limit of {ENTRIES_MAX}")]
    TooManyEntries,
    #[error("the number of directories exceeds the limit of {DIRECTORIES_MAX}")]
    TooManyDirectories,
    #[error("the paths together exceed the limit of {} MiB", PATH_BYTES_TOTAL_MAX >> 20)]
    PathsTooLarge,
    #[error("the path `{0}` contains `..` or NUL")]
    UnsafePath(String),
    #[error("a path exceeds the limit of {WORKSPACE_PATH_BYTES_MAX} bytes")]
    PathTooLong,
    #[error("a file name exceeds the limit of {NAME_BYTES_MAX} bytes")]
    NameTooLong,
    #[error("a path exceeds the limit of {PATH_DEPTH_MAX} components")]
    PathTooDeep,
    #[error("the symbolic link `{0}` has an invalid target")]
    SymlinkTarget(WorkspacePath),
    #[error("the whiteout `{0}` does not name a file")]
    Whiteout(WorkspacePath),
    #[error("it contains a sparse file, which is not supported")]
    SparseFile,
    #[error("an entry has the unsupported type `{}`", .0.escape_ascii())]
    UnsupportedType(u8),
    #[error("the root must be a directory")]
    RootNotDirectory,
    #[error("one of its parents is not a directory")]
    ParentNotDirectory,
    #[error("it is a hard link to `{0}`, which is missing or a directory")]
    HardLinkTarget(WorkspacePath),
    #[error("the symbolic links that lead to it exceed the limit of {SYMLINKS_FOLLOWED_MAX}")]
    TooManySymlinks,
    #[error("merging exceeds the limit of {MERGE_STEPS_MAX} path lookups")]
    TooManySteps,
}

impl LayerUnpackError {
    /// What the user can do about the error.
    pub fn hint(&self) -> Option<String> {
        match self {
            Self::Invalid { source, .. } => source.hint(),
            Self::Quota(_) => Some(DISK_SPACE_HINT.to_owned()),
            Self::Io(_) | Self::Cancelled => None,
        }
    }
}

impl LayerMergeError {
    /// What the user can do about the error.
    pub fn hint(&self) -> Option<String> {
        match self {
            Self::Invalid { source, .. } | Self::MountPoint { source, .. } => source.hint(),
            Self::Quota(_) => Some(DISK_SPACE_HINT.to_owned()),
            Self::Damaged { .. } | Self::Memory { .. } | Self::Io(_) => None,
        }
    }
}

impl InvalidLayer {
    /// What the user can do about the error.
    pub fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::UnsupportedCompression(_) => "compress the archive with gzip or zstd",
            Self::WindowTooLarge => "compress the archive without `--long`",
            Self::SparseFile => "create the archive with GNU tar, without `--sparse`",
            _ => return None,
        };
        Some(hint.to_owned())
    }
}
