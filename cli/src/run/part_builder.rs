//! Turns the next commands of a run into a job: captures their files, and adds their software.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;

use swarm_api::display::short_hex;
use swarm_api::{ApiError, ErrorCode};
use swarm_client::delivery::RUN_TASKS_MAX;
use swarm_workspace::capture::{PartCapture, RunChanges};

use super::command_job::{CommandJobBuilder, FirstPart, PartPlace, PreparedCommandJob};
use super::command_source::CommandSource;
use super::commands::CapturedCommands;
use super::dry_run;
use super::software::{SoftwareCache, SubmitterShell};
use super::target::RunTarget;
use crate::args::RunArgs;

/// Builds the jobs of one run. All calls block.
pub(super) struct PartBuilder {
    args: RunArgs,
    target: Arc<RunTarget>,
    shell: SubmitterShell,
    pub(super) source: CommandSource,
    pub(super) changes: Arc<RunChanges>,
    capture: PartCapture,
    software: SoftwareCache,
    place: PartPlace,
}

impl PartBuilder {
    pub(super) fn new(args: &RunArgs, target: Arc<RunTarget>) -> Result<Self, ApiError> {
        let shell = SubmitterShell::activate(args)?;
        let source = CommandSource::open(args, &target, &shell)?;
        let changes = Arc::<RunChanges>::default();
        Ok(Self {
            args: args.clone(),
            target,
            shell,
            capture: PartCapture::new(Arc::clone(&changes)),
            changes,
            software: SoftwareCache::default(),
            place: PartPlace {
                // The standard library seeds each hasher from the operating system's random source.
                run_id: RandomState::new().hash_one(std::process::id()),
                command_count: source.ready_count(),
                number: 1,
                first_position: 0,
                is_last: true,
                first: None,
            },
            source,
        })
    }

    /// See [`CommandSource::fill`].
    pub(super) fn fill(&mut self, count: usize) -> Result<(), ApiError> {
        self.source.fill(&self.args, count)
    }

    /// Builds the job for the next `count` commands. Unless it `may_be_last`, the run stays open.
    pub(super) fn build(
        &mut self,
        count: usize,
        may_be_last: bool,
    ) -> Result<PreparedCommandJob, ApiError> {
        let Self {
            args,
            target,
            source,
            place,
            ..
        } = self;
        let commands = source.take(args, count)?;
        let task_count = commands.tasks().count();
        if place.first_position + task_count > RUN_TASKS_MAX {
            let message = format!("the input exceeds the limit of {RUN_TASKS_MAX} commands");
            return Err(ApiError::new(ErrorCode::Usage, message));
        }
        place.is_last = may_be_last && source.has_ended() && source.ready_count() == 0;
        let capture = (!place.is_whole_run()).then_some(&mut self.capture);
        let captured = CapturedCommands::capture(
            args,
            target,
            &self.shell,
            commands,
            &mut source.url_items,
            capture,
        )?;
        let job = CommandJobBuilder::new(args, target, captured, place)?
            .build(target, &mut self.software)?;
        place.number += 1;
        place.first_position += task_count;
        Ok(job)
    }

    /// Has the later parts refer to the first one, whose job has this full id.
    pub(super) fn continue_run(&mut self, first: &PreparedCommandJob, full_id: &str) {
        self.place.first = Some(FirstPart {
            name: first.plan.spec.name.clone(),
            digits: short_hex(full_id).to_owned(),
            run_key: first.workspace.run_key(),
            proof: first.workspace.plan.in_place.clone(),
        });
    }

    /// Carries out `--dry-run`.
    pub(super) fn print_plan(mut self) -> Result<(), ApiError> {
        let Self {
            args,
            target,
            source,
            shell,
            place,
            ..
        } = &mut self;
        let commands = source.take(args, usize::MAX)?;
        dry_run::print_commands(&commands, target)?;
        let captured =
            CapturedCommands::capture(args, target, shell, commands, &mut source.url_items, None)?;
        let builder = CommandJobBuilder::new(args, target, captured, place)?;
        builder.validate()?;
        dry_run::print_workspace(&builder.captured);
        match args.in_place {
            true => stderr_line!("would run in this directory, with the programs of each node"),
            false => dry_run::print_software(args, &builder.captured)?,
        }
        Ok(())
    }
}
