//! Admission: which nodes may be in the swarm, and what each may do there.
//!
//! Always true:
//! - in a closed swarm a node has a role only if the roster lists it;
//! - a node signs its statements about others, and they count only while the node has a role itself;
//! - rosters of different swarms are never joined;
//! - no signature covers which machine is the first, so a closed node takes that only from its inviter itself or, if it has lost its
//!   records, from a trusted node that it let in;
//! - a node with an older protocol than the jobs here need has no role until it is upgraded;
//! - nothing expires but invitations, by the clock of the node that made them, which alone remembers them.
//!
//! # How a process uses it
//!
//! [`Notice::Admission`](crate::Notice::Admission) hands out the [`Admission`] of this node: once at the start and after every
//! change. With the latest one the transport does the rest without asking the core:
//!
//! 1. Both ends of a new connection send [`Admission::greeting`], encoded by [`codec`](crate::codec), and read the other's.
//! 2. Each judges the other's with [`Admission::judge`].
//!    - `Err(no_entry)`: answer [`Reply::Refused`] and close. Its text tells users what to type. After
//!      [`NoEntry::is_by_removal`] the refused node sends an [`Admission::appeal`]: hand that to the core, too, which judges once more.
//!    - `Ok(entry)` with `entry.is_new`: hand the greeting to the core as [`Event::Greeted`](crate::Event::Greeted), and wait for
//!      [`Notice::Greeted`](crate::Notice::Greeted), which comes once the roster is on the disk, and may still refuse: the last use
//!      of an invitation may just have been taken.
//!    - Then answer [`Reply::Welcome`], with the pass of the entry.
//! 3. A node that is sent a pass hands it to the core as [`Event::Joined`](crate::Event::Joined), before it opens the link.
//!
//! After each notice the process closes connections to peers for which [`Admission::role`] is `None`: they were removed.
//!
//! Users' commands are events, too: [`Event::Invite`](crate::Event::Invite) (the caller draws the secret, and shows [`Code::new`]),
//! [`Event::Remove`](crate::Event::Remove), [`Event::TakeBack`](crate::Event::TakeBack) and [`Event::Close`](crate::Event::Close).
//!
//! A new data directory is closed, unless [`Config::open`](crate::Config) is set. Once there is a statement, that setting changes nothing.
//! [`Config::code`](crate::Config) is the invitation with which the node is started, at every start. Everything is stored in
//! [`Table::Roster`](crate::Table::Roster).
//!
//! Elsewhere: how the roster spreads is `swarm::rosters`; what each role may send is `node::rights`.

mod code;
mod greeting;
mod invitations;
mod roster;
mod secrets;
mod statement;

use std::collections::BTreeSet;

use ed25519_dalek::SigningKey;
use serde::de::DeserializeOwned;

use crate::codec::{self, DecodeError};
use crate::{NodeId, PROTOCOL, PlantedBug, Table, Write};

pub use self::code::{BadCode, Code, Secret};
pub use self::greeting::{APPEAL_BYTES_MAX, GREETING_BYTES_MAX, Greeting, NoEntry, Pass, Reply, Shown};
use self::invitations::Invitations;
pub use self::invitations::{INVITATIONS_MAX, Invitation};
pub use self::roster::{Role, Roster, STATEMENTS_MAX, Standing};
pub use self::secrets::SecretsRefused;
pub use self::statement::{InvitationUse, Statement, SwarmId};

/// Keys in [`Table::Roster`]. All others are two node ids: the one that says something, and the one that it is about.
const SWARM_KEY: &[u8] = b"swarm";
const PASS_KEY: &[u8] = b"pass";
const INVITATIONS_KEY: &[u8] = b"invitations";
/// Statements that one removal adds.
const REMOVALS_MAX: usize = STATEMENTS_MAX / 4;
/// Statements of a branch from which it admits no more volunteers. Their invitations may be public, and the rest is kept for trusted
/// machines and removals, which would otherwise push out earlier statements.
const VOLUNTEER_STATEMENTS_MAX: usize = STATEMENTS_MAX / 2;
/// Separates the ids of invitations from every other use of the key.
const INVITATION_ID_CONTEXT: &str = "swarm invitation id 1";
/// Size limit of a record read back from the store.
const RECORD_BYTES_MAX: usize = 1024 * 1024;

