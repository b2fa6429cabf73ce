//! Stores the messages that a client publishes on a stream's subjects, and sends their acks.

mod atomic;
pub(super) mod convert;
mod fast;

use std::collections::BTreeMap;
use std::fmt::NumBuffer;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::oneshot;

use self::atomic::AtomicBatches;
use self::convert::Publish;
use self::fast::FastBatches;
pub(super) use self::fast::is_fast_batch;
use super::error::{ApiError, ApiResult};
use super::stream_config::StreamConfig;
use super::{Caller, Upstream, regions};
use crate::base::metric_names::{NATS_REJECTED_PUBLISHES_TOTAL, NATS_UNSTORED_MESSAGES_TOTAL};
use crate::base::reason;
use crate::bus::{Envelope, EnvelopeKind, Message};
use crate::headers::{self, HeaderBlock};
use crate::model::StreamId;
use crate::service::{Append, Receipt, ServiceError, StreamView};
use crate::wire::v1;

/// Maximum number of streams whose settings a connection keeps between two reads.
const CACHED_STREAMS_MAX: usize = 64;
/// Maximum number of a connection's open atomic batches, and of its open fast batches.
const OPEN_BATCHES_MAX: usize = 50;
const BATCH_ID_BYTES_MAX: usize = 64;
/// Time without a message after which a batch is abandoned.
const BATCH_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The default cluster name. Acks omit it, like those of a nats-server without a domain.
pub(super) const DEFAULT_DOMAIN: &str = "mainstem";
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Counts a failed publish. Also logs it if the publisher receives no error.
pub(super) fn record_rejection(namespace: &str, stream: &str, reply: &str, error: &ApiError) {
    /// The time of the last warning, and the number of failures since.
    static WARNED: Mutex<(Option<Instant>, u64)> = Mutex::new((None, 0));
    metrics::counter!(NATS_REJECTED_PUBLISHES_TOTAL).increment(1);
    if !reply.is_empty() {
        return;
    }
    metrics::counter!(NATS_UNSTORED_MESSAGES_TOTAL).increment(1);
    let mut warned = WARNED.lock();
    if warned.0.is_some_and(|at| at.elapsed() < WARNING_INTERVAL) {
        warned.1 += 1;
        return;
    }
    let (_, suppressed) = std::mem::replace(&mut *warned, (Some(Instant::now()), 0));
    drop(warned);
    tracing::warn!(namespace, stream, %error, suppressed, "cannot store a NATS message that requested no ack");
}

fn store_error(stream: &StreamView, error: &ServiceError) -> ApiError {
    match error.reason {
        reason::STREAM_FULL => {
            let limits = stream.spec.limits.unwrap_or_default();
            let unit = match (limits.max_messages, limits.max_bytes) {
                (Some(_), Some(_)) => "messages or bytes",
                (Some(_), None) => "messages",
                (None, _) => "bytes",
            };
            ApiError::new(503, 10077, format!("maximum {unit} exceeded"))
        }
        reason::EXPECTATION_FAILED if error.actual.is_none() => {
            ApiError::new(400, 10070, format!("wrong last msg ID: {}", error.message))
        }
        reason::PARTLY_DUPLICATE => atomic::duplicate(),
        _ => error.clone().into(),
    }
}

enum BatchReceipt {
    Atomic {
        id: String,
        count: usize,
    },
    /// Passes the last sequence to the task of a fast batch.
    Fast(oneshot::Sender<Result<u64, ServiceError>>),
}

pub(crate) struct PublishReceipt {
    caller: Arc<Caller>,
    /// Empty if the client needs no ack.
    reply: Box<str>,
    /// The ID of the publish in its tunnel, if it has one.
    id: u64,
    batch: Option<Box<BatchReceipt>>,
}

impl PublishReceipt {
    fn reject(&self, stream: &StreamView, error: &ApiError) {
        if let Upstream::Tunnel(outbox) = &self.caller.upstream {
            return regions::reject(outbox, self.id, error);
        }
        record_rejection(&stream.spec.namespace, &stream.spec.name, &self.reply, error);
        let Caller { nats, client, .. } = &*self.caller;
        // Clients repeat the message after "no responders", which cannot repeat a batch.
        if error.is_temporary() && self.batch.is_none() && client.options.no_responders == Some(true) {
            return nats.respond(&client.access.namespace, &self.reply, HeaderBlock::status("503"), &[]);
        }
        let response = json!({ "error": error, "stream": stream.spec.name, "seq": 0 });
        self.caller.respond(&self.reply, response.to_string().as_bytes());
    }

    fn respond(&self, response: &str) {
        let Upstream::Tunnel(outbox) = &self.caller.upstream else {
            return self.caller.respond(&self.reply, response.as_bytes());
        };
        // The other cluster needs the outcome even if its client does not.
        let (payload, note) = match response {
            _ if self.reply.is_empty() => ("", ""),
            "" => ("", "staged"),
            _ => (response, ""),
        };
        Envelope::new(EnvelopeKind::Response, self.id)
            .with_message(Message {
                payload: payload.as_bytes(),
                ..Message::default()
            })
            .with_note(note)
            .send(outbox);
    }
}

