//! Defines every job file key: its description, its schema, and the field that stores its value.
//!
//! The parser, the JSON Schema (`swarm schema job`) and the suggestions for misspelled keys are all
//! derived from these definitions. To add a key, add a line here and a field for its value
//! in `parsed`.
//!
//! See also: `schema` for the value parsers, and `resolve` for keys that depend on files or other
//! tasks.

use std::ops::RangeInclusive;
use std::sync::LazyLock;
use std::time::Duration;

use serde_json::json;
use swarm_protocol::limits::{
    ALTERNATIVES_MAX, ATTEMPTS_MAX, AXES_MAX, BACKOFF_MAX, COMMAND_MEMORY_BYTES_MAX, INPUTS_MAX,
    OK_EXITS_MAX, OUTPUTS_BYTES_MAX, PARAMS_MAX, SLOTS_MAX, STDOUT_BYTES_MAX, WAIT_MAX,
};
use swarm_protocol::{
    ENVIRONMENT_PROGRAMS_MAX, ENVIRONMENT_VARIANTS_MAX, EnvironmentTarget, ExecutableName,
    InputStagingMode, JobSeed, LABELS_MAX, OUTPUTS_MAX, PRIORITIES, PlacementRules,
    PlacementStrategy, ResourceQuantity, RetryableFailureKind, SECRETS_MAX, STAGES_MAX, SecretName,
    TaskResourceRequirements,
};

use super::conditions::parse_condition;
use super::environment::{self};
use super::error::{JobFileErrorCollector, JobFileErrorWithSpan, suggestion};
use super::fan_out::{self, ITEMS_MAX, MATRIX_OVERRIDES_MAX};
use super::schema::{
    JobFileTableSchema, JobFileValueSchema, boolean, duration, integer, key, leaf, list, map,
    one_of, one_or_more, only_true, parsed_string, scalar, size, string, table, template,
    validated_string, verbatim_string,
};
use super::syntax::{Located, TomlValue};
use super::walk::ExcludePatterns;
use super::{naming, params};
use crate::parsed::{
    CheckpointConfig, DeclaredTaskOutputs, FailedTaskLimit, ImageConfig, InputSourceConfig,
    JobFileInputSource, JobFileParameterMatrix, JobFileResourceRequest, JobFileTaskDefinition,
    OutputFileConstraints, ParsedJobFile, PrebuiltEnvironment, PrebuiltVariant, PrebuiltWorkspace,
    ShipSetting, TaskDependencyConfig, TaskFanOutConfig, TaskProgram,
};
use crate::syntax::TableEntries;

/// Valid memory limits, from one WebAssembly page to the maximum for native commands. Modules have
/// a lower maximum.
pub(super) const MEMORY_BYTES_RANGE: RangeInclusive<u64> = 64 * 1024..=COMMAND_MEMORY_BYTES_MAX;
pub(super) const STDOUT_BYTES_RANGE: RangeInclusive<u64> = 1..=STDOUT_BYTES_MAX;
pub(super) const OUTPUTS_BYTES_RANGE: RangeInclusive<u64> = 1..=OUTPUTS_BYTES_MAX;
pub(super) const RETRIES_RANGE: RangeInclusive<i64> = 0..=ATTEMPTS_MAX as i64;
pub(super) const SLOTS_RANGE: RangeInclusive<i64> = 1..=SLOTS_MAX as i64;
const RUN_TIMEOUT_RANGE: RangeInclusive<Duration> = Duration::from_millis(1)..=WAIT_MAX;
/// With a queue or total timeout below one second, a busy swarm would fail tasks that it is about
/// to run.
const WAIT_TIMEOUT_RANGE: RangeInclusive<Duration> = Duration::from_secs(1)..=WAIT_MAX;
const EXIT_CODE_RANGE: RangeInclusive<i64> = i32::MIN as i64..=i32::MAX as i64;
const BACKOFF_RANGE: RangeInclusive<Duration> = Duration::ZERO..=BACKOFF_MAX;
/// Valid retention periods. Users need at least a minute to fetch results, and multi-year archiving
/// is out of scope.
const RETENTION_RANGE: RangeInclusive<Duration> = Duration::from_secs(60)..=WAIT_MAX;
const WORKDIR_MODES: &[(&str, InputStagingMode)] = &[
    ("link", InputStagingMode::Link),
    ("copy", InputStagingMode::Copy),
];
const STRATEGIES: &[(&str, PlacementStrategy)] = &[
    ("any", PlacementStrategy::Any),
    ("spread", PlacementStrategy::Spread),
    ("pack", PlacementStrategy::Pack),
];
const SHIP_SETTINGS: &[(&str, ShipSetting)] = &[
    ("auto", ShipSetting::Auto),
    ("always", ShipSetting::Always),
    ("never", ShipSetting::Never),
];
/// The keys that specify what a task runs. A task must have exactly one.
pub(super) const PROGRAM_KEYS: &[&str] = &["wasm", "command"];
/// The keys that are only valid together with `command`.
const COMMAND_ONLY_KEYS: &[&str] = &[
    "persistent",
    "checkpoint",
    "network",
    "offline",
    "trace",
    "in_place",
    "folders",
    "secrets",
    "image",
    "conda",
    "with",
    "ship",
    "environment",
    "workspace",
];
/// The keys that expand a task table into multiple tasks.
pub(super) const FAN_OUT_KEYS: &[&str] = &["array", "matrix", "each"];

