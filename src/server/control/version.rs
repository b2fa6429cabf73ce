//! Raises the cluster version as soon as every node supports a higher one.
//!
//! New formats are written only after their version is active. A node that does not support the active version cannot
//! join.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::Control;
use crate::model::GroupId;
use crate::wire::internal as pb;

/// Maximum interval between checks for a higher cluster version. A failed proposal is retried at the next check.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the highest cluster version that a node supports. Nodes that predate cluster versions report 0 and support
/// version 1.
pub(super) fn supported_by(node: &pb::NodeRecord) -> u32 {
    node.cluster_version_max.max(1)
}

/// Returns the highest cluster version supported by all nodes, and the highest supported by any node.
pub(super) fn supported_versions(nodes: &[pb::NodeRecord]) -> (u32, u32) {
    let present = || nodes.iter().filter(|node| node.state() != pb::NodeState::Removed);
    let all = present().map(supported_by).min().unwrap_or(1);
    let any = present().map(supported_by).max().unwrap_or(1);
    (all, any)
}

/// Activates the highest cluster version that all nodes support, if it is above the active version.
pub(super) async fn raise(control: &Control) {
    let now = control
        .local
        .view
        .cluster()
        .map(|cluster| cluster.cluster_version.max(1));
    let (all, _) = supported_versions(&control.local.view.nodes());
    if now.is_none_or(|now| all <= now) {
        return;
    }
    let op = pb::meta_command::Op::SetClusterVersion(pb::SetClusterVersion { version: all });
    if control.catalog.try_propose("raising the cluster version", op).await {
        tracing::info!(
            version = all,
            "all nodes support this cluster version; it is now active"
        );
    }
}

/// Raises the cluster version whenever possible while this node leads the catalog. Runs until cancelled.
pub(super) async fn run(control: Arc<Control>, token: CancellationToken) {
    let mut changes = control.local.view.watch();
    loop {
        changes.borrow_and_update();
        if control
            .local
            .groups
            .get(GroupId::META)
            .is_some_and(|meta| meta.is_leader())
        {
            raise(&control).await;
        }
        // A change to a node's catalog record wakes this task, but a change of the catalog leader does not. The timeout
        // covers that case.
        let wait = tokio::time::timeout(CHECK_INTERVAL, changes.changed());
        if token.run_until_cancelled(wait).await.is_none() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_node_limits_the_version() {
        let node = |version, removed| pb::NodeRecord {
            cluster_version_max: version,
            state: if removed {
                pb::NodeState::Removed
            } else {
                pb::NodeState::Active
            }
            .into(),
            ..pb::NodeRecord::default()
        };
        assert_eq!(supported_versions(&[]), (1, 1));
        assert_eq!(supported_versions(&[node(0, false), node(3, false)]), (1, 3));
        assert_eq!(
            supported_versions(&[node(2, false), node(3, false), node(1, true)]),
            (2, 3)
        );
    }
}
