//! Crash-point testing: crashes real nodes before and after every durable write, and checks that no
//! acknowledged job is lost.
//!
//! Each round starts one to three nodes and finishes a job. One node is then restarted with a
//! [`CrashPoint`] armed, and receives jobs until it crashes. After another restart, every
//! acknowledged job must be known to every node, finish, and have exactly the expected output.
//!
//! Invariant: a round fails if its crash point is not reached.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fmt, fs};

use clap::Args;
use fastrand::Rng;
use swarm_protocol::JobState;
use swarm_store::{CRASH_POINT_VARIABLE, CrashPoint};
use tempfile::TempDir;

use crate::real::cluster::{
    DEADLINE, LocalCluster, NodeProcess, TestClusterError, TestSwarmConfig, find_swarm, wait_until,
    watch_interrupts,
};
use crate::real::damage::parallel::run_in_parallel;
use crate::real::damage::{
    JobFixture, JobFixtureParams, OutputComparisonResult, list_files, verify_outputs,
};

/// The job that each round submits repeatedly. It is small, uses every kind of blob, and runs a
/// native command half of the time.
const JOB_PARAMS: JobFixtureParams = JobFixtureParams {
    name: "before",
    tasks: 4,
    rounds: 10_000,
    marker: '\n',
    blobs: true,
};
/// Upper bound on how many times a node reaches its armed crash point before it crashes there. High
/// enough that the crash can fall on each of a job's different writes.
const HITS_MAX: u64 = 12;
/// The maximum number of jobs submitted to a node with an armed crash point. Each job hits every
/// write-path crash point at least once.
const JOBS_MAX: usize = 40;
/// How long all nodes may take to serve every acknowledged job correctly: a few anti-entropy
/// rounds.
const RECOVERY_DEADLINE: Duration = Duration::from_secs(120);

/// Crash real nodes around every durable write, and check that no acknowledged job is lost.
#[derive(Clone, Debug, Args)]
pub struct CrashTestOptions {
    /// Rounds per crash point
    #[arg(long, value_name = "N", default_value_t = 5)]
    pub rounds: u64,
    /// Seed for cluster sizes and crash timing [default: random, and printed]
    #[arg(long, value_name = "X")]
    pub seed: Option<u64>,
    /// Number of rounds to run concurrently; rounds mostly wait
    #[arg(long, value_name = "T", default_value_t = 4)]
    pub threads: usize,
    /// Run only the round with this number, and keep its data directories
    #[arg(long, value_name = "NUMBER")]
    pub only: Option<u64>,
    /// Path to the `swarm` binary [default: next to this executable, or in PATH]
    #[arg(long, value_name = "PATH")]
    pub swarm_bin: Option<PathBuf>,
    /// The swarm's admission mode and task types.
    #[command(flatten)]
    pub setup: TestSwarmConfig,
}

/// The results of all crash-point rounds.
#[derive(Debug)]
pub struct CrashTestReport {
    seed: u64,
    setup: TestSwarmConfig,
    points: BTreeMap<CrashPoint, CrashPointTestTotals>,
    /// The error of each failed round, with a command that reproduces it.
    failures: Vec<String>,
}

#[derive(Debug, Default)]
struct CrashPointTestTotals {
    rounds: u64,
    jobs: u64,
}

/// The result of a successful round.
#[derive(Debug)]
struct CrashTestRoundResult {
    /// The number of acknowledged jobs, all of which were verified.
    jobs: u64,
}

