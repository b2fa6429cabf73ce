//! The encoding of pieces, and their validation and conversion to log entries.
//!
//! A piece is untrusted input. A shard stops at an entry that it cannot apply, so everything that the state machine
//! assumes about a mirrored batch is checked here. Whether a record's subject belongs to the stream or to the shard is not
//! checked.

use bytes::Bytes;
use prost::Message;

use crate::ServiceError;
use crate::base::reason;
use crate::broker::mirror::stored_count;
use crate::broker::publish::instructions::for_stored_batch;
use crate::broker::publish::schedule_owners::separate_owners;
use crate::control::view::StreamView;
use crate::machine::Epochs;
use crate::machine::shard::{is_valid_id_page, select_ids};
use crate::model::batch::{BatchError, BatchView};
use crate::model::limits::ENTRY_BYTES_MAX;
use crate::model::{OF_SCHEDULE, StreamId};
use crate::wire::ancestor::Ancestor;
use crate::wire::internal as pb;
use crate::wire::internal::shard_piece::Content;

/// The version of the pieces that this release writes.
const VERSION: u32 = 1;
/// Size of the checksum that precedes an encoded piece. Batches have their own checksums, but their sequences, times
/// and deletions do not.
const CHECKSUM_BYTES: usize = 4;
/// Upper bound of sequences and times. It leaves room for arithmetic on them.
const NUMBER_MAX: u64 = 1 << 62;
/// The decompressed size at which a log entry is full.
const ENTRY_BYTES: usize = 1 << 20;
/// Maximum size of one batch or state, which leaves room in its log entry for the other fields.
const ITEM_BYTES_MAX: usize = ENTRY_BYTES_MAX - (64 << 10);
/// Maximum number of batches whose deletions are in one log entry, which reads each of these batches.
const ENTRY_DELETIONS_MAX: usize = 64;
/// Maximum number of source positions in a piece.
const SOURCE_POSITIONS_MAX: usize = 1 << 16;

