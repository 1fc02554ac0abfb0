//! Says why the tasks of a job run although earlier results were looked for.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use swarm_api::display::short_id;
use swarm_api::view::{RerunCause, RerunTasks, StageReuse};
use swarm_protocol::{InputSource, InputSpec, JobSpec, Program, StageSpec, TaskDependency};

use super::matching::is_success_of;
use super::tasks::{JobTasks, RerunReason, TaskElement, software_constraints};

/// How many items a cause names. The others are only counted.
const ITEMS_NAMED_MAX: usize = 3;

/// Why the stage's results can never be reused, if that is so.
pub(super) fn exclusion(spec: &JobSpec, stage: &StageSpec) -> Option<&'static str> {
    if spec.has_dynamic_tasks() {
        Some("the results of dynamic tasks cannot be reused")
    } else if stage.program.workspace().is_some() && !stage.needs.is_empty() {
        Some("the results of tasks in a workspace cannot be reused if they need other tasks")
    } else if spec.reuses(stage) {
        None
    } else if spec.options.reuse && stage.options.reuse.is_none() {
        Some("it may have side effects; set `reuse = true` in its table to reuse it")
    } else {
        Some("reuse is off for this task")
    }
}

/// Describes every stage of `new`, in comparison with the newest earlier job.
pub(super) fn explain(new: &JobTasks, earlier: Option<&JobTasks>) -> Vec<StageReuse> {
    let stages = (0..).zip(&new.spec.stages).zip(&new.stages);
    let stages = stages.filter(|((_, stage), _)| stage.program != Program::Expand);
    stages
        .map(|((position, stage), tasks)| {
            let reused = tasks.results.counts().done;
            let all = |cause, detail: String| {
                vec![RerunTasks {
                    cause,
                    tasks: stage.count - reused,
                    detail,
                }]
            };
            let counterpart = earlier.and_then(|job| Some((job, job.position_of(&stage.name)?)));
            let reruns = match (exclusion(&new.spec, stage), counterpart) {
                _ if reused == stage.count => Vec::new(),
                (Some(reason), _) => all(RerunCause::Excluded, reason.to_owned()),
                (None, _)
                    if stage.program.workspace().is_some() && !tasks.rerun_reasons.is_empty() =>
                {
                    let reasons = tasks.rerun_reasons.iter();
                    let open = reasons.filter(|(task, _)| new.state(position, **task).is_none());
                    group_reruns(open.map(|(_, reason)| reason.clone()))
                }
                (None, Some((job, earlier_position))) if stage.program.workspace().is_none() => {
                    StageComparison::new(new, position, job, earlier_position).reruns()
                }
                (None, _) => all(
                    RerunCause::New,
                    format!("no finished job named `{}` has this task", new.spec.name),
                ),
            };
            StageReuse {
                stage: stage.name.clone(),
                tasks: stage.count,
                reused,
                reruns,
            }
        })
        .collect()
}

struct StageComparison<'a> {
    new: &'a JobTasks,
    position: u16,
    earlier: &'a JobTasks,
    earlier_position: u16,
    /// For each element of the earlier stage, whether a task with it has a usable result.
    earlier_elements: HashMap<TaskElement<'a>, bool>,
    earlier_item_texts: HashSet<&'a str>,
    per_task_needs: Vec<TaskDependency>,
    /// A task without a result that all of the stage's tasks need.
    shared_need: Option<String>,
}

impl<'a> StageComparison<'a> {
    fn new(new: &'a JobTasks, position: u16, earlier: &'a JobTasks, earlier_position: u16) -> Self {
        let stage = new.stage(position);
        let mut earlier_elements = HashMap::new();
        for task in 0..earlier.stage(earlier_position).count {
            let is_usable = earlier
                .outcome(earlier_position, task)
                .is_some_and(|it| is_success_of(stage, it));
            *earlier_elements
                .entry(earlier.element(earlier_position, task))
                .or_default() |= is_usable;
        }
        let earlier_items = &earlier.stages[usize::from(earlier_position)].items;
        let mut whole_needs = stage
            .needs
            .iter()
            .filter(|need| stage.needs_entire_stage(**need));
        Self {
            new,
            position,
            earlier,
            earlier_position,
            earlier_elements,
            earlier_item_texts: earlier_items
                .iter()
                .map(|item| item.text.as_str())
                .collect(),
            per_task_needs: TaskDependency::for_stage(&new.spec, stage),
            shared_need: whole_needs
                .find_map(|need| first_to_run(new, *need, 0..new.stage(*need).count)),
        }
    }

    fn reruns(&self) -> Vec<RerunTasks> {
        let tasks = 0..self.new.stage(self.position).count;
        let open = tasks.filter(|task| self.new.state(self.position, *task).is_none());
        let mut groups = group_reruns(open.map(|task| self.classify(task)));
        for group in &mut groups {
            if group.cause == RerunCause::DefinitionChanged {
                group.detail = self.describe_definition_change();
            }
        }
        groups
    }

    /// The cause of a rerun, with the item or the needed task that it concerns.
    fn classify(&self, task: u32) -> RerunReason {
        let text = self
            .new
            .item(self.position, task)
            .map(|item| item.text.clone());
        let need = || {
            let of_task = |need: &TaskDependency| {
                let needed = need.upstream_tasks(task);
                first_to_run(
                    self.new,
                    need.stage,
                    needed.iter().flat_map(|range| range.indexes()),
                )
            };
            self.per_task_needs
                .iter()
                .find_map(of_task)
                .or_else(|| self.shared_need.clone())
        };
        let is_known = |text: &str| self.earlier_item_texts.contains(text);
        match (
            self.earlier_elements
                .get(&self.new.element(self.position, task)),
            need(),
        ) {
            (None, _) if text.as_deref().is_some_and(is_known) => (RerunCause::ItemChanged, text),
            (None, _) => (RerunCause::New, text),
            (Some(_), Some(need)) => (RerunCause::NeedRuns, Some(need)),
            (Some(false), None) => (RerunCause::NoResult, text),
            (Some(true), None) => (RerunCause::DefinitionChanged, None),
        }
    }

