//! A node that runs a task temporarily loses connectivity. Its attempt continues, unless the task
//! has finished or another attempt is further along.

use std::time::Duration;

use swarm_protocol::lattice::TerminalTaskState;
use swarm_protocol::{
    AttemptStatus, AttributePredicate, CapturedOutputContent, Event, FULL_MESH_PEERS_MAX, JobId,
    JobSpec, JobState, Message, NativeCommandProgram, NodeAttribute, NodeId, Outcome,
    PlacementConstraint, ShardId,
};

use crate::harness::{TestCluster, id, results, status, submit_with};

const SECOND: Duration = Duration::from_secs(1);
/// The node that temporarily loses connectivity.
const LAPTOP: u8 = 2;
const OTHERS: [u8; 2] = [0, 1];
/// How long the network layer waits before it closes the connection to an unresponsive peer.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(6);

type JobSpecModifier = fn(&mut JobSpec);

const COMMAND: JobSpecModifier = |spec| spec.stages[0].program = shell().into();
const NETWORK: JobSpecModifier = |spec| {
    spec.stages[0].program = NativeCommandProgram {
        network: true,
        ..shell()
    }
    .into()
};
const SHARED_DIRECTORY: JobSpecModifier = |spec| {
    spec.stages[0].program = NativeCommandProgram {
        shared_directories: vec!["/mnt/nas".into()],
        ..shell()
    }
    .into();
};
const PARALLEL_LIMIT: JobSpecModifier = |spec| spec.options.parallel_max = Some(1);
const NO_SPECULATION: JobSpecModifier = |spec| spec.stages[0].options.no_speculation = true;

#[test]
fn resumed_attempt_runs_alongside_replacement_and_can_win() {
    for gap in [5, 25, 150] {
        for (mut cluster, job) in running_on_laptop(COMMAND) {
            simulate_outage(&mut cluster, gap * SECOND);
            assert_eq!(running_nodes(&cluster).len(), 2, "after {gap} s");
            finish_attempt(&mut cluster, LAPTOP, success_with_stdout("laptop"));
            assert_eq!(
                recorded_stdout(&mut cluster, 0, job),
                success_with_stdout("laptop").stdout,
                "after {gap} s"
            );
            assert_eq!(running_nodes(&cluster), []);
        }
    }
}

#[test]
fn a_task_that_finished_elsewhere_keeps_that_result() {
    for gap in [5, 25, 150] {
        for (mut cluster, job) in running_on_laptop(COMMAND) {
            isolate_laptop(&mut cluster, gap * SECOND);
            let replacement = running_nodes(&cluster)[0];
            finish_attempt(&mut cluster, replacement, success_with_stdout("desk"));
            reconnect_laptop(&mut cluster);
            assert_eq!(running_nodes(&cluster), [], "after {gap} s");
            assert_eq!(
                recorded_stdout(&mut cluster, LAPTOP, job),
                success_with_stdout("desk").stdout,
                "after {gap} s"
            );
        }
    }
}

#[test]
fn resume_is_retried_until_an_arbiter_responds() {
    for ends_meanwhile in [false, true] {
        let (mut cluster, job) = start_on_laptop(COMMAND, false);
        cluster.drop_filter = |message| matches!(message, Message::Resume { .. });
        simulate_outage(&mut cluster, 5 * SECOND);
        cluster.advance(100 * SECOND);
        if ends_meanwhile {
            finish_attempt(&mut cluster, LAPTOP, success_with_stdout("laptop"));
            cluster.advance(100 * SECOND);
        }
        cluster.drop_filter = |_| false;
        cluster.advance(SECOND);
        if !ends_meanwhile {
            finish_attempt(&mut cluster, LAPTOP, success_with_stdout("laptop"));
        }
        assert_eq!(
            recorded_stdout(&mut cluster, 0, job),
            success_with_stdout("laptop").stdout
        );
    }
}

/// Regression test: in a sparse swarm, `Resume` messages were queued while their receiver was
/// dialled. The oldest arrived first, and understated the attempt's run time.
#[test]
fn resume_reports_current_run_time_after_a_slow_dial() {
    let node_count = u8::try_from(FULL_MESH_PEERS_MAX + 2).unwrap();
    let mut cluster = TestCluster::new(node_count);
    let mut checked_leases = 0;
    for nonce in 0..4 {
        let job = submit_with(&mut cluster, 0, |spec| {
            (spec.nonce, spec.stages[0].count) = (nonce, 1);
            spec.stages[0].run_ms_max = 600_000;
            spec.stages[0].options.placement.require = vec![is_laptop()];
        });
        cluster.advance(2 * SECOND);
        assert_eq!(running_nodes(&cluster), [LAPTOP]);
        let running_since = cluster.now;
        let arbiter = arbiter_of(&cluster, job);
        if let Some(arbiter) = (0..node_count).find(|it| *it != LAPTOP && id(*it) == arbiter) {
            cluster.unlink(LAPTOP, arbiter);
            cluster.advance(2 * SECOND);
            let run_time_min = cluster.now.since(running_since);
            cluster.delivered = Some(Vec::new());
            cluster.link(LAPTOP, arbiter);
            cluster.advance(SECOND);
            for message in cluster.delivered.take().unwrap() {
                if let Message::Resume { progress, .. } = message {
                    let reported = Duration::from_millis(progress.run_ms);
                    assert!(reported >= run_time_min, "reported {reported:?}");
                    checked_leases += 1;
                }
            }
        }
        finish_attempt(&mut cluster, LAPTOP, success_with_stdout(""));
    }
    assert!(checked_leases > 0);
}