/// The reason why a piece cannot be restored.
#[derive(Debug, thiserror::Error)]
pub enum PieceError {
    #[error("a piece is damaged: its checksum does not match")]
    Checksum,
    #[error("a piece cannot be decoded: {0}")]
    Decode(#[from] prost::DecodeError),
    #[error("a piece has format version {0}, which this release cannot restore")]
    Version(u32),
    #[error("a piece belongs to shard {shard} of a stream with {shards} shards")]
    OtherShard { shard: u32, shards: u32 },
    #[error("the batch at sequence {base} is damaged: {error}")]
    Batch { base: u64, error: BatchError },
    #[error("the metadata of the batch at sequence {0} is inconsistent")]
    Metadata(u64),
    #[error("a piece has {0}")]
    Invalid(&'static str),
}

impl From<PieceError> for ServiceError {
    fn from(error: PieceError) -> Self {
        Self::new(reason::BAD_BACKUP, error.to_string())
    }
}

pub fn encode_piece(stream: &StreamView, shard: u32, content: Content) -> Bytes {
    let piece = pb::ShardPiece {
        version: VERSION,
        shard,
        shards: stream.spec.shards,
        content: Some(content),
    };
    let mut data = Vec::with_capacity(CHECKSUM_BYTES + piece.encoded_len());
    data.extend([0; CHECKSUM_BYTES]);
    // Encoding fails only if the buffer cannot grow.
    let _ = piece.encode(&mut data);
    let checksum = crc32fast::hash(&data[CHECKSUM_BYTES..]);
    data[..CHECKSUM_BYTES].copy_from_slice(&checksum.to_le_bytes());
    data.into()
}

fn decode(data: &Bytes) -> Result<pb::ShardPiece, PieceError> {
    let (checksum, body) = data.split_first_chunk::<CHECKSUM_BYTES>().ok_or(PieceError::Checksum)?;
    if u32::from_le_bytes(*checksum) != crc32fast::hash(body) {
        return Err(PieceError::Checksum);
    }
    let piece = pb::ShardPiece::decode(data.slice(CHECKSUM_BYTES..))?;
    if piece.version != VERSION {
        return Err(PieceError::Version(piece.version));
    }
    Ok(piece)
}

/// Returns the consumers in a piece of any shard.
pub(super) fn consumers_in(data: &Bytes) -> Result<Vec<pb::ConsumerChanges>, PieceError> {
    let Some(Content::Consumers(consumers)) = decode(data)?.content else {
        return Ok(Vec::new());
    };
    Ok(consumers.changes)
}

fn decode_piece(stream: &StreamView, shard: u32, data: &Bytes) -> Result<Content, PieceError> {
    let piece = decode(data)?;
    if piece.shard != shard || !(stream.spec.original_shards()..=stream.spec.shards).contains(&piece.shards) {
        let (shard, shards) = (piece.shard, piece.shards);
        return Err(PieceError::OtherShard { shard, shards });
    }
    piece
        .content
        .ok_or(PieceError::Invalid("no content that this release knows"))
}

/// Returns whether `numbers` are strictly ascending and below `end`.
fn is_ascending_below(numbers: &[u32], end: u64) -> bool {
    numbers.is_sorted_by(|a, b| a < b) && numbers.last().is_none_or(|last| u64::from(*last) < end)
}

/// Validates a batch, and returns its decompressed size.
fn check_batch(batch: &pb::MirroredBatch) -> Result<usize, PieceError> {
    let base = batch.base;
    let view = BatchView::parse(batch.batch.clone()).map_err(|error| PieceError::Batch { base, error })?;
    // A batch of scheduled deliveries names the earlier messages that it replaces.
    let has_valid_originals = batch.producer.is_none_or(|stamp| {
        stamp.epoch != OF_SCHEDULE || stamp.sequence == 0 || stamp.producer_id.saturating_add(stamp.sequence) <= base
    });
    let is_valid = (1..NUMBER_MAX).contains(&base)
        && batch.append_time_us < NUMBER_MAX
        && view.len() == batch.record_count
        && batch.rejected.len() < batch.record_count as usize
        && is_ascending_below(&batch.rejected, batch.record_count.into())
        && is_ascending_below(&batch.deleted, stored_count(batch))
        && has_valid_originals;
    if is_valid {
        Ok(view.body_bytes())
    } else {
        Err(PieceError::Metadata(base))
    }
}

fn check_ids(page: &pb::DedupPage) -> Result<(), PieceError> {
    if is_valid_id_page(page) && page.upto < NUMBER_MAX && page.ids.values().all(|block| block.time_us < NUMBER_MAX) {
        Ok(())
    } else {
        Err(PieceError::Invalid("inconsistent message IDs"))
    }
}

/// One step of a restore.
pub enum Step {
    Entry(Box<pb::Mirror>),
    Consumers(pb::ConsumerChanges),
}

/// Converts the pieces of one request to steps.
pub struct Planner<'a> {
    stream: &'a StreamView,
    shard: u32,
    until_us: u64,
    /// The shard's floor before the steps.
    floor: u64,
    /// The shard's tail after the steps so far.
    tail: u64,
    /// The size of the batches in the last entry that has any.
    entry_bytes: usize,
    /// The name of the restoring cluster.
    pub cluster: String,
    pub steps: Vec<Step>,
    /// A batch was left out because it was appended after `until_us`.
    pub reached_until: bool,
}

impl<'a> Planner<'a> {
    pub fn new(stream: &'a StreamView, shard: u32, floor: u64, tail: u64, until_us: Option<u64>) -> Self {
        Self {
            stream,
            shard,
            until_us: until_us.unwrap_or(u64::MAX),
            floor,
            tail,
            entry_bytes: 0,
            cluster: String::new(),
            steps: Vec::new(),
            reached_until: false,
        }
    }

