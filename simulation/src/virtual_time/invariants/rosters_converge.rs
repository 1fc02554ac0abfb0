//! Invariant: soon after the network heals, all trusted nodes have the same roster, and it lists
//! each of them as trusted.

use swarm_protocol::admission::Role;

use super::Invariant;
use crate::virtual_time::history::{SimObservation, SimObservationHistory};

pub(super) struct RosterConvergenceInvariant;

impl Invariant for RosterConvergenceInvariant {
    fn name(&self) -> &'static str {
        "rosters_converge"
    }

    fn check(
        &mut self,
        _: &SimObservationHistory,
        observation: &SimObservation<'_>,
    ) -> Result<(), String> {
        let SimObservation::Rosters(rosters @ [(first, roster), ..]) = observation else {
            return Ok(());
        };
        if let Some((divergent, _)) = rosters.iter().find(|(_, other)| other != roster) {
            return Err(format!("the rosters of {first:?} and {divergent:?} differ"));
        }
        let role = |node| roster.get(node).and_then(|standing| standing.role);
        match rosters
            .iter()
            .find(|(node, _)| !role(*node).is_some_and(Role::is_trusted))
        {
            Some((node, _)) => Err(format!(
                "{node:?} is trusted, but the roster has it listed as {:?}",
                role(*node)
            )),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use ed25519_dalek::SigningKey;
    use swarm_protocol::NodeId;
    use swarm_protocol::admission::NodeAdmissionState;

    use super::super::test_history::{InvariantTestFixture, id};
    use super::*;

    #[test]
    fn detects_divergent_or_incomplete_roster() {
        let key = SigningKey::from_bytes(&[1; 32]);
        let me = NodeId::from_bytes(key.verifying_key().to_bytes());
        let mut admission = NodeAdmissionState::new(key, None);
        let empty = admission.roster().clone();
        admission.add_founder(me, "");
        let one = admission.roster().clone();
        admission.add_founder(id(2), "");
        let two = admission.roster().clone();
        let observe = |rosters: &[_]| {
            InvariantTestFixture::new(RosterConvergenceInvariant)
                .observe(&SimObservation::Rosters(rosters))
        };
        observe(&[(me, two.clone()), (id(2), two)]).assert_holds();
        observe(&[(me, one.clone()), (id(2), one.clone())]).assert_violation("listed as None");
        observe(&[(me, one), (id(2), empty)]).assert_violation("differ");
    }
}
