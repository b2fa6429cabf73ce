//! The storage interface of the state machines.
//!
//! [`ShardView`] reads a Raft group's applied state, and [`ShardSink`] receives the writes that applying a log entry
//! produces. The `storage` module implements both, and tests implement them with in-memory maps.
//!
//! A shard stores its messages in batches. The interface uses these terms:
//!
//! - *base*: the first sequence of a batch or of a posting.
//! - *posting*: an entry of the subject index, which lists messages of one subject.
//! - *hole*: a deleted message within a batch, identified by its offset from the batch's first sequence.
//! - *floor*: the shard's first retained sequence.

use bytes::Bytes;

use crate::model::{GroupId, Sequence, ShardId, StoredBatch, TimeUs};
use crate::wire::internal::v1::DeliveryAdvisory;

/// Starts the names under which the subject index lists the keys of a compacted shard, and timestamps. It sorts before every character of
/// a subject, and listings of subjects skip these names.
pub const KEY_INDEX_MARK: char = '\u{1}';

/// A failed read of applied state. It aborts the apply, because continuing without the data could make replicas
/// diverge.
#[derive(Debug, Clone, thiserror::Error)]
#[error("cannot read applied state: {0}")]
pub struct ViewError(pub String);

/// Read access to a Raft group's applied state, as of the previous log entry.
///
/// Reads are deterministic: they depend only on the log entries applied so far. They may or may not include the writes
/// of the entry that is being applied, so the machine tracks those writes itself. The view may still contain messages
/// below a shard's first retained sequence, which the machine must ignore.
pub trait ShardView {
    /// Returns the last stored batch that starts at or before `sequence`. The batch may end before `sequence`.
    fn batch_at_or_before(&self, shard: ShardId, sequence: Sequence) -> Result<Option<StoredBatch>, ViewError>;

    /// Returns the stored batch whose first sequence is `base`.
    fn batch(&self, shard: ShardId, base: Sequence) -> Result<Option<StoredBatch>, ViewError> {
        let found = self.batch_at_or_before(shard, base)?;
        Ok(found.filter(|batch| batch.base == base))
    }

    /// Returns the first stored batch that starts at or after `sequence`.
    fn batch_at_or_after(&self, shard: ShardId, sequence: Sequence) -> Result<Option<StoredBatch>, ViewError>;

    /// Returns the deleted messages of the batch whose first sequence is `base`, as ascending offsets from `base`.
    fn holes(&self, shard: ShardId, base: Sequence) -> Result<Vec<u32>, ViewError>;

    /// Tells a view that tracks an entry's reads that a cache has replaced a call of [`holes`](Self::holes).
    fn record_holes(&self, _shard: ShardId, _base: Sequence, _offsets: &[u32]) {}

    /// Finds the last batch that starts at or before `sequence` and has deleted messages. Returns the batch's first
    /// sequence, and the deleted messages as offsets from that first sequence.
    fn holes_at_or_before(&self, shard: ShardId, sequence: Sequence)
    -> Result<Option<(Sequence, Vec<u32>)>, ViewError>;

    /// Returns the newest subject index entry of `subject`: its starting sequence, and the subject's messages as
    /// offsets from that sequence. Wildcards are not expanded.
    fn last_posting(&self, shard: ShardId, subject: &str) -> Result<Option<(Sequence, Vec<u32>)>, ViewError>;

    /// Returns the newest subject index entry of `subject` whose starting sequence is below `below`.
    fn posting_before(
        &self,
        shard: ShardId,
        subject: &str,
        below: Sequence,
    ) -> Result<Option<(Sequence, Vec<u32>)>, ViewError>;

    /// Returns the first subject in the subject index that sorts after `after` and starts with `prefix`. Subjects whose
    /// messages have all been trimmed may or may not be returned.
    fn subject_after(&self, shard: ShardId, prefix: &str, after: &str) -> Result<Option<String>, ViewError>;

