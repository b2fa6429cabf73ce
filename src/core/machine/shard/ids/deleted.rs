//! Transfers the deduplication state of messages that were deleted before a mirror could copy them.
//!
//! A mirror normally derives that state from the batches. A trimmed batch never arrives, and an erased message has lost
//! its ID.

use bytes::Bytes;
use prost::Message as _;

use super::IdWindow;
use super::block::{Fingerprint, fingerprints_of};
use crate::machine::LoadError;
use crate::machine::shard::publish::producers::Producers;
use crate::model::{Sequence, TimeUs};
use crate::wire::internal::v1 as pb;

/// Maximum number of producer batches in one page.
const PAGE_BATCHES_MAX: usize = 4_096;

/// Builds one page of deduplication state from a shard's stored records. `blocks` must be complete below `upto`.
pub fn dedup_page(
    range: pb::DedupRange,
    blocks: Vec<(Sequence, Bytes)>,
    upto: Sequence,
    producers: &[(u64, Bytes)],
) -> Result<pb::DedupPage, LoadError> {
    let producers = Producers::load(producers.iter().map(|(id, record)| (*id, &record[..])))?;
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

/// The message IDs of a page, in sequence order.
#[derive(Debug, Default)]
pub(crate) struct DeletedIds(Vec<(Sequence, Fingerprint)>);

impl DeletedIds {
    pub fn of(page: &pb::DedupPage) -> Self {
        Self(page.ids.values().flat_map(fingerprints_of).collect())
    }
}

impl IdWindow {
    /// Adds the ID of the message at `sequence`, if `ids` has one and it is not a duplicate.
    pub fn insert_deleted(&mut self, ids: &DeletedIds, sequence: Sequence) {
        if let Ok(at) = ids.0.binary_search_by_key(&sequence, |(sequence, _)| *sequence) {
            let _ = self.insert_fingerprint(ids.0[at].1, sequence);
        }
    }

    /// Returns the timestamp of the newest block in the window.
    pub fn newest(&self) -> Option<TimeUs> {
        self.blocks.back().map(|block| block.time)
    }
}
