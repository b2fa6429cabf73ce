//! The OAuth flows with which people log in: the authorization code flow for the console, and the device flow and refresh
//! tokens for the command line.
//!
//! Mainstem is a public client, so it has no secret. This crate only obtains tokens. The nodes verify them.

mod transport;

use std::fmt::Display;
use std::time::Duration;

use mainstem_protocol::wire::is_loopback_host;
use mainstem_protocol::wire::v1::Issuer;
use oauth2::basic::{
    BasicErrorResponse, BasicRevocationErrorResponse, BasicTokenIntrospectionResponse, BasicTokenType,
};
use oauth2::url::Url;
use oauth2::{
    AuthUrl, AuthorizationCode, ClientId, CsrfToken, DeviceAuthorizationUrl, EndpointNotSet, EndpointSet,
    ErrorResponse, ExtraTokenFields, PkceCodeChallenge, PkceCodeVerifier, RedirectUrl, RefreshToken, RequestTokenError,
    Scope, StandardDeviceAuthorizationResponse, StandardRevocableToken, StandardTokenResponse, TokenResponse as _,
    TokenUrl,
};
use serde::{Deserialize, Serialize};

use self::transport::Transport;
pub use self::transport::client_builder;

const POLL_INTERVAL_MIN: Duration = Duration::from_secs(1);
const ERROR_CHARS_MAX: usize = 300;

/// The reason why a flow has failed. The text never contains a token.
#[derive(Debug, thiserror::Error)]
pub enum OAuthError {
    #[error("the provider's endpoint is missing, or is neither an https URL nor an http URL on loopback")]
    Endpoint,
    #[error("the redirect URI is not a URL")]
    RedirectUri,
    #[error("the issuer's CA is not a certificate in PEM format")]
    Authority,
    /// A later attempt may succeed.
    #[error("the provider is unavailable: {0}")]
    Unavailable(String),
    #[error("the provider has rejected the request: {0}")]
    Rejected(String),
    #[error("the provider's response is not a valid OAuth response")]
    Malformed,
    #[error("the provider has sent no ID token; it must allow the client the scope `openid`")]
    NoIdToken,
}

impl OAuthError {
    /// Returns the error for a provider's explanation, which can have any length.
    pub fn rejected(why: impl Display) -> Self {
        Self::Rejected(why.to_string().chars().take(ERROR_CHARS_MAX).collect())
    }
}

fn failed<T: ErrorResponse + 'static>(error: RequestTokenError<OAuthError, T>) -> OAuthError {
    match error {
        RequestTokenError::Request(error) => error,
        RequestTokenError::ServerResponse(response) => OAuthError::rejected(response),
        // Glewlwyd rejects a refresh token with an empty response.
        RequestTokenError::Other(why) => OAuthError::rejected(why),
        RequestTokenError::Parse(..) => OAuthError::Malformed,
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct OpenIdFields {
    id_token: Option<String>,
}

impl ExtraTokenFields for OpenIdFields {}

type Response = StandardTokenResponse<OpenIdFields, BasicTokenType>;

/// A client with a token endpoint.
type OAuthClient = oauth2::Client<
    BasicErrorResponse,
    Response,
    BasicTokenIntrospectionResponse,
    StandardRevocableToken,
    BasicRevocationErrorResponse,
    EndpointNotSet,
    EndpointNotSet,
    EndpointNotSet,
    EndpointNotSet,
    EndpointSet,
>;

/// The unverified tokens of a provider's response.
pub struct Tokens {
    /// A provider may omit it from the response to a refresh.
    pub id_token: Option<String>,
    pub access_token: String,
    pub refresh_token: Option<String>,
}

fn tokens_of(response: &Response) -> Tokens {
    Tokens {
        id_token: response.extra_fields().id_token.clone(),
        access_token: response.access_token().secret().clone(),
        refresh_token: response.refresh_token().map(|token| token.secret().clone()),
    }
}

/// The values that connect the start of an authorization code flow to its end.
#[derive(Serialize, Deserialize)]
pub struct Attempt {
    pub redirect_uri: String,
    /// The provider must return it together with the code.
    pub state: String,
    /// The ID token must contain it.
    pub nonce: String,
    verifier: String,
}

/// Parses a URL whose traffic other hosts cannot read.
fn endpoint(text: &str) -> Result<Url, OAuthError> {
    let is_secure = |url: &Url| url.scheme() == "https" || (url.scheme() == "http" && is_loopback(url));
    Url::parse(text).ok().filter(is_secure).ok_or(OAuthError::Endpoint)
}

fn is_loopback(url: &Url) -> bool {
    url.host_str().is_some_and(is_loopback_host)
}

fn redirect_url(text: &str) -> Result<RedirectUrl, OAuthError> {
    RedirectUrl::new(text.to_owned()).map_err(|_| OAuthError::RedirectUri)
}

/// The settings with which Mainstem acts as a provider's client.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Provider {
    client_id: String,
    scopes: Vec<String>,
    ca_pem: String,
    authorization_endpoint: String,
    device_endpoint: String,
    token_endpoint: String,
}

