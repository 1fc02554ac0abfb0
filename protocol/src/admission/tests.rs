use ed25519_dalek::SigningKey;

use super::*;
use crate::Hash;

const NOW: u64 = 1_800_000_000_000;
const HOUR: u64 = 3_600_000;

fn key(byte: u8) -> SigningKey {
    SigningKey::from_bytes(&[byte; 32])
}

fn node(byte: u8) -> NodeId {
    NodeId::from_bytes(key(byte).verifying_key().to_bytes())
}

/// Creates a node that is alone in a closed swarm.
fn closed(byte: u8) -> NodeAdmissionState {
    let mut admission = NodeAdmissionState::new(key(byte), None);
    admission.init_swarm(false);
    admission
}

fn invite(inviter: &mut NodeAdmissionState, role: Role, uses_left: u32) -> InvitationCode {
    let secret = InvitationSecret::from_random(0x0123_4567_89AB_CDEF ^ u64::from(uses_left));
    let invitation = Invitation {
        secret: secret.hash(),
        role,
        uses_left,
        expires_unix_ms: NOW + HOUR,
        sponsor: None,
    };
    inviter.invite(invitation, NOW).unwrap();
    InvitationCode::new(inviter.me, secret)
}

/// The handshake of a node that presents this credential and has no other swarm members.
fn handshake_with(credential: HandshakeCredential) -> HandshakeMessage {
    HandshakeMessage {
        protocol_version: PROTOCOL_VERSION,
        swarm: None,
        credential,
    }
}

/// Admits `newcomer` with an invitation code, running both sides of the handshake.
fn enter(
    inviter: &mut NodeAdmissionState,
    mut newcomer: NodeAdmissionState,
    code: InvitationCode,
) -> Result<NodeAdmissionState, NodeAdmissionError> {
    newcomer.code = Some(code);
    let entry = inviter.admit(newcomer.me, &newcomer.handshake(inviter.me), NOW)?;
    newcomer.join(inviter.me, entry.pass.unwrap());
    assert_eq!(
        newcomer
            .check_handshake(inviter.me, &inviter.handshake(newcomer.me), NOW)
            .unwrap()
            .role,
        Role::Trusted
    );
    newcomer.code = None;
    newcomer.merge_roster(inviter.roster());
    Ok(newcomer)
}

/// Has `inviter` admit one new trusted node per key byte.
fn admit_new<const COUNT: usize>(
    inviter: &mut NodeAdmissionState,
    bytes: [u8; COUNT],
) -> [NodeAdmissionState; COUNT] {
    let code = invite(inviter, Role::Trusted, 100);
    bytes.map(|byte| enter(inviter, closed(byte), code).unwrap())
}

/// The signer's roster, filled to the branch limit with its statements about fake nodes.
fn flooded_by(signer: &NodeAdmissionState) -> Roster {
    let mut flood = signer.roster().clone();
    for number in 0..STATEMENTS_MAX as u64 {
        let about = NodeId::from_bytes(*Hash::of(&number.to_le_bytes()).as_bytes());
        flood.insert_statement(
            signer.me,
            about,
            SignedRosterChange::default().sign(flood.swarm(), about, &signer.key),
        );
    }
    flood
}

/// Merges every node's roster into every other's.
fn sync_rosters(nodes: &mut [&mut NodeAdmissionState]) {
    let rosters: Vec<_> = nodes.iter().map(|node| node.roster().clone()).collect();
    nodes
        .iter_mut()
        .for_each(|node| rosters.iter().for_each(|roster| node.merge_roster(roster)));
}

/// Whether each of these nodes is a member according to `admission`.
fn membership<const COUNT: usize>(
    admission: &NodeAdmissionState,
    bytes: [u8; COUNT],
) -> [bool; COUNT] {
    bytes.map(|byte| {
        admission
            .roster()
            .get(node(byte))
            .is_some_and(|it| it.role.is_some())
    })
}

#[test]
fn invitation_code_parsing_tolerates_case_and_lookalikes() {
    let code = InvitationCode::new(node(1), InvitationSecret::from_random(u64::MAX / 3));
    let text = code.to_string();
    assert!(
        text.len() == 29 && text.split('-').all(|five| five.len() == 5),
        "{text}"
    );
    let sloppy = text
        .to_lowercase()
        .replace('-', " ")
        .replace('0', "o")
        .replace('1', "l");
    assert_eq!((text.parse(), sloppy.parse()), (Ok(code), Ok(code)));
    assert_eq!(
        text[1..].parse::<InvitationCode>(),
        Err(ParseInvitationError::InvalidLength(24))
    );
    assert_eq!(
        text.replacen(|_| true, "U", 1).parse::<InvitationCode>(),
        Err(ParseInvitationError::InvalidCharacter('U'))
    );
}

#[test]
fn checksum_detects_substitutions_and_transpositions() {
    let text: String = InvitationCode::new(
        node(1),
        InvitationSecret::from_random(0xFEDC_BA98_7654_3210),
    )
    .to_string()
    .replace('-', "");
    for position in 0..text.len() {
        for wrong in "0123456789ABCDEFGHJKMNPQRSTVWXYZ"
            .chars()
            .filter(|letter| !text[position..].starts_with(*letter))
        {
            let mut typed = text.clone();
            typed.replace_range(position..=position, &wrong.to_string());
            assert_eq!(
                typed.parse::<InvitationCode>(),
                Err(ParseInvitationError::ChecksumMismatch)
            );
        }
        for other in
            (0..position).filter(|other| text.as_bytes()[*other] != text.as_bytes()[position])
        {
            let mut typed = text.clone().into_bytes();
            typed.swap(position, other);
            assert_eq!(
                String::from_utf8(typed).unwrap().parse::<InvitationCode>(),
                Err(ParseInvitationError::ChecksumMismatch)
            );
        }
    }
}

