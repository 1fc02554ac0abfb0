//! Blobs of results: fetched before a result counts here, copied where too few nodes hold them, and noted as in use.
//!
//! Always true:
//! - a result whose blobs only one other node holds is taken in only with these;
//! - a blob that a fact of this node names, or by which this node is counted as a holder, is in use until its job expires.
//!
//! Elsewhere: removing the others, after a grace period, is `node::collector`.

use std::collections::BTreeSet;

use crate::codec::DecodeError;
use crate::jobs::Jobs;
use crate::lattice::{Segment, Span, weight_of};
use crate::planted::PlantedBug;
use crate::shards::arbiter::LeaseOutcomes;
use crate::shards::{Shard, Shards};
use crate::swarm::Context;
use crate::{Epoch, Hash, JobId, NodeId, Outcome, ShardId, Table, Time, WantedBlobs, Write};

/// Shards whose blobs are checked in one heartbeat.
const REPAIRS_AT_ONCE: usize = 64;
/// Nodes that should hold each blob of a result.
const BLOB_COPIES: usize = 2;
/// Memory for facts that wait for their blobs, in bytes. Others are sent again by an arbiter, or found by the next comparison of
/// copies.
const AWAITED_BYTES_MAX: usize = 64 << 20;

/// Results whose blobs are being fetched.
#[derive(Debug)]
pub(crate) struct Awaited {
    pub(crate) shard: ShardId,
    /// Estimated size of the facts, in bytes.
    weight: usize,
    /// For the report of a volunteer: when its tasks go to others.
    deadline: Option<Time>,
    then: Then,
}

/// What follows once the blobs are here.
#[derive(Debug)]
pub(crate) enum Then {
    /// This arbiter records what a worker has reported.
    Report(LeaseOutcomes),
    /// This custodian stores the record of an arbiter.
    Record { from: NodeId, epoch: Epoch, number: u64, segment: Segment },
    /// This node is another holder.
    Hold(Segment),
}

impl Shards {
    /// Fetches blobs that some results of a shard need before they count here.
    pub(crate) fn await_blobs(
        &mut self,
        cx: &mut Context,
        shard: ShardId,
        wanted: BTreeSet<Hash>,
        holders: BTreeSet<NodeId>,
        then: Then,
    ) {
        let (weight, is_repeated) = match &then {
            Then::Report(_) => (0, false),
            Then::Record { segment, .. } | Then::Hold(segment) => (weight_of(segment), true),
        };
        let has_room = self.custody.awaited.values().map(|it| it.weight).sum::<usize>() < AWAITED_BYTES_MAX;
        if has_room || !is_repeated {
            let wanted = WantedBlobs::Blobs(wanted.into_iter().collect());
            let fetch = cx.fetch_blobs(wanted, &Vec::from_iter(holders));
            self.custody.awaited.insert(fetch, Awaited { shard, weight, deadline: None, then });
        }
    }

    /// Fetches the blobs of a volunteer's report, and checks the lengths that it states.
    pub(in crate::shards) fn await_volunteer_blobs(&mut self, cx: &mut Context, report: LeaseOutcomes, deadline: Time) {
        let stated: BTreeSet<_> =
            report.outcomes.iter().flat_map(|(_, outcome)| outcome.blobs_with_lengths()).collect();
        let fetch = cx.fetch_blobs(WantedBlobs::WithLengths(stated.into_iter().collect()), &[report.from]);
        let awaited =
            Awaited { shard: report.lease.shard, weight: 0, deadline: Some(deadline), then: Then::Report(report) };
        self.custody.awaited.insert(fetch, awaited);
    }

    /// Stops waiting for the blobs of those reports about a shard whose deadline has passed, and returns the reports.
    pub(in crate::shards) fn take_overdue_reports(&mut self, shard: ShardId, now: Time) -> Vec<LeaseOutcomes> {
        let is_overdue =
            |_: &u64, it: &mut Awaited| it.shard == shard && it.deadline.is_some_and(|deadline| now >= deadline);
        let overdue = self.custody.awaited.extract_if(.., is_overdue);
        overdue.filter_map(|(_, it)| if let Then::Report(report) = it.then { Some(report) } else { None }).collect()
    }