    fn describe_definition_change(&self) -> String {
        let (spec, stage) = (&self.new.spec, self.new.stage(self.position));
        let id = short_id(&self.earlier.spec.name, self.earlier.job);
        let differences = differences(
            spec,
            stage,
            &self.earlier.spec,
            self.earlier.stage(self.earlier_position),
        );
        let visible = stage.options.context;
        match &differences[..] {
            [one] => format!("{one} differs from {id}"),
            [_, ..] => format!("{} differ from {id}", differences.join(", ")),
            [] if visible.is_some_and(|it| it.job) => {
                "it names SWARM_JOB, which differs in every job".to_owned()
            }
            [] if visible.is_some_and(|it| it.seed) && spec.options.seed.is_none() => {
                "it names SWARM_SEED, and the job sets no `seed`".to_owned()
            }
            [] => format!("its position, or the set of tasks that it needs, differs from {id}"),
        }
    }
}

/// Counts the tasks of each cause, and names the first examples.
fn group_reruns(reasons: impl Iterator<Item = RerunReason>) -> Vec<RerunTasks> {
    let mut groups = BTreeMap::<RerunCause, (u32, Vec<String>)>::new();
    for (cause, example) in reasons {
        let (count, examples) = groups.entry(cause).or_default();
        *count += 1;
        if examples.len() <= ITEMS_NAMED_MAX
            && let Some(example) = example
            && !examples.contains(&example)
        {
            examples.push(example);
        }
    }
    let to_group = |(cause, (tasks, mut examples)): (_, (_, Vec<String>))| {
        if let Some(surplus) = examples.get_mut(ITEMS_NAMED_MAX) {
            *surplus = "…".to_owned();
        }
        RerunTasks {
            cause,
            tasks,
            detail: examples.join(", "),
        }
    };
    groups.into_iter().map(to_group).collect()
}

/// The name of the first of these tasks that has no result.
fn first_to_run(
    job: &JobTasks,
    position: u16,
    mut tasks: impl Iterator<Item = u32>,
) -> Option<String> {
    let task = tasks.find(|task| job.state(position, *task).is_none())?;
    Some(job.stage(position).task_name(task))
}

/// Names the parts of a stage's definition that have changed and that its tasks may see.
pub(in crate::handle) fn differences(
    spec: &JobSpec,
    stage: &StageSpec,
    earlier_spec: &JobSpec,
    earlier: &StageSpec,
) -> Vec<String> {
    let mut found = Vec::new();
    let (params, earlier_params) = (&spec.options.params, &earlier_spec.options.params);
    for name in BTreeSet::from_iter(params.keys().chain(earlier_params.keys())) {
        if params.get(name) != earlier_params.get(name) {
            found.push(format!("parameter `{name}`"));
        }
    }
    let (inputs, earlier_inputs) = (
        inputs_by_path(spec, stage),
        inputs_by_path(earlier_spec, earlier),
    );
    for path in BTreeSet::from_iter(inputs.keys().chain(earlier_inputs.keys())) {
        if inputs.get(path) != earlier_inputs.get(path) {
            found.push(format!("input `{path}`"));
        }
    }
    let output_paths = |stage: &StageSpec| {
        Vec::from_iter(
            stage
                .outputs
                .iter()
                .map(|it| (it.path.clone(), it.required)),
        )
    };
    let parts = [
        (
            "the program",
            without_limits(&stage.program) != without_limits(&earlier.program),
        ),
        ("the argument list", stage.args != earlier.args),
        ("`env`", stage.env != earlier.env),
        ("`stdin`", stage.stdin != earlier.stdin),
        ("`outputs`", output_paths(stage) != output_paths(earlier)),
        (
            "`where.require`",
            software_constraints(stage) != software_constraints(earlier),
        ),
        (
            "`seed`",
            spec.options.seed.is_some() && spec.options.seed != earlier_spec.options.seed,
        ),
    ];
    found.extend(
        parts
            .into_iter()
            .filter(|(_, differs)| *differs)
            .map(|(part, _)| part.to_owned()),
    );
    found
}

/// A stage's inputs, with upstream stages identified by name, since their indexes may shift.
fn inputs_by_path<'a>(
    spec: &'a JobSpec,
    stage: &'a StageSpec,
) -> BTreeMap<&'a str, (InputSpec, Option<&'a str>)> {
    let normalize = |input: &'a InputSpec| {
        let mut normalized = input.clone();
        let upstream = match &mut normalized.source {
            InputSource::From { stage, .. } => spec.stages.get(usize::from(std::mem::take(stage))),
            _ => None,
        };
        (
            input.path.as_str(),
            (normalized, upstream.map(|it| it.name.as_str())),
        )
    };
    stage.inputs.iter().map(normalize).collect()
}

fn without_limits(program: &Program) -> Program {
    let mut program = program.clone();
    match &mut program {
        Program::Module(module) => module.fuel_max = None,
        Program::Process(process) => process.generic_resources.clear(),
        Program::Expand => {}
    }
    program
}
