//! Admission control: which nodes may join the swarm, and with which role.
//!
//! Invariants:
//! - In a closed swarm, a node has a role only if the roster lists it. The exceptions are the node
//!   that admitted the local one, and the issuer of its invitation while it is in no swarm with others.
//! - A node signs its statements about others, and they are effective only while the signer has a
//!   role.
//! - Rosters of different swarms are never merged.
//! - No signature covers the founder's identity, so a node in a closed swarm accepts it only from
//!   its own inviter or, after losing its records, from a trusted node that it admitted.
//! - A node whose protocol version is older than the swarm's jobs require has no role until it is
//!   upgraded.
//! - Invitations expire by the clock of the issuing node, which is the only node that stores them.
//!   The admission of a temporary node expires when its signer says so.
//!
//! # Usage
//!
//! [`ClientNotification::Admission`](crate::ClientNotification::Admission) publishes
//! the node's [`NodeAdmissionState`] at startup and after every change. The transport runs the
//! handshake against the latest copy:
//!
//! 1. Both sides of a new connection send [`NodeAdmissionState::handshake`], encoded by
//!    [`codec`].
//! 2. Each side checks the other's with [`NodeAdmissionState::check_handshake`].
//! 3. On `Err`, reply [`HandshakeReply::Refused`] and close. If
//!    [`NodeAdmissionError::is_caused_by_removal`], the refused node sends an
//!    [`NodeAdmissionState::appeal`]; pass it to the core, which checks again.
//! 4. On `Ok` with `is_new` set, pass the handshake to the core as
//!    [`Event::HandshakeReceived`](crate::Event::HandshakeReceived) and wait for
//!    [`ClientNotification::HandshakeChecked`](crate::ClientNotification::HandshakeChecked). It arrives
//!    once the roster is durable, and may still refuse the peer if the invitation was just used up.
//! 5. On success, reply [`HandshakeReply::Accepted`] with the peer's pass, if any.
//! 6. A node that receives a pass gives it to the core as [`Event::Joined`](crate::Event::Joined)
//!    before opening the link.
//!
//! After each notification, the caller disconnects peers for which [`NodeAdmissionState::role`] is
//! `None`: they were removed.
//!
//! User commands are events too: [`Event::Invite`](crate::Event::Invite) (the caller generates the
//! secret and displays [`InvitationCode::new`]), [`Event::Remove`](crate::Event::Remove),
//! [`Event::UndoRemoval`](crate::Event::UndoRemoval) and [`Event::Close`](crate::Event::Close).
//!
//! A new data directory is closed, unless [`ProtocolCoreConfig::open`](crate::ProtocolCoreConfig)
//! is set. The lack of an invitation does not imply that: a node that waits for its first peer
//! would admit anyone, and bring them into that peer's swarm. Once there is a statement, the
//! setting changes nothing.
//! [`ProtocolCoreConfig::code`](crate::ProtocolCoreConfig) is the invitation with which the node is
//! started, at every start. Everything is stored in [`Table::Roster`].
//!
//! See also: `swarm::roster_sync` replicates the roster; `node::authorization` defines what each
//! role may send.

mod code;
mod handshake;
mod invitations;
mod privileges;
mod roster;
mod statement;
mod temporary;

use std::collections::BTreeSet;

use ed25519_dalek::SigningKey;
use serde::de::DeserializeOwned;

use crate::codec::{self, DecodeError};
use crate::{Hash, NodeId, PROTOCOL_VERSION, PlantedBug, StoreWrite, Table};

pub use self::code::{InvitationCode, InvitationSecret, ParseInvitationError};
pub use self::handshake::{
    APPEAL_BYTES_MAX, HANDSHAKE_BYTES_MAX, HandshakeCredential, HandshakeMessage, HandshakeReply,
    NodeAdmissionError, SignedAdmissionProof,
};
use self::invitations::InvitationTable;
pub use self::invitations::{INVITATIONS_MAX, Invitation};
pub use self::privileges::{NoSandboxRefused, SecretsRefused};
pub use self::roster::{Role, Roster, RosterEntry, STATEMENTS_MAX};
pub use self::statement::{ExpiredAdmissions, InvitationRedemption, SignedRosterChange, SwarmId};

/// Fixed keys in [`Table::Roster`]. Every other key is two node ids: the signer and the subject of
/// a statement.
const SWARM_KEY: &[u8] = b"swarm";
const PASS_KEY: &[u8] = b"pass";
const REDEEMED_KEY: &[u8] = b"redeemed";
const INVITATIONS_KEY: &[u8] = b"invitations";
/// Maximum number of roster statements signed when removing one node, including removals of its
/// invitees and re-signed copies of its own statements.
const REMOVALS_MAX: usize = STATEMENTS_MAX / 4;
/// Once a branch of the invitation tree has signed this many roster statements, it admits no more
/// volunteers or temporary nodes. Their invitations have many uses, so the remaining capacity is
/// reserved for admitting permanent nodes and for removals, which would otherwise evict earlier statements.
const VOLUNTEER_STATEMENTS_MAX: usize = STATEMENTS_MAX / 2;
/// Domain separation for deriving invitation ids from the node's key.
const INVITATION_ID_CONTEXT: &str = "swarm invitation id 1";
/// Size limit of a record read back from the store.
const RECORD_BYTES_MAX: usize = 1024 * 1024;

