//! The tasks of a job with their results, and the keys by which two jobs' tasks are compared.

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_api::view::RerunCause;
use swarm_jobfile::{JobParams, render, render_output_path, task_variables};
use swarm_protocol::lattice::{RecordedOutcomes, ShardTaskStates, TaskState};
use swarm_protocol::{
    ActionCacheKey, CheckpointSet, ContextVariables, Hash, InputSource, JobId, JobSpec,
    NodeAttribute, Outcome, PlacementConstraint, Program, RESOURCE_LABEL_PREFIX, StageSpec,
    StaleOutcomeFinder, TaskArray, TaskArrayParameter, TaskDependency, UpstreamOutputSelector,
    codec,
};

use crate::runner::TaskRenderer;

/// A job with the items of its stages, and the results of some of its successful tasks.
pub(in crate::handle) struct JobTasks {
    /// For a job that is not signed yet, a value that no other job has.
    pub(in crate::handle) job: JobId,
    pub(in crate::handle) spec: JobSpec,
    pub(in crate::handle) stages: Vec<StageTasks>,
}

#[derive(Default)]
pub(in crate::handle) struct StageTasks {
    pub(in crate::handle) items: Vec<TaskArrayParameter>,
    pub(in crate::handle) results: ShardTaskStates,
    /// The checkpoints of tasks that have not succeeded, by task index.
    pub(in crate::handle) checkpoints: BTreeMap<u32, CheckpointSet>,
    /// For an earlier stage with a workspace, the outcomes of failed tasks, which may have left files.
    pub(in crate::handle) failures: Vec<RecordedOutcomes>,
    /// For a new stage with a workspace, why the newest earlier job had no result for a task.
    pub(in crate::handle) rerun_reasons: BTreeMap<u32, RerunReason>,
}

/// Why a task runs, with the item, task or file that this concerns.
pub(in crate::handle) type RerunReason = (RerunCause, Option<String>);

/// What distinguishes a task from the others of its stage: its array number, its matrix values, or
/// its item with the hashes of its files.
pub(super) type TaskElement<'a> = (
    Option<i64>,
    Vec<(&'a str, &'a str)>,
    Option<&'a TaskArrayParameter>,
);

/// What must be unchanged, besides a task's element and the results that it needs.
#[derive(Clone, Copy)]
pub(super) enum KeyScope {
    /// Nothing: a retry keeps what has succeeded.
    Identity,
    /// Everything that the task can see, which includes these parts of its context.
    Action(ContextVariables),
}

/// Two tasks with equal elements and equal keys can share a result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct TaskKey {
    action: Option<ActionCacheKey>,
    /// Covers the input files and the results of all needed tasks.
    inputs: Hash,
}

/// Computes the keys of one stage's tasks.
pub(super) struct StageKeys<'a> {
    tasks: &'a JobTasks,
    position: u16,
    scope: KeyScope,
    program: Arc<Program>,
    params: JobParams,
    /// Sorted by the name of the upstream stage.
    per_task_needs: Vec<TaskDependency>,
    /// Covers the inputs that all tasks share. `None` if a result that they need is missing.
    shared_inputs: Option<Hash>,
}

impl JobTasks {
    /// Drops the results that were computed from discarded ones.
    pub(super) fn drop_stale_results(&mut self, finder: &StaleOutcomeFinder) {
        for (position, stage) in (0..).zip(&self.spec.stages) {
            let stale = Vec::from_iter(finder.stale_tasks(position));
            if stage.program == Program::Expand && !stale.is_empty() {
                // An expansion spawns only the items of tasks that have run in its own job.
                self.stages[0].replace_results(Vec::new());
            }
            self.stages[usize::from(position)].drop_results_in(stale);
        }
    }

    pub(super) fn stage(&self, position: u16) -> &StageSpec {
        &self.spec.stages[usize::from(position)]
    }

    pub(super) fn position_of(&self, name: &str) -> Option<u16> {
        (0..)
            .zip(&self.spec.stages)
            .find_map(|(position, stage)| (stage.name == name).then_some(position))
    }

    pub(super) fn item(&self, position: u16, task: u32) -> Option<&TaskArrayParameter> {
        self.stages[usize::from(position)].items.get(task as usize)
    }

    pub(super) fn element(&self, position: u16, task: u32) -> TaskElement<'_> {
        let elements = &self.stage(position).elements;
        let number = match elements {
            TaskArray::Numbers { start } => Some(start.saturating_add(task.into())),
            _ => None,
        };
        (number, elements.values(task), self.item(position, task))
    }

    pub(super) fn state(&self, position: u16, task: u32) -> Option<&TaskState> {
        self.stages[usize::from(position)].results.get(task)
    }

    pub(super) fn outcome(&self, position: u16, task: u32) -> Option<&Outcome> {
        Some(self.state(position, task)?.results()?.outcome())
    }
}

