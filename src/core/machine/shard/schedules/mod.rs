//! Delivers scheduled messages.
//!
//! A scheduled message is stored like any other and listed in a timer index. When it is due, an expiry log entry
//! appends a copy as a new message and deletes the original, unless the schedule repeats.
//!
//! Both changes are in one entry, so snapshots, shard moves and elections need no extra state.
//!
//! - The copy goes to the same shard. Another shard would need a second entry, and a way to tell after a crash whether
//!   that entry was written.
//! - Consumers skip the original. Otherwise a worker would immediately receive and delete each job.
//! - One entry delivers many messages, because an entry per message would not scale to thousands of due messages. An
//!   ordinary producer would be unreliable, because producers expire and a full stream would reject the copy.
//! - Each frame of a feed states up to which time the origin has delivered its repeating schedules, so that a promotion
//!   neither repeats a delivery nor skips an overdue one. A mirror indexes scheduled messages even before it learns
//!   that the stream allows them.

mod delivery;
mod names;
mod renewal;
pub(super) mod timing;

use std::collections::BTreeMap;
use std::ops::Range;

use mainstem_protocol::feature::Feature;
use prost::Message as _;

use super::budget::WorkBudget;
use super::publish::subjects::Subjects;
use super::store::MessageStore;
use super::store::index::Postings;
use super::timers::{OWN_REVISION, add_runs, push_sequence, runs_of, split, stamp_correction};
use crate::machine::migrate::FrozenRule;
use crate::machine::port::{ShardSink, ShardView, TimerKind, ViewError};
use crate::model::schedule::waits;
use crate::model::{OF_SCHEDULE, ProducerNumber, Sequence, ShardId, StoredBatch, TimeUs};
use crate::wire::internal::v1 as pb;
pub(super) use delivery::Delivery;
use delivery::OpenBatch;
pub(super) use names::named_positions;
pub(super) use renewal::{Renewals, is_copy, is_renewal};
use timing::Timing;

/// The longest delay with which a writer cluster with a correct clock is assumed to deliver a scheduled message.
const DELIVERY_DELAY_MAX_US: u64 = 2_000_000;

/// The user and the target of a [`pb::ScheduleOwner`].
type Owner = (String, String);

/// The in-memory state of a shard's timers for scheduled messages. The timers themselves are in storage.
#[derive(Debug, Default)]
pub(super) struct Schedules {
    /// The earliest delivery time. That message may already have been deleted.
    next_delivery: Option<TimeUs>,
    /// The time up to which another writer cluster has delivered all repeating schedules.
    repeated_until: TimeUs,
    /// The scheduled messages that the current log entry has stored, as ascending sequence ranges. They are grouped by
    /// append time, timing and owner.
    pending: BTreeMap<(TimeUs, Timing, Option<Owner>), Vec<Range<u64>>>,
}

impl Schedules {
    pub fn load(record: &pb::ShardRecord) -> Self {
        Self {
            next_delivery: record.next_delivery_us.map(TimeUs::new),
            repeated_until: TimeUs::new(record.repeated_until_us),
            pending: BTreeMap::new(),
        }
    }

    pub fn save(&self, record: &mut pb::ShardRecord) {
        record.next_delivery_us = self.next_delivery.map(TimeUs::get);
        record.repeated_until_us = self.repeated_until.get();
    }

    pub fn has_timers(&self) -> bool {
        self.next_delivery.is_some()
    }

    /// Collects the scheduled messages of a batch that has just been stored.
    pub fn collect(&mut self, schedules: &[pb::Schedule], batch: &StoredBatch, level: u32) {
        for schedule in schedules {
            let owner = match &schedule.owner {
                Some(owner) if Feature::Owners.is_active(level) => Some((owner.user.clone(), owner.target.clone())),
                Some(_) | None => None,
            };
            let key = (batch.append_time, Timing::of(schedule), owner);
            add_runs(self.pending.entry(key).or_default(), batch, &schedule.runs);
        }
    }

    /// Writes timers for the collected messages. `posting` is the first sequence of the current log entry, and is used
    /// later to find the messages' subject index entries.
    pub fn flush(&mut self, sink: &mut dyn ShardSink, shard: ShardId, posting: Sequence) {
        for ((stamped, timing, owner), ranges) in std::mem::take(&mut self.pending) {
            let schedule = pb::Schedule {
                owner: owner.map(|(user, target)| pb::ScheduleOwner { user, target }),
                ..timing.with(Vec::new())
            };
            self.put(
                sink,
                shard,
                timing.first(stamped),
                (stamped, posting, &schedule),
                ranges,
            );
        }
    }

