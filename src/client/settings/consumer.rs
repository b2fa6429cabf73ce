//! The settings of a consumer.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::strings;
use crate::Client;
use crate::error::ClientError;
use crate::message;
use crate::model::micros;
use crate::reader::Start;
use crate::wire::v1;

/// How messages are acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum AckMode {
    /// Each message is acknowledged individually.
    #[default]
    Explicit,
    /// An ack also covers the earlier messages that the session received from the same shard.
    All,
    /// A message counts as acknowledged when it is delivered.
    None,
}

/// How the clients of a consumer share its messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Sharing {
    /// Any client can receive any message.
    #[default]
    Shared,
    /// One client receives all messages in order. Another client takes over when it disconnects.
    Exclusive,
    /// The messages of one key go to one client at a time, in order.
    Keyed,
}

/// The pace of delivery.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Replay {
    /// As fast as the clients accept messages.
    #[default]
    Instant,
    /// With the intervals at which the messages were stored.
    Original,
}

/// A builder for the settings of a consumer.
///
/// ```no_run
/// use std::time::Duration;
/// use mainstem_client::{Client, ClientError, ConsumerConfig, Sharing};
///
/// # async fn example(client: Client) -> Result<(), ClientError> {
/// let mailer = ConsumerConfig::new("mailer").filter("jobs.mail.>").sharing(Sharing::Keyed);
/// client.create_consumer("jobs", mailer.build()).await?;
/// client.edit_consumer("jobs", ConsumerConfig::new("mailer").ack_wait(Duration::from_secs(5))).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, PartialEq)]
pub struct ConsumerConfig {
    spec: v1::ConsumerSpec,
    paths: BTreeSet<&'static str>,
}

impl ConsumerConfig {
    /// Creates a configuration with the defaults: all messages from the beginning, shared, with explicit acks.
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            spec: message!(v1::ConsumerSpec { name: name.into() }),
            paths: BTreeSet::new(),
        }
    }

    /// Returns the spec to pass to [`Client::create_consumer`].
    pub fn build(self) -> v1::ConsumerSpec {
        self.spec
    }

    setters! {
        /// Sets a free-text description.
        "description": fn description(spec, text: impl Into<String>) { spec.description = text.into(); }
        /// Sets the start position. Fixed after creation, except by [`Client::reset_consumer`].
        "start": fn start(spec, start: Start) { spec.start = Some(start.into()); }
        /// Starts with the last message of each subject. Fixed after creation.
        "last_per_subject": fn last_per_subject(spec, enabled: bool) { spec.last_per_subject = enabled; }
        /// Adds a subject filter; a message is delivered if it matches any. An edit replaces all filters and keeps the
        /// position; `>` matches every subject.
        "filters": fn filter(spec, filter: impl Into<String>) { spec.filters.push(filter.into()); }
        /// Sets how messages are acknowledged. Fixed after creation.
        "ack": fn ack(spec, mode: AckMode) {
            spec.set_ack(match mode {
                AckMode::Explicit => v1::AckPolicy::Explicit,
                AckMode::All => v1::AckPolicy::All,
                AckMode::None => v1::AckPolicy::None,
            });
        }
        /// Redelivers a message that is not acknowledged within this time. The default is 30 seconds.
        "ack_wait_us": fn ack_wait(spec, wait: Duration) { spec.ack_wait_us = Some(micros(wait)); }
        /// Sets the redelivery delay after each attempt. The last one applies to all further attempts.
        "backoff_us": fn backoff(spec, delays: impl IntoIterator<Item = Duration>) {
            spec.backoff_us = delays.into_iter().map(micros).collect();
        }
        /// Turns a message into a dead letter after this many deliveries. Zero means no limit.
        "max_deliver": fn max_deliver(spec, count: u32) { spec.max_deliver = count; }
        /// Stops delivering new messages of a shard while this many are unacknowledged.
        "max_ack_pending": fn max_ack_pending(spec, count: u32) { spec.max_ack_pending = count; }
        /// Sets how clients share the messages. Fixed after creation.
        "sharing": fn sharing(spec, sharing: Sharing) {
            spec.set_sharing(match sharing {
                Sharing::Shared => v1::ConsumerSharing::Shared,
                Sharing::Exclusive => v1::ConsumerSharing::Exclusive,
                Sharing::Keyed => v1::ConsumerSharing::Keyed,
            });
        }
        /// Makes an exclusive consumer deliver one message per shard at a time, so that a new session never receives a
        /// message whose ack wait is still running.
        "strict_order": fn strict_order(spec, enabled: bool) { spec.strict_order = enabled; }
        /// Delivers messages without their payloads.
        "headers_only": fn headers_only(spec, enabled: bool) { spec.headers_only = enabled; }
        /// Removes the consumer after it has been unused for this long; at least 10 seconds. `None` keeps it.
        "inactive_us": fn inactive_after(spec, time: impl Into<Option<Duration>>) {
            spec.inactive_us = time.into().map(micros);
        }
        /// Pauses delivery until this time. `None` resumes it.
        "paused_until_us": fn paused_until(spec, time: impl Into<Option<SystemTime>>) {
            let since_epoch = |time: SystemTime| micros(time.duration_since(UNIX_EPOCH).unwrap_or_default());
            spec.paused_until_us = time.into().map(since_epoch);
        }
        /// Adds a metadata pair. An edit replaces all metadata.
        "metadata": fn metadata(spec, key: impl Into<String>, value: impl Into<String>) {
            spec.metadata.insert(key.into(), value.into());
        }
        /// Limits the delivery rate to all clients together. Zero means no limit.
        "bytes_per_second": fn bytes_per_second(spec, rate: u64) { spec.bytes_per_second = rate; }
        /// Sets the pace of delivery.
        "replay": fn replay(spec, replay: Replay) {
            spec.set_replay(match replay {
                Replay::Instant => v1::ReplayPolicy::Instant,
                Replay::Original => v1::ReplayPolicy::Original,
            });
        }
    }
}

impl From<ConsumerConfig> for v1::ConsumerSpec {
    fn from(config: ConsumerConfig) -> Self {
        config.build()
    }
}

impl Client {
    /// Changes the settings that were set on `config`, and leaves the others unchanged.
    pub async fn edit_consumer(&self, stream: &str, config: ConsumerConfig) -> Result<v1::Consumer, ClientError> {
        self.update_consumer(stream, config.spec, strings(config.paths)).await
    }
}