/// The stored roster metadata: whether the swarm is closed, its id, and its founder.
type RosterHeader = (bool, SwarmId, NodeId);

/// One node's view of who is admitted to the swarm. Performs no I/O.
#[derive(Clone, Debug)]
pub struct NodeAdmissionState {
    me: NodeId,
    key: SigningKey,
    roster: Roster,
    invitations: InvitationTable,
    /// The invitation with which this node was started.
    code: Option<InvitationCode>,
    pass: Option<SignedAdmissionProof>,
    /// The hash of the invitation secret with which a temporary node obtained its `pass`.
    redeemed: Option<Hash>,
    pub(crate) protocol_version: u16,
    /// The minimum protocol version required for admission.
    required_version: u16,
    /// Nodes whose latest record advertises a protocol version below the required one.
    outdated: BTreeSet<NodeId>,
    /// The (signer, subject) keys of roster statements that have not been sent to peers yet.
    unsent: Option<BTreeSet<(NodeId, NodeId)>>,
    /// Store writes that must be durable before the admission change is sent to peers; `None` if
    /// nothing changed since the last `take_writes`.
    writes: Option<Vec<StoreWrite>>,
    pub(crate) bug: Option<PlantedBug>,
}

/// Whether a node with these stored records is in a closed swarm. `open` is
/// [`ProtocolCoreConfig::open`](crate::ProtocolCoreConfig).
pub fn is_closed(records: &[(Table, Vec<u8>, Vec<u8>)], open: bool) -> bool {
    let header = records
        .iter()
        .find(|(table, key, _)| (*table, &**key) == (Table::Roster, SWARM_KEY));
    // An undecodable header prevents the node from starting anyway.
    let closed = header.map(|(.., value)| {
        codec::decode(value, RECORD_BYTES_MAX).is_ok_and(|(closed, ..): RosterHeader| closed)
    });
    !open && closed.unwrap_or(true)
}

/// Decodes a stored record; `None` if it names a role that this version does not have. Such a
/// record admits no node.
fn decode_if_role_is_known<T: DeserializeOwned>(value: &[u8]) -> Result<Option<T>, DecodeError> {
    match codec::decode(value, RECORD_BYTES_MAX) {
        Err(DecodeError::UnknownVariant(_)) => Ok(None),
        decoded => decoded.map(Some),
    }
}

/// Why a roster change requested by the user had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RosterChangeError {
    /// The node is still a member.
    #[error(
        "the machine is still in the swarm: the local node has reached the limit of {STATEMENTS_MAX} roster statements or was itself removed; run the command on another machine"
    )]
    NotRemoved,
    /// The node is still removed.
    #[error(
        "the removal cannot be undone while the machine that signed it is in the swarm; remove that one first, or let this one join with a new data directory"
    )]
    NotUndone,
}

/// The result of a successful admission check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdmittedPeer {
    pub role: Role,
    /// Whether the handshake must still be passed to the protocol core to record the admission, for
    /// example because the roster does not list the peer yet.
    pub is_new: bool,
    /// The pass to send to a peer that the local node invited.
    pub pass: Option<SignedAdmissionProof>,
}

impl NodeAdmissionState {
    /// Creates the state of a node in an open swarm.
    pub fn new(key: SigningKey, code: Option<InvitationCode>) -> Self {
        let me = NodeId::from_bytes(key.verifying_key().to_bytes());
        let roster = Roster::new(SwarmId::default(), me);
        let invitations = InvitationTable::default();
        let protocol_version = PROTOCOL_VERSION;
        let required_version = 0;
        let outdated = BTreeSet::new();
        let unsent = None;
        let writes = Some(Vec::new());
        Self {
            me,
            key,
            roster,
            invitations,
            code,
            pass: None,
            redeemed: None,
            protocol_version,
            required_version,
            outdated,
            unsent,
            writes,
            bug: None,
        }
    }

    // ---- startup

    /// Loads one record of [`Table::Roster`].
    pub(crate) fn restore(&mut self, key: &[u8], value: &[u8]) -> Result<(), DecodeError> {
        match (key, key.split_first_chunk::<32>()) {
            (SWARM_KEY, _) => self.roster.restore(codec::decode(value, RECORD_BYTES_MAX)?),
            // A data directory copied from another node contains that node's admission pass, which
            // must be ignored.
            (PASS_KEY, _) => {
                self.pass = Some(codec::decode(value, RECORD_BYTES_MAX)?)
                    .filter(|it: &SignedAdmissionProof| it.role_of(self.me).is_some())
            }
            (REDEEMED_KEY, _) => self.redeemed = Some(codec::decode(value, RECORD_BYTES_MAX)?),
            (INVITATIONS_KEY, _) => {
                self.invitations = decode_if_role_is_known(value)?.unwrap_or_default()
            }
            (_, Some((by, about))) if about.len() == 32 => {
                let about = about.first_chunk().expect("the length was checked above");
                let by = NodeId::from_bytes(*by);
                let about = NodeId::from_bytes(*about);
                if let Some(statement) = decode_if_role_is_known(value)? {
                    self.roster.insert_statement(by, about, statement);
                }
            }
            _ => {
                return Err(DecodeError::Malformed(
                    "unrecognized key in the roster table".into(),
                ));
            }
        }
        Ok(())
    }

