//! The state machine of one shard: ordering, deduplication, producers, conditional publishes and retention.
//!
//! A shard retains sequences from its *floor* up to, but excluding, its *tail*. A publish command contains *items*,
//! each of which is one batch. See [`port`](super::port) for the storage terms.
//!
//! Every field is either stored in the shard's records or derived from them, so a reloaded machine behaves exactly like
//! the one that wrote the records. Fields marked as caches never affect the writes or the outcome of a log entry.

mod consumers;
mod epochs;
mod guards;
mod ids;
mod lookup;
mod mirror;
mod moving;
mod publish;
mod retention;
mod schedules;

use std::collections::BTreeMap;
use std::ops::Range;

use prost::Message;

use super::LoadError;
use super::outcome::{ExpireOutcome, UpdateOutcome};
use super::port::{ShardSink, ShardView, ViewError};
use crate::model::limits::MESSAGE_BYTES_MAX;
use crate::model::{Epoch, GroupId, Revision, Sequence, ShardId, StoredBatch, StreamId, Term, TimeUs};
use crate::wire::internal::v1 as pb;
use crate::wire::v1::{DiscardPolicy, Limits};

pub use consumers::{ConsumerConflict, IMPORT_PARTS_MAX};
pub use epochs::Epochs;
pub use ids::mirrored::{PurgesSent, known_ids};
pub use lookup::history::{last_of_subject_now, messages_of_subject};
pub use lookup::wildcard::{WILDCARD_SUBJECTS_MAX, matching_subjects, wildcard_filter};
pub use moving::AdoptFault;
pub use publish::producers::batch_digest;
pub use retention::deadlines::ExpiryDeadlines;
pub use schedules::Timing;

use consumers::table::ConsumerTable;
use ids::IdWindow;
use lookup::cache::LastMessageCache;
use moving::MoveState;
use publish::producers::Producers;
use publish::rollup::RollupState;
use publish::sources::SourcePositions;
use retention::surplus::Surplus;
use retention::trim::{Head, Rule, Trimmed, WorkBudget};
use retention::ttl::{ExpiredSubjects, TtlIndex};
use schedules::ScheduleIndex;

/// How far a log entry's timestamp may be behind the latest timestamp of a message ID or producer. A larger gap means
/// that an earlier leader's clock was ahead.
const CLOCK_REGRESSION_LIMIT_US: u64 = 30_000_000;

/// The effective limits, derived from the shard's config.
#[derive(Debug, Clone, Copy, Default)]
struct Bounds {
    max_age_us: Option<u64>,
    max_bytes: Option<u64>,
    max_messages: Option<u64>,
    message_bytes_max: u64,
    discard_new: bool,
}

impl Bounds {
    fn of(config: &pb::ShardConfig) -> Self {
        // A mirror deletes only what its origin has deleted, and a sealed stream deletes nothing.
        let limits = if config.follows || config.sealed {
            Limits::default()
        } else {
            config.limits.unwrap_or_default()
        };
        let max_bytes = limits.max_bytes.unwrap_or(u64::MAX);
        let message_bytes = limits.max_message_bytes.map_or(u64::MAX, u64::from);
        Self {
            max_age_us: limits.max_age_us,
            max_bytes: limits.max_bytes,
            max_messages: limits.max_messages,
            // A message larger than `max_bytes` is rejected too. It would otherwise be acknowledged and then
            // immediately deleted.
            message_bytes_max: (MESSAGE_BYTES_MAX as u64).min(message_bytes).min(max_bytes),
            discard_new: limits.discard == DiscardPolicy::New as i32,
        }
    }
}

/// The state machine of one shard.
#[derive(Debug)]
pub struct ShardMachine {
    shard: ShardId,
    group: GroupId,
    config: pb::ShardConfig,
    bounds: Bounds,
    /// The revision of `config`.
    revision: Revision,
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
    /// The latest timestamp of any applied log entry.
    clock: TimeUs,
    /// The current time for the purpose of expiring message IDs and producers. While the nodes' clocks disagree, it
    /// follows the slowest clock.
    window: TimeUs,
    /// The timestamp given to new message IDs and producers. It follows `clock`, but moves back if an earlier leader's
    /// clock turns out to have been ahead.
    stamped: TimeUs,
    ids: IdWindow,
    /// The number of message IDs that purges have removed from the deduplication window.
    ids_purged: u64,
    producers: Producers,
    moves: MoveState,
    epochs: Epochs,
    sources: SourcePositions,
    ttls: TtlIndex,
    schedules: ScheduleIndex,
    /// The highest sequence of an expired delete marker, or 0 if there is none.
    expired_marker: u64,
    consumers: ConsumerTable,
    /// Sequences that remain to be scanned for messages that no consumer needs.
    unchecked: Range<u64>,
    /// How far the shard may exceed its size limits after a promotion.
    surplus: Surplus,
    /// Cache: the oldest retained batch.
    head: Option<Head>,
    /// Cache: the location of the last message of recently written subjects.
    last_messages: LastMessageCache,
    /// The writes of the log entry that is being applied, which the storage view may not reflect yet. Empty between log
    /// entries.
    written: PendingWrites,
}

