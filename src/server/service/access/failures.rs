//! Failed authentications: their errors, and a bounded record of them.
//!
//! Addresses are never blocked, because many clients can share one address, and a key cannot be guessed.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use super::credentials::HeaderError;
use super::token::TokenError;
use crate::ServiceError;
use crate::base::metric_names::ACCESS_AUTHENTICATION_FAILURES_TOTAL;
use crate::base::reason;

/// Maximum number of rows with an address. Failures from further addresses are counted without one.
const ROWS_MAX: usize = 250;
/// At most `WARNINGS_MAX` failures are logged per `WARNING_INTERVAL`.
const WARNINGS_MAX: u32 = 5;
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The reason why a caller is not authenticated. The text never contains a secret.
#[derive(Debug, thiserror::Error)]
pub(super) enum CredentialError {
    #[error(
        "the cluster is closed, and the request has neither an API key nor a registered client certificate; the \
         command line reads a key from --key-file, MAINSTEM_KEY or its context, and an HTTP client sends \
         `Authorization: Bearer KEY`"
    )]
    Missing,
    #[error(
        "cluster {cluster:?} has no user {user:?}, so it rejects forwarded requests without a credential; send an API \
         key, and have an administrator of that cluster add its user there"
    )]
    MissingRemote { user: String, cluster: String },
    #[error(
        "cluster {via:?} has forwarded a request of the carried user {user:?} to a cluster that does not share users \
         with it; add `users` to `mainstem gateway add {via} --share` in that cluster"
    )]
    NotShared { user: String, via: String },
    #[error(transparent)]
    Malformed(HeaderError),
    #[error(
        "the cluster is closed, and the authorization header does not contain an API key (`Bearer mst_...`) or a token"
    )]
    NotAKey,
    #[error(transparent)]
    Token(#[from] TokenError),
    #[error(
        "the API key with ID {0} is not valid in this cluster: it is mistyped, was revoked, or belongs to another cluster"
    )]
    UnknownKey(String),
    #[error("the console session has ended; log in again")]
    InvalidSession,
    #[error("the nkey is not registered, or its signature is invalid")]
    UnknownNkey,
    #[error("the password of user {0:?} is wrong, or was revoked")]
    WrongPassword(String),
    #[error("too many logins are waiting for a password check")]
    Throttled,
    #[error("the certificate name {0:?} is no longer registered")]
    UnknownCertificate(String),
    #[error("the names {0:?} and {1:?} of the client certificate are registered for different users")]
    Ambiguous(String, String),
    #[error(
        "credential {id} of user {user:?} has expired; an administrator can create a key with `mainstem key create {user}`"
    )]
    Expired { user: String, id: String },
    #[error("user {0:?} is disabled; an administrator can enable it with `mainstem user edit {0} --enable`")]
    Disabled(String),
}

impl CredentialError {
    /// Returns the label of the failure in metrics and audit events.
    fn cause(&self) -> &'static str {
        match self {
            Self::Missing | Self::MissingRemote { .. } => "missing",
            Self::Malformed(_) | Self::NotAKey => "malformed",
            Self::UnknownKey(_)
            | Self::UnknownNkey
            | Self::WrongPassword(_)
            | Self::InvalidSession
            | Self::UnknownCertificate(_)
            | Self::NotShared { .. } => "unknown",
            Self::Throttled => "throttled",
            Self::Ambiguous(..) | Self::Token(TokenError::Ambiguous(..)) => "ambiguous",
            Self::Expired { .. } | Self::Token(TokenError::Expired(_)) => "expired",
            Self::Token(_) => "token",
            Self::Disabled(_) => "disabled",
        }
    }
}

impl From<CredentialError> for ServiceError {
    fn from(error: CredentialError) -> Self {
        let reason = if matches!(error, CredentialError::Missing | CredentialError::MissingRemote { .. }) {
            reason::AUTHENTICATION_REQUIRED
        } else if matches!(error, CredentialError::Throttled) {
            reason::NOT_READY
        } else if matches!(
            error,
            CredentialError::Token(TokenError::Expired(_) | TokenError::UnknownKey { .. })
        ) {
            // A provider can withdraw a signing key before its clients have their next token.
            reason::TOKEN_EXPIRED
        } else {
            reason::BAD_CREDENTIAL
        };
        Self::new(reason, error.to_string())
    }
}

/// The failed authentications from one address with one cause.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuthenticationFailure {
    /// `None` if the address is unknown, or if failures came from too many addresses.
    pub peer: Option<IpAddr>,
    pub cause: &'static str,
    pub count: u64,
    pub last_us: u64,
}

#[derive(Default)]
pub(super) struct FailureTable {
    /// The count and the time of the last failure, by address and cause.
    rows: HashMap<(Option<IpAddr>, &'static str), (u64, u64)>,
    /// The start of the current `WARNING_INTERVAL`, and the number of warnings in it.
    warnings: Option<(Instant, u32)>,
}

impl FailureTable {
    /// Counts a failure. Returns `true` if the caller should log it.
    pub fn record(&mut self, peer: Option<IpAddr>, error: &CredentialError, now_us: u64) -> bool {
        let cause = error.cause();
        metrics::counter!(ACCESS_AUTHENTICATION_FAILURES_TOTAL, "cause" => cause).increment(1);
        let fits = self.rows.len() < ROWS_MAX || self.rows.contains_key(&(peer, cause));
        let (count, last_us) = self.rows.entry((if fits { peer } else { None }, cause)).or_default();
        *count += 1;
        *last_us = now_us;
        if *count > 1 {
            return false;
        }
        self.warnings.take_if(|(since, _)| since.elapsed() >= WARNING_INTERVAL);
        let (_, warnings) = self.warnings.get_or_insert_with(|| (Instant::now(), 0));
        *warnings += 1;
        *warnings <= WARNINGS_MAX
    }

    pub fn drain(&mut self) -> Vec<AuthenticationFailure> {
        let rows = self.rows.drain();
        rows.map(|((peer, cause), (count, last_us))| AuthenticationFailure {
            peer,
            cause,
            count,
            last_us,
        })
        .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_from_many_addresses_use_bounded_memory_and_log_lines() {
        let mut table = FailureTable::default();
        let is_logged = |n: &u32| table.record(Some(IpAddr::from(n.to_be_bytes())), &CredentialError::NotAKey, 1);
        assert_eq!((0..10_000).filter(is_logged).count(), WARNINGS_MAX as usize);
        let rows = table.drain();
        assert_eq!(rows.len(), ROWS_MAX + 1);
        assert_eq!(rows.iter().map(|row| row.count).sum::<u64>(), 10_000);
    }
}
