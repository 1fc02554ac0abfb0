//! The API server, which translates each request into a call on [`NodeHandle`].

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{io, iter};

use axum::body::to_bytes;
use axum::extract::DefaultBodyLimit;
use axum::http::header;
use axum::middleware::map_response;
use axum::response::Response;
use axum::{Json, Router};
use futures::future::try_join_all;
use serde_json::Value;
use swarm_api::view::NodeStatus;
use swarm_api::{ApiError, ErrorCode, ProblemDetails, SOCKET_NAME};
use swarm_protocol::JOB_SPEC_BYTES_MAX;
use tokio::net::UnixListener;
use tokio::sync::watch;

use super::auth::{AuthenticatedHttpListener, HttpBindError, HttpServerOptions};
use super::blob_names::BlobNameStore;
use super::caller::UnixSocketPeerUid;
use super::routes::{ApiRoutes, openapi_document};
use super::socket::{self, ApiSocketCreationError};
use super::state::{ApiState, JobStateCountCache};
use super::token_store::TokenStore;
use crate::handle::NodeHandle;
use crate::supervisor;

/// How long in-flight requests may take to finish during shutdown.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(1);
/// Size limit of an axum rejection message that is forwarded to the client.
const REJECTION_BYTES_MAX: usize = 4096;

/// An error starting the API server.
#[derive(Debug, thiserror::Error)]
pub enum ApiServerError {
    /// Binding the Unix socket failed.
    #[error(transparent)]
    Socket(#[from] ApiSocketCreationError),
    /// Binding the HTTP port failed.
    #[error(transparent)]
    Http(#[from] HttpBindError),
    /// Reading the token file failed.
    #[error("cannot read the tokens in the data directory")]
    Tokens(#[source] io::Error),
}

/// Serves a node's API on its Unix sockets and its HTTP port. Cheap to clone.
#[derive(Clone)]
pub struct ApiServer {
    api: ApiState,
    /// Set to `true` on shutdown. Each serving task holds a receiver.
    stop: watch::Sender<bool>,
    /// Bound at startup, so that an unusable socket fails the start. The sockets stay bound if the
    /// serving task fails.
    sockets: Arc<Vec<(PathBuf, std::os::unix::net::UnixListener)>>,
    /// `None` if HTTP is disabled.
    endpoint: Option<AuthenticatedHttpListener>,
}

impl ApiServer {
    /// Binds a Unix socket in the data directory, a group-accessible one in `shared`, and the HTTP
    /// port configured by `http`. Connections queue until [`Self::run`]. `previous_port` is the
    /// HTTP port of the node's last run.
    pub(crate) async fn listen(
        handle: NodeHandle,
        shared: Option<PathBuf>,
        http: Option<HttpServerOptions>,
        previous_port: Option<u16>,
    ) -> Result<Self, ApiServerError> {
        let own = (handle.data_dir.clone(), socket::MODE_OWNER);
        let listen = |(dir, mode): (PathBuf, u32)| {
            socket::listen(&dir, mode).map(|socket| (dir.join(SOCKET_NAME), socket))
        };
        let dirs = iter::once(own).chain(shared.map(|dir| (dir, socket::MODE_GROUP)));
        let sockets = Arc::new(dirs.map(listen).collect::<Result<_, _>>()?);
        let tokens = TokenStore::open(&handle.data_dir).map_err(ApiServerError::Tokens)?;
        let endpoint = match http {
            Some(options) => {
                Some(AuthenticatedHttpListener::open(options, previous_port, tokens.clone()).await?)
            }
            None => None,
        };
        let dashboard = endpoint
            .as_ref()
            .map(AuthenticatedHttpListener::dashboard_url);
        let api = ApiState {
            blob_names: BlobNameStore::new(&handle.data_dir),
            handle,
            drained: watch::Sender::new(false),
            tokens,
            job_counts: JobStateCountCache::default(),
            dashboard,
        };
        Ok(Self {
            api,
            stop: watch::Sender::new(false),
            sockets,
            endpoint,
        })
    }

    /// Serves until [`Self::stop`]. Can be called again after a failure.
    pub(crate) async fn run(self) -> Result<(), supervisor::ServiceError> {
        let _serving = self.stop.subscribe();
        let stop = || {
            let mut stopped = self.stop.subscribe();
            async move { drop(stopped.wait_for(|stop| *stop).await) }
        };
        let router = router(self.api.clone());
        let serve = async |socket: &std::os::unix::net::UnixListener| {
            let listener = UnixListener::from_std(socket.try_clone()?)?;
            let service = router
                .clone()
                .into_make_service_with_connect_info::<UnixSocketPeerUid>();
            axum::serve(listener, service)
                .with_graceful_shutdown(stop())
                .await
        };
        let unix_server = try_join_all(self.sockets.iter().map(|(_, socket)| serve(socket)));
        let tcp_server = async {
            match &self.endpoint {
                Some(endpoint) => endpoint.serve(router.clone(), stop()).await,
                None => Ok(()),
            }
        };
        tokio::try_join!(unix_server, tcp_server)?;
        Ok(())
    }

    /// Returns the HTTP port, or `None` if HTTP is disabled.
    pub(crate) fn http_port(&self) -> Option<u16> {
        self.endpoint.as_ref().map(AuthenticatedHttpListener::port)
    }

    /// Waits until a drain requested through the API has completed.
    pub async fn drained(&self) {
        let mut drained = self.api.drained.subscribe();
        drop(drained.wait_for(|drained| *drained).await);
    }

    /// Returns what `GET /v1/status` would, without a client's timeout.
    ///
    /// # Errors
    ///
    /// If the protocol core cannot list its jobs.
    pub async fn status(&self) -> Result<NodeStatus, ApiError> {
        super::nodes::node_status(&self.api).await
    }

    /// Gives in-flight requests a moment to finish, then removes the socket files.
    pub(crate) async fn stop(&self) {
        self.stop.send_replace(true);
        if tokio::time::timeout(SHUTDOWN_GRACE, self.stop.closed())
            .await
            .is_err()
        {
            tracing::debug!("in-flight requests were aborted at shutdown");
        }
        self.sockets
            .iter()
            .for_each(|(path, _)| remove_socket(path));
    }
}

fn remove_socket(socket: &Path) {
    if let Err(error) = std::fs::remove_file(socket) {
        tracing::debug!(%error, "failed to remove the socket file");
    }
}

fn routes() -> ApiRoutes {
    ApiRoutes::default()
        .get("/v1/openapi.json", "Get this OpenAPI document", openapi)
        .merge(super::nodes::routes())
        .merge(super::admission::routes())
        .merge(super::connections::routes())
        .merge(super::jobs::routes())
        .merge(super::parts::routes())
        .merge(super::submit::routes())
        .merge(super::logs::routes())
        .merge(super::metrics::routes())
        .merge(super::outputs::routes())
        .merge(super::tasks::routes())
        .merge(super::blobs::routes())
        .merge(super::events::routes())
        .merge(super::modules::routes())
        .merge(super::live_logs::routes())
        .merge(super::runs::routes())
        .merge(super::retention::routes())
        .merge(super::storage::routes())
        .merge(super::tokens::routes())
        .merge(super::worker_pools::routes())
        .merge(super::call_routers::routes())
}

async fn openapi() -> Json<Value> {
    Json(openapi_document(&routes()))
}

fn router(api: ApiState) -> Router {
    routes()
        .into_router()
        .fallback(|| async { ApiError::new(ErrorCode::NotFound, "no such API endpoint") })
        .layer(map_response(to_problem_details))
        .layer(DefaultBodyLimit::max(JOB_SPEC_BYTES_MAX))
        .with_state(api)
}

/// Converts errors raised before a handler runs, such as a malformed parameter, to the API's
/// problem details format.
async fn to_problem_details(response: Response) -> Response {
    let status = response.status();
    let is_problem = response
        .headers()
        .get(header::CONTENT_TYPE)
        .is_some_and(|kind| kind == ProblemDetails::MEDIA_TYPE);
    if is_problem || !(status.is_client_error() || status.is_server_error()) {
        return response;
    }
    let (head, body) = response.into_parts();
    let body = to_bytes(body, REJECTION_BYTES_MAX)
        .await
        .unwrap_or_default();
    let message = match String::from_utf8_lossy(&body).into_owned() {
        text if text.is_empty() => status
            .canonical_reason()
            .unwrap_or("refused")
            .to_lowercase(),
        text => text,
    };
    let mut problem = ApiError::new(ErrorCode::Usage, message).with_status(status);
    // Preserve the `Allow` header of a 405 response.
    problem.headers_mut().extend(
        head.headers
            .get(header::ALLOW)
            .map(|allow| (header::ALLOW, allow.clone())),
    );
    problem
}
