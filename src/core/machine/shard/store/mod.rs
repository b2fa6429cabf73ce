//! The messages of a shard: appends, reads and deletions.
//!
//! [`MessageStore`] keeps the shard's counts consistent with its stored batches. Publishes, retention, schedules and
//! mirroring all change messages through it.

mod delete;
mod erase;
pub(super) mod index;
pub(super) mod limits;
mod lost;
mod offload;
mod per_subject;
pub(super) mod read;
mod recent_holes;
pub(super) mod times;
pub(super) mod trim;

use std::collections::BTreeMap;
use std::ops::Range;

use super::budget::{WorkBudget, batches_max};
use super::lookup::cache::LastMessageCache;
use crate::machine::port::ShardSink;
use crate::model::{Sequence, ShardId, StoredBatch, TimeUs};
use crate::wire::internal::v1 as pb;
use recent_holes::RecentHoles;
use trim::Head;

/// Maximum number of skipped sequences in one placeholder batch.
pub(crate) const GAP_MAX: u64 = 50_000;

/// The in-memory state of a shard's messages. The messages themselves are in storage.
#[derive(Debug)]
pub(crate) struct MessageStore {
    shard: ShardId,
    /// The first retained sequence. Advanced by trims.
    floor: Sequence,
    /// The next sequence to be assigned. Advanced by publishes.
    tail: Sequence,
    /// The number of retained messages, excluding those deleted from the middle of the shard.
    messages: u64,
    /// The total size of the retained messages.
    bytes: u64,
    /// Append time of the newest message, even if it is no longer retained.
    last_time: TimeUs,
    /// Append time of the oldest retained message.
    first_time: Option<TimeUs>,
    /// The sequences that may hold messages beyond a lowered `max_per_subject`.
    pub excess: Range<u64>,
    offloaded: pb::Offloaded,
    time_index: Option<pb::TimeIndex>,
    /// Maximum number of stored batches that one log entry may read.
    batches_max: usize,
    /// Cache: the oldest retained batch.
    head: Option<Head>,
    /// Cache: the location of the last message of recently written subjects.
    last_messages: LastMessageCache,
    /// Cache: has at most one batch per subject in `last_messages`, whose size the process limits.
    recent_holes: RecentHoles,
    /// The writes of the log entry that is being applied, which the storage view may not reflect yet. Empty between log
    /// entries.
    written: PendingWrites,
}

#[derive(Debug, Default)]
struct PendingWrites {
    /// The feature level of the current log entry while `ShardMachine::at_level` runs, and 0 otherwise.
    level: u32,
    /// New batches in ascending order. They follow all existing batches.
    batches: Vec<StoredBatch>,
    /// The offsets of deleted messages, by the first sequence of their batch.
    holes: BTreeMap<Sequence, Vec<u32>>,
    /// Batches that were rewritten without their deleted messages, by first sequence.
    replaced: BTreeMap<Sequence, StoredBatch>,
}

/// Returns the configured first sequence. A mirror ignores it and starts where its origin does.
pub(super) fn first_sequence(config: &pb::ShardConfig) -> Sequence {
    if config.follows {
        Sequence::FIRST
    } else {
        Sequence::new(config.first_sequence.max(1))
    }
}

pub(crate) fn single(sequence: Sequence) -> Range<u64> {
    sequence.get()..sequence.get() + 1
}

impl MessageStore {
    /// Creates an empty store.
    pub fn new(shard: ShardId, config: &pb::ShardConfig) -> Self {
        let first = first_sequence(config).get();
        let record = pb::ShardRecord {
            floor: first,
            tail: first,
            ..pb::ShardRecord::default()
        };
        Self::load(shard, config, &record)
    }

    pub fn load(shard: ShardId, config: &pb::ShardConfig, record: &pb::ShardRecord) -> Self {
        Self {
            shard,
            floor: Sequence::new(record.floor),
            tail: Sequence::new(record.tail),
            messages: record.messages,
            bytes: record.bytes,
            last_time: TimeUs::new(record.last_time_us),
            first_time: record.first_time_us.map(TimeUs::new),
            batches_max: batches_max(config),
            excess: record.excess_from..record.excess_upto,
            offloaded: record.offloaded.unwrap_or_default(),
            time_index: record.time_index,
            head: None,
            last_messages: LastMessageCache::default(),
            recent_holes: RecentHoles::default(),
            written: PendingWrites::default(),
        }
    }

    pub fn save(&self, record: &mut pb::ShardRecord) {
        record.floor = self.floor.get();
        record.tail = self.tail.get();
        record.messages = self.messages;
        record.bytes = self.bytes;
        record.offloaded = Some(self.offloaded).filter(|range| *range != pb::Offloaded::default());
        record.time_index = self.time_index;
        record.excess_from = self.excess.start;
        record.excess_upto = self.excess.end;
        record.last_time_us = self.last_time.get();
        record.first_time_us = self.first_time.map(TimeUs::get);
    }

