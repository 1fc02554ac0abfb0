//! Decides which chunk groups of a blob to request from which source. Does no I/O.
//!
//! Invariants:
//! - A group that is already stored is not requested.
//! - A group is requested from a second source (a hedged request) only if it is overdue and no
//!   unrequested group is left, and never from a third.
//! - When a source is removed, its outstanding groups can be requested again.
//! - The origin is asked only for groups that no other responsive source has.
//! - A group that the origin withheld, because another node is receiving it, is requested from the
//!   origin again if it does not appear at a responsive source in time.
//!
//! The rarest groups are requested first, so that nodes which download from each other hold
//! different parts. If all sources have the whole blob, groups are requested in order from a random
//! offset.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use fixedbitset::FixedBitSet;
use swarm_store::GroupRange;

use super::candidates::ORIGIN_WAIT;
use crate::network::{AvailableGroups, REQUEST_GROUPS_MAX, TRICKLE_INTERVAL};

/// A chunk group may be requested from a second source after this long without a response. This is
/// many times the usual latency on a LAN, and longer than a scheduling pause on a busy machine.
const HEDGE_AFTER: Duration = Duration::from_millis(300);
/// A pending request is duplicated to a second source only once it has taken this many times as
/// long as that second source's last response. If the local connection is the bottleneck, all
/// sources are slow and hedging would only double the traffic. The factor allows for up to four
/// outstanding chunk groups per source.
const HEDGE_FACTOR: u32 = 6;
/// A source whose response takes this long no longer counts as responsive, unless the origin is
/// nearly as slow ([`HEDGE_FACTOR`]).
const SLOW_AFTER: Duration = Duration::from_millis(1000);
/// A source that only defers requests for this long no longer counts as responsive, since it owes a
/// response every [`TRICKLE_INTERVAL`].
const DEFERRAL_MAX: Duration = TRICKLE_INTERVAL.saturating_mul(3);
/// Replaces [`ORIGIN_WAIT`] for a withheld group while another source is responsive. That is
/// probably the group's recipient, and may be waiting for it in the origin's queue.
const WITHHELD_WAIT: Duration = Duration::from_secs(2);

/// Identifies a download session with one source, within a blob's fetch.
pub(super) type SessionId = u64;

/// Tracks which chunk groups of a blob are stored, which each source has, and which are being
/// requested.
#[derive(Debug)]
pub(super) struct ChunkDownloadTracker {
    present: FixedBitSet,
    sources: BTreeMap<SessionId, ChunkSourceState>,
    requests: Vec<PendingChunkRequest>,
    origin: OriginUsage,
    /// The latest response time of any source, used as the estimate for sources that have not
    /// responded yet.
    last_response_time: Duration,
    /// The chunk group at which the next request starts if all groups are equally rare.
    next: usize,
}

#[derive(Debug, Default)]
struct ChunkSourceState {
    available: AvailableGroups,
    /// How long the latest response with data took.
    response_time: Option<Duration>,
    /// Since when the session has been waiting for its current response.
    waiting_since: Option<Instant>,
    /// Since when the source has deferred every request.
    deferring_since: Option<Instant>,
}

/// What may be requested from the job's submitter.
#[derive(Debug, Default)]
struct OriginUsage {
    session: Option<SessionId>,
    /// Set while sessions with other sources are opening.
    is_paused: bool,
    /// How long its latest response with data took, or zero.
    response_time: Duration,
    /// Missing groups that it withheld, and when.
    withheld: Vec<(GroupRange, Instant)>,
    /// Set once a withheld group has failed to appear elsewhere. The origin must then send
    /// everything that it is asked for.
    has_withheld_in_vain: bool,
}

#[derive(Debug)]
struct PendingChunkRequest {
    groups: GroupRange,
    source_id: SessionId,
    sent_at: Instant,
}

impl ChunkDownloadTracker {
    /// Creates a plan from the chunk groups already stored. `first` is random, so that concurrent
    /// fetches of a blob start at different offsets.
    pub(super) fn new(present: FixedBitSet, first: usize) -> Self {
        let next = first.checked_rem(present.len()).unwrap_or(0);
        Self {
            present,
            sources: BTreeMap::new(),
            requests: Vec::new(),
            origin: OriginUsage::default(),
            last_response_time: Duration::ZERO,
            next,
        }
    }

