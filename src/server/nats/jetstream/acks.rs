//! Commits the acks that a client publishes on `$JS.ACK`.
//!
//! An ack subject is `$JS.ACK._.INSTANCE-REVISION.STREAM.CONSUMER.ATTEMPT.SEQUENCE.DELIVERY.TIME.PENDING._`. The fourth
//! token, which clients treat as an opaque account, lets any node take the ack and ignore it if it is stale.
//!
//! nats-py fails on a heartbeat of a push consumer that uses this long form. Such consumers use the short form, without
//! the third, fourth and last tokens, and put a weaker tag into the nanoseconds of `TIME` and the number of leading
//! zeros of `ATTEMPT`, `SEQUENCE` and `PENDING`. `DELIVERY` is not padded, because nats.go compares it as text.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::NumBuffer;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;

use super::Caller;
use super::api::{Account, PULL_PREFIX};
use super::json::to_nanos;
use crate::base::RetryClass;
use crate::bus::Message;
use crate::client::Rejection;
use crate::model::limits::DEAD_REASON_BYTES_MAX;
use crate::service::{BoundConsumer, ServiceError};
use crate::wire::v1::{self, AckKind};

/// Maximum number of reads whose acks wait for one consumer. At the limit, the connection stops reading.
const QUEUED_READS_MAX: usize = 128;
/// Maximum number of consumers for which a connection keeps a task.
const CONSUMERS_MAX: usize = 1_024;
/// Maximum number of acks in one request to the leader.
const COMMIT_ACKS_MAX: usize = 16_384;
/// More acks than this justify a replication round of their own.
const DEFERRED_ACKS_MAX: usize = 64;
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Builds the ack subjects of one consumer.
pub(super) struct AckSubject {
    prefix: String,
    /// `None` for the long form.
    tag: Option<u64>,
    /// The number of bytes by which the long form exceeds the subject of nats-server.
    pub extra_bytes: u64,
}

/// Returns one of about a million tags. It changes when the consumer is reset, and almost always when it is recreated.
///
/// The last three digits are the nanoseconds of `TIME`, and the rest encodes the leading zeros.
fn tag_of(consumer: &BoundConsumer) -> u64 {
    let instance = consumer.instance();
    let padding = 1 + instance / 999 % 999;
    1_000 * padding + 1 + (instance % 999 + consumer.reset_revision()) % 999
}

/// Returns the number of zeros with which a number is padded.
fn leading_zeros(number: &str) -> usize {
    number.len().saturating_sub(number.trim_start_matches('0').len().max(1))
}

impl AckSubject {
    pub fn ordered(stream: &str, name: &str) -> Self {
        Self {
            prefix: format!("$JS.ACK.{stream}.{name}"),
            tag: Some(0),
            extra_bytes: 0,
        }
    }

    pub fn stored(consumer: &BoundConsumer, has_heartbeats: bool) -> Self {
        let v1::ConsumerSpec { stream, name, .. } = consumer.spec();
        if has_heartbeats {
            return Self {
                tag: Some(tag_of(consumer)),
                ..Self::ordered(&stream, &name)
            };
        }
        let version = format!("_.{:x}-{}.", consumer.instance(), consumer.revision());
        Self {
            prefix: format!("$JS.ACK.{version}{stream}.{name}"),
            tag: None,
            extra_bytes: (version.len() + "._".len()) as u64,
        }
    }

    /// Replaces `out` with the subject for a message.
    pub fn write(&self, out: &mut String, message: &v1::StoredMessage, attempt: u32, delivery: u64, pending: u64) {
        out.clone_from(&self.prefix);
        let (is_long, tag) = (self.tag.is_none(), self.tag.unwrap_or(0));
        let (time, padding) = (to_nanos(message.append_time_us) + tag % 1_000, (tag / 1_000) as usize);
        for (zeros, number) in [
            (padding / 100, u64::from(attempt)),
            (padding / 10 % 10, message.sequence),
            (0, delivery),
            (0, time),
            (padding % 10, pending),
        ] {
            out.extend([".", &"000000000"[..zeros], number.format_into(&mut NumBuffer::new())]);
        }
        if is_long {
            // Some versions of async-nats require a final token.
            out.push_str("._");
        }
    }
}

