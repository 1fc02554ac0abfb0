//! Commands for the disk space of jobs: `swarm df`, `rm` and `prune`.
//!
//! Invariant: `swarm prune` removes only the jobs that the user has confirmed.

use std::io::{self, IsTerminal};

use swarm_api::display::{abbreviate_list, pluralize, short_hex, variant_name};
use swarm_api::view::{
    JOB_DISK_USAGE_SCHEMA, JOB_REMOVAL_SCHEMA, JobDiskUsageEntry, JobRemovalReport, ListResponse,
    NodeDiskUsageEntry, NodeState, PRUNE_JOBS_MAX, PruneJobsRequest,
};
use swarm_api::{ApiError, ErrorCode};
use swarm_client::SwarmClient;
use swarm_client::blocking::blocking;
use swarm_client::delivery::trash_directory;
use swarm_client::files::trash::{self, TrashUsage};
use swarm_protocol::JobState;

use crate::args::{DiskUsageArgs, FinishedJobState, GlobalArgs, PruneJobsArgs, RemoveJobsArgs};
use crate::for_each_argument;
use crate::output::{
    self, CliOutputFormat, SchemaTaggedJson, TableRow, elapsed_since, format_bytes,
    format_short_duration, json_line, sanitize,
};
use crate::stdio::write_stderr;

/// Runs `swarm df`.
pub(super) async fn df(
    client: &SwarmClient,
    global: &GlobalArgs,
    args: &DiskUsageArgs,
) -> Result<(), ApiError> {
    if !args.jobs {
        let nodes = client.node_disk_usage().await;
        let printed = nodes.and_then(|nodes| output::print_list(global.output, &nodes));
        // The trash is this user's and not the node's, so it is shown even without a node.
        for usage in trash::measure(&trash_directory()?) {
            stderr_line!("trash: {}", describe_trash(&usage));
        }
        return printed;
    }
    let (jobs, nodes) = tokio::try_join!(client.job_disk_usage(), client.nodes())?;
    output::print_list(global.output, &jobs)?;
    let unreachable: Vec<String> = nodes
        .items
        .into_iter()
        .filter(|node| {
            matches!(node.state, NodeState::Suspect | NodeState::Down) && node.is_permanent()
        })
        .map(|node| sanitize(&node.name))
        .collect();
    if !unreachable.is_empty() {
        let names = abbreviate_list(&unreachable);
        stderr_line!("warning: copies on unreachable nodes are not counted: {names}");
    }
    Ok(())
}

/// Runs `swarm rm`.
pub(super) async fn rm(
    client: &SwarmClient,
    global: &GlobalArgs,
    args: &RemoveJobsArgs,
) -> Result<(), ApiError> {
    let mut report = JobRemovalReport::default();
    let removed = for_each_argument(&args.ids, async |id| {
        merge(&mut report, client.remove_job(id, args.force).await?);
        Ok(())
    });
    let removed = removed.await;
    if !report.items.is_empty() {
        print_report(global.output, &report)?;
    }
    removed
}

/// Runs `swarm prune`.
pub(super) async fn prune(
    client: &SwarmClient,
    global: &GlobalArgs,
    args: &PruneJobsArgs,
) -> Result<(), ApiError> {
    let older_than = args.older_than.unwrap_or_default();
    let request = PruneJobsRequest {
        older_than_ms: u64::try_from(older_than.as_millis()).unwrap_or(u64::MAX),
        states: args.state.iter().map(|state| state.into()).collect(),
        labels: args.labels.clone(),
        jobs: None,
        dry_run: args.dry_run || !args.yes,
    };
    let first_report = client.prune(&request).await?;
    if args.dry_run || args.yes {
        return print_report(global.output, &first_report);
    }
    if !first_report.items.is_empty() {
        let summary = describe_jobs(&first_report.items);
        let ids = Vec::from_iter(first_report.items.iter().map(|job| job.id.clone()));
        let question = format!(
            "{}\nRemove {summary} from all nodes, including results that nobody has fetched?",
            abbreviate_list(&ids)
        );
        confirm(&summary, &question).await?;
    }
    let mut report = JobRemovalReport {
        kept: first_report.kept,
        ..JobRemovalReport::default()
    };
    let removed = async {
        for jobs in first_report.items.chunks(PRUNE_JOBS_MAX) {
            let confirmed = PruneJobsRequest {
                jobs: Some(jobs.iter().map(|job| job.job.clone()).collect()),
                dry_run: false,
                ..request.clone()
            };
            merge(&mut report, client.prune(&confirmed).await?);
        }
        Ok(())
    };
    let removed = removed.await;
    print_report(global.output, &report).and(removed)
}

/// Runs `swarm prune --trash`.
pub(super) async fn prune_trash(args: &PruneJobsArgs) -> Result<(), ApiError> {
    let directory = trash_directory()?;
    let empty = |is_dry_run| {
        let usages = trash::empty(&directory, args.older_than.unwrap_or_default(), is_dry_run);
        let usages = usages.map_err(|error| {
            ApiError::with_cause(ErrorCode::Failed, "cannot empty the trash", &error)
        })?;
        Ok::<_, ApiError>(Vec::from_iter(usages.iter().map(describe_trash)).join(" and "))
    };
    let contents = empty(true)?;
    if contents.is_empty() {
        stderr_line!("the trash has nothing to remove");
    } else if args.dry_run {
        stderr_line!("would remove {contents}");
    } else {
        if !args.yes {
            let question = format!("Remove {contents}? These runs can then not be undone.");
            confirm(&contents, &question).await?;
        }
        stderr_line!("removed {}", empty(false)?);
    }
    Ok(())
}

