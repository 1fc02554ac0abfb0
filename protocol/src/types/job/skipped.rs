//! The encoding of [`StageOptions::skip`](crate::StageOptions::skip).
//!
//! A few ranges are a list. Many scattered ones would exceed the size limit of a spec, and are a
//! bitmap with one bit per task, the lowest bit first.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{JOB_SPEC_BYTES_MAX, TaskIndexRange};

/// The most ranges that are always a list.
const LISTED_RANGES_MAX: usize = 1024;
/// The approximate size of one range in a list.
const RANGE_BYTES: usize = 16;

#[derive(Deserialize)]
#[serde(untagged)]
enum EncodedTasks {
    Ranges(Vec<TaskIndexRange>),
    Bitmap(serde_bytes::ByteBuf),
}

fn is_bitmap(ranges: &[TaskIndexRange]) -> bool {
    ranges.len() > LISTED_RANGES_MAX && bitmap_len(ranges) < ranges.len() * RANGE_BYTES
}

fn bitmap_len(ranges: &[TaskIndexRange]) -> usize {
    let end = ranges.iter().map(|range| range.end()).max().unwrap_or(0);
    end.div_ceil(8) as usize
}

pub(super) fn serialize<S: Serializer>(
    ranges: &[TaskIndexRange],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    if !is_bitmap(ranges) {
        return ranges.serialize(serializer);
    }
    let mut bitmap = vec![0u8; bitmap_len(ranges)];
    for task in ranges.iter().flat_map(TaskIndexRange::indexes) {
        bitmap[task as usize / 8] |= 1 << (task % 8);
    }
    serializer.serialize_bytes(&bitmap)
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<TaskIndexRange>, D::Error> {
    match EncodedTasks::deserialize(deserializer)? {
        EncodedTasks::Ranges(ranges) => Ok(ranges),
        EncodedTasks::Bitmap(bitmap) if bitmap.len() > JOB_SPEC_BYTES_MAX => {
            Err(serde::de::Error::custom("too many skipped tasks"))
        }
        EncodedTasks::Bitmap(bitmap) => {
            let is_set = |task: &u32| bitmap[*task as usize / 8] & (1 << (task % 8)) != 0;
            let tasks = (0..bitmap.len() as u32 * 8).filter(is_set);
            let ranges =
                TaskIndexRange::coalesce(tasks.map(|task| (TaskIndexRange::one(task), ())));
            Ok(ranges.into_iter().map(|(range, ())| range).collect())
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::{StageOptions, TaskIndexRange, codec};

    #[test]
    fn scattered_tasks_take_one_bit_each() {
        for count in [0, 3, 1025, 50_000] {
            let skip = (0..count)
                .map(|number| TaskIndexRange {
                    first: 3 * number + 1,
                    count: 2,
                })
                .collect();
            let options = StageOptions {
                skip,
                ..StageOptions::default()
            };
            let bytes = codec::encode(&options);
            assert!(bytes.len() < 300 + 3 * count as usize / 8, "{count}");
            assert_eq!(
                codec::decode::<StageOptions>(&bytes, bytes.len()).unwrap(),
                options
            );
        }
    }
}
