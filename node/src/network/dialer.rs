//! Keeps redialling the bootstrap addresses and previously known peers.
//!
//! Invariants: a disconnected target is retried indefinitely, with backoff and jitter, and has at
//! most one dial in progress.
//!
//! See also: `driver` makes the one-off dials that the core requests.

use std::time::{Duration, Instant};

use libp2p::swarm::dial_opts::DialOpts;
use libp2p::swarm::{ConnectionId, DialError};
use libp2p::{Multiaddr, PeerId};

use super::addresses::{ADDRESSES_MAX, local_route, target_peer, without_peer};
use super::gate;
use super::ssh::SshRoutes;

/// The delay after the first failed dial. It doubles with each further failure.
const BACKOFF_MIN: Duration = Duration::from_millis(250);
/// The maximum delay between dials, which bounds how long it takes to find a peer that comes back.
const BACKOFF_MAX: Duration = Duration::from_secs(15);
/// The maximum delay between dials during the first minutes, for bootstrap addresses and for small
/// sets of known peers. Nodes that are started together, in any order, then find each other
/// quickly.
const EAGER_BACKOFF_MAX: Duration = Duration::from_secs(2);
/// Known peers are dialled eagerly only if there are at most this many, so that dialling them every
/// two seconds is cheap.
const EAGER_TARGETS_MAX: usize = 64;
/// After this many failures (about four seconds), a bootstrap address is logged as probably wrong.
/// Nodes that are started together have found each other by then.
const FAILURES_BEFORE_WARNING: u32 = 4;
/// How long after startup a node dials with the shorter backoff limit.
const EAGER_PERIOD: Duration = Duration::from_secs(300);
/// The limit on concurrent dials, so that a node with a thousand known peers does not flood the
/// network at startup. A dial to an offline machine takes ten seconds, but delays no others if
/// there are few targets.
const DIALS_MAX: usize = EAGER_TARGETS_MAX;
/// The extra delay before each dial once a node in a large swarm has links to its neighbours.
const THROTTLE_DELAY: Duration = Duration::from_secs(300);
const TARGETS_MAX: usize = 2048;

/// Schedules dials to bootstrap addresses and known peers.
pub(super) struct Dialer {
    me: PeerId,
    started: Instant,
    targets: Vec<DialTarget>,
    /// Whether the node has enough links, so that targets are dialled only rarely.
    is_throttled: bool,
    pub(super) ssh_routes: SshRoutes,
}

struct DialTarget {
    /// The peer to dial. For a bootstrap address without `/p2p/`, the peer that is currently
    /// connected there.
    peer: Option<PeerId>,
    /// Whether the target is one specific peer, rather than whichever peer is at the address.
    is_specific_peer: bool,
    addresses: Vec<Multiaddr>,
    bootstrap: bool,
    failures: u32,
    next_dial_at: Instant,
    dial: Option<ConnectionId>,
    connected: bool,
}

impl Dialer {
    pub(super) fn new(me: PeerId) -> Self {
        Self {
            me,
            started: Instant::now(),
            targets: Vec::new(),
            is_throttled: false,
            ssh_routes: SshRoutes::default(),
        }
    }

    /// Adds a bootstrap address to keep dialling. Idempotent.
    pub(super) fn add_bootstrap(&mut self, address: Multiaddr) {
        match target_peer(&address) {
            // The address contains this node's own id. Dial it anyway, to detect another process
            // with the same key (`clones`).
            Some(peer) if peer == self.me => self.add(None, vec![without_peer(&address)], false),
            Some(peer) => self.add(Some(peer), vec![address], true),
            None => self.add(None, vec![address], true),
        }
    }

    /// Adds a peer to keep dialling, at these addresses.
    pub(super) fn add_known(&mut self, peer: PeerId, addresses: Vec<Multiaddr>) {
        if peer != self.me && !addresses.is_empty() {
            self.add(Some(peer), addresses, false);
        }
    }

    /// Adds newly learned addresses of a peer, if it is a dial target.
    pub(super) fn add_addresses(&mut self, peer: PeerId, addresses: &[Multiaddr]) {
        for target in self
            .targets
            .iter_mut()
            .filter(|target| target.is_specific_peer && target.peer == Some(peer))
        {
            target.add_addresses(addresses);
        }
    }

