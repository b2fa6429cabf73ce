//! Message types and publish preconditions.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;

use crate::model::batch::RecordFields;
use crate::model::rollup::{ROLLUP, Rollup};
use crate::model::schedule::When;
use crate::model::{TimeUs, instruction, micros, schedule};
use crate::wire::v1;

/// A message to publish.
///
/// ```
/// # use mainstem_protocol::message::Message;
/// let message = Message::new("orders.eu.17", "two boxes")
///     .with_key("customer-4")
///     .with_message_id("order-17-created")
///     .with_header("content-type", "text/plain");
/// assert_eq!(message.subject, "orders.eu.17");
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Message {
    /// The subject: 1 to 2,048 bytes, with tokens separated by `.` and no wildcards.
    pub subject: String,
    /// The message body.
    pub payload: Bytes,
    /// Partition key, 1–1,024 bytes; required on a stream partitioned by key.
    pub key: Option<Bytes>,
    /// The deduplication ID, 1 to 255 bytes.
    ///
    /// A shard does not store a second message with the same ID within the stream's deduplication window. Deduplication
    /// is per shard, and messages with different subjects or keys may map to different shards.
    pub message_id: Option<String>,
    /// An application-defined timestamp, in microseconds since the Unix epoch.
    pub event_time_us: Option<u64>,
    /// Up to 64 headers. Names may repeat.
    pub headers: Vec<(String, Bytes)>,
}

impl Message {
    /// Creates a message with a subject and a payload.
    pub fn new(subject: impl Into<String>, payload: impl Into<Bytes>) -> Self {
        Message {
            subject: subject.into(),
            payload: payload.into(),
            ..Message::default()
        }
    }

    /// Sets the partition key.
    pub fn with_key(mut self, key: impl Into<Bytes>) -> Self {
        self.key = Some(key.into());
        self
    }

    /// Sets the deduplication ID.
    pub fn with_message_id(mut self, id: impl Into<String>) -> Self {
        self.message_id = Some(id.into());
        self
    }

    /// Appends a header.
    pub fn with_header(mut self, name: impl Into<String>, value: impl Into<Bytes>) -> Self {
        self.headers.push((name.into(), value.into()));
        self
    }

    /// Sets a TTL of at least 100 ms, after which the message expires. The stream must have `allow_ttl` enabled.
    pub fn with_ttl(self, ttl: Duration) -> Self {
        self.with_header(instruction::TTL, instruction::span_text(micros(ttl)))
    }

    /// Schedules the message for delivery after `delay`. The stream must have `allow_schedules` enabled.
    ///
    /// The stream stores the scheduled message, and delivers it to consumers as a new message when it is due.
    pub fn with_delay(self, delay: Duration) -> Self {
        self.with_schedule(When::In(micros(delay)))
    }

    /// Schedules the message for delivery at `time`, or immediately if that time has passed. See
    /// [`with_delay`](Self::with_delay).
    pub fn with_delivery_at(self, time: SystemTime) -> Self {
        let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
        self.with_schedule(When::At(micros(since)))
    }

    /// Schedules the message for repeated delivery, at an interval of at least 1 s. Requires a
    /// [target](Self::with_target).
    ///
    /// The schedule ends when the message is deleted or is replaced by another message on the same subject.
    pub fn with_interval(self, every: Duration) -> Self {
        self.with_schedule(When::Every(micros(every)))
    }

    /// Like [`with_interval`](Self::with_interval), but the intervals are counted from `start`, as for "daily at 09:00 UTC". If `start`
    /// has passed, the first delivery is at the next whole interval after it.
    pub fn with_interval_from(self, every: Duration, start: SystemTime) -> Self {
        self.with_schedule(When::EveryFrom {
            interval_us: micros(every),
            start_us: micros(start.duration_since(UNIX_EPOCH).unwrap_or_default()),
        })
    }

    /// Sets the subject on which a scheduled message is delivered. It must map to the same shard as the message's own
    /// subject.
    ///
    /// The message's own subject then identifies the schedule. If several scheduled messages share that subject, only
    /// the last one is delivered.
    pub fn with_target(self, subject: impl Into<String>) -> Self {
        self.with_header(schedule::TARGET, subject.into())
    }

    fn with_schedule(self, when: When) -> Self {
        self.with_header(schedule::SCHEDULE, when.to_string())
    }

