//! Writes to the user's files. Nothing else in the client does, apart from a job log.
//!
//! `apply` makes a task's changes to a workspace, and `download` adds whole files to a directory. Both
//! reach the disk only through `tree`, write a temporary file first, and rename it once its content
//! is verified. `trash` logs what both do, and keeps the originals, with which `undo` reverses it.

pub mod apply;
mod attributes;
mod compound;
pub mod destination;
pub(crate) mod download;
mod download_log;
#[cfg(test)]
mod fixture;
mod frame;
mod protected;
pub mod trash;
mod tree;
pub mod undo;
