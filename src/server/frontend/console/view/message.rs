//! Displays messages.

use mainstem_protocol::payloads::{self, MessageType};
use maud::{Html, html};

use super::payload::Payload;
use super::{Tone, format, ui};
use crate::wire::v1;

/// Number of payload bytes that a list shows for each message.
pub const PREVIEW_BYTES: usize = 4 << 10;
/// A decoded payload may exceed the limit on payloads by this factor.
const DECODED_GROWTH_MAX: usize = 4;

/// The part of a message that a page shows. It does not keep the message's buffers alive.
pub struct Preview {
    pub shard: u32,
    pub sequence: u64,
    pub append_time_us: u64,
    pub subject: String,
    key: Option<String>,
    message_id: Option<String>,
    event_time_us: Option<u64>,
    headers: Vec<(String, String)>,
    omitted_headers: usize,
    /// The start of the payload.
    payload: Vec<u8>,
    pub payload_bytes: usize,
    /// The payload as JSON, if it is a complete protobuf message.
    decoded: Option<String>,
}

/// Returns the shard and the sequence of each message.
pub fn positions_of(messages: &[Preview]) -> Vec<(u32, u64)> {
    Vec::from_iter(messages.iter().map(|message| (message.shard, message.sequence)))
}

impl Preview {
    /// Keeps at most `limit` bytes of the payload, and as many bytes of headers.
    pub fn new(stored: &v1::StoredMessage, limit: usize, payload_type: Option<&MessageType>) -> Self {
        let message = stored.message.clone().unwrap_or_default();
        let mut header_bytes = 0;
        let headers = message.headers.iter().take_while(|header| {
            header_bytes += header.name.len() + header.value.len();
            header_bytes <= limit
        });
        let headers: Vec<_> = headers
            .map(|header| (header.name.clone(), escaped(&header.value)))
            .collect();
        let decoded = (message.payload.len() <= limit).then(|| payloads::to_json(&message.payload, payload_type));
        Self {
            decoded: decoded
                .flatten()
                .filter(|json| json.len() <= DECODED_GROWTH_MAX * limit),
            shard: stored.shard,
            sequence: stored.sequence,
            append_time_us: stored.append_time_us,
            key: message.key.as_deref().map(escaped),
            message_id: message.message_id,
            event_time_us: message.event_time_us,
            omitted_headers: message.headers.len() - headers.len(),
            headers,
            payload: message.payload[..message.payload.len().min(limit)].to_vec(),
            payload_bytes: message.payload.len(),
            subject: message.subject,
        }
    }

    fn is_complete(&self) -> bool {
        self.payload.len() == self.payload_bytes
    }

    pub fn payload(&self) -> Payload<'_> {
        match &self.decoded {
            Some(json) => Payload::Protobuf(json),
            None => Payload::new(&self.payload, self.is_complete()),
        }
    }

    /// Returns the shard and the sequence, such as "0:17".
    pub fn position(&self) -> String {
        format!("{}:{}", self.shard, self.sequence)
    }

    /// Returns the URL of the message's own page.
    pub fn url(&self, stream_url: &str) -> String {
        format!("{stream_url}/messages/{}/{}", self.shard, self.sequence)
    }

    /// Renders the properties, the headers and the payload.
    pub fn details(&self, links: Html) -> Html {
        let payload = self.payload();
        html! {
            div.message-body {
                dl.properties {
                    (ui::property("Subject", html! { code { (self.subject) } }))
                    (ui::property("Shard", self.shard))
                    (ui::property("Sequence", self.sequence))
                    (ui::property("Stored", format::precise_time(self.append_time_us) + " UTC"))
                    @if let Some(time) = self.event_time_us {
                        (ui::property("Event time", format::precise_time(time) + " UTC"))
                    }
                    @if let Some(key) = &self.key { (ui::property("Key", html! { code { (key) } })) }
                    @if let Some(id) = &self.message_id { (ui::property("Message ID", html! { code { (id) } })) }
                    @if !self.headers.is_empty() || self.omitted_headers > 0 {
                        (ui::property("Headers", html! {
                            @for (name, value) in &self.headers { div.header.mono { span.key { (name) } ": " (value) } }
                            @if self.omitted_headers > 0 {
                                div.muted { (format::plural(self.omitted_headers as u64, "header")) " not shown" }
                            }
                        }))
                    }
                }
                div {
                    div.payload-head {
                        (ui::badge(Tone::Neutral, payload.kind()))
                        span.muted {
                            @if !self.is_complete() { "first " (format::bytes(self.payload.len() as u64)) " of " }
                            (format::bytes(self.payload_bytes as u64))
                        }
                        (links)
                    }
                    (payload.render())
                }
            }
        }
    }

    /// Renders an expandable row with `title` in its first column and `note` in its second.
    pub fn row(&self, title: &str, note: &str, is_open: bool, links: Html) -> Html {
        html! {
            details.message open[is_open] {
                summary {
                    span.subject.mono { (title) }
                    span.preview.mono { (note) }
                    span.position.mono { (self.position()) }
                    span.time { (format::precise_time(self.append_time_us)) }
                    span.size { (format::bytes(self.payload_bytes as u64)) }
                }
                (self.details(links))
            }
        }
    }
}

/// Wraps the rows of messages, with the titles of the first two columns.
pub fn list(title: &str, note: &str, rows: Html) -> Html {
    html! {
        div.messages {
            div.message-head aria-hidden="true" {
                span.subject { (title) }
                span.preview { (note) }
                span.position { "Shard:sequence" }
                span.time { "Time (UTC)" }
                span.size { "Size" }
            }
            (rows)
        }
    }
}

/// Converts bytes to text, with escapes if they are not printable.
fn escaped(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.contains(char::is_control) => text.to_owned(),
        Ok(_) | Err(_) => bytes.escape_ascii().to_string(),
    }
}
