//! Converts the segments of a stored shard to pieces. It performs no I/O.
//!
//! The segments that the swept state shows to be unused are skipped, and the deletions of that state are applied. A gap
//! that neither the state nor an intact segment explains is reported as lost. The restored shard gets the swept source
//! positions only if it reaches the swept tail.

use std::ops::Range;

use super::import::{RANGE_SEQUENCES_MAX, gap_batch};
use super::piece::PieceError;
use crate::broker::export::epoch_mark_at;
use crate::broker::mirror::stored_count;
use crate::wire::internal::{self as pb, shard_piece::Content};
use crate::wire::outline::SegmentName;

/// Restores one shard from its segments, which must be added in the order of their names.
///
/// Segments can overlap, because the store also has replaced ones and ones that were never adopted. All of them hold
/// committed messages, so the first copy of each batch is used.
pub struct Recovery {
    /// The stored shard had no message below this sequence.
    floor: u64,
    /// The stored shard had not offloaded the messages below this sequence.
    first_offloaded: u64,
    deleted: Vec<Range<u64>>,
    /// The stream's identity, and the shard's state at its last sweep.
    exported: pb::PieceState,
    /// Empty if they are unknown.
    epochs: Vec<pb::EpochStart>,
    /// The kinds of timers that the messages can have, and the cluster that stored them.
    timers: pb::PieceMessages,
    /// The restored shard's positions after the pieces so far.
    retained: Range<u64>,
    last_us: u64,
    contents: Vec<Content>,
    missing: Vec<Range<u64>>,
    /// The number of sequences without a message in `contents`.
    filled: u64,
}

/// The next pieces of a shard.
#[non_exhaustive]
pub struct Recovered {
    pub contents: Vec<Content>,
    /// The sequences that `contents` skips, although they are not known to be deleted.
    pub missing: Vec<Range<u64>>,
    /// If this is `false`, a long gap has ended the pieces early, and the call must be repeated.
    pub is_complete: bool,
}

impl Recovery {
    /// `retained` and `last_us` describe the restored shard: its floor and tail, and the time of its last batch.
    pub fn new(description: &pb::ShardDescription, state: &pb::SweptState, retained: Range<u64>, last_us: u64) -> Self {
        let spec = description.spec.clone().unwrap_or_default();
        Self {
            floor: description.floor.max(state.floor).max(spec.first_sequence),
            first_offloaded: state.first,
            deleted: state.deleted_runs(),
            exported: pb::PieceState {
                stream_id: description.stream_id.clone(),
                stream_name: spec.name,
                ..state.exported.clone().unwrap_or_default()
            },
            epochs: description.epochs.clone(),
            timers: pb::PieceMessages {
                has_ttls: spec.allow_ttl,
                has_schedules: spec.allow_schedules,
                cluster: description.cluster_name.clone(),
                ..pb::PieceMessages::default()
            },
            retained,
            last_us,
            contents: Vec::new(),
            missing: Vec::new(),
            filled: 0,
        }
    }

    /// Returns whether a segment can have messages that are not restored yet.
    pub fn needs(&self, name: &SegmentName) -> bool {
        name.sequences.end > self.retained.end.max(self.floor)
    }

    /// Converts the batches of an intact segment.
    pub fn add(&mut self, name: &SegmentName, batches: Vec<pb::MirroredBatch>) -> Result<Recovered, PieceError> {
        // A rewrite omits the frames that have no retained message, so the gaps within a segment are deleted.
        let mut omitted_from = name.sequences.start;
        for mut batch in batches {
            let end = batch.base + stored_count(&batch);
            if end <= self.retained.end.max(self.floor) {
                continue;
            }
            self.delete_known(&mut batch)?;
            if batch.base < self.retained.end {
                // Another segment has other boundaries. The rest of this batch is missing unless it is deleted.
                let has_messages = (batch.deleted.len() as u64) < stored_count(&batch);
                omitted_from = if has_messages { end } else { omitted_from };
                continue;
            }
            if !self.fill(batch.base, omitted_from) {
                return Ok(self.take(false));
            }
            self.push(batch);
        }
        let is_complete = self.fill(name.sequences.end, omitted_from);
        Ok(self.take(is_complete))
    }

