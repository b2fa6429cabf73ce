//! Reads the parts of a shard that a backup needs, from a snapshot.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message as _;

use super::Part;
use crate::consume::checkpoints::{EXPORT_BYTES, pack};
use crate::error::ReadError;
use crate::machine::Epochs;
use crate::machine::consumer::ConsumerState;
use crate::machine::shard::{dedup_page, known_ids, report_uncertain, select_ids, yielding_consumers};
use crate::mirror::stored_count;
use crate::model::Sequence;
use crate::read::reader::{FILL_BYTES, damaged, storage};
use crate::storage::StoredShard;
use crate::wire::internal as pb;
use crate::wire::outline;
use crate::wire::v1::RetentionPolicy;

/// Maximum number of batches and of records whose deletions are in one excerpt.
const DELETED_BATCHES_MAX: usize = 4_096;
const DELETED_RECORDS_MAX: usize = 100_000;
/// The average size of a page of trimmed message IDs, and the size at which any page of IDs is full.
const ID_PAGE_BYTES: u64 = 256 << 10;
const ID_PAGE_BYTES_MAX: usize = 1 << 20;

/// Returns the mark of the writer epoch that has the last message below `tail`.
pub fn epoch_mark_at(epochs: &[pb::EpochStart], tail: u64) -> u64 {
    let epoch = epochs.iter().rfind(|epoch| epoch.start < tail);
    epoch.map_or(0, |epoch| epoch.mark)
}

/// Returns the part of a shard's record that a restore from a backup or from the tier takes over.
pub(crate) fn exported_state(record: &pb::ShardRecord) -> pb::PieceState {
    pb::PieceState {
        expired_marker: record.expired_marker,
        epoch_mark: Some(epoch_mark_at(&record.epochs, record.tail)),
        epochs: record.epochs.clone(),
        gathered: record.sources.clone(),
        gathered_at: record.tail,
        ..pb::PieceState::default()
    }
}

/// Returns a shard's positions, and one part of its data.
pub fn read_excerpt(snapshot: &dyn StoredShard, part: Option<Part>) -> Result<pb::ShardExcerpt, ReadError> {
    let record = snapshot
        .record()
        .map_err(storage)?
        .ok_or(ReadError::ReplicaUnavailable)?;
    let record = pb::ShardRecord::decode(record).map_err(damaged)?;
    let collects_consumers = record.config.as_ref().is_some_and(pb::ShardConfig::collects_consumers);
    if collects_consumers && !matches!(part, Some(Part::Release(_))) {
        return Err(ReadError::Unreachable(crate::consume::COLLECTING.into()));
    }
    let mut excerpt = pb::ShardExcerpt {
        floor: record.floor,
        tail: record.tail,
        messages: record.messages,
        bytes: record.bytes,
        has_ttls: record.next_due_us.is_some(),
        has_schedules: record.next_delivery_us.is_some(),
        gap_end: Epochs::of(record.epochs.clone())
            .gaps()
            .next_back()
            .map_or(0, |gap| gap.end),
        ..pb::ShardExcerpt::default()
    };
    match part {
        None | Some(Part::Release(_)) => {}
        Some(Part::ConsumersAfter(after)) => excerpt.consumers = Some(consumers(snapshot, &record, after)?),
        Some(Part::DeletedFrom(from)) => {
            let found = snapshot.deletions(Sequence::new(from), DELETED_BATCHES_MAX, DELETED_RECORDS_MAX);
            for (base, offsets) in found.map_err(storage)? {
                let base = base.get();
                excerpt.deleted.push(pb::DeletedRecords { base, offsets });
            }
        }
        Some(Part::State(_)) => {
            let state = excerpt.state.insert(exported_state(&record));
            let confirmation = record.confirmation.unwrap_or_default();
            let lost = confirmation.lost_backlog.unwrap_or_default().unexamined();
            // The restored stream will never receive the replacements that a mirror awaits.
            let is_incomplete = record.tail < confirmation.complete_at;
            if record.ids_purged > 0 || is_incomplete || !lost.is_empty() {
                let blocks = snapshot.id_blocks().map_err(storage)?;
                let mut ids = known_ids(&blocks, Sequence::new(record.tail), record.ids_purged).map_err(damaged)?;
                report_uncertain(&mut ids, lost.start..lost.end.min(record.tail));
                if is_incomplete {
                    report_uncertain(&mut ids, confirmation.last_complete..record.tail);
                }
                state.ids = Some(ids);
            }
        }
        Some(Part::Batches(range)) => {
            let found = snapshot.batches(Sequence::new(range.from), FILL_BYTES.min(range.bytes_max as usize));
            for (record, deleted) in found.map_err(storage)? {
                if !outline::is_outline(&record.batch) {
                    excerpt.batches.push(pb::MirroredBatch::new(record, deleted));
                    continue;
                }
                for (mut batch, deleted) in
                    outline::split_holes(&outline::skeletons(&record).map_err(damaged)?, &deleted)
                {
                    if batch.end().get() > range.from {
                        batch.batch = Bytes::new();
                        excerpt.batches.push(pb::MirroredBatch::new(batch, deleted));
                    }
                }
                excerpt.outlines.push(pb::MirroredBatch::new(record, deleted));
            }
            excerpt.ids = deleted_ids(snapshot, record.floor, &mut excerpt.batches)?;
        }
        Some(Part::TrimmedIdsFrom(from)) => excerpt.ids = trimmed_ids(snapshot, from, record.floor)?,
    }
    Ok(excerpt)
}

