//! Tests of commands that are restarted from their checkpoints.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::support::{TestDir, TestNode, eventually, machine_has_sandbox};

/// Saves its state and then hangs, so it only ends if it is restarted from a checkpoint. The state
/// appears at once: on a stalled machine, a checkpoint could otherwise hold its empty directory.
const TWO_HALVES: &str = r#"
    if [ -e state/half ]; then
        echo second; echo second >&2; echo second >> out.txt
        cat /tmp/scratch >> out.txt
        test ! -e deleted
    else
        echo first; echo first >&2; echo first >> out.txt
        echo scratch > /tmp/scratch
        rm -f deleted
        mkdir new; echo saved > new/half; mv new state
        sleep 600
    fi
"#;
const TWO_HALVES_FILE: &str = "first\nsecond\nscratch\n";

/// Extends a hash chain by one link a second, and saves its state at every tenth. After a crash it
/// discards the lines that are newer than its state.
const HASH_CHAIN: &str = r#"
    read -r step link 2>/dev/null < state || { step=0; link=seed; }
    touch out.txt; head -n $step out.txt > kept; mv kept out.txt
    while [ $step -lt $1 ]; do
        sleep $2
        step=$((step + 1)); link=$(echo $link | sha256sum | cut -c -64)
        echo $step $link >> out.txt
        if [ $((step % 10)) = 0 ]; then
            head -c 5000000 /dev/urandom > ballast
            echo $step $link > state.new; mv state.new state
        fi
    done
"#;

#[test]
fn task_of_a_killed_node_continues_from_its_checkpoint() {
    let Some(swarm) = TwoNodes::start() else {
        return;
    };
    let script = format!("head -c 1000000 /dev/urandom > /tmp/ballast\n{TWO_HALVES}");
    submit(&swarm.anna, &script, "every = '1s'", "");
    wait_for_checkpoint(&swarm.anna, 0);
    swarm.ben_node.signal(Signal::KILL);
    swarm.anna.succeed(&["resume"]);
    assert_both_halves_ran(&swarm.anna);
    eventually("the checkpoint is deleted", || {
        directory_size(&swarm.anna.data_dir().join("blobs")) < 1_000_000
    });
}

#[test]
fn pause_and_drain_take_a_checkpoint_before_the_interval_has_passed() {
    for command in ["pause", "drain"] {
        let Some(swarm) = TwoNodes::start() else {
            return;
        };
        // The marker follows the state, and a released task is only awaited after a second.
        let script = TWO_HALVES.replace("sleep 600", "sleep 1; echo hanging; sleep 600");
        submit(&swarm.anna, &script, "every = '1h'", "");
        wait_for_output(&swarm.anna, "hanging");
        swarm.anna.succeed(&["resume"]);
        match command {
            "pause" => swarm.ben.succeed(&["pause"]),
            // The handoff of other data may not fit into so short a timeout, which does not matter here.
            _ => swarm
                .ben
                .swarm(&["drain", "--drain-timeout", "1s"])
                .finish(),
        };
        assert_both_halves_ran(&swarm.anna);
    }
}

#[test]
fn run_continues_a_command_with_its_files_and_output() {
    let Some(swarm) = TwoNodes::start() else {
        return;
    };
    let anna = &swarm.anna;
    fs::create_dir(anna.path("work")).unwrap();
    anna.write("work/halves.sh", TWO_HALVES);
    anna.write("work/deleted", "");
    let run = anna
        .shell("cd work; swarm run --once --checkpoint state --checkpoint-every 1s sh halves.sh");
    wait_for_checkpoint(anna, 0);
    swarm.ben_node.signal(Signal::KILL);
    anna.succeed(&["resume"]);

    let output = run.finish();
    assert_eq!(
        (output.code, &*output.stdout),
        (0, "first\nsecond\n"),
        "{output:?}"
    );
    assert!(output.stderr.contains("first\nsecond\n"), "{output:?}");
    assert_eq!(anna.read("work/out.txt"), TWO_HALVES_FILE);
    assert!(!anna.path("work/deleted").exists());
}

