//! Tracks the nodes that may have a blob, and when to request it from each. Does no I/O.
//!
//! Invariants:
//! - A node gets one request at a time.
//! - *Awaited* nodes, which are likely to have the blob and to answer quickly, are tried first, and
//!   the others in the order in which they were added. No node is awaited for longer than
//!   [`ORIGIN_WAIT`] at a time.
//! - The origin is tried only when the fetch asks for it.
//! - A node that could not send the blob is retried with backoff.
//! - A node that sent corrupt data is never retried.

use std::time::Duration;

use swarm_protocol::NodeId;
use tokio::time::Instant;

use super::BlobSources;

/// How long a fetch waits for other nodes before it turns to the origin. This covers a few round
/// trips on a saturated link.
pub(super) const ORIGIN_WAIT: Duration = Duration::from_millis(500);
/// The initial and maximum backoff before a source node is retried. Each delay is jittered by ±50%.
const RETRY_BACKOFF: [Duration; 2] = [Duration::from_millis(50), Duration::from_secs(2)];
/// The initial backoff for a node that a source suggested. If it lacks the blob, it is probably
/// about to store the first chunk group.
const SUGGESTED_RETRY_BACKOFF: Duration = Duration::from_millis(2);
/// The maximum number of candidate sources per fetch. No fetch needs more, and peers could
/// otherwise suggest any number.
const CANDIDATES_MAX: usize = 256;

/// The nodes that may have a blob.
#[derive(Debug)]
pub(super) struct BlobSourceCandidates {
    me: NodeId,
    origin: Option<NodeId>,
    known: Vec<BlobSourceCandidate>,
}

/// How the latest attempt to download from a node went.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BlobSourceAnswer {
    /// The node has all or part of the blob, though it may be too busy to send it.
    Found,
    NotFound,
    /// The node could not be reached, or stopped responding.
    Offline,
}

#[derive(Debug)]
struct BlobSourceCandidate {
    node: NodeId,
    state: BlobSourceState,
    backoff: Duration,
    /// `None` until the first attempt has a result.
    answer: Option<BlobSourceAnswer>,
    /// Whether a request named this node, as opposed to a source or a lookup.
    is_named: bool,
    awaited_until: Option<Instant>,
    /// Whether the node stays awaited although it lacks the blob, because the origin has just sent
    /// it the data.
    is_receiving: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BlobSourceState {
    ReadyAt(Instant),
    Requested,
    Banned,
}

impl BlobSourceCandidates {
    pub(super) fn new(me: NodeId) -> Self {
        Self {
            me,
            origin: None,
            known: Vec::new(),
        }
    }

    pub(super) const fn origin(&self) -> Option<NodeId> {
        self.origin
    }

    pub(super) fn is_origin(&self, node: NodeId) -> bool {
        self.origin == Some(node)
    }

    /// Adds the sources that a request names. A node that must be dialled first is awaited only if
    /// the origin must be dialled too.
    pub(super) fn add_named(&mut self, sources: &BlobSources, linked: &[NodeId], now: Instant) {
        self.origin = self.origin.or(sources.origin);
        let is_origin_linked = self.origin.is_some_and(|origin| linked.contains(&origin));
        for node in sources.in_order(linked) {
            if let Some(candidate) = self.get_or_add(node, now) {
                candidate.is_named |= sources.nodes.contains(&node);
            }
            if linked.contains(&node) || !is_origin_linked {
                self.await_first_answer(node, now);
            }
        }
    }

    /// Adds nodes that a lookup found.
    pub(super) fn add_found(&mut self, nodes: &[NodeId], now: Instant) {
        for &node in nodes {
            self.get_or_add(node, now);
        }
    }

    /// Adds nodes that a source suggested because they download the blob too.
    pub(super) fn add_suggested(&mut self, nodes: &[NodeId], now: Instant) {
        for &node in nodes {
            let Some(candidate) = self.get_or_add(node, now) else {
                continue;
            };
            // A node that is busy or offline keeps its backoff, however often it is suggested.
            if matches!(candidate.answer, None | Some(BlobSourceAnswer::NotFound)) {
                candidate.backoff = SUGGESTED_RETRY_BACKOFF;
                if let BlobSourceState::ReadyAt(due) = &mut candidate.state {
                    *due = now;
                }
            }
        }
    }

