//! What a machine needs from outside, as two narrow traits: a view of its own group's applied state, and a sink for the
//! writes of an apply. `storage` implements both; tests implement them over maps.

use bytes::Bytes;

use crate::model::{GroupId, Sequence, ShardId, StoredBatch, TimeUs};

/// Why the view could not return an answer. The apply stops, since a guess could differ between replicas.
#[derive(Debug, Clone, thiserror::Error)]
#[error("cannot read applied state: {0}")]
pub struct ViewError(pub String);

/// A group's own applied state, as of the entries before the one being applied. It may or may not include what the same
/// apply has written so far: the machine remembers that itself. Reads are deterministic: they depend only on the
/// entries applied so far. A machine never returns anything below the floor, even if the view still has it.
pub trait ShardView {
    /// The batch with the largest base at or below `sequence` (which may end before `sequence`), as written.
    fn batch_at_or_before(&self, shard: ShardId, sequence: Sequence) -> Result<Option<StoredBatch>, ViewError>;

    /// The batch with exactly this base, as written.
    fn batch(&self, shard: ShardId, base: Sequence) -> Result<Option<StoredBatch>, ViewError> {
        let found = self.batch_at_or_before(shard, base)?;
        Ok(found.filter(|batch| batch.base == base))
    }

    /// The batch with the smallest base at or above `sequence`.
    fn batch_at_or_after(&self, shard: ShardId, sequence: Sequence) -> Result<Option<StoredBatch>, ViewError>;

    /// Offsets (from the batch's base) of records deleted since, for the batch with this base. Ascending.
    fn holes(&self, shard: ShardId, base: Sequence) -> Result<Vec<u32>, ViewError>;

    /// The same for the last batch at or below `sequence` that has deleted records, with its base.
    fn holes_at_or_before(&self, shard: ShardId, sequence: Sequence)
    -> Result<Option<(Sequence, Vec<u32>)>, ViewError>;

    /// The last posting of exactly this subject: the base it was written under and the offsets from that base.
    fn last_posting(&self, shard: ShardId, subject: &str) -> Result<Option<(Sequence, Vec<u32>)>, ViewError>;

    /// The last posting of this subject whose base is below `below`.
    fn posting_before(
        &self,
        shard: ShardId,
        subject: &str,
        below: Sequence,
    ) -> Result<Option<(Sequence, Vec<u32>)>, ViewError>;

    /// The first subject after `after`, in byte order, that begins with `prefix` and has a posting. Subjects whose postings are all
    /// below the floor may or may not be returned.
    fn subject_after(&self, shard: ShardId, prefix: &str, after: &str) -> Result<Option<String>, ViewError>;

    /// The last posting of this subject, or the last whose base is below `below`, with the location of its last message
    /// if that was stored.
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

    /// The first record of what is due, from this time and sequence on: its time, the sequence of its first message, and the
    /// encoded record.
    fn due_from(&self, shard: ShardId, what: Awaited, at: TimeUs, first: Sequence) -> Result<Option<DueAt>, ViewError>;

    /// The last written state of a shard, whichever group holds it. A group reads a shard of another group only to
    /// adopt it.
    fn shard_state(&self, shard: ShardId) -> Result<Option<ShardState>, ViewError>;

    /// Only the group and the encoded `ShardRecord` of [`shard_state`](Self::shard_state), which may be very large.
    fn shard_summary(&self, shard: ShardId) -> Result<Option<(GroupId, Bytes)>, ViewError> {
        Ok(self.shard_state(shard)?.map(|state| (state.group, state.record)))
    }
}

/// The messages of one subject in one log entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Posting {
    pub base: Sequence,
    /// Ascending, from `base`.
    pub offsets: Vec<u32>,
    /// Of the last message.
    pub location: Option<Location>,
}

impl Posting {
    /// The base and the offsets.
    pub fn into_offsets(self) -> (Sequence, Vec<u32>) {
        (self.base, self.offsets)
    }
}

/// The facts needed to delete a message without reading its batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Location {
    /// The base of the batch, as an offset from the base of the posting.
    pub batch_offset: u32,
    /// The number of messages that the batch was stored with.
    pub batch_messages: u32,
    /// The size of the message.
    pub size: u32,
}

