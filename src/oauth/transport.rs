//! Sends the requests of the crate oauth2, whose own adapter needs an older version of reqwest.

use std::error::Error;
use std::pin::Pin;
use std::time::Duration;

use oauth2::url::Url;
use oauth2::{AsyncHttpClient, HttpRequest, HttpResponse};
use reqwest::{Certificate, ClientBuilder, StatusCode, redirect};

use crate::{OAuthError, is_loopback};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_BYTES_MAX: usize = 256 << 10;

pub(crate) struct Transport(reqwest::Client);

/// Names the URL and the innermost cause, such as a refused connection or an unknown CA.
fn unavailable(error: reqwest::Error) -> OAuthError {
    let mut cause: &dyn Error = &error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    OAuthError::Unavailable(match error.url() {
        Some(url) => format!("{url}: {cause}"),
        None => cause.to_string(),
    })
}

/// Prepares a client for a provider. It follows no redirects, which could lead a secret to another host.
///
/// The client trusts only the authorities in `ca_pem`, or those of the system if it is empty. Returns `None` if `ca_pem`
/// has text but no certificate.
pub fn client_builder(endpoint: &Url, ca_pem: &str) -> Option<ClientBuilder> {
    // The HTTP client needs an installed provider.
    mainstem_tls::provider();
    let mut builder = reqwest::Client::builder().redirect(redirect::Policy::none());
    if is_loopback(endpoint) {
        builder = builder.no_proxy();
    }
    if !ca_pem.is_empty() {
        let authorities = Certificate::from_pem_bundle(ca_pem.as_bytes()).ok()?;
        return (!authorities.is_empty()).then(|| builder.tls_certs_only(authorities));
    }
    if endpoint.scheme() == "http" {
        // The system's trust store is not needed, and may be missing.
        builder = builder.tls_certs_only(Vec::new());
    }
    Some(builder)
}

impl Transport {
    pub fn new(endpoint: &Url, ca_pem: &str) -> Result<Self, OAuthError> {
        let builder = client_builder(endpoint, ca_pem).ok_or(OAuthError::Authority)?;
        builder.timeout(REQUEST_TIMEOUT).build().map(Self).map_err(unavailable)
    }

    async fn send(&self, request: HttpRequest) -> Result<HttpResponse, OAuthError> {
        let request = reqwest::Request::try_from(request).map_err(unavailable)?;
        let mut response = self.0.execute(request).await.map_err(unavailable)?;
        let status = response.status();
        if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS {
            return Err(OAuthError::Unavailable(format!("its response has status {status}")));
        }
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(unavailable)? {
            if body.len() + chunk.len() > RESPONSE_BYTES_MAX {
                return Err(OAuthError::Malformed);
            }
            body.extend_from_slice(&chunk);
        }
        let mut complete = HttpResponse::new(body);
        *complete.status_mut() = status;
        *complete.headers_mut() = response.headers().clone();
        Ok(complete)
    }
}

impl<'c> AsyncHttpClient<'c> for Transport {
    type Error = OAuthError;
    type Future = Pin<Box<dyn Future<Output = Result<HttpResponse, OAuthError>> + Send + 'c>>;

    fn call(&'c self, request: HttpRequest) -> Self::Future {
        Box::pin(self.send(request))
    }
}
