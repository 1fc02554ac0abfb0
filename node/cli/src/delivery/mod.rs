//! Delivers the results of a job that runs in a workspace: applies each task's changes to the local
//! files and prints its output, as the tasks finish.
//!
//! `session` runs on the async runtime. It feeds finished tasks (`results`) and live output
//! (`live`) to `worker`, and reacts to signals. The worker has its own thread, because it blocks on
//! the disk and on whatever reads standard output.
//!
//! Invariants:
//! - A task's output is printed after its files are in place, unless it is streamed live.
//! - Whatever is not delivered is reported, and makes the exit code non-zero.
//! - A job's blobs come from the swarm, so only a local record (`state`) lets a job write to its
//!   original paths.
//!
//! See also: `swarm_client::files::apply` decides which changes are safe, and applies each once.

mod console;
mod interrupts;
mod joblog;
mod live;
mod ordering;
mod originals;
mod printer;
mod problems;
mod reader;
mod results;
mod session;
mod state;
mod worker;

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use swarm_api::ApiError;
use swarm_api::view::SubmitResponse;
use swarm_client::environment::EnvironmentSummary;
use swarm_client::files::apply::Destination;
use swarm_protocol::workspace::OutputOptions;
use swarm_protocol::workspace::{HaltCondition, HaltTiming};
use swarm_protocol::workspace::{WorkspaceCommand, WorkspaceManifest, WorkspaceTask};

pub(crate) use self::interrupts::restore_terminal;
pub(crate) use self::problems::abbreviate_item;
pub(crate) use self::reader::{ResultDownloader, TaskResultReader, read_bounded};
pub(crate) use self::session::{DeliveryRole, DeliverySession};
pub(crate) use self::state::{LocalRunState, record_submission, was_submitted_here};
use crate::node::CliNodeConnection;

/// How a client prints and delivers the results of a job. Stored in the job's `delivery` blob.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct DeliveryPlan {
    /// A random number that distinguishes runs of the same command line. `swarm retry` keeps it.
    pub run_id: u64,
    pub output: OutputOptions,
    pub halt: Option<HaltRule>,
    /// One label for each command, by its sequence number minus one.
    pub labels: Vec<CommandLabel>,
    /// With `--on-all`, the subdirectory for the results of each stage. Otherwise empty.
    pub stage_directories: Vec<String>,
    /// Absent for a job that runs in an image.
    #[serde(default)]
    pub environment: Option<EnvironmentSummary>,
}

/// When a job stops before all of its commands have run.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct HaltRule {
    pub when: HaltTiming,
    pub condition: HaltCondition,
}

/// How a command is named in messages and in its output.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CommandLabel {
    /// The command's items, for messages.
    pub items: String,
    /// The prefix of each output line, with `--tag`.
    pub tag: Option<ByteBuf>,
}

/// The decoded blobs of a job that runs in a workspace.
///
/// Every stage runs the same tasks. A task's *position* numbers the tasks of all stages in order.
#[derive(Debug)]
pub(crate) struct WorkspaceJob {
    pub manifest: Arc<WorkspaceManifest>,
    pub tasks: Vec<WorkspaceTask>,
    pub plan: DeliveryPlan,
}

/// Follows a job that this process submitted to its end. Handles Ctrl-C (cancel) and `d` or SIGHUP
/// (detach), and prints the summary.
///
/// # Errors
///
/// Fails unless every task succeeded and was delivered, or a `--halt` policy for successes was met.
pub(crate) async fn deliver_submitted(
    node: &CliNodeConnection,
    submitted: &SubmitResponse,
    job: WorkspaceJob,
) -> Result<(), ApiError> {
    let session = DeliverySession {
        client: node.client(),
        id: &submitted.id,
        full_id: &submitted.job,
        is_acknowledged: submitted.acknowledged,
        are_inputs_released: false,
        role: match node.is_embedded() {
            true => DeliveryRole::EmbeddedSubmitter,
            false => DeliveryRole::Submitter,
        },
    };
    session.deliver(job, Destination::InPlace).await
}

/// Returns the hint for commands that do not deliver the results of a workspace job.
pub(crate) fn attach_hint(id: &str) -> String {
    format!("run `swarm attach {id}` to receive the job's output and files")
}

impl WorkspaceJob {
    pub(crate) fn stage_count(&self) -> usize {
        self.plan.stage_directories.len().max(1)
    }

    /// The number of tasks in all stages.
    fn position_count(&self) -> usize {
        self.stage_count() * self.tasks.len()
    }

    /// The number of commands in all stages.
    fn command_count(&self) -> usize {
        let per_stage: usize = self.tasks.iter().map(|task| task.commands.len()).sum();
        self.stage_count() * per_stage
    }

    /// Returns `None` if the job has no such task.
    fn position(&self, stage: u16, index: u32) -> Option<usize> {
        let (stage, index) = (usize::from(stage), index as usize);
        (stage < self.stage_count() && index < self.tasks.len())
            .then(|| stage * self.tasks.len() + index)
    }

    fn stage_and_index(&self, position: usize) -> (u16, u32) {
        let per_stage = self.tasks.len();
        ((position / per_stage) as u16, (position % per_stage) as u32)
    }

    fn task(&self, position: usize) -> &WorkspaceTask {
        &self.tasks[position % self.tasks.len()]
    }

    /// With `--on-all`, the name of the machine that runs a task.
    fn machine(&self, position: usize) -> Option<&str> {
        let stage = position / self.tasks.len();
        self.plan.stage_directories.get(stage).map(String::as_str)
    }

    fn label(&self, command: &WorkspaceCommand) -> Option<&CommandLabel> {
        let index = usize::try_from(command.sequence.checked_sub(1)?).ok()?;
        self.plan.labels.get(index)
    }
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
                environment: None,
            },
        }
    }
}
