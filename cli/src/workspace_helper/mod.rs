//! `swarm workspace-helper`: packs environments, captures workspaces and applies their changes for
//! an SDK.
//!
//! An SDK starts one helper per process, since what the helper remembers between submissions makes
//! them cheap. Each line of standard input is a JSON request. It is answered with any number of
//! `notice` lines, and then a `result` or an `error`. The helper exits at the end of its input.
//!
//! Invariant: requests are handled one at a time, so a capture sees all of a task's changes or none.
//!
//! See also: `sdk/python/src/swarm/_workspace.py` is the other side.

mod capture;
mod deliver;
mod frontend;

use std::ffi::OsString;
use std::io::{self, BufRead as _, Write as _};
use std::os::unix::ffi::OsStringExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use swarm_api::{ApiError, ErrorCode};
use swarm_client::SwarmClient;
use swarm_client::blocking::blocking;
use swarm_client::environment::{PackContext, PackRequest};
use swarm_client::frontend::Notice;
use swarm_jobfile::JobFileTable;
use tokio::runtime::Handle;

use self::capture::{CaptureCallsRequest, CaptureCallsResponse, WorkspaceUploader};
use self::deliver::{ChangeDeliverer, DeliverRequest, DeliverResponse};
use self::frontend::HelperFrontend;

/// How long an idle helper keeps journals locked, which another process may need for the same job.
const JOURNAL_IDLE_TIMEOUT: Duration = Duration::from_millis(200);

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum HelperRequest {
    Capture(Box<CaptureCallsRequest>),
    Deliver(Box<DeliverRequest>),
    /// Asks to which files the same request would append as a `Deliver`.
    ListAppends(Box<DeliverRequest>),
    /// Asks whether a running task has missed a file. Its changes are only its access log.
    CheckRunning(Box<DeliverRequest>),
    Pack(Box<PackSoftwareRequest>),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PackSoftwareRequest {
    working_directory: ByteString,
    variables: Vec<(ByteString, ByteString)>,
    software: PackRequest,
}

#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
enum HelperReply {
    Notice(Notice),
    Result(HelperResult),
    Error(ApiError),
}

#[derive(Serialize)]
#[serde(untagged)]
enum HelperResult {
    Captured(CaptureCallsResponse),
    Delivered(DeliverResponse),
    Appends {
        paths: Vec<ByteString>,
    },
    Checked {
        has_missed: bool,
    },
    /// The value of the job file key `environment`.
    Packed(JobFileTable),
}

/// Bytes in JSON, each as the character with its value, since paths need not be UTF-8.
#[derive(Clone, PartialEq, Eq, Deserialize, Serialize)]
#[serde(try_from = "String", into = "String")]
struct ByteString(OsString);

/// The local node, for a thread outside the async runtime.
struct BlockingNodeClient {
    client: SwarmClient,
    runtime: Handle,
}

/// Runs `swarm workspace-helper`.
pub(crate) async fn serve(node_dir: &Path) -> Result<(), ApiError> {
    let node = BlockingNodeClient {
        client: SwarmClient::new(node_dir, Arc::new(HelperFrontend)),
        runtime: Handle::current(),
    };
    let served = blocking(move || handle_requests(&node)).await;
    served.map_err(|error| {
        let context = "cannot communicate with the process that started the helper";
        ApiError::with_cause(ErrorCode::Failed, context, &error)
    })
}

fn handle_requests(node: &BlockingNodeClient) -> io::Result<()> {
    let (sender, lines) = mpsc::sync_channel(0);
    let read_lines = move || {
        io::stdin()
            .lock()
            .lines()
            .try_for_each(|line| sender.send(line))
    };
    thread::Builder::new().spawn(read_lines)?;
    let mut uploader = WorkspaceUploader::new(node);
    let mut deliverer = ChangeDeliverer::new(node);
    loop {
        let line = match lines.recv_timeout(JOURNAL_IDLE_TIMEOUT) {
            Err(RecvTimeoutError::Timeout) => {
                deliverer.close_journals();
                lines.recv().ok()
            }
            received => received.ok(),
        };
        let Some(line) = line.transpose()? else {
            return Ok(());
        };
        let result = parse_request(&line).and_then(|request| match request {
            HelperRequest::Capture(request) => {
                let (response, workspace) = uploader.capture(*request)?;
                deliverer.remember_manifest(&workspace);
                Ok(HelperResult::Captured(response))
            }
            HelperRequest::Deliver(request) => {
                deliverer.deliver(&request).map(HelperResult::Delivered)
            }
            HelperRequest::ListAppends(request) => deliverer
                .list_appends(&request)
                .map(|paths| HelperResult::Appends { paths }),
            HelperRequest::CheckRunning(request) => deliverer
                .has_missed_so_far(&request)
                .map(|has_missed| HelperResult::Checked { has_missed }),
            HelperRequest::Pack(request) => pack(node, *request).map(HelperResult::Packed),
        });
        match reply(&result.map_or_else(HelperReply::Error, HelperReply::Result)) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
            written => written?,
        }
    }
}

fn pack(node: &BlockingNodeClient, request: PackSoftwareRequest) -> Result<JobFileTable, ApiError> {
    let variables = request.variables.into_iter();
    let context = PackContext {
        working_directory: request.working_directory.0.into(),
        variables: variables.map(|(name, value)| (name.0, value.0)).collect(),
    };
    node.runtime
        .block_on(request.software.pack(&node.client, context))
}

fn parse_request(line: &str) -> Result<HelperRequest, ApiError> {
    serde_json::from_str(line).map_err(|error| {
        ApiError::with_cause(ErrorCode::Usage, "cannot read the SDK's request", &error)
            .hint("install the same version of the SDK and of the `swarm` command")
    })
}

fn reply(reply: &HelperReply) -> io::Result<()> {
    let mut line = serde_json::to_vec(reply)?;
    line.push(b'\n');
    let mut stdout = io::stdout().lock();
    stdout.write_all(&line)?;
    stdout.flush()
}

impl TryFrom<String> for ByteString {
    type Error = std::char::TryFromCharError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let bytes = text.chars().map(u8::try_from).collect::<Result<_, _>>()?;
        Ok(Self(OsString::from_vec(bytes)))
    }
}

impl From<ByteString> for String {
    fn from(bytes: ByteString) -> Self {
        bytes.0.into_vec().into_iter().map(char::from).collect()
    }
}
