//! The HTTP accept loop, with connection limits and timeouts.
//!
//! Invariants:
//! - A client that stalls while sending a request or reading a response is disconnected after a
//!   timeout.
//! - At the connection limit, the oldest unauthenticated connection is evicted, so only
//!   authenticated clients can lock others out.
//!
//! See also: `auth`, which authenticates each request before it is routed.

use std::collections::VecDeque;
use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::Request;
use axum::serve::Listener;
use futures::{StreamExt, stream};
use http_body_util::{BodyDataStream, BodyExt};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

/// Size limit of the request line plus headers. Browsers and proxies stay below it.
const HEAD_BYTES_MAX: usize = 64 << 10;

/// Connection limit and timeouts of the HTTP listener.
#[derive(Clone, Copy, Debug)]
pub(super) struct HttpListenerLimits {
    /// Maximum number of concurrent connections, each with one request at a time. A dashboard page
    /// opens up to six.
    pub(super) connections_max: usize,
    /// How long a new client may take to send the headers of its first request.
    pub(super) first_request_timeout: Duration,
    /// How long a client may stall while sending a request or reading a response.
    pub(super) idle_timeout: Duration,
}

pub(super) const HTTP_LIMITS: HttpListenerLimits = HttpListenerLimits {
    connections_max: 512,
    first_request_timeout: Duration::from_secs(10),
    idle_timeout: Duration::from_mins(2),
};

/// The TCP connection on which a request arrived, attached as a request extension.
#[derive(Clone, Debug)]
pub(super) struct HttpConnection {
    pub(super) local_addr: Option<SocketAddr>,
    pub(super) peer_addr: SocketAddr,
    is_authenticated: Arc<AtomicBool>,
}

impl HttpConnection {
    /// Describes a connection that has not presented a token yet.
    pub(super) fn new(local_addr: Option<SocketAddr>, peer_addr: SocketAddr) -> Self {
        Self {
            local_addr,
            peer_addr,
            is_authenticated: Arc::default(),
        }
    }

    /// Marks the connection as authenticated, which exempts it from eviction.
    pub(super) fn mark_authenticated(&self) {
        self.is_authenticated.store(true, Ordering::Relaxed);
    }
}

/// Serves connections until `stop` resolves, then lets in-flight requests finish.
pub(super) async fn serve(
    mut listener: TcpListener,
    api: Router,
    limits: HttpListenerLimits,
    stop: impl Future<Output = ()>,
) {
    // Connections that have not presented a valid token yet, oldest first.
    let mut unauthenticated = VecDeque::<(AbortHandle, Arc<AtomicBool>)>::new();
    let stopping = watch::Sender::new(false);
    let mut stop = pin!(stop);
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            (stream, peer_addr) = Listener::accept(&mut listener) => {
                unauthenticated.retain(|(connection, is_authenticated)| !connection.is_finished() && !is_authenticated.load(Ordering::Relaxed));
                while connections.try_join_next().is_some() {}
                if connections.len() >= limits.connections_max {
                    let Some((oldest, _)) = unauthenticated.pop_front() else { continue };
                    oldest.abort();
                }
                let info = HttpConnection::new(stream.local_addr().ok(), peer_addr);
                let is_authenticated = Arc::clone(&info.is_authenticated);
                let serving = serve_connection(stream, api.clone(), info, limits, stopping.subscribe());
                unauthenticated.push_back((connections.spawn(serving), is_authenticated));
            }
            () = &mut stop => break,
        }
    }
    stopping.send_replace(true);
    while connections.join_next().await.is_some() {}
}

