//! JSON output of `mainstem stream`. Scripts depend on the field names.

use std::collections::BTreeMap;

use serde::Serialize;

use super::roles::Roles;
use super::show::{group, partitioning, state, total};
use crate::client::model::limits::DUPLICATE_IDS_DEFAULT;
use crate::client::proto::{
    DiscardPolicy, GetReportResponse, GroupReport, Limits, Placement, Replica, Shard, Stream, StreamSource,
    SubjectTransform,
};
use crate::scheduled::{Scheduled, ScheduledJson};

/// A stream's settings and shards.
#[derive(Debug, Serialize)]
pub(super) struct StreamJson {
    name: String,
    namespace: String,
    stream_id: String,
    epoch: u64,
    revision: u64,
    state: &'static str,
    removed_until_us: Option<u64>,
    created_us: u64,
    description: String,
    subjects: Vec<String>,
    partition_by: String,
    partitioning: String,
    replicas: u32,
    retention: &'static str,
    max_per_subject: u32,
    discard_new_per_subject: bool,
    first_sequence: u64,
    counters: bool,
    transform: Option<TransformJson>,
    sealed: bool,
    deny_delete: bool,
    deny_purge: bool,
    allow_rollup: bool,
    allow_ttl: bool,
    delete_marker_ttl_us: Option<u64>,
    allow_schedules: bool,
    written_in: String,
    sources: Vec<SourceJson>,
    placement: Option<PlacementJson>,
    durability: &'static str,
    dedicated: bool,
    limits: LimitsJson,
    duplicate_window_us: Option<u64>,
    duplicate_ids_max: u32,
    metadata: BTreeMap<String, String>,
    messages: u64,
    bytes: u64,
    shards: Vec<ShardJson>,
}

pub(super) fn stream_json(stream: &Stream) -> StreamJson {
    let spec = stream.spec.clone().unwrap_or_default();
    let (messages, bytes) = total(stream);
    StreamJson {
        name: spec.name.clone(),
        namespace: spec.namespace.clone(),
        stream_id: stream.stream_id.clone(),
        epoch: stream.epoch,
        revision: stream.revision,
        state: state(stream),
        removed_until_us: stream.removed_until_us,
        created_us: stream.created_us,
        description: spec.description.clone(),
        subjects: spec.subjects.clone(),
        partition_by: partitioning(spec.partitioning.as_ref()),
        partitioning: partitioning(spec.partitioning.as_ref()),
        replicas: spec.replicas,
        retention: spec.retention().as_str_name(),
        max_per_subject: spec.max_per_subject,
        discard_new_per_subject: spec.discard_new_per_subject,
        first_sequence: spec.first_sequence.max(1),
        counters: spec.counters,
        transform: spec.transform.as_ref().map(transform_json),
        sealed: spec.sealed,
        deny_delete: spec.deny_delete,
        deny_purge: spec.deny_purge,
        allow_rollup: spec.allow_rollup,
        allow_ttl: spec.allow_ttl,
        delete_marker_ttl_us: spec.delete_marker_ttl_us,
        allow_schedules: spec.allow_schedules,
        written_in: stream.written_in.clone(),
        sources: spec.sources.iter().map(source_json).collect(),
        placement: spec.placement.as_ref().map(placement_json),
        durability: spec.durability().as_str_name(),
        dedicated: spec.dedicated,
        limits: limits_json(spec.limits.unwrap_or_default()),
        duplicate_window_us: spec.duplicate_window_us,
        duplicate_ids_max: spec.duplicate_ids_max.unwrap_or(DUPLICATE_IDS_DEFAULT),
        metadata: spec.metadata.clone(),
        messages,
        bytes,
        shards: stream.shards.iter().map(shard_json).collect(),
    }
}

/// A stream in the output of `stream ls`.
#[derive(Debug, Serialize)]
pub(super) struct ListedJson {
    #[serde(flatten)]
    stream: StreamJson,
    role: Option<&'static str>,
}

pub(super) fn listed_json(stream: &Stream, roles: &Roles) -> ListedJson {
    ListedJson {
        stream: stream_json(stream),
        role: roles.name(stream),
    }
}

/// The output of `stream info`.
#[derive(Debug, Serialize)]
pub(super) struct InfoJson {
    #[serde(flatten)]
    listed: ListedJson,
    scheduled: Option<ScheduledJson>,
}

pub(super) fn info_json(
    stream: &Stream,
    roles: &Roles,
    report: &GetReportResponse,
    scheduled: Option<&Scheduled>,
) -> InfoJson {
    let mut listed = listed_json(stream, roles);
    for (json, shard) in listed.stream.shards.iter_mut().zip(&stream.shards) {
        json.quorum = Some(quorum_json(group(report, shard)));
    }
    InfoJson {
        listed,
        scheduled: scheduled.map(Scheduled::json),
    }
}

#[derive(Debug, Serialize)]
struct TransformJson {
    filter: String,
    subject: String,
}

