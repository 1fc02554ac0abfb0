//! Runs the user's installers and version managers, and guards the directories that they fill.
//!
//! Invariant: an installation is used only after it was marked complete. It is built at its final
//! path, because installers write that path into the files.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::{env, io, path};

use swarm_protocol::Hash;

/// How many lines of a failed tool's output are shown.
const OUTPUT_LINES_MAX: usize = 12;
/// The length of an installation's name in hex digits. conda limits the length of a prefix.
const INSTALLATION_NAME_LENGTH: usize = 24;
const COMPLETION_MARKER: &str = "complete";

/// Why a program such as conda, pip or pyenv failed.
#[derive(Debug, thiserror::Error)]
pub enum ExternalToolError {
    #[error("cannot run `{tool}`")]
    Start { tool: PathBuf, source: io::Error },
    #[error("`{tool}` failed ({status}){last_lines}")]
    Failed {
        tool: PathBuf,
        status: ExitStatus,
        /// The end of its output, with a line break before each line.
        last_lines: String,
    },
    #[error("the output of `{tool}` is not as expected{last_lines}")]
    UnexpectedOutput { tool: PathBuf, last_lines: String },
}

/// A directory in the cache, locked against other processes until this is dropped.
pub(crate) struct CachedInstallation {
    directory: PathBuf,
    _lock: File,
}

impl ExternalToolError {
    pub(crate) fn unexpected(command: &Command, output: &[u8]) -> Self {
        Self::UnexpectedOutput {
            tool: command.get_program().into(),
            last_lines: last_lines(output),
        }
    }
}

impl CachedInstallation {
    /// Locks the installation for `key` in `parent`. Calls `on_wait` if another process has it.
    pub(crate) fn lock(parent: &Path, key: Hash, on_wait: &dyn Fn()) -> io::Result<Self> {
        create_private_directory(parent)?;
        let directory = parent
            .canonicalize()?
            .join(&key.to_hex()[..INSTALLATION_NAME_LENGTH]);
        let lock = File::create(directory.with_extension("lock"))?;
        if lock.try_lock().is_err() {
            if !directory.join(COMPLETION_MARKER).exists() {
                on_wait();
            }
            lock.lock()?;
        }
        Ok(Self {
            directory,
            _lock: lock,
        })
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.directory.join(COMPLETION_MARKER).exists()
    }

    /// Leaves an empty directory, without the remains of an interrupted installation.
    pub(crate) fn clear(&self) -> io::Result<()> {
        if self.is_complete() {
            fs::remove_file(self.directory.join(COMPLETION_MARKER))?;
        }
        if self.directory.exists() {
            fs::remove_dir_all(&self.directory)?;
        }
        create_private_directory(&self.directory)
    }

    pub(crate) fn mark_complete(&self) -> io::Result<()> {
        fs::write(self.directory.join(COMPLETION_MARKER), "")
    }
}

/// Runs a command without input, and returns its standard output.
pub(crate) fn run_tool(command: &mut Command) -> Result<Vec<u8>, ExternalToolError> {
    let tool = PathBuf::from(command.get_program());
    match command.stdin(Stdio::null()).output() {
        Err(source) => Err(ExternalToolError::Start { tool, source }),
        Ok(output) if output.status.success() => Ok(output.stdout),
        Ok(output) => Err(ExternalToolError::Failed {
            tool,
            status: output.status,
            last_lines: match output.stderr.trim_ascii() {
                [] => last_lines(&output.stdout),
                stderr => last_lines(stderr),
            },
        }),
    }
}

/// The absolute path of the first program called `name` in a value of `PATH`.
pub(crate) fn find_tool(name: &str, search_path: &OsStr) -> Option<PathBuf> {
    let mut candidates = env::split_paths(search_path).map(|directory| directory.join(name));
    path::absolute(candidates.find(|it| is_executable_file(it))?).ok()
}

pub(crate) fn is_executable_file(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|it| it.is_file() && it.mode() & 0o111 != 0)
}

pub(crate) fn create_private_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

fn last_lines(output: &[u8]) -> String {
    let output = String::from_utf8_lossy(output);
    let lines: Vec<&str> = output.lines().filter(|it| !it.trim().is_empty()).collect();
    let shown = &lines[lines.len().saturating_sub(OUTPUT_LINES_MAX)..];
    shown.iter().flat_map(|line| ["\n  ", line]).collect()
}
