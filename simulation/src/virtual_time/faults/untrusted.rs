//! Admission to a closed swarm, and the untrusted machine that some runs include: an uninvited
//! node, a volunteer, or a stolen machine that is removed during the fault phase and keeps running.
//!
//! All machines except the first join with invitations from the first. The untrusted machine's core
//! is honest, but the machine also sends arbitrary messages (see `hostile`). If it is not admitted,
//! its messages still reach the other cores, as if the transport had failed to block them.
//!
//! Invariant: a connection starts with a handshake in which each end validates the other.

use std::time::Duration;

use swarm_protocol::admission::{
    Invitation, InvitationCode, InvitationSecret, NodeAdmissionState, Role, Roster,
};
use swarm_protocol::{Event, Message, Node, NodeId, NodeRecord, ProtocolCoreConfig};

use super::rosters::{foreign_member_writes, forge_roster};
use crate::virtual_time::history::SimObservation;
use crate::virtual_time::random;
use crate::virtual_time::scenario::SimScenario;
use crate::virtual_time::world::{SimEvent, SimWorld, node_record};

/// The machine that invites all others.
const INVITER: usize = 0;
/// Delay before a user removes the stolen machine from the swarm.
const REMOVAL_DELAY_MS: std::ops::RangeInclusive<u64> = 3000..=8000;
/// How often the user repeats the removal, since the node that received the request may have
/// crashed.
const REMOVAL_RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// How often the untrusted machine picks another node to target with forged entries in the
/// membership roster.
const FORGERY_INTERVAL: Duration = Duration::from_secs(5);
/// Time within which the untrusted machine's latest forged roster entry reaches all nodes.
const PROPAGATION_TIME_MAX: Duration = Duration::from_millis(100);
const FLOODS_ONE_IN: u64 = 16;

/// The untrusted machine's relationship to the swarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum UntrustedNodeKind {
    Uninvited,
    /// A member of a different swarm that also has an invitation to this one.
    ForeignMember,
    Volunteer,
    /// A machine that is trusted until a user removes it.
    Stolen {
        removed: bool,
    },
}

/// The untrusted machine in a closed swarm.
pub(crate) struct SimAttackerNode {
    pub(crate) node: usize,
    kind: UntrustedNodeKind,
    /// The admissions and removals that the untrusted machine currently forges, with a number that
    /// distinguishes them from its earlier forgeries.
    forgery: Option<(u64, Roster)>,
}

/// The initial kind of this seed's untrusted machine.
fn initial_kind(seed: u64) -> UntrustedNodeKind {
    // A volunteer is twice as likely as each other kind of untrusted machine, because only
    // volunteers take part in jobs.
    let kinds = [
        UntrustedNodeKind::Volunteer,
        UntrustedNodeKind::Volunteer,
        UntrustedNodeKind::Uninvited,
        UntrustedNodeKind::ForeignMember,
        UntrustedNodeKind::Stolen { removed: false },
    ];
    kinds[random::fork(seed, "outsider").usize(0..kinds.len())]
}

/// Whether disk loss faults must be disabled for this seed, because of its kind of untrusted
/// machine. Removing a stolen machine already loses one replica of its data. A member of another
/// swarm that loses its disk would turn into an ordinary new machine with a valid invitation.
pub(crate) fn forbids_disk_loss(seed: u64) -> bool {
    matches!(
        initial_kind(seed),
        UntrustedNodeKind::Stolen { .. } | UntrustedNodeKind::ForeignMember
    )
}

/// Whether this seed's untrusted machine is trusted until a user removes it.
pub(crate) fn is_stolen(seed: u64) -> bool {
    matches!(initial_kind(seed), UntrustedNodeKind::Stolen { .. })
}

impl SimAttackerNode {
    pub(crate) fn new(seed: u64, node: usize) -> Self {
        Self {
            node,
            kind: initial_kind(seed),
            forgery: None,
        }
    }