    /// Discards collected messages that were not flushed.
    pub fn discard_pending(&mut self) {
        self.pending.clear();
    }

    /// Schedules the messages in `ranges` for delivery at `at`.
    fn put(
        &mut self,
        sink: &mut dyn ShardSink,
        shard: ShardId,
        at: TimeUs,
        (stamped, posting, schedule): (TimeUs, Sequence, &pb::Schedule),
        ranges: Vec<Range<u64>>,
    ) {
        let Some(first) = ranges.first().map(|range| Sequence::new(range.start)) else {
            return;
        };
        let record = pb::WaitingRecord {
            stamped_us: stamped.get(),
            posting: posting.get(),
            schedule: Some(pb::Schedule {
                owner: schedule.owner.clone(),
                ..Timing::of(schedule).with(runs_of(ranges))
            }),
        };
        sink.put_due(shard, TimerKind::Delivery, at, first, Some(&record.encode_to_vec()));
        self.next_delivery = Some(self.next_delivery.map_or(at, |next| next.min(at)));
    }

    /// Assumes that another writer has delivered everything that was due more than [`DELIVERY_DELAY_MAX_US`] before
    /// `clock`.
    pub fn assume_delivered(&mut self, clock: TimeUs) {
        let before = clock.get().saturating_sub(DELIVERY_DELAY_MAX_US);
        self.repeated_until = self.repeated_until.max(TimeUs::new(before));
    }

    /// Returns a time up to which every repetition has been delivered. `last_time` is the shard's last append time.
    pub fn repeated_until(&self, last_time: TimeUs) -> TimeUs {
        let settled = last_time.get().saturating_sub(DELIVERY_DELAY_MAX_US);
        let pending = self.next_delivery.map_or(u64::MAX, |next| next.get().saturating_sub(1));
        self.repeated_until.max(TimeUs::new(settled.min(pending)))
    }

    /// Records which schedules a mirror's origin has delivered in the batches of `mirror`. Returns the sequences of the
    /// one-time scheduled messages that the mirror must now delete.
    ///
    /// The original of a delivery that arrives as deleted is left to the feed's deletions, because it may be needed until
    /// the mirror has the delivery's replacement.
    pub fn follow(&mut self, mirror: &pb::Mirror, level: u32) -> Vec<Range<u64>> {
        // A delivery may have been deleted before it could be mirrored.
        match mirror.repeated_until_us {
            _ if !FrozenRule::CopiedTimers.is_active(level) => {}
            Some(until) => self.repeated_until = self.repeated_until.max(TimeUs::new(until)),
            None => self.assume_delivered(TimeUs::new(mirror.clock_us)),
        }
        let mut originals = Vec::new();
        for batch in &mirror.batches {
            let Some(number) = batch.producer.filter(|number| number.epoch == OF_SCHEDULE) else {
                continue;
            };
            match number.sequence {
                0 => self.repeated_until = self.repeated_until.max(TimeUs::new(batch.append_time_us)),
                count if FrozenRule::CompleteCopies.is_active(level) => {
                    for offset in (0..batch.record_count).take_while(|offset| u64::from(*offset) < count) {
                        if batch.deleted.binary_search(&offset).is_err() {
                            push_sequence(&mut originals, number.producer_id + u64::from(offset));
                        }
                    }
                }
                count => originals.push(number.producer_id..number.producer_id.saturating_add(count)),
            }
        }
        originals
    }

    /// Returns the next delivery time of a scheduled message. Returns `None` if there is none, or if the stream is
    /// sealed, is removed or does not allow schedules.
    pub fn due_for_delivery(&self, config: &pb::ShardConfig) -> Option<TimeUs> {
        let delivers = config.allow_schedules && !config.sealed && !config.closed;
        if delivers { self.next_delivery } else { None }
    }

