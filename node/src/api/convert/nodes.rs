//! Builds the API responses about the members of the swarm.

use crate::core::clock::unix_ms;
use swarm_api::view::NodeCommandLimitation;
use swarm_api::view::{NodeDiskSpace, NodeListEntry, NodePause, NodeState};
use swarm_protocol::admission::Role;
use swarm_protocol::admission::{Roster, RosterEntry};
use swarm_protocol::{MemberView, NodeSpeed, Time};

/// Builds the API list entry for a member, whose speed is given relative to `fastest`.
pub(in crate::api) fn node_item(
    member: &MemberView,
    roster: &Roster,
    fastest: Option<NodeSpeed>,
    now: Time,
) -> NodeListEntry {
    let record = &member.record;
    let standing = roster.get(record.node).filter(|_| roster.is_closed());
    NodeListEntry {
        id: record.node.to_hex(),
        name: record.name.to_string(),
        state: member.state.into(),
        pause: record
            .pause
            .filter(|_| member.state.is_live())
            .map(|reason| NodePause::new(reason, unix_ms())),
        slots: record.slots,
        slots_free: record.slots_free,
        speed: record
            .speed
            .map(|speed| speed.relative_to(fastest.unwrap_or(speed))),
        version: record.version.clone(),
        address: record.addresses.first().cloned().unwrap_or_default(),
        last_seen_ago_ms: u64::try_from(now.since(member.last_seen).as_millis())
            .unwrap_or(u64::MAX),
        memory_bytes: record.memory_bytes,
        disk: record.disk.map(|disk| NodeDiskSpace {
            capacity_bytes: disk.capacity_bytes,
            used_bytes: disk.used_bytes,
            available_bytes: disk.available_bytes,
        }),
        arch: record.arch.clone(),
        labels: record
            .labels
            .iter()
            .map(|(key, value)| format!("{key}={value}"))
            .collect(),
        command_limitation: record
            .command_obstacle(standing.is_some_and(|it| it.role == Some(Role::Volunteer)))
            .map(|(obstacle, detail)| NodeCommandLimitation::new(obstacle, detail)),
        link: None,
        role: standing.map(|standing| standing.role.into()),
        invited_by: standing.map(|standing| standing.invited_by.to_hex()),
    }
}

/// Builds the API list entry for a node that was admitted to the swarm but is not on this node's
/// member list, and so is shown as down.
pub(in crate::api) fn absent_node_item(
    id: String,
    standing: &RosterEntry,
    last_seen_ago_ms: u64,
) -> NodeListEntry {
    NodeListEntry {
        id,
        name: standing.name.clone(),
        state: NodeState::Down,
        last_seen_ago_ms,
        role: standing.role.map(|role| Some(role).into()),
        invited_by: Some(standing.invited_by.to_hex()),
        ..NodeListEntry::default()
    }
}
