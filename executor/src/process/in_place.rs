//! Gives a program the submitter's own directory, if the node's owner allows that and the node sees it.
//!
//! Invariants:
//! - A program runs without a sandbox only in place, and only on a node started with `--no-sandbox`.
//! - A sandbox shows only the directories of `--allow-folder`, and to a job of the node's own user
//!   also that job's directory and the user's home. It never shows the node's data directory.
//! - The node does not look for a proof before it has found that the job may use its directory.
//! - A task is handed to a node at most as often as its job allows attempts, so without retries it
//!   runs at most once. Each start is recorded inside the proof, so this needs no node to survive.

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{Mode, OFlags, fsync, mkdirat, openat};
use rustix::io::Errno;
use swarm_protocol::InPlaceProof;

use super::host_directories::resolve;
use super::{OfferedCommands, SandboxHostMount, SandboxedProgram, system_paths};

/// A job's request to run in place.
pub struct InPlaceRequest<'a> {
    pub proof: &'a InPlaceProof,
    /// Whether this node has itself established that the job comes from its own user.
    pub is_from_owner: bool,
    /// The node's data directory, which stays hidden.
    pub data_dir: &'a Path,
}

/// A directory that a job may use, and that is the same as the submitter's.
#[derive(Debug)]
pub struct InPlaceDirectory {
    pub(super) path: PathBuf,
    proof: OwnedFd,
    /// Where the sandbox would otherwise show the node's data directory.
    pub(super) hidden: Vec<PathBuf>,
}

/// Why a node does not run a job in place.
#[derive(Debug, thiserror::Error)]
pub enum InPlaceRefusal {
    #[error("this node runs no commands in place")]
    Unsupported,
    #[error("`{0}` is not installed")]
    NotInstalled(String),
    #[error("this node does not let commands write to `{0}` (swarm start --allow-folder {0}:rw)")]
    NotAllowed(PathBuf),
    #[error("this node does not see the same directory at `{0}` as the submitting machine")]
    DifferentDirectory(PathBuf),
}

/// Why a task may not start.
#[derive(Debug, thiserror::Error)]
pub enum InPlaceStartError {
    #[error(
        "it may have started before, on a node that was then lost or stopped; a task that runs in \
         place is repeated only with `--retries`"
    )]
    AlreadyStarted,
    #[error("cannot record the start of the task in `{}`", .directory.display())]
    Record {
        directory: PathBuf,
        source: io::Error,
    },
}

impl OfferedCommands {
    /// Whether the node can run tasks in place. A sandbox must be traced for that.
    pub(super) fn runs_in_place(&self) -> bool {
        let sandbox = self.sandbox.as_ref();
        self.is_unsandboxed() || sandbox.is_some_and(|it| it.tracing_failure.is_none())
    }

    /// Returns an installed program that runs in the requested directory. Blocks.
    ///
    /// # Errors
    ///
    /// If the job may not use the directory, or the node does not see the submitter's.
    pub fn get_in_place(
        &self,
        name: &str,
        network: bool,
        request: &InPlaceRequest<'_>,
    ) -> Result<SandboxedProgram, InPlaceRefusal> {
        if !self.runs_in_place() {
            return Err(InPlaceRefusal::Unsupported);
        }
        let directory = request.proof.directory();
        let data_dir = resolve(request.data_dir);
        let mut mounts = Vec::new();
        let opened = if self.is_unsandboxed() {
            SandboxHostMount::resolve(directory, true)
        } else {
            mounts = self.mounts_for(request);
            // The innermost mount decides.
            let covering = mounts.iter().rfind(|it| directory.starts_with(&it.path));
            covering
                .filter(|it| it.is_writable)
                .and_then(|it| it.subdirectory(directory))
                .filter(|it| !it.resolved.starts_with(&data_dir))
                .ok_or_else(|| InPlaceRefusal::NotAllowed(directory.to_owned()))?
        };
        let proof = open_proof(&opened, request.proof)
            .ok_or_else(|| InPlaceRefusal::DifferentDirectory(directory.to_owned()))?;
        let path = system_paths(name.as_ref()).find(|path| path.is_file());
        let path = path.ok_or_else(|| InPlaceRefusal::NotInstalled(name.to_owned()))?;
        let hidden = mounts.iter().filter_map(|mount| {
            let inside = data_dir.strip_prefix(&mount.resolved).ok()?;
            Some(mount.path.join(inside))
        });
        let directory = InPlaceDirectory {
            path: directory.to_owned(),
            proof,
            hidden: hidden.collect(),
        };
        Ok(SandboxedProgram {
            in_place: Some(Arc::new(directory)),
            shared_dirs: mounts,
            ..SandboxedProgram::with_sandbox(self.sandbox.clone(), path, network)
        })
    }

    /// The directories that a sandbox shows to a job, parents first.
    fn mounts_for(&self, request: &InPlaceRequest<'_>) -> Vec<SandboxHostMount> {
        let mut mounts = self.shared_dirs.clone();
        // The submitter names its directory without symbolic links.
        let linked = self.shared_dirs.iter().filter(|it| it.path != it.resolved);
        mounts.extend(linked.map(|it| SandboxHostMount {
            path: it.resolved.clone(),
            ..it.clone()
        }));
        if request.is_from_owner {
            let home = std::env::home_dir().filter(|it| it.is_dir() && it.parent().is_some());
            let own = home
                .into_iter()
                .chain([request.proof.directory().to_owned()]);
            for path in own {
                mounts.retain(|it| it.path != path);
                mounts.push(SandboxHostMount::resolve(&path, true));
            }
        }
        mounts.sort_by(|first, second| first.path.cmp(&second.path));
        mounts
    }
}

impl InPlaceDirectory {
    /// Records that the task with this unique name is about to start. Blocks.
    ///
    /// # Errors
    ///
    /// If it has started `starts_max` times already, or the directory cannot be written.
    pub fn record_start(&self, task_name: &str, starts_max: u32) -> Result<(), InPlaceStartError> {
        let failed = |errno: Errno| InPlaceStartError::Record {
            directory: self.path.clone(),
            source: errno.into(),
        };
        for number in 0..starts_max.max(1) {
            // Creating a directory is atomic on network file systems, too.
            match mkdirat(&self.proof, format!("{task_name}.{number}"), Mode::RWXU) {
                Ok(()) => {
                    // Some of them cannot sync a directory, because they never defer its changes.
                    let synced = fsync(&self.proof)
                        .or_else(|it| (it == Errno::INVAL).then_some(()).ok_or(it));
                    return synced.map_err(failed);
                }
                Err(Errno::EXIST) => {}
                Err(errno) => return Err(failed(errno)),
            }
        }
        Err(InPlaceStartError::AlreadyStarted)
    }
}

fn open_proof(directory: &SandboxHostMount, proof: &InPlaceProof) -> Option<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let name = proof.path().file_name()?;
    openat(directory.open().ok()?, name, flags, Mode::empty()).ok()
}
