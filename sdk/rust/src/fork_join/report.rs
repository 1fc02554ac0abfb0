//! The formats in which a worker exchanges unfinished calls with the node, which joins them between
//! generations. `docs/design.md` specifies them.
//!
//! Payloads and results are opaque text to the node. Here they are hex-encoded CBOR.

use std::io;

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use serde_json::json;

use super::{ReplayableCall, RunEnding};
use crate::outcomes::{CallOrigin, CallRecord};
use crate::task;

/// The output in which a task reports on its calls.
pub(crate) const REPORT_FILE: &str = "swarm-calls.jsonl";

/// The item of a task that the node created from runnable calls.
#[derive(Deserialize)]
pub(crate) struct CallTaskItem {
    pub(crate) calls: Vec<ScheduledCall>,
}

/// A child's first run, or the replay of a parent.
#[derive(Deserialize)]
pub(crate) struct ScheduledCall {
    payload: String,
    results: Vec<String>,
    /// Present if the outcome goes to the job's caller instead of a parent.
    pub(crate) origin: Option<CallOrigin>,
    aborted: Option<String>,
}

/// What a task has to tell the job's caller and the node about its calls.
#[derive(Default)]
pub(crate) struct TaskReport {
    /// For the caller.
    pub(crate) records: Vec<CallRecord>,
    /// For the node: the content of [`REPORT_FILE`].
    pub(crate) lines: String,
}

impl ScheduledCall {
    pub(crate) fn run(self) -> io::Result<RunEnding> {
        let mut call: ReplayableCall =
            task::decode(&decode_hex(&self.payload)?).map_err(io::Error::other)?;
        if let Some(reason) = self.aborted {
            return Ok(call.abort(&reason));
        }
        let outcomes = self.results.iter().map(|text| decode_hex(text));
        call.resume_with(outcomes.collect::<io::Result<_>>()?);
        Ok(call.run())
    }
}

impl TaskReport {
    /// Adds a call that was submitted or spawned, and has run for the first time.
    pub(crate) fn add_submitted(&mut self, position: usize, ending: RunEnding) {
        self.records.push(match &ending {
            RunEnding::Finished(outcome) => CallRecord::Finished(ByteBuf::from(&outcome[..])),
            RunEnding::Suspended { .. } => CallRecord::Suspended,
        });
        self.add_fork(position, ending);
    }

    /// Adds a call that the node scheduled.
    pub(crate) fn add_scheduled(
        &mut self,
        position: usize,
        origin: Option<CallOrigin>,
        ending: RunEnding,
    ) {
        let RunEnding::Finished(outcome) = ending else {
            return self.add_fork(position, ending);
        };
        let result = match origin {
            Some(origin) => {
                let record = CallRecord::Resumed(origin, outcome.into());
                self.records.push(record);
                String::new()
            }
            None => hex::encode(outcome),
        };
        self.add_line(&json!({ "return": { "position": position, "result": result } }));
    }

    fn add_fork(&mut self, position: usize, ending: RunEnding) {
        let RunEnding::Suspended { parent, children } = ending else {
            return;
        };
        let children: Vec<_> = children
            .into_iter()
            .map(|child| encode_payload(&ReplayableCall::new(child)))
            .collect();
        let payload = encode_payload(&parent);
        let fork = json!({ "position": position, "payload": payload, "children": children });
        self.add_line(&json!({ "fork": fork }));
    }

    fn add_line(&mut self, line: &serde_json::Value) {
        self.lines += &line.to_string();
        self.lines.push('\n');
    }
}

fn encode_payload(call: &impl Serialize) -> String {
    hex::encode(task::encode(call).expect("strings, numbers and bytes always serialize"))
}

fn decode_hex(text: &str) -> io::Result<ByteBuf> {
    hex::decode(text)
        .map(ByteBuf::from)
        .map_err(io::Error::other)
}
