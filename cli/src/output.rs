//! Output formatting: tables on a terminal, plain columns in a pipe, JSON, or bare ids.
//!
//! See also: `stdio`, which writes the result to standard output.

use std::io;
use std::time::Duration;

use clap::ValueEnum;
use schemars::JsonSchema;
use serde::Serialize;
use swarm_api::view::RunnableCommands;
use swarm_client::replication::{describe_missing_space, describe_progress};

use super::excluded_nodes::describe_excluded_nodes;
pub(super) use super::stdio::{print, print_bytes};
use super::table::{TableColumns, render_table};
pub(super) use swarm_api::display::{
    format_bytes, format_short_duration, format_task_counts, sanitize,
};
use swarm_api::display::{format_duration, short_hex, variant_name};
use swarm_api::view::{
    BlobAvailability, BlobInfo, BlobTransferTotals, JOB_SCHEMA, JobDataStatus, JobDetail,
    JobListEntry, JobStageSummary, ListResponse, NodeListEntry, NodeRole, NodeState, NodeStatus,
    TaskListEntry,
};
use swarm_api::{ApiError, ErrorCode};
use swarm_protocol::SYSTEM_LABEL;

/// The security warning shown for an open swarm.
pub(super) const OPEN_SWARM_WARNING: &str =
    "open: any node that connects is admitted with full access; restrict it with `swarm close`";

/// The value of `--output`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(super) enum CliOutputFormat {
    /// A table on a terminal, plain columns in a pipe
    #[default]
    Table,
    /// One JSON object
    Json,
    /// One JSON object per line
    Jsonl,
    /// Ids only
    Id,
}

/// A JSON object tagged with its schema name.
#[derive(Serialize, JsonSchema)]
pub(super) struct SchemaTaggedJson<'a, T> {
    /// The schema name, such as `swarm.node/1`.
    pub(super) schema: &'static str,
    /// The object whose fields make up the document.
    #[serde(flatten)]
    pub(super) content: &'a T,
}

/// An item that can be displayed as a table row.
pub(super) trait TableRow: Serialize {
    /// The column headers.
    const HEADER: &'static [&'static str];
    /// Columns to hide on a narrow terminal, least important first.
    const OPTIONAL_COLUMNS: &'static [&'static str] = &[];
    /// Free-text columns, which may be word-wrapped.
    const WRAPPED_COLUMNS: &'static [&'static str] = &[];
    /// Returns the row's cells, one per column.
    fn cells(&self) -> Vec<String>;
    /// Returns the id that `-o id` prints.
    fn id(&self) -> String;
}

impl TableRow for NodeListEntry {
    const HEADER: &'static [&'static str] = &[
        "ID",
        "NAME",
        "STATE",
        "LINK",
        "ROLE",
        "INVITED BY",
        "FREE/SLOTS",
        "COMMANDS",
        "SPEED",
        "MEMORY",
        "FREE DISK",
        "VERSION",
        "HEARD",
        "ADDRESS",
    ];
    const OPTIONAL_COLUMNS: &'static [&'static str] = &[
        "INVITED BY",
        "VERSION",
        "MEMORY",
        "FREE DISK",
        "HEARD",
        "ROLE",
        "LINK",
        "SPEED",
        "COMMANDS",
    ];

    fn cells(&self) -> Vec<String> {
        vec![
            short_hex(&self.id).into(),
            sanitize(&self.name),
            match &self.pause {
                Some(pause) if self.state == NodeState::Alive => {
                    format!("paused ({})", pause.reason)
                }
                _ => self.state.to_string(),
            },
            self.link.as_deref().map(sanitize).unwrap_or_default(),
            self.role.map(|role| role.to_string()).unwrap_or_default(),
            self.invited_by
                .as_deref()
                .map(short_hex)
                .unwrap_or_default()
                .into(),
            format!("{}/{}", self.slots_free, self.slots),
            match self.command_limitation.as_ref().map(|it| it.runs) {
                // Nothing is known about a node that has not been seen.
                None if self.version.is_empty() => "",
                None => "yes",
                Some(RunnableCommands::None) => "no",
                Some(RunnableCommands::InPlace) => "no sandbox",
                Some(RunnableCommands::Untraced) => "untraced",
            }
            .into(),
            self.speed.map(format_speed).unwrap_or_default(),
            format_bytes(self.memory_bytes),
            self.disk
                .map(|disk| format_bytes(disk.available_bytes))
                .unwrap_or_default(),
            sanitize(&self.version),
            format_short_duration(Duration::from_millis(self.last_seen_ago_ms)),
            // Omit the peer id: the address can be dialed without it, and it would overflow most
            // terminals.
            sanitize(
                self.address
                    .rsplit_once("/p2p/")
                    .map_or(&*self.address, |(address, _)| address),
            ),
        ]
    }

    fn id(&self) -> String {
        self.id.clone()
    }
}

