//! Expires messages by TTL and by age.
//!
//! A timer index orders messages by TTL deadline, and expiry commands delete the messages that are due. When the last
//! message of a subject expires, the shard can store a delete marker in its place.

use std::collections::BTreeMap;
use std::ops::Range;

use prost::Message as _;

use super::markers::ExpiredMarkers;
use super::quota::SubjectQuota;
use super::trim::{Rule, Trimmed, WorkBudget};
use crate::machine::port::{ShardSink, ShardView, TimerKind, ViewError};
use crate::machine::shard::ShardMachine;
use crate::machine::shard::schedules::{OWN_REVISION, split};
use crate::model::batch::{BatchBuilder, BuildError, Codec, RecordFields, RecordView};
use crate::model::{Sequence, ShardId, StoredBatch, TimeUs, instruction};
use crate::wire::internal::v1 as pb;

/// The in-memory state of a shard's TTL timers. The timers themselves are in storage.
#[derive(Debug, Default)]
pub(crate) struct TtlIndex {
    /// The earliest TTL deadline. Its messages may already have been deleted for another reason.
    next_deadline: Option<TimeUs>,
    /// The messages with a TTL that the current log entry has stored, as ascending sequence ranges. They are grouped by
    /// append time and TTL.
    pending: BTreeMap<(TimeUs, u64), Vec<Range<u64>>>,
}

impl TtlIndex {
    pub fn load(record: &pb::ShardRecord) -> Self {
        Self {
            next_deadline: record.next_due_us.map(TimeUs::new),
            pending: BTreeMap::new(),
        }
    }

    pub fn next_deadline(&self) -> Option<TimeUs> {
        self.next_deadline
    }

    /// Collects the messages with a TTL from a batch that has just been stored.
    pub fn collect(&mut self, ttls: &[pb::TimeToLive], batch: &StoredBatch) {
        for ttl in ttls {
            let key = (batch.append_time, ttl.ttl_us);
            add_runs(self.pending.entry(key).or_default(), batch, &ttl.runs);
        }
    }

    /// Writes timers for the collected messages. `posting` is the first sequence of the current log entry, and is used
    /// later to find the messages' subject index entries.
    pub fn flush(&mut self, sink: &mut dyn ShardSink, shard: ShardId, posting: Sequence) {
        for ((stamped, ttl_us), ranges) in std::mem::take(&mut self.pending) {
            let Some(first) = ranges.first().map(|range| Sequence::new(range.start)) else {
                continue;
            };
            let record = pb::DueRecord {
                stamped_us: stamped.get(),
                ttl_us,
                posting: posting.get(),
                runs: runs_of(ranges),
            };
            let at = stamped.plus_us(ttl_us);
            sink.put_due(shard, TimerKind::Expiry, at, first, Some(&record.encode_to_vec()));
            self.next_deadline = Some(self.next_deadline.map_or(at, |next| next.min(at)));
        }
    }

    /// Discards collected messages that were not flushed.
    pub fn discard_pending(&mut self) {
        self.pending.clear();
    }
}

/// Appends `sequence` to a list of ascending ranges, extending the last range if they are adjacent.
pub(crate) fn push_sequence(ranges: &mut Vec<Range<u64>>, sequence: u64) {
    match ranges.last_mut() {
        Some(last) if last.end == sequence => last.end += 1,
        Some(_) | None => ranges.push(sequence..sequence + 1),
    }
}

/// Expands `(start, length)` pairs into ascending positions in a batch of `count` records.
pub(crate) fn positions(runs: &[u32], count: u32) -> impl DoubleEndedIterator<Item = u32> {
    let run = move |run: &[u32]| run[0]..run[0].saturating_add(run[1]).min(count);
    runs.chunks_exact(2).flat_map(run)
}

/// Appends to `ranges` the sequences of the records that `runs` selects from `batch`. `runs` holds `(position, length)`
/// pairs. Duplicates were not stored and are skipped.
pub(crate) fn add_runs(ranges: &mut Vec<Range<u64>>, batch: &StoredBatch, runs: &[u32]) {
    // A duplicate has no sequence.
    let stored = positions(runs, batch.record_count).filter_map(|position| batch.sequence_of(position));
    stored.for_each(|sequence| push_sequence(ranges, sequence.get()));
}

