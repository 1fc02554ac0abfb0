//! The roster: signed statements that nodes make about each other, and the membership derived from
//! them.
//!
//! Invariants:
//! - Merging is set union, in any order. The roster only grows, except that an inviter can let its
//!   admissions of temporary nodes expire.
//! - A node is a member if a chain of admission statements leads to it from the founder, the node
//!   that created the swarm.
//! - A removed node's statements are void; its remover reissues the valid ones.
//! - Statements by nodes that were never trusted are dropped, and those of a trusted node are
//!   evicted only by those of other trusted nodes.
//! - If nodes remove each other, the one closest to the founder in the invitation tree stays. At
//!   equal distance, neither stays.
//! - Removing a node voids all its statements and those of the nodes that it invited.
//! - An invitation known to a removed node admits no node that the remover did not know, even
//!   through an inviter that was offline.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::statement::{EXPIRY_SUBJECT, ExpiredAdmissions};
use super::{APPEAL_BYTES_MAX, InvitationRedemption, SignedRosterChange, SwarmId};
use crate::{Hash, NodeId, PlantedBug, codec};

/// Maximum number of admissions and removals that one branch of the invitation tree (a node and all
/// that it invited, transitively) may sign, so that a compromised node cannot fill the roster. The
/// founder is a branch of its own.
pub const STATEMENTS_MAX: usize = 1024;

/// A node's level of privilege in the swarm.
// Ordered by privilege: if two nodes admit a third with different roles, the lower one applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
// The encoded names are covered by the signatures in stored rosters, so they cannot follow a
// rename.
pub enum Role {
    /// Runs tasks of jobs that opt in. Submits nothing, stores no replicas, and invites no other
    /// nodes.
    #[serde(rename = "helper")]
    Volunteer,
    /// Trusted to compute and to submit jobs, but expected to vanish, like the nodes of a cluster
    /// allocation. Stores no replicas, is no part of a majority, and cannot change the roster.
    #[serde(rename = "temporary")]
    Temporary,
    /// Has all privileges: a machine that belongs to the swarm's owner.
    #[serde(rename = "own")]
    Trusted,
}

impl Role {
    /// The role's name in the CLI.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Volunteer => "volunteer",
            Self::Temporary => "temporary",
            Self::Trusted => "trusted",
        }
    }

    /// Whether the node may see all jobs, and its results are believed.
    pub const fn is_trusted(self) -> bool {
        matches!(self, Self::Temporary | Self::Trusted)
    }

    /// Whether the node stores replicas, counts towards a majority, and may change the roster.
    pub const fn is_permanent(self) -> bool {
        matches!(self, Self::Trusted)
    }
}

/// A node's membership status, derived from the roster's statements.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RosterEntry {
    /// `None` if the node was removed.
    pub role: Option<Role>,
    /// The node's inviter. A founding member is its own inviter.
    pub invited_by: NodeId,
    /// The node's name at admission, displayed while it is offline. May be empty.
    pub name: String,
    /// The round in which the node was admitted. The round increases each time that a removal of
    /// the node is undone.
    pub(super) round: u32,
    /// The invitation that admitted the node, if any.
    pub(super) invitation: Option<InvitationRedemption>,
    /// Number of invitation hops from the founder.
    distance: u32,
    /// The node's ancestor directly below the founder in the invitation tree. [`STATEMENTS_MAX`]
    /// applies per branch.
    branch: NodeId,
}

impl RosterEntry {
    /// The node that created the invitation that this node joined with, if the inviter only
    /// accepted it on that node's behalf.
    pub(super) fn sponsor(&self) -> Option<NodeId> {
        Some(self.invitation?.sponsor?.0)
    }
}

/// The signed admissions and removals that determine a swarm's membership.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Roster {
    closed: bool,
    swarm: SwarmId,
    /// The node that created the swarm: the root of the invitation tree.
    founder: NodeId,
    /// Keyed by signer, then by subject.
    statements: BTreeMap<NodeId, BTreeMap<NodeId, SignedRosterChange>>,
    #[serde(skip)]
    entries: BTreeMap<NodeId, RosterEntry>,
}

