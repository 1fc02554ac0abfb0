//! Builds the jobs of `swarm run` and `swarm module run`: translates the options that they share
//! into job file keys, and the job file reader's errors back into options.
//!
//! Invariant: every option is validated by the job file reader, so both accept the same values.

use std::path::Path;

use swarm_api::{ApiError, ErrorCode, format_error_chain};
use swarm_jobfile::{JobFileError, JobFileTable, JobFileValue};
use swarm_protocol::limits::NAME_BYTES_MAX;

use crate::args::JobSettingsArgs;

/// The name of a job's only stage.
pub(crate) const STAGE_NAME: &str = "main";
/// The job name to use when none can be derived from the program's name.
const FALLBACK_JOB_NAME: &str = "run";

impl JobSettingsArgs {
    /// Returns the top-level keys of a job that runs `program`, without its tasks.
    pub(crate) fn job_keys(&self, program: &str, concurrency: Option<u32>) -> JobFileTable {
        let name = self.name.clone();
        let priority = self.priority.map(|it| JobFileValue::Integer(it.into()));
        JobFileTable::new()
            .with("name", name.unwrap_or_else(|| derive_job_name(program)))
            .with_optional("max_parallel", concurrency)
            .with_optional("priority", priority)
            .with_optional("keep", self.keep.as_deref())
            .with_optional("reuse", self.reuse.then_some(true))
    }

    /// Adds the resources and the placement to a `[task.NAME]` table. `condition` applies besides
    /// those of `--where`.
    pub(crate) fn with_task_keys(
        &self,
        task: JobFileTable,
        gpus: Option<u32>,
        condition: Option<String>,
    ) -> JobFileTable {
        let resources = JobFileTable::new()
            .with_optional("memory", self.memory.as_deref())
            .with_optional("slots", self.cpus)
            .with_optional("gpu", gpus);
        let conditions = Vec::from_iter(self.conditions.iter().cloned().chain(condition));
        let placement = JobFileTable::new().with_non_empty("require", conditions);
        task.with_non_empty("resources", resources)
            .with_non_empty("where", placement)
    }
}

/// The error for a command line whose job is invalid, since its user wrote no job file.
pub(crate) fn invalid_job(error: &JobFileError) -> ApiError {
    let message = match error {
        JobFileError::Invalid(problems) => {
            let first = problems.first();
            first.message_for_option(option_for(first.key_path()))
        }
        other => format_error_chain(other),
    };
    ApiError::new(ErrorCode::Invalid, message)
}

/// Maps a key path in the generated job file to the option that set its value, such as
/// `max_parallel` to `--jobs`.
fn option_for(key_path: &[String]) -> Option<&'static str> {
    let keys: Vec<&str> = key_path.iter().map(String::as_str).collect();
    Some(match keys.as_slice() {
        ["max_parallel"] => "--jobs",
        ["name"] => "--name",
        ["priority"] => "--priority",
        ["keep"] => "--keep",
        ["task", _, task_keys @ ..] => match task_keys {
            ["array"] => "--range",
            ["each", "lines"] | ["each"] => "--each-line",
            ["stdin", ..] => "--stdin",
            ["inputs", _, "exclude", ..] => "--exclude",
            ["inputs", ..] => "--include",
            ["outputs", ..] => "--out",
            ["env", ..] => "--env",
            ["secrets", ..] => "--secret",
            ["timeout"] => "--timeout",
            ["where", ..] => "--where",
            ["resources", .., "slots"] => "--cpus",
            ["resources", .., "gpu"] => "--gpus",
            ["resources", ..] => "--memory",
            _ => return None,
        },
        _ => return None,
    })
}

/// Derives a valid job name from the name of a program.
fn derive_job_name(program: &str) -> String {
    let stem = Path::new(program).file_stem().unwrap_or_default();
    let stem = stem.to_string_lossy().to_lowercase();
    let sanitize = |c: char| {
        if c.is_ascii_lowercase() || c.is_ascii_digit() {
            c
        } else {
            '-'
        }
    };
    let name: String = stem.chars().map(sanitize).take(NAME_BYTES_MAX).collect();
    let name = name.trim_matches('-');
    if name.is_empty() {
        FALLBACK_JOB_NAME.into()
    } else {
        name.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_program_name_yields_a_valid_job_name() {
        for (program, name) in [("Ä.wasm", "run"), ("", "run"), ("dir/A_b.wasm", "a-b")] {
            assert_eq!(derive_job_name(program), name);
        }
    }
}
