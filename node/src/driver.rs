//! The driver: feeds events to the protocol core and executes its effects.
//!
//! Invariants:
//! - A round handles the queued events and then executes their effects in this order: requests that
//!   need no durability, persist (one sync), send, start, notify. No other message is sent before
//!   the round's records are durable, and none if the commit fails.
//! - The core keeps running briefly while a round is being synced. Effects stay in order.
//! - The core is a local variable of [`ProtocolCoreDriver::run`]. If it panics, its fetches and
//!   tasks are cancelled. The next run rebuilds it from the stored records and replays the current
//!   links, addresses and disk usage.
//! - The event queue is bounded, so a slow core applies backpressure to the network readers, and
//!   through them to peers.
//! - Messages from all volunteers together take at most half of the core's time.
//!
//! See also: `swarm_protocol::Node` makes the decisions; `supervisor` restarts the driver.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use swarm_protocol::admission::{NodeAdmissionState, Role};
use swarm_protocol::{
    BlobFetchRequest, ClientNotification, DiskUsage, Effects, Event, JobId, MemberLivenessState,
    MemberView, Node, NodeId, NodeRecord, NodeRestoreError, NodeStateChange, PENDING_ROUNDS_MAX,
    PERSIST_LAG_MAX, ProtocolCoreConfig, ShardId, StoreWrite, Table, WantedBlobs, codec,
};
use tokio::sync::{Mutex, mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use crate::availability::Availability;
use crate::blobs::collector::BlobGarbageCollector;
use crate::blobs::{BlobFetcher, BlobSources, BlobUnavailable, JobBlobFetchError};
use crate::core::activity_log::{self, RecentlyLoggedStages};
use crate::core::clock::ProtocolTimeConverter;
use crate::core::commands::ProtocolCoreHandle;
use crate::core::event;
use crate::core::event_log::EventLog;
use crate::core::job_waiters::JobCompletionWaiters;
use crate::core::storage::{
    AsyncRecordStoreHandle, PendingDiskCommit, StorageReadError, StoreCommitError, StoredRecord,
};
use crate::core::time_budget::ProcessingTimeLimiter;
use crate::handle::drain::DrainRequest;
use crate::network::{Network, observed_address_key};
use crate::runner::TaskRunner;
use crate::supervisor::ServiceError;

/// The maximum number of events per round: enough to amortize a sync over many reports, and few
/// enough to keep rounds short.
const ROUND_EVENTS_MAX: usize = 256;

/// Runs the protocol core and executes its effects. Holds the state that survives a restart of the
/// core.
#[derive(Clone)]
pub(crate) struct ProtocolCoreDriver {
    pub(crate) config: ProtocolCoreConfig,
    pub(crate) clock: ProtocolTimeConverter,
    pub(crate) storage: AsyncRecordStoreHandle,
    pub(crate) network: Network,
    pub(crate) work: TaskRunner,
    pub(crate) availability: Availability,
    pub(crate) fetcher: BlobFetcher,
    pub(crate) collector: BlobGarbageCollector,
    pub(crate) core_client: ProtocolCoreHandle,
    pub(crate) published: NodeStateSnapshot,
    pub(crate) events: EventLog,
    pub(crate) inbox: Arc<Mutex<ProtocolEventInbox>>,
}

/// The node state that the driver publishes to the rest of the process.
#[derive(Clone)]
pub(crate) struct NodeStateSnapshot {
    pub(crate) admission: watch::Sender<Arc<NodeAdmissionState>>,
    pub(crate) members: watch::Sender<Vec<MemberView>>,
    pub(crate) linked: watch::Sender<Vec<NodeId>>,
    pub(crate) addresses: watch::Sender<Vec<String>>,
    pub(crate) drained: watch::Sender<bool>,
    pub(crate) drain_request: watch::Sender<Option<DrainRequest>>,
    pub(crate) job_waiters: JobCompletionWaiters,
}

impl NodeStateSnapshot {
    pub(crate) fn new(admission: NodeAdmissionState) -> Self {
        Self {
            admission: watch::Sender::new(Arc::new(admission)),
            members: watch::Sender::default(),
            linked: watch::Sender::default(),
            addresses: watch::Sender::default(),
            drained: watch::Sender::default(),
            drain_request: watch::Sender::default(),
            job_waiters: JobCompletionWaiters::default(),
        }
    }
}

/// The core's event queue, and the state needed to bring a rebuilt core up to date.
pub(crate) struct ProtocolEventInbox {
    events: mpsc::Receiver<Event>,
    /// The initial core. It is built during startup, so that unreadable records make the startup
    /// fail.
    initial_core: Option<(Node, Effects)>,
    links: BTreeSet<NodeId>,
    addresses: Vec<String>,
    disk_usage: Option<DiskUsage>,
    /// The member addresses that are currently persisted.
    peers: BTreeMap<NodeId, Vec<String>>,
    /// The last published state of each member.
    states: BTreeMap<NodeId, MemberLivenessState>,
    volunteer_budget: ProcessingTimeLimiter,
    started_stages: RecentlyLoggedStages,
}

impl ProtocolEventInbox {
    pub(crate) fn new(
        events: mpsc::Receiver<Event>,
        initial_core: (Node, Effects),
        peers: BTreeMap<NodeId, Vec<String>>,
    ) -> Self {
        let (links, addresses, states) = Default::default();
        Self {
            events,
            initial_core: Some(initial_core),
            links,
            addresses,
            disk_usage: None,
            peers,
            states,
            volunteer_budget: ProcessingTimeLimiter::new(Instant::now()),
            started_stages: RecentlyLoggedStages::default(),
        }
    }

    /// Tracks links, addresses and disk usage, so that they can be replayed to a rebuilt core.
    fn track(&mut self, event: &Event, published: &NodeStateSnapshot) {
        match event {
            Event::LinkUp(peer) => self.track_link(*peer, BTreeSet::insert, published),
            Event::LinkDown(peer) => {
                self.track_link(*peer, |links, peer| links.remove(&peer), published)
            }
            Event::AddressesChanged(addresses) => {
                self.addresses.clone_from(addresses);
                published.addresses.send_replace(addresses.clone());
            }
            Event::DiskMeasured(usage) => self.disk_usage = Some(*usage),
            _ => {}
        }
    }

    fn track_link(
        &mut self,
        peer: NodeId,
        change: impl FnOnce(&mut BTreeSet<NodeId>, NodeId) -> bool,
        published: &NodeStateSnapshot,
    ) {
        if change(&mut self.links, peer) {
            published
                .linked
                .send_replace(self.links.iter().copied().collect());
        }
    }
}

/// Why the driver failed.
#[derive(Debug, thiserror::Error)]
enum DriverError {
    #[error("failed to read the stored records")]
    Read(#[from] StorageReadError),
    #[error(transparent)]
    Restore(#[from] NodeRestoreError),
    #[error("failed to commit records")]
    Commit(#[from] StoreCommitError),
}

/// The rounds (batches of events that the core has handled) whose effects are waiting for their
/// disk writes to become durable, oldest first.
#[derive(Default)]
struct EffectsAwaitingDiskQueue(VecDeque<EffectsAwaitingDiskBatch>);

struct EffectsAwaitingDiskBatch {
    decided_at: Instant,
    /// The commit of the round's records, or `None` if it wrote none.
    commit: Option<PendingDiskCommit>,
    deferred_effects: Effects,
}

impl EffectsAwaitingDiskQueue {
    fn push(&mut self, commit: Option<PendingDiskCommit>, deferred_effects: Effects) {
        self.0.push_back(EffectsAwaitingDiskBatch {
            decided_at: Instant::now(),
            commit,
            deferred_effects,
        });
    }

    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the core is so far ahead of the disk that it must wait.
    fn is_backlogged(&self) -> bool {
        self.0.len() >= PENDING_ROUNDS_MAX
            || self
                .0
                .front()
                .is_some_and(|round| round.decided_at.elapsed() >= PERSIST_LAG_MAX)
    }

    /// Waits until the oldest round's records are durable, and returns its deferred effects.
    /// Cancel-safe.
    async fn next_durable(&mut self) -> Result<Effects, StoreCommitError> {
        if let Some(EffectsAwaitingDiskBatch {
            commit: Some(commit),
            ..
        }) = self.0.front_mut()
        {
            commit.wait().await?;
            tracing::trace!(target: CORE_LOG, "round is durable");
        }
        Ok(self
            .0
            .pop_front()
            .map(|round| round.deferred_effects)
            .unwrap_or_default())
    }
}

/// Background operations whose results go back to the core as events: blob fetches and disk reads.
#[derive(Default)]
struct PendingIo {
    tasks: JoinSet<Result<Event, StorageReadError>>,
    /// The running fetches, by the core's number for them.
    fetches: BTreeMap<u64, AbortHandle>,
}

impl PendingIo {
    fn start_fetch(&mut self, fetcher: BlobFetcher, request: BlobFetchRequest) {
        let number = request.number;
        let task = self.tasks.spawn(fetch_blobs(fetcher, request));
        self.fetches.insert(number, task);
    }

    fn cancel_fetch(&mut self, number: u64) {
        if let Some(task) = self.fetches.remove(&number) {
            task.abort();
        }
    }

    /// Waits for the next operation that was not cancelled. Returns `None` if none is running.
    async fn next(&mut self) -> Option<Result<Event, ServiceError>> {
        loop {
            let event = match self.tasks.join_next().await? {
                Ok(Ok(event)) => event,
                Ok(Err(error)) => return Some(Err(error.into())),
                Err(error) if error.is_cancelled() => continue,
                Err(error) => return Some(Err(error.into())),
            };
            if let Event::Fetched { fetch, .. } | Event::FetchOutOfSpace { fetch } = &event {
                self.fetches.remove(fetch);
            }
            return Some(Ok(event));
        }
    }
}

impl ProtocolCoreDriver {
    /// Runs the core until all senders of events are dropped.
    pub(crate) async fn run(self) -> Result<(), ServiceError> {
        let mut inbox = self.inbox.lock().await;
        let (mut node, effects) = match inbox.initial_core.take() {
            Some(first) => first,
            None => self.rebuild(&inbox).await?,
        };
        let mut pending = PendingIo::default();
        let mut rounds = EffectsAwaitingDiskQueue::default();
        self.begin_round(effects, &mut rounds).await?;
        let mut has_enough_links = false;
        loop {
            let event = tokio::select! {
                biased; // handle completed syncs first
                effects = rounds.next_durable(), if !rounds.is_empty() => {
                    self.finish_round(effects?, &mut inbox, &mut pending);
                    continue;
                }
                event = self.next_event(&node, &mut inbox, &mut pending) => event?,
            };
            while rounds.is_backlogged() || (event.is_none() && !rounds.is_empty()) {
                let effects = rounds.next_durable().await?;
                self.finish_round(effects, &mut inbox, &mut pending);
            }
            let Some(event) = event else { return Ok(()) };
            let effects = self.run_round(&mut node, event, &mut inbox);
            self.begin_round(effects, &mut rounds).await?;
            if has_enough_links != node.has_enough_links() {
                has_enough_links = !has_enough_links;
                self.network.set_dials_throttled(has_enough_links);
            }
        }
    }

    /// Rebuilds the core from the stored records after the previous one has failed.
    async fn rebuild(&self, inbox: &ProtocolEventInbox) -> Result<(Node, Effects), DriverError> {
        self.core_client.fail_pending();
        self.work.stop_all();
        self.published.members.send_replace(Vec::new());
        self.storage.commit(Vec::new()).await?; // waits for the old core's queued batches
        let records = self.storage.records().await?;
        let now = self.clock.now();
        let config = ProtocolCoreConfig {
            seed: fastrand::u64(..),
            ..self.config.clone()
        };
        let (mut node, mut effects) = Node::start(config, now, records)?;
        effects.append(node.handle(now, Event::AddressesChanged(inbox.addresses.clone())));
        effects.append(node.handle(now, Event::PauseChanged(self.availability.pause())));
        if let Some(usage) = inbox.disk_usage {
            effects.append(node.handle(now, Event::DiskMeasured(usage)));
        }
        for peer in &inbox.links {
            effects.append(node.handle(now, Event::LinkUp(*peer)));
        }
        tracing::warn!("the core was rebuilt from its records");
        Ok((node, effects))
    }

    /// Waits for the core's next event. Returns `None` once all senders are dropped.
    async fn next_event(
        &self,
        node: &Node,
        inbox: &mut ProtocolEventInbox,
        pending: &mut PendingIo,
    ) -> Result<Option<Event>, ServiceError> {
        let deadline = node.next_deadline();
        let due = async {
            match deadline {
                Some((time, part)) => {
                    tokio::time::sleep_until(self.clock.instant(time)).await;
                    tracing::trace!(target: CORE_LOG, part, "timer fired");
                }
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased; // timers first, so that a flood of events does not delay heartbeats
            () = due => Ok(Some(Event::Tick)),
            Some(event) = pending.next() => event.map(Some),
            event = inbox.events.recv() => Ok(event),
        }
    }

    /// Feeds `first` and the events queued behind it to the core, and collects their effects.
    ///
    /// A tick is handled last, as in the simulator. After a wait for the disk, the queue holds the
    /// heartbeats that arrived meanwhile, and the core must see them before it checks timeouts.
    fn run_round(&self, node: &mut Node, first: Event, inbox: &mut ProtocolEventInbox) -> Effects {
        let mut effects = Effects::default();
        let is_tick = first == Event::Tick;
        if !is_tick {
            effects.append(self.handle(node, first, inbox));
        }
        for _ in 1..ROUND_EVENTS_MAX {
            let Ok(event) = inbox.events.try_recv() else {
                break;
            };
            effects.append(self.handle(node, event, inbox));
        }
        if is_tick {
            // Tell the core which peers have sent bytes only just before a tick. Its timeouts
            // expire only on ticks, so this is early enough and causes no extra wakeups on an idle
            // node.
            for peer in self.network.take_active_peers() {
                effects.append(self.handle(node, Event::BytesReceived(peer), inbox));
            }
            effects.append(self.handle(node, Event::Tick, inbox));
        }
        effects
    }

    fn handle(&self, node: &mut Node, event: Event, inbox: &mut ProtocolEventInbox) -> Effects {
        tracing::trace!(target: CORE_LOG, ?event, "handling event");
        inbox.track(&event, &self.published);
        let started_at = Instant::now();
        let is_from_volunteer = self.is_from_volunteer(&event);
        if is_from_volunteer && inbox.volunteer_budget.is_exhausted(started_at) {
            // Dropping this message is safe: the protocol tolerates message loss and retransmits
            // what matters.
            tracing::debug!(
                "dropped a message: volunteers have used up their share of the core's time"
            );
            return Effects::default();
        }
        let mut effects = node.handle(self.clock.now(), event);
        if is_from_volunteer {
            inbox
                .volunteer_budget
                .charge(started_at, started_at.elapsed());
        }
        // Complete fetches immediately if their blobs are already stored locally.
        let local = effects
            .fetch
            .extract_if(.., |fetch| self.fetcher.has_locally(&fetch.wanted));
        for BlobFetchRequest { number, .. } in local.collect::<Vec<_>>() {
            effects.append(node.handle(
                self.clock.now(),
                Event::Fetched {
                    fetch: number,
                    complete: true,
                },
            ));
        }
        effects
    }

    fn is_from_volunteer(&self, event: &Event) -> bool {
        let (Event::Received { from, .. } | Event::Gossip { from, .. }) = event else {
            return false;
        };
        *from != self.network.node()
            && self.published.admission.borrow().role(*from) == Some(Role::Volunteer)
    }

    /// Executes the effects that do not depend on durability, and queues the round's records for
    /// the disk. The remaining effects are deferred until the commit.
    async fn begin_round(
        &self,
        mut effects: Effects,
        rounds: &mut EffectsAwaitingDiskQueue,
    ) -> Result<(), StoreCommitError> {
        tracing::trace!(target: CORE_LOG, ?effects, "produced effects");
        for (to, message) in &effects.send_early {
            let _sent = self.network.send(*to, message);
        }
        let unsynced = std::mem::take(&mut effects.write_unsynced);
        if !unsynced.is_empty()
            && let Err(error) = self.storage.write_unsynced(unsynced)
        {
            tracing::warn!(%error, "failed to record which tasks are running");
        }
        let persist = std::mem::take(&mut effects.persist);
        if !persist.is_empty() && !effects.send_early.is_empty() {
            // Yield so that the messages just queued are sent first, since the thread that syncs to
            // disk would otherwise take the CPU from the network tasks.
            tokio::task::yield_now().await;
        }
        let commit = if persist.is_empty() {
            None
        } else {
            Some(self.storage.enqueue(persist)?)
        };
        rounds.push(commit, effects);
        Ok(())
    }

    /// Executes a round's deferred effects, in the order that the core relies on.
    fn finish_round(
        &self,
        effects: Effects,
        inbox: &mut ProtocolEventInbox,
        pending: &mut PendingIo,
    ) {
        for (to, message) in &effects.send {
            // If the link is down, the core gets a `LinkDown` event and retransmits what matters.
            let _sent = self.network.send(*to, message);
        }
        for gossip in &effects.gossip {
            self.network.gossip(gossip);
        }
        for (node, addresses) in effects.dial {
            self.network.dial(node, addresses);
        }
        for node in effects.disconnect {
            self.network.disconnect(node);
        }
        for fetch in effects.fetch {
            pending.start_fetch(self.fetcher.clone(), fetch);
        }
        for number in effects.cancel_fetch {
            pending.cancel_fetch(number);
        }
        for shard in effects.read {
            pending.tasks.spawn(read_facts(self.storage.clone(), shard));
        }
        for job in effects.read_jobs {
            pending.tasks.spawn(read_job(self.storage.clone(), job));
        }
        if effects.has_released_checkpoint {
            self.collector.schedule_collection();
        }
        for change in effects.state_changes {
            activity_log::log_state_change(&change, self.config.record.node);
            if let NodeStateChange::JobReleased { job, .. } | NodeStateChange::JobExpired(job) =
                change
            {
                self.collector.on_job_released(job);
            }
            if let Some(event) = event::state_change(change) {
                self.events.push(event);
            }
        }
        // Start tasks before stopping any: one round of effects may start a lease's tasks and then
        // stop them, but never the reverse, since a lease is started only once.
        for batch in effects.start {
            inbox.started_stages.log_batch(&batch);
            self.events.push(event::granted(&batch));
            self.work.run(batch);
        }
        for (lease, tasks) in effects.stop {
            self.work.stop(lease, &tasks);
        }
        for (lease, state) in effects.freezer {
            self.work.set_freezer_state(lease, state);
        }
        for lease in effects.release_unstarted {
            self.work.release_queued(lease);
        }
        for notice in effects.notify {
            self.notify(notice, inbox);
        }
        self.events.flush_if_due();
    }

    fn notify(&self, notice: ClientNotification, inbox: &mut ProtocolEventInbox) {
        match notice {
            ClientNotification::Done { token, .. }
            | ClientNotification::BlobsMarked { token, .. }
            | ClientNotification::HandshakeChecked { token, .. }
            | ClientNotification::JobsRemoved { token, .. }
            | ClientNotification::SpaceReleased { token, .. }
            | ClientNotification::RosterPropagated { token, .. }
            | ClientNotification::QueryAnswered { token, .. } => {
                self.core_client.complete(token, notice);
            }
            ClientNotification::Members(members) => {
                self.persist_addresses(&members, inbox);
                self.log_member_changes(&members, inbox);
                self.published
                    .members
                    .send_modify(|known| upsert_members(known, members));
            }
            ClientNotification::Admission(admission) => {
                let previous = self
                    .published
                    .admission
                    .send_replace(Arc::clone(&admission));
                activity_log::log_roster_changes(&previous, &admission, self.config.record.node);
            }
            ClientNotification::JobFinished(job) => {
                self.events.push(event::job_finished(job));
                self.published.job_waiters.notify_finished(job);
            }
            ClientNotification::DrainRequested {
                by: requester,
                timeout_ms,
            } => {
                let timeout = timeout_ms.map(|ms| Duration::from_millis(ms.into()));
                self.published
                    .drain_request
                    .send_replace(Some(DrainRequest { requester, timeout }));
            }
            ClientNotification::PauseRequested { by, pause } => {
                let availability = self.availability.clone();
                tokio::spawn(async move {
                    if let Err(error) = availability.set_user_pause(pause).await {
                        tracing::warn!(?by, %error, "cannot save the pause; it ends with the next restart");
                    }
                });
            }
            ClientNotification::Drained => {
                self.events.flush_now();
                self.published.drained.send_replace(true);
            }
        }
    }

    /// Adds an entry to the event log for each member that is new or has changed state.
    fn log_member_changes(&self, members: &[MemberView], inbox: &mut ProtocolEventInbox) {
        for member in members {
            let previous = inbox.states.insert(member.record.node, member.state);
            if previous != Some(member.state) {
                self.events.push(event::member_changed(member));
                if member.record.node != self.config.record.node {
                    activity_log::log_peer_state(member, previous);
                }
            }
        }
    }

    /// Persists member addresses, so that the node can dial them after a restart. They are only
    /// hints, so the write is not synced.
    fn persist_addresses(&self, members: &[MemberView], inbox: &mut ProtocolEventInbox) {
        let me = self.config.record.node;
        let mut writes = Vec::new();
        for NodeRecord {
            node, addresses, ..
        } in members.iter().map(|member| &*member.record)
        {
            if *node != me && !addresses.is_empty() && inbox.peers.get(node) != Some(addresses) {
                inbox.peers.insert(*node, addresses.clone());
                writes.push(peer_record(*node, addresses));
            }
        }
        if !writes.is_empty()
            && let Err(error) = self.storage.write_unsynced(writes)
        {
            tracing::warn!(%error, "failed to persist member addresses");
        }
    }
}

/// The log target for tracing the core's events and effects, which helps to diagnose latency.
const CORE_LOG: &str = "swarm_daemon::core";

/// Inserts or replaces members in the list, which is sorted by node id.
fn upsert_members(known: &mut Vec<MemberView>, changed: Vec<MemberView>) {
    for member in changed {
        match known.binary_search_by_key(&member.record.node, |known| known.record.node) {
            Ok(index) => known[index] = member,
            Err(index) => known.insert(index, member),
        }
    }
}

/// Builds the write that stores a member's addresses.
fn peer_record(node: NodeId, addresses: &[String]) -> StoreWrite {
    StoreWrite::put(Table::Peers, node.as_bytes(), codec::encode(&addresses))
}

/// Decodes the member addresses stored in [`Table::Peers`], skipping unreadable records. The
/// address at which a member was last reached comes first.
pub(crate) fn known_peers(records: &[StoredRecord]) -> BTreeMap<NodeId, Vec<String>> {
    let read = |(_, key, value): &StoredRecord| {
        let node = NodeId::from_bytes(key.as_slice().try_into().ok()?);
        Some((node, codec::decode(value, value.len()).ok()?))
    };
    let peers = records.iter().filter(|(table, ..)| *table == Table::Peers);
    let mut known: BTreeMap<NodeId, Vec<String>> = peers.clone().filter_map(read).collect();
    for (node, addresses) in &mut known {
        let reached = peers
            .clone()
            .find(|(_, key, _)| *key == observed_address_key(*node));
        addresses.splice(
            0..0,
            reached.and_then(|(_, _, value)| codec::decode(value, value.len()).ok()),
        );
    }
    known
}

async fn read_job(storage: AsyncRecordStoreHandle, job: JobId) -> Result<Event, StorageReadError> {
    Ok(Event::JobRead {
        job,
        record: storage.job(job).await?,
    })
}

async fn read_facts(
    storage: AsyncRecordStoreHandle,
    shard: ShardId,
) -> Result<Event, StorageReadError> {
    Ok(Event::FactsRead {
        shard,
        segments: storage.segments(shard).await?,
    })
}

/// Fetches the blobs that the core requested, and returns the completion event.
async fn fetch_blobs(
    fetcher: BlobFetcher,
    fetch: BlobFetchRequest,
) -> Result<Event, StorageReadError> {
    let BlobFetchRequest {
        number,
        wanted,
        from,
        origin,
        priority,
    } = fetch;
    let sources = BlobSources {
        nodes: from,
        origin,
    };
    let complete = match wanted {
        WantedBlobs::Blobs(hashes) => fetcher
            .ensure_from(hashes, sources, priority)
            .await
            .map_err(JobBlobFetchError::from),
        WantedBlobs::WithLengths(stated) => fetcher.ensure_lengths(stated, sources, priority).await,
        WantedBlobs::JobBlobs(list) => fetcher.ensure_job(list, sources, priority).await,
    };
    if let Err(error) = &complete {
        tracing::debug!(%error, "blob fetch failed");
    }
    Ok(match complete {
        Err(JobBlobFetchError::Unavailable(BlobUnavailable::OutOfSpace { .. })) => {
            Event::FetchOutOfSpace { fetch: number }
        }
        _ => Event::Fetched {
            fetch: number,
            complete: complete.is_ok(),
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_addresses_round_trip() {
        let node = NodeId::from_bytes([7; 32]);
        let addresses = vec!["/ip4/127.0.0.1/tcp/1".to_owned()];
        let StoreWrite { table, key, value } = peer_record(node, &addresses);
        let value = value.unwrap();
        let reached = "/ip4/203.0.113.1/tcp/7919".to_owned();
        let mut records = vec![
            (table, key, value.clone()),
            (table, vec![1, 2, 3], value),
            (Table::Meta, vec![], vec![]),
        ];
        assert_eq!(
            known_peers(&records),
            BTreeMap::from([(node, addresses.clone())])
        );
        records.push((table, observed_address_key(node), codec::encode(&reached)));
        assert_eq!(
            known_peers(&records),
            BTreeMap::from([(node, [vec![reached], addresses].concat())])
        );
    }
}
