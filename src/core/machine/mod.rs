//! Deterministic state machines for shards and the catalog.
//!
//! The machines use no I/O, async code, clock or randomness. Their behaviour depends only on the log entry and on the
//! Raft group's own applied state, which they read through [`port`].
//!
//! A machine must not be used after it has failed to apply a log entry, because its in-memory state may be ahead of the
//! stored state. The Raft group stops, and the machine is reloaded from storage.
//!
//! Stored codes, encodings and digest inputs never change, because replicas of different releases compare digests.
//! Batches that a machine generates are not compressed, because the output of a compressor can differ between releases.

pub mod advisories;
pub mod consumer;
mod filter_index;
pub mod group;
pub mod meta;
pub mod migrate;
pub mod outcome;
pub mod placement;
pub mod port;
pub mod shard;

pub use consumer::{AckTimes, Claimed, Consumed, ConsumerStatus, DEAD_LETTERS_SHOWN, DeadLetterPage};
pub use filter_index::FilterIndex;
pub use group::{GroupMachine, GroupOutcome, is_adoptable, waits_for};
pub use meta::{LOST, MetaMachine, MetaOutcome, MetaRejection};
pub use outcome::{
    Duplicate, DuplicateItem, ExpireOutcome, ItemOutcome, MirrorOutcome, MirrorRejection, PublishRejection,
    PurgeOutcome, PurgeRejection, StoredItem, UpdateOutcome,
};
pub use shard::{AdoptFault, Confirmations, Epochs, ExpiryDeadlines, ShardMachine, Timing, batch_digest};

use mainstem_protocol::feature::Feature;
use port::ViewError;

/// The newest feature level that this binary supports. A feature level is a version of the rules for applying log
/// entries.
///
/// Each log entry records its feature level and is always applied by that level's rules, which never change after a
/// release. See `docs/internals/design.md`.
pub const FEATURE_LEVEL: u32 = Feature::NEWEST_VERSION;

/// The newest cluster version that this binary supports.
pub const CLUSTER_VERSION: u32 = Feature::NEWEST_VERSION;

/// Returns the feature level of new log entries at `cluster_version`. No entry is written below
/// [`MIGRATED_VERSION`](migrate::MIGRATED_VERSION).
pub fn feature_level_of(cluster_version: u32) -> u32 {
    cluster_version.clamp(migrate::MIGRATED_VERSION, FEATURE_LEVEL)
}

/// A fatal error while applying a log entry. The replica must stop. Unlike a rejection, this error is not a response to
/// a client.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ApplyError {
    /// Applied state could not be read.
    #[error(transparent)]
    View(#[from] ViewError),
    /// The log entry was written by a newer version.
    #[error(transparent)]
    UnknownFeature(#[from] UnknownFeature),
    /// The local copy of a shard that is moving between Raft groups does not match the state that the source group
    /// reported.
    #[error(transparent)]
    Adopt(#[from] AdoptFault),
}

/// A log entry that this binary cannot apply. The replica stops, because guessing could make replicas diverge.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UnknownFeature {
    /// The log entry's feature level is missing or is above [`FEATURE_LEVEL`].
    #[error(
        "the entry has feature level {found}, but this binary supports up to {FEATURE_LEVEL}: install a newer version"
    )]
    Level { found: u32 },
    /// The command is empty or of an unknown type.
    #[error("the entry contains a command that this binary does not support: install a newer version")]
    Command,
    /// A catalog command was sent to a data group, or a shard command to the catalog.
    #[error("the entry contains a command for a different kind of Raft group")]
    WrongGroup,
}

/// An error while loading persisted records.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot load {what}: {why}")]
pub struct LoadError {
    /// The record that failed to load.
    pub what: String,
    /// The cause.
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
    fn new_entries_have_a_level_at_which_nodes_serve() {
        assert_eq!([0, 1, 5, 6, 7].map(feature_level_of), [6, 6, 6, 6, 7]);
        assert_eq!(feature_level_of(u32::MAX), FEATURE_LEVEL);
    }
}
