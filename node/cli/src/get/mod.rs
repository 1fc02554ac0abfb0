//! `swarm get`: downloads and verifies a job's declared outputs.
//!
//! Files go to `DEST/STAGE/PATH` for a single task or when outputs are named after their tasks, and
//! to `DEST/STAGE/INDEX/PATH` for other arrays. If DEST is `-`, a single file is written to
//! standard output.
//!
//! Invariants:
//! - A file gets its final name only after all of its bytes are verified.
//! - An existing file with the same contents is left alone. Any other is overwritten only on
//!   request.
//! - An interrupted download resumes where it stopped.
//! - A lost or released output is reported, and the others are still downloaded.
//! - A file from a volunteer is never executable or hidden and never overwrites a file.
//!
//! See also: `download_dir`, which ensures that nothing is written outside DEST, and `bucket`
//! for a DEST in S3.

mod bucket;

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::{StreamExt, stream};
use schemars::JsonSchema;
use serde::Serialize;
use swarm_api::display::{self, variant_name};
use swarm_api::view::{JobDetail, OutputFileListEntry, TaskRangeListEntry, parse_hash};
use swarm_api::{ApiError, ErrorCode, RemoteNodeClient};
use swarm_client::SwarmClient;
use swarm_client::blocking::blocking;
use swarm_client::frontend::TransferProgress;
use swarm_client::selector::{JobOrTaskSelector, TaskSelection, stage_at, task_name};
use swarm_jobfile::output_dir;
use swarm_jobfile::text::to_nfc;
use swarm_protocol::{Hash, TaskOutputFilePath};
use tokio::io::AsyncWriteExt;

use super::args::{self, GlobalArgs};
use super::blob::print_blob;
use super::delivery_report::{PendingDeliveryReport, has_only_file_results};
use super::download_dir::{DownloadDir, DownloadTarget};
use super::generations::fetch_generations;
use super::missing_outputs::UnretrievedTaskOutputs;
use super::output::{
    CliOutputFormat, SchemaTaggedJson, format_bytes, format_task_counts, json_line, print,
};
use crate::terminal;

/// Schema name for [`DownloadReport`].
pub(super) const DOWNLOAD_SCHEMA: &str = "swarm.got/1";
/// The DEST argument that means standard output.
const STDOUT_ARG: &str = "-";
/// Maximum number of concurrent downloads. One large file saturates any connection, but detecting a
/// lost file takes 30 seconds, and many may be lost together.
const CONCURRENT_DOWNLOADS_MAX: usize = 16;
/// Number of paths listed in the download summary.
const SUMMARY_PATHS_MAX: usize = 3;

