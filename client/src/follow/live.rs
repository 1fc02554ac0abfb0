//! Polls running tasks for new output.
//!
//! Invariant: the chunks of one stream are consecutive from its start. They may be from an attempt
//! that does not count, so the printer compares them with the task's result.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use futures::future::join_all;
use swarm_protocol::CapturedOutputContent;
use tokio::sync::mpsc;

use super::{LiveOptions, LiveOutput, TaskEvent, TaskFollower, TaskId};
use crate::frontend::OutputStream;

/// Maximum number of tasks to stream at once. The others are printed when they finish.
const STREAMED_TASKS_MAX: usize = 32;
/// The pause after a round of requests that returned no output.
const IDLE_INTERVAL: Duration = Duration::from_millis(100);
/// A stream is no longer passed on line by line when one of its lines exceeds this size.
const LINE_BYTES_MAX: usize = 1 << 20;
/// How many of the received bytes each request asks for again, to notice another attempt early.
const OVERLAP_BYTES: usize = 256;

/// One stream of a running task.
#[derive(Default)]
struct LiveStream {
    received_len: u64,
    /// The last received bytes, up to [`OVERLAP_BYTES`].
    overlap: Vec<u8>,
    /// Received bytes after the last complete line.
    partial_line: Vec<u8>,
    is_abandoned: bool,
}

/// Sends the output of the running tasks that `can_stream` accepts, until the future is dropped.
pub(super) async fn send_live_output(
    follower: &TaskFollower<'_>,
    options: LiveOptions,
    can_stream: &dyn Fn(TaskId) -> bool,
    events: &mpsc::Sender<TaskEvent>,
) -> Infallible {
    let mut tasks = BTreeMap::<TaskId, [LiveStream; 2]>::new();
    loop {
        tasks.retain(|task, _| follower.is_unsent(*task));
        let mut requests = Vec::new();
        for task in tasks_to_poll(follower, options).await {
            let streams = tasks.entry(task).or_default();
            if can_stream(task) && !streams.iter().any(|it| it.is_abandoned) {
                let [stdout, stderr] = streams.each_ref().map(LiveStream::next_offset);
                let TaskFollower { client, job, .. } = follower;
                let chunk = client.log_chunk(job, task.stage, task.index, stdout, stderr);
                requests.push(async move { (task, chunk.await) });
            }
        }
        let mut is_idle = true;
        for (task, response) in join_all(requests).await {
            let Ok(response) = response else { continue };
            for (stream, chunk) in OutputStream::BOTH
                .into_iter()
                .zip([response.stdout, response.stderr])
            {
                let Ok(CapturedOutputContent::Inline(chunk)) = chunk.content() else {
                    continue;
                };
                let state = &mut tasks.entry(task).or_default()[stream as usize];
                let bytes = state.receive(&chunk, options.by_line);
                if bytes.is_empty() {
                    continue;
                }
                is_idle = false;
                // The task may finish during the wait, and nothing may follow its result.
                if let Ok(permit) = events.reserve().await
                    && follower.is_unsent(task)
                {
                    permit.send(TaskEvent::Live(LiveOutput {
                        task,
                        stream,
                        bytes,
                    }));
                }
            }
        }
        if is_idle {
            tokio::time::sleep(IDLE_INTERVAL).await;
        }
    }
}

async fn tasks_to_poll(follower: &TaskFollower<'_>, options: LiveOptions) -> Vec<TaskId> {
    let mut tasks = follower.first_unsent();
    let has_arrays = follower.selections.iter().any(|it| it.tasks.len() > 1);
    if options.in_order {
        tasks.truncate(1);
    } else if has_arrays || tasks.len() > STREAMED_TASKS_MAX {
        tasks = follower.running_tasks(STREAMED_TASKS_MAX).await;
        tasks.truncate(STREAMED_TASKS_MAX);
    }
    tasks
}

impl LiveStream {
    const fn next_offset(&self) -> u64 {
        self.received_len - self.overlap.len() as u64
    }

    /// Takes the bytes from [`Self::next_offset`] on, and returns those that are ready to print.
    fn receive(&mut self, chunk: &[u8], by_line: bool) -> Vec<u8> {
        // A later attempt may not have caught up yet.
        let (repeated, new) = chunk.split_at(chunk.len().min(self.overlap.len()));
        if !self.overlap.starts_with(repeated) {
            self.is_abandoned = true;
            return Vec::new();
        }
        if new.is_empty() {
            return Vec::new();
        }
        self.received_len += new.len() as u64;
        self.overlap = chunk[chunk.len().saturating_sub(OVERLAP_BYTES)..].to_vec();
        self.partial_line.extend_from_slice(new);
        let ready_len = match by_line {
            true => {
                let last_newline = self.partial_line.iter().rposition(|byte| *byte == b'\n');
                last_newline.map_or(0, |position| position + 1)
            }
            false => self.partial_line.len(),
        };
        let ready = self.partial_line.drain(..ready_len).collect();
        self.is_abandoned = self.partial_line.len() > LINE_BYTES_MAX;
        ready
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_passed_on_when_they_are_complete() {
        let mut stream = LiveStream::default();
        assert_eq!(poll(&mut stream, "one\ntw"), "one\n");
        assert_eq!(poll(&mut stream, "one\ntw"), "");
        assert_eq!(poll(&mut stream, "one\ntwo\n"), "two\n");
    }

    #[test]
    fn attempt_with_the_same_output_continues_the_stream() {
        let first = "line\n".repeat(OVERLAP_BYTES);
        let mut stream = LiveStream::default();
        assert_eq!(poll(&mut stream, &first), first);
        assert_eq!(poll(&mut stream, "line\n"), "");
        assert_eq!(poll(&mut stream, &format!("{first}end\n")), "end\n");
    }

    #[test]
    fn attempt_with_other_output_is_not_spliced_in() {
        let mut stream = LiveStream::default();
        assert_eq!(poll(&mut stream, "busy\n"), "busy\n");
        assert_eq!(poll(&mut stream, "123456789\n"), "");
        assert!(stream.is_abandoned);
    }

    /// Polls a task that has printed `output` so far.
    fn poll(stream: &mut LiveStream, output: &str) -> String {
        let chunk = output
            .get(stream.next_offset() as usize..)
            .unwrap_or_default();
        String::from_utf8(stream.receive(chunk.as_bytes(), true)).unwrap()
    }
}
