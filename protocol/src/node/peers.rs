//! Propagates peer connections and disconnections to all components, and builds heartbeats.
//!
//! See also: `links` manages the links themselves.

use core::time::Duration;
use std::collections::BTreeSet;

use super::Node;
use crate::admission::Role;
use crate::message::Heartbeat;
use crate::{Gossip, HEARTBEAT_INTERVAL, Message, NodeId, Time};

/// Interval of heartbeats to linked peers that share no work with this node.
const KEEP_ALIVE: Duration = Duration::from_secs(1);
/// Heartbeat interval once a link has carried no work-related messages for a while. An idle machine
/// on a phone hotspot then uses 25 MB a day, and a power loss is detected within 30 s.
const KEEP_ALIVE_IDLE: Duration = Duration::from_secs(5);

impl Node {
    pub(super) fn on_link_up(&mut self, peer: NodeId) {
        let waiting = self.cx.add_link(peer);
        self.reset_peer_confirmations(peer);
        self.cx.on_holder_linked(peer);
        self.cx.compare_roster_with(peer);
        self.cx.send_members(peer);
        self.send_heartbeat(peer);
        self.jobs.send_latest_removals(&mut self.cx, peer);
        for message in waiting {
            self.cx.send(peer, message);
        }
        self.on_link_change(peer);
    }

    pub(super) fn on_link_down(&mut self, peer: NodeId) {
        self.shards.on_link_closing(&self.cx, peer);
        self.cx.remove_link(peer);
        // The peer may be permanently gone, along with all the data that it stored.
        self.reset_peer_confirmations(peer);
        self.shards.on_worker_unlinked(&mut self.cx, peer);
        self.worker.on_arbiter_unlinked(&mut self.cx, peer);
        self.on_link_change(peer);
    }

    /// Applies a roster change. Nodes that are no longer admitted are treated as dead, so that
    /// others take over from them.
    pub(super) fn on_roster_changed(&mut self) {
        for peer in self.cx.linked_peers() {
            if !self.cx.is_admitted(peer) {
                self.on_link_down(peer);
            }
        }
        self.cx.apply_roster();
    }

    /// A peer became reachable or unreachable.
    fn on_link_change(&mut self, peer: NodeId) {
        if self.cx.admission.role(peer) == Some(Role::Volunteer) {
            return; // volunteers store no replicas
        }
        self.shards.schedule_full_review();
        self.shards
            .on_arbiter_link_change(&mut self.cx, &self.jobs, peer);
        self.jobs.on_confirmations_changed(&mut self.cx);
    }

    /// Forgets which data a peer has confirmed storing, since it may now be a new process with a
    /// different disk.
    fn reset_peer_confirmations(&mut self, peer: NodeId) {
        self.shards.reset_peer_confirmations(&self.cx, peer);
        self.jobs.reset_peer_confirmations(&self.cx, peer);
        self.cx.reset_roster_confirmation(peer);
        self.modules.reset_peer_confirmations(&self.cx, peer);
    }

    // ---- heartbeats

    pub(super) fn on_heartbeat(&mut self, from: NodeId, mut heartbeat: Heartbeat) {
        self.shards
            .renew_leases(&mut self.cx, from, &heartbeat.leases);
        self.shards
            .on_load_report(&self.cx, &self.jobs, from, heartbeat.load.take());
        self.worker
            .on_redundant_leases(from, &heartbeat.redundant_leases);
        let expected = self.expected_interval(from);
        self.cx.on_heartbeat(from, heartbeat, expected);
        self.worker.work_request_due = true;
    }

    /// Sends the heartbeats that are due.
    pub(super) fn send_heartbeats(&mut self) {
        // Heartbeats are sent at ticks, and a tick may come a little early.
        let is_due = |(peer, sent, promised): &(NodeId, Time, Duration)| {
            self.cx.now.since(*sent) + HEARTBEAT_INTERVAL / 2
                >= self.next_heartbeat_delay(*peer).min(*promised)
        };
        let due = self
            .cx
            .links()
            .heartbeats_sent()
            .filter(is_due)
            .map(|(peer, ..)| peer);
        for peer in due.chain([self.cx.me()]).collect::<Vec<_>>() {
            self.send_heartbeat(peer);
        }
    }

