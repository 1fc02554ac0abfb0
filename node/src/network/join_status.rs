//! Tracks whether this node has been admitted to a swarm, and decides when a refusal is fatal and
//! must be reported to the user.
//!
//! Invariants:
//! - A node that has reached its swarm, or may still reach it at another address, keeps running
//!   despite a refusal.
//! - Only a trusted peer can stop a node that is in a swarm with other nodes.
//!
//! See also: `gate` handles handshakes and refusals; the CLI's `start` prints the error.

use swarm_protocol::NodeId;
use swarm_protocol::admission::{NodeAdmissionError, NodeAdmissionState, Role};
use tokio::sync::watch;

/// A peer's refusal to admit this node to its swarm.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinRefusal {
    /// The address of the refusing peer.
    pub address: String,
    /// The reason that the peer gave for the refusal.
    pub reason: NodeAdmissionError,
}

/// How far a peer that refuses this node is trusted. This matters because any peer can claim any
/// reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum JoinRefusalCredibility {
    /// The node that invited this one, or any node if the swarm is open.
    Trusted,
    /// Another trusted node of this closed swarm.
    Member,
    /// An unknown node at a bootstrap address given by the user.
    Bootstrap,
    /// A volunteer, a removed node, or any other unknown node.
    Untrusted,
}

impl JoinRefusalCredibility {
    /// Classifies an authenticated peer. `is_bootstrap` says whether the user gave its address.
    pub(super) fn classify(
        peer: NodeId,
        admission: &NodeAdmissionState,
        is_bootstrap: bool,
    ) -> Self {
        match admission.role(peer) {
            Some(Role::Trusted)
                if admission.roster().is_closed() && !admission.is_inviter(peer) =>
            {
                Self::Member
            }
            Some(Role::Trusted) => Self::Trusted,
            None if !is_bootstrap || admission.roster().get(peer).is_some() => Self::Untrusted,
            // It has no role in this swarm, but the user has asked to join it.
            None if admission.has_code_from(peer) => Self::Trusted,
            None => Self::Bootstrap,
            Some(_) => Self::Untrusted,
        }
    }
}

/// Tracks this node's progress in joining a swarm, and any refusals.
pub(super) struct SwarmJoinTracker {
    /// Set when a peer has refused this node permanently.
    fatal_refusal: watch::Sender<Option<JoinRefusal>>,
    /// Whether the swarm may still be reachable elsewhere after one address has refused this node:
    /// it knows peers from an earlier run, or has several bootstrap addresses of which only one is
    /// its inviter's.
    has_other_addresses: bool,
    /// Whether this node has connected to a member of its swarm.
    has_joined: bool,
    last_logged: Option<JoinRefusal>,
    /// Whether a member has said that this node was removed, and none has accepted it since.
    is_removed: watch::Sender<bool>,
}

impl SwarmJoinTracker {
    pub(super) fn new(has_other_addresses: bool) -> (Self, watch::Receiver<Option<JoinRefusal>>) {
        let (fatal_refusal, refusals) = watch::channel(None);
        (
            Self {
                fatal_refusal,
                has_other_addresses,
                has_joined: false,
                last_logged: None,
                is_removed: watch::Sender::new(false),
            },
            refusals,
        )
    }

    /// Records that this node has connected to a peer of the same swarm.
    pub(super) fn on_joined(&mut self) {
        self.has_joined = true;
        self.is_removed.send_replace(false);
    }

    pub(super) fn watch_removal(&self) -> watch::Receiver<bool> {
        self.is_removed.subscribe()
    }

    /// Handles a peer's refusal to admit this node. `is_bootstrap` says whether the user gave the
    /// peer's address, and `is_alone` that this node is not yet in a swarm with others.
    pub(super) fn on_refused(
        &mut self,
        refusal: JoinRefusal,
        trust: JoinRefusalCredibility,
        is_bootstrap: bool,
        is_alone: bool,
    ) {
        let is_credible = match trust {
            JoinRefusalCredibility::Trusted => true,
            // Do not believe a member that claims to be in another swarm. A reinstalled machine
            // claims that until it has received the proof of its admission, although this node's
            // roster may already list it.
            JoinRefusalCredibility::Member => refusal.reason != NodeAdmissionError::OtherSwarm,
            // Believe an unknown bootstrap node only if this node is new and has no other address
            // to try: it has no other source of information, and its user is waiting to learn why
            // joining failed.
            JoinRefusalCredibility::Bootstrap => is_alone && !self.has_other_addresses,
            JoinRefusalCredibility::Untrusted => false,
        };
        let is_final = match refusal.reason {
            // Being in different swarms is fatal only if the user gave this peer's address, because
            // the user then meant to join the peer's swarm.
            NodeAdmissionError::OtherSwarm => is_bootstrap,
            NodeAdmissionError::Removed => !self.has_joined,
            NodeAdmissionError::Uninvited | NodeAdmissionError::PeerIsOpen => {
                is_alone && is_bootstrap && !self.has_other_addresses && !self.has_joined
            }
            _ => is_alone && !self.has_joined,
        };
        let is_removal = is_credible && refusal.reason == NodeAdmissionError::Removed;
        if is_removal {
            self.is_removed.send_replace(true);
        }
        if is_credible && is_final {
            self.fatal_refusal.send_replace(Some(refusal));
        } else if (is_bootstrap || is_removal) && self.last_logged.as_ref() != Some(&refusal) {
            tracing::warn!(
                "the node at {} refused to admit this node: {}",
                refusal.address,
                refusal.reason
            );
            self.last_logged = Some(refusal);
        }
    }
}

