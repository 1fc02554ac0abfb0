//! The framing of the records in journals and undo logs: a length, a checksum and a CBOR value.

use std::io::{self, Read};

use serde::Serialize;
use serde::de::DeserializeOwned;
use swarm_protocol::{Hash, codec};

/// Size of the length and the checksum.
const HEADER_BYTES: u64 = 16;

pub(super) fn encode(record: &impl Serialize) -> Vec<u8> {
    let payload = codec::encode(record);
    let length = (payload.len() as u64).to_be_bytes();
    [&length[..], &checksum(&payload), &payload].concat()
}

/// Returns the next record and the size of its frame in bytes. Returns `None` at the end of the file,
/// and for the incomplete frame that an interrupted write leaves there.
pub(super) fn read<T: DeserializeOwned>(reader: &mut impl Read) -> io::Result<Option<(T, u64)>> {
    let header = read_up_to(reader, HEADER_BYTES)?;
    let Some((length, expected)) = header.split_first_chunk() else {
        return Ok(None);
    };
    let payload = read_up_to(reader, u64::from_be_bytes(*length))?;
    if checksum(&payload) != expected {
        return Ok(None);
    }
    let record = codec::decode(&payload, payload.len()).map_err(io::Error::other)?;
    Ok(Some((record, HEADER_BYTES + payload.len() as u64)))
}

pub(super) fn read_up_to(reader: &mut impl Read, len: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    reader.take(len).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn checksum(payload: &[u8]) -> [u8; 8] {
    let hash = Hash::of(payload);
    std::array::from_fn(|index| hash.as_bytes()[index])
}
