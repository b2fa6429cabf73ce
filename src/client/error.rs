//! The client's error type, and its conversion from gRPC statuses.

use std::error::Error as _;

use tonic::{Code, Status};
use tonic_types::StatusExt as _;

use crate::error_details::{ErrorDetails, TlsMismatch};
pub use crate::retry::RetryClass;
use crate::retry::cause;
use crate::wire::{code_name, v1};

/// The `google.rpc.ErrorInfo` domain of Mainstem's own errors.
pub(crate) const DOMAIN: &str = "mainstem.dev";
/// Prefix that distinguishes a cluster name from a node address.
const CLUSTER_URI: &str = "mainstem://";

fn cluster_uri(cluster: &str) -> String {
    format!("{CLUSTER_URI}{cluster}")
}

/// Error reasons that the client produces or acts on. The server's reasons are listed in `docs/reference/errors.md`.
pub mod reason {
    /// No server could be reached at any address.
    pub const UNREACHABLE: &str = "UNREACHABLE";
    /// The server at an advertised address belongs to a different cluster.
    pub const NOT_THIS_CLUSTER: &str = "NOT_THIS_CLUSTER";
    /// The connection broke during the call.
    pub const CONNECTION_LOST: &str = "CONNECTION_LOST";
    /// The publisher, reader or client was closed.
    pub const CLOSED: &str = "CLOSED";
    /// The server is stopping and asks its clients to go to another node.
    pub const GO_AWAY: &str = "GO_AWAY";
    /// The server is stopping.
    pub const STOPPING: &str = "STOPPING";
    /// The call timed out.
    pub const TIMED_OUT: &str = "TIMED_OUT";
    /// An address, certificate or option is invalid.
    pub const BAD_CONFIG: &str = "BAD_CONFIG";
    /// The subject, key, headers or size of a message are invalid.
    pub const BAD_MESSAGE: &str = "BAD_MESSAGE";
    /// The server's response violates the protocol or fails its checksum.
    pub const BAD_ANSWER: &str = "BAD_ANSWER";
    /// A precondition of a publish failed. [`ClientError::actual`](crate::ClientError::actual) holds the actual value.
    pub const EXPECTATION_FAILED: &str = "EXPECTATION_FAILED";
    /// The stream has no such consumer.
    pub const CONSUMER_NOT_FOUND: &str = "CONSUMER_NOT_FOUND";
    /// The stream is full and its discard policy rejects new messages.
    pub const STREAM_FULL: &str = "STREAM_FULL";
    /// A batch arrived out of order. An earlier batch of the same producer must be resent first.
    pub const OUT_OF_ORDER: &str = "OUT_OF_ORDER";
    /// The server has no state for the producer, possibly because the state has expired.
    pub const UNKNOWN_PRODUCER: &str = "UNKNOWN_PRODUCER";
    /// A batch was resent, but the server no longer has the result of its first attempt.
    pub const ANSWER_FORGOTTEN: &str = "ANSWER_FORGOTTEN";
    /// A newer session of the same producer replaced this session.
    pub const SESSION_REPLACED: &str = "SESSION_REPLACED";
    /// Messages were deleted before they were read. The error message lists their sequences, and reading can continue.
    pub const TRUNCATED: &str = "TRUNCATED";
    /// A watch fell behind and may have missed the deletion of a key.
    pub const WATCH_EXPIRED: &str = "WATCH_EXPIRED";
    /// The stream's shard map changed after the batch was built.
    pub const MAP_CHANGED: &str = "MAP_CHANGED";
    /// The cluster is closed, and the request has no API key or registered client certificate.
    pub const AUTHENTICATION_REQUIRED: &str = "AUTHENTICATION_REQUIRED";
    /// The API key is unknown, revoked or expired, the token is invalid, or the user is disabled.
    pub const BAD_CREDENTIAL: &str = "BAD_CREDENTIAL";
    /// The token has expired. The client retries, because its token file may be replaced.
    pub const TOKEN_EXPIRED: &str = "TOKEN_EXPIRED";
    /// The user has no grant that allows the request.
    pub const PERMISSION_DENIED: &str = "PERMISSION_DENIED";
    /// The user or the namespace has reached a quota.
    pub const QUOTA_EXCEEDED: &str = "QUOTA_EXCEEDED";
    /// The client did not send its API key, because the connection to another host does not use TLS.
    pub const INSECURE_KEY: &str = "INSECURE_KEY";
}

