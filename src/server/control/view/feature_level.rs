//! The feature level at which this node writes Raft log entries. An entry's level selects the rules by which replicas
//! apply it, so that all replicas apply it identically.

use std::sync::atomic::Ordering;

use super::View;
use crate::machine::migrate::MIGRATED_VERSION;
use crate::machine::{FEATURE_LEVEL, feature_level_of};

impl View {
    /// Returns true if this node's copy of the catalog is loaded, and is below the lowest version at which a node serves.
    pub fn awaits_migration(&self) -> bool {
        let inner = self.inner.read();
        inner
            .cluster
            .as_ref()
            .is_some_and(|cluster| cluster.cluster_version < MIGRATED_VERSION)
    }

    /// Returns the highest feature level that this node may use for new Raft log entries.
    pub fn feature_level(&self) -> u32 {
        let version = self
            .inner
            .read()
            .cluster
            .as_ref()
            .map_or(MIGRATED_VERSION, |cluster| cluster.cluster_version);
        feature_level_of(version).max(self.peer_feature_level.load(Ordering::Acquire))
    }

    /// Records a feature level that is active according to another node's catalog. The level never decreases.
    ///
    /// The local catalog may be behind. If this node proposed the other node's request at a lower level, replicas would
    /// ignore newer fields of the request.
    pub fn learn_level(&self, level: u32) {
        self.peer_feature_level
            .fetch_max(level.min(FEATURE_LEVEL), Ordering::AcqRel);
    }
}
