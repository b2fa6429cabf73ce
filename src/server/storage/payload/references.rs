//! References: index records in `state/` that lead from a position in a payload file back to the batch stored there.
//!
//! A reference is written atomically with the batch's pointer, and is deleted only together with its file. It is *live*
//! while the batch is retained and still has that pointer. Trims, drops and snapshots therefore need no bookkeeping.

use rocksdb::{ReadOptions, WriteBatch};

use super::file;
use crate::damage::BatchId;
use crate::engine;
use crate::error::{Area, StorageError};
use crate::format::envelope::{self, Body};
use crate::format::record::{corrupt, put_varint, take_varint, unframe};
use crate::keys::{self, Key};
use crate::model::{Sequence, ShardId};
use crate::shared::read_error;
use crate::state::StateDb;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Reference {
    pub file: u64,
    pub offset: u64,
    pub shard: ShardId,
    pub base: Sequence,
    pub bytes: u64,
}

impl Reference {
    pub fn key(&self) -> Key<'static> {
        Key::PayloadReference(self.file, self.offset)
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        for number in [self.shard.get(), self.base.get(), self.bytes] {
            put_varint(out, number);
        }
    }

    fn decode(key: &[u8], mut payload: &[u8]) -> Result<Self, StorageError> {
        let Some(Key::PayloadReference(file, offset)) = Key::decode(key) else {
            return Err(corrupt(Area::State, key, "not a payload reference"));
        };
        let mut number = || take_varint(&mut payload).ok_or_else(|| corrupt(Area::State, key, "too short"));
        Ok(Self {
            file,
            offset,
            shard: ShardId::new(number()?),
            base: Sequence::new(number()?),
            bytes: number()?,
        })
    }
}

impl StateDb {
    /// Returns a file's live references, in file order.
    pub(super) fn live_references(&self, file: u64) -> Result<Vec<Reference>, StorageError> {
        let mut live = Vec::new();
        self.scan(keys::references_of(file), |key, payload| {
            let reference = Reference::decode(key, payload)?;
            let contain = |error| self.contain(reference.shard, reference.base, error).1;
            if self.is_live(&reference).map_err(contain)? {
                live.push(reference);
            }
            Ok(true)
        })?;
        Ok(live)
    }

    pub(super) fn is_live(&self, reference: &Reference) -> Result<bool, StorageError> {
        Ok(self.live_record(reference)?.is_some())
    }

    /// Returns the stored record of the batch if the reference is live.
    fn live_record(&self, reference: &Reference) -> Result<Option<Vec<u8>>, StorageError> {
        if reference.base < self.batch_floor(reference.shard) {
            return Ok(None);
        }
        let key = envelope::key(reference.shard, reference.base);
        let found = self.0.db.get_pinned_cf(self.0.batches(), &key);
        let Some(value) = found.map_err(|e| read_error(Area::State, "reading a batch", &e))? else {
            return Ok(None);
        };
        Ok(match envelope::decode(&key, &value)?.1 {
            Body::External(to) if (to.file, to.offset) == (reference.file, reference.offset) => Some(value.to_vec()),
            Body::External(_) | Body::Inline(_) => None,
        })
    }

    /// Replaces a batch's pointer with its bytes, unless the reference is no longer live.
    pub(super) fn store_inline(&self, reference: &Reference) -> Result<(), StorageError> {
        let inner = &*self.0;
        let reader = inner.payload.reader(Area::State);
        let Some(mut value) = self.live_record(reference)? else {
            return Ok(());
        };
        let key = envelope::key(reference.shard, reference.base);
        let batch = reader
            .batch(&key, &value)
            .map_err(|error| self.contain(reference.shard, reference.base, error).1)?;
        envelope::encode_into(&mut value, &key, &batch);
        // Flush first if the write could stall, because it blocks all other writers.
        if self.may_stall() {
            self.flush()?;
        }
        let _gate = inner.garbage.gate.write();
        // The batch may have been erased or dropped during the read.
        if self.is_live(reference)? {
            inner.shared.check()?;
            let written = inner.db.put_cf_opt(inner.batches(), &key, &value, &engine::unlogged());
            written.map_err(|e| inner.shared.poison("writing state/", e))?;
            self.record_write(value.len(), 0);
        }
        Ok(())
    }

    /// Deletes the references of files that have no live batches, and makes the state durable.
    pub(super) fn forget_files(&self, files: &[u64]) -> Result<(), StorageError> {
        let mut writes = WriteBatch::default();
        for run in files.chunk_by(|file, next| file + 1 == *next) {
            writes.delete_range(keys::references_of(run[0]).0, keys::references_of(run[run.len() - 1]).1);
        }
        self.0.shared.check()?;
        let written = self.0.db.write_opt(writes, &engine::unlogged());
        written.map_err(|e| self.0.shared.poison("writing state/", e))?;
        self.flush()
    }

    /// Lists the batches of missing or truncated files as damaged. Fails if no file is left, because the likely cause is
    /// an unmounted volume. Runs at startup, and costs one seek per intact file.
    pub(crate) fn check_payload_files(&self) -> Result<(), StorageError> {
        let sizes = self.0.payload.sizes();
        let (from, to) = keys::all_references();
        let mut options = ReadOptions::default();
        options.set_iterate_range(from..to);
        let mut iter = self.0.db.raw_iterator_opt(options);
        iter.seek_to_last();
        while let Some((key, value)) = iter.item() {
            let last = Reference::decode(key, unframe(Area::State, key, value)?)?;
            let size = sizes.get(&last.file).copied().unwrap_or(0);
            if size < last.offset + last.bytes {
                let error = file::damaged(Area::State, last.file, "the file is missing or truncated");
                for Reference {
                    shard,
                    base,
                    offset,
                    bytes,
                    ..
                } in self.live_references(last.file)?
                {
                    if sizes.is_empty() {
                        return Err(error);
                    }
                    if size < offset + bytes {
                        self.list_damaged(BatchId { shard, base }, &error);
                    }
                }
            }
            iter.seek_for_prev(keys::references_of(last.file).0);
        }
        let status = iter.status();
        status.map_err(|e| read_error(Area::State, "reading payload references", &e))
    }
}
