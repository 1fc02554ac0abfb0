//! Checkpoints: snapshots of a running command's files and output, from which any node can restart
//! it.
//!
//! Invariant: [`CheckpointSet::join`] is commutative, associative and idempotent.
//!
//! See also: `blobs::checkpoints` replicates and releases them; `arbiter::checkpoints` records them.

use core::cmp::Reverse;

use serde::{Deserialize, Serialize};

use crate::{Hash, NodeId, OutputBlob};

/// How many of a task's checkpoints with the most run time are kept. The second is the fallback for
/// a damaged one.
const FURTHEST_CHECKPOINTS: usize = 2;
/// Maximum number of recorded holders of a checkpoint: the node that took it and its replicas.
const HOLDERS_MAX: usize = 4;
/// Maximum number of tasks whose checkpoints one message describes.
pub(crate) const CHECKPOINTED_TASKS_MAX: usize = 256;

/// When the tasks of a stage are checkpointed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointPolicy {
    /// A template for the file or directory whose change triggers a checkpoint, relative to the
    /// working directory.
    pub path: String,
    /// The minimum time between two checkpoints, in milliseconds.
    pub interval_ms: u64,
    /// The size limit of one checkpoint, in bytes.
    pub bytes_max: u64,
}

/// A snapshot of one task, stored as a blob.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Checkpoint {
    /// The run time of all attempts that led to it, in milliseconds.
    pub run_ms: u64,
    /// How many attempts of the task had failed when the one that took it was granted.
    pub attempt: u16,
    /// The snapshot's blob.
    pub hash: Hash,
    /// The blob's size in bytes.
    pub len: u64,
    /// When it was taken, in Unix milliseconds by its node's clock. Only for display.
    pub taken_unix_ms: u64,
    /// Nodes that held the blob when it was reported. Only a hint.
    pub holders: Vec<NodeId>,
}

/// What a holder must remember of a checkpoint in order to tell when it is obsolete.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CheckpointPosition {
    /// The task's index in its stage.
    pub task: u32,
    /// See [`Checkpoint::run_ms`].
    pub run_ms: u64,
    /// See [`Checkpoint::attempt`].
    pub attempt: u16,
}

/// The checkpoints of a task that are worth keeping: the two with the most run time, and the newest
/// of the latest attempt.
///
/// Run time decides, so that a fresh start beyond a partition does not replace hours of work. The
/// third lets a task make progress if the other two are gone for good.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<Checkpoint>")]
pub struct CheckpointSet(Vec<Checkpoint>);

impl CheckpointPolicy {
    /// Ten minutes.
    pub const INTERVAL_MS_DEFAULT: u64 = 10 * 60 * 1000;
    /// 4 GiB.
    pub const BYTES_MAX_DEFAULT: u64 = 4 << 30;

    /// A policy with the default interval and size limit.
    pub const fn new(path: String) -> Self {
        Self {
            path,
            interval_ms: Self::INTERVAL_MS_DEFAULT,
            bytes_max: Self::BYTES_MAX_DEFAULT,
        }
    }
}

impl Checkpoint {
    /// The checkpoint's position as one of `task`.
    pub const fn position(&self, task: u32) -> CheckpointPosition {
        CheckpointPosition {
            task,
            run_ms: self.run_ms,
            attempt: self.attempt,
        }
    }

    /// The blob as its holders refer to it. Like an intermediate output, it is of no use once its
    /// job has succeeded.
    pub const fn as_output_of(&self, task: u32) -> OutputBlob {
        OutputBlob {
            hash: self.hash,
            len: self.len,
            is_intermediate: true,
            checkpoint: Some(self.position(task)),
        }
    }

    /// Equal for reports of the same snapshot, whose holders may differ.
    const fn identity(&self) -> (u64, u16, Hash) {
        (self.run_ms, self.attempt, self.hash)
    }
}

impl CheckpointSet {
    /// The empty set.
    pub const EMPTY: Self = Self(Vec::new());

    /// Whether the task has no checkpoint.
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The checkpoints, starting with the one with the most run time.
    pub fn as_slice(&self) -> &[Checkpoint] {
        &self.0
    }

