//! `swarm submit` and `swarm validate`: loading, validating and submitting job files.

use std::io::Read;
use std::path::Path;

use schemars::JsonSchema;
use serde::Serialize;
use swarm_api::view::{ListResponse, SubmitResponse, parse_hash};
use swarm_api::{
    ApiError, Diagnostic, ErrorCode, JobFileDiagnosticCode, RemoteNodeClient, display,
    format_error_chain,
};
use swarm_client::blocking::block_on_thread;
use swarm_client::environment::{BuiltEnvironment, JobFileSubmitter, record_images};
use swarm_client::follow::{WaitOptions, WantedResults};
use swarm_client::outputs::check_new_directory;
use swarm_client::printing::LogOptions;
use swarm_client::receive::{OutputDestination, ReceiveOptions, receive_results};
use swarm_client::replication::warn_if_alone;
use swarm_client::submit::{SubmissionMode, upload_and_submit};
use swarm_jobfile as jobfile;
use swarm_jobfile::{
    JOB_FILE_BYTES_MAX, JobFileError, JobFileLoadOptions, JobFileTable, JobReadyToSign,
    SubmitterResolver, check_extensions, text,
};
use swarm_protocol::{Hash, LABELS_MAX};

use super::args::{self, GlobalArgs};
use super::node::{CliNodeConnection, node_dir};
use super::output::{self, CliOutputFormat, sanitize};
use super::wait::{detach_on_interrupt, replicate_on_interrupt, report_job_result};
use crate::interrupts::cancel_on_interrupt;
use crate::module_check::validate_module;
use crate::terminal;

/// Maximum number of skipped files to list. The rest are only counted.
const SKIPPED_LISTED_MAX: usize = 8;
/// The file argument that means standard input.
const STDIN_ARG: &str = "-";
/// Schema name for the output of `swarm submit`.
pub(super) const SUBMITTED_SCHEMA: &str = "swarm.submitted/1";
/// Schema name for a list of [`JobFileValidationResult`].
pub(super) const VALIDATION_SCHEMA: &str = "swarm.validate/1";

/// Runs `swarm submit`.
pub(super) async fn submit(global: &GlobalArgs, args: &args::SubmitArgs) -> Result<(), ApiError> {
    let client = (!args.local).then(|| node_dir(global)).transpose()?;
    let submitter = JobFileSubmitter::new(
        terminal::frontend(),
        client.map(|dir| RemoteNodeClient::new(&dir)),
    );
    let (mut plan, environments) = load_job_file(
        &args.file,
        args.name.clone(),
        args.set.clone(),
        PublishedModuleResolver::new(global, args.local)?,
        &submitter,
    )?;
    let options = &mut plan.spec.options;
    options.priority = args.priority.unwrap_or(options.priority);
    options.reuse |= args.reuse;
    options.labels.extend(args.labels.iter().cloned());
    if options.labels.len() > LABELS_MAX {
        return Err(ApiError::new(
            ErrorCode::Usage,
            format!("a job can have at most {LABELS_MAX} labels"),
        ));
    }
    if let Some(directory) = args.get.as_ref().filter(|_| options.volunteers) {
        check_new_directory(directory)?;
    }
    let node = CliNodeConnection::open(global, args.local, &plan.spec).await?;
    let result = submit_plan(global, args, &node, &plan, &environments).await;
    node.close().await;
    result
}

