//! Reports why a job is stalled, as soon as a reason is known and again when it changes.
//!
//! See also: `explain`, through which the node determines the reasons.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_api::display::{format_download, sanitize};
use swarm_api::view::{JobListEntry, JobStatusExplanation, UnfinishedJobReason};
use tokio::time::Instant;

use crate::SwarmClient;

/// Delay before the first stall check. Most jobs finish sooner.
const FIRST_POLL_DELAY: Duration = Duration::from_secs(1);
/// Longest interval between stall checks while no tasks are finishing.
const STALLED_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between stall checks while tasks are finishing, since other tasks may still be blocked.
const ACTIVE_POLL_INTERVAL: Duration = Duration::from_secs(30);
/// Interval between stall checks while a node downloads, whose progress they show.
const DOWNLOAD_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long tasks wait for a download before that is reported outside the progress line.
const REPORTED_DOWNLOAD_MS_MIN: u64 = 5000;
/// Timeout for one `explain` request. The next poll retries.
const EXPLAIN_TIMEOUT: Duration = Duration::from_secs(3);

/// Stall causes that the user can act on, which are always reported.
const BLOCKING_CAUSES: [&str; 7] = [
    "waits_for_majority",
    "no_node",
    "nodes_full",
    "nodes_gone",
    "blobs_missing",
    "inputs_offline",
    "unreachable",
];
/// Causes that show tasks on their way to a result.
/// A job with a concurrency limit also waits for its quota when it starts.
const ACTIVE_CAUSES: [&str; 5] = [
    "parallel_reached",
    "starting",
    "running",
    "recording",
    "waits_for_majority",
];
/// Transient stall causes, which are reported only while none of the job's tasks is running.
const TRANSIENT_CAUSES: [&str; 4] = ["backing_off", "behind", "busy", "avoids"];

/// Polls the node for reasons why a job is stalled, and reports each reason once.
#[derive(Debug)]
pub struct StalledJobMonitor {
    /// Whether the job runs on an embedded node.
    embedded: bool,
    is_blocked: bool,
    is_unschedulable: bool,
    unrunnable_reason: Option<String>,
    started: Instant,
    next_poll: Instant,
    /// The number of finished tasks at the last poll.
    finished: u64,
    reported: BTreeSet<String>,
    /// What one of the job's nodes was downloading at the last poll.
    download: Option<String>,
}

impl StalledJobMonitor {
    pub fn new(embedded: bool) -> Self {
        let next_poll = Instant::now() + FIRST_POLL_DELAY;
        Self {
            embedded,
            is_blocked: false,
            is_unschedulable: false,
            unrunnable_reason: None,
            started: Instant::now(),
            next_poll,
            finished: 0,
            reported: BTreeSet::new(),
            download: None,
        }
    }

    /// Returns the time until the next poll is due.
    pub fn time_until_poll(&self) -> Duration {
        self.next_poll.saturating_duration_since(Instant::now())
    }

    /// Polls the node if a poll is due or `force` is set. Returns any new stall reasons with a
    /// hint.
    pub async fn poll(
        &mut self,
        client: &SwarmClient,
        job: &JobListEntry,
        force: bool,
    ) -> Option<String> {
        if !(force || self.time_until_poll().is_zero()) {
            return None;
        }
        let is_progressing =
            std::mem::replace(&mut self.finished, job.finished()) != job.finished();
        // Stall reasons are only advisory, so errors are ignored.
        let response = tokio::time::timeout(EXPLAIN_TIMEOUT, client.explain(&job.job, None)).await;
        let explanation = response.ok().and_then(Result::ok);
        let mut reasons = explanation.iter().flat_map(|it| &it.reasons);
        self.download = reasons.find_map(|it| download_of(it, 0));
        self.next_poll = Instant::now()
            + match (&self.download, is_progressing) {
                (Some(_), _) => DOWNLOAD_POLL_INTERVAL,
                (None, true) => ACTIVE_POLL_INTERVAL,
                (None, false) => self
                    .started
                    .elapsed()
                    .clamp(FIRST_POLL_DELAY, STALLED_POLL_INTERVAL),
            };
        self.report_new_reasons(&explanation?)
    }

    /// Says which node is downloading software or inputs, and how far it is.
    pub fn download(&self) -> Option<&str> {
        self.download.as_deref()
    }

    /// Returns whether the latest report has a cause that the user can act on.
    pub const fn is_blocked(&self) -> bool {
        self.is_blocked
    }

    /// Returns whether waiting for the job is pointless because no node can run it, and either it
    /// runs on an in-process node, which no other can join, or it needs a program that no machine
    /// has, which is usually a typo.
    pub const fn is_unschedulable(&self) -> bool {
        self.is_unschedulable
    }

    /// Returns why no node of the swarm can run the job's remaining tasks, if the last poll found
    /// that, and found no task that is running or waiting for a busy node.
    pub const fn take_unrunnable_reason(&mut self) -> Option<String> {
        self.unrunnable_reason.take()
    }

