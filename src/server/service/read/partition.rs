//! Reads one shard for a client that polls with its own position.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use mainstem_protocol::wire::topics::imported_end;
use tokio::time::Instant;

use super::{FETCH_SCAN_LIMIT, ReadHandler};
use crate::access::Rate;
use crate::base::budget::BytePermit;
use crate::base::reason;
use crate::broker::ShardAccess;
use crate::broker::error::ReadError;
use crate::broker::read::lookup::Consistency;
use crate::broker::read::reader::{Delivery, ShardReader, Step, UnconvertedBatches};
use crate::control::view::ShardPlace;
use crate::model::batch::KafkaBatch;
use crate::model::{RecordView, Sequence, TimeUs};
use crate::raft::Positions;
use crate::wire::v1::Action;
use crate::{Permission, RequestContext, ServiceError, StreamView, Subjects};

/// A client that reads many shards has a reader for each, so each gets a part of the usual read-ahead.
const READ_AHEAD_SHARES: usize = 4;

/// Returns the permission to read whole shards. `consume` on any consumer is enough, because a new consumer can
/// start anywhere, and a fetch does not name its group.
pub fn partition_permission<'a>(context: &RequestContext, stream: &'a StreamView) -> Permission<'a> {
    let on = |action| Permission::on(action, &stream.spec.namespace, &stream.spec.name, Subjects::All);
    context.either(on(Action::Read), on(Action::Consume).for_any_consumer())
}

/// Returns the first position at which a client may resume.
///
/// Replacements also move the first retained sequence. Clients reset a position below the start, and would then skip the
/// current values. A failover can also restore a replaced message. In such a stream, only a purge moves the start.
fn start_of(stream: &StreamView, at: &Positions) -> Sequence {
    if !may_start_with_replaced(stream, at) {
        return at.floor;
    }
    first_sequence(stream).max(at.standby.purged_below).min(at.floor)
}

/// Returns whether replacements may have moved the first retained sequence, also before compaction was turned off.
fn may_start_with_replaced(stream: &StreamView, at: &Positions) -> bool {
    stream.spec.replaces_messages() || (stream.spec.compact_by_key && at.floor <= at.standby.replaced_below)
}

fn first_sequence(stream: &StreamView) -> Sequence {
    Sequence::new(stream.spec.first_sequence).max(Sequence::FIRST)
}

/// A cursor over one shard.
pub struct PartitionReader {
    handler: Arc<ReadHandler>,
    context: RequestContext,
    stream: Arc<StreamView>,
    place: ShardPlace,
    reader: ShardReader,
    read_ahead: Option<BytePermit>,
    batch_bytes: usize,
}

impl ReadHandler {
    async fn ready_shard(&self, stream: &StreamView, shard: u32) -> Result<ShardAccess, ServiceError> {
        self.resolver.check_current(stream)?;
        let access = self.broker.shard(stream, shard)?;
        Ok(self.broker.replicas().ready(&access, Consistency::Linearizable).await?)
    }

    /// Returns the sequence after a shard's last message. Clients wait until their position reaches it, and count back
    /// from it, so it excludes the unused and deleted sequences at the end.
    pub async fn end_of_messages(
        &self,
        context: &RequestContext,
        stream: &StreamView,
        shard: u32,
    ) -> Result<Sequence, ServiceError> {
        self.admission
            .ensure_accepting(context, Permission::visible(&stream.spec.namespace, &stream.spec.name))?;
        let access = self.ready_shard(stream, shard).await?;
        self.end_in(stream, &access).await
    }

    /// Returns the [end of the messages](Self::end_of_messages) if `next` is between that end and the tail, and else `next`.
    pub async fn equivalent_position(
        &self,
        context: &RequestContext,
        stream: &StreamView,
        shard: u32,
        next: Sequence,
    ) -> Result<Sequence, ServiceError> {
        self.admission
            .ensure_accepting(context, Permission::visible(&stream.spec.namespace, &stream.spec.name))?;
        let access = self.ready_shard(stream, shard).await?;
        if next > access.positions().visible_tail() {
            return Ok(next);
        }
        Ok(next.min(self.end_in(stream, &access).await?))
    }

    async fn end_in(&self, stream: &StreamView, access: &ShardAccess) -> Result<Sequence, ServiceError> {
        let end = self.broker.lookups().end_of_messages(access).await?;
        // An import preserves the end offset, which follows the marker of the last transaction.
        let imported = Sequence::new(imported_end(&stream.spec, access.place.index) + 1);
        Ok(end.max(imported.min(access.positions().visible_tail())))
    }

