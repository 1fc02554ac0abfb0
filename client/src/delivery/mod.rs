//! Delivers the results of a job that runs in a workspace: applies each task's changes to the local
//! files and prints its output, as the tasks finish.
//!
//! `session` runs on the async runtime and reacts to interrupts. For each job in the `part_queue`, `part`
//! feeds the results to `worker`. The worker has its own thread, because it blocks on the disk and on
//! whatever reads the output. `changes` applies single tasks of any job with a workspace, for `swarm get` and the
//! SDKs.
//!
//! Invariants:
//! - On the submitting machine, a result counts only if its access log shows no missed file. `misses`
//!   sends such files and continues the run.
//! - A task's output is printed after its files are in place, unless it is streamed live.
//! - Whatever is not delivered is reported, and makes the exit code non-zero.
//! - A job's blobs come from the swarm, so only a local record (`state`) lets a job write to its
//!   original paths.
//!
//! See also: [`crate::files::apply`] decides which changes are safe, and applies each once.

mod changes;
mod commands;
mod conclusion;
mod fetch;
mod joblog;
mod misses;
mod ordering;
mod originals;
mod part;
mod part_queue;
mod part_results;
mod part_submission;
mod problems;
mod project_record;
mod received_task;
mod running_tasks;
mod scratch;
mod session;
mod software_record;
mod state;
mod worker;
mod worker_setup;

use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use swarm_protocol::Hash;
use swarm_protocol::workspace::{
    HaltCondition, HaltTiming, OutputOptions, WorkspaceCommand, WorkspaceManifest, WorkspaceTask,
};

pub(crate) use self::changes::download_changes;
pub use self::changes::{
    DeliveryProblem, DeliveryProblemKind, TaskChangeWriter, TaskResultChanges,
};
pub use self::fetch::{attach_to_commands, below, unread_input_error};
pub use self::joblog::check_job_log;
pub use self::misses::{CONTINUATIONS_MAX, wait_until_ended};
pub use self::part_queue::{Detachment, PartQueue, RunLoad};
pub use self::part_submission::submit_part;
pub use self::problems::abbreviate_item;
pub use self::project_record::{ProjectRecord, resolve_without};
pub use self::running_tasks::{DetachCheck, check_before_detaching};
pub use self::session::{DeliveryRole, DeliverySession, UserInterrupt};
pub use self::software_record::SoftwareRecord;
pub(crate) use self::state::remove_expired_records;
pub use self::state::{
    PartJob, all_trash_directories, record_submission, state_directory, trash_directory,
};
use crate::environment::{EnvironmentSummary, SoftwareRecipe};
use crate::follow::TaskId;
use crate::selector::TaskSelection;

/// The number of tasks after which a run gets no further part. A journal numbers them with 32 bits.
pub const RUN_TASKS_MAX: usize = 4_000_000_000;

/// How a client prints and delivers the results of a job. Stored in the job's `delivery` blob.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DeliveryPlan {
    /// A random number that distinguishes runs of the same command line. `swarm retry` keeps it.
    pub run_id: u64,
    pub output: OutputOptions,
    pub halt: Option<HaltRule>,
    /// One label for each command, in order.
    pub labels: Vec<CommandLabel>,
    /// With `--on-all`, the subdirectory for the results of each stage. Otherwise empty.
    pub stage_directories: Vec<String>,
    /// Whether removed and replaced files are deleted for good (`--no-trash`).
    pub skips_trash: bool,
    /// The key under which the client remembers what the tasks have needed.
    #[serde(default, rename = "program")]
    pub needs_key: String,
    /// Whether tasks may use the network or a shared directory.
    #[serde(default)]
    pub has_side_effects: bool,
    /// Set if the tasks run in the user's directory itself, so that there are no files to deliver.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub in_place: Option<swarm_protocol::InPlaceProof>,
    /// For a continuation or a later part, what identifies the journal and the trash of the run's first job.
    #[serde(default)]
    pub first_run: Option<Hash>,
    /// The number of tasks in the earlier parts of the run.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub first_position: usize,
    /// Whether further parts may follow.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_open: bool,
    /// Absent for a job that runs in an image.
    #[serde(default)]
    pub environment: Option<EnvironmentSummary>,
    /// Absent if a continuation cannot ship further programs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub software: Option<SoftwareRecipe>,
}

/// When a job stops before all of its commands have run.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct HaltRule {
    pub when: HaltTiming,
    pub condition: HaltCondition,
}

/// How a command is named in messages and in its output.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CommandLabel {
    /// The command's items, for messages.
    pub items: String,
    /// The prefix of each output line, with `--tag`.
    pub tag: Option<ByteBuf>,
    /// How many of the line's first parts carry out options, and are not shown.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub prelude_len: usize,
}

/// The decoded blobs of a job that runs in a workspace.
///
/// Every stage runs the same tasks. A task's *position* numbers the tasks of all parts and stages in order.
#[derive(Debug)]
pub struct WorkspaceJob {
    pub manifest: Arc<WorkspaceManifest>,
    pub tasks: Vec<WorkspaceTask>,
    pub plan: DeliveryPlan,
}

