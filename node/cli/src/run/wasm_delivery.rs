//! Prints a WebAssembly program's output and downloads its files.
//!
//! Invariant: no local file is overwritten without `--force`.

use std::path::Path;

use swarm_api::display::sanitize;
use swarm_api::view::{JobDetail, OutputFileListEntry, SubmitResponse};
use swarm_api::{ApiError, ErrorCode, RemoteNodeClient};

use super::diagnostics::hint_after_failure;
use super::wasm::WasmInvocation;
use crate::delivery_report::report_delivered;
use crate::get::{self, OutputDownloader};
use crate::logs::{TaskLogPrinter, TaskOutputPrintOptions};
use crate::missing_outputs::UnretrievedTaskOutputs;
use crate::node::CliNodeConnection;
use crate::wait::{WaitDisplayMode, report_job_result_with_hint, wait_attached};

impl WasmInvocation<'_> {
    /// Fails before the job is submitted if an `--out` path of a single task already exists and
    /// `--force` is not set.
    pub(super) fn check_no_overwrite(&self) -> Result<(), ApiError> {
        let mut outputs = self.options.outputs.iter();
        match outputs.find(|path| std::fs::symlink_metadata(path).is_ok()) {
            Some(path) if !self.has_items() && !self.options.force => {
                let message =
                    format!("`{path}` already exists and would be overwritten by an output");
                Err(ApiError::new(ErrorCode::Usage, message)
                    .hint("run in another directory, or add `--force`"))
            }
            _ => Ok(()),
        }
    }

    /// Waits for the job, prints its output and fetches its files.
    pub(super) async fn deliver(
        &self,
        node: &CliNodeConnection,
        submitted: &SubmitResponse,
    ) -> Result<(), ApiError> {
        let client = node.client();
        let display = WaitDisplayMode::Progress;
        let job = wait_attached(client, submitted, node.is_embedded(), display).await?;
        let mut printer = TaskLogPrinter::new(TaskOutputPrintOptions::passthrough());
        printer.print_all(client, &job).await?;
        let mut is_complete = true;
        if job.stages.iter().any(|stage| !stage.outputs.is_empty()) {
            let fetched = self.fetch_outputs(client, &job).await;
            is_complete = get::fall_back_to_job_dir(client, &job, fetched).await?;
        }
        if job.item.done == job.item.tasks {
            printer.ensure_complete()?;
            if is_complete && !node.is_embedded() {
                report_delivered(client, &job.item.job).await;
            }
            return Ok(());
        }
        report_job_result_with_hint(client, &job, |explanation| {
            hint_after_failure(explanation, node.is_embedded())
        })
        .await
    }

    /// Returns whether all files were written, which is not so if a hidden one was skipped.
    async fn fetch_outputs(
        &self,
        client: &RemoteNodeClient,
        job: &JobDetail,
    ) -> Result<bool, ApiError> {
        let replace = self.options.force;
        // Tasks from `--range` or `--each-line` may all write the same file names, so their outputs
        // go into a directory named after the job.
        if self.has_items() {
            let destination = OutputDownloader::open(Path::new(&job.item.id), replace)?;
            let lost = get::fetch_all(client, job, &destination).await?;
            return lost.ensure_none().map(|()| true);
        }
        let destination = OutputDownloader::open(Path::new("."), replace)?;
        let mut lost = UnretrievedTaskOutputs::default();
        let mut is_complete = true;
        let mut runs = client.tasks(&job.item.job, None, 0).await?;
        while let Some(mut run) = runs.next().await? {
            // A volunteer's hidden files are rejected during the download instead, which also
            // affects the exit code.
            if !run.by_volunteer {
                let output_count = run.outputs.len();
                run.outputs.retain(keep_unless_hidden);
                is_complete &= run.outputs.len() == output_count;
            }
            destination
                .download_task_outputs(client, &run, &mut lost)
                .await?;
        }
        lost.ensure_none().map(|()| is_complete)
    }
}

/// Output names come from the program or a hostile node, so dotfiles such as shell configuration
/// are skipped, with a warning.
fn keep_unless_hidden(output: &OutputFileListEntry) -> bool {
    let is_hidden = output.path.split('/').any(|part| part.starts_with('.'));
    if is_hidden {
        stderr_line!(
            "warning: skipping the hidden file `{}`",
            sanitize(&output.path)
        );
    }
    !is_hidden
}
