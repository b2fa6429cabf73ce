//! Stores the origin's batches and repeats its deletions.

use std::cell::RefCell;
use std::ops::Range;

use crate::machine::migrate::FrozenRule;
use crate::machine::outcome::MirrorRejection;
use crate::machine::port::{ShardSink, ShardView, ViewError};
use crate::machine::shard::dedup::Deduplication;
use crate::machine::shard::ids::deleted::DeletedIds;
use crate::machine::shard::ids::mirrored::OriginIds;
use crate::machine::shard::ids::{IdScope, MessageId};
use crate::machine::shard::publish::sources::SourcePositions;
use crate::machine::shard::publish::subjects::Subjects;
use crate::machine::shard::retention::Retention;
use crate::machine::shard::schedules::Schedules;
use crate::machine::shard::store::trim::{Rule, Trimmed};
use crate::machine::shard::store::{GAP_MAX, MessageStore, single};
use crate::model::{OF_SCHEDULE, OF_SOURCE, Sequence, StoredBatch, Term, TimeUs};
use crate::wire::internal::v1 as pb;
use crate::wire::jetstream;
use crate::wire::v1::DiscardPolicy;

/// Maximum number of sequences that one entry stores as deleted messages in order to keep a mirror's older ones.
pub const KEPT_GAP_MAX: u64 = 1_000_000;
/// Multiple of its size limits that a mirror keeps while it awaits replacements. It can have two values of each key, and
/// those of one more log entry.
const KEPT_LIMITS_FACTOR: u64 = 3;

thread_local! {
    static SUBJECTS: RefCell<Subjects> = RefCell::default();
}

/// Borrows the parts of a shard that one mirror command changes.
pub(super) struct MirrorApplier<'a> {
    pub config: &'a pb::ShardConfig,
    pub store: &'a mut MessageStore,
    pub dedup: &'a mut Deduplication,
    pub retention: &'a mut Retention,
    pub schedules: &'a mut Schedules,
    pub sources: &'a mut SourcePositions,
    /// The IDs of the command's messages that the origin has deleted.
    pub deleted_ids: DeletedIds,
}