    /// Returns the newest subject index entry of `subject`. If `below` is given, only entries that start below that
    /// sequence count. If the entry stores the location of its last message, the result includes that location.
    fn posting(&self, shard: ShardId, subject: &str, below: Option<Sequence>) -> Result<Option<Posting>, ViewError> {
        let found = match below {
            Some(below) => self.posting_before(shard, subject, below)?,
            None => self.last_posting(shard, subject)?,
        };
        Ok(found.map(|(base, offsets)| Posting {
            base,
            offsets,
            location: None,
        }))
    }

    /// Returns the first timer of type `kind` whose deadline and first sequence sort at or after `(at, first)`.
    fn due_from(
        &self,
        shard: ShardId,
        kind: TimerKind,
        at: TimeUs,
        first: Sequence,
    ) -> Result<Option<TimerEntry>, ViewError>;

    /// Returns the last written state of a shard, regardless of which Raft group owns it. A group reads another group's
    /// shard only to take the shard over during a move.
    fn shard_state(&self, shard: ShardId) -> Result<Option<ShardState>, ViewError>;

    /// Returns only the owning group and the encoded `ShardRecord`, because the full [`shard_state`](Self::shard_state)
    /// can be very large.
    fn shard_summary(&self, shard: ShardId) -> Result<Option<(GroupId, Bytes)>, ViewError> {
        Ok(self.shard_state(shard)?.map(|state| (state.group, state.record)))
    }
}

/// An entry of the subject index: the messages that one log entry stored under one subject.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Posting {
    pub base: Sequence,
    /// Offsets from `base`, in ascending order.
    pub offsets: Vec<u32>,
    /// The batch and size of the last listed message, if the entry stores them.
    pub location: Option<Location>,
}

impl Posting {
    pub fn into_offsets(self) -> (Sequence, Vec<u32>) {
        (self.base, self.offsets)
    }
}

/// The information needed to delete a message without reading its batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Location {
    /// The first sequence of the message's batch, as an offset from [`Posting::base`].
    pub batch_offset: u32,
    /// The number of messages in that batch, including any that were deleted later.
    pub batch_messages: u32,
    /// The size of the message.
    pub size: u32,
}

/// Selects one of a shard's timer indexes. The indexes are separate because a stream can enable TTLs and schedules
/// independently.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TimerKind {
    /// TTL deadlines. Each timer is stored as a `DueRecord`.
    Expiry,
    /// Delivery times of scheduled messages. Each timer is stored as a `WaitingRecord`.
    Delivery,
}

/// A timer: its deadline, the sequence of its first message, and the encoded record that lists its messages.
pub type TimerEntry = (TimeUs, Sequence, Bytes);

/// The stored state of a shard, except for its messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardState {
    /// The group that owns the shard.
    pub group: GroupId,
    /// An encoded `ShardRecord`.
    pub record: Bytes,
    /// The separate encoded `ProducerRecord`s by producer ID. `record` may embed newer ones.
    pub producers: Vec<(u64, Bytes)>,
    /// The blocks of message IDs, as encoded `IdBlock`s in ascending order of their first sequence.
    pub id_blocks: Vec<(Sequence, Bytes)>,
    /// Encoded consumer records, by consumer ID and record number.
    pub consumers: Vec<((u64, u64), Bytes)>,
}

/// Receives the writes that applying a log entry produces. The writes between two storage commits take effect
/// atomically, together with the Raft group's applied index.
pub trait ShardSink {
    fn put_batch(&mut self, shard: ShardId, batch: &StoredBatch);
    /// Overwrites a stored batch with a copy from which the content of deleted messages was erased.
    fn replace_batch(&mut self, shard: ShardId, batch: &StoredBatch);

