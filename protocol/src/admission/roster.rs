//! The roster: the statements of a swarm's machines about each other, and which machines are in it by these.
//!
//! Always true:
//! - it only grows: two rosters are joined by their union, in any order;
//! - a machine is in it if another one that is in it says so: a chain of statements that begins at the first machine;
//! - statements of a removed machine do not count: its remover repeats those that are right;
//! - statements of a machine that was never trusted are not kept, and those of a trusted one give way only to others of that kind;
//! - of machines that remove each other, the one nearest to the first machine by invitations stays, and of two at one distance neither;
//! - with its removal, all statements of a machine end, and so do those of the machines that it invited;
//! - an invitation that a removed machine knows admits no node that its remover did not know, even at an inviter that was offline.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{APPEAL_BYTES_MAX, InvitationUse, Statement, SwarmId};
use crate::{Hash, NodeId, PlantedBug, codec};

/// Statements of one machine and of those that it has invited, directly or not, so that a stolen one cannot fill the roster. The first
/// machine is counted alone.
pub const STATEMENTS_MAX: usize = 1024;

/// What a node may do.
// Ordered by rights: where two nodes let a third in with different roles, the lesser one counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
// The encoded names are covered by the signatures in stored rosters, so they cannot follow a rename.
pub enum Role {
    /// Runs tasks of jobs that opt in. Submits nothing, stores no replicas, and invites no other nodes.
    #[serde(rename = "helper")]
    Volunteer,
    /// May do everything: a machine of the swarm's owner.
    #[serde(rename = "own")]
    Trusted,
}

impl Role {
    /// The name that users read and type.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Volunteer => "volunteer",
            Self::Trusted => "trusted",
        }
    }
}

/// What the statements mean for one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Standing {
    /// What it may do; `None` once it was removed.
    pub role: Option<Role>,
    /// The node that let it in: itself, if it is one of the first.
    pub invited_by: NodeId,
    /// Its name when it came, for machines that are off; may be empty.
    pub name: String,
    /// The round of its admission.
    pub(super) round: u32,
    /// The invitation by which it came, if any.
    pub(super) invitation: Option<InvitationUse>,
    /// Invitations between the first machine and this one.
    distance: u32,
    /// The machine next to the first one through which it was invited; the limit is counted for that one.
    branch: NodeId,
}

impl Standing {
    /// The node that made its invitation, if its inviter only relayed that.
    pub(super) fn sponsor(&self) -> Option<NodeId> {
        Some(self.invitation?.sponsor?.0)
    }
}

/// The statements of a swarm's machines about each other.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Roster {
    closed: bool,
    swarm: SwarmId,
    /// The machine from which all invitations come.
    first: NodeId,
    /// By the node that says it, then by the node that it is about.
    said: BTreeMap<NodeId, BTreeMap<NodeId, Statement>>,
    #[serde(skip)]
    standings: BTreeMap<NodeId, Standing>,
}

/// Removals that count: the removed node, the nodes that removed it, and whether it had invited each of these, directly or not.
type Removals = BTreeMap<NodeId, BTreeMap<NodeId, bool>>;
/// Removals that are stated: the distance of the removing node from the first machine, its id, and the removed node.
type Said = BTreeSet<(u32, NodeId, NodeId)>;

/// Admissions that a removal has revoked: the inviter, and the node that it admitted.
type RevokedAdmissions = BTreeSet<(NodeId, NodeId)>;

/// Ignores `first`: if a swarm was closed on several machines at once, nodes differ on which was the first.
impl PartialEq for Roster {
    fn eq(&self, other: &Self) -> bool {
        (self.closed, self.swarm, &self.said) == (other.closed, other.swarm, &other.said)
    }
}

impl Eq for Roster {}

impl Roster {
    /// The roster of a swarm without statements.
    pub(super) fn new(swarm: SwarmId, first: NodeId) -> Self {
        let (said, standings) = (BTreeMap::new(), BTreeMap::new());
        let mut roster = Self { closed: false, swarm, first, said, standings };
        roster.review(None);
        roster
    }

