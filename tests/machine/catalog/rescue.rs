//! The catalog after a rescue, when lost log entries have already taken effect on the surviving nodes.

use mainstem::machine::MetaRejection;
use mainstem_core::wire::internal::v1::{self as pb, meta_command::Op};
use mainstem_core::wire::spec::normalise;
use mainstem_core::wire::v1::{Limits, StreamSpec};

use crate::support::SHARD;
use crate::support::catalog::{Catalog, change};
use crate::support::replica::Replica;

fn remove(grace_us: u64) -> Op {
    Op::RemoveStream(pb::RemoveStream {
        namespace: "default".into(),
        name: "old".into(),
        grace_us,
        ..pb::RemoveStream::default()
    })
}

fn undelete() -> Op {
    Op::UndeleteStream(pb::UndeleteStream {
        namespace: "default".into(),
        name: "old".into(),
        ..pb::UndeleteStream::default()
    })
}

#[test]
fn ids_from_lost_entries_are_not_reused() {
    let mut catalog = Catalog::new(3);
    catalog.upgrade(2);
    let (old, known_shard, known_group) = catalog.stream("old", 3, true);
    catalog.apply_ok(remove(1));
    let mut lost = catalog.copy();
    lost.apply_ok(undelete());
    let (_, shard, group) = lost.stream("forgotten", 3, true);
    let replica = lost.group(group).replicas[0].replica_id;
    let revision = |catalog: &Catalog| catalog.machine.stream_by_name("default", "old").unwrap().revision;

    catalog.apply_ok(Op::Rescued(pb::Rescued::default()));
    let (_, new_shard, new_group) = catalog.stream("new", 3, true);
    let cluster = catalog.machine.cluster().unwrap().clone();
    let skipped = |shard, group| {
        let of_shard = cluster.is_skipped(shard, |ids| ids.shard_id);
        (of_shard, cluster.is_skipped(group, |ids| ids.group_id))
    };
    assert_eq!(skipped(shard, group), (true, true));
    assert_eq!(skipped(known_shard, known_group), (false, false));
    assert_eq!(skipped(new_shard, new_group), (false, false));
    assert!(new_shard > shard && new_group > group);
    assert!(cluster.is_skipped(replica, |ids| ids.replica_id));
    // The stream's grace period had ended, but a lost entry may have restored it.
    let forget = Op::ForgetStream(pb::ForgetStream {
        stream_id: old,
        ..pb::ForgetStream::default()
    });
    assert!(matches!(
        catalog.apply_rejected(forget),
        MetaRejection::GraceNotEnded { .. }
    ));
    catalog.apply_ok(undelete());
    assert!(
        revision(&catalog) > revision(&lost),
        "the shards would ignore a lower revision"
    );
}

/// The new replica may have become the only voter.
#[test]
fn change_from_before_rescue_cannot_be_aborted() {
    let mut catalog = Catalog::new(2);
    catalog.upgrade(2);
    let (_, _, id) = catalog.stream("s", 1, true);
    let group = catalog.group(id);
    let old = &group.replicas[0];
    catalog.apply_ok(change(&group, &[3 - old.node_id], &[old.replica_id]));
    let abort = Op::AbortChange(pb::AbortChange {
        group_id: id,
        epoch: catalog.group(id).change.unwrap().epoch,
        ..pb::AbortChange::default()
    });
    catalog.copy().apply_ok(abort.clone());
    catalog.apply_ok(Op::Rescued(pb::Rescued::default()));
    assert!(matches!(catalog.apply_rejected(abort), MetaRejection::InFlight { .. }));
}

/// A partitioned leader has the entry, while the other nodes assigned the same ids to another stream.
#[test]
fn never_active_stream_is_forgotten_with_its_ids() {
    for dedicated in [false, true] {
        let mut catalog = Catalog::new(3);
        catalog.upgrade(2);
        let (_, known_shard, known_group) = catalog.stream("old", 1, true);
        let (_, shard, group) = catalog.copy().stream("theirs", 3, dedicated);
        let spec = StreamSpec {
            name: "stale".into(),
            replicas: 3,
            dedicated,
            ..StreamSpec::default()
        };
        let create = Op::CreateStream(pb::CreateStream {
            stream_id: format!("{:032x}", 77),
            spec: Some(normalise(&spec).unwrap()),
            ..pb::CreateStream::default()
        });
        catalog.request("r", create.clone());
        catalog.apply_ok(Op::Rescued(pb::Rescued::default()));
        assert!(catalog.machine.stream_by_name("default", "stale").is_none());
        assert!(catalog.machine.groups().all(|known| known.group_id != group));
        let cluster = catalog.machine.cluster().unwrap().clone();
        assert!(cluster.is_skipped(shard, |ids| ids.shard_id) && cluster.is_skipped(group, |ids| ids.group_id));
        assert!(!cluster.is_skipped(known_shard, |ids| ids.shard_id));
        assert!(!cluster.is_skipped(known_group, |ids| ids.group_id));
        catalog.request("r", create);
        let again = catalog.machine.stream_by_name("default", "stale").unwrap();
        assert!(again.shards[0].shard_id > shard);
    }
}