    /// Returns the sequences that a shard retains.
    pub async fn retained(
        &self,
        context: &RequestContext,
        stream: &StreamView,
        shard: u32,
    ) -> Result<Range<Sequence>, ServiceError> {
        self.admission
            .ensure_accepting(context, Permission::visible(&stream.spec.namespace, &stream.spec.name))?;
        let access = self.ready_shard(stream, shard).await?;
        let at = access.positions();
        let first = start_of(stream, &at);
        // An unconfirmed message may have displaced the earlier ones, which a failover would restore.
        let has_moved = first == at.floor && first > first_sequence(stream);
        if has_moved && at.standby.replaced_below > at.visible_tail() {
            self.broker.replicas().confirmed(&access, at.tail).await?;
        }
        let tail = access.positions().visible_tail();
        Ok(first.min(tail)..tail)
    }

    /// Returns a lower bound for the first retained message from the sequence `from` on whose event time, or else append
    /// time, is at least `time`. Returns `None` if there is no such message.
    pub async fn next_by_timestamp(
        &self,
        context: &RequestContext,
        (stream, shard): (&StreamView, u32),
        from: Sequence,
        time: TimeUs,
    ) -> Result<Option<Sequence>, ServiceError> {
        self.admission
            .ensure_accepting(context, Permission::visible(&stream.spec.namespace, &stream.spec.name))?;
        let access = self.ready_shard(stream, shard).await?;
        let from = from.max(access.positions().floor);
        Ok(self.broker.lookups().next_by_timestamp(&access, from, time).await?)
    }

    /// Opens a reader at `next`. Fails with `NOT_RETAINED` only if the stream's writer does not have that position.
    pub async fn open_partition(
        self: Arc<Self>,
        context: RequestContext,
        stream: Arc<StreamView>,
        shard: u32,
        next: Sequence,
    ) -> Result<PartitionReader, ServiceError> {
        self.admission
            .ensure_accepting(&context, partition_permission(&context, &stream))?;
        crate::kafka::check_retention(&stream)?;
        let access = self.ready_shard(&stream, shard).await?;
        if next > access.positions().tail || next < Sequence::FIRST {
            self.resolver.check_writes(&stream)?;
            return Err(not_retained(next));
        }
        let reader = self.broker.replicas().reader(&access, next, None);
        let mut reader = reader.decoding().skip_scheduled().share_read_ahead(READ_AHEAD_SHARES);
        reader.hide_unconfirmed(&stream);
        reader.set_download_timeout(Duration::ZERO);
        Ok(PartitionReader {
            handler: self,
            context,
            stream,
            place: access.place,
            reader,
            read_ahead: None,
            batch_bytes: 0,
        })
    }
}

fn not_retained(sequence: Sequence) -> ServiceError {
    ServiceError::new(
        reason::NOT_RETAINED,
        format!("the shard does not have sequence {sequence}"),
    )
}

impl PartitionReader {
    /// Returns the next sequence to read.
    pub fn next(&self) -> Sequence {
        self.reader.next()
    }

    /// Returns the sequences that the shard retains.
    pub fn retained(&self) -> Range<Sequence> {
        let at = self.reader.positions().visible();
        start_of(&self.stream, &at)..at.tail.max(self.next())
    }

    /// Returns the size of the unconverted batch at which the last read ended, or 0. The next read may need as much.
    pub fn batch_bytes(&self) -> usize {
        self.batch_bytes
    }

    /// Returns whether [`read`](Self::read) would make progress or fail.
    pub fn has_more(&self) -> bool {
        self.reader.has_more() || self.is_stale()
    }

    fn is_stale(&self) -> bool {
        let is_current = |access| !self.handler.broker.replicas().may_be_stale(&access);
        self.stream.takeover.is_cancelled() || !self.reader.access(self.place).is_ok_and(is_current)
    }

    /// Waits until the stream's standby has the messages on which the reader's position depends.
    async fn confirmed(&mut self) -> Result<(), ReadError> {
        match self.reader.confirmation().await {
            Some(confirmation) => confirmation.await.map(drop),
            None => Ok(()),
        }
    }

