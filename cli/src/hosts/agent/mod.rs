//! `swarm host`: the steps of `swarm add` and `swarm remove --uninstall` that run on the host.
//!
//! Invariants:
//! - If a new version or new flags do not start, the previous installation runs again.
//! - A data directory is deleted only if `swarm add` chose it, and the swarm does not need it.

mod files;
mod manager;
mod storage;

use std::io::{self, Read as _};
use std::path::Path;
use std::time::Duration;

use serde::Serialize;
use swarm_api::ssh::GREETING;
use swarm_api::view::{NodeRole, NodeStatus};
use swarm_api::{ApiError, ErrorCode, RemoteNodeClient};
use swarm_daemon::{DataDirLockHolder, NodeIdentity, is_data_dir_locked};
use swarm_executor::remove_tree;
use swarm_protocol::codec;

use self::files::{HostDirectories, InstalledNodeSettings, install_system_copy};
use self::storage::NodeStorage;
use super::messages::{
    HostRequest, HostState, InstallRequest, RunningHostNode, SYSTEM_DIRECTORY, UninstallRequest,
    UninstalledNode, VerifyRequest,
};
use crate::args::{GlobalArgs, HostAgentArgs};
use crate::node::node_dir;
use crate::output::json_line;
use crate::service::parse_start_flags;
use crate::stdio::print;
use crate::stop::wait_until_unlocked;

/// A request has bubblewrap and its libraries, of a few megabytes.
const REQUEST_BYTES_MAX: usize = 64 << 20;
const NO_SANDBOX_FLAG: &str = "--no-sandbox";

/// Runs `swarm host`.
pub(crate) async fn serve(args: &HostAgentArgs) -> Result<(), ApiError> {
    if args.apparmor {
        return install_system_copy();
    }
    let mut bytes = Vec::new();
    let read = io::stdin()
        .take(REQUEST_BYTES_MAX as u64)
        .read_to_end(&mut bytes);
    read.map_err(|error| {
        ApiError::with_cause(ErrorCode::Failed, "cannot read the request", &error)
    })?;
    let request = codec::decode(&bytes, REQUEST_BYTES_MAX).map_err(|error| {
        ApiError::with_cause(ErrorCode::Usage, "cannot read the request", &error)
    })?;
    let directories = HostDirectories::locate()?;
    match request {
        HostRequest::Verify(request) => reply(verify(&directories, &request).await),
        HostRequest::Install(request) => reply(install(&directories, request).await),
        HostRequest::Uninstall(request) => reply(uninstall(&directories, &request).await),
    }
}

fn reply(result: Result<impl Serialize, ApiError>) -> Result<(), ApiError> {
    print(&format!("{GREETING}{}", json_line(&result)?))
}

async fn verify(
    directories: &HostDirectories,
    request: &VerifyRequest,
) -> Result<HostState, ApiError> {
    let version = env!("CARGO_PKG_VERSION");
    if request.version != version {
        let message = format!(
            "the executable for it is swarm {version}, but this is {}",
            request.version
        );
        return Err(ApiError::new(ErrorCode::Usage, message)
            .hint("pass the same version with `--binary FILE`"));
    }
    directories.complete_copy(request)?;
    let previous = directories.load()?;
    let storage = choose_storage(directories, &request.flags, previous.as_ref())?;
    Ok(HostState {
        node: NodeIdentity::node_in(&storage.path).map(|it| it.to_hex()),
        added_by: previous.map(|it| it.added_by),
        unmanaged_node: find_unmanaged_node().await,
        is_temporary: storage.is_temporary,
    })
}

async fn install(
    directories: &HostDirectories,
    request: InstallRequest,
) -> Result<RunningHostNode, ApiError> {
    let previous = directories.load()?;
    let wanted = plan(directories, request, previous.as_ref())?;
    let data = &wanted.storage.path;
    if previous.as_ref() == Some(&wanted)
        && let Some(status) = status_if_healthy(data).await
    {
        directories.save(&wanted)?;
        return Ok(running_node(
            status,
            false,
            manager::has_service(directories)?,
        ));
    }
    if let Some(previous) = previous.as_ref().filter(|it| !it.storage.is_taken()) {
        stop(&previous.storage.path, None).await?;
    }
    let had_data = data.exists();
    let started = start(directories, &wanted).await;
    let (kept, dropped) = match started {
        Ok(_) => (Some(&wanted), previous.as_ref()),
        Err(_) => (previous.as_ref(), Some(&wanted)),
    };
    if started.is_err() {
        if !had_data && !is_data_dir_locked(data) {
            let _reported_by_the_first_error = remove_tree(data);
        }
        match &previous {
            Some(previous) => drop(start(directories, previous).await),
            None => drop(
                manager::remove_service(directories)
                    .await
                    .and_then(|()| directories.forget()),
            ),
        }
    }
    if let Some(dropped) = dropped.filter(|it| kept.is_none_or(|kept| kept.version != it.version)) {
        directories.release_version(&dropped.version);
    }
    started
}

