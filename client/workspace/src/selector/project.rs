//! Finds the project: the directory whose files tasks may use and change without a question.

use std::sync::LazyLock;

use swarm_protocol::workspace::WorkspacePath;

use super::{is_credential, local_path, real_path};

/// Directories that every sandbox has for itself. macOS links them to `/private`.
const TEMPORARY_DIRECTORIES: [&[u8]; 4] =
    [b"/tmp", b"/var/tmp", b"/private/tmp", b"/private/var/tmp"];
/// The default XDG base directories, relative to the home directory.
const BASE_DIRECTORIES: [&[u8]; 5] = [
    b".cache",
    b".config",
    b".local",
    b".local/share",
    b".local/state",
];

/// The git work tree around the working directory, or else the working directory itself.
///
/// The home directory, its ancestors, and the directories for temporary files, credentials or the
/// settings of all programs are no project.
pub fn find_project(
    working_directory: &WorkspacePath,
    home: Option<&WorkspacePath>,
) -> Option<WorkspacePath> {
    if working_directory.ancestors().any(|it| is_credential(&it)) {
        return None;
    }
    let candidates = working_directory.ancestors();
    let candidates = Vec::from_iter(candidates.take_while(|it| can_be_project(it, home)));
    let work_tree = candidates
        .iter()
        .find(|it| local_path(it).join(".git").exists());
    work_tree.or(candidates.first()).cloned()
}

/// Whether a directory is one such as `~/.config`, in which all programs keep their files.
pub(crate) fn is_base_directory(directory: &WorkspacePath, home: Option<&WorkspacePath>) -> bool {
    home.and_then(|home| directory.strip_prefix(home))
        .is_some_and(|it| BASE_DIRECTORIES.contains(&it))
}

pub(crate) fn is_temporary_directory(directory: &WorkspacePath) -> bool {
    TEMPORARY_DIRECTORIES.contains(&directory.as_bytes())
}

fn can_be_project(directory: &WorkspacePath, home: Option<&WorkspacePath>) -> bool {
    // Programs and containers often run with another `HOME`.
    static ACCOUNT_HOME: LazyLock<Option<WorkspacePath>> =
        LazyLock::new(|| real_path(&crate::capture::account_home()?));

    let mut homes = home.into_iter().chain(ACCOUNT_HOME.as_ref());
    !homes.any(|it| it.starts_with(directory))
        && !directory.is_root()
        && !is_temporary_directory(directory)
        && !is_base_directory(directory, home)
}
