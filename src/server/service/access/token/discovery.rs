//! Fetches the keys and endpoints of an issuer with OpenID Connect Discovery.
//!
//! Every URL comes from an administrator, or from a document that such a URL has served. None comes from a token.
//! Redirects are not followed.
//!
//! A Kubernetes API server needs the node's service-account token. An issuer cannot name the address for that request,
//! because an administrator could otherwise collect the token. The keys are fetched from the API server too, since its
//! `jwks_uri` can name another host.

use std::path::PathBuf;
use std::time::Duration;

use mainstem_protocol::text;
use reqwest::{Client, Url};
use serde::Deserialize;

use super::keys::{KeySetError, parse_key_set};
use crate::ServiceError;
use crate::base::blocking::run_blocking;
use crate::base::{error_chain, reason};
use crate::wire::{is_loopback_host, v1};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const RESPONSE_BYTES_MAX: usize = 1 << 20;
const CONFIGURATION_PATH: &str = "/.well-known/openid-configuration";
const KUBERNETES_KEYS_PATH: &str = "/openid/v1/jwks";
const SERVICE_ACCOUNT_DIRECTORY: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

#[derive(Debug, thiserror::Error)]
pub(crate) enum DiscoveryError {
    #[error("{0:?} must be an https URL, or an http URL on loopback, without a user name or a password")]
    Url(String),
    #[error("the CA is not a certificate in PEM format")]
    Authority,
    #[error("the node does not run in a Kubernetes pod: KUBERNETES_SERVICE_HOST or KUBERNETES_SERVICE_PORT is not set")]
    NoKubernetes,
    #[error("cannot read {}: {}; the node's pod must mount its service-account token", .0.display(), .1)]
    ServiceAccount(PathBuf, std::io::Error),
    #[error("cannot fetch {url}: {why}")]
    Fetch { url: String, why: String },
    #[error("{0} is not an OpenID configuration with `issuer` and `jwks_uri`")]
    Configuration(String),
    #[error("the provider's issuer is {found:?}, not {expected:?}; the URL must be exactly the same")]
    OtherIssuer { found: String, expected: String },
    #[error(transparent)]
    Keys(#[from] KeySetError),
}

impl From<DiscoveryError> for ServiceError {
    fn from(error: DiscoveryError) -> Self {
        let reason = if matches!(error, DiscoveryError::Fetch { .. }) {
            reason::ISSUER_UNREACHABLE
        } else {
            reason::BAD_ISSUER
        };
        Self::new(reason, error.to_string())
    }
}

#[derive(Deserialize)]
struct Configuration {
    issuer: String,
    jwks_uri: String,
    authorization_endpoint: Option<String>,
    token_endpoint: Option<String>,
    device_authorization_endpoint: Option<String>,
}

fn is_loopback(url: &Url) -> bool {
    url.host_str().is_some_and(is_loopback_host)
}

/// Parses a URL whose responses cannot be changed in transit.
fn secure_url(text: &str) -> Result<Url, DiscoveryError> {
    let is_secure = |url: &Url| url.scheme() == "https" || (url.scheme() == "http" && is_loopback(url));
    let has_no_login = |url: &Url| url.username().is_empty() && url.password().is_none();
    let url = Url::parse(text).ok().filter(is_secure).filter(has_no_login);
    // The error omits a login.
    url.ok_or_else(|| DiscoveryError::Url(text.rsplit('@').next().unwrap_or_default().to_owned()))
}

fn failed(url: &Url, why: String) -> DiscoveryError {
    let url = url.to_string();
    DiscoveryError::Fetch { url, why }
}

/// The server from which an issuer's configuration is fetched.
struct Provider {
    client: Client,
    configuration: Url,
    /// The node's own token, if the server is its Kubernetes API server.
    service_account: Option<String>,
}

fn read_service_account(name: &str) -> Result<String, DiscoveryError> {
    let path = PathBuf::from(SERVICE_ACCOUNT_DIRECTORY).join(name);
    text::read(&path).map_err(|error| DiscoveryError::ServiceAccount(path, error))
}

fn api_server() -> Result<String, DiscoveryError> {
    let variable = |name: &str| std::env::var(name).map_err(|_| DiscoveryError::NoKubernetes);
    let (host, port) = (
        variable("KUBERNETES_SERVICE_HOST")?,
        variable("KUBERNETES_SERVICE_PORT")?,
    );
    if host.contains(':') {
        Ok(format!("https://[{host}]:{port}"))
    } else {
        Ok(format!("https://{host}:{port}"))
    }
}

impl Provider {
    /// Reads files, so it can block. The kubelet replaces the node's token, so it is read for each refresh.
    fn new(issuer: &v1::Issuer) -> Result<Self, DiscoveryError> {
        let (base, ca_pem, service_account) = if issuer.kubernetes {
            let base = api_server()?;
            let token = read_service_account("token")?.trim().to_owned();
            (base, read_service_account("ca.crt")?, Some(token))
        } else if issuer.discovery_url.is_empty() {
            (issuer.url.clone(), issuer.ca_pem.clone(), None)
        } else {
            (issuer.discovery_url.clone(), issuer.ca_pem.clone(), None)
        };
        let base = base.trim_end_matches(CONFIGURATION_PATH).trim_end_matches('/');
        let configuration = secure_url(&format!("{base}{CONFIGURATION_PATH}"))?;
        let mut builder = mainstem_oauth::client_builder(&configuration, &ca_pem).ok_or(DiscoveryError::Authority)?;
        if issuer.kubernetes {
            builder = builder.no_proxy();
        }
        let client = builder.timeout(REQUEST_TIMEOUT).build();
        Ok(Self {
            client: client.map_err(|error| failed(&configuration, error_chain(&error)))?,
            configuration,
            service_account,
        })
    }

