//! The protocol core: routes each event to the component that handles it, and collects the effects.
//!
//! Invariants:
//! - The core uses no clock, socket, disk or thread, so the same events always produce the same
//!   effects.
//! - Components on the same node also communicate by messages, so a single-node swarm runs the same
//!   code.
//! - Effects must be executed in this order: `ask`, `persist`, `send`, `start`, `notify`.

mod authorization;
mod inspection;
mod job_lifecycle;
mod peers;

use core::cmp::Reverse;
use core::time::Duration;

use ed25519_dalek::SigningKey;

use crate::admission::{InvitationCode, NodeAdmissionState};
use crate::blobs::{BlobReplicator, HoldRequest};
use crate::codec::{self, DecodeError};
use crate::jobs::JobTable;
use crate::lattice::Segment;
use crate::publishing::ModuleRegistryReplicator;
use crate::queries::ClusterQueryTracker;
use crate::queries::QueryScope;
use crate::shards::{LeaseTaskOutcomes, QuotaRequest, ShardTable};
use crate::swarm::{NodeContext, SEQUENCE_START_MAX};
use crate::worker::{RUNNING_KEY, Worker, on_work_probe};
use crate::{
    ClientNotification, Effects, Event, HEARTBEAT_INTERVAL, JobId, JobStatus, Message, NodeId,
    NodeRecord, PlantedBug, QueryResponse, ShardId, Table, Time,
};

/// Configuration of the protocol core.
#[derive(Clone, Debug)]
pub struct ProtocolCoreConfig {
    /// This node's record. The core sets `incarnation` and `sequence`.
    pub record: NodeRecord,
    /// The node's key, which signs its roster statements about other nodes.
    pub key: SigningKey,
    /// Seed of the node's only random number generator.
    pub seed: u64,
    /// Whether the node was given peers to join. If so, it never assumes that it is the only node.
    pub joins: bool,
    /// Whether a new node admits every peer that connects. A swarm that was closed stays closed.
    pub open: bool,
    /// The invitation code that the node was started with.
    pub code: Option<InvitationCode>,
    /// Whether this node offers to run native programs even when its role is volunteer. Requires an
    /// explicit opt-in by the owner.
    pub offers_commands_as_volunteer: bool,
    /// Memory budget for task state, in encoded bytes. Beyond it, finished shards are paged out to
    /// disk.
    pub facts_bytes_max: usize,
    /// Memory budget for jobs, in bytes. Jobs that exceed it are rejected.
    pub jobs_bytes_max: usize,
    /// How long the blobs on a silent node still count as replicas. See
    /// [`REPAIR_DELAY_DEFAULT`](crate::REPAIR_DELAY_DEFAULT).
    pub repair_delay: Duration,
    /// An injected bug, used to prove that the simulator detects it. Always `None` in production.
    pub bug: Option<PlantedBug>,
}

/// An error restoring a node from its stored records.
#[derive(Debug, thiserror::Error)]
#[error("a record in table `{table}` cannot be read")]
pub struct NodeRestoreError {
    /// The table that holds the unreadable record.
    pub table: &'static str,
    /// The decoding error.
    pub source: DecodeError,
}

impl NodeRestoreError {
    /// Whether the record was written by a newer version of this program.
    pub const fn is_from_newer_version(&self) -> bool {
        matches!(
            self.source,
            DecodeError::UnknownVariant(_) | DecodeError::Version(Some(_))
        )
    }
}

/// The deterministic state machine of one node: events in, effects out.
#[derive(Debug)]
pub struct Node {
    pub(crate) cx: NodeContext,
    pub(crate) jobs: JobTable,
    pub(crate) shards: ShardTable,
    pub(crate) blobs: BlobReplicator,
    pub(crate) modules: ModuleRegistryReplicator,
    pub(crate) worker: Worker,
    pub(crate) queries: ClusterQueryTracker,
    next_heartbeat: Time,
}

