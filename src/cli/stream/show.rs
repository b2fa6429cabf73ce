//! Human-readable output of `mainstem stream`.

use super::roles::Roles;

use crate::client::proto::{
    DiscardPolicy, GetReportResponse, GroupReport, Partitioning, Placement, Replica, RetentionPolicy, Shard, Stream,
    StreamState, partitioning::By,
};
use crate::client::wire::options::{self, STREAM, Section, Unit, Value};
use crate::cluster::{last_quorum_ack, led_for, quorum};
use crate::output::{self, Table};
use crate::units::{show_count, show_duration_us, show_lag, show_size, show_time_us};

pub(super) fn state(stream: &Stream) -> &'static str {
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
    match placement.filter(|p| !p.zones.is_empty() || !p.tags.is_empty()) {
        None => "any node".to_owned(),
        Some(_) => Value::Placement(placement).to_string(),
    }
}

pub(crate) fn number(value: u64, unit: Unit) -> String {
    match unit {
        Unit::Plain => value.to_string(),
        Unit::Messages => show_count(value),
        Unit::Bytes => show_size(value),
        Unit::Micros => show_duration_us(value),
    }
}

pub(super) fn total(stream: &Stream) -> (u64, u64) {
    (
        stream.shards.iter().map(|s| s.messages).sum(),
        stream.shards.iter().map(|s| s.bytes).sum(),
    )
}

/// Returns whether no replica of a shard has responded. The server then describes the shard as empty.
fn is_unreachable(stream: &Stream, shard: &Shard) -> bool {
    stream.state() == StreamState::Active && shard.leader_node.is_none() && shard.message_ids.is_none()
}

/// Returns the number of shards that are missing from a stream's totals.
pub(crate) fn unreachable_shards(stream: &Stream) -> usize {
    stream
        .shards
        .iter()
        .filter(|shard| is_unreachable(stream, shard))
        .count()
}

/// Returns false only if every shard is known to be empty.
pub(crate) fn may_have_messages(stream: &Stream) -> bool {
    stream
        .shards
        .iter()
        .any(|shard| shard.messages > 0 || is_unreachable(stream, shard))
}

/// Marks a total of a stream's shards as a lower bound, or as unknown, if some shards are unreachable.
pub(crate) fn qualify_total(stream: &Stream, formatted: String) -> String {
    match unreachable_shards(stream) {
        0 => formatted,
        count if count == stream.shards.len() => "unknown".to_owned(),
        _ => format!("at least {formatted}"),
    }
}

