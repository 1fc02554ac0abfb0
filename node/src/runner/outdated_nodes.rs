//! Tells the runner whether every node can read a newer kind of outcome.

use std::sync::Arc;

use swarm_protocol::admission::{NodeAdmissionState, Role};
use swarm_protocol::{MemberLivenessState, MemberView};
use tokio::sync::watch;

/// Returns the name of a trusted member whose protocol version is below the given one.
pub(crate) type FindOutdatedNodeFn = dyn Fn(u16) -> Option<String> + Send + Sync;

/// A member that is down counts too: nothing in an ordinary job keeps it from returning and running
/// the next stage.
pub(crate) fn outdated_node_finder(
    members: watch::Receiver<Vec<MemberView>>,
    admission: watch::Receiver<Arc<NodeAdmissionState>>,
) -> Arc<FindOutdatedNodeFn> {
    Arc::new(move |version| {
        let admission = Arc::clone(&admission.borrow());
        let is_outdated = |MemberView { record, state, .. }: &&MemberView| {
            record.protocol_version < version
                && *state != MemberLivenessState::Left
                && admission.role(record.node).is_some_and(Role::is_trusted)
        };
        let members = members.borrow();
        let outdated = members.iter().find(is_outdated)?;
        Some(outdated.record.name.to_string())
    })
}
