//! `node.json`, which persists the node's swarm name, ports, pause, labels and ssh routes across restarts.
//!
//! Invariants: the file is replaced atomically. A missing or unreadable file is treated as empty.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::{fs, io};

use serde::{Deserialize, Serialize};
use swarm_api::replace_file_durably;
use swarm_api::ssh::SshDestination;
use swarm_protocol::UserPause;

const FILE_NAME: &str = "node.json";

/// Keeps concurrent updates of different settings from overwriting each other.
static UPDATE_LOCK: Mutex<()> = Mutex::new(());

/// The settings that a node saves in `node.json` for its next start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedNodeSettings {
    /// The swarm that the data directory belongs to.
    pub swarm: Option<String>,
    /// The peer-to-peer port that the node last chose automatically.
    pub port: Option<u16>,
    /// The last HTTP port, which is reused so that bookmarks and open pages keep working.
    pub http_port: Option<u16>,
    /// The latest `swarm pause`, unless the node was resumed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pause: Option<UserPause>,
    /// The changes that `swarm label` has made, by key.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, SavedLabelChange>,
    /// The destinations that `swarm add` has recorded, by node id.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub ssh_routes: BTreeMap<String, SshDestination>,
}

/// A label whose value differs from the one that the node was started with. `None` is no label.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedLabelChange {
    /// The value of `--label` at the time. A start with another value discards the change.
    pub configured: Option<String>,
    pub value: Option<String>,
}

impl SavedNodeSettings {
    pub fn load(dir: &Path) -> Self {
        let bytes = fs::read(dir.join(FILE_NAME)).ok();
        bytes
            .and_then(|text| serde_json::from_slice(&text).ok())
            .unwrap_or_default()
    }

    /// Applies `change` to the saved settings. A write error is logged and otherwise ignored.
    pub fn update(dir: &Path, change: impl FnOnce(&mut Self)) {
        if let Err(error) = Self::try_update(dir, change) {
            tracing::warn!(%error, "failed to save this node's swarm name and ports");
        }
    }

    pub(crate) fn try_update(dir: &Path, change: impl FnOnce(&mut Self)) -> io::Result<()> {
        let _updating = UPDATE_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
        let old = Self::load(dir);
        let mut new = old.clone();
        change(&mut new);
        if new == old { Ok(()) } else { new.write(dir) }
    }

    fn write(&self, dir: &Path) -> io::Result<()> {
        replace_file_durably(&dir.join(FILE_NAME), &serde_json::to_vec(self)?, 0o600)
    }
}

/// Saves the node's swarm name and port, and warns if the port has changed.
pub(crate) fn save_swarm_and_port(dir: &Path, swarm: String, port: Option<u16>) {
    SavedNodeSettings::update(dir, |settings| {
        if let (Some(previous), Some(port)) = (settings.port, port)
            && previous != port
        {
            tracing::warn!(
                "this node's previous port {previous} is in use; listening on {port} from now on. Update any `--bootstrap` addresses \
                 that point to this node"
            );
        }
        (settings.swarm, settings.port) = (Some(swarm), port.or(settings.port));
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_round_trip_and_invalid_file_reads_as_default() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(
            SavedNodeSettings::load(dir.path()),
            SavedNodeSettings::default()
        );
        save_swarm_and_port(dir.path(), "lab".into(), Some(7920));
        save_swarm_and_port(dir.path(), "lab".into(), None);
        assert_eq!(
            SavedNodeSettings::load(dir.path()),
            SavedNodeSettings {
                swarm: Some("lab".into()),
                port: Some(7920),
                ..SavedNodeSettings::default()
            }
        );
        fs::write(dir.path().join(FILE_NAME), "0").unwrap();
        assert_eq!(
            SavedNodeSettings::load(dir.path()),
            SavedNodeSettings::default()
        );
    }
}
