//! Runs a WebAssembly program: builds the job that is equivalent to the command line, and submits
//! it like a job file.
//!
//! See also: `wasm_delivery` prints the output and downloads the files.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use swarm_api::{ApiError, ErrorCode};
use swarm_executor::WasmModuleInfo;
use swarm_jobfile::{JobFileTable, MODULE_BYTES_MAX, ModuleReference, text};

use super::diagnostics;
use super::job_options::{STAGE_NAME, job_keys, with_task_keys};
use super::program::{WasmProgram, check_wasm_options};
use super::target::RunTarget;
use crate::args::{GlobalArgs, RunArgs};
use crate::modules::read_limited;
use crate::stdin;
use crate::submit::{
    PublishedModuleResolver, SubmissionMode, parse_value, upload_and_submit,
    warn_about_skipped_files,
};
use crate::wait::{abort_on_interrupt, replicate_on_interrupt};

/// The WASI import that a module needs in order to read files, including standard input.
const READ_IMPORT: &str = "fd_read";

/// A command line for a WebAssembly program, with standard input read as far as it is needed.
pub(super) struct WasmInvocation<'a> {
    pub(super) options: &'a RunArgs,
    program: WasmProgram,
    /// The file with one item on each line.
    lines: Option<PathBuf>,
    /// The file that tasks read as standard input.
    stdin: Option<PathBuf>,
}

/// Runs `swarm run` for a WebAssembly program.
pub(super) async fn run(
    global: &GlobalArgs,
    args: &RunArgs,
    program: WasmProgram,
) -> Result<(), ApiError> {
    let invocation = WasmInvocation::read(args, program)?;
    let target = RunTarget::discover(global, args).await?;
    let job = invocation.job(target.total_slots())?;
    let resolver = PublishedModuleResolver::new(global, target.is_embedded())?;
    let plan = parse_value(&job, &resolver, None)
        .map_err(|error| diagnostics::invalid_job(&error, Some(&invocation.program)))?;
    invocation.check_no_overwrite()?;
    warn_about_skipped_files(&plan);
    let node = target.connect(global, &plan.spec).await?;
    let result = async {
        let submission = upload_and_submit(node.client(), &plan, &[], SubmissionMode::Attached);
        let submitted = abort_on_interrupt(node.is_embedded(), submission).await?;
        super::print_reuse(&submitted);
        let delivery = invocation.deliver(&node, &submitted);
        replicate_on_interrupt(node.client(), &submitted, node.is_embedded(), delivery).await
    }
    .await;
    node.close().await;
    result
}

impl<'a> WasmInvocation<'a> {
    /// Checks the options, and reads standard input if `--each-line` or the tasks need it. Without
    /// `--stdin`, tasks get what is piped into `swarm run`.
    pub(super) fn read(options: &'a RunArgs, program: WasmProgram) -> Result<Self, ApiError> {
        check_wasm_options(options)?;
        let is_dash = |path: &Option<PathBuf>| path.as_deref() == Some(Path::new(stdin::ARGUMENT));
        let is_for_lines = is_dash(&options.each_line);
        let is_piped = options.stdin.is_none() && !is_for_lines && stdin::is_piped();
        let is_forwarded = is_dash(&options.stdin) || is_piped;
        let is_for_tasks = is_forwarded && may_read_stdin(&program);
        let has_bytes = (is_for_lines || is_for_tasks) && stdin::spool().map_err(stdin_error)?;
        let lines = if is_for_lines {
            Some(stdin::PATH.into())
        } else {
            options.each_line.clone()
        };
        let stdin = if is_forwarded {
            (is_for_tasks && has_bytes).then(|| stdin::PATH.into())
        } else {
            options.stdin.clone()
        };
        Ok(Self {
            options,
            program,
            lines,
            stdin,
        })
    }

    /// Whether the job has a task for each number or line, rather than a single task.
    pub(super) const fn has_items(&self) -> bool {
        self.options.range.is_some() || self.lines.is_some()
    }

    /// Builds the job for a swarm that can run `total_slots` tasks at once.
    pub(super) fn job(&self, total_slots: u32) -> Result<JobFileTable, ApiError> {
        let options = self.options;
        let task = match &self.program {
            WasmProgram::Module(module) => {
                JobFileTable::new().with("wasm", module_reference(module))
            }
            WasmProgram::Script(script) => JobFileTable::new().with("script", script.as_str()),
        };
        let each = self.lines.as_deref().map(|file| path_table("lines", file));
        let stdin = self.stdin.as_deref().map(|file| path_table("file", file));
        let task = task
            .with_non_empty("args", self.arguments()?)
            .with_optional("array", options.range.as_deref())
            .with_optional("each", each)
            .with_optional("stdin", stdin)
            .with_non_empty("inputs", self.inputs()?)
            .with_non_empty("outputs", options.outputs.clone());
        let tasks = JobFileTable::new().with(STAGE_NAME, with_task_keys(task, options, Vec::new()));
        let concurrency = options.parallel.concurrency(total_slots);
        Ok(job_keys(options, self.program.name(), concurrency).with("task", tasks))
    }

