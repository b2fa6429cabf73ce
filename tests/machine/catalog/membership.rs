//! Cluster membership in the catalog: joining, draining and removing nodes, replica changes, and shard moves.

use mainstem::machine::{MetaOutcome, MetaRejection};
use mainstem::model::GroupId;
use mainstem_core::wire::internal::v1::{self as pb, MoveStep, NodeState, ReplicaRole, meta_command::Op};

use crate::support::catalog::{Catalog, change, membership, node, voters};

fn drain(node_id: u64, leaders_only: bool) -> Op {
    Op::DrainNode(pb::DrainNode { node_id, leaders_only })
}

#[test]
fn node_rejoins_and_invalid_joins_are_rejected() {
    let mut catalog = Catalog::new(3);
    let ids: Vec<u64> = (1..=3).map(|id| catalog.node(id).meta_replica_id).collect();
    assert_eq!(ids[0], 1, "the founding replica");
    let meta = catalog.machine.cluster().unwrap().meta.clone().unwrap();
    assert_eq!((meta.voters, meta.learners), (vec![ids[0]], ids[1..].to_vec()));
    // A restart.
    let restarted = catalog.apply_ok(Op::JoinNode(pb::JoinNode {
        incarnation: 2,
        client_address: "10.0.0.9:1".into(),
        ..node(2)
    }));
    let MetaOutcome::NodeRegistered { node: record, changed } = restarted else {
        panic!("{restarted:?}");
    };
    assert!(changed && record.restarted_us > record.registered_us);
    assert_eq!(
        (record.meta_replica_id, record.client_address.as_str()),
        (ids[1], "10.0.0.9:1")
    );
    // Each invalid join is rejected with its own cause.
    assert_eq!(
        catalog.apply_rejected(Op::JoinNode(node(2))),
        MetaRejection::StaleIncarnation { node_id: 2, known: 2 }
    );
    let emptied = pb::JoinNode {
        store_id: "other".into(),
        incarnation: 3,
        ..node(2)
    };
    let rejection = catalog.apply_rejected(Op::JoinNode(emptied));
    assert!(matches!(rejection, MetaRejection::OtherStore { node_id: 2, .. }));
    assert!(rejection.to_string().contains("store-2") && rejection.to_string().contains("other"));
    let copied = pb::JoinNode {
        store_id: "store-2".into(),
        ..node(4)
    };
    assert!(matches!(
        catalog.apply_rejected(Op::JoinNode(copied)),
        MetaRejection::StoreTaken { node_id: 2, .. }
    ));
    let named = pb::JoinNode {
        name: "node-2".into(),
        ..node(4)
    };
    assert!(matches!(
        catalog.apply_rejected(Op::JoinNode(named)),
        MetaRejection::NodeNameTaken { node_id: 2, .. }
    ));
    let zone = pb::JoinNode {
        zone: "a b".into(),
        ..node(4)
    };
    assert!(matches!(
        catalog.apply_rejected(Op::JoinNode(zone)),
        MetaRejection::BadNode { .. }
    ));
    // A registration from an old version, which omits the newer fields, keeps their stored values.
    catalog.apply_ok(Op::RegisterNode(pb::RegisterNode {
        node_id: 2,
        name: "node-2".into(),
        incarnation: 3,
        client_address: "x:1".into(),
    }));
    assert_eq!(catalog.node(2).store_id, "store-2");
    assert_eq!(catalog.node(2).peer_address, "10.0.0.2:7422");
    assert_eq!(catalog.node(2).zone, "a");
}

