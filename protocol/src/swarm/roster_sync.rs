//! Applies roster changes from users and joining nodes, and propagates them to every node.
//!
//! Invariants:
//! - A change is synced to disk before it is sent.
//! - A peer's roster is merged only if that peer is trusted or is appealing its removal. Only
//!   statements signed by a node of the swarm count.
//! - A node whose protocol version is older than the local jobs require is excluded until it is
//!   upgraded.
//! - Nodes that are no longer admitted are not members, have no links, and are not dialled.
//!
//! Nodes forward new statements to their neighbours, and detect missed ones by comparing digests.
//!
//! See also: `admission` defines the roster and validates handshakes.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::context::{ANTI_ENTROPY_INTERVAL, NodeContext};
use crate::admission::{
    HandshakeMessage, Invitation, Role, Roster, RosterChangeError, RosterEntry,
};
use crate::planted::PlantedBug;
use crate::{
    COMMAND_LABEL_PREFIX, ClientNotification, Hash, MemberLivenessState, Message, NodeId,
    NodeRecord, RosterPropagationStatus, Time, UserRequestRejection,
};

/// How long the reply to a user's roster change, such as a node's removal, waits for connected
/// peers to confirm that they have the change.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of roster statements per message, about 300 KiB.
const STATEMENTS_PER_MESSAGE: usize = 1024;
/// How long after a temporary node has left its admission expires. A restart is faster.
const EXPIRY_AFTER_LEAVING: Duration = Duration::from_secs(30);
/// The same for a temporary node that is down, and so may only be cut off.
const EXPIRY_AFTER_FAILURE: Duration = Duration::from_secs(300);
/// The protocol version that introduced temporary nodes. Older nodes cannot read a roster with one.
const TEMPORARY_NODES_VERSION: u16 = 2;

/// Tracks the propagation of the roster to peers.
#[derive(Debug)]
pub(crate) struct RosterSyncState {
    /// Connected peers whose roster digest matched this node's when they were last compared.
    in_sync_peers: BTreeSet<NodeId>,
    next_round: Time,
    /// Users' roster changes that await confirmation by peers: the token that identifies each
    /// request, and the deadline for replying to it.
    pending_changes: Vec<(u64, Time)>,
    /// Since when the temporary nodes that this node has admitted are absent.
    absent_since: BTreeMap<NodeId, Time>,
}

impl RosterSyncState {
    pub(super) const fn new(now: Time) -> Self {
        Self {
            in_sync_peers: BTreeSet::new(),
            next_round: now,
            pending_changes: Vec::new(),
            absent_since: BTreeMap::new(),
        }
    }
}

impl NodeContext {
    /// Whether a node may be in the swarm.
    pub(crate) fn is_admitted(&self, node: NodeId) -> bool {
        self.admission.is_admitted(node)
    }

    /// Whether a node is trusted according to the signed roster.
    pub(crate) fn is_trusted(&self, node: NodeId) -> bool {
        self.admission.role(node).is_some_and(Role::is_trusted)
    }

    /// Whether a node is trusted and not temporary, so that it may store data for the swarm.
    pub(crate) fn is_permanent(&self, node: NodeId) -> bool {
        match self.admission.role(node) {
            Some(Role::Temporary) => self.has_bug(PlantedBug::CountsTemporaryNodes),
            role => role.is_some_and(Role::is_permanent),
        }
    }

    /// Whether this node has founded a closed swarm in which all others are volunteers or temporary.
    pub(crate) fn is_only_permanent_node(&self) -> bool {
        let (me, roster) = (self.me(), self.admission.roster());
        let cannot_store = |(node, entry): (NodeId, &RosterEntry)| {
            node == me || (entry.role.is_some() && !self.is_permanent(node))
        };
        // A roster without statements may be that of a node that has lost its records.
        roster.is_closed()
            && !roster.is_empty()
            && roster.get(me).is_some_and(|it| it.invited_by == me)
            && roster.nodes().all(cannot_store)
    }

