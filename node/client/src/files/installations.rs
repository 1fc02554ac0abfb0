//! Recognizes the files that make their surroundings count as installed software.
//!
//! A later job ships such a directory without the rules for the user's files, so no result may put
//! these markers around private ones.

use swarm_protocol::workspace::WorkspacePath;
use swarm_workspace::selector::ENVIRONMENT_MARKERS;

/// The directory that looks like an environment or an installation of Python if `path` exists.
pub(super) fn environment_marked_by(path: &WorkspacePath) -> Option<WorkspacePath> {
    let (name, parent) = (path.file_name()?, path.parent()?);
    if ENVIRONMENT_MARKERS.iter().any(|it| it.as_bytes() == name) {
        return Some(parent);
    }
    let is_standard_library = name == b"os.py"
        && parent.file_name()?.starts_with(b"py")
        && parent.parent()?.file_name()?.starts_with(b"lib");
    parent.ancestors().nth(2).filter(|_| is_standard_library)
}

/// The ordinary directory whose files the metadata of a Python or conda package at `path` can claim.
pub(super) fn directory_claimed_by(path: &WorkspacePath) -> Option<WorkspacePath> {
    let has_suffix = |path: &WorkspacePath, suffixes: [&str; 2]| {
        let name = path.file_name().unwrap_or_default().to_ascii_lowercase();
        suffixes.iter().any(|it| name.ends_with(it.as_bytes()))
    };
    if path.as_bytes().ends_with(b"/info/index.json") {
        return path.ancestors().nth(2);
    }
    let metadata = path
        .ancestors()
        .take(2)
        .find(|it| has_suffix(it, [".dist-info", ".egg-info"]))?;
    metadata
        .parent()
        .filter(|it| !has_suffix(it, ["site-packages", "dist-packages"]))
}

/// The directory that is a package of Python or R, with all of its data files, if `path` exists.
pub(super) fn package_marked_by(path: &WorkspacePath) -> Option<WorkspacePath> {
    path.parent()
        .filter(|_| matches!(path.file_name(), Some(b"__init__.py" | b"DESCRIPTION")))
}
