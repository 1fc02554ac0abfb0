//! The API's TCP endpoint and its authentication layer, for browsers, scripts and remote clients.
//!
//! Invariants, checked before a request is routed:
//! - `Host` is an address of this node, one of its configured host names, or a loopback address
//!   whose port is forwarded to it. This prevents DNS rebinding attacks.
//! - The request is not a cross-site request.
//! - The request has a valid token that permits it. Only `GET /healthz`, `GET /proof` and the
//!   dashboard's static files need none.
//!
//! See also: `tokens`, and `socket` for the Unix socket that only the data directory's owner can
//! open.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Router};
use swarm_api::{ApiError, ErrorCode};
use tokio::net::{TcpListener, TcpSocket};

use super::assets::serve_asset;
use super::listener::{HTTP_LIMITS, HttpConnection, serve};
use super::socket_owner;
use super::state::ApiResult;
use super::token_store::{ApiTokenRecord, TokenStore};
use super::tokens::EXCHANGE_PATH;
use crate::blocking::blocking;

/// The HTTP port that a node tries first by default.
pub(crate) const HTTP_PORT_DEFAULT: u16 = 7920;
/// Number of consecutive ports to try before falling back to an ephemeral port.
const PORT_ATTEMPTS_MAX: u16 = 256;
/// Path of the liveness probe, which only reports that the process is running.
const HEALTH_PATH: &str = "/healthz";
/// The path prefix of the challenge-response route with which a client checks that the server
/// already knows its token, and so is the real node, before sending that token (see `tokens`).
const PROOF_PATH_PREFIX: &str = "/proof/";
/// Headers added to every response. They forbid cross-origin resources, inline scripts, framing and
/// MIME sniffing (so a task's output is never rendered as a page), and disable nginx's buffering of
/// event and log streams.
const RESPONSE_HEADERS: [(&str, &str); 5] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' blob: data:; connect-src 'self'; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    ),
    ("cross-origin-opener-policy", "same-origin"),
    ("referrer-policy", "no-referrer"),
    ("x-content-type-options", "nosniff"),
    ("x-accel-buffering", "no"),
];

/// Configuration of a node's HTTP endpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HttpServerOptions {
    /// The listen address. Defaults to port 7920 on the loopback interface, or the next free port.
    pub listen: Option<SocketAddr>,
    /// Additional host names under which clients reach the node, such as a reverse proxy's.
    pub hosts: Vec<String>,
}

/// Binding the HTTP port failed.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen for HTTP on {address}")]
pub struct HttpBindError {
    address: SocketAddr,
    source: io::Error,
}

/// The API's bound TCP listener together with its authentication layer. Cheap to clone.
#[derive(Clone)]
pub(super) struct AuthenticatedHttpListener {
    /// Shared so that the port stays bound if the serving task fails.
    port: Arc<BoundHttpPort>,
    auth: HttpAuthMiddlewareState,
}

/// A listener, with the sockets that keep other users from posing as it.
struct BoundHttpPort {
    listener: std::net::TcpListener,
    address: SocketAddr,
    /// See [`reserve_other_loopback`].
    _other_loopback: Option<TcpSocket>,
}

impl AuthenticatedHttpListener {
    /// Binds the configured address. Without one, binds the node's previous port or else the first
    /// free one.
    pub(super) async fn open(
        options: HttpServerOptions,
        previous_port: Option<u16>,
        tokens: TokenStore,
    ) -> Result<Self, HttpBindError> {
        let port = match options.listen {
            Some(address) => bind(address).await?,
            None => bind_first_free(previous_port).await?,
        };
        let address = port.address;
        if let Some(previous_port) = previous_port
            .filter(|previous_port| options.listen.is_none() && *previous_port != address.port())
        {
            warn_previous_port_in_use(previous_port, address.port()).await;
        }
        if !address.ip().is_loopback() {
            tracing::warn!(
                "HTTP on {address} is not encrypted: anyone on that network can intercept tokens and results; use a reverse proxy \
                 with TLS and `--http-host`"
            );
        }
        Ok(Self {
            port: Arc::new(port),
            auth: HttpAuthMiddlewareState {
                tokens,
                hosts: options.hosts,
            },
        })
    }

