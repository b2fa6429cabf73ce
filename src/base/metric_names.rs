//! Every metric, in one table: name, kind, unit, labels, help. `docs/reference/metrics.md` is generated from it, and a
//! test checks that every emitted metric is listed here and every listed one is emitted.
//!
//! Names follow `<area>_<noun>_<unit>[_total]`: areas are those of the module map, counters and only counters end in
//! `_total`, and a counter of things needs no unit. Labels are from closed sets only: never a stream, a subject or an
//! address.

use std::fmt::Write as _;

/// The kind of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Counter,
    Gauge,
    Histogram,
}

impl Kind {
    /// As written in the reference.
    pub fn as_str(self) -> &'static str {
        match self {
            Kind::Counter => "counter",
            Kind::Gauge => "gauge",
            Kind::Histogram => "histogram",
        }
    }
}

/// One metric.
#[derive(Debug, Clone, Copy)]
pub struct Metric {
    pub name: &'static str,
    /// The name of its constant in the code.
    pub constant: &'static str,
    pub kind: Kind,
    /// "bytes", "seconds", "messages" …: the last part of the name (before `_total`).
    pub unit: &'static str,
    pub labels: &'static [&'static str],
    pub help: &'static str,
}

macro_rules! metric_table {
    ($($constant:ident = $name:literal, $kind:ident, $unit:literal, [$($label:literal),*], $help:literal;)*) => {
        $(#[doc = $help] pub const $constant: &str = $name;)*

        /// Every metric.
        pub const ALL: &[Metric] = &[$(Metric {
            name: $name,
            constant: stringify!($constant),
            kind: Kind::$kind,
            unit: $unit,
            labels: &[$($label),*],
            help: $help,
        }),*];
    };
}

// Add a line here, use the constant, and run `cargo test --workspace --test house docs_sync` with UPDATE_DOCS=1.
metric_table! {
    API_REQUESTS_TOTAL = "api_requests_total", Counter, "requests", ["method", "code"],
        "gRPC requests ended (for a session: when it ends), by method and gRPC status code.";
    API_REQUEST_DURATION_SECONDS = "api_request_duration_seconds", Histogram, "seconds", ["method"],
        "Time from a gRPC request's arrival to the head of its response: for a unary call, its answer; for a session, its opening.";
    API_OPEN_SESSIONS = "api_open_sessions", Gauge, "sessions", ["kind"],
        "Sessions open now, by kind: publish, read.";
    API_OPEN_REQUESTS = "api_open_requests", Gauge, "requests", ["method"],
        "gRPC requests and sessions open now.";
    BROKER_PUBLISHES_TOTAL = "broker_publishes_total", Counter, "publishes", ["outcome", "reason"],
        "Batches (of a session, or a unary publish's for one shard) by outcome: stored, duplicate, refused; for the refused the reason word of the errors' reference, else none.";
    BROKER_PUBLISHED_MESSAGES_TOTAL = "broker_published_messages_total", Counter, "messages", [],
        "Messages stored.";
    BROKER_PUBLISHED_BYTES_TOTAL = "broker_published_bytes_total", Counter, "bytes", [],
        "Bytes of stored batches, as encoded by their producers.";
    BROKER_READ_MESSAGES_TOTAL = "broker_read_messages_total", Counter, "messages", [],
        "Messages handed to clients, in sessions and in answers.";
    BROKER_READ_BYTES_TOTAL = "broker_read_bytes_total", Counter, "bytes", [],
        "Bytes of batches and messages handed to clients.";
    BROKER_CONSUMER_ACK_SECONDS = "broker_consumer_ack_seconds", Histogram, "seconds", [],
        "Time from the last delivery of a message to its ack, of all consumers whose shards the node leads; `mainstem consumer info` tells it of each.";
    BROKER_PUBLISH_DURATION_SECONDS = "broker_publish_duration_seconds", Histogram, "seconds", [],
        "Time from a batch's arrival at its shard to its outcome.";
    BROKER_ENTRY_BYTES = "broker_entry_bytes", Histogram, "bytes", [],
        "Bytes of the batches in one log entry.";
    BROKER_ENTRY_ITEMS = "broker_entry_items", Histogram, "items", [],
        "Batches in one log entry.";
    BROKER_EXPIRY_RUNS_TOTAL = "broker_expiry_runs_total", Counter, "runs", [],
        "Times that a shard's messages, ids or producers were removed because of their age.";
    RAFT_PROPOSALS_TOTAL = "raft_proposals_total", Counter, "proposals", [],
        "Entries proposed to this node's groups.";
    RAFT_APPLY_DURATION_SECONDS = "raft_apply_duration_seconds", Histogram, "seconds", [],
        "Time to apply as many committed entries of one group as were at hand.";
    RAFT_HELD_GROUPS = "raft_held_groups", Gauge, "groups", [],
        "Groups that have a replica on this node.";
    RAFT_LED_GROUPS = "raft_led_groups", Gauge, "groups", [],
        "Groups that this node leads.";
    RAFT_LEADERLESS_GROUPS = "raft_leaderless_groups", Gauge, "groups", [],
        "Groups that have a replica on this node, which knows of no leader. To be alerted on when it lasts.";
    RAFT_NO_QUORUM_GROUPS = "raft_no_quorum_groups", Gauge, "groups", [],
        "Groups led here whose leader no quorum has answered for a second: nothing can be published. To be alerted on when it lasts.";
    RAFT_UNDER_REPLICATED_GROUPS = "raft_under_replicated_groups", Gauge, "groups", [],
        "Groups led here of which a voter does not answer, or lacks more than what was published a moment ago. To be alerted on when it lasts.";
    RAFT_REPLICA_LAG_ENTRIES = "raft_replica_lag_entries", Gauge, "entries", [],
        "What the replica that is furthest behind lacks, of all groups led here.";
    RAFT_LOG_ENTRIES = "raft_log_entries", Gauge, "entries", [],
        "Entries in the logs of this node's replicas. Those that are stored in the state and that no replica lacks are purged.";
    RAFT_LEADER_CHANGES_TOTAL = "raft_leader_changes_total", Counter, "changes", [],
        "Leaders that this node's replicas have learned of after their first: each is another leader, or the same one of a later term.";
    RAFT_PEER_SESSIONS = "raft_peer_sessions", Gauge, "sessions", [],
        "Sessions to other nodes that this node has made and that live: one for each node, if all is well.";
    RAFT_PEER_SENT_BYTES_TOTAL = "raft_peer_sent_bytes_total", Counter, "bytes", [],
        "About how many bytes were sent to other nodes on sessions: log entries, heartbeats, votes, calls, and answers to them. Snapshots are apart.";
    RAFT_PEER_RECEIVED_BYTES_TOTAL = "raft_peer_received_bytes_total", Counter, "bytes", [],
        "Bytes received from other nodes on sessions.";
    RAFT_PEER_UNANSWERED_BYTES = "raft_peer_unanswered_bytes", Gauge, "bytes", [],
        "Bytes that other nodes have not answered yet.";
    RAFT_PEER_CALLS_TOTAL = "raft_peer_calls_total", Counter, "calls", ["outcome"],
        "Calls of other nodes (heartbeats, votes, publishes and reads passed on, reports), by outcome: answered; lost: the session ended; given_up: nobody waited any more.";
    RAFT_PEER_ROUND_TRIP_SECONDS = "raft_peer_round_trip_seconds", Histogram, "seconds", [],
        "Time from a heartbeat or vote to its answer: the round trip to another node, and what either side was busy with.";
    RAFT_SNAPSHOT_SENT_BYTES_TOTAL = "raft_snapshot_sent_bytes_total", Counter, "bytes", [],
        "Bytes of snapshots sent to replicas that the log could not catch up.";
    RAFT_SNAPSHOT_RECEIVED_BYTES_TOTAL = "raft_snapshot_received_bytes_total", Counter, "bytes", [],
        "Bytes of snapshots received.";
    RAFT_SNAPSHOT_REUSED_BYTES_TOTAL = "raft_snapshot_reused_bytes_total", Counter, "bytes", [],
        "Bytes of snapshots that did not travel because this node had them already.";
    RAFT_SNAPSHOT_RUNNING_TRANSFERS = "raft_snapshot_running_transfers", Gauge, "transfers", ["way"],
        "Snapshots that travel now, by way: `sent` or `received`.";
    RAFT_SNAPSHOT_INSTALLS_TOTAL = "raft_snapshot_installs_total", Counter, "installs", [],
        "Snapshots sent from here that were installed.";
    RAFT_SNAPSHOT_FAILURES_TOTAL = "raft_snapshot_failures_total", Counter, "failures", [],
        "Snapshots that were not received to their end, or not installed.";
    NODE_CLIENT_CONNECTIONS = "node_client_connections", Gauge, "connections", [],
        "Client connections open now.";
    NODE_CONNECTION_REFUSALS_TOTAL = "node_connection_refusals_total", Counter, "refusals", [],
        "Client connections closed at once because as many as allowed were open.";
    NODE_ALARM_STATE = "node_alarm_state", Gauge, "state", ["alarm"],
        "1 while an alarm of this name is on, else 0.";
    NODE_READY_STATE = "node_ready_state", Gauge, "state", [],
        "1 while the node is ready to serve, else 0.";
    GATEWAY_CERTIFICATE_EXPIRY_SECONDS = "gateway_certificate_expiry_seconds", Gauge, "seconds", [],
        "When the certificate for other clusters expires, in seconds since the Unix epoch; absent without one.";
    GATEWAY_WANTED_LINKS = "gateway_wanted_links", Gauge, "links", [],
        "Links to other clusters that this node should have: those with an address, and not paused.";
    GATEWAY_OPEN_LINKS = "gateway_open_links", Gauge, "links", [],
        "Links to other clusters that are up. Alert if they are fewer than the wanted ones.";
    MIRROR_BEHIND_SECONDS = "gateway_mirror_behind_seconds", Gauge, "seconds", ["stream"],
        "For each mirror whose shards this node follows: how far it is behind its origin, or for how long that has not been heard. Infinite \
         for a stream that was taken over, or has a source that cannot be read. To be alerted on.";
    SOURCE_MISSING_MESSAGES = "gateway_source_missing_messages", Gauge, "messages", ["stream"],
        "For each stream whose sources this node gathers: messages of the sources that were not looked at yet.";
    GATEWAY_FORWARDED_REQUESTS_TOTAL = "gateway_forwarded_requests_total", Counter, "requests", [],
        "Requests and sessions of clients that this node has forwarded to other clusters.";
    NODE_START_TIME_SECONDS = "node_start_time_seconds", Gauge, "seconds", [],
        "When the node started, in seconds since the Unix epoch.";
    NODE_CERTIFICATE_EXPIRY_SECONDS = "node_certificate_expiry_seconds", Gauge, "seconds", [],
        "When the node's TLS certificate expires, in seconds since the Unix epoch; absent without TLS. To be alerted on some days before.";
    NODE_CLOCK_DISAGREEMENT_SECONDS = "node_clock_disagreement_seconds", Gauge, "seconds", [],
        "How far the wall clock is ahead of the time that this node has kept since its start (negative: behind).";
    NODE_CLOCK_OFF_SECONDS = "node_clock_off_seconds", Gauge, "seconds", [],
        "How far this node's time is ahead of the other nodes' (negative: behind); 0 while it agrees with them. From 30 s on nothing expires on what the node leads, and messages are stamped by the others' time.";
    NODE_STORED_STREAMS = "node_stored_streams", Gauge, "streams", [],
        "Streams this node holds.";
    NODE_STORED_MESSAGES = "node_stored_messages", Gauge, "messages", [],
        "Messages this node holds, over all shards.";
    NODE_STORED_BYTES = "node_stored_bytes", Gauge, "bytes", [],
        "Bytes of messages this node holds, over all shards, before compression.";
    NODE_DISK_USED_BYTES = "node_disk_used_bytes", Gauge, "bytes", [],
        "Bytes the data directory occupies.";
    NODE_DISK_FREE_BYTES = "node_disk_free_bytes", Gauge, "bytes", [],
        "Bytes free on the file system of the data directory.";
    STORAGE_SYNC_SECONDS = "storage_sync_seconds", Histogram, "seconds", [],
        "Time that one synced write of the log took. What publishing waits for first.";
    STORAGE_COMMIT_BYTES = "storage_commit_bytes", Histogram, "bytes", [],
        "Bytes in one synced write of the log.";
    STORAGE_COMMIT_REQUESTS = "storage_commit_requests", Histogram, "requests", [],
        "Requests in one synced write of the log.";
    STORAGE_COMMIT_WAIT_SECONDS = "storage_commit_wait_seconds", Histogram, "seconds", [],
        "Time that the oldest request of a synced write waited before it began.";
    STORAGE_COMMIT_QUEUE_BYTES = "storage_commit_queue_bytes", Gauge, "bytes", [],
        "Bytes that wait to be written to the log.";
    STORAGE_STATE_WRITE_BYTES_TOTAL = "storage_state_write_bytes_total", Counter, "bytes", [],
        "Bytes written to state/, before compression and compaction.";
    STORAGE_STATE_FLUSH_SECONDS = "storage_state_flush_seconds", Histogram, "seconds", [],
        "Time that one flush of state/ took.";
    STORAGE_SPACE_FREE_BYTES = "storage_space_free_bytes", Gauge, "bytes", [],
        "Bytes free on the file system of the data directory, as last measured.";
    STORAGE_SPACE_HELD_BYTES = "storage_space_held_bytes", Gauge, "bytes", [],
        "Bytes that log/ and state/ occupy.";
    STORAGE_SPACE_LIVE_BYTES = "storage_space_live_bytes", Gauge, "bytes", [],
        "How many of these are in use, about; the rest is reclaimed.";
    STORAGE_SPACE_LOW = "storage_space_low", Gauge, "state", [],
        "1 while publishes are refused for want of space, else 0. To be alerted on.";
    STORAGE_BLOB_GARBAGE_BYTES = "storage_blob_garbage_bytes", Gauge, "bytes", [],
        "Bytes in blob files whose messages were removed.";
    STORAGE_RECLAIM_PASSES_TOTAL = "storage_reclaim_passes_total", Counter, "passes", [],
        "Times that such bytes were given back.";
    STORAGE_DAMAGE_FOUND_TOTAL = "storage_damage_found_total", Counter, "records", ["area"],
        "Stored records that failed their check, by where: `log` or `state`.";
    STORAGE_POISONED = "storage_poisoned", Gauge, "state", [],
        "1 when a write or sync has failed and the node stops, else 0.";
    BASE_BUDGET_USED_BYTES = "base_budget_used_bytes", Gauge, "bytes", ["budget"],
        "Bytes taken of a memory budget.";
    BASE_BUDGET_LIMIT_BYTES = "base_budget_limit_bytes", Gauge, "bytes", ["budget"],
        "The size of a memory budget.";
    BASE_BUDGET_REFUSALS_TOTAL = "base_budget_refusals_total", Counter, "refusals", ["budget"],
        "Requests refused because a memory budget was used up.";
    BASE_MAILBOX_DEPTH_ITEMS = "base_mailbox_depth_items", Gauge, "items", ["mailbox"],
        "Items waiting in mailboxes of this name.";
    BASE_MAILBOX_REFUSALS_TOTAL = "base_mailbox_refusals_total", Counter, "refusals", ["mailbox"],
        "Items refused because a mailbox was full.";
    BASE_TASK_FAILURES_TOTAL = "base_task_failures_total", Counter, "failures", [],
        "Tasks that panicked, or ended though they must not.";
}

/// The prefix of each name where metrics are served; without it they have their former names.
pub const PREFIX: &str = "mainstem_";

/// Gauges that are absent until their value is known: 0 would be wrong, and could trigger an alert.
const UNKNOWN_AT_FIRST: [&str; 5] = [
    GATEWAY_CERTIFICATE_EXPIRY_SECONDS,
    NODE_START_TIME_SECONDS,
    NODE_CERTIFICATE_EXPIRY_SECONDS,
    NODE_DISK_FREE_BYTES,
    STORAGE_SPACE_FREE_BYTES,
];

/// Metrics with one label whose values are known in advance.
const KNOWN_LABELS: [(&str, &str, &[&str]); 5] = [
    (API_OPEN_SESSIONS, "kind", &["publish", "read"]),
    (BASE_MAILBOX_DEPTH_ITEMS, "mailbox", &["ingest"]),
    (BASE_MAILBOX_REFUSALS_TOTAL, "mailbox", &["ingest"]),
    (RAFT_SNAPSHOT_RUNNING_TRANSFERS, "way", &["sent", "received"]),
    (STORAGE_DAMAGE_FOUND_TOTAL, "area", &["log", "state"]),
];

/// Registers kind, unit and help of every metric with the installed recorder, and creates all series whose labels are
/// known. So a rate is right from its first step, and an alert on an absent series is meaningful.
pub fn describe_all() {
    for metric in ALL {
        match metric.kind {
            Kind::Counter => {
                metrics::describe_counter!(metric.name, metric.help);
                if metric.labels.is_empty() {
                    metrics::counter!(metric.name).absolute(0);
                }
            }
            Kind::Gauge => {
                metrics::describe_gauge!(metric.name, metric.help);
                if metric.labels.is_empty() && !UNKNOWN_AT_FIRST.contains(&metric.name) {
                    metrics::gauge!(metric.name).set(0.0);
                }
            }
            Kind::Histogram => metrics::describe_histogram!(metric.name, metric.help),
        }
    }
    for (name, label, values) in KNOWN_LABELS {
        for value in values {
            match name.ends_with("_total") {
                true => metrics::counter!(name, label => *value).absolute(0),
                false => metrics::gauge!(name, label => *value).set(0.0),
            }
        }
    }
}

/// The reference page: `docs/reference/metrics.md`.
pub fn reference() -> String {
    let mut page = String::from(
        "# Metrics\n\n\
         Served in the Prometheus text format at `/metrics` of the Prometheus listener (`--prometheus-listen-on`); where \
         none is given, of the monitor listener.\n\n\
         Names follow `mainstem_<area>_<noun>_<unit>[_total]`. Each metric is also served under its former name, which is the same \
         without `mainstem_`: use the new one. Labels come from closed sets: no metric has a label for a subject or \
         an address, and only those of mirrors and sources have one for a stream.\n\n\
         <!-- Made from src/base/metric_names.rs; `UPDATE_DOCS=1 cargo test --workspace --test house docs_sync` writes it again. -->\n\n\
         | name | kind | unit | labels | what |\n|---|---|---|---|---|\n",
    );
    let mut metrics: Vec<_> = ALL.iter().collect();
    metrics.sort_by_key(|metric| metric.name);
    for Metric {
        name,
        kind,
        unit,
        labels,
        help,
        constant: _,
    } in metrics
    {
        let labels: Vec<_> = labels.iter().map(|label| format!("`{label}`")).collect();
        writeln!(
            page,
            "| `{PREFIX}{name}` | {} | {unit} | {} | {help} |",
            kind.as_str(),
            labels.join(", ")
        )
        .expect("a string takes any text");
    }
    page
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    const AREAS: [&str; 10] = [
        "api", "base", "broker", "control", "gateway", "machine", "monitor", "node", "raft", "storage",
    ];

    /// Named before this rule existed.
    const WITHOUT_UNIT: [&str; 3] = [STORAGE_SPACE_LOW, STORAGE_POISONED, STORAGE_DAMAGE_FOUND_TOTAL];

    #[test]
    fn names_follow_the_rule() {
        let mut seen = BTreeSet::new();
        for metric in ALL {
            let name = metric.name;
            assert!(seen.insert(name), "{name} is there twice");
            let (area, _) = name.split_once('_').expect("a name has parts");
            assert!(AREAS.contains(&area), "{name}: unknown area");
            assert!(
                name.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_'),
                "{name}: characters"
            );
            assert_eq!(
                name.ends_with("_total"),
                metric.kind == Kind::Counter,
                "{name}: _total is for counters"
            );
            let stem = name.strip_suffix("_total").unwrap_or(name);
            assert!(
                stem.ends_with(&format!("_{}", metric.unit)) || WITHOUT_UNIT.contains(&name),
                "{name}: must end in its unit {}",
                metric.unit
            );
            assert!(metric.help.ends_with('.'), "{name}: help is a sentence");
            assert!(!metric.help.contains('|'), "{name}: help is a cell of a table");
        }
    }
}
