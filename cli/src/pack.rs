//! `swarm pack`: builds and uploads an environment for a client that submits jobs over the HTTP API.
//!
//! If each SDK packed for itself, equal packages would become different layers. The node cannot
//! pack either: it may run elsewhere, and a token would give access to its files. The request is a
//! public interface.

use std::io::{self, Read as _};

use swarm_api::{ApiError, ErrorCode};
use swarm_client::SwarmClient;
use swarm_client::environment::{PackContext, PackRequest};
use swarm_jobfile::JobFileTable;

use crate::node::working_directory;
use crate::output::{json_line, print};

/// Maximum size of a request, which is enough for the paths of about a million files.
const PACK_REQUEST_BYTES_MAX: u64 = 256 << 20;

/// Runs `swarm pack`.
pub(crate) async fn pack(client: &SwarmClient) -> Result<(), ApiError> {
    let context = PackContext {
        working_directory: working_directory()?,
        variables: std::env::vars_os().collect(),
    };
    let environment = read_request()?.pack(client, context).await?;
    print(&json_line(
        &JobFileTable::new().with("environment", environment),
    )?)
}

fn read_request() -> Result<PackRequest, ApiError> {
    let invalid = |error: &(dyn std::error::Error + 'static)| {
        let context = "cannot read the request from standard input";
        ApiError::with_cause(ErrorCode::Usage, context, error)
            .hint("run `swarm pack --help` to see the fields of the JSON object")
    };
    let mut bytes = Vec::new();
    let mut input = io::stdin().lock().take(PACK_REQUEST_BYTES_MAX + 1);
    input.read_to_end(&mut bytes).map_err(|it| invalid(&it))?;
    if bytes.len() as u64 > PACK_REQUEST_BYTES_MAX {
        let message = format!("the request exceeds the limit of {PACK_REQUEST_BYTES_MAX} bytes");
        return Err(ApiError::new(ErrorCode::Usage, message));
    }
    serde_json::from_slice(&bytes).map_err(|error| invalid(&error))
}
