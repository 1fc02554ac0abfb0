//! The one name by which messages, listings and arguments refer to a task.

use super::{StageSpec, TaskArray};

/// The name of the only stage of `swarm run`, whose tasks are known by their numbers alone.
pub const COMMAND_STAGE_NAME: &str = "task";

/// Names a task of the stage `stage`: `tile[3]` or `task 3` if it has a `number`, as the tasks of an
/// array do, and otherwise by its stage.
pub fn format_task_name(stage: &str, number: Option<u32>) -> String {
    match number {
        Some(number) if stage == COMMAND_STAGE_NAME => format!("{stage} {number}"),
        Some(number) => format!("{stage}[{number}]"),
        None => stage.to_owned(),
    }
}

impl StageSpec {
    /// Names the task at `index`, which counts from 0 within this stage.
    pub fn task_name(&self, index: u32) -> String {
        let number = self.options.first_index.saturating_add(index);
        let is_array = self.elements != TaskArray::One;
        format_task_name(&self.name, is_array.then_some(number))
    }
}
