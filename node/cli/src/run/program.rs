//! Decides whether the first word of `swarm run` names a WebAssembly program or starts a command,
//! and checks which options apply to each.
//!
//! Invariant: the result depends only on the word, on `--wasm` and on the user's machine, never on
//! which runtimes or modules the swarm has.

use std::env;
use std::ffi::OsString;
use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use swarm_api::display::sanitize;
use swarm_api::{ApiError, ErrorCode};
use swarm_environment::script_interpreter;
use swarm_jobfile::{ModuleReference, runtime_for_script};

use super::software::SubmitterShell;
use crate::args::RunArgs;
use crate::cache::cache_directory;
use crate::delivery::shell_word;
use crate::output::library_error;

/// The argument that introduces a list of items.
pub(super) const ITEMS_SEPARATOR: &str = ":::";
/// The interpreter of a Python script without metadata.
const PYTHON: &str = "python3";

/// A program that runs in the WebAssembly sandbox.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum WasmProgram {
    /// A module: a file, `blake3:HEX` or a published name.
    Module(String),
    /// A script for a runtime of `swarm runtime add`. Chosen only by `--wasm`.
    Script(String),
}

impl WasmProgram {
    /// Returns the program that the first word names, or `None` if it starts a command.
    pub(super) fn resolve(args: &RunArgs) -> Option<Self> {
        let word = args.words.first()?.to_string_lossy().into_owned();
        match runtime_for_script(&word) {
            Some(_) => args.wasm.then_some(Self::Script(word)),
            None => (args.wasm || is_module(&word)).then_some(Self::Module(word)),
        }
    }

    /// The program as the user named it.
    pub(super) fn name(&self) -> &str {
        match self {
            Self::Module(name) | Self::Script(name) => name,
        }
    }
}

/// Returns the words of the command, after an interpreter if the first is a Python or Lua script
/// that the shell could not start.
pub(super) fn with_interpreter(
    args: &RunArgs,
    shell: &SubmitterShell,
) -> Result<Vec<OsString>, ApiError> {
    let mut words = args.words.clone();
    let first = words.first().and_then(|word| word.to_str());
    let script = first.unwrap_or_default().to_owned();
    match runtime_for_script(&script).filter(|_| Path::new(&script).is_file()) {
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
    let on_start = |message: &str| stderr_line!("{}", sanitize(message));
    let python = script_interpreter(
        script.as_ref(),
        &shell.user_shell(),
        may_install,
        cache_directory()?,
        &on_start,
    )
    .map_err(|error| library_error(ErrorCode::Invalid, &error, error.hint()))?;
    Ok(python.map_or_else(|| PYTHON.into(), |it| shell_word(&it.to_string_lossy())))
}

/// Refuses the options that do not apply to a WebAssembly program.
pub(super) fn check_wasm_options(args: &RunArgs) -> Result<(), ApiError> {
    let command_options = [
        ("--checkpoint", args.checkpoint.is_some()),
        ("--conda", args.conda.is_some()),
        ("--detach", args.detach),
        ("--env", !args.env.is_empty()),
        ("--fetch", args.fetch),
        ("--gpus", args.gpus.is_some()),
        ("--image", args.image.is_some()),
        ("--network", args.network),
        ("--no-fetch", args.no_fetch),
        ("--offline", args.offline),
        ("--on-all", args.on_all),
        ("--secret", !args.secrets.is_empty()),
        ("--ship", args.ship.is_some()),
        ("--with", !args.with.is_empty()),
    ];
    if let Some(option) = first_used(command_options).or(args.parallel.first_used_option()) {
        let message = format!("`{option}` applies only to commands, not to WebAssembly programs");
        return Err(ApiError::new(ErrorCode::Usage, message).hint(
            "remove the option; to pass it to the program, put it after the program's name and `--`",
        ));
    }
    if args.words.iter().any(|word| word == ITEMS_SEPARATOR) {
        let message = "`:::` is not supported for WebAssembly programs; they get items from --range or --each-line";
        return Err(ApiError::new(ErrorCode::Usage, message)
            .hint("read the items from a file, as in `swarm run echo.wasm --each-line items.txt -- '{{ item }}'`"));
    }
    if !args.exclude.is_empty() && args.includes.is_empty() {
        let message = "`--exclude` requires `--include` for a WebAssembly program";
        return Err(ApiError::new(ErrorCode::Usage, message)
            .hint("name the directory to send with `--include DIR`"));
    }
    Ok(())
}

/// Refuses the options that do not apply to commands, and a job file in place of a command.
pub(super) fn check_command_options(args: &RunArgs) -> Result<(), ApiError> {
    let module_options = [
        (
            (
                "--out",
                "remove it: every file that a command writes is delivered",
            ),
            !args.outputs.is_empty(),
        ),
        (
            (
                "--range",
                "pipe the numbers in, as in `seq 0 99 | swarm run echo {}`",
            ),
            args.range.is_some(),
        ),
        (
            ("--each-line", "read the items from a file with `-a FILE`"),
            args.each_line.is_some(),
        ),
        (
            (
                "--wasm",
                "name a module or a script, as in `swarm run --wasm sum.py`",
            ),
            args.wasm,
        ),
    ];
    if let Some((option, remedy)) = first_used(module_options) {
        let message = format!("`{option}` applies only to WebAssembly programs");
        return Err(ApiError::new(ErrorCode::Usage, message).hint(remedy));
    }
    let is_job_file =
        |path: &&Path| path.extension().is_some_and(|it| it == "toml") && path.is_file();
    if let Some(path) = args.words.first().map(Path::new).filter(is_job_file) {
        let path = path.display();
        let message = format!("`{path}` is a job file, not a command");
        return Err(ApiError::new(ErrorCode::Invalid, message)
            .hint(format!("run `swarm submit {path}` instead")));
    }
    Ok(())
}

/// Returns the first option that is marked as used.
pub(super) fn first_used<T>(options: impl IntoIterator<Item = (T, bool)>) -> Option<T> {
    let mut options = options.into_iter();
    options.find_map(|(option, is_used)| is_used.then_some(option))
}

/// Whether a word names a module: a `.wasm` file, a hash, or a published name such as
/// `sh.example.loudify` that is not also the name of a file or an installed program.
fn is_module(word: &str) -> bool {
    if word.ends_with(".wasm") {
        let is_shell_code = word.contains(|c: char| c.is_whitespace() || "={$<>|;&".contains(c));
        return !is_shell_code || Path::new(word).is_file();
    }
    let looks_published = word.contains('@') || word.matches('.').count() > 1;
    let is_published = looks_published
        && word.parse::<ModuleReference>().is_ok()
        && !Path::new(word).exists()
        && !is_on_search_path(word);
    is_published || word.starts_with("blake3:")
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
