//! Definitions of all metrics. `docs/reference/metrics.md` is generated from this table, and a test checks that it
//! lists exactly the metrics that are emitted.
//!
//! Names have the form `mainstem_<area>_<noun>_<unit>[_total]`. The area is a module or a feature. Counters, and only counters,
//! end in `_total`. In [`ALL`], label values must come from a small fixed set, never from subjects or addresses, and only the
//! mirror and source metrics are labelled by stream. [`PER_STREAM`] has the metrics of single streams and consumers.

use std::fmt::Write as _;

/// The kind of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Counter,
    Gauge,
    Histogram,
}

impl Kind {
    /// Returns the name used in the reference page.
    pub fn as_str(self) -> &'static str {
        match self {
            Kind::Counter => "counter",
            Kind::Gauge => "gauge",
            Kind::Histogram => "histogram",
        }
    }
}

/// The definition of a metric.
#[derive(Debug, Clone, Copy)]
pub struct Metric {
    pub name: &'static str,
    /// Name of the Rust constant.
    pub constant: &'static str,
    pub kind: Kind,
    /// The last part of the name before `_total`, such as "bytes", "seconds" or "messages".
    pub unit: &'static str,
    pub labels: &'static [&'static str],
    pub help: &'static str,
}

macro_rules! metric_table {
    (
        $(#[$doc:meta])* $table:ident:
        $($constant:ident = $name:literal, $kind:ident, $unit:literal, [$($label:literal),*], $help:literal;)*
    ) => {
        $(#[doc = $help] pub const $constant: &str = concat!("mainstem_", $name);)*

        $(#[$doc])*
        pub const $table: &[Metric] = &[$(Metric {
            name: $constant,
            constant: stringify!($constant),
            kind: Kind::$kind,
            unit: $unit,
            labels: &[$($label),*],
            help: $help,
        }),*];
    };
}

// To add a metric, define it here, use its constant, and run
// `UPDATE_DOCS=1 cargo test --workspace --test conventions docs_sync`.
metric_table! {
    /// The metrics at `/metrics`.
    ALL:
    API_REQUESTS_TOTAL = "api_requests_total", Counter, "requests", ["method", "code"],
        "Completed gRPC requests, by method and status code. A session counts when it ends.";
    API_REQUEST_DURATION_SECONDS = "api_request_duration_seconds", Histogram, "seconds", ["method"],
        "Time from the arrival of a gRPC request to its response headers. For a session, this is the time to open it.";
    API_OPEN_SESSIONS = "api_open_sessions", Gauge, "sessions", ["kind"],
        "Open sessions, by kind: `publish` or `read`.";
    API_OPEN_REQUESTS = "api_open_requests", Gauge, "requests", ["method"],
        "gRPC requests and sessions in progress.";
    BROKER_PUBLISHES_TOTAL = "broker_publishes_total", Counter, "publishes", ["outcome", "reason"],
        "Published batches, by outcome: `stored`, `duplicate` or `refused`. A unary publish counts once per shard. \
         `reason` is the error reason of a rejected batch, and `none` otherwise.";
    BROKER_PUBLISHED_MESSAGES_TOTAL = "broker_published_messages_total", Counter, "messages", [],
        "Messages stored.";
    BROKER_PUBLISHED_BYTES_TOTAL = "broker_published_bytes_total", Counter, "bytes", [],
        "Bytes of stored batches, as encoded by their producers.";
    BROKER_READ_MESSAGES_TOTAL = "broker_read_messages_total", Counter, "messages", [],
        "Messages sent to clients, in sessions and in unary responses.";
    BROKER_READ_BYTES_TOTAL = "broker_read_bytes_total", Counter, "bytes", [],
        "Bytes of batches and messages sent to clients.";
    BROKER_CONSUMER_ACK_SECONDS = "broker_consumer_ack_seconds", Histogram, "seconds", [],
        "Time from the last delivery of a message to its ack, over all consumers on shards that this node leads. \
         `mainstem consumer info` shows it per consumer.";
    BROKER_PUBLISH_DURATION_SECONDS = "broker_publish_duration_seconds", Histogram, "seconds", [],
        "Time from the arrival of a batch at its shard until its outcome is known.";
    BROKER_ENTRY_BYTES = "broker_entry_bytes", Histogram, "bytes", [],
        "Total size of the batches in a Raft log entry.";
    BROKER_ENTRY_ITEMS = "broker_entry_items", Histogram, "items", [],
        "Number of batches in a Raft log entry.";
    BROKER_EXPIRY_RUNS_TOTAL = "broker_expiry_runs_total", Counter, "runs", [],
        "Expiry runs that removed messages, message IDs or producers from a shard because of their age.";
    RAFT_PROPOSALS_TOTAL = "raft_proposals_total", Counter, "proposals", [],
        "Entries proposed to the Raft groups on this node.";
    RAFT_APPLY_DURATION_SECONDS = "raft_apply_duration_seconds", Histogram, "seconds", [],
        "Time to apply one batch of committed entries of a Raft group.";
    RAFT_HELD_GROUPS = "raft_held_groups", Gauge, "groups", [],
        "Raft groups that have a replica on this node.";
    RAFT_LED_GROUPS = "raft_led_groups", Gauge, "groups", [],
        "Raft groups that this node leads.";
    RAFT_LEADERLESS_GROUPS = "raft_leaderless_groups", Gauge, "groups", [],
        "Raft groups whose replica on this node has no known leader.";
    RAFT_NO_QUORUM_GROUPS = "raft_no_quorum_groups", Gauge, "groups", [],
        "Raft groups led by this node in which no quorum has responded for one second. They cannot accept publishes.";
    RAFT_UNDER_REPLICATED_GROUPS = "raft_under_replicated_groups", Gauge, "groups", [],
        "Raft groups led by this node in which a voter is unresponsive or is lagging by more than the most recent \
         publishes.";
    RAFT_REPLICA_LAG_ENTRIES = "raft_replica_lag_entries", Gauge, "entries", [],
        "Lag of the slowest replica, over all Raft groups that this node leads.";
    RAFT_LOG_ENTRIES = "raft_log_entries", Gauge, "entries", [],
        "Entries in the Raft logs on this node. An entry is purged once it is in the flushed state and no replica \
         needs it.";
    RAFT_LEADER_CHANGES_TOTAL = "raft_leader_changes_total", Counter, "changes", [],
        "Leader changes seen by this node's replicas, excluding the first leader. A re-election of the same leader \
         in a new term also counts.";
    RAFT_PEER_SESSIONS = "raft_peer_sessions", Gauge, "sessions", [],
        "Open sessions from this node to its peers. A healthy node has one per peer.";
    RAFT_PEER_SENT_BYTES_TOTAL = "raft_peer_sent_bytes_total", Counter, "bytes", [],
        "Approximate bytes sent on peer sessions: log entries, heartbeats, votes, calls and responses. Excludes \
         snapshots.";
    RAFT_PEER_RECEIVED_BYTES_TOTAL = "raft_peer_received_bytes_total", Counter, "bytes", [],
        "Bytes received on peer sessions.";
    RAFT_PEER_UNANSWERED_BYTES = "raft_peer_unanswered_bytes", Gauge, "bytes", [],
        "Bytes sent to peers for which no response has arrived yet.";
    RAFT_PEER_CALLS_TOTAL = "raft_peer_calls_total", Counter, "calls", ["outcome"],
        "Calls to peers (heartbeats, votes, forwarded publishes and reads, reports), by outcome: `answered`, `lost` \
         (the session ended) or `given_up` (the caller stopped waiting).";
    RAFT_PEER_ROUND_TRIP_SECONDS = "raft_peer_round_trip_seconds", Histogram, "seconds", [],
        "Time from sending a heartbeat or vote to receiving the response. Includes queueing on both nodes.";
    RAFT_SNAPSHOT_SENT_BYTES_TOTAL = "raft_snapshot_sent_bytes_total", Counter, "bytes", [],
        "Snapshot bytes sent to replicas that could not catch up from the log.";
    RAFT_SNAPSHOT_RECEIVED_BYTES_TOTAL = "raft_snapshot_received_bytes_total", Counter, "bytes", [],
        "Snapshot bytes received.";
    RAFT_SNAPSHOT_REUSED_BYTES_TOTAL = "raft_snapshot_reused_bytes_total", Counter, "bytes", [],
        "Snapshot bytes that were not transferred because this node already had them.";
    RAFT_SNAPSHOT_RUNNING_TRANSFERS = "raft_snapshot_running_transfers", Gauge, "transfers", ["way"],
        "Snapshot transfers in progress, by direction: `sent` or `received`.";
    RAFT_SNAPSHOT_INSTALLS_TOTAL = "raft_snapshot_installs_total", Counter, "installs", [],
        "Snapshots sent by this node that the receiver installed.";
    RAFT_SNAPSHOT_FAILURES_TOTAL = "raft_snapshot_failures_total", Counter, "failures", [],
        "Snapshots that failed during transfer or installation.";
    KAFKA_OPEN_CONNECTIONS = "kafka_open_connections", Gauge, "connections", [],
        "Connected Kafka clients.";
    KAFKA_REJECTED_CONNECTIONS_TOTAL = "kafka_rejected_connections_total", Counter, "connections", [],
        "Kafka connections that were closed because of `kafka.connections_max`.";
    KAFKA_ERRORS_TOTAL = "kafka_errors_total", Counter, "errors", ["error"],
        "Failures of Kafka producers and consumers, by Kafka's error name. Rebalances and unknown topics are not counted.";
    NATS_OPEN_CONNECTIONS = "nats_open_connections", Gauge, "connections", [],
        "Connected NATS clients.";
    NATS_SLOW_CONSUMERS_TOTAL = "nats_slow_consumers_total", Counter, "consumers", [],
        "NATS clients that were disconnected because they read too slowly.";
    NATS_ADVISORY_RETRIES_TOTAL = "nats_advisory_retries_total", Counter, "retries", [],
        "Failed attempts to store queued advisories, for example because their stream is full, unavailable or a mirror.";
    NATS_DROPPED_EVENTS_TOTAL = "nats_dropped_events_total", Counter, "events", [],
        "Advisories and republished messages that were dropped because a queue was full or a stream rejected them.";
    NATS_DROPPED_MESSAGES_TOTAL = "nats_dropped_messages_total", Counter, "messages", [],
        "Core NATS messages that were dropped because the queue to another node or cluster was full.";
    NATS_REJECTED_PUBLISHES_TOTAL = "nats_rejected_publishes_total", Counter, "publishes", [],
        "NATS publishes to a stream that failed, including those that requested no ack.";
    NATS_UNSTORED_MESSAGES_TOTAL = "nats_unstored_messages_total", Counter, "messages", [],
        "NATS publishes to a stream that failed without the publisher's knowledge, because they requested no ack.";
    NODE_CLIENT_CONNECTIONS = "node_client_connections", Gauge, "connections", [],
        "Open client connections.";
    NODE_CONNECTION_REFUSALS_TOTAL = "node_connection_refusals_total", Counter, "refusals", [],
        "Client connections rejected because `limits.connections_max` was reached.";
    NODE_ALARM_STATE = "node_alarm_state", Gauge, "state", ["alarm"],
        "1 while the alarm is active, otherwise 0.";
    NODE_READY_STATE = "node_ready_state", Gauge, "state", [],
        "1 while the node is ready to serve requests, otherwise 0.";
    GATEWAY_CERTIFICATE_EXPIRY_SECONDS = "gateway_certificate_expiry_seconds", Gauge, "seconds", [],
        "Expiry time of the certificate for links to other clusters, in seconds since the Unix epoch. Absent if \
         there is no certificate.";
    GATEWAY_WANTED_LINKS = "gateway_wanted_links", Gauge, "links", [],
        "Links to other clusters that should be connected, because they have an address and are not paused.";
    GATEWAY_OPEN_LINKS = "gateway_open_links", Gauge, "links", [],
        "Links to other clusters that are connected.";
    MIRROR_BEHIND_SECONDS = "gateway_mirror_behind_seconds", Gauge, "seconds", ["stream"],
        "For each mirror that this node replicates: its lag behind the origin, or the time since the origin last \
         responded. Infinite if another cluster has taken over the stream, or if a source cannot be read.";
    SOURCE_MISSING_MESSAGES = "gateway_source_missing_messages", Gauge, "messages", ["stream"],
        "For each stream whose sources this node reads: the number of source messages that have not been processed \
         yet.";
    GATEWAY_FORWARDED_REQUESTS_TOTAL = "gateway_forwarded_requests_total", Counter, "requests", [],
        "Client requests and sessions that this node has forwarded to other clusters.";
    NODE_START_TIME_SECONDS = "node_start_time_seconds", Gauge, "seconds", [],
        "Start time of the node, in seconds since the Unix epoch.";
    NODE_CERTIFICATE_EXPIRY_SECONDS = "node_certificate_expiry_seconds", Gauge, "seconds", [],
        "Expiry time of the node's TLS certificate, in seconds since the Unix epoch. Absent without TLS.";
    NODE_CLOCK_DISAGREEMENT_SECONDS = "node_clock_disagreement_seconds", Gauge, "seconds", [],
        "Offset of the wall clock from the time that this node has kept since it started. Positive if the wall clock \
         is ahead.";
    NODE_CLOCK_OFF_SECONDS = "node_clock_off_seconds", Gauge, "seconds", [],
        "Offset of this node's clock from those of its peers: positive if it is ahead, 0 while they agree. At 30 \
         seconds or more, the node suspends expiry on the shards that it leads and uses its peers' time for \
         timestamps.";
    NODE_STORED_STREAMS = "node_stored_streams", Gauge, "streams", [],
        "Streams stored on this node.";
    NODE_STORED_MESSAGES = "node_stored_messages", Gauge, "messages", [],
        "Messages stored on this node, over all shards.";
    NODE_STORED_BYTES = "node_stored_bytes", Gauge, "bytes", [],
        "Uncompressed size of the messages stored on this node, over all shards.";
    NODE_DISK_USED_BYTES = "node_disk_used_bytes", Gauge, "bytes", [],
        "Disk space used by the data directory.";
    NODE_DISK_FREE_BYTES = "node_disk_free_bytes", Gauge, "bytes", [],
        "Free space on the file system of the data directory.";
    STORAGE_SYNC_SECONDS = "storage_sync_seconds", Histogram, "seconds", [],
        "Time to write and fsync one group commit of the log. Every publish waits for this.";
    STORAGE_COMMIT_BYTES = "storage_commit_bytes", Histogram, "bytes", [],
        "Size of a group commit.";
    STORAGE_COMMIT_REQUESTS = "storage_commit_requests", Histogram, "requests", [],
        "Number of requests in a group commit.";
    STORAGE_COMMIT_WAIT_SECONDS = "storage_commit_wait_seconds", Histogram, "seconds", [],
        "Time that the oldest request in a group commit spent in the queue.";
    STORAGE_COMMIT_QUEUE_BYTES = "storage_commit_queue_bytes", Gauge, "bytes", [],
        "Bytes queued for writing to the log.";
    STORAGE_STATE_WRITE_BYTES_TOTAL = "storage_state_write_bytes_total", Counter, "bytes", [],
        "Bytes written to `state/`, before compression and compaction.";
    STORAGE_STATE_FLUSH_SECONDS = "storage_state_flush_seconds", Histogram, "seconds", [],
        "Duration of a flush of `state/`.";
    STORAGE_SPACE_FREE_BYTES = "storage_space_free_bytes", Gauge, "bytes", [],
        "Free space on the file system of the data directory, at the last measurement.";
    STORAGE_SPACE_HELD_BYTES = "storage_space_held_bytes", Gauge, "bytes", [],
        "Disk space used by `log/`, `state/` and `payload/`.";
    STORAGE_SPACE_LIVE_BYTES = "storage_space_live_bytes", Gauge, "bytes", [],
        "Estimated size of the live data in `log/`, `state/` and `payload/`. The rest can be reclaimed.";
    STORAGE_SPACE_LOW = "storage_space_low", Gauge, "state", [],
        "1 while free disk space is low, otherwise 0. Publishes may still succeed, for example if another node leads \
         the shard.";
    STORAGE_BLOB_GARBAGE_BYTES = "storage_blob_garbage_bytes", Gauge, "bytes", [],
        "Bytes in blob and payload files that belong to deleted messages.";
    STORAGE_RECLAIM_PASSES_TOTAL = "storage_reclaim_passes_total", Counter, "passes", [],
        "Garbage collection passes over the blob or payload files.";
    STORAGE_UNPROTECTED_BYTES = "storage_unprotected_bytes", Gauge, "bytes", ["area"],
        "Bytes in the tables, WALs and manifests of the database `log` or `state` that have no parity yet.";
    STORAGE_DAMAGE_FOUND_TOTAL = "storage_damage_found_total", Counter, "records", ["area"],
        "Corrupt records detected, by database: `log` or `state`.";
    STORAGE_DAMAGED_BATCHES = "storage_damaged_batches", Gauge, "batches", [],
        "Batches that this node cannot read and has not repaired yet.";
    STORAGE_REPAIRED_BATCHES_TOTAL = "storage_repaired_batches_total", Counter, "batches", [],
        "Unreadable batches that were replaced with another replica's copy.";
    STORAGE_TIER_REQUESTS_TOTAL = "storage_tier_requests_total", Counter, "requests", ["action", "result"],
        "Requests to the tier: `read`, `write`, `list` or `delete`, with the result `ok` or `error`.";
    STORAGE_SCRUBBED_BYTES_TOTAL = "storage_scrubbed_bytes_total", Counter, "bytes", [],
        "Bytes that the scrubber and `mainstem cluster verify` have verified.";
    STORAGE_SCRUB_PASSES_TOTAL = "storage_scrub_passes_total", Counter, "passes", [],
        "Completed verifications of all batches and indexes on this node.";
    STORAGE_POISONED = "storage_poisoned", Gauge, "state", [],
        "1 after a failed write or fsync has stopped the store, otherwise 0.";
    BASE_BUDGET_USED_BYTES = "base_budget_used_bytes", Gauge, "bytes", ["budget"],
        "Bytes in use in a memory budget.";
    BASE_BUDGET_LIMIT_BYTES = "base_budget_limit_bytes", Gauge, "bytes", ["budget"],
        "Size of a memory budget.";
    BASE_BUDGET_REFUSALS_TOTAL = "base_budget_refusals_total", Counter, "refusals", ["budget"],
        "Requests rejected because a memory budget was exhausted.";
    BASE_MAILBOX_DEPTH_ITEMS = "base_mailbox_depth_items", Gauge, "items", ["mailbox"],
        "Items waiting in the internal queues with this name.";
    BASE_MAILBOX_REFUSALS_TOTAL = "base_mailbox_refusals_total", Counter, "refusals", ["mailbox"],
        "Items rejected because an internal queue was full.";
    BASE_TASK_FAILURES_TOTAL = "base_task_failures_total", Counter, "failures", [],
        "Background tasks that panicked or exited unexpectedly.";
    ACCESS_DENIALS_TOTAL = "access_denials_total", Counter, "denials", ["action", "enforced"],
        "Requests without the required permission: `publish`, `read`, `consume`, `observe`, `manage`, `operate` or \
         `admin`. `enforced` is `false` if the request was allowed because the cluster is only watched.";
    ACCESS_AUTHENTICATION_FAILURES_TOTAL = "access_authentication_failures_total", Counter, "failures", ["cause"],
        "Requests that failed authentication, by cause: `missing`, `malformed`, `unknown` (includes revoked keys), \
         `expired`, `disabled`, `ambiguous` (a credential matches two users), `token` (any other invalid token) or \
         `throttled` (too many logins wait for a password check).";
    ACCESS_MODE_STATE = "access_mode_state", Gauge, "state", ["mode"],
        "1 for the cluster's access mode (`open`, `watched` or `closed`), and 0 for the other two. Absent until the \
         node has loaded the catalog.";
    ACCESS_EXPOSED_STATE = "access_exposed_state", Gauge, "state", [],
        "1 if the cluster is not closed and this node's client port is reachable from other machines without a client \
         certificate, otherwise 0.";
    QUOTA_THROTTLE_DELAYS_TOTAL = "quota_throttle_delays_total", Counter, "delays", ["quota"],
        "Times that a session was delayed because its user exceeded a quota: `publish_rate` or `read_rate`.";
    QUOTA_REJECTIONS_TOTAL = "quota_rejections_total", Counter, "rejections", ["quota"],
        "Requests rejected because of a quota: `sessions`, `publish_rate`, `read_rate`, `namespace_streams` or \
         `namespace_bytes`.";
    CONTROL_OVERDUE_BACKUPS = "control_overdue_backups", Gauge, "backups", [],
        "Backups whose last successful run is older than their interval plus a tenth of it. Every node reports the \
         same backups.";
    AUDIT_PENDING_EVENTS = "audit_pending_events", Gauge, "events", [],
        "Audit events that are in the catalog and have not been written to the audit stream yet. Every node reports \
         the same queue.";
    CONTROL_ACTIVE_VERSION = "control_active_version", Gauge, "version", [],
        "The active cluster version. Absent until the node has loaded the catalog.";
    CONTROL_SUPPORTED_VERSION = "control_supported_version", Gauge, "version", [],
        "The highest cluster version that this node's binary supports.";
    CONTROL_UPGRADE_HELD_STATE = "control_upgrade_held_state", Gauge, "state", [],
        "1 while an operator holds the cluster at its active version, otherwise 0.";
    CONSOLE_REQUESTS_TOTAL = "console_requests_total", Counter, "requests", ["code"],
        "Completed requests to the web console, by HTTP status code.";
}

metric_table! {
    /// The metrics at `/metrics/streams`. They are rendered for each scrape, and do not pass through the recorder.
    PER_STREAM:
    STREAM_LED_SHARDS = "stream_led_shards", Gauge, "shards", ["stream_namespace", "stream"],
        "Shards of the stream that this node leads.";
    STREAM_STORED_MESSAGES = "stream_stored_messages", Gauge, "messages", ["stream_namespace", "stream"],
        "Retained messages.";
    STREAM_STORED_BYTES = "stream_stored_bytes", Gauge, "bytes", ["stream_namespace", "stream"],
        "Size of the retained messages, not counting replicas.";
    STREAM_OFFLOADED_BYTES = "stream_offloaded_bytes", Gauge, "bytes", ["stream_namespace", "stream"],
        "The part of the retained messages that is in the tier. Absent if the stream has never been tiered.";
    STREAM_OFFLOAD_WAITING_BYTES = "stream_offload_waiting_bytes", Gauge, "bytes", ["stream_namespace", "stream"],
        "Estimated size of the local messages that exceed a local limit. Absent if the stream has never been tiered.";
    STREAM_PUBLISHED_MESSAGES_TOTAL = "stream_published_messages_total", Counter, "messages",
        ["stream_namespace", "stream"],
        "Messages appended while this node was the leader. Includes messages copied from an origin or a source.";
    STREAM_LIMIT_MESSAGES = "stream_limit_messages", Gauge, "messages", ["stream_namespace", "stream"],
        "The stream's `max_messages` times the number of led shards. Absent without that limit.";
    STREAM_LIMIT_BYTES = "stream_limit_bytes", Gauge, "bytes", ["stream_namespace", "stream"],
        "The stream's `max_bytes` times the number of led shards. Absent without that limit.";
    STREAM_MAX_AGE_SECONDS = "stream_max_age_seconds", Gauge, "seconds", ["stream_namespace", "stream"],
        "The stream's `max_age`. Absent without that limit. Aggregate with `max`.";
    STREAM_LIMIT_USAGE_RATIO = "stream_limit_usage_ratio", Gauge, "ratio", ["stream_namespace", "stream", "discard"],
        "How much of `max_messages` or `max_bytes` the fullest shard uses, from 0 to 1. `discard` is `new` if a full \
         shard rejects publishes, and `old` if it deletes messages. Aggregate with `max`.";
    STREAM_OMITTED_STREAMS = "stream_omitted_streams", Gauge, "streams", [],
        "Streams with a shard led by this node that are left out because the page is limited to 1,000 streams.";
    CONSUMER_BACKLOG_MESSAGES = "consumer_backlog_messages", Gauge, "messages",
        ["stream_namespace", "stream", "consumer"],
        "Stored messages that match the consumer's filters and have not been delivered.";
    CONSUMER_UNCOUNTED_MESSAGES = "consumer_uncounted_messages", Gauge, "messages",
        ["stream_namespace", "stream", "consumer"],
        "Undelivered messages that have not been compared with the consumer's filters yet. The backlog may be higher \
         than reported by up to this number.";
    CONSUMER_UNACKNOWLEDGED_MESSAGES = "consumer_unacknowledged_messages", Gauge, "messages",
        ["stream_namespace", "stream", "consumer"],
        "Delivered messages that are waiting for an ack or for redelivery.";
    CONSUMER_DEAD_LETTERS = "consumer_dead_letters", Gauge, "letters", ["stream_namespace", "stream", "consumer"],
        "Dead letters that have not been replayed or dropped.";
    CONSUMER_ACKNOWLEDGED_MESSAGES_TOTAL = "consumer_acknowledged_messages_total", Counter, "messages",
        ["stream_namespace", "stream", "consumer"],
        "Messages acknowledged, and dead letters dropped, while this node was the leader.";
    CONSUMER_REDELIVERED_MESSAGES_TOTAL = "consumer_redelivered_messages_total", Counter, "messages",
        ["stream_namespace", "stream", "consumer"],
        "Deliveries after a message's first attempt, while this node was the leader.";
    CONSUMER_STALLED_SECONDS = "consumer_stalled_seconds", Gauge, "seconds",
        ["stream_namespace", "stream", "consumer"],
        "Longest time for which a shard has had a backlog or unacknowledged messages without any ack, as observed by \
         scrapes. 0 while the consumer is paused. Aggregate with `max`.";
    CONSUMER_OLDEST_PENDING_SECONDS = "consumer_oldest_pending_seconds", Gauge, "seconds",
        ["stream_namespace", "stream", "consumer"],
        "Longest time for which a delivered message has been among the first five unsettled ones of its shard. 0 while \
         the consumer is paused. Aggregate with `max`.";
    CONSUMER_OMITTED_CONSUMERS = "consumer_omitted_consumers", Gauge, "consumers", [],
        "Consumers on shards led by this node that are left out because the page is limited to 1,000 consumers.";
}

/// Gauges that are not exported until their value is known, because an initial value of 0 would be wrong and could
/// trigger an alert.
const UNKNOWN_AT_FIRST: [&str; 7] = [
    CONTROL_ACTIVE_VERSION,
    CONTROL_SUPPORTED_VERSION,
    GATEWAY_CERTIFICATE_EXPIRY_SECONDS,
    NODE_START_TIME_SECONDS,
    NODE_CERTIFICATE_EXPIRY_SECONDS,
    NODE_DISK_FREE_BYTES,
    STORAGE_SPACE_FREE_BYTES,
];

/// Metrics that have a single label, with all possible values of that label.
const KNOWN_LABELS: [(&str, &str, &[&str]); 8] = [
    (
        ACCESS_AUTHENTICATION_FAILURES_TOTAL,
        "cause",
        &[
            "missing",
            "malformed",
            "unknown",
            "expired",
            "disabled",
            "ambiguous",
            "token",
            "throttled",
        ],
    ),
    (QUOTA_THROTTLE_DELAYS_TOTAL, "quota", &["publish_rate", "read_rate"]),
    (
        QUOTA_REJECTIONS_TOTAL,
        "quota",
        &[
            "sessions",
            "publish_rate",
            "read_rate",
            "namespace_streams",
            "namespace_bytes",
        ],
    ),
    (API_OPEN_SESSIONS, "kind", &["publish", "read"]),
    (BASE_MAILBOX_DEPTH_ITEMS, "mailbox", &["ingest"]),
    (BASE_MAILBOX_REFUSALS_TOTAL, "mailbox", &["ingest"]),
    (RAFT_SNAPSHOT_RUNNING_TRANSFERS, "way", &["sent", "received"]),
    (STORAGE_DAMAGE_FOUND_TOTAL, "area", &["log", "state"]),
];

/// Registers every metric with the installed recorder, and creates all series whose labels are known in advance. This
/// makes rates correct from the first increment, and lets alerts treat an absent series as a fault.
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
            if name.ends_with("_total") {
                metrics::counter!(name, label => *value).absolute(0);
            } else {
                metrics::gauge!(name, label => *value).set(0.0);
            }
        }
    }
    for action in [
        "publish", "read", "consume", "observe", "manage", "operate", "backup", "admin",
    ] {
        for enforced in ["true", "false"] {
            metrics::counter!(ACCESS_DENIALS_TOTAL, "action" => action, "enforced" => enforced).absolute(0);
        }
    }
}

