//! Job specifications: immutable, canonically encoded, identified by hash and signed by the
//! submitter.
//!
//! For every [`SignedJob`] built by this module, the spec satisfies the limits below, the id is the
//! hash of the bytes, and the signature is the submitter's.
//!
//! Every node that knows a job keeps its spec in memory, so the spec names one blob that lists all
//! the others. Ten thousand hashes would not fit in it.
//!
//! See also: `swarm-jobfile` parses `job.toml` and renders templates.

use ed25519_dalek::SigningKey;
use serde::{Deserialize, Serialize};

use crate::codec::{self, DecodeError};
use crate::types::limits::{STDOUT_BYTES_MAX, ensure};
use crate::types::{is_default, is_signed, sign};
use crate::{
    AttemptLimits, AttemptStatus, Hash, InvalidLabels, JobId, JobOptions, NodeId,
    OutputDeclarationError, OutputFileSpec, Program, Purity, ShardId, StageOptions, TaskDependency,
    TaskIndexRange, TaskResourceRequirements, WasmModuleProgram, check_outputs,
};

/// The protocol version of this build. Incremented when jobs or outcomes can use a feature that
/// older versions would misinterpret, but not for messages and fields that they can safely skip.
pub const PROTOCOL_VERSION: u16 = 4;
/// The first version that runs components, and gives modules a date and a working directory.
pub const COMPONENTS_PROTOCOL_VERSION: u16 = 4;
/// Maximum number of stages per job. Keeps a spec within one frame and dependency lists short.
pub const STAGES_MAX: usize = 256;
/// Maximum number of tasks per stage. 2^24 keeps shard numbers and task indexes small while fitting
/// a sweep of ten million.
pub const STAGE_TASKS_MAX: u32 = 1 << 24;
/// Maximum size of an encoded spec. Long lists (items, globs) are stored as blobs, so specs stay
/// small for any job.
pub const JOB_SPEC_BYTES_MAX: usize = 256 * 1024;
/// Maximum size of a job file embedded in its spec. Every node that knows the job holds it in
/// memory.
pub const SOURCE_TEXT_BYTES_MAX: usize = 4096;
/// Maximum length of a path inside a task's directories.
const PATH_BYTES_MAX: usize = 4096;
/// The valid range of tasks per shard.
pub const SHARD_TASKS: core::ops::RangeInclusive<u32> = 64..=4096;
/// Domain separation for job signatures.
const SIGNING_CONTEXT: &[u8] = b"swarm job 1\0";

/// A complete job description. Together with the blobs it references, it is all that a node needs
/// to run the job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobSpec {
    /// The minimum protocol version needed to replicate and run the job.
    pub version: u16,
    /// The job's name, matching `[a-z0-9-]{1,63}`.
    pub name: String,
    pub description: Option<String>,
    /// The node to which the job was submitted, and whose key signs it.
    pub submitter: NodeId,
    /// Submission time in Unix milliseconds, by the submitter's clock. For display only.
    pub submitted_unix_ms: u64,
    /// Gives repeated submissions of the same job file distinct ids.
    pub nonce: u64,
    /// The original text of the job file.
    pub source: Option<JobFileText>,
    /// A blob with a CBOR list of [`struct@Hash`]es: the blobs that the job's replicas store with it. A
    /// client lists everything that the job needs. The submitting node moves the inputs to
    /// [`JobOptions::bundles`] if they are large, which leaves lists, manifests and the job file.
    pub blobs: Hash,
    /// The job is stopped once more than this many tasks have failed permanently. If `None`, it is
    /// stopped only if a stage looks broken, in that its first tasks all fail.
    pub failures_max: Option<u32>,
    /// The stages, in topological order.
    pub stages: Vec<StageSpec>,
    /// Settings that most jobs leave at their defaults.
    #[serde(default, skip_serializing_if = "is_default")]
    pub options: JobOptions,
}

/// The original text of a job file, inline or as a blob.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum JobFileText {
    /// A job file of up to [`SOURCE_TEXT_BYTES_MAX`] bytes, inlined to avoid storing and
    /// transferring a blob.
    Text(String),
    /// A job file that is too long to inline.
    Blob(Hash),
}

impl JobFileText {
    /// The hash of the job file's blob; `None` if the text is inline.
    pub const fn blob(&self) -> Option<Hash> {
        match self {
            Self::Text(_) => None,
            Self::Blob(hash) => Some(*hash),
        }
    }
}

