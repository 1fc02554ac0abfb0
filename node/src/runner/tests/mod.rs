//! Tests of task execution from grant to outcome, with the real sandbox and blob store. The guest
//! modules come from the executor's tests.

#[cfg(target_os = "linux")]
mod commands;
#[cfg(target_os = "linux")]
mod environments;
#[cfg(target_os = "linux")]
mod outputs;
mod slot_restarts;
mod space;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, prlimit};
use swarm_executor::{OfferedCommands, TaskPriority, run_wasm_host_if_requested};
use swarm_protocol::lattice::{RecordedOutcomes, Span, TaskState, TerminalTaskState};
use swarm_protocol::{
    AttemptStatus, BlobRef, CapturedOutputContent, Epoch, Event, Hash, INLINE_BYTES_MAX,
    InputSource, InputSpec, InputStagingMode, InputTreeFile, JobId, JobOptions, JobSpec, LeaseId,
    LeasedTaskBatch, NodeId, Outcome, OutputFile, OutputFileSpec, ParameterMatrixAxis,
    PerTaskDependencySpec, RetryPolicy, ShardId, StageOptions, StageSpec, StdinSource, TaskArray,
    TaskArrayParameter, TaskIndexRange, TaskOutputLimits, TaskParameterFiles,
    TaskResourceRequirements, UpstreamOutputSelector, WasmModuleProgram, codec,
};
use swarm_store::{BlobError, BlobStore};
use tempfile::TempDir;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::{GenericResources, NodeSecrets, TaskRunner, TaskRunnerCallbacks, TaskRunnerOptions};
use crate::blobs::BlobUnavailable;
use crate::live_logs::LiveTaskOutputRegistry;

pub(super) const SLOTS: usize = 2;
/// Test timeout, generous enough for a busy machine.
const DEADLINE: Duration = Duration::from_secs(60);
const HOLDER: NodeId = NodeId::from_bytes([7; 32]);

#[tokio::test]
async fn identical_outcomes_are_merged_into_one_range() {
    let mut node = TestNode::start();
    let stage = StageSpec {
        count: 1000,
        elements: TaskArray::Numbers { start: 0 },
        ..node.stage("returns")
    };
    let outcomes = node.run(stage).await;
    assert_eq!(
        outcomes,
        [(
            tasks(0, 1000),
            Outcome::without_output(AttemptStatus::Exited(0))
        )]
    );
}

#[tokio::test]
async fn deeply_nested_temporary_files_are_removed() {
    let mut node = TestNode::start();
    let outcomes = node.run(node.stage("nests_directories")).await;
    assert_eq!(outcomes[0].1.status, AttemptStatus::Exited(0));
    let entries = walkdir::WalkDir::new(node.dir.path().join("scratch"))
        .max_depth(2)
        .into_iter()
        .flatten();
    let left: Vec<_> = entries
        .filter(|entry| entry.file_name().to_string_lossy().starts_with("home-"))
        .collect();
    assert!(left.is_empty(), "{left:?}");
}

#[tokio::test]
async fn differing_outcome_gets_its_own_range() {
    let mut node = TestNode::start();
    let mut stage = StageSpec {
        count: 10,
        elements: TaskArray::Numbers { start: 0 },
        ..node.stage("echo")
    };
    stage.stdin = StdinSource::Text("{{ 'odd' if item == 3 else 'even' }}".into());
    let outcomes = node.run(stage).await;
    let ranges: Vec<_> = outcomes
        .iter()
        .map(|(range, outcome)| (*range, text(outcome)))
        .collect();
    assert_eq!(
        ranges,
        [
            (tasks(0, 3), "even"),
            (tasks(3, 1), "odd"),
            (tasks(4, 6), "even")
        ]
    );
}

#[tokio::test]
async fn arguments_and_environment_identify_the_task() {
    let mut node = TestNode::start();
    let mut stage = node.stage("prints_args");
    stage.args = vec!["--x={{ x }}".into(), "{{ index }}".into()];
    let axes = [("x", ["1", "2"]), ("y", ["a", "b"])];
    let axes = axes.map(|(name, values)| ParameterMatrixAxis {
        name: name.into(),
        values: values.map(String::from).to_vec(),
    });
    stage.elements = TaskArray::Matrix(axes.to_vec());
    stage.count = 4;
    let outcomes = node.run(stage.clone()).await;
    assert_eq!(text(&outcomes[2].1), "only\0--x=2\x002\0");

    stage.program = WasmModuleProgram::new(node.module("prints_environ")).into();
    stage.env = vec![("LEVEL".into(), "y is {{ y }}".into())];
    let batch = LeasedTaskBatch {
        tasks: vec![(tasks(1, 1), 4)],
        ..node.batch(vec![stage])
    };
    let outcomes = node.run_batch(batch.clone()).await;
    let environment = text(&outcomes[0].1).to_owned();
    let job = format!("SWARM_JOB={}", batch.lease.shard.job.to_hex());
    for wanted in [
        "LEVEL=y is b",
        "SWARM_INDEX=1",
        "SWARM_MATRIX_X=1",
        "SWARM_MATRIX_Y=b",
        "SWARM_TASK=only",
        "SWARM_ATTEMPT=5",
        &job,
    ] {
        assert!(
            environment.split('\0').any(|variable| variable == wanted),
            "{wanted} in {environment:?}"
        );
    }
}

#[tokio::test]
async fn an_exit_code_can_count_as_success() {
    let mut node = TestNode::start();
    let mut stage = node.stage("exits_7");
    stage.options.ok_exits = vec![7];
    assert_eq!(
        node.run(stage.clone()).await,
        [(
            tasks(0, 1),
            Outcome::without_output(AttemptStatus::Accepted(7))
        )]
    );
    stage.outputs = outputs(&["never"]);
    assert!(
        matches!(
            node.run(stage).await[0].1.status,
            AttemptStatus::InvalidOutput(_)
        ),
        "declared outputs are still required"
    );
}

#[tokio::test]
async fn each_task_gets_a_distinct_numeric_seed() {
    let mut node = TestNode::start();
    let stage = StageSpec {
        count: 4,
        elements: TaskArray::Numbers { start: 0 },
        ..node.stage("prints_environ")
    };
    let seed = |(_, outcome): &(TaskIndexRange, Outcome)| -> u32 {
        let mut variables = text(outcome).split('\0');
        variables
            .find_map(|variable| variable.strip_prefix("SWARM_SEED="))
            .unwrap()
            .parse()
            .unwrap()
    };
    let seeds: BTreeSet<u32> = node.run(stage).await.iter().map(seed).collect();
    assert_eq!(seeds.len(), 4);
}

