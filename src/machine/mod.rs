//! Pure state machines, without IO, async code, a clock or randomness: their behaviour depends only on the entry and on
//! the group's own applied state, which they read through [`port`].
//!
//! After an apply has failed, the machine must not be used again: its memory may be ahead of what was written. The
//! group stops and loads it again.

pub mod consumer;
mod filter_index;
pub mod group;
pub mod meta;
pub mod outcome;
pub mod placement;
pub mod port;
pub mod shard;

pub use consumer::{AckTimes, Claimed, Consumed, ConsumerStatus, DEAD_LETTERS_SHOWN, dead_letters_of};
pub use filter_index::FilterIndex;
pub use group::{GroupMachine, GroupOutcome, is_adoptable, waits_for};
pub use meta::{LOST, MetaMachine, MetaOutcome, MetaRefusal};
pub use outcome::{
    Duplicate, DuplicateItem, ExpireOutcome, ItemOutcome, MirrorOutcome, MirrorRefusal, PurgeOutcome, PurgeRefusal,
    Refusal, StoredItem, UpdateOutcome,
};
pub use shard::{AdoptFault, Due, Epochs, ShardMachine, Wait, batch_digest};

use port::ViewError;

/// The newest feature level that this binary supports. Each entry carries the level at which it was written, and is
/// applied by the rules of that level, which never change afterwards. The contents of the levels: docs/decisions/0037.
pub const FEATURE_LEVEL: u32 = 3;

/// The newest cluster version that this binary supports.
pub const CLUSTER_VERSION: u32 = 3;

/// Cluster versions, each with the feature level that may be written from then on, because every node supports it.
const LEVELS: &[(u32, u32)] = &[(1, 1), (2, 2), (CLUSTER_VERSION, FEATURE_LEVEL)];

/// The newest feature level that may be written while this cluster version is in force.
pub fn feature_level_of(cluster_version: u32) -> u32 {
    let allowed = LEVELS.iter().filter(|(version, _)| *version <= cluster_version.max(1));
    allowed.map(|(_, level)| *level).max().unwrap_or(1).min(FEATURE_LEVEL)
}

/// Errors that stop the applying. None of them is an answer to a client: the replica must not continue.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ApplyError {
    /// Applied state could not be read.
    #[error(transparent)]
    View(#[from] ViewError),
    /// The entry was written by a newer version.
    #[error(transparent)]
    UnknownFeature(#[from] UnknownFeature),
    /// This node's copy of a shard does not match its seal.
    #[error(transparent)]
    Adopt(#[from] AdoptFault),
}

/// An entry that this binary does not support: it stops rather than guess.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UnknownFeature {
    /// The level is above [`FEATURE_LEVEL`], or missing.
    #[error("the entry has feature level {found}, this binary knows up to {FEATURE_LEVEL}: install a newer version")]
    Level { found: u32 },
    /// The command decodes to nothing.
    #[error("the entry holds a command that this binary does not know: install a newer version")]
    Command,
    /// A meta command in a group that is not the meta group, or the other way round.
    #[error("the entry holds a command of another kind of group")]
    WrongGroup,
}

/// Why persisted records cannot be loaded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot load {what}: {why}")]
pub struct LoadError {
    /// The record concerned.
    pub what: String,
    /// The error in it.
    pub why: String,
}

impl LoadError {
    pub(crate) fn new(what: impl Into<String>, why: impl ToString) -> Self {
        Self {
            what: what.into(),
            why: why.to_string(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_level_has_its_version() {
        assert_eq!(feature_level_of(0), 1, "before there were versions");
        for pair in LEVELS.windows(2) {
            assert!(pair[0].0 < pair[1].0 && pair[0].1 < pair[1].1, "{pair:?}");
        }
        let newest = LEVELS.last().map(|(_, level)| *level);
        assert_eq!(
            newest,
            Some(FEATURE_LEVEL),
            "a level that no version lets through is never written"
        );
        assert_eq!(feature_level_of(u32::MAX), FEATURE_LEVEL);
    }
}