/// A stage: the tasks defined by one `[task.NAME]` table of a job file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StageSpec {
    /// The `NAME` in `[task.NAME]`.
    pub name: String,
    /// What the tasks run.
    pub program: Program,
    /// Templates for the arguments after the program name.
    pub args: Vec<String>,
    /// Environment variables, whose values are templates.
    pub env: Vec<(String, String)>,
    pub stdin: StdinSource,
    /// The number of tasks, at least 1.
    pub count: u32,
    /// The number of tasks in each shard except the last.
    pub shard_tasks: u32,
    /// The per-task values that distinguish the stage's tasks.
    pub elements: TaskArray,
    /// Files under `/in`.
    pub inputs: Vec<InputSpec>,
    /// Declared files under `/out`.
    pub outputs: Vec<OutputFileSpec>,
    /// Indexes of the stages that must complete first. All precede this stage.
    pub needs: Vec<u16>,
    pub retry: RetryPolicy,
    /// `timeout.run` in milliseconds.
    pub run_ms_max: u64,
    /// `timeout.queue` in milliseconds: if no node takes any task of a shard within this time, its
    /// tasks fail. `None`: no limit.
    pub queue_ms_max: Option<u64>,
    /// The resources that an attempt reserves. A node that lacks them may use one of
    /// [`StageOptions::alternatives`] instead.
    pub resources: TaskResourceRequirements,
    /// How much output an attempt may produce.
    pub limits: TaskOutputLimits,
    /// Settings that most stages leave at their defaults.
    #[serde(default, skip_serializing_if = "is_default")]
    pub options: StageOptions,
}

/// How a stage expands into tasks, and the value that each task receives.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskArray {
    /// A single task.
    One,
    /// `array = "A..B"`: the item of task `index` is the number `start + index`.
    Numbers { start: i64 },
    /// `matrix`: the product of the axes, the last one varying fastest.
    Matrix(Vec<ParameterMatrixAxis>),
    /// `each`: a blob with a CBOR list of [`TaskArrayParameter`]s, one per task.
    List(Hash),
    /// A `matrix` with `include` or `exclude`, stored as an explicit list of combinations.
    Combinations {
        /// The axis names, as used in templates.
        names: Vec<String>,
        /// One row per task, with one value per axis.
        rows: Vec<Vec<String>>,
    },
    /// Like `List`, but for JSON values: items other than plain strings hold JSON text.
    Json(Hash),
}

/// One axis of a matrix.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ParameterMatrixAxis {
    /// The axis name, as used in templates.
    pub name: String,
    pub values: Vec<String>,
}

/// One element of an `each` list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TaskArrayParameter {
    /// The line, or the file's path on the submitting machine. For files grouped with `by`, one
    /// path per line.
    pub text: String,
    /// The files that the item's text refers to.
    #[serde(default, skip_serializing_if = "is_default")]
    pub source: TaskParameterFiles,
}

/// The files of an [`TaskArrayParameter`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum TaskParameterFiles {
    /// The item is plain text, without a file.
    #[default]
    Text,
    /// The file whose path is the item's text.
    File(BlobRef),
    /// Files with paths of their own: a group, or the content of a directory.
    Files(Vec<InputTreeFile>),
    /// A file in a shared directory, which is not uploaded. The item's text is its absolute path.
    SharedFile(SharedFileFingerprint),
}

/// A blob and its length.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct BlobRef {
    /// The hash of the content.
    pub hash: Hash,
    /// The length in bytes.
    pub len: u64,
}

/// The size and modification time of a file in a shared directory. A worker compares them to check
/// that the path leads to the same file that the submitter saw.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SharedFileFingerprint {
    /// The length in bytes.
    pub len: u64,
    /// The modification time, in milliseconds since the Unix epoch.
    pub modified_unix_ms: u64,
}

impl TaskArrayParameter {
    /// Creates an item that has text and no files.
    pub fn text(text: impl Into<String>) -> Self {
        Self {
            text: text.into(),
            ..Self::default()
        }
    }

    /// The blob of an item that is a single file.
    pub const fn file(&self) -> Option<BlobRef> {
        if let TaskParameterFiles::File(blob) = self.source {
            Some(blob)
        } else {
            None
        }
    }