#[derive(Debug, Default)]
struct PendingWrites {
    /// The feature level of the current log entry while [`ShardMachine::at_level`] runs, and 0 otherwise.
    level: u32,
    /// New batches in ascending order. They follow all existing batches.
    batches: Vec<StoredBatch>,
    /// The offsets of deleted messages, by the first sequence of their batch.
    holes: BTreeMap<Sequence, Vec<u32>>,
    /// Batches that were rewritten without their deleted messages, by first sequence.
    replaced: BTreeMap<Sequence, StoredBatch>,
    rollup: RollupState,
}

impl ShardMachine {
    /// Creates an empty shard.
    pub fn create(sink: &mut dyn ShardSink, shard: ShardId, group: GroupId, config: pb::ShardConfig) -> Self {
        let mut machine = Self {
            shard,
            group,
            bounds: Bounds::of(&config),
            config,
            revision: Revision::new(0),
            floor: Sequence::FIRST,
            tail: Sequence::FIRST,
            messages: 0,
            bytes: 0,
            last_time: TimeUs::new(0),
            first_time: None,
            clock: TimeUs::new(0),
            window: TimeUs::new(0),
            stamped: TimeUs::new(0),
            ids: IdWindow::default(),
            ids_purged: 0,
            producers: Producers::default(),
            moves: MoveState::default(),
            epochs: Epochs::default(),
            sources: SourcePositions::default(),
            ttls: TtlIndex::default(),
            schedules: ScheduleIndex::default(),
            expired_marker: 0,
            consumers: ConsumerTable::default(),
            unchecked: 0..0,
            surplus: Surplus::default(),
            head: None,
            last_messages: LastMessageCache::default(),
            written: PendingWrites::default(),
        };
        machine.init_first_sequence();
        machine.write(sink);
        machine
    }

    /// Returns the configured first sequence. A mirror ignores it and starts where its origin does.
    fn first(&self) -> Sequence {
        if self.config.follows {
            Sequence::FIRST
        } else {
            Sequence::new(self.config.first_sequence.max(1))
        }
    }

    /// Starts the shard at the configured first sequence if it has never stored a message.
    fn init_first_sequence(&mut self) {
        if self.tail == Sequence::FIRST {
            (self.floor, self.tail) = (self.first(), self.first());
        }
    }

