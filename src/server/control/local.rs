//! The resources of this node that the control plane works with, and queries about its local replicas.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::catalog::QUORUM_TIMEOUT;
use super::view::View;
use super::{AdminError, NodeIdentity};
use crate::base::alarms::Alarms;
use crate::base::blocking::run_blocking;
use crate::base::clock::Clock;
use crate::machine::placement::{may_have_changed, voters_after};
use crate::model::{GroupId, NodeId, ReplicaId};
use crate::raft::transport::Peers;
use crate::raft::{Applied, Group, Groups, ProposeError};
use crate::storage::RemovedNodes;
use crate::wire::internal as pb;

/// Timeout for proposing a command to a shard's Raft group.
const SHARD_PROPOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of concurrent leadership transfers during shutdown.
const MAX_CONCURRENT_TRANSFERS: usize = 32;
/// A node with no contact with the catalog leader for this long is considered partitioned.
const PARTITION_TIMEOUT: Duration = Duration::from_secs(10);

/// The state and components of this node that all parts of the control plane share.
pub(super) struct LocalNode {
    pub view: Arc<View>,
    pub groups: Arc<Groups>,
    pub clock: Clock,
    pub alarms: Alarms,
    pub facts: NodeIdentity,
    /// `None` on a standalone node.
    pub peers: Option<Peers>,
    /// Set when shutdown begins.
    pub stopping: AtomicBool,
}

impl LocalNode {
    /// Returns the peer transport for a call to `node`, or `None` if the call must be handled locally.
    pub fn peers_for(&self, node: NodeId) -> Option<&Peers> {
        if node == self.facts.node {
            None
        } else {
            self.peers.as_ref()
        }
    }

    /// Ends all contact with these nodes, also after a restart.
    pub async fn fence(&self, nodes: Vec<NodeId>) -> std::io::Result<()> {
        let Some(peers) = self.peers.as_ref().filter(|_| !nodes.is_empty()) else {
            return Ok(());
        };
        peers.map().set_removed(nodes.iter().copied());
        let state = self.groups.state().clone();
        run_blocking(move || RemovedNodes::add(state.data_dir(), &nodes)).await?
    }

