//! What the client remembers about a project: the user's answers, and what each program has needed.
//!
//! Invariant: the record is in the user's state directory, which no result may change.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Component, Path, PathBuf};

use serde::{Deserialize, Serialize};
use swarm_api::replace_file_durably;
use swarm_api::{ApiError, ErrorCode};
use swarm_protocol::workspace::WorkspacePath;
use swarm_protocol::{Hash, codec};
use swarm_workspace::capture::{Addition, WorkspaceAdjustments};

use super::state::{remove_expired_records, state_directory, state_error};

/// The subdirectory of the state directory with one file for each project.
const PROJECTS_DIRECTORY: &str = "projects";
/// Maximum number of programs whose needs are remembered for a project. The oldest give way.
const PROGRAMS_MAX: usize = 50;

/// The record of one working directory, as seen by the jobs that run one program or function.
///
/// Needs are kept by program, so that `wc` does not get the repository that `git` has needed.
#[derive(Clone, Debug)]
pub struct ProjectRecord {
    path: PathBuf,
    program: String,
}

#[derive(Default, Serialize, Deserialize)]
struct StoredProject {
    allowed: BTreeSet<WorkspacePath>,
    without: BTreeSet<WorkspacePath>,
    /// The most recent first.
    programs: Vec<(String, BTreeMap<WorkspacePath, Addition>)>,
}

impl ProjectRecord {
    /// Finds the record of a working directory.
    ///
    /// # Errors
    ///
    /// Fails if the user has no private directory for state.
    pub fn open(working_directory: &Path, program: &str) -> Result<Self, ApiError> {
        let real = working_directory.canonicalize();
        let name = Hash::of(
            real.as_deref()
                .unwrap_or(working_directory)
                .as_os_str()
                .as_bytes(),
        );
        Ok(Self {
            path: state_directory()?
                .join(PROJECTS_DIRECTORY)
                .join(name.to_hex()),
            program: program.to_owned(),
        })
    }

    pub(super) fn of_workspace(
        working_directory: &WorkspacePath,
        program: &str,
    ) -> Result<Self, ApiError> {
        Self::open(
            Path::new(OsStr::from_bytes(working_directory.as_bytes())),
            program,
        )
    }

    /// The adjustments for a job whose tasks are also to do `without` some paths.
    pub fn adjustments(&self, without: &BTreeSet<WorkspacePath>) -> WorkspaceAdjustments {
        let stored = self.read();
        let mut programs = stored.programs.into_iter();
        let own = programs.find(|(program, _)| *program == self.program);
        WorkspaceAdjustments {
            additions: own.map(|(_, additions)| additions).unwrap_or_default(),
            allowed: stored.allowed,
            without: &stored.without | without,
        }
    }

    /// Stores the additions and the allowed paths, and the user's answer to do `without` some.
    pub(super) fn save(
        &self,
        adjustments: &WorkspaceAdjustments,
        without: &[WorkspacePath],
    ) -> Result<(), ApiError> {
        let mut stored = self.read();
        stored.allowed.extend(adjustments.allowed.iter().cloned());
        stored.without.extend(without.iter().cloned());
        stored
            .programs
            .retain(|(program, _)| *program != self.program);
        stored
            .programs
            .insert(0, (self.program.clone(), adjustments.additions.clone()));
        stored.programs.truncate(PROGRAMS_MAX);
        let directory = self.path.parent().unwrap_or(&self.path);
        replace_file_durably(&self.path, &codec::encode(&stored), 0o600)
            .map_err(|error| state_error(directory, &error))?;
        remove_expired_records(directory);
        Ok(())
    }

    /// Without its record, a project only costs another attempt or question.
    fn read(&self) -> StoredProject {
        let bytes = fs::read(&self.path).unwrap_or_default();
        codec::decode(&bytes, bytes.len()).unwrap_or_default()
    }
}

/// Converts the paths that tasks are to do without. Each stands for itself and for where it leads.
///
/// # Errors
///
/// Fails if a path is too long.
pub fn resolve_without(
    working_directory: &Path,
    paths: &[PathBuf],
) -> Result<BTreeSet<WorkspacePath>, ApiError> {
    let mut resolved = BTreeSet::new();
    for path in paths {
        let mut absolute = PathBuf::new();
        for component in working_directory.join(path).components() {
            match component {
                Component::ParentDir => _ = absolute.pop(),
                component => absolute.push(component),
            }
        }
        let directory = absolute.parent().and_then(|it| it.canonicalize().ok());
        let own_location = directory
            .zip(absolute.file_name())
            .map(|(it, name)| it.join(name));
        for location in [absolute.canonicalize().ok(), own_location, Some(absolute)]
            .into_iter()
            .flatten()
        {
            resolved.insert(
                WorkspacePath::new(location.into_os_string().into_vec()).map_err(|error| {
                    ApiError::with_cause(
                        ErrorCode::Usage,
                        &format!("cannot do without `{}`", path.display()),
                        &error,
                    )
                })?,
            );
        }
    }
    Ok(resolved)
}
