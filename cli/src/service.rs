//! `swarm service`: runs the node as a systemd user service or, with sudo, a system service.
//!
//! Invariant: the world-readable unit contains no invitation or secret. Those go in an environment
//! file with mode 0600.
//!
//! See also: the Debian package, which ships the same units.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use clap::Parser as _;
use rustix::process::geteuid;
use swarm_api::{ApiError, ErrorCode, replace_file_durably, sync_directory_of};
use swarm_jobfile::text::expand_tilde;

use super::args::{self};
use super::invitation_flag::{BOOTSTRAP_VARIABLE, bootstrap_with_invitation, without_bootstrap};
use super::stdio::print;
use crate::parser::Cli;

/// The systemd unit templates, shared with the distribution packages.
const SYSTEM_UNIT: &str = include_str!("../../packaging/swarm.service");
const USER_UNIT: &str = include_str!("../../packaging/swarm.user.service");
/// The `ExecStart` command in the unit templates, which is replaced on installation.
const TEMPLATE_COMMAND: &str = "/usr/bin/swarm start";
/// The stop timeout in the unit templates, which suits the default drain timeout.
const TEMPLATE_STOP_TIMEOUT: &str = "TimeoutStopSec=345";
/// The seconds that a node may need after its drain timeout: 300 for last checkpoints, and a margin.
const STOP_SECONDS_AFTER_DRAIN: u64 = 315;
const SYSTEM_DATA_DIR: &str = "/var/lib/swarm";
const UNIT_NAME: &str = "swarm.service";
/// The units' `EnvironmentFile`, relative to `/etc` or the user's configuration directory.
const ENVIRONMENT_FILE: &str = "swarm/service.env";

/// The contents of the systemd unit and its environment file.
pub(crate) struct SystemdServiceFiles {
    unit: String,
    /// The content of [`ENVIRONMENT_FILE`]; empty if the node needs none.
    environment: String,
}

/// Runs `swarm service`.
pub(super) fn service(command: &args::ServiceSubcommand) -> Result<(), ApiError> {
    let system_wide = geteuid().is_root();
    match command {
        args::ServiceSubcommand::Install { print: true, start } => print_unit(system_wide, start),
        args::ServiceSubcommand::Install { start, .. } => install(system_wide, start),
        args::ServiceSubcommand::Status => {
            systemctl(system_wide, &["status", "--no-pager", UNIT_NAME])
        }
        args::ServiceSubcommand::Remove => {
            systemctl(system_wide, &["disable", "--now", UNIT_NAME])?;
            // If the unit is not at this path, a distribution package owns it, and it is left in
            // place.
            for path in [unit_path(system_wide)?, environment_path(system_wide)?] {
                let failed = |error| {
                    ApiError::with_cause(
                        ErrorCode::Failed,
                        &format!("cannot remove `{}`", path.display()),
                        &error,
                    )
                };
                remove_if_present(&path).map_err(failed)?;
            }
            systemctl(system_wide, &["daemon-reload"])
        }
    }
}

fn print_unit(system_wide: bool, start: &[String]) -> Result<(), ApiError> {
    let SystemdServiceFiles { unit, environment } = SystemdServiceFiles::new(system_wide, start)?;
    if !environment.is_empty() {
        let path = environment_path(system_wide)?;
        stderr_line!(
            "invitations and secrets are not part of the unit; it reads them from `{}`",
            path.display()
        );
    }
    print(&unit)
}

fn install(system_wide: bool, start: &[String]) -> Result<(), ApiError> {
    let files = SystemdServiceFiles::new(system_wide, start)?;
    let is_invited = !parse_start_flags(start)?.bootstrap.is_empty();
    let has_swarm = is_invited || Path::new(SYSTEM_DATA_DIR).join("identity.key").exists();
    let has_user = || {
        Command::new("id")
            .arg("swarm")
            .output()
            .is_ok_and(|known| known.status.success())
    };
    if system_wide && !has_user() {
        run_command(
            "useradd",
            &[
                "--system",
                "--user-group",
                "--home-dir",
                SYSTEM_DATA_DIR,
                "swarm",
            ],
        )?;
    }
    files.write(&unit_path(system_wide)?, &environment_path(system_wide)?)?;
    systemctl(system_wide, &["daemon-reload"])?;
    systemctl(system_wide, &["enable", UNIT_NAME])?;
    systemctl(system_wide, &["restart", UNIT_NAME])?;
    if !system_wide {
        run_command("loginctl", &["enable-linger"])?; // keeps the service running after logout
    }
    // systemd does not sync the links that enable the unit.
    rustix::fs::sync();
    if system_wide && !has_swarm {
        stderr_line!(
            "note: the system service is a node of its own, with its data in {SYSTEM_DATA_DIR}; it is not in the swarm of a node that you have started in a terminal\n\
             hint: to join a swarm, run this command again with `--bootstrap` and an invitation from `swarm invite`"
        );
    }
    let log = if system_wide {
        "journalctl -u swarm"
    } else {
        "journalctl --user -u swarm"
    };
    print(&format!(
        "the node is running and will start at boot; to view its log: {log}\n"
    ))
}

