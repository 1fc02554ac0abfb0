//! The programs, files and directories that the user names with `--with`.
//!
//! Invariant: whatever is left out of a directory is reported.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::path::{Path, PathBuf};

use swarm_workspace::selector::{NamedPath, WithheldFileReason, is_reserved_name};

use super::{ProgramSelection, ProgramSource, ProgramUse};
use crate::infer::InferenceError;
use crate::infer::elf::ElfFile;
use crate::infer::paths::{file_name, is_executable, is_listed, is_system_path, may_be_binary};
use crate::prefix::credentials::{has_credential_name, is_within_credential, withholds_source};
use crate::{InstallationPrefix, LayerContents, LayerEntry};

/// Directories whose configuration may hold the password for a remote repository.
const REPOSITORY_NAMES: &str = ".git .hg .svn conda-meta";
/// Maximum number of paths in a warning.
const LISTED_PATHS_MAX: usize = 5;

/// The files below a directory.
#[derive(Default)]
pub(super) struct DirectoryTree {
    pub entries: BTreeMap<PathBuf, LayerEntry>,
    /// The files that may be programs or shared libraries.
    pub binaries: Vec<PathBuf>,
    links: Vec<PathBuf>,
    skipped: Vec<PathBuf>,
}

impl ProgramSelection<'_> {
    pub(super) fn add_named(&mut self, word: &str) -> Result<(), InferenceError> {
        let program_use = ProgramUse {
            is_required: true,
            source: ProgramSource::Named,
        };
        if !word.contains('/') && self.locate(word).is_some() {
            self.found_programs.push(word.to_owned());
            return self.add_program(word, program_use).map(drop);
        }
        let path = self.expand_path(word);
        let route = self.root.route(&path).filter(|_| !word.is_empty());
        let route = route.ok_or_else(|| InferenceError::NotFound(word.to_owned()))?;
        if let Some(credential) = route.paths().find(|it| is_within_credential(it)) {
            return Err(InferenceError::Credential(credential.clone()));
        }
        let file = &route.target;
        self.check_links(&path)?;
        let metadata = fs::metadata(file).map_err(|source| InferenceError::read(file, source))?;
        self.found_programs.push(word.to_owned());
        if metadata.is_dir() {
            self.add_named_directory(&path)
        } else if let Some(program) = path.to_str().filter(|_| is_executable(&metadata)) {
            self.add_program(program, program_use).map(drop)
        } else if metadata.is_file() {
            self.check_system_path(file)?;
            route.paths().for_each(|it| self.add_file(it));
            self.add_binaries(std::slice::from_ref(file));
            Ok(())
        } else {
            Err(InferenceError::NotFound(word.to_owned()))
        }
    }

    pub(super) fn add_named_directory(&mut self, path: &Path) -> Result<(), InferenceError> {
        let route = self.root.route(&self.working_directory.join(path));
        let route = route.ok_or_else(|| InferenceError::NotFound(path.display().to_string()))?;
        let directory = route.target;
        self.check_links(&self.working_directory.join(path))?;
        if self.is_private_directory(&directory) {
            return Err(InferenceError::PrivateDirectory(directory));
        }
        route.links.iter().for_each(|link| self.add_file(link));
        if let Some(prefix) = InstallationPrefix::at(&directory) {
            self.add_prefix(&prefix)
        } else if is_system_path(&directory) {
            self.check_system_path(&directory)?;
            self.system.directories.insert(directory);
            Ok(())
        } else if self.request.has_workspace && self.working_directory.starts_with(&directory) {
            Err(InferenceError::ContainsWorkingDirectory(directory))
        } else {
            self.add_directory(&directory)
        }
    }

    /// Holds the links on the way to a named path to the rules for a named input.
    pub(super) fn check_links(&self, path: &Path) -> Result<(), InferenceError> {
        let classified = self.request.shell.selector().classify_named_path(path);
        match classified
            .map_err(|error| InferenceError::read(path, std::io::Error::other(error)))?
        {
            NamedPath::Disguised {
                reason,
                link,
                target,
            } => Err(InferenceError::LinkToWithheldFile {
                reason,
                link,
                target,
            }),
            NamedPath::Trash => Err(InferenceError::InTrash(path.to_owned())),
            NamedPath::Ordinary | NamedPath::Credential => Ok(()),
        }
    }

    /// Ships a directory outside the system directories as one layer.
    pub(super) fn add_directory(&mut self, directory: &Path) -> Result<(), InferenceError> {
        if self.files.is_within_complete_path(directory) {
            return Ok(());
        }
        // A pattern such as `data` is not meant for an installed package outside the project.
        let applies_patterns =
            self.is_named(directory) || !self.request.shell.is_outside_project(directory);
        let mut selector = self.request.shell.selector();
        let is_private = |path: &Path| {
            is_listed(file_name(path), REPOSITORY_NAMES)
                || has_credential_name(path)
                || is_reserved_name(file_name(path).as_bytes())
                || (applies_patterns
                    && matches!(
                        withholds_source(&mut selector, path, directory),
                        Some(WithheldFileReason::Excluded | WithheldFileReason::Credential)
                    ))
        };
        let tree = DirectoryTree::read(directory, is_private)?;
        self.files.add_complete_mount(directory.to_owned());
        self.files.add_layers([LayerContents {
            name: directory.display().to_string(),
            entries: tree.entries,
        }]);
        self.add_binaries(&tree.binaries);
        let mut outward_links = tree.links;
        outward_links.retain(|link| !self.add_link_target(link));
        self.warn_about(
            &tree.skipped,
            "are excluded, may hold credentials, or are not regular files",
        );
        self.warn_about(&outward_links, "are links to files that are not shipped");
        Ok(())
    }

    /// Returns whether a link leads to the same file in a sandbox. A link is no reason to ship
    /// another of the user's files.
    fn add_link_target(&mut self, link: &Path) -> bool {
        let Some(route) = self.root.route(link) else {
            return true;
        };
        let is_available = is_system_path(&route.target) || self.files.provides(&route.target);
        if is_available && route.target.is_file() {
            route.paths().for_each(|it| self.add_file(it));
        }
        is_available
    }

    fn add_binaries(&mut self, candidates: &[PathBuf]) {
        for binary in candidates.iter().filter(|it| ElfFile::read(it).is_some()) {
            self.is_machine_specific = true;
            self.add_module_libraries(binary);
        }
    }

    /// Fails for the parts of the system that no sandbox shows.
    fn check_system_path(&mut self, path: &Path) -> Result<(), InferenceError> {
        if !is_system_path(path) {
            return Ok(());
        }
        let is_software = path.starts_with("/usr") && path != Path::new("/usr");
        if !self.is_linux || !(is_software || swarm_layers::is_visible_config(path)) {
            return Err(InferenceError::SystemPath(path.to_owned()));
        }
        self.is_machine_specific = true;
        Ok(())
    }

    /// Whether the user has named a path, which has no links, or a directory that contains it.
    pub(super) fn is_named(&self, path: &Path) -> bool {
        let is_withheld_in = |directory: &Path| {
            withholds_source(&mut self.request.shell.selector(), path, directory).is_some()
        };
        let with = self.request.with.iter().map(|word| self.expand_path(word));
        let mut named = with.chain(self.request.prefixes.iter().cloned());
        named.any(|it| {
            self.root
                .resolve(&it)
                .is_some_and(|it| path == it || (path.starts_with(&it) && !is_withheld_in(&it)))
        })
    }

    /// Job files reach this point without a shell having expanded `~`.
    fn expand_path(&self, word: &str) -> PathBuf {
        let in_home = Path::new(word).strip_prefix("~").ok();
        match self.home.as_ref().zip(in_home) {
            Some((home, relative)) => home.join(relative),
            None => self.working_directory.join(word),
        }
    }

    fn warn_about(&mut self, paths: &[PathBuf], reason: &str) {
        let listed = paths.iter().take(LISTED_PATHS_MAX);
        let mut list = Vec::from_iter(listed.map(|it| format!("`{}`", it.display()))).join(", ");
        if paths.len() > LISTED_PATHS_MAX {
            list += &format!(" and {} more", paths.len() - LISTED_PATHS_MAX);
        }
        if !paths.is_empty() {
            self.warnings
                .insert(format!("tasks cannot read paths that {reason}: {list}"));
        }
    }
}

