//! The catalog after a rescue, when its lost entries have had effects on the nodes that are left.

use mainstem::machine::MetaRefusal;
use mainstem::wire::internal::v1::{self as pb, meta_command::Op};

use crate::support::catalog::{Catalog, change};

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
fn nothing_that_lost_entries_gave_is_given_again() {
    let mut catalog = Catalog::new(3);
    catalog.raise(2);
    let (old, known_shard, known_group) = catalog.stream("old", 3, true);
    catalog.done(remove(1));
    let mut lost = catalog.copy();
    lost.done(undelete());
    let (_, shard, group) = lost.stream("forgotten", 3, true);
    let replica = lost.group(group).replicas[0].replica_id;
    let revision = |catalog: &Catalog| catalog.machine.stream_by_name("default", "old").unwrap().revision;

    catalog.done(Op::Rescued(pb::Rescued {}));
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
    // Its grace period was over, but its shards are in use again.
    let forget = Op::ForgetStream(pb::ForgetStream {
        stream_id: old,
        ..pb::ForgetStream::default()
    });
    assert!(matches!(catalog.refused(forget), MetaRefusal::GraceNotEnded { .. }));
    catalog.done(undelete());
    assert!(revision(&catalog) > revision(&lost), "its shards would ignore it");
}

/// The new replica may have become the only voter.
#[test]
fn a_change_from_before_is_not_given_up_while_its_node_may_come_back() {
    let mut catalog = Catalog::new(2);
    catalog.raise(2);
    let (_, _, id) = catalog.stream("s", 1, true);
    let group = catalog.group(id);
    let old = &group.replicas[0];
    catalog.done(change(&group, &[3 - old.node_id], &[old.replica_id]));
    let abort = Op::AbortChange(pb::AbortChange {
        group_id: id,
        epoch: catalog.group(id).change.unwrap().epoch,
        ..pb::AbortChange::default()
    });
    catalog.copy().done(abort.clone());
    catalog.done(Op::Rescued(pb::Rescued {}));
    assert!(matches!(catalog.refused(abort), MetaRefusal::InFlight { .. }));
}