impl Node {
    /// Restores a node from the stored `records` of all tables, and returns its initial effects.
    /// The segments of a shard that has an entry in [`Table::Summaries`] may be omitted.
    pub fn start(
        config: ProtocolCoreConfig,
        now: Time,
        records: impl IntoIterator<Item = (Table, Vec<u8>, Vec<u8>)>,
    ) -> Result<(Self, Effects), NodeRestoreError> {
        let mut node = Self {
            cx: NodeContext::new(
                config.record,
                config.seed,
                config.joins,
                NodeAdmissionState::new(config.key, config.code),
                now,
            ),
            jobs: JobTable::new(now, config.jobs_bytes_max),
            shards: ShardTable::new(config.facts_bytes_max),
            blobs: BlobReplicator::default(),
            modules: ModuleRegistryReplicator::default(),
            worker: Worker::default(),
            queries: ClusterQueryTracker::default(),
            next_heartbeat: now,
        };
        node.cx.set_bug(config.bug);
        node.cx.set_repair_delay(config.repair_delay);
        node.cx.offers_commands_as_volunteer = config.offers_commands_as_volunteer;
        node.cx.admission.protocol_version = node.cx.record().protocol_version;
        // Start at a random number, so that a response to the previous process cannot match a new
        // query.
        node.queries.last_number = node.cx.rng.u64(..SEQUENCE_START_MAX);
        node.shards.replication.last_receipt = node.cx.rng.u64(..SEQUENCE_START_MAX);
        node.blobs = BlobReplicator::new(node.shards.replication.last_receipt);
        let mut shard_records = Vec::new();
        let mut running_tasks = None;
        for (table, key, value) in records {
            let unreadable = |source| NodeRestoreError {
                table: table.name(),
                source,
            };
            match table {
                Table::Meta if key == RUNNING_KEY => running_tasks = Some(value),
                Table::Meta => node.cx.restore_meta(&key, &value).map_err(unreadable)?,
                Table::Peers => node.cx.expect_peer(&key),
                Table::Jobs => node
                    .jobs
                    .restore_job(&node.cx, &key, &value)
                    .map_err(unreadable)?,
                Table::Promises => node
                    .shards
                    .restore_promise(&key, &value)
                    .map_err(unreadable)?,
                Table::Segments | Table::Summaries => shard_records.push((table, key, value)),
                Table::Modules => node.modules.restore_module(&value).map_err(unreadable)?,
                Table::Roster => node
                    .cx
                    .admission
                    .restore(&key, &value)
                    .map_err(unreadable)?,
                Table::Expired => node
                    .jobs
                    .restore_expired(&key, &value)
                    .map_err(unreadable)?,
                Table::Uses => node
                    .blobs
                    .references
                    .restore(&key, &value)
                    .map_err(unreadable)?,
                Table::Pins | Table::Events => {}
            }
        }
        node.cx.admission.init_swarm(config.open);
        node.cx.start_incarnation();
        node.apply_job_changes();
        node.shards.refresh_replicas(&node.cx, &node.jobs);
        // Summaries first: a shard with a summary needs no segments.
        shard_records.sort_by_key(|(table, ..)| Reverse(*table));
        for (table, key, value) in shard_records {
            let Self {
                cx, jobs, shards, ..
            } = &mut node;
            let restored = match table {
                Table::Summaries => shards.restore_summary(cx, jobs, &key, &value),
                _ => shards.restore_segment(cx, jobs, &key, &value),
            };
            restored.map_err(|source| NodeRestoreError {
                table: table.name(),
                source,
            })?;
        }
        node.blobs
            .references
            .reconcile(&mut node.cx, &mut node.jobs);
        node.jobs.resume_submissions(&mut node.cx);
        if let Some(running_tasks) = running_tasks {
            node.worker
                .restore_running(&mut node.cx, &node.jobs, &mut node.shards, &running_tasks)
                .map_err(|source| NodeRestoreError {
                    table: Table::Meta.name(),
                    source,
                })?;
        }
        let effects = node.finish_event();
        Ok((node, effects))
    }

