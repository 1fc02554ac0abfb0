//! The errors of reading an image.

use std::io;

use crate::error::TransferFailure;
use crate::retry::AttemptError;

/// An image could not be read.
#[derive(Debug, thiserror::Error)]
#[error("cannot read the image `{image}`")]
pub struct ImageError {
    pub image: String,
    #[source]
    pub cause: ImageFailure,
}

/// Why an image could not be read.
#[derive(Debug, thiserror::Error)]
pub enum ImageFailure {
    #[error("it is not of the form `docker://[REGISTRY/]NAME[:TAG][@sha256:HEX]`")]
    InvalidReference,
    #[error("there is no such file or directory")]
    NoSuchFile,
    #[error("the registry has no such image or tag")]
    NoSuchImage,
    #[error("the image does not exist, or `{registry}` requires a login")]
    LoginRequired { registry: String },
    #[error("`{registry}` rejected the credentials from `{origin}`, or has no such image")]
    LoginRejected { registry: String, origin: String },
    #[error("cannot get the credentials from `{origin}`: {reason}")]
    Credentials { origin: String, reason: String },
    #[error("it is for {available}, but the nodes are {wanted}")]
    NoArchitecture { available: String, wanted: String },
    #[error("it contains several images: {0}")]
    SeveralImages(String),
    #[error("the content of {what} does not match its digest {expected}")]
    DigestMismatch {
        what: &'static str,
        expected: String,
    },
    #[error("the layer {0} is stored outside the image, at a URL")]
    ForeignLayer(String),
    #[error("it is not a container image: {0}")]
    NotAnImage(String),
    #[error("{what} is invalid: {reason}")]
    Invalid { what: &'static str, reason: String },
    #[error("`{0}` is missing from it")]
    MissingFile(String),
    #[error("the path `{0}` leads out of the image")]
    EscapingPath(String),
    #[error("{what} exceeds the limit of {limit}")]
    LimitExceeded { what: &'static str, limit: u64 },
    #[error("it is compressed with {0}, which is not supported")]
    UnsupportedCompression(&'static str),
    #[error("a tar archive is invalid or truncated: {0}")]
    InvalidArchive(String),
    #[error(transparent)]
    Read(#[from] io::Error),
    #[error(transparent)]
    Transfer(#[from] TransferFailure),
}

impl ImageError {
    /// What the user can do about it.
    pub fn hint(&self) -> Option<String> {
        let hint = match &self.cause {
            ImageFailure::InvalidReference => {
                "use a lower-case name such as `docker://python:3.13`, or the path of a file"
            }
            ImageFailure::NoSuchFile => {
                "for an image in a registry, write `docker://NAME:TAG`; for one in the local Docker \
                 daemon, create a file with `docker save`"
            }
            ImageFailure::NoSuchImage => "check the name and the tag",
            ImageFailure::LoginRequired { registry }
            | ImageFailure::LoginRejected { registry, .. } => {
                return Some(format!("check the name, or run `docker login {registry}`"));
            }
            ImageFailure::Credentials { .. } => {
                "repair that file, or set `DOCKER_CONFIG` to an empty directory to pull anonymously"
            }
            ImageFailure::NoArchitecture { .. } => {
                "build the image for the nodes, for example with `docker build --platform`"
            }
            ImageFailure::SeveralImages(_) => "save only one of them",
            ImageFailure::DigestMismatch { .. } => {
                "the image is damaged or was tampered with; push or save it again"
            }
            ImageFailure::NotAnImage(_) | ImageFailure::InvalidArchive(_) => {
                "use the output of `docker save`, an OCI layout, or a tar archive of a root file \
                 system"
            }
            ImageFailure::EscapingPath(_) | ImageFailure::LimitExceeded { .. } => {
                "the image may be malicious; if you trust it, build it again without that content"
            }
            ImageFailure::ForeignLayer(_) => "use an image that contains all of its layers",
            ImageFailure::Invalid { .. } | ImageFailure::MissingFile(_) => "push or save it again",
            ImageFailure::UnsupportedCompression(_) => "decompress it, or use gzip or zstd",
            ImageFailure::Transfer(failure) => return failure.hint(),
            ImageFailure::Read(_) => return None,
        };
        Some(hint.to_owned())
    }
}

impl AttemptError for ImageFailure {
    fn transient(&self) -> Option<&TransferFailure> {
        match self {
            Self::Transfer(failure) => failure.transient(),
            _ => None,
        }
    }
}

pub(super) fn check_limit(what: &'static str, value: u64, limit: u64) -> Result<(), ImageFailure> {
    if value > limit {
        return Err(ImageFailure::LimitExceeded { what, limit });
    }
    Ok(())
}
