//! Applies publishes.

mod capacity;
mod counters;
mod expectations;
mod original;
pub(crate) mod producers;
mod replay;
pub(crate) mod rollup;
pub(crate) mod sources;
pub(crate) mod subjects;

use std::cell::RefCell;

use super::ShardMachine;
use super::ids::{IdScope, MessageId};
use super::schedules::{delivery_number, is_copy, is_renewal, named_positions, replaces_existing};
use crate::machine::migrate::FrozenRule;
use crate::machine::outcome::{Duplicate, DuplicateItem, ItemOutcome, PublishRejection, StoredItem};
use crate::machine::port::{ShardSink, ShardView, ViewError};
use crate::model::batch::BatchView;
use crate::model::{OF_SCHEDULE, OF_SOURCE, ProducerNumber, Sequence, StoredBatch, Term, TimeUs};
use crate::wire::internal::v1 as pb;
use capacity::{Capacity, Writes};
use producers::{BatchResponse, Check, Digest};
use subjects::Subjects;

/// Reusable buffers for applying a publish. They are kept per thread so that ten thousand shards do not each need their
/// own.
#[derive(Default)]
struct Scratch {
    subjects: Subjects,
    /// For each record of the current batch, the index of its subject in `subjects`.
    groups: Vec<u32>,
    /// The size of each record of the current batch.
    sizes: Vec<u32>,
    capacity: Capacity,
}

/// Returns the provenance to store with a batch: its producer and batch sequence, its position in a source stream, or
/// the scheduled messages that it delivers.
fn number_of(item: &pb::PublishItem) -> Option<ProducerNumber> {
    let of_source = item.source.as_ref().map(|stamp| ProducerNumber {
        producer: stamp.source,
        epoch: OF_SOURCE,
        sequence: stamp.upto,
    });
    let of_producer = item.producer.filter(|stamp| stamp.epoch < OF_SCHEDULE);
    let of_producer = of_producer.map(|stamp| ProducerNumber {
        producer: stamp.producer_id,
        epoch: stamp.epoch,
        sequence: stamp.sequence,
    });
    of_producer.or(of_source).or_else(|| delivery_number(item))
}

thread_local! {
    static SCRATCH: RefCell<Scratch> = RefCell::default();
}

/// The context shared by all batches of one publish log entry.
struct Entry<'a> {
    pub view: &'a dyn ShardView,
    /// The feature level at which the log entry was written.
    pub level: u32,
    term: Term,
    /// The first sequence that this log entry assigns. Its subject index entries store offsets from this sequence.
    pub base: Sequence,
}

/// The result of scanning the records of a published batch.
struct ScannedItem {
    view: BatchView,
    duplicates: Vec<Duplicate>,
    duplicate_bytes: u64,
    /// Number of message IDs that earlier batches of the same log entry have added.
    fresh_before: usize,
    /// For a counter stream, the total of each record's subject after that record.
    totals: Vec<i64>,
}

/// Returns the position of a duplicate message that makes an atomic batch invalid, if there is one.
///
/// In an atomic batch, either no message or every message must be a duplicate. If all are duplicates, their originals
/// must have consecutive sequences, as they would if an earlier attempt of this batch had stored them.
fn partial_duplicate(item: &pb::PublishItem, duplicates: &[Duplicate], messages: u64) -> Option<u32> {
    if !item.atomic {
        return None;
    }
    let first = duplicates.first()?;
    if messages > 0 {
        return Some(first.position);
    }
    // Originals that have been trimmed precede the others and are ignored.
    let known = duplicates.iter().filter_map(|one| Some((one.position, one.original?)));
    let begins = known.map(|(position, original)| (position, original.get().checked_sub(u64::from(position))));
    let mut others = begins.clone().skip(1);
    let begin = begins.clone().next()?.1;
    others.find(|(_, other)| *other != begin).map(|(position, _)| position)
}