impl MirrorApplier<'_> {
    /// Applies a command that has passed its checks. Returns the result of trimming to the origin's floor.
    pub fn apply(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        clock: TimeUs,
        level: u32,
        mirror: &pb::Mirror,
    ) -> Result<Trimmed, ViewError> {
        // Mirrored messages do not update the cache of last messages.
        self.store.forget_last_messages();
        self.dedup.follow_time(sink, self.config, clock, level, mirror);
        if FrozenRule::MirrorDeduplication.is_active(level)
            && let Some(page) = &mirror.dedup
        {
            self.deleted_ids = DeletedIds::of(page);
            let tail = self.store.tail().get();
            let start = mirror.batches.first().map(|first| first.base);
            if let Some(start) = start.or(mirror.is_empty.then_some(mirror.floor))
                && start > tail
            {
                self.dedup
                    .follow_gap(sink, self.config, level, page, &self.deleted_ids, tail..start);
            }
        }
        let known = self.dedup.follow_ids(sink, mirror.ids.as_ref());
        let mut work = self.store.budget(level);
        // When the origin delivers a scheduled message, it deletes the original in the same log entry, but reports that
        // deletion only later. Find those originals now, so that the mirror also deletes them in the same entry.
        let awaits_replacements = self.awaits_replacements(mirror);
        let waited = self.schedules.follow(mirror, level);
        let stored = SUBJECTS.with_borrow_mut(|subjects| {
            subjects.clear();
            let stored = self.store_mirrored(view, sink, mirror, &known, subjects);
            subjects.clear();
            stored
        });
        self.dedup.write_superseded_ids(sink);
        if FrozenRule::CompleteCopies.is_active(level) {
            self.dedup.follow_uncertain(sink, mirror);
        }
        if let Some(rejection) = stored? {
            return Err(ViewError(format!(
                "shard {}: a mirrored entry {rejection}",
                self.store.shard()
            )));
        }
        self.store.delete_ranges(view, sink, waited)?;
        if !awaits_replacements {
            self.store.delete_mirrored(view, sink, &mirror.deleted, &mut work)?;
        }
        // Trimming gets a separate work budget, so that repeating the same command always makes progress.
        let mut work = self.store.budget(level);
        let floor = Sequence::new(mirror.floor);
        if mirror.is_empty && floor > self.store.tail() {
            self.skip_to(view, sink, mirror, floor)?;
        }
        if awaits_replacements {
            self.trim_beyond_limits(view, sink, mirror)?;
        }
        let floor = if self.store.tail().get() < mirror.complete_at {
            self.store.floor()
        } else {
            floor
        };
        let trimmed = self.store.trim(view, sink, Rule::Below(floor), &mut work)?;
        // All received messages may already have been deleted.
        self.store.drop_if_empty(sink);
        if self.store.tail().get() >= mirror.gathered_at {
            mirror
                .gathered
                .iter()
                .for_each(|stamp| self.sources.advance(stamp.source, stamp.upto));
            if FrozenRule::SourceFamilies.is_active(level) {
                self.sources.follow_families(&mirror.gathered);
            }
        }
        if FrozenRule::MarkerExpiry.is_active(level) {
            self.retention.follow_expired_marker(mirror.expired_marker);
        }
        self.dedup.forget_mirrored(sink, self.config, level);
        Ok(trimmed)
    }

    /// Returns whether the shard will be missing some replacements even after the command.
    fn awaits_replacements(&self, mirror: &pb::Mirror) -> bool {
        let end = match mirror.batches.last() {
            Some(last) => last.to_stored().end(),
            None if mirror.is_empty => Sequence::new(mirror.floor),
            None => Sequence::FIRST,
        };
        FrozenRule::CompleteCopies.is_active(self.store.level())
            && end.max(self.store.tail()).get() < mirror.complete_at
    }

    /// Returns the messages of `subjects` below the origin's floor whose replacements are already stored. Deleting them
    /// bounds the size of a mirror that never catches up.
    fn superseded(
        &self,
        view: &dyn ShardView,
        subjects: &mut Subjects,
        floor: u64,
    ) -> Result<Vec<Range<u64>>, ViewError> {
        let kept = match self.config.max_per_subject {
            0 if self.config.compact_after_us.is_some() && self.config.key_prefix.is_none() => 1,
            0 => return Ok(Vec::new()),
            max => max as usize,
        };
        let mut superseded = Vec::new();
        for (subject, ..) in subjects.sorted() {
            let stored = self.store.newest_of_subject(view, subject, 4 * kept)?;
            let older = stored.iter().skip(kept).map(|message| single(message.sequence));
            superseded.extend(older.filter(|range| range.start < floor));
        }
        Ok(superseded)
    }

    /// Trims towards the origin's floor while the oldest message would not survive the stream's limits anyway.
    fn trim_beyond_limits(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        mirror: &pb::Mirror,
    ) -> Result<(), ViewError> {
        let limits = self.config.limits.unwrap_or_default();
        let exceeds = |used: u64, max: Option<u64>| max.is_some_and(|max| used / KEPT_LIMITS_FACTOR > max);
        let is_expired = Rule::Age {
            now: TimeUs::new(mirror.clock_us),
            max_age_us: limits.max_age_us,
        };
        let mut work = self.store.budget(self.store.level());
        while self.store.messages() > 0 && self.store.floor().get() < mirror.floor && !work.is_spent() {
            let is_too_large =
                exceeds(self.store.bytes(), limits.max_bytes) || exceeds(self.store.messages(), limits.max_messages);
            let is_displaced = is_too_large && limits.discard() != DiscardPolicy::New;
            if self.store.is_unsettled() || !(is_displaced || is_expired.wants(self.store)) {
                break;
            }
            self.store
                .trim(view, sink, Rule::Done(self.store.floor().plus(1)), &mut work)?;
        }
        Ok(())
    }

    /// Moves the tail past messages that the origin has trimmed. That deletes the older messages, unless the command
    /// is missing some of their replacements.
    fn skip_to(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        mirror: &pb::Mirror,
        to: Sequence,
    ) -> Result<(), ViewError> {
        let end = mirror.batches.last().map_or(to, |last| last.to_stored().end());
        if end.get() >= mirror.complete_at || self.store.messages() == 0 || to.since(self.store.tail()) > KEPT_GAP_MAX {
            return self.store.jump_to(view, sink, to);
        }
        for base in (self.store.tail().get()..to.get()).step_by(GAP_MAX as usize) {
            self.store
                .append_gap(sink, (to.get() - base).min(GAP_MAX) as u32, Term::new(0));
        }
        Ok(())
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
        let new = mirror.batches.iter().map(|batch| (batch.to_stored(), batch));
        let had_messages = self.store.messages() > 0;
        let mut first = None;
        for (batch, mirrored) in new
            .filter(|(batch, _)| batch.end() > self.store.tail())
            .collect::<Vec<_>>()
        {
            if batch.base > self.store.tail() {
                self.skip_to(view, sink, mirror, batch.base)?;
            }
            let base = *first.get_or_insert(batch.base);
            if let Some(instructions) = &mirrored.instructions {
                self.retention.collect_ttls(&instructions.ttls, &batch);
                self.schedules
                    .collect(&instructions.schedules, &batch, self.store.level());
            }
            let level = self.store.level();
            if FrozenRule::CompleteCopies.is_active(level)
                && mirrored.is_placeholder()
                && let Some(page) = &mirror.dedup
            {
                let gap = batch.base.get()..batch.end().get();
                self.dedup.follow_gap_producers(sink, self.config, level, page, gap);
            }
            if self
                .store_mirrored_batch(sink, base, batch, (&mirrored.deleted, known), subjects)?
                .is_none()
            {
                return Ok(Some(MirrorRejection::Damaged { at: self.store.tail() }));
            }
        }
        // `max_per_subject` is not enforced here, because the origin reports the deletions that the limit causes. The
        // mirror could also count wrongly, by including messages that the origin has deleted since.
        let Some(base) = first else { return Ok(None) };
        if self.awaits_replacements(mirror) && self.store.floor().get() < mirror.floor && had_messages {
            let superseded = self.superseded(view, subjects, mirror.floor)?;
            self.store.delete_ranges(view, sink, superseded)?;
        }
        self.store.put_postings(sink, self.config, subjects, base, &[]);
        self.retention.flush_ttls(sink, self.store.shard(), base);
        self.schedules.flush(sink, self.store.shard(), base);
        self.dedup
            .write_producers(sink, self.store.level(), self.store.tail(), Term::new(0));
        Ok(None)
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
        let remembers_ids = self.dedup.is_in_window(self.config, batch.append_time);
        let scope = if batch
            .producer
            .is_some_and(|number| jetstream::is_producer_epoch(number.epoch))
        {
            IdScope::Shard
        } else {
            IdScope::Subject
        };
        let (mut next, mut bytes, mut messages) = (self.store.tail(), 0, 0);
        let mut rejected = batch.rejected.iter().copied().peekable();
        let view = self.store.open(&batch)?;
        for brief in view.briefs() {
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
            let id = brief.message_id.and_then(|id| std::str::from_utf8(id).ok());
            match id {
                _ if !remembers_ids => {}
                Some(_) if known.is_forgotten(next) => self.dedup.count_skipped_id(self.store.level()),
                None if known.is_forgotten(next) => {}
                Some(id) => {
                    let subject = brief.subject;
                    let id = MessageId { id, subject, scope };
                    self.dedup.insert_mirrored_id(self.store.level(), id, next);
                }
                None => self.dedup.insert_deleted_id(&self.deleted_ids, next),
            }
            next = next.plus(1);
        }
        if next != batch.end() {
            return Ok(None);
        }
        self.dedup.write_ids(sink, batch.base, batch.append_time);
        if let Some(number) = batch.producer.filter(|number| number.epoch == OF_SOURCE) {
            self.sources.advance(number.producer, number.sequence);
        } else if let Some(number) = batch.producer.filter(|number| number.epoch != OF_SCHEDULE) {
            self.dedup
                .follow_producer(sink, self.config, self.store.level(), number, &batch, deleted);
        }
        self.store.index_times(sink, &batch, &view);
        self.store.append_mirrored(sink, batch, deleted, messages, bytes);
        Ok(Some(()))
    }
}