#[test]
fn attempt_continues_if_response_to_resume_is_lost() {
    let (mut cluster, job) = start_on_laptop(COMMAND, false);
    cluster.drop_filter =
        |message| matches!(message, Message::Grant(grant) if grant.continues.is_some());
    simulate_outage(&mut cluster, 5 * SECOND);
    cluster.drop_filter = |_| false;
    cluster.advance(SECOND);
    finish_attempt(&mut cluster, LAPTOP, success_with_stdout("laptop"));
    assert_eq!(
        recorded_stdout(&mut cluster, 0, job),
        success_with_stdout("laptop").stdout
    );
}

#[test]
fn a_returning_node_does_not_start_its_own_task_again() {
    let only_laptop: JobSpecModifier =
        |spec| spec.stages[0].options.placement.require = vec![is_laptop()];
    let (mut cluster, _) = start_on_laptop(only_laptop, false);
    // Drop the `Resume` messages with which the reconnected laptop reports its running attempt, so
    // that the arbiter sees its request for new work first.
    cluster.drop_filter = |message| matches!(message, Message::Resume { .. });
    simulate_outage(&mut cluster, 5 * SECOND);
    cluster.drop_filter = |_| false;
    cluster.advance(5 * SECOND);
    assert_eq!(running_nodes(&cluster), [LAPTOP]);
    assert_eq!(cluster.cores[&id(LAPTOP)].batches.len(), 1);
}

/// Regression test: a node that became the arbiter of a task it was already running granted the
/// task to itself and released it again, in an infinite loop.
#[test]
fn new_arbiter_continues_its_own_running_attempt() {
    let (mut cluster, _) = start_on_laptop(COMMAND, false);
    // Drop all traffic without closing the connections, so that the laptop sees no disconnect and
    // does not offer its lease to a new arbiter with `Resume`.
    cluster.links.clear();
    cluster.advance(5 * SECOND);
    let laptop = &cluster.cores[&id(LAPTOP)];
    assert!(running_nodes(&cluster).contains(&LAPTOP) && laptop.batches.len() == 1);
    let (_, leases) = laptop
        .node
        .sizes()
        .into_iter()
        .find(|(what, _)| *what == "leases")
        .unwrap();
    assert!(leases < 10, "the node tracks {leases} leases");
}

#[test]
fn attempt_with_less_run_time_is_stopped_if_duplicates_are_forbidden() {
    for change in [NETWORK, PARALLEL_LIMIT, NO_SPECULATION] {
        for (mut cluster, _) in running_on_laptop(change) {
            isolate_laptop(&mut cluster, 70 * SECOND);
            assert_eq!(running_nodes(&cluster).len(), 2);
            reconnect_laptop(&mut cluster);
            assert_eq!(running_nodes(&cluster), [LAPTOP]);
        }
    }
}

#[test]
fn time_in_suspension_is_not_run_time() {
    for (suspended, laptop_continues) in [(10, true), (60, false)] {
        let (mut cluster, _) = start_on_laptop(NO_SPECULATION, false);
        cluster.suspend(LAPTOP, suspended * SECOND);
        reconnect_laptop(&mut cluster);
        let running = running_nodes(&cluster);
        assert_eq!(
            (running.len(), running[0] == LAPTOP),
            (1, laptop_continues),
            "after {suspended} s"
        );
    }
}

#[test]
fn a_task_with_side_effects_waits_a_minute_for_a_silent_node() {
    for change in [NETWORK, SHARED_DIRECTORY] {
        for (mut cluster, _) in running_on_laptop(change) {
            simulate_outage(&mut cluster, 55 * SECOND);
            cluster.advance(70 * SECOND);
            assert_eq!(batches_started(&cluster), 1);
            isolate_laptop(&mut cluster, 70 * SECOND);
            assert_eq!(batches_started(&cluster), 2);
        }
    }
}

