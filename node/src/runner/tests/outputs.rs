//! What becomes of output that exceeds a limit, or that cannot be kept.

use std::sync::Arc;

use swarm_protocol::lattice::{RecordedOutcomes, Span, TaskState, TerminalTaskState};
use swarm_protocol::limits::{OUTPUTS_BYTES_MAX, STDOUT_BYTES_MAX};
use swarm_protocol::{
    AttemptStatus, InputSource, InputSpec, InputStagingMode, Outcome, OutputFileSpec, StageSpec,
    UpstreamOutputSelector,
};

use super::commands::{node, run, shell, text};
use super::{HOLDER, TestNode, tasks};

#[tokio::test]
async fn next_stage_gets_the_packed_files_that_it_selects() {
    let Some(mut node) = node() else { return };
    let mut producer = writing(1200);
    producer.args[1] += "; seq 50000 > f/large; : > f/empty; echo other > g";
    producer.outputs.push(OutputFileSpec::required("g"));
    let outcome = run(&mut node, producer.clone()).await;
    assert!(outcome.pack_list().is_some(), "{outcome:?}");
    assert_eq!((outcome.outputs.len(), outcome.outputs_omitted), (2, 0));

    record(&node, outcome);
    let script = "cd /in; ls; ls f | wc -l; cat f/1 f/1200 f/empty; seq 50000 | cmp - f/large";
    let batch = node.batch(vec![producer, reading("f", script)]);
    let outcome = node.run_batch(batch).await.remove(0).1;
    assert_eq!(outcome.status, AttemptStatus::Exited(0), "{outcome:?}");
    assert_eq!(text(&outcome.stdout), "f\n1202\n1\n1200\n");
}

#[tokio::test]
async fn files_are_not_packed_for_volunteers_or_outdated_nodes() {
    let Some(mut node) = node() else { return };
    let mut batch = node.batch(vec![writing(1001)]);
    Arc::make_mut(&mut batch.spec).options.volunteers = true;
    assert_eq!(
        node.run_batch(batch).await.remove(0).1.status.to_string(),
        "output too large: the task wrote 1001 files, but the limit is 1000 in a job that allows \
         volunteers"
    );

    node.outdated_node.set("laptop".into()).unwrap();
    assert_eq!(run(&mut node, writing(1000)).await.outputs.len(), 1000);
    assert_eq!(
        run(&mut node, writing(1001)).await.status.to_string(),
        "output too large: the task wrote 1001 files, but the limit is 1000 until the node \
         `laptop` is upgraded or removed"
    );
}

#[tokio::test]
async fn next_stage_refuses_a_result_that_an_outdated_node_has_cut() {
    let Some(mut node) = node() else { return };
    let mut outcome = run(&mut node, writing(1000)).await;
    outcome.outputs_omitted = 200;
    assert!(!outcome.is_uncut());

    record(&node, outcome);
    let batch = node.batch(vec![writing(1200), reading("f", "true")]);
    let status = node.run_batch(batch).await.remove(0).1.status;
    assert!(
        status.to_string().contains("dropped some of its files"),
        "{status}"
    );
}

#[tokio::test]
async fn skipped_file_fails_its_task_only_if_another_would_miss_it() {
    let Some(mut node) = node() else { return };
    let mut producer = shell("mkdir -p f/empty g; touch f/a g/a; ln -s a g/link");
    producer.outputs = ["f", "g"].map(OutputFileSpec::required).into();
    for (selector, expected) in [("f", "exited 0"), ("g", "another task would miss `g/link`")] {
        let mut batch = node.batch(vec![producer.clone(), reading(selector, "true")]);
        batch.lease.shard.stage = 0;
        let status = node.run_batch(batch).await.remove(0).1.status;
        assert!(status.to_string().starts_with(expected), "{status}");
    }
}

#[tokio::test]
async fn stdout_beyond_the_default_limit_fails_a_command() {
    let Some(mut node) = node() else { return };
    let printing = |len: u64| StageSpec {
        limits: StageSpec::new("", shell("").program).limits,
        ..shell(&format!("head -c {len} /dev/zero"))
    };
    let outcome = run(&mut node, printing(STDOUT_BYTES_MAX)).await;
    assert_eq!(
        (outcome.status, outcome.stdout.len()),
        (AttemptStatus::Exited(0), STDOUT_BYTES_MAX)
    );
    let status = run(&mut node, printing(STDOUT_BYTES_MAX + 1)).await.status;
    assert!(
        status
            .to_string()
            .contains("stdout exceeded the limit of 64MiB"),
        "{status}"
    );
}

#[tokio::test]
async fn only_the_disk_limits_the_files_of_a_command_by_default() {
    let Some(mut node) = node() else { return };
    // Only a limit on its files can end this command before its timeout.
    let mut stage = shell("mkdir -p $(printf 'd/%.0s' {1..101}); exec sleep infinity");
    let status = run(&mut node, stage.clone()).await.status;
    assert!(
        matches!(status, AttemptStatus::OutputTooLarge(_)),
        "{status}"
    );
    (stage.limits.outputs_bytes_max, stage.run_ms_max) = (OUTPUTS_BYTES_MAX, 2500);
    assert_eq!(run(&mut node, stage).await.status, AttemptStatus::TimedOut);
}

#[tokio::test]
async fn files_left_in_the_home_directory_are_named() {
    let Some(mut node) = node() else { return };
    let scratch = "mkdir ~/.cache; echo 1 > ~/.cache/x; echo 1 > $(mktemp); touch /tmp/lock";
    let mut stage = shell(&format!(
        "{scratch}; mkdir ~/results; echo 1 > ~/results/mask.txt"
    ));
    let outcome = run(&mut node, stage.clone()).await;
    assert_eq!(stage.discarded_files(&outcome), ["/tmp/results/mask.txt"]);

    stage.outputs = vec![OutputFileSpec::required("mask.txt")];
    let status = run(&mut node, stage).await.status.to_string();
    assert!(
        status.ends_with("left `/tmp/results/mask.txt` outside /out"),
        "{status}"
    );
}

/// A stage whose output `f` has this many files, each with its number.
fn writing(count: u32) -> StageSpec {
    StageSpec {
        outputs: vec![OutputFileSpec::required("f")],
        ..shell(&format!(
            "mkdir f; for i in {{1..{count}}}; do echo $i > f/$i; done"
        ))
    }
}

/// A stage that has the output `path` of the first stage as the input of that name.
fn reading(path: &str, script: &str) -> StageSpec {
    let source = InputSource::From {
        stage: 0,
        output: UpstreamOutputSelector::Files(path.into()),
        name: None,
    };
    StageSpec {
        needs: vec![0],
        inputs: vec![InputSpec {
            path: path.into(),
            source,
            workdir: InputStagingMode::Absent,
        }],
        ..shell(script)
    }
}

/// Records the result of the first stage's only task.
fn record(node: &TestNode, outcome: Outcome) {
    let results = RecordedOutcomes::one(outcome, [HOLDER]);
    node.upstream_results.lock().unwrap().push(Span {
        range: tasks(0, 1),
        state: TaskState::from_terminal(TerminalTaskState::Done(results)),
    });
}
