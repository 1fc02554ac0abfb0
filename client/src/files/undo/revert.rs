//! Reverses the steps of one log, last first.
//!
//! A step that cannot be reversed may hold back later ones, which have had their turn by then. So the undo is simulated
//! until no further step is held back, and only then made. A dry run ends after the simulation.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;

use swarm_protocol::workspace::WorkspacePath;
use swarm_workspace::selector::STAGING_PREFIX;

use super::UndoRequest;
use super::holds::HeldSteps;
use super::operations::UndoOperation;
use super::report::{self, UndoReport};
use super::reversal::{Reversal, SkipReason, StepReverser, displace};
use super::runs::LoggedRun;
use super::steps::LoggedStep;
use super::units::{CompoundFile, CompoundFiles};
use super::view::FileView;
use crate::files::trash::RunTrash;
use crate::files::trash::log::{DirectoryState, RecordState, UndoRecord};
use crate::files::tree::{FileTree, to_workspace_path};

/// Ends the names of a download's temporary files, which have no prefix of their own.
const DOWNLOAD_SUFFIX: &[u8] = b".part";

struct RunReverter<'a> {
    run: &'a LoggedRun,
    /// The pending steps, last first.
    steps: Vec<&'a LoggedStep>,
    /// Their paths.
    paths: HashSet<&'a WorkspacePath>,
    units: &'a CompoundFiles,
    is_forced: bool,
    held: HeldSteps<'a>,
    /// Why each step was first skipped, by its position in `steps`.
    skipped: BTreeMap<usize, SkipReason>,
    /// See [`StepReverser::verified`].
    verified: HashSet<u64>,
}

/// Undoes a run whose deliveries have ended.
pub(super) fn revert(run: &LoggedRun, request: &UndoRequest<'_>) -> io::Result<UndoReport> {
    let units = &CompoundFiles::find(&run.steps);
    let steps = Vec::from_iter(run.steps.iter().rev().filter(|it| it.is_pending()));
    let mut reverter = RunReverter {
        run,
        held: HeldSteps::new(&steps, units),
        paths: steps.iter().map(|it| &it.path).collect(),
        steps,
        units,
        is_forced: request.is_forced,
        skipped: BTreeMap::new(),
        verified: HashSet::new(),
    };
    let mut operations = reverter.simulate()?;
    let mut report = UndoReport::default();
    if !request.is_dry_run {
        let delivered_at = run.log.file.metadata()?.modified()?;
        let mut trash = RunTrash::new(request.trash.to_owned(), run.name(), true);
        operations = reverter.pass(Some(&mut trash))?;
        reverter.tidy_up(&mut trash)?;
        report.trash_directories = trash.finish_undo();
        // The run keeps its place among the others. An interrupted undo leaves it the latest.
        run.log.file.set_modified(delivered_at)?;
    }
    let base = to_workspace_path(request.directory).unwrap_or_else(|_| WorkspacePath::root());
    report.actions = report::describe_operations(&operations, &base);
    let skipped = reverter
        .skipped
        .iter()
        .map(|(position, reason)| (reverter.steps[*position], reason));
    report.skipped = report::describe_skipped(skipped, units, &base);
    if request.is_forced {
        report.warnings.extend(units.changed_repositories().map(|it| {
            let repository = it.display_from(&base);
            format!("kept the job's new files in `{repository}`, which later changes to that repository may need")
        }));
    }
    report.has_changed_files = reverter
        .skipped
        .values()
        .any(|it| matches!(it, SkipReason::Changed(_)));
    Ok(report)
}

impl<'a> RunReverter<'a> {
    fn simulate(&mut self) -> io::Result<Vec<UndoOperation>> {
        loop {
            let held_before = self.held.count();
            let operations = self.pass(None)?;
            if self.held.count() == held_before {
                return Ok(operations);
            }
        }
    }

    /// Reverses the steps that can be, and returns the operations. Without a `trash`, they are simulated.
    fn pass(&mut self, mut trash: Option<&mut RunTrash>) -> io::Result<Vec<UndoOperation>> {
        let mut view = FileView::default();
        let mut performed = Vec::new();
        // The paths whose earlier steps have to wait for a later one.
        let mut blocked = HashMap::<&WorkspacePath, &WorkspacePath>::new();
        self.skipped
            .retain(|_, reason| *reason != SkipReason::NotEmpty);
        for (position, step) in self.steps.clone().into_iter().enumerate() {
            let blocker = step.paths().find_map(|it| blocked.get(it));
            let reversal = match self.held.reason(step) {
                Some(reason) => Err(reason),
                None => match blocker {
                    Some(path) => Err(SkipReason::DependsOn((*path).clone())),
                    None => self.choose_operations(step, &mut view),
                },
            };
            let outcome = reversal.and_then(|operations| {
                for operation in operations {
                    self.carry_out(step, &operation, &mut view, trash.as_deref_mut())?;
                    performed.push(operation);
                }
                Ok(())
            });
            let is_last_of_record = self
                .steps
                .get(position + 1)
                .is_none_or(|it| it.offset != step.offset);
            match outcome {
                Ok(()) if trash.is_some() && is_last_of_record => {
                    self.run.log.set_state(step.offset, RecordState::Undone)?;
                }
                Ok(()) => {}
                Err(reason) => {
                    if reason != SkipReason::NotEmpty {
                        self.held.add(step);
                        blocked.extend(step.paths().map(|it| (it, &step.path)));
                    }
                    self.skipped.entry(position).or_insert(reason);
                }
            }
        }
        Ok(performed)
    }

