//! Records the changes that are made while a log entry is applied.

use super::catalog::MetaChange;
use crate::machine::port::{Location, MetaKind, ShardSink, TimerKind};
use crate::model::{GroupId, Sequence, ShardId, StoredBatch, Term, TimeUs};
use crate::storage::StateBatch;
use crate::wire::internal as pb;

/// Returns the shard that a command targets.
pub(crate) fn shard_of(op: &pb::group_command::Op) -> Option<ShardId> {
    use pb::group_command::Op;
    let raw = match op {
        Op::CreateShard(c) => c.shard_id,
        Op::UpdateShard(c) => c.shard_id,
        Op::RemoveShard(c) => c.shard_id,
        Op::Publish(c) => c.shard_id,
        Op::Expire(c) => c.shard_id,
        Op::Purge(c) => c.shard_id,
        Op::DropLostBatch(c) | Op::DropLostFrame(c) => c.shard_id,
        Op::Offload(c) => c.shard_id,
        Op::Rewrite(c) => c.shard_id,
        Op::Recall(c) => c.shard_id,
        Op::Mirror(c) => c.shard_id,
        Op::Confirm(c) => c.shard_id,
        Op::SetConsumer(c) => c.shard_id,
        Op::RemoveConsumer(c) => c.shard_id,
        Op::InstallConsumers(c) => c.shard_id,
        Op::Consume(c) => c.shard_id,
        Op::ImportConsumers(c) => c.shard_id,
        Op::SealShard(c) => c.shard_id,
        Op::UnsealShard(c) => c.shard_id,
        Op::AdoptShard(c) => c.shard_id,
        Op::Bundle(_) | Op::CheckShards(_) | Op::Meta(_) => return None,
    };
    Some(ShardId::new(raw))
}

/// The changes made by applying one log entry. They become visible to readers after they have been written.
#[derive(Default)]
pub(crate) struct EntryChanges {
    pub term: Term,
    pub shard: Option<ShardId>,
    /// The first sequences of the batches from which messages were deleted.
    pub holes: Vec<Sequence>,
    pub batches: Vec<StoredBatch>,
    /// IDs of the consumers that were changed or removed.
    pub consumers: Vec<u64>,
    /// The advisories that did not fit in the shard's queue.
    pub overflow: Vec<pb::DeliveryAdvisory>,
    /// Whether this group took over the shard from another group.
    pub is_adopted: bool,
    pub meta: Vec<MetaChange>,
}

impl EntryChanges {
    /// Adds these changes to those of a bundle's earlier commands, so that each shard is published once.
    pub fn merge_into(self, all: &mut Vec<Self>) {
        let Some(earlier) = all.iter_mut().find(|earlier| earlier.shard == self.shard) else {
            return all.push(self);
        };
        earlier.holes.extend(self.holes);
        earlier.batches.extend(self.batches);
        earlier.consumers.extend(self.consumers);
        earlier.consumers.dedup();
        earlier.overflow.extend(self.overflow);
    }
}

/// A sink that forwards every write to a [`StateBatch`] and records new batches, deletions and changed consumers.
pub(crate) struct RecordingSink<'a> {
    pub inner: &'a mut StateBatch,
    pub batches: &'a mut Vec<StoredBatch>,
    pub holes: &'a mut Vec<Sequence>,
    pub consumers: &'a mut Vec<u64>,
    pub overflow: &'a mut Vec<pb::DeliveryAdvisory>,
}

impl ShardSink for RecordingSink<'_> {
    fn put_batch(&mut self, shard: ShardId, batch: &StoredBatch) {
        self.inner.put_batch(shard, batch);
        self.batches.push(batch.clone());
    }
    /// Forwards the write without recording it. A cached copy of the old batch stays valid, because readers look up
    /// deleted messages separately.
    fn replace_batch(&mut self, shard: ShardId, batch: &StoredBatch) {
        self.inner.replace_batch(shard, batch);
    }
    fn replace_range(&mut self, shard: ShardId, sequences: std::ops::Range<Sequence>, outlines: &[StoredBatch]) {
        self.inner.replace_range(shard, sequences, outlines);
    }

    fn put_posting(&mut self, shard: ShardId, subject: &str, base: Sequence, offsets: &[u32]) {
        self.inner.put_posting(shard, subject, base, offsets);
    }
    fn put_located_posting(&mut self, shard: ShardId, subject: &str, base: Sequence, offsets: &[u32], last: Location) {
        self.inner.put_located_posting(shard, subject, base, offsets, last);
    }
    fn drop_posting(&mut self, shard: ShardId, subject: &str, base: Sequence) {
        self.inner.drop_posting(shard, subject, base);
    }
    fn put_holes(&mut self, shard: ShardId, base: Sequence, offsets: &[u32]) {
        self.holes.push(base);
        self.inner.put_holes(shard, base, offsets);
    }
    fn put_ids(&mut self, shard: ShardId, at: Sequence, block: &[u8]) {
        self.inner.put_ids(shard, at, block);
    }
    fn drop_ids(&mut self, shard: ShardId, below: Sequence) {
        self.inner.drop_ids(shard, below);
    }
    fn put_producer(&mut self, shard: ShardId, producer: u64, record: &[u8]) {
        self.inner.put_producer(shard, producer, record);
    }
    fn drop_producer(&mut self, shard: ShardId, producer: u64) {
        self.inner.drop_producer(shard, producer);
    }
    fn put_consumer(&mut self, shard: ShardId, consumer: u64, part: u64, record: Option<&[u8]>) {
        if self.consumers.last() != Some(&consumer) {
            self.consumers.push(consumer);
        }
        self.inner.put_consumer(shard, consumer, part, record);
    }
    fn drop_consumer(&mut self, shard: ShardId, consumer: u64) {
        self.consumers.push(consumer);
        self.inner.drop_consumer(shard, consumer);
    }
    fn report_overflow(&mut self, advisory: pb::DeliveryAdvisory) {
        self.overflow.push(advisory);
    }
    fn put_due(&mut self, shard: ShardId, what: TimerKind, at: TimeUs, first: Sequence, record: Option<&[u8]>) {
        self.inner.put_due(shard, what, at, first, record);
    }
    fn put_shard(&mut self, shard: ShardId, group: GroupId, record: &[u8]) {
        self.inner.put_shard(shard, group, record);
    }
    fn drop_batches(&mut self, shard: ShardId, from: Sequence, to: Sequence) {
        self.inner.drop_batches(shard, from, to);
    }
    fn drop_shard(&mut self, shard: ShardId) {
        self.inner.drop_shard(shard);
    }
    fn put_meta(&mut self, kind: MetaKind, key: &[u8], record: &[u8]) {
        self.inner.put_meta(kind, key, record);
    }
    fn drop_meta(&mut self, kind: MetaKind, key: &[u8]) {
        self.inner.drop_meta(kind, key);
    }
}
