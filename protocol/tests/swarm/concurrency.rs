//! A job's limit on parallel tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::harness::{TestCluster, submit_with};

#[test]
fn limit_holds_when_a_running_shard_moves_to_a_new_node() {
    const LIMIT: u32 = 4;
    // The nonce decides which shards move.
    for nonce in 0..8 {
        let mut cluster = TestCluster::with_slots(1, 16);
        submit_with(&mut cluster, 0, |spec| {
            spec.nonce = nonce;
            spec.stages[0].count = 512;
            spec.stages[0].run_ms_max = 60_000;
            spec.options.parallel_max = Some(LIMIT);
        });
        cluster.advance(Duration::from_secs(3));

        cluster.add(1, BTreeMap::new());
        cluster.advance(Duration::from_secs(10));

        let batches = cluster.cores.values().flat_map(|core| &core.batches);
        let ranges = batches.flat_map(|batch| &batch.tasks);
        let started = BTreeSet::from_iter(ranges.flat_map(|(range, _)| range.indexes()));
        assert_eq!(started.len(), LIMIT as usize, "nonce {nonce}: {started:?}");
    }
}
