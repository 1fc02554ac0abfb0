//! The machines of a swarm: the present fault of each, and when it ends.
//!
//! Always true: clients know which nodes to use; a node that ends unexpectedly is noted and started again. Only [`Stage::pump`] waits, and
//! controls all machines meanwhile.
//!
//! Elsewhere: `chaos` chooses the node, the time and the fault.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use super::load::Shared;
use super::node::STOP_DEADLINE;
use super::wait::check_interrupted;
use super::{Cluster, ClusterError, DEADLINE, Kind, Node};

/// How often the machines are looked after.
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// How often progress is printed.
const TELL_EVERY: Duration = Duration::from_secs(5);
/// A node that ended by itself is started again after this.
const REVIVE_AFTER: Duration = Duration::from_secs(1);

/// The machines, and what was done to them.
#[derive(Debug)]
pub(super) struct Stage {
    pub(super) cluster: Cluster,
    clients: Arc<Shared>,
    machines: Vec<Machine>,
    /// Machines whose directory was emptied, and that have no new invitation yet.
    wiped: BTreeSet<usize>,
    /// When the present cut is to end.
    cut: Option<Instant>,
    /// Everything that was done, in order.
    pub(super) faults: Vec<Kind>,
    /// Messages about nodes that ended by themselves, did not start, or did not leave correctly.
    pub(super) failures: Vec<String>,
    /// The last time a disk was lost or a cut was healed: some data may still be on one node only.
    pub(super) thin_since: Option<Instant>,
    began: Instant,
    told: Instant,
}

/// How a machine is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Machine {
    Up,
    Paused { until: Instant },
    Down { until: Instant },
    Leaving { since: Instant },
    Starting { since: Instant },
}

impl Stage {
    /// The running machines of a cluster.
    pub(super) fn new(cluster: Cluster, clients: Arc<Shared>) -> Self {
        let machines = cluster.nodes().iter().map(|_| Machine::Up).collect();
        let now = Instant::now();
        Self {
            cluster,
            clients,
            machines,
            wiped: BTreeSet::new(),
            cut: None,
            faults: Vec::new(),
            failures: Vec::new(),
            thin_since: None,
            began: now,
            told: now,
        }
    }

    // ---- what can be seen

    /// The machines that run and are not stopped.
    pub(super) fn up(&self) -> Vec<usize> {
        (0..self.machines.len()).filter(|node| self.machines[*node] == Machine::Up).collect()
    }

    /// The machines that report that they run a task now.
    pub(super) fn busy(&self) -> Vec<usize> {
        let is_busy = |node: &usize| self.node(*node).slots_busy().is_some_and(|busy| busy > 0);
        self.up().into_iter().filter(is_busy).collect()
    }

    /// Whether every machine runs.
    pub(super) fn all_up(&self) -> bool {
        self.up().len() == self.machines.len()
    }

    pub(super) const fn is_cut(&self) -> bool {
        self.cut.is_some()
    }

    /// Whether every node sees all the others.
    pub(super) fn is_whole(&self) -> bool {
        let sees_all = |node: usize| {
            let members = self.node(node).seen();
            members.is_ok_and(|members| members.iter().filter(|it| it.state == "alive").count() == self.machines.len())
        };
        self.all_up() && self.up().into_iter().all(sees_all)
    }

    fn node(&self, node: usize) -> &Node {
        self.cluster.node(node)
    }

    // ---- what can be done

    /// SIGKILL, and a start on the same directory after a while.
    pub(super) fn kill(&mut self, node: usize, down: Duration) {
        self.close(node, Machine::Down { until: Instant::now() + down });
        self.cluster.node_mut(node).kill();
        self.note(Kind::Kill, &[node]);
    }

    /// SIGKILL of a process in which its tasks run. The node stays.
    pub(super) fn kill_worker(&mut self, node: usize) -> Result<(), ClusterError> {
        self.node(node).kill_worker()?;
        self.note(Kind::Worker, &[node]);
        Ok(())
    }

    /// SIGSTOP, and SIGCONT after a while. Clients are not notified: their requests hang, as on a machine that stalls.
    pub(super) fn pause(&mut self, node: usize, pause: Duration) -> Result<(), ClusterError> {
        self.node(node).pause()?;
        self.close(node, Machine::Paused { until: Instant::now() + pause });
        self.note(Kind::Stop, &[node]);
        Ok(())
    }

    /// SIGTERM, and a start on the same directory once it has left.
    pub(super) fn restart(&mut self, node: usize) -> Result<(), ClusterError> {
        self.close(node, Machine::Leaving { since: Instant::now() });
        self.note(Kind::Restart, &[node]);
        self.cluster.node_mut(node).leave()
    }

    /// SIGKILL, and a start on an empty directory after a while.
    pub(super) fn wipe(&mut self, node: usize, down: Duration, keeps_identity: bool) -> Result<(), ClusterError> {
        self.close(node, Machine::Down { until: Instant::now() + down });
        self.cluster.node_mut(node).wipe(keeps_identity)?;
        self.wiped.insert(node);
        self.thin_since = Some(Instant::now());
        self.note(Kind::Wipe, &[node]);
        Ok(())
    }

    /// Cuts these machines off from all others for a while; clients reach both sides.
    pub(super) fn cut(&mut self, side: Vec<usize>, lasts: Duration) -> Result<(), ClusterError> {
        self.cluster.cut(&side)?;
        self.note(Kind::Partition, &side);
        self.cut = Some(Instant::now() + lasts);
        Ok(())
    }