/// A failed operation.
///
/// ```no_run
/// use mainstem_client::{Client, RetryClass};
///
/// # async fn example(client: Client) {
/// match client.get_stream("orders").await {
///     Ok(stream) => println!("{} shards", stream.shards.len()),
///     Err(e) if e.retry == RetryClass::CannotWork => eprintln!("fix the request: {e}"),
///     Err(e) => eprintln!("try again later: {e}"),
/// }
/// # }
/// ```
#[derive(Debug, Clone, thiserror::Error)]
#[error("{message} [{reason}]")]
#[non_exhaustive]
pub struct ClientError {
    /// A stable, machine-readable reason, such as `STREAM_NOT_FOUND`.
    pub reason: String,
    /// Whether the operation may have taken effect, and whether a retry can succeed.
    pub retry: RetryClass,
    /// A human-readable description.
    pub message: String,
    /// The node to try instead, if known. If the stream lives in another cluster, this is `mainstem://NAME`.
    pub leader: Option<String>,
    /// If a publish precondition failed, the actual sequence that the server found.
    pub actual: Option<u64>,
    /// The gRPC code.
    pub code: Code,
    /// Structured details, such as the field that is invalid.
    pub details: Box<ErrorDetails>,
}

impl ClientError {
    /// Creates a client-side error. The retry class is derived from `code`.
    pub(crate) fn local(code: Code, reason: &str, message: impl Into<String>) -> Self {
        let retry = match code {
            Code::Unavailable | Code::ResourceExhausted | Code::Aborted => RetryClass::DidNotHappen,
            Code::DeadlineExceeded | Code::Cancelled | Code::Unknown | Code::Internal => RetryClass::MayHaveHappened,
            Code::Ok
            | Code::InvalidArgument
            | Code::NotFound
            | Code::AlreadyExists
            | Code::PermissionDenied
            | Code::FailedPrecondition
            | Code::OutOfRange
            | Code::Unimplemented
            | Code::DataLoss
            | Code::Unauthenticated => RetryClass::CannotWork,
        };
        ClientError {
            reason: reason.to_owned(),
            retry,
            message: message.into(),
            leader: None,
            actual: None,
            code,
            details: Box::default(),
        }
    }

    /// Creates an error for an invalid message or option.
    pub(crate) fn invalid(reason: &str, message: impl Into<String>) -> Self {
        Self::local(Code::InvalidArgument, reason, message)
    }

    /// Creates an error for a response that violates the protocol.
    pub(crate) fn bad_response(message: impl Into<String>) -> Self {
        Self::local(Code::DataLoss, reason::BAD_ANSWER, message)
    }

    /// Replaces the retry class.
    pub(crate) fn with_retry(mut self, retry: RetryClass) -> Self {
        self.retry = retry;
        self
    }

    /// Returns whether the server is unreachable, unresponsive or shutting down, as opposed to rejecting the request.
    pub(crate) fn is_connection_failure(&self) -> bool {
        matches!(
            self.reason.as_str(),
            reason::UNREACHABLE
                | reason::NOT_THIS_CLUSTER
                | reason::CONNECTION_LOST
                | reason::TIMED_OUT
                | reason::GO_AWAY
                | reason::STOPPING
        )
    }

    /// Returns a copy of this error for an operation that was never sent, and therefore had no effect.
    pub(crate) fn for_unsent(&self) -> Self {
        let retry = match self.retry {
            RetryClass::MayHaveHappened => RetryClass::DidNotHappen,
            RetryClass::DidNotHappen | RetryClass::CannotWork => self.retry,
        };
        self.clone().with_retry(retry)
    }

    /// Returns a copy of this error for an operation that was sent but got no response. The unanswered attempt may have
    /// been stored, whatever the result of the last attempt.
    pub(crate) fn for_unknown_outcome(&self) -> Self {
        let mut error = self.clone().with_retry(RetryClass::MayHaveHappened);
        if self.retry != RetryClass::MayHaveHappened {
            error.message = format!(
                "an earlier attempt may have been stored; the last attempt failed: {}",
                self.message
            );
        }
        error
    }

    /// Ranks how useful the error is to the caller. Connection failures rank lowest, followed by errors that are only a
    /// consequence of another failure, such as `NOT_LEADER`.
    fn informativeness(&self) -> u8 {
        match self.reason.as_str() {
            _ if self.is_connection_failure() => 0,
            reason::OUT_OF_ORDER | reason::UNKNOWN_PRODUCER | "EARLIER_UNKNOWN" | "OUTCOME_UNKNOWN" => 1,
            "NOT_LEADER" | "NOT_READY" | "NODE_SILENT" | "STREAM_IS_MIRROR" => 1,
            _ => 2,
        }
    }