    /// Called after restoring the records. Creates a swarm if the node has none, for example if it
    /// is new or a clone of a single-node swarm.
    pub(crate) fn init_swarm(&mut self, open: bool) {
        self.roster.recompute(self.bug);
        let is_clone = self.roster.founder() != self.me
            && self.roster.is_alone(self.roster.founder())
            && self.pass.is_none();
        // A swarm can be reopened only if no node was invited and no user closed it.
        let may_open = open && self.roster.is_closed() && self.roster.is_empty();
        if self.roster.swarm() != SwarmId::default() && !is_clone && !may_open {
            return;
        }
        let me = self.me;
        self.update_roster(|roster| {
            *roster = Roster::new(SwarmId::from_founder(me), me);
            if !open {
                roster.close();
            }
        });
    }

    // ---- queries from the transport

    pub const fn roster(&self) -> &Roster {
        &self.roster
    }

    /// The role of `node`, or `None` if it may not connect.
    pub fn role(&self, node: NodeId) -> Option<Role> {
        self.role_once_upgraded(node)
            .filter(|_| !self.outdated.contains(&node))
    }

    fn role_once_upgraded(&self, node: NodeId) -> Option<Role> {
        match self.roster.get(node) {
            Some(entry) => entry.role,
            None if !self.roster.is_closed()
                || self.is_awaited_inviter(node)
                || self.was_admitted_by(node) =>
            {
                Some(Role::Trusted)
            }
            // The local node has just joined and has not received the roster yet.
            None if node == self.me => self
                .pass
                .as_ref()
                .map_or(Some(Role::Trusted), |pass| pass.statement.role),
            None => None,
        }
    }

    /// Whether the local node is a volunteer or originally joined as one. The latter counts so that
    /// a later promotion in the roster cannot exceed what the machine's owner agreed to.
    pub fn is_volunteering(&self) -> bool {
        let invited_as = self.pass.as_ref().and_then(|pass| pass.statement.role);
        [invited_as, self.role(self.me)].contains(&Some(Role::Volunteer))
    }

    /// Whether a node has any role.
    pub(crate) fn is_admitted(&self, node: NodeId) -> bool {
        self.role(node).is_some()
    }

    /// Whether the local node was started with an invitation from `node`, or was admitted by
    /// `node`.
    pub fn is_inviter(&self, node: NodeId) -> bool {
        self.has_code_from(node) || self.was_admitted_by(node)
    }

    /// Whether the local node was started with an invitation from `node`.
    pub fn has_code_from(&self, node: NodeId) -> bool {
        self.code.is_some_and(|code| code.is_issued_by(node))
    }

    /// Whether the local node is about to join the swarm of `node`. Anyone can issue an invitation,
    /// so it gives no rights in a swarm that has other members.
    fn is_awaited_inviter(&self, node: NodeId) -> bool {
        self.has_code_from(node) && !self.is_established()
    }

    /// Whether `node` admitted the local node to its current swarm.
    fn was_admitted_by(&self, node: NodeId) -> bool {
        let pass = self.pass.as_ref();
        pass.is_some_and(|pass| pass.inviter == node && self.is_same_swarm(pass.swarm))
    }

    /// The handshake to send to `peer`. The invitation secret is revealed only to its issuer.
    pub fn handshake(&self, peer: NodeId) -> HandshakeMessage {
        let credential = match (&self.pass, self.code.filter(|code| code.is_issued_by(peer))) {
            (Some(pass), None) => HandshakeCredential::Pass(pass.clone()),
            (Some(pass), Some(code)) if pass.inviter == peer && !self.is_invited_anew(code) => {
                HandshakeCredential::Pass(pass.clone())
            }
            (_, Some(code)) => HandshakeCredential::Invitation(code.secret()),
            (None, None) if !self.roster.is_closed() => HandshakeCredential::OpenSwarm,
            (None, None) => HandshakeCredential::KnownMember,
        };
        HandshakeMessage {
            protocol_version: self.protocol_version,
            swarm: self.is_established().then_some(self.roster.swarm()),
            credential,
        }
    }

    /// Returns the roster excerpt with which the local node contests being refused by `peer` as
    /// removed. It is empty if `peer` is not a member, since anyone could send such a refusal to
    /// obtain the roster.
    pub fn appeal(&self, peer: NodeId) -> Roster {
        match self.role_once_upgraded(peer) {
            Some(_) => self.roster.appeal(self.me),
            None => self.roster.subset(&BTreeSet::new()),
        }
    }

    fn is_same_swarm(&self, swarm: SwarmId) -> bool {
        swarm == self.roster.swarm() || self.bug == Some(PlantedBug::JoinsOtherSwarms)
    }

    /// Whether the local node is in a closed swarm with other members, and so will not switch to
    /// another swarm.
    pub fn is_established(&self) -> bool {
        self.roster.is_closed()
            && !self.roster.is_alone(self.me)
            && !self.roster.is_removed(self.me)
    }

    /// Whether the local node is in a closed swarm with other members and, if it was started with
    /// an invitation code, the roster lists the code's issuer.
    pub fn has_joined(&self) -> bool {
        self.is_established() && !self.is_waiting_to_join()
    }

    /// Whether the node was invited, and has not reached its inviter yet.
    pub fn is_waiting_to_join(&self) -> bool {
        self.code
            .is_some_and(|code| !self.roster.nodes().any(|(node, _)| code.is_issued_by(node)))
    }

