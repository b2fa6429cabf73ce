//! Pooled and dedicated groups: which streams share groups, how pools recover from lost nodes, and the limit on
//! dedicated groups.

use mainstem::machine::{MetaOutcome, MetaRejection};
use mainstem::model::limits::DEDICATED_GROUPS_PER_NODE_MAX;
use mainstem::model::{GroupId, StreamId};
use mainstem_core::wire::internal::v1::{self as pb, meta_command::Op};
use mainstem_core::wire::spec::normalise;
use mainstem_core::wire::v1::StreamSpec;

use crate::support::catalog::Catalog;

/// A lost pooled group is replaced once it holds no shards.
#[test]
fn a_lost_pool_is_rebuilt() {
    let mut catalog = Catalog::new(4);
    let (stream, _, full) = catalog.stream("one", 1, false);
    let (_, _, three) = catalog.stream("three", 3, false);
    let pool = |catalog: &Catalog| -> Vec<(u64, u64)> {
        let single = catalog.machine.groups().filter(|g| g.pooled && g.replicas.len() == 1);
        single.map(|g| (g.group_id, g.replicas[0].node_id)).collect()
    };
    let before = pool(&catalog);
    assert!(
        before.len() == 2 && before.iter().all(|(_, node)| *node == 1),
        "{before:?}"
    );
    let epoch = catalog.machine.cluster().unwrap().meta.as_ref().unwrap().epoch;
    catalog.apply_ok(Op::SetMetaVoters(pb::SetMetaVoters {
        base_epoch: epoch,
        voters: (2..=4).map(|id| catalog.node(id).meta_replica_id).collect(),
    }));
    let remove = |accept_loss| {
        Op::RemoveNode(pb::RemoveNode {
            node_id: 1,
            force: true,
            accept_loss,
            unreachable_nodes: vec![2],
            ..pb::RemoveNode::default()
        })
    };
    let rejection = catalog.apply_rejected(remove(false));
    assert!(
        matches!(rejection, MetaRejection::WouldBreakQuorum { .. }),
        "{rejection}"
    );
    catalog.apply_ok(remove(true));
    // The empty group is replaced on a live node. The other group still holds the lost shard.
    let after = pool(&catalog);
    assert_eq!(after.len(), 2);
    assert!(after.contains(&(full, 1)), "{after:?}");
    let (successor, at) = after.iter().find(|(id, _)| *id != full).unwrap();
    assert!(
        before.iter().all(|(id, _)| id != successor) && [3, 4].contains(at),
        "{after:?}"
    );
    assert!(catalog.machine.group(GroupId::new(three)).is_some(), "it has a quorum");
    // The other group is replaced once its last stream is forgotten.
    catalog.apply_ok(Op::RemoveStream(pb::RemoveStream {
        namespace: "default".into(),
        name: "one".into(),
        grace_us: 0,
        expected_revision: None,
        stream_id: String::new(),
    }));
    for dropped in [false, true] {
        catalog.apply_ok(Op::ForgetStream(pb::ForgetStream {
            stream_id: stream.clone(),
            dropped,
            ..pb::ForgetStream::default()
        }));
    }
    let last = pool(&catalog);
    assert!(last.len() == 2 && last.iter().all(|(_, node)| *node != 1), "{last:?}");
    let listed = &catalog.machine.cluster().unwrap().pool_groups;
    assert!(last.iter().all(|(id, _)| listed.contains(id)) && !listed.contains(&full));
}

