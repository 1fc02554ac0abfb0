//! Limits the words that a line derives from an item, as `{.}` and `${f#raw_}` do.
//!
//! A cloned project may have a file whose name turns such a word into `../.bashrc`. A word that is out
//! of bounds names nothing, so a task that uses it is treated like a script that does.
//!
//! Invariant: only the user's own text takes a derived word out of a project that contains the items.
//!
//! Such words are evaluated at all so that `../labels/${f%.jpg}.txt` costs no question and no
//! second attempt. With items outside the project, or `..` in the line, one can still reach other
//! files.

use std::collections::HashSet;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;

use swarm_protocol::workspace::WorkspacePath;

use super::guesses::guesses_in;
use super::named::{directory_part, join_after_cd};
use super::plan::{PathUses, WorkspacePlanner};
use super::shell::{self, ShellEnvironment, ShellWord, UNKNOWN};

/// Stands for [`UNKNOWN`] while a template is split into guesses, since that would end them.
const UNKNOWN_IN_GUESS: u8 = 1;

/// What the user's own text says about the words of one command.
#[derive(Default)]
pub(super) struct DerivedWordBounds {
    /// The words of the line, with [`UNKNOWN`] for what it derives from a file's name.
    templates: HashSet<ShellWord>,
    /// The project, the directories of the items, and where the templates start.
    roots: HashSet<WorkspacePath>,
    /// The most `..` in an item, which `${f/raw/clean}` keeps.
    item_ascents: usize,
    /// The most `..` after a derived part of a template, as in `{//}/../out/{/}`.
    template_ascents: usize,
    has_absolute_item: bool,
    items: Vec<Vec<u8>>,
}

impl DerivedWordBounds {
    /// Whether a word is derived from a file's name.
    pub(super) fn apply_to(&self, word: &ShellWord) -> bool {
        !self.templates.contains(word)
    }

    /// Whether the name of a file is only a part of an item's name.
    fn has_name_in_item(&self, path: &WorkspacePath) -> bool {
        let name = path.file_name().unwrap_or(b"/");
        let mut names = self.items.iter().map(|it| &it[directory_part(it).len()..]);
        names.any(|it| it != name && it.windows(name.len()).any(|part| part == name))
    }

    /// Whether the items and templates account for the way in which `text` leaves the project.
    fn explain(&self, text: &[u8]) -> bool {
        (self.has_absolute_item || !text.starts_with(b"/"))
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
        let mut bounds = DerivedWordBounds::default();
        let mut root_texts = HashSet::new();
        let items = Vec::from_iter(items.iter().map(|it| it.as_bytes()));
        for item in &items {
            root_texts.insert(directory_part(item).to_vec());
            bounds.items.push(item.to_vec());
            bounds.has_absolute_item |= item.starts_with(b"/");
            bounds.item_ascents = bounds.item_ascents.max(count_ascents(item));
        }
        for template in shell::analyze_without_deriving_from(line, environment, &items).words {
            for path in template_paths(&template) {
                let (known, rest) = split_at_unknown(&path);
                root_texts.insert(known.to_vec());
                bounds.template_ascents = bounds.template_ascents.max(count_ascents(rest));
            }
            bounds.templates.insert(template);
        }
        bounds.roots.insert(self.top_directory().clone());
        for text in root_texts {
            let root = self.file_system.resolve(&self.working_directory, &text);
            // `/` is more often a delimiter, as in `tr / _`.
            bounds
                .roots
                .extend(root.map(|it| it.path).filter(|it| !it.is_root()));
        }
        bounds
    }

    /// Whether a derived word and all that it matches are in bounds.
    pub(super) fn is_word_in_bounds(
        &mut self,
        word: &ShellWord,
        bounds: &DerivedWordBounds,
    ) -> bool {
        let mut texts = vec![word.pattern.literal()];
        if word.pattern.is_glob() {
            texts.extend(self.expand_glob(&word.directory, &word.pattern, &mut PathUses::new()));
        }
        texts.iter().all(|it| self.is_in_bounds(word, it, bounds))
    }

    /// The parts of a derived word that must not be taken for paths.
    pub(super) fn guesses_out_of_bounds(
        &mut self,
        word: &ShellWord,
        bounds: &DerivedWordBounds,
    ) -> Vec<Vec<u8>> {
        guesses_in(&word.pattern.literal())
            .filter(|it| !self.is_in_bounds(word, it, bounds))
            .map(<[u8]>::to_vec)
            .collect()
    }

    fn is_in_bounds(&mut self, word: &ShellWord, text: &[u8], bounds: &DerivedWordBounds) -> bool {
        let path = match word.directory.contains(&UNKNOWN) {
            true => text.to_vec(),
            false => join_after_cd(&word.directory, text),
        };
        let (known, _) = split_at_unknown(&path);
        let is_below_root =
            |path: WorkspacePath| path.ancestors().any(|it| bounds.roots.contains(&it));
        let Some(resolved) = self.file_system.resolve(&self.working_directory, known) else {
            return true;
        };
        // `{.}.key` names a credential, but `{.}` does not if an item happens to be `.env.txt`.
        let is_withheld = resolved.is_file()
            && bounds.has_name_in_item(&resolved.path)
            && !matches!(
                self.selector.withholds_needed(&resolved.path, false),
                Ok(None)
            );
        !is_withheld && (bounds.explain(known) || is_below_root(resolved.path))
    }
}

/// Splits a path before its first component that is not known.
fn split_at_unknown(path: &[u8]) -> (&[u8], &[u8]) {
    let unknown = path.iter().position(|byte| *byte == UNKNOWN);
    path.split_at(unknown.map_or(path.len(), |end| directory_part(&path[..end]).len()))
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
