//! Explains which nodes cannot run a job although others can, and why.
//!
//! Invariants:
//! - A reason is a predicate that completes a sentence beginning with the node's name.
//! - A node that the user ruled out on purpose is listed, but never causes a note.
//!
//! See also: `unmet` explains why no node at all can run a stage.

use std::collections::{BTreeMap, BTreeSet};

use super::constraints::format_size_approx;
use super::unmet::{LISTED_VALUES_MAX, format_node_names, pluralize};
use crate::{
    ANY_COMMAND, AttributePredicate, COMMAND_LABEL_PREFIX, DIRECTORY_LABEL_PREFIX,
    EnvironmentFindings, EnvironmentTarget, ExecutableName, JobSpec, NodeAttribute, NodeId,
    NodeRecord, PlacementConstraint, Program, RESOURCE_LABEL_PREFIX, SECRET_LABEL_PREFIX,
    StageRejection, StageSpec,
};

/// The nodes that are left out of a job.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeExclusions {
    /// One entry for each node and reason, ordered by name.
    pub nodes: Vec<NodeExclusion>,
    /// A sentence such as ``running on anna only: ben lacks `convert` ``. `None` if nodes are left
    /// out only on purpose, or only of stages that no node can run.
    pub note: Option<String>,
}

/// Why a node does not run some stages of a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeExclusion {
    pub node: NodeId,
    /// The node's [display name](NodeRecord::display_name).
    pub name: String,
    /// A predicate such as `is a volunteer`.
    pub reason: String,
    /// The names of the stages; empty if the reason applies to all of them.
    pub stages: Vec<String>,
    /// Whether the user's own placement constraints rule the node out.
    pub is_requested: bool,
}

/// Why a node does not run one stage.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ExclusionReason {
    text: String,
    is_requested: bool,
}

/// A job together with the nodes that might run it.
struct PlacementSurvey<'a> {
    spec: &'a JobSpec,
    /// The nodes that accept tasks with their display names, ordered by name.
    nodes: Vec<(String, &'a NodeRecord)>,
    volunteers: &'a [NodeId],
}

impl NodeExclusions {
    /// Determines which of the `live` nodes are left out of a job. `findings` are those of
    /// [`JobStatus`](crate::JobStatus). Nodes that have no slots or are draining are ignored.
    pub fn of_job(
        spec: &JobSpec,
        findings: &BTreeMap<u16, EnvironmentFindings>,
        live: &[&NodeRecord],
        volunteers: &[NodeId],
    ) -> Self {
        let survey = PlacementSurvey::new(spec, live, volunteers);
        let mut stages_by_exclusion: BTreeMap<_, Vec<String>> = BTreeMap::new();
        let mut stages_by_summary: BTreeMap<_, Vec<String>> = BTreeMap::new();
        let mut stage_count = 0;
        let stages = (0..).zip(&spec.stages);
        for (index, stage) in stages.filter(|(_, stage)| stage.program != Program::Expand) {
            stage_count += 1;
            let reasons = survey.reasons_for(stage, findings.get(&index));
            if let Some(summary) = survey.summarize(&reasons) {
                let stages = stages_by_summary.entry(summary).or_default();
                stages.push(format!("`{}`", stage.name));
            }
            for (position, reason) in reasons.into_iter().enumerate() {
                let Some(reason) = reason else { continue };
                let stages = stages_by_exclusion.entry((position, reason)).or_default();
                stages.push(stage.name.clone());
            }
        }
        let nodes = stages_by_exclusion.into_iter().map(|(key, mut stages)| {
            let (position, ExclusionReason { text, is_requested }) = key;
            let (name, record) = &survey.nodes[position];
            if stages.len() == stage_count {
                stages.clear();
            }
            NodeExclusion {
                node: record.node,
                name: name.clone(),
                reason: text,
                stages,
                is_requested,
            }
        });
        let sentences = stages_by_summary.iter().map(|(summary, stages)| {
            if stages.len() == stage_count {
                format!("running {summary}")
            } else {
                format!("running {} {summary}", format_node_names(stages))
            }
        });
        let sentences: Vec<_> = sentences.collect();
        Self {
            nodes: nodes.collect(),
            note: (!sentences.is_empty()).then(|| join_clauses(&sentences)),
        }
    }
}