#[test]
fn only_an_empty_group_without_a_quorum_is_dropped() {
    let mut catalog = Catalog::new(3);
    let (stream_id, _, group_id) = catalog.stream("three", 3, false);
    let replicas = catalog.group(group_id).replicas;
    let failed = replicas.iter().find(|it| it.node_id == 2).unwrap().replica_id;
    let drop_group = |unrecoverable: &[u64]| {
        Op::DropLostGroup(pb::DropLostGroup {
            group_id,
            unrecoverable_replicas: unrecoverable.to_vec(),
            unreachable_nodes: Vec::new(),
        })
    };
    let rejection = catalog.apply_rejected(drop_group(&[failed]));
    assert!(matches!(rejection, MetaRejection::UpgradeNeeded { .. }), "{rejection}");
    catalog.upgrade(3);
    catalog.apply_ok(Op::RemoveNode(pb::RemoveNode {
        node_id: 3,
        force: true,
        ..pb::RemoveNode::default()
    }));

    // A removed stream needs its group until it is forgotten.
    catalog.apply_ok(Op::RemoveStream(pb::RemoveStream {
        namespace: "default".into(),
        name: "three".into(),
        ..pb::RemoveStream::default()
    }));
    for dropped in [false, true] {
        let rejection = catalog.apply_rejected(drop_group(&[failed])).to_string();
        assert!(rejection.contains("is in use"), "{rejection}");
        catalog.apply_ok(Op::ForgetStream(pb::ForgetStream {
            stream_id: stream_id.clone(),
            dropped,
            ..pb::ForgetStream::default()
        }));
    }
    let rejection = catalog.apply_rejected(drop_group(&[])).to_string();
    assert!(rejection.contains("has not lost its quorum"), "{rejection}");

    catalog.apply_ok(drop_group(&[failed]));
    let (cluster, group) = (catalog.machine.cluster().unwrap(), GroupId::new(group_id));
    assert!(catalog.machine.group(group).is_none() && !cluster.pool_groups.contains(&group_id));
    assert!(cluster.has_deleted_group(group), "the nodes may delete its replicas");
}

#[test]
fn drain_deletes_an_empty_group_that_no_longer_fits() {
    let mut catalog = Catalog::new(4);
    catalog.upgrade(4);
    let (stream_id, _, group) = catalog.stream("three", 3, false);
    let survives_drain = |catalog: &mut Catalog, node_id| {
        catalog.apply_ok(Op::DrainNode(pb::DrainNode {
            node_id,
            leaders_only: false,
        }));
        catalog.machine.group(GroupId::new(group)).is_some()
    };
    assert!(
        survives_drain(&mut catalog, 4) && survives_drain(&mut catalog, 3),
        "it has a shard"
    );
    catalog.apply_ok(Op::UndrainNode(pb::UndrainNode { node_id: 3 }));
    catalog.apply_ok(Op::RemoveStream(pb::RemoveStream {
        namespace: "default".into(),
        name: "three".into(),
        ..pb::RemoveStream::default()
    }));
    for dropped in [false, true] {
        catalog.apply_ok(Op::ForgetStream(pb::ForgetStream {
            stream_id: stream_id.clone(),
            dropped,
            ..pb::ForgetStream::default()
        }));
    }
    assert!(survives_drain(&mut catalog, 4), "three nodes remain");
    assert!(!survives_drain(&mut catalog, 3));
    assert!(
        catalog
            .machine
            .cluster()
            .unwrap()
            .has_deleted_group(GroupId::new(group))
    );
}

#[test]
fn single_replica_group_is_dropped_only_with_a_replacement() {
    let mut catalog = Catalog::new(1);
    catalog.upgrade(4);
    let group = catalog.group(catalog.machine.cluster().unwrap().pool_groups[0]);
    let drop_group = |unreachable_nodes| {
        Op::DropLostGroup(pb::DropLostGroup {
            group_id: group.group_id,
            unrecoverable_replicas: vec![group.replicas[0].replica_id],
            unreachable_nodes,
        })
    };
    catalog.apply_rejected(drop_group(vec![1]));
    catalog.apply_ok(drop_group(Vec::new()));
    assert_eq!(catalog.machine.cluster().unwrap().pool_groups.len(), 2);
}

/// The group's only replica is damaged, but its node keeps running.
#[test]
fn group_with_stopped_replica_gets_no_new_streams() {
    let mut catalog = Catalog::new(1);
    let (_, _, ended) = catalog.stream("one", 1, false);
    let replica = catalog.group(ended).replicas[0].replica_id;
    for n in 0..8 {
        let spec = StreamSpec {
            name: format!("next-{n}"),
            ..StreamSpec::default()
        };
        let created = catalog.apply_ok(Op::CreateStream(pb::CreateStream {
            stream_id: StreamId::new(100 + n).to_string(),
            spec: Some(normalise(&spec).unwrap()),
            ended_replicas: vec![replica],
            ..pb::CreateStream::default()
        }));
        let MetaOutcome::StreamCreated(stream) = created else {
            panic!("{created:?}");
        };
        assert_ne!(stream.shards[0].group_id, ended);
    }
}

