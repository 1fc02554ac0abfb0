//! Streaming responses: newline-delimited JSON lists, and blobs that are verified against their
//! hash.

use std::io;
use std::marker::PhantomData;
use std::path::PathBuf;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use http_body_util::{BodyDataStream, BodyExt};
use hyper::body::Incoming;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use swarm_protocol::Hash;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncWriteExt, Lines};
use tokio_util::io::StreamReader;

use super::connection::{connection_lost_error, invalid_response_error, with_liveness_check};
use crate::error::{ApiError, ErrorCode};

/// A streamed list response with one JSON item per line.
pub struct JsonLinesReader<T> {
    data_dir: PathBuf,
    lines: Lines<Box<dyn AsyncBufRead + Send + Unpin>>,
    items: PhantomData<fn() -> T>,
}

impl<T: DeserializeOwned> JsonLinesReader<T> {
    pub(super) fn new(data_dir: PathBuf, body: Incoming) -> Self {
        let bytes: Box<dyn AsyncBufRead + Send + Unpin> = Box::new(StreamReader::new(
            body.into_data_stream().map_err(io::Error::other),
        ));
        Self {
            data_dir,
            lines: bytes.lines(),
            items: PhantomData,
        }
    }

    /// Returns the next item, or `None` at the end of the list.
    pub async fn next(&mut self) -> Result<Option<T>, ApiError> {
        let next = async {
            self.lines
                .next_line()
                .await
                .map_err(|error| connection_lost_error(&self.data_dir, &error))
        };
        let line = with_liveness_check(&self.data_dir, next).await?;
        line.map(|line| parse_line(&line)).transpose()
    }

    /// Reads all remaining items into memory.
    pub async fn collect(mut self) -> Result<Vec<T>, ApiError> {
        let mut items = Vec::new();
        while let Some(item) = self.next().await? {
            items.push(item);
        }
        Ok(items)
    }
}

/// Parses one line of a streamed list. The last line may be an error that occurred after the HTTP
/// status was sent.
fn parse_line<T: DeserializeOwned>(line: &str) -> Result<T, ApiError> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum JsonStreamLine<T> {
        Item(T),
        Failure(ApiError),
    }
    match serde_json::from_str(line).map_err(|error| invalid_response_error(&error))? {
        JsonStreamLine::Item(item) => Ok(item),
        JsonStreamLine::Failure(error) => Err(error),
    }
}

/// Streams a blob from a node and verifies its hash.
#[derive(Debug)]
pub struct BlobReader {
    data_dir: PathBuf,
    body: BodyDataStream<Incoming>,
    hash: Hash,
    hasher: blake3::Hasher,
}

impl BlobReader {
    /// Creates a reader for the rest of a blob. `hasher` has already consumed the preceding bytes.
    pub(super) fn new(
        data_dir: PathBuf,
        body: Incoming,
        hash: Hash,
        hasher: blake3::Hasher,
    ) -> Self {
        Self {
            data_dir,
            body: body.into_data_stream(),
            hash,
            hasher,
        }
    }

    /// Returns the next chunk, or `None` once the whole blob has been read and its hash verified.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ApiError> {
        let next = async {
            self.body
                .next()
                .await
                .transpose()
                .map_err(|error| connection_lost_error(&self.data_dir, &error))
        };
        let chunk = with_liveness_check(&self.data_dir, next)
            .await
            .map_err(|error| self.interrupted_error(error))?;
        match &chunk {
            Some(chunk) => {
                self.hasher.update(chunk);
            }
            None if self.hasher.finalize().as_bytes() != self.hash.as_bytes() => {
                let message = format!("the downloaded data does not match hash {}", self.hash);
                return Err(ApiError::new(ErrorCode::Integrity, message)
                    .hint("try again; another node may have an intact copy"));
            }
            None => {}
        }
        Ok(chunk)
    }

    /// Reports an aborted download as an integrity error. The node aborts the response if the rest
    /// of the blob is corrupt and no other node has a copy; other blobs are unaffected.
    fn interrupted_error(&self, error: ApiError) -> ApiError {
        ApiError {
            code: ErrorCode::Integrity,
            message: format!(
                "download of blob {} was interrupted: {}",
                self.hash, error.message
            ),
            ..error
        }
    }

    /// Copies the blob to `writer`. On error, the writer may have received unverified bytes.
    pub async fn write_to(
        mut self,
        writer: &mut (impl tokio::io::AsyncWrite + Unpin),
    ) -> Result<(), ApiError> {
        while let Some(chunk) = self.next().await? {
            writer.write_all(&chunk).await.map_err(|error| {
                ApiError::with_cause(ErrorCode::Failed, "failed to write the blob", &error)
            })?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_line_in_stream_is_returned_as_error() {
        let error = ApiError::new(ErrorCode::NotFound, "gone");
        let line = serde_json::to_string(&error).unwrap();
        assert_eq!(parse_line::<Vec<u8>>(&line), Err(error));
    }
}