    /// Whether only listed nodes may enter.
    pub const fn is_closed(&self) -> bool {
        self.closed
    }

    /// The id of the swarm.
    pub const fn swarm(&self) -> SwarmId {
        self.swarm
    }

    pub(super) const fn first(&self) -> NodeId {
        self.first
    }

    /// The record besides the statements.
    pub(super) const fn heading(&self) -> (bool, SwarmId, NodeId) {
        (self.closed, self.swarm, self.first)
    }

    pub(super) const fn restore(&mut self, (closed, swarm, first): (bool, SwarmId, NodeId)) {
        (self.closed, self.swarm, self.first) = (closed, swarm, first);
    }

    /// What is known of a node.
    pub fn get(&self, node: NodeId) -> Option<&Standing> {
        self.standings.get(&node)
    }

    /// Whether a node was removed.
    pub fn is_removed(&self, node: NodeId) -> bool {
        self.get(node).is_some_and(|standing| standing.role.is_none())
    }

    /// Whether a node is listed as trusted.
    pub(super) fn is_trusted(&self, node: NodeId) -> bool {
        self.get(node).is_some_and(|standing| standing.role == Some(Role::Trusted))
    }

    /// Every listed node, removed ones included.
    pub fn nodes(&self) -> impl Iterator<Item = (NodeId, &Standing)> {
        self.standings.iter().map(|(node, standing)| (*node, standing))
    }

    /// Whether no other node is in the swarm.
    pub fn is_alone(&self, me: NodeId) -> bool {
        self.nodes().all(|(node, standing)| node == me || standing.role.is_none())
    }

    /// Nodes that this one let in or sponsored, directly or by others, and that were not removed.
    pub fn let_in_by(&self, node: NodeId) -> BTreeSet<NodeId> {
        let mut found = BTreeSet::from([node]);
        loop {
            let came_by_found = |(other, standing): &(NodeId, &Standing)| {
                let inviter = self.way_to(*other).nth(1);
                !found.contains(other) && inviter.into_iter().chain(standing.sponsor()).any(|by| found.contains(&by))
            };
            let more: Vec<_> = self.nodes().filter(came_by_found).map(|(other, _)| other).collect();
            if more.is_empty() {
                break;
            }
            found.extend(more);
        }
        found.retain(|other| *other != node && !self.is_removed(*other));
        found
    }

    /// The machine on which the removal of `node` by `by` has to be repeated, so that `node` cannot remove `by` in turn: the first one.
    pub fn to_confirm(&self, by: NodeId, node: NodeId) -> Option<NodeId> {
        let first = self.get(self.first).filter(|first| first.role.is_some() && node != self.first)?;
        let is_nearer = self.get(by)?.distance < self.get(node)?.distance;
        (!is_nearer && first.distance < self.get(node)?.distance).then_some(self.first)
    }

    /// The node itself, its inviter, the inviter of that one, and so on.
    pub(super) fn way_to(&self, node: NodeId) -> impl Iterator<Item = NodeId> {
        way(&self.standings, node)
    }

    /// What one node says of another.
    pub(super) fn statement(&self, by: NodeId, about: NodeId) -> Option<&Statement> {
        self.said.get(&by)?.get(&about)
    }

    /// Everything that was said of a node, and by which nodes.
    pub(super) fn about(&self, node: NodeId) -> impl Iterator<Item = (NodeId, &Statement)> {
        self.said.iter().filter_map(move |(by, said)| Some((*by, said.get(&node)?)))
    }

    /// The nodes that a node has statements about.
    pub(super) fn said_by(&self, node: NodeId) -> impl Iterator<Item = (NodeId, &Statement)> {
        self.said.get(&node).into_iter().flatten().map(|(about, it)| (*about, it))
    }

