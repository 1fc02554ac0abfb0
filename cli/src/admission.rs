//! Commands that control swarm membership: `swarm invite`, `swarm remove` and `swarm close`.

use std::time::Duration;

use swarm_api::view::{
    CLOSED_SCHEMA, INVITATION_SCHEMA, InviteRequest, MakeSwarmInviteOnlyResponse,
    NodeRemovalResponse, NodeRole, REMOVED_SCHEMA, REVOKED_SCHEMA,
};
use swarm_api::{ApiError, ErrorCode, display};
use swarm_client::SwarmClient;

use super::args::{self, GlobalArgs};
use super::output::{CliOutputFormat, print_object, sanitize};

/// Runs `swarm invite`.
pub(super) async fn invite(
    client: &SwarmClient,
    global: &GlobalArgs,
    args: &args::InviteArgs,
) -> Result<(), ApiError> {
    if args.revoke {
        return revoke(client, global).await;
    }
    let role = if args.volunteer {
        NodeRole::Volunteer
    } else if args.temporary {
        NodeRole::Temporary
    } else {
        NodeRole::Trusted
    };
    let ttl_ms = u64::try_from(args.ttl.as_millis()).unwrap_or(u64::MAX);
    let invited = client
        .invite(&InviteRequest {
            role,
            uses: args.uses,
            ttl_ms,
            without_relay: false,
        })
        .await?;
    if global.output == CliOutputFormat::Table {
        stderr_line!("{}", join_instructions(args.uses, args.ttl));
    }
    let bootstrap = &invited.bootstrap;
    print_object(
        global.output,
        INVITATION_SCHEMA,
        &invited,
        bootstrap,
        || format!("{}\n", join_command(bootstrap)),
    )
}

/// Runs `swarm invite --revoke`.
async fn revoke(client: &SwarmClient, global: &GlobalArgs) -> Result<(), ApiError> {
    let revoked = client.revoke_invitations().await?;
    stderr_line!(
        "revoked all invitations on {}",
        display::pluralize(revoked.node_count as u64, "machine")
    );
    if global.output != CliOutputFormat::Id {
        print_object(global.output, REVOKED_SCHEMA, &revoked, "", String::new)?;
    }
    if revoked.unconfirmed_nodes.is_empty() {
        return Ok(());
    }
    let names = sanitize(&display::abbreviate_list(&revoked.unconfirmed_nodes));
    let message = format!("invitations remain valid on unreachable machines: {names}");
    Err(ApiError::new(ErrorCode::Unreachable, message)
        .hint("run `swarm invite --revoke` again once they are reachable"))
}

/// Formats the `swarm start` command with which a new machine joins the swarm.
pub(super) fn join_command(bootstrap: &str) -> String {
    let lan = if bootstrap.contains('@') {
        ""
    } else {
        "--lan "
    };
    // Quote IPv6 addresses, because shells treat brackets as a glob pattern.
    let quote = if bootstrap.contains('[') { "'" } else { "" };
    format!("swarm start {lan}--bootstrap {quote}{bootstrap}{quote}")
}

/// Formats the instructions printed above the join command: the invitation's use limit and
/// lifetime.
pub(super) fn join_instructions(uses: u32, lifetime: Duration) -> String {
    let within = jiff::SignedDuration::try_from(lifetime)
        .map(|lifetime| format!("{lifetime:#}"))
        .unwrap_or_default();
    match uses {
        1 => format!("to add a machine, run this on it within {within}:"),
        _ => format!("to add up to {uses} machines, run this on each within {within}:"),
    }
}

/// Runs `swarm remove`.
pub(super) async fn remove(
    client: &SwarmClient,
    global: &GlobalArgs,
    args: &args::RemoveNodeArgs,
) -> Result<(), ApiError> {
    let removed = match args.undo {
        true => client.readmit(&args.target).await?,
        false => client.remove(&args.target, args.with_invited).await?,
    };
    let NodeRemovalResponse {
        node,
        name,
        confirmed_count,
        unconfirmed_nodes,
        invited_nodes,
        confirm_on,
        ..
    } = &removed;
    let status = if args.undo { "readmitted" } else { "removed" };
    stderr_line!(
        "{} was {status}: {}",
        sanitize(name),
        describe_propagation(*confirmed_count, unconfirmed_nodes)
    );
    if !invited_nodes.is_empty() {
        let names = sanitize(&display::abbreviate_list(invited_nodes));
        let status = if args.with_invited {
            "were also removed"
        } else {
            "are still in the swarm; remove any that you do not recognize"
        };
        stderr_line!("the machines it admitted {status}: {names}");
    }
    if removed.was_volunteer {
        stderr_line!(
            "warning: this is not a ban: its invitation remains valid, so it can rejoin with a new key\nhint: run `swarm invite --revoke` to prevent that"
        );
    }
    if let Some(first) = confirm_on {
        let first = sanitize(first);
        let name = sanitize(name);
        stderr_line!(
            "run the same command on {first}, the founding machine: until then, {name} can still remove this machine"
        );
    }
    print_object(global.output, REMOVED_SCHEMA, &removed, node, String::new)
}

/// Runs `swarm close`.
pub(super) async fn close(client: &SwarmClient, global: &GlobalArgs) -> Result<(), ApiError> {
    let closed = client.close().await?;
    let MakeSwarmInviteOnlyResponse {
        node_count,
        confirmed_count,
        unconfirmed_nodes,
        ..
    } = &closed;
    stderr_line!(
        "closed the swarm with {node_count} machines: {}",
        describe_propagation(*confirmed_count, unconfirmed_nodes)
    );
    stderr_line!("hint: new machines need an invitation; run `swarm invite` to create one");
    match global.output {
        CliOutputFormat::Id => Ok(()),
        format => print_object(format, CLOSED_SCHEMA, &closed, "", String::new),
    }
}

/// Describes how far a roster change has propagated, such as `applied on 11 of 12 machines`.
fn describe_propagation(confirmed_count: usize, unconfirmed_nodes: &[String]) -> String {
    let total = confirmed_count + unconfirmed_nodes.len();
    let known = match total {
        1 => "applied on this machine".to_owned(),
        _ => format!("applied on {confirmed_count} of {total} machines"),
    };
    match unconfirmed_nodes {
        [] => known,
        [one] => format!(
            "{known}; {} is unreachable and will be updated when it reconnects",
            sanitize(one)
        ),
        several => {
            let names = sanitize(&display::abbreviate_list(several));
            format!(
                "{known}; these are unreachable and will be updated when they reconnect: {names}"
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn propagation_summary_lists_unreachable_machines() {
        assert_eq!(describe_propagation(1, &[]), "applied on this machine");
        assert_eq!(
            describe_propagation(12, &[]),
            "applied on 12 of 12 machines"
        );
        assert_eq!(
            describe_propagation(11, &["pi3".to_owned()]),
            "applied on 11 of 12 machines; pi3 is unreachable and will be updated when it reconnects"
        );
    }
}