    /// Deletes the one-time scheduled messages that are due and reschedules the repeating ones. Returns the copies to
    /// append to the shard.
    pub fn take_due(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        store: &mut MessageStore,
        config: &pb::ShardConfig,
        expire: &pb::Expire,
        work: &mut WorkBudget,
    ) -> Result<Delivery, ViewError> {
        let now = TimeUs::new(expire.due_us);
        // A suspension only postpones the expiry. Mirrors cannot tell from a delivery that it has no timer.
        let keeps_ttls = config.allow_ttl || FrozenRule::CopiedTimers.is_active(work.level());
        let mut delivery = Delivery::new(keeps_ttls);
        let Some(mut at) = self.due_for_delivery(config).filter(|next| *next <= now) else {
            return Ok(delivery);
        };
        let shard = store.shard();
        let (mut first, mut next) = (Sequence::new(0), None);
        let (mut gone, mut postings) = (Vec::new(), Postings::new());
        let mut opened: Option<OpenBatch> = None;
        // The value is recomputed below, as timers are rescheduled.
        self.next_delivery = None;
        while let Some((due, from, raw)) = view.due_from(shard, TimerKind::Delivery, at, first)? {
            if due > now || work.is_spent() || delivery.is_full() {
                next = Some(due);
                break;
            }
            (at, first) = (due, from.plus(1));
            work.add_lookup();
            let ((stored, posting), schedule) = schedule_of(shard, due, &raw)?;
            let timing = Timing::of(&schedule);
            let rights = schedule.owner.as_ref().and(expire.rights.as_ref());
            delivery.is_paused = rights.is_some_and(|rights| rights.denied.contains(&from.get()));
            if !delivery.is_paused && rights.is_some_and(|rights| !rights.allowed.contains(&from.get())) {
                next = Some(due);
                break;
            }
            sink.put_due(shard, TimerKind::Delivery, due, from, None);
            let mut left = store.retained_of(from, &schedule.runs);
            let stamped = stored.plus_us(stamp_correction(&expire.early, stored.get()));
            let mut begin = timing.first(stamped).max(due);
            let origin = timing.origin(stamped, work.level());
            if origin < stamped {
                // A start time in the past does not cause an immediate delivery. It only sets the time from which the
                // intervals are counted.
                begin = begin.max(timing.next(origin, stamped));
            }
            if timing.repeats && begin <= self.repeated_until {
                begin = timing.next(origin, self.repeated_until);
            }
            if begin > now {
                self.put(sink, shard, begin, (stored, posting, &schedule), left);
                continue;
            }
            let mut repeating = Vec::new();
            while let Some(head) = left.first().map(|range| range.start) {
                let batch = match opened.take().filter(|opened| opened.has(head)) {
                    Some(opened) => opened,
                    None => OpenBatch::read(view, store, Sequence::new(head), work)?,
                };
                let (here, rest) = split(&left, batch.end().get());
                let processed = delivery.deliver(view, store, &batch, (&here, timing), work)?;
                opened = Some(batch);
                for (sequence, subject) in processed.gone {
                    gone.push(single(sequence));
                    postings.entry((subject, posting)).or_default().push(sequence);
                }
                repeating.extend(processed.repeating);
                left = split(&here, processed.upto).1;
                left.extend(rest);
                // Check the work budget only after the first batch, so that every log entry makes progress.
                if work.is_spent() || delivery.is_full() {
                    break;
                }
            }
            self.put(
                sink,
                shard,
                timing.next(origin, now),
                (stored, posting, &schedule),
                repeating,
            );
            if !left.is_empty() {
                self.put(sink, shard, due, (stored, posting, &schedule), left);
                next = Some(due);
                break;
            }
        }
        delivery.end_batch();
        delivery.more = next.is_some_and(|next| next <= now);
        self.next_delivery = self.next_delivery.into_iter().chain(next).min();
        store.delete_ranges(view, sink, gone)?;
        store.drop_postings(view, sink, postings)?;
        Ok(delivery)
    }

