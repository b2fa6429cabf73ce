//! JSON output of `mainstem stream`. Scripts depend on the field names.

use std::num::NonZeroUsize;

use serde::Serialize;
use serde_json::json;

use super::roles::Roles;
use super::show::{group, partitioning, state, total, unreachable_shards};
use crate::client::proto::{DiscardPolicy, GetReportResponse, GroupReport, Replica, Shard, Stream};
use crate::client::wire::options::{STREAM, SpecOption, Value};
use crate::scheduled::{Scheduled, ScheduledJson};

/// A stream's settings and shards.
#[derive(Debug, Serialize)]
pub(super) struct StreamJson {
    #[serde(flatten)]
    options: serde_json::Value,
    stream_id: String,
    epoch: u64,
    revision: u64,
    state: &'static str,
    removed_until_us: Option<u64>,
    created_us: u64,
    partition_by: String,
    written_in: String,
    durability_lowered: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    next_standby: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    owners: Vec<serde_json::Value>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    retained_for: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    awaited_copies: Vec<String>,
    messages: u64,
    bytes: u64,
    /// The number of shards that the totals omit. Absent if the totals are complete.
    #[serde(skip_serializing_if = "Option::is_none")]
    unreachable_shards: Option<NonZeroUsize>,
    shards: Vec<ShardJson>,
}

pub(super) fn stream_json(stream: &Stream) -> StreamJson {
    let spec = stream.spec.clone().unwrap_or_default();
    let (messages, bytes) = total(stream);
    StreamJson {
        options: options_json(STREAM, &spec),
        stream_id: stream.stream_id.clone(),
        epoch: stream.epoch,
        revision: stream.revision,
        state: state(stream),
        removed_until_us: stream.removed_until_us,
        created_us: stream.created_us,
        partition_by: partitioning(spec.partitioning.as_ref()),
        written_in: stream.written_in.clone(),
        durability_lowered: stream.durability_lowered,
        next_standby: stream.next_standby.clone(),
        owners: stream
            .owners
            .iter()
            .map(|owner| serde_json::json!({ "setting": owner.setting, "user": owner.user, "paused": owner.paused }))
            .collect(),
        retained_for: stream.retained_for.clone(),
        awaited_copies: stream.awaited_copies.clone(),
        messages,
        bytes,
        unreachable_shards: NonZeroUsize::new(unreachable_shards(stream)),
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

/// Returns an object with each option at its field path.
pub(crate) fn options_json<S>(table: &[SpecOption<S>], spec: &S) -> serde_json::Value {
    let mut object = json!({});
    for option in table.iter().filter(|option| option.is_in_json) {
        let slot = option.path.split('.').fold(&mut object, |parent, key| &mut parent[key]);
        *slot = match option.value(spec) {
            Value::Switch(is_on) => json!(is_on),
            Value::Number { value, .. } => json!(value),
            Value::Text(text) => json!(text),
            Value::Choice { name, .. } => json!(name),
            Value::Subjects(subjects) | Value::Filters(subjects) => json!(subjects),
            Value::Durations(steps) => json!(steps),
            start @ Value::Start(_) => json!(start.to_string()),
            Value::Pairs(pairs) => json!(pairs),
            Value::Discard(DiscardPolicy::Unspecified | DiscardPolicy::Old) => json!("old"),
            Value::Discard(DiscardPolicy::New) => json!("new"),
            Value::Durability(level) => json!(level.as_str_name()),
            Value::Retention(policy) => json!(policy.as_str_name()),
            Value::Partitioning(by) => json!(partitioning(by)),
            Value::Placement(placement) => placement.map(|p| json!({"zones": p.zones, "tags": p.tags})).into(),
            Value::Sources(sources) => sources
                .iter()
                .map(|s| json!({"cluster": s.cluster, "stream": s.stream, "filter": s.filter, "subject": s.subject}))
                .collect(),
            Value::Transform(transform) => transform
                .map(|t| json!({"filter": t.filter, "subject": t.subject}))
                .into(),
        };
    }
    object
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
    offloaded_bytes: u64,
    waiting_bytes: u64,
    stored_bytes: u64,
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
        offloaded_bytes: shard.offloaded_bytes,
        waiting_bytes: shard.waiting_bytes,
        stored_bytes: shard.stored_bytes,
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
