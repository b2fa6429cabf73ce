//! Removing nodes in quick succession must never break the catalog's quorum.
//!
//! The Raft group's actual voters lag behind the voters that the catalog wants, so each removal command reports the
//! actual ones.

use std::assert_matches;
use std::collections::BTreeSet;

use mainstem::machine::{MetaOutcome, MetaRejection};
use mainstem_core::wire::internal::v1::{self as pb, NodeState, meta_command::Op};

use crate::support::catalog::{Catalog, change, node};

/// A catalog and the actual voters of its Raft group: one set, or two during a joint change.
struct Voters {
    catalog: Catalog,
    sets: Vec<BTreeSet<u64>>,
}

impl Voters {
    fn new(nodes: u64, voters: u64) -> Self {
        let mut catalog = Catalog::new(nodes);
        let ids: Vec<u64> = (1..=voters).map(|id| catalog.node(id).meta_replica_id).collect();
        if voters > 1 {
            catalog.apply_ok(Op::SetMetaVoters(pb::SetMetaVoters {
                base_epoch: meta(&catalog).epoch,
                voters: ids.clone(),
            }));
        }
        Self {
            catalog,
            sets: vec![ids.into_iter().collect()],
        }
    }

    /// Returns the voters that the leader would report with a removal.
    fn to_pb(&self) -> pb::MetaVoters {
        let sets = self.sets.iter().map(|set| pb::VoterSet {
            replicas: set.iter().copied().collect(),
        });
        pb::MetaVoters {
            epoch: meta(&self.catalog).epoch,
            sets: sets.collect(),
        }
    }

    /// Moves the Raft group one step toward the desired voters: into a joint configuration, or out of it.
    fn step(&mut self) {
        let wanted: BTreeSet<u64> = meta(&self.catalog).voters.into_iter().collect();
        match self.sets.len() {
            1 if self.sets[0] != wanted => self.sets.push(wanted),
            1 => {}
            _ => drop(self.sets.remove(0)),
        }
    }

    /// Returns a voter set that has lost its majority to removed nodes, if any.
    fn lost(&self) -> Option<&BTreeSet<u64>> {
        let present: BTreeSet<u64> = self
            .catalog
            .machine
            .present_nodes()
            .map(|n| n.meta_replica_id)
            .collect();
        let mut sets = self.sets.iter();
        sets.find(|set| set.intersection(&present).count() * 2 <= set.len())
    }
}

fn meta(catalog: &Catalog) -> pb::MetaMembership {
    catalog.machine.cluster().unwrap().meta.clone().unwrap()
}

fn remove(node_id: u64, meta_voters: Option<pb::MetaVoters>) -> Op {
    Op::RemoveNode(pb::RemoveNode {
        node_id,
        force: true,
        accept_loss: true,
        meta_voters,
        ..pb::RemoveNode::default()
    })
}

#[test]
fn two_of_four_voters_cannot_leave_together() {
    let mut voters = Voters::new(4, 4);
    let first = remove(4, Some(voters.to_pb()));
    voters.catalog.apply_ok(first);
    let second = remove(3, Some(voters.to_pb()));
    let broken = MetaRejection::WouldBreakQuorum {
        what: "the catalog".into(),
        live: 2,
        needed: 3,
    };
    assert_eq!(voters.catalog.apply_rejected(second), broken);
    voters.step();
    let joint = remove(3, Some(voters.to_pb()));
    assert_eq!(
        voters.catalog.apply_rejected(joint),
        broken,
        "the former set still votes"
    );
    voters.step();
    let after = remove(3, Some(voters.to_pb()));
    voters.catalog.apply_ok(after);
    assert_eq!(voters.lost(), None);
}

#[test]
fn the_only_voter_stays_until_another_one_votes() {
    let mut voters = Voters::new(2, 1);
    let successor = voters.catalog.node(2).meta_replica_id;
    // As the planner does when the node is drained.
    voters.catalog.apply_ok(Op::SetMetaVoters(pb::SetMetaVoters {
        base_epoch: meta(&voters.catalog).epoch,
        voters: vec![successor],
    }));
    let early = remove(1, Some(voters.to_pb()));
    assert!(matches!(
        voters.catalog.apply_rejected(early),
        MetaRejection::WouldBreakQuorum { live: 0, needed: 1, .. }
    ));
    voters.step();
    voters.step();
    let after = remove(1, Some(voters.to_pb()));
    voters.catalog.apply_ok(after);
    assert_eq!(voters.lost(), None);
}