    pub(super) fn port(&self) -> u16 {
        self.port.address.port()
    }

    /// Returns the dashboard's URL for a browser on this machine.
    pub(super) fn dashboard_url(&self) -> String {
        let ip = self.port.address.ip();
        let ip = if ip.is_unspecified() {
            Ipv4Addr::LOCALHOST.into()
        } else {
            ip
        };
        format!("http://{}/", SocketAddr::new(ip, self.port()))
    }

    /// Serves the API behind the authentication layer, which runs before routing so that no route
    /// is left unprotected.
    pub(super) async fn serve(
        &self,
        api: Router,
        stop: impl Future<Output = ()> + Send + 'static,
    ) -> io::Result<()> {
        let listener = TcpListener::from_std(self.port.listener.try_clone()?)?;
        let auth = middleware::from_fn_with_state(self.auth.clone(), auth_middleware);
        serve(
            listener,
            Router::new().fallback_service(api).layer(auth),
            HTTP_LIMITS,
            stop,
        )
        .await;
        Ok(())
    }
}

async fn bind_first_free(previous_port: Option<u16>) -> Result<BoundHttpPort, HttpBindError> {
    let loopback = |port: u16| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    for port in previous_port
        .into_iter()
        .chain(HTTP_PORT_DEFAULT..HTTP_PORT_DEFAULT + PORT_ATTEMPTS_MAX)
    {
        if let Ok(bound) = bind(loopback(port)).await {
            return Ok(bound);
        }
    }
    bind(loopback(0)).await
}

/// Warns that another program now listens on the HTTP port of this node's previous run, and so may
/// receive the tokens of scripts that still use that port.
async fn warn_previous_port_in_use(previous_port: u16, port: u16) {
    let user =
        blocking(move || socket_owner::listener_uid(previous_port).map(socket_owner::user_name))
            .await;
    let by_user = user
        .map(|user| format!(" by user {user}"))
        .unwrap_or_default();
    tracing::warn!(
        "previous HTTP port {previous_port} is in use{by_user}; listening on {port} instead. Scripts that still use \
         the old port will leak their tokens to that process; revoke them with `swarm token revoke ID`"
    );
}

async fn bind(address: SocketAddr) -> Result<BoundHttpPort, HttpBindError> {
    let bind_once = async || {
        let listener = TcpListener::bind(address)
            .await
            .and_then(TcpListener::into_std);
        let failed = |source| HttpBindError { address, source };
        let listener = listener.map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        Ok(BoundHttpPort {
            listener,
            address,
            _other_loopback: reserve_other_loopback(address)?,
        })
    };
    // The kernel chooses a port that is free for one address family only.
    if address.port() == 0 {
        for _ in 0..PORT_ATTEMPTS_MAX {
            if let Ok(port) = bind_once().await {
                return Ok(port);
            }
        }
    }
    bind_once().await
}

/// Binds the same port on the loopback address of the other address family, without listening.
///
/// `localhost` stands for both addresses, and `ssh -L` and browsers try them in turn. Another user
/// who listened on the first would receive the tokens.
fn reserve_other_loopback(bound: SocketAddr) -> Result<Option<TcpSocket>, HttpBindError> {
    let (socket, other): (_, IpAddr) = match bound.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() || ip == Ipv4Addr::LOCALHOST => {
            (TcpSocket::new_v6(), Ipv6Addr::LOCALHOST.into())
        }
        IpAddr::V6(ip) if ip.is_loopback() => (TcpSocket::new_v4(), Ipv4Addr::LOCALHOST.into()),
        _ => return Ok(None),
    };
    let address = SocketAddr::new(other, bound.port());
    // Without `SO_REUSEADDR`, which would let another socket bind the address too.
    match socket.and_then(|socket| socket.bind(address).map(|()| socket)) {
        Ok(socket) => Ok(Some(socket)),
        Err(source) if source.kind() == io::ErrorKind::AddrInUse => {
            Err(HttpBindError { address, source })
        }
        // The machine lacks that address family.
        Err(_) => Ok(None),
    }
}

/// Marks a request that was addressed to another loopback port, as through an SSH tunnel.
#[derive(Clone, Copy)]
pub(super) struct ForwardedPort;