    /// Combines this error with the error of an earlier attempt.
    ///
    /// Keeps the more informative error, or the later one on a tie. If either attempt may have taken effect, the result
    /// is classified as `MayHaveHappened`.
    pub(crate) fn merge_earlier(self, earlier: Option<ClientError>) -> Self {
        let Some(earlier) = earlier else { return self };
        let (chosen, other) = if earlier.informativeness() > self.informativeness() {
            (earlier, self)
        } else {
            (self, earlier)
        };
        match other.retry {
            RetryClass::MayHaveHappened => chosen.with_retry(RetryClass::MayHaveHappened),
            RetryClass::DidNotHappen | RetryClass::CannotWork => chosen,
        }
    }

    /// Returns the linked cluster that is the stream's writer, if the error names one.
    pub fn cluster(&self) -> Option<&str> {
        self.leader.as_deref()?.strip_prefix(CLUSTER_URI)
    }

    /// Returns whether the stream, message or other resource does not exist.
    pub fn is_not_found(&self) -> bool {
        self.code == Code::NotFound
    }

    /// Returns whether a precondition of the publish failed.
    pub fn is_expectation_failed(&self) -> bool {
        self.reason == reason::EXPECTATION_FAILED
    }

    /// Returns whether the server rejected the client's credential, or the user lacks a grant. The client never retries
    /// such an error.
    ///
    /// A revocation also ends open sessions. A publisher's unacknowledged batches fail with `MayHaveHappened`, and its
    /// unsent messages with `CannotWork`. A reader or a watch first returns the messages that have arrived. A consumer's
    /// prefetched messages are redelivered to other clients, and a lock is lost at its next renewal.
    pub fn is_access_denied(&self) -> bool {
        matches!(self.code, Code::Unauthenticated | Code::PermissionDenied)
    }

    /// Returns whether a Mainstem node found the client's credential missing or invalid.
    pub(crate) fn is_credential_rejected(&self) -> bool {
        [reason::AUTHENTICATION_REQUIRED, reason::BAD_CREDENTIAL].contains(&self.reason.as_str())
    }

    /// Returns whether the server is unreachable or temporarily unable to serve the call.
    pub fn is_unavailable(&self) -> bool {
        self.code == Code::Unavailable
    }

    pub(crate) fn from_batch_error(e: &v1::BatchError) -> Self {
        let code = Code::from_i32(e.code);
        let retry = match e.retry() {
            v1::RetryClass::DidNotHappen => RetryClass::DidNotHappen,
            v1::RetryClass::CannotWork => RetryClass::CannotWork,
            v1::RetryClass::MayHaveHappened | v1::RetryClass::Unspecified => RetryClass::MayHaveHappened,
            // Treat an unrecognized class conservatively, as an unknown outcome.
            _ => RetryClass::MayHaveHappened,
        };
        ClientError {
            reason: e.reason.clone(),
            retry,
            message: e.message.clone(),
            leader: e.leader.clone().or_else(|| e.cluster.as_deref().map(cluster_uri)),
            actual: e.actual_sequence,
            code,
            details: Box::default(),
        }
    }
}

impl From<Status> for ClientError {
    fn from(status: Status) -> Self {
        let mut error = Self::from_status(&status);
        error.details.tls = TlsMismatch::of(&status);
        error
    }
}

