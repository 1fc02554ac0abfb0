//! Shell completions (`swarm completions`) and man pages (`swarm man`).

use clap::CommandFactory;
use clap_complete::env::{CompleteEnv, Shells};
use swarm_api::{ApiError, ErrorCode};

use super::args::{self};
use super::output::print_bytes;
use crate::parser::Cli;

/// The environment variable that the completion script sets when it invokes this program.
const COMPLETION_VARIABLE: &str = "SWARM_COMPLETE";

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
