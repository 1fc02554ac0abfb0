//! Draining: how a node leaves gracefully, at the request of its user or of another node.
//!
//! Invariants:
//! - No task starts after a drain has begun.
//! - Running tasks finish within the timeout, or are released without being charged an attempt.
//! - Finished tasks are reported before the remaining ones are released.
//! - Blobs pinned on this node are pinned on a remaining node, or reported to the user.
//!
//! See also: `swarm_protocol` decides what must be handed over and when that is complete; the CLI's
//! `start` handles signals.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use swarm_api::format_error_chain;
use swarm_protocol::{Event, Hash, MemberLivenessState, MemberView, NodeId};
use tokio::time::Instant;

use crate::handle::{NodeHandle, UserRequestError};
use crate::network::PIN_REQUEST_BLOBS_MAX;
use crate::runner::{LAST_CHECKPOINT_TIMEOUT, REPORT_DELAY_MAX};

/// Default time that running tasks get to finish during a drain.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// The part of the drain timeout reserved for handing over data: a few round trips to each replica,
/// and some blobs.
const HANDOVER_RESERVE: Duration = Duration::from_secs(5);
/// How often unstarted tasks are released during a drain, since some may be granted just as it
/// begins.
const RELEASE_INTERVAL: Duration = Duration::from_millis(500);
/// How long interrupted tasks may take to stop.
const TASK_STOP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long peers may take to confirm this node's departure.
const DEPARTURE_TIMEOUT: Duration = Duration::from_secs(3);
/// How often to poll a drain's progress, and how often to resend a request that may have been lost.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const RESEND_INTERVAL: Duration = Duration::from_secs(1);
/// A node that does not start draining within this time is considered unreachable.
const DRAIN_START_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of nodes asked to take over pinned blobs. One is enough unless its disk is full.
const PIN_TARGETS_MAX: usize = 16;
/// A draining node gives up after seeing no remaining member for this long. Membership updates
/// arrive sooner than that.
const NO_PEERS_TIMEOUT: Duration = Duration::from_secs(1);

/// How a drain ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DrainOutcome {
    /// All of the node's data was handed over to other nodes.
    HandedOver,
    /// These blobs were pinned only on this node, and remain in its data directory.
    PinsRemain(BTreeSet<Hash>),
    /// Every other member is draining or down, so the node's data remains in its data directory.
    NoRemainingPeers,
    /// The timeout expired before the handover completed. The remaining data stays in the data
    /// directory.
    TimedOut,
}

/// A request from another member that this node drain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DrainRequest {
    /// The member that requested the drain.
    pub requester: NodeId,
    /// How long running tasks may take to finish. `None` uses this node's setting.
    pub timeout: Option<Duration>,
}

impl NodeHandle {
    /// The number of slots that are running a task.
    pub fn slots_busy(&self) -> usize {
        self.work.slots_busy()
    }

    /// Whether this node has no pinned blobs to hand over. Returns `false` if the pins cannot be
    /// read.
    pub async fn has_no_pins(&self) -> bool {
        self.collector
            .pinned()
            .await
            .is_ok_and(|pins| pins.is_empty())
    }

    /// Finishes or releases running tasks and hands over replicated data and pinned blobs, within
    /// `timeout`.
    pub async fn drain(&self, timeout: Duration) -> DrainOutcome {
        let mut pins = self
            .collector
            .begin_pin_handoff()
            .await
            .unwrap_or_else(|error| {
                tracing::warn!(
                    error = format_error_chain(&error),
                    "failed to list pinned blobs; they will not be handed over"
                );
                BTreeSet::new()
            });
        let handed_over = tokio::select! {
            biased;
            handed_over = self.hand_over_all(timeout, &mut pins) => handed_over,
            () = self.wait_until_no_peers_remain() => return DrainOutcome::NoRemainingPeers,
        };
        self.confirm_departure().await;
        match handed_over {
            _ if !pins.is_empty() => DrainOutcome::PinsRemain(pins),
            true => DrainOutcome::HandedOver,
            false => DrainOutcome::TimedOut,
        }
    }