impl WorkspaceJob {
    pub fn stage_count(&self) -> usize {
        self.plan.stage_directories.len().max(1)
    }

    /// The number of tasks in all stages.
    fn position_count(&self) -> usize {
        self.stage_count() * self.tasks.len()
    }

    fn positions(&self) -> Range<usize> {
        self.plan.first_position..self.plan.first_position + self.position_count()
    }

    /// What identifies the journal and the trash of the job's run.
    pub fn run_key(&self) -> Hash {
        state::LocalRunState::run_key_of(self)
    }

    /// The number of commands in all stages.
    fn command_count(&self) -> usize {
        let per_stage: usize = self.tasks.iter().map(|task| task.commands.len()).sum();
        self.stage_count() * per_stage
    }

    /// Returns `None` if the job has no such task.
    fn position(&self, TaskId { stage, index }: TaskId) -> Option<usize> {
        let (stage, index) = (usize::from(stage), index as usize);
        (stage < self.stage_count() && index < self.tasks.len())
            .then(|| self.plan.first_position + stage * self.tasks.len() + index)
    }

    /// The tasks of all stages.
    fn selections(&self) -> Vec<TaskSelection> {
        self.select(|_| true)
    }

    /// The tasks at the positions that `is_selected` accepts.
    fn select(&self, is_selected: impl Fn(usize) -> bool) -> Vec<TaskSelection> {
        let mut selections: Vec<TaskSelection> = Vec::new();
        for position in self.positions().filter(|it| is_selected(*it)) {
            let TaskId { stage, index } = self.task_id(position);
            match selections.last_mut() {
                Some(last) if last.stage == stage && last.tasks.end == index => last.tasks.end += 1,
                _ => selections.push(TaskSelection {
                    stage,
                    tasks: index..index + 1,
                }),
            }
        }
        selections
    }

    const fn task_id(&self, position: usize) -> TaskId {
        let offset = position - self.plan.first_position;
        TaskId {
            stage: (offset / self.tasks.len()) as u16,
            index: (offset % self.tasks.len()) as u32,
        }
    }

    /// Like [`Self::task_id`], but different for the tasks of different parts.
    const fn id_in_run(&self, position: usize) -> TaskId {
        let TaskId { stage, index } = self.task_id(position);
        let index = index + self.plan.first_position as u32;
        TaskId { stage, index }
    }

    fn task(&self, position: usize) -> &WorkspaceTask {
        &self.tasks[self.task_id(position).index as usize]
    }

    /// With `--on-all`, the name of the machine that runs a task.
    fn machine(&self, position: usize) -> Option<&str> {
        let stage = usize::from(self.task_id(position).stage);
        self.plan.stage_directories.get(stage).map(String::as_str)
    }

    /// The label of one of a task's commands. Only a job with a single task has several per task.
    fn label(&self, position: usize, command: &WorkspaceCommand) -> Option<&CommandLabel> {
        let commands = &self.task(position).commands;
        let offset = commands.binary_search_by_key(&command.sequence, |it| it.sequence);
        self.plan
            .labels
            .get(self.task_id(position).index as usize + offset.ok()?)
    }

    /// A command as the user has written it.
    fn shown_command(&self, position: usize, command: &WorkspaceCommand) -> WorkspaceCommand {
        let prelude_len = self.label(position, command).map_or(0, |it| it.prelude_len);
        WorkspaceCommand {
            line: command.line.iter().skip(prelude_len).cloned().collect(),
            ..*command
        }
    }

    fn shown_commands(&self, position: usize) -> Vec<WorkspaceCommand> {
        let commands = self.task(position).commands.iter();
        commands
            .map(|it| self.shown_command(position, it))
            .collect()
    }
}

const fn is_zero(number: &usize) -> bool {
    *number == 0
}

#[cfg(test)]
impl WorkspaceJob {
    /// A job in `/work` that runs `echo ITEM` for each item.
    fn echoing(items: &[&str]) -> Self {
        use swarm_protocol::workspace::{CommandPart, WorkspacePath, WorkspaceUser};

        let user = WorkspaceUser {
            name: "anna".into(),
            uid: 1000,
            group_name: "anna".into(),
            gid: 1000,
        };
        let task = |(sequence, item)| WorkspaceTask {
            commands: vec![WorkspaceCommand {
                sequence,
                line: vec![CommandPart::Text(ByteBuf::from(format!("echo {item}")))],
                stdin: None,
            }],
            ..WorkspaceTask::default()
        };
        let label = |item: &&str| CommandLabel {
            items: (*item).to_owned(),
            tag: None,
            prelude_len: 0,
        };
        Self {
            manifest: Arc::new(WorkspaceManifest::new(
                WorkspacePath::new("/work").unwrap(),
                user,
            )),
            tasks: (1..).zip(items).map(task).collect(),
            plan: DeliveryPlan {
                run_id: 1,
                output: OutputOptions::default(),
                halt: None,
                labels: items.iter().map(label).collect(),
                stage_directories: Vec::new(),
                skips_trash: false,
                needs_key: "echo".to_owned(),
                has_side_effects: false,
                in_place: None,
                first_run: None,
                first_position: 0,
                is_open: false,
                environment: None,
                software: None,
            },
        }
    }
}
