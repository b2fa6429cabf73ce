//! Detects that a group would gain from a second leader and apply loop.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use crate::model::micros;

/// Time per second for applying entries. A leader needs several times as much for receiving and replicating them.
const BUSY_APPLY_TIME: Duration = Duration::from_millis(300);
/// Bytes of entries per second. A leader sends them to each follower.
const BUSY_BYTES: u64 = 16 << 20;
/// Number of consecutive seconds for which a busy group reaches either limit.
const BUSY_SECONDS: u64 = 10;

/// The work of a replica's state machine.
#[derive(Debug, Default)]
pub struct Load {
    apply_us: AtomicU64,
    bytes: AtomicU64,
    busy_seconds: AtomicU64,
}

impl Load {
    pub(crate) fn record(&self, apply_time: Duration, bytes: usize) {
        self.apply_us.fetch_add(micros(apply_time), Relaxed);
        self.bytes.fetch_add(bytes as u64, Relaxed);
    }

    /// Must be called once a second.
    pub(crate) fn sample(&self) {
        let (apply_us, bytes) = (self.apply_us.swap(0, Relaxed), self.bytes.swap(0, Relaxed));
        if apply_us >= micros(BUSY_APPLY_TIME) || bytes >= BUSY_BYTES {
            self.busy_seconds.fetch_add(1, Relaxed);
        } else {
            self.busy_seconds.store(0, Relaxed);
        }
    }

    pub fn is_busy(&self) -> bool {
        self.busy_seconds.load(Relaxed) >= BUSY_SECONDS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