/// Removals in effect: removed node → remover → whether the removed node had invited the remover,
/// directly or transitively.
type EffectiveRemovals = BTreeMap<NodeId, BTreeMap<NodeId, bool>>;
/// Removal statements, as (remover's distance from the founder, remover, removed node).
type StatedRemovals = BTreeSet<(u32, NodeId, NodeId)>;

/// Admissions revoked by a removal, as (inviter, admitted node).
type RevokedAdmissions = BTreeSet<(NodeId, NodeId)>;

/// Ignores `founder`: nodes disagree on it if the swarm was closed on several nodes concurrently.
impl PartialEq for Roster {
    fn eq(&self, other: &Self) -> bool {
        (self.closed, self.swarm, &self.statements)
            == (other.closed, other.swarm, &other.statements)
    }
}

impl Eq for Roster {}

impl Roster {
    /// Creates an open roster without statements.
    pub(super) fn new(swarm: SwarmId, founder: NodeId) -> Self {
        let statements = BTreeMap::new();
        let entries = BTreeMap::new();
        let mut roster = Self {
            closed: false,
            swarm,
            founder,
            statements,
            entries,
        };
        roster.recompute(None);
        roster
    }

    /// Whether only nodes in the roster are admitted.
    pub const fn is_closed(&self) -> bool {
        self.closed
    }

    pub const fn swarm(&self) -> SwarmId {
        self.swarm
    }

    pub(super) const fn founder(&self) -> NodeId {
        self.founder
    }

    /// The roster's metadata, which is stored separately from the statements.
    pub(super) const fn header(&self) -> (bool, SwarmId, NodeId) {
        (self.closed, self.swarm, self.founder)
    }

    pub(super) const fn restore(&mut self, (closed, swarm, founder): (bool, SwarmId, NodeId)) {
        (self.closed, self.swarm, self.founder) = (closed, swarm, founder);
    }

    pub fn get(&self, node: NodeId) -> Option<&RosterEntry> {
        self.entries.get(&node)
    }

    pub fn is_removed(&self, node: NodeId) -> bool {
        self.get(node).is_some_and(|entry| entry.role.is_none())
    }

    /// Whether a node is listed as trusted and permanent, so that its statements count.
    pub(super) fn is_trusted(&self, node: NodeId) -> bool {
        self.get(node)
            .is_some_and(|entry| entry.role == Some(Role::Trusted))
    }

    /// Every listed node, removed ones included.
    pub fn nodes(&self) -> impl Iterator<Item = (NodeId, &RosterEntry)> {
        self.entries.iter().map(|(node, entry)| (*node, entry))
    }

    /// Whether the swarm has no member other than `me`.
    pub fn is_alone(&self, me: NodeId) -> bool {
        self.nodes()
            .all(|(node, entry)| node == me || entry.role.is_none())
    }

    /// The current members that joined through `node`, directly or transitively: those that it
    /// admitted, and those that another node admitted with an invitation that it created.
    pub fn invited_descendants(&self, node: NodeId) -> BTreeSet<NodeId> {
        let mut found = BTreeSet::from([node]);
        loop {
            let came_by_found = |(other, entry): &(NodeId, &RosterEntry)| {
                let inviter = self.invitation_chain(*other).nth(1);
                !found.contains(other)
                    && inviter
                        .into_iter()
                        .chain(entry.sponsor())
                        .any(|by| found.contains(&by))
            };
            let more: Vec<_> = self
                .nodes()
                .filter(came_by_found)
                .map(|(other, _)| other)
                .collect();
            if more.is_empty() {
                break;
            }
            found.extend(more);
        }
        found.retain(|other| *other != node && !self.is_removed(*other));
        found
    }

    /// Returns the founder if it should also sign `by`'s removal of `node`. When two nodes remove
    /// each other, the one closer to the founder in the invitation tree stays, so unless `by` is
    /// closer, `node` could retaliate by removing `by`.
    pub fn node_to_confirm_removal(&self, by: NodeId, node: NodeId) -> Option<NodeId> {
        let first = self
            .get(self.founder)
            .filter(|first| first.role.is_some() && node != self.founder)?;
        let is_nearer = self.get(by)?.distance < self.get(node)?.distance;
        (!is_nearer && first.distance < self.get(node)?.distance).then_some(self.founder)
    }