#[test]
fn invitation_enforces_use_count_and_expiry() {
    let mut first = closed(1);
    let code = invite(&mut first, Role::Trusted, 1);
    let code_shown = handshake_with(HandshakeCredential::Invitation(code.secret()));
    assert_eq!(
        first.check_handshake(
            node(9),
            &handshake_with(HandshakeCredential::KnownMember),
            NOW
        ),
        Err(NodeAdmissionError::Uninvited)
    );
    assert_eq!(
        first.check_handshake(
            node(9),
            &handshake_with(HandshakeCredential::Invitation(
                InvitationSecret::from_random(7)
            )),
            NOW
        ),
        Err(NodeAdmissionError::UnknownInvitation)
    );
    assert_eq!(
        first.check_handshake(node(9), &code_shown, NOW + HOUR),
        Err(NodeAdmissionError::InvitationExpired)
    );
    let second = enter(&mut first, closed(2), code).unwrap();
    assert_eq!(
        enter(&mut first, closed(3), code).unwrap_err(),
        NodeAdmissionError::InvitationUsedUp
    );
    // The reply may have been lost, so retrying does not consume another use.
    enter(&mut first, closed(2), code).unwrap();
    assert!(
        first.role(node(2)) == Some(Role::Trusted) && second.role(node(1)) == Some(Role::Trusted)
    );
    assert_eq!(second.role(node(3)), None);
}

#[test]
fn member_with_lost_records_rejoins_through_any_inviter() {
    for role in [Role::Trusted, Role::Volunteer] {
        let mut first = closed(1);
        let [mut second] = admit_new(&mut first, [2]);
        let code = invite(&mut first, role, 1);
        enter(&mut first, closed(3), code).unwrap();
        second.merge_roster(first.roster());

        let code = invite(&mut second, role, 1);
        let returned = enter(&mut second, closed(3), code).unwrap();

        assert_eq!(returned.roster(), second.roster());
        assert_eq!(second.role(node(3)), Some(role));
        assert_eq!(
            enter(&mut second, closed(4), code).unwrap_err(),
            NodeAdmissionError::InvitationUsedUp
        );
    }
}

#[test]
fn member_gets_no_new_pass_for_wrong_code_or_role() {
    let mut first = closed(1);
    let [mut second] = admit_new(&mut first, [2]);
    let code = invite(&mut first, Role::Volunteer, 1);
    enter(&mut first, closed(3), code).unwrap();
    second.merge_roster(first.roster());
    let for_trusted = invite(&mut second, Role::Trusted, 1).secret();
    for secret in [for_trusted, InvitationSecret::from_random(7)] {
        let entry = second.admit(
            node(3),
            &handshake_with(HandshakeCredential::Invitation(secret)),
            NOW,
        );
        assert_eq!(
            entry,
            Ok(AdmittedPeer {
                role: Role::Volunteer,
                is_new: false,
                pass: None
            })
        );
    }
}

#[test]
fn secret_is_sent_only_to_the_inviter() {
    let newcomer = NodeAdmissionState::new(
        key(2),
        Some(InvitationCode::new(
            node(1),
            InvitationSecret::from_random(5),
        )),
    );
    assert_eq!(
        newcomer.handshake(node(3)).credential,
        HandshakeCredential::OpenSwarm
    );
    assert_eq!(
        newcomer.handshake(node(1)).credential,
        HandshakeCredential::Invitation(InvitationSecret::from_random(5))
    );
}

#[test]
fn pass_is_accepted_only_if_its_signer_is_trusted() {
    let mut first = closed(1);
    let [mut far] = admit_new(&mut first, [3]);
    let code = invite(&mut first, Role::Volunteer, 1);
    let volunteer = enter(&mut first, closed(2), code).unwrap();
    assert_eq!(volunteer.role(node(2)), Some(Role::Volunteer));
    let handshake = volunteer.handshake(far.me);
    assert_eq!(
        far.check_handshake(node(2), &handshake, NOW).unwrap(),
        AdmittedPeer {
            role: Role::Volunteer,
            is_new: true,
            pass: None
        }
    );
    assert_eq!(
        far.check_handshake(node(4), &handshake, NOW),
        Err(NodeAdmissionError::Uninvited),
        "the pass belongs to another node"
    );
    let HandshakeCredential::Pass(mut forged) = handshake.credential.clone() else {
        panic!("{handshake:?}")
    };
    forged.statement.role = Some(Role::Trusted);
    assert_eq!(
        far.check_handshake(
            node(2),
            &handshake_with(HandshakeCredential::Pass(forged)),
            NOW
        ),
        Err(NodeAdmissionError::Uninvited)
    );
    far.remove(node(1), false);
    assert_eq!(
        far.check_handshake(node(2), &handshake, NOW),
        Err(NodeAdmissionError::RemovedInviter)
    );
}

#[test]
fn invited_node_accepts_a_connection_only_from_its_inviter() {
    let mut inviter = closed(1);
    let [member] = admit_new(&mut inviter, [2]);
    let mut invited = closed(3);
    invited.code = Some(invite(&mut inviter, Role::Trusted, 1));
    let check = |listener: &NodeAdmissionState, dialer: &NodeAdmissionState| {
        let checked = listener.check_handshake(dialer.me, &dialer.handshake(listener.me), NOW);
        checked.map(|peer| peer.role)
    };

    assert_eq!(check(&invited, &inviter), Ok(Role::Trusted));
    assert_eq!(
        check(&invited, &member),
        Err(NodeAdmissionError::OtherSwarm)
    );
    admit_new(&mut invited, [4]);
    assert_eq!(
        check(&invited, &inviter),
        Err(NodeAdmissionError::OtherSwarm)
    );
}

/// A founder with a temporary node, whose admission has expired.
fn with_expired_temporary_node() -> (NodeAdmissionState, NodeAdmissionState) {
    let mut founder = closed(1);
    let code = invite(&mut founder, Role::Temporary, 1);
    let temporary = enter(&mut founder, closed(2), code).unwrap();
    assert_eq!(founder.role(node(2)), Some(Role::Temporary));
    founder.expire_admissions(&BTreeSet::from([node(2)]));
    (founder, temporary)
}

#[test]
fn expiry_is_no_removal_and_survives_an_old_roster() {
    let (mut founder, temporary) = with_expired_temporary_node();
    founder.merge_roster(temporary.roster());

    assert_eq!(founder.role(node(2)), None);
    assert!(!founder.roster().is_removed(node(2)));
}

#[test]
fn expired_node_returns_while_its_invitation_lasts() {
    let (mut founder, temporary) = with_expired_temporary_node();
    let handshake = temporary.handshake(founder.me);

    let too_late = founder.check_handshake(node(2), &handshake, NOW + 2 * HOUR);
    assert_eq!(too_late.unwrap_err(), NodeAdmissionError::InvitationExpired);
    founder.admit(node(2), &handshake, NOW).unwrap();
    assert_eq!(founder.role(node(2)), Some(Role::Temporary));
}

