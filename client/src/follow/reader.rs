//! Reads the parts of a task's result, which are inline or blobs, through a blocking [`Read`].
//!
//! Invariant: a reader reports the end of a blob only after it has verified all of its bytes, also
//! if the download was suspended or interrupted in between.

use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::Bytes;
use swarm_api::{ApiError, BlobReader, ErrorCode, RemoteNodeClient};
use swarm_protocol::{CapturedOutputContent, Hash};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

/// How long to wait for a node that has become unreachable, which is enough for a restart.
pub(crate) const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);
pub(crate) const RECONNECT_INTERVAL: Duration = Duration::from_millis(250);
/// Blobs up to this size are prefetched into memory, and larger ones to the local node.
const PREFETCHED_BYTES_MAX: u64 = 64 << 10;
/// How often a broken download is resumed.
const RESUMPTIONS_MAX: u32 = 3;

/// The connection through which results are downloaded.
pub(crate) struct ResultDownloader {
    client: RemoteNodeClient,
    runtime: Handle,
    /// Cleared once waiting for an unreachable node is pointless.
    waits_for_node: AtomicBool,
    /// Set once no reachable node has had a blob.
    has_missed_blob: AtomicBool,
}

/// Reads one output stream or change archive. Must not be read on an async thread.
pub struct TaskResultReader {
    downloader: Arc<ResultDownloader>,
    content: CapturedOutputContent,
    holders: Arc<[String]>,
    /// The number of bytes that have been read, and their hash.
    offset: u64,
    hasher: Option<Box<blake3::Hasher>>,
    /// The bytes after `offset` that have been received.
    buffered: Bytes,
    download: Option<Box<BlobReader>>,
    resumptions: u32,
    /// Why the blob is unavailable, if prefetching has already shown that.
    failure: Option<ApiError>,
}

/// Restores the node's error from that of a [`TaskResultReader`].
pub fn download_error(error: io::Error) -> ApiError {
    error.downcast().unwrap_or_else(|other| {
        ApiError::with_cause(ErrorCode::Failed, "cannot download a result", &other)
    })
}

/// Downloads a blob into memory. Fails if it exceeds `len_max` bytes.
pub async fn read_bounded(
    client: &RemoteNodeClient,
    hash: Hash,
    holders: &[String],
    len_max: usize,
) -> Result<Vec<u8>, ApiError> {
    let mut download = client.blob(hash, holders).await?;
    let mut bytes = Vec::new();
    while let Some(chunk) = download.next().await? {
        if bytes.len() + chunk.len() > len_max {
            let message = format!("blob {hash} exceeds the limit of {len_max} bytes");
            return Err(ApiError::new(ErrorCode::Invalid, message));
        }
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes)
}

impl ResultDownloader {
    /// Opens another connection to the node of `client`.
    pub(crate) fn new(client: &RemoteNodeClient) -> Arc<Self> {
        Arc::new(Self {
            client: RemoteNodeClient::keep_alive(client.data_dir()),
            runtime: Handle::current(),
            waits_for_node: AtomicBool::new(true),
            has_missed_blob: AtomicBool::new(false),
        })
    }

    /// Makes downloads fail at once while the node is unreachable.
    pub(crate) fn stop_waiting_for_node(&self) {
        self.waits_for_node.store(false, Ordering::Relaxed);
    }

    /// Whether a read has failed because no reachable node has its blob.
    pub(crate) fn has_missed_blob(&self) -> bool {
        self.has_missed_blob.load(Ordering::Relaxed)
    }

    /// Starts to download a blob after the bytes that `hasher` has read.
    async fn open(
        &self,
        hash: Hash,
        holders: &[String],
        hasher: &blake3::Hasher,
    ) -> Result<BlobReader, ApiError> {
        let deadline = Instant::now() + RECONNECT_TIMEOUT;
        loop {
            match self
                .client
                .blob_from(hash, holders, hasher.clone(), hasher.count())
                .await
            {
                Err(error) if error.code == ErrorCode::Unreachable => {
                    if Instant::now() >= deadline || !self.waits_for_node.load(Ordering::Relaxed) {
                        self.stop_waiting_for_node();
                        return Err(error);
                    }
                    sleep(RECONNECT_INTERVAL).await;
                }
                opened => return opened,
            }
        }
    }
}

impl TaskResultReader {
    pub(crate) fn new(
        downloader: Arc<ResultDownloader>,
        content: CapturedOutputContent,
        holders: Arc<[String]>,
    ) -> Self {
        Self {
            downloader,
            content,
            holders,
            offset: 0,
            hasher: None,
            buffered: Bytes::new(),
            download: None,
            resumptions: 0,
            failure: None,
        }
    }

