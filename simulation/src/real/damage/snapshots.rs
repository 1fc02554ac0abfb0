//! Snapshots of real nodes' data directories, created once and copied for each corruption test
//! case.
//!
//! Each has finished and unfinished jobs, with and without blobs, in both SST files and the
//! write-ahead log. To get there, the nodes are killed and restarted between jobs, and finally
//! killed or stopped.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use tempfile::TempDir;

use super::fixture::{JobFixture, JobFixtureParams};
use crate::real::cluster::{DEADLINE, LocalCluster, TestClusterError, TestSwarmConfig, wait_until};

/// The name of the job that runs a native command, if the setup allows commands.
const COMMAND_JOB_NAME: &str = "more";
/// The jobs in each snapshot. The nodes are restarted after each of the first three finishes; the
/// last is left unfinished.
const SNAPSHOT_JOBS: [JobFixtureParams; 4] = [
    JobFixtureParams {
        name: "plain",
        tasks: 20,
        rounds: 1,
        marker: '\n',
        blobs: false,
    },
    JobFixtureParams {
        name: "files",
        tasks: 4,
        rounds: 1,
        marker: '\n',
        blobs: true,
    },
    JobFixtureParams {
        name: COMMAND_JOB_NAME,
        tasks: 4,
        rounds: 1,
        marker: ';',
        blobs: true,
    },
    JobFixtureParams {
        name: "unfinished",
        tasks: 40,
        rounds: 10_000_000,
        marker: '/',
        blobs: true,
    },
];
/// The jobs finish within seconds; the margin is for busy machines.
const JOB_DEADLINE: Duration = Duration::from_secs(120);

/// The data directories of one or two nodes that store the same jobs.
#[derive(Debug)]
pub(crate) struct DataDirectorySnapshot {
    /// One data directory per node.
    pub(crate) dirs: Vec<PathBuf>,
    /// The id of each job, and its expected results.
    pub(crate) jobs: Vec<(String, JobFixture)>,
    /// Whether the nodes were shut down gracefully instead of killed.
    pub(crate) stopped: bool,
}

/// All store snapshots, and the temporary directory that contains them.
#[derive(Debug)]
pub(crate) struct StoreSnapshots {
    pub(crate) single_node: [DataDirectorySnapshot; 2],
    pub(crate) pairs: [DataDirectorySnapshot; 2],
    pub(crate) setup: TestSwarmConfig,
    _root: TempDir,
}

impl StoreSnapshots {
    /// Runs real nodes to create the snapshots.
    pub(crate) fn create(program: &Path, setup: TestSwarmConfig) -> Result<Self, TestClusterError> {
        let root = TempDir::with_prefix("swarm-stores-")
            .map_err(TestClusterError::io("create", std::env::temp_dir()))?;
        let make = |name: &str, nodes, stopped| {
            DataDirectorySnapshot::create(program, setup, &root.path().join(name), nodes, stopped)
        };
        let single_node = [
            make("alone-killed", 1, false)?,
            make("alone-stopped", 1, true)?,
        ];
        let pairs = [
            make("pair-killed", 2, false)?,
            make("pair-stopped", 2, true)?,
        ];
        Ok(Self {
            single_node,
            pairs,
            setup,
            _root: root,
        })
    }
}

impl DataDirectorySnapshot {
    fn create(
        program: &Path,
        setup: TestSwarmConfig,
        dir: &Path,
        nodes: usize,
        stopped: bool,
    ) -> Result<Self, TestClusterError> {
        let mut cluster = LocalCluster::empty(program, 1)?.with_setup(setup);
        cluster.add_and_start(nodes)?;
        cluster.check_sandbox(setup)?;
        cluster.wait_members(nodes, DEADLINE)?;
        let mut jobs = Vec::new();
        for (number, params) in (0..).zip(SNAPSHOT_JOBS) {
            let write = if setup.has_commands() && params.name == COMMAND_JOB_NAME {
                JobFixture::write_command
            } else {
                JobFixture::write
            };
            let fixture = write(dir, params, number).map_err(TestClusterError::io("write", dir))?;
            let id = cluster.node(0).submit(&fixture.job_file())?;
            jobs.push((id.clone(), fixture));
            if params.name == "unfinished" {
                break;
            }
            wait_finished(&cluster, &id)?;
            for number in 0..nodes {
                cluster.node_mut(number).kill();
                cluster.node_mut(number).start()?;
            }
            cluster.wait_members(nodes, DEADLINE)?;
        }
        for number in 0..nodes {
            let node = cluster.node_mut(number);
            if stopped { node.stop()? } else { node.kill() }
        }
        let copy = |number| {
            let from = cluster.node(number).dir();
            let to = dir.join(number.to_string());
            copy_dir(&from, &to)
                .map_err(TestClusterError::io("copy", &from))
                .map(|()| to)
        };
        let dirs = (0..nodes).map(copy).collect::<Result<_, _>>()?;
        Ok(Self {
            dirs,
            jobs,
            stopped,
        })
    }
}

fn wait_finished(cluster: &LocalCluster, job: &str) -> Result<(), TestClusterError> {
    cluster.nodes().iter().try_for_each(|node| {
        let poll = || Ok(node.show(job)?.is_finished().then_some(()));
        wait_until(&format!("job {job} to finish"), JOB_DEADLINE, poll)
    })
}

/// Copies a directory recursively, skipping sockets.
pub(crate) fn copy_dir(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let kind = entry.file_type()?;
        let target = to.join(entry.file_name());
        if kind.is_dir() {
            copy_dir(&entry.path(), &target)?;
        } else if kind.is_file() {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}