/// Runs all rounds. Failed rounds appear in the report; an error means that the rounds could not be
/// run.
pub fn run(options: &CrashTestOptions) -> Result<CrashTestReport, TestClusterError> {
    watch_interrupts();
    let program = find_swarm(options.swarm_bin.as_deref())?;
    let seed = options.seed.unwrap_or_else(|| fastrand::u64(..));
    stderr_line!("seed {seed}");
    let all = 0..options.rounds * CrashPoint::ALL.len() as u64;
    let numbers = options.only.map_or(all, |only| only..only + 1);
    let mut report = CrashTestReport {
        seed,
        setup: options.setup,
        points: BTreeMap::new(),
        failures: Vec::new(),
    };
    let keep = options.only.is_some();
    let run_one = |number| match run_round(&program, options.setup, seed, number, keep) {
        Err(fatal @ (TestClusterError::Interrupted | TestClusterError::NoSandbox)) => Err(fatal),
        result => Ok((number, result)),
    };
    run_in_parallel(numbers, options.threads, run_one, |(number, result)| {
        report.add(number, result)
    })?;
    Ok(report)
}

fn crash_point_for_round(number: u64) -> CrashPoint {
    CrashPoint::ALL[(number % CrashPoint::ALL.len() as u64) as usize]
}

fn run_round(
    program: &Path,
    setup: TestSwarmConfig,
    seed: u64,
    number: u64,
    keep: bool,
) -> Result<CrashTestRoundResult, TestClusterError> {
    let mut round = CrashTestRound::new(program, setup, seed, number)?;
    let result = round.run();
    if keep {
        stderr_line!(
            "keeping the data directories in {}",
            round.cluster.keep().display()
        );
    }
    result
}

/// The nodes and jobs of one crash-point round.
struct CrashTestRound {
    cluster: LocalCluster,
    setup: TestSwarmConfig,
    files: TempDir,
    rng: Rng,
    point: CrashPoint,
    victim: usize,
    /// Every acknowledged job, and its expected results.
    acknowledged: Vec<(String, JobFixture)>,
    jobs_created: u64,
}

impl CrashTestRound {
    fn new(
        program: &Path,
        setup: TestSwarmConfig,
        seed: u64,
        number: u64,
    ) -> Result<Self, TestClusterError> {
        let mut rng = Rng::with_seed(seed ^ number.wrapping_mul(0x9E37_79B9_7F4A_7C15));
        let mut cluster = LocalCluster::empty(program, 1)?.with_setup(setup);
        let point = crash_point_for_round(number);
        // A corrupt blob can only be repaired if another node has a copy.
        let allows_single_node =
            !matches!(point, CrashPoint::DamagedFound | CrashPoint::DamagedAside);
        let nodes = rng.usize(if allows_single_node { 1 } else { 2 }..=3);
        for _ in 0..nodes {
            cluster.add();
        }
        let files =
            tempfile::tempdir().map_err(TestClusterError::io("create", std::env::temp_dir()))?;
        let victim = rng.usize(..nodes);
        Ok(Self {
            cluster,
            setup,
            files,
            rng,
            point,
            victim,
            acknowledged: Vec::new(),
            jobs_created: 0,
        })
    }

    fn run(&mut self) -> Result<CrashTestRoundResult, TestClusterError> {
        self.start_all()?;
        if self.needs_first_start() {
            self.wipe()?;
        } else {
            self.run_one_job()?;
            self.cluster.node_mut(self.victim).kill();
        }
        if matches!(
            self.point,
            CrashPoint::DamagedFound | CrashPoint::DamagedAside
        ) {
            self.corrupt_blobs()?;
        }
        self.run_until_crash()?;
        self.cluster.node_mut(self.victim).start()?;
        self.cluster
            .wait_members(self.cluster.nodes().len(), DEADLINE)?;
        self.run_one_job()?;
        self.verify_all()?;
        Ok(CrashTestRoundResult {
            jobs: self.acknowledged.len() as u64,
        })
    }

    fn start_all(&mut self) -> Result<(), TestClusterError> {
        let nodes = self.cluster.nodes().len();
        self.cluster.start_all()?;
        self.cluster.check_sandbox(self.setup)?;
        self.cluster.wait_members(nodes, DEADLINE)
    }

