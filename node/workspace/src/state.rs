//! Locates the directory in which the client keeps its state between commands.

use std::path::PathBuf;

use etcetera::BaseStrategy as _;

/// The state directory according to `XDG_STATE_HOME`, or `None` for a user without a home directory.
/// It need not exist.
pub fn preferred_state_directory() -> Option<PathBuf> {
    let base = etcetera::choose_base_strategy().ok()?;
    Some(base.state_dir()?.join("swarm"))
}

/// The state directory of a user who cannot write to the preferred one. It need not exist, and
/// another user may have created it.
pub fn fallback_state_directory() -> PathBuf {
    let user = rustix::process::geteuid().as_raw();
    std::env::temp_dir().join(format!("swarm-state-{user}"))
}
