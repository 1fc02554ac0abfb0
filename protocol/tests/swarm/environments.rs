//! The fallback from an inferred environment to reference nodes, and reports of who is left out.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_protocol::admission::Role;
use swarm_protocol::{
    ANY_COMMAND, AttemptStatus, AttributePredicate, Environment, EnvironmentTarget,
    EnvironmentVariant, Event, Hash, JobId, JobSpec, JobState, Message, NativeCommandProgram,
    NodeAttribute, NodeExclusions, NodeId, NodeRecord, Outcome, PlacementConstraint, Program,
    SYSTEM_LABEL, UnmetRequirement,
};

use crate::admission::invite;
use crate::harness::{TestCluster, id, spec, status, submit_with};

const SECOND: Duration = Duration::from_secs(1);
const SUCCESS: AttemptStatus = AttemptStatus::Exited(0);
const FAILURE: AttemptStatus = AttemptStatus::Exited(1);
/// The node with the submitter's software.
const REFERENCE: u8 = 0;
const FINGERPRINT: &str = "annas";

#[test]
fn a_stage_falls_back_to_reference_nodes_and_says_why() {
    let mut cluster = unlike_cluster(3);
    let job = submit_tasks(&mut cluster, 300);
    cluster.advance(SECOND);
    assert!(finish_batches(&mut cluster, 1, &missing_program()) > 0);
    cluster.advance(SECOND);
    // The other nodes keep their current tasks, while the reference node gets to the retry.
    while cluster.cores[&id(2)]
        .node
        .job_status(job)
        .unwrap()
        .findings
        .is_empty()
    {
        assert!(finish_batches(&mut cluster, REFERENCE, &SUCCESS) > 0);
        cluster.advance(SECOND);
    }
    for number in [1, 2] {
        finish_batches(&mut cluster, number, &FAILURE);
    }
    let attempts = run(&mut cluster, |node| works_on_reference(node, FAILURE));

    assert_eq!(state(&mut cluster, job), JobState::Done);
    assert_eq!(Vec::from_iter(attempts.into_keys()), [id(REFERENCE)]);
    let note = note(&mut cluster, job).unwrap();
    assert!(note.starts_with("running on n0 only: n1 "), "{note}");
    let reason = "failed in the shipped environment: \
                  started `pdflatex`, which was not shipped (name it in the `with` option)";
    assert!(note.contains(reason), "{note}");
}

#[test]
fn findings_survive_a_restart_of_every_node() {
    let mut cluster = unlike_cluster(2);
    let job = submit_tasks(&mut cluster, 10);
    run(&mut cluster, |node| works_on_reference(node, FAILURE));
    let findings = status(&mut cluster, 0, job).unwrap().findings;
    assert!(findings[&0].confirmed_failure.is_some());

    let disks = [0, 1].map(|number| {
        cluster.disconnect(number);
        (number, cluster.cores.remove(&id(number)).unwrap().disk)
    });
    for (number, disk) in disks {
        cluster.add(number, disk);
    }
    assert_eq!(status(&mut cluster, 1, job).unwrap().findings, findings);
}

#[test]
fn free_retries_stop_once_a_failure_has_repeated() {
    let mut cluster = unlike_cluster(3);
    let job = submit_tasks(&mut cluster, 1000);
    let attempts = run(&mut cluster, |_| FAILURE);

    assert_eq!(status(&mut cluster, 0, job).unwrap().counts().failed, 1000);
    let total: u32 = attempts.values().sum();
    assert!((1001..1500).contains(&total), "{attempts:?}");
    assert_eq!(note(&mut cluster, job), None);
}

#[test]
fn a_missing_program_is_always_retried_but_only_once() {
    let mut cluster = unlike_cluster(3);
    let job = submit_tasks(&mut cluster, 100);
    let attempts = run(&mut cluster, |_| missing_program());

    assert_eq!(status(&mut cluster, 0, job).unwrap().counts().failed, 100);
    assert_eq!(attempts[&id(REFERENCE)], 100);
    assert!(attempts[&id(1)] + attempts[&id(2)] <= 100, "{attempts:?}");
}

