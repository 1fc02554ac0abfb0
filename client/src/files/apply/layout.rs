//! Maps the paths of a workspace to local paths, and names the copies that conflicts leave.
//!
//! Invariant: two workspace paths never map to the same local path.

use std::path::Path;
use std::{fs, io};

use swarm_protocol::workspace::WorkspacePath;
use swarm_workspace::selector::{APPENDED_INFIX, CONFLICT_INFIX};

use super::problem::{ApplyProblem, ProblemKind, Refusal};
use super::{ApplyError, Destination};
use crate::files::destination::DestinationDirectory;
use crate::files::tree::to_workspace_path;

/// The subdirectory that receives paths outside the working directory.
const OUTSIDE_NAME: &[u8] = b"swarm-outside";

#[derive(Clone)]
pub(super) struct DestinationLayout {
    working_directory: WorkspacePath,
    /// The canonical path of [`Destination::Below`].
    root: Option<WorkspacePath>,
}

impl DestinationLayout {
    pub(super) fn new(
        working_directory: &WorkspacePath,
        destination: &Destination,
    ) -> Result<Self, ApplyError> {
        let root = match destination {
            Destination::InPlace => None,
            Destination::Below(DestinationDirectory { path, .. }) => {
                Some(create_root(path).map_err(|source| ApplyError::Destination {
                    path: path.clone(),
                    source,
                })?)
            }
        };
        Ok(Self {
            working_directory: working_directory.clone(),
            root,
        })
    }

    pub(super) const fn root(&self) -> Option<&WorkspacePath> {
        self.root.as_ref()
    }

    /// The local directory that stands for the working directory.
    pub(super) fn directory(&self) -> &WorkspacePath {
        self.root().unwrap_or(&self.working_directory)
    }

    pub(super) const fn is_in_place(&self) -> bool {
        self.root.is_none()
    }

    /// The workspace path that receives a change to `path` by a task with this subdirectory.
    pub(super) fn redirect(
        &self,
        path: &WorkspacePath,
        subdirectory: Option<&str>,
    ) -> Result<WorkspacePath, Refusal> {
        let Some(name) = subdirectory else {
            return Ok(path.clone());
        };
        let root = self.working_directory.join(name.as_bytes());
        self.rebase(path, &root.map_err(|_| Refusal::Unmappable)?)
    }

    /// The local path of a workspace path.
    pub(super) fn locate(&self, path: &WorkspacePath) -> Result<WorkspacePath, Refusal> {
        match &self.root {
            Some(root) => self.rebase(path, root),
            None => Ok(path.clone()),
        }
    }

    /// The local directory that receives `path`, if that is outside the working directory and is
    /// not delivered in place.
    pub(super) fn outside_directory(
        &self,
        path: &WorkspacePath,
        subdirectory: Option<&str>,
    ) -> Option<WorkspacePath> {
        let is_moved = self.root.is_some() || subdirectory.is_some();
        if !is_moved || path.starts_with(&self.working_directory) {
            return None;
        }
        let top = self.redirect(&self.working_directory, subdirectory).ok()?;
        self.locate(&top).ok()?.join(OUTSIDE_NAME).ok()
    }

    /// Whether `path` is the working directory or above it, and is not delivered in place. What
    /// stands for it here belongs to the user, so a task may neither replace it nor set its mode.
    pub(super) fn is_protected(&self, path: &WorkspacePath, subdirectory: Option<&str>) -> bool {
        let is_moved = self.root.is_some() || subdirectory.is_some();
        is_moved && self.working_directory.starts_with(path)
    }

    /// Formats a local path for a message.
    pub(super) fn display(&self, local: &WorkspacePath) -> String {
        local.display_from(self.directory())
    }

    pub(super) fn problem(&self, local: &WorkspacePath, kind: ProblemKind) -> ApplyProblem {
        let path = self.display(local);
        ApplyProblem { path, kind }
    }

    fn rebase(&self, path: &WorkspacePath, root: &WorkspacePath) -> Result<WorkspacePath, Refusal> {
        let prefix = if root.is_root() { &[] } else { root.as_bytes() };
        let bytes = match path.strip_prefix(&self.working_directory) {
            Some([]) => return Ok(root.clone()),
            Some(relative) if relative.split(|it| *it == b'/').next() == Some(OUTSIDE_NAME) => {
                return Err(Refusal::Unmappable);
            }
            Some(relative) => [prefix, b"/", relative].concat(),
            None => [prefix, b"/", OUTSIDE_NAME, path.as_bytes()].concat(),
        };
        WorkspacePath::new(bytes).map_err(|_| Refusal::Unmappable)
    }
}

fn create_root(path: &Path) -> io::Result<WorkspacePath> {
    fs::create_dir_all(path)?;
    to_workspace_path(&fs::canonicalize(path)?)
}

/// The suffix of a task's version of a file in a conflict.
pub(super) fn conflict_suffix(task_index: u32) -> String {
    format!("{CONFLICT_INFIX}{}", task_number(task_index))
}

/// The suffix of a file with the bytes that a task could not append.
pub(super) fn appended_suffix(task_index: u32) -> String {
    format!("{APPENDED_INFIX}{}", task_number(task_index))
}

/// Messages and `{#}` count tasks from 1.
fn task_number(task_index: u32) -> u64 {
    u64::from(task_index) + 1
}
