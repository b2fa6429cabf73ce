//! Output about streams, as text and JSON.

use serde_json::{Value, json};

use super::roles::Roles;
use super::schedule;
use crate::client::model::limits::DUPLICATE_IDS_DEFAULT;
use crate::client::proto::{
    DiscardPolicy, GetReportResponse, GroupReport, Partitioning, Placement, Replica, RetentionPolicy, Shard, Stream,
    StreamState, partitioning::By,
};
use crate::cluster::{last_quorum_ack, led_for, quorum};
use crate::output::{self, Table};
use crate::units::{show_count, show_duration_us, show_lag, show_size, show_time_us};

fn state(stream: &Stream) -> &'static str {
    match stream.state() {
        StreamState::Unspecified => "unknown",
        StreamState::Creating => "creating",
        StreamState::Active => "active",
        StreamState::Removed => "removed",
    }
}

/// The state of a stream, including problems of its shards.
fn whole_state(stream: &Stream, roles: &Roles) -> String {
    let active = roles.name(stream).unwrap_or("active");
    let unled = stream.shards.iter().filter(|s| s.leader_node.is_none()).count();
    match (stream.state(), unled) {
        (StreamState::Active, 1..) => format!(
            "{active}; {unled} of {} shards have no reachable leader",
            stream.shards.len()
        ),
        (StreamState::Active, 0) => active.to_owned(),
        (StreamState::Removed, _) => format!(
            "removed; kept until {} (id {})",
            stream.removed_until_us.map(show_time_us).unwrap_or_default(),
            stream.stream_id
        ),
        _ => state(stream).to_owned(),
    }
}

pub(super) fn partitioning(p: Option<&Partitioning>) -> String {
    match p.and_then(|p| p.by.as_ref()) {
        None | Some(By::Subject(_)) => "subject".to_owned(),
        Some(By::Key(_)) => "key".to_owned(),
        Some(By::SubjectTokens(t)) => {
            let positions: Vec<_> = t.positions.iter().map(u32::to_string).collect();
            format!("tokens:{}", positions.join(","))
        }
    }
}

fn placement(placement: Option<&Placement>) -> String {
    let Some(Placement { zones, tags }) = placement.filter(|p| !p.zones.is_empty() || !p.tags.is_empty()) else {
        return "any node".to_owned();
    };
    let mut parts: Vec<_> = tags.iter().map(|(key, value)| format!("tag:{key}={value}")).collect();
    if !zones.is_empty() {
        parts.insert(0, format!("zone={}", zones.join(",")));
    }
    parts.join(" ")
}

fn total(stream: &Stream) -> (u64, u64) {
    (
        stream.shards.iter().map(|s| s.messages).sum(),
        stream.shards.iter().map(|s| s.bytes).sum(),
    )
}

pub(super) fn list(streams: &[Stream], roles: &Roles) -> Table {
    let mut table = output::table(&[
        "name",
        "subjects",
        ">??shards",
        ">??replicas",
        ">messages",
        ">?size",
        "?last message",
        "??created",
        "state",
    ]);
    for stream in streams {
        let spec = stream.spec.clone().unwrap_or_default();
        let (messages, bytes) = total(stream);
        let last = stream.shards.iter().filter_map(|s| s.last_time_us).max();
        table.add_row([
            spec.name,
            spec.subjects.join(", "),
            spec.shards.to_string(),
            spec.replicas.to_string(),
            show_count(messages),
            show_size(bytes),
            last.map(show_time_us).unwrap_or_default(),
            show_time_us(stream.created_us),
            whole_state(stream, roles),
        ]);
    }
    table
}

pub(super) fn describe(stream: &Stream) -> String {
    output::pairs(&pairs(stream, &Roles::default()))
}