    /// Records which chunk groups a source currently has.
    pub(super) fn set_available(&mut self, source: SessionId, present: AvailableGroups) {
        self.sources.entry(source).or_default().available = present;
    }

    /// Marks a source as the origin.
    pub(super) const fn set_origin(&mut self, source: SessionId) {
        self.origin.session = Some(source);
    }

    /// Stops or resumes new requests to the origin.
    pub(super) const fn pause_origin(&mut self, is_paused: bool) {
        self.origin.is_paused = is_paused;
    }

    /// Returns whether a missing group is at no responsive source other than the origin.
    pub(super) fn needs_origin(&self, now: Instant) -> bool {
        !self.only_at_origin(now).is_clear()
    }

    /// Returns whether a source may decline to send groups that it has sent to other nodes.
    pub(super) fn may_withhold(&self, source: SessionId) -> bool {
        self.is_origin(source) && !self.origin.has_withheld_in_vain
    }

    /// Removes a source and releases its outstanding requests.
    pub(super) fn remove_source(&mut self, source: SessionId) {
        self.sources.remove(&source);
        self.origin.session.take_if(|origin| *origin == source);
        self.requests.retain(|request| request.source_id != source);
    }

    /// Records that a session begins to wait for its next response.
    pub(super) fn record_waiting(&mut self, source: SessionId, now: Instant) {
        if let Some(state) = self.sources.get_mut(&source) {
            state.waiting_since = Some(now);
        }
    }

    /// Records how long a source's latest response with data took.
    pub(super) fn record_response_time(&mut self, source: SessionId, elapsed: Duration) {
        if let Some(state) = self.sources.get_mut(&source) {
            state.response_time = Some(elapsed);
            state.waiting_since = None;
            state.deferring_since = None;
        }
        if self.is_origin(source) {
            self.origin.response_time = elapsed;
        }
        self.last_response_time = elapsed;
    }

    /// Releases a request that a source deferred.
    pub(super) fn record_deferred(&mut self, source: SessionId, groups: &GroupRange, now: Instant) {
        self.release_request(source, groups);
        if let Some(state) = self.sources.get_mut(&source) {
            state.deferring_since.get_or_insert(now);
        }
    }

    /// Releases a request that the origin withheld.
    pub(super) fn record_withheld(&mut self, source: SessionId, groups: GroupRange, now: Instant) {
        self.release_request(source, &groups);
        self.origin.withheld.push((groups, now));
    }

    fn release_request(&mut self, source: SessionId, groups: &GroupRange) {
        self.requests
            .retain(|request| request.source_id != source || request.groups != *groups);
        if let Some(state) = self.sources.get_mut(&source) {
            state.waiting_since = None;
        }
    }

    /// Marks chunk groups as received and verified.
    pub(super) fn mark_received(&mut self, groups: &GroupRange) {
        self.present.insert_range(indexes(groups));
        let is_missing = |groups: &GroupRange| !self.present.contains_all_in_range(indexes(groups));
        self.requests.retain(|request| is_missing(&request.groups));
        self.origin
            .withheld
            .retain(|(groups, _)| is_missing(groups));
    }

    pub(super) fn is_complete(&self) -> bool {
        self.present.is_full()
    }

    /// Counts the chunk groups that have not been received yet.
    pub(super) fn missing(&self) -> usize {
        self.present.count_zeroes(..)
    }

    pub(super) fn source_count(&self) -> usize {
        self.sources.len()
    }

    /// Counts the responsive sources other than the origin.
    pub(super) fn responsive_sources(&self, now: Instant) -> usize {
        self.responsive(now).count()
    }

    fn responsive(&self, now: Instant) -> impl Iterator<Item = &ChunkSourceState> {
        let slow_after = SLOW_AFTER.max(self.origin.response_time * HEDGE_FACTOR);
        self.sources
            .iter()
            .filter(|(source, _)| !self.is_origin(**source))
            .map(|(_, state)| state)
            .filter(move |state| state.is_responsive(slow_after, now))
    }

    fn is_origin(&self, source: SessionId) -> bool {
        self.origin.session == Some(source)
    }

    /// Returns the maximum number of chunk groups per request. It is smaller with multiple sources,
    /// so that losing one costs little.
    pub(super) fn request_groups_max(&self) -> u32 {
        if self.sources.len() > 1 {
            REQUEST_GROUPS_MAX / 4
        } else {
            REQUEST_GROUPS_MAX / 2
        }
    }

