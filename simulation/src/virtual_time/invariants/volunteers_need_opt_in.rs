//! Invariant: no task, spec or result of a job reaches a volunteer node unless the job allows
//! volunteers.

use std::collections::BTreeSet;

use swarm_protocol::admission::Role;
use swarm_protocol::{JobId, Message, NodeId, QueryResponse};

use super::Invariant;
use crate::virtual_time::history::{SimObservation, SimObservationHistory};

#[derive(Default)]
pub(super) struct VolunteerOptInInvariant {
    volunteers: BTreeSet<NodeId>,
}

impl Invariant for VolunteerOptInInvariant {
    fn name(&self) -> &'static str {
        "volunteers_need_opt_in"
    }

    fn check(
        &mut self,
        history: &SimObservationHistory,
        observation: &SimObservation<'_>,
    ) -> Result<(), String> {
        match observation {
            SimObservation::SimAttackerNode {
                node,
                role: Some(Role::Volunteer),
            } => {
                self.volunteers.insert(*node);
                Ok(())
            }
            SimObservation::Sent { node, to, message }
                if self.volunteers.contains(to) && !self.volunteers.contains(node) =>
            {
                let is_private = |job: &JobId| {
                    history
                        .jobs
                        .get(job)
                        .is_some_and(|it| !it.spec.options.volunteers)
                };
                match disclosed_job(message).filter(is_private) {
                    Some(job) => Err(format!(
                        "job {job:?} allows no volunteers, but {node:?} sends volunteer {to:?}: {message:?}"
                    )),
                    None => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }
}

/// Returns the job whose tasks, spec or results `message` discloses, if any.
fn disclosed_job(message: &Message) -> Option<JobId> {
    match message {
        Message::Grant(grant) => Some(grant.lease.shard.job),
        Message::Publish(job) | Message::JobPush { job, .. } => Some(job.id()),
        Message::Response {
            response: QueryResponse::Job { job, .. },
            ..
        } => Some(job.id()),
        Message::Record { shard, .. } | Message::Merge { shard, .. } => Some(shard.job),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use swarm_protocol::message::Grant;
    use swarm_protocol::{Epoch, LeaseId, ShardId, TaskIndexRange};

    use super::super::test_history::{InvariantTestFixture, TestJob, id};
    use super::*;

    #[test]
    fn detects_grant_to_volunteer_without_opt_in() {
        let job = TestJob::new(1);
        let lease = LeaseId {
            shard: ShardId {
                job: job.id,
                stage: 0,
                number: 0,
            },
            epoch: Epoch::default(),
            number: 1,
        };
        let grant = Message::Grant(Grant {
            lease,
            continues: None,
            tasks: vec![(TaskIndexRange { first: 0, count: 1 }, 0)],
            checkpoints: Default::default(),
            is_speculative: false,
        });
        let volunteer = SimObservation::SimAttackerNode {
            node: id(9),
            role: Some(Role::Volunteer),
        };
        let history = || {
            InvariantTestFixture::new(VolunteerOptInInvariant::default())
                .with_job(&job)
                .observe(&volunteer)
        };
        history().sends(1, 2, &grant).assert_holds();
        history()
            .sends(1, 9, &grant)
            .assert_violation("allows no volunteers");
    }
}