    /// Deletes the scheduled messages that are replaced by a new schedule with the same name. A schedule's name is its
    /// message's subject. The new messages start at sequence `base` and are not in the subject index yet.
    pub fn drop_replaced(
        &self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        store: &mut MessageStore,
        subjects: &mut Subjects,
        base: Sequence,
    ) -> Result<(), ViewError> {
        let new = self.pending.iter().filter(|((_, timing, _), _)| timing.replaces);
        let mut new: Vec<Range<u64>> = new.flat_map(|(_, ranges)| ranges.clone()).collect();
        if new.is_empty() {
            return Ok(());
        }
        new.sort_unstable_by_key(|range| range.start);
        let is_new = |sequence: &u64| {
            let place = new.partition_point(|range| range.end <= *sequence);
            new.get(place).is_some_and(|range| range.start <= *sequence)
        };
        let mut gone = Vec::new();
        // Maps the previous last message of each subject to its subject index entry, or to `None` if that entry still
        // lists other messages.
        let mut before = BTreeMap::new();
        for (subject, offsets, _) in subjects.sorted() {
            let of_subject = offsets.iter().map(|offset| base.get() + u64::from(*offset));
            let mut replaced: Vec<u64> = of_subject.filter(is_new).collect();
            if replaced.pop().is_none() {
                continue;
            }
            gone.extend(replaced.into_iter().map(single));
            let newest = store.newest_of_subject(view, subject, 2)?;
            if let Some(last) = newest.first() {
                let is_alone = newest.get(1).is_none_or(|other| other.posting != last.posting);
                let posting = is_alone.then(|| (subject.to_owned(), last.posting));
                before.insert(last.sequence.get(), posting);
            }
        }
        // Read each batch once, even if it holds many of these messages.
        let ranges: Vec<_> = before.keys().map(|sequence| single(*sequence)).collect();
        store.each_record(view, &ranges, &mut store.budget_to_completion(), |sequence, record| {
            if !names::is_named(record) {
                return;
            }
            gone.push(single(sequence.get()));
            if let Some(Some((subject, posting))) = before.get(&sequence.get()) {
                sink.drop_posting(store.shard(), subject, *posting);
            }
        })?;
        store.delete_ranges(view, sink, gone)
    }

    /// Removes scheduled messages from `ranges`, to protect them from deletion. Consumers skip scheduled messages, so
    /// they appear to be no longer needed although they have not been delivered yet.
    pub fn without_scheduled(
        &self,
        view: &dyn ShardView,
        store: &MessageStore,
        mut ranges: Vec<Range<u64>>,
    ) -> Result<Vec<Range<u64>>, ViewError> {
        if self.next_delivery.is_none() {
            return Ok(ranges);
        }
        ranges.sort_unstable_by_key(|range| range.start);
        let mut done: Vec<Range<u64>> = Vec::new();
        let (floor, tail) = (store.floor().get(), store.tail().get());
        let ranges = ranges
            .into_iter()
            .map(|range| range.start.max(floor)..range.end.min(tail));
        let ranges: Vec<_> = ranges.filter(|range| !range.is_empty()).collect();
        store.each_record(view, &ranges, &mut store.budget_to_completion(), |sequence, record| {
            if !waits(record.headers) {
                push_sequence(&mut done, sequence.get());
            }
        })?;
        Ok(done)
    }
}

fn single(sequence: u64) -> Range<u64> {
    sequence..sequence + 1
}

/// Decodes a timer of scheduled messages. Returns their append time, the starting sequence of their subject index
/// entries, and their schedule.
fn schedule_of(shard: ShardId, due: TimeUs, raw: &[u8]) -> Result<((TimeUs, Sequence), pb::Schedule), ViewError> {
    let record = pb::WaitingRecord::decode(raw)
        .map_err(|error| ViewError(format!("shard {shard}: invalid schedule record at {due}: {error}")))?;
    let of_entry = (TimeUs::new(record.stamped_us), Sequence::new(record.posting));
    Ok((of_entry, record.schedule.unwrap_or_default()))
}

impl pb::MirroredBatch {
    /// Returns whether the batch delivers scheduled messages.
    pub fn is_delivery(&self) -> bool {
        self.producer.is_some_and(|number| number.epoch == OF_SCHEDULE)
    }

    /// Returns whether the batch may have deleted a scheduled message in a way that a mirror does not repeat. A deleted
    /// message counts, because its headers may have been erased.
    pub(super) fn may_replace_schedules(&self) -> bool {
        let replaces = |instructions: &pb::Instructions| {
            !instructions.replace_subject.is_empty()
                || !instructions.replace_all.is_empty()
                || instructions.schedules.iter().any(|schedule| schedule.replaces)
        };
        !self.deleted.is_empty() || self.instructions.as_ref().is_some_and(replaces)
    }
}

/// Encodes which scheduled messages a batch of copies delivers. The result is stored in the batch's producer field,
/// where mirrors read it.
pub(super) fn delivery_number(item: &pb::PublishItem) -> Option<ProducerNumber> {
    item.waited.map(|waited| ProducerNumber {
        producer: waited.first,
        epoch: OF_SCHEDULE,
        sequence: waited.count,
    })
}

/// Returns whether a batch takes the place of existing messages, as a delete marker or the copy of a one-time scheduled
/// message does. These batches are exempt from the size limits.
pub(super) fn replaces_existing(item: &pb::PublishItem) -> bool {
    match item.waited {
        Some(waited) => waited.count > 0,
        None => item.stream_revision == OWN_REVISION,
    }
}
