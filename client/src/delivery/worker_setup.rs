//! Opens what the worker of a delivery writes to: the user's files, the output streams and the job log.

use std::sync::Arc;

use swarm_api::display::sanitize;
use swarm_api::{ApiError, ErrorCode};

use super::joblog::JobLogWriter;
use super::originals::OriginalFileCache;
use super::state::{LocalRunState, working_directory};
use super::worker::{DeliveryWorker, NodeNames, RecoveryHints};
use super::{DeliveryRole, DeliverySession, PartQueue};
use crate::blocking::blocking;
use crate::files::apply::{ApplyOptions, ChangeApplier, Destination};
use crate::files::trash::DeliveredJob;
use crate::follow::ResultDownloader;
use crate::printing::TaskOutputPrinter;

impl DeliverySession<'_> {
    pub(super) async fn create_worker(
        &self,
        parts: &PartQueue,
        destination: Destination,
        attach: &str,
        downloader: &Arc<ResultDownloader>,
    ) -> Result<DeliveryWorker, ApiError> {
        let job = &parts.first;
        let mut state = LocalRunState::open(job)?;
        if self.role == DeliveryRole::Submitter {
            state.record_submission(job)?;
        }
        let is_in_place = matches!(destination, Destination::InPlace);
        if is_in_place && !state.claim_for_job(self.first_part_id, self.full_id)? {
            state.keep_originals();
        }
        let ids = DeliveredJob {
            id: self.id.to_owned(),
            full_id: self.full_id.to_owned(),
            first_id: self.first_id.map(str::to_owned),
        };
        let options = ApplyOptions {
            redo: self.client.redoes_undone_runs,
            submitted_at: Some(parts.started_at),
            ..state.apply_options(destination, ids, None)
        };
        let manifest = Arc::clone(&job.manifest);
        let mut applier = blocking(move || ChangeApplier::open(manifest, options))
            .await
            .map_err(|error| {
                ApiError::with_cause(ErrorCode::Failed, "cannot deliver the results", &error)
                    .hint(error.hint().unwrap_or_default())
            })?;
        let client = self.client;
        let mut printer =
            TaskOutputPrinter::new(&client.frontend, self.client.frontend.open_output());
        let joblog = match &job.plan.output.joblog {
            Some(target) if is_in_place => Some((
                JobLogWriter::open(
                    target,
                    working_directory(job),
                    &mut applier,
                    &mut *printer.sink,
                )?,
                self.node_names().await,
            )),
            Some(target) => {
                let path = target.path.display();
                self.client.frontend.warn(format!(
                    "the job log `{path}` is written only when the results are delivered in place"
                ));
                None
            }
            None => None,
        };
        // No result may ever arrive.
        for warning in applier.take_warnings() {
            self.client.frontend.warn(sanitize(&warning));
        }
        let (id, rerun) = (self.id, self.retry_hint(attach));
        let (redeliver, recompute) = match self.role {
            DeliveryRole::EmbeddedSubmitter => (rerun.clone(), rerun.clone()),
            _ => (
                format!("run `{attach}` to deliver the remaining results"),
                format!(
                    "start a node that stored it and run `{attach}`, or compute it again with `swarm retry {id} --missing`"
                ),
            ),
        };
        let hints = RecoveryHints {
            rerun,
            redeliver,
            recompute,
            downloader: Arc::clone(downloader),
        };
        let originals = OriginalFileCache::new(
            Arc::clone(&client.frontend),
            Arc::clone(downloader),
            state.directory,
            self.are_inputs_released,
        );
        Ok(DeliveryWorker::new(
            parts, applier, originals, joblog, printer, hints,
        ))
    }

    async fn node_names(&self) -> NodeNames {
        let nodes = self
            .client
            .nodes()
            .await
            .into_iter()
            .flat_map(|list| list.items);
        nodes
            .filter(|node| !node.name.is_empty())
            .map(|node| (node.id, sanitize(&node.name).replace('\t', " ")))
            .collect()
    }

    /// How to run the tasks again that have not succeeded. `attach_command` resumes the delivery.
    pub(super) fn retry_hint(&self, attach_command: &str) -> String {
        match self.role {
            DeliveryRole::EmbeddedSubmitter => {
                "run the command again for the remaining items".to_owned()
            }
            _ => format!(
                "run `swarm retry {} --failed` to rerun what is left, then `{}`",
                self.id,
                attach_command.replacen(self.id, swarm_api::LAST_JOB_ALIAS, 1)
            ),
        }
    }
}
