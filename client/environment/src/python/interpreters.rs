//! Finds an installed Python of a required version.
//!
//! The order of preference is `python3` on `PATH`, then `python3.N` on `PATH`, then the
//! installations of uv and of version managers. Within a directory, newer versions come first.
//!
//! Invariant: no Python in the working directory runs, unless the user has activated it.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, iter};

use super::specifier::VersionSpecifiers;
use crate::UserShell;
use crate::prefix::resolve_shim;
use crate::prefix::tool::{find_tool, run_tool};

/// Prints the version, and the executable behind any shim.
const PROBE: &str = "import sys; print('%d.%d.%d' % sys.version_info[:3]); print(sys.executable)";

#[derive(Debug)]
pub(super) struct PythonInterpreter {
    pub(super) executable: PathBuf,
    version: [u32; 3],
}

/// The most preferred interpreter that matches, or else the versions that were found.
pub(super) fn find(
    specifiers: &VersionSpecifiers,
    shell: &UserShell,
) -> Result<PythonInterpreter, Vec<String>> {
    let search_path = &shell.tool_search_path();
    let default = find_tool("python3", search_path).into_iter();
    let others = iter::once_with(|| other_candidates(search_path)).flatten();
    let mut found = BTreeSet::new();
    for candidate in default.chain(others) {
        match probe(&candidate, shell) {
            Some(python) if specifiers.matches(python.version) => return Ok(python),
            python => found.extend(python.map(|it| it.version)),
        }
    }
    let format = |[major, minor, patch]: [u32; 3]| format!("{major}.{minor}.{patch}");
    Err(found.into_iter().map(format).collect())
}

fn other_candidates(search_path: &OsStr) -> Vec<PathBuf> {
    // Shims are slow and work only for the selected versions, so their installations are used.
    let (shims, directories): (Vec<_>, Vec<_>) =
        env::split_paths(search_path).partition(|it| it.ends_with("shims"));
    let on_path = directories.iter().flat_map(|it| newest_first(it));
    let on_path = on_path.filter(|it| is_versioned_python(it));

    let variable = |name| env::var_os(name).map(PathBuf::from);
    let in_home = |path| env::home_dir().map(|home| home.join(path));
    let data_directory = variable("XDG_DATA_HOME").or_else(|| in_home(".local/share"));
    let uv = variable("UV_PYTHON_INSTALL_DIR").or(data_directory.map(|it| it.join("uv/python")));
    let pyenv = variable("PYENV_ROOT").or_else(|| in_home(".pyenv"));
    let managers = shims.iter().filter_map(|it| it.parent());
    let managers: BTreeSet<&Path> = managers.chain(pyenv.as_deref()).collect();
    let stores = managers
        .into_iter()
        .flat_map(|root| [root.join("versions"), root.join("installs/python")]);
    let installations = uv
        .into_iter()
        .chain(stores)
        .flat_map(|it| newest_first(&it));
    let installed = installations.map(|it| it.join("bin/python3"));
    on_path.chain(installed).collect()
}

fn is_versioned_python(path: &Path) -> bool {
    let name = path.file_name().and_then(OsStr::to_str);
    let minor = name.and_then(|it| it.strip_prefix("python3."));
    minor.is_some_and(|it| it.parse::<u32>().is_ok())
}

/// The entries of a directory, in descending order of the numbers in their names.
fn newest_first(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    paths.sort_by_cached_key(|path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let numbers = name.split(|it: char| !it.is_ascii_digit());
        let numbers: Vec<u32> = numbers.filter_map(|it| it.parse().ok()).collect();
        (Reverse(numbers), path.clone())
    });
    paths
}

/// Whether a shim has chosen one of its manager's installations, or a program in `PATH`. A cloned
/// repository can extend beyond the working directory.
fn is_installed_version(program: &Path, shim: &Path, shell: &UserShell) -> bool {
    let manager_root = shim.ancestors().nth(2);
    let is_managed = manager_root.is_some_and(|it| program.starts_with(it))
        && !program.iter().any(|it| it == "..");
    is_managed
        || program
            .parent()
            .is_some_and(|it| shell.is_tool_directory(it))
}

/// `None` if the program is not a working Python, or must not run.
fn probe(program: &Path, shell: &UserShell) -> Option<PythonInterpreter> {
    // A project's `.tool-versions` can make a shim run one of the project's files.
    let real = resolve_shim(program, shell).ok()?;
    if real
        .as_ref()
        .is_some_and(|it| !is_installed_version(it, program, shell))
    {
        return None;
    }
    let program = Some(real.as_deref().unwrap_or(program)).filter(|it| shell.may_run(it))?;
    let search_path = shell.tool_search_path();
    let mut command = Command::new(program);
    // Without `-I`, modules that Python imports as it starts could come from the working directory.
    command.args(["-I", "-S", "-c", PROBE]).current_dir("/");
    let output = String::from_utf8(run_tool(command.env("PATH", search_path)).ok()?).ok()?;
    let (version, executable) = output.trim_end().split_once('\n')?;
    let numbers = version.split('.').map(|it| it.parse().ok());
    Some(PythonInterpreter {
        executable: executable.into(),
        version: numbers.collect::<Option<Vec<u32>>>()?.try_into().ok()?,
    })
}