    /// Whether this is a stolen machine that has not been removed yet.
    pub(crate) fn is_still_trusted(&self) -> bool {
        self.kind == UntrustedNodeKind::Stolen { removed: false }
    }

    fn is_excluded(&self) -> bool {
        matches!(
            self.kind,
            UntrustedNodeKind::Uninvited
                | UntrustedNodeKind::ForeignMember
                | UntrustedNodeKind::Stolen { removed: true }
        )
    }
}

/// The invitations issued in a run. The stolen machine has its own, since its removal permanently
/// revokes that invitation.
#[derive(Clone, Copy)]
enum SimInvitationRecipient {
    Trusted,
    Volunteer,
    Stolen,
    Temporary,
}

impl SimInvitationRecipient {
    fn secret(self, scenario: &SimScenario) -> InvitationSecret {
        InvitationSecret::from_random(random::mix(scenario.seed ^ self as u64))
    }
}

/// The events that issue the invitations each time the inviter starts. Empty for other nodes and in
/// open swarms.
pub(crate) fn invitation_events(scenario: &SimScenario, node: usize) -> Vec<Event> {
    let invite = |(invitee, role): (SimInvitationRecipient, Role)| {
        let secret = invitee.secret(scenario).hash();
        let invitation = Invitation {
            secret,
            role,
            uses_left: u32::MAX,
            expires_unix_ms: u64::MAX,
            sponsor: None,
        };
        Event::Invite {
            token: 0,
            invitation,
            now_unix_ms: 0,
        }
    };
    let invites = scenario.mode.is_closed() && node == INVITER;
    let all = [
        (SimInvitationRecipient::Trusted, Role::Trusted),
        (SimInvitationRecipient::Volunteer, Role::Volunteer),
        (SimInvitationRecipient::Stolen, Role::Trusted),
    ];
    let temporary = (SimInvitationRecipient::Temporary, Role::Temporary);
    let all = all
        .into_iter()
        .chain(scenario.temporary_nodes.then_some(temporary));
    all.filter(|_| invites).map(invite).collect()
}

impl SimWorld {
    /// The invitation code with which a node is started, if any.
    pub(crate) fn invitation_code(&self, node: usize) -> Option<InvitationCode> {
        let invitee = match self
            .untrusted
            .as_ref()
            .filter(|it| it.node == node)
            .map(|it| it.kind)
        {
            Some(UntrustedNodeKind::Uninvited) => return None,
            Some(UntrustedNodeKind::Volunteer) => SimInvitationRecipient::Volunteer,
            Some(UntrustedNodeKind::Stolen { .. }) => SimInvitationRecipient::Stolen,
            None if self.is_temporary(node) => SimInvitationRecipient::Temporary,
            Some(UntrustedNodeKind::ForeignMember) | None => SimInvitationRecipient::Trusted,
        };
        let invited = self.scenario.mode.is_closed() && node != INVITER;
        invited
            .then(|| InvitationCode::new(self.machines[INVITER].id, invitee.secret(&self.scenario)))
    }

    /// Whether the machine is not allowed in the swarm.
    pub(crate) fn is_excluded(&self, node: usize) -> bool {
        self.untrusted
            .as_ref()
            .is_some_and(|it| it.node == node && it.is_excluded())
    }

    /// Whether a machine that sends forged messages is or was trusted.
    pub(crate) fn has_hostile_member(&self) -> bool {
        self.hostile.is_some() && (self.untrusted.is_none() || is_stolen(self.scenario.seed))
    }

    /// Whether a machine is running, permanent, and not about to leave.
    pub(crate) fn may_hold_replicas(&self, node: usize) -> bool {
        let process = self.machines[node].process.as_ref();
        let untrusted = self.untrusted.as_ref().filter(|it| it.node == node);
        process.is_some_and(|process| !process.draining)
            && !self.is_temporary(node)
            && untrusted.is_none_or(SimAttackerNode::is_still_trusted)
    }

