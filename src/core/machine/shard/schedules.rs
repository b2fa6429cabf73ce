//! Delivers scheduled messages.
//!
//! A scheduled message is stored like any other and listed in a timer index. When it is due, an expiry log entry
//! appends a copy as a new message and deletes the original, unless the schedule repeats.

use std::collections::BTreeMap;
use std::ops::Range;

use prost::Message as _;

use super::ShardMachine;
use super::lookup::history::newest_of_subject;
use super::publish::subjects::Subjects;
use super::retention::quota::SubjectQuota;
use super::retention::trim::WorkBudget;
use super::retention::ttl::{Postings, add_runs, push_sequence, runs_of, stamp_correction};
use crate::machine::port::{ShardSink, ShardView, TimerKind, ViewError};
use crate::model::batch::{BatchBuilder, BatchView, BuildError, Codec, RecordFields, RecordView};
use crate::model::schedule::{TARGET, is_of_schedule, value_of, waits};
use crate::model::{OF_SCHEDULE, ProducerNumber, Sequence, ShardId, StoredBatch, TimeUs};
use crate::wire::internal::v1 as pb;

/// Number of bytes of scheduled messages after which delivery stops and continues in the next log entry.
const DELIVERY_BYTES_MAX: usize = 8 << 20;

/// The longest delay with which a writer cluster with a correct clock is assumed to deliver a scheduled message.
const DELIVERY_DELAY_MAX_US: u64 = 2_000_000;

/// The stream revision assigned to batches that the shard generates itself, so that they are never rejected as stale.
pub(super) const OWN_REVISION: u64 = u64::MAX;

/// The timing and options of a schedule. See [`pb::Schedule`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Timing {
    pub at_us: Option<u64>,
    pub after_us: u64,
    pub repeats: bool,
    pub replaces: bool,
    pub ttl_us: u64,
}

impl Timing {
    pub fn of(schedule: &pb::Schedule) -> Self {
        Self {
            at_us: schedule.at_us,
            after_us: schedule.after_us,
            repeats: schedule.repeats,
            replaces: schedule.replaces,
            ttl_us: schedule.ttl_us,
        }
    }

    /// Returns a schedule with this timing for the messages in `runs`, which holds `(offset, length)` pairs.
    pub fn with(self, runs: Vec<u32>) -> pb::Schedule {
        pb::Schedule {
            at_us: self.at_us,
            after_us: self.after_us,
            repeats: self.repeats,
            replaces: self.replaces,
            ttl_us: self.ttl_us,
            runs,
        }
    }

    /// Returns the first delivery time of a message that was stored at `stamped`.
    fn first(self, stamped: TimeUs) -> TimeUs {
        self.at_us.map_or_else(|| stamped.plus_us(self.after_us), TimeUs::new)
    }

    /// Returns the time from which the intervals of a repeating message are counted. This is the schedule's start time
    /// if it has one, and otherwise the message's append time.
    fn origin(self, stamped: TimeUs, level: u32) -> TimeUs {
        match self.at_us {
            Some(start) if self.repeats && level >= 3 => TimeUs::new(start),
            Some(_) | None => stamped,
        }
    }

    /// Returns the first time after `now` that is a whole number of intervals after `origin`. Missed deliveries are
    /// skipped.
    fn next(self, origin: TimeUs, now: TimeUs) -> TimeUs {
        let every = self.after_us.max(1);
        let passed = now.get().saturating_sub(origin.get()) / every;
        origin.plus_us((passed + 1).saturating_mul(every))
    }
}

/// The in-memory state of a shard's timers for scheduled messages. The timers themselves are in storage.
#[derive(Debug, Default)]
pub(super) struct ScheduleIndex {
    /// The earliest delivery time. That message may already have been deleted.
    next_delivery: Option<TimeUs>,
    /// After a failover, the time up to which the previous writer cluster has delivered all repeating schedules.
    repeated_until: TimeUs,
    /// The scheduled messages that the current log entry has stored, as ascending sequence ranges. They are grouped by
    /// append time and timing.
    pending: BTreeMap<(TimeUs, Timing), Vec<Range<u64>>>,
}

