//! Restores a stream from the data of another system, by converting that data to backup pieces.

mod check;

use std::ops::Range;
use std::sync::Arc;

use mainstem_protocol::wire::topics::IMPORTED_ENDS;

use super::piece::encode_piece;
use super::{BackupHandler, bad_request};
use crate::broker::read::reader::{FILL_BYTES, Step};
use crate::broker::{Consistency, ShardAccess, namespace_or_default};
use crate::control::view::StreamView;
use crate::model::batch::{BatchBuilder, Codec, RecordFields, erased_batch};
use crate::model::{OF_SCHEDULE, RecordView, Sequence};
use crate::read::resolve_start;
use crate::wire::internal::shard_piece::Content;
use crate::wire::jetstream;
use crate::wire::{internal as pb, v1};
use crate::{RequestContext, ServiceError, require_one_shard};

/// Maximum number of sequences that one call stores.
pub const RANGE_SEQUENCES_MAX: u64 = 1_000_000;
/// A batch has one append time, so only messages within this time share a batch.
const BATCH_SPAN_US: u64 = 1_000;
const BATCH_BYTES: usize = 64 << 10;
/// Maximum number of deleted messages in a batch that stands for a gap.
const GAP_BATCH_MESSAGES: u64 = 10_000;
const PIECE_CONSUMERS: usize = 128;

pub struct ImportedConsumer {
    pub spec: v1::ConsumerSpec,
    pub created_us: u64,
    /// The first sequence to deliver, and the number of earlier deliveries.
    pub next: u64,
    pub delivered: u64,
    /// The consumer's original start if it is known, and a sequence that the start cannot exceed.
    pub start: Option<(v1::start_position::At, u64)>,
}

impl ImportedConsumer {
    /// Fails unless the caller may publish to the consumer's deliver subject.
    pub fn authorize(&self, context: &RequestContext) -> Result<(), ServiceError> {
        context.require_deliver_subject(namespace_or_default(&self.spec.namespace), &self.spec, None)
    }
}

/// See [`v1::ImportNatsRequest`].
pub enum Imported {
    Range(Range<u64>, Vec<v1::StoredMessage>),
    Floor(u64),
    Consumers(Vec<ImportedConsumer>),
}

/// A shard that is being imported.
pub struct ImportTarget {
    pub stream: Arc<StreamView>,
    pub tail: u64,
    /// The append time of the last batch.
    pub last_us: u64,
    /// The current time, but not before `last_us`.
    pub now_us: u64,
    access: ShardAccess,
}

impl ImportTarget {
    /// Returns the first retained sequence.
    pub fn floor(&self) -> u64 {
        self.access.positions().floor.get()
    }

    /// Returns the piece that deletes the messages below `floor`, which may be beyond the tail.
    pub fn trim(&self, floor: u64) -> Content {
        Content::State(pb::PieceState {
            floor,
            is_empty: floor >= self.tail,
            ..Default::default()
        })
    }
}

/// Returns a batch of deleted messages for the start of `range`.
pub fn gap_batch(range: Range<u64>) -> pb::MirroredBatch {
    let record_count = (range.end - range.start).min(GAP_BATCH_MESSAGES) as u32;
    pb::MirroredBatch {
        base: range.start,
        record_count,
        deleted: (0..record_count).collect(),
        batch: erased_batch(record_count).unwrap_or_default(),
        ..Default::default()
    }
}

/// Returns the piece that replaces all consumers of a shard.
pub fn replace_consumers(checkpoints: &[pb::ConsumerCheckpoint]) -> Content {
    let ids = checkpoints.iter().filter_map(|part| Some(part.consumer.as_ref()?.id));
    let remove_others = pb::ConsumerChanges {
        existing: Some(pb::ConsumerIds { ids: ids.collect() }),
        ..Default::default()
    };
    let add = checkpoints.chunks(PIECE_CONSUMERS).map(|part| pb::ConsumerChanges {
        checkpoints: part.to_vec(),
        ..Default::default()
    });
    Content::Consumers(pb::PieceConsumers {
        changes: std::iter::once(remove_others).chain(add).collect(),
    })
}

/// Copies the positions that an import knows only when it is about to finish.
pub(super) fn copy_final_positions(from: &v1::StreamSpec, to: &mut v1::StreamSpec) {
    if let Some(end) = from.kafka_config.get(IMPORTED_ENDS) {
        to.kafka_config.insert(IMPORTED_ENDS.to_owned(), end.clone());
    }
    for source in &from.sources {
        let position = jetstream::start(from, source).resume_sequence;
        jetstream::set_start(to, source, |start| &mut start.resume_sequence, position);
    }
}