/// Generates `docs/reference/metrics.md`.
pub fn reference() -> String {
    let mut page = String::from(
        "# Metrics\n\n\
         Metrics are served in the Prometheus text format at `/metrics` on the Prometheus listener \
         (`--prometheus-listen-on`), or on the monitor listener if there is no Prometheus listener.\n\n\
         Names have the form `mainstem_<area>_<noun>_<unit>[_total]`. No metric is labelled by subject or address. \
         [Alerts](../operate/alerts.md) lists the conditions to alert on.\n\n\
         <!-- Generated from src/core/base/metric_names.rs by `UPDATE_DOCS=1 cargo test --workspace --test conventions docs_sync`. -->\n\n",
    );
    write_table(&mut page, ALL);
    page += "\n## Streams and consumers\n\n\
         These metrics are served at `/metrics/streams`. Each node reports the shards that it \
         leads, so use `sum` over all nodes unless the description says otherwise. Rates stay correct when leaders \
         move, but a sum of gauges can count a shard twice or miss it for one scrape. A shard without a quorum has no \
         gauges, and the audit stream is not listed.\n\n\
         Beyond 1,000 streams or consumers, a node prefers nearly full, active and large streams, and stalled or \
         backlogged consumers. Counting filtered backlogs takes at most 2% of a core, and 500 ms per scrape.\n\n";
    write_table(&mut page, PER_STREAM);
    page
}

