//! Blob tests with real processes: interrupted transfers, corrupt files, concurrent garbage
//! collection, and many readers.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

use swarm_api::view::{BlobScrubStatus, GcReport};
use swarm_protocol::JobState;
use swarm_simulation::cluster::{DEADLINE, LocalCluster, NodeProcess, find_swarm, wait_until};
use swarm_simulation::damage::{
    JobFixture, JobFixtureParams, OutputComparisonResult, verify_outputs,
};
use tempfile::TempDir;

const BLOB_BYTES: usize = 24 << 20;
/// Upload rate limit that makes a fetch last long enough to inject a fault.
const SLOW_UPLOAD_RATE: &str = "6MB";
/// The most unverified bytes that can be in flight, and so lost, when a process is killed.
const LOST_BYTES_MAX: u64 = 1 << 20;
/// How long a job may take. Generous, because the machine may be compiling at the same time.
const JOB_DEADLINE: Duration = Duration::from_secs(300);
/// Upper bound on the ratio of transferred bytes to blob size, which hash proofs raise above 1.
const PROOF_OVERHEAD_FACTOR: f64 = 1.01;

#[test]
fn fetch_continues_from_second_source_when_first_is_killed() {
    let mut fixture = BlobTransferFixture::new(3);
    let hash = fixture.put(&[0, 1]);
    let get = fixture.spawn_get(2, &hash);
    fixture.wait_received(2, 6 << 20);
    fixture.cluster.node_mut(0).kill();
    fixture.assert_download_succeeds(get);
    assert!(
        fixture.received_bytes(2) as f64
            <= BLOB_BYTES as f64 * PROOF_OVERHEAD_FACTOR + LOST_BYTES_MAX as f64
    );
    assert_eq!(fixture.cluster.panics(), 0);
}

#[test]
fn fetch_resumes_from_disk_after_receiver_is_killed() {
    let mut fixture = BlobTransferFixture::new(2);
    let hash = fixture.put(&[0]);
    let mut get = fixture.spawn_get(1, &hash);
    fixture.wait_received(1, 8 << 20);
    let before = fixture.received_bytes(1);
    fixture.cluster.node_mut(1).kill();
    get.wait().unwrap();
    fixture.cluster.node_mut(1).start().unwrap();
    fixture.cluster.wait_members(2, DEADLINE).unwrap();
    let get = fixture.spawn_get(1, &hash);
    fixture.assert_download_succeeds(get);
    let after_restart = fixture.received_bytes(1) as f64;
    // The download must resume instead of starting over. `before` was measured slightly before the
    // kill, but bytes that arrived in between only lower the amount fetched after the restart, so
    // the bound holds.
    assert!(
        after_restart
            <= (BLOB_BYTES as u64 + LOST_BYTES_MAX - before) as f64 * PROOF_OVERHEAD_FACTOR,
        "received {before} bytes before the restart and {after_restart} after"
    );
    assert_eq!(fixture.cluster.panics(), 0);
}

#[test]
fn shared_input_is_transferred_once_per_node() {
    const NODES: usize = 3;
    const INPUT_BYTES: usize = 20 << 20;
    let mut cluster = LocalCluster::empty(&find_swarm(None).unwrap(), 2).unwrap();
    (0..NODES).for_each(|_| _ = cluster.add());
    cluster.start_all().unwrap();
    cluster.wait_members(NODES, DEADLINE).unwrap();
    let files = tempfile::tempdir().unwrap();
    let input = random_file(&files.path().join("shared.bin"), INPUT_BYTES);
    fs::write(
        files.path().join("head.wasm"),
        wat::parse_str(HEAD_WAT).unwrap(),
    )
    .unwrap();
    let task =
        "wasm = \"head.wasm\"\narray = \"0..10000\"\ninputs.shared = { file = \"shared.bin\" }\n";
    fs::write(
        files.path().join("job.toml"),
        format!("name = \"shared\"\n[task.head]\n{task}"),
    )
    .unwrap();

    let started_at = Instant::now();
    let job = cluster
        .node(0)
        .submit(&files.path().join("job.toml"))
        .unwrap();
    wait_until("the job to finish", JOB_DEADLINE, || {
        Ok(cluster.node(0).show(&job)?.is_finished().then_some(()))
    })
    .unwrap();
    let elapsed = started_at.elapsed();
    let done = cluster.node(0).show(&job).unwrap();
    assert_eq!((done.state, done.done), (JobState::Done, 10_000));
    assert_eq!(
        cluster.node(2).logs(&job).unwrap(),
        input[..8].repeat(10_000)
    );
    let received: Vec<u64> = cluster
        .nodes()
        .iter()
        .map(|node| node.status().unwrap().transfers.received_bytes)
        .collect();
    let times: Vec<String> = received
        .iter()
        .map(|got| format!("{:.3}", *got as f64 / INPUT_BYTES as f64))
        .collect();
    println!(
        "10,000 tasks in {elapsed:.1?}; each node received the input {} times",
        times.join(", ")
    );
    let all: u64 = received.iter().sum();
    // Chunk groups that are overdue on a busy machine are also requested from a second source, so
    // the total may exceed two copies, but not by a whole one.
    assert_eq!(all / INPUT_BYTES as u64, 2, "{received:?}");
    assert_eq!(cluster.panics(), 0);
}

