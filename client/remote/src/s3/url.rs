//! `s3://BUCKET/KEY` URLs. As in the AWS CLI, the key is literal text: nothing is percent-decoded.

use std::fmt;

use object_store::path::Path as ObjectPath;

use crate::error::TransferFailure;

const SCHEME: &str = "s3://";
/// The limit of S3 for old buckets; new ones have at most 63.
const BUCKET_BYTES_MAX: usize = 255;

#[derive(Clone, Copy)]
pub(crate) struct S3Url<'a> {
    /// A plain name, which is safe to use in a path or URL.
    pub(crate) bucket: &'a str,
    /// A key, prefix or pattern, which may be empty.
    pub(crate) key: &'a str,
}

impl<'a> S3Url<'a> {
    pub(crate) fn has_scheme(text: &str) -> bool {
        text.starts_with(SCHEME)
    }

    pub(crate) fn parse(text: &'a str) -> Result<Self, TransferFailure> {
        let invalid = |reason: &str| Err(TransferFailure::InvalidUrl(reason.to_owned()));
        let Some(rest) = text.strip_prefix(SCHEME) else {
            return invalid("only `s3://` URLs are supported");
        };
        let (bucket, key) = rest.split_once('/').unwrap_or((rest, ""));
        let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
        let is_valid = bucket.starts_with(|first: char| first.is_ascii_alphanumeric())
            && bucket.len() <= BUCKET_BYTES_MAX
            && bucket.bytes().all(is_name_byte);
        if !is_valid {
            return invalid("a bucket's name consists of letters, digits, `.`, `-` and `_`");
        }
        Ok(Self { bucket, key })
    }

    /// The key of a single object, whose components are plain names.
    pub(crate) fn object(&self) -> Result<ObjectPath, TransferFailure> {
        if self.key.is_empty() || self.key.ends_with('/') {
            return Err(TransferFailure::NotAnObject);
        }
        // Parsing drops a leading `/`, which would name another object.
        let path = ObjectPath::parse(self.key).ok();
        path.filter(|path| path.as_ref() == self.key)
            .ok_or(TransferFailure::UnsupportedKey)
    }
}

impl fmt::Display for S3Url<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME}{}/{}", self.bucket, self.key)
    }
}