/// The settings and totals of a stream, as names and values.
pub(super) fn pairs(stream: &Stream, roles: &Roles) -> Vec<(&'static str, String)> {
    let spec = stream.spec.clone().unwrap_or_default();
    let limits = spec.limits.unwrap_or_default();
    let (messages, bytes) = total(stream);
    let unlimited = || "no limit".to_owned();
    let retention = match spec.retention() {
        RetentionPolicy::Unspecified | RetentionPolicy::Limits => None,
        RetentionPolicy::Interest => Some("interest: until all consumers have acknowledged"),
        RetentionPolicy::WorkQueue => Some("work queue: until one consumer has acknowledged"),
    };
    let timed = schedule::pairs(&spec);
    let mut pairs = vec![
        ("name", spec.name),
        ("namespace", spec.namespace),
        (
            "id",
            format!(
                "{} (epoch {}, revision {})",
                stream.stream_id, stream.epoch, stream.revision
            ),
        ),
        ("state", state(stream).to_owned()),
    ];
    if let Some(until) = stream.removed_until_us {
        pairs.push(("kept until", show_time_us(until)));
    }
    if !spec.description.is_empty() {
        pairs.push(("description", spec.description));
    }
    pairs.extend([
        ("created", show_time_us(stream.created_us)),
        ("subjects", spec.subjects.join("\n")),
        (
            "shards",
            format!("{}, by {}", spec.shards, partitioning(spec.partitioning.as_ref())),
        ),
        ("replicas", spec.replicas.to_string()),
        ("placement", placement(spec.placement.as_ref())),
        ("messages", show_count(messages)),
        ("size", show_size(bytes)),
        (
            "max age",
            limits.max_age_us.map(show_duration_us).unwrap_or_else(unlimited),
        ),
        (
            "max bytes",
            limits
                .max_bytes
                .map(|b| format!("{} per shard", show_size(b)))
                .unwrap_or_else(unlimited),
        ),
        (
            "max messages",
            limits
                .max_messages
                .map(|n| format!("{} per shard", show_count(n)))
                .unwrap_or_else(unlimited),
        ),
        (
            "max message size",
            limits
                .max_message_bytes
                .map(|b| show_size(b.into()))
                .unwrap_or_else(|| "the server's limit".to_owned()),
        ),
        (
            "when full",
            match limits.discard() {
                DiscardPolicy::Unspecified | DiscardPolicy::Old => "the oldest messages are discarded",
                DiscardPolicy::New if spec.discard_new_per_subject => "new messages are rejected, also per subject",
                DiscardPolicy::New if spec.max_per_subject > 0 => {
                    "new messages are rejected, but a full subject deletes its oldest message"
                }
                DiscardPolicy::New => "new messages are rejected",
            }
            .to_owned(),
        ),
        (
            "message ids",
            match spec.duplicate_window_us {
                Some(0) => "not remembered".to_owned(),
                Some(us) => format!("remembered for {}", show_duration_us(us)),
                None => "remembered for 2m".to_owned(),
            },
        ),
    ]);
    if spec.duplicate_window_us != Some(0) {
        pairs.extend(message_ids_in_use(stream).map(|text| ("ids in use", text)));
    }
    if !stream.written_in.is_empty() {
        pairs.push(("written in", roles.writer(stream)));
    }
    if spec.max_per_subject > 0 {
        pairs.push(("max per subject", format!("{} messages", spec.max_per_subject)));
    }
    if let Some(transform) = &spec.transform {
        let (filter, subject) = (&transform.filter, &transform.subject);
        pairs.push(("subject transform", format!("{filter} is stored as {subject}")));
    }
    if spec.counters {
        pairs.push(("counters", "each message adds to the total of its subject".to_owned()));
    }
    if spec.allow_rollup {
        pairs.push(("roll-ups", "messages may replace earlier ones".to_owned()));
    }
    if spec.sealed {
        pairs.push((
            "sealed",
            "no message is added or removed; the limits have no effect".to_owned(),
        ));
    }
    let denied = [
        (spec.deny_purge, "purges"),
        (spec.deny_delete, "deleting single messages"),
    ];
    for (_, what) in denied.into_iter().filter(|(is_denied, _)| *is_denied) {
        pairs.push(("not allowed", what.to_owned()));
    }
    pairs.extend(timed);
    if let Some(retention) = retention {
        pairs.push(("retention", retention.to_owned()));
    }
    for source in &spec.sources {
        pairs.push(("source", source.to_string()));
    }
    for (key, value) in spec.metadata {
        pairs.push(("metadata", format!("{key}={value}")));
    }
    pairs
}

