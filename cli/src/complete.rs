//! Shell completions (`swarm completions`) and man pages (`swarm man`).

use std::ffi::OsStr;
use std::time::Duration;

use clap::CommandFactory;
use clap_complete::env::{CompleteEnv, Shells};
use clap_complete::{ArgValueCompleter, CompletionCandidate};
use swarm_api::{ApiError, ErrorCode, RemoteNodeClient};
use swarm_jobfile::text::expand_tilde;

use super::args::{self, Cli, GlobalArgs};
use super::node::local_node_dir;
use super::output::print_bytes;

/// The environment variable that the completion script sets when it invokes this program.
const COMPLETION_VARIABLE: &str = "SWARM_COMPLETE";
/// Timeout for fetching job ids to complete. Short, because the user's shell is blocked meanwhile.
const JOB_IDS_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of job ids offered as completions.
const CANDIDATES_MAX: usize = 100;

/// If a shell invoked this process for completions, prints them and exits. Otherwise returns
/// immediately.
pub(super) fn handle_completion_request() {
    CompleteEnv::with_factory(Cli::command)
        .var(COMPLETION_VARIABLE)
        .complete();
}

/// Runs `swarm completions`.
pub(super) fn completions(args: &args::CompletionsArgs) -> Result<(), ApiError> {
    let name = args.shell.to_string();
    let shells = Shells::builtins();
    let shell = shells
        .completer(&name)
        .ok_or_else(|| ApiError::new(ErrorCode::Bug, format!("unsupported shell `{name}`")))?;
    let mut script = Vec::new();
    let written =
        shell.write_registration(COMPLETION_VARIABLE, "swarm", "swarm", "swarm", &mut script);
    written.map_err(|error| {
        ApiError::with_cause(
            ErrorCode::Bug,
            "cannot generate the completion script",
            &error,
        )
    })?;
    print_bytes(&script)
}

/// Returns a completer for job ids, which it fetches from the node.
pub(super) fn complete_jobs() -> ArgValueCompleter {
    ArgValueCompleter::new(|prefix: &OsStr| {
        let prefix = prefix.to_string_lossy().into_owned();
        let mut ids = fetch_job_ids().unwrap_or_default();
        ids.push("@last".to_owned());
        let matching = ids.into_iter().filter(|id| id.starts_with(&prefix));
        matching
            .take(CANDIDATES_MAX)
            .map(CompletionCandidate::new)
            .collect()
    })
}

/// Fetches the ids of all jobs from the node, or returns `None` on an error or timeout.
fn fetch_job_ids() -> Option<Vec<String>> {
    let node = std::env::var_os("SWARM_NODE").map(|dir| expand_tilde(dir.into()));
    let global = GlobalArgs {
        node,
        ..GlobalArgs::default()
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .ok()?;
    runtime.block_on(async {
        // Completion must not ask for a password.
        let client = RemoteNodeClient::new(&local_node_dir(&global).ok()?);
        let jobs = tokio::time::timeout(JOB_IDS_TIMEOUT, client.jobs())
            .await
            .ok()?
            .ok()?;
        Some(jobs.items.into_iter().map(|job| job.id).collect())
    })
}

/// Runs `swarm man`.
pub(super) fn man(args: &args::ManPageArgs) -> Result<(), ApiError> {
    let Some(dir) = &args.dir else {
        let mut page = Vec::new();
        let written = clap_mangen::Man::new(Cli::command()).render(&mut page);
        written.map_err(|error| {
            ApiError::with_cause(ErrorCode::Bug, "cannot render the man page", &error)
        })?;
        return print_bytes(&page);
    };
    let written =
        std::fs::create_dir_all(dir).and_then(|()| clap_mangen::generate_to(Cli::command(), dir));
    written.map_err(|error| {
        let what = format!("cannot write man pages to `{}`", dir.display());
        ApiError::with_cause(ErrorCode::Failed, &what, &error)
            .hint("pass a writable directory to `swarm man`")
    })
}
