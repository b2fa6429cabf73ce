//! Streams with a target gain and lose replicas with the cluster's nodes, without leaving their pool.

use mainstem::machine::CLUSTER_VERSION;
use mainstem_core::wire::jetstream::CONFIG_KEY;
use mainstem_core::wire::v1::{DiscardPolicy, RetentionPolicy, StreamSpec};

use super::*;
use crate::support::catalog::{Catalog, node};

fn one_node_with(targets: &[u32]) -> World {
    let mut world = World::at_version(1, CLUSTER_VERSION);
    world.join(1, "a");
    for (number, target) in (1..).zip(targets) {
        world.create(1, 2, false);
        world.update(&format!("s{number}"), |spec| spec.target_replicas = *target);
    }
    world.settle().unwrap();
    world
}

/// Returns the number of replicas of each of a stream's shards.
fn replicas(world: &World, name: &str) -> Vec<usize> {
    let shards = world.machine.stream_by_name("default", name).unwrap().shards.iter();
    let groups = shards.map(|place| world.machine.group(GroupId::new(place.group_id)).unwrap());
    groups.map(|group| group.replicas.len()).collect()
}

fn dedicated_groups(world: &World) -> usize {
    world.machine.groups().filter(|group| !group.pooled).count()
}

#[test]
fn streams_follow_the_nodes_in_their_pooled_groups() {
    let mut world = one_node_with(&[3; 30]);
    for (id, expected) in [(2, 2), (3, 3), (4, 3)] {
        world.join(id, "a");
        world.settle().unwrap();
        world.check_converged().unwrap();
        (1..=30).for_each(|number| assert_eq!(replicas(&world, &format!("s{number}")), [expected; 2]));
    }
    for (id, leaders_only, expected) in [(4, false, 3), (3, true, 3), (3, false, 2)] {
        world.drain(id, leaders_only);
        world.settle().unwrap();
        assert_eq!(replicas(&world, "s1"), [expected; 2]);
    }
    assert_eq!((dedicated_groups(&world), world.machine.shape().pool_size), (0, 3));
}

#[test]
fn changed_zone_does_not_lower_the_replica_count() {
    let mut world = one_node_with(&[3]);
    world.join(2, "a");
    world.settle().unwrap();
    world.update("s1", |spec| spec.placement = World::zones(&["a"]));
    world.settle().unwrap();
    let count = |world: &World| {
        let stream = world.machine.stream_by_name("default", "s1").unwrap();
        stream.spec.as_ref().unwrap().replicas
    };

    world.join(2, "b");
    assert_eq!(count(&world), 2);
    world.update("s1", |spec| spec.description = "edited".into());
    world.join(3, "b");
    world.drain(3, false);
    for _ in 0..20 {
        world.tick().unwrap();
        assert_eq!((count(&world), replicas(&world, "s1")), (2, vec![2, 2]));
    }
    world.drain(2, false);
    assert_eq!(count(&world), 1);
}

#[test]
fn stream_with_one_chosen_replica_is_never_copied() {
    let mut world = one_node_with(&[3, 3, 3, 3, 3, 1]);
    world.join(2, "a");
    world.join(3, "a");
    for _ in 0..60 {
        world.tick().unwrap();
        assert_eq!(replicas(&world, "s6"), [1, 1]);
    }
    assert_eq!((replicas(&world, "s1"), dedicated_groups(&world)), (vec![3, 3], 2));
}

#[test]
fn growth_leaves_a_fifth_of_each_disk_free() {
    let mut world = one_node_with(&[3, 3, 3]);
    world.join(2, "a");
    let growing = |available_bytes| {
        let (shape, mut reports) = (world.machine.shape(), world.reports());
        let sizes = shape.groups.keys().map(|group| (*group, 100));
        reports.nodes.get_mut(&NodeId::new(1)).unwrap().sole_copies = sizes.collect();
        reports.nodes.get_mut(&NodeId::new(2)).unwrap().available_bytes = Some(available_bytes);
        let actions = plan(&shape, &reports, TimeUs::new(world.now));
        let copies = |action: &&Action| matches!(action.step, Step::ChangeReplicas { .. }) && action.blocked.is_none();
        actions.iter().filter(copies).count()
    };
    assert_eq!([120, 130, 240, 260].map(growing), [0, 1, 1, 2]);
}

#[test]
fn version_7_converts_single_replicas_and_native_queues() {
    let mut catalog = Catalog::new(3);
    catalog.upgrade(6);
    for (name, replicas) in [("single", 1), ("pair", 2)] {
        catalog.stream(name, replicas, false);
    }
    let (exempt, ..) = catalog.stream("exempt", 1, false);
    for (id, name, key) in [(1, "native", "team"), (2, "nats", CONFIG_KEY)] {
        let spec = mainstem_core::wire::spec::normalise(&StreamSpec {
            name: name.into(),
            retention: RetentionPolicy::WorkQueue.into(),
            max_per_subject: 5,
            metadata: [(key.to_owned(), "{}".to_owned())].into(),
            ..StreamSpec::default()
        });
        catalog.apply_ok(Op::CreateStream(pb::CreateStream {
            stream_id: format!("{id:032x}"),
            spec: spec.ok(),
            ..pb::CreateStream::default()
        }));
    }
    for id in 1..=3 {
        catalog.apply_ok(Op::JoinNode(pb::JoinNode {
            incarnation: 3,
            cluster_version_max: 7,
            ..node(id)
        }));
    }
    let spec = |catalog: &Catalog, name| {
        catalog
            .machine
            .stream_by_name("default", name)
            .unwrap()
            .spec
            .clone()
            .unwrap()
    };
    assert_eq!(spec(&catalog, "single").replicas, 1);
    catalog.apply_ok(Op::SetClusterVersion(pb::SetClusterVersion {
        version: 7,
        one_replica: vec![exempt],
    }));
    assert_eq!(
        ["single", "pair", "exempt"].map(|name| spec(&catalog, name).replicas),
        [3, 2, 1]
    );
    let policy = |name| {
        let spec = spec(&catalog, name);
        (spec.limits.unwrap().discard(), spec.discard_new_per_subject)
    };
    assert_eq!(
        ["native", "nats"].map(policy),
        [(DiscardPolicy::New, true), (DiscardPolicy::Old, false)]
    );
}
