//! `swarm blob`: direct access to content-addressed storage.
//!
//! Invariants:
//! - Blobs are streamed, never buffered whole.
//! - A hash is printed only if the client and the node both computed it.
//! - A download gets its final name only after all of its bytes are verified.

use std::fs;
use std::io::IsTerminal;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use futures::StreamExt;
use parking_lot::Mutex;
use swarm_api::display::short_hex;
use swarm_api::view::{self, BlobInfo, BlobListEntry, COLLECTED_SCHEMA, GcReport, ListResponse};
use swarm_api::{ApiError, BlobReader, ErrorCode};
use swarm_client::outputs::download_blob;
use swarm_client::{NamedPathRules, SwarmClient};
use swarm_protocol::limits::check_upload_len;
use swarm_protocol::{BlobRef, Hash};
use tokio::io::AsyncRead;
use tokio_util::io::ReaderStream;

use super::args::{self, GlobalArgs};
use super::output::{
    CliOutputFormat, TableRow, elapsed_since, format_bytes, format_short_duration, print,
    print_bytes, print_list, print_object,
};
use super::terminal_filter::ControlCharFilter;
use super::{for_each_argument, value_parsers};

/// Read buffer size for uploads: large enough for few system calls, small enough for little memory.
const CHUNK_BYTES: usize = 256 << 10;

/// Runs `swarm blob`.
pub(super) async fn blob(
    client: &SwarmClient,
    global: &GlobalArgs,
    args: &args::BlobSubcommand,
) -> Result<(), ApiError> {
    match args {
        args::BlobSubcommand::Put { files } => put_all(client, global, files).await,
        args::BlobSubcommand::Get {
            hash,
            dest: Some(dest),
            force,
        } => get(client, *hash, dest, *force).await,
        args::BlobSubcommand::Get {
            hash, dest: None, ..
        } => print_blob(client.blob(*hash, &[]).await?).await,
        args::BlobSubcommand::Stat(args::BlobHashArgs { hashes }) => {
            stat(client, global, hashes).await
        }
        args::BlobSubcommand::Verify(args::BlobHashArgs { hashes }) => {
            verify(client, global, hashes).await
        }
        args::BlobSubcommand::Ls => print_list(global.output, &client.list_blobs().await?),
        args::BlobSubcommand::Pin(args::BlobHashArgs { hashes }) => {
            for_each_argument(hashes, async |hash| {
                client.pin(parse_blob_argument(hash)?).await
            })
            .await
        }
        args::BlobSubcommand::Unpin(args::BlobHashArgs { hashes }) => {
            for_each_argument(hashes, async |hash| {
                client.unpin(parse_blob_argument(hash)?).await
            })
            .await
        }
        args::BlobSubcommand::Gc { grace } => collect_garbage(client, global, *grace).await,
    }
}

async fn put_all(
    client: &SwarmClient,
    global: &GlobalArgs,
    files: &[std::path::PathBuf],
) -> Result<(), ApiError> {
    let is_json = matches!(
        global.output,
        CliOutputFormat::Json | CliOutputFormat::Jsonl
    );
    let mut all = Vec::with_capacity(files.len());
    let result = for_each_argument(files, async |file| {
        let stored = put_file(client, file).await?;
        match is_json {
            true => all.push(stored),
            // Print each hash as soon as its file is stored.
            false => print(&format!("{}\n", stored.id()))?,
        }
        Ok(())
    });
    let result = result.await;
    if is_json {
        list_succeeded(global, view::STORED_SCHEMA, all, result)
    } else {
        result
    }
}

/// Prints the items that were processed successfully, then returns `result`, the outcome of the
/// whole operation. Prints nothing if every item failed.
fn list_succeeded<T: TableRow>(
    global: &GlobalArgs,
    schema: &str,
    items: Vec<T>,
    result: Result<(), ApiError>,
) -> Result<(), ApiError> {
    if result.is_ok() || !items.is_empty() {
        print_list(global.output, &ListResponse::new(schema, items))?;
    }
    result
}

async fn put_file(client: &SwarmClient, file: &Path) -> Result<BlobInfo, ApiError> {
    if file.as_os_str() == "-" {
        return put_stream(client, tokio::io::stdin()).await;
    }
    if file.is_dir() {
        let message = format!(
            "`{}` is a directory; only files can be stored",
            file.display()
        );
        return Err(ApiError::new(ErrorCode::Usage, message).hint(format!(
            "run `swarm blob put {}/*` to upload its files",
            file.display()
        )));
    }
    let working_directory = std::env::current_dir().unwrap_or_default();
    NamedPathRules::new(&working_directory, &[]).check(file)?;
    if let Err(error) = check_upload_len(file.metadata().map_or(0, |it| it.len())) {
        let message = format!("`{}` {error}", file.display());
        return Err(ApiError::new(ErrorCode::Invalid, message));
    }
    let open = tokio::fs::File::open(file).await;
    put_stream(
        client,
        open.map_err(|error| file_error("cannot read", file, &error))?,
    )
    .await
}

