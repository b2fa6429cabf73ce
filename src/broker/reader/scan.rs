//! Reads ahead for a reader with filters, which may look at a thousand records for each one that it delivers. The next parts of the
//! shard are searched on other threads, several at a time.

use std::collections::VecDeque;
use std::sync::Arc;

use tokio::task::JoinHandle;

use super::Ahead;
use crate::model::subject::FilterSet;
use crate::model::{Sequence, ShardId};
use crate::storage::{Selected, StateDb, StorageError};

/// Parts that are searched at a time.
const PARTS: usize = 3;

/// The parts that are being searched, in order.
#[derive(Default)]
pub(super) struct Scan {
    parts: VecDeque<JoinHandle<Result<Vec<Selected>, StorageError>>>,
    /// Where the last one ends.
    end: Option<Sequence>,
    /// Of the messages that were read last.
    message_bytes: usize,
}

impl Scan {
    /// Bytes that the parts may hold, if the reader reads so much at a time.
    pub(super) fn bytes(&self, fill_bytes: usize) -> usize {
        self.parts.len() * fill_bytes
    }

    /// The batches from the one that holds `next` on, if they were read ahead. Otherwise nothing, and everything that was is dropped:
    /// the reader has gone elsewhere, or must find out for itself why they are missing.
    pub(super) async fn take(&mut self, next: Sequence) -> Vec<Ahead> {
        while let Some(part) = self.parts.front_mut() {
            let read = part.await;
            self.parts.pop_front();
            let Ok(Ok(mut found)) = read else { break };
            found.retain(|selected| selected.batch.end() > next);
            match found.first() {
                Some(first) if first.batch.base > next => break,
                Some(_) => {
                    let sizes = found.iter().map(|one| (one.stored_bytes, one.batch.stored_count()));
                    self.note_sizes(sizes);
                    return found.into_iter().map(Ahead::from).collect();
                }
                None => {}
            }
        }
        *self = Self::default();
        Vec::new()
    }

    /// Notes bytes and messages of the batches that were just read.
    pub(super) fn note_sizes(&mut self, sizes: impl Iterator<Item = (usize, u64)>) {
        let (bytes, messages) = sizes.fold((0, 0), |sum, size| (sum.0 + size.0, sum.1 + size.1 as usize));
        self.message_bytes = bytes / messages.max(1);
    }

    /// Begins to search what follows on `read_to`, below `until`.
    pub(super) fn go_on(
        &mut self,
        (state, shard): (&StateDb, ShardId),
        filters: &Arc<FilterSet>,
        (read_to, until): (Sequence, Sequence),
        fill_bytes: usize,
    ) {
        // Where the batches of a part end is known only when it is read, so parts are ranges of sequences. One that has more than
        // `fill_bytes` is cut short, and those behind it were read in vain.
        let messages = (fill_bytes / 4 * 3 / self.message_bytes.max(1)).max(1) as u64;
        let mut from = self.end.map_or(read_to, |end| end.max(read_to));
        while self.parts.len() < PARTS && from < until {
            let bases = from..from.plus(messages).min(until);
            from = bases.end;
            let (state, filters) = (state.clone(), filters.clone());
            let search = move || state.select_batches(shard, bases, &filters, fill_bytes);
            self.parts.push_back(tokio::task::spawn_blocking(search));
        }
        self.end = Some(from);
    }
}
