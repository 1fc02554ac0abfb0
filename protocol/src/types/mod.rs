//! Plain data types for jobs, tasks and nodes, independent of the protocol's state.

mod checkpoint;
pub mod codec;
mod command_obstacle;
mod commands;
mod constraints;
mod consumption;
mod dependencies;
mod exclusions;
mod findings;
mod formatting;
mod generic_resources;
mod ids;
mod job;
mod job_data;
pub mod lattice;
pub mod limits;
mod load;
pub mod modules;
mod named;
mod node_name;
mod node_references;
mod node_set;
mod outcome;
pub mod output_packs;
mod outputs;
mod pause;
mod process_text;
mod queue_head;
mod record;
mod relative_path;
mod secrets;
mod signing;
mod task_set;
mod time;
mod unmet;
pub mod wait_reports;
pub mod workspace;
mod write;

pub(crate) use self::checkpoint::CHECKPOINTED_TASKS_MAX;
pub use self::checkpoint::{Checkpoint, CheckpointPolicy, CheckpointPosition, CheckpointSet};
pub use self::command_obstacle::{COMMAND_OBSTACLE_LABEL, CommandObstacle};
pub use self::commands::{
    ANY_COMMAND, COMMAND_LABEL_PREFIX, DIRECTORY_LABEL_PREFIX, ExecutableName, InvalidCommandName,
    NETWORK_LABEL, RESOURCE_LABEL_PREFIX, TRACING_LABEL, check_command,
};
pub(crate) use self::constraints::NodeRequirements;
pub use self::constraints::{
    AttributePredicate, CONSTRAINTS_MAX, ComparisonOperator, NodeAttribute, PlacementConstraint,
    PlacementRules, PlacementStrategy, TaskResourceRequirements,
};
pub use self::consumption::{ConsumedResults, StaleOutcomeFinder};
pub use self::dependencies::TaskDependency;
pub use self::exclusions::{NodeExclusion, NodeExclusions};
pub(crate) use self::findings::shorten_reason;
pub use self::findings::{ConfirmedEnvironmentFailure, EnvironmentFindings, StageRejection};
pub use self::formatting::{format_duration_ms, format_size, last_line};
pub use self::generic_resources::{GenericResourcesInUse, ResourceQuantity};
pub(crate) use self::ids::COUNTER_JUMP_MAX;
pub use self::ids::{Epoch, Hash, JobId, LeaseId, NodeId, ParseIdError, ShardId, TaskIndexRange};
pub(crate) use self::job::is_default;
pub use self::job::{
    Action, ActionCacheKey, ActionStdin, ApiClientId, AttemptContext, AttemptLimits,
    BUNDLE_SOURCES_MAX, BUNDLES_MAX, BlobBundle, BlobRef, BundleInput, BundleUsage,
    COMMAND_STAGE_NAME, COMPONENTS_PROTOCOL_VERSION, ContextVariables, DEFAULT_ENTRY,
    DIRECTORY_MARKER, DYNAMIC_TASKS_FILE, DeclaredOutput, DynamicJobParent, ENVIRONMENT_DIRECTORY,
    ENVIRONMENT_LAYERS_MAX, ENVIRONMENT_MANIFEST_BYTES_MAX, ENVIRONMENT_MOUNTS_MAX,
    ENVIRONMENT_PROGRAMS_MAX, ENVIRONMENT_VARIANTS_MAX, EXPANSION_STAGE_NAME, Environment,
    EnvironmentManifest, EnvironmentRoot, EnvironmentTarget, EnvironmentVariant, ForkJoinState,
    GENERATIONS_MAX, IN_PLACE_LABEL, IN_PLACE_PROOF_PREFIX, InPlaceProof, InputFile,
    InputFileSource, InputSource, InputSpec, InputStagingMode, InputTree, InputTreeFile,
    IntermediateOutputs, InvalidEnvironmentManifest, InvalidInPlaceProof, InvalidLabel,
    JOB_SPEC_BYTES_MAX, JobFileText, JobOptions, JobSeed, JobSpec, JobSpecError,
    JobVerificationError, LABEL_NAME_CHARS_MAX, LABEL_VALUE_CHARS_MAX, LABELS_MAX,
    MISSING_PROGRAMS_FILE, NativeCommandProgram, NextJobGenerationError, PRIORITIES,
    PROTOCOL_VERSION, ParameterMatrixAxis, PerTaskDependencySpec, PlannedBundle, Program, Purity,
    RETENTION_MS_DEFAULT, RetryPolicy, RetryableFailureKind, SHARD_TASKS, SOURCE_TEXT_BYTES_MAX,
    STAGE_TASKS_MAX, STAGES_MAX, SYSTEM_LABEL, SharedFileFingerprint, SignedJob, StageOptions,
    StageSpec, StdinSource, TaskArray, TaskArrayParameter, TaskOutputLimits, TaskParameterFiles,
    UNBUNDLED_BYTES_MAX, UpstreamOutputSelector, WORKING_DIRECTORY, WasmModuleProgram, check_label,
    format_task_name, is_contained_path, plan_bundles,
};
pub use self::job_data::{
    BLOB_REPLICAS, BlobFetchPriority, BundlesByNode, DataRelease, DiskSpace, DiskUsage,
    HeldContent, HoldStatus, JobCompletion, JobDataReport, JobDataState, JobDiskUsage, OutputBlob,
};
pub(crate) use self::load::TaskFootprint;
pub use self::load::{InvalidNodeSpeed, LoadReport, NodeSpeed, StageTiming};
pub(crate) use self::named::named_enum;
pub use self::node_name::{InvalidNodeName, NODE_NAME_BYTES_MAX, NodeName};
pub use self::node_references::{PlacementConstraintNode, ResolveNodeConstraintError};
pub(crate) use self::node_set::NodeSet;
pub use self::outcome::{
    AttemptStatus, CapturedOutputContent, INLINE_BYTES_MAX, INLINE_RESULT_FILE, Outcome,
    OutcomeReportingNode, OutputFile, ResourceUsage, encode_discarded_files,
};
pub use self::outputs::{
    InvalidOutputPath, OUTPUTS_MAX, OutputDeclarationError, OutputFileSpec, TaskOutputFilePath,
    check_output, check_outputs, select_portable,
};
pub use self::pause::{PauseReason, UserPause};
pub use self::process_text::{Argument, EnvName, EnvValue, InvalidArgOrEnvTextError};
pub use self::queue_head::QueueHeadPriority;
pub(crate) use self::queue_head::most_urgent;
pub use self::record::{
    FullResource, GOSSIP_BYTES_MAX, InvalidLabels, InvalidNodeRecord, NODE_ADDRESSES_MAX,
    NodeLabelChanges, NodeRecord, ReservedLabelError, SharedNodeRecord, check_unreserved_label,
};
pub use self::relative_path::{InvalidRelativePathError, RELATIVE_PATH_BYTES_MAX, RelativePath};
pub use self::secrets::{InvalidSecretName, SECRET_LABEL_PREFIX, SECRETS_MAX, SecretName};
pub(crate) use self::signing::{is_signed, sign};
pub(crate) use self::task_set::TaskIndexSet;
pub use self::time::Time;
pub use self::unmet::{NodeCountForAttributeValue, UnmetRequirement};
pub use self::write::{StoreWrite, Table};
