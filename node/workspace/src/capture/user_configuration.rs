//! Makes the user's configuration of a job's programs visible as placeholders.
//!
//! A program that does not find `~/.NAMErc` silently uses its defaults. Such files are not sent,
//! because they may hold secrets. As placeholders, they fail only the tasks that really read them,
//! with the advice to include them.

use swarm_protocol::workspace::WorkspacePath;

use super::plan::{PathUse, WorkspacePlanner};
use crate::selector::is_credential;

/// What follows `.NAME` in the names of configuration files, besides a dot and an extension.
const NAME_SUFFIXES: [&str; 5] = ["", "rc", "config", "environ", "profile"];
/// Programs whose configuration has another name.
const CONFIGURATION_NAMES: [(&str, &str); 6] = [
    ("convert", "imagemagick"),
    ("magick", "imagemagick"),
    ("mogrify", "imagemagick"),
    ("python", "matplotlib"),
    ("python3", "matplotlib"),
    ("rscript", "r"),
];
/// Programs that read their configuration only in interactive use.
const SHELLS: [&str; 3] = ["bash", "dash", "sh"];
/// Configuration of libraries that any program may use, relative to the home directory.
const FONT_CONFIGURATION: [&str; 4] = [
    ".config/fontconfig",
    ".fonts",
    ".fonts.conf",
    ".local/share/fonts",
];
/// Maximum number of entries of a configuration directory that are shown. A larger one holds state
/// rather than settings.
const DIRECTORY_ENTRIES_MAX: usize = 64;

impl WorkspacePlanner<'_> {
    /// Must be called once the job's programs are known.
    pub(super) fn show_user_configuration(&mut self) {
        let Some(home) = self.home.clone() else {
            return;
        };
        let names = Vec::from_iter(self.programs.iter().flat_map(|it| names_for(it.0)));
        for path in self.children_up_to(&home, usize::MAX) {
            let file_name = lowercase_name(&path);
            if names.iter().any(|it| is_configuration_file(&file_name, it)) {
                self.show_file(&path);
            }
        }
        let mut paths = Vec::from(FONT_CONFIGURATION.map(|it| it.as_bytes().to_vec()));
        if let Some(config) = self.file_system.resolve(&home, b".config") {
            let mut children = self.children_up_to(&config.path, usize::MAX);
            children.retain(|path| names.contains(&lowercase_name(path)));
            let relative = |name: &[u8]| [b".config/", name].concat();
            paths.extend(
                children
                    .iter()
                    .filter_map(|it| it.file_name().map(relative)),
            );
        }
        for path in paths {
            self.show_with_files(&home, &path);
        }
    }

    /// Shows a file, or a directory with the files directly in it.
    fn show_with_files(&mut self, home: &WorkspacePath, relative_path: &[u8]) {
        let Some(resolved) = self.file_system.resolve(home, relative_path) else {
            return;
        };
        let children = self.children_up_to(&resolved.path, DIRECTORY_ENTRIES_MAX);
        let is_empty = self.file_system.names_up_to(&resolved.path, 0).is_some();
        let is_shown = resolved.file.is_some() && !is_empty && !is_credential(&resolved.path);
        if is_shown && resolved.route().all(|path| path.mount_point().is_some()) {
            let route = resolved.route().map(|path| (PathUse::Visible, path));
            self.common.extend(route);
            children.iter().for_each(|child| self.show_file(child));
        }
    }

    fn show_file(&mut self, path: &WorkspacePath) {
        let Some(resolved) = self.file_system.follow(path) else {
            return;
        };
        let is_shown = resolved.is_file() && !is_credential(path);
        if is_shown && resolved.route().all(|path| path.mount_point().is_some()) {
            let route = resolved.route().map(|path| (PathUse::Visible, path));
            self.common.extend(route);
        }
    }

    /// Empty if the path is no readable directory, or has more than `count_max` entries.
    fn children_up_to(
        &mut self,
        directory: &WorkspacePath,
        count_max: usize,
    ) -> Vec<WorkspacePath> {
        let names = self.file_system.names_up_to(directory, count_max);
        let names = names.iter().flat_map(|names| names.iter());
        names.filter_map(|name| directory.join(name).ok()).collect()
    }
}

/// The lower-case names under which a program, given by its name or path, keeps its configuration.
fn names_for(program: &str) -> Vec<String> {
    let name = program.rsplit('/').next().unwrap_or(program).to_lowercase();
    if name.is_empty() || SHELLS.contains(&name.as_str()) {
        return Vec::new();
    }
    let other = CONFIGURATION_NAMES.iter().find(|it| it.0 == name);
    let other = other.map(|it| it.1.to_owned());
    other.into_iter().chain([name]).collect()
}

fn is_configuration_file(file_name: &str, program: &str) -> bool {
    let suffix = file_name.strip_prefix('.');
    let suffix = suffix.and_then(|name| name.strip_prefix(program));
    suffix.is_some_and(|it| it.starts_with('.') || NAME_SUFFIXES.contains(&it))
}

fn lowercase_name(path: &WorkspacePath) -> String {
    String::from_utf8_lossy(path.file_name().unwrap_or_default()).to_lowercase()
}