#[test]
fn expired_admissions_do_not_fill_the_roster() {
    let mut founder = closed(1);
    let code = invite(&mut founder, Role::Temporary, 100);
    for byte in 2..50 {
        let handshake = handshake_with(HandshakeCredential::Invitation(code.secret()));
        founder.admit(node(byte), &handshake, NOW).unwrap();
        founder.expire_admissions(&BTreeSet::from([node(byte)]));
    }

    assert!(founder.roster().statements_by(node(1)).count() <= 2);
}

#[test]
fn statements_of_a_temporary_node_are_dropped() {
    let mut founder = closed(1);
    let code = invite(&mut founder, Role::Temporary, 1);
    let temporary = enter(&mut founder, closed(2), code).unwrap();

    founder.merge_roster(&flooded_by(&temporary));

    assert_eq!(founder.roster().statements_by(node(2)).count(), 0);
}

#[test]
fn member_of_another_swarm_is_refused() {
    let mut mine = closed(1);
    let mut friend = closed(5);
    let [laptop] = admit_new(&mut friend, [6]);
    let code = invite(&mut mine, Role::Trusted, 1);
    assert_eq!(
        enter(&mut mine, laptop.clone(), code).unwrap_err(),
        NodeAdmissionError::OtherSwarm
    );
    mine.merge_roster(friend.roster());
    assert_eq!(mine.role(node(5)), None);
    // The invitation is still valid, and admits a node that is alone in its swarm.
    let lonely = enter(&mut mine, closed(7), code).unwrap();
    assert!(lonely.roster() == mine.roster() && lonely.role(node(1)) == Some(Role::Trusted));
}

#[test]
fn invitation_gives_a_stranger_no_role_in_the_invitees_swarm() {
    let mut founder = closed(1);
    let [member] = admit_new(&mut founder, [2]);
    let mut stranger = closed(5);
    let code = invite(&mut stranger, Role::Volunteer, 1);
    for mut invited in [founder, member] {
        invited.code = Some(code);
        let (roster, swarm) = (invited.roster().clone(), invited.roster().swarm());
        let statement =
            SignedRosterChange::admits(Role::Trusted).sign(swarm, invited.me, &stranger.key);
        let pass = SignedAdmissionProof {
            inviter: stranger.me,
            founder: stranger.me,
            swarm,
            statement,
        };
        invited.join(stranger.me, pass);
        assert_eq!(invited.roster(), &roster);
        assert_eq!(invited.role(stranger.me), None);

        for (claimed_swarm, refusal) in [
            (None, NodeAdmissionError::OtherSwarm),
            (Some(swarm), NodeAdmissionError::Uninvited),
        ] {
            let handshake = HandshakeMessage {
                swarm: claimed_swarm,
                ..handshake_with(HandshakeCredential::KnownMember)
            };
            assert_eq!(invited.admit(stranger.me, &handshake, NOW), Err(refusal));
        }
    }
}

#[test]
fn member_accepts_an_inviter_that_joined_in_its_absence() {
    let mut founder = closed(1);
    let [mut absent] = admit_new(&mut founder, [2]);
    let [mut inviter] = admit_new(&mut founder, [3]);
    absent.code = Some(invite(&mut inviter, Role::Trusted, 1));
    assert_eq!(absent.role(inviter.me), None);
    let admitted = absent.admit(inviter.me, &inviter.handshake(absent.me), NOW);
    assert_eq!(admitted.map(|peer| peer.role), Ok(Role::Trusted));
}

#[test]
fn node_with_lost_records_recovers_through_its_invitees() {
    let mut first = closed(1);
    let [mut second] = admit_new(&mut first, [2]);
    let [mut third] = admit_new(&mut second, [3]);
    second = closed(2);
    let handshake = third.handshake(second.me);
    assert!(
        second
            .check_handshake(third.me, &handshake, NOW)
            .unwrap()
            .is_new
    );
    second.admit(third.me, &handshake, NOW).unwrap();
    sync_rosters(&mut [&mut first, &mut second, &mut third]);
    assert!(first.roster() == second.roster() && membership(&second, [1, 2, 3]) == [true; 3]);
    // A pass signed by some other node proves nothing.
    let [stranger] = admit_new(&mut closed(5), [6]);
    assert_eq!(
        closed(1).check_handshake(node(6), &stranger.handshake(first.me), NOW),
        Err(NodeAdmissionError::OtherSwarm)
    );
}

#[test]
fn volunteer_cannot_pose_as_founder_to_node_with_lost_records() {
    let mut first = closed(1);
    let [mut second] = admit_new(&mut first, [2]);
    let code = invite(&mut second, Role::Volunteer, 1);
    let volunteer = enter(&mut second, closed(3), code).unwrap();
    let HandshakeCredential::Pass(pass) = volunteer.handshake(second.me).credential else {
        panic!("an invited node has a pass")
    };
    let forged = handshake_with(HandshakeCredential::Pass(SignedAdmissionProof {
        founder: volunteer.me,
        ..pass
    }));
    assert_eq!(
        closed(2).check_handshake(volunteer.me, &forged, NOW),
        Err(NodeAdmissionError::OtherSwarm)
    );
}

#[test]
fn volunteer_cannot_pose_as_founder_to_node_awaiting_the_roster() {
    let mut first = closed(1);
    let [mut second] = admit_new(&mut first, [2]);
    let [third] = admit_new(&mut second, [3]);
    let code = invite(&mut second, Role::Volunteer, 1);
    let volunteer = enter(&mut second, closed(4), code).unwrap();
    let forged = handshake_with(HandshakeCredential::Pass(SignedAdmissionProof {
        founder: volunteer.me,
        ..volunteer.pass.unwrap()
    }));

    let mut newcomer = closed(5);
    newcomer.code = Some(invite(&mut second, Role::Trusted, 1));
    let entry = second
        .admit(newcomer.me, &newcomer.handshake(second.me), NOW)
        .unwrap();
    newcomer.join(second.me, entry.pass.unwrap());
    let mut without_records = closed(2);
    without_records
        .admit(third.me, &third.handshake(second.me), NOW)
        .unwrap();

    for mut waiting in [newcomer, without_records] {
        assert_eq!(
            waiting.admit(node(4), &forged, NOW),
            Err(NodeAdmissionError::UnknownInviter)
        );
        waiting.merge_roster(second.roster());
        assert_eq!(waiting.roster().founder(), first.me);
        assert_eq!(
            waiting.admit(node(4), &forged, NOW).unwrap().role,
            Role::Volunteer
        );
    }
}

