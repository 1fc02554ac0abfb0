//! What `swarm host` reads from standard input as CBOR, and prints after the greeting as JSON.
//!
//! [`HostRequest::Uninstall`] may go to an older version, so its shape must not change.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use swarm_protocol::Hash;

/// Where `--sudo` puts the root-owned copies of the executable.
pub(super) const SYSTEM_DIRECTORY: &str = "/usr/local/lib/swarm";
const APPARMOR_PROFILE: &str = include_str!("../../../packaging/apparmor-profile");
pub(super) const APPARMOR_PROFILE_PATH: &str = "/etc/apparmor.d/swarm-added";

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum HostRequest {
    /// Completes the copied files. Answered with [`HostState`].
    Verify(VerifyRequest),
    /// Makes the node run as requested. Answered with [`RunningHostNode`].
    Install(InstallRequest),
    /// Answered with [`UninstalledNode`].
    Uninstall(UninstallRequest),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct UninstallRequest {
    /// The ids of the sender's swarm. The node, or the one that has added it, must be among them.
    pub(super) members: Vec<String>,
    /// Set if the node has never joined a swarm, so that its data is worthless.
    pub(super) discards_data: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct VerifyRequest {
    /// The version of the `swarm` that sends the requests.
    pub(super) version: String,
    pub(super) executable_hash: Hash,
    /// The files of a bubblewrap bundle, by name.
    pub(super) bubblewrap: Vec<(String, ByteBuf)>,
    /// The user's flags for `swarm start`. If empty, the earlier ones apply.
    pub(super) flags: Vec<String>,
}

/// What is on a host before anything is changed.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct HostState {
    /// The id of the node whose data is there.
    pub(super) node: Option<String>,
    /// The id of the node that has added the host, if it is installed.
    pub(super) added_by: Option<String>,
    /// The id of a running node that the user has started in another way.
    pub(super) unmanaged_node: Option<String>,
    /// Whether the host cleans the node's storage automatically.
    pub(super) is_temporary: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct InstallRequest {
    /// The id of the node that adds the host.
    pub(super) added_by: String,
    /// The value for `--bootstrap`, unless the node is a member already.
    pub(super) invitation: Option<String>,
    /// The node's name, unless the flags give one.
    pub(super) name: Option<String>,
    pub(super) flags: Vec<String>,
    /// Whether to add or remove `--no-sandbox`. By default the flags decide.
    pub(super) no_sandbox: Option<bool>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RunningHostNode {
    pub(super) id: String,
    pub(super) addresses: Vec<String>,
    pub(super) was_started: bool,
    pub(super) starts_at_boot: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct UninstalledNode {
    pub(super) id: Option<String>,
    /// Whether the swarm no longer needs the node's data.
    pub(super) is_handed_over: bool,
    /// The data directory, if it was not deleted.
    pub(super) kept_data: Option<PathBuf>,
    /// Whether the files of `--sudo` are there.
    pub(super) has_system_files: bool,
}

/// The name of the directory for the executable with this hash.
pub(super) fn version_directory_name(hash: Hash) -> String {
    hash.to_hex()[..16].to_owned()
}

/// The profile that `--sudo` installs.
pub(super) fn apparmor_profile() -> String {
    let profile = APPARMOR_PROFILE.replace(
        "swarm /usr/bin/swarm",
        &format!("swarm-added {SYSTEM_DIRECTORY}/*/swarm"),
    );
    profile.replace("<local/swarm>", "<local/swarm-added>")
}
