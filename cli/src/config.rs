//! The configuration file. Each key provides the default for a `SWARM_…` environment variable, so
//! flags override variables, and variables override the file.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::{Args, Command};
use etcetera::BaseStrategy;
use swarm_api::ssh::URL_SCHEME;
use swarm_api::{ApiError, ErrorCode};
use swarm_jobfile::text::{self, expand_tilde};
use toml::{Table, Value};

use super::args::{self};
use super::complete::handle_completion_request;
use super::run::parse_command_line;
use crate::parser::{Cli, CliSubcommand};

/// Default path of the configuration file, relative to the user's configuration directory.
const DEFAULT_CONFIG_PATH: &str = "swarm/config.toml";
/// Settings that apply to every command. All other configuration keys are flags of `swarm start`.
const GLOBAL_VARIABLES: [&str; 2] = ["SWARM_NODE", "SWARM_OUTPUT"];
/// Keys whose values are paths, resolved relative to the configuration file.
const PATH_KEYS: [&str; 2] = ["data", "node"];

/// Parses the command line and the configuration file. Exits the process on a usage error or
/// `--help`.
pub(super) fn parse() -> Result<Cli, ApiError> {
    let inherited_variables = std::env::vars_os().collect();
    unset_empty_variables();
    handle_completion_request();
    let argv: Vec<OsString> = std::env::args_os().collect();
    let mut cli = parse_command_line(&argv)?;
    if apply_config_file(cli.global.config.as_deref())? {
        cli = parse_command_line(&argv)?;
    }
    if let CliSubcommand::Run(run) = &mut cli.command {
        run.inherited_variables = inherited_variables;
    }
    Ok(cli)
}

/// Unsets empty environment variables, which systemd units, containers and scripts often pass to
/// mean "not set".
#[expect(
    unsafe_code,
    reason = "modifying the environment is unsound while other threads read it"
)]
fn unset_empty_variables() {
    let is_valid_name = |name: &OsString| !name.as_encoded_bytes().contains(&b'=');
    // An empty `CUDA_VISIBLE_DEVICES` hides all GPUs.
    let empty = std::env::vars_os().filter(|(name, value)| {
        value.is_empty() && is_valid_name(name) && name != "CUDA_VISIBLE_DEVICES"
    });
    // SAFETY: the process has no other thread yet.
    empty.for_each(|(name, _)| unsafe { std::env::remove_var(name) });
}

/// Exports the configuration file's settings as environment variables, except those already set.
/// Returns whether a file was found.
#[expect(
    unsafe_code,
    reason = "modifying the environment is unsound while other threads read it"
)]
fn apply_config_file(explicit_path: Option<&Path>) -> Result<bool, ApiError> {
    let default_path = || {
        Some(
            etcetera::choose_base_strategy()
                .ok()?
                .config_dir()
                .join(DEFAULT_CONFIG_PATH),
        )
        .filter(|path| path.exists())
    };
    let Some(path) = explicit_path.map(Path::to_owned).or_else(default_path) else {
        return Ok(false);
    };
    for (name, value) in read_variables(&path)? {
        if std::env::var_os(&name).is_none() {
            // SAFETY: the process has no other thread yet.
            unsafe { std::env::set_var(name, value) };
        }
    }
    Ok(true)
}

fn read_variables(path: &Path) -> Result<Vec<(String, String)>, ApiError> {
    let invalid = |why: String| {
        ApiError::new(
            ErrorCode::Invalid,
            format!("invalid configuration file `{}`: {why}", path.display()),
        )
    };
    let bytes = std::fs::read(path).map_err(|error| invalid(error.to_string()))?;
    let text = text::decode(bytes).map_err(|why| invalid(why.into()))?;
    let table: Table =
        toml::from_str(&text).map_err(|error| invalid(error.to_string().trim_end().into()))?;
    let flags = args::StartNodeArgs::augment_args(Command::new("start"));
    let known = || {
        flags
            .get_arguments()
            .filter_map(|flag| flag.get_env()?.to_str())
            .chain(GLOBAL_VARIABLES)
    };
    let mut variables = Vec::new();
    for (key, value) in table {
        let name = format!("SWARM_{}", key.to_uppercase());
        if !known().any(|known| known == name) {
            return Err(invalid(format!("unknown key `{key}`"))
                .hint("the keys are the flags for which `swarm start --help` shows a variable"));
        }
        let is_path =
            PATH_KEYS.contains(&key.as_str()) && !to_env_value(&value).starts_with(URL_SCHEME);
        let value = if is_path {
            resolve_relative_to(path, &to_env_value(&value))
        } else {
            to_env_value(&value)
        };
        variables.push((name, value));
    }
    Ok(variables)
}

fn resolve_relative_to(file: &Path, text: &str) -> String {
    let path: PathBuf = file.with_file_name(expand_tilde(text.into()));
    path.to_string_lossy().into_owned()
}

/// Formats a TOML value for an environment variable: arrays are comma-separated, and tables become
/// `KEY=VALUE` pairs.
fn to_env_value(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Array(items) => items.iter().map(to_env_value).collect::<Vec<_>>().join(","),
        Value::Table(table) => table
            .iter()
            .map(|(key, value)| format!("{key}={}", to_env_value(value)))
            .collect::<Vec<_>>()
            .join(","),
        Value::Boolean(value) => value.to_string(),
        Value::Integer(value) => value.to_string(),
        Value::Float(value) => value.to_string(),
        Value::Datetime(value) => value.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_keys_map_to_environment_variables() {
        let dir = tempfile::tempdir().unwrap();
        let read = |text: &str| {
            std::fs::write(dir.path().join("c.toml"), text).unwrap();
            read_variables(&dir.path().join("c.toml")).map_err(|failure| failure.message)
        };
        let text = "\u{feff}slots = 4\nlan = true\nlisten = [\"a:1\", \"b:2\"]\nlabel = { zone = \"a\" }\n\
                    output = \"json\"\ndata = \"nodes/a\"\n";
        let settings = read(text).unwrap();
        let value_of = |name: &str| {
            settings
                .iter()
                .find(|(known, _)| known == name)
                .unwrap()
                .1
                .as_str()
        };
        assert_eq!(
            [
                value_of("SWARM_SLOTS"),
                value_of("SWARM_LAN"),
                value_of("SWARM_LISTEN")
            ],
            ["4", "true", "a:1,b:2"]
        );
        assert_eq!(
            [value_of("SWARM_LABEL"), value_of("SWARM_OUTPUT")],
            ["zone=a", "json"]
        );
        assert_eq!(
            Path::new(value_of("SWARM_DATA")),
            dir.path().join("nodes/a")
        );
        assert!(
            read("solts = 4")
                .unwrap_err()
                .contains("unknown key `solts`")
        );
        assert!(
            read("leave = true")
                .unwrap_err()
                .contains("unknown key `leave`")
        );
        assert!(read("slots = ").unwrap_err().contains("line 1"));
    }
}
