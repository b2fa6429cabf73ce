//! The credentials that a request presents.

use std::net::IpAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use http::header::AUTHORIZATION;
use http::{Extensions, HeaderMap, HeaderValue};

use crate::base::{PeerAddress, Principal};
use crate::model::access::{ApiKey, KEY_PREFIX, KeyError};

/// Everything that a request presents to identify its caller. A key takes precedence over a console session, and both
/// take precedence over a client certificate.
///
/// The type does not implement `Debug`, because it contains secrets.
#[derive(Clone, Copy)]
pub struct Credentials<'a> {
    pub principal: &'a Principal,
    /// The value of the `authorization` header.
    pub authorization: Option<&'a [u8]>,
    /// A token from [`Service::issue_session`](crate::Service::issue_session).
    pub session: Option<&'a str>,
    pub peer: Option<IpAddr>,
}

impl<'a> Credentials<'a> {
    /// Returns the `authorization` header that mentions an API key. Other values may belong to a proxy.
    pub fn key_header(headers: &'a HeaderMap) -> Option<&'a [u8]> {
        let mut values = headers.get_all(AUTHORIZATION).into_iter().map(HeaderValue::as_bytes);
        values.find(|value| mentions_key(value) || basic_key(value).is_some())
    }

    /// Reads the credentials of an HTTP request. The listener or the gateway stores the principal and the peer's
    /// address in the extensions.
    pub fn from_http(headers: &'a HeaderMap, extensions: &'a Extensions) -> Self {
        Self {
            principal: extensions.get().unwrap_or(&Principal::Anonymous),
            authorization: Self::key_header(headers).or_else(|| headers.get(AUTHORIZATION).map(HeaderValue::as_bytes)),
            session: None,
            peer: extensions.get::<PeerAddress>().map(|peer| peer.0),
        }
    }
}

/// The meaning of an `authorization` header.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Authorization {
    Key(ApiKey),
    /// The caller intended to send a key, but the header is invalid.
    Malformed(HeaderError),
    /// The header has nothing to do with API keys. It may be meant for a proxy.
    Foreign,
}

/// The reason why a header that mentions an API key is invalid. The error never contains the header's text.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum HeaderError {
    #[error("the authorization header must have the form `Bearer {KEY_PREFIX}...`")]
    Scheme,
    #[error(transparent)]
    Key(#[from] KeyError),
}

/// Returns `true` if a word of the header starts like an API key.
fn mentions_key(value: &[u8]) -> bool {
    let mut words = value.split(|byte| byte.is_ascii_whitespace() || b",\"'=:".contains(byte));
    words.any(|word| word.starts_with(KEY_PREFIX.as_bytes()))
}

/// Returns the password or the user name of Basic authentication, if it starts like an API key.
fn basic_key(value: &[u8]) -> Option<String> {
    let (scheme, encoded) = str::from_utf8(value).ok()?.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    let decoded = STANDARD_NO_PAD.decode(encoded.trim_matches([' ', '='])).ok()?;
    let pair = String::from_utf8_lossy(&decoded);
    pair.rsplit(':')
        .find(|part| part.starts_with(KEY_PREFIX))
        .map(str::to_owned)
}

impl Authorization {
    pub fn parse(value: &[u8]) -> Self {
        if let Some(key) = basic_key(value) {
            return ApiKey::parse(&key).map_or_else(|error| Self::Malformed(error.into()), Self::Key);
        }
        if !mentions_key(value) {
            return Self::Foreign;
        }
        let text = String::from_utf8_lossy(value);
        let key = match text.trim_start().split_once(' ') {
            Some((scheme, key)) if scheme.eq_ignore_ascii_case("bearer") => ApiKey::parse(key).map_err(Into::into),
            Some(_) | None => Err(HeaderError::Scheme),
        };
        key.map_or_else(Self::Malformed, Self::Key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_that_mentions_a_key_is_never_ignored() {
        let key = ApiKey::generate();
        let parse = |form: &str| Authorization::parse(form.replace("KEY", key.expose()).as_bytes());
        for form in ["Bearer KEY", "bearer  KEY "] {
            assert_eq!(parse(form), Authorization::Key(key.clone()), "{form}");
        }
        for form in [
            "KEY",
            "Token KEY",
            "Bearer KEYx",
            "Bearer \"KEY\"",
            "Bearer mst_",
            "Basic x, Bearer KEY",
        ] {
            assert!(matches!(parse(form), Authorization::Malformed(_)), "{form}");
        }
        for form in ["", "Basic YTpi", "Bearer eyJmst_x.y.z"] {
            assert_eq!(parse(form), Authorization::Foreign, "{form}");
        }
    }
}
