//! Builds the bubblewrap command that shows a workspace and starts the launcher or a persistent
//! worker in it.
//!
//! Invariant: bubblewrap never creates a mount point through a symbolic link of the job, which
//! before version 0.12 could lead to the host's files. System files are mounted before the
//! workspace, and the mount points inside the workspace are verified to be plain directories
//! and files.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use swarm_protocol::workspace::{EntryKind, WorkspaceManifest};
use swarm_protocol::{Argument, EnvName, EnvValue};

use super::launcher::LauncherShell;
use super::tree::WorkspaceTree;
use super::{BlobLocator, WorkspaceError, WorkspaceProgram};
use crate::process::environment::EnvironmentMountKind;
use crate::process::options::ProcessBackendOptions;
use crate::process::processes::SandboxCommand;
use crate::process::sandbox::{AttemptDirs, SandboxUser, variable};
use crate::process::{SandboxedProgram, as_path, host_path, system_paths};
use crate::task::TaskInvocation;

/// The parent of a persistent worker's `/in`, `/out` and `/tasks` in a workspace, where those paths
/// may be the submitter's.
pub const WORKER_DIRECTORY: &str = "/run/swarm";
/// The directory in the sandbox that holds the standard input of the running command.
pub(super) const STDIN_MOUNT: &str = "/run/swarm/stdin";
/// How long a command's background processes may keep running after it has exited, in seconds.
pub(super) const BACKGROUND_SECONDS_MAX: u32 = 10;
/// Variables that the launcher's bash would overwrite or obey. It sets them only for the commands.
pub(super) const SHELL_VARIABLES: [&str; 4] = ["BASHOPTS", "POSIXLY_CORRECT", "SHELLOPTS", "TMOUT"];
/// Where the C library looks up the time zone that `TZ` names.
const ZONE_DIRECTORY: &str = "/usr/share/zoneinfo";

/// Builds the command for the launcher. No process of an earlier sandbox may be running.
pub(super) fn launcher_command(
    tree: &mut WorkspaceTree,
    dirs: &AttemptDirs,
    options: &ProcessBackendOptions<'_>,
    blobs: &BlobLocator<'_>,
) -> Result<SandboxCommand, WorkspaceError> {
    let mut sandboxed = mount_workspace(tree, dirs, options, blobs)?;
    let manifest = &tree.definition.manifest;
    let shell = options.program;
    let launcher = LauncherShell::of(shell);
    let (shell_variables, variables): (Vec<_>, Vec<_>) = variables(&manifest.variables, shell)
        .into_iter()
        .partition(|(name, _)| {
            launcher == LauncherShell::Bash && SHELL_VARIABLES.contains(&name.as_str())
        });
    let mut variables = [&options.default_env[..], &variables, options.secret_env].concat();
    shell.complete_search_paths(&mut variables, &options.devices)?;
    sandboxed.set_env(&variables)?;
    let changes_shell = |name: &str| name == "BASH_ENV" || name.starts_with("BASH_FUNC_");
    let is_shell_plain = shell_variables.is_empty()
        && !variables
            .iter()
            .any(|(name, _)| changes_shell(name.as_str()));
    // The user's `PATH` may lead to another shell first.
    let system_shell = system_paths(&shell.path).find(|path| shell.has_system_file(path));
    let shell_path = system_shell.as_ref().unwrap_or(&shell.path);
    let working_directory = OsStr::from_bytes(manifest.working_directory.as_bytes());
    let logical_directory =
        variable(&manifest.variables, "PWD").map_or(working_directory, OsStr::new);
    sandboxed
        .command
        .args(["--chdir", "/", "--"])
        .arg(shell_path)
        .args(launcher.arguments())
        .arg(shell_path)
        .args([working_directory, logical_directory])
        .arg(format!("{:03o}", manifest.umask & 0o777))
        .arg(BACKGROUND_SECONDS_MAX.to_string())
        .arg(if is_shell_plain { "plain" } else { "" });
    for (name, value) in shell_variables {
        let assignment = format!("{}={}", name.as_str(), value.as_str());
        sandboxed.command.arg(assignment);
    }
    Ok(sandboxed)
}

/// Builds the command for a persistent worker. No process of an earlier sandbox may be running.
pub(super) fn worker_command(
    tree: &mut WorkspaceTree,
    dirs: &AttemptDirs,
    options: &ProcessBackendOptions<'_>,
    blobs: &BlobLocator<'_>,
    task: &TaskInvocation,
) -> Result<SandboxCommand, WorkspaceError> {
    let mut sandboxed = mount_workspace(tree, dirs, options, blobs)?;
    let manifest = &tree.definition.manifest;
    let program = options.program;
    let submitted = variables(&manifest.variables, program);
    let mut variables = [
        &options.default_env[..],
        &submitted,
        &task.env,
        options.secret_env,
    ]
    .concat();
    program.complete_search_paths(&mut variables, &options.devices)?;
    sandboxed.set_env(&variables)?;
    sandboxed.set_umask(manifest.umask & 0o777);
    let arguments = task.args.iter().skip(1); // the first is the task's name
    sandboxed
        .command
        .arg("--chdir")
        .arg(as_path(&manifest.working_directory))
        .arg("--")
        .arg(&program.path)
        .args(arguments.map(Argument::as_str));
    Ok(sandboxed)
}