#[test]
fn node_removal_requires_quorum_and_is_permanent() {
    let mut catalog = Catalog::new(4);
    let (_, _, group) = catalog.stream("s", 3, true);
    let holder = catalog.group(group).replicas[0].node_id;
    let remove = |node_id| pb::RemoveNode {
        node_id,
        ..pb::RemoveNode::default()
    };
    let held = catalog.apply_rejected(Op::RemoveNode(remove(holder)));
    assert!(matches!(held, MetaRejection::NodeHoldsReplicas { .. }), "{held}");
    // A forced removal succeeds as long as the groups keep a quorum without the node.
    let others: Vec<u64> = catalog.group(group).replicas[1..].iter().map(|r| r.node_id).collect();
    let forced = |unreachable: &[u64], accept_loss| {
        Op::RemoveNode(pb::RemoveNode {
            node_id: holder,
            force: true,
            accept_loss,
            unreachable_nodes: unreachable.to_vec(),
            ..pb::RemoveNode::default()
        })
    };
    let voters: Vec<u64> = (1..=4)
        .map(|id| catalog.node(id).meta_replica_id)
        .filter(|id| *id != 0)
        .collect();
    let epoch = catalog.machine.cluster().unwrap().meta.as_ref().unwrap().epoch;
    catalog.apply_ok(Op::SetMetaVoters(pb::SetMetaVoters {
        base_epoch: epoch,
        voters: voters[..3].to_vec(),
    }));
    let broken = catalog.apply_rejected(forced(&others[..1], false));
    assert!(matches!(broken, MetaRejection::WouldBreakQuorum { .. }), "{broken}");
    // All nodes are reachable, but too few replicas are up to date.
    let weak = catalog.apply_rejected(Op::RemoveNode(pb::RemoveNode {
        node_id: holder,
        force: true,
        weak_groups: vec![group],
        ..pb::RemoveNode::default()
    }));
    assert!(matches!(weak, MetaRejection::InFlight { .. }), "{weak}");
    catalog.apply_ok(forced(&[], false));
    assert_eq!(catalog.node(holder).state(), NodeState::Removed);
    assert_eq!(catalog.group(group).replicas.len(), 3, "the planner replaces it");
    let back = pb::JoinNode {
        incarnation: 9,
        ..node(holder)
    };
    assert!(matches!(
        catalog.apply_rejected(Op::JoinNode(back)),
        MetaRejection::NodeRemoved { .. }
    ));
    // The node's name can be reused, but its id cannot.
    catalog.apply_ok(Op::JoinNode(pb::JoinNode {
        name: format!("node-{holder}"),
        ..node(9)
    }));
    assert!(matches!(
        catalog.apply_rejected(drain(holder, false)),
        MetaRejection::NodeRemoved { .. }
    ));
    // Removal is idempotent.
    catalog.apply_ok(Op::RemoveNode(remove(holder)));
}

