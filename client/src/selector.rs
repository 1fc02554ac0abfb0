//! Parses `JOB[/TASK]` arguments and resolves them to task ranges.

use swarm_api::view::{JobDetail, JobStageSummary, TaskRangeListEntry};
use swarm_api::{ApiError, ErrorCode};
use swarm_protocol::format_task_name;

/// A parsed `JOB[/TASK]` argument, which selects a whole job, a stage or a single task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobOrTaskSelector {
    /// A job reference in any form that the node accepts, such as an id or `@last`.
    pub job: String,
    task: Option<StageSelector>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct StageSelector {
    /// `None` stands for the job's only array.
    stage: Option<String>,
    index: Option<u32>,
}

/// A range of tasks within one stage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskSelection {
    /// The index of the stage within the job.
    pub stage: u16,
    /// The indexes of the selected tasks within the stage.
    pub tasks: std::ops::Range<u32>,
}

impl JobOrTaskSelector {
    /// Selects all tasks of a job.
    pub fn whole_job(job: &str) -> Self {
        Self {
            job: job.into(),
            task: None,
        }
    }

    /// Returns whether the selector names one task of an array.
    pub fn is_single_task(&self) -> bool {
        self.task.as_ref().is_some_and(|task| task.index.is_some())
    }

    /// Parses `JOB`, `JOB/STAGE`, `JOB/STAGE[NUMBER]`, `JOB/NUMBER` or `JOB/task NUMBER`.
    pub fn parse(text: &str) -> Result<Self, ApiError> {
        let Some((job, task)) = text.split_once('/') else {
            return Ok(Self::whole_job(text));
        };
        let invalid = || {
            let message = format!(
                "invalid job or task `{text}`; expected JOB, JOB/NUMBER or JOB/STAGE[NUMBER]"
            );
            ApiError::new(ErrorCode::Usage, message)
                .hint(format!("run `swarm show {job} --tasks` to list the tasks"))
        };
        let number = task.strip_prefix("task ").unwrap_or(task).parse().ok();
        let name = match task.split_once('[') {
            None if number.is_some() => StageSelector {
                stage: None,
                index: number,
            },
            None => StageSelector {
                stage: Some(task.into()),
                index: None,
            },
            Some((stage, index)) => {
                let index = index
                    .strip_suffix(']')
                    .and_then(|index| index.parse().ok())
                    .ok_or_else(invalid)?;
                StageSelector {
                    stage: Some(stage.into()),
                    index: Some(index),
                }
            }
        };
        if name.stage.as_deref() == Some("") {
            Err(invalid())
        } else {
            Ok(Self {
                job: job.into(),
                task: Some(name),
            })
        }
    }

    /// Returns the stage name if the selector names an entire stage.
    pub fn whole_stage(&self) -> Option<&str> {
        self.task
            .as_ref()
            .filter(|task| task.index.is_none())
            .and_then(|task| task.stage.as_deref())
    }

    /// Returns whether the selector names an entire job.
    pub const fn is_whole_job(&self) -> bool {
        self.task.is_none()
    }

    /// Resolves the selector against a job, returning one task range per selected stage.
    pub fn select(&self, job: &JobDetail) -> Result<Vec<TaskSelection>, ApiError> {
        let stages = || (0..).zip(&job.stages);
        let whole = |(stage, item): (u16, &JobStageSummary)| TaskSelection {
            stage,
            tasks: 0..item.tasks,
        };
        let Some(name) = &self.task else {
            return Ok(stages().map(whole).collect());
        };
        let find_stage = |name: &str| stages().find(|(_, item)| item.name == name);
        let found = match &name.stage {
            Some(stage) => find_stage(stage).ok_or_else(|| unknown_stage_error(job, stage))?,
            None => {
                // A job file may name a stage with a number.
                let number = name.index.unwrap_or_default();
                if let Some(stage) = find_stage(&number.to_string()) {
                    return Ok(vec![whole(stage)]);
                }
                only_array(job, number)?
            }
        };
        match name.index {
            None => Ok(vec![whole(found)]),
            Some(index) => {
                let offset = index
                    .checked_sub(found.1.first_index)
                    .filter(|index| *index < found.1.tasks);
                if let Some(index) = offset {
                    return Ok(vec![TaskSelection {
                        stage: found.0,
                        tasks: index..index + 1,
                    }]);
                }
                let wanted = format_task_name(&found.1.name, Some(index));
                let first = task_name(found.1, 0);
                let last = task_name(found.1, found.1.tasks.saturating_sub(1));
                let message = match first == last {
                    true => format!("there is no {wanted}; the only one is {first}"),
                    false => {
                        format!("there is no {wanted}; the first is {first}, and the last {last}")
                    }
                };
                Err(ApiError::new(ErrorCode::NotFound, message).hint(format!(
                    "run `swarm show {} --tasks` to list the tasks",
                    job.item.id
                )))
            }
        }
    }
}

