//! Deduplicates publishes by message ID and by producer sequence, and expires both kinds of state.

use std::ops::Range;

use super::ids::deleted::DeletedIds;
use super::ids::mirrored::OriginIds;
use super::ids::{IdWindow, MessageId, decode_runs, sequences_of};
use super::publish::producers::{BatchResponse, Check, Digest, ProducerLimits, Producers};
use crate::machine::LoadError;
use crate::machine::migrate::FrozenRule;
use crate::machine::port::ShardSink;
use crate::model::limits::DUPLICATE_IDS_MAX_LEVEL_2;
use crate::model::{ProducerNumber, Sequence, ShardId, StoredBatch, Term, TimeUs};
use crate::wire::internal::v1 as pb;

/// How far a log entry's timestamp may be behind the latest timestamp of a message ID or producer. A larger gap means
/// that an earlier leader's clock was ahead.
const CLOCK_REGRESSION_LIMIT_US: u64 = 30_000_000;

/// A mirror keeps expired message IDs and producers on disk for an extra `1 / SLACK` of their lifetime, so that it can
/// delete many at a time.
const SLACK: u64 = 16;

/// The message IDs and producers of a shard, and the times by which they expire.
///
/// `clock` always refers to the shard's clock, which is the latest timestamp of any applied log entry.
#[derive(Debug)]
pub(super) struct Deduplication {
    shard: ShardId,
    /// The current time for the purpose of expiring message IDs and producers. While the nodes' clocks disagree, it
    /// follows the slowest clock.
    window: TimeUs,
    /// The timestamp given to new message IDs and producers. It follows `clock`, but moves back if an earlier leader's
    /// clock turns out to have been ahead.
    stamped: TimeUs,
    /// On a mirror, the length of the origin's deduplication window. It arrives with the messages, before the settings.
    origin_window_us: u64,
    ids: IdWindow,
    /// The number of message IDs that purges have removed from the deduplication window. A block that becomes uncertain and a
    /// longer window also count, because mirrors learn of these changes in the same way.
    ids_purged: u64,
    producers: Producers,
}

impl Deduplication {
    pub fn new(shard: ShardId) -> Self {
        Self {
            shard,
            window: TimeUs::new(0),
            stamped: TimeUs::new(0),
            origin_window_us: 0,
            ids: IdWindow::default(),
            ids_purged: 0,
            producers: Producers::default(),
        }
    }

