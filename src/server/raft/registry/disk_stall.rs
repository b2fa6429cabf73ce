//! Detects a stalled disk, such as a detached volume, on which reads or writes neither complete nor fail.
//!
//! A leader on a stalled disk stays the leader, because its followers form a quorum. It applies nothing, though, so no
//! client gets a response. The node therefore transfers its leaderships. It also forwards client requests as if it had
//! no replicas, because its own replicas may still claim to be leaders. The node decides this itself, because the
//! placement planner may be running on the same stalled disk.
//!
//! A replica is bypassed after [`BYPASS_TIMEOUT`] if the other replicas can serve its group. If their disks are slow too,
//! that would only turn latency into errors, so the node waits for [`STALL_TIMEOUT`].

pub(crate) mod reads;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use crate::base::alarms::{AlarmKind, Alarms};
use crate::base::boxed;
use crate::model::GroupId;
use crate::{Group, Groups};

/// Time without a completed write after which the disk counts as stalled. About ten times the duration of a write on a
/// slow disk.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Number of consecutive checks that find the disk stalled before the node exits. The node cannot wait forever, because
/// writes accumulate in memory.
const STALLED_CHECKS_MAX: u32 = 4 * 3_600;
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A write that takes this long is slow.
const SLOW_WRITE_LIMIT: Duration = Duration::from_secs(1);
/// Time without a completed write after which the other replicas take over, if they are not slow.
const BYPASS_TIMEOUT: Duration = Duration::from_millis(2_500);
/// Number of consecutive checks that must find only this replica slow. They span the time from [`SLOW_WRITE_LIMIT`] to
/// [`BYPASS_TIMEOUT`].
const BYPASS_CHECKS: u32 = 6;
/// Time for a leadership transfer. Proposals that are in flight can complete during this time.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(750);

impl Groups {
    /// Returns whether this node's disk is stalled.
    pub(crate) fn is_disk_stalled(&self) -> bool {
        self.is_disk_stalled.load(Ordering::Relaxed)
    }

    /// Returns whether the disk is stalled, or a replica is bypassed because the disk is slow.
    pub fn has_stalled_replica(&self) -> bool {
        self.is_disk_stalled() || self.all().iter().any(Group::is_bypassed)
    }

    /// Raises and clears the alarm `disk_stalled` until cancelled.
    pub async fn report_disk_stall(self: Arc<Self>, alarms: Alarms, token: CancellationToken) {
        while token
            .run_until_cancelled(tokio::time::sleep(CHECK_INTERVAL))
            .await
            .is_some()
        {
            if self.has_stalled_replica() {
                alarms.raise(
                    AlarmKind::DiskStalled,
                    "the disk has not completed an fsync or a read for several seconds",
                );
            } else {
                alarms.clear(AlarmKind::DiskStalled);
            }
        }
    }
}

/// Returns whether the replica leads and has not started a transfer. After a transfer, a replica on a stalled disk still
/// claims to be the leader, because stepping down needs a write.
fn holds_leadership(group: &Group) -> bool {
    group.status().is_leader && !group.is_transferring()
}

/// Returns whether the group's clients can be served without this replica.
fn is_dispensable(group: &Group) -> bool {
    if !holds_leadership(group) {
        return true;
    }
    let report = group.report();
    let fast = report.replicas.iter().filter(|other| {
        other.voter
            && other.replica != group.replica
            && other
                .last_ack
                .is_some_and(|ago| ago < SLOW_WRITE_LIMIT + group.heartbeat_interval())
            && other.log_lag.time < SLOW_WRITE_LIMIT
            && !group.hold.is_state_slow(other.replica)
    });
    fast.count() > group.members().voters.len() / 2
}

/// Transfers the leadership, if any, and takes the replica out of service. Unless `is_forced` is set, a leader that
/// cannot start the transfer stays in service.
async fn bypass(groups: &Groups, group: &Group, is_forced: bool) {
    if holds_leadership(group) && group.members().voters.len() > 1 {
        // A transfer can succeed although it times out here. If it has not started, the next check retries.
        let outcome = tokio::time::timeout(TRANSFER_TIMEOUT, group.step_down(TRANSFER_TIMEOUT)).await;
        tracing::debug!(group = %group.id, ?outcome, "requested a leadership transfer because the disk is stalled");
    }
    if group.set_bypassed(is_forced || !holds_leadership(group)) {
        groups.wake_readers(group.id);
    }
}

/// Checks the disk periodically, and moves work to other nodes while it is stalled. Returns when cancelled or, on a node
/// with peers, when the disk has been stalled for an hour.
#[boxed]
pub async fn watch_disk_stall(groups: Arc<Groups>, token: CancellationToken) {
    let mut ticker = tokio::time::interval(CHECK_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut stalled_checks = 0;
    let mut slow_checks: BTreeMap<GroupId, u32> = BTreeMap::new();
    let (mut written, mut last_progress) = (None, Instant::now());
    let mut last_read_progress = last_progress;
    while token.run_until_cancelled(ticker.tick()).await.is_some() {
        let all = groups.all();
        // `state/` may be on a different disk than the log.
        let before = std::mem::replace(&mut written, groups.state().writes_before_pending());
        if written.is_none() || written != before {
            last_progress = Instant::now();
        }
        if groups.disk_reads().advance() {
            last_read_progress = Instant::now();
        }
        let state_wait = last_progress.min(last_read_progress).elapsed();
        groups
            .is_state_slow
            .store(state_wait >= SLOW_WRITE_LIMIT, Ordering::Relaxed);
        let wait_of = |group: &Group| group.log().unsynced_for().max(state_wait);
        let is_overdue = all.iter().any(|group| wait_of(group) >= STALL_TIMEOUT);
        // Require several checks, because the first checks after a process pause also find no recent fsync.
        stalled_checks = if is_overdue { stalled_checks + 1 } else { 0 };
        let is_stalled = stalled_checks >= BYPASS_CHECKS;
        groups.is_disk_stalled.store(is_stalled, Ordering::Relaxed);
        if groups.peers().is_some() {
            if stalled_checks >= STALLED_CHECKS_MAX {
                return tracing::error!(
                    "the disk has not completed an fsync or a read for an hour; shutting down the node"
                );
            }
            let earlier = std::mem::take(&mut slow_checks);
            let mut transfers = Vec::new();
            for group in &all {
                let (wait, mut checks) = (wait_of(group), 0);
                if wait >= SLOW_WRITE_LIMIT && is_dispensable(group) {
                    checks = earlier.get(&group.id).copied().unwrap_or(0).saturating_add(1);
                    slow_checks.insert(group.id, checks);
                }
                if is_stalled || (checks >= BYPASS_CHECKS && (wait >= BYPASS_TIMEOUT || group.is_bypassed())) {
                    transfers.push(bypass(&groups, group, is_stalled));
                } else {
                    group.set_bypassed(false);
                }
            }
            token.run_until_cancelled(join_all(transfers)).await;
            if all.iter().any(Group::is_bypassed) {
                groups.disk_reads().stalled.notify_waiters();
            }
        }
    }
}