    fn arguments(&self) -> Result<Vec<&str>, ApiError> {
        let words = self.options.words.iter().skip(1);
        words.map(|word| as_utf8(word)).collect()
    }

    /// Builds the `inputs` table from the `--include` options.
    fn inputs(&self) -> Result<JobFileTable, ApiError> {
        let mut all = BTreeMap::new();
        for spec in &self.options.includes {
            let (path, source) = parse_input(as_utf8(spec.as_os_str())?, &self.options.exclude)?;
            if all.insert(path.clone(), source).is_some() {
                let message = format!("two `--include` options have the same destination `{path}`");
                return Err(ApiError::new(ErrorCode::Usage, message)
                    .hint("choose another destination with `--include SRC:DST`"));
            }
        }
        Ok(all.into_iter().collect())
    }
}

/// Whether the program can read standard input. If it cannot, `swarm run` does not wait for the end
/// of a pipe.
fn may_read_stdin(program: &WasmProgram) -> bool {
    let WasmProgram::Module(module) = program else {
        return true;
    };
    let path = Path::new(module);
    let imports_read = |bytes: Vec<u8>| {
        let inspection = WasmModuleInfo::inspect(&bytes);
        inspection.is_ok_and(|module| module.imports.iter().any(|it| it.name == READ_IMPORT))
    };
    if path.exists() {
        read_limited(path, MODULE_BYTES_MAX).is_ok_and(imports_read)
    } else {
        !module.ends_with(".wasm")
    }
}

fn as_utf8(word: &std::ffi::OsStr) -> Result<&str, ApiError> {
    word.to_str().ok_or_else(|| {
        let message = format!("`{}` is not valid UTF-8", word.display());
        ApiError::new(ErrorCode::Usage, message)
            .hint("pass binary data to a WebAssembly program with `--stdin FILE`")
    })
}

fn stdin_error(error: io::Error) -> ApiError {
    ApiError::with_cause(ErrorCode::Failed, "cannot read standard input", &error)
}

/// Returns the job file's `wasm` value for a module argument. An existing file takes precedence
/// over a published name.
fn module_reference(text: &str) -> String {
    let published = || !text.ends_with(".wasm") && text.parse::<ModuleReference>().is_ok();
    if text.contains('@') || Path::new(text).exists() || !published() {
        text.into()
    } else {
        format!("{text}@*")
    }
}

/// Builds the table `{ key = "path" }`.
fn path_table(key: &str, toml_path: &Path) -> JobFileTable {
    JobFileTable::new().with(key, toml_path.to_string_lossy().into_owned())
}

/// Parses `SRC[:DST]` into the path that the task sees and the table for its source. DST defaults
/// to the file name of SRC.
fn parse_input(spec: &str, exclude: &[String]) -> Result<(String, JobFileTable), ApiError> {
    let (source, destination) = split_input_spec(spec);
    let source = text::resolve_unicode_path(Path::new(source));
    let file_name = || {
        source
            .file_name()
            .map(|name| name.to_string_lossy().into_owned())
    };
    let nameless = || {
        let message = format!("`--include {spec}` has no destination name");
        ApiError::new(ErrorCode::Usage, message)
            .hint(format!("name it with `--include {spec}:NAME`"))
    };
    let destination = destination.or_else(file_name).ok_or_else(nameless)?;
    if source.is_dir() {
        Ok((
            destination,
            path_table("dir", &source).with_non_empty("exclude", exclude.to_vec()),
        ))
    } else {
        Ok((destination, path_table("file", &source)))
    }
}

/// Splits `SRC[:DST]`. Both parts may contain colons, so the longest SRC that exists wins.
fn split_input_spec(spec: &str) -> (&str, Option<String>) {
    let exists = |path: &str| {
        text::resolve_unicode_path(Path::new(path))
            .symlink_metadata()
            .is_ok()
    };
    if exists(spec) {
        return (spec, None);
    }
    let splits = || {
        spec.rmatch_indices(':')
            .map(|(at, _)| (&spec[..at], &spec[at + 1..]))
    };
    let split = splits()
        .find(|(source, _)| exists(source))
        .or_else(|| splits().next());
    split.map_or((spec, None), |(source, destination)| {
        (source, Some(destination.to_owned()))
    })
}
