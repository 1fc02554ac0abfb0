//! The values of a job file whose keys have been read, before any file is opened.
//!
//! See also: `keys` fills these types, and `resolve` turns them into stages.

use swarm_protocol::{
    CheckpointPolicy, DEFAULT_ENTRY, EnvironmentTarget, Hash, InputStagingMode, JobOptions,
    OutputFileSpec, PlacementRules, ResourceQuantity, SecretName, StageSpec, TaskArrayParameter,
    TaskResourceRequirements,
};

use crate::params;
use crate::syntax::{Located, LocatedString, TableEntries};
use crate::walk::ExcludePatterns;

/// A parsed job file, before its paths and dependencies are resolved.
#[derive(Clone, Default)]
pub(super) struct ParsedJobFile {
    pub(super) version: Located<i64>,
    pub(super) name: String,
    pub(super) description: Option<String>,
    pub(super) max_failures: Option<FailedTaskLimit>,
    /// The value of `keep`.
    pub(super) retention_ms: Option<u64>,
    pub(super) options: JobOptions,
    pub(super) labels: TableEntries<String>,
    pub(super) params: TableEntries<params::JobParamDeclaration>,
    pub(super) defaults: JobFileTaskDefinition,
    pub(super) tasks: Vec<JobFileTaskDefinition>,
}

/// The `checkpoint` key.
#[derive(Clone)]
pub(super) struct CheckpointConfig {
    pub(super) path: LocatedString,
    pub(super) interval_ms: u64,
    pub(super) bytes_max: u64,
}

impl Default for CheckpointConfig {
    fn default() -> Self {
        Self {
            path: Located::default(),
            interval_ms: CheckpointPolicy::INTERVAL_MS_DEFAULT,
            bytes_max: CheckpointPolicy::BYTES_MAX_DEFAULT,
        }
    }
}

/// How many tasks may fail before the job is stopped (`max_failures`).
#[derive(Clone, Copy)]
pub(super) enum FailedTaskLimit {
    Count(u32),
    /// A fraction of all tasks, from 0 to 1.
    Fraction(f64),
}

/// A `[task.NAME]` table merged with `[defaults]`. Parsing fills `spec` with the values that depend
/// on neither files nor other tasks; `resolve_task` adds the rest.
#[derive(Clone)]
pub(super) struct JobFileTaskDefinition {
    pub(super) name: LocatedString,
    pub(super) spec: StageSpec,
    /// Explicit limits, kept out of `spec` because their defaults differ between commands and
    /// modules.
    pub(super) run_ms_max: Option<u64>,
    pub(super) stdout_bytes_max: Option<u64>,
    pub(super) outputs_bytes_max: Option<u64>,
    pub(super) program: TaskProgram,
    /// Settings that apply only to WebAssembly modules. A task that runs a native command ignores
    /// them instead of rejecting them, since it may inherit them from `[defaults]`.
    pub(super) entry: String,
    pub(super) fuel_max: Option<u64>,
    pub(super) canonical_nans: bool,
    /// One of the `COMMAND_ONLY_KEYS` that the table sets, if any, for use in diagnostics.
    pub(super) command_only_key: Option<LocatedString>,
    pub(super) persistent: Located<bool>,
    pub(super) checkpoint: Option<CheckpointConfig>,
    pub(super) dynamic: Located<bool>,
    pub(super) fork_join_tasks: Located<Option<u32>>,
    pub(super) working_paths: Vec<LocatedString>,
    pub(super) network: Located<bool>,
    pub(super) offline: Located<bool>,
    pub(super) trace: Located<bool>,
    pub(super) in_place: Option<Located<String>>,
    pub(super) shared_directories: Vec<Located<String>>,
    pub(super) secrets: Vec<Located<SecretName>>,
    pub(super) software: SoftwareKeys,
    pub(super) workspace: Option<Located<PrebuiltWorkspace>>,
    pub(super) args: Vec<LocatedString>,
    pub(super) env: TableEntries<LocatedString>,
    pub(super) stdin: Option<InputSourceConfig>,
    pub(super) fan_out: TaskFanOutConfig,
    pub(super) inputs: TableEntries<InputSourceConfig>,
    pub(super) outputs: DeclaredTaskOutputs,
    pub(super) needs: Vec<TaskDependencyConfig>,
    pub(super) resources: Located<Vec<JobFileResourceRequest>>,
    pub(super) placement: Located<PlacementRules>,
    /// The items of `each`. Like `declared_outputs` and `upstream_inputs`, this is filled in by
    /// `resolve_task`.
    pub(super) items: Vec<TaskArrayParameter>,
    pub(super) declared_outputs: Vec<Located<OutputFileSpec>>,
    pub(super) upstream_inputs: Vec<UpstreamInput>,
    /// Keys that failed to parse. Checks that depend on them are skipped.
    pub(super) invalid_keys: Vec<&'static str>,
}

