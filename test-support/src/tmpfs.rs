//! In-memory file systems that tests can fill.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A mounted tmpfs. It is unmounted on drop, even if the test panics.
pub struct TmpfsMount(PathBuf);

impl TmpfsMount {
    /// Mounts a tmpfs of `size`, such as `64m`, at `dir`. Returns `None`, and reports the test as
    /// skipped, if the current user may not mount file systems.
    pub fn new(dir: &Path, size: &str) -> Option<Self> {
        fs::create_dir_all(dir).expect("the mount point can be created");
        let mount = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={size}"), "tmpfs"])
            .arg(dir)
            .output();
        if mount.is_ok_and(|output| output.status.success()) {
            return Some(Self(dir.to_owned()));
        }
        crate::skip_missing_prerequisite("only root may mount a tmpfs");
        None
    }

    /// Limits the number of files and directories.
    pub fn limit_inodes(&self, count: usize) {
        let options = format!("remount,nr_inodes={count}");
        let mut mount = Command::new("mount");
        let status = mount.args(["-o", &options]).arg(&self.0).status();
        assert!(status.is_ok_and(|status| status.success()));
    }

    /// The mount point.
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for TmpfsMount {
    fn drop(&mut self) {
        // Unmount lazily, because the node may still have files open.
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}
