//! Refuses the changes within a task's scope that the user has to ask for by naming the path: those to
//! [protected paths](crate::files::protected), and those that give a withheld file a name that is sent.
//!
//! Elsewhere: `validate` checks the scope itself.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;

use swarm_protocol::workspace::{EntryKind, FileChangeKind, FileContent, WorkspacePath};
use swarm_workspace::selector::{
    FileSelector, IGNORE_FILE_NAME, WithheldFileReason, is_ignore_file, is_reserved_name, real_path,
};

use super::problem::{ApplyProblem, ProblemKind, Refusal};
use super::validate::{AcceptedChange, ValidatedResult};
use super::version::{ClaimedEffect, PathClaims};
use crate::files::protected::{ProtectedPaths, Protection, ProtectionKind};
use crate::files::tree::as_std_path;

/// Returns the problem because of which none of a result's changes may be applied.
pub(super) fn check(
    result: &ValidatedResult<'_>,
    protected: &mut ProtectedPaths,
    claims: &PathClaims,
) -> Result<(), ApplyProblem> {
    let refuse = |change: &AcceptedChange<'_>, refusal| {
        result.problem(&change.target, ProblemKind::Refused(refusal))
    };
    for change in result.accepted() {
        check_protection(result, protected, claims, change).map_err(|it| refuse(change, it))?;
    }
    let new_names = result
        .accepted()
        .filter_map(|it| Some((it, unsent_original(result, it)?)));
    let new_names = Vec::from_iter(new_names);
    let Some((first, _)) = new_names.first() else {
        return Ok(());
    };
    let manifest = result.manifest;
    // A later run may or may not have the job's own patterns.
    for excludes in BTreeSet::from([&[][..], &manifest.excludes[..]]) {
        let selector = FileSelector::new(
            &manifest.working_directory,
            manifest.home.as_ref(),
            excludes,
        );
        let mut selector = selector.map_err(|_| refuse(first, Refusal::InvalidIgnoreFile))?;
        for (change, original) in &new_names {
            check_new_name(result, &mut selector, original, &change.target)
                .map_err(|it| refuse(change, it))?;
        }
    }
    Ok(())
}

fn check_protection(
    result: &ValidatedResult<'_>,
    protected: &mut ProtectedPaths,
    claims: &PathClaims,
    AcceptedChange { change, target, .. }: &AcceptedChange<'_>,
) -> Result<(), Refusal> {
    // Removing a directory removes the temporary files that a task has seen in it.
    if change.kind != FileChangeKind::Remove && target.components().any(is_reserved_name) {
        return Err(Refusal::ReservedPath);
    }
    check_path(result, protected, claims, &change.path, target)?;
    match &change.kind {
        // A later task could write to the file through its other name.
        FileChangeKind::Link { source } if !result.is_redirected() => {
            check_path(result, protected, claims, source, source)
        }
        _ => Ok(()),
    }
}

/// Checks a change to the workspace's `path`, which goes to the local `target`.
fn check_path(
    result: &ValidatedResult<'_>,
    protected: &mut ProtectedPaths,
    claims: &PathClaims,
    path: &WorkspacePath,
    target: &WorkspacePath,
) -> Result<(), Refusal> {
    let Some(protection) = protected.protection_of(target) else {
        return Ok(());
    };
    // At another destination, it is another file than the one that the user has named.
    let is_in_place = !result.is_redirected();
    if is_in_place && is_granted(result, protected, path, &protection) {
        return Ok(());
    }
    // A run may create, move or remove a repository or a directory as a whole.
    let owner = &protection.owner;
    let is_from_run = claims
        .get(owner)
        .is_some_and(|it| matches!(it.effect, ClaimedEffect::Wrote(_)));
    let is_whole = !exists(owner) || is_from_run || (is_in_place && result.removes(owner));
    match protection.kind {
        ProtectionKind::OwnState => Err(Refusal::ReservedPath),
        _ if is_whole => Ok(()),
        ProtectionKind::IgnoreFile => Err(Refusal::IgnoreFile),
        ProtectionKind::GitFile => Err(Refusal::GitFile),
    }
}

/// Whether the user has named a protected path. Naming `.git/hooks` names each hook, but naming the
/// project names nothing in it.
fn is_granted(
    result: &ValidatedResult<'_>,
    protected: &mut ProtectedPaths,
    path: &WorkspacePath,
    protection: &Protection,
) -> bool {
    let (manifest, task) = (result.manifest, result.task);
    // The file to which an ignore file links has an ordinary name, and so is not listed as writable.
    let is_named_target = protection.kind == ProtectionKind::IgnoreFile
        && !is_ignore_file(path)
        && (manifest.named_inputs.contains(path) || task.shared_inputs.contains(path));
    is_named_target
        || path.ancestors().any(|it| {
            (is_named(result, &it)
                || task.writable.contains(&it)
                || manifest.writable.contains(&it))
                && protected.protection_of(&it).as_ref() == Some(protection)
        })
}

