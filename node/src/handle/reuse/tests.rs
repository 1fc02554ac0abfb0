//! Tests of the matching against a model: job files are edited at random, and an independent
//! executor hashes everything that a task could see into its result.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use swarm_jobfile::{
    BlobContentSource, JobFileLoadOptions, JobParams, JobReadyToSign, render, task_variables,
};
use swarm_protocol::lattice::{RecordedOutcomes, Span, TaskState, TerminalTaskState};
use swarm_protocol::{
    AttemptStatus, CapturedOutputContent, ContextVariables, Hash, InputSource, JobId, Outcome,
    OutcomeReportingNode, OutputFile, StageSpec, TaskArray, TaskDependency, TaskIndexRange, codec,
};

use super::explanation::explain;
use super::{COMPARED_JOBS_MAX, JobTasks, MatchPolicy, StageTasks};
use crate::handle::retry::drop_results_of;

const EDITS_PER_SEQUENCE: usize = 6;
/// The stages of a [`Project`], in order.
const STAGES: [&str; 5] = ["index", "convert", "measure", "sample", "report"];

/// A pipeline's files and settings.
#[derive(Clone)]
struct Project {
    /// The content of each item file, by its name.
    files: BTreeMap<u8, u8>,
    /// The items of `sample`, which may repeat.
    lines: Vec<u8>,
    reference: u8,
    size: u8,
    seed: u8,
    script: u8,
    /// A setting that no task can see.
    retries: u8,
    /// The name under which `measure` gets its input.
    input_name: &'static str,
    uses_index: bool,
    uses_seed: bool,
}

/// A job that the model has run.
struct Run {
    tasks: JobTasks,
    /// For each task, what it saw and whether it was executed.
    views: BTreeMap<(u16, u32), (Hash, bool)>,
}

#[test]
fn reused_results_equal_a_fresh_run_after_random_edits() {
    check_edit_sequences(0..100);
}

#[test]
#[ignore = "takes a minute"]
fn reused_results_equal_a_fresh_run_after_many_random_edits() {
    check_edit_sequences(0..1000);
}

fn check_edit_sequences(seeds: std::ops::Range<u64>) {
    let (mut reused, mut executed) = (0, 0);
    for seed in seeds {
        let mut rng = fastrand::Rng::with_seed(seed);
        let dir = tempfile::tempdir().unwrap();
        let mut project = Project::new();
        let mut history: Vec<Run> = Vec::new();
        for step in 0..=EDITS_PER_SEQUENCE {
            let plan = project.load(dir.path());
            let fresh = execute(unsigned_job(&plan, &project, step));
            let earlier = Vec::from_iter(history.iter().rev().take(COMPARED_JOBS_MAX));
            let mut job = unsigned_job(&plan, &project, step);
            for run in &earlier {
                job.take_results(&run.tasks, MatchPolicy::Reuse, |_| true);
            }
            let run = execute(job);

            for (&(stage, task), &(view, is_executed)) in &run.views {
                let context = format!(
                    "seed {seed}, step {step}, {}[{task}]",
                    STAGES[usize::from(stage)]
                );
                assert_eq!(
                    run.tasks.outcome(stage, task),
                    fresh.tasks.outcome(stage, task),
                    "{context}"
                );
                let was_computed = earlier
                    .iter()
                    .any(|it| it.views.values().any(|(seen, _)| *seen == view));
                // Equal items take their results from one job only.
                let items = &run.tasks.stages[usize::from(stage)].items;
                let has_twin = items
                    .iter()
                    .filter(|it| Some(*it) == run.tasks.item(stage, task))
                    .count()
                    > 1;
                let needs_executed = needed_tasks(&run.tasks, stage, task)
                    .iter()
                    .any(|need| run.views[need].1);
                assert!(
                    !is_executed || !was_computed || has_twin || needs_executed,
                    "{context} ran needlessly"
                );
                *(if is_executed {
                    &mut executed
                } else {
                    &mut reused
                }) += 1;
            }
            history.push(run);
            project.edit(&mut rng);
        }
    }
    assert!(reused > executed, "{reused} reused, {executed} executed");
}

