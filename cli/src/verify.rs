//! `swarm verify`: runs a sample of the volunteers' tasks again on trusted nodes, and compares.
//!
//! Invariant: a node is named only if two trusted runs of its stage's whole sample agree with each
//! other.

use std::collections::BTreeMap;
use std::time::Duration;

use schemars::JsonSchema;
use serde::Serialize;
use swarm_api::display::{abbreviate_list, pluralize, sanitize, short_hex};
use swarm_api::view::{
    InlineOrBlobOutput, JobDetail, JobStageSummary, RepeatTasksRequest, TaskEndState,
    TaskRangeListEntry,
};
use swarm_api::{ApiError, ErrorCode};
use swarm_client::SwarmClient;
use swarm_client::follow::{WaitOptions, wait_until_finished};
use swarm_client::selector::{JobOrTaskSelector, task_name};
use swarm_client::tree::JobTree;

use crate::args::{GlobalArgs, VerifyArgs};
use crate::output;
use crate::wait::detach_on_interrupt;

/// Schema name of a [`VerificationReport`].
pub(super) const VERIFICATION_SCHEMA: &str = "swarm.verification/1";
/// The most tasks of one volunteer and stage that are run again.
const SAMPLE_MAX: usize = 1000;
/// The time between the two trusted runs, so that a task that prints the time differs in them.
const SECOND_RUN_DELAY: Duration = Duration::from_secs(1);

/// The result of `swarm verify`.
#[derive(Default, Serialize, JsonSchema)]
pub(super) struct VerificationReport {
    /// The volunteers whose results were compared.
    volunteers: Vec<VolunteerVerdict>,
    /// For each stage whose results could not be compared, the reason.
    unverified: Vec<String>,
}

#[derive(Serialize, JsonSchema)]
struct VolunteerVerdict {
    /// The node id (64 hex digits).
    node: String,
    /// The node's name, or a prefix of its id if it is no longer known.
    name: String,
    /// The number of its tasks that were run again.
    checked: u64,
    /// The tasks whose results differ from those of the trusted nodes.
    differing: Vec<String>,
}

/// What a task has produced. Standard error is left out, because it often has timings.
#[derive(Clone, PartialEq)]
struct TaskResult {
    status: String,
    stdout: InlineOrBlobOutput,
    /// The path and hash of each output file.
    files: Vec<(String, String)>,
    changes: Option<InlineOrBlobOutput>,
}

/// The sampled tasks of a stage by index, each with its volunteer and its recorded result.
type Sample = BTreeMap<u32, (String, TaskResult)>;

/// Runs `swarm verify`.
pub(super) async fn verify(
    client: &SwarmClient,
    global: &GlobalArgs,
    args: &VerifyArgs,
) -> Result<(), ApiError> {
    let target = JobOrTaskSelector::parse(&args.id)?;
    if !target.is_whole_job() {
        return Err(
            ApiError::new(ErrorCode::Usage, "only a whole job can be verified")
                .hint(format!("run `swarm verify {}`", target.job)),
        );
    }
    let tree = JobTree::fetch(client, &target.job).await?;
    let first = tree.first();
    let mut report = VerificationReport::default();
    for job in tree.generations() {
        if !job.item.state.is_terminal() {
            return Err(ApiError::new(
                ErrorCode::Usage,
                format!("{} is still running", job.item.id),
            )
            .hint(format!(
                "run `swarm wait {}` to wait for the job",
                first.item.id
            )));
        }
        for (position, stage) in (0..).zip(&job.stages) {
            let (sample, reused) = draw_sample(client, job, position, args.sample).await?;
            if reused > 0 {
                let results = pluralize(reused, "result");
                report.unverified.push(format!(
                    "{}: {results} of volunteers came from an earlier job; verify that job",
                    stage.name
                ));
            }
            if sample.is_empty() {
                continue;
            }
            match trusted_results(client, job, position, &sample).await? {
                Ok(trusted) => report.compare(stage, &sample, &trusted),
                Err(reason) => report.unverified.push(format!("{}: {reason}", stage.name)),
            }
        }
    }
    let nodes = client.nodes().await?.items;
    for verdict in &mut report.volunteers {
        if let Some(node) = nodes.iter().find(|node| node.id == verdict.node) {
            verdict.name.clone_from(&node.name);
        }
    }
    output::print_object(
        global.output,
        VERIFICATION_SCHEMA,
        &report,
        &first.item.id,
        || report.to_text(),
    )?;
    report.to_result(&first.item.id)
}

/// Chooses `fraction` of each volunteer's successful tasks in a stage, and at least one. Also counts
/// their reused results, which are left out because they may have had other seeds or settings.
async fn draw_sample(
    client: &SwarmClient,
    job: &JobDetail,
    position: u16,
    fraction: f64,
) -> Result<(Sample, u64), ApiError> {
    let mut reused = 0;
    let mut by_volunteer = BTreeMap::<String, Vec<TaskRangeListEntry>>::new();
    let mut ranges = client.tasks(&job.item.job, Some(position), 0).await?;
    while let Some(range) = ranges.next().await? {
        if let Some(node) = range.producer.clone()
            && range.by_volunteer
            && range.state == Some(TaskEndState::Done)
        {
            match range.reused {
                true => reused += u64::from(range.count),
                false => by_volunteer.entry(node).or_default().push(range),
            }
        }
    }
    let mut sample = Sample::new();
    for (node, ranges) in by_volunteer {
        let count: u32 = ranges.iter().map(|range| range.count).sum();
        let wanted = ((f64::from(count) * fraction).ceil() as usize).clamp(1, SAMPLE_MAX);
        let tasks = ranges.iter().flat_map(|range| {
            (range.first..range.first + range.count).map(move |task| (task, range))
        });
        for (task, range) in fastrand::choose_multiple(tasks, wanted) {
            sample.insert(task, (node.clone(), TaskResult::from(range)));
        }
    }
    Ok((sample, reused))
}