/// Starts a command line with all mounts of the sandbox.
fn mount_workspace(
    tree: &mut WorkspaceTree,
    dirs: &AttemptDirs,
    options: &ProcessBackendOptions<'_>,
    blobs: &BlobLocator<'_>,
) -> Result<SandboxCommand, WorkspaceError> {
    let definition = tree.definition.clone();
    let manifest = &definition.manifest;
    let program = options.program;
    let home = manifest.home.as_ref().map(ToString::to_string);
    let user = sandbox_user(manifest, home.as_deref());
    let mut sandboxed = program.begin_command(dirs, &user)?;
    sandboxed.recorder.clone_from(&tree.recorder);
    let command = &mut sandboxed.command;
    for file in &manifest.system_files {
        let destination = as_path(&file.path);
        if destination.starts_with("/usr") && !program.has_system_file(destination) {
            return Err(WorkspaceError::MissingSystemFile(file.path.clone()));
        }
        let source = blobs(file.content.hash)?;
        command.arg("--ro-bind").arg(source).arg(destination);
    }
    match (definition.program(), &dirs.tasks) {
        (WorkspaceProgram::PersistentWorker, _) => {
            dirs.mount_task_directories(command, WORKER_DIRECTORY);
        }
        (WorkspaceProgram::Shell, Some(stdin)) => {
            command.arg("--ro-bind").arg(stdin).arg(STDIN_MOUNT);
        }
        (WorkspaceProgram::Shell, None) => {}
    }
    for mount_point in &definition.mount_points {
        match tree.entry(mount_point).map(|entry| &entry.kind) {
            Some(EntryKind::Symlink(target)) => {
                command.arg("--symlink").arg(OsStr::from_bytes(target))
            }
            _ => command
                .arg("--bind")
                .arg(host_path(&dirs.temporary, mount_point)),
        };
        command.arg(as_path(mount_point));
    }
    tree.root.invalidate_cache();
    for mount in &definition.host_mounts {
        tree.root
            .directory(mount)
            .map_err(|_| WorkspaceError::NotADirectory(mount.clone()))?;
    }
    if let Some(environment) = &program.environment {
        verify_environment_mount_points(tree)?;
        environment.mount_paths(command, dirs, true)?;
    }
    program.finish_mounts(
        &mut sandboxed,
        &options.devices,
        options.limits.memory_bytes_max,
    )?;
    Ok(sandboxed)
}

/// The submitter's identity. `home` is the manifest's home directory as text.
pub(super) fn sandbox_user<'a>(
    manifest: &'a WorkspaceManifest,
    home: Option<&'a str>,
) -> SandboxUser<'a> {
    SandboxUser {
        name: &manifest.user.name,
        uid: manifest.user.uid,
        group_name: &manifest.user.group_name,
        gid: manifest.user.gid,
        home: home.unwrap_or("/"),
        host: Some(&manifest.host),
    }
}

/// Checks that no earlier sandbox has replaced a mount point of the environment.
fn verify_environment_mount_points(tree: &mut WorkspaceTree) -> Result<(), WorkspaceError> {
    for (path, kind) in &tree.definition.environment_mounts {
        let file_type = tree.root.status(path)?.map(|status| status.file_type);
        let is_intact = match kind {
            EnvironmentMountKind::Directory => file_type.is_some_and(|it| it.is_dir()),
            EnvironmentMountKind::File => file_type.is_some_and(|it| it.is_file()),
            EnvironmentMountKind::Symlink(_) => true,
        };
        if !is_intact {
            return Err(WorkspaceError::NotADirectory(path.clone()));
        }
    }
    Ok(())
}

/// The submitter's variables, adapted to this sandbox, and then those of the environment.
pub(super) fn variables(
    submitted: &[(EnvName, EnvValue)],
    shell: &SandboxedProgram,
) -> Vec<(EnvName, EnvValue)> {
    // Without its file, a zone would silently mean UTC. `/etc/localtime` has the same zone.
    let is_usable = |(name, value): &&(EnvName, EnvValue)| {
        name.as_str() != "TZ" || is_time_zone_available(value.as_str(), shell)
    };
    let shipped = shell
        .environment
        .iter()
        .flat_map(|it| &it.manifest.variables);
    submitted
        .iter()
        .filter(is_usable)
        .chain(shipped)
        .cloned()
        .collect()
}

/// Whether a value of `TZ` works in the sandbox. A rule such as `CET-1CEST` needs no file.
fn is_time_zone_available(value: &str, shell: &SandboxedProgram) -> bool {
    let zone = value.strip_prefix(':').unwrap_or(value);
    let is_rule = !zone.split(',').next().unwrap_or_default().contains('/')
        && (zone.is_empty() || zone.contains(|it: char| it.is_ascii_digit()));
    let file = Path::new(ZONE_DIRECTORY).join(zone);
    is_rule
        || (file.starts_with(ZONE_DIRECTORY)
            && !zone.contains("..")
            && shell.has_system_file(&file))
}