impl TableRow for BlobInfo {
    const HEADER: &'static [&'static str] = &["BLOB", "BYTES"];

    fn cells(&self) -> Vec<String> {
        vec![self.id(), self.len_bytes.to_string()]
    }

    fn id(&self) -> String {
        format!("blake3:{}", self.hash)
    }
}

impl TableRow for JobListEntry {
    const HEADER: &'static [&'static str] = &["ID", "STATE", "PROGRESS", "FAILED", "AGE", "SIZE"];
    const OPTIONAL_COLUMNS: &'static [&'static str] = &["SIZE", "AGE", "FAILED"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.id.clone(),
            variant_name(&self.state),
            format!("{}/{}", self.done, self.tasks),
            self.failed.to_string(),
            elapsed_since(&self.submitted)
                .map(format_short_duration)
                .unwrap_or_default(),
            self.size_bytes.map(format_bytes).unwrap_or_default(),
        ]
    }

    fn id(&self) -> String {
        self.id.clone()
    }
}

impl TableRow for BlobAvailability {
    const HEADER: &'static [&'static str] = &["BLOB", "STATE", "BYTES"];

    fn cells(&self) -> Vec<String> {
        let len = self
            .len_bytes
            .map(|len| len.to_string())
            .unwrap_or_default();
        vec![self.hash.clone(), variant_name(&self.state), len]
    }

    fn id(&self) -> String {
        self.hash.clone()
    }
}

impl TableRow for TaskListEntry {
    const HEADER: &'static [&'static str] = &[
        "TASK", "STATUS", "ATTEMPTS", "NODE", "TIME", "MEMORY", "ITEM",
    ];
    const OPTIONAL_COLUMNS: &'static [&'static str] = &["ATTEMPTS", "NODE"];
    const WRAPPED_COLUMNS: &'static [&'static str] = &["STATUS", "ITEM"];

    fn cells(&self) -> Vec<String> {
        let node_id = self.node.as_deref().map(short_hex);
        let run_time = self.run_ms.map(format_duration);
        let memory = self.memory_bytes.filter(|it| *it > 0).map(format_bytes);
        vec![
            self.task.clone(),
            sanitize(&self.status),
            self.attempts.to_string(),
            sanitize(self.node_name.as_deref().or(node_id).unwrap_or_default()),
            run_time.unwrap_or_default(),
            memory.unwrap_or_default(),
            self.item.clone().unwrap_or_default(),
        ]
    }

    fn id(&self) -> String {
        self.task.clone()
    }
}

/// Prints a list in the requested output format.
pub(super) fn print_list<T: TableRow>(
    format: CliOutputFormat,
    list: &ListResponse<T>,
) -> Result<(), ApiError> {
    print(&format_list(format, list, terminal_width())?)
}

fn format_list<T: TableRow>(
    format: CliOutputFormat,
    list: &ListResponse<T>,
    width_max: Option<u16>,
) -> Result<String, ApiError> {
    Ok(match format {
        CliOutputFormat::Table => format_rows(&list.items, width_max),
        CliOutputFormat::Json => json_line(list)?,
        CliOutputFormat::Jsonl => list.items.iter().map(json_line).collect::<Result<_, _>>()?,
        CliOutputFormat::Id => list
            .items
            .iter()
            .map(|item| format!("{}\n", item.id()))
            .collect(),
    })
}

/// Prints one object in the requested output format: as text, as schema-tagged JSON, or as its id.
pub(super) fn print_object<T: Serialize>(
    format: CliOutputFormat,
    schema: &'static str,
    value: &T,
    id: &str,
    text: impl FnOnce() -> String,
) -> Result<(), ApiError> {
    print(&match format {
        CliOutputFormat::Table => text(),
        CliOutputFormat::Json | CliOutputFormat::Jsonl => json_line(&SchemaTaggedJson {
            schema,
            content: value,
        })?,
        CliOutputFormat::Id => format!("{id}\n"),
    })
}

