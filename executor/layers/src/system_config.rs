//! System configuration: the parts of `/etc` and `/var` that are mounted into command sandboxes.
//!
//! Invariants:
//! - Only allow-listed paths are mounted, because these directories also hold passwords and tokens
//!   in world-readable files.
//! - Everything mounted is world-readable, so a node that runs as root exposes no more than any
//!   other.
//! - No socket is mounted.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use glob::Pattern;
use parking_lot::Mutex;

/// Glob patterns for the configuration that installed programs need in order to start. Add a
/// directory only if its package documents no file there as holding credentials. Otherwise add
/// individual files, as for Maven, whose `settings.xml` holds passwords.
const ALLOWED_PATTERNS: &[&str] = &[
    // The dynamic linker and the C library.
    "etc/alternatives",
    "etc/ld.so.*",
    "etc/locale.alias",
    "etc/localtime",
    "etc/nsswitch.conf",
    "etc/protocols",
    "etc/services",
    // The name of the distribution.
    "etc/os-release",
    // File types.
    "etc/magic",
    "etc/mime.types",
    // Certificate authorities.
    "etc/ca-certificates",
    "etc/crypto-policies",
    "etc/pki/ca-trust",
    "etc/pki/java",
    "etc/pki/tls/certs",
    "etc/pki/tls/openssl.cnf",
    "etc/ssl/certs",
    "etc/ssl/openssl.cnf",
    "var/lib/ca-certificates",
    // Language runtimes and build tools.
    "etc/R",
    "etc/java",
    "etc/java-*",
    "etc/julia",
    "etc/matplotlibrc",
    "etc/maven/logging",
    "etc/maven/m2.conf",
    "etc/octave",
    "etc/octave*.conf",
    "etc/openmpi",
    "etc/php/*/cli/conf.d",
    "etc/php/*/mods-available",
    "etc/python3*",
    "etc/tcltk",
    "var/lib/ghc",
    // Documents, fonts and dictionaries.
    "etc/fonts",
    "etc/ghostscript",
    "etc/groff",
    "etc/libreoffice",
    "etc/papersize",
    "etc/sgml",
    "etc/texmf",
    "etc/xml",
    "var/lib/aspell",
    "var/lib/dictionaries-common",
    "var/lib/ghostscript",
    "var/lib/libreoffice",
    "var/lib/sgml-base",
    "var/lib/texmf",
    // Graphics.
    "etc/ImageMagick-*",
    "etc/OpenCL",
    "etc/X11/rgb.txt",
    "etc/povray",
];

/// Directories whose mtime changes when packages are installed: `/etc` and the package managers'
/// databases.
const PACKAGE_STATE_DIRS: [&str; 4] = [
    "/etc",
    "/var/lib/dpkg",
    "/var/lib/rpm",
    "/var/lib/pacman/local",
];

/// The host configuration paths that commands can see. The scan is slow, so the result is cached
/// until packages are installed.
pub fn visible_config_paths() -> Arc<[PathBuf]> {
    static CACHE: Mutex<Option<(SystemTime, Arc<[PathBuf]>)>> = Mutex::new(None);
    let mtime = PACKAGE_STATE_DIRS.iter().filter_map(|location| {
        fs::metadata(location)
            .and_then(|metadata| metadata.modified())
            .ok()
    });
    let mtime = mtime.max().unwrap_or(SystemTime::UNIX_EPOCH);
    let mut cache = CACHE.lock();
    match &*cache {
        Some((cached_mtime, paths)) if *cached_mtime == mtime => Arc::clone(paths),
        _ => {
            let paths: Arc<[PathBuf]> = visible_paths_under(Path::new("/")).into();
            *cache = Some((mtime, Arc::clone(&paths)));
            paths
        }
    }
}

/// Whether an absolute path is one of [`visible_config_paths`] or lies inside one.
pub fn is_visible_config(path: &Path) -> bool {
    let visible_paths = visible_config_paths();
    visible_paths.iter().any(|it| path.starts_with(it))
}

/// The allow-listed, world-readable configuration paths under `root`.
pub(crate) fn visible_paths_under(root: &Path) -> Vec<PathBuf> {
    let root = PathBuf::from(Pattern::escape(&root.to_string_lossy()));
    let matches = |pattern: &&str| {
        glob::glob(&root.join(pattern).to_string_lossy()).expect("the patterns are valid")
    };
    // Glob errors can be ignored: a directory that cannot be listed is not world-readable, so it
    // would not be mounted anyway.
    ALLOWED_PATTERNS
        .iter()
        .flat_map(matches)
        .flatten()
        .flat_map(|location| world_readable_subtrees(&location))
        .collect()
}

/// The largest subtrees of a path that are entirely world-readable. Symlinks in them are ignored,
/// since they resolve inside the sandbox.
fn world_readable_subtrees(location: &Path) -> Vec<PathBuf> {
    let Ok(metadata) = fs::metadata(location) else {
        return Vec::new();
    };
    let whole = vec![location.to_owned()];
    if metadata.is_file() && metadata.mode() & 0o4 != 0 {
        return whole;
    }
    if !metadata.is_dir() || metadata.mode() & 0o5 != 0o5 {
        return Vec::new();
    }
    let children = fs::read_dir(location)
        .into_iter()
        .flatten()
        .flatten()
        .filter(|entry| !entry.file_type().is_ok_and(|kind| kind.is_symlink()));
    let children: Vec<_> = children
        .map(|entry| entry.path())
        .map(|path| (world_readable_subtrees(&path), path))
        .collect();
    if children.iter().all(|(parts, path)| parts.iter().eq([path])) {
        return whole;
    }
    children.into_iter().flat_map(|(parts, _)| parts).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn symlink_from_usr_does_not_expose_config_file() {
        let root = tempfile::tempdir().unwrap();
        let needed = ["etc/java-17-openjdk/jvm.cfg", "etc/maven/m2.conf"];
        let with_credentials = ["etc/environment", "etc/maven/settings.xml", "etc/npmrc"];
        fs::create_dir(root.path().join("usr")).unwrap();
        for (number, name) in needed.iter().chain(&with_credentials).enumerate() {
            let file = root.path().join(name);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(&file, "").unwrap();
            symlink(&file, root.path().join(format!("usr/{number}"))).unwrap();
        }
        let expected =
            ["etc/java-17-openjdk", "etc/maven/m2.conf"].map(|name| root.path().join(name));
        assert_eq!(visible_paths_under(root.path()), expected);
    }

    #[test]
    fn paths_that_are_not_world_readable_are_excluded() {
        let etc = tempfile::tempdir().unwrap();
        let [ssl, certs, private] =
            ["ssl", "ssl/certs", "ssl/private"].map(|name| etc.path().join(name));
        for dir in [&ssl, &certs, &private] {
            fs::create_dir(dir).unwrap();
            fs::set_permissions(dir, PermissionsExt::from_mode(0o755)).unwrap();
            fs::write(dir.join("x.pem"), "").unwrap();
        }
        assert_eq!(world_readable_subtrees(&ssl), std::slice::from_ref(&ssl));
        fs::set_permissions(&private, PermissionsExt::from_mode(0o710)).unwrap();
        assert_eq!(
            BTreeSet::from_iter(world_readable_subtrees(&ssl)),
            [certs, ssl.join("x.pem")].into()
        );
    }
}
