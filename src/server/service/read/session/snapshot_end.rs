//! Decides where a watch's snapshot of current values ends, and its live changes begin.
//!
//! The client carries that sequence across reconnects. A forced promotion can give it to a later message, so the client also
//! carries its writer epoch, as an extra entry of `snapshot_end`.

use v1::start_position::At;

use super::position;
use crate::ServiceError;
use crate::broker::{Broker, ShardAccess};
use crate::control::view::StreamView;
use crate::machine::Epochs;
use crate::model::Sequence;
use crate::wire::v1;

/// Added to the shard index of an entry that holds the token of a writer epoch.
const EPOCH_ENTRY: u32 = 3 << 30;

pub(super) struct SnapshotEnd {
    shard: u32,
    pub sequence: Sequence,
    /// The token of the writer epoch before `sequence`.
    mark: u64,
}

impl SnapshotEnd {
    /// Returns the end for a session that reads a shard from `next`, or `None` if the session is not a watch.
    pub async fn find(
        broker: &Broker,
        stream: &StreamView,
        open: &v1::ReadOpen,
        access: &ShardAccess,
        next: Sequence,
    ) -> Result<Option<Self>, ServiceError> {
        let Some(watch) = &open.watch else { return Ok(None) };
        // Read the tail first, so that the epochs cover it.
        let (shard, tail) = (access.place.index, access.positions().tail);
        let epochs = match stream.copy {
            Some(_) => broker.mirroring().epochs_of(access).await?,
            None => Epochs::default(),
        };
        let carried = |shard| Some(watch.snapshot_end.iter().find(|entry| entry.shard == shard)?.sequence);
        let sequence = match (carried(shard), open.start.as_ref().and_then(|start| start.at.as_ref())) {
            (Some(end), _) => {
                let mark = carried(shard | EPOCH_ENTRY).unwrap_or(0);
                // Messages that the first session cannot have known are changes.
                let shared_end = if mark == epochs.newest() {
                    tail
                } else {
                    epochs.end(mark).map_or(next, Sequence::new)
                };
                Sequence::new(end).min(shared_end)
            }
            (None, None | Some(At::Beginning(_))) => tail,
            (None, Some(_)) => next,
        };
        let mark = epochs.below(sequence).newest();
        Ok(Some(Self { shard, sequence, mark }))
    }

    pub fn entry(&self) -> v1::ShardPosition {
        position(self.shard, self.sequence)
    }

    /// Returns `None` for the first epoch.
    pub fn epoch_entry(&self) -> Option<v1::ShardPosition> {
        (self.mark != 0).then_some(v1::ShardPosition {
            shard: self.shard | EPOCH_ENTRY,
            sequence: self.mark,
        })
    }
}