/// The record of a roster besides its statements: whether it is closed, its swarm, and the first machine.
type Heading = (bool, SwarmId, NodeId);

/// One node's knowledge of the admitted nodes: a plain value.
#[derive(Clone, Debug)]
pub struct Admission {
    me: NodeId,
    key: SigningKey,
    roster: Roster,
    invitations: Invitations,
    /// The invitation with which this node was started.
    code: Option<Code>,
    pass: Option<Pass>,
    /// The protocol version of this node.
    pub(crate) speaks: u16,
    /// The protocol version that a node needs.
    needs: u16,
    /// Nodes with an older protocol in their last record.
    outdated: BTreeSet<NodeId>,
    /// Statements that were not sent yet, as the stating node and the other one.
    news: Option<BTreeSet<(NodeId, NodeId)>>,
    /// Records to write before the change is sent; `None` if nothing has changed since the last call.
    writes: Option<Vec<Write>>,
    pub(crate) bug: Option<PlantedBug>,
}

/// Whether a node with these records is in a closed swarm; `open` is what [`Config::open`](crate::Config) says.
pub fn is_closed(records: &[(Table, Vec<u8>, Vec<u8>)], open: bool) -> bool {
    let heading = records.iter().find(|(table, key, _)| (*table, &**key) == (Table::Roster, SWARM_KEY));
    // A heading that cannot be read keeps the node from starting.
    let closed =
        heading.map(|(.., value)| codec::decode(value, RECORD_BYTES_MAX).is_ok_and(|(closed, ..): Heading| closed));
    !open && closed.unwrap_or(true)
}

/// Decodes a stored record; `None` if it names a role that this version does not have. Such a record admits no node.
fn decode_if_role_is_known<T: DeserializeOwned>(value: &[u8]) -> Result<Option<T>, DecodeError> {
    match codec::decode(value, RECORD_BYTES_MAX) {
        Err(DecodeError::Unknown(_)) => Ok(None),
        decoded => decoded.map(Some),
    }
}

/// Why a user's change of the roster has no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RosterChangeError {
    /// The node is still a member.
    #[error(
        "the machine is still in the swarm: this machine has made {STATEMENTS_MAX} statements, or has been removed itself; run the command on another one"
    )]
    NotRemoved,
    /// The node is still removed.
    #[error(
        "the removal cannot be undone while the machine that signed it is in the swarm; remove that one first, or let this one join with a new data directory"
    )]
    NotUndone,
}

/// A peer that may enter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// What it may do.
    pub role: Role,
    /// Whether the core has to admit it first, as when the roster does not list it yet.
    pub is_new: bool,
    /// For a node that was invited here.
    pub pass: Option<Pass>,
}

impl Admission {
    /// The admission of a node in an open swarm.
    pub fn new(key: SigningKey, code: Option<Code>) -> Self {
        let me = NodeId::from_bytes(key.verifying_key().to_bytes());
        let (roster, invitations) = (Roster::new(SwarmId::default(), me), Invitations::default());
        let (speaks, needs, outdated) = (PROTOCOL, 0, BTreeSet::new());
        let (news, writes) = (None, Some(Vec::new()));
        Self { me, key, roster, invitations, code, pass: None, speaks, needs, outdated, news, writes, bug: None }
    }

    // ---- the start