impl<'a> PlacementSurvey<'a> {
    fn new(spec: &'a JobSpec, live: &[&'a NodeRecord], volunteers: &'a [NodeId]) -> Self {
        let mut namesakes: BTreeMap<&str, Vec<&NodeRecord>> = BTreeMap::new();
        for node in live {
            namesakes.entry(node.name.as_str()).or_default().push(node);
        }
        let mut nodes = Vec::new();
        for group in namesakes.values() {
            let workers = group.iter().filter(|node| node.slots > 0 && !node.draining);
            nodes.extend(workers.map(|node| (node.display_name(group.iter().copied()), *node)));
        }
        nodes.sort_by(|(one, _), (other, _)| one.cmp(other));
        Self {
            spec,
            nodes,
            volunteers,
        }
    }

    fn records(&self) -> impl Iterator<Item = &'a NodeRecord> {
        self.nodes.iter().map(|(_, record)| *record)
    }

    /// For each node, why it does not run the stage.
    fn reasons_for(
        &self,
        stage: &StageSpec,
        findings: Option<&EnvironmentFindings>,
    ) -> Vec<Option<ExclusionReason>> {
        let reference = stage.reference_target();
        let is_reference = |node: &NodeRecord| {
            reference.is_some_and(|target| target.matches(node))
                && !self.volunteers.contains(&node.node)
        };
        let reference_node = self.records().find(|node| is_reference(node));
        let reference_arch = reference_node.map(|node| node.arch.as_str());
        let reason_of = |node| {
            requested_exclusion(stage, node).or_else(|| {
                let obstacle = self.obstacle(stage, node, reference_arch);
                let text = obstacle.or_else(|| standing_rejection(findings?, node))?;
                Some(ExclusionReason::unrequested(text))
            })
        };
        let mut reasons: Vec<_> = self.records().map(reason_of).collect();

        let Some(failure) = findings.and_then(|it| it.confirmed_failure.as_ref()) else {
            return reasons;
        };
        let is_usable_reference =
            |(node, reason): (_, &Option<_>)| reason.is_none() && is_reference(node);
        if !self.records().zip(&reasons).any(is_usable_reference) {
            return reasons;
        }
        let failed_node = self.nodes.iter().find(|(_, it)| it.node == failure.node);
        for (node, reason) in self.records().zip(&mut reasons) {
            if reason.is_some() || is_reference(node) {
                continue;
            }
            let text = match failed_node {
                Some((_, failed)) if failed.node == node.node => {
                    format!("failed in the shipped environment: {}", failure.reason)
                }
                Some((name, _)) => format!("needs the shipped environment, which failed on {name}"),
                None => format!(
                    "needs the shipped environment, which failed: {}",
                    failure.reason
                ),
            };
            *reason = Some(ExclusionReason::unrequested(text));
        }
        reasons
    }

    /// What the node's record and role say against running the stage.
    fn obstacle(
        &self,
        stage: &StageSpec,
        node: &NodeRecord,
        reference_arch: Option<&str>,
    ) -> Option<String> {
        if self.volunteers.contains(&node.node) && !self.spec.allows_volunteers(stage) {
            return Some("is a volunteer".into());
        }
        if node.protocol_version < self.spec.version {
            return Some(format!(
                "is too old (protocol version {}, but the job needs {})",
                node.protocol_version, self.spec.version
            ));
        }
        if stage.fits(node) {
            return None;
        }
        if stage.runs_command() && !node.runs_commands() {
            return Some("does not run native commands".into());
        }
        let constraints = stage.options.placement.require.iter();
        let unmet = constraints.filter(|constraint| !constraint.matches_node(node));
        let mut obstacles: Vec<_> = unmet
            .filter_map(|constraint| describe_lack(constraint, node, reference_arch))
            .chain(describe_lack_of_resources(stage, node))
            .collect();
        obstacles.truncate(LISTED_VALUES_MAX);
        Some(obstacles.join(" and "))
    }

    /// Formats the end of a note, such as `on anna only: ben is a volunteer`.
    fn summarize(&self, reasons: &[Option<ExclusionReason>]) -> Option<String> {
        let mut usable = Vec::new();
        let mut clauses = Vec::new();
        for ((name, _), reason) in self.nodes.iter().zip(reasons) {
            match reason {
                None => usable.push(name.clone()),
                Some(reason) if reason.is_requested => {}
                Some(reason) => clauses.push(format!("{name} {}", reason.text)),
            }
        }
        (!usable.is_empty() && !clauses.is_empty()).then(|| {
            let usable = format_node_names(&usable);
            format!("on {usable} only: {}", join_clauses(&clauses))
        })
    }
}

impl ExclusionReason {
    const fn unrequested(text: String) -> Self {
        Self {
            text,
            is_requested: false,
        }
    }
}

impl NodeRecord {
    /// Whether the node offers any native command.
    pub fn runs_commands(&self) -> bool {
        let mut labels = self.labels.keys();
        labels.any(|label| label.starts_with(COMMAND_LABEL_PREFIX))
    }
}

impl PlacementConstraint {
    /// Whether the constraint is of a kind that follows from what a stage runs, as opposed to one
    /// with which a user chooses nodes.
    fn is_implied(&self) -> bool {
        let is_reserved = |label: &str| {
            [
                COMMAND_LABEL_PREFIX,
                DIRECTORY_LABEL_PREFIX,
                SECRET_LABEL_PREFIX,
            ]
            .iter()
            .any(|prefix| label.starts_with(prefix))
        };
        match &self.attribute {
            NodeAttribute::Environment(_) => true,
            NodeAttribute::Label(label) if label.starts_with(RESOURCE_LABEL_PREFIX) => true,
            NodeAttribute::Label(label) if is_reserved(label) => {
                self.predicate == AttributePredicate::Exists
            }
            _ => [
                Self::allows_network(),
                Self::can_trace(),
                Self::can_run_in_place(),
            ]
            .contains(self),
        }
    }
}

