//! Authorization: which messages a node accepts, based on the sender's role and its own.
//!
//! Invariants:
//! - A volunteer can affect only tasks that it was granted, whatever it sends.
//! - A volunteer can read only jobs that allow volunteers.
//! - A volunteer stores nothing for the swarm, whichever node asks it to.
//! - A temporary node stores nothing for the swarm either, and cannot change the roster.
//! - An unknown node has no permissions.
//!
//! Messages are checked here, before any handler sees them, because a check in each handler could
//! be forgotten. A volunteer cannot send a new kind of message until it is allowed here.
//!
//! A forwarded job is judged by the role of its sender, not of its submitter, so an acknowledged
//! job survives the removal of the machine that submitted it.
//!
//! See also: `admission` assigns roles; `membership` restricts replicas to trusted nodes.

use super::Node;
use crate::admission::Role;
use crate::{
    ClientNotification, Event, Gossip, Message, NodeId, PlantedBug, Query, QueryResponse,
    UserRequestRejection,
};

impl Node {
    /// Whether the sender may send this message, and this node may act on it.
    pub(super) fn is_authorized(&self, from: NodeId, message: &Message) -> bool {
        self.may_send(from, message) && self.may_handle(message)
    }

    /// Whether this node's own role allows handling the message. Only permanent nodes store data for
    /// others, and only its owner pauses or resumes a volunteer.
    fn may_handle(&self, message: &Message) -> bool {
        let me = self.cx.me();
        let is_allowed = match message {
            Message::PauseRequest(_) => self.cx.is_trusted(me),
            Message::Prepare(_) => self.cx.is_permanent(me),
            _ => !message.is_replication_request() || self.cx.is_permanent(me),
        };
        is_allowed || self.cx.has_bug(PlantedBug::TrustsEveryRole)
    }

    fn may_send(&self, from: NodeId, message: &Message) -> bool {
        match self.cx.admission.role(from) {
            None => false,
            Some(Role::Trusted | Role::Temporary) => true,
            Some(Role::Volunteer) => self.may_volunteer_send(from, message),
        }
    }

    fn may_volunteer_send(&self, from: NodeId, message: &Message) -> bool {
        match message {
            Message::Hello(_) | Message::Heartbeat(_) | Message::RosterDigest { .. } => true,
            // These messages are read-only.
            Message::MembershipDigest(_)
            | Message::ModulesDigest(_)
            | Message::ModulesInventory { .. } => true,
            Message::WorkRequest { .. } | Message::WorkProbe(_) => true,
            // The arbiter checks that the sender holds the lease.
            Message::Report { .. } | Message::Release { .. } | Message::Resume { .. } => true,
            Message::JobPull(job) => self.shards.workers().any(|it| it == (*job, from)),
            // Volunteers may query the shards of jobs that allow volunteers, because a task may
            // take the outputs of an earlier stage as its inputs.
            Message::Query {
                query: Query::Shard { shard, .. },
                ..
            } => self
                .jobs
                .get(shard.job)
                .is_some_and(|job| job.spec.options.volunteers),
            Message::Roster(_) => false,
            _ => self.cx.has_bug(PlantedBug::SkipsAuthorization),
        }
    }

    /// Rejects an unauthorized message. A query still gets a response, so that its sender need not
    /// wait for a timeout.
    pub(super) fn reject_unauthorized(&mut self, from: NodeId, message: &Message) {
        if let Message::Query { number, .. } = message {
            self.cx.send(
                from,
                Message::Response {
                    number: *number,
                    response: QueryResponse::Unknown,
                },
            );
        }
    }

    /// Returns an error notification if `event` is a user request that this node's role does not
    /// allow.
    pub(super) fn reject_user_command(&self, event: &Event) -> Option<ClientNotification> {
        let (token, changes_roster) = match *event {
            Event::Submit { token, .. }
            | Event::Cancel { token, .. }
            | Event::Detach { token, .. }
            | Event::CheckpointTaken { token, .. }
            | Event::ResultsDelivered { token, .. }
            | Event::RemoveJobs { token, .. }
            | Event::PublishModule { token, .. } => (token, false),
            Event::Invite { token, .. }
            | Event::RevokeInvitations { token }
            | Event::Remove { token, .. }
            | Event::UndoRemoval { token, .. }
            | Event::Close { token } => (token, true),
            _ => return None,
        };
        let rejection = match self.cx.admission.role(self.cx.me())? {
            Role::Volunteer => UserRequestRejection::Volunteer,
            Role::Temporary if changes_roster => UserRequestRejection::TemporaryNode,
            Role::Temporary | Role::Trusted => return None,
        };
        Some(ClientNotification::Done {
            token,
            result: Err(rejection),
        })
    }

    /// Volunteers gossip only about themselves.
    pub(super) fn may_gossip(&self, from: NodeId, gossip: &Gossip) -> bool {
        match self.cx.admission.role(from) {
            None => false,
            Some(Role::Trusted | Role::Temporary) => true,
            Some(Role::Volunteer) => matches!(gossip, Gossip::Alive(_) | Gossip::Left { .. }),
        }
    }
}
