//! The feature level at which a node writes entries.

use std::sync::atomic::Ordering;

use super::View;
use crate::machine::{FEATURE_LEVEL, feature_level_of};

impl View {
    /// The newest feature level that may be written now.
    pub fn feature_level(&self) -> u32 {
        let version = self
            .inner
            .read()
            .cluster
            .as_ref()
            .map_or(1, |cluster| cluster.cluster_version);
        feature_level_of(version).max(self.level_elsewhere.load(Ordering::Acquire))
    }

    /// Notes a level that is in force by another node's copy of the catalog; it never falls. This copy may be behind, and an entry of a
    /// lower level would be applied without what that node has accepted: a condition, or the one message that a purge is meant for.
    pub fn learn_level(&self, level: u32) {
        self.level_elsewhere
            .fetch_max(level.min(FEATURE_LEVEL), Ordering::AcqRel);
    }
}
