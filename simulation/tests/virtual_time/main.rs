//! Deterministic simulation tests that run whole swarms in virtual time.

mod data;
mod gaps;
mod membership;
mod planted_bugs;
mod scripted;
mod seeds;