    /// Sets whether targets are dialled only rarely, because the node has enough links.
    pub(super) fn set_throttled(&mut self, is_throttled: bool) {
        self.is_throttled = is_throttled;
    }

    /// Returns the dials to start now. The caller reports each result to [`Self::on_connected`] or
    /// [`Self::on_failed`].
    pub(super) fn take_due_dials(&mut self, now: Instant) -> Vec<DialOpts> {
        let running = self
            .targets
            .iter()
            .filter(|target| target.dial.is_some())
            .count();
        let now = if self.is_throttled {
            now.checked_sub(THROTTLE_DELAY)
        } else {
            Some(now)
        };
        let Some(now) = now else { return Vec::new() };
        let waiting = self.targets.iter_mut().filter(|target| target.is_due(now));
        waiting
            .take(DIALS_MAX.saturating_sub(running))
            .map(|target| target.dial(&self.ssh_routes))
            .collect()
    }

    /// Returns when the next dial is due, ignoring the limit on concurrent dials.
    pub(super) fn next_due(&self) -> Option<Instant> {
        let next = self
            .targets
            .iter()
            .filter(|target| target.is_waiting())
            .map(|target| target.next_dial_at)
            .min()?;
        Some(if self.is_throttled {
            next + THROTTLE_DELAY
        } else {
            next
        })
    }

    /// Whether a dial goes to a bootstrap address.
    pub(super) fn is_bootstrap(&self, connection: ConnectionId) -> bool {
        self.targets
            .iter()
            .any(|target| target.bootstrap && target.dial == Some(connection))
    }

    /// Schedules a retry after a dial failed or could not be started.
    pub(super) fn on_failed(&mut self, connection: ConnectionId, error: &DialError) {
        // Drop a target that turns out to be this node, as when all machines share one bootstrap
        // list. libp2p ignores addresses on which this node listens, so dialling one fails with
        // `NoAddresses`.
        let is_own = |target: &DialTarget| match error {
            DialError::LocalPeerId { .. } => true,
            DialError::NoAddresses => !target.is_specific_peer,
            _ => false,
        };
        self.targets
            .retain(|target| target.dial != Some(connection) || !is_own(target));
        let backoff_max = self.backoff_max();
        let Some(target) = self
            .targets
            .iter_mut()
            .find(|target| target.dial == Some(connection))
        else {
            return;
        };
        target.dial = None;
        let is_already_dialling = matches!(error, DialError::DialPeerConditionFalse(_));
        if target.failures == FAILURES_BEFORE_WARNING
            && target.bootstrap
            && !is_already_dialling
            && gate::find_refusal(error).is_none()
        {
            let address = target
                .addresses
                .first()
                .map(ToString::to_string)
                .unwrap_or_default();
            tracing::warn!(
                "no node of this swarm at {address}: {}; retrying. Run `swarm status` on that node to see its addresses",
                describe_dial_error(error)
            );
        } else {
            tracing::debug!(addresses = ?target.addresses, failures = target.failures, "dial failed: {error}");
        }
        target.schedule_retry(backoff_max(target));
    }

    /// Records a new connection to `peer`, whichever side dialled.
    pub(super) fn on_connected(&mut self, peer: PeerId, connection: ConnectionId) {
        for target in &mut self.targets {
            if target.dial == Some(connection) {
                target.dial = None;
                target.peer = Some(peer);
            }
            target.connected |= target.peer == Some(peer);
        }
    }

    /// Resets the backoff of a peer that has proved to be in this swarm, so that it is redialled
    /// promptly after a disconnect.
    pub(super) fn on_identified(&mut self, peer: PeerId) {
        for target in self
            .targets
            .iter_mut()
            .filter(|target| target.peer == Some(peer))
        {
            target.failures = 0;
        }
    }

    /// Stops dialling a peer that is not in this swarm, unless it is a bootstrap target.
    pub(super) fn on_refused(&mut self, peer: PeerId) {
        self.targets
            .retain(|target| target.bootstrap || target.peer != Some(peer));
    }

    /// Schedules a redial after the last connection to `peer` has closed.
    pub(super) fn on_disconnected(&mut self, peer: PeerId) {
        let backoff_max = self.backoff_max();
        for target in self
            .targets
            .iter_mut()
            .filter(|target| target.peer == Some(peer))
        {
            target.connected = false;
            target.peer = target.peer.filter(|_| target.is_specific_peer);
            target.schedule_retry(backoff_max(target));
        }
    }

