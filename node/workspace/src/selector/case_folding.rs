//! Matches patterns on file systems where several spellings of a name lead to one file.

use std::borrow::Cow;
use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use icu_normalizer::ComposingNormalizerBorrowed;
use ignore::gitignore::{Gitignore, GitignoreBuilder};

/// Finds out which directories ignore case, without writing to them.
#[derive(Default)]
pub(super) struct CaseProbe {
    /// The results of [`probe_listing`].
    directories: HashMap<PathBuf, Option<bool>>,
}

impl CaseProbe {
    /// Whether any directory on the way to `path` ignores case.
    pub(super) fn ignores_case(&mut self, path: &Path) -> bool {
        let mut steps = path
            .ancestors()
            .filter_map(|it| it.parent().zip(it.file_name()));
        steps.any(|(directory, name)| {
            if !self.directories.contains_key(directory) {
                self.directories
                    .insert(directory.to_owned(), probe_listing(directory));
            }
            self.directories[directory].unwrap_or_else(|| {
                in_other_case(name).is_some_and(|it| directory.join(it).symlink_metadata().is_ok())
            })
        })
    }
}

/// Gives all spellings of a text one form, apart from the case of ASCII letters. Changing that could
/// reverse a range in a pattern.
fn fold(text: &str) -> Cow<'_, str> {
    if text.is_ascii() {
        return text.into();
    }
    let mut folded = String::new();
    for character in ComposingNormalizerBorrowed::new_nfc()
        .normalize(text)
        .chars()
    {
        match character.is_ascii() {
            true => folded.push(character),
            false => folded.extend(character.to_uppercase().flat_map(char::to_lowercase)),
        }
    }
    folded.into()
}

/// Gives all spellings of a name or a path one form.
pub(super) fn to_lowercase(bytes: &[u8]) -> Vec<u8> {
    fold(&String::from_utf8_lossy(bytes))
        .as_bytes()
        .to_ascii_lowercase()
}

/// Applies [`fold`] to a path.
pub(super) fn fold_path(path: &Path) -> PathBuf {
    fold(&path.to_string_lossy()).into_owned().into()
}

/// Compiles patterns that match the results of [`fold_path`] in any case. Skips the lines that
/// cannot be parsed, and fails if the others exceed the size limit of a regular expression.
pub(super) fn build_folded(
    anchor: &Path,
    lines: impl IntoIterator<Item = impl AsRef<str>>,
) -> Result<Gitignore, ignore::Error> {
    let mut builder = GitignoreBuilder::new(fold_path(anchor));
    builder.case_insensitive(true)?;
    for line in lines {
        let _other_lines_apply = builder.add_line(None, &fold(line.as_ref()));
    }
    builder.build()
}

/// Whether an entry can be reached in a case in which it is not listed. `None` if no name with an
/// ASCII letter can be listed.
fn probe_listing(directory: &Path) -> Option<bool> {
    let names = || {
        directory
            .read_dir()
            .into_iter()
            .flatten()
            .flatten()
            .map(|it| it.file_name())
    };
    let other = names().find_map(|it| in_other_ascii_case(&it))?;
    Some(directory.join(&other).symlink_metadata().is_ok() && names().all(|it| it != other))
}

/// All file systems that ignore case agree on these letters.
fn in_other_ascii_case(name: &OsStr) -> Option<OsString> {
    [name.to_ascii_uppercase(), name.to_ascii_lowercase()]
        .into_iter()
        .find(|it| it != name)
}

/// Leaves letters such as `ß` alone, whose other case is longer.
fn in_other_case(name: &OsStr) -> Option<OsString> {
    in_other_ascii_case(name).or_else(|| {
        let name = name.to_str()?;
        name.chars().find_map(|letter| {
            let mut cases = [
                letter.to_uppercase().to_string(),
                letter.to_lowercase().to_string(),
            ]
            .into_iter();
            let other = cases.find(|it| it.chars().count() == 1 && !it.starts_with(letter))?;
            Some(name.replace(letter, &other).into())
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folded_patterns_match_other_cases_and_normalization_forms() {
        let patterns = build_folded(Path::new("/Ä"), ["/löhne", "ΟΔΟΣ.*"]).unwrap();
        let matches = |path: &str| {
            patterns
                .matched(fold_path(Path::new(path)), false)
                .is_ignore()
        };

        assert!(
            ["/Ä/LÖHNE", "/Ä/lO\u{308}hne", "/Ä/d/οδος.txt"]
                .into_iter()
                .all(matches)
        );
        assert!(!["/Ä/lohne", "/Ä/d/löhne"].into_iter().any(matches));
    }
}
