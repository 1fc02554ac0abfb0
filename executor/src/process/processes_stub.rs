//! Stub for `processes` on systems other than Linux, which lack the namespaces that the sandbox
//! needs.
//!
//! Invariant: no [`SandboxCommand`] value exists, since [`SandboxCommand::new`] always fails.

use std::convert::Infallible;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::process::{Child, Command, ExitStatus};
use std::time::Duration;

use swarm_protocol::{EnvName, EnvValue};

use super::cgroup::Cgroup;
use super::seccomp::SetuidPolicy;

pub(crate) struct SandboxCommand {
    pub(super) command: Command,
    pub(super) priority: crate::TaskPriority,
    pub(super) forbids_network: bool,
    pub(super) recorder: Option<std::sync::Arc<super::trace::AccessRecorder>>,
    never: Infallible,
}

pub(super) struct SandboxProcesses {
    pub(super) bwrap: Child,
    pub(super) network: Option<std::sync::Arc<super::network::NetworkMonitor>>,
    never: Infallible,
}

impl SandboxCommand {
    pub(super) fn new(_command: Command, _set_id_bits: SetuidPolicy) -> io::Result<Self> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(super) fn without_sandbox(_command: Command) -> io::Result<(Self, i32)> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(super) fn set_env(&mut self, _variables: &[(EnvName, EnvValue)]) -> io::Result<()> {
        match self.never {}
    }

    pub(super) fn pass_descriptor(&mut self, _option: &str, _file: impl AsFd) -> io::Result<()> {
        match self.never {}
    }

    pub(super) fn set_response_fd(&mut self, _file: impl AsFd) -> io::Result<()> {
        match self.never {}
    }

    pub(super) fn set_umask(&mut self, _mask: u32) {
        match self.never {}
    }

    pub(super) fn start(self) -> io::Result<SandboxProcesses> {
        match self.never {}
    }
}

impl SandboxProcesses {
    pub(super) fn take_output_pipes(&mut self) -> [File; 2] {
        match self.never {}
    }

    pub(super) fn init_pid(&self) -> u32 {
        match self.never {}
    }

    pub(super) fn memory_bytes(&self, _limit_bytes: u64) -> Option<u64> {
        match self.never {}
    }

    pub(super) fn is_tracer_busy(&self) -> bool {
        match self.never {}
    }

    pub(super) fn has_received_external_sigterm(&self) -> bool {
        match self.never {}
    }

    pub(super) fn cgroup(&self) -> Option<&Cgroup> {
        match self.never {}
    }

    pub(super) fn lower_first_session(&self, _pids: &[u32]) {
        match self.never {}
    }

    pub(super) fn lower_sessions(&self, _pids: &[u32]) {
        match self.never {}
    }

    pub(super) fn pause(&self) -> bool {
        match self.never {}
    }

    pub(super) fn resume(&self) {
        match self.never {}
    }

    pub(super) fn send_sigterm(&self) {
        match self.never {}
    }

    pub(super) fn bwrap_pidfd(&self) -> BorrowedFd<'_> {
        match self.never {}
    }

    pub(super) fn release_start_gate(&mut self) {
        match self.never {}
    }

    pub(super) fn kill(&self) -> io::Result<()> {
        match self.never {}
    }

    pub(super) fn kill_and_wait(&mut self) -> io::Result<ExitStatus> {
        match self.never {}
    }
}

pub(super) fn poll_readable(
    _files: &[BorrowedFd<'_>],
    _timeout: Option<Duration>,
) -> io::Result<bool> {
    Err(io::ErrorKind::Unsupported.into())
}