fn format_speed(relative: f64) -> String {
    format!("{:.0}%", relative * 100.0)
}

/// Formats a node for `swarm show`.
pub(super) fn format_node(node: &NodeListEntry) -> String {
    let mut lines = vec![
        ("node", node.id.clone()),
        ("name", sanitize(&node.name)),
        (
            "state",
            format!(
                "{}, last seen {} ago",
                node.state,
                format_short_duration(Duration::from_millis(node.last_seen_ago_ms))
            ),
        ),
        ("version", sanitize(&node.version)),
        (
            "slots",
            format!("{} free of {}", node.slots_free, node.slots),
        ),
        ("memory", format_bytes(node.memory_bytes)),
        ("arch", sanitize(&node.arch)),
        ("address", sanitize(&node.address)),
    ];
    let relative = |speed| format!("{} of the fastest node's", format_speed(speed));
    lines.extend(node.speed.map(|speed| ("speed", relative(speed))));
    lines.extend(node.disk.map(|disk| {
        let [used, capacity, available] =
            [disk.used_bytes, disk.capacity_bytes, disk.available_bytes].map(format_bytes);
        (
            "disk",
            format!("{used} used of {capacity}, {available} available"),
        )
    }));
    lines.extend(node.role.iter().map(|role| ("role", role.to_string())));
    lines.extend(
        node.invited_by
            .iter()
            .map(|node| ("invited by", node.clone())),
    );
    let is_internal = |label: &&String| label.split('=').next() == Some(SYSTEM_LABEL);
    let labels = node.labels.iter().filter(|label| !is_internal(label));
    lines.extend(labels.map(|label| ("label", sanitize(label))));
    format_key_values(&lines)
}

/// Formats the connected node's status for `swarm status`.
pub(super) fn format_status(status: &NodeStatus) -> String {
    let mut lines = vec![
        ("node", status.node.clone()),
        ("name", sanitize(&status.name)),
        ("version", status.version.clone()),
        ("data", sanitize(&status.data)),
        (
            "slots",
            format!("{} busy of {}", status.slots_busy, status.slots),
        ),
        (
            "workers",
            format!(
                "{} running, {} exited unexpectedly",
                status.workers, status.workers_lost
            ),
        ),
        (
            "swarm",
            match status.join_pending {
                _ if status.removed => "this machine was removed from the swarm".into(),
                true => "not joined yet: the inviting machine is unreachable".into(),
                false => format!("{} alive of {} known", status.alive, status.members),
            },
        ),
        (
            "access",
            if status.open {
                OPEN_SWARM_WARNING
            } else {
                "by invitation"
            }
            .into(),
        ),
        (
            "jobs",
            format!("{} running of {}", status.jobs_running, status.jobs),
        ),
    ];
    if status.role == NodeRole::Volunteer {
        lines.push(("role", "volunteer: runs tasks of jobs that opt in".into()));
    }
    let BlobTransferTotals {
        sent_bytes,
        received_bytes,
        ..
    } = status.transfers;
    lines.push((
        "blobs",
        format!(
            "{} sent, {} received",
            format_bytes(sent_bytes),
            format_bytes(received_bytes)
        ),
    ));
    if status.scrub.damaged > 0 {
        lines.push((
            "corrupt",
            format!(
                "{} blobs, {} refetched",
                status.scrub.damaged, status.scrub.repaired
            ),
        ));
    }
    lines.extend(status.scrub.lost.iter().map(|hash| {
        (
            "lost",
            format!("blake3:{hash}, corrupt, and no other node has a copy"),
        )
    }));
    lines.extend(
        status
            .disk_full_reason
            .iter()
            .map(|why| ("paused", format!("waiting for disk space: {why}"))),
    );
    lines.extend(
        status
            .blob_store_full_reason
            .iter()
            .map(|why| ("rejects", format!("new blobs: {why}"))),
    );
    lines.extend(
        status
            .addresses
            .iter()
            .map(|address| ("listen", sanitize(address))),
    );
    lines.extend(
        status
            .dashboard
            .iter()
            .map(|address| ("dashboard", sanitize(address))),
    );
    format_key_values(&lines)
}