    async fn get(&self, url: &Url) -> Result<Vec<u8>, DiscoveryError> {
        let broken = |error: reqwest::Error| failed(url, error_chain(&error.without_url()));
        let mut request = self.client.get(url.clone());
        if let Some(token) = &self.service_account {
            request = request.bearer_auth(token);
        }
        let mut response = request.send().await.map_err(broken)?;
        if !response.status().is_success() {
            return Err(failed(url, format!("the response has status {}", response.status())));
        }
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(broken)? {
            if body.len() + chunk.len() > RESPONSE_BYTES_MAX {
                return Err(failed(url, format!("the response exceeds {RESPONSE_BYTES_MAX} bytes")));
            }
            body.extend_from_slice(&chunk);
        }
        Ok(body)
    }

    fn keys_url(&self, configuration: &Configuration) -> Result<Url, DiscoveryError> {
        if self.service_account.is_none() {
            return self.endpoint(&configuration.jwks_uri);
        }
        let mut url = self.configuration.clone();
        url.set_path(KUBERNETES_KEYS_PATH);
        Ok(url)
    }

    /// Parses a URL of the provider's configuration. Only a provider without TLS may name another such URL.
    fn endpoint(&self, text: &str) -> Result<Url, DiscoveryError> {
        let url = secure_url(text)?;
        if url.scheme() == "http" && self.configuration.scheme() != "http" {
            return Err(DiscoveryError::Url(url.to_string()));
        }
        Ok(url)
    }
}

/// Returns the current keys and endpoints of an issuer.
pub(crate) async fn discover(issuer: &v1::Issuer, now_us: u64) -> Result<v1::IssuerState, DiscoveryError> {
    if !issuer.jwks.is_empty() {
        return Ok(v1::IssuerState {
            url: issuer.url.clone(),
            keys: parse_key_set(issuer.jwks.as_bytes())?,
            fetched_us: now_us,
            ..v1::IssuerState::default()
        });
    }
    let settings = issuer.settings();
    let provider = run_blocking(move || Provider::new(&settings)).await;
    let provider = provider.map_err(|error| DiscoveryError::Fetch {
        url: issuer.url.clone(),
        why: error.to_string(),
    })??;
    let document = provider.get(&provider.configuration).await?;
    let configuration: Configuration = serde_json::from_slice(&document)
        .map_err(|_| DiscoveryError::Configuration(provider.configuration.to_string()))?;
    if !issuer.url.is_empty() && configuration.issuer != issuer.url {
        return Err(DiscoveryError::OtherIssuer {
            found: super::error::shortened(&configuration.issuer),
            expected: issuer.url.clone(),
        });
    }
    let keys = provider.get(&provider.keys_url(&configuration)?).await?;
    let endpoint = |text: Option<String>| {
        let url = text.and_then(|text| provider.endpoint(&text).ok());
        url.map(String::from).unwrap_or_default()
    };
    Ok(v1::IssuerState {
        url: configuration.issuer,
        keys: parse_key_set(&keys)?,
        fetched_us: now_us,
        authorization_endpoint: endpoint(configuration.authorization_endpoint),
        token_endpoint: endpoint(configuration.token_endpoint),
        device_authorization_endpoint: endpoint(configuration.device_authorization_endpoint),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn provider(url: &str, service_account: Option<&str>) -> Provider {
        mainstem_tls::provider();
        Provider {
            client: Client::builder().tls_certs_only(Vec::new()).build().unwrap(),
            configuration: Url::parse(url).unwrap(),
            service_account: service_account.map(str::to_owned),
        }
    }

    #[test]
    fn keys_are_fetched_only_with_tls_or_on_loopback() {
        for url in ["https://a.invalid/x", "http://127.0.0.1:1", "http://[::1]:1"] {
            secure_url(url).expect(url);
        }
        for url in [
            "http://a.invalid",
            "file:///keys",
            "a.invalid",
            "https://u:secret@a.invalid",
        ] {
            assert!(!secure_url(url).expect_err(url).to_string().contains("secret"));
        }
        assert!(
            provider("https://a.invalid", None)
                .endpoint("http://127.0.0.1:1")
                .is_err()
        );
    }

    #[test]
    fn own_token_goes_only_to_the_api_server() {
        let document = r#"{"issuer": "https://a.invalid", "jwks_uri": "https://b.invalid/keys"}"#;
        let configuration = serde_json::from_str(document).unwrap();
        let keys = |token| provider("https://api.invalid:1/x", token).keys_url(&configuration);
        assert_eq!(
            keys(Some("t")).unwrap().as_str(),
            "https://api.invalid:1/openid/v1/jwks"
        );
        assert_eq!(keys(None).unwrap().as_str(), "https://b.invalid/keys");
    }
}
