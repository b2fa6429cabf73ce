//! Sends a leader's heartbeats, and suspends a follower's election timer while node heartbeats arrive.
//!
//! openraft gives each group its own phase. Here, all groups of a node share one phase, so their heartbeats to a peer share a
//! wake-up and a frame.

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::{Instant as _, ServerState};
use rand::RngExt as _;
use tokio::time::Instant;

use crate::group::idle::IdleLeader;
use crate::group::{Group, RaftTimings};
use crate::model::ReplicaId;
use crate::types::RaftInstant;

/// Number of heartbeats without a new entry after which a group is idle.
const IDLE_AFTER: u32 = 30;
/// An idle group sends one in this many heartbeats itself, to exchange hints and to detect a stopped replica.
const IDLE_INTERVALS: u32 = 10;
/// With slower heartbeats, a group with one silent follower would appear to have lost its quorum before it woke.
const IDLE_HEARTBEAT_MAX: Duration = Duration::from_millis(200);

/// Runs until the replica stops. Heartbeats are due at multiples of the heartbeat interval after `origin`.
pub(super) async fn run(group: Group, timings: RaftTimings, origin: Instant) {
    let raft = group.raft();
    let mut metrics = raft.server_metrics();
    let timeout = timings.election_max + rand::rng().random_range(timings.election_min..=timings.election_max);
    let (mut activity, mut due) = (Activity::default(), Instant::now());
    loop {
        tokio::select! {
            biased;
            changed = metrics.changed() => match changed {
                Ok(()) => activity = Activity::default(),
                Err(_) => break,
            },
            () = group.idle.woken.notified() => activity = Activity::default(),
            () = tokio::time::sleep_until(due) => {}
        }
        let (state, now) = (metrics.borrow_watched().state, Instant::now());
        due = round_down(now, origin, timings.heartbeat) + timings.heartbeat;
        // openraft's own timer ignores node heartbeats, so it must not run until the timeout after the last one.
        let left = group
            .idle
            .contact
            .lock()
            .and_then(|at| timeout.checked_sub(at.elapsed()));
        let left = left.filter(|left| !left.is_zero() && matches!(state, ServerState::Follower | ServerState::Learner));
        if let Some(left) = left {
            due = round_down(now + left, origin, timings.heartbeat)
                .max(due)
                .min(now + left);
        }
        // Every call wakes the replica.
        if raft.runtime_config().is_elect_enabled() != left.is_none() {
            raft.runtime_config().elect(left.is_none());
        }
        if !state.is_leader() {
            *group.idle.leader.lock() = None;
        } else if timings.heartbeat <= IDLE_HEARTBEAT_MAX && !activity.needs_heartbeat(&group) {
            let interval = timings.heartbeat * IDLE_INTERVALS;
            due = round_down(now, origin, interval) + interval;
        } else if raft.trigger().heartbeat().await.is_err() {
            break;
        }
    }
    group.idle.wake();
}

/// Rounds `time` down to a multiple of `interval` after `origin`.
fn round_down(time: Instant, origin: Instant, interval: Duration) -> Instant {
    time - Duration::from_nanos(((time - origin).as_nanos() % interval.as_nanos()) as u64)
}

/// Decides when a leader's group is idle.
#[derive(Default)]
struct Activity {
    last_index: Option<u64>,
    /// Number of heartbeats since `last_index` changed.
    unchanged: u32,
    /// When the last heartbeat was sent, until its responses have been checked.
    sent: Option<RaftInstant>,
}

impl Activity {
    fn needs_heartbeat(&mut self, group: &Group) -> bool {
        let last_index = group.with_metrics(|metrics| metrics.last_log_index);
        self.unchanged = if last_index == self.last_index {
            self.unchanged.saturating_add(1)
        } else {
            0
        };
        self.last_index = last_index;
        if let Some(sent) = self.sent.take() {
            match (self.unchanged >= IDLE_AFTER).then(|| settled(group, sent)).flatten() {
                // One more heartbeat bridges the time until the first node heartbeat.
                Some(leader) => {
                    if group.idle.enter(leader) {
                        return false;
                    }
                }
                None => *group.idle.leader.lock() = None,
            }
        }
        self.sent = Some(RaftInstant::now());
        true
    }
}

/// Returns the leadership if every follower has the whole log, and has responded to the heartbeat at `sent`.
fn settled(group: &Group, sent: RaftInstant) -> Option<IdleLeader> {
    let metrics = group.with_metrics(Clone::clone);
    let others = metrics
        .replication
        .as_ref()?
        .iter()
        .filter(|(id, _)| **id != group.replica.get());
    let followers = others.map(|(id, matched)| {
        let (peers, response) = (group.peers()?, (*metrics.heartbeat.as_ref()?.get(id)?)?);
        let node = peers.map().node_of(ReplicaId::new(*id))?;
        (*response >= sent && matched.map(|id| id.index) == metrics.last_log_index && peers.can_send_heartbeat(node))
            .then_some(node)
    });
    let followers = followers.collect::<Option<_>>()?;
    (!group.is_transferring()).then_some(IdleLeader {
        term: metrics.current_term,
        followers,
    })
}
