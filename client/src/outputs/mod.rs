//! Downloads and verifies a job's files: its declared outputs, or its changes to a workspace.
//!
//! Outputs go to `DEST/STAGE/PATH` for a single task or when outputs are named after their tasks, and
//! to `DEST/STAGE/INDEX/PATH` for other arrays.
//!
//! Invariants:
//! - A file gets its final name only after all of its bytes are verified.
//! - An existing file with the same contents is left alone. An unedited file of an earlier download
//!   is replaced, and any other only on request.
//! - An interrupted download resumes where it stopped.
//! - A lost or released output is reported, and the others are still downloaded.
//! - The outputs of a job that allows volunteers obey [`VolunteerOutputRules`], go only into a
//!   directory of that job, and never overwrite a file if a volunteer wrote them.
//!
//! See also: `files::download`, which ensures that nothing is written outside DEST, and `bucket`
//! for a DEST in S3.

mod bucket;
mod earlier_downloads;
mod volunteers;
mod working_directory;

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use futures::{StreamExt, stream};
use schemars::JsonSchema;
use serde::Serialize;
use swarm_api::display::{
    format_bytes, short_hex, {self},
};
use swarm_api::view::{JobDetail, OutputFileListEntry, TaskRangeListEntry, parse_hash};
use swarm_api::{ApiError, BlobReader, ErrorCode};
use swarm_jobfile::text::to_nfc;
use swarm_jobfile::{VolunteerOutputRules, output_dir};
use swarm_protocol::output_packs::{
    LocatedOutputFile, PACK_LIST_BYTES_MAX, PackPosition, locate_outputs,
};
use swarm_protocol::{BlobRef, Hash, OutputFile, TaskOutputFilePath, WORKING_DIRECTORY, codec};
use tokio::io::AsyncWriteExt;

use self::earlier_downloads::EarlierDownloads;
pub use self::volunteers::check_new_directory;
use self::volunteers::{claim_directory, is_directory_of};
use crate::SwarmClient;
use crate::blocking::blocking;
use crate::delivery::{download_changes, trash_directory};
use crate::files::download::{DownloadDir, DownloadRun, DownloadTarget};
use crate::files::trash::DeliveredJob;
use crate::frontend::{Frontend, TransferProgress};
use crate::selector::{JobOrTaskSelector, TaskSelection, stage_at, task_name};
use crate::tree::JobTree;
use crate::unretrieved::UnretrievedTaskOutputs;

/// Maximum number of concurrent downloads. One large file saturates any connection, but detecting a
/// lost file takes 30 seconds, and many may be lost together.
const CONCURRENT_DOWNLOADS_MAX: usize = 16;
/// Number of paths listed in the download summary.
const SUMMARY_PATHS_MAX: usize = 3;

/// An output file in the destination directory.
#[derive(Debug, Serialize, JsonSchema)]
pub struct DownloadedOutputFile {
    /// The path relative to the destination directory.
    pub path: String,
    /// The BLAKE3 hash, as 64 hexadecimal digits.
    hash: String,
    /// The file size in bytes.
    len_bytes: u64,
    /// Whether the file was downloaded; false if it was already up to date.
    fetched: bool,
}

/// Which files of a job to download, and where to.
pub struct DownloadRequest<'a> {
    pub selector: &'a JobOrTaskSelector,
    /// Patterns for names or paths. Empty for all files.
    pub include: &'a [glob::Pattern],
    /// A directory, or `s3://BUCKET/PREFIX`.
    pub destination: &'a Path,
    /// Whether existing files are overwritten.
    pub replace: bool,
    /// When the current directory was read, if the files of a module's working directory go there.
    pub working_directory_read_at: Option<SystemTime>,
}

