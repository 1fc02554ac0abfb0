//! Commands: native programs installed on nodes, which a stage can run instead of a WebAssembly
//! module.
//!
//! A node advertises each command as a label, so ordinary placement constraints apply.
//!
//! An allowlist of programs is no security boundary, since almost any program can start another.
//! The sandbox is.
//!
//! Commands are on by default only on the trusted nodes of a closed swarm, which have one owner.
//!
//! See also: `lattice` selects the recorded outcome of a command; the daemon's `runner` runs
//! commands.

use core::str::FromStr;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::{
    AttributePredicate, ComparisonOperator, LABEL_NAME_CHARS_MAX, LABELS_MAX, NodeAttribute,
    NodeRecord, PlacementConstraint, SYSTEM_LABEL, StageSpec, check_label,
};

/// Prefix of the reserved labels that advertise a node's commands and their versions.
pub const COMMAND_LABEL_PREFIX: &str = "command.";
/// Wildcard command name: the node allows every installed program.
pub const ANY_COMMAND: &str = "any";
/// Reserved label of a node that gives commands network access on request.
pub const NETWORK_LABEL: &str = "allow-network";
/// Reserved label of a node that can record the paths that commands use.
pub const TRACING_LABEL: &str = "can-trace";

/// Prefix of the reserved labels that advertise the directories a node shares with commands.
pub const DIRECTORY_LABEL_PREFIX: &str = "folder.";

/// Prefix of the reserved labels that advertise how many units of a generic resource a node has.
/// Each unit serves one task at a time.
pub const RESOURCE_LABEL_PREFIX: &str = "resource.";

/// Prefix of the labels by which a node that allows any native program advertises that it looked
/// for a program and did not find it.
pub(super) const MISSING_LABEL_PREFIX: &str = "missing-command.";

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid command `{0}`: expected a program name without a directory, of up to {max} letters, digits and any of `._+-`",
    max = LABEL_NAME_CHARS_MAX - COMMAND_LABEL_PREFIX.len()
)]
pub struct InvalidCommandName(pub String);

/// The name of a program that a job asks for. It is neither a path nor an option, so it is safe to
/// look up and to execute.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct ExecutableName(String);

impl ExecutableName {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for ExecutableName {
    type Error = InvalidCommandName;

    fn try_from(name: String) -> Result<Self, InvalidCommandName> {
        check_command(&name).map(|()| Self(name))
    }
}

impl FromStr for ExecutableName {
    type Err = InvalidCommandName;

    fn from_str(name: &str) -> Result<Self, InvalidCommandName> {
        name.to_owned().try_into()
    }
}

/// Checks the name of a command.
pub fn check_command(name: &str) -> Result<(), InvalidCommandName> {
    let plain = |c: char| c.is_ascii_alphanumeric() || "._+-".contains(c);
    let fits = (1..=LABEL_NAME_CHARS_MAX - COMMAND_LABEL_PREFIX.len()).contains(&name.len());
    let is_plain = name.starts_with(|c: char| c.is_ascii_alphanumeric()) && name.chars().all(plain);
    if fits && is_plain {
        Ok(())
    } else {
        Err(InvalidCommandName(
            name.chars().take(LABEL_NAME_CHARS_MAX).collect(),
        ))
    }
}

impl StageSpec {
    /// Whether the tasks are native processes. Rules about repeated attempts use [`Self::purity`]
    /// instead.
    pub const fn runs_command(&self) -> bool {
        self.program.as_process().is_some()
    }

    /// Whether the stage's tasks have a memory limit. Without one, a command may use all the memory
    /// that the node offers.
    pub const fn has_memory_limit(&self) -> bool {
        self.resources.memory_bytes_max.is_some()
    }
}

impl PlacementConstraint {
    /// A constraint that the node offers `command`.
    pub fn has_command(command: &str) -> Self {
        Self {
            attribute: NodeAttribute::Label(format!("{COMMAND_LABEL_PREFIX}{command}")),
            predicate: AttributePredicate::Exists,
        }
    }

    /// A constraint that the node has at least `count` units of a generic resource.
    pub fn has_resource(name: &str, count: u32) -> Self {
        let predicate =
            AttributePredicate::Compares(ComparisonOperator::AtLeast, count.to_string());
        Self {
            attribute: NodeAttribute::Label(format!("{RESOURCE_LABEL_PREFIX}{name}")),
            predicate,
        }
    }

    /// A constraint that the node shares this directory with commands.
    pub fn has_directory(path: &str) -> Self {
        Self {
            attribute: NodeAttribute::Label(format!("{DIRECTORY_LABEL_PREFIX}{path}")),
            predicate: AttributePredicate::Exists,
        }
    }

    /// A constraint that the node gives commands network access.
    pub fn allows_network() -> Self {
        Self {
            attribute: NodeAttribute::Label(NETWORK_LABEL.into()),
            predicate: AttributePredicate::Exists,
        }
    }

    /// A constraint that the node can run tasks in place.
    pub fn can_run_in_place() -> Self {
        Self {
            attribute: NodeAttribute::Label(crate::IN_PLACE_LABEL.into()),
            predicate: AttributePredicate::Exists,
        }
    }

    /// A constraint that the node can trace commands.
    pub fn can_trace() -> Self {
        Self {
            attribute: NodeAttribute::Label(TRACING_LABEL.into()),
            predicate: AttributePredicate::Exists,
        }
    }