    /// Iterates from `node` through its inviters towards the founder.
    pub(super) fn invitation_chain(&self, node: NodeId) -> impl Iterator<Item = NodeId> {
        chain_to_founder(&self.entries, node)
    }

    /// The statement signed by `by` about `about`.
    pub(super) fn statement(&self, by: NodeId, about: NodeId) -> Option<&SignedRosterChange> {
        self.statements.get(&by)?.get(&about)
    }

    /// Which of its admissions of temporary nodes `by` has declared expired.
    pub(super) fn expired_admissions(&self, by: NodeId) -> Option<&ExpiredAdmissions> {
        self.statement(by, EXPIRY_SUBJECT)?.expired.as_deref()
    }

    /// Whether `statement` is an admission that its signer `by` has declared expired.
    pub(super) fn has_expired(&self, by: NodeId, statement: &SignedRosterChange) -> bool {
        self.expired_admissions(by)
            .is_some_and(|expired| expired.covers(statement))
    }

    /// All statements about `node`, with their signers.
    pub(super) fn statements_about(
        &self,
        node: NodeId,
    ) -> impl Iterator<Item = (NodeId, &SignedRosterChange)> {
        self.statements
            .iter()
            .filter_map(move |(by, statements)| Some((*by, statements.get(&node)?)))
    }

    /// All statements signed by `node`, with their subjects.
    pub(super) fn statements_by(
        &self,
        node: NodeId,
    ) -> impl Iterator<Item = (NodeId, &SignedRosterChange)> {
        self.statements
            .get(&node)
            .into_iter()
            .flatten()
            .map(|(about, it)| (*about, it))
    }

    /// A hash of the roster's content, for comparing replicas.
    pub fn digest(&self) -> Hash {
        Hash::of(&codec::encode(&(self.closed, self.swarm, &self.statements)))
    }

    pub(super) const fn close(&mut self) {
        self.closed = true;
    }

    /// Adopts the id of another open swarm after merging with it.
    pub(super) const fn set_swarm_id(&mut self, swarm: SwarmId) {
        self.swarm = swarm;
    }

    /// Whether the branch of the invitation tree that contains `by` has signed fewer than `max`
    /// statements. Void statements, whose signer is no longer trusted, are not counted, since they
    /// can be evicted.
    pub(super) fn has_capacity(&self, by: NodeId, max: usize) -> bool {
        let branch = self.get(by).map(|it| it.branch);
        let counting = self
            .statements
            .iter()
            .filter(|(by, _)| self.is_trusted(**by));
        let of_branch = counting.filter(|(by, _)| self.get(**by).map(|it| it.branch) == branch);
        of_branch
            .map(|(_, statements)| statements.len())
            .sum::<usize>()
            < max
    }

    /// The number of statements.
    pub fn len(&self) -> usize {
        self.statements.values().map(BTreeMap::len).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.statements.is_empty()
    }

    /// Adds a statement. The caller must have verified its signature.
    pub fn insert_statement(&mut self, by: NodeId, about: NodeId, statement: SignedRosterChange) {
        let statements = self.statements.entry(by).or_default();
        if statements
            .get(&about)
            .is_none_or(|known| statement.rank() > known.rank())
        {
            statements.insert(about, statement);
        }
    }

    /// A copy of the roster with only the given (signer, subject) statements.
    pub(super) fn subset(&self, wanted: &BTreeSet<(NodeId, NodeId)>) -> Self {
        let mut part = Self {
            statements: BTreeMap::new(),
            entries: BTreeMap::new(),
            ..*self
        };
        for (by, about) in wanted {
            if let Some(statement) = self.statement(*by, *about) {
                part.statements
                    .entry(*by)
                    .or_default()
                    .insert(*about, statement.clone());
            }
        }
        part
    }