    /// Waits until the shard changes. Cancel safe.
    pub async fn changed(&mut self) {
        self.reader.changed().await;
    }

    /// Calls `each` with the sequence, append time and record of about `bytes_max` bytes of messages. It returns the
    /// memory that it has used, which the permit covers. After an error, discard the records and the reader.
    pub async fn read(
        &mut self,
        bytes_max: usize,
        mut each: impl FnMut(Sequence, TimeUs, &RecordView<'_>) -> usize + Send,
    ) -> Result<BytePermit, ServiceError> {
        let visit = |delivery: &Delivery| {
            let mut used = 0;
            delivery.visit(|sequence, record| used += each(sequence, delivery.append_time, record))?;
            Ok(used)
        };
        self.read_batches(bytes_max, None, visit).await
    }

    /// Like [`read`](Self::read), but calls `each` with batches. It stops before an `unconverted` batch that does not fit.
    pub async fn read_batches(
        &mut self,
        bytes_max: usize,
        mut unconverted: Option<UnconvertedBatches>,
        mut each: impl FnMut(&Delivery) -> Result<usize, ReadError> + Send,
    ) -> Result<BytePermit, ServiceError> {
        let handler = self.handler.clone();
        let (admission, broker) = (&handler.admission, &handler.broker);
        let allowed = self.context.pace_read().await;
        let bytes_max = allowed.min(bytes_max as u64);
        self.read_ahead = None;
        self.batch_bytes = 0;
        if let Some(batches) = &mut unconverted {
            batches.bytes_max = allowed.min(batches.bytes_max as u64) as usize;
        }
        self.reader.set_unconverted(unconverted);
        let mut memory = admission.reserve_memory(bytes_max as usize)?;
        let (mut started, mut messages, mut used, mut has_waited) = (Instant::now(), 0, 0, false);
        // Stop early, because the last step would split a batch for a few bytes.
        while used as u64 <= bytes_max - bytes_max / 4 && started.elapsed() < FETCH_SCAN_LIMIT {
            let step = self.reader.step(u64::MAX, bytes_max - used as u64).await;
            // Hold no memory while waiting for the tier, because that would block the reads of local messages.
            if matches!(step, Err(ReadError::Tier(_))) {
                if messages > 0 || std::mem::replace(&mut has_waited, true) {
                    break;
                }
                drop(memory);
                self.reader.wait_for_download().await?;
                (memory, started) = (admission.reserve_memory(bytes_max as usize)?, Instant::now());
                continue;
            }
            match step.map_err(|error| broker.replicas().record_damage(self.reader.shard(), error))? {
                Step::Deliver(delivery) => {
                    messages += delivery.messages;
                    used += each(&delivery)?;
                    self.batch_bytes = KafkaBatch::of(&delivery.batch).map_or(0, |batch| batch.records.len());
                }
                // Replacements and TTLs also move the first retained sequence. A reset would skip the current values.
                Step::Truncated { from, .. }
                    if from >= start_of(&self.stream, &self.reader.positions()) || self.stream.spec.allow_ttl => {}
                // So do the gaps that Kafka's transactions leave, and a client commits the offset of such a gap.
                Step::Truncated { to, .. } if to.get() <= imported_end(&self.stream.spec, self.place.index) + 1 => {}
                Step::Truncated { from, .. } => {
                    // The client resets its position, which a failover cannot undo.
                    self.confirmed().await?;
                    return Err(not_retained(from));
                }
                Step::Skipped
                    if let Some(bytes) = self.reader.unconverted_bytes()
                        && (used + bytes) as u64 > bytes_max =>
                {
                    self.batch_bytes = bytes;
                    break;
                }
                Step::Skipped => tokio::task::consume_budget().await,
                Step::AtTail(_) if messages == 0 && self.is_stale() => return Err(ReadError::ReplicaUnavailable.into()),
                Step::AtTail(_) => break,
            }
        }
        self.confirmed().await?;
        admission.resize_permit(&mut memory, used)?;
        // Read-ahead must not displace responses.
        if admission.read_memory.free() > admission.read_memory.limit() / 2 {
            self.read_ahead = admission.read_memory.try_acquire(self.reader.ahead_bytes());
        }
        if self.read_ahead.is_none() {
            self.reader.drop_read_ahead();
        }
        broker.metrics().record_read(messages, used as u64);
        self.context.charge_session(Rate::Read, used as u64);
        Ok(memory)
    }
}
