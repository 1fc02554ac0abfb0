//! Invitations that this node has made, and alone remembers.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{NoEntry, Role, Secret};
use crate::{Hash, NodeId};

/// Invitations that one node may have at the same time.
pub const INVITATIONS_MAX: usize = 256;

/// An invitation, as its inviter remembers it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// Hash of its secret.
    pub secret: Hash,
    /// What the invited nodes may do.
    pub role: Role,
    /// How many more nodes it lets in.
    pub uses_left: u32,
    /// When it ends: milliseconds since 1970 by the inviter's clock.
    pub ends_unix_ms: u64,
    /// The node that asked the inviter to accept it, and so knows its secret; `None` if the inviter made it itself.
    #[serde(default)]
    pub sponsor: Option<NodeId>,
}

/// By the hashes of their secrets.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Invitations(BTreeMap<Hash, Invitation>);

impl Invitations {
    /// Revokes all invitations; returns whether there were any.
    pub(super) fn clear(&mut self) -> bool {
        !core::mem::take(&mut self.0).is_empty()
    }

    /// The invitation with this secret, if it can be used now.
    pub(super) fn find(&self, secret: Secret, now_unix_ms: u64) -> Result<&Invitation, NoEntry> {
        match self.0.get(&secret.hash()) {
            None => Err(NoEntry::UnknownCode),
            Some(invitation) if invitation.ends_unix_ms <= now_unix_ms => Err(NoEntry::Ended),
            Some(invitation) if invitation.uses_left == 0 => Err(NoEntry::Used),
            Some(invitation) => Ok(invitation),
        }
    }

    pub(super) fn use_once(&mut self, secret: Secret) {
        if let Some(invitation) = self.0.get_mut(&secret.hash()) {
            invitation.uses_left = invitation.uses_left.saturating_sub(1);
        }
    }

    /// Adds an invitation, and drops expired ones.
    pub(super) fn add(&mut self, invitation: Invitation, now_unix_ms: u64) -> Result<(), String> {
        self.0.retain(|_, other| other.ends_unix_ms > now_unix_ms);
        if self.0.len() >= INVITATIONS_MAX {
            return Err(format!("this node has {INVITATIONS_MAX} invitations that have not ended, and makes no more"));
        }
        self.0.insert(invitation.secret, invitation);
        Ok(())
    }
}
