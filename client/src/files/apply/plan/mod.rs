//! Turns a task's result into a plan: stages its content, compares each path with the local file
//! and with what other tasks did, and decides how to resolve conflicts.
//!
//! Invariants:
//! - Planning changes nothing but temporary files, which it removes if it fails.
//! - A result that renames or links the user's files, or changes a database's journal, is planned whole
//!   or not at all.
//!
//! A new name is judged together with the task's other changes, so applying only some of them could
//! leave two names on one inode, or an excluded file without its ignore file.
//!
//! Elsewhere: `directories` finds a place for each file, `files` plans writes and appends, and `links`
//! plans new names.

mod directories;
mod files;
mod git_index;
mod links;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};

use swarm_protocol::workspace::{FileChange, FileChangeKind, WorkspaceEntry, WorkspacePath};
use swarm_workspace::capture::is_download_directory;
use swarm_workspace::selector::{is_ignore_file, is_reserved_name};

use self::directories::DirectoryPlace;
use super::clock::TaskClock;
use super::problem::{ConflictCause, ConflictResolution, ProblemKind};
use super::staging::FileStager;
use super::stale_reads::stale_reads;
use super::steps::{MetadataStep, PreparationStep, RemovalStep, TaskPlan};
use super::validate::{AcceptedChange, ValidatedResult};
use super::version::{ClaimedEffect, FileVersion, PathClaim};
use super::{ApplyError, ApplyProblem, in_use};
use crate::files::trash::ObsoleteFile;
use crate::files::tree::{FileStatus, LocalFileKind};

struct TaskPlanner<'a> {
    result: &'a ValidatedResult<'a>,
    clock: TaskClock,
    stager: FileStager<'a>,
    plan: TaskPlan,
    directories: BTreeMap<WorkspacePath, DirectoryPlace>,
    /// Local files that live on under another name, so that they are not the only copy.
    linked: BTreeMap<WorkspacePath, FileStatus>,
    /// The inodes of local files that stand in for identical files of the task.
    adopted: BTreeSet<u64>,
    /// The workspace paths of the files to which the task has given new names.
    link_sources: BTreeSet<WorkspacePath>,
    /// The local paths on whose content the task has relied, and that another task has changed.
    stale_reads: Vec<WorkspacePath>,
}

/// Whether a task may change what is at a path.
enum PathVerdict {
    Vacant,
    Obsolete(ObsoleteFile),
    Conflict(ConflictCause),
}

/// Reads a result's `content` to its end, and adds its steps to an empty `plan`.
pub(super) fn plan<'a>(
    plan: TaskPlan,
    result: &'a ValidatedResult<'a>,
    content: &mut dyn Read,
    clock: TaskClock,
    stager: FileStager<'a>,
) -> Result<TaskPlan, ApplyError> {
    let mut planner = TaskPlanner {
        stale_reads: stale_reads(result, stager.journal.claims()),
        result,
        clock,
        stager,
        plan,
        directories: BTreeMap::new(),
        linked: BTreeMap::new(),
        adopted: BTreeSet::new(),
        link_sources: BTreeSet::new(),
    };
    planner.make_room();
    let planned = planner.plan_changes(content);
    let TaskPlanner { plan, stager, .. } = planner;
    let is_withdrawn =
        !plan.problems.is_empty() && (renames_files(result) || in_use::changes_journal(result));
    if planned.is_ok() && !is_withdrawn {
        return Ok(plan);
    }
    stager.discard_all();
    let problems = plan
        .problems
        .into_iter()
        .map(ApplyProblem::with_nothing_applied);
    planned.map(|()| TaskPlan::new(plan.key, problems.collect()))
}

/// Whether a result gives new names to the user's files. The policy has judged those together with
/// its other changes, and half a rename would leave one file under two names.
fn renames_files(result: &ValidatedResult<'_>) -> bool {
    let mut kinds = result.accepted().map(|it| &it.change.kind);
    !result.is_redirected()
        && kinds.any(|it| {
            matches!(
                it,
                FileChangeKind::Link { .. } | FileChangeKind::MovedCache { .. }
            )
        })
}

