//! The facts of finished shards are paged out to disk and read back on demand.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::harness::{TestCluster, finish, id, record_count, results, run, submit_with};
use swarm_protocol::lattice::Segment;
use swarm_protocol::message::Grant;
use swarm_protocol::{Event, LeaseId, Message, ShardId, Table, TaskIndexRange};

/// The number of a node that always pages out the facts of finished shards.
const PAGING_NODE: u8 = 0;

fn task_count(segment: &Segment) -> u32 {
    segment.iter().map(|span| span.range.count).sum()
}

#[test]
fn paged_out_results_are_readable_before_and_after_restart() {
    let mut cluster = TestCluster::new(1);
    let job = run(&mut cluster, PAGING_NODE);
    assert_eq!(
        record_count(&cluster, PAGING_NODE, Table::Summaries),
        2,
        "both shards should be finished"
    );
    assert_eq!(task_count(&results(&mut cluster, PAGING_NODE, job)), 64);

    let disk = cluster.cores.remove(&id(PAGING_NODE)).unwrap().disk;
    cluster.add(PAGING_NODE, disk);
    assert_eq!(task_count(&results(&mut cluster, PAGING_NODE, job)), 64);
    assert!(
        !cluster.cores[&id(PAGING_NODE)]
            .node
            .blobs_in_use()
            .blobs
            .is_empty()
    );
}

#[test]
fn paged_out_facts_are_replicated_to_empty_replica() {
    let mut cluster = TestCluster::new(2);
    let job = run(&mut cluster, PAGING_NODE);
    cluster.disconnect(1);
    cluster.cores.remove(&id(1));
    cluster.add(1, Default::default());
    cluster.advance(Duration::from_secs(30));
    cluster.disconnect(PAGING_NODE);
    assert_eq!(task_count(&results(&mut cluster, 1, job)), 64);
}

/// An update that arrives after a shard has finished must replace the shard's summary on disk.
/// Otherwise a restart would load the stale summary and lose the update.
#[test]
fn late_facts_replace_shard_summary() {
    let mut cluster = TestCluster::new(1);
    let job = run(&mut cluster, PAGING_NODE);
    let shard = ShardId {
        job,
        stage: 0,
        number: 0,
    };
    let mut late = results(&mut cluster, PAGING_NODE, job);
    late.iter_mut().for_each(|span| span.add_holder(id(7)));
    cluster.handle(
        id(PAGING_NODE),
        Event::Received {
            from: id(7),
            message: Message::Merge {
                shard,
                segment: late,
                receipt: None,
            },
        },
    );

    let disk = cluster.cores.remove(&id(PAGING_NODE)).unwrap().disk;
    cluster.add(PAGING_NODE, disk);
    let known = results(&mut cluster, PAGING_NODE, job);
    let holders = known.iter().flat_map(|span| match &span.state.terminal {
        Some(swarm_protocol::lattice::TerminalTaskState::Done(results)) => {
            results.holders().collect::<BTreeSet<_>>()
        }
        _ => BTreeSet::new(),
    });
    assert!(holders.collect::<BTreeSet<_>>().contains(&id(7)));
}

/// An arbiter that missed the end of a job may grant its tasks again. Running them from the outline
/// of the paged-out job, without their arguments, would record wrong results.
#[test]
fn late_grant_of_paged_out_job_starts_with_the_full_spec() {
    for restarts in [false, true] {
        let mut cluster = TestCluster::new(2);
        let job = submit_with(&mut cluster, 0, |spec| {
            spec.stages[0].args = vec!["--input".into()];
        });
        finish(&mut cluster, 0, job);
        let mut granted = cluster
            .cores
            .values()
            .flat_map(|core| core.granted.values());
        let (earlier, _) = granted.next().unwrap();
        let lease = LeaseId {
            number: earlier.number + 1000,
            ..*earlier
        };
        cluster.advance(Duration::from_secs(120));
        if restarts {
            cluster.disconnect(1);
            let disk = cluster.cores.remove(&id(1)).unwrap().disk;
            cluster.add(1, disk);
            cluster.advance(Duration::from_secs(5));
        }

        let first = lease.shard.number * 64;
        let grant = Grant {
            lease,
            continues: None,
            tasks: vec![(TaskIndexRange { first, count: 1 }, 0)],
            checkpoints: Default::default(),
            is_speculative: false,
        };
        cluster.handle(
            id(1),
            Event::Received {
                from: id(0),
                message: Message::Grant(grant),
            },
        );

        let started = &cluster.cores[&id(1)].batches;
        assert_eq!(started.len(), 1, "restarts: {restarts}");
        assert_eq!(
            started[0].spec.stages[0].args,
            ["--input"],
            "restarts: {restarts}"
        );
    }
}