/// A command with voters that were read before another command was applied is rejected, so that the leader reads them
/// again.
#[test]
fn stale_voter_sets_are_rejected() {
    let mut voters = Voters::new(5, 5);
    let early = voters.to_pb();
    voters.catalog.apply_ok(remove(5, Some(early.clone())));
    let rejection = voters.catalog.apply_rejected(remove(4, Some(early)));
    assert!(matches!(rejection, MetaRejection::StaleEpoch { .. }), "{rejection}");
    // A leader of an older release reports no voters, and its command is accepted.
    voters.catalog.apply_ok(remove(4, None));
}

/// Runs random removals, replica replacements, voter changes and Raft steps. A removal may carry voters that were read
/// earlier. Returns `Err` if the quorum is lost.
fn run_history(seed: u64, reports_voters: bool) -> Result<(), String> {
    let mut state = seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1;
    let mut chance = move |below: u64| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        (state >> 11) % below
    };
    let first = 1 + chance(5);
    let mut voters = Voters::new(first + chance(3), first);
    let mut story = vec![format!("{:?}", voters.sets)];
    let mut waiting: Vec<Op> = Vec::new();
    let mut next = 20;
    for _ in 0..40 {
        let present: Vec<u64> = voters.catalog.machine.present_nodes().map(|n| n.node_id).collect();
        let one = present[chance(present.len() as u64) as usize];
        let reported = reports_voters.then(|| voters.to_pb());
        let op = match chance(12) {
            0..=2 => {
                waiting.push(remove(one, reported));
                continue;
            }
            3..=5 if !waiting.is_empty() => waiting.remove(chance(waiting.len() as u64) as usize),
            6 => {
                next += 1;
                Op::JoinNode(node(next))
            }
            7 => Op::ReplaceMetaReplica(pb::ReplaceMetaReplica {
                node_id: one,
                replica_id: voters.catalog.node(one).meta_replica_id,
                meta_voters: reported,
                ..pb::ReplaceMetaReplica::default()
            }),
            8 => {
                let all = meta(&voters.catalog);
                let mut ids: Vec<u64> = all.voters.iter().chain(&all.learners).copied().collect();
                while ids.len() > 5 || (ids.len() > 1 && chance(3) > 0) {
                    ids.remove(chance(ids.len() as u64) as usize);
                }
                Op::SetMetaVoters(pb::SetMetaVoters {
                    base_epoch: all.epoch,
                    voters: ids,
                })
            }
            _ => {
                voters.step();
                story.push(format!("{:?}", voters.sets));
                continue;
            }
        };
        let text = format!("{op:?}");
        if !matches!(voters.catalog.apply(op), MetaOutcome::Rejected(_)) {
            story.push(text);
        }
        if let Some(lost) = voters.lost() {
            return Err(format!(
                "seed {seed}: {lost:?} has no quorum left after\n{}",
                story.join("\n")
            ));
        }
    }
    Ok(())
}

#[test]
fn removals_always_leave_a_majority() {
    for seed in crate::support::seeds(1_500) {
        if let Err(what) = run_history(seed, true) {
            panic!("{what}");
        }
    }
    let blind = (1..=1_500).find(|seed| run_history(*seed, false).is_err());
    assert!(
        blind.is_some(),
        "no history loses the quorum without reported voters, so the histories are too weak"
    );
}

/// A group may commit its change before it reports to the catalog, so both memberships must keep a quorum.
#[test]
fn removal_checks_membership_after_pending_change() {
    let mut catalog = Catalog::new(3);
    let (_, _, id) = catalog.stream("s", 3, true);
    for id in 1..=3 {
        catalog.apply_ok(Op::JoinNode(pb::JoinNode {
            incarnation: 2,
            cluster_version_max: 2,
            ..node(id)
        }));
    }
    let group = catalog.group(id);
    let holder = |at: usize| group.replicas[at].node_id;
    // Shrinking from three to two copies nothing, so the joint change can commit immediately.
    catalog.apply_ok(change(&group, &[], &[group.replicas[2].replica_id]));
    let forced = |node_id| {
        Op::RemoveNode(pb::RemoveNode {
            node_id,
            force: true,
            ..pb::RemoveNode::default()
        })
    };
    // Do not pick the catalog's only voter.
    let other = if holder(1) == 1 { holder(0) } else { holder(1) };
    let mut before = catalog.copy();
    before.apply_ok(forced(other));
    assert_eq!(
        before.node(other).state(),
        NodeState::Removed,
        "cluster version 1 allows the removal"
    );
    catalog.apply_ok(Op::SetClusterVersion(pb::SetClusterVersion {
        version: 2,
        ..Default::default()
    }));
    assert!(matches!(
        catalog.apply_rejected(forced(other)),
        MetaRejection::WouldBreakQuorum { live: 1, needed: 2, .. }
    ));
}

