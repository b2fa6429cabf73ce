//! Pools start with one group, and grow with their load and their cluster.

use std::collections::BTreeSet;

use mainstem::machine::CLUSTER_VERSION;

use super::*;

fn with_streams(version: u32, nodes: u64, streams: usize) -> World {
    let mut world = World::at_version(1, version);
    (1..=nodes).for_each(|id| drop(world.join(id, "a")));
    (0..streams).for_each(|_| drop(world.create(3, 1, false)));
    world.settle().unwrap();
    world
}

/// Returns the number of shards in each replicated group.
fn shards(world: &World) -> Vec<u32> {
    world
        .machine
        .groups()
        .filter(|group| group.replica_count == 3)
        .map(|group| group.shards)
        .collect()
}

fn make_busy(world: &mut World) {
    world.busy = world.machine.shape().groups.into_keys().collect();
}

#[test]
fn streams_share_a_group_only_if_others_would_have_the_same_nodes() {
    assert_eq!(shards(&with_streams(CLUSTER_VERSION, 3, 130)), [128, 2]);
    assert_eq!(shards(&with_streams(CLUSTER_VERSION, 5, 6)), [2, 2, 2]);
    assert_eq!(shards(&with_streams(4, 3, 6)), [2, 2, 2]);
}

#[test]
fn sharded_stream_uses_every_group_and_prevents_no_split() {
    let mut world = with_streams(CLUSTER_VERSION, 3, 19);
    world.create(3, 3, false);
    assert_eq!(shards(&world), [20, 1, 1]);
    make_busy(&mut world);
    world.settle().unwrap();
    assert_eq!(shards(&world), [10, 1, 1, 10]);
}

#[test]
fn group_with_almost_twice_its_share_is_split_in_a_full_pool() {
    let mut world = with_streams(CLUSTER_VERSION, 3, 10);
    (0..4).for_each(|_| drop(world.create(3, 3, false)));
    assert_eq!(shards(&world), [14, 4, 4]);
    make_busy(&mut world);
    world.settle().unwrap();
    assert_eq!(shards(&world), [7, 4, 4, 7]);
}

#[test]
fn busy_groups_are_split_until_the_pool_is_full() {
    let mut world = with_streams(CLUSTER_VERSION, 3, 12);
    for _ in 0..2 {
        make_busy(&mut world);
        world.settle().unwrap();
        world.check_converged().unwrap();
        assert_eq!(shards(&world), [3, 6, 3]);
    }
}

#[test]
fn degraded_group_is_not_moved_for_balance() {
    let mut world = with_streams(CLUSTER_VERSION, 3, 0);
    (0..6).for_each(|_| drop(world.create(3, 1, true)));
    world.settle().unwrap();
    let nodes = |world: &World| -> BTreeSet<u64> {
        let groups = world.machine.groups().filter(|group| group.replica_count == 3);
        groups
            .flat_map(|group| &group.replicas)
            .map(|replica| replica.node_id)
            .collect()
    };
    world.up.insert(NodeId::new(3), false);
    for second in 0..15 {
        if second == 5 {
            world.join(4, "a");
        }
        world.tick().unwrap();
    }
    assert_eq!(nodes(&world), [1, 2, 3].into());
    world.up.insert(NodeId::new(3), true);
    world.settle().unwrap();
    assert_eq!(nodes(&world), [1, 2, 3, 4].into());
}

#[test]
fn aborted_split_leaves_no_group_and_is_repeated() {
    let mut world = with_streams(CLUSTER_VERSION, 3, 4);
    make_busy(&mut world);
    world.tick().unwrap();
    assert_eq!(shards(&world), [4, 0]);
    for (is_up, expected) in [(false, &[4][..]), (true, &[1, 2, 1])] {
        world.up.insert(NodeId::new(3), is_up);
        world.settle().unwrap();
        assert_eq!(shards(&world), expected);
    }
}

#[test]
fn dominant_shards_leave_their_group_up_to_a_limit() {
    let mut world = with_streams(CLUSTER_VERSION, 3, 40);
    let names = |world: &World| Vec::from_iter(world.machine.streams().flat_map(|s| s.spec.clone()).map(|s| s.name));
    world.dominant.extend(names(&world).into_iter().take(1));
    world.settle().unwrap();
    world.check_converged().unwrap();
    assert_eq!(shards(&world), [39, 1]);
    world.dominant.extend(names(&world));
    world.settle().unwrap();
    assert_eq!(shards(&world)[..2], [8, 1]);
}
