//! Bootstraps a new group when the voter that was chosen to do so (the *founder*) is unavailable.
//!
//! Two founders are safe, because they are just two candidates, and the loser's first entry is overwritten. The
//! election is slow, though: only the founder with the higher log ID can win, and openraft waits for two election
//! timeouts after it has seen a greater log.

use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::Groups;
use crate::group::Group;
use crate::model::ReplicaId;

/// Time that the initial voters of a new group wait for the chosen voter to bootstrap the group, before they try
/// themselves.
const FOUNDER_TIMEOUT: Duration = Duration::from_secs(2);

/// Bootstraps the group from this voter if the voter that was chosen to do so never starts, or fails before replicating
/// an entry.
///
/// A replica that has already voted for the chosen voter cannot bootstrap while it runs. This function stops that
/// replica, which then bootstraps the group when it is restarted.
pub(crate) async fn bootstrap_after_timeout(
    groups: Weak<Groups>,
    group: Group,
    members: BTreeSet<ReplicaId>,
    token: CancellationToken,
) {
    let wait = || token.run_until_cancelled(tokio::time::sleep(FOUNDER_TIMEOUT));
    if wait().await.is_none() {
        return;
    }
    if let Err(error) = group.bootstrap(&members).await {
        tracing::warn!(group = %group.id, %error, "failed to bootstrap the group on this node");
    }
    if wait().await.is_some()
        && group.log().has_only_voted()
        && let Some(groups) = groups.upgrade()
    {
        tracing::warn!(group = %group.id, "received no entries from the founder; restarting the replica to bootstrap the group");
        groups.stop(group.id).await;
    }
}
