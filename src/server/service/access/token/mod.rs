//! Authenticates callers by the JSON Web Tokens of registered issuers.
//!
//! Like a client certificate, a token selects an existing user, so grants, quotas and revocation apply unchanged. A token
//! that selects no user can instead have the roles of its groups.
//!
//! The provider is never asked about a token. A change there, such as a deleted pod, therefore takes effect only when the
//! token expires, and each issuer limits the lifetime. A change in the catalog takes effect immediately: the cache saves
//! only the signature check, and a token is matched against the rules again after they change.

mod cache;
mod crypto;
mod discovery;
mod error;
mod keys;
mod login;
mod refresh;
pub(super) mod session;
#[cfg(test)]
mod tests;
mod verify;

use std::net::IpAddr;
use std::sync::Arc;

use http::HeaderMap;
use parking_lot::Mutex;

use self::cache::TokenCache;
pub(crate) use self::discovery::discover;
pub(super) use self::error::TokenError;
use self::login::Exchanges;
pub(crate) use self::login::login_issuers;
use self::refresh::OnDemand;
pub(super) use self::verify::{Selection, Token};
use self::verify::{claimed_url, issuers_at};
use super::credentials::bearer_token;
use super::failures::CredentialError;
use super::rights::not_ready;
use super::{Credentials, Gate};
use crate::base::{boxed, reason};
use crate::control::view::AccessView;
use crate::{Service, ServiceError};

/// The tokens that a node has verified, and its limits on requests to providers.
#[derive(Default)]
pub(super) struct Tokens {
    cache: Mutex<TokenCache>,
    on_demand: OnDemand,
    exchanges: Exchanges,
}

/// The meaning of a bearer value that has the form of a token.
pub(super) enum Bearer {
    Valid(Arc<Token>, Arc<Selection>),
    /// It belongs to no registered issuer, and may be meant for a proxy. The error applies if it is the only credential.
    Foreign(CredentialError),
}

impl Service {
    /// Returns the `authorization` header that has an API key, or a token that names a registered issuer. A request with
    /// such a header never runs as `anonymous`.
    pub fn own_authorization<'a>(&self, headers: &'a HeaderMap) -> Option<&'a [u8]> {
        Credentials::key_header(headers).or_else(|| {
            let header = Credentials::token_header(headers)?;
            let (text, access) = (bearer_token(header)?, self.gate.control.current_access()?);
            let cached = self.gate.tokens.cache.lock().get(text);
            if cached.is_some_and(|token| token.select(&access).is_ok()) {
                return Some(header);
            }
            let url = claimed_url(&String::from_utf8_lossy(text))?;
            let is_registered = issuers_at(&access, &url).next().is_some();
            is_registered.then_some(header)
        })
    }
}

impl Gate {
    /// Verifies a token. An invalid token of a registered issuer is an error in every access mode.
    pub(super) async fn identify_token(&self, text: &[u8], peer: Option<IpAddr>) -> Result<Bearer, ServiceError> {
        let access = self.control.current_access().ok_or_else(not_ready)?;
        let cached = self.tokens.cache.lock().get(text);
        if let Some(token) = cached
            && token.expires_us > self.clock.now_us()
            && let Ok(selection) = token.select(&access)
        {
            return Ok(Bearer::Valid(token, selection));
        }
        self.identify_new_token(access, String::from_utf8_lossy(text).into_owned(), peer)
            .await
    }

    #[boxed]
    async fn identify_new_token(
        &self,
        access: Arc<AccessView>,
        text: String,
        peer: Option<IpAddr>,
    ) -> Result<Bearer, ServiceError> {
        let Some(url) = claimed_url(&text) else {
            return Ok(Bearer::Foreign(CredentialError::NotAKey));
        };
        let issuers = Vec::from_iter(issuers_at(&access, &url).cloned());
        if issuers.is_empty() {
            let error = TokenError::UnknownIssuer(error::shortened(&url));
            return Ok(Bearer::Foreign(error.into()));
        }
        let mut checked = self.check_token(&access, &url, &text);
        // The provider may have a new key, or another node may have just registered the user.
        let (mut is_current, mut may_be_new) = (true, false);
        if matches!(checked, Err(TokenError::UnknownKey { .. })) {
            may_be_new = true;
            let mut fetches = Vec::new();
            for issuer in &issuers {
                fetches.push(self.fetch_unknown_key(issuer));
            }
            is_current = !futures_util::future::join_all(fetches).await.contains(&false);
        } else if matches!(checked, Err(TokenError::NoUser { .. })) {
            may_be_new = true;
            is_current = self.catch_up.run(&self.control).await;
        }
        if may_be_new {
            let access = self.control.current_access().ok_or_else(not_ready)?;
            checked = self.check_token(&access, &url, &text);
        }
        checked.map_err(|error| {
            let is_uncertain =
                !is_current && matches!(error, TokenError::UnknownKey { .. } | TokenError::NoUser { .. });
            let error = CredentialError::from(error);
            self.denials.record_failure(peer, &error);
            if is_uncertain {
                let message = format!("{error}; this node cannot check for newer keys and users now, so try again");
                return ServiceError::new(reason::NOT_READY, message);
            }
            error.into()
        })
    }

    fn check_token(&self, access: &Arc<AccessView>, url: &str, text: &str) -> Result<Bearer, TokenError> {
        let now_us = self.clock.now_us();
        let token = Arc::new(Token::verify(access, url, text, now_us)?);
        if token.expires_us <= now_us {
            return Err(TokenError::Expired(token.expires_us));
        }
        let selection = token.select(access)?;
        self.tokens.cache.lock().insert(text.as_bytes(), token.clone());
        Ok(Bearer::Valid(token, selection))
    }
}
