//! Reads batches in their stored form, for mirrors.

use super::{ShardReader, Source, replica_unavailable};
use crate::error::ReadError;
use crate::machine::Epochs;
use crate::model::{Sequence, StoredBatch};
use crate::wire::outline;

impl ShardReader {
    /// Reads whole batches from the reader's position, or from the first retained sequence `floor` if that is later.
    ///
    /// Returns the batches with the offsets of their deleted records, the shard's writer epochs, and the sequence up to
    /// which those epochs are known (exclusive).
    pub(crate) async fn read_stored(
        &mut self,
        floor: Sequence,
    ) -> Result<(Vec<(StoredBatch, Vec<u32>)>, Epochs, Sequence), ReadError> {
        let (mut records, epochs, below) = self.read_records(floor).await?;
        if records.iter().any(|(record, _)| outline::is_outline(&record.batch)) {
            let mut bytes = 0;
            records.retain(|(record, _)| {
                let has_room = bytes < self.fill_bytes;
                bytes += outline::expanded_bytes(record);
                has_room
            });
            records = self.downloads.frames.expand(self.shard(), records).await?;
            records.retain(|(batch, _)| batch.end() > self.next);
        }
        Ok((records, epochs, below))
    }

    /// Like [`read_stored`](Self::read_stored), but returns the outlines of offloaded batches.
    pub(crate) async fn read_records(
        &mut self,
        floor: Sequence,
    ) -> Result<(Vec<(StoredBatch, Vec<u32>)>, Epochs, Sequence), ReadError> {
        self.find_replica().await?;
        self.positions.borrow_and_update();
        self.next = self.next.max(floor);
        if let Source::Remote(remote) = &self.source {
            let fetched = remote.fetch(self.next, self.fill_bytes).await?;
            let (epochs, below) = fetched.epochs;
            let batches = fetched
                .batches
                .into_iter()
                .map(|one| (one.batch, one.holes.unwrap_or_default()));
            return Ok((batches.collect(), epochs, below));
        }
        self.ahead.clear();
        // A feed checks for new messages after every frame and heartbeat. At the tail, that needs no disk read.
        if self.next < self.positions().tail
            && let Err(error) = self.fill().await
        {
            Box::pin(self.read_elsewhere(error)).await?;
            return Err(replica_unavailable());
        }
        let (mut found, intact) = (Vec::new(), self.intact());
        while let Some(ahead) = self.ahead.pop_front() {
            match self.holes(&ahead, &intact)? {
                Some(holes) => found.push((ahead.batch, holes)),
                // This batch and all earlier ones were trimmed after they were read.
                None => found.clear(),
            }
        }
        let Source::Local { shared, .. } = &self.source else {
            return Err(replica_unavailable());
        };
        let (epochs, below) = shared.epochs();
        if self.needs_other_replica() {
            // Other replicas may have data that this replica is missing.
            Err(replica_unavailable())
        } else {
            Ok((found, epochs, below))
        }
    }
}
