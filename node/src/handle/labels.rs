//! Changes the labels of this node while it runs, and keeps the changes across restarts.
//!
//! Invariant: the latest decision wins. A saved change overrides `--label` only until the node is
//! started with another value for that key.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use swarm_protocol::{Event, MemberView, NodeLabelChanges, NodeRecord, check_unreserved_label};
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::blocking::blocking;
use crate::handle::{NodeHandle, UserRequestError};
use crate::saved_settings::{SavedLabelChange, SavedNodeSettings};

/// How long the node's record may take to show a change. The core needs one disk sync.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(15);

/// The labels that the node was started with. The lock is held during a change.
#[derive(Clone)]
pub(crate) struct ConfiguredLabels(Arc<Mutex<BTreeMap<String, String>>>);

impl ConfiguredLabels {
    /// Remembers `labels`, and then applies the saved changes to them. Blocks on the disk.
    pub(crate) fn restore(data_dir: &Path, labels: &mut BTreeMap<String, String>) -> Self {
        let configured = labels.clone();
        SavedNodeSettings::update(data_dir, |settings| {
            let saved = &mut settings.labels;
            saved.retain(|key, change| change.configured.as_ref() == configured.get(key));
            for (key, change) in saved {
                match &change.value {
                    Some(value) => labels.insert(key.clone(), value.clone()),
                    None => labels.remove(key),
                };
            }
        });
        Self(Arc::new(Mutex::new(configured)))
    }
}

impl NodeHandle {
    /// Changes this node's labels, and waits until its record shows them. Tasks that are already
    /// running are not affected.
    pub(crate) async fn change_labels(
        &self,
        changes: NodeLabelChanges,
    ) -> Result<(), UserRequestError> {
        changes
            .keys()
            .try_for_each(|key| check_unreserved_label(key))?;
        let configured = self.configured_labels.0.lock().await;
        self.wait_until_listed().await;
        let is_own = |member: &MemberView| member.record.node == self.node();
        let own = self.members().into_iter().find(is_own);
        let own = own.ok_or(UserRequestError::LabelsNotConfirmed)?;
        if changes.is_empty() {
            return Ok(());
        }
        let mut record = NodeRecord::clone(&own.record);
        let unknown = changes
            .iter()
            .find(|(key, value)| value.is_none() && !record.labels.contains_key(*key));
        if let Some((key, _)) = unknown {
            return Err(UserRequestError::UnknownLabel(key.clone()));
        }
        record.change_labels(&changes)?;

        self.commands
            .send(Event::LabelsChanged(changes.clone()))
            .await?;
        let has_changes = |member: &MemberView| {
            let labels = &member.record.labels;
            is_own(member)
                && changes
                    .iter()
                    .all(|(key, value)| labels.get(key) == value.as_ref())
        };
        let mut members = self.members.clone();
        let confirmation = members.wait_for(|all| all.iter().any(has_changes));
        let is_confirmed = matches!(timeout(CONFIRMATION_TIMEOUT, confirmation).await, Ok(Ok(_)));
        if !is_confirmed {
            return Err(UserRequestError::LabelsNotConfirmed);
        }

        let data_dir = self.data_dir.clone();
        let started_with = configured.clone();
        let save = move |settings: &mut SavedNodeSettings| {
            for (key, value) in changes {
                let configured = started_with.get(&key).cloned();
                settings
                    .labels
                    .insert(key, SavedLabelChange { configured, value });
            }
            settings
                .labels
                .retain(|_, change| change.value != change.configured);
        };
        let saved = blocking(move || SavedNodeSettings::try_update(&data_dir, save)).await;
        saved.map_err(UserRequestError::SaveSettings)
    }
}
