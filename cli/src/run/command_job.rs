//! Builds the job that runs commands in a workspace.
//!
//! The job has one stage, or with `--on-all` one for each machine. Nodes carry out `--retries`
//! inside the workspace, so the scheduler retries a task only if it was lost or rejected.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use serde_bytes::ByteBuf;
use swarm_api::display::{sanitize, short_hex};
use swarm_api::view::{NodeListEntry, RunnableCommands};
use swarm_api::{ApiError, ErrorCode};
use swarm_client::delivery::{CommandLabel, DeliveryPlan, HaltRule, SoftwareRecord, WorkspaceJob};
use swarm_client::environment::{
    BuiltEnvironment, EnvironmentSummary, SoftwareRecipe, record_images,
};
use swarm_client::in_place::new_proof;
use swarm_client::submit::blob_to_upload;
use swarm_jobfile::{JobFileTable, JobReadyToSign, WorkspaceAttachment};
use swarm_parallel::ExpandedCommand;
use swarm_protocol::workspace::{
    CONTINUES_LABEL, HaltCondition, HaltTiming, RunPart, RunPartKind, SoftwareHistory,
    WorkspaceManifest,
};
use swarm_protocol::{COMMAND_STAGE_NAME, Hash, InPlaceProof, JobSpec};

use super::commands::CapturedCommands;
use super::machines::RunOnAllTarget;
use super::software::{CommandSoftware, SHELL, SoftwareCache, recipe};
use super::target::RunTarget;
use crate::args::RunArgs;
use crate::job_options::invalid_job;
use crate::submit::{PublishedModuleResolver, parse_value};
use crate::terminal;

/// Maximum length of the text that stands for a command or a task in messages and listings.
const LABEL_BYTES_MAX: usize = 200;
/// Maximum length of the command line in the job's description.
const DESCRIPTION_BYTES_MAX: usize = 1024;

/// Where a job stands in its run.
pub(super) struct PartPlace {
    /// A random number that distinguishes runs of the same command line.
    pub(super) run_id: u64,
    /// The number of all commands, unless the input is streamed.
    pub(super) command_count: usize,
    /// From 1.
    pub(super) number: u32,
    /// The number of tasks in the earlier parts.
    pub(super) first_position: usize,
    pub(super) is_last: bool,
    /// Set for a later part.
    pub(super) first: Option<FirstPart>,
}

/// What the later parts of a run share with the first.
pub(super) struct FirstPart {
    pub(super) name: String,
    /// The digits of its short id.
    pub(super) digits: String,
    pub(super) run_key: Hash,
    pub(super) proof: Option<InPlaceProof>,
}

/// Builds a job from captured commands and the options.
pub(super) struct CommandJobBuilder<'a> {
    args: &'a RunArgs,
    pub(super) captured: CapturedCommands<'a>,
    place: &'a PartPlace,
    /// The targets of `--on-all`, in stage order.
    machines: Vec<RunOnAllTarget>,
    /// Set for `--in-place`.
    proof: Option<InPlaceProof>,
}

impl PartPlace {
    pub(super) const fn is_whole_run(&self) -> bool {
        self.number == 1 && self.is_last
    }

    /// Ties a job to the other parts of its run, and continues their numbers.
    fn apply_to(&self, spec: &mut JobSpec) {
        if self.is_whole_run() {
            return;
        }
        let kind = if self.is_last {
            RunPartKind::Last
        } else {
            RunPartKind::Open
        };
        let labels = &mut spec.options.labels;
        labels.extend([RunPart {
            number: self.number,
            kind,
        }
        .to_label()]);
        if let Some(first) = &self.first {
            labels.insert(CONTINUES_LABEL.to_owned(), first.digits.clone());
            spec.name.clone_from(&first.name);
        }
        for stage in &mut spec.stages {
            stage.options.first_index += self.first_position as u32;
        }
    }
}

impl<'a> CommandJobBuilder<'a> {
    pub(super) fn new(
        args: &'a RunArgs,
        target: &RunTarget,
        captured: CapturedCommands<'a>,
        place: &'a PartPlace,
    ) -> Result<Self, ApiError> {
        check_checkpoint(args, &captured)?;
        check_reuse(args, &captured)?;
        let machines = if args.on_all {
            machines_that_run_commands(args, target)?
        } else {
            Vec::new()
        };
        let proof = match &place.first {
            Some(first) => first.proof.clone(),
            None if args.in_place => Some(new_proof(&captured.shell.working_directory)?),
            None => None,
        };
        Ok(Self {
            args,
            place,
            proof,
            captured,
            machines,
        })
    }