#[test]
fn pass_is_accepted_only_from_the_inviter() {
    let mut first = closed(1);
    let [mut second] = admit_new(&mut first, [2]);
    let code = invite(&mut first, Role::Volunteer, 1);
    let volunteer = enter(&mut first, closed(3), code).unwrap();
    let genuine = second.pass.clone().unwrap();
    second.join(
        volunteer.me,
        SignedAdmissionProof {
            founder: volunteer.me,
            ..genuine.clone()
        },
    );
    assert_eq!(second.pass, Some(genuine));
}

#[test]
fn removed_inviter_cannot_move_a_node_to_another_swarm() {
    let mut attacker = closed(1);
    let [mut second] = admit_new(&mut attacker, [2]);
    second.remove(attacker.me, false);
    let swarm = SwarmId(7);
    let statement = SignedRosterChange::admits(Role::Trusted).sign(swarm, second.me, &attacker.key);
    second.join(
        attacker.me,
        SignedAdmissionProof {
            inviter: attacker.me,
            founder: attacker.me,
            swarm,
            statement,
        },
    );
    assert_eq!(second.role(attacker.me), None);
}

#[test]
fn volunteer_statements_are_dropped_and_evict_nothing() {
    let mut first = closed(1);
    let [mut second, _stolen] = admit_new(&mut first, [2, 3]);
    let [mut third] = admit_new(&mut second, [4]);
    let [mut fourth] = admit_new(&mut third, [5]);
    let code = invite(&mut second, Role::Volunteer, 1);
    let volunteer = enter(&mut second, closed(6), code).unwrap();
    sync_rosters(&mut [&mut first, &mut second, &mut third, &mut fourth]);
    fourth.remove(node(3), false);
    first.merge_roster(fourth.roster());
    let flood = flooded_by(&volunteer);
    // The excess statements are merged as if they came from a refused node's appeal, once before
    // and once after the volunteer is removed.
    for _ in 0..2 {
        let before = first.roster().clone();
        first.merge_roster(&flood);
        assert!(*first.roster() == before && first.roster().is_removed(node(3)));
        first.remove(volunteer.me, false);
    }
}

#[test]
fn flood_by_removed_node_does_not_block_invitations() {
    let mut first = closed(1);
    let [mut second] = admit_new(&mut first, [2]);
    let [attacker] = admit_new(&mut second, [3]);
    second.remove(attacker.me, false);
    second.merge_roster(&flooded_by(&attacker));
    admit_new(&mut second, [4]);
    assert_eq!(membership(&second, [3, 4]), [false, true]);
}

#[test]
fn a_removal_does_not_promote_a_volunteer() {
    let mut first = closed(1);
    let [mut second] = admit_new(&mut first, [2]);
    let [attacker] = admit_new(&mut second, [3]);
    let code = invite(&mut second, Role::Volunteer, 2);
    let [accomplice, volunteer] =
        [4, 5].map(|byte| enter(&mut second, closed(byte), code).unwrap());
    second.remove(attacker.me, false);
    first.merge_roster(second.roster());
    for signer in [attacker, accomplice] {
        let mut appeal = first.roster().clone();
        let promotion = SignedRosterChange::admits(Role::Trusted).sign(
            appeal.swarm(),
            volunteer.me,
            &signer.key,
        );
        appeal.insert_statement(signer.me, volunteer.me, promotion);
        first.merge_roster(&appeal);
        first.remove(signer.me, false);
        assert_eq!(first.role(volunteer.me), Some(Role::Volunteer));
    }
}

#[test]
fn roster_reserves_capacity_for_trusted_nodes_and_removals() {
    let mut first = closed(1);
    let [mut ben] = admit_new(&mut first, [2]);
    admit_new(&mut ben, [3]);
    first.merge_roster(ben.roster());
    let invented = |number: usize| NodeId::from_bytes(*Hash::of(&number.to_le_bytes()).as_bytes());
    first.issue_statements(
        (2..VOLUNTEER_STATEMENTS_MAX)
            .map(|it| (invented(it), SignedRosterChange::admits(Role::Volunteer)))
            .collect(),
    );
    let public = invite(&mut first, Role::Volunteer, u32::MAX);
    let mut admit = |byte| {
        first
            .admit(
                node(byte),
                &handshake_with(HandshakeCredential::Invitation(public.secret())),
                NOW,
            )
            .err()
    };
    assert_eq!(
        [admit(4), admit(5)],
        [None, Some(NodeAdmissionError::RosterFull)]
    );
    admit_new(&mut first, [6]);
    first.remove(node(3), false);
    assert_eq!(membership(&first, [2, 3, 4, 6]), [true, false, true, true]);
}

#[test]
fn inviter_cannot_promote_a_volunteer_against_its_owner() {
    let mut first = closed(1);
    let code = invite(&mut first, Role::Volunteer, 1);
    let mut volunteer = enter(&mut first, closed(2), code).unwrap();
    first.issue_statement(
        volunteer.me,
        SignedRosterChange {
            round: 1,
            ..SignedRosterChange::admits(Role::Trusted)
        },
    );
    volunteer.merge_roster(first.roster());
    volunteer.join(first.me, first.pass_for(volunteer.me).unwrap());
    assert!(volunteer.is_volunteering() && !first.is_volunteering());
}

#[test]
fn forged_statement_is_ignored() {
    let mut first = closed(1);
    let [mut other, attacker] = admit_new(&mut first, [2, 3]);
    let mut forged = attacker.roster().clone();
    let statement =
        SignedRosterChange::admits(Role::Trusted).sign(forged.swarm(), node(9), &key(3));
    forged.insert_statement(node(1), node(9), statement);
    other.merge_roster(&forged);
    assert_eq!(other.role(node(9)), None);
}

