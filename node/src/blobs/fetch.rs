//! Downloads one blob from several nodes in parallel.
//!
//! The last chunk group is fetched first, because it proves the blob's length. Each source then
//! gets requests for other groups, each response is verified and written, and the complete blob is
//! stored under its hash. If the fetch fails or the process dies, the received groups stay on disk
//! and the next fetch resumes from them.
//!
//! Invariants:
//! - At most 1 MiB of received data is unverified or unwritten.
//! - A source that sends corrupt data, too much data or nothing, or lacks groups that it
//!   advertised, is dropped and counted, and the fetch continues with other sources.
//! - A fetch fails if no byte arrives for [`FETCH_DEADLINE`], or no complete group for
//!   [`GROUP_DEADLINE`].
//! - A source that responds "busy" is alive and has the blob, so the fetch waits for it for up to
//!   [`BUSY_DEADLINE`].
//! - The origin is contacted only if the other likely sources lack part of the blob or are slow.
//! - A fetch that nothing waits for stops.
//!
//! See also: `candidates` selects the source nodes; `plan` assigns groups to sources; `transfer`
//! requests and stores them; `delta` copies those that this node has in other blobs.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant as Clock};

use swarm_api::format_error_chain;
use swarm_protocol::{BlobFetchPriority, Hash, NodeId};
use swarm_store::{BlobError, BlobStore, GroupRange, PartialBlob, group_count};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::candidates::{BlobSourceAnswer, BlobSourceCandidates};
use super::delta::copy_from_similar_blobs;
use super::plan::SessionId;
use super::requesters::BlobRequesters;
use super::transfer::SharedBlobDownloadState;
use super::{BlobUnavailable, FETCH_DEADLINE};
use crate::blocking::blocking;
use crate::network::{
    ChunkRequestOptions, ChunkResponse, DownloadSession, Network, PeerTransferError, SOURCES_MAX,
};

/// Replaces [`FETCH_DEADLINE`] if every node that might have the blob says that it does not. This
/// leaves time for several retries and lookups.
const DENIED_DEADLINE: Duration = Duration::from_secs(3);
/// How long a fetch may go without completing a chunk group. Generous, because many transfers may
/// share a slow connection.
const GROUP_DEADLINE: Duration = Duration::from_secs(300);
/// Replaces [`GROUP_DEADLINE`] while a trusted source reports that it is at its upload limit: on a
/// slow connection, each upload ahead of this one may take minutes.
const BUSY_DEADLINE: Duration = Duration::from_secs(3600);
/// The maximum number of concurrent download sessions per fetch, including slow ones. A session
/// with the origin may be opened in addition.
const SESSIONS_MAX: usize = 8;
/// How often a fetch checks for overdue responses, and whether it is still needed.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A fetch looks for multiple sources if at least this many chunk groups are missing.
const MULTI_SOURCE_GROUPS_MIN: usize = 16;
/// How long to wait for the proof of the blob's length before also trying another source.
const PROOF_WAIT: Duration = Duration::from_millis(300);
/// If the first source has not started sending after this time, the fetch looks up more sources.
const FIRST_RESPONSE_WAIT: Duration = Duration::from_secs(1);
/// The initial and maximum backoff between provider lookups in the Kademlia DHT.
const LOOKUP_BACKOFF: [Duration; 2] = [Duration::from_millis(50), Duration::from_secs(2)];
/// How many connected peers each lookup adds as fallback sources. Few suffice: the caller or the
/// DHT nearly always knows a source.
const LINKED_TRIED_MAX: usize = 16;

/// The blob store, network handle and list of connected peers that a fetch uses.
#[derive(Clone, Debug)]
pub(super) struct BlobFetchContext {
    pub(super) blobs: BlobStore,
    pub(super) network: Network,
    pub(super) linked: watch::Receiver<Vec<NodeId>>,
}

