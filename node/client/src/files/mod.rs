//! Writes to the user's files. Nothing else in the client does, apart from a job log.
//!
//! `apply` makes a task's changes to a workspace, and `download` adds whole files to a directory. Both
//! reach the disk only through `tree`, write a temporary file first, and rename it once its content
//! is verified. `trash` logs what `apply` does and what `download` replaces, and keeps the originals, with which `undo` reverses it.

pub mod apply;
mod attributes;
mod client_directories;
mod compound;
pub(crate) mod destination;
pub(crate) mod download;
#[cfg(test)]
mod fixture;
mod frame;
mod installations;
mod on_demand;
mod replaced;
pub mod trash;
mod tree;
pub mod undo;
