//! Runs one data-heavy job without faults, and measures the bytes that each node sends, receives and
//! stores.
//!
//! See also: `bandwidth` counts the blobs that are transferred.

use std::fmt;
use std::time::Duration;

use swarm_protocol::{JobId, JobOptions, Query, Time};

use crate::virtual_time::bandwidth::BandwidthSimulator;
use crate::virtual_time::clients::SimStageSpec;
use crate::virtual_time::faults::EnabledFaults;
use crate::virtual_time::invariants::InvariantViolation;
use crate::virtual_time::job_inputs::inputs_per_task;
use crate::virtual_time::scenario::{SimAdmissionAndAttackMode, SimScenario};
use crate::virtual_time::tasks::{SimTaskOutputKind, SimTaskScript};
use crate::virtual_time::trace::SimTraceRecordingMode;
use crate::virtual_time::world::SimWorld;

const MB: u64 = 1_000_000;
const SUBMITTER: usize = 0;
/// The time in which the nodes start and discover each other, before the job is submitted.
const WARM_UP: Duration = Duration::from_secs(30);
/// The job fails the measurement if it takes longer than this.
const JOB_TIMEOUT: Duration = Duration::from_secs(3600);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Run one job with an input and an output file per task on nodes with one slot each, without
/// faults, and print the bytes that the nodes send, receive and store. Exits with 1 if an invariant
/// is violated.
#[derive(Clone, Debug, clap::Args)]
pub struct DataTrafficOptions {
    /// Number of nodes, including the submitter.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(2..))]
    pub nodes: u16,
    /// Number of tasks.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub tasks: u32,
    /// Size of each task's input, in MB.
    #[arg(long, default_value_t = 10)]
    pub input_mb: u16,
    /// Size of each task's output, in MB.
    #[arg(long, default_value_t = 5)]
    pub output_mb: u16,
    /// Run time of each task, in seconds.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(..60))]
    pub task_secs: u64,
    /// Bandwidth of each node, in Mbit/s.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..))]
    pub mbit: u32,
    /// Seed for all random choices.
    #[arg(long, default_value_t = 0)]
    pub seed: u64,
}

/// The bytes that one node has moved and stored.
#[derive(Clone, Copy, Debug, Default)]
pub struct NodeDataTraffic {
    pub blob_bytes_sent: u64,
    pub blob_bytes_received: u64,
    /// The blobs that the node keeps after the job, without caches.
    pub blob_bytes_stored: u64,
    /// Encoded messages to single peers, without transport overhead.
    pub message_bytes_sent: u64,
}

/// The measurements of [`simulate_data_traffic`], from the submission until the job has finished.
#[derive(Clone, Debug)]
pub struct DataTrafficReport {
    pub input_bytes: u64,
    pub output_bytes: u64,
    acknowledged_after: Duration,
    finished_after: Duration,
    pub submitter: NodeDataTraffic,
    pub other_nodes: Vec<NodeDataTraffic>,
    /// Gossip of all nodes, including its forwarding.
    gossip_bytes: u64,
}

/// Counters that are updated while data traffic is measured.
pub(crate) struct DataTrafficCounters {
    pub(crate) nodes: Vec<NodeDataTraffic>,
    pub(crate) gossip_bytes: u64,
}

/// Runs the job and measures its traffic.
///
/// # Errors
/// If an invariant is violated, or the job is not acknowledged and finished within an hour.
pub fn simulate_data_traffic(
    options: &DataTrafficOptions,
) -> Result<DataTrafficReport, InvariantViolation> {
    // A closed swarm limits how many machines one node may admit.
    let scenario = SimScenario {
        mode: SimAdmissionAndAttackMode::Open,
        ..SimScenario::new(options.seed, options.nodes.into())
    };
    let faults = EnabledFaults::default();
    let mut world = SimWorld::new(scenario, faults, SimTraceRecordingMode::HashTimes);
    world.bandwidth = Some(BandwidthSimulator::uniform(
        u64::from(options.mbit) * MB / 8,
    ));
    world.machines.iter_mut().for_each(|it| it.slots = 1);
    world.run_for(WARM_UP);
    world.data_traffic = Some(DataTrafficCounters {
        nodes: vec![NodeDataTraffic::default(); world.machines.len()],
        gossip_bytes: 0,
    });
    let submitted_at = world.now();
    let job = world.submit_data_job(options);
    let acknowledged_at = world.follow_to_end(job)?;
    let counters = world.data_traffic.take().expect("it was set above");
    let mut nodes = counters.nodes;
    for (node, traffic) in nodes.iter_mut().enumerate() {
        let kept = world.kept_blobs(node);
        traffic.blob_bytes_stored = kept.iter().map(|blob| world.blob_size(blob)).sum();
    }
    let tasks = u64::from(options.tasks);
    Ok(DataTrafficReport {
        input_bytes: tasks * u64::from(options.input_mb) * MB,
        output_bytes: tasks * u64::from(options.output_mb) * MB,
        acknowledged_after: acknowledged_at.since(submitted_at),
        finished_after: world.now().since(submitted_at),
        submitter: nodes.remove(SUBMITTER),
        other_nodes: nodes,
        gossip_bytes: counters.gossip_bytes,
    })
}