    pub fn load<'a>(
        shard: ShardId,
        config: &pb::ShardConfig,
        record: &pb::ShardRecord,
        producers: impl IntoIterator<Item = (u64, &'a [u8])>,
        id_blocks: impl IntoIterator<Item = (Sequence, &'a [u8])>,
    ) -> Result<Self, LoadError> {
        let clock = TimeUs::new(record.clock_us);
        let or_clock = |time: u64| if time == 0 { clock } else { TimeUs::new(time) };
        let window = or_clock(record.window_us);
        let length_us = config.duplicate_window_us.max(record.origin_window_us);
        Ok(Self {
            shard,
            window,
            stamped: or_clock(record.stamped_us),
            origin_window_us: record.origin_window_us,
            ids: IdWindow::load(id_blocks, window, length_us)?,
            ids_purged: record.ids_purged,
            producers: Producers::load(record, producers)?,
        })
    }

    pub fn save(&self, clock: TimeUs, record: &mut pb::ShardRecord) {
        let unless_clock = |time: TimeUs| if time == clock { 0 } else { time.get() };
        record.window_us = unless_clock(self.window);
        record.stamped_us = unless_clock(self.stamped);
        record.origin_window_us = self.origin_window_us;
        record.ids_purged = self.ids_purged;
        self.producers.save(record);
    }

    /// Returns the time for which message IDs are kept.
    pub fn length_us(&self, config: &pb::ShardConfig) -> u64 {
        config.duplicate_window_us.max(self.origin_window_us)
    }

    /// Applies the window of new settings.
    pub fn configure(&mut self, sink: &mut dyn ShardSink, config: &pb::ShardConfig) {
        if !config.follows {
            self.origin_window_us = 0;
        }
        // If the window has become longer, a reload would otherwise bring back the expired IDs that are still on disk.
        self.forget_ids(sink, config);
    }

    /// Makes the mirrors compare their IDs with this writer's. An idle mirror does not expire IDs, so a longer window would
    /// extend some that the writer has already forgotten.
    pub fn note_longer_window(&mut self) {
        self.ids_purged += 1;
    }

    pub fn ids(&self) -> &IdWindow {
        &self.ids
    }

    pub fn ids_purged(&self) -> u64 {
        self.ids_purged
    }

    pub fn producers(&self) -> &Producers {
        &self.producers
    }

    /// Advances the window to the time of a publish command, and removes expired IDs from memory.
    pub fn begin_publish(
        &mut self,
        sink: &mut dyn ShardSink,
        config: &pb::ShardConfig,
        clock: TimeUs,
        level: u32,
        publish: &pb::Publish,
    ) {
        let earliest = match publish.window_us {
            0 => publish.time_us,
            time => time.min(publish.time_us),
        };
        self.advance_window(
            sink,
            config,
            clock,
            level,
            TimeUs::new(publish.time_us),
            TimeUs::new(earliest),
        );
        self.ids.forget(self.window, self.length_us(config));
    }

    /// Writes the IDs and producers of a publish command that has stored the sequences in `stored`.
    pub fn finish_publish(&mut self, sink: &mut dyn ShardSink, level: u32, stored: Range<Sequence>, term: Term) {
        self.write_ids(sink, stored.start, self.stamped);
        self.write_producers(sink, level, stored.end, term);
    }

    /// Adds a message ID. If the ID is a duplicate, returns the sequence of the original message as the error.
    #[inline]
    pub fn insert_id(&mut self, level: u32, id: MessageId<'_>, sequence: Sequence) -> Result<(), Sequence> {
        self.ids.insert(level, id, sequence)
    }

    /// Removes the IDs that the current log entry has added, except for the first `fresh`.
    pub fn roll_back_ids(&mut self, fresh: usize) {
        self.ids.roll_back(fresh);
    }

    /// Writes the newly added IDs as one block that starts at sequence `base`.
    pub fn write_ids(&mut self, sink: &mut dyn ShardSink, base: Sequence, time: TimeUs) {
        if let Some(block) = self.ids.close_block(base, time) {
            sink.put_ids(self.shard, base, &block);
        }
    }

    /// Checks whether a batch is its producer's next batch, is a retry, or must be rejected.
    pub fn check_producer(
        &mut self,
        config: &pb::ShardConfig,
        level: u32,
        stamp: &pb::ProducerStamp,
        item: &pb::PublishItem,
        digest: Digest,
    ) -> Check {
        let limits = ProducerLimits {
            level,
            max: config.producers_max,
            idle_us: config.producer_idle_us,
            slowest: self.window,
        };
        if FrozenRule::Kafka.is_active(level) && crate::wire::kafka::counts_records(stamp.epoch) {
            let count = crate::model::batch::BatchHeader::peek(&item.batch).map_or(0, |header| header.count);
            return self
                .producers
                .check_records(stamp, (count.into(), item.earlier_settled), self.stamped, limits);
        }
        self.producers.check(stamp, digest, self.stamped, limits)
    }

    /// Remembers the response to a producer's batch, so that a retry gets the same response.
    pub fn record_response(
        &mut self,
        level: u32,
        stamp: &pb::ProducerStamp,
        item: &pb::PublishItem,
        response: BatchResponse,
        digest: Digest,
    ) {
        if FrozenRule::Kafka.is_active(level) && crate::wire::kafka::counts_records(stamp.epoch) {
            // A rejection consumes no record sequences. The check has already enforced the limit on producers.
            if matches!(response, BatchResponse::Stored { .. }) {
                self.producers
                    .follow(stamp, self.stamped, response, digest, (level, u32::MAX));
            }
            return;
        }
        if FrozenRule::SettledResponses.is_active(level) && item.earlier_settled {
            self.producers.forget_responses(stamp.producer_id);
        }
        self.producers
            .record_response(stamp.producer_id, self.stamped, response, digest);
    }

    pub fn close_producer(&mut self, stamp: &pb::ProducerStamp) {
        self.producers.close(stamp);
    }

    /// See [`Producers::write`].
    pub fn write_producers(&mut self, sink: &mut dyn ShardSink, level: u32, tail: Sequence, term: Term) {
        self.producers.write(sink, self.shard, level, tail, term);
    }

    /// Expires message IDs and producers. Returns the number of expired producers.
    pub fn expire(
        &mut self,
        sink: &mut dyn ShardSink,
        config: &pb::ShardConfig,
        level: u32,
        expire: &pb::Expire,
    ) -> u64 {
        let time = TimeUs::new(expire.time_us);
        let own = |us: u64| match us {
            us if FrozenRule::DeduplicationClock.is_active(level) && us > 0 => TimeUs::new(us).min(time),
            _ => time,
        };
        self.window = self.window.max(own(expire.ids_us));
        self.stamped = self.stamped.max(self.window);
        self.forget_ids(sink, config);
        let shard = self.shard;
        let idle_by = match expire.producers_us {
            us if FrozenRule::DeduplicationClock.is_active(level) && us > 0 => self.window.min(own(us)),
            _ => self.window,
        };
        self.producers
            .forget(idle_by, config.producer_idle_us, |id| sink.drop_producer(shard, id))
    }

    /// Removes expired IDs from memory and from disk.
    pub fn forget_ids(&mut self, sink: &mut dyn ShardSink, config: &pb::ShardConfig) {
        self.ids.forget(self.window, self.length_us(config));
        if let Some(below) = self.ids.take_undropped() {
            sink.drop_ids(self.shard, below);
        }
    }

    /// Removes idle producers from memory and from disk.
    pub fn forget_producers(&mut self, sink: &mut dyn ShardSink, config: &pb::ShardConfig) {
        let (shard, idle_us) = (self.shard, config.producer_idle_us);
        self.producers
            .forget(self.window, idle_us, |id| sink.drop_producer(shard, id));
    }

    /// Runs `forget`, which removes purged message IDs from the deduplication window, and counts the removed IDs.
    /// `forget` receives the window and a callback. It must pass each block of IDs that it changes to the callback,
    /// which stores the block.
    pub fn purge_ids(
        &mut self,
        sink: &mut dyn ShardSink,
        forget: impl FnOnce(&mut IdWindow, &mut dyn FnMut(Sequence, &[u8])),
    ) {
        let (shard, before) = (self.shard, self.ids.len());
        forget(&mut self.ids, &mut |at, block| sink.put_ids(shard, at, block));
        self.ids_purged += (before - self.ids.len()) as u64;
    }

    /// Ensures that the IDs of the messages in the ascending ranges `lost` are not reported as duplicates.
    pub fn forget_messages(&mut self, sink: &mut dyn ShardSink, config: &pb::ShardConfig, lost: &[Range<u64>]) {
        if config.counters {
            lost.iter().for_each(|range| self.mark_uncertain(sink, range.clone()));
        } else {
            self.purge_ids(sink, |window, rewrite| window.purge_ranges(lost, rewrite));
        }
    }

    fn mark_uncertain(&mut self, sink: &mut dyn ShardSink, range: Range<u64>) {
        self.ids.mark_uncertain(range, |at, block| {
            sink.put_ids(self.shard, at, block);
            self.ids_purged += 1;
        });
    }

    /// Marks the IDs that are uncertain at a mirror's origin. The command's IDs must have been stored.
    pub fn follow_uncertain(&mut self, sink: &mut dyn ShardSink, mirror: &pb::Mirror) {
        let listed = mirror.ids.iter().flat_map(|ids| decode_runs(&ids.uncertain));
        let blocks = mirror.dedup.iter().flat_map(|page| page.ids.values());
        for range in listed.chain(blocks.filter(|block| block.uncertain).flat_map(sequences_of)) {
            self.mark_uncertain(sink, range);
        }
    }

    /// Advances the two times that govern deduplication. New message IDs and producers get the timestamp `time`. Their
    /// age is measured against `earliest`, the time of the slowest clock in the cluster.
    ///
    /// If an earlier leader's clock was ahead, the timestamps that it assigned are moved back to `time`. Otherwise
    /// nothing would expire until real time had caught up.
    fn advance_window(
        &mut self,
        sink: &mut dyn ShardSink,
        config: &pb::ShardConfig,
        clock: TimeUs,
        level: u32,
        time: TimeUs,
        earliest: TimeUs,
    ) {
        if !FrozenRule::DeduplicationClock.is_active(level) {
            (self.window, self.stamped) = (clock, clock);
            return;
        }
        if time.plus_us(CLOCK_REGRESSION_LIMIT_US) < self.stamped {
            // Drop expired message IDs from disk first. Once `self.window` has moved back, a reload would otherwise
            // bring them back.
            self.forget_ids(sink, config);
            let shard = self.shard;
            self.ids.backdate(time, |at, block| sink.put_ids(shard, at, block));
            self.producers.backdate(time);
            (self.window, self.stamped) = (self.window.min(time), time);
        }
        self.stamped = self.stamped.max(time).max(self.window);
        self.window = self.window.max(earliest.min(self.stamped));
    }

    /// Advances the window to the time of a mirror's origin, and removes expired IDs from memory.
    pub fn follow_time(
        &mut self,
        sink: &mut dyn ShardSink,
        config: &pb::ShardConfig,
        clock: TimeUs,
        level: u32,
        mirror: &pb::Mirror,
    ) {
        if FrozenRule::CompleteCopies.is_active(level)
            && let Some(length_us) = mirror.duplicate_window_us
            && length_us != self.origin_window_us
        {
            self.origin_window_us = length_us;
            self.configure(sink, config);
        }
        // The shard's record stores 0 to mean "equal to `clock`", so `window` and `stamped` must be at least 1.
        let earliest = clock.min(TimeUs::new(1));
        (self.window, self.stamped) = (self.window.max(earliest), self.stamped.max(earliest));
        // Use the origin's time, because a fast clock may have advanced the shard's own time while this cluster was the
        // writer.
        let last = mirror.batches.last().map(|last| last.append_time_us);
        if last.is_some()
            || (FrozenRule::MirrorDeduplication.is_active(level) && mirror.dedup.is_some() && mirror.clock_us > 0)
        {
            let time = TimeUs::new(mirror.clock_us.max(last.unwrap_or(0)));
            self.advance_window(sink, config, clock, level, time, time);
        }
        self.ids.forget(self.window, self.length_us(config));
    }

    /// Returns whether a message that was appended at `time` is still in the deduplication window.
    pub fn is_in_window(&self, config: &pb::ShardConfig, time: TimeUs) -> bool {
        time.plus_us(self.length_us(config)) > self.window
    }

    /// Removes from a mirror's deduplication window the IDs that its origin no longer has. Returns the origin's
    /// remaining IDs.
    pub fn follow_ids(&mut self, sink: &mut dyn ShardSink, ids: Option<&pb::KnownIds>) -> OriginIds {
        let Some(ids) = ids else { return OriginIds::default() };
        let known = OriginIds::of(ids);
        self.purge_ids(sink, |window, rewrite| window.purge_ranges(&known.gaps(), rewrite));
        // Take over the origin's purge count, so that this copy also sends its remaining message IDs to any mirror that
        // follows it later.
        self.ids_purged = self.ids_purged.max(ids.purged);
        known
    }

    /// Counts the ID of a mirrored message as purged, because the origin has forgotten it. A mirror of this copy would
    /// otherwise take the ID from the batch.
    pub fn count_skipped_id(&mut self, level: u32) {
        self.ids_purged += u64::from(FrozenRule::CompleteCopies.is_active(level));
    }

    /// See [`IdWindow::insert_mirrored`].
    pub fn insert_mirrored_id(&mut self, level: u32, id: MessageId<'_>, sequence: Sequence) {
        self.ids.insert_mirrored(level, id, sequence);
    }

    pub fn write_superseded_ids(&mut self, sink: &mut dyn ShardSink) {
        let shard = self.shard;
        self.ids.write_superseded(|at, block| sink.put_ids(shard, at, block));
    }

    /// Adds the ID of a mirrored message that was erased at the origin.
    pub fn insert_deleted_id(&mut self, ids: &DeletedIds, sequence: Sequence) {
        self.ids.insert_deleted(ids, sequence);
    }

    /// Records the IDs and producers of the sequences in `gap`, which the origin trimmed before they were mirrored.
    pub fn follow_gap(
        &mut self,
        sink: &mut dyn ShardSink,
        config: &pb::ShardConfig,
        level: u32,
        page: &pb::DedupPage,
        ids: &DeletedIds,
        gap: Range<u64>,
    ) {
        for (at, block) in &page.ids {
            // Blocks expire in order, so their timestamps must ascend.
            let time = TimeUs::new(block.time_us);
            let time = self.ids.newest().map_or(time, |newest| newest.max(time));
            if !self.is_in_window(config, time) {
                continue;
            }
            for sequence in sequences_of(block).flatten().filter(|sequence| gap.contains(sequence)) {
                self.ids.insert_deleted(ids, Sequence::new(sequence));
            }
            self.write_ids(sink, Sequence::new(gap.start.max(*at)), time);
        }
        self.follow_gap_producers(sink, config, level, page, gap);
    }

    /// Records the producers of the sequences in `gap`, whose batches the origin does not have.
    pub fn follow_gap_producers(
        &mut self,
        sink: &mut dyn ShardSink,
        config: &pb::ShardConfig,
        level: u32,
        page: &pb::DedupPage,
        gap: Range<u64>,
    ) {
        let shard = self.shard;
        for batch in page.batches.iter().filter(|batch| gap.contains(&batch.first)) {
            self.producers
                .forget(TimeUs::new(batch.time_us), config.producer_idle_us, |id| {
                    sink.drop_producer(shard, id)
                });
            self.producers.follow_trimmed(batch, level, config.producers_max);
        }
        self.write_producers(sink, level, Sequence::new(gap.end), Term::new(0));
    }

    /// Records a mirrored batch as its producer's latest batch. `deleted` holds the offsets of its deleted messages.
    pub fn follow_producer(
        &mut self,
        sink: &mut dyn ShardSink,
        config: &pb::ShardConfig,
        level: u32,
        number: ProducerNumber,
        batch: &StoredBatch,
        deleted: &[u32],
    ) {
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
        let is_as_sent = !config.counters && !config.renames;
        let digest = if deleted.is_empty() && is_as_sent {
            Digest::of_batch(&batch.batch)
        } else {
            Digest::UNKNOWN
        };
        // Expire idle producers as the origin did. A producer that expired there may have restarted with a lower
        // epoch, and would otherwise look fenced here.
        let (shard, idle_us) = (self.shard, config.producer_idle_us);
        self.producers
            .forget(batch.append_time, idle_us, |id| sink.drop_producer(shard, id));
        let max = config.producers_max;
        self.producers
            .follow(&stamp, batch.append_time, response, digest, (level, max));
    }

    /// Periodically removes expired IDs and producers from memory and from disk.
    pub fn forget_mirrored(&mut self, sink: &mut dyn ShardSink, config: &pb::ShardConfig, level: u32) {
        let now = self.window;
        let is_due = |oldest: Option<TimeUs>, time_us: u64| {
            oldest.is_some_and(|oldest| oldest.plus_us(time_us + time_us / SLACK) <= now)
        };
        // After a clock was ahead, append times stop advancing until real time catches up, and message IDs stop
        // expiring. To bound their number, also enforce the highest limit that the origin can have.
        let configured = if FrozenRule::IdFingerprints.is_active(level) {
            config.duplicate_ids_max
        } else {
            0
        };
        let max = configured.max(DUPLICATE_IDS_MAX_LEVEL_2) as usize;
        let is_full = self.ids.len() > max + max / SLACK as usize;
        if is_full {
            self.ids.forget_beyond(max);
        }
        if is_full || is_due(self.ids.oldest(), self.length_us(config)) {
            self.forget_ids(sink, config);
        }
        if is_due(self.producers.oldest(), config.producer_idle_us) {
            self.forget_producers(sink, config);
        }
    }
}
