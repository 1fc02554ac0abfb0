//! HTTP clients, their trusted certificates, and downloads from `http(s)://` URLs.
//!
//! Invariants:
//! - a body is stored as the server sent it, without decoding a `Content-Encoding`;
//! - a request that starts with HTTPS is never redirected to HTTP;
//! - a server cannot send the client to an address that is more private than its own.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, fs};

use object_store::path::Path as ObjectPath;
use reqwest::header::{self, HeaderName};
use reqwest::{Response, StatusCode, Url, redirect};
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde::{Deserialize, Serialize};

use crate::cache::CachedBlob;
use crate::context::{ClientContext, DownloadProgress, redact_url};
use crate::digest::Sha256Digest;
use crate::error::{TransferFailure, root_cause};
use crate::retry::with_retries;
use crate::settings::RemoteSettings;

pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a server may be silent.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(60);
pub(crate) const USER_AGENT: &str = concat!("swarm/", env!("CARGO_PKG_VERSION"));
const REDIRECTS_MAX: usize = 10;

/// Who can reach an address, from the most to the fewest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum AddressScope {
    Public,
    Private,
    /// This machine, or its link, on which clouds serve credentials.
    Local,
}

/// What a URL returned last time, and how to ask the server whether that is still current.
#[derive(Serialize, Deserialize)]
pub(crate) struct UrlRecord {
    pub(crate) digest: Sha256Digest,
    pub(crate) etag: Option<String>,
    pub(crate) last_modified: Option<String>,
}

/// Builds a client that trusts the system's certificate authorities and `extra_roots`.
pub(crate) fn build_client(
    extra_roots: &[CertificateDer<'static>],
    read_timeout: Duration,
) -> Result<reqwest::Client, TransferFailure> {
    // This fails only if a provider is installed already.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let extra_roots = extra_roots
        .iter()
        .filter_map(|root| reqwest::Certificate::from_der(root).ok());
    reqwest::Client::builder()
        .user_agent(USER_AGENT)
        .tls_certs_merge(extra_roots)
        .connect_timeout(CONNECT_TIMEOUT)
        .read_timeout(read_timeout)
        .redirect(redirect::Policy::custom(follow_redirect))
        .referer(false)
        .no_gzip()
        .no_brotli()
        .no_zstd()
        .no_deflate()
        .build()
        .map_err(|error| TransferFailure::TlsSetup(root_cause(&error)))
}

/// The certificate authorities that the user's variables name.
pub(crate) fn configured_roots(settings: &RemoteSettings) -> Vec<CertificateDer<'static>> {
    let directories = env::split_paths(settings.variable("SSL_CERT_DIR").unwrap_or_default());
    let files = directories.flat_map(|directory| files_in(&directory));
    read_roots(files.chain(settings.path("SSL_CERT_FILE")))
}

/// Reads PEM files. As in OpenSSL, what cannot be read is not trusted, which is reported when a
/// server needs it.
pub(crate) fn read_roots(files: impl IntoIterator<Item = PathBuf>) -> Vec<CertificateDer<'static>> {
    let contents = files.into_iter().filter_map(|file| fs::read(file).ok());
    let mut roots = Vec::new();
    for pem in contents {
        roots.extend(CertificateDer::pem_slice_iter(&pem).map_while(Result::ok));
    }
    roots.retain(|root| RootCertStore::empty().add(root.clone()).is_ok());
    roots
}

pub(crate) fn files_in(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).collect()
}

pub(crate) async fn download(
    context: &ClientContext,
    url: &str,
) -> Result<CachedBlob, TransferFailure> {
    let url = Url::parse(url).map_err(|error| TransferFailure::InvalidUrl(error.to_string()))?;
    let client = context.http_client().await?;
    let attempt = || download_once(context, client, &url);
    with_retries(context, &redact_url(url.as_str()), attempt).await
}

async fn download_once(
    context: &ClientContext,
    client: &reqwest::Client,
    url: &Url,
) -> Result<CachedBlob, TransferFailure> {
    let key = format!("url {url}");
    let previous = context.previous_download(&key);
    let mut request = client
        .get(url.clone())
        .header(header::ACCEPT_ENCODING, "identity");
    if let Some((record, _)) = &previous {
        if let Some(etag) = &record.etag {
            request = request.header(header::IF_NONE_MATCH, etag);
        } else if let Some(time) = &record.last_modified {
            request = request.header(header::IF_MODIFIED_SINCE, time);
        }
    }
    let response = request.send().await;
    let mut response = response.map_err(|error| TransferFailure::of_request(&error))?;
    match (response.status(), previous) {
        (StatusCode::OK, _) => {}
        (StatusCode::NOT_MODIFIED, Some((_, blob))) => return Ok(blob),
        (status, _) => return Err(TransferFailure::of_status(status, response.headers())),
    }

    context.report(DownloadProgress::Started {
        what: redact_url(url.as_str()),
        bytes: response.content_length(),
    });
    let mut writer = context.cache.writer()?;
    while let Some(chunk) = response.chunk().await.map_err(interrupted)? {
        context.receive(&mut writer, &chunk)?;
    }
    let blob = writer.commit()?;
    let date = header_text(&response, header::DATE);
    let record = UrlRecord {
        digest: blob.digest,
        etag: header_text(&response, header::ETAG),
        // A file that changed in this very second may change again without getting a later time
        // (RFC 9110, section 8.8.2.2).
        last_modified: header_text(&response, header::LAST_MODIFIED)
            .filter(|time| Some(time) != date.as_ref()),
    };
    context.cache.set_record(&key, &record)?;
    Ok(blob)
}