/// The mirror that was to replace a quarantined stream is also forgotten. The quarantined stream remains.
#[test]
fn unconfirmed_rejoin_shards_are_forgotten() {
    let mut catalog = Catalog::new(3);
    catalog.upgrade(2);
    let (stream_id, kept, _) = catalog.stream("old", 3, true);
    let (_, theirs, _) = catalog.copy().stream("theirs", 3, true);
    catalog.apply_ok(Op::SetAside(pb::SetAside {
        stream_id,
        base_revision: 1,
        aside_id: format!("{:032x}", 77),
        aside_name: "aside".into(),
        copy: Some(pb::StreamCopy::default()),
        ..pb::SetAside::default()
    }));
    catalog.apply_ok(Op::Rescued(pb::Rescued::default()));
    assert!(catalog.machine.stream_by_name("default", "old").is_none());
    let aside = catalog.machine.stream_by_name("default", "aside").unwrap();
    assert_eq!(aside.shards[0].shard_id, kept);
    let cluster = catalog.machine.cluster().unwrap();
    assert!(cluster.is_skipped(theirs, |ids| ids.shard_id));
}

/// The catalog has lost the update that raised the limit. Restoring the stream does not count as an update.
#[test]
fn shard_keeps_newer_limits_until_stream_is_updated() {
    let mut catalog = Catalog::new(3);
    catalog.upgrade(2);
    catalog.stream("old", 3, true);
    catalog.apply_ok(remove(1));
    catalog.apply_ok(Op::Rescued(pb::Rescued::default()));
    catalog.apply_ok(undelete());
    let stream = catalog.machine.stream_by_name("default", "old").unwrap();
    let update = |revision, rescued_revision, max_messages| {
        let limits = Some(Limits {
            max_messages,
            ..Limits::default()
        });
        pb::group_command::Op::UpdateShard(pb::UpdateShard {
            shard_id: SHARD.get(),
            config: Some(pb::ShardConfig {
                limits,
                ..pb::ShardConfig::default()
            }),
            revision,
            rescued_revision,
        })
    };
    let mut replica = Replica::new(pb::ShardConfig::default());
    replica.apply(update(stream.rescued_revision, 0, None));
    replica.publish(10, 1_000);
    replica.apply(update(stream.revision, stream.rescued_revision, Some(3)));
    assert_eq!(replica.shard().messages(), 10);
    replica.apply(update(stream.revision + 1, 0, Some(3)));
    assert_eq!(replica.shard().messages(), 3);

    // Even an update that changes nothing in the catalog must reach the shards.
    let (revision, spec) = (stream.revision, stream.spec.clone());
    catalog.apply_ok(Op::UpdateStream(pb::UpdateStream {
        namespace: "default".into(),
        name: "old".into(),
        spec,
        base_revision: revision,
        ..pb::UpdateStream::default()
    }));
    let stream = catalog.machine.stream_by_name("default", "old").unwrap();
    assert_eq!((stream.rescued_revision, stream.loosened_revision), (0, revision + 1));
}

#[test]
fn rescued_replica_stays_assigned_to_its_node() {
    let mut catalog = Catalog::new(3);
    catalog.upgrade(2);
    let (node_id, replica_id) = (2, catalog.node(2).meta_replica_id);
    catalog.apply_ok(Op::ReplaceMetaReplica(pb::ReplaceMetaReplica {
        node_id,
        replica_id,
        ..pb::ReplaceMetaReplica::default()
    }));
    let assigned = catalog.node(2).meta_replica_id;
    catalog.apply_ok(Op::Rescued(pb::Rescued { node_id, replica_id }));
    assert_eq!(catalog.node(2).meta_replica_id, replica_id);
    let meta = catalog.machine.cluster().unwrap().meta.clone().unwrap();
    assert!(meta.voters.contains(&replica_id) && !meta.learners.contains(&assigned));
}
