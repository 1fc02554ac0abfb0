//! Stores and spreads the facts about each job's data: who holds its bundles, and what was
//! delivered and released.
//!
//! Invariants:
//! - A release or a detachment is synced to disk before it is sent. Other facts may be lost in a
//!   crash, because the nodes that they describe repeat them.
//! - The job's replicas, and every node that holds blobs of the job, eventually have all facts.
//! - A job without bundles or blob outputs causes no messages until it is delivered.
//!
//! See also: `blobs` places, repairs and releases blobs according to these facts.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use super::{JOBS_PER_MESSAGE, JobChange, JobTable, LocalJobEntry};
use crate::message::split_into_chunks;
use crate::planted::PlantedBug;
use crate::swarm::NodeContext;
use crate::types::{NodeSet, TaskIndexSet};
use crate::{
    BlobBundle, BundleUsage, BundlesByNode, ClientNotification, DataRelease, Hash, HeldContent,
    JobCompletion, JobDataState, JobId, Message, NodeId, NodeStateChange, TaskIndexRange,
    UserRequestRejection,
};

/// Maximum number of nodes in a job's table of holders or hints, so that the table fits in a
/// message. It is four times the design size of a swarm.
const LISTED_NODES_MAX: usize = 4096;

/// This node's copy of the facts about a job's data.
#[derive(Debug, Default)]
pub(crate) struct LocalJobData {
    pub(crate) state: JobDataState,
    /// Nodes known to have all of `state`.
    synced_with: NodeSet,
    /// In a sparse swarm, the replicas of unfinished shards, which need `state` to grant tasks.
    pub(super) subscribers: NodeSet,
    /// Whether this node holds blobs of the job, and so must learn of their release.
    pub(crate) has_references: bool,
    /// Whether this node is having the job's bundles copied.
    pub(crate) is_placing: bool,
    /// The most space that layers have taken while this node had tasks of the job.
    pub(crate) layer_bytes_max: u64,
    /// The successful tasks that were streamed to the attached client, by stage.
    delivered: BTreeMap<u16, TaskIndexSet>,
}

impl LocalJobData {
    pub(super) fn reset_peer(&mut self, peer: NodeId) {
        self.synced_with.remove(&peer);
    }
}

/// For each bundle list, the latest job that it was placed for and its holders there. The next job
/// with the same bundle prefers those nodes.
pub(super) type KnownBundleHolders = BTreeMap<Hash, (JobId, BTreeSet<NodeId>)>;

impl LocalJobEntry {
    /// The job's bundles with their indexes.
    pub(crate) fn bundles(&self) -> impl Iterator<Item = (u16, &BlobBundle)> {
        (0..).zip(&self.spec.options.bundles)
    }

    pub(crate) fn bundle(&self, index: u16) -> Option<&BlobBundle> {
        self.spec.options.bundles.get(usize::from(index))
    }

    /// The recorded holders of a bundle, including the submitter if it has the original.
    pub(crate) fn holders_of(&self, index: u16) -> BTreeSet<NodeId> {
        let original = self
            .bundle(index)
            .filter(|bundle| self.spec.is_bundle_on_submitter(bundle))
            .map(|_| self.spec.submitter);
        nodes_with(&self.data.state.holders, index)
            .chain(original)
            .collect()
    }

