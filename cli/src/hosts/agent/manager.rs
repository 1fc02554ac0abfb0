//! Keeps a host's node running: as a systemd user service if that can outlive the login, or else
//! as a detached process.

use std::path::PathBuf;
use std::process::Stdio;

use rustix::process::geteuid;
use swarm_api::view::NodeStatus;
use swarm_api::{ApiError, ErrorCode, replace_file_durably};
use tokio::process::Command;

use super::files::{HostDirectories, InstalledNodeSettings, failed_to};
use crate::background::{start_detached, wait_until_ready};
use crate::invitation_flag::BOOTSTRAP_VARIABLE;
use crate::service::{
    SystemdServiceFiles, configuration_dir, parse_start_flags, remove_if_present,
};

/// Exists if `swarm add` has enabled lingering, which `--uninstall` then disables.
const LINGER_MARKER: &str = "enabled-linger";

/// Starts the node, and waits until it is ready. Also returns whether it starts at boot.
pub(super) async fn start(
    directories: &HostDirectories,
    installation: &InstalledNodeSettings,
) -> Result<(NodeStatus, bool), ApiError> {
    let data = &installation.storage.path;
    let given = parse_start_flags(&installation.flags)?;
    let mut flags = vec!["--use-any-relay".to_owned()];
    let has_flag = |name: &str| {
        installation
            .flags
            .iter()
            .any(|it| it.split('=').next() == Some(name))
    };
    if !has_flag("--data") {
        flags.push(format!("--data={}", data.display()));
    }
    flags.extend(
        installation
            .name
            .iter()
            .filter(|_| given.name.is_none())
            .map(|name| format!("--name={name}")),
    );
    flags.extend(installation.flags.iter().cloned());

    if !enable_lingering(directories).await {
        let mut command = Command::new(&installation.program);
        command
            .arg("start")
            .args(flags)
            .current_dir(&directories.home);
        command.envs(
            installation
                .invitation
                .iter()
                .map(|it| (BOOTSTRAP_VARIABLE, it)),
        );
        return Ok((
            start_detached(command, data, &directories.own_file("node.log")).await?,
            false,
        ));
    }
    // The invitation ends up in the environment file.
    flags.extend(
        installation
            .invitation
            .iter()
            .map(|it| format!("--bootstrap={it}")),
    );
    let (unit, environment) = (unit_name(directories), directories.own_file("service.env"));
    let files = SystemdServiceFiles::for_host(
        &installation.program,
        &directories.host,
        &flags,
        &environment,
    )?;
    files.write(&unit_path(directories)?, &environment)?;
    for arguments in [
        &["daemon-reload"][..],
        &["enable", &unit],
        &["restart", &unit],
    ] {
        systemctl(arguments).await?;
    }
    // systemd does not sync the link that enables the unit.
    rustix::fs::sync();
    let log_if_exited = async || {
        let state = systemctl(&["show", "--value", "--property=SubState", &unit])
            .await
            .ok()?;
        if matches!(state.trim(), "running" | "start") {
            return None;
        }
        let log = output_of(
            "journalctl",
            &["--user", "--output=cat", "--lines=20", "--unit", &unit],
        )
        .await;
        Some(log.unwrap_or_default())
    };
    Ok((wait_until_ready(data, log_if_exited).await?, true))
}

pub(super) fn has_service(directories: &HostDirectories) -> Result<bool, ApiError> {
    Ok(unit_path(directories)?.exists())
}

pub(super) async fn remove_service(directories: &HostDirectories) -> Result<(), ApiError> {
    if has_service(directories)? {
        systemctl(&["disable", "--now", &unit_name(directories)]).await?;
        let path = unit_path(directories)?;
        remove_if_present(&path).map_err(failed_to("remove", &path))?;
        systemctl(&["daemon-reload"]).await?;
    }
    if directories.own_file(LINGER_MARKER).exists() {
        output_of("loginctl", &["--no-ask-password", "disable-linger"]).await?;
    }
    Ok(())
}

/// Returns whether the user has a service manager that runs without a login.
async fn enable_lingering(directories: &HostDirectories) -> bool {
    if systemctl(&["show-environment"]).await.is_err() {
        return false;
    }
    let user = geteuid().as_raw().to_string();
    let linger = output_of(
        "loginctl",
        &["show-user", "--value", "--property=Linger", &user],
    )
    .await;
    if linger.is_ok_and(|it| it.trim() == "yes") {
        return true;
    }
    let is_enabled = output_of("loginctl", &["--no-ask-password", "enable-linger"])
        .await
        .is_ok();
    if is_enabled {
        let _stays_enabled_otherwise =
            replace_file_durably(&directories.own_file(LINGER_MARKER), b"", 0o600);
    }
    is_enabled
}

fn unit_name(directories: &HostDirectories) -> String {
    format!("swarm-{}.service", directories.host)
}

fn unit_path(directories: &HostDirectories) -> Result<PathBuf, ApiError> {
    Ok(configuration_dir(false)?
        .join("systemd/user")
        .join(unit_name(directories)))
}

async fn systemctl(arguments: &[&str]) -> Result<String, ApiError> {
    output_of("systemctl", &[&["--user"], arguments].concat()).await
}

async fn output_of(program: &str, arguments: &[&str]) -> Result<String, ApiError> {
    let output = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .await;
    let output = output.map_err(failed_to("run", program.as_ref()))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let cause = String::from_utf8_lossy(&output.stderr);
    Err(ApiError::new(
        ErrorCode::Failed,
        format!(
            "`{program} {}` failed: {}",
            arguments.join(" "),
            cause.trim()
        ),
    ))
}