impl<'a> StageKeys<'a> {
    pub(super) fn new(tasks: &'a JobTasks, position: u16, scope: KeyScope) -> Self {
        let stage = tasks.stage(position);
        let mut per_task_needs = TaskDependency::for_stage(&tasks.spec, stage);
        per_task_needs.sort_by_key(|need| &tasks.stage(need.stage).name);
        let mut keys = Self {
            tasks,
            position,
            scope,
            program: Arc::new(stage.program.clone()),
            params: JobParams::new(tasks.spec.options.params.clone()),
            per_task_needs,
            shared_inputs: None,
        };
        keys.shared_inputs = keys.hash_shared_inputs();
        keys
    }

    /// `None` if the task is invalid, or needs a task that has no result.
    pub(super) fn key(&self, task: u32) -> Option<TaskKey> {
        let mut inputs = self.shared_inputs?;
        for need in &self.per_task_needs {
            let needed = need.upstream_tasks(task);
            inputs = self.add_results(
                inputs,
                need.stage,
                needed.iter().flat_map(|range| range.indexes()),
            )?;
        }
        let KeyScope::Action(visible) = self.scope else {
            return Some(TaskKey {
                action: None,
                inputs,
            });
        };
        let renderer = TaskRenderer {
            job: self.tasks.job,
            job_spec: &self.tasks.spec,
            position: self.position,
            program: &self.program,
            params: &self.params,
        };
        let action = renderer.key(task, self.tasks.item(self.position, task), visible)?;
        Some(TaskKey {
            action: Some(action),
            inputs,
        })
    }

    fn hash_shared_inputs(&self) -> Option<Hash> {
        let stage = self.tasks.stage(self.position);
        let definition = match self.scope {
            KeyScope::Identity => {
                codec::encode(&Vec::from_iter(stage.outputs.iter().map(|it| &it.path)))
            }
            KeyScope::Action(_) => {
                // The inputs from other stages are hashed with their results.
                let mut inputs: Vec<_> = stage
                    .inputs
                    .iter()
                    .filter(|input| !matches!(input.source, InputSource::From { .. }))
                    .collect();
                inputs.sort_by_key(|input| &input.path);
                codec::encode(&(inputs, software_constraints(stage)))
            }
        };
        let mut whole_needs: Vec<u16> = stage
            .needs
            .iter()
            .copied()
            .filter(|need| stage.needs_entire_stage(*need))
            .collect();
        whole_needs.sort_by_key(|need| &self.tasks.stage(*need).name);
        whole_needs
            .into_iter()
            .try_fold(Hash::of(&definition), |hash, need| {
                self.add_results(hash, need, 0..self.tasks.stage(need).count)
            })
    }

    /// Extends `hash` with the results of tasks of an upstream stage.
    fn add_results(
        &self,
        hash: Hash,
        upstream: u16,
        tasks: impl Iterator<Item = u32>,
    ) -> Option<Hash> {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&codec::encode(&(hash, &self.tasks.stage(upstream).name)));
        for task in tasks {
            let outcome = self.tasks.outcome(upstream, task)?;
            let result = (&outcome.stdout, &outcome.outputs, &outcome.changes);
            hasher.update(&codec::encode(&(
                self.tasks.element(upstream, task),
                result,
            )));
            if let KeyScope::Action(_) = self.scope {
                hasher.update(&self.encode_input_names(upstream, task)?);
            }
        }
        Some(Hash::from_bytes(*hasher.finalize().as_bytes()))
    }

    /// Encodes which of an upstream task's files become inputs, and under which names.
    fn encode_input_names(&self, upstream: u16, task: u32) -> Option<Vec<u8>> {
        let item = self.tasks.item(upstream, task);
        let variables =
            task_variables(self.tasks.stage(upstream), task, item).with_params(&self.params);
        let mut names = Vec::new();
        for input in &self.tasks.stage(self.position).inputs {
            let InputSource::From {
                stage,
                output,
                name,
            } = &input.source
            else {
                continue;
            };
            if *stage != upstream {
                continue;
            }
            let selector = match output {
                UpstreamOutputSelector::Stdout => None,
                UpstreamOutputSelector::Files(path) => {
                    Some(render_output_path(path, &variables).ok()?)
                }
            };
            let name = name
                .as_ref()
                .map(|name| render(name, &variables))
                .transpose()
                .ok()?;
            names.push((&input.path, input.workdir, selector, name));
        }
        names.sort_by_key(|(path, ..)| *path);
        Some(codec::encode(&names))
    }
}

/// The required placement constraints that may select other software, and so other results.
pub(super) fn software_constraints(stage: &StageSpec) -> Vec<&PlacementConstraint> {
    let selects_software = |constraint: &&PlacementConstraint| match &constraint.attribute {
        NodeAttribute::Arch => true,
        NodeAttribute::Label(name) => !name.starts_with(RESOURCE_LABEL_PREFIX),
        _ => false,
    };
    let mut constraints: Vec<_> = stage
        .options
        .placement
        .require
        .iter()
        .filter(selects_software)
        .collect();
    constraints.sort();
    constraints
}
