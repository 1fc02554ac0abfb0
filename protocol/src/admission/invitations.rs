//! Invitations issued by the local node. They are not replicated.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{InvitationSecret, NodeAdmissionError, Role};
use crate::{Hash, NodeId};

/// Maximum number of unexpired invitations per node.
pub const INVITATIONS_MAX: usize = 256;

/// An invitation as stored by the inviter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// Hash of the invitation's secret.
    pub secret: Hash,
    /// The role granted to invited nodes.
    pub role: Role,
    pub uses_left: u32,
    /// Expiry time in Unix milliseconds, by the inviter's clock.
    pub expires_unix_ms: u64,
    /// The node that created this invitation and asked the local node to accept it on its behalf,
    /// and that therefore knows its secret. `None` if the local node created it.
    #[serde(default)]
    pub sponsor: Option<NodeId>,
}

/// The local node's invitations, keyed by the hash of their secret.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct InvitationTable(BTreeMap<Hash, Invitation>);

impl InvitationTable {
    /// Revokes all invitations; returns whether there were any.
    pub(super) fn clear(&mut self) -> bool {
        !core::mem::take(&mut self.0).is_empty()
    }

    /// Returns the invitation with this secret if it is unexpired and has uses left.
    pub(super) fn find(
        &self,
        secret: InvitationSecret,
        now_unix_ms: u64,
    ) -> Result<&Invitation, NodeAdmissionError> {
        match self.0.get(&secret.hash()) {
            None => Err(NodeAdmissionError::UnknownInvitation),
            Some(invitation) if invitation.expires_unix_ms <= now_unix_ms => {
                Err(NodeAdmissionError::InvitationExpired)
            }
            Some(invitation) if invitation.uses_left == 0 => {
                Err(NodeAdmissionError::InvitationUsedUp)
            }
            Some(invitation) => Ok(invitation),
        }
    }

    /// The invitations that have not expired, whether or not they have uses left.
    pub(super) fn unexpired(&self, now_unix_ms: u64) -> impl Iterator<Item = &Invitation> {
        let invitations = self.0.values();
        invitations.filter(move |it| it.expires_unix_ms > now_unix_ms)
    }

    pub(super) fn consume_use(&mut self, secret: InvitationSecret) {
        if let Some(invitation) = self.0.get_mut(&secret.hash()) {
            invitation.uses_left = invitation.uses_left.saturating_sub(1);
        }
    }

    /// Adds an invitation, and drops expired ones.
    pub(super) fn add(&mut self, invitation: Invitation, now_unix_ms: u64) -> Result<(), String> {
        self.0
            .retain(|_, other| other.expires_unix_ms > now_unix_ms);
        if self.0.len() >= INVITATIONS_MAX {
            return Err(format!(
                "this node has {INVITATIONS_MAX} unexpired invitations, which is the limit"
            ));
        }
        self.0.insert(invitation.secret, invitation);
        Ok(())
    }
}
