//! Permanent removals: of nodes, and of replicas of the catalog that never run again. Before the leader proposes one,
//! it asks which nodes answer *now*, and reads the current voters from the log. What was reported a moment ago, and the
//! voters that the catalog asks for, prove nothing.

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

/// From this feature level on a command may state the voters by the log.
const STATES_VOTERS: u32 = 2;
/// How long the other nodes may take to answer.
const ANSWER: Duration = Duration::from_millis(1_500);
/// How long to wait for a change of the catalog's voters that must come first.
const VOTE: Duration = Duration::from_secs(3);
/// The same for a change that had better come first, but need not.
const SETTLE: Duration = Duration::from_millis(2_000);
/// Pause between two checks whether it is made.
const AGAIN: Duration = Duration::from_millis(30);

/// What the catalog's quorum looks like without a node's vote.
enum Vote {
    Spared,
    /// Enough others answer, but until the change under way is made, one more failure would cost the quorum.
    Changing,
    Needed(MetaRefusal),
}

/// The nodes that answered, without the one that is removed.
struct Answers {
    nodes: BTreeSet<NodeId>,
    /// From the leaders of groups: which replicas have (nearly) everything.
    current: BTreeMap<GroupId, BTreeSet<ReplicaId>>,
}

impl Answers {
    /// Drops the nodes that were removed since they answered: another removal may have come first, and what a removed node has
    /// counts for nothing.
    fn forget_removed(&mut self, nodes: &[pb::NodeRecord]) {
        for node in nodes.iter().filter(|node| node.state() == pb::NodeState::Removed) {
            self.nodes.remove(&NodeId::new(node.node_id));
        }
    }
}

impl Control {
    /// On the catalog's leader, before a removal is proposed: waits until the catalog can spare the node's vote, and
    /// writes into the command what only the leader knows. While the guard is held, the catalog's voters are not
    /// changed.
    pub(super) async fn before_removal(
        &self,
        meta: &Group,
        level: u32,
        op: &mut Op,
    ) -> Result<Option<MutexGuard<'_, ()>>, AdminError> {
        let (node, timeout, settle) = if let Op::RemoveNode(remove) = &*op {
            (NodeId::new(remove.node_id), VOTE, SETTLE)
        } else if let Op::ReplaceMetaReplica(replace) = &*op {
            // The planner retries by itself.
            (NodeId::new(replace.node_id), Duration::ZERO, Duration::ZERO)
        } else {
            return Ok(None);
        };
        let begun = Instant::now();
        // A leader elected a moment ago may not have applied everything yet.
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
                    what: "the meta group's voters are being changed".into(),
                }));
            };
            answers.forget_removed(&self.view.nodes());
            // The order matters: a change that enters the log between these reads leads to the voters that the catalog
            // wants at this epoch.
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

    /// Writes an entry that changes nothing, and returns its index or a later one. A replica whose disk hangs lacks nothing until then.
    async fn probe(&self, meta: &Group, level: u32) -> Result<Option<LogIndex>, AdminError> {
        let command = pb::MetaCommand {
            time_us: self.clock.now_us(),
            window_us: self.answers_window_us(),
            request_id: String::new(),
            op: Some(Op::SetClusterVersion(pb::SetClusterVersion { version: level })),
        };
        let mut pending = meta.submit(level, pb::group_command::Op::Meta(command)).await?;
        // Who has it is looked at afterwards.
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

    /// Asks every node. The answer of the node that is removed counts only for the groups it leads: nobody else knows
    /// the state of their replicas.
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

    /// Whether the meta group can spare the node's vote. The catalog itself refuses what waiting would not change.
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
        // A node whose disk hangs, or whose replica has ended, still answers.
        let unanswered = short_of(&is_left);
        let short = unanswered.or_else(|| short_of(&|id| is_left(id) && current.contains(*id)));
        let is_one_of_two = matches!(sets, [set] if set.len() == 2);
        let what = match short {
            None if is_as_wanted => return Vote::Spared,
            None => return Vote::Changing,
            Some(_) if unanswered.is_none() => "the meta group, of which a replica is behind or does not work,",
            Some(_) if is_one_of_two => {
                "the meta group, of which this node is one of two voters, (`mainstem node drain` takes its vote)"
            }
            Some(_) if is_as_wanted && going.state() != pb::NodeState::Draining => return Vote::Spared,
            Some(_) => "the meta group, whose voters are still being changed,",
        };
        let (live, needed) = short.unwrap_or_default();
        Vote::Needed(MetaRefusal::WouldBreakQuorum {
            what: what.into(),
            live: live as u32,
            needed: needed as u32,
        })
    }

    /// Groups that have shards and a replica on the node, and may lose their majority of complete replicas with it.
    /// Where a change of voters may have been made, both majorities count.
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

    /// Of two nodes that are removed at once, the second still has the answer of the first.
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
