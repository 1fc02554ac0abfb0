//! The compiled glibc locales that the tasks' variables name.
//!
//! A locale is looked up as glibc does. If it is installed, tasks find the same files through
//! `LOCPATH`. If it is not, tasks do not find it either, whatever their node has installed.

use std::collections::{BTreeMap, BTreeSet};
use std::env;
use std::path::{Path, PathBuf};

use swarm_protocol::workspace::{LOCALE_DIRECTORY, WorkspacePath};

use super::variables::TaskVariables;
use super::{EnvironmentError, SystemFileContents, locale_archive, read_regular_file};

/// glibc's categories in the order of their numbers. `LC_ALL` has a number, but no file.
pub(super) const CATEGORIES: [&str; 13] = [
    "LC_CTYPE",
    "LC_NUMERIC",
    "LC_TIME",
    "LC_COLLATE",
    "LC_MONETARY",
    "LC_MESSAGES",
    "LC_ALL",
    "LC_PAPER",
    "LC_NAME",
    "LC_ADDRESS",
    "LC_TELEPHONE",
    "LC_MEASUREMENT",
    "LC_IDENTIFICATION",
];
/// Maximum size of one category's file. The largest, `LC_COLLATE`, has a few megabytes.
pub(super) const LOCALE_FILE_BYTES_MAX: u64 = 64 << 20;
/// Maximum length of a locale name that glibc accepts.
const LOCALE_NAME_BYTES_MAX: usize = 255;
const SYSTEM_LOCALE_DIRECTORY: &str = "/usr/lib/locale";
/// Turns the name of a locale into one that no node has.
///
/// `C` would not have the same effect as a missing locale. If one category's locale is missing,
/// most programs use `C` for all categories, whereas bash and Python still apply the others.
const MISSING_LOCALE_PREFIX: &str = "missing-";

/// The compiled files of one locale, by category.
pub(super) type LocaleFiles = BTreeMap<&'static str, Vec<u8>>;

/// Where glibc looks for locales, in order.
pub(super) struct LocaleSources {
    archives: Vec<PathBuf>,
    directories: Vec<PathBuf>,
}

/// The parts of `language_TERRITORY.codeset@modifier`, with their separators, or empty.
struct LocaleName<'a> {
    language: &'a str,
    territory: &'a str,
    codeset: &'a str,
    modifier: &'a str,
}

/// Collects the locales' files, and adjusts `variables` so that tasks use them.
pub(super) fn capture(
    sources: Option<&LocaleSources>,
    variables: &mut TaskVariables,
    warnings: &mut Vec<String>,
) -> Result<SystemFileContents, EnvironmentError> {
    let mut contents = SystemFileContents::new();
    let locales = named_locales(variables);
    let Some(sources) = sources else {
        if !locales.is_empty() {
            warnings.push(
                "this machine's locale cannot be sent, so tasks may sort and format text \
                 differently; set `LC_ALL=C` for the same results everywhere"
                    .to_owned(),
            );
        }
        return Ok(contents);
    };
    for (name, variable_names) in locales {
        let files = sources.read(&name)?;
        if files.is_empty() {
            warnings.push(hide_locale(&name, &variable_names, variables));
        }
        for (category, bytes) in files {
            let path = format!("{LOCALE_DIRECTORY}/{name}/{}", category_path(category));
            let path = WorkspacePath::new(path).expect("only valid names have files");
            contents.insert(path, bytes);
        }
    }
    if !contents.is_empty() {
        variables.set("LOCPATH", LOCALE_DIRECTORY);
    }
    Ok(contents)
}

impl LocaleSources {
    /// Returns `None` if this machine's programs do not use glibc.
    pub(super) fn of_this_machine(variables: &TaskVariables) -> Option<Self> {
        let system = Path::new(SYSTEM_LOCALE_DIRECTORY);
        // A static musl build of this program may run on a machine that uses glibc.
        let has_glibc = cfg!(target_env = "gnu") || (cfg!(target_os = "linux") && system.is_dir());
        has_glibc.then(|| Self::new(system, variables))
    }

