//! Remembers the blobs that clients have uploaded for jobs that they have not submitted yet.
//!
//! Invariant: uploads are counted, so the submission of one client does not expose a blob that
//! another is about to use.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use swarm_protocol::Hash;

/// Maximum number of uploads remembered per blob. Clients may ask for a blob again and again
/// without submitting anything.
const UPLOADS_PER_BLOB_MAX: usize = 64;

/// For each blob, the times of its uploads that no submission has followed, oldest first.
#[derive(Debug, Default)]
pub(super) struct UnsubmittedUploads(HashMap<Hash, VecDeque<Instant>>);

impl UnsubmittedUploads {
    pub(super) fn add(&mut self, hash: Hash, now: Instant) {
        let times = self.0.entry(hash).or_default();
        if times.len() == UPLOADS_PER_BLOB_MAX {
            times.pop_front();
        }
        times.push_back(now);
    }

    /// Forgets the oldest upload of a blob, if there is one.
    pub(super) fn remove(&mut self, hash: Hash) {
        if let Entry::Occupied(mut times) = self.0.entry(hash) {
            times.get_mut().pop_front();
            if times.get().is_empty() {
                times.remove();
            }
        }
    }

    /// Forgets the uploads that are older than `age_max`.
    pub(super) fn expire(&mut self, now: Instant, age_max: Duration) {
        self.0.retain(|_, times| {
            times.retain(|time| now.duration_since(*time) < age_max);
            !times.is_empty()
        });
    }

    /// Returns the blobs that were uploaded within `age_max`.
    pub(super) fn recent(&self, now: Instant, age_max: Duration) -> Vec<Hash> {
        let is_recent = |time: &Instant| now.duration_since(*time) < age_max;
        let uploads = self.0.iter();
        let recent = uploads.filter(|(_, times)| times.back().is_some_and(is_recent));
        recent.map(|(hash, _)| *hash).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    #[test]
    fn blob_is_protected_until_each_upload_is_submitted_or_has_expired() {
        let (shared, abandoned) = (Hash::of(b"shared"), Hash::of(b"abandoned"));
        let start = Instant::now();
        let later = start + HOUR;
        let mut uploads = UnsubmittedUploads::default();
        uploads.add(abandoned, start);
        uploads.add(shared, later);
        uploads.add(shared, later);

        uploads.remove(shared);
        assert_eq!(uploads.recent(later, HOUR), [shared]);
        uploads.remove(shared);
        assert_eq!(uploads.recent(later, 2 * HOUR), [abandoned]);
        uploads.expire(later, HOUR);
        assert!(uploads.0.is_empty());
    }
}
