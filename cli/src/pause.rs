//! `swarm pause` and `swarm resume`.

use swarm_api::ApiError;
use swarm_api::display::sanitize;
use swarm_api::view::{NODE_SCHEMA, NodeListEntry};
use swarm_client::SwarmClient;

use crate::args::{GlobalArgs, PauseArgs, ResumeArgs};
use crate::output;

/// Runs `swarm pause`.
pub(super) async fn pause(
    client: &SwarmClient,
    global: &GlobalArgs,
    args: &PauseArgs,
) -> Result<(), ApiError> {
    let node = selector(client, args.target.as_deref()).await?;
    print_state(
        global,
        &client.pause(&node, args.duration).await?,
        "is paused",
    )
}

/// Runs `swarm resume`.
pub(super) async fn resume(
    client: &SwarmClient,
    global: &GlobalArgs,
    args: &ResumeArgs,
) -> Result<(), ApiError> {
    let node = selector(client, args.target.as_deref()).await?;
    print_state(global, &client.resume(&node).await?, "remains paused")
}

/// The named node, or else the connected one.
async fn selector(client: &SwarmClient, target: Option<&str>) -> Result<String, ApiError> {
    match target {
        Some(node) => Ok(node.to_owned()),
        None => Ok(client.status().await?.node),
    }
}

fn print_state(global: &GlobalArgs, node: &NodeListEntry, paused: &str) -> Result<(), ApiError> {
    output::print_object(global.output, NODE_SCHEMA, node, &node.id, || {
        let name = sanitize(&node.name);
        match &node.pause {
            Some(pause) => format!("{name} {paused} {}\n", pause.description),
            None => format!("{name} accepts tasks\n"),
        }
    })
}
