//! Greetings: the first bytes on a connection, before any protocol can be reached.

use serde::{Deserialize, Serialize};

use super::{Role, Secret, Statement, SwarmId};
use crate::NodeId;

/// Limit of an encoded [`Greeting`] or [`Reply`].
pub const GREETING_BYTES_MAX: usize = 512;
/// Limit of the part of its roster with which a refused node answers: some 25 statements. It is read from a peer that is not admitted, so
/// it must fit in the few bytes of a handshake.
pub const APPEAL_BYTES_MAX: usize = 6 * 1024;

/// The first message of each end of a connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Greeting {
    /// Its protocol version: [`PROTOCOL`](crate::PROTOCOL).
    pub speaks: u16,
    /// Its swarm, if it has other members: then it does not leave for another one.
    pub swarm: Option<SwarmId>,
    /// Why it may enter.
    pub shows: Shown,
}

/// What a node shows of itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Shown {
    /// Nothing: the peer knows this node.
    Nothing,
    /// No admission: its swarm is open, and the peer's should be, too.
    Open,
    /// An invitation, sent only to the node that made it.
    Code(Secret),
    /// The pass of the node that let this one in.
    Pass(Pass),
}

/// A node's signed statement about one that it let in, for members that do not know it yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pass {
    /// The inviter.
    pub by: NodeId,
    /// The first machine of the swarm.
    pub first: NodeId,
    /// The swarm.
    pub swarm: SwarmId,
    /// What the inviter says of the invited node.
    pub statement: Statement,
}

impl Pass {
    /// What it allows `node` to do, if the inviter signed it for that node.
    pub fn role_of(&self, node: NodeId) -> Option<Role> {
        self.statement.role.filter(|_| self.statement.is_by(self.by, self.swarm, node))
    }
}

/// What each end answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The peer may enter. With a pass for a node that showed an invitation.
    Welcome(Option<Pass>),
    /// "No", and why. The connection ends.
    Refused(NoEntry),
}

/// Why a node may not enter. The text is for the user of the refused node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum NoEntry {
    /// It is not listed, and has no invitation.
    #[error("the swarm is closed; on one of its machines type: swarm invite")]
    Uninvited,
    /// It is in another swarm with others.
    #[error("this machine is in another swarm")]
    OtherSwarm,
    /// Never sent: this node is closed, and the peer is open to every node.
    #[error("the swarm there is open to every machine that reaches it")]
    Open,
    /// It was removed.
    #[error(
        "this machine was removed from the swarm; to take it back, type on a machine of the swarm: swarm remove --undo NAME"
    )]
    Removed,
    /// The inviter remembers no such invitation.
    #[error("the invitation has ended, or its machine has lost it; on a machine of the swarm type: swarm invite")]
    UnknownCode,
    /// The invitation's time is over.
    #[error("the invitation has ended; on a machine of the swarm type: swarm invite")]
    Ended,
    /// The invitation has let in as many nodes as it may.
    #[error("the invitation was used already; on a machine of the swarm type: swarm invite")]
    Used,
    /// The pass is signed by a node that is not listed.
    #[error(
        "the node there does not know this machine yet; if this lasts, type on a machine of the swarm: swarm invite"
    )]
    UnknownInviter,
    /// The pass is signed by a node that was removed.
    #[error("the machine that invited this one was removed; on a machine of the swarm type: swarm invite")]
    RemovedInviter,
    /// Jobs in the swarm need a later version.
    #[error("jobs in the swarm need a later version of this program; install it on this machine")]
    Outdated,
    /// The inviter has let in as many nodes as one may.
    #[error(
        "the machine that made the invitation lets in no more ({} machines, or {} for volunteers); invite on another one",
        super::STATEMENTS_MAX,
        super::VOLUNTEER_STATEMENTS_MAX
    )]
    Full,
}

impl NoEntry {
    /// Whether it follows from a removal. The removal may be void, because the machine that signed it was removed itself. So the refused
    /// node answers with its roster, and is judged again.
    pub const fn is_by_removal(self) -> bool {
        matches!(self, Self::Removed | Self::RemovedInviter)
    }
}
