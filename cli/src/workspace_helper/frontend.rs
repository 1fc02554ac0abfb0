//! The client library's front end for an SDK, which renders messages itself and shows no progress bars.

use std::io;
use std::path::Path;

use swarm_api::view::JobDetail;
use swarm_client::frontend::{Frontend, Notice, OutputSink, OutputStream, TransferProgress};
use tempfile::TempDir;

use super::{HelperReply, reply};
use crate::progress::TransferProgressBar;
use crate::terminal;

pub(super) struct HelperFrontend;

/// Standard output carries the replies, and an SDK prints the output of its calls itself.
struct NoOutput;

impl Frontend for HelperFrontend {
    fn notify(&self, notice: Notice) {
        let _reported_with_the_result = reply(&HelperReply::Notice(notice));
    }

    fn is_interactive(&self, _: OutputStream) -> bool {
        false
    }

    fn start_transfer(&self, _: usize, bytes: u64) -> Box<dyn TransferProgress> {
        // A bar without files is hidden.
        Box::new(TransferProgressBar::new(0, bytes))
    }

    fn show_job_progress(&self, _: &JobDetail, _: Option<&str>) {}

    fn clear_job_progress(&self) {}

    fn open_output(&self) -> Box<dyn OutputSink> {
        Box::new(NoOutput)
    }

    fn create_temporary_directory(
        &self,
        prefix: &str,
        parent: Option<&Path>,
    ) -> io::Result<TempDir> {
        terminal::frontend().create_temporary_directory(prefix, parent)
    }
}

impl OutputSink for NoOutput {
    fn write(&mut self, _: OutputStream, _: &[u8]) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn end_line(&mut self) -> io::Result<()> {
        Ok(())
    }
}