    /// Applies new settings. A shard that has never stored a message starts at the configured first sequence.
    pub fn configure(&mut self, config: &pb::ShardConfig) {
        self.batches_max = batches_max(config);
        self.last_messages.clear();
        if self.tail == Sequence::FIRST {
            let first = first_sequence(config);
            (self.floor, self.tail) = (first, first);
        }
    }

    pub fn shard(&self) -> ShardId {
        self.shard
    }

    pub fn floor(&self) -> Sequence {
        self.floor
    }

    pub fn tail(&self) -> Sequence {
        self.tail
    }

    pub fn messages(&self) -> u64 {
        self.messages
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn first_time(&self) -> Option<TimeUs> {
        self.first_time
    }

    pub fn last_time(&self) -> TimeUs {
        self.last_time
    }

    /// Returns the work budget for a log entry at feature level `level`.
    pub fn budget(&self, level: u32) -> WorkBudget {
        WorkBudget::new(level, self.batches_max)
    }

    /// Returns the work budget for a deletion that must finish in the current log entry.
    pub fn budget_to_completion(&self) -> WorkBudget {
        WorkBudget::to_completion(self.batches_max)
    }

    /// Returns the feature level that selects the storage format.
    pub fn level(&self) -> u32 {
        self.written.level
    }

    /// Sets the feature level that selects the storage format, and returns the previous level.
    pub fn replace_level(&mut self, level: u32) -> u32 {
        std::mem::replace(&mut self.written.level, level)
    }

    /// Appends a published batch whose stored messages have a total size of `bytes`.
    pub fn append(&mut self, sink: &mut dyn ShardSink, batch: StoredBatch, bytes: u64) {
        if self.messages == 0 {
            self.first_time = Some(batch.append_time);
        }
        let messages = batch.stored_count();
        self.put_batch(sink, batch, messages, bytes);
    }

    /// Appends a mirrored batch. `deleted` holds the offsets of the messages that the origin has already deleted.
    /// `messages` and `bytes` count the other messages.
    pub fn append_mirrored(
        &mut self,
        sink: &mut dyn ShardSink,
        batch: StoredBatch,
        deleted: &[u32],
        messages: u64,
        bytes: u64,
    ) {
        if self.messages == 0 {
            // The batch's first message may already be deleted, so leave `first_time` to the trim that follows.
            self.first_time = None;
            self.forget_head();
        }
        let base = batch.base;
        self.put_batch(sink, batch, messages, bytes);
        if !deleted.is_empty() {
            self.put_holes(sink, base, deleted.to_vec());
        }
    }

    /// Appends `count` deleted messages.
    pub fn append_gap(&mut self, sink: &mut dyn ShardSink, count: u32, term: crate::model::Term) {
        let Some(batch) = crate::model::batch::erased_batch(count) else {
            return;
        };
        let placeholder = StoredBatch {
            base: self.tail(),
            append_time: self.last_time(),
            term,
            record_count: count,
            rejected: Vec::new(),
            batch,
            producer: None,
        };
        self.append_mirrored(sink, placeholder, &Vec::from_iter(0..count), 0, 0);
    }

    /// Returns the last batch that the current log entry has appended.
    pub fn last_appended(&self) -> Option<&StoredBatch> {
        self.written.batches.last()
    }

    /// Forgets the writes of the current log entry. The storage view reflects them from the next entry on.
    pub fn finish_entry(&mut self) {
        let limit = self.last_messages.subjects();
        if limit > 0 {
            for batch in &self.written.batches {
                self.recent_holes.set(batch.base, &[]);
            }
            for (base, offsets) in &self.written.holes {
                self.recent_holes.set(*base, offsets);
            }
        }
        self.recent_holes.keep_newest(limit);
        // Free the buffer, so that an idle shard does not keep the capacity of its largest entry.
        self.written.batches = Vec::new();
        self.written.holes.clear();
        self.written.replaced.clear();
    }

    /// Returns whether any message between the first retained sequence and the end of the shard was deleted.
    fn has_holes(&self) -> bool {
        self.messages < self.tail.since(self.floor)
    }

    fn put_batch(&mut self, sink: &mut dyn ShardSink, batch: StoredBatch, messages: u64, bytes: u64) {
        self.messages += messages;
        self.bytes += bytes;
        self.tail = batch.end();
        self.last_time = batch.append_time;
        sink.put_batch(self.shard, &batch);
        self.written.batches.push(batch);
    }

    fn put_holes(&mut self, sink: &mut dyn ShardSink, base: Sequence, holes: Vec<u32>) {
        sink.put_holes(self.shard, base, &holes);
        self.written.holes.insert(base, holes);
    }
}
