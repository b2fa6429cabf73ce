//! Reads the messages of a single-shard stream one by one, and counts those that remain.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use xxhash_rust::xxh3::xxh3_128;

use super::backlog::Backlog;
use super::{ReadHandler, filters_of, message_of, read_permission, resolve_start};
use crate::access::Rate;
use crate::admission::Admission;
use crate::base::boxed;
use crate::base::budget::BytePermit;
use crate::base::reason;
use crate::broker::ShardAccess;
use crate::broker::error::ReadError;
use crate::broker::read::lookup::Consistency;
use crate::broker::read::reader::{Delivery, FILL_BYTES, ShardReader, Step};
use crate::control::view::StreamView;
use crate::model::Sequence;
use crate::model::limits::PAGE_SIZE_MAX;
use crate::wire::v1;
use crate::{RequestContext, ServiceError};

const PAGE_MESSAGES: u64 = 1_024;
const PAGE_BYTES: u64 = 128 << 10;
/// Maximum size of the one message that an idle reader keeps outside the memory budget.
const KEPT_BYTES_MAX: usize = 4 << 10;
/// Maximum number of subjects for a reader that starts with the last message of each.
const SUBJECTS_MAX: usize = 4_000_000;
/// Maximum size of a stream that is scanned to find those messages.
const SCAN_BYTES_MAX: u64 = 256 << 20;
/// Interval at which an idle reader checks that its replica is current.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Decoded messages that are ready to be sent, with their read memory.
#[derive(Default)]
pub(crate) struct Buffer {
    pub messages: VecDeque<v1::Delivery>,
    memory: Option<BytePermit>,
}

impl Buffer {
    /// Adds the messages of a delivery. Returns their size.
    pub fn extend(&mut self, delivery: &Delivery, attempt: u32) -> Result<u64, ReadError> {
        let mut bytes = 0;
        for (sequence, record) in delivery.records()? {
            bytes += record.bytes() as u64;
            let message = Some(message_of(0, sequence, delivery.append_time, record));
            self.messages.push_back(v1::Delivery {
                message,
                attempt,
                ..v1::Delivery::default()
            });
        }
        Ok(bytes)
    }

    /// Sets the reserved memory.
    pub fn reserve(&mut self, admission: &Admission, bytes: u64) -> Result<(), ServiceError> {
        self.memory = None;
        self.memory = Some(admission.reserve_memory(bytes as usize)?);
        Ok(())
    }

    pub fn release_if_empty(&mut self) {
        if self.messages.is_empty() {
            *self = Self::default();
        }
    }
}

/// Fails unless the stream has one sequence for all of its messages.
pub fn require_one_shard(stream: &StreamView) -> Result<(), ServiceError> {
    if stream.shards.len() == 1 {
        return Ok(());
    }
    let (name, shards) = (&stream.spec.name, stream.shards.len());
    let message = format!("stream {name:?} has {shards} shards, and NATS clients can read only streams with one shard");
    Err(ServiceError::new(reason::BAD_REQUEST, message))
}

/// A reader whose count of remaining messages is exact at zero, because clients stop reading there.
///
/// The reader holds the following message in memory before it releases a message. A message that has been announced is
/// therefore delivered even if it is deleted in the meantime. The exception is a message of more than 4 KiB after
/// [`drop_read_ahead`](Self::drop_read_ahead).
pub struct OrderedReader {
    handler: Arc<ReadHandler>,
    context: RequestContext,
    stream: Arc<StreamView>,
    filters: Vec<String>,
    reader: ShardReader,
    buffer: Buffer,
    /// The unread last messages of each subject, which precede `start`.
    snapshot: VecDeque<Sequence>,
    start: Sequence,
    backlog: Backlog,
    /// The estimated number of messages after the buffer.
    unread: u64,
    /// The last read reached the tail, and the buffer has not been emptied since.
    is_at_tail: bool,
    /// The buffer has no message that waits for the stream's standby.
    is_confirmed: bool,
}

