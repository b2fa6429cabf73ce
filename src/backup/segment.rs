//! Writes segments, and merges small ones so that their number does not grow with the number of runs.
//!
//! A merge keeps the pieces unchanged. A restore stores consecutive small pieces in one log entry.

use mainstem_client::proto::{BackupPiece, BackupRange};

use super::Error;
use super::manifest::{Segment, ShardBackup};
use super::object::{ObjectBuffer, TARGET_BYTES};
use super::store::Store;

/// Maximum number of segments of less than half the target size at the end of a shard.
const SMALL_SEGMENTS_MAX: usize = 10;

/// A segment that has not been written yet.
#[derive(Debug)]
pub(super) struct PendingSegment {
    first: u64,
    end: u64,
    first_time_us: Option<u64>,
    /// The earlier segments are obsolete.
    pub(super) starts_shard: bool,
    buffer: ObjectBuffer,
}

impl PendingSegment {
    /// Appends a piece to `pending`, or starts a segment with it.
    pub(super) fn push(pending: &mut Option<Self>, piece: &BackupPiece, range: &BackupRange) {
        if range.starts_shard {
            *pending = None;
        }
        let segment = pending.get_or_insert_with(|| PendingSegment {
            first: range.first,
            end: range.end,
            first_time_us: None,
            starts_shard: range.starts_shard,
            buffer: ObjectBuffer::default(),
        });
        segment.end = range.end;
        if range.first_time_us != 0 {
            segment.first_time_us.get_or_insert(range.first_time_us);
        }
        segment.buffer.push(piece);
    }

    pub(super) fn is_full(&self) -> bool {
        self.buffer.is_full()
    }

    pub(super) async fn write(self, store: &Store, directory: &str) -> Result<Segment, Error> {
        let stem = format!("{directory}/{}-{}", self.first, self.end);
        Ok(Segment {
            first: self.first,
            end: self.end,
            first_time_us: self.first_time_us,
            object: self.buffer.write(store, &stem).await?,
        })
    }
}

/// Returns how many of the last segments to merge. A segment is rewritten only with at least as many newer bytes, or to
/// meet the limit, so each byte is rewritten only a few times.
fn merge_count(segments: &[Segment]) -> usize {
    let sizes = segments.iter().rev().map(|segment| segment.object.raw_bytes);
    let small: Vec<_> = sizes.take_while(|bytes| *bytes < TARGET_BYTES / 2).collect();
    if small.len() <= SMALL_SEGMENTS_MAX {
        return 0;
    }
    let (mut count, mut newer_bytes) = (small.len() - SMALL_SEGMENTS_MAX + 1, 0);
    for (index, bytes) in small.into_iter().enumerate() {
        if bytes <= newer_bytes {
            count = count.max(index + 1);
        }
        newer_bytes += bytes;
    }
    count
}

/// Merges the last segments if too many of them are small. Earlier runs keep the original objects.
pub(super) async fn merge_small(store: &Store, directory: &str, shard: &mut ShardBackup) -> Result<(), Error> {
    let kept = shard.segments.len() - merge_count(&shard.segments);
    let (mut merged, mut pending) = (Vec::new(), None);
    for small in &shard.segments[kept..] {
        for piece in small.object.read::<BackupPiece>(store).await? {
            if let Some(range) = piece.range.filter(|range| range.end > shard.floor) {
                PendingSegment::push(&mut pending, &piece, &range);
            }
        }
        if let Some(full) = pending.take_if(|segment| segment.is_full()) {
            merged.push(full.write(store, directory).await?);
        }
    }
    if let Some(rest) = pending {
        merged.push(rest.write(store, directory).await?);
    }
    shard.new_bytes += merged.iter().map(|segment| segment.object.bytes).sum::<u64>();
    shard.segments.truncate(kept);
    shard.segments.extend(merged);
    Ok(())
}
