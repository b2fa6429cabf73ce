//! The values at `/metrics/streams`, and the choice of the streams and consumers that are listed.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use crate::control::view::StreamView;
use crate::wire::v1;

/// Maximum number of streams in a sample, and of consumers.
const LISTED_MAX: usize = 1_000;
/// A stream that rejects publishes at its limit is listed before busier streams once it has used this much of it.
const NEARLY_FULL_RATIO: f64 = 0.8;

/// A node's share of the streams and consumers at one time.
#[derive(Debug, Default)]
pub struct StreamsSample {
    pub streams: Vec<StreamSample>,
    pub consumers: Vec<ConsumerSample>,
    /// Number of streams that have a shard led by this node and are not listed.
    pub omitted_streams: u64,
    /// Number of consumers that have a shard led by this node and are not listed.
    pub omitted_consumers: u64,
}

/// A stream with a replica on this node. Except for the counter, the values cover the shards that the node leads.
#[derive(Debug)]
pub struct StreamSample {
    pub stream: Arc<StreamView>,
    pub led_shards: u64,
    pub messages: u64,
    pub bytes: u64,
    pub offloaded_bytes: u64,
    pub waiting_bytes: u64,
    /// How much of its message or byte limit the fullest shard uses. `None` without such a limit.
    pub limit_usage: Option<f64>,
    pub published_total: u64,
    /// Number of recently published messages, for ranking.
    pub(super) activity: u64,
}

/// A consumer with a replica on this node. Except for the counters, the values cover the shards that the node leads.
#[derive(Debug, Default)]
pub struct ConsumerSample {
    pub namespace: String,
    pub stream: String,
    pub name: String,
    pub led_shards: u64,
    pub backlog: u64,
    /// Number of undelivered messages that have not been compared with the consumer's filters.
    pub uncounted: u64,
    pub unacknowledged: u64,
    pub dead_letters: u64,
    /// The longest time for which a shard has had work without an ack.
    pub stalled: Duration,
    /// The longest time for which a delivered message has been unsettled.
    pub oldest_pending: Duration,
    pub acknowledged_total: u64,
    pub redelivered_total: u64,
    /// Number of recently acknowledged or redelivered messages, for ranking.
    pub(super) activity: u64,
}

impl StreamSample {
    pub fn limits(&self) -> v1::Limits {
        self.stream.spec.limits.unwrap_or_default()
    }

    /// Returns whether a full shard rejects publishes instead of deleting messages.
    pub fn discards_new(&self) -> bool {
        self.limits().discard() == v1::DiscardPolicy::New
    }

    fn rank(&self) -> (bool, bool, u64, u64) {
        let is_nearly_full = self.discards_new() && self.limit_usage >= Some(NEARLY_FULL_RATIO);
        (self.led_shards > 0, is_nearly_full, self.activity, self.bytes)
    }
}

impl ConsumerSample {
    /// A stalled or stuck consumer may have no activity, so it is ranked above all others.
    fn rank(&self) -> (bool, bool, bool, u64) {
        (
            self.led_shards > 0,
            !self.stalled.is_zero() || self.oldest_pending.as_secs() >= 60,
            self.dead_letters > 0,
            self.backlog + self.unacknowledged + self.activity,
        )
    }
}

impl StreamsSample {
    /// Keeps the streams and consumers that rank highest. The sort is stable, so the choice among equals does not change
    /// between scrapes.
    ///
    /// Those without a led shard fill the remaining places. Their counters then exist before a leadership arrives,
    /// and Prometheus sees the first increase.
    pub(super) fn select(mut streams: Vec<StreamSample>, mut consumers: Vec<ConsumerSample>) -> Self {
        streams.sort_by_key(|stream| Reverse(stream.rank()));
        consumers.sort_by_key(|consumer| Reverse(consumer.rank()));
        let other_streams = streams.split_off(streams.len().min(LISTED_MAX));
        let other_consumers = consumers.split_off(consumers.len().min(LISTED_MAX));
        streams.shrink_to_fit();
        consumers.shrink_to_fit();
        Self {
            streams,
            consumers,
            omitted_streams: other_streams.iter().filter(|stream| stream.led_shards > 0).count() as u64,
            omitted_consumers: other_consumers.iter().filter(|other| other.led_shards > 0).count() as u64,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consumers_in_trouble_are_listed_before_busy_ones() {
        let consumer = |name: &str, activity| ConsumerSample {
            name: name.into(),
            led_shards: 1,
            activity,
            ..ConsumerSample::default()
        };
        let mut consumers: Vec<_> = (1..=1_200).map(|n| consumer("busy", n * 1_000)).collect();
        consumers.push(ConsumerSample {
            led_shards: 0,
            ..consumer("led-elsewhere", u64::from(u32::MAX))
        });
        consumers.push(ConsumerSample {
            dead_letters: 1,
            ..consumer("dead", 0)
        });
        consumers.push(ConsumerSample {
            backlog: 1,
            stalled: Duration::from_secs(15),
            ..consumer("stalled", 0)
        });
        let sample = StreamsSample::select(Vec::new(), consumers);
        assert_eq!((sample.consumers.len(), sample.omitted_consumers), (LISTED_MAX, 202));
        assert_eq!(
            (&*sample.consumers[0].name, &*sample.consumers[1].name),
            ("stalled", "dead")
        );
        assert_eq!(sample.consumers[2].activity, 1_200_000);
        assert!(sample.consumers.iter().all(|consumer| consumer.led_shards == 1));
    }
}