/// See [`crate::mirror_path`].
pub(crate) fn mirror_path(url: &str) -> Result<String, TransferFailure> {
    let invalid = |reason: &str| TransferFailure::InvalidUrl(reason.to_owned());
    let url = Url::parse(url).map_err(|error| invalid(&error.to_string()))?;
    let (directory, name) = url.path().rsplit_once('/').unwrap_or_default();
    if name.is_empty() {
        return Err(invalid("the URL does not end in a file name"));
    }
    // URLs may differ only in their query strings, which may be secret.
    let query = url.query().map_or_else(String::new, |query| {
        format!("/{}", &Sha256Digest::of(query.as_bytes()).hex()[..16])
    });
    let (scheme, host) = (url.scheme(), url.host_str().unwrap_or_default());
    // This decodes the path, and then refuses empty names, `.`, `..` and control characters.
    let path = ObjectPath::from_url_path(format!("{scheme}/{host}{directory}{query}/{name}"));
    path.map(String::from)
        .map_err(|_| invalid("the URL's path is not a valid file name"))
}

pub(crate) fn interrupted(error: impl std::error::Error + 'static) -> TransferFailure {
    TransferFailure::Interrupted(root_cause(&error))
}

pub(crate) fn header_text(response: &Response, name: HeaderName) -> Option<String> {
    Some(response.headers().get(name)?.to_str().ok()?.to_owned())
}

/// Checks that the server of `origin` may send the client to `target`, and otherwise says why not, in
/// words that can follow "to". Blocks while it resolves their names.
pub(crate) fn check_referral(origin: &Url, target: &Url) -> Result<(), String> {
    if origin.scheme() == "https" && target.scheme() != "https" {
        return Err("unencrypted HTTP".to_owned());
    }
    let scopes = |url: &Url| {
        // Only a proxy can resolve the name, and that has its own rules.
        let addresses = url.socket_addrs(|| None).unwrap_or_default();
        addresses.into_iter().map(|it| scope_of(it.ip()))
    };
    // A name may have a public address besides a local one.
    let is_more_private =
        || scopes(target).max() > scopes(origin).min().or(Some(AddressScope::Public));
    if origin.origin() != target.origin() && is_more_private() {
        let host = target.host_str().unwrap_or_default();
        return Err(format!(
            "`{host}`, which is on this machine or its private network"
        ));
    }
    Ok(())
}

fn scope_of(address: IpAddr) -> AddressScope {
    match address.to_canonical() {
        it if it.is_loopback() || it.is_unspecified() => AddressScope::Local,
        IpAddr::V4(it) if it.is_link_local() => AddressScope::Local,
        IpAddr::V6(it) if it.is_unicast_link_local() => AddressScope::Local,
        // VPNs such as Tailscale use 100.64.0.0/10.
        IpAddr::V4(it) if it.is_private() || matches!(it.octets(), [100, 64..128, ..]) => {
            AddressScope::Private
        }
        IpAddr::V6(it) if it.is_unique_local() => AddressScope::Private,
        _ => AddressScope::Public,
    }
}

fn follow_redirect(attempt: redirect::Attempt<'_>) -> redirect::Action {
    if attempt.previous().len() > REDIRECTS_MAX {
        return attempt.error(format!(
            "the server redirected more than {REDIRECTS_MAX} times"
        ));
    }
    let origin = attempt.previous().last();
    match origin.map_or(Ok(()), |it| check_referral(it, attempt.url())) {
        Ok(()) => attempt.follow(),
        Err(target) => attempt.error(format!("the server redirected to {target}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_cannot_refer_to_a_more_private_address() {
        let is_allowed = |origin: &str, target: &str| {
            let [origin, target] =
                [origin, target].map(|it| format!("http://{it}/").parse().unwrap());
            check_referral(&origin, &target).is_ok()
        };
        for local in [
            "localhost",
            "127.0.0.1:8080",
            "0.0.0.0",
            "2130706433",
            "[::1]",
            "[::ffff:127.0.0.1]",
            "169.254.169.254",
        ] {
            assert!(!is_allowed("192.0.2.7", local), "{local}");
            assert!(!is_allowed("10.0.0.1", local), "{local}");
            assert!(is_allowed("127.0.0.1", local), "{local}");
        }
        for private in ["192.168.1.1", "100.100.1.1", "[fd00::1]"] {
            assert!(!is_allowed("192.0.2.7", private), "{private}");
            assert!(is_allowed("10.0.0.1", private), "{private}");
        }
        assert!(is_allowed("10.0.0.1", "192.0.2.7"));
    }
}