#[test]
fn equal_items_never_share_a_result() {
    let dir = tempfile::tempdir().unwrap();
    let mut project = Project {
        lines: vec![7],
        ..Project::new()
    };
    let first = execute(project.job(dir.path(), 0));
    let mut second = project.job(dir.path(), 1);
    second.take_results(&first.tasks, MatchPolicy::Reuse, |_| true);

    project.lines = vec![1, 7, 7];
    let mut third = project.job(dir.path(), 2);
    for earlier in [&second, &first.tasks] {
        third.take_results(earlier, MatchPolicy::Reuse, |_| true);
    }
    assert_eq!(tasks_with_results(&third, "sample"), [1]);
}

#[test]
fn every_rerun_is_explained() {
    let dir = tempfile::tempdir().unwrap();
    let mut project = Project::new();
    let first = execute(project.job(dir.path(), 1));
    project.files.extend([(1, 99), (9, 9)]);
    project.uses_seed = true;
    let mut second = project.job(dir.path(), 2);
    second.take_results(&first.tasks, MatchPolicy::Reuse, |_| true);
    let lines: Vec<_> = explain(&second, Some(&first.tasks))
        .iter()
        .map(ToString::to_string)
        .collect();
    assert_eq!(
        lines,
        [
            "index: 1 of 1 reused",
            "convert: 2 of 4 reused; 1 changed (items/1); 1 new (items/9)",
            "measure: 2 of 4 reused; 1 changed (items/1); 1 new (items/9)",
            "sample: 0 of 3 reused; 3 to run again (the argument list differs from model-010101010101)",
            "report: runs again: it needs measure[1]",
        ]
    );
}

#[test]
fn retry_keeps_results_of_an_older_script_but_reruns_dependents() {
    let dir = tempfile::tempdir().unwrap();
    let mut project = Project::new();
    let mut first = execute(project.job(dir.path(), 0)).tasks;
    let convert = &mut first.stages[1];
    convert.replace_results(
        convert
            .results
            .spans()
            .filter(|span| span.range.first != 1)
            .collect(),
    );

    project.script += 1;
    let mut retry = project.job(dir.path(), 1);
    retry.take_results(&first, MatchPolicy::Retry, |_| true);
    assert_eq!(tasks_with_results(&retry, "convert"), [0, 2]);
    assert_eq!(tasks_with_results(&retry, "measure"), [0, 2]);
    assert!(tasks_with_results(&retry, "report").is_empty());
}

#[test]
fn retry_reruns_an_aggregate_task_when_its_dependencies_shrink() {
    let dir = tempfile::tempdir().unwrap();
    let mut project = Project::new();
    let first = execute(project.job(dir.path(), 0));
    project.files.pop_last();
    let mut retry = project.job(dir.path(), 1);
    retry.take_results(&first.tasks, MatchPolicy::Retry, |_| true);
    assert_eq!(tasks_with_results(&retry, "measure"), [0, 1]);
    assert!(tasks_with_results(&retry, "report").is_empty());
}

#[test]
fn spawning_tasks_are_rerun_when_distrusted_results_are_dropped() {
    let span = |task: u32, is_volunteer: bool, spawns_tasks: bool| {
        let tasks_file = OutputFile {
            path: swarm_protocol::DYNAMIC_TASKS_FILE.parse().unwrap(),
            hash: Hash::of(b"x"),
            len: 1,
            is_executable: false,
        };
        let producer = OutcomeReportingNode {
            node: swarm_protocol::NodeId::from_bytes([0; 32]),
            is_volunteer,
        };
        let outcome = Outcome {
            producer: Some(Box::new(producer)),
            outputs: spawns_tasks.then_some(tasks_file).into_iter().collect(),
            ..Outcome::without_output(AttemptStatus::Exited(0))
        };
        done(task, outcome)
    };
    let mut stage = StageSpec::plain("crawl", Hash::of(b""));
    stage.options.dynamic = true;
    let kept = |spans| {
        let mut tasks = StageTasks::default();
        tasks.replace_results(spans);
        drop_results_of(&mut tasks, &stage, |producer| producer.is_volunteer);
        Vec::from_iter(tasks.results.states().map(|(range, _)| range.first))
    };
    assert_eq!(
        kept(vec![
            span(0, false, true),
            span(1, true, false),
            span(2, false, false)
        ]),
        [2]
    );
    assert_eq!(
        kept(vec![span(0, false, true), span(2, false, false)]),
        [0, 2]
    );
}

