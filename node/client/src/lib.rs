//! The client library.

pub mod files;
