//! Compiles a job file (`job.toml`) into a [`JobSpec`] and the blobs that it references.
//!
//! Invariants of a [`JobReadyToSign`]: the spec passes validation, every hash in it was computed
//! from bytes that were read, and every referenced blob is either part of the prepared job or was
//! given in the file as `blake3:HEX`. Errors are reported here, with their position, before
//! anything is uploaded.
//!
//! A job may also be given as JSON or built as a [`JobFileTable`]. It is then serialized to TOML
//! and read like any other job file.
//!
//! Pipeline: `syntax` parses the text, and `keys` stores each value in its field. `resolve`
//! validates each task table and loads its files, using `fan_out`, `inputs`, `blobs` and `walk`.
//! `stages` sorts the stages topologically, and `environment` adds their software and downloads.
//!
//! Going through TOML leaves one reader to test and fuzz, and the stored source cannot differ from
//! what ran. The size limit of a job file therefore applies to a value's TOML form.
//!
//! See also: the node signs and submits jobs; `template` is also used when a task runs.

mod blob_sets;
mod blobs;
mod conditions;
mod definition;
mod environment;
mod error;
mod fan_out;
mod inputs;
mod keys;
mod module_reference;
mod naming;
mod params;
mod parsed;
mod preview;
mod resolve;
mod schema;
mod stages;
mod submitter;
mod syntax;
mod template;
#[cfg(test)]
mod tests;
pub mod text;
mod user_files;
mod volunteer_outputs;
mod walk;
mod working_directory;
mod workspace;

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use schemars::Schema;
use serde_json::json;
use swarm_protocol::{
    Hash, JOB_SPEC_BYTES_MAX, JobFileText, JobSpec, NodeId, PROTOCOL_VERSION,
    SOURCE_TEXT_BYTES_MAX, StageSpec, codec,
};

pub use blobs::{
    BlobContentSource, LIST_BYTES_MAX, LocalBlobToUpload, MODULE_BYTES_MAX, SelectedFiles,
};
pub use definition::{JobFileTable, JobFileValue};
pub use error::{JobFileDiagnostics, JobFileError, RenderedDiagnostic};
pub use module_reference::{ModuleReference, ModuleReferenceError, check_extensions, resolve};
pub use preview::preview;
pub use template::{
    JobParams, RenderError, STRING_BYTES_MAX, TemplateVariables, render, task_variables,
};
pub use user_files::{FoundFileVerdict, UserFileRules, UserFileRulesFactory};
pub use volunteer_outputs::VolunteerOutputRules;
pub use walk::GLOB_FILES_MAX;
pub use workspace::{AttachWorkspaceError, WorkspaceAttachment};

pub use blobs::file_stamp;
pub use error::JobFileErrorWithSpan;
pub use inputs::{STDIN_BYTES_MAX, UPSTREAM_FILES_MAX};
pub use naming::check_shared_dir as check_folder;
pub use parsed::ShipSetting;
pub use submitter::{
    ImageSelection, ResolvedEnvironment, StageEnvironmentRequest, SubmitterResolver,
};
pub use template::{
    ARGS_ENV_BYTES_MAX, mentions_index, output_dir, parse_checkpoint_path, render_output_path,
};
pub use walk::{is_glob, output_matcher, output_matches, selects_output};

use blobs::JobBlobLoader;
use error::{JobFileDiagnosticCode, JobFileErrorCollector};
use parsed::{FailedTaskLimit, JobFileTaskDefinition, ParsedJobFile};
use syntax::TomlValue;

/// Maximum size of a job file. The limit on the resulting spec is lower, so a larger file would be
/// rejected anyway.
pub const JOB_FILE_BYTES_MAX: usize = 1024 * 1024;
/// The supported version of the job file format.
const FORMAT_VERSION: i64 = 1;

/// Checks that a module can run from the given exported function. Returns its initial memory in
/// bytes, or an error message.
pub type ModuleValidator<'a> = dyn Fn(&[u8], &str) -> Result<u64, String> + 'a;

