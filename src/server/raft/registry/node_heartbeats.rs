//! Exchanges one heartbeat per peer for all idle groups.

use std::collections::BTreeMap;

use openraft::Instant as _;
use parking_lot::Mutex;
use tokio::time::MissedTickBehavior;

use super::Groups;
use crate::group::Group;
use crate::model::{GroupId, NodeId};
use crate::transport::Peers;
use crate::types::RaftInstant;
use crate::wire::internal::NodeHeartbeat;

/// Number of intervals after which a peer's last heartbeat expires.
const EXPIRY_INTERVALS: u32 = 3;

/// The time of each peer's last heartbeat, and whether that peer leads idle groups and so expects heartbeats in return.
pub(super) type Heard = Mutex<BTreeMap<NodeId, (RaftInstant, bool)>>;

pub(super) fn run(groups: &Groups, peers: Peers) -> impl Future<Output = ()> + use<> {
    let mut interval = tokio::time::interval_at(groups.heartbeat_origin, groups.options.timings.heartbeat);
    interval.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let (token, groups) = (groups.tasks.token(), groups.this.clone());
    async move {
        while token.run_until_cancelled(interval.tick()).await.is_some()
            && let Some(groups) = groups.upgrade()
        {
            for (node, heartbeat) in groups.next_heartbeats() {
                peers.send_heartbeat(node, heartbeat);
            }
        }
    }
}

impl Groups {
    /// Returns the heartbeats to send, and wakes the groups that have a silent follower.
    fn next_heartbeats(&self) -> BTreeMap<NodeId, NodeHeartbeat> {
        let (mut heard, expiry) = (self.heard.lock(), self.options.timings.heartbeat * EXPIRY_INTERVALS);
        heard.retain(|_, (at, _)| at.elapsed() < expiry);
        let leaders = heard.iter().filter(|(_, (_, leads))| *leads);
        let mut heartbeats: BTreeMap<_, _> = leaders.map(|(node, _)| (*node, NodeHeartbeat::default())).collect();
        for group in self.groups.read().values() {
            let leader = group.idle.leader.lock();
            let Some(idle) = leader.as_ref().filter(|idle| !idle.followers.is_empty()) else {
                continue;
            };
            for node in &idle.followers {
                heartbeats
                    .entry(*node)
                    .or_default()
                    .terms
                    .insert(group.id.get(), idle.term);
            }
            let oldest = idle
                .followers
                .iter()
                .map(|node| Some(heard.get(node)?.0))
                .min()
                .flatten();
            drop(leader);
            let mut contact = group.idle.contact.lock();
            *contact = oldest.max(*contact);
            if contact.is_none_or(|at| at.elapsed() >= expiry) {
                group.idle.wake();
            }
        }
        heartbeats
    }

    pub(super) fn receive_heartbeat(&self, from: NodeId, heartbeat: NodeHeartbeat) {
        let now = RaftInstant::now();
        self.heard.lock().insert(from, (now, !heartbeat.terms.is_empty()));
        let groups = self.groups.read();
        for (id, term) in heartbeat.terms {
            let Some(group) = groups.get(&GroupId::new(id)) else {
                continue;
            };
            let view = *group.leader.borrow();
            let node = view.leader.and_then(|leader| self.peers()?.map().node_of(leader));
            // A replica that has restarted first needs the commit index from a heartbeat of its group.
            if view.term.get() == term
                && node == Some(from)
                && let Some(last) = &mut *group.last_heartbeat.lock()
            {
                *last = std::time::Instant::now();
                *group.idle.contact.lock() = Some(now);
            }
        }
    }

    pub(super) fn is_contact_recent(&self, group: &Group) -> bool {
        group.is_idle()
            || group
                .idle
                .contact
                .lock()
                .is_some_and(|at| at.elapsed() < self.options.timings.election_max)
    }
}
