//! Builders for the settings of streams and consumers.

use std::time::{Duration, SystemTime};

use super::convert::Convert;
use super::*;

handles!(
    #[derive(Clone, PartialEq)]
    StreamConfig,
    #[derive(Clone, PartialEq)]
    ConsumerConfig
);

impl StreamConfig {
    /// See [`current::StreamConfig::new`].
    pub fn new(name: impl Into<String>) -> Self {
        Self(current::StreamConfig::new(name))
    }
}

forward!(StreamConfig {
    fn build(self) -> proto::StreamSpec;
    #[must_use] fn discard(self, discard: Discard) -> Self;
    #[must_use] fn description(self, text: impl Into<String>) -> Self;
    #[must_use] fn subjects(self, filters: impl IntoIterator<Item = impl Into<String>>) -> Self;
    #[must_use] fn shards(self, count: u32) -> Self;
    #[must_use] fn partition_by(self, by: PartitionBy) -> Self;
    #[must_use] fn replicas(self, count: u32) -> Self;
    #[must_use] fn retention(self, retention: Retention) -> Self;
    #[must_use] fn max_age(self, age: impl Into<Option<Duration>>) -> Self;
    #[must_use] fn max_bytes(self, bytes: impl Into<Option<u64>>) -> Self;
    #[must_use] fn max_messages(self, count: impl Into<Option<u64>>) -> Self;
    #[must_use] fn max_message_bytes(self, bytes: impl Into<Option<u32>>) -> Self;
    #[must_use] fn max_per_subject(self, count: u32) -> Self;
    #[must_use] fn duplicate_window(self, window: Duration) -> Self;
    #[must_use] fn duplicate_ids_max(self, count: u32) -> Self;
    #[must_use] fn metadata(self, key: impl Into<String>, value: impl Into<String>) -> Self;
    #[must_use] fn zones(self, zones: impl IntoIterator<Item = impl Into<String>>) -> Self;
    #[must_use] fn tag(self, key: impl Into<String>, value: impl Into<String>) -> Self;
    #[must_use] fn source(self, source: Source) -> Self;
    #[must_use] fn transform(self, filter: impl Into<String>, subject: impl Into<String>) -> Self;
    #[must_use] fn dedicated(self, enabled: bool) -> Self;
    #[must_use] fn counters(self, enabled: bool) -> Self;
    #[must_use] fn first_sequence(self, sequence: u64) -> Self;
    #[must_use] fn allow_ttl(self, enabled: bool) -> Self;
    #[must_use] fn marker_ttl(self, ttl: impl Into<Option<Duration>>) -> Self;
    #[must_use] fn allow_rollup(self, enabled: bool) -> Self;
    #[must_use] fn allow_schedules(self, enabled: bool) -> Self;
    #[must_use] fn deny_delete(self) -> Self;
    #[must_use] fn deny_purge(self) -> Self;
    #[must_use] fn seal(self) -> Self;
});

impl From<StreamConfig> for proto::StreamSpec {
    fn from(config: StreamConfig) -> Self {
        config.build()
    }
}

impl ConsumerConfig {
    /// See [`current::ConsumerConfig::new`].
    pub fn new(name: impl Into<String>) -> Self {
        Self(current::ConsumerConfig::new(name))
    }
}

forward!(ConsumerConfig {
    fn build(self) -> proto::ConsumerSpec;
    #[must_use] fn description(self, text: impl Into<String>) -> Self;
    #[must_use] fn start(self, start: Start) -> Self;
    #[must_use] fn last_per_subject(self, enabled: bool) -> Self;
    #[must_use] fn filter(self, filter: impl Into<String>) -> Self;
    #[must_use] fn ack(self, mode: AckMode) -> Self;
    #[must_use] fn ack_wait(self, wait: Duration) -> Self;
    #[must_use] fn backoff(self, delays: impl IntoIterator<Item = Duration>) -> Self;
    #[must_use] fn max_deliver(self, count: u32) -> Self;
    #[must_use] fn max_ack_pending(self, count: u32) -> Self;
    #[must_use] fn sharing(self, sharing: Sharing) -> Self;
    #[must_use] fn headers_only(self, enabled: bool) -> Self;
    #[must_use] fn inactive_after(self, time: impl Into<Option<Duration>>) -> Self;
    #[must_use] fn paused_until(self, time: impl Into<Option<SystemTime>>) -> Self;
    #[must_use] fn metadata(self, key: impl Into<String>, value: impl Into<String>) -> Self;
    #[must_use] fn bytes_per_second(self, rate: u64) -> Self;
    #[must_use] fn replay(self, replay: Replay) -> Self;
});

impl From<ConsumerConfig> for proto::ConsumerSpec {
    fn from(config: ConsumerConfig) -> Self {
        config.build()
    }
}