/// A job as printed by `swarm show`, with its tasks if they were requested.
#[derive(Serialize, JsonSchema)]
pub(super) struct JobWithTasks<'a> {
    #[serde(flatten)]
    job: &'a JobDetail,
    #[serde(skip_serializing_if = "Option::is_none")]
    data: Option<JobDataStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    outcomes: Option<&'a [TaskListEntry]>,
}

/// Prints a job, including the state of its data and its tasks if they are given.
pub(super) fn print_job(
    format: CliOutputFormat,
    job: &JobDetail,
    data: Option<JobDataStatus>,
    outcomes: Option<&[TaskListEntry]>,
) -> Result<(), ApiError> {
    print_object(
        format,
        JOB_SCHEMA,
        &JobWithTasks {
            job,
            data,
            outcomes,
        },
        &job.item.id,
        || format_job(job, data, outcomes, terminal_width()),
    )
}

fn format_job(
    job: &JobDetail,
    data: Option<JobDataStatus>,
    outcomes: Option<&[TaskListEntry]>,
    width_max: Option<u16>,
) -> String {
    let item = &job.item;
    let mut lines = vec![
        ("id", item.id.clone()),
        ("job", item.job.clone()),
        ("state", variant_name(&item.state)),
        ("tasks", format_task_counts(item)),
        (
            "submitted",
            format!("{} via node {}", item.submitted, short_hex(&item.submitter)),
        ),
    ];
    if !job.seed.is_empty() {
        lines.push(("seed", job.seed.clone()));
    }
    if item.priority != 0 {
        lines.push(("priority", item.priority.to_string()));
    }
    lines.extend(
        item.labels
            .iter()
            .map(|(key, value)| ("label", sanitize(&format!("{key}={value}")))),
    );
    lines.extend(
        job.next_generation
            .as_ref()
            .map(|next| ("continues", format!("as {}", short_hex(next)))),
    );
    let excluded = describe_excluded_nodes(&job.exclusions);
    lines.extend(excluded.into_iter().map(|sentence| ("left out", sentence)));
    if !job.description.is_empty() {
        lines.push(("about", sanitize(&job.description)));
    }
    let size = item.size_bytes.filter(|bytes| *bytes > 0).map(format_bytes);
    lines.extend(size.map(|size| ("size", format!("{size}, counting all copies"))));
    let data = data.unwrap_or_default();
    lines.extend(describe_inputs(item, &data).map(|text| ("inputs", text)));
    lines.push(("results", describe_results(job, &data)));
    let mut text = format_key_values(&lines);
    let stage = |stage: &JobStageSummary| {
        let numbers = [stage.done, stage.failed, stage.cancelled, stage.tasks]
            .map(|number| number.to_string());
        [vec![stage.name.clone()], numbers.to_vec()].concat()
    };
    let header = ["STAGE", "DONE", "FAILED", "CANCELLED", "TASKS"];
    text.push('\n');
    let columns = TableColumns {
        all: &header,
        optional: &[],
        wrapped: &[],
    };
    text.push_str(&render_table(
        columns,
        &job.stages.iter().map(stage).collect::<Vec<_>>(),
        width_max,
    ));
    if let Some(outcomes) = outcomes {
        text.push('\n');
        text.push_str(&format_rows(outcomes, width_max));
    }
    text
}

/// Returns `None` if the inputs are small enough to be stored with the job.
fn describe_inputs(job: &JobListEntry, data: &JobDataStatus) -> Option<String> {
    let size = format_bytes(data.input_bytes);
    (data.input_bytes > 0).then(|| match data {
        _ if data.inputs_released => format!("{size}, released to free disk space"),
        _ if job.is_finished() => size,
        _ if data.acknowledged && data.has_replica => format!("{size}, replicated"),
        _ if data.acknowledged => format!("{size}; no second node is known to have them"),
        _ if data.missing_bytes > 0 => describe_missing_space(data),
        _ => format!("{}; keep the submitter on", describe_progress(data)),
    })
}

