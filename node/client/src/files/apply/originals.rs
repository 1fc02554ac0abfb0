//! Logs the steps of a plan for `swarm undo`, and moves what they remove or replace to the trash.
//!
//! Invariant: an original that exists nowhere else is given up only if the user turned the trash off.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::io;

use rustix::fs::OFlags;
use swarm_protocol::workspace::WorkspacePath;
use swarm_protocol::{Hash, codec};
use swarm_workspace::selector::{FileSelector, is_ignore_file};

use super::commit::{ObsoleteFile, PlacementStep, PreparationStep, RemovalStep, TaskPlan};
use super::journal::{JournalRecord, ResultKey};
use super::staging::StagedKind;
use super::version::{ClaimedEffect, FileVersion};
use super::{ApplyError, ChangeApplier, is_open_for_writing};
use crate::files::trash::log::{Original, OriginalFate, RecordedChange, TaskResultId};
use crate::files::trash::{
    KeepError, TrashPurpose, hash_excluded_entries, hash_stamps, spare_copy_path,
};
use crate::files::tree::{
    ConcurrentChangeError, FileStatus, LocalFileKind, PendingSyncs, as_std_path, contains_at,
};

/// The number of the trash's directories around a kept file: the root, the run and the section.
const TRASH_DEPTH: usize = 3;

/// What the steps of one plan have in common.
pub(super) struct PlanContext<'a> {
    pub(super) key: &'a ResultKey,
    pub(super) id: TaskResultId,
    /// The temporary link of each original that is being moved.
    staged: HashMap<&'a WorkspacePath, &'a WorkspacePath>,
    /// The steps that give each such original its new names.
    new_names: HashMap<&'a WorkspacePath, Vec<&'a PlacementStep>>,
    move_sources: HashMap<&'a WorkspacePath, (&'a WorkspacePath, FileStatus)>,
    content_hashes: &'a BTreeMap<WorkspacePath, Hash>,
    /// The hashes of the files that the plan puts at each path, unless they were not sent.
    new_content: HashMap<&'a WorkspacePath, Hash>,
    /// The sent files whose paths get another entry, the others whose paths get new content, and the databases that a journal will change.
    rewritten: HashSet<&'a WorkspacePath>,
}

impl<'a> PlanContext<'a> {
    /// The path and status of the file to which `staged` is a link, if the plan takes it from that path.
    pub(super) fn move_source(
        &self,
        staged: &WorkspacePath,
    ) -> Option<(&'a WorkspacePath, FileStatus)> {
        self.move_sources.get(staged).copied()
    }

    /// Whether the file at `path` gets a new name.
    pub(super) fn is_moved(&self, path: &WorkspacePath) -> bool {
        self.new_names.contains_key(path)
    }

    /// The steps that give the file at `source` its new names.
    pub(super) fn new_names_of(&self, source: &WorkspacePath) -> &[&'a PlacementStep] {
        self.new_names.get(source).map_or(&[], Vec::as_slice)
    }

    /// The hash of a sent file that gets a new name.
    pub(super) fn moved_content(&self, source: &WorkspacePath) -> Option<Hash> {
        let mut steps = self.new_names.get(source)?.iter();
        steps.find_map(|step| self.new_content.get(&step.path).copied())
    }

    /// Whether a step places a link, rather than content that a task has written.
    pub(super) fn is_link(&self, step: &PlacementStep) -> bool {
        self.content_hash(&step.staged).is_none()
    }

    /// The hash of a temporary file, unless it is a link.
    pub(super) fn content_hash(&self, staged: &WorkspacePath) -> Option<Hash> {
        self.content_hashes.get(staged).copied()
    }
}