/// Builds a table schema. Each key is written as `name: schema => it.field`, preceded by a doc
/// comment that becomes its user-facing description.
macro_rules! keys {
    ($table:ty, $example:literal; $($(#[doc = $help:literal])+ $name:ident: $build:expr => it$(.$field:ident)*,)*) => {
        JobFileTableSchema::<$table>::new(
            $example,
            vec![$(key(stringify!($name), concat!($($help),+), $build, |it: &mut $table| &mut (*it)$(.$field)*)),*],
        )
    };
}

pub(super) static JOB_KEYS: LazyLock<JobFileTableSchema<ParsedJobFile>> = LazyLock::new(|| {
    keys! { ParsedJobFile, "";
        /// The version of the job file format. Must be 1.
        version: integer(1..=i64::MAX).spanned() => it.version,
        /// The name of the job: up to 63 lowercase letters, digits or hyphens.
        name: validated_string(naming::check_job_name).with_pattern("^[a-z0-9-]{1,63}$") => it.name,
        /// A dotted prefix for organizing jobs, such as "org.example.demo".
        namespace: validated_string(naming::check_namespace).map_value(non_empty) => it.options.namespace,
        /// A short description of the job.
        description: validated_string(naming::check_description).map_value(non_empty) => it.description,
        /// Key-value labels for filtering jobs, as in `swarm ls --label team=art`.
        labels: map("{ team = \"art\" }", naming::check_label_name, validated_string(naming::check_label_value)).with_len(0..=LABELS_MAX) => it.labels,
        /// The scheduling priority. Jobs with a higher priority run first. Defaults to 0.
        priority: integer((*PRIORITIES.start()).into()..=(*PRIORITIES.end()).into()) => it.options.priority,
        /// Stop the job when more than this many tasks fail. Either a count or a percentage such as
        /// "5%". By default, the job stops only if the first 16 tasks of an array all fail.
        max_failures: failure_limit() => it.max_failures,
        /// The maximum number of tasks that run concurrently across the swarm.
        max_parallel: integer(1..=u32::MAX.into()).map_value(Some) => it.options.parallel_max,
        /// Allow untrusted volunteer nodes to run this job. They can read the job, its inputs and
        /// its results, and can falsify results.
        volunteers: boolean() => it.options.volunteers,
        /// Take the results of unchanged tasks from recent jobs of the same name, instead of running
        /// them again.
        reuse: boolean() => it.options.reuse,
        /// Make the tasks' random numbers repeatable: an integer, or the value that `swarm show`
        /// prints for an earlier job.
        seed: seed() => it.options.seed,
        /// How long to retain results and logs after the job finishes. If set, the job's data is
        /// never released early. Defaults to 30 days, or one day once the results are delivered or
        /// on nodes that are low on memory for jobs.
        keep: duration(RETENTION_RANGE).map_value(Some) => it.retention_ms,
        /// Parameters that can be set at submission, as in `swarm submit job.toml --set size=8192`.
        params: map("[params]", naming::check_identifier, param()).with_len(0..=PARAMS_MAX) => it.params,
        /// Default settings for every task. A task's tables are merged with these, and its lists
        /// replace them.
        defaults: defaults() => it.defaults,
        /// The tasks of the job, as `[task.NAME]` tables.
        task: tasks().with_len(0..=STAGES_MAX) => it,
    }
});

fn non_empty(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}

fn seed() -> JobFileValueSchema<Option<JobSeed>> {
    let digits = parsed_string("64 hexadecimal digits", |value| {
        let message =
            "`seed` must be an integer, or the 64 hexadecimal digits that `swarm show` prints";
        value.text().parse().map_err(|_| value.error(message))
    });
    digits
        .map_value(Some)
        .or_shorthand(integer(0..=i64::MAX), |it, number: u64| {
            *it = Some(number.into())
        })
}

fn failure_limit() -> JobFileValueSchema<Option<FailedTaskLimit>> {
    let percentage = parsed_string("a percentage such as \"5%\"", |value| {
        let percentage = value
            .text()
            .trim()
            .strip_suffix('%')
            .and_then(|percentage| percentage.trim().parse::<f64>().ok());
        let message = "`max_failures` must be a task count or a percentage from 0% to 100%";
        let percentage = percentage
            .filter(|percentage| (0.0..=100.0).contains(percentage))
            .ok_or_else(|| value.error(message))?;
        Ok(FailedTaskLimit::Fraction(percentage / 100.0))
    });
    percentage
        .map_value(Some)
        .or_shorthand(integer(0..=u32::MAX.into()), |it, count| {
            *it = Some(FailedTaskLimit::Count(count))
        })
}

/// Parses `[defaults]`. If one key is invalid, tasks still inherit the others.
fn defaults() -> JobFileValueSchema<JobFileTaskDefinition> {
    let keys = inheritable_keys();
    table(
        "{ retry = 3 }",
        keys.json_schema(),
        move |value, task: Option<&JobFileTaskDefinition>, diagnostics| {
            let mut task = task.cloned().unwrap_or_default();
            task.invalid_keys = parse_task_table(&keys, value, &mut task, diagnostics);
            Some(task)
        },
    )
}

fn parse_task_table(
    keys: &JobFileTableSchema<JobFileTaskDefinition>,
    table: &TomlValue<'_>,
    task: &mut JobFileTaskDefinition,
    diagnostics: &mut JobFileErrorCollector,
) -> Vec<&'static str> {
    let present_keys = table.entries().into_iter().map(|(key, _)| key);
    task.command_only_key = present_keys
        .chain(task.command_only_key.take())
        .find(|key| COMMAND_ONLY_KEYS.contains(&&*key.value));
    keys.parse_into(table, task, diagnostics)
}

/// Parses the `[task.NAME]` tables on top of `[defaults]`, which must have been parsed first.
fn tasks() -> JobFileValueSchema<ParsedJobFile> {
    let schema = json!({ "type": "object", "additionalProperties": TASK_KEYS.json_schema(), "minProperties": 1 });
    table(
        "[task.NAME]",
        schema,
        |value, job: Option<&ParsedJobFile>, diagnostics| {
            let mut job = job.cloned().unwrap_or_default();
            for (name, value) in value.entries() {
                diagnostics.ok_or_record(
                    naming::check_task_name(&name.value).map_err(|reason| name.error(reason)),
                );
                let mut task = JobFileTaskDefinition {
                    name,
                    ..job.defaults.clone()
                };
                let invalid_keys = match value.json_type() {
                    "object" => parse_task_table(&TASK_KEYS, &value, &mut task, diagnostics),
                    _ => {
                        diagnostics.record(value.type_mismatch("a table"));
                        TASK_KEYS.names().collect()
                    }
                };
                task.invalid_keys.extend(invalid_keys);
                job.tasks.push(task);
            }
            Some(job)
        },
    )
}

fn number() -> JobFileValueSchema<f64> {
    leaf("a number", json!({ "type": "number" }), |value| {
        value
            .text()
            .parse()
            .map_err(|_| value.type_mismatch("a number"))
    })
}

fn param() -> JobFileValueSchema<params::JobParamDeclaration> {
    keys! { params::JobParamDeclaration, "{ type = \"int\", default = 1 }";
        /// The type of the parameter.
        type: one_of(params::PARAM_TYPES) => it.kind,
        /// The value to use if the parameter is not set.
        default: scalar().map_value(Some) => it.default,
        /// The minimum value of a numeric parameter.
        min: number().map_value(Some) => it.min,
        /// The maximum value of a numeric parameter.
        max: number().map_value(Some) => it.max,
        /// The values that the parameter accepts.
        choices: list("values", scalar()) => it.choices,
        /// A description of the parameter.
        help: validated_string(|_| Ok(())) => it.help,
    }
    .requires("", &["type"])
    .build()
}

/// Returns the task keys that are also allowed in `[defaults]`.
fn inheritable_keys() -> JobFileTableSchema<JobFileTaskDefinition> {
    keys! { JobFileTaskDefinition, "{ retry = 3 }";
        /// The WebAssembly module to run: a path, "blake3:HEX", or a published
        /// "NAMESPACE.NAME@VERSION".
        wasm: string().map_value(TaskProgram::Module) => it.program,
        /// The native command to run, with its arguments, such as ["ffmpeg", "-i", "/in/a.mov",
        /// "a.mp4"]. `swarm submit` ships the program to nodes that need it.
        command: command() => it.program,
        /// Run the command as a persistent worker, which starts once and reads task directories
        /// from standard input. Defaults to false.
        persistent: boolean().spanned() => it.persistent,
        /// The file or directory in which the command saves its state, such as "state/". When it
        /// changes, the task's files and output are saved, so that any node can restart it from there.
        checkpoint: checkpoint().map_value(Some) => it.checkpoint,
        /// Allow the command to access the network. Defaults to false.
        network: boolean().spanned() => it.network,
        /// Accept the result of a command that tries to use the network and carries on without it.
        /// Defaults to false.
        offline: boolean().spanned() => it.offline,
        /// Record the paths that tasks use in their `workspace`, so that the client can check the
        /// results. Set by `swarm run` and the SDKs. Defaults to false.
        trace: boolean().spanned() => it.trace,
        /// Run the tasks in the directory that contains this path, on the nodes that find it there.
        /// Set by `swarm run --in-place` and the SDKs.
        in_place: string().map_value(Some) => it.in_place,
        /// Directories on the node to make available to the command, such as "/mnt/nas". Items in
        /// these directories are not uploaded.
        folders: list("paths", string()) => it.shared_directories,
        /// Secrets to pass to the command as environment variables, such as "HF_TOKEN". Nodes
        /// provide them with `swarm start --secret HF_TOKEN`.
        secrets: list("names", parsed_string("a string", parse_secret_name)).with_len(0..=SECRETS_MAX) => it.secrets,
        /// The container image in which the command runs: "docker://NAME:TAG", or the path of a
        /// `docker save` file, an OCI layout or a root file system archive. A table selects an
        /// image for each architecture.
        image: image().spanned().map_value(Some) => it.software.image,
        /// The conda environment in which the command runs: the path of an "environment.yml" or of
        /// an existing prefix.
        conda: string().map_value(Some) => it.software.conda,
        /// Further programs, files and directories of the submitter to ship with the command, such
        /// as ["pdflatex", "~/R/library"].
        with: list("programs or paths", string()) => it.software.with,
        /// Whether installed programs are shipped to nodes with other software: "auto" (default),
        /// "always" also if they are very large or no current node needs them, or "never".
        ship: one_of(SHIP_SETTINGS).spanned().map_value(Some) => it.software.ship,
        /// An environment that is already stored in the swarm, as printed by `swarm pack`.
        environment: prebuilt_environment().spanned().map_value(Some) => it.software.environment,
        /// A copy of the submitter's directory in which a persistent worker runs, as stored in the
        /// swarm by the Python SDK.
        workspace: prebuilt_workspace().spanned().map_value(Some) => it.workspace,
        /// The exported WebAssembly function to call. Defaults to "_start".
        entry: validated_string(naming::check_function_name) => it.entry,
        /// Command-line arguments. Supports templates.
        args: list("strings", template()) => it.args,
        /// Environment variables. Values support templates.
        env: map("{ LEVEL = \"warn\" }", naming::check_env_name, template()) => it.env,
        /// The source of the task's standard input.
        stdin: stdin().map_value(Some) => it.stdin,
        /// Input files, keyed by their path under /in.
        inputs: map("{ \"a.csv\" = { file = \"a.csv\" } }", naming::check_input_path, input()).with_len(0..=INPUTS_MAX) => it.inputs,
        /// The files that the task writes to /out: a list of paths, or a table of per-path rules.
        /// Paths support templates.
        outputs: outputs().with_len(0..=OUTPUTS_MAX) => it.outputs,
        /// The retry policy. A number retries any failure up to that many times.
        retry: retry() => it,
        /// Allow a second attempt of a slow task while the first is still running. Defaults to
        /// true. Never applies to tasks with `network` or `folders`.
        speculate: boolean().map_value(|speculate| !speculate) => it.spec.options.no_speculation,
        /// Override the job's `reuse` for this task. A task with `network` or `folders` is reused
        /// only if it sets this.
        reuse: boolean().map_value(Some) => it.spec.options.reuse,
        /// Time limits for the task. A single duration limits each attempt.
        timeout: timeout() => it,
        /// The resources to reserve for each attempt. Given a list of alternatives, a node uses the
        /// first one it can provide.
        resources: resources().spanned() => it.resources,
        /// Limits on each attempt's output size and computation.
        limits: limits() => it,
        /// Exit codes to treat as success, such as [0, 1] for `grep`. 0 is always included.
        ok_exit: list("exit codes", integer(EXIT_CODE_RANGE)).with_len(0..=OK_EXITS_MAX) => it.spec.options.ok_exits,
        /// NaN bit patterns in WebAssembly: "any" (default), or "canonical" for identical results
        /// on every CPU at up to twice the run time.
        nan: one_of(&[("any", false), ("canonical", true)]) => it.canonical_nans,
        /// Placement constraints on nodes, with conditions such as "arch = x86_64", "memory >=
        /// 4GiB" or "label.zone in (a, b)".
        where: placement().spanned() => it.placement,
    }
    .at_most_one_of(PROGRAM_KEYS)
}

pub(super) static TASK_KEYS: LazyLock<JobFileTableSchema<JobFileTaskDefinition>> = LazyLock::new(
    || {
        let task_only = keys! { JobFileTaskDefinition, "";
            /// Run one task for each integer in a range, such as "0..1000". The end is exclusive.
            array: fan_out::range().spanned().map_value(TaskFanOutConfig::Array) => it.fan_out,
            /// Run one task for each combination of values.
            matrix: matrix().spanned().map_value(TaskFanOutConfig::Matrix) => it.fan_out,
            /// Run one task for each line, file or value.
            each: each().spanned().map_value(TaskFanOutConfig::Each) => it.fan_out,
            /// Whether tasks can add further tasks: each line that they write to `tasks.jsonl`
            /// becomes an item of the next generation.
            dynamic: boolean().spanned() => it.dynamic,
            /// With `dynamic`, the number of tasks over which each generation's calls of a fork and
            /// join are distributed. The SDKs set it.
            fork_join_tasks: integer(1..=i64::from(swarm_protocol::STAGE_TASKS_MAX)).map_value(Some).spanned() => it.fork_join_tasks,
            /// The paths that every task of a module has in its working directory. Set by
            /// `swarm module run`.
            working_paths: list("paths", verbatim_string()) => it.working_paths,
            /// Tasks that must complete before this one starts.
            needs: list("task names", dependency()) => it.needs,
        };
        inheritable_keys().merge(task_only.at_most_one_of(FAN_OUT_KEYS))
    },
);

fn command() -> JobFileValueSchema<TaskProgram> {
    list("strings, such as [\"ffmpeg\", \"-version\"]", template())
        .with_len(1..=usize::MAX)
        .map_value(TaskProgram::Command)
}

fn image() -> JobFileValueSchema<ImageConfig> {
    let source = || validated_string(environment::check_image);
    JobFileTableSchema::new("{ x86_64 = \"docker://debian:13\" }", Vec::new())
        .with_additional_keys(
            environment::check_architecture,
            source(),
            |it: &mut ImageConfig| &mut it.by_architecture,
        )
        .build()
        .with_len(1..=ENVIRONMENT_VARIANTS_MAX)
        .or_shorthand(source(), |it, image| it.single = Some(image))
}

fn prebuilt_environment() -> JobFileValueSchema<PrebuiltEnvironment> {
    let hash = || parsed_string("a string", environment::parse_blob_hash);
    let program = parsed_string("a string", |value| {
        let name = value.text().parse::<ExecutableName>();
        name.map_err(|error| value.error(error.to_string()))
    });
    let programs = list("programs", program).with_len(0..=ENVIRONMENT_PROGRAMS_MAX);
    let variant = keys! { PrebuiltVariant, "{ arch = \"x86_64\", manifest = \"blake3:HEX\" }";
        /// Use this variant on nodes whose installed software has this fingerprint.
        system: validated_string(naming::check_label_value).map_value(EnvironmentTarget::System).map_value(Some) => it.target,
        /// Use this variant on nodes with this architecture.
        arch: validated_string(naming::check_label_value).map_value(EnvironmentTarget::Arch).map_value(Some) => it.target,
        /// Use this variant on nodes that have these programs installed.
        installed: programs.map_value(|names| Some(EnvironmentTarget::Installed(names.into_iter().collect()))) => it.target,
        /// The blob that lists the variant's layers and variables, as "blake3:HEX".
        manifest: hash().map_value(Some) => it.manifest,
    }
    .exactly_one_of(&["system", "arch", "installed"])
    .requires("", &["manifest"]);
    keys! { PrebuiltEnvironment, "{ variants = [], layers = [] }";
        /// The variants. A node uses the first one that it matches.
        variants: list("tables", variant.build()).with_len(1..=ENVIRONMENT_VARIANTS_MAX) => it.variants,
        /// The layers of all variants, as "blake3:HEX".
        layers: list("strings", hash()) => it.layers,
    }
    .requires("", &["variants"])
    .build()
}

fn prebuilt_workspace() -> JobFileValueSchema<PrebuiltWorkspace> {
    let hash = || parsed_string("a string", environment::parse_blob_hash);
    keys! { PrebuiltWorkspace, "{ manifest = \"blake3:HEX\", tasks = \"blake3:HEX\" }";
        /// The blob that describes the files and variables of all tasks, as "blake3:HEX".
        manifest: hash().map_value(Some) => it.manifest,
        /// The blob that describes the further files of each task, as "blake3:HEX".
        tasks: hash().map_value(Some) => it.tasks,
        /// The blobs that those two refer to, as "blake3:HEX".
        blobs: list("strings", hash()) => it.blobs,
        /// The path of a file that lists further blobs, one per line.
        blob_list: string().map_value(Some) => it.blob_list,
    }
    .requires("", &["manifest", "tasks"])
    .build()
}

fn stdin() -> JobFileValueSchema<InputSourceConfig> {
    keys! { InputSourceConfig, "{ text = \"…\" } or { file = \"in.txt\" }";
        /// Inline text. Supports templates.
        text: template().map_value(JobFileInputSource::Text).map_value(Some) => it.kind,
        /// The path of a local file.
        file: string().map_value(JobFileInputSource::File).map_value(Some) => it.kind,
        /// Use the file or text of the task's item.
        item: only_true().map_value(JobFileInputSource::Item).map_value(Some) => it.kind,
        /// The upstream task whose output to read. If it has multiple tasks, their outputs are
        /// concatenated.
        from: string().map_value(JobFileInputSource::Task).map_value(Some) => it.kind,
        /// The upstream output to read. Defaults to "stdout".
        path: template().map_value(Some) => it.path,
    }
    .exactly_one_of(&["text", "file", "item", "from"])
    .requires("path", &["from"])
    .build()
}

fn input() -> JobFileValueSchema<InputSourceConfig> {
    keys! { InputSourceConfig, "{ file = \"scene.json\" }";
        /// The path of a local file.
        file: string().map_value(JobFileInputSource::File).map_value(Some) => it.kind,
        /// A glob pattern. The matching files are provided as a directory.
        glob: string().map_value(JobFileInputSource::Glob).map_value(Some) => it.kind,
        /// The path of a local directory, which is included recursively.
        dir: string().map_value(JobFileInputSource::Dir).map_value(Some) => it.kind,
        /// Patterns to exclude from `dir` or `glob`. "*.tmp" matches in any directory; "old/*.txt"
        /// matches by path.
        exclude: exclude() => it.exclude,
        /// Inline text to use as the file's content.
        text: string().map_value(JobFileInputSource::Text).map_value(Some) => it.kind,
        /// The hash of a blob already stored in the swarm, as "blake3:HEX".
        blob: string().map_value(JobFileInputSource::Blob).map_value(Some) => it.kind,
        /// An "https://", "http://" or "s3://" URL, which the submitter downloads.
        url: parsed_string("a string", environment::parse_url).map_value(JobFileInputSource::Url).map_value(Some) => it.kind,
        /// The SHA-256 checksum that the download must have, in hexadecimal.
        sha256: validated_string(environment::check_sha256).map_value(Some) => it.sha256,
        /// Use the file or text of the task's item.
        item: only_true().map_value(JobFileInputSource::Item).map_value(Some) => it.kind,
        /// The upstream task whose outputs to read, from each of its elements.
        from: string().map_value(JobFileInputSource::Task).map_value(Some) => it.kind,
        /// The upstream output to read: a path, a glob pattern, or "stdout". Defaults to all
        /// outputs.
        path: template().map_value(Some) => it.path,
        /// The name of each file in the input directory. Supports templates, with the upstream
        /// task's variables.
        as: template().map_value(Some) => it.name,
        /// Also place the input in the command's working directory, under the same path: as a
        /// "link", or as a "copy" that becomes an output if it is modified.
        here: one_of(WORKDIR_MODES).spanned() => it.workdir,
    }
    .exactly_one_of(&["file", "glob", "dir", "text", "blob", "url", "item", "from"])
    .requires("here", &["file", "dir", "glob", "text", "blob", "url", "item"])
    .requires("sha256", &["url"])
    .requires("exclude", &["dir", "glob"])
    .requires("path", &["from"])
    .requires("as", &["from"])
    .build()
}

fn each() -> JobFileValueSchema<InputSourceConfig> {
    keys! { InputSourceConfig, "{ lines = \"names.txt\" } or { files = \"in/*.txt\" }";
        /// Run one task for each non-blank line of this file.
        lines: string().map_value(JobFileInputSource::Lines).map_value(Some) => it.kind,
        /// Run one task for each file that matches this glob pattern, such as "in/*.txt".
        files: string().map_value(JobFileInputSource::Glob).map_value(Some) => it.kind,
        /// Patterns to exclude from `files`. "*.tmp" matches in any directory; "old/*.txt" matches
        /// by path.
        exclude: exclude() => it.exclude,
        /// Run one task for each element of the JSON array in this file. Access object fields as
        /// `{{ item.NAME }}`.
        json: string().map_value(JobFileInputSource::Json).map_value(Some) => it.kind,
        /// Run one task for each of these strings or lists of strings. Strings that name a local
        /// file or directory cause it to be uploaded.
        items: list("strings", one_or_more(verbatim_string())).with_len(1..=ITEMS_MAX).map_value(JobFileInputSource::Items).map_value(Some) => it.kind,
        /// Run one task for each element of the JSON array in this file. An element maps the paths
        /// of the task's files to {"blob": "blake3:…", "size": BYTES} or {"text": "…"}.
        blobs: string().map_value(JobFileInputSource::BlobSets).map_value(Some) => it.kind,
        /// The number of lines or files per task. Defaults to 1. As an input, a batch of lines is
        /// one text and a batch of files is a directory.
        by: integer(1..=ITEMS_MAX as i64) => it.batch_size,
        /// For each of the `items`, the paths that a module has in its working directory. No other
        /// path is then uploaded, and every item is a list. Set by `swarm module run`.
        working_paths: list("lists of paths", list("paths", verbatim_string())) => it.working_paths,
    }
    .exactly_one_of(&["lines", "files", "json", "items", "blobs"])
    .requires("by", &["lines", "files"])
    .requires("working_paths", &["items"])
    .requires("exclude", &["files"])
    .build()
}

fn exclude() -> JobFileValueSchema<ExcludePatterns> {
    list(
        "globs such as \"*.tmp\"",
        parsed_string("a string", ExcludePatterns::parse_pattern),
    )
    .map_value(ExcludePatterns)
}

fn matrix() -> JobFileValueSchema<JobFileParameterMatrix> {
    let combination = || map("{ x = 1 }", naming::check_axis_name, scalar()).with_len(1..=AXES_MAX);
    let combinations =
        || list("tables such as { x = 1 }", combination()).with_len(0..=MATRIX_OVERRIDES_MAX);
    keys! { JobFileParameterMatrix, "{ x = \"0..16\", mode = [\"fast\", \"exact\"] }";
        /// Extra variables to add to matching combinations, or extra combinations to run.
        include: combinations() => it.include,
        /// Combinations to skip.
        exclude: combinations() => it.exclude,
    }
    .with_additional_keys(naming::check_axis_name, fan_out::axis(), |it| &mut it.axes)
    .build()
}

fn outputs() -> JobFileValueSchema<DeclaredTaskOutputs> {
    let rule = keys! { OutputFileConstraints, "{ required = true, max = \"512MiB\" }";
        /// Fail the task if it does not write this output. Defaults to true.
        required: boolean().map_value(Some) => it.required,
        /// The maximum size of this output.
        max: size(OUTPUTS_BYTES_RANGE).map_value(Some) => it.bytes_max,
    };
    JobFileTableSchema::new("{ \"a.txt\" = { required = false } }", Vec::new())
        .with_additional_keys(
            |_| Ok(()),
            rule.build(),
            |it: &mut DeclaredTaskOutputs| &mut it.rules,
        )
        .build()
        .or_shorthand(list("paths", template()), |it, paths| {
            *it = DeclaredTaskOutputs {
                paths,
                rules: TableEntries::new(),
            }
        })
}

fn dependency() -> JobFileValueSchema<TaskDependencyConfig> {
    keys! { TaskDependencyConfig, "{ task = \"a\", same = [\"x\"] }";
        /// The name of the task to depend on.
        task: string() => it.task,
        /// Make the dependency element-wise: wait only for the upstream tasks that have the same
        /// values for these variables.
        same: list("names", string()).with_len(1..=AXES_MAX) => it.same,
        /// When the dependency is satisfied: "done" (default) requires success; "finished" also
        /// accepts failed tasks.
        when: one_of(&[("done", false), ("finished", true)]) => it.allow_failure,
    }
    .requires("", &["task"])
    .build()
    .or_shorthand(string(), |it, task| it.task = task)
}

fn checkpoint() -> JobFileValueSchema<CheckpointConfig> {
    keys! { CheckpointConfig, "{ path = \"state.pkl\", every = \"10m\" }";
        /// The file or directory whose change triggers a checkpoint, relative to the working
        /// directory.
        path: template() => it.path,
        /// The minimum time between two checkpoints. Defaults to "10m".
        every: duration(WAIT_TIMEOUT_RANGE) => it.interval_ms,
        /// The size limit of one checkpoint. Defaults to "4GiB".
        max_size: size(OUTPUTS_BYTES_RANGE) => it.bytes_max,
    }
    .requires("", &["path"])
    .build()
    .or_shorthand(template(), |it, path| it.path = path)
}

fn retry() -> JobFileValueSchema<JobFileTaskDefinition> {
    keys! { JobFileTaskDefinition, "{ max = 3 }";
        /// The maximum number of retries after the task itself fails. Defaults to 3.
        max: integer(RETRIES_RANGE) => it.spec.retry.max,
        /// The maximum number of retries after node losses within ten minutes. Defaults to 2.
        lost_max: integer(RETRIES_RANGE) => it.spec.retry.lost_max,
        /// The delay before the first retry, doubled for each subsequent retry. Defaults to "1s".
        backoff: duration(BACKOFF_RANGE) => it.spec.retry.backoff_ms,
        /// The maximum delay between retries. Defaults to "1m".
        max_backoff: duration(BACKOFF_RANGE) => it.spec.retry.backoff_ms_max,
        /// The kinds of failure to retry: "trap", "exit", "exit:CODE" or "timeout". Defaults to
        /// none.
        on: list("strings", parsed_string("a string", parse_retry_condition)) => it.spec.retry.on,
    }
    .build()
    .or_shorthand(integer(RETRIES_RANGE), |it, max| {
        it.spec.retry.max = max;
        it.spec.retry.on = vec![
            RetryableFailureKind::Trap,
            RetryableFailureKind::AnyExit,
            RetryableFailureKind::Timeout,
        ];
    })
}

fn timeout() -> JobFileValueSchema<JobFileTaskDefinition> {
    keys! { JobFileTaskDefinition, "{ run = \"10m\" }";
        /// The time limit for each attempt. Defaults to "10m" for modules and one year for
        /// commands.
        run: duration(RUN_TIMEOUT_RANGE).map_value(Some) => it.run_ms_max,
        /// The maximum time to wait for a node to start the task. Unlimited by default.
        queue: duration(WAIT_TIMEOUT_RANGE).map_value(Some) => it.spec.queue_ms_max,
        /// The maximum time from when the task becomes runnable until it finishes. Unlimited by
        /// default.
        total: duration(WAIT_TIMEOUT_RANGE).map_value(Some) => it.spec.options.total_ms_max,
    }
    .build()
    .or_shorthand(duration(RUN_TIMEOUT_RANGE), |it, run| {
        it.run_ms_max = Some(run)
    })
}

fn limits() -> JobFileValueSchema<JobFileTaskDefinition> {
    keys! { JobFileTaskDefinition, "{ stdout = \"1MiB\" }";
        /// The WebAssembly fuel limit, at roughly one unit per instruction. Setting it enables
        /// metering, which slows the task down.
        fuel: integer(1..=i64::MAX).map_value(Some) => it.fuel_max,
        /// The maximum size of standard output and of standard error, each. Defaults to "64MiB",
        /// beyond which standard output fails the task. A lower limit truncates it instead.
        stdout: size(STDOUT_BYTES_RANGE).map_value(Some) => it.stdout_bytes_max,
        /// The maximum total size of all outputs. Defaults to "64MiB" for modules; commands are
        /// limited only by disk space.
        outputs: size(OUTPUTS_BYTES_RANGE).map_value(Some) => it.outputs_bytes_max,
    }
    .build()
}

fn resources() -> JobFileValueSchema<Vec<JobFileResourceRequest>> {
    let fixed_keys = keys! { JobFileResourceRequest, "{ memory = \"256MiB\", slots = 1 }";
        /// The memory limit. Defaults to "256MiB" for modules; commands may use as much as they
        /// need.
        memory: size(MEMORY_BYTES_RANGE).map_value(Some) => it.reservation.memory_bytes_max,
        /// The number of slots to reserve, or "all" for every slot of the node. Defaults to 1.
        slots: slot_count() => it.reservation.slots,
    };
    // Any other key is a generic resource, such as `gpu = 1`, that nodes declare with `--resource`.
    let alternative =
        fixed_keys.with_additional_keys(naming::check_resource_name, resource_quantity(), |it| {
            &mut it.generic
        });
    one_or_more(alternative.build()).with_len(1..=ALTERNATIVES_MAX)
}

fn slot_count() -> JobFileValueSchema<u32> {
    one_of(&[("all", TaskResourceRequirements::ALL_SLOTS)])
        .or_shorthand(integer(SLOTS_RANGE), |it, count| *it = count)
}

fn resource_quantity() -> JobFileValueSchema<ResourceQuantity> {
    let max = *SLOTS_RANGE.end();
    let schema = json!({ "type": "number", "minimum": 0.001, "maximum": max });
    leaf("a number", schema, move |value| {
        let text = value.text();
        let quantity = match text.parse::<u32>() {
            Ok(count) => SLOTS_RANGE
                .contains(&count.into())
                .then(|| ResourceQuantity::units(count)),
            Err(_) => text.parse().ok().and_then(ResourceQuantity::share),
        };
        quantity.ok_or_else(|| value.command_line_error(format!("must be an integer from 1 to {max}, or a share of one unit from 0.001 to 0.999, not {text}")))
    })
}

fn placement() -> JobFileValueSchema<PlacementRules> {
    let conditions = || list("conditions", parsed_string("a string", parse_condition));
    keys! { PlacementRules, "{ require = [\"arch = x86_64\"] }";
        /// Conditions that a node must satisfy to run the task.
        require: conditions() => it.require,
        /// Prefer nodes that satisfy all of these conditions.
        prefer: conditions() => it.prefer,
        /// Avoid nodes that satisfy any of these conditions.
        avoid: conditions() => it.avoid,
        /// How to distribute tasks over eligible nodes: "any" (default) uses whichever node
        /// requests work, "spread" uses all nodes, and "pack" fills one node at a time.
        strategy: one_of(STRATEGIES) => it.strategy,
    }
    .build()
}

fn parse_secret_name(value: &TomlValue<'_>) -> Result<Located<SecretName>, JobFileErrorWithSpan> {
    let name = value
        .text()
        .parse::<SecretName>()
        .map_err(|error| value.error(error.to_string()))?;
    Ok(value.locate(name))
}

fn parse_retry_condition(
    value: &TomlValue<'_>,
) -> Result<RetryableFailureKind, JobFileErrorWithSpan> {
    let text = &*value.text();
    match (text, text.strip_prefix("exit:").map(str::parse)) {
        ("trap", _) => Ok(RetryableFailureKind::Trap),
        ("exit", _) => Ok(RetryableFailureKind::AnyExit),
        ("timeout", _) => Ok(RetryableFailureKind::Timeout),
        (_, Some(Ok(0))) => Err(value.error("exit code 0 means success and cannot be retried")),
        (_, Some(Ok(code))) => Ok(RetryableFailureKind::Exit(code)),
        _ => {
            let hint = suggestion(text, ["trap", "exit", "timeout"]);
            let known = "expected `trap`, `exit`, `exit:CODE` (such as `exit:75`) or `timeout`";
            Err(value.error(format!(
                "invalid value `{text}` in `retry.on`; {known}{hint}"
            )))
        }
    }
}
