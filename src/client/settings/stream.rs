//! The settings of a stream.

use std::collections::BTreeSet;
use std::time::Duration;

use super::strings;
use crate::Client;
use crate::error::ClientError;
use crate::message;
use crate::model::micros;
use crate::wire::v1::{self, partitioning::By};

/// When messages are removed, in addition to the stream's limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Retention {
    /// Only the limits remove messages.
    #[default]
    Limits,
    /// A message is removed when every consumer has acknowledged it, or immediately if there is no consumer.
    Interest,
    /// A message is removed when one consumer has acknowledged it.
    WorkQueue,
}

/// The policy for a stream that has reached its limit of messages or bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Discard {
    /// The oldest messages are removed.
    #[default]
    Old,
    /// New messages are rejected. A queue also rejects them at its limit per subject.
    New,
    /// Like `New`, but a new message is also rejected if its subject has reached
    /// [`max_per_subject`](StreamConfig::max_per_subject).
    NewPerSubject,
}

/// The part of a message that selects its shard.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum PartitionBy {
    /// The whole subject.
    #[default]
    Subject,
    /// The subject tokens at these ascending positions, counted from 1.
    SubjectTokens(Vec<u32>),
    /// The message's key.
    Key,
}

/// Another stream whose messages are copied into a stream.
#[derive(Debug, Clone, PartialEq)]
pub struct Source(v1::StreamSource);

impl Source {
    /// Creates a source that copies all messages of a stream in this cluster.
    pub fn new(stream: impl Into<String>) -> Self {
        Self(message!(v1::StreamSource { stream: stream.into() }))
    }

    /// Reads the stream from a linked cluster.
    #[must_use]
    pub fn cluster(mut self, cluster: impl Into<String>) -> Self {
        self.0.cluster = cluster.into();
        self
    }

    /// Copies only the messages whose subject matches the filter.
    #[must_use]
    pub fn filter(mut self, filter: impl Into<String>) -> Self {
        self.0.filter = filter.into();
        self
    }

    /// Stores the copies under this subject, in which wildcards stand for the tokens that the filter's wildcards matched.
    #[must_use]
    pub fn subject(mut self, subject: impl Into<String>) -> Self {
        self.0.subject = subject.into();
        self
    }
}

/// A builder for the settings of a stream. Pass `None` to remove a limit.
///
/// ```no_run
/// use std::time::Duration;
/// use mainstem_client::{Client, ClientError, Retention, StreamConfig};
///
/// # async fn example(client: Client) -> Result<(), ClientError> {
/// let jobs = StreamConfig::new("jobs").replicas(3).retention(Retention::WorkQueue);
/// client.create_stream(jobs.build()).await?;
/// client.edit_stream(StreamConfig::new("jobs").max_age(Duration::from_hours(24))).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, PartialEq)]
pub struct StreamConfig {
    spec: v1::StreamSpec,
    paths: BTreeSet<&'static str>,
}

