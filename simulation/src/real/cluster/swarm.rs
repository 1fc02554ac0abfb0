//! A set of node processes on this machine that form one swarm, which is closed by default.

use std::path::{Path, PathBuf};
use std::time::Duration;

use swarm_api::view::NodeState;
use tempfile::TempDir;

use super::namespaces::{NetworkNamespaces, TestNodeNetworkMode};
use super::{NodeProcess, TestClusterError, TestSwarmConfig, wait_until};

/// A set of node processes whose data directories share one temporary directory, which is removed
/// on drop.
#[derive(Debug)]
pub struct LocalCluster {
    program: PathBuf,
    slots: usize,
    open: bool,
    // Field order matters: the processes must be killed before their namespaces and directories are
    // removed.
    nodes: Vec<NodeProcess>,
    namespaces: Option<NetworkNamespaces>,
    root: TempDir,
}

impl LocalCluster {
    /// Starts a closed swarm of `count` nodes with `slots` slots each. The first one invites the
    /// others.
    pub fn start(program: &Path, count: usize, slots: usize) -> Result<Self, TestClusterError> {
        let mut cluster = Self::empty(program, slots)?;
        cluster.add_and_start(count)?;
        Ok(cluster)
    }

    /// Gives each of the next `count` nodes its own network namespace, so that they can be
    /// partitioned.
    pub fn isolate(&mut self, count: usize) -> Result<(), TestClusterError> {
        self.namespaces = Some(NetworkNamespaces::create(count)?);
        Ok(())
    }

    /// Creates a cluster of `count` nodes without starting them. Only the first accepts inbound
    /// connections, as if the others were behind NAT.
    pub fn behind_nat(
        program: &Path,
        count: usize,
        slots: usize,
    ) -> Result<Self, TestClusterError> {
        let mut cluster = Self::empty(program, slots)?;
        let namespaces = NetworkNamespaces::create(count)?;
        namespaces.block_inbound()?;
        cluster.namespaces = Some(namespaces);
        for _ in 0..count {
            cluster.add();
        }
        Ok(cluster)
    }

    /// Like [`Self::empty`], but limits the bandwidth of the nodes added later to these rates, in
    /// Mbit/s.
    pub fn throttled(
        program: &Path,
        megabits: &[u32],
        slots: usize,
    ) -> Result<Self, TestClusterError> {
        let mut cluster = Self::empty(program, slots)?;
        let namespaces = NetworkNamespaces::create(megabits.len())?;
        megabits
            .iter()
            .enumerate()
            .try_for_each(|(node, rate)| namespaces.throttle(node, *rate))?;
        cluster.namespaces = Some(namespaces);
        Ok(cluster)
    }

    /// Starts a swarm on a network that silently drops packets larger than `path_mtu` bytes.
    pub fn with_mtu_black_hole(
        program: &Path,
        count: usize,
        path_mtu: u32,
    ) -> Result<Self, TestClusterError> {
        let mut cluster = Self::empty(program, 1)?;
        let namespaces = NetworkNamespaces::create(count)?;
        namespaces.drop_packets_over(path_mtu)?;
        cluster.namespaces = Some(namespaces);
        cluster.add_and_start(count)?;
        Ok(cluster)
    }

    pub(crate) fn add_and_start(&mut self, count: usize) -> Result<(), TestClusterError> {
        for _ in 0..count {
            self.add();
        }
        self.start_all()
    }

    /// Starts the nodes that were added. The first one invites the others.
    pub fn start_all(&mut self) -> Result<(), TestClusterError> {
        let Some((first, others)) = self.nodes.split_first_mut() else {
            return Ok(());
        };
        first.start()?;
        for node in &mut *others {
            node.set_invitation(first.invite()?);
            node.launch()?;
        }
        others.iter_mut().try_for_each(NodeProcess::wait_ready)
    }

    /// Creates a cluster without nodes. Nodes added later have `slots` slots each.
    pub fn empty(program: &Path, slots: usize) -> Result<Self, TestClusterError> {
        let root = TempDir::with_prefix("swarm-")
            .map_err(TestClusterError::io("create", std::env::temp_dir()))?;
        Ok(Self {
            program: program.into(),
            slots,
            open: false,
            nodes: Vec::new(),
            namespaces: None,
            root,
        })
    }

    /// Sets whether nodes added later form an open or a closed swarm.
    #[must_use]
    pub const fn with_setup(mut self, setup: TestSwarmConfig) -> Self {
        self.open = setup.open;
        self
    }

