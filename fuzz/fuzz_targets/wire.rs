//! Fuzzes the wire protocol: decodes messages and gossip, and feeds them to a protocol core at an
//! arbitrary point while its swarm runs jobs.
//!
//! Checks that nothing panics or overflows, accepted values round-trip through the codec, the core
//! sends only messages that its peers can decode, and it can restart from its stored state.
//!
//! Other frames are taken for the compressed data or the outline of a blob.
#![no_main]

use std::io::{self, Cursor};
use std::sync::LazyLock;
use std::time::Duration;

use libfuzzer_sys::{fuzz_mutator, fuzz_target};
use swarm_fuzz::{
    EventRecordingFuzzCluster, FuzzInput, FuzzNode, FuzzPeer, FuzzPeerFrame, mutate, write_seeds,
};
use swarm_protocol::message::{FRAME_BYTES_MAX, GOSSIP_BYTES_MAX};
use swarm_protocol::{
    AttemptStatus, CapturedOutputContent, Event, Gossip, HEARTBEAT_INTERVAL, Hash,
    JOB_SPEC_BYTES_MAX, JobOptions, JobSpec, Message, Outcome, OutputFile, PROTOCOL_VERSION,
    Program, Query, ShardId, SignedJob, StageSpec, TaskArray, TaskIndexRange, Time,
    WasmModuleProgram, codec,
};
use swarm_transfer::{BlobOutline, GROUP_BYTES, GroupSearch, compress, decompress};

/// Tags that select how a fuzzed frame is decoded. The harness signs a `JOB` payload with the
/// sender's key after mutation, since a mutation would otherwise always invalidate the signature.
const MESSAGE: u8 = 0;
const GOSSIP: u8 = 1;
const JOB: u8 = 2;
const COMPRESSED: u8 = 3;
const OUTLINE: u8 = 4;
const KIND_COUNT: u8 = 5;

/// The length that compressed data must have.
const UNCOMPRESSED_BYTES: usize = 20_000;
/// The blob that an outline describes, and in which its groups are searched.
static BLOB: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let rows = (0..).flat_map(|number: u32| format!("{},row\n", number % 999).into_bytes());
    rows.take(3 * GROUP_BYTES as usize).collect()
});

static SCENARIO: LazyLock<RecordedFuzzScenario> = LazyLock::new(RecordedFuzzScenario::record);

fuzz_target!(init: write_seeds("wire", &SCENARIO.seeds), |bytes: &[u8]| SCENARIO.attack(&FuzzInput::parse(bytes)));

fuzz_mutator!(|data: &mut [u8], size: usize, max_size: usize, seed: u32| {
    mutate(data, size, max_size, seed, &SCENARIO.seeds)
});

/// A recording of the target node's events while two jobs run.
struct RecordedFuzzScenario {
    /// The target node in its initial state; each replay restarts from its disk.
    initial: FuzzNode,
    /// The events that the target node received, with their times.
    events: Vec<(Time, Event)>,
    /// The seed corpus: every message between members, paired with the point in the recording at
    /// which it was sent.
    seeds: Vec<FuzzInput>,
}

impl RecordedFuzzScenario {
    fn record() -> Self {
        let mut closed = EventRecordingFuzzCluster::closed();
        let mut swarm = closed.restarted();
        run_jobs(&mut swarm);
        let mut events = Vec::new();
        let mut seeds = Vec::new();
        for (receiver, now, event) in swarm.history {
            let start = u16::try_from(events.len()).expect("the scenario is short");
            seeds.extend(frame_of(&event).map(|frame| FuzzInput {
                start,
                frames: vec![frame],
            }));
            events.extend((receiver == FuzzPeer::Target).then_some((now, event)));
        }
        seeds.extend(transfer_seeds());
        Self {
            initial: closed
                .cores
                .remove(&FuzzPeer::Target)
                .expect("the target is a member"),
            events,
            seeds,
        }
    }