/// Encodes ranges for a timer record, as pairs of offset from the first sequence and length.
pub(crate) fn runs_of(ranges: Vec<Range<u64>>) -> Vec<u32> {
    let first = ranges.first().map_or(0, |range| range.start);
    let run = |range: Range<u64>| [(range.start - first) as u32, (range.end - range.start) as u32];
    ranges.into_iter().flat_map(run).collect()
}

/// Returns the correction, in microseconds, for an append time that came from a clock that was behind.
pub(crate) fn stamp_correction(early: &[pb::EarlyStamp], stamped_us: u64) -> u64 {
    let found = early
        .iter()
        .find(|early| (early.from_us..=early.until_us).contains(&stamped_us));
    found.map_or(0, |early| early.by_us)
}

/// The subjects that have lost messages in the current expiry, and may need a delete marker.
#[derive(Default)]
pub(crate) struct ExpiredSubjects {
    /// Maps each subject to the sequence of its newest expired message that is not a delete marker.
    values: BTreeMap<String, Sequence>,
    pub markers: ExpiredMarkers,
}

/// Returns whether the message itself signals that its subject was deleted.
fn signals_deletion(record: &RecordView<'_>) -> bool {
    let mut headers = record.headers.into_iter();
    headers.any(|(name, _)| name == instruction::MARKER_REASON || name == instruction::KV_OPERATION)
}

fn record_expired(emptied: &mut ExpiredSubjects, sequence: Sequence, record: &RecordView<'_>) {
    emptied.markers.note(sequence, record);
    if !signals_deletion(record) {
        let newest = emptied.values.entry(record.subject.to_owned()).or_default();
        *newest = sequence.max(*newest);
    }
}

/// The sequences of deleted messages, grouped by the subject index entry that lists them. An entry is identified by its
/// subject and its starting sequence.
pub(crate) type Postings = BTreeMap<(String, Sequence), Vec<u64>>;

impl ShardMachine {
    /// Returns whether `instructions` use a feature that the stream does not allow.
    pub(crate) fn forbids(&self, instructions: &pb::Instructions) -> bool {
        let config = &self.config;
        (!instructions.ttls.is_empty() && !config.allow_ttl)
            || (!instructions.schedules.is_empty() && !config.allow_schedules)
            || self.forbids_rollup(instructions)
    }

    /// Collects the messages with a TTL or a schedule from a batch that has just been stored.
    pub(crate) fn collect_timers(&mut self, instructions: Option<&pb::Instructions>, batch: &StoredBatch) {
        if let Some(instructions) = instructions {
            self.ttls.collect(&instructions.ttls, batch);
            self.schedules.collect(&instructions.schedules, batch);
        }
    }

    /// Writes timers for the collected TTLs and schedules. `posting` is the first sequence of the current log entry.
    pub(crate) fn put_timers(&mut self, sink: &mut dyn ShardSink, posting: Sequence) {
        self.ttls.flush(sink, self.shard, posting);
        self.schedules.flush(sink, self.shard, posting);
    }

    /// Returns the next TTL deadline. Returns `None` if there is none, or if the stream is sealed or does not allow
    /// TTLs.
    pub(super) fn due_by_ttl(&self) -> Option<TimeUs> {
        if self.config.allow_ttl && !self.config.sealed {
            self.ttls.next_deadline
        } else {
            None
        }
    }

