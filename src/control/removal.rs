//! Safety checks for permanently removing a node or a failed catalog replica.
//!
//! Before the catalog leader proposes a removal, it pings all nodes and reads the current voters from the Raft log.
//! Earlier reports may be stale, and the voters that the catalog requests may differ from the actual ones.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use tokio::sync::MutexGuard;

use super::{AdminError, Control};
use crate::machine::MetaRefusal;
use crate::machine::placement::{may_have_changed, voters_after, voters_of};
use crate::model::{GroupId, LogIndex, NodeId, ReplicaId};
use crate::raft::Group;
use crate::wire::internal as pb;
use pb::meta_command::Op;

/// First feature level at which a command can carry the voters from the Raft log.
const STATES_VOTERS: u32 = 2;
/// Timeout for responses from the other nodes.
const ANSWER: Duration = Duration::from_millis(1_500);
/// Maximum wait for a catalog voter change that must complete before the removal.
const VOTE: Duration = Duration::from_secs(3);
/// Maximum wait for a catalog voter change that should complete first but is not required.
const SETTLE: Duration = Duration::from_millis(2_000);
/// Interval between checks for a completed voter change.
const AGAIN: Duration = Duration::from_millis(30);

/// The effect of losing a node's vote on the catalog's quorum.
enum Vote {
    Spared,
    /// Enough other voters respond, but one more failure would lose the quorum until the current voter change
    /// completes.
    Changing,
    Needed(MetaRefusal),
}

/// Ping responses, excluding the node that is being removed.
struct Answers {
    nodes: BTreeSet<NodeId>,
    /// The replicas that are caught up, as reported by each group's leader.
    current: BTreeMap<GroupId, BTreeSet<ReplicaId>>,
}

impl Answers {
    /// Excludes nodes that were removed after they responded. A concurrent removal may have committed first, and
    /// replicas on a removed node must not count towards a quorum.
    fn forget_removed(&mut self, nodes: &[pb::NodeRecord]) {
        for node in nodes.iter().filter(|node| node.state() == pb::NodeState::Removed) {
            self.nodes.remove(&NodeId::new(node.node_id));
        }
    }
}