    fn attack(&self, input: &FuzzInput) {
        input.frames.iter().for_each(check_transfer);
        let received: Vec<Event> = input.frames.iter().filter_map(event_of).collect();
        if received.is_empty() {
            return;
        }
        let mut core = self.initial.restarted();
        let mut now = Time::ZERO;
        for (time, event) in &self.events[..usize::from(input.start) % self.events.len()] {
            now = *time;
            core.handle(now, event.clone());
        }
        for event in received {
            handle_and_check(&mut core, now, event);
        }
        // Many messages take effect only at the next heartbeat or after a timeout.
        for wait in [HEARTBEAT_INTERVAL, Duration::from_secs(60)] {
            now = now + wait;
            handle_and_check(&mut core, now, Event::Tick);
        }
        core.restarted();
    }
}

fn transfer_seeds() -> [FuzzInput; 2] {
    let frame = compress(&BLOB[..UNCOMPRESSED_BYTES]).expect("text shrinks");
    let outline = BlobOutline::encode(vec![0; 128], Cursor::new(&*BLOB), BLOB.len() as u64);
    let outline = outline.expect("the blob is in memory");
    [(COMPRESSED, frame), (OUTLINE, outline)].map(|(kind, payload)| FuzzInput {
        start: 0,
        frames: vec![FuzzPeerFrame {
            from: FuzzPeer::Trusted,
            kind,
            payload,
        }],
    })
}

/// Checks that a frame takes no more memory, and an outline no more candidates, than promised.
fn check_transfer(FuzzPeerFrame { kind, payload, .. }: &FuzzPeerFrame) {
    if kind % KIND_COUNT == COMPRESSED
        && let Some(bytes) = decompress(payload, UNCOMPRESSED_BYTES)
    {
        assert_eq!([bytes.len(), bytes.capacity()], [UNCOMPRESSED_BYTES; 2]);
    }
    if kind % KIND_COUNT == OUTLINE
        && let Some(outline) = BlobOutline::decode(payload.clone(), BLOB.len() as u64)
    {
        let mut candidates = 0;
        let take_group = |group: usize, offset: u64| {
            candidates += 1;
            io::Result::Ok(offset == group as u64 * GROUP_BYTES)
        };
        let search = GroupSearch::new(Cursor::new(&*BLOB), &outline.anchors, |_| true);
        search.run(take_group).expect("the blob is in memory");
        assert!(candidates <= 3 * outline.anchors.len());
    }
}

fn handle_and_check(core: &mut FuzzNode, now: Time, event: Event) {
    let effects = core.handle(now, event);
    for (_, message) in effects.send_early.iter().chain(&effects.send) {
        codec::decode::<Message>(&codec::encode(message), FRAME_BYTES_MAX)
            .expect("peers can decode the message");
    }
    for fetch in effects.fetch {
        core.handle(
            now,
            Event::Fetched {
                fetch: fetch.number,
                complete: true,
            },
        );
    }
}

fn event_of(frame: &FuzzPeerFrame) -> Option<Event> {
    let from = frame.from.id();
    Some(match frame.kind % KIND_COUNT {
        MESSAGE => Event::Received {
            from,
            message: frame.decode(FRAME_BYTES_MAX)?,
        },
        GOSSIP => Event::Gossip {
            from,
            gossip: frame.decode::<Gossip>(GOSSIP_BYTES_MAX)?,
        },
        COMPRESSED | OUTLINE => return None,
        _ => {
            let job = SignedJob::sign(&frame.decode(JOB_SPEC_BYTES_MAX)?, frame.from.key()).ok()?;
            Event::Received {
                from,
                message: Message::Publish(job),
            }
        }
    })
}

/// Converts a recorded protocol event to a fuzz input frame. The node under attack cannot be a
/// frame's sender, so its own messages are attributed to the other trusted node.
fn frame_of(event: &Event) -> Option<FuzzPeerFrame> {
    let sender = |id| {
        FuzzPeer::from_id(id)
            .filter(|peer| *peer != FuzzPeer::Target)
            .unwrap_or(FuzzPeer::Trusted)
    };
    match event {
        Event::Received { from, message } => {
            Some(FuzzPeerFrame::new(sender(*from), MESSAGE, message))
        }
        Event::Gossip { from, gossip } => Some(FuzzPeerFrame::new(sender(*from), GOSSIP, gossip)),
        Event::Submit { job, .. } => Some(FuzzPeerFrame::new(
            FuzzPeer::Trusted,
            JOB,
            &job.decode_trusted().ok()?,
        )),
        _ => None,
    }
}