impl SystemdServiceFiles {
    /// Generates service files that run the current executable with the given `swarm start` flags.
    fn new(system_wide: bool, flags: &[String]) -> Result<Self, ApiError> {
        let program = env::current_exe().map_err(|error| {
            ApiError::with_cause(
                ErrorCode::Failed,
                "cannot locate the current executable",
                &error,
            )
        })?;
        Self::for_program(&program, system_wide, flags)
    }

    fn for_program(program: &Path, system_wide: bool, flags: &[String]) -> Result<Self, ApiError> {
        let start = parse_start_flags(flags)?;
        let mut flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        let mut environment = String::new();
        if let Some(bootstrap) = bootstrap_with_invitation(&start) {
            flags = without_bootstrap(flags);
            environment.push_str(&environment_entry(BOOTSTRAP_VARIABLE, &bootstrap));
        }
        // The service does not inherit this environment, so copy secrets that come from variables.
        // The service reads secret files itself.
        for secret in start.secrets.iter().filter(|secret| secret.file.is_none()) {
            environment.push_str(&environment_entry(
                secret.name.as_str(),
                secret.read()?.as_str(),
            ));
        }
        let program = program.to_string_lossy();
        let flags = with_absolute_paths(&flags)?;
        let command: Vec<_> = [&*program, "start"]
            .into_iter()
            .chain(flags.iter().map(String::as_str))
            .map(quote_for_systemd)
            .collect();
        let stop_timeout = start.drain_timeout.map_or_else(
            || TEMPLATE_STOP_TIMEOUT.to_owned(),
            |drain| {
                let seconds = drain.as_secs().saturating_add(STOP_SECONDS_AFTER_DRAIN);
                format!("TimeoutStopSec={seconds}")
            },
        );
        let unit = if system_wide { SYSTEM_UNIT } else { USER_UNIT }
            .replace(TEMPLATE_STOP_TIMEOUT, &stop_timeout)
            .replace(TEMPLATE_COMMAND, &command.join(" "));
        Ok(Self { unit, environment })
    }

    /// Generates a user service that starts only on `host`, and reads this environment file.
    pub(crate) fn for_host(
        program: &Path,
        host: &str,
        flags: &[String],
        environment_path: &Path,
    ) -> Result<Self, ApiError> {
        let files = Self::for_program(program, false, flags)?;
        let environment_path = environment_path.to_string_lossy().replace('%', "%%");
        let unit = files
            .unit
            .replace(&format!("%E/{ENVIRONMENT_FILE}"), &environment_path);
        let unit = unit.replace("[Unit]\n", &format!("[Unit]\nConditionHost={host}\n"));
        Ok(Self { unit, ..files })
    }

    /// Writes the unit and environment file. An environment file from an earlier installation is
    /// replaced or removed.
    pub(crate) fn write(&self, unit_path: &Path, environment_path: &Path) -> Result<(), ApiError> {
        let failed = |path: &Path, error| {
            ApiError::with_cause(
                ErrorCode::Failed,
                &format!("cannot write `{}`", path.display()),
                &error,
            )
        };
        let written = match self.environment.is_empty() {
            true => remove_if_present(environment_path),
            false => replace_file_durably(environment_path, self.environment.as_bytes(), 0o600),
        };
        written.map_err(|error| failed(environment_path, error))?;
        replace_file_durably(unit_path, self.unit.as_bytes(), 0o644)
            .map_err(|error| failed(unit_path, error))
    }
}

/// Parses the flags of `swarm start`.
pub(crate) fn parse_start_flags(flags: &[String]) -> Result<args::StartNodeArgs, ApiError> {
    let words = ["swarm", "start"]
        .into_iter()
        .chain(flags.iter().map(String::as_str));
    let cli = Cli::try_parse_from(words).map_err(|error| {
        ApiError::new(
            ErrorCode::Usage,
            error.to_string().trim().trim_start_matches("error: "),
        )
    })?;
    let crate::parser::CliSubcommand::Start(start) = cli.command else {
        unreachable!("the subcommand is hard-coded above")
    };
    Ok(start)
}

