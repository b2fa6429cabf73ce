//! Runs the planner over random clusters and random faults. It must converge, preserve quorums, spread replicas, avoid
//! oscillation, empty drained nodes, and be deterministic. Injected bugs must be detected.
//!
//! A failure prints its input; `MACHINE_CASES=n` runs more.

mod faults;
mod leaders;
mod maintenance;
mod pools;
mod replicas;
mod reports;
mod world;

use std::assert_matches;

use mainstem::control::placement::{Action, GroupReport, NodeReport, Reports, Step, plan};
use mainstem::machine::placement::{ClusterShape, NodeShape, Nodes, Request, place};
use mainstem::machine::{MetaOutcome, MetaRejection};
use mainstem::model::{GroupId, NodeId, ReplicaId, TimeUs};
use mainstem_core::wire::internal::v1::{self as pb, ChangeReason, NodeState, meta_command::Op};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::FileFailurePersistence;

use crate::support::{cases, cpu_time};
use world::scenario::{ZONES, run_scenario, scenario};
use world::{Change, World};

proptest! {
    #![proptest_config(ProptestConfig {
        cases: cases(150),
        failure_persistence: Some(Box::new(FileFailurePersistence::WithSource("regressions"))),
        max_shrink_iters: 2_000,
        ..ProptestConfig::default()
    })]

    #[test]
    fn planner_converges_safely(story in scenario()) {
        if let Err(what) = run_scenario(&story, None) {
            prop_assert!(false, "seed {}: {what}", story.seed);
        }
    }
}

/// Asserts that at least one scenario of a fixed set detects `bug`.
#[track_caller]
fn assert_detected(what: &str, bug: Change) {
    let config = ProptestConfig {
        failure_persistence: None,
        ..ProptestConfig::default()
    };
    let rng = proptest::test_runner::TestRng::deterministic_rng(proptest::test_runner::RngAlgorithm::ChaCha);
    let mut runner = proptest::test_runner::TestRunner::new_with_rng(config, rng);
    for round in 0..256 {
        let story = scenario().new_tree(&mut runner).unwrap().current();
        // A panic in the simulated cluster also counts as detection.
        let lived = std::panic::catch_unwind(|| run_scenario(&story, Some(bug)));
        if let Ok(Ok(())) = lived {
            continue;
        }
        println!("{what}: detected by scenario {round}, seed {}: {lived:?}", story.seed);
        return;
    }
    panic!("{what}: no scenario detected the bug");
}

#[test]
fn detects_removal_before_replacement_votes() {
    assert_detected("a replica is removed before its successor votes", |_, actions| {
        for action in actions {
            if let Step::ChangeReplicas { add, remove, .. } = &mut action.step
                && !remove.is_empty()
            {
                add.clear();
            }
        }
    });
}

#[test]
fn detects_removal_of_leader() {
    assert_detected("the leader is removed", |world, actions| {
        for action in actions {
            let Step::TransferLeader { group, from, .. } = &action.step else {
                continue;
            };
            let Some(record) = world.machine.group(*group).filter(|record| record.change.is_none()) else {
                continue;
            };
            action.step = Step::ChangeReplicas {
                group: *group,
                epoch: record.epoch,
                add: vec![],
                remove: vec![*from],
                reason: ChangeReason::Drain,
                why: String::new(),
            };
        }
    });
}

#[test]
fn detects_ignored_zones() {
    assert_detected("replicas go to the lowest free node", |world, actions| {
        for action in actions {
            if let Step::ChangeReplicas { group, add, .. } = &mut action.step {
                let record = world.machine.group(*group).unwrap();
                let holds = |id: u64| record.replicas.iter().chain(&record.removed).any(|r| r.node_id == id);
                let free = world.machine.present_nodes().filter(|node| {
                    node.state() == NodeState::Active && world.is_up(node.node_id) && !holds(node.node_id)
                });
                let free: Vec<NodeId> = free.map(|node| NodeId::new(node.node_id)).take(add.len()).collect();
                if free.len() == add.len() {
                    *add = free;
                }
            }
        }
    });
}

