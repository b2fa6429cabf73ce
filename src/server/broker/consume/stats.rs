//! Consumer statistics that a leader keeps in memory for operators. They are not replicated.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::machine::AckTimes;
use crate::model::ShardId;
use crate::raft::{ShardDirectory, ShardHandle};
use crate::wire::internal as pb;

/// Length of the time window in which ack latencies (from delivery to ack) are collected. Reports cover the current
/// window and the previous window.
const WINDOW_DURATION: Duration = Duration::from_secs(300);

struct Entry {
    /// The session that holds an exclusive consumer, and its client's name.
    holder: (u64, String),
    since: Instant,
    times: AckTimes,
    previous: AckTimes,
    /// Redeliveries that the metrics have not taken yet.
    redelivered: u64,
}

impl Entry {
    /// Starts a new window if the current one has ended.
    fn rotate(&mut self, now: Instant) {
        let passed = now.saturating_duration_since(self.since);
        if passed < WINDOW_DURATION {
            return;
        }
        let times = std::mem::take(&mut self.times);
        self.previous = if passed < 2 * WINDOW_DURATION {
            times
        } else {
            AckTimes::default()
        };
        self.since = now;
    }
}

#[derive(Default)]
pub(super) struct ConsumerStats(Mutex<BTreeMap<(ShardId, u64), Entry>>);

impl ConsumerStats {
    fn update(&self, shard: ShardId, consumer: u64, change: impl FnOnce(&mut Entry)) {
        let now = Instant::now();
        let mut entries = self.0.lock();
        let entry = entries.entry((shard, consumer)).or_insert_with(|| Entry {
            holder: (0, String::new()),
            since: now,
            times: AckTimes::default(),
            previous: AckTimes::default(),
            redelivered: 0,
        });
        entry.rotate(now);
        change(entry);
    }

    /// Removes the statistics of consumers that no longer exist on this node.
    pub fn prune(&self, shards: &ShardDirectory) {
        let is_here = |shard, consumer| {
            shards
                .get(shard)
                .is_some_and(|shared| shared.consumer(consumer).is_some())
        };
        self.0.lock().retain(|(shard, consumer), _| is_here(*shard, *consumer));
    }

    pub fn record_holder(&self, shard: ShardId, consumer: u64, holder: (u64, String)) {
        self.update(shard, consumer, |known| known.holder = holder);
    }

    pub fn record_ack_times(&self, shard: ShardId, consumer: u64, times: &AckTimes) {
        self.update(shard, consumer, |known| known.times.merge(times));
    }

    pub fn record_redeliveries(&self, shard: ShardId, consumer: u64, messages: u64) {
        self.update(shard, consumer, |known| known.redelivered += messages);
    }

    pub fn take_redeliveries(&self) -> HashMap<(ShardId, u64), u64> {
        let mut entries = self.0.lock();
        let counted = entries.iter_mut().filter(|(_, entry)| entry.redelivered > 0);
        counted
            .map(|(key, entry)| (*key, std::mem::take(&mut entry.redelivered)))
            .collect()
    }

    /// Adds two values to a consumer's report: the client that holds it, if it is exclusive, and its ack latencies.
    pub fn fill_report(&self, shared: &ShardHandle, figures: &mut pb::ConsumerFigures) {
        let id = figures.consumer.as_ref().map_or(0, |consumer| consumer.id);
        let mut known = self.0.lock();
        let (Some(known), Some(shard)) = (known.get_mut(&(shared.shard, id)), &mut figures.shard) else {
            return;
        };
        known.rotate(Instant::now());
        let holder = shared.consumer(id).map_or(0, |status| status.holder.0);
        if holder != 0 && known.holder.0 == holder {
            shard.holder.clone_from(&known.holder.1);
        }
        let mut times = known.previous.clone();
        times.merge(&known.times);
        shard.ack_times = times.counts().to_vec();
    }
}