#[test]
fn catalog_keeps_its_quorum() {
    let mut catalog = Catalog::new(3);
    let replica = |catalog: &Catalog, id: u64| catalog.node(id).meta_replica_id;
    let all: Vec<u64> = (1..=3).map(|id| replica(&catalog, id)).collect();
    let set = |epoch, voters: &[u64]| {
        Op::SetMetaVoters(pb::SetMetaVoters {
            base_epoch: epoch,
            voters: voters.to_vec(),
        })
    };
    let epoch = |catalog: &Catalog| catalog.machine.cluster().unwrap().meta.as_ref().unwrap().epoch;
    let now = epoch(&catalog);
    catalog.apply_ok(set(now, &all));
    assert!(matches!(
        catalog.apply_rejected(set(now, &all[..1])),
        MetaRejection::StaleEpoch { .. }
    ));
    let now = epoch(&catalog);
    assert!(matches!(
        catalog.apply_rejected(set(now, &[])),
        MetaRejection::BadChange { .. }
    ));
    assert!(matches!(
        catalog.apply_rejected(set(now, &[99])),
        MetaRejection::BadChange { .. }
    ));
    // With node 3 unreachable, removing node 2 would leave one voter of three.
    let remove = |node_id, unreachable: &[u64]| {
        Op::RemoveNode(pb::RemoveNode {
            node_id,
            force: true,
            accept_loss: true,
            unreachable_nodes: unreachable.to_vec(),
            ..pb::RemoveNode::default()
        })
    };
    let rejection = catalog.apply_rejected(remove(2, &[3]));
    assert_eq!(
        rejection,
        MetaRejection::WouldBreakQuorum {
            what: "the catalog".into(),
            live: 1,
            needed: 2
        }
    );
    // A damaged replica is replaced by a learner with a new id.
    let renewed = catalog.apply_ok(Op::ReplaceMetaReplica(pb::ReplaceMetaReplica {
        node_id: 3,
        replica_id: all[2],
        ..pb::ReplaceMetaReplica::default()
    }));
    let MetaOutcome::NodeChanged(node) = renewed else {
        panic!("{renewed:?}")
    };
    assert!(node.meta_replica_id > *all.iter().max().unwrap());
    let meta = catalog.machine.cluster().unwrap().meta.clone().unwrap();
    assert_eq!(
        (meta.voters, meta.learners),
        (all[..2].to_vec(), vec![node.meta_replica_id])
    );
    catalog.apply_ok(remove(3, &[3]));
    // With two voters, one must be demoted before its node is removed, because the other alone has no quorum.
    let rejection = catalog.apply_rejected(remove(2, &[]));
    assert!(
        matches!(rejection, MetaRejection::WouldBreakQuorum { .. }),
        "{rejection}"
    );
    let now = epoch(&catalog);
    catalog.apply_ok(set(now, &all[..1]));
    catalog.apply_ok(remove(2, &[]));
    let last = catalog.apply_rejected(remove(1, &[]));
    assert!(matches!(last, MetaRejection::WouldBreakQuorum { .. }), "{last}");
}

#[test]
fn cluster_version_rises_only_when_all_nodes_support_it() {
    let mut catalog = Catalog::new(2);
    let set = |version| {
        Op::SetClusterVersion(pb::SetClusterVersion {
            version,
            ..Default::default()
        })
    };
    let rejection = catalog.apply_rejected(set(2));
    assert!(rejection.to_string().contains("node-1, node-2"), "{rejection}");
    for id in [1, 2] {
        catalog.apply_ok(Op::JoinNode(pb::JoinNode {
            incarnation: 2,
            cluster_version_max: 3,
            ..node(id)
        }));
    }
    catalog.apply_ok(set(2));
    assert_eq!(catalog.machine.cluster_version(), 2);
    assert_eq!(
        catalog.apply_rejected(set(1)),
        MetaRejection::VersionDown { asked: 1, now: 2 }
    );
    assert!(matches!(
        catalog.apply_rejected(set(4)),
        MetaRejection::VersionNotKnown { .. }
    ));
    assert!(matches!(
        catalog.apply_rejected(Op::JoinNode(node(3))),
        MetaRejection::NodeTooOld { .. }
    ));
    for (update, ok) in [
        (
            pb::UpdateSettings {
                meta_voters_max: Some(4),
                ..Default::default()
            },
            false,
        ),
        (
            pb::UpdateSettings {
                meta_voters_max: Some(7),
                ..Default::default()
            },
            false,
        ),
        (
            pb::UpdateSettings {
                replace_after_us: Some(1),
                ..Default::default()
            },
            false,
        ),
        (
            pb::UpdateSettings {
                replace_after_us: Some(31 * 86_400_000_000),
                ..Default::default()
            },
            false,
        ),
        (
            pb::UpdateSettings {
                moves_per_node_max: Some(0),
                ..Default::default()
            },
            false,
        ),
        (
            pb::UpdateSettings {
                meta_voters_max: Some(3),
                ..Default::default()
            },
            true,
        ),
    ] {
        let outcome = catalog.apply(Op::UpdateSettings(update));
        assert_eq!(matches!(outcome, MetaOutcome::ClusterChanged(_)), ok, "{outcome:?}");
    }
    assert_eq!(catalog.machine.shape().settings.meta_voters_max, 3);
}

