//! `swarm token`: manages access tokens for the node's HTTP API.

use swarm_api::ApiError;
use swarm_api::view::{ApiTokenListEntry, CreateApiTokenRequest, TOKEN_SCHEMA};
use swarm_client::SwarmClient;

use super::args::{self, GlobalArgs};
use super::for_each_argument;
use super::output::{self, sanitize};

/// Runs `swarm token`.
pub(super) async fn token(
    client: &SwarmClient,
    global: &GlobalArgs,
    command: &args::TokenSubcommand,
) -> Result<(), ApiError> {
    match command {
        args::TokenSubcommand::New { read, time, name } => {
            let ttl_ms = time.map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
            let request = CreateApiTokenRequest {
                name: name.clone(),
                read_only: *read,
                ttl_ms,
                ..CreateApiTokenRequest::default()
            };
            let new = client.new_token(&request).await?;
            output::print_object(global.output, TOKEN_SCHEMA, &new, &new.item.id, || {
                format!("{}\n", new.token)
            })
        }
        args::TokenSubcommand::Ls => output::print_list(global.output, &client.tokens().await?),
        args::TokenSubcommand::Revoke { ids } => {
            for_each_argument(ids, async |id| client.revoke_token(id).await).await
        }
    }
}

impl output::TableRow for ApiTokenListEntry {
    const HEADER: &'static [&'static str] = &["ID", "NAME", "ACCESS", "EXPIRES"];

    fn cells(&self) -> Vec<String> {
        let access = if self.read_only { "read-only" } else { "full" };
        vec![
            self.id.clone(),
            sanitize(&self.name),
            access.into(),
            self.expires.clone().unwrap_or_else(|| "never".into()),
        ]
    }

    fn id(&self) -> String {
        self.id.clone()
    }
}
