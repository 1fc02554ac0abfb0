//! Tests and benchmarks that run real node processes: kills, partitions, crash points and corrupt
//! stores.
//!
//! They use the client of `swarm-api`, so they do not notice an accidental change of the JSON
//! format. The tests of the Python SDK and the CLI's raw HTTP tests do.

pub mod bench;
pub mod cluster;
pub mod crash_points;
pub mod damage;
