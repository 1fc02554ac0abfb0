//! Finds bubblewrap: the machine's own, or a copy that `swarm add` has installed beside this program.

use std::env;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::SYSTEM_BIN_DIRS;

/// The directory beside the `swarm` executable that may hold bubblewrap from another machine, with
/// its libraries and their dynamic loader.
pub const BUBBLEWRAP_BUNDLE_DIRECTORY: &str = "bubblewrap";
/// The name of bubblewrap in a bundle.
pub const BUBBLEWRAP_BUNDLE_PROGRAM: &str = "program";
/// The name of the dynamic loader in a bundle, which is then the name of bubblewrap's processes.
pub const BUBBLEWRAP_BUNDLE_LOADER: &str = "bwrap";

/// An installation of bubblewrap.
#[derive(Clone, Debug)]
pub(super) enum Bubblewrap {
    /// The path of the executable.
    Installed(PathBuf),
    /// The directory of a bundle.
    Bundled(PathBuf),
}

impl Bubblewrap {
    /// The installations of this machine, in the order in which they are tried.
    pub(super) fn candidates() -> impl Iterator<Item = Self> {
        let executable = env::current_exe().ok();
        let bundle = executable
            .and_then(|it| Some(it.parent()?.join(BUBBLEWRAP_BUNDLE_DIRECTORY)))
            .filter(|it| it.join(BUBBLEWRAP_BUNDLE_PROGRAM).is_file())
            .filter(|it| is_trusted_directory(it));
        let installed = find_installed_bubblewrap().map(Self::Installed);
        installed.into_iter().chain(bundle.map(Self::Bundled))
    }

    /// A command to which bubblewrap's arguments can be added.
    pub(super) fn command(&self) -> Command {
        match self {
            Self::Installed(path) => Command::new(path),
            Self::Bundled(directory) => {
                let mut command = Command::new(directory.join(BUBBLEWRAP_BUNDLE_LOADER));
                command.arg("--library-path").arg(directory);
                command.arg(directory.join(BUBBLEWRAP_BUNDLE_PROGRAM));
                command
            }
        }
    }
}

/// Looks for `bwrap` in `PATH` and in the system's directories.
pub fn find_installed_bubblewrap() -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let system = SYSTEM_BIN_DIRS.iter().map(|it| Path::new(it).to_owned());
    let mut candidates = env::split_paths(&path)
        // A relative entry would run a project's own program, outside any sandbox.
        .filter(|it| it.is_absolute())
        .chain(system)
        .map(|it| it.join("bwrap"));
    candidates.find(|it| it.is_file())
}

/// Whether only this user or root can have put files into a directory. The executable beside it may
/// be in a place such as `/tmp`.
fn is_trusted_directory(path: &Path) -> bool {
    const WRITABLE_BY_OTHERS: u32 = 0o002;

    let owners = [0, rustix::process::geteuid().as_raw()];
    path.symlink_metadata().is_ok_and(|it| {
        it.is_dir() && owners.contains(&it.uid()) && it.mode() & WRITABLE_BY_OTHERS == 0
    })
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::{PermissionsExt as _, chown, symlink};

    use super::*;

    #[test]
    fn bundle_that_another_user_may_have_written_is_not_trusted() {
        let parent = tempfile::tempdir().unwrap();
        let (bundle, link) = (parent.path().join("bundle"), parent.path().join("link"));
        fs::create_dir(&bundle).unwrap();
        symlink(&bundle, &link).unwrap();
        assert!(!is_trusted_directory(&link));
        for (mode, is_trusted) in [(0o777, false), (0o755, true)] {
            fs::set_permissions(&bundle, Permissions::from_mode(mode)).unwrap();
            assert_eq!(is_trusted_directory(&bundle), is_trusted);
        }
        // Only root can give a directory away.
        if chown(&bundle, Some(4321), None).is_ok() {
            assert!(!is_trusted_directory(&bundle));
        }
    }
}
