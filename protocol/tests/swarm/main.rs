//! A few cores driven by hand.
#![expect(clippy::unwrap_used, reason = "helpers of tests fail by panicking")]

mod admission;
mod cut_off;
mod expiry;
mod few;
mod gaps;
mod hostile;
mod leases;
mod lists;
mod modules;
mod records;
mod rejecting;
mod shelved;
mod silence;
mod slow_links;
mod strategies;
mod upgrades;
mod volunteers;
mod wakes;
mod why;
