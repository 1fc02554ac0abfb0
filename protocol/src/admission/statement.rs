//! Roster statements: admissions and removals, signed so that third parties cannot forge them.

use core::cmp::Reverse;

use ed25519_dalek::SigningKey;
use serde::{Deserialize, Serialize};

use super::Role;
use crate::types::{is_signed, sign};
use crate::{NodeId, codec};

/// Domain separation for the signatures of roster statements.
const SIGNING_CONTEXT: &[u8] = b"swarm statement 1\0";
/// Node names in statements are truncated to this length.
const NAME_BYTES_MAX: usize = 64;

/// The id of a swarm. Derived from the founder's key, so that the founder can rejoin after losing
/// its records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SwarmId(pub u64);

impl SwarmId {
    /// The id of the swarm that `node` creates.
    pub(super) fn from_founder(node: NodeId) -> Self {
        Self(
            node.as_bytes()
                .first_chunk()
                .map_or(0, |head| u64::from_le_bytes(*head)),
        )
    }
}

/// One redemption of an invitation. It is recorded so that removing a node can also revoke the
/// invitations whose secret that node knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InvitationRedemption {
    /// Identifies the invitation, without revealing anything about its secret.
    pub id: u64,
    /// The sequence number of this use of the invitation, starting at 1.
    pub number: u32,
    /// The node that created the invitation and asked the inviter to accept it on its behalf (as a
    /// node behind NAT asks its relay), with the [round](SignedRosterChange::round) of that node's
    /// own admission.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sponsor: Option<(NodeId, u32)>,
}

/// One node's signed admission or removal of another node, the subject.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedRosterChange {
    /// The subject's role, if the signer admitted it.
    pub role: Option<Role>,
    /// Whether the statement removes the subject.
    pub removes: bool,
    /// A counter that orders the admissions and removals of the subject. A removal overrides
    /// admissions of the same or an earlier round, and undoing it readmits the subject in the next
    /// round.
    pub round: u32,
    /// Whether the subject was a member when the swarm was closed, which makes it a founding
    /// member.
    pub is_founder: bool,
    /// The subject's name, displayed while it is offline. May be empty.
    pub name: String,
    /// In an admission, the invitation that the subject joined with. In the removal of a trusted
    /// node, the last redemption of that invitation known to the remover; later ones are void,
    /// since the removed node knows the secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub invitation: Option<InvitationRedemption>,
    /// Ed25519 signature over `SIGNING_CONTEXT`, the swarm id, the subject and the other fields.
    #[serde(with = "serde_bytes")]
    pub signature: Vec<u8>,
}

impl SignedRosterChange {
    /// An unsigned statement that admits a node with `role`.
    pub const fn admits(role: Role) -> Self {
        Self {
            role: Some(role),
            removes: false,
            round: 0,
            is_founder: false,
            name: String::new(),
            invitation: None,
            signature: Vec::new(),
        }
    }

    /// Signs the statement with `about` as its subject.
    pub fn sign(mut self, swarm: SwarmId, about: NodeId, key: &SigningKey) -> Self {
        self.name
            .truncate(self.name.floor_char_boundary(NAME_BYTES_MAX));
        self.signature = sign(key, SIGNING_CONTEXT, &self.signed_bytes(swarm, about));
        self
    }

    /// Verifies that `by` signed the statement with `about` as its subject.
    pub fn is_signed_by(&self, by: NodeId, swarm: SwarmId, about: NodeId) -> bool {
        self.name.len() <= NAME_BYTES_MAX
            && is_signed(
                by,
                SIGNING_CONTEXT,
                &self.signed_bytes(swarm, about),
                &self.signature,
            )
    }

    fn signed_bytes(&self, swarm: SwarmId, about: NodeId) -> Vec<u8> {
        let fields = (
            swarm,
            about,
            self.role,
            self.removes,
            self.round,
            self.is_founder,
            &self.name,
        );
        match self.invitation {
            None => codec::encode(&fields),
            Some(invitation) => codec::encode(&(fields, invitation)),
        }
    }

    /// Sort key that picks the winner among statements with the same signer and subject: the later
    /// round wins, then a removal over an admission, then the lower role, then the removal that
    /// revokes more redemptions of an invitation.
    pub(super) fn rank(&self) -> impl Ord + '_ {
        let uses = self
            .invitation
            .map_or(u32::MAX, |invitation| invitation.number);
        (
            self.round,
            self.removes,
            Reverse(self.role),
            Reverse(uses),
            &self.name,
            &self.signature,
        )
    }
}
