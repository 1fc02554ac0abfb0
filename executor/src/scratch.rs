//! Temporary directories that tasks write to.

use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::remove_tree;

/// A temporary directory that is removed on drop.
#[derive(Debug)]
pub struct ScratchDir(PathBuf);

impl ScratchDir {
    /// Creates an empty directory in `parent` whose name starts with `prefix`.
    pub fn new(prefix: &str, parent: &Path) -> io::Result<Self> {
        tempfile::Builder::new()
            .prefix(prefix)
            .tempdir_in(parent)
            .map(|dir| Self(dir.keep()))
    }

    /// The current path of the directory.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Moves the directory into a `parent` that other processes can modify. From then on its path
    /// cannot be trusted, and nothing may be created through it.
    pub fn move_into(&mut self, parent: &Path) -> io::Result<()> {
        let destination = parent.join(self.0.file_name().unwrap_or_default());
        fs::rename(&self.0, &destination)?;
        self.0 = destination;
        Ok(())
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        // Anything left behind is removed when the node next starts.
        let _ignored = remove_tree(&self.0);
    }
}

#[cfg(test)]
mod tests {
    use std::env;
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn deeply_nested_directory_is_removed() {
        let parent = tempfile::tempdir().unwrap();
        let top = ScratchDir::new("task-", parent.path()).unwrap();
        // Build the tree from the inside out, since the full path would exceed `PATH_MAX`.
        let [inner, outer] = ["inner", "outer"].map(|name| top.path().join(name));
        fs::create_dir(&inner).unwrap();
        for _ in 0..20_000 {
            fs::create_dir(&outer).unwrap();
            fs::rename(&inner, outer.join("d")).unwrap();
            fs::rename(&outer, &inner).unwrap();
        }
        fs::write(inner.join("file"), "x").unwrap();
        fs::set_permissions(&inner, PermissionsExt::from_mode(0o000)).unwrap();
        symlink(env::temp_dir(), top.path().join("link")).unwrap();
        drop(top);
        assert_eq!(fs::read_dir(parent.path()).unwrap().count(), 0);
        assert!(env::temp_dir().is_dir());
    }
    #[test]
    fn symlink_replacing_the_directory_is_removed_without_following_it() {
        let parent = tempfile::tempdir().unwrap();
        let [kept, outside] = [parent.path().join("kept"), parent.path().join("kept/file")];
        fs::create_dir(&kept).unwrap();
        fs::write(&outside, "x").unwrap();
        let task = ScratchDir::new("task-", parent.path()).unwrap();
        fs::remove_dir(task.path()).unwrap();
        symlink(&kept, task.path()).unwrap();
        let link = task.path().to_owned();
        drop(task);
        assert!(outside.exists() && !link.is_symlink());
    }
}
