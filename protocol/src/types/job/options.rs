//! Optional settings of jobs (labels, priority) and stages (placement, dependencies).
//!
//! A default value always means the same as a missing field.
//!
//! See also: the settings take effect in `claims` (order, placement), `concurrency`, `dependencies`
//! and the daemon's `runner`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{
    BlobBundle, CheckpointPolicy, DynamicJobParent, Hash, IntermediateOutputs, JobSeed,
    PlacementRules, TaskIndexRange, TaskResourceRequirements,
};

/// Default retention time of results: 30 days, capacity permitting.
pub const RETENTION_MS_DEFAULT: u64 = 30 * 24 * 3600 * 1000;
/// Maximum number of labels on a job or node.
pub const LABELS_MAX: usize = 64;
/// Maximum length of a job or node label's name.
pub const LABEL_NAME_CHARS_MAX: usize = 63;
/// Maximum length of a label's value.
pub const LABEL_VALUE_CHARS_MAX: usize = 255;
/// The valid range of job priorities.
pub const PRIORITIES: core::ops::RangeInclusive<i8> = -100..=100;

/// The optional settings of a job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobOptions {
    /// A prefix such as `org.example.demo`. Jobs in different namespaces share no persistent
    /// worker.
    pub namespace: Option<String>,
    /// User-defined labels, for display and filtering.
    pub labels: BTreeMap<String, String>,
    /// Tasks of jobs with a higher priority are granted first.
    pub priority: i8,
    /// Maximum number of the job's tasks leased concurrently across the swarm.
    pub parallel_max: Option<u32>,
    /// How long results and logs are retained after the job finishes, in milliseconds.
    pub retention_ms: u64,
    /// Whether the user chose `retention_ms`, even if it equals the default. See
    /// [`Self::is_retention_explicit`].
    #[serde(skip_serializing_if = "core::ops::Not::not")]
    pub has_explicit_retention: bool,
    /// The values available as `params` in the job's templates.
    pub params: BTreeMap<String, String>,
    /// The results of earlier jobs that stand in for the tasks that are not run again,
    /// as a blob with a CBOR list of stages and their task states.
    pub reused_results: Option<Hash>,
    /// Whether volunteers may run the job's tasks, and therefore read its spec, inputs and results.
    #[serde(skip_serializing_if = "core::ops::Not::not")]
    pub volunteers: bool,
    /// Set if the job was created from another job's dynamic tasks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<DynamicJobParent>,
    /// The API client that submitted the job, set by the submitting node. Jobs of different clients
    /// never share a persistent worker.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client: Option<ApiClientId>,
    /// Shows the submitting node, and no other, that the job came from its own user. Any member can
    /// forge `client` and the submitter, but not this [keyed hash](crate::JobSpec::owner_tag).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner_tag: Option<crate::Hash>,
    /// The job's inputs, unless they are small enough to be in its blob list. Set by the submitting
    /// node.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub bundles: Vec<BlobBundle>,
    /// Whether a client on the submitting node follows the job and writes its results. The job then
    /// starts before it is acknowledged.
    #[serde(skip_serializing_if = "core::ops::Not::not")]
    pub attached: bool,
    /// Whether the submitting node looks for results in earlier jobs of the same name. See
    /// [`JobSpec::reuses`](crate::JobSpec::reuses).
    #[serde(skip_serializing_if = "core::ops::Not::not")]
    pub reuse: bool,
    /// Makes the seeds of the tasks repeatable.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seed: Option<JobSeed>,
    /// See [`JobSpec::clock_start_unix_s`](crate::JobSpec::clock_start_unix_s). A repetition of the
    /// job keeps it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clock_start_unix_s: Option<u64>,
    /// Whether a stage's module is a component.
    #[serde(skip_serializing_if = "core::ops::Not::not")]
    pub has_components: bool,
}

/// Identifies a client of a node's API. Used to isolate users from each other's mistakes, not for
/// authorization.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ApiClientId {
    /// A process of the user with this id, connected to the Unix socket.
    UnixUser(u32),
    /// An HTTP client, by the public id of its token.
    Token(String),
}

impl Default for JobOptions {
    fn default() -> Self {
        Self {
            namespace: None,
            labels: BTreeMap::new(),
            priority: 0,
            parallel_max: None,
            retention_ms: RETENTION_MS_DEFAULT,
            owner_tag: None,
            has_explicit_retention: false,
            params: BTreeMap::new(),
            reused_results: None,
            volunteers: false,
            origin: None,
            client: None,
            bundles: Vec::new(),
            attached: false,
            reuse: false,
            seed: None,
            clock_start_unix_s: None,
            has_components: false,
        }
    }
}

impl JobOptions {
    /// Whether the user chose how long the job is kept. Its data is then never released earlier.
    pub const fn is_retention_explicit(&self) -> bool {
        self.has_explicit_retention || self.retention_ms != RETENTION_MS_DEFAULT
    }
}

