//! The table of stream options.

use super::Mirroring::{Confirmed, Followed, Local, Overridable, Required};
use super::Section::{ConsoleLimits, ConsolePublishing, ConsoleRemoval, InfoFeatures, InfoLimits};
use super::Unit::{Bytes, Messages, Micros, Plain};
use super::display::line;
use super::value::{choice, nonzero, number, optional};
use super::{Slot, SpecOption, V2, V5, V6, Value};
use crate::feature::Feature;
use crate::model::limits::DUPLICATE_IDS_DEFAULT;
use crate::wire::v1::{Limits, RetentionPolicy, StreamSpec};

type Row = SpecOption<StreamSpec>;

const CODECS: &[&str] = &["none", "lz4", "zstd"];

/// All options of a stream. Errors list them in this order, so add new rows at the end. Lines that combine several
/// options, such as "4, by key", or that list several values are written by the command line and the console.
#[rustfmt::skip]
pub const STREAM: &[Row] = &[
    option!(namespace, |s| Value::Text(&s.namespace)).mirror(Followed)
        .slot(|s| Slot::Name(&mut s.namespace)).form(2, "Namespace", ""),
    option!(name, |s| Value::Text(&s.name)).mirror(Followed)
        .slot(|s| Slot::Name(&mut s.name)).form(1, "Name", "Letters, digits, - and _"),
    option!(description, |s| Value::Text(&s.description)).mirror(Followed).editable().flag("description")
        .slot(|s| Slot::Text(&mut s.description)).form(2, "Description", ""),
    option!(subjects, |s| Value::Subjects(&s.subjects)).mirror(Followed).editable().flag("subject")
        .slot(|s| Slot::List(&mut s.subjects)).form(1, "Subjects", "Separated by spaces. Default: NAME and NAME.>"),
    option!(partitioning, |s| Value::Partitioning(s.partitioning.as_ref())).mirror(Followed).flag("partition-by"),
    // In JSON output, the key `shards` holds the list of shards instead of their number.
    option!(shards, |s| number(s.shards, s.shards > 1)).mirror(Confirmed).without_json().flag("shards")
        .slot(|s| Slot::Count(&mut s.shards)).form(3, "Shards", "Cannot be changed later"),
    option!(replicas, |s| number(s.replicas, s.replicas > 1)).mirror(Local).editable().flag("replicas")
        .slot(|s| Slot::Count(&mut s.replicas)).form(8, "Replicas", "1 to 7. Default: 3, or one per node"),
    option!(limits.max_age_us, |s| optional(limits(s).max_age_us, Micros)).mirror(Confirmed).editable().flag("max-age")
        .slot(|s| Slot::Duration(&mut limits_mut(s).max_age_us)).form(3, "Maximum age", "Such as 7d. Empty: unlimited")
        .lines(&[
            line(InfoLimits, 1, "max age", "{}").or("no limit"),
            line(ConsoleLimits, 1, "Maximum age", "{}").or("unlimited"),
        ]),
    option!(limits.max_bytes, |s| optional(limits(s).max_bytes, Bytes)).mirror(Confirmed).editable().flag("max-bytes")
        .slot(|s| Slot::Size(&mut limits_mut(s).max_bytes)).form(4, "Size per shard", "Such as 1GiB. Empty: unlimited")
        .lines(&[
            line(InfoLimits, 2, "max bytes", "{} per shard").or("no limit"),
            line(ConsoleLimits, 2, "Size per shard", "{}").or("unlimited"),
        ]),
    option!(limits.max_messages, |s| optional(limits(s).max_messages, Messages)).mirror(Confirmed)
        .editable().flag("max-messages")
        .slot(|s| Slot::Limit(&mut limits_mut(s).max_messages)).form(5, "Messages per shard", "Empty: unlimited")
        .lines(&[
            line(InfoLimits, 3, "max messages", "{} per shard").or("no limit"),
            line(ConsoleLimits, 3, "Messages per shard", "{}").or("unlimited"),
        ]),
    option!(limits.max_message_bytes, |s| optional(limits(s).max_message_bytes, Bytes)).mirror(Confirmed)
        .editable().flag("max-message-size")
        .slot(|s| Slot::SmallSize(&mut limits_mut(s).max_message_bytes))
        .form(9, "Maximum message size", "Empty: the server's limit")
        .lines(&[
            line(InfoLimits, 4, "max message size", "{}").or("the server's limit"),
            line(ConsolePublishing, 1, "Maximum message size", "{}").or("the server's limit"),
        ]),
    option!(limits.discard, |s| Value::Discard(limits(s).discard())).mirror(Confirmed).editable().flag("discard")
        .slot(|s| Slot::Choice(&mut limits_mut(s).discard, &["delete the oldest", "reject new messages"]))
        .form(7, "At a limit", "A new work queue or interest stream always rejects"),
    option!(duplicate_window_us, |s| optional(s.duplicate_window_us, Micros)).mirror(Confirmed)
        .editable().flag("duplicate-window")
        .slot(|s| Slot::Duration(&mut s.duplicate_window_us)).form(10, "Deduplication window", "Default: 2m")
        .lines(&[line(ConsolePublishing, 2, "Deduplication window", "{}")]),
    option!(duplicate_ids_max, |s| {
        number(s.duplicate_ids_max.unwrap_or(DUPLICATE_IDS_DEFAULT), s.duplicate_ids_max.is_some())
    }).mirror(Confirmed).editable().flag("duplicate-ids"),
    option!(metadata, |s| Value::Pairs(&s.metadata)).mirror(Followed).editable().flag("metadata"),
    option!(durability, |s| Value::Durability(s.durability())).mirror(Confirmed)
        .since(V5).editable().flag("durability")
        .help("With `mirrored`, an ack also waits until a standby region has stored the message")
        .slot(|s| Slot::Choice(&mut s.durability, &["quorum", "mirrored"]))
        .form(14, "Durability", "Mirrored: acks also wait for a standby region"),
    option!(dedicated).mirror(Local).editable().flag("dedicated"),
    option!(placement, |s| Value::Placement(s.placement.as_ref())).mirror(Local).editable().flag("placement"),
    option!(sources, |s| Value::Sources(&s.sources)).mirror(Followed).since(V2).editable().flag("source"),
    option!(retention, |s| Value::Retention(s.retention())).mirror(Confirmed)
        .since(V2).flag("retention")
        .slot(|s| Slot::Choice(&mut s.retention, &["limits", "interest", "work queue"]))
        .form(4, "Retention policy", "Cannot be changed later"),
    option!(max_per_subject, |s| nonzero(s.max_per_subject, Plain)).mirror(Required)
        .since(V2).editable().flag("max-per-subject")
        .slot(|s| Slot::Count(&mut s.max_per_subject)).form(6, "Messages per subject", "Empty: unlimited")
        .lines(&[line(InfoFeatures, 1, "max per subject", "{} messages")]),
    // Set by `mainstem stream seal`.
    option!(sealed).mirror(Confirmed).since(V2).editable().lines(&[
        line(InfoFeatures, 5, "sealed", "no message is added or removed; the limits have no effect"),
    ]),
    option!(deny_delete).mirror(Confirmed).since(V2).editable().flag("deny-delete").lines(&[
        line(InfoFeatures, 7, "not allowed", "deleting single messages"),
        line(ConsoleRemoval, 2, "Deleting messages", "not allowed").or("allowed"),
    ]),
    option!(deny_purge).mirror(Confirmed).since(V2).editable().flag("deny-purge").lines(&[
        line(InfoFeatures, 6, "not allowed", "purges"),
        line(ConsoleRemoval, 1, "Purging", "not allowed").or("allowed"),
    ]),
    // Set by `--discard new-per-subject`.
    option!(discard_new_per_subject).mirror(Confirmed).since(V2).editable(),
    option!(first_sequence, |s| number(s.first_sequence.max(1), s.first_sequence > 1)).mirror(Followed)
        .since(V2).flag("first-sequence")
        .lines(&[line(ConsolePublishing, 8, "First sequence", "{}")]),
    option!(counters).mirror(Followed).since(V2).flag("counters").lines(&[
        line(InfoFeatures, 3, "counters", "each message adds to the total of its subject"),
        line(ConsolePublishing, 7, "Counters", "each subject is a counter"),
    ]),
    option!(transform, |s| Value::Transform(s.transform.as_ref())).mirror(Followed)
        .since(V2).flag("subject-transform")
        .lines(&[line(InfoFeatures, 2, "subject transform", "{}")]),
    option!(allow_ttl).mirror(Confirmed)
        .since(V2).editable().flag("allow-ttl").alias("allow-msg-ttl")
        .help("Allow per-message TTLs (`mainstem pub --ttl`). `false` also suspends their expiry")
        .form(11, "Allow message TTLs", "")
        .lines(&[
            line(InfoFeatures, 8, "per-message TTL", "allowed"),
            line(ConsolePublishing, 3, "Message TTLs", "allowed").or("not allowed"),
        ]),
    // Requires `allow_ttl`, so it needs no version check of its own.
    option!(delete_marker_ttl_us, |s| optional(s.delete_marker_ttl_us, Micros)).mirror(Confirmed)
        .editable().flag("delete-marker-ttl").alias("subject-del-markers-ttl")
        .help("When the last message of a subject expires, store a delete marker for this long so that readers \
               notice; `none` disables markers")
        .slot(|s| Slot::Duration(&mut s.delete_marker_ttl_us))
        .lines(&[
            line(InfoFeatures, 9, "delete markers", "kept for {}"),
            line(ConsolePublishing, 4, "Delete marker TTL", "{}"),
        ]),
    option!(allow_rollup).mirror(Confirmed)
        .since(V2).editable().flag("allow-rollup").form(12, "Allow rollups", "")
        .lines(&[
            line(InfoFeatures, 4, "roll-ups", "messages may replace earlier ones"),
            line(ConsolePublishing, 5, "Rollups", "allowed").or("not allowed"),
        ]),
    option!(allow_schedules).mirror(Confirmed)
        .since(V2).editable().flag("allow-schedules").alias("allow-msg-schedules")
        .help("Allow scheduled messages (`mainstem pub --delay`, `--at` and `--every`). `false` does not cancel \
               existing schedules")
        .form(13, "Allow schedules", "")
        .lines(&[
            line(InfoFeatures, 10, "schedules", "allowed"),
            line(ConsolePublishing, 6, "Schedules", "allowed").or("not allowed"),
        ]),
    option!(standby, |s| Value::Text(&s.standby)).mirror(Followed)
        .since(V5).editable().flag("standby")
        .help("Linked cluster for which mirrored acks wait [default: the first one that mirrors the stream]")
        .slot(|s| Slot::Text(&mut s.standby))
        .lines(&[line(ConsolePublishing, 9, "Durability", "mirrored to {}")]),
    option!(compression, |s| choice(s.compression, s.compression().as_str_name(), CODECS)).mirror(Confirmed)
        .since(V5).editable().flag("compression")
        .help("Compress the batches that nodes build from unary, HTTP and NATS publishes and from sources. Publish \
               sessions, such as `mainstem pub`, keep their own codec")
        .slot(|s| Slot::Choice(&mut s.compression, CODECS)).form(15, "Compression", "For batches that nodes build")
        .lines(&[line(InfoFeatures, 11, "compression", "{}"), line(ConsolePublishing, 10, "Compression", "{}")]),
    option!(local_age_us, |s| optional(s.local_age_us, Micros)).mirror(Overridable)
        .since(V5).editable().flag("local-age")
        .help("Offload older messages to the cluster's tier (`mainstem cluster tier`); `none` removes the limit. \
            An upload starts when 8 MiB are due, or when a message has been due for 10 minutes or for this time, if \
            shorter. Counters cannot be tiered. A mirror follows its writer's local limits until you edit its own")
        .slot(|s| Slot::Duration(&mut s.local_age_us)).form(16, "Local age", "Older messages move to the tier")
        .lines(&[line(InfoLimits, 5, "local age", "{}"), line(ConsoleLimits, 4, "Local age", "{}")]),
    option!(local_bytes, |s| optional(s.local_bytes, Bytes)).mirror(Overridable)
        .since(V5).editable().flag("local-bytes")
        .help("Offload the oldest messages beyond this size per shard to the cluster's tier; `none` removes the limit. \
            An upload starts as with --local-age, or when the shard has twice this size")
        .slot(|s| Slot::Size(&mut s.local_bytes)).form(17, "Local size per shard", "The excess moves to the tier")
        .lines(&[line(InfoLimits, 6, "local bytes", "{} per shard"), line(ConsoleLimits, 5, "Local size per shard", "{}")]),
    option!(explicit_shards).mirror(Required)
        .since(V5).flag("explicit-shards")
        .help("Let producers choose the shard. Kafka producers need this if there are several shards")
        .lines(&[
            line(InfoFeatures, 12, "shard of a message", "chosen by its producer"),
            line(ConsolePublishing, 11, "Shard of a message", "chosen by its producer"),
        ]),
    option!(compact_after_us, |s| optional(s.compact_after_us, Micros)).mirror(Required)
        .since(V5).editable().flag("compact-after")
        .help("Delete the earlier messages of a key, or of a subject without keys, once a newer one has this age. \
               Enabling it later needs --compact-by-key")
        .slot(|s| Slot::Duration(&mut s.compact_after_us))
        .lines(&[line(InfoFeatures, 13, "compaction", "after {}"), line(ConsoleLimits, 6, "Compaction after", "{}")]),
    option!(tombstone_ttl_us, |s| optional(s.tombstone_ttl_us, Micros)).mirror(Confirmed)
        .since(V5).editable().flag("tombstone-ttl")
        .help("With --compact-after, remove a delete marker after this further time; `none` keeps it")
        .slot(|s| Slot::Duration(&mut s.tombstone_ttl_us))
        .lines(&[line(InfoFeatures, 14, "tombstones", "kept for {}"), line(ConsoleLimits, 7, "Tombstone TTL", "{}")]),
    option!(kafka_topic, |s| Value::Text(&s.kafka_topic)).mirror(Required)
        .since(V5).flag("kafka-topic")
        .help("Name for Kafka clients, which has dots in place of some underscores [default: the stream's name]")
        .slot(|s| Slot::Text(&mut s.kafka_topic))
        .lines(&[line(InfoFeatures, 15, "Kafka topic", "{}"), line(ConsolePublishing, 12, "Kafka topic", "{}")]),
    // Set through the Kafka listener.
    option!(kafka_config, |s| Value::Pairs(&s.kafka_config)).mirror(Confirmed).since(V6).editable(),
    option!(compact_by_key).mirror(Required)
        .since(V6).editable().flag("compact-by-key")
        .help("With --compact-after, compare keys instead of subjects, as a new stream does. Needs a Kafka \
            topic or a single shard, and cannot be undone. Until then, an older stream rejects a message whose key is \
            not part of its subject")
        .lines(&[line(InfoFeatures, 16, "compacted by", "key"), line(ConsoleLimits, 8, "Compacted by", "key")]),
    // Set by an edit that adds shards.
    option!(hashed_shards, |s| nonzero(s.hashed_shards, Plain)).mirror(Required)
        .since(V6)
        .lines(&[line(InfoFeatures, 17, "original shards", "{}; only Kafka producers write to the others")]),
    // Set by an edit of the subjects.
    option!(key_prefix, |s| Value::Text(&s.key_prefix)).mirror(Confirmed).since(V6).editable()
        .lines(&[line(InfoFeatures, 18, "key prefix", "{}")]),
    // Set by a request that names no number of replicas, or one replica.
    option!(target_replicas, |s| nonzero(s.target_replicas, Plain)).mirror(Local)
        .since(Feature::AutomaticReplicas.version()).editable(),
];

