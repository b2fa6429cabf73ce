//! Keeps the readers of a predecessor's shards at about the same append time.
//!
//! Append times never decrease within a shard. If one reader ran ahead, the copies from the other shards would therefore
//! get its later times, and their ages would restart.

use tokio::sync::watch;

use crate::wire::internal::MirroredBatch;

/// A reader may be ahead by this fraction of the age of the oldest uncopied message.
const LEAD_DIVISOR: u64 = 100;
const LEAD_MIN_US: u64 = 1_000_000;

/// The append time of each shard's next message. It is 0 before the first read, and `u64::MAX` at the shard's end.
pub(super) struct Pace(watch::Sender<Vec<u64>>);

impl Pace {
    pub(super) fn new(shards: u32) -> Self {
        Self(watch::Sender::new(vec![0; shards as usize]))
    }

    /// Waits until the first of a shard's `batches` may be copied, and returns how many of them may.
    pub(super) async fn admit(&self, shard: u32, batches: &[MirroredBatch], now_us: u64) -> usize {
        let next = batches.first().map(|batch| batch.append_time_us);
        self.0
            .send_modify(|times| times[shard as usize] = next.unwrap_or(u64::MAX));
        let Some(next) = next else { return 0 };
        let mut changes = self.0.subscribe();
        let admitted = changes.wait_for(|times| next <= horizon(times, now_us)).await;
        let limit = admitted.map_or(u64::MAX, |times| horizon(&times, now_us));
        batches.partition_point(|batch| batch.append_time_us <= limit)
    }
}

/// Returns the latest append time that may be copied.
fn horizon(times: &[u64], now_us: u64) -> u64 {
    let oldest = times.iter().copied().min().unwrap_or(u64::MAX);
    oldest.saturating_add((now_us.saturating_sub(oldest) / LEAD_DIVISOR).max(LEAD_MIN_US))
}
