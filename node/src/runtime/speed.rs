//! Measures how fast this machine's cores are, which the node advertises as a hint for scheduling.
//!
//! The benchmark sorts random numbers. That exercises branches and caches as ordinary programs do,
//! whereas a hash would mostly measure the CPU's vector instructions.

use std::hint::black_box;
use std::time::{Duration, Instant};

use swarm_protocol::NodeSpeed;

const NUMBERS_PER_ROUND: usize = 4096;
/// How long a round takes on a desktop core, which has speed 1.
const REFERENCE_ROUND: Duration = Duration::from_micros(30);
/// The time that the measurement adds to a node's startup.
const MEASUREMENT_TIME: Duration = Duration::from_millis(10);
/// On a busy machine, one preempted round can use up all of [`MEASUREMENT_TIME`].
const ROUNDS_MIN: usize = 20;

/// Returns the speed of the quickest of many short rounds, so that neither other processes nor a
/// core that is still raising its frequency lower it. Blocks for at least
/// [`MEASUREMENT_TIME`].
pub(super) fn measure_speed() -> NodeSpeed {
    let started = Instant::now();
    let mut rng = fastrand::Rng::with_seed(0);
    let mut numbers = vec![0; NUMBERS_PER_ROUND];
    let mut quickest = Duration::MAX;
    let mut rounds = 0;
    while rounds < ROUNDS_MIN || started.elapsed() < MEASUREMENT_TIME {
        rounds += 1;
        numbers.fill_with(|| rng.u32(..));
        let round_started = Instant::now();
        black_box(&mut numbers).sort_unstable();
        quickest = quickest.min(round_started.elapsed());
    }
    // A coarse clock may not have advanced at all.
    let quickest = quickest.max(REFERENCE_ROUND / 100);
    NodeSpeed::from_factor(REFERENCE_ROUND.div_duration_f64(quickest))
}
