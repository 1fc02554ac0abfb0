//! Statements: signed by one machine about another, so that no third one can forge them.

use core::cmp::Reverse;

use ed25519_dalek::SigningKey;
use serde::{Deserialize, Serialize};

use super::Role;
use crate::types::{is_signed, sign};
use crate::{NodeId, codec};

/// Separates these signatures from every other use of the key.
const SIGNING_CONTEXT: &[u8] = b"swarm statement 1\0";
/// Bytes of a name that are kept.
const NAME_BYTES_MAX: usize = 64;

/// The id of a swarm, which follows from the key of its first machine, so that this machine can return without its records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SwarmId(pub u64);

impl SwarmId {
    /// The swarm that a node begins.
    pub(super) fn of_first(node: NodeId) -> Self {
        Self(node.as_bytes().first_chunk().map_or(0, |head| u64::from_le_bytes(*head)))
    }
}

/// One use of an invitation. Other nodes may know an invitation's secret, and lose that privilege with their removal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InvitationUse {
    /// Identifies the invitation, without revealing anything about its secret.
    pub id: u64,
    /// Counts the nodes that it has admitted, from 1.
    pub number: u32,
    /// The node that asked the inviter to accept the invitation, as a machine behind a router asks its relay, and the round of that
    /// node's own admission.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sponsor: Option<(NodeId, u32)>,
}

/// What one machine says of another.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Statement {
    /// The role of the other machine, if this one has let it in.
    pub role: Option<Role>,
    /// Whether it removes the other.
    pub removes: bool,
    /// A removal ends what was said in its round and in earlier ones. A machine that is taken back begins the next.
    pub round: u32,
    /// Whether the other was there when the swarm was closed: then it is one of the first machines, too.
    pub first: bool,
    /// Its name, for when it is off; may be empty.
    pub name: String,
    /// In an admission, the invitation that the other machine used. In the removal of a trusted machine, the last use of that
    /// invitation which the remover knew: later uses admit no node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub invitation: Option<InvitationUse>,
    /// Ed25519 over the swarm, the node that it is about, and the rest, after [`SIGNING_CONTEXT`].
    #[serde(with = "serde_bytes")]
    pub signature: Vec<u8>,
}

impl Statement {
    /// States that a node has this role.
    pub const fn admits(role: Role) -> Self {
        Self {
            role: Some(role),
            removes: false,
            round: 0,
            first: false,
            name: String::new(),
            invitation: None,
            signature: Vec::new(),
        }
    }

    /// Signs it, about a node.
    pub fn sign(mut self, swarm: SwarmId, about: NodeId, key: &SigningKey) -> Self {
        self.name.truncate(self.name.floor_char_boundary(NAME_BYTES_MAX));
        self.signature = sign(key, SIGNING_CONTEXT, &self.signed_bytes(swarm, about));
        self
    }

    /// Whether `by` has signed it about this node.
    pub fn is_by(&self, by: NodeId, swarm: SwarmId, about: NodeId) -> bool {
        self.name.len() <= NAME_BYTES_MAX
            && is_signed(by, SIGNING_CONTEXT, &self.signed_bytes(swarm, about), &self.signature)
    }

    fn signed_bytes(&self, swarm: SwarmId, about: NodeId) -> Vec<u8> {
        let fields = (swarm, about, self.role, self.removes, self.round, self.first, &self.name);
        match self.invitation {
            None => codec::encode(&fields),
            Some(invitation) => codec::encode(&(fields, invitation)),
        }
    }

    /// Of two statements of one node about another, the greater counts: the later round, then a removal, then the lesser role, then
    /// the removal that revokes more uses of an invitation.
    pub(super) fn rank(&self) -> impl Ord + '_ {
        let uses = self.invitation.map_or(u32::MAX, |invitation| invitation.number);
        (self.round, self.removes, Reverse(self.role), Reverse(uses), &self.name, &self.signature)
    }
}
