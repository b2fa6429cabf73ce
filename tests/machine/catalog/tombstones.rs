//! Tombstones, and the rescues after which a missing catalog entry does not mean that data was deleted.

use std::assert_matches;

use mainstem::machine::MetaRejection;
use mainstem::model::{GroupId, ShardId};
use mainstem_core::wire::internal::v1::{self as pb, meta_command::Op};
use mainstem_core::wire::spec::normalise;
use mainstem_core::wire::v1::StreamSpec;

use crate::support::catalog::Catalog;

fn catalog(version: u32) -> Catalog {
    let mut catalog = Catalog::new(3);
    catalog.upgrade(version);
    catalog
}

fn cluster(catalog: &Catalog) -> &pb::ClusterRecord {
    catalog.machine.cluster().unwrap()
}

fn is_deleted(catalog: &Catalog, group: u64) -> bool {
    let group = GroupId::new(group);
    catalog.machine.group(group).is_none() && cluster(catalog).has_deleted_group(group)
}

/// Creates a dedicated stream without activating it.
fn create(name: &str, id: u64) -> Op {
    let spec = StreamSpec {
        name: name.into(),
        dedicated: true,
        replicas: 1,
        ..StreamSpec::default()
    };
    Op::CreateStream(pb::CreateStream {
        stream_id: format!("{id:032x}"),
        spec: Some(normalise(&spec).unwrap()),
        ..pb::CreateStream::default()
    })
}

fn remove(name: &str) -> Op {
    Op::RemoveStream(pb::RemoveStream {
        namespace: "default".into(),
        name: name.into(),
        ..pb::RemoveStream::default()
    })
}

/// Removes a stream and deletes its record.
fn delete(catalog: &mut Catalog, name: &str) {
    let stream_id = catalog
        .machine
        .stream_by_name("default", name)
        .unwrap()
        .stream_id
        .clone();
    catalog.apply_ok(remove(name));
    catalog.apply_ok(Op::ForgetStream(pb::ForgetStream {
        stream_id,
        dropped: true,
        ..pb::ForgetStream::default()
    }));
}

fn rescue(catalog: &mut Catalog) {
    catalog.apply_ok(Op::Rescued(pb::Rescued::default()));
}

fn drop_shard(shard_id: u64, group_id: u64) -> Op {
    Op::DropQuarantined(pb::ShardTombstone { shard_id, group_id })
}

#[test]
fn adjacent_tombstones_are_merged() {
    let mut catalog = catalog(3);
    let groups = ["a", "b", "c", "d"].map(|name| catalog.stream(name, 1, true).2);
    let ranges = |catalog: &Catalog| cluster(catalog).tombstones.as_ref().unwrap().groups.len();
    assert_eq!(ranges(&catalog), 0);
    delete(&mut catalog, "a");
    delete(&mut catalog, "c");
    assert_eq!(
        groups.map(|group| is_deleted(&catalog, group)),
        [true, false, true, false]
    );
    assert_eq!(ranges(&catalog), 2);
    delete(&mut catalog, "b");
    assert_eq!(
        groups.map(|group| is_deleted(&catalog, group)),
        [true, true, true, false]
    );
    assert_eq!(ranges(&catalog), 1);
}

/// A node may have been offline since before the upgrade, and must still delete its replicas of deleted groups.
#[test]
fn upgrade_writes_tombstones_for_deleted_groups_only() {
    let mut catalog = catalog(2);
    let before = catalog.stream("before", 1, true).2;
    let live = catalog.stream("live", 1, true).2;
    delete(&mut catalog, "before");
    let forgotten = catalog.copy().stream("forgotten", 1, true).2;
    rescue(&mut catalog);
    let after = catalog.stream("after", 1, true).2;
    delete(&mut catalog, "after");
    assert!(cluster(&catalog).tombstones.is_none());
    catalog.upgrade(3);
    assert!(cluster(&catalog).tombstones.is_some());
    let has_tombstone = |group| cluster(&catalog).has_deleted_group(GroupId::new(group));
    let groups = [GroupId::META.get(), before, live, forgotten, after, after + 1];
    assert_eq!(groups.map(has_tombstone), [false, true, false, false, true, false]);
}

/// A partitioned leader appended a create and a remove, while the other nodes gave the same IDs to another stream.
/// Version 2 keeps its released behaviour, which deletes the shards of that stream.
#[test]
fn uncommitted_removal_does_not_delete_another_streams_shard() {
    for (version, is_kept) in [(2, false), (3, true)] {
        let mut catalog = catalog(version);
        catalog.stream("old", 1, true);
        let (_, shard, group) = catalog.copy().stream("theirs", 1, true);
        catalog.apply_ok(create("stale", 77));
        catalog.apply_ok(remove("stale"));
        rescue(&mut catalog);
        let has_shard = |stream: &pb::StreamRecord| stream.shards.iter().any(|place| place.shard_id == shard);
        let is_doomed = catalog
            .machine
            .streams()
            .any(|stream| stream.doomed && has_shard(stream));
        assert_eq!(!is_doomed, is_kept);
        assert_eq!(cluster(&catalog).is_skipped(shard, |ids| ids.shard_id), is_kept);
        assert!(!is_deleted(&catalog, group));
        assert!(catalog.machine.stream_by_name("default", "old").is_some());
    }
}

/// The newest stream is from before the first rescue and was never active. Version 2 keeps its released behaviour, in
/// which the second rescue skips a range that starts at that stream's IDs, and misses the forgotten stream.
#[test]
fn second_rescue_skips_the_ids_that_it_lost() {
    for (version, is_kept) in [(2, false), (3, true)] {
        let mut catalog = catalog(version);
        catalog.apply_ok(create("stuck", 77));
        catalog.stream("later", 1, true);
        rescue(&mut catalog);
        delete(&mut catalog, "later");
        let (_, shard, group) = catalog.copy().stream("forgotten", 1, true);
        rescue(&mut catalog);
        assert_eq!(!is_deleted(&catalog, group), is_kept);
        assert_eq!(cluster(&catalog).is_skipped(shard, |ids| ids.shard_id), is_kept);
    }
}

#[test]
fn only_unlisted_shards_can_be_dropped() {
    let mut catalog = catalog(2);
    let (_, live, live_group) = catalog.stream("live", 1, true);
    let (_, shard, group) = catalog.copy().stream("forgotten", 1, true);
    rescue(&mut catalog);
    let rejection = catalog.apply_rejected(drop_shard(shard, group));
    assert_matches!(rejection, MetaRejection::UpgradeNeeded { .. });
    catalog.upgrade(3);
    let (next_shard, next_group) = (cluster(&catalog).next_shard_id, cluster(&catalog).next_group_id);
    for (shard, group) in [
        (live, live_group),
        (next_shard, group),
        (shard, next_group),
        (shard, 1),
        (0, 0),
    ] {
        let rejection = catalog.apply_rejected(drop_shard(shard, group));
        assert_matches!(rejection, MetaRejection::BadChange { .. });
    }
    catalog.apply_ok(drop_shard(shard, group));
    catalog.apply_ok(drop_shard(shard, group));
    let dropped: Vec<_> = cluster(&catalog).dropped_shards().collect();
    assert_eq!(dropped, [(ShardId::new(shard), GroupId::new(group))]);
    for n in 1..=300 {
        catalog.apply_unchecked("", drop_shard(shard + n, group));
    }
    assert_eq!(cluster(&catalog).dropped_shards().count(), 256);
}
