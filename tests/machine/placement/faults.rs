//! Replacement of failed replicas.

use super::*;

/// Creates a group of three and damages one of its followers. Returns the group and that replica.
fn with_a_fault(world: &mut World) -> (GroupId, ReplicaId) {
    world.create(3, 1, true);
    world.settle().unwrap();
    let group = world.machine.groups().next_back().unwrap().clone();
    let id = GroupId::new(group.group_id);
    let leader = world.rafts[&id].leader;
    let mut replicas = group.replicas.iter().map(|replica| replica.replica_id);
    let lost = ReplicaId::new(replicas.find(|replica| Some(*replica) != leader).unwrap());
    world.damaged.insert(lost);
    (id, lost)
}

/// A failed replica's data is discarded when its replacement starts on the same node. That must wait until the other
/// replicas are up to date, even if all nodes are reachable.
#[test]
fn failed_replica_is_kept_until_others_catch_up() {
    let mut world = three();
    let (group, lost) = with_a_fault(&mut world);
    let shape = world.machine.shape();
    let planned = |reports: &Reports| {
        let is_of_group = |action: &Action| match &action.step {
            Step::ChangeReplicas { group: of, .. } | Step::Hold { group: of, .. } => *of == group,
            _ => false,
        };
        let mut actions = plan(&shape, reports, TimeUs::new(world.now)).into_iter();
        actions.find(is_of_group).unwrap()
    };
    let mut reports = world.reports();
    let change = planned(&reports);
    assert!(change.blocked.is_none(), "{change}");
    assert!(matches!(&change.step, Step::ChangeReplicas { remove, .. } if remove == &[lost]));
    let report = reports.groups.get_mut(&group).unwrap();
    report.current = [report.leader].into();
    let held = planned(&reports);
    let why = held.blocked.clone().unwrap_or_default();
    assert!(why.contains("only 1 of 3 voters are caught up"), "{held}");
}

/// A replacement that fails on the same node is replaced in turn.
#[test]
fn failed_replacement_is_replaced_again() {
    let mut world = three();
    let (id, lost) = with_a_fault(&mut world);
    let change = |world: &World| world.machine.group(id).unwrap().change.clone();
    while change(&world).is_none() {
        world.tick().unwrap();
    }
    let change = change(&world).unwrap();
    assert_eq!(change.remove, [lost.get()]);
    world.damaged.insert(ReplicaId::new(change.add[0]));
    world.settle().unwrap();
    world.check_converged().unwrap();
    let group = world.machine.group(id).unwrap();
    let voters = group.replicas.iter().map(|replica| replica.replica_id).collect();
    assert_eq!(world.live(group, &voters), 3, "{group:?}");
}

/// A node that has just died still counts as live, but the group's leader already sees its replica lag.
#[test]
fn scale_down_removes_the_lagging_replica() {
    let mut world = three();
    world.create(3, 1, true);
    world.settle().unwrap();
    let group = world.machine.groups().next_back().unwrap().clone();
    let id = GroupId::new(group.group_id);
    world.update("s1", |spec| spec.replicas = 2);
    let (shape, reports) = (world.machine.shape(), world.reports());
    let leader = reports.groups[&id].leader;
    let ids = group.replicas.iter().map(|replica| ReplicaId::new(replica.replica_id));
    for dead in ids.filter(|replica| *replica != leader) {
        let mut reports = reports.clone();
        reports.groups.get_mut(&id).unwrap().current.remove(&dead);
        let actions = plan(&shape, &reports, TimeUs::new(world.now));
        let removes = actions.iter().find_map(|action| match &action.step {
            Step::ChangeReplicas { group, remove, .. } if *group == id => Some(remove.clone()),
            _ => None,
        });
        assert_eq!(removes, Some(vec![dead]), "{actions:?}");
    }
}