/// The old replica may have started the joint change, after which it needs the new replica for a quorum.
#[test]
fn group_moving_to_lost_node_gets_no_new_streams() {
    let mut catalog = Catalog::new(2);
    catalog.upgrade(2);
    let (_, _, moving) = catalog.stream("one", 1, false);
    let before = catalog.group(moving);
    let (from, to) = (&before.replicas[0], 3 - before.replicas[0].node_id);
    catalog.apply_ok(crate::support::catalog::change(&before, &[to], &[from.replica_id]));
    let change = catalog.group(moving).change.unwrap();
    catalog.apply_ok(Op::ReplicaCaughtUp(pb::ReplicaCaughtUp {
        group_id: moving,
        epoch: change.epoch,
        replica_id: change.add[0],
    }));
    for n in 0..40 {
        let spec = StreamSpec {
            name: format!("next-{n}"),
            ..StreamSpec::default()
        };
        let created = catalog.apply_ok(Op::CreateStream(pb::CreateStream {
            stream_id: StreamId::new(100 + n).to_string(),
            spec: Some(normalise(&spec).unwrap()),
            ended_replicas: change.add.clone(),
            ..pb::CreateStream::default()
        }));
        let MetaOutcome::StreamCreated(stream) = created else {
            panic!("{created:?}");
        };
        assert_ne!(stream.shards[0].group_id, moving);
    }
}

#[test]
fn pools_are_keyed_by_replicas_and_placement() {
    let mut catalog = Catalog::new(3);
    let (_, _, three) = catalog.stream("three", 3, false);
    let (_, _, again) = catalog.stream("again", 3, false);
    let (_, _, one) = catalog.stream("one", 1, false);
    assert!(catalog.group(three).pooled && catalog.group(one).pooled);
    assert_ne!(three, one);
    assert_eq!(catalog.group(again).replicas.len(), 3);
    let spec = normalise(&StreamSpec {
        name: "placed".into(),
        replicas: 3,
        placement: Some(mainstem_core::wire::v1::Placement {
            zones: vec!["b".into()],
            ..Default::default()
        }),
        ..StreamSpec::default()
    })
    .unwrap();
    let create = |spec: &StreamSpec, unreachable: &[u64]| {
        Op::CreateStream(pb::CreateStream {
            stream_id: StreamId::new(9_999).to_string(),
            spec: Some(spec.clone()),
            unreachable_nodes: unreachable.to_vec(),
            copy: None,
            ..pb::CreateStream::default()
        })
    };
    let rejection = catalog.apply_rejected(create(&spec, &[]));
    assert_eq!(
        rejection.to_string(),
        "3 replicas need 3 nodes: the cluster has 3, of which 3 are live and 0 are also active and allowed by the \
         placement. Add nodes, undrain a node, or request fewer replicas"
    );
    let any = StreamSpec {
        placement: None,
        ..spec
    };
    assert!(matches!(
        catalog.apply_rejected(create(&any, &[2])),
        MetaRejection::NotEnoughNodes { live: 2, usable: 2, .. }
    ));
    catalog.apply_ok(create(&any, &[]));
}

fn create_op(catalog: &Catalog, name: &str, shards: u32, dedicated: bool) -> Op {
    let spec = normalise(&StreamSpec {
        name: name.into(),
        shards,
        replicas: 1,
        dedicated,
        ..StreamSpec::default()
    });
    Op::CreateStream(pb::CreateStream {
        stream_id: StreamId::new(u128::from(catalog.time_us)).to_string(),
        spec: Some(spec.unwrap()),
        ..pb::CreateStream::default()
    })
}

