//! Translates the options that apply to every kind of program into job file keys.

use std::path::Path;
use std::time::Duration;

use swarm_jobfile::{JobFileTable, JobFileValue, ModuleReference, runtime_for_script};
use swarm_protocol::limits::NAME_BYTES_MAX;

use crate::args::RunArgs;

/// The name of a job's only stage.
pub(super) const STAGE_NAME: &str = "main";
/// The job name to use when none can be derived from the program's name.
const FALLBACK_JOB_NAME: &str = "run";

/// Returns the top-level keys of a job that runs `program`, without its tasks.
pub(super) fn job_keys(args: &RunArgs, program: &str, concurrency: Option<u32>) -> JobFileTable {
    let name = args.name.clone();
    let priority = args.priority.map(|it| JobFileValue::Integer(it.into()));
    JobFileTable::new()
        .with("name", name.unwrap_or_else(|| derive_job_name(program)))
        .with_optional("max_parallel", concurrency)
        .with_optional("priority", priority)
        .with_optional("keep", args.keep.as_deref())
        .with_optional("reuse", args.reuse.then_some(true))
}

/// Adds the limits, resources and placement to a `[task.NAME]` table. `conditions` apply besides
/// those of `--where`.
pub(super) fn with_task_keys(
    task: JobFileTable,
    args: &RunArgs,
    conditions: Vec<String>,
) -> JobFileTable {
    let resources = JobFileTable::new()
        .with_optional("memory", args.memory.as_deref())
        .with_optional("slots", args.cpus)
        .with_optional("gpu", args.gpus);
    let conditions = [args.conditions.clone(), conditions].concat();
    let placement = JobFileTable::new().with_non_empty("require", conditions);
    task.with_optional("timeout", args.parallel.timeout().map(format_timeout))
        .with_non_empty("resources", resources)
        .with_non_empty("where", placement)
}

fn format_timeout(timeout: Duration) -> String {
    match timeout.subsec_millis() {
        0 => format!("{}s", timeout.as_secs()),
        _ => format!("{}ms", timeout.as_millis()),
    }
}

/// Derives a valid job name from the name of a program.
pub(super) fn derive_job_name(module: &str) -> String {
    let stem = match module.parse::<ModuleReference>() {
        Ok(published) if !module.ends_with(".wasm") && runtime_for_script(module).is_none() => {
            published.name.rsplit('.').next().unwrap_or_default().into()
        }
        _ => Path::new(module)
            .file_stem()
            .map(|stem| stem.to_string_lossy().to_lowercase())
            .unwrap_or_default(),
    };
    let sanitize = |c: char| {
        if c.is_ascii_lowercase() || c.is_ascii_digit() {
            c
        } else {
            '-'
        }
    };
    let name: String = stem.chars().map(sanitize).take(NAME_BYTES_MAX).collect();
    let name = name.trim_matches('-');
    if name.is_empty() || module.starts_with("blake3:") {
        FALLBACK_JOB_NAME.into()
    } else {
        name.into()
    }
}
