//! Previews a job before it is submitted: its tasks, and the nodes on which they would run.

use std::collections::BTreeMap;

use swarm_api::display::sanitize;
use swarm_api::view::{
    ExcludedNodesReport, JobDryRunResponse, NodeListEntry, NodeState, NodeTaskCountEstimate,
    PlannedStage,
};
use swarm_protocol::{
    JobSpec, NodeExclusions, NodeId, NodeName, NodeRecord, PlacementConstraintNode, StageSpec,
};

use crate::JobReadyToSign;

/// Builds the dry-run response, placing tasks on the live nodes among `nodes`.
pub fn preview(plan: &JobReadyToSign, nodes: Option<&[NodeListEntry]>) -> JobDryRunResponse {
    JobDryRunResponse {
        reuse: Vec::new(),
        name: plan.spec.name.clone(),
        tasks: plan.spec.tasks(),
        stages: plan
            .spec
            .stages
            .iter()
            .map(|stage| preview_stage(plan, stage, nodes))
            .collect(),
        blobs: plan.blobs.len(),
        blobs_bytes: plan.blobs.iter().map(|blob| blob.len).sum(),
        files: plan.files.sent.clone(),
        exclusions: nodes
            .and_then(|nodes| preview_exclusions(&plan.spec, nodes))
            .unwrap_or_default(),
    }
}

/// Determines which of the live `nodes` would be left out. `None` if the job names an unknown node,
/// which is reported as the reason why its stage cannot run.
fn preview_exclusions(spec: &JobSpec, nodes: &[NodeListEntry]) -> Option<ExcludedNodesReport> {
    let known = to_constraint_nodes(nodes);
    let mut spec = spec.clone();
    for stage in &mut spec.stages {
        stage.options.placement.resolve_nodes(&known).ok()?;
    }
    let live = nodes.iter().filter(|node| node.state == NodeState::Alive);
    let records: Vec<_> = live.map(to_node_record).collect();
    let records: Vec<_> = records.iter().collect();
    let volunteers = known.iter().filter(|node| node.is_volunteer);
    let volunteers: Vec<_> = volunteers.map(|node| node.id).collect();
    Some(NodeExclusions::of_job(&spec, &BTreeMap::new(), &records, &volunteers).into())
}

fn to_constraint_nodes(nodes: &[NodeListEntry]) -> Vec<PlacementConstraintNode> {
    let convert = |node: &NodeListEntry| {
        Some(PlacementConstraintNode {
            id: NodeId::from_hex(&node.id).ok()?,
            name: node.name.clone(),
            is_volunteer: node.is_volunteer(),
        })
    };
    nodes.iter().filter_map(convert).collect()
}

fn preview_stage(
    plan: &JobReadyToSign,
    stage: &StageSpec,
    nodes: Option<&[NodeListEntry]>,
) -> PlannedStage {
    let wasm = stage.program.as_module().map(|module| module.wasm);
    let module = plan.blobs.iter().find(|blob| Some(blob.hash) == wasm);
    let (placement, unschedulable_reason) =
        match nodes.map(|nodes| place_stage(&plan.spec, stage, nodes)) {
            Some(Ok(placement)) => (placement, None),
            Some(Err(reason)) => (Vec::new(), Some(sanitize(&reason))),
            None => (Vec::new(), None),
        };
    PlannedStage {
        name: stage.name.clone(),
        tasks: stage.count,
        needs: stage
            .needs
            .iter()
            .map(|need| format_dependency(&plan.spec, stage, *need))
            .collect(),
        module: wasm.map(|hash| hash.to_hex()),
        command: stage
            .program
            .as_process()
            .map(|process| process.command.as_str().to_owned()),
        module_bytes: module.map(|blob| blob.len),
        placement,
        unschedulable_reason,
    }
}

