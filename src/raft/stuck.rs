//! Detects a stalled disk, whose writes neither complete nor fail, such as a detached volume.
//!
//! A leader on a stalled disk stays the leader, because its followers form a quorum. It applies nothing, though, so no
//! client gets a response. The node therefore transfers its leaderships and forwards client requests as if it had no
//! replicas, since its own replicas may still claim to be leaders. The node makes this decision locally, because the
//! planner may be on the same disk.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use super::Groups;

/// Time without a completed write after which the disk counts as stalled. About ten times the duration of a write on a
/// slow disk.
const STUCK: Duration = Duration::from_secs(15);
/// Number of consecutive stalled checks after which the node exits. Each heartbeat queues a little memory behind the
/// stalled disk.
const LOOKS_MAX: u32 = 3_600;
const LOOK: Duration = Duration::from_secs(1);
const HAND_OVER: Duration = Duration::from_secs(2);

impl Groups {
    /// Returns whether this node's disk is stalled.
    pub(super) fn is_stuck(&self) -> bool {
        self.is_stuck.load(Ordering::Relaxed)
    }
}

/// Checks the disk every second, and transfers leadership away while it is stalled. Returns when cancelled or, on a
/// node with peers, when the disk has been stalled for an hour.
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
        // `state/` may be on a different disk than the log.
        let before = std::mem::replace(&mut written, groups.state().writes_before_pending());
        if written.is_none() || written != before {
            moved = Instant::now();
        }
        let is_stuck = moved.elapsed() >= STUCK || led.iter().any(|group| group.log().unsynced_for() >= STUCK);
        // Require two consecutive checks, because a process that was paused has not synced anything either.
        looks = if is_stuck { looks + 1 } else { 0 };
        groups.is_stuck.store(looks >= 2, Ordering::Relaxed);
        if looks < 2 {
            continue;
        }
        if looks >= LOOKS_MAX && groups.peers().is_some() {
            return tracing::error!("the disk has not completed an fsync for an hour; shutting down the node");
        }
        led.retain(|group| group.leads() && group.members().voters.len() > 1);
        let handed_over = led.iter().map(|group| async move {
            match group.step_down(HAND_OVER).await {
                Ok(()) => tracing::warn!(group = %group.id, "the disk has not completed an fsync for {STUCK:?}; transferred leadership to another node"),
                // An earlier transfer may have succeeded unnoticed, because stepping down needs a disk write. The next
                // check retries.
                Err(error) => tracing::debug!(group = %group.id, %error, "the disk is stalled and the leadership transfer failed"),
            }
        });
        if token.run_until_cancelled(join_all(handed_over)).await.is_none() {
            return;
        }
    }
}
