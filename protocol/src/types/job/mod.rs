//! The job model: a job is a list of stages, a stage runs one program, and each task of a stage is
//! one action.
//!
//! See also: `limits` validates a specification, and `constraints` matches it against nodes.

mod action;
mod bundles;
mod environment;
mod expansion;
mod in_place;
mod options;
mod program;
mod seed;
mod skipped;
mod spec;
mod task_name;
mod working_directory;

pub use self::action::{
    Action, ActionCacheKey, ActionStdin, AttemptContext, AttemptLimits, DeclaredOutput, InputFile,
    InputFileSource, InputTree,
};
pub use self::bundles::{
    BUNDLE_SOURCES_MAX, BUNDLES_MAX, BlobBundle, BundleInput, BundleUsage, IntermediateOutputs,
    PlannedBundle, UNBUNDLED_BYTES_MAX, plan_bundles,
};
pub use self::environment::{
    ENVIRONMENT_DIRECTORY, ENVIRONMENT_LAYERS_MAX, ENVIRONMENT_MANIFEST_BYTES_MAX,
    ENVIRONMENT_MOUNTS_MAX, ENVIRONMENT_PROGRAMS_MAX, ENVIRONMENT_VARIANTS_MAX, Environment,
    EnvironmentManifest, EnvironmentRoot, EnvironmentTarget, EnvironmentVariant,
    InvalidEnvironmentManifest, MISSING_PROGRAMS_FILE, SYSTEM_LABEL,
};
pub use self::expansion::{
    DYNAMIC_TASKS_FILE, DynamicJobParent, EXPANSION_STAGE_NAME, GENERATIONS_MAX,
    NextJobGenerationError,
};
pub use self::in_place::{
    IN_PLACE_LABEL, IN_PLACE_PROOF_PREFIX, InPlaceProof, InvalidInPlaceProof,
};
pub(crate) use self::options::is_default;
pub use self::options::{
    ApiClientId, ContextVariables, ForkJoinState, InvalidLabel, JobOptions, LABEL_NAME_CHARS_MAX,
    LABEL_VALUE_CHARS_MAX, LABELS_MAX, PRIORITIES, PerTaskDependencySpec, RETENTION_MS_DEFAULT,
    StageOptions, check_label,
};
pub use self::program::{DEFAULT_ENTRY, NativeCommandProgram, Program, Purity, WasmModuleProgram};
pub use self::seed::JobSeed;
pub use self::spec::{
    BlobRef, COMPONENTS_PROTOCOL_VERSION, InputSource, InputSpec, InputStagingMode, InputTreeFile,
    JOB_SPEC_BYTES_MAX, JobFileText, JobSpec, JobSpecError, JobVerificationError, PROTOCOL_VERSION,
    ParameterMatrixAxis, RetryPolicy, RetryableFailureKind, SHARD_TASKS, SOURCE_TEXT_BYTES_MAX,
    STAGE_TASKS_MAX, STAGES_MAX, SharedFileFingerprint, SignedJob, StageSpec, StdinSource,
    TaskArray, TaskArrayParameter, TaskOutputLimits, TaskParameterFiles, UpstreamOutputSelector,
    is_contained_path,
};
pub use self::task_name::{COMMAND_STAGE_NAME, format_task_name};
pub use self::working_directory::{DIRECTORY_MARKER, WORKING_DIRECTORY};