    /// Whether the data directory is a clone: it holds the roster of a closed swarm that does not
    /// list the local key.
    pub fn is_clone(&self) -> bool {
        self.roster.is_closed() && self.roster.get(self.me).is_none() && self.pass.is_none()
    }

    /// Decides whether to admit a peer, without changing any state. `now_unix_ms` is the local
    /// clock.
    pub fn check_handshake(
        &self,
        peer: NodeId,
        handshake: &HandshakeMessage,
        now_unix_ms: u64,
    ) -> Result<AdmittedPeer, NodeAdmissionError> {
        let has_lost_records = matches!(&handshake.credential, HandshakeCredential::Pass(pass) if self.has_lost_records(peer, pass));
        // An inviter that dials this node is checked before it has sent a pass with its swarm's id.
        let is_awaited_inviter = self.is_awaited_inviter(peer);
        let is_own_swarm = |swarm: SwarmId| {
            !self.roster.is_closed()
                || self.is_same_swarm(swarm)
                || has_lost_records
                || is_awaited_inviter
        };
        if !handshake.swarm.is_none_or(is_own_swarm) {
            return Err(NodeAdmissionError::OtherSwarm);
        }
        if self.roster.is_removed(peer) {
            return Err(NodeAdmissionError::Removed);
        }
        if handshake.protocol_version < self.required_version {
            return Err(NodeAdmissionError::Outdated);
        }
        if let Some(role) = self.role_once_upgraded(peer) {
            let lacks_pass = match &handshake.credential {
                HandshakeCredential::Invitation(_) => true,
                HandshakeCredential::Pass(pass) => {
                    self.roster.has_expired(pass.inviter, &pass.statement)
                }
                HandshakeCredential::KnownMember | HandshakeCredential::OpenSwarm => false,
            };
            let pass = lacks_pass.then(|| self.pass_for(peer)).flatten();
            let needs_pass = pass.is_none() && self.is_invited_again(peer, handshake, now_unix_ms);
            return Ok(AdmittedPeer {
                role,
                is_new: needs_pass || self.outdated.contains(&peer),
                pass,
            });
        }
        if self.has_code_from(peer) && handshake.swarm.is_none() {
            // A member that the roster does not list yet would have named this swarm.
            return Err(NodeAdmissionError::OtherSwarm);
        }
        let (role, inviter) = match &handshake.credential {
            HandshakeCredential::KnownMember | HandshakeCredential::OpenSwarm => {
                return Err(NodeAdmissionError::Uninvited);
            }
            HandshakeCredential::Invitation(secret) => {
                (self.invitations.find(*secret, now_unix_ms)?.role, self.me)
            }
            HandshakeCredential::Pass(pass) if !is_own_swarm(pass.swarm) => {
                return Err(NodeAdmissionError::OtherSwarm);
            }
            HandshakeCredential::Pass(pass)
                if self.roster.has_expired(pass.inviter, &pass.statement) =>
            {
                self.invitation_for_return(peer, pass, now_unix_ms)?;
                (Role::Temporary, self.me)
            }
            HandshakeCredential::Pass(pass) => {
                let role = pass.role_of(peer).ok_or(NodeAdmissionError::Uninvited)?;
                // Accept the pass only if its signer is already known as trusted, because the
                // roster would drop the admission otherwise. A valid signer may be unknown until
                // the full roster has arrived.
                let is_by_trusted =
                    self.roster.is_trusted(pass.inviter) && self.is_admitted(pass.inviter);
                match self.roster.is_removed(pass.inviter) {
                    true => return Err(NodeAdmissionError::RemovedInviter),
                    false if !is_by_trusted && !has_lost_records => {
                        return Err(NodeAdmissionError::UnknownInviter);
                    }
                    false => (role, pass.inviter),
                }
            }
        };
        // The lower roster size limit for admitting volunteers applies only to invitations. An
        // admission presented as a pass was already checked against it by the inviter.
        let has_lower_limit = !role.is_permanent()
            && matches!(handshake.credential, HandshakeCredential::Invitation(_));
        let max = if has_lower_limit {
            VOLUNTEER_STATEMENTS_MAX
        } else {
            STATEMENTS_MAX
        };
        if self.roster.has_capacity(inviter, max) {
            Ok(AdmittedPeer {
                role,
                is_new: true,
                pass: None,
            })
        } else {
            Err(NodeAdmissionError::RosterFull)
        }
    }

    /// Whether `peer` is a member that lost its stored data and now presents a valid invitation
    /// from the local node for its current role. It is admitted again, because it needs a new
    /// admission pass to learn the swarm id. This excludes the founder, which derives the id from
    /// its own key.
    fn is_invited_again(
        &self,
        peer: NodeId,
        handshake: &HandshakeMessage,
        now_unix_ms: u64,
    ) -> bool {
        let (None, HandshakeCredential::Invitation(secret)) =
            (handshake.swarm, &handshake.credential)
        else {
            return false;
        };
        let Ok(invitation) = self.invitations.find(*secret, now_unix_ms) else {
            return false;
        };
        let has_that_role = self
            .roster
            .get(peer)
            .is_some_and(|entry| entry.role == Some(invitation.role));
        let max = if invitation.role.is_permanent() {
            STATEMENTS_MAX
        } else {
            VOLUNTEER_STATEMENTS_MAX
        };
        has_that_role && peer != self.roster.founder() && self.roster.has_capacity(self.me, max)
    }

