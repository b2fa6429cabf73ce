//! Leader balancing.

use super::*;

/// Returns whether the plan contains an unblocked leadership transfer.
fn is_balancing(reports: &Reports, shape: &ClusterShape, now: u64) -> bool {
    let plan = plan(shape, reports, TimeUs::new(now));
    plan.iter()
        .any(|action| matches!(action.step, Step::TransferLeader { .. }) && action.blocked.is_none())
}

/// Each leadership transfer interrupts publishing. The new leader may also need a snapshot to catch up a replica that
/// the old leader could have served from its log.
#[test]
fn leaders_are_not_balanced_while_a_replica_lags() {
    let mut world = three();
    for _ in 0..4 {
        world.create(3, 1, true);
    }
    world.settle().unwrap();
    // One node leads everything, as after the others were restarted.
    let groups = world.machine.groups().filter(|group| group.replicas.len() == 3);
    let groups: Vec<_> = groups.cloned().collect();
    for group in &groups {
        let replica = group.replicas.iter().find(|replica| replica.node_id == 2);
        let raft = world.rafts.get_mut(&GroupId::new(group.group_id)).unwrap();
        raft.leader = replica.map(|replica| replica.replica_id).or(raft.leader);
    }
    let shape = world.machine.shape();
    let all = world.reports();
    assert!(is_balancing(&all, &shape, world.now));
    // The replicas on a node that has just returned are behind.
    let mut behind = all.clone();
    for group in &groups {
        let replica = group.replicas.iter().find(|replica| replica.node_id == 1).unwrap();
        let report = behind.groups.get_mut(&GroupId::new(group.group_id)).unwrap();
        report.current.remove(&ReplicaId::new(replica.replica_id));
    }
    assert!(!is_balancing(&behind, &shape, world.now));
    // A node that has been offline for longer than `replace_after` no longer blocks balancing.
    let later = world.now + 2 * world::REPLACE_AFTER_S * world::SECOND;
    let seen = |reports: &mut Reports, node, at| {
        reports.nodes.get_mut(&NodeId::new(node)).unwrap().last_seen = TimeUs::new(at);
    };
    for node in [2, 3] {
        seen(&mut behind, node, later);
    }
    assert!(is_balancing(&behind, &shape, later));
    seen(&mut behind, 1, later - 5 * world::SECOND);
    assert!(!is_balancing(&behind, &shape, later));
}

/// A leader with a full disk rejects publishes that another leader could accept.
#[test]
fn leaders_move_off_full_nodes() {
    let mut world = three();
    for _ in 0..6 {
        world.create(3, 1, true);
    }
    world.settle().unwrap();
    assert!(
        (1..=3).all(|node| led_by(&world, node) > 0),
        "each node leads some groups"
    );
    let shape = world.machine.shape();
    let all = world.reports();
    let moved = |reports: &Reports| -> Vec<(NodeId, NodeId)> {
        let steps = plan(&shape, reports, TimeUs::new(world.now)).into_iter();
        let of = |group: GroupId, id: ReplicaId| match shape.groups.get(&group) {
            Some(group) => group.replica(id).unwrap().node,
            None => {
                let mut nodes = world.machine.present_nodes();
                NodeId::new(nodes.find(|node| node.meta_replica_id == id.get()).unwrap().node_id)
            }
        };
        steps
            .filter_map(|action| match action.step {
                Step::TransferLeader { group, from, to } => Some((of(group, from), of(group, to))),
                _ => None,
            })
            .collect()
    };
    let full = |nodes: &[u64]| {
        let mut reports = all.clone();
        for node in nodes {
            reports.nodes.get_mut(&NodeId::new(*node)).unwrap().full = true;
        }
        reports
    };
    assert_eq!(moved(&all), []);
    let first = moved(&full(&[1]));
    assert!(
        !first.is_empty() && first.iter().all(|(from, to)| from.get() == 1 && to.get() != 1),
        "{first:?}"
    );
    let two = moved(&full(&[1, 2]));
    assert!(two.len() >= 2 && two.iter().all(|(_, to)| to.get() == 3), "{two:?}");
    assert_eq!(moved(&full(&[1, 2, 3])), [], "no node is a better target");
}

#[test]
fn each_node_leads_a_third_of_a_topic_also_after_a_split() {
    for seed in 0..20 {
        let mut world = World::with_pool(seed, mainstem_protocol::feature::Feature::NEWEST_VERSION, 4);
        for (id, zone) in [(1, "a"), (2, "b"), (3, "c")] {
            world.join(id, zone);
        }
        world.settle().unwrap();
        world.create(3, 16, false);
        for groups in [3, 4] {
            world.settle().unwrap();
            let (shape, reports) = (world.machine.shape(), world.reports());
            let used = Vec::from_iter(shape.groups.values().filter(|group| group.shards > 0));
            let mut led = [0; 3];
            for group in &used {
                let leader = group.replica(reports.groups[&group.id].leader).unwrap();
                led[leader.node.get() as usize - 1] += group.shards;
            }
            led.sort_unstable();
            assert_eq!((used.len(), led), (groups, [5, 5, 6]), "seed {seed}");
            world.busy.extend(used.iter().map(|group| group.id));
        }
    }
}
