//! Encodes and splits the sequence ranges of timers, for both TTLs and schedules.
//!
//! A timer covers the messages of one log entry that share a deadline. The shard's record holds the earliest deadline,
//! so an idle shard costs nothing. If a message is deleted for another reason, its timer stays until the deadline,
//! because finding the timer earlier would mean reading every trimmed batch. Mirrors maintain timers, but use them only
//! after a promotion.

use std::ops::Range;

use crate::model::StoredBatch;
use crate::wire::internal::v1 as pb;

/// The stream revision assigned to batches that the shard generates itself, so that they are never rejected as stale.
pub(super) const OWN_REVISION: u64 = u64::MAX;

/// Appends `sequence` to a list of ascending ranges, extending the last range if they are adjacent.
pub(super) fn push_sequence(ranges: &mut Vec<Range<u64>>, sequence: u64) {
    match ranges.last_mut() {
        Some(last) if last.end == sequence => last.end += 1,
        Some(_) | None => ranges.push(sequence..sequence + 1),
    }
}

/// Expands `(start, length)` pairs into ascending positions in a batch of `count` records.
pub fn positions(runs: &[u32], count: u32) -> impl DoubleEndedIterator<Item = u32> {
    let run = move |&[start, length]: &[u32; 2]| start..start.saturating_add(length).min(count);
    runs.as_chunks().0.iter().flat_map(run)
}

/// Appends to `ranges` the sequences of the records that `runs` selects from `batch`. `runs` holds `(position, length)`
/// pairs. Duplicates were not stored and are skipped.
pub(super) fn add_runs(ranges: &mut Vec<Range<u64>>, batch: &StoredBatch, runs: &[u32]) {
    // A duplicate has no sequence.
    let stored = positions(runs, batch.record_count).filter_map(|position| batch.sequence_of(position));
    stored.for_each(|sequence| push_sequence(ranges, sequence.get()));
}

/// Encodes ranges for a timer record, as pairs of offset from the first sequence and length.
pub(super) fn runs_of(ranges: Vec<Range<u64>>) -> Vec<u32> {
    let first = ranges.first().map_or(0, |range| range.start);
    let run = |range: Range<u64>| [(range.start - first) as u32, (range.end - range.start) as u32];
    ranges.into_iter().flat_map(run).collect()
}

/// Returns the correction, in microseconds, for an append time that came from a clock that was behind.
pub(super) fn stamp_correction(early: &[pb::EarlyStamp], stamped_us: u64) -> u64 {
    let found = early
        .iter()
        .find(|early| (early.from_us..=early.until_us).contains(&stamped_us));
    found.map_or(0, |early| early.by_us)
}

/// Splits `ranges` into the parts below `end` and the rest.
pub(super) fn split(ranges: &[Range<u64>], end: u64) -> (Vec<Range<u64>>, Vec<Range<u64>>) {
    let cut = |from: u64, to: u64| {
        let ranges = ranges.iter().map(move |range| range.start.max(from)..range.end.min(to));
        ranges.filter(|range| !range.is_empty()).collect()
    };
    (cut(0, end), cut(end, u64::MAX))
}
