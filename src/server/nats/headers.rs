//! NATS header blocks, and their mapping to the fields and headers of a stored message.

pub(super) mod schedule;

use std::borrow::Cow;
use std::fmt::NumBuffer;
use std::io::Write as _;

use bytes::Bytes;

use crate::model::counter::{INCREMENT, increment_of};
use crate::model::instruction::{KV_OPERATION, MARKER_REASON, TTL};
use crate::model::rollup::ROLLUP;
use crate::wire::v1;

const MESSAGE_ID: &str = "Nats-Msg-Id";
pub(super) const NATS_TTL: &str = "Nats-TTL";
const NATS_ROLLUP: &str = "Nats-Rollup";
pub(super) const NATS_INCREMENT: &str = "Nats-Incr";
/// The metadata key of a counter stream whose totals NATS clients always receive as JSON. In other streams, that applies
/// only to the increments that were published with [`NATS_INCREMENT`].
pub(super) const JSON_TOTALS_KEY: &str = "mainstem.json-totals";

#[derive(Debug, thiserror::Error)]
#[error("a header is not of the form `Name: value`, or its name or the message ID is not UTF-8")]
pub(super) struct MalformedHeader;

/// Converts a NATS message to its stored form. Headers keep their order.
pub(super) fn to_stored(subject: &str, block: &[u8], payload: Bytes) -> Result<v1::Message, MalformedHeader> {
    let mut message = v1::Message {
        subject: subject.to_owned(),
        payload,
        ..v1::Message::default()
    };
    let lines = block.split(|byte| *byte == b'\n').skip(1).map(<[u8]>::trim_ascii);
    let text = |bytes| str::from_utf8(bytes).map_err(|_| MalformedHeader);
    for line in lines.filter(|line| !line.is_empty()) {
        let colon = memchr::memchr(b':', line).ok_or(MalformedHeader)?;
        let (name, value) = match (text(&line[..colon])?, line[colon + 1..].trim_ascii_start()) {
            (MESSAGE_ID, id) if message.message_id.is_none() && !id.is_empty() => {
                message.message_id = Some(text(id)?.to_owned());
                continue;
            }
            // A TTL of zero or `never` means that the message has none.
            (NATS_TTL, ttl) if !matches!(ttl, b"0" | b"0s") && !is_never(ttl) => (TTL, ttl),
            (NATS_ROLLUP, b"sub") => (ROLLUP, &b"subject"[..]),
            (NATS_ROLLUP, scope) => (ROLLUP, scope),
            other => other,
        };
        message.headers.push(v1::Header {
            name: name.to_owned(),
            value: Bytes::copy_from_slice(value),
        });
    }
    Ok(message)
}

pub(super) fn is_never(ttl: &[u8]) -> bool {
    ttl.eq_ignore_ascii_case(b"never")
}

/// Returns the first value of a header. Invalid UTF-8 is returned as an empty value.
pub(super) fn value<'a>(message: &'a v1::Message, name: &str) -> Option<&'a str> {
    let header = message.headers.iter().find(|header| header.name == name)?;
    Some(str::from_utf8(&header.value).unwrap_or_default())
}

/// Replaces all values of a header.
pub(super) fn set(message: &mut v1::Message, name: &str, value: String) {
    message.headers.retain(|header| !header.name.eq_ignore_ascii_case(name));
    message.headers.push(v1::Header {
        name: name.to_owned(),
        value: value.into(),
    });
}

/// Returns the headers and the payload that NATS clients receive for a stored message.
pub(super) fn render<'a>(spec: &v1::StreamSpec, stored: &'a v1::StoredMessage) -> (HeaderBlock, Cow<'a, [u8]>) {
    let Some(message) = &stored.message else {
        return Default::default();
    };
    let (mut block, mut payload) = (HeaderBlock::of(message), Cow::Borrowed(&message.payload[..]));
    let has_nats_increment = value(message, NATS_INCREMENT).is_some();
    if let Some(increment) = value(message, INCREMENT)
        && (has_nats_increment || spec.metadata.contains_key(JSON_TOTALS_KEY))
        && let Some(total) = increment_of(&message.payload)
    {
        payload = Cow::Owned(format!(r#"{{"val":"{total}"}}"#).into_bytes());
        if !has_nats_increment {
            block = block.with(NATS_INCREMENT, increment);
        }
    }
    if let Some(next) = schedule::next_delivery(message, stored.append_time_us) {
        block = block.with(schedule::NEXT, next);
    }
    (block, payload)
}

/// Builds a header block. A block without a status or any header is empty.
#[derive(Default)]
pub(super) struct HeaderBlock(Vec<u8>);

impl HeaderBlock {
    /// Starts a block with a status, such as `404 No Messages`.
    pub fn status(status: &str) -> Self {
        let mut block = Self(b"NATS/1.0 ".to_vec());
        block.escape(status.as_bytes(), b"\r\n");
        block.0.extend_from_slice(b"\r\n");
        block
    }

    /// Returns a heartbeat that reports missed deliveries. The client of an ordered consumer then recreates the consumer
    /// immediately, instead of after two missed heartbeats.
    pub fn sequence_gap() -> Self {
        Self::status("100 Idle Heartbeat")
            .with_number("Nats-Last-Consumer", 1 << 52)
            .with_number("Nats-Last-Stream", 0)
    }

    /// Starts a block with the headers of a stored message.
    pub fn of(message: &v1::Message) -> Self {
        let mut block = Self::default();
        if let Some(id) = &message.message_id {
            block = block.with(MESSAGE_ID, id);
        }
        let role = schedule::Role::of(message);
        for header in &message.headers {
            block = match (header.name.as_str(), &header.value[..]) {
                (name, _) if role.hides(name) => block,
                (INCREMENT, _) if value(message, NATS_INCREMENT).is_some() => block,
                (TTL, ttl) => block.with(NATS_TTL, ttl),
                (ROLLUP, b"subject") => block.with(NATS_ROLLUP, "sub"),
                (ROLLUP, scope) => block.with(NATS_ROLLUP, scope),
                // Without the operation, nats-py returns the marker as an empty value.
                (MARKER_REASON, _) => block.with("Nats-Marker-Reason", "MaxAge").with(KV_OPERATION, "PURGE"),
                (name, value) => block.with(name, value),
            };
        }
        block
    }

    pub fn with(mut self, name: &str, value: impl AsRef<[u8]>) -> Self {
        if self.0.is_empty() {
            self.0.extend_from_slice(b"NATS/1.0\r\n");
        }
        self.escape(name.as_bytes(), b"\r\n\t :");
        self.0.extend_from_slice(b": ");
        self.escape(value.as_ref(), b"\r\n");
        self.0.extend_from_slice(b"\r\n");
        self
    }

    pub fn with_number(self, name: &str, value: u64) -> Self {
        self.with(name, value.format_into(&mut NumBuffer::new()))
    }

    /// Percent-encodes reserved bytes and invalid UTF-8, which gRPC clients can store.
    fn escape(&mut self, text: &[u8], reserved: &[u8]) {
        let is_utf8 = str::from_utf8(text).is_ok();
        for byte in text {
            if reserved.contains(byte) || !(is_utf8 || byte.is_ascii()) {
                // Writing to a vector cannot fail.
                let _ = write!(self.0, "%{byte:02X}");
            } else {
                self.0.push(*byte);
            }
        }
    }

    pub fn finish(mut self) -> Vec<u8> {
        if !self.0.is_empty() {
            self.0.extend_from_slice(b"\r\n");
        }
        self.0
    }
}