    /// Takes a record of [`Table::Roster`].
    pub(crate) fn restore(&mut self, key: &[u8], value: &[u8]) -> Result<(), DecodeError> {
        match (key, key.split_first_chunk::<32>()) {
            (SWARM_KEY, _) => self.roster.restore(codec::decode(value, RECORD_BYTES_MAX)?),
            // A copy of a data directory has the pass of the original.
            (PASS_KEY, _) => {
                self.pass =
                    Some(codec::decode(value, RECORD_BYTES_MAX)?).filter(|it: &Pass| it.role_of(self.me).is_some())
            }
            (INVITATIONS_KEY, _) => self.invitations = decode_if_role_is_known(value)?.unwrap_or_default(),
            (_, Some((by, about))) if about.len() == 32 => {
                let about = about.first_chunk().expect("its length was just looked at");
                let (by, about) = (NodeId::from_bytes(*by), NodeId::from_bytes(*about));
                if let Some(statement) = decode_if_role_is_known(value)? {
                    self.roster.note(by, about, statement);
                }
            }
            _ => return Err(DecodeError::Malformed("the roster has a key of no known kind".into())),
        }
        Ok(())
    }

    /// After the records: a node without a swarm, such as a new one or the copy of one that was alone, begins one.
    pub(crate) fn begin(&mut self, open: bool) {
        self.roster.review(self.bug);
        let is_copy =
            self.roster.first() != self.me && self.roster.is_alone(self.roster.first()) && self.pass.is_none();
        // No node was invited, and no user closed it.
        let may_open = open && self.roster.is_closed() && self.roster.is_empty();
        if self.roster.swarm() != SwarmId::default() && !is_copy && !may_open {
            return;
        }
        let me = self.me;
        self.change(|roster| {
            *roster = Roster::new(SwarmId::of_first(me), me);
            if !open {
                roster.close();
            }
        });
    }

    // ---- what the transport asks

    /// The nodes of the swarm.
    pub const fn roster(&self) -> &Roster {
        &self.roster
    }

    /// What a node may do; `None` when it may not even connect.
    pub fn role(&self, node: NodeId) -> Option<Role> {
        self.role_once_upgraded(node).filter(|_| !self.outdated.contains(&node))
    }

    fn role_once_upgraded(&self, node: NodeId) -> Option<Role> {
        match self.roster.get(node) {
            Some(standing) => standing.role,
            None if !self.roster.is_closed() || self.is_inviter(node) => Some(Role::Trusted),
            // The roster of a swarm that it has just joined is on its way.
            None if node == self.me => self.pass.as_ref().map_or(Some(Role::Trusted), |pass| pass.statement.role),
            None => None,
        }
    }

    /// Whether this node is a volunteer, or joined as one: the swarm can change the roster, but not what this node's owner agreed to.
    pub fn is_volunteering(&self) -> bool {
        let invited_as = self.pass.as_ref().and_then(|pass| pass.statement.role);
        [invited_as, self.role(self.me)].contains(&Some(Role::Volunteer))
    }

    /// Whether a node has any role.
    pub(crate) fn is_admitted(&self, node: NodeId) -> bool {
        self.role(node).is_some()
    }

    /// Whether this node was started with an invitation of `node`, or came in by one.
    pub fn is_inviter(&self, node: NodeId) -> bool {
        self.code.is_some_and(|code| code.is_by(node)) || self.pass.as_ref().is_some_and(|pass| pass.by == node)
    }

    /// The greeting of this node for a peer. Only the node that made an invitation receives its secret.
    pub fn greeting(&self, peer: NodeId) -> Greeting {
        let shows = match (&self.pass, self.code.filter(|code| code.is_by(peer))) {
            (Some(pass), None) => Shown::Pass(pass.clone()),
            (Some(pass), _) if pass.by == peer => Shown::Pass(pass.clone()),
            (_, Some(code)) => Shown::Code(code.secret()),
            (None, None) if !self.roster.is_closed() => Shown::Open,
            (None, None) => Shown::Nothing,
        };
        Greeting { speaks: self.speaks, swarm: self.is_settled().then_some(self.roster.swarm()), shows }
    }

    /// The answer to a peer that refuses this node because of a removal. A peer without a role gets no statement: any key can claim that.
    pub fn appeal(&self, peer: NodeId) -> Roster {
        match self.role_once_upgraded(peer) {
            Some(_) => self.roster.appeal(self.me),
            None => self.roster.only(&BTreeSet::new()),
        }
    }

    fn is_in(&self, swarm: SwarmId) -> bool {
        swarm == self.roster.swarm() || self.bug == Some(PlantedBug::JoinsOtherSwarms)
    }

