//! `swarm module run`: builds the job file that is equivalent to the command line, submits it, and
//! receives its output and files.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use swarm_api::view::{JobFailureRemedy, JobStatusExplanation, SubmitResponse};
use swarm_api::{ApiError, ErrorCode};
use swarm_client::follow::WaitOptions;
use swarm_client::outputs::check_new_directory;
use swarm_client::printing::LogOptions;
use swarm_client::receive::{OutputDestination, ReceiveOptions, receive_results};
use swarm_client::submit::{SubmissionMode, upload_and_submit};
use swarm_executor::WasmModuleInfo;
use swarm_jobfile::{JobFileTable, MODULE_BYTES_MAX, ModuleReference, text};
use swarm_protocol::{JobState, WORKING_DIRECTORY};

use crate::args::{GlobalArgs, ModuleRunArgs};
use crate::interrupts::cancel_on_interrupt;
use crate::job_options::{STAGE_NAME, invalid_job};
use crate::module_arguments::{ModuleArguments, read_limited};
use crate::node::{CliNodeConnection, NO_NODE_NOTICE, is_node_running, node_dir};
use crate::stdin;
use crate::submit::{PublishedModuleResolver, parse_value, warn_about_skipped_files};
use crate::wait::{replicate_on_interrupt, report_job_result_with_hint};

/// A command line of `swarm module run`, with standard input read as far as it is needed.
struct ModuleInvocation<'a> {
    options: &'a ModuleRunArgs,
    /// The file with one item on each line.
    lines: Option<PathBuf>,
    /// The file that tasks read as standard input.
    stdin: Option<PathBuf>,
    arguments: ModuleArguments,
    /// Whether the tasks' new files are delivered.
    keeps_working_directory: bool,
}

/// Runs `swarm module run`.
pub(crate) async fn run(global: &GlobalArgs, args: &ModuleRunArgs) -> Result<(), ApiError> {
    let read_at = SystemTime::now();
    let Some(job) = ModuleInvocation::read(args)?.job()? else {
        return Ok(());
    };
    let lacks_node =
        !args.local && global.node.is_none() && !is_node_running(&node_dir(global)?).await;
    let is_embedded = args.local || lacks_node;
    let resolver = PublishedModuleResolver::new(global, is_embedded)?;
    let plan = parse_value(&job, &resolver).map_err(|error| {
        invalid_job(&error).hint(match Path::new(&args.module).exists() {
            true => "see `swarm module run --help`, or check the module with `swarm module inspect FILE`",
            false => "pass a `.wasm` file, or one of the published modules that `swarm module ls` lists",
        })
    })?;
    if let Some(directory) = args.get.as_ref().filter(|_| args.volunteers) {
        check_new_directory(directory)?;
    }
    warn_about_skipped_files(&plan);
    if lacks_node {
        stderr_line!("{NO_NODE_NOTICE}");
    }
    let node = CliNodeConnection::open(global, is_embedded, &plan.spec).await?;
    let result = async {
        let submission = upload_and_submit(node.client(), &plan, &[], SubmissionMode::Attached);
        let submitted = cancel_on_interrupt(node.client(), submission).await?;
        crate::run::print_reuse(&submitted);
        let results = receive(args, &node, &submitted, read_at);
        replicate_on_interrupt(node.client(), &submitted, results).await
    }
    .await;
    node.close().await;
    result
}

/// Waits for the job, prints its output and downloads its files.
async fn receive(
    args: &ModuleRunArgs,
    node: &CliNodeConnection,
    submitted: &SubmitResponse,
    read_at: SystemTime,
) -> Result<(), ApiError> {
    let client = node.client();
    let options = ReceiveOptions {
        wait: WaitOptions {
            is_attached: true,
            is_acknowledged: submitted.acknowledged,
            ..WaitOptions::default()
        },
        logs: Some(LogOptions::PASSTHROUGH),
        streams_logs: false,
        destination: Some(OutputDestination {
            directory: args
                .get
                .clone()
                .unwrap_or_else(|| PathBuf::from(&submitted.id)),
            replace: args.force,
            working_directory_read_at: (!args.volunteers).then_some(read_at),
        }),
    };
    let received = receive_results(client, &submitted.job, options).await?;
    if received.tree.summary().state != JobState::Done {
        let hint = |explanation: &_| hint_after_failure(explanation, client.is_embedded);
        report_job_result_with_hint(client, &received.tree, hint).await?;
    }
    received.completeness
}

/// Returns the hint to print after a job has failed. Empty if there is none: other commands cannot
/// see the jobs of an embedded node.
fn hint_after_failure(explanation: &JobStatusExplanation, is_embedded: bool) -> String {
    match explanation.remedy {
        Some(JobFailureRemedy::RaiseLimit) => {
            "run the same command with a higher limit, such as `--memory 8GiB` or `--timeout 2d`"
                .to_owned()
        }
        _ if is_embedded => String::new(),
        Some(JobFailureRemedy::Retry | JobFailureRemedy::AllowNetwork) | None => {
            explanation.hint.clone()
        }
        Some(JobFailureRemedy::FixJob) => {
            format!(
                "run `swarm logs {} --failed` to find the cause, fix it, then run the same command again",
                explanation.id
            )
        }
    }
}

