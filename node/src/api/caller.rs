//! Invariant: the identity comes from the kernel or from a verified token, never from the request's
//! content.

use axum::extract::connect_info::Connected;
use axum::extract::{ConnectInfo, FromRequestParts};
use axum::http::request::Parts;
use axum::serve::IncomingStream;
use swarm_api::{ApiError, ErrorCode};
use swarm_protocol::ApiClientId;
use tokio::net::UnixListener;

use super::routes::OpenApiExtractor;
use super::token_store::ApiTokenRecord;

/// The uid of the peer of a Unix socket connection, if the operating system reports it.
#[derive(Clone, Copy)]
pub(super) struct UnixSocketPeerUid(Option<u32>);

impl Connected<IncomingStream<'_, UnixListener>> for UnixSocketPeerUid {
    fn connect_info(stream: IncomingStream<'_, UnixListener>) -> Self {
        Self(
            stream
                .io()
                .peer_cred()
                .ok()
                .map(|credentials| credentials.uid()),
        )
    }
}

/// An axum extractor for the identity of the client that sent a request.
pub(super) struct ClientIdentity(pub(super) ApiClientId);

impl<S: Sync> FromRequestParts<S> for ClientIdentity {
    type Rejection = ApiError;

    async fn from_request_parts(request: &mut Parts, _: &S) -> Result<Self, ApiError> {
        if let Some(token) = request.extensions.get::<ApiTokenRecord>() {
            return Ok(Self(ApiClientId::Token(token.id().to_owned())));
        }
        match request.extensions.get() {
            Some(ConnectInfo(UnixSocketPeerUid(Some(user)))) => {
                Ok(Self(ApiClientId::UnixUser(*user)))
            }
            _ => Err(ApiError::new(
                ErrorCode::Failed,
                "failed to determine the peer user of this connection",
            )),
        }
    }
}

/// Whether a client has connected to the node's socket as the user that the node runs as.
pub(super) fn is_owner(client: &ApiClientId) -> bool {
    *client == ApiClientId::UnixUser(rustix::process::geteuid().as_raw())
}

impl OpenApiExtractor for ClientIdentity {}
