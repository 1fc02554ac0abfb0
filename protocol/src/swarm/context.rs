//! The context that every part is given: time, randomness, the members and the links to them, and the effects of this event.
//!
//! Always true: a part gets information only from the context, an event or a message.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::cut_off::OTHERS_KEY;
use super::membership::{INCARNATION_KEY, Membership};
use super::rosters::Rosters;
use crate::admission::Admission;
use crate::codec::{self, DecodeError};
use crate::placement::Key;
use crate::planted::PlantedBug;
use crate::{
    Effects, Fetch, LINKS_FULL_MAX, MemberState, Message, NodeId, NodeRecord, ShardId, Table, Time, WantedBlobs, Write,
};

/// How long a restarted node looks for the peers that it knew before it becomes an arbiter without them.
const STARTUP_GRACE: Duration = Duration::from_secs(2);
/// Key in [`Table::Meta`] that is set once this node has met another.
const MET_KEY: &[u8] = b"met";
/// Upper bound of the random number at which leases, records, questions and receipts begin to count, so that those of two terms
/// or processes never coincide.
pub(crate) const NUMBERS_MAX: u64 = 1 << 48;
/// How often nodes compare data that others have not confirmed yet.
pub(crate) const COMPARE_EVERY: Duration = Duration::from_secs(5);
/// The same on a node that leaves, and after other nodes came or went: changes that follow each other are compared together.
pub(crate) const COMPARE_SOON: Duration = Duration::from_secs(1);

/// The common environment of all parts.
#[derive(Debug)]
pub(crate) struct Context {
    pub(crate) now: Time,
    pub(crate) rng: fastrand::Rng,
    pub(crate) out: Effects,
    /// Writes without urgency: they join the next sync, at the latest with the next heartbeat.
    pub(crate) later: Vec<Write>,
    /// Messages from this node to itself, handled before the event ends.
    pub(crate) inbox: VecDeque<Message>,
    pub(super) membership: Membership,
    /// Which nodes may enter.
    pub(crate) admission: Admission,
    pub(super) rosters: Rosters,
    /// See [`Config::volunteers_commands`](crate::Config).
    pub(crate) volunteers_commands: bool,
    /// Times before the next heartbeat at which some part needs a tick.
    wakes: BTreeMap<Time, &'static str>,
    /// The next such moment of each part that has only one at a time.
    alarms: BTreeMap<&'static str, Time>,
    /// This node arbitrates nothing until then: after a restart, peers that know more may be about to connect.
    alone_until: Time,
    /// Nodes that were known before the restart.
    pub(super) expected: BTreeSet<NodeId>,
    pub(super) started: Time,
    joins: bool,
    /// Whether this node has ever met another.
    has_met: bool,
    /// Adopt no shards until then: after a restart the member list is still empty, so every shard would look like ours.
    settles_at: Option<Time>,
    last_fetch: u64,
    bug: Option<PlantedBug>,
}

impl Context {
    pub(crate) fn new(me: NodeRecord, seed: u64, joins: bool, admission: Admission, now: Time) -> Self {
        Self {
            now,
            rng: fastrand::Rng::with_seed(seed),
            out: Effects::default(),
            later: Vec::new(),
            inbox: VecDeque::new(),
            admission,
            rosters: Rosters::new(now),
            volunteers_commands: false,
            membership: Membership::new(me, now),
            wakes: BTreeMap::new(),
            alarms: BTreeMap::new(),
            alone_until: now,
            expected: BTreeSet::new(),
            started: now,
            joins,
            has_met: false,
            settles_at: None,
            last_fetch: 0,
            bug: None,
        }
    }

    /// Sets a deliberate fault.
    pub(crate) fn set_bug(&mut self, bug: Option<PlantedBug>) {
        self.bug = bug;
        self.admission.bug = bug;
    }

    /// Restores a record of [`Table::Meta`].
    pub(crate) fn restore(&mut self, key: &[u8], value: &[u8]) -> Result<(), DecodeError> {
        match key {
            INCARNATION_KEY => self.membership.me.incarnation = codec::decode(value, value.len())?,
            OTHERS_KEY => self.restore_others(value)?,
            MET_KEY => self.has_met = true,
            _ => {}
        }
        Ok(())
    }

    /// Notes a node that was known before the restart, and may connect soon.
    pub(crate) fn expect(&mut self, key: &[u8]) {
        self.alone_until = self.now + STARTUP_GRACE;
        self.expected.extend(<[u8; 32]>::try_from(key).ok().map(NodeId::from_bytes));
        self.settles_at = (self.expected.len() > LINKS_FULL_MAX).then_some(self.alone_until);
    }

    /// Whether there are, or may be, other nodes in the swarm.
    pub(crate) fn has_known_others(&self) -> bool {
        self.has_met || !self.expected.is_empty() || self.joins
    }

    /// Whether the restart is over: all known peers are linked, or the time to wait for them has passed. Before that, others may
    /// know more.
    pub(crate) fn has_settled(&self) -> bool {
        self.now >= self.alone_until || self.expected.iter().all(|node| self.is_heard(*node))
    }

