//! Downloads from HTTP and HTTPS servers.

use std::io::{BufRead as _, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fs, thread};

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use swarm_protocol::Hash;
use swarm_remote::DownloadProgress;

use crate::images::gzip;
use crate::support::{TestCertificate, TestUser, assert_error, has_programs, sha256};

/// A server that answers each connection's request with the bytes that a function returns.
pub(crate) struct ScriptedServer {
    pub(crate) url: String,
}

#[tokio::test]
async fn a_file_is_downloaded_again_only_if_it_changed() {
    for (validator, condition) in [
        ("ETag: \"VERSION\"", "if-none-match: \"VERSION\""),
        (
            "Last-Modified: Mon, VERSION Jan 2024 00:00:00 GMT",
            "if-modified-since: mon, VERSION jan",
        ),
    ] {
        let version = Arc::new(Mutex::new("01"));
        let served = Arc::clone(&version);
        let server = ScriptedServer::start(None, move |request| {
            let version = *served.lock().unwrap();
            let header = format!("{}\r\n", validator.replace("VERSION", version));
            match request.contains(&condition.replace("VERSION", version)) {
                true => response("304 Not Modified", "", b""),
                false => response("200 OK", &header, version.as_bytes()),
            }
        });
        let user = TestUser::new();
        for (current, received_bytes) in [("01", 2), ("01", 0), ("08", 2)] {
            *version.lock().unwrap() = current;
            let file = user.client().download(&server.url, None).await.unwrap();
            assert_eq!(fs::read_to_string(file.file).unwrap(), current);
            assert_eq!(user.take_received_bytes(), received_bytes);
        }
    }
}

#[tokio::test]
async fn a_checksum_is_verified_against_the_undecoded_bytes_and_then_spares_the_request() {
    let content = gzip(b"ACGT");
    let answer = response("200 OK", "Content-Encoding: gzip\r\n", &content);
    let server = ScriptedServer::start(None, move |_| answer.clone());
    let user = TestUser::new();
    let client = user.client();

    let wrong = client.download(&server.url, Some(&sha256(b"ACGT"))).await;
    assert_error(wrong, &format!("checksum is {}", sha256(&content)));
    let malformed = client.download(&server.url, Some("abc")).await;
    assert_error(malformed, "64 hexadecimal digits");

    let checksum = sha256(&content).to_uppercase();
    let cached = client.download("https://offline.invalid/x", Some(&checksum));
    assert_eq!(cached.await.unwrap().blob.hash, Hash::of(&content));
}

#[tokio::test]
async fn a_truncated_body_is_retried_and_never_accepted() {
    let complete = response("200 OK", "", b"0123456789");
    let truncated = complete[..complete.len() - 3].to_vec();
    let mut answers = [vec![truncated; 4], vec![complete]].concat().into_iter();
    let server = ScriptedServer::start(None, move |_| answers.next().unwrap());
    let user = TestUser::new();

    let failed = user.client().download(&server.url, None).await;
    assert_error(failed, "the download was interrupted");
    let retried = user.client().download(&server.url, None).await;
    assert_eq!(retried.unwrap().blob.hash, Hash::of(b"0123456789"));
}

#[tokio::test]
async fn a_busy_server_gets_the_time_that_it_asks_for() {
    let dates = "Date: Mon, 01 Jan 2024 00:00:00 GMT\r\n\
        Retry-After: Mon, 01 Jan 2024 00:00:02 GMT\r\n";
    let mut answers = [
        response("429 Too Many Requests", "Retry-After: 1\r\n", b""),
        response("503 Service Unavailable", dates, b""),
        response("502 Bad Gateway", "", b""),
        response("200 OK", "", b"finally"),
        response("429 Too Many Requests", "Retry-After: 3600\r\n", b""),
    ]
    .into_iter();
    let server = ScriptedServer::start(None, move |_| answers.next().unwrap());
    let mut user = TestUser::new();
    user.retry_wait_max = Duration::from_secs(60);

    let file = user.client().download(&server.url, None).await.unwrap();
    assert_eq!(file.blob.hash, Hash::of(b"finally"));
    let announced_seconds = user.take_notices().into_iter().map(|it| match it {
        DownloadProgress::Retrying { delay, .. } => delay.as_secs(),
        other => panic!("{other:?}"),
    });
    assert_eq!(Vec::from_iter(announced_seconds), [1, 2, 2]);

    let hopeless = user.client().download(&server.url, None).await;
    assert_error(hopeless, "asks to wait 3600 s");
    assert_eq!(user.take_notices(), []);
}

