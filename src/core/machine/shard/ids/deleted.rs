//! Transfers the deduplication state of messages that were deleted before a mirror or a backup could copy them.
//!
//! A mirror normally derives that state from the batches. A trimmed batch never arrives, and an erased message has lost
//! its ID.

use bytes::Bytes;
use prost::Message as _;

use super::IdWindow;
use super::block::{Fingerprint, decode_runs, encode_runs, fingerprints_of};
use crate::machine::LoadError;
use crate::machine::shard::publish::producers::Producers;
use crate::model::{Sequence, TimeUs};
use crate::wire::internal::v1 as pb;

/// Maximum number of producer batches in one page.
const PAGE_BATCHES_MAX: usize = 4_096;

/// Builds one page of deduplication state from a shard's stored records. `blocks` must be complete below `upto`.
///
/// `record` is the shard's record and `producers` are its separate producer records, which must be read in that order.
/// If both are empty, the page has only message IDs.
pub fn dedup_page(
    range: pb::DedupRange,
    blocks: Vec<(Sequence, Bytes)>,
    upto: Sequence,
    record: Bytes,
    producers: &[(u64, Bytes)],
) -> Result<pb::DedupPage, LoadError> {
    let record = pb::ShardRecord::decode(record).map_err(|error| LoadError::new("the shard's record", error))?;
    let producers = Producers::load(&record, producers.iter().map(|(id, record)| (*id, &record[..])))?;
    let mut batches = producers.stored_in(range.from..range.trimmed_upto.min(upto.get()));
    let upto = batches.get(PAGE_BATCHES_MAX).map_or(upto.get(), |next| next.first);
    batches.truncate(PAGE_BATCHES_MAX);
    let mut page = pb::DedupPage {
        upto,
        batches,
        ..pb::DedupPage::default()
    };
    for (at, block) in blocks {
        let block = pb::IdBlock::decode(block)
            .map_err(|error| LoadError::new(format!("message ids at {at}"), error.to_string()))?;
        if fingerprints_of(&block).any(|(sequence, _)| (range.from..upto).contains(&sequence.get())) {
            page.ids.insert(at.get(), block);
        }
    }
    Ok(page)
}

/// Returns the IDs of the selected sequences, or `None` if there are none. The result has no timestamps, so it can only
/// accompany the batches of those sequences.
pub fn select_ids(page: &pb::DedupPage, is_selected: impl Fn(u64) -> bool) -> Option<pb::DedupPage> {
    let mut ids = DeletedIds::of(page).0;
    ids.retain(|(sequence, _)| is_selected(sequence.get()));
    let first = ids.first()?.0.get();
    let block = pb::IdBlock {
        fingerprints: ids.iter().flat_map(|(_, id)| id.to_bytes()).collect(),
        runs: encode_runs(ids.iter().map(|(sequence, _)| sequence.get()..sequence.get() + 1)),
        ..pb::IdBlock::default()
    };
    Some(pb::DedupPage {
        ids: [(first, block)].into(),
        ..pb::DedupPage::default()
    })
}

/// Returns whether a page from an untrusted source holds only message IDs, in blocks that a shard could have stored.
pub fn is_valid_id_page(page: &pb::DedupPage) -> bool {
    let mut end = 0;
    for (at, block) in &page.ids {
        let runs = || decode_runs(&block.runs);
        let count: u64 = runs().map(|run| run.end - run.start).sum();
        let ids = fingerprints_of(block).filter(|(_, id)| *id != Fingerprint::PURGED);
        let is_valid = *at >= end
            && block.ids.is_empty()
            && ids.count() as u64 == count
            && runs().all(|run| run.start >= *at && u32::try_from(run.end - at).is_ok());
        if !is_valid {
            return false;
        }
        end = runs().last().map_or(*at, |run| run.end);
    }
    page.batches.is_empty()
}

/// The message IDs of a page, in sequence order.
#[derive(Debug, Default)]
pub(crate) struct DeletedIds(Vec<(Sequence, Fingerprint)>);

impl DeletedIds {
    pub fn of(page: &pb::DedupPage) -> Self {
        Self(page.ids.values().flat_map(fingerprints_of).collect())
    }
}

impl IdWindow {
    /// Like [`insert_mirrored`](Self::insert_mirrored), if `ids` has an ID for the message at `sequence`.
    pub fn insert_deleted(&mut self, ids: &DeletedIds, sequence: Sequence) {
        if let Ok(at) = ids.0.binary_search_by_key(&sequence, |(sequence, _)| *sequence) {
            self.supersede(ids.0[at].1, sequence);
        }
    }

    /// Returns the timestamp of the newest block in the window.
    pub fn newest(&self) -> Option<TimeUs> {
        self.blocks.back().map(|block| block.time)
    }
}