#[test]
fn submitter_sends_each_input_once() {
    const NODES: usize = 3;
    const PHOTOS: usize = 30;
    const PHOTO_BYTES: usize = 1_000_000;
    let mut cluster = LocalCluster::empty(&find_swarm(None).unwrap(), 1).unwrap();
    (0..NODES).for_each(|_| cluster.add().set_env("SWARM_DISK", "1GiB"));
    // Otherwise the job could finish before all inputs have left the submitter.
    cluster.node_mut(0).set_slots(0);
    cluster.start_all().unwrap();
    cluster.wait_members(NODES, DEADLINE).unwrap();
    let files = tempfile::tempdir().unwrap();
    for number in 0..PHOTOS {
        random_file(&files.path().join(format!("{number}.jpg")), PHOTO_BYTES);
    }
    let module = wat::parse_str(HEAD_WAT).unwrap();
    fs::write(files.path().join("head.wasm"), module).unwrap();
    let job_file = files.path().join("job.toml");
    fs::write(&job_file, PHOTOS_JOB_FILE).unwrap();

    let submitter = cluster.node(0);
    let job = submitter.submit(&job_file).unwrap();
    wait_until("the job to finish", JOB_DEADLINE, || {
        Ok(submitter.show(&job)?.is_finished().then_some(()))
    })
    .unwrap();

    assert_eq!(submitter.show(&job).unwrap().state, JobState::Done);
    let input_bytes = (PHOTOS * PHOTO_BYTES) as u64;
    // On a busy machine, the submitter may replace a holder that is slow to respond.
    let sent_bytes = submitter.status().unwrap().transfers.sent_bytes;
    assert!(
        (input_bytes..=input_bytes * 13 / 10).contains(&sent_bytes),
        "the submitter sent {sent_bytes} bytes for {input_bytes} bytes of inputs"
    );
    assert_eq!(cluster.panics(), 0);
}

const PHOTOS_JOB_FILE: &str = r#"name = "photos"
[task.head]
wasm = "head.wasm"
each = { files = "*.jpg" }
inputs.shared = { item = true }
"#;

/// A WASI module that prints the first 8 bytes of `/in/shared`.
const HEAD_WAT: &str = r#"(module
  (import "wasi_snapshot_preview1" "fd_read" (func $fd_read (param i32 i32 i32 i32) (result i32)))
  (import "wasi_snapshot_preview1" "fd_write" (func $fd_write (param i32 i32 i32 i32) (result i32)))
  (import "wasi_snapshot_preview1" "path_open"
    (func $path_open (param i32 i32 i32 i32 i32 i64 i64 i32 i32) (result i32)))
  (memory (export "memory") 1)
  (data (i32.const 64) "shared")
  (func (export "_start")
    (i32.store (i32.const 0) (i32.const 128))
    (i32.store (i32.const 4) (i32.const 8))
    (if (call $path_open (i32.const 3) (i32.const 0) (i32.const 64) (i32.const 6) (i32.const 0)
        (i64.const 2) (i64.const 0) (i32.const 0) (i32.const 16)) (then unreachable))
    (if (call $fd_read (i32.load (i32.const 16)) (i32.const 0) (i32.const 1) (i32.const 20)) (then unreachable))
    (if (call $fd_write (i32.const 1) (i32.const 0) (i32.const 1) (i32.const 20)) (then unreachable))))"#;