    /// Whether this node refuses to run native commands because it joined as a volunteer and is not
    /// configured to offer them in that role. Decided at run time, because a node learns its role
    /// only when it joins.
    pub(crate) fn withholds_commands(&self) -> bool {
        !self.offers_commands_as_volunteer && self.admission.is_volunteering()
    }

    // ---- protocol versions

    /// Whether this node supports jobs that require this protocol version.
    pub(crate) fn supports_version(&self, version: u16) -> bool {
        version <= self.membership.me.protocol_version || self.has_bug(PlantedBug::IgnoresVersions)
    }

    /// Rejects the submission of a job that needs protocol `version` if a live trusted node is too
    /// old for it. Outdated volunteers are excluded from the swarm instead, since a single one
    /// could otherwise block every submission.
    pub(crate) fn check_swarm_supports(&self, version: u16) -> Result<(), UserRequestRejection> {
        let is_old = |it: &&NodeRecord| {
            it.protocol_version < version && !self.has_bug(PlantedBug::IgnoresVersions)
        };
        let Some(old) = self
            .live_records()
            .filter(|it| self.is_trusted(it.node))
            .find(is_old)
        else {
            return Ok(());
        };
        Err(UserRequestRejection::Outdated {
            name: old.name.to_string(),
            version: old.version.clone(),
        })
    }

    /// Sets the minimum protocol version that the jobs on this node need, and stops admitting
    /// members with an older version.
    pub(crate) fn require_version(&mut self, needs: u16) {
        if needs != self.admission.required_version() && !self.has_bug(PlantedBug::IgnoresVersions)
        {
            let members = self.membership.members.values();
            let outdated: Vec<_> = members
                .filter(|it| it.record.protocol_version < needs)
                .map(|it| it.record.node)
                .collect();
            self.admission.require_version(needs, outdated);
        }
    }

    // ---- joining nodes

    /// Decides whether to admit a joining node, whose handshake presents an invitation or an
    /// admission pass (its inviter's signed statement that it was admitted).
    pub(crate) fn on_handshake(
        &mut self,
        token: u64,
        peer: NodeId,
        handshake: &HandshakeMessage,
        now_unix_ms: u64,
    ) {
        let result = self.admission.admit(peer, handshake, now_unix_ms);
        self.effects
            .notify
            .push(ClientNotification::HandshakeChecked { token, result });
    }

    // ---- users

    pub(crate) fn on_invite(&mut self, token: u64, invitation: Invitation, now_unix_ms: u64) {
        if invitation.role == Role::Temporary
            && let Err(rejection) = self.check_swarm_supports(TEMPORARY_NODES_VERSION)
        {
            let result = Err(rejection);
            return self
                .effects
                .notify
                .push(ClientNotification::Done { token, result });
        }
        let me = self.me();
        let name = self.membership.me.name.to_string();
        if self
            .admission
            .roster()
            .get(me)
            .is_some_and(|it| it.invited_by == me)
        {
            // The founding node has no inviter, so it adds its own name to the roster.
            self.admission.add_founder(me, &name);
        }
        let result = self
            .admission
            .invite(invitation, now_unix_ms)
            .map_err(UserRequestRejection::Invalid);
        self.effects
            .notify
            .push(ClientNotification::Done { token, result });
    }

    pub(crate) fn on_remove(&mut self, token: u64, node: NodeId, with_invited: bool) {
        if !self.has_bug(PlantedBug::IgnoresRemovals) {
            self.admission.remove(node, with_invited);
            if node != self.me()
                && self
                    .admission
                    .roster()
                    .get(node)
                    .is_some_and(|it| it.role.is_some())
            {
                return self.reject_change(token, RosterChangeError::NotRemoved);
            }
        }
        self.await_propagation(token);
    }

    pub(crate) fn on_readmit(&mut self, token: u64, node: NodeId) {
        match self.admission.undo_removal(node) {
            Ok(()) => self.await_propagation(token),
            Err(error) => self.reject_change(token, error),
        }
    }

