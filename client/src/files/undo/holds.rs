//! The steps that an undo holds back because it cannot reverse another.
//!
//! - A task's steps at one path go together, and so do those of a chain of moves.
//! - A repository goes as a whole, and so does a database that has a journal, whichever tasks have changed them.
//! - If a task's original cannot return, its additions stay.

use std::collections::{HashMap, HashSet};

use swarm_protocol::workspace::WorkspacePath;

use super::reversal::{SkipReason, is_temporary};
use super::steps::LoggedStep;
use super::units::{CompoundFile, CompoundFiles};
use crate::files::compound::database_of_journal;
use crate::files::trash::TaskResultId;

/// Only grows, so that repeated trials of an undo come to an end.
pub(super) struct HeldSteps<'a> {
    units: &'a CompoundFiles,
    /// The units that have several files in the log.
    compound_units: HashSet<&'a CompoundFile>,
    /// For each group of steps, the path of the first step that has held it back.
    groups: HashMap<StepGroup<'a>, &'a WorkspacePath>,
}

#[derive(PartialEq, Eq, Hash)]
enum StepGroup<'a> {
    Path(TaskResultId, &'a WorkspacePath),
    Unit(&'a CompoundFile),
    Additions(TaskResultId),
}

impl<'a> HeldSteps<'a> {
    pub(super) fn new(steps: &[&'a LoggedStep], units: &'a CompoundFiles) -> Self {
        let compound_units = steps.iter().flat_map(|step| {
            let has_journal = step.paths().any(|it| database_of_journal(it).is_some());
            let units = units.of(step);
            units.filter(move |it| has_journal || matches!(it, CompoundFile::Repository(_)))
        });
        Self {
            units,
            compound_units: compound_units.collect(),
            groups: HashMap::new(),
        }
    }

    /// The number of groups that are held back.
    pub(super) fn count(&self) -> usize {
        self.groups.len()
    }

    /// Holds back what depends on a step that is not reversed.
    pub(super) fn add(&mut self, step: &'a LoggedStep) {
        let mut groups = self.groups_of(step);
        groups.extend(
            step.has_original()
                .then_some(StepGroup::Additions(step.task)),
        );
        let cause = step
            .paths()
            .find(|it| !is_temporary(it))
            .unwrap_or(&step.path);
        for group in groups {
            self.groups.entry(group).or_insert(cause);
        }
    }

    /// Why a step is held back, if it is.
    pub(super) fn reason(&self, step: &'a LoggedStep) -> Option<SkipReason> {
        let cause = |group: &StepGroup<'a>| self.groups.get(group).map(|it| (*it).clone());
        let original = cause(&StepGroup::Additions(step.task)).filter(|_| step.is_addition());
        let companion = || {
            self.groups_of(step)
                .iter()
                .find_map(cause)
                .map(SkipReason::DependsOn)
        };
        original.map(SkipReason::MayBeLastCopy).or_else(companion)
    }

    fn groups_of(&self, step: &'a LoggedStep) -> Vec<StepGroup<'a>> {
        let units = self
            .units
            .of(step)
            .filter(|it| self.compound_units.contains(it));
        let paths = step.paths().map(|it| StepGroup::Path(step.task, it));
        units.map(StepGroup::Unit).chain(paths).collect()
    }
}