impl Control {
    /// Runs on the catalog leader before a removal is proposed. Waits until the catalog's quorum does not depend on the
    /// node, and adds the leader's observations to the command. The returned guard blocks catalog voter changes.
    pub(super) async fn before_removal(
        &self,
        meta: &Group,
        level: u32,
        op: &mut Op,
    ) -> Result<Option<MutexGuard<'_, ()>>, AdminError> {
        let (node, timeout, settle) = if let Op::RemoveNode(remove) = &*op {
            (NodeId::new(remove.node_id), VOTE, SETTLE)
        } else if let Op::ReplaceMetaReplica(replace) = &*op {
            // The planner retries automatically.
            (NodeId::new(replace.node_id), Duration::ZERO, Duration::ZERO)
        } else {
            return Ok(None);
        };
        let begun = Instant::now();
        // A newly elected leader may not have applied all committed entries yet.
        self.barrier_here().await?;
        let mut answers = self.ask_all(node).await;
        let probe = match matches!(op, Op::RemoveNode(_)) && level >= STATES_VOTERS {
            true => self.probe(meta, level).await?,
            false => None,
        };
        loop {
            let left = timeout.saturating_sub(begun.elapsed());
            let Ok(guard) = tokio::time::timeout(left, self.orders.meta_members.lock()).await else {
                return Err(AdminError::Refused(MetaRefusal::InFlight {
                    what: "a change of the catalog's voters is in progress".into(),
                }));
            };
            answers.forget_removed(&self.view.nodes());
            // Read in this order. A change that enters the log between the two reads then leads to the voters that the
            // catalog requests at this epoch.
            let wanted = self.view.cluster().and_then(|cluster| cluster.meta).unwrap_or_default();
            let sets = meta.voter_sets();
            let mut current = meta.current();
            for replica in meta.report().replicas.iter().filter(|replica| replica.matched < probe) {
                current.remove(&replica.replica);
            }
            let vote = self.vote_of(node, &wanted, (&sets, &current), &answers);
            let may_go = match &vote {
                Vote::Spared => true,
                Vote::Changing => begun.elapsed() >= settle,
                Vote::Needed(_) => false,
            };
            if may_go {
                self.fill_in(
                    op,
                    node,
                    &answers,
                    (level >= STATES_VOTERS).then(|| voters_to_pb(wanted.epoch, &sets)),
                );
                return Ok(Some(guard));
            }
            drop(guard);
            if let Vote::Needed(refusal) = vote
                && begun.elapsed() >= timeout
            {
                return Err(AdminError::Refused(refusal));
            }
            tokio::time::sleep(AGAIN).await;
        }
    }

    /// Appends a no-op entry and returns its index or a later one. Without a new entry, a replica with a hung disk
    /// would appear to be caught up.
    async fn probe(&self, meta: &Group, level: u32) -> Result<Option<LogIndex>, AdminError> {
        let command = pb::MetaCommand {
            time_us: self.clock.now_us(),
            window_us: self.answers_window_us(),
            request_id: String::new(),
            op: Some(Op::SetClusterVersion(pb::SetClusterVersion { version: level })),
        };
        let mut pending = meta.submit(level, pb::group_command::Op::Meta(command)).await?;
        // Ignore the result. The caller checks which replicas have the entry.
        let _ = tokio::time::timeout(ANSWER, pending.wait()).await;
        Ok(meta.log().last().map(|last| LogIndex::new(last.index)))
    }

    fn fill_in(&self, op: &mut Op, node: NodeId, answers: &Answers, voters: Option<pb::MetaVoters>) {
        if let Op::RemoveNode(remove) = op {
            remove.weak_groups = self.weak_without(node, answers);
            remove.unreachable_nodes = self.silent_nodes(answers);
            remove.meta_voters = voters;
        } else if let Op::ReplaceMetaReplica(replace) = op
            && voters.is_some()
        {
            replace.unreachable_nodes = self.silent_nodes(answers);
            replace.meta_voters = voters;
        }
    }

    /// Pings every node. The response of the node being removed is used only for the groups that it leads, because only
    /// a leader knows which replicas are caught up.
    async fn ask_all(&self, going: NodeId) -> Answers {
        let pongs = self.ping_nodes(&[], ANSWER).await;
        let nodes = pongs
            .iter()
            .map(|(node, _)| *node)
            .filter(|node| *node != going)
            .collect();
        let groups = pongs.into_iter().flat_map(|(_, pong)| pong.groups);
        let led = groups.filter(|group| group.leads).map(|group| {
            let current = group.current.into_iter().map(ReplicaId::new).collect();
            (GroupId::new(group.group_id), current)
        });
        Answers {
            nodes,
            current: led.collect(),
        }
    }

    fn silent_nodes(&self, answers: &Answers) -> Vec<u64> {
        let present = self.view.nodes().into_iter();
        let present = present.filter(|node| node.state() != pb::NodeState::Removed);
        let silent = present.filter(|node| !answers.nodes.contains(&NodeId::new(node.node_id)));
        silent.map(|node| node.node_id).collect()
    }

    /// Determines whether the catalog keeps its quorum without the node. Cases that waiting cannot fix are left for the
    /// catalog to reject.
    fn vote_of(
        &self,
        node: NodeId,
        wanted: &pb::MetaMembership,
        (sets, current): (&[BTreeSet<ReplicaId>], &BTreeSet<ReplicaId>),
        answers: &Answers,
    ) -> Vote {
        let nodes = self.view.nodes();
        let Some(going) = nodes.iter().find(|record| record.node_id == node.get()) else {
            return Vote::Spared;
        };
        let is_left = |id: &&ReplicaId| {
            let host = nodes.iter().find(|record| record.meta_replica_id == id.get());
            host.is_some_and(|host| answers.nodes.contains(&NodeId::new(host.node_id)))
        };
        let votes = |set: &&BTreeSet<ReplicaId>| set.contains(&ReplicaId::new(going.meta_replica_id));
        let mut votes = sets.iter().filter(votes).peekable();
        let is_as_wanted =
            matches!(sets, [set] if *set == wanted.voters.iter().map(|id| ReplicaId::new(*id)).collect());
        if votes.peek().is_none() {
            let shall_vote = wanted.voters.contains(&going.meta_replica_id);
            return if shall_vote && !is_as_wanted {
                Vote::Changing
            } else {
                Vote::Spared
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
            None if is_as_wanted => return Vote::Spared,
            None => return Vote::Changing,
            Some(_) if unanswered.is_none() => "the catalog, which has a lagging or failed replica,",
            Some(_) if is_one_of_two => {
                "the catalog, in which this node is one of two voters (`mainstem node drain` removes its vote),"
            }
            Some(_) if is_as_wanted && going.state() != pb::NodeState::Draining => return Vote::Spared,
            Some(_) => "the catalog, whose voters are still being changed,",
        };
        let (live, needed) = short.unwrap_or_default();
        Vote::Needed(MetaRefusal::WouldBreakQuorum {
            what: what.into(),
            live: live as u32,
            needed: needed as u32,
        })
    }

    /// Returns the non-empty groups that have a replica on the node and could lose their majority of caught-up replicas
    /// without it. If a voter change may have been committed, both the old and the new majority are checked.
    fn weak_without(&self, node: NodeId, answers: &Answers) -> Vec<u64> {
        let is_weak = |record: &pb::GroupRecord| {
            let Some(current) = answers.current.get(&GroupId::new(record.group_id)) else {
                return true;
            };
            let is_sound = |replica: &&pb::ReplicaRecord| {
                answers.nodes.contains(&NodeId::new(replica.node_id))
                    && current.contains(&ReplicaId::new(replica.replica_id))
            };
            let majority = |voters: Vec<&pb::ReplicaRecord>| {
                let sound = voters.iter().copied().filter(is_sound).count();
                sound * 2 > voters.len()
            };
            !majority(voters_of(record).collect())
                || (may_have_changed(record) && !majority(voters_after(record).collect()))
        };
        let records = self.view.group_records();
        let is_used = |record: &pb::GroupRecord| {
            record.shards > 0 || !self.view.moves_of(GroupId::new(record.group_id)).is_empty()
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

    /// When two nodes are removed concurrently, the second removal still holds a response from the first node.
    #[test]
    fn a_node_that_was_removed_since_it_answered_does_not_count() {
        let record = |node_id, state: pb::NodeState| pb::NodeRecord {
            node_id,
            state: state.into(),
            ..pb::NodeRecord::default()
        };
        let mut answers = Answers {
            nodes: [1, 2, 3].map(NodeId::new).into(),
            current: BTreeMap::new(),
        };
        let nodes = [
            record(1, pb::NodeState::Active),
            record(2, pb::NodeState::Draining),
            record(3, pb::NodeState::Removed),
        ];
        answers.forget_removed(&nodes);
        assert_eq!(answers.nodes, [1, 2].map(NodeId::new).into());
    }
}
