//! Counters: numbers that are kept under subjects.

use bytes::Bytes;

use super::Client;
use super::error::ClientError;
use super::message::Message;
use super::reason;
use super::repeat::Repeat;
use crate::model::counter::{INCREMENT, increment_of};
use crate::model::transform::Transform;
use crate::wire::v1;

impl Client {
    /// Adds to the counter of a subject, on a stream created with `counters`, and returns its new total. The first message of a subject
    /// adds to 0.
    ///
    /// It is counted once, also if the call has to be repeated. If others have added something between the attempts, that is in the
    /// returned total.
    pub async fn increment(&self, stream: &str, subject: &str, by: i64) -> Result<i64, ClientError> {
        let message = Message::new(subject, Bytes::new())
            .with_header(INCREMENT, by.to_string())
            .with_message_id(format!("{:032x}", rand::random::<u128>()));
        let request = v1::PublishRequest {
            namespace: self.namespace(),
            stream: stream.to_owned(),
            messages: vec![message.into()],
            ..v1::PublishRequest::default()
        };
        let answer = self.publish_response(request, Repeat::ById).await?;
        let total = answer.acks.first().and_then(|ack| ack.total);
        total.ok_or_else(|| ClientError::bad_answer("the server has reported no total".to_owned()))
    }

    /// The total of a subject's counter; 0: nothing was ever added.
    pub async fn counter(&self, stream: &str, subject: &str) -> Result<i64, ClientError> {
        let of = async |subject: &str| match self.get_last_by_subject(stream, subject).await {
            Ok(last) => Ok(increment_of(&last.payload)),
            Err(error) if error.reason == "NO_MESSAGE" => Ok(None),
            Err(error) => Err(error),
        };
        if let Some(total) = of(subject).await? {
            return Ok(total);
        }
        // Either nothing was ever added, or the subject has no counter, or another name.
        let spec = self.get_stream(stream).await?.spec.unwrap_or_default();
        if !spec.counters {
            let what = format!("stream {stream:?} keeps no counters: they are a setting for new streams");
            return Err(ClientError::invalid(reason::BAD_MESSAGE, what));
        }
        let stored = spec.transform.and_then(|transform| {
            let mut stored = String::new();
            let transform = Transform::new(&transform.filter, &transform.subject).ok()?;
            transform.apply(subject, &mut stored).ok()?.then_some(stored)
        });
        match stored {
            Some(stored) => Ok(of(&stored).await?.unwrap_or(0)),
            None => Ok(0),
        }
    }
}