#[test]
fn failures_are_charged_if_a_retry_is_unsafe_pointless_or_impossible() {
    let with_network: fn(&mut JobSpec) = |spec| {
        if let Program::Process(process) = &mut spec.stages[0].program {
            process.network = true;
        }
    };
    let cases = [
        (with_network, FAILURE),
        (|_| (), AttemptStatus::OutOfMemory),
        (|_| (), AttemptStatus::WorkspaceViolation("read".into())),
        (|spec| require_node(spec, 1), missing_program()),
        (|spec| set_targets(spec, &[x86_64()]), FAILURE),
    ];
    for (change, failure) in cases {
        let mut cluster = unlike_cluster(2);
        let job = submit_with(&mut cluster, 0, |spec| {
            infer_environment(spec, 10);
            change(spec);
        });
        let attempts = run(&mut cluster, |node| {
            works_on_reference(node, failure.clone())
        });
        let failed = status(&mut cluster, 0, job).unwrap().counts().failed;
        assert_eq!(failed, attempts[&id(1)], "{failure}");
    }
}

#[test]
fn a_task_waits_for_a_busy_reference_node_but_not_for_a_lost_one() {
    let mut cluster = unlike_cluster(3);
    let job = submit_tasks(&mut cluster, 20);
    // The reference node never finishes its first task.
    for _ in 0..100 {
        finish_batches(&mut cluster, 1, &FAILURE);
        finish_batches(&mut cluster, 2, &FAILURE);
        cluster.advance(SECOND / 10);
    }
    assert_eq!(status(&mut cluster, 1, job).unwrap().counts().failed, 0);
    assert_eq!(finish_batches(&mut cluster, 1, &FAILURE), 0);

    remove(&mut cluster, REFERENCE);
    cluster.advance(10 * SECOND);
    run(&mut cluster, |_| FAILURE);
    assert_eq!(status(&mut cluster, 1, job).unwrap().counts().failed, 20);
}

#[test]
fn a_reservation_survives_the_loss_of_any_other_node() {
    for lost in 1..4 {
        let mut cluster = unlike_cluster(4);
        // The nodes' findings are not needed for this.
        cluster.drop_filter = |message| matches!(message, Message::Findings { .. });
        let job = submit_tasks(&mut cluster, 200);
        for _ in 0..200 {
            for number in 1..4 {
                finish_batches(&mut cluster, number, &FAILURE);
            }
            cluster.advance(SECOND / 20);
        }
        remove(&mut cluster, lost);
        cluster.advance(10 * SECOND);
        let attempts = run(&mut cluster, |node| works_on_reference(node, FAILURE));

        assert_eq!(state(&mut cluster, job), JobState::Done);
        assert_eq!(Vec::from_iter(attempts.into_keys()), [id(REFERENCE)]);
    }
}

#[test]
fn an_idle_reference_node_is_woken_for_a_retry() {
    let mut cluster = unlike_cluster(3);
    submit_tasks(&mut cluster, 3);
    cluster.advance(3 * SECOND);
    finish_batches(&mut cluster, REFERENCE, &SUCCESS);
    cluster.advance(3 * SECOND);

    let failed =
        finish_batches(&mut cluster, 1, &FAILURE) + finish_batches(&mut cluster, 2, &FAILURE);
    assert!(failed > 0);
    cluster.advance(SECOND / 10);
    assert!(finish_batches(&mut cluster, REFERENCE, &SUCCESS) > 0);
}

#[test]
fn a_volunteer_neither_triggers_nor_fakes_the_fallback() {
    let forged = AttemptStatus::EnvironmentFailure("forged".into());
    for failure in [missing_program(), forged] {
        let mut cluster = unlike_cluster(1);
        cluster.handle(id(0), Event::Close { token: 1 });
        cluster.offers_commands_as_volunteer = true;
        cluster.labels = labels("other");
        invite(&mut cluster, 3, Role::Volunteer);
        let job = submit_with(&mut cluster, 0, |spec| {
            infer_environment(spec, 10);
            spec.options.volunteers = true;
        });
        let attempts = run(&mut cluster, |node| {
            works_on_reference(node, failure.clone())
        });

        assert!(attempts[&id(3)] > 0);
        let status = status(&mut cluster, 0, job).unwrap();
        assert!(status.state().is_terminal());
        assert_eq!(status.findings, BTreeMap::new());
    }
}

