//! Where a task may write results because its line names a path.
//!
//! Invariant: `/`, the home directory and its ancestors, `/tmp` and system directories never become
//! writable. A directory of credentials does so only if a word names it.

use swarm_protocol::workspace::WorkspacePath;

use super::file_system::{DirectoryKind, ResolvedPath};
use super::named::split_extension;
use super::plan::{PathUse, PathUses, WorkspacePlanner};
use crate::selector::{guarded_file, is_temporary_directory};

/// What tools append to the name of a file that they compress, back up or index.
const DERIVED_SUFFIXES: [&str; 12] = [
    ".bai", ".bak", ".bz2", ".csi", ".fai", ".gz", ".lz4", ".orig", ".tbi", ".xz", ".zst", "~",
];
/// What the names of variables contain whose purpose is to point programs to scratch space.
const SCRATCH_VARIABLE_WORDS: [&str; 4] = ["CACHE", "SCRATCH", "TEMP", "TMP"];

impl WorkspacePlanner<'_> {
    pub(super) fn make_writable(&mut self, resolved: &ResolvedPath, uses: &mut PathUses) {
        let path = &resolved.path;
        match self.first_missing(path) {
            // A word such as sed's `/pattern/d`. No task can create a mount point.
            Some(first) if first.mount_point().is_none_or(|it| it == first) => {}
            Some(first) if first != *path => self.grant(first, uses),
            // The user has named a link, and may not know what is beside its target.
            _ if resolved.is_directory() || resolved.link.is_some() => {
                self.grant(path.clone(), uses);
            }
            // A delivery allows a link at a new path only if that has a grant of its own.
            Some(missing) => {
                self.grant(missing, uses);
                self.grant_neighbors(path, uses);
            }
            None => self.grant_neighbors(path, uses),
        }
        let Some(link) = &resolved.link else {
            return;
        };
        match resolved.is_directory() {
            true => self.grant(link.clone(), uses),
            false => self.grant_neighbors(link, uses),
        }
    }

    /// The outermost of a path and the directories around it that does not exist.
    fn first_missing(&mut self, path: &WorkspacePath) -> Option<WorkspacePath> {
        path.ancestors()
            .take_while(|it| self.file_system.file(it).is_none())
            .last()
    }

    /// Makes it an error to write to a place in `/tmp` that only a variable names. A script that does
    /// so usually leaves a result there, which would be discarded as scratch space. Allowing it
    /// instead would let any task change, say, the environment in `$VIRTUAL_ENV`.
    pub(super) fn guard_temporary_paths_in_variables(&mut self) {
        for (name, value) in &self.request.environment.variables {
            let is_scratch = SCRATCH_VARIABLE_WORDS
                .iter()
                .any(|word| name.as_str().contains(word));
            let value = value.as_str();
            if is_scratch || !value.starts_with('/') || value.contains(':') {
                continue;
            }
            let root = WorkspacePath::root();
            let Some(resolved) = self.file_system.resolve(&root, value.as_bytes()) else {
                continue;
            };
            // The outermost directory, so that whatever a line names inside it takes precedence.
            let mut ancestors = resolved.path.ancestors();
            let top =
                ancestors.find(|it| it.parent().is_some_and(|it| is_temporary_directory(&it)));
            if let Some(top) = top.filter(|it| !it.starts_with(&self.working_directory)) {
                self.common.insert((PathUse::ReadOnly, top));
            }
        }
    }

    /// Lets a task replace a file with another one beside it, as `gzip` does.
    fn grant_neighbors(&mut self, file: &WorkspacePath, uses: &mut PathUses) {
        let (Some(directory), Some(name)) = (file.parent(), file.file_name()) else {
            return;
        };
        if guarded_file(file).is_some() {
            self.grant(file.clone(), uses);
        }
        let is_guarded =
            self.is_protected(&directory) || self.selector.is_within_credential(&directory);
        if directory == self.working_directory || !is_guarded {
            return self.grant(directory, uses);
        }
        let derived = DERIVED_SUFFIXES.map(|suffix| [name, suffix.as_bytes()].concat());
        let stem = split_extension(name).map(|(stem, _)| stem);
        let names = derived.iter().map(Vec::as_slice).chain(stem).chain([name]);
        for path in names.filter_map(|name| directory.join(name).ok()) {
            if path != *file && self.selector.is_within_credential(&path) {
                continue;
            }
            let existing = self.file_system.file(&path);
            if existing.is_none_or(|it| !it.file_type.is_dir()) {
                uses.insert((PathUse::Visible, path.clone()));
                self.grant(path, uses);
            }
        }
    }

    /// Makes `path` and everything below it writable, unless it already is or must not be.
    fn grant(&mut self, path: WorkspacePath, uses: &mut PathUses) {
        let is_needed = !self.is_writable_anyway(&path) || guarded_file(&path).is_some();
        if is_needed && !self.is_protected(&path) {
            uses.insert((PathUse::Writable, path));
        }
    }

    fn is_writable_anyway(&mut self, path: &WorkspacePath) -> bool {
        path.starts_with(self.top_directory()) && !self.is_scratch(path)
    }

    /// Whether a path in the project would be scratch space if no line named it.
    fn is_scratch(&mut self, path: &WorkspacePath) -> bool {
        let mut inside = path
            .ancestors()
            .take_while(|it| !self.working_directory.starts_with(it));
        inside.any(|ancestor| {
            let is_hidden = ancestor.file_name().is_some_and(|it| it.starts_with(b"."));
            // A task may create a hidden directory as a cache.
            (is_hidden
                && (ancestor.parent() == self.home || self.file_system.file(&ancestor).is_none()))
                || self.file_system.directory_kind(&ancestor) == DirectoryKind::Cache
        })
    }
}
