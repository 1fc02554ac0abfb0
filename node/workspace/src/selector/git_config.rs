//! Finds the files of patterns that git's configuration names.
//!
//! It errs toward more of them, which only costs a retry: every value of `excludesFile` counts, in any
//! section, and so does every conditional include. Then no addition to a file can lift a pattern.
//!
//! Source: git-config(1) and gitrepository-layout(5).

use std::env;
use std::path::{Path, PathBuf};

use etcetera::BaseStrategy as _;

use super::git_rules::read_lines;
use crate::capture::home_of_user;

/// Maximum number of configuration files that are read, which ends a cycle of includes.
const SETTINGS_FILES_MAX: usize = 64;
const FALSE_VALUES: [&str; 5] = ["", "0", "false", "no", "off"];

/// Files of patterns, and those that have decided on them. None need exist.
#[derive(Default)]
pub(super) struct ConfiguredPatterns {
    pub(super) pattern_files: Vec<PathBuf>,
    pub(super) settings_files: Vec<PathBuf>,
    /// Whether `core.ignoreCase` is set, as in a repository that was copied from macOS.
    pub(super) ignores_case: bool,
}

impl ConfiguredPatterns {
    /// Reads the configuration of the system and of the user.
    pub(super) fn of_user() -> Self {
        let mut settings = vec![PathBuf::from("/etc/gitconfig")];
        let variables = ["GIT_CONFIG_SYSTEM", "GIT_CONFIG_GLOBAL"].map(env::var_os);
        settings.extend(variables.into_iter().flatten().map(PathBuf::from));
        let mut default = None;
        if let Ok(base) = etcetera::choose_base_strategy() {
            settings.push(base.home_dir().join(".gitconfig"));
            settings.push(base.config_dir().join("git/config"));
            default = Some(base.config_dir().join("git/ignore"));
        }
        let mut configured = Self::read(settings, Path::new(""));
        configured.pattern_files.extend(default);
        for (key, value) in settings_in_variables() {
            configured.apply(&key, &value, Path::new(""));
        }
        configured
    }

    /// Reads that of a work tree's repository. If that is elsewhere, its `info/exclude` counts too.
    pub(super) fn of_work_tree(work_tree: &Path) -> Self {
        let own = work_tree.join(".git");
        if !own.exists() {
            return Self::default();
        }
        let first_line = |file: PathBuf| read_lines(&[file]).into_iter().next();
        let repository = first_line(own.clone())
            .and_then(|it| Some(work_tree.join(it.strip_prefix("gitdir: ")?)))
            .unwrap_or_else(|| own.clone());
        let common = first_line(repository.join("commondir")).map(|it| repository.join(it));
        let repositories = Vec::from_iter(common.into_iter().chain([repository]));
        let settings = repositories
            .iter()
            .flat_map(|it| [it.join("config"), it.join("config.worktree")]);
        let mut configured = Self::read(settings.collect(), work_tree);
        let elsewhere = repositories.iter().filter(|it| **it != own);
        configured
            .pattern_files
            .extend(elsewhere.map(|it| it.join("info/exclude")));
        configured
    }

    fn read(mut pending: Vec<PathBuf>, work_tree: &Path) -> Self {
        let mut configured = Self::default();
        while let Some(file) = pending.pop() {
            let mut is_include_section = false;
            for line in read_lines(std::slice::from_ref(&file)) {
                if let Some(header) = line.trim_start().strip_prefix('[') {
                    is_include_section = header.to_ascii_lowercase().starts_with("include");
                }
                match parse_setting(&line) {
                    Some((key, value))
                        if is_include_section
                            && key.eq_ignore_ascii_case("path")
                            && configured.settings_files.len() < SETTINGS_FILES_MAX =>
                    {
                        pending.push(file.with_file_name("").join(expand_tilde(&value)));
                    }
                    Some((key, value)) => configured.apply(key, &value, work_tree),
                    None => {}
                }
            }
            configured.settings_files.push(file);
        }
        configured
    }

    fn apply(&mut self, key: &str, value: &str, work_tree: &Path) {
        if key.eq_ignore_ascii_case("excludesFile") {
            self.pattern_files.push(work_tree.join(expand_tilde(value)));
        } else if key.eq_ignore_ascii_case("ignoreCase") {
            self.ignores_case |= !FALSE_VALUES.iter().any(|it| value.eq_ignore_ascii_case(it));
        }
    }
}

/// The keys, without their sections, and the values that `GIT_CONFIG_COUNT` announces.
fn settings_in_variables() -> impl Iterator<Item = (String, String)> {
    let count = env::var("GIT_CONFIG_COUNT").ok();
    let count: usize = count.and_then(|it| it.parse().ok()).unwrap_or(0);
    (0..count).map_while(|index| {
        let key = env::var(format!("GIT_CONFIG_KEY_{index}")).ok()?;
        let value = env::var(format!("GIT_CONFIG_VALUE_{index}")).ok()?;
        Some((key.rsplit('.').next()?.to_owned(), value))
    })
}

/// Replaces a leading `~/` or `~USER/` by that home directory.
pub(super) fn expand_tilde(path: &str) -> PathBuf {
    let parts = path.strip_prefix('~').and_then(|it| it.split_once('/'));
    let expanded = parts.and_then(|(user, relative)| match user {
        "" => Some(env::home_dir()?.join(relative)),
        user => Some(home_of_user(user)?.join(relative)),
    });
    expanded.unwrap_or_else(|| path.into())
}

/// The key of a line, which may follow its section's header, and its value.
fn parse_setting(line: &str) -> Option<(&str, String)> {
    let line = line.trim_start();
    let setting = match line.starts_with('[') {
        true => line.split_once(']')?.1,
        false => line,
    };
    let (key, text) = setting.split_once('=').unwrap_or((setting, "true"));
    let (mut value, mut is_quoted) = (String::new(), false);
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        match character {
            '"' => is_quoted = !is_quoted,
            '#' | ';' if !is_quoted => break,
            '\\' => value.extend(characters.next()),
            _ => value.push(character),
        }
    }
    Some((key.trim(), value.trim().to_owned()))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn every_value_counts_even_behind_includes_and_comments() {
        let work_tree = tempfile::tempdir().unwrap();
        let repository = work_tree.path().join(".git");
        fs::create_dir(&repository).unwrap();
        let settings =
            "[core]\n\texcludesfile = a # old\n[includeIf \"onbranch:x\"]\n\tpath = more\n";
        fs::write(repository.join("config"), settings).unwrap();
        let more = "[core] excludesFile = \"b #1\"\n# excludesFile = c\n";
        fs::write(repository.join("more"), more).unwrap();

        let configured = ConfiguredPatterns::of_work_tree(work_tree.path());
        let expected = ["a", "b #1"].map(|it| work_tree.path().join(it));
        assert_eq!(configured.pattern_files, expected);
        assert!(configured.settings_files.contains(&repository.join("more")));
    }
}
