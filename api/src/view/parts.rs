//! The jobs that together are one run of `swarm run`: its parts, and their continuations.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use swarm_protocol::JobState;
use swarm_protocol::workspace::{CONTINUES_LABEL, RunPart, RunPartKind};

use super::JobListEntry;
use crate::display::short_hex;

/// The parts of a run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct RunParts {
    /// The first part's entry, with the id, the state and the task counts of the whole run.
    pub run: JobListEntry,
    /// The latest job of each part, in order.
    pub items: Vec<JobListEntry>,
    /// Whether the parts cover all of the input.
    pub input: RunInputState,
    /// The number of parts that have expired or were removed.
    pub missing_parts: u32,
}

/// How far the input of a run has been submitted.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum RunInputState {
    /// More parts may follow, unless the submitting command was killed.
    Open,
    /// The run was stopped before the end of its input.
    Cut,
    Complete,
}

/// The digits of the short id that a job shares with the other jobs of its run. `job` is its full id.
pub fn run_digits<'a>(job: &'a str, labels: &'a BTreeMap<String, String>) -> &'a str {
    labels
        .get(CONTINUES_LABEL)
        .map_or_else(|| short_hex(job), String::as_str)
}

impl RunParts {
    /// Combines the jobs of one run, which are sorted newest first. Returns `None` if none has tasks.
    pub fn new(jobs: Vec<JobListEntry>) -> Option<Self> {
        let mut parts = BTreeMap::new();
        let (mut input, mut part_count) = (RunInputState::Open, 0);
        let size_bytes = jobs.iter().map(|it| it.size_bytes).sum();
        for job in jobs {
            let whole = RunPart {
                number: 1,
                kind: RunPartKind::Last,
            };
            let part = job.part().unwrap_or(whole);
            input = input.max(part.kind.into());
            part_count = part_count.max(part.number.saturating_sub(part.is_marker().into()));
            if !part.is_marker() {
                parts.entry(part.number).or_insert(job);
            }
        }
        let items = Vec::from_iter(parts.into_values());
        let mut run = items.first()?.clone();
        items[1..].iter().for_each(|it| run.add_generation(it));
        run.id = format!("{}-{}", run.name, run_digits(&run.job, &run.labels));
        run.size_bytes = size_bytes;
        run.state = match (input, run.state) {
            (RunInputState::Open, _) => JobState::Running,
            (RunInputState::Cut, JobState::Done) => JobState::Cancelled,
            (_, state) => state,
        };
        Some(Self {
            run,
            missing_parts: part_count.saturating_sub(items.len() as u32),
            items,
            input,
        })
    }
}

impl From<RunPartKind> for RunInputState {
    fn from(kind: RunPartKind) -> Self {
        match kind {
            RunPartKind::Open => Self::Open,
            RunPartKind::CutMarker => Self::Cut,
            RunPartKind::Last | RunPartKind::EndMarker => Self::Complete,
        }
    }
}

#[cfg(test)]
mod tests {
    use swarm_protocol::workspace::PART_LABEL;

    use super::*;

    #[test]
    fn run_has_the_latest_job_of_each_part_and_ends_only_with_its_input() {
        let mut jobs = vec![
            job("1", JobState::Done),
            job("2", JobState::Done),
            job("1", JobState::Failed),
        ];
        let summarize = |jobs: &[JobListEntry]| {
            let parts = RunParts::new(jobs.to_vec()).unwrap();
            (parts.run.state, parts.run.tasks, parts.missing_parts)
        };
        assert_eq!(summarize(&jobs), (JobState::Running, 20, 0));
        jobs.insert(0, job("3-cut", JobState::Done));
        assert_eq!(summarize(&jobs), (JobState::Cancelled, 20, 0));
        jobs[0] = job("4-end", JobState::Done);
        assert_eq!(summarize(&jobs), (JobState::Done, 20, 1));
        jobs[0] = job("3-last", JobState::Failed);
        assert_eq!(summarize(&jobs), (JobState::Failed, 30, 0));
    }

    fn job(part: &str, state: JobState) -> JobListEntry {
        JobListEntry {
            id: String::new(),
            job: String::new(),
            name: "echo".into(),
            state,
            tasks: 10,
            done: 0,
            failed: 0,
            cancelled: 0,
            submitted: String::new(),
            submitter: String::new(),
            labels: [(PART_LABEL.to_owned(), part.to_owned())].into(),
            priority: 0,
            size_bytes: None,
        }
    }
}
