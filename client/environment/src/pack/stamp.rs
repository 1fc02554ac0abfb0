//! Recognizes an unchanged layer from the metadata of its files, without reading them.
//!
//! Invariant: two reliable stamps with the same key stand for the same archive.

use std::fs::{self, Metadata};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use swarm_protocol::Hash;

use super::{LayerContents, LayerEntry, LayerPackError};

/// Part of every key. Change it whenever the same entries give a different archive.
const FORMAT_VERSION: &[u8] = b"layer 1";
/// How long two writes can share a timestamp with fractional seconds: several kernel ticks.
const FINE_TIMESTAMP_RESOLUTION: Duration = Duration::from_millis(50);
/// The same for file systems that store whole seconds. FAT stores only every other one.
const COARSE_TIMESTAMP_RESOLUTION: Duration = Duration::from_secs(2);

/// The state of a layer's entries at one moment.
#[derive(Clone, Copy, Debug)]
pub(super) struct LayerStamp {
    pub(super) key: Hash,
    pub(super) file_bytes: u64,
    /// False if a file changed so recently that another change could leave its metadata as it is.
    /// Git calls such files "racily clean".
    pub(super) is_reliable: bool,
}

impl LayerStamp {
    pub(super) fn of(layer: &LayerContents) -> Result<Self, LayerPackError> {
        Self::at(layer, SystemTime::now())
    }

    /// `now` must not be later than the call.
    pub(super) fn at(layer: &LayerContents, now: SystemTime) -> Result<Self, LayerPackError> {
        let mut fields = FORMAT_VERSION.to_vec();
        let mut file_bytes = 0;
        let mut is_reliable = true;
        for (path, entry) in &layer.entries {
            push_field(&mut fields, b'p', path.as_os_str().as_bytes());
            match entry {
                LayerEntry::Local(source) => {
                    let metadata =
                        fs::symlink_metadata(source).map_err(LayerPackError::reading(source))?;
                    if metadata.is_file() {
                        push_field(&mut fields, b'f', file_identity(&metadata).as_flattened());
                        file_bytes += metadata.len();
                        is_reliable &= has_settled(&metadata, now);
                    } else if metadata.is_symlink() {
                        let target =
                            fs::read_link(source).map_err(LayerPackError::reading(source))?;
                        push_field(&mut fields, b'l', target.as_os_str().as_bytes());
                    } else if !metadata.is_dir() {
                        let path = source.clone();
                        return Err(LayerPackError::SpecialFile { path });
                    }
                }
                LayerEntry::File { content, mode } => {
                    push_field(&mut fields, b'm', &mode.to_le_bytes());
                    push_field(&mut fields, b'c', content);
                    file_bytes += content.len() as u64;
                }
                LayerEntry::Symlink(target) => {
                    push_field(&mut fields, b'l', target.as_os_str().as_bytes());
                }
            }
        }
        Ok(Self {
            key: Hash::of(&fields),
            file_bytes,
            is_reliable,
        })
    }
}

fn push_field(fields: &mut Vec<u8>, tag: u8, value: &[u8]) {
    fields.push(tag);
    fields.extend_from_slice(&value.len().to_le_bytes());
    fields.extend_from_slice(value);
}

/// The device number is left out, because it can change with every boot.
fn file_identity(metadata: &Metadata) -> [[u8; 8]; 7] {
    [
        metadata.ino().to_le_bytes(),
        metadata.len().to_le_bytes(),
        u64::from(metadata.mode()).to_le_bytes(),
        metadata.mtime().to_le_bytes(),
        metadata.mtime_nsec().to_le_bytes(),
        metadata.ctime().to_le_bytes(),
        metadata.ctime_nsec().to_le_bytes(),
    ]
}

/// Whether any change after `now` gives the file another ctime.
fn has_settled(metadata: &Metadata, now: SystemTime) -> bool {
    let seconds = u64::try_from(metadata.ctime()).unwrap_or(0);
    let nanoseconds = u32::try_from(metadata.ctime_nsec()).unwrap_or(0);
    let resolution = match nanoseconds {
        0 => COARSE_TIMESTAMP_RESOLUTION,
        _ => FINE_TIMESTAMP_RESOLUTION,
    };
    let settled_at = Duration::new(seconds, nanoseconds) + resolution;
    now.duration_since(UNIX_EPOCH)
        .is_ok_and(|now| now > settled_at)
}
