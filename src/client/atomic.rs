//! Messages that are stored together or not at all.

use super::Client;
use super::error::ClientError;
use super::message::Message;
use super::publisher::PubAck;
use super::repeat::Repeat;
use crate::wire::v1;

/// Conditions of an atomic publish. All must hold, or nothing is stored.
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
    /// No condition.
    pub fn new() -> Self {
        Self::default()
    }

    /// Expects this to be the last sequence of the messages' shard; 0: it never had a message.
    #[must_use]
    pub fn last_sequence(mut self, sequence: u64) -> Self {
        self.last_sequence = Some(sequence);
        self
    }

    /// Expects this to be the sequence of the last message with this subject; 0: none is retained. At most 1,000 subjects.
    ///
    /// A filter such as `order.17.*` stands for the last message of any matching subject. All those subjects must be in one shard.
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
            .map(|(subject, last_sequence)| v1::SubjectExpectation { subject, last_sequence })
            .collect();
        let is_any = expect.last_sequence.is_some() || !subjects.is_empty();
        is_any.then_some(v1::Expectation {
            last_sequence: expect.last_sequence,
            subject: None,
            subjects,
        })
    }
}

impl Client {
    /// Stores all of these messages (1–1,000), one behind the other, or none. They may have different subjects, but all must go to one
    /// shard: on a stream of one shard they do. Returns their acks.
    ///
    /// Messages without an id get one, so that the call can be repeated while its outcome is unknown. If other messages have been stored
    /// under some of the ids, nothing is stored (`PARTLY_DUPLICATE`).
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
        let request = v1::PublishRequest {
            namespace: self.namespace(),
            stream: stream.to_owned(),
            messages: messages.into_iter().map(Into::into).collect(),
            expect: expect.into(),
            first_sent_us_ago: None,
            atomic: true,
        };
        self.publish_request(request, Repeat::ById).await
    }
}
