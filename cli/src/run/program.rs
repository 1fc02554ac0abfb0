//! Interprets the first word of `swarm run`: adds the interpreter of a script, and refuses a job file
//! or a WebAssembly module.

use std::env;
use std::ffi::OsString;
use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use swarm_api::display::{sanitize, shell_word};
use swarm_api::{ApiError, ErrorCode};
use swarm_client::cache::cache_directory;
use swarm_client::library_error;
use swarm_environment::script_interpreter;

use super::software::SubmitterShell;
use crate::args::RunArgs;
use crate::terminal;

/// The argument that introduces a list of items.
pub(super) const ITEMS_SEPARATOR: &str = ":::";
/// The interpreter of a Python script without metadata.
const PYTHON: &str = "python3";

/// Returns the words of the command, after an interpreter if the first is a Python or Lua script
/// that the shell could not start.
pub(super) fn with_interpreter(
    args: &RunArgs,
    shell: &SubmitterShell,
) -> Result<Vec<OsString>, ApiError> {
    let mut words = args.words.clone();
    let first = words.first().and_then(|word| word.to_str());
    let script = first.unwrap_or_default().to_owned();
    match script_language(Path::new(&script)) {
        None => {}
        Some(_) if is_executable_script(Path::new(&script)) => {
            let is_found = script.contains('/') || is_on_search_path(&script);
            let prefix = if is_found { "" } else { "./" };
            words[0] = format!("{prefix}{script}").into();
        }
        // An image has its own Python and packages.
        Some("python") if args.image.is_some() => words.insert(0, PYTHON.into()),
        Some("python") => words.insert(0, python_for(&script, args, shell)?.into()),
        Some(interpreter) => words.insert(0, interpreter.into()),
    }
    Ok(words)
}

/// Returns the word for a Python that meets the script's PEP 723 metadata. Installs the script's
/// dependencies, unless they are cached or this is a dry run.
fn python_for(script: &str, args: &RunArgs, shell: &SubmitterShell) -> Result<String, ApiError> {
    let may_install = !args.parallel.dry_run;
    let on_start = |message: &str| terminal::frontend().progress(sanitize(message));
    let python = script_interpreter(
        script.as_ref(),
        &shell.user_shell,
        may_install,
        cache_directory(&*terminal::frontend())?,
        &on_start,
    )
    .map_err(|error| library_error(ErrorCode::Invalid, &error, error.hint()))?;
    Ok(python.map_or_else(|| PYTHON.into(), |it| shell_word(&it.to_string_lossy())))
}

/// Returns the language of a script that runs without a `#!` line.
fn script_language(path: &Path) -> Option<&'static str> {
    match path.extension()?.to_str()? {
        _ if !path.is_file() => None,
        "py" => Some("python"),
        "lua" => Some("lua"),
        _ => None,
    }
}

/// Refuses a job file or a WebAssembly module in place of a command.
pub(super) fn reject_non_commands(args: &RunArgs) -> Result<(), ApiError> {
    let Some(path) = args.words.first().map(Path::new) else {
        return Ok(());
    };
    let word = path.to_string_lossy();
    let is_shell_code = word.contains(|c: char| c.is_whitespace() || "={$<>|;&".contains(c));
    let (kind, command) = match path.extension().and_then(|it| it.to_str()) {
        Some("toml") if path.is_file() => ("a job file", "submit"),
        Some("wasm") if path.is_file() || !is_shell_code => ("a WebAssembly module", "module run"),
        _ => return Ok(()),
    };
    let message = format!("`{word}` is {kind}, not a command");
    let hint = format!("run `swarm {command} {}` instead", shell_word(&word));
    Err(ApiError::new(ErrorCode::Invalid, message).hint(hint))
}

fn is_on_search_path(name: &str) -> bool {
    let path = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&path).any(|directory| directory.join(name).is_file())
}

/// Whether a file is executable and starts with a shebang.
fn is_executable_script(path: &Path) -> bool {
    let mut magic = [0; 2];
    let read = File::open(path).and_then(|mut file| file.read_exact(&mut magic));
    let is_executable = path
        .metadata()
        .is_ok_and(|metadata| metadata.permissions().mode() & 0o111 != 0);
    read.is_ok() && magic == *b"#!" && is_executable
}
