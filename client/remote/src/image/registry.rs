//! Downloads manifests and blobs from a registry into the cache.
//!
//! Invariants:
//! - the registry is contacted only for a tag, or for content that the cache lacks;
//! - plain HTTP is used only for a registry on the loopback interface that does not speak TLS;
//! - its token service and its redirects are subject to [`http::check_referral`]. That is why the
//!   requests are not left to oci-client.
//!
//! Source: <https://distribution.github.io/distribution/spec/auth/token/>.

use std::net::IpAddr;
use std::sync::Arc;

use http_auth::ChallengeParser;
use oci_client::Reference;
use oci_client::manifest::{
    IMAGE_MANIFEST_LIST_MEDIA_TYPE, IMAGE_MANIFEST_MEDIA_TYPE, OCI_IMAGE_INDEX_MEDIA_TYPE,
    OCI_IMAGE_MEDIA_TYPE,
};
use reqwest::header::{self, HeaderName};
use reqwest::{Method, RequestBuilder, Response, StatusCode, Url};
use serde::Deserialize;
use tokio::sync::{Mutex, OnceCell};

use super::credentials::{self, RegistryLogin};
use super::document::{Descriptor, check_document_size, verify};
use super::error::ImageFailure;
use crate::cache::CachedBlob;
use crate::context::{ClientContext, DownloadProgress};
use crate::digest::Sha256Digest;
use crate::error::{TransferFailure, root_cause};
use crate::http;
use crate::retry::{AttemptError as _, with_retries};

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
    client: reqwest::Client,
    scheme: &'static str,
    login: Option<RegistryLogin>,
    authorization: Mutex<Authorization>,
}

/// What the registry has last asked for.
#[derive(Clone)]
enum Authorization {
    None,
    Basic,
    Bearer(String),
}