    /// The files of an item that has several; empty for any other item.
    pub fn files(&self) -> &[InputTreeFile] {
        if let TaskParameterFiles::Files(files) = &self.source {
            files
        } else {
            &[]
        }
    }

    /// The metadata of an item that is a file in a shared directory.
    pub const fn shared_file(&self) -> Option<SharedFileFingerprint> {
        if let TaskParameterFiles::SharedFile(stamp) = self.source {
            Some(stamp)
        } else {
            None
        }
    }

    /// The blobs of the item's files.
    pub fn blobs(&self) -> impl Iterator<Item = Hash> + '_ {
        self.file()
            .map(|blob| blob.hash)
            .into_iter()
            .chain(self.files().iter().map(|file| file.hash))
    }
}

/// Standard input of a task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StdinSource {
    Empty,
    /// Text rendered from a template.
    Text(String),
    /// The content of a blob.
    File(Hash),
    /// The file or text of the task's array item.
    Item,
    /// The concatenated files of the named input, ordered by their numeric file names.
    Input(String),
}

/// One entry of `inputs`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InputSpec {
    /// The path under `/in`. If the input is the task's array item, a path such as `a/` puts the
    /// item's file in that directory under its own name, and `.` puts it at its original path.
    pub path: String,
    pub source: InputSource,
    /// Whether the input also appears under the same path in a command's working directory.
    #[serde(default)]
    pub workdir: InputStagingMode,
}

/// How an input appears in a command's working directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum InputStagingMode {
    /// The input is available only under `/in`.
    #[default]
    Absent,
    /// The input is linked, for reading only.
    Link,
    /// The input is copied, so the command may modify it.
    Copy,
}

/// Where the bytes of an input come from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum InputSource {
    /// A single file, stored as a blob.
    File(Hash),
    /// A directory tree: a blob with a CBOR list of [`InputTreeFile`]s.
    Tree(Hash),
    /// The file or text of the task's array item.
    Item,
    /// A directory with one declared output from every task of an upstream stage.
    From {
        /// Index of the upstream stage.
        stage: u16,
        /// The output to take from each upstream task.
        output: UpstreamOutputSelector,
        /// The name of each task's file or subdirectory: a template, rendered with the upstream
        /// task's variables. With `None`, the files of all tasks go directly into the input's
        /// directory.
        name: Option<String>,
    },
}

/// The part of an upstream task's result that becomes an input.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UpstreamOutputSelector {
    /// The captured standard output.
    Stdout,
    /// The output files that match a path, directory or pattern: a template, rendered with the
    /// upstream task's variables.
    Files(String),
}

/// One file of an [`InputSource::Tree`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct InputTreeFile {
    /// The file's path, relative to the input's path.
    pub path: String,
    pub hash: Hash,
    /// The file's size in bytes.
    pub len: u64,
}

/// When to retry a task. Task failures and lost nodes have separate budgets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetryPolicy {
    /// Maximum number of retries after failures of the task itself.
    pub max: u16,
    /// Maximum number of retries after a node was lost, so that a task that crashes its nodes
    /// eventually fails.
    pub lost_max: u16,
    /// The delay before the first retry, which doubles with each further retry.
    pub backoff_ms: u64,
    /// Upper bound on the retry delay.
    pub backoff_ms_max: u64,
    /// The kinds of failure that are retried.
    pub on: Vec<RetryableFailureKind>,
}

/// A kind of failure that is worth another attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RetryableFailureKind {
    /// A WebAssembly trap, or any other [abnormal](AttemptStatus::is_abnormal) termination.
    Trap,
    /// Any non-zero exit code.
    AnyExit,
    /// A specific exit code.
    Exit(i32),
    /// The attempt exceeded `timeout.run`.
    Timeout,
}

impl RetryPolicy {
    /// Whether an attempt that ended with `status` may be retried, ignoring retry limits. A lost
    /// node or a rejected start is always retryable, since another node may succeed; a failure of
    /// the task itself only if it is listed in `on`.
    pub fn allows(&self, status: &AttemptStatus) -> bool {
        match status {
            AttemptStatus::Unreachable
            | AttemptStatus::Lost
            | AttemptStatus::Rejected(_)
            | AttemptStatus::EnvironmentFailure(_) => true,
            AttemptStatus::TimedOut => self.on.contains(&RetryableFailureKind::Timeout),
            AttemptStatus::Exited(code) => {
                self.on.contains(&RetryableFailureKind::AnyExit)
                    || self.on.contains(&RetryableFailureKind::Exit(*code))
            }
            _ => status.is_abnormal() && self.on.contains(&RetryableFailureKind::Trap),
        }
    }
}