enum Version {
    Exact { instance: u64, revision: u64 },
    Tag(u64),
}

struct Address {
    version: Version,
    stream: String,
    consumer: String,
}

impl Address {
    /// Parses `VERSION.STREAM.CONSUMER`. Returns `None` for an ordered consumer.
    fn parse(text: &str) -> Option<Self> {
        let mut tokens = text.splitn(3, '.');
        let version = tokens.next()?;
        let version = match version.split_once('-') {
            Some((instance, revision)) => Version::Exact {
                instance: u64::from_str_radix(instance, 16).ok()?,
                revision: revision.parse().ok()?,
            },
            None => Version::Tag(version.parse().ok().filter(|tag| *tag > 0)?),
        };
        Some(Self {
            version,
            stream: tokens.next()?.to_owned(),
            consumer: tokens.next()?.to_owned(),
        })
    }
}

/// Splits an ack into its consumer's [`Address`] and its meaning.
fn parse<'a>(subject: &'a str, body: &[u8]) -> Option<(Cow<'a, str>, v1::Ack)> {
    let long_form = subject.strip_suffix("._").and_then(|rest| rest.strip_prefix("_."));
    let mut tokens = long_form.unwrap_or(subject).rsplitn(6, '.');
    let pending = tokens.next()?;
    let time: u64 = tokens.next()?.parse().ok()?;
    let (sequence, attempt, prefix) = (tokens.nth(1)?, tokens.next()?, tokens.next()?);
    let padding = 100 * leading_zeros(attempt) + 10 * leading_zeros(sequence) + leading_zeros(pending);
    let sequence = sequence.parse().ok().filter(|sequence| *sequence > 0)?;
    let attempt = attempt.parse().ok()?;
    let prefix = if long_form.is_some() {
        prefix.into()
    } else {
        format!("{padding}{:03}.{prefix}", time % 1_000).into()
    };
    let mut reason = String::new();
    let (kind, delay) = match body.split_at(body.len().min(4)) {
        (b"" | b"+OK" | b"+ACK" | b"+NXT", _) => (AckKind::Done, Duration::ZERO),
        (b"+TER", rest) => {
            let text = rest.get(1..).unwrap_or_default().trim_ascii();
            reason = String::from_utf8_lossy(&text[..text.len().min(DEAD_REASON_BYTES_MAX)]).into_owned();
            (AckKind::Dead, Duration::ZERO)
        }
        (b"+WPI", _) => (AckKind::InProgress, Duration::ZERO),
        (b"-NAK", delay) => (AckKind::Return, parse_delay(delay).unwrap_or_default()),
        _ => return None,
    };
    let delay_us = delay.as_micros().min(1 << 53) as u64;
    Some((
        prefix,
        v1::Ack {
            sequence,
            attempt,
            kind: kind.into(),
            delay_us,
            reason,
            ..v1::Ack::default()
        },
    ))
}

/// Returns the text of the [`Address`] in an ack subject. It differs between the copies of a consumer.
pub(super) fn address_of(subject: &str) -> Option<Cow<'_, str>> {
    Some(parse(subject.strip_prefix("$JS.ACK.")?, &[])?.0)
}

fn parse_delay(text: &[u8]) -> Option<Duration> {
    match serde_json::from_slice::<serde_json::Value>(text) {
        Ok(options) => Some(Duration::from_nanos(options["delay"].as_f64()? as u64)),
        Err(_) => humantime::parse_duration(str::from_utf8(text).ok()?.trim()).ok(),
    }
}

/// The acks for one consumer from one read, and the subjects on which the client waits for their confirmation.
struct Batch {
    acks: Vec<v1::Ack>,
    replies: Vec<String>,
    caller: Arc<Caller>,
}

impl Batch {
    /// The first batch's caller keeps the later callers alive.
    fn append(&mut self, later: Self) {
        self.acks.extend(later.acks);
        self.replies.extend(later.replies);
    }

