//! Nodes in maintenance, which give away their leaderships but keep their replicas.

use std::assert_matches;

use super::*;

#[test]
fn node_in_maintenance_keeps_replicas_but_not_leaders() {
    let mut world = three();
    world.join(4, "a");
    for _ in 0..8 {
        world.create(3, 1, true);
    }
    world.settle().unwrap();
    let before = places(&world);
    assert!(led_by(&world, 2) > 0);
    world.drain(2, true);
    assert!(reasons(&world).contains("node-2 (#2) is in maintenance"));
    world.settle().unwrap();
    world.check_converged().unwrap();
    assert_eq!(places(&world), before);
    assert_eq!(led_by(&world, 2), 0);
    // The node gets no new replicas while other nodes suffice.
    world.create(3, 1, true);
    assert!(!places(&world).last().unwrap().1.contains(&2));
    world.create(4, 1, true);
    assert_eq!(places(&world).last().unwrap().1.last(), Some(&2));
    world.settle().unwrap();
    assert_eq!(led_by(&world, 2), 0);
    // An existing stream cannot scale up onto the node.
    let rejected = world.update("s9", |spec| spec.replicas = 4);
    assert!(matches!(
        rejected,
        MetaOutcome::Rejected(MetaRejection::NotEnoughNodes { usable: 3, .. })
    ));
    // After the undrain, the node leads groups again.
    world.apply(Op::UndrainNode(pb::UndrainNode { node_id: 2 }));
    world.settle().unwrap();
    world.check_converged().unwrap();
    assert!(led_by(&world, 2) > 0);
}

#[test]
fn offline_maintenance_node_is_not_replaced_until_undrained() {
    let mut world = three();
    world.join(4, "b");
    world.create(3, 1, true);
    world.settle().unwrap();
    // As the only node in its zone, node 3 has a replica of every three-replica group.
    let (_, holders) = places(&world).pop().unwrap();
    let meta = |world: &World| {
        let voter = world.machine.node(NodeId::new(3)).unwrap().meta_replica_id;
        world.meta_voters.contains(&voter)
    };
    assert!(holders.contains(&3) && meta(&world), "{holders:?}");
    world.drain(3, true);
    world.up.insert(NodeId::new(3), false);
    for _ in 0..world::REPLACE_AFTER_S - 2 {
        world.tick().unwrap();
    }
    assert!(meta(&world), "the voter stays until replace_after, like any other");
    world.settle().unwrap();
    assert_eq!(places(&world).pop().unwrap().1, holders);
    let text = reasons(&world);
    assert!(
        text.contains("on node-3 (#3) is offline") && text.contains("undrained"),
        "{text}"
    );
    assert!(
        !meta(&world),
        "the catalog voter is replaced, because that copies no data"
    );
    world.apply(Op::UndrainNode(pb::UndrainNode { node_id: 3 }));
    world.settle().unwrap();
    world.check_converged().unwrap();
    assert!(!places(&world).pop().unwrap().1.contains(&3));
}

#[test]
fn no_quorum_depends_on_two_nodes_in_maintenance() {
    let mut world = three();
    world.join(4, "a");
    world.join(5, "b");
    world.create(3, 1, true);
    world.create(2, 1, true);
    world.settle().unwrap();
    let (_, holders) = places(&world).into_iter().find(|(_, nodes)| nodes.len() == 3).unwrap();
    let drained = |outcome: MetaOutcome| matches!(outcome, MetaOutcome::NodeChanged(_));
    assert!(drained(world.drain(holders[0], true)));
    assert!(drained(world.drain(holders[0], true)), "draining is idempotent");
    let rejected = world.drain(holders[1], true);
    let MetaOutcome::Rejected(rejection @ MetaRejection::WouldBreakQuorum { live: 1, needed: 2, .. }) = rejected else {
        panic!("{rejected:?}");
    };
    assert!(rejection.to_string().contains("is also in maintenance"), "{rejection}");
    let mut others = (1..=5).filter(|node| !holders.contains(node));
    assert!(
        drained(world.drain(others.next().unwrap(), true)),
        "two of five nodes may be offline"
    );
    let rejected = world.drain(others.next().unwrap(), true);
    assert!(
        matches!(rejected, MetaOutcome::Rejected(_)),
        "but not three: {rejected:?}"
    );
    world.apply(Op::UndrainNode(pb::UndrainNode { node_id: holders[0] }));
    assert!(drained(world.drain(holders[1], true)));
}

/// Otherwise the two replicas would transfer leadership back and forth forever.
#[test]
fn misplaced_leader_does_not_oscillate_with_maintenance_node() {
    let mut world = World::new(1);
    for (node, zone) in [(1, "a"), (2, "b")] {
        world.join(node, zone);
    }
    world.create(2, 1, true);
    world.settle().unwrap();
    for node in [3, 4] {
        world.join(node, "c");
    }
    world.drain(1, true);
    world.settle().unwrap();
    assert_eq!(led_by(&world, 2), 1);
    let updated = world.update("s1", |spec| spec.placement = World::zones(&["a", "c"]));
    assert_matches!(updated, MetaOutcome::StreamUpdated(_));
    world.settle().unwrap();
    let (_, holders) = places(&world).pop().unwrap();
    assert!(holders.contains(&1) && !holders.contains(&2), "{holders:?}");
}
