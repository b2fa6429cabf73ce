//! A batch that is returned to the caller one message at a time.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use bytes::Bytes;

use super::MessageBatch;
use crate::message::StoredMessage;
use crate::model::{Cursor, Sequence};

/// A batch and the messages that have not been returned yet.
#[derive(Debug)]
pub(super) struct PartialBatch {
    batch: MessageBatch,
    remaining: std::vec::IntoIter<StoredMessage>,
    /// The cursor before this batch.
    before: Option<Bytes>,
    /// The reader's position within the batch. It is computed on demand and cleared after each message.
    position: OnceLock<Position>,
}

/// The position of a reader within a partially returned batch.
#[derive(Debug)]
pub(super) struct Position {
    pub(super) cursor: Option<Bytes>,
    pub(super) positions: BTreeMap<u32, u64>,
}

impl PartialBatch {
    pub(super) fn new(batch: MessageBatch, before: Option<Bytes>) -> Self {
        let messages: Vec<_> = batch.iter().map(|(s, r)| batch.to_owned_message(s, &r)).collect();
        Self {
            batch,
            remaining: messages.into_iter(),
            before,
            position: OnceLock::new(),
        }
    }

    pub(super) fn next(&mut self) -> Option<StoredMessage> {
        self.position = OnceLock::new();
        self.remaining.next()
    }

    /// Returns whether all messages have been returned.
    pub(super) fn is_exhausted(&self) -> bool {
        self.remaining.as_slice().is_empty()
    }

    fn next_sequence(&self) -> u64 {
        self.remaining
            .as_slice()
            .first()
            .map_or(self.batch.end(), |m| m.sequence)
    }

    /// Returns the remaining messages as a batch.
    pub(super) fn rest(self) -> MessageBatch {
        let next = self.next_sequence();
        let mut batch = self.batch;
        batch.skip_below(next);
        batch
    }

    /// Returns the reader's position. `next` holds the next sequence of each shard after this batch.
    pub(super) fn position(&self, next: &BTreeMap<u32, u64>) -> &Position {
        self.position.get_or_init(|| {
            let (shard, sequence) = (self.batch.shard, self.next_sequence());
            let mut positions = next.clone();
            positions.insert(shard, sequence);
            let cursor = match Cursor::decode(&self.batch.cursor) {
                Ok(mut cursor) => {
                    // Update the entry in place, because the cursor's writer epoch tokens are in the same order as its
                    // entries.
                    for (_, next) in cursor.next.iter_mut().filter(|(of, _)| *of == shard) {
                        *next = Sequence::new(sequence);
                    }
                    Some(cursor.encode())
                }
                // The cursor uses a newer format. Fall back to the previous cursor, which repeats part of this batch
                // but skips nothing.
                Err(_) => self.before.clone(),
            };
            Position { cursor, positions }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::batch::{BatchBuilder, Codec, RecordFields};
    use crate::model::{Epoch, StreamId};
    use crate::wire::v1;

    #[test]
    fn mid_batch_cursor_keeps_epoch_markers() {
        let cursor = |first| Cursor {
            stream: StreamId::new(7),
            epoch: Epoch::new(1),
            next: vec![(0, Sequence::new(first)), (1, Sequence::new(40))],
            marks: vec![0, 77],
        };
        let mut builder = BatchBuilder::new();
        let fields = RecordFields {
            subject: "s",
            ..RecordFields::default()
        };
        for _ in 0..2 {
            builder.push(&fields).expect("it fits");
        }
        let frame = v1::ReadBatch {
            base_sequence: 1,
            batch: builder.build(Codec::None).expect("records"),
            messages: 2,
            cursor: cursor(3).encode(),
            ..v1::ReadBatch::default()
        };
        let mut partial = PartialBatch::new(MessageBatch::parse(frame).expect("intact"), None);
        partial.next().expect("a message");
        assert_eq!(partial.position(&BTreeMap::new()).cursor, Some(cursor(2).encode()));
    }
}