/// Submits two jobs, finishes tasks with various statuses, queries the first job, cancels the
/// second, and drains a node.
fn run_jobs(swarm: &mut EventRecordingFuzzCluster) {
    swarm.advance(HEARTBEAT_INTERVAL);
    let [first, second] = [(FuzzPeer::Trusted, None), (FuzzPeer::Target, Some(3))].map(
        |(submitter, parallel_max)| {
            let job = SignedJob::sign(&spec(submitter, parallel_max), submitter.key())
                .expect("the job is valid");
            let id = job.id();
            swarm.handle(submitter, Event::Submit { token: 0, job });
            id
        },
    );
    for status in [
        AttemptStatus::Exited(0),
        AttemptStatus::Trapped("unreachable".into()),
        AttemptStatus::Exited(0),
    ] {
        swarm.advance(HEARTBEAT_INTERVAL);
        for (peer, batch) in std::mem::take(&mut swarm.batches) {
            let outcomes = batch
                .tasks
                .iter()
                .map(|(tasks, _)| (*tasks, outcome(status.clone())))
                .collect();
            swarm.handle(
                peer,
                Event::TasksFinished {
                    lease: batch.lease,
                    outcomes,
                    busy: Duration::from_millis(1),
                },
            );
        }
    }
    let shard = ShardId {
        job: first,
        stage: 0,
        number: 0,
    };
    for query in [
        Query::Jobs {
            after: None,
            limit: 10,
        },
        Query::Job(first),
        Query::Shard { shard, first: 0 },
        Query::Leases(shard),
        Query::Modules(String::new()),
        Query::ExplainJob(first),
        Query::ExplainShard {
            shard,
            tasks: TaskIndexRange {
                first: 0,
                count: 64,
            },
        },
    ] {
        swarm.handle(FuzzPeer::Target, Event::Query { token: 0, query });
    }
    swarm.handle(FuzzPeer::Volunteer, Event::LinkDown(FuzzPeer::Target.id()));
    swarm.handle(FuzzPeer::Volunteer, Event::LinkUp(FuzzPeer::Target.id()));
    swarm.handle(
        FuzzPeer::Trusted,
        Event::Cancel {
            token: 0,
            job: second,
        },
    );
    swarm.handle(FuzzPeer::Trusted, Event::Drain);
    swarm.advance(HEARTBEAT_INTERVAL);
}

/// Builds a job with two stages, the first of which has two shards. Only the job of
/// `FuzzPeer::Trusted` allows volunteers.
fn spec(submitter: FuzzPeer, parallel_max: Option<u32>) -> JobSpec {
    let program = Program::from(WasmModuleProgram::new(Hash::of(b"wasm")));
    let map = StageSpec {
        count: 100,
        elements: TaskArray::Numbers { start: 0 },
        ..StageSpec::new("map", program.clone())
    };
    let reduce = StageSpec {
        needs: vec![0],
        ..StageSpec::new("reduce", program)
    };
    JobSpec {
        version: PROTOCOL_VERSION,
        name: "job".into(),
        description: None,
        submitter: submitter.id(),
        submitted_unix_ms: 0,
        nonce: 0,
        source: None,
        blobs: Hash::of(b"list"),
        failures_max: Some(100),
        stages: vec![map, reduce],
        options: JobOptions {
            parallel_max,
            volunteers: submitter == FuzzPeer::Trusted,
            ..JobOptions::default()
        },
    }
}

fn outcome(status: AttemptStatus) -> Outcome {
    let path = "a.txt".parse().expect("the literal is a valid file name");
    let output = OutputFile {
        path,
        hash: Hash::of(b"output"),
        len: 6,
        is_executable: false,
    };
    Outcome {
        stdout: CapturedOutputContent::Inline(b"printed".to_vec()),
        outputs: vec![output],
        ..Outcome::without_output(status)
    }
}
