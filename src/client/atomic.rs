//! Atomic publishing: a batch is stored completely or not at all.

use super::error::ClientError;
use super::message::Message;
use super::publisher::PubAck;
use crate::Client;
use crate::idempotency::Idempotency;
use crate::message;
use crate::wire::v1;

/// Preconditions of an atomic publish. If any of them fails, nothing is stored.
///
/// ```
/// use mainstem_client::Expectations;
///
/// let unchanged = Expectations::new().subject("account.anna", 17).subject("account.bert", 0);
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Expectations {
    last_sequence: Option<u64>,
    subjects: Vec<(String, u64)>,
}

impl Expectations {
    /// Creates an empty set of preconditions.
    pub fn new() -> Self {
        Self::default()
    }

    /// Requires the shard's last sequence to equal `sequence`. 0 means that the shard has never stored a message.
    #[must_use]
    pub fn last_sequence(mut self, sequence: u64) -> Self {
        self.last_sequence = Some(sequence);
        self
    }

    /// Requires the last message on `subject` to have this sequence. 0 means that the subject has no retained message.
    /// A publish can list at most 1,000 subjects.
    ///
    /// A filter such as `order.17.*` refers to the last message on any matching subject. All matching subjects must map
    /// to the same shard.
    #[must_use]
    pub fn subject(mut self, subject: impl Into<String>, last_sequence: u64) -> Self {
        self.subjects.push((subject.into(), last_sequence));
        self
    }
}

impl From<Expectations> for Option<v1::Expectation> {
    fn from(expect: Expectations) -> Self {
        let subjects = expect.subjects.into_iter();
        let subjects: Vec<_> = subjects
            .map(|(subject, last_sequence)| message!(v1::SubjectExpectation { subject, last_sequence }))
            .collect();
        let is_any = expect.last_sequence.is_some() || !subjects.is_empty();
        is_any.then_some(message!(v1::Expectation {
            last_sequence: expect.last_sequence,
            subject: None,
            subjects,
        }))
    }
}

impl Client {
    /// Stores 1 to 1,000 messages at consecutive sequences, or stores none of them. Returns their acks.
    ///
    /// The subjects may differ, but all messages must map to the same shard, as they always do in a single-shard
    /// stream.
    ///
    /// Messages without an ID are assigned one, so that the call can be retried after an unknown outcome. If only some
    /// of the IDs are duplicates of stored messages, the call fails with `PARTLY_DUPLICATE` and stores nothing.
    pub async fn publish_atomic(
        &self,
        stream: &str,
        mut messages: Vec<Message>,
        expect: Expectations,
    ) -> Result<Vec<PubAck>, ClientError> {
        let batch = rand::random::<u128>();
        for (message, n) in messages.iter_mut().zip(0..) {
            message.message_id.get_or_insert_with(|| format!("{batch:032x}-{n}"));
        }
        let request = message!(v1::PublishRequest {
            namespace: self.namespace(),
            stream: stream.to_owned(),
            expect: expect.into(),
            first_sent_us_ago: None,
            atomic: true,
        });
        self.publish_messages(request, messages, Idempotency::ById).await
    }
}