impl ScheduleIndex {
    pub fn load(record: &pb::ShardRecord) -> Self {
        Self {
            next_delivery: record.next_delivery_us.map(TimeUs::new),
            repeated_until: TimeUs::new(record.repeated_until_us),
            pending: BTreeMap::new(),
        }
    }

    pub fn next_delivery(&self) -> Option<TimeUs> {
        self.next_delivery
    }

    pub fn repeated_until(&self) -> TimeUs {
        self.repeated_until
    }

    /// Collects the scheduled messages of a batch that has just been stored.
    pub fn collect(&mut self, schedules: &[pb::Schedule], batch: &StoredBatch) {
        for schedule in schedules {
            let key = (batch.append_time, Timing::of(schedule));
            add_runs(self.pending.entry(key).or_default(), batch, &schedule.runs);
        }
    }

    /// Writes timers for the collected messages. `posting` is the first sequence of the current log entry, and is used
    /// later to find the messages' subject index entries.
    pub fn flush(&mut self, sink: &mut dyn ShardSink, shard: ShardId, posting: Sequence) {
        for ((stamped, timing), ranges) in std::mem::take(&mut self.pending) {
            self.put(sink, shard, timing.first(stamped), (stamped, posting, timing), ranges);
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
        (stamped, posting, timing): (TimeUs, Sequence, Timing),
        ranges: Vec<Range<u64>>,
    ) {
        let Some(first) = ranges.first().map(|range| Sequence::new(range.start)) else {
            return;
        };
        let record = pb::WaitingRecord {
            stamped_us: stamped.get(),
            posting: posting.get(),
            schedule: Some(timing.with(runs_of(ranges))),
        };
        sink.put_due(shard, TimerKind::Delivery, at, first, Some(&record.encode_to_vec()));
        self.next_delivery = Some(self.next_delivery.map_or(at, |next| next.min(at)));
    }

    /// Takes over delivery when this cluster becomes the writer. The previous writer is assumed to have delivered
    /// everything that was due more than [`DELIVERY_DELAY_MAX_US`] before `clock`.
    pub fn take_over(&mut self, clock: TimeUs) {
        let before = clock.get().saturating_sub(DELIVERY_DELAY_MAX_US);
        self.repeated_until = self.repeated_until.max(TimeUs::new(before));
    }

    /// Records which schedules a mirror's origin has delivered in `batches`. Returns the sequences of the one-time
    /// scheduled messages that the mirror must now delete.
    pub fn follow(&mut self, batches: &[pb::MirroredBatch]) -> Vec<Range<u64>> {
        let mut originals = Vec::new();
        for batch in batches {
            let Some(number) = batch.producer.filter(|number| number.epoch == OF_SCHEDULE) else {
                continue;
            };
            match number.sequence {
                0 => self.repeated_until = self.repeated_until.max(TimeUs::new(batch.append_time_us)),
                count => originals.push(number.producer_id..number.producer_id.saturating_add(count)),
            }
        }
        originals
    }
}

/// The copies of due scheduled messages that the current log entry appends.
#[derive(Default)]
pub(super) struct Delivery {
    pub items: Vec<pb::PublishItem>,
    /// Whether more messages are due than fit in one log entry.
    pub more: bool,
    /// Whether the stream allows TTLs.
    allows_ttl: bool,
    bytes: usize,
    batch: BatchBuilder,
    /// The timing of the messages in `batch`, and the sequence of the scheduled original of the batch's first message.
    current: Option<(Timing, u64)>,
}

impl Delivery {
    /// Adds the copy of a due scheduled message. Each batch holds copies of consecutive messages, so that a mirror can
    /// tell from the batch which scheduled messages to delete.
    fn push(&mut self, sequence: Sequence, record: &RecordView<'_>, timing: Timing) -> Result<(), BuildError> {
        let fits = |(current, first): (Timing, u64)| {
            let is_next = first + u64::from(self.batch.len()) == sequence.get();
            is_next && current.ttl_us == timing.ttl_us && !current.repeats && !timing.repeats
        };
        if !self.current.is_some_and(fits) {
            self.end_batch();
        }
        let target = value_of(record.headers, TARGET).and_then(|target| std::str::from_utf8(target).ok());
        let headers = record.headers.into_iter().filter(|(name, _)| !is_of_schedule(name));
        let headers: Vec<_> = headers.collect();
        let fields = RecordFields {
            subject: target.unwrap_or(record.subject),
            key: record.key,
            // The message ID belongs to the original. With the same ID, the copy would be dropped as a duplicate.
            message_id: None,
            event_time: record.event_time,
            headers: &headers,
            payload: record.payload,
        };
        let mut pushed = self.batch.push(&fields);
        if let Err(BuildError::Full { .. }) = pushed {
            self.end_batch();
            pushed = self.batch.push(&fields);
        }
        self.bytes += pushed? as usize;
        self.current.get_or_insert((timing, sequence.get()));
        Ok(())
    }