    /// Picks and records the next chunk groups to request from a source. Returns `None` if it has
    /// none that are needed.
    pub(super) fn next_request(
        &mut self,
        source_id: SessionId,
        now: Instant,
    ) -> Option<GroupRange> {
        let wanted = if self.is_origin(source_id) {
            self.wanted_from_origin(source_id, now)?
        } else {
            self.offered_by(source_id, self.missing_groups())?
        };
        let groups = self
            .pick_unrequested(wanted.clone())
            .or_else(|| self.pick_hedge(source_id, &wanted, now))?;
        self.requests.push(PendingChunkRequest {
            groups: groups.clone(),
            source_id,
            sent_at: now,
        });
        Some(groups)
    }

    fn pick_unrequested(&mut self, mut wanted: FixedBitSet) -> Option<GroupRange> {
        for request in &self.requests {
            wanted.remove_range(indexes(&request.groups));
        }
        let start = if self.partial_sources().next().is_none() {
            wanted
                .ones()
                .find(|group| *group >= self.next)
                .or_else(|| wanted.minimum())?
        } else {
            self.rarest(&wanted)?
        };
        let limit = (start + self.request_groups_max() as usize).min(self.present.len());
        let end = (start..limit)
            .find(|group| !wanted.contains(*group))
            .unwrap_or(limit);
        self.next = end;
        Some(start as u32..end as u32)
    }

    fn missing_groups(&self) -> FixedBitSet {
        let mut missing = self.present.clone();
        missing.toggle_range(..);
        missing
    }

    /// Returns those of `groups` that a source has.
    fn offered_by(&self, source: SessionId, mut groups: FixedBitSet) -> Option<FixedBitSet> {
        if let Some(available) = &self.sources.get(&source)?.available {
            groups.intersect_with(available);
        }
        Some(groups)
    }

    /// Returns the missing groups that no responsive source other than the origin has.
    fn only_at_origin(&self, now: Instant) -> FixedBitSet {
        let mut groups = self.missing_groups();
        for source in self.responsive(now) {
            match &source.available {
                Some(available) => groups.difference_with(available),
                None => groups.clear(),
            }
        }
        groups
    }

    fn wanted_from_origin(&mut self, source: SessionId, now: Instant) -> Option<FixedBitSet> {
        if self.origin.is_paused {
            return None;
        }
        let mut wanted = self.offered_by(source, self.only_at_origin(now))?;
        let wait = match self.responsive_sources(now) {
            0 => ORIGIN_WAIT,
            _ => WITHHELD_WAIT,
        };
        let wait = wait.max(self.origin.response_time * HEDGE_FACTOR);
        self.origin.has_withheld_in_vain |= self.origin.withheld.iter().any(|(groups, at)| {
            now.duration_since(*at) > wait && wanted.contains_any_in_range(indexes(groups))
        });
        if self.origin.has_withheld_in_vain {
            self.origin.withheld.clear();
        }
        for (groups, _) in &self.origin.withheld {
            wanted.remove_range(indexes(groups));
        }
        Some(wanted)
    }

    /// Returns the groups of each source that has only part of the blob.
    fn partial_sources(&self) -> impl Iterator<Item = &FixedBitSet> {
        self.sources
            .values()
            .filter_map(|source| source.available.as_ref())
    }

    /// Picks a random chunk group among those that the fewest sources have.
    fn rarest(&self, wanted: &FixedBitSet) -> Option<usize> {
        let parts: Vec<&FixedBitSet> = self.partial_sources().collect();
        let rarity = |group: usize| {
            parts
                .iter()
                .filter(|present| present.contains(group))
                .count()
        };
        let fewest = wanted.ones().map(rarity).min()?;
        let rarest: Vec<usize> = wanted
            .ones()
            .filter(|group| rarity(*group) == fewest)
            .collect();
        fastrand::choice(rarest)
    }