impl Receipt for PublishReceipt {
    fn redirect(self, stream: &StreamView, message: &v1::Message, error: &ServiceError) {
        if self.batch.is_some() {
            return self.complete(stream, Err(error));
        }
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

    fn complete(mut self, stream: &StreamView, outcome: Result<&v1::MessageAck, &ServiceError>) {
        let fast = self.batch.take_if(|batch| matches!(**batch, BatchReceipt::Fast(_)));
        if let Some(BatchReceipt::Fast(task)) = fast.map(|batch| *batch) {
            // The task is missing only during a shutdown.
            let _ = task.send(outcome.map(|ack| ack.sequence).map_err(Clone::clone));
            return;
        }
        let ack = match outcome {
            Ok(ack) if ack.duplicate && self.batch.is_some() => return self.reject(stream, &atomic::duplicate()),
            Ok(ack) => ack,
            Err(error) if self.batch.is_some() && error.reason == reason::STREAM_IS_MIRROR => {
                let why = format!(
                    "{}; if the stream has just failed over, send the batch again",
                    error.message
                );
                return self.reject(stream, &ApiError::new(503, 10008, why));
            }
            Err(error) => return self.reject(stream, &store_error(stream, error)),
        };
        let mut fields = String::new();
        if let (Some(total), false) = (ack.total, ack.duplicate) {
            fields = format!(r#","val":"{total}""#);
        }
        if let Some(BatchReceipt::Atomic { id, count }) = self.batch.as_deref() {
            fields += &format!(r#","batch":{},"count":{count}"#, json!(id));
        }
        let end = if ack.duplicate { r#","duplicate":true}"# } else { "}" };
        let (before_domain, domain) = match self.caller.nats.bus.hello().cluster.as_str() {
            DEFAULT_DOMAIN => ("", ""),
            name if name.contains(['"', '\\']) => {
                fields += &format!(r#","domain":{}"#, json!(name));
                ("", "")
            }
            name => (r#"","domain":""#, name),
        };
        // Stream names need no escaping.
        let response = [
            r#"{"stream":""#,
            &stream.spec.name,
            before_domain,
            domain,
            r#"","seq":"#,
            ack.sequence.format_into(&mut NumBuffer::new()),
            &fields,
            end,
        ]
        .concat();
        self.respond(&response);
    }
}

/// A stream, and the messages for it in the current read.
struct Target {
    stream: Arc<StreamView>,
    config: StreamConfig,
    appends: Vec<Append<PublishReceipt>>,
}

impl Target {
    /// `size` is the size of the message in the NATS protocol.
    fn convert(&self, message: v1::Message, size: usize) -> ApiResult<Publish> {
        Publish::new(&self.stream, &self.config, message, size)
    }
}

#[derive(Default)]
pub(super) struct Publishes {
    targets: BTreeMap<StreamId, Box<Target>>,
    atomic: AtomicBatches,
    fast: FastBatches,
}

impl Publishes {
    pub fn add(&mut self, caller: &Arc<Caller>, stream: Arc<StreamView>, message: &Message<'_>, id: u64) {
        let new = || {
            Box::new(Target {
                stream: stream.clone(),
                config: StreamConfig::of(&stream.spec),
                appends: Vec::new(),
            })
        };
        let target = self.targets.entry(stream.id).or_insert_with(new);
        if !Arc::ptr_eq(&target.stream, &stream) {
            (target.config, target.stream) = (StreamConfig::of(&stream.spec), stream);
        }
        let reply = if target.config.no_ack { "" } else { message.reply };
        let receipt = PublishReceipt {
            caller: caller.clone(),
            reply: reply.into(),
            id,
            batch: None,
        };
        let (payload, size) = (
            Bytes::copy_from_slice(message.payload),
            message.headers.len() + message.payload.len(),
        );
        let stored = match headers::to_stored(message.subject, message.headers, payload) {
            Ok(stored) => stored,
            Err(error) => return receipt.reject(&target.stream, &ApiError::bad_request(error)),
        };
        if headers::value(&stored, atomic::ID).is_some() {
            return self.atomic.add(target, stored, size, receipt);
        }
        match target.convert(stored, size) {
            publish if is_fast_batch(message.reply) => self.fast.add(target, message.reply, publish, receipt),
            Ok(publish) => target.appends.push(publish.into_append(receipt)),
            Err(error) => receipt.reject(&target.stream, &error),
        }
    }

    pub async fn flush(&mut self, caller: &Caller) {
        for target in self.targets.values_mut() {
            if !target.appends.is_empty() {
                let appends = std::mem::take(&mut target.appends);
                caller
                    .nats
                    .appender
                    .append(&caller.client.access.context, &target.stream, appends)
                    .await;
            }
        }
        self.fast.flush().await;
        if self.targets.len() > CACHED_STREAMS_MAX {
            self.targets.clear();
        }
    }
}
