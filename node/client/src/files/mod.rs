//! Writes to the user's files. Nothing else in the client does, apart from a job log.
//!
//! `apply` makes a task's changes to a workspace, and `download` adds whole files to a directory. Both
//! reach the disk only through `tree`, write a temporary file first, and rename it once its content
//! is verified.

pub mod apply;
pub(crate) mod download;
mod tree;
