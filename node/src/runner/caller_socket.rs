//! The socket through which a Python call reaches the locks and queues of its caller.
//!
//! Each connection becomes a stream to the router in the job's [`SHARED_OBJECTS_LABEL`]. The router
//! and the worker take turns to send a message, each after its length. The node does not read them.
//!
//! Invariants:
//! - The streams close when the task ends, so that the caller can release its locks.
//! - The caller learns what the task may have missed with the first message that could depend on it.
//!
//! [`SHARED_OBJECTS_LABEL`]: crate::call_routers::SHARED_OBJECTS_LABEL

use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;

use futures::{SinkExt as _, StreamExt as _};
use swarm_protocol::workspace::{AccessLog, WorkspaceReport};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio_util::codec::LengthDelimitedCodec;

use super::server::RouterConnector;
use crate::call_routers::{BATCH_BYTES_MAX, BatchResult, ServerEnd};

/// The socket's name among the task's inputs.
const SOCKET_FILE: &str = "caller";

/// Returns what a task may have missed so far, if it is traced.
pub(super) type ReadAccessLogFn = Arc<dyn Fn() -> Option<AccessLog> + Send + Sync>;

/// Relays the connections of one task until it is dropped.
pub(super) struct CallerSocket {
    _listener: JoinSet<()>,
}

impl CallerSocket {
    pub(super) fn listen(
        inputs: &Path,
        router: &RouterConnector,
        task: u32,
        read_log: ReadAccessLogFn,
    ) -> io::Result<Self> {
        // The directory's own path may be too long for a socket address.
        let directory = File::open(inputs)?;
        let path = format!("/proc/self/fd/{}/{SOCKET_FILE}", directory.as_raw_fd());
        let _runtime = router.runtime.enter();
        let listener = UnixListener::bind(&path)?;
        // The sandbox may have another user. Only it and the node can reach the directory.
        fs::set_permissions(&path, Permissions::from_mode(0o666))?;
        let mut accepting = JoinSet::new();
        accepting.spawn(accept(listener, router.clone(), task, read_log));
        Ok(Self {
            _listener: accepting,
        })
    }
}

async fn accept(
    listener: UnixListener,
    router: RouterConnector,
    task: u32,
    read_log: ReadAccessLogFn,
) {
    let mut relays = JoinSet::new();
    while let Ok((worker, _)) = listener.accept().await {
        while relays.try_join_next().is_some() {}
        let (connecting, read_log) = (router.open_stream(task), Arc::clone(&read_log));
        relays.spawn(async move { relay(worker, connecting.await?, read_log).await });
    }
}

/// Returns once either side has closed.
async fn relay(worker: UnixStream, mut caller: ServerEnd, read_log: ReadAccessLogFn) -> Option<()> {
    let mut worker = LengthDelimitedCodec::builder()
        .max_frame_length(BATCH_BYTES_MAX)
        .new_framed(worker);
    let mut known_log = Some(AccessLog::default());
    loop {
        let message = caller.batches.recv().await?;
        worker.send(message.as_slice()).await.ok()?;
        let stdout = worker.next().await?.ok()?.to_vec().into();
        let log = read_log();
        let mut changes = None;
        if log != known_log {
            known_log.clone_from(&log);
            let report = WorkspaceReport {
                accesses: log,
                ..WorkspaceReport::default()
            };
            changes = Some(report.encode_header()?.into());
        }
        let answer = BatchResult {
            stdout,
            changes,
            ..BatchResult::default()
        };
        caller.results.send(answer).await.ok()?;
    }
}
