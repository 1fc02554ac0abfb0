//! The expiry of temporary nodes' admissions, which frees their places in the roster.
//!
//! Invariants:
//! - Only the signer of an admission lets it expire.
//! - Expiry is no removal: it voids no invitation, and the node can return for as long as the
//!   invitation with which it joined has neither expired nor been revoked.
//!
//! See also: `swarm::roster_sync` decides when a node has been absent for long enough.

use std::collections::BTreeSet;

use super::statement::{EXPIRY_SUBJECT, ExpiredAdmissions};
use super::{
    Invitation, InvitationCode, NodeAdmissionError, NodeAdmissionState, REDEEMED_KEY, Role,
    SignedAdmissionProof, SignedRosterChange,
};
use crate::{NodeId, StoreWrite, Table, codec};

impl NodeAdmissionState {
    /// The temporary nodes that the local node has admitted.
    pub(crate) fn own_temporary_nodes(&self) -> impl Iterator<Item = NodeId> {
        let statements = self.roster.statements_by(self.me);
        statements
            .filter(|(_, statement)| statement.admits_temporary_node())
            .map(|(node, _)| node)
    }

    /// Lets the local node's admissions of these temporary nodes expire.
    pub(crate) fn expire_admissions(&mut self, nodes: &BTreeSet<NodeId>) {
        let remaining = self
            .roster
            .statements_by(self.me)
            .filter(|(node, statement)| statement.admits_temporary_node() && !nodes.contains(node));
        let expired = ExpiredAdmissions {
            below: self.next_serial(),
            except: remaining.filter_map(|(_, it)| it.serial).collect(),
        };
        let previous = self.roster.statement(self.me, EXPIRY_SUBJECT);
        let statement = SignedRosterChange {
            round: previous.map_or(0, |it| it.round.saturating_add(1)),
            expired: Some(Box::new(expired)),
            ..SignedRosterChange::default()
        };
        self.issue_statement(EXPIRY_SUBJECT, statement);
    }

    /// Whether the local node is temporary, and was started with another invitation than the one
    /// with which it joined. It then presents that, because its pass may have expired for good.
    pub(super) fn is_invited_anew(&self, code: InvitationCode) -> bool {
        self.redeemed
            .is_some_and(|redeemed| redeemed != code.secret().hash())
    }

    /// Remembers with which invitation `inviter` has admitted the local node, if that is temporary.
    pub(super) fn record_redemption(&mut self, inviter: NodeId) {
        let is_temporary =
            self.pass.as_ref().and_then(|it| it.statement.role) == Some(Role::Temporary);
        let code = self
            .code
            .filter(|it| is_temporary && it.is_issued_by(inviter));
        if let Some(secret) = code.map(|it| it.secret().hash())
            && self.redeemed.replace(secret) != Some(secret)
        {
            let value = codec::encode(&secret);
            self.write(StoreWrite::put(Table::Roster, REDEEMED_KEY, value));
        }
    }

    /// The serial number for the local node's next admission of a temporary node.
    pub(super) fn next_serial(&self) -> u32 {
        let statements = self.roster.statements_by(self.me);
        let after_listed = statements.filter_map(|(_, it)| it.serial?.checked_add(1));
        let after_expired = self.roster.expired_admissions(self.me).map(|it| it.below);
        after_listed.chain(after_expired).max().unwrap_or(0)
    }

    /// Returns the invitation that lets `peer` return, although its `pass` has expired.
    pub(super) fn invitation_for_return(
        &self,
        peer: NodeId,
        pass: &SignedAdmissionProof,
        now_unix_ms: u64,
    ) -> Result<&Invitation, NodeAdmissionError> {
        if pass.role_of(peer) != Some(Role::Temporary) {
            return Err(NodeAdmissionError::Uninvited);
        }
        if pass.inviter != self.me {
            // The peer is accepted once it has reached its inviter.
            return Err(NodeAdmissionError::UnknownInviter);
        }
        let used = pass.statement.invitation.map(|it| it.id);
        let mut invitations = self.invitations.unexpired(now_unix_ms);
        invitations
            .find(|it| it.role == Role::Temporary && Some(self.invitation_id(it)) == used)
            .ok_or(NodeAdmissionError::InvitationExpired)
    }
}
