//! Tells the mirrors and sources when the shards that this node leads may have changed.

use std::collections::BTreeSet;
use std::time::Duration;

use super::local::LocalCluster;
use crate::control::view::ShardPlace;
use crate::model::{GroupId, Revision};

/// Interval at which the groups are checked for changes that cause no event, such as a stalled disk.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between scans. A region failover changes the catalog several times for each stream.
const SCAN_INTERVAL_MIN: Duration = Duration::from_millis(25);

/// The state on which one scan of the streams is based. Its size does not depend on the number of streams.
#[derive(PartialEq, Eq)]
pub(super) struct Leadership {
    revision: Revision,
    feature_level: u32,
    groups: BTreeSet<GroupId>,
    /// A shard is being created or moved, so the scan must be repeated even if nothing else changes.
    is_unsettled: bool,
}

impl Leadership {
    pub(super) fn current(local: &LocalCluster) -> Self {
        let groups = local.broker.groups().all();
        Self {
            revision: local.catalog_revision(),
            feature_level: local.control.view().feature_level(),
            groups: groups
                .iter()
                .filter(|group| group.is_leader())
                .map(|group| group.id)
                .collect(),
            is_unsettled: false,
        }
    }

    /// Returns whether this node leads a shard.
    pub(super) fn leads(&mut self, local: &LocalCluster, place: &ShardPlace) -> bool {
        let leads = local.broker.replicas().local_leader(place.shard).is_some();
        self.is_unsettled |= leads != self.groups.contains(&place.group);
        leads
    }

    /// Waits until another scan could have a different result.
    pub(super) async fn changed(mut self, local: &LocalCluster) {
        let is_unsettled = std::mem::take(&mut self.is_unsettled);
        let (mut changes, mut events) = (local.control.view().watch(), local.broker.groups().events());
        tokio::time::sleep(SCAN_INTERVAL_MIN).await;
        while self == Self::current(local) {
            tokio::select! {
                _ = changes.changed() => {}
                _ = events.recv() => {}
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
            if is_unsettled {
                return;
            }
        }
    }
}