    /// Nodes that probably have a bundle without being its holders.
    pub(crate) fn caches_of(&self, index: u16) -> impl Iterator<Item = NodeId> + '_ {
        let sources = self.bundle(index).into_iter().flat_map(|it| &it.sources);
        nodes_with(&self.data.state.cached, index).chain(sources.copied())
    }

    /// Whether a bundle must have replicas.
    pub(crate) fn needs_replicas_of(&self, index: u16) -> bool {
        let state = &self.data.state;
        self.bundle(index).is_some_and(|bundle| match bundle.usage {
            BundleUsage::ReusedResults => !state.release.includes_bundle(bundle),
            BundleUsage::Shared | BundleUsage::Tasks { .. } => {
                state.completion == JobCompletion::Unknown
                    && self.stop.is_none()
                    && !state.unneeded.contains(&index)
            }
        })
    }

    /// Whether a bundle, or any of some outputs, must have replicas.
    pub(crate) fn needs_replicas(&self, content: &HeldContent) -> bool {
        match content {
            HeldContent::Bundle(index) => self.needs_replicas_of(*index),
            HeldContent::Outputs { blobs, .. } => {
                let release = self.data.state.release;
                !blobs
                    .iter()
                    .all(|it| release.includes_output(it.is_intermediate))
            }
        }
    }

    /// Whether a client on the submitter is receiving the job's results, or has received them all.
    pub(crate) fn is_attached(&self) -> bool {
        let state = &self.data.state;
        self.spec.options.attached
            && (!state.is_detached || state.completion == JobCompletion::Delivered)
    }

    /// The most that may be released of this job's data.
    pub(crate) fn release_max(&self, cx: &NodeContext) -> DataRelease {
        let allowed = match self.data.state.completion {
            _ if self.spec.options.is_retention_explicit() => DataRelease::Nothing,
            JobCompletion::Delivered => DataRelease::Results,
            JobCompletion::Succeeded if cx.has_bug(PlantedBug::ReleasesUndeliveredResults) => {
                DataRelease::Results
            }
            JobCompletion::Succeeded => DataRelease::Inputs,
            _ if cx.has_bug(PlantedBug::ReleasesInputsEarly) => DataRelease::Inputs,
            JobCompletion::Unknown | JobCompletion::Finished => DataRelease::Nothing,
        };
        allowed.max(self.data.state.release)
    }

    /// The node that places and repairs the job's bundles: its first reachable replica.
    pub(crate) fn coordinator(&self, cx: &NodeContext) -> Option<NodeId> {
        let mut replicas = self.replicas.iter().copied();
        replicas.find(|node| cx.is_reachable(*node))
    }

    /// Removes from a peer's facts what does not fit this job.
    fn sanitize(&self, state: &mut JobDataState) {
        let bundles = self.spec.options.bundles.len();
        let exists = |index: &u16| usize::from(*index) < bundles;
        let known = &self.data.state;
        for (theirs, mine) in [
            (&mut state.holders, &known.holders),
            (&mut state.cached, &known.cached),
        ] {
            let mut room = LISTED_NODES_MAX.saturating_sub(mine.len());
            theirs.retain(|node, indexes| {
                indexes.retain(exists);
                let is_listed = mine.contains_key(node);
                let fits = is_listed || room > 0;
                room = room.saturating_sub(usize::from(!is_listed));
                fits
            });
        }
        state.unneeded.retain(exists);
        if self.spec.options.is_retention_explicit() {
            state.release = DataRelease::Nothing;
        }
    }
}

fn nodes_with(table: &BundlesByNode, index: u16) -> impl Iterator<Item = NodeId> + '_ {
    let entries = table.iter();
    entries.filter_map(move |(node, bundles)| bundles.contains(&index).then_some(*node))
}

/// Sends facts about one job, without asking for a reply.
pub(super) fn send_facts(cx: &mut NodeContext, to: NodeId, job: JobId, facts: JobDataState) {
    cx.send(to, facts_message(job, facts));
}

fn facts_message(job: JobId, facts: JobDataState) -> Message {
    Message::JobData {
        jobs: vec![(job, facts)],
        wants_reply: false,
    }
}

impl JobTable {
    /// Records facts that this node has established, and sends them to the other nodes.
    pub(crate) fn publish_data(&mut self, cx: &mut NodeContext, id: JobId, facts: JobDataState) {
        if !self.merge_data(cx, id, &facts) {
            return;
        }
        let Some(job) = self.get(id) else { return };
        let mut receivers: BTreeSet<_> = job.replicas.iter().copied().collect();
        receivers.insert(job.spec.submitter);
        receivers.extend(job.data.subscribers.iter());
        if !cx.is_sparse() || is_flooded(&facts) {
            receivers.extend(cx.linked_neighbours());
        }
        receivers.retain(|node| *node != cx.me() && cx.is_trusted(*node));
        // Every job of an attached client is delivered, and no node waits for that.
        let can_wait = facts.completion == JobCompletion::Delivered;
        for receiver in receivers {
            let message = facts_message(id, facts.clone());
            if can_wait {
                cx.send_deferred(receiver, message);
            } else {
                cx.send(receiver, message);
            }
        }
    }