    /// Whether this node has this deliberate fault.
    pub(crate) fn has_bug(&self, bug: PlantedBug) -> bool {
        self.bug == Some(bug)
    }

    /// Whether the member list may still be incomplete after a restart, so that the custodians are not known.
    pub(crate) const fn is_settling(&self) -> bool {
        self.settles_at.is_some()
    }

    /// Ends that time when it is over.
    pub(crate) fn settle(&mut self) {
        self.membership.view_changed |= self.settles_at.take_if(|at| *at <= self.now).is_some();
    }

    /// When some part needs a tick, and which.
    pub(crate) fn next_wake(&self) -> Option<(Time, &'static str)> {
        let alarms = self.alarms.iter().map(|(part, time)| (*time, *part));
        alarms.chain(self.wakes.first_key_value().map(|(time, part)| (*time, *part))).min()
    }

    /// Forgets the alarms that are due.
    pub(crate) fn on_tick(&mut self) {
        self.wakes.retain(|time, _| *time > self.now);
        self.alarms.retain(|_, time| *time > self.now);
    }

    /// Asks for a tick at `at`, however far the next heartbeat is.
    pub(crate) fn wake(&mut self, at: Time, part: &'static str) {
        self.wakes.insert(at, part);
    }

    /// Sets or clears the only alarm of a part.
    pub(crate) fn set_alarm(&mut self, part: &'static str, at: Option<Time>) {
        match at {
            Some(at) => self.alarms.insert(part, at),
            None => self.alarms.remove(part),
        };
    }

    /// Sets the alarm of a part, unless an earlier one is set.
    pub(crate) fn alarm_by(&mut self, part: &'static str, at: Time) {
        let alarm = self.alarms.entry(part).or_insert(at);
        *alarm = at.min(*alarm);
    }

    /// The end of an interval, up to a second later: so nodes do not all act at once.
    pub(crate) fn about_after(&mut self, interval: Duration) -> Time {
        self.now + interval + Duration::from_millis(self.rng.u64(0..1000))
    }

    /// Remembers, also across restarts, that there are other nodes.
    pub(crate) fn note_met(&mut self) {
        if !core::mem::replace(&mut self.has_met, true) {
            self.out.persist.push(Write::put(Table::Meta, MET_KEY, []));
        }
    }

    pub(crate) fn record_of(&self, node: NodeId) -> Option<&NodeRecord> {
        if node == self.me() {
            return Some(&self.membership.me);
        }
        self.membership.members.get(&node).map(|member| &*member.record)
    }

    /// Nodes that may be granted something.
    pub(crate) fn living_records(&self) -> impl Iterator<Item = &NodeRecord> {
        let alive = self.membership.members.values().filter(|member| member.state == MemberState::Alive);
        alive.map(|member| &*member.record).chain([&self.membership.me])
    }

    /// Whether the signed roster lets a node run tasks that do, or do not, allow volunteers.
    pub(crate) fn is_eligible(&self, node: NodeId, allows_volunteers: bool) -> bool {
        allows_volunteers || self.is_trusted(node) || self.has_bug(PlantedBug::IgnoresOptIn)
    }

    /// The records of the nodes that may be granted tasks that do, or do not, allow volunteers.
    pub(crate) fn workers(&self, allows_volunteers: bool) -> impl Iterator<Item = &NodeRecord> {
        self.living_records().filter(move |it| !it.draining && self.is_eligible(it.node, allows_volunteers))
    }

    /// The custodians of a shard as this node sees them, the first arbiter first.
    pub(crate) fn shard_custodians(&self, shard: ShardId) -> Vec<NodeId> {
        self.membership.view.custodians(Key::of_shard(shard))
    }

    /// Brings blobs here from one of these nodes.
    pub(crate) fn fetch_blobs(&mut self, wanted: WantedBlobs, from: &[NodeId]) -> u64 {
        self.last_fetch += 1;
        let from = from.iter().copied().filter(|node| *node != self.me()).collect();
        self.out.fetch.push(Fetch { number: self.last_fetch, wanted, from });
        self.last_fetch
    }

    /// For any key with custodians: the number of copies needed besides this one, and the nodes for them: reachable custodians, and in
    /// place of others the next nearest nodes.
    pub(crate) fn copies_of(&self, key: Key) -> (usize, Vec<NodeId>) {
        let me = self.me();
        let custodians = self.membership.view.custodians(key);
        let wanted = custodians.iter().filter(|node| **node != me).count();
        let mut others: Vec<_> = custodians.into_iter().filter(|node| *node != me && self.reaches(*node)).collect();
        if others.len() < wanted {
            let mut stand_ins: Vec<_> = self.membership.view.nearest(key).collect();
            stand_ins.retain(|node| *node != me && !others.contains(node) && self.reaches(*node));
            others.extend(stand_ins.into_iter().take(wanted - others.len()));
        }
        (others.len().min(2), others)
    }

    /// The first custodian that this node reaches.
    pub(crate) fn first_reachable(&self, key: Key) -> Option<NodeId> {
        self.membership.view.custodians(key).into_iter().find(|node| self.reaches(*node))
    }
}