    fn core(&self, node: usize) -> Option<&Node> {
        self.machines[node]
            .process
            .as_ref()
            .map(|process| &process.core)
    }

    // ---- Handshakes

    /// Performs the handshake of a new connection, and returns whether both ends admit each other.
    pub(crate) fn handshake(&mut self, from: usize, to: usize) -> bool {
        !(self.scenario.mode.is_closed() || self.scenario.upgrades)
            || (self.admits(to, from) && self.admits(from, to))
    }

    /// Lets a node validate a peer's handshake. A new peer is first added to the roster, and is
    /// only linked on its next dial.
    fn admits(&mut self, node: usize, peer: usize) -> bool {
        let id = self.machines[node].id;
        let peer_id = self.machines[peer].id;
        let handshake = self.core(peer).map(|core| core.admission().handshake(id));
        let now_unix_ms = self.machines[node].wall_clock_ms(self.now());
        let validate = |handshake| {
            Some(
                self.core(node)?
                    .admission()
                    .check_handshake(peer_id, handshake, now_unix_ms),
            )
        };
        let (Some(handshake), Some(verdict)) =
            (handshake.clone(), handshake.as_ref().and_then(validate))
        else {
            return false;
        };
        let appeals = verdict
            .as_ref()
            .is_err_and(|reason| reason.is_caused_by_removal());
        if appeals || verdict.as_ref().is_ok_and(|entry| entry.is_new) {
            self.counts.increment(if appeals {
                "appeal against a removal"
            } else {
                "peer added to the roster"
            });
            let appeal = if appeals {
                self.appeal_roster(peer, id)
            } else {
                None
            };
            let boot = self.machines[node].boot;
            self.deliver_event(
                node,
                boot,
                Event::HandshakeReceived {
                    token: 0,
                    peer: peer_id,
                    handshake,
                    appeal,
                    now_unix_ms,
                },
            );
            return false;
        }
        let Ok(entry) = verdict else {
            self.counts.increment("handshake rejected");
            return false;
        };
        if let Some(pass) = entry.pass {
            self.deliver_event(
                peer,
                self.machines[peer].boot,
                Event::Joined { from: id, pass },
            );
        }
        true
    }

    /// Returns the membership roster that `node` presents when `rejected_by` refuses its handshake
    /// because it was removed, in order to contest the removal. The untrusted machine presents a
    /// forged roster.
    fn appeal_roster(&mut self, node: usize, rejected_by: NodeId) -> Option<Roster> {
        self.forged_roster(node)
            .or_else(|| Some(self.core(node)?.admission().appeal(rejected_by)))
    }

    /// Closes a node's connections to peers that are no longer admitted, as the transport does.
    pub(crate) fn disconnect_unadmitted_peers(
        &mut self,
        node: usize,
        admission: &NodeAdmissionState,
    ) {
        let peers = self
            .network
            .open_links_of(node)
            .into_iter()
            .map(|(peer, _)| self.machines[peer].id);
        let unadmitted: Vec<_> = peers
            .filter(|peer| admission.role(*peer).is_none())
            .collect();
        unadmitted
            .into_iter()
            .for_each(|peer| self.disconnect(node, peer));
    }

    // ---- The stolen machine

    pub(crate) fn start_untrusted_node(&mut self) {
        let Some((node, kind)) = self.untrusted.as_ref().map(|it| (it.node, it.kind)) else {
            return;
        };
        let node = self.machines[node].id;
        match kind {
            UntrustedNodeKind::Uninvited | UntrustedNodeKind::ForeignMember => {
                self.observe(&SimObservation::SimAttackerNode { node, role: None })
            }
            UntrustedNodeKind::Volunteer => self.observe(&SimObservation::SimAttackerNode {
                node,
                role: Some(Role::Volunteer),
            }),
            UntrustedNodeKind::Stolen { .. } => {
                let wait = random::millis(
                    &mut random::fork(self.scenario.seed, "stolen"),
                    REMOVAL_DELAY_MS,
                );
                self.schedule_after(wait, SimEvent::RemoveStolen);
            }
        }
    }

