//! All fixed limits, each with its name, value and rationale. The relations between them are checked at compile time.

/// One mebibyte.
pub const MIB: usize = 1 << 20;

/// A fixed limit, as reported by `GetServerInfo` and in docs/reference/limits.md.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limit {
    /// The stable name, which ends with the unit if there is one.
    pub name: &'static str,
    /// The value, in the unit given by the name, or else a count.
    pub value: u64,
    /// A description of the limit, followed by the reason for its value. The reference page has only the first sentence.
    pub why: &'static str,
}

macro_rules! limits {
    ($($(#[$doc:meta])* $constant:ident: $type:ty = $value:expr, $name:literal, $why:literal;)*) => {
        $(
            #[doc = $why]
            pub const $constant: $type = $value;
        )*

        /// All limits, in declaration order.
        pub const LIMITS: &[Limit] = &[
            $(Limit { name: $name, value: $value as u64, why: $why },)*
        ];
    };
}

limits! {
    // ---- messages and batches
    SUBJECT_BYTES_MAX: usize = 2_048, "subject_bytes_max", "Length of a subject or filter. Subjects are keys of the subject index.";
    SHORT_SUBJECT_BYTES_MAX: usize = 255, "short_subject_bytes_max", "Length of a subject in version 1 of the batch \
        format, and of a filter in a grant.";
    KEY_BYTES_MAX: usize = 1_024, "key_bytes_max", "Length of a partition key. The key is stored with every message.";
    MESSAGE_ID_BYTES_MAX: usize = 255, "message_id_bytes_max", "Length of a message ID. The batch format stores the length in one byte.";
    HEADERS_MAX: usize = 64, "headers_max", "Headers per message. Header lookups are linear.";
    HEADER_NAME_BYTES_MAX: usize = 255, "header_name_bytes_max", "Length of a header name. The batch format stores the length in one byte.";
    MESSAGE_BYTES_MAX: usize = 4 * MIB, "message_bytes_max", "Size of a message, which must fit in a batch. Keep \
        larger data in an object store. gRPC clients accept 4 MiB responses by default, so raise that limit to read \
        messages within 1 KiB of the maximum.";
    BATCH_BYTES_MAX: usize = 8 * MIB, "batch_bytes_max", "Size of an encoded batch, which must fit in one gRPC message and one log entry.";
    BATCH_BODY_BYTES_MAX: usize = 16 * MIB, "batch_body_bytes_max", "Size of a batch after decompression. Bounds the memory that one compressed batch can allocate.";
    BATCH_RECORDS_MAX: usize = 100_000, "batch_records_max", "Messages per batch. Bounds the work for one batch regardless of its size.";
    PUBLISH_MESSAGES_MAX: usize = 1_000, "publish_messages_max", "Messages per unary publish. Use a publish session for sustained traffic.";

    // ---- entries and transport
    ENTRY_BYTES_MAX: usize = 12 * MIB, "entry_bytes_max", "Size of a Raft log entry. It holds at least one batch of \
        the maximum size and is replicated in one gRPC message.";
    GRPC_MESSAGE_BYTES_MAX: usize = 16 * MIB, "grpc_message_bytes_max", "Size of a gRPC message that a listener sends or accepts.";
    REQUEST_VALUES_MAX: usize = 200_000, "request_values_max", "Fields and list items per request, apart from the acks of `ConsumeSession`. Bounds the memory for decoding.";
    ENTRY_WORK_MAX: u32 = 24_576, "entry_work_max", "Estimated work at which a log entry stops accepting batches, in \
        units of roughly a microsecond. A message ID counts 1, a subject 2, and a bucket key 10 plus its history.";
    IN_FLIGHT_WORK_MAX: u32 = 65_536, "in_flight_work_max", "Unapplied work at which a shard stops proposing \
        entries, because the other streams in its Raft group queue behind it.";
    BATCH_WORK_MAX: u32 = 150_000, "batch_work_max", "Estimated work above which the producer of a divisible batch is asked to split it.";
    ENTRY_ITEMS_MAX: usize = 8_192, "entry_items_max", "Items per log entry. Bounds the number of responses that applying one entry produces.";
    SESSION_WINDOW_BATCHES_MAX: usize = 64, "session_window_batches_max", "Unacknowledged batches per publish \
        session. It does not exceed the number of responses that a shard caches per producer.";

    // ---- streams
    NAME_BYTES_MAX: usize = 255, "name_bytes_max", "Length of a name. Names are used as storage keys and metric labels.";
    NAMESPACE_BYTES_MAX: usize = 64, "namespace_bytes_max", "Length of a namespace. Namespaces are used as storage keys and metric labels.";
    DESCRIPTION_BYTES_MAX: usize = 4_096, "description_bytes_max", "Length of a description. Every node keeps it in memory.";
    METADATA_PAIRS_MAX: usize = 64, "metadata_pairs_max", "Metadata pairs per stream. Every node keeps them in memory.";
    METADATA_BYTES_MAX: usize = 4_096, "metadata_bytes_max", "Total size of a stream's metadata. Every node keeps it in memory.";
    STREAM_SUBJECTS_MAX: usize = 1_024, "stream_subjects_max", "Subject filters per stream. Each is checked for overlap with the filters of other streams.";
    PER_SUBJECT_MAX: u32 = 1_000, "per_subject_max", "Largest `max_per_subject` setting. Every publish looks up that many earlier messages for each subject.";
    FIRST_SEQUENCE_MAX: u64 = 9_007_199_254_740_992, "first_sequence_max", "Largest first sequence of a stream. JSON numbers are exact up to this value, and sequences cannot overflow.";
    SOURCES_MAX: usize = 16, "sources_max", "Sources per stream. Each shard of a source is read by its own task.";
    READ_FILTERS_MAX: usize = 1_024, "read_filters_max", "Subject filters per read or consumer. Each is matched against every message.";
    FILTERS_BYTES_MAX: usize = 32_768, "filters_bytes_max", "Total length of the subject filters of a stream, consumer or read. They are indexed in memory.";
    STREAMS_MAX: usize = 100_000, "streams_max", "Streams per cluster. Every node keeps the catalog in memory.";
    NODES_MAX: usize = 1_024, "nodes_max", "Nodes per cluster. Every node keeps the catalog in memory.";
    NODES_REMEMBERED_MAX: usize = 16_384, "nodes_remembered_max", "Current and removed nodes together. Removed nodes stay in the catalog so that their IDs are never reused.";
    SHARDS_MAX: u32 = 1_024, "shards_max", "Shards per stream. It is at most a quarter of the hash slots, which keeps shards evenly sized.";
    SLOTS: u32 = 4_096, "slots", "Hash slots per stream. The number can never change, because it determines which shard stores a subject.";
    PARTITION_TOKENS_MAX: usize = 16, "partition_tokens_max", "Subject tokens that a stream can be partitioned by.";
    REPLICAS_MAX: u32 = 7, "replicas_max", "Replicas per shard. Seven replicas tolerate three failures, and more would only add cost.";
    PLACEMENT_ZONES_MAX: usize = 32, "placement_zones_max", "Zones in a placement constraint. Each is compared with the zone of every node.";
    PLACEMENT_TAGS_MAX: usize = 16, "placement_tags_max", "Tags in a placement constraint or on a node. Each is compared with the tags of every node.";
    LABEL_BYTES_MAX: usize = 64, "label_bytes_max", "Length of a zone or tag name.";
    META_VOTERS_MAX: u32 = 5, "meta_voters_max", "Voters in the catalog's Raft group. Five voters tolerate two failures, and all other nodes are learners.";
    REMOTES_MAX: usize = 16, "remotes_max", "Links to other clusters. Every node keeps a connection to each linked cluster.";
    REMOTE_ADDRESSES_MAX: usize = 8, "remote_addresses_max", "Addresses per linked cluster. One reachable address is enough to discover the others.";
    POOL_GROUPS_MAX: u32 = 256, "pool_groups_max", "Raft groups shared by ordinary streams. Each group uses tasks and memory.";
    DEDICATED_GROUPS_PER_NODE_MAX: u32 = 512, "dedicated_groups_per_node_max", "Single-shard Raft groups per node, \
        which host dedicated streams, and streams whose replica count or placement was changed. An idle group uses \
        up to 2 MiB and some CPU time.";
    MAX_AGE_MIN_US: u64 = 100_000, "max_age_min_us", "Smallest age limit (100 ms). With a shorter limit, the leader would propose expiry continuously.";
    DUPLICATE_WINDOW_DEFAULT_US: u64 = 120_000_000, "duplicate_window_default_us", "Default deduplication window (2 minutes).";
    DUPLICATE_WINDOW_MAX_US: u64 = 31_536_000_000_000, "duplicate_window_max_us", "Longest deduplication window (365 days). `duplicate_ids_max` bounds the message IDs in the window.";
    DUPLICATE_IDS_DEFAULT: u32 = 8_000_000, "duplicate_ids_default", "Default number of message IDs that a shard \
        keeps for deduplication. With the default window, it allows 66,666 IDs per second. Each ID uses about 24 \
        bytes of memory.";
    DUPLICATE_IDS_MAX: u32 = 8_000_000, "duplicate_ids_max", "Message IDs that a shard can keep for deduplication. They use about 200 MiB of memory at this limit.";

    // ---- producers
    PRODUCERS_MAX: u32 = 10_000, "producers_max", "Producers that a shard tracks in memory. At the limit, the \
        longest-idle producer is evicted, starting with those that closed their session.";
    PRODUCER_IDLE_US: u64 = 3_600_000_000, "producer_idle_us", "How long after its last batch a producer can still retry that batch (1 hour).";
    PRODUCER_ANSWERS_MAX: usize = 64, "producer_answers_max", "Responses cached per producer and shard, so that a full window of batches can be resent.";

    // ---- consumers
    CONSUMERS_MAX: usize = 20_000, "consumers_max", "Consumers per stream. An idle consumer uses about 1 KB of memory on each replica.";
    ACK_PENDING_DEFAULT: u64 = 10_000, "ack_pending_default", "Default limit on a consumer's unacknowledged messages \
        per shard. It is enough for several clients at full speed.";
    ACK_PENDING_MAX: u64 = 1_000_000, "ack_pending_max", "A consumer's unacknowledged messages per shard, even if `max_ack_pending` is higher. They are tracked in memory.";
    ACK_WAIT_MIN_US: u64 = 1_000, "ack_wait_min_us", "Shortest ack wait or backoff step (1 ms), which is the resolution of timers.";
    ACK_WAIT_DEFAULT_US: u64 = 30_000_000, "ack_wait_default_us", "Default ack wait (30 seconds).";
    DELIVERY_TIME_MIN_US: u64 = 100_000, "delivery_time_min_us", "Time that a message has to reach the application \
        (100 ms), even if its ack wait is shorter. An ack wait below the commit latency would otherwise deliver nothing.";
    DEAD_REASON_BYTES_MAX: usize = 256, "dead_reason_bytes_max", "Length of the reason that a client attaches to a dead letter; longer reasons are truncated.";
    DEAD_REASONS_MAX: usize = 1_000, "dead_reasons_max", "Dead letter reasons that a consumer keeps in memory per shard. Those of the latest messages are kept.";
    BACKOFF_MAX: usize = 256, "backoff_max", "Steps in a consumer's backoff list, which has one ack wait per delivery attempt.";

    // ---- work per log entry
    TRIM_BATCHES_MAX: usize = 4_096, "trim_batches_max", "Stored batches that one log entry scans to delete messages. The next entry continues the scan.";
    TRIM_RECORDS_MAX: usize = 262_144, "trim_records_max", "Stored records that one log entry reads to delete messages. The next entry continues the scan.";
    EXPIRE_SUBJECTS_MAX: usize = 2_048, "expire_subjects_max", "Subjects for which one log entry expires or delivers \
        messages, since each needs index lookups. The next entry continues.";
    TRIM_BYTES_MAX: usize = 64 * MIB, "trim_bytes_max", "Bytes of stored batches that one log entry scans to delete messages.";
    POSTING_OFFSETS_MAX: usize = 1 << 19, "posting_offsets_max", "Messages per record of the subject index. A log entry with more messages on one subject writes several records.";

    // ---- access control
    USERS_MAX: usize = 10_000, "users_max", "Users per cluster. Every node keeps them in memory.";
    ROLES_MAX: usize = 1_000, "roles_max", "Roles per cluster, not counting the built-in roles. Every node keeps them in memory.";
    USER_NAME_BYTES_MAX: usize = 64, "user_name_bytes_max", "Length of a user or role name, not counting the `CLUSTER/` prefix of a user of a linked cluster.";
    USER_ROLES_MAX: usize = 16, "user_roles_max", "Roles per user. Each request is checked against the grants of all of them.";
    GRANTS_MAX: usize = 128, "grants_max", "Grants per user or role, after grants on the same streams are merged. A `PREFIX*` pattern covers many streams with one grant.";
    GRANT_SUBJECTS_MAX: usize = 64, "grant_subjects_max", "Subject filters per grant. Each may be matched against every published message.";
    GRANTS_BYTES_MAX: usize = 16_384, "grants_bytes_max", "Total size of the grants of a user or role. Every node keeps them in memory.";
    CREDENTIALS_MAX: usize = 16, "credentials_max", "API keys, certificate names and token matches per user, including expired ones.";
    CREDENTIAL_TEXT_BYTES_MAX: usize = 255, "credential_text_bytes_max", "Length of a certificate name, of the value of a token match, or of the description of a credential.";
    ISSUERS_MAX: usize = 32, "issuers_max", "Issuers of tokens. They are listed in one response.";
    ISSUER_BYTES_MAX: usize = 49_152, "issuer_bytes_max", "Size of an issuer's settings, and of its keys. Every node keeps them in memory.";
    TOKEN_BYTES_MAX: usize = 16_384, "token_bytes_max", "Length of a token. It is sent with every request.";
    NAMESPACE_QUOTAS_MAX: usize = 1_000, "namespace_quotas_max", "Namespaces that have a quota. They are listed in one response.";
    AUDIT_PENDING_MAX: usize = 10_000, "audit_pending_max", "Audit events that the catalog holds until they are in the \
        audit stream. At the limit, it rejects most changes that users request.";
    AUDIT_EVENT_BYTES_MAX: usize = 4_096, "audit_event_bytes_max", "Size of the details of an audit event; longer details are truncated.";

    // ---- admin
    REQUEST_MEMORY_US: u64 = 600_000_000, "request_memory_us", "How long the response to a request ID is cached for retries (10 minutes).";
    REQUESTS_MAX: usize = 100_000, "requests_max", "Cached responses to request IDs, plus one per stream. They are kept in memory.";
    REQUESTS_BYTES_MAX: usize = 64 * MIB, "requests_bytes_max", "Total size of the cached responses to request IDs. They are kept in memory.";
    REQUEST_ID_BYTES_MAX: usize = 128, "request_id_bytes_max", "Length of a request ID, which is typically a UUID.";
    PAGE_SIZE_MAX: u32 = 1_000, "page_size_max", "Items per page of a list call. A page must fit in one gRPC message.";
    PAGE_SIZE_DEFAULT: u32 = 100, "page_size_default", "Default number of items per page of a list call.";
}

/// Divides `PRODUCER_IDLE_US` to give the minimum lifetime of a producer's deduplication state (five minutes). Until
/// then, a shard does not evict a producer that has not closed its session, however many producers it has.
pub const PRODUCER_IDLE_PARTS: u64 = 12;

/// The bytes reserved for each batch in a Raft log entry for its metadata, such as the producer ID and publish
/// expectations.
pub const ENTRY_ITEM_OVERHEAD_BYTES: usize = 512;

/// The default of `duplicate_ids_max` before cluster version 3. Streams that were created before the upgrade keep it.
pub const DUPLICATE_IDS_DEFAULT_LEVEL_2: u32 = 200_000;
/// The maximum of `duplicate_ids_max` before cluster version 3.
pub const DUPLICATE_IDS_MAX_LEVEL_2: u32 = 1_000_000;

/// The space reserved in a gRPC message in addition to its batch or log entry.
pub const FRAME_OVERHEAD_BYTES: usize = 64 * 1_024;

const _: () = {
    assert!(SHORT_SUBJECT_BYTES_MAX == u8::MAX as usize && SUBJECT_BYTES_MAX <= u16::MAX as usize);
    assert!(MESSAGE_ID_BYTES_MAX <= u8::MAX as usize);
    assert!(HEADER_NAME_BYTES_MAX <= u8::MAX as usize);
    assert!(KEY_BYTES_MAX <= u16::MAX as usize);
    assert!(HEADERS_MAX <= u16::MAX as usize);
    // message ≤ batch ≤ entry ≤ gRPC
    assert!(MESSAGE_BYTES_MAX + 32 <= BATCH_BYTES_MAX);
    assert!(BATCH_BYTES_MAX <= BATCH_BODY_BYTES_MAX);
    assert!(BATCH_BYTES_MAX + ENTRY_ITEM_OVERHEAD_BYTES + FRAME_OVERHEAD_BYTES <= ENTRY_BYTES_MAX);
    assert!(ENTRY_BYTES_MAX + FRAME_OVERHEAD_BYTES <= GRPC_MESSAGE_BYTES_MAX);
    assert!(BATCH_BODY_BYTES_MAX <= u32::MAX as usize);
    assert!(TRIM_BYTES_MAX >= BATCH_BYTES_MAX);
    // Offsets of postings are 32 bits wide and count from the first sequence of an entry.
    assert!((ENTRY_ITEMS_MAX as u64) * (BATCH_RECORDS_MAX as u64) <= u32::MAX as u64);
    assert!(SHARDS_MAX * 4 <= SLOTS && SHARDS_MAX <= u16::MAX as u32);
    assert!(SESSION_WINDOW_BATCHES_MAX <= PRODUCER_ANSWERS_MAX);
    assert!(PUBLISH_MESSAGES_MAX <= BATCH_RECORDS_MAX);
    assert!(DUPLICATE_IDS_DEFAULT <= DUPLICATE_IDS_MAX);
    assert!(DUPLICATE_WINDOW_DEFAULT_US <= DUPLICATE_WINDOW_MAX_US);
};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_have_unique_names_and_descriptions() {
        let mut names: Vec<_> = LIMITS.iter().map(|limit| limit.name).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), LIMITS.len());
        for limit in LIMITS {
            assert!(limit.value > 0, "{} is zero", limit.name);
            assert!(limit.why.ends_with('.'), "{} has no description", limit.name);
        }
    }
}