    /// Merges and persists facts. Returns whether any were new.
    fn merge_data(&mut self, cx: &mut NodeContext, id: JobId, facts: &JobDataState) -> bool {
        let Some(job) = self.jobs.get_mut(&id) else {
            return false;
        };
        let known = &mut job.data.state;
        let is_newly_released = facts.release > known.release;
        let is_newly_detached = facts.is_detached && !known.is_detached;
        let is_newly_delivered =
            facts.completion == JobCompletion::Delivered && known.completion < facts.completion;
        if !known.join(facts) {
            return false;
        }
        let release = known.release;
        job.data.synced_with.clear();
        if is_newly_delivered {
            // The shorter retention period counts from the delivery.
            job.finished_for = job.finished_for.min(Duration::from_millis(1));
        }
        self.index_bundle_holders(id, facts);
        if is_newly_released || is_newly_detached {
            self.persist_metadata(cx, id);
        } else {
            self.write_metadata(&mut cx.deferred_writes, id);
        }
        if is_newly_released {
            let change = NodeStateChange::JobReleased { job: id, release };
            cx.effects.state_changes.push(change);
            self.unindex_bundle_holders(id);
        }
        if is_newly_detached {
            self.changes.push(JobChange::Detached(id));
        }
        self.changes.push(JobChange::DataChanged(id));
        true
    }

    pub(crate) fn on_job_data(
        &mut self,
        cx: &mut NodeContext,
        from: NodeId,
        jobs: Vec<(JobId, JobDataState)>,
        wants_reply: bool,
    ) {
        let mut replies = Vec::new();
        for (id, mut facts) in jobs.into_iter().take(JOBS_PER_MESSAGE * 4) {
            let Some(job) = self.get(id) else {
                if wants_reply {
                    self.pull_job(cx, id, from);
                }
                continue;
            };
            job.sanitize(&mut facts);
            let known = &job.data.state;
            let has_progressed =
                facts.completion > known.completion || facts.release > known.release;
            self.merge_data(cx, id, &facts);
            let Some(job) = self.jobs.get_mut(&id) else {
                continue;
            };
            if facts.covers(&job.data.state) {
                job.data.synced_with.insert(from);
            }
            if has_progressed && cx.is_sparse() {
                flood(cx, from, id, &job.data.state);
            }
            if wants_reply {
                replies.push((id, job.data.state.clone()));
                if job.data.is_placing && !job.data.state.is_replicated {
                    cx.send(from, Message::Fetching(id));
                }
            }
        }
        send_states(cx, from, replies, false);
    }

    /// Sends each job's facts to the nodes that need them and have not confirmed them. Called in
    /// every anti-entropy round.
    pub(super) fn sync_job_data(&self, cx: &mut NodeContext) {
        if cx.has_bug(PlantedBug::MissesReleases) {
            return;
        }
        let me = cx.me();
        let mut mesh = if cx.is_sparse() {
            Vec::new()
        } else {
            cx.linked_peers()
        };
        mesh.retain(|node| cx.is_trusted(*node));
        let mut due: BTreeMap<NodeId, Vec<_>> = BTreeMap::new();
        for job in self.jobs.values() {
            let has_facts = job.data.state != JobDataState::default();
            // The node that released data may be the only one that knows, and has no references
            // left. In a sparse swarm, it has told all its neighbours, which pass it on.
            let may_have_released =
                job.data.state.release != DataRelease::Nothing && !cx.is_sparse();
            let is_concerned =
                job.replicas.contains(&me) || job.spec.submitter == me || may_have_released;
            if !(job.data.has_references || (has_facts && is_concerned)) {
                continue;
            }
            let mut receivers: BTreeSet<_> = job.replicas.iter().copied().collect();
            if has_facts && job.coordinator(cx) == Some(me) {
                receivers.extend(mesh.iter().chain(job.data.subscribers.iter()));
            }
            receivers.retain(|node| *node != me && !job.data.synced_with.contains(node));
            for receiver in receivers {
                let entry = (job.id, job.data.state.clone());
                due.entry(receiver).or_default().push(entry);
            }
        }
        for (receiver, states) in due {
            send_states(cx, receiver, states, true);
        }
    }

    /// Asks the replicas again about the jobs whose blobs this node holds, in case it has missed
    /// that some may be released.
    pub(crate) fn refresh_data_of_held_jobs(&mut self) {
        let held = self.jobs.values_mut().filter(|job| job.data.has_references);
        held.for_each(|job| job.data.synced_with.clear());
    }

