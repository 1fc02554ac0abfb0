//! Checks that each task of a job has exactly one outcome.

use std::collections::BTreeMap;

use serde::Deserialize;
use swarm_api::view::{JobListEntry, TaskListEntry};

/// The output of `swarm show ID --tasks -o json`.
#[derive(Clone, Debug, Deserialize)]
pub struct ShowJobTasksOutput {
    #[serde(flatten)]
    pub job: JobListEntry,
    /// One entry per task. Its `status` is empty until the task has finished.
    pub outcomes: Vec<TaskListEntry>,
}

impl ShowJobTasksOutput {
    /// Returns the number of tasks without an outcome, according to the counters or the task list,
    /// whichever is higher.
    pub fn missing(&self) -> u64 {
        let listed = self.outcomes_by_task().len() as u64;
        self.job
            .tasks
            .saturating_sub(self.job.finished().min(listed))
    }

    /// Returns the number of duplicate outcomes, according to the counters or the task list,
    /// whichever is higher.
    pub fn duplicates(&self) -> u64 {
        let listed: u64 = self
            .outcomes_by_task()
            .values()
            .map(|outcomes| outcomes - 1)
            .sum();
        listed.max(self.job.finished().saturating_sub(self.job.tasks))
    }

    fn outcomes_by_task(&self) -> BTreeMap<&str, u64> {
        let mut by_task = BTreeMap::new();
        for outcome in self
            .outcomes
            .iter()
            .filter(|outcome| !outcome.status.is_empty())
        {
            *by_task.entry(outcome.task.as_str()).or_default() += 1;
        }
        by_task
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finished_job_has_one_outcome_per_task() {
        let job = job(
            r#""state":"failed","tasks":2,"done":1,"failed":1"#,
            &[("t[0]", "exited 0"), ("t[1]", "exited 7")],
        );
        assert!(job.job.is_finished());
        assert_eq!(
            (job.job.finished(), job.missing(), job.duplicates()),
            (2, 0, 0)
        );
    }

    #[test]
    fn missing_and_duplicate_outcomes_are_detected() {
        let listed = job(
            r#""state":"done","tasks":2,"done":2,"failed":0"#,
            &[("t[0]", "exited 0"), ("t[0]", "exited 0"), ("t[1]", "")],
        );
        assert_eq!((listed.missing(), listed.duplicates()), (1, 1));
        let counted = job(
            r#""state":"running","tasks":2,"done":3,"failed":0"#,
            &[("t[0]", "x"), ("t[1]", "x")],
        );
        assert!(!counted.job.is_finished());
        assert_eq!((counted.missing(), counted.duplicates()), (0, 1));
    }

    fn job(fields: &str, outcomes: &[(&str, &str)]) -> ShowJobTasksOutput {
        let outcome = |(task, status): &(&str, &str)| {
            format!(r#"{{"task":"{task}","status":"{status}","attempts":1}}"#)
        };
        let outcomes: Vec<String> = outcomes.iter().map(outcome).collect();
        let identity =
            r#""id":"t-abababababab","job":"ab","name":"t","submitted":"","submitter":"""#;
        let json = format!(
            r#"{{"schema":"swarm.job/1",{identity},{fields},"cancelled":0,"outcomes":[{}]}}"#,
            outcomes.join(",")
        );
        serde_json::from_str(&json).unwrap()
    }
}