/// How much output one attempt may produce.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskOutputLimits {
    /// Maximum size of stdout, and of stderr.
    pub stdout_bytes_max: u64,
    /// Maximum total size of the declared outputs.
    pub outputs_bytes_max: u64,
}

impl StageSpec {
    /// Whether tasks may write [`INLINE_RESULT_FILE`](crate::INLINE_RESULT_FILE).
    pub fn has_inline_results(&self) -> bool {
        let process = self.program.as_process();
        process.is_some_and(|it| it.persistent && it.workspace.is_some())
    }

    /// One task that runs `program`, with the defaults of a job file.
    pub fn new(name: &str, program: Program) -> Self {
        let mut defaults = Self::minimal(name, program);
        defaults.retry = RetryPolicy {
            max: 3,
            lost_max: 2,
            backoff_ms: 1000,
            backoff_ms_max: 60_000,
            on: Vec::new(),
        };
        // Long enough for typical tasks, and short enough that a hang is noticed the same day.
        defaults.run_ms_max = 10 * 60 * 1000;
        // Enough for most real parameter sweeps, while an ordinary node can still run dozens of
        // tasks at once.
        defaults.resources.memory_bytes_max = Some(256 << 20);
        defaults.limits.stdout_bytes_max = STDOUT_BYTES_MAX;
        defaults.limits.outputs_bytes_max = 64 << 20;
        defaults
    }

    /// A single-task stage that runs a module with minimal settings: no retries, a one-minute
    /// timeout and 64 MiB of memory.
    pub fn plain(name: &str, wasm: Hash) -> Self {
        Self::minimal(name, WasmModuleProgram::new(wasm).into())
    }

    /// Like [`Self::plain`], for any program.
    pub fn minimal(name: &str, program: Program) -> Self {
        Self {
            name: name.into(),
            program,
            args: Vec::new(),
            env: Vec::new(),
            stdin: StdinSource::Empty,
            count: 1,
            shard_tasks: *SHARD_TASKS.start(),
            elements: TaskArray::One,
            inputs: Vec::new(),
            outputs: Vec::new(),
            needs: Vec::new(),
            retry: RetryPolicy {
                max: 0,
                lost_max: 0,
                backoff_ms: 0,
                backoff_ms_max: 0,
                on: Vec::new(),
            },
            run_ms_max: 60_000,
            queue_ms_max: None,
            resources: TaskResourceRequirements::with_memory(64 << 20),
            limits: TaskOutputLimits {
                stdout_bytes_max: 1 << 20,
                outputs_bytes_max: 1 << 20,
            },
            options: StageOptions::default(),
        }
    }

    /// Whether this stage depends on all of `stage`, rather than task by task.
    pub fn needs_entire_stage(&self, stage: u16) -> bool {
        self.needs.contains(&stage)
            && !self
                .options
                .needs_per_task
                .iter()
                .any(|need| need.stage == stage)
    }

    /// Whether every task needs disk space, for its sandbox or its outputs.
    pub(crate) fn writes_files(&self) -> bool {
        self.runs_command() || !self.outputs.is_empty()
    }

    /// What the scheduler may assume about repeated attempts of a task.
    pub const fn purity(&self) -> Purity {
        self.program.purity()
    }

    /// The limits of an attempt to which its node grants `memory_bytes_max`.
    pub fn attempt_limits(&self, memory_bytes_max: u64) -> AttemptLimits {
        AttemptLimits {
            memory_bytes_max,
            fuel_max: self.program.as_module().and_then(|module| module.fuel_max),
            stdout_bytes_max: self.limits.stdout_bytes_max,
            outputs_bytes_max: self.limits.outputs_bytes_max,
        }
    }

    /// Whether two attempts of one task may run at the same time on purpose.
    pub fn allows_speculation(&self) -> bool {
        self.purity() != Purity::SideEffects && !self.options.no_speculation
    }

