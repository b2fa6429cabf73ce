//! Formation and membership changes of data groups.
//!
//! A group has at most one change in progress. New replicas join as learners and catch up. Then a single
//! joint-consensus change promotes them and removes the old voters. See `docs/internals/placement.md`.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{MetaMachine, MetaOutcome, MetaRejection};
use crate::machine::placement::voters_of;
use crate::machine::port::ShardSink;
use crate::model::limits::REPLICAS_MAX;
use crate::model::{GroupId, NodeId};
use crate::wire::internal::v1::{self as pb, ChangeReason, NodeState, ReplicaRole};

type Outcome = Result<MetaOutcome, MetaRejection>;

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

impl MetaMachine {
    pub(super) fn known_group(&self, group_id: u64) -> Result<pb::GroupRecord, MetaRejection> {
        match self.groups.get(&GroupId::new(group_id)) {
            Some(group) => Ok(pb::GroupRecord::clone(group)),
            None => Err(MetaRejection::GroupNotFound { group_id }),
        }
    }

    fn changed_group(&mut self, sink: &mut dyn ShardSink, group: pb::GroupRecord) -> MetaOutcome {
        let id = GroupId::new(group.group_id);
        self.put_group(sink, group);
        self.raise_revision(sink);
        MetaOutcome::GroupChanged(self.groups[&id].clone())
    }

    pub(super) fn group_formed(&mut self, sink: &mut dyn ShardSink, formed: &pb::GroupFormed) -> Outcome {
        let mut group = self.known_group(formed.group_id)?;
        let membership = formed
            .membership
            .as_ref()
            .ok_or_else(|| bad_change("the report contains no membership"))?;
        if group.formed {
            return Ok(MetaOutcome::GroupChanged(Arc::new(group)));
        }
        let (found, expected) = (set(&membership.voters), voters(&group));
        if found != expected || expected.is_empty() {
            return Err(bad_change(format!(
                "the group's voters are {}, but should be {}",
                format_replicas(&found),
                format_replicas(&expected)
            )));
        }
        group.formed = true;
        group.membership_index = membership.index;
        Ok(self.changed_group(sink, group))
    }

    pub(super) fn plan_replica_change(
        &mut self,
        sink: &mut dyn ShardSink,
        time_us: u64,
        plan: &pb::PlanReplicaChange,
    ) -> Outcome {
        let mut group = self.known_group(plan.group_id)?;
        let Some(cluster) = &self.cluster else {
            return Err(MetaRejection::NotInitialised);
        };
        let mut cluster = pb::ClusterRecord::clone(cluster);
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
        if let Some(shard) = self.moves.shard_in(GroupId::new(id)) {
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
            self.check_replica_target(&group, *node, &remove, plan.reason())?;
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
        let id = GroupId::new(group.group_id);
        self.put_group(sink, group);
        self.put_cluster(sink, cluster);
        Ok(MetaOutcome::GroupChanged(self.groups[&id].clone()))
    }

    /// Checks that a node can take a new replica of the group.
    fn check_replica_target(
        &self,
        group: &pb::GroupRecord,
        node_id: u64,
        remove: &BTreeSet<u64>,
        reason: ChangeReason,
    ) -> Result<(), MetaRejection> {
        let id = group.group_id;
        match self.nodes.get(&NodeId::new(node_id)) {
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

    pub(super) fn replica_caught_up(&mut self, sink: &mut dyn ShardSink, report: &pb::ReplicaCaughtUp) -> Outcome {
        let mut group = self.known_group(report.group_id)?;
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
            return Ok(MetaOutcome::GroupChanged(Arc::new(group)));
        }
        replica.caught_up = true;
        let ready = group
            .replicas
            .iter()
            .filter(|replica| change.add.contains(&replica.replica_id))
            .all(|replica| replica.caught_up);
        group.change = Some(pb::ReplicaChange { ready, ..change });
        Ok(self.changed_group(sink, group))
    }

    pub(super) fn change_committed(
        &mut self,
        sink: &mut dyn ShardSink,
        time_us: u64,
        report: &pb::ChangeCommitted,
    ) -> Outcome {
        let mut group = self.known_group(report.group_id)?;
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
        self.retire_replicas(&mut group, &change.remove, time_us);
        group.epoch += 1;
        Ok(self.changed_group(sink, group))
    }

    pub(super) fn abort_change(&mut self, sink: &mut dyn ShardSink, time_us: u64, abort: &pb::AbortChange) -> Outcome {
        let mut group = self.known_group(abort.group_id)?;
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
            .any(|it| change.add.contains(&it.replica_id) && self.may_be_voter(it))
        {
            let what = format!(
                "group {} may have completed its membership change before the rescue: start or remove the new \
                 replica's node",
                group.group_id
            );
            return Err(MetaRejection::InFlight { what });
        }
        self.retire_replicas(&mut group, &change.add, time_us);
        group.epoch += 1;
        Ok(self.changed_group(sink, group))
    }

    /// Removes replicas from the group and tracks them until their nodes confirm the removal.
    fn retire_replicas(&self, group: &mut pb::GroupRecord, ids: &[u64], time_us: u64) {
        let (gone, kept) = std::mem::take(&mut group.replicas)
            .into_iter()
            .partition(|replica: &pb::ReplicaRecord| ids.contains(&replica.replica_id));
        group.replicas = kept;
        for mut replica in gone {
            let node = self.nodes.get(&NodeId::new(replica.node_id));
            // Do not wait for a node that was removed from the cluster, because it will never confirm.
            if node.is_some_and(|node| node.state() != NodeState::Removed) {
                replica.removed_us = time_us;
                group.removed.push(replica);
            }
        }
    }

    pub(super) fn replica_gone(&mut self, sink: &mut dyn ShardSink, gone: &pb::ReplicaGone) -> Outcome {
        let mut group = self.known_group(gone.group_id)?;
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
            return Ok(MetaOutcome::GroupChanged(Arc::new(group)));
        }
        Ok(self.changed_group(sink, group))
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