    /// Builds the roster excerpt, at most [`APPEAL_BYTES_MAX`], with which `me` contests being
    /// refused by a peer as removed. Statements that can void a removal come first: those about
    /// `me` and its inviters, then removals of trusted nodes and the statements that their removers
    /// re-signed.
    pub(super) fn appeal(&self, me: NodeId) -> Self {
        let about_own_chain = self
            .invitation_chain(me)
            .flat_map(|node| self.statements_about(node).map(move |(by, _)| (by, node)));
        let removals = self
            .statements()
            .filter(|(.., it)| it.removes && it.role != Some(Role::Volunteer));
        let removals = removals.flat_map(|(by, removed, _)| {
            let repeated = self.statements_by(removed).map(|(about, _)| about);
            [removed]
                .into_iter()
                .chain(repeated)
                .map(move |about| (by, about))
        });
        let decisive = about_own_chain
            .chain(removals)
            .filter(|(by, _)| self.is_trusted(*by));
        // Include the chain of admissions from the founder to each signer, since the peer may not
        // know the signer yet.
        let admissions_of = |by| {
            self.invitation_chain(by)
                .filter_map(|node| Some((self.get(node)?.invited_by, node)))
        };
        let decisive = decisive.flat_map(|(by, about)| admissions_of(by).chain([(by, about)]));

        let mut wanted = BTreeSet::new();
        let mut bytes = codec::encode(&self.subset(&wanted)).len();
        for (by, about) in decisive.chain(self.statements().map(|(by, about, _)| (by, about))) {
            let Some(statement) = self
                .statement(by, about)
                .filter(|_| !wanted.contains(&(by, about)))
            else {
                continue;
            };
            // This overestimates the encoded size, because it counts the signer's id for every
            // statement while the roster stores it once.
            bytes += codec::encode(&(by, [(about, statement)])).len();
            if bytes > APPEAL_BYTES_MAX {
                break;
            }
            wanted.insert((by, about));
        }
        self.subset(&wanted)
    }

    /// Splits the roster into parts of at most `max` statements.
    pub(crate) fn split(&self, max: usize) -> Vec<Self> {
        let all: Vec<_> = self
            .statements()
            .map(|(by, about, _)| (by, about))
            .collect();
        let chunks = all.chunks(max).map(|part| part.iter().copied().collect());
        let parts: Vec<_> = chunks.map(|wanted| self.subset(&wanted)).collect();
        if parts.is_empty() {
            vec![self.clone()]
        } else {
            parts
        }
    }

    /// Iterates over all statements as (signer, subject, statement).
    pub(super) fn statements(&self) -> impl Iterator<Item = (NodeId, NodeId, &SignedRosterChange)> {
        self.statements.iter().flat_map(|(by, statements)| {
            statements
                .iter()
                .map(|(about, statement)| (*by, *about, statement))
        })
    }

    // ---- deriving membership from the statements

    /// Recomputes the membership, and drops statements that can never take effect or exceed the
    /// limit.
    pub(super) fn recompute(&mut self, bug: Option<PlantedBug>) {
        self.drop_expired_admissions();
        loop {
            self.entries = self.resolve_entries(bug);
            let known = self.len();
            self.prune_statements(bug);
            // Iterate to a fixed point, so that the result does not depend on how often a node
            // recomputes.
            if self.len() == known {
                return;
            }
        }
    }

    fn drop_expired_admissions(&mut self) {
        for statements in self.statements.values_mut() {
            let expiry = statements.get(&EXPIRY_SUBJECT);
            if let Some(expired) = expiry.and_then(|it| it.expired.clone()) {
                statements.retain(|_, statement| !expired.covers(statement));
            }
        }
    }

