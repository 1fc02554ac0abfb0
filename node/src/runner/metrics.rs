//! Prometheus metrics for task attempts.
//!
//! Invariant: label cardinality is low and independent of user-chosen names.

use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use swarm_protocol::AttemptStatus;

/// Start, factor and count of the duration histogram's buckets, which range from 1 ms to over an
/// hour.
const DURATION_BUCKETS: (f64, f64, u16) = (0.001, 4.0, 12);

/// Counts the attempts that ran in the slots of a node.
#[derive(Debug)]
pub(crate) struct TaskAttemptCounters {
    pub(crate) registry: Registry,
    attempts: Family<[(&'static str, &'static str); 1], Counter>,
    seconds: Histogram,
}

impl TaskAttemptCounters {
    pub(super) fn new() -> Self {
        let (first, factor, count) = DURATION_BUCKETS;
        let attempts = Family::default();
        let seconds = Histogram::new(exponential_buckets(first, factor, count));
        let mut registry = Registry::with_prefix("swarm");
        registry.register(
            "task_attempts",
            "Task attempts that finished on this node",
            attempts.clone(),
        );
        registry.register(
            "task_seconds",
            "Time that task attempts occupied a slot on this node",
            seconds.clone(),
        );
        Self {
            registry,
            attempts,
            seconds,
        }
    }

    pub(super) fn record_attempt(&self, status: &AttemptStatus, duration: Duration) {
        self.attempts
            .get_or_create(&[("status", status_label(status))])
            .inc();
        self.seconds.observe(duration.as_secs_f64());
    }
}

const fn status_label(status: &AttemptStatus) -> &'static str {
    match status {
        _ if status.is_success() => "done",
        _ if status.is_limit_exceeded() => "limit",
        AttemptStatus::Cancelled => "cancelled",
        AttemptStatus::Unreachable | AttemptStatus::Lost => "lost",
        AttemptStatus::Rejected(_) => "rejected",
        _ => "failed",
    }
}
