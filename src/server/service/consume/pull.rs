//! Serves a consumer of a single-shard stream to protocols whose acks do not belong to a session.
//!
//! Messages are claimed only for requests that are waiting. Those that cannot be sent are returned without counting an
//! attempt.

mod priority;

use std::sync::Arc;
use std::time::Duration;

use super::claimer::{ClaimError, ClaimedBatch, Claimer, Page, claim_wait, ranges_of};
use super::unary::acks_by_shard;
use super::{DeliveryHandler, ResolvedConsumer, query_by_name};
use crate::access::Rate;
use crate::base::boxed;
use crate::base::reason;
use crate::broker::Consistency;
use crate::broker::error::ReadError;
use crate::model::Sequence;
use crate::read::backlog::Backlog;
use crate::read::decode::Format;
use crate::read::ordered::{Buffer, require_one_shard};
use crate::read::{filters_of, resolve_start};
use crate::wire::internal::relay_consumer::What;
use crate::wire::internal::relay_consumer_answer::Result as ConsumerResponse;
use crate::wire::{internal as pb, v1};
use crate::{RequestContext, ServiceError, StreamView};

const PAGE_MESSAGES: u64 = 4_096;
const PAGE_BYTES: u64 = 1 << 20;
/// Memory that is reserved for each claimed message until its size is known.
const MESSAGE_BYTES_ESTIMATE: u64 = 4 << 10;
/// Duration of one long poll to the leader.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);

/// A consumer that has been looked up for a caller.
pub struct BoundConsumer {
    handler: Arc<DeliveryHandler>,
    context: RequestContext,
    resolved: ResolvedConsumer,
}

impl DeliveryHandler {
    #[boxed]
    pub async fn bind(
        self: &Arc<Self>,
        context: RequestContext,
        namespace: &str,
        stream: &str,
        name: &str,
    ) -> Result<BoundConsumer, ServiceError> {
        self.admission
            .ensure_member(&context, context.consumer_lookup(namespace, stream, name))?;
        let resolved = self.directory.consumer(namespace, stream, name).await?;
        context.require(resolved.consume_permission())?;
        require_one_shard(&resolved.stream)?;
        self.resolver.check_current(&resolved.stream)?;
        self.directory.check_delivers(&resolved)?;
        Ok(BoundConsumer {
            handler: self.clone(),
            context,
            resolved,
        })
    }

    /// Resolves a start position in a stream's first shard.
    pub async fn sequence_at(
        &self,
        stream: &StreamView,
        at: Option<v1::start_position::At>,
    ) -> Result<u64, ServiceError> {
        let (mut shards, start) = (self.broker.shards_of(stream, &[0])?, Some(v1::StartPosition { at }));
        let starts = resolve_start(&self.broker, stream, &mut shards, start, Consistency::Linearizable).await?;
        Ok(starts[0].get())
    }

    /// Counts a stream's consumers without listing them. Returns `None` if that is not possible.
    pub async fn count_consumers(&self, stream: &StreamView) -> Option<u64> {
        let shards = self.broker.shards_of(stream, &[0]).ok()?;
        let summary = self
            .broker
            .consumers()
            .consumer_summary(shards.first()?, false)
            .await
            .ok()?;
        // A mirror's summary omits its own consumers.
        (!summary.follows).then_some(summary.consumers.into())
    }

    /// Returns the active consumers of the shards that this node leads, filtered by `is_wanted`.
    pub fn led_consumers(
        &self,
        is_wanted: fn(&pb::ConsumerRecord) -> bool,
    ) -> impl Iterator<Item = pb::ConsumerRecord> {
        let consumers = self.broker.consumers();
        let mut shards = consumers.shards_with_consumers(is_wanted);
        shards.retain(|shard| {
            self.broker
                .view()
                .stream_of(*shard)
                .is_some_and(|stream| stream.state == v1::StreamState::Active)
        });
        shards
            .into_iter()
            .flat_map(|shard| consumers.consumers_of(shard))
            .filter(is_wanted)
    }
}

impl BoundConsumer {
    pub fn spec(&self) -> v1::ConsumerSpec {
        self.resolved.spec()
    }

    pub fn stream(&self) -> &Arc<StreamView> {
        &self.resolved.stream
    }

    pub fn metadata(&self, key: &str) -> Option<&str> {
        self.resolved
            .record
            .spec
            .as_ref()?
            .metadata
            .get(key)
            .map(String::as_str)
    }

