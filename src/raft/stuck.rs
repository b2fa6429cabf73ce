//! Handles a disk that accepts no writes and returns no error, like that of a detached volume. The disks of the other
//! replicas form a quorum, so a leader on the stuck disk continues to lead; but it applies nothing, and no client gets
//! an answer. So this node hands over its leaderships, and serves its clients through other nodes as if it had no
//! replicas, because its own may still report that they lead. It decides that by itself, because the planner may run on
//! the same disk.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use super::Groups;

/// Ten times as long as a write takes on a slow disk.
const STUCK: Duration = Duration::from_secs(15);
/// After so many checks the node ends: each heartbeat leaves a little in memory that waits for the disk.
const LOOKS_MAX: u32 = 3_600;
const LOOK: Duration = Duration::from_secs(1);
const HAND_OVER: Duration = Duration::from_secs(2);

impl Groups {
    /// Whether this node's disk has accepted nothing for a while.
    pub(super) fn is_stuck(&self) -> bool {
        self.is_stuck.load(Ordering::Relaxed)
    }
}

/// Checks every second until cancelled, or until the disk has been stuck for an hour.
pub async fn leave_stuck_disk(groups: Arc<Groups>, token: CancellationToken) {
    let mut look = tokio::time::interval(LOOK);
    look.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut looks = 0;
    let (mut written, mut moved) = (None, Instant::now());
    loop {
        tokio::select! {
            () = token.cancelled() => return,
            _ = look.tick() => {}
        }
        let mut led = groups.all();
        // `state/` may be on a disk of its own.
        let before = std::mem::replace(&mut written, groups.state().writes_before_pending());
        if written.is_none() || written != before {
            moved = Instant::now();
        }
        let is_stuck = moved.elapsed() >= STUCK || led.iter().any(|group| group.log().unsynced_for() >= STUCK);
        // Twice in a row: a process that stood still has synced nothing either.
        looks = if is_stuck { looks + 1 } else { 0 };
        groups.is_stuck.store(looks >= 2, Ordering::Relaxed);
        if looks < 2 {
            continue;
        }
        if looks >= LOOKS_MAX && groups.peers().is_some() {
            return tracing::error!("the disk has synced nothing for an hour: the node ends");
        }
        led.retain(|group| group.leads() && group.members().voters.len() > 1);
        let handed_over = led.iter().map(|group| async move {
            match group.step_down(HAND_OVER).await {
                Ok(()) => tracing::warn!(group = %group.id, "the disk has synced nothing for {STUCK:?}: another node leads now"),
                // It may have handed over before and not have noticed, which takes a disk write. It is tried again.
                Err(error) => tracing::debug!(group = %group.id, %error, "the disk is stuck, and the lead is not handed over"),
            }
        });
        if token.run_until_cancelled(join_all(handed_over)).await.is_none() {
            return;
        }
    }
}
