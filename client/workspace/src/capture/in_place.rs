//! The workspace of tasks that run in the user's own directory, which has no files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use swarm_protocol::workspace::{
    WorkspaceCommand, WorkspaceManifest, WorkspacePath, WorkspaceTask,
};
use swarm_protocol::{BlobRef, EnvName, EnvValue, Hash};

use super::{
    CapturedBlob, CapturedBlobSource, CapturedEnvironment, CapturedWorkspace, CommandToCapture,
    InvokedPrograms,
};

/// Why tasks cannot run in a directory.
#[derive(Debug, thiserror::Error)]
pub enum InPlaceCaptureError {
    #[error("tasks cannot run in the system directory `{}`", .0.display())]
    SystemDirectory(PathBuf),
    #[error("cannot read the standard input of a command from `{}`", .path.display())]
    Stdin { path: PathBuf, source: io::Error },
}

/// Describes `tasks`, each a list of commands, for running in `working_directory`, which has no
/// symbolic links. Only the variables and the commands' standard input are sent.
///
/// # Errors
///
/// If the directory belongs to the system, or a command's standard input cannot be read.
pub fn capture_in_place(
    working_directory: &Path,
    environment: &CapturedEnvironment,
    tasks: &[Vec<CommandToCapture>],
) -> Result<CapturedWorkspace, InPlaceCaptureError> {
    let to_workspace_path = |path: &Path| WorkspacePath::new(path.as_os_str().as_bytes()).ok();
    let directory = to_workspace_path(working_directory)
        .filter(|it| it.mount_point().is_some())
        .ok_or_else(|| InPlaceCaptureError::SystemDirectory(working_directory.to_owned()))?;
    let mut inputs = BTreeMap::new();
    for path in tasks.iter().flatten().filter_map(|it| it.stdin.as_ref()) {
        if !inputs.contains_key(path) {
            let blob = hash_file(path).map_err(|source| InPlaceCaptureError::Stdin {
                path: path.clone(),
                source,
            })?;
            inputs.insert(path, blob);
        }
    }
    let to_command = |command: &CommandToCapture| WorkspaceCommand {
        sequence: command.sequence,
        line: command.line.clone(),
        stdin: command.stdin.as_ref().map(|path| BlobRef {
            hash: inputs[path].hash,
            len: inputs[path].len,
        }),
    };
    let to_task = |commands: &Vec<CommandToCapture>| WorkspaceTask {
        commands: commands.iter().map(to_command).collect(),
        ..WorkspaceTask::default()
    };
    Ok(CapturedWorkspace {
        manifest: WorkspaceManifest {
            home: environment.home.as_deref().and_then(to_workspace_path),
            host: environment.host.clone(),
            umask: environment.umask,
            variables: with_temporary_directory(environment),
            system_files: environment.system_files.clone(),
            ..WorkspaceManifest::new(directory, environment.user.clone())
        },
        tasks: tasks.iter().map(to_task).collect(),
        blobs: inputs
            .into_values()
            .chain(environment.blobs.clone())
            .collect(),
        sent_paths: BTreeMap::new(),
        shared_directories: Vec::new(),
        programs: InvokedPrograms::default(),
        task_variables: BTreeSet::new(),
        truncated_file: None,
        warnings: environment.warnings.clone(),
    })
}

/// Restores a `TMPDIR` that nodes may share. One below `/tmp` is private to this machine.
fn with_temporary_directory(environment: &CapturedEnvironment) -> Vec<(EnvName, EnvValue)> {
    let mut variables = environment.variables.clone();
    let exported = environment.temporary_directory.as_ref();
    let shared = exported.filter(|it| !Path::new(it.as_str()).starts_with("/tmp"));
    let replaced = variables
        .iter_mut()
        .find(|(name, value)| (name.as_str(), value.as_str()) == ("TMPDIR", "/tmp"));
    if let Some(((_, value), shared)) = replaced.zip(shared) {
        value.clone_from(shared);
    }
    variables
}

fn hash_file(path: &Path) -> io::Result<CapturedBlob> {
    let mut hasher = blake3::Hasher::new();
    hasher.update_reader(File::open(path)?)?;
    Ok(CapturedBlob {
        hash: Hash::from_bytes(*hasher.finalize().as_bytes()),
        len: hasher.count(),
        source: CapturedBlobSource::File(path.to_owned()),
    })
}