    fn end_batch(&mut self) {
        let count = self.batch.len();
        // Do not compress: the compressor's output may differ between versions, and all replicas must store the same
        // bytes.
        let (Some((timing, first)), Some(batch)) = (self.current.take(), self.batch.build(Codec::None)) else {
            return;
        };
        let ttl = pb::TimeToLive {
            ttl_us: timing.ttl_us,
            runs: vec![0, count],
        };
        self.items.push(pb::PublishItem {
            batch,
            stream_revision: OWN_REVISION,
            instructions: (timing.ttl_us > 0 && self.allows_ttl).then(|| pb::Instructions {
                ttls: vec![ttl],
                ..pb::Instructions::default()
            }),
            waited: Some(pb::Waited {
                first,
                // The original of a repeating schedule is not deleted.
                count: if timing.repeats { 0 } else { count.into() },
            }),
            ..pb::PublishItem::default()
        });
    }
}

/// A decoded batch. It is decoded once and reused for all of its due messages, which often have separate timers.
struct OpenBatch {
    batch: StoredBatch,
    view: BatchView,
    holes: Vec<u32>,
}

impl OpenBatch {
    fn has(&self, sequence: u64) -> bool {
        (self.batch.base.get()..self.batch.end().get()).contains(&sequence)
    }
}

/// The result of processing due messages in one batch.
#[derive(Default)]
struct Processed {
    /// The sequences and subjects of the scheduled messages to delete, because they were delivered or replaced.
    gone: Vec<(u64, String)>,
    /// The repeating messages, which must be scheduled again.
    repeating: Vec<Range<u64>>,
    /// The first sequence that was not processed.
    upto: u64,
}

fn single(sequence: u64) -> Range<u64> {
    sequence..sequence + 1
}

/// Splits `ranges` into the parts below `end` and the rest.
pub(super) fn split(ranges: &[Range<u64>], end: u64) -> (Vec<Range<u64>>, Vec<Range<u64>>) {
    let cut = |from: u64, to: u64| {
        let ranges = ranges.iter().map(move |range| range.start.max(from)..range.end.min(to));
        ranges.filter(|range| !range.is_empty()).collect()
    };
    (cut(0, end), cut(end, u64::MAX))
}

impl ShardMachine {
    /// Returns the next delivery time of a scheduled message. Returns `None` if there is none, or if the stream is
    /// sealed, is removed or does not allow schedules.
    pub(super) fn due_for_delivery(&self) -> Option<TimeUs> {
        let delivers = self.config.allow_schedules && !self.config.sealed && !self.config.closed;
        if delivers { self.schedules.next_delivery } else { None }
    }

