//! Why an environment cannot be inferred.

use std::io;
use std::path::{Path, PathBuf};

use swarm_protocol::InvalidEnvironmentManifest;

use super::{AUTO_SHIP_BYTES_MAX, gigabytes};
use swarm_protocol::workspace::WorkspacePath;
use swarm_workspace::selector::WithheldFileReason;

use crate::{LayerPackError, PrefixError};

/// Why [`infer_environment`](super::infer_environment) failed.
#[derive(Debug, thiserror::Error)]
pub enum InferenceError {
    #[error("cannot read `{path}`")]
    Read { path: PathBuf, source: io::Error },
    #[error("cannot ship `{0}`, which is neither a program in `PATH` nor an existing path")]
    NotFound(String),
    #[error("cannot ship `{0}`, whose name suggests a credential")]
    Credential(PathBuf),
    #[error("cannot ship `{target}` by way of the link `{link}`, because it {reason}")]
    LinkToWithheldFile {
        reason: WithheldFileReason,
        link: WorkspacePath,
        target: WorkspacePath,
    },
    #[error("cannot ship all of `{0}`, which may hold private files")]
    PrivateDirectory(PathBuf),
    #[error("cannot ship `{0}`, which is in swarm's trash")]
    InTrash(PathBuf),
    #[error("cannot ship `{0}`, which contains the working directory")]
    ContainsWorkingDirectory(PathBuf),
    #[error("cannot ship `{0}`, which belongs to this machine's system or configuration")]
    SystemPath(PathBuf),
    #[error("`{0}` is a macOS program, but commands run on Linux")]
    MachOProgram(PathBuf),
    #[error("this machine's software cannot be shipped, because commands run on Linux")]
    NotLinux,
    #[error("`{0}` is not installed on this machine, so the environment cannot include it")]
    MissingProgram(String),
    #[error(
        "the environment has {}, but at most {} are shipped automatically",
        gigabytes(*unpacked_bytes),
        gigabytes(AUTO_SHIP_BYTES_MAX)
    )]
    TooLarge { unpacked_bytes: u64 },
    #[error("`{0}` is not a valid name for a program that nodes must have")]
    InvalidProgramName(String),
    #[error("`{0}` is not a valid environment variable")]
    InvalidVariable(String),
    #[error("`{0}` is not a normalized absolute path")]
    InvalidPath(PathBuf),
    #[error(transparent)]
    Manifest(#[from] InvalidEnvironmentManifest),
    #[error(transparent)]
    Prefix(#[from] PrefixError),
    #[error(transparent)]
    Pack(#[from] LayerPackError),
}

impl InferenceError {
    /// What the user can do about it.
    pub fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::Credential(_) => {
                "give credentials to nodes with `swarm start --secret`; rename any other file"
            }
            Self::LinkToWithheldFile { .. } => "name that path itself if you want to ship it",
            Self::InTrash(_) => "restore it with `swarm undo`, or copy it elsewhere",
            Self::PrivateDirectory(_) => "name only the directories that the program needs",
            Self::ContainsWorkingDirectory(_) => {
                "shipped files are read-only; send data as inputs instead, or work from another directory"
            }
            Self::MachOProgram(_) | Self::NotLinux => {
                "submit from a Linux machine, or run a Linux build with `--image`"
            }
            Self::NotFound(_) | Self::MissingProgram(_) => {
                "check the spelling, or install it on this machine"
            }
            Self::Manifest(InvalidEnvironmentManifest::TooManyMounts(_)) => {
                "name a directory that contains most of them in the `with` option"
            }
            Self::Prefix(error) => return error.hint(),
            Self::Pack(error) => return error.hint(),
            _ => return None,
        };
        Some(hint.to_owned())
    }

    pub(super) fn read(path: &Path, source: io::Error) -> Self {
        let path = path.to_owned();
        Self::Read { path, source }
    }
}
