//! The state of a group whose heartbeats are replaced by node heartbeats.
//!
//! A group is *idle* if it has had no new entry for a while, and every follower responds and has the whole log. Its
//! node then sends each peer one heartbeat with the terms of all idle groups. A follower measures the lease and the
//! election timeout from the last heartbeat of either kind, so a failover takes no longer.
//!
//! The group wakes for a proposal, and when a follower or its node stops responding. Node heartbeats only delay
//! elections: commits and read barriers never rely on them.

use std::sync::atomic::{AtomicBool, Ordering};

use openraft::{Instant as _, ReadPolicy};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::model::NodeId;
use crate::transport::RaftHandle;
use crate::types::RaftInstant;

/// The leadership that node heartbeats announce.
pub(crate) struct IdleLeader {
    pub term: u64,
    pub followers: Vec<NodeId>,
}

#[derive(Default)]
pub(crate) struct Idle {
    pub leader: Mutex<Option<IdleLeader>>,
    /// When node heartbeats last arrived from the leader or, on the leader, from all followers.
    pub contact: Mutex<Option<RaftInstant>>,
    pub woken: Notify,
    /// Whether the group has been idle since its last proposal.
    needs_lease: AtomicBool,
}

impl Idle {
    /// Makes the group idle, just after all followers have responded. Returns whether it already was.
    pub fn enter(&self, leader: IdleLeader) -> bool {
        *self.contact.lock() = Some(RaftInstant::now());
        self.needs_lease.store(!leader.followers.is_empty(), Ordering::Relaxed);
        self.leader.lock().replace(leader).is_some()
    }

    /// Resumes the group's own heartbeats.
    pub fn wake(&self) {
        if self.leader.lock().take().is_some() {
            self.woken.notify_one();
        }
    }

    /// Renews openraft's lease, without which it rejects writes.
    pub async fn prepare_write(&self, raft: &RaftHandle) {
        self.wake();
        if self.needs_lease.load(Ordering::Relaxed) {
            // This waits for at most the length of a lease. After a failure, the write reports the cause.
            let _ = Box::pin(raft.get_read_linearizer(ReadPolicy::ReadIndex)).await;
            self.needs_lease.store(false, Ordering::Relaxed);
        }
    }

    /// Returns the later of a response time that openraft reports and the last contact.
    pub fn latest(&self, response: RaftInstant) -> RaftInstant {
        self.contact.lock().map_or(response, |contact| contact.max(response))
    }
}
