//! The HTTP client below object_store, which adds what that crate lacks: patience with a busy
//! server, and listings in which any key is valid.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use reqwest::StatusCode;
use serde::Deserialize;

use crate::context::{ClientContext, redact_url};
use crate::error::{TransferFailure, root_cause};
use crate::retry::with_retries;

/// A listing without objects.
const EMPTY_LISTING: &str = "<ListBucketResult/>";

/// Gives object_store a client with this crate's certificates, timeouts and redirect policy.
#[derive(Clone)]
pub(super) struct S3Transport {
    pub(super) context: Arc<ClientContext>,
    pub(super) client: reqwest::Client,
}

/// An extension of a request. Its response then has a [`ListingPage`] as an extension, and no objects.
///
/// object_store fails a whole page if one key is not a tidy path, and drops slashes from others.
#[derive(Clone, Copy)]
pub(super) struct WantsListingPage;

/// A response of `ListObjectsV2`.
#[derive(Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ListingPage {
    #[serde(default)]
    pub(super) contents: Vec<ListedObject>,
    pub(super) next_continuation_token: Option<String>,
}

#[derive(Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ListedObject {
    pub(super) key: String,
}

impl S3Transport {
    /// Repeats a request while the server is too busy for it. object_store handles all other failures.
    async fn send(&self, request: &HttpRequest) -> Result<HttpResponse, HttpError> {
        let attempt = || async {
            match self.client.call(request.clone()).await {
                Ok(response) if is_busy(response.status()) => Err(TransferFailure::of_status(
                    response.status(),
                    response.headers(),
                )),
                result => Ok(result),
            }
        };
        let what = redact_url(&request.uri().to_string());
        let result = with_retries(&self.context, &what, attempt).await;
        // object_store does not repeat an error of this kind.
        result.map_err(|failure| HttpError::new(HttpErrorKind::Unknown, failure))?
    }
}

#[async_trait]
impl HttpService for S3Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let response = self.send(&request).await?;
        let wants_page = request.extensions().get::<WantsListingPage>().is_some();
        if !wants_page || !response.status().is_success() {
            return Ok(response);
        }
        let (mut parts, body) = response.into_parts();
        let page: ListingPage = quick_xml::de::from_reader(&body.bytes().await?[..])
            .map_err(|error| {
                TransferFailure::S3(format!("an invalid listing ({})", root_cause(&error)))
            })
            .map_err(|failure| HttpError::new(HttpErrorKind::Decode, failure))?;
        parts.extensions.insert(page);
        Ok(HttpResponse::from_parts(
            parts,
            EMPTY_LISTING.to_owned().into(),
        ))
    }
}

impl HttpConnector for S3Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

// The context has credentials.
impl fmt::Debug for S3Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("S3Transport").finish_non_exhaustive()
    }
}

fn is_busy(status: StatusCode) -> bool {
    [
        StatusCode::TOO_MANY_REQUESTS,
        StatusCode::SERVICE_UNAVAILABLE,
    ]
    .contains(&status)
}