/// Downloads the files of the selected tasks that have finished.
///
/// # Errors
///
/// Fails with [`ErrorCode::Usage`] if the destination is in the way, and if the node is unreachable or
/// a file cannot be written. Lost and rejected outputs are only recorded in the summary.
pub async fn download_files(
    client: &SwarmClient,
    tree: &JobTree,
    request: &DownloadRequest<'_>,
) -> Result<OutputDownloadSummary, ApiError> {
    let DownloadRequest {
        selector,
        include,
        destination,
        replace,
        working_directory_read_at,
    } = *request;
    let job = tree.first();
    let mut summary = OutputDownloadSummary {
        items: Vec::new(),
        changed_files: None,
        working_files: 0,
        lost: UnretrievedTaskOutputs::new(&client.frontend),
    };
    let lost = &mut summary.lost;
    if job.has_workspace() {
        summary.changed_files = Some(download_changes(client, tree, selector, destination).await?);
    } else if let Some(prefix) = destination.to_str().filter(|it| it.contains("://")) {
        summary.items = bucket::upload_outputs(client, tree, request, prefix, lost).await?;
    } else {
        let needs_claim = job.volunteers && !is_directory_of(destination, &job.item);
        if needs_claim {
            check_new_directory(destination)?;
        }
        let mut files = list_outputs(client, tree, selector, include, lost).await?;
        if let Some(read_at) = working_directory_read_at {
            files =
                working_directory::deliver(client, &job.item, files, read_at, &mut summary).await?;
            if files.is_empty() {
                return Ok(summary);
            }
        }
        let run = download_run(client, &job.item.id, &job.item.job, replace)?;
        let directory = DownloadDir::open(destination, run)?;
        if needs_claim {
            claim_directory(&directory, &job.item)?;
        }
        let downloader = OutputDownloader {
            directory: directory.clone(),
            replace,
            earlier: EarlierDownloads::open(destination).ok(),
            conflicting: conflicting_paths(&files),
        };
        let items = downloader
            .download_files(client, files, &mut summary.lost)
            .await;
        finish_download(client, &directory);
        summary.items = items?;
    }
    Ok(summary)
}

/// Downloads a blob to a file in an existing directory. An existing file is overwritten only with `replace`.
pub async fn download_blob(
    client: &SwarmClient,
    blob: BlobRef,
    path: &Path,
    replace: bool,
) -> Result<(), ApiError> {
    let parent = path.parent().filter(|it| !it.as_os_str().is_empty());
    let hash = blob.hash.to_hex();
    let run = download_run(
        client,
        &format!("blob-{}", short_hex(&hash)),
        &hash,
        replace,
    )?;
    let directory = DownloadDir::open_existing(parent.unwrap_or(Path::new(".")), run)?;
    let target = directory.target(path.file_name().unwrap_or_default(), blob.hash, blob.len);
    let file = OutputFileToDownload {
        path: String::new(),
        other_path: None,
        hash: blob.hash,
        len: blob.len,
        position: None,
        is_executable: false,
        violation: None,
        source: Arc::default(),
    };
    let transfer = client.frontend.start_transfer(1, blob.len);
    let downloaded = download_file(client, &file, target, replace, &*transfer).await;
    finish_download(client, &directory);
    downloaded.map(drop)
}

/// Lets `swarm undo` find a download by the job's short and full id. Only one that may `replace` files
/// fails without a state directory.
fn download_run(
    client: &SwarmClient,
    id: &str,
    full_id: &str,
    replace: bool,
) -> Result<Option<DownloadRun>, ApiError> {
    let job = DeliveredJob {
        id: id.to_owned(),
        full_id: full_id.to_owned(),
        first_id: None,
    };
    match trash_directory() {
        Ok(trash_root) => Ok(Some(DownloadRun { job, trash_root })),
        Err(error) if replace => Err(error),
        Err(error) => {
            client.frontend.warn(format!(
                "`swarm undo` will not know of this download: {}",
                error.message
            ));
            Ok(None)
        }
    }
}

fn finish_download(client: &SwarmClient, directory: &DownloadDir) {
    for warning in directory.finish() {
        client.frontend.warn(warning);
    }
}