#[test]
fn detects_oscillating_leaders() {
    assert_detected("a leader moves at each round", |world, actions| {
        let Some((id, raft)) = world
            .rafts
            .iter()
            .find(|(_, raft)| raft.leader.is_some() && raft.voters.len() > 1)
        else {
            return;
        };
        let leader = raft.leader.unwrap();
        let other = raft.voters.iter().find(|voter| **voter != leader).unwrap();
        actions.push(Action {
            step: Step::TransferLeader {
                group: *id,
                from: ReplicaId::new(leader),
                to: ReplicaId::new(*other),
            },
            why: String::new(),
            blocked: None,
        });
    });
}

#[test]
fn detects_ignored_drain() {
    assert_detected("drained nodes keep their replicas", |_, actions| {
        actions.retain(|action| match &action.step {
            Step::ChangeReplicas { reason, .. } => *reason != ChangeReason::Drain,
            _ => true,
        });
    });
}

fn node(id: u64, zone: &str, replicas: u32) -> NodeShape {
    let mut node = NodeShape::of(&pb::NodeRecord {
        node_id: id,
        name: format!("node-{id}"),
        zone: zone.into(),
        ..pb::NodeRecord::default()
    });
    node.replicas = replicas;
    node
}

fn nodes(list: impl IntoIterator<Item = NodeShape>) -> Nodes {
    list.into_iter().map(|node| (node.id, node)).collect()
}

#[test]
fn choice_explains_each_node() {
    let mut all = nodes([
        node(1, "a", 4),
        node(2, "a", 0),
        node(3, "b", 9),
        node(4, "b", 9),
        node(5, "c", 0),
        node(6, "c", 0),
        node(7, "d", 0),
        node(8, "c", 3),
    ]);
    all.get_mut(&NodeId::new(5)).unwrap().live = false;
    all.get_mut(&NodeId::new(6)).unwrap().state = NodeState::Draining;
    let placement = World::zones(&["a", "b", "c"]);
    let choice = place(
        &all,
        &Request {
            replicas: 3,
            placement: placement.as_ref(),
            exclude: [(NodeId::new(8), "excluded".to_string())].into(),
            ..Request::default()
        },
    );
    let text = choice.to_string();
    println!("{text}");
    assert_eq!(
        text,
        "node-1 (#1): choice 3: 1 replicas of the group in its zone, 4 replicas on the node\n\
         node-2 (#2): choice 1: 0 replicas of the group in its zone, 0 replicas on the node\n\
         node-3 (#3): choice 2: 0 replicas of the group in its zone, 9 replicas on the node\n\
         node-4 (#4): not needed: higher load (9 replicas)\n\
         node-5 (#5): not eligible: unreachable\n\
         node-6 (#6): not eligible: being drained\n\
         node-7 (#7): not eligible: zone d is not allowed\n\
         node-8 (#8): not eligible: excluded\n"
    );
    let more = place(
        &all,
        &Request {
            replicas: 6,
            placement: placement.as_ref(),
            ..Request::default()
        },
    );
    assert_eq!((more.nodes.len(), more.missing), (5, 1));
    assert!(
        more.to_string()
            .ends_with("1 more nodes are needed, but none are eligible\n")
    );
}

#[test]
fn existing_replicas_count_toward_zone_spread() {
    let all = nodes([node(1, "a", 0), node(2, "a", 0), node(3, "b", 5), node(4, "c", 9)]);
    let choice = place(
        &all,
        &Request {
            replicas: 2,
            holding: vec![NodeId::new(1)],
            ..Request::default()
        },
    );
    assert_eq!(choice.nodes, [NodeId::new(3), NodeId::new(4)]);
    assert!(
        choice
            .to_string()
            .contains("node-2 (#2): not needed: zone \"a\" already holds 1 replicas")
    );
}

