//! Recognizes the files that are not shipped because they may hold credentials.

use std::fs::File;
use std::io::Read as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use swarm_protocol::workspace::WorkspacePath;
use swarm_workspace::selector::{FileSelector, WithheldFileReason, is_credential};

use super::editable::is_importable_file;
use super::paths::name_of;
use super::{InstallationPrefix, UserShell};
use crate::{LayerContents, LayerEntry};

/// Maximum size of a bundle of public certificates. Mozilla's has about 300 KB.
const CERTIFICATES_BYTES_MAX: u64 = 4 << 20;
/// Where users and tools put the variables that activating a conda environment sets.
const CONDA_ACTIVATION_DIRECTORIES: [&str; 3] = [
    "etc/conda/activate.d",
    "etc/conda/deactivate.d",
    "etc/conda/env_vars.d",
];

/// Removes the files that must stay on this machine from a layer that a client has listed, and returns
/// their paths with the reasons. The client has already followed symbolic links.
///
/// `source_root` is the directory of the user's own code from which the files were collected, as it was imported.
/// Without one, they belong to an installed package, which may have test keys and certificates, so
/// only those that were reached through a link to a credential are removed.
pub fn withhold_files(
    layer: &mut LayerContents,
    source_root: Option<&Path>,
    shell: &UserShell,
) -> Vec<(PathBuf, WithheldFileReason)> {
    let mut selector = shell.selector();
    let root = source_root.map(|it| it.canonicalize().unwrap_or_else(|_| it.to_owned()));
    if let Some(root) = &root
        && let Some(reason) = withholds_module(&mut selector, root)
    {
        layer.entries.clear();
        return vec![(root.clone(), reason)];
    }
    let mut withheld = Vec::new();
    layer.entries.retain(|destination, entry| {
        let LayerEntry::Local(source) = entry else {
            return true;
        };
        let reason = match &root {
            Some(_) if has_credential_name(destination) => Some(WithheldFileReason::Credential),
            Some(root) => {
                // An entry of `sys.path` may lead through a link.
                let location = source.canonicalize();
                withholds_source(&mut selector, location.as_ref().unwrap_or(source), root)
            }
            None => (source != destination
                && is_within_credential(source)
                && !is_within_credential(destination))
            .then_some(WithheldFileReason::Credential),
        };
        let reason = reason.and_then(|it| unless_harmless(&mut selector, source, it));
        withheld.extend(reason.map(|reason| (source.clone(), reason)));
        reason.is_none()
    });
    withheld
}

/// Why a whole module or package of the user is not shipped. An `import` does not name it, since that
/// may be in any file. `root` has no links.
pub(super) fn withholds_module(
    selector: &mut FileSelector,
    root: &Path,
) -> Option<WithheldFileReason> {
    let path = WorkspacePath::new(root.as_os_str().as_bytes()).ok()?;
    // Virtual environments are often excluded, and have modules that no package lists.
    let is_installed = root.ancestors().skip(1).any(|directory| {
        root.starts_with(directory.join("lib")) && InstallationPrefix::at(directory).is_some()
    });
    if is_installed {
        return None;
    }
    // An invalid ignore file may be meant to match.
    let withheld = selector.withholds_needed(&path, root.is_dir());
    withheld.unwrap_or(Some(WithheldFileReason::Excluded))
}

/// Why a path that the user has not named is not shipped, wherever it is. It has no links.
pub(crate) fn withholds_unnamed(shell: &UserShell, path: &Path) -> Option<WithheldFileReason> {
    let location = WorkspacePath::new(path.as_os_str().as_bytes()).ok()?;
    let withheld = shell.selector().withholds_needed(&location, path.is_dir());
    // An invalid ignore file may be meant to match.
    withheld.unwrap_or(Some(WithheldFileReason::Excluded))
}

/// Why a file or directory is not shipped with the user's package in `root`. Neither path has links.
pub(crate) fn withholds_source(
    selector: &mut FileSelector,
    source: &Path,
    root: &Path,
) -> Option<WithheldFileReason> {
    let [path, named] = [source, root].map(|it| WorkspacePath::new(it.as_os_str().as_bytes()));
    let (path, named) = (path.ok()?, named.ok()?);
    let withheld = selector.withholds_link_target(&path, source.is_dir(), &named);
    // An invalid ignore file may be meant to match.
    match withheld.unwrap_or(Some(WithheldFileReason::Excluded))? {
        // Editable installs consist of links to the modules.
        WithheldFileReason::LinkLeavesProject if is_importable_file(source) => None,
        reason => Some(reason),
    }
}

