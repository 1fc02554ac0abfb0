//! Recognizes the files that make their surroundings count as installed software.
//!
//! A later job ships such a directory without the rules for the user's files, so no result may put
//! these markers around private ones.

use swarm_environment::{InstallationPrefix, PROGRAM_DIRECTORIES, is_managed_version};
use swarm_protocol::workspace::WorkspacePath;
use swarm_workspace::selector::{ENVIRONMENT_MARKERS, VENV_CHILDREN};

use super::tree::as_std_path;

const SITE_DIRECTORY_NAMES: [&str; 2] = ["site-packages", "dist-packages"];

/// The directory that looks like an environment or an installation of Python if `path` exists.
pub(super) fn environment_marked_by(path: &WorkspacePath) -> Option<WorkspacePath> {
    let (name, parent) = (lowercase_name(path)?, path.parent()?);
    if ENVIRONMENT_MARKERS.iter().any(|it| it.as_bytes() == name) {
        return Some(parent);
    }
    prefix_of_library(&parent).filter(|_| name == b"os.py")
}

/// The prefix whose interpreter would take further import paths from a file at `path`.
pub(super) fn environment_extended_by(path: &WorkspacePath) -> Option<WorkspacePath> {
    let name = String::from_utf8(lowercase_name(path)?).ok()?;
    let site = path.parent()?;
    let names_paths =
        name.ends_with(".pth") || name.ends_with(".egg-link") || name.contains("editable");
    prefix_of_library(&site.parent()?).filter(|_| names_paths && is_site_directory(&site))
}

/// The local installation among whose programs, libraries or records `path` is, or would be.
pub(super) fn installation_around(path: &WorkspacePath) -> Option<WorkspacePath> {
    let is_section = |it: &WorkspacePath| {
        let mut names = VENV_CHILDREN
            .iter()
            .chain(&ENVIRONMENT_MARKERS)
            .chain(&PROGRAM_DIRECTORIES);
        // The file system may ignore case.
        it.file_name()
            .is_some_and(|it| names.any(|name| it.eq_ignore_ascii_case(name.as_bytes())))
    };
    let sections = path.ancestors().filter(is_section);
    let mut roots = sections.filter_map(|it| it.parent());
    roots.find(|it| InstallationPrefix::at(as_std_path(it)).is_some())
}

/// The prefix of a directory such as `PREFIX/lib/python3.11`.
fn prefix_of_library(directory: &WorkspacePath) -> Option<WorkspacePath> {
    let is_library = lowercase_name(directory)?.starts_with(b"py")
        && lowercase_name(&directory.parent()?)?.starts_with(b"lib");
    directory.ancestors().nth(2).filter(|_| is_library)
}

fn is_site_directory(directory: &WorkspacePath) -> bool {
    let name = lowercase_name(directory).unwrap_or_default();
    SITE_DIRECTORY_NAMES.iter().any(|it| it.as_bytes() == name)
}

/// The file system may ignore case.
fn lowercase_name(path: &WorkspacePath) -> Option<Vec<u8>> {
    path.file_name().map(<[u8]>::to_ascii_lowercase)
}

/// The directory whose files the metadata of a Python or conda package at `path` can claim.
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
    let directory = metadata.parent()?;
    if !is_site_directory(&directory) {
        return Some(directory);
    }
    // A `RECORD` also lists scripts and data, anywhere in the prefix.
    prefix_of_library(&directory.parent()?)
}

/// Whether a local directory, which need not exist yet, is shipped without the user's patterns, if it is outside the project.
pub(super) fn is_installation(directory: &WorkspacePath) -> bool {
    let local = as_std_path(directory);
    is_site_directory(directory)
        || local.join("DESCRIPTION").is_file()
        || is_managed_version(local)
        || InstallationPrefix::at(local).is_some()
}

/// Whether a local directory is a package or an installation, or has packages that were installed into it.
pub(super) fn has_packages(directory: &WorkspacePath) -> bool {
    let entries = as_std_path(directory).read_dir().into_iter().flatten();
    let mut children = entries
        .flatten()
        .filter_map(|it| directory.join(it.file_name().as_encoded_bytes()).ok());
    is_installation(directory)
        || children.any(|it| {
            package_marked_by(&it)
                .or(directory_claimed_by(&it))
                .is_some()
        })
}

/// The directory that is a package of Python or R, with all of its data files, if `path` exists.
pub(super) fn package_marked_by(path: &WorkspacePath) -> Option<WorkspacePath> {
    path.parent()
        .filter(|_| matches!(path.file_name(), Some(b"__init__.py" | b"DESCRIPTION")))
}