    /// Processes one event and returns what the caller must now do.
    pub fn handle(&mut self, now: Time, event: Event) -> Effects {
        self.cx.now = self.cx.now.max(now);
        if let Some(refusal) = self.reject_user_command(&event) {
            self.cx.effects.notify.push(refusal);
            return self.finish_event();
        }
        match event {
            Event::Tick => self.on_tick(),
            Event::LinkUp(peer) if !self.cx.is_admitted(peer) => {}
            Event::LinkUp(peer) => {
                self.cx.mark_peer_seen();
                self.on_link_up(peer);
            }
            Event::LinkDown(peer) => self.on_link_down(peer),
            Event::BytesReceived(peer) => self.cx.on_bytes_received(peer),
            Event::Gossip { from, gossip } if !self.may_gossip(from, &gossip) => {}
            Event::Received { from, message } if !self.is_authorized(from, &message) => {
                self.reject_unauthorized(from, &message)
            }
            Event::Gossip { from, gossip } => {
                if from != self.cx.me() {
                    self.cx.mark_peer_seen();
                }
                self.on_gossip(from, gossip);
            }
            Event::Received { from, message } => {
                self.cx.on_link_message(from, &message);
                self.cx.on_peer_activity(from);
                self.on_message(from, message);
            }
            Event::Submit { token, job } => self.on_submit(token, job),
            Event::Detach { token, job } => {
                self.blobs
                    .on_detach(&mut self.cx, &mut self.jobs, token, job);
            }
            Event::TasksDelivered { job, stage, tasks } => {
                self.jobs
                    .on_tasks_delivered(&mut self.cx, job, stage, &tasks)
            }
            Event::ResultsDelivered { token, job } => {
                self.jobs.on_results_delivered(&mut self.cx, token, job)
            }
            Event::RemoveJobs { token, jobs } => self.on_remove_jobs(token, jobs),
            Event::DiskMeasured(usage) => {
                self.worker
                    .record_layer_usage(&mut self.jobs, usage.layer_bytes);
                self.blobs.on_disk_measured(&mut self.cx, &self.jobs, usage);
                self.make_room_for_jobs();
            }
            Event::ReleaseSpace { token, bytes } => {
                let references = &mut self.blobs.references;
                references.release_space(&mut self.cx, &mut self.jobs, token, bytes)
            }
            Event::Cancel { token, job } => {
                self.jobs.on_cancel(&mut self.cx, token, job);
                self.apply_job_changes();
                self.jobs.advance_cancels(&mut self.cx);
            }
            Event::PublishModule { token, fact } => {
                self.modules.on_publish_module(&mut self.cx, token, fact)
            }
            Event::Query { token, query } => {
                self.queries
                    .start_query(&mut self.cx, &self.jobs, token, query, QueryScope::Swarm)
            }
            Event::LocalQuery { token, query } => {
                self.queries
                    .start_query(&mut self.cx, &self.jobs, token, query, QueryScope::Local)
            }
            Event::ProviderQuery {
                token,
                query,
                providers,
            } => {
                let scope = QueryScope::Providers(providers);
                self.queries
                    .start_query(&mut self.cx, &self.jobs, token, query, scope)
            }
            Event::Fetched { fetch, complete } => self.on_fetched(fetch, complete),
            Event::FetchOutOfSpace { fetch } => {
                self.jobs.on_job_fetch_out_of_space(&mut self.cx, fetch);
                self.on_fetched(fetch, false);
            }
            Event::FactsRead { shard, segments } => self.on_facts_read(shard, segments),
            Event::JobRead { job, record } => self.on_job_read(job, record),
            Event::TasksFinished {
                lease,
                outcomes,
                busy,
            } => self.worker.on_tasks_finished(
                &mut self.cx,
                &mut self.jobs,
                &mut self.blobs.references,
                lease,
                outcomes,
                busy,
            ),
            Event::CheckpointTaken {
                token,
                shard,
                task,
                checkpoint,
            } => {
                let (cx, jobs) = (&mut self.cx, &mut self.jobs);
                self.blobs
                    .on_checkpoint_taken(cx, jobs, token, (shard, task), checkpoint)
            }
            Event::MarkBlobs { token } => {
                let in_use = self.blobs_in_use();
                self.cx
                    .effects
                    .notify
                    .push(ClientNotification::BlobsMarked { token, in_use });
            }
            Event::AddressesChanged(addresses) => {
                self.cx.update_own_record(|me| me.set_addresses(addresses))
            }
            Event::CommandProbed { command, version } => self
                .cx
                .update_own_record(|me| me.record_command_version(&command, version)),
            Event::SystemChanged { fingerprint } => self
                .cx
                .update_own_record(|me| me.record_system_fingerprint(fingerprint)),
            Event::LabelsChanged(changes) => self.cx.update_own_record(|me| {
                // The caller sees from the record whether the changes were applied.
                let _invalid = me.change_labels(&changes);
            }),
            Event::Drain => self.on_drain(),
            Event::HandoverPending(is_pending) => {
                self.worker.set_pending_handover(is_pending);
                self.continue_drain();
            }
            Event::Released { lease, tasks } => {
                self.worker.on_released(&mut self.cx, lease, &tasks)
            }
            Event::ReservationRaised { lease, bytes } => {
                self.worker.on_reservation_raised(&self.cx, lease, bytes)
            }
            Event::WaitingForInputs { lease, is_waiting } => {
                self.worker
                    .on_input_wait_changed(&mut self.cx, lease, is_waiting)
            }
            Event::RequestDrain { node, timeout_ms } => {
                self.cx.send(node, Message::DrainRequest { timeout_ms })
            }
            Event::PauseChanged(pause) => self.worker.on_pause_changed(&mut self.cx, pause),
            Event::RequestPause { node, pause } => self.cx.send(node, Message::PauseRequest(pause)),
            Event::HandshakeReceived {
                token,
                peer,
                handshake,
                appeal,
                now_unix_ms,
            } => {
                appeal
                    .iter()
                    .for_each(|roster| self.cx.admission.merge_roster(roster));
                self.cx.on_handshake(token, peer, &handshake, now_unix_ms)
            }
            Event::Joined { from, pass } => self.cx.admission.join(from, pass),
            Event::Invite {
                token,
                invitation,
                now_unix_ms,
            } => self.cx.on_invite(token, invitation, now_unix_ms),
            Event::RevokeInvitations { token } => self.cx.on_revoke_invitations(token),
            Event::Remove {
                token,
                node,
                with_invited,
            } => self.cx.on_remove(token, node, with_invited),
            Event::UndoRemoval { token, node } => self.cx.on_readmit(token, node),
            Event::Close { token } => self.cx.on_close(token),
        }
        self.finish_event()
    }