/// Reads a page of the message IDs in `from..upto`. The page also ends after a block for which `is_last` is true.
fn id_page(
    snapshot: &dyn StoredShard,
    from: u64,
    upto: u64,
    is_last: impl Fn(&[u8]) -> bool,
) -> Result<pb::DedupPage, ReadError> {
    let (mut blocks, mut bytes, mut is_full, mut end) = (Vec::new(), 0, false, Sequence::new(upto));
    let scanned = snapshot.id_blocks_from(Sequence::new(from), &mut |at, block| {
        if is_full || at >= end {
            end = end.min(at);
            return false;
        }
        bytes += block.len();
        is_full = bytes >= ID_PAGE_BYTES_MAX || is_last(block);
        blocks.push((at, Bytes::copy_from_slice(block)));
        true
    });
    scanned.map_err(storage)?;
    let range = pb::DedupRange {
        from,
        trimmed_upto: from,
        upto,
    };
    dedup_page(range, blocks, end, Bytes::new(), &[]).map_err(damaged)
}

/// Returns the IDs of the deleted messages in `batches`. Drops the batches whose IDs do not fit in one page.
fn deleted_ids(
    snapshot: &dyn StoredShard,
    floor: u64,
    batches: &mut Vec<pb::MirroredBatch>,
) -> Result<Option<pb::DedupPage>, ReadError> {
    let first = batches
        .iter()
        .find(|batch| batch.base < floor || !batch.deleted.is_empty());
    let Some((first, last)) = first.zip(batches.last()) else {
        return Ok(None);
    };
    let page = id_page(snapshot, first.base, last.base + stored_count(last), |_| false)?;
    batches.retain(|batch| batch.base < page.upto);
    Ok(select_ids(&page, |sequence| {
        let started = &batches[..batches.partition_point(|batch| batch.base <= sequence)];
        started.last().is_some_and(|batch| {
            sequence < floor || batch.deleted.binary_search(&((sequence - batch.base) as u32)).is_ok()
        })
    }))
}

/// Returns the next page of the IDs before the shard's first batch, or `None` after the last page.
fn trimmed_ids(snapshot: &dyn StoredShard, from: u64, floor: u64) -> Result<Option<pb::DedupPage>, ReadError> {
    // Content-defined boundaries give consecutive runs mostly identical pages, which a backup stores only once.
    let is_last = |block: &[u8]| xxhash_rust::xxh3::xxh3_64(block) % ID_PAGE_BYTES < block.len() as u64;
    let mut page = id_page(snapshot, from, floor, is_last)?;
    if page.upto == floor {
        if page.ids.is_empty() {
            return Ok(None);
        }
        let first = read_excerpt(
            snapshot,
            Some(Part::Batches(pb::ExportBatches {
                from: floor,
                bytes_max: 1,
            })),
        )?
        .batches;
        page.upto = first.first().map_or(floor, |batch| floor.min(batch.base));
    }
    Ok((page.upto > from).then_some(page))
}

fn load_consumer(snapshot: &dyn StoredShard, id: u64) -> Result<ConsumerState, ReadError> {
    let records = snapshot.consumer(id).map_err(storage)?;
    let records = records.iter().map(|(part, record)| (*part, record.as_ref()));
    ConsumerState::load(id, records).map_err(|e| ReadError::Storage(e.to_string()))
}

fn all_consumers(snapshot: &dyn StoredShard) -> Result<Vec<ConsumerState>, ReadError> {
    let (mut all, mut after) = (Vec::new(), 0);
    while let Some(id) = snapshot.consumer_after(after).map_err(storage)? {
        all.push(load_consumer(snapshot, id)?);
        after = id;
    }
    Ok(all)
}

/// Returns one page of consumers. Those of a mirror are exported as a forced promotion would leave them, because a restore
/// cannot tell the local ones from those of the origin.
fn consumers(
    snapshot: &dyn StoredShard,
    record: &pb::ShardRecord,
    after: u64,
) -> Result<pb::ConsumerExport, ReadError> {
    let may_have_conflicts = |config: &&pb::ShardConfig| {
        config.follows
            && matches!(
                config.retention(),
                RetentionPolicy::Interest | RetentionPolicy::WorkQueue
            )
    };
    let mut yielding = match record.config.as_ref().filter(may_have_conflicts) {
        Some(config) => yielding_consumers(
            all_consumers(snapshot)?,
            config.retention(),
            Sequence::new(record.floor),
        ),
        None => BTreeMap::new(),
    };
    let mut page = pb::ConsumerExport {
        last_id: after,
        ..pb::ConsumerExport::default()
    };
    let (mut total_bytes, mut last_bytes) = (0, 0);
    while !page.more
        && let Some(id) = snapshot.consumer_after(page.last_id).map_err(storage)?
    {
        let mut state = match yielding.remove(&id) {
            Some(original) => original,
            None => Some(load_consumer(snapshot, id)?),
        };
        if let Some(state) = state
            .as_mut()
            .filter(|_| record.config.as_ref().is_some_and(|config| config.follows))
        {
            state.merge_hidden_offset(Sequence::new(record.floor)..Sequence::new(record.tail));
        }
        for part in state.iter().flat_map(ConsumerState::checkpoint) {
            total_bytes += part.encoded_len();
            pack(&mut page.changes, &mut last_bytes, part);
        }
        (page.last_id, page.more) = (id, total_bytes >= EXPORT_BYTES);
    }
    Ok(page)
}
