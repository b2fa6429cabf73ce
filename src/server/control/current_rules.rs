//! Keeps a node from enforcing access rules that are older than those it has already confirmed.

use std::sync::Arc;
use std::time::Duration;

use super::Control;
use super::local::LocalNode;
use super::view::AccessView;
use crate::mode_limits::ModeConflict;
use crate::model::GroupId;

/// Maximum time that a starting node waits for the catalog changes that it missed while it was offline.
const START_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

impl LocalNode {
    /// Returns the access rules, or `None` while they may predate this node's catalog replica or the migration.
    ///
    /// A new replica replays the log from its start, and would otherwise serve a closed cluster as the open cluster
    /// that it once was. The replay has reached the present once the catalog lists the replica.
    pub fn current_access(&self) -> Option<Arc<AccessView>> {
        if !self.view.has_replayed() {
            let listed = self.view.node(self.facts.node)?.meta_replica_id;
            if self.view.awaits_migration() || self.groups.owner(GroupId::META).is_some_and(|own| own.get() > listed) {
                return None;
            }
            self.view.set_replayed();
        }
        Some(self.view.access())
    }

    /// Waits until this node enforces `revision` of the access rules, and would still do so after a crash. Returns
    /// false after `timeout`.
    pub async fn confirm_access(&self, revision: u64, timeout: Duration) -> bool {
        let confirm = async {
            let mut applied = self.view.watch_access();
            applied.wait_for(|applied| *applied >= revision).await.map(drop).ok()?;
            // Applied state is flushed lazily, and a restarted replica reapplies its log only up to the stored commit
            // index.
            self.groups.get(GroupId::META)?.log().sync_committed().await.ok()
        };
        matches!(tokio::time::timeout(timeout, confirm).await, Ok(Some(())))
    }
}

impl Control {
    /// Returns the access rules to authenticate a request with. Returns `None` if this node has not received the
    /// catalog yet or has a [mode conflict](Self::mode_conflict), in which case the request must be rejected.
    pub fn current_access(&self) -> Option<Arc<AccessView>> {
        let access = self.local.current_access()?;
        self.access().conflict_with(access.mode()).is_none().then_some(access)
    }

    /// Returns the reason that this node must not serve in the access mode of its copy of the catalog.
    pub fn mode_conflict(&self) -> Option<ModeConflict> {
        let mode = self.local.current_access()?.mode();
        self.access().conflict_with(mode).cloned()
    }

    /// Waits until this node enforces `revision` of the access rules, and would still do so after a crash. Returns
    /// false after `timeout`.
    pub async fn confirm_access(&self, revision: u64, timeout: Duration) -> bool {
        self.local.confirm_access(revision, timeout).await
    }

    /// Applies the catalog changes that this node missed while it was offline, such as revoked keys. If the catalog has
    /// no quorum, the node starts with the rules that it has.
    pub(super) async fn catch_up_at_start(&self) {
        let meta = self.local.groups.get(GroupId::META);
        let has_leader = meta.is_some_and(|meta| meta.status().leader.is_some());
        let barrier = tokio::time::timeout(START_CATCH_UP_TIMEOUT, self.catch_up());
        let is_current = has_leader && matches!(barrier.await, Ok(Ok(())));
        if !is_current && self.local.view.access().is_audited() {
            tracing::warn!("cannot reach the catalog leader; the stored access rules apply until this node catches up");
        }
    }
}
