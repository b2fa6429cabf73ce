//! Transfers leadership away from a node that is partitioned from the catalog leader while other nodes are not, for
//! example by one broken network link.
//!
//! Groups led by such a node would still accept publishes. However, they could not replace a lost replica, and would
//! miss updates and removals of their streams.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use prost::Message;
use tokio_util::sync::CancellationToken;

use super::PING_TIMEOUT;
use crate::control::Control;
use crate::control::catalog::QUORUM_TIMEOUT;
use crate::model::{GroupId, NodeId};
use crate::raft::transport::{PeerMethod, Peers};
use crate::wire::internal as pb;

/// Interval between partition checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A node with no contact with the catalog leader for this long is considered partitioned.
const PARTITION_TIMEOUT: Duration = Duration::from_secs(10);
/// A node may receive leadership only if it has had contact with the catalog leader within this time.
const RECENT_CONTACT_LIMIT: Duration = Duration::from_secs(3);

/// Checks for a partition periodically and transfers leadership if there is one. Runs until cancelled.
pub async fn watch_for_partition(control: Arc<Control>, token: CancellationToken) {
    while token
        .run_until_cancelled(tokio::time::sleep(CHECK_INTERVAL))
        .await
        .is_some()
    {
        if let Some(peers) = control.peers.as_ref().filter(|_| control.is_cut_off()) {
            token.run_until_cancelled(control.hand_over_to_hearing(peers)).await;
        }
    }
}

impl Control {
    /// Returns true if this node has had no contact with the catalog leader for `PARTITION_TIMEOUT`.
    pub fn is_partitioned(&self) -> bool {
        self.has_catalog_contact(PARTITION_TIMEOUT) == Some(false)
    }

    /// Returns whether the local catalog replica leads with a quorum or has had contact with the leader in the last
    /// `within`. Returns `None` if the replica is not running or has just started.
    pub(super) fn has_catalog_contact(&self, within: Duration) -> Option<bool> {
        let meta = self.groups.get(GroupId::META)?;
        if meta.leads() {
            return Some(meta.leads_quorum(QUORUM_TIMEOUT));
        }
        Some(meta.freshness().heard? <= within)
    }

    async fn transfer_to_connected_nodes(&self, peers: &Peers) {
        let led: Vec<_> = self
            .groups
            .all()
            .into_iter()
            .filter(|group| group.leads_quorum(QUORUM_TIMEOUT))
            .collect();
        let place = |id| self.view.group(id).into_iter().flat_map(|place| place.replicas);
        let own = self.facts.node;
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
            let (voters, current) = (group.members().voters, group.current());
            let fits = |(replica, node): &(_, NodeId)| {
                connected.contains(node) && voters.contains(replica) && current.contains(replica)
            };
            if let Some((replica, node)) = place(group.id).find(fits) {
                tracing::warn!(group = %group.id, %node, "this node is partitioned from the catalog leader; transferring leadership of the group");
                self.orders.queue_transfer(group.id, replica);
            }
        }
    }

    /// Responds to a node that asks whether this node has contact with the catalog leader.
    pub(super) fn catalog_pong(&self) -> pb::NodePong {
        pb::NodePong {
            hears_catalog: self.has_catalog_contact(RECENT_CONTACT_LIMIT) == Some(true),
            ..pb::NodePong::default()
        }
    }
}
