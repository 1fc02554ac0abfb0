//! The swarm protocol as a deterministic state machine, with no clock, network, disk, threads or
//! hidden randomness.
//!
//! [`Node`] consumes events and returns [`Effects`]. The `node` crate drives it over libp2p, and
//! `simulation` runs thousands of instances in virtual time.
#![deny(unsafe_code)]

pub mod admission;
mod blobs;
mod effects;
mod jobs;
pub mod message;
mod node;
mod planted;
mod publishing;
mod queries;
mod shards;
mod swarm;
mod types;
mod worker;

pub use blobs::DISK_USAGE_JOBS_MAX;
pub use effects::{
    AttemptFailure, BlobFetchRequest, BlobsInUse, ClientNotification, Effects, Event, FreezerState,
    LeasedTaskBatch, MemberLivenessState, MemberView, NodeStateChange, PENDING_ROUNDS_MAX,
    PERSIST_LAG_MAX, RosterPropagationStatus, TaskStateChangeKind, UserRequestRejection,
    WantedBlobs,
};
pub use message::{
    AuditVerdict, Gossip, JobState, JobStatus, JobStopCause, JobSummary, Message, Query,
    QueryResponse,
};
pub use node::{Node, NodeRestoreError, ProtocolCoreConfig};
pub use planted::PlantedBug;
pub use queries::reasons;
pub use shards::{decode_segment_record, shard_key};
pub use swarm::{
    FULL_MESH_PEERS_MAX, HEARTBEAT_DELAY_MAX, HEARTBEAT_INTERVAL, LINK_SILENCE_MAX,
    REPAIR_DELAY_DEFAULT, placement,
};
pub use types::{
    ANY_COMMAND, Action, ActionCacheKey, ActionStdin, ApiClientId, Argument, AttemptContext,
    AttemptLimits, AttemptStatus, AttributePredicate, BLOB_REPLICAS, BUNDLE_SOURCES_MAX,
    BUNDLES_MAX, BlobBundle, BlobFetchPriority, BlobRef, BundleInput, BundleUsage, BundlesByNode,
    COMMAND_LABEL_PREFIX, COMMAND_OBSTACLE_LABEL, COMMAND_STAGE_NAME, COMPONENTS_PROTOCOL_VERSION,
    CONSTRAINTS_MAX, CapturedOutputContent, Checkpoint, CheckpointPolicy, CheckpointPosition,
    CheckpointSet, CommandObstacle, ComparisonOperator, ConfirmedEnvironmentFailure,
    ConsumedResults, ContextVariables, DEFAULT_ENTRY, DIRECTORY_LABEL_PREFIX, DIRECTORY_MARKER,
    DYNAMIC_TASKS_FILE, DataRelease, DeclaredOutput, DiskSpace, DiskUsage, DynamicJobParent,
    ENVIRONMENT_DIRECTORY, ENVIRONMENT_LAYERS_MAX, ENVIRONMENT_MANIFEST_BYTES_MAX,
    ENVIRONMENT_MOUNTS_MAX, ENVIRONMENT_PROGRAMS_MAX, ENVIRONMENT_VARIANTS_MAX,
    EXPANSION_STAGE_NAME, EnvName, EnvValue, Environment, EnvironmentFindings, EnvironmentManifest,
    EnvironmentRoot, EnvironmentTarget, EnvironmentVariant, Epoch, ExecutableName, ForkJoinState,
    FullResource, GENERATIONS_MAX, GenericResourcesInUse, Hash, HeldContent, HoldStatus,
    IN_PLACE_LABEL, IN_PLACE_PROOF_PREFIX, INLINE_BYTES_MAX, INLINE_RESULT_FILE, InPlaceProof,
    InputFile, InputFileSource, InputSource, InputSpec, InputStagingMode, InputTree, InputTreeFile,
    IntermediateOutputs, InvalidArgOrEnvTextError, InvalidCommandName, InvalidEnvironmentManifest,
    InvalidInPlaceProof, InvalidLabel, InvalidLabels, InvalidNodeName, InvalidNodeRecord,
    InvalidNodeSpeed, InvalidOutputPath, InvalidRelativePathError, InvalidSecretName,
    JOB_SPEC_BYTES_MAX, JobCompletion, JobDataReport, JobDataState, JobDiskUsage, JobFileText,
    JobId, JobOptions, JobSeed, JobSpec, JobSpecError, JobVerificationError, LABEL_NAME_CHARS_MAX,
    LABEL_VALUE_CHARS_MAX, LABELS_MAX, LeaseId, LoadReport, MISSING_PROGRAMS_FILE, NETWORK_LABEL,
    NODE_ADDRESSES_MAX, NODE_NAME_BYTES_MAX, NativeCommandProgram, NextJobGenerationError,
    NodeAttribute, NodeCountForAttributeValue, NodeExclusion, NodeExclusions, NodeId,
    NodeLabelChanges, NodeName, NodeRecord, NodeSpeed, OUTPUTS_MAX, Outcome, OutcomeReportingNode,
    OutputBlob, OutputDeclarationError, OutputFile, OutputFileSpec, PRIORITIES, PROTOCOL_VERSION,
    ParameterMatrixAxis, ParseIdError, PauseReason, PerTaskDependencySpec, PlacementConstraint,
    PlacementConstraintNode, PlacementRules, PlacementStrategy, PlannedBundle, Program, Purity,
    QueueHeadPriority, RELATIVE_PATH_BYTES_MAX, RESOURCE_LABEL_PREFIX, RETENTION_MS_DEFAULT,
    RelativePath, ReservedLabelError, ResolveNodeConstraintError, ResourceQuantity, ResourceUsage,
    RetryPolicy, RetryableFailureKind, SECRET_LABEL_PREFIX, SECRETS_MAX, SHARD_TASKS,
    SOURCE_TEXT_BYTES_MAX, STAGE_TASKS_MAX, STAGES_MAX, SYSTEM_LABEL, SecretName, ShardId,
    SharedFileFingerprint, SharedNodeRecord, SignedJob, StageOptions, StageRejection, StageSpec,
    StageTiming, StaleOutcomeFinder, StdinSource, StoreWrite, TRACING_LABEL, Table, TaskArray,
    TaskArrayParameter, TaskDependency, TaskIndexRange, TaskOutputFilePath, TaskOutputLimits,
    TaskParameterFiles, TaskResourceRequirements, Time, UNBUNDLED_BYTES_MAX, UnmetRequirement,
    UpstreamOutputSelector, UserPause, WORKING_DIRECTORY, WasmModuleProgram, check_command,
    check_label, check_output, check_outputs, check_unreserved_label, codec,
    encode_discarded_files, format_duration_ms, format_size, format_task_name, is_contained_path,
    lattice, limits, modules, output_packs, plan_bundles, select_portable, wait_reports, workspace,
};