async fn submit_plan(
    global: &GlobalArgs,
    args: &args::SubmitArgs,
    node: &CliNodeConnection,
    plan: &JobReadyToSign,
    environments: &[BuiltEnvironment],
) -> Result<(), ApiError> {
    let client = node.client();
    let local = node.is_embedded();
    let mode = match args.get {
        Some(_) => SubmissionMode::Attached,
        None => SubmissionMode::Detached,
    };
    let submission = upload_and_submit(client, plan, environments, mode);
    let submitted = cancel_on_interrupt(client, submission).await?;
    // With an in-process node, the job id is useless once the command exits, so print it to
    // standard error and keep standard output for the tasks' output.
    if local {
        stderr_line!("{}", submitted.id)
    } else {
        print_submitted(global.output, &submitted)?;
        warn_if_alone(client, &submitted.job).await;
    }
    for stage in &submitted.reuse {
        stderr_line!("{stage}");
    }
    if !(args.wait || args.follow || local || args.get.is_some()) {
        return Ok(());
    }
    let stdout_only = LogOptions {
        wanted: WantedResults {
            streams: [true, false],
            ..WantedResults::OUTPUT
        },
        ..LogOptions::PASSTHROUGH
    };
    let options = ReceiveOptions {
        wait: WaitOptions {
            is_attached: mode == SubmissionMode::Attached,
            is_acknowledged: submitted.acknowledged,
            ..WaitOptions::default()
        },
        logs: match local {
            true => Some(LogOptions::PASSTHROUGH.without_piped_stdout(&plan.spec)),
            false => args.follow.then_some(stdout_only),
        },
        streams_logs: args.follow,
        destination: args.get.clone().map(|directory| OutputDestination {
            directory,
            replace: args.force,
            working_directory_read_at: None,
        }),
    };
    let finish = async {
        let received = receive_results(client, &submitted.job, options).await?;
        report_job_result(client, &received.tree).await?;
        received.completeness
    };
    match mode {
        SubmissionMode::Attached => replicate_on_interrupt(client, &submitted, finish).await,
        SubmissionMode::Detached => detach_on_interrupt(&submitted.id, local, finish).await,
    }
}

pub(super) fn print_submitted(
    format: CliOutputFormat,
    submitted: &SubmitResponse,
) -> Result<(), ApiError> {
    output::print_object(format, SUBMITTED_SCHEMA, submitted, &submitted.id, || {
        format!("{}\n", submitted.id)
    })
}

/// Loads a job file (or standard input) and the files it references, and builds its environments.
/// Blocking is fine, because the command has nothing else to do.
pub(super) fn load_job_file(
    path: &Path,
    name: Option<String>,
    set: Vec<(String, String)>,
    resolver: PublishedModuleResolver,
    submitter: &JobFileSubmitter,
) -> Result<(JobReadyToSign, Vec<BuiltEnvironment>), ApiError> {
    let loaded = try_load(path, name, set, resolver, submitter)?;
    let mut plan = loaded.map_err(|error| match submitter.take_failure() {
        Some(failure) if failure.code == ErrorCode::Unreachable => failure,
        Some(failure) => ApiError::new(failure.code, format_error_chain(&error))
            .hint(failure.hint)
            .remedy(failure.remedy.map(|it| *it)),
        None => job_file_error(&error, path),
    })?;
    warn_about_skipped_files(&plan);
    let environments = submitter.take_environments();
    record_images(&*terminal::frontend(), &mut plan.spec, &environments);
    Ok((plan, environments))
}

/// Warns about files in a job's input directories that were skipped, and about credentials.
pub(super) fn warn_about_skipped_files(plan: &JobReadyToSign) {
    let named = plan
        .files
        .skipped
        .iter()
        .take(SKIPPED_LISTED_MAX)
        .map(|it| format!("warning: {} and was skipped", sanitize(it)));
    let more = plan.files.skipped.len().saturating_sub(SKIPPED_LISTED_MAX);
    let more = (more > 0).then(|| {
        format!(
            "warning: also skipped {}",
            display::pluralize(more as u64, "other file")
        )
    });
    let others = plan
        .files
        .warnings
        .iter()
        .map(|it| format!("warning: {}", sanitize(it)));
    named
        .chain(more)
        .chain(others)
        .for_each(|line| stderr_line!("{line}"));
}