    /// Deletes the one-time scheduled messages that are due and reschedules the repeating ones. Returns the copies to
    /// append to the shard.
    pub(super) fn take_due(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        expire: &pb::Expire,
        work: &mut WorkBudget,
    ) -> Result<Delivery, ViewError> {
        let now = TimeUs::new(expire.due_us);
        let mut delivery = Delivery {
            allows_ttl: self.config.allow_ttl,
            ..Delivery::default()
        };
        let Some(mut at) = self.due_for_delivery().filter(|next| *next <= now) else {
            return Ok(delivery);
        };
        let (mut first, mut next) = (Sequence::new(0), None);
        let (mut gone, mut postings) = (Vec::new(), Postings::new());
        let mut opened: Option<OpenBatch> = None;
        // The value is recomputed below, as timers are rescheduled.
        self.schedules.next_delivery = None;
        while let Some((due, from, raw)) = view.due_from(self.shard, TimerKind::Delivery, at, first)? {
            if due > now || work.is_spent() || delivery.bytes >= DELIVERY_BYTES_MAX {
                next = Some(due);
                break;
            }
            (at, first) = (due, from.plus(1));
            work.add_lookup();
            let ((stored, posting), schedule) = self.schedule_of(due, &raw)?;
            let timing = Timing::of(&schedule);
            sink.put_due(self.shard, TimerKind::Delivery, due, from, None);
            let mut left = self.retained_of(from, &schedule.runs);
            let stamped = stored.plus_us(stamp_correction(&expire.early, stored.get()));
            let mut begin = timing.first(stamped).max(due);
            let origin = timing.origin(stamped, work.level());
            if origin < stamped {
                // A start time in the past does not cause an immediate delivery. It only sets the time from which the
                // intervals are counted.
                begin = begin.max(timing.next(origin, stamped));
            }
            if timing.repeats && begin <= self.schedules.repeated_until {
                begin = timing.next(origin, self.schedules.repeated_until);
            }
            if begin > now {
                self.schedules
                    .put(sink, self.shard, begin, (stored, posting, timing), left);
                continue;
            }
            let mut repeating = Vec::new();
            while let Some(head) = left.first().map(|range| range.start) {
                let batch = match opened.take().filter(|opened| opened.has(head)) {
                    Some(opened) => opened,
                    None => self.open_at(view, Sequence::new(head), work)?,
                };
                let (here, rest) = split(&left, batch.batch.end().get());
                let processed = self.deliver(view, &batch, (&here, timing), &mut delivery, work)?;
                opened = Some(batch);
                for (sequence, subject) in processed.gone {
                    gone.push(single(sequence));
                    postings.entry((subject, posting)).or_default().push(sequence);
                }
                repeating.extend(processed.repeating);
                left = split(&here, processed.upto).1;
                left.extend(rest);
                // Check the work budget only after the first batch, so that every log entry makes progress.
                if work.is_spent() || delivery.bytes >= DELIVERY_BYTES_MAX {
                    break;
                }
            }
            self.schedules.put(
                sink,
                self.shard,
                timing.next(origin, now),
                (stored, posting, timing),
                repeating,
            );
            if !left.is_empty() {
                self.schedules
                    .put(sink, self.shard, due, (stored, posting, timing), left);
                next = Some(due);
                break;
            }
        }
        delivery.end_batch();
        delivery.more = next.is_some_and(|next| next <= now);
        self.schedules.next_delivery = self.schedules.next_delivery.into_iter().chain(next).min();
        self.delete_ranges(view, sink, gone)?;
        self.drop_postings(view, sink, postings)?;
        Ok(delivery)
    }

    fn open_at(&self, view: &dyn ShardView, sequence: Sequence, work: &mut WorkBudget) -> Result<OpenBatch, ViewError> {
        let batch = self.batch_at(view, sequence)?;
        work.add(&batch);
        Ok(OpenBatch {
            view: self.open(&batch)?,
            holes: self.holes(view, batch.base)?,
            batch,
        })
    }

    /// Adds the messages in `ranges` of one batch to `delivery`, except those that a later schedule has replaced.
    fn deliver(
        &self,
        view: &dyn ShardView,
        opened: &OpenBatch,
        (ranges, timing): (&[Range<u64>], Timing),
        delivery: &mut Delivery,
        work: &mut WorkBudget,
    ) -> Result<Processed, ViewError> {
        let mut quota = SubjectQuota::new(work);
        let mut processed = Processed {
            upto: u64::MAX,
            ..Processed::default()
        };
        let batch = &opened.batch;
        let mut left = ranges;
        let from = left.first().map(|range| Sequence::new(range.start));
        let from = from.and_then(|from| batch.position_of(from)).unwrap_or_default();
        for record in opened.view.records_from(from) {
            let record = record.map_err(|error| self.damaged(batch, error))?;
            let Some(sequence) = batch.sequence_of(record.position) else {
                continue;
            };
            let at = sequence.get();
            left = &left[left.iter().take_while(|range| range.end <= at).count()..];
            let Some(next) = left.first() else { break };
            let offset = sequence.since(batch.base) as u32;
            if at < next.start || opened.holes.binary_search(&offset).is_ok() {
                continue;
            }
            if delivery.bytes >= DELIVERY_BYTES_MAX || !quota.admits(sequence, record.subject) {
                processed.upto = at;
                break;
            }
            let is_current = !timing.replaces || self.last_by_subject(view, record.subject)? == Some(sequence);
            if is_current {
                let pushed = delivery.push(sequence, &record, timing);
                pushed.map_err(|error| {
                    let shard = self.shard;
                    ViewError(format!("shard {shard}: message {at} cannot be delivered: {error}"))
                })?;
            }
            if is_current && timing.repeats {
                push_sequence(&mut processed.repeating, at)
            } else {
                processed.gone.push((at, record.subject.to_owned()))
            }
        }
        quota.finish(work);
        Ok(processed)
    }