    /// Names the content.
    pub fn digest(&self) -> Hash {
        Hash::of(&codec::encode(&(self.closed, self.swarm, &self.said)))
    }

    pub(super) const fn close(&mut self) {
        self.closed = true;
    }

    /// Takes the id of another open swarm, with which this one has merged.
    pub(super) const fn become_one_with(&mut self, swarm: SwarmId) {
        self.swarm = swarm;
    }

    /// Whether one node may add a statement if its branch may have `max`. Statements that do not count give way to it.
    pub(super) fn has_room(&self, by: NodeId, max: usize) -> bool {
        let branch = self.get(by).map(|it| it.branch);
        let counting = self.said.iter().filter(|(by, _)| self.is_trusted(**by));
        let of_branch = counting.filter(|(by, _)| self.get(**by).map(|it| it.branch) == branch);
        of_branch.map(|(_, said)| said.len()).sum::<usize>() < max
    }

    /// How many statements it has.
    pub fn len(&self) -> usize {
        self.said.values().map(BTreeMap::len).sum()
    }

    /// Whether nothing was said.
    pub fn is_empty(&self) -> bool {
        self.said.is_empty()
    }

    /// Adds a statement whose signature was checked.
    pub fn note(&mut self, by: NodeId, about: NodeId, statement: Statement) {
        let said = self.said.entry(by).or_default();
        if said.get(&about).is_none_or(|known| statement.rank() > known.rank()) {
            said.insert(about, statement);
        }
    }

    /// The part of it with these statements: which node says it, and about which.
    pub(super) fn only(&self, wanted: &BTreeSet<(NodeId, NodeId)>) -> Self {
        let mut part = Self { said: BTreeMap::new(), standings: BTreeMap::new(), ..*self };
        for (by, about) in wanted {
            if let Some(statement) = self.statement(*by, *about) {
                part.said.entry(*by).or_default().insert(*about, statement.clone());
            }
        }
        part
    }

    /// The part with which `me` answers a refusal for a removal, within [`APPEAL_BYTES_MAX`]. Statements that can void a removal come
    /// first: those about `me` and its inviters, then removals of trusted nodes with what their removers repeated.
    pub(super) fn appeal(&self, me: NodeId) -> Self {
        let about_my_way = self.way_to(me).flat_map(|node| self.about(node).map(move |(by, _)| (by, node)));
        let removals = self.statements().filter(|(.., it)| it.removes && it.role != Some(Role::Volunteer));
        let removals = removals.flat_map(|(by, removed, _)| {
            let repeated = self.said_by(removed).map(|(about, _)| about);
            [removed].into_iter().chain(repeated).map(move |about| (by, about))
        });
        let decisive = about_my_way.chain(removals).filter(|(by, _)| self.is_trusted(*by));
        // The peer may not know the signer yet.
        let admissions_of = |by| self.way_to(by).filter_map(|node| Some((self.get(node)?.invited_by, node)));
        let decisive = decisive.flat_map(|(by, about)| admissions_of(by).chain([(by, about)]));

        let mut wanted = BTreeSet::new();
        let mut bytes = codec::encode(&self.only(&wanted)).len();
        for (by, about) in decisive.chain(self.statements().map(|(by, about, _)| (by, about))) {
            let Some(statement) = self.statement(by, about).filter(|_| !wanted.contains(&(by, about))) else {
                continue;
            };
            // An upper bound: the roster names each signer only once.
            bytes += codec::encode(&(by, [(about, statement)])).len();
            if bytes > APPEAL_BYTES_MAX {
                break;
            }
            wanted.insert((by, about));
        }
        self.only(&wanted)
    }

    /// Cuts it into parts of at most `max` statements.
    pub(crate) fn parts(&self, max: usize) -> Vec<Self> {
        let all: Vec<_> = self.statements().map(|(by, about, _)| (by, about)).collect();
        let chunks = all.chunks(max).map(|part| part.iter().copied().collect());
        let parts: Vec<_> = chunks.map(|wanted| self.only(&wanted)).collect();
        if parts.is_empty() { vec![self.clone()] } else { parts }
    }

