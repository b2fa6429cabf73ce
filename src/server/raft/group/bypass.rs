//! Takes a replica out of service while its disk is stalled, and releases the requests that wait for it.

use std::time::Duration;

use tokio::sync::watch;

use super::Group;

/// Time that a request waits for a bypassed replica to apply an entry. Applying does not always need the disk.
const APPLY_TIMEOUT: Duration = Duration::from_millis(500);

/// Whether a replica is bypassed. Clones share the state.
#[derive(Clone, Default)]
pub(super) struct Bypass(watch::Sender<bool>);

impl Bypass {
    async fn wait(&self) {
        // This cannot fail, because `self` is a sender.
        let _ = self.0.subscribe().wait_for(|is_bypassed| *is_bypassed).await;
    }

    /// Runs `work`, or returns `None` if the replica is bypassed first.
    pub async fn interrupt<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            done = work => Some(done),
            () = self.wait() => None,
        }
    }
}

impl Group {
    pub(crate) fn is_bypassed(&self) -> bool {
        *self.bypass.0.borrow()
    }

    /// Returns whether the state has changed.
    pub(crate) fn set_bypassed(&self, is_bypassed: bool) -> bool {
        self.bypass
            .0
            .send_if_modified(|state| std::mem::replace(state, is_bypassed) != is_bypassed)
    }

    /// Waits for something that depends on this replica applying its log. Returns `None` if its disk is stalled.
    pub async fn unless_stalled<T>(&self, wait: impl Future<Output = T>) -> Option<T> {
        let mut wait = std::pin::pin!(wait);
        if let Some(done) = self.bypass.interrupt(&mut wait).await {
            return Some(done);
        }
        tokio::time::timeout(APPLY_TIMEOUT, wait).await.ok()
    }
}