/// The first of the user's own constraints that rules the node out.
fn requested_exclusion(stage: &StageSpec, node: &NodeRecord) -> Option<ExclusionReason> {
    let mut constraints = stage.options.placement.require.iter();
    let unmet = constraints.find(|it| !it.is_implied() && !it.matches_node(node))?;
    let text = match unmet.attribute {
        NodeAttribute::Node => "was not selected".to_owned(),
        _ => format!("does not satisfy `{unmet}`"),
    };
    Some(ExclusionReason {
        text,
        is_requested: true,
    })
}

fn standing_rejection(findings: &EnvironmentFindings, node: &NodeRecord) -> Option<String> {
    match findings.rejections.get(&node.node)? {
        StageRejection::Standing(reason) => Some(format!("rejected it: {reason}")),
        StageRejection::Overcome => None,
    }
}

/// Describes an unmet constraint, if it is [implied](PlacementConstraint::is_implied).
fn describe_lack(
    constraint: &PlacementConstraint,
    node: &NodeRecord,
    reference_arch: Option<&str>,
) -> Option<String> {
    let label = match &constraint.attribute {
        NodeAttribute::Environment(targets) => {
            return Some(describe_missing_variant(targets, node, reference_arch));
        }
        NodeAttribute::Label(label) => label,
        _ => return None,
    };
    Some(if let Some(command) = constraint.required_command() {
        match command {
            ANY_COMMAND => "does not run arbitrary programs".into(),
            _ => format!("lacks `{command}`"),
        }
    } else if let Some(directory) = label.strip_prefix(DIRECTORY_LABEL_PREFIX) {
        format!("does not share the folder `{directory}`")
    } else if let Some(secret) = label.strip_prefix(SECRET_LABEL_PREFIX) {
        format!("lacks the secret `{secret}`")
    } else if let Some(resource) = label.strip_prefix(RESOURCE_LABEL_PREFIX) {
        match node.labels.get(label) {
            Some(count) => format!("has only {count} `{resource}`"),
            None => format!("has no `{resource}`"),
        }
    } else if *constraint == PlacementConstraint::can_trace() {
        "cannot trace commands".into()
    } else if *constraint == PlacementConstraint::can_run_in_place() {
        "runs no commands".into()
    } else {
        "does not allow network access".into()
    })
}

fn describe_lack_of_resources(stage: &StageSpec, node: &NodeRecord) -> Option<String> {
    if stage.resources_on(node).is_some() {
        return None;
    }
    let has_slots = stage.resource_choices().any(|it| it.slots <= node.slots);
    Some(if has_slots {
        let memory = format_size_approx(node.memory_bytes);
        format!("has too little memory ({memory})")
    } else {
        format!("has only {}", pluralize(node.slots as usize, "slot"))
    })
}

/// Explains why a node matches none of an environment's `targets`. `reference_arch` is the
/// submitter's architecture, if that is known.
pub(super) fn describe_missing_variant(
    targets: &[EnvironmentTarget],
    node: &NodeRecord,
    reference_arch: Option<&str>,
) -> String {
    let arch = &node.arch;
    let has_arch_variant = targets
        .iter()
        .any(|it| matches!(it, EnvironmentTarget::Arch(_)));
    let is_inferred = targets
        .iter()
        .any(|it| matches!(it, EnvironmentTarget::System(_)));
    let is_foreign = has_arch_variant || reference_arch.is_some_and(|it| it != arch);
    let missing = missing_programs(targets, node).into_iter();
    let missing: Vec<_> = missing.map(|name| format!("`{}`", name.as_str())).collect();
    let lacked = format_node_names(&missing);
    match (missing.is_empty(), is_foreign) {
        (false, true) => format!("is {arch} and lacks {lacked}"),
        (false, false) => format!("lacks {lacked}"),
        (true, true) if is_inferred => format!("is {arch} and cannot run the shipped programs"),
        (true, true) => format!("is {arch}, for which the image has no variant"),
        (true, false) => "has other software than the submitter, and none was shipped".into(),
    }
}

/// The programs that a node would have to install to match one of `targets`.
pub(super) fn missing_programs<'a>(
    targets: &'a [EnvironmentTarget],
    node: &NodeRecord,
) -> BTreeSet<&'a ExecutableName> {
    let is_missing = |name: &&ExecutableName| {
        !PlacementConstraint::has_command(name.as_str()).matches_node(node)
    };
    let missing = targets.iter().filter_map(|target| match target {
        EnvironmentTarget::Installed(programs) => {
            Some(programs.iter().filter(is_missing).collect())
        }
        EnvironmentTarget::System(_) | EnvironmentTarget::Arch(_) => None,
    });
    missing.min_by_key(BTreeSet::len).unwrap_or_default()
}

/// Joins the first few clauses with semicolons, and counts the others.
pub(super) fn join_clauses(clauses: &[String]) -> String {
    let (listed, others) = clauses.split_at(clauses.len().min(LISTED_VALUES_MAX));
    match others.len() {
        0 => listed.join("; "),
        count => format!("{}; and {count} more", listed.join("; ")),
    }
}
