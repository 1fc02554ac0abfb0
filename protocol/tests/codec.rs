//! Decoding untrusted bytes either succeeds or returns an error, and never panics.

use proptest::prelude::*;
use swarm_protocol::message::{FRAME_BYTES_MAX, Heartbeat, StageThroughput};
use swarm_protocol::{
    AttemptStatus, Environment, EnvironmentTarget, EnvironmentVariant, Hash, JobFileText,
    JobOptions, JobSpec, Message, NativeCommandProgram, NodeId, PROTOCOL_VERSION, Program,
    ResourceQuantity, RetryPolicy, RetryableFailureKind, SOURCE_TEXT_BYTES_MAX, SignedJob,
    StageSpec, TaskResourceRequirements, WasmModuleProgram, codec,
};

fn sample_messages() -> Vec<Message> {
    let shard = swarm_protocol::ShardId {
        job: swarm_protocol::JobId::from_bytes([1; 32]),
        stage: 0,
        number: 3,
    };
    let epoch = swarm_protocol::Epoch::NONE.next(NodeId::from_bytes([2; 32]));
    vec![
        Message::Prepare(vec![(shard, epoch)]),
        Message::WorkRequest {
            slots: 2,
            rates: vec![StageThroughput {
                job: shard.job,
                stage: 1,
                rate: 9,
            }],
            batch_ms: 200,
            in_use: Default::default(),
            load: None,
        },
        Message::Heartbeat(Heartbeat {
            claimable: 1,
            queue_head: None,
            leases: vec![swarm_protocol::LeaseId {
                shard,
                epoch,
                number: 1,
            }],
            interval_ms: 250,
            keep_link: true,
            backlog: 0,
            load: None,
            redundant_leases: Vec::new(),
        }),
    ]
}

proptest! {
    #[test]
    fn decoding_arbitrary_bytes_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..512)) {
        let _ = codec::decode::<Message>(&bytes, FRAME_BYTES_MAX);
        let mut versioned = vec![codec::ENCODING_VERSION];
        versioned.extend(&bytes);
        let _ = codec::decode::<Message>(&versioned, FRAME_BYTES_MAX);
        let _ = codec::decode::<SignedJob>(&versioned, FRAME_BYTES_MAX).map(|job| job.verify());
    }

    #[test]
    fn decoding_corrupted_message_never_panics(which in 0usize..3, at in any::<prop::sample::Index>(), byte in any::<u8>()) {
        let mut bytes = codec::encode(&sample_messages()[which]);
        let at = at.index(bytes.len());
        bytes[at] = byte;
        let _ = codec::decode::<Message>(&bytes, FRAME_BYTES_MAX);
    }
}

#[test]
fn messages_round_trip() {
    for message in sample_messages() {
        let bytes = codec::encode(&message);
        assert_eq!(
            codec::decode::<Message>(&bytes, FRAME_BYTES_MAX).unwrap(),
            message
        );
    }
}

#[test]
fn job_source_round_trips_as_inline_text_or_blob_hash() {
    let hash = Hash::of(b"a long one");
    for source in [
        JobFileText::Text("name = \"short\"".into()),
        JobFileText::Blob(hash),
    ] {
        assert_eq!(
            codec::decode::<JobFileText>(&codec::encode(&source), 1024).unwrap(),
            source
        );
    }
}

#[test]
fn oversized_inline_job_file_is_rejected() {
    let with_file = |bytes: usize| JobSpec {
        source: Some(JobFileText::Text("#".repeat(bytes))),
        ..job_of(StageSpec::plain("task", Hash::of(b"wasm")))
    };
    with_file(SOURCE_TEXT_BYTES_MAX).check().unwrap();
    assert!(
        with_file(SOURCE_TEXT_BYTES_MAX + 1)
            .check()
            .unwrap_err()
            .to_string()
            .contains("4 KiB")
    );
}

#[test]
fn every_kind_of_program_survives_encoding() {
    let module = WasmModuleProgram {
        entry: "main".into(),
        fuel_max: Some(5),
        canonical_nans: true,
        wasm: Hash::of(b"wasm"),
    };
    let process = NativeCommandProgram {
        environment: Environment {
            variants: vec![EnvironmentVariant {
                target: EnvironmentTarget::Arch("x86_64".into()),
                manifest: Hash::of(b"manifest"),
            }],
        },
        persistent: true,
        network: true,
        shared_directories: vec!["/mnt/nas".into()],
        secrets: vec!["TOKEN".parse().unwrap()],
        generic_resources: [("gpu".to_owned(), ResourceQuantity::units(2))].into(),
        ..shell()
    };
    for program in [
        module.into(),
        process.into(),
        shell().into(),
        Program::Expand,
    ] {
        let job = job_of(StageSpec::minimal("task", program));
        assert_eq!(
            codec::decode::<JobSpec>(&codec::encode(&job), FRAME_BYTES_MAX).unwrap(),
            job
        );
    }
}