#[test]
fn replica_changes_are_serial_and_reject_stale_reports() {
    let mut catalog = Catalog::new(4);
    let (_, _, id) = catalog.stream("s", 3, true);
    let before = catalog.group(id);
    let free = (1..=4)
        .find(|node| before.replicas.iter().all(|r| r.node_id != *node))
        .unwrap();
    let old = before.replicas[0];
    // Rejected: a node that already holds a replica, an unknown node, and a different epoch.
    assert!(matches!(
        catalog.apply_rejected(change(&before, &[old.node_id], &[])),
        MetaRejection::BadChange { .. }
    ));
    assert!(matches!(
        catalog.apply_rejected(change(&before, &[77], &[])),
        MetaRejection::NodeNotFound { .. }
    ));
    let other = pb::GroupRecord {
        epoch: before.epoch + 1,
        ..before.clone()
    };
    assert!(matches!(
        catalog.apply_rejected(change(&other, &[free], &[])),
        MetaRejection::StaleEpoch { .. }
    ));
    catalog.apply_ok(change(&before, &[free], &[old.replica_id]));
    let planned = catalog.group(id);
    let added = *planned.replicas.last().unwrap();
    assert_eq!((added.role(), planned.epoch), (ReplicaRole::Learner, before.epoch + 1));
    assert!(matches!(
        catalog.apply_rejected(change(&planned, &[], &[old.replica_id])),
        MetaRejection::InFlight { .. }
    ));
    let mut after: Vec<u64> = voters(&before)[1..].to_vec();
    after.push(added.replica_id);
    let committed = |epoch, voters: &[u64], index| {
        Op::ChangeCommitted(pb::ChangeCommitted {
            group_id: id,
            epoch,
            membership: membership(voters, index),
        })
    };
    assert!(matches!(
        catalog.apply_rejected(committed(planned.epoch, &after, 9)),
        MetaRejection::BadChange { .. }
    ));
    let caught_up = |epoch| {
        Op::ReplicaCaughtUp(pb::ReplicaCaughtUp {
            group_id: id,
            epoch,
            replica_id: added.replica_id,
        })
    };
    assert!(matches!(
        catalog.apply_rejected(caught_up(before.epoch)),
        MetaRejection::StaleEpoch { .. }
    ));
    catalog.apply_ok(caught_up(planned.epoch));
    assert!(catalog.group(id).change.unwrap().ready);
    // From here on, only the leader can confirm that the change did not happen.
    let abort = |epoch, membership| {
        Op::AbortChange(pb::AbortChange {
            group_id: id,
            epoch,
            membership,
            why: String::new(),
        })
    };
    assert!(matches!(
        catalog.apply_rejected(abort(planned.epoch, None)),
        MetaRejection::InFlight { .. }
    ));
    let still_learning = Some(pb::GroupMembership {
        voters: voters(&before),
        learners: vec![added.replica_id],
        index: 9,
    });
    assert!(matches!(
        catalog.apply_rejected(abort(planned.epoch, still_learning)),
        MetaRejection::BadChange { .. }
    ));
    assert!(matches!(
        catalog.apply_rejected(committed(planned.epoch, &voters(&before), 9)),
        MetaRejection::BadChange { .. }
    ));
    assert!(matches!(
        catalog.apply_rejected(committed(planned.epoch, &after, 1)),
        MetaRejection::BadChange { .. }
    ));
    catalog.apply_ok(committed(planned.epoch, &after, 9));
    let done = catalog.group(id);
    assert_eq!(voters(&done), after);
    assert_eq!(
        done.removed.iter().map(|r| r.replica_id).collect::<Vec<_>>(),
        [old.replica_id]
    );
    assert!(matches!(
        catalog.apply_rejected(committed(planned.epoch, &after, 10)),
        MetaRejection::StaleEpoch { .. }
    ));
    // The former replica's data blocks a new replica on the same node.
    assert!(matches!(
        catalog.apply_rejected(change(&done, &[old.node_id], &[])),
        MetaRejection::InFlight { .. }
    ));
    let gone = |replica_id| {
        Op::ReplicaGone(pb::ReplicaGone {
            group_id: id,
            replica_id,
        })
    };
    assert!(matches!(
        catalog.apply_rejected(gone(after[0])),
        MetaRejection::BadChange { .. }
    ));
    catalog.apply_ok(gone(old.replica_id));
    catalog.apply_ok(gone(old.replica_id));
    // An early abort removes the learner, and its id is not reused.
    catalog.apply_ok(change(&done, &[old.node_id], &[]));
    let planned = catalog.group(id);
    let second = planned.replicas.last().unwrap().replica_id;
    assert!(second > added.replica_id);
    catalog.apply_ok(abort(planned.epoch, None));
    let aborted = catalog.group(id);
    assert_eq!((aborted.change, aborted.removed.len()), (None, 1));
    catalog.apply_ok(gone(second));
    let now = catalog.group(id);
    catalog.apply_ok(change(&now, &[old.node_id], &[]));
    assert!(catalog.group(id).replicas.last().unwrap().replica_id > second);
    // A ready change can be aborted with a membership that rules it out.
    let now = catalog.group(id);
    let third = now.replicas.last().unwrap().replica_id;
    catalog.apply_ok(Op::ReplicaCaughtUp(pb::ReplicaCaughtUp {
        group_id: id,
        epoch: now.epoch,
        replica_id: third,
    }));
    catalog.apply_ok(abort(now.epoch, membership(&after, 12)));
    assert_eq!(catalog.group(id).membership_index, 12);
}

