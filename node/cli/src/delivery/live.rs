//! Streams the output of running tasks, for `--line-buffer`, `--ungroup` and a single task on a
//! terminal.
//!
//! Invariant: the chunks of one stream are consecutive from its start. Streaming is best effort:
//! `printer` compares what was streamed with the task's result, and prints the rest from there.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io::{self, IsTerminal};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::join_all;
use swarm_api::RemoteNodeClient;
use swarm_api::view::LogChunkResponse;
use swarm_protocol::CapturedOutputContent;
use swarm_protocol::workspace::CommandPart;
use swarm_protocol::workspace::OutputGrouping;
use tokio::sync::mpsc;

use super::WorkspaceJob;
use super::console::OutputStream;
use super::worker::DeliveryEvent;

/// Maximum number of tasks to stream at once. The others are printed when they finish.
const STREAMED_TASKS_MAX: usize = 32;
/// The pause after a round of requests that returned no output.
const IDLE_INTERVAL: Duration = Duration::from_millis(100);
/// A task stops being streamed line by line when one of its lines exceeds this size.
const LINE_BYTES_MAX: usize = 1 << 20;

/// Polls running tasks for new output.
pub(super) struct LiveOutputFeed<'a> {
    client: &'a RemoteNodeClient,
    id: &'a str,
    job: &'a WorkspaceJob,
    /// The position of the first task whose result the worker has not received.
    first_unfinished: &'a AtomicUsize,
    tasks: BTreeMap<usize, StreamedTask>,
}

#[derive(Default)]
struct StreamedTask {
    node: Option<String>,
    received: [u64; 2],
    /// Received bytes after the last complete line.
    partial_lines: [Vec<u8>; 2],
    is_abandoned: bool,
}

/// Returns whether the output of running tasks is streamed. It is not with `--retries`, because
/// only the last attempt's output counts.
pub(super) fn is_streamed(job: &WorkspaceJob) -> bool {
    let is_requested = !matches!(job.plan.output.grouping, OutputGrouping::Grouped);
    let is_watched = job.position_count() == 1 && io::stdout().is_terminal();
    (is_requested || is_watched) && job.manifest.attempts_max <= 1
}

/// Returns whether a task's output can be formatted before its report says where each command's
/// output ends and which slot it had.
fn can_stream(job: &WorkspaceJob, position: usize) -> bool {
    let prints_lines = job.plan.output.verbose || job.plan.output.trace;
    match &job.task(position).commands[..] {
        [command] => !(prints_lines && command.line.contains(&CommandPart::SlotNumber)),
        commands => {
            let mut labels = commands.iter().filter_map(|command| job.label(command));
            !prints_lines && labels.all(|label| label.tag.is_none())
        }
    }
}

impl<'a> LiveOutputFeed<'a> {
    pub(super) const fn new(
        client: &'a RemoteNodeClient,
        id: &'a str,
        job: &'a WorkspaceJob,
        first_unfinished: &'a AtomicUsize,
    ) -> Self {
        Self {
            client,
            id,
            job,
            first_unfinished,
            tasks: BTreeMap::new(),
        }
    }

    /// Sends live output to the worker, if the job asks for it, until the future is dropped.
    pub(super) async fn send_to(mut self, events: &mpsc::Sender<DeliveryEvent>) -> Infallible {
        if !is_streamed(self.job) {
            return std::future::pending().await;
        }
        loop {
            let chunks = self.poll().await;
            if chunks.is_empty() {
                tokio::time::sleep(IDLE_INTERVAL).await;
            }
            for chunk in chunks {
                let _worker_ended = events.send(chunk).await;
            }
        }
    }

