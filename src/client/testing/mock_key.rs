//! The mock server's storage for unary calls, which holds the last message of a single subject.

use std::collections::HashMap;
use std::time::Duration;

use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

use crate::wire::v1;

#[derive(Debug, Default)]
pub(crate) struct MockKey {
    last: Option<v1::StoredMessage>,
    pub(crate) fault: KeyFault,
    /// Delay of the next publish response.
    pub(crate) response_delay: Duration,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyFault {
    #[default]
    None,
    /// Writes are applied, but all responses are lost.
    LoseResponses,
    /// Writes are dropped with an unknown outcome. Reads succeed.
    DropWrites,
}

fn lost() -> Status {
    Status::internal("lost on request")
}

impl MockKey {
    pub(super) fn publish(&mut self, request: v1::PublishRequest) -> Result<v1::PublishResponse, Status> {
        let now = self.last.as_ref().map_or(0, |last| last.sequence);
        let expected = request.expect.and_then(|expect| expect.subject);
        let is_expected = expected.is_none_or(|expected| expected.last_sequence == now);
        if is_expected && self.fault != KeyFault::DropWrites {
            self.last = Some(v1::StoredMessage {
                message: request.messages.into_iter().next(),
                sequence: now + 1,
                ..v1::StoredMessage::default()
            });
        }
        match self.fault {
            KeyFault::LoseResponses => Err(lost()),
            KeyFault::None | KeyFault::DropWrites if !is_expected => {
                let retry = HashMap::from([("retry".to_owned(), "cannot_work".to_owned())]);
                let details = ErrorDetails::with_error_info("EXPECTATION_FAILED", "mainstem.dev", retry);
                Err(Status::with_error_details(
                    Code::FailedPrecondition,
                    "it changed",
                    details,
                ))
            }
            KeyFault::DropWrites => Err(lost()),
            KeyFault::None => Ok(v1::PublishResponse {
                acks: vec![v1::MessageAck {
                    sequence: now + 1,
                    ..v1::MessageAck::default()
                }],
                ..v1::PublishResponse::default()
            }),
        }
    }

    pub(super) fn get(&self) -> Result<v1::GetResponse, Status> {
        if self.fault == KeyFault::LoseResponses {
            return Err(lost());
        }
        let message = self.last.clone().ok_or_else(|| {
            let retry = HashMap::from([("retry".to_owned(), "cannot_work".to_owned())]);
            let details = ErrorDetails::with_error_info("NO_MESSAGE", "mainstem.dev", retry);
            Status::with_error_details(Code::NotFound, "it has none", details)
        })?;
        Ok(v1::GetResponse {
            message: Some(message),
            ..v1::GetResponse::default()
        })
    }
}