#[tokio::test]
async fn https_needs_a_trusted_certificate_and_is_never_downgraded() {
    if !has_programs(&["openssl"]) {
        return;
    }
    let mut user = TestUser::new();
    let tls = TestCertificate::create(&user.path(""));
    let plain = ScriptedServer::start(None, |_| response("200 OK", "", b"forged"));
    let server = ScriptedServer::start(Some(&tls), move |request| {
        let redirect = |to: &str| response("302 Found", &format!("Location: {to}\r\n"), b"");
        match request.split([' ', '?']).nth(1).unwrap() {
            "/moved" => redirect("/file"),
            "/downgraded" => redirect(&plain.url),
            "/file" => response("200 OK", "", b"real"),
            _ => response("404 Not Found", "", b"<html>"),
        }
    });
    let address = server.url.trim_start_matches("https://");
    let url = |path| format!("https://anna:hidden@{address}/{path}?Signature=hidden");

    let untrusted = user.client().download(&url("file"), None).await;
    let mut messages = assert_error(untrusted, "certificate is not trusted");
    user.set("SSL_CERT_FILE", &tls.certificate);
    let client = user.client();
    let moved = client.download(&url("moved"), None).await;
    assert_eq!(moved.unwrap().blob.hash, Hash::of(b"real"));
    for (path, expected) in [
        ("downgraded", "unencrypted HTTP"),
        ("gone", "404 Not Found"),
    ] {
        messages += &assert_error(client.download(&url(path), None).await, expected);
    }
    assert!(!messages.contains("hidden"), "{messages}");
}

impl ScriptedServer {
    /// `answer` gets the request's head in lower case.
    pub(crate) fn start(
        tls: Option<&TestCertificate>,
        mut answer: impl FnMut(&str) -> Vec<u8> + Send + 'static,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let scheme = if tls.is_some() { "https" } else { "http" };
        let url = format!("{scheme}://{}", listener.local_addr().unwrap());
        let config = tls.map(server_config);
        thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                match config.clone().map(ServerConnection::new) {
                    Some(tls) => serve(StreamOwned::new(tls.unwrap(), stream), &mut answer),
                    None => serve(stream, &mut answer),
                }
            }
        });
        Self { url }
    }
}

/// Each line of `headers` ends in CRLF.
pub(crate) fn response(status: &str, headers: &str, body: &[u8]) -> Vec<u8> {
    let len = body.len();
    let head =
        format!("HTTP/1.1 {status}\r\n{headers}Connection: close\r\nContent-Length: {len}\r\n\r\n");
    [head.as_bytes(), body].concat()
}

fn serve(stream: impl Read + Write, answer: &mut impl FnMut(&str) -> Vec<u8>) {
    let mut reader = BufReader::new(stream);
    let is_http = reader
        .fill_buf()
        .is_ok_and(|it| it.first().is_some_and(u8::is_ascii_uppercase));
    if is_http {
        let lines = (&mut reader).lines().map_while(Result::ok);
        let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
        // The client may hang up early.
        let _ = reader
            .get_mut()
            .write_all(&answer(&head.join("\n").to_lowercase()));
    }
}

fn server_config(tls: &TestCertificate) -> Arc<ServerConfig> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ServerConfig::builder_with_provider(provider);
    let builder = builder.with_safe_default_protocol_versions().unwrap();
    let chain = vec![CertificateDer::from_pem_file(&tls.certificate).unwrap()];
    let key = PrivateKeyDer::from_pem_file(&tls.key).unwrap();
    let config = builder.with_no_client_auth().with_single_cert(chain, key);
    Arc::new(config.unwrap())
}