fn try_load(
    path: &Path,
    name: Option<String>,
    set: Vec<(String, String)>,
    resolver: PublishedModuleResolver,
    submitter: &JobFileSubmitter,
) -> Result<Result<JobReadyToSign, JobFileError>, ApiError> {
    let resolve = |reference: &str| resolver.resolve(reference);
    let options = load_options(name, set, &resolve, Some(submitter));
    if path == Path::new(STDIN_ARG) {
        return Ok(jobfile::parse(
            &read_stdin()?,
            Path::new("."),
            "standard input",
            &options,
        ));
    }
    if path
        .extension()
        .is_some_and(|extension| extension == "wasm")
    {
        let message = format!("`{}` is a module, not a job file", path.display());
        return Err(ApiError::new(ErrorCode::Invalid, message)
            .hint(format!("run `swarm module run {}` instead", path.display())));
    }
    Ok(jobfile::load(path, &options))
}

/// Reads the job that a command line describes. Its paths are relative to the working directory.
pub(crate) fn parse_value(
    job: &JobFileTable,
    resolver: &PublishedModuleResolver,
) -> Result<JobReadyToSign, JobFileError> {
    let resolve = |reference: &str| resolver.resolve(reference);
    swarm_jobfile::parse_value(
        job,
        Path::new("."),
        "the command line",
        &load_options(None, Vec::new(), &resolve, None),
    )
}

/// Returns the load options for the user's own job file, which may reference any local file.
fn load_options<'a>(
    name: Option<String>,
    param_values: Vec<(String, String)>,
    resolve: &'a dyn Fn(&str) -> Result<Hash, String>,
    submitter: Option<&'a dyn SubmitterResolver>,
) -> JobFileLoadOptions<'a> {
    JobFileLoadOptions {
        name,
        param_values,
        user_files: Some(swarm_client::job_file_rules),
        list_memory_bytes_max: None,
        validate: &validate_module,
        resolve,
        submitter,
    }
}

/// Resolves the names of published modules to hashes.
#[derive(Debug)]
pub(super) enum PublishedModuleResolver {
    /// Resolve names through this node, which must be running.
    Required(RemoteNodeClient),
    /// Resolve names through this node if it is running. Otherwise, assume that every name is
    /// published.
    BestEffort(RemoteNodeClient),
    /// Reject all names, because an embedded node has no published modules.
    Unavailable,
}

impl PublishedModuleResolver {
    /// Creates a resolver for the configured node, or for an embedded one if `local` is set.
    pub(super) fn new(global: &GlobalArgs, local: bool) -> Result<Self, ApiError> {
        Ok(if local {
            Self::Unavailable
        } else {
            Self::Required(RemoteNodeClient::new(&node_dir(global)?))
        })
    }

    fn resolve(&self, reference: &str) -> Result<Hash, String> {
        match self {
            Self::Required(client) => {
                resolve_blocking(client, reference).map_err(|failure| failure.message)
            }
            Self::BestEffort(client) => match resolve_blocking(client, reference) {
                Err(failure) if failure.code == ErrorCode::Unreachable => {
                    Ok(Hash::of(reference.as_bytes()))
                }
                found => found.map_err(|failure| failure.message),
            },
            Self::Unavailable => {
                Err("an embedded swarm has no published modules; use a file path".into())
            }
        }
    }
}

/// Resolves a module reference through the node.
fn resolve_blocking(client: &RemoteNodeClient, reference: &str) -> Result<Hash, ApiError> {
    let module = block_on_thread(async || client.module(reference).await)?;
    check_extensions(reference, &module.extensions)
        .map_err(|error| ApiError::new(ErrorCode::Invalid, error.to_string()))?;
    parse_hash(&module.wasm)
}

/// Converts a job file error into a CLI error with a hint. `path` is the argument as the user gave
/// it.
fn job_file_error(error: &JobFileError, path: &Path) -> ApiError {
    let failure = ApiError::new(ErrorCode::Invalid, format_error_chain(error));
    let shown_path = path.display();
    match error {
        JobFileError::NotFound(_) => {
            failure.hint("paths are relative to the current directory; run `ls *.toml` to list its job files")
        }
        JobFileError::InvalidName(_) => ApiError {
            code: ErrorCode::Usage,
            ..failure
        }
        .hint("choose a valid name, such as `--name my-job`"),
        JobFileError::Unreadable { .. } if path.is_dir() => failure.hint(format!(
            "pass a job file instead of a directory, such as `{shown_path}/job.toml`"
        )),
        JobFileError::Invalid(diagnostics) => match diagnostics.first().code() {
            JobFileDiagnosticCode::File => failure.hint(format!(
                "paths are relative to the job file; fix the path, then run `swarm validate {shown_path}`"
            )),
            JobFileDiagnosticCode::Module => failure.hint("run `swarm module ls` to list the published modules"),
            JobFileDiagnosticCode::Parameter => {
                failure.hint("set the job's parameters with `--set NAME=VALUE`")
            }
            JobFileDiagnosticCode::UnknownKey => failure.hint("run `swarm schema job` to list all job file keys"),
            _ => failure.hint(format!("fix the error, then run `swarm validate {shown_path}`")),
        },
        _ => failure.hint(format!("run `swarm validate {shown_path}` to check the job file")),
    }
}