    fn report_new_reasons(&mut self, explanation: &JobStatusExplanation) -> Option<String> {
        let JobStatusExplanation {
            id, reasons, hint, ..
        } = explanation;
        let is_running = reasons.iter().any(|reason| cause(reason) == "running");
        let is_relevant = |reason: &&UnfinishedJobReason| {
            BLOCKING_CAUSES.contains(&cause(reason))
                || (!is_running && TRANSIENT_CAUSES.contains(&cause(reason)))
                || download_of(reason, REPORTED_DOWNLOAD_MS_MIN).is_some()
        };
        // A report that the swarm has no nodes at all does not make the job unschedulable, because
        // a node that has just started does not list itself yet.
        let lacks_capable_node = |reason: &UnfinishedJobReason| {
            cause(reason) == "no_node" && reason.evidence.get("lacks") != Some(&"nodes".into())
        };
        let lacks_program = |reason: &UnfinishedJobReason| {
            let lacking = reason.evidence.get("lacks").and_then(|it| it.as_str());
            matches!(lacking, Some("command" | "environment"))
        };
        self.is_unschedulable = reasons
            .iter()
            .any(|reason| lacks_capable_node(reason) && (self.embedded || lacks_program(reason)));
        let can_progress = |reason: &UnfinishedJobReason| {
            ACTIVE_CAUSES.contains(&cause(reason)) || TRANSIENT_CAUSES.contains(&cause(reason))
        };
        self.unrunnable_reason = reasons
            .iter()
            .find(|reason| lacks_capable_node(reason))
            .filter(|_| !reasons.iter().any(can_progress))
            .map(|reason| sanitize(&reason.text));
        let new: Vec<&UnfinishedJobReason> = reasons
            .iter()
            .filter(is_relevant)
            .filter(|reason| self.reported.insert(dedup_key(reason)))
            .collect();
        let lines: String = new
            .iter()
            .map(|reason| format!("{id} is waiting: {}\n", sanitize(&reason.text)))
            .collect();
        // Omit the hint for an embedded node, for an unschedulable job, whose wait ends with an
        // error that has its own hint, and if the only remedy is to keep waiting.
        self.is_blocked = new.iter().any(|it| BLOCKING_CAUSES.contains(&cause(it)));
        let lines = if self.embedded || self.is_unschedulable || !self.is_blocked {
            lines.trim_end().to_owned()
        } else {
            format!("{lines}hint: {hint}")
        };
        (!new.is_empty()).then_some(lines)
    }
}

fn cause(reason: &UnfinishedJobReason) -> &str {
    reason
        .evidence
        .get("cause")
        .and_then(|cause| cause.as_str())
        .unwrap_or_default()
}

/// Describes the first download for which a reason's tasks have waited for at least `waited_ms_min`.
fn download_of(reason: &UnfinishedJobReason, waited_ms_min: u64) -> Option<String> {
    let nodes = reason.evidence.get("nodes")?.as_array()?;
    let mut waiting = nodes
        .iter()
        .filter(|it| it["since_ms"].as_u64() >= Some(waited_ms_min));
    waiting.find_map(|node| {
        let download = serde_json::from_value(node.get("download")?.clone()).ok()?;
        let name = sanitize(node["node"]["name"].as_str()?);
        Some(format!("{name} is {}", format_download(download)))
    })
}

/// Returns a key for deduplicating reasons. Transient causes are keyed by stage, because their text
/// contains times that change with every response.
fn dedup_key(reason: &UnfinishedJobReason) -> String {
    let cause = cause(reason);
    let stage = reason
        .evidence
        .get("stage")
        .and_then(|stage| stage.as_str())
        .unwrap_or_default();
    if TRANSIENT_CAUSES.contains(&cause) || cause == "running" {
        format!("{stage} {cause}")
    } else {
        reason.text.clone()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use swarm_protocol::JobState;

    use super::*;

    fn explained(reasons: &[(&str, &str)]) -> JobStatusExplanation {
        let reason = |(cause, text): &(&str, &str)| UnfinishedJobReason {
            text: (*text).to_owned(),
            evidence: json!({ "cause": cause, "stage": "main" })
                .as_object()
                .unwrap()
                .clone(),
        };
        JobStatusExplanation {
            id: "a-1".into(),
            job: String::new(),
            state: JobState::Running,
            done: 0,
            tasks: 1,
            reasons: reasons.iter().map(reason).collect(),
            unsampled_shards: std::collections::BTreeMap::new(),
            hint: "run `swarm nodes`".into(),
            remedy: None,
            exclusions: Default::default(),
        }
    }

    #[test]
    fn reason_is_reported_once_until_it_changes() {
        let mut waiting = StalledJobMonitor::new(false);
        let mut report = |cause, text| waiting.report_new_reasons(&explained(&[(cause, text)]));
        assert_eq!(report("starting", "about to start"), None);
        assert_eq!(report("parallel_reached", "2 is reached"), None);
        assert_eq!(
            report("no_node", "no gpu (1 node)").as_deref(),
            Some("a-1 is waiting: no gpu (1 node)\nhint: run `swarm nodes`")
        );
        assert_eq!(report("no_node", "no gpu (1 node)"), None);
        assert!(report("no_node", "no gpu (2 nodes)").is_some());
        assert!(report("busy", "free in 20 s").is_some());
        assert_eq!(report("busy", "free in 10 s"), None);
    }

    #[test]
    fn only_blocking_causes_are_reported_while_tasks_run() {
        let both = explained(&[
            ("no_node", "no gpu"),
            ("busy", "free in 1 s"),
            ("running", "since 1 s"),
        ]);
        assert_eq!(
            StalledJobMonitor::new(false)
                .report_new_reasons(&both)
                .as_deref(),
            Some("a-1 is waiting: no gpu\nhint: run `swarm nodes`")
        );
        let mut embedded = StalledJobMonitor::new(true);
        assert_eq!(
            embedded.report_new_reasons(&both).as_deref(),
            Some("a-1 is waiting: no gpu")
        );
        assert!(embedded.is_unschedulable());
    }
}