    pub(super) fn send_heartbeat(&mut self, peer: NodeId) {
        let claimable = self.shards.claimable_for(&self.cx, &self.jobs, peer);
        let queue_head = self.shards.top_claim_for(&self.cx, peer);
        let leases = self.worker.leases_of(peer);
        let interval_ms = self.heartbeat_interval(peer).as_millis() as u16;
        let keep_link = self
            .cx
            .on_heartbeat_sent(peer, claimable, self.next_heartbeat_delay(peer));
        let backlog = self.shards.backlog(&self.cx, &self.jobs);
        let load = self.worker.load_report(&self.cx, &self.jobs, &self.shards);
        self.cx.send(
            peer,
            Message::Heartbeat(Heartbeat {
                claimable,
                queue_head,
                leases,
                interval_ms,
                keep_link,
                backlog,
                load,
                redundant_leases: self.shards.redundant_leases_of(peer),
            }),
        );
    }

    /// The delay until the next heartbeat to a peer: this node's own interval, or the peer's
    /// announced interval if that is shorter, though the latter counts as at least [`KEEP_ALIVE`].
    fn next_heartbeat_delay(&self, peer: NodeId) -> Duration {
        self.heartbeat_interval(peer)
            .min(self.cx.links().heartbeat_interval_of(peer).max(KEEP_ALIVE))
    }

    /// Interval of heartbeats to a linked peer.
    fn heartbeat_interval(&self, peer: NodeId) -> Duration {
        let shares_work = match self.cx.is_sparse() {
            true => self.cx.links().is_partner(peer) || !self.worker.leases_of(peer).is_empty(),
            false => {
                let open = &self.shards.unfinished;
                let wants = &self.shards.scheduler.work_requests;
                !open.is_empty() || !wants.is_empty() || self.worker.arbiters().next().is_some()
            }
        };
        match shares_work {
            true => HEARTBEAT_INTERVAL,
            false if self.cx.is_idle(peer) => KEEP_ALIVE_IDLE,
            false => KEEP_ALIVE,
        }
    }

    /// The longest heartbeat interval to expect from a peer, which sends heartbeats about as often
    /// as it receives them.
    pub(super) fn expected_interval(&self, peer: NodeId) -> Duration {
        self.heartbeat_interval(peer).max(KEEP_ALIVE)
    }

    /// Runs link maintenance and failure detection. Called every heartbeat.
    pub(super) fn check_members(&mut self) {
        let partners = if self.cx.is_sparse() {
            self.work_partners()
        } else {
            BTreeSet::new()
        };
        let slots_free = self.worker.free_slots(&self.cx);
        self.cx.check_members(partners, slots_free);
    }

    /// Returns the nodes that share work with this one. Such nodes must detect each other's failure
    /// immediately.
    fn work_partners(&self) -> BTreeSet<NodeId> {
        let mut partners: BTreeSet<_> = self
            .worker
            .arbiters()
            .chain(self.shards.scheduler.work_requests.keys().copied())
            .collect();
        for (_, id) in &self.shards.unfinished {
            let Some(shard) = self.shards.shard(*id) else {
                continue;
            };
            partners.extend(&shard.replicas);
            partners.extend(shard.arbiter.iter().flat_map(|arbiter| arbiter.workers()));
        }
        partners.remove(&self.cx.me());
        partners
    }

    // ---- gossip and leaving

    pub(super) fn on_gossip(&mut self, from: NodeId, gossip: Gossip) {
        match gossip {
            Gossip::Job { job, holder } if self.jobs.get(job).is_none() => {
                self.jobs.on_job_gossip(&mut self.cx, job, holder)
            }
            Gossip::Job { job, .. } => self.worker.schedule_search(&mut self.cx, &self.jobs, job),
            Gossip::JobFinished(job) => self.worker.on_job_finished(&self.jobs, job),
            gossip => self.cx.on_member_gossip(from, gossip),
        }
    }

    pub(super) fn on_drain(&mut self) {
        self.cx.update_own_record(|me| me.draining = true);
        // Before leaving, require every node to confirm again which data it stores, since earlier
        // confirmations may be stale. This includes nodes that are silent or have just left.
        let mut others: BTreeSet<_> = self
            .cx
            .members()
            .iter()
            .map(|member| member.record.node)
            .collect();
        others.extend(
            self.shards
                .stored()
                .values()
                .flat_map(|shard| &shard.replicas),
        );
        others.extend(self.jobs.iter().flat_map(|(_, job)| &job.replicas));
        others
            .into_iter()
            .for_each(|peer| self.reset_peer_confirmations(peer));
        self.check_members();
        self.shards.trigger_anti_entropy(&mut self.cx);
        self.continue_drain();
    }

    pub(super) fn continue_drain(&mut self) {
        self.worker
            .finish_drain(&mut self.cx, &self.jobs, &self.shards, &mut self.blobs);
    }
}