    /// Whether this node is in a closed swarm with others, which it does not leave for another one.
    pub fn is_settled(&self) -> bool {
        self.roster.is_closed() && !self.roster.is_alone(self.me) && !self.roster.is_removed(self.me)
    }

    /// The same, in the swarm that this node was invited to, if it was.
    pub fn is_let_in(&self) -> bool {
        self.is_settled() && !self.waits_to_join()
    }

    /// Whether the node was invited, and has not reached its inviter yet.
    pub fn waits_to_join(&self) -> bool {
        self.code.is_some_and(|code| !self.roster.nodes().any(|(node, _)| code.is_by(node)))
    }

    /// Whether this node has the roster of a swarm in which its key has no place: the data directory is a copy.
    pub fn is_copy(&self) -> bool {
        self.roster.is_closed() && self.roster.get(self.me).is_none() && self.pass.is_none()
    }

    /// Judges a peer by its greeting. `now_unix_ms` is this node's own clock.
    pub fn judge(&self, peer: NodeId, greeting: &Greeting, now_unix_ms: u64) -> Result<Entry, NoEntry> {
        let has_forgotten = matches!(&greeting.shows, Shown::Pass(pass) if self.has_forgotten(peer, pass));
        let is_mine = |swarm: SwarmId| !self.roster.is_closed() || self.is_in(swarm) || has_forgotten;
        if !greeting.swarm.is_none_or(is_mine) {
            return Err(NoEntry::OtherSwarm);
        }
        if self.roster.is_removed(peer) {
            return Err(NoEntry::Removed);
        }
        if greeting.speaks < self.needs {
            return Err(NoEntry::Outdated);
        }
        if let Some(role) = self.role_once_upgraded(peer) {
            let pass = matches!(greeting.shows, Shown::Code(_)).then(|| self.pass_for(peer)).flatten();
            let needs_pass = pass.is_none() && self.is_invited_again(peer, greeting, now_unix_ms);
            return Ok(Entry { role, is_new: needs_pass || self.outdated.contains(&peer), pass });
        }
        let (role, inviter) = match &greeting.shows {
            Shown::Nothing | Shown::Open => return Err(NoEntry::Uninvited),
            Shown::Code(secret) => (self.invitations.find(*secret, now_unix_ms)?.role, self.me),
            Shown::Pass(pass) if !is_mine(pass.swarm) => return Err(NoEntry::OtherSwarm),
            Shown::Pass(pass) => {
                let role = pass.role_of(peer).ok_or(NoEntry::Uninvited)?;
                // The roster keeps the statement only if it lists the signer, which it may not while it is on its way.
                let is_by_trusted = self.roster.is_trusted(pass.by) && self.is_admitted(pass.by);
                match self.roster.is_removed(pass.by) {
                    true => return Err(NoEntry::RemovedInviter),
                    false if !is_by_trusted && !has_forgotten => return Err(NoEntry::UnknownInviter),
                    false => (role, pass.by),
                }
            }
        };
        // The statement in a pass was made already, within this limit.
        let invites_volunteer = role == Role::Volunteer && matches!(greeting.shows, Shown::Code(_));
        let max = if invites_volunteer { VOLUNTEER_STATEMENTS_MAX } else { STATEMENTS_MAX };
        if self.roster.has_room(inviter, max) {
            Ok(Entry { role, is_new: true, pass: None })
        } else {
            Err(NoEntry::Full)
        }
    }

    /// Whether a member has lost its records, and shows a valid invitation of this node for the role that it has. Only a pass tells it
    /// which swarm it is in, so this node admits it once more. The first machine derives that from its key.
    fn is_invited_again(&self, peer: NodeId, greeting: &Greeting, now_unix_ms: u64) -> bool {
        let (None, Shown::Code(secret)) = (greeting.swarm, &greeting.shows) else { return false };
        let Ok(invitation) = self.invitations.find(*secret, now_unix_ms) else { return false };
        let has_that_role = self.roster.get(peer).is_some_and(|standing| standing.role == Some(invitation.role));
        let max = if invitation.role == Role::Volunteer { VOLUNTEER_STATEMENTS_MAX } else { STATEMENTS_MAX };
        has_that_role && peer != self.roster.first() && self.roster.has_room(self.me, max)
    }

