//! Tests of jobs with much data on nodes with small disk budgets: the disks are pooled, lost copies
//! are replaced, and finished jobs make room for new ones.
//!
//! Each story runs at a small scale, and at full scale with `--ignored --test-threads 1`.

use std::fs;
use std::path::Path;

use swarm_protocol::{Hash, JobState};
use swarm_simulation::cluster::{
    CommandOutput, DEADLINE, LocalCluster, NodeProcess, find_swarm, wait_until,
};
use tempfile::TempDir;

const MB: usize = 1_000_000;
const MIB: usize = 1 << 20;
/// The node that submits the jobs.
const SUBMITTER: usize = 0;
/// A command line whose output differs from its input, but is as large.
const COPY_WITH_NEWLINE: &str = "(echo; cat {})";

#[test]
fn delivered_results_make_room_on_a_single_node() {
    run_consecutive_jobs(1, 8, 1_100_000);
}

#[test]
fn delivered_results_make_room_on_all_nodes() {
    run_consecutive_jobs(3, 8, 1_100_000);
}

#[test]
#[ignore = "moves gigabytes"]
fn two_hundred_jobs_run_on_disks_that_hold_four() {
    run_consecutive_jobs(3, 200, 10 * MB);
}

#[test]
fn attached_job_may_be_larger_than_any_other_disk() {
    let Some(swarm) = DataSwarm::start(5, |node| (node != SUBMITTER).then_some(16 * MIB)) else {
        return;
    };
    let inputs = swarm.write_inputs(16, 1_250_000);

    let run = swarm.run(&[], "cksum {}", &inputs).ensure_success();

    assert_eq!(run.unwrap().stdout, swarm.checksums(&inputs));
}

#[test]
fn job_of_three_disks_survives_its_submitter_and_another_node() {
    // With fewer files per disk, the inputs of two waiting tasks would take the place of replicas.
    run_job_of_three_disks(40 * MIB, 1_050_000);
}

#[test]
#[ignore = "moves gigabytes"]
fn large_job_of_three_disks_survives_its_submitter_and_another_node() {
    run_job_of_three_disks(100 * MIB, 5 * MB);
}

#[test]
fn nothing_is_lost_with_two_of_five_disks() {
    lose_two_disks(3, 1_100_000);
}

#[test]
#[ignore = "moves gigabytes"]
fn nothing_large_is_lost_with_two_of_five_disks() {
    lose_two_disks(30, 10 * MB);
}

/// Converts one new file after another, on nodes whose budget is about ten files.
fn run_consecutive_jobs(nodes: usize, jobs: usize, file_bytes: usize) {
    let budget = file_bytes / MB * 10 * MIB;
    let Some(swarm) = DataSwarm::start(nodes, |_| Some(budget)) else {
        return;
    };
    let early_inputs = swarm.write_inputs(1, file_bytes);
    let early_output = swarm.copies_with_newline(&early_inputs);
    let undelivered = swarm.detach(COPY_WITH_NEWLINE, &early_inputs);
    wait_until_done(swarm.node(SUBMITTER), &undelivered);

    for number in 0..jobs {
        let inputs = swarm.write_inputs(1, file_bytes);
        let line = format!("{COPY_WITH_NEWLINE} > converted");
        let run = swarm.run(&[], &line, &inputs);
        assert_eq!(run.code, Some(0), "job {number}: {}", run.stderr);
        let converted = swarm.work.path().join("converted");
        let is_correct = fs::read(&converted).unwrap() == swarm.copies_with_newline(&inputs);
        assert!(is_correct, "job {number}");
        fs::remove_file(converted).unwrap();
        fs::remove_file(swarm.work.path().join(&inputs[0])).unwrap();
    }

    assert!(swarm.node(nodes - 1).logs(&undelivered).unwrap() == early_output);
    for node in swarm.cluster.nodes() {
        assert!(directory_bytes(&node.dir().join("blobs")) <= budget);
    }
    assert_eq!(swarm.cluster.panics(), 0);
}

