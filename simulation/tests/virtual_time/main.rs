//! Deterministic simulation tests that run whole swarms in virtual time.
#![expect(clippy::unwrap_used, reason = "test helpers fail by panicking")]

mod data;
mod gaps;
mod makespan;
mod membership;
mod planted_bugs;
mod regression_seeds;
mod scripted;
mod seeds;
mod support;
