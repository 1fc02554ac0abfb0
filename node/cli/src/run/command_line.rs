//! Parses the command line, with the rules of `swarm run` that clap cannot express.
//!
//! Everything after the first word of a command belongs to the command, even `-v` and `--help`. The
//! name of a WebAssembly program may be followed by options.

use std::ffi::{OsStr, OsString};

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{CommandFactory as _, Parser as _};
use swarm_api::{ApiError, ErrorCode};

use super::program::WasmProgram;
use crate::args::{Cli, CliSubcommand};
use crate::help::command_with_groups;

/// The options without a value that may follow the name of a WebAssembly program. Any other word
/// starts the program's arguments.
const MODULE_FLAGS: [&str; 6] = ["--force", "--help", "--local", "--on-all", "--wasm", "-h"];
/// Like [`MODULE_FLAGS`], for options with a value.
const MODULE_OPTIONS: [&str; 16] = [
    "--config",
    "--each-line",
    "--exclude",
    "--in",
    "--include",
    "--jobs",
    "--memory",
    "--node",
    "--out",
    "--output",
    "--range",
    "--secret",
    "--stdin",
    "--timeout",
    "-j",
    "-o",
];

/// The options of development builds that have a new name: the command, the old and the new name.
const RENAMED_OPTIONS: [(&str, &str, &str); 2] = [
    ("run", "--in", "--include"),
    ("invite", "--helper", "--volunteer"),
];

/// Parses the arguments of the process. Exits on `--help` and on the usage errors that clap
/// reports.
pub(crate) fn parse_command_line(argv: &[OsString]) -> Result<Cli, ApiError> {
    let cli = parse_or_exit(argv)?;
    let CliSubcommand::Run(run) = &cli.command else {
        return Ok(cli);
    };
    let (before, words) = argv.split_at(argv.len().saturating_sub(run.words.len()));
    let is_escaped = before.last().is_some_and(|word| word == "--");
    match words.split_first() {
        Some((program, rest)) if !is_escaped && WasmProgram::resolve(run).is_some() => {
            let (options, arguments) = split_module_options(rest);
            let program = ["--".into(), program.clone()];
            parse_or_exit(&[before, options, &program, arguments].concat())
        }
        _ => Ok(cli),
    }
}

fn parse_or_exit(argv: &[OsString]) -> Result<Cli, ApiError> {
    Cli::try_parse_from(argv).map_err(|error| {
        unknown_option_error(&error, argv).unwrap_or_else(|| with_grouped_help(error, argv).exit())
    })
}

/// Parses the arguments again if they ask for help, because building the groups takes time.
fn with_grouped_help(error: clap::Error, argv: &[OsString]) -> clap::Error {
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            command_with_groups()
                .try_get_matches_from(argv)
                .err()
                .unwrap_or(error)
        }
        _ => error,
    }
}

/// Returns the error for an option that was renamed, or for one of GNU parallel that `swarm run`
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
    let mut renamed = RENAMED_OPTIONS.iter();
    if let Some((_, old, new)) = renamed.find(|(of, old, _)| *of == command && old == option) {
        let message = format!("the option `{old}` has been renamed");
        return Some(ApiError::new(ErrorCode::Usage, message).hint(format!("use `{new}`")));
    }
    if command != "run" {
        return None;
    }
    let unsupported = swarm_parallel::unsupported_option(OsStr::new(option))?;
    let error = ApiError::new(ErrorCode::Usage, unsupported.to_string());
    Some(error.hint(unsupported.hint().unwrap_or_default()))
}

/// Splits the words after the name of a WebAssembly program into options and the program's
/// arguments, without a `--` between them.
fn split_module_options(words: &[OsString]) -> (&[OsString], &[OsString]) {
    let mut end = 0;
    while let Some(len) = words.get(end).and_then(|word| option_len(word.to_str()?)) {
        end += len;
    }
    let (options, rest) = words.split_at(end.min(words.len()));
    (options, rest.strip_prefix(&["--".into()]).unwrap_or(rest))
}

/// Returns how many words the option that starts with `word` has, or `None` if it is no option.
fn option_len(word: &str) -> Option<usize> {
    if MODULE_OPTIONS.contains(&word) {
        return Some(2);
    }
    let has_attached_value = word
        .split_once('=')
        .is_some_and(|(name, _)| MODULE_OPTIONS.contains(&name));
    let is_job_count = word
        .strip_prefix("-j")
        .is_some_and(|count| count.parse::<u32>().is_ok());
    (has_attached_value || is_job_count || MODULE_FLAGS.contains(&word)).then_some(1)
}