#[test]
fn statements_of_a_removed_node_are_void() {
    let mut first = closed(1);
    let [mut offline, mut ben, mut attacker] = admit_new(&mut first, [2, 3, 4]);
    sync_rosters(&mut [&mut first, &mut offline, &mut ben, &mut attacker]);
    let [accomplice] = admit_new(&mut attacker, [5]);
    first.remove(node(4), false);
    sync_rosters(&mut [&mut first, &mut ben]);
    // The offline node has not learned of the removal.
    attacker.remove(node(3), false);
    sync_rosters(&mut [&mut offline, &mut attacker]);
    assert_eq!(membership(&offline, [3, 4, 5]), [false, true, true]);
    sync_rosters(&mut [&mut first, &mut offline, &mut ben]);
    for it in [&first, &offline, &ben] {
        assert_eq!(
            membership(it, [1, 2, 3, 4, 5]),
            [true, true, true, false, false]
        );
        assert_eq!(
            it.check_handshake(node(5), &accomplice.handshake(it.me), NOW),
            Err(NodeAdmissionError::RemovedInviter)
        );
    }
    // The attacker's statements in later rounds are void too, including undone removals.
    for _ in 0..2 {
        attacker.remove(node(5), false);
        attacker.undo_removal(node(5)).unwrap();
    }
    sync_rosters(&mut [&mut offline, &mut attacker]);
    sync_rosters(&mut [&mut first, &mut offline, &mut ben]);
    assert_eq!(
        membership(&first, [1, 2, 3, 4, 5]),
        [true, true, true, false, false]
    );
    // The attacker's statements stay void when nodes with the full roster remove it again.
    ben.remove(node(4), false);
    first.remove(node(4), false);
    sync_rosters(&mut [&mut first, &mut ben]);
    assert_eq!(
        membership(&first, [1, 2, 3, 4, 5]),
        [true, true, true, false, false]
    );
}

#[test]
fn invitee_of_a_removed_node_cannot_remove_members() {
    let mut first = closed(1);
    let [mut ben, mut attacker] = admit_new(&mut first, [2, 3]);
    first.remove(node(3), false);
    sync_rosters(&mut [&mut first, &mut ben]);
    for gone in [1, 2] {
        let [mut accomplice] = admit_new(&mut attacker, [4 + gone]);
        accomplice.remove(node(gone), false);
        // Simulates an appeal by the removed node.
        ben.merge_roster(accomplice.roster());
    }
    sync_rosters(&mut [&mut first, &mut ben]);
    for it in [&first, &ben] {
        assert_eq!(
            membership(it, [1, 2, 3, 5, 6]),
            [true, true, false, false, false]
        );
    }
}

#[test]
fn a_removed_node_does_not_come_back_by_removing_its_remover() {
    // The result must not depend on which node has the lower id.
    for bytes in [[2, 3], [3, 2]] {
        let mut first = closed(1);
        let [mut ben, mut attacker] = admit_new(&mut first, bytes);
        sync_rosters(&mut [&mut first, &mut ben, &mut attacker]);
        ben.remove(attacker.me, false);
        attacker.remove(ben.me, false);
        sync_rosters(&mut [&mut first, &mut ben, &mut attacker]);
        assert_eq!(membership(&first, bytes), [false, false]);
        first.undo_removal(ben.me).unwrap();
        attacker.remove(node(1), false);
        first.merge_roster(attacker.roster());
        assert_eq!(
            (membership(&first, [1]), membership(&first, bytes)),
            ([true], [true, false])
        );
    }
}

#[test]
fn invitees_of_a_removed_node_are_removed_only_on_request() {
    let mut first = closed(1);
    let [mut second] = admit_new(&mut first, [2]);
    let [mut third] = admit_new(&mut second, [3]);
    let [mut fourth] = admit_new(&mut third, [4]);
    sync_rosters(&mut [&mut first, &mut second, &mut third, &mut fourth]);
    assert_eq!(
        first.roster().invited_descendants(node(2)),
        BTreeSet::from([node(3), node(4)])
    );
    let mut without = first.clone();
    first.remove(node(2), false);
    assert_eq!(membership(&first, [1, 2, 3, 4]), [true, false, true, true]);
    without.remove(node(2), true);
    assert_eq!(
        membership(&without, [1, 2, 3, 4]),
        [true, false, false, false]
    );
    // The invitees also stay if one of them removes the inviter.
    fourth.remove(node(2), false);
    assert_eq!(membership(&fourth, [1, 2, 3, 4]), [true, false, true, true]);
    fourth.remove(node(1), false);
    assert_eq!(
        membership(&fourth, [1, 2, 3, 4]),
        [false, false, true, true]
    );
}

#[test]
fn removed_node_cannot_undo_a_removal() {
    let mut first = closed(1);
    let [mut offline, mut attacker] = admit_new(&mut first, [2, 3]);
    let [_accomplice] = admit_new(&mut attacker, [4]);
    attacker.remove(node(4), false);
    sync_rosters(&mut [&mut first, &mut offline, &mut attacker]);
    let code = invite(&mut first, Role::Trusted, 9);
    first.remove(node(3), true);
    assert_eq!(
        enter(&mut first, closed(9), code).unwrap_err(),
        NodeAdmissionError::UnknownInvitation,
        "the removed node may know the invitation"
    );
    attacker.undo_removal(node(4)).unwrap();
    sync_rosters(&mut [&mut offline, &mut attacker]);
    assert_eq!(membership(&offline, [3, 4]), [true, true]);
    sync_rosters(&mut [&mut first, &mut offline]);
    assert_eq!(
        membership(&offline, [1, 2, 3, 4]),
        [true, true, false, false]
    );
    offline.undo_removal(node(4)).unwrap();
    sync_rosters(&mut [&mut first, &mut offline]);
    assert_eq!(
        membership(&first, [1, 2, 3, 4]),
        [true, true, false, true],
        "a member can still undo the removal"
    );
}

#[test]
fn mutual_removal_keeps_the_node_closer_to_the_founder() {
    let mut first = closed(1);
    let [mut near] = admit_new(&mut first, [2]);
    let [mut far] = admit_new(&mut near, [3]);
    sync_rosters(&mut [&mut first, &mut near, &mut far]);
    near.remove(node(3), false);
    far.remove(node(2), false);
    far.remove(node(1), false);
    sync_rosters(&mut [&mut first, &mut near, &mut far]);
    for it in [&first, &near, &far] {
        assert_eq!(membership(it, [1, 2, 3]), [true, true, false]);
    }
}