    /// Whether the local node has lost its stored data and can recover its swarm from `peer`: it is
    /// in no swarm with others, yet the peer presents an admission pass that the local node signed.
    /// The pass's founder field is unsigned, so only a pass for a trusted role is believed.
    fn has_lost_records(&self, peer: NodeId, pass: &SignedAdmissionProof) -> bool {
        pass.inviter == self.me
            && !self.is_established()
            && pass.role_of(peer) == Some(Role::Trusted)
    }

    /// Builds the signed proof of admission that `node` can show to other members, if the local
    /// node admitted it.
    fn pass_for(&self, node: NodeId) -> Option<SignedAdmissionProof> {
        let statement = self
            .roster
            .statement(self.me, node)
            .filter(|it| it.role.is_some())?
            .clone();
        Some(SignedAdmissionProof {
            inviter: self.me,
            founder: self.roster.founder(),
            swarm: self.roster.swarm(),
            statement,
        })
    }

    // ---- changes

    /// Checks a peer's handshake and, on success, adds the peer to the roster.
    pub(crate) fn admit(
        &mut self,
        peer: NodeId,
        handshake: &HandshakeMessage,
        now_unix_ms: u64,
    ) -> Result<AdmittedPeer, NodeAdmissionError> {
        let mut entry = self.check_handshake(peer, handshake, now_unix_ms)?;
        if self.outdated.remove(&peer) {
            self.writes.get_or_insert_default(); // republishes the admission state to the transport
            entry.is_new = false;
        }
        match &handshake.credential {
            HandshakeCredential::Invitation(secret) if entry.is_new => {
                let invitation = Some(self.next_use(self.invitations.find(*secret, now_unix_ms)?));
                self.issue_statement(
                    peer,
                    SignedRosterChange {
                        invitation,
                        ..SignedRosterChange::admits(entry.role)
                    },
                );
                entry.pass = self.pass_for(peer);
                self.invitations.consume_use(*secret);
                self.store_invitations();
            }
            HandshakeCredential::Pass(pass)
                if entry.is_new && self.roster.has_expired(pass.inviter, &pass.statement) =>
            {
                let invitation = self.invitation_for_return(peer, pass, now_unix_ms)?;
                let admission = SignedRosterChange {
                    invitation: Some(self.next_use(invitation)),
                    ..SignedRosterChange::admits(Role::Temporary)
                };
                self.issue_statement(peer, admission);
                entry.pass = self.pass_for(peer);
            }
            HandshakeCredential::Pass(pass)
                if entry.is_new && self.has_lost_records(peer, pass) =>
            {
                self.apply_pass(pass, peer)
            }
            HandshakeCredential::Pass(pass) if entry.is_new => self.update_roster(|roster| {
                roster.insert_statement(pass.inviter, peer, pass.statement.clone())
            }),
            _ => {}
        }
        // The peer can turn out to be removed once its admission is in the roster, if it joined
        // with an invitation that another node's removal revoked.
        if self.roster.is_removed(peer) {
            Err(NodeAdmissionError::Removed)
        } else {
            Ok(entry)
        }
    }

    /// Describes the next redemption of an invitation that the local node accepts: the invitation's
    /// public id, the sequence number and the sponsor, if any.
    fn next_use(&self, invitation: &Invitation) -> InvitationRedemption {
        let id = self.invitation_id(invitation);
        let earlier = self
            .roster
            .statements_by(self.me)
            .filter_map(|(_, statement)| statement.invitation);
        let last = earlier
            .filter(|it| it.id == id)
            .map(|it| it.number)
            .max()
            .unwrap_or(0);
        // Numbers must not repeat, although expired admissions are no longer in the roster.
        let last = match invitation.role {
            Role::Temporary => last.max(self.next_serial()),
            Role::Volunteer | Role::Trusted => last,
        };
        let sponsor = invitation
            .sponsor
            .map(|node| (node, self.roster.get(node).map_or(0, |it| it.round)));
        InvitationRedemption {
            id,
            number: last.saturating_add(1),
            sponsor,
        }
    }

    /// The public id of a local invitation. The hash is keyed, because every member can read the
    /// id, and could brute-force the 60-bit secret from a plain hash.
    fn invitation_id(&self, invitation: &Invitation) -> u64 {
        let key = blake3::derive_key(INVITATION_ID_CONTEXT, self.key.as_bytes());
        let hash = blake3::keyed_hash(&key, invitation.secret.as_bytes());
        u64::from_le_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes"))
    }

    /// Sets the protocol version that the swarm's jobs require. Older nodes are excluded until they
    /// are upgraded.
    pub(crate) fn require_version(
        &mut self,
        required_version: u16,
        outdated: impl IntoIterator<Item = NodeId>,
    ) {
        self.required_version = required_version;
        self.outdated = outdated.into_iter().collect();
        self.writes.get_or_insert_default();
    }

    /// Excludes a node whose protocol version is too old.
    pub(crate) fn mark_outdated(&mut self, node: NodeId) {
        self.outdated.insert(node);
        self.writes.get_or_insert_default();
    }

    /// The minimum protocol version required for admission.
    pub(crate) const fn required_version(&self) -> u16 {
        self.required_version
    }