    /// The native program whose presence or version the constraint tests, if any. A node that
    /// allows any program satisfies such a constraint provisionally, until it has checked what is
    /// installed.
    pub fn tested_program(&self) -> Option<&str> {
        self.attribute
            .command()
            .filter(|command| *command != ANY_COMMAND)
    }

    /// The command that the constraint requires the node to offer, if any.
    pub(crate) fn required_command(&self) -> Option<&str> {
        self.attribute
            .command()
            .filter(|_| self.predicate == AttributePredicate::Exists)
    }
}

impl NodeAttribute {
    /// The command whose version this attribute refers to, if any.
    pub(crate) fn command(&self) -> Option<&str> {
        match self {
            Self::Label(key) => key.strip_prefix(COMMAND_LABEL_PREFIX),
            _ => None,
        }
    }

    /// The fallback value of a `command.NAME` attribute on a node without that label. It is an
    /// empty string (version unknown) if the node allows any program and has not reported this one
    /// missing, and `None` otherwise.
    pub(crate) fn command_version(&self, node: &NodeRecord) -> Option<String> {
        let missing = format!("{MISSING_LABEL_PREFIX}{}", self.command()?);
        let any = node
            .labels
            .get(&format!("{COMMAND_LABEL_PREFIX}{ANY_COMMAND}"));
        any.filter(|_| !node.labels.contains_key(&missing))
            .map(|_| String::new())
    }
}

impl NodeRecord {
    /// The programs that the node has looked for in vain.
    pub(crate) fn missing_commands(&self) -> impl Iterator<Item = &str> {
        let labels = self.labels.keys();
        labels.filter_map(|label| label.strip_prefix(MISSING_LABEL_PREFIX))
    }

    /// This record, as if the node lacked those of `commands` that it is not known to have.
    pub(crate) fn assuming_missing(&self, commands: &BTreeSet<&str>) -> Self {
        let mut record = self.clone();
        for command in commands {
            if !self
                .labels
                .contains_key(&format!("{COMMAND_LABEL_PREFIX}{command}"))
            {
                let label = format!("{MISSING_LABEL_PREFIX}{command}");
                record.labels.insert(label, String::new());
            }
        }
        record
    }

    /// Replaces the fingerprint of the node's installed software. A node that does not advertise
    /// one keeps its labels, because it may have no room for another.
    pub(crate) fn record_system_fingerprint(&mut self, fingerprint: String) {
        if let Some(advertised) = self.labels.get_mut(SYSTEM_LABEL) {
            *advertised = fingerprint;
        }
    }

    /// Updates the node's labels with the result of looking for a program: its version, or `None`
    /// if it is not installed. If that exceeds the label limit, drops the label of another missing
    /// program, or else the new label.
    pub(crate) fn record_command_version(&mut self, command: &str, version: Option<String>) {
        let [missing, present] =
            [MISSING_LABEL_PREFIX, COMMAND_LABEL_PREFIX].map(|label| format!("{label}{command}"));
        let (label, other) = if version.is_some() {
            (present, missing)
        } else {
            (missing, present)
        };
        self.labels.remove(&other);
        if version.as_deref() == Some("")
            || check_label(&label, version.as_deref().unwrap_or_default()).is_err()
        {
            self.labels.remove(&label);
            return;
        }
        let version = version.unwrap_or_default();
        self.labels.insert(label.clone(), version);
        if self.labels.len() > LABELS_MAX {
            let other = self
                .labels
                .keys()
                .find(|other| other.starts_with(MISSING_LABEL_PREFIX) && **other != label)
                .cloned();
            self.labels.remove(&other.unwrap_or(label));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::NodeId;

    #[test]
    fn node_allowing_any_command_offers_all_but_missing_ones() {
        let mut node = NodeRecord {
            node: NodeId::from_bytes([1; 32]),
            incarnation: 1,
            sequence: 0,
            name: "anna".parse().unwrap(),
            addresses: vec![],
            slots: 1,
            slots_free: 1,
            memory_bytes: 0,
            labels: BTreeMap::from([(
                format!("{COMMAND_LABEL_PREFIX}{ANY_COMMAND}"),
                String::new(),
            )]),
            arch: "x86_64".into(),
            version: "0".into(),
            protocol_version: crate::PROTOCOL_VERSION,
            draining: false,
            is_partially_connected: false,
            full: None,
            disk: None,
            pause: None,
            speed: None,
        };
        let offers = |node: &NodeRecord| {
            ["ffmpeg", "R"]
                .map(|command| PlacementConstraint::has_command(command).matches_node(node))
        };
        assert_eq!(offers(&node), [true, true]);
        node.record_command_version("ffmpeg", None);
        assert_eq!(offers(&node), [false, true]);
        let is_new = PlacementConstraint {
            predicate: AttributePredicate::Compares(ComparisonOperator::AtLeast, "6".into()),
            ..PlacementConstraint::has_command("ffmpeg")
        };
        let mut is_new_with = |version: &str| {
            node.record_command_version("ffmpeg", Some(version.into()));
            is_new.matches_node(&node)
        };
        assert_eq!(
            ["", "5.1.6", "10.0"].map(&mut is_new_with),
            [true, false, true]
        );
        assert_eq!(offers(&node), [true, true]);
    }
}
