//! JetStream's error responses. Clients compare the error codes, and some compare the descriptions.

use serde::{Deserialize, Serialize};

use crate::base::{RetryClass, reason};
use crate::service::ServiceError;

#[derive(Debug, Clone, Serialize, Deserialize, thiserror::Error)]
#[error("{description}")]
pub struct ApiError {
    pub code: u16,
    pub err_code: u16,
    pub description: String,
    /// The request had no effect, because its stream is failing over or has another writer.
    #[serde(skip)]
    pub(super) needs_writer: bool,
}

pub(super) type ApiResult<T = serde_json::Value> = Result<T, ApiError>;

impl ApiError {
    pub(crate) fn new(code: u16, err_code: u16, description: impl ToString) -> Self {
        Self {
            code,
            err_code,
            description: description.to_string(),
            needs_writer: false,
        }
    }

    pub(super) fn bad_request(description: impl ToString) -> Self {
        Self::new(400, 10003, description)
    }

    pub(super) fn bad_stream(description: impl ToString) -> Self {
        Self::new(500, 10052, description)
    }

    pub(super) fn bad_consumer(description: impl ToString) -> Self {
        Self::new(500, 10012, description)
    }

    /// Rejects a pedantic request.
    pub(super) fn adjusted(field: &str) -> Self {
        Self::new(400, 10157, format!("pedantic mode: the server would change {field}"))
    }

    pub(super) fn no_stream() -> Self {
        Self::new(404, 10059, "stream not found")
    }

    pub(super) fn no_message() -> Self {
        Self::new(404, 10037, "no message found")
    }

    pub(super) fn too_large() -> Self {
        Self::new(400, 10054, "message size exceeds maximum allowed")
    }

    /// Returns `true` if the request had no effect and may succeed later.
    pub(super) fn is_temporary(&self) -> bool {
        self.err_code == 10008
    }
}

impl From<ServiceError> for ApiError {
    fn from(error: ServiceError) -> Self {
        let has_moved = error.reason == reason::STREAM_IS_MIRROR && error.cluster.is_some();
        let is_failover = has_moved || error.reason == reason::HANDING_OVER;
        let needs_writer = is_failover && error.retry != RetryClass::MayHaveHappened;
        Self {
            needs_writer,
            ..Self::from_reason(error)
        }
    }
}

impl ApiError {
    fn from_reason(error: ServiceError) -> Self {
        let text = error.message;
        match error.reason {
            // Clients retry "temporarily unavailable" automatically, so an unknown outcome needs another code.
            _ if error.retry == RetryClass::MayHaveHappened => {
                Self::new(503, 10077, format!("the outcome is unknown: {text}"))
            }
            reason::STREAM_NOT_FOUND | reason::STREAM_REMOVED => Self::no_stream(),
            reason::STREAM_DIFFERS | reason::NAME_TAKEN => {
                Self::new(400, 10058, "stream name already in use with a different configuration")
            }
            reason::SUBJECTS_OVERLAP => Self::new(400, 10065, "subjects overlap with an existing stream"),
            reason::STREAM_SEALED => Self::new(400, 10109, "invalid operation on sealed stream"),
            reason::BAD_SPEC | reason::FIELD_FIXED => Self::bad_stream(text),
            reason::NOT_ENOUGH_NODES => Self::new(400, 10005, text),
            reason::CONSUMER_NOT_FOUND => Self::new(404, 10014, "consumer not found"),
            reason::CONSUMER_DIFFERS => Self::new(400, 10148, "consumer already exists"),
            reason::CONSUMERS_OVERLAP => Self::new(400, 10100, "filtered consumer not unique on workqueue stream"),
            reason::BAD_CONSUMER => Self::bad_consumer(text),
            reason::NO_MESSAGE | reason::NOT_RETAINED | reason::DELETED => Self::no_message(),
            reason::MESSAGE_TOO_LARGE | reason::BATCH_LARGER_THAN_STREAM => Self::too_large(),
            reason::EXPECTATION_FAILED => Self::new(
                400,
                10071,
                format!("wrong last sequence: {}", error.actual.unwrap_or(0)),
            ),
            reason::SUBJECT_FULL => Self::new(503, 10077, "maximum messages per subject exceeded"),
            reason::STANDBY_UNAVAILABLE | reason::STREAM_FULL | reason::DISK_LOW | reason::MESSAGE_IDS_FULL => {
                Self::new(503, 10077, text)
            }
            reason::QUOTA_EXCEEDED | reason::LIMIT_REACHED => Self::new(400, 10002, text),
            reason::PERMISSION_DENIED
            | reason::REMOTE_DENIED
            | reason::AUTHENTICATION_REQUIRED
            | reason::BAD_CREDENTIAL => Self::new(403, 10003, text),
            reason::DAMAGED => Self::new(500, 10051, text),
            _ if error.retry == RetryClass::DidNotHappen => Self::new(503, 10008, text),
            _ => Self::bad_request(text),
        }
    }
}
