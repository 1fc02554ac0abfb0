//! The paths that a word may mention without being one, and which of them stay on this machine.
//!
//! Items may be untrusted text, such as a downloaded list of URLs.
//!
//! Invariants:
//! - A guess never sends a credential or makes it writable.
//! - A part of a file's name is no guess, since anybody may have chosen that name.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;

use super::CaptureError;
use super::file_system::{ResolvedPath, local_path};
use super::plan::WorkspacePlanner;
use crate::selector::NamedPath;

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

    /// Whether a path is a credential, or leads through a link to a file that is withheld.
    pub(super) fn needs_own_name(&mut self, resolved: &ResolvedPath) -> Result<bool, CaptureError> {
        Ok(self.classify(resolved)? != NamedPath::Ordinary)
    }

    /// Whether a path is an existing credential or excluded, and a task would not use it in place.
    pub(super) fn is_withheld_unless_named(
        &mut self,
        resolved: &ResolvedPath,
    ) -> Result<bool, CaptureError> {
        let path = &resolved.path;
        if resolved.file.is_none()
            || path.mount_point().is_none()
            || self.offered_share_of(path).is_some()
            || self.virtual_environment_of(path).is_some()
        {
            return Ok(false);
        }
        let reason = self
            .selector
            .withholds_needed(path, resolved.is_directory())?;
        Ok(reason.is_some())
    }

    /// Whether a path is a directory that is hidden, git-ignored or outside the project. A part of a word
    /// does not send those, since it may be any text.
    pub(super) fn needs_whole_word(&mut self, resolved: &ResolvedPath) -> bool {
        let path = &resolved.path;
        resolved.is_directory()
            && !self.is_protected(path)
            && self.offered_share_of(path).is_none()
            && (!self.selector.is_in_project(path)
                || self.selector.on_demand_ancestor(path).is_some())
    }

    /// Fails if an item is a credential outside the project that is not included. Such items come from
    /// lists that nobody has read, such as that of `find ~`.
    pub(super) fn reject_external_credential(&mut self, item: &[u8]) -> Result<(), CaptureError> {
        let resolved = self.file_system.resolve(&self.working_directory, item);
        let Some(resolved) = resolved.filter(|it| it.file.is_some()) else {
            return Ok(());
        };
        let path = &resolved.path;
        if path.starts_with(self.top_directory())
            || self.leaves_missing_directory(&resolved)
            || self.offered_share_of(path).is_some()
            || self.classify(&resolved)? != NamedPath::Credential
        {
            return Ok(());
        }
        let is_included = self.request.includes.iter().any(|include| {
            let text = include.as_os_str().as_bytes();
            let included = self.file_system.resolve(&self.working_directory, text);
            included.is_some_and(|it| it.path == *path || path.parent() == Some(it.path))
        });
        match is_included {
            true => Ok(()),
            false => Err(CaptureError::ExternalCredential(resolved.path)),
        }
    }

    /// The items that are existing paths, but also look like lists of paths.
    pub(super) fn ambiguous_items<'a>(&self, items: &'a [OsString]) -> Vec<&'a [u8]> {
        let items = items.iter().map(|item| item.as_bytes());
        // Even ` ..` has a part that is a path once the line has added to it.
        let has_parts = |item: &&[u8]| {
            item.iter().any(|it| TOKEN_DELIMITERS.contains(it)) || option_value(item).is_some()
        };
        items
            .filter(has_parts)
            .filter(|item| self.may_be_file_name(item))
            .collect()
    }

    /// Whether a wildcard or `find` can have produced `text`. They also list links that lead nowhere.
    pub(super) fn may_be_file_name(&self, text: &[u8]) -> bool {
        let path = local_path(&self.working_directory).join(OsStr::from_bytes(text));
        path.symlink_metadata().is_ok()
    }
}

/// The parts of a word that are guessed to be paths.
pub(super) fn guesses_in(word: &[u8]) -> impl Iterator<Item = &[u8]> {
    option_value(word).into_iter().chain(path_tokens(word))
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

/// Whether a word such as `--exclude-dir=PATH` names a path so that a program leaves it alone.
pub(super) fn is_exclusion_option(word: &[u8]) -> bool {
    const PREFIXES: [&[u8]; 5] = [b"--exclude", b"--ignore", b"--omit", b"--prune", b"--skip"];
    let name = word.split(|byte| *byte == b'=').next().unwrap_or(word);
    // `--exclude-from` and `--ignore-file` name a list that the program reads.
    let names_list = [&b"-from"[..], b"-file", b"-path"]
        .iter()
        .any(|it| name.ends_with(it));
    PREFIXES.iter().any(|it| name.starts_with(it)) && !names_list
}

/// The parts of a word that may be paths: list elements, tokens and string literals.
pub(super) fn path_tokens(word: &[u8]) -> impl Iterator<Item = &[u8]> {
    let split_at = |delimiters: &'static [u8]| word.split(move |byte| delimiters.contains(byte));
    let tokens = [TOKEN_DELIMITERS, b"'\"", b",", b":@"].into_iter();
    let has_name = |token: &[u8]| token.iter().any(|byte| !b"./".contains(byte));
    let tokens = tokens.flat_map(split_at);
    tokens.filter(move |token| token.len() < word.len() && has_name(token))
}
