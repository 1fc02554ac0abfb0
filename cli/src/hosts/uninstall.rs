//! `swarm remove HOST --uninstall`.

use swarm_api::display::{sanitize, short_hex};
use swarm_api::ssh::{InvalidSshDestination, SshDestination};
use swarm_api::view::{NodeListEntry, NodeState};
use swarm_api::{ApiError, ErrorCode};
use swarm_client::SwarmClient;

use super::messages::{
    APPARMOR_PROFILE_PATH, HostRequest, SYSTEM_DIRECTORY, UninstallRequest, UninstalledNode,
};
use super::session::{HostProgram, HostSession};
use crate::admission;
use crate::args::{GlobalArgs, RemoveNodeArgs};

/// Runs `swarm remove --uninstall`. A node whose data may still be needed stays a member.
pub(crate) async fn uninstall(
    client: &SwarmClient,
    global: &GlobalArgs,
    args: &RemoveNodeArgs,
) -> Result<(), ApiError> {
    let invalid = |error: InvalidSshDestination| {
        ApiError::with_cause(
            ErrorCode::Usage,
            "`--uninstall` needs an ssh destination",
            &error,
        )
    };
    let host: SshDestination = args.target.parse().map_err(invalid)?;
    let members = client.nodes().await?.items;
    let about_host = |error: ApiError| ApiError {
        message: format!("{host}: {}", sanitize(&error.message)),
        ..error
    };
    let session = HostSession::open(&host).await.map_err(about_host)?;
    stderr_line!("{host}: draining its node");
    let request = HostRequest::Uninstall(UninstallRequest {
        members: members.iter().map(|it| it.id.clone()).collect(),
        discards_data: false,
    });
    let uninstalled = session.request(HostProgram::Installed, &request).await;
    session.close().await;
    let node: UninstalledNode = uninstalled.map_err(about_host)?;

    if node.has_system_files {
        stderr_line!(
            "{host}: the files of `--sudo` remain\nhint: run `sudo rm -r {SYSTEM_DIRECTORY} {APPARMOR_PROFILE_PATH}` there if no other user needs them"
        );
    }
    match node.kept_data.map(|it| sanitize(&it.to_string_lossy())) {
        Some(data) if !node.is_handed_over => {
            let message = format!(
                "{host}: swarm was uninstalled, but the node has not handed over its data, which remains in `{data}`"
            );
            let hint = format!(
                "run `swarm add {host}` and then this command again, or give the data up with `swarm remove {}`",
                host.host()
            );
            return Err(ApiError::new(ErrorCode::Failed, message).hint(hint));
        }
        Some(data) => stderr_line!(
            "{host}: uninstalled; the directory that you chose for its data remains: `{data}`"
        ),
        None => stderr_line!("{host}: uninstalled"),
    }
    let Some(member) = members.iter().find(|it| Some(&it.id) == node.id.as_ref()) else {
        return Ok(());
    };
    // The id is only the host's claim, and a temporary node must not get another one removed.
    let is_alive = |nodes: &[NodeListEntry]| {
        nodes
            .iter()
            .any(|it| it.id == member.id && it.state == NodeState::Alive)
    };
    let has_just_stopped = is_alive(&members) && !is_alive(&client.nodes().await?.items);
    if member.name != host.host() && !has_just_stopped {
        let (name, id) = (sanitize(&member.name), short_hex(&member.id));
        let message =
            format!("{host}: cannot confirm that its node was `{name}`, which is still a member");
        return Err(ApiError::new(ErrorCode::Failed, message)
            .hint(format!("if it was, run `swarm remove {id}`")));
    }
    let removal = RemoveNodeArgs {
        target: member.id.clone(),
        ..args.clone()
    };
    admission::remove(client, global, &removal).await
}
