//! Tests that records survive disk faults: crashes around every write, corrupt files, and a wiped
//! disk. Full disks are tested in `full_disk.rs`.

use std::fs;
use std::path::Path;

use swarm_api::view::NodeState;
use swarm_protocol::JobState;
use swarm_simulation::cluster::{DEADLINE, LocalCluster, NodeProcess, find_swarm, wait_until};
use swarm_simulation::crash_points::{self, CrashTestOptions};
use swarm_simulation::damage::{
    self, JobFixture, JobFixtureParams, OutputComparisonResult, StoreCorruptionTestArgs,
    verify_outputs,
};
use tempfile::TempDir;

const SMALL_JOB: JobFixtureParams = JobFixtureParams {
    name: "small",
    tasks: 6,
    rounds: 10_000,
    marker: '\n',
    blobs: true,
};

#[test]
fn nothing_acknowledged_is_lost_at_any_crash_point() {
    let setup = crate::default_setup();
    let options = CrashTestOptions {
        rounds: 2,
        seed: None,
        threads: 4,
        only: None,
        swarm_bin: None,
        setup,
    };
    let report = crash_points::run(&options).unwrap();
    println!("{report}");
    assert!(report.passed(), "{report}");
}

#[test]
fn corrupt_store_is_intact_repaired_or_refused() {
    let setup = crate::default_setup();
    let options = StoreCorruptionTestArgs {
        stores: 40,
        seed: None,
        threads: 6,
        only: None,
        swarm_bin: None,
        setup,
    };
    let report = damage::run(&options).unwrap();
    println!("{report}");
    assert!(report.passed() && report.stores() == 40, "{report}");
}

#[test]
fn wiped_node_rejoins_with_old_or_new_identity() {
    let files = tempfile::tempdir().unwrap();
    let mut cluster = LocalCluster::start(&find_swarm(None).unwrap(), 3, 1).unwrap();
    cluster.wait_members(3, DEADLINE).unwrap();
    let (job, work) = submit(cluster.node(1), &files, 1);
    wait_for_correct_output(cluster.node(0), &job, &work);
    let id = cluster.node(1).id().to_owned();
    for keeps_its_key in [true, false] {
        // Have a different node invite the wiped node, because its original inviter would recognise
        // its key from the first time it joined.
        cluster.invite(2, 1).unwrap();
        let node = cluster.node_mut(1);
        node.kill();
        wipe(&node.dir(), keeps_its_key);
        node.start().unwrap();
        assert_eq!(node.id() == id, keeps_its_key);
        // The node must rejoin with an incarnation that its peers have not seen, although it lost
        // its own counter.
        wait_alive(&cluster, 0, cluster.node(1).id());
        wait_for_correct_output(cluster.node(1), &job, &work);
        let (next, work) = submit(cluster.node(1), &files, 2);
        wait_for_correct_output(cluster.node(0), &next, &work);
    }
}

fn work(files: &TempDir, seed: u64) -> JobFixture {
    JobFixture::write(&files.path().join(seed.to_string()), SMALL_JOB, seed).unwrap()
}

fn submit(node: &NodeProcess, files: &TempDir, seed: u64) -> (String, JobFixture) {
    let work = work(files, seed);
    let job = wait_until("the job to be accepted", DEADLINE, || {
        node.submit(&work.job_file()).map(Some)
    })
    .unwrap();
    (job, work)
}

/// Waits until the node has the finished job, with correct outputs.
fn wait_for_correct_output(node: &NodeProcess, job: &str, work: &JobFixture) {
    wait_until(
        &format!("job {job} to finish with the expected output"),
        DEADLINE,
        || {
            let is_done = node.show(job)?.state == JobState::Done;
            Ok((is_done
                && matches!(
                    verify_outputs(node, job, work)?,
                    OutputComparisonResult::Correct
                ))
            .then_some(()))
        },
    )
    .unwrap();
}

fn wait_alive(cluster: &LocalCluster, node: usize, id: &str) {
    wait_until(&format!("member {id} to be alive"), DEADLINE, || {
        let members = cluster.node(node).members()?;
        Ok(members
            .iter()
            .any(|member| member.id == id && member.state == NodeState::Alive)
            .then_some(()))
    })
    .unwrap();
}

fn wipe(dir: &Path, keeps_the_key: bool) {
    let key = fs::read(dir.join("identity.key")).unwrap();
    fs::remove_dir_all(dir).unwrap();
    if keeps_the_key {
        fs::create_dir(dir).unwrap();
        fs::write(dir.join("identity.key"), key).unwrap();
    }
}