impl ReadHandler {
    /// Opens a reader with the stream, filters and start position of `spec`. Nothing is written to a log.
    #[boxed]
    pub async fn open_ordered(
        self: &Arc<Self>,
        context: RequestContext,
        spec: &v1::ConsumerSpec,
    ) -> Result<OrderedReader, ServiceError> {
        self.admission
            .ensure_accepting(&context, read_permission(&spec.namespace, &spec.stream, &spec.filters)?)?;
        let stream = self
            .resolver
            .stream_to_read(&spec.namespace, &spec.stream, v1::Consistency::Linearizable)
            .await?;
        require_one_shard(&stream)?;
        let mut shards = self.broker.shards_of(&stream, &[])?;
        let starts = resolve_start(
            &self.broker,
            &stream,
            &mut shards,
            spec.start.clone(),
            Consistency::Linearizable,
        )
        .await?;
        let (access, mut start, mut snapshot) = (&shards[0], starts[0], VecDeque::new());
        if spec.last_per_subject {
            let end = access.positions().tail;
            if let Some(mut last) = self.last_sequences(&stream, access, &spec.filters, end).await? {
                last.sort_unstable();
                (start, snapshot) = (end, last.into());
            }
        } else if let Some(v1::start_position::At::Sequence(wanted)) =
            spec.start.as_ref().and_then(|start| start.at.as_ref())
        {
            start = start.max(Sequence::new(*wanted));
        }
        // The subject index can list a replacement that is beyond the known tail.
        let access = &self.broker.replicas().ready(access, Consistency::Linearizable).await?;
        let filters = filters_of(&spec.filters)?;
        let first = snapshot.front().copied().unwrap_or(start);
        let mut reader = OrderedReader {
            handler: self.clone(),
            context,
            filters: spec.filters.clone(),
            reader: self
                .broker
                .replicas()
                .reader(access, first, filters.clone())
                .skip_scheduled()
                .decoding(),
            buffer: Buffer::default(),
            snapshot,
            start,
            backlog: Backlog::new(&stream, filters),
            stream,
            unread: 0,
            is_at_tail: false,
            is_confirmed: true,
        };
        if spec.last_per_subject {
            reader.reader.note_omissions();
        } else {
            reader.reader.hide_unconfirmed(&reader.stream);
        }
        reader.fill().await?;
        reader.finish();
        Ok(reader)
    }

    /// Returns the last sequence of each subject, unless it is at or after `end`. Returns `None` if that is every
    /// message.
    async fn last_sequences(
        &self,
        stream: &StreamView,
        access: &ShardAccess,
        filters: &[String],
        end: Sequence,
    ) -> Result<Option<Vec<Sequence>>, ServiceError> {
        let (mut sequences, mut next_page) = (Vec::new(), Some(String::new()));
        while let Some(after) = next_page {
            let page = self
                .broker
                .lookups()
                .subjects(access, filters, &after, PAGE_SIZE_MAX)
                .await?;
            sequences.extend(
                page.subjects
                    .iter()
                    .map(|subject| Sequence::new(subject.last))
                    .filter(|last| *last < end),
            );
            if sequences.len() > SUBJECTS_MAX {
                let message = format!("the filters match more than {SUBJECTS_MAX} subjects; use narrower filters");
                return Err(ServiceError::new(reason::BAD_CONSUMER, message));
            }
            next_page = page.upto;
            // The subject index is the fastest way to find a few subjects, but each lookup costs as much as dozens of
            // sequential reads.
            let at = access.positions();
            if next_page.is_some() && stream.spec.max_per_subject == 1 && stream.copy.is_none() && !at.has_history {
                return Ok(None);
            }
            if next_page.is_some() && at.bytes <= SCAN_BYTES_MAX && at.messages <= SUBJECTS_MAX as u64 {
                return self.scan_last_sequences(access, filters, end).await.map(Some);
            }
        }
        Ok(Some(sequences))
    }

    async fn scan_last_sequences(
        &self,
        access: &ShardAccess,
        filters: &[String],
        end: Sequence,
    ) -> Result<Vec<Sequence>, ServiceError> {
        let (floor, mut last) = (access.positions().floor, HashMap::new());
        let mut reader = self
            .broker
            .replicas()
            .reader(access, floor, filters_of(filters)?)
            .without_payloads()
            .skip_scheduled();
        reader.read_range(floor, end);
        while reader.next() < end {
            match reader.step(u64::MAX, FILL_BYTES as u64).await? {
                Step::Deliver(delivery) => delivery.visit(|sequence, record| {
                    last.insert(xxh3_128(record.subject.as_bytes()), sequence);
                })?,
                Step::Skipped | Step::Truncated { .. } => {}
                Step::AtTail(_) => break,
            }
            tokio::task::consume_budget().await;
        }
        Ok(last.into_values().filter(|last| *last < end).collect())
    }
}

impl OrderedReader {
    /// Returns the next message, or `None` if [`fill`](Self::fill) must be called first.
    pub fn peek(&self) -> Option<&v1::Delivery> {
        if self.is_confirmed && (self.buffer.messages.len() > 1 || self.is_at_tail) {
            self.buffer.messages.front()
        } else {
            None
        }
    }

    pub fn advance(&mut self) {
        self.buffer.messages.pop_front();
        self.buffer.release_if_empty();
    }

    /// Returns the number of remaining messages, including the next one.
    pub fn remaining(&self) -> u64 {
        self.buffer.messages.len() as u64 + self.unread
    }