/// The files that a download produced, and the outputs that it could not.
pub struct OutputDownloadSummary {
    /// The declared outputs that are now in the destination.
    pub items: Vec<DownloadedOutputFile>,
    /// For a job with a workspace, the number of files that were written.
    pub changed_files: Option<u64>,
    /// The number of files of a module's working directory that are now in the current one.
    pub working_files: u64,
    pub lost: UnretrievedTaskOutputs,
}

impl OutputDownloadSummary {
    /// Prints the number, size and location of the downloaded files.
    pub fn report(&self, frontend: &dyn Frontend, dir: &Path) {
        if let Some(count) = self.changed_files {
            let files = display::pluralize(count, "file");
            return frontend.info(format!("{files} written in {}", dir.display()));
        }
        let mut names: Vec<_> = self
            .items
            .iter()
            .take(SUMMARY_PATHS_MAX)
            .map(|item| &*item.path)
            .collect();
        if names.is_empty() {
            return frontend.info(self.to_string());
        }
        names.extend((self.items.len() > SUMMARY_PATHS_MAX).then_some("…"));
        frontend.info(format!("{self} in {}: {}", dir.display(), names.join(", ")));
    }
}

impl std::fmt::Display for OutputDownloadSummary {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.items.is_empty() && self.lost.ensure_none().is_ok() {
            return f.write_str("0 files: the tasks left none in /out that their `outputs` list");
        }
        let fetched = || self.items.iter().filter(|item| item.fetched);
        let files = fetched().count();
        let up_to_date = self.items.len() - fetched().count();
        write!(
            f,
            "{}, {}",
            display::pluralize(files as u64, "file"),
            format_bytes(fetched().map(|item| item.len_bytes).sum())
        )?;
        if up_to_date > 0 {
            write!(f, " ({up_to_date} already up to date)")
        } else {
            Ok(())
        }
    }
}

/// An output file to download.
#[derive(Debug)]
pub struct OutputFileToDownload {
    /// The path relative to the destination directory.
    path: String,
    /// For a file of a module's working directory, its path there.
    other_path: Option<String>,
    hash: Hash,
    len: u64,
    /// Set if the file is in a pack.
    position: Option<PackPosition>,
    is_executable: bool,
    /// The rule for jobs with volunteers that the file breaks.
    violation: Option<&'static str>,
    source: Arc<TaskOutputOrigin>,
}

/// The origin of a task's outputs.
#[derive(Debug, Default)]
struct TaskOutputOrigin {
    /// The nodes that store the outputs.
    replicas: Vec<String>,
    /// Whether an untrusted node (a volunteer) produced the outputs, so that their file names may
    /// be malicious.
    is_volunteer: bool,
}

impl TaskOutputOrigin {
    fn from_run(run: &TaskRangeListEntry) -> Arc<Self> {
        Arc::new(Self {
            replicas: run.holders.clone(),
            is_volunteer: run.by_volunteer,
        })
    }
}

impl OutputFileToDownload {
    /// Starts to read the file's content.
    pub async fn open(&self, client: &SwarmClient) -> Result<BlobReader, ApiError> {
        self.open_after(client, blake3::Hasher::new()).await
    }

    /// Starts to read what follows the bytes that `hasher` has consumed.
    async fn open_after(
        &self,
        client: &SwarmClient,
        hasher: blake3::Hasher,
    ) -> Result<BlobReader, ApiError> {
        let Self { hash, len, .. } = *self;
        client
            .output_file(
                BlobRef { hash, len },
                self.position,
                &self.source.replicas,
                hasher,
            )
            .await
    }

    fn from_output(
        directory: &str,
        LocatedOutputFile { file, position }: &LocatedOutputFile,
        source: Arc<TaskOutputOrigin>,
    ) -> Self {
        let inner = file
            .path
            .strip_prefix(WORKING_DIRECTORY)
            .and_then(|it| it.strip_prefix('/'));
        let name = inner.unwrap_or(&file.path);
        Self {
            path: match directory {
                "" => name.to_owned(),
                _ => format!("{directory}/{name}"),
            },
            other_path: inner.map(str::to_owned),
            hash: file.hash,
            len: file.len,
            position: *position,
            is_executable: file.is_executable,
            violation: None,
            source,
        }
    }

