//! The working directory of a module that `swarm module run` starts.
//!
//! It is a subdirectory of the task's outputs, which the guest sees as `/`. Inputs below the same
//! name are copied there, and an output of that name keeps what is new or changed.

use crate::{InputStagingMode, StageSpec};

/// The directory's name among the inputs and the outputs.
pub const WORKING_DIRECTORY: &str = ".swarm-work";
/// An input with this file name only makes its directory exist.
pub const DIRECTORY_MARKER: &str = ".swarm-directory";

impl StageSpec {
    /// Whether the tasks are modules that have a [`WORKING_DIRECTORY`].
    pub fn has_working_directory(&self) -> bool {
        let is_kept = self.outputs.iter().any(|it| it.path == WORKING_DIRECTORY);
        self.program.as_module().is_some() && (is_kept || self.has_working_inputs())
    }

    /// Whether some inputs are placed in the working directory.
    pub fn has_working_inputs(&self) -> bool {
        self.inputs
            .iter()
            .any(|it| it.workdir != InputStagingMode::Absent)
    }
}
