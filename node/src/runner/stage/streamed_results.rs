//! Turns the result of a server's batch into one that travels on its stream, and is never stored.
//!
//! Invariant: a result that is large, changes files, or does not come from the worker's response is
//! left to `results`, so that it is recorded, replicated and retried like any other.

use std::collections::BTreeMap;
use std::io::{self, Read};

use serde_bytes::ByteBuf;
use swarm_executor::TaskResult;
use swarm_protocol::{AttemptStatus, INLINE_RESULT_FILE};

use super::TaskFiles;
use crate::call_routers::{BATCH_BYTES_MAX, BatchResult};
use crate::runner::outputs::read_small_outputs;

impl TaskFiles {
    /// Returns the result with the files that the task has written, unless it must be recorded.
    pub(in crate::runner) fn to_streamed_result(&self, result: &TaskResult) -> Option<BatchResult> {
        let AttemptStatus::Exited(exit_code) = result.finished.status else {
            return None;
        };
        if result.finished.captured.iter().any(|it| it.is_truncated) {
            return None;
        }
        let changes = match &result.changes {
            Some(archive) => Some(archive.access_log_only()?),
            None => None,
        };
        let [stdout, stderr] = result.output.clone();
        let len = stdout.len + stderr.len + changes.map_or(0, |it| it.len() as u64);
        let bytes_left = (BATCH_BYTES_MAX as u64).checked_sub(len)?;
        let declared = self.outputs.iter().map(|it| it.path.as_str());
        let paths = declared.chain([INLINE_RESULT_FILE]);
        let outputs = read_small_outputs(self.out_dir.as_ref()?.path(), paths, bytes_left)?;
        // A worker that has exited instead of responding has written none.
        (!outputs.is_empty()).then_some(BatchResult {
            exit_code,
            outputs: BTreeMap::from_iter(outputs.into_iter().map(|(path, it)| (path, it.into()))),
            stdout: read_all(stdout).ok()?,
            stderr: read_all(stderr).ok()?,
            changes: changes.map(ByteBuf::from),
            is_last: false,
        })
    }
}

fn read_all(mut source: impl Read) -> io::Result<ByteBuf> {
    let mut bytes = Vec::new();
    source.read_to_end(&mut bytes)?;
    Ok(bytes.into())
}