    pub(crate) fn on_revoke_invitations(&mut self, token: u64) {
        self.admission.revoke_invitations();
        self.effects.notify.push(ClientNotification::Done {
            token,
            result: Ok(()),
        });
    }

    fn reject_change(&mut self, token: u64, error: RosterChangeError) {
        self.effects.notify.push(ClientNotification::Done {
            token,
            result: Err(error.into()),
        });
    }

    /// Adds every known member to the roster, including offline ones, and closes the swarm to
    /// uninvited nodes.
    pub(crate) fn on_close(&mut self, token: u64) {
        let members = self
            .members()
            .into_iter()
            .map(|member| (member.record.node, member.record.name.to_string()));
        let away = self
            .expected_peers
            .iter()
            .map(|node| (*node, String::new()));
        let known: Vec<_> = members.chain(away).collect();
        if !self.admission.roster().is_closed() {
            self.admission.close();
            known
                .iter()
                .for_each(|(node, name)| self.admission.add_founder(*node, name));
        }
        self.await_propagation(token);
    }

    fn await_propagation(&mut self, token: u64) {
        self.roster_sync
            .pending_changes
            .push((token, self.now + PROPAGATION_TIMEOUT));
    }

    /// Replies to users whose roster change has reached all reachable nodes or timed out. Called at
    /// the end of every event.
    pub(crate) fn advance_roster_changes(&mut self) {
        if self.roster_sync.pending_changes.is_empty() {
            return;
        }
        let listed = self
            .admission
            .roster()
            .nodes()
            .filter(|(_, it)| it.role.is_some())
            .map(|(node, _)| node);
        let has_received = |node: &NodeId| {
            // In a sparse swarm, a change reaches unlinked trusted nodes through their trusted
            // neighbours.
            let is_relayed = self.membership.sparse
                && !self.membership.links.contains(*node)
                && self.is_trusted(*node);
            let is_delivered = is_relayed && self.membership.is_alive(*node);
            *node == self.me() || self.roster_sync.in_sync_peers.contains(node) || is_delivered
        };
        let (known_by, unknown_to): (Vec<_>, Vec<_>) = listed.partition(has_received);
        let awaits = unknown_to.iter().any(|node| self.is_responsive(*node));
        let now = self.now;
        for (token, _) in self
            .roster_sync
            .pending_changes
            .extract_if(.., |(_, deadline)| !awaits || now >= *deadline)
        {
            let propagation = RosterPropagationStatus {
                known_by: known_by.clone(),
                unknown_to: unknown_to.clone(),
            };
            self.effects
                .notify
                .push(ClientNotification::RosterPropagated { token, propagation });
        }
    }

    // ---- changes

    /// Applies a new or changed roster: propagates the new statements and removes nodes that are no
    /// longer admitted.
    pub(crate) fn apply_roster(&mut self) {
        self.send_roster_updates();
        let listed = self.admission.roster().nodes();
        let is_no_replica = |(node, entry): &(NodeId, &RosterEntry)| match entry.role {
            Some(Role::Volunteer) => !self.has_bug(PlantedBug::TrustsEveryRole),
            Some(Role::Temporary) => !self.is_permanent(*node),
            Some(Role::Trusted) | None => false,
        };
        let mut non_replicas: BTreeSet<_> = listed.filter(is_no_replica).map(|it| it.0).collect();
        // The roster does not list a node that has just joined, or whose admission has expired.
        let me = self.me();
        non_replicas.extend((self.is_trusted(me) && !self.is_permanent(me)).then_some(me));
        self.membership.set_non_replicas(non_replicas);
        let unadmitted = self
            .membership
            .members
            .keys()
            .copied()
            .filter(|node| !self.is_admitted(*node));
        for node in unadmitted.collect::<Vec<_>>() {
            self.membership.expel(node, self.now);
        }
        let is_command = |label: &String| label.starts_with(COMMAND_LABEL_PREFIX);
        if self.withholds_commands() && self.record().labels.keys().any(is_command) {
            self.update_own_record(|me| me.labels.retain(|label, _| !is_command(label)));
        }
        let admission = &self.admission;
        self.membership
            .candidates
            .retain(|node, _| admission.is_admitted(*node));
        self.membership
            .links
            .dials
            .retain(|node, _| admission.is_admitted(*node));
        self.effects
            .notify
            .push(ClientNotification::Admission(Arc::new(
                self.admission.clone(),
            )));
    }

