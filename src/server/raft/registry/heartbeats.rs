//! Sends a leader's heartbeats, and runs openraft's ticks only while an election may be needed.
//!
//! openraft wakes every replica five times per heartbeat interval, and gives each group its own phase. Here, all groups
//! of a node share one phase, so their heartbeats to a peer share a wake-up and a frame.

use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::time::{Instant, MissedTickBehavior};

use crate::group::{Group, RaftTimings};

/// Runs until the replica stops. Heartbeats are due at multiples of the heartbeat interval after `origin`.
pub(super) async fn run(group: Group, timings: RaftTimings, origin: Instant) {
    let raft = group.raft();
    let mut metrics = raft.server_metrics();
    let mut interval = tokio::time::interval_at(origin, timings.heartbeat);
    // This is the only behavior that keeps the phase after a delay.
    interval.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        tokio::select! {
            biased;
            changed = metrics.changed() => if changed.is_err() {
                return;
            },
            _ = interval.tick() => {}
        }
        let state = metrics.borrow_watched().state;
        let silence = group.last_heartbeat.lock().map(|at| at.elapsed());
        raft.runtime_config().tick(needs_ticks(state, silence, timings));
        if state.is_leader() && raft.trigger().heartbeat().await.is_err() {
            return;
        }
    }
}

/// Returns whether openraft must check the election timeout. `silence` is the time since the last accepted heartbeat.
///
/// A follower's election timeout starts when the leader's lease expires, and the lease is longer than the interval
/// between two calls. Ticks therefore resume before the timeout can expire.
fn needs_ticks(state: ServerState, silence: Option<Duration>, timings: RaftTimings) -> bool {
    match state {
        ServerState::Leader | ServerState::Shutdown => false,
        ServerState::Candidate => true,
        ServerState::Follower | ServerState::Learner => silence.is_none_or(|time| time >= timings.election_min),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_replicas_without_a_live_leader_tick() {
        let timings = RaftTimings::single_node();
        let ticks = |state, silence| needs_ticks(state, silence, timings);
        assert!(!ticks(ServerState::Leader, None));
        assert!(!ticks(ServerState::Follower, Some(timings.heartbeat)));
        assert!(ticks(ServerState::Follower, Some(timings.election_min)));
        assert!(ticks(ServerState::Follower, None));
        assert!(ticks(ServerState::Candidate, Some(Duration::ZERO)));
    }
}
