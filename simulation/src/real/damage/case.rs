//! One corruption test case: corrupts a copy of a data directory and starts a real node on it.

use std::path::Path;
use std::time::Duration;
use std::{fmt, fs};

use fastrand::Rng;
use swarm_protocol::JobState;

use super::corrupt::{self, AppliedCorruption};
use super::fixture::JobFixture;
use super::snapshots::{DataDirectorySnapshot, StoreSnapshots, copy_dir};
use super::verify::{OutputComparisonResult, verify_outputs};
use crate::real::cluster::{LocalCluster, NodeProcess, TestClusterError, wait_until};

/// How many cases out of ten include a healthy peer with the same data.
const CASES_WITH_PEER_PER_TEN: u32 = 4;
/// How long a single node may take to finish a job of half a second of work. After that, the job is
/// assumed to have lost its inputs.
const SINGLE_NODE_DEADLINE: Duration = Duration::from_secs(20);
/// How long a node with a healthy peer may take to repair itself: a few rounds of anti-entropy and
/// blob fetching.
const REPAIR_DEADLINE: Duration = Duration::from_secs(90);
/// Log only warnings and errors, because the log is searched for reports of corruption.
const LOG_FILTER: &str = "warn,libp2p_kad=error";
/// The exit code of a node that refuses to start on corrupt data.
const CORRUPTION_EXIT_CODE: i32 = 11;

/// How a node behaved when started on a corrupt store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum StoreCorruptionTestOutcome {
    /// All data is correct, and the node logged no corruption.
    Clean,
    /// The node detected corruption, and all data is correct.
    Repaired,
    /// The node runs. Requests for lost data fail with an error, and all other data is correct.
    Degraded,
    /// The node refuses to start, with an error message, a hint and the correct exit code.
    Refused,
    /// Failure: the node runs but does not know an acknowledged job.
    LostJob,
    /// Failure: the node did not fully recover despite having a healthy peer.
    NotRepaired,
    /// Failure: the node exited without a clear error message.
    UnclearError,
    /// Failure: the node panicked.
    Panicked,
    /// Failure: the node served incorrect bytes.
    WrongBytes,
    /// Failure: the node did not start, respond or exit in time.
    Hung,
}

impl StoreCorruptionTestOutcome {
    pub(crate) const ALL: [Self; 10] = [
        Self::Clean,
        Self::Repaired,
        Self::Degraded,
        Self::Refused,
        Self::LostJob,
        Self::NotRepaired,
        Self::UnclearError,
        Self::Panicked,
        Self::WrongBytes,
        Self::Hung,
    ];

    /// Returns whether this outcome violates the guarantees for corrupt stores.
    pub(crate) const fn is_failure(self) -> bool {
        matches!(
            self,
            Self::LostJob
                | Self::NotRepaired
                | Self::UnclearError
                | Self::Panicked
                | Self::WrongBytes
                | Self::Hung
        )
    }
}

impl fmt::Display for StoreCorruptionTestOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Clean => "clean",
            Self::Repaired => "repaired",
            Self::Degraded => "degraded",
            Self::Refused => "refused",
            Self::LostJob => "LOST JOB",
            Self::NotRepaired => "NOT REPAIRED",
            Self::UnclearError => "UNCLEAR",
            Self::Panicked => "PANICKED",
            Self::WrongBytes => "WRONG BYTES",
            Self::Hung => "HUNG",
        })
    }
}

/// The parameters and outcome of one corruption test case.
#[derive(Debug)]
pub(crate) struct CorruptionCaseResult {
    pub(crate) case: u64,
    /// Whether the node had a healthy peer.
    pub(crate) has_peer: bool,
    /// Whether the store came from a graceful shutdown instead of a kill.
    pub(crate) stopped: bool,
    pub(crate) corruption: AppliedCorruption,
    pub(crate) outcome: StoreCorruptionTestOutcome,
    /// A human-readable explanation of the outcome.
    pub(crate) reason: String,
}