    pub(crate) fn on_remove_stolen(&mut self) {
        if self.in_fault_phase {
            self.remove_stolen();
            self.schedule_after(REMOVAL_RETRY_INTERVAL, SimEvent::RemoveStolen);
        }
    }

    /// Has the inviter's user remove the stolen machine and all machines that it invited, and
    /// reinstate the machines that it removed.
    pub(crate) fn remove_stolen(&mut self) {
        let Some(node) = self
            .untrusted
            .as_ref()
            .filter(|it| matches!(it.kind, UntrustedNodeKind::Stolen { .. }))
            .map(|it| it.node)
        else {
            return;
        };
        let stolen = self.machines[node].id;
        let Some(roster) = self
            .core(INVITER)
            .map(|core| core.admission().roster().clone())
        else {
            return;
        };
        if roster.get(stolen).is_none() {
            return; // the stolen machine has not joined yet
        }
        self.untrusted = Some(SimAttackerNode {
            node,
            kind: UntrustedNodeKind::Stolen { removed: true },
            forgery: None,
        });
        self.trace_node(INVITER, format_args!("gets a request to remove {stolen:?}"));
        self.observe(&SimObservation::Removed { node: stolen });
        self.counts.increment("removal");
        let remove = Event::Remove {
            token: 0,
            node: stolen,
            with_invited: true,
        };
        let wrongly_removed = self
            .index_by_id
            .keys()
            .copied()
            .filter(|node| *node != stolen && roster.is_removed(*node));
        let reinstate = wrongly_removed.map(|node| Event::UndoRemoval { token: 0, node });
        // Removing a machine revokes all outstanding invitations, so the inviter issues them again.
        let reissued = invitation_events(&self.scenario, INVITER);
        for event in [remove]
            .into_iter()
            .chain(reinstate)
            .chain(reissued)
            .collect::<Vec<_>>()
        {
            self.deliver_event(INVITER, self.machines[INVITER].boot, event);
        }
    }

    // ---- Forged statements

    /// Returns the untrusted machine's forged roster statements, whose victim changes periodically.
    /// Few runs flood the roster, because signing so many statements is slow.
    pub(crate) fn forged_roster(&mut self, node: usize) -> Option<Roster> {
        let untrusted = self
            .untrusted
            .as_ref()
            .filter(|it| it.node == node && !it.is_still_trusted())?;
        let number = self.now().as_micros() / FORGERY_INTERVAL.as_micros() as u64;
        if untrusted
            .forgery
            .as_ref()
            .is_none_or(|(last, _)| *last != number)
        {
            let victim = self.machines[number as usize % self.machines.len()].id;
            let floods = self.scenario.seed.is_multiple_of(FLOODS_ONE_IN);
            let forgery = forge_roster(
                self.core(node)?.admission(),
                &self.machines[node].key,
                victim,
                number,
                floods,
            );
            self.untrusted.as_mut()?.forgery = Some((number, forgery));
        }
        self.untrusted
            .as_ref()?
            .forgery
            .as_ref()
            .map(|(_, forgery)| forgery.clone())
    }

    /// Preloads another swarm's roster onto the untrusted machine's disk, if it is a member of that
    /// swarm.
    pub(crate) fn preload_foreign_roster(&mut self) {
        let is_foreign = |it: &&SimAttackerNode| it.kind == UntrustedNodeKind::ForeignMember;
        let Some(node) = self.untrusted.as_ref().filter(is_foreign).map(|it| it.node) else {
            return;
        };
        let writes = foreign_member_writes(&self.machines[node], |key, code| ProtocolCoreConfig {
            record: NodeRecord {
                node: NodeId::from_bytes(key.verifying_key().to_bytes()),
                ..node_record(&self.machines[node], node)
            },
            key: key.clone(),
            seed: key.to_bytes()[0].into(),
            joins: code.is_some(),
            open: false,
            code,
            offers_commands_as_volunteer: false,
            facts_bytes_max: usize::MAX,
            jobs_bytes_max: usize::MAX,
            repair_delay: self.repair_delay,
            bug: None,
        });
        let disk = &mut self.machines[node].disk;
        disk.write(&writes);
        disk.sync()
            .expect("the disk is not full at the start of a run");
    }

