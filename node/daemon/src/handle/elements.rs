//! The per-task elements of a stage: matrix values or list items.

use swarm_jobfile::LIST_BYTES_MAX;
use swarm_protocol::{NodeId, StageSpec, TaskArrayParameter};

use super::blob_usage::{item_list, open_list};
use crate::blocking::blocking;
use crate::handle::{NodeHandle, UserRequestError};

/// The length at which a label is cut off, in bytes.
const LABEL_BYTES_MAX: usize = 1024;

impl NodeHandle {
    /// Loads all items of a stage, which are none unless it has a list.
    pub(super) async fn load_item_list(
        &self,
        stage: &StageSpec,
        holder: NodeId,
    ) -> Result<Vec<TaskArrayParameter>, UserRequestError> {
        match item_list(stage) {
            Some(hash) => self.decode_blob(hash, &[holder], LIST_BYTES_MAX).await,
            None => Ok(Vec::new()),
        }
    }

    /// Returns a label, such as `in/cat.png` or `x = 1, y = 2`, for each of these tasks that has more
    /// than an index.
    pub(crate) async fn task_labels(
        &self,
        stage: &StageSpec,
        holder: NodeId,
        mut tasks: Vec<u32>,
    ) -> Result<Vec<(u32, String)>, UserRequestError> {
        tasks.retain(|task| *task < stage.count);
        let Some(hash) = item_list(stage) else {
            let label = |task| Some((task, matrix_label(stage, task)?));
            return Ok(tasks.into_iter().filter_map(label).collect());
        };
        let _guard = self.blobs.guard([hash]);
        self.fetcher.ensure(vec![hash], &[holder]).await?;
        let (blobs, limit) = (self.blobs.clone(), self.list_memory_limit);
        blocking(move || {
            let items = open_list::<TaskArrayParameter>(&blobs, hash, LIST_BYTES_MAX, limit)?;
            let mut labels = Vec::new();
            for task in tasks {
                if let Some(item) = items.get(task)? {
                    let end = item.text.floor_char_boundary(LABEL_BYTES_MAX);
                    labels.push((task, item.text[..end].to_owned()));
                }
            }
            Ok(labels)
        })
        .await
    }
}

fn matrix_label(stage: &StageSpec, task: u32) -> Option<String> {
    let values = stage.elements.values(task).into_iter();
    let values = Vec::from_iter(values.map(|(name, value)| format!("{name} = {value}")));
    (!values.is_empty()).then(|| values.join(", "))
}