#[test]
fn appeal_corrects_a_node_deceived_by_an_attacker() {
    let mut first = closed(1);
    let [mut offline, mut attacker] = admit_new(&mut first, [2, 3]);
    let [mut ben] = admit_new(&mut first, [4]);
    attacker.remove(node(1), false);
    offline.merge_roster(attacker.roster());
    first.remove(node(3), false);
    ben.merge_roster(first.roster());
    let judge = |offline: &NodeAdmissionState, it: &NodeAdmissionState| {
        offline
            .check_handshake(it.me, &it.handshake(offline.me), NOW)
            .map(|entry| entry.role)
    };
    assert_eq!(
        [judge(&offline, &first), judge(&offline, &ben)],
        [
            Err(NodeAdmissionError::Removed),
            Err(NodeAdmissionError::RemovedInviter)
        ]
    );
    offline.merge_roster(ben.roster());
    assert_eq!(
        [judge(&offline, &first), judge(&offline, &ben)],
        [Ok(Role::Trusted); 2]
    );
    assert_eq!(judge(&offline, &attacker), Err(NodeAdmissionError::Removed));
}

#[test]
fn an_appeal_in_a_large_swarm_fits_in_a_handshake_and_voids_the_removal() {
    let mut first = closed(1);
    let [mut offline, mut attacker] = admit_new(&mut first, [2, 3]);
    attacker.remove(node(1), false);
    offline.merge_roster(attacker.roster());
    (10..110).for_each(|byte| {
        first.issue_statement(node(byte), SignedRosterChange::admits(Role::Trusted))
    });
    first.remove(attacker.me, false);
    let [mut ben] = admit_new(&mut first, [4]);
    let [carl] = admit_new(&mut ben, [5]);
    let handshake = first.handshake(offline.me);
    assert_eq!(
        offline.check_handshake(first.me, &handshake, NOW),
        Err(NodeAdmissionError::Removed)
    );
    offline.merge_roster(
        &codec::decode(&codec::encode(&carl.appeal(offline.me)), APPEAL_BYTES_MAX).unwrap(),
    );
    assert_eq!(
        membership(&offline, [1, 2, 3, 4, 5]),
        [true, true, false, true, true]
    );
}

#[test]
fn a_stranger_gets_no_statement_by_claiming_a_removal() {
    let mut first = closed(1);
    let [second] = admit_new(&mut first, [2]);
    assert_eq!(&second.appeal(first.me), second.roster());
    assert!(second.appeal(node(9)).is_empty());
}

#[test]
fn any_trusted_node_can_undo_a_removal() {
    let mut first = closed(1);
    let [mut ben, mut carl] = admit_new(&mut first, [2, 3]);
    sync_rosters(&mut [&mut first, &mut ben, &mut carl]);
    first.remove(node(2), false);
    let code = invite(&mut first, Role::Trusted, 9);
    for handshake in [
        handshake_with(HandshakeCredential::KnownMember),
        handshake_with(HandshakeCredential::Invitation(code.secret())),
        ben.handshake(node(3)),
    ] {
        assert_eq!(
            first.check_handshake(node(2), &handshake, NOW),
            Err(NodeAdmissionError::Removed)
        );
    }
    sync_rosters(&mut [&mut first, &mut carl]);
    carl.undo_removal(node(2)).unwrap();
    sync_rosters(&mut [&mut first, &mut ben, &mut carl]);
    assert!(
        [&first, &ben, &carl]
            .iter()
            .all(|it| membership(it, [1, 2, 3]) == [true; 3])
    );
    ben.remove(node(2), false);
    assert_eq!(
        membership(&ben, [2]),
        [false],
        "a readmitted node can be removed again"
    );
}

#[test]
fn a_shared_invitation_admits_no_node_after_a_removal_that_its_inviter_missed() {
    let mut first = closed(1);
    let [mut inviter] = admit_new(&mut first, [2]);
    let code = invite(&mut inviter, Role::Trusted, 50);
    let [_laptop, _sibling] = [3, 4].map(|byte| enter(&mut inviter, closed(byte), code).unwrap());
    sync_rosters(&mut [&mut first, &mut inviter]);
    first.remove(node(3), false);
    let mut attacker = enter(&mut inviter, closed(5), code).unwrap();
    assert_eq!(
        first.admit(attacker.me, &attacker.handshake(first.me), NOW),
        Err(NodeAdmissionError::Removed),
        "refused without syncing with the inviter"
    );
    // The attacker uses every privilege of a trusted node under its new key.
    let [_accomplice] = admit_new(&mut attacker, [6]);
    attacker.remove(node(1), false);
    attacker.remove(node(2), false);
    attacker.issue_statement(
        node(3),
        SignedRosterChange {
            round: 7,
            ..SignedRosterChange::admits(Role::Trusted)
        },
    );
    sync_rosters(&mut [&mut first, &mut inviter, &mut attacker]);
    for it in [&first, &inviter] {
        assert_eq!(
            membership(it, [1, 2, 3, 4, 5, 6]),
            [true, true, false, true, false, false]
        );
    }
    first.remove(node(3), false);
    assert_eq!(
        membership(&first, [5]),
        [false],
        "a repeated removal must not vouch for the new key"
    );
    inviter.undo_removal(node(5)).unwrap();
    assert_eq!(
        membership(&inviter, [5]),
        [true],
        "an implied removal can be undone"
    );
}

/// Creates an invitation that `relay` accepts on behalf of `sponsor`.
fn sponsor(relay: &mut NodeAdmissionState, sponsor: u8, secret: u64) -> InvitationCode {
    let secret = InvitationSecret::from_random(secret);
    let role = Role::Trusted;
    let sponsor = Some(node(sponsor));
    relay
        .invite(
            Invitation {
                secret: secret.hash(),
                role,
                uses_left: 1,
                expires_unix_ms: NOW + HOUR,
                sponsor,
            },
            NOW,
        )
        .unwrap();
    InvitationCode::new(relay.me, secret)
}

#[test]
fn a_removed_node_gets_no_new_key_admitted_by_a_relay_that_missed_the_removal() {
    let mut first = closed(1);
    let [mut relay, _thief] = admit_new(&mut first, [2, 3]);
    sync_rosters(&mut [&mut first, &mut relay]);
    let sponsored = |relay: &mut NodeAdmissionState, by, byte: u8| {
        let code = sponsor(relay, by, byte.into());
        enter(relay, closed(byte), code).unwrap();
    };
    sponsored(&mut relay, 3, 4);
    sync_rosters(&mut [&mut first, &mut relay]);
    assert_eq!(
        first.roster().invited_descendants(node(3)),
        BTreeSet::from([node(4)])
    );
    first.remove(node(3), false);
    sponsored(&mut relay, 3, 5);
    sponsored(&mut relay, 5, 6);
    sync_rosters(&mut [&mut first, &mut relay]);
    assert_eq!(
        membership(&relay, [3, 4, 5, 6]),
        [false, true, false, false]
    );
    relay.undo_removal(node(3)).unwrap();
    sponsored(&mut relay, 3, 7);
    assert_eq!(membership(&relay, [3, 5, 7]), [true, false, true]);
}