/// The state of an in-progress download of one blob.
struct ActiveBlobDownload {
    context: BlobFetchContext,
    hash: Hash,
    requesters: Arc<BlobRequesters>,
    /// The number of requests whose sources have been added to `candidates`.
    seen_requests: usize,
    /// Whether the origin has withheld the last chunk group once, and must send it next time.
    was_proof_withheld: bool,
    /// Bytes received from all sources, whether verified or not.
    bytes: Arc<AtomicU64>,
    /// The last observed count of received bytes, and when it last changed or a source last
    /// responded "busy".
    last_activity: (u64, Instant),
    candidates: BlobSourceCandidates,
    /// Set once the length of a blob with multiple chunk groups has been proven.
    download: Option<Arc<SharedBlobDownloadState>>,
    /// Whether the blob is in the store already. A blob with a single chunk group is stored as soon
    /// as it is verified.
    stored: bool,
    tasks: JoinSet<BlobFetchEvent>,
    /// The number of download sessions that are opening or running.
    active_sessions: usize,
    last_session_id: SessionId,
    is_lookup_running: bool,
    has_finished_lookup: bool,
    next_lookup_at: Instant,
    lookup_backoff: Duration,
    /// The number of missing chunk groups, and when it last changed.
    progress: (usize, Instant),
    /// The time limit for receiving the next chunk group.
    group_deadline: Duration,
}

/// The result of a tokio task spawned by a blob fetch.
enum BlobFetchEvent {
    /// A download session ended or could not be opened.
    SessionEnded {
        node: NodeId,
        session_id: SessionId,
        result: Result<(), PeerTransferError>,
    },
    /// A download session was opened.
    SessionOpened {
        node: NodeId,
        session_id: SessionId,
        session: Box<DownloadSession>,
    },
    /// A download session was opened and delivered the last chunk group, which should prove the
    /// blob's length.
    ProofReceived {
        node: NodeId,
        session_id: SessionId,
        session: Box<DownloadSession>,
        proof: BlobLengthProof,
    },
    /// The origin declined to send the last chunk group, because it has just sent it to one of
    /// these nodes. The session has ended.
    ProofWithheld {
        node: NodeId,
        recipients: Vec<NodeId>,
    },
    /// A lookup returned nodes that may have the blob.
    SourcesFound(Vec<NodeId>),
}

/// The blob's last chunk group with its hash tree proof, which verifies the length that the source
/// claims.
struct BlobLengthProof {
    groups: GroupRange,
    encoded: Vec<u8>,
    elapsed: Duration,
}

/// Fetches a blob for its requesters, of which more may join while it runs. Returns `None` if it
/// stopped because all of them had gone.
pub(super) async fn fetch(
    context: BlobFetchContext,
    hash: Hash,
    requesters: Arc<BlobRequesters>,
) -> Option<Result<(), BlobUnavailable>> {
    let mut fetch = ActiveBlobDownload::new(context, hash, requesters);
    let unavailable = match fetch.run().await {
        Ok(()) => return Some(Ok(())),
        Err(BlobFetchError::Abandoned) => return None,
        Err(BlobFetchError::NoSource) => BlobUnavailable::NoSource {
            hash,
            has_offline_source: fetch.candidates.has_offline_source(),
        },
        Err(BlobFetchError::Disk(BlobError::OutOfSpace { cause })) => {
            BlobUnavailable::OutOfSpace { hash, cause }
        }
        Err(BlobFetchError::Disk(error)) => BlobUnavailable::Disk {
            hash,
            reason: format_error_chain(&error),
        },
    };
    Some(Err(unavailable))
}

enum BlobFetchError {
    Abandoned,
    NoSource,
    Disk(BlobError),
}

impl From<BlobError> for BlobFetchError {
    fn from(error: BlobError) -> Self {
        Self::Disk(error)
    }
}

impl ActiveBlobDownload {
    fn new(context: BlobFetchContext, hash: Hash, requesters: Arc<BlobRequesters>) -> Self {
        let now = Instant::now();
        Self {
            candidates: BlobSourceCandidates::new(context.network.node()),
            context,
            hash,
            requesters,
            seen_requests: 0,
            was_proof_withheld: false,
            bytes: Arc::default(),
            last_activity: (0, now),
            download: None,
            stored: false,
            tasks: JoinSet::new(),
            active_sessions: 0,
            last_session_id: 0,
            is_lookup_running: false,
            has_finished_lookup: false,
            next_lookup_at: now,
            lookup_backoff: LOOKUP_BACKOFF[0],
            progress: (usize::MAX, now),
            group_deadline: GROUP_DEADLINE,
        }
    }

