//! Catalog lookups for access control and auditing.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::sync::watch;

use super::View;
use crate::machine::meta::AccessView;
use crate::wire::internal as pb;

impl View {
    /// Returns a snapshot of the access rules. Without a catalog these are the rules of an open cluster, so use
    /// [`Control::current_access`](crate::Control::current_access) to authenticate requests.
    pub fn access(&self) -> Arc<AccessView> {
        self.inner.read().access.clone()
    }

    /// Subscribes to the revision of the access rules. Other catalog changes do not notify the receiver, so every
    /// session can subscribe.
    pub fn watch_access(&self) -> watch::Receiver<u64> {
        self.access_revision.subscribe()
    }

    /// Returns the oldest audit events that may not be in the audit stream yet.
    pub fn pending_audit_events(&self, max: usize) -> Vec<Arc<pb::AuditEvent>> {
        let queue = self.inner.read().audit.clone();
        queue.iter().take(max).cloned().collect()
    }

    pub fn pending_audit_count(&self) -> usize {
        self.inner.read().audit.len()
    }

    /// Returns the number of streams in a namespace, excluding removed ones.
    pub fn stream_count(&self, namespace: &str) -> usize {
        let inner = self.inner.read();
        let names = inner.names.range((namespace.to_owned(), String::new())..);
        names.take_while(|((other, _), _)| other == namespace).count()
    }

    pub(crate) fn has_replayed(&self) -> bool {
        self.replayed.load(Ordering::Acquire)
    }

    pub(crate) fn set_replayed(&self) {
        self.replayed.store(true, Ordering::Release);
    }
}