#[tokio::test]
async fn a_shared_input_is_read_by_every_task() {
    let mut node = TestNode::start();
    let hash = node.blobs.put(b"from a blob").unwrap();
    let tree = [InputTreeFile {
        path: "deep/er".into(),
        hash,
        len: 11,
    }];
    let tree = node.blobs.put(&codec::encode(&tree.to_vec())).unwrap();
    let mut stage = StageSpec {
        count: 5,
        elements: TaskArray::Numbers { start: 0 },
        ..node.stage("reads_in")
    };
    stage.inputs = vec![
        input("data.txt", InputSource::File(hash)),
        input("some/tree", InputSource::Tree(tree)),
    ];
    let outcomes = node.run(stage).await;
    assert_eq!(outcomes.len(), 1);
    assert_eq!(text(&outcomes[0].1), "from a blob");
    assert_eq!(node.blobs.verify(hash).unwrap(), 11);
}

/// A path with `..` is resolved component by component, with system calls that a wasm host must be
/// allowed to make.
#[tokio::test]
async fn input_path_may_contain_parent_components() {
    let mut node = TestNode::start();
    let file = InputSource::File(node.blobs.put(b"found").unwrap());
    let inputs = vec![input("a/x", file.clone()), input("b.t", file)];
    let stage = StageSpec {
        program: WasmModuleProgram::new(node.module_reading("a/../b.t")).into(),
        inputs,
        ..node.stage("returns")
    };
    assert_eq!(texts(&node.run(stage).await), ["found"]);
}

#[tokio::test]
async fn each_task_gets_its_own_item() {
    let mut node = TestNode::start();
    let file = node.blobs.put(b"in a file").unwrap();
    let items = vec![
        TaskArrayParameter::text("a line"),
        TaskArrayParameter {
            text: "name.txt".into(),
            source: TaskParameterFiles::File(BlobRef { hash: file, len: 9 }),
        },
    ];
    let list = node.blobs.put(&codec::encode(&items)).unwrap();
    let mut stage = StageSpec {
        count: 2,
        elements: TaskArray::List(list),
        ..node.stage("echo")
    };
    stage.stdin = StdinSource::Item;
    let outcomes = node.run(stage.clone()).await;
    assert_eq!(texts(&outcomes), ["a line", "in a file"]);

    stage.program = WasmModuleProgram::new(node.module("reads_in")).into();
    stage.inputs = vec![input("data.txt", InputSource::Item)];
    let outcomes = node.run(stage).await;
    assert_eq!(texts(&outcomes), ["a line", "in a file"]);
}

#[tokio::test]
async fn missing_item_affects_only_its_own_task() {
    let mut node = TestNode::start();
    let items = vec![
        TaskArrayParameter::text("here"),
        TaskArrayParameter {
            text: "gone.txt".into(),
            source: TaskParameterFiles::File(BlobRef {
                hash: Hash::of(b"gone"),
                len: 4,
            }),
        },
    ];
    let list = node.blobs.put(&codec::encode(&items)).unwrap();
    let mut stage = StageSpec {
        count: 3,
        elements: TaskArray::List(list),
        ..node.stage("echo")
    };
    stage.stdin = StdinSource::Item;
    let outcomes = node.run(stage).await;
    assert_eq!(text(&outcomes[0].1), "here");
    assert!(rejection(&outcomes[1].1).starts_with("cannot fetch an input: no reachable node has"));
    assert_eq!(
        rejection(&outcomes[2].1),
        "the stage's item list has no entry for this task"
    );
}

#[tokio::test]
async fn a_declared_output_becomes_a_blob() {
    let mut node = TestNode::start();
    let stage = StageSpec {
        outputs: outputs(&["data.txt"]),
        ..node.stage("writes_out")
    };
    let outcomes = node.run(stage).await;
    let written = OutputFile {
        path: "data.txt".parse().unwrap(),
        hash: Hash::of(b"hello"),
        len: 5,
        is_executable: false,
    };
    assert_eq!(outcomes[0].1.outputs, [written]);
    assert_eq!(node.blobs.read(Hash::of(b"hello"), 100).unwrap(), b"hello");
}

#[tokio::test]
async fn missing_or_oversized_output_fails_the_task() {
    let mut node = TestNode::start();
    let declared = outputs(&["data.txt", "more.txt"]);
    let outcomes = node
        .run(StageSpec {
            outputs: declared,
            ..node.stage("writes_out")
        })
        .await;
    let missing = "declared output `more.txt` was not written; /out contains `data.txt`";
    assert_eq!(
        outcomes[0].1,
        Outcome::without_output(AttemptStatus::InvalidOutput(missing.into()))
    );

    let mut stage = StageSpec {
        outputs: outputs(&["data.txt"]),
        ..node.stage("writes_out")
    };
    stage.limits.outputs_bytes_max = 4;
    let outcomes = node.run(stage.clone()).await;
    let together = "total output size reached 5B at `data.txt` (limits.outputs = \"4B\")";
    assert_eq!(
        outcomes[0].1.status,
        AttemptStatus::OutputTooLarge(together.into())
    );

    stage.limits.outputs_bytes_max = 5;
    stage.outputs[0].bytes_max = Some(4);
    let outcomes = node.run(stage).await;
    let alone = "`data.txt` is 5B (outputs.\"data.txt\".max = \"4B\")";
    assert_eq!(
        outcomes[0].1.status,
        AttemptStatus::OutputTooLarge(alone.into())
    );
}

#[tokio::test]
async fn an_output_that_is_not_required_may_be_missing() {
    let mut node = TestNode::start();
    let mut stage = StageSpec {
        outputs: outputs(&["more.txt", "data.txt"]),
        ..node.stage("writes_out")
    };
    stage.outputs[0].required = false;
    let outcomes = node.run(stage).await;
    assert_eq!(
        outcomes[0].1.outputs,
        [OutputFile {
            path: "data.txt".parse().unwrap(),
            hash: Hash::of(b"hello"),
            len: 5,
            is_executable: false
        }]
    );
}