impl ChangeApplier {
    pub(super) fn context<'a>(&self, plan: &'a TaskPlan) -> PlanContext<'a> {
        // With the time, a result that is applied again replaces nothing in the trash.
        let hash = Hash::of(&codec::encode(&(
            self.journal.id(),
            &plan.key,
            plan.planned_at,
        )));
        let id = u64::from_be_bytes(std::array::from_fn(|index| hash.as_bytes()[index]));
        // Moving a file onto another link to it creates no name from which an undo could take it.
        let adds_name =
            |step: &&PlacementStep| step.replaces.is_none_or(|it| it.status.inode != step.inode);
        let placements = plan
            .placements
            .iter()
            .chain(&plan.late_placements)
            .filter(adds_name);
        let placed = HashMap::<_, _>::from_iter(placements.map(|step| (&step.staged, step)));
        let links = plan
            .link_sources
            .iter()
            .filter(|(staged, _)| placed.contains_key(staged));
        let mut new_names: HashMap<_, Vec<_>> = HashMap::new();
        for (staged, source) in links.clone() {
            new_names.entry(source).or_default().push(placed[staged]);
        }
        let removed = plan.removals.iter().map(|step| (&step.path, step.file));
        let obsolete = HashMap::<_, _>::from_iter(removed.chain(plan.displaced_files()));
        let move_sources = links
            .clone()
            .filter_map(|(staged, source)| Some((staged, (source, obsolete.get(source)?.status))));
        let rewritten = plan.placements.iter().filter(|step| {
            // Files that were not sent may be large, and a swap or a rotation leaves no backup to delete.
            let is_written = plan.content_hashes.contains_key(&step.staged);
            step.replaces
                .is_some_and(|it| is_written || !it.is_only_copy)
        });
        let evicted = plan.preparations.iter().filter_map(|step| match step {
            PreparationStep::Evict(it) if !it.file.is_only_copy => Some(&it.path),
            _ => None,
        });
        let new_content = plan
            .claims
            .iter()
            .filter_map(|(path, claim)| match claim.effect {
                ClaimedEffect::Wrote(FileVersion::Hashed { hash, .. }) => Some((path, hash)),
                _ => None,
            });
        PlanContext {
            new_content: new_content.collect(),
            rewritten: rewritten
                .map(|step| &step.path)
                .chain(evicted)
                .chain(plan.linked_databases())
                .collect(),
            move_sources: move_sources.collect(),
            new_names,
            key: &plan.key,
            id: TaskResultId(id),
            staged: links.map(|(staged, source)| (source, staged)).collect(),
            content_hashes: &plan.content_hashes,
        }
    }

    /// Logs a change that is about to be made.
    pub(super) fn log(
        &mut self,
        context: &PlanContext<'_>,
        path: &WorkspacePath,
        change: RecordedChange,
    ) -> Result<(), ApplyError> {
        let mut trash = self.trash.lock();
        let logged = trash.log_change(&mut self.tree, context.id, path, change);
        logged.map_err(ApplyError::UndoLog)
    }

    /// Withdraws the record of a step that has not taken its `original` because another program has
    /// changed that. An undo would take it for lost.
    pub(super) fn log_lost_race(
        &mut self,
        context: &PlanContext<'_>,
        original: &Original,
    ) -> Result<(), ApplyError> {
        match original.fate {
            // For a move, a record that is not pending says that the file has gone back.
            OriginalFate::Moved(_) => Ok(()),
            _ => self
                .trash
                .lock()
                .withdraw_last_change(context.id)
                .map_err(ApplyError::UndoLog),
        }
    }

    /// Logs that the latest append or overwrite of `path` is complete.
    pub(super) fn log_written(&mut self, path: &WorkspacePath) -> Result<(), ApplyError> {
        match self.tree.status(path).map_err(ApplyError::at(path))? {
            Some(status) => self
                .trash
                .lock()
                .log_written(path, status)
                .map_err(ApplyError::UndoLog),
            None => Ok(()),
        }
    }

    /// Logs a removal that is left to the user. Once they have made it, the task's files may be all that
    /// is left, and an undo must keep them.
    pub(super) fn log_unmade_removal(
        &mut self,
        context: &PlanContext<'_>,
        RemovalStep { path, file }: &RemovalStep,
    ) -> Result<(), ApplyError> {
        let is_intact = |it: FileStatus| {
            it.kind == LocalFileKind::Regular && it.is_unchanged_since(&file.status)
        };
        if context.content_hashes.is_empty()
            || !self
                .tree
                .status(path)
                .is_ok_and(|it| it.is_some_and(is_intact))
        {
            return Ok(());
        }
        self.log(
            context,
            path,
            RecordedChange::Removed(Original {
                status: file.status,
                fate: OriginalFate::LeftInPlace,
                was_excluded: false,
                was_ignored: false,
                excluded_entries: BTreeSet::new(),
                copy: None,
                content: None,
            }),
        )
    }

    /// Decides where the file at `path`, which has `status`, will go. Fails if it has to stay.
    pub(super) fn plan_original(
        &mut self,
        context: &PlanContext<'_>,
        path: &WorkspacePath,
        status: FileStatus,
        file: &ObsoleteFile,
    ) -> Result<Original, KeepError> {
        // The user may have deleted the temporary link or the new name while the delivery was interrupted.
        let staged = context.staged.get(path).filter(|staged| {
            self.has_inode(staged, status.inode) || self.has_new_name(context, path)
        });
        let original = self.plan_fate(context, path, status, file, staged.copied())?;
        if let OriginalFate::Kept(kept) = &original.fate {
            self.copy_if_linked(context, path, &status, file, kept)?;
        }
        Ok(original)
    }

    /// Like [`Self::plan_original`], for a file that lives on only if it has the temporary link `staged`.
    pub(super) fn plan_fate(
        &mut self,
        context: &PlanContext<'_>,
        path: &WorkspacePath,
        status: FileStatus,
        file: &ObsoleteFile,
        staged: Option<&WorkspacePath>,
    ) -> Result<Original, KeepError> {
        let fate = match staged {
            Some(staged) => OriginalFate::Moved(staged.clone()),
            None => {
                // An ignore file must last as long as the files that it excludes.
                let purpose = match file.is_only_copy || is_ignore_file(path) {
                    true => TrashPurpose::UnsentOriginal,
                    false => TrashPurpose::SentOriginal,
                };
                let allotted = self.trash.lock().allot(context.id, path, &status, purpose);
                match allotted {
                    Ok(kept) => OriginalFate::Kept(kept),
                    Err(cause) => {
                        self.give_up(path, file, cause)?;
                        OriginalFate::NotKept
                    }
                }
            }
        };
        Ok(Original {
            status,
            fate,
            copy: staged.and_then(|_| self.copy_if_rewritten(context, path, &status)),
            content: match status.is_directory() {
                true => hash_stamps(path),
                false => context
                    .moved_content(path)
                    .filter(|_| status.is_unchanged_since(&file.status)),
            },
            was_excluded: self.was_excluded(path, &status),
            was_ignored: self.workspace_selector.has_ignored_path(path),
            excluded_entries: if status.is_directory() {
                hash_excluded_entries(path, path)
            } else {
                BTreeSet::new()
            },
        })
    }

    /// Whether the file that a task has moved away from `source` has reached a new name.
    pub(super) fn has_new_name(
        &mut self,
        context: &PlanContext<'_>,
        source: &WorkspacePath,
    ) -> bool {
        let mut steps = context.new_names.get(source).into_iter().flatten();
        steps.any(|step| self.has_inode(&step.path, step.inode))
    }

    pub(super) fn has_inode(&mut self, path: &WorkspacePath, inode: u64) -> bool {
        self.tree
            .status(path)
            .is_ok_and(|it| it.is_some_and(|it| it.inode == inode))
    }

    /// Links a moved original to the trash if it is about to have only a temporary name, which the user
    /// may delete after an interruption. An undo looks for it there.
    pub(super) fn link_original_in_transit(
        &mut self,
        context: &PlanContext<'_>,
        path: &WorkspacePath,
        original: &Original,
    ) {
        if matches!(original.fate, OriginalFate::Moved(_))
            && !self.has_new_name(context, path)
            && let Some(link) = self.transit_link(context, path, &original.status)
        {
            let _may_exist_already = self.tree.link_examined(path, &original.status, &link);
        }
    }

    /// Removes those links for the files that have arrived.
    pub(super) fn remove_transit_links(&mut self, context: &PlanContext<'_>, plan: &TaskPlan) {
        for (path, file) in plan.displaced_files() {
            if self.has_new_name(context, path)
                && let Some(link) = self.transit_link(context, path, &file.status)
            {
                let _may_be_absent = self.tree.remove_file(&link);
            }
        }
    }

    fn transit_link(
        &self,
        context: &PlanContext<'_>,
        path: &WorkspacePath,
        status: &FileStatus,
    ) -> Option<WorkspacePath> {
        self.trash
            .lock()
            .allot(context.id, path, status, TrashPurpose::MovedOriginal)
            .ok()
    }

    /// Copies an original that can still be edited through another hard link or a descriptor. The link is kept too,
    /// so that an undo can join the names again. Fails if there is no room for the copy of a file that was not sent.
    fn copy_if_linked(
        &mut self,
        context: &PlanContext<'_>,
        path: &WorkspacePath,
        status: &FileStatus,
        file: &ObsoleteFile,
        kept: &WorkspacePath,
    ) -> Result<(), KeepError> {
        // Removing a file that is being written is a conflict, so only a replaced one can have a writer.
        let may_have_writer = file.is_only_copy || context.rewritten.contains(path);
        let is_shared =
            status.links > 1 || (may_have_writer && is_open_for_writing(&mut self.tree, path));
        if status.kind != LocalFileKind::Regular || !is_shared {
            return Ok(());
        }
        // An interrupted step has got past the copy, and may have made the only other link.
        if self.tree.status(kept).is_ok_and(|it| it.is_some()) {
            return Ok(());
        }
        let copied = self
            .allot_copy(context, path, status)
            .and_then(|_| Ok(self.copy_to_trash(path, status, &spare_copy_path(kept)?)?));
        match copied {
            Err(error) if !file.is_only_copy => {
                let path = self.layout.display(path);
                self.warnings.push(format!("cannot copy `{path}` to the trash, so `swarm undo` needs its other hard links unchanged: {error}"));
                Ok(())
            }
            copied => copied,
        }
    }

    /// Copies an original that a task has moved aside before replacing it, as `sed -i.bak` does. Users
    /// delete such backups, and expect an undo to work as it does without them.
    pub(super) fn copy_if_rewritten(
        &mut self,
        context: &PlanContext<'_>,
        path: &WorkspacePath,
        status: &FileStatus,
    ) -> Option<(WorkspacePath, FileStatus)> {
        if !context.rewritten.contains(path) {
            return None;
        }
        let copied = self.allot_copy(context, path, status).and_then(|allotted| {
            let copy = spare_copy_path(&allotted)?;
            // An interrupted step may have logged the copy's inode. Its time is set last.
            if self
                .tree
                .status(&copy)?
                .is_none_or(|it| it.modified != status.modified)
            {
                self.copy_to_trash(path, status, &copy)?;
            }
            Ok(self.tree.status(&copy)?.map(|status| (copy, status)))
        });
        copied.unwrap_or_else(|cause| {
            if !matches!(cause, KeepError::Disabled) {
                let path = self.layout.display(path);
                self.warnings.push(format!("cannot copy `{path}` to the trash, so `swarm undo` needs the task's backup of it: {cause}"));
            }
            None
        })
    }

    /// A copy needs room of its own.
    fn allot_copy(
        &self,
        context: &PlanContext<'_>,
        path: &WorkspacePath,
        status: &FileStatus,
    ) -> Result<WorkspacePath, KeepError> {
        let copy = FileStatus {
            links: 1,
            ..*status
        };
        self.trash
            .lock()
            .allot(context.id, path, &copy, TrashPurpose::SentOriginal)
    }

    pub(super) fn make_room_for_copy(&mut self, path: &WorkspacePath, status: &FileStatus) {
        self.trash.lock().before_copy(path, status);
        self.warn_about_new_evictions();
    }

    fn copy_to_trash(
        &mut self,
        path: &WorkspacePath,
        status: &FileStatus,
        copy: &WorkspacePath,
    ) -> io::Result<()> {
        let mut source = self.tree.open(path, OFlags::RDONLY)?;
        self.make_room_for_copy(path, status);
        let file = self.tree.copy_without_sync(&mut source, copy, status)?;
        self.syncs.add(file)
    }

    /// Journals the ignore files that a plan is about to change.
    pub(super) fn remember_former_rules(&mut self, plan: &TaskPlan) -> Result<(), ApplyError> {
        for path in plan.paths().filter(|it| is_ignore_file(it)) {
            let directory = path.parent().unwrap_or_else(WorkspacePath::root);
            if self.journal.former_rules().contains_key(&directory) {
                continue;
            }
            let file = Some(as_std_path(path)).filter(|it| it.is_file());
            // One that is unreadable stops every job, so no file relies on its patterns.
            let text = file
                .and_then(|it| std::fs::read_to_string(it).ok())
                .unwrap_or_default();
            self.assume_former_rules(&directory, &text);
            self.journal
                .record(JournalRecord::FormerRules(directory, text))?;
        }
        Ok(())
    }

    pub(super) fn assume_former_rules(&mut self, directory: &WorkspacePath, text: &str) {
        self.former_selector
            .get_or_insert_with(|| FileSelector::for_ignore_files(&self.delivery.directory))
            .assume_patterns(directory, text);
    }

    /// Like [`Self::is_excluded`], but without the changes of this delivery to the rules.
    pub(super) fn was_excluded(&mut self, path: &WorkspacePath, status: &FileStatus) -> bool {
        let selector = self.former_selector.as_mut().unwrap_or(&mut self.selector);
        !is_ignore_file(path)
            && matches!(selector.is_excluded(path, status.is_directory()), Ok(true))
    }

    /// Whether an ignore file keeps a file other than itself on this machine.
    pub(super) fn is_excluded(&mut self, path: &WorkspacePath, status: &FileStatus) -> bool {
        !is_ignore_file(path)
            && matches!(
                self.selector.is_excluded(path, status.is_directory()),
                Ok(true)
            )
    }

    /// Takes an original away from `path`. After an error, it is still there.
    pub(super) fn remove_original(
        &mut self,
        path: &WorkspacePath,
        original: &Original,
        file: &ObsoleteFile,
    ) -> Result<(), KeepError> {
        if let OriginalFate::Kept(kept) = &original.fate {
            // An interrupted step may have linked it, and renaming one link to another does nothing.
            let is_kept = self.tree.status(kept)?.is_some_and(|it| {
                it.inode == original.status.inode
                    || self.has_equal_copy(path, &original.status, kept)
            });
            if !is_kept {
                let renamed = check_is_on_one_disk(path)
                    .and_then(|()| self.tree.rename_examined(path, &original.status, kept));
                match renamed {
                    Ok(()) => return Ok(()),
                    Err(error)
                        if error.kind() == io::ErrorKind::PermissionDenied
                            || ConcurrentChangeError::is_in(&error) =>
                    {
                        return Err(KeepError::Remove(error));
                    }
                    // One mount may span several disks, as with mergerfs.
                    Err(error)
                        if error.kind() == io::ErrorKind::CrossesDevices
                            && original.status.kind == LocalFileKind::Regular =>
                    {
                        // A copy would lack what the program writes next.
                        if is_open_for_writing(&mut self.tree, path) {
                            return Err(KeepError::Remove(io::Error::other(
                                "a program has it open for writing",
                            )));
                        }
                        self.copy_across_disks(path, &original.status, kept)
                            .or_else(|error| self.give_up(path, file, error.into()))?;
                    }
                    Err(error) => self.give_up(path, file, error.into())?,
                }
            }
        }
        match original.status.is_directory() {
            true => std::fs::remove_dir_all(as_std_path(path)).map_err(KeepError::Remove),
            false => self
                .unlink_original(path, &original.status)
                .map_err(KeepError::Remove),
        }
    }

    fn unlink_original(&mut self, path: &WorkspacePath, status: &FileStatus) -> io::Result<()> {
        let directory = path.parent().unwrap_or_else(WorkspacePath::root);
        let temporary = self
            .staging
            .reserve(&mut self.journal, &directory, StagedKind::HardLink);
        let temporary = temporary.map_err(io::Error::other)?;
        self.tree.remove_examined(path, status, &temporary)
    }

    /// Makes a durable copy, which is at `kept` only once it is complete.
    fn copy_across_disks(
        &mut self,
        path: &WorkspacePath,
        status: &FileStatus,
        kept: &WorkspacePath,
    ) -> io::Result<()> {
        let copy = spare_copy_path(kept)?;
        let mut source = self.tree.open(path, OFlags::RDONLY)?;
        self.make_room_for_copy(path, status);
        self.tree.copy_to(&mut source, &copy, status)?;
        self.tree.replace(&copy, kept)?;
        // The removal of the original goes to another disk, and must not get there first.
        let mut syncs = PendingSyncs::default();
        for directory in kept.ancestors().skip(1).take(TRASH_DEPTH) {
            syncs.add(self.tree.open(&directory, OFlags::DIRECTORY)?)?;
        }
        syncs.sync()
    }

    /// Whether an interrupted step has copied the original to `kept`, or has linked it there on a file
    /// system that gives each name its own inode number.
    fn has_equal_copy(
        &mut self,
        path: &WorkspacePath,
        status: &FileStatus,
        kept: &WorkspacePath,
    ) -> bool {
        let mut compare = || {
            let copy = self.tree.open(kept, OFlags::RDONLY)?;
            let original = self.tree.open(path, OFlags::RDONLY)?;
            io::Result::Ok(
                copy.metadata()?.len() == status.len
                    && contains_at(&copy, 0, &original, status.len)?,
            )
        };
        status.kind == LocalFileKind::Regular && matches!(compare(), Ok(true))
    }

    /// Puts an original into the trash before another file is renamed over it. A hard link leaves no
    /// moment in which readers find no file.
    pub(super) fn keep_before_replacing(
        &mut self,
        path: &WorkspacePath,
        original: &Original,
        file: &ObsoleteFile,
    ) -> Result<(), KeepError> {
        let OriginalFate::Kept(kept) = &original.fate else {
            return Ok(());
        };
        check_is_on_one_disk(path)
            .and_then(|()| self.tree.link_examined(path, &original.status, kept))
            .or_else(|_| self.remove_original(path, original, file))
    }

    /// Accepts that an original is not kept, unless it exists nowhere else.
    pub(super) fn give_up(
        &mut self,
        path: &WorkspacePath,
        file: &ObsoleteFile,
        cause: KeepError,
    ) -> Result<(), KeepError> {
        match cause {
            KeepError::Disabled => self.summary.has_lost_originals = true,
            cause if file.is_only_copy => return Err(cause),
            cause => {
                let path = self.layout.display(path);
                self.warn_not_undoable(format!(
                    "the original `{path}` and possibly others are not kept, because {cause}"
                ));
            }
        }
        Ok(())
    }

    pub(super) fn warn_not_undoable(&mut self, cause: String) {
        if !std::mem::replace(&mut self.summary.has_lost_originals, true) {
            self.warn_about_loss(format!("{cause}; `swarm undo` cannot restore them"));
        }
    }
}

/// Fails if several disks of a mergerfs pool have a file at `path`. Renaming or linking it succeeds
/// even if only a hidden version arrives.
fn check_is_on_one_disk(path: &WorkspacePath) -> io::Result<()> {
    let mut paths = [0_u8; libc::PATH_MAX as usize];
    let is_on_several =
        match rustix::fs::lgetxattr(as_std_path(path), "user.mergerfs.allpaths", &mut paths[..]) {
            Ok(len) => paths[..len].contains(&0),
            Err(error) => error == rustix::io::Errno::RANGE,
        };
    match is_on_several {
        true => Err(io::ErrorKind::CrossesDevices.into()),
        false => Ok(()),
    }
}
