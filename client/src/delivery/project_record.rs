//! What the client remembers about a project: the user's answers, and what each command has needed.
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
use swarm_workspace::selector::{find_project, real_path};

use super::state::{remove_expired_records, state_directory, state_error};

/// The subdirectory of the state directory with one file for each project.
const PROJECTS_DIRECTORY: &str = "projects";
/// The label with which a job of calls tells the key of its function.
pub(super) const NEEDS_KEY_LABEL: &str = "function-id";
/// Maximum number of commands whose needs are remembered for a project. The oldest give way.
const COMMANDS_MAX: usize = 50;

/// The record of one project, as seen by the jobs that run the same programs or function.
///
/// Needs are kept by program, so that `wc` does not get the repository that `git` has needed.
#[derive(Clone, Debug)]
pub struct ProjectRecord {
    path: PathBuf,
    needs_key: String,
}

#[derive(Default, Serialize, Deserialize)]
struct StoredProject {
    allowed: BTreeSet<WorkspacePath>,
    without: BTreeSet<WorkspacePath>,
    /// The most recent first.
    #[serde(rename = "programs")]
    needs: Vec<(String, BTreeMap<WorkspacePath, Addition>)>,
}

impl ProjectRecord {
    /// Finds the record of a working directory's project.
    ///
    /// # Errors
    ///
    /// Fails if the user has no private directory for state.
    pub fn open(working_directory: &Path, needs_key: &str) -> Result<Self, ApiError> {
        let directory = real_path(working_directory).unwrap_or_else(WorkspacePath::root);
        let home = std::env::home_dir().and_then(|it| real_path(&it));
        let project = find_project(&directory, home.as_ref()).unwrap_or(directory);
        let name = Hash::of(project.as_bytes());
        Ok(Self {
            path: state_directory()?
                .join(PROJECTS_DIRECTORY)
                .join(name.to_hex()),
            needs_key: needs_key.to_owned(),
        })
    }

    pub(super) fn of_workspace(
        working_directory: &WorkspacePath,
        needs_key: &str,
    ) -> Result<Self, ApiError> {
        Self::open(
            Path::new(OsStr::from_bytes(working_directory.as_bytes())),
            needs_key,
        )
    }

    /// The adjustments for a job whose tasks are also to do `without` some paths.
    pub fn adjustments(&self, without: &BTreeSet<WorkspacePath>) -> WorkspaceAdjustments {
        let stored = self.read();
        let mut needs = stored.needs.into_iter();
        let own = needs.find(|(key, _)| *key == self.needs_key);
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
        stored.needs.retain(|(key, _)| *key != self.needs_key);
        stored
            .needs
            .insert(0, (self.needs_key.clone(), adjustments.additions.clone()));
        stored.needs.truncate(COMMANDS_MAX);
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