    fn choose_operations(&mut self, step: &'a LoggedStep, view: &mut FileView) -> Reversal {
        self.check_directory_exists(step, view)?;
        let mut operations = Vec::new();
        for unit in self.units.of(step) {
            let newer_members = self.units.newer_members(unit);
            match (unit, newer_members.first()) {
                (_, None) => {}
                (_, Some(member)) if !self.is_forced => {
                    return Err(SkipReason::Changed(member.clone()));
                }
                // A newer commit or tag may need the run's objects.
                (CompoundFile::Repository(_), _) if step.is_addition() => return Ok(Vec::new()),
                // The next query would apply a newer journal to the restored database.
                (CompoundFile::Database(database), _) if *database == step.path => {
                    operations.extend(displace_journals(newer_members, view)?);
                }
                _ => {}
            }
        }
        let reverser = StepReverser {
            step,
            view,
            is_forced: self.is_forced,
            verified: &mut self.verified,
        };
        operations.extend(reverser.reverse()?);
        Ok(operations)
    }

    /// In a directory that has been renamed or unmounted, new files would seem to be gone already. One that the run
    /// has created may well have been deleted.
    fn check_directory_exists(
        &self,
        step: &LoggedStep,
        view: &mut FileView,
    ) -> Result<(), SkipReason> {
        let parent = step.path.parent().unwrap_or_else(WorkspacePath::root);
        match self.paths.contains(&parent) || view.get(&parent)?.is_some() {
            true => Ok(()),
            false => Err(SkipReason::Missing(parent)),
        }
    }

    fn carry_out(
        &self,
        step: &LoggedStep,
        operation: &UndoOperation,
        view: &mut FileView,
        trash: Option<&mut RunTrash>,
    ) -> io::Result<()> {
        let Some(trash) = trash else {
            return view.simulate(operation);
        };
        if operation.has_intermediate_states() {
            self.run.log.set_state(step.offset, RecordState::Started)?;
        }
        operation.perform(&mut view.tree, trash)
    }

    /// Removes the run's temporary files, and gives its directories their former times. Once nothing but directories
    /// with the user's newer files are left, the run counts as undone.
    fn tidy_up(&self, trash: &mut RunTrash) -> io::Result<()> {
        let remaining = Vec::from_iter(self.skipped.keys().map(|it| self.steps[*it]));
        let needed = HashSet::<_>::from_iter(
            remaining
                .iter()
                .flat_map(|it| it.paths().chain(it.staged())),
        );
        let pending = self
            .run
            .entries
            .iter()
            .filter(|it| it.state != RecordState::Undone);
        let directories = Vec::from_iter(pending.filter_map(|entry| match &entry.record {
            UndoRecord::Directory(former) => Some((entry.offset, former)),
            _ => None,
        }));
        let tree = &mut FileTree::default();
        for (_, DirectoryState { path, .. }) in &directories {
            let names = tree.list(path).unwrap_or_default();
            let own_names = names.iter().filter(|name| self.is_own_temporary_name(name));
            for path in own_names.flat_map(|name| path.join(name)) {
                if let Some(status) = tree.status(&path)?.filter(|_| !needed.contains(&path)) {
                    let _left_for_the_user = displace(&path, status).perform(tree, trash);
                }
            }
        }
        for (_, former) in directories.iter().rev() {
            let current = DirectoryState::examine(tree, &former.path).ok().flatten();
            if current.is_some_and(|it| it.names.is_some() && it.names == former.names) {
                let _needs_ownership = tree.set_modified(&former.path, former.modified);
            }
        }
        if self.skipped.values().all(|it| *it == SkipReason::NotEmpty) {
            let offsets = remaining.iter().map(|it| it.offset);
            // Of two records for one directory, the earlier one must be the last to go.
            for offset in offsets.chain(directories.iter().rev().map(|(offset, _)| *offset)) {
                self.run.log.set_state(offset, RecordState::Undone)?;
            }
        }
        Ok(())
    }

    fn is_own_temporary_name(&self, name: &[u8]) -> bool {
        name.starts_with(STAGING_PREFIX.as_bytes())
            && self
                .run
                .deliveries()
                .map(|it| &it.staging_prefix)
                .any(|prefix| {
                    name.starts_with(prefix.as_bytes())
                        && (prefix != STAGING_PREFIX || name.ends_with(DOWNLOAD_SUFFIX))
                })
    }
}

fn displace_journals(journals: &[WorkspacePath], view: &mut FileView) -> Reversal {
    let mut operations = Vec::new();
    for path in journals {
        match view.get(path)? {
            Some(journal) if view.is_open_for_writing(&journal) => {
                return Err(SkipReason::OpenForWriting);
            }
            Some(journal) => operations.push(displace(path, journal.status)),
            None => {}
        }
    }
    Ok(operations)
}