/// Estimates where a stage's tasks would run among `nodes`, or explains why no node is eligible.
fn place_stage(
    spec: &JobSpec,
    stage: &StageSpec,
    nodes: &[NodeListEntry],
) -> Result<Vec<NodeTaskCountEstimate>, String> {
    let mut resolved = stage.clone();
    resolved
        .options
        .placement
        .resolve_nodes(&to_constraint_nodes(nodes))
        .map_err(|error| error.to_string())?;
    let stage = &resolved;
    let nodes: Vec<_> = nodes
        .iter()
        .filter(|node| matches!(node.state, NodeState::Alive | NodeState::Suspect))
        .collect();
    let records: Vec<NodeRecord> = nodes.iter().copied().map(to_node_record).collect();
    let mut eligible = Vec::new();
    let mut excluded = Vec::new();
    for (node, record) in nodes.iter().zip(&records) {
        match spec.allows_volunteers(stage) || !node.is_volunteer() {
            true => eligible.push(record),
            false => excluded.push(record),
        }
    }
    let fitting: Vec<_> = eligible
        .iter()
        .copied()
        .filter(|node| stage.fits(node))
        .collect();
    if fitting.is_empty() {
        return Err(stage
            .unmet_requirement_excluding(&eligible, &excluded)
            .to_string());
    }
    Ok(distribute_tasks(stage, &fitting))
}

/// Formats a stage dependency, such as `tile of the same x finished`.
fn format_dependency(spec: &JobSpec, stage: &StageSpec, need: u16) -> String {
    let name = spec
        .stages
        .get(usize::from(need))
        .map_or("", |stage| &stage.name);
    let same = stage
        .options
        .needs_per_task
        .iter()
        .find(|same| same.stage == need);
    let same = same
        .map(|same| format!(" of the same {}", same.names.join(", ")))
        .unwrap_or_default();
    let finished = if stage.options.needs_finished.contains(&need) {
        " finished"
    } else {
        ""
    };
    format!("{name}{same}{finished}")
}

/// Rebuilds a node record with the fields that placement constraints use.
fn to_node_record(node: &NodeListEntry) -> NodeRecord {
    let pair = |label: &String| {
        label
            .split_once('=')
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
    };
    let id = NodeId::from_hex(&node.id).unwrap_or(NodeId::from_bytes([0; 32]));
    NodeRecord {
        node: id,
        incarnation: 0,
        sequence: 0,
        name: node.name.parse().unwrap_or_else(|_| NodeName::from_id(id)),
        addresses: Vec::new(),
        slots: node.slots,
        slots_free: node.slots_free,
        memory_bytes: node.memory_bytes,
        labels: node.labels.iter().filter_map(pair).collect(),
        arch: node.arch.clone(),
        version: node.version.clone(),
        protocol_version: swarm_protocol::PROTOCOL_VERSION,
        draining: false,
        is_partially_connected: false,
        full: None,
        disk: None,
        pause: None,
        speed: None,
    }
}

/// Distributes a stage's tasks in proportion to each node's usable slots, largest share first.
fn distribute_tasks(stage: &StageSpec, nodes: &[&NodeRecord]) -> Vec<NodeTaskCountEstimate> {
    let concurrency = |node: &NodeRecord| {
        let slots = stage
            .resources_on(node)
            .map_or(1, |resources| resources.slots);
        u64::from((node.slots / slots).max(1))
    };
    let preferred: Vec<&&NodeRecord> = nodes
        .iter()
        .filter(|node| stage.options.placement.prefers(node))
        .collect();
    // Preferred nodes take all tasks, unless they have too few slots to run all at once.
    let preferred_capacity: u64 = preferred.iter().map(|node| concurrency(node)).sum();
    let chosen: Vec<&NodeRecord> = match u64::from(stage.count) <= preferred_capacity {
        true => preferred.into_iter().copied().collect(),
        false => nodes.to_vec(),
    };
    let total_capacity: u64 = chosen.iter().map(|node| concurrency(node)).sum();
    let mut remaining = u64::from(stage.count);
    let mut weight = total_capacity;
    let mut placements = Vec::new();
    for node in chosen {
        let slots = concurrency(node);
        let share = (remaining * slots).div_ceil(weight.max(1)).min(remaining);
        (remaining, weight) = (remaining - share, weight - slots);
        if share > 0 {
            let tasks = u32::try_from(share).unwrap_or(u32::MAX);
            placements.push(NodeTaskCountEstimate {
                node: node.node.to_hex(),
                name: node.display_name(nodes.iter().copied()),
                tasks,
            });
        }
    }
    placements.sort_by_key(|placement| std::cmp::Reverse(placement.tasks));
    placements
}

#[cfg(test)]
mod tests {
    use swarm_protocol::{AttributePredicate, Hash, NodeAttribute, PlacementConstraint};

    use super::*;

