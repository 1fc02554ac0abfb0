//! Downloads manifests and blobs from a registry into the cache.
//!
//! Invariants:
//! - the registry is contacted only for a tag, or for content that the cache lacks;
//! - plain HTTP is used only for a registry on the loopback interface that does not speak TLS.

use std::net::IpAddr;
use std::sync::Arc;

use futures::TryStreamExt as _;
use oci_client::client::{Certificate, CertificateEncoding, ClientConfig, ClientProtocol};
use oci_client::errors::{DigestError, OciDistributionError, OciErrorCode};
use oci_client::manifest::{
    IMAGE_MANIFEST_LIST_MEDIA_TYPE, IMAGE_MANIFEST_MEDIA_TYPE, OCI_IMAGE_INDEX_MEDIA_TYPE,
    OCI_IMAGE_MEDIA_TYPE,
};
use oci_client::secrets::RegistryAuth;
use oci_client::{Reference, RegistryOperation};
use reqwest::header::{self, HeaderName};
use tokio::sync::OnceCell;

use super::credentials::{self, RegistryLogin};
use super::document::{Descriptor, check_document_size, verify};
use super::error::ImageFailure;
use crate::cache::CachedBlob;
use crate::client::{ClientContext, DownloadProgress};
use crate::digest::Sha256Digest;
use crate::error::{TransferFailure, causes, root_cause};
use crate::http::{self, with_retries};

const MANIFEST_TYPES: [&str; 4] = [
    OCI_IMAGE_INDEX_MEDIA_TYPE,
    OCI_IMAGE_MEDIA_TYPE,
    IMAGE_MANIFEST_LIST_MEDIA_TYPE,
    IMAGE_MANIFEST_MEDIA_TYPE,
];

/// One image in a registry.
pub(super) struct RegistryImage {
    context: Arc<ClientContext>,
    reference: Reference,
    session: OnceCell<RegistrySession>,
}

struct RegistrySession {
    client: oci_client::Client,
    /// For manifests, because oci-client would read one of any size into memory.
    http_client: reqwest::Client,
    scheme: &'static str,
    login: Option<RegistryLogin>,
    bearer_token: Option<String>,
}

impl RegistryImage {
    pub(super) fn new(context: Arc<ClientContext>, name: &str) -> Result<Self, ImageFailure> {
        Ok(Self {
            context,
            reference: parse_reference(name)?,
            session: OnceCell::new(),
        })
    }

    /// The index or manifest that the reference names.
    pub(super) async fn top_manifest(&self) -> Result<CachedBlob, ImageFailure> {
        if let Some(pinned) = self.reference.digest() {
            let digest = Sha256Digest::try_from(pinned.to_owned());
            let digest = digest.map_err(|_| ImageFailure::InvalidReference)?;
            return self.manifest(digest).await;
        }
        let tag = self.reference.tag().unwrap_or("latest");
        let attempt = || self.download_manifest(tag, None);
        with_retries(ImageFailure::is_transient, attempt).await
    }

    pub(super) async fn manifest(&self, digest: Sha256Digest) -> Result<CachedBlob, ImageFailure> {
        if let Some(cached) = self.context.cache.blob(digest) {
            return Ok(cached);
        }
        let name = digest.to_string();
        let attempt = || self.download_manifest(&name, Some(digest));
        with_retries(ImageFailure::is_transient, attempt).await
    }

    /// A configuration or layer, whose size the caller has checked.
    pub(super) async fn blob(
        &self,
        what: &'static str,
        descriptor: &Descriptor,
    ) -> Result<CachedBlob, ImageFailure> {
        if let Some(cached) = self.context.cache.blob(descriptor.digest) {
            return Ok(cached);
        }
        let attempt = || self.download_blob(what, descriptor);
        with_retries(ImageFailure::is_transient, attempt).await
    }

    async fn download_manifest(
        &self,
        name: &str,
        expected: Option<Sha256Digest>,
    ) -> Result<CachedBlob, ImageFailure> {
        let session = self.session().await?;
        let (host, repository) = (
            self.reference.resolve_registry(),
            self.reference.repository(),
        );
        let scheme = session.scheme;
        let url = format!("{scheme}://{host}/v2/{repository}/manifests/{name}");
        let request = session.http_client.get(url);
        let request = request.header(header::ACCEPT, MANIFEST_TYPES.join(", "));
        let request = match (&session.bearer_token, &session.login) {
            (Some(token), _) => request.bearer_auth(token),
            (None, Some(login)) => request.basic_auth(&login.user, Some(&login.password)),
            (None, None) => request,
        };
        let response = request.send().await;
        let mut response = response.map_err(|error| TransferFailure::of_request(&error))?;
        match response.status().as_u16() {
            200 => {}
            401 | 403 => return Err(self.denied(session.login.as_ref())),
            404 => return Err(ImageFailure::NoSuchImage),
            status => return Err(TransferFailure::Status(status).into()),
        }

        let mut writer = self.context.cache.writer()?;
        while let Some(chunk) = response.chunk().await.map_err(http::interrupted)? {
            writer.write(&chunk)?;
            check_document_size(writer.len())?;
        }
        let digest_header = HeaderName::from_static("docker-content-digest");
        let announced = http::header_text(&response, digest_header);
        if let Some(expected) = expected.or(announced.and_then(|it| it.try_into().ok())) {
            verify("the manifest", writer.digest(), expected)?;
        }
        Ok(writer.commit()?)
    }