/// The stage, with its position, in which a number alone names a task.
fn only_array(job: &JobDetail, number: u32) -> Result<(u16, &JobStageSummary), ApiError> {
    let arrays: Vec<_> = (0..).zip(&job.stages).filter(|(_, it)| it.array).collect();
    let id = &job.item.id;
    match arrays[..] {
        [array] => Ok(array),
        [] => Err(unknown_stage_error(job, &number.to_string())),
        [(_, first), ..] => {
            let message = format!("{id} has several stages with numbered tasks");
            let hint = format!("name the stage, as in '{id}/{}[{number}]'", first.name);
            Err(ApiError::new(ErrorCode::Usage, message).hint(hint))
        }
    }
}

fn unknown_stage_error(job: &JobDetail, wanted: &str) -> ApiError {
    let names: Vec<String> = job
        .stages
        .iter()
        .map(|stage| format!("`{}`", stage.name))
        .collect();
    let message = format!(
        "{} has no stage `{wanted}`; its stages are {}",
        job.item.id,
        names.join(", ")
    );
    ApiError::new(ErrorCode::NotFound, message)
        .hint(format!("run `swarm show {}` to see the job", job.item.id))
}

impl TaskSelection {
    /// Returns the indexes of the selected tasks that also lie in `run`, a range of consecutive
    /// tasks reported by the node.
    pub fn intersect(&self, run: &TaskRangeListEntry) -> std::ops::Range<u32> {
        let tasks = run.indexes();
        tasks.start.max(self.tasks.start)..tasks.end.min(self.tasks.end)
    }
}

/// Names the task at `index`, which counts from 0 within `stage`.
pub fn task_name(stage: &JobStageSummary, index: u32) -> String {
    let number = stage.first_index.saturating_add(index);
    format_task_name(&stage.name, stage.array.then_some(number))
}

/// Looks up a stage by an index that the node returned.
pub fn stage_at(job: &JobDetail, position: u16) -> Result<&JobStageSummary, ApiError> {
    let unknown = || {
        ApiError::new(
            ErrorCode::Bug,
            "the node returned a stage index that is out of range",
        )
    };
    job.stages.get(usize::from(position)).ok_or_else(unknown)
}

#[cfg(test)]
mod tests {
    use swarm_protocol::JobState;

    use super::*;
    use swarm_api::view::JobListEntry;

    fn job() -> JobDetail {
        let stage = |name: &str, array, tasks| JobStageSummary {
            first_index: 0,
            fork_join_tasks: 0,
            needs: Vec::new(),
            intermediate: false,
            items: None,
            workspace: None,
            name: name.into(),
            array,
            tasks,
            done: 0,
            failed: 0,
            cancelled: 0,
            outputs: Vec::new(),
        };
        let item = JobListEntry {
            id: "poster-abcdef".into(),
            job: String::new(),
            name: "poster".into(),
            state: JobState::Running,
            tasks: 11,
            done: 0,
            failed: 0,
            cancelled: 0,
            submitted: String::new(),
            submitter: String::new(),
            labels: std::collections::BTreeMap::new(),
            priority: 0,
            size_bytes: None,
        };
        let stages = vec![stage("tile", true, 10), stage("stitch", false, 1)];
        JobDetail {
            item,
            description: String::new(),
            keep_ms: 0,
            has_explicit_keep: false,
            volunteers: false,
            seed: String::new(),
            stages,
            max_parallel: None,
            next_generation: None,
            exclusions: Default::default(),
        }
    }

    fn selected(text: &str) -> Result<Vec<(u16, std::ops::Range<u32>)>, ApiError> {
        let selections = JobOrTaskSelector::parse(text)?.select(&job())?;
        Ok(selections
            .into_iter()
            .map(|selection| (selection.stage, selection.tasks))
            .collect())
    }

    #[test]
    fn selects_a_job_a_stage_or_a_task() {
        assert_eq!(selected("@last"), Ok(vec![(0, 0..10), (1, 0..1)]));
        assert_eq!(selected("p/tile"), Ok(vec![(0, 0..10)]));
        assert_eq!(selected("p/tile[3]"), Ok(vec![(0, 3..4)]));
        assert_eq!(selected("p/stitch"), Ok(vec![(1, 0..1)]));
    }

    #[test]
    fn unknown_task_is_not_found_and_bad_syntax_is_a_usage_error() {
        for (text, code) in [
            ("p/tile[10]", ErrorCode::NotFound),
            ("p/other", ErrorCode::NotFound),
            ("p/tile[x]", ErrorCode::Usage),
            ("p/tile[3", ErrorCode::Usage),
            ("p/", ErrorCode::Usage),
            ("p/tile[-1]", ErrorCode::Usage),
        ] {
            assert_eq!(selected(text).unwrap_err().code, code, "{text}");
        }
    }
}