impl ClientError {
    fn from_status(status: &Status) -> Self {
        if let Some(info) = status.get_details_error_info()
            && info.domain == DOMAIN
        {
            return ClientError {
                retry: info
                    .metadata
                    .get("retry")
                    .and_then(|w| RetryClass::parse(w))
                    .unwrap_or(RetryClass::MayHaveHappened),
                leader: (info.metadata.get("leader").filter(|l| !l.is_empty()).cloned())
                    .or_else(|| info.metadata.get("cluster").map(|cluster| cluster_uri(cluster))),
                actual: info.metadata.get("actual").and_then(|a| a.parse().ok()),
                reason: info.reason,
                message: status.message().to_owned(),
                code: status.code(),
                details: Box::new(ErrorDetails {
                    metadata: info.metadata,
                    tls: None,
                }),
            };
        }
        if let Some(why) = connect_failure(status) {
            return ClientError::local(Code::Unavailable, reason::UNREACHABLE, why);
        }
        let untyped = untyped_cause(status);
        if untyped == Some(UntypedCause::HttpNotFound) {
            let message = "this address is not a client port: an HTTP server responds there with 404 Not Found; use the client \
                           address of a node, not its monitoring address";
            return ClientError::invalid(reason::BAD_CONFIG, message);
        }
        // The status did not come from Mainstem, but from a proxy, the transport or this library's own limits.
        let code = if untyped == Some(UntypedCause::Expired) || cause::<tonic::TimeoutExpired>(status).is_some() {
            Code::DeadlineExceeded
        } else {
            status.code()
        };
        let message = match status.source() {
            Some(source) if !status.message().contains(&source.to_string()) => {
                format!("{}: {}", status.message(), root_cause(source))
            }
            None if code == Code::Unimplemented && status.message().is_empty() => {
                "the server does not implement this call".to_owned()
            }
            Some(_) | None => status.message().to_owned(),
        };
        let base = ClientError::local(code, "", message).with_retry(RetryClass::of_code(code));
        match code {
            Code::Unavailable => ClientError {
                reason: reason::CONNECTION_LOST.into(),
                ..base
            },
            Code::DeadlineExceeded => ClientError {
                reason: reason::TIMED_OUT.into(),
                ..base
            },
            Code::Cancelled | Code::Unknown | Code::Internal => {
                // tonic reports a broken connection under any of these codes, with the transport's error as the source.
                if status.source().is_some() {
                    ClientError {
                        reason: reason::CONNECTION_LOST.into(),
                        code: Code::Unavailable,
                        ..base
                    }
                } else {
                    ClientError {
                        reason: reason_for_code(code).into(),
                        ..base
                    }
                }
            }
            Code::Ok
            | Code::InvalidArgument
            | Code::NotFound
            | Code::AlreadyExists
            | Code::PermissionDenied
            | Code::ResourceExhausted
            | Code::FailedPrecondition
            | Code::Aborted
            | Code::OutOfRange
            | Code::Unimplemented
            | Code::DataLoss
            | Code::Unauthenticated => ClientError {
                reason: reason_for_code(code).into(),
                ..base
            },
        }
    }
}

#[derive(PartialEq, Eq)]
enum UntypedCause {
    HttpNotFound,
    Expired,
}

/// Recognizes the causes that tonic reports only as text.
fn untyped_cause(status: &Status) -> Option<UntypedCause> {
    // tonic tries to decode the body of a plain HTTP response, and appends the HTTP status to the decoding error.
    if status.message().ends_with("response with status: 404 Not Found") {
        return Some(UntypedCause::HttpNotFound);
    }
    // An expired deadline is reported as CANCELLED, on both client and server.
    let has_expired = status.code() == Code::Cancelled && status.message() == tonic::TimeoutExpired(()).to_string();
    has_expired.then_some(UntypedCause::Expired)
}

/// Returns the cause if the status is a failure to connect, in which case nothing was sent.
fn connect_failure(status: &Status) -> Option<String> {
    cause::<tonic::ConnectError>(status).map(|e| root_cause(e))
}

