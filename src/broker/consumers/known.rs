//! Consumer statistics that a leader keeps in memory for operators. They are not replicated.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::machine::AckTimes;
use crate::model::ShardId;
use crate::raft::{ShardDirectory, ShardHandle};
use crate::wire::internal as pb;

/// Length of one window of ack times. Reports cover the current window and the previous one.
const PERIOD: Duration = Duration::from_secs(300);

struct OfConsumer {
    /// The session that holds an exclusive consumer, and its client's name.
    holder: (u64, String),
    since: Instant,
    times: AckTimes,
    before: AckTimes,
}

impl OfConsumer {
    /// Starts a new window if the current one has ended.
    fn pass_time(&mut self, now: Instant) {
        let passed = now.saturating_duration_since(self.since);
        if passed < PERIOD {
            return;
        }
        let times = std::mem::take(&mut self.times);
        self.before = if passed < 2 * PERIOD {
            times
        } else {
            AckTimes::default()
        };
        self.since = now;
    }
}

#[derive(Default)]
pub(super) struct Known(Mutex<BTreeMap<(ShardId, u64), OfConsumer>>);

impl Known {
    fn change(&self, shard: ShardId, consumer: u64, change: impl FnOnce(&mut OfConsumer)) {
        let now = Instant::now();
        let mut known = self.0.lock();
        let of_consumer = known.entry((shard, consumer)).or_insert_with(|| OfConsumer {
            holder: (0, String::new()),
            since: now,
            times: AckTimes::default(),
            before: AckTimes::default(),
        });
        of_consumer.pass_time(now);
        change(of_consumer);
    }

    /// Removes the entries of consumers that no longer exist on this node.
    pub fn keep(&self, shards: &ShardDirectory) {
        let is_here = |shard, consumer| {
            shards
                .get(shard)
                .is_some_and(|shared| shared.consumer(consumer).is_some())
        };
        self.0.lock().retain(|(shard, consumer), _| is_here(*shard, *consumer));
    }

    pub fn note_holder(&self, shard: ShardId, consumer: u64, holder: (u64, String)) {
        self.change(shard, consumer, |known| known.holder = holder);
    }

    pub fn note_times(&self, shard: ShardId, consumer: u64, times: &AckTimes) {
        self.change(shard, consumer, |known| known.times.merge(times));
    }

    /// Adds the holder and the ack times to a consumer's report.
    pub fn complete(&self, shared: &ShardHandle, figures: &mut pb::ConsumerFigures) {
        let id = figures.consumer.as_ref().map_or(0, |consumer| consumer.id);
        let mut known = self.0.lock();
        let (Some(known), Some(shard)) = (known.get_mut(&(shared.shard, id)), &mut figures.shard) else {
            return;
        };
        known.pass_time(Instant::now());
        let holder = shared.consumer(id).map_or(0, |status| status.holder.0);
        if holder != 0 && known.holder.0 == holder {
            shard.holder.clone_from(&known.holder.1);
        }
        let mut times = known.before.clone();
        times.merge(&known.times);
        shard.ack_times = times.counts().to_vec();
    }
}
