//! Point lookups of messages in a shard. The lookups of one request share their iterators, because opening an iterator
//! costs more than a seek.

use bytes::Bytes;
use rocksdb::{DBRawIterator, ReadOptions};

use super::StateDb;
use super::cursor::BatchCursor;
use crate::error::{Area, StorageError};
use crate::format::envelope::{self, Body};
use crate::format::offsets;
use crate::format::record::{corrupt, unframe};
use crate::keys::{self, Key};
use crate::model::batch::{BatchBuilder, Codec};
use crate::model::{Sequence, ShardId, TimeUs};
use crate::shared::read_error;

/// A series of message lookups in one shard. Each method opens its iterator on its first call, and keeps seeing the
/// shard as it was then. Corruption is returned as an error, but is not added to the store's corruption reports.
pub struct Lookups<'a> {
    db: &'a StateDb,
    shard: ShardId,
    postings: Option<DBRawIterator<'a>>,
    batches: Option<BatchCursor<'a>>,
}

/// A message as it is stored. It may have been deleted.
#[derive(Debug, Clone)]
pub struct StoredRecord {
    /// The first sequence of the message's batch.
    pub base: Sequence,
    pub append_time: TimeUs,
    /// An encoded batch that has the message at `position`. Other records may have been left out.
    pub batch: Bytes,
    pub position: u32,
}

impl StateDb {
    /// Starts a series of lookups. The result pins RocksDB files, so keep it only for one request.
    pub fn lookups(&self, shard: ShardId) -> Lookups<'_> {
        Lookups {
            db: self,
            shard,
            postings: None,
            batches: None,
        }
    }
}

impl Lookups<'_> {
    /// Returns the sequence of the last message stored with exactly this subject. The message may since have been
    /// deleted or trimmed.
    pub fn newest(&mut self, subject: &str) -> Result<Option<Sequence>, StorageError> {
        let iter = self.postings.get_or_insert_with(|| {
            let (from, to) = keys::postings_of(self.shard, b"");
            let mut options = ReadOptions::default();
            options.set_iterate_range(from..to);
            self.db.0.db.raw_iterator_opt(options)
        });
        iter.seek_for_prev(Key::Posting(self.shard, subject.as_bytes(), Sequence::new(u64::MAX)).encode());
        let Some((key, value)) = iter.item() else {
            let status = iter.status().map(|()| None);
            return status.map_err(|e| read_error(Area::State, "reading postings", &e));
        };
        let list = offsets::decode(unframe(Area::State, key, value)?, offsets::OFFSETS_MAX);
        let (Some(Key::Posting(_, found, base)), Some(list)) = (Key::decode(key), list) else {
            return Err(corrupt(Area::State, key, "not a posting"));
        };
        if found != subject.as_bytes() {
            return Ok(None);
        }
        Ok(list.last().map(|offset| base.plus(u64::from(*offset))))
    }

    /// Returns the message with this sequence. Reads only one block if the batch is divided into blocks.
    pub fn record(&mut self, sequence: Sequence) -> Result<Option<StoredRecord>, StorageError> {
        let cursor = self.batches.get_or_insert_with(|| self.db.batch_cursor(self.shard, 0));
        cursor.iter.seek_for_prev(envelope::key(self.shard, sequence));
        let Some((head, body)) = cursor.head()? else {
            return Ok(None);
        };
        let Some(position) = head.position_of(sequence) else {
            return Ok(None);
        };
        let (base, append_time) = (head.base, head.append_time);
        let (batch, position) = if let Body::External(pointer) = &body
            && let Some(block) = pointer.block_of(position)
        {
            let mut single = BatchBuilder::new();
            cursor
                .payload
                .select(pointer, block, &mut single, |at, _| at == position)?;
            (single.build(Codec::None).unwrap_or_default(), 0)
        } else {
            (cursor.payload.complete(head, &body)?.batch, position)
        };
        Ok(Some(StoredRecord {
            base,
            append_time,
            batch,
            position,
        }))
    }
}
