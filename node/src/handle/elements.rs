//! The per-task elements of a stage: matrix values or list items.

use swarm_jobfile::LIST_BYTES_MAX;
use swarm_protocol::{NodeId, StageSpec, TaskArrayParameter};

use super::blob_usage::{item_list, open_list};
use crate::blocking::blocking;
use crate::handle::{NodeHandle, UserRequestError};

/// The length at which a label is cut off, in bytes.
const LABEL_BYTES_MAX: usize = 1024;
/// How many labels one request may get.
pub(crate) const LABELLED_TASKS_MAX: usize = 1000;

/// The tasks whose labels are wanted.
pub(crate) enum LabelSelection {
    Tasks(Vec<u32>),
    /// Those whose label in lower case contains this text.
    Containing(String),
}

impl LabelSelection {
    /// Returns the labels of the selected ones among `count` tasks.
    fn collect(
        self,
        count: u32,
        label_of: impl Fn(u32) -> Result<Option<String>, UserRequestError>,
    ) -> Result<Vec<(u32, String)>, UserRequestError> {
        let (tasks, text): (Box<dyn Iterator<Item = u32>>, _) = match self {
            Self::Tasks(tasks) => (Box::new(tasks.into_iter()), String::new()),
            Self::Containing(text) => (Box::new(0..count), text),
        };
        let mut labels = Vec::new();
        for task in tasks.filter(|it| *it < count) {
            let label = label_of(task)?.filter(|it| it.to_lowercase().contains(&text));
            if let Some(mut label) = label {
                label.truncate(label.floor_char_boundary(LABEL_BYTES_MAX));
                labels.push((task, label));
            }
            if labels.len() == LABELLED_TASKS_MAX {
                break;
            }
        }
        Ok(labels)
    }
}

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

    /// Returns a label, such as `in/cat.png` or `x = 1, y = 2`, for each selected task that has more
    /// than an index.
    pub(crate) async fn task_labels(
        &self,
        stage: &StageSpec,
        holder: NodeId,
        selection: LabelSelection,
    ) -> Result<Vec<(u32, String)>, UserRequestError> {
        let count = stage.count;
        let Some(hash) = item_list(stage) else {
            let stage = stage.clone();
            let label_of = move |task| Ok(matrix_label(&stage, task));
            return blocking(move || selection.collect(count, label_of)).await;
        };
        let _guard = self.blobs.guard([hash]);
        self.fetcher.ensure(vec![hash], &[holder]).await?;
        let (blobs, limit) = (self.blobs.clone(), self.list_memory_limit);
        blocking(move || {
            let items = open_list::<TaskArrayParameter>(&blobs, hash, LIST_BYTES_MAX, limit)?;
            selection.collect(count, |task| Ok(items.get(task)?.map(|it| it.text.clone())))
        })
        .await
    }
}

fn matrix_label(stage: &StageSpec, task: u32) -> Option<String> {
    let values = stage.elements.values(task).into_iter();
    let values = Vec::from_iter(values.map(|(name, value)| format!("{name} = {value}")));
    (!values.is_empty()).then(|| values.join(", "))
}
