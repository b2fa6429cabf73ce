//! Writes the messages and deletions received from the origin cluster to the local shard.

use super::entries::Entries;
use super::error::MirrorError;
use super::{ENTRY_BYTES, Origin};
use crate::local::LocalCluster;
use crate::machine::{MirrorOutcome, MirrorRejection};
use crate::model::Revision;
use crate::raft::{Group, ShardHandle};
use crate::wire::internal as pb;

/// Writes to a mirrored shard that this node leads.
#[derive(Clone, Copy)]
pub(super) struct ShardWriter<'a> {
    pub local: &'a LocalCluster,
    pub group: &'a Group,
    pub shard: &'a ShardHandle,
    pub origin: &'a Origin,
}

impl ShardWriter<'_> {
    /// Stores an update from the origin in one or more Raft log entries of bounded size.
    pub(super) async fn store(&self, frame: pb::FollowFrame) -> Result<(), MirrorError> {
        let stream = self.local.broker.view().stream_by_id(self.origin.stream);
        let mut entries = Entries::new(frame, stream, ENTRY_BYTES);
        while let Some(mirror) = entries.next(&self.shard.positions(), &self.shard.source_positions()) {
            match self.store_one(mirror).await? {
                MirrorOutcome::Stored { more: false, .. } if entries.is_drained() => break,
                MirrorOutcome::Stored { .. } => {}
                MirrorOutcome::Rejected(rejection) => return Err(MirrorError::Rejected(rejection)),
            }
        }
        Ok(())
    }

    /// Proposes one Raft log entry under the shard's current settings, and returns its outcome. Retries if the settings
    /// change concurrently and the origin stays the same.
    async fn store_one(&self, mirror: pb::Mirror) -> Result<MirrorOutcome, MirrorError> {
        loop {
            let revision = self.wait_for_settings().await?;
            let mirror = pb::Mirror {
                shard_id: self.shard.shard.get(),
                revision: revision.get(),
                ..mirror.clone()
            };
            let pending = self.local.broker.mirroring().propose_mirror(self.group, mirror).await?;
            match pending.outcome().await? {
                MirrorOutcome::Rejected(MirrorRejection::OtherSettings)
                    if self.shard.positions().revision != revision => {}
                outcome @ (MirrorOutcome::Stored { .. } | MirrorOutcome::Rejected(_)) => return Ok(outcome),
            }
        }
    }

    /// Waits until the shard has applied the stream's current settings, and returns their revision. Fails if the stream
    /// no longer mirrors the same origin.
    pub(super) async fn wait_for_settings(&self) -> Result<Revision, MirrorError> {
        let view = self.local.control.view();
        let (mut changes, mut positions) = (view.watch(), self.shard.watch());
        loop {
            changes.borrow_and_update();
            let stream = view.stream_by_id(self.origin.stream);
            let stream = stream.filter(|stream| Origin::of(stream, self.origin.index).as_ref() == Some(self.origin));
            let stream = stream.ok_or_else(|| MirrorError::OriginChanged(self.origin.cluster.clone()))?;
            if let Some(why) = stream.unconfirmed_mirror() {
                return Err(MirrorError::Unconfirmed(why));
            }
            if positions.borrow_and_update().revision == stream.revision {
                return Ok(stream.revision);
            }
            let changed = tokio::select! {
                changed = changes.changed() => changed,
                changed = positions.changed() => changed,
            };
            changed.map_err(|_| MirrorError::Stopping)?;
        }
    }
}