async fn serve_connection(
    stream: TcpStream,
    api: Router,
    info: HttpConnection,
    HttpListenerLimits {
        first_request_timeout,
        idle_timeout,
        ..
    }: HttpListenerLimits,
    mut stopping: watch::Receiver<bool>,
) {
    if let Err(error) = set_write_timeout(&stream, idle_timeout) {
        tracing::debug!(%error, "failed to set TCP_USER_TIMEOUT; stalled readers will not be disconnected");
    }
    let api = TowerToHyperService::new(api);
    let has_sent_request = AtomicBool::new(false);
    let service = service_fn(|request: Request<Incoming>| {
        has_sent_request.store(true, Ordering::Relaxed);
        let mut request = request.map(|body| with_idle_timeout(body, idle_timeout));
        request.extensions_mut().insert(info.clone());
        api.call(request)
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new())
        .header_read_timeout(idle_timeout)
        .max_header_size(HEAD_BYTES_MAX);
    let mut connection = pin!(http.serve_connection(TokioIo::new(stream), service));
    let first_request_expired = async {
        sleep(first_request_timeout).await;
        if has_sent_request.load(Ordering::Relaxed) {
            pending::<()>().await;
        }
    };
    // Connection errors are ignored: a client may disconnect at any time, or may have timed out.
    tokio::select! {
        _ = connection.as_mut() => return,
        () = first_request_expired => return,
        _ = stopping.wait_for(|stop| *stop) => connection.as_mut().graceful_shutdown(),
    }
    drop(connection.await);
}

/// Wraps a request body so that it fails if the client stops sending for `idle_timeout`.
fn with_idle_timeout(body: Incoming, idle_timeout: Duration) -> Body {
    let next = move |mut chunks: BodyDataStream<Incoming>| async move {
        let timed_out = |_| {
            io::Error::new(
                io::ErrorKind::TimedOut,
                format!("no data received for {} s", idle_timeout.as_secs()),
            )
        };
        let chunk = timeout(idle_timeout, chunks.next())
            .await
            .map_err(timed_out)?
            .transpose()
            .map_err(io::Error::other)?;
        Ok::<_, io::Error>(chunk.map(|chunk| (chunk, chunks)))
    };
    Body::from_stream(stream::try_unfold(body.into_data_stream(), next))
}

/// Sets `TCP_USER_TIMEOUT`, so that the kernel closes a connection whose client stops reading.
#[cfg(target_os = "linux")]
fn set_write_timeout(stream: &TcpStream, idle_timeout: Duration) -> io::Result<()> {
    socket2::SockRef::from(stream).set_tcp_user_timeout(Some(idle_timeout))
}

/// Only Linux has `TCP_USER_TIMEOUT`. Elsewhere, only the number of connections is limited.
#[cfg(not(target_os = "linux"))]
fn set_write_timeout(_: &TcpStream, _: Duration) -> io::Result<()> {
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use axum::Extension;
    use axum::extract::rejection::StringRejection;
    use axum::routing::post;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    const LONG: Duration = Duration::from_mins(1);

    /// Starts an echo server limited to two connections. A client that sends `hi` counts as
    /// authenticated.
    async fn start_server(first_request_timeout: Duration, idle_timeout: Duration) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let echo = async |Extension(info): Extension<HttpConnection>,
                          body: Result<String, StringRejection>| match body {
            Ok(body) => {
                if body == "hi" {
                    info.mark_authenticated();
                }
                body
            }
            Err(_) => "cut".into(),
        };
        let limits = HttpListenerLimits {
            connections_max: 2,
            first_request_timeout,
            idle_timeout,
        };
        tokio::spawn(serve(
            listener,
            Router::new().route("/", post(echo)),
            limits,
            pending(),
        ));
        address
    }

    async fn send_request(address: SocketAddr, sent: &str) -> (TcpStream, String) {
        let mut client = TcpStream::connect(address).await.unwrap();
        client.write_all(sent.as_bytes()).await.unwrap();
        let mut response = [0; 4096];
        // A client that was still sending gets a connection reset.
        let read = client.read(&mut response).await.unwrap_or_default();
        (
            client,
            String::from_utf8_lossy(&response[..read]).into_owned(),
        )
    }

    const REQUEST: &str = "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n\r\nhi";

    #[tokio::test]
    async fn client_over_connection_limit_is_served_after_another_disconnects() {
        let address = start_server(LONG, LONG).await;
        let first = send_request(address, REQUEST).await;
        let second = send_request(address, REQUEST).await;
        assert!(first.1.ends_with("hi") && second.1.ends_with("hi"));
        assert_eq!(send_request(address, REQUEST).await.1, "");
        drop(first);
        while !send_request(address, REQUEST).await.1.ends_with("hi") {}
    }

    /// Covers idle clients as well as clients that keep sending requests which need no token.
    #[tokio::test]
    async fn unauthenticated_clients_cannot_exhaust_connections() {
        let address = start_server(LONG, LONG).await;
        let anonymous_request = REQUEST.replace("hi", "yo");
        let mut anonymous_clients = Vec::new();
        for _ in 0..4 {
            anonymous_clients.push(send_request(address, &anonymous_request).await);
            anonymous_clients.push((TcpStream::connect(address).await.unwrap(), "yo".into()));
        }
        assert!(
            anonymous_clients
                .iter()
                .all(|(_, response)| response.ends_with("yo"))
        );
        let (mut authenticated, response) = send_request(address, REQUEST).await;
        assert!(response.ends_with("hi"), "{response}");
        // The authenticated connection survives further unauthenticated ones.
        for _ in 0..4 {
            anonymous_clients.push(send_request(address, &anonymous_request).await);
        }
        authenticated.write_all(REQUEST.as_bytes()).await.unwrap();
        assert!(authenticated.read(&mut [0; 4096]).await.unwrap() > 0);
    }

    #[tokio::test]
    async fn stalled_client_is_disconnected() {
        let short = Duration::from_millis(50);
        let silent = start_server(short, LONG * 2).await;
        let (_, nothing) = timeout(LONG, send_request(silent, "POST / HT"))
            .await
            .expect("the stalled client is disconnected before the deadline");
        let address = start_server(LONG, short).await;
        let (_, cut) = send_request(address, REQUEST.trim_end_matches('i')).await;
        assert!(
            nothing.is_empty() && cut.ends_with("cut"),
            "{nothing} {cut}"
        );
    }
}
