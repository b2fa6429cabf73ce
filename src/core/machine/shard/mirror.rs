//! Applies data mirrored from another cluster's copy of the shard, the origin.
//!
//! Batches are stored exactly as they are at the origin, with the same sequences, times and bytes. Publish conditions,
//! limits and duplicates are not checked again.

use std::cell::RefCell;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::ShardMachine;
use super::epochs::Epochs;
use super::ids::mirrored::OriginIds;
use super::publish::producers::{BatchResponse, Digest};
use super::publish::subjects::Subjects;
use super::retention::trim::{Rule, WorkBudget};
use crate::machine::outcome::{MirrorOutcome, MirrorRejection};
use crate::machine::port::{ShardSink, ShardView, ViewError};
use crate::model::limits::DUPLICATE_IDS_MAX_LEVEL_2;
use crate::model::{OF_SCHEDULE, OF_SOURCE, ProducerNumber, Sequence, StoredBatch, Term, TimeUs};
use crate::wire::internal::v1 as pb;

thread_local! {
    static SUBJECTS: RefCell<Subjects> = RefCell::default();
}

/// A mirror keeps expired message IDs and producers on disk for an extra `1 / SLACK` of their lifetime, so that it can
/// delete many at a time.
const SLACK: u64 = 16;

fn stored(batch: &pb::MirroredBatch) -> StoredBatch {
    StoredBatch {
        base: Sequence::new(batch.base),
        append_time: TimeUs::new(batch.append_time_us),
        term: Term::new(batch.term),
        record_count: batch.record_count,
        rejected: batch.rejected.clone(),
        batch: batch.batch.clone(),
        producer: batch.producer.map(|stamp| ProducerNumber {
            producer: stamp.producer_id,
            epoch: stamp.epoch,
            sequence: stamp.sequence,
        }),
    }
}

impl ShardMachine {
    /// Returns the shard's writer epochs.
    pub fn epochs(&self) -> &Epochs {
        &self.epochs
    }

    /// Returns whether the shard mirrors another cluster's copy.
    pub fn follows(&self) -> bool {
        self.config.follows
    }

    /// Returns whether this cluster has taken over as the writer and has not stored a message since.
    pub(super) fn has_just_taken_over(&self) -> bool {
        self.epochs.newest() != 0 && self.epochs.newest_start() >= self.tail
    }

    /// Begins a writer epoch if new settings have just made this cluster the stream's writer. `did_follow` is whether
    /// the shard was a mirror before.
    pub(super) fn begin_epoch(&mut self, did_follow: bool) {
        let (mark, newest) = (self.config.epoch_mark, self.epochs.newest());
        if self.config.follows || newest == mark {
            return;
        }
        if mark != 0 && self.epochs.end(mark).is_none() {
            self.epochs.begin(mark, self.floor, self.tail);
        } else if did_follow {
            // A rescue of the catalog lost the failover that ended the configured epoch. Start an epoch with a new ID,
            // so that new messages cannot be mistaken for those that the other cluster wrote.
            let own = xxh3_64_with_seed(&newest.to_le_bytes(), self.revision.get()).max(1);
            self.epochs.begin(own, self.floor, self.tail);
        }
    }

    /// Stores batches received from the origin, and deletes the messages that the origin has deleted.
    ///
    /// The work per log entry is bounded. If the outcome has `more` set, the caller must repeat the command to finish
    /// the deletions.
    pub fn apply_mirror(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        level: u32,
        mirror: &pb::Mirror,
    ) -> Result<MirrorOutcome, ViewError> {
        self.at_level(level, |shard| shard.follow(view, sink, level, mirror))
    }