    /// Makes the origin wait for a known node, unless that has been tried before.
    pub(super) fn await_first_answer(&mut self, node: NodeId, now: Instant) {
        if let Some(candidate) = self.get_unless_origin(node)
            && candidate.answer.is_none()
        {
            candidate.awaited_until.get_or_insert(now + ORIGIN_WAIT);
        }
    }

    /// Makes the origin wait until a known node has stored the data that the origin sent it.
    pub(super) fn await_recipient(&mut self, node: NodeId, now: Instant) {
        if let Some(candidate) = self.get_unless_origin(node) {
            candidate.awaited_until = Some(now + ORIGIN_WAIT);
            candidate.is_receiving = true;
        }
    }

    /// Stops waiting for the nodes of [`Self::await_recipient`], since the data has arrived.
    pub(super) fn stop_awaiting_recipients(&mut self) {
        for candidate in &mut self.known {
            if std::mem::take(&mut candidate.is_receiving) && candidate.answer.is_some() {
                candidate.awaited_until = None;
            }
        }
    }

    /// Returns whether the origin should still wait for another node.
    pub(super) fn is_awaiting(&self, now: Instant) -> bool {
        self.origin.is_some() && self.known.iter().any(|known| known.is_awaited(now))
    }

    /// Returns the next awaited node whose backoff has elapsed, and marks it as requested.
    pub(super) fn next_awaited(&mut self, now: Instant) -> Option<NodeId> {
        self.take_due(now, |candidate| candidate.is_awaited(now))
    }

    /// Like [`Self::next_awaited`], for any node but the origin.
    pub(super) fn next(&mut self, now: Instant) -> Option<NodeId> {
        let origin = self.origin;
        self.next_awaited(now)
            .or_else(|| self.take_due(now, |candidate| Some(candidate.node) != origin))
    }

    /// Like [`Self::next_awaited`], for the origin.
    pub(super) fn next_origin(&mut self, now: Instant) -> Option<NodeId> {
        let origin = self.origin?;
        self.take_due(now, |candidate| candidate.node == origin)
    }

    /// Returns the earliest time after `now` at which a backoff elapses.
    pub(super) fn next_retry_at(&self, now: Instant) -> Option<Instant> {
        let retry_at = |candidate: &BlobSourceCandidate| match candidate.state {
            BlobSourceState::ReadyAt(due) if due > now => Some(due),
            _ => None,
        };
        self.known.iter().filter_map(retry_at).min()
    }

    pub(super) fn record_answer(&mut self, node: NodeId, answer: BlobSourceAnswer) {
        if let Some(candidate) = self.get(node) {
            candidate.answer = Some(answer);
            if !(candidate.is_receiving && answer == BlobSourceAnswer::NotFound) {
                candidate.awaited_until = None;
            }
        }
    }

    /// Schedules a retry, with backoff, for a node that could not send the blob or stopped sending.
    pub(super) fn retry_later(&mut self, node: NodeId, now: Instant) {
        if let Some(known) = self.get(node) {
            known.state =
                BlobSourceState::ReadyAt(now + known.backoff.mul_f32(0.5 + fastrand::f32()));
            known.backoff = (known.backoff * 2).min(RETRY_BACKOFF[1]);
        }
    }

    /// Allows another request to a node without backoff.
    pub(super) fn retry_now(&mut self, node: NodeId, now: Instant) {
        if let Some(known) = self.get(node) {
            known.state = BlobSourceState::ReadyAt(now);
        }
    }

    /// Excludes a node that sent corrupt data from the rest of this fetch.
    pub(super) fn ban(&mut self, node: NodeId) {
        if let Some(known) = self.get(node) {
            known.state = BlobSourceState::Banned;
        }
    }

    /// Returns whether a node that a request named has not answered, or has stopped answering.
    pub(super) fn has_offline_source(&self) -> bool {
        self.known.iter().any(|known| {
            known.is_named && matches!(known.answer, None | Some(BlobSourceAnswer::Offline))
        })
    }

    /// Returns whether a request named a node, and every known node has said that it lacks the
    /// blob.
    pub(super) fn have_all_denied(&self) -> bool {
        let has_denied =
            |known: &BlobSourceCandidate| known.answer == Some(BlobSourceAnswer::NotFound);
        self.known.iter().any(|known| known.is_named) && self.known.iter().all(has_denied)
    }

    fn take_due(
        &mut self,
        now: Instant,
        is_eligible: impl Fn(&BlobSourceCandidate) -> bool,
    ) -> Option<NodeId> {
        let next = self.known.iter_mut().find(|candidate| {
            matches!(candidate.state, BlobSourceState::ReadyAt(due) if due <= now)
                && is_eligible(candidate)
        })?;
        next.state = BlobSourceState::Requested;
        Some(next.node)
    }