#[tokio::test]
async fn non_regular_output_fails_the_task_and_is_named() {
    let mut node = TestNode::start();
    for (path, what) in [
        ("link", "a symlink or under one"),
        ("ways/up", "a symlink or under one"),
        ("plain/below", "under a path that is not a directory"),
    ] {
        let stage = StageSpec {
            outputs: outputs(&["plain", path]),
            ..node.stage("leaves_odd_things")
        };
        // Declaring both `plain` and `plain/below` would be rejected before the task runs.
        let stage = StageSpec {
            outputs: stage.outputs[usize::from(path.starts_with("plain"))..].to_vec(),
            ..stage
        };
        let outcomes = node.run(stage).await;
        let reason = format!("declared output `{path}` is {what}, not a file");
        assert_eq!(
            outcomes[0].1,
            Outcome::without_output(AttemptStatus::InvalidOutput(reason))
        );
    }
    let stage = StageSpec {
        outputs: outputs(&["plain", "huge"]),
        ..node.stage("leaves_odd_things")
    };
    let outcomes = node.run(stage).await;
    let huge = "total output size reached 3MiB at `huge` (limits.outputs = \"1MiB\")";
    assert_eq!(
        outcomes[0].1.status,
        AttemptStatus::OutputTooLarge(huge.into())
    );
}

#[tokio::test]
async fn long_standard_output_is_a_blob() {
    let mut node = TestNode::start();
    // The second length is too large to be buffered in memory.
    for len in [INLINE_BYTES_MAX + 1, 3 << 20] {
        let long = "x".repeat(len);
        let hash = node.blobs.put(long.as_bytes()).unwrap();
        let mut stage = StageSpec {
            stdin: StdinSource::File(hash),
            ..node.stage("echo")
        };
        stage.limits.stdout_bytes_max = 4 << 20;
        let outcomes = node.run(stage).await;
        assert_eq!(
            outcomes[0].1.stdout,
            CapturedOutputContent::Blob {
                hash,
                len: len as u64
            }
        );
        assert_eq!(node.blobs.read(hash, 4 << 20).unwrap(), long.as_bytes());
    }
}

#[tokio::test]
async fn stdout_beyond_the_default_limit_fails_a_module() {
    let mut node = TestNode::start();
    let mut stage = node.stage("echo");
    stage.limits = StageSpec::new("", stage.program.clone()).limits;
    let input = vec![b'x'; stage.limits.stdout_bytes_max as usize + 1];
    stage.stdin = StdinSource::File(node.blobs.put(&input).unwrap());
    let status = node.run(stage).await.remove(0).1.status.to_string();
    assert!(status.contains("exceeded the limit of 64MiB"), "{status}");
}

#[tokio::test]
async fn excess_stdout_is_truncated_and_flagged_without_failing() {
    let mut node = TestNode::start();
    let mut stage = StageSpec {
        stdin: StdinSource::Text("0123456789".into()),
        ..node.stage("echo")
    };
    for (max, is_truncated) in [(9, true), (10, false)] {
        stage.limits.stdout_bytes_max = max;
        let outcome = node.run(stage.clone()).await.remove(0).1;
        assert_eq!(
            (outcome.status, outcome.truncated),
            (AttemptStatus::Exited(0), [is_truncated, false])
        );
        assert_eq!(outcome.stdout.len(), max);
    }
}

#[tokio::test]
async fn downstream_stage_reads_upstream_outputs() {
    let mut node = TestNode::start();
    let upstream = StageSpec {
        name: "parts".into(),
        count: 3,
        elements: TaskArray::Numbers { start: 10 },
        outputs: outputs(&["part"]),
        ..node.stage("returns")
    };
    node.record_upstream_outputs(&[(0, b"ten"), (1, b"eleven"), (2, b"twelve")]);
    let source = InputSource::From {
        stage: 0,
        output: UpstreamOutputSelector::Files("part".into()),
        name: Some("{{ item }}.p".into()),
    };
    let inputs = vec![input("all", source)];
    let downstream = StageSpec {
        program: WasmModuleProgram::new(node.module_reading("all/11.p")).into(),
        needs: vec![0],
        inputs,
        ..node.stage("returns")
    };
    let batch = node.batch(vec![upstream.clone(), downstream.clone()]);
    let outcomes = node.run_batch(batch).await;
    assert_eq!(texts(&outcomes), ["eleven"]);

    let more = StageSpec {
        count: 4,
        ..upstream
    };
    let batch = node.batch(vec![more, downstream]);
    let outcomes = node.run_batch(batch).await;
    assert_eq!(
        rejection(&outcomes[0].1),
        "output `part` of stage `parts` is available for only 3 of 4 tasks"
    );
}

#[tokio::test]
async fn unpreparable_stage_is_rejected_with_a_reason() {
    let mut node = TestNode::start();
    let nothing = StageSpec {
        program: WasmModuleProgram::new(Hash::of(b"nothing")).into(),
        ..node.stage("returns")
    };
    let text = StageSpec {
        program: WasmModuleProgram::new(node.blobs.put(b"#!/bin/sh\n").unwrap()).into(),
        ..node.stage("returns")
    };
    let main = WasmModuleProgram {
        entry: "main".into(),
        ..WasmModuleProgram::new(node.module("returns"))
    };
    let entry = StageSpec {
        program: main.into(),
        ..node.stage("returns")
    };
    let file = InputSource::File(node.blobs.put(b"x").unwrap());
    let escape = StageSpec {
        inputs: vec![input("../x", file.clone())],
        ..node.stage("returns")
    };
    let twice = StageSpec {
        inputs: vec![input("x", file.clone()), input("x", file)],
        ..node.stage("returns")
    };
    for (stage, reason) in [
        (nothing, "cannot fetch an input: no reachable node has"),
        (text, "this is not a WebAssembly module"),
        (entry, "the module does not export a function `main`"),
        (escape, "\"../x\" is not a normalized relative path"),
        (twice, "duplicate input path \"x\""),
    ] {
        let outcomes = node.run(stage).await;
        assert_eq!(outcomes.len(), 1);
        assert!(
            rejection(&outcomes[0].1).starts_with(reason),
            "{:?}",
            outcomes[0].1
        );
    }
}

