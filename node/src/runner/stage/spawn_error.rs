//! Why an attempt could not be started.

use std::io;

use swarm_executor::{InPlaceStartError, WorkspaceError};
use swarm_jobfile::RenderError;
use swarm_protocol::InvalidArgOrEnvTextError;
use swarm_store::BlobError;

use super::files::InvalidInputName;
use crate::blobs::ReadListError;
use crate::runner::inputs::TaskInputSetupError;
use crate::runner::outputs::{InvalidOutputName, OutputStorageError};

/// Error starting a task or storing its results.
#[derive(Debug, thiserror::Error)]
pub(in crate::runner) enum SpawnError {
    #[error("the stage's item list has no entry for this task")]
    NoItem,
    #[error(transparent)]
    List(#[from] ReadListError),
    #[error("`{0}` on this node differs from the file on the submitting machine")]
    SharedFileMismatch(String),
    #[error("cannot render the template for an argument or variable")]
    Render(#[from] RenderError),
    #[error("argument {position} is invalid")]
    Argument {
        position: usize,
        source: InvalidArgOrEnvTextError,
    },
    #[error("the variable {name:?} is invalid")]
    Variable {
        name: String,
        source: InvalidArgOrEnvTextError,
    },
    #[error("cannot read the task's standard input")]
    Stdin(#[source] BlobError),
    #[error("cannot exchange files with the task's process")]
    FileTransfer(#[source] io::Error),
    #[error(transparent)]
    Input(#[from] TaskInputSetupError),
    #[error(transparent)]
    Output(#[from] OutputStorageError),
    #[error(transparent)]
    InputName(#[from] InvalidInputName),
    #[error(transparent)]
    OutputName(#[from] InvalidOutputName),
    #[error("cannot store the task's output")]
    StoreCapturedOutput(#[source] BlobError),
    #[error("cannot run the command in its sandbox")]
    Command(#[source] io::Error),
    #[error(transparent)]
    Workspace(#[from] WorkspaceError),
    #[error(transparent)]
    InPlaceStart(#[from] InPlaceStartError),
}
