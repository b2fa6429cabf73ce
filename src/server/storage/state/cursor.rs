//! [`BatchCursor`], an iterator over a shard's stored batches that resolves pointers to payload files.

use rocksdb::{DBRawIterator, ReadOptions};

use super::StateDb;
use crate::error::{Area, StorageError};
use crate::format::envelope::{self, Body};
use crate::keys;
use crate::model::{ShardId, StoredBatch};
use crate::payload::PayloadReader;
use crate::shared::read_error;

/// Bounds for the readahead size. Many disks need large reads to reach full throughput.
const READ_MIN: usize = 64 << 10;
const READ_MAX: usize = 2 << 20;

pub(crate) struct BatchCursor<'a> {
    pub iter: DBRawIterator<'a>,
    pub payload: PayloadReader<'a>,
}

impl StateDb {
    /// Opens a cursor with a readahead of about `bytes`.
    pub(crate) fn batch_cursor(&self, shard: ShardId, bytes: usize) -> BatchCursor<'_> {
        let payload = self.0.payload.reader(Area::State);
        let iter = self
            .0
            .db
            .raw_iterator_cf_opt(self.0.batches(), self.batch_options(shard, bytes));
        BatchCursor { iter, payload }
    }

    /// Returns the options for an iterator over a shard's retained batches.
    pub(crate) fn batch_options(&self, shard: ShardId, readahead_bytes: usize) -> ReadOptions {
        let mut options = ReadOptions::default();
        // Hide the batches that retention has removed, because they may not have been physically deleted yet.
        options.set_iterate_lower_bound(envelope::key(shard, self.batch_floor(shard)));
        options.set_iterate_upper_bound(keys::batches_of(shard).1);
        options.set_readahead_size(readahead_bytes.clamp(READ_MIN, READ_MAX));
        options
    }
}

impl BatchCursor<'_> {
    /// Returns the header of the current batch and the location of its bytes, without reading a payload file.
    pub fn head(&self) -> Result<Option<(StoredBatch, Body<'_>)>, StorageError> {
        match self.iter.item() {
            Some((key, value)) => envelope::decode(key, value).map(Some),
            None => {
                let status = self.iter.status().map(|()| None);
                status.map_err(|e| read_error(Area::State, "reading batches", &e))
            }
        }
    }

    /// Returns the current batch.
    pub fn batch(&self) -> Result<Option<StoredBatch>, StorageError> {
        let complete = |(head, body)| self.payload.complete(head, &body);
        self.head()?.map(complete).transpose()
    }
}
