//! Invariant: garbage collection never removes a blob that others rely on the node to store. That
//! covers the outputs it reported, the blobs that it confirmed to hold, and those of jobs it
//! confirmed as stored, until they are released or the job expires on that node, and blobs it
//! confirmed to a user as pinned.
//!
//! A node whose disk was wiped or rolled back loses these obligations along with the blobs.

use std::collections::{BTreeMap, BTreeSet};

use swarm_protocol::{
    DataRelease, Hash, HeldContent, HoldStatus, JobId, JobSpec, Message, NodeId, OutputBlob,
};

use super::Invariant;
use crate::virtual_time::blob_history::{releasing_bundle, releasing_output};
use crate::virtual_time::history::{SimObservation, SimObservationHistory};

#[derive(Default)]
pub(super) struct GcKeepsUsedBlobsInvariant {
    /// The blobs that each node announced as stored, grouped by job. Each has the least release that
    /// includes it, if any does.
    announced: BTreeMap<NodeId, BTreeMap<JobId, BTreeSet<AnnouncedBlob>>>,
    /// The requests to store blobs, by receiver, sender and number.
    holds: BTreeMap<(NodeId, NodeId, u64), (JobId, HeldContent)>,
    /// The jobs that each node has deleted. A confirmation that was under way no longer binds it.
    expired: BTreeSet<(NodeId, JobId)>,
    pinned: BTreeSet<(NodeId, Hash)>,
}

type AnnouncedBlob = (Hash, Option<DataRelease>);

impl GcKeepsUsedBlobsInvariant {
    fn on_sent(
        &mut self,
        history: &SimObservationHistory,
        node: NodeId,
        to: NodeId,
        message: &Message,
    ) {
        if let Some((job, blobs)) = self.announced_by(history, node, to, message)
            && !self.expired.contains(&(node, job))
        {
            let announced = self.announced.entry(node).or_default();
            announced.entry(job).or_default().extend(blobs);
        }
    }

    /// The blobs that a message announces as stored on its sender, with their job.
    fn announced_by(
        &self,
        history: &SimObservationHistory,
        node: NodeId,
        to: NodeId,
        message: &Message,
    ) -> Option<(JobId, Vec<AnnouncedBlob>)> {
        let as_announced = |blob: &OutputBlob| (blob.hash, Some(releasing_output(blob)));
        match message {
            Message::Published(id) => {
                let blobs = required_blobs(&history.jobs.get(id)?.spec);
                Some((*id, blobs.map(|blob| (blob, None)).collect()))
            }
            // No node relies on the copy of a volunteer or a temporary node.
            Message::Report { lease, outcomes } if history.blobs.counts_copies_of(node) => {
                let stage = history
                    .jobs
                    .get(&lease.shard.job)?
                    .spec
                    .stages
                    .get(usize::from(lease.shard.stage))?;
                let blobs = outcomes.iter().flat_map(|(_, it)| stage.output_blobs(it));
                Some((lease.shard.job, blobs.map(|it| as_announced(&it)).collect()))
            }
            Message::Held {
                number,
                status: HoldStatus::Stored,
            } => match self.holds.get(&(node, to, *number))? {
                (id, HeldContent::Outputs { blobs, .. }) => {
                    Some((*id, blobs.iter().map(as_announced).collect()))
                }
                (id, HeldContent::Bundle(index)) => {
                    let job = history.jobs.get(id)?;
                    let bundle = job.spec.options.bundles.get(usize::from(*index))?;
                    let blobs = job.bundle_blobs(*index).iter();
                    Some((
                        *id,
                        blobs
                            .map(|it| (*it, Some(releasing_bundle(bundle))))
                            .collect(),
                    ))
                }
            },
            _ => None,
        }
    }

    fn on_collected(
        &self,
        history: &SimObservationHistory,
        node: NodeId,
        blob: Hash,
    ) -> Result<(), String> {
        if self.pinned.contains(&(node, blob)) {
            return Err(format!(
                "{node:?} garbage-collected blob {blob}, which it had confirmed as pinned"
            ));
        }
        if history.is_obsolete_checkpoint(&blob) {
            return Ok(());
        }
        let mut announced = self.announced.get(&node).into_iter().flatten();
        let is_binding = |(job, blobs): &(&JobId, &BTreeSet<AnnouncedBlob>)| {
            let release = history.jobs.get(job).map(|job| job.data.release);
            let mut entries = blobs.range((blob, None)..=(blob, Some(DataRelease::Results)));
            entries.any(|(_, ended_by)| ended_by.is_none() || release < *ended_by)
        };
        match announced.find(is_binding) {
            Some((job, _)) => Err(format!(
                "{node:?} garbage-collected blob {blob} of {job:?}, which it had announced as stored"
            )),
            None => Ok(()),
        }
    }
}

/// Returns the blobs that every run of a job needs: its blob list and its modules.
fn required_blobs(spec: &JobSpec) -> impl Iterator<Item = Hash> + '_ {
    std::iter::once(spec.blobs).chain(
        spec.stages
            .iter()
            .filter_map(|stage| stage.program.as_module())
            .map(|module| module.wasm),
    )
}

