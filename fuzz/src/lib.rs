//! What the fuzz targets share: the format of an input, its mutation, and a small swarm whose first node is attacked.
//!
//! Elsewhere: Noise, yamux and the framing of streams are libp2p's and tokio's, and are not fuzzed here.

mod input;
mod mutation;
mod swarm;

pub use input::{Frame, Input, write_seeds};
pub use mutation::mutate;
pub use swarm::{Core, INVITATION_SECRET, NOW_UNIX_MS, Peer, Swarm};