/// The planner runs every second, so it must scale. The time limit is a loose bound, not a benchmark.
#[test]
fn planner_handles_ten_thousand_groups() {
    let nodes: Vec<pb::NodeRecord> = (1..=10)
        .map(|node_id| pb::NodeRecord {
            node_id,
            name: format!("node-{node_id}"),
            zone: ZONES[node_id as usize % 3].into(),
            meta_replica_id: node_id,
            ..pb::NodeRecord::default()
        })
        .collect();
    let groups: Vec<pb::GroupRecord> = (0..10_000u64)
        .map(|n| pb::GroupRecord {
            group_id: n + 2,
            formed: true,
            replica_count: 3,
            shards: 1,
            replicas: (0..3)
                .map(|k| pb::ReplicaRecord {
                    replica_id: n * 3 + k + 100,
                    node_id: (n + k) % 9 + 1,
                    ..pb::ReplicaRecord::default()
                })
                .collect(),
            ..pb::GroupRecord::default()
        })
        .collect();
    let cluster = pb::ClusterRecord {
        meta: Some(pb::MetaMembership {
            voters: vec![1],
            learners: (2..=10).collect(),
            epoch: 10,
        }),
        ..pb::ClusterRecord::default()
    };
    let now = TimeUs::new(1_000_000);
    let mut reports = Reports::default();
    for id in 1..=10 {
        let report = NodeReport {
            last_seen: now,
            ..NodeReport::default()
        };
        reports.nodes.insert(NodeId::new(id), report);
    }
    for group in &groups {
        let ids = group.replicas.iter().map(|replica| ReplicaId::new(replica.replica_id));
        // Skew the leaders of the first tenth of the groups.
        let leader = if group.group_id < 1_000 {
            group.replicas.iter().max_by_key(|replica| replica.node_id).unwrap()
        } else {
            &group.replicas[0]
        };
        let report = GroupReport {
            leader: ReplicaId::new(leader.replica_id),
            current: ids.collect(),
        };
        reports.groups.insert(GroupId::new(group.group_id), report);
    }
    reports.meta.leader = Some(ReplicaId::new(1));
    reports.meta.voters = [ReplicaId::new(1)].into();
    let begun = cpu_time();
    let shape = ClusterShape::of(&cluster, &nodes, &groups, []);
    let actions = plan(&shape, &reports, now);
    println!("{} actions in {:?}", actions.len(), cpu_time() - begun);
    assert!(
        actions
            .iter()
            .any(|action| matches!(action.step, Step::SetMetaVoters { .. }))
    );
    assert!(
        actions
            .iter()
            .any(|action| matches!(action.step, Step::TransferLeader { .. }))
    );
    assert!(
        actions
            .iter()
            .any(|action| matches!(&action.step, Step::ChangeReplicas { add, .. } if add == &[NodeId::new(10)])),
        "the empty node receives a replica"
    );
    assert!((cpu_time() - begun).as_secs() < 5);
    // Leaderships that were just transferred on request stay in place.
    for report in reports.nodes.values_mut() {
        report.recently_transferred = groups.iter().map(|group| GroupId::new(group.group_id)).collect();
    }
    let held = plan(&shape, &reports, now);
    assert!(
        !held
            .iter()
            .any(|action| matches!(action.step, Step::TransferLeader { .. }))
    );
}

fn three() -> World {
    let mut world = World::new(1);
    for (id, zone) in [(1, "a"), (2, "b"), (3, "c")] {
        world.join(id, zone);
    }
    world.settle().unwrap();
    world
}

#[test]
fn fourth_node_does_not_become_catalog_voter() {
    let mut world = three();
    assert_eq!(world.meta_voters.len(), 3);
    world.join(4, "a");
    world.settle().unwrap();
    assert_eq!(world.meta_voters.len(), 3);
    let node = |world: &World, id| world.machine.node(NodeId::new(id)).unwrap().meta_replica_id;
    assert!(!world.meta_voters.contains(&node(&world, 4)));
    // A dead voter is replaced, but only after `replace_after`.
    let dead = node(&world, 2);
    world.up.insert(NodeId::new(2), false);
    for _ in 0..world::REPLACE_AFTER_S - 2 {
        world.tick().unwrap();
    }
    assert!(world.meta_voters.contains(&dead));
    world.settle().unwrap();
    assert!(!world.meta_voters.contains(&dead) && world.meta_voters.contains(&node(&world, 4)));
    world.join(5, "b");
    world.join(6, "b");
    world.settle().unwrap();
    assert_eq!(world.meta_voters.len(), 5, "five of the six nodes are live");
    // Without a spare node a dead voter stays, because removing it would not improve fault tolerance.
    let mut world = three();
    world.up.insert(NodeId::new(3), false);
    world.settle().unwrap();
    assert_eq!(world.meta_voters.len(), 3);
}

