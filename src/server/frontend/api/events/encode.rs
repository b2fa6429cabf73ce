//! Encodes the frames of a session in the `text/event-stream` format.

use std::io;
use std::ops::Range;

use bytes::Bytes;
use serde::ser::{Serialize, SerializeMap as _, Serializer};
use serde_json::json;

use crate::api::ApiError;
use crate::api::json::{MessageJson, cursor_text, put_bytes};
use crate::base::reason;
use crate::wire::v1;

/// The event ID that restarts a watch. With an empty ID, the client would resume from the cursor in its URL instead.
pub(super) const RESET_ID: &str = "reset";
/// The reconnection delay is random, so that the clients of a failed node do not all reconnect simultaneously.
const RETRY_DELAY_MS: Range<u32> = 500..1500;
/// Enough for an event with one small message.
const INITIAL_CAPACITY: usize = 512;
/// Errors after which a watcher's values may be outdated. A missing bucket can be recreated or restored.
const WATCH_RESET_REASONS: [reason::Reason; 5] = [
    reason::WATCH_EXPIRED,
    reason::BAD_CURSOR,
    reason::STREAM_NOT_FOUND,
    reason::STREAM_REMOVED,
    reason::STREAM_RESTORING,
];

/// A response of a session.
pub(super) trait Frame: Send + 'static {
    /// Returns the position after this frame.
    fn cursor(&self) -> &[u8];

    fn write(&self, id: &str, events: &mut Events);

    /// Returns true if the client recovers from `error` by starting again without its cursor.
    fn resets_after(error: &ApiError) -> bool;
}

impl Frame for v1::TailResponse {
    fn cursor(&self) -> &[u8] {
        &self.cursor
    }

    fn write(&self, id: &str, events: &mut Events) {
        // The cursor follows the last message, so the messages must share one event.
        if !self.messages.is_empty() {
            events.data(id, &self.messages.iter().map(MessageJson).collect::<Vec<_>>());
        }
        if let Some(gap) = &self.truncated {
            events.named(
                "truncated",
                id,
                &json!({"shard": gap.shard, "from": gap.from, "to": gap.to}),
            );
        }
        if self.caught_up {
            events.named("caught_up", id, &json!({}));
        }
    }

    fn resets_after(_: &ApiError) -> bool {
        false
    }
}

impl Frame for v1::WatchKeysResponse {
    fn cursor(&self) -> &[u8] {
        &self.cursor
    }

    fn write(&self, id: &str, events: &mut Events) {
        if !self.entries.is_empty() {
            events.data(id, &self.entries.iter().map(EntryJson).collect::<Vec<_>>());
        }
        if self.caught_up {
            events.named("caught_up", id, &json!({}));
        }
    }

    fn resets_after(error: &ApiError) -> bool {
        WATCH_RESET_REASONS.into_iter().any(|reason| error.is(reason))
    }
}

struct EntryJson<'a>(&'a v1::KeyEntry);

impl Serialize for EntryJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("key", &self.0.key)?;
        put_bytes(&mut map, "value", &self.0.value)?;
        map.serialize_entry("revision", &self.0.revision)?;
        map.serialize_entry("time_us", &self.0.time_us)?;
        map.serialize_entry("deleted", &self.0.deleted)?;
        map.end()
    }
}

/// Escapes all other characters, because some clients decode events as Latin-1, or split them at Unicode line breaks.
struct Ascii;

impl serde_json::ser::Formatter for Ascii {
    fn write_string_fragment<W: ?Sized + io::Write>(&mut self, writer: &mut W, text: &str) -> io::Result<()> {
        if text.is_ascii() {
            return writer.write_all(text.as_bytes());
        }
        text.encode_utf16().try_for_each(|unit| match unit {
            ..0x80 => writer.write_all(&[unit as u8]),
            _ => write!(writer, "\\u{unit:04x}"),
        })
    }
}

/// Events that are sent together.
pub(super) struct Events(Vec<u8>);

impl Events {
    /// The first event. Its ID lets a client resume before it has received any message.
    pub fn opened(cursor: &[u8]) -> Self {
        let mut events = Self::with_retry_delay();
        events.named("opened", &cursor_text(cursor), &json!({}));
        events
    }

    pub fn of(frame: &impl Frame) -> Self {
        let (mut events, id) = (Self(Vec::with_capacity(INITIAL_CAPACITY)), cursor_text(frame.cursor()));
        frame.write(&id, &mut events);
        if events.0.is_empty() {
            // Browsers dispatch no event without data. Other clients do, and would take an unnamed one for messages.
            events.field("event", "heartbeat");
            events.field("id", &id);
            events.0.push(b'\n');
        }
        events
    }

    /// `id` repeats the client's position, because some clients forget it after an event without one.
    pub fn error(error: &ApiError, id: &str) -> Self {
        let mut events = Self::with_retry_delay();
        events.named("error", id, error);
        events
    }

    pub fn reset(cause: &ApiError) -> Self {
        let mut events = Self::with_retry_delay();
        events.named("reset", RESET_ID, cause);
        events
    }

    pub fn into_bytes(self) -> Bytes {
        self.0.into()
    }

    fn with_retry_delay() -> Self {
        Self(format!("retry: {}\n", rand::random_range(RETRY_DELAY_MS)).into_bytes())
    }

    fn named(&mut self, name: &str, id: &str, data: &impl Serialize) {
        self.field("event", name);
        self.data(id, data);
    }

    fn field(&mut self, name: &str, value: &str) {
        for part in [name, ": ", value, "\n"] {
            self.0.extend_from_slice(part.as_bytes());
        }
    }

    /// Ends an event. JSON escapes line breaks, so a payload cannot add fields.
    ///
    /// The ID comes last, because some clients store it immediately, and would skip data that a broken connection cuts off.
    fn data(&mut self, id: &str, data: &impl Serialize) {
        self.0.extend_from_slice(b"data: ");
        data.serialize(&mut serde_json::Serializer::with_formatter(&mut self.0, Ascii))
            .expect("all map keys are strings");
        self.0.push(b'\n');
        if !id.is_empty() {
            self.field("id", id);
        }
        self.0.push(b'\n');
    }
}
