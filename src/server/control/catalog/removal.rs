//! Safety checks for permanently removing a node or a failed catalog replica.
//!
//! Before the catalog leader proposes a removal, it pings all nodes, because their earlier reports may be stale. It
//! also reads the current voters from the Raft log, because they may differ from the voters that the catalog requests.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use tokio::sync::MutexGuard;

use super::Catalog;
use crate::AdminError;
use crate::base::blocking::run_blocking;
use crate::local::LocalNode;
use crate::machine::MetaRejection;
use crate::machine::placement::{may_have_changed, voters_after, voters_of};
use crate::model::{GroupId, LogIndex, NodeId, ReplicaId};
use crate::raft::Group;
use crate::wire::internal as pb;
use pb::meta_command::Op;

/// Timeout for ping responses from the other nodes, and for committing the no-op entry that tests their disks.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Maximum time a node removal waits for a change of the catalog's voters that must complete first.
const REQUIRED_CHANGE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum time a node removal waits for a change of the catalog's voters that should complete first. After this time,
/// the removal proceeds anyway.
const OPTIONAL_CHANGE_TIMEOUT: Duration = Duration::from_millis(2_000);
/// Interval between checks for a completed voter change.
const POLL_INTERVAL: Duration = Duration::from_millis(30);

/// The effect of losing a node's vote on the catalog's quorum.
enum QuorumImpact {
    Safe,
    /// Enough other voters respond, but a voter change is in progress. Until that change completes, one more failure
    /// would cost the catalog its quorum.
    Changing,
    Unsafe(MetaRejection),
}

/// The ping responses of all nodes except the one that is being removed.
struct PingResults {
    nodes: BTreeSet<NodeId>,
    /// The replicas that are caught up, as reported by each group's leader.
    current: BTreeMap<GroupId, BTreeSet<ReplicaId>>,
    /// The replicas that may still vote, but are no copy of the data.
    damaged: BTreeSet<u64>,
}

impl PingResults {
    /// Excludes nodes that were removed after they responded. A concurrent removal may have committed first, and
    /// replicas on a removed node must not count towards a quorum.
    fn exclude_removed(&mut self, nodes: &[pb::NodeRecord]) {
        for node in nodes.iter().filter(|node| node.state() == pb::NodeState::Removed) {
            self.nodes.remove(&NodeId::new(node.node_id));
        }
    }
}

/// Checks on the catalog leader that a node or catalog replica can be removed without losing a quorum.
pub(super) struct RemovalCheck<'a> {
    local: &'a LocalNode,
    catalog: &'a Catalog,
}

impl<'a> RemovalCheck<'a> {
    pub(super) fn new(catalog: &'a Catalog) -> Self {
        let local = &catalog.local;
        Self { local, catalog }
    }

    /// Runs on the catalog leader before a removal is proposed. Waits until the catalog's quorum does not depend on the
    /// node, and adds the leader's observations, such as the unreachable nodes, to the command. The catalog's voters
    /// cannot change while the returned guard is held.
    pub(super) async fn prepare(
        self,
        meta: &Group,
        level: u32,
        op: &mut Op,
    ) -> Result<Option<MutexGuard<'a, ()>>, AdminError> {
        let (node, timeout, settle) = if let Op::RemoveNode(remove) = &*op {
            (
                NodeId::new(remove.node_id),
                REQUIRED_CHANGE_TIMEOUT,
                OPTIONAL_CHANGE_TIMEOUT,
            )
        } else if let Op::ReplaceMetaReplica(replace) = &*op {
            self.verify_own_copy().await?;
            // Do not wait, because the placement planner retries a rejected replacement automatically.
            (NodeId::new(replace.node_id), Duration::ZERO, Duration::ZERO)
        } else {
            return Ok(None);
        };
        let begun = Instant::now();
        // A newly elected leader may not have applied all committed entries yet.
        self.catalog.barrier_as_leader().await?;
        let mut responses = self.ping_for_removal(node).await;
        let probe = if matches!(op, Op::RemoveNode(_)) {
            self.append_probe(meta, level).await?
        } else {
            None
        };
        loop {
            let left = timeout.saturating_sub(begun.elapsed());
            let Ok(guard) = tokio::time::timeout(left, self.catalog.membership_lock.lock()).await else {
                return Err(AdminError::Refused(MetaRejection::InFlight {
                    what: "a change of the catalog's voters is in progress".into(),
                }));
            };
            responses.exclude_removed(&self.local.view.nodes());
            // Read the requested voters before the actual voters in the Raft log. If a voter change enters the log
            // between the two reads, its target is then the voter set that was requested at this membership epoch.
            let wanted = self
                .local
                .view
                .cluster()
                .and_then(|cluster| cluster.meta)
                .unwrap_or_default();
            let sets = meta.voter_sets();
            let mut current = meta.in_sync_replicas();
            for replica in meta.report().replicas.iter().filter(|replica| replica.matched < probe) {
                current.remove(&replica.replica);
            }
            // A replacement may rely on a damaged voter, because the leader's intact copy stays.
            if matches!(op, Op::RemoveNode(_)) {
                current.retain(|replica| !responses.damaged.contains(&replica.get()));
            }
            let vote = self.quorum_impact(node, &wanted, (&sets, &current), &responses);
            let may_go = match &vote {
                QuorumImpact::Safe => true,
                QuorumImpact::Changing => begun.elapsed() >= settle,
                QuorumImpact::Unsafe(_) => false,
            };
            if may_go {
                self.add_removal_evidence(op, node, &responses, voters_to_pb(wanted.epoch, &sets));
                return Ok(Some(guard));
            }
            drop(guard);
            if let QuorumImpact::Unsafe(refusal) = vote
                && begun.elapsed() >= timeout
            {
                return Err(AdminError::Refused(refusal));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Checks that the leader can send a snapshot, before another node discards its copy of the catalog.
    async fn verify_own_copy(&self) -> Result<(), AdminError> {
        let state = self.local.groups.state().clone();
        match run_blocking(move || state.view_group(GroupId::META, |view| view.pieces(|_| true))).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) | Err(_) => Err(AdminError::NotReady(
                "the leader cannot read its copy of the catalog".into(),
            )),
        }
    }