/// Describes how much of the message id limit the fullest shard uses; `None` if the server does not report it.
fn message_ids_in_use(stream: &Stream) -> Option<String> {
    let shards = stream.shards.iter();
    let (used, limit) = shards.filter_map(|s| s.message_ids.zip(s.message_ids_max)).max()?;
    let mut text = format!("{} of {}", show_count(used), show_count(limit));
    if stream.shards.len() > 1 {
        text.push_str(" in the fullest shard");
    }
    if used >= limit {
        text.push_str("; messages with new ids must wait: shorten --duplicate-window, or raise --duplicate-ids");
    }
    Some(text)
}

/// Finds the report of the group that holds a shard.
fn group<'a>(report: &'a GetReportResponse, shard: &Shard) -> Option<&'a GroupReport> {
    report.groups.iter().find(|group| group.group_id == shard.group_id)
}

/// Returns the shard table. `report` must cover the same stream; missing values stay empty.
pub(super) fn shards(stream: &Stream, report: &GetReportResponse) -> Table {
    let mut table = output::table(&[
        ">shard",
        ">first",
        ">next",
        ">messages",
        ">?size",
        "?last message",
        ">?led for",
        ">?term",
        "replicas",
        "quorum",
        "?last quorum ack",
        "notes",
    ]);
    for shard in &stream.shards {
        let group = group(report, shard);
        table.add_row([
            shard.index.to_string(),
            shard.floor.to_string(),
            shard.tail.to_string(),
            show_count(shard.messages),
            show_size(shard.bytes),
            shard.last_time_us.map(show_time_us).unwrap_or_default(),
            group.map(|g| led_for(g, report.time_us)).unwrap_or_default(),
            shard.term.to_string(),
            replicas(shard),
            group.map(quorum).unwrap_or_default(),
            group.map(|g| last_quorum_ack(g, report.time_us)).unwrap_or_default(),
            notes(shard),
        ]);
    }
    table
}

fn name(replica: &Replica) -> String {
    match replica.node_name.as_str() {
        "" => format!("#{}", replica.node_id),
        name => name.to_owned(),
    }
}

/// Formats replicas as `n1*, n2, n3!`. `*` marks the leader, `!` a replica that is not current, and parentheses a
/// learner.
fn replicas(shard: &Shard) -> String {
    let names = shard.replicas.iter().map(|r| {
        let mark = match r.state.as_str() {
            _ if r.leader => "*",
            "current" => "",
            _ => "!",
        };
        let text = format!("{}{mark}", name(r));
        if r.learner { format!("({text})") } else { text }
    });
    names.collect::<Vec<_>>().join(", ")
}

fn notes(shard: &Shard) -> String {
    let mut notes = Vec::new();
    if shard.leader_node.is_none() {
        notes.push("NO LEADER".to_owned());
    }
    // A replica that counts as current may still be slightly behind. The leader is the reference.
    let is_behind = |r: &&Replica| r.state != "current" || (!r.leader && r.lag_entries > 0);
    for r in shard.replicas.iter().filter(is_behind) {
        let lag = show_lag(r.lag_entries, Some(r.lag_bytes), Some(r.lag_us));
        let behind = if lag.is_empty() { lag } else { format!(", {lag} behind") };
        notes.push(format!("{} {}{behind}", name(r), r.state));
    }
    notes.join("; ")
}

