//! Keeps a mirror's deduplication window in step with its origin.
//!
//! A purge removes message IDs from the window, but other deletions do not. A mirror cannot tell the two apart from the
//! deleted messages alone, so the origin sends it the set of IDs that remain.

use std::ops::Range;

use bytes::Bytes;
use prost::encoding::encoded_len_varint;
use prost::{DecodeError, Message as _};

use super::{decode_runs, encode_runs, sequences_of};
use crate::model::Sequence;
use crate::wire::internal::v1 as pb;

/// Maximum encoded size of the sequence ranges that tell a mirror which message IDs remain. They must fit in one log
/// entry.
const RUNS_BYTES_MAX: usize = 8 << 20;

/// Returns the sequences below `upto` whose message IDs are in the shard's stored `blocks`. `purged` is the shard's
/// count of purged IDs, taken before the blocks were read.
///
/// If the IDs are scattered over millions of ranges, the oldest are left out. The mirror then forgets those IDs early,
/// which can admit a duplicate after a failover, but never drops a message.
pub fn known_ids(blocks: &[(Sequence, Bytes)], upto: Sequence, purged: u64) -> Result<pb::KnownIds, DecodeError> {
    let mut ranges = Vec::new();
    let mut uncertain = Vec::new();
    for (_, block) in blocks {
        let block = pb::IdBlock::decode(block.clone())?;
        let below = sequences_of(&block).map(|range| range.start..range.end.min(upto.get()));
        let first = ranges.len();
        ranges.extend(below.filter(|range| !range.is_empty()));
        if block.uncertain
            && let Some((first, last)) = ranges.get(first).zip(ranges.last())
        {
            uncertain.push(first.start..last.end);
        }
    }
    let mut runs = encode_runs(ranges);
    let mut bytes = 0;
    let overflow = runs.iter().rposition(|number| {
        bytes += encoded_len_varint(*number);
        bytes > RUNS_BYTES_MAX
    });
    if let Some(overflow) = overflow {
        runs = encode_runs(decode_runs(&runs).skip(overflow / 2 + 1));
    }
    Ok(pb::KnownIds {
        upto: upto.get(),
        runs,
        purged,
        uncertain: encode_runs(uncertain),
    })
}

/// Tracks whether a mirror's deduplication window reflects the purges at its origin.
#[derive(Debug, Default)]
pub struct PurgesSent {
    /// The origin's count of purged message IDs when it last sent its IDs to the mirror.
    purged: u64,
    /// The origin's next sequence when it last sent its message IDs. Batches below this sequence may contain purged
    /// IDs, so each transfer of those batches must include the IDs that remain.
    below: u64,
}

impl PurgesSent {
    /// Returns whether the origin must include its current message IDs in the next transfer to the mirror. `purged` is
    /// the shard's count of purged IDs, and `first` is the first batch of the transfer.
    pub fn needs_ids(&self, purged: u64, first: Option<&pb::MirroredBatch>) -> bool {
        purged > self.purged || first.is_some_and(|first| first.base < self.below)
    }

    /// Records that `ids` were sent to the mirror.
    pub fn note_sent(&mut self, ids: &pb::KnownIds) {
        if ids.purged > self.purged {
            (self.purged, self.below) = (ids.purged, ids.upto);
        }
    }
}

/// The messages whose IDs are still in the deduplication window of a mirror's origin.
#[derive(Debug, Default)]
pub(crate) struct OriginIds {
    upto: u64,
    runs: Vec<Range<u64>>,
}

impl OriginIds {
    pub fn of(ids: &pb::KnownIds) -> Self {
        Self {
            runs: decode_runs(&ids.runs).collect(),
            upto: ids.upto,
        }
    }

    /// Returns the sequences whose message IDs are not in the origin's deduplication window, as ascending ranges.
    pub fn gaps(&self) -> Vec<Range<u64>> {
        let starts = std::iter::once(0).chain(self.runs.iter().map(|run| run.end));
        let ends = self.runs.iter().map(|run| run.start).chain([self.upto]);
        let gaps = starts.zip(ends).map(|(start, end)| start..end.min(self.upto));
        gaps.filter(|gap| !gap.is_empty()).collect()
    }

    /// Returns whether the ID of the message at `sequence` is absent from the origin's deduplication window.
    pub fn is_forgotten(&self, sequence: Sequence) -> bool {
        let at = self.runs.partition_point(|run| run.end <= sequence.get());
        let is_known = self.runs.get(at).is_some_and(|run| run.start <= sequence.get());
        sequence.get() < self.upto && !is_known
    }
}

/// Returns whether `own` has every ID that `origin` has for the sequences in `range`.
pub fn has_ids_of(own: &pb::KnownIds, origin: &pb::KnownIds, range: Range<u64>) -> bool {
    let runs = OriginIds::of(origin).runs;
    OriginIds::of(own).gaps().into_iter().all(|gap| {
        let gap = gap.start.max(range.start)..gap.end.min(range.end);
        let next = runs.get(runs.partition_point(|run| run.end <= gap.start));
        gap.is_empty() || next.is_none_or(|run| run.start >= gap.end)
    })
}
