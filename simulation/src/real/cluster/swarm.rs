//! Several nodes on loopback that are one swarm: a closed one, unless it is opened.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tempfile::TempDir;

use super::namespaces::{Home, Namespaces};
use super::{ClusterError, Node, SwarmSetup, wait_until};

/// Nodes in directories of their own under one temporary directory, which goes when this does.
#[derive(Debug)]
pub struct Cluster {
    program: PathBuf,
    slots: usize,
    open: bool,
    // Dropped in this order: the processes end, then their networks and directories go.
    nodes: Vec<Node>,
    namespaces: Option<Namespaces>,
    root: TempDir,
}

impl Cluster {
    /// Starts a closed swarm of `count` nodes with `slots` slots each. The first one invites the others.
    pub fn start(program: &Path, count: usize, slots: usize) -> Result<Self, ClusterError> {
        let mut cluster = Self::empty(program, slots)?;
        cluster.add_and_start(count)?;
        Ok(cluster)
    }

    /// Gives each of the next `count` nodes a network namespace of its own, so that they can be cut off from each other.
    pub fn isolate(&mut self, count: usize) -> Result<(), ClusterError> {
        self.namespaces = Some(Namespaces::create(count)?);
        Ok(())
    }

    /// As [`Self::start`], but all nodes reach the first one alone.
    pub fn start_behind_routers(program: &Path, count: usize, slots: usize) -> Result<Self, ClusterError> {
        let mut cluster = Self::empty(program, slots)?;
        let namespaces = Namespaces::create(count)?;
        namespaces.hide_from_each_other()?;
        cluster.namespaces = Some(namespaces);
        cluster.add_and_start(count)?;
        Ok(cluster)
    }

    /// As [`Self::empty`]; the nodes to come have links with these rates, in Mbit/s.
    pub fn throttled(program: &Path, megabits: &[u32], slots: usize) -> Result<Self, ClusterError> {
        let mut cluster = Self::empty(program, slots)?;
        let namespaces = Namespaces::create(megabits.len())?;
        megabits.iter().enumerate().try_for_each(|(node, rate)| namespaces.throttle(node, *rate))?;
        cluster.namespaces = Some(namespaces);
        Ok(cluster)
    }

    pub(crate) fn add_and_start(&mut self, count: usize) -> Result<(), ClusterError> {
        for _ in 0..count {
            self.add();
        }
        self.start_all()
    }

    /// Starts the nodes that were added. The first one invites the others.
    pub fn start_all(&mut self) -> Result<(), ClusterError> {
        let Some((first, others)) = self.nodes.split_first_mut() else { return Ok(()) };
        first.start()?;
        for node in &mut *others {
            node.set_invitation(first.invite()?);
            node.launch()?;
        }
        others.iter_mut().try_for_each(Node::wait_ready)
    }

    /// A cluster without nodes; those to come have `slots` slots each.
    pub fn empty(program: &Path, slots: usize) -> Result<Self, ClusterError> {
        let root = TempDir::with_prefix("swarm-").map_err(ClusterError::io("create", std::env::temp_dir()))?;
        Ok(Self { program: program.into(), slots, open: false, nodes: Vec::new(), namespaces: None, root })
    }

    /// Makes the nodes that are added from now on open or closed.
    #[must_use]
    pub const fn with_setup(mut self, setup: SwarmSetup) -> Self {
        self.open = setup.open;
        self
    }

    /// Fails if the setup has native commands and the running nodes offer none: their tasks would wait for ever.
    pub(crate) fn check_sandbox(&self, setup: SwarmSetup) -> Result<(), ClusterError> {
        match self.running().next() {
            Some(node) if setup.has_commands() && !node.offers_commands()? => Err(ClusterError::NoSandbox),
            _ => Ok(()),
        }
    }

    /// Has a running node invite another one, which joins through it at its next start.
    pub fn invite(&mut self, inviter: usize, invitee: usize) -> Result<(), ClusterError> {
        let invitation = self.nodes[inviter].invite()?;
        self.nodes[invitee].set_invitation(invitation);
        Ok(())
    }

    /// Adds a node that is not running yet.
    pub fn add(&mut self) -> &mut Node {
        let number = self.nodes.len();
        let home = self.namespaces.as_ref().map_or(Home::Here, |namespaces| namespaces.home(number));
        let node = self.nodes.push_mut(Node::new(number, &self.program, self.root.path(), self.slots, home));
        node.open = self.open;
        node
    }

    /// Cuts these nodes off from all others, when the nodes were started apart.
    pub fn cut(&self, side: &[usize]) -> Result<(), ClusterError> {
        self.namespaces.as_ref().map_or(Ok(()), |namespaces| namespaces.cut(side))
    }

    /// Ends every cut.
    pub fn heal(&self) -> Result<(), ClusterError> {
        self.namespaces.as_ref().map_or(Ok(()), Namespaces::heal)
    }

    /// Where the nodes' directories are.
    pub(super) fn root(&self) -> &Path {
        self.root.path()
    }

    /// Keeps the nodes' directories and their output for inspection, and returns where they are.
    pub fn keep(&mut self) -> &Path {
        self.root.disable_cleanup(true);
        self.root.path()
    }

    /// All nodes, running or not.
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// A node, running or not.
    ///
    /// # Panics
    /// When there is none of this number.
    pub fn node(&self, number: usize) -> &Node {
        &self.nodes[number]
    }

    /// A node to start, stop or kill.
    ///
    /// # Panics
    /// When there is none of this number.
    pub fn node_mut(&mut self, number: usize) -> &mut Node {
        &mut self.nodes[number]
    }

    /// The nodes that run.
    pub fn running(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| node.is_running())
    }

    /// Waits until every running node sees exactly `count` alive members, itself included.
    pub fn wait_members(&mut self, count: usize, deadline: Duration) -> Result<(), ClusterError> {
        for number in 0..self.nodes.len() {
            let node = &mut self.nodes[number];
            if !node.is_running() {
                continue;
            }
            let what = format!("that node {number} sees {count} alive nodes");
            wait_until(&what, deadline, || {
                node.check_alive()?;
                let alive = node.members()?.iter().filter(|member| member.state == "alive").count();
                Ok((alive == count).then_some(()))
            })?;
        }
        Ok(())
    }

    /// The running nodes that execute a task now, without those that do not answer.
    pub fn executing(&self) -> Vec<usize> {
        let busy = |node: &&Node| node.status().is_ok_and(|status| status.slots_busy > 0);
        self.running().filter(busy).map(Node::number).collect()
    }

    /// How often any process of any node panicked.
    pub fn panics(&self) -> usize {
        self.nodes.iter().map(Node::panics).sum()
    }

    /// Fails when a node that should run has ended by itself.
    pub fn check_alive(&mut self) -> Result<(), ClusterError> {
        self.nodes.iter_mut().try_for_each(Node::check_alive)
    }
}
