//! Writes to the user's files.

pub mod apply;