    pub fn revision(&self) -> u64 {
        self.resolved.record.revision
    }

    pub fn reset_revision(&self) -> u64 {
        self.resolved.record.reset_revision
    }

    /// Identifies the consumer and this cluster's copy of its stream. An ack is valid only for the same value, because
    /// its sequence can denote another message after a region failover.
    pub fn instance(&self) -> u64 {
        let copy = crate::copy_id::copy_id(&self.handler.broker, &self.resolved.stream);
        xxhash_rust::xxh3::xxh3_64_with_seed(copy.as_bytes(), self.resolved.record.id)
    }

    /// Commits acks for messages that were delivered at `revision`. Returns `false` if the consumer has been reset since.
    /// With `may_defer`, the acks can wait for the group's next replication round.
    /// An ack of kind `Dead` terminates its message, and leaves no dead letter.
    pub async fn settle(&mut self, revision: u64, acks: Vec<v1::Ack>, may_defer: bool) -> Result<bool, ServiceError> {
        self.handler
            .admission
            .ensure_member(&self.context, self.resolved.consume_permission())?;
        if self.resolved.stream.takeover.is_cancelled() {
            return Err(ServiceError::new(reason::STREAM_CHANGED, "the stream has failed over"));
        }
        if self.resolved.stream.reshaping.is_cancelled() {
            return Err(ServiceError::new(
                reason::STREAM_CHANGED,
                "the stream has new or recovered shards",
            ));
        }
        if let (Some(connection), Some(spec)) = (self.context.connection(), &self.resolved.record.spec) {
            let stream = &self.resolved.stream.spec;
            connection
                .held([&stream.namespace, &stream.name, &spec.name], 0)
                .settle(&acks);
        }
        let mut settled = acks_by_shard(acks, 1)?.remove(&0).unwrap_or_default();
        for settled in &mut settled {
            settled.revision = revision;
            if settled.kind() == pb::SettledKind::Dead {
                settled.set_kind(pb::SettledKind::Done);
                settled.terminated = true;
            }
        }
        let consume = pb::RelayConsume {
            consumer: self.resolved.record.id,
            settled,
            may_defer,
            ..pb::RelayConsume::default()
        };
        let request = self
            .handler
            .broker
            .consumers()
            .consumer_request(&self.resolved.shards[0], What::Consume(consume));
        let ConsumerResponse::Consumed(consumed) = request.await? else {
            return Err(self.resolved.claim_error(ClaimError::NoConsumer));
        };
        if consumed.revision > self.revision() {
            self.resolved.record = self.report().await?.consumer.unwrap_or_default();
        }
        Ok(revision >= self.resolved.record.reset_revision)
    }

    async fn report(&self) -> Result<pb::ConsumerFigures, ServiceError> {
        let query = query_by_name(&self.spec().name);
        let mut found = self
            .handler
            .directory
            .query_consumers(&self.resolved.shards[0], query)
            .await?;
        let is_same = |report: &pb::ConsumerFigures| {
            report
                .consumer
                .as_ref()
                .is_some_and(|record| record.id == self.resolved.record.id)
        };
        found
            .consumers
            .pop()
            .filter(is_same)
            .ok_or_else(|| self.resolved.claim_error(ClaimError::NoConsumer))
    }

    /// Starts to receive messages. Also returns the consumer's number of deliveries so far.
    pub async fn into_puller(self) -> Result<(Puller, u64), ServiceError> {
        let (spec, resolved) = (self.spec(), &self.resolved);
        if matches!(
            spec.sharing(),
            v1::ConsumerSharing::Exclusive | v1::ConsumerSharing::Keyed
        ) {
            return Err(ServiceError::new(
                reason::BAD_REQUEST,
                "an exclusive or keyed consumer delivers only to gRPC sessions",
            ));
        }
        let delivered = self.report().await?.shard.unwrap_or_default().delivered;
        let puller = Puller {
            claimer: Claimer::new(&self.handler.broker, resolved.shards[0].clone(), &resolved.record, 0)?
                .in_format(Format::Decoded),
            backlog: Backlog::new(&resolved.stream, filters_of(&spec.filters)?),
            buffer: Buffer::default(),
            sent: 0,
            remaining: 0,
            is_drained: false,
            start: 0,
            spec,
            consumer: self,
        };
        Ok((puller, delivered))
    }
}