fn transform_json(transform: &SubjectTransform) -> TransformJson {
    TransformJson {
        filter: transform.filter.clone(),
        subject: transform.subject.clone(),
    }
}

#[derive(Debug, Serialize)]
struct SourceJson {
    cluster: String,
    stream: String,
    filter: String,
    subject: String,
}

fn source_json(source: &StreamSource) -> SourceJson {
    SourceJson {
        cluster: source.cluster.clone(),
        stream: source.stream.clone(),
        filter: source.filter.clone(),
        subject: source.subject.clone(),
    }
}

#[derive(Debug, Serialize)]
struct PlacementJson {
    zones: Vec<String>,
    tags: BTreeMap<String, String>,
}

fn placement_json(placement: &Placement) -> PlacementJson {
    PlacementJson {
        zones: placement.zones.clone(),
        tags: placement.tags.clone(),
    }
}

#[derive(Debug, Serialize)]
struct LimitsJson {
    max_age_us: Option<u64>,
    max_bytes: Option<u64>,
    max_messages: Option<u64>,
    max_message_bytes: Option<u32>,
    discard: &'static str,
}

fn limits_json(limits: Limits) -> LimitsJson {
    LimitsJson {
        max_age_us: limits.max_age_us,
        max_bytes: limits.max_bytes,
        max_messages: limits.max_messages,
        max_message_bytes: limits.max_message_bytes,
        discard: match limits.discard() {
            DiscardPolicy::Unspecified | DiscardPolicy::Old => "old",
            DiscardPolicy::New => "new",
        },
    }
}

#[derive(Debug, Serialize)]
struct ShardJson {
    index: u32,
    shard_id: u64,
    group_id: u64,
    leader_node: Option<u64>,
    term: u64,
    floor: u64,
    tail: u64,
    messages: u64,
    bytes: u64,
    first_time_us: Option<u64>,
    last_time_us: Option<u64>,
    replicas: Vec<ReplicaJson>,
    message_ids: Option<u64>,
    message_ids_max: Option<u64>,
    #[serde(flatten)]
    quorum: Option<QuorumJson>,
}

fn shard_json(shard: &Shard) -> ShardJson {
    ShardJson {
        index: shard.index,
        shard_id: shard.shard_id,
        group_id: shard.group_id,
        leader_node: shard.leader_node,
        term: shard.term,
        floor: shard.floor,
        tail: shard.tail,
        messages: shard.messages,
        bytes: shard.bytes,
        first_time_us: shard.first_time_us,
        last_time_us: shard.last_time_us,
        replicas: shard.replicas.iter().map(replica_json).collect(),
        message_ids: shard.message_ids,
        message_ids_max: shard.message_ids_max,
        quorum: None,
    }
}

/// The quorum state of a shard's Raft group, included only in `stream info`. The fields are null if the cluster report
/// does not cover the group.
#[derive(Debug, Serialize)]
struct QuorumJson {
    leader_since_us: Option<u64>,
    voters: Option<u32>,
    quorum_have: Option<u32>,
    quorum_need: Option<u32>,
    last_quorum_ack_us: Option<u64>,
}

fn quorum_json(group: Option<&GroupReport>) -> QuorumJson {
    QuorumJson {
        leader_since_us: group.and_then(|group| group.leader_since_us),
        voters: group.map(|group| group.voters),
        quorum_have: group.map(|group| group.quorum_have),
        quorum_need: group.map(|group| group.quorum_need),
        last_quorum_ack_us: group.and_then(|group| group.last_quorum_ack_us),
    }
}

#[derive(Debug, Serialize)]
struct ReplicaJson {
    replica_id: u64,
    node_id: u64,
    leader: bool,
    state: String,
    node: String,
    node_name: String,
    learner: bool,
    lag_entries: u64,
    lag_bytes: u64,
    lag_us: u64,
}

fn replica_json(replica: &Replica) -> ReplicaJson {
    ReplicaJson {
        replica_id: replica.replica_id,
        node_id: replica.node_id,
        leader: replica.leader,
        state: replica.state.clone(),
        node: replica.node_name.clone(),
        node_name: replica.node_name.clone(),
        learner: replica.learner,
        lag_entries: replica.lag_entries,
        lag_bytes: replica.lag_bytes,
        lag_us: replica.lag_us,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::json_value;

    #[test]
    fn only_info_has_quorum_and_schedule_fields() {
        let stream = Stream {
            shards: vec![Shard::default()],
            ..Stream::default()
        };
        let listed = json_value(&listed_json(&stream, &Roles::default()));
        assert!(listed.get("role").is_some() && listed.get("scheduled").is_none());
        assert!(listed["shards"][0].get("voters").is_none());
        let info = json_value(&info_json(
            &stream,
            &Roles::default(),
            &GetReportResponse::default(),
            None,
        ));
        assert_eq!(info.get("scheduled"), Some(&serde_json::Value::Null));
        assert_eq!(info["shards"][0].get("voters"), Some(&serde_json::Value::Null));
    }
}
