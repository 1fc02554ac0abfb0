//! Whether most other nodes may go on without this one.
//!
//! Always true: a node that is cut off knows it before the others replace it, and until it has compared its data with theirs.
//! Volunteers do not count: they cannot replace it.
//!
//! Elsewhere: what such a node leaves undone is `shards::arbiter::gathering` (decision 0080).

use core::time::Duration;
use std::collections::BTreeSet;

use super::context::Context;
use super::membership::{Member, Membership};
use crate::codec::{self, DecodeError};
use crate::{MemberState, NodeId, Table, Time, Write};

/// Key in [`Table::Meta`] of the number of other members, since a restarted node knows only those that it hears from.
pub(super) const OTHERS_KEY: &[u8] = b"others";

/// How long a node that lost most others assumes that it is cut off, and not that they are switched off.
const LOST_MAX: Duration = Duration::from_secs(120);
/// How long a node that is linked with most others again takes to compare its data with theirs.
const REUNION: Duration = Duration::from_secs(5);

/// What is remembered of the others.
#[derive(Debug, Default)]
pub(crate) struct Others {
    /// How many they were before the restart.
    before: usize,
    /// The number on the disk.
    stored: usize,
    /// When this node last missed most of them.
    missed_most: Option<Time>,
}

impl Context {
    pub(super) fn restore_others(&mut self, value: &[u8]) -> Result<(), DecodeError> {
        let before = codec::decode(value, value.len())?;
        self.membership.others = Others { before, stored: before, missed_most: None };
        Ok(())
    }

    /// Makes this node leave the swarm. No arbiter's data remains here that the others could contradict after its next start.
    pub(crate) fn leave(&mut self) {
        self.membership.has_left = true;
        self.out.persist.push(Write::remove(Table::Meta, OTHERS_KEY));
    }

    /// Whether this node has not heard most others lately, or not for long again.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.misses_most() || self.membership.others.missed_most.is_some_and(|at| self.now.since(at) < REUNION)
    }

    /// Called every heartbeat.
    pub(super) fn note_missing(&mut self) {
        if self.misses_most() {
            self.membership.others.missed_most = Some(self.now);
        }
        let count = self.count_others();
        if core::mem::replace(&mut self.membership.others.stored, count) != count {
            self.later.push(Write::put(Table::Meta, OTHERS_KEY, codec::encode(&count)));
        }
    }

    fn misses_most(&self) -> bool {
        let Membership { members, links, away, sparse, keep_nothing, .. } = &self.membership;
        let others = self.count_others();
        let trusted = members.len() - keep_nothing.iter().filter(|node| members.contains_key(node)).count();
        let hears_most = |missed: usize| others <= 2 * trusted.saturating_sub(missed) + 1;
        // Usually there are too few in doubt to look at them.
        if *sparse && hears_most(away.len() + links.len() + links.dials.len()) {
            return false;
        }
        !hears_most(
            self.in_doubt().iter().filter(|node| !keep_nothing.contains(node) && !self.is_punctual(**node)).count(),
        )
    }

    /// Members that this node may not hear. In a sparse swarm that is expected only of those against which something is known.
    fn in_doubt(&self) -> BTreeSet<NodeId> {
        let Membership { members, links, away, sparse, .. } = &self.membership;
        if !sparse {
            return members.keys().copied().collect();
        }
        let known = away.iter().copied().chain(self.linked()).chain(links.dials.keys().copied());
        known.filter(|node| members.contains_key(node)).collect()
    }

    /// How many other trusted nodes may live.
    fn count_others(&self) -> usize {
        let Membership { members, living, away, keep_nothing, .. } = &self.membership;
        let is_lost = |member: &&Member| member.state == MemberState::Down && self.now.since(member.since) < LOST_MAX;
        let living_volunteers = keep_nothing.iter().filter(|node| self.membership.lives(**node)).count();
        let lost = away.difference(keep_nothing).filter_map(|node| members.get(node)).filter(is_lost).count();
        let known = (living.len() - 1).saturating_sub(living_volunteers) + lost;
        let was_restarted = self.now.since(self.started) < LOST_MAX;
        if was_restarted { known.max(self.membership.others.before) } else { known }
    }
}
