//! Bundles: the units in which a job's inputs are placed on nodes.
//!
//! Invariants:
//! - A job has at most [`BUNDLES_MAX`] bundles, however many files it has, so the state that tracks
//!   their holders is small.
//! - Equal inputs give equal bundles. A large file that many jobs use is a bundle by itself, and
//!   the nodes that hold it for one job hold it for the next without a transfer.
//!
//! See also: `blobs::placement` chooses the holders; the daemon builds the bundles at submission.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::types::limits::ensure;
use crate::{
    BlobRef, Hash, InputSource, JobSpec, JobSpecError, NodeId, OutputFileSpec, TaskIndexRange,
    UpstreamOutputSelector,
};

/// Maximum number of bundles per job. They take up to 50 KiB of its spec.
pub const BUNDLES_MAX: usize = 512;
/// Inputs that together are smaller than this form no bundles, and travel with their job.
pub const UNBUNDLED_BYTES_MAX: u64 = 256 << 10;
/// Maximum number of [`BlobBundle::sources`].
pub const BUNDLE_SOURCES_MAX: usize = 2;
/// Small blobs are grouped until a bundle has at least this size, since each bundle costs a few
/// messages and disk syncs.
const BUNDLE_BYTES_MIN: u64 = 1 << 20;

/// Input blobs that are stored together on the same nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlobBundle {
    /// A blob with a CBOR list of the [`struct@Hash`]es of the bundle's blobs. It is in the job's blob
    /// list, whereas those blobs are not.
    pub list: Hash,
    /// The total size of the bundle's blobs.
    pub bytes: u64,
    pub usage: BundleUsage,
    /// If the submitter lacks the blobs, nodes that had them at submission. Otherwise empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sources: Vec<NodeId>,
}

/// What a job needs a blob for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BundleUsage {
    /// An input that any task may need.
    Shared,
    /// An input that only these tasks need.
    Tasks { stage: u16, tasks: TaskIndexRange },
    /// An output of an earlier job that counts as a result of this one. It is kept as long as the
    /// job's other results.
    ReusedResults,
}

/// A blob for [`plan_bundles`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BundleInput {
    pub blob: BlobRef,
    pub usage: BundleUsage,
    /// Nodes that have the blob if the submitter does not. Otherwise empty.
    pub sources: Vec<NodeId>,
}

/// A bundle whose list is yet to be stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedBundle {
    /// The content of [`BlobBundle::list`].
    pub blobs: Vec<Hash>,
    pub bytes: u64,
    pub usage: BundleUsage,
    pub sources: Vec<NodeId>,
}

/// Which outputs of a stage only serve as inputs of later stages. They are released together with
/// the job's inputs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IntermediateOutputs {
    /// All declared output files.
    pub files: bool,
    pub stdout: bool,
}

impl PlannedBundle {
    /// Completes the bundle, given the hash of its encoded `blobs`.
    pub fn with_list(self, list: Hash) -> BlobBundle {
        BlobBundle {
            list,
            bytes: self.bytes,
            usage: self.usage,
            sources: self.sources,
        }
    }

    fn add(&mut self, input: &BundleInput) {
        self.blobs.push(input.blob.hash);
        self.bytes = self.bytes.saturating_add(input.blob.len);
        if let (BundleUsage::Tasks { tasks, .. }, BundleUsage::Tasks { tasks: more, .. }) =
            (&mut self.usage, input.usage)
        {
            *tasks = (tasks.first.min(more.first)..tasks.end().max(more.end())).into();
        }
    }
}

impl BundleUsage {
    /// The tasks among `tasks` of `stage` that the bundle belongs to, if it is specific to any.
    pub fn tasks_within(self, stage: u16, tasks: TaskIndexRange) -> Option<TaskIndexRange> {
        match self {
            Self::Tasks {
                stage: own_stage,
                tasks: own_tasks,
            } if own_stage == stage => own_tasks.intersection(tasks),
            _ => None,
        }
    }