impl StreamSpec {
    /// Returns whether a message can be in another shard than the one that its partitioning selects.
    pub fn overrides_partitioning(&self) -> bool {
        self.explicit_shards && self.shards > 1
    }

    /// Returns the number of shards among which the partitioning selects.
    pub fn original_shards(&self) -> u32 {
        if self.hashed_shards == 0 {
            self.shards
        } else {
            self.hashed_shards
        }
    }

    /// Returns whether a newer message can cause the deletion of an earlier one.
    pub fn replaces_messages(&self) -> bool {
        self.max_per_subject > 0 || self.allow_rollup || self.allow_schedules || self.compact_after_us.is_some()
    }

    /// Returns whether acks delete messages, so that the stored ones are unfinished work.
    pub fn is_queue(&self) -> bool {
        matches!(self.retention(), RetentionPolicy::Interest | RetentionPolicy::WorkQueue)
    }

    /// Requests an exact number of replicas, which does not follow the number of nodes.
    pub fn fix_replicas(&mut self, replicas: u32) {
        self.replicas = replicas;
        // One replica without a target may be the default of cluster version 6, and would gain replicas.
        self.target_replicas = u32::from(replicas == 1);
    }

    /// Returns whether the stream offloads messages to its cluster's tier.
    pub fn is_tiered(&self) -> bool {
        self.local_age_us.is_some() || self.local_bytes.is_some()
    }
}

fn limits(spec: &StreamSpec) -> Limits {
    spec.limits.unwrap_or_default()
}

fn limits_mut(spec: &mut StreamSpec) -> &mut Limits {
    spec.limits.get_or_insert_default()
}