#[test]
fn damaged_checkpoint_falls_back_to_the_previous_one() {
    let Some(swarm) = TwoNodes::start() else {
        return;
    };
    let script = r#"
        case $(cat state 2>/dev/null) in
            good) echo recovered | tee out.txt ;;
            damaged) exit 1 ;;
            *) echo started; echo good > state; sleep 12; echo damaged > state; sleep 600 ;;
        esac
    "#;
    submit(&swarm.anna, script, "every = '1s'", "retry.max = 0");
    wait_for_checkpoint(&swarm.anna, 12_000);
    swarm.ben_node.signal(Signal::KILL);
    swarm.anna.succeed(&["resume"]);
    swarm.anna.succeed(&["wait", "@last"]);
    let logs = swarm.anna.succeed(&["logs", "@last"]).stdout;
    assert_eq!(logs, "started\nrecovered\n");
}

#[test]
fn retry_continues_a_task_that_timed_out() {
    let dir = TestDir::closed();
    if !machine_has_sandbox() {
        return;
    }
    let _node = TestNode::start(&dir);
    submit(
        &dir,
        TWO_HALVES,
        "every = '1h'",
        "timeout = '3s'\nretry.max = 0",
    );
    assert_eq!(dir.swarm(&["wait", "@last"]).finish().code, 3);
    dir.succeed(&["retry", "@last", "--failed"]);
    assert_both_halves_ran(&dir);
}

#[test]
fn checkpoint_beyond_the_size_limit_fails_the_task() {
    let dir = TestDir::closed();
    if !machine_has_sandbox() {
        return;
    }
    let _node = TestNode::start(&dir);
    let script = "head -c 2000000 /dev/urandom > state; sleep 600";
    submit(&dir, script, "every = '1s', max_size = '1MiB'", "");
    assert_eq!(dir.swarm(&["wait", "@last"]).finish().code, 3);
    let explanation = dir.swarm(&["explain", "@last"]).finish().stdout;
    assert!(
        explanation.contains("`checkpoint.max_size`"),
        "{explanation}"
    );
}

#[test]
#[ignore = "takes 13 minutes"]
fn long_program_finishes_although_its_node_is_killed_every_two_minutes() {
    const KILL_INTERVAL: Duration = Duration::from_secs(120);
    /// Ten checkpoints, of the sixty that are taken.
    const DISK_BYTES_MAX: u64 = 50_000_000;
    const NAMES: [&str; 3] = ["anna", "ben", "cleo"];

    let dirs = NAMES.map(|_| TestDir::closed());
    let start = |at: usize| TestNode::start_with(&dirs[at], &["--name", NAMES[at]]);
    let mut nodes = vec![start(0)];
    for at in 1..NAMES.len() {
        nodes.push(join(&dirs[0], &dirs[at], NAMES[at]));
    }
    let script = format!("set -- 600 1\n{HASH_CHAIN}");
    submit(&dirs[0], &script, "every = '10s'", "");

    let started_at = Instant::now();
    let (mut kills, mut peak_bytes) = (0, 0);
    let explain = || dirs[0].swarm(&["explain", "@last"]).finish().stdout;
    let is_running =
        || dirs[0].succeed(&["show", "@last", "-o", "json"]).json()["state"] == "running";
    while is_running() {
        assert!(started_at.elapsed() < KILL_INTERVAL * 10, "{}", explain());
        let held = dirs
            .iter()
            .map(|dir| directory_size(&dir.data_dir().join("blobs")));
        peak_bytes = held.fold(peak_bytes, u64::max);

        let explanation = explain();
        let worker = NAMES.iter().position(|name| explanation.contains(name));
        if let Some(at) = worker.filter(|_| started_at.elapsed() >= KILL_INTERVAL * (kills + 1)) {
            nodes[at].signal(Signal::KILL);
            nodes.remove(at).process.finish();
            nodes.insert(at, start(at));
            kills += 1;
        }
        std::thread::sleep(Duration::from_secs(1));
    }
    eprintln!(
        "finished in {:?} after {kills} kills; a node held at most {peak_bytes} bytes",
        started_at.elapsed()
    );

    dirs[0].succeed(&["get", "@last", "results"]);
    dirs[0].write("chain.sh", HASH_CHAIN);
    assert_eq!(dirs[0].shell("sh chain.sh 600 0").finish().code, 0);
    assert_eq!(downloaded_file(&dirs[0]), dirs[0].read("out.txt"));
    assert!(kills >= 5 && peak_bytes <= DISK_BYTES_MAX);
}

