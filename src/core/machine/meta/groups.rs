//! Formation and membership changes of data groups.
//!
//! A group has at most one change in progress. New replicas join as learners and catch up. Then a single
//! joint-consensus change promotes them and removes the old voters.
//!
//! Two single-server changes would instead leave the group with an even number of voters in between. Each change names
//! the version (`epoch`) of the group's membership, and reports for any other version are rejected.
//!
//! The planner can abort a change while its learners are catching up. Once the change is `ready`, a partitioned leader
//! may already be executing it. It can then be aborted only after the group has committed a newer membership that has
//! the old voters and none of the learners. A group with a pending change cannot be repaired, so its leader aborts a
//! `ready` change that stays blocked.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::cluster::ClusterState;
use super::commit::{Applied, Commit};
use super::group_table::GroupTable;
use super::node_table::NodeTable;
use super::rescue::may_be_voter;
use super::stream_table::StreamTable;
use super::{MetaOutcome, MetaRejection};
use crate::machine::placement::voters_of;
use crate::machine::port::ShardSink;
use crate::model::limits::REPLICAS_MAX;
use crate::model::{GroupId, NodeId};
use crate::wire::internal::v1::{self as pb, ChangeReason, NodeState, ReplicaRole};

fn bad_change(why: impl Into<String>) -> MetaRejection {
    MetaRejection::BadChange { why: why.into() }
}

fn set(ids: &[u64]) -> BTreeSet<u64> {
    ids.iter().copied().collect()
}

fn voters(group: &pb::GroupRecord) -> BTreeSet<u64> {
    voters_of(group).map(|replica| replica.replica_id).collect()
}

fn format_replicas(ids: &BTreeSet<u64>) -> String {
    let ids: Vec<String> = ids.iter().map(|id| format!("r{id}")).collect();
    ids.join(" ")
}

impl GroupTable {
    fn changed(&mut self, sink: &mut dyn ShardSink, group: pb::GroupRecord) -> Commit {
        Commit::Revision(MetaOutcome::GroupChanged(self.put(sink, group)))
    }

    pub fn formed(&mut self, sink: &mut dyn ShardSink, formed: &pb::GroupFormed) -> Applied {
        let mut group = self.edit(formed.group_id)?;
        let membership = formed
            .membership
            .as_ref()
            .ok_or_else(|| bad_change("the report contains no membership"))?;
        if group.formed {
            return Ok(Commit::Done(MetaOutcome::GroupChanged(Arc::new(group))));
        }
        let (found, expected) = (set(&membership.voters), voters(&group));
        if found != expected || expected.is_empty() {
            return Err(bad_change(format!(
                "the group's voters are {}, but should be {}",
                format_replicas(&found),
                format_replicas(&expected)
            )));
        }
        if group.recovery.take().is_some() {
            // The recovery may have adopted shards in the entries before its membership.
            group.log_floor = membership.index;
        }
        group.formed = true;
        group.membership_index = membership.index;
        Ok(self.changed(sink, group))
    }

    pub fn plan_change(
        &mut self,
        sink: &mut dyn ShardSink,
        cluster: &ClusterState,
        nodes: &NodeTable,
        streams: &StreamTable,
        time_us: u64,
        plan: &pb::PlanReplicaChange,
    ) -> Applied {
        let mut group = self.edit(plan.group_id)?;
        let mut cluster = cluster.edit()?;
        let id = plan.group_id;
        if group.epoch != plan.base_epoch {
            return Err(stale(&group));
        }
        if let Some(change) = &group.change {
            return Err(MetaRejection::InFlight {
                what: format!(
                    "group {id} has a membership change in progress (epoch {})",
                    change.epoch
                ),
            });
        }
        if !group.formed {
            return Err(MetaRejection::InFlight {
                what: format!("group {id} is not formed yet"),
            });
        }
        if let Some(shard) = streams.moves().shard_in(GroupId::new(id)) {
            return Err(MetaRejection::InFlight {
                what: format!("shard {shard} is being moved from or to group {id}"),
            });
        }
        let remove = set(&plan.remove_replicas);
        let add: BTreeSet<u64> = set(&plan.add_nodes);
        let now = voters(&group);
        if let Some(unknown) = remove.difference(&now).next() {
            return Err(bad_change(format!("r{unknown} is not a voter of group {id}")));
        }
        let after = now.len() - remove.len() + add.len();
        if (add.is_empty() && remove.is_empty()) || after == 0 || after > REPLICAS_MAX as usize {
            return Err(bad_change(format!(
                "group {id} would have {after} voters ({} added, {} removed)",
                add.len(),
                remove.len()
            )));
        }
        for node in &add {
            nodes.check_replica_target(&group, *node, &remove, plan.reason())?;
        }
        let mut added = Vec::new();
        for node_id in add {
            let replica_id = cluster.next_replica_id;
            cluster.next_replica_id += 1;
            added.push(replica_id);
            group.replicas.push(pb::ReplicaRecord {
                replica_id,
                node_id,
                role: ReplicaRole::Learner as i32,
                ..pb::ReplicaRecord::default()
            });
        }
        group.epoch += 1;
        group.change = Some(pb::ReplicaChange {
            epoch: group.epoch,
            reason: plan.reason,
            why: plan.why.clone(),
            ready: added.is_empty(),
            add: added,
            remove: remove.into_iter().collect(),
            started_us: time_us,
        });
        Ok(Commit::Record(
            cluster,
            MetaOutcome::GroupChanged(self.put(sink, group)),
        ))
    }

