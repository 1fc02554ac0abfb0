//! Makes files of the node reachable from a [`TaskDirectories`](crate::TaskDirectories).

use std::path::{Path, PathBuf};
use std::{fs, io};

use tempfile::TempPath;

/// The path of `file` relative to a wasm host's working directory `dir`. The host may lack
/// permission to traverse the absolute path.
pub fn relative_to_host_dir(dir: &Path, file: &Path) -> PathBuf {
    let relative = dir
        .parent()
        .and_then(|scratch| file.strip_prefix(scratch).ok());
    Path::new("..").join(relative.unwrap_or(file))
}

/// Hard-links a file into `in_dir` under a temporary name, falling back to a copy. The link is
/// removed on drop.
pub fn link_temporarily(file: &Path, in_dir: &Path) -> io::Result<TempPath> {
    let link = |destination: &Path| match fs::hard_link(file, destination) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
            fs::copy(file, destination).map(drop)
        }
        linked => linked,
    };
    Ok(tempfile::Builder::new()
        .make_in(in_dir, link)?
        .into_temp_path())
}