    /// Deletes messages whose TTL has expired, and adds their subjects to `emptied`. Returns true if more are due than
    /// one log entry may delete.
    pub(crate) fn expire_ttls(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        expire: &pb::Expire,
        work: &mut WorkBudget,
        emptied: &mut ExpiredSubjects,
    ) -> Result<bool, ViewError> {
        let now = TimeUs::new(expire.due_us);
        let Some(mut at) = self.due_by_ttl().filter(|next| *next <= now) else {
            return Ok(false);
        };
        let (mut first, mut next) = (Sequence::new(0), None);
        let (mut gone, mut postings) = (Vec::new(), Postings::new());
        let mut delayed: Option<TimeUs> = None;
        while let Some((due, from, raw)) = view.due_from(self.shard, TimerKind::Expiry, at, first)? {
            if due > now || work.is_spent() {
                next = Some(due);
                break;
            }
            (at, first) = (due, from.plus(1));
            work.add_lookup();
            let record = pb::DueRecord::decode(&raw[..])
                .map_err(|error| ViewError(format!("shard {}: invalid TTL record at {due}: {error}", self.shard)))?;
            sink.put_due(self.shard, TimerKind::Expiry, due, from, None);
            let stamped = TimeUs::new(record.stamped_us).plus_us(stamp_correction(&expire.early, record.stamped_us));
            let due = stamped.plus_us(record.ttl_us);
            if due > now {
                sink.put_due(self.shard, TimerKind::Expiry, due, from, Some(&raw));
                delayed = Some(delayed.map_or(due, |other| other.min(due)));
                continue;
            }
            let ranges = self.retained_of(from, &record.runs);
            let posting = Sequence::new(record.posting);
            let mut quota = SubjectQuota::new(work);
            self.each_record(view, &ranges, work, |sequence, record| {
                if quota.admits(sequence, record.subject) {
                    let of_subject = postings.entry((record.subject.to_owned(), posting)).or_default();
                    of_subject.push(sequence.get());
                    record_expired(emptied, sequence, record);
                }
            })?;
            let Some(cut) = quota.finish(work) else {
                gone.extend(ranges);
                continue;
            };
            // The timer's remaining messages stay due, and the next log entry expires them.
            let (expired, rest) = split(&ranges, cut.get());
            gone.extend(expired);
            let rest = pb::DueRecord {
                runs: runs_of(rest),
                ..record
            };
            sink.put_due(self.shard, TimerKind::Expiry, at, cut, Some(&rest.encode_to_vec()));
            next = Some(at);
            break;
        }
        self.ttls.next_deadline = next.into_iter().chain(delayed).min();
        self.delete_ranges(view, sink, gone)?;
        self.drop_postings(view, sink, postings)?;
        Ok(next.is_some_and(|next| next <= now))
    }

    /// Decodes the `(offset, length)` pairs of a timer into sequence ranges, omitting messages that have been trimmed.
    pub(crate) fn retained_of(&self, first: Sequence, runs: &[u32]) -> Vec<Range<u64>> {
        let range = |run: &[u32]| {
            let start = first.get() + u64::from(run[0]);
            start.max(self.floor.get())..(start + u64::from(run[1])).min(self.tail.get())
        };
        let ranges = runs.chunks_exact(2).map(range);
        ranges.filter(|range| !range.is_empty()).collect()
    }