impl BackupHandler {
    /// Admits a call of an import, and returns the current state of its shard.
    pub async fn import_target(
        &self,
        context: &RequestContext,
        request: &v1::RestoreShardRequest,
    ) -> Result<ImportTarget, ServiceError> {
        self.admit_restore(context, &request.namespace, &request.name)?;
        let stream = self
            .stream_with_id(&request.namespace, &request.name, &request.stream_id)
            .await?;
        let access = self.broker.shard(&stream, request.shard)?;
        let access = self.broker.replicas().ready(&access, Consistency::Linearizable).await?;
        let at = access.positions();
        let last_us = at.last_time.map_or(1, |time| time.get());
        Ok(ImportTarget {
            stream,
            tail: at.tail.get(),
            last_us,
            now_us: self.broker.clock().now_us().max(last_us),
            access,
        })
    }

    /// Adds the pieces for `contents` to `request`, and restores them.
    pub async fn import_contents(
        &self,
        context: &RequestContext,
        mut request: v1::RestoreShardRequest,
        stream: &StreamView,
        contents: Vec<Content>,
    ) -> Result<v1::RestoreShardResponse, ServiceError> {
        let piece = |content| v1::BackupPiece {
            data: encode_piece(stream, request.shard, content),
            range: None,
        };
        request.pieces = contents.into_iter().map(piece).collect();
        self.restore_shard(context, request).await
    }

    /// Restores the result of `convert` in a stream with one shard.
    pub async fn import(
        &self,
        context: &RequestContext,
        request: v1::RestoreShardRequest,
        convert: impl FnOnce(&v1::StreamSpec) -> Result<Imported, ServiceError>,
    ) -> Result<v1::RestoreShardResponse, ServiceError> {
        let target = self.import_target(context, &request).await?;
        let (stream, access, tail) = (&target.stream, &target.access, target.tail);
        require_one_shard(stream)?;
        let contents = match convert(&stream.spec)? {
            Imported::Floor(floor) => vec![target.trim(floor)],
            Imported::Consumers(mut consumers) => {
                // A position can be past messages that have exhausted their deliveries. Where acks delete messages,
                // treating those as acknowledged would lose them.
                let deletes_on_ack = matches!(
                    stream.spec.retention(),
                    v1::RetentionPolicy::WorkQueue | v1::RetentionPolicy::Interest
                );
                for consumer in &mut consumers {
                    if deletes_on_ack && consumer.spec.max_deliver > 0 {
                        consumer.next = access.positions().floor.get();
                    }
                    if let Some((start, max)) = consumer.start.take().filter(|(_, max)| *max > consumer.next) {
                        let (start, mut shards) = (Some(v1::StartPosition { at: Some(start) }), [access.clone()]);
                        let starts =
                            resolve_start(&self.broker, stream, &mut shards, start, Consistency::Linearizable).await?;
                        consumer.next = starts[0].get().clamp(consumer.next, max);
                    }
                }
                vec![consumers_piece(consumers)]
            }
            Imported::Range(range, messages) => {
                check_range(&range, &messages, tail)?;
                let (old, new) = messages.split_at(messages.partition_point(|message| message.sequence < tail));
                let old = Vec::from_iter(old.iter().map(|message| message.sequence));
                let deleted = self.deletions(&target, range.clone(), &old).await?;
                let batches = batches(tail..range.end, new, target.last_us)?;
                let new = pb::PieceMessages {
                    batches,
                    has_ttls: stream.spec.allow_ttl,
                    has_schedules: stream.spec.allow_schedules,
                    ..Default::default()
                };
                vec![deleted, Content::Messages(new)]
            }
        };
        self.import_contents(context, request, stream, contents).await
    }

    /// Returns the term of the shard's last batch, or 0 if it has none.
    pub async fn last_term(&self, target: &ImportTarget) -> Result<u64, ServiceError> {
        let last = Sequence::new(target.tail - 1);
        let chunk = self
            .broker
            .mirroring()
            .chunk_reader(&target.access, last)
            .next()
            .await?;
        Ok(chunk.batches.last().map_or(0, |batch| batch.term))
    }

    /// Calls `each` with every stored message in `range`: the first sequence of its batch, its own sequence, and its record.
    pub async fn visit_stored(
        &self,
        target: &ImportTarget,
        range: Range<u64>,
        mut each: impl FnMut(Sequence, Sequence, &RecordView<'_>),
    ) -> Result<(), ServiceError> {
        let range = Sequence::new(range.start)..Sequence::new(range.end.min(target.tail));
        let mut reader = self.broker.replicas().reader(&target.access, range.start, None);
        reader.read_range(range.start, range.end);
        while reader.next() < range.end {
            match reader.step(u64::MAX, FILL_BYTES as u64).await? {
                Step::Deliver(delivery) => delivery.visit(|sequence, record| {
                    if range.contains(&sequence) {
                        each(delivery.base, sequence, record);
                    }
                })?,
                Step::Skipped | Step::Truncated { .. } => {}
                Step::AtTail(_) => break,
            }
        }
        Ok(())
    }

    /// Returns the piece that deletes the stored messages in `range`, except for the ascending sequences `retained`.
    pub async fn deletions(
        &self,
        target: &ImportTarget,
        range: Range<u64>,
        retained: &[u64],
    ) -> Result<Content, ServiceError> {
        let mut deleted = std::collections::BTreeMap::<u64, Vec<u32>>::new();
        let add = |base: Sequence, sequence: Sequence, _: &RecordView<'_>| {
            if retained.binary_search(&sequence.get()).is_err() {
                deleted.entry(base.get()).or_default().push(sequence.since(base) as u32);
            }
        };
        self.visit_stored(target, range, add).await?;
        let deleted = deleted
            .into_iter()
            .map(|(base, offsets)| pb::DeletedRecords { base, offsets });
        Ok(Content::Deletions(pb::PieceDeletions {
            deleted: deleted.collect(),
        }))
    }
}