    /// Drops statements beyond the limit of each branch of the invitation tree. Signers closer to
    /// the founder take precedence and those no longer trusted come last, so that a compromised
    /// node cannot evict its inviter's statements.
    fn prune_statements(&mut self, bug: Option<PlantedBug>) {
        let ever_trusted = self.ever_trusted();
        let signers = self.nodes().filter(|(by, _)| ever_trusted.contains(by));
        let in_order: BTreeMap<_, _> = signers
            .map(|(by, it)| ((!self.is_trusted(by), it.distance, by), it.branch))
            .collect();
        let (mut capacity, mut kept) = (BTreeMap::<NodeId, usize>::new(), BTreeMap::new());
        for ((.., by), branch) in in_order {
            let Some(statements) = self.statements.remove(&by) else {
                continue;
            };
            let capacity = capacity.entry(branch).or_insert(STATEMENTS_MAX);
            let max = if bug == Some(PlantedBug::IgnoresRosterLimit) {
                usize::MAX
            } else {
                *capacity
            };
            let statements: BTreeMap<_, _> = statements.into_iter().take(max).collect();
            *capacity = capacity.saturating_sub(statements.len());
            kept.extend((!statements.is_empty()).then_some((by, statements)));
        }
        self.statements = kept;
    }

    /// Nodes that are trusted, or would be without removals and demotions. Their statements may
    /// become effective again.
    fn ever_trusted(&self) -> BTreeSet<NodeId> {
        let mut found = BTreeSet::new();
        let trusted = self
            .entries
            .keys()
            .copied()
            .filter(|node| self.is_trusted(*node));
        let mut next: Vec<_> = trusted.chain([self.founder]).collect();
        while let Some(node) = next.pop() {
            if found.insert(node) {
                next.extend(
                    self.statements_by(node)
                        .filter(|(_, it)| it.role == Some(Role::Trusted))
                        .map(|(about, _)| about),
                );
            }
        }
        found
    }

    /// Derives the membership from the statements. A removal counts only if its signer is still a
    /// member, so removals are applied in order: first those whose signer no other pending removal
    /// threatens, then the one whose threatened signer (or inviter of the signer) is closest to the
    /// founder.
    fn resolve_entries(&self, bug: Option<PlantedBug>) -> BTreeMap<NodeId, RosterEntry> {
        let mut counts = EffectiveRemovals::new();
        let mut revoked = RevokedAdmissions::new();
        loop {
            let (entries, mut open) = self.walk(&counts, &revoked, bug);
            let implied = self.implied_removals(&entries, &open);
            open.retain(|(_, by, node)| {
                counts.get(node).is_none_or(|known| !known.contains_key(by))
            });
            open.extend(&implied);
            let contested_removals = NodeRemovalConflictTracker::new(&entries, &open);
            let open: BTreeSet<_> = open
                .into_iter()
                .map(|it| (contested_removals.contested_ancestor(it.1, it.2), it))
                .collect();
            let Some((least, first)) = open.first().copied() else {
                return entries;
            };
            let counts_now =
                |(doubt, (_, by, node)): &(Option<ContestedNode>, (u32, NodeId, NodeId))| {
                    match least {
                        None => doubt.is_none(),
                        // If two nodes at the same distance from the founder removed each other,
                        // apply both removals together. Otherwise a removed node could return by
                        // removing its remover.
                        Some((distance, doubted)) => {
                            (*by, *node) == (first.1, first.2)
                                || (*doubt, *node) == (Some((distance, first.2)), doubted)
                        }
                    }
                };
            for (_, removal @ (_, by, node)) in open.iter().filter(|it| counts_now(it)) {
                if implied.contains(removal) {
                    revoked.insert((entries[node].invited_by, *node));
                    continue;
                }
                let is_descendant = chain_to_founder(&entries, *by).any(|it| it == *node);
                counts.entry(*node).or_default().insert(*by, is_descendant);
            }
        }
    }