fn root_cause(e: &(dyn std::error::Error + 'static)) -> String {
    let mut last = e;
    while let Some(next) = last.source() {
        last = next;
    }
    last.to_string()
}

/// Returns the reason for a status that did not come from Mainstem. This is the name of the gRPC code, unless the
/// client defines its own reason for that code.
fn reason_for_code(code: Code) -> &'static str {
    if code == Code::DeadlineExceeded {
        reason::TIMED_OUT
    } else if code == Code::Unavailable {
        reason::CONNECTION_LOST
    } else {
        code_name(code)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use tonic_types::ErrorDetails;

    use super::*;
    use crate::connection::{Idempotency, should_retry};

    #[test]
    fn server_error_details_are_parsed() {
        let details = ErrorDetails::with_error_info(
            "EXPECTATION_FAILED",
            DOMAIN,
            HashMap::from([
                ("retry".to_owned(), "cannot_work".to_owned()),
                ("actual".to_owned(), "41".to_owned()),
                ("leader".to_owned(), "n2".to_owned()),
            ]),
        );
        let e = ClientError::from(Status::with_error_details(
            Code::FailedPrecondition,
            "expected 40",
            details,
        ));
        assert_eq!(
            (e.retry, e.actual, e.leader.as_deref()),
            (RetryClass::CannotWork, Some(41), Some("n2"))
        );
        assert!(e.is_expectation_failed() && e.cluster().is_none());
        let elsewhere = HashMap::from([("cluster".to_owned(), "us".to_owned())]);
        let details = ErrorDetails::with_error_info("STREAM_IS_MIRROR", DOMAIN, elsewhere);
        let elsewhere = ClientError::from(Status::with_error_details(Code::FailedPrecondition, "", details));
        assert_eq!(elsewhere.cluster(), Some("us"));
        assert_eq!(e.to_string(), "expected 40 [EXPECTATION_FAILED]");
    }

    #[test]
    fn unrecognized_retry_class_means_unknown_outcome() {
        let details =
            ErrorDetails::with_error_info("X", DOMAIN, HashMap::from([("retry".to_owned(), "what".to_owned())]));
        let e = ClientError::from(Status::with_error_details(Code::Aborted, "", details));
        assert_eq!(e.retry, RetryClass::MayHaveHappened);
    }

    #[test]
    fn merge_keeps_most_informative_error() {
        let error = |reason: &str, code| ClientError::local(code, reason, "x");
        let no_quorum = || error("NO_QUORUM", Code::Unavailable);
        let refused = || error(reason::UNREACHABLE, Code::Unavailable);
        let silent = error(reason::TIMED_OUT, Code::DeadlineExceeded);
        assert_eq!(refused().merge_earlier(Some(no_quorum())).reason, "NO_QUORUM");
        assert_eq!(no_quorum().merge_earlier(Some(refused())).reason, "NO_QUORUM");
        let follows = error("EARLIER_UNKNOWN", Code::Unavailable);
        assert_eq!(follows.merge_earlier(Some(no_quorum())).reason, "NO_QUORUM");
        let later = error("OVERLOADED", Code::ResourceExhausted);
        assert_eq!(
            later.merge_earlier(Some(no_quorum())).reason,
            "OVERLOADED",
            "the later error wins a tie"
        );
        let chosen = silent.merge_earlier(Some(no_quorum()));
        assert_eq!(
            (chosen.reason.as_str(), chosen.retry),
            ("NO_QUORUM", RetryClass::MayHaveHappened)
        );
    }

    /// tonic reports an expired deadline as CANCELLED. The call is not retried, because a retry would wait for the full
    /// timeout again at the next address.
    #[test]
    fn expired_deadline_has_unknown_outcome_and_is_not_retried() {
        let expired_here = || Status::cancelled(tonic::TimeoutExpired(()).to_string());
        let expired_in_source = || Status::from_error(Box::new(tonic::TimeoutExpired(())));
        for status in [expired_here(), expired_in_source()] {
            let e = ClientError::from(status);
            assert_eq!(
                (e.reason.as_str(), e.code, e.retry),
                (reason::TIMED_OUT, Code::DeadlineExceeded, RetryClass::MayHaveHappened)
            );
            assert!(!should_retry(&e, Idempotency::Safe));
        }
    }

    /// HTTP/2 throttling is reported as RESOURCE_EXHAUSTED, but the server may have received the whole request.
    #[test]
    fn publish_throttled_by_http2_is_not_retried() {
        let theirs = ClientError::from(Status::resource_exhausted("h2 protocol error: ENHANCE_YOUR_CALM"));
        assert_eq!(theirs.retry, RetryClass::MayHaveHappened);
        assert!(!should_retry(&theirs, Idempotency::Unsafe));
        let details = HashMap::from([("retry".to_owned(), "did_not_happen".to_owned())]);
        let details = ErrorDetails::with_error_info("OVERLOADED", DOMAIN, details);
        let ours = ClientError::from(Status::with_error_details(Code::ResourceExhausted, "x", details));
        assert!(should_retry(&ours, Idempotency::Unsafe));
    }

    #[test]
    fn foreign_statuses_are_classified_by_code() {
        let of = |code| ClientError::from(Status::new(code, "x")).retry;
        assert_eq!(of(Code::DeadlineExceeded), RetryClass::MayHaveHappened);
        assert_eq!(of(Code::Unavailable), RetryClass::MayHaveHappened);
        assert_eq!(of(Code::Internal), RetryClass::MayHaveHappened);
        assert_eq!(
            of(Code::ResourceExhausted),
            RetryClass::MayHaveHappened,
            "HTTP/2 also uses this code"
        );
        assert_eq!(of(Code::Aborted), RetryClass::MayHaveHappened);
        assert_eq!(of(Code::Unimplemented), RetryClass::CannotWork);
        assert_eq!(of(Code::NotFound), RetryClass::CannotWork);
    }

    #[test]
    fn unimplemented_call_has_a_message() {
        let error = ClientError::from(Status::unimplemented(""));
        assert_eq!(error.message, "the server does not implement this call");
    }
}
