//! Filters a source's messages, transforms their subjects, and routes them to the shards of the destination stream.

use bytes::Bytes;

use super::origin::{self, CopiedBelow, ORIGIN_HEADER};
use super::selection::Selection;
use crate::broker::message_bytes_max;
use crate::control::view::StreamView;
use crate::machine::PublishRejection;
use crate::model::batch::{BuildError, RecordFields, RecordView};
use crate::model::instruction::{TTL, TTL_IGNORED, VIA};
use crate::model::partition::PartitionError;
use crate::model::schedule::{value_of, waits};
use crate::model::subject::SubjectError;
use crate::model::{BatchBuilder, BatchError, BatchView};
use crate::wire::internal::MirroredBatch;
use crate::wire::kafka::remove_headers;

/// Header that preserves the message ID that the source stream used for deduplication.
const MESSAGE_ID_HEADER: &str = "mainstem-message-id";
/// Header with which JetStream names the source and the sequence of a copied message.
const SOURCE_HEADER: &str = "Nats-Stream-Source";
/// Maximum size of a batch for a destination shard, in bytes.
const BATCH_BYTES: usize = 1 << 20;

/// A batch of source messages for one destination shard.
#[derive(Debug, PartialEq, Eq)]
pub struct SourceBatch {
    pub shard: usize,
    /// The encoded batch, which is empty if no source message in `from..upto` belongs to this shard.
    pub batch: Bytes,
    /// The source sequence of each message.
    pub sequences: Vec<u64>,
    /// The range of source sequences that the batch covers.
    pub from: u64,
    pub upto: u64,
    /// For a mirror or a successor, the append time of the messages. A mirror's sequences are also consecutive.
    pub time_us: Option<u64>,
}

/// A source message that the destination stream cannot store.
#[derive(Debug)]
pub struct Skipped {
    pub sequence: u64,
    pub why: SkipReason,
}