    fn follow(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        level: u32,
        mirror: &pb::Mirror,
    ) -> Result<MirrorOutcome, ViewError> {
        let epochs = Epochs::of(mirror.epochs.clone());
        if let Some(rejection) = self.check_mirror(mirror, &epochs) {
            return Ok(MirrorOutcome::Rejected(rejection));
        }
        // Mirrored messages do not update the cache of last messages.
        self.last_messages.clear();
        self.clock = self.clock.max(TimeUs::new(mirror.clock_us));
        // The shard's record stores 0 to mean "equal to `clock`", so `window` and `stamped` must be at least 1.
        let earliest = self.clock.min(TimeUs::new(1));
        (self.window, self.stamped) = (self.window.max(earliest), self.stamped.max(earliest));
        // Use the origin's time, because a fast clock may have advanced the shard's own time while this cluster was the
        // writer.
        if let Some(last) = mirror.batches.last() {
            let time = TimeUs::new(mirror.clock_us.max(last.append_time_us));
            self.advance_window(sink, level, time, time);
        }
        self.ids.forget(self.window, self.config.duplicate_window_us);
        let known = self.follow_ids(sink, mirror.ids.as_ref());
        let mut work = WorkBudget::of(level, &self.config);
        // When the origin delivers a scheduled message, it deletes the original in the same log entry, but reports that
        // deletion only later. Find those originals now, so that the mirror also deletes them in the same entry.
        let waited = self.schedules.follow(&mirror.batches);
        let stored = SUBJECTS.with_borrow_mut(|subjects| {
            subjects.clear();
            let stored = self.store_mirrored(view, sink, mirror, &known, subjects);
            subjects.clear();
            stored
        })?;
        if let Some(rejection) = stored {
            return Err(ViewError(format!("shard {}: a mirrored entry {rejection}", self.shard)));
        }
        self.delete_ranges(view, sink, waited)?;
        self.delete_mirrored(view, sink, &mirror.deleted, &mut work)?;
        // Trimming gets a separate work budget, so that repeating the same command always makes progress.
        let mut work = WorkBudget::of(level, &self.config);
        let floor = Sequence::new(mirror.floor);
        if mirror.is_empty && floor > self.tail {
            self.jump_to(view, sink, floor)?;
        }
        let trimmed = self.trim(view, sink, Rule::Below(floor), &mut work)?;
        if self.messages == 0 && self.floor < self.tail {
            // All received messages were already deleted.
            sink.drop_batches(self.shard, self.floor, self.tail);
            self.floor = self.tail;
        }
        if self.tail.get() >= mirror.gathered_at {
            mirror
                .gathered
                .iter()
                .for_each(|stamp| self.sources.advance(stamp.source, stamp.upto));
        }
        // Keep only the origin's epochs for which this copy has messages.
        self.epochs = epochs.below(self.tail);
        if level >= 3 {
            self.expired_marker = self.expired_marker.max(mirror.expired_marker);
        }
        self.forget_mirrored(sink);
        self.write(sink);
        Ok(MirrorOutcome::Stored {
            tail: self.tail,
            more: trimmed.more,
        })
    }

    fn check_mirror(&self, mirror: &pb::Mirror, epochs: &Epochs) -> Option<MirrorRejection> {
        if !self.config.follows || self.config.closed || mirror.revision != self.revision.get() {
            return Some(MirrorRejection::OtherSettings);
        }
        let mut next = self.tail;
        for batch in &mirror.batches {
            let base = Sequence::new(batch.base);
            let is_sound = batch.rejected.len() < batch.record_count as usize;
            let end = base.plus(u64::from(batch.record_count).saturating_sub(batch.rejected.len() as u64));
            if !is_sound {
                return Some(MirrorRejection::Damaged { at: base });
            }
            if end <= self.tail {
                continue;
            }
            // A gap before the batch is allowed if the origin has deleted the messages in the gap.
            let is_after_gap = base > next && next == self.tail && mirror.floor >= batch.base;
            if base != next && !is_after_gap {
                return Some(MirrorRejection::Gap { tail: self.tail });
            }
            next = end;
        }
        // Check for divergence, because the proposing node may have read from a copy that is no longer the origin.
        (!self.epochs.is_part_of(self.tail, epochs)).then_some(MirrorRejection::OtherHistory {
            common: self.epochs.common(self.tail, epochs, Sequence::new(u64::MAX)),
        })
    }