    /// Moves a file between its task's directory and the working directory.
    fn swap_paths(&mut self) {
        if let Some(other) = &mut self.other_path {
            std::mem::swap(&mut self.path, other);
        }
    }

    /// Why a file is unsafe at any destination. `conflicting` is the result of
    /// [`conflicting_paths`].
    fn rejection(&self, conflicting: &HashSet<String>) -> Option<&'static str> {
        let is_conflict = self.source.is_volunteer && conflicting.contains(&self.path);
        self.violation
            .or(is_conflict.then_some("in conflict with another task's output"))
    }

    fn report_entry(&self, fetched: bool) -> DownloadedOutputFile {
        DownloadedOutputFile {
            path: self.path.clone(),
            hash: self.hash.to_hex(),
            len_bytes: self.len,
            fetched,
        }
    }
}

/// Lists the outputs of the targeted tasks, filtered by `include` unless that is empty.
pub async fn list_outputs(
    client: &SwarmClient,
    tree: &JobTree,
    target: &JobOrTaskSelector,
    include: &[glob::Pattern],
    lost: &mut UnretrievedTaskOutputs,
) -> Result<Vec<OutputFileToDownload>, ApiError> {
    let mut files = Vec::new();
    for (job, selection) in tree.select(target)? {
        let released = collect_outputs(client, job, &selection, include, &mut files, lost);
        if !released.await? {
            continue;
        }
        let stage = stage_at(job, selection.stage)?;
        // Whoever asks for a whole job wants its final results, which outlast the others.
        if stage.intermediate && target.is_whole_job() && include.is_empty() {
            client.frontend.warn(format!(
                "skipping the intermediate results of `{}`, which were released to free disk space",
                stage.name
            ));
        } else {
            lost.record_release(&format!("{}/{}", tree.first().item.id, stage.name));
        }
    }
    Ok(files)
}

/// Adds the outputs of the selected tasks to `files`. Returns whether any were left out because
/// the swarm has released them.
async fn collect_outputs(
    client: &SwarmClient,
    job: &JobDetail,
    selection: &TaskSelection,
    include: &[glob::Pattern],
    files: &mut Vec<OutputFileToDownload>,
    lost: &mut UnretrievedTaskOutputs,
) -> Result<bool, ApiError> {
    let stage = stage_at(job, selection.stage)?;
    let rules = job
        .volunteers
        .then(|| VolunteerOutputRules::new(&stage.outputs));
    let mut has_released = false;
    let mut runs = client
        .tasks(&job.item.job, Some(selection.stage), selection.tasks.start)
        .await?;
    while let Some(run) = runs.next().await? {
        let tasks = selection.intersect(&run);
        if tasks.start >= selection.tasks.end {
            break;
        }
        if let Some(notice) = run.truncation.as_ref().filter(|_| run.outputs_omitted > 0) {
            lost.record_omission(format!("{}: {notice}", task_name(stage, tasks.start)));
        }
        if !run.discarded_files.is_empty() {
            lost.warn_about_discarded_files(&task_name(stage, tasks.start), &run.discarded_files);
        }
        let source = TaskOutputOrigin::from_run(&run);
        if run
            .pack_list
            .as_ref()
            .is_some_and(|it| run.released.contains(it))
        {
            has_released = true;
            continue;
        }
        let outputs = read_outputs(client, &run).await;
        let outputs = lost.skip_if_lost(&task_name(stage, tasks.start), outputs)?;
        let outputs = outputs.unwrap_or_default();
        for (task, output) in tasks.flat_map(|task| outputs.iter().map(move |it| (task, it))) {
            let number = stage.first_index.saturating_add(task);
            let directory = output_dir(
                &stage.name,
                stage.array,
                stage.outputs.iter().map(String::as_str),
                number,
            );
            let mut file =
                OutputFileToDownload::from_output(&directory, output, Arc::clone(&source));
            file.violation = rules
                .as_ref()
                .and_then(|it| it.violation(&output.file.path, output.file.is_executable));
            let is_included = include.is_empty()
                || include
                    .iter()
                    .any(|pattern| matches_glob(pattern, &file.path));
            if is_included && run.released.contains(&file.hash.to_hex()) {
                has_released = true;
            } else if is_included {
                files.push(file);
            }
        }
    }
    Ok(has_released)
}

