//! Runs many scenarios in parallel and reports them in seed order.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::thread;

use crate::virtual_time::invariants::InvariantViolation;
use crate::virtual_time::run::{SimRunReport, run};
use crate::virtual_time::scenario::SimScenario;
use crate::virtual_time::trace::SimTraceRecordingMode;

/// One in this many seeds is run twice, to check that both runs produce the same trace.
const DETERMINISM_CHECK_ONE_IN: u64 = 50;

/// Runs all scenarios on `threads` threads, and passes the reports to `on_report` in order until it
/// returns false.
pub fn sweep(
    scenarios: &[SimScenario],
    threads: usize,
    on_report: impl FnMut(SimRunReport) -> bool,
) {
    map_in_order(scenarios, threads, run_with_determinism_check, on_report);
}

/// Applies `work` to all items on `threads` threads, and passes the results to `on_result` in order
/// until it returns false.
pub fn map_in_order<T: Sync, R: Send>(
    items: &[T],
    threads: usize,
    work: impl Fn(&T) -> R + Sync,
    mut on_result: impl FnMut(R) -> bool,
) {
    let next = AtomicUsize::new(0);
    let (sender, results) = mpsc::channel();
    thread::scope(|scope| {
        for _ in 0..threads.max(1) {
            let sender = sender.clone();
            let (next, work) = (&next, &work);
            scope.spawn(move || {
                while let Some((index, item)) = claim_next(next, items) {
                    if sender.send((index, work(item))).is_err() {
                        return;
                    }
                }
            });
        }
        drop(sender);
        let mut out_of_order = BTreeMap::new();
        let mut expected = 0;
        for (index, result) in results {
            out_of_order.insert(index, result);
            while let Some(result) = out_of_order.remove(&expected) {
                expected += 1;
                if !on_result(result) {
                    next.store(items.len(), Ordering::Relaxed);
                    return;
                }
            }
        }
    });
}

fn claim_next<'a, T>(next: &AtomicUsize, items: &'a [T]) -> Option<(usize, &'a T)> {
    let index = next.fetch_add(1, Ordering::Relaxed);
    items.get(index).map(|item| (index, item))
}

/// Runs a scenario, and for a sample of seeds runs it again to check determinism.
fn run_with_determinism_check(scenario: &SimScenario) -> SimRunReport {
    if !scenario.seed.is_multiple_of(DETERMINISM_CHECK_ONE_IN) {
        return run(scenario, SimTraceRecordingMode::HashTimes);
    }
    let mut first = run(scenario, SimTraceRecordingMode::HashText);
    let second = run(scenario, SimTraceRecordingMode::HashText);
    if first.violation.is_none() && first.trace_hash != second.trace_hash {
        let message = format!(
            "two runs of the same seed produced different trace hashes: {:016x} and {:016x}",
            first.trace_hash, second.trace_hash
        );
        first.violation = Some(InvariantViolation {
            invariant: "one_seed_one_trace",
            at: first.time,
            message,
        });
    }
    first
}