impl DirectoryTree {
    pub(super) fn read(
        directory: &Path,
        mut is_excluded: impl FnMut(&Path) -> bool,
    ) -> Result<Self, InferenceError> {
        let mut tree = Self::default();
        let mut pending = vec![directory.to_owned()];
        while let Some(directory) = pending.pop() {
            let children = children_of(&directory);
            let children = children.map_err(|source| InferenceError::read(&directory, source))?;
            for (path, metadata) in children {
                if is_excluded(&path) {
                    tree.skipped.push(path);
                } else if metadata.is_dir() {
                    pending.push(path);
                } else {
                    tree.add_file(path, &metadata);
                }
            }
            tree.entries
                .insert(directory.clone(), LayerEntry::Local(directory));
        }
        tree.skipped.sort();
        tree.links.sort();
        Ok(tree)
    }

    fn add_file(&mut self, path: PathBuf, metadata: &Metadata) {
        if metadata.is_symlink() {
            self.links.push(path.clone());
        } else if !metadata.is_file() {
            return self.skipped.push(path);
        } else if may_be_binary(&path, metadata) {
            self.binaries.push(path.clone());
        }
        self.entries.insert(path.clone(), LayerEntry::Local(path));
    }
}

fn children_of(directory: &Path) -> std::io::Result<Vec<(PathBuf, Metadata)>> {
    let entries = fs::read_dir(directory)?;
    entries
        .map(|entry| entry.and_then(|it| Ok((it.path(), it.metadata()?))))
        .collect()
}