    /// Returns `true` if the acks must not wait for the group's next replication round.
    fn is_urgent(&self) -> bool {
        !self.replies.is_empty()
            || self.acks.len() > DEFERRED_ACKS_MAX
            || self.acks.iter().any(|ack| ack.kind() != AckKind::Done)
            || self.caller.awaited.is_cancelled()
            || *self.caller.nats.draining.borrow()
    }
}

/// Moves batches from `queue` to `next` until they are urgent. Cancel safe.
async fn collect_until_urgent(queue: &mut mpsc::Receiver<Batch>, next: &mut Option<Batch>) {
    while !next.as_ref().is_some_and(Batch::is_urgent)
        && let Some(batch) = queue.recv().await
    {
        match next {
            Some(next) => next.append(batch),
            None => *next = Some(batch),
        }
    }
}

/// Each consumer has its own task, so that an unavailable stream does not delay the acks of the others.
#[derive(Default)]
pub(super) struct Acks {
    collected: BTreeMap<String, Batch>,
    tasks: BTreeMap<String, mpsc::Sender<Batch>>,
    /// `STREAM.CONSUMER` for each consumer with a nak since its last pull request.
    naks: BTreeSet<String>,
}

impl Acks {
    /// `divert` receives the consumer's address, and returns `true` if it has taken the ack. Once it has declined an
    /// address, it is not called for that address until the next flush.
    pub fn add(
        &mut self,
        caller: &Arc<Caller>,
        subject: &str,
        message: &Message<'_>,
        divert: impl FnOnce(&str) -> bool,
    ) {
        let Some((prefix, ack)) = parse(subject, message.payload) else {
            return caller.no_responders(message.reply, message.subject);
        };
        let batch = match self.collected.get_mut(&*prefix) {
            Some(batch) => batch,
            None => {
                if divert(&prefix) {
                    return;
                }
                self.collected.entry(prefix.to_string()).or_insert(Batch {
                    acks: Vec::new(),
                    replies: Vec::new(),
                    caller: caller.clone(),
                })
            }
        };
        if ack.kind() == AckKind::Return
            && ack.delay_us == 0
            && let Some((_, names)) = prefix.split_once('.')
        {
            if self.naks.len() >= CONSUMERS_MAX {
                self.naks.clear();
            }
            self.naks.insert(names.to_owned());
        }
        batch.acks.push(ack);
        if let Some(pull) = message.payload.strip_prefix(b"+NXT")
            && let Some(address) = Address::parse(&prefix)
        {
            let inbox = caller.nats.bus.inbox_filter(message.namespace, message.reply);
            Account {
                nats: &caller.nats,
                access: &caller.client.access,
            }
            .pull(&address.stream, &address.consumer, message.reply, inbox, pull, None);
        } else if !message.reply.is_empty() {
            batch.replies.push(message.reply.to_owned());
        }
    }

    /// Returns `true` for the first pull request after a nak for the same consumer. That request must wait for the nak, so
    /// that it receives the redelivery.
    pub fn take_nak(&mut self, call: &str) -> bool {
        call.strip_prefix(PULL_PREFIX)
            .is_some_and(|names| self.naks.remove(names))
    }

    pub async fn flush(&mut self, caller: &Caller) {
        while let Some((prefix, batch)) = self.collected.pop_first() {
            let Some(address) = Address::parse(&prefix) else {
                // Ordered consumers have no acks to store.
                batch
                    .replies
                    .iter()
                    .for_each(|reply| caller.no_responders(reply, "$JS.ACK"));
                continue;
            };
            let (context, namespace) = (&caller.client.access.context, &caller.client.access.namespace);
            let Address { stream, consumer, .. } = &address;
            if !self.tasks.contains_key(&prefix)
                && context
                    .require(context.consumer_lookup(namespace, stream, consumer))
                    .is_err()
            {
                caller
                    .client
                    .send_error(Rejection::PublishDenied(format!("$JS.ACK.{stream}.{consumer}")));
                continue;
            }
            if self.tasks.len() >= CONSUMERS_MAX {
                self.tasks.clear();
            }
            let task = self.tasks.entry(prefix).or_insert_with(|| {
                let (sender, batches) = mpsc::channel(QUEUED_READS_MAX);
                caller.nats.tasks.spawn_cancellable(
                    "acks",
                    Committer {
                        address,
                        consumer: None,
                    }
                    .run(batches),
                );
                sender
            });
            // This fails only if the node is stopping.
            let _ = task.send(batch).await;
        }
    }
}

