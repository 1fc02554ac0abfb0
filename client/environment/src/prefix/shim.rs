//! Shims: the programs that version managers put on `PATH`, which choose the real program at run
//! time. A node lacks the manager and its settings, so the choice is made on the submitter.
//!
//! Invariant: only a known manager runs, only for a shim in the user's `PATH`, and neither may be
//! in the working directory. Anything else is an ordinary file.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::Read as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::paths::name_of;
use super::tool::{ExternalToolError, find_tool, is_executable_file, run_tool};
use super::{PrefixError, UserShell};

/// How much of a file is read to recognize a shim script.
const SHIM_BYTES_MAX: u64 = 8 << 10;
/// The version managers that have a `which` command.
const MANAGER_NAMES: &str = "asdf exenv goenv jenv luaenv mise nodenv phpenv plenv pyenv rbenv \
    rustup scalaenv swiftenv volta";

/// Whether a program is a version manager's shim. This runs nothing.
pub fn is_shim(program: &Path, shell: &UserShell) -> bool {
    trusted_manager(&shell.working_directory.join(program), shell).is_some()
}

/// The program that `program` runs in the working directory, if it is a shim of pyenv, rbenv or one
/// of their clones, or of asdf, mise, rustup or Volta.
///
/// # Errors
///
/// Fails if the version manager names no program, typically because the selected version lacks it.
pub(crate) fn resolve_shim(
    program: &Path,
    shell: &UserShell,
) -> Result<Option<PathBuf>, PrefixError> {
    let working_directory = &shell.working_directory;
    let program = working_directory.join(program);
    let Some(mut manager) = trusted_manager(&program, shell) else {
        return Ok(None);
    };
    let shim_error = |source| PrefixError::Shim {
        shim: program.clone(),
        source,
    };
    manager.arg("which").arg(name_of(&program));
    let output = run_tool(manager.current_dir(working_directory)).map_err(shim_error)?;
    let resolved = Path::new(OsStr::from_bytes(output.trim_ascii()));
    if !resolved.is_file() {
        return Err(shim_error(ExternalToolError::unexpected(&manager, &output)));
    }
    Ok(Some(resolved.to_owned()))
}

fn trusted_manager(program: &Path, shell: &UserShell) -> Option<Command> {
    let mut manager =
        binary_shim_manager(program).or_else(|| script_shim_manager(program, shell))?;
    let executable = Path::new(manager.get_program());
    let is_trusted = is_executable_file(program)
        && shell.is_tool_directory(program.parent()?)
        && shell.is_outside_project(program)
        && MANAGER_NAMES.split(' ').any(|it| it == name_of(executable))
        && executable.is_absolute()
        && shell.is_outside_project(executable);
    manager.env("PATH", shell.tool_search_path());
    is_trusted.then_some(manager)
}

/// The manager of a shim that is a link to an executable, which looks at the name it was run by.
fn binary_shim_manager(program: &Path) -> Option<Command> {
    if matches!(name_of(program), "mise" | "rustup" | "volta") {
        return None;
    }
    let target = program.canonicalize().ok()?;
    let manager = match name_of(&target) {
        "mise" | "rustup" => target,
        "volta-shim" => target.with_file_name("volta"),
        // Older versions of rustup create hard links.
        _ => Some(target.with_file_name("rustup")).filter(|it| is_same_file(it, &target))?,
    };
    Some(Command::new(manager))
}

/// The manager of a script in a `shims` directory that ends in `exec MANAGER exec ...`.
fn script_shim_manager(program: &Path, shell: &UserShell) -> Option<Command> {
    program.parent().filter(|it| it.ends_with("shims"))?;
    let mut script = String::new();
    let mut file = File::open(program).ok()?.take(SHIM_BYTES_MAX);
    file.read_to_string(&mut script).ok()?;
    let (manager, _) = script
        .lines()
        .rev()
        .find_map(|line| line.strip_prefix("exec ")?.split_once(" exec "))?;

    let unquote = |text: &str| text.trim_matches(['"', '\'']).to_owned();
    let manager = unquote(manager);
    let mut command = match manager.contains('/') {
        true => Command::new(manager),
        false => Command::new(find_tool(&manager, &shell.tool_search_path())?),
    };
    let exports = script.lines().filter_map(|it| it.strip_prefix("export "));
    for (name, value) in exports.filter_map(|it| it.split_once('=')) {
        if name.ends_with("_ROOT") {
            command.env(name, unquote(value));
        }
    }
    Some(command)
}

fn is_same_file(a: &Path, b: &Path) -> bool {
    let identity = |path| fs::metadata(path).ok().map(|it| (it.dev(), it.ino()));
    identity(a).is_some_and(|it| Some(it) == identity(b))
}