    /// The [reference target](crate::Environment::reference_target) of the stage's environment.
    pub fn reference_target(&self) -> Option<&crate::EnvironmentTarget> {
        self.program.environment()?.reference_target()
    }

    /// How many shards the stage has.
    pub fn shards(&self) -> u32 {
        self.count.div_ceil(self.shard_tasks.max(1))
    }

    /// The ids of this stage's shards, given the stage's index in the job.
    pub(crate) fn shard_ids(
        &self,
        job: JobId,
        stage: u16,
    ) -> impl Iterator<Item = ShardId> + use<> {
        (0..self.shards()).map(move |number| ShardId { job, stage, number })
    }

    /// The tasks of one shard.
    pub fn shard_range(&self, number: u32) -> TaskIndexRange {
        let first = number.saturating_mul(self.shard_tasks).min(self.count);
        TaskIndexRange {
            first,
            count: self.shard_tasks.min(self.count - first),
        }
    }

    /// The shard size for a stage of `count` tasks in a swarm of `nodes`: `count / (8 * nodes)`,
    /// clamped to [`SHARD_TASKS`] and rounded up to a power of two. Each node then arbitrates about
    /// four to eight shards, so a large job spreads over the whole swarm.
    pub fn shard_tasks_for(count: u32, nodes: usize) -> u32 {
        let nodes = u32::try_from(nodes.max(1)).unwrap_or(u32::MAX);
        let wanted =
            (count / nodes.saturating_mul(8)).clamp(*SHARD_TASKS.start(), *SHARD_TASKS.end());
        wanted.next_power_of_two()
    }
}

impl JobSpec {
    /// The stage of a shard, if the job has such a shard.
    pub(crate) fn stage_of(&self, shard: ShardId) -> Option<&StageSpec> {
        self.stages
            .get(usize::from(shard.stage))
            .filter(|stage| shard.number < stage.shards())
    }