    /// Returns the pieces that follow the last intact segment. The store lists segments up to the sequence `end`.
    pub fn finish(&mut self, end: u64) -> Recovered {
        let is_complete = self.fill(end.max(self.floor), u64::MAX);
        if is_complete {
            self.contents.push(Content::State(self.final_state()));
        }
        self.take(is_complete)
    }

    /// Returns the state that a backup would have if it had ended where the restored shard does.
    fn final_state(&self) -> pb::PieceState {
        let tail = self.retained.end;
        let mut state = self.exported.clone();
        if tail < state.gathered_at {
            // These positions cover messages that were still local, so the sources must supply those again.
            state.gathered.clear();
        }
        if !self.epochs.is_empty() {
            state.epochs.clone_from(&self.epochs);
        }
        pb::PieceState {
            floor: self.floor,
            gathered_at: tail,
            epoch_mark: (!self.epochs.is_empty()).then(|| epoch_mark_at(&self.epochs, tail)),
            expired_marker: state.expired_marker.min(tail.saturating_sub(1)),
            ..state
        }
    }

    fn take(&mut self, is_complete: bool) -> Recovered {
        self.filled = 0;
        Recovered {
            contents: std::mem::take(&mut self.contents),
            missing: std::mem::take(&mut self.missing),
            is_complete,
        }
    }

    /// Returns the known deletions within `range`.
    fn deleted_in(&self, range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        let first = self.deleted.partition_point(|run| run.end <= range.start);
        let runs = self.deleted[first..]
            .iter()
            .take_while(move |run| run.start < range.end);
        runs.map(move |run| run.start.max(range.start)..run.end.min(range.end))
    }

    /// Erases the messages that were deleted after the batch was stored.
    fn delete_known(&self, batch: &mut pb::MirroredBatch) -> Result<(), PieceError> {
        let base = batch.base;
        let already_erased = batch.deleted.len();
        let later = self.deleted_in(base..base + stored_count(batch)).flatten();
        batch.deleted.extend(later.map(|sequence| (sequence - base) as u32));
        batch.deleted.sort_unstable();
        batch.deleted.dedup();
        batch.delete_below(self.floor);
        if batch.deleted.len() > already_erased {
            batch
                .erase_deleted()
                .map_err(|error| PieceError::Batch { base, error })?;
        }
        Ok(())
    }

    fn push(&mut self, batch: pb::MirroredBatch) {
        self.retained.end = batch.base + stored_count(&batch);
        self.last_us = self.last_us.max(batch.append_time_us);
        if let Some(Content::Messages(messages)) = self.contents.last_mut() {
            return messages.batches.push(batch);
        }
        self.contents.push(Content::Messages(pb::PieceMessages {
            batches: vec![batch],
            ..self.timers.clone()
        }));
    }

    /// Advances the tail towards `end` without messages. Returns whether it has arrived.
    fn fill(&mut self, end: u64, omitted_from: u64) -> bool {
        let start = self.retained.end;
        if end <= start {
            return true;
        }
        if self.retained.is_empty() || end <= self.floor {
            self.retained = end..end;
            self.contents.push(Content::State(pb::PieceState {
                floor: end,
                is_empty: true,
                ..pb::PieceState::default()
            }));
        }
        while self.retained.end < end && self.filled < RANGE_SEQUENCES_MAX {
            let mut gap = gap_batch(self.retained.end..end);
            gap.append_time_us = self.last_us;
            self.filled += u64::from(gap.record_count);
            self.push(gap);
        }
        self.record_missing(start.max(self.floor).max(self.first_offloaded)..self.retained.end.min(omitted_from));
        self.retained.end == end
    }

    fn record_missing(&mut self, gap: Range<u64>) {
        if gap.is_empty() {
            return;
        }
        let mut next = gap.start;
        for run in Vec::from_iter(self.deleted_in(gap.clone()).chain(std::iter::once(gap.end..gap.end))) {
            if next < run.start {
                self.missing.push(next..run.start);
            }
            next = run.end;
        }
    }
}