/// A node with a wiped disk can join once its former identity is removed. Removed streams do not block that removal,
/// and the rejection names the streams that do.
#[test]
fn only_live_streams_block_node_removal() {
    let mut catalog = Catalog::new(2);
    catalog.upgrade(2);
    let on: Vec<(&str, u64)> = ["first", "second", "third"]
        .into_iter()
        .map(|name| {
            let (_, _, group) = catalog.stream(name, 1, true);
            (name, catalog.group(group).replicas[0].node_id)
        })
        .collect();
    let held: Vec<&str> = on
        .iter()
        .filter(|(_, node)| *node == 2)
        .map(|(name, _)| *name)
        .collect();
    assert!(!held.is_empty(), "{on:?}");
    let forced = Op::RemoveNode(pb::RemoveNode {
        node_id: 2,
        force: true,
        ..pb::RemoveNode::default()
    });
    for name in held {
        let rejection = catalog.apply_rejected(forced.clone());
        assert!(rejection.to_string().contains(&format!("({name}/0)")), "{rejection}");
        catalog.apply_ok(Op::RemoveStream(pb::RemoveStream {
            namespace: "default".into(),
            name: name.into(),
            grace_us: 3_600_000_000,
            expected_revision: None,
            stream_id: String::new(),
        }));
    }
    catalog.apply_ok(forced);
}

/// No replica is left to complete the move of the stream's shard.
#[test]
fn stream_lost_during_move_can_be_forgotten() {
    let mut catalog = Voters::new(3, 3).catalog;
    catalog.upgrade(2);
    let (stream_id, shard_id, from) = catalog.stream("orders", 1, false);
    catalog.apply_ok(Op::PlanShardMove(pb::PlanShardMove {
        shard_id,
        stream_id: stream_id.clone(),
        ..pb::PlanShardMove::default()
    }));
    let remove = |grace_us| {
        Op::RemoveStream(pb::RemoveStream {
            namespace: "default".into(),
            name: "orders".into(),
            grace_us,
            ..pb::RemoveStream::default()
        })
    };
    let forget = |dropped| {
        Op::ForgetStream(pb::ForgetStream {
            stream_id: stream_id.clone(),
            dropped,
            ..pb::ForgetStream::default()
        })
    };
    catalog.apply_ok(remove(0));
    catalog.apply_ok(forget(false));
    assert!(matches!(
        catalog.apply_rejected(forget(true)),
        MetaRejection::InFlight { .. }
    ));
    // The node stays, but its replica is unrecoverable.
    for version in [3, 4] {
        let mut damaged = catalog.copy();
        damaged.upgrade(version);
        let outcome = damaged.apply(Op::ForgetStream(pb::ForgetStream {
            stream_id: stream_id.clone(),
            dropped: true,
            left_shards: vec![shard_id],
        }));
        assert_eq!(
            matches!(outcome, MetaOutcome::StreamForgotten(_)),
            version == 4,
            "{outcome:?}"
        );
        assert_eq!(damaged.machine.groups().all(|group| group.pooled), version == 4);
    }
    let lost = catalog.group(from).replicas[0].node_id;
    catalog.apply_ok(self::remove(lost, None));
    let forgotten = catalog.apply_ok(forget(true));
    assert_matches!(forgotten, MetaOutcome::StreamForgotten(_));
    let is_there = |group: &&pb::GroupRecord| group.replicas.iter().any(|replica| replica.node_id == lost);
    assert!(
        !catalog
            .machine
            .groups()
            .any(|group| is_there(&&**group) && group.shards > 0)
    );
}
