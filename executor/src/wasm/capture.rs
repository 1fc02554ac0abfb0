//! Captures a guest's standard output and standard error. Each is appended to a file that the node
//! creates and reads concurrently.
//!
//! Invariants: output is kept byte for byte up to the limit. The rest is discarded and flagged as
//! truncated, without an error for the guest. A guest that prints nothing causes no write.

use std::fs::File;
use std::io::Write as _;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use wasmtime_wasi::async_trait;
use wasmtime_wasi::cli::{IsTerminal, StdoutStream};
use wasmtime_wasi::p2::{OutputStream, Pollable, StreamError, StreamResult};

use super::limits::GuestAbortReason;
use crate::task::CapturedStreamSize;
use crate::wasm::disk_reserve::MinFreeDiskSpaceEnforcer;

/// The number of bytes that a stream accepts per call. wasmtime splits writes into 4 KiB chunks
/// anyway.
const WRITE_PERMIT_BYTES: usize = 64 * 1024;

/// A guest's standard output or standard error stream. Clones share the same state.
#[derive(Clone)]
pub(crate) struct GuestOutputStream(Arc<Mutex<OutputCaptureState>>);

struct OutputCaptureState {
    /// The capture file, which output is appended to.
    file: Arc<File>,
    bytes_max: u64,
    disk_reserve: MinFreeDiskSpaceEnforcer,
    captured: CapturedStreamSize,
}

impl GuestOutputStream {
    pub(crate) fn new(
        file: &Arc<File>,
        bytes_max: u64,
        disk_reserve: MinFreeDiskSpaceEnforcer,
    ) -> Self {
        Self(Arc::new(Mutex::new(OutputCaptureState {
            file: Arc::clone(file),
            bytes_max,
            disk_reserve,
            captured: CapturedStreamSize::default(),
        })))
    }

    /// Returns how much output has been captured so far.
    pub(crate) fn captured(&self) -> CapturedStreamSize {
        self.state().captured
    }

    fn state(&self) -> MutexGuard<'_, OutputCaptureState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl OutputCaptureState {
    fn append(&mut self, bytes: &[u8]) -> Result<(), GuestAbortReason> {
        let left = usize::try_from(self.bytes_max - self.captured.len).unwrap_or(usize::MAX);
        self.captured.is_truncated |= bytes.len() > left;
        let kept = &bytes[..bytes.len().min(left)];
        if kept.is_empty() {
            return Ok(());
        }
        self.disk_reserve.charge(kept.len() as u64)?;
        // A disk error is not the guest's fault.
        self.file
            .write_all(kept)
            .map_err(|_| GuestAbortReason::DiskFull)?;
        self.captured.len += kept.len() as u64;
        Ok(())
    }
}

#[async_trait]
impl OutputStream for GuestOutputStream {
    fn write(&mut self, bytes: Bytes) -> StreamResult<()> {
        self.state()
            .append(&bytes)
            .map_err(|abort| StreamError::Trap(abort.into()))
    }

    fn flush(&mut self) -> StreamResult<()> {
        Ok(())
    }

    fn check_write(&mut self) -> StreamResult<usize> {
        Ok(WRITE_PERMIT_BYTES)
    }
}

#[async_trait]
impl Pollable for GuestOutputStream {
    async fn ready(&mut self) {}
}

impl IsTerminal for GuestOutputStream {
    fn is_terminal(&self) -> bool {
        false
    }
}

impl StdoutStream for GuestOutputStream {
    fn p2_stream(&self) -> Box<dyn OutputStream> {
        Box::new(self.clone())
    }

    /// A stub: only WASI preview 3 calls this method, and preview 3 is not linked.
    fn async_stream(&self) -> Box<dyn tokio::io::AsyncWrite + Send + Sync> {
        Box::new(tokio::io::sink())
    }
}