    /// Whether the pass of a peer shows that this node has lost its records: it knows its swarm by what it signed itself. Which machine
    /// was the first one is not signed, so it believes only a trusted peer.
    fn has_forgotten(&self, peer: NodeId, pass: &Pass) -> bool {
        pass.by == self.me && !self.is_settled() && pass.role_of(peer) == Some(Role::Trusted)
    }

    /// The pass of a node that this one let in.
    fn pass_for(&self, node: NodeId) -> Option<Pass> {
        let statement = self.roster.statement(self.me, node).filter(|it| it.role.is_some())?.clone();
        Some(Pass { by: self.me, first: self.roster.first(), swarm: self.roster.swarm(), statement })
    }

    // ---- changes

    /// Judges a peer, and lists it if it may enter.
    pub(crate) fn admit(&mut self, peer: NodeId, greeting: &Greeting, now_unix_ms: u64) -> Result<Entry, NoEntry> {
        let mut entry = self.judge(peer, greeting, now_unix_ms)?;
        if self.outdated.remove(&peer) {
            self.writes.get_or_insert_default(); // its place is known to the transport after that
            entry.is_new = false;
        }
        match &greeting.shows {
            Shown::Code(secret) if entry.is_new => {
                let invitation = Some(self.next_use(self.invitations.find(*secret, now_unix_ms)?));
                self.say(peer, Statement { invitation, ..Statement::admits(entry.role) });
                entry.pass = self.pass_for(peer);
                self.invitations.use_once(*secret);
                self.store_invitations();
            }
            Shown::Pass(pass) if entry.is_new && self.has_forgotten(peer, pass) => self.enter(pass, peer),
            Shown::Pass(pass) if entry.is_new => {
                self.change(|roster| roster.note(pass.by, peer, pass.statement.clone()))
            }
            _ => {}
        }
        // Its pass may come from an invitation that a removal has revoked.
        if self.roster.is_removed(peer) { Err(NoEntry::Removed) } else { Ok(entry) }
    }

    /// The next use of an invitation that this node accepts.
    fn next_use(&self, invitation: &Invitation) -> InvitationUse {
        // Keyed, because every member reads the id and the secret has only 60 bits.
        let key = blake3::derive_key(INVITATION_ID_CONTEXT, self.key.as_bytes());
        let hash = blake3::keyed_hash(&key, invitation.secret.as_bytes());
        let id = u64::from_le_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes"));
        let earlier = self.roster.said_by(self.me).filter_map(|(_, statement)| statement.invitation);
        let last = earlier.filter(|it| it.id == id).map(|it| it.number).max().unwrap_or(0);
        let sponsor = invitation.sponsor.map(|node| (node, self.roster.get(node).map_or(0, |it| it.round)));
        InvitationUse { id, number: last.saturating_add(1), sponsor }
    }

    /// Sets the protocol that jobs here need. Older nodes are kept out until they are upgraded.
    pub(crate) fn require(&mut self, needs: u16, outdated: impl IntoIterator<Item = NodeId>) {
        self.needs = needs;
        self.outdated = outdated.into_iter().collect();
        self.writes.get_or_insert_default();
    }

    /// Keeps out a node whose protocol is too old.
    pub(crate) fn keep_out(&mut self, node: NodeId) {
        self.outdated.insert(node);
        self.writes.get_or_insert_default();
    }

    /// The protocol version that a node needs.
    pub(crate) const fn needs(&self) -> u16 {
        self.needs
    }