    /// Returns the further removals that the signed ones imply. A removed machine could rejoin
    /// under a new key with an invitation that it knows, so members that joined with such an
    /// invitation are removed too, unless the remover knew them.
    fn implied_removals(
        &self,
        entries: &BTreeMap<NodeId, RosterEntry>,
        stated: &StatedRemovals,
    ) -> StatedRemovals {
        let mut implied = StatedRemovals::new();
        if stated.is_empty() {
            return implied;
        }
        let (mut by_invitation, mut by_sponsor) =
            (BTreeMap::<_, Vec<_>>::new(), BTreeMap::<_, Vec<_>>::new());
        for (node, entry) in entries {
            let Some(InvitationRedemption {
                id,
                number,
                sponsor,
            }) = entry.invitation
            else {
                continue;
            };
            by_invitation.entry(id).or_default().push((*node, number));
            if let Some((sponsor, round)) = sponsor {
                by_sponsor.entry(sponsor).or_default().push((*node, round));
            }
        }
        for &(distance, by, removed) in stated {
            let Some(removal) = self.statement(by, removed) else {
                continue;
            };
            let mut suspects = Vec::new();
            if let Some(last_known) = removal.invitation {
                let uses = by_invitation.get(&last_known.id).into_iter().flatten();
                suspects.extend(
                    uses.filter(|(_, number)| *number > last_known.number)
                        .map(|(node, _)| *node),
                );
            }
            // Select the members that joined with an invitation created by the removed node, except
            // for invitations used after its readmission, which carry a later round.
            let sponsored = by_sponsor.get(&removed).into_iter().flatten();
            suspects.extend(
                sponsored
                    .filter(|(_, round)| *round <= removal.round)
                    .map(|(node, _)| *node),
            );
            let mut visited = BTreeSet::new();
            while let Some(node) = suspects.pop() {
                let is_vouched_for = node == by || self.statement(by, node).is_some();
                if is_vouched_for || !visited.insert(node) {
                    continue;
                }
                suspects.extend(
                    by_sponsor
                        .get(&node)
                        .into_iter()
                        .flatten()
                        .map(|(node, _)| *node),
                );
                if entries[&node].role.is_some() {
                    implied.insert((distance, by, node));
                }
            }
        }
        implied
    }

    /// Traverses the invitation tree from the founder, treating `removals` and `revoked` as in
    /// effect. Returns an entry for each node reached, and the removals that the trusted ones
    /// signed.
    fn walk(
        &self,
        removals: &EffectiveRemovals,
        revoked: &RevokedAdmissions,
        bug: Option<PlantedBug>,
    ) -> (BTreeMap<NodeId, RosterEntry>, StatedRemovals) {
        let (mut entries, mut open) = (BTreeMap::<NodeId, RosterEntry>::new(), BTreeSet::new());
        let mut next = BTreeSet::from([(0, Some(Role::Trusted), self.founder, self.founder)]);
        while let Some((distance, role, by, node)) = next.pop_first() {
            let is_by_member = |_: &&SignedRosterChange| {
                by == node || entries.get(&by).is_some_and(|it| it.role.is_some())
            };
            let statement = self.statement(by, node).filter(is_by_member);
            // Ignore the round of a node's admission of itself, so that it cannot override its own
            // removal with a higher round.
            let round = statement.filter(|_| by != node).map_or(0, |it| it.round);
            let removed_by = removals.get(&node).into_iter().flat_map(BTreeMap::keys);
            let mut removed_by = removed_by.filter_map(|by| self.statement(*by, node));
            let role = role.filter(|_| {
                removed_by.all(|it| it.round < round) && !revoked.contains(&(by, node))
            });
            if entries
                .get(&node)
                .is_some_and(|known| known.role.is_some() || role.is_none())
            {
                continue;
            }
            let invited_by = if distance == 0 { node } else { by };
            let branch = entries
                .get(&by)
                .filter(|_| distance > 1)
                .map_or(node, |it| it.branch);
            let name = statement.map(|it| it.name.clone()).unwrap_or_default();
            // Founding members used no invitation, whatever their statements claim.
            let invitation = statement
                .filter(|_| distance > 0)
                .and_then(|it| it.invitation);
            entries.insert(
                node,
                RosterEntry {
                    role,
                    invited_by,
                    name,
                    round,
                    invitation,
                    distance,
                    branch,
                },
            );
            let counts = role == Some(Role::Trusted) || bug == Some(PlantedBug::TrustsRemovedNodes);
            for (about, it) in self
                .statements
                .get(&node)
                .filter(|_| counts)
                .into_iter()
                .flatten()
            {
                if it.role.is_some() {
                    next.insert((
                        distance + u32::from(distance > 0 || !it.is_founder),
                        it.role,
                        node,
                        *about,
                    ));
                }
                if it.removes {
                    open.insert((distance, node, *about));
                }
            }
            if next.is_empty() {
                next.extend(successors_of_removed(&entries, removals));
            }
        }
        (entries, open)
    }
}

