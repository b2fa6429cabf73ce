//! Tracks how far a shard has copied from its source streams.
//!
//! The position in the source is stored atomically with each batch, so every message is copied exactly once, even with
//! retries or several copiers.

use std::collections::BTreeMap;

use crate::machine::outcome::PublishRejection;
use crate::wire::internal::v1::SourceStamp;

/// How far a shard has copied from each shard of its source streams.
#[derive(Debug, Default)]
pub(crate) struct SourcePositions(BTreeMap<u64, u64>);

impl SourcePositions {
    pub fn load(stored: &[SourceStamp]) -> Self {
        Self(stored.iter().map(|stamp| (stamp.source, stamp.upto)).collect())
    }

    /// Returns the positions in the format of the shard's record.
    pub fn to_stamps(&self) -> Vec<SourceStamp> {
        let stamp = |(source, upto): (&u64, &u64)| SourceStamp {
            source: *source,
            from: 0,
            upto: *upto,
        };
        self.0.iter().map(stamp).collect()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Rejects a batch that does not start at the shard's position in its source.
    pub fn check(&self, stamp: &SourceStamp) -> Option<PublishRejection> {
        let next = self.0.get(&stamp.source).copied().unwrap_or(0);
        (stamp.from != next || stamp.upto <= next).then_some(PublishRejection::SourceAt { next })
    }

    /// Advances the position in `source` to `upto`. A position never moves back.
    pub fn advance(&mut self, source: u64, upto: u64) {
        let position = self.0.entry(source).or_default();
        *position = upto.max(*position);
    }
}