impl SimWorld {
    fn submit_data_job(&mut self, options: &DataTrafficOptions) -> JobId {
        let output_bytes = u64::from(options.output_mb) * MB;
        let script = SimTaskScript {
            output: SimTaskOutputKind::UniqueFile,
            output_bytes: (output_bytes, output_bytes),
            ..SimTaskScript::running_for(Duration::from_secs(options.task_secs))
        };
        let input_bytes = u64::from(options.input_mb) * MB;
        let inputs = inputs_per_task(options.seed, (0, options.tasks), || input_bytes);
        let job_options = JobOptions {
            bundles: self.upload_inputs(SUBMITTER, inputs),
            ..JobOptions::default()
        };
        let plan = SimStageSpec::simple(options.tasks, script);
        self.submit_with_options(SUBMITTER, vec![plan], Some(0), job_options)
    }

    /// Advances time until the job is acknowledged and has finished. Returns the time of the
    /// acknowledgement.
    fn follow_to_end(&mut self, job: JobId) -> Result<Time, InvariantViolation> {
        let deadline = self.now() + JOB_TIMEOUT;
        loop {
            let acknowledged = self.auditor.history().jobs[&job].acknowledged;
            if let Some(at) = acknowledged.filter(|_| self.clients.finished.contains(&job)) {
                return Ok(at);
            }
            let is_refused = acknowledged.is_none() && !self.clients.is_submit_pending(job);
            if is_refused || self.now() >= deadline {
                let message = format!("{job:?} was refused, or did not finish in {JOB_TIMEOUT:?}");
                self.report_violation("jobs_are_accepted", message);
            }
            self.send_query(SUBMITTER, Query::Job(job));
            self.run_for(POLL_INTERVAL);
            self.violation.clone().map_or(Ok(()), Err)?;
        }
    }
}

impl fmt::Display for DataTrafficReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let in_mb = |bytes: u64| bytes as f64 / MB as f64;
        writeln!(
            f,
            "{} nodes, {:.0} MB of input, {:.0} MB of output: acknowledged after {:.1} s, finished after {:.1} s",
            self.other_nodes.len() + 1,
            in_mb(self.input_bytes),
            in_mb(self.output_bytes),
            self.acknowledged_after.as_secs_f64(),
            self.finished_after.as_secs_f64(),
        )?;
        let [submitter, median, max, total] = ["submitter", "median", "maximum", "all nodes"];
        writeln!(
            f,
            "{:<16}{submitter:>12}{median:>12}{max:>12}{total:>12}",
            "MB"
        )?;
        let mut write_row = |name: &str, bytes_of: fn(&NodeDataTraffic) -> u64| {
            let mut others: Vec<_> = self.other_nodes.iter().map(bytes_of).collect();
            others.sort_unstable();
            let submitter = bytes_of(&self.submitter);
            let total = submitter + others.iter().sum::<u64>();
            let (median, max) = (others[others.len() / 2], others[others.len() - 1]);
            let [submitter, median, max, total] = [submitter, median, max, total].map(in_mb);
            writeln!(
                f,
                "{name:<16}{submitter:>12.2}{median:>12.2}{max:>12.2}{total:>12.2}"
            )
        };
        write_row("blobs sent", |it| it.blob_bytes_sent)?;
        write_row("blobs received", |it| it.blob_bytes_received)?;
        write_row("blobs stored", |it| it.blob_bytes_stored)?;
        write_row("messages sent", |it| it.message_bytes_sent)?;
        let gossip_per_node = in_mb(self.gossip_bytes) / (self.other_nodes.len() + 1) as f64;
        write!(f, "gossip: {gossip_per_node:.2} MB per node")
    }
}
