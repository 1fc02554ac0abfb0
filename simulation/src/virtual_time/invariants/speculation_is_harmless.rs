//! Invariant: a speculative attempt runs only on a trusted node, and never for a task with side
//! effects or of a stage that has opted out.

use std::collections::BTreeSet;

use swarm_protocol::NodeId;
use swarm_protocol::admission::Role;

use super::Invariant;
use crate::virtual_time::history::{SimObservation, SimObservationHistory};

#[derive(Default)]
pub(super) struct SpeculationIsHarmlessInvariant {
    volunteers: BTreeSet<NodeId>,
}

impl Invariant for SpeculationIsHarmlessInvariant {
    fn name(&self) -> &'static str {
        "speculation_is_harmless"
    }

    fn check(
        &mut self,
        history: &SimObservationHistory,
        observation: &SimObservation<'_>,
    ) -> Result<(), String> {
        match *observation {
            SimObservation::SimAttackerNode {
                node,
                role: Some(Role::Volunteer),
            } => _ = self.volunteers.insert(node),
            SimObservation::Accepted {
                node,
                lease,
                is_speculative: true,
                ..
            } => {
                let job = history.jobs.get(&lease.shard.job);
                let stage = job.and_then(|job| job.spec.stages.get(usize::from(lease.shard.stage)));
                if stage.is_some_and(|it| !it.allows_speculation()) {
                    return Err(format!("{node:?} repeats {lease:?}, which must run once"));
                }
                if self.volunteers.contains(&node) {
                    return Err(format!("the volunteer {node:?} repeats {lease:?}"));
                }
            }
            _ => {}
        }
        Ok(())
    }
}