/// Middleware state that authenticates each HTTP request before it is routed.
#[derive(Clone)]
struct HttpAuthMiddlewareState {
    tokens: TokenStore,
    hosts: Vec<String>,
}

async fn auth_middleware(
    State(auth): State<HttpAuthMiddlewareState>,
    Extension(connection): Extension<HttpConnection>,
    request: Request,
    next: Next,
) -> Response {
    let mut response = auth.authenticate(connection, request, next).await;
    for (name, value) in RESPONSE_HEADERS {
        response
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
    response
}

impl HttpAuthMiddlewareState {
    async fn authenticate(
        &self,
        connection: HttpConnection,
        mut request: Request,
        next: Next,
    ) -> Response {
        if self.is_forwarded(&request, connection.local_addr) {
            request.extensions_mut().insert(ForwardedPort);
        }
        if let Err(error) = self.check_host_and_origin(&request, connection.local_addr) {
            return error.into_response();
        }
        if let Some(response) = self.public_response(&request) {
            return response;
        }
        let presented = header_str(request.headers(), header::AUTHORIZATION)
            .and_then(bearer_token)
            .unwrap_or_default();
        let Some(token) = self.tokens.find(presented) else {
            return unauthorized(presented);
        };
        if !self.user_may_use_token(&token, &connection).await {
            return forbidden(
                "this link is only valid for the user who ran `swarm ui`",
                "run `swarm ui` to open your own link",
            )
            .into_response();
        }
        connection.mark_authenticated();
        if token.once && request.uri().path() != EXCHANGE_PATH {
            return forbidden(
                "this token is only valid for `POST /v1/tokens/exchange`",
                "run `swarm token new` to create another token",
            )
            .into_response();
        }
        if token.read_only && !token.once && !is_read_only(request.method()) {
            return forbidden(
                "this token is read-only: it allows only GET",
                "run `swarm token new` to create another token",
            )
            .into_response();
        }
        if token.read_only && reveals_inputs(request.uri().path()) {
            return forbidden(
                "this token is read-only: it cannot read blobs or job specifications, which hold files and variables",
                "run `swarm token new` to create another token",
            )
            .into_response();
        }
        request.extensions_mut().insert(token);
        next.run(request).await
    }

    /// Returns whether the local Unix user behind the connection may use `token`. A one-time token
    /// is bound to one user, because it is part of a URL that all local users can see. Unless it is
    /// for this machine only, the check is skipped behind a proxy, where all clients appear as one user.
    async fn user_may_use_token(
        &self,
        token: &ApiTokenRecord,
        connection: &HttpConnection,
    ) -> bool {
        let (Some(allowed_uid), Some(local), true) = (
            token.user,
            connection.local_addr,
            token.once && (token.local_only || self.hosts.is_empty()),
        ) else {
            return true;
        };
        let peer = connection.peer_addr;
        let is_local = peer.ip().to_canonical() == local.ip().to_canonical();
        match blocking(move || socket_owner::peer_uid(local, peer)).await {
            Some(user) => user == allowed_uid,
            // Only Linux reveals the user. Its table can skip a socket while others are closed.
            None if is_local => !cfg!(target_os = "linux"),
            None => !token.local_only,
        }
    }

    /// Handles the routes that need no token. Returns `None` for all others.
    fn public_response(&self, request: &Request) -> Option<Response> {
        let path = request.uri().path();
        if !is_read_only(request.method()) {
            return None;
        }
        if path == HEALTH_PATH {
            return Some("ok\n".into_response());
        }
        let Some((name, nonce)) = path
            .strip_prefix(PROOF_PATH_PREFIX)
            .and_then(|suffix| suffix.split_once('/'))
        else {
            return serve_asset(path);
        };
        let host = header_str(request.headers(), header::HOST).unwrap_or_default();
        let is_forwarded = request.extensions().get::<ForwardedPort>().is_some();
        self.tokens
            .prove(name, nonce, host, is_forwarded)
            .map(IntoResponse::into_response)
    }

    /// Validates a request's `Host` header and origin.
    fn check_host_and_origin(&self, request: &Request, local: Option<SocketAddr>) -> ApiResult<()> {
        let host = header_str(request.headers(), header::HOST).unwrap_or_default();
        if !self.is_own_authority(host, local) && !self.is_forwarded(request, local) {
            let message = format!("`{}` is not an address of this node", host.escape_debug());
            return Err(forbidden(
                message,
                "if clients reach the node under another name, start it with `--http-host NAME`",
            ));
        }
        if self.is_cross_site(request, local) {
            return Err(forbidden("cross-site requests are not allowed", ""));
        }
        Ok(())
    }

    /// Returns whether a loopback connection's `Host` is a loopback address other than its own.
    fn is_forwarded(&self, request: &Request, local: Option<SocketAddr>) -> bool {
        let host = header_str(request.headers(), header::HOST).unwrap_or_default();
        let names_loopback = host.parse::<Authority>().is_ok_and(|authority| {
            let name = authority.host().trim_matches(['[', ']']);
            name.eq_ignore_ascii_case("localhost")
                || name.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
        });
        names_loopback
            && local.is_some_and(|local| local.ip().to_canonical().is_loopback())
            && !self.is_own_authority(host, local)
    }

    /// Returns whether `authority` is a configured host name or matches the connection's local
    /// address.
    fn is_own_authority(&self, authority: &str, local: Option<SocketAddr>) -> bool {
        let (Ok(authority), Some(local)) = (authority.parse::<Authority>(), local) else {
            return false;
        };
        let host = authority
            .host()
            .trim_start_matches('[')
            .trim_end_matches(']');
        if self
            .hosts
            .iter()
            .any(|known| known.eq_ignore_ascii_case(host))
        {
            return true;
        }
        let ip = local.ip().to_canonical();
        let is_local_ip = match host.parse::<IpAddr>() {
            Ok(named) => named.to_canonical() == ip,
            Err(_) => host.eq_ignore_ascii_case("localhost") && ip.is_loopback(),
        };
        is_local_ip && authority.port_u16().unwrap_or(80) == local.port()
    }

    /// Returns whether a page on another site sent the request. Following a link from another site
    /// to the dashboard is allowed.
    fn is_cross_site(&self, request: &Request, local: Option<SocketAddr>) -> bool {
        let headers = request.headers();
        let follows_link = header_str(headers, "sec-fetch-mode") == Some("navigate")
            && is_read_only(request.method());
        let site = header_str(headers, "sec-fetch-site");
        if site.is_some_and(|site| !["same-origin", "none"].contains(&site)) && !follows_link {
            return true;
        }
        headers.get(header::ORIGIN).is_some_and(|origin| {
            let authority = origin
                .to_str()
                .ok()
                .and_then(|origin| origin.split_once("://"));
            !authority.is_some_and(|(_, authority)| {
                Some(authority) == header_str(headers, header::HOST)
                    || self.is_own_authority(authority, local)
            })
        })
    }
}

fn header_str(headers: &HeaderMap, name: impl header::AsHeaderName) -> Option<&str> {
    headers.get(name)?.to_str().ok()
}

fn bearer_token(authorization: &str) -> Option<&str> {
    let (scheme, token) = authorization.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

/// Whether the route serves the content of any blob, or the whole specification of a job.
fn reveals_inputs(path: &str) -> bool {
    let segments = Vec::from_iter(path.split('/').skip(1));
    matches!(segments[..], ["v1", "blobs", _] | ["v1", "jobs", _, "spec"])
}

fn is_read_only(method: &Method) -> bool {
    [Method::GET, Method::HEAD].contains(method)
}

fn forbidden(message: impl Into<String>, hint: &str) -> ApiError {
    ApiError::new(ErrorCode::NotAllowed, message).hint(hint)
}

fn unauthorized(presented: &str) -> Response {
    let message = if presented.is_empty() {
        "a token is required"
    } else {
        "invalid or expired token"
    };
    let failure = ApiError::new(ErrorCode::NotAllowed, message).hint(
        "run `swarm token new` and send the token as `Authorization: Bearer TOKEN`, or run `swarm ui` for a browser",
    );
    (
        [(header::WWW_AUTHENTICATE, "Bearer")],
        failure.with_status(StatusCode::UNAUTHORIZED),
    )
        .into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn auth_layer() -> HttpAuthMiddlewareState {
        let data = tempfile::tempdir().unwrap();
        HttpAuthMiddlewareState {
            tokens: TokenStore::open(data.path()).unwrap(),
            hosts: vec!["swarm.example".into()],
        }
    }

    #[tokio::test]
    async fn port_belongs_to_the_node_under_both_addresses_of_localhost() {
        let Ok(squatter) = std::net::TcpListener::bind("[::1]:0") else {
            return swarm_test_support::skip_unsupported("this machine has no IPv6");
        };
        let loopback = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let taken = squatter.local_addr().unwrap().port();
        assert!(bind(loopback(taken)).await.is_err());

        let bound = bind(loopback(0)).await.unwrap();
        for address in [Ipv6Addr::LOCALHOST, Ipv6Addr::UNSPECIFIED] {
            assert!(std::net::TcpListener::bind((address, bound.address.port())).is_err());
        }
    }

    #[tokio::test]
    async fn link_for_the_local_browser_is_refused_from_an_unknown_user() {
        let data = tempfile::tempdir().unwrap();
        let auth = HttpAuthMiddlewareState {
            tokens: TokenStore::open(data.path()).unwrap(),
            hosts: Vec::new(),
        };
        let remote = HttpConnection::new(
            "192.0.2.1:7920".parse().ok(),
            "192.0.2.2:40000".parse().unwrap(),
        );
        for local_only in [false, true] {
            let request = swarm_api::view::CreateApiTokenRequest {
                once: true,
                user: Some(1000),
                local_only,
                ..Default::default()
            };
            let link = auth.tokens.create(request, None).unwrap();
            let token = auth.tokens.find(&link.token).unwrap();
            assert_eq!(auth.user_may_use_token(&token, &remote).await, !local_only);
            #[cfg(target_os = "linux")]
            {
                let unlisted =
                    HttpConnection::new("127.0.0.1:1".parse().ok(), "127.0.0.1:2".parse().unwrap());
                assert!(!auth.user_may_use_token(&token, &unlisted).await);
            }
        }
    }

    #[test]
    fn host_must_match_local_address_or_configured_name() {
        let guard = auth_layer();
        let loopback = "127.0.0.1:7920".parse().ok();
        for own_authority in [
            "127.0.0.1:7920",
            "localhost:7920",
            "LocalHost:7920",
            "swarm.example",
            "Swarm.Example:443",
        ] {
            assert!(
                guard.is_own_authority(own_authority, loopback),
                "{own_authority}"
            );
        }
        for foreign in [
            "",
            "127.0.0.1",
            "localhost:80",
            "evil.example:7920",
            "192.0.2.1:7920",
            "127.0.0.1:7920/x",
            "a b",
        ] {
            assert!(!guard.is_own_authority(foreign, loopback), "{foreign}");
        }
        let public = "[::ffff:192.0.2.1]:80".parse().ok();
        assert!(
            guard.is_own_authority("192.0.2.1", public)
                && !guard.is_own_authority("localhost", public)
        );
        assert!(guard.is_own_authority("[::1]:7920", "[::1]:7920".parse().ok()));
    }

    #[test]
    fn cross_site_requests_are_rejected_except_navigation() {
        let guard = auth_layer();
        let local = "127.0.0.1:7920".parse().ok();
        let is_foreign = |headers: &[(&str, &str)]| {
            let request = headers
                .iter()
                .fold(Request::get("/"), |request, (name, value)| {
                    request.header(*name, *value)
                });
            guard.is_cross_site(&request.body(axum::body::Body::empty()).unwrap(), local)
        };
        assert!(!is_foreign(&[]));
        assert!(!is_foreign(&[
            ("origin", "http://127.0.0.1:7920"),
            ("sec-fetch-site", "same-origin")
        ]));
        assert!(!is_foreign(&[("origin", "https://swarm.example")]));
        assert!(!is_foreign(&[
            ("sec-fetch-site", "cross-site"),
            ("sec-fetch-mode", "navigate")
        ]));
        for foreign in [
            "null",
            "http://evil.example",
            "http://localhost:3000",
            "http://127.0.0.1:7920.evil.example",
        ] {
            assert!(is_foreign(&[("origin", foreign)]), "{foreign}");
        }
        assert!(
            is_foreign(&[("sec-fetch-site", "cross-site")])
                && is_foreign(&[("sec-fetch-site", "same-site")])
        );
    }
}
