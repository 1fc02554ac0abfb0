//! Shared formatting of values for users: IDs, sizes, durations, and the reasons why a job is
//! waiting.
//!
//! See also: `swarm_protocol::reasons` computes the reasons; the CLI and the API server render
//! tables and JSON.

use std::fmt::Debug;

use bytesize::ByteSize;
use swarm_protocol::reasons::{
    DownloadContent, DownloadProgress, FullNode, NodeIdAndName, OfflineNode, PausedNode,
    RunningTasksSummary, TaskStateCause, TaskStateExplanation,
};
use swarm_protocol::{AttemptStatus, COMMAND_STAGE_NAME, JobId, PauseReason};

/// The maximum number of characters of an array item that a message quotes.
const ITEM_CHARS_MAX: usize = 80;
/// The number of hex digits in a short job ID. Among a million jobs with the same name, the
/// probability of a collision is 0.2%.
pub(crate) const SHORT_ID_DIGITS: usize = 12;
/// The minimum length of an ID prefix. Anything shorter could be a number or part of a name.
pub const ID_DIGITS_MIN: usize = 6;
/// The maximum number of names that a message lists.
const LISTED_NAMES_MAX: usize = 8;

/// Formats a job's short ID: `NAME-xxxxxxxxxxxx`.
pub fn short_id(name: &str, job: JobId) -> String {
    format!("{name}-{}", short_hex(&job.to_hex()))
}

/// Formats an enum variant as its lowercase name.
pub fn variant_name(state: &impl Debug) -> String {
    format!("{state:?}").to_lowercase()
}

/// Returns a prefix of a hex ID that is long enough to distinguish jobs.
pub fn short_hex(hex: &str) -> &str {
    hex.get(..SHORT_ID_DIGITS).unwrap_or(hex)
}

/// Sanitizes untrusted text for the terminal by replacing control characters and bidirectional
/// overrides.
pub fn sanitize(text: &str) -> String {
    let is_bidi_control = |c| matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    text.chars()
        .map(|c| {
            if c.is_control() || is_bidi_control(c) {
                char::REPLACEMENT_CHARACTER
            } else {
                c
            }
        })
        .collect()
}

/// Sanitizes untrusted multi-line text by replacing control characters other than newlines and
/// tabs.
pub fn sanitize_multiline(text: &str) -> String {
    let is_allowed = |c: char| !c.is_control() || matches!(c, '\n' | '\t');
    let text = text.replace("\r\n", "\n");
    text.chars()
        .map(|c| {
            if is_allowed(c) {
                c
            } else {
                char::REPLACEMENT_CHARACTER
            }
        })
        .collect()
}

/// Formats a size without spaces, for table columns: `512B`, `1.5GiB`.
pub fn format_bytes(bytes: u64) -> String {
    ByteSize(bytes).to_string().replace(' ', "")
}

/// Formats a job's task counts, such as `3 done, 1 failed of 10`.
pub fn format_task_counts(item: &crate::view::JobListEntry) -> String {
    let mut parts = vec![format!("{} done", item.done)];
    let others = [(item.failed, "failed"), (item.cancelled, "cancelled")];
    parts.extend(
        others
            .iter()
            .filter(|(number, _)| *number > 0)
            .map(|(number, what)| format!("{number} {what}")),
    );
    format!("{} of {}", parts.join(", "), item.tasks)
}

/// Formats a duration in its largest unit only: `3s`, `5m`, `2h` or `4d`.
pub fn format_short_duration(time: std::time::Duration) -> String {
    let seconds = time.as_secs();
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3_600 => format!("{}m", seconds / 60),
        3_600..86_400 => format!("{}h", seconds / 3_600),
        _ => format!("{}d", seconds / 86_400),
    }
}

