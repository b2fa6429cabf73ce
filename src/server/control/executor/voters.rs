//! Changes a group's voters through joint consensus.
//!
//! In joint consensus the group also needs a majority of the new voters. A change must therefore not start if it
//! depends on a replica that has failed since it was planned.

use std::collections::BTreeSet;
use std::time::Duration;

use super::group_tasks::{ABORT_TIMEOUT, GroupTask, GroupTasks, POLL_INTERVAL, ids};
use crate::model::{GroupId, NodeId, ReplicaId};
use crate::raft::{ChangeError, Group};
use crate::wire::internal as pb;

/// Time after which a blocked voter change is aborted if it only removes replicas. The timeout is short because an
/// abort wastes no copied data, and the planner soon retries with the replicas that are available.
const REMOVAL_ABORT_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for the new voters to respond.
const VOTER_RESPONSE_TIMEOUT: Duration = Duration::from_millis(800);

impl GroupTasks {
    /// Adds a learner after a read barrier confirms that the catalog still requests it. Without the barrier, a leader
    /// with a stale catalog could add a replica whose membership change was aborted and whose data is being deleted.
    pub(super) async fn add_learner(&self, group: &Group, replica: ReplicaId) -> Result<(), ChangeError> {
        let is_stale = group.id != GroupId::META
            && (self.catalog.barrier().await.is_err() || self.next_task(group) != Some(GroupTask::AddLearner(replica)));
        if is_stale {
            tokio::time::sleep(POLL_INTERVAL).await;
            return Ok(());
        }
        group.add_learner(replica).await.map(drop)
    }

    /// Executes the voter change that the catalog requests.
    ///
    /// All added voters must be caught up, and a majority of the new voters must respond. Otherwise the group could
    /// permanently lose its quorum. A change that stays blocked is aborted, which is recorded in the group's log and
    /// then reported to the catalog.
    pub(super) async fn change_voters(&self, group: &Group, voters: &BTreeSet<ReplicaId>) -> Result<(), ChangeError> {
        let wanted = || self.next_task(group) == Some(GroupTask::Change(voters.clone()));
        if self.catalog.barrier().await.is_err() || !wanted() {
            tokio::time::sleep(POLL_INTERVAL).await;
            return Ok(());
        }
        let responded = group.probe_majority(voters, VOTER_RESPONSE_TIMEOUT).await;
        let Some(record) = self.local.view.group_record(group.id) else {
            return Ok(());
        };
        if !wanted() {
            return Ok(());
        }
        let key = (group.id, record.epoch);
        let (members, current) = (group.members(), group.in_sync_replicas());
        let has_all = |id| members.joint || current.contains(id);
        // Replicas on removed nodes never count towards the majority, although they may remain voters until a later
        // change replaces them.
        let is_removed = |node: u64| {
            let node = self.local.view.node(NodeId::new(node));
            node.is_some_and(|node| node.state() == pb::NodeState::Removed)
        };
        let removed = record.replicas.iter().filter(|replica| is_removed(replica.node_id));
        let removed: BTreeSet<ReplicaId> = removed.map(|replica| ReplicaId::new(replica.replica_id)).collect();
        let reached = voters.intersection(&current).filter(|id| !removed.contains(id)).count();
        let adds_removed = voters.difference(&members.voters).any(|id| removed.contains(id));
        let responded = responded && (members.joint || !adds_removed);
        if responded && voters.difference(&members.voters).all(has_all) && (members.joint || reached * 2 > voters.len())
        {
            self.blocked.clear(key);
            return group
                .change_membership_from(members.index, voters.clone())
                .await
                .map(drop);
        }
        let change = if members.joint { None } else { record.change.as_ref() };
        let timeout = match change {
            Some(change) if change.add.is_empty() => REMOVAL_ABORT_TIMEOUT,
            Some(_) | None => ABORT_TIMEOUT,
        };
        if !self.blocked.record(key, timeout) {
            tokio::time::sleep(POLL_INTERVAL).await;
            return Ok(());
        }
        self.blocked.clear(key);
        let Some(change) = change else { return Ok(()) };
        tracing::info!(group = %group.id, why = change.why, "aborting the replica change: too few of the new voters are responding");
        if change.add.is_empty() {
            return group.confirm_members().await.map(drop);
        }
        for id in ids(&change.add) {
            group.remove_learner(id).await?;
        }
        Ok(())
    }

    /// Changes the voters of the catalog group, if the catalog still requests the change and a majority of the new
    /// voters responds.
    pub(super) async fn change_meta_voters(
        &self,
        group: &Group,
        voters: &BTreeSet<ReplicaId>,
    ) -> Result<(), ChangeError> {
        // A newly elected leader may not have applied all committed entries yet.
        if self.catalog.barrier().await.is_err() || !group.probe_majority(voters, VOTER_RESPONSE_TIMEOUT).await {
            tokio::time::sleep(POLL_INTERVAL).await;
            return Ok(());
        }
        let _no_removal = self.catalog.membership_lock.lock().await;
        let known = group.members().index;
        if self.next_task(group) != Some(GroupTask::Change(voters.clone())) {
            return Ok(());
        }
        group.change_membership_from(known, voters.clone()).await?;
        tracing::info!(voters = voters.len(), "changed the catalog's voters");
        Ok(())
    }
}