    pub fn add(&mut self, data: &Bytes) -> Result<(), PieceError> {
        match decode_piece(self.stream, self.shard, data)? {
            Content::Messages(messages) => self.add_messages(messages),
            Content::State(pb::PieceState {
                trimmed_ids: Some(page),
                ..
            }) => self.add_trimmed_ids(page),
            // All other state must follow the messages.
            Content::Deletions(_) | Content::State(_) | Content::Consumers(_) if self.until_us == 0 => Ok(()),
            Content::Deletions(deletions) => self.add_deletions(&deletions.deleted),
            Content::State(state) => self.add_state(state),
            Content::Consumers(consumers) => {
                consumers
                    .changes
                    .into_iter()
                    .for_each(|changes| self.add_consumers(changes));
                Ok(())
            }
        }
    }

    fn push(&mut self, entry: pb::Mirror) -> Result<(), PieceError> {
        if entry.encoded_len() > ITEM_BYTES_MAX {
            return Err(PieceError::Invalid("an item that exceeds the size of a log entry"));
        }
        self.steps.push(Step::Entry(Box::new(entry)));
        Ok(())
    }

    /// Advances the shard past trimmed messages, and records their IDs. A shard accepts IDs only in sequence order.
    fn add_trimmed_ids(&mut self, page: pb::DedupPage) -> Result<(), PieceError> {
        check_ids(&page)?;
        if page.upto <= self.tail {
            return Ok(());
        }
        self.tail = page.upto;
        self.push(pb::Mirror {
            clock_us: page.ids.values().next_back().map_or(0, |block| block.time_us),
            floor: page.upto,
            is_empty: true,
            dedup: Some(page),
            ..pb::Mirror::default()
        })
    }

    fn add_messages(&mut self, messages: pb::PieceMessages) -> Result<(), PieceError> {
        let ids = messages.deleted_ids.unwrap_or_default();
        check_ids(&ids)?;
        let (mut floor, mut deleted_below) = (messages.floor, 0);
        if let Some(first) = messages.batches.first() {
            if self.tail == self.stream.spec.first_sequence.max(1) {
                // A backup need not keep the pieces before the shard's first retained message.
                floor = floor.max(first.base);
            } else if self.until_us != u64::MAX && first.base <= self.tail {
                // The floor may be from after the point in time, so it must not remove the messages of earlier pieces.
                deleted_below = std::mem::take(&mut floor);
            } else if self.until_us != u64::MAX && self.tail == self.floor {
                // The run before the point in time had only message IDs, so the later run need not continue it.
                floor = floor.max(first.base);
            }
        }
        let (mut batches, mut bytes) = (Vec::new(), 0);
        for mut batch in messages.batches {
            self.reached_until |= batch.append_time_us > self.until_us;
            if self.reached_until {
                break;
            }
            let body_bytes = check_batch(&batch)?;
            let below = deleted_below.saturating_sub(batch.base).min(stored_count(&batch)) as u32;
            if below > 0 {
                let others = batch.deleted.iter().copied().filter(|offset| *offset >= below);
                batch.deleted = (0..below).chain(others).collect();
            }
            if !batches.is_empty() && bytes + body_bytes > ENTRY_BYTES {
                self.add_batches(std::mem::take(&mut batches), &ids, std::mem::take(&mut floor), bytes)?;
                bytes = 0;
            }
            // The timers are indexed even if the stream disables them, so that they work once they are enabled.
            let timers = (messages.has_ttls, messages.has_schedules);
            batch.instructions = for_stored_batch(self.stream, &batch.batch, timers);
            if !messages.cluster.is_empty() && messages.cluster != self.cluster {
                separate_owners(&mut batch, &self.cluster);
            }
            bytes += body_bytes;
            batches.push(batch);
        }
        self.add_batches(batches, &ids, floor, bytes)
    }