    /// Builds the job, with its environment, its workspace and the plan for delivering its results.
    pub(super) fn build(
        mut self,
        target: &RunTarget,
        software: &mut SoftwareCache,
    ) -> Result<PreparedCommandJob, ApiError> {
        // Building the environment may take minutes, so the options are checked first.
        let checked = self.validate()?;
        let software_history = self.software_history()?;
        let CommandSoftware { environment, shell } =
            software.get_or_build(self.args, target, &self.captured, &checked.spec.stages[0])?;
        let workspace = &mut self.captured.workspace;
        environment.adapt_workspace(&mut workspace.manifest, &mut workspace.tasks)?;
        let variants = self.proof.is_none().then(|| environment.variants_table());
        let task = JobFileTable::new().with_optional("environment", variants);
        let mut plan = self.parse(task, shell)?;
        let words = self.args.words.iter().map(|word| word.to_string_lossy());
        let command_line = abbreviate(words, DESCRIPTION_BYTES_MAX);
        plan.spec.description = Some(command_line).filter(|text| !text.is_empty());
        record_images(&*terminal::frontend(), &mut plan.spec, [&environment]);
        let software = recipe(self.args, &self.captured, &checked.spec.stages[0]);
        let delivery = self.delivery_plan(environment.summary(), software);
        let halt = self.halt_rule().map(|rule| rule.condition);
        let CapturedCommands {
            commands,
            workspace,
            ..
        } = self.captured;
        let manifest = WorkspaceManifest {
            attempts_max: self.args.parallel.attempts(),
            halt: halt.filter(|_| commands.is_sequential),
            is_reusable: self.args.job.reuse,
            software_history: software_history
                .filter(|_| environment.packed.environment.reference_target().is_some()),
            run_id: (!self.place.is_whole_run()).then_some(self.place.run_id),
            ..workspace.manifest
        };
        let files = workspace.blobs.into_iter().map(blob_to_upload);
        let labels = (!self.args.on_all).then(|| commands.tasks().map(label).collect());
        let inputs = commands.expanded.into_iter().filter_map(|it| it.stdin);
        let blocks = inputs
            .filter(|_| self.args.parallel.splits_input())
            .collect();
        let attachment = WorkspaceAttachment {
            manifest: &manifest,
            tasks: &workspace.tasks,
            labels,
            delivery: &delivery,
            files: files.chain(environment.blobs()).collect(),
            in_place: self.proof,
        };
        let mut plan = plan.attach_workspace(attachment).map_err(|error| {
            ApiError::new(ErrorCode::Invalid, error.to_string())
                .hint("split the items among several runs, or leave out files with `--exclude`")
        })?;
        self.place.apply_to(&mut plan.spec);
        for stage in &mut plan.spec.stages {
            stage.options.memory_bytes_min = self.args.parallel.memfree.unwrap_or(0);
        }
        let workspace = Arc::new(WorkspaceJob {
            manifest: Arc::new(manifest),
            tasks: workspace.tasks,
            plan: delivery,
        });
        Ok(PreparedCommandJob {
            plan,
            workspace,
            environment,
            blocks,
        })
    }

    /// What `--reuse` needs to know of the software that earlier runs have used.
    fn software_history(&self) -> Result<Option<SoftwareHistory>, ApiError> {
        let RunArgs {
            with,
            conda,
            ship,
            job,
            ..
        } = self.args;
        if !job.reuse {
            return Ok(None);
        }
        let options =
            Hash::of(format!("{with:?} {conda:?} {ship:?} {:?}", job.conditions).as_bytes());
        let directory = &self.captured.workspace.manifest.working_directory;
        let record = SoftwareRecord::open(directory, &self.captured.commands.needs_key())?;
        record.begin_job(options).map(Some)
    }

    /// Checks the options, and returns the job without its environment and its workspace.
    pub(super) fn validate(&self) -> Result<JobReadyToSign, ApiError> {
        self.parse(JobFileTable::new(), SHELL)
    }

    fn parse(&self, task: JobFileTable, shell: &str) -> Result<JobReadyToSign, ApiError> {
        // By default no kind of failure is retried. `retry.max` must stay above zero all the same,
        // because it also limits how often a rejected task goes to another node.
        let task = task.with("command", vec![shell]);
        parse_value(&self.job(task), &PublishedModuleResolver::Unavailable)
            .map_err(|error| invalid_job(&error).hint("see `swarm run --help` for the options"))
    }

