//! Limits the words that a line derives from an item, as `{.}` and `${f#raw_}` do
//! (decision 0207).
//!
//! A task or a cloned project may have named a file so that the word becomes `../.bashrc`. A word
//! that is out of bounds names nothing, so a task that uses it is treated like a script that does.
//!
//! Invariant: only the user's own text takes a derived word to a withheld or guarded file, or out of
//! a project that contains the items.

use std::collections::{HashMap, HashSet};
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;

use swarm_protocol::workspace::WorkspacePath;

use super::CaptureError;
use super::file_system::ResolvedPath;
use super::guesses::guesses_in;
use super::named::{directory_part, join_after_cd};
use super::plan::{PathUses, WorkspacePlanner};
use super::shell::{self, ShellEnvironment, ShellWord, UNKNOWN, WordRole};
use crate::selector::guarded_file;

/// Stands for [`UNKNOWN`] while a template is split into guesses, since that would end them.
const UNKNOWN_IN_GUESS: u8 = 1;

/// What the user's own text says about the words of one command.
#[derive(Default)]
pub(super) struct DerivedWordBounds {
    /// The words of the line, with [`UNKNOWN`] for what it derives from a file's name.
    templates: HashSet<ShellWord>,
    /// The working directory, the items with their directories, and where the templates start. Each
    /// has the symbolic links of every route to it.
    roots: HashMap<WorkspacePath, Vec<Vec<WorkspacePath>>>,
    /// What follows the derived text in each template.
    suffixes: HashSet<Vec<u8>>,
    items: Vec<Vec<u8>>,
    /// The most `..` in an item, which `${f/raw/clean}` keeps.
    item_ascents: usize,
    /// The most `..` between derived parts of a template, as in `{//}/../out/{/}`.
    template_ascents: usize,
    has_absolute_item: bool,
    has_external_item: bool,
}

impl DerivedWordBounds {
    /// Whether a word is derived from a file's name.
    pub(super) fn apply_to(&self, word: &ShellWord) -> bool {
        !self.templates.contains(word)
    }

    /// Whether `path` is a root that `word` reaches through the same links. A planted link must not
    /// vouch for a word that bypasses it, and with it the checks on links.
    fn is_root_of(&self, path: &WorkspacePath, word: &ResolvedPath) -> bool {
        let mut routes = self.roots.get(path).into_iter().flatten();
        routes.any(|links| links.iter().all(|link| word.detours.contains(link)))
    }

    /// Notes what follows the derived text in a path, and returns the known path before it.
    fn add_template_path<'a>(&mut self, path: &'a [u8]) -> &'a [u8] {
        let mut known_parts = path.split(|byte| *byte == UNKNOWN);
        let (Some(prefix), Some(suffix)) = (known_parts.next(), known_parts.next_back()) else {
            return path;
        };
        self.suffixes.insert(suffix.to_vec());
        self.template_ascents = self
            .template_ascents
            .max(known_parts.map(count_ascents).sum());
        directory_part(prefix)
    }

    /// The end of `text` that the user has typed. With `{.}` and `{.}.log` in a line, `a.log` may be
    /// either, if the name can be had by deleting parts of an item such as `a.log.gz`.
    fn own_suffix(&self, text: &[u8]) -> Option<&Vec<u8>> {
        let name = text.rsplit(|byte| *byte == b'/').next()?;
        let has_name = |item: &Vec<u8>| {
            let mut remaining = item.iter();
            name.iter()
                .all(|wanted| remaining.any(|it| it.eq_ignore_ascii_case(wanted)))
        };
        let suffixes = self.suffixes.iter().filter(|it| text.ends_with(it));
        match suffixes.clone().count() > 1 && self.items.iter().any(has_name) {
            true => suffixes.min_by_key(|it| it.len()),
            false => suffixes.max_by_key(|it| it.len()),
        }
    }

    /// Whether the items and templates account for the way in which `text` leaves the project.
    fn explain(&self, text: &[u8]) -> bool {
        let may_be_absolute =
            self.has_absolute_item && (self.has_external_item || self.template_ascents > 0);
        (may_be_absolute || !text.starts_with(b"/"))
            && count_ascents(text) <= self.item_ascents + self.template_ascents
    }
}

