//! Data locality: which tasks a worker can run without a transfer, and where it finds the inputs of
//! the others.
//!
//! Invariant: a task is withheld only while every node known to have one of its inputs is down, or
//! while the worker neither holds the input nor has room for it, and a holder can run the task instead.
//!
//! See also: `shards::arbiter::grants` selects the tasks.

use std::collections::BTreeSet;

use super::data::send_facts;
use super::{JobTable, LocalJobEntry};
use crate::swarm::NodeContext;
use crate::types::TaskIndexSet;
use crate::{BundleUsage, JobDataState, NodeId, NodeRecord, ShardId, TaskIndexRange};

/// Maximum number of nodes that a worker is given as sources of a lease's inputs.
const SOURCES_MAX: usize = 64;
/// The assumed rate at which a worker fetches inputs: that of mediocre Wi-Fi.
const TRANSFER_BYTES_PER_SECOND: f64 = 10e6;

/// The tasks of a shard that one worker should get later than others, or not at all.
#[derive(Debug, Default)]
pub(crate) struct TaskLocality {
    /// The worker would have to fetch their inputs, or other nodes have them too.
    pub(crate) second_choice: TaskIndexSet,
    /// The worker lacks their inputs, and another worker has them.
    pub(crate) last_choice: TaskIndexSet,
    pub(crate) withheld: TaskIndexSet,
}

impl LocalJobEntry {
    /// All nodes that are known or likely to have a bundle.
    fn locations_of(&self, index: u16) -> BTreeSet<NodeId> {
        let mut nodes = self.holders_of(index);
        nodes.extend(self.caches_of(index));
        nodes
    }

    /// The indexes of the bundles that only these tasks, and perhaps their neighbours, need.
    fn bundles_of_tasks(&self, stage: u16, tasks: &TaskIndexSet) -> BTreeSet<u16> {
        let is_needed = |usage: BundleUsage| {
            let mut ranges = tasks.ranges();
            ranges.any(|range| usage.tasks_within(stage, range).is_some())
        };
        let needed = self.bundles().filter(|(_, it)| is_needed(it.usage));
        needed.map(|(index, _)| index).collect()
    }

    /// Ranks the tasks in `range` of a stage for `worker`.
    pub(crate) fn task_locality(
        &self,
        cx: &NodeContext,
        stage: u16,
        range: TaskIndexRange,
        worker: NodeId,
    ) -> TaskLocality {
        let mut locality = TaskLocality::default();
        let Some(spec) = self.spec.stages.get(usize::from(stage)) else {
            return locality;
        };
        let submitter = self.spec.submitter;
        let disk = cx.record_of(worker).and_then(|record| record.disk);
        let can_run = |node: &NodeId| {
            let record = cx.record_of(*node);
            let accepts = |it: &&NodeRecord| !it.draining && it.pause_for(submitter).is_none();
            record
                .filter(accepts)
                .is_some_and(|it| it.slots > 0 && spec.fits(it))
        };
        for (index, bundle) in self.bundles() {
            let (Some(tasks), BundleUsage::Tasks { tasks: all, .. }) =
                (bundle.usage.tasks_within(stage, range), bundle.usage)
            else {
                continue;
            };
            let mut nodes = self.locations_of(index);
            let is_known = !nodes.is_empty();
            nodes.retain(|node| cx.is_live(*node));
            let is_local = nodes.contains(&worker);
            let is_on_others = nodes.iter().any(|it| *it != worker && *it != submitter);
            let bytes_per_task = bundle.bytes / u64::from(all.count.max(1));
            let lacks_room = disk.is_some_and(|disk| disk.available_bytes < bytes_per_task);
            // A worker counts as a cache from its first grant on, even if the input did not fit.
            let holders = self.holders_of(index);
            let is_left_to_holders = lacks_room
                && !holders.contains(&worker)
                && holders.iter().any(|it| cx.is_live(*it) && can_run(it));
            let is_withheld = (is_known && nodes.is_empty()) || is_left_to_holders;
            if is_withheld {
                locality.withheld.insert(tasks);
            } else if !is_local && is_on_others {
                locality.last_choice.insert(tasks);
            } else if !is_local || (worker == submitter && is_on_others) {
                // The submitter has all inputs, so it leaves to others those that they have.
                locality.second_choice.insert(tasks);
            }
        }
        locality
    }