    /// Builds a job whose stages are `task` with the keys that the options set.
    fn job(&self, task: JobFileTable) -> JobFileTable {
        let CapturedCommands {
            commands,
            workspace,
            ..
        } = &self.captured;
        let directories = workspace.shared_directories.iter();
        let directories = directories.map(|path| path.display().to_string());
        let secrets = self.args.secrets.iter().map(ToString::to_string);
        let task = task
            .with_optional("network", self.args.network.then_some(true))
            .with_optional("offline", self.args.offline.then_some(true))
            .with_optional(
                "trace",
                (!self.args.no_trace && !self.args.in_place).then_some(true),
            )
            .with_non_empty("folders", Vec::from_iter(directories))
            .with_non_empty("secrets", Vec::from_iter(secrets))
            .with_optional("timeout", self.args.parallel.timeout().map(format_timeout))
            .with_optional("checkpoint", self.checkpoint_table());
        let placed_on = |machine: Option<&RunOnAllTarget>| {
            let condition = machine.map(|machine| format!("node = {}", short_hex(&machine.id)));
            self.args
                .job
                .with_task_keys(task.clone(), self.args.gpus, condition)
        };
        let stages: JobFileTable = if self.args.on_all {
            let machines = self.machines.iter();
            machines
                .map(|machine| (machine.stage.as_str(), placed_on(Some(machine))))
                .collect()
        } else {
            JobFileTable::new().with(COMMAND_STAGE_NAME, placed_on(None))
        };
        // `--jobs` limits the commands on one machine, and `--on-all` runs one on each. With
        // `-j1`, there is only one task.
        let is_limited = !self.args.on_all && !commands.is_sequential;
        let concurrency = commands.concurrency.filter(|_| is_limited);
        self.args
            .job
            .job_keys(&commands.program_name(self.args), concurrency)
            .with("max_failures", self.failures_max())
            .with("task", stages)
    }

    fn checkpoint_table(&self) -> Option<JobFileTable> {
        let table = JobFileTable::new()
            .with("path", self.args.checkpoint.as_deref()?)
            .with_optional("every", self.args.checkpoint_every.as_deref())
            .with_optional("max_size", self.args.checkpoint_max_size.as_deref());
        Some(table)
    }

    /// How many tasks may fail before the swarm stops the job. The client carries out `--halt`, but
    /// the swarm can do so for the most common policy, which then also stops a detached job.
    fn failures_max(&self) -> u32 {
        match self.halt_rule().map(|rule| (rule.when, rule.condition)) {
            Some((HaltTiming::Now, HaltCondition::Failed(count))) => count.saturating_sub(1),
            _ => u32::MAX,
        }
    }

    fn halt_rule(&self) -> Option<HaltRule> {
        let policy = self.args.parallel.halt()?;
        let commands = self.place.command_count * self.machines.len().max(1);
        Some(HaltRule {
            when: policy.when,
            condition: policy.condition(commands),
        })
    }

    fn delivery_plan(
        &self,
        environment: Option<EnvironmentSummary>,
        software: Option<SoftwareRecipe>,
    ) -> DeliveryPlan {
        let command_label = |command: &ExpandedCommand| CommandLabel {
            items: label(std::slice::from_ref(command)),
            tag: command.tag.clone().map(ByteBuf::from),
            prelude_len: command.prelude_len,
        };
        let commands = self.captured.commands.expanded.iter();
        let machines = self.machines.iter();
        DeliveryPlan {
            run_id: self.place.run_id,
            output: self.args.parallel.output(),
            halt: self.halt_rule(),
            skips_trash: self.args.no_trash,
            needs_key: self.captured.commands.needs_key(),
            in_place: self.proof.clone(),
            has_side_effects: self.args.network
                || self.args.in_place
                || !self.captured.workspace.shared_directories.is_empty(),
            first_run: self.place.first.as_ref().map(|it| it.run_key),
            first_position: self.place.first_position,
            is_open: !self.place.is_last,
            labels: commands.map(command_label).collect(),
            stage_directories: machines.map(|it| it.directory.clone()).collect(),
            environment,
            software,
        }
    }
}

fn format_timeout(timeout: Duration) -> String {
    match timeout.subsec_millis() {
        0 => format!("{}s", timeout.as_secs()),
        _ => format!("{}ms", timeout.as_millis()),
    }
}