impl WorkspacePlanner<'_> {
    /// The `line` has [`UNKNOWN`] for replacement strings such as `{.}`.
    pub(super) fn derived_word_bounds(
        &mut self,
        line: &[u8],
        items: &[OsString],
        environment: &ShellEnvironment<'_>,
    ) -> DerivedWordBounds {
        let start = self.working_directory.clone();
        let mut bounds = DerivedWordBounds::default();
        let mut root_texts = HashSet::new();
        let item_texts = Vec::from_iter(items.iter().map(|it| it.as_bytes()));
        for text in item_texts.iter().copied() {
            bounds.items.push(text.to_vec());
            root_texts.insert(text.to_vec());
            // A task may have planted the item among the credentials.
            let directory = self.file_system.resolve(&start, directory_part(text));
            if !directory.is_some_and(|it| self.selector.is_within_credential(&it.path)) {
                root_texts.insert(directory_part(text).to_vec());
            }
            let resolved = self.file_system.resolve(&start, text);
            let is_path = |it: &ResolvedPath| {
                it.file.is_some() || it.link.is_some() || !it.path.starts_with(&start)
            };
            if let Some(file) = resolved.filter(is_path) {
                bounds.has_external_item |= !file.link.unwrap_or(file.path).starts_with(&start);
                bounds.has_absolute_item |= text.starts_with(b"/");
                bounds.item_ascents = bounds.item_ascents.max(count_ascents(text));
            }
        }
        for template in shell::analyze_without_deriving_from(line, environment, &item_texts).words {
            for path in template_paths(&template) {
                root_texts.insert(bounds.add_template_path(&path).to_vec());
            }
            bounds.templates.insert(template);
        }
        root_texts.insert(b".".to_vec());
        for text in root_texts {
            // `/` is more often a delimiter, as in `tr / _`.
            if let Some(root) = self
                .file_system
                .resolve(&start, &text)
                .filter(|it| !it.path.is_root())
            {
                let links = self.file_system.links_of(&root).into_iter();
                let route = links.map(|(link, _)| link).collect();
                bounds.roots.entry(root.path).or_default().push(route);
            }
        }
        bounds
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
            if !self.is_in_bounds(word, &text, bounds)? {
                self.reject_hidden_path(word, &text)?;
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// A lookup in the home directory's hidden files need not fail a task, since programs probe them.
    /// So a path there that is out of bounds would silently seem to be missing.
    fn reject_hidden_path(&mut self, word: &ShellWord, text: &[u8]) -> Result<(), CaptureError> {
        let mut resolve = |text: &[u8]| self.file_system.resolve(&self.working_directory, text);
        let Some(ResolvedPath { path, .. }) = resolve(&known_path(word, text)) else {
            return Ok(());
        };
        let outermost_hidden = path
            .ancestors()
            .filter(|it| self.selector.is_hidden_in_home(it))
            .last();
        let Some(hidden) = outermost_hidden.filter(|it| !self.working_directory.starts_with(it))
        else {
            return Ok(());
        };
        let is_included = self
            .request
            .includes
            .iter()
            .filter_map(|it| resolve(it.as_os_str().as_bytes()))
            .any(|it| it.path.starts_with(&hidden) && path.starts_with(&it.path));
        if is_included {
            return Ok(());
        }
        let existing = path
            .ancestors()
            .take_while(|it| it.starts_with(&hidden))
            .find(|it| self.file_system.file(it).is_some());
        Err(CaptureError::DerivedHiddenPath(existing.unwrap_or(hidden)))
    }

    /// The parts of a derived word that must not be taken for paths.
    pub(super) fn guesses_out_of_bounds(
        &mut self,
        word: &ShellWord,
        bounds: &DerivedWordBounds,
    ) -> Result<Vec<Vec<u8>>, CaptureError> {
        let mut rejected = Vec::new();
        for guess in guesses_in(&word.pattern.literal()) {
            if !self.is_in_bounds(word, guess, bounds)? {
                self.reject_hidden_path(word, guess)?;
                rejected.push(guess.to_vec());
            }
        }
        Ok(rejected)
    }

    fn is_in_bounds(
        &mut self,
        word: &ShellWord,
        text: &[u8],
        bounds: &DerivedWordBounds,
    ) -> Result<bool, CaptureError> {
        let text = known_path(word, text);
        let steered = self.steered_part(&text, bounds)?;
        let Some(resolved) = self.file_system.resolve(&self.working_directory, steered) else {
            return Ok(true);
        };
        let (path, is_directory) = (&resolved.path, resolved.is_directory());
        if bounds.is_root_of(path, &resolved) {
            return Ok(true);
        }
        if guarded_file(path).is_some() {
            return Ok(false);
        }
        let is_unsent = resolved.file.is_none() || word.role == WordRole::Overwritten;
        if is_unsent && self.selector.is_in_project(path) {
            return Ok(true);
        }
        for root in path
            .ancestors()
            .filter(|it| bounds.is_root_of(it, &resolved))
        {
            if self
                .selector
                .withholds_link_target(path, is_directory, &root)?
                .is_none()
            {
                return Ok(true);
            }
        }
        Ok(bounds.explain(steered)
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
        let Some(suffix) = bounds.own_suffix(text) else {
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

/// The path that `text` spells from the directory of `word`, as far as it is known.
fn known_path(word: &ShellWord, text: &[u8]) -> Vec<u8> {
    let path = match word.directory.contains(&UNKNOWN) {
        true => text.to_vec(),
        false => join_after_cd(&word.directory, text),
    };
    match path.iter().position(|byte| *byte == UNKNOWN) {
        Some(end) => directory_part(&path[..end]).to_vec(),
        None => path,
    }
}

/// The paths that a template spells, from the working directory.
fn template_paths(template: &ShellWord) -> Vec<Vec<u8>> {
    let text = template.pattern.literal();
    let mut parts = Vec::new();
    // A complete word may be the item, whose parts are not the user's text.
    if text.contains(&UNKNOWN) || template.directory.contains(&UNKNOWN) {
        let unbroken = replace_byte(&text, UNKNOWN, UNKNOWN_IN_GUESS);
        parts.extend(guesses_in(&unbroken).map(|it| replace_byte(it, UNKNOWN_IN_GUESS, UNKNOWN)));
    }
    parts.push(text);
    Vec::from_iter(
        parts
            .iter()
            .map(|it| join_after_cd(&template.directory, it)),
    )
}

fn replace_byte(text: &[u8], old: u8, new: u8) -> Vec<u8> {
    Vec::from_iter(
        text.iter()
            .map(|byte| if *byte == old { new } else { *byte }),
    )
}

/// The number of `..` components in a path.
fn count_ascents(text: &[u8]) -> usize {
    text.split(|byte| *byte == b'/')
        .filter(|it| *it == b"..")
        .count()
}