    /// Replaces the content with nothing.
    pub(crate) fn clear(&mut self) {
        let content = CapturedOutputContent::Inline(Vec::new());
        *self = Self::new(
            Arc::clone(&self.downloader),
            content,
            Arc::clone(&self.holders),
        );
    }

    /// The size of the whole content, in bytes.
    pub(crate) fn len(&self) -> u64 {
        self.content.len()
    }

    /// Whether the content is a blob among the `released` hashes.
    pub(crate) fn is_released(&self, released: &[String]) -> bool {
        matches!(self.content, CapturedOutputContent::Blob { hash, .. } if released.contains(&hash.to_hex()))
    }

    /// The hash of the whole content.
    pub(crate) fn hash(&self) -> Hash {
        match &self.content {
            CapturedOutputContent::Inline(bytes) => Hash::of(bytes),
            CapturedOutputContent::Blob { hash, .. } => *hash,
        }
    }

    /// Brings a blob to this machine, so that reading it does not wait for the network. Call this
    /// before the first read.
    pub(crate) async fn prefetch(&mut self) {
        let CapturedOutputContent::Blob { hash, len } = self.content else {
            return;
        };
        let client = &self.downloader.client;
        let fetched = if len <= PREFETCHED_BYTES_MAX {
            let bytes = read_bounded(client, hash, &self.holders, len as usize).await;
            bytes.map(|bytes| self.buffered = bytes.into())
        } else {
            client.fetch_blob(hash, &self.holders).await
        };
        // Finding out that no node has a blob takes long, so only other errors get a second try.
        self.failure = fetched
            .err()
            .filter(|error| error.code == ErrorCode::NotFound);
    }

    /// Closes the connection of an unfinished download. The next read continues at the same offset.
    pub(crate) fn disconnect(&mut self) {
        if self.download.is_some() {
            self.release_memory();
        }
    }

    /// Like [`Self::disconnect`], but also drops prefetched bytes.
    pub(crate) fn release_memory(&mut self) {
        self.download = None;
        self.buffered = Bytes::new();
    }

    pub(crate) fn rewind(&mut self) {
        self.release_memory();
        (self.offset, self.hasher) = (0, None);
    }

    /// Receives more of a blob. Leaves the buffer empty at its end.
    async fn fill_buffer(&mut self, hash: Hash) -> Result<(), ApiError> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        let len = self.len();
        let hasher = self.hasher.get_or_insert_default();
        while self.buffered.is_empty() {
            let download = match &mut self.download {
                Some(download) => download,
                None if self.offset >= len => break,
                None => {
                    let opened = self.downloader.open(hash, &self.holders, hasher).await?;
                    self.download.insert(Box::new(opened))
                }
            };
            match download.next().await {
                Ok(Some(chunk)) => self.buffered = chunk,
                Ok(None) => break,
                Err(error) if self.resumptions >= RESUMPTIONS_MAX => return Err(error),
                Err(_) => (self.download, self.resumptions) = (None, self.resumptions + 1),
            }
        }
        let is_intact = if self.buffered.is_empty() {
            self.download = None;
            self.offset == len && hasher.finalize().as_bytes() == hash.as_bytes()
        } else {
            self.offset + self.buffered.len() as u64 <= len
        };
        if !is_intact {
            let message =
                format!("the downloaded data does not match the hash and size of blob {hash}");
            return Err(ApiError::new(ErrorCode::Integrity, message));
        }
        Ok(())
    }
}

impl Read for TaskResultReader {
    fn read(&mut self, target: &mut [u8]) -> io::Result<usize> {
        let len = match self.content {
            CapturedOutputContent::Inline(ref bytes) => {
                (&bytes[self.offset as usize..]).read(target)?
            }
            CapturedOutputContent::Blob { hash, .. } => {
                if self.buffered.is_empty() {
                    let runtime = self.downloader.runtime.clone();
                    let filled = runtime.block_on(self.fill_buffer(hash));
                    if filled
                        .as_ref()
                        .is_err_and(|it| it.code == ErrorCode::NotFound)
                    {
                        self.downloader
                            .has_missed_blob
                            .store(true, Ordering::Relaxed);
                    }
                    filled.map_err(|error| io::Error::other(error.hint("")))?;
                }
                let chunk = self
                    .buffered
                    .split_to(target.len().min(self.buffered.len()));
                target[..chunk.len()].copy_from_slice(&chunk);
                self.hasher.get_or_insert_default().update(&chunk);
                chunk.len()
            }
        };
        self.offset += len as u64;
        Ok(len)
    }
}