    /// Takes the pass that the inviter of this node signed and sent. If this node was alone, its own swarm ends.
    pub(crate) fn join(&mut self, from: NodeId, pass: Pass) {
        // Every member has the inviter's statement, and could wrap it in a pass that names another first machine.
        let is_from_inviter = from == pass.by && self.is_inviter(from);
        if !is_from_inviter || self.role_once_upgraded(from) != Some(Role::Trusted) {
            return;
        }
        let (me, is_new) = (self.me, self.pass.as_ref() != Some(&pass));
        let may_move = pass.swarm == self.roster.swarm() || !self.is_settled();
        // Otherwise the inviter of a volunteer could turn on native commands there by sending another pass.
        let is_promotion =
            self.pass.as_ref().is_some_and(|old| old.by == pass.by && old.statement.role < pass.statement.role);
        if is_new && may_move && !is_promotion && pass.role_of(me).is_some() {
            self.enter(&pass, me);
            self.write(Write::put(Table::Roster, PASS_KEY, codec::encode(&pass)));
            self.pass = Some(pass);
        }
    }

    /// Notes what the pass of a node says, in its swarm. This may replace the roster and its first machine, so the sender of the pass
    /// must be trusted.
    fn enter(&mut self, pass: &Pass, node: NodeId) {
        self.change(|roster| {
            if pass.swarm != roster.swarm() || roster.get(pass.by).is_none() {
                *roster = Roster::new(pass.swarm, pass.first);
                roster.close();
            }
            roster.note(pass.by, node, pass.statement.clone());
        });
    }

