//! Explains why no node can run a stage, as structured data and as text.
//!
//! See also: `constraints` defines a stage's requirements; `reasons` covers other causes of
//! waiting.

use core::fmt;
use std::collections::BTreeMap;

use serde::Serialize;

use super::constraints::format_size_approx;
use super::exclusions::{describe_missing_variant, join_clauses, missing_programs};
use crate::{
    ANY_COMMAND, AttributePredicate, DIRECTORY_LABEL_PREFIX, EnvironmentTarget, NodeAttribute,
    NodeRecord, PlacementConstraint, SECRET_LABEL_PREFIX, StageSpec,
};

/// Maximum number of attribute values or node names listed in a message.
pub(super) const LISTED_VALUES_MAX: usize = 4;

/// Why no node can run a stage. Nodes are given by name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "lacks", rename_all = "snake_case")]
pub enum UnmetRequirement {
    /// No node is alive.
    Nodes,
    /// Every node has zero slots.
    Slots,
    /// Only these volunteers could run the stage, but the job does not allow volunteers.
    OptIn { volunteers: Vec<String> },
    /// No node offers this command.
    Command { command: String, nodes: Vec<String> },
    /// No node runs the native commands that jobs bring along.
    NativeCommands { nodes: Vec<String> },
    /// No node matches a variant of the stage's environment.
    Environment {
        /// For each node, a sentence such as `ben is aarch64, for which the image has no variant`.
        mismatches: Vec<String>,
    },
    /// No node gives commands network access.
    Network { nodes: Vec<String> },
    /// No node can trace commands.
    Tracing { nodes: Vec<String> },
    /// No node shares this directory with commands.
    Folder { folder: String, nodes: Vec<String> },
    /// No node has this secret.
    Secret { secret: String, nodes: Vec<String> },
    /// No node satisfies this placement constraint.
    Condition {
        /// The constraint in job file syntax.
        condition: String,
        /// The tested attribute, as `label.zone`.
        attribute: String,
        /// The values that nodes have instead.
        found: Vec<NodeCountForAttributeValue>,
    },
    /// The stage needs more memory or slots than any node offers.
    Resources {
        /// The memory of the stage's last, smallest resource alternative.
        memory_bytes: u64,
        /// The slots of that resource alternative.
        slots: u32,
        /// The most memory that a node offers.
        most_memory_bytes: u64,
        /// The slots of the node with the most memory.
        most_slots: u32,
    },
    /// Several requirements that no node meets.
    Several { all: Vec<UnmetRequirement> },
    /// Each requirement is met by some node, but no node meets all of them.
    Together {
        /// The name of the node with the fewest unmet requirements.
        node: String,
        /// The requirements that the closest node does not meet.
        all: Vec<UnmetRequirement>,
    },
}

/// How many nodes have a value of an attribute.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct NodeCountForAttributeValue {
    /// The attribute's value; `None` for nodes that lack the attribute.
    pub value: Option<String>,
    pub nodes: usize,
}

impl StageSpec {
    /// Explains why no `eligible` node can run the stage. `excluded` are the volunteers that the
    /// job does not allow.
    pub fn unmet_requirement_excluding(
        &self,
        eligible: &[&NodeRecord],
        excluded: &[&NodeRecord],
    ) -> UnmetRequirement {
        let suitable = excluded.iter().filter(|node| self.fits(node));
        let volunteers: Vec<_> = suitable
            .map(|node| node.display_name(eligible.iter().copied()))
            .collect();
        if volunteers.is_empty() {
            self.unmet_requirement(eligible)
        } else {
            UnmetRequirement::OptIn { volunteers }
        }
    }

    /// Explains why none of `nodes` can run the stage. Must be called only if none can.
    pub fn unmet_requirement(&self, nodes: &[&NodeRecord]) -> UnmetRequirement {
        let with_slots: Vec<_> = nodes
            .iter()
            .copied()
            .filter(|node| node.slots > 0)
            .collect();
        if with_slots.is_empty() && !nodes.is_empty() {
            return UnmetRequirement::Slots;
        }
        // Nodes that run no commands would hide what the others lack.
        let mut capable = with_slots.clone();
        capable.retain(|node| self.program.environment().is_none() || node.runs_commands());
        if capable.is_empty() && !with_slots.is_empty() {
            return PlacementConstraint::has_command(ANY_COMMAND).unmet(&with_slots);
        }
        let nodes = capable.as_slice();
        if nodes.is_empty() && self.program.environment().is_some() {
            return UnmetRequirement::Nodes;
        }
        let mut all = self.unmet_by_all(nodes);
        match all.len() {
            0 => {
                let lacks = nodes.iter().map(|node| (self.unmet_by_all(&[node]), node));
                let closest = lacks.min_by_key(|(all, _)| all.len());
                let together = |(all, node): (_, &&NodeRecord)| UnmetRequirement::Together {
                    node: node.display_name(nodes.iter().copied()),
                    all,
                };
                closest.map_or(UnmetRequirement::Nodes, together)
            }
            1 => all.remove(0),
            _ => UnmetRequirement::Several { all },
        }
    }

