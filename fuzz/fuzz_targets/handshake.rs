//! Decodes what a peer sends before it is admitted (handshakes, replies and appeals), and passes it
//! to the admission logic and the core in the same order as `node/src/network/gate.rs`.
//!
//! Checks that nothing panics or overflows, that no peer changes a member's role or becomes
//! trusted, that an unknown node is admitted only with the invitation's secret, and that the node
//! can restart from its stored records.
#![no_main]

use std::sync::LazyLock;

use libfuzzer_sys::{fuzz_mutator, fuzz_target};
use swarm_fuzz::{
    EventRecordingFuzzCluster, FuzzInput, FuzzNode, FuzzPeer, FuzzPeerFrame, INVITATION_SECRET,
    NOW_UNIX_MS, mutate, write_seeds,
};
use swarm_protocol::admission::{
    APPEAL_BYTES_MAX, HANDSHAKE_BYTES_MAX, HandshakeCredential, HandshakeMessage, HandshakeReply,
    NodeAdmissionError, Role, Roster, SignedRosterChange,
};
use swarm_protocol::{ClientNotification, Event, NodeId, Time, codec};

/// Tags that select how a fuzzed frame is decoded. For the two `SIGNED_*` kinds, the harness signs
/// the payload with the sender's key after mutation, since a mutation would otherwise always
/// invalidate the signature.
const HANDSHAKE: u8 = 0;
const REPLY: u8 = 1;
const APPEAL: u8 = 2;
const SIGNED_APPEAL: u8 = 3;
const SIGNED_PASS: u8 = 4;
const KIND_COUNT: u8 = 5;

static SWARM: LazyLock<EventRecordingFuzzCluster> =
    LazyLock::new(EventRecordingFuzzCluster::closed);
static SEEDS: LazyLock<Vec<FuzzInput>> = LazyLock::new(seeds);

fuzz_target!(init: write_seeds("handshake", &SEEDS), |bytes: &[u8]| attack(&FuzzInput::parse(bytes)));

fuzz_mutator!(|data: &mut [u8], size: usize, max_size: usize, seed: u32| {
    mutate(data, size, max_size, seed, &SEEDS)
});

/// The node under attack, and the state that its peers' frames have built up.
struct HandshakeFuzzHarness {
    core: FuzzNode,
    /// The membership roster that the attacking peer sends to contest its removal (an appeal), when
    /// the target rejects it as a removed node.
    appeal: Roster,
    /// Whether the peer that was never a member has presented the invitation secret, and so may
    /// legitimately be admitted.
    is_stranger_invited: bool,
}

fn attack(input: &FuzzInput) {
    let core = SWARM.cores[&FuzzPeer::Target].restarted();
    let appeal = core.node.admission().roster().clone();
    let mut harness = HandshakeFuzzHarness {
        core,
        appeal,
        is_stranger_invited: false,
    };
    // Skip frames from the trusted peer, which is allowed to make any change to the roster.
    for frame in input
        .frames
        .iter()
        .filter(|frame| frame.from != FuzzPeer::Trusted)
    {
        harness.receive(frame);
        harness.check_roles();
    }
    harness.core = harness.core.restarted();
    harness.check_roles();
}

impl HandshakeFuzzHarness {
    /// Delivers one frame to the target. Returns `None` if the frame fails to decode.
    fn receive(&mut self, frame: &FuzzPeerFrame) -> Option<()> {
        let sender = frame.from;
        match frame.kind % KIND_COUNT {
            HANDSHAKE => self.send_handshake(sender, frame.decode(HANDSHAKE_BYTES_MAX)?),
            REPLY => {
                if let HandshakeReply::Accepted(Some(pass)) = frame.decode(HANDSHAKE_BYTES_MAX)? {
                    self.core.handle(
                        Time::ZERO,
                        Event::Joined {
                            from: sender.id(),
                            pass,
                        },
                    );
                }
            }
            APPEAL => self.appeal = frame.decode(APPEAL_BYTES_MAX)?,
            SIGNED_APPEAL => {
                let (about, statement): (NodeId, SignedRosterChange) =
                    frame.decode(HANDSHAKE_BYTES_MAX)?;
                self.appeal.insert_statement(
                    sender.id(),
                    about,
                    statement.sign(self.appeal.swarm(), about, sender.key()),
                );
            }
            _ => {
                let mut handshake: HandshakeMessage = frame.decode(HANDSHAKE_BYTES_MAX)?;
                let HandshakeCredential::Pass(pass) = &mut handshake.credential else {
                    return None;
                };
                pass.inviter = sender.id();
                pass.statement =
                    pass.statement
                        .clone()
                        .sign(pass.swarm, FuzzPeer::Stranger.id(), sender.key());
                self.send_handshake(FuzzPeer::Stranger, handshake);
            }
        }
        Some(())
    }

