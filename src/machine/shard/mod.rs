//! One shard: order, de-duplication, producers, expectations, retention.
//!
//! Every field is either in the shard's records or derived from them, so a machine that is loaded continues exactly as
//! the one that wrote them. Fields that are only a cache are marked as such; they do not affect what an apply writes or
//! answers.

mod consumer_table;
mod consumers;
mod counters;
mod due;
mod epochs;
mod erase;
mod expectations;
mod guards;
mod ids;
mod known;
mod last;
mod markers;
mod mirror;
mod moving;
mod newest;
mod per_subject;
mod producers;
mod publish;
mod purge;
mod quota;
mod rollup;
mod sources;
mod subjects;
mod timed;
mod trim;
mod unchecked;
mod waiting;
mod wildcard;

use std::collections::BTreeMap;
use std::ops::Range;

use prost::Message;

use super::LoadError;
use super::outcome::{ExpireOutcome, UpdateOutcome};
use super::port::{ShardSink, ShardView, ViewError};
use crate::model::limits::MESSAGE_BYTES_MAX;
use crate::model::{Epoch, GroupId, Revision, Sequence, ShardId, StoredBatch, StreamId, Term, TimeUs};
use crate::wire::internal::v1 as pb;
use crate::wire::v1::DiscardPolicy;

pub use consumers::ConsumerConflict;
pub use due::Due;
pub use epochs::Epochs;
pub use known::{PurgesSent, known_ids};
pub use last::{last_of_subject_now, messages_of_subject};
pub use moving::AdoptFault;
pub use producers::batch_digest;
pub use waiting::Wait;
pub use wildcard::{WILDCARD_SUBJECTS_MAX, matching_subjects, wildcard_filter};

use consumer_table::ConsumerTable;
use ids::IdWindow;
use newest::Newest;
use producers::Producers;
use rollup::Replaced;
use timed::{Emptied, Timed};
use trim::{Head, Rule, Trimmed, Work};
use waiting::Waiting;

/// A time that is further behind than this shows that an earlier leader's clock was ahead.
const WINDOW_BACK_US: u64 = 30_000_000;

/// The limits in force, from the shard's config.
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
        // Nothing of a mirror is removed by its own limits, and nothing of a sealed stream by any.
        let limits = config.limits.filter(|_| !config.follows && !config.sealed);
        let limits = limits.unwrap_or_default();
        let max_bytes = limits.max_bytes.unwrap_or(u64::MAX);
        let message_bytes = limits.max_message_bytes.map_or(u64::MAX, u64::from);
        Self {
            max_age_us: limits.max_age_us,
            max_bytes: limits.max_bytes,
            max_messages: limits.max_messages,
            // A message over max_bytes would be acknowledged and removed at once.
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
    /// The revision of the config. Advanced by updates.
    revision: Revision,
    /// First retained sequence, inclusive; never one of a deleted message. Advanced by trims.
    floor: Sequence,
    /// The next sequence to be assigned. Advanced by publishes.
    tail: Sequence,
    /// The number of retained messages: those from the floor on that are not deleted.
    messages: u64,
    /// The sum of their sizes.
    bytes: u64,
    /// Append time of the newest message, retained or not.
    last_time: TimeUs,
    /// Append time of the oldest retained message.
    first_time: Option<TimeUs>,
    /// The greatest time of all applied entries.
    clock: TimeUs,
    /// The time by which ids and producers are forgotten: the earliest one, while clocks disagree.
    window: TimeUs,
    /// The time that new ids and producers are stamped with. It follows the clock, and goes back when that was ahead.
    stamped: TimeUs,
    ids: IdWindow,
    /// How many ids were forgotten because their messages were purged.
    ids_purged: u64,
    producers: Producers,
    /// The seal, if the shard went to another group: then the machine must not change any more.
    seal: Option<pb::ShardSeal>,
    /// The group that the shard came from.
    origin: Option<pb::ShardOrigin>,
    /// Seals of moves up to this one have no effect; 0: all have.
    given_up: u64,
    epochs: Epochs,
    /// How far other streams' shards were gathered into this one.
    sources: BTreeMap<u64, u64>,
    /// When the first record of what is due is due. It may be of messages that are gone.
    next_due: Option<TimeUs>,
    /// Likewise for the first message that waits to be delivered.
    next_delivery: Option<TimeUs>,
    /// Repeated messages that were due by then were delivered by another cluster, which wrote the stream.
    repeated_until: TimeUs,
    /// The highest sequence of a removal marker that has expired; 0 if there is none.
    expired_marker: u64,
    consumers: ConsumerTable,
    /// Ids of those that were removed last, oldest first.
    removed_consumers: Vec<u64>,
    /// Here consumers may be done with messages that were not removed yet.
    unchecked: Range<u64>,
    /// Cache: the batch that holds the floor.
    head: Option<Head>,
    /// Cache: the last messages of subjects.
    newest: Newest,
    /// The writes of the current apply, which the view need not show yet. Empty between applies.
    written: Written,
}

