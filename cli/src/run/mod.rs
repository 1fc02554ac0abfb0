//! `swarm run`: runs command lines as GNU parallel does, without a job file.
//!
//! `command_source` expands the command line. For each job, `part_builder` has `commands` capture the
//! workspace, `software` build the environment, and `command_job` put them together. If the input is still
//! arriving, `later_parts` submits further jobs. [`swarm_client::delivery`] prints the output and applies
//! the changes.
//!
//! Invariant: a job is not submitted if the nodes' labels show that no node can run it.

mod calling_shell;
mod command_job;
mod command_line;
mod command_list;
mod command_source;
mod commands;
mod detach;
mod dry_run;
mod input_reader;
mod later_parts;
mod machines;
mod pacing;
mod part_builder;
mod private_items;
mod program;
mod software;
mod target;
#[cfg(test)]
mod tests;
mod url_items;

pub(crate) use self::command_source::expand_error;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use swarm_api::view::{StageReuse, SubmitResponse};
use swarm_api::{ApiError, ErrorCode};
use swarm_client::SwarmClient;
use swarm_client::delivery::{
    DeliveryRole, DeliverySession, PartJob, PartQueue, WorkspaceJob, check_job_log,
    record_submission,
};
use swarm_client::files::apply::Destination;
use swarm_client::in_place::{create_proof, remove_proof};
use swarm_client::submit::{SubmissionMode, upload_and_submit};
use tokio::signal::unix::SignalKind;
use tokio::time::timeout;

use self::command_job::PreparedCommandJob;
pub(crate) use self::command_line::parse_command_line;
use self::command_source::{GATHERING_TIME_MAX, report_no_items};
pub(crate) use self::commands::node_dir_pattern;
use self::later_parts::PartSubmitter;
use self::pacing::{PART_COMMANDS_MAX, PartPacer};
use self::part_builder::PartBuilder;
use self::target::RunTarget;
use crate::args::{GlobalArgs, RunArgs};
use crate::exit::is_ignored;
use crate::interrupts::{InterruptListener, cancel_on_signals};
use crate::node::CliNodeConnection;
use crate::terminal;

/// How long the first commands wait for more input, or for its end.
const INPUT_PAUSE: Duration = Duration::from_millis(50);

/// A run whose first job has been submitted.
struct StartedRun {
    builder: PartBuilder,
    pacer: PartPacer,
    first: PartJob,
}

/// Runs the `swarm run` command.
pub(crate) async fn run(global: &GlobalArgs, args: &RunArgs) -> Result<(), ApiError> {
    program::reject_non_commands(args)?;
    if !(args.parallel.output().progress || args.parallel.dry_run) {
        terminal::show_progress_only_on_terminal();
    }
    if let Some(log) = &args.parallel.output().joblog {
        check_job_log(log)?;
    }
    check_delay(args)?;
    let target = Arc::new(RunTarget::discover(global, args).await?);
    // Blocking is fine until the first job is submitted, because the command has nothing else to do.
    let mut builder = PartBuilder::new(args, Arc::clone(&target))?;
    gather_first_commands(&mut builder).await?;
    let source = &builder.source;
    if source.ready_count() == 0 {
        return report_no_items(args);
    }
    if args.parallel.dry_run {
        return builder.print_plan();
    }
    let delay = args.parallel.delay().filter(|_| !source.is_sequential());
    let mut pacer = PartPacer::new(target.total_slots(), source.concurrency(), delay);
    let job = builder.build(
        pacer.part_size(source.ready_count(), source.has_ended()),
        true,
    )?;
    if args.detach {
        record_submission(&job.workspace)?;
    }
    if args.no_trace {
        stderr_line!(
            "warning: with `--no-trace`, a task can miss a file that was not sent, or read one that other tasks append to, without an error"
        );
    }
    let submitted_at = SystemTime::now();
    let node = target.connect(global, &job.plan.spec).await?;
    let result = async {
        let mode = match args.detach {
            true => SubmissionMode::Detached,
            false => SubmissionMode::Attached,
        };
        let proof = job.workspace.plan.in_place.as_ref();
        proof.map(create_proof).transpose()?;
        let submission = async {
            let submitted = submit(&node, &job, mode).await;
            let submitted = submitted.inspect_err(|_| proof.into_iter().for_each(remove_proof))?;
            print_reuse(&submitted);
            if !args.detach {
                // It starts here, so that no signal falls between the submission and the delivery.
                return Ok(Some((submitted, InterruptListener::start()?)));
            }
            detach::detach(global, args, node.client(), &target, &job, submitted).await?;
            Ok(None)
        };
        let signals = cancelling_signals(&job.workspace);
        let attached = cancel_on_signals(node.client(), &signals, submission).await;
        if matches!(&attached, Err(error) if error.code == ErrorCode::Detached) {
            proof.into_iter().for_each(remove_proof);
        }
        let Some((submitted, mut listener)) = attached? else {
            return Ok(());
        };
        job.remove_blocks();
        pacer.on_submitted(job.workspace.tasks.len());
        builder.continue_run(&job, &submitted.job);
        drop((job.plan, job.environment));
        let first = PartJob {
            job: job.workspace,
            id: submitted.id,
            full_id: submitted.job,
            is_acknowledged: submitted.acknowledged,
            submitted_at,
        };
        StartedRun {
            builder,
            pacer,
            first,
        }
        .deliver(node.client(), &mut listener)
        .await
    }
    .await;
    node.close().await;
    result
}