    /// Appends a no-op entry to the catalog's Raft log and returns its index or a later one. Without a new entry to
    /// store, a replica with a hung disk would appear to be caught up.
    async fn append_probe(&self, meta: &Group, level: u32) -> Result<Option<LogIndex>, AdminError> {
        let command = pb::MetaCommand {
            time_us: self.local.clock.now_us(),
            window_us: self.catalog.request_cache_window_us(),
            request_id: String::new(),
            by: None,
            op: Some(Op::SetClusterVersion(pb::SetClusterVersion {
                version: level,
                ..Default::default()
            })),
        };
        let mut pending = meta.submit(level, pb::group_command::Op::Meta(command)).await?;
        // Ignore the result. The caller checks which replicas have the entry.
        let _ = tokio::time::timeout(RESPONSE_TIMEOUT, pending.wait()).await;
        Ok(meta.log().last().map(|last| LogIndex::new(last.index)))
    }

    fn add_removal_evidence(&self, op: &mut Op, node: NodeId, responses: &PingResults, voters: pb::MetaVoters) {
        if let Op::RemoveNode(remove) = op {
            remove.weak_groups = self.groups_at_risk_without(node, responses);
            remove.unreachable_nodes = self.unresponsive_nodes(responses);
            remove.meta_voters = Some(voters);
        } else if let Op::ReplaceMetaReplica(replace) = op {
            replace.unreachable_nodes = self.unresponsive_nodes(responses);
            replace.meta_voters = Some(voters);
        }
    }

    /// Pings every node. The response of the node being removed is used only for the groups that it leads, because only
    /// a leader knows which replicas are caught up.
    async fn ping_for_removal(&self, removed: NodeId) -> PingResults {
        let pongs = self.catalog.liveness.ping_nodes(&[], RESPONSE_TIMEOUT).await;
        let nodes = pongs
            .iter()
            .map(|(node, _)| *node)
            .filter(|node| *node != removed)
            .collect();
        let damaged = BTreeSet::from_iter(pongs.iter().flat_map(|(_, pong)| pong.unrecoverable.clone()));
        let groups = pongs.into_iter().flat_map(|(_, pong)| pong.groups);
        let led = groups.filter(|group| group.leads).map(|group| {
            let intact = group.current.into_iter().filter(|id| !damaged.contains(id));
            let current = intact.map(ReplicaId::new).collect();
            (GroupId::new(group.group_id), current)
        });
        PingResults {
            nodes,
            current: led.collect(),
            damaged,
        }
    }

    fn unresponsive_nodes(&self, responses: &PingResults) -> Vec<u64> {
        let present = self.local.view.nodes().into_iter();
        let present = present.filter(|node| node.state() != pb::NodeState::Removed);
        let silent = present.filter(|node| !responses.nodes.contains(&NodeId::new(node.node_id)));
        silent.map(|node| node.node_id).collect()
    }

