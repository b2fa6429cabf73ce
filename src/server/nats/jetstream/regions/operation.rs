//! An operation that a connection has passed to its forwarder. It is kept until its outcome is known, because another
//! cluster may redirect it.

use std::sync::Arc;

use serde_json::json;
use tokio::time::Instant;

use super::call::{Call, Kind};
use super::forwarder::{Charge, Forwarder};
use crate::bus::{Envelope, EnvelopeKind, Message};
use crate::client::Rejection;
use crate::headers::HeaderBlock;
use crate::jetstream::api::check_size;
use crate::jetstream::delivery::Pull;
use crate::jetstream::error::ApiError;
use crate::jetstream::publish::record_rejection;

/// Approximate memory of an operation besides its content.
const OVERHEAD_BYTES: usize = 256;

/// The destination of an operation. A connection's publishes to one stream share it.
pub(super) struct Route {
    pub call: Call,
    /// The cluster that the client has selected.
    pub domain: Option<Arc<str>>,
}

pub(super) struct Operation {
    /// Orders the operations of a connection. The forwarder's task assigns it.
    pub id: u64,
    pub route: Arc<Route>,
    /// The cluster that the last redirect has named.
    pub redirect: Option<Arc<str>>,
    pub subject: String,
    pub reply: String,
    headers: Vec<u8>,
    payload: Vec<u8>,
    /// The unused part of a pull request.
    pub pull: Option<Box<Pull>>,
    /// The pull request has followed a failover, so only its unused part may be sent.
    is_rerouted: bool,
    /// The user may not publish the subject in this cluster.
    pub is_denied_locally: bool,
    pub queued: Instant,
    pub charge: Charge,
}

impl Operation {
    pub fn new(forwarder: &Arc<Forwarder>, route: Arc<Route>, message: &Message<'_>) -> Self {
        let body = route
            .call
            .pull_request(message.payload)
            .filter(|body| check_size(body).is_ok());
        let pull = body.and_then(|body| {
            let inbox = forwarder.nats.bus.inbox_filter(message.namespace, message.reply);
            Pull::parse(String::new(), inbox, body).ok()
        });
        let bytes = message.subject.len() + message.reply.len() + message.headers.len() + message.payload.len();
        Self {
            id: 0,
            route,
            redirect: None,
            subject: message.subject.to_owned(),
            reply: message.reply.to_owned(),
            headers: message.headers.to_vec(),
            payload: message.payload.to_vec(),
            pull: pull.map(Box::new),
            is_rerouted: false,
            is_denied_locally: false,
            queued: Instant::now(),
            charge: Charge::new(forwarder, bytes + OVERHEAD_BYTES),
        }
    }

    pub fn is_publish(&self) -> bool {
        self.route.call.kind == Kind::Publish
    }

    pub fn message(&self) -> Message<'_> {
        Message {
            namespace: &self.charge.forwarder.client.access.namespace,
            subject: &self.subject,
            reply: &self.reply,
            headers: &self.headers,
            payload: &self.payload,
            ..Message::default()
        }
    }

    /// Responses refer to the operation's ID, so the frame only indicates whether there is a reply subject.
    pub fn envelope(&self, is_first: bool) -> Envelope<'_> {
        Envelope {
            kind: if self.is_publish() {
                EnvelopeKind::Publish
            } else {
                EnvelopeKind::Request
            },
            id: self.id,
            has_domain: self.route.domain.is_some(),
            is_first,
            message: Message {
                namespace: "",
                reply: if self.reply.is_empty() { "" } else { "_" },
                ..self.message()
            },
            note: "",
        }
    }

    /// Counts a response. Returns `true` if it is the last one.
    pub fn record(&mut self, response: &Message<'_>) -> bool {
        let Some(pull) = &mut self.pull else { return true };
        if response.stream.is_empty() {
            return !response.headers.starts_with(b"NATS/1.0 100");
        }
        let size =
            response.stored_subject.len() + response.reply.len() + response.headers.len() + response.payload.len();
        pull.messages = pull.messages.saturating_sub(1);
        pull.bytes = pull.bytes.map(|bytes| bytes.saturating_sub(size as u64));
        matches!((pull.messages, pull.bytes), (_, Some(0)) | (0, None))
    }

    /// Directs a pull request to its stream's new writer. Its earlier wait does not count towards the retry timeouts.
    pub fn reroute(&mut self, writer: &str) {
        self.redirect = Some(writer.into());
        self.is_rerouted = true;
        self.queued = Instant::now();
    }

    /// Reduces a rerouted pull request to its unused part. Returns `false` if it has expired or was abandoned.
    pub fn refresh_pull(&mut self) -> bool {
        let (Some(pull), true) = (&self.pull, self.is_rerouted) else {
            return true;
        };
        self.payload = pull.remainder();
        let forwarder = &self.charge.forwarder;
        pull.end(Instant::now(), false).is_none()
            && pull.has_subscriber(&forwarder.nats.bus, &forwarder.client.access.namespace)
    }

    /// Ends a pull request as if it had expired, which makes every client send a new one.
    pub fn expire(&self) {
        if let Some(pull) = &self.pull {
            self.charge
                .forwarder
                .account()
                .respond(&self.reply, pull.expired(), &[]);
        }
    }

    /// Reports an error in the form that clients expect for this kind of operation.
    pub fn fail(&self, error: &ApiError) {
        let (forwarder, call) = (&self.charge.forwarder, &self.route.call);
        let account = forwarder.account();
        let status = |code: u16| account.respond(&self.reply, HeaderBlock::status(&format!("{code} {error}")), &[]);
        let mut response = json!({ "error": error });
        if self.is_publish() {
            record_rejection(&account.access.namespace, &call.stream, &self.reply, error);
            if self.is_denied_locally && error.code == 403 {
                forwarder
                    .client
                    .send_error(Rejection::PublishDenied(self.subject.clone()));
            }
            let stream = if self.is_denied_locally {
                ""
            } else {
                call.stream.as_str()
            };
            (response["stream"], response["seq"]) = (json!(stream), json!(0));
        } else if self.pull.is_some() {
            // A worker must keep pulling while the local copy may still be promoted.
            let has_copy = account
                .service()
                .stream_for_name(&account.access.namespace, &call.stream)
                .is_some();
            return match error.code {
                503 if has_copy => self.expire(),
                503 => status(503),
                _ => status(400),
            };
        } else if call.kind == Kind::Ack {
            // Some clients take any response as a confirmation.
            return;
        } else if self.subject.starts_with("$JS.API.DIRECT.") {
            return status(error.code);
        }
        account.respond(&self.reply, HeaderBlock::default(), response.to_string().as_bytes());
    }
}