#[tokio::test]
async fn invalid_task_definition_fails_with_a_reason() {
    let mut node = TestNode::start();
    let template = StageSpec {
        args: vec!["{{ nothing }}".into()],
        ..node.stage("returns")
    };
    let variable = StageSpec {
        env: vec![("A=B".into(), "c".into())],
        ..node.stage("returns")
    };
    let output = StageSpec {
        outputs: outputs(&["/etc/passwd"]),
        ..node.stage("returns")
    };
    let clash = StageSpec {
        outputs: outputs(&["a", "A"]),
        ..node.stage("returns")
    };
    let many: Vec<String> = (0..1001).map(|number| format!("{number}")).collect();
    let many: Vec<&str> = many.iter().map(String::as_str).collect();
    let many = StageSpec {
        outputs: outputs(&many),
        ..node.stage("returns")
    };
    for (stage, reason) in [
        (
            template,
            "cannot render the template for an argument or variable: ",
        ),
        (
            variable,
            "the variable \"A=B\" is invalid: its name contains `=`",
        ),
        (output, "the output `/etc/passwd` must be relative"),
        (
            clash,
            "the outputs `a` and `A` differ only in case and collide on some file systems",
        ),
        (many, "a task declares 1001 outputs; the limit is 1000"),
    ] {
        let outcomes = node.run(stage).await;
        assert!(
            failure(&outcomes[0].1).starts_with(reason),
            "{:?}",
            outcomes[0].1
        );
    }
}

#[tokio::test]
async fn nul_byte_in_item_cannot_inject_arguments_or_variables() {
    let mut node = TestNode::start();
    let mut stage = node.for_each(&["plain", "x\0SWARM_JOB=forged"], node.stage("prints_args"));
    let outcomes = node.run(stage.clone()).await;
    assert_eq!(text(&outcomes[0].1), "only\0");
    assert_eq!(
        failure(&outcomes[1].1),
        "the variable \"SWARM_ITEM\" is invalid: it contains a NUL byte"
    );

    stage.args = vec!["{{ item }}".into()];
    let outcomes = node.run(stage).await;
    assert_eq!(text(&outcomes[0].1), "only\0plain\0");
    assert_eq!(
        failure(&outcomes[1].1),
        "argument 1 is invalid: it contains a NUL byte"
    );
}

#[tokio::test]
async fn an_item_that_makes_a_bad_path_fails_only_its_own_task() {
    let mut node = TestNode::start();
    let mut upstream = node.for_each(&["good", ".."], node.stage("returns"));
    upstream.inputs = vec![input("items/", InputSource::Item)];
    let outcomes = node.run(upstream.clone()).await;
    assert_eq!(text(&outcomes[0].1), "");
    assert_eq!(
        failure(&outcomes[1].1),
        "\"items/..\" is not a normalized relative path"
    );

    // Also test the invalid item in the file name of an upstream output that a downstream task
    // takes as input.
    node.record_upstream_outputs(&[(0, b"a"), (1, b"b")]);
    let part = InputSource::From {
        stage: 0,
        output: UpstreamOutputSelector::Files("part".into()),
        name: Some("{{ item }}".into()),
    };
    let mut downstream = StageSpec {
        needs: vec![0],
        inputs: vec![input("parts", part)],
        ..upstream.clone()
    };
    downstream.options.needs_per_task = vec![PerTaskDependencySpec {
        stage: 0,
        names: vec!["index".into()],
    }];
    let batch = node.batch(vec![upstream, downstream]);
    let outcomes = node.run_batch(batch).await;
    assert_eq!(text(&outcomes[0].1), "");
    assert_eq!(
        failure(&outcomes[1].1),
        "\"parts/..\" is not a normalized relative path"
    );
}

#[tokio::test]
async fn corrupt_blob_is_not_used() {
    let mut node = TestNode::start();
    let hash = node.blobs.put(b"precious").unwrap();
    std::fs::write(node.blobs.path(hash), b"damaged!").unwrap();
    let inputs = vec![input("data.txt", InputSource::File(hash))];
    let outcomes = node
        .run(StageSpec {
            inputs,
            ..node.stage("reads_in")
        })
        .await;
    rejection(&outcomes[0].1);
}

#[tokio::test]
async fn endless_task_does_not_block_other_tasks() {
    let mut node = TestNode::start();
    let numbers = TaskArray::Numbers { start: 0 };
    let mut stage = StageSpec {
        count: 1000,
        elements: numbers,
        ..node.stage("loops_if_told")
    };
    stage.stdin = StdinSource::Text("{{ 'on' if item == 500 else '' }}".into());
    let batch = node.batch(vec![stage]);
    node.work.run(batch.clone());
    let outcomes = node.outcomes_of(batch.lease, 999).await;
    let done = |range| (range, Outcome::without_output(AttemptStatus::Exited(0)));
    assert_eq!(outcomes, [done(tasks(0, 500)), done(tasks(501, 499))]);
    assert_eq!(node.work.slots_busy(), 1);
    node.work.stop(batch.lease, &[tasks(500, 1)]);
    node.wait_until(|work| work.slots_busy() == 0).await;
}

#[tokio::test]
async fn stopped_tasks_have_no_outcome_and_free_their_slots() {
    let mut node = TestNode::start();
    let endless = StageSpec {
        count: 100,
        elements: TaskArray::Numbers { start: 0 },
        ..node.stage("loops")
    };
    let endless = node.batch(vec![endless]);
    node.work.run(endless.clone());
    node.wait_until(|work| work.slots_busy() == SLOTS).await;
    node.work
        .stop(endless.lease, &[tasks(0, 60), tasks(60, 40)]);
    let outcomes = node.run(node.stage("exits_7")).await;
    assert_eq!(
        outcomes,
        [(
            tasks(0, 1),
            Outcome::without_output(AttemptStatus::Exited(7))
        )]
    );
    node.wait_until(|work| work.slots_busy() == 0).await;
}

#[tokio::test]
async fn stopping_one_task_does_not_affect_another() {
    let mut node = TestNode::start();
    let mut stage = StageSpec {
        count: 2,
        elements: TaskArray::Numbers { start: 0 },
        ..node.stage("loops")
    };
    stage.run_ms_max = 300;
    let batch = node.batch(vec![stage]);
    node.work.run(batch.clone());
    node.work.stop(batch.lease, &[tasks(0, 1)]);
    let outcomes = node.outcomes_of(batch.lease, 1).await;
    assert_eq!(
        outcomes,
        [(
            tasks(1, 1),
            Outcome::without_output(AttemptStatus::TimedOut)
        )]
    );
}