/// Quotes text if a shell would not read it as one word. Control characters are escaped, so the
/// result is one line that is safe to show and to paste.
pub fn shell_word(text: &str) -> String {
    let is_plain = |character: char| character.is_alphanumeric() || "/._-+,:@=".contains(character);
    let is_printable = |text: &str| sanitize(text) == text && !text.contains(char::is_control);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.to_owned();
    }
    if is_printable(text) {
        return format!("'{}'", text.replace('\'', r"'\''"));
    }
    let mut escaped = String::new();
    for character in text.chars().map(String::from) {
        if is_printable(&character) && character != "'" && character != "\\" {
            escaped.push_str(&character);
        } else {
            escaped.extend(character.bytes().map(|byte| format!("\\x{byte:02x}")));
        }
    }
    format!("$'{escaped}'")
}

/// Formats a duration, rounded for readability: `0.4 s`, `20 s`, `59 m`, `3 h`.
pub fn format_duration(ms: u64) -> String {
    match ms {
        0..10_000 => format!("{}.{} s", ms / 1000, ms % 1000 / 100),
        10_000..120_000 => format!("{} s", ms / 1000),
        120_000..7_200_000 => format!("{} m", ms / 60_000),
        _ => format!("{} h", ms / 3_600_000),
    }
}

/// Formats a count with its noun: `1 task`, `2 tasks`.
pub fn pluralize(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Formats an abbreviated list of names: `a, b, c and 4 more`.
pub fn abbreviate_list(names: &[String]) -> String {
    let first = &names[..names.len().min(LISTED_NAMES_MAX)];
    match names.len() - first.len() {
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}

/// Returns a phrase that continues "paused", such as "by a user for another 2h".
pub fn describe_pause(reason: PauseReason, now_unix_ms: u64) -> String {
    match reason {
        PauseReason::User(pause) => match pause.until_unix_ms {
            Some(until) => format!(
                "by a user for another {}",
                format_duration(until.saturating_sub(now_unix_ms))
            ),
            None => "by a user".to_owned(),
        },
        PauseReason::Hours => "outside of its --hours".to_owned(),
        PauseReason::Condition => "until its --only-when command succeeds".to_owned(),
        PauseReason::Battery => "on battery, except for the jobs submitted on it".to_owned(),
    }
}

/// Formats the reason for a job's or task's state on one line.
pub fn format_reason(reason: &TaskStateExplanation, now_unix_ms: u64) -> String {
    let TaskStateExplanation {
        stage,
        tasks,
        first,
        first_position: _,
        item,
        cause,
        queue_left_ms,
    } = reason;
    let first_line = item
        .as_deref()
        .map(|item| item.lines().next().unwrap_or_default());
    let item = first_line.map(|item| {
        format!(
            " ({})",
            sanitize(&item.chars().take(ITEM_CHARS_MAX).collect::<String>())
        )
    });
    let first = first
        .as_ref()
        .map(|first| first.clone() + &item.unwrap_or_default());
    let mut line = match (stage, first) {
        (Some(_), Some(first)) if *tasks == 1 => format!("{first}: "),
        (Some(stage), Some(first)) if stage == COMMAND_STAGE_NAME => {
            format!("{}, first {first}: ", pluralize(*tasks, "task"))
        }
        (Some(stage), Some(first)) => {
            format!("{stage} ({}, first {first}): ", pluralize(*tasks, "task"))
        }
        _ => String::new(),
    };
    line.push_str(&format_cause(cause, now_unix_ms));
    if let Some(left) = queue_left_ms {
        line.push_str(&format!("; queue timeout in {}", format_duration(*left)));
    }
    line
}

fn format_cause(cause: &TaskStateCause, now_unix_ms: u64) -> String {
    match cause {
        TaskStateCause::Done => "succeeded".into(),
        TaskStateCause::Stale => {
            "read a result that was discarded, because its task ran on both sides of a partition"
                .into()
        }
        TaskStateCause::Cancelled => "a user cancelled the job".into(),
        TaskStateCause::TooManyFailed {
            failed,
            failures_max,
        } => {
            let failed = pluralize((*failed).into(), "failed task");
            match failures_max {
                Some(max) => format!("the job was stopped by {failed} (max_failures = {max})"),
                None => format!(
                    "the job was stopped by {failed} before any succeeded; set max_failures to tolerate more"
                ),
            }
        }
        TaskStateCause::NeedFailed { needs } => {
            format!("never ran: it needs `{needs}`, which did not succeed")
        }
        TaskStateCause::Failed { attempts, last } => {
            let tried = if *attempts > 1 {
                format!(" in attempt {attempts}")
            } else {
                String::new()
            };
            format!(
                "{}{}{tried}{}",
                sanitize(&last.ended),
                on_node_suffix(last.node.as_ref()),
                quoted_suffix(&last.said)
            )
        }
        TaskStateCause::NotAcknowledged { have, need } => {
            format!("the job is not acknowledged yet: {have} of {need} other nodes have stored it")
        }
        TaskStateCause::NoNode { unmet } => sanitize(&unmet.to_string()),
        TaskStateCause::NodesPaused { nodes } => {
            let describe = |it: &PausedNode| {
                format!(
                    "{} is paused {}",
                    sanitize(&it.node.name),
                    describe_pause(it.reason, now_unix_ms)
                )
            };
            let nodes: Vec<String> = nodes.iter().map(describe).collect();
            format!("waiting for a node: {}", nodes.join("; "))
        }
        TaskStateCause::NodesFull { nodes } => {
            let describe = |it: &FullNode| {
                format!("the {} of {} is full", it.resource, sanitize(&it.node.name))
            };
            let nodes: Vec<String> = nodes.iter().map(describe).collect();
            format!("waiting for a node: {}", nodes.join("; "))
        }
        TaskStateCause::NodesGone { nodes } => {
            let state = |it: &OfflineNode| {
                format!(
                    "{} is {}",
                    sanitize(&it.node.name),
                    format!("{:?}", it.state).to_lowercase()
                )
            };
            let nodes: Vec<String> = nodes.iter().map(state).collect();
            format!(
                "waits for the only nodes that can run it: {}",
                nodes.join(", ")
            )
        }
        TaskStateCause::BlobsMissing { files } => {
            format!(
                "no reachable node has the job's files ({})",
                sanitize(&files.join(", "))
            )
        }
        TaskStateCause::InputsOffline { nodes } => {
            format!(
                "waits for inputs that are only on nodes that are offline: {}",
                format_node_names(nodes)
            )
        }
        TaskStateCause::Unreachable { custodians } => {
            format!(
                "the replicas of these tasks are unreachable: {}",
                format_node_names(custodians)
            )
        }
        // A task that was lost is retried at once, so this one was released.
        TaskStateCause::BackingOff { last, .. }
            if matches!(
                last.ending,
                AttemptStatus::Lost | AttemptStatus::Unreachable
            ) =>
        {
            "waiting for the last checkpoint of the node that gave it up".into()
        }
        TaskStateCause::BackingOff {
            wait_ms,
            attempt,
            of,
            last,
        } => {
            let until = format_time_of_day(now_unix_ms.saturating_add(*wait_ms));
            let on = on_node_suffix(last.node.as_ref());
            let ended = sanitize(&last.ended);
            let message = quoted_suffix(&last.said);
            format!(
                "backing off until {until} after attempt {attempt} of {of}{on}: {ended}{message}"
            )
        }
        TaskStateCause::ParallelReached { parallel_max } => {
            format!(
                "the job's limit of parallel tasks, {parallel_max}, is reached (`max_parallel` or `--jobs`)"
            )
        }
        TaskStateCause::Behind {
            name,
            job,
            ahead,
            priority,
        } => {
            let id = short_hex(job);
            let ahead = pluralize((*ahead).into(), "task");
            format!(
                "all suitable nodes are busy, and {ahead} of {}-{id} (priority {priority}) are ahead in the queue",
                sanitize(name)
            )
        }
        TaskStateCause::Busy { nodes, free_in_ms } => {
            let next = free_in_ms
                .map(|ms| format!(", the next is free in about {}", format_duration(ms)))
                .unwrap_or_default();
            format!(
                "{} busy{next}",
                if *nodes == 1 {
                    "the only suitable node is".into()
                } else {
                    format!("all {nodes} suitable nodes are")
                }
            )
        }
        TaskStateCause::Avoids { nodes, wait_ms } => {
            format!(
                "failed on {}, the only free node; not retrying there for {}",
                format_node_names(nodes),
                format_duration(*wait_ms)
            )
        }
        TaskStateCause::WaitsForFasterNodes { idle } => format!(
            "waiting for a faster node; {} {} idle on purpose, and would finish later",
            format_node_names(idle),
            if idle.len() == 1 { "is" } else { "are" }
        ),
        TaskStateCause::Starting => "about to start".into(),
        TaskStateCause::Running { nodes } => {
            let node = |it: &RunningTasksSummary| {
                let tasks = if nodes.len() > 1 || it.tasks > 1 {
                    format!(" ({})", it.tasks)
                } else {
                    String::new()
                };
                let activity = it.download.map(format_download);
                format!(
                    "{}{tasks} for {}{}",
                    sanitize(&it.node.name),
                    format_duration(it.since_ms),
                    activity.map(|it| format!(" ({it})")).unwrap_or_default()
                )
            };
            format!(
                "assigned to node {}",
                nodes.iter().map(node).collect::<Vec<_>>().join(", ")
            )
        }
        TaskStateCause::WaitsForMajority => {
            "finished, but a majority of the nodes is unreachable; in case of a network partition, the result is held back for up to two minutes".into()
        }
        TaskStateCause::Recording => {
            "finished; waiting up to two minutes for the result to be replicated".into()
        }
        TaskStateCause::WaitsForStage { needs, left, of } => {
            format!("waits for `{needs}` ({left} of {of} left)")
        }
        TaskStateCause::WaitsForTask { needs } => format!("waits for `{needs}`"),
    }
}

/// Says what a node is doing, as in "receiving software, 80MiB of 239MiB".
pub fn format_download(download: DownloadProgress) -> String {
    let activity = match download.content {
        DownloadContent::Software if download.total_bytes == Some(download.received_bytes) => {
            return "unpacking software".to_owned();
        }
        DownloadContent::CompiledModule => {
            return format!(
                "compiling a module of {}",
                format_bytes(download.received_bytes)
            );
        }
        DownloadContent::Software => "receiving software",
        DownloadContent::Inputs => "fetching inputs",
    };
    let received = format_bytes(download.received_bytes);
    match download.total_bytes {
        Some(total) => format!("{activity}, {received} of {}", format_bytes(total)),
        None => format!("{activity}, {received} so far"),
    }
}

fn on_node_suffix(node: Option<&NodeIdAndName>) -> String {
    node.map(|node| format!(" on node {}", sanitize(&node.name)))
        .unwrap_or_default()
}

fn quoted_suffix(message: &str) -> String {
    if message.is_empty() {
        String::new()
    } else {
        format!(": \u{201c}{}\u{201d}", sanitize(message))
    }
}

fn format_node_names(nodes: &[NodeIdAndName]) -> String {
    let names: Vec<String> = nodes.iter().map(|node| sanitize(&node.name)).collect();
    if names.is_empty() {
        "no node".into()
    } else {
        names.join(", ")
    }
}

/// Formats Unix milliseconds as the time of day in UTC.
fn format_time_of_day(unix_ms: u64) -> String {
    let time = i64::try_from(unix_ms)
        .ok()
        .and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    time.map(|time| time.strftime("%H:%M:%S UTC").to_string())
        .unwrap_or_default()
}
