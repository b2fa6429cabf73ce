//! Detects that a group would gain from a second leader and apply loop.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use prost::Message;

use crate::model::{ShardId, micros};
use crate::wire::internal::{self as pb, group_command::Op};

/// Time per second for applying entries. A leader needs several times as much for receiving and replicating them.
const BUSY_APPLY_TIME: Duration = Duration::from_millis(300);
/// Bytes of entries per second. A leader sends them to each follower.
const BUSY_BYTES: u64 = 16 << 20;
/// Number of consecutive seconds for which a busy group reaches either limit.
const BUSY_SECONDS: u64 = 10;
/// A shard dominates its group if it receives more than this many times the bytes of all other shards together.
const DOMINANCE: u64 = 4;

/// The work of a replica's state machine.
#[derive(Debug, Default)]
pub struct Load {
    apply_us: AtomicU64,
    bytes: AtomicU64,
    busy_seconds: AtomicU64,
    /// The published bytes of each shard while the group is at a limit. They are halved once a second.
    published: Mutex<HashMap<ShardId, u64>>,
}

impl Load {
    pub(crate) fn record(&self, apply_time: Duration, bytes: usize) {
        self.apply_us.fetch_add(micros(apply_time), Relaxed);
        self.bytes.fetch_add(bytes as u64, Relaxed);
    }

    pub(crate) fn record_command(&self, command: &pb::GroupCommand) {
        if self.busy_seconds.load(Relaxed) > 0
            && let Some(Op::Publish(publish)) = &command.op
        {
            let shard = ShardId::new(publish.shard_id);
            *self.published.lock().entry(shard).or_default() += publish.encoded_len() as u64;
        }
    }

    /// Must be called once a second.
    pub(crate) fn sample(&self) {
        let (apply_us, bytes) = (self.apply_us.swap(0, Relaxed), self.bytes.swap(0, Relaxed));
        if apply_us >= micros(BUSY_APPLY_TIME) || bytes >= BUSY_BYTES {
            self.busy_seconds.fetch_add(1, Relaxed);
        } else {
            self.busy_seconds.store(0, Relaxed);
        }
        self.published.lock().retain(|_, bytes| {
            *bytes /= 2;
            *bytes > 0
        });
    }

    pub fn is_busy(&self) -> bool {
        self.busy_seconds.load(Relaxed) >= BUSY_SECONDS
    }

    /// Returns the shard that keeps the group busy, if there is one and if it delays the publishes of another.
    pub fn dominant_shard(&self) -> Option<ShardId> {
        let published = self.published.lock();
        let (shard, bytes) = published.iter().max_by_key(|(_, bytes)| **bytes)?;
        let others = published.values().sum::<u64>() - bytes;
        (self.is_busy() && others > 0 && *bytes > DOMINANCE * others).then_some(*shard)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the dominant shard after a busy period, in which shard `n` receives `sizes[n]` bytes per second.
    fn dominant_with(sizes: &[usize]) -> Option<u64> {
        let load = Load::default();
        for _ in 0..BUSY_SECONDS {
            assert_eq!(load.dominant_shard(), None);
            for (shard_id, size) in (0..).zip(sizes) {
                let item = pb::PublishItem {
                    batch: vec![0; *size].into(),
                    ..Default::default()
                };
                let op = Op::Publish(pb::Publish {
                    shard_id,
                    items: vec![item],
                    ..Default::default()
                });
                load.record_command(&pb::GroupCommand {
                    op: Some(op),
                    ..Default::default()
                });
            }
            load.record(BUSY_APPLY_TIME, 0);
            load.sample();
        }
        load.dominant_shard().map(ShardId::get)
    }

    #[test]
    fn shard_dominates_only_neighbours_that_are_active_and_much_smaller() {
        assert_eq!(dominant_with(&[100, 9_000, 100]), Some(1));
        assert_eq!(dominant_with(&[9_000]), None);
        assert_eq!(dominant_with(&[2_000, 9_000, 2_000]), None);
    }

    #[test]
    fn only_sustained_load_is_busy() {
        let load = Load::default();
        for (time, bytes) in [(BUSY_APPLY_TIME, 0), (Duration::ZERO, BUSY_BYTES as usize)] {
            for _ in 0..BUSY_SECONDS {
                assert!(!load.is_busy());
                load.record(time, bytes);
                load.sample();
            }
            assert!(load.is_busy());
            load.sample();
        }
    }
}