#[tokio::test]
async fn task_that_crashes_its_wasm_host_twice_fails_alone() {
    let mut node = TestNode::start();
    let mut stage = StageSpec {
        count: 40,
        elements: TaskArray::Numbers { start: 0 },
        ..node.stage("loops_if_told")
    };
    stage.stdin = StdinSource::Text("{{ 'on' if item == 20 else '' }}".into());
    stage.outputs.push(OutputFileSpec {
        path: "part".into(),
        required: false,
        bytes_max: None,
    });
    let batch = node.batch(vec![stage]);
    node.work.run(batch.clone());
    node.outcomes_of(batch.lease, 39).await;
    for _ in 0..2 {
        node.kill_wasm_hosts().await;
    }
    let outcomes = node.outcomes_of(batch.lease, 1).await;
    let (range, AttemptStatus::HostCrashed(what)) = (outcomes[0].0, &outcomes[0].1.status) else {
        panic!("{outcomes:?}")
    };
    assert_eq!(range, tasks(20, 1));
    assert!(
        what.starts_with("the task crashed 2 wasm hosts; last exit: killed by SIGKILL"),
        "{what}"
    );
    assert_eq!(
        node.work.wasm_host_counts().crashed.load(Ordering::Relaxed),
        2
    );
}

#[tokio::test]
async fn wasm_host_that_dies_before_reading_a_task_is_not_a_crash() {
    let mut node = TestNode::start();
    // With one slot occupied, both leases of the job go to the same host.
    node.work.run(node.batch(vec![node.stage("loops")]));
    node.wait_until(|work| work.slots_busy() == SLOTS - 1).await;
    let mut stage = node.stage("returns");
    stage.outputs.push(OutputFileSpec {
        path: "part".into(),
        required: false,
        bytes_max: None,
    });
    let first = node.batch(vec![stage.clone()]);
    let mut second = node.batch(vec![stage]);
    second.lease.shard = first.lease.shard;
    node.run_batch(first).await;
    node.wait_until(|work| work.slots_busy() == SLOTS - 1).await;

    // A stopped host counts as alive but reads nothing, like one that is being killed.
    let hosts = node.wasm_host_processes();
    for (pid, _) in &hosts {
        kill_process(*pid, Signal::STOP).unwrap();
        node.wait_until(|_| is_stopped(*pid)).await;
    }
    node.work.run(second.clone());
    let has_task_directory = |host_dir: &Path| {
        let names = entry_names(host_dir);
        names.iter().any(|name| host_dir.join(name).is_dir())
    };
    node.wait_until(|_| hosts.iter().any(|(_, dir)| has_task_directory(dir)))
        .await;
    let (chosen, others): (Vec<_>, Vec<_>) =
        hosts.iter().partition(|(_, dir)| has_task_directory(dir));
    for (pid, _) in others {
        kill_process(*pid, Signal::CONT).unwrap();
    }
    kill_process(chosen[0].0, Signal::KILL).unwrap();

    let outcomes = node.outcomes_of(second.lease, 1).await;
    assert_eq!(outcomes[0].1.status, AttemptStatus::Exited(0));
    let crashed = node.work.wasm_host_counts().crashed.load(Ordering::Relaxed);
    assert_eq!(crashed, 0);
}

/// Whether a signal has stopped all threads of a process.
fn is_stopped(pid: Pid) -> bool {
    let threads = PathBuf::from(format!("/proc/{}/task", pid.as_raw_nonzero()));
    entry_names(&threads).iter().all(|thread| {
        std::fs::read_to_string(threads.join(thread).join("status"))
            .is_ok_and(|status| status.contains("State:\tT"))
    })
}

#[tokio::test]
async fn stop_all_frees_every_slot() {
    let node = TestNode::start();
    for _ in 0..3 {
        node.work.run(node.batch(vec![node.stage("loops")]));
    }
    node.wait_until(|work| work.slots_busy() == SLOTS).await;
    node.work.stop_all();
    node.wait_until(|work| work.slots_busy() == 0).await;
}

#[tokio::test]
async fn compilation_is_killed_when_its_last_lease_stops() {
    let node = TestNode::start();
    let running = |work: &TaskRunner| work.wasm_host_counts().running.load(Ordering::Relaxed);
    // One wasm host belongs to a slot, and one is the spare.
    node.wait_until(|work| running(work) == 2).await;
    let stage = node.slow_to_compile();
    let batch = node.batch(vec![stage]);
    node.work.run(batch.clone());
    node.wait_until(|work| running(work) == 3).await;
    node.work.stop(batch.lease, &[tasks(0, 1)]);
    node.wait_until(|work| running(work) == 2).await;
}

#[tokio::test]
async fn compilation_exceeding_its_cpu_limit_is_rejected() {
    let mut node = TestNode::start();
    let scratch = node.dir.path().join("scratch");
    let batch = node.batch(vec![node.slow_to_compile()]);
    node.work.run(batch.clone());
    let outcomes = tokio::select! {
        outcomes = node.outcomes_of(batch.lease, 1) => outcomes,
        () = lower_cpu_limits(&scratch) => unreachable!("the loop never returns"),
    };
    let limit =
        "compiling the module exceeded 600 s of CPU time (the larger of 600 s and timeout.run)";
    assert_eq!(rejection(&outcomes[0].1), limit);
}