    /// Calls `each` with every retained message in `ranges`. The ranges must be ascending and must not start before the
    /// first retained sequence.
    pub(crate) fn each_record(
        &self,
        view: &dyn ShardView,
        ranges: &[Range<u64>],
        work: &mut WorkBudget,
        mut each: impl FnMut(Sequence, &RecordView<'_>),
    ) -> Result<(), ViewError> {
        let (mut left, mut at) = (ranges, 0);
        while let Some(range) = left.first() {
            let batch = self.batch_at(view, Sequence::new(range.start.max(at)))?;
            work.add(&batch);
            let holes = self.holes(view, batch.base)?;
            for record in self.open(&batch)?.records() {
                let record = record.map_err(|error| self.damaged(&batch, error))?;
                let Some(sequence) = batch.sequence_of(record.position) else {
                    continue;
                };
                let place = left.partition_point(|range| range.end <= sequence.get());
                let is_in = left.get(place).is_some_and(|range| range.start <= sequence.get());
                if is_in && holes.binary_search(&(sequence.since(batch.base) as u32)).is_err() {
                    each(sequence, &record);
                }
            }
            at = batch.end().get();
            left = &left[left.partition_point(|range| range.end <= at)..];
        }
        Ok(())
    }

    /// Drops the subject index entries whose messages were all deleted, so that lookups of a subject's last message
    /// need not skip them.
    pub(crate) fn drop_postings(
        &self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        postings: Postings,
    ) -> Result<(), ViewError> {
        for ((subject, base), mut gone) in postings {
            gone.sort_unstable();
            // Subject index entries before the first retained sequence are dropped together with their batches.
            if gone.last().is_none_or(|last| *last < self.floor.get()) {
                continue;
            }
            let found = view.posting_before(self.shard, &subject, base.plus(1))?;
            let is_gone = |offset: &u32| gone.binary_search(&(base.get() + u64::from(*offset))).is_ok();
            if found.is_some_and(|(found, offsets)| found == base && offsets.iter().all(is_gone)) {
                sink.drop_posting(self.shard, &subject, base);
            }
        }
        Ok(())
    }

    /// Deletes messages that exceed the age limit. If the stream uses delete markers, adds their subjects to `emptied`.
    pub(crate) fn expire_aged(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        now: TimeUs,
        work: &mut WorkBudget,
        emptied: &mut ExpiredSubjects,
    ) -> Result<Trimmed, ViewError> {
        let rule = Rule::Age { now };
        if self.config.delete_marker_ttl_us == 0 {
            return self.trim(view, sink, rule, work);
        }
        let before = self.messages;
        // Deleting messages and reading their subjects have separate work budgets, so that every log entry makes
        // progress.
        let mut removal = WorkBudget::of(work.level(), &self.config);
        while self.messages > 0 && rule.wants(self) && !work.is_spent() && !removal.is_spent() {
            let mut below = self.floor;
            if !self.is_unsettled() {
                below = self.batch_at(view, self.floor)?.end();
                let batch = self.floor.get()..below.get();
                let mut quota = SubjectQuota::new(work);
                self.each_record(view, std::slice::from_ref(&batch), work, |sequence, record| {
                    if quota.admits(sequence, record.subject) {
                        record_expired(emptied, sequence, record);
                    }
                })?;
                below = quota.finish(work).unwrap_or(below);
            }
            self.trim(view, sink, Rule::Below(below), &mut removal)?;
        }
        Ok(Trimmed {
            messages: before - self.messages,
            more: self.messages > 0 && rule.wants(self),
        })
    }

    /// Returns whether `subject` needs a delete marker after the message at `removed` has expired. A marker is needed
    /// if the subject has no messages left, or if its last message is older than `removed` and signals a deletion.
    fn needs_marker(&self, view: &dyn ShardView, subject: &str, removed: Sequence) -> Result<bool, ViewError> {
        let Some(last) = self.last_by_subject(view, subject)?.map(Sequence::get) else {
            return Ok(true);
        };
        let mut is_deletion = false;
        if last < removed.get() {
            let last = last..last + 1;
            self.each_record(
                view,
                std::slice::from_ref(&last),
                &mut WorkBudget::unlimited(&self.config),
                |_, record| {
                    is_deletion = signals_deletion(record);
                },
            )?;
        }
        Ok(is_deletion)
    }

    /// Builds a delete marker for each subject in `emptied` that needs one.
    pub(crate) fn markers(
        &self,
        view: &dyn ShardView,
        emptied: ExpiredSubjects,
    ) -> Result<Vec<pb::PublishItem>, ViewError> {
        let ttl_us = self.config.delete_marker_ttl_us;
        if ttl_us == 0 || self.config.closed {
            return Ok(Vec::new());
        }
        let ttl = instruction::span_text(ttl_us);
        let headers: [(&str, &[u8]); 2] = [
            (instruction::MARKER_REASON, instruction::EXPIRED.as_bytes()),
            (instruction::TTL, ttl.as_bytes()),
        ];
        let mut items = Vec::new();
        let mut markers = BatchBuilder::new();
        for (subject, removed) in emptied.values {
            if !self.needs_marker(view, &subject, removed)? {
                continue;
            }
            let fields = RecordFields {
                subject: &subject,
                headers: &headers,
                ..RecordFields::default()
            };
            let mut pushed = markers.push(&fields);
            if let Err(BuildError::Full { .. }) = pushed {
                items.extend(marker_item(&mut markers, ttl_us));
                pushed = markers.push(&fields);
            }
            pushed.map_err(|error| {
                ViewError(format!(
                    "shard {}: cannot build a delete marker for {subject:?}: {error}",
                    self.shard
                ))
            })?;
        }
        items.extend(marker_item(&mut markers, ttl_us));
        Ok(items)
    }
}

/// Builds a batch to publish from the delete markers in `markers`, and gives each a TTL of `ttl_us`.
fn marker_item(markers: &mut BatchBuilder, ttl_us: u64) -> Option<pb::PublishItem> {
    let count = markers.len();
    Some(pb::PublishItem {
        // Do not compress: the compressor's output may differ between versions, and all replicas must store the same
        // bytes.
        batch: markers.build(Codec::None)?,
        stream_revision: OWN_REVISION,
        instructions: Some(pb::Instructions {
            ttls: vec![pb::TimeToLive {
                ttl_us,
                runs: vec![0, count],
            }],
            ..pb::Instructions::default()
        }),
        ..pb::PublishItem::default()
    })
}
