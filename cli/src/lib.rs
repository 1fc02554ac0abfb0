//! The `swarm` command: argument parsing, output and exit codes.
//!
//! Invariants:
//! - Data goes to standard output, and messages go to standard error.
//! - Every failure is reported by `print_error` and exits with the code of its [`ErrorCode`].
//! - Commands talk to a node only through [`SwarmClient`].
//!
//! See also: `swarm-api` defines a node's responses; `swarm-jobfile` parses job files.

#[macro_use]
mod stdio;

mod admission;
mod allocator;
mod args;
mod attach;
mod background;
mod blob;
mod bridge;
mod complete;
mod config;
mod doctor;
mod events;
mod excluded_nodes;
mod exit;
mod explain;
mod get;
mod help;
mod hints;
mod hosts;
mod interrupts;
mod invitation_flag;
mod job_completion;
mod job_options;
mod jobs;
mod label;
mod logging;
mod logs;
mod module_arguments;
mod module_check;
mod module_run;
mod modules;
mod node;
mod output;
mod pack;
mod parser;
mod pause;
mod plan;
mod progress;
mod restart;
mod retry;
mod run;
mod schemas;
mod secrets;
mod service;
mod start;
mod stdin;
mod stop;
mod storage;
mod submit;
mod table;
mod terminal;
mod terminal_filter;
mod token;
mod ui;
mod undo;
mod value_parsers;
mod verify;
mod wait;
mod workspace_helper;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::panic::AssertUnwindSafe;
use std::path::Path;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use schemars::JsonSchema;
use serde::Serialize;
use swarm_api::{ApiError, ErrorCode};
use swarm_client::SwarmClient;
use swarm_executor::WORKER_DIRECTORY;
use swarm_protocol::workspace::NESTED_CLIENT_MARKER;

use self::args::{GlobalArgs, LogFormat, ModuleSubcommand};
use self::exit::exit_process;
use self::node::{local_node_dir, node_dir};
use self::parser::{Cli, CliSubcommand};

/// Schema name for [`VersionInfo`].
const VERSION_SCHEMA: &str = "swarm.version/1";
/// Default cap on tokio worker threads, enough to saturate a fast network. Tasks run on separate
/// threads.
const WORKER_THREADS_MAX: usize = 8;

/// Runs the command given on the command line, then exits the process.
pub fn main() -> ! {
    swarm_daemon::run_wasm_host_if_requested();
    exit_process(match parse_and_run() {
        // Like a process that SIGPIPE kills.
        _ if stdio::is_stdout_closed() => stdio::BROKEN_PIPE_EXIT_CODE,
        Ok(()) => 0,
        Err(failure) => {
            print_error(&failure);
            failure.code.exit_code()
        }
    })
}

fn parse_and_run() -> Result<(), ApiError> {
    let cli = config::parse()?;
    reject_start_inside_task()?;
    if let CliSubcommand::Start(start) = &cli.command {
        if start.log_format == Some(LogFormat::Json) {
            stdio::use_json_on_stderr();
        }
        invitation_flag::hide_invitation(start);
        allocator::limit_retained_memory();
    }
    if matches!(
        cli.command,
        CliSubcommand::Submit(_)
            | CliSubcommand::Blob(_)
            | CliSubcommand::Module(ModuleSubcommand::Run(_))
    ) {
        reject_options_that_are_files()?;
    }
    hints::choose_syntax(cli.command.uses_job_file());
    let _log = logging::init(&cli);
    std::panic::set_hook(Box::new(|panic| report_panic(&panic.to_string())));
    // The panic hook has already printed the message, so only the exit code remains. Unwind safety
    // holds because no state is used after a panic.
    let result = std::panic::catch_unwind(AssertUnwindSafe(|| run(cli)));
    result.unwrap_or_else(|_| exit_process(ErrorCode::Bug.exit_code()))
}

/// Fails if an option is also the name of a file. It has probably come from a wildcard, and whoever
/// chose that name would choose what is sent.
fn reject_options_that_are_files() -> Result<(), ApiError> {
    let words = std::env::args_os().skip(1).take_while(|it| it != "--");
    let mut options = words.filter(|it| it.len() > 1 && it.as_encoded_bytes().starts_with(b"-"));
    match options.find(|it| std::fs::symlink_metadata(it).is_ok()) {
        None => Ok(()),
        Some(option) => {
            let option = swarm_api::display::sanitize(&option.to_string_lossy());
            let message = format!("`{option}` is an option, but also the name of a file");
            Err(ApiError::new(ErrorCode::Usage, message).hint("rename or remove that file"))
        }
    }
}

/// Raises the soft open-file limit to the hard limit, to allow for many connections, blobs and
/// tasks. The usual soft limit of 1024 exists only to protect programs that use `select`.
fn raise_open_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    // Some sandboxes deny this. The soft limit is enough for small swarms.
    let _ignored = setrlimit(
        Resource::Nofile,
        Rlimit {
            current: limit.maximum,
            ..limit
        },
    );
}

