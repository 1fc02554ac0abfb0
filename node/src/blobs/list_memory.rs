//! Keeps a node from decoding more of a job's lists than fits in its memory.

use swarm_executor::FileListLimit;
use swarm_protocol::format_size;

/// About how much memory a list of short paths or commands takes, with the copies that are made of
/// it, for each byte of its encoding.
const MEMORY_PER_ENCODED_BYTE: u64 = 8;
/// How many lists of about one size a user's request holds at once. Reuse and retry have the items,
/// the commands and the results of two jobs.
const LISTS_PER_REQUEST: u64 = 4;
/// The memory is divided among the lists of files of at least this many tasks.
const CONCURRENT_FILE_LISTS_MIN: u64 = 4;
/// A node decodes this much however little memory it offers to tasks.
const ALWAYS_DECODED_BYTES_MAX: u64 = 8 << 20;

/// The size up to which a list is decoded as a whole.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ListMemoryLimit {
    offered_bytes: u64,
    memory_per_encoded_byte: u64,
}

/// A list would take more memory than the node offers. Both sizes are in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the job's list of files, commands or results needs about {} of memory, but this node offers \
     {} (swarm start --memory)",
    format_size(*.wanted),
    format_size(*.offered)
)]
pub struct ListTooLarge {
    wanted: u64,
    offered: u64,
}

impl ListMemoryLimit {
    /// The limit for running a stage, on a node that offers this much memory to tasks.
    pub(crate) const fn for_stages(offered_bytes: u64) -> Self {
        Self {
            offered_bytes,
            memory_per_encoded_byte: MEMORY_PER_ENCODED_BYTE,
        }
    }

    /// The limit for submitting, reusing or retrying a job.
    pub(crate) const fn for_requests(offered_bytes: u64) -> Self {
        Self {
            offered_bytes,
            memory_per_encoded_byte: MEMORY_PER_ENCODED_BYTE * LISTS_PER_REQUEST,
        }
    }

    /// The memory that the largest permitted list is expected to take, in bytes.
    pub(crate) fn memory_bytes(self) -> u64 {
        let always_allowed = ALWAYS_DECODED_BYTES_MAX * self.memory_per_encoded_byte;
        self.offered_bytes.max(always_allowed)
    }

    /// The limit for the files that one task uses or writes, on a node with this many slots.
    pub(crate) fn file_list_limit(self, slots: usize) -> FileListLimit {
        let bytes_min = ALWAYS_DECODED_BYTES_MAX * CONCURRENT_FILE_LISTS_MIN;
        let total_bytes = (self.offered_bytes / MEMORY_PER_ENCODED_BYTE).max(bytes_min);
        FileListLimit::new(total_bytes / CONCURRENT_FILE_LISTS_MIN.max(slots as u64))
    }

    /// Checks a list of paths, hashes or commands.
    pub(crate) fn check_list(self, encoded_bytes: u64) -> Result<(), ListTooLarge> {
        let wanted = encoded_bytes.saturating_mul(self.memory_per_encoded_byte);
        if wanted <= self.memory_bytes() {
            return Ok(());
        }
        Err(ListTooLarge {
            wanted: wanted.next_multiple_of(1 << 20),
            offered: self.offered_bytes,
        })
    }

    /// Checks results of tasks, which grow only half as much when they are decoded.
    pub(crate) fn check_results(self, encoded_bytes: u64) -> Result<(), ListTooLarge> {
        self.check_list(encoded_bytes / 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_share_the_memory_for_lists_of_files() {
        let limit = |bytes, slots| ListMemoryLimit::for_stages(bytes).file_list_limit(slots);
        assert_eq!(limit(1 << 30, 1), FileListLimit::new(32 << 20));
        assert_eq!(limit(1 << 30, 16), FileListLimit::new(8 << 20));
        assert_eq!(limit(0, 4), FileListLimit::new(8 << 20));
        assert_eq!(limit(0, 16), FileListLimit::new(2 << 20));
    }

    #[test]
    fn limit_grows_with_the_memory_and_has_a_minimum() {
        let largest = |limit: ListMemoryLimit| {
            (1..)
                .take_while(|mib| limit.check_list(mib << 20).is_ok())
                .last()
        };
        assert_eq!(largest(ListMemoryLimit::for_stages(1 << 30)), Some(128));
        assert_eq!(largest(ListMemoryLimit::for_requests(1 << 30)), Some(32));
        assert_eq!(largest(ListMemoryLimit::for_stages(0)), Some(8));
        assert_eq!(largest(ListMemoryLimit::for_requests(0)), Some(8));
    }
}