#[test]
fn a_node_that_rejects_the_environment_is_named() {
    let mut cluster = unlike_cluster(2);
    let job = submit_tasks(&mut cluster, 10);
    let rejection = AttemptStatus::Rejected("the disk\nis full".into());
    run(&mut cluster, |node| {
        works_on_reference(node, rejection.clone())
    });
    assert_eq!(
        note(&mut cluster, job).unwrap(),
        "running on n0 only: n1 rejected it: the disk is full"
    );
}

#[test]
fn each_obstacle_has_its_own_sentence() {
    let [anna, ben] = two_records();
    let arm = NodeRecord {
        arch: "aarch64".into(),
        ..ben.clone()
    };
    let mut arm_without_convert = arm.clone();
    arm_without_convert
        .labels
        .insert("missing-command.convert".into(), String::new());
    let mut without_commands = ben.clone();
    without_commands.labels.clear();
    let small = NodeRecord {
        memory_bytes: 1 << 20,
        ..ben
    };
    let note_for = |targets: &[EnvironmentTarget], other: &NodeRecord| {
        let mut spec = spec(0);
        infer_environment(&mut spec, 1);
        set_targets(&mut spec, targets);
        spec.stages[0].resources.memory_bytes_max = Some(1 << 30);
        let exclusions = NodeExclusions::of_job(&spec, &BTreeMap::new(), &[&anna, other], &[]);
        exclusions.note.unwrap().replace("running on n0 only: ", "")
    };
    assert_eq!(
        [
            note_for(&[system(), installed_convert()], &arm_without_convert),
            note_for(&[system(), x86_64()], &arm),
            note_for(&[x86_64()], &arm),
            note_for(&[x86_64()], &without_commands),
            note_for(&[x86_64()], &small),
        ],
        [
            "n1 is aarch64 and lacks `convert`",
            "n1 is aarch64 and cannot run the shipped programs",
            "n1 is aarch64, for which the image has no variant",
            "n1 does not run native commands",
            "n1 has too little memory (1.0MiB)",
        ]
    );
}

#[test]
fn a_node_that_the_user_ruled_out_is_listed_without_a_note() {
    let [anna, ben] = two_records();
    let mut spec = spec(0);
    require_node(&mut spec, 0);
    let exclusions = NodeExclusions::of_job(&spec, &BTreeMap::new(), &[&anna, &ben], &[]);
    assert_eq!(exclusions.note, None);
    assert_eq!(exclusions.nodes[0].reason, "was not selected");
}

#[test]
fn an_environment_that_no_node_matches_is_explained() {
    let [_, mut ben] = two_records();
    ben.arch = "aarch64".into();
    ben.labels
        .insert("missing-command.convert".into(), String::new());
    let unmet = |targets: &[EnvironmentTarget]| {
        let mut spec = spec(0);
        set_targets(&mut spec, targets);
        spec.stages[0].unmet_requirement(&[&ben])
    };
    assert!(matches!(
        unmet(&[installed_convert()]),
        UnmetRequirement::Command { command, .. } if command == "convert"
    ));
    assert_eq!(
        unmet(&[x86_64()]).to_string(),
        "no node can provide its environment: n1 is aarch64, for which the image has no variant"
    );
}

fn labels(fingerprint: &str) -> BTreeMap<String, String> {
    BTreeMap::from([
        (SYSTEM_LABEL.into(), fingerprint.into()),
        (format!("command.{ANY_COMMAND}"), String::new()),
    ])
}

/// Creates `count` nodes, of which only the first has the submitter's software.
fn unlike_cluster(count: u8) -> TestCluster {
    let mut cluster = TestCluster::new(0);
    for number in 0..count {
        let is_reference = number == REFERENCE;
        cluster.labels = labels(if is_reference { FINGERPRINT } else { "other" });
        cluster.add(number, BTreeMap::new());
    }
    cluster
}

fn two_records() -> [NodeRecord; 2] {
    let cluster = unlike_cluster(2);
    [0, 1].map(|number| (*cluster.cores[&id(number)].node.members()[0].record).clone())
}