    fn send_handshake(&mut self, sender: FuzzPeer, handshake: HandshakeMessage) {
        self.is_stranger_invited |= sender == FuzzPeer::Stranger
            && handshake.credential == HandshakeCredential::Invitation(INVITATION_SECRET);
        let mut verdict =
            self.core
                .node
                .admission()
                .check_handshake(sender.id(), &handshake, NOW_UNIX_MS);
        let appeal = verdict
            .as_ref()
            .is_err_and(|reason| reason.is_caused_by_removal())
            .then(|| self.appeal.clone());
        if appeal.is_some() || verdict.as_ref().is_ok_and(|entry| entry.is_new) {
            let event = Event::HandshakeReceived {
                token: 0,
                peer: sender.id(),
                handshake,
                appeal,
                now_unix_ms: NOW_UNIX_MS,
            };
            let decision = self
                .core
                .handle(Time::ZERO, event)
                .notify
                .into_iter()
                .find_map(|notice| match notice {
                    ClientNotification::HandshakeChecked { result, .. } => Some(result),
                    _ => None,
                });
            verdict = decision.expect("the core responds to every handshake");
        }
        let may_enter = sender == FuzzPeer::Volunteer
            || (sender == FuzzPeer::Stranger && self.is_stranger_invited);
        assert!(
            verdict.is_err() || may_enter,
            "{sender:?} was admitted without authorization"
        );
        let reply = verdict.map_or_else(HandshakeReply::Refused, |entry| {
            HandshakeReply::Accepted(entry.pass)
        });
        assert!(codec::encode(&reply).len() <= HANDSHAKE_BYTES_MAX);
    }

    fn check_roles(&self) {
        let admission = self.core.node.admission();
        let members = [
            FuzzPeer::Target,
            FuzzPeer::Trusted,
            FuzzPeer::Volunteer,
            FuzzPeer::Removed,
        ]
        .map(|peer| admission.role(peer.id()));
        assert_eq!(
            members,
            [
                Some(Role::Trusted),
                Some(Role::Trusted),
                Some(Role::Volunteer),
                None
            ]
        );
        let stranger = admission.role(FuzzPeer::Stranger.id());
        assert!(
            stranger.is_none() || (self.is_stranger_invited && stranger == Some(Role::Volunteer)),
            "{stranger:?}"
        );
    }
}

/// Builds the seed corpus: each kind of frame from each attacker, followed by a handshake that
/// makes the target read an appeal (the roster with which a peer contests its removal).
fn seeds() -> Vec<FuzzInput> {
    let admission_of = |peer| SWARM.cores[&peer].node.admission();
    let with_pass = [FuzzPeer::Volunteer, FuzzPeer::Removed]
        .map(|peer| admission_of(peer).handshake(FuzzPeer::Target.id()));
    let HandshakeCredential::Pass(pass) = with_pass[1].credential.clone() else {
        unreachable!("an invited member presents its admission pass")
    };
    let without_pass = [
        HandshakeCredential::KnownMember,
        HandshakeCredential::OpenSwarm,
        HandshakeCredential::Invitation(INVITATION_SECRET),
    ]
    .map(|credential| HandshakeMessage {
        credential,
        ..with_pass[0].clone()
    });
    let replies = [
        HandshakeReply::Accepted(None),
        HandshakeReply::Accepted(Some(pass)),
        HandshakeReply::Refused(NodeAdmissionError::Removed),
    ];
    let statements = [
        SignedRosterChange::admits(Role::Trusted),
        SignedRosterChange {
            removes: true,
            ..SignedRosterChange::default()
        },
    ];
    let mut frames = Vec::new();
    for sender in [FuzzPeer::Volunteer, FuzzPeer::Removed, FuzzPeer::Stranger] {
        frames.extend(
            with_pass
                .iter()
                .chain(&without_pass)
                .map(|handshake| FuzzPeerFrame::new(sender, HANDSHAKE, handshake)),
        );
        frames.extend(
            replies
                .iter()
                .map(|reply| FuzzPeerFrame::new(sender, REPLY, reply)),
        );
        frames.push(FuzzPeerFrame::new(
            sender,
            APPEAL,
            admission_of(FuzzPeer::Target).roster(),
        ));
        frames.push(FuzzPeerFrame::new(sender, SIGNED_PASS, &with_pass[1]));
        for about in FuzzPeer::ALL {
            frames.extend(statements.iter().map(|statement| {
                FuzzPeerFrame::new(sender, SIGNED_APPEAL, &(about.id(), statement))
            }));
        }
    }
    let refused = FuzzPeerFrame::new(FuzzPeer::Removed, HANDSHAKE, &with_pass[1]);
    frames
        .into_iter()
        .map(|frame| FuzzInput {
            start: 0,
            frames: vec![frame, refused.clone()],
        })
        .collect()
}