    fn get(&mut self, node: NodeId) -> Option<&mut BlobSourceCandidate> {
        self.known.iter_mut().find(|known| known.node == node)
    }

    fn get_unless_origin(&mut self, node: NodeId) -> Option<&mut BlobSourceCandidate> {
        if self.is_origin(node) {
            None
        } else {
            self.get(node)
        }
    }

    /// Returns `None` for the local node, and for a new node if there are too many.
    fn get_or_add(&mut self, node: NodeId, now: Instant) -> Option<&mut BlobSourceCandidate> {
        let has_room = self.known.len() < CANDIDATES_MAX || self.is_origin(node);
        if node != self.me && has_room && self.get(node).is_none() {
            self.known.push(BlobSourceCandidate {
                node,
                state: BlobSourceState::ReadyAt(now),
                backoff: RETRY_BACKOFF[0],
                answer: None,
                is_named: false,
                awaited_until: None,
                is_receiving: false,
            });
        }
        self.get(node)
    }
}

impl BlobSourceCandidate {
    fn is_awaited(&self, now: Instant) -> bool {
        self.awaited_until.is_some_and(|until| now < until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 32])
    }

    /// Node 1 is the origin, and node 4 is not connected.
    fn named_candidates(now: Instant) -> BlobSourceCandidates {
        let sources = BlobSources {
            nodes: [1, 4, 2, 3].map(node).to_vec(),
            origin: Some(node(1)),
        };
        let mut candidates = BlobSourceCandidates::new(node(0));
        candidates.add_named(&sources, &[1, 2, 3].map(node), now);
        candidates
    }

    #[test]
    fn candidates_get_one_request_at_a_time_and_are_retried_with_backoff() {
        let mut candidates = BlobSourceCandidates::new(node(0));
        let now = Instant::now();
        candidates.add_found(&[node(0), node(1), node(2), node(1)], now);
        candidates.add_found(&[node(3), node(2)], now);
        let requested: Vec<_> = std::iter::from_fn(|| candidates.next(now)).collect();
        assert_eq!(requested, [node(1), node(2), node(3)]);

        candidates.ban(node(2));
        candidates.retry_later(node(3), now);
        assert_eq!(candidates.next(now), None);
        let soon = now + RETRY_BACKOFF[0] * 2;
        assert_eq!(
            (candidates.next(soon), candidates.next(soon)),
            (Some(node(3)), None)
        );
        candidates.retry_later(node(3), soon);
        assert_eq!(
            (
                candidates.next(soon + RETRY_BACKOFF[0] / 2),
                candidates.next(soon + RETRY_BACKOFF[0] * 4)
            ),
            (None, Some(node(3)))
        );
    }

    #[test]
    fn origin_waits_briefly_and_only_for_connected_nodes() {
        let now = Instant::now();
        let mut candidates = named_candidates(now);
        let requested: Vec<_> = std::iter::from_fn(|| candidates.next(now)).collect();
        assert_eq!(requested, [2, 3, 4].map(node));
        candidates.record_answer(node(2), BlobSourceAnswer::NotFound);
        assert!(candidates.is_awaiting(now) && !candidates.is_awaiting(now + ORIGIN_WAIT));
        candidates.record_answer(node(3), BlobSourceAnswer::NotFound);
        assert!(!candidates.is_awaiting(now));
        assert_eq!(candidates.next_origin(now), Some(node(1)));

        candidates.await_recipient(node(3), now);
        candidates.record_answer(node(3), BlobSourceAnswer::NotFound);
        assert!(candidates.is_awaiting(now), "the data is on its way");
        candidates.record_answer(node(3), BlobSourceAnswer::Offline);
        assert!(!candidates.is_awaiting(now));
    }

    #[test]
    fn only_named_nodes_count_as_offline_sources() {
        let now = Instant::now();
        let mut candidates = named_candidates(now);
        for number in 1..=3 {
            candidates.record_answer(node(number), BlobSourceAnswer::NotFound);
        }
        assert!(candidates.has_offline_source() && !candidates.have_all_denied());
        candidates.record_answer(node(4), BlobSourceAnswer::NotFound);
        assert!(candidates.have_all_denied());
        candidates.add_found(&[node(5)], now);
        assert!(!candidates.has_offline_source() && !candidates.have_all_denied());
    }
}
