//! Supervises the nodes of a load test: applies faults, tracks each node's state, and ends faults
//! when they expire.
//!
//! Invariants:
//! - The load generator knows which nodes are available.
//! - A node that exits unexpectedly is recorded as a failure and restarted.
//! - Only [`ClusterFaultInjector::run_until`] waits, and it keeps supervising all nodes while it
//!   does.
//!
//! See also: `chaos` chooses the faults, their targets and their timing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use super::load::LoadGeneratorState;
use super::node::STOP_DEADLINE;
use super::wait::check_interrupted;
use super::{ChaosFault, DEADLINE, LocalCluster, NodeProcess, TestClusterError};

use swarm_api::view::NodeState;

/// How often node states are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often progress is printed.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The delay before restarting a node that exited unexpectedly.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// Tracks the state of each node and the faults applied to it.
#[derive(Debug)]
pub(super) struct ClusterFaultInjector {
    pub(super) cluster: LocalCluster,
    clients: Arc<LoadGeneratorState>,
    states: Vec<SupervisedNodeState>,
    /// Nodes whose data directory was wiped and that have not been invited again yet.
    wiped: BTreeSet<usize>,
    /// When the current partition should heal, if there is one.
    partition_until: Option<Instant>,
    /// All injected faults, in order.
    pub(super) faults: Vec<ChaosFault>,
    /// Error messages for nodes that crashed, failed to start, or failed to shut down cleanly.
    pub(super) failures: Vec<String>,
    /// When a disk was last wiped or a partition healed. For a while afterwards, some data may have
    /// only one copy.
    pub(super) under_replicated_since: Option<Instant>,
    started_at: Instant,
    last_progress: Instant,
}

/// The lifecycle state of a supervised node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SupervisedNodeState {
    Up,
    Paused { until: Instant },
    Down { until: Instant },
    Stopping { since: Instant },
    Starting { since: Instant },
}

impl ClusterFaultInjector {
    /// Takes over a cluster whose nodes are all running.
    pub(super) fn new(cluster: LocalCluster, clients: Arc<LoadGeneratorState>) -> Self {
        let states = cluster
            .nodes()
            .iter()
            .map(|_| SupervisedNodeState::Up)
            .collect();
        let now = Instant::now();
        Self {
            cluster,
            clients,
            states,
            wiped: BTreeSet::new(),
            partition_until: None,
            faults: Vec::new(),
            failures: Vec::new(),
            under_replicated_since: None,
            started_at: now,
            last_progress: now,
        }
    }

    // ---- queries

    /// Returns the nodes that are running and not paused.
    pub(super) fn up_nodes(&self) -> Vec<usize> {
        (0..self.states.len())
            .filter(|node| self.states[*node] == SupervisedNodeState::Up)
            .collect()
    }

    /// Returns the nodes that report a running task.
    pub(super) fn busy_nodes(&self) -> Vec<usize> {
        let is_busy = |node: &usize| self.node(*node).slots_busy().is_some_and(|busy| busy > 0);
        self.up_nodes().into_iter().filter(is_busy).collect()
    }

    pub(super) fn all_up(&self) -> bool {
        self.up_nodes().len() == self.states.len()
    }

    pub(super) const fn is_partitioned(&self) -> bool {
        self.partition_until.is_some()
    }

    /// Returns whether every node is up and sees all others as alive.
    pub(super) fn is_fully_connected(&self) -> bool {
        let sees_all = |node: usize| {
            let members = self.node(node).members_via_socket();
            members.is_ok_and(|members| {
                members
                    .iter()
                    .filter(|it| it.state == NodeState::Alive)
                    .count()
                    == self.states.len()
            })
        };
        self.all_up() && self.up_nodes().into_iter().all(sees_all)
    }

    fn node(&self, node: usize) -> &NodeProcess {
        self.cluster.node(node)
    }

    // ---- faults

    /// Sends SIGKILL, and restarts the node with the same data directory after `down`.
    pub(super) fn kill(&mut self, node: usize, down: Duration) {
        self.mark_unavailable(
            node,
            SupervisedNodeState::Down {
                until: Instant::now() + down,
            },
        );
        self.cluster.node_mut(node).kill();
        self.record_fault(ChaosFault::Kill, &[node]);
    }