/// The files of each task of a range, including those in packs.
async fn read_outputs(
    client: &SwarmClient,
    run: &TaskRangeListEntry,
) -> Result<Vec<LocatedOutputFile>, ApiError> {
    let mut packs = Vec::new();
    if let Some(list) = run.pack_list.as_ref().filter(|_| !run.outputs.is_empty()) {
        let bytes = client.read_blob(parse_hash(list)?, &run.holders).await?;
        packs = codec::decode(&bytes, PACK_LIST_BYTES_MAX).map_err(|error| {
            ApiError::with_cause(ErrorCode::Integrity, "invalid list of outputs", &error)
        })?;
    }
    let outputs = run.outputs.iter().map(parse_output);
    Ok(locate_outputs(
        outputs.collect::<Result<Vec<_>, _>>()?,
        packs,
    ))
}

fn parse_output(output: &OutputFileListEntry) -> Result<OutputFile, ApiError> {
    let path: TaskOutputFilePath = output.path.parse().map_err(|why| {
        let path = output.path.escape_debug();
        let message = format!("invalid output path `{path}`: it {why}");
        ApiError::new(ErrorCode::Integrity, message)
    })?;
    Ok(OutputFile {
        path,
        hash: parse_hash(&output.hash)?,
        len: output.len_bytes,
        is_executable: output.executable,
    })
}

/// Matches a glob against a path. As in `.gitignore`, a pattern without a slash matches the file
/// name.
fn matches_glob(pattern: &glob::Pattern, path: &str) -> bool {
    let path = to_nfc(path);
    let name = path.rsplit('/').next().unwrap_or_default();
    pattern.matches(if pattern.as_str().contains('/') {
        &path
    } else {
        name
    })
}

/// Downloads task outputs into a local directory.
struct OutputDownloader {
    directory: DownloadDir,
    replace: bool,
    earlier: Option<EarlierDownloads>,
    /// See [`conflicting_paths`].
    conflicting: HashSet<String>,
}

/// What became of one file of a download.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FileDownloadResult {
    UpToDate,
    Written,
    ReplacedEarlierDownload,
}

impl OutputDownloader {
    /// Downloads `files` concurrently. Downloads nothing if an existing file has a conflicting type
    /// or length.
    async fn download_files(
        &self,
        client: &SwarmClient,
        files: Vec<OutputFileToDownload>,
        lost: &mut UnretrievedTaskOutputs,
    ) -> Result<Vec<DownloadedOutputFile>, ApiError> {
        let files = self.without_unsafe_files(files, lost).await?;
        for file in files.iter().filter(|_| !self.replace) {
            if let Err(conflict) = self.target_for(file).check_no_conflict()
                && !self.has_earlier_download(file).await
            {
                return Err(conflict);
            }
        }
        let transfer = &*client
            .frontend
            .start_transfer(files.len(), files.iter().map(|file| file.len).sum());
        let fetch = |file| async move { (file, self.download(client, file, transfer).await) };
        let fetch_all = |files| {
            stream::iter(files)
                .map(fetch)
                .buffer_unordered(CONCURRENT_DOWNLOADS_MAX)
        };
        let (journals, others): (Vec<_>, Vec<_>) = files
            .iter()
            .partition(|it| self.target_for(it).is_journal());
        let mut fetched = fetch_all(others).chain(fetch_all(journals));
        let mut items = Vec::new();
        let mut replaced_count = 0;
        while let Some((file, result)) = fetched.next().await {
            if let Some(result) = lost.skip_if_lost(&file.path, result)? {
                replaced_count += u64::from(result == FileDownloadResult::ReplacedEarlierDownload);
                items.push(file.report_entry(result != FileDownloadResult::UpToDate));
            }
        }
        if replaced_count > 0 {
            client.frontend.info(format!(
                "replaced {} of an earlier download; `swarm undo` reverses this",
                display::pluralize(replaced_count, "file")
            ));
        }
        // Downloads complete in arbitrary order.
        items.sort_by(|one, other| one.path.cmp(&other.path));
        Ok(items)
    }