impl<'a> ModuleInvocation<'a> {
    /// Reads standard input if `--each-line` or the tasks need it. Without `--stdin`, tasks get what
    /// is piped into this command.
    fn read(options: &'a ModuleRunArgs) -> Result<Self, ApiError> {
        let module = inspect(&options.module);
        // A published module is not here to be inspected, and a missing file is reported later.
        let may = |is_able: fn(&WasmModuleInfo) -> bool| {
            module
                .as_ref()
                .map_or_else(|| !options.module.ends_with(".wasm"), is_able)
        };
        let may_open_files = may(WasmModuleInfo::may_open_files);
        let arguments = ModuleArguments::expand(options, may_open_files)?;
        let is_dash = |path: &Option<PathBuf>| path.as_deref() == Some(Path::new(stdin::ARGUMENT));
        let is_for_lines = is_dash(&options.each_line);
        let is_piped = options.stdin.is_none() && !is_for_lines && stdin::is_piped();
        let is_forwarded = is_dash(&options.stdin) || is_piped;
        // Otherwise this command need not wait for the end of a pipe.
        let is_for_tasks = is_forwarded && may(WasmModuleInfo::may_read_stdin);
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
            lines,
            stdin,
            arguments,
            keeps_working_directory: may_open_files && !options.volunteers,
        })
    }

    /// Returns `None` if there are no items.
    fn job(self) -> Result<Option<JobFileTable>, ApiError> {
        if self.arguments.is_empty() {
            return Ok(None);
        }
        let options = self.options;
        let each = self.lines.as_deref().map(|file| path_table("lines", file));
        let stdin = self.stdin.as_deref().map(|file| path_table("file", file));
        let module = module_reference(&options.module);
        let task = JobFileTable::new()
            .with("wasm", module.as_str())
            .with_optional("array", options.range.as_deref())
            .with_optional("each", each)
            .with_optional("stdin", stdin)
            .with_non_empty("inputs", self.inputs()?)
            .with_non_empty("outputs", options.outputs.clone())
            .with_optional(
                "outputs",
                self.keeps_working_directory
                    .then(|| outputs_with_working_directory(&options.outputs)),
            )
            .with_optional("timeout", options.timeout.as_deref());
        let task = options
            .job
            .with_task_keys(self.arguments.add_to(task), None, None);
        let job = options.job.job_keys(&program_name(&module), options.jobs);
        Ok(Some(
            job.with_optional("volunteers", options.volunteers.then_some(true))
                .with("task", JobFileTable::new().with(STAGE_NAME, task)),
        ))
    }

    /// Builds the `inputs` table from the `--include` options.
    fn inputs(&self) -> Result<JobFileTable, ApiError> {
        let mut all = BTreeMap::new();
        for spec in &self.options.includes {
            let (path, source) = parse_input(spec, &self.options.exclude)?;
            if all.insert(path.clone(), source).is_some() {
                let message = format!("two `--include` options have the same destination `{path}`");
                return Err(ApiError::new(ErrorCode::Usage, message)
                    .hint("choose another destination with `--include SRC:DST`"));
            }
        }
        Ok(all.into_iter().collect())
    }
}

fn outputs_with_working_directory(declared: &[String]) -> JobFileTable {
    let rule = |is_required: bool| JobFileTable::new().with("required", is_required);
    let declared = declared.iter().map(|it| (it.clone(), rule(true)));
    JobFileTable::from_iter(declared).with(WORKING_DIRECTORY, rule(false))
}

fn inspect(module: &str) -> Option<WasmModuleInfo> {
    let bytes = read_limited(Path::new(module), MODULE_BYTES_MAX).ok()?;
    WasmModuleInfo::inspect(&bytes).ok()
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

/// Returns the part of a module reference after which the job is named. A hash has none.
fn program_name(module: &str) -> String {
    match module.parse::<ModuleReference>() {
        _ if module.starts_with("blake3:") => String::new(),
        Ok(published) if module.contains('@') && !module.ends_with(".wasm") => {
            published.name.rsplit('.').next().unwrap_or_default().into()
        }
        _ => module.into(),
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

#[cfg(test)]
mod tests {
    use crate::parser::Cli;
    use crate::parser::CliSubcommand;
    use clap::Parser as _;
    use insta::assert_snapshot;

    use super::*;
    use crate::args::ModuleSubcommand;

    #[test]
    fn a_command_line_becomes_a_job_file() {
        let options = "-j 2 --stdin a.txt --include scene.json:s.json --include b/c.txt --out x.ppm --range 0..4 --timeout 30s";
        let line = [
            vec!["dir/My_Tool.wasm"],
            options.split(' ').collect(),
            vec!["--", "--x", "y"],
        ]
        .concat();
        assert_snapshot!(job(&line).to_toml(), @r#"
        name = "my-tool"
        max_parallel = 2

        [task.main]
        wasm = "dir/My_Tool.wasm"
        array = "0..4"
        outputs = ["x.ppm"]
        timeout = "30s"
        args = ["--x", "y"]

        [task.main.stdin]
        file = "a.txt"

        [task.main.inputs."c.txt"]
        file = "b/c.txt"

        [task.main.inputs."s.json"]
        file = "scene.json"
        "#);
    }

    #[test]
    fn special_characters_are_escaped_as_valid_toml() {
        let odd = "\u{0}\u{1b}\n\t\u{7f}\"\\é\u{2028}";
        let table: toml::Table = job(&["m.wasm", "--", odd]).to_toml().parse().unwrap();
        assert_eq!(table["task"]["main"]["args"][0].as_str(), Some(odd));
    }

    #[test]
    fn job_is_named_after_its_module() {
        for (module, name) in [("sh.example.loudify", "loudify"), ("blake3:ab", "run")] {
            let text = job(&[module, "--stdin", "a.txt"]).to_toml();
            assert!(text.starts_with(&format!("name = \"{name}\"")), "{text}");
        }
    }

    fn job(line: &[&str]) -> JobFileTable {
        let cli = Cli::parse_from([&["swarm", "module", "run"], line].concat());
        let CliSubcommand::Module(ModuleSubcommand::Run(args)) = cli.command else {
            panic!("module run")
        };
        ModuleInvocation::read(&args)
            .unwrap()
            .job()
            .unwrap()
            .unwrap()
    }
}
