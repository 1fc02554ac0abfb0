//! Reads the list of `each = { blobs = FILE }`, which gives each task its own stored blobs.
//!
//! A referenced blob is neither read nor uploaded, so a task can take an output of an earlier job
//! that the submitter never downloaded.

use std::collections::BTreeMap;

use serde::Deserialize;
use swarm_protocol::{Hash, InputTreeFile, RelativePath, TaskArrayParameter, TaskParameterFiles};

use super::blobs::{JobBlobLoader, PathWithTaskName};
use super::error::JobFileErrorWithSpan;

/// The files of one task, by their paths in its item.
type BlobSet = BTreeMap<String, BlobSetEntry>;

#[derive(Deserialize)]
#[serde(
    untagged,
    deny_unknown_fields,
    expecting = r#"a file must be {"blob": "blake3:…", "size": BYTES} or {"text": "…"}"#
)]
enum BlobSetEntry {
    Stored { blob: String, size: u64 },
    Text { text: String },
}

/// Returns one item for each element of the list. An item's text is its index.
pub(super) fn read_blob_sets(
    list: PathWithTaskName<'_>,
    blobs: &mut JobBlobLoader<'_>,
) -> Result<Vec<TaskArrayParameter>, JobFileErrorWithSpan> {
    let sets: Vec<BlobSet> = serde_json::from_str(&blobs.read_text(list)?)
        .map_err(|error| list.error(format!("is not a JSON array of objects: {error}")))?;
    let to_item = |(index, set): (usize, BlobSet)| {
        let files = add_set(set, blobs)
            .map_err(|reason| list.error(format!("has an invalid element {index}: {reason}")))?;
        Ok(TaskArrayParameter {
            text: index.to_string(),
            source: TaskParameterFiles::Files(files),
        })
    };
    sets.into_iter().enumerate().map(to_item).collect()
}

fn add_set(set: BlobSet, blobs: &mut JobBlobLoader<'_>) -> Result<Vec<InputTreeFile>, String> {
    if set.is_empty() {
        return Err("it has no files".to_owned());
    }
    let add_file = |(path, entry): (String, BlobSetEntry)| {
        path.parse::<RelativePath>()
            .map_err(|error| error.to_string())?;
        let (hash, len) = match entry {
            BlobSetEntry::Stored { blob, size } => {
                let hash = parse_reference(&blob)?;
                blobs.add_stored(hash);
                (hash, size)
            }
            BlobSetEntry::Text { text } => {
                let len = text.len() as u64;
                (blobs.add_bytes(text.into_bytes()), len)
            }
        };
        Ok(InputTreeFile { path, hash, len })
    };
    set.into_iter().map(add_file).collect()
}

fn parse_reference(text: &str) -> Result<Hash, String> {
    let hash = text.parse().ok().filter(|_| text.starts_with("blake3:"));
    hash.ok_or_else(|| "`blob` must be `blake3:` followed by 64 hexadecimal digits".to_owned())
}
