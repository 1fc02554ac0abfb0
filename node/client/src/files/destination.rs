//! Creates and checks the directory that the user has chosen for a job's results.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

use swarm_api::display::sanitize;
use swarm_workspace::selector::{FileSelector, links_on_the_way};

use super::trash::CreatedDirectories;
use super::tree::to_workspace_path;

/// A directory that receives results.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DestinationDirectory {
    pub path: PathBuf,
    /// What had to be created for it, and is removed again by an undo.
    pub(super) created: Option<CreatedDirectories>,
}

impl From<PathBuf> for DestinationDirectory {
    fn from(path: PathBuf) -> Self {
        Self {
            path,
            created: None,
        }
    }
}

/// Creates the directory if it is missing, and returns it with its canonical path.
///
/// # Errors
///
/// If it cannot be created, or [`resolve_destination`] refuses it.
pub(crate) fn create_destination(path: &Path) -> io::Result<DestinationDirectory> {
    let absolute = std::path::absolute(path)?;
    let mut created = None;
    if let Some(existing) = absolute.ancestors().find(|it| it.exists()) {
        let missing = absolute.strip_prefix(existing).map_err(io::Error::other)?;
        let location = join_lexically(existing.canonicalize()?, missing);
        check_links(&absolute, &location)?;
        created = CreatedDirectories::before_creating(&to_workspace_path(&location)?);
    }
    fs::create_dir_all(path)?;
    Ok(DestinationDirectory {
        path: resolve_destination(path)?,
        created,
    })
}

/// Returns the canonical path of an existing directory.
///
/// # Errors
///
/// If it does not exist, or if a link such as a cloned repository's `results` would let the
/// results replace the user's programs, git hooks or settings.
pub(crate) fn resolve_destination(path: &Path) -> io::Result<PathBuf> {
    let canonical = path.canonicalize()?;
    check_links(&std::path::absolute(path)?, &canonical)?;
    Ok(canonical)
}

/// Checks the symbolic links by which an absolute path leads to `canonical`.
fn check_links(path: &Path, canonical: &Path) -> io::Result<()> {
    let links = links_on_the_way(path);
    if links.is_empty() {
        return Ok(());
    }
    let home = env::home_dir().and_then(|it| it.canonicalize().ok());
    let working_directory = env::current_dir().unwrap_or_default();
    let mut selector = FileSelector::in_directory(&working_directory, home.as_deref());
    let target = to_workspace_path(canonical)?;
    if selector.untrusted_link(&links, &target).is_some() {
        return Err(io::Error::other(format!(
            "a symbolic link of a task or another user leads to `{}`; name that path to write there",
            sanitize(&canonical.to_string_lossy())
        )));
    }
    let is_exposed = links.iter().any(|it| selector.may_be_planted(it))
        && (home.is_some_and(|it| it.starts_with(canonical))
            || selector.is_hidden_in_home(&target)
            || overlaps_search_path(canonical));
    let is_in_repository = canonical.iter().any(|it| it.eq_ignore_ascii_case(".git"));
    if is_exposed || is_in_repository || selector.is_hidden_behind(&links) {
        return Err(io::Error::other(format!(
            "a symbolic link leads to `{}`, which may hold your programs or settings; name that path to write there",
            sanitize(&canonical.to_string_lossy())
        )));
    }
    Ok(())
}

/// Appends the names of directories that do not exist yet, and so are no links.
fn join_lexically(mut directory: PathBuf, missing: &Path) -> PathBuf {
    for name in missing {
        if name == ".." {
            directory.pop();
        } else {
            directory.push(name);
        }
    }
    directory
}

/// Whether a canonical path contains a directory of `PATH`, or lies in one.
fn overlaps_search_path(directory: &Path) -> bool {
    let search_path = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&search_path)
        .filter(|entry| entry.is_absolute())
        .map(|entry| entry.canonicalize().unwrap_or(entry))
        .any(|entry| entry.starts_with(directory) || directory.starts_with(&entry))
}
