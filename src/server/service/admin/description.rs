//! Describes a stream to clients, from the catalog and the nodes' reports.

use std::collections::{BTreeSet, HashMap};

use crate::control::reports::ClusterState;
use crate::control::view::{StreamView, View};
use crate::model::GroupId;
use crate::wire::{spec, v1};

pub(super) fn stream_of(
    view: &View,
    stream: &StreamView,
    cluster: &ClusterState<'_>,
    groups: &HashMap<GroupId, v1::GroupReport>,
) -> v1::Stream {
    let shards = stream.shards.iter().map(|place| {
        let mut shard = v1::Shard {
            index: place.index,
            shard_id: place.shard.get(),
            group_id: place.group.get(),
            floor: 1,
            tail: 1,
            message_ids_max: Some(spec::ids_max(&stream.spec).into()),
            ..v1::Shard::default()
        };
        if let Some(at) = cluster.shard(place.group, place.shard.get()) {
            shard.floor = at.floor;
            shard.tail = at.tail;
            shard.messages = at.messages;
            shard.bytes = at.bytes;
            shard.offloaded_bytes = at.offloaded_bytes;
            shard.waiting_bytes = at.waiting_bytes;
            shard.stored_bytes = at.stored_bytes;
            shard.first_time_us = at.first_time_us;
            shard.last_time_us = at.last_time_us;
            shard.message_ids = at.message_ids;
        }
        if let Some(group) = groups.get(&place.group) {
            shard.leader_node = group.leader_node;
            shard.term = group.term;
            shard.replicas = group.replicas.iter().map(replica_of).collect();
        }
        shard
    });
    let declared = stream.holds.iter().filter(|hold| !hold.is_awaited());
    v1::Stream {
        spec: Some(stream.spec.clone()),
        stream_id: stream.id.to_string(),
        epoch: stream.epoch.get(),
        revision: stream.revision.get(),
        created_us: stream.created.get(),
        state: stream.state.into(),
        removed_until_us: (stream.state == v1::StreamState::Removed).then(|| stream.removed_until.get()),
        map: Some(v1::ShardMap::from(&stream.map)),
        shards: shards.collect(),
        restoring: stream.is_restoring(),
        durability_lowered: stream.is_lowered(),
        next_standby: stream.standby_change.next.clone(),
        retained_for: Vec::from_iter(BTreeSet::from_iter(declared.map(|hold| hold.cluster.clone()))),
        written_in: stream
            .written_elsewhere()
            .map(|copy| copy.cluster.clone())
            .unwrap_or_default(),
        ..view.describe_original(stream)
    }
}

fn replica_of(replica: &v1::ReplicaReport) -> v1::Replica {
    let state = match replica.state() {
        v1::ReplicaState::Current => "current",
        v1::ReplicaState::Lagging => "lagging",
        v1::ReplicaState::Offline => "offline",
        v1::ReplicaState::Damaged => "damaged",
        v1::ReplicaState::NotRunning => "starting",
        v1::ReplicaState::Waiting => "waiting",
        v1::ReplicaState::Unspecified => "unknown",
    };
    v1::Replica {
        replica_id: replica.replica_id,
        node_id: replica.node_id,
        leader: replica.leader,
        state: state.to_owned(),
        lag_entries: replica.lag_entries.unwrap_or(0),
        lag_bytes: replica.lag_bytes.unwrap_or(0),
        lag_us: replica.lag_us.unwrap_or(0),
        node_name: replica.node_name.clone(),
        learner: !replica.voter,
    }
}
