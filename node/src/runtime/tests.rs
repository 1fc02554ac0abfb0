use std::path::Path;
use std::time::Duration;

use ed25519_dalek::SigningKey;
use swarm_api::{RemoteNodeClient, SOCKET_NAME};
use swarm_jobfile as jobfile;
use swarm_jobfile::{JobFileError, JobReadyToSign};
use swarm_protocol::lattice::TerminalTaskState;
use swarm_protocol::modules::{ModuleVersion, ModuleVersionMetadata};
use swarm_protocol::{
    AttemptStatus, CapturedOutputContent, Hash, JobId, JobOptions, JobSpec, JobState,
    PROTOCOL_VERSION, RetryPolicy, ShardId, SignedJob, StageSpec, StoreWrite, TaskArray, codec,
};
use swarm_store::{RocksStore, Store};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::Notify;

use super::*;
use crate::blobs::BlobUnavailable;
use crate::handle::UserRequestError;
use crate::runner::test_host_command;

const DEADLINE: Duration = Duration::from_secs(60);

#[tokio::test]
async fn single_node_runs_a_job() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let job = submit(node.handle(), 100).await;
    assert_eq!(wait_for_job(node.handle(), job).await, JobState::Done);
    assert_eq!(
        stdouts(node.handle(), job).await,
        vec![(100, "hello\n".to_owned())]
    );
    node.shutdown().await;
}

#[tokio::test]
async fn embedded_node_runs_jobs_without_listening() {
    let dir = tempfile::tempdir().unwrap();
    let node = NodeRuntime::start(embedded(dir.path())).await.unwrap();
    let job = submit(node.handle(), 3).await;
    assert_eq!(wait_for_job(node.handle(), job).await, JobState::Done);
    assert_eq!(node.handle().addresses(), Vec::<String>::new());
    node.shutdown().await;
}

#[tokio::test]
async fn long_poll_waits_for_the_job_and_returns_its_results() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let job = submit(node.handle(), 100).await.to_hex();
    let mut socket = UnixStream::connect(dir.path().join(SOCKET_NAME))
        .await
        .unwrap();
    let request = format!(
        "GET /v1/jobs/{job}/tasks?wait_ms=50000 HTTP/1.1\r\nhost: swarm\r\nconnection: close\r\n\r\n"
    );
    socket.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    with_deadline(socket.read_to_string(&mut response))
        .await
        .unwrap();
    assert!(
        response.contains(r#""state":"done""#) && !response.contains(r#""state":null"#),
        "{response}"
    );
    node.shutdown().await;
}

#[tokio::test]
async fn job_survives_a_core_panic() {
    let dir = tempfile::tempdir().unwrap();
    let (node, trigger_panic) = start_with_panic_trigger(dir.path()).await;
    let before = submit(node.handle(), 10).await;
    wait_for_job(node.handle(), before).await;
    trigger_panic.notify_one();
    let after = submit_with_retry(node.handle(), 10).await;
    assert_eq!(wait_for_job(node.handle(), before).await, JobState::Done);
    assert_eq!(wait_for_job(node.handle(), after).await, JobState::Done);
    node.shutdown().await;
}

#[tokio::test]
async fn data_directory_is_locked_against_a_second_node() {
    let dir = tempfile::tempdir().unwrap();
    let first = start(dir.path()).await;
    let second = NodeRuntime::start(embedded(dir.path())).await;
    assert!(matches!(second, Err(NodeStartError::Locked { dir: locked }) if locked == dir.path()));
    first.shutdown().await;
    start(dir.path()).await.shutdown().await;
}

#[tokio::test]
async fn identity_and_jobs_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let first = start(dir.path()).await;
    let node = first.handle().node();
    let job = submit(first.handle(), 3).await;
    wait_for_job(first.handle(), job).await;
    first.shutdown().await;

    let again = start(dir.path()).await;
    assert_eq!(again.handle().node(), node);
    assert_eq!(wait_for_job(again.handle(), job).await, JobState::Done);
    assert_eq!(
        stdouts(again.handle(), job).await,
        vec![(3, "hello\n".to_owned())]
    );
    again.shutdown().await;
}