/// Submits inputs of three times the budget to eight nodes, and kills the submitter and one of them.
fn run_job_of_three_disks(budget: usize, file_bytes: usize) {
    let Some(mut swarm) = DataSwarm::start(9, |node| (node != SUBMITTER).then_some(budget)) else {
        return;
    };
    let inputs = swarm.write_inputs((3 * budget).div_ceil(file_bytes), file_bytes);
    let job = swarm.detach(&swarm.after_gate("cksum {}"), &inputs);

    swarm.cluster.node_mut(SUBMITTER).kill();
    swarm.cluster.node_mut(1).kill();
    swarm.open_gate();

    wait_until_done(swarm.node(2), &job);
    assert_eq!(swarm.node(2).logs(&job).unwrap(), swarm.checksums(&inputs));
    assert_eq!(swarm.cluster.panics(), 0);
}

/// Loses the disks of two nodes that have the same result, with time for repair in between. One job
/// has finished by then, and another has yet to run.
fn lose_two_disks(files: usize, file_bytes: usize) {
    let Some(mut swarm) = DataSwarm::start(5, |_| None) else {
        return;
    };
    let finished_inputs = swarm.write_inputs(files, file_bytes);
    let finished = swarm.detach(COPY_WITH_NEWLINE, &finished_inputs);
    wait_until_done(swarm.node(SUBMITTER), &finished);
    // Three nodes are killed below. A task that ran on each of them would exceed `retry.lost_max`.
    let pause = swarm.node(SUBMITTER).cli(&["pause"]).unwrap();
    pause.ensure_success().unwrap();
    let pending_inputs = swarm.write_inputs(files, file_bytes);
    let pending = swarm.detach(&swarm.after_gate("cksum {}"), &pending_inputs);
    let result_of =
        |input: &String| Hash::of(&swarm.copies_with_newline(std::slice::from_ref(input)));
    let results: Vec<Hash> = finished_inputs.iter().map(result_of).collect();
    let inputs = pending_inputs.iter().map(|it| Hash::of(&swarm.read(it)));
    let acknowledged: Vec<Hash> = inputs.chain(results.iter().copied()).collect();

    for victim in swarm.other_nodes_with(results[0]).into_iter().take(2) {
        swarm.cluster.node_mut(victim).kill();
        fs::remove_dir_all(swarm.node(victim).dir()).unwrap();
        wait_until("two copies besides the submitter's", DEADLINE * 3, || {
            let is_repaired = |hash: &Hash| swarm.other_nodes_with(*hash).len() >= 2;
            Ok(acknowledged.iter().all(is_repaired).then_some(()))
        })
        .unwrap();
        // Otherwise the last two nodes would be a minority, and assume a partition for minutes.
        let remove = ["remove", swarm.node(victim).id()];
        let removal = swarm.node(SUBMITTER).cli(&remove).unwrap();
        removal.ensure_success().unwrap();
    }
    swarm.cluster.node_mut(SUBMITTER).kill();
    swarm.open_gate();

    let survivor = swarm.cluster.running().next().unwrap();
    wait_until_done(survivor, &pending);
    let checksums = survivor.logs(&pending).unwrap();
    assert_eq!(checksums, swarm.checksums(&pending_inputs));
    assert!(survivor.logs(&finished).unwrap() == swarm.copies_with_newline(&finished_inputs));
    assert_eq!(swarm.cluster.panics(), 0);
}

fn wait_until_done(node: &NodeProcess, job: &str) {
    let shown = wait_until("the job to finish", DEADLINE * 5, || {
        Ok(Some(node.show(job)?).filter(|job| job.is_finished()))
    });
    assert!(
        shown.as_ref().is_ok_and(|it| it.state == JobState::Done),
        "{shown:?}\n{}",
        String::from_utf8_lossy(&node.cli(&["explain", job]).unwrap().stdout)
    );
}

fn directory_bytes(dir: &Path) -> usize {
    let entry_bytes = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => directory_bytes(&entry.path()),
        Ok(metadata) => usize::try_from(metadata.len()).unwrap(),
        Err(_) => 0,
    };
    fs::read_dir(dir).unwrap().flatten().map(entry_bytes).sum()
}

/// A closed swarm, and the directory from which its first node runs command lines.
struct DataSwarm {
    cluster: LocalCluster,
    work: TempDir,
    /// Shared with the tasks of all nodes.
    gate: TempDir,
}

