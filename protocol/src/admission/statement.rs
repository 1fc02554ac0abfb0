//! Roster statements: admissions and removals, signed so that third parties cannot forge them.

use core::cmp::Reverse;
use std::collections::BTreeSet;

use ed25519_dalek::SigningKey;
use serde::{Deserialize, Serialize};

use super::{Role, STATEMENTS_MAX};
use crate::types::{is_signed, sign};
use crate::{NodeId, codec};

/// Domain separation for the signatures of roster statements.
const SIGNING_CONTEXT: &[u8] = b"swarm statement 1\0";
/// Node names in statements are truncated to this length.
const NAME_BYTES_MAX: usize = 64;
/// The subject of the statement that has a signer's [`ExpiredAdmissions`]. It sorts first, so the
/// limit on statements never drops it.
pub(super) const EXPIRY_SUBJECT: NodeId = NodeId::from_bytes([0; 32]);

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

/// The admissions of temporary nodes that have expired, among those of one signer. Its size depends
/// only on how many are still valid, so a swarm can admit any number of such nodes over time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpiredAdmissions {
    /// Admissions with a lower [serial number](SignedRosterChange::serial) have expired.
    pub(super) below: u32,
    /// The exceptions.
    pub(super) except: BTreeSet<u32>,
}

impl ExpiredAdmissions {
    /// Whether the statement has expired. A removal never does.
    pub(super) fn covers(&self, statement: &SignedRosterChange) -> bool {
        let is_expired = |serial| serial < self.below && !self.except.contains(&serial);
        statement.admits_temporary_node() && statement.serial.is_some_and(is_expired)
    }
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
    /// In the admission of a temporary node, its number among such admissions of the signer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub serial: Option<u32>,
    /// Set in the one statement of each signer that has no real subject. A later `round` of it
    /// replaces an earlier one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expired: Option<Box<ExpiredAdmissions>>,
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
            serial: None,
            expired: None,
            signature: Vec::new(),
        }
    }

    pub(super) fn admits_temporary_node(&self) -> bool {
        self.role == Some(Role::Temporary) && !self.removes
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
        let exceptions = self.expired.as_deref().map_or(0, |it| it.except.len());
        self.name.len() <= NAME_BYTES_MAX
            && exceptions <= STATEMENTS_MAX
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
        // Optional fields are left out, so that the signatures in stored rosters remain valid.
        match self.invitation {
            _ if self.serial.is_some() || self.expired.is_some() => {
                codec::encode(&(fields, self.invitation, self.serial, &self.expired))
            }
            None => codec::encode(&fields),
            Some(invitation) => codec::encode(&(fields, invitation)),
        }
    }

    /// Sort key that picks the winner among statements with the same signer and subject: the later
    /// round wins, then a removal over an admission, then the lower role, then the later
    /// admission of a temporary node, then the removal that revokes more redemptions of an
    /// invitation.
    pub(super) fn rank(&self) -> impl Ord + '_ {
        let uses = self
            .invitation
            .map_or(u32::MAX, |invitation| invitation.number);
        (
            self.round,
            self.removes,
            Reverse(self.role),
            self.serial,
            Reverse(uses),
            &self.name,
            &self.signature,
        )
    }
}
