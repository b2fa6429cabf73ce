//! Transfers leadership away from a node that cannot reach the catalog leader although other nodes can, for example
//! because one network link is broken.
//!
//! Raft groups led by the partitioned node would still accept publishes. However, they could not replace a lost
//! replica, and would miss updates and removals of their streams.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use prost::Message;
use tokio_util::sync::CancellationToken;

use super::GroupTasks;
use crate::catalog::{PING_TIMEOUT, QUORUM_TIMEOUT};
use crate::model::NodeId;
use crate::raft::transport::{PeerMethod, Peers};
use crate::wire::internal as pb;

/// Interval between partition checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Periodically checks whether this node has lost contact with the catalog leader. If so, transfers leadership of its
/// groups to nodes that still have contact. Runs until cancelled.
pub(crate) async fn watch_for_partition(tasks: Arc<GroupTasks>, token: CancellationToken) {
    while token
        .run_until_cancelled(tokio::time::sleep(CHECK_INTERVAL))
        .await
        .is_some()
    {
        if let Some(peers) = &tasks.local.peers
            && tasks.local.is_partitioned()
        {
            token
                .run_until_cancelled(transfer_to_connected_nodes(&tasks, peers))
                .await;
        }
    }
}

async fn transfer_to_connected_nodes(tasks: &GroupTasks, peers: &Peers) {
    let local = &tasks.local;
    let led: Vec<_> = local
        .groups
        .all()
        .into_iter()
        .filter(|group| group.has_quorum(QUORUM_TIMEOUT))
        .collect();
    let place = |id| local.view.group(id).into_iter().flat_map(|place| place.replicas);
    let own = local.facts.node;
    let nodes: BTreeSet<NodeId> = led
        .iter()
        .flat_map(|group| place(group.id))
        .map(|(_, node)| node)
        .collect();
    let ping = bytes::Bytes::from(
        pb::NodePing {
            catalog: true,
            ..pb::NodePing::default()
        }
        .encode_to_vec(),
    );
    let asked = nodes.into_iter().filter(|node| *node != own).map(|node| {
        let ping = ping.clone();
        async move {
            let answer = peers.call(node, PeerMethod::NodePing, ping, PING_TIMEOUT).await.ok()?;
            pb::NodePong::decode(answer).ok()?.hears_catalog.then_some(node)
        }
    });
    // If no node has contact, the catalog has no leader and a transfer would not help.
    let connected: BTreeSet<NodeId> = join_all(asked).await.into_iter().flatten().collect();
    for group in led {
        let (voters, current) = (group.members().voters, group.in_sync_replicas());
        let fits = |(replica, node): &(_, NodeId)| {
            connected.contains(node) && voters.contains(replica) && current.contains(replica)
        };
        if let Some((replica, node)) = place(group.id).find(fits) {
            tracing::warn!(group = %group.id, %node, "this node is partitioned from the catalog leader; transferring leadership of the group");
            tasks.queue_transfer(group.id, replica);
        }
    }
}