/// Runs `swarm get`.
pub(super) async fn get(
    client: &SwarmClient,
    global: &GlobalArgs,
    args: &args::GetArgs,
) -> Result<(), ApiError> {
    let target = JobOrTaskSelector::parse(&args.target)?;
    let job = fetch_generations(client, &client.job(&target.job).await?, &target)
        .await?
        .remove(0);
    if job.workspace().is_some() {
        let id = &job.item.id;
        let message = format!(
            "{id} is a command line of `swarm run`, whose results are changes to a directory"
        );
        return Err(ApiError::new(ErrorCode::Usage, message).hint(format!(
            "run `swarm attach {id} --to DIR` to receive its files"
        )));
    }
    let selections = target.select(&job)?;
    if selections
        .iter()
        .all(|it| job.stages[usize::from(it.stage)].outputs.is_empty())
    {
        let message = format!(
            "{} declares no outputs; see its logs for what its tasks printed",
            args.target
        );
        return Err(ApiError::new(ErrorCode::NotFound, message).hint(format!(
            "run `swarm logs {}` to see the job's output",
            args.target
        )));
    }
    let dest = args.to.as_ref().or(args.dest.as_ref());
    if dest.is_some_and(|dest| dest == Path::new(STDOUT_ARG)) {
        return print_single_output(client, args, &job, &target).await;
    }
    let is_everything =
        target.is_whole_job() && args.include.is_empty() && has_only_file_results(&job);
    let delivery_report = match is_everything {
        true => PendingDeliveryReport::prepare(client, &job).await?,
        false => PendingDeliveryReport::default(),
    };
    let url = dest.and_then(|dest| dest.to_str().filter(|it| it.contains("://")));
    let prefix = url.map(|url| url.trim_end_matches('/'));
    let dir = (prefix.map(PathBuf::from).or(dest.cloned()))
        .unwrap_or_else(|| PathBuf::from(&job.item.id));
    let downloads = if let Some(prefix) = prefix {
        bucket::upload_outputs(client, args, &job, &target, prefix).await?
    } else {
        let destination = OutputDownloader {
            include: args.include.clone(),
            ..OutputDownloader::open(&dir, args.force)?
        };
        destination.download_target(client, &job, &target).await?
    };
    if downloads.items.is_empty() {
        downloads.lost.ensure_none_released()?;
    }
    if downloads.items.is_empty()
        && downloads.lost.ensure_none().is_ok()
        && !args.include.is_empty()
        && job.item.state.is_terminal()
    {
        return Err(no_match_error(args));
    }
    if !job.item.state.is_terminal() {
        stderr_line!(
            "{} is still {}: {}",
            job.item.id,
            variant_name(&job.item.state),
            format_task_counts(&job.item)
        );
    }
    downloads.report(&dir);
    let dest = dir.display().to_string();
    let document = DownloadReport {
        id: &job.item.id,
        dest: &dest,
        items: &downloads.items,
    };
    print(&match global.output {
        CliOutputFormat::Table => format!("{dest}\n"),
        CliOutputFormat::Json => json_line(&SchemaTaggedJson {
            schema: DOWNLOAD_SCHEMA,
            content: &document,
        })?,
        CliOutputFormat::Jsonl => downloads
            .items
            .iter()
            .map(json_line)
            .collect::<Result<_, _>>()?,
        CliOutputFormat::Id => downloads
            .items
            .iter()
            .map(|item| format!("{dest}/{}\n", item.path))
            .collect(),
    })?;
    downloads.lost.ensure_none()?;
    delivery_report.send(client).await;
    Ok(())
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
    job: &JobDetail,
    target: &JobOrTaskSelector,
) -> Result<(), ApiError> {
    let mut lost = UnretrievedTaskOutputs::default();
    let files = list_outputs(client, job, target, &args.include, &mut lost).await?;
    lost.ensure_none_released()?;
    match &files[..] {
        [file] => print_blob(client, file.hash, &file.source.replicas).await,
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

/// The result of `swarm get`.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct DownloadReport<'a> {
    /// The job id, as `NAME-xxxxxxxxxxxx`.
    id: &'a str,
    /// The destination directory.
    dest: &'a str,
    /// The output files in the destination directory.
    items: &'a [DownloadedOutputFile],
}

/// An output file in the destination directory.
#[derive(Debug, Serialize, JsonSchema)]
struct DownloadedOutputFile {
    /// The path relative to the destination directory.
    path: String,
    /// The BLAKE3 hash, as 64 hexadecimal digits.
    hash: String,
    /// The file size in bytes.
    len_bytes: u64,
    /// Whether the file was downloaded; false if it was already up to date.
    fetched: bool,
}

/// Downloads all outputs of a job, and returns those that were lost or rejected.
pub(super) async fn fetch_all(
    client: &SwarmClient,
    job: &JobDetail,
    destination: &OutputDownloader,
) -> Result<UnretrievedTaskOutputs, ApiError> {
    let downloads = destination
        .download_target(client, job, &JobOrTaskSelector::parse(&job.item.job)?)
        .await?;
    downloads.report(destination.directory.path());
    Ok(downloads.lost)
}

/// If the download behind `fetched` failed on a file name conflict, saves the outputs in a
/// directory named after the job, and returns the error with a hint. With a temporary in-process
/// node, the outputs would otherwise be deleted on exit.
pub(super) async fn fall_back_to_job_dir<T>(
    client: &SwarmClient,
    job: &JobDetail,
    fetched: Result<T, ApiError>,
) -> Result<T, ApiError> {
    match fetched {
        Err(conflict) if conflict.code == ErrorCode::Usage => {
            let job_dir = &job.item.id;
            fetch_all(
                client,
                job,
                &OutputDownloader::open(Path::new(job_dir), false)?,
            )
            .await?
            .ensure_none()?;
            Err(conflict.hint(format!(
                "the outputs were saved in `{job_dir}`; add `--force` to overwrite existing files"
            )))
        }
        other => other,
    }
}

/// The files that a download produced, and the outputs that it could not.
#[derive(Debug, Default)]
struct OutputDownloadSummary {
    items: Vec<DownloadedOutputFile>,
    lost: UnretrievedTaskOutputs,
}

impl OutputDownloadSummary {
    /// Prints the number, size and location of the downloaded files.
    fn report(&self, dir: &Path) {
        let mut names: Vec<_> = self
            .items
            .iter()
            .take(SUMMARY_PATHS_MAX)
            .map(|item| &*item.path)
            .collect();
        if names.is_empty() {
            return stderr_line!("{self}");
        }
        names.extend((self.items.len() > SUMMARY_PATHS_MAX).then_some("…"));
        stderr_line!("{self} in {}: {}", dir.display(), names.join(", "));
    }
}

impl std::fmt::Display for OutputDownloadSummary {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.items.is_empty() && self.lost.ensure_none().is_ok() {
            return f.write_str("0 files: the tasks wrote none, or none that their `outputs` list");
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
struct OutputFileToDownload {
    /// The path relative to the destination directory.
    path: String,
    hash: Hash,
    len: u64,
    is_executable: bool,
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
    fn from_output(
        directory: &str,
        output: &OutputFileListEntry,
        source: Arc<TaskOutputOrigin>,
    ) -> Result<Self, ApiError> {
        let hash = parse_hash(&output.hash)?;
        let path: TaskOutputFilePath = output.path.parse().map_err(|why| {
            ApiError::new(
                ErrorCode::Integrity,
                format!(
                    "invalid output path `{}`: it {why}",
                    output.path.escape_debug()
                ),
            )
        })?;
        let path = if directory.is_empty() {
            path.to_string()
        } else {
            format!("{directory}/{}", &*path)
        };
        Ok(Self {
            path,
            hash,
            len: output.len_bytes,
            is_executable: output.executable,
            source,
        })
    }

    /// Why a file from a volunteer is unsafe at any destination. `conflicting` is the result of
    /// [`conflicting_paths`].
    fn rejection(&self, conflicting: &HashSet<String>) -> Option<&'static str> {
        match self.source.is_volunteer {
            true if self.is_hidden() => Some("hidden"),
            true if self.is_executable => Some("executable"),
            true if conflicting.contains(&self.path) => {
                Some("in conflict with another task's output")
            }
            _ => None,
        }
    }

    fn report_entry(&self, fetched: bool) -> DownloadedOutputFile {
        DownloadedOutputFile {
            path: self.path.clone(),
            hash: self.hash.to_hex(),
            len_bytes: self.len,
            fetched,
        }
    }

    fn is_hidden(&self) -> bool {
        self.path
            .split('/')
            .any(|component| component.starts_with('.'))
    }
}

/// Lists the outputs of the targeted tasks, filtered by `include` unless that is empty.
async fn list_outputs(
    client: &SwarmClient,
    job: &JobDetail,
    target: &JobOrTaskSelector,
    include: &[glob::Pattern],
    lost: &mut UnretrievedTaskOutputs,
) -> Result<Vec<OutputFileToDownload>, ApiError> {
    let mut files = Vec::new();
    for job in &fetch_generations(client, job, target).await? {
        for selection in target.select(job)? {
            let released = collect_outputs(client, job, &selection, include, &mut files, lost);
            if !released.await? {
                continue;
            }
            let stage = stage_at(job, selection.stage)?;
            // Whoever asks for a whole job wants its final results, which outlast the others.
            if stage.intermediate && target.is_whole_job() && include.is_empty() {
                stderr_line!(
                    "warning: skipping the intermediate results of `{}`, which were released to free disk space",
                    stage.name
                );
            } else {
                lost.record_release(&format!("{}/{}", job.item.id, stage.name));
            }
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
        let source = TaskOutputOrigin::from_run(&run);
        for (task, output) in
            tasks.flat_map(|task| run.outputs.iter().map(move |output| (task, output)))
        {
            let number = stage.first_index.saturating_add(task);
            let directory = output_dir(
                &stage.name,
                stage.array,
                stage.outputs.iter().map(String::as_str),
                number,
            );
            let file = OutputFileToDownload::from_output(&directory, output, Arc::clone(&source))?;
            let is_included = include.is_empty()
                || include
                    .iter()
                    .any(|pattern| matches_glob(pattern, &file.path));
            if is_included && run.released.contains(&output.hash) {
                has_released = true;
            } else if is_included {
                files.push(file);
            }
        }
    }
    Ok(has_released)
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
#[derive(Debug)]
pub(super) struct OutputDownloader {
    directory: DownloadDir,
    include: Vec<glob::Pattern>,
    replace: bool,
}

impl OutputDownloader {
    /// Opens the destination directory, creating it if needed. Existing files are overwritten only
    /// if `replace` is set.
    pub(super) fn open(dir: &Path, replace: bool) -> Result<Self, ApiError> {
        Ok(Self {
            directory: DownloadDir::open(dir)?,
            include: Vec::new(),
            replace,
        })
    }

    async fn download_target(
        &self,
        client: &SwarmClient,
        job: &JobDetail,
        target: &JobOrTaskSelector,
    ) -> Result<OutputDownloadSummary, ApiError> {
        let mut lost = UnretrievedTaskOutputs::default();
        let files = list_outputs(client, job, target, &self.include, &mut lost).await?;
        let items = self.download_files(client, files, &mut lost).await?;
        Ok(OutputDownloadSummary { items, lost })
    }

    /// Downloads `files` concurrently. Downloads nothing if an existing file has a conflicting type
    /// or length.
    async fn download_files(
        &self,
        client: &SwarmClient,
        files: Vec<OutputFileToDownload>,
        lost: &mut UnretrievedTaskOutputs,
    ) -> Result<Vec<DownloadedOutputFile>, ApiError> {
        let files = self.without_unsafe_files(files, lost).await?;
        if !self.replace {
            files
                .iter()
                .try_for_each(|file| self.target_for(file).check_no_conflict())?;
        }
        let transfer = &*terminal::frontend()
            .start_transfer(files.len(), files.iter().map(|file| file.len).sum());
        let fetches = files
            .iter()
            .map(|file| async move { (file, self.download_file(client, file, transfer).await) });
        let mut fetched = stream::iter(fetches).buffer_unordered(CONCURRENT_DOWNLOADS_MAX);
        let mut items = Vec::new();
        while let Some((file, fetched)) = fetched.next().await {
            let fetched = lost.skip_if_lost(&file.path, fetched)?;
            items.extend(fetched.map(|fetched| file.report_entry(fetched)));
        }
        // Downloads complete in arbitrary order.
        items.sort_by(|one, other| one.path.cmp(&other.path));
        Ok(items)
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
        let conflicting = conflicting_paths(&files);
        for file in files {
            let rejection = match file.rejection(&conflicting) {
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

    /// Downloads one file. Returns `false` if it was already up to date.
    async fn download_file(
        &self,
        client: &SwarmClient,
        file: &OutputFileToDownload,
        transfer: &dyn TransferProgress,
    ) -> Result<bool, ApiError> {
        let target = self.target_for(file);
        let is_executable = file.is_executable;
        let replace = self.replace && !file.source.is_volunteer;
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
    let offset = hasher.count();
    transfer.skip(offset);
    let mut reader = client
        .blob_from(file.hash, &file.source.replicas, hasher, offset)
        .await?;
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
            let refused =
                OutputFileToDownload::from_output("tile/3", &output(name), Arc::default())
                    .unwrap_err();
            assert_eq!(refused.code, ErrorCode::Integrity, "{name:?}");
        }
        assert_eq!(
            OutputFileToDownload::from_output("tile/3", &output("a/b"), Arc::default())
                .unwrap()
                .path,
            "tile/3/a/b"
        );
    }

    #[test]
    fn a_volunteer_cannot_supply_the_output_of_another_task() {
        let file = |path: &str, bytes: &[u8], is_volunteer| OutputFileToDownload {
            path: path.into(),
            hash: Hash::of(bytes),
            len: 0,
            is_executable: false,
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
