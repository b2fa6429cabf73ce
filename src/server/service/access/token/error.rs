//! The reasons why a token is rejected.

use std::time::{Duration, UNIX_EPOCH};

use crate::model::limits::TOKEN_BYTES_MAX;

/// The text never contains the token. Values from the token are quoted and shortened.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TokenError {
    #[error("the token's issuer {0:?} is not registered in this cluster; `mainstem issuer ls` lists the issuers")]
    UnknownIssuer(String),
    #[error("the token has more than {TOKEN_BYTES_MAX} bytes")]
    TooLong,
    #[error("the token is truncated or malformed, or is not signed with RSA, ECDSA or Ed25519")]
    Malformed,
    #[error("the token is signed with a symmetric algorithm; only RSA, ECDSA and Ed25519 are accepted")]
    Symmetric,
    #[error("the token is not signed with a current key of issuer {issuer:?}; its key ID is {id:?}")]
    UnknownKey { issuer: String, id: String },
    #[error("the token's signature does not match the key of issuer {0:?}")]
    Signature(String),
    #[error("the token has no valid claim `{0}`")]
    Claim(&'static str),
    #[error("the token's audience is {found:?}, but issuer {issuer:?} requires one of {accepted:?}")]
    Audience {
        issuer: String,
        found: String,
        accepted: Vec<String>,
    },
    #[error(
        "the token's lifetime is {seconds} s, but issuer {issuer:?} allows {max} s; request a shorter token, or raise the \
         limit with `mainstem issuer edit {issuer} --max-lifetime`"
    )]
    Lifetime { issuer: String, seconds: u64, max: u64 },
    #[error("the token is not valid before {}; check the clocks of the node and the provider", show_time(*.0))]
    NotYetValid(u64),
    #[error("the token expired at {}", show_time(*.0))]
    Expired(u64),
    #[error(
        "the token selects no user{causes}; an administrator can allow it with `mainstem user edit USER --token {wanted}`"
    )]
    NoUser { wanted: String, causes: String },
    #[error("the groups of the token select several users, including {0:?} and {1:?}")]
    Ambiguous(String, String),
    #[error("the token no longer selects user {0:?}")]
    OtherUser(String),
    #[error("the token belongs to issuer {0:?}, which is not the issuer of this login")]
    OtherIssuer(String),
}

fn show_time(us: u64) -> String {
    /// The formatter fails for times after the year 9999.
    const SECONDS_MAX: u64 = 253_402_300_799;
    let time = UNIX_EPOCH + Duration::from_secs((us / 1_000_000).min(SECONDS_MAX));
    humantime::format_rfc3339_seconds(time).to_string()
}

/// Shortens a value from a token for an error.
pub(super) fn shortened(text: &str) -> String {
    text.chars().take(200).collect()
}