/// Iterates from `node` through its inviters towards the founder.
fn chain_to_founder(
    entries: &BTreeMap<NodeId, RosterEntry>,
    node: NodeId,
) -> impl Iterator<Item = NodeId> {
    // Two nodes may have invited each other, so require each step to get closer to the founder.
    let nearer = move |node: &NodeId| {
        let it = entries.get(node)?;
        entries
            .get(&it.invited_by)
            .filter(|inviter| inviter.distance < it.distance)
            .map(|_| it.invited_by)
    };
    core::iter::successors(Some(node), nearer)
}

/// A node that is the target of a removal not yet applied or discarded, as (distance from the
/// founder, node).
type ContestedNode = (u32, NodeId);

/// Tracks conflicts among the removals that are not applied yet: one removal is contested if
/// another would remove its signer or one of the signer's inviters.
struct NodeRemovalConflictTracker<'a> {
    entries: &'a BTreeMap<NodeId, RosterEntry>,
    /// The invitation chain of each remover.
    chains: BTreeMap<NodeId, Vec<NodeId>>,
    /// The removers of each node.
    removers: BTreeMap<NodeId, Vec<NodeId>>,
}

impl<'a> NodeRemovalConflictTracker<'a> {
    fn new(entries: &'a BTreeMap<NodeId, RosterEntry>, open: &StatedRemovals) -> Self {
        let chains = open
            .iter()
            .map(|(_, by, _)| (*by, chain_to_founder(entries, *by).collect()))
            .collect();
        let mut removers = BTreeMap::<_, Vec<_>>::new();
        for (_, by, node) in open {
            removers.entry(*node).or_default().push(*by);
        }
        Self {
            entries,
            chains,
            removers,
        }
    }

    /// Checks whether `by`'s removal of `node` is contested: returns the node closest to the
    /// founder, among `by` and its chain of inviters, that is itself the target of a pending
    /// removal. Ignores `node`, and any inviter whose removers are all in the same subtree below it
    /// as `by`.
    fn contested_ancestor(&self, by: NodeId, node: NodeId) -> Option<ContestedNode> {
        let is_doubted = |it: &NodeId| {
            let mine = self.chain_below(by, *it);
            let mut removers = self.removers.get(it).into_iter().flatten();
            removers.any(|other| {
                !self
                    .chain_below(*other, *it)
                    .iter()
                    .any(|common| mine.contains(common))
            })
        };
        let doubted = self.chains[&by]
            .iter()
            .filter(|it| **it != node && is_doubted(it));
        doubted
            .filter_map(|it| Some((self.entries.get(it)?.distance, *it)))
            .min()
    }

    /// The invitation chain of `node`, up to but excluding `other`.
    fn chain_below(&self, node: NodeId, other: NodeId) -> &[NodeId] {
        let chain_to_founder = &self.chains[&node];
        &chain_to_founder[..chain_to_founder
            .iter()
            .position(|it| *it == other)
            .unwrap_or(chain_to_founder.len())]
    }
}

/// Returns the nodes to reattach to the invitation tree after they removed their own direct or
/// indirect inviter, which would otherwise cut them off from the founder. They are not reattached
/// if a node outside that inviter's subtree removed it too.
fn successors_of_removed(
    entries: &BTreeMap<NodeId, RosterEntry>,
    removals: &EffectiveRemovals,
) -> BTreeSet<(u32, Option<Role>, NodeId, NodeId)> {
    let is_in = |node: &NodeId| entries.get(node).is_some_and(|it| it.role.is_some());
    let orphaned = removals.iter().filter(|(_, by)| {
        by.iter()
            .all(|(by, is_descendant)| *is_descendant && !is_in(by))
    });
    let places =
        orphaned.filter_map(|(node, by)| Some((*node, entries.get(node)?.distance + 1, by)));
    let successors_of_removed = places.flat_map(|(node, distance, by)| {
        by.keys()
            .map(move |heir| (distance, Some(Role::Trusted), node, *heir))
    });
    successors_of_removed
        .filter(|(.., heir)| !entries.contains_key(heir))
        .collect()
}