/// Combines a request with what was requested before.
fn plan(
    directories: &HostDirectories,
    request: InstallRequest,
    previous: Option<&InstalledNodeSettings>,
) -> Result<InstalledNodeSettings, ApiError> {
    let storage = choose_storage(directories, &request.flags, previous)?;
    let mut flags = match previous {
        Some(previous) if request.flags.is_empty() => previous.flags.clone(),
        _ => request.flags,
    };
    if let Some(no_sandbox) = request.no_sandbox {
        flags.retain(|flag| flag != NO_SANDBOX_FLAG);
        flags.extend(no_sandbox.then(|| NO_SANDBOX_FLAG.to_owned()));
    }
    let (program, version) = files::own_location()?;
    Ok(InstalledNodeSettings {
        program,
        version,
        storage,
        flags,
        name: previous.map_or(request.name, |it| it.name.clone()),
        added_by: previous
            .filter(|_| request.invitation.is_none())
            .map_or(request.added_by, |it| it.added_by.clone()),
        invitation: request.invitation.or_else(|| previous?.invitation.clone()),
    })
}

fn choose_storage(
    directories: &HostDirectories,
    flags: &[String],
    previous: Option<&InstalledNodeSettings>,
) -> Result<NodeStorage, ApiError> {
    match (parse_start_flags(flags)?.data, previous) {
        (Some(path), _) => Ok(NodeStorage::chosen_by_user(directories.home.join(path))),
        (None, Some(previous)) if !previous.storage.is_taken() => Ok(previous.storage.clone()),
        (None, _) => NodeStorage::choose(&directories.home, &directories.host),
    }
}

async fn start(
    directories: &HostDirectories,
    installation: &InstalledNodeSettings,
) -> Result<RunningHostNode, ApiError> {
    directories.save(installation)?;
    let (status, starts_at_boot) = manager::start(directories, installation).await?;
    Ok(running_node(status, true, starts_at_boot))
}

fn running_node(status: NodeStatus, was_started: bool, starts_at_boot: bool) -> RunningHostNode {
    RunningHostNode {
        id: status.node,
        addresses: status.addresses,
        was_started,
        starts_at_boot,
    }
}

/// Returns `None` if a restart may help, since a node tests its sandbox only when it starts.
async fn status_if_healthy(data: &Path) -> Option<NodeStatus> {
    let client = RemoteNodeClient::new(data);
    let status = client.status().await.ok()?;
    let own = client
        .nodes()
        .await
        .ok()?
        .items
        .into_iter()
        .find(|it| it.id == status.node)?;
    let is_healthy =
        own.command_limitation.is_none_or(|it| it.is_intended) && !status.executable_replaced;
    is_healthy.then_some(status)
}

/// Drains the node if it is running. Returns whether the swarm no longer needs its data.
async fn stop(data: &Path, timeout: Option<Duration>) -> Result<bool, ApiError> {
    if !is_data_dir_locked(data) {
        return Ok(false);
    }
    let client = RemoteNodeClient::new(data);
    let is_temporary = client.status().await?.role == NodeRole::Temporary;
    let drained = client.drain(None, timeout).await?;
    wait_until_unlocked(data).await?;
    Ok(is_temporary || drained.handed_over == Some(true))
}

async fn uninstall(
    directories: &HostDirectories,
    request: &UninstallRequest,
) -> Result<UninstalledNode, ApiError> {
    let not_installed = || {
        ApiError::new(
            ErrorCode::NotFound,
            "`swarm add` has installed nothing there",
        )
    };
    let installation = directories.load()?.ok_or_else(not_installed)?;
    let storage = &installation.storage;
    let has_data = storage.path.exists() && !storage.is_taken();
    let id = NodeIdentity::node_in(&storage.path).filter(|_| has_data);
    let id = id.map(|it| it.to_hex());
    let is_member = |id: &String| request.members.contains(id);
    if !id.as_ref().is_some_and(is_member) && !is_member(&installation.added_by) {
        return Err(
            ApiError::new(ErrorCode::NotAllowed, "it was added to another swarm")
                .hint("run this command on a machine of that swarm"),
        );
    }
    let timeout = request.discards_data.then_some(Duration::ZERO);
    let is_drained = has_data && stop(&storage.path, timeout).await?;
    let is_handed_over = is_drained || request.discards_data || storage.is_temporary || !has_data;
    manager::remove_service(directories).await?;
    let keeps_data = has_data && (!is_handed_over || storage.is_chosen_by_user);
    if has_data && !keeps_data {
        remove_tree(&storage.path).map_err(files::failed_to("remove", &storage.path))?;
    }
    directories.forget()?;
    directories.release_version(&installation.version);
    Ok(UninstalledNode {
        id,
        is_handed_over,
        kept_data: keeps_data.then(|| storage.path.clone()),
        has_system_files: Path::new(SYSTEM_DIRECTORY).exists(),
    })
}

/// Returns the id of a node on this machine that `swarm` would use by default.
async fn find_unmanaged_node() -> Option<String> {
    let directory = node_dir(&GlobalArgs::default()).ok()?;
    if DataDirLockHolder::of(&directory).is_some_and(|it| it.is_on_another_host()) {
        return None;
    }
    Some(RemoteNodeClient::new(&directory).status().await.ok()?.node)
}