    async fn download_blob(
        &self,
        what: &'static str,
        descriptor: &Descriptor,
    ) -> Result<CachedBlob, ImageFailure> {
        let session = self.session().await?;
        let digest = descriptor.digest.to_string();
        let mismatch = || ImageFailure::DigestMismatch {
            what,
            expected: digest.clone(),
        };
        let response = session
            .client
            .pull_blob_stream(&self.reference, digest.as_str());
        let mut chunks = match response.await {
            Ok(response) => response.stream,
            Err(error) if is_not_found(&error) => return Err(ImageFailure::MissingFile(digest)),
            Err(error) => return Err(self.failure(error, session.login.as_ref())),
        };
        self.context.report(DownloadProgress::Started {
            what: self.reference.whole(),
            bytes: Some(descriptor.size),
        });
        let mut writer = self.context.cache.writer()?;
        loop {
            match chunks.try_next().await {
                Ok(Some(chunk)) => self.context.receive(&mut writer, &chunk)?,
                Ok(None) => break,
                Err(error) if causes(&error).any(|it| it.is::<DigestError>()) => {
                    return Err(mismatch());
                }
                Err(error) => return Err(http::interrupted(error).into()),
            }
            if writer.len() > descriptor.size {
                return Err(mismatch());
            }
        }
        verify(what, writer.digest(), descriptor.digest)?;
        Ok(writer.commit()?)
    }

    async fn session(&self) -> Result<&RegistrySession, ImageFailure> {
        self.session.get_or_try_init(|| self.connect()).await
    }

    async fn connect(&self) -> Result<RegistrySession, ImageFailure> {
        let registry = self.reference.registry().to_owned();
        let roots = credentials::registry_roots(&self.context.settings, &registry);
        let find_login = move |it: &ClientContext| credentials::find_login(&it.settings, &registry);
        let login = self.context.blocking(find_login).await?;
        // oci-client panics if a client without extra roots cannot be built.
        self.context.http_client().await?;
        let http_client = http::build_client(&roots, http::READ_TIMEOUT)?;
        let (scheme, protocol) = match self.is_plain_http(&http_client).await {
            true => ("http", ClientProtocol::Http),
            false => ("https", ClientProtocol::Https),
        };
        let certificates = roots.iter().map(|root| Certificate {
            encoding: CertificateEncoding::Der,
            data: root.to_vec(),
        });
        let client = oci_client::Client::try_from(ClientConfig {
            protocol,
            extra_root_certificates: certificates.collect(),
            connect_timeout: Some(http::CONNECT_TIMEOUT),
            read_timeout: Some(http::READ_TIMEOUT),
            user_agent: http::USER_AGENT,
            ..ClientConfig::default()
        });
        let client = client.map_err(|error| TransferFailure::TlsSetup(root_cause(&error)))?;
        let auth = login.as_ref().map_or(RegistryAuth::Anonymous, |login| {
            RegistryAuth::Basic(login.user.clone(), login.password.clone())
        });
        let token = client
            .auth(&self.reference, &auth, RegistryOperation::Pull)
            .await;
        Ok(RegistrySession {
            bearer_token: token.map_err(|error| self.failure(error, login.as_ref()))?,
            client,
            http_client,
            scheme,
            login,
        })
    }

    async fn is_plain_http(&self, client: &reqwest::Client) -> bool {
        let registry = self.reference.resolve_registry();
        if !is_loopback(registry) {
            return false;
        }
        let response = client.get(format!("https://{registry}/v2/")).send().await;
        response.is_err_and(|error| {
            let failure = TransferFailure::of_request(&error);
            matches!(failure, TransferFailure::Connection(_))
        })
    }

    fn failure(&self, error: OciDistributionError, login: Option<&RegistryLogin>) -> ImageFailure {
        match error {
            OciDistributionError::AuthenticationFailure(_)
            | OciDistributionError::UnauthorizedError { .. }
            | OciDistributionError::ServerError { code: 403, .. } => self.denied(login),
            OciDistributionError::ServerError { code, .. } => TransferFailure::Status(code).into(),
            OciDistributionError::RequestError(error) => TransferFailure::of_request(&error).into(),
            error => ImageFailure::Invalid {
                what: "the registry's response",
                reason: root_cause(&error),
            },
        }
    }

    fn denied(&self, login: Option<&RegistryLogin>) -> ImageFailure {
        let registry = self.reference.registry().to_owned();
        match login {
            Some(login) => ImageFailure::LoginRejected {
                registry,
                origin: login.origin.display().to_string(),
            },
            None => ImageFailure::LoginRequired { registry },
        }
    }
}

pub(super) fn parse_reference(name: &str) -> Result<Reference, ImageFailure> {
    name.parse().map_err(|_| ImageFailure::InvalidReference)
}

fn is_not_found(error: &OciDistributionError) -> bool {
    match error {
        OciDistributionError::RegistryError { envelope, .. } => envelope
            .errors
            .iter()
            .any(|it| it.code == OciErrorCode::BlobUnknown),
        error => matches!(error, OciDistributionError::ServerError { code: 404, .. }),
    }
}

fn is_loopback(registry: &str) -> bool {
    let host = registry.rsplit_once(':').map_or(registry, |(host, _)| host);
    host == "localhost" || host.parse().is_ok_and(|it: IpAddr| it.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_this_machine_counts_as_loopback() {
        assert!(["localhost", "localhost:5000", "127.0.0.2:80"].map(is_loopback) == [true; 3]);
        assert!(["localhost.example", "127.0.0.1.example:80"].map(is_loopback) == [false; 2]);
    }
}
