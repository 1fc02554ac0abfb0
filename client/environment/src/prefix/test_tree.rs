//! A temporary directory in which tests lay out installations.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

/// In contents and link targets, `@` stands for the directory's path.
pub(crate) struct TestTree {
    pub(crate) root: PathBuf,
    _directory: TempDir,
}

impl TestTree {
    pub(crate) fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        Self {
            root: directory.path().canonicalize().unwrap(),
            _directory: directory,
        }
    }

    pub(crate) fn path(&self, relative: impl AsRef<Path>) -> PathBuf {
        self.root.join(relative)
    }

    pub(crate) fn write(&self, relative: impl AsRef<Path>, content: &str) -> PathBuf {
        let path = self.with_parents(relative.as_ref());
        fs::write(&path, self.expand(content)).unwrap();
        path
    }

    /// Creates an empty file in `directory` for each word of `names`.
    pub(crate) fn touch(&self, directory: &str, names: &str) {
        for name in names.split_whitespace() {
            self.write(Path::new(directory).join(name), "");
        }
    }

    pub(crate) fn executable(&self, relative: &str, content: &str) -> PathBuf {
        // If this process opened the file for writing, a child that another test is forking could
        // inherit it, and running the file would fail with ETXTBSY.
        let path = self.with_parents(Path::new(relative));
        let mut writer = Command::new("sh");
        writer.args(["-c", r#"printf %s "$0" >"$1""#, &self.expand(content)]);
        assert!(writer.arg(&path).status().unwrap().success());
        fs::set_permissions(&path, Permissions::from_mode(0o755)).unwrap();
        path
    }

    pub(crate) fn link(&self, relative: &str, target: &str) -> PathBuf {
        let path = self.with_parents(Path::new(relative));
        symlink(self.expand(target), &path).unwrap();
        path
    }

    fn with_parents(&self, relative: &Path) -> PathBuf {
        let path = self.path(relative);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        path
    }

    fn expand(&self, text: &str) -> String {
        text.replace('@', self.root.to_str().unwrap())
    }
}