/// Prints a panic message on one line, followed by a backtrace if `RUST_BACKTRACE` is set.
fn report_panic(panic: &str) {
    let text: Vec<&str> = panic.lines().collect();
    stderr_line!("error: this is a bug in swarm: {}", text.join(" "));
    let trace = Backtrace::capture();
    if trace.status() == BacktraceStatus::Captured {
        stderr_line!("{trace}");
    }
}

/// Fails in the sandbox of a task, which has no node, and has the task's node fail it too, since a
/// script may ignore the exit code.
fn reject_start_inside_task() -> Result<(), ApiError> {
    let directory = Path::new(WORKER_DIRECTORY);
    // The first belongs to command lines, and the second to persistent workers.
    if !["stdin", "tasks"]
        .iter()
        .any(|it| directory.join(it).exists())
    {
        return Ok(());
    }
    let _seen_by_the_tracer = Path::new(NESTED_CLIENT_MARKER).exists();
    let error = ApiError::new(ErrorCode::Usage, "`swarm` cannot run inside a task");
    Err(error.hint("call `swarm run` only from the outermost script"))
}

fn run(cli: Cli) -> Result<(), ApiError> {
    let needs_threads = needs_threads(&cli.command);
    let mut runtime = match needs_threads {
        true => {
            raise_open_file_limit();
            multi_thread_builder()
        }
        // Commands that send requests sequentially are faster on a single thread.
        false => tokio::runtime::Builder::new_current_thread(),
    };
    let runtime = runtime.enable_all().build();
    let runtime = runtime.map_err(|error| {
        ApiError::with_cause(ErrorCode::Failed, "cannot start the async runtime", &error)
    })?;
    let may_block_on_stdin = !needs_threads
        || matches!(
            cli.command,
            CliSubcommand::Run(_) | CliSubcommand::Module(_)
        );
    let result = runtime.block_on(dispatch(cli));
    if may_block_on_stdin {
        runtime.shutdown_background(); // threads may be blocked on a read
    }
    result
}

/// Returns whether a command needs a multi-threaded runtime, because it runs a node or transfers
/// and hashes a lot of data.
const fn needs_threads(command: &CliSubcommand) -> bool {
    match command {
        CliSubcommand::Start(_)
        | CliSubcommand::Run(_)
        | CliSubcommand::Module(ModuleSubcommand::Run(_))
        | CliSubcommand::Get(_)
        | CliSubcommand::Blob(_) => true,
        CliSubcommand::Submit(args) => args.local,
        _ => false,
    }
}

fn multi_thread_builder() -> tokio::runtime::Builder {
    /// Idle blocking threads take turns, so with tokio's ten seconds a trickle of work keeps all
    /// threads of the largest burst alive. Each holds up to 300 KiB of stack and allocator cache.
    const BLOCKING_THREAD_KEEP_ALIVE: std::time::Duration = std::time::Duration::from_millis(200);

    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    runtime.thread_keep_alive(BLOCKING_THREAD_KEEP_ALIVE);
    // `TOKIO_WORKER_THREADS` takes precedence over the computed default.
    if std::env::var_os("TOKIO_WORKER_THREADS").is_none() {
        runtime.worker_threads(worker_threads());
    }
    runtime
}

/// Returns the number of tokio worker threads, which serve the network, the protocol state machine
/// and the API; compute tasks run on separate threads. With few CPUs, one thread is faster than
/// two, because a message then causes only one thread wakeup.
fn worker_threads() -> usize {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    (cores / 2).clamp(1, WORKER_THREADS_MAX)
}

