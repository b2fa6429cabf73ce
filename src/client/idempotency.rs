//! Decides which failed calls are retried, and how the final error is classified.

use std::time::{Duration, Instant};

use tonic::Code;

use super::error::{ClientError, RetryClass, reason};

/// Whether a call with an unknown outcome can be retried safely.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Idempotency {
    /// The call is read-only, or the server deduplicates it.
    Safe,
    /// A publish whose messages all have IDs. Even after a permanent error, an earlier attempt whose response was lost
    /// may have succeeded.
    ById,
    /// A retry could apply the call twice.
    Unsafe,
}

impl Idempotency {
    pub(crate) fn is_safe(self) -> bool {
        match self {
            Idempotency::Safe | Idempotency::ById => true,
            Idempotency::Unsafe => false,
        }
    }

    /// Returns the error to report after the last attempt. If an earlier attempt may have taken effect, the retry class
    /// is adjusted to say so.
    pub(crate) fn final_error(self, error: ClientError, may_have_happened: bool) -> ClientError {
        let denies = match error.retry {
            RetryClass::DidNotHappen => true,
            // A server checks access before it deduplicates, so a denial says nothing about an earlier attempt.
            RetryClass::CannotWork => self == Idempotency::ById || error.is_access_denied(),
            RetryClass::MayHaveHappened => false,
        };
        if may_have_happened && denies {
            error.with_retry(RetryClass::MayHaveHappened)
        } else {
            error
        }
    }
}

/// How long the first opening of a session is retried at the user's session quota. The delay only lets the server
/// notice that an earlier session has ended.
const SESSION_QUOTA_GRACE: Duration = Duration::from_secs(1);

/// Decides which errors are retried while a session is being opened.
#[derive(Debug)]
pub(crate) struct OpenRetries {
    started: Instant,
    is_reconnect: bool,
    has_warned: bool,
}

impl OpenRetries {
    pub(crate) fn new(is_reconnect: bool) -> Self {
        OpenRetries {
            started: Instant::now(),
            is_reconnect,
            has_warned: false,
        }
    }

    /// Like [`should_retry`], except at the session quota. A new session then fails promptly. A reconnect keeps
    /// trying, because the server may still count the broken session.
    pub(crate) fn should_retry(&mut self, error: &ClientError) -> bool {
        let is_retryable = should_retry(error, Idempotency::Safe);
        if !is_retryable || error.reason != reason::QUOTA_EXCEEDED {
            return is_retryable;
        }
        if self.is_reconnect && !std::mem::replace(&mut self.has_warned, true) {
            tracing::warn!(%error, "cannot reopen the session yet; retrying");
        }
        self.is_reconnect || self.started.elapsed() < SESSION_QUOTA_GRACE
    }
}

/// Returns whether a failed call should be retried automatically.
pub(crate) fn should_retry(error: &ClientError, repeat: Idempotency) -> bool {
    match error.retry {
        RetryClass::CannotWork => false,
        RetryClass::DidNotHappen => {
            matches!(error.code, Code::Unavailable | Code::ResourceExhausted) && error.reason != reason::STREAM_FULL
        }
        // This includes calls whose outcome the server does not know, such as a publish whose leader was lost.
        RetryClass::MayHaveHappened => {
            repeat.is_safe() && matches!(error.code, Code::Unavailable | Code::ResourceExhausted | Code::Unknown)
        }
    }
}