    /// All shards of the job.
    pub fn shards(&self, job: JobId) -> impl Iterator<Item = ShardId> + '_ {
        (0..)
            .zip(&self.stages)
            .flat_map(move |(at, stage)| stage.shard_ids(job, at))
    }

    /// The total number of tasks in the job.
    pub fn tasks(&self) -> u64 {
        self.stages.iter().map(|stage| u64::from(stage.count)).sum()
    }

    /// The lowest protocol version that can replicate and run the job, so that older nodes can take
    /// part where possible.
    pub fn required_protocol_version(&self) -> u16 {
        // Deliberately not `PROTOCOL_VERSION`: when that is incremented, jobs that use no new
        // feature must still run on older nodes (decision 0111).
        if self.options.has_components
            || self.options.clock_start_unix_s.is_some()
            || self.stages.iter().any(StageSpec::has_working_directory)
        {
            return COMPONENTS_PROTOCOL_VERSION;
        }
        let has_inline_results = self.stages.iter().any(StageSpec::has_inline_results);
        match self.runs_in_place() || has_inline_results {
            true => 2,
            false => 1,
        }
    }

    /// Whether the user wants earlier results to stand in for this stage's tasks. A stage with side
    /// effects has to opt in by itself.
    pub fn reuses(&self, stage: &StageSpec) -> bool {
        let inherited = self.options.reuse && stage.purity() != Purity::SideEffects;
        stage.options.reuse.unwrap_or(inherited)
    }

    /// Whether volunteers may run tasks of this stage. They never run the expansion stage, because
    /// it submits a job.
    pub fn allows_volunteers(&self, stage: &StageSpec) -> bool {
        self.options.volunteers && stage.program != Program::Expand
    }

    /// A smaller copy of the spec that stays in memory when the full job is paged out to disk. It
    /// omits what is needed only to display the job or run its tasks, such as arguments, inputs and
    /// the job file.
    pub(crate) fn outline(&self) -> Self {
        let mut outline = self.clone();
        outline.description = None;
        outline.source = None;
        outline.options.params.clear();
        for stage in &mut outline.stages {
            stage.args = Vec::new();
            stage.env = Vec::new();
            stage.stdin = StdinSource::Empty;
            (stage.elements, stage.inputs, stage.outputs) =
                (TaskArray::One, Vec::new(), Vec::new());
        }
        outline
    }

    /// Checks every limit and cross-reference.
    pub fn check(&self) -> Result<(), JobSpecError> {
        self.check_structure()?;
        self.check_limits()
    }

    /// Checks the structural invariants that replicas rely on.
    fn check_structure(&self) -> Result<(), JobSpecError> {
        let is_long = matches!(&self.source, Some(JobFileText::Text(text)) if text.len() > SOURCE_TEXT_BYTES_MAX);
        ensure(!is_long, "a job file over 4 KiB must be stored as a blob")?;
        ensure(
            self.options.parallel_max != Some(0),
            "`max_parallel` must be at least 1",
        )?;
        ensure(
            (1..=63).contains(&self.name.len()),
            "job name must have 1 to 63 characters",
        )?;
        let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
        ensure(
            self.name.chars().all(plain),
            "job name may contain only a-z, 0-9 and -",
        )?;
        ensure(
            (1..=STAGES_MAX).contains(&self.stages.len()),
            "a job must have 1 to 256 stages",
        )?;
        for (position, stage) in self.stages.iter().enumerate() {
            ensure(
                (1..=STAGE_TASKS_MAX).contains(&stage.count),
                "a stage must have 1 to 16777216 tasks",
            )?;
            ensure(
                SHARD_TASKS.contains(&stage.shard_tasks),
                "a shard must have 64 to 4096 tasks",
            )?;
            let has_slots = stage
                .resource_choices()
                .all(|resources| resources.slots > 0);
            ensure(has_slots, "a task must reserve at least one slot")?;
            ensure(
                stage.elements.is_consistent_with_count(stage.count),
                "matrix size does not match the stage's task count",
            )?;
            // An array item's path may also be a directory (`a/`) or `.`.
            let is_contained = |input: &InputSpec| match input.source {
                InputSource::Item => {
                    input.path == "." || is_contained_path(input.path.trim_end_matches('/'))
                }
                _ => is_contained_path(&input.path),
            };
            ensure(
                stage.inputs.iter().all(is_contained),
                "an input path escapes the task's directory",
            )?;
            // Templated output paths are validated after rendering.
            let names = stage
                .outputs
                .iter()
                .map(|output| output.path.as_str())
                .filter(|path| !path.contains("{{"));
            check_outputs(names.collect::<Vec<_>>().into_iter())?;
            let earlier = |&need: &u16| usize::from(need) < position;
            ensure(
                stage.needs.iter().all(earlier),
                "a stage may depend only on earlier stages",
            )?;
            let from = stage.inputs.iter().filter_map(|input| match &input.source {
                InputSource::From { stage, .. } => Some(stage),
                _ => None,
            });
            ensure(
                from.into_iter().all(|from| stage.needs.contains(from)),
                "an input is from a stage that is not in `needs`",
            )?;
            self.check_options(stage)?;
        }
        self.check_bundles()?;
        self.check_expansion()
    }

    fn check_options(&self, stage: &StageSpec) -> Result<(), JobSpecError> {
        let program = &stage.program;
        let is_repeated =
            stage.options.dynamic || stage.options.checkpoint.is_some() || self.reuses(stage);
        let has_own_software = program.environment().is_some();
        ensure(
            program.in_place().is_none()
                || (program.workspace().is_some() && !is_repeated && !has_own_software),
            "tasks that run in place need a workspace, and can have no environment, checkpoints, reuse or dynamic tasks",
        )?;
        // A result that lands among the user's files could steer the next run.
        ensure(
            !(self.options.volunteers && stage.program.workspace().is_some()),
            "volunteers cannot run tasks in a workspace; declare the inputs and outputs instead",
        )?;
        let options = &stage.options;
        let qualified_needs = options
            .needs_finished
            .iter()
            .chain(options.needs_per_task.iter().map(|need| &need.stage));
        ensure(
            qualified_needs
                .into_iter()
                .all(|need| stage.needs.contains(need)),
            "dependency options refer to a stage that is not in `needs`",
        )?;
        let possible = |need: &crate::PerTaskDependencySpec| {
            let upstream = self.stages.get(usize::from(need.stage));
            upstream
                .is_some_and(|upstream| TaskDependency::is_possible(stage, upstream, &need.names))
        };
        ensure(
            options.needs_per_task.iter().all(possible),
            "a per-task dependency uses names that the two stages do not share",
        )?;
        let within =
            |range: &TaskIndexRange| range.first < range.end() && range.end() <= stage.count;
        ensure(
            options.skip.iter().all(within),
            "a skipped task range is out of bounds",
        )
    }
}