/// A stream as JSON, with the state of its shards' groups from a report; null if not known.
pub(super) fn json_with_quorums(stream: &Stream, report: &GetReportResponse) -> Value {
    let mut stream_json = json(stream);
    let shards = stream_json["shards"].as_array_mut().into_iter().flatten();
    for (json, shard) in shards.zip(&stream.shards) {
        let group = group(report, shard);
        json["leader_since_us"] = json!(group.and_then(|g| g.leader_since_us));
        json["voters"] = json!(group.map(|g| g.voters));
        json["quorum_have"] = json!(group.map(|g| g.quorum_have));
        json["quorum_need"] = json!(group.map(|g| g.quorum_need));
        json["last_quorum_ack_us"] = json!(group.and_then(|g| g.last_quorum_ack_us));
    }
    stream_json
}

pub(super) fn json(stream: &Stream) -> Value {
    let spec = stream.spec.clone().unwrap_or_default();
    let limits = spec.limits.unwrap_or_default();
    let shards: Vec<_> = stream
        .shards
        .iter()
        .map(|s| {
            let replicas: Vec<_> = s
                .replicas
                .iter()
                .map(|r| {
                    json!({
                        "replica_id": r.replica_id, "node_id": r.node_id, "leader": r.leader, "state": r.state,
                        "node": r.node_name, "node_name": r.node_name, "learner": r.learner, "lag_entries": r.lag_entries,
                        "lag_bytes": r.lag_bytes, "lag_us": r.lag_us,
                    })
                })
                .collect();
            json!({
                "index": s.index, "shard_id": s.shard_id, "group_id": s.group_id, "leader_node": s.leader_node,
                "term": s.term, "floor": s.floor, "tail": s.tail, "messages": s.messages, "bytes": s.bytes,
                "first_time_us": s.first_time_us, "last_time_us": s.last_time_us, "replicas": replicas,
                "message_ids": s.message_ids, "message_ids_max": s.message_ids_max,
            })
        })
        .collect();
    let (messages, bytes) = total(stream);
    json!({
        "name": spec.name,
        "namespace": spec.namespace,
        "stream_id": stream.stream_id,
        "epoch": stream.epoch,
        "revision": stream.revision,
        "state": state(stream),
        "removed_until_us": stream.removed_until_us,
        "created_us": stream.created_us,
        "description": spec.description,
        "subjects": spec.subjects,
        "partition_by": partitioning(spec.partitioning.as_ref()),
        "partitioning": partitioning(spec.partitioning.as_ref()),
        "replicas": spec.replicas,
        "retention": spec.retention().as_str_name(),
        "max_per_subject": spec.max_per_subject,
        "discard_new_per_subject": spec.discard_new_per_subject,
        "first_sequence": spec.first_sequence.max(1),
        "counters": spec.counters,
        "transform": spec.transform.as_ref().map(|t| json!({ "filter": t.filter, "subject": t.subject })),
        "sealed": spec.sealed,
        "deny_delete": spec.deny_delete,
        "deny_purge": spec.deny_purge,
        "allow_rollup": spec.allow_rollup,
        "allow_ttl": spec.allow_ttl,
        "delete_marker_ttl_us": spec.delete_marker_ttl_us,
        "allow_schedules": spec.allow_schedules,
        "written_in": stream.written_in,
        "sources": spec.sources.iter().map(|source| json!({
            "cluster": source.cluster, "stream": source.stream, "filter": source.filter, "subject": source.subject,
        })).collect::<Vec<_>>(),
        "placement": spec.placement.as_ref().map(|p| json!({ "zones": p.zones, "tags": p.tags })),
        "durability": spec.durability().as_str_name(),
        "dedicated": spec.dedicated,
        "limits": {
            "max_age_us": limits.max_age_us,
            "max_bytes": limits.max_bytes,
            "max_messages": limits.max_messages,
            "max_message_bytes": limits.max_message_bytes,
            "discard": match limits.discard() {
                DiscardPolicy::Unspecified | DiscardPolicy::Old => "old",
                DiscardPolicy::New => "new",
            },
        },
        "duplicate_window_us": spec.duplicate_window_us,
        "duplicate_ids_max": spec.duplicate_ids_max.unwrap_or(DUPLICATE_IDS_DEFAULT),
        "metadata": spec.metadata,
        "messages": messages,
        "bytes": bytes,
        "shards": shards,
    })
}