fn check_range(range: &Range<u64>, messages: &[v1::StoredMessage], tail: u64) -> Result<(), ServiceError> {
    let is_ordered = messages.is_sorted_by(|one, next| one.sequence < next.sequence)
        && messages.iter().all(|message| range.contains(&message.sequence));
    if is_ordered && (1..=tail).contains(&range.start) && range.end.saturating_sub(range.start) <= RANGE_SEQUENCES_MAX {
        return Ok(());
    }
    Err(bad_request(format!(
        "a range must start at or before sequence {tail}, span at most {RANGE_SEQUENCES_MAX} sequences, and list its messages in order"
    )))
}

/// Returns consecutive batches that cover `range`. Their times ascend from `time_us`.
fn batches(
    mut range: Range<u64>,
    messages: &[v1::StoredMessage],
    mut time_us: u64,
) -> Result<Vec<pb::MirroredBatch>, ServiceError> {
    let (mut batches, mut messages, mut builder) = (Vec::new(), messages.iter().peekable(), BatchBuilder::new());
    while !range.is_empty() {
        let mut batch = pb::MirroredBatch {
            base: range.start,
            ..Default::default()
        };
        let (next, first_us) = messages
            .peek()
            .map_or((range.end, 0), |next| (next.sequence, next.append_time_us));
        if next > range.start {
            batch = gap_batch(range.start..next);
        } else {
            let fits = |builder: &BatchBuilder, next: &v1::StoredMessage| {
                let is_near = next.sequence == range.start + u64::from(builder.len())
                    && next.append_time_us.saturating_sub(first_us) < BATCH_SPAN_US;
                builder.is_empty() || (is_near && builder.bytes() + prost::Message::encoded_len(next) <= BATCH_BYTES)
            };
            while let Some(stored) = messages.next_if(|next| fits(&builder, next)) {
                push(&mut builder, stored)?;
                if is_repetition(stored) {
                    // The shard then skips the repetitions that were due up to this batch's time.
                    batch.producer = Some(pb::ProducerStamp {
                        producer_id: batch.base,
                        epoch: OF_SCHEDULE,
                        sequence: 0,
                    });
                }
                time_us = time_us.max(stored.append_time_us);
            }
            batch.record_count = builder.len();
            batch.batch = builder.build(Codec::None).unwrap_or_default();
        }
        range.start += u64::from(batch.record_count);
        batches.push(pb::MirroredBatch {
            append_time_us: time_us,
            ..batch
        });
    }
    Ok(batches)
}

/// Returns `true` if a repeating JetStream schedule has delivered the message.
fn is_repetition(stored: &v1::StoredMessage) -> bool {
    let mut headers = stored.message.iter().flat_map(|message| &message.headers);
    headers.any(|header| header.name == "Nats-Schedule-Next" && header.value != "purge")
}

fn push(builder: &mut BatchBuilder, stored: &v1::StoredMessage) -> Result<(), ServiceError> {
    let message = stored.message.clone().unwrap_or_default();
    let headers: Vec<_> = message
        .headers
        .iter()
        .map(|header| (header.name.as_str(), &header.value[..]))
        .collect();
    let fields = RecordFields {
        subject: &message.subject,
        key: None,
        message_id: message.message_id.as_deref(),
        event_time: None,
        headers: &headers,
        payload: &message.payload,
    };
    builder
        .push(&fields)
        .map(drop)
        .map_err(|error| bad_request(format!("message {}: {error}", stored.sequence)))
}

fn consumers_piece(consumers: Vec<ImportedConsumer>) -> Content {
    let checkpoint = |imported: ImportedConsumer| pb::ConsumerCheckpoint {
        consumer: Some(pb::ConsumerRecord {
            id: rand::random_range(1..=u64::MAX),
            revision: 1,
            starts: vec![imported.next],
            spec: Some(imported.spec),
            created_us: imported.created_us,
            ..Default::default()
        }),
        next: imported.next,
        delivered: imported.delivered,
        acknowledged: imported.delivered,
        ..Default::default()
    };
    replace_consumers(&Vec::from_iter(consumers.into_iter().map(checkpoint)))
}