    fn node(name: &str, slots: u32, labels: &[&str]) -> NodeListEntry {
        NodeListEntry {
            id: hex::encode([name.len() as u8; 32]),
            name: name.into(),
            state: NodeState::Alive,
            slots,
            slots_free: slots,
            version: "0.1.0".into(),
            memory_bytes: 8 << 30,
            arch: "x86_64".into(),
            labels: labels.iter().map(|&label| label.to_owned()).collect(),
            ..NodeListEntry::default()
        }
    }

    fn stage(count: u32) -> StageSpec {
        StageSpec {
            count,
            ..StageSpec::plain("a", Hash::of(b""))
        }
    }

    fn planned(stage: &StageSpec, nodes: &[NodeListEntry]) -> Vec<(String, u32)> {
        let records: Vec<NodeRecord> = nodes.iter().map(to_node_record).collect();
        let fitting: Vec<&NodeRecord> = records.iter().filter(|node| stage.fits(node)).collect();
        distribute_tasks(stage, &fitting)
            .into_iter()
            .map(|placement| (placement.name, placement.tasks))
            .collect()
    }

    #[test]
    fn tasks_are_spread_in_proportion_to_slots() {
        let nodes = [node("anna", 4, &[]), node("ben", 2, &[])];
        assert_eq!(
            planned(&stage(9), &nodes),
            [("anna".to_owned(), 6), ("ben".to_owned(), 3)]
        );
        assert_eq!(planned(&stage(1), &nodes), [("anna".to_owned(), 1)]);
    }

    #[test]
    fn preferred_nodes_get_all_tasks_that_fit() {
        let mut few = stage(4);
        let label = PlacementConstraint {
            attribute: NodeAttribute::Label("disk".into()),
            predicate: AttributePredicate::Exists,
        };
        few.options.placement.prefer = vec![label];
        let nodes = [node("anna", 4, &[]), node("ben", 4, &["disk=nvme"])];
        assert_eq!(planned(&few, &nodes), [("ben".to_owned(), 4)]);
        few.count = 8;
        assert_eq!(planned(&few, &nodes).len(), 2);
    }

    #[test]
    fn unplaceable_stage_reports_unmet_constraint() {
        let mut constrained = stage(4);
        let zone = PlacementConstraint {
            attribute: NodeAttribute::Label("zone".into()),
            predicate: AttributePredicate::In(vec!["a".into(), "b".into()]),
        };
        constrained.options.placement.require = vec![zone];
        let nodes: Vec<NodeRecord> = [
            node("anna", 4, &["zone=c"]),
            node("ben", 4, &["zone=c"]),
            node("carl", 4, &[]),
        ]
        .iter()
        .map(to_node_record)
        .collect();
        let nodes: Vec<&NodeRecord> = nodes.iter().collect();
        let reason = constrained.unmet_requirement(&nodes).to_string();
        assert_eq!(
            reason,
            "no node satisfies `label.zone in (a, b)` (1 node: no label; 2 nodes: zone = c)"
        );
        let mut film = stage(1);
        film.options.placement.require = vec![PlacementConstraint::has_command("ffmpeg")];
        let reason = film.unmet_requirement(&nodes).to_string();
        assert_eq!(
            reason,
            "anna, ben, carl lack `ffmpeg` (install it there, and run `swarm doctor` to check that commands can run)"
        );
        film.options.placement.require = vec![PlacementConstraint::allows_network()];
        let reason = film.unmet_requirement(&nodes[..1]).to_string();
        assert_eq!(
            reason,
            "anna lacks network access for commands (add --allow-network to `swarm start`)"
        );
        film.options.placement.require = [("zone", "c"), ("disk", "nvme")]
            .map(|(key, value)| PlacementConstraint {
                attribute: NodeAttribute::Label(key.into()),
                predicate: AttributePredicate::In(vec![value.into()]),
            })
            .into();
        let apart = [node("anna", 4, &["zone=c"]), node("ben", 4, &["disk=nvme"])]
            .map(|node| to_node_record(&node));
        let reason = film
            .unmet_requirement(&apart.iter().collect::<Vec<_>>())
            .to_string();
        assert_eq!(
            reason,
            "no node meets all requirements; closest match: anna does not satisfy `label.disk in (nvme)`"
        );
        let mut large = stage(1);
        large.resources.memory_bytes_max = Some(16 << 30);
        assert_eq!(
            large.unmet_requirement(&nodes).to_string(),
            "it needs 16.0GiB and 1 slot, and the largest node offers 8.0GiB and 4"
        );
    }
}
