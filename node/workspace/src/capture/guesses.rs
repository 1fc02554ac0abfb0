//! The paths that a word may mention without being one, and which of them stay on this machine.
//!
//! Items may be untrusted text, such as a downloaded list of URLs.
//!
//! Invariants:
//! - A guess never sends a credential or makes it writable.
//! - For volunteers, a guess from the text of an item reaches nothing that is hidden or outside the
//!   working directory.

use std::collections::BTreeSet;
use std::os::unix::ffi::OsStrExt;

use swarm_protocol::workspace::WorkspacePath;

use super::CaptureRequest;
use super::file_system::ResolvedPath;
use super::ignore_rules::is_credential;
use super::plan::WorkspacePlanner;

/// The characters that separate paths in lists and in program text.
const TOKEN_DELIMITERS: &[u8] = b" \t\n,:;='\"`()[]{}<>|&@\\\0";

/// The items of a job, their file names, and the guesses within both.
pub(super) struct ItemFragments<'a>(BTreeSet<&'a [u8]>);

impl<'a> ItemFragments<'a> {
    /// Has no fragments unless the job is for volunteers.
    pub(super) fn new(request: &'a CaptureRequest<'a>) -> Self {
        let tasks = request.tasks.iter().filter(|_| request.for_volunteers);
        let mut fragments = BTreeSet::new();
        for item in tasks.flatten().flat_map(|command| &command.items) {
            let item = item.as_bytes();
            let file_name = item.rsplit(|byte| *byte == b'/').next();
            for text in file_name.into_iter().chain([item]) {
                fragments.insert(text);
                fragments.extend(option_value(text));
                fragments.extend(path_tokens(text));
            }
        }
        Self(fragments)
    }

    /// Whether an item may have chosen where `guess` leads. Lines are already rendered, so this
    /// compares text: the guess may be shortened as by `{.}`, or extended as in `in/{}.txt`.
    fn may_have_chosen(&self, guess: &[u8]) -> bool {
        let next = self.0.range::<&[u8], _>(guess..).next();
        if next.is_some_and(|fragment| fragment.starts_with(guess)) {
            return true;
        }
        let mut starts = (0..guess.len()).filter(|it| *it == 0 || guess[it - 1] == b'/');
        starts.any(|start| {
            let parts = (start + 1..=guess.len()).map(|end| &guess[start..end]);
            let mut fragments = parts.filter(|part| self.0.contains(*part));
            fragments.any(|fragment| start == 0 || has_dot_component(fragment))
        })
    }
}

impl WorkspacePlanner<'_> {
    /// Whether the path that was guessed from `text` must be neither sent nor writable.
    pub(super) fn is_withheld_guess(&self, text: &[u8], resolved: &ResolvedPath) -> bool {
        self.leads_to_credential(resolved)
            || (self.is_private(resolved) && self.item_fragments.may_have_chosen(text))
    }

    /// Whether a path is hidden, or outside the working directory.
    pub(super) fn is_private(&self, resolved: &ResolvedPath) -> bool {
        !resolved.path.starts_with(&self.working_directory)
            || self
                .own_ancestors(&resolved.path)
                .any(|it| it.file_name().is_some_and(has_dot_component))
    }

    /// Whether `..` follows something that is no directory, as in `http://a/../../x`. Such text
    /// leads nowhere unless a task creates the directory, so it is only a guess.
    pub(super) fn leaves_missing_directory(&mut self, resolved: &ResolvedPath) -> bool {
        resolved.detours.iter().any(|detour| {
            let file = self.file_system.file(detour);
            file.is_none_or(|it| !it.file_type.is_dir() && !it.file_type.is_symlink())
        })
    }

    /// Whether a path, or a link on the way to it, is a credential or lies inside one.
    pub(super) fn leads_to_credential(&self, resolved: &ResolvedPath) -> bool {
        resolved
            .route()
            .any(|path| self.is_within_credential(&path))
    }

    pub(super) fn is_within_credential(&self, path: &WorkspacePath) -> bool {
        self.own_ancestors(path).any(|it| is_credential(&it))
    }

    /// The path and its ancestors, except for those that contain the working directory.
    pub(super) fn own_ancestors(
        &self,
        path: &WorkspacePath,
    ) -> impl Iterator<Item = WorkspacePath> {
        path.ancestors()
            .take_while(|it| !self.working_directory.starts_with(it))
    }
}

/// Whether a path has `..` or a hidden name.
fn has_dot_component(text: &[u8]) -> bool {
    let mut names = text.split(|byte| *byte == b'/');
    names.any(|name| name.starts_with(b".") && name != b".")
}

/// The `PATH` in `--option=PATH`, `of=PATH` and `-oPATH`.
pub(super) fn option_value(word: &[u8]) -> Option<&[u8]> {
    let is_name = |byte: &&u8| byte.is_ascii_alphanumeric() || b"-_.".contains(byte);
    match (word, &word[word.iter().take_while(is_name).count()..]) {
        (_, [b'=', value @ ..]) => Some(value),
        // `-d.` and `-F/` set delimiters.
        ([b'-', letter, value @ ..], _) if letter.is_ascii_alphabetic() => {
            Some(value).filter(|value| value.len() > 1)
        }
        _ => None,
    }
}

/// The parts of a word that may be paths: list elements, tokens and string literals.
pub(super) fn path_tokens(word: &[u8]) -> impl Iterator<Item = &[u8]> {
    let split_at = |delimiters: &'static [u8]| word.split(move |byte| delimiters.contains(byte));
    let tokens = [TOKEN_DELIMITERS, b"'\"", b",", b":@"].into_iter();
    let has_name = |token: &[u8]| token.iter().any(|byte| !b"./".contains(byte));
    let tokens = tokens.flat_map(split_at);
    tokens.filter(move |token| token.len() < word.len() && has_name(token))
}