/// Resolves a published module name such as `sh.example.loudify@1` to its hash, or returns an error
/// message.
pub type ModuleResolver<'a> = dyn Fn(&str) -> Result<Hash, String> + 'a;

/// Options for reading a job file.
pub struct JobFileLoadOptions<'a> {
    /// Overrides the job name in the file.
    pub name: Option<String>,
    /// Parameter values, as given with `--set`.
    pub param_values: Vec<(String, String)>,
    /// The rules for a job file of the user's. Without them, it may only refer to files within its
    /// own directory.
    pub user_files: Option<UserFileRulesFactory>,
    /// On a node, the memory that a list of items may take while it is read, in bytes.
    pub list_memory_bytes_max: Option<u64>,
    /// Validates each local WebAssembly module.
    pub validate: &'a ModuleValidator<'a>,
    /// Resolves the names of published modules.
    pub resolve: &'a ModuleResolver<'a>,
    /// Ships programs and downloads URLs. Without it, `image`, `conda`, `with`, `ship` and `url`
    /// are errors, and a `command` without `environment` must be installed on the nodes.
    pub submitter: Option<&'a dyn SubmitterResolver>,
}

/// A job that is ready to be signed and submitted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobReadyToSign {
    /// The job spec. Its `submitter`, `submitted_unix_ms` and `nonce` are zero until a node accepts
    /// the job.
    pub spec: JobSpec,
    /// The job's locally available blobs, deduplicated and sorted by hash. Includes `spec.blobs`,
    /// the list of all other blobs, which also covers `blake3:HEX` references.
    pub blobs: Vec<LocalBlobToUpload>,
    pub files: SelectedFiles,
}

/// Reads the job file at `path`, as JSON if its name ends in `.json`. Paths in it are relative to
/// its directory.
pub fn load(path: &Path, options: &JobFileLoadOptions<'_>) -> Result<JobReadyToSign, JobFileError> {
    let file_name = path.display().to_string();
    let bytes = read_bounded(path)?;
    if bytes.len() > JOB_FILE_BYTES_MAX {
        return Err(JobFileError::TooLarge(file_name));
    }
    let text =
        text::decode(bytes).map_err(|reason| JobFileError::NotText(file_name.clone(), reason))?;
    let base = path
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty())
        .unwrap_or(Path::new("."));
    check_request(&text, &file_name, options)?;
    let is_json = path.extension().is_some_and(|it| it == "json");
    let toml = match is_json {
        true => read_json(&text, &file_name)?.to_toml(),
        false => text::normalize(&text).to_string(),
    };
    check_request(&toml, &file_name, options)?;
    let blobs = JobBlobLoader::new(base, options);
    // The lines of a JSON file are not those of its translation.
    let shown_name = Some(file_name.as_str()).filter(|_| !is_json);
    prepare_job(&toml, blobs, options).map_err(|it| it.into_error(&toml, shown_name))
}

fn read_bounded(path: &Path) -> Result<Vec<u8>, JobFileError> {
    let to_error = |source: io::Error| match source.kind() {
        io::ErrorKind::NotFound => JobFileError::NotFound(path.to_owned()),
        _ => JobFileError::Unreadable {
            path: path.to_owned(),
            source,
        },
    };
    let mut bytes = Vec::new();
    let file = File::open(text::resolve_unicode_path(path)).map_err(to_error)?;
    file.take(JOB_FILE_BYTES_MAX as u64 + 1)
        .read_to_end(&mut bytes)
        .map_err(to_error)?;
    Ok(bytes)
}

/// Parses the text of a job file. Paths in it are relative to `base`, and `file_name` is used in
/// diagnostics.
pub fn parse(
    text: &str,
    base: &Path,
    file_name: &str,
    options: &JobFileLoadOptions<'_>,
) -> Result<JobReadyToSign, JobFileError> {
    check_request(text, file_name, options)?;
    let text = text::normalize(text);
    prepare_job(&text, JobBlobLoader::new(base, options), options)
        .map_err(|diagnostics| diagnostics.into_error(&text, Some(file_name)))
}