/// Whether the last component of an absolute, normalized path is a usual name for a credential.
pub(crate) fn has_credential_name(path: &Path) -> bool {
    WorkspacePath::new(path.as_os_str().as_bytes()).is_ok_and(|it| is_credential(&it))
}

/// Whether a path is, or is inside, something like `~/.ssh`.
pub(crate) fn is_within_credential(path: &Path) -> bool {
    // `.env` is also a common name for a virtual environment.
    let is_prefix = |directory: &Path| InstallationPrefix::at(directory).is_some();
    path.ancestors()
        .any(|it| has_credential_name(it) && !is_prefix(it))
}

/// Why a file stays behind, if its content [shows](has_no_secret) that a `reason` by its name does not hold.
fn unless_harmless(
    selector: &mut FileSelector,
    path: &Path,
    reason: WithheldFileReason,
) -> Option<WithheldFileReason> {
    if reason != WithheldFileReason::Credential || !has_no_secret(path) {
        return Some(reason);
    }
    // The user may know better. A library's own certificates are not theirs to judge.
    let is_installed = path
        .iter()
        .any(|it| it == "site-packages" || it == "dist-packages");
    let path = WorkspacePath::new(path.as_os_str().as_bytes()).ok()?;
    (!is_installed && selector.matches_pattern(&path).unwrap_or(true))
        .then_some(WithheldFileReason::Excluded)
}

/// Whether a file is harmless despite its name, because it is empty or has only certificates.
pub(super) fn has_no_secret(path: &Path) -> bool {
    let Some(metadata) = path.metadata().ok().filter(|it| it.is_file()) else {
        return false;
    };
    let has_only_certificates = || {
        let mut text = String::new();
        let read = File::open(path).and_then(|mut it| it.read_to_string(&mut text));
        read.is_ok() && text.contains("CERTIFICATE-----") && !text.contains("PRIVATE KEY")
    };
    let may_be_bundle = name_of(path).ends_with(".pem") && metadata.len() <= CERTIFICATES_BYTES_MAX;
    metadata.len() == 0 || (may_be_bundle && has_only_certificates())
}

/// Whether a file is one to which users add `export API_KEY=...`. `is_owned` tells whether a
/// package installed it.
pub(super) fn is_activation_script(path: &Path, is_owned: impl Fn() -> bool) -> bool {
    let Some(directory) = path.parent() else {
        return false;
    };
    // This includes `Activate.ps1`, and the `postactivate` of virtualenvwrapper.
    (directory.ends_with("bin") && name_of(path).to_ascii_lowercase().contains("activate"))
        || (CONDA_ACTIVATION_DIRECTORIES
            .iter()
            .any(|it| directory.ends_with(it))
            && !is_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::prefix::test_tree::TestTree;

    #[test]
    fn credentials_of_own_code_and_linked_ones_are_withheld() {
        let tree = TestTree::new();
        let own = [
            ("lab/__init__.py", "lab/__init__.py"),
            ("lab/.style", "lab/.style"),
            ("lab/.env", "lab/.env"),
            ("lab/data.csv", "shared/data.csv"),
            ("lab/hosts.yml", "home/.config/gh/hosts.yml"),
            ("lab/tls/server.key", "lab/tls/server.key"),
        ];
        let installed = [
            ("tool/deploy", "home/.ssh/id_rsa"),
            ("tool/test.key", "tool/test.key"),
        ];
        let withheld = |files: &[(&str, &str)], root: Option<&Path>| {
            let entry = |(path, source): &(&str, &str)| {
                let source = LayerEntry::Local(tree.write(source, "content"));
                (Path::new("/modules").join(path), source)
            };
            let mut layer = LayerContents {
                name: "layer".to_owned(),
                entries: files.iter().map(entry).collect(),
            };
            let shell =
                UserShell::new(&tree.path(""), &[("HOME".into(), tree.path("home").into())]);
            let withheld = withhold_files(&mut layer, root, &shell);
            assert_eq!(layer.entries.len() + withheld.len(), files.len());
            Vec::from_iter(withheld.into_iter().map(|(path, _)| path))
        };

        let private = [
            "lab/.env",
            "shared/data.csv",
            "home/.config/gh/hosts.yml",
            "lab/tls/server.key",
        ];
        assert_eq!(
            withheld(&own, Some(&tree.path("lab"))),
            private.map(|it| tree.path(it))
        );
        assert_eq!(withheld(&installed, None), [tree.path("home/.ssh/id_rsa")]);
    }
}