    /// All statements, as the stating node and the other one.
    pub(super) fn statements(&self) -> impl Iterator<Item = (NodeId, NodeId, &Statement)> {
        self.said.iter().flat_map(|(by, said)| said.iter().map(|(about, statement)| (*by, *about, statement)))
    }

    // ---- which nodes are in the swarm by what was said

    /// Determines which nodes are in the swarm, and drops statements that do not count or exceed the limit.
    pub(super) fn review(&mut self, bug: Option<PlantedBug>) {
        loop {
            self.standings = self.judge(bug);
            let known = self.len();
            self.forget_surplus(bug);
            // Otherwise nodes that reviewed the same statements once and twice would differ.
            if self.len() == known {
                return;
            }
        }
    }

    /// Statements of nodes nearer to the first machine come first, and those of nodes that are no longer trusted last, so that a thief
    /// does not crowd out its inviter.
    fn forget_surplus(&mut self, bug: Option<PlantedBug>) {
        let ever_trusted = self.ever_trusted();
        let signers = self.nodes().filter(|(by, _)| ever_trusted.contains(by));
        let in_order: BTreeMap<_, _> =
            signers.map(|(by, it)| ((!self.is_trusted(by), it.distance, by), it.branch)).collect();
        let (mut room, mut kept) = (BTreeMap::<NodeId, usize>::new(), BTreeMap::new());
        for ((.., by), branch) in in_order {
            let Some(said) = self.said.remove(&by) else { continue };
            let room = room.entry(branch).or_insert(STATEMENTS_MAX);
            let max = if bug == Some(PlantedBug::BelievesFloods) { usize::MAX } else { *room };
            let said: BTreeMap<_, _> = said.into_iter().take(max).collect();
            *room = room.saturating_sub(said.len());
            kept.extend((!said.is_empty()).then_some((by, said)));
        }
        self.said = kept;
    }

    /// The nodes that are trusted, or would be without removals and lesser roles: their statements may count again.
    fn ever_trusted(&self) -> BTreeSet<NodeId> {
        let mut found = BTreeSet::new();
        let trusted = self.standings.keys().copied().filter(|node| self.is_trusted(*node));
        let mut next: Vec<_> = trusted.chain([self.first]).collect();
        while let Some(node) = next.pop() {
            if found.insert(node) {
                next.extend(
                    self.said_by(node).filter(|(_, it)| it.role == Some(Role::Trusted)).map(|(about, _)| about),
                );
            }
        }
        found
    }

    /// Lets removals count in turn: first those by nodes whose place is in no doubt, then that where the node in doubt is nearest to the
    /// first machine.
    fn judge(&self, bug: Option<PlantedBug>) -> BTreeMap<NodeId, Standing> {
        let (mut counts, mut revoked) = (Removals::new(), RevokedAdmissions::new());
        loop {
            let (standings, mut open) = self.walk(&counts, &revoked, bug);
            let implied = self.implied_removals(&standings, &open);
            open.retain(|(_, by, node)| counts.get(node).is_none_or(|known| !known.contains_key(by)));
            open.extend(&implied);
            let doubts = Doubts::of(&standings, &open);
            let open: BTreeSet<_> = open.into_iter().map(|it| (doubts.about(it.1, it.2), it)).collect();
            let Some((least, first)) = open.first().copied() else { return standings };
            let counts_now = |(doubt, (_, by, node)): &(Option<Doubt>, (u32, NodeId, NodeId))| match least {
                None => doubt.is_none(),
                // Otherwise a removed node would come back by removing its remover.
                Some((distance, doubted)) => {
                    (*by, *node) == (first.1, first.2) || (*doubt, *node) == (Some((distance, first.2)), doubted)
                }
            };
            for (_, removal @ (_, by, node)) in open.iter().filter(|it| counts_now(it)) {
                if implied.contains(removal) {
                    revoked.insert((standings[node].invited_by, *node));
                    continue;
                }
                let came_by_it = way(&standings, *by).any(|it| it == *node);
                counts.entry(*node).or_default().insert(*by, came_by_it);
            }
        }
    }

