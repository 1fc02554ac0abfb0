//! Admission commands: inviting and removing nodes.
//!
//! See also: `swarm_protocol::admission`, which applies the resulting roster changes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use swarm_protocol::admission::{
    Invitation, InvitationCode, InvitationSecret, NodeAdmissionState, Role,
};
use swarm_protocol::{
    ClientNotification, Event, NodeId, PlacementConstraintNode, RosterPropagationStatus,
    UserRequestRejection,
};
use tokio::time::timeout;

use crate::core::clock::unix_ms;
use crate::core::commands::ProtocolCoreCommandError;
use crate::handle::{NodeHandle, UserRequestError};
use crate::network::{random, relay_of, to_sockets};

/// How long another node may take to confirm that it has revoked its invitations.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(5);

impl NodeHandle {
    /// Returns this node's current view of which nodes are admitted to the swarm.
    pub fn admission(&self) -> Arc<NodeAdmissionState> {
        Arc::clone(&self.admission.borrow())
    }

    /// Returns this node's role in the swarm.
    pub fn role(&self) -> Role {
        self.admission().role(self.node()).unwrap_or(Role::Trusted)
    }

    /// Fails if this node is a volunteer.
    pub(crate) fn require_trusted(&self) -> Result<(), UserRequestError> {
        match self.role() {
            Role::Trusted | Role::Temporary => Ok(()),
            Role::Volunteer => {
                Err(ProtocolCoreCommandError::from(UserRequestRejection::Volunteer).into())
            }
        }
    }

    /// Returns the nodes that a placement constraint may refer to: all members, plus admitted nodes
    /// that this node has not seen since it started.
    pub(crate) fn known_nodes(&self) -> Vec<PlacementConstraintNode> {
        let admission = self.admission();
        let mut names = BTreeMap::new();
        for (id, standing) in admission.roster().nodes() {
            names.insert(id, standing.name.to_string());
        }
        for member in self.members() {
            names.insert(member.record.node, member.record.name.to_string());
        }
        let known = |(id, name)| {
            Some(PlacementConstraintNode {
                id,
                name,
                is_volunteer: admission.role(id)? == Role::Volunteer,
            })
        };
        names.into_iter().filter_map(known).collect()
    }

    /// Waits until this node has been admitted to the swarm that invited it.
    pub async fn wait_until_admitted(&self) {
        let mut admission = self.admission.clone();
        // Fails only when the node stops.
        drop(admission.wait_for(|known| known.has_joined()).await);
    }

    /// Creates an invitation. New nodes join through this node, or through its relay if it has no
    /// public address. Returns `CODE@ADDRESS,ADDRESS`, or only the code if no address is known.
    pub async fn invite(
        &self,
        role: Role,
        uses: u32,
        validity: Duration,
    ) -> Result<String, UserRequestError> {
        self.invite_through(relay_of(&self.addresses()), role, uses, validity)
            .await
    }

    /// Like [`Self::invite`], with a given relay or none.
    pub(crate) async fn invite_through(
        &self,
        relay: Option<(NodeId, SocketAddr)>,
        role: Role,
        uses: u32,
        validity: Duration,
    ) -> Result<String, UserRequestError> {
        let secret = InvitationSecret::from_random(u64::from_ne_bytes(
            random().map_err(UserRequestError::Random)?,
        ));
        let validity_ms = u64::try_from(validity.as_millis()).unwrap_or(u64::MAX);
        let expires_unix_ms = unix_ms().saturating_add(validity_ms);
        let invitation = Invitation {
            secret: secret.hash(),
            role,
            uses_left: uses,
            expires_unix_ms,
            sponsor: None,
        };
        if self.role().is_permanent()
            && let Some((relay, relay_address)) = relay
            && self.admission().role(relay) == Some(Role::Trusted)
            && self.network.invite_at(relay, &invitation).await.is_ok()
        {
            return Ok(format!(
                "{}@{relay_address}",
                InvitationCode::new(relay, secret)
            ));
        }
        self.commands
            .execute(|token| Event::Invite {
                token,
                invitation,
                now_unix_ms: unix_ms(),
            })
            .await?;
        let code = InvitationCode::new(self.node(), secret);
        let addresses = to_sockets(&self.addresses()).join(",");
        Ok(if addresses.is_empty() {
            code.to_string()
        } else {
            format!("{code}@{addresses}")
        })
    }

    /// Revokes the invitations on every trusted node, since each node stores only those that it
    /// accepts itself. Returns which nodes confirmed.
    pub(crate) async fn revoke_invitations(
        &self,
    ) -> Result<RosterPropagationStatus, UserRequestError> {
        self.commands
            .execute(|token| Event::RevokeInvitations { token })
            .await?;
        let others = self
            .known_nodes()
            .into_iter()
            .filter(|node| self.network.is_permanent(node.id) && node.id != self.node());
        let revoke = async |node: PlacementConstraintNode| {
            let response =
                timeout(REVOKE_TIMEOUT, self.network.revoke_invitations_at(node.id)).await;
            (node.id, matches!(response, Ok(Ok(()))))
        };
        let mut confirmations = RosterPropagationStatus {
            known_by: vec![self.node()],
            unknown_to: Vec::new(),
        };
        for (node, has_revoked) in join_all(others.map(revoke)).await {
            match has_revoked {
                true => confirmations.known_by.push(node),
                false => confirmations.unknown_to.push(node),
            }
        }
        Ok(confirmations)
    }

    /// Applies a roster change (removing a node, readmitting one or closing the swarm) and returns
    /// which nodes confirmed it.
    pub(crate) async fn change_roster(
        &self,
        event: impl FnOnce(u64) -> Event,
    ) -> Result<RosterPropagationStatus, UserRequestError> {
        let extract_propagation = |notice| {
            if let ClientNotification::RosterPropagated { propagation, .. } = notice {
                Some(propagation)
            } else {
                None
            }
        };
        Ok(self.commands.command(event, extract_propagation).await?)
    }
}