impl Provider {
    /// Returns `None` unless the issuer has a client ID, and discovery has reported its token endpoint.
    pub fn of(issuer: &Issuer) -> Option<Self> {
        let state = issuer.state.as_ref()?;
        (!issuer.client_id.is_empty() && !state.token_endpoint.is_empty()).then(|| Self {
            client_id: issuer.client_id.clone(),
            scopes: issuer.scopes.clone(),
            ca_pem: issuer.ca_pem.clone(),
            authorization_endpoint: state.authorization_endpoint.clone(),
            device_endpoint: state.device_authorization_endpoint.clone(),
            token_endpoint: state.token_endpoint.clone(),
        })
    }

    pub fn has_code_flow(&self) -> bool {
        !self.authorization_endpoint.is_empty()
    }

    pub fn has_device_flow(&self) -> bool {
        !self.device_endpoint.is_empty()
    }

    fn client(&self) -> Result<OAuthClient, OAuthError> {
        let token_url = TokenUrl::from_url(endpoint(&self.token_endpoint)?);
        Ok(oauth2::Client::new(ClientId::new(self.client_id.clone())).set_token_uri(token_url))
    }

    fn scopes(&self) -> Vec<Scope> {
        let mut scopes = vec!["openid".to_owned()];
        scopes.extend(self.scopes.iter().filter(|scope| *scope != "openid").cloned());
        scopes.into_iter().map(Scope::new).collect()
    }

    /// Starts the authorization code flow, and returns the URL that the browser must open. Sends no request.
    pub fn start_code_flow(&self, redirect_uri: String) -> Result<(String, Attempt), OAuthError> {
        let auth_url = AuthUrl::from_url(endpoint(&self.authorization_endpoint)?);
        let client = self.client()?.set_auth_uri(auth_url);
        let client = client.set_redirect_uri(redirect_url(&redirect_uri)?);
        let (challenge, verifier) = PkceCodeChallenge::new_random_sha256();
        let nonce = CsrfToken::new_random_len(32).into_secret();
        let (url, state) = client
            .authorize_url(CsrfToken::new_random)
            .add_scopes(self.scopes())
            .add_extra_param("nonce", nonce.clone())
            .set_pkce_challenge(challenge)
            .url();
        let attempt = Attempt {
            redirect_uri,
            state: state.into_secret(),
            nonce,
            verifier: verifier.into_secret(),
        };
        Ok((url.into(), attempt))
    }

    /// Prepares for requests to the provider. It can block, because it may read the system's trust store.
    pub fn into_client(self) -> Result<Client, OAuthError> {
        let transport = Transport::new(&endpoint(&self.token_endpoint)?, &self.ca_pem)?;
        Ok(Client {
            provider: self,
            transport,
        })
    }
}

/// Sends requests to a provider.
pub struct Client {
    provider: Provider,
    transport: Transport,
}

impl Client {
    /// Ends the authorization code flow, and returns the ID token.
    pub async fn exchange_code(&self, attempt: &Attempt, code: &str) -> Result<String, OAuthError> {
        let client = self.provider.client()?;
        let client = client.set_redirect_uri(redirect_url(&attempt.redirect_uri)?);
        let request = client
            .exchange_code(AuthorizationCode::new(code.to_owned()))
            .set_pkce_verifier(PkceCodeVerifier::new(attempt.verifier.clone()));
        let response = request.request_async(&self.transport).await.map_err(failed)?;
        tokens_of(&response).id_token.ok_or(OAuthError::NoIdToken)
    }

    /// Runs the device flow until the person approves or denies it, or its code expires. `show` receives the URL that the
    /// person must open, and the code that the page must have.
    pub async fn run_device_flow(&self, show: fn(&str, &str)) -> Result<Tokens, OAuthError> {
        let device_url = DeviceAuthorizationUrl::from_url(endpoint(&self.provider.device_endpoint)?);
        let client = self.provider.client()?.set_device_authorization_url(device_url);
        // RFC 8628 has no PKCE, but a provider that requires it of a client may do so in every flow. Others ignore it.
        let (challenge, verifier) = PkceCodeChallenge::new_random_sha256();
        let request = client
            .exchange_device_code()
            .add_scopes(self.provider.scopes())
            .add_extra_param("code_challenge", challenge.as_str().to_owned())
            .add_extra_param("code_challenge_method", "S256");
        let device: StandardDeviceAuthorizationResponse =
            request.request_async(&self.transport).await.map_err(failed)?;
        let url = match device.verification_uri_complete() {
            Some(url) => url.secret().as_str(),
            None => device.verification_uri().url().as_str(),
        };
        show(url, device.user_code().secret());
        let sleep = |interval: Duration| tokio::time::sleep(interval.max(POLL_INTERVAL_MIN));
        let request = client
            .exchange_device_access_token(&device)
            .add_extra_param("code_verifier", verifier.into_secret());
        let response = request.request_async(&self.transport, sleep, None).await;
        Ok(tokens_of(&response.map_err(failed)?))
    }

    /// Requests new tokens. If they include a refresh token, the provider may no longer accept the previous one.
    pub async fn refresh(&self, refresh_token: &str) -> Result<Tokens, OAuthError> {
        let (client, token) = (self.provider.client()?, RefreshToken::new(refresh_token.to_owned()));
        let request = client.exchange_refresh_token(&token);
        let response = request.request_async(&self.transport).await;
        Ok(tokens_of(&response.map_err(failed)?))
    }
}
