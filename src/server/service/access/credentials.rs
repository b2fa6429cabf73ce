//! The credentials that a request presents.

use std::net::IpAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use http::header::AUTHORIZATION;
use http::{Extensions, HeaderMap, HeaderValue};

use crate::base::{PeerAddress, Principal};
use crate::model::access::{ApiKey, KEY_PREFIX, KeyError};

/// Everything that a request presents to identify its caller. A key or a token takes precedence over a console
/// session, which takes precedence over a client certificate.
///
/// The type does not implement `Debug`, because it contains secrets.
#[derive(Clone, Copy)]
pub struct Credentials<'a> {
    pub principal: &'a Principal,
    /// The value of the `authorization` header.
    pub authorization: Option<&'a [u8]>,
    /// A token from [`Service::issue_session`](crate::Service::issue_session), or from a person's login.
    pub session: Option<&'a str>,
    pub peer: Option<IpAddr>,
}

impl<'a> Credentials<'a> {
    /// Returns the `authorization` header that mentions an API key. Other values may belong to a proxy.
    pub(super) fn key_header(headers: &'a HeaderMap) -> Option<&'a [u8]> {
        let mut values = headers.get_all(AUTHORIZATION).into_iter().map(HeaderValue::as_bytes);
        values.find(|value| mentions_key(value) || basic_key(value).is_some())
    }

    /// Returns the `authorization` header that has the form of a token. It may still belong to a proxy.
    pub(super) fn token_header(headers: &'a HeaderMap) -> Option<&'a [u8]> {
        let mut values = headers.get_all(AUTHORIZATION).into_iter().map(HeaderValue::as_bytes);
        values.find(|value| bearer_token(value).is_some())
    }

    /// Reads the credentials of an HTTP request. The listener or the gateway stores the principal and the peer's
    /// address in the extensions.
    pub fn from_http(headers: &'a HeaderMap, extensions: &'a Extensions) -> Self {
        let mut values = headers.get_all(AUTHORIZATION).into_iter().map(HeaderValue::as_bytes);
        let mut authorization = values.next();
        if values.next().is_some() {
            let own = Self::key_header(headers).or_else(|| Self::token_header(headers));
            authorization = own.or(authorization);
        }
        Self {
            principal: extensions.get().unwrap_or(&Principal::Anonymous),
            authorization,
            session: None,
            peer: extensions.get::<PeerAddress>().map(|peer| peer.0),
        }
    }
}

/// The meaning of an `authorization` header.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Authorization<'a> {
    Key(ApiKey),
    /// The value starts like a token. Its issuer decides whether it is meant for this cluster.
    Token(&'a [u8]),
    /// The caller intended to send a key, but the header is invalid.
    Malformed(HeaderError),
    /// The header is neither a key nor a token. It may be meant for a proxy.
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
    let is_separator = |byte: &u8| byte.is_ascii_whitespace() || b",\"'=:".contains(byte);
    let mut starts = memchr::memmem::find_iter(value, KEY_PREFIX);
    starts.any(|at| value[..at].last().is_none_or(is_separator))
}

/// Returns the last word of a header if it starts like a token. The scheme is not checked, because a token with a wrong or
/// missing scheme must not make the request anonymous.
pub(super) fn bearer_token(value: &[u8]) -> Option<&[u8]> {
    let value = value.trim_ascii();
    let word = &value[memchr::memrchr(b' ', value).map_or(0, |at| at + 1)..];
    let word = word
        .strip_prefix(b"\"")
        .and_then(|word| word.strip_suffix(b"\""))
        .unwrap_or(word);
    // The header of a token is a JSON object, and the encoding of `{` starts with `e`.
    (word.starts_with(b"e") && word.contains(&b'.')).then_some(word)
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

impl<'a> Authorization<'a> {
    pub fn parse(value: &'a [u8]) -> Self {
        if let Some(key) = basic_key(value) {
            return ApiKey::parse(&key).map_or_else(|error| Self::Malformed(error.into()), Self::Key);
        }
        if !mentions_key(value) {
            return bearer_token(value).map_or(Self::Foreign, Self::Token);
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
        let parse = |form: &str| Authorization::parse(form.replace("KEY", key.expose()).leak().as_bytes());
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
        for form in ["", "Basic YTpi", "Bearer opaque"] {
            assert_eq!(parse(form), Authorization::Foreign, "{form}");
        }
    }

    #[test]
    fn token_is_recognised_with_any_scheme_and_beside_the_header_of_a_proxy() {
        let token = "eyJmst_x.y.z";
        for form in ["Bearer JWT", "bearer  JWT ", "JWT", "Token JWT", "Bearer \"JWT\""] {
            let header = form.replace("JWT", token);
            assert_eq!(
                Authorization::parse(header.as_bytes()),
                Authorization::Token(token.as_bytes()),
                "{form}"
            );
        }
        let (mut headers, extensions) = (HeaderMap::new(), Extensions::new());
        for value in ["Basic YTpi", token] {
            headers.append(AUTHORIZATION, HeaderValue::from_static(value));
        }
        assert_eq!(
            Credentials::from_http(&headers, &extensions).authorization,
            Some(token.as_bytes())
        );
    }
}
