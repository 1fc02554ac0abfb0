//! Notices that a command without network access tried to use the network, from the counters of its
//! network namespace. A pipeline such as `curl -s URL | wc` would otherwise succeed with a wrong
//! result.

use std::fs;

/// Counters from `/proc/PID/net/snmp`, which RFC 1213 defines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct NetworkCounters {
    /// Packets for another machine.
    unroutable: u64,
    /// Datagrams for a closed local port. Without a name server, DNS queries go there.
    undeliverable: u64,
    refused_connections: u64,
    accepted_connections: u64,
}

impl NetworkCounters {
    /// Reads the counters of a process's network namespace. Returns `None` if it has exited.
    pub(super) fn read(process: u32) -> Option<Self> {
        let text = fs::read_to_string(format!("/proc/{process}/net/snmp")).ok()?;
        Self::parse(&text)
    }

    /// Whether the namespace's processes have tried to reach anything but each other.
    pub(super) const fn shows_attempt_since(&self, earlier: &Self) -> bool {
        // A task that starts its own server may poll it until it listens.
        let missed_local_service = self.refused_connections > earlier.refused_connections
            && self.accepted_connections == earlier.accepted_connections;
        self.unroutable > earlier.unroutable
            || self.undeliverable > earlier.undeliverable
            || missed_local_service
    }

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