/// A swarm in which only `ben` works, until `anna` is resumed.
struct TwoNodes {
    _anna_node: TestNode,
    ben_node: TestNode,
    anna: TestDir,
    ben: TestDir,
}

impl TwoNodes {
    fn start() -> Option<Self> {
        if !machine_has_sandbox() {
            return None;
        }
        let (anna, ben) = (TestDir::closed(), TestDir::closed());
        let anna_node = TestNode::start_with(&anna, &["--name", "anna"]);
        anna.succeed(&["pause"]);
        Some(Self {
            ben_node: join(&anna, &ben, "ben"),
            _anna_node: anna_node,
            anna,
            ben,
        })
    }
}

fn join(member: &TestDir, dir: &TestDir, name: &str) -> TestNode {
    let invitation = member.succeed(&["invite", "-o", "id"]).stdout;
    let node = TestNode::start_with(dir, &["--name", name, "--bootstrap", invitation.trim()]);
    eventually("the node has joined", || {
        member.succeed(&["nodes"]).stdout.contains(name)
    });
    node
}

/// Submits `script` as a task whose checkpoints are triggered by the path `state`.
fn submit(dir: &TestDir, script: &str, checkpoint_keys: &str, other_keys: &str) {
    let job = format!(
        "name = 'long'\n[task.t]\ncommand = ['sh', '/in/script.sh']\ninputs.'script.sh'.file = 'script.sh'\n\
         checkpoint = {{ path = 'state', {checkpoint_keys} }}\noutputs = ['out.txt']\n{other_keys}"
    );
    dir.write("script.sh", script);
    dir.write("job.toml", &job);
    dir.succeed(&["submit", "job.toml"]);
}

/// Waits until the last job has a checkpoint that was taken after more than `run_ms`.
fn wait_for_checkpoint(dir: &TestDir, run_ms: u64) {
    eventually("a checkpoint is recorded", || {
        let output = dir.swarm(&["explain", "@last", "-o", "json"]).finish();
        !output.stdout.is_empty()
            && output.json()["reasons"][0]["checkpoint"]["run_ms"].as_u64() > Some(run_ms)
    });
}

fn wait_for_output(dir: &TestDir, expected: &str) {
    let mut follow = dir.swarm(&["logs", "@last", "--follow"]);
    let lines = follow.stdout.as_ref().unwrap();
    while lines.recv_timeout(crate::support::DEADLINE).unwrap().trim() != expected {}
    follow.child.kill().unwrap();
}

fn assert_both_halves_ran(dir: &TestDir) {
    dir.succeed(&["wait", "@last"]);
    let logs = dir.succeed(&["logs", "@last"]).stdout;
    assert!(
        logs.starts_with("first\n") && logs.contains("second\n"),
        "{logs}"
    );
    dir.succeed(&["get", "@last", "results"]);
    assert_eq!(downloaded_file(dir), TWO_HALVES_FILE);
}

fn downloaded_file(dir: &TestDir) -> String {
    dir.shell("find results -name out.txt -exec cat {} +")
        .finish()
        .stdout
}

/// The size of all files below `path`, which may disappear meanwhile.
fn directory_size(path: &Path) -> u64 {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    let sizes = entries.filter_map(|entry| match entry.metadata().ok()? {
        metadata if metadata.is_dir() => Some(directory_size(&entry.path())),
        metadata => Some(metadata.len()),
    });
    sizes.sum()
}
