//! Tracks which cluster serves a session's stream across region failovers.

use std::sync::Arc;

use super::Connection;
use crate::error::ClientError;

/// The reason of an error that names the cluster that writes the stream.
pub(crate) const STREAM_IS_MIRROR: &str = "STREAM_IS_MIRROR";
/// The reason of an error from a node that cannot reach the linked cluster.
pub(crate) const CLUSTER_UNREACHABLE: &str = "CLUSTER_UNREACHABLE";
/// Number of redirects that are followed without a delay. Further redirects are paced, because two clusters can name
/// each other until a promotion completes.
pub(crate) const PROMPT_REDIRECTS_MAX: usize = 2;

/// Chooses the cluster for the next attempt to open a session.
#[derive(Debug)]
pub(crate) struct Redirects {
    /// The connection that the session started with.
    home: Arc<Connection>,
    /// Number of attempts in a row in which a node could not reach the linked cluster.
    link_failures: usize,
}

impl Redirects {
    pub(crate) fn new(home: Arc<Connection>) -> Self {
        Self { home, link_failures: 0 }
    }

    /// Records that a session has opened.
    pub(crate) fn reset(&mut self) {
        self.link_failures = 0;
    }

    /// Returns the connection to use after `error` on `current`, or `None` to stay with `current`.
    pub(crate) fn next(&mut self, current: &Arc<Connection>, error: &ClientError) -> Option<Arc<Connection>> {
        if error.reason != CLUSTER_UNREACHABLE || Arc::ptr_eq(current, &self.home) {
            return current.redirect_target(error).inspect(|_| self.reset());
        }
        self.link_failures += 1;
        // Another node may reach the linked cluster.
        if self.link_failures < current.reachable_count() {
            return None;
        }
        self.reset();
        // The client's own cluster knows whether a region failover has happened.
        Some(Arc::clone(&self.home))
    }
}

impl Connection {
    /// Returns the number of addresses in use that have not failed recently.
    fn reachable_count(&self) -> usize {
        let addresses = self.addresses.read();
        addresses.iter().filter(|a| a.is_in_use() && !a.has_failed()).count()
    }

    /// Copies the failure state of the configured addresses from `parent`, and starts at an address that has not failed.
    /// Otherwise every redirect would wait for the nodes of a lost region again.
    pub(super) fn inherit_failures(&self, parent: &Connection) {
        let count = self.config.addresses.len();
        for index in 0..count {
            let failed = *parent.address(index).failed.lock();
            *self.address(index).failed.lock() = failed;
        }
        let first = (0..count).find(|index| !self.address(*index).has_failed());
        self.current
            .store(first.unwrap_or(0), std::sync::atomic::Ordering::Relaxed);
    }
}