impl Project {
    fn new() -> Self {
        Self {
            files: BTreeMap::from([(0, 0), (1, 1), (2, 2)]),
            lines: vec![0, 1, 1],
            reference: 0,
            size: 0,
            seed: 0,
            script: 0,
            retries: 0,
            input_name: "in",
            uses_index: false,
            uses_seed: false,
        }
    }

    /// Values come from small ranges, so that edits often restore an earlier state.
    fn edit(&mut self, rng: &mut fastrand::Rng) {
        match rng.u8(..14) {
            0 | 1 => _ = self.files.insert(rng.u8(..6), rng.u8(..3)),
            2 if self.files.len() > 1 => _ = self.files.pop_first(),
            3 => self
                .lines
                .insert(rng.usize(..=self.lines.len()), rng.u8(..3)),
            4 if self.lines.len() > 1 => _ = self.lines.remove(rng.usize(..self.lines.len())),
            5 => rng.shuffle(&mut self.lines),
            6 => self.reference = rng.u8(..2),
            7 => self.size = rng.u8(..2),
            8 => self.seed = rng.u8(..2),
            9 => self.script = rng.u8(..2),
            10 => self.input_name = ["in", "{{ index }}", "{{ params.size }}"][rng.usize(..3)],
            11 => self.uses_index ^= true,
            12 => self.uses_seed ^= true,
            _ => self.retries = rng.u8(..5),
        }
    }

    fn job(&self, dir: &Path, number: usize) -> JobTasks {
        unsigned_job(&self.load(dir), self, number)
    }

    fn load(&self, dir: &Path) -> JobReadyToSign {
        let _missing = fs::remove_dir_all(dir.join("items"));
        fs::create_dir(dir.join("items")).unwrap();
        for (name, content) in &self.files {
            fs::write(dir.join(format!("items/{name}")), [*content]).unwrap();
        }
        fs::write(dir.join("ref"), [self.reference]).unwrap();
        let Self {
            size,
            seed,
            script,
            retries,
            input_name,
            ..
        } = self;
        let lines = Vec::from_iter(self.lines.iter().map(u8::to_string));
        let index = if self.uses_index { "$SWARM_INDEX" } else { "" };
        let random = if self.uses_seed { "$SWARM_SEED" } else { "" };
        let text = format!(
            r#"
            name = "model"
            reuse = true
            seed = {seed}
            params.size = {{ type = "int", default = {size} }}
            [task.index]
            command = ["sh"]
            inputs.ref = {{ file = "ref" }}
            retry = {retries}
            [task.convert]
            command = ["sh", "script {script}"]
            each = {{ files = "items/*" }}
            inputs.item = {{ item = true }}
            inputs.index = {{ from = "index", path = "stdout" }}
            [task.measure]
            command = ["sh", "{index}"]
            each = {{ files = "items/*" }}
            needs = [{{ task = "convert", same = ["item"] }}]
            inputs.data = {{ from = "convert", path = "stdout", as = "{input_name}" }}
            [task.sample]
            command = ["sh", "{random}"]
            env.SIZE = "{{{{ params.size }}}}"
            each = {{ items = {lines:?} }}
            [task.report]
            command = ["sh"]
            inputs.measures = {{ from = "measure", path = "stdout", as = "{{{{ index }}}}" }}
            inputs.samples = {{ from = "sample", path = "stdout", as = "{{{{ index }}}}" }}
            "#
        );
        let options = JobFileLoadOptions {
            name: None,
            param_values: Vec::new(),
            user_files: None,
            list_memory_bytes_max: None,
            validate: &|_, _| Ok(0),
            resolve: &|name| Err(name.to_owned()),
            submitter: None,
        };
        swarm_jobfile::parse(&text, dir, "job.toml", &options).unwrap()
    }
}