    /// Picks chunk groups to request from `source_id` as well (a hedged request), taking them from
    /// the most overdue request that is pending at another source.
    fn pick_hedge(
        &self,
        source_id: SessionId,
        wanted: &FixedBitSet,
        now: Instant,
    ) -> Option<GroupRange> {
        let request_count = |group: &u32| {
            self.requests
                .iter()
                .filter(|request| request.groups.contains(group))
                .count()
        };
        let response_time = self
            .sources
            .get(&source_id)?
            .response_time
            .unwrap_or(self.last_response_time);
        let hedge_after = HEDGE_AFTER.max(response_time * HEDGE_FACTOR);
        let is_late = |request: &&PendingChunkRequest| {
            request.source_id != source_id && now.duration_since(request.sent_at) > hedge_after
        };
        let mut late: Vec<&PendingChunkRequest> = self.requests.iter().filter(is_late).collect();
        late.sort_by_key(|request| request.sent_at);
        let can_hedge = |group: &u32| wanted.contains(*group as usize) && request_count(group) == 1;
        late.into_iter().find_map(|request| {
            let start = request.groups.clone().find(can_hedge)?;
            let end = (start..request.groups.end)
                .find(|group| !can_hedge(group))
                .unwrap_or(request.groups.end);
            Some(start..end)
        })
    }
}

impl ChunkSourceState {
    fn is_responsive(&self, slow_after: Duration, now: Instant) -> bool {
        let is_within =
            |since: Option<Instant>, limit| since.is_none_or(|at| now.duration_since(at) <= limit);
        self.response_time.is_none_or(|time| time <= slow_after)
            && is_within(self.waiting_since, slow_after)
            && is_within(self.deferring_since, DEFERRAL_MAX)
    }
}

