//! Aligns the frames of many mirror feeds in time.
//!
//! A lone message costs a packet on the link and a replication round at the mirror. Frames that leave together share
//! both. Only a feed that has caught up waits, so pacing never limits throughput.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::model::micros;

/// Interval at which the feeds of a busy node send. It is the most that pacing adds to a mirror's lag.
const TICK_US: u64 = 50_000;
/// Number of feeds that must send changes within one tick to make the node busy.
const BUSY_FEEDS: usize = 8;
/// Number of ticks for which the node then stays busy.
const BUSY_TICKS: u64 = 5;

#[derive(Default)]
struct Activity {
    tick: u64,
    /// Number of feeds that have sent changes during `tick`.
    feeds: usize,
    busy_until_tick: u64,
}

/// The ticks that a node's feeds share. Each feed uses its own clone.
#[derive(Clone)]
pub(super) struct Pacer {
    start: Instant,
    activity: Arc<Mutex<Activity>>,
    /// The last tick during which this feed sent changes.
    counted_tick: Option<u64>,
}

impl Pacer {
    pub(super) fn new() -> Self {
        Self {
            start: Instant::now(),
            activity: Arc::default(),
            counted_tick: None,
        }
    }

    fn tick(&self) -> u64 {
        micros(self.start.elapsed()) / TICK_US
    }

    /// Returns when the current tick began.
    pub(super) fn tick_start(&self) -> Instant {
        self.start + Duration::from_micros(self.tick() * TICK_US)
    }

    /// Records that this feed has sent changes.
    pub(super) fn record_frame(&mut self) {
        let tick = self.tick();
        if self.counted_tick.replace(tick) == Some(tick) {
            return;
        }
        let mut activity = self.activity.lock();
        if activity.tick < tick {
            (activity.tick, activity.feeds) = (tick, 0);
        }
        activity.feeds += 1;
        if activity.feeds >= BUSY_FEEDS {
            activity.busy_until_tick = tick + BUSY_TICKS;
        }
    }

    pub(super) fn is_busy(&self) -> bool {
        self.tick() < self.activity.lock().busy_until_tick
    }

    /// Waits for the next tick if the node is busy.
    pub(super) async fn wait(&self) {
        if self.is_busy() {
            tokio::time::sleep_until(self.tick_start() + Duration::from_micros(TICK_US)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn feeds_wait_only_while_many_are_active() {
        let node = Pacer::new();
        let mut feeds = vec![node.clone(); BUSY_FEEDS];
        for _ in 0..100 {
            feeds[0].record_frame();
        }
        node.wait().await;
        assert_eq!(node.tick(), 0);

        feeds.iter_mut().for_each(Pacer::record_frame);
        node.wait().await;
        assert_eq!(node.tick(), 1);

        tokio::time::sleep(Duration::from_micros(BUSY_TICKS * TICK_US)).await;
        assert!(!node.is_busy());
    }
}