/// Reads a job from JSON text. Paths in it are relative to `base`; `file_name` is what errors call
/// it.
pub fn parse_json(
    text: &str,
    base: &Path,
    file_name: &str,
    options: &JobFileLoadOptions<'_>,
) -> Result<JobReadyToSign, JobFileError> {
    check_request(text, file_name, options)?;
    parse_value(&read_json(text, file_name)?, base, file_name, options)
}

fn read_json(text: &str, file_name: &str) -> Result<JobFileTable, JobFileError> {
    serde_json::from_str(text).map_err(|source| JobFileError::Json {
        file_name: file_name.to_owned(),
        source,
    })
}

/// Reads a job from a value tree. Paths in it are relative to `base`. Diagnostics have a key path,
/// but no line.
///
/// The job's source, which `swarm show --spec` prints, is [`JobFileTable::to_toml`].
pub fn parse_value(
    job: &JobFileTable,
    base: &Path,
    name: &str,
    options: &JobFileLoadOptions<'_>,
) -> Result<JobReadyToSign, JobFileError> {
    let text = job.to_toml();
    check_request(&text, name, options)?;
    prepare_job(&text, JobBlobLoader::new(base, options), options)
        .map_err(|diagnostics| diagnostics.into_error(&text, None))
}

/// Checks what is known before parsing: the size of the text, and the job name in `options`.
fn check_request(
    text: &str,
    file_name: &str,
    options: &JobFileLoadOptions<'_>,
) -> Result<(), JobFileError> {
    if text.len() > JOB_FILE_BYTES_MAX {
        return Err(JobFileError::TooLarge(file_name.to_owned()));
    }
    if let Some(name) = options
        .name
        .as_ref()
        .filter(|name| naming::check_job_name(name).is_err())
    {
        return Err(JobFileError::InvalidName(name.clone()));
    }
    Ok(())
}

/// Returns the JSON Schema for job files.
pub fn json_schema() -> Schema {
    let program = || json!({ "anyOf": keys::PROGRAM_KEYS.iter().map(|key| json!({ "required": [key] })).collect::<Vec<_>>() });
    let mut schema = keys::JOB_KEYS.json_schema();
    schema["$schema"] = "https://json-schema.org/draft/2020-12/schema".into();
    schema["$id"] = "https://swarm.invalid/schema/job-1.json".into();
    schema["required"] = json!(["name", "task"]);
    // Every task must specify a program unless `[defaults]` does.
    schema["if"] = json!({ "properties": { "defaults": program() }, "required": ["defaults"] });
    schema["else"] = json!({ "properties": { "task": { "additionalProperties": program() } } });
    schema.try_into().expect("the schema is a JSON object")
}