    /// Sends SIGKILL to a child process that runs the node's tasks. The node keeps running.
    pub(super) fn kill_worker(&mut self, node: usize) -> Result<(), TestClusterError> {
        self.node(node).kill_worker()?;
        self.record_fault(ChaosFault::Worker, &[node]);
        Ok(())
    }

    /// Sends SIGSTOP, and SIGCONT after `pause`. In-flight client requests hang, as on a stalled
    /// machine.
    pub(super) fn pause(&mut self, node: usize, pause: Duration) -> Result<(), TestClusterError> {
        self.node(node).pause()?;
        self.mark_unavailable(
            node,
            SupervisedNodeState::Paused {
                until: Instant::now() + pause,
            },
        );
        self.record_fault(ChaosFault::Stop, &[node]);
        Ok(())
    }

    /// Sends SIGTERM, and restarts the node with the same data directory once it has exited.
    pub(super) fn restart(&mut self, node: usize) -> Result<(), TestClusterError> {
        self.mark_unavailable(
            node,
            SupervisedNodeState::Stopping {
                since: Instant::now(),
            },
        );
        self.record_fault(ChaosFault::Restart, &[node]);
        self.cluster.node_mut(node).terminate()
    }

    /// Sends SIGKILL, and restarts the node with an empty data directory after `down`.
    pub(super) fn wipe(
        &mut self,
        node: usize,
        down: Duration,
        keeps_identity: bool,
    ) -> Result<(), TestClusterError> {
        self.mark_unavailable(
            node,
            SupervisedNodeState::Down {
                until: Instant::now() + down,
            },
        );
        self.cluster.node_mut(node).wipe(keeps_identity)?;
        self.wiped.insert(node);
        self.under_replicated_since = Some(Instant::now());
        self.record_fault(ChaosFault::Wipe, &[node]);
        Ok(())
    }

    /// Partitions the nodes in `side` from the rest for `duration`. Clients can still reach both
    /// sides.
    pub(super) fn partition(
        &mut self,
        side: Vec<usize>,
        duration: Duration,
    ) -> Result<(), TestClusterError> {
        self.cluster.partition(&side)?;
        self.record_fault(ChaosFault::Partition, &side);
        self.partition_until = Some(Instant::now() + duration);
        Ok(())
    }

    /// Heals the current partition, if any.
    pub(super) fn heal(&mut self) -> Result<(), TestClusterError> {
        if self.partition_until.take().is_some() {
            self.cluster.heal()?;
            self.under_replicated_since = Some(Instant::now());
            stderr_line!(
                "{:7.1} s  partition healed",
                self.started_at.elapsed().as_secs_f32()
            );
        }
        Ok(())
    }

