//! Run Rust functions on the machines of a swarm.
//!
//! ```no_run
//! use swarm_sdk::{Swarm, task};
//!
//! #[task(memory = "64MiB", retry = 3)]
//! fn cube(x: u64) -> Result<u64, String> {
//!     x.checked_pow(3).ok_or_else(|| format!("{x} is too large"))
//! }
//!
//! fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let swarm = Swarm::connect()?; // connects to the local node
//!     println!("{:?}", swarm.map(cube, (0..100).map(|x| (x,)))?);
//!     Ok(())
//! }
//! ```
//!
//! A task can call other tasks and use their results with [`task::gather`].
//!
//! The program's own binary is sent to the machines that run its tasks. There it executes them
//! inside [`Swarm::connect`], so call that before anything else. To support machines with a
//! different CPU architecture or an older C library, run `cargo build --release --target
//! wasm32-wasip1`; the WebAssembly module is then sent instead.
#![warn(missing_docs)]

mod definition;
mod fork_join;
mod function;
#[cfg(not(target_family = "wasm"))]
mod local;
mod multipart;
#[cfg_attr(target_family = "wasm", path = "node_stub.rs")]
mod node;
mod outcomes;
mod swarm;
pub mod task;

pub use self::function::{CallError, Function};
pub use self::swarm::{BatchHandle, CallHandle, Error, Swarm};
pub use swarm_sdk_macros::task;
