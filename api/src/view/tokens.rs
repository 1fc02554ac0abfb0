//! API request and response types for access tokens.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Schema id of a list of [`ApiTokenListEntry`].
pub const TOKENS_SCHEMA: &str = "swarm.tokens/1";

/// The metadata of a valid API token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ApiTokenListEntry {
    /// The token's public id (12 hex digits).
    pub id: String,
    /// The token's display name.
    pub name: String,
    /// Whether the token allows only `GET` requests.
    pub read_only: bool,
    /// When the token was created.
    pub created: String,
    /// When the token expires. Absent if it is valid until revoked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires: Option<String>,
}

/// Schema id of [`CreatedApiToken`].
pub const TOKEN_SCHEMA: &str = "swarm.token/1";

/// A newly created token, including its secret, which is shown only once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CreatedApiToken {
    /// The token's metadata.
    #[serde(flatten)]
    pub item: ApiTokenListEntry,
    /// The secret to send as `Authorization: Bearer TOKEN`.
    pub token: String,
}

/// A request to create an API token.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CreateApiTokenRequest {
    /// The token's display name.
    #[serde(default)]
    pub name: String,
    /// Whether the token allows only `GET` requests.
    #[serde(default)]
    pub read_only: bool,
    /// The token's lifetime in milliseconds. By default, it is valid until revoked.
    #[serde(default)]
    pub ttl_ms: Option<u64>,
    /// Create a one-time token, valid only for one `POST /v1/tokens/exchange` within ten minutes.
    /// Intended for URLs that other users may see.
    #[serde(default)]
    pub once: bool,
    /// The uid of the only user on the node's machine who may exchange the token. By default, any
    /// user may. Unless `local_only` is set, this is ignored behind a proxy (`--http-host`) and for
    /// clients on other machines.
    #[serde(default)]
    pub user: Option<u32>,
    /// Whether only `user` may exchange the token, and only on the node's machine.
    #[serde(default)]
    pub local_only: bool,
}