    /// Deletes the scheduled messages that are replaced by a new schedule with the same name. A schedule's name is its
    /// message's subject. The new messages start at sequence `base` and are not in the subject index yet.
    pub(super) fn drop_replaced_schedules(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        subjects: &mut Subjects,
        base: Sequence,
    ) -> Result<(), ViewError> {
        let new = self.schedules.pending.iter().filter(|((_, timing), _)| timing.replaces);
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
            let deleted = self.has_holes().then_some(&self.written.holes);
            let newest = newest_of_subject(view, (self.shard, self.floor), subject, deleted, 2)?;
            if let Some(last) = newest.first() {
                let is_alone = newest.get(1).is_none_or(|other| other.posting != last.posting);
                let posting = is_alone.then(|| (subject.to_owned(), last.posting));
                before.insert(last.sequence.get(), posting);
            }
        }
        // Read each batch once, even if it holds many of these messages.
        let ranges: Vec<_> = before.keys().map(|sequence| single(*sequence)).collect();
        self.each_record(
            view,
            &ranges,
            &mut WorkBudget::unlimited(&self.config),
            |sequence, record| {
                let target = value_of(record.headers, TARGET);
                let is_named = target.is_some_and(|target| target != record.subject.as_bytes());
                if !is_named || !waits(record.headers) {
                    return;
                }
                gone.push(single(sequence.get()));
                if let Some(Some((subject, posting))) = before.get(&sequence.get()) {
                    sink.drop_posting(self.shard, subject, *posting);
                }
            },
        )?;
        self.delete_ranges(view, sink, gone)
    }

    /// Removes scheduled messages from `ranges`, to protect them from deletion. Consumers skip scheduled messages, so
    /// they appear to be no longer needed although they have not been delivered yet.
    pub(super) fn without_scheduled(
        &self,
        view: &dyn ShardView,
        mut ranges: Vec<Range<u64>>,
    ) -> Result<Vec<Range<u64>>, ViewError> {
        if self.schedules.next_delivery.is_none() {
            return Ok(ranges);
        }
        ranges.sort_unstable_by_key(|range| range.start);
        let mut done: Vec<Range<u64>> = Vec::new();
        let (floor, tail) = (self.floor.get(), self.tail.get());
        let ranges = ranges
            .into_iter()
            .map(|range| range.start.max(floor)..range.end.min(tail));
        let ranges: Vec<_> = ranges.filter(|range| !range.is_empty()).collect();
        self.each_record(
            view,
            &ranges,
            &mut WorkBudget::unlimited(&self.config),
            |sequence, record| {
                if !waits(record.headers) {
                    push_sequence(&mut done, sequence.get());
                }
            },
        )?;
        Ok(done)
    }

    /// Returns whether the shard may contain scheduled messages. They remain even after the stream stops allowing
    /// schedules.
    pub fn has_schedules(&self) -> bool {
        self.config.allow_schedules || self.schedules.next_delivery.is_some()
    }

    /// Decodes a timer of scheduled messages. Returns their append time, the starting sequence of their subject index
    /// entries, and their schedule.
    fn schedule_of(&self, due: TimeUs, raw: &[u8]) -> Result<((TimeUs, Sequence), pb::Schedule), ViewError> {
        let record = pb::WaitingRecord::decode(raw).map_err(|error| {
            ViewError(format!(
                "shard {}: invalid schedule record at {due}: {error}",
                self.shard
            ))
        })?;
        let of_entry = (TimeUs::new(record.stamped_us), Sequence::new(record.posting));
        Ok((of_entry, record.schedule.unwrap_or_default()))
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
