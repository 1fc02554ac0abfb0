//! Selects the node that a command connects to: the one running in a data directory, or an embedded
//! single-node swarm that lives as long as the command.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use etcetera::BaseStrategy;
use swarm_api::{ApiError, ErrorCode, connect_socket, default_node_dir};
use swarm_client::SwarmClient;
use swarm_client::cache::persistent_cache_directory;
use swarm_daemon::{AllowCommandsFlag, NodeRuntime, NodeRuntimeOptions};
use swarm_protocol::{JobSpec, SecretName};
use swarm_workspace::state::TEMPORARY_DIRECTORY_PREFIX;
use tempfile::TempDir;

use super::args::GlobalArgs;
use super::bridge::proxy::{as_ssh_url, proxy_directory};
use super::exit::make_temporary;
use super::secrets::{self, SecretSource};
use crate::terminal;

/// The message of a command that starts an embedded node because no other is running.
pub(super) const NO_NODE_NOTICE: &str =
    "no node is running, so only this machine is used; run `swarm start` to use others";
/// Name of the default data directory, under the user's XDG data directory.
const DATA_DIR_NAME: &str = "swarm";
/// The subdirectory of the user's cache in which embedded nodes keep compiled modules.
const CODE_CACHE_NAME: &str = "compiled";

/// Returns the configured data directory, or the default one.
pub(super) fn data_dir(global: &GlobalArgs) -> Result<PathBuf, ApiError> {
    if let Some(url) = global.node.as_deref().and_then(as_ssh_url) {
        let message = format!("this command needs a node on this machine, not the one at {url}");
        return Err(ApiError::new(ErrorCode::Usage, message)
            .hint("run it on that machine, or without `--node` and $SWARM_NODE"));
    }
    if let Some(dir) = &global.node {
        return Ok(dir.clone());
    }
    let hint = "name a data directory with `--node DIR`";
    let base = etcetera::choose_base_strategy().map_err(|error| {
        ApiError::with_cause(
            ErrorCode::Usage,
            "cannot determine the default data directory",
            &error,
        )
        .hint(hint)
    })?;
    Ok(base.data_dir().join(DATA_DIR_NAME))
}

/// Returns the data directory of the node that commands connect to, or the directory of its proxy.
pub(super) fn node_dir(global: &GlobalArgs) -> Result<PathBuf, ApiError> {
    if let Some(url) = global.node.as_deref().and_then(as_ssh_url) {
        return proxy_directory(url);
    }
    global
        .node
        .clone()
        .map_or_else(|| data_dir(global).map(default_node_dir), Ok)
}

/// Like [`node_dir`], for a command that cannot work with a node on another machine.
pub(super) fn local_node_dir(global: &GlobalArgs) -> Result<PathBuf, ApiError> {
    data_dir(global).and_then(|_| node_dir(global))
}

/// Returns `false` only if no process listens on the node's socket. A node that is suspended or
/// belongs to another user is running.
pub(super) async fn is_node_running(node_dir: &Path) -> bool {
    let error = connect_socket(node_dir).await.err();
    !matches!(
        error.map(|error| error.kind()),
        Some(ErrorKind::NotFound | ErrorKind::ConnectionRefused)
    )
}

/// Returns the working directory of this process.
pub(super) fn working_directory() -> Result<PathBuf, ApiError> {
    std::env::current_dir().map_err(|error| {
        let context = "cannot determine the working directory";
        ApiError::with_cause(ErrorCode::Failed, context, &error)
            .hint("change to a directory that exists")
    })
}

/// A connection to a node, which is either running separately or embedded in this process.
pub(super) struct CliNodeConnection {
    client: SwarmClient,
    embedded: Option<EmbeddedNode>,
}

/// An in-process single-node swarm with a temporary data directory.
struct EmbeddedNode {
    runtime: NodeRuntime,
    dir: TempDir,
}

impl CliNodeConnection {
    /// Connects to the configured node or, if `local` is set, starts a temporary node in this
    /// process that offers what `job` needs.
    pub(super) async fn open(
        global: &GlobalArgs,
        local: bool,
        job: &JobSpec,
    ) -> Result<Self, ApiError> {
        if !local {
            return Ok(Self {
                client: SwarmClient::new(&node_dir(global)?, terminal::frontend()),
                embedded: None,
            });
        }
        let embedded = EmbeddedNode::start(job).await?;
        let mut client = SwarmClient::new(embedded.dir.path(), terminal::frontend());
        client.is_embedded = true;
        Ok(Self {
            client,
            embedded: Some(embedded),
        })
    }

    pub(super) fn client(&self) -> &SwarmClient {
        &self.client
    }

    /// Returns whether the node runs in this process and so exits with the command.
    pub(super) const fn is_embedded(&self) -> bool {
        self.embedded.is_some()
    }

    /// Shuts down the embedded node, if any, and deletes its data.
    pub(super) async fn close(self) {
        let Some(EmbeddedNode { runtime, dir }) = self.embedded else {
            return;
        };
        drop(self.client);
        runtime.shutdown().await;
        drop(dir);
    }
}

impl EmbeddedNode {
    async fn start(job: &JobSpec) -> Result<Self, ApiError> {
        let failed = |error: &(dyn std::error::Error + 'static)| {
            ApiError::with_cause(ErrorCode::Failed, "cannot start the embedded node", error)
        };
        let mode = fs::Permissions::from_mode(0o700);
        let dir = make_temporary(|| {
            tempfile::Builder::new()
                .prefix(TEMPORARY_DIRECTORY_PREFIX)
                .permissions(mode)
                .tempdir()
        });
        let dir = dir.map_err(|error| failed(&error))?;
        let processes: Vec<_> = job
            .stages
            .iter()
            .filter_map(|stage| stage.program.as_process())
            .collect();
        let commands = (!processes.is_empty()).then_some(AllowCommandsFlag::Any);
        let allow_network = processes.iter().any(|process| process.network);
        let secret_names: BTreeSet<_> = processes
            .iter()
            .flat_map(|process| &process.secrets)
            .collect();
        let from_environment = |name: &SecretName| SecretSource {
            name: name.clone(),
            file: None,
        };
        let secrets = secrets::read_all(
            &secret_names
                .into_iter()
                .map(from_environment)
                .collect::<Vec<_>>(),
        )?;
        let embedded = NodeRuntimeOptions::embedded(dir.path());
        let options = NodeRuntimeOptions {
            code_cache: persistent_cache_directory().map(|it| it.join(CODE_CACHE_NAME)),
            commands,
            allow_network,
            secrets,
            ..embedded
        };
        let runtime = NodeRuntime::start(options)
            .await
            .map_err(|error| failed(&error))?;
        Ok(Self { runtime, dir })
    }
}