    /// Remembers an invitation of this node.
    pub(crate) fn invite(&mut self, invitation: Invitation, now_unix_ms: u64) -> Result<(), String> {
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

    /// Removes a node, and with `with_invited` also those that it let in. Its statements about others no longer count, so this node repeats
    /// them, except removals of this node or of its inviters.
    pub fn remove(&mut self, node: NodeId, with_invited: bool) {
        let with = if with_invited { self.roster.let_in_by(node) } else { BTreeSet::new() };
        let my_way: BTreeSet<NodeId> = self.roster.way_to(self.me).collect();
        let is_gone = |other: &NodeId| *other == node || with.contains(other);
        let of_others = self.roster.statements().filter(|(by, _, it)| !is_gone(by) && it.role.is_some());
        let let_in_by_others: BTreeSet<NodeId> = of_others.map(|(_, about, _)| about).collect();
        let (first, rest): (Vec<_>, Vec<_>) = with.iter().partition(|gone| let_in_by_others.contains(gone));
        let removals = |gone: Vec<NodeId>| gone.into_iter().map(|gone| (gone, self.removal_of(gone, &is_gone)));
        let mut all: Vec<_> = removals([vec![node], first].concat()).collect();
        for (other, statement) in self.roster.said_by(node).filter(|(other, _)| *other != self.me && !is_gone(other)) {
            match self.roster.get(other).map(|it| it.role) {
                Some(None) if statement.removes && !my_way.contains(&other) => {
                    all.push((other, self.removal_of(other, &is_gone)))
                }
                // A statement with another role is not in effect, and must not take effect by this node's signature.
                Some(role @ Some(_))
                    if role == statement.role
                        && !statement.removes
                        && self.roster.statement(self.me, other).is_none() =>
                {
                    all.push((other, self.repetition_of(other, statement, &is_gone)));
                }
                _ => {}
            }
        }
        for (other, standing) in self.roster.nodes().filter(|(other, _)| *other != self.me && !is_gone(other)) {
            let is_sponsored = standing.sponsor() == Some(node) && standing.role.is_some();
            let admission = self.roster.statement(standing.invited_by, other);
            if let Some(admission) =
                admission.filter(|_| is_sponsored && self.roster.statement(self.me, other).is_none())
            {
                all.push((other, self.repetition_of(other, admission, &is_gone)));
            }
        }
        all.extend(removals(rest));
        // A thief may have invited thousands. They lose their place with it, even without a statement about them.
        all.truncate(REMOVALS_MAX);
        self.say_all(all);
    }

    /// The removal of a node. `is_gone` selects the nodes that lose their place at the same time.
    fn removal_of(&self, node: NodeId, is_gone: &dyn Fn(&NodeId) -> bool) -> Statement {
        let round = self.round_among_members(node, is_gone);
        // Its former role, so that it can be taken back when no other statement about it is left.
        let known = self.roster.statement(self.me, node).cloned().or_else(|| self.was(node)).unwrap_or_default();
        // Removing a volunteer is no ban: invitations for volunteers may be public.
        let invitation = self.last_known_use(node, is_gone).filter(|_| known.role == Some(Role::Trusted));
        Statement { removes: true, round, invitation, ..known }
    }

    /// The admission of a node by another one, as a statement of this node.
    fn repetition_of(&self, node: NodeId, admission: &Statement, is_gone: &dyn Fn(&NodeId) -> bool) -> Statement {
        let round = admission.round.min(self.round_among_members(node, is_gone).saturating_add(1));
        Statement { first: false, round, invitation: None, ..admission.clone() }
    }

    /// The last use of the invitation by which a node came, among those that admitted a present member.
    fn last_known_use(&self, node: NodeId, is_gone: &dyn Fn(&NodeId) -> bool) -> Option<InvitationUse> {
        let by_members = self.roster.about(node).filter(|(by, _)| self.roster.is_trusted(*by) && !is_gone(by));
        let (inviter, own_use) =
            by_members.filter_map(|(by, it)| Some((by, it.invitation?))).min_by_key(|(_, it)| it.number)?;
        let members = self.roster.nodes().filter(|(_, it)| it.role.is_some() && it.invited_by == inviter);
        let uses = members.filter_map(|(_, it)| it.invitation).filter(|it| it.id == own_use.id);
        let number = uses.map(|it| it.number).fold(own_use.number, u32::max);
        Some(InvitationUse { number, sponsor: None, ..own_use })
    }

    /// The latest round in which this node or a trusted member said something about a node. A thief may have chosen the last possible
    /// round, so statements that no longer count are ignored.
    fn round_among_members(&self, node: NodeId, is_gone: &dyn Fn(&NodeId) -> bool) -> u32 {
        let counts = |by: &NodeId| *by == self.me || (*by != node && self.roster.is_trusted(*by) && !is_gone(by));
        self.roster.about(node).filter(|(by, _)| counts(by)).map(|(_, it)| it.round).max().unwrap_or(0)
    }

    /// The present or former role of a node, in a statement as if this node had let it in.
    fn was(&self, node: NodeId) -> Option<Statement> {
        let standing = self.roster.get(node)?;
        let role = standing.role.or_else(|| self.roster.statement(standing.invited_by, node)?.role)?;
        Some(Statement { name: standing.name.clone(), ..Statement::admits(role) })
    }

    /// Takes back the removal of a node. Changes nothing if it fails.
    pub(crate) fn take_back(&mut self, node: NodeId) -> Result<(), RosterChangeError> {
        if !self.roster.is_removed(node) {
            return Ok(());
        }
        let was = self.was(node).ok_or(RosterChangeError::NotUndone)?;
        // The earliest round that works, so that later ones remain. Of two nodes that removed each other, neither is a member.
        let among_all = self.roster.about(node).map(|(_, it)| it.round).max().unwrap_or(0);
        for latest in [self.round_among_members(node, &|_| false), among_all] {
            let Some(round) = latest.checked_add(1) else { continue };
            let mut trial = self.clone();
            trial.say(node, Statement { round, ..was.clone() });
            if trial.roster.get(node).is_some_and(|it| it.role.is_some()) {
                *self = trial;
                return Ok(());
            }
        }
        Err(RosterChangeError::NotUndone)
    }

    /// Notes the name of a node that this one let in.
    pub(crate) fn name(&mut self, node: NodeId, name: &str) {
        let known = self.roster.statement(self.me, node).filter(|it| it.name.is_empty() && it.role.is_some());
        if let Some(known) = known.filter(|_| !name.is_empty()).cloned() {
            self.say(node, Statement { name: name.into(), ..known });
        }
    }

    /// Lists a node as one of the first, with its name.
    pub fn list_first(&mut self, node: NodeId, name: &str) {
        if self.roster.statement(self.me, node).is_none() {
            self.say(node, Statement { first: true, name: name.into(), ..Statement::admits(Role::Trusted) });
        }
    }

    /// Closes the swarm: from now on only listed nodes may enter.
    pub(crate) fn close(&mut self) {
        self.change(Roster::close);
    }

    /// Signs a statement about a node, and adds it to the roster.
    pub fn say(&mut self, about: NodeId, statement: Statement) {
        self.say_all(vec![(about, statement)]);
    }

    fn say_all(&mut self, all: Vec<(NodeId, Statement)>) {
        let (me, swarm, key) = (self.me, self.roster.swarm(), self.key.clone());
        self.change(|roster| {
            for (about, statement) in all {
                roster.note(me, about, statement.sign(swarm, about, &key));
            }
        });
    }

    /// Joins the roster of another node, from which this one takes it.
    pub fn learn(&mut self, other: &Roster) {
        let me = self.me;
        match (self.roster.is_closed(), other.is_closed()) {
            (true, _) if !self.is_in(other.swarm()) => return,
            // Open swarms that meet are one, and have one id before they are closed.
            (false, false) => {
                return self.change(|roster| roster.become_one_with(roster.swarm().min(other.swarm())));
            }
            _ => {}
        }
        let mut joined = self.roster.clone();
        if !joined.is_closed() {
            joined = Roster::new(other.swarm(), other.first());
            joined.close();
        }
        for (by, about, statement) in other.statements() {
            let is_known = joined.statement(by, about) == Some(statement);
            let is_forged = !is_known && !statement.is_by(by, other.swarm(), about);
            if !is_forged || self.bug == Some(PlantedBug::BelievesForgeries) {
                joined.note(by, about, statement.clone());
            }
        }
        joined.review(self.bug);
        // An open node that the others did not know when they closed their swarm is not part of it.
        if self.roster.is_closed() || joined.get(me).is_some() {
            self.change(|roster| *roster = joined);
        }
    }

    /// Changes the roster, and notes what to write and to send to others.
    fn change(&mut self, change: impl FnOnce(&mut Roster)) {
        let before = self.roster.clone();
        change(&mut self.roster);
        self.roster.review(self.bug);
        let key = |by: NodeId, about: NodeId| [*by.as_bytes(), *about.as_bytes()].concat();
        let gone = before.statements().filter(|(by, about, _)| self.roster.statement(*by, *about).is_none());
        let mut writes: Vec<_> = gone.map(|(by, about, _)| Write::remove(Table::Roster, key(by, about))).collect();
        let mut news = BTreeSet::new();
        for (by, about, it) in
            self.roster.statements().filter(|(by, about, it)| before.statement(*by, *about) != Some(it))
        {
            writes.push(Write::put(Table::Roster, key(by, about), codec::encode(it)));
            news.insert((by, about));
        }
        if self.roster.heading() != before.heading() {
            writes.push(Write::put(Table::Roster, SWARM_KEY, codec::encode(&self.roster.heading())));
        }
        if !writes.is_empty() {
            self.news.get_or_insert_default().append(&mut news);
            self.writes.get_or_insert_default().append(&mut writes);
        }
        // A trusted machine may know any invitation. A volunteer knows only one for volunteers, which stays valid.
        let is_newly_removed = |node: &NodeId| self.roster.is_removed(*node) && !before.is_removed(*node);
        let was_volunteer = |node: NodeId| self.was(node).is_some_and(|it| it.role == Some(Role::Volunteer));
        if self.roster.nodes().map(|(node, _)| node).filter(is_newly_removed).any(|node| !was_volunteer(node)) {
            self.revoke_invitations();
        }
    }

    /// The new statements since the last call.
    pub(crate) fn take_news(&mut self) -> Option<Roster> {
        self.news.take().map(|news| self.roster.only(&news))
    }

    /// The records to write since the last call; `None` if nothing has changed.
    pub(crate) fn take_writes(&mut self) -> Option<Vec<Write>> {
        self.writes.take()
    }

    fn write(&mut self, write: Write) {
        self.writes.get_or_insert_default().push(write);
    }

    fn store_invitations(&mut self) {
        self.write(Write::put(Table::Roster, INVITATIONS_KEY, codec::encode(&self.invitations)));
    }
}

#[cfg(test)]
mod tests;