    async fn download(
        &self,
        client: &SwarmClient,
        file: &OutputFileToDownload,
        transfer: &dyn TransferProgress,
    ) -> Result<FileDownloadResult, ApiError> {
        let download =
            |replace| download_file(client, file, self.target_for(file), replace, transfer);
        let result = match download(self.replace).await {
            Ok(false) => return Ok(FileDownloadResult::UpToDate),
            Ok(true) => FileDownloadResult::Written,
            Err(error) => {
                if error.code != ErrorCode::Usage || !self.has_earlier_download(file).await {
                    return Err(error);
                }
                download(true).await?;
                FileDownloadResult::ReplacedEarlierDownload
            }
        };
        if let Some(earlier) = &self.earlier {
            earlier.add(&file.path, file.hash);
        }
        Ok(result)
    }

    /// Whether the file's path has an unedited file of an earlier download. If several tasks have
    /// written that path, none may replace what may be the result of another.
    async fn has_earlier_download(&self, file: &OutputFileToDownload) -> bool {
        let is_contested = self.conflicting.contains(&file.path);
        let Some(earlier) = self.earlier.as_ref().filter(|_| !is_contested) else {
            return false;
        };
        let target = self.target_for(file);
        let content = blocking(move || target.existing_content()).await;
        content.is_some_and(|it| earlier.contains(&file.path, it))
    }

    /// Filters out files from untrusted nodes (volunteers) that could run code on this machine or
    /// destroy data: hidden and executable files, and those that conflict with another file.
    /// Records them in `lost`.
    async fn without_unsafe_files(
        &self,
        files: Vec<OutputFileToDownload>,
        lost: &mut UnretrievedTaskOutputs,
    ) -> Result<Vec<OutputFileToDownload>, ApiError> {
        let mut accepted = Vec::with_capacity(files.len());
        for file in files {
            let rejection = match file.rejection(&self.conflicting) {
                None if file.source.is_volunteer => self
                    .has_conflict(&file)
                    .await?
                    .then_some("in conflict with an existing file"),
                rejection => rejection,
            };
            match rejection {
                Some(reason) => lost.reject(&self.display_path(&file.path), reason),
                None => accepted.push(file),
            }
        }
        Ok(accepted)
    }

    /// Returns whether something with different contents already exists at the file's path.
    async fn has_conflict(&self, file: &OutputFileToDownload) -> Result<bool, ApiError> {
        let target = self.target_for(file);
        match blocking(move || target.is_up_to_date(false)).await {
            Err(conflict) if conflict.code == ErrorCode::Usage => Ok(true),
            other => other.map(|_| false),
        }
    }

    /// Formats a path under the destination directory for display.
    fn display_path(&self, path: &str) -> String {
        let full = self.directory.path().join(path);
        full.strip_prefix(".")
            .unwrap_or(&full)
            .display()
            .to_string()
    }

    fn target_for(&self, file: &OutputFileToDownload) -> DownloadTarget {
        self.directory.target(&file.path, file.hash, file.len)
    }
}