    pub(crate) fn on_blobs_fetched(&mut self, cx: &mut Context, jobs: &mut Jobs, fetch: u64, complete: bool) {
        let Some(Awaited { shard, then, .. }) = self.custody.awaited.remove(&fetch) else { return };
        let hold = |segment: &mut Segment| segment.iter_mut().for_each(|span| span.add_holder(cx.me()));
        match then {
            Then::Report(report) => self.on_outputs_fetched(cx, jobs, report, complete),
            Then::Record { .. } if !complete => {} // the arbiter repeats it
            Then::Record { from, epoch, number, mut segment } => {
                hold(&mut segment);
                self.on_record(cx, jobs, from, shard, (epoch, number), segment);
            }
            Then::Hold(segment) if !complete => {
                if self.custody.repairs_failed.len() < REPAIRS_AT_ONCE {
                    self.custody.repairs_failed.push((shard, segment));
                }
            }
            Then::Hold(mut segment) => {
                hold(&mut segment);
                self.recall_ended(cx, shard, &segment);
                self.learn(cx, jobs, shard, segment);
                self.compare_soon(cx.now);
            }
        }
    }

    /// Results that workers have reported to arbiters here, and whose blobs are not copied yet.
    pub(in crate::shards) fn reports_without_blobs(&self) -> impl Iterator<Item = &LeaseOutcomes> {
        self.custody.awaited.values().filter_map(|awaited| match &awaited.then {
            Then::Report(report) => Some(report),
            _ => None,
        })
    }

    /// Whether facts about the shard wait for blobs.
    pub(super) fn awaits_blobs(&self, id: ShardId) -> bool {
        let failed = self.custody.repairs_failed.iter().map(|(shard, _)| *shard);
        self.custody.awaited.values().map(|awaited| awaited.shard).chain(failed).any(|shard| shard == id)
    }

    // ---- too few holders

    /// New facts say that this node holds some blobs, though its disk may have been replaced: checks them. Those that are here
    /// are not fetched again.
    pub(super) fn verify_own_blobs(&mut self, cx: &mut Context, id: ShardId, segment: &[Span]) {
        let Some(shard) = self.shard(id) else { return };
        let claimed = |span: &&Span| span.state.holders().contains(&cx.me()) && !is_known(shard, span);
        let spans: Segment = segment.iter().filter(claimed).cloned().collect();
        self.begin_repair(cx, id, spans);
    }

    /// Takes those results out of the segment that may be learnt only with their blobs; true when there were any.
    pub(super) fn fetch_before_learning(&mut self, cx: &mut Context, id: ShardId, segment: &mut Segment) -> bool {
        let Some(shard) = self.shard(id) else { return false };
        let waits = |span: &mut Span| lacks_holders(span, cx.me()) && !is_known(shard, span);
        let spans: Segment = segment.extract_if(.., waits).collect();
        let any = !spans.is_empty();
        let is_same = |it: &Awaited| it.shard == id && matches!(&it.then, Then::Hold(known) if *known == spans);
        if !self.custody.awaited.values().any(is_same) {
            self.begin_repair(cx, id, spans);
        }
        any
    }

    /// Called when results may have lost holders: schedules a check of all blobs.
    pub(crate) fn recheck_blob_copies(&mut self) {
        let with_blobs = self.shards.values().filter(|shard| shard.has_blobs);
        self.custody.blobs_due.extend(with_blobs.map(|shard| shard.id));
    }

    /// Called every heartbeat: fetches blobs that too few living custodians hold.
    pub(crate) fn repair_due_blobs(&mut self, cx: &mut Context) {
        let due: Vec<_> = self.custody.blobs_due.iter().copied().take(REPAIRS_AT_ONCE).collect();
        due.into_iter().for_each(|id| self.repair_if_due(cx, id));
    }