    pub fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    /// Prepares for shutdown: transfers leadership of every Raft group that this node leads, and stops accepting
    /// leadership.
    ///
    /// Returns the number of groups that this node still leads after `timeout`. Groups with a single voter are ignored.
    pub async fn transfer_all_leadership(&self, timeout: Duration) -> usize {
        self.stopping.store(true, Ordering::Release);
        let begun = tokio::time::Instant::now();
        let led = || -> Vec<Group> {
            let others = |group: &Group| group.members().voters.len() > 1;
            let all = self.groups.all().into_iter();
            all.filter(|group| group.status().is_leader && others(group)).collect()
        };
        loop {
            let (groups, left) = (led(), timeout.saturating_sub(begun.elapsed()));
            if groups.is_empty() || left.is_zero() {
                return groups.len();
            }
            // Transfer the catalog last, because the new leaders of data groups may need to propose to it.
            let (meta, data): (Vec<_>, Vec<_>) = groups.into_iter().partition(|group| group.id == GroupId::META);
            for part in [data, meta] {
                let steps = part.into_iter().map(|group| async move {
                    if let Err(error) = group.step_down(left).await {
                        tracing::debug!(group = %group.id, %error, "leadership transfer failed");
                    }
                });
                let all = futures_util::StreamExt::buffer_unordered(
                    futures_util::stream::iter(steps),
                    MAX_CONCURRENT_TRANSFERS,
                );
                futures_util::StreamExt::for_each(all, |()| std::future::ready(())).await;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    pub fn meta(&self) -> Result<Group, AdminError> {
        self.groups
            .get(GroupId::META)
            .ok_or_else(|| AdminError::NotReady("the catalog replica is not running on this node".into()))
    }

    pub async fn propose_shard(&self, group: &Group, op: pb::group_command::Op) -> Result<Applied, ProposeError> {
        let proposed = group.execute(self.view.feature_level(), op);
        if self.peers.is_none() {
            return Ok(proposed.await?.1);
        }
        match tokio::time::timeout(SHARD_PROPOSE_TIMEOUT, proposed).await {
            Ok(done) => Ok(done?.1),
            // Without a quorum the proposal would wait indefinitely and block the reconciler's other work.
            Err(_) => Err(ProposeError::Unknown { group: group.id }),
        }
    }

    /// Returns true if this node has had no contact with the catalog leader for `PARTITION_TIMEOUT`.
    pub fn is_partitioned(&self) -> bool {
        self.has_catalog_contact(PARTITION_TIMEOUT) == Some(false)
    }

    /// Returns whether the local catalog replica leads with a quorum or has had contact with the leader in the last
    /// `within`. Returns `None` if the replica is not running or has just started.
    pub fn has_catalog_contact(&self, within: Duration) -> Option<bool> {
        let meta = self.groups.get(GroupId::META)?;
        if meta.is_leader() {
            return Some(meta.has_quorum(QUORUM_TIMEOUT));
        }
        Some(meta.freshness().last_contact? <= within)
    }

    /// Returns the replicas that the catalog assigns to this node but that can never run here.
    pub fn permanently_failed_replicas(&self) -> Vec<ReplicaId> {
        let mut found = self.local_replicas_where(|group, replica| self.groups.needs_replacement(group, replica));
        // A replaced catalog replica keeps running until it is notified.
        let meta = self.groups.owner(GroupId::META);
        let is_over = |meta: &ReplicaId| {
            !self.groups.is_serving(GroupId::META) && self.groups.needs_replacement(GroupId::META, *meta)
        };
        found.extend(meta.filter(is_over));
        found
    }

    /// Returns the local replicas that can never contribute to a quorum again. Either a replica has a failure that a
    /// restart cannot repair, or its group started a voter change and the nodes of the new voters were then removed.
    pub fn unrecoverable(&self) -> Vec<ReplicaId> {
        let mut found = self.local_replicas_where(|group, replica| {
            self.groups.is_unrecoverable(group, replica) || self.is_stranded(group)
        });
        let meta = self.groups.owner(GroupId::META);
        found.extend(meta.filter(|meta| self.groups.is_unrecoverable(GroupId::META, *meta)));
        found
    }

    /// Returns true if the local replica of the group has failed in a way that a restart cannot repair. The shards of
    /// such a replica are left on disk when their stream is deleted.
    pub fn is_unrecoverable_here(&self, group: GroupId) -> bool {
        let record = self.view.group_record(group);
        let own = |replica: &&pb::ReplicaRecord| replica.node_id == self.facts.node.get();
        let own = record.as_ref().and_then(|record| record.replicas.iter().find(own));
        own.is_some_and(|own| self.groups.is_unrecoverable(group, ReplicaId::new(own.replica_id)))
    }

    /// Returns true if the local replica's log contains a voter change that can never complete, because the nodes of
    /// the new voters were removed. The catalog cannot detect this: it still lists the previous voters, and only this
    /// replica knows that the change started.
    fn is_stranded(&self, group: GroupId) -> bool {
        let record = self.view.group_record(group).filter(|record| may_have_changed(record));
        let (Some(record), Some(replica)) = (record, self.groups.get(group)) else {
            return false;
        };
        let after: BTreeSet<ReplicaId> = voters_after(&record)
            .map(|voter| ReplicaId::new(voter.replica_id))
            .collect();
        let gone = voters_after(&record).filter(|voter| {
            let node = self.view.node(NodeId::new(voter.node_id));
            node.is_some_and(|node| node.state() == pb::NodeState::Removed)
        });
        gone.count() * 2 >= after.len() && replica.voter_sets().contains(&after)
    }

    fn local_replicas_where(&self, is: impl Fn(GroupId, ReplicaId) -> bool) -> Vec<ReplicaId> {
        let own = self.facts.node;
        let mut found = Vec::new();
        for place in self.view.groups() {
            let here = place.replicas.iter().filter(|(_, node)| *node == own);
            let ids = here.map(|(replica, _)| *replica);
            found.extend(ids.filter(|replica| is(place.group, *replica)));
        }
        found
    }
}
