//! [`NodeHandle`]: the interface through which the rest of the program uses a running node.
//!
//! Invariant: a job is signed only once every blob that it references is stored locally or was
//! found on another node.
//!
//! See also: `api::RemoteNodeClient`, which talks to a node in another process over its socket.

pub(crate) mod admission;
pub(crate) mod attachment;
mod blob_usage;
mod bundling;
pub(crate) mod drain;
pub(crate) mod elements;
mod error;
pub(crate) mod explain;
pub(crate) mod follow;
pub(crate) mod job_data;
mod job_providers;
pub(crate) mod labels;
mod module_features;
mod modules;
pub(crate) mod notifications;
pub(crate) mod parts;
mod pause;
pub(crate) mod removal;
pub(crate) mod results;
pub(crate) mod retry;
pub(crate) mod reuse;
mod submissions;
mod submit;
mod verification;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, future, stream};
use serde::de::DeserializeOwned;
use swarm_api::view::{MachineUsage, TaskTimelineEntry};
use swarm_protocol::admission::{NodeAdmissionState, Role};
use swarm_protocol::output_packs::{LocatedOutputFile, PACK_LIST_BYTES_MAX, locate_outputs};
use swarm_protocol::placement::{MembershipRing, PlacementKey};
use swarm_protocol::workspace::AccessLog;
use swarm_protocol::{
    Hash, JobId, MemberLivenessState, MemberView, NodeId, Outcome, Query, QueryResponse, ShardId,
    StageSpec, TaskIndexRange, codec,
};
use swarm_store::{BlobError, BlobStore, VerifiedBlobReader};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::availability::Availability;
use crate::blobs::collector::BlobGarbageCollector;
use crate::blobs::{BlobFetcher, BlobUnavailable, ListMemoryLimit};
use crate::blocking::blocking;
use crate::core::clock::ProtocolTimeConverter;
use crate::core::commands::ProtocolCoreHandle;
use crate::core::event_log::EventLog;
use crate::core::job_waiters::JobCompletionWaiters;
use crate::live_logs::{LiveTaskOutputRegistry, LogChunk, TaskOutputChunkRequest};
use crate::machine_usage::{SAMPLE_DURATION, measure_machine_usage};
use crate::network::{Network, NodeIdentity};
use crate::recent_runs::TaskTimelineQuery;
use crate::runner::TaskRunner;
use crate::worker_pools::{WorkerPoolId, WorkerPoolRenewals};
use attachment::AttachedJobRegistry;
use drain::DrainRequest;
pub(crate) use error::UserRequestError;
pub(crate) use submissions::{IdempotencyKey, JobSubmissionTracker};
use submit::PendingSubmissionTable;
pub(crate) use submit::SubmissionOptions;

/// How long a request for the members waits for the first of them. The core needs one disk sync.
const LISTING_TIMEOUT: Duration = Duration::from_secs(5);

/// Subdirectory of the data directory for the temporary files of running tasks and job uploads.
pub(crate) const SCRATCH_DIR: &str = "scratch";

/// Timeout for a node's task timeline. It is short because the dashboard needs fresh data more than
/// complete data.
const TIMELINE_TIMEOUT: Duration = Duration::from_millis(800);
/// Timeout for fetching a task's live output. Without it, a volunteer could stall `swarm logs
/// --follow` forever.
const LOG_CHUNK_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of concurrent task timeline requests.
const TIMELINE_REQUESTS_MAX: usize = 64;

