//! The commands of one job of `swarm run`, and the workspace that they need.
//!
//! `swarm-workspace` decides which files and variables are sent. This module supplies it with what it
//! needs from the process and the swarm.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use swarm_api::display::{format_bytes, pluralize};
use swarm_api::{ApiError, ErrorCode, format_error_chain};
use swarm_client::delivery::{ProjectRecord, resolve_without};
use swarm_client::environment::is_in_installation;
use swarm_client::frontend::{ANNOUNCED_BYTES_MIN, TransferProgress};
use swarm_client::{capture_error, library_error};
use swarm_parallel::ExpandedCommand;
use swarm_workspace::capture::{
    CaptureProgress, CaptureRequest, CapturedEnvironment, CapturedWorkspace, CommandToCapture,
    EnvironmentRequest, PartCapture, SoftwareSource, capture, capture_in_place,
};

use super::command_list::CommandList;
use super::software::SubmitterShell;
use super::target::RunTarget;
use super::url_items::UrlItems;
use crate::args::RunArgs;
use crate::terminal;

/// Command lines with everything that is sent for them.
pub(super) struct CapturedCommands<'a> {
    pub(super) commands: CommandList,
    pub(super) shell: &'a SubmitterShell,
    pub(super) environment: CapturedEnvironment,
    pub(super) workspace: CapturedWorkspace,
}

impl<'a> CapturedCommands<'a> {
    /// Captures the environment and the files, and prints the warnings about them. `parts` is set if the
    /// run has other jobs.
    pub(super) fn capture(
        args: &RunArgs,
        target: &RunTarget,
        shell: &'a SubmitterShell,
        commands: CommandList,
        url_items: &mut UrlItems,
        parts: Option<&mut PartCapture>,
    ) -> Result<Self, ApiError> {
        let working_directory = &shell.working_directory;
        let environment = capture_environment(args, shell)?;
        // This is how many people check that a new swarm works.
        if environment.host.name.is_some() && commands.program_name(args) == "hostname" {
            warn(
                "tasks have this machine's host name wherever they run; `$SWARM_NODE_NAME` names the node",
            );
        }
        let to_capture = |command: &ExpandedCommand| CommandToCapture {
            sequence: command.sequence,
            line: command.line.clone(),
            masked_line: command.masked_line.clone(),
            items: command.items.clone(),
            stdin: command.stdin.clone(),
            values: Vec::new(),
        };
        let tasks = commands.tasks();
        let tasks = Vec::from_iter(tasks.map(|task| task.iter().map(to_capture).collect()));
        if args.in_place {
            let workspace = capture_in_place(working_directory, &environment, &tasks)
                .map_err(|error| ApiError::new(ErrorCode::Invalid, format_error_chain(&error)))?;
            print_warnings(args, &workspace);
            return Ok(Self {
                commands,
                shell,
                environment,
                workspace,
            });
        }
        let mut excludes = args.exclude.clone();
        excludes.extend(node_dir_pattern(&target.node_dir, working_directory));
        // A command continues from the state that a local run has left, as it would locally.
        let checkpoint = args.checkpoint.iter().map(PathBuf::from);
        let state = checkpoint
            .filter(|path| path.file_name().is_some() && working_directory.join(path).exists());
        let includes = Vec::from_iter(args.includes.iter().cloned().chain(state));
        let is_installed = |program: &Path| is_in_installation(program, &shell.user_shell);
        let record = ProjectRecord::open(working_directory, &commands.needs_key())?;
        let adjustments = record.adjustments(&resolve_without(working_directory, &args.without)?);
        let progress_bar = OnceCell::new();
        let request = CaptureRequest {
            working_directory,
            environment: &environment,
            tasks,
            includes: &includes,
            excludes: &excludes,
            shared_directories: &target.shared_directories(),
            software: match args.image {
                Some(_) => SoftwareSource::Image,
                None => SoftwareSource::Submitter {
                    is_in_installation: &is_installed,
                },
            },
            adjustments: &adjustments,
            on_progress: &|progress| show_progress(&progress_bar, progress),
        };
        let captured = match parts {
            Some(parts) => parts.capture(&request),
            None => capture(request),
        };
        drop(progress_bar);
        let mut workspace = captured.map_err(|error| capture_error(&error))?;
        print_warnings(args, &workspace);
        url_items.add_downloads(args, &commands, &mut workspace)?;
        Ok(Self {
            commands,
            shell,
            environment,
            workspace,
        })
    }
}

fn capture_environment(
    args: &RunArgs,
    shell: &SubmitterShell,
) -> Result<CapturedEnvironment, ApiError> {
    // The node sets a secret, so this shell's variable of the same name is neither sent nor missed.
    let mut variables = shell.variables.clone();
    variables.retain(|(name, _)| !args.secrets.iter().any(|secret| name == secret.as_str()));
    CapturedEnvironment::capture(EnvironmentRequest {
        variables,
        explicit: &args.env,
        // With `--on-all`, it would be taken for the name of each machine. With a network, a task
        // may use it to connect to this machine.
        sends_host_name: !(args.network || args.on_all),
        working_directory: &shell.working_directory,
    })
    .map_err(|error| library_error(ErrorCode::Usage, &error, error.hint()))
}

/// Returns the pattern that excludes the node's data directory, if it is inside the working
/// directory. It holds the node's private key, and its files change all the time.
pub(crate) fn node_dir_pattern(node_dir: &Path, working_directory: &Path) -> Option<String> {
    let node_dir = node_dir.canonicalize().ok()?;
    let relative = node_dir.strip_prefix(working_directory).ok()?.to_str()?;
    (!relative.is_empty()).then(|| format!("/{}", glob::Pattern::escape(relative)))
}

fn show_progress(bar: &OnceCell<Box<dyn TransferProgress>>, progress: CaptureProgress) {
    match progress {
        CaptureProgress::Planned { files, bytes } if bytes > ANNOUNCED_BYTES_MIN => {
            let files = pluralize(files, "file");
            terminal::frontend().progress(format!("sending {files} of {}", format_bytes(bytes)));
            let bar = bar.get_or_init(|| terminal::frontend().start_transfer(1, bytes));
            bar.describe("reading files");
        }
        CaptureProgress::Planned { .. } => {}
        CaptureProgress::Hashed { bytes } => bar.get().into_iter().for_each(|it| it.advance(bytes)),
    }
}

/// Prints a warning, unless an earlier part of the run has caused the same.
pub(super) fn warn(warning: &str) {
    static PRINTED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    if PRINTED.lock().insert(warning.to_owned()) {
        stderr_line!("warning: {warning}");
    }
}

/// Prints the warnings of a capture, and one if `nproc` would obey the default of `OMP_NUM_THREADS`.
fn print_warnings(args: &RunArgs, workspace: &CapturedWorkspace) {
    workspace.warnings.iter().for_each(|it| warn(it));
    let has_thread_count = args.job.cpus.is_some() || std::env::var_os("OMP_NUM_THREADS").is_some();
    if !has_thread_count && workspace.programs.iter().any(|(name, _)| name == "nproc") {
        warn("`nproc` prints 1 in a task; `--cpus N` gives each more CPUs");
    }
}