fn describe_results(job: &JobDetail, data: &JobDataStatus) -> String {
    if data.results_released {
        return "delivered, then released to free disk space".into();
    }
    let retention = format_short_duration(Duration::from_millis(job.keep_ms));
    match data.delivered {
        true if !job.has_explicit_keep => {
            "delivered; kept for a day, unless disk space is short".into()
        }
        true => format!("delivered; kept for {retention} after the job finishes"),
        false => format!("kept for {retention} after the job finishes"),
    }
}

/// Serializes a value as one line of JSON, including the newline.
pub(super) fn json_line<T: Serialize>(value: &T) -> Result<String, ApiError> {
    let text = serde_json::to_string(value)
        .map_err(|error| ApiError::with_cause(ErrorCode::Bug, "cannot serialize JSON", &error))?;
    Ok(text + "\n")
}

pub(super) fn format_key_values(lines: &[(&str, String)]) -> String {
    let width = lines.iter().map(|(key, _)| key.len()).max().unwrap_or(0);
    lines
        .iter()
        .map(|(key, value)| format!("{key:width$}  {value}\n"))
        .collect()
}

fn format_rows<T: TableRow>(items: &[T], width_max: Option<u16>) -> String {
    let columns = TableColumns {
        all: T::HEADER,
        optional: T::OPTIONAL_COLUMNS,
        wrapped: T::WRAPPED_COLUMNS,
    };
    render_table(
        columns,
        &items.iter().map(TableRow::cells).collect::<Vec<_>>(),
        width_max,
    )
}

/// Returns the terminal's width, or `None` if standard output is a pipe or reports no width.
fn terminal_width() -> Option<u16> {
    let size = rustix::termios::tcgetwinsize(io::stdout()).ok()?;
    (size.ws_col > 0).then_some(size.ws_col)
}