    /// Delivers a message without a link, bypassing the transport's admission check.
    pub(crate) fn deliver_without_link(&mut self, from: usize, to: NodeId, message: Message) {
        let from = self.machines[from].id;
        let to = self.index_by_id[&to];
        self.deliver_event(
            to,
            self.machines[to].boot,
            Event::Received { from, message },
        );
    }

    // ---- Checks after convergence

    /// The protocol cores of all running nodes except the untrusted one.
    fn trusted_cores(&self) -> impl Iterator<Item = (usize, &Node)> {
        let untrusted = self.untrusted.as_ref().map(|it| it.node);
        let trusted = (0..self.machines.len()).filter(move |node| Some(*node) != untrusted);
        trusted.filter_map(|node| Some((node, self.core(node)?)))
    }

    fn rosters(&self) -> Vec<(NodeId, Roster)> {
        self.trusted_cores()
            .map(|(node, core)| (self.machines[node].id, core.admission().roster().clone()))
            .collect()
    }

    /// Checks the rosters of the trusted nodes of a closed swarm.
    pub(crate) fn observe_roster(&mut self) {
        if !self.scenario.mode.is_closed() {
            return;
        }
        let mut rosters = self.rosters();
        if rosters.windows(2).any(|pair| pair[0].1 != pair[1].1) {
            self.run_for(PROPAGATION_TIME_MAX); // a recent forged statement may still be propagating
            rosters = self.rosters();
        }
        let listed = rosters
            .iter()
            .flat_map(|(_, roster)| roster.nodes())
            .filter(|(_, it)| it.role.is_some());
        let uninvited: Vec<_> = listed
            .map(|(node, _)| node)
            .filter(|node| !self.index_by_id.contains_key(node))
            .collect();
        let statements_max = rosters
            .iter()
            .map(|(_, roster)| roster.len())
            .max()
            .unwrap_or(0);
        self.observe(&SimObservation::Rosters(&rosters));
        self.observe(&SimObservation::RosterSummary {
            uninvited: &uninvited,
            statements_max,
        });
        self.observe_excluded_node();
    }

    /// Checks whether trusted nodes still have links, leases or shards involving an excluded
    /// machine.
    fn observe_excluded_node(&mut self) {
        let Some(untrusted) = self
            .untrusted
            .as_ref()
            .filter(|it| it.is_excluded())
            .map(|it| it.node)
        else {
            return;
        };
        let excluded = self.machines[untrusted].id;
        let shards: Vec<_> = self
            .clients
            .acknowledged
            .iter()
            .flat_map(|job| self.shards_of(*job))
            .collect();
        let mut nodes = Vec::new();
        for (node, core) in self.trusted_cores() {
            let is_replica = shards
                .iter()
                .any(|shard| core.shard_replicas(*shard).contains(&excluded));
            let is_member = core
                .members()
                .iter()
                .any(|member| member.record.node == excluded);
            let references = [
                ("a link", self.network.open_link(node, untrusted).is_some()),
                ("a lease", core.leases_to(excluded)),
                ("a shard", is_replica),
                ("an entry in its member list", is_member),
            ];
            let id = self.machines[node].id;
            nodes.extend(
                references
                    .into_iter()
                    .filter(|(_, has)| *has)
                    .map(|(what, _)| (id, what)),
            );
        }
        self.observe(&SimObservation::ExcludedNodeReferences {
            excluded,
            nodes: &nodes,
        });
    }
}