    /// Adds the checkpoints of `other`, and drops those that are no longer worth keeping.
    pub fn join(&mut self, other: &Self) {
        if !other.is_empty() {
            *self = Self::from([self.as_slice(), other.as_slice()].concat());
        }
    }

    /// Whether the set has this snapshot.
    pub fn contains(&self, checkpoint: &Checkpoint) -> bool {
        self.0
            .iter()
            .any(|it| it.identity() == checkpoint.identity())
    }

    /// Whether a checkpoint at `position` is in neither this set nor any that it is merged into.
    pub fn supersedes(&self, position: CheckpointPosition) -> bool {
        let further = self.0.iter().filter(|it| it.run_ms > position.run_ms);
        let is_later =
            |it: &Checkpoint| (it.attempt, it.run_ms) > (position.attempt, position.run_ms);
        further.count() >= FURTHEST_CHECKPOINTS && self.0.iter().any(is_later)
    }

    /// Estimated encoded size in bytes, used to split messages.
    pub(crate) const fn estimated_size(&self) -> usize {
        self.0.len() * (128 + HOLDERS_MAX * 34)
    }
}

impl From<Vec<Checkpoint>> for CheckpointSet {
    fn from(mut checkpoints: Vec<Checkpoint>) -> Self {
        for checkpoint in &mut checkpoints {
            checkpoint.holders.truncate(HOLDERS_MAX);
        }
        checkpoints.sort_unstable_by(|a, b| b.cmp(a));
        checkpoints.dedup_by_key(|it| it.identity());

        let latest =
            (0..checkpoints.len()).max_by_key(|at| (checkpoints[*at].attempt, Reverse(*at)));
        let is_kept = |at: usize| at < FURTHEST_CHECKPOINTS || Some(at) == latest;
        let kept = checkpoints
            .into_iter()
            .enumerate()
            .filter(|(at, _)| is_kept(*at));
        Self(kept.map(|(_, checkpoint)| checkpoint).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fresh_start_replaces_none_of_the_furthest_checkpoints() {
        let mut set = CheckpointSet::from(vec![checkpoint(0, 900), checkpoint(0, 1000)]);
        for run_ms in [10, 20] {
            set.join(&vec![checkpoint(1, run_ms)].into());
        }
        let expected = [checkpoint(0, 1000), checkpoint(0, 900), checkpoint(1, 20)];
        assert_eq!(set.as_slice(), expected);
        assert!(set.supersedes(checkpoint(1, 10).position(0)));
        assert!(!set.supersedes(checkpoint(1, 30).position(0)));
    }

    #[test]
    fn snapshot_that_is_reported_twice_does_not_displace_its_fallback() {
        let mut repeated = checkpoint(0, 20);
        repeated.holders.push(NodeId::from_bytes([1; 32]));
        let set = CheckpointSet::from(vec![checkpoint(0, 10), checkpoint(0, 20), repeated.clone()]);
        assert_eq!(set.as_slice(), [repeated, checkpoint(0, 10)]);
    }

    #[test]
    fn order_of_merging_does_not_matter_and_kept_checkpoints_are_not_superseded() {
        for seed in 0..1000 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let mut all: Vec<_> = (0..6)
                .map(|_| checkpoint(rng.u16(..3), rng.u64(..5)))
                .collect();
            let expected = CheckpointSet::from(all.clone());

            rng.shuffle(&mut all);
            let mut merged = CheckpointSet::EMPTY;
            for part in all.chunks(rng.usize(1..4)) {
                merged.join(&part.to_vec().into());
                let mut kept = expected.as_slice().iter();
                assert!(!kept.any(|it| merged.supersedes(it.position(0))));
            }
            assert_eq!(merged, expected);
        }
    }

    fn checkpoint(attempt: u16, run_ms: u64) -> Checkpoint {
        Checkpoint {
            run_ms,
            attempt,
            hash: Hash::of(&run_ms.to_be_bytes()),
            len: 1,
            taken_unix_ms: 0,
            holders: Vec::new(),
        }
    }
}