    /// Only blobs of the same class may share a bundle.
    fn class(self) -> (u8, u16) {
        match self {
            Self::Shared => (0, 0),
            Self::Tasks { stage, .. } => (1, stage),
            Self::ReusedResults => (2, 0),
        }
    }

    fn first_task(self) -> u32 {
        match self {
            Self::Tasks { tasks, .. } => tasks.first,
            Self::Shared | Self::ReusedResults => 0,
        }
    }
}

/// Groups distinct blobs into at most [`BUNDLES_MAX`] bundles, in the order in which tasks need
/// them. Returns none if the blobs are smaller than [`UNBUNDLED_BYTES_MAX`] in total.
pub fn plan_bundles(mut inputs: Vec<BundleInput>) -> Vec<PlannedBundle> {
    let lengths = inputs.iter().map(|input| input.blob.len);
    let total_bytes = lengths.fold(0, u64::saturating_add);
    if total_bytes < UNBUNDLED_BYTES_MAX {
        return Vec::new();
    }
    inputs.sort_by_key(|it| (it.usage.class(), it.usage.first_task(), it.blob.hash));
    // This ends, because there are far fewer classes than `BUNDLES_MAX`.
    let mut bundle_bytes = BUNDLE_BYTES_MIN;
    loop {
        let bundles = group_into_bundles(&inputs, bundle_bytes);
        if bundles.len() <= BUNDLES_MAX || bundle_bytes == u64::MAX {
            return bundles;
        }
        bundle_bytes = bundle_bytes.saturating_mul(2);
    }
}

/// Gives each blob of at least `bundle_bytes` a bundle of its own, and groups the others until a
/// bundle has that size.
fn group_into_bundles(inputs: &[BundleInput], bundle_bytes: u64) -> Vec<PlannedBundle> {
    let mut bundles: Vec<PlannedBundle> = Vec::new();
    // The bundle that is being filled, by class and by whether the submitter has its blobs.
    let mut open = BTreeMap::new();
    for input in inputs {
        let key = (input.usage.class(), input.sources.is_empty());
        let is_large = input.blob.len >= bundle_bytes;
        let unfilled = open
            .get(&key)
            .copied()
            .filter(|at: &usize| !is_large && bundles[*at].bytes < bundle_bytes);
        let position = unfilled.unwrap_or(bundles.len());
        if unfilled.is_none() {
            let sources = input.sources.iter().copied().take(BUNDLE_SOURCES_MAX);
            bundles.push(PlannedBundle {
                blobs: Vec::new(),
                bytes: 0,
                usage: input.usage,
                sources: sources.collect(),
            });
        }
        bundles[position].add(input);
        if !is_large {
            open.insert(key, position);
        }
    }
    bundles
}

impl JobSpec {
    /// The total size of the job's bundles, in bytes.
    pub fn bundled_bytes(&self) -> u64 {
        let sizes = self.options.bundles.iter().map(|bundle| bundle.bytes);
        sizes.fold(0, u64::saturating_add)
    }

    /// Whether the submitter has a bundle from the start.
    pub fn is_bundle_on_submitter(&self, bundle: &BlobBundle) -> bool {
        bundle.sources.is_empty() && self.options.origin.is_none()
    }

    /// Sets [`StageOptions::intermediates`](crate::StageOptions::intermediates) of every stage. A
    /// stage's files are intermediates only if later stages read all of them, so that a report or
    /// log beside them is never released undelivered.
    pub fn mark_intermediates(&mut self) {
        for position in 0..self.stages.len() {
            let inputs = self.stages.iter().flat_map(|stage| &stage.inputs);
            let selectors: Vec<_> = inputs
                .filter_map(|input| match &input.source {
                    InputSource::From { stage, output, .. } if usize::from(*stage) == position => {
                        Some(output)
                    }
                    _ => None,
                })
                .collect();
            let is_read = |output: &OutputFileSpec| {
                selectors.contains(&&UpstreamOutputSelector::Files(output.path.to_string()))
            };
            let outputs = &self.stages[position].outputs;
            let intermediates = IntermediateOutputs {
                files: !outputs.is_empty() && outputs.iter().all(is_read),
                stdout: selectors.contains(&&UpstreamOutputSelector::Stdout),
            };
            self.stages[position].options.intermediates = intermediates;
        }
    }