impl StreamConfig {
    /// Creates a configuration with the defaults: one shard, the cluster's default number of replicas,
    /// no limits, and the subjects `NAME` and
    /// `NAME.>`.
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            spec: message!(v1::StreamSpec { name: name.into() }),
            paths: BTreeSet::new(),
        }
    }

    /// Returns the spec to pass to [`Client::create_stream`].
    pub fn build(self) -> v1::StreamSpec {
        self.spec
    }

    /// Sets what happens when the stream is full.
    #[must_use]
    pub fn discard(mut self, discard: Discard) -> Self {
        self.spec.limits.get_or_insert_default().set_discard(match discard {
            Discard::Old => v1::DiscardPolicy::Old,
            Discard::New | Discard::NewPerSubject => v1::DiscardPolicy::New,
        });
        self.spec.discard_new_per_subject = discard == Discard::NewPerSubject;
        self.paths.insert("limits.discard");
        // Without this path, the server chooses the value, which is true for a queue with a limit per subject.
        if discard == Discard::NewPerSubject {
            self.paths.insert("discard_new_per_subject");
        } else {
            self.paths.remove("discard_new_per_subject");
        }
        self
    }

    setters! {
        /// Sets a free-text description.
        "description": fn description(spec, text: impl Into<String>) { spec.description = text.into(); }
        /// Sets the subject filters whose messages belong to the stream.
        "subjects": fn subjects(spec, filters: impl IntoIterator<Item = impl Into<String>>) {
            spec.subjects = strings(filters);
        }
        /// Sets the number of shards. An edit can raise it if the stream has `explicit_shards`.
        "shards": fn shards(spec, count: u32) { spec.shards = count; }
        /// Sets how messages are assigned to shards. Fixed after creation.
        "partitioning": fn partition_by(spec, by: PartitionBy) {
            let by = match by {
                PartitionBy::Subject => By::Subject(v1::BySubject::default()),
                PartitionBy::SubjectTokens(positions) => By::SubjectTokens(message!(v1::BySubjectTokens { positions })),
                PartitionBy::Key => By::Key(v1::ByKey::default()),
            };
            spec.partitioning = Some(message!(v1::Partitioning { by: Some(by) }));
        }
        /// Sets the number of replicas of each shard.
        "replicas": fn replicas(spec, count: u32) { spec.replicas = count; }
        /// Sets the retention policy. Fixed after creation.
        "retention": fn retention(spec, retention: Retention) {
            spec.set_retention(match retention {
                Retention::Limits => v1::RetentionPolicy::Limits,
                Retention::Interest => v1::RetentionPolicy::Interest,
                Retention::WorkQueue => v1::RetentionPolicy::WorkQueue,
            });
        }
        /// Removes messages that are older than this; at least 100 ms.
        "limits.max_age_us": fn max_age(spec, age: impl Into<Option<Duration>>) {
            spec.limits.get_or_insert_default().max_age_us = age.into().map(micros);
        }
        /// Limits the stored size of each shard.
        "limits.max_bytes": fn max_bytes(spec, bytes: impl Into<Option<u64>>) {
            spec.limits.get_or_insert_default().max_bytes = bytes.into();
        }
        /// Limits the number of messages in each shard.
        "limits.max_messages": fn max_messages(spec, count: impl Into<Option<u64>>) {
            spec.limits.get_or_insert_default().max_messages = count.into();
        }
        /// Limits the size of a message.
        "limits.max_message_bytes": fn max_message_bytes(spec, bytes: impl Into<Option<u32>>) {
            spec.limits.get_or_insert_default().max_message_bytes = bytes.into();
        }
        /// Keeps only the newest messages of each subject, at most 1,000. Zero means no limit. An edit that lowers it
        /// deletes the older messages.
        "max_per_subject": fn max_per_subject(spec, count: u32) { spec.max_per_subject = count; }
        /// Sets how long message IDs are remembered for deduplication. Zero disables deduplication.
        "duplicate_window_us": fn duplicate_window(spec, window: Duration) {
            spec.duplicate_window_us = Some(micros(window));
        }
        /// Limits the number of message IDs that each shard remembers.
        "duplicate_ids_max": fn duplicate_ids_max(spec, count: u32) { spec.duplicate_ids_max = Some(count); }
        /// Adds a metadata pair. An edit replaces all metadata.
        "metadata": fn metadata(spec, key: impl Into<String>, value: impl Into<String>) {
            spec.metadata.insert(key.into(), value.into());
        }
        /// Places replicas only in these zones. An edit replaces both zones and tags.
        "placement": fn zones(spec, zones: impl IntoIterator<Item = impl Into<String>>) {
            spec.placement.get_or_insert_default().zones = strings(zones);
        }
        /// Places replicas only on nodes with this tag. An edit replaces both zones and tags.
        "placement": fn tag(spec, key: impl Into<String>, value: impl Into<String>) {
            spec.placement.get_or_insert_default().tags.insert(key.into(), value.into());
        }
        /// Adds a source. An edit replaces all sources.
        "sources": fn source(spec, source: Source) { spec.sources.push(source.0); }
        /// Stores messages that match `filter` under `subject`, in which wildcards stand for the matched tokens. Fixed after creation.
        "transform": fn transform(spec, filter: impl Into<String>, subject: impl Into<String>) {
            spec.transform = Some(message!(v1::SubjectTransform { filter: filter.into(), subject: subject.into() }));
        }
        /// Gives each shard its own Raft group. If an edit turns this off, the shards keep their groups.
        "dedicated": fn dedicated(spec, enabled: bool) { spec.dedicated = enabled; }
        /// Makes each subject a counter. Fixed after creation.
        "counters": fn counters(spec, enabled: bool) { spec.counters = enabled; }
        /// Sets the sequence of each shard's first message. Fixed after creation.
        "first_sequence": fn first_sequence(spec, sequence: u64) { spec.first_sequence = sequence; }
        /// Allows [messages with a TTL](crate::Message::with_ttl).
        "allow_ttl": fn allow_ttl(spec, enabled: bool) { spec.allow_ttl = enabled; }
        /// Leaves a delete marker for this long when the last message of a subject expires. Needs
        /// [`allow_ttl`](Self::allow_ttl).
        "delete_marker_ttl_us": fn marker_ttl(spec, ttl: impl Into<Option<Duration>>) {
            spec.delete_marker_ttl_us = ttl.into().map(micros);
        }
        /// Allows [messages that replace earlier ones](crate::Message::with_rollup).
        "allow_rollup": fn allow_rollup(spec, enabled: bool) { spec.allow_rollup = enabled; }
        /// Allows [delayed messages](crate::Message::with_delay).
        "allow_schedules": fn allow_schedules(spec, enabled: bool) { spec.allow_schedules = enabled; }
        /// Sets the guarantee of an ack.
        "durability": fn durability(spec, level: crate::wire::v1::Durability) { spec.set_durability(level); }
        /// Selects the linked cluster for which mirrored acks wait.
        "standby": fn standby(spec, cluster: &str) { cluster.clone_into(&mut spec.standby); }
        /// Compresses the batches that nodes build. A publisher keeps its own codec.
        "compression": fn compression(spec, codec: v1::Compression) { spec.set_compression(codec); }
        /// Offloads older messages to the cluster's tier.
        "local_age_us": fn local_age(spec, age: impl Into<Option<Duration>>) { spec.local_age_us = age.into().map(micros); }
        /// Offloads the oldest messages beyond this size per shard to the cluster's tier.
        "local_bytes": fn local_bytes(spec, bytes: impl Into<Option<u64>>) { spec.local_bytes = bytes.into(); }
        /// Lets producers choose the shard. Kafka producers need this if there are several shards.
        "explicit_shards": fn explicit_shards(spec, explicit: bool) { spec.explicit_shards = explicit; }
        /// Deletes the earlier messages of a subject once a newer one has this age. Enabling it later needs
        /// `compact_by_key`.
        "compact_after_us": fn compact_after(spec, age: impl Into<Option<Duration>>) { spec.compact_after_us = age.into().map(micros); }
        /// Makes compaction compare keys instead of subjects. Cannot be undone.
        "compact_by_key": fn compact_by_key(spec, by_key: bool) { spec.compact_by_key = by_key; }
        /// Removes a delete marker this long after its compaction.
        "tombstone_ttl_us": fn tombstone_ttl(spec, ttl: impl Into<Option<Duration>>) { spec.tombstone_ttl_us = ttl.into().map(micros); }
        /// Sets the name for Kafka clients, which has dots in place of some underscores of the stream's name.
        "kafka_topic": fn kafka_topic(spec, topic: impl Into<String>) { spec.kafka_topic = topic.into(); }
        /// Forbids the removal of single messages. Cannot be undone.
        "deny_delete": fn deny_delete(spec) { spec.deny_delete = true; }
        /// Forbids purges. Cannot be undone.
        "deny_purge": fn deny_purge(spec) { spec.deny_purge = true; }
        /// Makes the stream read-only. Only for an edit; cannot be undone.
        "sealed": fn seal(spec) { spec.sealed = true; }
    }
}

impl From<StreamConfig> for v1::StreamSpec {
    fn from(config: StreamConfig) -> Self {
        config.build()
    }
}

impl Client {
    /// Changes the settings that were set on `config`, and leaves the others unchanged.
    pub async fn edit_stream(&self, config: StreamConfig) -> Result<v1::Stream, ClientError> {
        self.update_stream(config.spec, strings(config.paths), None).await
    }
}
