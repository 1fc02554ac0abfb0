//! Decides what becomes of a lease that cannot be prepared.
//!
//! Invariant: a task is rejected only if waiting cannot help. A rejection is final for this node,
//! and fails the task once every node has rejected it.

use std::collections::BTreeSet;

use swarm_api::format_error_chain;
use swarm_executor::EnvironmentSetupError;
use swarm_layers::{LayerMergeError, LayerUnpackError};
use swarm_protocol::{Hash, LeasedTaskBatch};
use swarm_store::OutOfSpace;

use super::{PreparedStage, StagePrepareError, StagePreparer, report_disk_errors};
use crate::blobs::BlobUnavailable;
use crate::blocking::blocking;
use crate::runner::space::shortage_behind;

/// Why the tasks of a lease cannot start.
#[derive(Debug)]
pub(in crate::runner) struct LeasePrepareFailure {
    pub(in crate::runner) kind: LeasePrepareFailureKind,
    /// A human-readable message.
    pub(in crate::runner) reason: String,
}

#[derive(Debug, PartialEq, Eq)]
pub(in crate::runner) enum LeasePrepareFailureKind {
    /// A node that has an input is offline, or the disk has no room at the moment.
    Temporary,
    /// The inputs of fewer tasks may fit on the disk.
    TooManyInputs,
    /// The unpacked layers exceed the disk budget, by an unknown amount.
    LayersDoNotFit,
    /// These tasks need a file that no node has. The others may be able to run.
    MissingInputOf(BTreeSet<u32>),
    /// The tasks cannot run on this node.
    Permanent,
}

impl StagePreparer {
    /// Classifies an error in preparing what all tasks of a stage share. `inputs` are the blobs that
    /// were requested up to then.
    pub(in crate::runner) async fn classify_failure(
        &self,
        error: StagePrepareError,
        inputs: Vec<Hash>,
        batch: &LeasedTaskBatch,
    ) -> LeasePrepareFailure {
        use LeasePrepareFailureKind::{LayersDoNotFit, Permanent, Temporary};

        report_disk_errors(&self.blobs, &error);
        let reason = format_error_chain(&error);
        let kind = match shortage_behind(&error) {
            Some(OutOfSpace::Capacity { .. }) => Permanent,
            Some(OutOfSpace::Budget { .. }) if is_about_layers(&error) => LayersDoNotFit,
            Some(_) => match self.check_capacity(inputs, batch).await {
                Ok(()) => Temporary,
                Err(cause) => {
                    return LeasePrepareFailure {
                        kind: Permanent,
                        reason: format!("the task's inputs do not fit: {cause}"),
                    };
                }
            },
            None if is_source_offline(&error) => Temporary,
            // A full disk also shows in other ways, such as a compiler that exits.
            None if !self.blobs.disk_has_space(0) => Temporary,
            None => Permanent,
        };
        LeasePrepareFailure { kind, reason }
    }

    /// Classifies an error in fetching the inputs of individual tasks.
    pub(super) async fn classify_task_failure(
        &self,
        error: StagePrepareError,
        inputs: Vec<Hash>,
        stage: &PreparedStage,
        batch: &LeasedTaskBatch,
    ) -> LeasePrepareFailure {
        let tasks = || batch.tasks.iter().flat_map(|(range, _)| range.indexes());
        let failure = |kind| LeasePrepareFailure {
            kind,
            reason: format_error_chain(&error),
        };
        // The next lease fetches the list again.
        if stage.has_failed_list() {
            return failure(LeasePrepareFailureKind::Temporary);
        }
        if shortage_behind(&error).is_some() && tasks().nth(1).is_some() {
            return failure(LeasePrepareFailureKind::TooManyInputs);
        }
        if let StagePrepareError::Unavailable(BlobUnavailable::NoSource {
            hash,
            has_offline_source: false,
        }) = &error
        {
            let needs_blob = |task: &u32| {
                let files = stage.submitted_files_of(*task);
                files.is_ok_and(|files| files.contains(hash))
            };
            let affected: BTreeSet<u32> = tasks().filter(needs_blob).collect();
            if !affected.is_empty() {
                return failure(LeasePrepareFailureKind::MissingInputOf(affected));
            }
        }
        self.classify_failure(error, inputs, batch).await
    }

    /// Fails if these blobs together would not fit even in an empty blob store.
    async fn check_capacity(
        &self,
        mut inputs: Vec<Hash>,
        batch: &LeasedTaskBatch,
    ) -> Result<(), OutOfSpace> {
        let blobs = self.blobs.clone();
        let (local_bytes, missing) = blocking(move || {
            let mut local_bytes = 0;
            inputs.retain(|hash| blobs.len(*hash).map(|len| local_bytes += len).is_err());
            (local_bytes, inputs)
        })
        .await;
        // Without an answer, the next lease asks again.
        let measured = (self.services.measure_blobs)((missing, batch.into())).await;
        let total_bytes = local_bytes.saturating_add(measured.unwrap_or(0));
        self.blobs.check_capacity(total_bytes)
    }
}

const fn is_source_offline(error: &StagePrepareError) -> bool {
    matches!(
        error,
        StagePrepareError::Unavailable(
            BlobUnavailable::NoSource {
                has_offline_source: true,
                ..
            } | BlobUnavailable::Stopping { .. }
        )
    )
}

const fn is_about_layers(error: &StagePrepareError) -> bool {
    matches!(
        error,
        StagePrepareError::Layer(LayerUnpackError::Quota(_))
            | StagePrepareError::Environment(EnvironmentSetupError::Merge(LayerMergeError::Quota(
                _
            )))
    )
}