#[tokio::test]
async fn node_refuses_to_start_on_records_from_a_newer_version() {
    let dir = tempfile::tempdir().unwrap();
    start(dir.path()).await.shutdown().await;
    let key = SigningKey::from_bytes(&[1; 32]);
    let job = spec(Hash::of(b""), Hash::of(b""), 1);
    let submitter = NodeId::from_bytes(key.verifying_key().to_bytes());
    let job = SignedJob::sign(
        &JobSpec {
            version: PROTOCOL_VERSION + 1,
            submitter,
            ..job
        },
        &key,
    )
    .unwrap();
    let mut records = RocksStore::open(&dir.path().join("db")).unwrap();
    records
        .commit(&[StoreWrite::put(
            Table::Jobs,
            job.id().as_bytes(),
            codec::encode(&job),
        )])
        .unwrap();
    drop(records);
    assert!(matches!(
        NodeRuntime::start(embedded(dir.path())).await,
        Err(NodeStartError::NewerVersion { .. })
    ));
}

#[tokio::test]
async fn job_with_missing_blobs_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let absent = Hash::of(b"absent");
    let list = node
        .handle()
        .put_blob(codec::encode(&vec![absent]))
        .await
        .unwrap();
    let refused = node
        .handle()
        .submit_spec(spec(absent, list, 1), Default::default())
        .await;
    assert!(
        matches!(refused, Err(UserRequestError::Fetch(BlobUnavailable::NoSource { hash, .. })) if hash == absent)
    );
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn job_can_reference_a_published_module() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let handle = node.handle();
    let wasm = wat::parse_str("(module (memory (export \"memory\") 1) (func (export \"_start\")))")
        .unwrap();
    let wasm = handle.put_blob(wasm).await.unwrap();
    handle
        .publish_module(module_record(wasm, "1.0.0"))
        .await
        .unwrap();
    let text =
        |name: &str| format!("name = \"named\"\n[task.x]\nwasm = \"{name}\"\narray = \"0..3\"\n");
    let job = parse(handle, text("sh.example.rest@1")).await.unwrap();
    handle.store_blobs(job.blobs).await.unwrap();
    let id = handle
        .submit_spec(job.spec, Default::default())
        .await
        .unwrap()
        .job;
    assert_eq!(wait_for_job(handle, id).await, JobState::Done);
    for (name, expected) in [
        (
            "sh.example.rest@3",
            "no version of `sh.example.rest` matches",
        ),
        ("sh.example.other@1", "no module `sh.example.other`"),
    ] {
        let refused = parse(handle, text(name)).await.unwrap_err();
        assert!(refused.to_string().contains(expected), "{name}: {refused}");
    }
    node.shutdown().await;
}

#[tokio::test]
async fn regular_file_as_data_directory_is_rejected() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let refused = NodeRuntime::start(embedded(file.path())).await;
    assert!(matches!(refused, Err(NodeStartError::DataDir { .. })));
}

#[tokio::test]
async fn two_nodes_share_a_job_and_both_serve_its_results() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let [first, second] = start_pair(&dirs, 2).await;
    let job = submit(first.handle(), 300).await;
    for node in [&first, &second] {
        assert_eq!(wait_for_job(node.handle(), job).await, JobState::Done);
        assert_eq!(
            stdouts(node.handle(), job)
                .await
                .iter()
                .map(|(count, _)| count)
                .sum::<u32>(),
            300
        );
    }
    second.shutdown().await;
    first.shutdown().await;
}