    /// Lets the admissions of temporary nodes expire that have been absent for long enough. Called
    /// every heartbeat.
    pub(super) fn expire_temporary_nodes(&mut self) {
        let previous = core::mem::take(&mut self.roster_sync.absent_since);
        let mut expired = BTreeSet::new();
        for node in self.admission.own_temporary_nodes() {
            let delay = match self.membership.members.get(&node).map(|it| it.state) {
                Some(MemberLivenessState::Left) => EXPIRY_AFTER_LEAVING,
                Some(MemberLivenessState::Down) | None => EXPIRY_AFTER_FAILURE,
                Some(_) => continue,
            };
            let since = previous.get(&node).copied().unwrap_or(self.now);
            if self.now.since(since) >= delay {
                expired.insert(node);
            } else {
                self.roster_sync.absent_since.insert(node, since);
            }
        }
        if !expired.is_empty() {
            self.admission.expire_admissions(&expired);
        }
    }

    fn send_roster_updates(&mut self) {
        let Some(updates) = self
            .admission
            .take_unsent()
            .filter(|_| !self.has_bug(PlantedBug::SkipsRosterSync))
        else {
            return;
        };
        self.roster_sync.in_sync_peers.clear();
        let digest = self.admission.roster().digest();
        for peer in self.linked_neighbours() {
            self.send_roster(peer, &updates);
            self.send(
                peer,
                Message::RosterDigest {
                    digest,
                    compare: false,
                },
            );
        }
    }

    fn send_roster(&mut self, to: NodeId, roster: &Roster) {
        for part in roster.split(STATEMENTS_PER_MESSAGE) {
            self.send(to, Message::Roster(part));
        }
    }

    // ---- other nodes

    /// Forgets that `peer` had the same roster as this node, so that their digests are compared
    /// again.
    pub(crate) fn reset_roster_confirmation(&mut self, peer: NodeId) {
        self.roster_sync.in_sync_peers.remove(&peer);
    }

    pub(crate) fn on_roster_digest(&mut self, from: NodeId, theirs: Hash, compare: bool) {
        let digest = self.admission.roster().digest();
        if digest == theirs {
            self.roster_sync.in_sync_peers.insert(from);
        } else {
            self.roster_sync.in_sync_peers.remove(&from);
        }
        if compare && digest != theirs {
            let roster = self.admission.roster().clone();
            self.send_roster(from, &roster);
        }
        if compare {
            self.send(
                from,
                Message::RosterDigest {
                    digest,
                    compare: false,
                },
            );
        }
    }

    /// Compares roster digests with neighbours that are not known to be in sync. Called every
    /// heartbeat.
    pub(crate) fn compare_rosters(&mut self) {
        if self.now < self.roster_sync.next_round {
            return;
        }
        self.roster_sync.next_round = self.jittered_deadline(ANTI_ENTROPY_INTERVAL);
        let mut others = self.linked_neighbours();
        others.retain(|peer| !self.roster_sync.in_sync_peers.contains(peer));
        others
            .into_iter()
            .for_each(|peer| self.compare_roster_with(peer));
    }

    pub(crate) fn compare_roster_with(&mut self, peer: NodeId) {
        if !self.has_bug(PlantedBug::SkipsRosterSync) {
            let digest = self.admission.roster().digest();
            self.send(
                peer,
                Message::RosterDigest {
                    digest,
                    compare: true,
                },
            );
        }
    }
}