    /// When [`Event::Tick`] is next due, and the name of the timer that needs it.
    pub fn next_deadline(&self) -> Option<(Time, &'static str)> {
        self.cx
            .next_wake()
            .into_iter()
            .chain([(self.next_heartbeat, "heartbeat")])
            .min()
    }

    fn on_message(&mut self, from: NodeId, message: Message) {
        if self.cx.has_left() && message.is_replication_request() {
            return; // this node has left, so data stored here would be lost
        }
        let Some(message) = self.jobs.queue_if_paged_out(&mut self.cx, from, message) else {
            return;
        };
        let Some(message) = self.shards.queue_if_paged_out(&mut self.cx, from, message) else {
            return;
        };
        match message {
            Message::Hello(record) => self.cx.on_hello(from, record),
            Message::Peers(peers) => self.cx.on_peers(from, peers),
            Message::Heartbeat(heartbeat) => self.on_heartbeat(from, heartbeat),
            Message::MembershipDigest(slices) => self.cx.on_membership_digest(from, &slices),
            Message::MembershipDiff { slices, records } => {
                self.cx.on_membership_diff(from, &slices, records)
            }
            Message::MembersDown(nodes) => self.cx.on_members_down(nodes),

            Message::Roster(roster) => self.cx.admission.merge_roster(&roster),
            Message::RosterDigest { digest, compare } => {
                self.cx.on_roster_digest(from, digest, compare)
            }

            Message::Publish(job) => self.on_publish(from, job),
            Message::Published(job) => self.jobs.on_published(&mut self.cx, from, job),
            Message::Fetching(job) => self.jobs.on_fetching(&self.cx, job),
            Message::NoRoom { job, resource } => {
                self.jobs.on_no_room(&mut self.cx, from, job, resource)
            }
            Message::Jobs { jobs, reply } => self.on_jobs(from, jobs, reply),
            Message::JobPull(job) => self.jobs.on_job_pull(&mut self.cx, from, job),
            Message::JobPush { job, stop } => self.on_job_pushed(from, job, stop),
            Message::Stop { job, cause } => self.on_stop(from, job, cause),
            Message::Stopped(job) => self.jobs.on_stopped(&mut self.cx, from, job),
            Message::Expired(jobs) => self.on_expired(from, jobs),
            Message::RemoveJobs { jobs, number } => self.on_removal(from, jobs, number),
            Message::JobsRemoved(number) => {
                self.jobs.on_removal_confirmed(&mut self.cx, from, number)
            }
            Message::Progress { job, shards } => {
                self.jobs.on_progress(&mut self.cx, from, job, shards)
            }
            Message::Findings { job, stages } => {
                self.jobs.on_findings(&mut self.cx, from, job, &stages)
            }
            Message::StagesFinished { job, done, ended } => self.jobs.on_stages(job, done, ended),
            Message::StagesRequest(job) => self.jobs.on_stages_request(&mut self.cx, from, job),
            Message::TasksFinished {
                job,
                stage,
                done,
                failed,
            } => self.shards.on_tasks_finished(
                &mut self.cx,
                &mut self.jobs,
                job,
                stage,
                &done,
                &failed,
            ),
            Message::TasksRequest(shard) => {
                self.shards
                    .on_finished_tasks_request(&mut self.cx, from, shard)
            }
            Message::QuotaRequest {
                job,
                number,
                holds,
                wants,
            } => {
                let ask = QuotaRequest {
                    number,
                    holds,
                    wants,
                    at: self.cx.now,
                };
                self.shards
                    .on_quota_request(&mut self.cx, &self.jobs, from, job, ask);
            }
            Message::QuotaGrant { job, number, holds } => {
                self.shards.on_quota_response(job, number, holds)
            }

            Message::JobData { jobs, wants_reply } => {
                self.jobs.on_job_data(&mut self.cx, from, jobs, wants_reply)
            }
            Message::Hold {
                job,
                number,
                content,
                sources,
                priority,
            } => {
                let request = HoldRequest {
                    from,
                    job,
                    number,
                    content,
                    sources,
                    priority,
                };
                self.blobs.on_hold(&mut self.cx, &mut self.jobs, request);
            }
            Message::Held { number, status } => self.blobs.on_held(&self.cx, from, number, status),
            Message::HandoverRequest(shard) => {
                self.shards
                    .on_handover_request(&mut self.cx, &self.jobs, from, shard)
            }
            Message::HandedOver {
                shard,
                blobs,
                is_last,
                uncopied_bytes,
            } => {
                if is_last {
                    let (cx, jobs) = (&mut self.cx, &mut self.jobs);
                    self.blobs
                        .on_shard_repaired(cx, jobs, shard, uncopied_bytes);
                }
                self.blobs.on_handed_over(&self.cx, shard, blobs, is_last);
            }

            Message::Prepare(shards) => {
                self.shards
                    .on_prepare(&mut self.cx, &mut self.jobs, from, shards)
            }
            Message::Promise(shards) => {
                self.shards
                    .on_promise(&mut self.cx, &self.jobs, from, shards)
            }
            Message::Record {
                shard,
                epoch,
                number,
                segment,
            } => self.shards.on_record(
                &mut self.cx,
                &mut self.jobs,
                from,
                shard,
                (epoch, number),
                segment,
            ),
            Message::Recorded {
                shard,
                epoch,
                number,
            } => self
                .shards
                .on_recorded(&mut self.cx, &self.jobs, from, shard, epoch, number),
            Message::Deposed { shard, epoch } => self.shards.on_deposed(&mut self.cx, shard, epoch),
            Message::Merge {
                shard,
                segment,
                receipt,
            } => self
                .shards
                .on_merge(&mut self.cx, &self.jobs, from, shard, segment, receipt),
            Message::Merged { shard, receipt } => self.shards.on_merged(from, shard, receipt),
            Message::Digests(digests) => {
                self.shards
                    .on_digests(&mut self.cx, &mut self.jobs, from, digests)
            }
            Message::DigestsCompared { same, pull } => {
                self.shards
                    .on_digests_compared(&mut self.cx, from, same, pull)
            }

            Message::WorkProbe(job) => on_work_probe(&mut self.cx, &self.jobs, from, job),
            Message::NoMoreWork(job) => self
                .worker
                .on_job_reported_finished(&self.cx, &self.jobs, job),
            Message::WorkRequest {
                slots,
                rates,
                batch_ms,
                in_use,
                load,
            } => {
                if load.is_some() {
                    self.shards.on_load_report(&self.cx, &self.jobs, from, load);
                }
                self.shards
                    .on_work_request(&self.cx, from, slots, rates, batch_ms, in_use);
            }
            Message::Grant(grant) => {
                self.worker
                    .on_grant(&mut self.cx, &mut self.jobs, from, grant)
            }
            Message::Report { lease, outcomes } => self.shards.on_report(
                &mut self.cx,
                &self.jobs,
                LeaseTaskOutcomes::new(from, lease, outcomes),
            ),
            Message::Ack { lease, tasks } => self.worker.on_ack(&mut self.cx, lease, tasks),
            Message::Fenced(lease) => self.worker.on_fenced(&mut self.cx, from, lease),
            Message::Release {
                lease,
                tasks,
                are_frozen,
            } => self
                .shards
                .on_release(&mut self.cx, from, lease, &tasks, are_frozen),
            Message::Resume {
                lease,
                tasks,
                progress,
            } => self
                .shards
                .on_resume(&mut self.cx, &self.jobs, from, lease, tasks, &progress),
            Message::Recall { lease, tasks } => self.worker.on_recall(&mut self.cx, lease, tasks),

            Message::CheckpointReport {
                shard,
                task,
                checkpoint,
            } => {
                let (cx, jobs) = (&mut self.cx, &self.jobs);
                self.shards
                    .on_checkpoint_report(cx, jobs, from, (shard, task), checkpoint)
            }
            Message::CheckpointsRequest { shard, tasks } => {
                self.shards
                    .send_checkpoints(&mut self.cx, from, shard, &tasks)
            }
            Message::Checkpoints {
                shard,
                tasks,
                is_final,
            } => self
                .blobs
                .on_checkpoints(&mut self.cx, shard, &tasks, is_final),
            Message::DrainRequest { timeout_ms } => {
                self.cx
                    .effects
                    .notify
                    .push(ClientNotification::DrainRequested {
                        by: from,
                        timeout_ms,
                    })
            }

            Message::PauseRequest(pause) => {
                let request = ClientNotification::PauseRequested { by: from, pause };
                self.cx.effects.notify.push(request)
            }
            Message::Modules { facts, replicate } => {
                self.modules
                    .on_modules(&mut self.cx, from, facts, replicate)
            }
            Message::ModuleStored(fact) => self.modules.on_module_stored(&mut self.cx, from, fact),
            Message::ModulesDigest(digest) => {
                self.modules.on_modules_digest(&mut self.cx, from, digest)
            }
            Message::ModulesInventory { digest, hashes } => {
                self.modules
                    .on_modules_have(&mut self.cx, from, digest, hashes)
            }

            Message::Query { number, query } => self.on_query(from, number, query),
            Message::Response { number, response }
                if let Some(job) = self.jobs.audit_awaiting(number) =>
            {
                self.jobs
                    .on_audit_response(&mut self.cx, job, from, response)
            }
            Message::Response { number, response } => {
                // If the response shows that the job was stopped, store that locally too. The user
                // is about to see the job as stopped, and must still do so if the responder becomes
                // unreachable.
                if let QueryResponse::Job {
                    job,
                    status:
                        JobStatus {
                            stop: Some(cause), ..
                        },
                } = &response
                {
                    self.stop_job(job.id(), *cause);
                }
                self.queries
                    .on_response(&mut self.cx, &self.jobs, from, number, response);
            }
        }
        self.apply_job_changes();
    }