/// Downloads one file. Returns `false` if it was already up to date.
async fn download_file(
    client: &SwarmClient,
    file: &OutputFileToDownload,
    target: DownloadTarget,
    replace: bool,
    transfer: &dyn TransferProgress,
) -> Result<bool, ApiError> {
    let is_executable = file.is_executable;
    let replace = replace && !file.source.is_volunteer;
    let owned_target = target.clone();
    if blocking(move || owned_target.is_up_to_date(replace)).await? {
        transfer.skip(file.len);
        transfer.file_done();
        return Ok(false);
    }
    let part = match resume_download(client, file, &target, transfer).await {
        // The partial file from an earlier attempt was corrupt, so start over.
        Err(error) if error.code == ErrorCode::Integrity => {
            target.remove_partial()?;
            resume_download(client, file, &target, transfer).await?
        }
        done => done?,
    };
    blocking(move || target.finish(&part, is_executable, replace)).await?;
    transfer.file_done();
    Ok(true)
}

/// Returns the output paths that conflict: the same path with different contents, or a file whose
/// path is another output's parent directory.
fn conflicting_paths(files: &[OutputFileToDownload]) -> HashSet<String> {
    let hashes: HashMap<&str, Hash> = files
        .iter()
        .map(|file| (file.path.as_str(), file.hash))
        .collect();
    let mut conflicting = HashSet::new();
    for OutputFileToDownload { path, hash, .. } in files {
        if hashes.get(path.as_str()) != Some(hash) {
            conflicting.insert(path.clone());
        }
        let directories = path.match_indices('/').map(|(slash, _)| &path[..slash]);
        for directory in directories.filter(|directory| hashes.contains_key(directory)) {
            conflicting.extend([directory.to_owned(), path.clone()]);
        }
    }
    conflicting
}

/// Downloads the missing part of a file and verifies the whole file.
async fn resume_download(
    client: &SwarmClient,
    file: &OutputFileToDownload,
    target: &DownloadTarget,
    transfer: &dyn TransferProgress,
) -> Result<File, ApiError> {
    let owned_target = target.clone();
    let (part, hasher) = blocking(move || owned_target.open_partial()).await?;
    transfer.skip(hasher.count());
    let mut reader = file.open_after(client, hasher).await?;
    let mut part = tokio::fs::File::from_std(part);
    while let Some(chunk) = reader.next().await? {
        part.write_all(&chunk)
            .await
            .map_err(|error| target.write_error(&error))?;
        transfer.advance(chunk.len() as u64);
    }
    part.flush()
        .await
        .map_err(|error| target.write_error(&error))?;
    Ok(part.into_std().await)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_output_path_from_node_is_rejected() {
        let output = |path: &str| OutputFileListEntry {
            path: path.into(),
            hash: Hash::of(b"").to_hex(),
            len_bytes: 0,
            executable: false,
        };
        for name in ["../x", "/etc/passwd", "a/../../x", "nul", "", "\u{1b}[2J"] {
            let refused = parse_output(&output(name)).unwrap_err();
            assert_eq!(refused.code, ErrorCode::Integrity, "{name:?}");
        }
        assert_eq!(&*parse_output(&output("a/b")).unwrap().path, "a/b");
    }

    #[test]
    fn a_volunteer_cannot_supply_the_output_of_another_task() {
        let file = |path: &str, bytes: &[u8], is_volunteer| OutputFileToDownload {
            path: path.into(),
            other_path: None,
            hash: Hash::of(bytes),
            len: 0,
            position: None,
            is_executable: false,
            violation: None,
            source: Arc::new(TaskOutputOrigin {
                replicas: Vec::new(),
                is_volunteer,
            }),
        };
        let files = [
            file("b", b"forged", true),
            file("a", b"own", true),
            file("b", b"real", false),
        ];
        assert_eq!(conflicting_paths(&files), HashSet::from(["b".to_owned()]));
        let below = [
            file("a", b"real", false),
            file("a/x", b"forged", true),
            file("ab", b"own", true),
        ];
        assert_eq!(
            conflicting_paths(&below),
            HashSet::from(["a", "a/x"].map(String::from))
        );
        let above = [file("a", b"forged", true), file("a/x/y", b"real", false)];
        assert!(conflicting_paths(&above).contains("a"));
    }
}