    /// Joins the swarm named in the admission pass that the local node's inviter sent. A node that
    /// was alone abandons its own swarm.
    pub(crate) fn join(&mut self, from: NodeId, pass: SignedAdmissionProof) {
        // Accept the pass only directly from the inviter. Its founder field is unsigned, so any
        // other member could forward it with a different founder.
        let is_from_inviter = from == pass.inviter && self.is_inviter(from);
        if !is_from_inviter || self.role_once_upgraded(from) != Some(Role::Trusted) {
            return;
        }
        let me = self.me;
        let is_new = self.pass.as_ref() != Some(&pass);
        let may_move = pass.swarm == self.roster.swarm() || !self.is_established();
        // Reject a new pass that raises this node's role. Otherwise an inviter could promote a
        // volunteer, and so run native programs on it without its owner's consent.
        let is_promotion = self.pass.as_ref().is_some_and(|old| {
            old.inviter == pass.inviter && old.statement.role < pass.statement.role
        });
        if is_new && may_move && !is_promotion && pass.role_of(me).is_some() {
            self.apply_pass(&pass, me);
            self.write(StoreWrite::put(
                Table::Roster,
                PASS_KEY,
                codec::encode(&pass),
            ));
            self.pass = Some(pass);
        }
        if self.pass.as_ref().is_some_and(|it| it.inviter == from) {
            self.record_redemption(from);
        }
    }

    /// Switches to the pass's swarm and adds its statement to the roster. This may replace the
    /// roster and its founder, so the sender of the pass must be trusted.
    fn apply_pass(&mut self, pass: &SignedAdmissionProof, node: NodeId) {
        self.update_roster(|roster| {
            if pass.swarm != roster.swarm() || roster.get(pass.inviter).is_none() {
                *roster = Roster::new(pass.swarm, pass.founder);
                roster.close();
            }
            roster.insert_statement(pass.inviter, node, pass.statement.clone());
        });
    }

    /// Stores an invitation that the local node will accept.
    pub(crate) fn invite(
        &mut self,
        invitation: Invitation,
        now_unix_ms: u64,
    ) -> Result<(), String> {
        self.invitations.add(invitation, now_unix_ms)?;
        self.store_invitations();
        Ok(())
    }

    /// Revokes all invitations that this node accepts.
    pub(crate) fn revoke_invitations(&mut self) {
        if self.invitations.clear() {
            self.store_invitations();
        }
    }

    /// Removes `node` from the swarm and, if `with_invited`, the nodes that it admitted. This voids
    /// the admissions and removals that `node` signed, so the local node signs those again to keep
    /// them in effect, except for removals of the local node or its inviters.
    pub fn remove(&mut self, node: NodeId, with_invited: bool) {
        let descendants = if with_invited {
            self.roster.invited_descendants(node)
        } else {
            BTreeSet::new()
        };
        let own_chain: BTreeSet<NodeId> = self.roster.invitation_chain(self.me).collect();
        let is_being_removed = |other: &NodeId| *other == node || descendants.contains(other);
        let of_others = self
            .roster
            .statements()
            .filter(|(by, _, it)| !is_being_removed(by) && it.role.is_some());
        let admitted_by_others: BTreeSet<NodeId> = of_others.map(|(_, about, _)| about).collect();
        let (first, rest): (Vec<_>, Vec<_>) = descendants
            .iter()
            .partition(|gone| admitted_by_others.contains(gone));
        let removals = |gone: Vec<NodeId>| {
            gone.into_iter()
                .map(|gone| (gone, self.removal_of(gone, &is_being_removed)))
        };
        let mut statements: Vec<_> = removals([vec![node], first].concat()).collect();
        for (other, statement) in self
            .roster
            .statements_by(node)
            .filter(|(other, _)| *other != self.me && !is_being_removed(other))
        {
            match self.roster.get(other).map(|it| it.role) {
                Some(None) if statement.removes && !own_chain.contains(&other) => {
                    statements.push((other, self.removal_of(other, &is_being_removed)))
                }
                // Re-sign the removed node's admission of `other` only if it grants the role that
                // `other` has now, so that re-signing cannot change that role.
                Some(role @ Some(_))
                    if role == statement.role
                        && !statement.removes
                        && self.roster.statement(self.me, other).is_none() =>
                {
                    statements.push((
                        other,
                        self.reissued_admission(other, statement, &is_being_removed),
                    ));
                }
                _ => {}
            }
        }
        for (other, entry) in self
            .roster
            .nodes()
            .filter(|(other, _)| *other != self.me && !is_being_removed(other))
        {
            let is_sponsored = entry.sponsor() == Some(node) && entry.role.is_some();
            let admission = self.roster.statement(entry.invited_by, other);
            if let Some(admission) = admission
                .filter(|_| is_sponsored && self.roster.statement(self.me, other).is_none())
            {
                statements.push((
                    other,
                    self.reissued_admission(other, admission, &is_being_removed),
                ));
            }
        }
        statements.extend(removals(rest));
        // Limit the number of statements, since a compromised node may have invited thousands of
        // nodes. They lose their membership with their inviter's removal, even if not removed
        // explicitly.
        statements.truncate(REMOVALS_MAX);
        self.issue_statements(statements);
    }