    /// Determines whether the catalog keeps its quorum without the node. If waiting cannot make the removal safe, the
    /// removal is proposed anyway, so that the catalog's state machine rejects it.
    fn quorum_impact(
        &self,
        node: NodeId,
        wanted: &pb::MetaMembership,
        (sets, current): (&[BTreeSet<ReplicaId>], &BTreeSet<ReplicaId>),
        responses: &PingResults,
    ) -> QuorumImpact {
        let nodes = self.local.view.nodes();
        let Some(going) = nodes.iter().find(|record| record.node_id == node.get()) else {
            return QuorumImpact::Safe;
        };
        let is_left = |id: &&ReplicaId| {
            let host = nodes.iter().find(|record| record.meta_replica_id == id.get());
            host.is_some_and(|host| responses.nodes.contains(&NodeId::new(host.node_id)))
        };
        let votes = |set: &&BTreeSet<ReplicaId>| set.contains(&ReplicaId::new(going.meta_replica_id));
        let mut votes = sets.iter().filter(votes).peekable();
        let is_as_wanted =
            matches!(sets, [set] if *set == wanted.voters.iter().map(|id| ReplicaId::new(*id)).collect());
        if votes.peek().is_none() {
            let shall_vote = wanted.voters.contains(&going.meta_replica_id);
            return if shall_vote && !is_as_wanted {
                QuorumImpact::Changing
            } else {
                QuorumImpact::Safe
            };
        }
        let short_of = |counts: &dyn Fn(&&ReplicaId) -> bool| {
            let mut counted = votes
                .clone()
                .map(|set| (set.iter().filter(counts).count(), set.len() / 2 + 1));
            counted.find(|(live, needed)| live < needed)
        };
        // A node with a hung disk or a failed replica still responds to pings.
        let unanswered = short_of(&is_left);
        let short = unanswered.or_else(|| short_of(&|id| is_left(id) && current.contains(*id)));
        let is_one_of_two = matches!(sets, [set] if set.len() == 2);
        let what = match short {
            None if is_as_wanted => return QuorumImpact::Safe,
            None => return QuorumImpact::Changing,
            Some(_) if unanswered.is_none() => "the catalog, which has a lagging or failed replica,",
            Some(_) if is_one_of_two => {
                "the catalog, in which this node is one of two voters (`mainstem node drain` removes its vote),"
            }
            Some(_) if is_as_wanted && going.state() != pb::NodeState::Draining => return QuorumImpact::Safe,
            Some(_) => "the catalog, whose voters are still being changed,",
        };
        let (live, needed) = short.unwrap_or_default();
        QuorumImpact::Unsafe(MetaRejection::WouldBreakQuorum {
            what: what.into(),
            live: live as u32,
            needed: needed as u32,
        })
    }

    /// Returns the Raft groups that have shards and could lose their majority of caught-up replicas if the node were
    /// removed. If a group's pending voter change may already have been committed, checks both its old and its new
    /// voters.
    fn groups_at_risk_without(&self, node: NodeId, responses: &PingResults) -> Vec<u64> {
        let is_weak = |record: &pb::GroupRecord| {
            let Some(current) = responses.current.get(&GroupId::new(record.group_id)) else {
                return true;
            };
            let is_sound = |replica: &&pb::ReplicaRecord| {
                responses.nodes.contains(&NodeId::new(replica.node_id))
                    && current.contains(&ReplicaId::new(replica.replica_id))
            };
            let majority = |voters: Vec<&pb::ReplicaRecord>| {
                let sound = voters.iter().copied().filter(is_sound).count();
                sound * 2 > voters.len()
            };
            !majority(voters_of(record).collect())
                || (may_have_changed(record) && !majority(voters_after(record).collect()))
        };
        let records = self.local.view.group_records();
        let is_used = |record: &pb::GroupRecord| {
            record.shards > 0 || !self.local.view.moves_of(GroupId::new(record.group_id)).is_empty()
        };
        let held = records
            .iter()
            .filter(|record| is_used(record) && record.replicas.iter().any(|replica| replica.node_id == node.get()));
        held.filter(|record| is_weak(record))
            .map(|record| record.group_id)
            .collect()
    }
}

fn voters_to_pb(epoch: u64, sets: &[BTreeSet<ReplicaId>]) -> pb::MetaVoters {
    let sets = sets.iter().map(|set| pb::VoterSet {
        replicas: set.iter().map(|id| id.get()).collect(),
    });
    pb::MetaVoters {
        epoch,
        sets: sets.collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// When two nodes are removed concurrently, the second removal may still hold a ping response from the node that
    /// was removed first. That response must not count.
    #[test]
    fn node_removed_after_responding_is_excluded() {
        let record = |node_id, state: pb::NodeState| pb::NodeRecord {
            node_id,
            state: state.into(),
            ..pb::NodeRecord::default()
        };
        let mut answers = PingResults {
            nodes: [1, 2, 3].map(NodeId::new).into(),
            current: BTreeMap::new(),
            damaged: BTreeSet::new(),
        };
        let nodes = [
            record(1, pb::NodeState::Active),
            record(2, pb::NodeState::Draining),
            record(3, pb::NodeState::Removed),
        ];
        answers.exclude_removed(&nodes);
        assert_eq!(answers.nodes, [1, 2].map(NodeId::new).into());
    }
}