    fn on_job_read(&mut self, job: JobId, record: Option<Vec<u8>>) {
        let signed = record.and_then(|record| codec::decode(&record, record.len()).ok());
        for (from, message) in self.jobs.finish_page_in(job, signed) {
            self.on_message(from, message);
        }
        if self.jobs.get(job).is_some_and(|job| job.signed.is_some()) {
            self.jobs.advance_audit(&mut self.cx, job);
        }
    }

    fn on_facts_read(&mut self, shard: ShardId, segments: Vec<Segment>) {
        let Some(waiting) = self.shards.finish_page_in(shard, segments) else {
            return;
        };
        for (from, message) in waiting {
            self.on_message(from, message);
        }
        self.shards.after_page_in(&mut self.cx, &self.jobs, shard);
    }

    fn on_tick(&mut self) {
        self.cx.on_tick();
        if self.cx.now >= self.next_heartbeat {
            let delay = self.cx.now.since(self.next_heartbeat);
            self.shards.extend_leases_after_stall(self.cx.now, delay);
            self.next_heartbeat = self.cx.now + HEARTBEAT_INTERVAL;
            self.cx.finish_startup_if_due();
            self.check_members();
            self.cx.check_repair_delays();
            self.cx.compare_rosters();
            self.maintain_jobs();
            self.modules.every_heartbeat(&mut self.cx);
            self.expire_old_jobs();
            self.blobs.every_heartbeat(&mut self.cx, &mut self.jobs);
            self.make_room_for_jobs();
            self.worker.every_heartbeat(&mut self.cx);
            self.continue_drain();
            self.worker
                .refund_running_attempts(&mut self.cx, &self.jobs, &mut self.shards);
            self.shards.every_heartbeat(&mut self.cx, &self.jobs);
            self.worker.persist_running(&mut self.cx, true);
            self.cx
                .effects
                .write_unsynced
                .append(&mut self.cx.deferred_writes);
            // Flush buffered outcomes and progress reports now, so that their messages go out with
            // the heartbeats ([`NodeContext::send_deferred`]). Sending each message separately
            // would wake two nodes and take CPU time from their tasks.
            self.shards.flush_all_reports(&mut self.cx, &self.jobs);
            self.shards.flush_progress(&mut self.cx, &self.jobs);
            self.send_heartbeats();
            self.shards.check_next_shards();
        }
        self.cx.dial_if_due();
        self.shards.every_tick(&mut self.cx, &self.jobs);
        self.worker
            .every_tick(&mut self.cx, &self.jobs, &self.shards);
        self.queries.every_tick(&mut self.cx, &self.jobs);
    }

