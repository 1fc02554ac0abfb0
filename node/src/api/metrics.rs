//! Invariant: label values never come from jobs, users or other nodes, so the cardinality is
//! bounded.

use std::collections::BTreeMap;

use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use prometheus_client::encoding::text::{encode_eof, encode_registry};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;
use swarm_api::display::variant_name;
use swarm_api::{ApiError, ErrorCode};
use tokio::time::Instant;

use super::nodes::member_items;
use super::routes::ApiRoutes;
use super::state::{ApiResult, ApiState, JobStateCountCache};
use crate::handle::NodeHandle;

const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Counting jobs reads all jobs on every node, so the result is cached for this multiple of the
/// time that counting took.
const JOB_COUNT_TTL_FACTOR: u32 = 50;

/// A metric family with a single label.
type SingleLabelFamily<T> = Family<[(&'static str, String); 1], T>;

pub(super) fn routes() -> ApiRoutes {
    ApiRoutes::default()
        .get(
            "/metrics",
            "Get Prometheus metrics, including libp2p's",
            metrics,
        )
        .media_types(&[], &["application/openmetrics-text"])
}

async fn metrics(State(api): State<ApiState>) -> ApiResult<Response> {
    let snapshot = collect_metrics(&api).await;
    let mut text = String::new();
    let registries = [
        &snapshot,
        api.handle.work.metrics(),
        api.handle.network.metrics(),
    ];
    let encoded = registries
        .into_iter()
        .try_for_each(|registry| encode_registry(&mut text, registry));
    let encoded = encoded.and_then(|()| encode_eof(&mut text));
    encoded.map_err(|error| {
        ApiError::with_cause(ErrorCode::Bug, "failed to encode the metrics", &error)
    })?;
    Ok(([(header::CONTENT_TYPE, OPEN_METRICS)], text).into_response())
}

/// Builds a registry with the node's current metric values.
async fn collect_metrics(api: &ApiState) -> Registry {
    let node = &api.handle;
    let mut registry = Registry::with_prefix("swarm");
    registry.register(
        "build",
        "The version of the program",
        Info::new([("version", env!("CARGO_PKG_VERSION"))]),
    );

    let nodes = count_by_state(
        member_items(node, |_| true)
            .into_iter()
            .map(|node| node.state.to_string()),
    );
    let mut gauges = |name, help, counts| registry.register(name, help, gauges_by_state(counts));
    gauges("nodes", "Known nodes, including this one", nodes);
    gauges(
        "jobs",
        "Jobs stored in the swarm",
        api.job_counts.get(node).await,
    );

    for (name, help, value) in [
        (
            "slots",
            "Number of tasks this node can run concurrently",
            node.slots as i64,
        ),
        (
            "slots_busy",
            "Task slots in use on this node",
            node.work.slots_busy() as i64,
        ),
        (
            "blobs_bytes",
            "Total size of this node's blobs, if a disk budget is set",
            node.blobs.used_bytes() as i64,
        ),
    ] {
        let gauge = Gauge::<i64>::default();
        gauge.set(value);
        registry.register(name, help, gauge);
    }

    let counts = node.network.counts();
    let damaged = Counter::<u64>::default();
    damaged.inc_by(node.collector.scrub_stats().damaged);
    registry.register("blobs_damaged", "Corrupt blobs found on disk", damaged);
    let transferred = counters(
        "direction",
        [
            ("sent", counts.bytes_sent),
            ("received", counts.bytes_received),
        ],
    );
    registry.register(
        "blob_transfer_bytes",
        "Blob bytes transferred between nodes, including proofs",
        transferred,
    );
    let corrupt = ("corrupt", counts.sources_corrupt);
    let oversized = ("oversized", counts.sources_oversized);
    let missing_data = ("missing_data", counts.sources_missing_data);
    let stalled = ("stalled", counts.sources_stalled);
    let dropped = counters("reason", [corrupt, oversized, missing_data, stalled]);
    registry.register(
        "blob_sources_dropped",
        "Peers abandoned as blob sources",
        dropped,
    );
    registry
}

fn counters<const N: usize>(
    label: &'static str,
    values: [(&str, u64); N],
) -> SingleLabelFamily<Counter> {
    let counters = SingleLabelFamily::<Counter>::default();
    for (value, count) in values {
        counters
            .get_or_create(&[(label, value.into())])
            .inc_by(count);
    }
    counters
}

fn gauges_by_state(counts: BTreeMap<String, i64>) -> SingleLabelFamily<Gauge> {
    let gauges = SingleLabelFamily::<Gauge>::default();
    for (state, count) in counts {
        gauges.get_or_create(&[("state", state)]).set(count);
    }
    gauges
}

impl JobStateCountCache {
    async fn get(&self, node: &NodeHandle) -> BTreeMap<String, i64> {
        let mut cached = self.0.lock().await;
        if let Some((expires, counts)) = &*cached
            && Instant::now() < *expires
        {
            return counts.clone();
        }
        let started = Instant::now();
        // The protocol core cannot list jobs while the disk is full. Do not fail the request, since
        // that is when the other metrics matter most.
        let Ok(jobs) = node.jobs().await else {
            return BTreeMap::new();
        };
        let counts = count_by_state(jobs.iter().map(|job| variant_name(&job.status.state())));
        *cached = Some((
            Instant::now() + started.elapsed() * JOB_COUNT_TTL_FACTOR,
            counts.clone(),
        ));
        counts
    }
}

fn count_by_state(states: impl Iterator<Item = String>) -> BTreeMap<String, i64> {
    states.fold(BTreeMap::new(), |mut counts, state| {
        *counts.entry(state).or_default() += 1;
        counts
    })
}