/// Formats the number of messages and their size.
fn show_total(stream: &Stream) -> (String, String) {
    let (messages, bytes) = total(stream);
    (
        qualify_total(stream, show_count(messages)),
        qualify_total(stream, show_size(bytes)),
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
        let (messages, size) = show_total(stream);
        let last = stream.shards.iter().filter_map(|s| s.last_time_us).max();
        table.add_row([
            spec.name,
            spec.subjects.join(", "),
            spec.shards.to_string(),
            spec.replicas.to_string(),
            messages,
            size,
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
    let (messages, size) = show_total(stream);
    let retention = match spec.retention() {
        RetentionPolicy::Unspecified | RetentionPolicy::Limits => None,
        RetentionPolicy::Interest => Some("interest: until all consumers have acknowledged"),
        RetentionPolicy::WorkQueue => Some("work queue: until one consumer has acknowledged"),
    };
    let mut pairs = vec![
        ("name", spec.name.clone()),
        ("namespace", spec.namespace.clone()),
        ("id", format!("{} (revision {})", stream.stream_id, stream.revision)),
        ("state", state(stream).to_owned()),
    ];
    if let Some(until) = stream.removed_until_us {
        pairs.push(("kept until", show_time_us(until)));
    }
    if !spec.description.is_empty() {
        pairs.push(("description", spec.description.clone()));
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
        ("messages", messages),
        ("size", size),
    ]);
    pairs.extend(options::lines(STREAM, &spec, Section::InfoLimits, number));
    let total = |bytes: fn(&Shard) -> u64| qualify_total(stream, show_size(stream.shards.iter().map(bytes).sum()));
    if spec.is_tiered() || stream.shards.iter().any(|shard| shard.offloaded_bytes > 0) {
        let local = total(|shard| shard.bytes.saturating_sub(shard.offloaded_bytes));
        let (offloaded, waiting) = (total(|shard| shard.offloaded_bytes), total(|shard| shard.waiting_bytes));
        pairs.push((
            "tier",
            format!("{offloaded} offloaded, {local} local, of which {waiting} waiting"),
        ));
    }
    if stream.shards.iter().any(|shard| shard.stored_bytes > 0) {
        pairs.push(("size in the tier", total(|shard| shard.stored_bytes)));
    }
    pairs.extend([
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
    if stream.restoring {
        pairs.push((
            "restoring",
            "incomplete until `mainstem backup restore` has finished".to_owned(),
        ));
    }
    if !stream.written_in.is_empty() {
        pairs.push(("written in", roles.writer(stream)));
    }
    pairs.extend(durability(&spec, stream.durability_lowered));
    if !stream.next_standby.is_empty() {
        pairs.push((
            "next standby",
            format!("{}, once its mirror has caught up", stream.next_standby),
        ));
    }
    pairs.extend(options::lines(STREAM, &spec, Section::InfoFeatures, number));
    if let Some(retention) = retention {
        pairs.push(("retention", retention.to_owned()));
    }
    for source in &spec.sources {
        pairs.push(("source", source.to_string()));
    }
    for owner in &stream.owners {
        let state = if owner.paused {
            "; PAUSED until the user regains its right, or `mainstem stream adopt`"
        } else {
            ""
        };
        pairs.push(("owner", format!("{} owns {}{state}", owner.user, owner.setting)));
    }
    if !stream.awaited_copies.is_empty() {
        let names = stream.awaited_copies.join(", ");
        let text = format!("{names}, until the source is added or `mainstem stream release`");
        pairs.push(("retained for", text));
    }
    if !stream.retained_for.is_empty() {
        pairs.push((
            "retained for",
            format!("sources in cluster {}", stream.retained_for.join(", ")),
        ));
    }
    for (key, value) in spec.metadata {
        pairs.push(("metadata", format!("{key}={value}")));
    }
    pairs
}

/// Describes how much of the message ID limit the fullest shard uses; `None` if no shard is reachable.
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
pub(super) fn group<'a>(report: &'a GetReportResponse, shard: &Shard) -> Option<&'a GroupReport> {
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
        let if_known = |text: String| {
            if is_unreachable(stream, shard) {
                "unknown".to_owned()
            } else {
                text
            }
        };
        table.add_row([
            shard.index.to_string(),
            if_known(shard.floor.to_string()),
            if_known(shard.tail.to_string()),
            if_known(show_count(shard.messages)),
            if_known(show_size(shard.bytes)),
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

/// Formats replicas as `n1*, n2, n3!`. `*` marks the leader, `!` a lagging or offline replica, and parentheses a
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
    // Also list followers that count as current but are slightly behind. Lag is measured against the leader.
    let is_behind = |r: &&Replica| r.state != "current" || (!r.leader && r.lag_entries > 0);
    for r in shard.replicas.iter().filter(is_behind) {
        let lag = show_lag(r.lag_entries, Some(r.lag_bytes), Some(r.lag_us));
        let behind = if lag.is_empty() { lag } else { format!(", {lag} behind") };
        notes.push(format!("{} {}{behind}", name(r), r.state));
    }
    notes.join("; ")
}

/// Returns the line of `stream info` and `kv info` for a stream with mirrored durability.
pub(crate) fn durability(spec: &crate::client::proto::StreamSpec, is_lowered: bool) -> Option<(&'static str, String)> {
    let text = if is_lowered {
        format!("lowered to quorum; mirrored again when {} has caught up", spec.standby)
    } else {
        format!("mirrored to {}", spec.standby)
    };
    spec.is_mirrored().then_some(("durability", text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn totals_of_an_unreachable_stream_are_unknown() {
        let mut stream = Stream::default();
        stream.set_state(StreamState::Active);
        stream.shards = vec![Shard::default(); 2];
        assert!(pairs(&stream, &Roles::default()).contains(&("messages", "unknown".to_owned())));
        stream.shards[0].message_ids = Some(0);
        assert_eq!(show_total(&stream).0, "at least 0");
        stream.shards[1].message_ids = Some(0);
        assert_eq!(show_total(&stream), ("0".to_owned(), "0 B".to_owned()));
    }
}