#[derive(Debug, thiserror::Error)]
pub enum SkipReason {
    #[error("the message has {size} bytes, and the limit is {max}")]
    TooLarge { size: u64, max: u64 },
    #[error(transparent)]
    Subject(#[from] SubjectError),
    #[error(transparent)]
    Partition(#[from] PartitionError),
    #[error(transparent)]
    Build(#[from] BuildError),
    #[error(transparent)]
    Rejected(PublishRejection),
}

/// Distributes the messages of one source shard across the destination stream's shards.
pub struct Distributor<'a> {
    stream: &'a StreamView,
    /// Id of the source stream.
    source: String,
    selection: &'a Selection<'a>,
    /// For a mirror or a successor, the append time of the batch that is being built for each destination shard.
    times_us: Vec<Option<u64>>,
    /// The next source sequence that each destination shard expects.
    next: &'a [u64],
    /// For each destination shard: the batch that is being built, the first source sequence that it covers, and the
    /// source sequences of its messages.
    batches: Vec<(BatchBuilder, u64, Vec<u64>)>,
    full: Vec<SourceBatch>,
    pub skipped: Vec<Skipped>,
}

impl<'a> Distributor<'a> {
    pub fn new(stream: &'a StreamView, source: String, selection: &'a Selection<'a>, next: &'a [u64]) -> Self {
        Self {
            stream,
            source,
            selection,
            times_us: vec![None; next.len()],
            next,
            batches: next
                .iter()
                .map(|next| (BatchBuilder::with_bytes_max(BATCH_BYTES), *next, Vec::new()))
                .collect(),
            full: Vec::new(),
            skipped: Vec::new(),
        }
    }

    /// Routes the messages of a source batch. Skips messages below `floor`, the source shard's first retained sequence.
    /// Also skips the copies in a successor that `copied` covers.
    /// Fails if the batch cannot be decoded.
    pub fn add(&mut self, batch: &MirroredBatch, floor: u64, copied: &CopiedBelow) -> Result<(), BatchError> {
        if batch.append_time_us < self.selection.start_time_us {
            return Ok(());
        }
        let floor = floor.max(self.selection.start_sequence);
        let view = BatchView::trusted(batch.batch.clone())?;
        let mut rejected = batch.rejected.iter().copied().peekable();
        let mut next = batch.base;
        let copied = origin::is_copied(batch).then_some(copied);
        for record in view.records() {
            let record = record?;
            if rejected.next_if_eq(&record.position).is_some() {
                continue;
            }
            let sequence = next;
            next += 1;
            let is_deleted = batch.deleted.binary_search(&((sequence - batch.base) as u32)).is_ok();
            if is_deleted || sequence < floor {
                continue;
            }
            if let Err(why) = self.route(sequence, batch.append_time_us, &record, copied) {
                self.skipped.push(Skipped { sequence, why });
            }
        }
        Ok(())
    }

    /// `copied` is set if the message is a copy itself.
    fn route(
        &mut self,
        sequence: u64,
        time_us: u64,
        record: &RecordView<'_>,
        copied: Option<&CopiedBelow>,
    ) -> Result<(), SkipReason> {
        if waits(record.headers) {
            // Skip a pending scheduled message. It is copied later, when the source delivers it.
            return Ok(());
        }
        let Some(subject) = self.selection.subject(self.stream, record.subject)? else {
            return Ok(());
        };
        let subject = self
            .selection
            .subject_of_key(&self.stream.spec, record)
            .unwrap_or(subject);
        let own_id = self.stream.id.to_string();
        let before = record
            .headers
            .get(VIA)
            .and_then(|via| std::str::from_utf8(via).ok())
            .unwrap_or_default();
        if before.split(' ').any(|id| id == own_id) {
            return Ok(());
        }
        let slot = self.stream.partitioning.slot(&subject, record.key);
        let shard = self.stream.map.shard(slot?) as usize;
        if self.next.get(shard).is_none_or(|next| sequence < *next) {
            return Ok(());
        }
        if let Some(copied) = copied.filter(|copied| !copied.is_empty()) {
            let below = |origin| copied.get(&origin).and_then(|positions| positions.get(shard));
            if origin::origins(record).any(|(origin, at)| below(origin).is_some_and(|below| at < *below)) {
                return Ok(());
            }
        }
        let via = format!("{before} {}", self.source);
        let predecessor = self.selection.predecessor;
        let origin = predecessor.map(|read| origin::header(copied.and(Some(record)), read, sequence));
        let provenance;
        let is_mirror = self.selection.is_mirror;
        let mut headers: Vec<_> = record.headers.into_iter().collect();
        let is_jetstream_source = self.selection.is_jetstream_source;
        let is_replaced = |name: &str| {
            name == TTL_IGNORED
                || ([VIA, ORIGIN_HEADER].contains(&name) && !is_mirror)
                || (name == SOURCE_HEADER && is_jetstream_source)
        };
        let mut flags = String::new();
        remove_headers(&mut headers, is_replaced, &mut flags);
        if !self.stream.spec.allow_ttl && value_of(record.headers, TTL).is_some() {
            headers.push((TTL_IGNORED, b"1"));
        }
        if !is_mirror {
            headers.push((VIA, via.trim_start().as_bytes()));
            headers.extend(origin.as_ref().map(|origin| (ORIGIN_HEADER, origin.as_bytes())));
            headers.extend(record.message_id.map(|id| (MESSAGE_ID_HEADER, id.as_bytes())));
        }
        if is_jetstream_source {
            provenance = self.selection.provenance(sequence, record.subject);
            headers.push((SOURCE_HEADER, provenance.as_bytes()));
        }
        let fields = RecordFields {
            subject: &subject,
            key: record.key,
            // Do not deduplicate by message ID, because different sources may use the same ID for different messages.
            // A mirror stores the IDs without checking them.
            message_id: if is_mirror { record.message_id } else { None },
            event_time: record.event_time,
            headers: &headers,
            payload: record.payload,
        };
        let size = crate::model::batch::content_bytes(&fields) as u64;
        let max = message_bytes_max(self.stream);
        if size > max {
            return Err(SkipReason::TooLarge { size, max });
        }
        if is_mirror || origin.is_some() {
            let last = self.batches[shard].2.last();
            if last.is_some_and(|last| (is_mirror && last + 1 != sequence) || self.times_us[shard] != Some(time_us)) {
                self.close_batch(shard, sequence);
            }
            self.times_us[shard] = Some(time_us);
        }
        let mut pushed = self.batches[shard].0.push(&fields);
        if matches!(pushed, Err(BuildError::Full { .. })) {
            self.close_batch(shard, sequence);
            pushed = self.batches[shard].0.push(&fields);
        }
        pushed?;
        self.batches[shard].2.push(sequence);
        Ok(())
    }

    /// Ends a shard's current batch before the source sequence `upto`.
    fn close_batch(&mut self, shard: usize, upto: u64) {
        let (builder, from, sequences) = &mut self.batches[shard];
        self.full.push(SourceBatch {
            shard,
            batch: builder.build(self.stream.codec()).unwrap_or_default(),
            sequences: std::mem::take(sequences),
            from: std::mem::replace(from, upto),
            upto,
            time_us: self.times_us[shard],
        });
    }

    /// Returns the batches to store and the skipped messages. The caller must have added all source messages below the
    /// sequence `upto`.
    ///
    /// A destination shard without new messages gets an empty batch if its stored position in the source lags by more
    /// than `idle_max` messages. The empty batch only advances that position, which matters only when a new leader
    /// resumes reading the source.
    pub fn finish(mut self, upto: u64, idle_max: u64) -> (Vec<SourceBatch>, Vec<Skipped>) {
        for shard in 0..self.batches.len() {
            let (builder, from, _) = &self.batches[shard];
            if upto > *from && (!builder.is_empty() || upto - from > idle_max) {
                self.close_batch(shard, upto);
            }
        }
        (self.full, self.skipped)
    }
}