fn prepare_job(
    text: &str,
    mut blobs: JobBlobLoader<'_>,
    options: &JobFileLoadOptions<'_>,
) -> Result<JobReadyToSign, JobFileErrorCollector> {
    let mut file = syntax::parse(text)?;
    let mut job = ParsedJobFile::default();
    let mut diagnostics = JobFileErrorCollector::default();
    // Parse parameters first, because other strings may refer to them.
    keys::JOB_KEYS.parse_key(
        "params",
        &TomlValue::root(&file),
        &mut job,
        &mut diagnostics,
    );
    let params = params::resolve_values(&job.params, &options.param_values, &mut diagnostics)
        .filter(|_| diagnostics.is_empty());
    let Some(params) = params else {
        return Err(diagnostics);
    };
    params::substitute(&mut file, &params, &mut diagnostics);
    let invalid_keys =
        keys::JOB_KEYS.parse_into(&TomlValue::root(&file), &mut job, &mut diagnostics);
    // Stop at an unsupported format version, since the other keys may have different meanings in
    // it.
    if ![0, FORMAT_VERSION].contains(&job.version.value) {
        let message = format!(
            "unsupported job file version {}; expected version {FORMAT_VERSION}",
            job.version.value
        );
        return Err(job.version.error(message).into());
    }
    for (key, is_missing, message) in [
        (
            "name",
            job.name.is_empty() && options.name.is_none(),
            "missing job name; add name = \"…\" at the top of the file",
        ),
        (
            "task",
            job.tasks.is_empty(),
            "the job has no tasks; add a `[task.NAME]` table with `wasm` or `command`",
        ),
    ] {
        if is_missing && !invalid_keys.contains(&key) {
            diagnostics.record(
                JobFileErrorWithSpan::new(&(0..0), message)
                    .with_code(JobFileDiagnosticCode::Missing),
            );
        }
    }
    for task in &mut job.tasks {
        if !diagnostics.is_empty() {
            blobs.disable_hashing();
        }
        resolve::resolve_task(task, &mut blobs, &mut diagnostics);
    }
    let params = JobParams::new(params);
    let mut stages = stages::build(&job.tasks, &params, &mut diagnostics);
    if let Some(task) = job.tasks.iter().find(|task| task.dynamic.value) {
        if job.tasks.len() > 1 {
            diagnostics.record(
                task.dynamic
                    .error("a task with `dynamic` must be the only task in its job"),
            );
        }
        stages.push(StageSpec::expansion());
    }
    diagnostics.into_result()?;
    environment::resolve_external(&mut stages, &job, &params, &mut blobs)?;
    let failures_max = job.max_failures.map(|limit| match limit {
        FailedTaskLimit::Count(count) => count,
        // The float-to-integer cast saturates. The task count (at most 256 stages of 2^24 tasks) is
        // exact in an `f64`.
        FailedTaskLimit::Fraction(fraction) => {
            (stages
                .iter()
                .map(|stage| f64::from(stage.count))
                .sum::<f64>()
                * fraction) as u32
        }
    });
    job.options.has_explicit_retention = job.retention_ms.is_some();
    job.options.retention_ms = job.retention_ms.unwrap_or(job.options.retention_ms);
    job.options.params = JobParams::unwrap_or_clone(params);
    job.options.labels = job
        .labels
        .into_iter()
        .map(|(name, label)| (name, label.value))
        .collect();
    let source = match text.len() {
        ..=SOURCE_TEXT_BYTES_MAX => JobFileText::Text(text.to_owned()),
        _ => JobFileText::Blob(blobs.add_bytes(text.as_bytes().to_vec())),
    };
    let (list, sources, files) = blobs.finish();
    let spec = JobSpec {
        version: PROTOCOL_VERSION,
        name: options.name.clone().unwrap_or(job.name),
        description: job.description,
        submitter: NodeId::from_bytes([0; 32]),
        submitted_unix_ms: 0,
        nonce: 0,
        source: Some(source),
        blobs: list,
        failures_max,
        stages,
        options: job.options,
    };
    spec.check()
        .map_err(|error| JobFileErrorWithSpan::new(&(0..0), error.to_string()))?;
    check_spec_size(&spec, &job.tasks)?;
    Ok(JobReadyToSign {
        spec,
        blobs: sources,
        files,
    })
}

/// Rejects an oversized job spec, pointing the diagnostic at its largest stage.
fn check_spec_size(
    spec: &JobSpec,
    tasks: &[JobFileTaskDefinition],
) -> Result<(), JobFileErrorWithSpan> {
    let bytes = codec::encode(spec).len();
    if bytes <= JOB_SPEC_BYTES_MAX {
        return Ok(());
    }
    let largest = spec
        .stages
        .iter()
        .max_by_key(|stage| codec::encode(stage).len())
        .map(|stage| &stage.name);
    let span = tasks
        .iter()
        .find(|task| Some(&task.name.value) == largest)
        .map_or(0..0, |task| task.name.span.clone());
    let hint = "move long lists into files and refer to them with `each` or `inputs`";
    let message =
        format!("the encoded job is {bytes} bytes, but the limit is {JOB_SPEC_BYTES_MAX}; {hint}");
    Err(JobFileErrorWithSpan::new(&span, message).with_code(JobFileDiagnosticCode::Limit))
}