#[test]
fn isolated_node_does_not_duplicate_task_with_side_effects() {
    for nonce in 0..6 {
        let mut cluster = TestCluster::new(5);
        submit_with(&mut cluster, LAPTOP, |spec| {
            NETWORK(spec);
            (spec.nonce, spec.stages[0].count) = (nonce, 1);
            spec.stages[0].options.placement.avoid = vec![is_laptop()];
        });
        cluster.advance(5 * SECOND);
        cluster
            .links
            .retain(|(from, to)| ![*from, *to].contains(&id(LAPTOP)));
        cluster.advance(55 * SECOND);
        assert_eq!(batches_started(&cluster), 1, "job {nonce}");
    }
}

#[test]
fn a_task_with_side_effects_is_granted_again_at_once_when_its_node_dies() {
    for (mut cluster, _) in running_on_laptop(NETWORK) {
        cluster.disconnect(LAPTOP);
        cluster.cores.remove(&id(LAPTOP));
        cluster.advance(4 * SECOND);
        assert_eq!(running_nodes(&cluster).len(), 1);
    }
}

#[test]
fn only_tasks_that_allow_it_get_a_speculative_attempt() {
    for (case, (change, attempts)) in [
        (COMMAND, 2),
        (NETWORK, 1),
        (SHARED_DIRECTORY, 1),
        (NO_SPECULATION, 1),
    ]
    .into_iter()
    .enumerate()
    {
        let (cluster, ..) = with_straggler(change);
        assert_eq!(running_nodes(&cluster).len(), attempts, "case {case}");
    }
}

#[test]
fn failed_attempt_does_not_fail_task_with_another_live_attempt() {
    for attempt_status in [
        AttemptStatus::Exited(1),
        AttemptStatus::OutOfMemory,
        AttemptStatus::TimedOut,
    ] {
        let (mut cluster, job, first) = with_straggler(COMMAND);
        let speculative = running_nodes(&cluster)
            .into_iter()
            .find(|node| *node != first)
            .unwrap();
        finish_attempt(
            &mut cluster,
            speculative,
            Outcome::without_output(attempt_status.clone()),
        );
        cluster.advance(10 * SECOND);
        assert_eq!(running_nodes(&cluster), [first], "{attempt_status}");
        finish_attempt(&mut cluster, first, success_with_stdout(""));
        assert_eq!(
            status(&mut cluster, 0, job).unwrap().state(),
            JobState::Done,
            "{attempt_status}"
        );
    }
}

#[test]
fn a_task_fails_when_its_last_attempt_does() {
    for (mut cluster, job) in running_on_laptop(COMMAND) {
        simulate_outage(&mut cluster, 5 * SECOND);
        let replacement = running_nodes(&cluster)[0];
        finish_attempt(
            &mut cluster,
            replacement,
            Outcome::without_output(AttemptStatus::Exited(1)),
        );
        assert_eq!(
            status(&mut cluster, 0, job).unwrap().state(),
            JobState::Running
        );
        finish_attempt(
            &mut cluster,
            LAPTOP,
            Outcome::without_output(AttemptStatus::Exited(1)),
        );
        assert_eq!(
            status(&mut cluster, 0, job).unwrap().state(),
            JobState::Failed
        );
        assert_eq!(batches_started(&cluster), 2);
    }
}

/// Returns two clusters in which the laptop has run a task for 15 s: one where another node is the
/// task's arbiter, and one where the laptop is.
fn running_on_laptop(change: JobSpecModifier) -> [(TestCluster, JobId); 2] {
    [false, true].map(|is_arbiter| start_on_laptop(change, is_arbiter))
}

fn start_on_laptop(change: JobSpecModifier, is_arbiter: bool) -> (TestCluster, JobId) {
    for nonce in 0..100 {
        let mut cluster = TestCluster::with_slots(3, 2);
        // Fill the other nodes' slots first, so that the task runs on the laptop.
        submit_with(&mut cluster, 0, |spec| {
            (spec.stages[0].count, spec.stages[0].resources.slots) = (2, 2);
            let predicate = AttributePredicate::In(OTHERS.map(|other| id(other).to_hex()).into());
            spec.stages[0].options.placement.require = vec![PlacementConstraint {
                attribute: NodeAttribute::Node,
                predicate,
            }];
        });
        cluster.advance(SECOND);
        let job = submit_with(&mut cluster, 0, |spec| {
            (spec.nonce, spec.stages[0].count) = (nonce, 1);
            change(spec);
        });
        if (arbiter_of(&cluster, job) == id(LAPTOP)) != is_arbiter {
            continue;
        }
        cluster.advance(10 * SECOND);
        for other in OTHERS {
            finish_attempt(&mut cluster, other, success_with_stdout(""));
            cluster.cores.get_mut(&id(other)).unwrap().batches.clear();
        }
        cluster.advance(5 * SECOND);
        assert_eq!(running_nodes(&cluster), [LAPTOP]);
        return (cluster, job);
    }
    panic!("no nonce gives the job the requested arbiter");
}