/// The local file to which a change gives another name, unless the task was sent its content.
fn unsent_original(
    result: &ValidatedResult<'_>,
    AcceptedChange { change, target, .. }: &AcceptedChange<'_>,
) -> Option<WorkspacePath> {
    let original = match &change.kind {
        FileChangeKind::Link { source } | FileChangeKind::MovedCache { source } => source.clone(),
        FileChangeKind::Symlink { target: text } => newly_linked_file(result, target, text)?,
        // With `--on-all`, the machine's directory receives a copy.
        FileChangeKind::Metadata if result.is_redirected() => {
            Some(change.path.clone()).filter(|it| as_std_path(it).is_file())?
        }
        _ => return None,
    };
    let was_sent = matches!(
        result.entry(&original).map(|it| &it.kind),
        Some(EntryKind::File {
            content: FileContent::Sent(_),
            ..
        })
    );
    (!was_sent).then_some(original)
}

/// The existing file to which a link at `path` would lead, unless the task has only moved or copied
/// the user's link to that.
fn newly_linked_file(
    result: &ValidatedResult<'_>,
    path: &WorkspacePath,
    text: &[u8],
) -> Option<WorkspacePath> {
    let (mut directory, mut rest) = (path.parent()?, text);
    // The link's directory may not exist yet.
    while !exists(&directory)
        && let Some(inner) = rest.strip_prefix(b"../")
    {
        (directory, rest) = (directory.parent()?, inner);
    }
    let file = real_path(&as_std_path(&directory).join(OsStr::from_bytes(rest)))?;
    let mut entries = result.task.entries.iter().chain(&result.manifest.entries);
    let is_known = entries.any(|(link, entry)| {
        matches!(&entry.kind, EntryKind::Symlink(it) if **it == *text)
            && real_path(as_std_path(link)).as_ref() == Some(&file)
    });
    (!is_known).then_some(file)
}

fn check_new_name(
    result: &ValidatedResult<'_>,
    selector: &mut FileSelector,
    original: &WorkspacePath,
    new_name: &WorkspacePath,
) -> Result<(), Refusal> {
    let mut is_withheld = |path: &WorkspacePath, is_directory| {
        let reason = selector.withholds_needed(path, is_directory);
        reason
            .map(|it| it.is_some())
            .map_err(|_| Refusal::InvalidIgnoreFile)
    };
    let is_directory = as_std_path(original).is_dir();
    if !is_withheld(original, is_directory)? {
        return Ok(());
    }
    // Naming a withheld directory names what is in it, but naming another directory does not.
    let is_intended = match original.ancestors().find(|it| is_named(result, it)) {
        Some(named) => is_withheld(&named, is_directory || named != *original)?,
        None => false,
    };
    let stays_withheld = !writes_ignore_file_around(result, new_name)
        && (is_withheld(new_name, is_directory)?
            || is_excluded_by_moved_file(result, new_name, is_directory));
    match is_intended || stays_withheld {
        true => Ok(()),
        false => Err(Refusal::ExposesWithheldFile),
    }
}

/// Whether the task has written patterns that apply to `path`, and may take an exclusion back.
fn writes_ignore_file_around(result: &ValidatedResult<'_>, path: &WorkspacePath) -> bool {
    let ignore_files = path
        .ancestors()
        .flat_map(|it| it.join(IGNORE_FILE_NAME.as_bytes()));
    let mut changes = ignore_files.filter_map(|it| result.change_at(&it));
    changes.any(|it| match &it.kind {
        FileChangeKind::Link { source } => !is_ignore_file(source),
        kind => *kind != FileChangeKind::Metadata,
    })
}

/// Whether `path` is excluded by an ignore file that the result moves to a directory around it.
fn is_excluded_by_moved_file(
    result: &ValidatedResult<'_>,
    path: &WorkspacePath,
    is_directory: bool,
) -> bool {
    let verdict_in = |directory: WorkspacePath| {
        let ignore_file = directory.join(IGNORE_FILE_NAME.as_bytes()).ok()?;
        let FileChangeKind::Link { source } = &result.change_at(&ignore_file)?.kind else {
            return None;
        };
        let text = fs::read_to_string(as_std_path(source)).ok()?;
        let patterns = Vec::from_iter(text.lines().map(str::to_owned));
        let mut selector = FileSelector::new(&directory, None, &patterns).ok()?;
        selector.withholds_needed(path, is_directory).ok()?
    };
    let mut verdicts = path.ancestors().skip(1).filter_map(verdict_in);
    !result.is_redirected() && verdicts.any(|it| it == WithheldFileReason::Excluded)
}

/// Whether an item or a word of the command is this very path.
fn is_named(result: &ValidatedResult<'_>, path: &WorkspacePath) -> bool {
    result.task.items.contains(path) || result.manifest.named_paths.contains(path)
}

fn exists(path: &WorkspacePath) -> bool {
    as_std_path(path).symlink_metadata().is_ok()
}
