//! Why a workspace cannot be captured, and what the user can do about it.

use std::io;
use std::path::PathBuf;

use swarm_protocol::workspace::{SYSTEM_FILES_MAX, WorkspacePath};

use super::WithheldReason;
use crate::selector::{IgnorePatternError, WithheldFileReason};

/// Why the files of a job cannot be captured.
#[derive(Debug, thiserror::Error)]
pub enum CaptureError {
    #[error("cannot find the working directory `{}`", .0.display())]
    MissingWorkingDirectory(PathBuf),
    #[error("tasks cannot run in the system directory `{0}`")]
    SystemWorkingDirectory(WorkspacePath),
    #[error("{user} uses `{name}`, which is not passed on to tasks ({reason})")]
    Withheld {
        /// `the command`, or the script with its path.
        user: String,
        /// The name of a variable or of a bash function.
        name: String,
        reason: WithheldReason,
    },
    #[error("`{0}` is a pipe, which tasks cannot read or write")]
    Pipe(WorkspacePath),
    #[error("the command uses file descriptor {0}, which is not passed on to tasks")]
    InheritedDescriptor(u32),
    #[error("`{0}` would erase only a copy, and leave the data on the nodes and in the trash")]
    SecureErasure(&'static str),
    #[error("cannot send the system directory `{0}`")]
    SystemDirectory(WorkspacePath),
    #[error("cannot send `{0}`, because nodes cannot have a file at that path")]
    UnsupportedLocation(WorkspacePath),
    #[error("the job exceeds the limit of {SYSTEM_FILES_MAX} files from `/etc` and `/usr`")]
    TooManySystemFiles,
    #[error("cannot include `{}`, which does not exist", .0.display())]
    MissingInclude(PathBuf),
    #[error("cannot send all of `{0}`")]
    ProtectedInclude(WorkspacePath),
    #[error("`{0}` is in swarm's trash, which is never sent")]
    InTrash(WorkspacePath),
    #[error("an item names `{0}`, which is outside the project and may hold credentials")]
    ExternalCredential(WorkspacePath),
    #[error("the symbolic link `{link}` leads to `{target}`, which {reason}")]
    LinkToWithheldFile {
        reason: WithheldFileReason,
        link: WorkspacePath,
        target: WorkspacePath,
    },
    #[error(transparent)]
    IgnorePattern(#[from] IgnorePatternError),
    #[error("cannot read `{}`", path.display())]
    Read { path: PathBuf, source: io::Error },
}

impl CaptureError {
    /// What the user can do, apart from changing an option.
    pub fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::Withheld { reason, .. } if reason.can_be_passed() => return None,
            Self::Withheld { .. } => "put the value in a file, and read that in the command",
            Self::SecureErasure(_) => "run it without swarm, or use `rm` if the data is not secret",
            Self::InheritedDescriptor(number) => {
                return Some(format!(
                    "open it in the command, for example by starting it with `exec {number}>>FILE;`"
                ));
            }
            Self::MissingWorkingDirectory(_) | Self::SystemWorkingDirectory(_) => {
                "change to another directory, such as one in your home directory"
            }
            Self::Pipe(_) => {
                "use a regular file, or quote `<(...)` so that each task runs it by itself"
            }
            Self::SystemDirectory(_) | Self::UnsupportedLocation(_) | Self::TooManySystemFiles => {
                "copy what the tasks need into the working directory"
            }
            Self::ProtectedInclude(_) => "name the files or subdirectories that the tasks need",
            Self::InTrash(_) => {
                "leave out `*swarm-trash-*` and `.swarm-tmp-*`, or empty the trash with `swarm prune --trash`"
            }
            Self::IgnorePattern(_) => "patterns have the syntax of `.gitignore`",
            Self::LinkToWithheldFile { .. }
            | Self::ExternalCredential(_)
            | Self::MissingInclude(_)
            | Self::Read { .. } => {
                return None;
            }
        };
        Some(hint.to_owned())
    }
}
