//! Message tracing, as used by `nats trace`. The client's node reports the first hop of a message.
//!
//! A trace lists every member of a queue group.

use std::sync::LazyLock;
use std::time::SystemTime;

use memchr::memmem::Finder;
use serde_json::json;

use super::Nats;
use super::client::{Client, Rejection};
use super::monitor::{account_id, timestamp};
use crate::bus::{LinkKind, Message, Publisher, is_valid_filter};
use crate::service::Permission;

/// Maximum number of local subscriptions in a report.
const RECEIVERS_MAX: usize = 100;
const DESTINATION_BYTES_MAX: usize = 1_024;
/// The numbers of nats-server for the kinds of connections.
const CLIENT: u8 = 0;
const ROUTE: u8 = 1;
const GATEWAY: u8 = 2;

static HEADER_PREFIX: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new("\nNats-Trace-"));

pub(super) struct Trace<'a> {
    /// The subject for the report. Empty if it is missing or invalid.
    pub destination: &'a str,
    /// The message must not be stored, delivered or executed.
    pub is_probe: bool,
}

impl<'a> Trace<'a> {
    pub fn parse(headers: &'a [u8]) -> Option<Self> {
        if headers.is_empty() {
            return None;
        }
        let start = HEADER_PREFIX.find(headers)?;
        let value = |name: &str| {
            let mut lines = headers[start..].split(|byte| *byte == b'\n');
            let value = lines.find_map(|line| line.strip_prefix(name.as_bytes()));
            value
                .and_then(|value| str::from_utf8(value.trim_ascii()).ok())
                .unwrap_or_default()
        };
        let (destination, only) = (value("Nats-Trace-Dest:"), value("Nats-Trace-Only:"));
        let is_valid = destination.len() <= DESTINATION_BYTES_MAX
            && is_valid_filter(destination)
            && !destination.contains(char::is_whitespace);
        Some(Self {
            destination: if is_valid { destination } else { "" },
            is_probe: ["1", "true", "on"].iter().any(|word| only.eq_ignore_ascii_case(word)),
        })
    }

    /// Publishes the report. `stream` is the stream that has the message's subject.
    pub fn report(
        &self,
        nats: &Nats,
        client: &Client,
        message: &Message<'_>,
        stream: Option<&str>,
        error: Option<&Rejection>,
    ) {
        if self.destination.is_empty() {
            return;
        }
        let (access, now) = (&client.access, timestamp(SystemTime::now()));
        let mut events = vec![json!({
            "type": "in",
            "kind": CLIENT,
            "cid": client.id,
            "name": client.options.name,
            "acc": account_id(&access.namespace),
            "subj": message.subject,
            "error": error.map(ToString::to_string),
        })];
        if error.is_none() {
            events.extend(stream.map(|stream| json!({ "type": "js", "stream": stream, "subject": message.subject })));
            let shows_clients = access.context.allows(Permission::Admin);
            let subscribers = nats.bus.local_subscribers(&access.namespace, message.subject, "");
            for holder in subscribers
                .iter()
                .filter_map(|subscriber| subscriber.holder())
                .take(RECEIVERS_MAX)
            {
                let mut event = json!({ "type": "eg", "kind": CLIENT, "cid": holder.client });
                if shows_clients {
                    event["name"] = json!(holder.name);
                    event["sub"] = json!(holder.filter);
                    event["queue"] = json!(holder.queue);
                }
                events.push(event);
            }
            for link in nats.bus.interested_links(&access.namespace, message.subject) {
                let kind = if link.kind == LinkKind::Route { ROUTE } else { GATEWAY };
                events.push(json!({ "type": "eg", "kind": kind, "cid": link.peer.node_id, "name": link.peer.name }));
            }
        }
        for event in &mut events {
            event["ts"] = json!(now);
        }
        let size = message.headers.len() + message.payload.len();
        let request = json!({ "header": { "Nats-Trace-Dest": [self.destination] }, "msgsize": size });
        let payload = json!({ "server": nats.server_info(), "request": request, "events": events }).to_string();
        let report = Message {
            namespace: &access.namespace,
            subject: self.destination,
            payload: payload.as_bytes(),
            ..Message::response_for(access.context.user())
        };
        nats.bus.publish_in_cluster(&report, &mut Publisher::default());
    }
}