    /// Makes sure that the linked peers know of a complete handover. Gossip alone can be lost when
    /// the process exits, and they would then take this node for failed.
    async fn confirm_departure(&self) {
        let has_left = *self.drained.borrow();
        let mut members = self.members().into_iter();
        let Some(own) = members.find(|it| has_left && it.record.node == self.node()) else {
            return;
        };
        let peers = self.network.link_routes().await.into_keys();
        let announce = |peer| {
            self.network
                .announce_departure(peer, own.record.incarnation)
        };
        let _unresponsive =
            tokio::time::timeout(DEPARTURE_TIMEOUT, join_all(peers.map(announce))).await;
    }

    /// Hands over replicated data and pins. The core announces this node's departure only after the
    /// pins are handed over, because no node fetches blobs from one that has left.
    async fn hand_over_all(&self, timeout: Duration, pins: &mut BTreeSet<Hash>) -> bool {
        // An error means that the core has stopped, which `hand_over` detects too.
        let _stopping = self
            .commands
            .send(Event::HandoverPending(!pins.is_empty()))
            .await;
        let pins = async {
            let _timed_out = tokio::time::timeout(timeout, self.hand_over_pins(pins)).await;
            self.commands.send(Event::HandoverPending(false)).await
        };
        tokio::join!(self.hand_over(timeout), pins).0
    }

    /// Asks remaining nodes to pin the blobs in `pins`, and removes those that were accepted.
    /// Retries unreachable nodes.
    async fn hand_over_pins(&self, pins: &mut BTreeSet<Hash>) {
        while !pins.is_empty() {
            let mut others = self.remaining_permanent_peers();
            fastrand::shuffle(&mut others);
            others.truncate(PIN_TARGETS_MAX);
            let mut all_responded = true;
            // First only ask which blobs the other nodes have pinned already, and then ask them to
            // pin the rest, to avoid creating extra copies.
            for create_pins in [false, true] {
                for node in &others {
                    all_responded &= self.transfer_pins_to(*node, pins, create_pins).await;
                }
            }
            if all_responded || pins.is_empty() {
                return;
            }
            tokio::time::sleep(RESEND_INTERVAL).await;
        }
    }

    /// Removes the blobs that `node` has pinned from `pins`. With `create_pins`, that node first
    /// tries to pin them all. Returns `false` if it does not respond.
    async fn transfer_pins_to(
        &self,
        node: NodeId,
        pins: &mut BTreeSet<Hash>,
        create_pins: bool,
    ) -> bool {
        let all: Vec<Hash> = pins.iter().copied().collect();
        for batch in all.chunks(PIN_REQUEST_BLOBS_MAX) {
            let Ok(pinned) = self.network.query_pins(node, batch, create_pins).await else {
                return false;
            };
            let accepted = batch.iter().zip(pinned).filter(|(_, pinned)| *pinned);
            accepted.for_each(|(hash, _)| _ = pins.remove(hash));
        }
        true
    }

    fn remaining_permanent_peers(&self) -> Vec<NodeId> {
        let members = self.members();
        let alive = members
            .iter()
            .filter(|member| member.state == MemberLivenessState::Alive);
        let others = alive
            .map(|member| member.record.node)
            .filter(|node| *node != self.node());
        others
            .filter(|node| self.network.is_permanent(*node))
            .collect()
    }

    /// Finishes or releases tasks and hands over replicated data. Returns `true` if that completed
    /// within `timeout`.
    async fn hand_over(&self, timeout: Duration) -> bool {
        let started = Instant::now();
        if self.commands.send(Event::Drain).await.is_err() {
            return false;
        }
        let finish = timeout.saturating_sub(HANDOVER_RESERVE.min(timeout / 2));
        let finished =
            async { tokio::join!(self.wait_until_drained(), self.release_unstarted_tasks()).0 };
        if tokio::time::timeout(finish, finished).await.is_ok() {
            return true;
        }
        let checkpoint_time = self.release_all().await;
        let remaining = (timeout + checkpoint_time).saturating_sub(started.elapsed());
        tokio::time::timeout(remaining, self.wait_until_drained())
            .await
            .is_ok()
    }

    async fn wait_until_drained(&self) {
        // An error means that the core has stopped and cannot hand over anything.
        let mut receiver = self.drained.clone();
        let _stopped = receiver.wait_for(|drained| *drained).await;
    }