fn write_table(page: &mut String, metrics: &[Metric]) {
    *page += "| name | kind and labels | description |\n|---|---|---|\n";
    let mut metrics: Vec<_> = metrics.iter().collect();
    metrics.sort_by_key(|metric| metric.name);
    for Metric {
        name,
        kind,
        labels,
        help,
        ..
    } in metrics
    {
        let labels = String::from_iter(labels.iter().map(|label| format!(", `{label}`")));
        writeln!(page, "| `{name}` | {}{labels} | {help} |", kind.as_str()).expect("writing to a String cannot fail");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    const AREAS: [&str; 18] = [
        "access", "api", "audit", "base", "broker", "console", "consumer", "control", "gateway", "kafka", "machine",
        "monitor", "nats", "node", "quota", "raft", "storage", "stream",
    ];

    /// Released metric names that are exempt from the naming convention, which requires a unit.
    const WITHOUT_UNIT: [&str; 3] = [STORAGE_SPACE_LOW, STORAGE_POISONED, STORAGE_DAMAGE_FOUND_TOTAL];

    #[test]
    fn names_follow_the_rule() {
        let mut seen = BTreeSet::new();
        for metric in ALL.iter().chain(PER_STREAM) {
            let name = metric.name;
            assert!(seen.insert(name), "{name} is defined twice");
            let area = name.split('_').nth(1).expect("a name has parts");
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
            assert!(metric.help.ends_with('.'), "{name}: help must end with a period");
            assert!(!metric.help.contains('|'), "{name}: help must fit in a table cell");
        }
    }
}