/// Resolves the paths among the flags of `swarm start`, because the service starts in another
/// directory.
fn with_absolute_paths(flags: &[&str]) -> Result<Vec<String>, ApiError> {
    let mut resolved = Vec::new();
    for (position, word) in flags.iter().enumerate() {
        let previous = position.checked_sub(1).map_or("", |at| flags[at]);
        resolved.push(match word.split_once('=') {
            Some((flag, value)) if flag.starts_with("--") => {
                format!("{flag}={}", resolve_flag_value(flag, value)?)
            }
            _ => resolve_flag_value(previous, word)?,
        });
    }
    Ok(resolved)
}

fn resolve_flag_value(flag: &str, value: &str) -> Result<String, ApiError> {
    let resolve_secret = |secret: &str| match secret.split_once("=@") {
        Some((name, file)) => Ok(format!("{name}=@{}", absolute_path(file)?)),
        None => Ok(secret.to_owned()),
    };
    match flag {
        "--config" | "--data" | "--node" => absolute_path(value),
        "--secret" => {
            let secrets: Result<Vec<_>, ApiError> = value.split(',').map(resolve_secret).collect();
            Ok(secrets?.join(","))
        }
        _ => Ok(value.to_owned()),
    }
}

fn absolute_path(path: &str) -> Result<String, ApiError> {
    let context = format!("cannot resolve the path `{path}`");
    let absolute = std::path::absolute(expand_tilde(path.into()))
        .map_err(|error| ApiError::with_cause(ErrorCode::Usage, &context, &error))?;
    let text = absolute.into_os_string().into_string();
    text.map_err(|_| {
        ApiError::new(
            ErrorCode::Usage,
            format!("{context}: it is not valid UTF-8"),
        )
    })
}

pub(crate) fn remove_if_present(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| sync_directory_of(path)),
    }
}

/// Quotes an `ExecStart` argument for systemd. Unescaped, a newline would start another setting,
/// and `;` another command.
fn quote_for_systemd(word: &str) -> String {
    let escape = |c: char| match c {
        '\\' | '"' => format!("\\{c}"),
        '%' | '$' => format!("{c}{c}"),
        c if c.is_ascii_control() => format!("\\x{:02x}", u32::from(c)),
        c => c.to_string(),
    };
    let escaped: String = word.chars().map(escape).collect();
    let is_plain = escaped == word
        && !word.is_empty()
        && !word.contains(|c: char| c.is_whitespace() || "';".contains(c));
    if is_plain {
        escaped
    } else {
        format!("\"{escaped}\"")
    }
}

/// Formats an `EnvironmentFile` entry. Inside double quotes, systemd preserves newlines, and only
/// the four characters below need escaping.
fn environment_entry(name: &str, value: &str) -> String {
    let escape = |c: char| {
        if matches!(c, '\\' | '"' | '$' | '`') {
            format!("\\{c}")
        } else {
            c.to_string()
        }
    };
    format!(
        "{name}=\"{}\"\n",
        value.chars().map(escape).collect::<String>()
    )
}

fn unit_path(system_wide: bool) -> Result<PathBuf, ApiError> {
    let units = if system_wide {
        "systemd/system"
    } else {
        "systemd/user"
    };
    Ok(configuration_dir(system_wide)?.join(units).join(UNIT_NAME))
}

fn environment_path(system_wide: bool) -> Result<PathBuf, ApiError> {
    Ok(configuration_dir(system_wide)?.join(ENVIRONMENT_FILE))
}

/// Returns the directory that `%E` expands to in a systemd unit.
pub(crate) fn configuration_dir(system_wide: bool) -> Result<PathBuf, ApiError> {
    if system_wide {
        return Ok("/etc".into());
    }
    let config = env::var_os("XDG_CONFIG_HOME")
        .map(PathBuf::from)
        .or_else(|| Some(env::home_dir()?.join(".config")));
    config.ok_or_else(|| {
        ApiError::new(
            ErrorCode::Usage,
            "cannot determine the configuration directory: set HOME",
        )
    })
}

