//! Tracks how far a shard has copied from its source streams.
//!
//! The position in the source is stored atomically with each batch, so every message is copied exactly once, even with
//! retries or several copiers.

use std::collections::BTreeMap;

use mainstem_protocol::feature::Feature;

use crate::machine::migrate::FrozenRule;
use crate::machine::outcome::PublishRejection;
use crate::machine::shard::ShardMachine;
use crate::wire::internal::v1::{Instructions, SourceFamily, SourceStamp};

impl ShardMachine {
    /// Applies the instructions that the reader of a source sends with an empty batch.
    pub(super) fn apply_source_instructions(&mut self, level: u32, instructions: &Instructions) {
        if FrozenRule::SourceFamilies.is_active(level)
            && let Some(family) = &instructions.source_family
        {
            self.sources.register(family);
        }
        if Feature::SourceRetention.is_active(level)
            && let Some(position) = instructions.hold
        {
            self.advance_hold(position);
        }
    }
}

#[derive(Debug, Clone, Copy, Default)]
struct Position {
    next: u64,
    /// The [`SourceFamily`] that last listed this source, or 0.
    family: u64,
}

/// How far a shard has copied from each shard of its source streams.
#[derive(Debug, Default)]
pub(crate) struct SourcePositions(BTreeMap<u64, Position>);

impl SourcePositions {
    pub fn load(stored: &[SourceStamp]) -> Self {
        let position = |stamp: &SourceStamp| Position {
            next: stamp.upto,
            family: stamp.from,
        };
        Self(stored.iter().map(|stamp| (stamp.source, position(stamp))).collect())
    }

    /// Records the current sources of a family. Sources that replace others take over their lowest position, so that
    /// editing a filter neither repeats nor skips messages.
    pub fn register(&mut self, family: &SourceFamily) {
        let is_new = |source: &u64| self.0.get(source).is_none_or(|known| known.family != family.id);
        let added: Vec<u64> = family.sources.iter().copied().filter(is_new).collect();
        let mut replaced = Vec::new();
        self.0.retain(|source, position| {
            if position.family != family.id || family.sources.contains(source) {
                return true;
            }
            replaced.push(position.next);
            // A source that is only removed keeps its position, in case it is added again.
            position.family = 0;
            added.is_empty()
        });
        let inherited = replaced.into_iter().min().unwrap_or(0);
        for source in added {
            let position = self.0.entry(source).or_default();
            (position.next, position.family) = (position.next.max(inherited), family.id);
        }
    }

    /// Adopts the families of a mirror's origin.
    pub fn follow_families(&mut self, origin: &[SourceStamp]) {
        if origin.is_empty() {
            return;
        }
        let origin = Self::load(origin);
        for (source, position) in &mut self.0 {
            position.family = origin.0.get(source).map_or(0, |theirs| theirs.family);
        }
    }

    /// Returns the positions in the format of the shard's record.
    pub fn to_stamps(&self) -> Vec<SourceStamp> {
        let stamp = |(source, position): (&u64, &Position)| SourceStamp {
            source: *source,
            from: position.family,
            upto: position.next,
        };
        self.0.iter().map(stamp).collect()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Rejects a batch that does not start at the shard's position in its source.
    pub fn check(&self, stamp: &SourceStamp) -> Option<PublishRejection> {
        let known = self.0.get(&stamp.source);
        let next = known.map_or(0, |position| position.next);
        // Once sources are registered, an unknown source has been replaced while its batch was in flight.
        let is_replaced = known.is_none() && self.0.values().any(|position| position.family != 0);
        (is_replaced || stamp.from != next || stamp.upto <= next).then_some(PublishRejection::SourceAt { next })
    }

    /// Advances the position in `source` to `upto`. A position never moves back.
    pub fn advance(&mut self, source: u64, upto: u64) {
        let position = self.0.entry(source).or_default();
        position.next = upto.max(position.next);
    }
}
