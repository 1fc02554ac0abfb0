//! Reads container images and URLs, and writes to S3.
//!
//! Only clients use this crate. They download into the user's cache and submit the files as blobs,
//! so credentials never leave the user's machine, and a job cannot make a node fetch a URL.
//!
//! Invariants:
//! - every file that is returned is complete, and matches each digest that is known for it;
//! - nothing that a server or an archive says is used as a path on this machine without validation;
//! - no error message contains a password or a URL's query string.

mod cache;
mod client;
mod context;
mod digest;
mod error;
mod http;
mod image;
mod retry;
mod s3;
mod settings;

pub use cache::RemoteFile;
pub use client::{RemoteClient, is_url, mirror_path};
pub use context::{DownloadProgress, redact_url};
pub use error::{DownloadError, TransferFailure, UploadError};
pub use image::{ImageError, ImageFailure, ImagePlatform, ImageSource, PulledImage};
pub use s3::ExistingObject;
pub use settings::RemoteSettings;