    fn add(&mut self, peer: Option<PeerId>, addresses: Vec<Multiaddr>, bootstrap: bool) {
        let known = self.targets.len();
        let same = |target: &&mut DialTarget| match peer {
            Some(_) => target.is_specific_peer && target.peer == peer,
            None => !target.is_specific_peer && target.addresses == addresses,
        };
        match self.targets.iter_mut().find(same) {
            Some(target) => {
                target.add_addresses(&addresses);
                target.bootstrap |= bootstrap;
            }
            None if known < TARGETS_MAX => self.targets.push(DialTarget {
                peer,
                is_specific_peer: peer.is_some(),
                addresses,
                bootstrap,
                failures: 0,
                next_dial_at: Instant::now(),
                dial: None,
                connected: false,
            }),
            None => tracing::debug!("dial target limit reached; ignoring a peer"),
        }
    }

    /// Returns a function that gives the current maximum backoff for a target.
    fn backoff_max(&self) -> impl Fn(&DialTarget) -> Duration + use<> {
        let is_starting = self.started.elapsed() < EAGER_PERIOD;
        let few = self.targets.len() <= EAGER_TARGETS_MAX;
        move |target| {
            if is_starting && (few || target.bootstrap) {
                EAGER_BACKOFF_MAX
            } else {
                BACKOFF_MAX
            }
        }
    }
}

/// Builds the options to dial a peer at these addresses, through ssh, and at those known to the Kademlia DHT.
///
/// Each dial uses a new port. If two nodes dialled each other from their listening ports at once,
/// the TCP simultaneous open would produce one connection without a listening side, which fails.
pub(super) fn dial_peer(peer: PeerId, addresses: &[Multiaddr], ssh_routes: &SshRoutes) -> DialOpts {
    let ssh = ssh_routes.contains(&peer).then(local_route);
    let addresses = ssh
        .into_iter()
        .chain(addresses.iter().map(without_peer))
        .collect();
    DialOpts::peer_id(peer)
        .addresses(addresses)
        .extend_addresses_through_behaviour()
        .allocate_new_port()
        .build()
}

/// Returns a short description of why a dial failed.
fn describe_dial_error(error: &DialError) -> String {
    let last: &(dyn std::error::Error + 'static) = match error {
        DialError::WrongPeerId { obtained, .. } => return format!("unexpected peer id {obtained}"),
        DialError::Transport(tried) => match tried.first() {
            Some((_, tried)) => tried,
            None => error,
        },
        other => other,
    };
    super::gate::error_chain(last)
        .last()
        .unwrap_or(last)
        .to_string()
}

/// Builds the options to dial an address, accepting any peer id there.
pub(super) fn dial_address(address: Multiaddr) -> DialOpts {
    DialOpts::unknown_peer_id()
        .address(address)
        .allocate_new_port()
        .build()
}

impl DialTarget {
    fn is_due(&self, now: Instant) -> bool {
        self.is_waiting() && self.next_dial_at <= now
    }

    fn is_waiting(&self) -> bool {
        !self.connected && self.dial.is_none()
    }

    fn dial(&mut self, ssh_routes: &SshRoutes) -> DialOpts {
        let opts = match self.peer {
            Some(peer) => dial_peer(peer, &self.addresses, ssh_routes),
            None => dial_address(
                self.addresses
                    .first()
                    .expect("every dial target has at least one address")
                    .clone(),
            ),
        };
        self.dial = Some(opts.connection_id());
        opts
    }

    /// Puts new addresses first, so that the oldest are dropped when the list is full.
    fn add_addresses(&mut self, addresses: &[Multiaddr]) {
        let mut merged: Vec<_> = addresses.to_vec();
        merged.extend(
            self.addresses
                .iter()
                .filter(|old| !addresses.contains(old))
                .cloned(),
        );
        merged.truncate(ADDRESSES_MAX);
        self.addresses = merged;
    }

    fn schedule_retry(&mut self, backoff_max: Duration) {
        let wait = BACKOFF_MIN
            .saturating_mul(1 << self.failures.min(10))
            .min(backoff_max);
        self.failures = self.failures.saturating_add(1);
        // Add jitter, so that two disconnected nodes do not redial each other in lockstep.
        self.next_dial_at = Instant::now() + wait.mul_f64(0.5 + fastrand::f64());
    }
}