    /// Reads until the buffer has two messages or the tail is reached, and updates the count.
    pub async fn fill(&mut self) -> Result<(), ServiceError> {
        let (handler, spec) = (self.handler.clone(), &self.stream.spec);
        handler.admission.ensure_accepting(
            &self.context,
            read_permission(&spec.namespace, &spec.name, &self.filters)?,
        )?;
        let current = handler.broker.view().stream_by_id(self.stream.id);
        let current = current
            .filter(|stream| stream.state == v1::StreamState::Active)
            .ok_or(ReadError::Removed)?;
        handler.resolver.check_current(&current)?;
        self.context.throttle(Rate::Read).await;
        let (before, mut bytes) = (self.buffer.messages.len() + self.snapshot.len(), 0);
        (self.is_at_tail, self.is_confirmed) = (false, false);
        if self.buffer.messages.len() < 2 {
            self.buffer.reserve(&handler.admission, PAGE_BYTES)?;
            let has_capacity =
                |count: usize, bytes| count < 2 || ((count as u64) < PAGE_MESSAGES && bytes < PAGE_BYTES);
            while !self.is_at_tail && has_capacity(self.buffer.messages.len(), bytes) {
                bytes += self
                    .step()
                    .await
                    .map_err(|error| handler.broker.replicas().record_damage(self.reader.shard(), error))?;
                tokio::task::consume_budget().await;
            }
            self.context.charge_session(Rate::Read, bytes);
            self.buffer.reserve(&handler.admission, bytes)?;
        }
        if let Some(confirmation) = self.reader.confirmation().await {
            confirmation.await?;
        }
        self.is_confirmed = true;
        let read = (self.buffer.messages.len() + self.snapshot.len()).saturating_sub(before) as u64;
        handler.broker.metrics().record_read(read, bytes);
        self.unread = 0;
        if !self.is_at_tail {
            let (access, next) = (
                self.reader.access(self.stream.shards[0])?,
                self.reader.next().max(self.start),
            );
            self.unread =
                self.snapshot.len() as u64 + self.backlog.estimate(&handler.broker, &access, next, read).await;
        }
        Ok(())
    }

    /// Reads one batch into the buffer, and returns its size.
    async fn step(&mut self) -> Result<u64, ReadError> {
        let is_in_snapshot = !self.snapshot.is_empty();
        if is_in_snapshot {
            let ranges: Vec<_> = self
                .snapshot
                .iter()
                .take(256)
                .map(|last| (*last, last.plus(1)))
                .collect();
            self.reader.read_ranges(&ranges);
        } else {
            self.reader
                .read_range(self.reader.next().max(self.start), Sequence::new(u64::MAX));
        }
        let step = self.reader.step(PAGE_MESSAGES, PAGE_BYTES).await;
        if matches!(step, Err(ReadError::Unreachable(_) | ReadError::Barrier(_))) {
            self.reader.switch_replica().await?;
        }
        self.snapshot
            .drain(..self.snapshot.partition_point(|last| *last < self.reader.next()));
        match step? {
            Step::Deliver(delivery) => return self.buffer.extend(&delivery, 1),
            Step::AtTail(_) if !is_in_snapshot => {
                self.reader.sync_tail().await;
                self.is_at_tail = self.reader.next() >= self.reader.positions().tail;
            }
            Step::Skipped | Step::Truncated { .. } | Step::AtTail(_) => {}
        }
        Ok(0)
    }

    /// Ends a round of deliveries. The rest of the page is kept only while at most a quarter of the read memory is in use,
    /// which bounds the share of all readers that wait for their clients.
    pub fn finish(&mut self) {
        let memory = &self.handler.admission.read_memory;
        if memory.used() > memory.limit() / 4 {
            self.drop_read_ahead();
        }
    }

    /// Releases all read memory. The undelivered messages are read again later. Call it when the client needs no messages.
    pub fn drop_read_ahead(&mut self) {
        self.reader.drop_read_ahead();
        let mut dropped = std::mem::take(&mut self.buffer).messages;
        // Copy the message, because its payload refers to the whole batch.
        if let Some(next) = dropped.front().filter(|next| next.encoded_len() <= KEPT_BYTES_MAX)
            && let Ok(copy) = v1::Delivery::decode(next.encode_to_vec().as_slice())
        {
            self.buffer.messages.push_back(copy);
            dropped.pop_front();
        }
        for message in dropped.iter().rev().filter_map(|delivery| delivery.message.as_ref()) {
            let sequence = Sequence::new(message.sequence);
            if sequence < self.start {
                self.snapshot.push_front(sequence);
            } else {
                self.backlog.put_back();
            }
            self.reader.read_range(sequence, Sequence::new(u64::MAX));
            self.unread += 1;
            if std::mem::take(&mut self.is_at_tail) {
                // The estimate is not updated at the tail.
                self.backlog.invalidate();
            }
        }
    }

    /// Waits until there may be more messages. Fails if the replica is stale and no other is reachable. Cancel safe.
    pub async fn wait(&mut self) -> Result<(), ServiceError> {
        self.reader.drop_read_ahead();
        tokio::select! {
            () = self.reader.wait_for_message() => {}
            () = self.stream.removal.cancelled() => return Err(ReadError::Removed.into()),
            () = self.stream.reshaping.cancelled() => {
                return Err(ServiceError::new(reason::STREAM_CHANGED, "the stream has new or recovered shards"));
            }
            () = tokio::time::sleep(IDLE_CHECK_INTERVAL) => {
                if self.handler.broker.replicas().may_be_stale(&self.reader.access(self.stream.shards[0])?) {
                    self.reader.switch_replica().await?;
                }
            }
        }
        Ok(())
    }
}