struct Committer {
    address: Address,
    consumer: Option<BoundConsumer>,
}

impl Committer {
    async fn run(mut self, mut queue: mpsc::Receiver<Batch>) {
        let (mut next, mut was_urgent) = (None, false);
        loop {
            if next.is_none() {
                next = queue.recv().await;
            }
            let Some(mut batch) = next.take() else { return };
            while batch.acks.len() < COMMIT_ACKS_MAX
                && let Ok(more) = queue.try_recv()
            {
                batch.append(more);
            }
            // A client that waited for its previous acks will probably wait for these too.
            if !was_urgent && !batch.is_urgent() {
                tokio::select! {
                    result = self.commit(&batch, true) => {
                        if result.is_ok() {
                            continue;
                        }
                    }
                    () = batch.caller.awaited.cancelled() => {}
                    () = collect_until_urgent(&mut queue, &mut next) => {}
                }
                // Acks are idempotent, so the urgent request can repeat the deferred ones.
                if let Some(more) = next.take() {
                    batch.append(more);
                }
            }
            let (started, caller) = (Instant::now(), &batch.caller);
            let result = loop {
                match self.commit(&batch, false).await {
                    Err(error) if error.retry != RetryClass::CannotWork && started.elapsed() < RETRY_TIMEOUT => {
                        tokio::time::sleep(RETRY_DELAY).await
                    }
                    result => break result,
                }
            };
            was_urgent = batch.is_urgent();
            // Some clients take any response as a confirmation, so an ack that is not durable gets none.
            match result {
                Ok(true) => batch.replies.iter().for_each(|reply| caller.respond(reply, &[])),
                Err(error) if error.reason == crate::base::reason::PERMISSION_DENIED => {
                    let Address { stream, consumer, .. } = &self.address;
                    caller
                        .client
                        .send_error(Rejection::PublishDenied(format!("$JS.ACK.{stream}.{consumer}")));
                }
                Ok(false) | Err(_) => {}
            }
        }
    }

    /// Returns `false` if the acks are stale.
    async fn commit(&mut self, batch: &Batch, may_defer: bool) -> Result<bool, ServiceError> {
        let result = self.settle(batch, may_defer).await;
        if !matches!(result, Ok(true)) {
            self.consumer = None;
        }
        if let Some(consumer) = &self.consumer {
            batch.caller.nats.announce_samples(consumer, &batch.acks);
        }
        result
    }

    async fn settle(&mut self, batch: &Batch, may_defer: bool) -> Result<bool, ServiceError> {
        let (address, access) = (&self.address, &batch.caller.client.access);
        let consumer = match self.consumer.take() {
            Some(consumer) => consumer,
            None => {
                let delivery = &batch.caller.nats.service.delivery;
                delivery
                    .bind(
                        access.context.clone(),
                        &access.namespace,
                        &address.stream,
                        &address.consumer,
                    )
                    .await?
            }
        };
        let consumer = self.consumer.insert(consumer);
        let revision = match address.version {
            Version::Exact { instance, revision } if instance == consumer.instance() => revision,
            Version::Tag(tag) if tag == tag_of(consumer) || tag == tag_of(consumer) % 1_000 => consumer.revision(),
            Version::Exact { .. } | Version::Tag(_) => return Ok(false),
        };
        let mut acks = batch.acks.clone();
        if consumer.spec().ack() == v1::AckPolicy::All {
            let last = acks
                .iter()
                .filter(|ack| matches!(ack.kind(), AckKind::Done | AckKind::Dead))
                .map(|ack| ack.sequence)
                .max();
            acks.retain(|ack| ack.kind() != AckKind::Done);
            acks.extend(last.map(|count| v1::Ack {
                sequence: 1,
                count,
                ..v1::Ack::default()
            }));
        }
        consumer.settle(revision, acks, may_defer).await
    }
}