impl TaskPlanner<'_> {
    /// Has the trash give way if the disk is too full for the result's content.
    fn make_room(&mut self) {
        let needed = |it: &AcceptedChange<'_>| match it.change.kind {
            // What is appended exists twice for a moment.
            FileChangeKind::Append { len } => len.saturating_mul(2),
            // It may need nothing, and a failed write can be repeated.
            FileChangeKind::Write {
                is_sparse: true, ..
            } => 0,
            _ => it.change.content_len(),
        };
        let written = self.result.accepted().filter(|it| needed(it) > 0);
        let Some(largest) = written.clone().max_by_key(|it| needed(it)) else {
            return;
        };
        let FileStager { tree, recorder, .. } = &mut self.stager;
        let device = tree.device_around(&largest.target);
        let on_same_disk = written.filter(|it| tree.device_around(&it.target) == device);
        let bytes = on_same_disk.map(needed).fold(0, u64::saturating_add);
        let mut directories = largest.target.ancestors().skip(1);
        if let Some(directory) = directories.find(|it| matches!(tree.status(it), Ok(Some(_)))) {
            recorder.give_way(&directory, bytes);
        }
    }

    fn plan_changes(&mut self, content: &mut dyn Read) -> Result<(), ApplyError> {
        let result = self.result;
        result
            .accepted()
            .try_for_each(|it| self.note_link_source(it))?;
        for (reported, change) in result.report.changes.iter().zip(&result.changes) {
            let mut content = content.take(reported.content_len());
            if let Some(change) = change {
                self.plan_change(change, &mut content)?;
            }
            io::copy(&mut content, &mut io::sink()).map_err(ApplyError::ReadArchive)?;
            if content.limit() > 0 {
                return Err(ApplyError::ArchiveLength);
            }
        }
        let excess = io::copy(&mut content.take(1), &mut io::sink());
        if excess.map_err(ApplyError::ReadArchive)? > 0 {
            return Err(ApplyError::ArchiveLength);
        }
        // Each machine of `--on-all` has its own files, and so removes none of the user's.
        if result.subdirectory.is_none() {
            let mut removals = result
                .accepted()
                .filter(|it| it.change.kind == FileChangeKind::Remove);
            removals.try_for_each(|it| self.plan_removal(it))?;
        }
        if self.plan.problems.is_empty()
            && let Some(directory) = self.find_directory_with_newer_entry()
        {
            self.report_conflict(
                &directory,
                ConflictCause::NotEmpty,
                ConflictResolution::NotRemoved,
            );
        }
        if !self.plan.problems.iter().any(ApplyProblem::is_conflict)
            && let Some(path) = self.stale_reads.first()
        {
            self.plan
                .problems
                .push(result.problem(path, ProblemKind::StaleRead));
        }
        self.plan_write_permissions();
        self.order_steps();
        if !self.plan.problems.is_empty() {
            // The removals will be skipped.
            self.plan
                .claims
                .retain(|(_, claim)| claim.effect != ClaimedEffect::Removed);
        }
        Ok(())
    }

    /// Renaming a directory needs no permission on those inside it, but a delivery moves each file.
    fn plan_write_permissions(&mut self) {
        let directories =
            BTreeSet::from_iter(self.plan.removals.iter().filter_map(|it| it.path.parent()));
        let mut steps = Vec::new();
        for path in directories {
            let Some(status) = self.outdated_read_only_status(&path) else {
                continue;
            };
            let set_mode = |mode| MetadataStep {
                path: path.clone(),
                inode: Some(status.inode),
                mode: Some(mode),
                modified: None,
            };
            steps.push(PreparationStep::MakeWritable(set_mode(status.mode | 0o200)));
            // In case it stays. A step with the task's own mode runs after this one.
            self.plan.metadata.push(set_mode(status.mode));
        }
        self.plan.preparations.splice(..0, steps);
    }

    /// The status of the user's directory at `path` if it is as read-only as it was submitted, and the
    /// task has removed it or made it writable.
    fn outdated_read_only_status(&mut self, path: &WorkspacePath) -> Option<FileStatus> {
        let submitted = self
            .result
            .entry(path)
            .filter(|it| it.mode & 0o700 == 0o500)?;
        let change = self.result.change_at(path)?;
        let stays_read_only = change.kind == FileChangeKind::Metadata && change.mode & 0o200 == 0;
        let status = self.stager.tree.status(path).ok()??;
        let is_owned = status.owner?.uid == rustix::process::geteuid().as_raw();
        let is_unchanged = status.is_directory() && status.mode == submitted.mode;
        (self.is_in_place() && is_owned && is_unchanged && !stays_read_only).then_some(status)
    }

    /// A directory that is to be removed, but has gained an entry. Taking the others would split it,
    /// and could leave that entry without its ignore file.
    fn find_directory_with_newer_entry(&mut self) -> Option<WorkspacePath> {
        let (manifest, removals) = (self.result.manifest, &self.plan.removals);
        let removed = BTreeSet::from_iter(removals.iter().map(|it| &it.path));
        let mut directories = removals.iter().filter(|it| it.file.status.is_directory());
        let found = directories.find(|RemovalStep { path, .. }| {
            let names = self.stager.tree.list(path).unwrap_or_default();
            let names = names.iter().filter(|it| !is_reserved_name(it));
            names.flat_map(|it| path.join(it)).any(|child| {
                !removed.contains(&child) && !child.ancestors().any(|it| manifest.is_cache(&it))
            })
        });
        found.map(|it| it.path.clone())
    }

    /// An ignore file arrives before what it excludes, and goes just before its directory. Moved files
    /// arrive last, so that none does after a conflict with the task's other files.
    fn order_steps(&mut self) {
        let TaskPlan {
            placements,
            removals,
            link_sources,
            ..
        } = &mut self.plan;
        let links = BTreeSet::from_iter(link_sources.iter().map(|(staged, _)| staged));
        placements
            .sort_by_cached_key(|step| (!is_ignore_file(&step.path), links.contains(&step.staged)));
        removals.sort_by_cached_key(|step| {
            let directory = step.path.parent().filter(|_| is_ignore_file(&step.path));
            let has_rules = directory.is_some();
            Reverse((directory.unwrap_or_else(|| step.path.clone()), has_rules))
        });
    }

    fn plan_change(
        &mut self,
        change: &AcceptedChange<'_>,
        content: &mut dyn Read,
    ) -> Result<(), ApplyError> {
        if self
            .result
            .layout
            .is_protected(&change.change.path, self.result.subdirectory)
        {
            self.plan_protected_directory(change);
            return Ok(());
        }
        match &change.change.kind {
            FileChangeKind::Write { .. } => self.plan_write(change, content),
            FileChangeKind::Append { .. } => self.plan_append(change, content),
            FileChangeKind::Link { source } => self.plan_link(change, source),
            FileChangeKind::Symlink { target } => self.plan_symlink(change, target),
            FileChangeKind::CreateDirectory => self.plan_directory(change),
            FileChangeKind::MovedCache { source } => self.plan_cache_move(change, source),
            FileChangeKind::Metadata => self.plan_metadata(change),
            // These follow the task's other changes.
            FileChangeKind::Remove => Ok(()),
        }
    }

    fn plan_removal(&mut self, change: &AcceptedChange<'_>) -> Result<(), ApplyError> {
        let path = &change.target;
        let cause = match self.status(path)? {
            None if self.is_behind_local_symlink(path)? => ConflictCause::ChangedLocally,
            None => {
                self.claim(path, ClaimedEffect::Removed);
                return Ok(());
            }
            // Where names are case-insensitive, `mv a A` removes the file that it creates.
            Some(status) if self.adopted.contains(&status.inode) => ConflictCause::UnknownLocalFile,
            status => match self.judge(path, status, change.baseline)? {
                PathVerdict::Obsolete(file) => {
                    let path = path.clone();
                    self.claim(&path, ClaimedEffect::Removed);
                    self.plan.removals.push(RemovalStep { path, file });
                    return Ok(());
                }
                PathVerdict::Conflict(cause) => cause,
                PathVerdict::Vacant => ConflictCause::OtherTask,
            },
        };
        self.report_conflict(path, cause, ConflictResolution::NotRemoved);
        Ok(())
    }

    /// Whether the user has replaced a directory above `path` by a link, behind which it may exist.
    fn is_behind_local_symlink(&mut self, path: &WorkspacePath) -> Result<bool, ApplyError> {
        for ancestor in path.ancestors().skip(1) {
            if let Some(status) = self.status(&ancestor)? {
                let is_claimed = self.earlier_claim(&ancestor).is_some();
                return Ok(status.kind == LocalFileKind::Symlink && !is_claimed);
            }
        }
        Ok(false)
    }

    fn plan_metadata(&mut self, accepted: &AcceptedChange<'_>) -> Result<(), ApplyError> {
        let (change, path) = (accepted.change, &accepted.target);
        let entry = self.result.entry(&change.path);
        let Some(entry) = entry.filter(|entry| !is_download_directory(entry)) else {
            return Ok(());
        };
        let status = self.status(path)?;
        let claim = self.earlier_claim(path);
        let is_absent_elsewhere = status.is_none() && claim.is_none() && !self.is_in_place();
        if is_absent_elsewhere || self.result.subdirectory.is_some() {
            return match FileVersion::of(entry) {
                FileVersion::Directory => self.plan_directory(accepted),
                FileVersion::Symlink(target) => self.plan_symlink(accepted, &target),
                _ => self.plan_link(accepted, &change.path),
            };
        }
        let mode =
            (change.mode != entry.mode).then(|| permitted_mode(change, entry.is_directory()));
        let effect = claim.map(|claim| claim.effect);
        let cause = match (status, &effect) {
            (None, _) => Some(ConflictCause::MissingLocally),
            (_, Some(ClaimedEffect::Touched { mode: earlier })) => {
                let differs = mode.zip(*earlier).is_some_and(|(a, b)| a != b);
                differs.then_some(ConflictCause::OtherTask)
            }
            (_, Some(ClaimedEffect::Appended { .. })) => None,
            _ => match self.judge(path, status, Some(entry))? {
                PathVerdict::Obsolete(_) => None,
                PathVerdict::Conflict(cause) => Some(cause),
                PathVerdict::Vacant => Some(ConflictCause::OtherTask),
            },
        };
        if let Some(cause) = cause {
            self.report_conflict(path, cause, ConflictResolution::MetadataNotSet);
            return Ok(());
        }
        if effect.is_none_or(|effect| effect == ClaimedEffect::Touched { mode: None }) {
            self.claim(path, ClaimedEffect::Touched { mode });
        }
        // A directory that is reported with its old mode and time has got that time back.
        let has_new_time =
            change.modified != entry.modified || (entry.is_directory() && mode.is_none());
        self.plan.metadata.push(MetadataStep {
            path: path.clone(),
            inode: status.map(|status| status.inode),
            mode,
            modified: has_new_time.then(|| self.clock.local_time(change.modified)),
        });
        Ok(())
    }

    /// Decides whether the task may replace or remove what is at `path`.
    fn judge(
        &mut self,
        path: &WorkspacePath,
        status: Option<FileStatus>,
        baseline: Option<&WorkspaceEntry>,
    ) -> Result<PathVerdict, ApplyError> {
        let claim = self.earlier_claim(path);
        let expected = match claim.filter(|it| !matches!(it.effect, ClaimedEffect::Touched { .. }))
        {
            Some(claim) if claim.task_index == self.result.task_index && !claim.is_shared => {
                match (status, claim.effect) {
                    (None, _) => return Ok(PathVerdict::Vacant),
                    (_, ClaimedEffect::Wrote(version)) => Some(version),
                    _ => return Ok(PathVerdict::Conflict(ConflictCause::ChangedLocally)),
                }
            }
            Some(_) if !self.is_current_item(path, status, baseline)? => {
                return Ok(PathVerdict::Conflict(ConflictCause::OtherTask));
            }
            Some(_) | None => baseline.map(FileVersion::of),
        };
        let cause = match (status, expected) {
            (None, Some(_)) if self.is_in_place() => ConflictCause::MissingLocally,
            (None, _) => return Ok(PathVerdict::Vacant),
            (Some(_), None) => ConflictCause::UnknownLocalFile,
            (Some(_), Some(version)) if version.is_stamped() && !self.is_in_place() => {
                ConflictCause::Unverifiable
            }
            (Some(status), Some(version)) => {
                let linked = self.linked.get(path);
                let is_linked = linked.is_some_and(|it| status.is_unchanged_since(it));
                if is_linked || self.matches(&version, path, &status)? {
                    return Ok(PathVerdict::Obsolete(ObsoleteFile {
                        status,
                        is_only_copy: version.is_stamped() && status.len > 0,
                    }));
                }
                ConflictCause::ChangedLocally
            }
        };
        Ok(PathVerdict::Conflict(cause))
    }

    /// Whether a file is an item, and as the task has got it. A later part may name an earlier one's output.
    fn is_current_item(
        &mut self,
        path: &WorkspacePath,
        status: Option<FileStatus>,
        baseline: Option<&WorkspaceEntry>,
    ) -> Result<bool, ApplyError> {
        let mut items = self.result.task.items.iter();
        let is_item = items.any(|it| self.result.layout.locate(it).is_ok_and(|it| it == *path));
        match (status, baseline.map(FileVersion::of)) {
            (Some(status), Some(version @ FileVersion::Hashed { .. })) if is_item => {
                self.matches(&version, path, &status)
            }
            _ => Ok(false),
        }
    }

    fn earlier_claim(&self, path: &WorkspacePath) -> Option<PathClaim> {
        self.stager.journal.claims().get(path).cloned()
    }

    fn claim(&mut self, path: &WorkspacePath, effect: ClaimedEffect) {
        let mut claim = PathClaim {
            task_index: self.result.task_index,
            is_shared: false,
            effect,
        };
        if let Some(earlier) = self.earlier_claim(path) {
            let is_append = matches!(claim.effect, ClaimedEffect::Appended { .. });
            if is_append || earlier.effect == claim.effect {
                claim.is_shared = earlier.is_shared || earlier.task_index != claim.task_index;
            }
        }
        self.plan.claims.push((path.clone(), claim));
    }

    fn report_conflict(
        &mut self,
        path: &WorkspacePath,
        cause: ConflictCause,
        how: ConflictResolution,
    ) {
        let kind = ProblemKind::Conflict(cause, how);
        let problem = self.result.layout.problem(path, kind);
        self.plan.problems.push(problem);
    }

    const fn is_in_place(&self) -> bool {
        self.result.layout.is_in_place()
    }

    fn status(&mut self, path: &WorkspacePath) -> Result<Option<FileStatus>, ApplyError> {
        self.stager.tree.status(path).map_err(ApplyError::at(path))
    }

    fn matches(
        &mut self,
        version: &FileVersion,
        path: &WorkspacePath,
        status: &FileStatus,
    ) -> Result<bool, ApplyError> {
        let matches = version.matches(self.stager.tree, path, status);
        matches.map_err(ApplyError::at(path))
    }

    fn unused_path(
        &mut self,
        path: &WorkspacePath,
        suffix: &str,
    ) -> Result<WorkspacePath, ApplyError> {
        let unused = self.stager.tree.unused_path(path, suffix);
        unused.map_err(ApplyError::at(path))
    }
}

/// The permission bits that a change may set.
const fn permitted_mode(change: &FileChange, is_directory: bool) -> u32 {
    let allowed = if is_directory { 0o7777 } else { 0o1777 };
    change.mode & allowed
}