impl TaskArray {
    /// Whether the array can have `count` elements. A list's length cannot be checked without its
    /// blob.
    fn is_consistent_with_count(&self, count: u32) -> bool {
        match self {
            Self::One => count == 1,
            Self::Numbers { .. } | Self::List(_) | Self::Json(_) => true,
            Self::Combinations { names, rows } => {
                rows.len() as u64 == u64::from(count)
                    && rows.iter().all(|row| row.len() == names.len())
            }
            Self::Matrix(axes) => {
                let sizes = axes.iter().map(|axis| axis.values.len() as u64);
                sizes.fold(1u64, u64::saturating_mul) == u64::from(count)
            }
        }
    }
}

/// Whether a path is relative and normalized, so that it cannot escape its base directory.
pub fn is_contained_path(path: &str) -> bool {
    let plain = |part: &str| !matches!(part, "" | "." | "..") && !part.contains(['\\', '\0']);
    path.len() <= PATH_BYTES_MAX && path.split('/').all(plain)
}

/// Why a job spec is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JobSpecError {
    /// A limit is exceeded, or a cross-reference is invalid.
    #[error("the job is invalid: {0}")]
    Limit(&'static str),
    #[error("the job is invalid: {0}")]
    Outputs(#[from] OutputDeclarationError),
    #[error("the job is invalid: {0}")]
    Labels(#[from] InvalidLabels),
}

/// A job spec with its submitter's signature, in the form that is sent and stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedJob {
    /// Canonical CBOR of the spec.
    #[serde(with = "serde_bytes")]
    bytes: Vec<u8>,
    /// Ed25519 signature over [`SIGNING_CONTEXT`] followed by the job id. Made with the submitter's
    /// key or, for a job created from dynamic tasks, with a key derived from the parent job's id.
    #[serde(with = "serde_bytes")]
    signature: Vec<u8>,
}

/// Why a signed job was rejected.
#[derive(Debug, thiserror::Error)]
pub enum JobVerificationError {
    #[error("failed to decode the job")]
    Decode(#[from] DecodeError),
    #[error(transparent)]
    Invalid(#[from] JobSpecError),
    #[error("the job is not signed by its submitter")]
    Signature,
}

impl SignedJob {
    /// Checks, encodes and signs a spec whose submitter is the owner of `key`.
    pub fn sign(spec: &JobSpec, key: &SigningKey) -> Result<Self, JobVerificationError> {
        spec.check()?;
        let bytes = codec::encode(spec);
        if bytes.len() > JOB_SPEC_BYTES_MAX {
            return Err(JobSpecError::Limit(
                "encoded spec exceeds 256 KiB; move long lists into files",
            )
            .into());
        }
        let id = JobId::from_bytes(*blake3::hash(&bytes).as_bytes());
        let signature = sign(key, SIGNING_CONTEXT, id.as_bytes());
        Ok(Self { bytes, signature })
    }

    /// The length of the encoded spec.
    pub(crate) const fn record_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// BLAKE3 of the spec's bytes.
    pub fn id(&self) -> JobId {
        JobId::from_bytes(*blake3::hash(&self.bytes).as_bytes())
    }

    /// Decodes the spec and verifies its limits and signature. Required for every job from a peer.
    pub fn verify(&self) -> Result<JobSpec, JobVerificationError> {
        let spec = self.decode_trusted()?;
        spec.check_limits()?;
        let signer = spec.derived_signing_key().map_or(spec.submitter, |key| {
            NodeId::from_bytes(key.verifying_key().to_bytes())
        });
        let is_signed = is_signed(
            signer,
            SIGNING_CONTEXT,
            self.id().as_bytes(),
            &self.signature,
        );
        if is_signed {
            Ok(spec)
        } else {
            Err(JobVerificationError::Signature)
        }
    }

    /// Decodes a job that was verified before it was stored, or was requested by its content hash.
    /// Skips the signature check (60 µs) and the limits, so that an acknowledged job stays valid if
    /// a later version changes them.
    pub fn decode_trusted(&self) -> Result<JobSpec, JobVerificationError> {
        let spec: JobSpec = codec::decode(&self.bytes, JOB_SPEC_BYTES_MAX)?;
        spec.check_structure()?;
        Ok(spec)
    }
}
