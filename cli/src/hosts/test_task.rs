//! Runs one task on a new node, to show that work reaches it and results come back.

use std::io::Write as _;
use std::time::Duration;

use swarm_api::view::NodeListEntry;
use swarm_api::{ApiError, ErrorCode};
use swarm_client::SwarmClient;
use swarm_client::submit::{SubmissionMode, upload_and_submit};
use swarm_jobfile::JobFileTable;
use swarm_protocol::JobState;
use tempfile::NamedTempFile;

use crate::job_options::invalid_job;
use crate::submit::{PublishedModuleResolver, parse_value};

const TASK_TIMEOUT: Duration = Duration::from_secs(120);
/// `(module (memory (export "memory") 1) (func (export "_start")))`
const EMPTY_MODULE: &[u8] = b"\0asm\x01\0\0\0\x01\x04\x01\x60\0\0\x03\x02\x01\0\x05\x03\x01\0\x01\
    \x07\x13\x02\x06memory\x02\0\x06_start\0\0\x0a\x04\x01\x02\0\x0b";

/// Runs a command on `node`, or a module if it does not run every command. Removes a job that succeeds.
pub(super) async fn run_test_task(
    client: &SwarmClient,
    node: &NodeListEntry,
) -> Result<(), ApiError> {
    let module = NamedTempFile::with_suffix(".wasm")
        .and_then(|mut file| file.write_all(EMPTY_MODULE).map(|()| file));
    let module = module.map_err(|error| {
        ApiError::with_cause(ErrorCode::Failed, "cannot write a temporary file", &error)
    })?;
    let program = match node.command_limitation {
        None => JobFileTable::new().with("command", vec!["true"]),
        Some(_) => JobFileTable::new().with("wasm", module.path().display().to_string()),
    };
    let placement = JobFileTable::new().with("require", vec![format!("node = {}", node.id)]);
    let job = JobFileTable::new()
        .with("name", "swarm-add")
        .with("priority", 100_u32)
        .with(
            "task",
            JobFileTable::new().with("test", program.with("where", placement)),
        );
    let plan = parse_value(&job, &PublishedModuleResolver::Unavailable)
        .map_err(|error| invalid_job(&error))?;
    let submitted = upload_and_submit(client, &plan, &[], SubmissionMode::Attached).await?;
    let state = client
        .wait_attached(&submitted.job, TASK_TIMEOUT.as_millis())
        .await?
        .item
        .state;
    if state == JobState::Done {
        let _expires_otherwise = client.remove_job(&submitted.job, true).await;
        return Ok(());
    }
    let message = match state {
        JobState::Failed => "it has joined, but a test task has failed there".to_owned(),
        _ => format!(
            "it has joined, but has not run a test task within {} s",
            TASK_TIMEOUT.as_secs()
        ),
    };
    Err(ApiError::new(ErrorCode::Failed, message)
        .hint(format!("run `swarm explain {}`", submitted.id)))
}
