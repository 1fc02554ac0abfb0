//! The variables that activating a conda environment sets.
//!
//! Invariant: activation scripts see none of the user's variables except `HOME`, so the result can
//! be cached and cannot contain the user's secrets.

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, io};

use serde::Deserialize;
use serde::de::DeserializeOwned;
use swarm_protocol::Hash;

use super::CondaError;
use crate::prefix::tool::{ExternalToolError, create_private_directory, find_tool, run_tool};

/// Sources its arguments and prints the variables. Like conda, it ignores the scripts' exit codes.
const ACTIVATION_SCRIPT: &str = r#"for script do . "$script" >&2; done; /usr/bin/env -0"#;
/// Variables that describe the shell or the user rather than the environment.
const SHELL_VARIABLES: [&str; 6] = ["_", "HOME", "OLDPWD", "PATH", "PWD", "SHLVL"];
/// The value with which `conda env config vars unset` marks a variable.
const UNSET_VALUE: &str = "***unset***";

type Variables = BTreeMap<String, String>;

/// The file `conda-meta/state`, written by `conda env config vars`.
#[derive(Deserialize)]
struct CondaState {
    #[serde(default)]
    env_vars: Variables,
}

pub(super) fn variables(prefix: &Path, cache: &Path) -> Result<Vec<(String, String)>, CondaError> {
    let mut variables = declared_variables(prefix)?;
    let scripts = files_with_extension(&prefix.join("etc/conda/activate.d"), "sh")?;
    if scripts.is_empty() {
        return Ok(variables.into_iter().collect());
    }

    let key = cache_key(prefix, &variables, &scripts)?;
    let cache_file = cache.join(format!("activation-{}.json", key.to_hex()));
    // A partly written file is not valid JSON, and so is replaced.
    if let Ok(cached) = read_json(&cache_file) {
        return Ok(cached);
    }
    variables = run_scripts(prefix, &variables, &scripts).map_err(|source| {
        let prefix = prefix.to_owned();
        CondaError::Activate { prefix, source }
    })?;
    let variables: Vec<_> = variables.into_iter().collect();
    create_private_directory(cache)
        .and_then(|()| fs::write(&cache_file, serde_json::to_vec(&variables)?))
        .map_err(CondaError::caching(cache))?;
    Ok(variables)
}

/// The variables that are set before any script runs.
fn declared_variables(prefix: &Path) -> Result<Variables, CondaError> {
    let mut variables = Variables::new();
    for file in files_with_extension(&prefix.join("etc/conda/env_vars.d"), "json")? {
        variables.extend(read_json::<Variables>(&file)?);
    }
    let state = prefix.join("conda-meta/state");
    if state.exists() {
        variables.extend(read_json::<CondaState>(&state)?.env_vars);
    }
    variables.retain(|name, value| name != "PATH" && value != UNSET_VALUE);
    for name in ["CONDA_DEFAULT_ENV", "CONDA_PREFIX"] {
        variables.insert(name.to_owned(), prefix.to_string_lossy().into_owned());
    }
    Ok(variables)
}

fn cache_key(prefix: &Path, declared: &Variables, scripts: &[PathBuf]) -> Result<Hash, CondaError> {
    // Scripts look at the installed packages, and each installation changes this directory.
    let records = prefix.join("conda-meta");
    let modified = fs::metadata(&records).and_then(|it| it.modified());
    let modified = modified.map_err(CondaError::reading(&records))?;
    let mut key = format!("{declared:?} {modified:?}").into_bytes();
    for script in scripts {
        key.extend(script.as_os_str().as_bytes());
        key.extend(fs::read(script).map_err(CondaError::reading(script))?);
    }
    Ok(Hash::of(&key))
}

fn run_scripts(
    prefix: &Path,
    declared: &Variables,
    scripts: &[PathBuf],
) -> Result<Variables, ExternalToolError> {
    let mut search_path = prefix.join("bin").into_os_string();
    search_path.push(":/usr/local/bin:/usr/bin:/bin");
    // Many packages' scripts use features of bash.
    let shell = find_tool("bash", &search_path).unwrap_or_else(|| "/bin/sh".into());
    let mut command = Command::new(shell);
    command.args(["-c", ACTIVATION_SCRIPT, "activate"]);
    command.args(scripts).current_dir(prefix);
    command.env_clear().envs(declared).env("PATH", search_path);
    command.envs(env::var_os("HOME").map(|home| ("HOME", home)));

    let output = run_tool(&mut command)?;
    let variables: Variables = String::from_utf8_lossy(&output)
        .split('\0')
        .filter_map(|assignment| assignment.split_once('='))
        .filter(|(name, _)| is_for_programs(name))
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect();
    if !variables.contains_key("CONDA_PREFIX") {
        // A script has called `exit`.
        return Err(ExternalToolError::unexpected(&command, b""));
    }
    Ok(variables)
}

/// False for the shell's own variables and functions, and for values saved for deactivation.
fn is_for_programs(name: &str) -> bool {
    let is_internal = name.starts_with("CONDA_BACKUP_") || name.starts_with("BASH_FUNC_");
    !is_internal && !SHELL_VARIABLES.contains(&name)
}

/// In sorted order. A missing directory has none.
fn files_with_extension(directory: &Path, extension: &str) -> Result<Vec<PathBuf>, CondaError> {
    if !directory.exists() {
        return Ok(Vec::new());
    }
    let mut files: Vec<PathBuf> = fs::read_dir(directory)
        .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect())
        .map_err(CondaError::reading(directory))?;
    files.retain(|file| file.extension().is_some_and(|it| it == extension));
    files.sort();
    Ok(files)
}

fn read_json<T: DeserializeOwned>(path: &Path) -> Result<T, CondaError> {
    fs::read(path)
        .and_then(|json| serde_json::from_slice(&json).map_err(io::Error::from))
        .map_err(CondaError::reading(path))
}