    async fn run(&mut self) -> Result<(), BlobFetchError> {
        self.resume().await?;
        while !self.check_complete()? {
            let priority = self
                .requesters
                .priority()
                .ok_or(BlobFetchError::Abandoned)?;
            let now = Instant::now();
            self.add_new_candidates(now);
            self.open_sessions(priority, now);
            self.look_up_sources();
            let poll_at = now + POLL_INTERVAL;
            let retry_at = self.candidates.next_retry_at(now).unwrap_or(poll_at);
            let changed = async {
                match &self.download {
                    Some(download) => download.changed.notified().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                Some(event) = self.tasks.join_next() => match event {
                    Ok(event) => self.on_event(event).await?,
                    Err(error) => tracing::error!(%error, "blob download task failed"),
                },
                () = self.requesters.joined() => {}
                () = changed => {}
                () = sleep_until(poll_at.min(retry_at)) => {}
            }
        }
        self.finish().await
    }

    /// Starts from what is on disk: the whole blob if another fetch stored it while this one was
    /// queued, or the chunk groups that an interrupted fetch left.
    async fn resume(&mut self) -> Result<(), BlobFetchError> {
        let blobs = self.context.blobs.clone();
        let hash = self.hash;
        let begun;
        (self.stored, begun) = blocking(move || {
            let is_stored = blobs.claim(hash);
            let len = blobs.partial_len(hash).filter(|_| !is_stored);
            (is_stored, len.map(|len| blobs.open_partial(hash, len)))
        })
        .await;
        if let Some(arriving) = begun.transpose()? {
            self.start_download(arriving);
        }
        Ok(())
    }

    fn start_download(&mut self, arriving: PartialBlob) {
        let download = SharedBlobDownloadState::new(arriving, Arc::clone(&self.requesters));
        self.download = Some(Arc::new(download));
        self.candidates.stop_awaiting_recipients();
    }

    /// Returns whether the blob is complete, or an error if the fetch has timed out or the disk has
    /// failed.
    fn check_complete(&mut self) -> Result<bool, BlobFetchError> {
        let missing = match &self.download {
            Some(download) => {
                if let Some(error) = download.disk_error.lock().take() {
                    return Err(error.into());
                }
                download.plan.lock().missing()
            }
            None if self.stored => 0,
            None => usize::MAX,
        };
        if missing != self.progress.0 {
            self.progress = (missing, Instant::now());
            self.group_deadline = GROUP_DEADLINE;
        }
        let bytes = self.bytes.load(Ordering::Relaxed);
        if bytes != self.last_activity.0 {
            self.last_activity = (bytes, Instant::now());
        }
        let deadline = if self.has_finished_lookup && self.candidates.have_all_denied() {
            DENIED_DEADLINE
        } else {
            FETCH_DEADLINE
        };
        let timed_out = self.last_activity.1.elapsed() > deadline
            || self.progress.1.elapsed() > self.group_deadline;
        if timed_out && missing > 0 {
            Err(BlobFetchError::NoSource)
        } else {
            Ok(missing == 0)
        }
    }

    /// Adds the sources that new requests have named, and those that sources have suggested.
    fn add_new_candidates(&mut self, now: Instant) {
        for sources in self.requesters.sources_after(self.seen_requests) {
            self.seen_requests += 1;
            self.candidates
                .add_named(&sources, &self.context.linked.borrow(), now);
        }
        if let Some(download) = &self.download {
            let suggested = std::mem::take(&mut *download.suggested_sources.lock());
            self.candidates.add_suggested(&suggested, now);
        }
    }

    /// Opens download sessions with the next candidate sources.
    fn open_sessions(&mut self, priority: BlobFetchPriority, now: Instant) {
        let is_origin_paused = self.update_origin_pause(now);
        let needs_origin = self
            .download
            .as_ref()
            .is_none_or(|download| download.plan.lock().needs_origin(now.into_std()));
        if needs_origin
            && !is_origin_paused
            && let Some(origin) = self.candidates.next_origin(now)
        {
            self.spawn_session(origin, priority);
        }
        // Until the length is proven, an unlikely source must not take the only session.
        let next = match is_origin_paused && self.download.is_none() {
            true => BlobSourceCandidates::next_awaited,
            false => BlobSourceCandidates::next,
        };
        while self.responsive_sources() < self.sources_max()
            && self.active_sessions < SESSIONS_MAX
            && let Some(node) = next(&mut self.candidates, now)
        {
            self.spawn_session(node, priority);
        }
    }

    /// Pauses the origin while a session with a likely source is about to open, and returns whether
    /// it is paused.
    fn update_origin_pause(&self, now: Instant) -> bool {
        let is_awaiting = self.candidates.is_awaiting(now);
        let Some(download) = &self.download else {
            return is_awaiting;
        };
        let mut plan = download.plan.lock();
        let is_paused = is_awaiting && plan.responsive_sources(now.into_std()) < SOURCES_MAX;
        plan.pause_origin(is_paused);
        is_paused
    }

    fn spawn_session(&mut self, node: NodeId, priority: BlobFetchPriority) {
        self.active_sessions += 1;
        self.last_session_id += 1;
        let network = self.context.network.clone();
        let bytes = Arc::clone(&self.bytes);
        let hash = self.hash;
        let session_id = self.last_session_id;
        let proof = self.download.is_none().then_some(ChunkRequestOptions {
            priority,
            may_withhold: self.candidates.is_origin(node) && !self.was_proof_withheld,
            may_compress: true,
        });
        self.tasks.spawn(async move {
            open_session(&network, node, hash, session_id, proof, bytes).await
        });
    }

    /// Adds nodes that a source suggested, and returns those that are worth waiting for because
    /// they are connected.
    fn add_suggested(&mut self, mut nodes: Vec<NodeId>, now: Instant) -> Vec<NodeId> {
        self.candidates.add_suggested(&nodes, now);
        let linked = self.context.linked.borrow();
        nodes.retain(|node| linked.contains(node));
        nodes
    }

    /// Returns how many source nodes to download from at once. Until the blob's length is verified,
    /// this starts at one and grows by one every [`PROOF_WAIT`]: each source is first asked for the
    /// last chunk group, so asking several at once would download a small blob several times.
    fn sources_max(&self) -> usize {
        match self.download {
            Some(_) => SOURCES_MAX,
            None => SOURCES_MAX
                .min(1 + (self.progress.1.elapsed().as_millis() / PROOF_WAIT.as_millis()) as usize),
        }
    }

    /// Counts the sources that are responsive or still connecting.
    fn responsive_sources(&self) -> usize {
        let Some(download) = &self.download else {
            return self.active_sessions;
        };
        let plan = download.plan.lock();
        plan.responsive_sources(Clock::now())
            + self.active_sessions.saturating_sub(plan.source_count())
    }

    /// Starts a lookup for more sources if the known ones are not enough.
    fn look_up_sources(&mut self) {
        let enough = match &self.download {
            None => {
                let is_trying =
                    self.active_sessions > 0 || self.candidates.is_awaiting(Instant::now());
                is_trying && self.progress.1.elapsed() < FIRST_RESPONSE_WAIT
            }
            Some(download) => {
                let plan = download.plan.lock();
                plan.source_count() > 0 && plan.missing() < MULTI_SOURCE_GROUPS_MIN
                    || plan.responsive_sources(Clock::now()) >= SOURCES_MAX
            }
        };
        let now = Instant::now();
        if enough || self.is_lookup_running || now < self.next_lookup_at {
            return;
        }
        self.is_lookup_running = true;
        self.next_lookup_at = now + self.lookup_backoff.mul_f32(0.5 + fastrand::f32());
        self.lookup_backoff = (self.lookup_backoff * 2).min(LOOKUP_BACKOFF[1]);
        let context = self.context.clone();
        let hash = self.hash;
        self.tasks
            .spawn(async move { BlobFetchEvent::SourcesFound(context.find_sources(hash).await) });
    }

    async fn on_event(&mut self, event: BlobFetchEvent) -> Result<(), BlobFetchError> {
        match event {
            BlobFetchEvent::SourcesFound(nodes) => {
                self.is_lookup_running = false;
                self.has_finished_lookup = true;
                self.candidates.add_found(&nodes, Instant::now());
            }
            BlobFetchEvent::ProofWithheld { node, recipients } => {
                self.on_proof_withheld(node, recipients)
            }
            BlobFetchEvent::SessionEnded {
                node,
                session_id,
                result,
            } => self.on_session_ended(node, session_id, result),
            BlobFetchEvent::SessionOpened {
                node,
                session_id,
                session,
            } => self.on_session_opened(node, session_id, *session, None),
            BlobFetchEvent::ProofReceived {
                node,
                session_id,
                session,
                proof,
            } => self.on_proof(node, session_id, *session, proof).await?,
        }
        Ok(())
    }

    fn on_proof_withheld(&mut self, origin: NodeId, recipients: Vec<NodeId>) {
        let now = Instant::now();
        self.active_sessions -= 1;
        self.was_proof_withheld = true;
        self.candidates
            .record_answer(origin, BlobSourceAnswer::Found);
        self.candidates.retry_now(origin, now);
        for node in self.add_suggested(recipients, now) {
            match self.download {
                None => self.candidates.await_recipient(node, now),
                Some(_) => self.candidates.await_first_answer(node, now),
            }
        }
    }

    fn on_session_ended(
        &mut self,
        node: NodeId,
        session_id: SessionId,
        result: Result<(), PeerTransferError>,
    ) {
        self.active_sessions -= 1;
        if let Some(download) = &self.download {
            download.plan.lock().remove_source(session_id);
        }
        let now = Instant::now();
        let Err(error) = result else {
            return self.candidates.retry_later(node, now);
        };
        tracing::debug!(hash = %self.hash, ?node, %error, "blob download session failed");
        self.candidates.record_answer(node, answer_of(&error));
        self.context
            .network
            .record_source_error(node, self.hash, &error);
        match error {
            PeerTransferError::Corrupt | PeerTransferError::Oversized => {
                return self.candidates.ban(node);
            }
            PeerTransferError::Busy { suggested_sources } => {
                self.candidates.add_found(&suggested_sources, now);
                self.last_activity.1 = now;
                if self.context.network.is_trusted(node) {
                    self.group_deadline = BUSY_DEADLINE;
                }
            }
            _ => {}
        }
        self.candidates.retry_later(node, now);
    }

    fn on_session_opened(
        &mut self,
        node: NodeId,
        session_id: SessionId,
        mut session: DownloadSession,
        proof_time: Option<Duration>,
    ) {
        let now = Instant::now();
        self.candidates.record_answer(node, BlobSourceAnswer::Found);
        for suggested in self.add_suggested(session.take_suggested_sources(), now) {
            self.candidates.await_first_answer(suggested, now);
        }
        let Some(download) = self.download.clone() else {
            return self.on_session_ended(node, session_id, Err(PeerTransferError::MissingGroups));
        };
        if session.len() != download.arriving.len() {
            return self.on_session_ended(node, session_id, Err(PeerTransferError::Corrupt));
        }
        {
            let mut plan = download.plan.lock();
            plan.set_available(session_id, session.available().clone());
            if self.candidates.is_origin(node) {
                plan.set_origin(session_id);
            }
            if let Some(elapsed) = proof_time {
                plan.record_response_time(session_id, elapsed);
            }
        }
        self.update_origin_pause(now);
        self.tasks.spawn(async move {
            let result = download.download_from(session_id, session).await;
            BlobFetchEvent::SessionEnded {
                node,
                session_id,
                result,
            }
        });
    }

    /// Handles a source's copy of the last chunk group. The first valid one proves the blob's
    /// length; later ones are treated like any other response.
    async fn on_proof(
        &mut self,
        node: NodeId,
        session_id: SessionId,
        session: DownloadSession,
        BlobLengthProof {
            groups,
            encoded,
            elapsed,
        }: BlobLengthProof,
    ) -> Result<(), BlobFetchError> {
        let blobs = self.context.blobs.clone();
        let hash = self.hash;
        let len = session.len();
        let known = self
            .download
            .as_ref()
            .map(|download| download.arriving.clone());
        let stored =
            blocking(move || store_proof(&blobs, hash, len, known, &groups, &encoded)).await;
        match stored {
            Ok(Some(arriving)) => {
                match &self.download {
                    Some(download) => download
                        .plan
                        .lock()
                        .mark_received(&(group_count(len) - 1..group_count(len))),
                    None => {
                        let has_whole_blob = session.available().is_none();
                        self.reuse_similar_blobs(node, has_whole_blob, &arriving)
                            .await?;
                        self.start_download(arriving);
                    }
                }
                self.on_session_opened(node, session_id, session, Some(elapsed));
            }
            Ok(None) => {
                self.stored = true;
                self.on_session_ended(node, session_id, Ok(()));
            }
            Err(BlobError::InvalidProof { .. }) => {
                self.on_session_ended(node, session_id, Err(PeerTransferError::Corrupt))
            }
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    /// Copies what this node has of a new download, before any session requests it.
    async fn reuse_similar_blobs(
        &mut self,
        node: NodeId,
        has_whole_blob: bool,
        arriving: &PartialBlob,
    ) -> Result<(), BlobError> {
        let is_linked = |node: &NodeId| self.context.linked.borrow().contains(node);
        let complete_source = match has_whole_blob {
            true => Some(node),
            false => self.candidates.origin().filter(is_linked),
        };
        if let Some(source) = complete_source {
            copy_from_similar_blobs(&self.context, source, arriving, &self.requesters).await?;
            self.last_activity.1 = Instant::now();
        }
        Ok(())
    }

    /// Stores the complete blob under its hash. Open sessions are detached and end on their own.
    async fn finish(&mut self) -> Result<(), BlobFetchError> {
        self.tasks.detach_all();
        let Some(download) = self.download.take() else {
            return Ok(());
        };
        let arriving = download.arriving.clone();
        Ok(blocking(move || arriving.finish()).await?)
    }
}

const fn answer_of(error: &PeerTransferError) -> BlobSourceAnswer {
    match error {
        PeerTransferError::Busy { .. } => BlobSourceAnswer::Found,
        PeerTransferError::NotFound
        | PeerTransferError::UnknownRequest
        | PeerTransferError::MissingGroups
        | PeerTransferError::Corrupt
        | PeerTransferError::Oversized => BlobSourceAnswer::NotFound,
        PeerTransferError::NotConnected
        | PeerTransferError::OpenTimeout
        | PeerTransferError::Timeout
        | PeerTransferError::Stream(_) => BlobSourceAnswer::Offline,
    }
}

/// Verifies and stores the last chunk group. Returns `None` if it is the only group, so that the
/// blob is complete.
fn store_proof(
    blobs: &BlobStore,
    hash: Hash,
    len: u64,
    known: Option<PartialBlob>,
    groups: &GroupRange,
    encoded: &[u8],
) -> Result<Option<PartialBlob>, BlobError> {
    if group_count(len) == 1 && known.is_none() {
        if Hash::of(encoded) != hash {
            return Err(BlobError::InvalidProof { hash });
        }
        return blobs.put(encoded).map(|_| None);
    }
    if !PartialBlob::verify_proof(hash, len, groups, encoded) {
        return Err(BlobError::InvalidProof { hash });
    }
    let arriving = match known {
        Some(known) => known,
        None => blobs.open_partial(hash, len)?,
    };
    arriving.write_groups(groups, encoded)?;
    Ok(Some(arriving))
}

/// Opens a download session with `node`, and adds the bytes that it receives to `bytes`.
async fn open_session(
    network: &Network,
    node: NodeId,
    hash: Hash,
    session_id: SessionId,
    proof: Option<ChunkRequestOptions>,
    bytes: Arc<AtomicU64>,
) -> BlobFetchEvent {
    let mut session = match network.open_download(node, hash, proof).await {
        Ok(session) => Box::new(session),
        Err(error) => {
            return BlobFetchEvent::SessionEnded {
                node,
                session_id,
                result: Err(error),
            };
        }
    };
    session.set_progress_counter(bytes);
    if proof.is_none() {
        return BlobFetchEvent::SessionOpened {
            node,
            session_id,
            session,
        };
    }
    let started_at = Instant::now();
    match session.receive().await {
        Ok(ChunkResponse::Data(groups, encoded)) => BlobFetchEvent::ProofReceived {
            node,
            session_id,
            session,
            proof: BlobLengthProof {
                groups,
                encoded,
                elapsed: started_at.elapsed(),
            },
        },
        Ok(ChunkResponse::Withheld(_)) => BlobFetchEvent::ProofWithheld {
            node,
            recipients: session.take_suggested_sources(),
        },
        // A source never defers its first response.
        Ok(ChunkResponse::Deferred(_)) => BlobFetchEvent::SessionEnded {
            node,
            session_id,
            result: Err(PeerTransferError::Corrupt),
        },
        Err(error) => BlobFetchEvent::SessionEnded {
            node,
            session_id,
            result: Err(error),
        },
    }
}

impl BlobFetchContext {
    /// Returns the distinct blobs among these that are not stored locally, sorted by hash.
    pub(super) async fn missing(&self, mut hashes: Vec<Hash>) -> Vec<Hash> {
        let blobs = self.blobs.clone();
        blocking(move || {
            hashes.sort_unstable();
            hashes.dedup();
            hashes.retain(|hash| !blobs.claim(*hash));
            hashes
        })
        .await
    }

    /// Returns nodes that may have a blob: its providers in the DHT, then connected peers.
    ///
    /// Only trusted nodes are returned, because a request reveals the hash, which is enough to
    /// fetch the blob. A volunteer is contacted only if the caller or a source suggests it, in
    /// which case it already knows the hash.
    pub(super) async fn find_sources(&self, hash: Hash) -> Vec<NodeId> {
        let mut nodes = self.network.providers(hash).await;
        let mut linked = self.linked.borrow().clone();
        linked.retain(|node| self.network.is_trusted(*node));
        fastrand::shuffle(&mut linked);
        linked.truncate(LINKED_TRIED_MAX);
        nodes.extend(linked);
        nodes
    }
}
