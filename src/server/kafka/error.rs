//! Kafka's error codes, and their mapping from the service's errors.

use std::time::{Duration, Instant};

pub use kafka_protocol::ResponseError as Code;
use kafka_protocol::protocol::StrBytes;
use parking_lot::Mutex;

use crate::base::{RetryClass, metric_names, reason};
use crate::records::RecordError;
use crate::service::{ServiceError, truncate_message};

const LOG_INTERVAL: Duration = Duration::from_secs(1);

pub type Result<T, E = Error> = std::result::Result<T, E>;

#[derive(Debug, Clone, PartialEq)]
pub struct Error {
    pub code: Code,
    /// Empty for the errors that are part of normal operation, such as a rebalance.
    pub message: String,
}

impl Error {
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self {
            code,
            message: truncate_message(message.into()),
        }
    }

    /// Replaces the code of a temporary failure, because clients retry different codes for each API.
    pub fn if_temporary(self, code: Code) -> Self {
        let is_temporary = matches!(
            self.code,
            Code::NotLeaderOrFollower | Code::RequestTimedOut | Code::KafkaStorageError | Code::LeaderNotAvailable
        );
        if is_temporary { Self { code, ..self } } else { self }
    }

    /// Counts and logs the error, because most responses have no message. Returns its code.
    pub fn report(&self) -> i16 {
        static LAST_LOGGED: Mutex<Option<Instant>> = Mutex::new(None);
        if !self.message.is_empty() {
            metrics::counter!(metric_names::KAFKA_ERRORS_TOTAL, "error" => format!("{:?}", self.code)).increment(1);
            let mut last = LAST_LOGGED.lock();
            if last.is_none_or(|last| last.elapsed() >= LOG_INTERVAL) {
                *last = Some(Instant::now());
                drop(last);
                tracing::warn!(code = ?self.code, why = self.message, "rejected a Kafka request");
            }
        }
        self.code.code()
    }
}

/// Returns the code for a response without a message.
pub fn code<T>(result: &Result<T>) -> i16 {
    result.as_ref().err().map_or(0, Error::report)
}

/// Returns the code and the message for the response to an administrative request.
pub fn status<T>(result: &Result<T>) -> (i16, Option<StrBytes>) {
    let Err(error) = result else { return (0, None) };
    let Error { code, message } = error.clone().if_temporary(Code::RequestTimedOut);
    (code.code(), (!message.is_empty()).then(|| message.into()))
}

impl From<Code> for Error {
    fn from(code: Code) -> Self {
        Self {
            code,
            message: String::new(),
        }
    }
}

impl From<std::io::Error> for Error {
    fn from(_: std::io::Error) -> Self {
        Code::NetworkException.into()
    }
}

impl From<tokio::time::error::Elapsed> for Error {
    fn from(_: tokio::time::error::Elapsed) -> Self {
        Code::RequestTimedOut.into()
    }
}

impl From<RecordError> for Error {
    fn from(error: RecordError) -> Self {
        let code = match error {
            RecordError::Checksum => Code::CorruptMessage,
            RecordError::Malformed(_) | RecordError::Transactional => Code::InvalidRecord,
            RecordError::Format(_) => Code::UnsupportedForMessageFormat,
            RecordError::Codec(_) => Code::UnsupportedCompressionType,
            RecordError::TooLarge(_) => Code::MessageTooLarge,
        };
        Self::new(code, error.to_string())
    }
}

impl From<ServiceError> for Error {
    fn from(error: ServiceError) -> Self {
        let code = match error.reason {
            reason::NOT_RETAINED => return Code::OffsetOutOfRange.into(),
            reason::PERMISSION_DENIED | reason::AUTHENTICATION_REQUIRED | reason::BAD_CREDENTIAL => {
                Code::TopicAuthorizationFailed
            }
            reason::STREAM_NOT_FOUND | reason::STREAM_REMOVED | reason::NO_SUCH_SHARD => Code::UnknownTopicOrPartition,
            reason::STREAM_DIFFERS | reason::NAME_TAKEN => Code::TopicAlreadyExists,
            reason::SUBJECTS_OVERLAP => Code::InvalidTopicException,

            reason::BAD_SPEC | reason::FIELD_FIXED => Code::InvalidConfig,
            reason::MESSAGE_TOO_LARGE | reason::BATCH_TOO_LARGE | reason::BATCH_LARGER_THAN_STREAM => {
                Code::MessageTooLarge
            }
            reason::BAD_MESSAGE | reason::BAD_BATCH | reason::SUBJECT_NOT_IN_STREAM | reason::HEADER_NOT_ALLOWED => {
                Code::InvalidRecord
            }
            reason::OUT_OF_ORDER | reason::UNKNOWN_PRODUCER => Code::OutOfOrderSequenceNumber,
            reason::PRODUCER_FENCED => Code::InvalidProducerEpoch,
            reason::CONSUMER_DIFFERS => Code::InvalidGroupId,
            reason::DAMAGED => Code::KafkaStorageError,
            // The client keeps its records until a failover completes or its address leads to the writer.
            reason::STREAM_IS_MIRROR | reason::STREAM_RESTORING | reason::CONSUMER_NOT_FOUND => {
                Code::NotLeaderOrFollower
            }
            _ => match error.retry {
                RetryClass::MayHaveHappened => Code::RequestTimedOut,
                RetryClass::DidNotHappen => Code::NotLeaderOrFollower,
                RetryClass::CannotWork => Code::PolicyViolation,
            },
        };
        Self::new(code, error.message)
    }
}