    pub fn replica_caught_up(&mut self, sink: &mut dyn ShardSink, report: &pb::ReplicaCaughtUp) -> Applied {
        let mut group = self.edit(report.group_id)?;
        let change = match &group.change {
            Some(change) if change.epoch == report.epoch => change.clone(),
            Some(_) | None => return Err(stale(&group)),
        };
        let replica = group
            .replicas
            .iter_mut()
            .find(|replica| replica.replica_id == report.replica_id && change.add.contains(&replica.replica_id))
            .ok_or_else(|| bad_change(format!("r{} is not part of the change", report.replica_id)))?;
        if replica.caught_up {
            return Ok(Commit::Done(MetaOutcome::GroupChanged(Arc::new(group))));
        }
        replica.caught_up = true;
        let ready = group
            .replicas
            .iter()
            .filter(|replica| change.add.contains(&replica.replica_id))
            .all(|replica| replica.caught_up);
        group.change = Some(pb::ReplicaChange { ready, ..change });
        Ok(self.changed(sink, group))
    }

    pub fn change_committed(
        &mut self,
        sink: &mut dyn ShardSink,
        nodes: &NodeTable,
        time_us: u64,
        report: &pb::ChangeCommitted,
    ) -> Applied {
        let mut group = self.edit(report.group_id)?;
        let change = match group.change.take() {
            Some(change) if change.epoch == report.epoch => change,
            Some(_) | None => return Err(stale(&group)),
        };
        let membership = report
            .membership
            .as_ref()
            .ok_or_else(|| bad_change("the report contains no membership"))?;
        if !change.ready {
            return Err(bad_change("not every new replica has caught up"));
        }
        check_newer(&group, membership)?;
        let mut expected = voters(&group);
        expected.extend(&change.add);
        expected.retain(|id| !change.remove.contains(id));
        let found = set(&membership.voters);
        if found != expected {
            return Err(bad_change(format!(
                "the group's voters are {}, but should be {}",
                format_replicas(&found),
                format_replicas(&expected)
            )));
        }
        for replica in &mut group.replicas {
            if change.add.contains(&replica.replica_id) {
                replica.role = ReplicaRole::Voter as i32;
                replica.caught_up = false;
            }
        }
        group.membership_index = membership.index;
        retire_replicas(nodes, &mut group, &change.remove, time_us);
        group.epoch += 1;
        Ok(self.changed(sink, group))
    }

