//! The paths that a word may mention without being one, and which of them stay on this machine.
//!
//! Items may be untrusted text, such as a downloaded list of URLs.
//!
//! Invariants:
//! - A guess never sends a credential or makes it writable.
//! - A part of a file's name is no guess, since anybody may have chosen that name.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use swarm_protocol::workspace::{WORKSPACE_PATH_BYTES_MAX, WorkspacePath};

use super::CaptureError;
use super::file_system::{ResolvedPath, local_path};
use super::plan::WorkspacePlanner;
use crate::selector::NamedPath;

/// The characters that separate paths in lists and in program text.
const TOKEN_DELIMITERS: &[u8] = b" \t\n,:;='\"`()[]{}<>|&@\\\0";
/// The longest name on any common file system: 255 UTF-16 units of up to three bytes each.
const FILE_NAME_BYTES_MAX: usize = 765;

impl WorkspacePlanner<'_> {
    /// Whether `..` follows something that is no directory, as in `http://a/../../x`. Such text
    /// leads nowhere unless a task creates the directory, so it is only a guess.
    pub(super) fn leaves_missing_directory(&mut self, resolved: &ResolvedPath) -> bool {
        resolved.detours.iter().any(|detour| {
            let file = self.file_system.file(detour);
            file.is_none_or(|it| !it.file_type.is_dir() && !it.file_type.is_symlink())
        })
    }

    /// Whether a path leads to a credential, through an untrusted link, or through any link to an
    /// excluded file.
    pub(super) fn needs_own_name(&mut self, resolved: &ResolvedPath) -> Result<bool, CaptureError> {
        let is_credential = resolved
            .route()
            .any(|path| self.selector.is_within_credential(&path));
        Ok(is_credential
            || self.untrusted_link(resolved).is_some()
            || self.classify(resolved)? != NamedPath::Ordinary)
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
        let links = self.file_system.links_of(resolved);
        self.selector.apply_patterns_through(&links);
        let is_directory = resolved.is_directory();
        Ok(self.selector.is_within_credential(path)
            || self.selector.is_excluded(path, is_directory)?
            || self.selector.is_behind_private_link(path, is_directory)?)
    }

    /// Whether a path is excluded, or is a hidden or ignored directory, or one outside the project. A part
    /// of a word does not send those, since it may be any text.
    pub(super) fn needs_whole_word(
        &mut self,
        resolved: &ResolvedPath,
    ) -> Result<bool, CaptureError> {
        let (path, is_directory) = (&resolved.path, resolved.is_directory());
        if resolved.file.is_none()
            || path.mount_point().is_none()
            || self.offered_share_of(path).is_some()
            || self.is_protected(path)
        {
            return Ok(false);
        }
        let is_private_directory = is_directory
            && (!self.selector.is_in_project(path)
                || self.selector.is_within_ignored_directory(path));
        Ok(is_private_directory
            || self.selector.is_excluded(path, is_directory)?
            || self.selector.is_behind_private_link(path, is_directory)?)
    }

    /// Whether a task has made a path lead to a file that was hidden or git-ignored, or is outside the project.
    pub(super) fn is_alias_from_task(&mut self, resolved: &ResolvedPath) -> bool {
        self.has_lost_private_name(resolved) || self.leaves_by_delivered_link(resolved, &[])
    }

    /// Whether an existing path is sent on demand only because of a record, such as that of its former name.
    pub(super) fn has_lost_private_name(&mut self, resolved: &ResolvedPath) -> bool {
        let ancestors = resolved.path.ancestors();
        let ancestors =
            Vec::from_iter(ancestors.take_while(|it| !self.working_directory.starts_with(it)));
        let is_directory = |path: &WorkspacePath| *path != resolved.path || resolved.is_directory();
        resolved.file.is_some()
            && ancestors
                .iter()
                .any(|it| self.selector.is_kept_on_demand(it))
            && !ancestors
                .iter()
                .any(|it| self.selector.is_hidden_or_git_ignored(it, is_directory(it)))
    }

    /// Fails if an item is or lies in a credential outside the working directory that is not included.
    /// A planted file name with a newline or a space can put any path into the output of `find`.
    pub(super) fn reject_external_credential(&mut self, item: &[u8]) -> Result<(), CaptureError> {
        let Some(resolved) = self.file_system.resolve(&self.working_directory, item) else {
            return Ok(());
        };
        let path = &resolved.path;
        if path.starts_with(&self.working_directory)
            || self.leaves_missing_directory(&resolved)
            || self.offered_share_of(path).is_some()
            || self.classify(&resolved)? != NamedPath::Credential
        {
            return Ok(());
        }
        // `{.}` can turn a missing path in `~/.aws` into an existing one.
        let existing = path
            .ancestors()
            .find(|it| self.file_system.file(it).is_some());
        let Some(credential) =
            existing.filter(|it| it == path || self.selector.is_within_credential(it))
        else {
            return Ok(());
        };
        let is_included = self.request.includes.iter().any(|include| {
            let included = self
                .file_system
                .resolve(&self.working_directory, include.as_os_str().as_bytes());
            included.is_some_and(|it| it.path == credential || credential.parent() == Some(it.path))
        });
        match is_included {
            true => Ok(()),
            false => Err(CaptureError::ExternalCredential(credential)),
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

    /// Whether a wildcard or `find` can have produced `text`. They also list links that lead nowhere,
    /// the entries of a directory that cannot be searched, and paths that are too long to be examined.
    pub(super) fn may_be_file_name(&self, text: &[u8]) -> bool {
        let path = local_path(&self.working_directory).join(OsStr::from_bytes(text));
        may_exist(&path)
    }
}

/// Whether a wildcard can have produced a path, even one that cannot be examined.
pub fn may_exist(path: &Path) -> bool {
    let is_too_long = |path: &Path| path.as_os_str().len() > WORKSPACE_PATH_BYTES_MAX;
    let mut too_long = path.ancestors().take_while(|it| is_too_long(it));
    if too_long.any(|it| it.file_name().unwrap_or_default().len() > FILE_NAME_BYTES_MAX) {
        return false;
    }
    let examinable = path.ancestors().find(|it| !is_too_long(it));
    let error = examinable.and_then(|it| it.symlink_metadata().err());
    !matches!(
        error.map(|it| it.kind()),
        Some(
            io::ErrorKind::InvalidFilename
                | io::ErrorKind::InvalidInput
                | io::ErrorKind::NotADirectory
                | io::ErrorKind::NotFound
        )
    )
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
