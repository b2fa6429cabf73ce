//! Writes the messages and deletions received from the origin cluster to the local shard.

use std::iter::Peekable;

use super::error::MirrorError;
use super::{ENTRY_BYTES, Origin};
use crate::broker::publish::instructions::for_accepted_batch;
use crate::control::view::StreamView;
use crate::local::LocalCluster;
use crate::machine::{MirrorOutcome, MirrorRejection};
use crate::model::Revision;
use crate::raft::{Group, ShardHandle};
use crate::wire::internal as pb;

/// Takes as many batches as fit in one Raft log entry. Attaches to each batch the storage instructions, such as TTLs,
/// that its message headers specify.
pub(super) fn next_entry(
    batches: &mut Peekable<impl Iterator<Item = pb::MirroredBatch>>,
    stream: Option<&StreamView>,
    has_schedules: bool,
) -> Vec<pb::MirroredBatch> {
    let (mut entry, mut bytes) = (Vec::new(), 0);
    while let Some(batch) = batches.next_if(|batch| entry.is_empty() || bytes + batch.batch.len() <= ENTRY_BYTES) {
        bytes += batch.batch.len();
        let instructions = stream.and_then(|stream| for_accepted_batch(stream, &batch.batch, has_schedules));
        entry.push(pb::MirroredBatch { instructions, ..batch });
    }
    entry
}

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
        let tail = self.shard.positions().tail.get();
        let is_empty = frame.floor == frame.tail;
        let is_new = |batch: &pb::MirroredBatch| batch.base + u64::from(batch.record_count) > tail;
        let mut batches = frame.batches.into_iter().filter(is_new).peekable();
        let mut deleted = Some(frame.deleted);
        let mut is_state_stored = frame.ids.is_none() && frame.deletions_sent.is_none();
        loop {
            let some = next_entry(&mut batches, stream.as_deref(), frame.has_schedules);
            let at = self.shard.positions();
            // Apply deletions with the last entry, because its messages may supersede the deleted messages. However,
            // apply them first if the origin's first retained sequence is beyond the local shard's next sequence.
            let (deleted, floor) = match batches.peek() {
                Some(_) if frame.floor <= at.tail.get() => (Vec::new(), at.floor.get()),
                Some(_) | None => (deleted.take().unwrap_or_default(), frame.floor),
            };
            let has_trimmed = frame.floor > at.floor.get() && at.floor < at.tail;
            let jumps = is_empty && frame.floor > at.tail.get();
            let known = self.shard.source_positions();
            let is_news = |stamp: &pb::SourceStamp| {
                let ours = known.iter().find(|known| known.source == stamp.source);
                ours.is_none_or(|ours| ours.upto < stamp.upto)
            };
            let has_gathered = at.tail.get() >= frame.gathered_at && frame.gathered.iter().any(is_news);
            if some.is_empty() && deleted.is_empty() && is_state_stored && !has_trimmed && !jumps && !has_gathered {
                return Ok(());
            }
            is_state_stored = true;
            let mirror = pb::Mirror {
                shard_id: self.shard.shard.get(),
                revision: 0,
                epochs: frame.epochs.clone(),
                clock_us: frame.last_time_us,
                complete_at: frame.complete_at,
                floor,
                batches: some,
                deleted,
                is_empty: is_empty && batches.peek().is_none(),
                gathered: frame.gathered.clone(),
                gathered_at: frame.gathered_at,
                ids: frame.ids.clone(),
                dedup: frame.dedup.clone(),
                deletions_sent: if batches.peek().is_none() {
                    frame.deletions_sent
                } else {
                    None
                },
                expired_marker: frame.expired_marker,
            };
            match self.store_one(mirror).await? {
                MirrorOutcome::Stored { more: false, .. } if batches.peek().is_none() => return Ok(()),
                MirrorOutcome::Stored { .. } => {}
                MirrorOutcome::Rejected(rejection) => return Err(MirrorError::Rejected(rejection)),
            }
        }
    }

    /// Proposes one Raft log entry under the shard's current settings, and returns its outcome. Retries if the settings
    /// change concurrently and the origin stays the same.
    async fn store_one(&self, mirror: pb::Mirror) -> Result<MirrorOutcome, MirrorError> {
        loop {
            let revision = self.wait_for_settings().await?;
            let mirror = pb::Mirror {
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
