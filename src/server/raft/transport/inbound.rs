//! Counts inbound sessions per peer. A peer whose process has exited has none.

use std::collections::HashMap;
use std::time::Duration;

use tokio::sync::watch;

use crate::model::NodeId;

/// The number of open sessions from each peer to this node.
#[derive(Debug)]
pub(super) struct InboundSessions(watch::Sender<HashMap<NodeId, usize>>);

/// Counts one session until it is dropped.
pub(super) struct InboundGuard<'a> {
    callers: &'a InboundSessions,
    node: NodeId,
}

impl InboundSessions {
    pub fn new() -> Self {
        Self(watch::Sender::new(HashMap::new()))
    }

    pub fn enter(&self, node: NodeId) -> InboundGuard<'_> {
        self.0.send_modify(|sessions| *sessions.entry(node).or_default() += 1);
        InboundGuard { callers: self, node }
    }

    pub fn nodes(&self) -> Vec<NodeId> {
        self.0.borrow().keys().copied().collect()
    }

    /// Returns whether the node has no inbound session, or closes its last one within `timeout`.
    pub async fn has_left(&self, node: NodeId, timeout: Duration) -> bool {
        let mut sessions = self.0.subscribe();
        let left = sessions.wait_for(|sessions| !sessions.contains_key(&node));
        matches!(tokio::time::timeout(timeout, left).await, Ok(Ok(_)))
    }
}

impl Drop for InboundGuard<'_> {
    fn drop(&mut self) {
        self.callers.0.send_modify(|sessions| {
            let left = sessions.get(&self.node).map_or(0, |count| count - 1);
            match left {
                0 => drop(sessions.remove(&self.node)),
                left => drop(sessions.insert(self.node, left)),
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn node_has_left_after_last_session_closes() {
        let (callers, node) = (InboundSessions::new(), NodeId::new(2));
        let timeout = Duration::from_millis(100);
        assert!(callers.has_left(node, timeout).await);
        let (first, second) = (callers.enter(node), callers.enter(node));
        drop(first);
        assert!(!callers.has_left(node, timeout).await);
        assert!(callers.has_left(NodeId::new(3), timeout).await);
        let (left, ()) = tokio::join!(callers.has_left(node, timeout), async { drop(second) });
        assert!(left);
    }
}
