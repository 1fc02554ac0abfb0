//! Parses the command line, and explains the options of GNU parallel that `swarm run` lacks.

use std::ffi::{OsStr, OsString};

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{CommandFactory as _, Parser as _};
use swarm_api::{ApiError, ErrorCode};

use crate::help::{command_with_short_help, full_help};
use crate::parser::Cli;

/// Parses the arguments of the process. Exits on `--help` and on the usage errors that clap
/// reports.
pub(crate) fn parse_command_line(argv: &[OsString]) -> Result<Cli, ApiError> {
    // clap's `help` command takes no options.
    if matches!(argv, [_, help, all] if (help == "help" || help == "--help") && all == "--all") {
        let mut printer = Cli::command().override_help(full_help());
        if let Err(request) = printer.try_get_matches_from_mut(["swarm", "--help"]) {
            request.exit();
        }
    }
    Cli::try_parse_from(argv).map_err(|error| {
        unknown_option_error(&error, argv).unwrap_or_else(|| with_grouped_help(error, argv).exit())
    })
}

/// Parses the arguments again if they ask for help, because building the groups takes time.
fn with_grouped_help(error: clap::Error, argv: &[OsString]) -> clap::Error {
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            command_with_short_help()
                .try_get_matches_from(argv)
                .err()
                .unwrap_or(error)
        }
        _ => error,
    }
}

/// Returns the error for an option of GNU parallel that `swarm run`
/// lacks, if that is what clap rejected.
fn unknown_option_error(error: &clap::Error, argv: &[OsString]) -> Option<ApiError> {
    let (ErrorKind::UnknownArgument, Some(ContextValue::String(option))) =
        (error.kind(), error.get(ContextKind::InvalidArg))
    else {
        return None;
    };
    let matches = Cli::command()
        .ignore_errors(true)
        .try_get_matches_from(argv);
    let matches = matches.ok()?;
    let command = matches.subcommand_name()?;
    if command != "run" {
        return None;
    }
    let unsupported = swarm_parallel::unsupported_option(OsStr::new(option))?;
    let error = ApiError::new(ErrorCode::Usage, unsupported.to_string());
    Some(error.hint(unsupported.hint().unwrap_or_default()))
}