    /// The requirements that none of `nodes` meets.
    fn unmet_by_all(&self, nodes: &[&NodeRecord]) -> Vec<UnmetRequirement> {
        let unmet = self
            .options
            .placement
            .require
            .iter()
            .filter(|it| !nodes.iter().any(|node| it.matches_node(node)));
        unmet
            .map(|condition| condition.unmet(nodes))
            .chain(self.unmet_resources(nodes))
            .collect()
    }

    fn unmet_resources(&self, nodes: &[&NodeRecord]) -> Option<UnmetRequirement> {
        if nodes.is_empty() || nodes.iter().any(|node| self.resources_on(node).is_some()) {
            return None;
        }
        let least = self.options.alternatives.last().unwrap_or(&self.resources);
        let most = nodes
            .iter()
            .map(|node| (node.memory_bytes, node.slots))
            .max()
            .unwrap_or_default();
        Some(UnmetRequirement::Resources {
            memory_bytes: least.memory_bytes_max.unwrap_or(0),
            slots: least.for_node_with(most.1).slots,
            most_memory_bytes: most.0,
            most_slots: most.1,
        })
    }
}

impl PlacementConstraint {
    /// Describes this constraint as an unmet requirement.
    fn unmet(&self, nodes: &[&NodeRecord]) -> UnmetRequirement {
        let names = || {
            nodes
                .iter()
                .map(|node| node.display_name(nodes.iter().copied()))
                .collect()
        };
        match (self.required_command(), &self.attribute) {
            (Some(ANY_COMMAND), _) => UnmetRequirement::NativeCommands { nodes: names() },
            (_, NodeAttribute::Environment(targets)) => unmet_environment(targets, nodes, names()),
            (Some(command), _) => UnmetRequirement::Command {
                command: command.to_owned(),
                nodes: names(),
            },
            _ if *self == Self::can_run_in_place() => {
                UnmetRequirement::NativeCommands { nodes: names() }
            }
            _ if *self == Self::can_trace() => UnmetRequirement::Tracing { nodes: names() },
            _ if *self == Self::allows_network() => UnmetRequirement::Network { nodes: names() },
            (_, NodeAttribute::Label(label)) if label.starts_with(DIRECTORY_LABEL_PREFIX) => {
                UnmetRequirement::Folder {
                    folder: label[DIRECTORY_LABEL_PREFIX.len()..].to_owned(),
                    nodes: names(),
                }
            }
            (_, NodeAttribute::Label(label)) if label.starts_with(SECRET_LABEL_PREFIX) => {
                UnmetRequirement::Secret {
                    secret: label[SECRET_LABEL_PREFIX.len()..].to_owned(),
                    nodes: names(),
                }
            }
            _ => UnmetRequirement::Condition {
                condition: self.to_string(),
                attribute: self.attribute.to_string(),
                found: self.observed_values(nodes),
            },
        }
    }

    /// Counts the values that `nodes` have for the tested attribute. Empty for constraints on node
    /// identity.
    fn observed_values(&self, nodes: &[&NodeRecord]) -> Vec<NodeCountForAttributeValue> {
        let mut values: BTreeMap<Option<String>, usize> = BTreeMap::new();
        if self.attribute != NodeAttribute::Node {
            nodes.iter().for_each(|node| {
                let actual = self.attribute.values_on(node).pop();
                *values
                    .entry(actual.map(|value| self.attribute.format_value(&value)))
                    .or_default() += 1;
            });
        }
        // For an `exists` constraint, omit the count of nodes that lack the attribute, which would
        // only restate that the constraint is unmet.
        values.retain(|value, _| value.is_some() || self.predicate != AttributePredicate::Exists);
        values
            .into_iter()
            .map(|(value, nodes)| NodeCountForAttributeValue { value, nodes })
            .collect()
    }
}

/// Explains why none of `nodes`, which have these `names`, matches one of an environment's targets.
fn unmet_environment(
    targets: &[EnvironmentTarget],
    nodes: &[&NodeRecord],
    names: Vec<String>,
) -> UnmetRequirement {
    // Clients stop waiting for a job whose program no node has, since that is usually a typo.
    let missing_everywhere = nodes
        .iter()
        .map(|node| missing_programs(targets, node))
        .reduce(|common, missing| &common & &missing)
        .and_then(|common| common.first().copied());
    if let Some(command) = missing_everywhere {
        return UnmetRequirement::Command {
            command: command.as_str().to_owned(),
            nodes: names,
        };
    }
    let describe = |(name, node): (&String, &&NodeRecord)| {
        format!("{name} {}", describe_missing_variant(targets, node, None))
    };
    UnmetRequirement::Environment {
        mismatches: names.iter().zip(nodes).map(describe).collect(),
    }
}

