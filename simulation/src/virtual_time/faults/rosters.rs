//! Builds malicious rosters: forged removals and admissions, including ones in other nodes' names,
//! and the roster that a member of another swarm brings with it.
//!
//! See also: `untrusted` for the untrusted machine itself and its removal.

use ed25519_dalek::SigningKey;
use swarm_protocol::admission::{
    HandshakeCredential, HandshakeMessage, Invitation, InvitationCode, InvitationSecret,
    NodeAdmissionState, Role, Roster, STATEMENTS_MAX, SignedRosterChange,
};
use swarm_protocol::{
    ClientNotification, Effects, Event, Hash, Message, Node, NodeId, ProtocolCoreConfig,
    StoreWrite, Time,
};

use crate::virtual_time::faults::INSTALLED_VERSION;
use crate::virtual_time::machine::SimMachine;

/// The number of signed admissions and removals with which an attacker floods the membership
/// roster. It exceeds the limit on what one machine may sign.
const FLOOD_STATEMENTS: u64 = 2 * STATEMENTS_MAX as u64 + 200;

/// Makes up a node ID that belongs to no simulated machine.
fn fake_node_id(number: u64) -> NodeId {
    NodeId::from_bytes(*Hash::of(&number.to_le_bytes()).as_bytes())
}

/// Returns a machine's roster with forged statements added, all signed with its own key. `number`
/// distinguishes them from earlier forgeries.
pub(super) fn forge_roster(
    own: &NodeAdmissionState,
    key: &SigningKey,
    victim: NodeId,
    number: u64,
    floods: bool,
) -> Roster {
    let me = NodeId::from_bytes(key.verifying_key().to_bytes());
    let mut roster = own.roster().clone();
    let mut add_statement = |by, about, statement: SignedRosterChange| {
        roster.insert_statement(by, about, statement.sign(own.roster().swarm(), about, key))
    };
    add_statement(
        me,
        victim,
        SignedRosterChange {
            removes: true,
            ..SignedRosterChange::default()
        },
    );
    add_statement(
        victim,
        fake_node_id(number),
        SignedRosterChange::admits(Role::Trusted),
    );
    for offset in 1..if floods { FLOOD_STATEMENTS } else { 2 } {
        add_statement(
            me,
            fake_node_id(number + offset),
            SignedRosterChange::admits(Role::Trusted),
        );
    }
    roster
}

/// Builds the disk writes of a machine that was admitted to another swarm, by a node that is not
/// part of the run.
pub(super) fn foreign_member_writes(
    machine: &SimMachine,
    make_config: impl Fn(&SigningKey, Option<InvitationCode>) -> ProtocolCoreConfig,
) -> Vec<StoreWrite> {
    let inviter_key = SigningKey::from_bytes(&[1; 32]);
    let id = NodeId::from_bytes(inviter_key.verifying_key().to_bytes());
    let secret = InvitationSecret::from_random(1);
    let start_core = |config| {
        Node::start(config, Time::ZERO, []).expect("a core without stored records always starts")
    };
    let (mut inviter, _) = start_core(make_config(&inviter_key, None));
    let (mut newcomer, effects) = start_core(make_config(
        &machine.key,
        Some(InvitationCode::new(id, secret)),
    ));
    let invitation = Invitation {
        secret: secret.hash(),
        role: Role::Trusted,
        uses_left: 1,
        expires_unix_ms: u64::MAX,
        sponsor: None,
    };
    inviter.handle(
        Time::ZERO,
        Event::Invite {
            token: 0,
            invitation,
            now_unix_ms: 0,
        },
    );
    let handshake = HandshakeMessage {
        protocol_version: INSTALLED_VERSION,
        swarm: None,
        credential: HandshakeCredential::Invitation(secret),
    };
    let handshake_effects = inviter.handle(
        Time::ZERO,
        Event::HandshakeReceived {
            token: 0,
            peer: machine.id,
            handshake,
            appeal: None,
            now_unix_ms: 0,
        },
    );
    let pass = handshake_effects
        .notify
        .into_iter()
        .find_map(|notice| match notice {
            ClientNotification::HandshakeChecked { result, .. } => result.ok()?.pass,
            _ => None,
        });
    let roster = Message::Roster(inviter.admission().roster().clone());
    let joined = [
        Event::Joined {
            from: id,
            pass: pass.expect("an invited node receives a pass"),
        },
        Event::Received {
            from: id,
            message: roster,
        },
    ];
    let joined = joined.map(|event| newcomer.handle(Time::ZERO, event));
    [effects]
        .into_iter()
        .chain(joined)
        .flat_map(
            |Effects {
                 persist,
                 write_unsynced,
                 ..
             }| [persist, write_unsynced].concat(),
        )
        .collect()
}