/// Claims a consumer's messages page by page. Each [`fill`](Self::fill) must be followed by [`finish`](Self::finish).
pub struct Puller {
    pub consumer: BoundConsumer,
    spec: v1::ConsumerSpec,
    claimer: Claimer,
    backlog: Backlog,
    buffer: Buffer,
    /// The number of the page's messages that were sent.
    sent: u64,
    remaining: u64,
    /// The last claim left no deliverable message.
    is_drained: bool,
    /// See [`skip_below`](Self::skip_below).
    start: u64,
}

fn sequence_of(delivery: &v1::Delivery) -> u64 {
    delivery.message.as_ref().map_or(0, |message| message.sequence)
}

/// A puller's buffer while it is being filled.
struct Filling<'a> {
    buffer: &'a mut Buffer,
    messages_max: u64,
    /// The number of first deliveries that `max_ack_pending` allows. A filtered consumer claims more, because few of the
    /// messages may match.
    capacity: u64,
    bytes: u64,
}

impl Page for Filling<'_> {
    fn is_empty(&self) -> bool {
        self.buffer.messages.is_empty()
    }

    fn room(&self, claimer: &Claimer) -> (u64, u64) {
        let left = self.messages_max.saturating_sub(self.buffer.messages.len() as u64);
        match PAGE_BYTES.saturating_sub(self.bytes) {
            0 => (0, 0),
            bytes if claimer.is_redelivery_next() => (left, bytes),
            bytes => (left.min(self.capacity), bytes),
        }
    }

    fn add(&mut self, _: u32, batch: ClaimedBatch) -> Result<(u64, Option<Sequence>), ReadError> {
        let bytes = self.buffer.extend(&batch.delivery, batch.attempt)?;
        self.bytes += bytes;
        if batch.attempt == 1 {
            self.capacity = self.capacity.saturating_sub(batch.delivery.messages);
        }
        Ok((bytes, None))
    }
}

impl Puller {
    /// Skips the messages below a start position that was beyond the end of the stream when the consumer was created. A
    /// reset cancels this.
    pub fn skip_below(&mut self, start: u64) {
        let record = &self.consumer.resolved.record;
        if record.reset_revision == 0 && record.starts.first().is_some_and(|first| *first < start) {
            self.start = start;
        }
    }

    pub fn peek(&self) -> Option<&v1::Delivery> {
        self.buffer.messages.front()
    }

    /// Returns the subject of each message in the page.
    pub fn subjects(&self) -> impl Iterator<Item = &str> {
        let stored = self
            .buffer
            .messages
            .iter()
            .filter_map(|delivery| delivery.message.as_ref());
        stored.filter_map(|stored| Some(stored.message.as_ref()?.subject.as_str()))
    }

    pub fn advance(&mut self) {
        let Some(delivery) = self.buffer.messages.pop_front() else {
            return;
        };
        self.remaining = self.remaining.saturating_sub(u64::from(delivery.attempt == 1));
        self.sent += 1;
    }

    /// Returns the estimated number of messages that have never been delivered, including those of the page.
    pub fn remaining(&self) -> u64 {
        self.remaining
    }

    /// Returns `true` if the consumer has been edited or reset, or if another stream has taken its stream's name. It
    /// must then be bound again.
    pub fn is_outdated(&self) -> bool {
        let (view, bound) = (self.consumer.handler.broker.view(), &self.consumer.resolved.stream);
        // A rejoin replaces a stream with a mirror that has the same ID, so compare the shards.
        let is_replaced = view
            .stream(&bound.spec.namespace, &bound.spec.name)
            .is_some_and(|named| {
                named.shards.first().map(|place| place.shard) != bound.shards.first().map(|place| place.shard)
            });
        is_replaced || self.claimer.last_response.revision > self.consumer.revision()
    }

    /// Returns how long the next claim should wait at the leader, if at all.
    pub fn claim_wait(&self) -> Option<Duration> {
        if self.is_drained { claim_wait(&self.spec) } else { None }
    }

    /// Claims and reads up to `messages` messages. The page is empty if none can be delivered now.
    #[boxed]
    pub async fn fill(&mut self, messages: u64) -> Result<(), ServiceError> {
        self.fill_until(messages, Duration::ZERO, std::future::pending()).await
    }

