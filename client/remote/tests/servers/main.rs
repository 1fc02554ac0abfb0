//! Tests the client against image files and real servers on the loopback interface.

#![expect(clippy::unwrap_used, reason = "helpers of tests may panic too")]

mod files;
mod http;
mod images;
mod registry;
mod s3;
mod support;
