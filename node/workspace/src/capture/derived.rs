//! Limits the words that a line derives from the name of a file, as `${f#raw_}` does (decision 0207).
//!
//! A task or a cloned project may have chosen that name so that the word becomes `../.bashrc`. A word
//! that is out of bounds names nothing, so a task that uses it is treated like a script that does.
//!
//! Invariant: only the user's own text takes a derived word to a withheld or guarded file, or out of
//! a project that contains the items.

use std::collections::HashSet;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use swarm_protocol::workspace::WorkspacePath;

use super::CaptureError;
use super::guesses::guesses_in;
use super::named::{directory_part, join_after_cd};
use super::plan::{PathUses, WorkspacePlanner};
use super::shell::{self, ShellEnvironment, ShellWord, UNKNOWN};
use crate::selector::guarded_file;

/// What the user's own text says about the words of one command.
#[derive(Default)]
pub(super) struct DerivedWordBounds {
    /// The words of the line, with [`UNKNOWN`] for what it derives from a file's name.
    templates: HashSet<ShellWord>,
    /// The working directory, the items with their directories, and where the templates start.
    roots: Vec<WorkspacePath>,
    /// What follows the derived text in each template.
    suffixes: Vec<Vec<u8>>,
    /// Whether the text of an item leaves the project, so that `${f/raw/clean}` does too.
    has_external_item: bool,
}

impl DerivedWordBounds {
    /// Whether a word is derived from a file's name.
    pub(super) fn apply_to(&self, word: &ShellWord) -> bool {
        !self.templates.contains(word)
    }
}

