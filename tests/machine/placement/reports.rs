//! Indexing the status reports of a large cluster takes a single pass.

use mainstem::control::reports::{ClusterState, NodeReports};
use mainstem::model::{GroupId, NodeId};
use mainstem_core::wire::internal::v1 as pb;

use crate::support::cpu_time;

/// Returns the records and reports of three nodes with `groups` groups of three replicas and `shards` shards.
fn gathered(groups: u64, shards: u64) -> (Vec<pb::GroupRecord>, NodeReports) {
    let replica = |group: u64, node: u64| group * 3 + node;
    let records = (0..groups).map(|id| pb::GroupRecord {
        group_id: id,
        formed: true,
        replica_count: 3,
        replicas: (0..3)
            .map(|node| pb::ReplicaRecord {
                replica_id: replica(id, node),
                node_id: node,
                ..pb::ReplicaRecord::default()
            })
            .collect(),
        ..pb::GroupRecord::default()
    });
    let report = |node: u64| pb::NodeReport {
        node_id: node,
        groups: (0..groups)
            .map(|id| pb::GroupState {
                group_id: id,
                replica_id: replica(id, node),
                is_leader: node == id % 3,
                voters: (0..3).map(|node| replica(id, node)).collect(),
                current: (0..3).map(|node| replica(id, node)).collect(),
                shards: (id..shards)
                    .step_by(groups as usize)
                    .map(|shard_id| pb::ShardState {
                        shard_id,
                        tail: shard_id + node,
                        ..pb::ShardState::default()
                    })
                    .collect(),
                ..pb::GroupState::default()
            })
            .collect(),
        ..pb::NodeReport::default()
    };
    let reports = (0..3).map(|node| (NodeId::new(node), report(node)));
    let gathered = NodeReports {
        reports: reports.collect(),
        ..NodeReports::default()
    };
    (records.collect(), gathered)
}

/// This runs for every `cluster health` call and delays shards while it does. The time limit is a loose bound, not a
/// benchmark.
#[test]
fn reports_of_100_000_shards_are_indexed_quickly() {
    for groups in [16, 20_000] {
        let (records, gathered) = gathered(groups, 100_000);
        let begun = cpu_time();
        let picture = ClusterState::new(&gathered);
        for shard in 0..100_000 {
            let group = shard % groups;
            let reported = picture.shard(GroupId::new(group), shard).unwrap();
            assert_eq!(reported.tail, shard + group % 3, "the leader's report is used");
        }
        for record in &records {
            let reported = picture.group(record, &|node| node.to_string(), &|_| None);
            assert_eq!(reported.leader_node, Some(record.group_id % 3));
        }
        println!("{groups} groups: {:?}", cpu_time() - begun);
        assert!((cpu_time() - begun).as_secs() < 5);
    }
}
