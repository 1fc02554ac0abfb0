//! `swarm get`: downloads a job's files, or prints one of them.

use std::path::{Path, PathBuf};

use schemars::JsonSchema;
use serde::Serialize;
use swarm_api::display::{self, format_task_counts, variant_name};
use swarm_api::{ApiError, ErrorCode};
use swarm_client::SwarmClient;
use swarm_client::delivery_report::{has_only_file_results, report_tree_delivered};
use swarm_client::outputs::{DownloadRequest, DownloadedOutputFile, download_files, list_outputs};
use swarm_client::selector::JobOrTaskSelector;
use swarm_client::tree::JobTree;
use swarm_client::unretrieved::UnretrievedTaskOutputs;

use crate::args::{self, GlobalArgs};
use crate::blob::print_blob;
use crate::output::{CliOutputFormat, SchemaTaggedJson, json_line, print};

/// Schema name for [`DownloadReport`].
pub(super) const DOWNLOAD_SCHEMA: &str = "swarm.got/1";

/// The DEST argument that means standard output.
const STDOUT_ARG: &str = "-";

/// The result of `swarm get`.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct DownloadReport<'a> {
    /// The job id, as `NAME-xxxxxxxxxxxx`.
    id: &'a str,
    /// The destination directory.
    dest: &'a str,
    /// The declared outputs in the destination directory. Empty for `swarm run` and Python calls.
    items: &'a [DownloadedOutputFile],
}

/// Runs `swarm get`.
pub(super) async fn get(
    client: &SwarmClient,
    global: &GlobalArgs,
    args: &args::GetArgs,
) -> Result<(), ApiError> {
    let selector = JobOrTaskSelector::parse(&args.target)?;
    let tree = JobTree::fetch(client, &selector.job).await?;
    let job = tree.summary();
    let destination = args.to.as_ref().or(args.dest.as_ref());
    let is_printed = destination.is_some_and(|it| it == Path::new(STDOUT_ARG));
    check_has_files(args, &tree, &selector, is_printed)?;
    if is_printed {
        return print_single_output(client, args, &tree, &selector).await;
    }
    let destination = destination
        .cloned()
        .unwrap_or_else(|| PathBuf::from(&job.id));
    let request = DownloadRequest {
        selector: &selector,
        include: &args.include,
        destination: &destination,
        replace: args.force,
        working_directory_read_at: None,
    };
    let downloads = download_files(client, &tree, &request).await?;
    if downloads.items.is_empty() {
        downloads.lost.ensure_none_released()?;
        if downloads.lost.ensure_none().is_ok() && !args.include.is_empty() && job.is_finished() {
            return Err(no_match_error(args));
        }
    }
    if !job.is_finished() {
        let (state, counts) = (variant_name(&job.state), format_task_counts(&job));
        stderr_line!("{} is still {state}: {counts}", job.id);
    }
    let dest = destination.display().to_string();
    let dest = if dest.contains("://") {
        dest.trim_end_matches('/')
    } else {
        &dest
    };
    downloads.report(&*client.frontend, dest.as_ref());
    let report = DownloadReport {
        id: &job.id,
        dest,
        items: &downloads.items,
    };
    print(&format_report(global.output, &report)?)?;
    downloads.lost.ensure_none()?;
    let has_all_results = !tree.first().has_workspace() && has_only_file_results(tree.first());
    if selector.is_whole_job() && args.include.is_empty() && has_all_results {
        report_tree_delivered(client, &tree).await;
    }
    Ok(())
}

/// Fails if the selected tasks have no files, or none that the options apply to.
fn check_has_files(
    args: &args::GetArgs,
    tree: &JobTree,
    selector: &JobOrTaskSelector,
    is_printed: bool,
) -> Result<(), ApiError> {
    let target = &args.target;
    let selected = tree.select(selector)?;
    if tree.first().has_workspace() {
        if is_printed || !args.include.is_empty() || args.force {
            let message = format!(
                "the files of {target} are changes to a directory, so `-`, `--include` and `--force` do not apply"
            );
            return Err(ApiError::new(ErrorCode::Usage, message)
                .hint("name a new directory, and select a task with JOB/TASK"));
        }
        return Ok(());
    }
    let mut stages = selected
        .iter()
        .map(|(job, it)| &job.stages[usize::from(it.stage)]);
    if stages.all(|stage| stage.outputs.is_empty()) {
        let message =
            format!("{target} declares no outputs; see its logs for what its tasks printed");
        return Err(ApiError::new(ErrorCode::NotFound, message)
            .hint(format!("run `swarm logs {target}` to see the job's output")));
    }
    Ok(())
}

fn format_report(format: CliOutputFormat, report: &DownloadReport<'_>) -> Result<String, ApiError> {
    let (dest, items) = (report.dest, report.items.iter());
    match format {
        CliOutputFormat::Table => Ok(format!("{dest}\n")),
        CliOutputFormat::Json => json_line(&SchemaTaggedJson {
            schema: DOWNLOAD_SCHEMA,
            content: report,
        }),
        CliOutputFormat::Jsonl => items.map(json_line).collect(),
        CliOutputFormat::Id => Ok(items
            .map(|item| format!("{dest}/{}\n", item.path))
            .collect()),
    }
}

fn no_match_error(args: &args::GetArgs) -> ApiError {
    let globs: Vec<String> = args
        .include
        .iter()
        .map(|glob| format!("`{glob}`"))
        .collect();
    let message = format!(
        "no output of {} matches {}",
        args.target,
        globs.join(" or ")
    );
    ApiError::new(ErrorCode::NotFound, message).hint(format!(
        "run `swarm get {}` to download all outputs",
        args.target
    ))
}

/// Writes the selected output to standard output. Fails unless exactly one is selected.
async fn print_single_output(
    client: &SwarmClient,
    args: &args::GetArgs,
    tree: &JobTree,
    target: &JobOrTaskSelector,
) -> Result<(), ApiError> {
    let mut lost = UnretrievedTaskOutputs::new(&client.frontend);
    let files = list_outputs(client, tree, target, &args.include, &mut lost).await?;
    lost.ensure_none_released()?;
    match &files[..] {
        [file] => print_blob(file.open(client).await?).await,
        [] if !args.include.is_empty() => Err(no_match_error(args)),
        files => {
            let message = format!(
                "`-` requires exactly one file, but {} has {}",
                args.target,
                display::pluralize(files.len() as u64, "output")
            );
            Err(ApiError::new(ErrorCode::Usage, message).hint(format!(
                "select one output with `swarm get {} - --include NAME`",
                args.target
            )))
        }
    }
}
