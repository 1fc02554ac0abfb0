//! Audits of a pipeline whose first command has also succeeded on the other side of a partition.

use std::cell::Cell;
use std::cmp::Reverse;
use std::time::Duration;

use swarm_protocol::lattice::{
    AttemptId, FinishedTaskCounts, RecordedOutcomes, Span, TaskState, TerminalTaskState,
};
use swarm_protocol::{
    AttemptStatus, CapturedOutputContent, ConsumedResults, Epoch, Event, InputSource, InputSpec,
    JobId, JobSpec, JobState, Message, NativeCommandProgram, Outcome, ShardId, TaskIndexRange,
    UpstreamOutputSelector,
};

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
    let outcome = Outcome {
        attempt: Some(Reverse(AttemptId { epoch, lease: 1 })),
        ..printed(stdout)
    };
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
    let upstream = (TaskIndexRange::from(0..1), &winning_success(read));
    let consumed = ConsumedResults::of(&pipeline(), 0, [upstream]);
    let is_second = Cell::new(false);
    finish_all(&mut cluster, |_| Outcome {
        consumed: consumed.filter(|_| is_second.replace(true)).map(Box::new),
        ..printed("a")
    });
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
fn audit_ends_without_an_outcome_that_was_lost() {
    let (mut cluster, job) = run_and_report_conflict("a");
    assert_eq!(state(&mut cluster, job), JobState::Running);
    cluster.advance(Duration::from_secs(30));
    assert_eq!(state(&mut cluster, job), JobState::Done);
}
