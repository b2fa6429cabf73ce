//! The JSON forms of messages and cursors on the short routes.

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use serde::ser::{Serialize, SerializeMap, Serializer};

use crate::wire::v1;

/// A message in the form that `mainstem sub --jsonl` prints.
pub(super) struct MessageJson<'a>(pub &'a v1::StoredMessage);

impl Serialize for MessageJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("shard", &self.0.shard)?;
        map.serialize_entry("sequence", &self.0.sequence)?;
        map.serialize_entry("time_us", &self.0.append_time_us)?;
        map.serialize_entry("append_time_us", &self.0.append_time_us)?;
        let Some(message) = &self.0.message else {
            return map.end();
        };
        map.serialize_entry("subject", &message.subject)?;
        put_bytes(&mut map, "payload", &message.payload)?;
        if let Some(key) = &message.key {
            put_bytes(&mut map, "key", key)?;
        }
        if let Some(id) = &message.message_id {
            map.serialize_entry("message_id", id)?;
        }
        if let Some(time) = &message.event_time_us {
            map.serialize_entry("event_time_us", time)?;
        }
        if !message.headers.is_empty() {
            map.serialize_entry("headers", &message.headers.iter().map(HeaderJson).collect::<Vec<_>>())?;
        }
        map.end()
    }
}

struct HeaderJson<'a>(&'a v1::Header);

impl Serialize for HeaderJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("name", &self.0.name)?;
        put_bytes(&mut map, "value", &self.0.value)?;
        map.end()
    }
}

/// Writes `bytes` under `name` if they are valid UTF-8, and otherwise under `{name}_base64`.
pub(super) fn put_bytes<M: SerializeMap>(map: &mut M, name: &str, bytes: &[u8]) -> Result<(), M::Error> {
    match str::from_utf8(bytes) {
        Ok(text) => map.serialize_entry(name, text),
        Err(_) => map.serialize_entry(&format!("{name}_base64"), &STANDARD.encode(bytes)),
    }
}

/// Encodes a cursor so that it needs no escaping in a URL.
pub(super) fn cursor_text(cursor: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(cursor)
}

pub(super) fn parse_cursor(text: &str) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(text).ok().filter(|cursor| !cursor.is_empty())
}
