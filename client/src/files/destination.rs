//! Creates and checks the directory that the user has chosen for a job's results.

use std::path::{Path, PathBuf};
use std::{fs, io};

use swarm_api::display::sanitize;
use swarm_workspace::selector::{is_foreign_link, links_on_the_way};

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
/// If it does not exist, or if another user has put a symbolic link on the way to it.
pub(crate) fn resolve_destination(path: &Path) -> io::Result<PathBuf> {
    let canonical = path.canonicalize()?;
    check_links(&std::path::absolute(path)?, &canonical)?;
    Ok(canonical)
}

/// Checks the symbolic links by which an absolute path leads to `canonical`.
fn check_links(path: &Path, canonical: &Path) -> io::Result<()> {
    if links_on_the_way(path)
        .iter()
        .any(|(link, _)| is_foreign_link(link))
    {
        return Err(io::Error::other(format!(
            "a symbolic link of another user leads to `{}`; name that path to write there",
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