fn set_replicas_op(catalog: &Catalog, name: &str, replicas: u32) -> Op {
    let stream = catalog.machine.stream_by_name("default", name).unwrap();
    Op::UpdateStream(pb::UpdateStream {
        namespace: "default".into(),
        name: name.into(),
        base_revision: stream.revision,
        spec: Some(StreamSpec {
            replicas,
            ..stream.spec.clone().unwrap()
        }),
        ..pb::UpdateStream::default()
    })
}

#[track_caller]
fn assert_limit_reached(catalog: &mut Catalog, op: impl Fn(&Catalog) -> Op) {
    let rejection = catalog.apply_rejected(op(catalog));
    assert_eq!(rejection.reason().word, "LIMIT_REACHED", "{rejection}");
}

#[test]
fn dedicated_groups_are_limited_from_version_3() {
    let mut catalog = Catalog::new(2);
    catalog.upgrade(3);
    let capacity = 2 * DEDICATED_GROUPS_PER_NODE_MAX;
    catalog.apply_ok(create_op(&catalog, "wide", capacity - 1, true));
    assert_limit_reached(&mut catalog, |catalog| create_op(catalog, "two", 2, true));
    catalog.apply_ok(create_op(&catalog, "one", 1, true));
    assert_limit_reached(&mut catalog, |catalog| create_op(catalog, "more", 1, true));
    assert_limit_reached(&mut catalog, |catalog| set_replicas_op(catalog, "one", 2));
    catalog.apply_ok(create_op(&catalog, "pooled", 8, false));
    assert_limit_reached(&mut catalog, |catalog| set_replicas_op(catalog, "pooled", 2));

    let mut old = Catalog::new(1);
    old.upgrade(2);
    old.apply_ok(create_op(&old, "wide", DEDICATED_GROUPS_PER_NODE_MAX + 1, true));
}

/// The groups do not exist yet, and the planner creates them again after an undelete.
#[test]
fn planned_groups_of_removed_stream_count_toward_limit() {
    let mut catalog = Catalog::new(2);
    catalog.upgrade(3);
    catalog.apply_ok(create_op(&catalog, "first", DEDICATED_GROUPS_PER_NODE_MAX, false));
    catalog.apply_ok(create_op(&catalog, "second", 1, false));
    catalog.apply_ok(set_replicas_op(&catalog, "first", 2));
    catalog.apply_ok(Op::RemoveStream(pb::RemoveStream {
        namespace: "default".into(),
        name: "first".into(),
        grace_us: 1_000_000,
        ..pb::RemoveStream::default()
    }));
    assert_limit_reached(&mut catalog, |catalog| set_replicas_op(catalog, "second", 2));
    assert_limit_reached(&mut catalog, |catalog| create_op(catalog, "third", 1, true));
    catalog.apply_ok(Op::UndeleteStream(pb::UndeleteStream {
        namespace: "default".into(),
        name: "first".into(),
        stream_id: None,
    }));
}

fn set_dedicated_op(catalog: &Catalog, name: &str, dedicated: bool) -> Op {
    let mut op = set_replicas_op(catalog, name, 1);
    if let Op::UpdateStream(update) = &mut op {
        update.spec.as_mut().unwrap().dedicated = dedicated;
    }
    op
}

#[test]
fn dedicated_is_editable_from_version_4_within_the_limit() {
    let mut catalog = Catalog::new(1);
    catalog.upgrade(3);
    catalog.apply_ok(create_op(&catalog, "wide", DEDICATED_GROUPS_PER_NODE_MAX, false));
    catalog.apply_ok(create_op(&catalog, "one", 1, false));
    let rejection = catalog.apply_rejected(set_dedicated_op(&catalog, "wide", true));
    assert!(rejection.to_string().contains("dedicated ("), "{rejection}");

    catalog.upgrade(4);
    catalog.apply_ok(set_dedicated_op(&catalog, "wide", true));
    assert_limit_reached(&mut catalog, |catalog| set_dedicated_op(catalog, "one", true));
    catalog.apply_ok(set_dedicated_op(&catalog, "wide", false));
    catalog.apply_ok(set_dedicated_op(&catalog, "one", true));
}
