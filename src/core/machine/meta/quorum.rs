//! Checks that no quorum is lost when a node enters maintenance, or when a node or replica is removed permanently.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::cluster::ClusterState;
use super::group_table::GroupTable;
use super::node_table::NodeTable;
use super::stream_table::StreamTable;
use super::{MetaMachine, MetaRejection, is_live, spec_of};
use crate::base::abbreviate_list;
use crate::machine::migrate::FrozenRule;
use crate::machine::placement::{may_have_changed, voters_after, voters_of};
use crate::model::NodeId;
use crate::wire::internal::v1::{self as pb, NodeState};

/// Maximum number of a group's shards that an error message lists.
const NAMED_MAX: usize = 3;

/// The shards in use in each group, as stream name and shard index.
type ShardsInUse<'a> = BTreeMap<u64, Vec<(&'a str, u32)>>;

/// The parts of the catalog that determine whether a group with data keeps its quorum.
pub(super) struct QuorumCheck<'a> {
    cluster: &'a ClusterState,
    nodes: &'a NodeTable,
    groups: &'a GroupTable,
    streams: &'a StreamTable,
}

impl MetaMachine {
    pub(super) fn quorum(&self) -> QuorumCheck<'_> {
        QuorumCheck {
            cluster: &self.cluster,
            nodes: &self.nodes,
            groups: &self.groups,
            streams: &self.streams,
        }
    }
}

impl QuorumCheck<'_> {
    /// Checks that a node may enter maintenance.
    ///
    /// A node in maintenance can go offline at any time, so every group must keep its quorum if all nodes in
    /// maintenance are offline together. The check ignores groups that cannot tolerate the loss of even one voter,
    /// because they have too few replicas for any maintenance.
    pub fn check_maintenance(&self, node: &pb::NodeRecord) -> Result<(), MetaRejection> {
        let mut resting = self.nodes.present().filter(|other| other.leaders_only);
        let Some(other) = resting.find(|other| other.node_id != node.node_id) else {
            return Ok(());
        };
        let rests = |id: u64| self.nodes.get(NodeId::new(id)).is_some_and(|other| other.leaders_only);
        let check = |what: String, voters: Vec<u64>| {
            let needed = voters.len() / 2 + 1;
            let left = voters.iter().filter(|id| **id != node.node_id && !rests(**id)).count();
            if voters.contains(&node.node_id) && voters.len() > needed && left < needed {
                Err(MetaRejection::WouldBreakQuorum {
                    what: format!(
                        "{} is also in maintenance (undrain it first): with both nodes offline, {what}",
                        other.name
                    ),
                    live: left as u32,
                    needed: needed as u32,
                })
            } else {
                Ok(())
            }
        };
        let meta = self.cluster.get().and_then(|cluster| cluster.meta.as_ref());
        let votes = |node: &&Arc<pb::NodeRecord>| meta.is_some_and(|meta| meta.voters.contains(&node.meta_replica_id));
        let voters = self.nodes.present().filter(votes).map(|node| node.node_id);
        check("the catalog".into(), voters.collect())?;
        let used = self.shards_in_use(is_live);
        for group in self.groups.iter().filter(|group| self.holds_data(group, &used)) {
            check(
                describe_group(group, &used),
                voters_of(group).map(|replica| replica.node_id).collect(),
            )?;
        }
        Ok(())
    }

    /// Checks that each group with data keeps a quorum without the node's replica, unless the request accepts data
    /// loss.
    pub fn check_replica_removal(&self, node: &pb::NodeRecord, remove: &pb::RemoveNode) -> Result<(), MetaRejection> {
        let mut held = 0;
        let used = if remove.force && !remove.accept_loss {
            self.shards_in_use(|stream| is_live(stream) || (remove.keep_removed && !stream.doomed))
        } else {
            ShardsInUse::new()
        };
        let holds_data = |group: &pb::GroupRecord| self.holds_data(group, &used);
        for group in self.groups.iter() {
            let here = |replica: &&pb::ReplicaRecord| replica.node_id == node.node_id;
            if !group.replicas.iter().any(|replica| here(&replica)) {
                continue;
            }
            held += 1;
            let reached = |replica: &&pb::ReplicaRecord| {
                let id = replica.node_id;
                let known = self.nodes.get(NodeId::new(id));
                !remove.unreachable_nodes.contains(&id)
                    && known.is_some_and(|known| known.state() != NodeState::Removed)
            };
            let check = |voters: Vec<&pb::ReplicaRecord>| {
                let votes = voters.iter().any(here);
                let live = voters.iter().copied().filter(|r| !here(r)).filter(reached).count() as u32;
                // The membership change that replaces this node's replica needs a majority of the current voters.
                let needed = voters.len() as u32 / 2 + 1;
                if votes && live < needed {
                    Err(MetaRejection::WouldBreakQuorum {
                        what: describe_group(group, &used),
                        live,
                        needed,
                    })
                } else {
                    Ok(())
                }
            };
            // A group without a shard holds nothing that could be lost.
            if remove.force && !remove.accept_loss && holds_data(group) {
                check(voters_of(group).collect())?;
                // The group may have completed its membership change before the leader could report it.
                if self.cluster.has(FrozenRule::PendingVoters) && may_have_changed(group) {
                    check(voters_after(group).collect())?;
                }
            }
        }
        let is_weak = |group: &pb::GroupRecord| {
            let here = |replica: &pb::ReplicaRecord| replica.node_id == node.node_id;
            remove.weak_groups.contains(&group.group_id) && holds_data(group) && group.replicas.iter().any(here)
        };
        let weak = self.groups.iter().find(|group| is_weak(group));
        if remove.force
            && !remove.accept_loss
            && let Some(group) = weak
        {
            return Err(MetaRejection::InFlight {
                what: format!(
                    "{} is not known to have a majority of up-to-date replicas without {}; wait until its replicas \
                     have caught up",
                    describe_group(group, &used),
                    node.name
                ),
            });
        }
        if held > 0 && !remove.force && !remove.accept_loss {
            return Err(MetaRejection::NodeHoldsReplicas {
                name: node.name.clone(),
                groups: held,
            });
        }
        Ok(())
    }

    /// Returns whether a group holds data that is still needed. From cluster version 2, only the shards in `used`
    /// count, which normally excludes those of removed streams.
    fn holds_data(&self, group: &pb::GroupRecord, used: &ShardsInUse<'_>) -> bool {
        if self.cluster.has(FrozenRule::ShardsInUse) {
            used.contains_key(&group.group_id)
        } else {
            group.shards > 0
        }
    }

    fn shards_in_use(&self, counts: impl Fn(&pb::StreamRecord) -> bool) -> ShardsInUse<'_> {
        let mut used = ShardsInUse::new();
        for stream in self.streams.iter().filter(|stream| counts(stream)) {
            for place in &stream.shards {
                let shard = (spec_of(stream).name.as_str(), place.index);
                used.entry(place.group_id).or_default().push(shard);
                // The target group of a move also counts as holding the shard. The source group may already have frozen
                // the shard, and then the move cannot be aborted.
                let moving = place.moving.filter(|moving| moving.step() != pb::MoveStep::GivenUp);
                if let Some(moving) = moving
                    .filter(|moving| moving.to_group != place.group_id && self.cluster.has(FrozenRule::ShardsInUse))
                {
                    used.entry(moving.to_group).or_default().push(shard);
                }
            }
        }
        used
    }
}