impl Default for JobFileTaskDefinition {
    fn default() -> Self {
        Self {
            name: LocatedString::default(),
            // The name and the program are placeholders. They are replaced later, unless the task
            // table has an error.
            spec: StageSpec::new("", swarm_protocol::Program::Expand),
            run_ms_max: None,
            stdout_bytes_max: None,
            outputs_bytes_max: None,
            program: TaskProgram::default(),
            entry: DEFAULT_ENTRY.into(),
            fuel_max: None,
            canonical_nans: false,
            command_only_key: None,
            persistent: Located::default(),
            checkpoint: None,
            dynamic: Located::default(),
            fork_join_tasks: Located::default(),
            working_paths: Vec::new(),
            network: Located::default(),
            offline: Located::default(),
            trace: Located::default(),
            in_place: None,
            shared_directories: Vec::new(),
            secrets: Vec::new(),
            software: SoftwareKeys::default(),
            workspace: None,
            args: Vec::new(),
            env: TableEntries::default(),
            stdin: None,
            fan_out: TaskFanOutConfig::default(),
            inputs: TableEntries::default(),
            outputs: DeclaredTaskOutputs::default(),
            needs: Vec::new(),
            resources: Located::default(),
            placement: Located::default(),
            items: Vec::new(),
            declared_outputs: Vec::new(),
            upstream_inputs: Vec::new(),
            invalid_keys: Vec::new(),
        }
    }
}

/// The resources that an attempt reserves: one alternative of the `resources` key.
#[derive(Clone, Default)]
pub(super) struct JobFileResourceRequest {
    pub(super) reservation: TaskResourceRequirements,
    pub(super) generic: TableEntries<ResourceQuantity>,
}

/// What a task runs: a WebAssembly module or a native command.
#[derive(Clone, Default)]
pub(super) enum TaskProgram {
    #[default]
    None,
    Module(LocatedString),
    Command(Vec<LocatedString>),
}

/// The data source of an input, of `stdin`, or of the items of `each`.
#[derive(Clone, Default)]
pub(super) struct InputSourceConfig {
    pub(super) kind: Option<JobFileInputSource>,
    pub(super) exclude: ExcludePatterns,
    /// The expected checksum, for sources with the `url` key.
    pub(super) sha256: Option<String>,
    /// The upstream output to read, for sources with the `from` key.
    pub(super) path: Option<LocatedString>,
    /// Template for the file names (the `as` key).
    pub(super) name: Option<LocatedString>,
    /// Whether the input also appears in a command's working directory.
    pub(super) workdir: Located<InputStagingMode>,
    /// Number of lines or files per task. 0 means the default of one.
    pub(super) batch_size: usize,
    /// For each of the `items`, the paths in its task's working directory.
    pub(super) working_paths: Vec<Vec<LocatedString>>,
}