/// If most of the desired catalog voters die before the change takes effect, the planner chooses other voters.
#[test]
fn unreachable_desired_catalog_voters_are_replaced() {
    let mut world = World::new(1);
    for id in 1..=5 {
        world.join(id, "a");
    }
    world.settle().unwrap();
    assert_eq!(world.meta_voters.len(), 5);
    let meta = world.machine.cluster().unwrap().meta.clone().unwrap();
    let leader = world.meta_leader.unwrap();
    let node_of = |world: &World, replica: u64| {
        let mut nodes = world.machine.present_nodes();
        nodes.find(|node| node.meta_replica_id == replica).unwrap().node_id
    };
    let others: Vec<u64> = meta.voters.iter().copied().filter(|id| *id != leader).collect();
    world.apply(Op::UpdateSettings(pb::UpdateSettings {
        meta_voters_max: Some(3),
        ..pb::UpdateSettings::default()
    }));
    world.apply(Op::SetMetaVoters(pb::SetMetaVoters {
        base_epoch: meta.epoch,
        voters: vec![leader, others[0], others[1]],
    }));
    for dead in &others[..2] {
        let node = node_of(&world, *dead);
        world.up.insert(NodeId::new(node), false);
    }
    world.settle().unwrap();
    let live = world.meta_voters.iter().filter(|id| world.is_up(node_of(&world, **id)));
    assert_eq!(
        (live.count(), world.meta_voters.len()),
        (3, 3),
        "{:?}",
        world.meta_voters
    );
}

/// A replacement cannot start, and therefore cannot catch up, while its predecessor is a voter.
#[test]
fn replaced_catalog_voter_is_removed_before_its_replacement_is_promoted() {
    let mut world = three();
    let replica_of = |world: &World, node| world.machine.node(NodeId::new(node)).unwrap().meta_replica_id;
    let old = replica_of(&world, 3);
    world.apply(Op::ReplaceMetaReplica(pb::ReplaceMetaReplica {
        node_id: 3,
        replica_id: old,
        ..pb::ReplaceMetaReplica::default()
    }));
    let all = [1, 2, 3].map(|node| replica_of(&world, node));
    assert!(world.meta_voters.contains(&old) && !all.contains(&old));
    let requested = |world: &World| world.machine.cluster().unwrap().meta.clone().unwrap();
    world.apply(Op::SetMetaVoters(pb::SetMetaVoters {
        base_epoch: requested(&world).epoch,
        voters: all.to_vec(),
    }));
    assert_eq!(requested(&world).voters, all);

    // The second round checks that the promotion is not requested again before the removal has committed.
    for _ in 0..2 {
        let ready = world.plan().into_iter().filter(|action| action.blocked.is_none());
        for command in ready.filter_map(|action| action.step.command()) {
            world.apply(command);
        }
        assert_eq!(requested(&world).voters, all[..2]);
    }
    world.settle().unwrap();
    assert_eq!(world.meta_voters, all.into());
}

#[test]
fn voter_without_snapshot_space_is_replaced_elsewhere() {
    let mut world = World::new(1);
    for id in 1..=4 {
        world.join(id, "a");
    }
    world.settle().unwrap();
    world.create(3, 1, true);
    world.settle().unwrap();
    let group = world.machine.groups().next_back().unwrap().clone();
    let id = GroupId::new(group.group_id);
    let (shape, mut reports) = (world.machine.shape(), world.reports());
    let leader = reports.groups[&id].leader.get();
    let stuck = group.replicas.iter().find(|r| r.replica_id != leader).unwrap();
    let (replica, node) = (ReplicaId::new(stuck.replica_id), NodeId::new(stuck.node_id));
    let planned_change = |reports: &Reports| {
        let mut actions = plan(&shape, reports, TimeUs::new(world.now)).into_iter();
        actions.find_map(|action| match action.step {
            Step::ChangeReplicas { group, add, remove, .. } if group == id => Some((add, remove)),
            _ => None,
        })
    };
    reports.nodes.get_mut(&node).unwrap().no_space_for.insert(id);
    assert_eq!(planned_change(&reports), None, "the replica has caught up since");

    reports.groups.get_mut(&id).unwrap().current.remove(&replica);
    let spare = (1..=4).find(|node| group.replicas.iter().all(|r| r.node_id != *node));
    let spare = NodeId::new(spare.unwrap());
    assert_eq!(planned_change(&reports), Some((vec![spare], vec![replica])));

    reports.nodes.get_mut(&spare).unwrap().no_space_for.insert(id);
    assert_eq!(
        planned_change(&reports),
        None,
        "the replica stays until a replacement is possible"
    );
}
