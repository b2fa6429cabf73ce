//! Stores the messages that a client publishes on a stream's subjects, and sends their acks.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use serde_json::json;

use super::error::{ApiError, ApiResult};
use super::json::limit;
use super::stream_config::StreamConfig;
use super::{Caller, Upstream, regions};
use crate::base::metric_names::NATS_REJECTED_PUBLISHES_TOTAL;
use crate::base::reason;
use crate::bus::{Envelope, EnvelopeKind, Message};
use crate::model::StreamId;
use crate::model::instruction::TTL;
use crate::model::rollup::ROLLUP;
use crate::nats::headers::{self, HeaderBlock};
use crate::service::{Append, Receipt, ServiceError, StreamView};
use crate::wire::v1;

/// Maximum number of streams whose settings a connection keeps between two reads.
const CACHED_STREAMS_MAX: usize = 64;
/// The headers of unsupported features, by prefix.
const REJECTED_HEADERS: [&str; 5] = [
    "Nats-Expected-Last-Msg-Id",
    "Nats-Incr",
    "Nats-Batch-",
    "Nats-Schedule",
    "Nats-Required-Api-Level",
];

pub(in crate::nats) struct PublishReceipt {
    caller: Arc<Caller>,
    /// Empty if the client needs no ack.
    reply: Box<str>,
    /// The ID of the publish in its tunnel, if it has one.
    id: u64,
}

impl PublishReceipt {
    fn reject(&self, stream: &StreamView, error: &ApiError) {
        if let Upstream::Tunnel(outbox) = &self.caller.upstream {
            return regions::reject(outbox, self.id, error);
        }
        metrics::counter!(NATS_REJECTED_PUBLISHES_TOTAL).increment(1);
        let Caller { nats, client, .. } = &*self.caller;
        if error.is_temporary() && client.options.no_responders == Some(true) {
            return nats.respond(&client.access.namespace, &self.reply, HeaderBlock::status("503"), &[]);
        }
        let response = json!({ "error": error, "stream": stream.spec.name, "seq": 0 });
        self.caller.respond(&self.reply, response.to_string().as_bytes());
    }
}

impl Receipt for PublishReceipt {
    fn redirect(self, stream: &StreamView, message: &v1::Message, error: &ServiceError) {
        let Some(writer) = self
            .caller
            .nats
            .remote_writer(&stream.spec.namespace, &stream.spec.name)
        else {
            return self.complete(stream, Err(error));
        };
        match &self.caller.upstream {
            Upstream::Client(forwarder) => forwarder.resubmit(&stream.spec.name, message, &self.reply),
            Upstream::Tunnel(outbox) => Envelope::new(EnvelopeKind::Redirect, self.id)
                .with_note(&writer)
                .send(outbox),
        }
    }

