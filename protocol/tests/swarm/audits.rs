//! Audits of a pipeline whose first command has also succeeded on the other side of a partition.

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use swarm_protocol::lattice::{
    AttemptId, FinishedTaskCounts, RecordedOutcomes, Span, TaskState, TerminalTaskState,
};
use swarm_protocol::{
    AttemptStatus, CapturedOutputContent, ConsumedResults, Epoch, Event, InputSource, InputSpec,
    JobId, JobSpec, JobState, Message, NativeCommandProgram, Outcome, ShardId, Table,
    TaskIndexRange, UpstreamOutputSelector,
};

use crate::environments::require_node;
use crate::harness::{TestCluster, finish_all, id, spec, status, submit_with};

/// Two commands, of which the second reads the standard output of the first.
fn pipeline() -> JobSpec {
    let mut spec = spec(0);
    let first = &mut spec.stages[0];
    first.program = NativeCommandProgram::new("hostname".parse().unwrap()).into();
    first.count = 1;
    let mut second = first.clone();
    second.name = "second".into();
    second.needs = vec![0];
    second.inputs = vec![InputSpec {
        path: "upstream".into(),
        source: InputSource::From {
            stage: 0,
            output: UpstreamOutputSelector::Stdout,
            name: None,
        },
        workdir: Default::default(),
    }];
    spec.stages.push(second);
    spec
}

fn printed(stdout: &str) -> Outcome {
    Outcome {
        stdout: CapturedOutputContent::Inline(stdout.into()),
        ..Outcome::without_output(AttemptStatus::Exited(0))
    }
}

/// A success that outranks whatever the cluster has recorded.
fn winning_success(stdout: &str) -> TaskState {
    let epoch = Epoch {
        counter: u64::MAX,
        tiebreaker: 0,
    };
    recorded(Outcome {
        attempt: Some(Reverse(AttemptId { epoch, lease: 1 })),
        ..printed(stdout)
    })
}

fn recorded(outcome: Outcome) -> TaskState {
    TaskState {
        terminal: Some(TerminalTaskState::Done(RecordedOutcomes::one(outcome, []))),
        ..TaskState::default()
    }
}

/// Runs the pipeline, whose first command prints `a` and whose second one reads `read`. Then tells
/// every node that the first has two outcomes, which no replica knows yet.
fn run_and_report_conflict(read: &str) -> (TestCluster, JobId) {
    let mut cluster = TestCluster::new(3);
    let job = submit_with(&mut cluster, 0, |spec| *spec = pipeline());
    finish_both(&mut cluster, &winning_success(read));
    assert_eq!(state(&mut cluster, job), JobState::Done);
    let counts = FinishedTaskCounts {
        done: 1,
        doubts: 2,
        ..FinishedTaskCounts::default()
    };
    let shards = vec![(0, 0, counts)];
    deliver_to_all(&mut cluster, &Message::Progress { job, shards });
    cluster.advance(Duration::from_secs(5));
    (cluster, job)
}

/// Finishes both commands with `a` as their output. The second one has read `upstream`.
fn finish_both(cluster: &mut TestCluster, upstream: &TaskState) {
    let upstream = (TaskIndexRange::from(0..1), upstream);
    let consumed = ConsumedResults::of(&pipeline(), 0, [upstream]);
    let is_second = Cell::new(false);
    finish_all(cluster, |_| Outcome {
        consumed: consumed.filter(|_| is_second.replace(true)).map(Box::new),
        ..printed("a")
    });
}

/// Switches a node off, and returns its disk.
fn switch_off(cluster: &mut TestCluster, number: u8) -> BTreeMap<(Table, Vec<u8>), Vec<u8>> {
    cluster.disconnect(number);
    cluster.cores.remove(&id(number)).unwrap().disk
}

fn deliver_to_all(cluster: &mut TestCluster, message: &Message) {
    for number in 0..3 {
        let (from, message) = (id((number + 1) % 3), message.clone());
        cluster.handle(id(number), Event::Received { from, message });
    }
}

fn state(cluster: &mut TestCluster, job: JobId) -> JobState {
    status(cluster, 0, job).unwrap().state()
}

#[test]
fn audit_waits_for_an_outcome_that_is_counted_before_it_arrives() {
    for (read, expected) in [("a", JobState::Failed), ("b", JobState::Done)] {
        let (mut cluster, job) = run_and_report_conflict(read);
        let merge = Message::Merge {
            shard: ShardId {
                job,
                stage: 0,
                number: 0,
            },
            segment: vec![Span {
                range: TaskIndexRange::from(0..1),
                state: winning_success("b"),
            }],
            receipt: None,
        };
        deliver_to_all(&mut cluster, &merge);
        cluster.advance(Duration::from_secs(5));
        assert_eq!(state(&mut cluster, job), expected, "after reading {read}");
    }
}

#[test]
fn verdict_from_the_other_side_of_a_partition_does_not_end_the_job() {
    let mut cluster = TestCluster::new(3);
    let job = submit_with(&mut cluster, 0, |spec| {
        let mut on_laptop = pipeline();
        require_node(&mut on_laptop, 0);
        *spec = pipeline();
        spec.stages[1].options.placement = on_laptop.stages[0].options.placement.clone();
    });
    cluster.advance(Duration::from_secs(3));

    // The laptop runs both commands alone.
    let disks = [1, 2].map(|number| (number, switch_off(&mut cluster, number)));
    cluster.advance(Duration::from_secs(180));
    finish_both(&mut cluster, &recorded(printed("a")));
    assert_eq!(state(&mut cluster, job), JobState::Done);
    let laptop = switch_off(&mut cluster, 0);

    // The majority can run only the first one.
    for (number, disk) in disks {
        cluster.add(number, disk);
    }
    cluster.advance(Duration::from_secs(60));
    finish_all(&mut cluster, |_| printed("b"));
    assert_eq!(status(&mut cluster, 1, job).unwrap().counts().done, 1);

    // The laptop responds to queries before the outcomes have been exchanged.
    cluster.drop_filter = |it| matches!(it, Message::Merge { .. } | Message::Progress { .. });
    cluster.add(0, laptop);
    let early = status(&mut cluster, 1, job).unwrap();
    assert_eq!((early.counts().done, early.state()), (2, JobState::Running));

    cluster.drop_filter = |_| false;
    cluster.advance(Duration::from_secs(60));
    for number in 0..3 {
        let state = status(&mut cluster, number, job).unwrap().state();
        assert_eq!(state, JobState::Failed, "on node {number}");
    }
}

#[test]
fn audit_ends_without_an_outcome_that_was_lost() {
    let (mut cluster, job) = run_and_report_conflict("a");
    assert_eq!(state(&mut cluster, job), JobState::Running);
    cluster.advance(Duration::from_secs(30));
    assert_eq!(state(&mut cluster, job), JobState::Done);
}