    /// Loads a shard from its encoded `ShardRecord`, its `ProducerRecord`s by producer ID, and its blocks of message
    /// IDs in ascending order of their first sequence.
    pub fn load<'a>(
        shard: ShardId,
        group: GroupId,
        record: &[u8],
        producers: impl IntoIterator<Item = (u64, &'a [u8])>,
        id_blocks: impl IntoIterator<Item = (Sequence, &'a [u8])>,
    ) -> Result<Self, LoadError> {
        let fail = |why: String| LoadError::new(format!("shard {shard}"), why);
        let mut record = pb::ShardRecord::decode(record).map_err(|error| fail(error.to_string()))?;
        let config = record
            .config
            .take()
            .ok_or_else(|| fail("the record has no config".into()))?;
        let (floor, tail) = (Sequence::new(record.floor), Sequence::new(record.tail));
        let clock = TimeUs::new(record.clock_us);
        let or_clock = |time: u64| if time == 0 { clock } else { TimeUs::new(time) };
        let window = or_clock(record.window_us);
        if floor < Sequence::FIRST || floor > tail || record.messages > tail.since(floor) {
            return Err(fail(format!(
                "floor {floor}, tail {tail} and message count {} are inconsistent",
                record.messages
            )));
        }
        Ok(Self {
            shard,
            group,
            bounds: Bounds::of(&config),
            revision: Revision::new(record.revision),
            floor,
            tail,
            messages: record.messages,
            bytes: record.bytes,
            last_time: TimeUs::new(record.last_time_us),
            first_time: record.first_time_us.map(TimeUs::new),
            clock,
            window,
            stamped: or_clock(record.stamped_us),
            ids: IdWindow::load(id_blocks, window, config.duplicate_window_us)?,
            ids_purged: record.ids_purged,
            producers: Producers::load(producers)?,
            moves: MoveState::load(&record),
            sources: SourcePositions::load(&record.sources),
            ttls: TtlIndex::load(&record),
            schedules: ScheduleIndex::load(&record),
            epochs: Epochs::of(record.epochs),
            expired_marker: record.expired_marker,
            consumers: ConsumerTable::with_removed(record.removed_consumers),
            unchecked: record.unchecked_from..record.unchecked_upto,
            surplus: Surplus {
                messages: record.surplus_messages,
                bytes: record.surplus_bytes,
            },
            head: None,
            last_messages: LastMessageCache::default(),
            written: PendingWrites::default(),
            config,
        })
    }

    /// Returns the shard's ID.
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// Returns the group that owns the shard.
    pub fn group(&self) -> GroupId {
        self.group
    }

    pub fn config(&self) -> &pb::ShardConfig {
        &self.config
    }

    /// Returns whether the shard's stream is removed. The stream may still be restored.
    pub fn is_closed(&self) -> bool {
        self.config.closed
    }

    /// Returns the ID of the shard's stream, or `None` if the config has no valid ID.
    pub fn stream_id(&self) -> Option<StreamId> {
        StreamId::parse(&self.config.stream_id)
    }

    /// Returns the stream epoch recorded in the shard's config.
    pub fn epoch(&self) -> Epoch {
        Epoch::new(self.config.epoch)
    }

    /// Returns the revision of the shard's settings.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the first retained sequence, or the next sequence to be assigned if the shard is empty.
    pub fn floor(&self) -> Sequence {
        self.floor
    }

    /// Returns the next sequence to be assigned.
    pub fn tail(&self) -> Sequence {
        self.tail
    }

    /// Returns the number of retained messages.
    pub fn messages(&self) -> u64 {
        self.messages
    }

    /// Returns the total size of the retained messages, in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the append time of the oldest retained message.
    pub fn first_time(&self) -> Option<TimeUs> {
        self.first_time
    }

    /// Returns the append time of the newest message, even if it is no longer retained. Returns `None` if the shard has
    /// never stored a message.
    pub fn last_time(&self) -> Option<TimeUs> {
        (self.tail > self.first()).then_some(self.last_time)
    }

    /// Returns the number of message IDs in the deduplication window.
    pub fn ids(&self) -> usize {
        self.ids.len()
    }

    /// Returns the number of tracked producers.
    pub fn producers(&self) -> usize {
        self.producers.len()
    }

    /// Returns a producer's current session epoch and the last batch sequence that it has used.
    pub fn producer(&self, id: u64) -> Option<(u64, u64)> {
        self.producers.get(id)
    }

    /// Returns how far this shard has copied from each shard of its source streams.
    pub fn source_positions(&self) -> Vec<pb::SourceStamp> {
        self.sources.to_stamps()
    }

    /// Returns whether the shard has ever copied from a source.
    pub fn has_source_positions(&self) -> bool {
        !self.sources.is_empty()
    }

    /// Applies an expiry command at feature level `level`.
    ///
    /// Deletes messages that have exceeded the age limit, their TTL, or a lowered size limit. Also expires message IDs
    /// and producers, and delivers scheduled messages that are due. The work per log entry is bounded, so the outcome
    /// may ask for another expiry.
    ///
    /// The leader adjusts the command's timestamp to compensate for wrong clocks. That adjustment is valid only for the
    /// age limit that the leader knew. From feature level 2, age expiry is therefore skipped if the shard's settings
    /// have changed since the command was proposed.
    pub fn apply_expire(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        level: u32,
        term: Term,
        expire: &pb::Expire,
    ) -> Result<ExpireOutcome, ViewError> {
        if self.config.follows {
            return Ok(ExpireOutcome::default());
        }
        let time = TimeUs::new(expire.time_us);
        self.clock = self.clock.max(time).max(TimeUs::new(expire.due_us));
        let own = |us: u64| match us {
            us if level >= 2 && us > 0 => TimeUs::new(us).min(time),
            _ => time,
        };
        self.window = self.window.max(own(expire.ids_us));
        self.stamped = self.stamped.max(self.window);
        self.forget_ids(sink);
        let shard = self.shard;
        let idle_by = match expire.producers_us {
            us if level >= 2 && us > 0 => self.window.min(own(us)),
            _ => self.window,
        };
        let producers = self.producers.forget(idle_by, self.config.producer_idle_us, |id| {
            sink.drop_producer(shard, id);
        });
        let mut work = WorkBudget::of(level, &self.config);
        let mut emptied = ExpiredSubjects::default();
        // Use the entry's time rather than the shard's clock, so that messages do not expire early if an earlier
        // leader's clock was ahead.
        let is_current = level < 2 || expire.revision == 0 || expire.revision == self.revision.get();
        let aged = if is_current {
            self.expire_aged(view, sink, time, &mut work, &mut emptied)?
        } else {
            Trimmed::default()
        };
        let before = self.messages;
        let more_timed = self.at_level(level, |shard| {
            shard.expire_ttls(view, sink, expire, &mut work, &mut emptied)
        })?;
        self.finish_markers(view, sink, level, std::mem::take(&mut emptied.markers))?;
        let over = self.trim(view, sink, Rule::Limits, &mut work)?;
        if self.is_cleaning_up() && !work.is_spent() {
            self.continue_cleanup(view, sink, &mut work)?;
        }
        let messages = aged.messages + before - self.messages;
        let mut new = self.markers(view, emptied)?;
        let delivery = self.at_level(level, |shard| shard.take_due(view, sink, expire, &mut work))?;
        new.extend(delivery.items);
        if !new.is_empty() {
            self.publish_own(view, sink, (level, term), &new)?;
        }
        self.write(sink);
        Ok(ExpireOutcome {
            messages,
            producers,
            more: aged.more || more_timed || over.more || delivery.more || self.has_pending_work(),
        })
    }

    /// Applies new settings. Messages that exceed a lowered limit are deleted up to the work limit of one log entry,
    /// and later expiries delete the rest.
    pub fn apply_update(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        level: u32,
        revision: Revision,
        config: pb::ShardConfig,
    ) -> Result<UpdateOutcome, ViewError> {
        if revision <= self.revision {
            return Ok(UpdateOutcome::Stale);
        }
        self.revision = revision;
        self.bounds = Bounds::of(&config);
        if config.limits != self.config.limits {
            self.surplus = Surplus::default();
        }
        self.last_messages.clear();
        let did_follow = std::mem::replace(&mut self.config, config).follows;
        self.init_first_sequence();
        let old_epoch = self.epochs.newest();
        self.begin_epoch(did_follow);
        let new_epoch = (level >= 3 && self.epochs.newest() != old_epoch).then(|| self.epochs.newest());
        self.switch_consumers(sink, level, did_follow, new_epoch);
        if new_epoch.is_some() {
            self.surplus = self.over_limits();
        }
        if did_follow && !self.config.follows {
            self.schedules.take_over(self.clock);
        }
        // Drop expired message IDs from disk now. If the deduplication window has become longer, a reload would
        // otherwise bring them back.
        self.forget_ids(sink);
        let mut work = WorkBudget::of(level, &self.config);
        let is_promoted = did_follow && !self.config.follows;
        let is_scheduled = is_promoted && self.schedule_inherited_scan(level);
        self.trim(view, sink, Rule::Limits, &mut work)?;
        if is_promoted && !is_scheduled && !self.consumers.is_empty() {
            // As a mirror, the shard had to keep messages that local consumers had acknowledged. Delete them now. If
            // there are no local consumers, keep all messages, because consumers in the previous writer cluster may
            // still need them.
            self.start_cleanup(view, sink)?;
        }
        self.write(sink);
        Ok(UpdateOutcome::Applied)
    }

    /// Removes the shard with all its data.
    pub fn apply_remove(self, sink: &mut dyn ShardSink) {
        sink.drop_shard(self.shard);
    }

    /// Removes expired IDs from memory and from disk.
    fn forget_ids(&mut self, sink: &mut dyn ShardSink) {
        self.ids.forget(self.window, self.config.duplicate_window_us);
        if let Some(below) = self.ids.take_undropped() {
            sink.drop_ids(self.shard, below);
        }
    }

    /// Advances the two times that govern deduplication. New message IDs and producers get the timestamp `time`. Their
    /// age is measured against `earliest`, the time of the slowest clock in the cluster.
    ///
    /// If an earlier leader's clock was ahead, the timestamps that it assigned are moved back to `time`. Otherwise
    /// nothing would expire until real time had caught up.
    fn advance_window(&mut self, sink: &mut dyn ShardSink, level: u32, time: TimeUs, earliest: TimeUs) {
        if level < 2 {
            (self.window, self.stamped) = (self.clock, self.clock);
            return;
        }
        if time.plus_us(CLOCK_REGRESSION_LIMIT_US) < self.stamped {
            // Drop expired message IDs from disk first. Once `self.window` has moved back, a reload would otherwise
            // bring them back.
            self.forget_ids(sink);
            let shard = self.shard;
            self.ids.backdate(time, |at, block| sink.put_ids(shard, at, block));
            self.producers.backdate(time);
            (self.window, self.stamped) = (self.window.min(time), time);
        }
        self.stamped = self.stamped.max(time).max(self.window);
        self.window = self.window.max(earliest.min(self.stamped));
    }

    /// Returns whether any message between the first retained sequence and the end of the shard was deleted.
    fn has_holes(&self) -> bool {
        self.messages < self.tail.since(self.floor)
    }

    fn put_batch(&mut self, sink: &mut dyn ShardSink, batch: StoredBatch) {
        sink.put_batch(self.shard, &batch);
        self.written.batches.push(batch);
    }

    fn put_holes(&mut self, sink: &mut dyn ShardSink, base: Sequence, holes: Vec<u32>) {
        sink.put_holes(self.shard, base, &holes);
        self.written.holes.insert(base, holes);
    }

    /// Returns the last batch that starts at or before `sequence`, including batches written by the current log entry.
    fn batch_at_or_before(&self, view: &dyn ShardView, sequence: Sequence) -> Result<Option<StoredBatch>, ViewError> {
        let at = self.written.batches.partition_point(|batch| batch.base <= sequence);
        let batch = match at.checked_sub(1) {
            Some(at) => Some(self.written.batches[at].clone()),
            None => view.batch_at_or_before(self.shard, sequence)?,
        };
        Ok(batch.map(|batch| self.written.replaced.get(&batch.base).cloned().unwrap_or(batch)))
    }

    /// Returns the offsets of the deleted messages in the batch whose first sequence is `base`, including deletions by
    /// the current log entry.
    fn holes(&self, view: &dyn ShardView, base: Sequence) -> Result<Vec<u32>, ViewError> {
        match self.written.holes.get(&base) {
            Some(holes) => Ok(holes.clone()),
            None => view.holes(self.shard, base),
        }
    }

    /// Writes the shard's record. This is the last step of applying every log entry.
    fn write(&mut self, sink: &mut dyn ShardSink) {
        self.written.batches.clear();
        self.written.holes.clear();
        self.written.replaced.clear();
        self.ttls.discard_pending();
        self.schedules.discard_pending();
        // A sealed shard has no limits, but needs its surplus again if the promotion is aborted.
        if !self.config.follows {
            self.surplus = self.remaining_surplus();
        }
        sink.put_shard(self.shard, self.group, &self.record().encode_to_vec());
    }

    fn record(&self) -> pb::ShardRecord {
        pb::ShardRecord {
            config: Some(self.config.clone()),
            revision: self.revision.get(),
            floor: self.floor.get(),
            tail: self.tail.get(),
            messages: self.messages,
            bytes: self.bytes,
            last_time_us: self.last_time.get(),
            clock_us: self.clock.get(),
            first_time_us: self.first_time.map(TimeUs::get),
            seal: self.moves.seal,
            origin: self.moves.origin,
            given_up: self.moves.aborted,
            epochs: self.epochs.stored().to_vec(),
            sources: self.source_positions(),
            removed_consumers: self.consumers.removed().to_vec(),
            unchecked_from: self.unchecked.start,
            unchecked_upto: self.unchecked.end,
            surplus_messages: self.surplus.messages,
            surplus_bytes: self.surplus.bytes,
            next_due_us: self.ttls.next_deadline().map(TimeUs::get),
            next_delivery_us: self.schedules.next_delivery().map(TimeUs::get),
            repeated_until_us: self.schedules.repeated_until().get(),
            expired_marker: self.expired_marker,
            ids_purged: self.ids_purged,
            window_us: if self.window == self.clock {
                0
            } else {
                self.window.get()
            },
            stamped_us: if self.stamped == self.clock {
                0
            } else {
                self.stamped.get()
            },
        }
    }
}