#[cfg(test)]
mod tests {
    use swarm_protocol::admission::SignedRosterChange;

    use super::*;
    use crate::network::NodeIdentity;

    /// Returns whether this refusal from a trusted peer is fatal.
    fn is_fatal(
        reason: NodeAdmissionError,
        is_bootstrap: bool,
        is_alone: bool,
        prepare: impl FnOnce(&mut SwarmJoinTracker),
    ) -> bool {
        let (mut status, refusals) = SwarmJoinTracker::new(false);
        prepare(&mut status);
        status.on_refused(
            JoinRefusal {
                address: String::new(),
                reason,
            },
            JoinRefusalCredibility::Trusted,
            is_bootstrap,
            is_alone,
        );
        refusals.borrow().is_some()
    }

    /// Returns whether a peer with this level of trust, at a bootstrap address, has any refusal
    /// reason that is fatal for this node.
    fn can_be_stopped(trust: JoinRefusalCredibility, is_alone: bool) -> bool {
        let (mut status, refusals) = SwarmJoinTracker::new(false);
        for reason in [
            NodeAdmissionError::Removed,
            NodeAdmissionError::OtherSwarm,
            NodeAdmissionError::Uninvited,
            NodeAdmissionError::InvitationUsedUp,
        ] {
            status.on_refused(
                JoinRefusal {
                    address: String::new(),
                    reason,
                },
                trust,
                true,
                is_alone,
            );
        }
        refusals.borrow().is_some()
    }

    #[test]
    fn refusal_by_untrusted_peer_never_stops_a_member() {
        let [me, trusted, volunteer, removed] =
            [1, 2, 3, 4].map(|seed| NodeIdentity::from_secret([seed; 32]));
        let mut admission = NodeAdmissionState::new(me.signing_key().clone(), None);
        admission.issue_statement(trusted.node(), SignedRosterChange::admits(Role::Trusted));
        admission.issue_statement(
            volunteer.node(),
            SignedRosterChange::admits(Role::Volunteer),
        );
        admission.issue_statement(
            removed.node(),
            SignedRosterChange {
                removes: true,
                ..SignedRosterChange::admits(Role::Trusted)
            },
        );
        for is_alone in [false, true] {
            let stops = |peer: &NodeIdentity| {
                can_be_stopped(
                    JoinRefusalCredibility::classify(peer.node(), &admission, true),
                    is_alone,
                )
            };
            assert_eq!(
                [&trusted, &volunteer, &removed].map(stops),
                [true, false, false]
            );
        }
        assert!(!can_be_stopped(JoinRefusalCredibility::Bootstrap, false));
        assert!(
            can_be_stopped(JoinRefusalCredibility::Bootstrap, true),
            "a new node is told why it cannot join"
        );
    }

    #[test]
    fn other_swarm_refusal_from_a_member_is_not_fatal() {
        let stops = |reason| {
            let (mut status, refusals) = SwarmJoinTracker::new(false);
            status.on_refused(
                JoinRefusal {
                    address: String::new(),
                    reason,
                },
                JoinRefusalCredibility::Member,
                true,
                false,
            );
            refusals.borrow().is_some()
        };
        assert_eq!(
            [NodeAdmissionError::OtherSwarm, NodeAdmissionError::Removed].map(stops),
            [false, true]
        );
    }

    #[test]
    fn refusal_is_fatal_only_for_a_node_that_has_not_joined() {
        assert!(is_fatal(NodeAdmissionError::Uninvited, true, true, |_| {}));
        assert!(
            !is_fatal(NodeAdmissionError::Uninvited, false, true, |_| {}),
            "a refusal by a peer found by mDNS is not fatal"
        );
        assert!(
            !is_fatal(NodeAdmissionError::Uninvited, true, false, |_| {}),
            "a refusal is not fatal for a node that is already in a swarm"
        );
        assert!(!is_fatal(
            NodeAdmissionError::Uninvited,
            true,
            true,
            |status| { status.has_other_addresses = true }
        ));
        assert!(is_fatal(
            NodeAdmissionError::InvitationUsedUp,
            false,
            true,
            |_| {}
        ));
        assert!(
            is_fatal(
                NodeAdmissionError::OtherSwarm,
                true,
                false,
                SwarmJoinTracker::on_joined
            ),
            "the user asked to join the other swarm"
        );
        assert!(is_fatal(NodeAdmissionError::Removed, false, false, |_| {}));
        assert!(!is_fatal(
            NodeAdmissionError::Removed,
            false,
            false,
            SwarmJoinTracker::on_joined
        ));
    }
}
