//! Reads batches from the local replica for a reader on another node. Blocks on the disk.

use std::ops::Range;
use std::time::{Duration, Instant};

use crate::error::ReadError;
use crate::model::subject::FilterSet;
use crate::model::{Sequence, ShardId, StoredBatch};
use crate::raft::{Groups, ShardHandle};
use crate::read::reader::{FILL_BYTES, FILL_BYTES_MIN, Intact, MISSES_BEFORE_INDEX, SUBJECTS_MAX, storage};
use crate::storage::{NextMatch, Selected, StateDb};
use crate::wire::internal as pb;

/// Time after which a search returns its progress.
const SEARCH_TIME_LIMIT: Duration = Duration::from_millis(20);
/// Maximum number of sequences that one search covers.
const SEARCH_SEQUENCES_MAX: u64 = 1 << 31;
/// A search that has a match ends after scanning this multiple of the requested size. The caller may need only one match.
const SCAN_FACTOR: usize = 4;

/// Reads batches, starting with the one that contains `call.from`.
pub(super) fn read(
    shared: &ShardHandle,
    groups: &Groups,
    call: &pb::RelayFetch,
) -> Result<pb::RelayBatches, ReadError> {
    let (from, until) = (Sequence::new(call.from), Sequence::new(call.until.unwrap_or(u64::MAX)));
    let bytes_max = usize::try_from(call.bytes_max).map_or(FILL_BYTES, |n| n.clamp(1, FILL_BYTES));
    let sequences = until.min(shared.positions().tail).get().saturating_sub(call.from);
    // A reader that follows the tail is served from memory, which is cheaper than a search.
    if !call.filters.is_empty()
        && sequences > MISSES_BEFORE_INDEX as u64
        && let Ok(filters) = FilterSet::parse(&call.filters)
        && let Some(found) = read_matching(
            shared,
            groups,
            from..from.plus(sequences.min(SEARCH_SEQUENCES_MAX)),
            &filters,
            bytes_max,
        )
    {
        return Ok(found);
    }
    Ok(pb::RelayBatches {
        batches: read_all(shared, groups, from..until, bytes_max)?,
        ..pb::RelayBatches::default()
    })
}

/// Reads whole batches. The result is empty if nothing is stored between the start of `range` and the tail.
fn read_all(
    shared: &ShardHandle,
    groups: &Groups,
    mut range: Range<Sequence>,
    bytes_max: usize,
) -> Result<Vec<pb::RelayBatch>, ReadError> {
    let (shard, state) = (shared.shard, groups.state());
    loop {
        let read = match shared.recent_between(range.start, range.end, bytes_max) {
            Some(recent) => recent,
            None => state
                .read_batches_in(shard, range.clone(), bytes_max)
                .map_err(storage)?,
        };
        let (is_end, intact) = (read.is_empty(), Intact::of(shared, groups));
        let mut batches = Vec::with_capacity(read.len());
        for batch in read {
            match intact.holes(groups, shard, &batch)? {
                Some(holes) => batches.push(batch_to_pb(batch, holes, Vec::new())),
                // This batch and all earlier ones were trimmed after they were read.
                None => batches.clear(),
            }
        }
        if is_end || !batches.is_empty() {
            return Ok(batches);
        }
        range.start = range.start.max(state.batch_floor(shard));
    }
}

/// Reads the matching records. Returns `None` if the range is trimmed or unreadable, which [`read_all`] then reports.
fn read_matching(
    shared: &ShardHandle,
    groups: &Groups,
    range: Range<Sequence>,
    filters: &FilterSet,
    bytes_max: usize,
) -> Option<pb::RelayBatches> {
    let (shard, state) = (shared.shard, groups.state());
    let first = state.batch_base(shard, range.start).ok()??;
    let (found, end) = search(state, shard, first..range.end, filters, bytes_max)?;
    let intact = Intact::of(shared, groups);
    let mut batches = Vec::with_capacity(found.len());
    for Selected { batch, offsets, .. } in found {
        let holes = intact.holes(groups, shard, &batch).ok()??;
        batches.push(batch_to_pb(batch, holes, offsets.unwrap_or_default()));
    }
    let deletions = state.deletions(shard, first, 1).ok()?;
    // Check for a trim last, because it also removes index entries and lists of deleted records.
    groups.directory().wait_for_apply(shard);
    (shared.positions().floor <= range.start).then(|| pb::RelayBatches {
        batches,
        searched_to: Some(end.get()),
        skipped_deleted: deletions.first().is_some_and(|(base, _)| *base < end),
        ..pb::RelayBatches::default()
    })
}

/// Searches the batches that start in `bases`. Returns those with a match, and the sequence at which the search ended.
/// Returns `None` if a batch is missing or unreadable.
fn search(
    state: &StateDb,
    shard: ShardId,
    bases: Range<Sequence>,
    filters: &FilterSet,
    bytes_max: usize,
) -> Option<(Vec<Selected>, Sequence)> {
    let started = Instant::now();
    let (mut found, mut next) = (Vec::new(), bases.start);
    let (mut found_bytes, mut scanned_bytes, mut read_bytes) = (0, 0, FILL_BYTES_MIN);
    let (mut misses, mut may_use_index) = (0, true);
    loop {
        let read = state.select_batches(shard, next..bases.end, filters, read_bytes.min(bytes_max - found_bytes));
        let read = read.ok().filter(|read| !read.is_empty())?;
        let count = read.len();
        for selected in read {
            if selected.batch.base != next {
                return None;
            }
            next = selected.batch.end();
            scanned_bytes += selected.scanned_bytes;
            if selected.offsets.as_ref().is_some_and(Vec::is_empty) {
                misses += 1;
                continue;
            }
            // The response may list an offset for each record of the stored batch, if the records are deleted.
            found_bytes += selected.batch.batch.len().max(selected.batch.record_count as usize);
            found.push(selected);
            misses = 0;
            if found_bytes >= bytes_max {
                return Some((found, next));
            }
        }
        read_bytes = (read_bytes * 2).min(FILL_BYTES);
        if may_use_index && next < bases.end && misses >= MISSES_BEFORE_INDEX.max(count / 2) {
            (misses, read_bytes) = (0, FILL_BYTES_MIN);
            match state.next_match(shard, filters, next, SUBJECTS_MAX).ok()? {
                NextMatch::At(at) if at < bases.end => next = state.batch_base(shard, at).ok()??,
                NextMatch::At(_) | NextMatch::NotFound => next = bases.end,
                NextMatch::TooManySubjects => may_use_index = false,
            }
        }
        let has_enough = !found.is_empty() && scanned_bytes >= bytes_max * SCAN_FACTOR;
        if next >= bases.end || has_enough || started.elapsed() >= SEARCH_TIME_LIMIT {
            return Some((found, next));
        }
    }
}

fn batch_to_pb(batch: StoredBatch, holes: Vec<u32>, offsets: Vec<u32>) -> pb::RelayBatch {
    pb::RelayBatch {
        base: batch.base.get(),
        append_time_us: batch.append_time.get(),
        term: batch.term.get(),
        record_count: batch.record_count,
        holes,
        offsets,
        rejected: batch.rejected,
        crc: crc32fast::hash(&batch.batch),
        batch: batch.batch,
        producer: batch.producer.map(Into::into),
    }
}