/// Runs the sample on trusted nodes, twice if it differs. The inner error says why its results prove
/// nothing.
async fn trusted_results(
    client: &SwarmClient,
    job: &JobDetail,
    position: u16,
    sample: &Sample,
) -> Result<Result<BTreeMap<u32, TaskResult>, String>, ApiError> {
    let first = match repeat(client, job, position, sample).await? {
        Ok(results) => results,
        Err(reason) => return Ok(Err(reason)),
    };
    if sample
        .iter()
        .all(|(task, (_, result))| first.get(task) == Some(result))
    {
        return Ok(Ok(first));
    }
    tokio::time::sleep(SECOND_RUN_DELAY).await;
    let second = repeat(client, job, position, sample).await?;
    Ok(second.and_then(|second| match second == first {
        true => Ok(first),
        false => Err("the task is not deterministic: two runs on trusted nodes differ".to_owned()),
    }))
}

async fn repeat(
    client: &SwarmClient,
    job: &JobDetail,
    position: u16,
    sample: &Sample,
) -> Result<Result<BTreeMap<u32, TaskResult>, String>, ApiError> {
    let request = RepeatTasksRequest {
        stage: position,
        tasks: sample.keys().copied().collect(),
    };
    let submitted = match client.repeat_tasks(&job.item.job, &request).await {
        Err(error) if matches!(error.code, ErrorCode::NotAllowed | ErrorCode::NotFound) => {
            return Ok(Err(error.message));
        }
        submitted => submitted?,
    };
    let stage = sanitize(&job.stages[usize::from(position)].name);
    stderr_line!(
        "running {} of {stage} on trusted nodes as {}",
        pluralize(sample.len() as u64, "task"),
        submitted.id
    );
    let finished = wait_until_finished(client, &submitted.job, WaitOptions::default());
    detach_on_interrupt(&submitted.id, false, finished).await?;

    let mut results = BTreeMap::new();
    let mut ranges = client.tasks(&submitted.job, Some(position), 0).await?;
    while let Some(range) = ranges.next().await? {
        for (task, _) in sample.range(range.first..range.first + range.count) {
            if range.state != Some(TaskEndState::Done) {
                return Ok(Err(format!(
                    "task {task} did not succeed on a trusted node: {}; see `swarm explain {}`",
                    range.status, submitted.id
                )));
            }
            results.insert(*task, TaskResult::from(&range));
        }
    }
    Ok(match results.len() == sample.len() {
        true => Ok(results),
        false => Err(format!("the results of {} are incomplete", submitted.id)),
    })
}

impl From<&TaskRangeListEntry> for TaskResult {
    fn from(range: &TaskRangeListEntry) -> Self {
        Self {
            status: range.status.clone(),
            stdout: range.stdout.clone(),
            files: range
                .outputs
                .iter()
                .map(|file| (file.path.to_string(), file.hash.clone()))
                .collect(),
            changes: range.changes.clone(),
        }
    }
}

impl VerificationReport {
    fn compare(
        &mut self,
        stage: &JobStageSummary,
        sample: &Sample,
        trusted: &BTreeMap<u32, TaskResult>,
    ) {
        for (task, (node, result)) in sample {
            let known = self.volunteers.iter().position(|it| it.node == *node);
            let position = known.unwrap_or_else(|| {
                self.volunteers.push(VolunteerVerdict {
                    node: node.clone(),
                    name: short_hex(node).to_owned(),
                    checked: 0,
                    differing: Vec::new(),
                });
                self.volunteers.len() - 1
            });
            let verdict = &mut self.volunteers[position];
            verdict.checked += 1;
            if trusted.get(task) != Some(result) {
                verdict.differing.push(task_name(stage, *task));
            }
        }
    }

    fn to_text(&self) -> String {
        let verdicts = self.volunteers.iter().map(|it| {
            let checked = pluralize(it.checked, "task");
            match it.differing.len() {
                0 => format!("{}: {checked} checked, none differs", it.name),
                count => format!(
                    "{}: {checked} checked, {count} wrong: {}",
                    it.name,
                    abbreviate_list(&it.differing)
                ),
            }
        });
        let unverified = self
            .unverified
            .iter()
            .map(|reason| format!("cannot verify {reason}"));
        let text: String = verdicts
            .chain(unverified)
            .map(|line| sanitize(&line) + "\n")
            .collect();
        match text.is_empty() {
            true => "no result of this job comes from a volunteer\n".to_owned(),
            false => text,
        }
    }

    fn to_result(&self, job: &str) -> Result<(), ApiError> {
        let wrong: Vec<_> = self
            .volunteers
            .iter()
            .filter(|it| !it.differing.is_empty())
            .collect();
        if let Some(first) = wrong.first() {
            let names: Vec<String> = wrong.iter().map(|it| sanitize(&it.name)).collect();
            let id = short_hex(&first.node);
            let message = format!(
                "{} returned results that trusted nodes do not reproduce",
                abbreviate_list(&names)
            );
            return Err(ApiError::new(ErrorCode::Integrity, message).hint(format!(
                "run `swarm remove {id}`, and then `swarm retry {job} --produced-by {}`",
                first.node
            )));
        }
        match self.unverified.is_empty() {
            true => Ok(()),
            false => Err(ApiError::new(
                ErrorCode::Failed,
                "some results of volunteers could not be verified",
            )),
        }
    }
}
