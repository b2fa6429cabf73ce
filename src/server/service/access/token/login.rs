//! Logs people in to the console with the authorization code flow.
//!
//! The browser keeps the [`Attempt`], so one node can start a login and another can finish it.

use std::net::IpAddr;

use mainstem_oauth::{Attempt, OAuthError, Provider};
use serde_json::Value;
use tokio::sync::Semaphore;

use super::session::{self, PersonSession};
use super::verify::texts;
use super::{Bearer, Token, TokenError};
use crate::access::failures::CredentialError;
use crate::access::rights::not_ready;
use crate::base::blocking::run_blocking;
use crate::base::{boxed, reason};
use crate::machine::meta::AccessView;
use crate::wire::v1;
use crate::{Service, ServiceError};

/// Maximum number of a node's requests to token endpoints. Unauthenticated callers can cause them.
const EXCHANGES_MAX: usize = 16;

pub(super) struct Exchanges(Semaphore);

impl Default for Exchanges {
    fn default() -> Self {
        Self(Semaphore::new(EXCHANGES_MAX))
    }
}

impl From<OAuthError> for ServiceError {
    fn from(error: OAuthError) -> Self {
        let reason = match &error {
            OAuthError::Unavailable(_) => reason::ISSUER_UNREACHABLE,
            OAuthError::Rejected(_) => reason::BAD_CREDENTIAL,
            OAuthError::RedirectUri => reason::BAD_REQUEST,
            OAuthError::Endpoint | OAuthError::Authority | OAuthError::Malformed | OAuthError::NoIdToken => {
                reason::BAD_ISSUER
            }
        };
        Self::new(reason, error.to_string())
    }
}

/// Returns the issuers at which people can log in, with only the fields that an unauthenticated caller needs for that.
pub(crate) fn login_issuers(access: &AccessView) -> Vec<v1::Issuer> {
    let offered = access.issuers().filter(|issuer| Provider::of(issuer).is_some());
    let public = offered.map(|issuer| v1::Issuer {
        name: issuer.name.clone(),
        audiences: issuer.audiences.clone(),
        ca_pem: issuer.ca_pem.clone(),
        client_id: issuer.client_id.clone(),
        scopes: issuer.scopes.clone(),
        state: issuer.state.as_ref().map(|state| v1::IssuerState {
            authorization_endpoint: state.authorization_endpoint.clone(),
            token_endpoint: state.token_endpoint.clone(),
            device_authorization_endpoint: state.device_authorization_endpoint.clone(),
            ..v1::IssuerState::default()
        }),
        ..v1::Issuer::default()
    });
    public.collect()
}

fn console_provider(issuer: &v1::Issuer) -> Option<Provider> {
    Provider::of(issuer).filter(Provider::has_code_flow)
}

fn no_login(issuer: &str) -> ServiceError {
    let message = format!("issuer {issuer:?} does not exist, or offers no login");
    ServiceError::new(reason::ISSUER_NOT_FOUND, message)
}

/// Checks that a verified token is the ID token of this login.
pub(super) fn check_id_token(token: &Token, issuer: &v1::Issuer, nonce: &str) -> Result<(), TokenError> {
    if token.issuer != issuer.name {
        return Err(TokenError::OtherIssuer(token.issuer.clone()));
    }
    let claim = |name: &str| token.claims.get(name).and_then(Value::as_str);
    if !texts(&token.claims, "aud").any(|audience| audience == issuer.client_id) {
        return Err(TokenError::Claim("aud"));
    }
    if claim("azp").is_some_and(|party| party != issuer.client_id) {
        return Err(TokenError::Claim("azp"));
    }
    if claim("nonce") != Some(nonce) {
        return Err(TokenError::Claim("nonce"));
    }
    Ok(())
}

impl Service {
    /// Returns the names of the issuers at which people can log in to the console.
    pub fn console_issuers(&self) -> Vec<String> {
        let Some(access) = self.gate.control.current_access() else {
            return Vec::new();
        };
        let offered = access.issuers().filter(|issuer| console_provider(issuer).is_some());
        offered.map(|issuer| issuer.name.clone()).collect()
    }

    fn provider_named(&self, name: &str) -> Result<Provider, ServiceError> {
        let access = self.gate.control.current_access().ok_or_else(not_ready)?;
        let provider = access.issuer(name).and_then(|issuer| console_provider(issuer));
        provider.ok_or_else(|| no_login(name))
    }

    /// Returns the provider's URL that the browser must open, and the values that it must present afterwards.
    pub fn start_login(&self, issuer: &str, redirect_uri: String) -> Result<(String, Attempt), ServiceError> {
        Ok(self.provider_named(issuer)?.start_code_flow(redirect_uri)?)
    }

    /// Exchanges the provider's code for a session. The caller must have compared the `state` of `attempt`.
    #[boxed]
    pub async fn finish_login(
        &self,
        name: &str,
        attempt: &Attempt,
        code: &str,
        peer: Option<IpAddr>,
    ) -> Result<PersonSession, ServiceError> {
        let gate = &self.gate;
        let provider = self.provider_named(name)?;
        let Ok(_exchange) = gate.tokens.exchanges.0.try_acquire() else {
            let message = "too many logins are in progress on this node; try again";
            return Err(ServiceError::new(reason::OVERLOADED, message));
        };
        let client = run_blocking(move || provider.into_client()).await;
        let client = client.map_err(|error| OAuthError::Unavailable(error.to_string()))??;
        let id_token = client.exchange_code(attempt, code).await?;
        let reject = |error: CredentialError| {
            gate.denials.record_failure(peer, &error);
            ServiceError::from(error)
        };
        let token = match gate.identify_token(id_token.as_bytes(), peer).await? {
            Bearer::Valid(token, _) => token,
            Bearer::Foreign(error) => return Err(reject(error)),
        };
        let access = gate.control.current_access().ok_or_else(not_ready)?;
        let issuer = access.issuer(name).ok_or_else(|| no_login(name))?;
        check_id_token(&token, issuer, &attempt.nonce).map_err(|error| reject(error.into()))?;
        session::issue(&gate.session_secret, &access, issuer, &token, gate.clock.now_us())
    }
}