impl Invariant for GcKeepsUsedBlobsInvariant {
    fn name(&self) -> &'static str {
        "gc_keeps_blobs_in_use"
    }

    fn check(
        &mut self,
        history: &SimObservationHistory,
        observation: &SimObservation<'_>,
    ) -> Result<(), String> {
        match observation {
            SimObservation::Sent { node, to, message } => {
                self.on_sent(history, *node, *to, message)
            }
            SimObservation::Received {
                node,
                from,
                message:
                    Message::Hold {
                        job,
                        number,
                        content,
                        ..
                    },
            } => drop(
                self.holds
                    .insert((*node, *from, *number), (*job, content.clone())),
            ),
            SimObservation::Expired { node, job } => {
                self.expired.insert((*node, *job));
                self.announced.entry(*node).or_default().remove(job);
            }
            SimObservation::Pinned { node, blob } => drop(self.pinned.insert((*node, *blob))),
            SimObservation::Unpinned { node, blob } => drop(self.pinned.remove(&(*node, *blob))),
            SimObservation::StateLost { node } => {
                self.announced.remove(node);
                self.expired.retain(|(owner, _)| owner != node);
                self.pinned.retain(|(owner, _)| owner != node);
            }
            SimObservation::Collected { node, blob } => {
                return self.on_collected(history, *node, *blob);
            }
            _ => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use swarm_protocol::{AttemptStatus, BlobFetchPriority, CapturedOutputContent, Outcome};

    use super::super::test_history::{InvariantTestFixture, TestJob, id, input, report};
    use super::*;

    fn collects(
        history: InvariantTestFixture<GcKeepsUsedBlobsInvariant>,
        node: u8,
        blob: Hash,
    ) -> InvariantTestFixture<GcKeepsUsedBlobsInvariant> {
        history.collects(node, blob)
    }

    #[test]
    fn detects_collection_of_reported_output() {
        let job = TestJob::new(1);
        let blob = Hash::of(b"printed");
        let stdout = CapturedOutputContent::Blob {
            hash: blob,
            len: 2000,
        };
        let outcome = Outcome {
            stdout,
            ..Outcome::without_output(AttemptStatus::Exited(0))
        };
        let reported = || {
            InvariantTestFixture::new(GcKeepsUsedBlobsInvariant::default())
                .with_job(&job)
                .sends(3, 1, &report(job.lease(1, 1), 0, outcome.clone()))
        };
        collects(reported(), 3, blob).assert_violation("announced as stored");
        collects(collects(reported(), 1, blob), 3, Hash::of(b"another")).assert_holds();
        collects(
            reported().observe(&SimObservation::StateLost { node: id(3) }),
            3,
            blob,
        )
        .assert_holds();
    }

    #[test]
    fn held_bundle_is_kept_until_it_is_released() {
        let job = TestJob::with_input(1);
        let hold = Message::Hold {
            job: job.id,
            number: 7,
            content: HeldContent::Bundle(0),
            sources: Vec::new(),
            priority: BlobFetchPriority::Background,
        };
        let (number, status) = (7, HoldStatus::Stored);
        let held = || {
            InvariantTestFixture::new(GcKeepsUsedBlobsInvariant::default())
                .with_job(&job)
                .delivers(1, 2, &hold)
                .sends(2, 1, &Message::Held { number, status })
        };
        collects(held(), 2, input()).assert_violation("announced as stored");
        let released = held().releases(3, &job, DataRelease::Inputs);
        collects(released, 2, input()).assert_holds();
    }

    #[test]
    fn detects_collection_of_published_job_blob() {
        let job = TestJob::new(1);
        let published = || {
            InvariantTestFixture::new(GcKeepsUsedBlobsInvariant::default())
                .with_job(&job)
                .sends(2, 1, &Message::Published(job.id))
        };
        collects(published(), 2, job.spec.blobs).assert_violation("announced as stored");
        collects(published(), 1, job.spec.blobs).assert_holds();
    }

    #[test]
    fn blobs_of_expired_job_may_be_collected_unless_shared() {
        let job = TestJob::new(1);
        let other = TestJob::new(2);
        let published = || {
            InvariantTestFixture::new(GcKeepsUsedBlobsInvariant::default())
                .with_job(&job)
                .with_job(&other)
                .sends(2, 1, &Message::Published(job.id))
        };
        let expired = |history: InvariantTestFixture<GcKeepsUsedBlobsInvariant>| {
            history.observe(&SimObservation::Expired {
                node: id(2),
                job: job.id,
            })
        };
        collects(expired(published()), 2, job.spec.blobs).assert_holds();
        let both = published().sends(2, 1, &Message::Published(other.id));
        collects(expired(both), 2, job.spec.blobs).assert_violation("announced as stored");
        collects(
            published().observe(&SimObservation::Expired {
                node: id(1),
                job: job.id,
            }),
            2,
            job.spec.blobs,
        )
        .assert_violation("announced as stored");
    }

    #[test]
    fn pinned_blob_is_kept_until_unpinned() {
        let blob = Hash::of(b"mine");
        let pinned = || {
            InvariantTestFixture::new(GcKeepsUsedBlobsInvariant::default())
                .observe(&SimObservation::Pinned { node: id(2), blob })
        };
        collects(pinned(), 2, blob).assert_violation("confirmed as pinned");
        collects(pinned(), 1, blob).assert_holds();
        collects(
            pinned().observe(&SimObservation::Unpinned { node: id(2), blob }),
            2,
            blob,
        )
        .assert_holds();
    }
}
