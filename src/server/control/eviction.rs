//! Detects that this node was removed from its cluster. A removed node raises an alarm and serves no clients, because
//! its catalog is stale and its data no longer belongs to any group.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use super::local::LocalNode;
use crate::base::alarms::AlarmKind;
use crate::raft::transport::Peers;
use crate::wire::internal::v1::NodeState;

/// Waits until the catalog or a peer reports that this node was removed, then raises the alarm.
pub(super) async fn watch(local: Arc<LocalNode>, peers: Peers, token: CancellationToken) {
    let (mut changes, mut notified) = (local.view.watch(), peers.watch_removal());
    loop {
        changes.borrow_and_update();
        let known = local.view.node(local.facts.node);
        let is_listed = known.is_some_and(|node| node.state() == NodeState::Removed);
        if *notified.borrow_and_update() || is_listed || peers.map().is_removed(local.facts.node) {
            local.alarms.raise(
                AlarmKind::Removed,
                "this node was permanently removed from its cluster and serves no clients: stop it; to reuse the \
                 machine, start it with an empty data directory",
            );
            // The nodes that a recovery has removed could otherwise form a quorum at their next start.
            if let Err(error) = local.fence(vec![local.facts.node]).await {
                tracing::warn!(%error, "cannot record the removal of this node");
            }
            return;
        }
        tokio::select! {
            () = token.cancelled() => return,
            _ = changes.changed() => {}
            _ = notified.changed() => {}
        }
    }
}