#[test]
fn lost_replica_reports_waiting_for_node() {
    let mut world = three();
    world.create(3, 1, true);
    world.settle().unwrap();
    world.up.insert(NodeId::new(3), false);
    world.settle().unwrap();
    let plan = world.plan();
    let held: Vec<&Action> = plan.iter().filter(|action| action.blocked.is_some()).collect();
    let text: String = held.iter().map(|action| action.to_string()).collect();
    assert!(
        text.contains("lost: ") && text.contains("no node can take it"),
        "{text}"
    );
    assert!(text.contains("node-1 (#1): already holds a replica"), "{text}");
    world.join(4, "a");
    world.settle().unwrap();
    world.check_converged().unwrap();
}

#[test]
fn a_pooled_stream_is_split_out_and_scaled() {
    let mut world = three();
    world.create(1, 2, false);
    world.create(1, 1, false);
    world.settle().unwrap();
    let groups = |world: &World, name: &str| -> Vec<u64> {
        let stream = world.machine.stream_by_name("default", name).unwrap();
        stream.shards.iter().map(|shard| shard.group_id).collect()
    };
    let (before, other) = (groups(&world, "s1"), groups(&world, "s2"));
    assert!(matches!(
        world.update("s1", |spec| spec.replicas = 3),
        MetaOutcome::StreamUpdated(_)
    ));
    world.settle().unwrap();
    world.check_converged().unwrap();
    let after = groups(&world, "s1");
    assert!(after.iter().all(|group| !before.contains(group)));
    for group in after {
        let group = world.machine.group(GroupId::new(group)).unwrap();
        assert_eq!((group.replicas.len(), group.shards, group.pooled), (3, 1, false));
        assert!(group.log_floor > 0, "no new replica replays the adoption from the log");
    }
    assert_eq!(groups(&world, "s2"), other);
    world.update("s1", |spec| spec.replicas = 1);
    world.settle().unwrap();
    world.check_converged().unwrap();
    let rejected = world.update("s1", |spec| spec.replicas = 5);
    let MetaOutcome::Rejected(MetaRejection::NotEnoughNodes {
        wanted,
        nodes,
        live,
        usable,
    }) = rejected
    else {
        panic!("{rejected:?}");
    };
    assert_eq!((wanted, nodes, live, usable), (5, 3, 3, 3));
}

#[test]
fn drain_transfers_leaders_first() {
    let mut world = three();
    world.join(4, "a");
    for _ in 0..4 {
        world.create(3, 1, true);
    }
    world.settle().unwrap();
    world.drain(1, false);
    let plan = world.plan();
    assert!(
        plan.iter()
            .any(|action| matches!(action.step, Step::TransferLeader { .. }))
    );
    world.settle().unwrap();
    world.check_converged().unwrap();
    assert!(
        world
            .machine
            .groups()
            .flat_map(|group| &group.replicas)
            .all(|replica| replica.node_id != 1)
    );
    let removed = world.apply(Op::RemoveNode(pb::RemoveNode {
        node_id: 1,
        ..pb::RemoveNode::default()
    }));
    assert_matches!(removed, MetaOutcome::NodeChanged(_));
}

/// Returns the nodes that hold each group's replicas.
fn places(world: &World) -> Vec<(u64, Vec<u64>)> {
    let groups = world.machine.groups();
    groups
        .map(|group| (group.group_id, group.replicas.iter().map(|r| r.node_id).collect()))
        .collect()
}

/// Returns the number of multi-replica groups that a node leads.
fn led_by(world: &World, node: u64) -> usize {
    let leads = |group: &&std::sync::Arc<pb::GroupRecord>| {
        let leader = world.rafts[&GroupId::new(group.group_id)].leader;
        let mut replicas = group.replicas.iter();
        group.replicas.len() > 1 && replicas.any(|r| r.node_id == node && Some(r.replica_id) == leader)
    };
    world.machine.groups().filter(leads).count()
}

fn reasons(world: &World) -> String {
    world.plan().iter().map(|action| format!("{action}\n")).collect()
}