/// Streams a blob to the node and checks the node's hash against a locally computed one.
async fn put_stream(
    client: &SwarmClient,
    reader: impl AsyncRead + Send + 'static,
) -> Result<BlobInfo, ApiError> {
    let hasher = Arc::new(Mutex::new(blake3::Hasher::new()));
    let stream_hasher = Arc::clone(&hasher);
    let chunks = ReaderStream::with_capacity(reader, CHUNK_BYTES).inspect(move |chunk| {
        if let Ok(chunk) = chunk {
            stream_hasher.lock().update(chunk);
        }
    });
    let stored = client.put_unhashed(Body::from_stream(chunks)).await?;
    let hash = hasher.lock().finalize().to_hex().to_string();
    if stored.hash == hash {
        return Ok(stored);
    }
    let message = format!(
        "hash mismatch: the node stored blake3:{}, expected blake3:{hash}",
        stored.hash
    );
    Err(ApiError::new(ErrorCode::Integrity, message).hint("try again"))
}

async fn get(client: &SwarmClient, hash: Hash, dest: &Path, force: bool) -> Result<(), ApiError> {
    if !force && fs::symlink_metadata(dest).is_ok() {
        let message = format!("`{}` already exists", dest.display());
        return Err(
            ApiError::new(ErrorCode::Usage, message).hint("choose another name, or add `--force`")
        );
    }
    client.fetch_blob(hash, &[]).await?;
    let len = client.stat_blob(hash).await?.len_bytes.ok_or_else(|| {
        ApiError::new(
            ErrorCode::NotFound,
            format!("the node has just evicted {hash}"),
        )
        .hint("try again")
    })?;
    download_blob(client, BlobRef { hash, len }, dest, force).await
}

/// Writes a blob to standard output, replacing control characters on a terminal.
pub(super) async fn print_blob(mut blob: BlobReader) -> Result<(), ApiError> {
    let mut filter = std::io::stdout()
        .is_terminal()
        .then(ControlCharFilter::default);
    while let Some(chunk) = blob.next().await? {
        match &mut filter {
            Some(screen) => print(&screen.feed(&chunk))?,
            None => print_bytes(&chunk)?,
        }
    }
    Ok(())
}

/// Parses a blob hash. This happens here instead of in clap so that one typo does not abort the
/// other arguments.
fn parse_blob_argument(text: &str) -> Result<Hash, ApiError> {
    let invalid = |why| {
        ApiError::new(
            ErrorCode::Usage,
            format!("invalid blob hash `{text}`: {why}"),
        )
        .hint("run `swarm blob ls -o id` to list the full hashes")
    };
    value_parsers::parse_blob_hash(text).map_err(invalid)
}

async fn stat(
    client: &SwarmClient,
    global: &GlobalArgs,
    hashes: &[String],
) -> Result<(), ApiError> {
    let mut items = Vec::with_capacity(hashes.len());
    let queries = for_each_argument(hashes, async |hash| {
        items.push(client.stat_blob(parse_blob_argument(hash)?).await?);
        Ok(())
    });
    let result = queries.await;
    list_succeeded(global, view::BLOB_SCHEMA, items, result)
}

async fn verify(
    client: &SwarmClient,
    global: &GlobalArgs,
    hashes: &[String],
) -> Result<(), ApiError> {
    let mut all = Vec::new();
    let checked = for_each_argument(hashes, async |hash| {
        let stored = client.verify_blob(parse_blob_argument(hash)?).await?;
        if global.output == CliOutputFormat::Table {
            print(&format!(
                "{} {} bytes, verified\n",
                stored.id(),
                stored.len_bytes
            ))?;
        }
        all.push(stored);
        Ok(())
    });
    let result = checked.await;
    if global.output == CliOutputFormat::Table {
        result
    } else {
        list_succeeded(global, view::VERIFIED_SCHEMA, all, result)
    }
}

fn file_error(action: &str, file: &Path, error: &std::io::Error) -> ApiError {
    let directory = file
        .parent()
        .filter(|directory| !directory.as_os_str().is_empty())
        .unwrap_or(Path::new("."));
    let failure = ApiError::with_cause(
        ErrorCode::Failed,
        &format!("{action} `{}`", file.display()),
        error,
    );
    failure.hint(format!(
        "run `ls -la {}` to check the directory",
        directory.display()
    ))
}

async fn collect_garbage(
    client: &SwarmClient,
    global: &GlobalArgs,
    grace: Option<Duration>,
) -> Result<(), ApiError> {
    let collected = client.collect(grace).await?;
    let GcReport {
        removed,
        removed_bytes,
        kept,
    } = collected;
    let text = || {
        format!(
            "removed {removed} blobs ({}), kept {kept}\n",
            format_bytes(removed_bytes)
        )
    };
    match global.output {
        CliOutputFormat::Id => Ok(()),
        format => print_object(format, COLLECTED_SCHEMA, &collected, "", text),
    }
}

impl TableRow for BlobListEntry {
    const HEADER: &'static [&'static str] = &["BLOB", "SIZE", "KEPT FOR", "AGE"];

    fn cells(&self) -> Vec<String> {
        let why = match (self.pinned, self.used) {
            (true, true) => "pin, use",
            (true, false) => "pin",
            (false, true) => "use",
            (false, false) => "",
        };
        vec![
            short_hex(&self.hash).into(),
            format_bytes(self.len_bytes),
            why.into(),
            elapsed_since(&self.claimed)
                .map(format_short_duration)
                .unwrap_or_default(),
        ]
    }

    fn id(&self) -> String {
        self.hash.clone()
    }
}
