//! The watcher task of a replica. Publishes leader changes and stops the replica when it is removed from its group.

use std::sync::Weak;
use std::time::{Duration, Instant, SystemTime};

use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::sync::broadcast;

use super::Groups;
use crate::base::metric_names as names;
use crate::group::Group;
use crate::group::membership::LeaderView;
use crate::model::{GroupId, ReplicaId, Term};
use crate::types::StoredMembership;

/// An event of a replica on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GroupEvent {
    /// The leader has changed, or was lost.
    Leader {
        group: GroupId,
        term: Term,
        leader: Option<ReplicaId>,
    },
    /// The local replica was removed from the group and has been stopped.
    Removed { group: GroupId, replica: ReplicaId },
    /// The local replica has stopped, either on request or because of an error that has been logged.
    Stopped { group: GroupId, replica: ReplicaId },
}

/// Data corruption that was found within this time before a replica's failure is treated as the cause. Corruption that
/// was found earlier may belong to another replica.
const DAMAGE_WINDOW: Duration = Duration::from_secs(20);

/// Runs until the replica stops.
pub(crate) async fn watch(groups: Weak<Groups>, group: Group, events: broadcast::Sender<GroupEvent>) {
    // There may be no listener.
    let notify = |event| drop(events.send(event));
    let mut metrics = group.raft().server_metrics();
    let (id, replica) = (group.id, group.replica);
    let changes = metrics::counter!(names::RAFT_LEADER_CHANGES_TOTAL);
    let begun = tokio::time::Instant::now();
    // The first leader does not count as a change.
    let mut had_leader = false;
    let mut was_member = false;
    loop {
        let now = metrics.borrow_watched().clone();
        let (term, leader) = (
            Term::new(now.vote.leader_id.term),
            now.current_leader.map(ReplicaId::new),
        );
        let changed = group.leader.send_if_modified(|view| {
            let changed = view.leader != leader || (leader.is_some() && view.term != term);
            if changed {
                *view = LeaderView {
                    term,
                    leader,
                    since: SystemTime::now(),
                    at: Instant::now(),
                };
            }
            changed
        });
        if changed {
            if let (Some(leader), Some(groups)) = (leader, groups.upgrade())
                && let Some(peers) = groups.peers()
            {
                peers.keep_connected(leader);
            }
            if leader.is_some() && had_leader {
                changes.increment(1);
            }
            had_leader |= leader.is_some();
            notify(GroupEvent::Leader {
                group: id,
                term,
                leader,
            });
        }
        let names = |config: &StoredMembership| config.nodes().any(|(n, _)| *n == replica.get());
        // Only a committed membership counts, because the next leader may discard an uncommitted one.
        was_member |= names(&now.committed_membership_config);
        let committed = now.membership_config.log_id() == now.committed_membership_config.log_id();
        // Check `was_member`, because a replica that is catching up sees old memberships from before it joined. A
        // removed leader is not stopped yet: it must first tell the followers that its removal is committed, after
        // which openraft makes it step down.
        if was_member && !names(&now.membership_config) && committed && !now.state.is_leader() {
            tracing::info!(group = %id, %replica, "this replica was removed from its group");
            if let Some(groups) = groups.upgrade() {
                groups.stop(id).await;
            }
            notify(GroupEvent::Removed { group: id, replica });
            return;
        }
        if metrics.changed().await.is_err() {
            // Forget the last known leader, which may be this stopped replica.
            group.leader.send_modify(|view| {
                view.leader = None;
                view.since = SystemTime::now();
                view.at = Instant::now();
            });
            if let Some(groups) = groups.upgrade() {
                let (uptime, now) = (begun.elapsed(), Instant::now());
                let since = now.checked_sub(uptime.min(DAMAGE_WINDOW)).unwrap_or(now);
                groups.on_stopped(&group, uptime, since);
                groups.wake_readers(id);
            }
            notify(GroupEvent::Stopped { group: id, replica });
            return;
        }
    }
}
