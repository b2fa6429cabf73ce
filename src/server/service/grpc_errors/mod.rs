//! Converts errors to gRPC statuses. No other module does this.
//!
//! The gRPC frontend and the gateway both use these conversions.

pub mod forwarded;
pub mod transport;

use std::collections::HashMap;

use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use crate::base::reason;
use crate::wire::spec_details::Details;
use crate::{ServiceError, VALUE_BYTES, truncate_message};

/// Domain of every `google.rpc.ErrorInfo`.
const DOMAIN: &str = "mainstem.dev";
/// Maximum encoded size of the details of a spec. With the longest message, the trailers then stay below 8 KiB.
const DETAILS_BYTES_MAX: usize = 1_280;
/// Upper bound on the protobuf overhead of one key-value pair.
const PAIR_OVERHEAD_BYTES: usize = 8;

/// Converts the code of an error reason to the gRPC code with the same name and number.
pub fn grpc_code(code: reason::Code) -> Code {
    Code::from_i32(code as i32)
}

impl ServiceError {
    /// Converts the error to a gRPC status with `google.rpc.ErrorInfo`.
    pub fn into_status(self) -> Status {
        self.with_details(None)
    }

    /// Like [`into_status`](Self::into_status), with additional metadata. Oversized details are omitted.
    pub fn with_details(self, details: Option<Details>) -> Status {
        let mut metadata = HashMap::from([("retry".to_owned(), self.retry.as_str().to_owned())]);
        let details = details.unwrap_or_default();
        let sizes = details
            .iter()
            .map(|(key, value)| key.len() + value.len() + PAIR_OVERHEAD_BYTES);
        if sizes.sum::<usize>() <= DETAILS_BYTES_MAX {
            metadata.extend(details);
        }
        // Omit an oversized leader address, which would be useless if truncated.
        if let Some(leader) = self.leader.filter(|leader| leader.len() <= VALUE_BYTES) {
            metadata.insert("leader".to_owned(), leader.into());
        }
        if self.retry_after_s > 0 {
            metadata.insert("retry_after_s".to_owned(), self.retry_after_s.to_string());
        }
        if self.is_stale {
            metadata.insert("stale".to_owned(), "true".to_owned());
        }
        if let Some(actual) = self.actual {
            metadata.insert("actual".to_owned(), actual.to_string());
        }
        if let Some(cluster) = self.cluster {
            metadata.insert("cluster".to_owned(), cluster.into());
        }
        let details = ErrorDetails::with_error_info(self.reason.word, DOMAIN, metadata);
        let code = grpc_code(self.reason.status_code(self.retry));
        let mut status = Status::with_error_details(code, truncate_message(self.message), details);
        if self.retry_after_s > 0 {
            // The retry policies of gRPC's libraries wait for this time instead of their backoff.
            let delay_ms = u64::from(self.retry_after_s) * 1_000;
            status.metadata_mut().insert("grpc-retry-pushback-ms", delay_ms.into());
        }
        status
    }
}

impl From<ServiceError> for Status {
    fn from(error: ServiceError) -> Self {
        error.into_status()
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;
    use tonic_types::StatusExt as _;

    use crate::ServiceError;
    use crate::base::{RetryClass, reason};

    #[test]
    fn every_error_fits_in_client_trailer_limit() {
        let long = |what: &str| format!("there is no {} here; try again", what.repeat(1 << 20));
        for text in [long("a"), long(" "), long("é"), long("𝄞"), long("\n"), long("%7f")] {
            let error = ServiceError {
                leader: Some("a".repeat(1 << 20).into()),
                actual: Some(u64::MAX),
                ..ServiceError::new(reason::SUBJECT_EXPECTATION_UNSUPPORTED, text)
            };
            let frame = error.clone().into_frame(0, 1);
            assert!(frame.message.len() < 5 << 10);
            let status = error.into_status();
            let mut headers = http::HeaderMap::new();
            assert!(status.add_header(&mut headers).is_ok());
            let size: usize = headers
                .iter()
                .map(|(name, value)| name.as_str().len() + value.len())
                .sum();
            assert!(size > 4 << 10 && size < 6 << 10, "{size}");
            let decoded = tonic::Status::from_header_map(&headers).expect("a status");
            assert_eq!(decoded.code(), Code::InvalidArgument);
            let info = decoded.get_details_error_info().expect("the details");
            assert_eq!(info.metadata["retry"], "cannot_work");
            let message = decoded.message();
            assert!(message.starts_with("there is no ") && message.ends_with(" here; try again"));
            assert!(message.contains(" bytes left out] "));
        }
    }

    #[test]
    fn code_alone_tells_whether_a_retry_can_succeed() {
        let retryable = [
            Code::Unavailable,
            Code::ResourceExhausted,
            Code::Aborted,
            Code::DeadlineExceeded,
            Code::Unknown,
        ];
        for reason in reason::ALL {
            for retry in std::iter::once(reason.retry).chain(reason.or) {
                let error = ServiceError {
                    retry,
                    ..ServiceError::new(*reason, "a test")
                };
                let is_retryable = retryable.contains(&error.into_status().code());
                match retry {
                    RetryClass::DidNotHappen => assert!(is_retryable, "{reason}"),
                    RetryClass::CannotWork => assert!(!is_retryable, "{reason}"),
                    // An unknown outcome can be final, as with `TOO_LATE_TO_REPEAT`.
                    RetryClass::MayHaveHappened => {}
                }
            }
        }
    }

    #[test]
    fn rate_quota_delays_the_retries_of_stubs() {
        let error = ServiceError {
            retry_after_s: 2,
            ..ServiceError::new(reason::QUOTA_EXCEEDED, "a test")
        };
        let status = error.into_status();
        assert_eq!(status.metadata().get("grpc-retry-pushback-ms"), Some(&2_000.into()));
    }

    #[test]
    fn short_message_is_unchanged() {
        let text = "a subject of a stream ".repeat(70);
        assert_eq!(
            ServiceError::new(reason::BAD_REQUEST, text.clone())
                .into_status()
                .message(),
            text
        );
    }
}