impl fmt::Display for UnmetRequirement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Nodes => f.write_str("no node is alive"),
            Self::Slots => f.write_str("every node has --slots 0, and runs no tasks"),
            Self::OptIn { volunteers } => write!(
                f,
                "only volunteers could run it ({}), and the job does not allow them (`volunteers = true`, or --volunteers)",
                format_node_names(volunteers)
            ),
            Self::Command { command, nodes } => {
                write!(
                    f,
                    "{} `{command}` (install it there, and run `swarm doctor` to check that commands can run)",
                    format_nodes_lack(nodes)
                )
            }
            Self::NativeCommands { nodes } => write!(
                f,
                "{} support for native commands (`swarm nodes` says why)",
                format_nodes_lack(nodes)
            ),
            Self::Environment { mismatches } => write!(
                f,
                "no node can provide its environment: {}",
                join_clauses(mismatches)
            ),
            Self::Tracing { nodes } => write!(
                f,
                "{} support for tracing commands (run `swarm doctor` there, or add --no-trace)",
                format_nodes_lack(nodes)
            ),
            Self::Network { nodes } => {
                write!(
                    f,
                    "{} network access for commands (add --allow-network to `swarm start`)",
                    format_nodes_lack(nodes)
                )
            }
            Self::Folder { folder, nodes } => {
                write!(
                    f,
                    "{} the folder `{folder}` (swarm start --allow-folder {folder})",
                    format_nodes_lack(nodes)
                )
            }
            Self::Secret { secret, nodes } => {
                write!(
                    f,
                    "{} the secret `{secret}` (swarm start --secret {secret})",
                    format_nodes_lack(nodes)
                )
            }
            Self::Condition {
                condition,
                attribute,
                found,
            } => {
                write!(f, "no node satisfies `{condition}`")?;
                let found: Vec<String> = found
                    .iter()
                    .take(LISTED_VALUES_MAX)
                    .map(|it| it.text(attribute))
                    .collect();
                if found.is_empty() {
                    Ok(())
                } else {
                    write!(f, " ({})", found.join("; "))
                }
            }
            Self::Resources {
                memory_bytes,
                slots,
                most_memory_bytes,
                most_slots,
            } => {
                let wanted = format_size_approx(*memory_bytes);
                let slots = pluralize(*slots as usize, "slot");
                let most = format_size_approx(*most_memory_bytes);
                write!(
                    f,
                    "it needs {wanted} and {slots}, and the largest node offers {most} and {most_slots}"
                )
            }
            Self::Several { all } => f.write_str(
                &all.iter()
                    .map(ToString::to_string)
                    .collect::<Vec<_>>()
                    .join("; and "),
            ),
            Self::Together { node, all } => {
                let lacks = all.iter().map(|unmet| match unmet {
                    Self::Condition { condition, .. } => {
                        format!("{node} does not satisfy `{condition}`")
                    }
                    unmet => unmet.to_string(),
                });
                write!(
                    f,
                    "no node meets all requirements; closest match: {}",
                    lacks.collect::<Vec<_>>().join("; and ")
                )
            }
        }
    }
}

impl NodeCountForAttributeValue {
    fn text(&self, attribute: &str) -> String {
        let (key, is_label) = attribute
            .strip_prefix("label.")
            .map_or((attribute, false), |key| (key, true));
        let nodes = pluralize(self.nodes, "node");
        match &self.value {
            Some(value) => format!("{nodes}: {key} = {value}"),
            None if is_label => format!("{nodes}: no label"),
            None => format!("{nodes}: not reported"),
        }
    }
}

/// Formats the start of a sentence, such as `anna, ben lack`.
fn format_nodes_lack(nodes: &[String]) -> String {
    let lack = if nodes.len() == 1 { "lacks" } else { "lack" };
    format!("{} {lack}", format_node_names(nodes))
}

/// Formats an abbreviated list, such as `anna, ben, carl, dora and 2 others`.
pub(super) fn format_node_names(nodes: &[String]) -> String {
    let named = nodes
        .iter()
        .take(LISTED_VALUES_MAX)
        .map(String::as_str)
        .collect::<Vec<_>>()
        .join(", ");
    let others = nodes.len().saturating_sub(LISTED_VALUES_MAX);
    let others = if others > 0 {
        format!(" and {others} others")
    } else {
        String::new()
    };
    format!("{named}{others}")
}

/// Formats a count with its noun, such as `1 node` or `2 nodes`.
pub(super) fn pluralize(number: usize, what: &str) -> String {
    format!("{number} {what}{}", if number == 1 { "" } else { "s" })
}