/// Repeatedly lowers the CPU time limit of all wasm hosts to one second, as if they had used up the
/// rest.
async fn lower_cpu_limits(scratch: &Path) {
    let second = Rlimit {
        current: Some(1),
        maximum: getrlimit(Resource::Cpu).maximum,
    };
    loop {
        let processes = std::fs::read_dir("/proc")
            .unwrap()
            .map(|entry| entry.unwrap().path());
        for path in processes.filter(|path| {
            path.join("cwd")
                .read_link()
                .is_ok_and(|cwd| cwd.starts_with(scratch))
        }) {
            let pid = path
                .file_name()
                .and_then(|name| name.to_str()?.parse().ok())
                .and_then(Pid::from_raw);
            // The process may have exited in the meantime.
            let _already_exited = prlimit(pid, Resource::Cpu, second);
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn task_files_are_removed_from_scratch() {
    let mut node = TestNode::start();
    let list = node
        .blobs
        .put(&codec::encode(&vec![TaskArrayParameter::text("a line")]))
        .unwrap();
    let mut stage = StageSpec {
        elements: TaskArray::List(list),
        ..node.stage("reads_in")
    };
    stage.inputs = vec![input("data.txt", InputSource::Item)];
    stage.outputs = outputs(&["never"]);
    node.run(stage).await;
    // Only the module's compiled code and the wasm hosts' directories remain.
    let (workers, code): (Vec<_>, Vec<_>) = node
        .input_dir_entries()
        .into_iter()
        .partition(|path| path.is_dir());
    assert_eq!(code.len(), 1);
    assert!(
        workers
            .iter()
            .flat_map(|worker| entry_names(worker))
            .all(|name| name.starts_with("stage-"))
    );
    let scratch = node.dir.path().join("scratch");
    for worker in entry_names(&scratch).iter().filter(|name| *name != "in") {
        assert!(
            entry_names(&scratch.join(worker))
                .iter()
                .all(|name| name.starts_with("std")),
            "{worker}"
        );
    }
}

/// Code that escaped the WebAssembly sandbox could otherwise wait in the host process for the inputs
/// of another module.
#[tokio::test]
async fn wasm_host_is_reused_only_for_the_same_module_without_a_trap() {
    for (guests, is_reused) in [
        (vec!["returns"; SLOTS + 1], true),
        (vec!["traps"; SLOTS + 1], false),
        (vec!["returns", "echo", "exits_7", "prints_args"], false),
    ] {
        let mut node = TestNode::start();
        let mut stages_per_host = 0;
        for guest in &guests {
            node.run(node.stage(guest)).await;
            let hosts = node
                .input_dir_entries()
                .into_iter()
                .filter(|path| path.is_dir());
            stages_per_host = hosts
                .map(|it| entry_names(&it).len())
                .fold(stages_per_host, usize::max);
        }
        assert_eq!(stages_per_host > 1, is_reused, "{guests:?}");
    }
}

#[test]
fn wasm_host_entry_point() {
    run_wasm_host_if_requested();
}

/// The command line that runs this test binary as a wasm host.
pub(crate) fn test_host_command() -> Vec<OsString> {
    let program = std::env::current_exe().unwrap();
    let args = ["--exact", "runner::tests::wasm_host_entry_point"];
    [program.into()]
        .into_iter()
        .chain(args.map(OsString::from))
        .collect()
}

/// A task runner with the rest of the node stubbed out.
pub(super) struct TestNode {
    pub(super) work: TaskRunner,
    pub(super) blobs: BlobStore,
    events: mpsc::UnboundedReceiver<Event>,
    remote_blobs: RemoteBlobs,
    upstream_results: Arc<std::sync::Mutex<Vec<Span>>>,
    lease_count: std::cell::Cell<u64>,
    /// The memory per attempt that the runner last reported as raised.
    pub(super) raised_reservation: Option<u64>,
    /// The name of a member that has an older protocol version.
    outdated_node: Arc<std::sync::OnceLock<String>>,
    pub(super) dir: TempDir,
}

impl TestNode {
    fn start() -> Self {
        Self::with_commands(OfferedCommands::default())
    }

    /// Starts a node that offers these native commands.
    pub(super) fn with_commands(offered: OfferedCommands) -> Self {
        Self::with_resources(offered, GenericResources::default())
    }

    /// Starts a node that offers these native commands and generic resources.
    pub(super) fn with_resources(
        offered: OfferedCommands,
        generic_resources: GenericResources,
    ) -> Self {
        Self::with_live_logs(
            offered,
            generic_resources,
            LiveTaskOutputRegistry::new(SLOTS),
        )
    }

    fn with_live_logs(
        offered: OfferedCommands,
        generic_resources: GenericResources,
        live_logs: LiveTaskOutputRegistry,
    ) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let blobs = BlobStore::open(&dir.path().join("blobs")).unwrap();
        let (event_sender, events) = mpsc::unbounded_channel();
        let upstream_results = Arc::<std::sync::Mutex<Vec<Span>>>::default();
        let remote_blobs = RemoteBlobs::default();
        let outdated_node = Arc::<std::sync::OnceLock<String>>::default();
        let services = stub_services(
            blobs.clone(),
            Arc::clone(&remote_blobs),
            Arc::clone(&upstream_results),
            Arc::clone(&outdated_node),
            event_sender,
        );
        let options = TaskRunnerOptions {
            worker_pools: Default::default(),
            in_place: super::InPlacePolicy::default(),
            priority: TaskPriority::Normal,
            node_name: "test".into(),
            host_command: test_host_command(),
            code_cache: dir.path().join("cache"),
            code_cache_bytes: 1 << 30,
            layer_cache: dir.path().join("layers"),
            layer_cache_bytes: 1 << 30,
            blobs: blobs.clone(),
            scratch: dir.path().join("scratch"),
            slots: SLOTS,
            memory_bytes: 1 << 30,
            live_logs,
            offered,
            generic_resources,
            secrets: NodeSecrets::default(),
        };
        let work = TaskRunner::start_with(options, services).unwrap();
        Self {
            work,
            blobs,
            events,
            remote_blobs,
            upstream_results,
            outdated_node,
            lease_count: std::cell::Cell::new(0),
            raised_reservation: None,
            dir,
        }
    }

    fn add_remote_blob(&self, hash: Hash, blob: RemoteBlob) {
        self.remote_blobs.lock().unwrap().insert(hash, blob);
    }

    fn module(&self, guest: &str) -> Hash {
        let guests = Path::new(env!("CARGO_MANIFEST_DIR")).join("../executor/tests/guests");
        self.blobs
            .put(&wat::parse_file(guests.join(format!("{guest}.wat"))).unwrap())
            .unwrap()
    }

    /// A guest module that prints the file at `path` under `/in`. The path must be 8 bytes long.
    fn module_reading(&self, path: &str) -> Hash {
        let wat = include_str!("../../../../executor/tests/guests/reads_in.wat")
            .replace("data.txt", path);
        self.blobs.put(&wat::parse_str(wat).unwrap()).unwrap()
    }

    /// A one-task stage whose small module of deeply nested loops takes many seconds to compile.
    fn slow_to_compile(&self) -> StageSpec {
        let loops = ["loop ", "(br_if 0 (i32.load (i32.const 0))) end "]
            .map(|words| words.repeat(30_000))
            .concat();
        let text =
            format!(r#"(module (memory (export "memory") 1) (func (export "_start") {loops}))"#);
        StageSpec {
            program: WasmModuleProgram::new(
                self.blobs.put(&wat::parse_str(text).unwrap()).unwrap(),
            )
            .into(),
            ..self.stage("returns")
        }
    }

    /// A stage with one task that runs the named guest module.
    fn stage(&self, guest: &str) -> StageSpec {
        StageSpec {
            name: "only".into(),
            program: WasmModuleProgram::new(self.module(guest)).into(),
            args: Vec::new(),
            env: Vec::new(),
            stdin: StdinSource::Empty,
            count: 1,
            shard_tasks: 64,
            elements: TaskArray::One,
            inputs: Vec::new(),
            outputs: Vec::new(),
            needs: Vec::new(),
            retry: RetryPolicy {
                max: 0,
                lost_max: 0,
                backoff_ms: 0,
                backoff_ms_max: 0,
                on: Vec::new(),
            },
            run_ms_max: 600_000,
            queue_ms_max: None,
            resources: TaskResourceRequirements::with_memory(16 << 20),
            limits: TaskOutputLimits {
                stdout_bytes_max: 1 << 20,
                outputs_bytes_max: 1 << 20,
            },
            options: StageOptions::default(),
        }
    }

    /// The stage with one task for each of these items.
    pub(super) fn for_each(&self, items: &[&str], stage: StageSpec) -> StageSpec {
        let items: Vec<_> = items
            .iter()
            .copied()
            .map(TaskArrayParameter::text)
            .collect();
        let list = self.blobs.put(&codec::encode(&items)).unwrap();
        StageSpec {
            count: items.len().try_into().unwrap(),
            elements: TaskArray::List(list),
            ..stage
        }
    }

    /// Records a successful outcome with one output file for each of these tasks of stage 0.
    fn record_upstream_outputs(&self, parts: &[(u32, &[u8])]) {
        for (index, bytes) in parts {
            let file = OutputFile {
                path: "part".parse().unwrap(),
                hash: self.blobs.put(bytes).unwrap(),
                len: bytes.len() as u64,
                is_executable: false,
            };
            let outcome = Outcome {
                outputs: vec![file],
                ..Outcome::without_output(AttemptStatus::Exited(0))
            };
            let state = TaskState::from_terminal(TerminalTaskState::Done(RecordedOutcomes::one(
                outcome,
                [HOLDER],
            )));
            self.upstream_results.lock().unwrap().push(Span {
                range: tasks(*index, 1),
                state,
            });
        }
    }

    /// Creates a job with these stages, and a batch with all tasks of the last one.
    pub(super) fn batch(&self, stages: Vec<StageSpec>) -> LeasedTaskBatch {
        self.lease_count.set(self.lease_count.get() + 1);
        let number = self.lease_count.get();
        let job = JobId::from_bytes([number as u8; 32]);
        let stage = stages.len() as u16 - 1;
        let tasks = vec![(tasks(0, stages[usize::from(stage)].count), 0)];
        let spec = JobSpec {
            version: 1,
            name: "test".into(),
            description: None,
            submitter: HOLDER,
            submitted_unix_ms: 0,
            nonce: 0,
            source: None,
            blobs: Hash::of(b""),
            failures_max: Some(0),
            stages,
            options: JobOptions::default(),
        };
        let lease = LeaseId {
            shard: ShardId {
                job,
                stage,
                number: 0,
            },
            epoch: Epoch::NONE,
            number,
        };
        LeasedTaskBatch {
            lease,
            spec: Arc::new(spec),
            tasks,
            checkpoints: Default::default(),
            sources: vec![HOLDER],
            is_speculative: false,
        }
    }

    pub(super) async fn run(&mut self, stage: StageSpec) -> Vec<(TaskIndexRange, Outcome)> {
        let batch = self.batch(vec![stage]);
        self.run_batch(batch).await
    }

    /// Runs a lease for each stage at the same time, and returns the outcomes of all.
    pub(super) async fn run_together(
        &mut self,
        stages: impl IntoIterator<Item = StageSpec>,
    ) -> Vec<Outcome> {
        let mut missing = 0;
        let mut all = Vec::new();
        for stage in stages {
            missing += stage.count;
            self.work.run(self.batch(vec![stage]));
        }
        while missing > 0 {
            let event = timeout(DEADLINE, self.events.recv())
                .await
                .expect("timed out waiting for outcomes")
                .unwrap();
            let Event::TasksFinished { outcomes, .. } = event else {
                continue;
            };
            for (range, outcome) in outcomes {
                missing -= range.count;
                all.push(outcome);
            }
        }
        all
    }

    async fn run_batch(&mut self, batch: LeasedTaskBatch) -> Vec<(TaskIndexRange, Outcome)> {
        let count = batch.tasks.iter().map(|(range, _)| range.count).sum();
        self.work.run(batch.clone());
        self.outcomes_of(batch.lease, count).await
    }

    /// Collects the outcomes of `count` tasks of a lease, across any number of events.
    async fn outcomes_of(&mut self, wanted: LeaseId, count: u32) -> Vec<(TaskIndexRange, Outcome)> {
        let mut all = super::outcomes::RunLengthEncodedOutcomes::default();
        let mut known = 0;
        while known < count {
            let event = timeout(DEADLINE, self.events.recv())
                .await
                .expect("timed out waiting for outcomes")
                .unwrap();
            let (lease, outcomes) = match event {
                Event::TasksFinished {
                    lease, outcomes, ..
                } => (lease, outcomes),
                Event::ReservationRaised { bytes, .. } => {
                    self.raised_reservation = Some(bytes);
                    continue;
                }
                Event::WaitingForInputs { .. }
                | Event::CommandProbed { .. }
                | Event::SystemChanged { .. } => continue,
                other => panic!("{other:?}"),
            };
            assert_eq!(lease, wanted);
            for (range, outcome) in outcomes {
                known += range.count;
                range
                    .indexes()
                    .for_each(|index| all.push(index, outcome.clone(), Duration::ZERO));
            }
        }
        assert_eq!(known, count);
        all.ranges.sort_by_key(|(range, _)| range.first);
        all.ranges
    }

    /// Waits until a wasm host runs the endless task of `loops_if_told`, then kills all hosts
    /// including the spare.
    async fn kill_wasm_hosts(&self) {
        // A task's output directory exists before the task runs and briefly afterwards, so look for
        // its marker file.
        let is_busy = |host_dir: &Path| {
            let mut entries = std::fs::read_dir(host_dir).into_iter().flatten().flatten();
            entries.any(|entry| entry.path().join("runs").exists())
        };
        self.wait_until(|_| {
            self.wasm_host_processes()
                .iter()
                .any(|(_, host_dir)| is_busy(host_dir))
        })
        .await;
        // Kill the busy host last, or its task could move to another host that is about to be
        // killed.
        let (busy, others): (Vec<_>, Vec<_>) = self
            .wasm_host_processes()
            .into_iter()
            .partition(|(_, host_dir)| is_busy(host_dir));
        for killed in [others, busy] {
            killed
                .iter()
                .for_each(|(pid, _)| kill_process(*pid, Signal::KILL).unwrap());
            self.wait_until(|_| {
                !self
                    .wasm_host_processes()
                    .iter()
                    .any(|worker| killed.contains(worker))
            })
            .await;
        }
    }

    /// The PID and working directory of each live wasm host.
    fn wasm_host_processes(&self) -> Vec<(Pid, PathBuf)> {
        let processes = std::fs::read_dir("/proc")
            .unwrap()
            .map(|entry| entry.unwrap().path());
        let worker = |process: PathBuf| {
            let pid = Pid::from_raw(process.file_name()?.to_str()?.parse().ok()?)?;
            Some((pid, process.join("cwd").read_link().ok()?))
        };
        let scratch = self.dir.path().join("scratch");
        processes
            .filter_map(worker)
            .filter(|(_, host_dir)| host_dir.starts_with(&scratch))
            .collect()
    }

    /// The entries of `scratch/in`: each wasm host's readable directory, and the compiled code
    /// files.
    fn input_dir_entries(&self) -> Vec<PathBuf> {
        let dir = self.dir.path().join("scratch/in");
        entry_names(&dir)
            .into_iter()
            .map(|name| dir.join(name))
            .collect()
    }

    pub(super) async fn wait_until(&self, condition: impl Fn(&TaskRunner) -> bool) {
        let wait = async {
            while !condition(&self.work) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        timeout(DEADLINE, wait)
            .await
            .expect("timed out waiting for the condition");
    }
}

/// A blob on another node.
enum RemoteBlob {
    Available(Vec<u8>),
    Offline,
}

type RemoteBlobs = Arc<std::sync::Mutex<BTreeMap<Hash, RemoteBlob>>>;

fn stub_fetch(blobs: &BlobStore, remote: &RemoteBlobs, hash: Hash) -> Result<(), BlobUnavailable> {
    match remote.lock().unwrap().get(&hash) {
        _ if blobs.contains(hash) => Ok(()),
        Some(RemoteBlob::Available(content)) => match blobs.put(content) {
            Err(BlobError::OutOfSpace { cause }) => {
                Err(BlobUnavailable::OutOfSpace { hash, cause })
            }
            stored => stored.map(drop).map_err(|error| panic!("{error:?}")),
        },
        other => Err(BlobUnavailable::NoSource {
            hash,
            has_offline_source: other.is_some(),
        }),
    }
}

fn stub_services(
    blobs: BlobStore,
    remote_blobs: RemoteBlobs,
    upstream_results: Arc<std::sync::Mutex<Vec<Span>>>,
    outdated_node: Arc<std::sync::OnceLock<String>>,
    event_sender: mpsc::UnboundedSender<Event>,
) -> TaskRunnerCallbacks {
    let measured_blobs = Arc::clone(&remote_blobs);
    TaskRunnerCallbacks {
        measure_blobs: Arc::new(move |(hashes, _)| {
            let len = |hash| match measured_blobs.lock().unwrap().get(hash) {
                Some(RemoteBlob::Available(content)) => content.len() as u64,
                _ => 0,
            };
            let total_bytes = hashes.iter().map(len).sum();
            Box::pin(async move { Ok(total_bytes) })
        }),
        find_outdated_node: Arc::new(move |_| outdated_node.get().cloned()),
        connect_to_router: Arc::new(|_, _| Box::pin(async { None })),
        record_checkpoint: Arc::new(|_| Box::pin(async { Ok(()) })),
        submit_job: Arc::new(|job| Box::pin(async move { Ok(job.id()) })),
        fetch_blobs: Arc::new(move |(hashes, sources)| {
            assert!(sources.nodes.contains(&HOLDER));
            let fetch = |hash| stub_fetch(&blobs, &remote_blobs, hash);
            let fetched = hashes.into_iter().try_for_each(fetch);
            Box::pin(async move { fetched })
        }),
        query_shard: Arc::new(move |(shard, _)| {
            assert_eq!(shard.stage, 0);
            let spans = upstream_results.lock().unwrap().clone();
            Box::pin(async move { Ok(spans) })
        }),
        send_event: Arc::new(move |event| {
            let event_sender = event_sender.clone();
            Box::pin(async move { event_sender.send(event).unwrap_or_default() })
        }),
    }
}

/// The entry names of a directory, or an empty list if it no longer exists.
fn entry_names(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir)
        .into_iter()
        .flatten()
        .map(|entry| entry.unwrap());
    entries
        .map(|entry| entry.file_name().into_string().unwrap())
        .collect()
}

fn tasks(first: u32, count: u32) -> TaskIndexRange {
    TaskIndexRange { first, count }
}

fn outputs(paths: &[&str]) -> Vec<OutputFileSpec> {
    paths
        .iter()
        .copied()
        .map(OutputFileSpec::required)
        .collect()
}

fn input(path: &str, source: InputSource) -> InputSpec {
    InputSpec {
        path: path.into(),
        source,
        workdir: InputStagingMode::Absent,
    }
}

fn text(outcome: &Outcome) -> &str {
    assert_eq!(outcome.status, AttemptStatus::Exited(0));
    match &outcome.stdout {
        CapturedOutputContent::Inline(bytes) => str::from_utf8(bytes).unwrap(),
        CapturedOutputContent::Blob { .. } => panic!("expected inline content"),
    }
}

fn texts(outcomes: &[(TaskIndexRange, Outcome)]) -> Vec<&str> {
    outcomes.iter().map(|(_, outcome)| text(outcome)).collect()
}

pub(super) fn failure(outcome: &Outcome) -> &str {
    match &outcome.status {
        AttemptStatus::InvalidTask(reason) => reason,
        _ => panic!("{outcome:?}"),
    }
}

fn rejection(outcome: &Outcome) -> &str {
    match &outcome.status {
        AttemptStatus::Rejected(reason) => reason,
        status => panic!("{status:?}"),
    }
}
