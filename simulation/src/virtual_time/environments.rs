//! Inferred environments that lack a program which some tasks need.
//!
//! A few machines have the submitter's software, and all tasks work there. Everything is derived
//! from node and task numbers, which leaves a seed's random choices unchanged.

use std::collections::BTreeMap;

use swarm_protocol::{
    AttemptStatus, Environment, EnvironmentTarget, EnvironmentVariant, JobSpec, Program,
    SYSTEM_LABEL, StageSpec,
};

/// The CPU architecture of all simulated machines.
pub(crate) const MACHINE_ARCH: &str = "virtual";
const SUBMITTER_FINGERPRINT: &str = "submitter";
/// One in this many machines has the submitter's software.
const REFERENCE_NODE_ONE_IN: usize = 3;
/// One in this many tasks needs the program that was not shipped.
const AFFECTED_TASK_ONE_IN: u32 = 4;

/// The labels of a machine in a run with environments.
pub(crate) fn system_labels(node: usize) -> BTreeMap<String, String> {
    let label = (SYSTEM_LABEL.to_owned(), SUBMITTER_FINGERPRINT.to_owned());
    is_reference_node(node)
        .then_some(label)
        .into_iter()
        .collect()
}

/// Gives every command of a job an inferred environment.
pub(crate) fn add_environments(spec: &mut JobSpec) {
    let targets = [
        EnvironmentTarget::System(SUBMITTER_FINGERPRINT.into()),
        EnvironmentTarget::Arch(MACHINE_ARCH.into()),
    ];
    let mut environment = Environment::default();
    let manifest = spec.blobs;
    let variants = targets.map(|target| EnvironmentVariant { target, manifest });
    environment.variants.extend(variants);
    for stage in &mut spec.stages {
        if let Program::Process(process) = &mut stage.program {
            process.environment = environment.clone();
            stage
                .options
                .placement
                .require
                .extend(environment.constraint());
        }
    }
}

/// The status with which a task fails on this node for lack of a program, if it does.
pub(crate) fn missing_program(stage: &StageSpec, node: usize, task: u32) -> Option<AttemptStatus> {
    let is_affected = stage.reference_target().is_some()
        && !is_reference_node(node)
        && task.is_multiple_of(AFFECTED_TASK_ONE_IN);
    is_affected.then(|| AttemptStatus::MissingProgram("helper".into()))
}

const fn is_reference_node(node: usize) -> bool {
    node.is_multiple_of(REFERENCE_NODE_ONE_IN)
}