/// What messages wait for. Each has an index of its own: a stream may allow only one of them for a while.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Awaited {
    /// The end of their time to live. The records are `DueRecord`s.
    End,
    /// To be delivered. The records are `WaitingRecord`s.
    Delivery,
}

/// A record of what is due, with its time and the sequence of its first message.
pub type DueAt = (TimeUs, Sequence, Bytes);

/// The stored state of a shard, except for its messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardState {
    /// The group that holds it.
    pub group: GroupId,
    /// An encoded `ShardRecord`.
    pub record: Bytes,
    /// Encoded `ProducerRecord`s by id.
    pub producers: Vec<(u64, Bytes)>,
    /// Encoded `IdBlock`s, ascending by key.
    pub id_blocks: Vec<(Sequence, Bytes)>,
    /// Consumers' records, by id and part.
    pub consumers: Vec<((u64, u64), Bytes)>,
}

/// The writes of an apply. Everything between two commits of the sink is one atomic write, including the applied
/// marker.
pub trait ShardSink {
    fn put_batch(&mut self, shard: ShardId, batch: &StoredBatch);
    /// A batch that was put before, without the content of messages that are deleted.
    fn replace_batch(&mut self, shard: ShardId, batch: &StoredBatch);
    /// Positions of one subject's records as ascending offsets from `base`. One per subject per applied publish.
    fn put_posting(&mut self, shard: ShardId, subject: &str, base: Sequence, offsets: &[u32]);
    /// As [`put_posting`](Self::put_posting), with the location of the last message. The location only saves reads, so a
    /// sink may discard it.
    fn put_located_posting(&mut self, shard: ShardId, subject: &str, base: Sequence, offsets: &[u32], _: Location) {
        self.put_posting(shard, subject, base, offsets);
    }
    /// All messages of this posting are deleted: it would only have to be skipped.
    fn drop_posting(&mut self, shard: ShardId, subject: &str, base: Sequence);
    /// Replaces the offsets of records deleted from the batch with this base.
    fn put_holes(&mut self, shard: ShardId, base: Sequence, offsets: &[u32]);
    /// An encoded `IdBlock`, keyed by the sequence `at` (first sequence of the publish that brought the ids).
    fn put_ids(&mut self, shard: ShardId, at: Sequence, block: &[u8]);
    /// Id blocks with a key below `below` are no longer needed.
    fn drop_ids(&mut self, shard: ShardId, below: Sequence);
    /// An encoded `ProducerRecord`.
    fn put_producer(&mut self, shard: ShardId, producer: u64, record: &[u8]);
    fn drop_producer(&mut self, shard: ShardId, producer: u64);
    /// A part of a consumer's state. `None`: the part is no longer needed.
    fn put_consumer(&mut self, shard: ShardId, consumer: u64, part: u64, record: Option<&[u8]>);
    /// Removes all parts of a consumer.
    fn drop_consumer(&mut self, shard: ShardId, consumer: u64);
    /// An encoded record of what is due, by its time and the sequence of its first message. `None`: it is dealt with.
    fn put_due(&mut self, shard: ShardId, what: Awaited, at: TimeUs, first: Sequence, record: Option<&[u8]>);
    /// An encoded `ShardRecord`, with the group that holds the shard.
    fn put_shard(&mut self, shard: ShardId, group: GroupId, record: &[u8]);
    /// Batches whose base is in [from, to) are no longer needed. `to` is the base of the first batch that is still
    /// needed, so no batch is cut. The floor itself is in the shard record. A posting is no longer needed when its last
    /// offset, counted from its base, is below `to`; the base itself may be below `to` earlier.
    fn drop_batches(&mut self, shard: ShardId, from: Sequence, to: Sequence);
    /// Removes everything of this shard.
    fn drop_shard(&mut self, shard: ShardId);
    /// A record of the meta group, by kind and key.
    fn put_meta(&mut self, kind: MetaKind, key: &[u8], record: &[u8]);
    fn drop_meta(&mut self, kind: MetaKind, key: &[u8]);
}

/// The kinds of record in the meta group's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum MetaKind {
    Cluster = 1,
    Node = 2,
    Group = 3,
    Stream = 4,
    /// Answers to recent request ids.
    Request = 5,
}
