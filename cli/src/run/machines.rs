//! The machines targeted by `swarm run --on-all`, and the names of their stages and output
//! directories.
//!
//! Invariant: no two machines share a stage name or output directory, whatever node names they
//! chose.

use swarm_api::display::short_hex;
use swarm_api::view::{NodeListEntry, NodeState};
use swarm_api::{ApiError, ErrorCode};
use swarm_protocol::NodeName;

/// Maximum number of characters of a node's name used in its stage name. Leaves space for an id
/// suffix.
const STAGE_NAME_CHARS_MAX: usize = 40;

/// A machine on which `swarm run --on-all` runs the command once.
pub(super) struct RunOnAllTarget {
    /// The node's id, as 64 hexadecimal digits.
    pub(super) id: String,
    /// The name of the machine's stage in the job file.
    pub(super) stage: String,
    /// The directory for the machine's results, under the working directory: a single path
    /// component that is not hidden.
    pub(super) directory: String,
}

impl RunOnAllTarget {
    /// Returns a target for each live node. The short node id is appended to names that could
    /// collide.
    pub(super) fn all_alive(nodes: &[NodeListEntry]) -> Result<Vec<Self>, ApiError> {
        let alive = nodes.iter().filter(|node| node.state == NodeState::Alive);
        let named = alive
            .map(|node| Ok((node, parse_node_name(node)?)))
            .collect::<Result<Vec<_>, ApiError>>()?;
        let machine = |(node, name): &(&NodeListEntry, NodeName)| {
            let stage = stage_name(name);
            let collides = |(other, other_name): &(&NodeListEntry, NodeName)| {
                // Compare names ignoring case, as some file systems do. A name that contains
                // another node's short id also counts as a collision, since it could equal that
                // node's name once its id is appended.
                let is_same = stage_name(other_name).eq_ignore_ascii_case(&stage);
                other.id != node.id
                    && (is_same || name.as_str().to_lowercase().contains(short_hex(&other.id)))
            };
            let suffix = if named.iter().any(collides) {
                format!("-{}", short_hex(&node.id))
            } else {
                String::new()
            };
            let directory = format!("{name}{suffix}");
            Self {
                id: node.id.clone(),
                stage: format!("{stage}{suffix}"),
                directory,
            }
        };
        Ok(named.iter().map(machine).collect())
    }
}

fn parse_node_name(node: &NodeListEntry) -> Result<NodeName, ApiError> {
    let invalid = |error| {
        ApiError::with_cause(
            ErrorCode::Integrity,
            &format!("node {}", short_hex(&node.id)),
            &error,
        )
    };
    node.name.parse().map_err(invalid)
}

fn stage_name(name: &NodeName) -> String {
    let ascii = |c: char| if c.is_ascii_alphanumeric() { c } else { '-' };
    name.as_str()
        .chars()
        .map(ascii)
        .take(STAGE_NAME_CHARS_MAX)
        .collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn machines(names: &[&str]) -> Result<Vec<RunOnAllTarget>, ApiError> {
        let node = |(number, name): (u8, &&str)| NodeListEntry {
            id: hex::encode([number; 32]),
            name: (*name).into(),
            state: NodeState::Alive,
            ..NodeListEntry::default()
        };
        RunOnAllTarget::all_alive(&(1..).zip(names).map(node).collect::<Vec<_>>())
    }

    #[test]
    fn stage_and_directory_names_are_unique() {
        let machines =
            machines(&["anna", "anna", "anna-010101010101", "a.b", "a-b", "ben"]).unwrap();
        let stages: BTreeSet<_> = machines.iter().map(|machine| &machine.stage).collect();
        let directories: BTreeSet<_> = machines
            .iter()
            .map(|machine| machine.directory.as_str())
            .collect();
        assert_eq!(
            (stages.len(), directories.len()),
            (6, 6),
            "{stages:?} {directories:?}"
        );
        assert!(directories.contains("ben"));
    }

    #[test]
    fn node_name_containing_a_path_is_rejected() {
        assert!(
            machines(&["../home/.config"])
                .is_err_and(|failure| failure.code == ErrorCode::Integrity)
        );
    }
}