fn remove(cluster: &mut TestCluster, number: u8) {
    // The links close one by one, and the node must not act on a part of them.
    let filter = std::mem::replace(&mut cluster.drop_filter, |_| true);
    cluster.disconnect(number);
    cluster.drop_filter = filter;
    cluster.cores.remove(&id(number));
}

fn system() -> EnvironmentTarget {
    EnvironmentTarget::System(FINGERPRINT.into())
}

fn x86_64() -> EnvironmentTarget {
    EnvironmentTarget::Arch("x86_64".into())
}

fn installed_convert() -> EnvironmentTarget {
    EnvironmentTarget::Installed(["convert".parse().unwrap()].into())
}

fn missing_program() -> AttemptStatus {
    AttemptStatus::MissingProgram("pdflatex".into())
}

fn set_targets(spec: &mut JobSpec, targets: &[EnvironmentTarget]) {
    let mut environment = Environment::default();
    environment
        .variants
        .extend(targets.iter().map(|target| EnvironmentVariant {
            target: target.clone(),
            manifest: Hash::of(b"manifest"),
        }));
    let stage = &mut spec.stages[0];
    stage.options.placement.require = vec![
        PlacementConstraint::has_command(ANY_COMMAND),
        environment.constraint().unwrap(),
    ];
    stage.program = Program::Process(NativeCommandProgram {
        environment,
        ..NativeCommandProgram::new("sh".parse().unwrap())
    });
    spec.version = spec.required_protocol_version();
}

fn infer_environment(spec: &mut JobSpec, tasks: u32) {
    set_targets(spec, &[system(), x86_64()]);
    spec.stages[0].count = tasks;
    spec.failures_max = Some(tasks);
}

pub(crate) fn require_node(spec: &mut JobSpec, number: u8) {
    spec.stages[0]
        .options
        .placement
        .require
        .push(PlacementConstraint {
            attribute: NodeAttribute::Node,
            predicate: AttributePredicate::In(vec![id(number).to_hex()]),
        });
}

fn submit_tasks(cluster: &mut TestCluster, tasks: u32) -> JobId {
    submit_with(cluster, 0, |spec| infer_environment(spec, tasks))
}

fn works_on_reference(node: NodeId, elsewhere: AttemptStatus) -> AttemptStatus {
    if node == id(REFERENCE) {
        SUCCESS
    } else {
        elsewhere
    }
}

/// For ten seconds, finishes every task as it starts. Returns the number of attempts of each node.
fn run(
    cluster: &mut TestCluster,
    status_on: impl Fn(NodeId) -> AttemptStatus,
) -> BTreeMap<NodeId, u32> {
    let mut attempts = BTreeMap::new();
    for _ in 0..200 {
        cluster.advance(SECOND / 20);
        for number in 0..4 {
            let node = id(number);
            if cluster
                .cores
                .get(&node)
                .is_some_and(|core| !core.batches.is_empty())
            {
                *attempts.entry(node).or_default() +=
                    finish_batches(cluster, number, &status_on(node));
            }
        }
    }
    attempts
}

/// Finishes the tasks that a node is running, and returns their number.
fn finish_batches(cluster: &mut TestCluster, number: u8, status: &AttemptStatus) -> u32 {
    let mut finished = 0;
    for batch in std::mem::take(&mut cluster.cores.get_mut(&id(number)).unwrap().batches) {
        let ranges = batch.tasks.iter().map(|(range, _)| *range);
        finished += ranges.clone().map(|range| range.count).sum::<u32>();
        let outcomes = ranges.map(|range| (range, Outcome::without_output(status.clone())));
        let event = Event::TasksFinished {
            lease: batch.lease,
            outcomes: outcomes.collect(),
            busy: Duration::from_millis(1),
        };
        cluster.handle(id(number), event);
    }
    finished
}

fn state(cluster: &mut TestCluster, job: JobId) -> JobState {
    status(cluster, 0, job).unwrap().state()
}

fn note(cluster: &mut TestCluster, job: JobId) -> Option<String> {
    let findings = status(cluster, 0, job).unwrap().findings;
    let members = cluster.cores[&id(0)].node.members();
    let records: Vec<_> = members.iter().map(|member| &*member.record).collect();
    let mut spec = spec(0);
    infer_environment(&mut spec, 1);
    NodeExclusions::of_job(&spec, &findings, &records, &[]).note
}