impl ShardMachine {
    /// Applies the batches of a publish command in order.
    ///
    /// Each batch is stored entirely, except for duplicate records, or not at all. Regardless of the number of batches,
    /// the command writes one subject index entry per subject, one block of message IDs and the shard's record.
    ///
    /// A batch whose message IDs are all duplicates is reported as a duplicate even if its expected sequence no longer
    /// matches, because it is a retry of a batch that was stored.
    pub fn apply_publish(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        level: u32,
        term: Term,
        publish: &pb::Publish,
    ) -> Result<Vec<ItemOutcome>, ViewError> {
        if self.config.follows {
            // This shard is a mirror, so the sending node's view is stale: another cluster is now the stream's writer.
            // Reject the batches without consuming their producer sequences.
            let rejection = PublishRejection::StreamChanged {
                revision: self.revision.get(),
            };
            return Ok(vec![ItemOutcome::Rejected(rejection); publish.items.len()]);
        }
        self.jump_to_original(view, sink, level, publish)?;
        self.in_entry(view, (level, term), |shard, entry, scratch| {
            shard.publish(entry, sink, publish, scratch)
        })
    }

    /// Runs `store` with empty scratch buffers and a context that starts at the shard's next sequence.
    fn in_entry<T>(
        &mut self,
        view: &dyn ShardView,
        (level, term): (u32, Term),
        store: impl FnOnce(&mut Self, &Entry<'_>, &mut Scratch) -> T,
    ) -> T {
        let entry = Entry {
            view,
            level,
            term,
            base: self.store.tail(),
        };
        SCRATCH.with_borrow_mut(|scratch| {
            scratch.subjects.clear();
            let stored = self.at_level(level, |shard| store(shard, &entry, scratch));
            scratch.subjects.clear();
            scratch.capacity = Capacity::default();
            stored
        })
    }

    fn publish(
        &mut self,
        entry: &Entry<'_>,
        sink: &mut dyn ShardSink,
        publish: &pb::Publish,
        scratch: &mut Scratch,
    ) -> Result<Vec<ItemOutcome>, ViewError> {
        self.clock = self.clock.max(TimeUs::new(publish.time_us));
        self.dedup
            .begin_publish(sink, &self.config, self.clock, entry.level, publish);
        if self.mirror.has_just_taken_over(self.store.tail(), entry.level) {
            // Expire idle producers now, because the shard applied no expiry commands while it was a mirror. The former
            // writer has already expired these producers, so they may have restarted at producer sequence 1.
            self.dedup.forget_producers(sink, &self.config);
        }
        self.store_all(entry, sink, &publish.items, scratch)
    }

    /// Stores batches that the shard generates itself, such as delete markers, at the shard's current time.
    pub(super) fn publish_own(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        at: (u32, Term),
        items: &[pb::PublishItem],
    ) -> Result<Vec<ItemOutcome>, ViewError> {
        self.in_entry(view, at, |shard, entry, scratch| {
            shard.store_all(entry, sink, items, scratch)
        })
    }

    /// Stores batches, then updates the indexes and enforces the retention limits.
    fn store_all(
        &mut self,
        entry: &Entry<'_>,
        sink: &mut dyn ShardSink,
        items: &[pb::PublishItem],
        scratch: &mut Scratch,
    ) -> Result<Vec<ItemOutcome>, ViewError> {
        let (mut outcomes, mut copies) = (Vec::with_capacity(items.len()), Vec::new());
        for item in items {
            let start = self.store.tail().since(entry.base) as u32;
            outcomes.push(self.apply_item(entry, sink, item, scratch)?);
            copies.extend(is_copy(item).then(|| start..self.store.tail().since(entry.base) as u32));
        }
        let (shard, stored) = ((&self.store, &self.config), (&mut scratch.subjects, &copies[..]));
        for renewal in self.schedules.displaced(entry.view, shard, stored, self.clock)? {
            self.apply_item(entry, sink, &renewal, scratch)?;
        }
        let (view, base, subjects) = (entry.view, entry.base, &mut scratch.subjects);
        let (store, epoch_start) = (&mut self.store, self.mirror.epoch_start());
        self.rollups.remove_replaced(view, sink, store)?;
        self.schedules.drop_replaced(view, sink, store, subjects, base)?;
        let stale = store.keep_newest(view, sink, &self.config, epoch_start, subjects, base)?;
        store.put_postings(sink, &self.config, subjects, base, &stale);
        self.retention.flush_ttls(sink, store.shard(), base);
        self.schedules.flush(sink, store.shard(), base);
        self.dedup
            .finish_publish(sink, entry.level, base..store.tail(), entry.term);
        // A message that no consumer wants must not displace another one. Earlier levels apply the limits first.
        let drops_first = FrozenRule::CompleteCopies.is_active(entry.level);
        if drops_first {
            self.drop_unwanted(view, sink, base)?;
        }
        let mut work = self.store.budget(entry.level);
        self.retention
            .enforce_limits(view, sink, &mut self.store, epoch_start, &mut work)?;
        if !drops_first {
            self.drop_unwanted(view, sink, base)?;
        }
        self.write(sink);
        Ok(outcomes)
    }

    fn apply_item(
        &mut self,
        entry: &Entry<'_>,
        sink: &mut dyn ShardSink,
        item: &pb::PublishItem,
        scratch: &mut Scratch,
    ) -> Result<ItemOutcome, ViewError> {
        if FrozenRule::ProducerEviction.is_active(entry.level) {
            item.closed.iter().for_each(|stamp| self.dedup.close_producer(stamp));
        }
        let changed = self.changed_since(item);
        let Some(stamp) = &item.producer else {
            let source = if FrozenRule::Sources.is_active(entry.level) {
                item.source.as_ref()
            } else {
                None
            };
            if changed.is_none()
                && let Some(instructions) = &item.instructions
            {
                self.apply_source_instructions(entry.level, instructions);
            }
            if let Some(rejection) = changed.or_else(|| self.sources.check(source?)) {
                return Ok(ItemOutcome::Rejected(rejection));
            }
            let outcome = if source.is_some() && item.batch.is_empty() {
                // This range of the source stream has no messages for this shard.
                ItemOutcome::AllDuplicates(DuplicateItem {
                    mirrored: self.config.mirrored,
                    tail: self.store.tail(),
                    append_time: self.clock,
                    term: entry.term,
                    duplicates: Vec::new(),
                    whole_duplicate: false,
                    totals: Vec::new(),
                })
            } else if let Some(rejection) = self.fill_gap(entry, sink, item) {
                ItemOutcome::Rejected(rejection)
            } else {
                self.store_item(entry, sink, item, scratch)?
            };
            if let Some(stamp) = source
                && !matches!(outcome, ItemOutcome::Rejected(_))
            {
                self.sources.advance(stamp.source, stamp.upto);
            }
            return Ok(outcome);
        };
        let digest = Digest::of(entry.level, item);
        match self
            .dedup
            .check_producer(&self.config, entry.level, stamp, item, digest)
        {
            Check::Next => {
                if let Some(rejection) = changed {
                    return Ok(ItemOutcome::Rejected(rejection));
                }
            }
            Check::Retry(BatchResponse::Stored { first, count, .. })
                if self.may_be_lost(entry.view, first, count)? =>
            {
                let oldest = stamp.sequence + 1;
                return Ok(ItemOutcome::Rejected(PublishRejection::ResponseEvicted { oldest }));
            }
            Check::Retry(response) => return self.replay_response(entry, item, response),
            Check::Rejected(rejection) => return Ok(ItemOutcome::Rejected(rejection)),
        }
        let tail_before = self.store.tail();
        let outcome = self.store_item(entry, sink, item, scratch)?;
        let response = match &outcome {
            ItemOutcome::Stored(_) | ItemOutcome::AllDuplicates(_) => Some(BatchResponse::Stored {
                first: tail_before,
                count: self.store.tail().since(tail_before),
                time: self.clock,
                term: entry.term,
            }),
            ItemOutcome::Rejected(rejection) => rejection.is_permanent().then_some(BatchResponse::Rejected(*rejection)),
        };
        if let Some(response) = response {
            self.dedup.record_response(entry.level, stamp, item, response, digest);
        }
        Ok(outcome)
    }

    /// Rejects a batch that the sending node validated against stream settings that differ from the shard's.
    ///
    /// In the sender's view, the stream may not have been removed yet, may have had subjects that now belong to another
    /// stream, or may have allowed a feature that this shard does not allow.
    fn changed_since(&self, item: &pb::PublishItem) -> Option<PublishRejection> {
        let is_old = item.stream_revision < self.config.publish_revision;
        // The original of a delivery or of a renewed schedule is already deleted, so the copy must not be rejected.
        let is_copy = item.waited.is_some() || is_renewal(item);
        let instructions = item.instructions.as_ref().filter(|_| !is_copy);
        let is_forbidden = instructions.is_some_and(|instructions| self.forbids(instructions));
        (self.config.closed || is_old || is_forbidden).then_some(PublishRejection::StreamChanged {
            revision: self.revision.get(),
        })
    }

    /// Returns whether `instructions` use a feature that the stream does not allow.
    fn forbids(&self, instructions: &pb::Instructions) -> bool {
        let config = &self.config;
        (!instructions.ttls.is_empty() && !config.allow_ttl)
            || (!instructions.schedules.is_empty() && !config.allow_schedules)
            || (rollup::replaces(instructions) && !config.allow_rollup)
    }

    /// Stores a batch or rejects it. A rejection changes nothing.
    fn store_item(
        &mut self,
        entry: &Entry<'_>,
        sink: &mut dyn ShardSink,
        item: &pb::PublishItem,
        scratch: &mut Scratch,
    ) -> Result<ItemOutcome, ViewError> {
        let fresh_before = self.dedup.ids().fresh();
        let checked = match self.scan(item, scratch, fresh_before) {
            Ok(found) => match self.check(entry, item, scratch, &found)? {
                Some(rejection) => Err(rejection),
                None => self.counted(entry, item, scratch, found)?,
            },
            Err(rejection) => Err(rejection),
        };
        scratch.capacity.finish_batch(checked.is_ok());
        // If the batch was validated against another revision of the stream, a limit violation is retriable. There are
        // two cases. If the limit was raised, this shard has not applied the update yet. If the limit was lowered, the
        // sending node will ask the client to split the batch once that node learns the new limit.
        let revision = self.revision.get();
        let is_other = item.stream_revision > revision || (item.divisible && item.stream_revision < revision);
        let checked = checked.map_err(|rejection| {
            let is_limit = matches!(
                rejection,
                PublishRejection::MessageTooLarge { .. } | PublishRejection::TooManyIds { .. }
            );
            if FrozenRule::StaleLimits.is_active(entry.level)
                && is_other
                && (is_limit || (item.divisible && rejection == PublishRejection::LargerThanStream))
            {
                PublishRejection::StreamChanged {
                    revision: self.revision.get(),
                }
            } else {
                rejection
            }
        });
        Ok(match checked {
            Ok(found) if found.duplicates.len() == found.view.len() as usize => {
                ItemOutcome::AllDuplicates(DuplicateItem {
                    mirrored: self.config.mirrored,
                    tail: self.store.tail(),
                    append_time: self.clock,
                    term: entry.term,
                    duplicates: found.duplicates,
                    whole_duplicate: false,
                    totals: found.totals,
                })
            }
            Ok(found) => ItemOutcome::Stored(self.commit(entry, sink, item, found, scratch)?),
            Err(rejection) => {
                self.dedup.roll_back_ids(fresh_before);
                ItemOutcome::Rejected(rejection)
            }
        })
    }

    /// Scans a batch once to check record sizes, group the records by subject, and detect duplicate message IDs.
    fn scan(
        &mut self,
        item: &pb::PublishItem,
        scratch: &mut Scratch,
        fresh_before: usize,
    ) -> Result<ScannedItem, PublishRejection> {
        // Earlier releases cannot decode such a batch, which the transform of a source can produce.
        if !FrozenRule::RaisedLimits.is_active(self.store.level())
            && crate::model::batch::has_long_subjects(&item.batch)
        {
            return Err(PublishRejection::BadBatch);
        }
        let view = BatchView::trusted(item.batch.clone()).map_err(|_| PublishRejection::BadBatch)?;
        let mut duplicates = Vec::new();
        let mut duplicate_bytes = 0;
        scratch.groups.clear();
        scratch.groups.reserve(view.len() as usize);
        scratch.sizes.clear();
        scratch.sizes.reserve(view.len() as usize);
        let max = if replaces_existing(item) {
            u64::MAX
        } else {
            self.retention.bounds().message_bytes_max
        };
        let with_ids = self.config.duplicate_window_us > 0 && original::position(self.store.level(), item).is_none();
        let scope = if item.is_jetstream {
            IdScope::Shard
        } else {
            IdScope::Subject
        };
        let mut next = self.store.tail();
        for brief in view.briefs() {
            let brief = brief.map_err(|_| PublishRejection::BadBatch)?;
            if u64::from(brief.size) > max {
                return Err(PublishRejection::MessageTooLarge { max });
            }
            let group = scratch
                .subjects
                .group(brief.subject)
                .map_err(|_| PublishRejection::BadBatch)?;
            scratch.groups.push(group);
            scratch.sizes.push(brief.size);
            if with_ids && let Some(id) = brief.message_id {
                let id = std::str::from_utf8(id).map_err(|_| PublishRejection::BadBatch)?;
                let subject = brief.subject;
                let id = MessageId { id, subject, scope };
                if let Err(original) = self.dedup.insert_id(self.store.level(), id, next) {
                    if self.is_id_uncertain(original) {
                        return Err(PublishRejection::UncertainId);
                    }
                    duplicates.push(Duplicate {
                        position: brief.position,
                        original: (original >= self.store.floor()).then_some(original),
                    });
                    duplicate_bytes += u64::from(brief.size);
                    continue;
                }
            }
            next = next.plus(1);
        }
        Ok(ScannedItem {
            view,
            duplicates,
            duplicate_bytes,
            fresh_before,
            totals: Vec::new(),
        })
    }

    /// For a counter stream, writes the new totals into the batch.
    fn counted(
        &self,
        entry: &Entry<'_>,
        item: &pb::PublishItem,
        scratch: &Scratch,
        found: ScannedItem,
    ) -> Result<Result<ScannedItem, PublishRejection>, ViewError> {
        if !self.config.counters {
            return Ok(Ok(found));
        }
        let records = (&scratch.subjects, scratch.groups.as_slice());
        let batch = (&found.view, found.duplicates.as_slice());
        let counted = self.count(entry.view, entry.base, records, batch, item)?;
        Ok(counted.map(|counted| ScannedItem {
            view: counted.view,
            totals: counted.totals,
            ..found
        }))
    }

    /// Checks a well-formed batch against its publish conditions, and against the stream's settings and limits.
    fn check(
        &mut self,
        entry: &Entry<'_>,
        item: &pb::PublishItem,
        scratch: &mut Scratch,
        found: &ScannedItem,
    ) -> Result<Option<PublishRejection>, ViewError> {
        let messages = u64::from(found.view.len()) - found.duplicates.len() as u64;
        if let Some(position) = partial_duplicate(item, &found.duplicates, messages) {
            return Ok(Some(PublishRejection::PartlyDuplicate { position }));
        }
        if messages == 0 {
            return Ok(None);
        }
        if self.config.sealed {
            return Ok(Some(PublishRejection::Sealed));
        }
        if let Some(expect) = &item.expect
            && let Some(rejection) = self.check_expectation(entry, expect, &scratch.subjects)?
        {
            return Ok(Some(rejection));
        }
        let max = self.config.duplicate_ids_max;
        let fresh = self.dedup.ids().fresh() - found.fresh_before;
        if fresh > max as usize {
            return Ok(Some(PublishRejection::TooManyIds { max }));
        }
        if fresh > 0 && self.dedup.ids().len() > max as usize {
            return Ok(Some(PublishRejection::IdsFull { max }));
        }
        if FrozenRule::IdShares.is_active(entry.level)
            && fresh > 0
            && let Some(max) = item.ids_share
            && self.dedup.ids().len() - fresh >= max as usize
        {
            return Ok(Some(PublishRejection::IdsFull { max }));
        }
        // The size check looks up the messages that rollups replace, so the limit on their number must come first.
        let checks_size_last = FrozenRule::ReplacementCapacity.is_active(entry.level) && self.config.allow_rollup;
        if !checks_size_last && let Some(rejection) = self.check_size(entry, item, scratch, found)? {
            return Ok(Some(rejection));
        }
        let subjects = &scratch.subjects;
        let divisible = item.divisible && found.view.len() > 1;
        let (groups, duplicates) = (scratch.groups.as_slice(), found.duplicates.as_slice());
        let records = (subjects, groups, duplicates);
        let named = named_positions(item, found.view.len());
        if !replaces_existing(item)
            && let Some(position) = self
                .store
                .first_over_subject_limit(entry.view, &self.config, records, &named)?
        {
            return Ok(Some(PublishRejection::SubjectFull { position, divisible }));
        }
        if let Some(position) =
            self.schedules
                .first_cancelling(entry.view, &self.store, (entry.base, item), records, &named)?
        {
            return Ok(Some(PublishRejection::SubjectFull { position, divisible }));
        }
        let too_large = self.rollups.find_replaced(
            entry.view,
            &self.store,
            &self.config,
            item,
            (subjects, groups),
            duplicates,
        )?;
        match too_large {
            Some(position) => Ok(Some(PublishRejection::RollupTooLarge { position, divisible })),
            None if checks_size_last => self.check_size(entry, item, scratch, found),
            None => Ok(None),
        }
    }

    /// Checks a batch against the size limits of a stream that discards new messages.
    fn check_size(
        &self,
        entry: &Entry<'_>,
        item: &pb::PublishItem,
        scratch: &mut Scratch,
        found: &ScannedItem,
    ) -> Result<Option<PublishRejection>, ViewError> {
        if !self.retention.bounds().discard_new || replaces_existing(item) {
            return Ok(None);
        }
        let messages = u64::from(found.view.len()) - found.duplicates.len() as u64;
        let bytes = found.view.message_bytes() - found.duplicate_bytes;
        let max_messages = self.retention.bounds().max_messages.unwrap_or(u64::MAX);
        let max_bytes = self.retention.bounds().max_bytes.unwrap_or(u64::MAX);
        if messages > max_messages || bytes > max_bytes {
            return Ok(Some(PublishRejection::LargerThanStream));
        }
        let (view, store, config) = (entry.view, &self.store, &self.config);
        let replaces = config.allow_rollup || (config.max_per_subject > 0 && !config.discard_new_per_subject);
        let fits = if FrozenRule::ReplacementCapacity.is_active(entry.level)
            && replaces
            && max_messages.min(max_bytes) < u64::MAX
        {
            let shard = capacity::Shard {
                view,
                store,
                config,
                subjects: &scratch.subjects,
            };
            let writes = Writes::of(item, &scratch.groups, &scratch.sizes, &found.duplicates);
            scratch.capacity.fits(&shard, writes, (max_messages, max_bytes))?
        } else {
            store.messages() + messages <= max_messages && store.bytes() + bytes <= max_bytes
        };
        Ok((!fits).then_some(PublishRejection::StreamFull))
    }

    /// Assigns sequences to an accepted batch and stores it.
    fn commit(
        &mut self,
        entry: &Entry<'_>,
        sink: &mut dyn ShardSink,
        item: &pb::PublishItem,
        found: ScannedItem,
        scratch: &mut Scratch,
    ) -> Result<StoredItem, ViewError> {
        let all = self.rollups.clear_for_rollup(
            entry.view,
            sink,
            &mut self.store,
            item,
            (found.view.len(), &found.duplicates),
        )?;
        if all.is_some() {
            self.invalidate_watches(entry.level);
        }
        let first = self.store.tail();
        let mut offset = first.since(entry.base) as u32;
        let mut rejected = found.duplicates.iter().map(|duplicate| duplicate.position).peekable();
        for (position, &group) in scratch.groups.iter().enumerate() {
            if rejected.next_if_eq(&(position as u32)).is_none() {
                scratch.subjects.push(group, offset, scratch.sizes[position]);
                offset += 1;
            }
        }
        let batch = StoredBatch {
            base: first,
            append_time: self.append_time(entry.level, item),
            term: entry.term,
            record_count: found.view.len(),
            rejected: found.duplicates.iter().map(|duplicate| duplicate.position).collect(),
            batch: found.view.encoded().clone(),
            // Nodes at cluster version 1 cannot decode a batch with a producer number.
            producer: if FrozenRule::BatchProvenance.is_active(entry.level) {
                number_of(item)
            } else {
                None
            },
        };
        let bytes = found.view.message_bytes() - found.duplicate_bytes;
        if let Some(instructions) = &item.instructions {
            self.retention.collect_ttls(&instructions.ttls, &batch);
            self.schedules.collect(&instructions.schedules, &batch, entry.level);
        }
        self.store.index_times(sink, &batch, &found.view);
        self.store.append(sink, batch, bytes);
        let records = (&mut scratch.subjects, scratch.groups.as_slice());
        self.rollups
            .apply(entry.view, sink, &mut self.store, (item, all), entry.base, records)?;
        Ok(StoredItem {
            mirrored: self.config.mirrored,
            first,
            last: Sequence::new(self.store.tail().get() - 1),
            tail: self.store.tail(),
            append_time: self.clock,
            term: entry.term,
            duplicates: found.duplicates,
            whole_duplicate: false,
            totals: found.totals,
        })
    }
}
