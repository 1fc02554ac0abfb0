//! Recognizes the files that are not shipped because they may hold credentials.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::Read as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use swarm_protocol::workspace::WorkspacePath;
use swarm_workspace::selector::{
    FileSelector, NamedPath, WithheldFileReason, is_credential, links_on_the_way,
};

use super::editable::is_importable_file;
use super::paths::{is_system_path, name_of};
use super::{InstallationPrefix, PrefixKind, UserShell};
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
/// only those that were reached through a link to a credential, or through a task's link, are removed.
pub fn withhold_files(
    layer: &mut LayerContents,
    source_root: Option<&Path>,
    shell: &UserShell,
) -> Vec<(PathBuf, WithheldFileReason)> {
    let mut selector = shell.selector();
    if source_root.is_some() {
        selector.note_links_of_project();
    }
    let real_root = source_root.map(|it| it.canonicalize().unwrap_or_else(|_| it.to_owned()));
    if let Some((as_imported, root)) = source_root.zip(real_root.as_deref())
        && let Some(reason) = withholds_module(&mut selector, root)
            .or_else(|| withholds_linked_module(&mut selector, as_imported))
    {
        layer.entries.clear();
        return vec![(root.to_owned(), reason)];
    }
    let roots = source_root.zip(real_root.as_deref());
    let mut withheld = Vec::new();
    let mut planted_directories = HashMap::new();
    layer.entries.retain(|destination, entry| {
        let LayerEntry::Local(source) = entry else {
            return true;
        };
        let reason = match roots {
            Some(_) if has_credential_name(destination) => Some(WithheldFileReason::Credential),
            Some((as_imported, root)) => {
                // An entry of `sys.path` may lead through a link.
                let location = source.canonicalize();
                let location = location.as_ref().unwrap_or(source);
                withholds_source(&mut selector, location, root).or_else(|| {
                    let paths = paths_in_package(destination, as_imported);
                    let mut linked = paths.filter(|_| !location.starts_with(root));
                    linked.find_map(|it| withholds_linked_module(&mut selector, &it))
                })
            }
            None if source == destination => {
                let directory = source.parent().unwrap_or(source);
                let is_planted = *planted_directories
                    .entry(directory.to_owned())
                    .or_insert_with(|| has_delivered_link(&mut selector, directory));
                let location = is_planted.then(|| source.canonicalize().ok()).flatten();
                location.and_then(|it| withholds_planted_link(&mut selector, destination, &it))
            }
            None if is_within_credential(source) && !is_within_credential(destination) => {
                Some(WithheldFileReason::Credential)
            }
            None => withholds_planted_link(&mut selector, destination, source),
        };
        let reason = reason
            .and_then(|it| unless_harmless(&mut selector, source, it))
            .or_else(|| withholds_packaged_by_task(&mut selector, source));
        withheld.extend(reason.map(|reason| (source.clone(), reason)));
        reason.is_none()
    });
    withheld
}

/// Why a file that is no module is not shipped, if only a task has made it a part of its package.
fn withholds_packaged_by_task(
    selector: &mut FileSelector,
    source: &Path,
) -> Option<WithheldFileReason> {
    let path = WorkspacePath::new(source.as_os_str().as_bytes()).ok()?;
    // A hidden directory may have the user's environments.
    let is_installed = || {
        let mut directories = source.ancestors();
        directories.any(|it| !is_system_path(it) && InstallationPrefix::at(it).is_some())
    };
    let is_withheld =
        selector.is_kept_unshipped(&path) && !is_importable_file(source) && !is_installed();
    is_withheld.then_some(WithheldFileReason::PackagedByTask)
}

/// The paths below a package's `root` by which the client may have reached the file that it ships as `destination`.
fn paths_in_package(destination: &Path, root: &Path) -> impl Iterator<Item = PathBuf> {
    let namesakes = destination
        .ancestors()
        .filter(move |it| it.file_name() == root.file_name());
    namesakes.flat_map(move |it| destination.strip_prefix(it).map(|rest| root.join(rest)))
}

/// Why a module is not shipped, if a link that the user has not made leads from its `path` to a private file.
fn withholds_linked_module(selector: &mut FileSelector, path: &Path) -> Option<WithheldFileReason> {
    match selector.classify_named_path(path) {
        // The module's real location decides these, as for the user's own links.
        Ok(NamedPath::Disguised {
            reason: WithheldFileReason::Credential | WithheldFileReason::Excluded,
            ..
        }) => None,
        Ok(NamedPath::Disguised { reason, .. }) => Some(reason),
        _ => None,
    }
}

fn has_delivered_link(selector: &mut FileSelector, path: &Path) -> bool {
    let links = links_on_the_way(path);
    links
        .iter()
        .any(|(link, _)| selector.is_delivered_link(link))
}

/// Why a file that a package has at `path` is not shipped, if a task's link leads to its `source`.
fn withholds_planted_link(
    selector: &mut FileSelector,
    path: &Path,
    source: &Path,
) -> Option<WithheldFileReason> {
    let mut links = links_on_the_way(path).into_iter();
    let (link, _) = links.find(|(link, _)| selector.is_delivered_link(link))?;
    let link = Path::new(OsStr::from_bytes(link.as_bytes()));
    withholds_source(selector, source, link)
}

/// Why a whole module or package of the user is not shipped. An `import` does not name it, since that
/// may be in any file. `root` has no links.
pub(super) fn withholds_module(
    selector: &mut FileSelector,
    root: &Path,
) -> Option<WithheldFileReason> {
    // Virtual environments are often excluded, and have modules that no package lists.
    let path = WorkspacePath::new(root.as_os_str().as_bytes()).ok()?;
    // A task can give any directory within its reach the name of a standalone installation.
    let is_out_of_reach = is_system_path(root)
        || (selector.is_hidden_in_home(&path) && !selector.is_in_project(&path));
    let mut prefixes = root.ancestors().zip(path.ancestors()).skip(1);
    if prefixes.any(|(directory, prefix)| {
        root.starts_with(directory.join("lib"))
            && InstallationPrefix::at(directory)
                .is_some_and(|it| it.kind != PrefixKind::Standalone || is_out_of_reach)
            && !selector.is_delivered_environment(&prefix)
    }) {
        return None;
    }
    if selector.is_within_credential(&path) {
        return Some(WithheldFileReason::Credential);
    }
    let is_excluded = selector.is_excluded(&path, root.is_dir()).unwrap_or(true);
    is_excluded.then_some(WithheldFileReason::Excluded)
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
    let withheld = withheld
        .unwrap_or(Some(WithheldFileReason::Excluded))
        .or_else(|| {
            let is_ignored = selector.is_on_demand_outside(&path, &named);
            is_ignored.then_some(WithheldFileReason::LinkToIgnoredFile)
        });
    match withheld? {
        // Editable installs consist of links to the modules.
        WithheldFileReason::LinkLeavesProject | WithheldFileReason::LinkToIgnoredFile
            if is_importable_file(source) =>
        {
            None
        }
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
    let anchors = selector.excluding_directories(&path, false);
    (!is_installed && !anchors.is_ok_and(|it| it.is_empty()))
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
