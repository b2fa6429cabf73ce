//! Converts errors raised by the gRPC library, such as an undecodable request, to the same form as the node's own
//! errors.

use http::HeaderMap;
use tonic::{Code, Status};

use crate::ServiceError;
use crate::base::RetryClass;
use crate::base::reason::{self, Reason};
use crate::model::limits::GRPC_MESSAGE_BYTES_MAX;
use crate::wire::code_name;

/// The message for a compressed request that exceeds the free part of the decompression budget.
pub const NO_MEMORY_TO_EXPAND: &str = "too many highly compressed requests are open; retry, or do not compress";

/// Adds error details to the status in headers or trailers, if it has none.
pub fn add_error_details(headers: &mut HeaderMap) {
    let Some(status) = Status::from_header_map(headers) else {
        return;
    };
    if status.code() != Code::Ok && status.details().is_empty() {
        // If the details cannot be encoded as a header, omit them.
        let _ = ServiceError::from_transport(&status).into_status().add_header(headers);
    }
}

impl ServiceError {
    /// Classifies an error from the gRPC library. tonic has no types for these errors, so only their text tells them
    /// apart.
    pub fn from_transport(status: &Status) -> Self {
        let text = status.message();
        let is = |part: &str| text.contains(part);
        let (reason, message) = if is("decoded message length too large") || is("while decompressing message") {
            let what =
                format!("a request may have at most {GRPC_MESSAGE_BYTES_MAX} bytes; send less at a time ({text})");
            (reason::REQUEST_TOO_LARGE, what)
        } else if is(crate::wire::TOO_MANY_VALUES) {
            (reason::REQUEST_TOO_LARGE, text.to_owned())
        } else if is(NO_MEMORY_TO_EXPAND) {
            (reason::OVERLOADED, text.to_owned())
        } else if is("encoded message length too large") {
            let what = format!("the response would exceed the size limit; request less at a time ({text})");
            (reason::ANSWER_TOO_LARGE, what)
        } else if is("Content is compressed with") {
            let what = format!("{text}: compress with gzip or deflate, or not at all");
            (reason::COMPRESSION_UNKNOWN, what)
        } else if is("failed to decode Protobuf") || is("Error decompressing") || is("protocol error: received message")
        {
            (reason::BAD_REQUEST, format!("malformed request: {text}"))
        } else if status.code() == Code::Unimplemented && text.is_empty() {
            let what = "unknown method; the server may be older than the client";
            (reason::METHOD_UNKNOWN, what.to_owned())
        } else {
            (reason_for_code(status.code()), text.to_owned())
        };
        Self::new(reason, message)
    }
}

/// Returns the reason for an error that has only a status code.
fn reason_for_code(code: Code) -> Reason {
    Reason {
        word: code_name(code),
        code: from_grpc_code(code),
        retry: RetryClass::of_code(code),
        or: None,
        meaning: "",
    }
}

fn from_grpc_code(code: Code) -> reason::Code {
    match code {
        // An error never has the code `Ok`.
        Code::Ok | Code::Unknown => reason::Code::Unknown,
        Code::Cancelled => reason::Code::Cancelled,
        Code::InvalidArgument => reason::Code::InvalidArgument,
        Code::DeadlineExceeded => reason::Code::DeadlineExceeded,
        Code::NotFound => reason::Code::NotFound,
        Code::AlreadyExists => reason::Code::AlreadyExists,
        Code::PermissionDenied => reason::Code::PermissionDenied,
        Code::ResourceExhausted => reason::Code::ResourceExhausted,
        Code::FailedPrecondition => reason::Code::FailedPrecondition,
        Code::Aborted => reason::Code::Aborted,
        Code::OutOfRange => reason::Code::OutOfRange,
        Code::Unimplemented => reason::Code::Unimplemented,
        Code::Internal => reason::Code::Internal,
        Code::Unavailable => reason::Code::Unavailable,
        Code::DataLoss => reason::Code::DataLoss,
        Code::Unauthenticated => reason::Code::Unauthenticated,
    }
}

#[cfg(test)]
mod tests {
    use tonic_types::StatusExt as _;

    use super::*;

    #[test]
    fn details_are_added_only_if_missing() {
        let explained = |status: Status| {
            let mut headers = HeaderMap::new();
            assert!(status.add_header(&mut headers).is_ok());
            add_error_details(&mut headers);
            Status::from_header_map(&headers).expect("a status")
        };
        let reason = |status: &Status| status.get_details_error_info().map(|info| info.reason);
        assert_eq!(reason(&explained(Status::new(Code::Ok, ""))), None);
        let own = explained(ServiceError::stopping().into_status());
        assert_eq!(reason(&own).as_deref(), Some("STOPPING"));
        let other = explained(Status::not_found("service not registered"));
        assert_eq!(
            (other.message(), reason(&other).as_deref()),
            ("service not registered", Some("NOT_FOUND"))
        );
        assert_eq!(
            reason(&explained(Status::unimplemented(""))).as_deref(),
            Some("METHOD_UNKNOWN")
        );
    }
}