/// Runs one test case. All its parameters are derived from `seed` and `case`.
pub(crate) fn run_case(
    program: &Path,
    snapshots: &StoreSnapshots,
    seed: u64,
    case: u64,
    keep: bool,
) -> Result<CorruptionCaseResult, TestClusterError> {
    let mut rng = Rng::with_seed(seed ^ case.wrapping_mul(0x9E37_79B9_7F4A_7C15));
    let has_peer = rng.u32(..10) < CASES_WITH_PEER_PER_TEN;
    let snapshot = &if has_peer {
        &snapshots.pairs
    } else {
        &snapshots.single_node
    }[rng.usize(..2)];
    let mut cluster = LocalCluster::empty(program, 1)?.with_setup(snapshots.setup);
    // Concurrent cases reuse the same node keys, so a unique swarm name keeps them from finding
    // each other.
    let swarm = format!("damage-{}-{case}", std::process::id());
    for dir in &snapshot.dirs {
        let node = cluster.add();
        copy_dir(dir, &node.dir()).map_err(TestClusterError::io("copy", dir))?;
        node.set_env("SWARM_SWARM", &swarm);
        node.set_env("SWARM_LOG", LOG_FILTER);
    }
    let corrupt_dir = cluster.node(0).dir();
    let corruption = corrupt::corrupt_random_file(&corrupt_dir, &mut rng)
        .map_err(TestClusterError::io("damage", &corrupt_dir))?;
    for node in cluster.nodes() {
        let node_json = node.dir().join("node.json");
        fs::write(&node_json, format!(r#"{{"swarm":"{swarm}"}}"#))
            .map_err(TestClusterError::io("write", &node_json))?;
    }
    let (outcome, reason) = match start_and_check(&mut cluster, snapshot) {
        Ok(found) => found,
        Err(error) => classify_error(&mut cluster, error),
    };
    let (outcome, reason) = if cluster.panics() > 0 {
        (
            StoreCorruptionTestOutcome::Panicked,
            cluster.node(0).stderr_tail(),
        )
    } else {
        (outcome, reason)
    };
    if keep {
        stderr_line!("the stores are in {}", cluster.keep().display());
    }
    Ok(CorruptionCaseResult {
        case,
        has_peer,
        stopped: snapshot.stopped,
        corruption,
        outcome,
        reason,
    })
}

fn start_and_check(
    cluster: &mut LocalCluster,
    snapshot: &DataDirectorySnapshot,
) -> Result<(StoreCorruptionTestOutcome, String), TestClusterError> {
    if cluster.nodes().len() > 1 {
        cluster.node_mut(1).start()?;
        let address = cluster.node(1).address().to_owned();
        cluster.node_mut(0).set_bootstrap(vec![address]);
        // A node that lost its key has a new identity, which a closed swarm rejects until it is
        // invited.
        if !cluster.node(0).has_identity() {
            cluster.invite(1, 0)?;
        }
    }
    cluster.node_mut(0).start()?;
    let (outcome, reason) = match cluster.nodes().len() {
        1 => check_single_node(cluster.node(0), snapshot)?,
        _ => check_with_peer(cluster.node_mut(0), snapshot)?,
    };
    cluster.check_alive()?;
    let logged_corruption = cluster.node(0).stderr_tail().contains("corrupt");
    Ok(
        if outcome == StoreCorruptionTestOutcome::Clean && logged_corruption {
            (
                StoreCorruptionTestOutcome::Repaired,
                cluster.node(0).stderr_tail(),
            )
        } else {
            (outcome, reason)
        },
    )
}

/// Classifies an error that ended a test case.
fn classify_error(
    cluster: &mut LocalCluster,
    error: TestClusterError,
) -> (StoreCorruptionTestOutcome, String) {
    let error = match cluster.check_alive() {
        Err(ended) => ended,
        Ok(()) => error,
    };
    match error {
        TestClusterError::NodeExited {
            node: 0,
            code,
            stderr,
            ..
        } => match check_refusal(&stderr, code, &cluster.node(0).dir()) {
            None => (StoreCorruptionTestOutcome::Refused, stderr),
            Some(problem) => (
                StoreCorruptionTestOutcome::UnclearError,
                format!("{problem}: {stderr}"),
            ),
        },
        ended @ TestClusterError::NodeExited { .. } => {
            (StoreCorruptionTestOutcome::UnclearError, ended.to_string())
        }
        other => (StoreCorruptionTestOutcome::Hung, other.to_string()),
    }
}

/// Checks a node's refusal to start. Returns `None` if it used the right exit code and printed one
/// error that names the directory, followed by one hint.
fn check_refusal(stderr: &str, code: Option<i32>, dir: &Path) -> Option<&'static str> {
    let errors: Vec<_> = stderr
        .lines()
        .skip_while(|line| !line.starts_with("error: "))
        .collect();
    match errors[..] {
        _ if code != Some(CORRUPTION_EXIT_CODE) => Some("wrong exit code for a corrupt store"),
        [_, hint] if !hint.starts_with("hint: ") => Some("the error is not followed by a hint"),
        [error, _hint] if error.contains(&dir.display().to_string()) => None,
        [_, _] => Some("the error does not name the data directory"),
        _ => Some("expected exactly one error line and one hint line"),
    }
}

fn check_single_node(
    node: &NodeProcess,
    snapshot: &DataDirectorySnapshot,
) -> Result<(StoreCorruptionTestOutcome, String), TestClusterError> {
    let mut worst = (StoreCorruptionTestOutcome::Clean, String::new());
    for (id, fixture) in &snapshot.jobs {
        let found = check_job_on_single_node(node, id, fixture)?;
        if found.0 > worst.0 {
            worst = found;
        }
    }
    Ok(worst)
}

fn check_job_on_single_node(
    node: &NodeProcess,
    id: &str,
    fixture: &JobFixture,
) -> Result<(StoreCorruptionTestOutcome, String), TestClusterError> {
    let poll = || match node.show(id) {
        Ok(job) => Ok(job.is_finished().then_some(Some(job))),
        Err(TestClusterError::CommandFailed { code: Some(5), .. }) => Ok(Some(None)),
        Err(error) => Err(error),
    };
    let job = match wait_until(&format!("job {id} to finish"), SINGLE_NODE_DEADLINE, poll) {
        Ok(Some(job)) => job,
        Ok(None) => {
            return Ok((
                StoreCorruptionTestOutcome::LostJob,
                format!("job {id} is unknown to the node"),
            ));
        }
        // The job did not finish in time. If the node still responds, the cause is data that the
        // job lost to the corruption, not a hung node.
        Err(TestClusterError::Timeout { .. }) => {
            return node.status().map(|_| {
                (
                    StoreCorruptionTestOutcome::Degraded,
                    format!("job {id} cannot finish"),
                )
            });
        }
        Err(error) => return Err(error),
    };
    if job.state != JobState::Done {
        return Ok((
            StoreCorruptionTestOutcome::Degraded,
            format!("{id} is {:?}", job.state),
        ));
    }
    Ok(match verify_outputs(node, id, fixture)? {
        OutputComparisonResult::Correct => (StoreCorruptionTestOutcome::Clean, String::new()),
        OutputComparisonResult::Unavailable(reason) => {
            (StoreCorruptionTestOutcome::Degraded, reason)
        }
        OutputComparisonResult::Mismatch(reason) => {
            (StoreCorruptionTestOutcome::WrongBytes, reason)
        }
    })
}

fn check_with_peer(
    node: &mut NodeProcess,
    snapshot: &DataDirectorySnapshot,
) -> Result<(StoreCorruptionTestOutcome, String), TestClusterError> {
    for (id, fixture) in &snapshot.jobs {
        let result = wait_until(
            &format!("correct results of job {id}"),
            REPAIR_DEADLINE,
            || {
                node.check_alive()?;
                let job = node.show(id)?;
                if !job.is_finished() {
                    return Ok(None);
                }
                match verify_outputs(node, id, fixture)? {
                    OutputComparisonResult::Correct if job.state == JobState::Done => {
                        Ok(Some(None))
                    }
                    OutputComparisonResult::Mismatch(reason) => Ok(Some(Some(reason))),
                    OutputComparisonResult::Correct | OutputComparisonResult::Unavailable(_) => {
                        Ok(None)
                    }
                }
            },
        );
        match result {
            Ok(None) => {}
            Ok(Some(wrong)) => return Ok((StoreCorruptionTestOutcome::WrongBytes, wrong)),
            Err(timeout @ TestClusterError::Timeout { .. }) => {
                return Ok((StoreCorruptionTestOutcome::NotRepaired, timeout.to_string()));
            }
            Err(error) => return Err(error),
        }
    }
    Ok((StoreCorruptionTestOutcome::Clean, String::new()))
}