    /// Returns whether the crash point is only reached with an empty data directory.
    fn needs_first_start(&self) -> bool {
        use CrashPoint::{IdentityDurable, IdentityNamed, IdentityUnnamed, MarkNamed};
        [IdentityUnnamed, IdentityNamed, IdentityDurable, MarkNamed].contains(&self.point)
    }

    /// Wipes the victim's data directory. If there are other nodes, they retain its jobs and one of
    /// them invites it again.
    fn wipe(&mut self) -> Result<(), TestClusterError> {
        let nodes = self.cluster.nodes().len();
        if nodes > 1 {
            self.run_one_job()?;
            self.cluster
                .invite((self.victim + 1) % nodes, self.victim)?;
        }
        let node = self.cluster.node_mut(self.victim);
        node.kill();
        fs::remove_dir_all(node.dir()).map_err(TestClusterError::io("wipe", node.dir()))
    }

    /// Corrupts every blob file of the node that is to crash, so that the blob with the first
    /// task's output is certain to be among them.
    fn corrupt_blobs(&mut self) -> Result<(), TestClusterError> {
        let blobs = self.cluster.node(self.victim).dir().join("blobs");
        let files = list_files(&blobs).map_err(TestClusterError::io("list", &blobs))?;
        files.iter().try_for_each(|file| {
            fs::write(file, "damaged").map_err(TestClusterError::io("damage", file))
        })
    }

    /// Starts the victim with the crash point armed, and submits jobs until it crashes.
    fn run_until_crash(&mut self) -> Result<(), TestClusterError> {
        let hits = match self.point {
            _ if self.needs_first_start() => 1,
            CrashPoint::StoreUnopened | CrashPoint::StoreOpened | CrashPoint::FormatStored => 1,
            CrashPoint::DamagedFound | CrashPoint::DamagedAside => 1,
            _ => self.rng.u64(1..=HITS_MAX),
        };
        let armed = format!("{:?}:{hits}", self.point);
        let node = self.cluster.node_mut(self.victim);
        node.set_env(CRASH_POINT_VARIABLE, &armed);
        node.launch()?;
        let mut crashed = has_exited(node.wait_ready())?;
        for _ in 0..JOBS_MAX {
            if crashed {
                break;
            }
            self.exercise_victim()?;
            crashed = has_exited(self.cluster.node_mut(self.victim).check_alive())?;
        }
        let node = self.cluster.node_mut(self.victim);
        let condition = format!("node {} to crash at {armed}", node.number());
        crashed = crashed
            || has_exited(wait_until::<()>(&condition, DEADLINE, || {
                node.check_alive().map(|()| None)
            }))?;
        let stderr = node.stderr_tail();
        if !crashed || !stderr.contains(&format!("crash point {:?}", self.point)) {
            return Err(TestClusterError::Unexpected(format!(
                "node {} did not crash at {armed}; stderr: {stderr}",
                node.number()
            )));
        }
        node.kill();
        node.set_env(CRASH_POINT_VARIABLE, "");
        Ok(())
    }

    /// Submits a job to the victim and reads the logs of an earlier job. The victim may crash
    /// during either.
    fn exercise_victim(&mut self) -> Result<(), TestClusterError> {
        let fixture = self.create_job()?;
        let node = self.cluster.node(self.victim);
        match node.submit(&fixture.job_file()) {
            Ok(id) => self.acknowledged.push((id, fixture)),
            Err(interrupted @ TestClusterError::Interrupted) => return Err(interrupted),
            // The victim crashed before acknowledging the job.
            Err(_) => return Ok(()),
        }
        if let Some((id, _)) = self.acknowledged.first() {
            node.cli(&["logs", id])?;
        }
        Ok(())
    }

    fn run_one_job(&mut self) -> Result<(), TestClusterError> {
        let fixture = self.create_job()?;
        let node = self.cluster.node(self.victim);
        let id = wait_until("a job to be accepted", DEADLINE, || {
            node.submit(&fixture.job_file()).map(Some)
        })?;
        wait_for_correct_results(node, &id, &fixture)?;
        self.acknowledged.push((id, fixture));
        Ok(())
    }