#[test]
fn resources_are_validated_for_the_kind_of_program() {
    let check = |program: Program, resources| {
        job_of(StageSpec {
            resources,
            ..StageSpec::minimal("task", program)
        })
        .check()
    };
    let module = || Program::from(WasmModuleProgram::new(Hash::of(b"wasm")));
    let unlimited = TaskResourceRequirements {
        memory_bytes_max: None,
        slots: 1,
    };
    for resources in [unlimited, TaskResourceRequirements::with_memory(8 << 30)] {
        check(shell().into(), resources).unwrap();
        assert!(
            check(module(), resources)
                .unwrap_err()
                .to_string()
                .contains("resources.memory")
        );
    }
    let no_slot = TaskResourceRequirements {
        slots: 0,
        ..unlimited
    };
    assert!(
        check(shell().into(), no_slot)
            .unwrap_err()
            .to_string()
            .contains("at least one slot")
    );
}

#[test]
fn abnormal_terminations_are_retried_and_ordered_like_traps() {
    let retry_on = |on| RetryPolicy {
        max: 1,
        lost_max: 0,
        backoff_ms: 0,
        backoff_ms_max: 0,
        on,
    };
    let reason = || "reason".to_owned();
    for ending in [
        AttemptStatus::Trapped(reason()),
        AttemptStatus::SandboxLimit(reason()),
        AttemptStatus::HostCrashed(reason()),
        AttemptStatus::NoResponse,
        AttemptStatus::InvalidTask(reason()),
        AttemptStatus::InvalidOutput(reason()),
    ] {
        assert!(
            retry_on(vec![RetryableFailureKind::Trap]).allows(&ending),
            "{ending:?}"
        );
        assert!(
            !retry_on(vec![
                RetryableFailureKind::AnyExit,
                RetryableFailureKind::Timeout
            ])
            .allows(&ending),
            "{ending:?}"
        );
        assert!(
            AttemptStatus::Exited(i32::MAX) < ending && ending < AttemptStatus::OutOfFuel,
            "{ending:?}"
        );
    }
    assert!(!retry_on(vec![RetryableFailureKind::Trap]).allows(&AttemptStatus::OutOfMemory));
}

#[test]
fn oversized_input_newer_version_and_trailing_bytes_are_rejected() {
    let bytes = codec::encode(&Hash::of(b"x"));
    assert!(
        codec::decode::<Hash>(&bytes, bytes.len() - 1)
            .unwrap_err()
            .to_string()
            .contains("exceeds the limit")
    );
    let mut newer = bytes.clone();
    newer[0] = 2;
    assert!(
        codec::decode::<Hash>(&newer, 1024)
            .unwrap_err()
            .to_string()
            .contains("version")
    );
    let longer = [&bytes[..], &[0]].concat();
    assert!(
        codec::decode::<Hash>(&longer, 1024)
            .unwrap_err()
            .to_string()
            .contains("trailing bytes")
    );
}

#[test]
fn deep_nesting_is_refused() {
    // 100,000 nested arrays.
    let mut bytes = vec![codec::ENCODING_VERSION];
    bytes.extend(std::iter::repeat_n(0x81, 100_000));
    assert!(codec::decode::<Message>(&bytes, FRAME_BYTES_MAX).is_err());
}

#[test]
fn results_without_an_outcome_are_refused() {
    let empty = std::collections::BTreeMap::<u8, u8>::new();
    let bytes = codec::encode(&empty);
    assert!(codec::decode::<swarm_protocol::lattice::RecordedOutcomes>(&bytes, 1024).is_err());
}

fn shell() -> NativeCommandProgram {
    NativeCommandProgram::new("sh".parse().expect("the command name is valid"))
}

fn job_of(stage: StageSpec) -> JobSpec {
    JobSpec {
        version: PROTOCOL_VERSION,
        name: "job".into(),
        description: None,
        submitter: NodeId::from_bytes([2; 32]),
        submitted_unix_ms: 0,
        nonce: 0,
        source: None,
        blobs: Hash::of(b"list"),
        failures_max: Some(0),
        stages: vec![stage],
        options: JobOptions::default(),
    }
}
