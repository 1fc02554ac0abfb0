//! The paths that a word may mention without being one, and which of them stay on this machine.
//!
//! Items may be untrusted text, such as a downloaded list of URLs.
//!
//! Invariant: a guess never sends a credential or makes it writable.

use super::file_system::ResolvedPath;
use super::plan::WorkspacePlanner;

/// The characters that separate paths in lists and in program text.
const TOKEN_DELIMITERS: &[u8] = b" \t\n,:;='\"`()[]{}<>|&@\\\0";

impl WorkspacePlanner<'_> {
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
            .any(|path| self.selector.is_within_credential(&path))
    }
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
