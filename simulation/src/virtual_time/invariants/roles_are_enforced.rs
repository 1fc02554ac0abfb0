//! Invariant: nodes never give a volunteer or an unadmitted node more than its role allows. They
//! send it no data to store, confirm no request reserved for trusted nodes, and answer none of its
//! job queries.

use std::collections::BTreeMap;

use swarm_protocol::admission::Role;
use swarm_protocol::message::RequestedAnnouncementReply;
use swarm_protocol::{Message, NodeId, QueryResponse};

use super::Invariant;
use crate::virtual_time::history::{SimObservation, SimObservationHistory};

#[derive(Default)]
pub(super) struct NodeRolesEnforcedInvariant {
    roles: BTreeMap<NodeId, Option<Role>>,
}

impl Invariant for NodeRolesEnforcedInvariant {
    fn name(&self) -> &'static str {
        "roles_are_enforced"
    }

    fn check(
        &mut self,
        history: &SimObservationHistory,
        observation: &SimObservation<'_>,
    ) -> Result<(), String> {
        match observation {
            SimObservation::SimAttackerNode { node, role } => {
                self.roles.insert(*node, *role);
            }
            SimObservation::Sent { node, to, message } if !self.roles.contains_key(node) => {
                if let Some(role) = self.roles.get(to)
                    && !may_receive(history, *role, message)
                {
                    return Err(format!(
                        "{node:?} sends {to:?} a message that its role {role:?} may not receive: {message:?}"
                    ));
                }
            }
            _ => {}
        }
        Ok(())
    }
}

fn may_receive(history: &SimObservationHistory, role: Option<Role>, message: &Message) -> bool {
    use Message::{
        Digests, DigestsCompared, Jobs, Merge, Merged, Prepare, Promise, Publish, Published,
        Record, Recorded,
    };
    match message {
        Prepare(_)
        | Promise(_)
        | Record { .. }
        | Recorded { .. }
        | Merge { .. }
        | Merged { .. } => false,
        Message::Hold { .. }
        | Message::Held { .. }
        | Message::HandoverRequest(_)
        | Message::HandedOver { .. } => false,
        Digests(_)
        | DigestsCompared { .. }
        | Jobs {
            reply: RequestedAnnouncementReply::Nothing,
            ..
        }
        | Publish(_)
        | Published(_) => false,
        // An untrusted node may be told that a job stopped only if the job is not in
        // `history.jobs`, which holds all jobs submitted through honest nodes.
        Message::Stopped(job) => !history.jobs.contains_key(job),
        Message::Response {
            response: QueryResponse::Job { job, .. },
            ..
        } => !history.jobs.contains_key(&job.id()),
        _ => role.is_some(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::test_history::{InvariantTestFixture, TestJob, id};
    use super::*;

    fn with_untrusted_node(role: Option<Role>) -> InvariantTestFixture<NodeRolesEnforcedInvariant> {
        InvariantTestFixture::new(NodeRolesEnforcedInvariant::default())
            .with_job(&TestJob::new(1))
            .observe(&SimObservation::SimAttackerNode { node: id(9), role })
    }

    #[test]
    fn detects_message_forbidden_for_role() {
        let job = TestJob::new(1).id;
        let theirs = Message::Stopped(job);
        let own = Message::Stopped(swarm_protocol::JobId::from_bytes([7; 32]));
        with_untrusted_node(Some(Role::Volunteer))
            .sends(1, 9, &own)
            .assert_holds();
        with_untrusted_node(Some(Role::Volunteer))
            .sends(1, 9, &theirs)
            .assert_violation("Stopped");
        with_untrusted_node(Some(Role::Volunteer))
            .sends(1, 9, &Message::Prepare(vec![]))
            .assert_violation("Prepare");
        with_untrusted_node(Some(Role::Volunteer))
            .sends(1, 2, &Message::Prepare(vec![]))
            .assert_holds();
        with_untrusted_node(None)
            .sends(1, 9, &Message::MembersDown(vec![]))
            .assert_violation("MembersDown");
    }
}