    /// Replaces the batches or outlines that hold exactly `sequences`.
    fn replace_range(&mut self, shard: ShardId, sequences: std::ops::Range<Sequence>, records: &[StoredBatch]);
    /// Writes a subject index entry, which lists messages of `subject` as ascending offsets from the sequence `base`.
    /// Each publish command writes one entry per subject.
    fn put_posting(&mut self, shard: ShardId, subject: &str, base: Sequence, offsets: &[u32]);
    /// Like [`put_posting`](Self::put_posting), but also stores the batch and size of the last listed message. That
    /// information only saves reads, so a sink may discard it.
    fn put_located_posting(&mut self, shard: ShardId, subject: &str, base: Sequence, offsets: &[u32], _: Location) {
        self.put_posting(shard, subject, base, offsets);
    }
    /// Deletes a subject index entry whose messages have all been deleted, so that scans need not skip it.
    fn drop_posting(&mut self, shard: ShardId, subject: &str, base: Sequence);
    /// Sets the deleted messages of the batch whose first sequence is `base`, as offsets from `base`.
    fn put_holes(&mut self, shard: ShardId, base: Sequence, offsets: &[u32]);
    /// Writes a block of message IDs, as an encoded `IdBlock`. The key `at` is the first sequence of the publish that
    /// contained the IDs.
    fn put_ids(&mut self, shard: ShardId, at: Sequence, block: &[u8]);
    /// Deletes the blocks of message IDs that start below the sequence `below`.
    fn drop_ids(&mut self, shard: ShardId, below: Sequence);
    /// Writes an encoded `ProducerRecord`.
    fn put_producer(&mut self, shard: ShardId, producer: u64, record: &[u8]);
    /// Deletes a producer's separate record, if it has one.
    fn drop_producer(&mut self, shard: ShardId, producer: u64);
    /// Writes the consumer's record with number `part`, or deletes that record if `record` is `None`.
    fn put_consumer(&mut self, shard: ShardId, consumer: u64, part: u64, record: Option<&[u8]>);
    /// Deletes all records of a consumer.
    fn drop_consumer(&mut self, shard: ShardId, consumer: u64);
    /// Reports an advisory that does not fit in the shard's queue, so that subscribers still receive it. Writes nothing.
    fn report_overflow(&mut self, _: DeliveryAdvisory) {}
    /// Writes a timer of type `kind`, or deletes it if `record` is `None`. A timer is identified by its deadline `at`
    /// and the sequence of its first message.
    fn put_due(&mut self, shard: ShardId, kind: TimerKind, at: TimeUs, first: Sequence, record: Option<&[u8]>);
    /// Writes an encoded `ShardRecord` and the group that owns the shard.
    fn put_shard(&mut self, shard: ShardId, group: GroupId, record: &[u8]);
    /// Deletes the batches whose first sequence is in `from..to`.
    ///
    /// `to` is the first sequence of the oldest batch that is still needed, so no batch is split. A subject index entry
    /// may be deleted only when its last message is below `to`, even if the entry starts below `to`.
    fn drop_batches(&mut self, shard: ShardId, from: Sequence, to: Sequence);
    /// Deletes all data of the shard.
    fn drop_shard(&mut self, shard: ShardId);
    /// Writes a catalog record.
    fn put_meta(&mut self, kind: MetaKind, key: &[u8], record: &[u8]);
    fn drop_meta(&mut self, kind: MetaKind, key: &[u8]);
}

/// The kinds of record in the catalog.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum MetaKind {
    Cluster = 1,
    Node = 2,
    Group = 3,
    Stream = 4,
    /// Responses to recent requests, by request ID.
    Request = 5,
    /// The access mode under the empty key, and the users of linked clusters under their names.
    Access = 6,
    User = 7,
    Role = 8,
    NamespaceQuota = 9,
    /// The counters of the queue of audit events.
    Audit = 10,
    AuditEvent = 11,
    /// The streams of linked clusters, and claims on names.
    Directory = 12,
    Issuer = 13,
}

impl MetaKind {
    /// Every kind. A replica loads only the records of the kinds in this list.
    pub const ALL: [MetaKind; 13] = [
        MetaKind::Cluster,
        MetaKind::Node,
        MetaKind::Group,
        MetaKind::Stream,
        MetaKind::Request,
        MetaKind::Access,
        MetaKind::User,
        MetaKind::Role,
        MetaKind::NamespaceQuota,
        MetaKind::Audit,
        MetaKind::AuditEvent,
        MetaKind::Directory,
        MetaKind::Issuer,
    ];
}
