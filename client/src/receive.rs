//! Waits for a job, prints its output and downloads its files: `swarm submit --wait`,
//! `swarm module run`, and `swarm attach` for all but command lines.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use swarm_api::display::pluralize;
use swarm_api::{ApiError, ErrorCode};

use crate::SwarmClient;
use crate::delivery_report::{has_only_file_results, report_tree_delivered};
use crate::follow::{FollowMode, WaitOptions, wait_until_finished};
use crate::frontend::{Notice, NoticeLevel};
use crate::outputs::{DownloadRequest, download_files};
use crate::printing::{LogOptions, print_logs};
use crate::selector::JobOrTaskSelector;
use crate::tree::JobTree;
use crate::unretrieved::UnretrievedTaskOutputs;

/// What to receive of a job.
pub struct ReceiveOptions {
    pub wait: WaitOptions,
    /// Set to print the tasks' output.
    pub logs: Option<LogOptions>,
    /// Whether the output is printed as it appears, instead of in task order at the end.
    pub streams_logs: bool,
    /// Set to download the job's files.
    pub destination: Option<OutputDestination>,
}

/// Where a job's files go.
pub struct OutputDestination {
    pub directory: PathBuf,
    /// Whether existing files are overwritten.
    pub replace: bool,
    /// As in [`DownloadRequest`].
    pub working_directory_read_at: Option<SystemTime>,
}

/// A finished job, which may have failed.
pub struct ReceivedResults {
    pub tree: JobTree,
    /// An error if output or files were lost, truncated or rejected.
    pub completeness: Result<(), ApiError>,
}

/// Receives the results of the job with this full id. If that is all of them, tells the swarm that it
/// may delete its copies.
///
/// # Errors
///
/// Fails if the job cannot be followed, or its results cannot be written.
pub async fn receive_results(
    client: &SwarmClient,
    id: &str,
    options: ReceiveOptions,
) -> Result<ReceivedResults, ApiError> {
    let selector = JobOrTaskSelector::whole_job(id);
    let prints_logs = options.logs.is_some();
    let print = async |tree: &JobTree, mode, logs| {
        let sink = client.frontend.open_output();
        let summary = print_logs(client, tree, &selector, mode, logs, sink).await?;
        Ok::<_, ApiError>(summary.unretrieved.ensure_none())
    };
    let mut completeness = Ok(());
    if let Some(logs) = options.logs.clone().filter(|_| options.streams_logs) {
        let mode = FollowMode::UntilFinished {
            is_attached: options.wait.is_attached,
        };
        completeness = print(&JobTree::fetch(client, id).await?, mode, logs).await?;
    }
    let wait = WaitOptions {
        shows_progress: options.wait.shows_progress && !options.streams_logs,
        ..options.wait
    };
    let tree = wait_until_finished(client, id, wait).await?;
    if let Some(logs) = options.logs.filter(|_| !options.streams_logs) {
        completeness = print(&tree, FollowMode::Snapshot, logs).await?;
    }
    let Some(destination) = &options.destination else {
        return Ok(ReceivedResults { tree, completeness });
    };
    let job = tree.first();
    let mut stages = tree.generations().iter().flat_map(|it| &it.stages);
    if job.has_workspace() || stages.any(|stage| !stage.outputs.is_empty()) {
        let lost = download_or_rescue(client, &tree, &selector, destination).await?;
        completeness = completeness.and(lost.ensure_none());
    }
    // The return values of calls remain for their SDK.
    let is_everything = !job.has_workspace() && (prints_logs || has_only_file_results(job));
    if completeness.is_ok() && is_everything && !client.is_embedded {
        report_tree_delivered(client, &tree).await;
    }
    Ok(ReceivedResults { tree, completeness })
}

/// If the destination is in the way, saves the files in a directory named after the job, and fails.
/// An embedded node would otherwise delete them on exit.
async fn download_or_rescue(
    client: &SwarmClient,
    tree: &JobTree,
    selector: &JobOrTaskSelector,
    destination: &OutputDestination,
) -> Result<UnretrievedTaskOutputs, ApiError> {
    let read_at = destination.working_directory_read_at;
    let download = async |destination: &Path, replace, working_directory_read_at| {
        let request = DownloadRequest {
            selector,
            include: &[],
            destination,
            replace,
            working_directory_read_at,
        };
        let summary = download_files(client, tree, &request).await?;
        if summary.working_files > 0 {
            client.frontend.info(format!(
                "{} written; `swarm undo` reverses this",
                pluralize(summary.working_files, "file")
            ));
        }
        if working_directory_read_at.is_none() || !summary.items.is_empty() {
            summary.report(&*client.frontend, destination);
        }
        Ok::<_, ApiError>(summary.lost)
    };
    let job_directory = &tree.first().item.id;
    match download(&destination.directory, destination.replace, read_at).await {
        Err(conflict) if conflict.code == ErrorCode::Usage => {
            let rescued = download(job_directory.as_ref(), false, None)
                .await?
                .ensure_none();
            let hint = format!(
                "the outputs were saved in `{job_directory}`; {}",
                conflict.hint
            );
            let Err(incomplete) = rescued else {
                return Err(conflict.hint(hint));
            };
            client
                .frontend
                .notify(Notice::new(NoticeLevel::Error, conflict.message).hint(hint));
            Err(incomplete)
        }
        other => other,
    }
}