    fn new(system: &Path, variables: &TaskVariables) -> Self {
        let mut archives = Vec::new();
        let mut directories = Vec::new();
        // glibc ignores the archive when `LOCPATH` is set.
        if let Some(search_path) = variables.local("LOCPATH") {
            directories.extend(env::split_paths(search_path));
            directories.retain(|directory| !directory.as_os_str().is_empty());
        } else {
            archives.push(system.join("locale-archive"));
            // NixOS keeps its archive elsewhere.
            archives.extend(variables.local("LOCALE_ARCHIVE").map(PathBuf::from));
        }
        directories.push(system.to_owned());
        Self {
            archives,
            directories,
        }
    }

    /// Reads the files of a locale. There are none if it is not installed.
    fn read(&self, name: &str) -> Result<LocaleFiles, EnvironmentError> {
        let is_file_name = WorkspacePath::root().join(name.as_bytes()).is_ok();
        if !is_file_name || name.len() > LOCALE_NAME_BYTES_MAX {
            return Ok(LocaleFiles::new());
        }
        let name = LocaleName::parse(name);
        for archive in &self.archives {
            let files = locale_archive::read_locale(archive, &name.normalized());
            if let Some(files) = files.map_err(|source| read_error(archive, source))? {
                return Ok(files);
            }
        }
        let mut files = LocaleFiles::new();
        for candidate in name.directory_names() {
            for directory in &self.directories {
                add_missing_categories(&directory.join(&candidate), &mut files)?;
            }
        }
        Ok(files)
    }
}

impl<'a> LocaleName<'a> {
    fn parse(name: &'a str) -> Self {
        let split = |text: &'a str, separator: char| {
            text.split_at(text.find(separator).unwrap_or(text.len()))
        };
        let (rest, modifier) = split(name, '@');
        let (rest, codeset) = split(rest, '.');
        let (language, territory) = split(rest, '_');
        Self {
            language,
            territory,
            codeset,
            modifier,
        }
    }

    /// The name as glibc stores it: `en_US.utf8` for `en_US.UTF-8`.
    fn normalized(&self) -> String {
        let codeset = self.normalized_codeset();
        [self.language, self.territory, &codeset, self.modifier].concat()
    }

    fn normalized_codeset(&self) -> String {
        let mut codeset = self.codeset.to_ascii_lowercase();
        codeset.retain(|it| it.is_ascii_alphanumeric());
        if codeset.is_empty() {
            codeset
        } else if codeset.bytes().all(|byte| byte.is_ascii_digit()) {
            format!(".iso{codeset}")
        } else {
            format!(".{codeset}")
        }
    }

    /// The names that glibc tries, from the most specific one.
    fn directory_names(&self) -> Vec<String> {
        let normalized_codeset = self.normalized_codeset();
        let mut names = Vec::new();
        for modifier in [self.modifier, ""] {
            for territory in [self.territory, ""] {
                for codeset in [self.codeset, &normalized_codeset, ""] {
                    let name = [self.language, territory, codeset, modifier].concat();
                    if !names.contains(&name) {
                        names.push(name);
                    }
                }
            }
        }
        names
    }
}

/// The locales that not every node has, each with the variables that name it.
fn named_locales(variables: &TaskVariables) -> BTreeMap<String, BTreeSet<&'static str>> {
    let mut locales = BTreeMap::<_, BTreeSet<_>>::new();
    for variable in CATEGORIES.into_iter().chain(["LANG"]) {
        let Some(name) = variables.passed.get(variable) else {
            continue;
        };
        let normalized = LocaleName::parse(name).normalized();
        if !matches!(normalized.as_str(), "" | "C" | "POSIX" | "C.utf8") {
            locales.entry(name.clone()).or_default().insert(variable);
        }
    }
    locales
}

/// Keeps tasks from finding a locale that this machine lacks, and returns a warning about it.
fn hide_locale(name: &str, named_by: &BTreeSet<&str>, variables: &mut TaskVariables) -> String {
    let replacement = format!("{MISSING_LOCALE_PREFIX}{name}");
    for variable in named_by {
        variables.set(variable, &replacement);
    }
    format!(
        "the locale `{}` is not installed on this machine; tasks get `{}` instead, so that they \
         fall back to `C` as local programs do",
        name.escape_debug(),
        replacement.escape_debug()
    )
}

fn add_missing_categories(locale: &Path, files: &mut LocaleFiles) -> Result<(), EnvironmentError> {
    for category in CATEGORIES {
        if category == "LC_ALL" || files.contains_key(category) {
            continue;
        }
        // Each category is either a file, or a directory with a `SYS_` file.
        let mut path = locale.join(category);
        if path.is_dir() {
            path.push(format!("SYS_{category}"));
        }
        let content = read_regular_file(&path, LOCALE_FILE_BYTES_MAX);
        let content = content.map_err(|source| read_error(&path, source))?;
        files.extend(content.map(|bytes| (category, bytes)));
    }
    Ok(())
}