#[test]
fn removing_a_trusted_node_revokes_open_invitations() {
    let mut first = closed(1);
    let code = invite(&mut first, Role::Trusted, 50);
    enter(&mut first, closed(2), code).unwrap();
    first.remove(node(2), false);
    assert_eq!(
        enter(&mut first, closed(3), code).unwrap_err(),
        NodeAdmissionError::UnknownInvitation
    );
}

#[test]
fn removing_a_volunteer_revokes_no_invitation() {
    let mut first = closed(1);
    let code = invite(&mut first, Role::Volunteer, 50);
    enter(&mut first, closed(2), code).unwrap();
    first.remove(node(2), false);
    enter(&mut first, closed(3), code).unwrap();
    assert_eq!(membership(&first, [2, 3]), [false, true]);
    first.revoke_invitations();
    assert_eq!(
        enter(&mut first, closed(4), code).unwrap_err(),
        NodeAdmissionError::UnknownInvitation
    );
}

#[test]
fn removal_in_max_round_can_be_undone_once_its_signer_is_removed() {
    for round in [u32::MAX, u32::MAX - 1] {
        let mut first = closed(1);
        let [_ben, mut attacker] = admit_new(&mut first, [2, 3]);
        attacker.issue_statement(
            node(2),
            SignedRosterChange {
                removes: true,
                round,
                ..SignedRosterChange::default()
            },
        );
        first.merge_roster(attacker.roster());
        if round == u32::MAX {
            assert_eq!(
                first.undo_removal(node(2)),
                Err(RosterChangeError::NotUndone)
            );
        }
        first.remove(node(3), false);
        for _ in 0..3 {
            assert_eq!(membership(&first, [2]), [false]);
            first.undo_removal(node(2)).unwrap();
            assert_eq!(membership(&first, [2]), [true]);
            first.remove(node(2), false);
        }
    }
}

#[test]
fn admission_in_max_round_is_reissued_in_a_lower_round() {
    let mut first = closed(1);
    let [mut attacker] = admit_new(&mut first, [2]);
    attacker.issue_statement(
        node(3),
        SignedRosterChange {
            round: u32::MAX,
            ..SignedRosterChange::admits(Role::Trusted)
        },
    );
    first.merge_roster(attacker.roster());
    first.remove(node(2), false);
    first.remove(node(3), false);
    assert_eq!(first.undo_removal(node(3)), Ok(()));
}

#[test]
fn one_node_and_its_accomplices_cannot_fill_the_roster() {
    let mut first = closed(1);
    let [mut attacker] = admit_new(&mut first, [2]);
    let [accomplice] = admit_new(&mut attacker, [3]);
    let mut flood = first.roster().clone();
    for (by, it) in [(2, &attacker), (3, &accomplice)] {
        for number in 0..STATEMENTS_MAX as u64 * 3 / 4 {
            let about = NodeId::from_bytes(
                *Hash::of(&[&[by][..], &number.to_le_bytes()].concat()).as_bytes(),
            );
            flood.insert_statement(
                it.me,
                about,
                SignedRosterChange::admits(Role::Volunteer).sign(flood.swarm(), about, &it.key),
            );
        }
    }
    first.merge_roster(&flood);
    let [ben] = admit_new(&mut first, [4]);
    assert!(
        ben.roster().nodes().count() <= STATEMENTS_MAX + 3,
        "{}",
        ben.roster().nodes().count()
    );
    let code = invite(&mut attacker, Role::Trusted, 1);
    attacker.merge_roster(&flood);
    assert_eq!(
        enter(&mut attacker, closed(5), code).unwrap_err(),
        NodeAdmissionError::RosterFull
    );
}

#[test]
fn founder_cannot_undo_its_own_removal() {
    let mut first = closed(1);
    let [mut ben, mut carl] = admit_new(&mut first, [2, 3]);
    sync_rosters(&mut [&mut first, &mut ben, &mut carl]);
    ben.remove(node(1), false);
    first.issue_statement(
        node(1),
        SignedRosterChange {
            round: 9,
            ..SignedRosterChange::admits(Role::Trusted)
        },
    );
    sync_rosters(&mut [&mut first, &mut ben, &mut carl]);
    assert_eq!(
        [membership(&ben, [1, 2, 3]), membership(&carl, [1, 2, 3])],
        [[false, true, true]; 2]
    );
    carl.undo_removal(node(1)).unwrap();
    sync_rosters(&mut [&mut ben, &mut carl]);
    assert_eq!(membership(&ben, [1, 2, 3]), [true; 3]);
}

#[test]
fn statement_flood_does_not_prevent_removal() {
    // The result must not depend on which node has the lower id.
    for bytes in [[2, 3], [3, 2]] {
        let mut first = closed(1);
        let [mut ben] = admit_new(&mut first, [bytes[0]]);
        let [mut attacker] = admit_new(&mut ben, [bytes[1]]);
        let mut flood = attacker.roster().clone();
        for number in 0..STATEMENTS_MAX as u64 * 2 {
            let about = NodeId::from_bytes(*Hash::of(&number.to_le_bytes()).as_bytes());
            flood.insert_statement(
                attacker.me,
                about,
                SignedRosterChange::admits(Role::Trusted).sign(flood.swarm(), about, &attacker.key),
            );
        }
        sync_rosters(&mut [&mut first, &mut ben, &mut attacker]);
        ben.merge_roster(&flood);
        ben.remove(attacker.me, true);
        for _ in 0..2 {
            first.merge_roster(&flood);
            sync_rosters(&mut [&mut first, &mut ben]);
        }
        assert_eq!(first.roster(), ben.roster());
        assert_eq!(
            first
                .roster()
                .nodes()
                .filter(|(_, it)| it.role.is_some())
                .count(),
            2
        );
        assert_eq!(
            membership(&first, [1, bytes[0], bytes[1]]),
            [true, true, false]
        );
    }
}