    /// Nodes likely to have the inputs of these tasks, most likely first.
    pub(crate) fn input_sources(&self, stage: u16, tasks: &TaskIndexSet) -> Vec<NodeId> {
        let own = self.bundles_of_tasks(stage, tasks);
        let is_common = |usage| !matches!(usage, BundleUsage::Tasks { .. });
        let common = self.bundles().filter(|(_, it)| is_common(it.usage));
        let locations = own
            .into_iter()
            .chain(common.map(|(index, _)| index))
            .flat_map(|index| self.locations_of(index))
            .filter(|node| *node != self.spec.submitter);
        let mut seen = BTreeSet::new();
        let mut sources: Vec<_> = locations
            .filter(|node| seen.insert(*node))
            .take(SOURCES_MAX)
            .collect();
        sources.extend(
            self.blob_sources()
                .into_iter()
                .filter(|it| seen.insert(*it)),
        );
        sources
    }

    /// The nodes that have bundles which the job needs and which no live node has.
    pub(crate) fn offline_holders(&self, cx: &NodeContext) -> BTreeSet<NodeId> {
        let needed = self.bundles().filter(|(at, _)| self.needs_replicas_of(*at));
        needed
            .map(|(index, _)| self.locations_of(index))
            .filter(|nodes| !nodes.iter().any(|node| cx.is_live(*node)))
            .flatten()
            .collect()
    }
}

impl JobTable {
    /// Estimates how many seconds `worker` needs to fetch the inputs of a task.
    pub(crate) fn input_transfer_secs(&self, shard: ShardId, task: u32, worker: NodeId) -> f64 {
        let Some(job) = self.get(shard.job).filter(|it| it.spec.submitter != worker) else {
            return 0.0;
        };
        let bundles = job.bundles();
        let missing = bundles.filter(|(index, _)| !job.locations_of(*index).contains(&worker));
        let bytes = missing.map(|(_, bundle)| match bundle.usage {
            // A node that has had tasks of the job has fetched what they all share.
            BundleUsage::Shared if !job.data.state.cached.contains_key(&worker) => bundle.bytes,
            BundleUsage::Tasks { stage, tasks } if stage == shard.stage && tasks.contains(task) => {
                bundle.bytes / u64::from(tasks.count)
            }
            _ => 0,
        });
        bytes.fold(0, u64::saturating_add) as f64 / TRANSFER_BYTES_PER_SECOND
    }

    /// Prepares a grant: tells the worker where the tasks' inputs are, and notes that it is about
    /// to have them, so that they are not sent to another node as well.
    pub(crate) fn announce_input_locations(
        &self,
        cx: &mut NodeContext,
        shard: ShardId,
        tasks: &TaskIndexSet,
        worker: NodeId,
        is_new_to_stage: bool,
    ) {
        let job = self.get(shard.job);
        let Some(job) = job.filter(|job| !job.spec.options.bundles.is_empty()) else {
            return;
        };
        let bundles = job.bundles_of_tasks(shard.stage, tasks);
        let mut locations = job.data.state.clone();
        let tables = [&mut locations.holders, &mut locations.cached];
        for table in tables.into_iter().filter(|_| !is_new_to_stage) {
            table.retain(|_, indexes| {
                indexes.retain(|index| bundles.contains(index));
                !indexes.is_empty()
            });
        }
        if worker != cx.me() && !(locations.holders.is_empty() && locations.cached.is_empty()) {
            locations.unneeded.clear();
            send_facts(cx, worker, shard.job, locations);
        }
        let hint = JobDataState {
            cached: [(worker, bundles)].into(),
            ..JobDataState::default()
        };
        if cx.is_trusted(worker) && !job.data.state.covers(&hint) {
            let receivers: BTreeSet<_> = job.coordinator(cx).into_iter().chain([cx.me()]).collect();
            for receiver in receivers {
                send_facts(cx, receiver, shard.job, hint.clone());
            }
        }
    }
}