/// Returns the time elapsed since an RFC 3339 timestamp.
pub(super) fn elapsed_since(submitted: &str) -> Option<Duration> {
    let submitted: jiff::Timestamp = submitted.parse().ok()?;
    // Clamp to zero, because the submitter's clock may be ahead of the local one.
    Some(Duration::try_from(jiff::Timestamp::now().duration_since(submitted)).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use insta::assert_snapshot;
    use swarm_protocol::JobState;

    use super::*;
    use swarm_api::view::{JobStageSummary, NODES_SCHEMA};

    fn node(name: &str) -> NodeListEntry {
        NodeListEntry {
            id: "ab".repeat(32),
            name: name.into(),
            state: NodeState::Alive,
            slots: 4,
            slots_free: 3,
            speed: Some(0.25),
            version: "0.1.0".into(),
            address: "/ip4/127.0.0.1/tcp/4001".into(),
            last_seen_ago_ms: 61_000,
            memory_bytes: 24 << 30,
            arch: "x86_64".into(),
            labels: vec!["zone=a".into()],
            link: Some("over vps".into()),
            ..NodeListEntry::default()
        }
    }

    fn detail() -> JobDetail {
        let item = JobListEntry {
            id: "poster-abcdef".into(),
            job: "abcdef".into(),
            name: "poster".into(),
            state: JobState::Failed,
            tasks: 10,
            done: 9,
            failed: 1,
            cancelled: 0,
            submitted: "2026-11-22T05:00:00Z".into(),
            submitter: "cd".repeat(32),
            labels: std::collections::BTreeMap::from([("team".into(), "art".into())]),
            priority: 0,
            size_bytes: None,
        };
        let stage = JobStageSummary {
            first_index: 0,
            fork_join_tasks: 0,
            needs: Vec::new(),
            intermediate: false,
            items: None,
            workspace: None,
            name: "tile".into(),
            array: true,
            tasks: 10,
            done: 9,
            failed: 1,
            cancelled: 0,
            outputs: vec!["tile.ppm".into()],
        };
        JobDetail {
            item,
            description: "Tiles.".into(),
            keep_ms: 2_592_000_000,
            has_explicit_keep: false,
            volunteers: false,
            seed: String::new(),
            stages: vec![stage],
            max_parallel: None,
            next_generation: None,
            exclusions: Default::default(),
        }
    }

    fn task() -> TaskListEntry {
        TaskListEntry {
            task: "tile[3]".into(),
            status: "exited 7".into(),
            attempts: 2,
            node: Some("ef".repeat(32)),
            node_name: Some("anna".into()),
            item: Some("b.fq".into()),
            run_ms: Some(12_345),
            memory_bytes: Some(640 << 20),
        }
    }

    #[test]
    fn piped_table_has_plain_columns() {
        let nodes = ListResponse::new(NODES_SCHEMA, vec![node("anna"), node("")]);
        assert_snapshot!(format_list(CliOutputFormat::Table, &nodes, None).unwrap(), @r"
        ID            NAME  STATE  LINK      ROLE  INVITED-BY  FREE/SLOTS  COMMANDS  SPEED  MEMORY   FREE-DISK  VERSION  HEARD  ADDRESS
        abababababab  anna  alive  over vps  -     -           3/4         yes       25%    24.0GiB  -          0.1.0    1m     /ip4/127.0.0.1/tcp/4001
        abababababab  -     alive  over vps  -     -           3/4         yes       25%    24.0GiB  -          0.1.0    1m     /ip4/127.0.0.1/tcp/4001
        ");
    }

    #[test]
    fn json_output_includes_schema_name() {
        let nodes = ListResponse::new(NODES_SCHEMA, vec![node("anna")]);
        let id = "ab".repeat(32);
        let text = format_list(CliOutputFormat::Json, &nodes, None)
            .unwrap()
            .replace(&id, "ID");
        assert_snapshot!(text, @r#"{"schema":"swarm.nodes/1","items":[{"id":"ID","name":"anna","state":"alive","slots":4,"slots_free":3,"speed":0.25,"version":"0.1.0","address":"/ip4/127.0.0.1/tcp/4001","last_seen_ago_ms":61000,"memory_bytes":25769803776,"arch":"x86_64","labels":["zone=a"],"link":"over vps"}]}"#);
        assert_eq!(
            format_list(CliOutputFormat::Id, &nodes, None).unwrap(),
            format!("{id}\n")
        );
        assert_eq!(
            format_list(CliOutputFormat::Jsonl, &nodes, None)
                .unwrap()
                .lines()
                .count(),
            1
        );
    }

    #[test]
    fn a_job_is_shown_with_its_stages_and_tasks() {
        assert_snapshot!(format_job(&detail(), None, Some(&[task()]), None), @r"
        id         poster-abcdef
        job        abcdef
        state      failed
        tasks      9 done, 1 failed of 10
        submitted  2026-11-22T05:00:00Z via node cdcdcdcdcdcd
        label      team=art
        about      Tiles.
        results    kept for 30d after the job finishes

        STAGE  DONE  FAILED  CANCELLED  TASKS
        tile   9     1       0          10

        TASK     STATUS    ATTEMPTS  NODE  TIME  MEMORY    ITEM
        tile[3]  exited 7  2         anna  12 s  640.0MiB  b.fq
        ");
    }

    #[test]
    fn job_json_includes_tasks_only_on_request() {
        let with = json_line(&JobWithTasks {
            job: &detail(),
            data: None,
            outcomes: Some(&[task()]),
        })
        .unwrap();
        let with = with
            .replace(&"ef".repeat(32), "NODE")
            .replace(&"cd".repeat(32), "NODE");
        assert_snapshot!(with, @r#"{"id":"poster-abcdef","job":"abcdef","name":"poster","state":"failed","tasks":10,"done":9,"failed":1,"cancelled":0,"submitted":"2026-11-22T05:00:00Z","submitter":"NODE","labels":{"team":"art"},"priority":0,"description":"Tiles.","keep_ms":2592000000,"stages":[{"name":"tile","array":true,"tasks":10,"done":9,"failed":1,"cancelled":0,"outputs":["tile.ppm"],"needs":[]}],"excluded_nodes":[],"outcomes":[{"task":"tile[3]","status":"exited 7","attempts":2,"node":"NODE","node_name":"anna","item":"b.fq","run_ms":12345,"memory_bytes":671088640}]}"#);
        assert!(
            !json_line(&JobWithTasks {
                job: &detail(),
                data: None,
                outcomes: None
            })
            .unwrap()
            .contains("outcomes")
        );
    }

    #[test]
    fn control_characters_in_node_names_are_replaced() {
        assert_eq!(node("a\u{1b}[2Jb\n").cells()[1], "a\u{fffd}[2Jb\u{fffd}");
    }
}
