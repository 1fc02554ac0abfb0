//! What the node itself knows about a job that wants to run in place: whether it comes from the
//! node's own user, and whether the node may run anything without a sandbox.
//!
//! Invariant: the node's role is checked each time a stage is prepared, since a node learns its role
//! only when it joins.
//!
//! See also: `swarm_executor` decides which directories a job may use.

use std::path::PathBuf;
use std::sync::Arc;

use swarm_executor::InPlaceRequest;
use swarm_protocol::admission::{NoSandboxRefused, NodeAdmissionState};
use swarm_protocol::{InPlaceProof, JobSpec};
use tokio::sync::watch;

/// The node's side of the authorization of in-place jobs. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct InPlacePolicy {
    pub(crate) data_dir: PathBuf,
    /// The key of [`JobSpec::owner_tag`]. Without one, no job is the owner's.
    pub(crate) owner_key: Option<[u8; 32]>,
    /// Set on a node with `--no-sandbox`.
    pub(crate) unsandboxed_admission: Option<watch::Receiver<Arc<NodeAdmissionState>>>,
}

impl InPlacePolicy {
    /// Fails if this node has no sandbox, and is not permitted to do without one.
    pub(crate) fn check(&self) -> Result<(), NoSandboxRefused> {
        let admission = self.unsandboxed_admission.as_ref();
        admission.map_or(Ok(()), |it| it.borrow().check_no_sandbox())
    }

    /// Waits until [`Self::check`] fails, which may be never.
    pub(crate) async fn wait_until_refused(self) -> NoSandboxRefused {
        if let Some(mut admission) = self.unsandboxed_admission {
            let refused = admission
                .wait_for(|it| it.check_no_sandbox().is_err())
                .await;
            if let Ok(Err(refusal)) = refused.map(|it| it.check_no_sandbox()) {
                return refusal;
            }
        }
        std::future::pending().await
    }

    pub(crate) fn request<'a>(
        &'a self,
        spec: &JobSpec,
        proof: &'a InPlaceProof,
    ) -> InPlaceRequest<'a> {
        let expected = self.owner_key.map(|key| spec.owner_tag(&key));
        InPlaceRequest {
            proof,
            is_from_owner: expected.is_some() && spec.options.owner_tag == expected,
            data_dir: &self.data_dir,
        }
    }
}
