//! The node API calls that remote function calls are built on.

use std::path::{Path, PathBuf};
use std::time::Duration;

use swarm_api::view::{InlineOrBlobOutput, JobDetail, NodeState, TaskRangeListEntry, parse_hash};
use swarm_api::{ApiError, ErrorCode, RemoteNodeClient, default_node_dir};

use crate::multipart::MultipartBody;
use crate::outcomes::{
    CALLS_LABEL, CALLS_PER_TASK_LABEL, CallRecord, GenerationResults, SubmittedCalls,
};
use crate::task;

/// An error from the swarm, with a message and a hint on what to do next.
pub type Error = ApiError;

/// The long-poll timeout of one request that waits for a job to finish.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(60);
/// The index of the built-in stage that submits the next generation of a dynamic job.
const EXPANSION_STAGE: u16 = 1;

/// A node's API client, and the tokio runtime that drives its requests.
#[derive(Debug)]
pub(crate) struct NodeClient {
    client: RemoteNodeClient,
    runtime: tokio::runtime::Runtime,
}

/// The result of a task: the records of its calls, or its status if it produced none.
type TaskResult = Result<Vec<CallRecord>, String>;

/// Returns the default node directory, using the same lookup as the `swarm` CLI.
fn resolve_node_dir() -> PathBuf {
    let home = || {
        std::env::home_dir()
            .unwrap_or_default()
            .join(".local/share")
    };
    let data = || {
        std::env::var_os("XDG_DATA_HOME")
            .map_or_else(home, PathBuf::from)
            .join("swarm")
    };
    std::env::var_os("SWARM_NODE").map_or_else(|| default_node_dir(data()), PathBuf::from)
}

impl NodeClient {
    pub(crate) fn connect(data: Option<&Path>) -> Result<Self, Error> {
        let failed = |error| {
            ApiError::with_cause(
                ErrorCode::Failed,
                "failed to start the tokio runtime",
                &error,
            )
        };
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build();
        let node_dir = data.map_or_else(resolve_node_dir, Path::to_owned);
        Ok(Self {
            client: RemoteNodeClient::new(&node_dir),
            runtime: runtime.map_err(failed)?,
        })
    }

    /// Runs a future to completion. Must not be called from async code.
    pub(crate) fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime.block_on(future)
    }

    pub(crate) async fn id(&self) -> Result<String, Error> {
        Ok(self.client.status().await?.node)
    }

    /// Returns the total number of task slots on all alive nodes, at least 1.
    pub(crate) async fn slots(&self) -> Result<usize, Error> {
        let nodes = self.client.nodes().await?;
        Ok(nodes
            .items
            .iter()
            .filter(|node| node.state == NodeState::Alive)
            .map(|node| node.slots as usize)
            .sum::<usize>()
            .max(1))
    }

    pub(crate) async fn submit(&self, form: MultipartBody) -> Result<String, Error> {
        let (content_type, body) = form.finish();
        let submitted = self.client.submit_multipart(&content_type, body).await?;
        Ok(submitted.id)
    }

    pub(crate) async fn cancel(&self, id: &str) -> Result<(), Error> {
        self.client.cancel(id).await.map(drop)
    }

    /// Returns `None` if a job is still running, and otherwise the id of its next generation, if any.
    pub(crate) async fn poll_finished(&self, id: &str) -> Result<Option<Option<String>>, Error> {
        let job = self.client.wait_for_job(id, 0).await?;
        Ok(job.item.is_finished().then_some(job.next_generation))
    }

    /// Waits for one generation of a job to finish, and returns its results.
    pub(crate) async fn wait_for_results(&self, id: &str) -> Result<GenerationResults, Error> {
        let wait_ms = LONG_POLL_TIMEOUT.as_millis();
        let job = loop {
            let job = self.client.wait_for_job(id, wait_ms).await?;
            if job.item.is_finished() {
                break job;
            }
        };
        let mut ranges = self.client.tasks(id, Some(0), 0).await?;
        let mut tasks = Vec::new();
        while let Some(range) = ranges.next().await? {
            let result = self.fetch_result(&range).await?;
            tasks.extend(std::iter::repeat_n(result, range.count as usize));
        }
        let number = |label: &str| job.item.labels.get(label)?.parse::<usize>().ok();
        let stage = job.stages.first();
        let first_task = stage.map_or(0, |stage| stage.first_index);
        Ok(GenerationResults {
            first_task,
            fork_join_tasks: stage.map_or(0, |stage| stage.fork_join_tasks as usize),
            submitted: number(CALLS_LABEL)
                .zip(number(CALLS_PER_TASK_LABEL))
                .filter(|_| first_task == 0)
                .map(|(total, per_task)| SubmittedCalls { total, per_task }),
            tasks,
            next: match self.expansion_failure(&job).await? {
                Some(status) => Err(status),
                None => Ok(job.next_generation),
            },
        })
    }

    /// The status of a finished job's expansion task, if it has one that did not succeed.
    async fn expansion_failure(&self, job: &JobDetail) -> Result<Option<String>, Error> {
        let expansion = job.stages.get(usize::from(EXPANSION_STAGE));
        if job.next_generation.is_some() || expansion.is_none_or(|stage| stage.done > 0) {
            return Ok(None);
        }
        let id = &job.item.job;
        let mut ranges = self.client.tasks(id, Some(EXPANSION_STAGE), 0).await?;
        let status = ranges.next().await?.map(|range| range.status);
        Ok(Some(format!(
            "the job did not continue: {}",
            status.unwrap_or_default()
        )))
    }

    async fn fetch_result(&self, range: &TaskRangeListEntry) -> Result<TaskResult, Error> {
        let Some(output) = range.outputs.iter().find(|output| output.path == "results") else {
            return Ok(Err(describe_failure(range)));
        };
        let bytes = self
            .client
            .read_blob(parse_hash(&output.hash)?, &range.holders)
            .await?;
        Ok(task::decode(&bytes))
    }
}

/// The status of a task without results, followed by its standard error if that is short.
fn describe_failure(range: &TaskRangeListEntry) -> String {
    match &range.stderr {
        InlineOrBlobOutput::Text(stderr) if !stderr.trim().is_empty() => {
            // The text comes from another machine, and may end up on a terminal.
            let printable = stderr
                .trim()
                .replace(|c: char| c.is_control() && c != '\n', " ");
            format!("{}\n{printable}", range.status)
        }
        _ => range.status.clone(),
    }
}