    /// Adds the entry for valid batches. The shard rejects the entry if it would leave a gap above `floor`.
    fn add_batches(
        &mut self,
        batches: Vec<pb::MirroredBatch>,
        ids: &pb::DedupPage,
        floor: u64,
        bytes: usize,
    ) -> Result<(), PieceError> {
        let end_of = |batch: &pb::MirroredBatch| batch.base + stored_count(batch);
        if let Some([_, next]) = batches.array_windows().find(|[one, next]| end_of(one) != next.base) {
            return Err(PieceError::Metadata(next.base));
        }
        let Some(last) = batches.last() else {
            return Ok(());
        };
        let (end, clock_us) = (end_of(last), last.append_time_us);
        if end <= self.tail && floor == 0 {
            return Ok(());
        }
        self.tail = self.tail.max(end);
        let dedup = select_ids(ids, |sequence| (batches[0].base..end).contains(&sequence));
        // Frequent runs produce many small pieces, which share an entry.
        let bytes =
            bytes.max(batches.iter().map(Message::encoded_len).sum()) + dedup.as_ref().map_or(0, Message::encoded_len);
        if let Some(Step::Entry(entry)) = self.steps.last_mut()
            && entry.batches.last().map(end_of) == Some(batches[0].base)
            && floor == 0
            && self.entry_bytes + bytes <= ENTRY_BYTES
        {
            self.entry_bytes += bytes;
            entry.clock_us = clock_us;
            entry.batches.extend(batches);
            if let Some(dedup) = dedup {
                entry.dedup.get_or_insert_default().ids.extend(dedup.ids);
            }
            return Ok(());
        }
        self.entry_bytes = bytes;
        self.push(pb::Mirror {
            clock_us,
            floor: floor.min(end),
            batches,
            dedup,
            ..pb::Mirror::default()
        })
    }

    fn add_deletions(&mut self, deleted: &[pb::DeletedRecords]) -> Result<(), PieceError> {
        let is_valid = |records: &pb::DeletedRecords| is_ascending_below(&records.offsets, u64::MAX);
        if !deleted.iter().all(is_valid) || !deleted.is_sorted_by(|a, b| a.base < b.base) {
            return Err(PieceError::Invalid("deletions that are out of order"));
        }
        deleted.chunks(ENTRY_DELETIONS_MAX).try_for_each(|deleted| {
            self.push(pb::Mirror {
                deleted: deleted.to_vec(),
                ..pb::Mirror::default()
            })
        })
    }

    /// Adds consumers under the name of the restored stream. The state machine validates them.
    fn add_consumers(&mut self, mut changes: pb::ConsumerChanges) {
        let records = changes.checkpoints.iter_mut().filter_map(|part| part.consumer.as_mut());
        for spec in records.filter_map(|record| record.spec.as_mut()) {
            (spec.namespace, spec.stream) = self.stream.key();
        }
        self.steps.push(Step::Consumers(changes));
    }

    fn add_state(&mut self, mut state: pb::PieceState) -> Result<(), PieceError> {
        if state.floor >= NUMBER_MAX || state.gathered.len() > SOURCE_POSITIONS_MAX {
            return Err(PieceError::Invalid("a state that is out of range"));
        }
        if let Some(stream) = StreamId::parse(&state.stream_id) {
            let obsolete = Ancestor::keys(stream);
            state.gathered.retain(|stamp| !obsolete.contains(&stamp.source));
            // A stream with another name does not replace the exported one.
            if let Some(epoch_mark) = state.epoch_mark
                && state.stream_name == self.stream.spec.name
            {
                let ancestor = Ancestor {
                    stream,
                    epoch_mark,
                    tail: state.gathered_at,
                };
                state.gathered.extend(ancestor.to_stamps(self.stream.id));
            }
        }
        if state.is_empty {
            self.tail = self.tail.max(state.floor);
        }
        self.push(pb::Mirror {
            // Every entry replaces the epochs, and the state is the last entry of a restore.
            epochs: Epochs::restored(&state.epochs, self.tail).stored().to_vec(),
            floor: state.floor.min(self.tail),
            is_empty: state.is_empty,
            gathered: state.gathered,
            gathered_at: state.gathered_at,
            ids: state.ids,
            expired_marker: state.expired_marker,
            ..pb::Mirror::default()
        })
    }
}