/// A handle to a node running in this process. Cheap to clone.
#[derive(Clone)]
pub struct NodeHandle {
    /// The node's display name.
    pub name: String,
    /// The name of the swarm that the node belongs to.
    pub swarm: String,
    /// The directory in which the node stores all of its state.
    pub data_dir: PathBuf,
    /// How long running tasks may take to finish during a drain, unless the request sets another
    /// timeout.
    pub drain_timeout: Duration,
    /// Number of tasks that the node can run concurrently.
    pub slots: usize,
    pub(crate) identity: NodeIdentity,
    /// The core's clock, on which [`MemberView::last_seen`] is measured.
    pub(crate) clock: ProtocolTimeConverter,
    pub(crate) commands: ProtocolCoreHandle,
    pub(crate) admission: watch::Receiver<Arc<NodeAdmissionState>>,
    pub(crate) members: watch::Receiver<Vec<MemberView>>,
    pub(crate) addresses: watch::Receiver<Vec<String>>,
    pub(crate) drained: watch::Receiver<bool>,
    pub(crate) drain_request: watch::Receiver<Option<DrainRequest>>,
    pub(crate) job_completions: JobCompletionWaiters,
    /// The blob store. Its methods block, so call them on blocking threads.
    pub(crate) blobs: BlobStore,
    pub(crate) list_memory_limit: ListMemoryLimit,
    pub(crate) fetcher: BlobFetcher,
    pub(crate) network: Network,
    pub(crate) live_logs: LiveTaskOutputRegistry,
    pub(crate) worker_pools: WorkerPoolRenewals,
    pub(crate) work: TaskRunner,
    pub(crate) collector: BlobGarbageCollector,
    pub(crate) events: EventLog,
    pub(crate) submissions: JobSubmissionTracker,
    pub(crate) pending_submissions: PendingSubmissionTable,
    pub(crate) attached_jobs: AttachedJobRegistry,
    pub(crate) availability: Availability,
    pub(crate) configured_labels: labels::ConfiguredLabels,
    pub(crate) notifier: Option<notifications::JobEndNotifier>,
}

impl NodeHandle {
    /// Returns this node's id.
    pub fn node(&self) -> NodeId {
        self.identity.node()
    }

    /// Returns the node's dialable multiaddresses. Each ends in `/p2p/PEER` and can be passed to
    /// `--bootstrap`.
    pub fn addresses(&self) -> Vec<String> {
        self.addresses.borrow().clone()
    }

    /// Waits until the node has a listen address, then returns all of them. Returns none if the
    /// node stops first.
    pub async fn listening(&self) -> Vec<String> {
        let mut addresses = self.addresses.clone();
        addresses
            .wait_for(|known| !known.is_empty())
            .await
            .map(|known| known.clone())
            .unwrap_or_default()
    }

    /// Waits until [`Self::members`] has this node, which takes a moment after the core has
    /// started.
    pub(crate) async fn wait_until_listed(&self) {
        let mut members = self.members.clone();
        let is_listed = |known: &Vec<MemberView>| !known.is_empty();
        let listed = tokio::time::timeout(LISTING_TIMEOUT, members.wait_for(is_listed));
        // After a timeout, the caller sees the list as it is.
        let _timed_out = listed.await;
    }

    /// Returns all known members, including this node.
    pub fn members(&self) -> Vec<MemberView> {
        self.members.borrow().clone()
    }

    /// Stores bytes as a blob, which is protected like an upload until its job is submitted.
    pub async fn put_blob(&self, bytes: Vec<u8>) -> Result<Hash, UserRequestError> {
        let guard = self.blobs.guard([]);
        let blobs = self.blobs.with_guard(&guard);
        let hash = blocking(move || blobs.put(&bytes)).await?;
        self.collector.on_uploaded(&[hash]);
        Ok(hash)
    }

    /// Opens a blob for reading. Chunk groups are verified as they are read. A corrupt blob then
    /// counts as missing, so the next call refetches it.
    pub(crate) async fn open_blob(
        &self,
        hash: Hash,
        from: &[NodeId],
    ) -> Result<VerifiedBlobReader, UserRequestError> {
        self.with_blob(hash, from, move |blobs| blobs.source(hash))
            .await
    }

    /// Reads and verifies a whole blob, fetching it if necessary.
    pub async fn read_blob(
        &self,
        hash: Hash,
        from: &[NodeId],
        bytes_max: u64,
    ) -> Result<Vec<u8>, UserRequestError> {
        self.with_blob(hash, from, move |blobs| blobs.read(hash, bytes_max))
            .await
    }