#[derive(Clone)]
pub(super) enum JobFileInputSource {
    Text(LocatedString),
    File(LocatedString),
    Glob(LocatedString),
    Dir(LocatedString),
    Blob(LocatedString),
    Url(LocatedString),
    Item(Located<()>),
    Task(LocatedString),
    Lines(LocatedString),
    Json(LocatedString),
    BlobSets(LocatedString),
    Items(Vec<Vec<LocatedString>>),
}

/// A task's declared outputs: either a list of paths or a table of per-path rules.
#[derive(Clone, Default)]
pub(super) struct DeclaredTaskOutputs {
    pub(super) paths: Vec<LocatedString>,
    pub(super) rules: TableEntries<OutputFileConstraints>,
}

/// Constraints on one output: whether it is required, and its maximum size.
#[derive(Clone, Default)]
pub(super) struct OutputFileConstraints {
    pub(super) required: Option<bool>,
    pub(super) bytes_max: Option<u64>,
}

/// A dependency on another task: one entry of `needs`.
#[derive(Clone, Default)]
pub(super) struct TaskDependencyConfig {
    pub(super) task: LocatedString,
    /// Variables that must match in an element-wise dependency. Empty for a dependency on the whole
    /// stage.
    pub(super) same: Vec<LocatedString>,
    pub(super) allow_failure: bool,
}

/// The keys of a task table that select its software.
#[derive(Clone, Default)]
pub(super) struct SoftwareKeys {
    pub(super) image: Option<Located<ImageConfig>>,
    pub(super) conda: Option<LocatedString>,
    pub(super) with: Vec<LocatedString>,
    pub(super) ship: Option<Located<ShipSetting>>,
    pub(super) environment: Option<Located<PrebuiltEnvironment>>,
}

/// The `image` key, of which one field is set.
#[derive(Clone, Default)]
pub(super) struct ImageConfig {
    pub(super) single: Option<String>,
    pub(super) by_architecture: TableEntries<String>,
}

/// The `environment` key, whose blobs are already in the swarm.
#[derive(Clone, Default)]
pub(super) struct PrebuiltEnvironment {
    pub(super) variants: Vec<PrebuiltVariant>,
    pub(super) layers: Vec<Hash>,
}

/// One entry of `environment.variants`. The schema requires both fields.
#[derive(Clone, Default)]
pub(super) struct PrebuiltVariant {
    pub(super) target: Option<EnvironmentTarget>,
    pub(super) manifest: Option<Hash>,
}

/// The value of the `ship` key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum ShipSetting {
    #[default]
    Auto,
    Always,
    Never,
}

/// How a task table fans out into multiple tasks: by `array`, `matrix` or `each`.
#[derive(Clone, Default)]
pub(super) enum TaskFanOutConfig {
    #[default]
    Single,
    Array(Located<(i64, u64)>),
    Matrix(Located<JobFileParameterMatrix>),
    Each(Located<InputSourceConfig>),
}

#[derive(Clone, Default)]
pub(super) struct JobFileParameterMatrix {
    pub(super) axes: TableEntries<Vec<String>>,
    pub(super) exclude: Vec<TableEntries<LocatedString>>,
    pub(super) include: Vec<TableEntries<LocatedString>>,
}

/// An input that reads the outputs of an upstream task (`from = "NAME"`).
#[derive(Clone)]
pub(super) struct UpstreamInput {
    /// The input's path under `/in`.
    pub(super) input: String,
    pub(super) task: LocatedString,
    /// The upstream output to read.
    pub(super) path: LocatedString,
    /// Template for the file names (the `as` key).
    pub(super) name: Option<LocatedString>,
}

/// The `workspace` key. The schema requires `manifest` and `tasks`.
#[derive(Clone, Default)]
pub(super) struct PrebuiltWorkspace {
    pub(super) manifest: Option<Hash>,
    pub(super) tasks: Option<Hash>,
    pub(super) blobs: Vec<Hash>,
    /// For more blobs than fit into a job file.
    pub(super) blob_list: Option<LocatedString>,
}