fn describe_trash(usage: &TrashUsage) -> String {
    format!(
        "{} of {} in `{}`",
        format_bytes(usage.bytes),
        pluralize(usage.runs, "run"),
        sanitize(&usage.directory.to_string_lossy())
    )
}

impl From<&FinishedJobState> for JobState {
    fn from(state: &FinishedJobState) -> Self {
        match state {
            FinishedJobState::Done => Self::Done,
            FinishedJobState::Failed => Self::Failed,
            FinishedJobState::Cancelled => Self::Cancelled,
        }
    }
}

/// Asks on the terminal whether to remove what `summary` describes. Fails unless the answer is yes.
async fn confirm(summary: &str, question: &str) -> Result<(), ApiError> {
    if !(io::stdin().is_terminal() && io::stderr().is_terminal()) {
        let message = format!("removing {summary} needs a confirmation, but there is no terminal");
        return Err(ApiError::new(ErrorCode::Usage, message)
            .hint("add `--yes` to remove them, or `--dry-run` to list them"));
    }
    write_stderr(format!("{question} [y/N] ").as_bytes());
    let answer = blocking(|| io::stdin().lines().next()).await;
    let answer = answer.and_then(Result::ok).unwrap_or_default();
    match answer.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(ApiError::new(ErrorCode::Failed, "nothing was removed")),
    }
}

fn merge(report: &mut JobRemovalReport, other: JobRemovalReport) {
    report.items.extend(other.items);
    report.unconfirmed_nodes.extend(other.unconfirmed_nodes);
    report.unconfirmed_nodes.sort_unstable();
    report.unconfirmed_nodes.dedup();
}

/// Prints the jobs on standard output, and the summary on standard error.
fn print_report(format: CliOutputFormat, report: &JobRemovalReport) -> Result<(), ApiError> {
    let jobs = ListResponse::new(JOB_DISK_USAGE_SCHEMA, report.items.clone());
    match format {
        CliOutputFormat::Json => output::print(&json_line(&SchemaTaggedJson {
            schema: JOB_REMOVAL_SCHEMA,
            content: report,
        })?)?,
        CliOutputFormat::Table if !report.dry_run => {
            output::print_list(CliOutputFormat::Id, &jobs)?;
        }
        _ => output::print_list(format, &jobs)?,
    }
    let action = match report.dry_run {
        true => "would remove",
        false => "removed",
    };
    stderr_line!("{action} {}", describe_jobs(&report.items));
    if !report.kept.is_empty() {
        let ids = abbreviate_list(&report.kept);
        stderr_line!("skipped because of `keep`: {ids}\nhint: remove them with `swarm rm JOB`");
    }
    if !report.unconfirmed_nodes.is_empty() {
        let names = sanitize(&abbreviate_list(&report.unconfirmed_nodes));
        stderr_line!(
            "warning: these nodes are unreachable, and delete their copies when they return: {names}"
        );
    }
    Ok(())
}

/// Formats the number and size of jobs, as in `3 jobs (1.5GiB)`.
fn describe_jobs(jobs: &[JobDiskUsageEntry]) -> String {
    let bytes = jobs.iter().map(JobDiskUsageEntry::total_bytes);
    format!(
        "{} ({})",
        pluralize(jobs.len() as u64, "job"),
        format_bytes(bytes.fold(0, u64::saturating_add))
    )
}

impl TableRow for NodeDiskUsageEntry {
    const HEADER: &'static [&'static str] = &[
        "ID",
        "NAME",
        "STATE",
        "SIZE",
        "USED",
        "AVAILABLE",
        "INPUTS",
        "RESULTS",
    ];
    const OPTIONAL_COLUMNS: &'static [&'static str] = &["ID", "INPUTS", "RESULTS"];

    fn cells(&self) -> Vec<String> {
        let sizes = [
            self.disk.map(|disk| disk.capacity_bytes),
            self.disk.map(|disk| disk.used_bytes),
            self.disk.map(|disk| disk.available_bytes),
            self.input_bytes,
            self.result_bytes,
        ];
        let sizes = sizes.map(|size| size.map(format_bytes).unwrap_or_default());
        let node = [
            short_hex(&self.node).into(),
            sanitize(&self.name),
            self.state.to_string(),
        ];
        node.into_iter().chain(sizes).collect()
    }

    fn id(&self) -> String {
        self.node.clone()
    }
}

impl TableRow for JobDiskUsageEntry {
    const HEADER: &'static [&'static str] = &["ID", "STATE", "AGE", "INPUTS", "RESULTS", "SIZE"];
    const OPTIONAL_COLUMNS: &'static [&'static str] = &["INPUTS", "RESULTS", "AGE"];

    fn cells(&self) -> Vec<String> {
        let age = elapsed_since(&self.submitted).map(format_short_duration);
        vec![
            self.id.clone(),
            variant_name(&self.state),
            age.unwrap_or_default(),
            format_bytes(self.input_bytes),
            format_bytes(self.result_bytes),
            format_bytes(self.total_bytes()),
        ]
    }

    fn id(&self) -> String {
        self.id.clone()
    }
}