    /// The files of a task that are meant for the user, including those in packs.
    pub(crate) async fn list_outputs(
        &self,
        stage: &StageSpec,
        outcome: &Outcome,
        holders: &[NodeId],
    ) -> Result<Vec<LocatedOutputFile>, UserRequestError> {
        let packs = match outcome.pack_list() {
            Some(list) => self.decode_blob(list, holders, PACK_LIST_BYTES_MAX).await?,
            None => Vec::new(),
        };
        Ok(locate_outputs(stage.user_outputs(outcome).cloned(), packs))
    }

    /// Reads a blob and decodes its CBOR content.
    async fn decode_blob<T: DeserializeOwned>(
        &self,
        hash: Hash,
        from: &[NodeId],
        bytes_max: usize,
    ) -> Result<T, UserRequestError> {
        let len = self
            .with_blob(hash, from, move |blobs| blobs.len(hash))
            .await?;
        self.list_memory_limit.check_list(len)?;
        let bytes = self.read_blob(hash, from, bytes_max as u64).await?;
        codec::decode(&bytes, bytes_max).map_err(UserRequestError::BlobList)
    }

    /// The names of nodes, or the short ids of those that this node does not know.
    fn names_of(&self, nodes: &[NodeId]) -> Vec<String> {
        let known = self.known_nodes();
        let name_of = |id: &NodeId| {
            let named = known.iter().find(|it| it.id == *id && !it.name.is_empty());
            named.map_or_else(|| format!("{id:?}"), |it| it.name.clone())
        };
        nodes.iter().map(name_of).collect()
    }