    /// Waits until no task is running and no other node could take over this node's data.
    async fn wait_until_no_peers_remain(&self) {
        let mut since = Instant::now();
        while since.elapsed() < NO_PEERS_TIMEOUT {
            tokio::time::sleep(POLL_INTERVAL).await;
            if self.work.slots_busy() > 0 || self.may_hand_over() {
                since = Instant::now();
            }
        }
    }

    /// Returns whether some other member might take over this draining node's data: one that is
    /// live and not draining. Also `true` if no peers are known, because this node may have just
    /// started.
    fn may_hand_over(&self) -> bool {
        let members = self.members();
        let mut others = members
            .iter()
            .filter(|member| member.record.node != self.node())
            .peekable();
        let can_take_over = |member: &MemberView| {
            member.state.is_live()
                && !member.record.draining
                && self.network.is_permanent(member.record.node)
        };
        others.peek().is_none() || others.any(can_take_over)
    }

    async fn release_unstarted_tasks(&self) {
        while !*self.drained.borrow() {
            self.release(self.work.release_tasks(false)).await;
            tokio::time::sleep(RELEASE_INTERVAL).await;
        }
    }

    /// Interrupts and releases all running tasks, after reporting the finished ones. Returns how long
    /// it has waited for their last checkpoints, which the drain timeout does not limit.
    async fn release_all(&self) -> Duration {
        let released = self.work.release_tasks(true);
        let stopped = Instant::now();
        while self.work.has_checkpointed_task() && stopped.elapsed() < LAST_CHECKPOINT_TIMEOUT {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let checkpoint_time = stopped.elapsed();

        while self.work.slots_busy() > 0 && stopped.elapsed() < TASK_STOP_TIMEOUT {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        tokio::time::sleep(REPORT_DELAY_MAX).await;
        self.release(released).await;
        checkpoint_time
    }

    async fn release(
        &self,
        released: Vec<(swarm_protocol::LeaseId, Vec<swarm_protocol::TaskIndexRange>)>,
    ) {
        for (lease, tasks) in released {
            // Fails only when the process is stopping, and then the leases expire.
            let _stopping = self.commands.send(Event::Released { lease, tasks }).await;
        }
    }

    /// Waits until another member asks this node to drain. The embedding program decides what to
    /// do: `swarm start` drains and exits.
    pub async fn drain_requested(&self) -> DrainRequest {
        let mut receiver = self.drain_request.clone();
        let request = receiver
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|requester| *requester);
        match request {
            Some(request) => request,
            // The sender is gone, so no request can arrive.
            None => std::future::pending().await,
        }
    }

    /// Drains another node and waits until it has left. Its running tasks get `timeout` to finish,
    /// by default that node's own setting. Returns whether it has announced a complete handover.
    pub async fn drain_node(
        &self,
        node: NodeId,
        timeout: Option<Duration>,
    ) -> Result<bool, UserRequestError> {
        let started = Instant::now();
        let timeout_ms =
            timeout.map(|timeout| u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX));
        let mut next_request = started;
        let mut is_draining = false;
        loop {
            match self.state_of(node) {
                Some(MemberLivenessState::Left) => return Ok(true),
                None | Some(MemberLivenessState::Down) => return Ok(false),
                Some(MemberLivenessState::Draining) => is_draining = true,
                // The draining node exited before completing its handover, and so did not announce
                // its departure. It will soon be marked down.
                Some(MemberLivenessState::Suspect) if is_draining => {}
                // The node has already restarted, so whatever it had is still in the swarm.
                Some(_) if is_draining => return Ok(true),
                Some(_) if started.elapsed() >= DRAIN_START_TIMEOUT => {
                    return Err(UserRequestError::DrainNotStarted);
                }
                Some(_) if Instant::now() >= next_request => {
                    next_request += RESEND_INTERVAL;
                    self.commands
                        .send(Event::RequestDrain { node, timeout_ms })
                        .await?;
                }
                Some(_) => {}
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn state_of(&self, node: NodeId) -> Option<MemberLivenessState> {
        self.members()
            .iter()
            .find(|member| member.record.node == node)
            .map(|member| member.state)
    }
}
