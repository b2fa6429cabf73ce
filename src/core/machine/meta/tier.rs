//! The location of the cluster's tier, and the tombstones of shards whose objects must be deleted.

use super::cluster::ClusterState;
use super::commit::{Applied, Commit};
use super::stream_table::StreamTable;
use super::{MetaRejection, spec_of};
use crate::machine::migrate::FrozenRule;
use crate::wire::internal as pb;
use crate::wire::v1::StreamSpec;

const DELETE_AFTER_DEFAULT_US: u64 = 24 * 3_600 * 1_000_000;
const DELETE_AFTER_MIN_US: u64 = 1_000_000;
/// The objects of a shard whose tombstone is evicted are never deleted.
const DELETED_SHARDS_MAX: usize = 16_384;

impl pb::StreamRecord {
    /// Returns whether the tier may have objects of this stream.
    pub fn uses_tier(&self) -> bool {
        self.was_tiered || spec_of(self).is_tiered()
    }
}

impl pb::ClusterRecord {
    pub(super) fn add_tier_tombstones(&mut self, stream: &pb::StreamRecord) {
        if let Some(tier) = self.tier.as_mut().filter(|_| stream.uses_tier()) {
            tier.deleted_shards
                .extend(stream.shards.iter().map(|place| place.shard_id));
            super::tombstones::keep_last(&mut tier.deleted_shards, DELETED_SHARDS_MAX);
        }
    }
}

/// Returns a number that changes when a stream that uses the tier is created or edited. `revisions` are those of such streams.
pub fn tiered_revisions(revisions: impl Iterator<Item = u64>) -> u64 {
    revisions.fold(0, |sum, revision| sum.wrapping_add(revision))
}

impl ClusterState {
    pub fn check_tiered(&self, spec: &StreamSpec) -> Result<(), MetaRejection> {
        if spec.is_tiered() && self.initialised()?.tier.is_none() {
            let why = "a local limit needs a tier; set one with `mainstem cluster tier set`".into();
            return Err(MetaRejection::BadSpec { why });
        }
        Ok(())
    }

    pub fn update_tier(&self, streams: &StreamTable, update: &pb::UpdateTier) -> Applied {
        self.require(FrozenRule::Tiering)?;
        let bad = |why: String| Err(MetaRejection::BadSettings { why });
        let mut cluster = self.edit()?;
        if let Some(expected) = update.unset_at_revisions {
            self.require(FrozenRule::TierRecovery)?;
            let tiered = streams.iter().filter(|stream| stream.uses_tier());
            if tiered_revisions(tiered.map(|stream| stream.revision)) != expected {
                return bad("a tiered stream has changed; repeat the command".into());
            }
            cluster.tier = None;
            return Ok(Commit::Cluster(cluster));
        }
        let tier = cluster.tier.get_or_insert(pb::TierRecord {
            delete_after_us: DELETE_AFTER_DEFAULT_US,
            ..pb::TierRecord::default()
        });
        if let Some(location) = update.location.as_ref().filter(|location| **location != tier.location) {
            let finishes_move = *location == tier.next_location && update.move_id == tier.move_id;
            let has_objects = !tier.location.is_empty() && !finishes_move;
            if let Some(stream) = streams.iter().find(|stream| has_objects && stream.uses_tier()) {
                let name = &spec_of(stream).name;
                return bad(format!(
                    "the location cannot change, because stream {name:?} may have objects in {}",
                    tier.location
                ));
            }
            // A location that no longer exists must not prevent the change, so its unused objects are left behind.
            if *location != std::mem::take(&mut tier.next_location) {
                tier.deleted_shards.clear();
            }
            tier.location.clone_from(location);
        }
        if let Some(next) = &update.next_location {
            self.require(FrozenRule::TierRecovery)?;
            tier.next_location.clone_from(next);
            tier.move_id = update.move_id;
        }
        tier.delete_after_us = update.delete_after_us.unwrap_or(tier.delete_after_us);
        if tier.location.is_empty() {
            return bad("the tier needs a location".into());
        }
        if tier.delete_after_us < DELETE_AFTER_MIN_US {
            return bad("delete_after must be at least 1s".into());
        }
        tier.deleted_shards.retain(|shard| !update.swept_shards.contains(shard));
        Ok(Commit::Cluster(cluster))
    }
}