impl StartedRun {
    /// Submits the rest of the input, and delivers the results.
    async fn deliver(
        self,
        client: &SwarmClient,
        listener: &mut InterruptListener,
    ) -> Result<(), ApiError> {
        let Self {
            builder,
            pacer,
            first,
        } = self;
        let (id, full_id, workspace) = (
            first.id.clone(),
            first.full_id.clone(),
            Arc::clone(&first.job),
        );
        let changes = workspace.plan.is_open.then(|| Arc::clone(&builder.changes));
        let parts = PartQueue::new(first, changes);
        let submitter = workspace
            .plan
            .is_open
            .then(|| PartSubmitter::new(client, &parts, builder, pacer, workspace));
        let add_later_parts = async {
            match submitter {
                Some(submitter) => submitter.run().await,
                None => Ok(()),
            }
        };
        let session = DeliverySession {
            client,
            id: &id,
            first_part_id: &id,
            full_id: &full_id,
            first_id: None,
            are_inputs_released: false,
            without: &BTreeSet::new(),
            role: match client.is_embedded {
                true => DeliveryRole::EmbeddedSubmitter,
                false => DeliveryRole::Submitter,
            },
        };
        let interrupts = &mut listener.interrupts;
        session
            .deliver(&parts, add_later_parts, Destination::InPlace, interrupts)
            .await
    }
}

/// Waits for the first command, and a moment longer, so that most inputs become a single job.
async fn gather_first_commands(builder: &mut PartBuilder) -> Result<(), ApiError> {
    let Some(reader) = builder.source.reader.clone() else {
        return Ok(());
    };
    // One more tells whether a full part is the last.
    let wanted_count = PART_COMMANDS_MAX + 1;
    while builder.source.ready_count() == 0 && !builder.source.has_ended() {
        reader.arrival().await;
        builder.fill(1)?;
    }
    let started = Instant::now();
    while builder.source.wants_input(wanted_count)
        && started.elapsed() < GATHERING_TIME_MAX
        && timeout(INPUT_PAUSE, reader.arrival()).await.is_ok()
    {
        builder.fill(wanted_count)?;
    }
    Ok(())
}

/// Refuses `--delay` with the options that need a single job, since this process times the submissions.
fn check_delay(args: &RunArgs) -> Result<(), ApiError> {
    let options = [("--detach", args.detach), ("--reuse", args.job.reuse)];
    let is_timed_here = args.parallel.delay().is_some() && !args.parallel.is_sequential(u32::MAX);
    match options
        .into_iter()
        .find(|(_, is_given)| *is_given && is_timed_here)
    {
        None => Ok(()),
        Some((option, _)) => {
            let message = format!("`--delay` cannot be combined with `{option}`");
            Err(ApiError::new(ErrorCode::Usage, message).hint("add `-j1`, or remove one of them"))
        }
    }
}

pub(crate) fn print_reuse(submitted: &SubmitResponse) {
    for stage in &submitted.reuse {
        let stage = StageReuse {
            stage: "swarm".to_owned(),
            ..stage.clone()
        };
        stderr_line!("{stage}");
    }
}

/// Submits the job, unless no node can run it.
async fn submit(
    node: &CliNodeConnection,
    job: &PreparedCommandJob,
    mode: SubmissionMode,
) -> Result<SubmitResponse, ApiError> {
    target::check_runnable(node, &job.plan).await?;
    let environments = std::slice::from_ref(&job.environment);
    upload_and_submit(node.client(), &job.plan, environments, mode).await
}

/// The signals that cancel a job during its delivery, and therefore also during its submission.
fn cancelling_signals(job: &WorkspaceJob) -> Vec<SignalKind> {
    let mut signals = vec![SignalKind::interrupt()];
    if job.plan.has_side_effects && !is_ignored(SignalKind::terminate()) {
        signals.push(SignalKind::terminate());
    }
    signals
}