fn systemctl(system_wide: bool, arguments: &[&str]) -> Result<(), ApiError> {
    let user = (!system_wide).then_some("--user");
    run_command(
        "systemctl",
        &user.iter().chain(arguments).copied().collect::<Vec<_>>(),
    )
}

/// Runs a system command with inherited standard output and standard error.
fn run_command(program: &str, arguments: &[&str]) -> Result<(), ApiError> {
    let command_line = format!("{program} {}", arguments.join(" "));
    match Command::new(program).args(arguments).status() {
        Ok(status) if status.success() => Ok(()),
        Ok(_) => Err(
            ApiError::new(ErrorCode::Failed, format!("`{command_line}` failed"))
                .hint("run `swarm start` to start a node without systemd"),
        ),
        Err(error) => Err(ApiError::with_cause(
            ErrorCode::Failed,
            &format!("cannot run `{command_line}`"),
            &error,
        )),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use swarm_protocol::NodeId;
    use swarm_protocol::admission::{InvitationCode as Invitation, InvitationSecret};

    use super::*;

    #[test]
    fn units_pass_start_flags_unchanged() {
        let flags = ["--label", "a=50% of $HOME", "--name", "anna"].map(str::to_owned);
        for system_wide in [false, true] {
            let unit = SystemdServiceFiles::new(system_wide, &flags).unwrap().unit;
            let command = unit
                .lines()
                .find_map(|line| line.strip_prefix("ExecStart="))
                .unwrap();
            assert!(
                command.ends_with(r#" start --label "a=50%% of $$HOME" --name anna"#),
                "{command}"
            );
        }
        assert!(
            SystemdServiceFiles::new(false, &["--nmae".into()])
                .is_err_and(|error| error.to_string().contains("--nmae"))
        );
    }

    #[test]
    fn systemd_waits_for_the_drain_and_the_last_checkpoints() {
        for system_wide in [false, true] {
            let flags = ["--drain-timeout", "5m"].map(str::to_owned);
            let unit = SystemdServiceFiles::new(system_wide, &flags).unwrap().unit;
            assert!(unit.contains("\nTimeoutStopSec=615\n"), "{unit}");
        }
    }

    #[test]
    fn flags_cannot_inject_unit_settings_or_commands() {
        assert_eq!(
            quote_for_systemd("a\nExecStartPre=/bin/sh"),
            r#""a\x0aExecStartPre=/bin/sh""#
        );
        assert_eq!(
            [quote_for_systemd(";"), quote_for_systemd("'a")],
            [r#"";""#, r#""'a""#]
        );
        assert_eq!(
            environment_entry("A", "\"\nB=$c`\\"),
            "A=\"\\\"\nB=\\$c\\`\\\\\"\n"
        );
    }

    #[test]
    fn invitations_and_secrets_go_in_a_private_file() {
        let dir = tempfile::tempdir().unwrap();
        let unit_path = dir.path().join(UNIT_NAME);
        let environment_path = dir.path().join(ENVIRONMENT_FILE);
        let code = Invitation::new(
            NodeId::from_bytes([1; 32]),
            InvitationSecret::from_random(7),
        )
        .to_string();
        // Cargo sets this variable for tests.
        let flags = [
            "--bootstrap",
            &format!("{code}@192.0.2.7:7919"),
            "--secret",
            "CARGO_PKG_NAME",
        ]
        .map(str::to_owned);
        for system_wide in [false, true] {
            SystemdServiceFiles::new(system_wide, &flags)
                .unwrap()
                .write(&unit_path, &environment_path)
                .unwrap();
            let unit = fs::read_to_string(&unit_path).unwrap();
            assert!(
                unit.contains(" start --secret CARGO_PKG_NAME\n") && !unit.contains(&code),
                "{unit}"
            );
            assert!(
                unit.contains(&format!("\nEnvironmentFile=-%E/{ENVIRONMENT_FILE}\n")),
                "{unit}"
            );
            let expected = format!(
                "SWARM_BOOTSTRAP=\"{code}@/ip4/192.0.2.7/tcp/7919\"\nCARGO_PKG_NAME=\"swarm-cli\"\n"
            );
            assert_eq!(fs::read_to_string(&environment_path).unwrap(), expected);
            assert_eq!(
                fs::metadata(&environment_path)
                    .unwrap()
                    .permissions()
                    .mode()
                    & 0o777,
                0o600
            );
        }
        SystemdServiceFiles::new(false, &[])
            .unwrap()
            .write(&unit_path, &environment_path)
            .unwrap();
        assert!(!environment_path.exists());
    }
}