#[derive(Debug, Default)]
struct Written {
    /// The entry's feature level inside [`ShardMachine::at_level`], and 0 outside.
    level: u32,
    /// Ascending; all after the batches that existed before.
    batches: Vec<StoredBatch>,
    /// By base of the batch.
    holes: BTreeMap<Sequence, Vec<u32>>,
    /// Batches that were written again, by base.
    replaced: BTreeMap<Sequence, StoredBatch>,
    timed: Timed,
    rollup: Replaced,
    waiting: Waiting,
}

impl ShardMachine {
    /// A new, empty shard.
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
            seal: None,
            origin: None,
            given_up: 0,
            epochs: Epochs::default(),
            sources: BTreeMap::new(),
            next_due: None,
            next_delivery: None,
            repeated_until: TimeUs::new(0),
            expired_marker: 0,
            consumers: ConsumerTable::default(),
            removed_consumers: Vec::new(),
            unchecked: 0..0,
            head: None,
            newest: Newest::default(),
            written: Written::default(),
        };
        machine.go_to_first();
        machine.write(sink);
        machine
    }

    /// The sequence of the first message that the shard ever has. A mirror begins where the other copy does.
    fn first(&self) -> Sequence {
        match self.config.follows {
            true => Sequence::FIRST,
            false => Sequence::new(self.config.first_sequence.max(1)),
        }
    }

    /// Begins at the first sequence, if nothing was ever here.
    fn go_to_first(&mut self) {
        if self.tail == Sequence::FIRST {
            (self.floor, self.tail) = (self.first(), self.first());
        }
    }

    /// Loads the shard from its records: an encoded `ShardRecord`, its `ProducerRecord`s by id, its `IdBlock`s
    /// ascending by key.
    pub fn load<'a>(
        shard: ShardId,
        group: GroupId,
        record: &[u8],
        producers: impl IntoIterator<Item = (u64, &'a [u8])>,
        id_blocks: impl IntoIterator<Item = (Sequence, &'a [u8])>,
    ) -> Result<Self, LoadError> {
        let fail = |why: String| LoadError::new(format!("shard {shard}"), why);
        let record = pb::ShardRecord::decode(record).map_err(|error| fail(error.to_string()))?;
        let config = record.config.ok_or_else(|| fail("the record has no config".into()))?;
        let (floor, tail) = (Sequence::new(record.floor), Sequence::new(record.tail));
        let clock = TimeUs::new(record.clock_us);
        let or_clock = |time: u64| if time == 0 { clock } else { TimeUs::new(time) };
        let window = or_clock(record.window_us);
        if floor < Sequence::FIRST || floor > tail || record.messages > tail.since(floor) {
            return Err(fail(format!(
                "floor {floor}, tail {tail} and {} messages do not fit together",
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
            seal: record.seal,
            origin: record.origin,
            given_up: record.given_up,
            epochs: Epochs::of(record.epochs),
            sources: record.sources.iter().map(|at| (at.source, at.upto)).collect(),
            next_due: record.next_due_us.map(TimeUs::new),
            next_delivery: record.next_delivery_us.map(TimeUs::new),
            repeated_until: TimeUs::new(record.repeated_until_us),
            expired_marker: record.expired_marker,
            consumers: ConsumerTable::default(),
            removed_consumers: record.removed_consumers,
            unchecked: record.unchecked_from..record.unchecked_upto,
            head: None,
            newest: Newest::default(),
            written: Written::default(),
            config,
        })
    }

    /// Its identity in the cluster.
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// The group that holds it.
    pub fn group(&self) -> GroupId {
        self.group
    }

    /// The settings in force.
    pub fn config(&self) -> &pb::ShardConfig {
        &self.config
    }

    /// Whether its stream is removed. The stream may be restored.
    pub fn is_closed(&self) -> bool {
        self.config.closed
    }

    /// The stream it belongs to; `None` if the config never had a valid id.
    pub fn stream_id(&self) -> Option<StreamId> {
        StreamId::parse(&self.config.stream_id)
    }

    /// The stream's epoch.
    pub fn epoch(&self) -> Epoch {
        Epoch::new(self.config.epoch)
    }

    /// The revision of the settings in force.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// First retained sequence, inclusive; equals the tail when nothing is retained.
    pub fn floor(&self) -> Sequence {
        self.floor
    }

    /// The next sequence to be assigned.
    pub fn tail(&self) -> Sequence {
        self.tail
    }

    /// Messages retained.
    pub fn messages(&self) -> u64 {
        self.messages
    }

    /// Sum of the retained messages' sizes, in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Append time of the oldest retained message.
    pub fn first_time(&self) -> Option<TimeUs> {
        self.first_time
    }

    /// Append time of the newest message, retained or not; `None` if there never was one.
    pub fn last_time(&self) -> Option<TimeUs> {
        (self.tail > self.first()).then_some(self.last_time)
    }

    /// Message ids remembered.
    pub fn ids(&self) -> usize {
        self.ids.len()
    }

    /// Producers remembered.
    pub fn producers(&self) -> usize {
        self.producers.len()
    }

    /// Epoch and last sequence used up by a producer.
    pub fn producer(&self, id: u64) -> Option<(u64, u64)> {
        self.producers.get(id)
    }

    /// Removes messages that are older than the age limit at this time, those whose time to live is over, and those over the other
    /// limits since the limits were changed; and forgets ids and producers. The work is bounded, so more may be left. `level` is the
    /// entry's feature level, as in every other apply.
    ///
    /// The time depends on the age limit, as earlier stamps may be known to be wrong.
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
        let mut work = Work::of(level, &self.config);
        let mut emptied = Emptied::default();
        // Uses the entry's own time, not the shard's clock: if an earlier leader's clock was ahead, no message expires
        // early.
        let is_meant = level < 2 || expire.revision == 0 || expire.revision == self.revision.get();
        let aged = match is_meant {
            true => self.expire_aged(view, sink, time, &mut work, &mut emptied)?,
            false => Trimmed::default(),
        };
        let before = self.messages;
        let more_timed = self.at_level(level, |shard| {
            shard.expire_timed(view, sink, expire, &mut work, &mut emptied)
        })?;
        self.finish_markers(view, sink, level, std::mem::take(&mut emptied.markers))?;
        let over = self.trim(view, sink, Rule::Limits, &mut work)?;
        if self.is_unchecked() && !work.spent() {
            self.check_next(view, sink, &mut work)?;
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
            more: aged.more || more_timed || over.more || delivery.more || self.has_more(),
        })
    }

    /// Puts new settings in force. Messages over a lowered limit are removed now; if there are more than one entry may
    /// remove, the next expiry continues.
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
        self.newest.clear();
        let did_follow = std::mem::replace(&mut self.config, config).follows;
        self.go_to_first();
        self.begin_epoch(did_follow);
        if did_follow && !self.config.follows {
            self.begin_deliveries();
        }
        // This includes the ids that the old window had forgotten: they must not return under a longer one.
        self.forget_ids(sink);
        let mut work = Work::of(level, &self.config);
        self.trim(view, sink, Rule::Limits, &mut work)?;
        if did_follow && !self.config.follows && !self.consumers.is_empty() {
            // Its own clients have acknowledged messages that it had to keep until now. Without consumers here, others in the cluster
            // that wrote the stream until now may still need all of them.
            self.check_all(view, sink)?;
        }
        self.write(sink);
        Ok(UpdateOutcome::Applied)
    }

    /// Removes the shard with all its data.
    pub fn apply_remove(self, sink: &mut dyn ShardSink) {
        sink.drop_shard(self.shard);
    }

    /// Forgets ids that are outside the window, on disk too.
    fn forget_ids(&mut self, sink: &mut dyn ShardSink) {
        self.ids.forget(self.window, self.config.duplicate_window_us);
        if let Some(below) = self.ids.take_undropped() {
            sink.drop_ids(self.shard, below);
        }
    }

    /// Advances the times of ids and producers: `time` stamps new ones, and what is older by `earliest` is forgotten. If an
    /// earlier leader's clock was ahead, what was stamped by it counts as stamped now: otherwise nothing would be forgotten
    /// until the true time has caught up.
    fn advance_window(&mut self, sink: &mut dyn ShardSink, level: u32, time: TimeUs, earliest: TimeUs) {
        if level < 2 {
            (self.window, self.stamped) = (self.clock, self.clock);
            return;
        }
        if time.plus_us(WINDOW_BACK_US) < self.stamped {
            // Whoever loads the shard later must not remember again what is forgotten here.
            self.forget_ids(sink);
            let shard = self.shard;
            self.ids.date_back(time, |at, block| sink.put_ids(shard, at, block));
            self.producers.date_back(time);
            (self.window, self.stamped) = (self.window.min(time), time);
        }
        self.stamped = self.stamped.max(time).max(self.window);
        self.window = self.window.max(earliest.min(self.stamped));
    }

    /// Whether any message from the floor on was deleted.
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

    /// The batch with the largest base at or below a sequence, including those of the current apply.
    fn batch_at_or_before(&self, view: &dyn ShardView, sequence: Sequence) -> Result<Option<StoredBatch>, ViewError> {
        let at = self.written.batches.partition_point(|batch| batch.base <= sequence);
        let batch = match at.checked_sub(1) {
            Some(at) => Some(self.written.batches[at].clone()),
            None => view.batch_at_or_before(self.shard, sequence)?,
        };
        Ok(batch.map(|batch| self.written.replaced.get(&batch.base).cloned().unwrap_or(batch)))
    }

    /// Offsets of deleted records of the batch with this base, including those deleted by the current apply.
    fn holes(&self, view: &dyn ShardView, base: Sequence) -> Result<Vec<u32>, ViewError> {
        match self.written.holes.get(&base) {
            Some(holes) => Ok(holes.clone()),
            None => view.holes(self.shard, base),
        }
    }

    /// Writes the shard's record: the last step of every apply.
    fn write(&mut self, sink: &mut dyn ShardSink) {
        self.written.batches.clear();
        self.written.holes.clear();
        self.written.replaced.clear();
        self.written.timed.clear();
        self.written.waiting.clear();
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
            seal: self.seal,
            origin: self.origin,
            given_up: self.given_up,
            epochs: self.epochs.stored().to_vec(),
            sources: self.gathered(),
            removed_consumers: self.removed_consumers.clone(),
            unchecked_from: self.unchecked.start,
            unchecked_upto: self.unchecked.end,
            next_due_us: self.next_due.map(TimeUs::get),
            next_delivery_us: self.next_delivery.map(TimeUs::get),
            repeated_until_us: self.repeated_until.get(),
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
