//! Responds to a producer's retry.

use super::Entry;
use super::producers::BatchResponse;
use crate::machine::outcome::{Duplicate, DuplicateItem, ItemOutcome, StoredItem};
use crate::machine::port::ViewError;
use crate::machine::shard::ShardMachine;
use crate::model::batch::BatchView;
use crate::wire::internal::v1 as pb;

impl ShardMachine {
    /// Rebuilds the original outcome for a retried batch.
    pub(super) fn replay_response(
        &self,
        entry: &Entry<'_>,
        item: &pb::PublishItem,
        response: BatchResponse,
    ) -> Result<ItemOutcome, ViewError> {
        let (first, count, append_time, term) = match response {
            BatchResponse::Rejected(rejection) => return Ok(ItemOutcome::Rejected(rejection)),
            BatchResponse::Stored {
                first,
                count,
                time,
                term,
            } => (first, count, time, term),
        };
        // The duplicates are either all records, or those that the stored batch lists as rejected.
        let positions = match count {
            0 => BatchView::trusted(item.batch.clone()).map_or(vec![], |view| (0..view.len()).collect()),
            // The batch has been trimmed, so report no duplicates. Replicas drop trimmed batches from disk at different
            // times, so reading this one would not be deterministic.
            _ if first.plus(count) <= self.store.floor() => vec![],
            _ => match self.store.batch_at_or_before(entry.view, first)? {
                Some(batch) if batch.base == first => batch.rejected,
                // A former mirror has a placeholder for the batches that it was too late to receive.
                Some(placeholder) if placeholder.end() > first => vec![],
                Some(_) | None if first < self.store.floor() => vec![],
                Some(_) | None => return Err(ViewError(format!("shard {}: no batch at {first}", self.store.shard()))),
            },
        };
        let duplicates = Vec::from_iter(positions.into_iter().map(|position| Duplicate {
            position,
            original: None,
        }));
        Ok(match count {
            0 => ItemOutcome::AllDuplicates(DuplicateItem {
                mirrored: self.config.mirrored,
                tail: self.store.tail(),
                append_time,
                term,
                duplicates,
                whole_duplicate: true,
                totals: Vec::new(),
            }),
            _ => ItemOutcome::Stored(StoredItem {
                mirrored: self.config.mirrored,
                first,
                last: first.plus(count - 1),
                tail: self.store.tail(),
                append_time,
                term,
                duplicates,
                whole_duplicate: true,
                totals: Vec::new(),
            }),
        })
    }
}
