//! Streams that read and write a component's files at once. Those of wasmtime use other threads,
//! which a wasm host cannot start, and whose timing a guest could observe.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use wasmtime_wasi::async_trait;
use wasmtime_wasi::p2::{InputStream, OutputStream, Pollable, StreamError, StreamResult};

use crate::wasm::limits::GuestAbortReason;
use crate::wasm::quota::FileQuota;

/// The number of bytes that a stream moves per call.
const CHUNK_BYTES_MAX: usize = 64 * 1024;

pub(super) struct FileReader {
    pub(super) file: Arc<File>,
    pub(super) position: u64,
}

pub(super) struct FileWriter {
    pub(super) file: Arc<File>,
    /// `None` appends.
    pub(super) position: Option<u64>,
    pub(super) quota: Arc<Mutex<FileQuota>>,
}

impl FileWriter {
    /// Writes all bytes, or aborts the guest, which could otherwise succeed with an incomplete file.
    pub(super) fn write_all(&mut self, bytes: &[u8]) -> Result<(), GuestAbortReason> {
        let size = self
            .file
            .metadata()
            .map_err(|_| GuestAbortReason::DiskFull)?
            .len();
        let (start, len) = (self.position.unwrap_or(size), bytes.len() as u64);
        let end = start.saturating_add(len);
        self.quota
            .lock()
            .charge_write(len, end.saturating_sub(size))?;
        self.position = self.position.and(Some(end));
        self.file
            .write_all_at(bytes, start)
            .map_err(|_| GuestAbortReason::DiskFull)
    }
}

#[async_trait]
impl InputStream for FileReader {
    fn read(&mut self, len: usize) -> StreamResult<Bytes> {
        let mut bytes = vec![0; len.min(CHUNK_BYTES_MAX)];
        let read = self.file.read_at(&mut bytes, self.position);
        let read = read.map_err(|error| StreamError::LastOperationFailed(error.into()))?;
        if read == 0 && len > 0 {
            return Err(StreamError::Closed);
        }
        self.position += read as u64;
        bytes.truncate(read);
        Ok(bytes.into())
    }
}

#[async_trait]
impl OutputStream for FileWriter {
    fn write(&mut self, bytes: Bytes) -> StreamResult<()> {
        self.write_all(&bytes)
            .map_err(|abort| StreamError::Trap(abort.into()))
    }

    fn flush(&mut self) -> StreamResult<()> {
        Ok(())
    }

    fn check_write(&mut self) -> StreamResult<usize> {
        Ok(CHUNK_BYTES_MAX)
    }
}

#[async_trait]
impl Pollable for FileReader {
    async fn ready(&mut self) {}
}

#[async_trait]
impl Pollable for FileWriter {
    async fn ready(&mut self) {}
}