#[tokio::test]
async fn waiting_job_and_its_module_are_found_through_the_dht() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let nodes = start_pair(&dirs, 0).await;
    let [first, second] = nodes.each_ref().map(NodeRuntime::handle);
    let (module, list) = put_guest(first).await;
    let submitted =
        with_deadline(first.submit_spec(spec(module, list, 1), Default::default())).await;
    let job = submitted.unwrap().job;

    let is_found = async || {
        let holders = second.network.providers(module).await;
        let found = second.job_from_providers(job).await;
        holders == [first.node()] && found.is_ok_and(|(signed, _)| signed.id() == job)
    };
    with_deadline(async {
        while !is_found().await {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
    assert_eq!(second.network.providers(list).await, []);
    for node in nodes {
        node.shutdown().await;
    }
}

#[tokio::test]
async fn api_can_be_restarted_and_its_socket_is_removed_on_shutdown() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let client = RemoteNodeClient::new(dir.path());
    assert!(with_deadline(client.status()).await.is_ok());
    let again = tokio::spawn(node.api().clone().run());
    with_deadline(async { while client.status().await.is_err() {} }).await;
    node.shutdown().await;
    with_deadline(again).await.unwrap().unwrap();
    assert!(!dir.path().join(SOCKET_NAME).exists());
}

fn embedded(dir: &Path) -> NodeRuntimeOptions {
    NodeRuntimeOptions {
        wasm_host_command: test_host_command(),
        ..NodeRuntimeOptions::embedded(dir)
    }
}

fn options(dir: &Path) -> NodeRuntimeOptions {
    let listen = vec!["/ip4/127.0.0.1/tcp/0".into()];
    NodeRuntimeOptions {
        slots: 2,
        listen,
        open: true,
        wasm_host_command: test_host_command(),
        task_priority: swarm_executor::TaskPriority::Normal,
        availability: crate::availability::AvailabilityRules::always(),
        ..NodeRuntimeOptions::new(dir)
    }
}

async fn start(dir: &Path) -> NodeRuntime {
    NodeRuntime::start(options(dir)).await.unwrap()
}

/// Starts two nodes, and waits until the first knows the second.
async fn start_pair(dirs: &[tempfile::TempDir; 2], slots: usize) -> [NodeRuntime; 2] {
    let founding = NodeRuntimeOptions {
        slots,
        ..options(dirs[0].path())
    };
    let first = NodeRuntime::start(founding).await.unwrap();
    let joining = NodeRuntimeOptions {
        slots,
        bootstrap: with_deadline(first.handle().listening()).await,
        ..options(dirs[1].path())
    };
    let second = NodeRuntime::start(joining).await.unwrap();
    let mut members = first.handle().members.clone();
    with_deadline(members.wait_for(|members| members.len() == 2))
        .await
        .unwrap();
    [first, second]
}

/// Starts a node whose driver panics when the returned `Notify` is triggered.
async fn start_with_panic_trigger(dir: &Path) -> (NodeRuntime, Arc<Notify>) {
    let parts = NodeComponents::assemble(options(dir)).await.unwrap();
    let trigger_panic = Arc::new(Notify::new());
    let driver = parts.driver.clone();
    let panic_requested = Arc::clone(&trigger_panic);
    let fragile = SupervisedService::new("driver", RestartPolicy::Restart, move || {
        let driver = driver.clone();
        let panic_requested = Arc::clone(&panic_requested);
        async move {
            tokio::select! {
                ended = driver.run() => ended,
                () = panic_requested.notified() => panic!("panic injected by the test"),
            }
        }
    });
    (parts.start_with(fragile).await.unwrap(), trigger_panic)
}

async fn submit(handle: &NodeHandle, count: u32) -> JobId {
    let (module, list) = put_guest(handle).await;
    with_deadline(handle.submit_spec(spec(module, list, count), Default::default()))
        .await
        .unwrap()
        .job
}

/// Submits a job, retrying while the core is being rebuilt.
async fn submit_with_retry(handle: &NodeHandle, count: u32) -> JobId {
    let (module, list) = put_guest(handle).await;
    loop {
        if let Ok(submitted) =
            with_deadline(handle.submit_spec(spec(module, list, count), Default::default())).await
        {
            return submitted.job;
        }
    }
}

async fn parse(handle: &NodeHandle, text: String) -> Result<JobReadyToSign, JobFileError> {
    handle
        .load_job_file(Vec::new(), move |options| {
            jobfile::parse(&text, Path::new("."), "job", options)
        })
        .await
}

async fn put_guest(handle: &NodeHandle) -> (Hash, Hash) {
    let module = handle
        .put_blob(wat::parse_str(GUEST).unwrap())
        .await
        .unwrap();
    let list = handle.put_blob(codec::encode(&vec![module])).await.unwrap();
    (module, list)
}

async fn wait_for_job(handle: &NodeHandle, job: JobId) -> JobState {
    with_deadline(async {
        loop {
            // The core may not know the job yet if it is being rebuilt or has not connected to its
            // peers.
            if let Ok((_, status)) = handle.wait_for_job(job, DEADLINE).await {
                return status.state();
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await
}

async fn stdouts(handle: &NodeHandle, job: JobId) -> Vec<(u32, String)> {
    let (spec, status) = handle.job(job).await.unwrap();
    let mut all = Vec::new();
    for number in 0..spec.stages[0].shards() {
        let shard = ShardId {
            job,
            stage: 0,
            number,
        };
        for run in with_deadline(handle.shard_spans(&spec, &status, shard))
            .await
            .unwrap()
        {
            let Some(TerminalTaskState::Done(results)) = run.state.terminal else {
                panic!("the tasks are done")
            };
            assert_eq!(results.outcome().status, AttemptStatus::Exited(0));
            let CapturedOutputContent::Inline(stdout) = results.outcome().stdout.clone() else {
                panic!("the output is short")
            };
            all.push((run.range.count, String::from_utf8(stdout).unwrap()));
        }
    }
    all.chunk_by(|a, b| a.1 == b.1)
        .map(|same| (same.iter().map(|(count, _)| count).sum(), same[0].1.clone()))
        .collect()
}

async fn with_deadline<F: Future>(future: F) -> F::Output {
    tokio::time::timeout(DEADLINE, future)
        .await
        .expect("the test timed out")
}

/// Builds a module record with placeholder values, which the node fills in when publishing.
fn module_record(wasm: Hash, version: &str) -> ModuleVersionMetadata {
    let publisher = NodeId::from_bytes([0; 32]);
    ModuleVersionMetadata {
        format: 0,
        id: ModuleVersion {
            name: "sh.example.rest".into(),
            version: version.into(),
            publisher,
        },
        wasm,
        len: 0,
        description: String::new(),
        extensions: Vec::new(),
        permissions: Vec::new(),
        published_unix_ms: 0,
    }
}

#[test]
fn only_the_tag_of_this_node_and_specification_proves_the_owner() {
    let (key, other_key) = ([1; 32], [2; 32]);
    let policy = crate::runner::InPlacePolicy {
        owner_key: Some(key),
        ..Default::default()
    };
    let proof = "/home/anna/.swarm-in-place-1"
        .to_owned()
        .try_into()
        .unwrap();
    let job = |count| spec(Hash::of(b"module"), Hash::of(b"list"), count);
    let is_from_owner = |tag| {
        let mut tagged = job(1);
        tagged.options.owner_tag = tag;
        policy.request(&tagged, &proof).is_from_owner
    };

    assert!(is_from_owner(Some(job(1).owner_tag(&key))));
    assert!(!is_from_owner(None));
    assert!(!is_from_owner(Some(job(1).owner_tag(&other_key))));
    assert!(!is_from_owner(Some(job(2).owner_tag(&key))));
}

fn spec(module: Hash, list: Hash, count: u32) -> JobSpec {
    let stage = StageSpec {
        count,
        elements: TaskArray::Numbers { start: 0 },
        retry: RetryPolicy {
            max: 0,
            lost_max: 5,
            backoff_ms: 10,
            backoff_ms_max: 100,
            on: Vec::new(),
        },
        ..StageSpec::plain("hello", module)
    };
    JobSpec {
        version: 0,
        name: "hello".into(),
        description: None,
        submitter: NodeId::from_bytes([0; 32]),
        submitted_unix_ms: 0,
        nonce: 0,
        source: None,
        blobs: list,
        failures_max: Some(0),
        stages: vec![stage],
        options: JobOptions::default(),
    }
}

const GUEST: &str = r#"
(module
  (import "wasi_snapshot_preview1" "fd_write" (func $fd_write (param i32 i32 i32 i32) (result i32)))
  (memory (export "memory") 1)
  (data (i32.const 0) "\08\00\00\00\06\00\00\00hello\n")
  (func (export "_start")
    (drop (call $fd_write (i32.const 1) (i32.const 0) (i32.const 1) (i32.const 20)))))
"#;
