//! The metrics of libp2p, for Prometheus.

use std::fmt;

use libp2p::metrics::{Metrics, Recorder};
use libp2p::swarm::SwarmEvent;
use prometheus_client::registry::Registry;

use super::behaviour::BehaviourEvent;
use super::driver::Libp2pEvent;

/// libp2p's Prometheus metrics and their registry.
pub(super) struct Libp2pMetrics {
    pub(super) registry: Registry,
    metrics: Metrics,
}

impl Default for Libp2pMetrics {
    fn default() -> Self {
        let mut registry = Registry::default();
        let metrics = Metrics::new(&mut registry);
        Self { registry, metrics }
    }
}

impl fmt::Debug for Libp2pMetrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Libp2pMetrics")
    }
}

impl Libp2pMetrics {
    pub(super) fn record(&self, event: &Libp2pEvent) {
        self.metrics.record(event);
        match event {
            SwarmEvent::Behaviour(BehaviourEvent::Gossip(event)) => self.metrics.record(event),
            SwarmEvent::Behaviour(BehaviourEvent::Identify(event)) => self.metrics.record(event),
            SwarmEvent::Behaviour(BehaviourEvent::Map(event)) => self.metrics.record(event),
            SwarmEvent::Behaviour(BehaviourEvent::Ping(event)) => self.metrics.record(event),
            _ => {}
        }
    }
}
