//! The wire and storage encoding: one version byte, then CBOR (RFC 8949).
//!
//! Invariants:
//! - Decoding arbitrary bytes terminates without panicking, with bounded recursion and memory.
//! - Encoding is deterministic, so the bytes can be hashed and signed.
//!
//! Variants and fields are encoded by name. Older versions ignore unknown fields, and report
//! unknown variants as [`DecodeError::UnknownVariant`], which readers skip.

use std::io::Read;

use ciborium_ll::Header;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The first byte of every encoded value.
pub const ENCODING_VERSION: u8 = 1;
/// Nesting limit of decoded data: deeper than any type of this program.
const RECURSION_MAX: usize = 32;

/// An error from decoding a value.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    #[error("encoded value of {len} bytes exceeds the limit of {max}")]
    TooLong { len: usize, max: usize },
    /// The version byte is unsupported, or the input is empty.
    #[error("encoding version {0:?} is unknown; this program reads version {ENCODING_VERSION}")]
    Version(Option<u8>),
    /// The value contains an enum variant that this version does not know.
    #[error("data is from a newer version: {0}")]
    UnknownVariant(String),
    /// The input is not valid CBOR for the expected type.
    #[error("malformed: {0}")]
    Malformed(String),
    #[error("{0} trailing bytes after the value")]
    Trailing(usize),
}

/// Encodes a value as the version byte followed by CBOR.
pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    let mut bytes = vec![ENCODING_VERSION];
    ciborium::into_writer(value, &mut bytes)
        .expect("serializing protocol types into a Vec cannot fail");
    bytes
}

/// Decodes a value, rejecting input longer than `max` bytes.
pub fn decode<T: DeserializeOwned>(bytes: &[u8], max: usize) -> Result<T, DecodeError> {
    if bytes.len() > max {
        return Err(DecodeError::TooLong {
            len: bytes.len(),
            max,
        });
    }
    let Some((&ENCODING_VERSION, mut rest)) = bytes.split_first() else {
        return Err(DecodeError::Version(bytes.first().copied()));
    };
    let value = ciborium::de::from_reader_with_recursion_limit(&mut rest, RECURSION_MAX)
        .map_err(classify_error)?;
    if rest.is_empty() {
        Ok(value)
    } else {
        Err(DecodeError::Trailing(rest.len()))
    }
}

/// Reads the start of an encoded list, and returns the number of elements that it claims to have.
/// [`decode_list_element`] then reads one at a time.
pub fn decode_list_len(mut reader: impl Read) -> Result<usize, DecodeError> {
    let mut version = [0];
    let version = reader.read_exact(&mut version).ok().map(|()| version[0]);
    if version != Some(ENCODING_VERSION) {
        return Err(DecodeError::Version(version));
    }
    match ciborium_ll::Decoder::from(reader).pull() {
        Ok(Header::Array(Some(len))) => Ok(len),
        _ => Err(DecodeError::Malformed("expected a list".to_owned())),
    }
}

/// Reads the next element of a list, and nothing beyond it.
pub fn decode_list_element<T: DeserializeOwned>(reader: impl Read) -> Result<T, DecodeError> {
    ciborium::de::from_reader_with_recursion_limit(reader, RECURSION_MAX).map_err(classify_error)
}

fn classify_error(error: ciborium::de::Error<std::io::Error>) -> DecodeError {
    match error {
        // Matches the message of `serde::de::Error::unknown_variant`, because ciborium preserves
        // only the text.
        ciborium::de::Error::Semantic(_, text) if text.starts_with("unknown variant") => {
            DecodeError::UnknownVariant(text)
        }
        other => DecodeError::Malformed(other.to_string()),
    }
}