    /// The removals that follow from the stated ones: of members that came by an invitation which a removed node knows, and of which its
    /// remover did not know. They may be the removed machine with a new key.
    fn implied_removals(&self, standings: &BTreeMap<NodeId, Standing>, stated: &Said) -> Said {
        let mut implied = Said::new();
        if stated.is_empty() {
            return implied;
        }
        let (mut by_invitation, mut by_sponsor) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::<_, Vec<_>>::new());
        for (node, standing) in standings {
            let Some(InvitationUse { id, number, sponsor }) = standing.invitation else { continue };
            by_invitation.entry(id).or_default().push((*node, number));
            if let Some((sponsor, round)) = sponsor {
                by_sponsor.entry(sponsor).or_default().push((*node, round));
            }
        }
        for &(distance, by, removed) in stated {
            let Some(removal) = self.statement(by, removed) else { continue };
            let mut suspects = Vec::new();
            if let Some(last_known) = removal.invitation {
                let uses = by_invitation.get(&last_known.id).into_iter().flatten();
                suspects.extend(uses.filter(|(_, number)| *number > last_known.number).map(|(node, _)| *node));
            }
            // A node that was taken back sponsors others in a later round.
            let sponsored = by_sponsor.get(&removed).into_iter().flatten();
            suspects.extend(sponsored.filter(|(_, round)| *round <= removal.round).map(|(node, _)| *node));
            let mut visited = BTreeSet::new();
            while let Some(node) = suspects.pop() {
                let is_vouched_for = node == by || self.statement(by, node).is_some();
                if is_vouched_for || !visited.insert(node) {
                    continue;
                }
                suspects.extend(by_sponsor.get(&node).into_iter().flatten().map(|(node, _)| *node));
                if standings[&node].role.is_some() {
                    implied.insert((distance, by, node));
                }
            }
        }
        implied
    }

    /// Goes from the first machine along the statements that count while these removals do. Returns the nodes that it meets, and the
    /// removals by them.
    fn walk(
        &self,
        removals: &Removals,
        revoked: &RevokedAdmissions,
        bug: Option<PlantedBug>,
    ) -> (BTreeMap<NodeId, Standing>, Said) {
        let (mut standings, mut open) = (BTreeMap::<NodeId, Standing>::new(), BTreeSet::new());
        let mut next = BTreeSet::from([(0, Some(Role::Trusted), self.first, self.first)]);
        while let Some((distance, role, by, node)) = next.pop_first() {
            let is_by_member = |_: &&Statement| by == node || standings.get(&by).is_some_and(|it| it.role.is_some());
            let statement = self.statement(by, node).filter(is_by_member);
            // No machine ends its own removal.
            let round = statement.filter(|_| by != node).map_or(0, |it| it.round);
            let removed_by = removals.get(&node).into_iter().flat_map(BTreeMap::keys);
            let mut removed_by = removed_by.filter_map(|by| self.statement(*by, node));
            let role = role.filter(|_| removed_by.all(|it| it.round < round) && !revoked.contains(&(by, node)));
            if standings.get(&node).is_some_and(|known| known.role.is_some() || role.is_none()) {
                continue;
            }
            let invited_by = if distance == 0 { node } else { by };
            let branch = standings.get(&by).filter(|_| distance > 1).map_or(node, |it| it.branch);
            let name = statement.map(|it| it.name.clone()).unwrap_or_default();
            // The first machines came by no invitation, whatever they say.
            let invitation = statement.filter(|_| distance > 0).and_then(|it| it.invitation);
            standings.insert(node, Standing { role, invited_by, name, round, invitation, distance, branch });
            let counts = role == Some(Role::Trusted) || bug == Some(PlantedBug::BelievesTheRemoved);
            for (about, it) in self.said.get(&node).filter(|_| counts).into_iter().flatten() {
                if it.role.is_some() {
                    next.insert((distance + u32::from(distance > 0 || !it.first), it.role, node, *about));
                }
                if it.removes {
                    open.insert((distance, node, *about));
                }
            }
            if next.is_empty() {
                next.extend(heirs(&standings, removals));
            }
        }
        (standings, open)
    }
}