/// The optional settings of a stage.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StageOptions {
    /// Upstream stages that only have to finish, successfully or not.
    pub needs_finished: Vec<u16>,
    /// Upstream stages on which this stage depends task by task rather than as a whole.
    pub needs_per_task: Vec<PerTaskDependencySpec>,
    pub placement: PlacementRules,
    /// Fallback resource requests for nodes that cannot satisfy the primary memory and slots.
    pub alternatives: Vec<TaskResourceRequirements>,
    /// The least memory in bytes that is reserved for a command without a memory limit.
    #[serde(skip_serializing_if = "crate::types::is_default")]
    pub memory_bytes_min: u64,
    /// `timeout.total` in milliseconds: a task fails if it has not finished this long after it
    /// became runnable.
    pub total_ms_max: Option<u64>,
    /// Exit codes other than 0 that count as success.
    pub ok_exits: Vec<i32>,
    /// Tasks that are not run because their results are in [`JobOptions::reused_results`].
    #[serde(with = "super::skipped")]
    pub skip: Vec<TaskIndexRange>,
    /// Overrides [`JobOptions::reuse`] for this stage.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reuse: Option<bool>,
    /// If the stage's results are meant to be reused, the context variables that its tasks get. `None`:
    /// all of them. Set by the submitting node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub context: Option<ContextVariables>,
    /// Whether a retry has kept results that were made with another definition of the stage.
    #[serde(skip_serializing_if = "core::ops::Not::not")]
    pub has_outdated_results: bool,
    /// When a running task is saved, so that it can be restarted on any node. Only for commands
    /// that are not persistent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checkpoint: Option<CheckpointPolicy>,
    /// Whether the job turned speculative attempts off. See also
    /// [`StageSpec::allows_speculation`](crate::StageSpec::allows_speculation).
    #[serde(skip_serializing_if = "core::ops::Not::not")]
    pub no_speculation: bool,
    /// Whether the tasks may spawn dynamic tasks, by writing items to
    /// [`DYNAMIC_TASKS_FILE`](crate::DYNAMIC_TASKS_FILE).
    #[serde(skip_serializing_if = "core::ops::Not::not")]
    pub dynamic: bool,
    /// The state of the calls that wait for their children. Only a `dynamic` stage has any.
    #[serde(skip_serializing_if = "is_default")]
    pub fork_join: ForkJoinState,
    /// The number by which users know the first task. It is 1 for the commands of `swarm run`, and
    /// continues the numbering in a job that was created from dynamic tasks.
    #[serde(skip_serializing_if = "is_default")]
    pub first_index: u32,
    /// Set by [`JobSpec::mark_intermediates`](crate::JobSpec::mark_intermediates).
    #[serde(skip_serializing_if = "is_default")]
    pub intermediates: IntermediateOutputs,
}

/// What one generation of dynamic tasks passes on to the next about calls that fork and join.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ForkJoinState {
    /// The number of tasks over which a generation's calls are distributed; one task for each call
    /// if `None`. It is fixed at submission, because the next generation must not depend on the node
    /// that creates it.
    pub tasks_max: Option<u32>,
    /// The blob with the tree of unfinished calls, if there are any.
    pub call_tree: Option<Hash>,
    /// How many of the stage's first tasks run calls of the tree. The failure of such a task goes to
    /// the parents of its calls, and is not a result.
    pub call_tasks: u32,
}

/// A selection of the variables that differ between two jobs with the same tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContextVariables {
    /// `SWARM_JOB`.
    pub job: bool,
    /// `SWARM_INDEX`.
    pub index: bool,
    /// `SWARM_SEED` and `SWARM_SEED_HEX`.
    pub seed: bool,
}

impl ContextVariables {
    pub const ALL: Self = Self {
        job: true,
        index: true,
        seed: true,
    };
}

/// Declares a task-by-task dependency on an upstream stage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PerTaskDependencySpec {
    /// Index of the upstream stage.
    pub stage: u16,
    /// The matrix axes to match on: a task waits for the upstream tasks that have the same values
    /// on these axes.
    pub names: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "label `{name}` must be 1 to {LABEL_NAME_CHARS_MAX} characters without `=`, its value up to {LABEL_VALUE_CHARS_MAX}, \
     both without control characters"
)]
pub struct InvalidLabel {
    pub name: String,
}

/// Checks a label, of a job or of a node.
pub fn check_label(name: &str, value: &str) -> Result<(), InvalidLabel> {
    let fits = (1..=LABEL_NAME_CHARS_MAX).contains(&name.chars().count()) && !name.contains('=');
    let is_plain = !name.chars().chain(value.chars()).any(char::is_control);
    if fits && is_plain && value.chars().count() <= LABEL_VALUE_CHARS_MAX {
        return Ok(());
    }
    Err(InvalidLabel {
        name: name
            .chars()
            .take(LABEL_NAME_CHARS_MAX)
            .filter(|letter| !letter.is_control())
            .collect(),
    })
}

/// Whether a value equals its default, so that serialization can skip it.
pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