    /// Fails if the setup includes native commands but no running node supports them, because those
    /// tasks would wait forever.
    pub(crate) fn check_sandbox(&self, setup: TestSwarmConfig) -> Result<(), TestClusterError> {
        match self.running().next() {
            Some(node) if setup.has_commands() && !node.offers_commands()? => {
                Err(TestClusterError::NoSandbox)
            }
            _ => Ok(()),
        }
    }

    /// Creates an invitation on the running node `inviter`, which `invitee` uses at its next start.
    pub fn invite(&mut self, inviter: usize, invitee: usize) -> Result<(), TestClusterError> {
        let invitation = self.nodes[inviter].invite()?;
        self.nodes[invitee].set_invitation(invitation);
        Ok(())
    }

    /// Adds a node that is not running yet.
    pub fn add(&mut self) -> &mut NodeProcess {
        let number = self.nodes.len();
        let network = self
            .namespaces
            .as_ref()
            .map_or(TestNodeNetworkMode::Loopback, |namespaces| {
                namespaces.network(number)
            });
        let node = self.nodes.push_mut(NodeProcess::new(
            number,
            &self.program,
            self.root.path(),
            self.slots,
            network,
        ));
        node.open = self.open;
        node
    }

    /// Partitions the nodes in `side` from all others. Does nothing without network namespaces.
    pub fn partition(&self, side: &[usize]) -> Result<(), TestClusterError> {
        self.namespaces
            .as_ref()
            .map_or(Ok(()), |namespaces| namespaces.partition(side))
    }

    /// Sets whether the nodes behind NAT can send packets to each other, which they initially can.
    /// Fails if the setting does not change.
    pub fn set_direct_routes(&self, are_enabled: bool) -> Result<(), TestClusterError> {
        self.namespaces.as_ref().map_or(Ok(()), |namespaces| {
            namespaces.set_direct_routes(are_enabled)
        })
    }

    /// Removes any partition.
    pub fn heal(&self) -> Result<(), TestClusterError> {
        self.namespaces
            .as_ref()
            .map_or(Ok(()), NetworkNamespaces::heal)
    }

    /// Returns the directory that contains the nodes' data directories.
    pub(super) fn root(&self) -> &Path {
        self.root.path()
    }

    /// Keeps the nodes' directories and their output for inspection, and returns where they are.
    pub fn keep(&mut self) -> &Path {
        self.root.disable_cleanup(true);
        self.root.path()
    }

    /// All nodes, running or not.
    pub fn nodes(&self) -> &[NodeProcess] {
        &self.nodes
    }

    /// Returns a node, whether or not it is running.
    ///
    /// # Panics
    /// If `number` is out of range.
    pub fn node(&self, number: usize) -> &NodeProcess {
        &self.nodes[number]
    }

    /// Returns a node to start, stop or kill.
    ///
    /// # Panics
    /// If `number` is out of range.
    pub fn node_mut(&mut self, number: usize) -> &mut NodeProcess {
        &mut self.nodes[number]
    }

    pub fn running(&self) -> impl Iterator<Item = &NodeProcess> {
        self.nodes.iter().filter(|node| node.is_running())
    }

    /// Waits until every running node sees exactly `count` alive members, itself included.
    pub fn wait_members(
        &mut self,
        count: usize,
        deadline: Duration,
    ) -> Result<(), TestClusterError> {
        for number in 0..self.nodes.len() {
            let node = &mut self.nodes[number];
            if !node.is_running() {
                continue;
            }
            let condition = format!("node {number} to see {count} alive nodes");
            wait_until(&condition, deadline, || {
                node.check_alive()?;
                let alive = node
                    .members()?
                    .iter()
                    .filter(|member| member.state == NodeState::Alive)
                    .count();
                Ok((alive == count).then_some(()))
            })?;
        }
        Ok(())
    }

    /// Returns the nodes that are running a task. Nodes that do not respond are skipped.
    pub fn executing(&self) -> Vec<usize> {
        let busy = |node: &&NodeProcess| node.status().is_ok_and(|status| status.slots_busy > 0);
        self.running()
            .filter(busy)
            .map(NodeProcess::number)
            .collect()
    }

    /// Returns the total number of panics on all nodes.
    pub fn panics(&self) -> usize {
        self.nodes.iter().map(NodeProcess::panics).sum()
    }

    /// Fails if a node that should be running has exited.
    pub fn check_alive(&mut self) -> Result<(), TestClusterError> {
        self.nodes.iter_mut().try_for_each(NodeProcess::check_alive)
    }
}