/// Otherwise the transfer would fill that node's disk, and then the next node's.
#[test]
fn node_without_free_space_gets_no_replica() {
    let mut world = three();
    world.create(3, 1, true);
    world.settle().unwrap();
    let group = GroupId::new(places(&world).last().unwrap().0);
    world.join(4, "a");
    world.join(5, "a");
    world.up.insert(NodeId::new(1), false);
    let shape = world.machine.shape();
    let mut reports = world.reports();
    let now = TimeUs::new(world.now + 2 * world::REPLACE_AFTER_S * world::SECOND);
    for node in [2, 3, 4, 5] {
        reports.nodes.get_mut(&NodeId::new(node)).unwrap().last_seen = now;
    }
    let chosen = |reports: &Reports| {
        let plan = plan(&shape, reports, now);
        let steps = plan.into_iter().map(|action| action.step);
        let of_it = steps.filter_map(|step| match step {
            Step::ChangeReplicas { group: id, add, .. } if id == group => Some(add),
            _ => None,
        });
        of_it.flatten().collect::<Vec<NodeId>>()
    };
    assert_eq!(chosen(&reports), [NodeId::new(4)]);
    let small = |reports: &mut Reports, node| {
        let report = reports.nodes.get_mut(&NodeId::new(node)).unwrap();
        report.no_space_for.insert(group);
    };
    small(&mut reports, 4);
    assert_eq!(chosen(&reports), [NodeId::new(5)]);
    reports.nodes.get_mut(&NodeId::new(5)).unwrap().full = true;
    assert_eq!(chosen(&reports), []);
}

/// This holds even with the shortest `replace_after`.
#[test]
fn replica_is_not_rebuilt_on_offline_node() {
    let mut world = three();
    world.create(3, 1, true);
    world.apply(Op::UpdateSettings(pb::UpdateSettings {
        replace_after_us: Some(1_000_000),
        ..pb::UpdateSettings::default()
    }));
    world.settle().unwrap();
    world.up.insert(NodeId::new(3), false);
    for _ in 0..6 {
        let back = |action: &Action| match &action.step {
            Step::ChangeReplicas { add, .. } => add.contains(&NodeId::new(3)),
            _ => false,
        };
        assert!(!world.plan().iter().any(back), "{}", reasons(&world));
        world.tick().unwrap();
    }
}

/// The plan distinguishes a drain that needs another node from one that is only waiting for transfers in progress.
#[test]
fn drain_reports_when_no_target_node_exists() {
    let mut world = three();
    world.create(3, 1, true);
    world.settle().unwrap();
    let waits_for_a_node = |world: &World| {
        let plan = world.plan();
        plan.iter()
            .any(|action| matches!(action.step, Step::Hold { no_node: true, .. }))
    };
    assert!(!waits_for_a_node(&world));
    world.drain(1, false);
    world.settle().unwrap();
    assert!(waits_for_a_node(&world), "{}", reasons(&world));
    world.drain(1, true);
    assert!(!waits_for_a_node(&world), "{}", reasons(&world));
    world.drain(1, false);
    world.join(4, "a");
    world.settle().unwrap();
    assert!(!waits_for_a_node(&world));
    assert!(places(&world).iter().all(|(_, nodes)| !nodes.contains(&1)));
}

/// The target's disk could fail, so an unrequested move is not worth the risk.
#[test]
fn the_only_copy_never_moves_for_balance() {
    let mut world = World::new(1);
    world.join(1, "a");
    for _ in 0..12 {
        world.create(1, 1, true);
    }
    world.settle().unwrap();
    let before = places(&world);
    world.join(2, "b");
    world.settle().unwrap();
    let held = |world: &World| -> Vec<(u64, Vec<u64>)> {
        let all = places(world).into_iter();
        all.filter(|(id, _)| world.machine.group(GroupId::new(*id)).unwrap().shards > 0)
            .collect()
    };
    assert_eq!(held(&world).len(), 12);
    assert!(
        held(&world).iter().all(|place| before.contains(place)),
        "{}",
        reasons(&world)
    );
    // New groups go to the least loaded node, and an explicit drain still moves the replicas.
    world.create(1, 1, true);
    assert_eq!(held(&world).last().unwrap().1, [2]);
    world.drain(1, false);
    world.settle().unwrap();
    assert!(held(&world).iter().all(|(_, nodes)| *nodes == [2]));
}