    fn complete(self, stream: &StreamView, outcome: Result<&v1::MessageAck, &ServiceError>) {
        let limits = stream.spec.limits.unwrap_or_default();
        match outcome {
            Ok(ack) => {
                let end = if ack.duplicate { r#","duplicate":true}"# } else { "}" };
                // Stream names need no escaping.
                let response = [
                    r#"{"stream":""#,
                    &stream.spec.name,
                    r#"","seq":"#,
                    itoa::Buffer::new().format(ack.sequence),
                    end,
                ]
                .concat();
                let Upstream::Tunnel(outbox) = &self.caller.upstream else {
                    return self.caller.respond(&self.reply, response.as_bytes());
                };
                // The other cluster needs the outcome even if its client does not.
                let payload = if self.reply.is_empty() {
                    &[][..]
                } else {
                    response.as_bytes()
                };
                Envelope::new(EnvelopeKind::Response, self.id)
                    .with_message(Message {
                        payload,
                        ..Message::default()
                    })
                    .send(outbox);
            }
            Err(error) if error.reason == reason::STREAM_FULL => {
                let unit = match (limits.max_messages, limits.max_bytes) {
                    (Some(_), Some(_)) => "messages or bytes",
                    (Some(_), None) => "messages",
                    (None, _) => "bytes",
                };
                self.reject(stream, &ApiError::new(503, 10077, format!("maximum {unit} exceeded")));
            }
            Err(error) => self.reject(stream, &error.clone().into()),
        }
    }
}

/// A stream, and the messages for it in the current read.
struct Target {
    stream: Arc<StreamView>,
    config: StreamConfig,
    appends: Vec<Append<PublishReceipt>>,
}

impl Target {
    fn convert(&self, message: &Message<'_>) -> ApiResult<(v1::Message, Option<Box<v1::Expectation>>)> {
        if limit(self.config.max_msg_size)
            .is_some_and(|max| (message.headers.len() + message.payload.len()) as u64 > max)
        {
            return Err(ApiError::too_large());
        }
        let payload = Bytes::copy_from_slice(message.payload);
        let stored = headers::to_stored(message.subject, message.headers, payload).map_err(ApiError::bad_request)?;
        let (mut expect, mut subject) = (v1::Expectation::default(), None);
        for v1::Header { name, value } in &stored.headers {
            let text = String::from_utf8_lossy(value);
            let sequence = || {
                text.parse()
                    .map_err(|_| ApiError::bad_request(format!("{name} must be a sequence")))
            };
            match name.as_str() {
                "Nats-Expected-Stream" if text != self.config.name => {
                    return Err(ApiError::new(400, 10060, "expected stream does not match"));
                }
                "Nats-Expected-Last-Sequence" => expect.last_sequence = Some(sequence()?),
                "Nats-Expected-Last-Subject-Sequence" => {
                    expect.subject = Some(v1::SubjectExpectation {
                        subject: stored.subject.clone(),
                        last_sequence: sequence()?,
                    })
                }
                "Nats-Expected-Last-Subject-Sequence-Subject" => subject = Some(text.into_owned()),
                TTL if !self.config.allow_msg_ttl => {
                    return Err(ApiError::new(400, 10166, "per-message TTL is disabled"));
                }
                TTL if text.eq_ignore_ascii_case("never") => {
                    return Err(ApiError::new(400, 10165, "Nats-TTL: never is not supported"));
                }
                ROLLUP if !self.config.allow_rollup_hdrs => {
                    return Err(ApiError::new(500, 10111, "rollup not permitted"));
                }
                _ if REJECTED_HEADERS.iter().any(|prefix| name.starts_with(prefix)) => {
                    return Err(ApiError::bad_request(format!("the header {name} is not supported")));
                }
                _ => {}
            }
        }
        if let Some(subject) = subject {
            let missing = || ApiError::bad_request("the header Nats-Expected-Last-Subject-Sequence is missing");
            expect.subject.as_mut().ok_or_else(missing)?.subject = subject;
        }
        Ok((
            stored,
            (expect.last_sequence.is_some() || expect.subject.is_some()).then(|| Box::new(expect)),
        ))
    }
}

#[derive(Default)]
pub(super) struct Publishes(BTreeMap<StreamId, Box<Target>>);

impl Publishes {
    pub fn add(&mut self, caller: &Arc<Caller>, stream: Arc<StreamView>, message: &Message<'_>, id: u64) {
        let new = || {
            Box::new(Target {
                stream: stream.clone(),
                config: StreamConfig::of(&stream.spec),
                appends: Vec::new(),
            })
        };
        let target = self.0.entry(stream.id).or_insert_with(new);
        if !Arc::ptr_eq(&target.stream, &stream) {
            (target.config, target.stream) = (StreamConfig::of(&stream.spec), stream);
        }
        let reply = if target.config.no_ack { "" } else { message.reply };
        let receipt = PublishReceipt {
            caller: caller.clone(),
            reply: reply.into(),
            id,
        };
        match target.convert(message) {
            Ok((message, expect)) => target.appends.push(Append {
                message,
                expect,
                receipt,
            }),
            Err(error) => receipt.reject(&target.stream, &error),
        }
    }

    pub async fn flush(&mut self, caller: &Caller) {
        for target in self.0.values_mut() {
            if !target.appends.is_empty() {
                let appends = std::mem::take(&mut target.appends);
                caller
                    .nats
                    .appender
                    .append(&caller.client.access.context, &target.stream, appends)
                    .await;
            }
        }
        if self.0.len() > CACHED_STREAMS_MAX {
            self.0.clear();
        }
    }
}