    /// Ends all faults, so that every node runs and reconnects as soon as possible.
    pub(super) fn end_faults(&mut self) -> Result<(), TestClusterError> {
        self.heal()?;
        let now = Instant::now();
        for state in &mut self.states {
            match state {
                SupervisedNodeState::Paused { until } | SupervisedNodeState::Down { until } => {
                    *until = now
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Simulates a power failure by sending SIGKILL to all nodes at once.
    pub(super) fn kill_all(&mut self) {
        for node in self.up_nodes() {
            self.mark_unavailable(
                node,
                SupervisedNodeState::Down {
                    until: Instant::now() + Duration::from_secs(3600),
                },
            );
        }
        for node in 0..self.states.len() {
            self.cluster.node_mut(node).kill();
        }
    }

    fn mark_unavailable(&mut self, node: usize, state: SupervisedNodeState) {
        self.clients.available(node, false);
        self.states[node] = state;
    }

    fn record_fault(&mut self, kind: ChaosFault, nodes: &[usize]) {
        stderr_line!(
            "{:7.1} s  {kind:?} {nodes:?}",
            self.started_at.elapsed().as_secs_f32()
        );
        self.faults.push(kind);
    }

    // ---- supervision loop

    /// Supervises the nodes until `done` returns true or `timeout` elapses. Returns whether `done`
    /// was reached.
    pub(super) fn run_until(
        &mut self,
        timeout: Duration,
        mut done: impl FnMut(&mut Self) -> bool,
    ) -> Result<bool, TestClusterError> {
        let deadline = Instant::now() + timeout;
        loop {
            check_interrupted()?;
            self.poll_all()?;
            self.print_progress();
            if done(self) {
                return Ok(true);
            }
            if Instant::now() >= deadline {
                return Ok(false);
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    fn poll_all(&mut self) -> Result<(), TestClusterError> {
        if self
            .partition_until
            .is_some_and(|until| Instant::now() >= until)
        {
            self.heal()?;
        }
        (0..self.states.len()).try_for_each(|node| self.poll_node(node))
    }

    fn poll_node(&mut self, node: usize) -> Result<(), TestClusterError> {
        let now = Instant::now();
        match self.states[node] {
            SupervisedNodeState::Up => {
                if let Err(error) = self.cluster.node_mut(node).check_alive() {
                    self.record_failure(node, &error);
                }
            }
            SupervisedNodeState::Paused { until } if now >= until => {
                self.node(node).resume()?;
                self.mark_available(node);
            }
            SupervisedNodeState::Down { until } if now >= until => self.launch(node)?,
            SupervisedNodeState::Stopping { since } => {
                match self.cluster.node_mut(node).poll_exited() {
                    Ok(Some(())) => self.launch(node)?,
                    Ok(None) if since.elapsed() < STOP_DEADLINE => {}
                    Ok(None) => self.record_failure(
                        node,
                        &timeout_error(format!("node {node} to exit"), STOP_DEADLINE),
                    ),
                    Err(error) => self.record_failure(node, &error),
                }
            }
            SupervisedNodeState::Starting { since } => {
                match self.cluster.node_mut(node).poll_ready() {
                    Ok(Some(())) => self.mark_available(node),
                    Ok(None) if since.elapsed() < DEADLINE => {}
                    Ok(None) => self.record_failure(
                        node,
                        &timeout_error(format!("node {node} to start"), DEADLINE),
                    ),
                    Err(error) => self.record_failure(node, &error),
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn mark_available(&mut self, node: usize) {
        self.states[node] = SupervisedNodeState::Up;
        self.clients.available(node, true);
    }

    /// Starts a node's process with all other nodes as bootstrap peers, because the peer that it
    /// knew may have a new identity by now. A wiped node gets an invitation instead.
    fn launch(&mut self, node: usize) -> Result<(), TestClusterError> {
        if self.wiped.contains(&node) {
            let Some(inviter) = fastrand::choice(self.up_nodes()) else {
                return Ok(());
            };
            self.cluster.invite(inviter, node)?;
            self.wiped.remove(&node);
        } else {
            let others = (0..self.states.len()).filter(|other| *other != node);
            let addresses = others
                .map(|other| self.node(other).address().to_owned())
                .collect();
            self.cluster.node_mut(node).set_bootstrap(addresses);
        }
        self.cluster.node_mut(node).launch()?;
        self.states[node] = SupervisedNodeState::Starting {
            since: Instant::now(),
        };
        Ok(())
    }

    fn record_failure(&mut self, node: usize, error: &TestClusterError) {
        stderr_line!("{:7.1} s  {error}", self.started_at.elapsed().as_secs_f32());
        self.failures.push(error.to_string());
        self.mark_unavailable(
            node,
            SupervisedNodeState::Down {
                until: Instant::now() + RESTART_DELAY,
            },
        );
        self.cluster.node_mut(node).kill();
    }

    fn print_progress(&mut self) {
        if self.last_progress.elapsed() < PROGRESS_INTERVAL {
            return;
        }
        self.last_progress = Instant::now();
        let ledger = self.clients.ledger();
        let finished: u64 = ledger
            .jobs
            .iter()
            .filter(|job| job.final_digest.is_some())
            .map(|job| u64::from(job.tasks))
            .sum();
        let seconds = self.started_at.elapsed().as_secs_f32();
        let up = self.up_nodes().len();
        let all = self.states.len();
        let jobs = ledger.jobs.len();
        let pending = ledger.pending_jobs().count();
        let anomalies = ledger.anomalies();
        let anomaly_summary = if anomalies.is_zero() {
            String::new()
        } else {
            format!(", {anomalies:?}")
        };
        let faults = self.faults.len();
        stderr_line!(
            "{seconds:7.1} s  {jobs} jobs acknowledged, {pending} pending, {finished} tasks finished, {faults} faults, \
             {up} of {all} nodes up{anomaly_summary}"
        );
    }
}

fn timeout_error(condition: String, waited: Duration) -> TestClusterError {
    TestClusterError::Timeout {
        condition,
        waited,
        last: "condition not met".into(),
    }
}