fn unsigned_job(plan: &JobReadyToSign, project: &Project, number: usize) -> JobTasks {
    let mut spec = plan.spec.clone();
    assert!(spec.stages.iter().map(|stage| &stage.name).eq(STAGES));
    let mut stages = Vec::new();
    for stage in &mut spec.stages {
        stage.options.context = Some(ContextVariables {
            job: false,
            index: stage.name == "measure" && project.uses_index,
            seed: stage.name == "sample" && project.uses_seed,
        });
        let list = plan
            .blobs
            .iter()
            .find(|blob| stage.elements == TaskArray::List(blob.hash));
        let items = match list.map(|blob| &blob.location) {
            Some(BlobContentSource::Memory(bytes)) => codec::decode(bytes, bytes.len()).unwrap(),
            _ => Vec::new(),
        };
        stages.push(StageTasks {
            items,
            ..StageTasks::default()
        });
    }
    JobTasks {
        job: JobId::from_bytes([number as u8; 32]),
        spec,
        stages,
    }
}

/// Gives every task that has no result the hash of its view as standard output.
fn execute(mut tasks: JobTasks) -> Run {
    let mut views = BTreeMap::new();
    for stage in (0..).take(STAGES.len()) {
        for task in 0..tasks.stage(stage).count {
            let view = view_of(&tasks, stage, task);
            let is_executed = tasks.outcome(stage, task).is_none();
            if is_executed {
                let stdout = CapturedOutputContent::Inline(view.as_bytes().to_vec());
                let outcome = Outcome {
                    stdout,
                    ..Outcome::without_output(AttemptStatus::Exited(0))
                };
                tasks.stages[usize::from(stage)]
                    .results
                    .join(&[done(task, outcome)]);
            }
            views.insert((stage, task), (view, is_executed));
        }
    }
    Run { tasks, views }
}

/// Hashes everything that a task can observe.
fn view_of(job: &JobTasks, position: u16, task: u32) -> Hash {
    let params = JobParams::new(job.spec.options.params.clone());
    let render_for = |template: &str, position: u16, task: u32| {
        let variables = task_variables(job.stage(position), task, job.item(position, task));
        render(template, &variables.with_params(&params)).unwrap()
    };
    let stage = job.stage(position);
    let visible = stage.options.context.unwrap();
    let templates = stage
        .args
        .iter()
        .chain(stage.env.iter().map(|(_, value)| value));
    let texts = Vec::from_iter(templates.map(|it| render_for(it, position, task)));
    let mut files = Vec::new();
    for input in &stage.inputs {
        let InputSource::From {
            stage: upstream,
            name,
            ..
        } = &input.source
        else {
            files.push(codec::encode(input));
            continue;
        };
        for (_, needed) in needed_tasks(job, position, task)
            .into_iter()
            .filter(|(it, _)| it == upstream)
        {
            let name = name.as_ref().map(|it| render_for(it, *upstream, needed));
            files.push(codec::encode(&(
                name,
                &job.outcome(*upstream, needed).unwrap().stdout,
            )));
        }
    }
    let seed = visible
        .seed
        .then(|| job.spec.seed(job.job).of_task(position, task));
    let context = (visible.index.then_some(task), seed);
    Hash::of(&codec::encode(&(
        &stage.name,
        job.item(position, task),
        texts,
        files,
        context,
    )))
}

fn needed_tasks(job: &JobTasks, position: u16, task: u32) -> BTreeSet<(u16, u32)> {
    let stage = job.stage(position);
    let mut needed = BTreeSet::new();
    for &need in stage
        .needs
        .iter()
        .filter(|it| stage.needs_entire_stage(**it))
    {
        needed.extend((0..job.stage(need).count).map(|it| (need, it)));
    }
    for need in TaskDependency::for_stage(&job.spec, stage) {
        for range in need.upstream_tasks(task) {
            needed.extend(range.indexes().map(|it| (need.stage, it)));
        }
    }
    needed
}

fn tasks_with_results(job: &JobTasks, stage: &str) -> Vec<u32> {
    let position = job.position_of(stage).unwrap();
    (0..job.stage(position).count)
        .filter(|task| job.outcome(position, *task).is_some())
        .collect()
}

fn done(task: u32, outcome: Outcome) -> Span {
    Span {
        range: TaskIndexRange {
            first: task,
            count: 1,
        },
        state: TaskState::from_terminal(TerminalTaskState::Done(RecordedOutcomes::one(
            outcome,
            [],
        ))),
    }
}