#[test]
fn shard_move_advances_in_steps() {
    let mut catalog = Catalog::new(3);
    let (stream_id, shard_id, from) = catalog.stream("s", 3, false);
    let plan = Op::PlanShardMove(pb::PlanShardMove {
        shard_id,
        stream_id: stream_id.clone(),
        ..pb::PlanShardMove::default()
    });
    catalog.apply_ok(plan.clone());
    assert!(matches!(catalog.apply_rejected(plan), MetaRejection::InFlight { .. }));
    let place = |catalog: &Catalog| {
        let stream = catalog.machine.stream_by_name("default", "s").unwrap();
        stream.shards[0]
    };
    let moving = place(&catalog).moving.unwrap();
    let (to, move_id) = (moving.to_group, moving.move_id);
    let nodes = |group: &pb::GroupRecord| {
        group
            .replicas
            .iter()
            .map(|r| r.node_id)
            .collect::<std::collections::BTreeSet<_>>()
    };
    assert_eq!(nodes(&catalog.group(from)), nodes(&catalog.group(to)));
    catalog.form(to);
    // Neither group's membership may change now.
    for id in [from, to] {
        let group = catalog.group(id);
        let first = group.replicas[0].replica_id;
        assert!(matches!(
            catalog.apply_rejected(change(&group, &[], &[first])),
            MetaRejection::InFlight { .. }
        ));
    }
    let adopted = |move_id| {
        Op::ShardAdopted(pb::ShardAdopted {
            shard_id,
            stream_id: stream_id.clone(),
            move_id,
            index: 4,
        })
    };
    let early = catalog.apply_rejected(adopted(move_id));
    assert!(early.to_string().contains("seal before adopt"), "{early}");
    let done = Op::ShardMoveDone(pb::ShardMoveDone {
        shard_id,
        stream_id: stream_id.clone(),
        move_id,
    });
    assert!(matches!(
        catalog.apply_rejected(done.clone()),
        MetaRejection::BadChange { .. }
    ));
    let sealed = |tail| {
        Op::ShardSealed(pb::ShardSealed {
            shard_id,
            stream_id: stream_id.clone(),
            move_id,
            seal: Some(pb::Seal {
                index: 30,
                tail,
                digest: 1,
            }),
        })
    };
    catalog.apply_ok(sealed(5));
    catalog.apply_ok(sealed(5));
    assert!(matches!(
        catalog.apply_rejected(sealed(6)),
        MetaRejection::BadChange { .. }
    ));
    assert_eq!((place(&catalog).group_id, catalog.group(from).log_floor), (from, 30));
    assert!(matches!(
        catalog.apply_rejected(adopted(move_id + 1)),
        MetaRejection::StaleEpoch { .. }
    ));
    catalog.apply_ok(adopted(move_id));
    assert_eq!((place(&catalog).group_id, catalog.group(to).log_floor), (to, 4));
    assert_eq!((catalog.group(from).shards, catalog.group(to).shards), (0, 1));
    // Another leader repeats the adoption. The log floor must cover that entry too, so that no new replica replays it.
    catalog.apply_ok(Op::ShardAdopted(pb::ShardAdopted {
        shard_id,
        stream_id: stream_id.clone(),
        move_id,
        index: 9,
    }));
    catalog.apply_ok(adopted(move_id));
    assert_eq!(catalog.group(to).log_floor, 9);
    assert_eq!(place(&catalog).moving.unwrap().step(), MoveStep::Adopted);
    // A stream cannot be forgotten while one of its shards is moving.
    catalog.apply_ok(Op::RemoveStream(pb::RemoveStream {
        namespace: "default".into(),
        name: "s".into(),
        grace_us: 0,
        expected_revision: None,
        stream_id: String::new(),
    }));
    let forget = Op::ForgetStream(pb::ForgetStream {
        stream_id: stream_id.clone(),
        dropped: true,
        ..pb::ForgetStream::default()
    });
    assert!(matches!(
        catalog.apply_rejected(forget.clone()),
        MetaRejection::InFlight { .. }
    ));
    let outcome = catalog.apply_ok(done);
    assert!(matches!(outcome, MetaOutcome::ShardMoved { .. }));
    catalog.apply_ok(forget);
    assert!(catalog.machine.group(GroupId::new(to)).is_none());
}

