//! Logs leader changes. Changes that occur close together are combined into one line.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::broadcast::error::RecvError;
use tokio_util::sync::CancellationToken;

use super::view::View;
use crate::base::abbreviate_list;
use crate::model::{GroupId, ReplicaId};
use crate::raft::{GroupEvent, Groups};

/// Leader changes within this interval are logged together.
const BATCH_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of groups listed in one line.
const MAX_LISTED_GROUPS: usize = 8;

/// Logs the leader changes of local replicas until cancelled.
pub(super) async fn log_leaders(groups: Arc<Groups>, view: Arc<View>, token: CancellationToken) {
    let mut events = groups.events();
    let mut changes = BTreeMap::new();
    loop {
        let Some(first) = token.run_until_cancelled(events.recv()).await else {
            return;
        };
        if !record_event(&mut changes, first) {
            return;
        }
        let gathered = tokio::time::timeout(BATCH_INTERVAL, async {
            while record_event(&mut changes, events.recv().await) {}
        });
        if token.run_until_cancelled(gathered).await.is_none() {
            return;
        }
        log_changes(&std::mem::take(&mut changes), &view);
    }
}

/// Records a leader change for the next log line. Returns false if the event channel is closed.
fn record_event(changes: &mut BTreeMap<GroupId, Option<ReplicaId>>, event: Result<GroupEvent, RecvError>) -> bool {
    match event {
        Ok(GroupEvent::Leader { group, leader, .. }) => drop(changes.insert(group, leader)),
        // Logged by the `raft` module.
        Ok(GroupEvent::Removed { .. } | GroupEvent::Stopped { .. }) => {}
        // Missed events are acceptable, because only the latest leader of each group is logged.
        Err(RecvError::Lagged(_)) => {}
        Err(RecvError::Closed) => return false,
    }
    true
}

fn log_changes(changes: &BTreeMap<GroupId, Option<ReplicaId>>, view: &View) {
    let name = |group: GroupId, replica: ReplicaId| {
        let place = view.group(group);
        let found = place.iter().flat_map(|p| &p.replicas).find(|(r, _)| *r == replica);
        let node = found.map(|(_, node)| *node).or_else(|| view.meta_node(replica));
        let named = node.and_then(|node| view.node(node)).map(|node| node.name);
        named.unwrap_or_else(|| replica.to_string())
    };
    let called = |group: GroupId| match group {
        GroupId::META => "the catalog".to_owned(),
        group => group.to_string(),
    };
    let led: Vec<_> = changes
        .iter()
        .filter_map(|(group, leader)| Some(format!("{} on {}", called(*group), name(*group, (*leader)?))))
        .collect();
    let unled: Vec<_> = changes
        .iter()
        .filter(|(_, l)| l.is_none())
        .map(|(g, _)| called(*g))
        .collect();
    if !led.is_empty() {
        tracing::info!("new leaders: {}", abbreviate_list(led.iter(), MAX_LISTED_GROUPS));
    }
    if !unled.is_empty() {
        tracing::warn!("no leader known: {}", abbreviate_list(unled.iter(), MAX_LISTED_GROUPS));
    }
}