impl DataSwarm {
    /// Starts nodes with these disk budgets in bytes; `None` is ample. Returns `None` if this
    /// machine cannot run commands.
    fn start(nodes: usize, budget_of: impl Fn(usize) -> Option<usize>) -> Option<Self> {
        let mut cluster = LocalCluster::empty(&find_swarm(None).unwrap(), 1).unwrap();
        let gate = tempfile::tempdir().unwrap();
        // An empty directory is not shared.
        fs::write(gate.path().join("marker"), "shared").unwrap();
        for number in 0..nodes {
            let node = cluster.add();
            let budget = budget_of(number).unwrap_or(2000 * MB);
            node.set_env("SWARM_DISK", format!("{budget}B"));
            node.set_env("SWARM_REPAIR_DELAY", "1s");
            node.set_env("SWARM_ALLOW_FOLDER", gate.path().to_str().unwrap());
        }
        cluster.start_all().unwrap();
        cluster.wait_members(nodes, DEADLINE).unwrap();
        if !cluster.node(SUBMITTER).offers_commands().unwrap() {
            swarm_test_support::skip_missing_prerequisite("no sandbox for native commands");
            return None;
        }
        Some(Self {
            cluster,
            work: tempfile::tempdir().unwrap(),
            gate,
        })
    }

    fn node(&self, number: usize) -> &NodeProcess {
        self.cluster.node(number)
    }

    /// Writes files with new random content, and returns their names.
    fn write_inputs(&self, count: usize, file_bytes: usize) -> Vec<String> {
        let write = |_| {
            let name = format!("input-{:016x}", fastrand::u64(..));
            let mut bytes = vec![0; file_bytes];
            fastrand::fill(&mut bytes);
            fs::write(self.work.path().join(&name), bytes).unwrap();
            name
        };
        (0..count).map(write).collect()
    }

    fn read(&self, name: &str) -> Vec<u8> {
        fs::read(self.work.path().join(name)).unwrap()
    }

    fn run(&self, options: &[&str], line: &str, inputs: &[String]) -> CommandOutput {
        let mut args = vec!["run", "--keep-order", "--ship", "never"];
        args.extend(options);
        args.extend([line, ":::"]);
        args.extend(inputs.iter().map(String::as_str));
        let submitter = self.node(SUBMITTER);
        submitter.cli_in(self.work.path(), &args).unwrap()
    }

    /// Submits a job, and returns its id once it is acknowledged.
    fn detach(&self, line: &str, inputs: &[String]) -> String {
        let options = ["--detach", "-o", "id"];
        let output = self.run(&options, line, inputs).ensure_success().unwrap();
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    /// Makes all tasks wait for [`Self::open_gate`], except the first, which `--detach` waits for.
    fn after_gate(&self, line: &str) -> String {
        let gate = self.gate.path().display();
        format!("until [ {{#}} = 1 ] || [ -e {gate}/open ]; do sleep 0.5; done; {line}")
    }

    fn open_gate(&self) {
        fs::write(self.gate.path().join("open"), "").unwrap();
    }

    /// The output of `cksum` for these inputs.
    fn checksums(&self, inputs: &[String]) -> Vec<u8> {
        let mut cksum = std::process::Command::new("cksum");
        let cksum = cksum.args(inputs).current_dir(&self.work);
        cksum.output().unwrap().stdout
    }

    /// The output of [`COPY_WITH_NEWLINE`] for these inputs.
    fn copies_with_newline(&self, inputs: &[String]) -> Vec<u8> {
        let parts = inputs.iter().flat_map(|it| [vec![b'\n'], self.read(it)]);
        parts.collect::<Vec<_>>().concat()
    }

    /// The running nodes other than the submitter that have a blob on their disk.
    fn other_nodes_with(&self, hash: Hash) -> Vec<usize> {
        let name = hash.to_hex();
        let path = Path::new("blobs").join(&name[..2]).join(&name);
        let others = self.cluster.running().filter(|it| it.number() != SUBMITTER);
        let holders = others.filter(|node| node.dir().join(&path).exists());
        holders.map(NodeProcess::number).collect()
    }
}