const fn indexes(groups: &GroupRange) -> Range<usize> {
    groups.start as usize..groups.end as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const ORIGIN: SessionId = 1;

    fn plan_with_origin(groups: usize) -> ChunkDownloadTracker {
        let mut plan = plan(groups);
        plan.set_available(ORIGIN, None);
        plan.set_origin(ORIGIN);
        plan
    }

    fn plan(groups: usize) -> ChunkDownloadTracker {
        ChunkDownloadTracker::new(FixedBitSet::with_capacity(groups), 0)
    }

    fn having(groups: &[usize], of: usize) -> AvailableGroups {
        let mut present = FixedBitSet::with_capacity(of);
        groups.iter().for_each(|group| present.insert(*group));
        Some(present)
    }

    #[test]
    fn single_source_gets_each_group_requested_once_in_order_from_any_offset() {
        let mut plan = ChunkDownloadTracker::new(FixedBitSet::with_capacity(7), 703);
        let now = Instant::now();
        plan.set_available(1, None);
        let mut requested = Vec::new();
        while let Some(groups) = plan.next_request(1, now) {
            requested.push(groups);
        }
        assert_eq!(requested, [3..5, 5..7, 0..2, 2..3]);
        requested
            .iter()
            .for_each(|groups| plan.mark_received(groups));
        assert!(plan.is_complete() && plan.next_request(1, now + SECOND).is_none());
    }

    #[test]
    fn rarest_groups_are_requested_first_and_only_from_sources_that_have_them() {
        let mut plan = plan(4);
        let now = Instant::now();
        plan.set_available(1, None);
        plan.set_available(2, having(&[0, 1, 3], 4));
        plan.set_available(3, having(&[0, 1], 4));
        assert_eq!(plan.next_request(1, now), Some(2..3));
        assert_eq!(plan.next_request(1, now), Some(3..4));
        let of_three = plan.next_request(3, now).unwrap();
        assert!(of_three == (0..1) || of_three == (1..2));
        plan.mark_received(&(0..2));
        assert_eq!(plan.next_request(3, now + SECOND), None);
    }

    #[test]
    fn overdue_groups_are_hedged_to_a_second_source_but_not_a_third() {
        let mut plan = plan(2);
        let now = Instant::now();
        (1..=3).for_each(|source| plan.set_available(source, None));
        assert_eq!(
            (plan.next_request(1, now), plan.next_request(2, now)),
            (Some(0..1), Some(1..2))
        );
        assert_eq!(plan.next_request(3, now + HEDGE_AFTER / 2), None);
        plan.mark_received(&(1..2));
        assert_eq!(plan.next_request(2, now + SECOND), Some(0..1));
        assert_eq!(plan.next_request(3, now + SECOND), None);
        plan.mark_received(&(0..1));
        assert_eq!((plan.is_complete(), plan.missing()), (true, 0));
    }

    #[test]
    fn origin_gets_only_requests_that_no_other_source_can_serve() {
        let mut plan = plan_with_origin(3);
        let now = Instant::now();
        plan.pause_origin(true);
        assert_eq!(plan.next_request(ORIGIN, now), None);
        plan.set_available(2, having(&[0, 2], 3));
        plan.pause_origin(false);
        assert_eq!(plan.next_request(ORIGIN, now), Some(1..2));
        assert_eq!(plan.next_request(ORIGIN, now), None);
        plan.mark_received(&(1..2));
        assert!(!plan.needs_origin(now));
        plan.remove_source(2);
        assert_eq!(plan.next_request(ORIGIN, now), Some(2..3));
    }

    #[test]
    fn origin_rescues_a_fetch_from_a_stalled_source() {
        let mut plan = plan_with_origin(2);
        let now = Instant::now();
        plan.set_available(2, None);
        assert_eq!(plan.next_request(2, now), Some(0..1));
        plan.record_waiting(2, now);
        assert_eq!(plan.next_request(ORIGIN, now + SLOW_AFTER), None);

        let later = now + SLOW_AFTER * 2;
        assert_eq!(plan.next_request(ORIGIN, later), Some(1..2));
        assert_eq!(plan.next_request(ORIGIN, later), Some(0..1));
        plan.mark_received(&(0..1));
        assert_eq!(plan.responsive_sources(later), 0);
    }

    #[test]
    fn slow_source_is_responsive_if_the_origin_is_slow_too() {
        let mut plan = plan_with_origin(2);
        let now = Instant::now();
        plan.set_available(2, None);
        plan.record_response_time(2, SLOW_AFTER * 3);
        assert!(plan.needs_origin(now));
        plan.record_response_time(ORIGIN, SLOW_AFTER * 2);
        assert!(!plan.needs_origin(now));
    }

    #[test]
    fn source_that_defers_for_ever_is_not_responsive() {
        let mut plan = plan_with_origin(1);
        let now = Instant::now();
        plan.set_available(2, None);
        for at in [now, now + TRICKLE_INTERVAL] {
            assert_eq!(plan.next_request(2, at), Some(0..1));
            plan.record_deferred(2, &(0..1), at);
            assert!(!plan.needs_origin(at));
        }
        assert!(plan.needs_origin(now + DEFERRAL_MAX + SECOND));
    }

    #[test]
    fn withheld_group_is_requested_again_only_if_it_does_not_appear_elsewhere() {
        let mut plan = plan_with_origin(1);
        let now = Instant::now();
        let later = now + WITHHELD_WAIT * 2;
        assert_eq!(plan.next_request(ORIGIN, now), Some(0..1));
        plan.record_withheld(ORIGIN, 0..1, now);
        assert_eq!(plan.next_request(ORIGIN, now), None);
        plan.set_available(2, having(&[0], 1));
        assert_eq!(plan.next_request(ORIGIN, later), None);
        assert!(plan.may_withhold(ORIGIN));

        plan.remove_source(2);
        assert_eq!(plan.next_request(ORIGIN, later), Some(0..1));
        assert!(!plan.may_withhold(ORIGIN));
    }

    #[test]
    fn only_a_much_faster_source_hedges() {
        let mut plan = plan(1);
        let now = Instant::now();
        (1..=3).for_each(|source| plan.set_available(source, None));
        assert_eq!(plan.next_request(1, now), Some(0..1));
        plan.record_response_time(2, SECOND * 4);
        assert_eq!(
            (
                plan.next_request(2, now + SECOND * 10),
                plan.next_request(3, now + SECOND * 10)
            ),
            (None, None)
        );
        plan.record_response_time(3, SECOND);
        assert_eq!(
            (
                plan.next_request(2, now + SECOND * 10),
                plan.next_request(3, now + SECOND * 10)
            ),
            (None, Some(0..1))
        );
    }

    #[test]
    fn requests_of_a_removed_source_are_reassigned() {
        let mut plan = plan(2);
        let now = Instant::now();
        plan.set_available(1, None);
        plan.set_available(2, None);
        assert_eq!(plan.next_request(1, now), Some(0..1));
        assert_eq!(plan.next_request(2, now), Some(1..2));
        plan.remove_source(1);
        assert_eq!(plan.next_request(2, now), Some(0..1));
    }
}