    pub fn abort_change(
        &mut self,
        sink: &mut dyn ShardSink,
        cluster: &ClusterState,
        nodes: &NodeTable,
        time_us: u64,
        abort: &pb::AbortChange,
    ) -> Applied {
        let mut group = self.edit(abort.group_id)?;
        let change = match group.change.take() {
            Some(change) if change.epoch == abort.epoch => change,
            Some(_) | None => return Err(stale(&group)),
        };
        if change.ready {
            let Some(membership) = &abort.membership else {
                return Err(MetaRejection::InFlight {
                    what: format!(
                        "group {} may have committed its joint change: only its leader can abort the change",
                        group.group_id
                    ),
                });
            };
            check_newer(&group, membership)?;
            // The reported membership must be newer than any joint-consensus change that an earlier leader may have
            // left in the log. It must also no longer contain the new learners, so that not even a delayed leader can
            // promote them.
            let unchanged = set(&membership.voters) == voters(&group);
            let learners_gone = !membership.learners.iter().any(|id| change.add.contains(id));
            if !unchanged || !learners_gone {
                return Err(bad_change("the reported membership does not rule out the change"));
            }
            group.membership_index = membership.index;
        } else if group
            .replicas
            .iter()
            .any(|it| change.add.contains(&it.replica_id) && may_be_voter(cluster, nodes, it))
        {
            let what = format!(
                "group {} may have completed its membership change before the rescue: start or remove the new \
                 replica's node",
                group.group_id
            );
            return Err(MetaRejection::InFlight { what });
        }
        retire_replicas(nodes, &mut group, &change.add, time_us);
        group.epoch += 1;
        Ok(self.changed(sink, group))
    }

    pub fn replica_gone(&mut self, sink: &mut dyn ShardSink, gone: &pb::ReplicaGone) -> Applied {
        let mut group = self.edit(gone.group_id)?;
        if group
            .replicas
            .iter()
            .any(|replica| replica.replica_id == gone.replica_id)
        {
            return Err(bad_change(format!("r{} is not removed", gone.replica_id)));
        }
        let before = group.removed.len();
        group.removed.retain(|replica| replica.replica_id != gone.replica_id);
        if group.removed.len() == before {
            return Ok(Commit::Done(MetaOutcome::GroupChanged(Arc::new(group))));
        }
        Ok(self.changed(sink, group))
    }
}

impl NodeTable {
    /// Checks that a node can take a new replica of the group.
    fn check_replica_target(
        &self,
        group: &pb::GroupRecord,
        node_id: u64,
        remove: &BTreeSet<u64>,
        reason: ChangeReason,
    ) -> Result<(), MetaRejection> {
        let id = group.group_id;
        match self.get(NodeId::new(node_id)) {
            None => return Err(MetaRejection::NodeNotFound { node_id }),
            Some(node) if node.state() != NodeState::Active => {
                return Err(bad_change(format!("node {} is not active", node.name)));
            }
            Some(_) => {}
        }
        let holder = group.replicas.iter().find(|replica| replica.node_id == node_id);
        if let Some(replica) = holder {
            // A damaged replica never runs again, so its replacement may be on the same node, next to the quarantined
            // data.
            let succeeds = reason == ChangeReason::Heal && remove.contains(&replica.replica_id);
            if !succeeds {
                return Err(bad_change(format!(
                    "node #{node_id} already holds r{} of group {id}",
                    replica.replica_id
                )));
            }
        }
        // Wait until the node has removed its former replica of this group. The new replica would otherwise use the
        // same storage keys as the old replica's data.
        if let Some(replica) = group.removed.iter().find(|replica| replica.node_id == node_id) {
            return Err(MetaRejection::InFlight {
                what: format!(
                    "node #{node_id} has not yet quarantined its former replica r{} of group {id}",
                    replica.replica_id
                ),
            });
        }
        Ok(())
    }
}

/// Removes replicas from the group and tracks them until their nodes confirm the removal.
fn retire_replicas(nodes: &NodeTable, group: &mut pb::GroupRecord, ids: &[u64], time_us: u64) {
    let (gone, kept) = std::mem::take(&mut group.replicas)
        .into_iter()
        .partition(|replica: &pb::ReplicaRecord| ids.contains(&replica.replica_id));
    group.replicas = kept;
    for mut replica in gone {
        // Do not wait for a node that was removed from the cluster, because it will never confirm.
        if !nodes.is_on_removed_node(&replica) {
            replica.removed_us = time_us;
            group.removed.push(replica);
        }
    }
}

fn stale(group: &pb::GroupRecord) -> MetaRejection {
    MetaRejection::StaleEpoch {
        what: format!("group {}", group.group_id),
        actual: group.epoch,
    }
}

/// Checks that a reported membership is newer than the recorded one.
fn check_newer(group: &pb::GroupRecord, membership: &pb::GroupMembership) -> Result<(), MetaRejection> {
    if membership.index <= group.membership_index {
        return Err(bad_change(format!(
            "the membership at log index {} is not newer than the recorded one ({})",
            membership.index, group.membership_index
        )));
    }
    Ok(())
}