fn check_checkpoint(args: &RunArgs, captured: &CapturedCommands<'_>) -> Result<(), ApiError> {
    let Some(path) = &args.checkpoint else {
        return Ok(());
    };
    if path.contains('{') {
        return Err(ApiError::new(
            ErrorCode::Usage,
            "`--checkpoint` does not expand replacement strings",
        )
        .hint(
            "name the directory that contains the state of all commands, such as `state/` or `.`",
        ));
    }
    if captured.commands.tasks().any(|commands| commands.len() > 1) {
        let message = "`--checkpoint` cannot be combined with `-j1`, whose commands form one task";
        return Err(ApiError::new(ErrorCode::Usage, message).hint("leave out `-j1`"));
    }
    if let Some(file) = &captured.workspace.truncated_file {
        let message = format!(
            "`--checkpoint` cannot be combined with `> {}`, which would empty the file again after a restart",
            sanitize(file)
        );
        return Err(ApiError::new(ErrorCode::Usage, message)
            .hint("write `>>` instead, and remove the file before the run"));
    }
    Ok(())
}

fn check_reuse(args: &RunArgs, captured: &CapturedCommands<'_>) -> Result<(), ApiError> {
    if args.job.reuse
        && let Some(name) = captured.workspace.task_variables.first()
    {
        let message = format!("the command uses `{name}`, which is not set with `--reuse`");
        return Err(ApiError::new(ErrorCode::Usage, message)
            .hint("pass the value as an item, or leave out `--reuse`"));
    }
    let directory = captured.workspace.shared_directories.first();
    let obstacle = match directory {
        _ if !args.job.reuse => return Ok(()),
        _ if args.network => "what commands do with `--network`".to_owned(),
        _ if args.on_all => "the machines that `--on-all` examines".to_owned(),
        Some(directory) => format!("the shared directory `{}`", directory.display()),
        None => return Ok(()),
    };
    let message = format!("`--reuse` cannot detect changes in {obstacle}");
    Err(ApiError::new(ErrorCode::Usage, message)
        .hint("leave out `--reuse`; `swarm retry JOB --failed` reruns only what has failed"))
}

/// Returns the targets of `--on-all`, and reports the nodes that cannot run the command.
fn machines_that_run_commands(
    args: &RunArgs,
    target: &RunTarget,
) -> Result<Vec<RunOnAllTarget>, ApiError> {
    let obstacle_of = |node: &NodeListEntry| {
        if node.slots == 0 {
            return Some("has `--slots 0`".to_owned());
        }
        let limitation = node.command_limitation.as_ref()?;
        let is_able = match limitation.runs {
            RunnableCommands::Untraced => args.no_trace,
            RunnableCommands::None | RunnableCommands::InPlace => false,
        };
        (!is_able).then(|| limitation.summary())
    };
    let mut workers = Vec::new();
    for node in &target.nodes {
        match obstacle_of(node) {
            Some(obstacle) => {
                let (name, obstacle) = (sanitize(&node.name), sanitize(&obstacle));
                stderr_line!("warning: skipping the node {name}, which {obstacle}");
            }
            None => workers.push(node.clone()),
        }
    }
    if workers.is_empty() {
        let message = "no node can run the command";
        return Err(ApiError::new(ErrorCode::NeverRunnable, message)
            .hint("run `swarm nodes` to check the nodes"));
    }
    RunOnAllTarget::all_alive(&workers)
}

/// Returns the text that stands for commands in messages: their items.
fn label(commands: &[ExpandedCommand]) -> String {
    let items = commands.iter().flat_map(|command| &command.items);
    abbreviate(items.map(|item| item.to_string_lossy()), LABEL_BYTES_MAX)
}

/// Joins words with spaces, and replaces what exceeds `bytes_max` with an ellipsis.
fn abbreviate(words: impl Iterator<Item = impl AsRef<str>>, bytes_max: usize) -> String {
    let mut text = String::new();
    for word in words {
        if !text.is_empty() {
            text.push(' ');
        }
        text.push_str(word.as_ref());
        if text.len() > bytes_max {
            let end = (0..=bytes_max).rfind(|end| text.is_char_boundary(*end));
            text.truncate(end.unwrap_or(0));
            text.push('…');
            break;
        }
    }
    text
}

/// A job of commands that is ready to be submitted.
pub(super) struct PreparedCommandJob {
    pub(super) plan: JobReadyToSign,
    pub(super) workspace: Arc<WorkspaceJob>,
    pub(super) environment: BuiltEnvironment,
    /// The files with the blocks of `--pipe`.
    pub(super) blocks: Vec<PathBuf>,
}

impl PreparedCommandJob {
    /// Frees the space of the blocks, once the node has them.
    pub(super) fn remove_blocks(&self) {
        for path in &self.blocks {
            let _removed_with_their_directory = std::fs::remove_file(path);
        }
    }
}
