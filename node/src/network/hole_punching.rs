//! Schedules further rounds of NAT hole punching while a link is relayed.
//!
//! libp2p's DCUtR makes three attempts when a relayed connection is established, and none later. If
//! they fail for a temporary reason, the link would stay on the relay for as long as it lasts.
//! DCUtR cannot be restarted on a connection, so each further round opens a spare relayed
//! connection, which also gives DCUtR the node's current addresses.
//!
//! Invariants:
//! - A round that fails does not affect the connection that carries the link.
//! - Only the node that dialled that connection starts rounds, because the dials of two concurrent
//!   rounds would compete for the same pair of ports.
//!
//! See also: `transport` decides which side of a punched connection initiates the handshake;
//! `links` moves the link to the direct connection.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use libp2p::swarm::dial_opts::{DialOpts, PeerCondition};
use libp2p::{Multiaddr, PeerId};

use super::handshakes::HANDSHAKE_TIMEOUT;

/// The duration of a round: enough for DCUtR's three dials to time out, plus its round trips.
const ROUND_DURATION: Duration = HANDSHAKE_TIMEOUT
    .saturating_mul(3)
    .saturating_add(Duration::from_secs(1));
/// The delay after the first failed round. It doubles with each further failure.
const BACKOFF_MIN: Duration = Duration::from_secs(2);
/// The maximum delay between rounds. Some routers never allow a direct link, and each round costs a
/// handshake through the relay.
const BACKOFF_MAX: Duration = Duration::from_secs(3600);

/// The hole punching schedules of all relayed links that this node dialled.
#[derive(Default)]
pub(super) struct HolePunchScheduler {
    peers: HashMap<PeerId, HolePunchSchedule>,
}

/// An action that the network driver must take for a relayed link.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum HolePunchStep {
    /// Start a round by dialling the peer at this relayed address.
    StartRound(PeerId, Multiaddr),
    /// End a failed round by closing the peer's connections that do not carry the link.
    EndRound(PeerId),
}

struct HolePunchSchedule {
    is_round_running: bool,
    next_step_at: Instant,
    /// The delay between the end of the current or next round and the start of the one after it.
    backoff: Duration,
}

impl HolePunchScheduler {
    /// Returns the steps to take now. `relayed` holds the relayed links that this node dialled,
    /// with the dialled addresses. The schedules of all other peers are discarded.
    pub(super) fn take_due_steps(
        &mut self,
        now: Instant,
        relayed: &HashMap<PeerId, &Multiaddr>,
    ) -> Vec<HolePunchStep> {
        self.peers.retain(|peer, _| relayed.contains_key(peer));
        let mut steps = Vec::new();
        for (&peer, &address) in relayed {
            // The connection that carries a new link has started the first round.
            let schedule = self.peers.entry(peer).or_insert(HolePunchSchedule {
                is_round_running: true,
                next_step_at: now + ROUND_DURATION,
                backoff: BACKOFF_MIN,
            });
            if now < schedule.next_step_at {
                continue;
            }
            if schedule.is_round_running {
                schedule.end_round(now);
                steps.push(HolePunchStep::EndRound(peer));
            } else {
                schedule.start_round(now);
                steps.push(HolePunchStep::StartRound(peer, address.clone()));
            }
        }
        steps
    }

    /// Returns when the next step is due.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.peers
            .values()
            .map(|schedule| schedule.next_step_at)
            .min()
    }
}

impl HolePunchSchedule {
    fn start_round(&mut self, now: Instant) {
        self.is_round_running = true;
        self.next_step_at = now + ROUND_DURATION;
    }

    fn end_round(&mut self, now: Instant) {
        self.is_round_running = false;
        self.next_step_at = now + self.backoff;
        self.backoff = (self.backoff * 2).min(BACKOFF_MAX);
    }
}

/// Builds the options to open a spare connection to an already connected peer.
pub(super) fn dial_spare(peer: PeerId, relayed_address: Multiaddr) -> DialOpts {
    DialOpts::peer_id(peer)
        .condition(PeerCondition::Always)
        .addresses(vec![relayed_address])
        .allocate_new_port()
        .build()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_repeat_with_bounded_backoff_until_the_link_is_direct() {
        let peer = PeerId::random();
        let address: Multiaddr = "/ip4/203.0.113.9/tcp/7919/p2p-circuit".parse().unwrap();
        let relayed = HashMap::from([(peer, &address)]);
        let mut scheduler = HolePunchScheduler::default();
        assert_eq!(scheduler.take_due_steps(Instant::now(), &relayed), []);

        let mut delays = Vec::new();
        for _ in 0..20 {
            let ended_at = scheduler.next_due().unwrap();
            assert_eq!(
                scheduler.take_due_steps(ended_at, &relayed),
                [HolePunchStep::EndRound(peer)]
            );
            assert_eq!(scheduler.take_due_steps(ended_at, &relayed), []);
            let started_at = scheduler.next_due().unwrap();
            assert_eq!(
                scheduler.take_due_steps(started_at, &relayed),
                [HolePunchStep::StartRound(peer, address.clone())]
            );
            delays.push(started_at - ended_at);
        }
        assert_eq!(delays[..2], [BACKOFF_MIN, 2 * BACKOFF_MIN]);
        assert_eq!(delays[18..], [BACKOFF_MAX, BACKOFF_MAX]);

        let due_at = scheduler.next_due().unwrap();
        assert_eq!(scheduler.take_due_steps(due_at, &HashMap::new()), []);
        assert_eq!(scheduler.next_due(), None);
    }
}