#[test]
fn corrupt_blob_is_refetched_or_reported_as_lost() {
    let mut cluster = LocalCluster::empty(&find_swarm(None).unwrap(), 1).unwrap();
    cluster.add();
    cluster.add().set_env("SWARM_SCRUB_EVERY", "1s");
    cluster.start_all().unwrap();
    cluster.wait_members(2, DEADLINE).unwrap();
    let files = tempfile::tempdir().unwrap();
    let cli = |node: usize, args: &[&str]| cluster.node(node).cli(args).unwrap();
    let put = |node: usize, file: &str, len: usize| {
        let path = files.path().join(file);
        random_file(&path, len);
        String::from_utf8(
            cli(node, &["blob", "put", path.to_str().unwrap()])
                .ensure_success()
                .unwrap()
                .stdout,
        )
        .unwrap()
    };

    // A node without periodic scrubbing detects the corruption when asked to verify the blob.
    let shared = put(0, "shared", 3 << 20).trim().to_owned();
    let other = put(0, "other", 1000).trim().to_owned();
    flip_a_byte(&blob_path(cluster.node(0), &other));
    let verified = cli(0, &["blob", "verify", &other]);
    assert!(
        verified.code == Some(11) && verified.stderr.contains("was corrupt on disk"),
        "{verified:?}"
    );

    // A node with periodic scrubbing detects and repairs the corruption by itself.
    cli(1, &["blob", "pin", &shared]).ensure_success().unwrap();
    flip_a_byte(&blob_path(cluster.node(1), &shared));
    let scrub = |node: usize| Ok(cluster.node(node).status()?.scrub);
    wait_until("the blob to be repaired", DEADLINE * 2, || {
        scrub(1).map(|scrub: BlobScrubStatus| (scrub.repaired == 1).then_some(()))
    })
    .unwrap();
    cli(1, &["blob", "verify", &shared])
        .ensure_success()
        .unwrap();
    assert_eq!(
        fs::read(blob_path(cluster.node(1), &shared)).unwrap(),
        fs::read(files.path().join("shared")).unwrap()
    );

    // A corrupt blob without another copy is reported as lost and is never served.
    let only = put(1, "only", 1 << 20).trim().to_owned();
    cli(1, &["blob", "pin", &only]).ensure_success().unwrap();
    flip_a_byte(&blob_path(cluster.node(1), &only));
    let hex = only.strip_prefix("blake3:").unwrap().to_owned();
    wait_until("the blob to be reported as lost", DEADLINE * 3, || {
        scrub(1).map(|scrub| (scrub.lost == [hex.clone()]).then_some(()))
    })
    .unwrap();
    assert!(
        String::from_utf8(cli(1, &["status"]).stdout)
            .unwrap()
            .contains("corrupt, and no other node has a copy")
    );
    for node in [0, 1] {
        let got = cli(node, &["blob", "get", &only]);
        assert!(got.code == Some(5) && got.stdout.is_empty(), "{got:?}");
    }
    // The lost blob is repaired once another node has a copy.
    cli(
        0,
        &["blob", "put", files.path().join("only").to_str().unwrap()],
    )
    .ensure_success()
    .unwrap();
    wait_until("the lost blob to be recovered", DEADLINE * 3, || {
        scrub(1).map(|scrub| scrub.lost.is_empty().then_some(()))
    })
    .unwrap();
    cli(1, &["blob", "verify", &only]).ensure_success().unwrap();
    assert_eq!(cluster.panics(), 0);
}

#[test]
fn gc_keeps_blobs_of_running_jobs() {
    const JOBS: u64 = 12;
    /// The garbage collection grace period. Longer than the time from a job's last upload to its
    /// acknowledgement on a loaded machine, but shorter than all jobs together.
    const GRACE: &str = "8s";
    /// Twenty tasks of about 100 ms each, whose inputs and outputs are blobs.
    const SHAPE: JobFixtureParams = JobFixtureParams {
        name: "kept",
        tasks: 20,
        rounds: 75_000_000,
        marker: '\n',
        blobs: true,
    };
    let mut cluster = LocalCluster::empty(&find_swarm(None).unwrap(), 2).unwrap();
    (0..3).for_each(|_| cluster.add().set_env("SWARM_GC_GRACE", GRACE));
    cluster.start_all().unwrap();
    cluster.wait_members(3, DEADLINE).unwrap();
    let files = tempfile::tempdir().unwrap();
    let stop = AtomicBool::new(false);
    let removed = AtomicU64::new(0);
    let collect = |node: &NodeProcess| {
        while !stop.load(Ordering::Relaxed) {
            let collected: GcReport = node
                .cli(&["blob", "gc", "--grace", GRACE, "-o", "json"])
                .unwrap()
                .json()
                .unwrap();
            removed.fetch_add(collected.removed, Ordering::Relaxed);
        }
    };
    thread::scope(|scope| {
        let _stop_guard = StopFlagGuard(&stop);
        cluster
            .nodes()
            .iter()
            .for_each(|node| _ = scope.spawn(move || collect(node)));
        let mut jobs = Vec::new();
        for number in 0..JOBS {
            let dir = files.path().join(number.to_string());
            let work = JobFixture::write(&dir, SHAPE, number).unwrap();
            let node = cluster.node(number as usize % 3);
            jobs.push((node.submit(&work.job_file()).unwrap(), work));
            random_file(&dir.join("loose"), 5000);
            node.cli(&[
                "blob".as_ref(),
                "put".as_ref(),
                dir.join("loose").as_os_str(),
            ])
            .unwrap()
            .ensure_success()
            .unwrap();
        }
        // Unused blobs are removed, while used blobs of the same age stay.
        let is_collected = || removed.load(Ordering::Relaxed) >= JOBS;
        wait_until("unused blobs to be collected", DEADLINE * 3, || {
            Ok(is_collected().then_some(()))
        })
        .unwrap();
        for (number, (job, work)) in jobs.iter().enumerate() {
            let node = cluster.node((number + 1) % 3);
            wait_until("a job to finish", JOB_DEADLINE, || {
                Ok(node.show(job)?.is_finished().then_some(()))
            })
            .unwrap();
            let result = verify_outputs(node, job, work).unwrap();
            assert!(
                matches!(result, OutputComparisonResult::Correct),
                "{result:?}"
            );
        }
    });
    println!("{} blobs were collected meanwhile", removed.into_inner());
    assert_eq!(cluster.panics(), 0);
}

