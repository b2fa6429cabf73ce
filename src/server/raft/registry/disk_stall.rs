//! Detects a stalled disk, such as a detached volume, on which writes neither complete nor fail.
//!
//! A leader on a stalled disk stays the leader, because its followers form a quorum. It applies nothing, though, so no
//! client gets a response. The node therefore transfers its leaderships. It also forwards client requests as if it had
//! no replicas, because its own replicas may still claim to be leaders. The node decides this itself, because the
//! placement planner may be running on the same stalled disk.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use crate::Groups;

/// Time without a completed write after which the disk counts as stalled. About ten times the duration of a write on a
/// slow disk.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Number of consecutive checks that find the disk stalled before the node exits. The node cannot wait forever, because
/// writes accumulate in memory.
const STALLED_CHECKS_MAX: u32 = 3_600;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

impl Groups {
    /// Returns whether this node's disk is stalled.
    pub(crate) fn is_disk_stalled(&self) -> bool {
        self.is_disk_stalled.load(Ordering::Relaxed)
    }
}

/// Checks the disk every second, and transfers leadership away while it is stalled. Returns when cancelled or, on a
/// node with peers, when the disk has been stalled for an hour.
pub async fn watch_disk_stall(groups: Arc<Groups>, token: CancellationToken) {
    let mut ticker = tokio::time::interval(CHECK_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut stalled_checks = 0;
    let (mut written, mut last_progress) = (None, Instant::now());
    loop {
        tokio::select! {
            () = token.cancelled() => return,
            _ = ticker.tick() => {}
        }
        let mut led = groups.all();
        // `state/` may be on a different disk than the log.
        let before = std::mem::replace(&mut written, groups.state().writes_before_pending());
        if written.is_none() || written != before {
            last_progress = Instant::now();
        }
        let is_stalled = last_progress.elapsed() >= STALL_TIMEOUT
            || led.iter().any(|group| group.log().unsynced_for() >= STALL_TIMEOUT);
        // Require two consecutive stalled checks, because the first check after a process pause also finds no recent
        // fsync.
        stalled_checks = if is_stalled { stalled_checks + 1 } else { 0 };
        groups.is_disk_stalled.store(stalled_checks >= 2, Ordering::Relaxed);
        if stalled_checks < 2 {
            continue;
        }
        if stalled_checks >= STALLED_CHECKS_MAX && groups.peers().is_some() {
            return tracing::error!("the disk has not completed an fsync for an hour; shutting down the node");
        }
        led.retain(|group| group.is_leader() && group.members().voters.len() > 1);
        let transfers = led.iter().map(|group| async move {
            match group.step_down(TRANSFER_TIMEOUT).await {
                Ok(()) => tracing::warn!(group = %group.id, "the disk has not completed an fsync for {STALL_TIMEOUT:?}; transferred leadership to another node"),
                // The error is harmless if an earlier transfer has succeeded. The old leader may not have noticed,
                // because stepping down needs a disk write. The next check retries.
                Err(error) => tracing::debug!(group = %group.id, %error, "the disk is stalled and the leadership transfer failed"),
            }
        });
        if token.run_until_cancelled(join_all(transfers)).await.is_none() {
            return;
        }
    }
}