    /// Like [`fill`](Self::fill), but waits for messages until `wait` has passed or `interrupt` completes.
    pub async fn fill_until(
        &mut self,
        messages: u64,
        wait: Duration,
        interrupt: impl Future<Output = ()>,
    ) -> Result<(), ServiceError> {
        let BoundConsumer {
            handler,
            context,
            resolved,
        } = &self.consumer;
        let (admission, messages) = (&handler.admission, messages.min(PAGE_MESSAGES));
        admission.ensure_accepting(context, resolved.consume_permission())?;
        context.throttle(Rate::Read).await;
        let claimed = self.claimer.claim_until(messages, wait, interrupt).await;
        self.is_drained = true;
        if !claimed.map_err(|error| resolved.claim_error(error))? {
            return Ok(());
        }
        // The permission may have been revoked during the wait.
        admission.ensure_accepting(context, resolved.consume_permission())?;
        let reserved = PAGE_BYTES.min(self.claimer.unread().min(messages) * MESSAGE_BYTES_ESTIMATE);
        self.buffer.reserve(admission, reserved)?;
        let bytes = self.read_page(messages).await;
        let bytes = bytes.map_err(|error| self.consumer.resolved.claim_error(error))?;
        if self.buffer.messages.is_empty() {
            return Ok(());
        }
        if bytes.min(PAGE_BYTES) > reserved {
            self.buffer
                .reserve(&self.consumer.handler.admission, bytes.min(PAGE_BYTES))?;
        }
        let broker = &self.consumer.handler.broker;
        broker.metrics().record_read(self.buffer.messages.len() as u64, bytes);
        self.consumer.context.charge_session(Rate::Read, bytes);
        let new = || {
            self.buffer
                .messages
                .iter()
                .filter(|delivery| delivery.attempt == 1)
                .map(sequence_of)
        };
        let next = new().max().map_or(self.claimer.last_response.next, |last| last + 1);
        let count = new().count() as u64;
        self.remaining = count
            + self
                .backlog
                .estimate(broker, &self.claimer.access, Sequence::new(next), count)
                .await;
        self.is_drained = self.remaining == count;
        Ok(())
    }

    fn claim_size(&self, messages: u64) -> u64 {
        let skipped = self.start.saturating_sub(self.claimer.last_response.next);
        messages.max(skipped.min(PAGE_MESSAGES))
    }

    /// Returns the size of the page.
    async fn read_page(&mut self, messages: u64) -> Result<u64, ClaimError> {
        let mut bytes = 0;
        while self.buffer.messages.is_empty()
            && self.claimer.claim(self.claim_size(messages), 0, Duration::ZERO).await?
            && !self.is_outdated()
        {
            if self.start > 0 {
                // Interest retention deletes only acknowledged messages.
                let must_ack = self.consumer.stream().spec.retention() == v1::RetentionPolicy::Interest;
                let skipped = self.claimer.skip_below(Sequence::new(self.start), must_ack);
                if !skipped.is_empty() {
                    self.claimer.acknowledge(skipped).await?;
                }
            }
            let mut page = Filling {
                buffer: &mut self.buffer,
                messages_max: messages,
                capacity: self.claimer.last_response.capacity.unwrap_or(u64::MAX),
                bytes: 0,
            };
            let has_room = self.claimer.fill(&mut page).await?;
            bytes = page.bytes;
            if !has_room {
                break;
            }
        }
        Ok(bytes)
    }

    /// Returns the messages that were not sent. If this fails, they are redelivered after the ack wait.
    pub async fn finish(&mut self) -> Result<(), ServiceError> {
        self.buffer = Buffer::default();
        let sent = self.claimer.end_page(std::mem::take(&mut self.sent));
        let mut result = self.claimer.give_back().await;
        if self.spec.ack() == v1::AckPolicy::None && !sent.is_empty() {
            result = result.and(self.claimer.acknowledge(ranges_of(&sent)).await);
        }
        result.map_err(|error| self.consumer.resolved.claim_error(error))
    }

    /// Frees the batches that were read ahead. Call it when the client needs no messages.
    pub fn drop_read_ahead(&mut self) {
        self.claimer.drop_read_ahead();
    }

    /// Waits until there may be more messages. Cancel safe.
    pub async fn wait(&mut self) -> Result<(), ServiceError> {
        self.claimer
            .wait(POLL_TIMEOUT)
            .await
            .map(drop)
            .map_err(|error| self.consumer.resolved.claim_error(error))
    }
}
