//! Every limit of the product in one place: its name, its value and why. The relations between them are asserted when
//! the crate is compiled.

/// One mebibyte.
pub const MIB: usize = 1 << 20;

/// A fixed limit, as reported by `GetServerInfo` and in docs/reference/limits.md.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limit {
    /// Stable name; the unit comes last.
    pub name: &'static str,
    /// In the unit of the name; a plain count where there is none.
    pub value: u64,
    /// Why it is there, and why it has this value.
    pub why: &'static str,
}

macro_rules! limits {
    ($($(#[$doc:meta])* $constant:ident: $type:ty = $value:expr, $name:literal, $why:literal;)*) => {
        $(
            #[doc = $why]
            pub const $constant: $type = $value;
        )*

        /// All of them, in the order of this file.
        pub const LIMITS: &[Limit] = &[
            $(Limit { name: $name, value: $value as u64, why: $why },)*
        ];
    };
}

limits! {
    // ---- messages and batches
    SUBJECT_BYTES_MAX: usize = 255, "subject_bytes_max", "A subject's length has one byte in the batch format.";
    KEY_BYTES_MAX: usize = 1_024, "key_bytes_max", "A key picks a shard and is kept with each message; it is no payload.";
    MESSAGE_ID_BYTES_MAX: usize = 255, "message_id_bytes_max", "Ids of a whole window are kept in memory; their length has one byte in the batch format.";
    HEADERS_MAX: usize = 64, "headers_max", "Headers are walked one by one.";
    HEADER_NAME_BYTES_MAX: usize = 255, "header_name_bytes_max", "A name's length has one byte in the batch format.";
    MESSAGE_BYTES_MAX: usize = 4 * MIB, "message_bytes_max", "A message must fit a batch, and larger things belong in an object store. gRPC clients take answers of 4 MiB by default: to read messages within 1 KiB of that, they must be set to allow more.";
    BATCH_BYTES_MAX: usize = 8 * MIB, "batch_bytes_max", "An encoded batch travels in one gRPC message and in one log entry.";
    BATCH_BODY_BYTES_MAX: usize = 16 * MIB, "batch_body_bytes_max", "Bounds the memory that one compressed batch can ask for.";
    BATCH_RECORDS_MAX: usize = 100_000, "batch_records_max", "Bounds the work of one batch, whatever its bytes.";
    PUBLISH_MESSAGES_MAX: usize = 1_000, "publish_messages_max", "Unary publishes are for simple clients; a steady flow uses a session.";

    // ---- entries and transport
    ENTRY_BYTES_MAX: usize = 12 * MIB, "entry_bytes_max", "A log entry holds at least one batch of the largest size and travels between nodes in one gRPC message.";
    GRPC_MESSAGE_BYTES_MAX: usize = 16 * MIB, "grpc_message_bytes_max", "The size limit of the gRPC listeners, both ways.";
    ENTRY_WORK_MAX: u32 = 24_576, "entry_work_max", "An entry accepts batches until its estimated work reaches this value. A unit is roughly a microsecond: a message id counts 1, a subject 2, a key of a bucket 10 plus its history.";
    IN_FLIGHT_WORK_MAX: u32 = 65_536, "in_flight_work_max", "A shard proposes no entry while this much of its work is not applied, because the other streams of its Raft group wait behind it.";
    BATCH_WORK_MAX: u32 = 150_000, "batch_work_max", "The producer of a divisible batch with more work is asked to divide it.";
    ENTRY_ITEMS_MAX: usize = 8_192, "entry_items_max", "Bounds the answers that one entry's apply produces.";
    SESSION_WINDOW_BATCHES_MAX: usize = 64, "session_window_batches_max", "Batches a publish session may have unanswered; no more than a shard remembers the answers of.";

    // ---- streams
    NAME_BYTES_MAX: usize = 255, "name_bytes_max", "Names are keys and labels.";
    NAMESPACE_BYTES_MAX: usize = 64, "namespace_bytes_max", "Names are keys and labels.";
    DESCRIPTION_BYTES_MAX: usize = 4_096, "description_bytes_max", "Kept in every node's memory.";
    METADATA_PAIRS_MAX: usize = 64, "metadata_pairs_max", "Kept in every node's memory.";
    METADATA_BYTES_MAX: usize = 4_096, "metadata_bytes_max", "Kept in every node's memory.";
    STREAM_SUBJECTS_MAX: usize = 64, "stream_subjects_max", "Each is compared with every other stream's that could overlap.";
    PER_SUBJECT_MAX: u32 = 64, "per_subject_max", "Every publish looks for so many earlier messages of each subject.";
    FIRST_SEQUENCE_MAX: u64 = 9_007_199_254_740_992, "first_sequence_max", "Up to there JSON numbers are exact, and no sequence ever runs out.";
    SOURCES_MAX: usize = 16, "sources_max", "Each of their shards is read by a task of its own.";
    READ_FILTERS_MAX: usize = 64, "read_filters_max", "Each is matched against every message read.";
    STREAMS_MAX: usize = 100_000, "streams_max", "The catalog is in every node's memory.";
    NODES_MAX: usize = 1_024, "nodes_max", "The catalog is in every node's memory.";
    NODES_REMEMBERED_MAX: usize = 16_384, "nodes_remembered_max", "Removed nodes count too: their ids are never given again, so they are kept.";
    SHARDS_MAX: u32 = 1_024, "shards_max", "No more than a quarter of the slots, so that shards stay even.";
    SLOTS: u32 = 4_096, "slots", "What a hash picks from; fixed for ever, since it decides which shard holds a subject.";
    PARTITION_TOKENS_MAX: usize = 16, "partition_tokens_max", "A partition by tokens looks at a few.";
    REPLICAS_MAX: u32 = 7, "replicas_max", "Seven replicas survive three failures; more only cost.";
    PLACEMENT_ZONES_MAX: usize = 32, "placement_zones_max", "Each is compared with each node's.";
    PLACEMENT_TAGS_MAX: usize = 16, "placement_tags_max", "Each is compared with each node's; also the tags of a node.";
    LABEL_BYTES_MAX: usize = 64, "label_bytes_max", "Zones and tags are short words.";
    META_VOTERS_MAX: u32 = 5, "meta_voters_max", "Voters of the meta group: five survive two failures; the other nodes are learners.";
    REMOTES_MAX: usize = 16, "remotes_max", "Clusters that one is linked to: each node keeps a connection to each.";
    REMOTE_ADDRESSES_MAX: usize = 8, "remote_addresses_max", "Of a linked cluster: one is enough to find the others.";
    POOL_GROUPS_MAX: u32 = 256, "pool_groups_max", "Groups shared by ordinary streams; each costs tasks and memory.";
    DEDICATED_GROUPS_PER_NODE_MAX: u32 = 512, "dedicated_groups_per_node_max", "Raft groups of a single shard on one node: those of dedicated streams, and of streams whose replicas or placement were changed. An idle group uses up to 2 MiB and some CPU time.";
    MAX_AGE_MIN_US: u64 = 100_000, "max_age_min_us", "Below 100 ms expiry would be proposed without pause.";
    DUPLICATE_WINDOW_DEFAULT_US: u64 = 120_000_000, "duplicate_window_default_us", "Two minutes, as users of other systems expect.";
    DUPLICATE_WINDOW_MAX_US: u64 = 86_400_000_000, "duplicate_window_max_us", "A day; ids are kept in memory.";
    DUPLICATE_IDS_DEFAULT: u32 = 8_000_000, "duplicate_ids_default", "Allows 66,666 message ids a second per shard with the default window. Each remembered id takes about 24 bytes of memory.";
    DUPLICATE_IDS_MAX: u32 = 8_000_000, "duplicate_ids_max", "The ids of a whole window are kept in memory: about 200 MiB for a shard at this limit.";

    // ---- producers
    PRODUCERS_MAX: u32 = 10_000, "producers_max", "Producers that one shard remembers; they are kept in memory. For another one, the one that is idle longest is forgotten, first of all those that have said that they are done.";
    PRODUCER_IDLE_US: u64 = 3_600_000_000, "producer_idle_us", "An hour: how long after its last batch a producer may still retry it.";
    PRODUCER_ANSWERS_MAX: usize = 64, "producer_answers_max", "Answers remembered per producer and shard, so that a whole window can be sent again.";

    // ---- consumers
    CONSUMERS_MAX: usize = 20_000, "consumers_max", "Of a stream; an idle one costs about a kilobyte of memory in each replica.";
    ACK_PENDING_DEFAULT: u64 = 10_000, "ack_pending_default", "Unacknowledged messages of a consumer in a shard: enough for several clients at full speed.";
    ACK_PENDING_MAX: u64 = 1_000_000, "ack_pending_max", "They are kept in memory.";
    ACK_WAIT_DEFAULT_US: u64 = 30_000_000, "ack_wait_default_us", "Half a minute, as users of other systems expect.";
    DEAD_REASON_BYTES_MAX: usize = 256, "dead_reason_bytes_max", "Of the reason for which a client gives a message up; the rest is cut off.";
    DEAD_REASONS_MAX: usize = 1_000, "dead_reasons_max", "Such reasons that a consumer keeps in a shard, those of the last messages; they are kept in memory.";
    BACKOFF_MAX: usize = 16, "backoff_max", "Waits for acks, one for each delivery of a message.";

    // ---- work of one entry
    TRIM_BATCHES_MAX: usize = 4_096, "trim_batches_max", "Stored batches that one entry looks at to remove messages; more are left to the next entry.";
    TRIM_RECORDS_MAX: usize = 262_144, "trim_records_max", "Records of stored batches that one entry reads to remove messages; the next entry continues.";
    EXPIRE_SUBJECTS_MAX: usize = 2_048, "expire_subjects_max", "Subjects whose messages one entry expires or delivers, since each needs index lookups; the next entry continues.";
    TRIM_BYTES_MAX: usize = 64 * MIB, "trim_bytes_max", "Bytes of stored batches that one entry looks at to remove messages.";
    POSTING_OFFSETS_MAX: usize = 1 << 19, "posting_offsets_max", "Records that one posting names; an entry that decompresses to more of one subject writes several.";

    // ---- admin
    REQUEST_MEMORY_US: u64 = 600_000_000, "request_memory_us", "Ten minutes: how long the answer to a request id is remembered.";
    REQUESTS_MAX: usize = 100_000, "requests_max", "Remembered answers, in memory.";
    REQUESTS_BYTES_MAX: usize = 64 * MIB, "requests_bytes_max", "Remembered answers, in memory.";
    REQUEST_ID_BYTES_MAX: usize = 128, "request_id_bytes_max", "An id is a UUID or the like.";
    PAGE_SIZE_MAX: u32 = 1_000, "page_size_max", "A list's answer fits one gRPC message.";
    PAGE_SIZE_DEFAULT: u32 = 100, "page_size_default", "Quick to answer, and enough for most.";
}

/// A producer that has not closed its session is remembered for this part of `producer_idle_us` at least, however many others
/// there are: five minutes.
pub const PRODUCER_IDLE_PARTS: u64 = 12;

/// What an entry holds besides its batches: command, stamps, expectations. For one item; an entry's maker counts this
/// for each.
pub const ENTRY_ITEM_OVERHEAD_BYTES: usize = 512;

/// The default of `duplicate_ids_max` below feature level 3. Streams that were created then keep it.
pub const DUPLICATE_IDS_DEFAULT_LEVEL_2: u32 = 200_000;
/// The maximum of `duplicate_ids_max` below feature level 3.
pub const DUPLICATE_IDS_MAX_LEVEL_2: u32 = 1_000_000;

/// What a gRPC message holds besides the batch or the entry in it.
pub const FRAME_OVERHEAD_BYTES: usize = 64 * 1_024;

const _: () = {
    assert!(SUBJECT_BYTES_MAX <= u8::MAX as usize);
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
    fn names_are_unique_and_words() {
        let mut names: Vec<_> = LIMITS.iter().map(|limit| limit.name).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), LIMITS.len());
        for limit in LIMITS {
            assert!(limit.value > 0, "{} is zero", limit.name);
            assert!(limit.why.ends_with('.'), "{} does not say why", limit.name);
        }
    }
}
