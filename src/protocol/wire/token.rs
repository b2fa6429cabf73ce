//! The text form of token matches, and the defaults of issuers.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use super::v1::{Issuer, TokenMatch};

/// The claim that identifies the holder of a token.
pub const CLAIM_SUBJECT: &str = "sub";
/// The claim with an email address. It matches only if the provider has verified the address.
pub const CLAIM_EMAIL: &str = "email";
/// The claim that lists groups.
pub const CLAIM_GROUPS: &str = "groups";
/// The claims that can select a user, in order of precedence.
pub const CLAIMS: [&str; 3] = [CLAIM_SUBJECT, CLAIM_EMAIL, CLAIM_GROUPS];

const LIFETIME_MAX_DEFAULT: Duration = Duration::from_hours(24);
const REFRESH_INTERVAL_DEFAULT: Duration = Duration::from_secs(600);

/// Returns whether a text has the form of a signed JSON Web Token: three parts in base64url, separated by dots.
pub fn is_token(text: &str) -> bool {
    let is_encoded = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    let is_part = |part: &str| !part.is_empty() && part.bytes().all(is_encoded);
    // The header is a JSON object, and the encoding of `{` starts with `e`.
    text.starts_with('e') && text.split('.').count() == 3 && text.split('.').all(is_part)
}

/// A text is not a token match. The error never contains the text, which may be a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "expected ISSUER:CLAIM=VALUE with the claim sub, email or groups, such as k8s:sub=system:serviceaccount:prod:shop"
)]
#[non_exhaustive]
pub struct TokenMatchError;

impl FromStr for TokenMatch {
    type Err = TokenMatchError;

    /// Parses `ISSUER:CLAIM=VALUE`.
    fn from_str(text: &str) -> Result<Self, TokenMatchError> {
        let (issuer, condition) = text.split_once(':').ok_or(TokenMatchError)?;
        let (claim, value) = condition.split_once('=').ok_or(TokenMatchError)?;
        if issuer.is_empty() || !CLAIMS.contains(&claim) || value.is_empty() {
            return Err(TokenMatchError);
        }
        Ok(Self {
            issuer: issuer.to_owned(),
            claim: claim.to_owned(),
            value: value.to_owned(),
        })
    }
}

impl fmt::Display for TokenMatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}={}", self.issuer, self.claim, self.value)
    }
}

fn or_default(us: u64, default: Duration) -> Duration {
    if us == 0 { default } else { Duration::from_micros(us) }
}

impl Issuer {
    /// Returns the longest lifetime of an accepted token.
    pub fn lifetime_max(&self) -> Duration {
        or_default(self.lifetime_max_us, LIFETIME_MAX_DEFAULT)
    }

    /// Returns the interval at which the keys are fetched, or `None` if they are given in `jwks`.
    pub fn refresh_interval(&self) -> Option<Duration> {
        let interval = or_default(self.refresh_interval_us, REFRESH_INTERVAL_DEFAULT);
        self.jwks.is_empty().then_some(interval)
    }

    /// Returns the name of the claim that lists a token's groups.
    pub fn groups_claim_or_default(&self) -> &str {
        if self.groups_claim.is_empty() {
            CLAIM_GROUPS
        } else {
            &self.groups_claim
        }
    }

    /// Returns a copy without the state that the server sets.
    pub fn settings(&self) -> Self {
        Self {
            state: None,
            ..self.clone()
        }
    }

    /// Returns whether both issuers take their keys from the same place.
    pub fn has_same_provider(&self, other: &Self) -> bool {
        self.url == other.url
            && self.discovery_url == other.discovery_url
            && self.jwks == other.jwks
            && self.kubernetes == other.kubernetes
            && self.ca_pem == other.ca_pem
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_of_a_match_may_contain_separators() {
        let text = "k8s:sub=system:serviceaccount:a=b";
        let parsed: TokenMatch = text.parse().expect("a valid match");
        assert_eq!(parsed.value, "system:serviceaccount:a=b");
        assert_eq!(parsed.to_string(), text);
        for text in ["", "k8s", "k8s:sub", "k8s:sub=", ":sub=a", "k8s:name=a"] {
            assert_eq!(text.parse::<TokenMatch>(), Err(TokenMatchError), "{text}");
        }
    }

    #[test]
    fn token_has_three_parts() {
        assert!(is_token("eyJh.eyJp.c2ln-_"));
        for text in ["", "eyJh.eyJp", "eyJh.eyJp.", "eyJh.eyJp.a b", "eyJh.eyJp.a.b", "a.b.c"] {
            assert!(!is_token(text), "{text}");
        }
    }
}