    /// Stores the new batches with their subject index entries and message IDs. Returns a rejection only for data that
    /// passed its checksum but is not a valid batch.
    fn store_mirrored(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        mirror: &pb::Mirror,
        known: &OriginIds,
        subjects: &mut Subjects,
    ) -> Result<Option<MirrorRejection>, ViewError> {
        let new = mirror.batches.iter().map(|batch| (stored(batch), batch));
        let mut first = None;
        for (batch, mirrored) in new.filter(|(batch, _)| batch.end() > self.tail).collect::<Vec<_>>() {
            if batch.base > self.tail {
                self.jump_to(view, sink, batch.base)?;
            }
            let base = *first.get_or_insert(batch.base);
            self.collect_timers(mirrored.instructions.as_ref(), &batch);
            if self
                .store_mirrored_batch(sink, base, batch, (&mirrored.deleted, known), subjects)?
                .is_none()
            {
                return Ok(Some(MirrorRejection::Damaged { at: self.tail }));
            }
        }
        // `max_per_subject` is not enforced here, because the origin reports the deletions that the limit causes. The
        // mirror could also count wrongly, by including messages that the origin has deleted since.
        let Some(base) = first else { return Ok(None) };
        self.put_postings(sink, subjects, base);
        self.put_timers(sink, base);
        let shard = self.shard;
        for id in self.producers.take_evicted() {
            sink.drop_producer(shard, id);
        }
        self.producers.write_dirty(self.tail, Term::new(0), |id, record| {
            sink.put_producer(shard, id, record)
        });
        Ok(None)
    }

    /// Deletes all messages and continues at sequence `base`. Producers are kept, because fenced producers must stay
    /// fenced.
    pub(super) fn jump_to(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        base: Sequence,
    ) -> Result<(), ViewError> {
        if let Some(first) = self.batch_at_or_before(view, self.floor)?
            && first.end() > self.floor
        {
            sink.drop_batches(self.shard, first.base, self.tail);
        }
        self.forget_head();
        (self.messages, self.bytes, self.first_time) = (0, 0, None);
        (self.floor, self.tail) = (base, base);
        Ok(())
    }

    /// Stores one mirrored batch. Returns `None` if the batch cannot be decoded.
    fn store_mirrored_batch(
        &mut self,
        sink: &mut dyn ShardSink,
        entry: Sequence,
        batch: StoredBatch,
        (deleted, known): (&[u32], &OriginIds),
        subjects: &mut Subjects,
    ) -> Result<Option<()>, ViewError> {
        let remembers_ids = batch.append_time.plus_us(self.config.duplicate_window_us) > self.window;
        let (mut next, mut bytes, mut messages) = (self.tail, 0, 0);
        let mut rejected = batch.rejected.iter().copied().peekable();
        for brief in self.open(&batch)?.briefs() {
            let Ok(brief) = brief else { return Ok(None) };
            if rejected.next_if_eq(&brief.position).is_some() {
                continue;
            }
            let Ok(group) = subjects.group(brief.subject) else {
                return Ok(None);
            };
            subjects.push(group, next.since(entry) as u32, brief.size);
            if deleted.binary_search(&(next.since(batch.base) as u32)).is_err() {
                bytes += u64::from(brief.size);
                messages += 1;
            }
            // Keep the message IDs of deleted messages too, because a producer that has not received its response yet
            // may retry.
            if remembers_ids
                && let Some(id) = brief.message_id
                && !known.is_forgotten(next)
                && let Ok(id) = std::str::from_utf8(id)
            {
                // Ignore duplicates. A duplicate here means that the origin had forgotten the message ID, perhaps
                // because its deduplication window was shorter at the time.
                let _ = self.ids.insert(self.written.level, id, next);
            }
            next = next.plus(1);
        }
        if next != batch.end() {
            return Ok(None);
        }
        if let Some(block) = self.ids.close_block(batch.base, batch.append_time) {
            sink.put_ids(self.shard, batch.base, &block);
        }
        if let Some(number) = batch.producer.filter(|number| number.epoch == OF_SOURCE) {
            self.sources.advance(number.producer, number.sequence);
        } else if let Some(number) = batch.producer.filter(|number| number.epoch != OF_SCHEDULE) {
            let stamp = pb::ProducerStamp {
                producer_id: number.producer,
                epoch: number.epoch,
                sequence: number.sequence,
            };
            let response = BatchResponse::Stored {
                first: batch.base,
                count: batch.stored_count(),
                time: batch.append_time,
                term: batch.term,
            };
            // The digest must be that of the batch as the producer sent it. It is unknown if the stored batch may
            // differ: deleted messages may have been erased, and counters and subject transforms rewrite batches.
            let is_as_sent = !self.config.counters && !self.config.renames;
            let digest = if deleted.is_empty() && is_as_sent {
                Digest::of_batch(&batch.batch)
            } else {
                Digest::UNKNOWN
            };
            // Expire idle producers as the origin did. A producer that expired there may have restarted with a lower
            // epoch, and would otherwise look fenced here.
            let (shard, idle_us) = (self.shard, self.config.producer_idle_us);
            self.producers
                .forget(batch.append_time, idle_us, |id| sink.drop_producer(shard, id));
            let max = self.config.producers_max;
            self.producers.follow(&stamp, batch.append_time, response, digest, max);
        }
        if self.messages == 0 {
            // The batch's first message may already be deleted, so leave `first_time` to the trim that follows.
            self.first_time = None;
            self.forget_head();
        }
        (self.messages, self.bytes) = (self.messages + messages, self.bytes + bytes);
        self.tail = batch.end();
        self.last_time = batch.append_time;
        let base = batch.base;
        self.put_batch(sink, batch);
        if !deleted.is_empty() {
            self.put_holes(sink, base, deleted.to_vec());
        }
        Ok(Some(()))
    }