#[test]
fn concurrently_closed_swarm_converges() {
    let mut nodes = [1, 2, 3].map(|byte| {
        let mut admission = NodeAdmissionState::new(key(byte), None);
        admission.init_swarm(true);
        admission
    });
    let [one, two, three] = &mut nodes;
    sync_rosters(&mut [one, two, three]);
    for closer in [&mut *one, two] {
        closer.close();
        for byte in [1, 2, 3] {
            closer.add_founder(node(byte), "n");
        }
    }
    three.merge_roster(two.roster());
    for _ in 0..2 {
        sync_rosters(&mut [one, two, three]);
    }
    assert!(one.roster() == two.roster() && one.roster() == three.roster());
    assert!(
        [one, two, three]
            .into_iter()
            .all(|it| membership(it, [1, 2, 3]) == [true; 3])
    );
}

#[test]
fn a_node_that_is_alone_can_be_opened_until_it_invites_or_is_closed() {
    let mut first = closed(1);
    first.init_swarm(true);
    assert!(!first.roster().is_closed());
    first.close();
    first.add_founder(node(1), "pi1");
    first.init_swarm(true);
    assert!(first.roster().is_closed());
}

#[test]
fn open_node_missing_from_a_closed_roster_stays_open() {
    let mut late = NodeAdmissionState::new(key(9), None);
    late.init_swarm(true);
    late.merge_roster(closed(1).roster());
    assert!(!late.roster().is_closed());
}

#[test]
fn statements_from_an_open_swarm_are_discarded_on_join() {
    let mut first = closed(1);
    let mut late = NodeAdmissionState::new(key(2), None);
    late.init_swarm(true);
    let mut stranger = late.roster().clone();
    stranger.insert_statement(
        node(8),
        node(9),
        SignedRosterChange::admits(Role::Trusted).sign(stranger.swarm(), node(9), &key(8)),
    );
    late.merge_roster(&stranger);
    late.add_founder(node(8), "friend");
    let code = invite(&mut first, Role::Trusted, 1);
    let mut late = enter(&mut first, late, code).unwrap();
    sync_rosters(&mut [&mut first, &mut late]);
    for it in [&first, &late] {
        assert_eq!(membership(it, [1, 2, 8, 9]), [true, true, false, false]);
    }
}

#[test]
fn admission_state_round_trips_through_the_store() {
    let mut first = NodeAdmissionState::new(key(1), None);
    first.init_swarm(false);
    let secret = InvitationSecret::from_random(5);
    let invitation = Invitation {
        secret: secret.hash(),
        role: Role::Trusted,
        uses_left: 2,
        expires_unix_ms: NOW + HOUR,
        sponsor: None,
    };
    first.invite(invitation, NOW).unwrap();
    first.add_founder(node(1), "pi1");
    first
        .admit(
            node(2),
            &handshake_with(HandshakeCredential::Invitation(secret)),
            NOW,
        )
        .unwrap();
    first.record_name(node(2), "pi2");
    let mut again = NodeAdmissionState::new(key(1), None);
    let writes = first.take_writes().unwrap();
    writes.iter().for_each(|write| {
        again
            .restore(&write.key, write.value.as_ref().unwrap())
            .unwrap()
    });
    again.init_swarm(false);
    assert!(again.take_writes().unwrap().is_empty() && again.roster() == first.roster());
    assert_eq!(again.roster().get(node(2)).unwrap().name, "pi2");
    assert_eq!(again.invitations.find(secret, NOW).unwrap().uses_left, 1);
}

#[test]
fn a_stored_statement_with_an_unknown_role_admits_no_node() {
    let mut first = closed(1);
    let statement = std::collections::BTreeMap::from([("role", "superuser")]);
    first
        .restore(
            &[*node(1).as_bytes(), *node(2).as_bytes()].concat(),
            &codec::encode(&statement),
        )
        .unwrap();
    first.init_swarm(false);
    assert_eq!(first.role(node(2)), None);
}

#[test]
fn handshakes_fit_the_size_limit_and_garbage_is_rejected() {
    let mut first = closed(1);
    let code = invite(&mut first, Role::Volunteer, 1);
    let pass = first
        .admit(
            node(2),
            &handshake_with(HandshakeCredential::Invitation(code.secret())),
            NOW,
        )
        .unwrap()
        .pass
        .unwrap();
    first.record_name(node(2), &"x".repeat(100));
    let named = first
        .check_handshake(
            node(2),
            &handshake_with(HandshakeCredential::Invitation(code.secret())),
            NOW,
        )
        .unwrap()
        .pass;
    let invitation = Some(InvitationRedemption {
        id: u64::MAX,
        number: u32::MAX,
        sponsor: Some((node(3), u32::MAX)),
    });
    let longest = named.clone().unwrap();
    let longest = SignedAdmissionProof {
        statement: SignedRosterChange {
            invitation,
            round: u32::MAX,
            ..longest.statement.clone()
        },
        ..longest
    };
    for shown in [
        HandshakeCredential::Pass(longest),
        HandshakeCredential::KnownMember,
        HandshakeCredential::Invitation(InvitationSecret::from_random(u64::MAX)),
        HandshakeCredential::Pass(pass),
    ] {
        let handshake = HandshakeMessage {
            protocol_version: PROTOCOL_VERSION,
            swarm: Some(SwarmId(u64::MAX)),
            credential: shown,
        };
        let bytes = codec::encode(&handshake);
        assert!(bytes.len() <= HANDSHAKE_BYTES_MAX);
        assert_eq!(
            codec::decode::<HandshakeMessage>(&bytes, HANDSHAKE_BYTES_MAX).unwrap(),
            handshake
        );
    }
    for reply in [
        HandshakeReply::Accepted(named),
        HandshakeReply::Refused(NodeAdmissionError::UnknownInviter),
    ] {
        let bytes = codec::encode(&reply);
        assert!(bytes.len() <= HANDSHAKE_BYTES_MAX, "{}", bytes.len());
        assert_eq!(
            codec::decode::<HandshakeReply>(&bytes, HANDSHAKE_BYTES_MAX).unwrap(),
            reply
        );
    }
    assert!(codec::decode::<HandshakeMessage>(b"GET / HTTP/1.1", HANDSHAKE_BYTES_MAX).is_err());
}
