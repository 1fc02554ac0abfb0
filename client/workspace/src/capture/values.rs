//! Turns the strings in a function call into the paths that they name.
//!
//! Unlike the words of a command line, most strings are data, which may be untrusted.
//!
//! Invariant: a string never sends a credential, and only an argument sends a whole directory or an
//! excluded file.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::Read as _;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path};

use swarm_protocol::workspace::WorkspacePath;

use super::CaptureError;
use super::file_system::local_path;
use super::file_system::{DirectoryKind, ResolvedPath};
use super::named::is_script;
use super::plan::{PathUse, PathUses, WorkspacePlanner};
use super::shell::WordRole;

/// How much of a module is searched for the names of its neighbors.
const SCANNED_SOURCE_BYTES_MAX: u64 = 1 << 20;

/// A string of a function call that may be a path.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PathValue {
    /// An argument, which is sent like an item.
    Argument(OsString),
    /// Any other string, such as a constant of the function or the file of its module. It overrides
    /// no pattern. A directory is only listed, and its smallest files are sent.
    Mention(OsString),
    /// A directory that the interpreter lists in order to find modules.
    SearchDirectory(OsString),
}

impl PathValue {
    /// Whether the value may affect the workspace. A missing path in the working directory does
    /// not, because tasks may write there anyway.
    pub(super) fn is_relevant(&self, working_directory: &Path) -> bool {
        let text = Path::new(self.text());
        let exists = |path: &OsStr| fs::symlink_metadata(working_directory.join(path)).is_ok();
        let mut components = text.components().filter(|it| *it != Component::CurDir);
        match components.next() {
            // Separators such as `/` and `..` are common in code.
            _ if matches!(self, Self::Mention(_)) && text.file_name().is_none() => false,
            Some(Component::Normal(first)) => exists(first),
            Some(Component::RootDir) => components.next().is_some_and(|first| {
                let top = Path::new("/").join(first);
                exists(top.as_os_str())
            }),
            Some(_) => true,
            None => false,
        }
    }

    fn text(&self) -> &OsStr {
        let (Self::Argument(text) | Self::Mention(text) | Self::SearchDirectory(text)) = self;
        text
    }
}

impl WorkspacePlanner<'_> {
    pub(super) fn add_value(
        &mut self,
        value: &PathValue,
        uses: &mut PathUses,
    ) -> Result<(), CaptureError> {
        let text = value.text().as_bytes();
        let Some(resolved) = self.file_system.resolve(&self.working_directory, text) else {
            return Ok(());
        };
        let is_argument = matches!(value, PathValue::Argument(_));
        let is_system_path = resolved.path.mount_point().is_none();
        if self.leaves_missing_directory(&resolved) || (!is_argument && is_system_path) {
            return Ok(());
        }
        let is_mention = matches!(value, PathValue::Mention(_));
        if self.needs_own_name(&resolved)?
            || (is_mention
                && (self.is_home_setting(&resolved) || self.is_withheld_unless_named(&resolved)?))
        {
            if resolved.file.is_some() {
                uses.extend(resolved.route().map(|path| (PathUse::Visible, path)));
            }
            return Ok(());
        }
        // Workers guard the variables of Python code, but not those of a script that it starts.
        if resolved.is_file() && is_script(&resolved.path) && !text.ends_with(b".py") {
            self.check_template_variables(&resolved);
        }
        if !is_argument && resolved.is_file() && text.ends_with(b".py") {
            self.note_quoted_neighbors(&resolved.path);
        }
        match value {
            PathValue::Argument(_) => self.add_argument(&resolved, uses),
            PathValue::Mention(_) if resolved.is_fifo() => Ok(()),
            PathValue::Mention(_) => self.add_resolved(&resolved, WordRole::Argument, uses),
            PathValue::SearchDirectory(_) => self.add_search_directory(&resolved, uses),
        }
    }

    /// Whether an existing path is among the hidden files of the home directory, where programs keep their
    /// settings and histories. Installed software is not.
    fn is_home_setting(&self, resolved: &ResolvedPath) -> bool {
        let path = &resolved.path;
        resolved.file.is_some()
            && self.selector.is_hidden_in_home(path)
            && !self.selector.is_in_project(path)
            && !path.components().any(|it| it == b"lib")
            && !is_script(path)
    }

    /// A module may read a file beside it while it is imported, before any call can name that.
    fn note_quoted_neighbors(&mut self, module: &WorkspacePath) {
        let Some(directory) = module
            .parent()
            .filter(|_| !self.selector.is_in_project(module))
        else {
            return;
        };
        let mut source = Vec::new();
        let _an_unreadable_one_quotes_nothing = fs::File::open(local_path(module))
            .and_then(|file| file.take(SCANNED_SOURCE_BYTES_MAX).read_to_end(&mut source));
        let pieces = source.split(|byte| matches!(byte, b'"' | b'\''));
        self.quoted_neighbors
            .extend(pieces.flat_map(|name| directory.join(name)));
    }

    /// The user has not named such a directory, so outside the project it counts as that of a script.
    fn add_search_directory(
        &mut self,
        resolved: &ResolvedPath,
        uses: &mut PathUses,
    ) -> Result<(), CaptureError> {
        let path = &resolved.path;
        let was_named = self.named_directories.contains(path);
        self.add_resolved(resolved, WordRole::Text, uses)?;
        if resolved.is_directory() {
            self.parent_directories.insert(path.clone());
        }
        if was_named {
            return Ok(());
        }
        if !self.selector.is_in_project(path) && self.named_directories.remove(path) {
            self.script_directories.insert(path.clone());
        } else if self.selector.on_demand_ancestor(path).is_some() {
            self.named_directories.remove(path);
        }
        Ok(())
    }

    fn add_argument(
        &mut self,
        resolved: &ResolvedPath,
        uses: &mut PathUses,
    ) -> Result<(), CaptureError> {
        let path = &resolved.path;
        let is_item = !self.is_protected(path) && !self.working_directory.starts_with(path);
        if is_item
            && resolved.is_directory()
            && self.file_system.directory_kind(path) != DirectoryKind::VirtualEnvironment
        {
            self.add_tree(resolved, uses)?;
        }
        if is_item && resolved.file.is_some() {
            let paths = resolved.link.iter().chain([path]);
            uses.extend(paths.map(|path| (PathUse::Item, path.clone())));
        }
        self.add_resolved(resolved, WordRole::Argument, uses)
    }
}