fn read_stdin() -> Result<String, ApiError> {
    let mut bytes = Vec::new();
    let limited = std::io::stdin()
        .lock()
        .take(JOB_FILE_BYTES_MAX as u64 + 1)
        .read_to_end(&mut bytes);
    limited.map_err(|error| {
        ApiError::with_cause(ErrorCode::Invalid, "cannot read standard input", &error)
    })?;
    text::decode(bytes).map_err(|why| {
        ApiError::new(
            ErrorCode::Invalid,
            format!("standard input is not text: {why}"),
        )
    })
}

/// The result of validating one job file.
#[derive(Serialize, JsonSchema)]
pub(super) struct JobFileValidationResult {
    file: String,
    valid: bool,
    name: String,
    stages: usize,
    tasks: u64,
    /// The first of `errors`; absent if the file is valid.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<Diagnostic>,
    /// All errors found. Fixing one may reveal others.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    errors: Vec<Diagnostic>,
    /// Files in the job's input directories that are skipped, each with the reason.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    left_out: Vec<String>,
}

impl output::TableRow for JobFileValidationResult {
    const HEADER: &'static [&'static str] = &["FILE", "VALID", "NAME", "STAGES", "TASKS"];

    fn cells(&self) -> Vec<String> {
        let valid = if self.valid { "yes" } else { "no" };
        vec![
            sanitize(&self.file),
            valid.into(),
            self.name.clone(),
            self.stages.to_string(),
            self.tasks.to_string(),
        ]
    }

    fn id(&self) -> String {
        self.name.clone()
    }
}

/// Runs `swarm validate`.
pub(super) async fn validate(
    global: &GlobalArgs,
    args: &args::ValidateArgs,
) -> Result<(), ApiError> {
    let mut items = Vec::new();
    let mut last_failure = None;
    for file in &args.files {
        let resolver =
            PublishedModuleResolver::BestEffort(RemoteNodeClient::new(&node_dir(global)?));
        let loaded = try_load(
            file,
            None,
            args.set.clone(),
            resolver,
            &JobFileSubmitter::preview(terminal::frontend()),
        )?;
        let spec = loaded.as_ref().map(|plan| &plan.spec).ok();
        let errors = loaded
            .as_ref()
            .err()
            .map(JobFileError::diagnostics)
            .unwrap_or_default();
        items.push(JobFileValidationResult {
            file: file.display().to_string(),
            valid: spec.is_some(),
            name: spec.map(|spec| spec.name.clone()).unwrap_or_default(),
            stages: spec.map_or(0, |spec| spec.stages.len()),
            tasks: spec.map_or(0, swarm_protocol::JobSpec::tasks),
            error: errors.first().cloned(),
            errors,
            left_out: loaded
                .as_ref()
                .map(|plan| plan.files.skipped.clone())
                .unwrap_or_default(),
        });
        match loaded {
            Ok(plan) => warn_about_skipped_files(&plan),
            // Hold back the latest error, which is returned for the caller to print, and print the
            // one that it replaces.
            Err(error) => last_failure
                .replace(job_file_error(&error, file))
                .iter()
                .for_each(super::print_error),
        }
    }
    output::print_list(global.output, &ListResponse::new(VALIDATION_SCHEMA, items))?;
    last_failure.map_or(Ok(()), Err)
}