async fn dispatch(Cli { command, global }: Cli) -> Result<(), ApiError> {
    match command {
        CliSubcommand::Start(args) => start::start(&global, args).await,
        CliSubcommand::Stop(args) => stop::stop(&local_client(&global)?, &args).await,
        CliSubcommand::Submit(args) => submit::submit(&global, &args).await,
        CliSubcommand::Run(args) => run::run(&global, &args).await,
        CliSubcommand::Validate(args) => submit::validate(&global, &args).await,
        CliSubcommand::Pack => pack::pack(&client(&global)?).await,
        CliSubcommand::WorkspaceHelper => workspace_helper::serve(&node_dir(&global)?).await,
        CliSubcommand::Version => version(&global),
        CliSubcommand::Plan(args) => plan::plan(&global, &args).await,
        CliSubcommand::Service(command) => service::service(&command),
        CliSubcommand::Doctor(start) => doctor::doctor(&global, start).await,
        CliSubcommand::Schema(args) => schemas::schema(&args),
        CliSubcommand::Completions(args) => complete::completions(&args),
        CliSubcommand::Man(args) => complete::man(&args),
        CliSubcommand::Events(args) => events::events(&client(&global)?, &global, &args).await,
        CliSubcommand::Explain(args) => explain::explain(&client(&global)?, &global, &args).await,
        CliSubcommand::Retry(args) => retry::retry(&client(&global)?, &global, &args).await,
        CliSubcommand::Verify(args) => verify::verify(&client(&global)?, &global, &args).await,
        CliSubcommand::Ls(args) => jobs::ls(&client(&global)?, &global, &args).await,
        CliSubcommand::Show(args) => jobs::show(&client(&global)?, &global, &args).await,
        CliSubcommand::Attach(args) => attach::attach(&client(&global)?, &args).await,
        CliSubcommand::Undo(args) => undo::undo(&args),
        CliSubcommand::Wait(args) => jobs::wait(&client(&global)?, &global, &args).await,
        CliSubcommand::Cancel(args) => jobs::cancel(&client(&global)?, &global, &args).await,
        CliSubcommand::Rm(args) => storage::rm(&client(&global)?, &global, &args).await,
        CliSubcommand::Prune(args) if args.trash => storage::prune_trash(&args).await,
        CliSubcommand::Prune(args) => storage::prune(&client(&global)?, &global, &args).await,
        CliSubcommand::Df(args) => storage::df(&client(&global)?, &global, &args).await,
        CliSubcommand::Status => jobs::status(&client(&global)?, &global).await,
        CliSubcommand::Ui(args) => ui::ui(&local_client(&global)?, &args).await,
        CliSubcommand::Token(command) => token::token(&client(&global)?, &global, &command).await,
        CliSubcommand::Nodes => jobs::nodes(&client(&global)?, &global).await,
        CliSubcommand::Drain(args) => jobs::drain(&client(&global)?, &global, &args).await,
        CliSubcommand::Pause(args) => pause::pause(&client(&global)?, &global, &args).await,
        CliSubcommand::Resume(args) => pause::resume(&client(&global)?, &global, &args).await,
        CliSubcommand::Label(args) => label::label(&client(&global)?, &global, &args).await,
        CliSubcommand::Invite(args) => admission::invite(&client(&global)?, &global, &args).await,
        CliSubcommand::Add(args) => hosts::add(&global, &args).await,
        CliSubcommand::Host(args) => hosts::serve(&args).await,
        CliSubcommand::Bridge(args) => bridge::bridge(&global, args.kind).await,
        CliSubcommand::Remove(args) if args.uninstall => {
            hosts::uninstall(&client(&global)?, &global, &args).await
        }
        CliSubcommand::Remove(args) => admission::remove(&client(&global)?, &global, &args).await,
        CliSubcommand::Close => admission::close(&client(&global)?, &global).await,
        CliSubcommand::Get(args) => get::get(&client(&global)?, &global, &args).await,
        CliSubcommand::Blob(args) => blob::blob(&client(&global)?, &global, &args).await,
        CliSubcommand::Module(command) => {
            modules::module(&client(&global)?, &global, &command).await
        }
        CliSubcommand::Logs(args) => logs::logs(&client(&global)?, &global, &args).await,
    }
}

fn client(global: &GlobalArgs) -> Result<SwarmClient, ApiError> {
    Ok(SwarmClient::new(&node_dir(global)?, terminal::frontend()))
}

fn local_client(global: &GlobalArgs) -> Result<SwarmClient, ApiError> {
    Ok(SwarmClient::new(
        &local_node_dir(global)?,
        terminal::frontend(),
    ))
}

/// The version of the `swarm` program.
#[derive(Debug, Serialize, JsonSchema)]
struct VersionInfo {
    version: &'static str,
}

fn version(global: &GlobalArgs) -> Result<(), ApiError> {
    let version = env!("CARGO_PKG_VERSION");
    output::print_object(
        global.output,
        VERSION_SCHEMA,
        &VersionInfo { version },
        version,
        || format!("swarm {version}\n"),
    )
}

/// Applies `work` to each argument. An error is printed immediately and does not stop the rest. The
/// last error determines the exit code.
async fn for_each_argument<T>(
    arguments: &[T],
    mut work: impl AsyncFnMut(&T) -> Result<(), ApiError>,
) -> Result<(), ApiError> {
    let mut result = Ok(());
    for argument in arguments {
        if let Err(failure) = work(argument).await {
            print_error(&failure);
            result = Err(ApiError::new(failure.code, ""));
            // The remaining arguments would fail the same way: the node is unreachable, or the user
            // pressed Ctrl-C.
            if matches!(failure.code, ErrorCode::Unreachable | ErrorCode::Detached)
                || stdio::is_stdout_closed()
            {
                break;
            }
        }
    }
    result
}

/// Prints an `error:` line, followed by a `hint:` line if there is a hint. An empty message means
/// that the error was already printed.
fn print_error(failure: &ApiError) {
    let hint = hints::render(failure.remedy.as_deref(), &failure.hint);
    let text = format!("{}{hint}", failure.message);
    match failure.code {
        _ if text.is_empty() || stdio::is_stdout_closed() => {}
        // The user asked for this with Ctrl-C, so it is not reported as an error.
        ErrorCode::Detached => stderr_line!("{text}"),
        _ => stderr_line!("error: {text}"),
    }
}