    fn create_job(&mut self) -> Result<JobFixture, TestClusterError> {
        self.jobs_created += 1;
        let dir = self.files.path().join(self.jobs_created.to_string());
        let write = if self.setup.has_commands() && self.rng.bool() {
            JobFixture::write_command
        } else {
            JobFixture::write
        };
        write(&dir, JOB_PARAMS, self.rng.u64(..)).map_err(TestClusterError::io("write", dir))
    }

    /// Checks that every node serves the correct results for every acknowledged job.
    fn verify_all(&mut self) -> Result<(), TestClusterError> {
        for node in self.cluster.nodes() {
            self.acknowledged
                .iter()
                .try_for_each(|(id, fixture)| wait_for_correct_results(node, id, fixture))?;
        }
        self.cluster.check_alive()?;
        match self.cluster.panics() {
            0 => Ok(()),
            panics => Err(TestClusterError::Unexpected(format!("{panics} panics"))),
        }
    }
}

/// Waits until a node serves the correct results for a job.
fn wait_for_correct_results(
    node: &NodeProcess,
    id: &str,
    fixture: &JobFixture,
) -> Result<(), TestClusterError> {
    let mismatch = wait_until(
        &format!("correct results of job {id} on node {}", node.number()),
        RECOVERY_DEADLINE,
        || {
            let job = node.show(id)?;
            if !job.is_finished() {
                return Ok(None);
            }
            match verify_outputs(node, id, fixture)? {
                OutputComparisonResult::Correct if job.state == JobState::Done => Ok(Some(None)),
                OutputComparisonResult::Correct => {
                    Ok(Some(Some(format!("{id} is {:?}", job.state))))
                }
                OutputComparisonResult::Mismatch(reason) => Ok(Some(Some(reason))),
                OutputComparisonResult::Unavailable(_) => Ok(None),
            }
        },
    )?;
    mismatch.map_or(Ok(()), |reason| Err(TestClusterError::Unexpected(reason)))
}

/// Returns whether `result` reports that a node exited. Other errors are propagated.
fn has_exited<T>(result: Result<T, TestClusterError>) -> Result<bool, TestClusterError> {
    match result {
        Ok(_) => Ok(false),
        Err(TestClusterError::NodeExited { .. }) => Ok(true),
        Err(error) => Err(error),
    }
}

impl CrashTestReport {
    fn add(&mut self, number: u64, result: Result<CrashTestRoundResult, TestClusterError>) {
        let point = crash_point_for_round(number);
        let totals = self.points.entry(point).or_default();
        totals.rounds += 1;
        match result {
            Ok(round) => {
                totals.jobs += round.jobs;
                stderr_line!("{number:>5} {point:?}: {} jobs verified", round.jobs);
            }
            Err(error) => {
                let repeat = format!(
                    "swarm-sim crash-points --seed {} --only {number}{}",
                    self.seed, self.setup
                );
                let text = format!("{point:?}: {error}\n    reproduce with: {repeat}");
                stderr_line!("{number:>5} {text}");
                self.failures.push(text);
            }
        }
    }

    /// Returns whether every crash point was reached and no job was lost.
    pub fn passed(&self) -> bool {
        self.failures.is_empty()
    }
}

impl fmt::Display for CrashTestReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{:<20} {:>8} {:>20}",
            "crash point", "rounds", "acknowledged jobs"
        )?;
        for (point, CrashPointTestTotals { rounds, jobs }) in &self.points {
            writeln!(f, "{:<20} {rounds:>8} {jobs:>20}", format!("{point:?}"))?;
        }
        let rounds: u64 = self.points.values().map(|totals| totals.rounds).sum();
        write!(
            f,
            "{rounds} rounds, {} failed, seed {}",
            self.failures.len(),
            self.seed
        )?;
        self.failures
            .iter()
            .try_for_each(|failures| write!(f, "\n{failures}"))
    }
}
