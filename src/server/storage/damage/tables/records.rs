//! Restores the intact records of a damaged block. A record's own CRC covers its key and its value.

use std::fs::File;
use std::ops::RangeInclusive;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use super::file::{self, DataBlock, Entry, KEY_SUFFIX_BYTES, Table};
use super::table_error;
use crate::damage::BatchId;
use crate::error::StorageError;
use crate::format::envelope;
use crate::format::record::take_varint;
use crate::keys::Key;
use crate::model::StoredBatch;
use crate::model::{Sequence, ShardId};
use crate::state::StateDb;
use crate::wire::outline::generation;

/// Converts a bound from a table's index, which may be a shortened key.
fn bound(key: &[u8]) -> BatchId {
    let number = |at: usize| u64::from_be_bytes(std::array::from_fn(|i| key.get(at + i).copied().unwrap_or(0)));
    BatchId {
        shard: ShardId::new(number(1)),
        base: Sequence::new(number(9)),
    }
}

/// Resolves RocksDB's reference to a blob: a type, and then the file number, offset and size.
fn read_blob(dir: &Path, reference: &[u8]) -> Option<Vec<u8>> {
    let mut rest = reference.get(1..)?;
    let mut field = || take_varint(&mut rest);
    let (number, offset, bytes) = (field()?, field()?, field()?);
    let file = File::open(dir.join(format!("{number:06}.blob"))).ok()?;
    if offset.checked_add(bytes)? > file.metadata().ok()?.len() {
        return None;
    }
    let mut value = vec![0; bytes as usize];
    file.read_exact_at(&mut value, offset).ok()?;
    Some(value)
}

/// Returns the record of an entry if it is intact. The entry's type is ignored, because the CRC does not cover it.
fn verified(dir: &Path, block: &[u8], entry: &Entry) -> Option<(BatchId, Vec<u8>)> {
    let key = &entry.key[..entry.key.len().checked_sub(KEY_SUFFIX_BYTES)?];
    let Some(Key::Batch(shard, base)) = Key::decode(key) else {
        return None;
    };
    let mut value = block[entry.value.clone()].to_vec();
    if envelope::decode(key, &value).is_err() {
        value = read_blob(dir, &value)?;
        envelope::decode(key, &value).ok()?;
    }
    Some((BatchId { shard, base }, value))
}

impl StateDb {
    /// Restores the intact records of a table's damaged blocks, and adds the key ranges of the others to `unknown`.
    pub(super) fn restore_records(
        &self,
        path: &Path,
        first_key: &[u8],
        unknown: &mut Vec<RangeInclusive<BatchId>>,
    ) -> Result<(), StorageError> {
        let failed = |error| table_error(path, &error);
        let table = Table::open(path).map_err(failed)?;
        for number in table.damaged_blocks().map_err(failed)? {
            let DataBlock { handle, last_key, .. } = &table.blocks[number];
            let (block, _) = table.read(*handle).map_err(failed)?;
            let before = table.blocks[..number].last();
            let (mut previous, mut end) = (bound(before.map_or(first_key, |block| &block.last_key[..])), 0);
            let (_, restarts) = file::split(&block).unwrap_or_default();
            for restart in std::iter::once(0).chain(restarts) {
                if restart < end {
                    continue;
                }
                for entry in file::entries_from(&block, restart) {
                    let found = verified(self.0.db.path(), &block, &entry);
                    let Some((id, record)) = found.filter(|(id, _)| (previous..=bound(last_key)).contains(id)) else {
                        continue;
                    };
                    if entry.start != end {
                        unknown.push(previous..=id);
                    }
                    self.restore_record(id, &record, unknown)?;
                    (previous, end) = (id, entry.value.end);
                }
            }
            unknown.push(previous..=bound(last_key));
        }
        Ok(())
    }

    /// Writes a record again, unless it has been deleted or superseded.
    fn restore_record(
        &self,
        id: BatchId,
        record: &[u8],
        unknown: &mut Vec<RangeInclusive<BatchId>>,
    ) -> Result<(), StorageError> {
        let (head, body) = envelope::decode(&id.key(), record)?;
        let Some(shard) = self.decoded_shard(id.shard)? else {
            return Ok(());
        };
        let is_replaced = shard.offloaded.unwrap_or_default().contains(id.base) != body.outline().is_some();
        if is_replaced || id.base < self.batch_floor(id.shard) || head.end().get() > shard.tail {
            return Ok(());
        }
        if let Some(base) = self.base_at_or_before(id)?
            && let Ok(Some(current)) = self.stored_batch(BatchId { base, ..id })
            && current.end() > id.base
        {
            let is_newer = match body.outline() {
                Some(bytes) => {
                    let batch = bytes::Bytes::copy_from_slice(bytes);
                    generation(&StoredBatch { batch, ..head.clone() }) > generation(&current)
                }
                // Every rewrite makes a batch smaller.
                None => body.bytes() < current.batch.len(),
            };
            let is_same = (base, current.end(), current.append_time) == (id.base, head.end(), head.append_time);
            if !is_same || !is_newer {
                return Ok(());
            }
        }
        if self.stored_batch(id).is_err() {
            // The unreadable record may be a newer version, or a marker that covers further batches.
            unknown.push(id..=BatchId { base: head.end(), ..id });
        }
        self.put_record(id, record)
    }
}