    async fn poll(&mut self) -> Vec<DeliveryEvent> {
        let first = self.first_unfinished.load(Ordering::Relaxed);
        self.tasks = self.tasks.split_off(&first);
        let (client, id, job) = (self.client, self.id, self.job);
        let mut requests = Vec::new();
        for position in self.running_tasks(first).await {
            let task = self.tasks.entry(position).or_default();
            if task.is_abandoned || !can_stream(job, position) {
                continue;
            }
            let ((stage, index), [stdout, stderr]) = (job.stage_and_index(position), task.received);
            requests.push(async move {
                (
                    position,
                    client.log_chunk(id, stage, index, stdout, stderr).await,
                )
            });
        }
        let is_by_line = job.position_count() > 1
            && (matches!(job.plan.output.grouping, OutputGrouping::Lines) || job.stage_count() > 1);
        let mut events = Vec::new();
        for (position, response) in join_all(requests).await {
            let Ok(response) = response else { continue };
            let ready = self
                .tasks
                .entry(position)
                .or_default()
                .receive(response, is_by_line);
            for (stream, bytes) in OutputStream::BOTH.into_iter().zip(ready) {
                if !bytes.is_empty() {
                    events.push(DeliveryEvent::LiveOutput {
                        position,
                        stream,
                        bytes,
                    });
                }
            }
        }
        events
    }

    async fn running_tasks(&self, first: usize) -> Vec<usize> {
        let count = self.job.position_count();
        if first >= count {
            return Vec::new();
        }
        if self.job.plan.output.keep_order || count == 1 {
            return vec![first];
        }
        if self.job.tasks.len() == 1 {
            return (first..count).take(STREAMED_TASKS_MAX).collect();
        }
        let (stage, from) = self.job.stage_and_index(first);
        let running = self.client.running(self.id, stage, from).await;
        let running = running.into_iter().flat_map(|list| list.items);
        let mut positions: Vec<usize> = running
            .filter_map(|it| self.job.position(stage, it.task))
            .collect();
        // A task that runs on two nodes is listed twice.
        positions.dedup();
        positions.truncate(STREAMED_TASKS_MAX);
        positions
    }
}

impl StreamedTask {
    /// Returns the bytes of standard output and standard error that are ready to print.
    fn receive(&mut self, response: LogChunkResponse, is_by_line: bool) -> [Vec<u8>; 2] {
        let mut ready = [Vec::new(), Vec::new()];
        let Some(node) = response.node else {
            return ready;
        };
        if *self.node.get_or_insert_with(|| node.clone()) != node {
            // The offsets refer to the output of another attempt.
            self.is_abandoned = true;
            return ready;
        }
        for (stream, chunk) in [response.stdout, response.stderr].iter().enumerate() {
            let Ok(CapturedOutputContent::Inline(bytes)) = chunk.content() else {
                continue;
            };
            self.received[stream] += bytes.len() as u64;
            let pending = &mut self.partial_lines[stream];
            pending.extend(bytes);
            let ready_len = match is_by_line {
                true => pending
                    .iter()
                    .rposition(|byte| *byte == b'\n')
                    .map_or(0, |last| last + 1),
                false => pending.len(),
            };
            ready[stream] = pending.drain(..ready_len).collect();
            self.is_abandoned |= pending.len() > LINE_BYTES_MAX;
        }
        ready
    }
}

#[cfg(test)]
mod tests {
    use swarm_api::view::InlineOrBlobOutput;

    use super::*;

    #[test]
    fn only_complete_lines_of_one_attempt_are_streamed() {
        let mut task = StreamedTask::default();
        let mut receive = |node: &str, text: &str| {
            let response = LogChunkResponse {
                runs: true,
                node: Some(node.into()),
                stdout: InlineOrBlobOutput::Text(text.into()),
                stderr: InlineOrBlobOutput::default(),
            };
            let [stdout, _] = task.receive(response, true);
            String::from_utf8(stdout).unwrap()
        };
        assert_eq!(receive("anna", "a\nb"), "a\n");
        assert_eq!(receive("anna", "c\nd"), "bc\n");
        assert_eq!(receive("ben", "e\n"), "");
        assert!(task.is_abandoned);
    }
}