    /// Runs the follow-up work of an event until none is left, and returns the accumulated effects.
    fn finish_event(&mut self) -> Effects {
        let mut tasks_left = false;
        loop {
            self.apply_job_changes();
            while let Some(message) = self.cx.inbox.pop_front() {
                self.on_message(self.cx.me(), message);
            }
            self.cx
                .require_version(self.jobs.required_protocol_version());
            if let Some(writes) = self.cx.admission.take_writes() {
                self.cx.effects.persist.extend(writes);
                self.on_roster_changed();
            }
            let has_ring_changed = self.cx.take_replica_ring_changed();
            if has_ring_changed {
                self.shards.refresh_replicas(&self.cx, &self.jobs);
                self.shards.schedule_full_review();
                self.jobs.on_confirmations_changed(&mut self.cx);
                self.jobs.refresh_replicas(&self.cx);
            }
            if self.cx.take_holders_changed() || has_ring_changed {
                self.shards.schedule_blob_checks();
                self.blobs.on_holders_changed(&self.cx, &self.jobs);
            }
            self.advance_copies();
            let any_left = self.shards.after_event(&mut self.cx, &self.jobs);
            self.worker.work_request_due |= any_left;
            tasks_left |= any_left;
            self.worker
                .after_event(&mut self.cx, &mut self.jobs, &self.shards);
            if self.cx.is_sparse() {
                self.jobs.gossip_jobs(&mut self.cx);
            }
            if self.cx.inbox.is_empty() && self.jobs.changes.is_empty() {
                break;
            }
        }
        self.shards.page_out_if_needed(&mut self.cx);
        // Workers need not wait for the next heartbeat to learn that there is work.
        if tasks_left {
            let peers = self.shards.peers_to_inform(&self.cx, &self.jobs);
            peers.into_iter().for_each(|peer| self.send_heartbeat(peer));
        }
        self.worker.persist_running(&mut self.cx, false);
        self.cx.notify_member_changes();
        self.cx.advance_roster_changes();
        if !self.cx.effects.persist.is_empty() {
            // Deferred writes are older, so they go first: a newer write to the same key must win.
            self.cx
                .effects
                .persist
                .splice(..0, self.cx.deferred_writes.drain(..));
        }
        core::mem::take(&mut self.cx.effects)
    }

    /// Passes the shards' requests for copies of outputs to the blob replicator, and its outcomes
    /// back.
    fn advance_copies(&mut self) {
        for request in core::mem::take(&mut self.shards.replication.outputs.requests) {
            self.blobs.start_copy(&self.cx, request);
        }
        for (number, outcome) in self.blobs.after_event(&mut self.cx, &mut self.jobs) {
            self.shards
                .on_outputs_copied(&mut self.cx, &self.jobs, number, outcome);
        }
    }

    fn on_fetched(&mut self, fetch: u64, complete: bool) {
        self.blobs
            .on_fetched(&mut self.cx, &mut self.jobs, fetch, complete);
        self.jobs.on_job_fetched(&mut self.cx, fetch, complete);
        self.shards.on_blobs_fetched(
            &mut self.cx,
            &mut self.jobs,
            &mut self.blobs.references,
            fetch,
            complete,
        );
        self.modules
            .on_module_fetched(&mut self.cx, fetch, complete);
    }
}