    /// Builds the statement that removes `node`. `is_being_removed` selects the nodes removed at
    /// the same time.
    fn removal_of(
        &self,
        node: NodeId,
        is_being_removed: &dyn Fn(&NodeId) -> bool,
    ) -> SignedRosterChange {
        let round = self.latest_trusted_round(node, is_being_removed);
        // Record the former role, so that the removal can be undone even if no other statement
        // about the node remains.
        let known = self
            .roster
            .statement(self.me, node)
            .cloned()
            .or_else(|| self.known_admission(node))
            .unwrap_or_default();
        // Removing a volunteer does not revoke its invitation, since volunteer invitations may be
        // public.
        let invitation = self
            .last_known_use(node, is_being_removed)
            .filter(|_| known.role.is_some_and(Role::is_trusted));
        SignedRosterChange {
            removes: true,
            round,
            invitation,
            ..known
        }
    }

    /// Copies another node's admission of `node`, for the local node to sign.
    fn reissued_admission(
        &self,
        node: NodeId,
        admission: &SignedRosterChange,
        is_being_removed: &dyn Fn(&NodeId) -> bool,
    ) -> SignedRosterChange {
        let round = admission.round.min(
            self.latest_trusted_round(node, is_being_removed)
                .saturating_add(1),
        );
        SignedRosterChange {
            is_founder: false,
            round,
            invitation: None,
            ..admission.clone()
        }
    }

    /// Finds the multi-use invitation that `node` joined with, and returns its latest redemption by
    /// a node that is still a member.
    fn last_known_use(
        &self,
        node: NodeId,
        is_being_removed: &dyn Fn(&NodeId) -> bool,
    ) -> Option<InvitationRedemption> {
        let by_members = self
            .roster
            .statements_about(node)
            .filter(|(by, _)| self.roster.is_trusted(*by) && !is_being_removed(by));
        let (inviter, own_use) = by_members
            .filter_map(|(by, it)| Some((by, it.invitation?)))
            .min_by_key(|(_, it)| it.number)?;
        let members = self
            .roster
            .nodes()
            .filter(|(_, it)| it.role.is_some() && it.invited_by == inviter);
        let uses = members
            .filter_map(|(_, it)| it.invitation)
            .filter(|it| it.id == own_use.id);
        let number = uses.map(|it| it.number).fold(own_use.number, u32::max);
        Some(InvitationRedemption {
            number,
            sponsor: None,
            ..own_use
        })
    }

    /// Returns the highest round (the counter that orders a node's removals and readmissions) among
    /// the roster statements about `node` that the local node or a trusted member signed. Other
    /// signers are ignored, because an attacker may have used the maximum round.
    fn latest_trusted_round(
        &self,
        node: NodeId,
        is_being_removed: &dyn Fn(&NodeId) -> bool,
    ) -> u32 {
        let counts = |by: &NodeId| {
            *by == self.me || (*by != node && self.roster.is_trusted(*by) && !is_being_removed(by))
        };
        self.roster
            .statements_about(node)
            .filter(|(by, _)| counts(by))
            .map(|(_, it)| it.round)
            .max()
            .unwrap_or(0)
    }

    /// An unsigned admission statement with the current or former role of `node`.
    fn known_admission(&self, node: NodeId) -> Option<SignedRosterChange> {
        let entry = self.roster.get(node)?;
        let role = entry
            .role
            .or_else(|| self.roster.statement(entry.invited_by, node)?.role)?;
        Some(SignedRosterChange {
            name: entry.name.clone(),
            ..SignedRosterChange::admits(role)
        })
    }

    /// Undoes the removal of a node. Changes nothing on failure.
    pub(crate) fn undo_removal(&mut self, node: NodeId) -> Result<(), RosterChangeError> {
        if !self.roster.is_removed(node) {
            return Ok(());
        }
        let known_admission = self
            .known_admission(node)
            .ok_or(RosterChangeError::NotUndone)?;
        // Readmit the node in the lowest round that overrides its removal, to leave higher round
        // numbers available. The second candidate also counts removals by non-members, as needed
        // when two nodes removed each other.
        let among_all = self
            .roster
            .statements_about(node)
            .map(|(_, it)| it.round)
            .max()
            .unwrap_or(0);
        for latest in [self.latest_trusted_round(node, &|_| false), among_all] {
            let Some(round) = latest.checked_add(1) else {
                continue;
            };
            let mut trial = self.clone();
            trial.issue_statement(
                node,
                SignedRosterChange {
                    round,
                    ..known_admission.clone()
                },
            );
            if trial.roster.get(node).is_some_and(|it| it.role.is_some()) {
                *self = trial;
                return Ok(());
            }
        }
        Err(RosterChangeError::NotUndone)
    }

    /// Records the name of a node that the local node admitted.
    pub(crate) fn record_name(&mut self, node: NodeId, name: &str) {
        let known = self
            .roster
            .statement(self.me, node)
            .filter(|it| it.name.is_empty() && it.role.is_some());
        if let Some(known) = known.filter(|_| !name.is_empty()).cloned() {
            self.issue_statement(
                node,
                SignedRosterChange {
                    name: name.into(),
                    ..known
                },
            );
        }
    }

