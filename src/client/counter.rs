//! Counters: per-subject totals maintained by the server.

use bytes::Bytes;

use super::error::ClientError;
use super::message::Message;
use super::reason;
use crate::Client;
use crate::idempotency::Idempotency;
use crate::message;
use crate::model::counter::{INCREMENT, increment_of};
use crate::model::transform::Transform;
use crate::wire::v1;

impl Client {
    /// Adds `by` to the counter of a subject and returns the new total. Counters start at 0, and the stream must have
    /// been created with `counters`.
    ///
    /// The increment is applied once even if the call is retried. After a retry, the returned total includes any
    /// increments that other clients made between the attempts.
    pub async fn increment(&self, stream: &str, subject: &str, by: i64) -> Result<i64, ClientError> {
        let message = Message::new(subject, Bytes::new())
            .with_header(INCREMENT, by.to_string())
            .with_message_id(format!("{:032x}", rand::random::<u128>()));
        let request = message!(v1::PublishRequest {
            namespace: self.namespace(),
            stream: stream.to_owned(),
            messages: vec![message.into()],
        });
        let response = self.publish_response(request, Idempotency::ById).await?;
        let total = response.acks.first().and_then(|ack| ack.total);
        total.ok_or_else(|| ClientError::bad_response("the server's response has no counter total".to_owned()))
    }

    /// Returns the total of a subject's counter, or 0 if it has never been incremented.
    pub async fn counter(&self, stream: &str, subject: &str) -> Result<i64, ClientError> {
        let read_total = async |subject: &str| match self.get_last_by_subject(stream, subject).await {
            Ok(last) => Ok(increment_of(&last.payload)),
            Err(error) if error.reason == "NO_MESSAGE" => Ok(None),
            Err(error) => Err(error),
        };
        if let Some(total) = read_total(subject).await? {
            return Ok(total);
        }
        // No total was found. Either the counter is unused, the stream has no counters, or a transform has changed the
        // subject.
        let spec = self.get_stream(stream).await?.spec.unwrap_or_default();
        if !spec.counters {
            let what =
                format!("stream {stream:?} does not have counters: they can only be enabled when a stream is created");
            return Err(ClientError::invalid(reason::BAD_MESSAGE, what));
        }
        let stored = spec.transform.and_then(|transform| {
            let mut stored = String::new();
            let transform = Transform::new(&transform.filter, &transform.subject).ok()?;
            transform.apply(subject, &mut stored).ok()?.then_some(stored)
        });
        match stored {
            Some(stored) => Ok(read_total(&stored).await?.unwrap_or(0)),
            None => Ok(0),
        }
    }
}
