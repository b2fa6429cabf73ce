//! Applies batches copied from source streams.
//!
//! The position in the source is stored atomically with each batch, so every message is copied exactly once, even with
//! retries or several copiers.

use crate::machine::outcome::{DuplicateItem, ItemOutcome, PublishRejection};
use crate::machine::shard::ShardMachine;
use crate::model::Term;
use crate::wire::internal::v1::{PublishItem, SourceStamp};

impl ShardMachine {
    /// Returns the position reached in each source shard.
    pub fn source_positions(&self) -> Vec<SourceStamp> {
        let at = |(source, upto): (&u64, &u64)| SourceStamp {
            source: *source,
            from: 0,
            upto: *upto,
        };
        self.sources.iter().map(at).collect()
    }

    /// Returns whether the shard has ever copied from a source.
    pub fn has_source_positions(&self) -> bool {
        !self.sources.is_empty()
    }

    /// Advances a mirror's position in a source to the position that its origin has reached.
    pub(crate) fn follow_source(&mut self, source: u64, upto: u64) {
        let at = self.sources.entry(source).or_default();
        *at = upto.max(*at);
    }

    /// Rejects a batch that does not start at the shard's position in its source.
    pub(crate) fn check_source(&self, stamp: &SourceStamp) -> Option<PublishRejection> {
        let next = self.sources.get(&stamp.source).copied().unwrap_or(0);
        (stamp.from != next || stamp.upto <= next).then_some(PublishRejection::SourceAt { next })
    }

    /// Advances past a range of a source that has no messages for this shard.
    pub(crate) fn skip_source(&mut self, stamp: &SourceStamp, term: Term) -> ItemOutcome {
        self.sources.insert(stamp.source, stamp.upto);
        ItemOutcome::AllDuplicates(DuplicateItem {
            tail: self.tail,
            append_time: self.clock,
            term,
            duplicates: Vec::new(),
            whole_duplicate: false,
            totals: Vec::new(),
        })
    }

    /// Advances the source position after an item was stored.
    pub(crate) fn note_source(&mut self, item: &PublishItem, outcome: &ItemOutcome) {
        let Some(stamp) = &item.source else { return };
        match outcome {
            ItemOutcome::Stored(_) | ItemOutcome::AllDuplicates(_) => {
                self.sources.insert(stamp.source, stamp.upto);
            }
            ItemOutcome::Rejected(_) => {}
        }
    }
}
