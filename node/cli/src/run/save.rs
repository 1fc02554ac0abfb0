//! `swarm run --save`: writes a job file instead of running the job.
//!
//! A job file has no workspace. Its tasks get copies of the input files in an otherwise empty
//! working directory, so a command line that needs more is refused.

use std::fs::File;
use std::io::Write as _;
use std::path::Path;

use swarm_api::{ApiError, ErrorCode};
use swarm_jobfile::JobFileTable;
use swarm_parallel::{ExpandedCommand, OutputGrouping};
use swarm_protocol::limits::{INPUTS_MAX, STDOUT_BYTES_MAX};
use swarm_protocol::workspace::{CommandPart, WorkspacePath};
use swarm_workspace::capture::CapturedWorkspace;

use super::command_job::CommandJobBuilder;
use super::program::first_used;
use super::software::{SHELL, explicit_variable_names, with_software_keys};
use super::{diagnostics, dry_run};
use crate::environment::JobFileSubmitter;
use crate::stdin;
use crate::submit::{PublishedModuleResolver, parse_value};

/// Writes a job file with one task for each command.
pub(super) fn save_commands(path: &Path, builder: &CommandJobBuilder<'_>) -> Result<(), ApiError> {
    check_options(builder)?;
    let args = builder.args;
    let commands = builder.captured.commands.expanded.iter();
    let lines = commands.map(line).collect::<Result<Vec<_>, _>>()?;
    let stdin = args.stdin.as_ref().map(|file| file.display().to_string());
    let retries = args.parallel.attempts().saturating_sub(1);
    let limits = JobFileTable::new().with("stdout", format!("{}MiB", STDOUT_BYTES_MAX >> 20));
    let task = JobFileTable::new()
        .with("command", vec![SHELL, "-c", "{{ item }}"])
        .with("each", JobFileTable::new().with("items", lines))
        .with_optional(
            "stdin",
            stdin.map(|file| JobFileTable::new().with("file", file)),
        )
        .with_non_empty("inputs", inputs(&builder.captured.workspace)?)
        .with_non_empty("env", variables(builder))
        .with_optional("retry", (retries > 0).then_some(retries))
        .with("limits", limits);
    let job = builder.job(with_software_keys(task, args));
    let submitter = JobFileSubmitter::preview();
    parse_value(
        &job,
        &PublishedModuleResolver::Unavailable,
        Some(&submitter),
    )
    .map_err(|error| {
        let cause = diagnostics::invalid_job(&error, None).message;
        ApiError::new(ErrorCode::Invalid, format!("cannot save the job: {cause}"))
            .hint("correct the option, or run the command without `--save`")
    })?;
    write_job_file(path, &job)?;
    stderr_line!(
        "hint: fetch its results with `swarm get` and `swarm logs`; unlike `swarm run`, its tasks see only the listed inputs and variables, and change no files here"
    );
    Ok(())
}

/// Writes a job file. It must be in the working directory, because its paths are relative.
pub(super) fn write_job_file(path: &Path, job: &JobFileTable) -> Result<(), ApiError> {
    if path.components().count() != 1 {
        let message = "--save requires a file name in the current directory, because the job file uses relative paths";
        return Err(ApiError::new(ErrorCode::Usage, message)
            .hint("use a plain file name, such as `--save job.toml`"));
    }
    let text = job.to_toml();
    let written = File::create_new(path).and_then(|mut file| file.write_all(text.as_bytes()));
    written.map_err(|error| {
        let context = format!("cannot write `{}`", path.display());
        ApiError::with_cause(ErrorCode::Failed, &context, &error)
    })?;
    stderr_line!(
        "hint: run `swarm submit {} --wait` to run the job",
        path.display()
    );
    Ok(())
}

/// Refuses the options that a job file has no key for.
fn check_options(builder: &CommandJobBuilder<'_>) -> Result<(), ApiError> {
    let args = builder.args;
    let commands = &builder.captured.commands.expanded;
    let output = args.parallel.output();
    let is_stream = |path: &Path| path == Path::new(stdin::ARGUMENT) || !path.is_file();
    let has_other_halt = args.parallel.halt().is_some() && builder.failures_max() == u32::MAX;
    let prints_differently =
        output.verbose || output.trace || !matches!(output.grouping, OutputGrouping::Grouped);
    let features = [
        ("`--pipe`", args.parallel.splits_input()),
        (
            "`--stdin` with a pipe",
            args.stdin.as_deref().is_some_and(is_stream),
        ),
        ("a `--halt` policy other than `now,fail=N`", has_other_halt),
        ("`--tag`", commands.iter().any(|it| it.tag.is_some())),
        ("`--joblog`", output.joblog.is_some()),
        ("options for how output is printed", prints_differently),
    ];
    first_used(features).map_or(Ok(()), |feature| Err(inexpressible(feature)))
}

fn line(command: &ExpandedCommand) -> Result<String, ApiError> {
    if command.line.contains(&CommandPart::SlotNumber) {
        return Err(inexpressible("`{%}`"));
    }
    String::from_utf8(dry_run::render(command, 1))
        .map_err(|_| inexpressible("a command that is not valid UTF-8"))
}

/// Builds the `inputs` table, which copies every file that would be sent into each task's working
/// directory.
fn inputs(workspace: &CapturedWorkspace) -> Result<JobFileTable, ApiError> {
    let manifest = &workspace.manifest;
    let relative = |path: &WorkspacePath| {
        let bytes = path
            .strip_prefix(&manifest.working_directory)
            .ok_or_else(|| {
                inexpressible(&format!("`{path}`, which is outside the working directory"))
            })?;
        String::from_utf8(bytes.to_vec())
            .map_err(|_| inexpressible(&format!("`{path}`, which is not valid UTF-8")))
    };
    let named = workspace.tasks.iter().flat_map(|task| &task.writable);
    for path in named.chain(&manifest.writable) {
        relative(path)?;
    }
    let count = workspace.sent_paths.len();
    if count > INPUTS_MAX {
        let feature = format!("{count} input files; the limit is {INPUTS_MAX}");
        return Err(inexpressible(&feature).hint(
            "leave out files with `--exclude`, or write a job file with `each = { files = \"GLOB\" }`",
        ));
    }
    let input = |path| {
        let path = relative(path)?;
        let source = JobFileTable::new().with("file", path.as_str());
        Ok((path, source.with("here", "copy")))
    };
    workspace.sent_paths.keys().map(input).collect()
}

/// Builds the `env` table from the variables that `--env` names.
fn variables(builder: &CommandJobBuilder<'_>) -> JobFileTable {
    let names = explicit_variable_names(builder.args);
    let all = builder.captured.workspace.manifest.variables.iter();
    all.filter(|(name, _)| names.contains(name.as_str()))
        .map(|(name, value)| (name.as_str(), value.as_str().replace("{{", "{{ '{{' }}")))
        .collect()
}

fn inexpressible(feature: &str) -> ApiError {
    ApiError::new(
        ErrorCode::Usage,
        format!("a job file cannot express {feature}"),
    )
    .hint("run the command without `--save`; add `--detach` to leave it running in the swarm")
}