    // ---- delivery

    /// Stops replicating the bundles whose tasks an attached client has all received.
    pub(crate) fn on_tasks_delivered(
        &mut self,
        cx: &mut NodeContext,
        id: JobId,
        stage: u16,
        tasks: &[TaskIndexRange],
    ) {
        let job = self.jobs.get_mut(&id);
        let Some(job) = job.filter(|job| !job.spec.options.bundles.is_empty()) else {
            return;
        };
        let delivered = job.data.delivered.entry(stage).or_default();
        delivered.extend(tasks.iter().copied());
        let is_delivered = |bundle: &BlobBundle| match bundle.usage {
            BundleUsage::Tasks {
                stage: own_stage,
                tasks,
            } => own_stage == stage && delivered.gaps(tasks).is_empty(),
            BundleUsage::Shared | BundleUsage::ReusedResults => false,
        };
        let known = &job.data.state.unneeded;
        let unneeded = (0..)
            .zip(&job.spec.options.bundles)
            .filter(|(index, bundle)| !known.contains(index) && is_delivered(bundle))
            .map(|(index, _)| index)
            .collect();
        let facts = JobDataState {
            unneeded,
            ..JobDataState::default()
        };
        self.publish_data(cx, id, facts);
    }

    pub(crate) fn on_results_delivered(&mut self, cx: &mut NodeContext, token: u64, id: JobId) {
        let result = match self.jobs.get_mut(&id) {
            Some(job) => {
                job.data.delivered.clear();
                self.publish_completion(cx, id, JobCompletion::Delivered);
                Ok(())
            }
            None => Err(UserRequestRejection::Unknown),
        };
        cx.effects
            .notify
            .push(ClientNotification::Done { token, result });
    }

    pub(super) fn publish_completion(
        &mut self,
        cx: &mut NodeContext,
        id: JobId,
        completion: JobCompletion,
    ) {
        let facts = JobDataState {
            completion,
            ..JobDataState::default()
        };
        self.publish_data(cx, id, facts);
    }

    // ---- bundles that several jobs share

    /// Nodes that hold a bundle with this list for some job.
    pub(crate) fn known_holders(&self, list: Hash) -> impl Iterator<Item = NodeId> + '_ {
        let entry = self.bundle_holders.get(&list);
        entry.into_iter().flat_map(|(_, nodes)| nodes).copied()
    }

    pub(super) fn index_bundle_holders(&mut self, id: JobId, facts: &JobDataState) {
        let Some(job) = self.jobs.get(&id) else {
            return;
        };
        for index in facts.holders.values().flatten() {
            let bundle = job.bundle(*index);
            if let Some(bundle) = bundle.filter(|it| !job.data.state.release.includes_bundle(it)) {
                self.bundle_holders
                    .insert(bundle.list, (id, job.holders_of(*index)));
            }
        }
    }

    pub(super) fn unindex_bundle_holders(&mut self, id: JobId) {
        let bundles = self.jobs.get(&id).into_iter().flat_map(|job| job.bundles());
        for (_, bundle) in bundles {
            let entry = self.bundle_holders.get(&bundle.list);
            if entry.is_some_and(|(job, _)| *job == id) {
                self.bundle_holders.remove(&bundle.list);
            }
        }
    }
}

/// Whether all nodes need these facts, because any of them may hold blobs of the job.
fn is_flooded(facts: &JobDataState) -> bool {
    facts.completion != JobCompletion::Unknown || facts.release != DataRelease::Nothing
}

/// Forwards a job's completion and release to this node's neighbours in a sparse swarm.
fn flood(cx: &mut NodeContext, from: NodeId, job: JobId, state: &JobDataState) {
    let facts = JobDataState {
        completion: state.completion,
        release: state.release,
        ..JobDataState::default()
    };
    for neighbour in cx.linked_neighbours() {
        if neighbour != from && cx.is_trusted(neighbour) {
            cx.send_deferred(neighbour, facts_message(job, facts.clone()));
        }
    }
}

pub(super) fn send_states(
    cx: &mut NodeContext,
    to: NodeId,
    states: Vec<(JobId, JobDataState)>,
    wants_reply: bool,
) {
    for jobs in split_into_chunks(states, |(_, state)| state.estimated_size()) {
        cx.send(to, Message::JobData { jobs, wants_reply });
    }
}