impl NodeTable {
    /// Checks that the catalog keeps a quorum without the node's replica.
    ///
    /// The reachable voters must form a majority of two sets: the desired voters in the catalog's record, and the
    /// actual voters in the Raft log. The actual voters may include removed nodes.
    pub fn check_meta_replica_removal(
        &self,
        cluster: &pb::ClusterRecord,
        node: &pb::NodeRecord,
        unreachable: &[u64],
        in_log: Option<&pb::MetaVoters>,
    ) -> Result<(), MetaRejection> {
        let meta = cluster.meta.clone().unwrap_or_default();
        let is_last = !self.present().any(|other| other.node_id != node.node_id);
        let check = |voters: &[u64]| {
            if !voters.contains(&node.meta_replica_id) && !is_last {
                return Ok(());
            }
            let others = |other: &&Arc<pb::NodeRecord>| {
                other.node_id != node.node_id
                    && voters.contains(&other.meta_replica_id)
                    && !unreachable.contains(&other.node_id)
            };
            let live = self.present().filter(others).count() as u32;
            // Removing the voter needs a majority of all current voters, and the voter itself no longer contributes.
            let needed = (voters.len() as u32) / 2 + 1;
            if live < needed {
                Err(MetaRejection::WouldBreakQuorum {
                    what: "the catalog".into(),
                    live,
                    needed,
                })
            } else {
                Ok(())
            }
        };
        check(&meta.voters)?;
        let Some(in_log) = in_log else { return Ok(()) };
        // A membership change may have entered the Raft log after the proposing node read `in_log`. That change leads
        // to the voters that the catalog's record listed at the time. The check above covers those voters, but only if
        // the record's epoch has not changed since.
        if in_log.epoch != meta.epoch {
            return Err(MetaRejection::StaleEpoch {
                what: "the catalog's membership".into(),
                actual: meta.epoch,
            });
        }
        in_log.sets.iter().try_for_each(|set| check(&set.replicas))
    }
}

/// Describes a group by listing its first shards.
fn describe_group(group: &pb::GroupRecord, used: &ShardsInUse<'_>) -> String {
    let shards = match used.get(&group.group_id) {
        Some(shards) => abbreviate_list(
            shards.iter().map(|(stream, index)| format!("{stream}/{index}")),
            NAMED_MAX,
        ),
        None => format!("{} shards", group.shards),
    };
    format!("group {} ({shards})", group.group_id)
}