/// Sets a stop flag when dropped, so that scoped threads exit even if the test panics.
struct StopFlagGuard<'a>(&'a AtomicBool);

impl Drop for StopFlagGuard<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Returns the path of a blob in a node's data directory.
fn blob_path(node: &NodeProcess, hash: &str) -> PathBuf {
    let hex = hash.strip_prefix("blake3:").unwrap();
    node.dir().join("blobs").join(&hex[..2]).join(hex)
}

fn flip_a_byte(path: &Path) {
    let mut bytes = fs::read(path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(path, bytes).unwrap();
}

fn random_file(path: &Path, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    fastrand::fill(&mut bytes);
    fs::write(path, &bytes).unwrap();
    bytes
}

/// A cluster with rate-limited uploads, and a random file to transfer.
struct BlobTransferFixture {
    cluster: LocalCluster,
    program: PathBuf,
    files: TempDir,
}

impl BlobTransferFixture {
    fn new(nodes: usize) -> Self {
        let program = find_swarm(None).unwrap();
        let mut cluster = LocalCluster::empty(&program, 1).unwrap();
        for _ in 0..nodes {
            cluster.add().set_env("SWARM_UPLOAD_RATE", SLOW_UPLOAD_RATE);
        }
        cluster.start_all().unwrap();
        cluster.wait_members(nodes, DEADLINE).unwrap();
        let files = tempfile::tempdir().unwrap();
        random_file(&files.path().join("file"), BLOB_BYTES);
        Self {
            cluster,
            program,
            files,
        }
    }

    /// Stores the test file on `nodes` and returns its hash.
    fn put(&self, nodes: &[usize]) -> String {
        let file = self.files.path().join("file");
        let put = |node: &usize| {
            self.cluster
                .node(*node)
                .cli(&["blob".as_ref(), "put".as_ref(), file.as_os_str()])
        };
        let hashes: Vec<_> = nodes
            .iter()
            .map(|node| put(node).unwrap().ensure_success().unwrap().stdout)
            .collect();
        String::from_utf8(hashes[0].clone())
            .unwrap()
            .trim()
            .to_owned()
    }

    /// Spawns `swarm blob get` against `node`.
    fn spawn_get(&self, node: usize, hash: &str) -> Child {
        let mut command = Command::new(&self.program);
        command
            .arg("--node")
            .arg(self.cluster.node(node).dir())
            .args(["blob", "get", hash, "--force"]);
        command
            .arg(self.download_path())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap()
    }

    fn download_path(&self) -> PathBuf {
        self.files.path().join("copy")
    }

    fn received_bytes(&self, node: usize) -> u64 {
        self.cluster
            .node(node)
            .status()
            .unwrap()
            .transfers
            .received_bytes
    }

    fn wait_received(&self, node: usize, bytes: u64) {
        wait_until("part of the blob to arrive", DEADLINE, || {
            Ok((self.received_bytes(node) >= bytes).then_some(()))
        })
        .unwrap();
    }

    fn assert_download_succeeds(&self, mut get: Child) {
        let status = wait_until("the download to finish", DEADLINE, || {
            Ok(get.try_wait().unwrap())
        })
        .unwrap();
        assert!(status.success());
        assert!(have_same_content(
            &self.files.path().join("file"),
            &self.download_path()
        ));
    }
}

fn have_same_content(one: &Path, other: &Path) -> bool {
    fs::read(one).unwrap() == fs::read(other).unwrap()
}
