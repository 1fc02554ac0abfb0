//! The inputs of simulated jobs, and the sizes of their outputs.
//!
//! Invariant: the sizes that a job's bundles and outcomes state are the true sizes of their blobs.
//!
//! See also: `clients` plans the rest of a job; `attached` follows attached ones.

use fastrand::Rng;
use swarm_protocol::{
    AttributePredicate, BlobBundle, BlobRef, BundleInput, BundleUsage, Hash, JobOptions,
    NodeAttribute, NodeId, PlacementConstraint, TaskIndexRange, codec, plan_bundles,
};

use crate::virtual_time::clients::SimStageSpec;
use crate::virtual_time::disk_space::MIB;
use crate::virtual_time::random;
use crate::virtual_time::tasks::{SimTaskOutputKind, SimTaskScript};
use crate::virtual_time::world::SimWorld;

/// Equally likely upper bounds on the total size of a stage's inputs, and on that of its outputs.
const STAGE_BYTES_MAX: [u64; 5] = [0, MIB / 4, 2 * MIB, 6 * MIB, 12 * MIB];
/// The sizes of the large files that any job may use, like a model or a reference genome.
const COMMON_FILE_BYTES: [u64; 3] = [MIB, 2 * MIB, 3 * MIB];
/// Maximum number of earlier results that one job refers to.
const REMOTE_INPUTS_MAX: usize = 4;

/// An input that the submitter uploads, whose content is determined by `name`.
pub(crate) fn local_input(name: &[u64], len: u64, usage: BundleUsage) -> BundleInput {
    let hash = Hash::of(&codec::encode(&name));
    BundleInput {
        blob: BlobRef { hash, len },
        usage,
        sources: Vec::new(),
    }
}

/// One input for each of the `count` tasks of a stage, with sizes from `len`.
pub(crate) fn inputs_per_task(
    name: u64,
    (stage, count): (u16, u32),
    mut len: impl FnMut() -> u64,
) -> Vec<BundleInput> {
    let input_of = |task: u32| {
        let tasks = TaskIndexRange {
            first: task,
            count: 1,
        };
        let name = [name, stage.into(), task.into()];
        local_input(&name, len(), BundleUsage::Tasks { stage, tasks })
    };
    (0..count).map(input_of).collect()
}

/// A stage that no machine may run, so that its job keeps needing its inputs.
pub(crate) fn parked_stage(count: u32) -> SimStageSpec {
    let mut plan = SimStageSpec::simple(count, SimTaskScript::running_for(Default::default()));
    plan.options.placement.require = vec![PlacementConstraint {
        attribute: NodeAttribute::Node,
        predicate: AttributePredicate::In(vec![NodeId::from_bytes([0; 32]).to_hex()]),
    }];
    plan
}

fn draw_bytes_per_task(rng: &mut Rng, count: u32) -> u64 {
    let stage_bytes = STAGE_BYTES_MAX[rng.usize(..STAGE_BYTES_MAX.len())];
    stage_bytes / u64::from(count.max(3))
}

/// Draws the sizes of the stages' outputs, and marks some that later stages need as intermediates.
fn plan_outputs(rng: &mut Rng, plans: &mut [SimStageSpec]) {
    let needed: Vec<u16> = plans.iter().flat_map(|plan| plan.needs.clone()).collect();
    for (stage, plan) in (0..).zip(plans) {
        if plan.script.output == SimTaskOutputKind::UniqueFile {
            plan.script.output_bytes.1 += draw_bytes_per_task(rng, plan.count);
            plan.options.intermediates.files = needed.contains(&stage) && rng.bool();
        }
    }
}

impl SimWorld {
    /// Gives a job that is about to be submitted to `node` random inputs and output sizes.
    pub(crate) fn plan_job_data(
        &mut self,
        node: usize,
        plans: &mut [SimStageSpec],
        options: &mut JobOptions,
    ) {
        let mut rng = self.clients.data_rng.fork();
        plan_outputs(&mut rng, plans);
        let name = rng.u64(..);
        let mut inputs = Vec::new();
        for (stage, plan) in (0..).zip(plans) {
            let len_max = draw_bytes_per_task(&mut rng, plan.count);
            if len_max > 0 {
                let len = || rng.u64(1..=len_max);
                inputs.extend(inputs_per_task(name, (stage, plan.count), len));
            }
        }
        let common = COMMON_FILE_BYTES.into_iter().filter(|_| rng.u32(..5) == 0);
        inputs.extend(common.map(|len| local_input(&[len], len, BundleUsage::Shared)));
        if rng.u32(..3) == 0 {
            inputs.extend(self.draw_remote_inputs(&mut rng, node));
        }
        options.bundles = self.upload_inputs(node, inputs);
    }

    /// Picks results of earlier jobs that other nodes have, as inputs or as reused results.
    fn draw_remote_inputs(&self, rng: &mut Rng, node: usize) -> Vec<BundleInput> {
        let usage = [BundleUsage::Shared, BundleUsage::ReusedResults][rng.usize(..2)];
        let others =
            (0..self.machines.len()).filter(|it| *it != node && self.may_hold_replicas(*it));
        let Some(source) = random::pick(rng, &Vec::from_iter(others)) else {
            return Vec::new();
        };
        let is_remote = |blob: &&Hash| {
            self.can_download(node, source, blob) && !self.machines[node].blobs.contains(*blob)
        };
        let mut blobs: Vec<_> = self.recorded_blobs.iter().filter(is_remote).collect();
        rng.shuffle(&mut blobs);
        let as_input = |hash: &Hash| BundleInput {
            blob: BlobRef {
                hash: *hash,
                len: self.blob_size(hash),
            },
            usage,
            sources: vec![self.machines[source].id],
        };
        let chosen = blobs.into_iter().take(REMOTE_INPUTS_MAX);
        chosen.map(as_input).collect()
    }

    /// Stores a job's local inputs on its submitter, and returns the job's bundles. Returns none if
    /// the inputs are too small for bundles, or too large for the disk.
    pub(crate) fn upload_inputs(
        &mut self,
        node: usize,
        inputs: Vec<BundleInput>,
    ) -> Vec<BlobBundle> {
        let local = inputs.iter().filter(|input| input.sources.is_empty());
        let local: Vec<_> = local.map(|input| input.blob).collect();
        let local_bytes = local.iter().map(|blob| blob.len).sum();
        let usages = Vec::from_iter(inputs.iter().map(|input| (input.blob.hash, input.usage)));
        let planned = plan_bundles(inputs);
        if planned.is_empty() || self.make_room(node, local_bytes) < local_bytes {
            return Vec::new();
        }
        self.counts.increment("job with bundles");
        for (blob, usage) in usages {
            if let BundleUsage::Tasks { stage, tasks } = usage {
                self.task_inputs.insert(blob, (stage, tasks.first));
            }
        }
        self.blob_sizes
            .extend(local.iter().map(|blob| (blob.hash, blob.len)));
        self.store_blobs(node, local.iter().map(|blob| blob.hash));
        let mut bundles = Vec::new();
        for bundle in planned {
            let list = Hash::of(&codec::encode(&bundle.blobs));
            self.blob_lists.insert(list, bundle.blobs.clone());
            bundles.push(bundle.with_list(list));
        }
        bundles
    }

    /// Whether a blob of a bundle that these tasks use is an input of one of them.
    pub(crate) fn is_input_of(&self, blob: &Hash, stage: u16, tasks: &[TaskIndexRange]) -> bool {
        self.task_inputs.get(blob).is_none_or(|(own_stage, task)| {
            *own_stage == stage && tasks.iter().any(|range| range.indexes().contains(task))
        })
    }
}
