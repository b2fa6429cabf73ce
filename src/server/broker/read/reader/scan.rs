//! Parallel read-ahead for filtered readers, which may examine a thousand records for each one they deliver. The next
//! few ranges of the shard are searched concurrently on blocking threads.

use std::collections::VecDeque;
use std::sync::Arc;

use tokio::task::JoinHandle;

use super::Prefetched;
use crate::model::subject::FilterSet;
use crate::model::{Sequence, ShardId};
use crate::raft::Groups;
use crate::storage::{Selected, StorageError};

/// Number of ranges of the shard that are searched concurrently.
const PARTS: usize = 3;

/// The ranges that are being searched, in sequence order.
#[derive(Default)]
pub(super) struct Scan {
    parts: VecDeque<JoinHandle<Result<Vec<Selected>, StorageError>>>,
    /// The sequence after the last range that is being searched.
    end: Option<Sequence>,
    /// Average number of bytes read per message in the last read.
    message_bytes: usize,
}

impl Scan {
    /// Returns an upper bound on the memory held, given the size of one read.
    pub(super) fn bytes(&self, fill_bytes: usize) -> usize {
        self.parts.len() * fill_bytes
    }

    /// Returns the prefetched batches, starting with the batch that contains `next`.
    ///
    /// Returns nothing, and drops all prefetched ranges, if the reader has moved elsewhere or the prefetch failed. The
    /// reader then reads the range itself, and reports any error.
    pub(super) async fn take(&mut self, next: Sequence) -> Vec<Prefetched> {
        while let Some(part) = self.parts.front_mut() {
            let read = part.await;
            self.parts.pop_front();
            let Ok(Ok(mut found)) = read else { break };
            found.retain(|selected| selected.batch.end() > next);
            match found.first() {
                Some(first) if first.batch.base > next => break,
                Some(_) => {
                    let sizes = found.iter().map(|one| (one.scanned_bytes, one.batch.stored_count()));
                    self.record_sizes(sizes);
                    return found.into_iter().map(Prefetched::from).collect();
                }
                None => {}
            }
        }
        *self = Self::default();
        Vec::new()
    }

    /// Updates the average message size from the `(bytes, messages)` of the batches just read.
    pub(super) fn record_sizes(&mut self, sizes: impl Iterator<Item = (usize, u64)>) {
        let (bytes, messages) = sizes.fold((0, 0), |sum, size| (sum.0 + size.0, sum.1 + size.1 as usize));
        self.message_bytes = bytes.div_ceil(messages.max(1));
    }

    /// Starts searching the ranges between `read_to` and `until`.
    pub(super) fn prefetch(
        &mut self,
        (groups, shard): (&Groups, ShardId),
        filters: &Arc<FilterSet>,
        (read_to, until): (Sequence, Sequence),
        fill_bytes: usize,
    ) {
        // Batch sizes are unknown before the read, so ranges are defined by sequence. A range that exceeds `fill_bytes`
        // is truncated, and the ranges after it must then be read again.
        let messages = (fill_bytes / 4 * 3 / self.message_bytes.max(1)).max(1) as u64;
        let mut from = self.end.map_or(read_to, |end| end.max(read_to));
        while self.parts.len() < PARTS && from < until {
            let bases = from..from.plus(messages).min(until);
            from = bases.end;
            let (state, reads, filters) = (groups.state().clone(), groups.disk_reads().clone(), filters.clone());
            let search = move || reads.track(|| state.select_batches(shard, bases, &filters, fill_bytes));
            self.parts.push_back(tokio::task::spawn_blocking(search));
        }
        self.end = Some(from);
    }
}
