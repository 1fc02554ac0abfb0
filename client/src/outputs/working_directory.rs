//! Writes the files that modules have left in their working directory into the user's.
//!
//! Invariant: a file replaces neither a later edit nor another task's version. It is then downloaded
//! like a declared output instead.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, SystemTime};

use swarm_api::ApiError;
use swarm_api::view::JobListEntry;

use super::{
    OutputDownloadSummary, OutputDownloader, OutputFileToDownload, conflicting_paths, download_run,
    finish_download,
};
use crate::SwarmClient;
use crate::files::download::DownloadDir;

/// Downloads those of `files` that belong in the current directory, which was read at `read_at`. Returns the
/// others.
pub(super) async fn deliver(
    client: &SwarmClient,
    job: &JobListEntry,
    files: Vec<OutputFileToDownload>,
    read_at: SystemTime,
    summary: &mut OutputDownloadSummary,
) -> Result<Vec<OutputFileToDownload>, ApiError> {
    let (mut own, mut others): (Vec<_>, Vec<_>) =
        files.into_iter().partition(|it| it.other_path.is_some());
    own.iter_mut().for_each(OutputFileToDownload::swap_paths);
    let conflicting = conflicting_paths(&own);
    let is_conflict = |it: &mut OutputFileToDownload| {
        conflicting.contains(&it.path) || is_changed_since(it.path.as_ref(), read_at)
    };
    for mut file in own.extract_if(.., is_conflict) {
        summary.lost.record_conflict(&file.path);
        file.swap_paths();
        others.push(file);
    }
    // Tasks may have written the same file.
    own.sort_by(|one, other| one.path.cmp(&other.path));
    own.dedup_by(|one, other| one.path == other.path);
    if own.is_empty() {
        return Ok(others);
    }
    let directory = DownloadDir::open_existing(
        Path::new("."),
        download_run(client, &job.id, &job.job, true)?,
    )?;
    let downloader = OutputDownloader {
        directory: directory.clone(),
        replace: true,
        earlier: None,
        conflicting,
    };
    let items = downloader
        .download_files(client, own, &mut summary.lost)
        .await;
    finish_download(client, &directory);
    summary.working_files = items?.len() as u64;
    Ok(others)
}

fn is_changed_since(path: &Path, time: SystemTime) -> bool {
    path.symlink_metadata().is_ok_and(|it| {
        let seconds = u64::try_from(it.ctime()).unwrap_or(0);
        let nanoseconds = u32::try_from(it.ctime_nsec()).unwrap_or(0);
        SystemTime::UNIX_EPOCH + Duration::new(seconds, nanoseconds) > time
    })
}
