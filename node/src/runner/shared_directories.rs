//! The values of `--allow-folder`: host directories that are shared with commands, such as a NAS
//! mounted on every machine.

use std::path::{Path, PathBuf};
use std::str::FromStr;

use swarm_executor::{OfferedCommands, SandboxHostMount};
use swarm_jobfile::{check_folder, file_stamp};
use swarm_protocol::TaskArrayParameter;

/// Path suffix that makes a shared directory writable.
const WRITABLE_SUFFIX: &str = ":rw";

/// A host directory that commands may access.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AllowedDirectory {
    /// The directory's path, which is the same on the host and in the sandbox.
    pub path: PathBuf,
    /// Whether commands may write to the directory.
    pub is_writable: bool,
}

/// Error parsing a value of `--allow-folder`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ParseAllowedDirectoryError(String);

impl FromStr for AllowedDirectory {
    type Err = ParseAllowedDirectoryError;

    fn from_str(text: &str) -> Result<Self, ParseAllowedDirectoryError> {
        let (path, is_writable) = text
            .strip_suffix(WRITABLE_SUFFIX)
            .map_or((text, false), |path| (path, true));
        check_folder(path).map_err(ParseAllowedDirectoryError)?;
        Ok(Self {
            path: path.into(),
            is_writable,
        })
    }
}

/// Offers these directories to commands, except those that would expose the node's `data_dir`
/// directory or are otherwise unsafe.
pub(crate) fn share_directories(
    offered: &mut OfferedCommands,
    allowed: &[AllowedDirectory],
    data_dir: &Path,
) {
    let directories: Vec<_> = allowed
        .iter()
        .map(|dir| SandboxHostMount::resolve(&dir.path, dir.is_writable))
        .collect();
    offered.share_directories(directories, data_dir);
}

/// Whether an item's file in a shared directory matches the one on the submitting machine. The same
/// path may refer to different disks on different machines.
pub(super) fn shared_file_matches(
    item: &TaskArrayParameter,
    directories: &[SandboxHostMount],
) -> bool {
    let Some(stamp) = item.shared_file() else {
        return true;
    };
    let path = Path::new(&item.text);
    directories
        .iter()
        .any(|directory| path.starts_with(&directory.path))
        && file_stamp(path) == Some(stamp)
}
