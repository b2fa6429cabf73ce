//! Implements openraft's snapshot builder.

use std::io;
use std::sync::Arc;

use openraft::RaftSnapshotBuilder;
use parking_lot::Mutex;

use super::{Snapshot, SnapshotMeta, advance_snapshot, flush};
use crate::state_machine::snapshot::GroupSnapshot;
use crate::storage::StateDb;
use crate::types::Mainstem;

/// Builds a snapshot. No data is copied: a snapshot is the log position up to which the state database has been
/// flushed.
pub struct Builder {
    pub(super) meta: SnapshotMeta,
    pub(super) shards: usize,
    pub(super) snapshot: Arc<Mutex<Option<SnapshotMeta>>>,
    /// The state database, if it must be flushed to make the snapshot durable.
    pub(super) flush: Option<StateDb>,
}

impl RaftSnapshotBuilder<Mainstem> for Builder {
    type SnapshotData = GroupSnapshot;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        if let Some(state) = &self.flush {
            flush(state).await?;
        }
        advance_snapshot(&self.snapshot, &self.meta);
        Ok(Snapshot {
            meta: self.meta.clone(),
            snapshot: GroupSnapshot::local(self.shards),
        })
    }
}