impl WorkspacePlanner<'_> {
    /// Returns `None` if none of the `items` is an existing path.
    pub(super) fn derived_word_bounds(
        &mut self,
        line: &[u8],
        items: &[OsString],
        environment: &ShellEnvironment<'_>,
    ) -> Option<DerivedWordBounds> {
        let start = self.working_directory.clone();
        let mut bounds = DerivedWordBounds::default();
        let mut root_texts = Vec::new();
        let mut opaque_texts = Vec::new();
        for item in items {
            let text = item.as_bytes();
            root_texts.extend([text.to_vec(), directory_part(text).to_vec()]);
            let resolved = self.file_system.resolve(&start, text);
            if let Some(file) = resolved.filter(|it| it.file.is_some() || it.link.is_some()) {
                let location = file.link.unwrap_or(file.path);
                bounds.has_external_item |= !is_descending(text) && !location.starts_with(&start);
                opaque_texts.extend(chosen_parts(Path::new(item)));
            }
        }
        if opaque_texts.is_empty() {
            return None;
        }
        for template in shell::analyze_without_deriving_from(line, environment, &opaque_texts).words
        {
            let text = template.pattern.literal();
            for part in guesses_in(&text)
                .filter(|it| !follows_unknown(&text, it))
                .chain([&*text])
            {
                let path = join_after_cd(&template.directory, part);
                let mut known_parts = path.split(|byte| *byte == UNKNOWN);
                let prefix = known_parts.next().unwrap_or_default();
                root_texts.push(match known_parts.next_back() {
                    Some(suffix) => {
                        bounds.suffixes.push(suffix.to_vec());
                        directory_part(prefix).to_vec()
                    }
                    // A complete word may be the item, whose parts are not the user's text.
                    None if !text.contains(&UNKNOWN) && part != text => continue,
                    None => prefix.to_vec(),
                });
            }
            bounds.templates.insert(template);
        }
        let roots = root_texts
            .iter()
            .filter_map(|it| self.file_system.resolve(&start, it));
        // `/` is more often a delimiter, as in `tr / _`.
        bounds.roots = roots.map(|it| it.path).filter(|it| !it.is_root()).collect();
        bounds.roots.push(start);
        Some(bounds)
    }

    /// Whether a derived word and all that it matches are in bounds.
    pub(super) fn is_word_in_bounds(
        &mut self,
        word: &ShellWord,
        bounds: &DerivedWordBounds,
    ) -> Result<bool, CaptureError> {
        let mut texts = vec![word.pattern.literal()];
        if word.pattern.is_glob() {
            texts.extend(self.expand_glob(&word.directory, &word.pattern, &mut PathUses::new()));
        }
        for text in texts {
            if !self.is_in_bounds(&word.directory, &text, bounds)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The parts of a derived word that must not be taken for paths.
    pub(super) fn guesses_out_of_bounds(
        &mut self,
        word: &ShellWord,
        bounds: &DerivedWordBounds,
    ) -> Result<Vec<Vec<u8>>, CaptureError> {
        let mut rejected = Vec::new();
        for guess in guesses_in(&word.pattern.literal()) {
            if !self.is_in_bounds(&word.directory, guess, bounds)? {
                rejected.push(guess.to_vec());
            }
        }
        Ok(rejected)
    }

    fn is_in_bounds(
        &mut self,
        directory: &[u8],
        text: &[u8],
        bounds: &DerivedWordBounds,
    ) -> Result<bool, CaptureError> {
        let mut text = match directory.contains(&UNKNOWN) {
            true => text.to_vec(),
            false => join_after_cd(directory, text),
        };
        if let Some(end) = text.iter().position(|byte| *byte == UNKNOWN) {
            text = directory_part(&text[..end]).to_vec();
        }
        let steered = self.steered_part(&text, bounds)?;
        let Some(resolved) = self.file_system.resolve(&self.working_directory, steered) else {
            return Ok(true);
        };
        let (path, is_directory) = (&resolved.path, resolved.is_directory());
        if bounds.roots.contains(path) {
            return Ok(true);
        }
        if guarded_file(path).is_some() {
            return Ok(false);
        }
        if resolved.file.is_none() && self.selector.is_in_project(path) {
            return Ok(true);
        }
        for root in bounds.roots.iter().filter(|it| path.starts_with(it)) {
            if self
                .selector
                .withholds_link_target(path, is_directory, root)?
                .is_none()
            {
                return Ok(true);
            }
        }
        Ok((bounds.has_external_item || is_descending(steered))
            && self
                .selector
                .withheld_ancestor(path, is_directory)?
                .is_none()
            && !self.is_near_search_path(path))
    }

    /// A path without the components at its end that the user has chosen: those of
    /// `$(dirname {})/.env`, and that of `${f%.crt}.pem`, which is withheld with any stem.
    fn steered_part<'a>(
        &mut self,
        text: &'a [u8],
        bounds: &DerivedWordBounds,
    ) -> Result<&'a [u8], CaptureError> {
        let suffixes = bounds.suffixes.iter().filter(|it| text.ends_with(it));
        let Some(suffix) = suffixes.max_by_key(|it| it.len()) else {
            return Ok(text);
        };
        if let Some(slash) = suffix.iter().position(|byte| *byte == b'/') {
            return Ok(&text[..=text.len() - suffix.len() + slash]);
        }
        let directory = directory_part(text);
        let other_text = [directory, b"item", suffix].concat();
        let is_always_withheld = match self
            .file_system
            .resolve(&self.working_directory, &other_text)
        {
            Some(other) if !suffix.is_empty() => self
                .selector
                .withholds_entry(&other.path, false, None)?
                .is_some(),
            _ => false,
        };
        Ok(if is_always_withheld { directory } else { text })
    }
}

/// Parts of an item of which each of `{}`, `{.}`, `{/}`, `{/.}` and `{//}` contains one.
fn chosen_parts(item: &Path) -> impl Iterator<Item = &[u8]> {
    let directory = item.parent().filter(|it| it.file_name().is_some());
    let parts = [item.file_stem(), directory.map(Path::as_os_str)];
    parts.into_iter().flatten().map(|it| it.as_bytes())
}

/// Whether `part` continues derived text, so that it is no path of its own.
fn follows_unknown(text: &[u8], part: &[u8]) -> bool {
    let mut continuations = text.split(|byte| *byte == UNKNOWN).skip(1);
    continuations.any(|it| it.starts_with(part))
}

/// Whether a path is relative and has no `..`.
fn is_descending(text: &[u8]) -> bool {
    !text.starts_with(b"/") && text.split(|byte| *byte == b'/').all(|it| it != b"..")
}