    /// Ends a cut.
    pub(super) fn heal(&mut self) -> Result<(), ClusterError> {
        if self.cut.take().is_some() {
            self.cluster.heal()?;
            self.thin_since = Some(Instant::now());
            stderr_line!("{:7.1} s  healed", self.began.elapsed().as_secs_f32());
        }
        Ok(())
    }

    /// Ends all faults: every machine runs again as soon as possible, and reaches all others.
    pub(super) fn calm(&mut self) -> Result<(), ClusterError> {
        self.heal()?;
        let now = Instant::now();
        for machine in &mut self.machines {
            match machine {
                Machine::Paused { until } | Machine::Down { until } => *until = now,
                _ => {}
            }
        }
        Ok(())
    }

    /// The power fails: SIGKILL of all at once.
    pub(super) fn power_cut(&mut self) {
        for node in self.up() {
            self.close(node, Machine::Down { until: Instant::now() + Duration::from_secs(3600) });
        }
        for node in 0..self.machines.len() {
            self.cluster.node_mut(node).kill();
        }
    }

    fn close(&mut self, node: usize, machine: Machine) {
        self.clients.open(node, false);
        self.machines[node] = machine;
    }

    fn note(&mut self, kind: Kind, nodes: &[usize]) {
        stderr_line!("{:7.1} s  {kind:?} {nodes:?}", self.began.elapsed().as_secs_f32());
        self.faults.push(kind);
    }

    // ---- time

    /// Controls the machines until `done`, or for `within`. True if done.
    pub(super) fn pump(
        &mut self,
        within: Duration,
        mut done: impl FnMut(&mut Self) -> bool,
    ) -> Result<bool, ClusterError> {
        let until = Instant::now() + within;
        loop {
            check_interrupted()?;
            self.look_after_all()?;
            self.tell();
            if done(self) {
                return Ok(true);
            }
            if Instant::now() >= until {
                return Ok(false);
            }
            thread::sleep(LOOK_EVERY);
        }
    }

    fn look_after_all(&mut self) -> Result<(), ClusterError> {
        if self.cut.is_some_and(|until| Instant::now() >= until) {
            self.heal()?;
        }
        (0..self.machines.len()).try_for_each(|node| self.look_after(node))
    }

    fn look_after(&mut self, node: usize) -> Result<(), ClusterError> {
        let now = Instant::now();
        match self.machines[node] {
            Machine::Up => {
                if let Err(error) = self.cluster.node_mut(node).check_alive() {
                    self.failed(node, &error);
                }
            }
            Machine::Paused { until } if now >= until => {
                self.node(node).resume()?;
                self.open(node);
            }
            Machine::Down { until } if now >= until => self.launch(node)?,
            Machine::Leaving { since } => match self.cluster.node_mut(node).look_left() {
                Ok(Some(())) => self.launch(node)?,
                Ok(None) if since.elapsed() < STOP_DEADLINE => {}
                Ok(None) => self.failed(node, &late(format!("the end of node {node}"), STOP_DEADLINE)),
                Err(error) => self.failed(node, &error),
            },
            Machine::Starting { since } => match self.cluster.node_mut(node).look_ready() {
                Ok(Some(())) => self.open(node),
                Ok(None) if since.elapsed() < DEADLINE => {}
                Ok(None) => self.failed(node, &late(format!("the start of node {node}"), DEADLINE)),
                Err(error) => self.failed(node, &error),
            },
            _ => {}
        }
        Ok(())
    }

    fn open(&mut self, node: usize) {
        self.machines[node] = Machine::Up;
        self.clients.open(node, true);
    }

    /// A new process, which dials all others: the one that it knew may have a new identity by now. With an empty directory it needs an
    /// invitation instead.
    fn launch(&mut self, node: usize) -> Result<(), ClusterError> {
        if self.wiped.contains(&node) {
            let Some(inviter) = fastrand::choice(self.up()) else { return Ok(()) };
            self.cluster.invite(inviter, node)?;
            self.wiped.remove(&node);
        } else {
            let others = (0..self.machines.len()).filter(|other| *other != node);
            let addresses = others.map(|other| self.node(other).address().to_owned()).collect();
            self.cluster.node_mut(node).set_bootstrap(addresses);
        }
        self.cluster.node_mut(node).launch()?;
        self.machines[node] = Machine::Starting { since: Instant::now() };
        Ok(())
    }

    fn failed(&mut self, node: usize, error: &ClusterError) {
        stderr_line!("{:7.1} s  {error}", self.began.elapsed().as_secs_f32());
        self.failures.push(error.to_string());
        self.close(node, Machine::Down { until: Instant::now() + REVIVE_AFTER });
        self.cluster.node_mut(node).kill();
    }

    fn tell(&mut self) {
        if self.told.elapsed() < TELL_EVERY {
            return;
        }
        self.told = Instant::now();
        let ledger = self.clients.ledger();
        let over: u64 = ledger.jobs.iter().filter(|job| job.over.is_some()).map(|job| u64::from(job.tasks)).sum();
        let (seconds, up, all) = (self.began.elapsed().as_secs_f32(), self.up().len(), self.machines.len());
        let (jobs, open, bad) = (ledger.jobs.len(), ledger.open().count(), ledger.bad());
        let wrong = if bad.is_none() { String::new() } else { format!(", {bad:?}") };
        let strikes = self.faults.len();
        stderr_line!(
            "{seconds:7.1} s  {jobs} jobs acknowledged, {open} open, {over} tasks over, {strikes} faults, \
             {up} of {all} nodes up{wrong}"
        );
    }
}

fn late(what: String, waited: Duration) -> ClusterError {
    ClusterError::Deadline { what, waited, last: "not yet".into() }
}