#[test]
fn retried_node_request_gets_original_response() {
    let mut catalog = Catalog::new(2);
    let first = catalog.request("r", drain(2, false));
    catalog.apply(Op::UndrainNode(pb::UndrainNode { node_id: 2 }));
    assert_eq!(catalog.request("r", drain(2, false)), first);
    assert_eq!(catalog.node(2).state(), NodeState::Active);
    for other in [drain(1, false), drain(2, true)] {
        let reused = catalog.request("r", other);
        assert!(matches!(
            reused,
            MetaOutcome::Rejected(MetaRejection::RequestIdReused { .. })
        ));
    }
}

/// The drain mode can be changed. It survives a restart of the node, but not its removal.
#[test]
fn maintenance_lasts_until_undrain() {
    let mut catalog = Catalog::new(3);
    let now = |catalog: &Catalog| {
        let node = catalog.node(3);
        (node.state(), node.leaders_only)
    };
    catalog.apply_ok(drain(3, true));
    assert_eq!(now(&catalog), (NodeState::Draining, true));
    let revision = catalog.machine.revision();
    catalog.apply_ok(drain(3, true));
    assert_eq!(
        catalog.machine.revision(),
        revision,
        "repeating the command changes nothing"
    );
    let restart = pb::JoinNode {
        incarnation: 2,
        ..node(3)
    };
    catalog.apply_ok(Op::JoinNode(restart));
    assert_eq!(now(&catalog), (NodeState::Draining, true));
    catalog.apply_ok(drain(3, false));
    assert_eq!(now(&catalog), (NodeState::Draining, false));
    catalog.apply_ok(drain(3, true));
    catalog.apply_ok(Op::UndrainNode(pb::UndrainNode { node_id: 3 }));
    assert_eq!(now(&catalog), (NodeState::Active, false));
    catalog.apply_ok(drain(3, true));
    catalog.apply_ok(Op::RemoveNode(pb::RemoveNode {
        node_id: 3,
        ..pb::RemoveNode::default()
    }));
    assert_eq!(now(&catalog), (NodeState::Removed, false));
}