    /// Whether the job has inputs or intermediates that can be released before it expires.
    pub(crate) fn has_releasable_inputs(&self) -> bool {
        let mut stages = self.stages.iter();
        !self.options.bundles.is_empty()
            || stages.any(|stage| stage.options.intermediates != IntermediateOutputs::default())
    }

    pub(super) fn check_bundles(&self) -> Result<(), JobSpecError> {
        let bundles = &self.options.bundles;
        ensure(bundles.len() <= BUNDLES_MAX, "more than 512 bundles")?;
        let is_valid = |bundle: &BlobBundle| {
            let has_valid_tasks = match bundle.usage {
                BundleUsage::Tasks { stage, tasks } => self
                    .stages
                    .get(usize::from(stage))
                    .is_some_and(|stage| tasks.count > 0 && tasks.end() <= stage.count),
                BundleUsage::Shared | BundleUsage::ReusedResults => true,
            };
            has_valid_tasks && bundle.sources.len() <= BUNDLE_SOURCES_MAX
        };
        ensure(
            bundles.iter().all(is_valid),
            "a bundle belongs to tasks that do not exist, or has too many sources",
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn input(number: u32, len: u64, usage: BundleUsage) -> BundleInput {
        let hash = Hash::of(&number.to_be_bytes());
        BundleInput {
            blob: BlobRef { hash, len },
            usage,
            sources: Vec::new(),
        }
    }

    fn one_file_per_task(tasks: u32, len: u64) -> Vec<BundleInput> {
        let of_task = |task| {
            let tasks = TaskIndexRange::one(task);
            input(task, len, BundleUsage::Tasks { stage: 0, tasks })
        };
        (0..tasks).map(of_task).collect()
    }

    #[test]
    fn little_input_travels_with_the_job() {
        assert_eq!(plan_bundles(one_file_per_task(100, 1000)), []);
    }

    #[test]
    fn small_files_of_consecutive_tasks_share_a_bundle() {
        let usages: Vec<_> = plan_bundles(one_file_per_task(6, MIB / 4))
            .iter()
            .map(|bundle| bundle.usage)
            .collect();
        let of_tasks = |tasks: core::ops::Range<u32>| BundleUsage::Tasks {
            stage: 0,
            tasks: tasks.into(),
        };
        assert_eq!(usages, [of_tasks(0..4), of_tasks(4..6)]);
    }

    #[test]
    fn large_file_is_the_same_bundle_whatever_else_the_job_has() {
        let model = input(1000, 50 * MIB, BundleUsage::Shared);
        let alone = plan_bundles(vec![model.clone()]);
        let small_files = (0..20).map(|number| input(number, 1000, BundleUsage::Shared));
        let with_others = plan_bundles(small_files.chain([model]).collect());
        assert_eq!(with_others.len(), 2);
        assert!(with_others.contains(&alone[0]));
    }

    #[test]
    fn any_number_of_files_fits_in_the_limit_and_none_is_left_out() {
        let bundles = plan_bundles(one_file_per_task(20_000, 10 * MIB));
        assert!((BUNDLES_MAX / 2..=BUNDLES_MAX).contains(&bundles.len()));
        let blobs: usize = bundles.iter().map(|bundle| bundle.blobs.len()).sum();
        let bytes: u64 = bundles.iter().map(|bundle| bundle.bytes).sum();
        assert_eq!((blobs, bytes), (20_000, 200_000 * MIB));
    }
}