/// Where `localedef` puts a category's file in the directory of a locale.
fn category_path(category: &str) -> &str {
    match category {
        "LC_MESSAGES" => "LC_MESSAGES/SYS_LC_MESSAGES",
        other => other,
    }
}

fn read_error(path: &Path, source: std::io::Error) -> EnvironmentError {
    let path = path.to_owned();
    EnvironmentError::ReadLocale { path, source }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::process::Command;

    use super::*;

    /// An 8-bit locale compiles several times faster than one for UTF-8.
    const LOCALE: &str = "en_US.ISO-8859-1";

    #[test]
    #[cfg_attr(not(target_env = "gnu"), ignore = "needs glibc")]
    fn locale_from_an_archive_sorts_like_the_original() {
        let root = tempfile::tempdir().unwrap();
        let originals = root.path().join("originals");
        let compiled = originals.join("en_US.iso88591");
        let system = root.path().join("usr/lib/locale");
        fs::create_dir_all(&originals).unwrap();
        fs::create_dir_all(&system).unwrap();
        let mut compile = Command::new("localedef");
        compile.args(["-i", "en_US", "-f", "ISO-8859-1"]);
        if !compile.arg(&compiled).status().is_ok_and(|it| it.success()) {
            return swarm_test_support::skip_missing_prerequisite("localedef cannot build en_US");
        }
        let mut archive = Command::new("localedef");
        archive.arg("--prefix").arg(root.path());
        archive.arg("--add-to-archive").arg(&compiled);
        assert!(archive.output().unwrap().status.success());

        let (from_archive, variables, _) = capture_from(&system, &[("LANG", LOCALE)]);
        assert_eq!(variables.passed["LOCPATH"], LOCALE_DIRECTORY);
        let with_search_path = [("LANG", LOCALE), ("LOCPATH", originals.to_str().unwrap())];
        let (from_directory, ..) = capture_from(&system, &with_search_path);
        assert!(from_archive == from_directory);

        let shipped = root.path().join("shipped");
        let directory = WorkspacePath::new(LOCALE_DIRECTORY).unwrap();
        for (path, bytes) in from_archive {
            let path = shipped.join(path.display_from(&directory));
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, bytes).unwrap();
        }
        assert_eq!(sort(&originals, LOCALE), "a\nB\n");
        assert_eq!(sort(&shipped, LOCALE), "a\nB\n");

        // A submitter without the locale gets the order of `C`, even on a node that has it.
        let (contents, variables, warnings) = capture_from(root.path(), &[("LANG", LOCALE)]);
        assert_eq!((contents.len(), warnings.len()), (0, 1));
        assert_eq!(sort(&originals, &variables.passed["LANG"]), "B\na\n");
    }

    #[test]
    fn machine_without_glibc_warns_once_unless_nodes_have_the_locale() {
        for (lang, time, warning_count) in [("de_DE", "fr_FR", 1), ("C.UTF-8", "POSIX", 0)] {
            let mut variables = TaskVariables::from_pairs(&[("LANG", lang), ("LC_TIME", time)]);
            let mut warnings = Vec::new();
            capture(None, &mut variables, &mut warnings).unwrap();
            assert_eq!(warnings.len(), warning_count);
            assert_eq!(variables.passed["LANG"], lang);
        }
    }

    fn capture_from(
        system: &Path,
        pairs: &[(&str, &str)],
    ) -> (SystemFileContents, TaskVariables, Vec<String>) {
        let mut variables = TaskVariables::from_pairs(pairs);
        let sources = LocaleSources::new(system, &variables);
        let mut warnings = Vec::new();
        let contents = capture(Some(&sources), &mut variables, &mut warnings).unwrap();
        (contents, variables, warnings)
    }

    fn sort(search_path: &Path, locale: &str) -> String {
        let output = Command::new("/bin/sh")
            .args(["-c", r"printf 'B\na\n' | sort"])
            .env_clear()
            .env("LOCPATH", search_path)
            .env("LANG", locale)
            .output();
        String::from_utf8(output.unwrap().stdout).unwrap()
    }
}