    /// Adds `node` to the roster as a founding member.
    pub fn add_founder(&mut self, node: NodeId, name: &str) {
        if self.roster.statement(self.me, node).is_none() {
            self.issue_statement(
                node,
                SignedRosterChange {
                    is_founder: true,
                    name: name.into(),
                    ..SignedRosterChange::admits(Role::Trusted)
                },
            );
        }
    }

    /// Closes the swarm, so that only nodes in the roster are admitted.
    pub(crate) fn close(&mut self) {
        self.update_roster(Roster::close);
    }

    /// Signs a statement about a node, and adds it to the roster.
    pub fn issue_statement(&mut self, about: NodeId, statement: SignedRosterChange) {
        self.issue_statements(vec![(about, statement)]);
    }

    fn issue_statements(&mut self, statements: Vec<(NodeId, SignedRosterChange)>) {
        let me = self.me;
        let swarm = self.roster.swarm();
        let key = self.key.clone();
        let mut next_serial = self.next_serial();
        self.update_roster(|roster| {
            for (about, mut statement) in statements {
                let own_serial = roster.statement(me, about).and_then(|it| it.serial);
                let has_own_serial = own_serial.is_some() && own_serial == statement.serial;
                if statement.admits_temporary_node() && !has_own_serial {
                    statement.serial = Some(next_serial);
                    next_serial = next_serial.saturating_add(1);
                }
                roster.insert_statement(me, about, statement.sign(swarm, about, &key));
            }
        });
    }

    /// Merges a roster received from a peer, ignoring statements with invalid signatures.
    pub fn merge_roster(&mut self, other: &Roster) {
        let me = self.me;
        match (self.roster.is_closed(), other.is_closed()) {
            (true, _) if !self.is_same_swarm(other.swarm()) => return,
            // Open swarms merge on contact, and must agree on one id before they are closed.
            (false, false) => {
                return self.update_roster(|roster| {
                    roster.set_swarm_id(roster.swarm().min(other.swarm()))
                });
            }
            _ => {}
        }
        let mut merged = self.roster.clone();
        if !merged.is_closed() {
            merged = Roster::new(other.swarm(), other.founder());
            merged.close();
        }
        for (by, about, statement) in other.statements() {
            let is_known = merged.statement(by, about) == Some(statement);
            let is_forged = !is_known && !statement.is_signed_by(by, other.swarm(), about);
            if !is_forged || self.bug == Some(PlantedBug::AcceptsForgedSignatures) {
                merged.insert_statement(by, about, statement.clone());
            }
        }
        merged.recompute(self.bug);
        // A node in an open swarm adopts a closed swarm's roster only if that roster lists it.
        if self.roster.is_closed() || merged.get(me).is_some() {
            self.update_roster(|roster| *roster = merged);
        }
    }

    /// Applies `change` to the roster, and queues the resulting store writes and outgoing
    /// statements.
    fn update_roster(&mut self, change: impl FnOnce(&mut Roster)) {
        let before = self.roster.clone();
        change(&mut self.roster);
        self.roster.recompute(self.bug);
        let key = |by: NodeId, about: NodeId| [*by.as_bytes(), *about.as_bytes()].concat();
        let gone = before
            .statements()
            .filter(|(by, about, _)| self.roster.statement(*by, *about).is_none());
        let mut writes: Vec<_> = gone
            .map(|(by, about, _)| StoreWrite::remove(Table::Roster, key(by, about)))
            .collect();
        let mut unsent = BTreeSet::new();
        for (by, about, it) in self
            .roster
            .statements()
            .filter(|(by, about, it)| before.statement(*by, *about) != Some(it))
        {
            writes.push(StoreWrite::put(
                Table::Roster,
                key(by, about),
                codec::encode(it),
            ));
            unsent.insert((by, about));
        }
        if self.roster.header() != before.header() {
            writes.push(StoreWrite::put(
                Table::Roster,
                SWARM_KEY,
                codec::encode(&self.roster.header()),
            ));
        }
        if !writes.is_empty() {
            self.unsent.get_or_insert_default().append(&mut unsent);
            self.writes.get_or_insert_default().append(&mut writes);
        }
        // When a trusted node is removed, revoke all local invitations, since it may know any of
        // their secrets. A removed volunteer knows only a volunteer invitation, which stays valid.
        let is_newly_removed =
            |node: &NodeId| self.roster.is_removed(*node) && !before.is_removed(*node);
        let was_volunteer = |node: NodeId| {
            self.known_admission(node)
                .is_some_and(|it| it.role == Some(Role::Volunteer))
        };
        if self
            .roster
            .nodes()
            .map(|(node, _)| node)
            .filter(is_newly_removed)
            .any(|node| !was_volunteer(node))
        {
            self.revoke_invitations();
        }
    }

    /// Returns the statements added since the last call.
    pub(crate) fn take_unsent(&mut self) -> Option<Roster> {
        self.unsent.take().map(|unsent| self.roster.subset(&unsent))
    }

    /// Returns the store writes queued since the last call; `None` if nothing has changed.
    pub(crate) fn take_writes(&mut self) -> Option<Vec<StoreWrite>> {
        self.writes.take()
    }

    fn write(&mut self, write: StoreWrite) {
        self.writes.get_or_insert_default().push(write);
    }

    fn store_invitations(&mut self) {
        self.write(StoreWrite::put(
            Table::Roster,
            INVITATIONS_KEY,
            codec::encode(&self.invitations),
        ));
    }
}

#[cfg(test)]
mod tests;