    pub(super) fn repair_if_due(&mut self, cx: &mut Context, id: ShardId) {
        let me = cx.me();
        let is_due = self.custody.blobs_due.remove(&id);
        let Some(shard) = self.shards.get(&id).filter(|_| is_due) else { return };
        let repairs = |awaited: &Awaited| awaited.shard == id && matches!(awaited.then, Then::Hold(_));
        if !shard.custodians.contains(&me) {
            return;
        }
        if self.custody.awaited.values().any(repairs) {
            self.custody.blobs_due.insert(id); // what is being fetched may not be all that is missing
            return;
        }
        let keeps = |node: &&NodeId| shard.custodians.contains(node) && cx.view().contains(**node);
        let lacking = |holders: &BTreeSet<NodeId>| {
            !holders.is_empty() && !holders.contains(&me) && holders.iter().filter(keeps).count() < BLOB_COPIES
        };
        if let Some(state) = shard.state() {
            let lacking = state.states().filter(|(_, state)| lacking(&state.holders()));
            let spans = lacking.map(|(range, state)| Span { range, state: state.clone() }).collect();
            self.begin_repair(cx, id, spans);
        } else if shard.holder_sets().iter().any(lacking) {
            self.custody.blobs_due.insert(id); // looked at again as soon as its facts were read
            self.read_for(cx, id, None);
        }
    }

    fn begin_repair(&mut self, cx: &mut Context, id: ShardId, spans: Segment) {
        if !spans.is_empty() {
            let wanted = spans.iter().flat_map(|span| span.state.blobs()).collect();
            let custodians = cx.shard_custodians(id);
            let holders = spans.iter().flat_map(|span| span.state.holders()).chain(custodians).collect();
            self.await_blobs(cx, id, wanted, holders, Then::Hold(spans));
        }
    }

    /// Called with every comparison of copies: repeats failed fetches.
    pub(super) fn retry_repairs(&mut self, cx: &mut Context) {
        for (id, spans) in core::mem::take(&mut self.custody.repairs_failed) {
            if self.shards.contains_key(&id) {
                self.begin_repair(cx, id, spans);
            }
        }
    }

    // ---- in use

    pub(crate) fn restore_use(&mut self, key: &[u8]) -> Result<(), DecodeError> {
        let read = || {
            let (job, hash) = key.split_first_chunk::<32>()?;
            Some((JobId::from_bytes(*job), Hash::from_bytes(hash.try_into().ok()?)))
        };
        let (job, hash) = read().ok_or_else(|| DecodeError::Malformed("the key of a use is cut off".into()))?;
        self.custody.uses.entry(job).or_default().insert(hash);
        Ok(())
    }

    /// Notes the output blobs of a task of the job that ended on this node.
    pub(crate) fn use_blobs_of(&mut self, cx: &mut Context, job: JobId, outcome: &Outcome) {
        if cx.has_bug(PlantedBug::ForgetsUses) {
            return;
        }
        for hash in outcome.blobs() {
            if self.custody.uses.entry(job).or_default().insert(hash) {
                cx.out.persist.push(Write::put(Table::Uses, use_key(job, hash), Vec::new()));
            }
        }
    }

    /// At the start: removes entries of jobs that are not known any more.
    pub(crate) fn forget_stray_uses(&mut self, cx: &mut Context, jobs: &Jobs) {
        let stray: Vec<_> = self.custody.uses.keys().copied().filter(|job| jobs.get(*job).is_none()).collect();
        stray.into_iter().for_each(|job| self.forget_uses(cx, job));
    }

    pub(crate) fn forget_uses(&mut self, cx: &mut Context, job: JobId) {
        for hash in self.custody.uses.remove(&job).unwrap_or_default() {
            cx.out.persist.push(Write::remove(Table::Uses, use_key(job, hash)));
        }
    }
}

fn use_key(job: JobId, hash: Hash) -> Vec<u8> {
    [&job.as_bytes()[..], hash.as_bytes()].concat()
}

/// Whether the result names too few holders, so that `me` should fetch its blobs.
pub(super) fn lacks_holders(span: &Span, me: NodeId) -> bool {
    let holders = span.state.holders();
    (1..BLOB_COPIES).contains(&holders.len()) && !holders.contains(&me)
}

/// Whether this result was known before. Its tasks may have ended here in another way, for example as cancelled.
fn is_known(shard: &Shard, span: &Span) -> bool {
    let known = shard.state().and_then(|state| state.get(span.range.first)?.results());
    span.state.results().is_some_and(|results| known.is_some_and(|known| known.outcome() == results.outcome()))
}
