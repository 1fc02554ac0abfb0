//! A finished task on its way to the user's files and terminal.

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_api::view::TaskEndState;
use swarm_protocol::workspace::WorkspaceReport;
use swarm_workspace::capture::MissedPath;

use super::WorkspaceJob;
use super::misses::violation_of;
use crate::files::apply::{TaskChanges, changes_files};
use crate::follow::FinishedTask;

pub(super) struct ReceivedTask {
    /// The job that has run it, and the short id of its part.
    pub(super) job: Arc<WorkspaceJob>,
    pub(super) part_id: Arc<str>,
    pub(super) position: usize,
    pub(super) result: Box<FinishedTask>,
    /// The header of the change archive, if the task has one that could be read.
    pub(super) report: Option<WorkspaceReport>,
    /// What it has missed and will not get.
    pub(super) missed: Vec<MissedPath>,
}

impl ReceivedTask {
    /// Returns `None` if there is nothing to apply.
    pub(super) fn changes(&mut self) -> Option<TaskChanges<'_>> {
        let job = &self.job;
        let report = self
            .report
            .as_ref()
            .filter(|report| changes_files(report))?;
        let archive = self.result.archive.as_mut()?;
        let position = self.position;
        Some(TaskChanges {
            task_index: position as u32,
            task: job.task(position),
            archive: archive.hash(),
            report,
            content: Box::new(archive),
            is_success: self.result.state == TaskEndState::Done,
            is_reused: self.result.entry.reused,
            subdirectory: job.machine(position).map(str::to_owned),
            originals: BTreeMap::new(),
        })
    }

    /// Turns a result into a failure without changes and standard output.
    pub(super) fn discard(&mut self, missed: Vec<MissedPath>) {
        self.result.state = TaskEndState::Failed;
        self.result.output[0].clear();
        if let Some(report) = &mut self.report {
            report.violations.extend(missed.first().map(violation_of));
            report.changes.clear();
            report.commands.iter_mut().for_each(|it| it.stdout_len = 0);
        }
        self.missed = missed;
    }

    pub(super) fn is_discarded(&self) -> bool {
        self.report
            .as_ref()
            .is_none_or(|report| !report.violations.is_empty())
    }

    /// Returns how many of the task's commands succeeded and failed. A task that failed as a whole
    /// counts as at least one failure.
    pub(super) fn count_commands(&self) -> (u32, u32) {
        let commands = self
            .report
            .as_ref()
            .map_or(&[][..], |report| &report.commands);
        let total = commands.len() as u32;
        let succeeded = commands
            .iter()
            .filter(|command| command.status.is_success())
            .count() as u32;
        match self.result.state {
            TaskEndState::Cancelled => (0, 0),
            TaskEndState::Failed if self.is_discarded() => (0, total.max(1)),
            TaskEndState::Failed if succeeded == total => (total.saturating_sub(1), 1),
            TaskEndState::Failed | TaskEndState::Done => (succeeded, total - succeeded),
        }
    }
}