#[derive(Deserialize)]
struct TokenResponse {
    token: Option<String>,
    access_token: Option<String>,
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
        let cache = &self.context.cache;
        let cached = cache.record(&self.tag_key()).and_then(|it| cache.blob(it));
        match (self.resolve_tag(tag).await, cached) {
            (Ok(Some(digest)), _) => self.manifest(digest).await,
            (Err(error), Some(cached)) if error.transient().is_some() => {
                self.context.report(DownloadProgress::UsingCachedImage {
                    image: self.reference.whole(),
                    cause: error.to_string(),
                });
                Ok(cached)
            }
            _ => {
                let attempt = || self.download_manifest(tag, None);
                with_retries(&self.context, &self.reference.whole(), attempt).await
            }
        }
    }

    /// Records what the reference means, once all of that image is in the cache.
    pub(super) fn remember(&self, digest: Sha256Digest) {
        // A read-only cache is still useful.
        let _ = self.context.cache.set_record(&self.tag_key(), &digest);
    }

    pub(super) async fn manifest(&self, digest: Sha256Digest) -> Result<CachedBlob, ImageFailure> {
        if let Some(cached) = self.context.cache.blob(digest) {
            return Ok(cached);
        }
        let name = digest.to_string();
        let attempt = || self.download_manifest(&name, Some(digest));
        with_retries(&self.context, &self.reference.whole(), attempt).await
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
        with_retries(&self.context, &self.reference.whole(), attempt).await
    }

    fn tag_key(&self) -> String {
        format!("tag {}", self.reference.whole())
    }

    /// Asks with `HEAD`, which Docker Hub does not count toward its limit on pulls.
    async fn resolve_tag(&self, tag: &str) -> Result<Option<Sha256Digest>, ImageFailure> {
        let response = self
            .request(Method::HEAD, &format!("manifests/{tag}"))
            .await?;
        Ok(response.as_ref().and_then(announced_digest))
    }

    async fn download_manifest(
        &self,
        name: &str,
        expected: Option<Sha256Digest>,
    ) -> Result<CachedBlob, ImageFailure> {
        let response = self
            .request(Method::GET, &format!("manifests/{name}"))
            .await?;
        let mut response = response.ok_or(ImageFailure::NoSuchImage)?;
        let mut writer = self.context.cache.writer()?;
        while let Some(chunk) = response.chunk().await.map_err(http::interrupted)? {
            writer.write(&chunk)?;
            check_document_size(writer.len())?;
        }
        if let Some(expected) = expected.or(announced_digest(&response)) {
            verify("the manifest", writer.digest(), expected)?;
        }
        Ok(writer.commit()?)
    }

    async fn download_blob(
        &self,
        what: &'static str,
        descriptor: &Descriptor,
    ) -> Result<CachedBlob, ImageFailure> {
        let digest = descriptor.digest.to_string();
        let Some(mut response) = self
            .request(Method::GET, &format!("blobs/{digest}"))
            .await?
        else {
            return Err(ImageFailure::MissingFile(digest));
        };
        self.context.report(DownloadProgress::Started {
            what: self.reference.whole(),
            bytes: Some(descriptor.size),
        });
        let mut writer = self.context.cache.writer()?;
        while let Some(chunk) = response.chunk().await.map_err(http::interrupted)? {
            self.context.receive(&mut writer, &chunk)?;
            if writer.len() > descriptor.size {
                return Err(ImageFailure::DigestMismatch {
                    what,
                    expected: digest,
                });
            }
        }
        verify(what, writer.digest(), descriptor.digest)?;
        Ok(writer.commit()?)
    }

    /// Requests a path in the image's repository, and logs in if the registry asks for that. Returns
    /// `None` if there is no such path.
    async fn request(&self, method: Method, path: &str) -> Result<Option<Response>, ImageFailure> {
        let session = self.session().await?;
        let (host, repository) = (
            self.reference.resolve_registry(),
            self.reference.repository(),
        );
        let url = format!("{}://{host}/v2/{repository}/{path}", session.scheme);
        let request = |authorization: &Authorization| {
            let request = session
                .client
                .request(method.clone(), &url)
                .header(header::ACCEPT, MANIFEST_TYPES.join(", "));
            send(match authorization {
                Authorization::None => request,
                Authorization::Basic => session.with_login(request),
                Authorization::Bearer(token) => request.bearer_auth(token),
            })
        };
        let known = session.authorization.lock().await.clone();
        let mut response = request(&known).await?;
        // After a redirect, the challenge is another server's, which must not get the password.
        if response.status() == StatusCode::UNAUTHORIZED
            && Url::parse(&url).is_ok_and(|it| it.origin() == response.url().origin())
        {
            let authorization = self.answer_challenge(session, &response).await?;
            response = request(&authorization).await?;
            *session.authorization.lock().await = authorization;
        }
        match response.status().as_u16() {
            404 => Ok(None),
            _ => self.require_success(session, response).map(Some),
        }
    }

    async fn answer_challenge(
        &self,
        session: &RegistrySession,
        response: &Response,
    ) -> Result<Authorization, ImageFailure> {
        let invalid = |reason| ImageFailure::Invalid {
            what: "the registry's response",
            reason,
        };
        let text = http::header_text(response, header::WWW_AUTHENTICATE).unwrap_or_default();
        let mut challenges = ChallengeParser::new(&text).map_while(Result::ok);
        let Some(challenge) = challenges.find(|it| it.scheme.eq_ignore_ascii_case("bearer")) else {
            return Ok(Authorization::Basic);
        };
        let parameter = |name: &str| {
            let found = challenge
                .params
                .iter()
                .find(|it| it.0.eq_ignore_ascii_case(name));
            found.map(|(_, value)| value.to_unescaped())
        };
        let realm = Url::parse(&parameter("realm").unwrap_or_default());
        let mut realm =
            realm.map_err(|error| invalid(format!("its `realm` is no URL: {error}")))?;
        http::check_referral(response.url(), &realm).map_err(|target| {
            TransferFailure::Redirect(format!("the registry referred the login to {target}"))
        })?;
        let scope = format!("repository:{}:pull", self.reference.repository());
        realm
            .query_pairs_mut()
            .append_pair("scope", &scope)
            .extend_pairs(parameter("service").map(|it| ("service", it)));

        let response = send(session.with_login(session.client.get(realm))).await?;
        let mut response = self.require_success(session, response)?;
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(http::interrupted)? {
            body.extend_from_slice(&chunk);
            check_document_size(body.len() as u64)?;
        }
        let tokens: TokenResponse =
            serde_json::from_slice(&body).map_err(|error| invalid(root_cause(&error)))?;
        let token = tokens.token.or(tokens.access_token);
        token
            .map(Authorization::Bearer)
            .ok_or_else(|| invalid("it has no token".to_owned()))
    }

    fn require_success(
        &self,
        session: &RegistrySession,
        response: Response,
    ) -> Result<Response, ImageFailure> {
        match response.status().as_u16() {
            200 => Ok(response),
            401 | 403 => Err(self.denied(session.login.as_ref())),
            _ => Err(TransferFailure::of_status(response.status(), response.headers()).into()),
        }
    }

    async fn session(&self) -> Result<&RegistrySession, ImageFailure> {
        self.session.get_or_try_init(|| self.connect()).await
    }

    async fn connect(&self) -> Result<RegistrySession, ImageFailure> {
        let registry = self.reference.registry().to_owned();
        let roots = credentials::registry_roots(&self.context.settings, &registry);
        let find_login = move |it: &ClientContext| credentials::find_login(&it.settings, &registry);
        let login = self.context.blocking(find_login).await?;
        let client = http::build_client(&roots, http::READ_TIMEOUT)?;
        Ok(RegistrySession {
            scheme: if self.is_plain_http(&client).await {
                "http"
            } else {
                "https"
            },
            client,
            login,
            authorization: Mutex::new(Authorization::None),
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

impl RegistrySession {
    fn with_login(&self, request: RequestBuilder) -> RequestBuilder {
        match &self.login {
            Some(login) => request.basic_auth(&login.user, Some(&login.password)),
            None => request,
        }
    }
}

pub(super) fn parse_reference(name: &str) -> Result<Reference, ImageFailure> {
    name.parse().map_err(|_| ImageFailure::InvalidReference)
}

fn announced_digest(response: &Response) -> Option<Sha256Digest> {
    let name = HeaderName::from_static("docker-content-digest");
    http::header_text(response, name)?.try_into().ok()
}

async fn send(request: RequestBuilder) -> Result<Response, TransferFailure> {
    request
        .send()
        .await
        .map_err(|error| TransferFailure::of_request(&error))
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