    /// Applies the origin's deletions to the batches that are stored here.
    fn delete_mirrored(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        deleted: &[pb::DeletedRecords],
        work: &mut WorkBudget,
    ) -> Result<(), ViewError> {
        if deleted.is_empty() || self.messages == 0 {
            return Ok(());
        }
        let start = self.head_base(view, work)?;
        for deleted in deleted {
            let base = Sequence::new(deleted.base);
            let batch = if base < self.tail {
                self.batch_at_or_before(view, base)?
            } else {
                None
            };
            let Some(batch) = batch.filter(|batch| batch.base == base && batch.end() > self.floor) else {
                continue;
            };
            work.add(&batch);
            let mut found = self.matching(view, &batch, None, self.floor, self.tail)?;
            found.retain(|(offset, _)| deleted.offsets.binary_search(offset).is_ok());
            self.mark_deleted(view, sink, &batch, found, &mut Vec::new(), work.level())?;
        }
        self.forget_head();
        self.settle(view, work)?;
        self.drop_below_floor(sink, start);
        Ok(())
    }

    /// Periodically removes expired IDs and producers from memory and from disk.
    fn forget_mirrored(&mut self, sink: &mut dyn ShardSink) {
        let clock = self.window;
        let is_due = |oldest: Option<TimeUs>, time_us: u64| {
            oldest.is_some_and(|oldest| oldest.plus_us(time_us + time_us / SLACK) <= clock)
        };
        // After a clock was ahead, append times stop advancing until real time catches up, and message IDs stop
        // expiring. To bound their number, also enforce the highest limit that the origin can have.
        let configured = if self.written.level >= 3 {
            self.config.duplicate_ids_max
        } else {
            0
        };
        let max = configured.max(DUPLICATE_IDS_MAX_LEVEL_2) as usize;
        let is_full = self.ids.len() > max + max / SLACK as usize;
        if is_full {
            self.ids.forget_beyond(max);
        }
        if is_full || is_due(self.ids.oldest(), self.config.duplicate_window_us) {
            self.forget_ids(sink);
        }
        if is_due(self.producers.oldest(), self.config.producer_idle_us) {
            let shard = self.shard;
            self.producers.forget(self.window, self.config.producer_idle_us, |id| {
                sink.drop_producer(shard, id)
            });
        }
    }
}