/// The node itself, its inviter, the inviter of that one, and so on.
fn way(standings: &BTreeMap<NodeId, Standing>, node: NodeId) -> impl Iterator<Item = NodeId> {
    // Two nodes may have invited each other, so each step must lead nearer to the first machine.
    let nearer = move |node: &NodeId| {
        let it = standings.get(node)?;
        standings.get(&it.invited_by).filter(|inviter| inviter.distance < it.distance).map(|_| it.invited_by)
    };
    core::iter::successors(Some(node), nearer)
}

/// A node whose removal is open: how far it is from the first machine, and which it is.
type Doubt = (u32, NodeId);

/// Which removals put the places of others in doubt.
struct Doubts<'a> {
    standings: &'a BTreeMap<NodeId, Standing>,
    /// The way of each node that removes others.
    ways: BTreeMap<NodeId, Vec<NodeId>>,
    /// By the removed node.
    removers: BTreeMap<NodeId, Vec<NodeId>>,
}

impl<'a> Doubts<'a> {
    fn of(standings: &'a BTreeMap<NodeId, Standing>, open: &Said) -> Self {
        let ways = open.iter().map(|(_, by, _)| (*by, way(standings, *by).collect())).collect();
        let mut removers = BTreeMap::<_, Vec<_>>::new();
        for (_, by, node) in open {
            removers.entry(*node).or_default().push(*by);
        }
        Self { standings, ways, removers }
    }

    /// The node nearest to the first machine with which `by` would lose its place: itself, or one by which it came. Not the one that it
    /// removes, nor one that only nodes remove which came by the same.
    fn about(&self, by: NodeId, node: NodeId) -> Option<Doubt> {
        let is_doubted = |it: &NodeId| {
            let mine = self.below(by, *it);
            let mut removers = self.removers.get(it).into_iter().flatten();
            removers.any(|other| !self.below(*other, *it).iter().any(|common| mine.contains(common)))
        };
        let doubted = self.ways[&by].iter().filter(|it| **it != node && is_doubted(it));
        doubted.filter_map(|it| Some((self.standings.get(it)?.distance, *it))).min()
    }

    /// The way of a node, as far as it does not lead by another.
    fn below(&self, node: NodeId, other: NodeId) -> &[NodeId] {
        let way = &self.ways[&node];
        &way[..way.iter().position(|it| *it == other).unwrap_or(way.len())]
    }
}

/// Nodes that removed their own inviter take its place, unless another node has removed it, too.
fn heirs(standings: &BTreeMap<NodeId, Standing>, removals: &Removals) -> BTreeSet<(u32, Option<Role>, NodeId, NodeId)> {
    let is_in = |node: &NodeId| standings.get(node).is_some_and(|it| it.role.is_some());
    let orphaned = removals.iter().filter(|(_, by)| by.iter().all(|(by, came_by_it)| *came_by_it && !is_in(by)));
    let places = orphaned.filter_map(|(node, by)| Some((*node, standings.get(node)?.distance + 1, by)));
    let heirs =
        places.flat_map(|(node, distance, by)| by.keys().map(move |heir| (distance, Some(Role::Trusted), node, *heir)));
    heirs.filter(|(.., heir)| !standings.contains_key(heir)).collect()
}