/// Creates a cluster in which all tasks of a job finished quickly except one, which has run for 20
/// s. Also returns the number of the node that runs it.
fn with_straggler(change: JobSpecModifier) -> (TestCluster, JobId, u8) {
    let mut cluster = TestCluster::new(3);
    let job = submit_with(&mut cluster, 0, |spec| {
        spec.stages[0].count = 20;
        change(spec);
    });
    cluster.advance(Duration::from_millis(100));
    let slow_node = running_nodes(&cluster)[0];
    let slow_tasks = cluster.cores[&id(slow_node)].batches[0].tasks.clone();
    for _ in 0..400 {
        cluster.advance(Duration::from_millis(50));
        for node in running_nodes(&cluster) {
            if cluster.cores[&id(node)]
                .batches
                .last()
                .is_some_and(|batch| batch.tasks != slow_tasks)
            {
                finish_attempt(&mut cluster, node, success_with_stdout(""));
            }
        }
    }
    (cluster, job, slow_node)
}

fn is_laptop() -> PlacementConstraint {
    PlacementConstraint {
        attribute: NodeAttribute::Node,
        predicate: AttributePredicate::In(vec![id(LAPTOP).to_hex()]),
    }
}

fn arbiter_of(cluster: &TestCluster, job: JobId) -> NodeId {
    cluster.cores[&id(0)].node.shard_replicas(ShardId {
        job,
        stage: 0,
        number: 0,
    })[0]
}

/// Drops all packets between the laptop and the other nodes for the duration of `gap`.
fn isolate_laptop(cluster: &mut TestCluster, gap: Duration) {
    cluster
        .links
        .retain(|(from, to)| ![*from, *to].contains(&id(LAPTOP)));
    cluster.advance(gap.min(CONNECTION_TIMEOUT));
    if gap > CONNECTION_TIMEOUT {
        close_connections(cluster);
        cluster.advance(gap - CONNECTION_TIMEOUT);
    }
}

fn close_connections(cluster: &mut TestCluster) {
    for other in OTHERS {
        cluster.handle(id(other), Event::LinkDown(id(LAPTOP)));
        cluster.handle(id(LAPTOP), Event::LinkDown(id(other)));
    }
}

/// Reconnects the laptop and waits for the swarm to converge.
fn reconnect_laptop(cluster: &mut TestCluster) {
    close_connections(cluster);
    OTHERS
        .into_iter()
        .for_each(|other| cluster.link(LAPTOP, other));
    cluster.advance(10 * SECOND);
}

fn simulate_outage(cluster: &mut TestCluster, gap: Duration) {
    isolate_laptop(cluster, gap);
    reconnect_laptop(cluster);
}

/// Returns the nodes that are still running the tasks most recently granted to them.
fn running_nodes(cluster: &TestCluster) -> Vec<u8> {
    let is_running = |number: &u8| {
        let Some(core) = cluster.cores.get(&id(*number)) else {
            return false;
        };
        core.batches
            .last()
            .is_some_and(|batch| !core.finished.contains(&batch.lease))
    };
    (0..3).filter(is_running).collect()
}

/// Returns the number of batches started across all nodes.
fn batches_started(cluster: &TestCluster) -> usize {
    cluster.cores.values().map(|core| core.batches.len()).sum()
}

fn finish_attempt(cluster: &mut TestCluster, number: u8, outcome: Outcome) {
    let core = cluster.cores.get_mut(&id(number)).unwrap();
    let batch = core.batches.last().unwrap().clone();
    assert!(
        core.finished.insert(batch.lease),
        "the attempt of node {number} was stopped"
    );
    let outcomes = batch
        .tasks
        .iter()
        .map(|(range, _)| (*range, outcome.clone()))
        .collect();
    cluster.handle(
        id(number),
        Event::TasksFinished {
            lease: batch.lease,
            outcomes,
            busy: SECOND,
        },
    );
}

fn success_with_stdout(text: &str) -> Outcome {
    Outcome {
        stdout: CapturedOutputContent::Inline(text.into()),
        ..Outcome::without_output(AttemptStatus::Exited(0))
    }
}

/// Waits for the nodes to converge, and returns the stdout of a job's only task as seen by one
/// node.
fn recorded_stdout(cluster: &mut TestCluster, number: u8, job: JobId) -> CapturedOutputContent {
    cluster.advance(10 * SECOND);
    match results(cluster, number, job)
        .pop()
        .and_then(|span| span.state.terminal)
    {
        Some(TerminalTaskState::Done(results)) => results.outcome().stdout.clone(),
        end => panic!("the task has not succeeded: {end:?}"),
    }
}

fn shell() -> NativeCommandProgram {
    NativeCommandProgram::new("sh".parse().unwrap())
}
