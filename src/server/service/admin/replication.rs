//! Shares the collection of mirror status between concurrent requests.
//!
//! Every node reports all of its mirrors in each collection. Without sharing, the failover of N streams would
//! therefore cost N² work.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Mutex;

use crate::control::operations::{Operations, ReplicationStatus};

#[derive(Default)]
pub(crate) struct SharedStatus {
    /// The number of collections that have started.
    started: AtomicU64,
    /// The number and result of the last completed collection. Locked during a collection.
    last: Mutex<(u64, Arc<ReplicationStatus>)>,
}

impl SharedStatus {
    /// Returns the result of a collection that started after this call.
    pub(super) async fn get(&self, operations: &Operations) -> Arc<ReplicationStatus> {
        let before = self.started.load(Ordering::Acquire);
        let mut last = self.last.lock().await;
        if last.0 <= before {
            let number = self.started.fetch_add(1, Ordering::AcqRel) + 1;
            *last = (number, Arc::new(operations.replication_status().await));
        }
        last.1.clone()
    }
}