    /// Runs `read` on a blob. A missing or corrupt blob is first fetched from the nodes in `from`,
    /// or from any other node that has it.
    async fn with_blob<T: Send + 'static>(
        &self,
        hash: Hash,
        from: &[NodeId],
        read: impl Fn(&BlobStore) -> Result<T, BlobError> + Clone + Send + 'static,
    ) -> Result<T, UserRequestError> {
        let _guard = self.blobs.guard([hash]);
        let mut may_refetch = true;
        loop {
            match self.fetcher.ensure(vec![hash], from).await {
                Err(BlobUnavailable::NoSource { .. }) if !from.is_empty() => {
                    let holders = self.names_of(from);
                    return Err(UserRequestError::HoldersUnavailable { hash, holders });
                }
                fetched => fetched?,
            }
            let blobs = self.blobs.clone();
            let read = read.clone();
            match blocking(move || read(&blobs)).await {
                // The corrupt blob has been quarantined, so the next iteration fetches it like a
                // missing one.
                Err(BlobError::Corrupt { .. }) if may_refetch => may_refetch = false,
                result => return Ok(result?),
            }
        }
    }

    /// Returns a shard's currently leased tasks and their nodes, according to the shard's arbiter.
    pub(crate) async fn leases(
        &self,
        shard: ShardId,
    ) -> Result<Vec<(TaskIndexRange, NodeId)>, UserRequestError> {
        match self.commands.query(Query::Leases(shard)).await? {
            QueryResponse::Leases(leases) => Ok(leases),
            _ => Ok(Vec::new()),
        }
    }

    /// Fetches a task's new output from the node that runs it. Returns `None` if no node does.
    pub(crate) async fn log_chunk(
        &self,
        shard: ShardId,
        request: &TaskOutputChunkRequest,
    ) -> Result<Option<(NodeId, LogChunk)>, UserRequestError> {
        if let Some(chunk) = self.live_logs.next_chunk(request).await {
            return Ok(Some((self.node(), chunk)));
        }
        let covers_task =
            |(tasks, _): &(TaskIndexRange, NodeId)| tasks.indexes().contains(&request.task.2);
        for (_, node) in self
            .leases(shard)
            .await?
            .iter()
            .filter(|lease| covers_task(lease))
        {
            // An unreachable node is retried on the client's next poll.
            if let Ok(Ok(Some(chunk))) = timeout(
                LOG_CHUNK_TIMEOUT,
                self.network.fetch_log_chunk(*node, request),
            )
            .await
            {
                return Ok(Some((*node, chunk)));
            }
        }
        Ok(None)
    }

    /// Asks the node that runs a task what that may have missed. Returns `None` if no node answers.
    pub(crate) async fn live_accesses(
        &self,
        shard: ShardId,
        task: u32,
    ) -> Result<Option<AccessLog>, UserRequestError> {
        let key = (shard.job, shard.stage, task);
        if let Some(log) = self.live_logs.accesses(key) {
            return Ok(Some(log));
        }
        for (tasks, node) in self.leases(shard).await? {
            if tasks.indexes().contains(&task)
                && node != self.node()
                && let Ok(Ok(Some(log))) = timeout(
                    LOG_CHUNK_TIMEOUT,
                    self.network.fetch_live_accesses(node, key),
                )
                .await
            {
                return Ok(Some(log));
            }
        }
        Ok(None)
    }

    /// Collects the recent and running tasks of all reachable nodes, omitting nodes that time out.
    pub(crate) async fn task_timelines(
        &self,
        request: TaskTimelineQuery,
    ) -> Vec<(NodeId, Vec<TaskTimelineEntry>)> {
        let members = self.members();
        let live = members.iter().filter(|member| member.state.is_live());
        let requests: Vec<_> = live
            .map(|member| self.node_timeline(member.record.node, request))
            .collect();
        stream::iter(requests)
            .buffer_unordered(TIMELINE_REQUESTS_MAX)
            .filter_map(future::ready)
            .collect()
            .await
    }

    async fn node_timeline(
        &self,
        node: NodeId,
        request: TaskTimelineQuery,
    ) -> Option<(NodeId, Vec<TaskTimelineEntry>)> {
        if node == self.node() {
            return Some((node, self.live_logs.timeline(&request)));
        }
        let response = timeout(TIMELINE_TIMEOUT, self.network.fetch_runs(node, &request)).await;
        Some((node, response.ok()?.ok()?))
    }

    /// Returns how busy the machines are of all nodes that respond in time.
    pub(crate) async fn machine_usages(&self) -> Vec<(NodeId, MachineUsage)> {
        let members = self.members();
        let live = members.iter().filter(|member| member.state.is_live());
        let requests = Vec::from_iter(live.map(|member| self.machine_usage(member.record.node)));
        stream::iter(requests)
            .buffer_unordered(TIMELINE_REQUESTS_MAX)
            .filter_map(future::ready)
            .collect()
            .await
    }

    async fn machine_usage(&self, node: NodeId) -> Option<(NodeId, MachineUsage)> {
        if node == self.node() {
            return Some((node, measure_machine_usage().await?));
        }
        let request = self.network.fetch_machine_usage(node);
        let response = timeout(SAMPLE_DURATION + TIMELINE_TIMEOUT, request).await;
        Some((node, response.ok()?.ok()??))
    }

    /// Keeps the idle workers of a pool from expiring, on all nodes that respond in time.
    pub(crate) async fn renew_worker_pool(&self, pool: WorkerPoolId) {
        self.worker_pools.renew(pool);
        let members = self.members();
        let live = members.iter().filter(|member| member.state.is_live());
        let peers: Vec<_> = live
            .map(|member| member.record.node)
            .filter(|node| *node != self.node())
            .collect();
        stream::iter(peers)
            .for_each_concurrent(TIMELINE_REQUESTS_MAX, |peer| async move {
                let renewal = self.network.renew_worker_pool(peer, pool);
                let _repeated_by_the_client = timeout(TIMELINE_TIMEOUT, renewal).await;
            })
            .await;
    }

    /// Returns the nodes that replicate a job's record.
    pub(crate) fn job_replicas(&self, job: JobId) -> Vec<NodeId> {
        let members = self.members();
        let alive = members
            .iter()
            .filter(|member| member.state == MemberLivenessState::Alive)
            .map(|member| &*member.record);
        let admission = self.admission();
        let trusted = alive.filter(|record| admission.role(record.node) == Some(Role::Trusted));
        MembershipRing::of_records(trusted).replicas(PlacementKey::of_job(job))
    }
}
