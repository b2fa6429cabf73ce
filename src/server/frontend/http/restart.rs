//! The check behind `/readyz/restart`.

use std::time::{Duration, Instant};

use tokio::sync::Mutex;

use crate::control::operations::Operations;
use crate::model::GroupId;

/// Probes within this time after a failed check share its result, because each check queries every node.
const RESULT_TTL: Duration = Duration::from_millis(500);
/// Maximum number of groups that a response names.
const NAMED_MAX: usize = 5;

/// Tracks whether the node's replicas have caught up since it started.
///
/// Once they have, the check always passes. Otherwise a problem of the whole cluster, such as a lost quorum, would take
/// every node out of service at the same time.
#[derive(Default)]
pub(super) struct RestartCheck {
    /// The time of the last check, and the groups that had not caught up.
    last: Mutex<Option<(Instant, Vec<GroupId>)>>,
}

impl RestartCheck {
    /// Returns the reason that the node has not caught up, or `None` if it has.
    pub async fn problem(&self, operations: &Operations) -> Option<String> {
        let mut last = self.last.lock().await;
        if let Some((at, groups)) = &*last
            && (groups.is_empty() || at.elapsed() < RESULT_TTL)
        {
            return describe(groups);
        }
        let groups = operations.unsynced_groups().await;
        let problem = describe(&groups);
        *last = Some((Instant::now(), groups));
        problem
    }
}

fn describe(groups: &[GroupId]) -> Option<String> {
    if groups.is_empty() {
        return None;
    }
    let name = |group: &GroupId| match *group {
        GroupId::META => "the catalog".to_owned(),
        other => format!("group {other}"),
    };
    let mut named = groups.iter().take(NAMED_MAX).map(name).collect::<Vec<_>>().join(", ");
    if groups.len() > NAMED_MAX {
        named += &format!(" and {} more", groups.len() - NAMED_MAX);
    }
    Some(format!(
        "catching up: no leader has confirmed that this node is in sync for {named}; see `mainstem cluster report`"
    ))
}
