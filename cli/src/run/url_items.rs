//! Items of `swarm run` that are URLs: which of them are downloaded, and what tasks see instead.
//!
//! `s3://films/a.mov` becomes the item `s3/films/a.mov`, a file that exists in the working
//! directory of its task, but not in the user's. What a task writes beside it is an ordinary result.
//!
//! Invariants:
//! - Commands that can use a URL themselves, such as `curl` with `--network`, get its text.
//! - A job's items are downloaded before it is submitted, and standard error says so.

use std::collections::BTreeMap;
use std::ffi::OsStr;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use swarm_api::display::{format_bytes, pluralize, sanitize};
use swarm_api::{ApiError, ErrorCode};
use swarm_client::library_error;
use swarm_client::remote::remote_client;
use swarm_remote::{DownloadError, RemoteClient, is_url, mirror_path, redact_url};
use swarm_workspace::capture::{CapturedWorkspace, DownloadedFile};
use tokio::runtime::Handle;

use super::command_list::CommandList;
use crate::args::RunArgs;
use crate::terminal;

const S3_SCHEME: &str = "s3://";
/// Enough to hide the latency of many small files.
const CONCURRENT_DOWNLOADS_MAX: usize = 8;

/// The items that stand for downloads.
#[derive(Default)]
pub(super) struct UrlItems {
    /// Each URL by the item that replaces it.
    urls: BTreeMap<String, String>,
    /// Created on first use, because most jobs have no such item.
    client: Option<RemoteClient>,
}

impl UrlItems {
    /// Returns the paths that replace an item, or `None` if it is not to be downloaded. Blocks while
    /// it lists a bucket.
    pub(super) fn replace(
        &mut self,
        args: &RunArgs,
        item: &[u8],
    ) -> Result<Option<Vec<Vec<u8>>>, ApiError> {
        let Some(pattern) = str::from_utf8(item).ok().filter(|it| is_fetched(args, it)) else {
            return Ok(None);
        };
        let client = match &mut self.client {
            Some(client) => client,
            none => none.insert(remote_client(&terminal::frontend())?),
        };
        let urls = block_on(client.expand(pattern)).map_err(download_error)?;
        let paths = urls.into_iter().map(|url| self.add(url));
        paths.collect::<Result<_, _>>().map(Some)
    }

    /// Whether an item replaces a URL.
    pub(super) fn contains(&self, item: &OsStr) -> bool {
        item.to_str().is_some_and(|it| self.urls.contains_key(it))
    }

    fn add(&mut self, url: String) -> Result<Vec<u8>, ApiError> {
        let path = mirror_path(&url).map_err(download_error)?;
        let known = self.urls.entry(path.clone()).or_insert_with(|| url.clone());
        if *known != url {
            let (known, url) = (redact_url(known), redact_url(&url));
            let message = format!("`{known}` and `{url}` would both become `{path}`");
            return Err(ApiError::new(ErrorCode::Usage, message).hint("run them separately"));
        }
        Ok(path.into_bytes())
    }

    /// Downloads the items of `commands` that are URLs, and gives them to their tasks. Blocks.
    pub(super) fn add_downloads(
        &mut self,
        args: &RunArgs,
        commands: &CommandList,
        workspace: &mut CapturedWorkspace,
    ) -> Result<(), ApiError> {
        let urls = &self.urls;
        let mut tasks_by_path = BTreeMap::<&str, Vec<usize>>::new();
        for (task_index, task) in commands.tasks().enumerate() {
            let items = task.iter().flat_map(|command| &command.items);
            let paths = items.filter_map(|item| item.to_str());
            for path in paths.filter(|path| urls.contains_key(*path)) {
                tasks_by_path.entry(path).or_default().push(task_index);
            }
        }
        let Some(&example) = tasks_by_path.keys().next() else {
            return Ok(());
        };
        let client = self
            .client
            .take()
            .map_or_else(|| remote_client(&terminal::frontend()), Ok)?;
        let count = pluralize(tasks_by_path.len() as u64, "item");
        let (url, example) = (redact_url(&urls[example]), sanitize(example));
        let explanation =
            format!("tasks get `{url}` as the file `{example}` (`--no-fetch` keeps URLs)");
        if args.parallel.dry_run {
            stderr_line!("would fetch {count}; {explanation}");
            return Ok(());
        }

        let downloads = tasks_by_path.into_iter().map(async |(path, tasks)| {
            let downloaded = client.download(&urls[path], None).await?;
            let file = DownloadedFile {
                blob: downloaded.blob,
                file: downloaded.file,
                tasks: tasks.into_iter().collect(),
            };
            Ok((path.to_owned(), file))
        });
        let downloads = stream::iter(downloads).buffer_unordered(CONCURRENT_DOWNLOADS_MAX);
        let files: BTreeMap<_, _> = block_on(downloads.try_collect()).map_err(download_error)?;
        // This erases the progress bar.
        drop(client);
        let bytes = format_bytes(files.values().map(|file| file.blob.len).sum());
        terminal::frontend().progress(format!("fetched {count} of {bytes}; {explanation}"));
        let added = workspace.add_downloads(files);
        added.map_err(|error| library_error(ErrorCode::Invalid, &error, error.hint()))
    }
}

/// Web addresses are often just text, whereas few commands have a use for an S3 URL that they
/// cannot reach.
fn is_fetched(args: &RunArgs, item: &str) -> bool {
    match (args.fetch, args.no_fetch || args.network || args.in_place) {
        (true, _) => is_url(item),
        (false, keeps_urls) => !keeps_urls && item.starts_with(S3_SCHEME),
    }
}

fn download_error(error: DownloadError) -> ApiError {
    let remedy = error.hint().map(|hint| format!("{hint}; or "));
    let hint = remedy.unwrap_or_default() + "add `--no-fetch` to pass URLs as text";
    library_error(ErrorCode::Invalid, &error, Some(hint))
}

/// `swarm run` prepares its job synchronously, on a runtime with several threads.
fn block_on<T>(work: impl Future<Output = T>) -> T {
    tokio::task::block_in_place(|| Handle::current().block_on(work))
}
