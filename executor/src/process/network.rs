//! Notices that a command without network access tried to use the network, from the counters of its
//! network namespace. A pipeline such as `curl -s URL | wc` would otherwise succeed with a wrong
//! result.

use std::fs::File;
use std::io::{self, Read as _, Seek as _};
use std::sync::Arc;

use parking_lot::Mutex;
use swarm_protocol::AttemptStatus;

use super::trace::AccessRecorder;
use crate::task::FinishedTask;

/// Watches the network namespace of one sandbox, which it keeps alive.
pub(super) struct NetworkMonitor {
    /// The counters' file, and their values before the current command.
    state: Mutex<(File, NetworkCounters)>,
    recorder: Option<Arc<AccessRecorder>>,
}

/// Counters from `/proc/PID/net/snmp`, which RFC 1213 defines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct NetworkCounters {
    /// Packets for another machine.
    unroutable: u64,
    /// Datagrams for a closed local port. Without a name server, DNS queries go there.
    undeliverable: u64,
    refused_connections: u64,
    accepted_connections: u64,
}

impl NetworkMonitor {
    /// Starts to watch the new namespace of a process.
    pub(super) fn open(process: u32, recorder: Option<Arc<AccessRecorder>>) -> io::Result<Self> {
        let file = File::open(format!("/proc/{process}/net/snmp"))?;
        Ok(Self {
            state: Mutex::new((file, NetworkCounters::default())),
            recorder,
        })
    }

    /// Whether the current command has tried to reach anything but its own processes.
    pub(super) fn has_attempt(&self) -> io::Result<bool> {
        Ok(self.compare()?.0)
    }

    /// Like [`Self::has_attempt`], and starts the next command.
    pub(super) fn take_attempt(&self) -> io::Result<bool> {
        let (has_attempt, counters) = self.compare()?;
        self.state.lock().1 = counters;
        Ok(has_attempt)
    }

    /// Fails a task that has tried the network, whether or not its program has handled the error.
    pub(super) fn fail_if_attempted(&self, mut finished: FinishedTask) -> io::Result<FinishedTask> {
        if self.take_attempt()? && matches!(finished.status, AttemptStatus::Exited(_)) {
            finished.status = AttemptStatus::NetworkAttempt;
        }
        Ok(finished)
    }

    fn compare(&self) -> io::Result<(bool, NetworkCounters)> {
        let (file, earlier) = &mut *self.state.lock();
        let mut text = String::new();
        file.rewind()?;
        file.read_to_string(&mut text)?;
        let now = NetworkCounters::parse(&text).ok_or(io::ErrorKind::InvalidData)?;
        // A task that starts its own server may poll it until it listens.
        let has_missed_server = now.accepted_connections == earlier.accepted_connections
            || self
                .recorder
                .as_ref()
                .is_some_and(|it| it.has_unserved_port());
        let has_attempt = now.unroutable > earlier.unroutable
            || now.undeliverable > earlier.undeliverable
            || (now.refused_connections > earlier.refused_connections && has_missed_server);
        Ok((has_attempt, now))
    }
}

impl NetworkCounters {
    /// Each protocol has a line of names, followed by a line of values. `procfs-core` fails if the
    /// kernel lacks any of its protocols or counters, and attempts would then go unnoticed.
    fn parse(text: &str) -> Option<Self> {
        let counter = |protocol: &str, name: &str| {
            let mut lines = text.lines().filter(|line| line.starts_with(protocol));
            let position = lines.next()?.split(' ').position(|it| it == name)?;
            lines.next()?.split(' ').nth(position)?.parse().ok()
        };
        Some(Self {
            unroutable: counter("Ip:", "OutNoRoutes")?,
            undeliverable: counter("Udp:", "NoPorts")?,
            refused_connections: counter("Tcp:", "AttemptFails")?,
            accepted_connections: counter("Tcp:", "PassiveOpens")?,
        })
    }
}