    /// Makes the message replace all earlier messages on its subject, or in the stream. The stream must have
    /// `allow_rollup` enabled.
    pub fn with_rollup(self, rollup: Rollup) -> Self {
        self.with_header(ROLLUP, rollup.text())
    }

    /// Sets the application-defined timestamp, in microseconds since the Unix epoch.
    pub fn with_event_time_us(mut self, time: u64) -> Self {
        self.event_time_us = Some(time);
        self
    }

    /// Calls `f` with the message's fields, borrowed for batch encoding. Allocates only for headers.
    #[doc(hidden)]
    pub fn with_fields<T>(&self, f: impl FnOnce(&RecordFields<'_>) -> T) -> T {
        let headers: Vec<(&str, &[u8])> = self.headers.iter().map(|(n, v)| (n.as_str(), &v[..])).collect();
        f(&RecordFields {
            subject: &self.subject,
            key: self.key.as_deref(),
            message_id: self.message_id.as_deref(),
            event_time: self.event_time_us.map(TimeUs::new),
            headers: &headers,
            payload: &self.payload,
        })
    }
}

impl From<Message> for v1::Message {
    fn from(m: Message) -> Self {
        v1::Message {
            subject: m.subject,
            payload: m.payload,
            headers: m
                .headers
                .into_iter()
                .map(|(name, value)| v1::Header { name, value })
                .collect(),
            key: m.key,
            message_id: m.message_id,
            event_time_us: m.event_time_us,
        }
    }
}

impl From<v1::Message> for Message {
    fn from(m: v1::Message) -> Self {
        Message {
            subject: m.subject,
            payload: m.payload,
            key: m.key,
            message_id: m.message_id,
            event_time_us: m.event_time_us,
            headers: m.headers.into_iter().map(|h| (h.name, h.value)).collect(),
        }
    }
}

/// A message as stored in a shard.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StoredMessage {
    /// Index of the shard in the stream.
    pub shard: u32,
    /// The sequence number within the shard, starting at 1.
    pub sequence: u64,
    /// The append time, in microseconds since the Unix epoch.
    pub append_time_us: u64,
    /// The subject.
    pub subject: String,
    /// The message body.
    pub payload: Bytes,
    /// The partition key.
    pub key: Option<Bytes>,
    /// The deduplication ID.
    pub message_id: Option<String>,
    /// The application-defined timestamp, in microseconds since the Unix epoch.
    pub event_time_us: Option<u64>,
    /// The headers in their original order. Names may repeat.
    pub headers: Vec<(String, Bytes)>,
}

impl From<v1::StoredMessage> for StoredMessage {
    fn from(stored: v1::StoredMessage) -> Self {
        let m = Message::from(stored.message.unwrap_or_default());
        StoredMessage {
            shard: stored.shard,
            sequence: stored.sequence,
            append_time_us: stored.append_time_us,
            subject: m.subject,
            payload: m.payload,
            key: m.key,
            message_id: m.message_id,
            event_time_us: m.event_time_us,
            headers: m.headers,
        }
    }
}

/// A precondition for a publish.
///
/// If it fails, no message is stored, and the error's field `actual` holds the actual value.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Expect {
    /// The expected last sequence of the shard. 0 means that the shard has never stored a message.
    pub last_sequence: Option<u64>,
    /// A subject and the expected sequence of its last message. 0 means that the subject has no retained message.
    pub subject_last_sequence: Option<(String, u64)>,
}

impl Expect {
    /// Requires the shard's last sequence to equal `sequence`.
    pub fn last_sequence(sequence: u64) -> Self {
        Expect {
            last_sequence: Some(sequence),
            ..Expect::default()
        }
    }

    /// Requires the last message on `subject` to have this sequence.
    pub fn subject_last_sequence(subject: impl Into<String>, sequence: u64) -> Self {
        Expect {
            subject_last_sequence: Some((subject.into(), sequence)),
            ..Expect::default()
        }
    }
}

impl From<Expect> for v1::Expectation {
    fn from(e: Expect) -> Self {
        v1::Expectation {
            last_sequence: e.last_sequence,
            subject: e
                .subject_last_sequence
                .map(|(subject, last_sequence)| v1::SubjectExpectation { subject, last_sequence }),
            subjects: Vec::new(),
        }
    }
}
