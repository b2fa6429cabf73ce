//! Filtered reads. Matching records are copied directly from RocksDB's buffer, and the others are never copied.

use std::ops::Range;

use bytes::Bytes;

use super::StateDb;
use crate::model::batch::select_few;
use crate::model::{FilterSet, Sequence, ShardId, StoredBatch};
use crate::storage::error::{Area, StorageError};
use crate::storage::format::envelope;
use crate::storage::format::record::corrupt;
use crate::storage::shared::read_error;

/// A stored batch, possibly reduced to the records that match a filter.
#[derive(Debug)]
pub struct Selected {
    pub batch: StoredBatch,
    /// Set if `batch` holds only the matching records. Lists the sequence of each matching record as an offset from the
    /// batch's first sequence, and is empty if no record matched.
    pub offsets: Option<Vec<u32>>,
    /// Size of the batch before filtering.
    pub stored_bytes: usize,
}

fn select(key: &[u8], value: &[u8], filters: &FilterSet) -> Result<Selected, StorageError> {
    let (head, encoded) = envelope::decode_head(key, value)?;
    let mut offsets = Vec::new();
    let few = select_few(encoded, |position, subject| {
        if !filters.matches_bytes(subject) {
            return false;
        }
        // Rejected records have no sequence.
        let rejected_before = head.rejected.binary_search(&position).err();
        offsets.extend(rejected_before.map(|rejected| position - rejected as u32));
        rejected_before.is_some()
    });
    let few = few.map_err(|error| corrupt(Area::State, key, error.to_string()))?;
    Ok(Selected {
        offsets: few.is_some().then_some(offsets),
        batch: StoredBatch {
            batch: few.unwrap_or_else(|| Bytes::copy_from_slice(encoded)),
            ..head
        },
        stored_bytes: encoded.len(),
    })
}

impl StateDb {
    /// Reads the matching records of the batches whose first sequence is in `bases`. Stops after scanning about
    /// `bytes_max` bytes, or before a corrupt batch.
    pub fn select_batches(
        &self,
        shard: ShardId,
        bases: Range<Sequence>,
        filters: &FilterSet,
        bytes_max: usize,
    ) -> Result<Vec<Selected>, StorageError> {
        let mut iter = self.batch_iter_to(shard, envelope::key(shard, bases.end), bytes_max);
        iter.seek(envelope::key(shard, bases.start));
        let (mut found, mut bytes) = (Vec::new(), 0);
        let mut read = || {
            while let Some((key, value)) = iter.item() {
                let selected = select(key, value, filters)?;
                bytes += selected.stored_bytes;
                found.push(selected);
                if bytes >= bytes_max {
                    return Ok(());
                }
                iter.next();
            }
            let status = iter.status();
            status.map_err(|e| read_error(Area::State, "reading batches", &e))
        };
        match self.0.shared.track_damage(read()) {
            Err(error) if found.is_empty() => Err(error),
            // Return the intact batches. The next read starts at the corrupt batch and gets the error.
            Ok(()) | Err(_) => Ok(found),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::batch::{BatchBuilder, BatchView, Codec, RecordFields};
    use crate::model::{Term, TimeUs};

    #[test]
    fn rejected_records_have_no_offsets() {
        for codec in [Codec::None, Codec::Lz4, Codec::Zstd] {
            let mut builder = BatchBuilder::new();
            for position in 0..200_u32 {
                let fields = RecordFields {
                    subject: if position % 50 == 3 { "a" } else { "b" },
                    payload: &position.wrapping_mul(2_654_435_761).to_le_bytes(),
                    ..RecordFields::default()
                };
                builder.push(&fields).expect("it fits");
            }
            let batch = StoredBatch {
                base: Sequence::new(9),
                append_time: TimeUs::new(1),
                term: Term::new(1),
                record_count: 200,
                rejected: vec![0, 53, 60],
                batch: builder.build(codec).expect("records"),
                producer: None,
            };
            let (key, mut value) = (envelope::key(ShardId::new(1), batch.base), Vec::new());
            envelope::encode_into(&mut value, &key, &batch);
            let of = |filter| select(&key, &value, &FilterSet::parse([filter]).expect("a filter")).expect("intact");
            let few = of("a");
            assert_eq!((few.offsets, few.batch.end()), (Some(vec![2, 100, 150]), batch.end()));
            assert_eq!(BatchView::parse(few.batch.batch).expect("a batch").len(), 3);
            assert_eq!(of("c").offsets, Some(Vec::new()));
            let most = of("b");
            assert_eq!((most.offsets, most.batch), (None, batch));
        }
    }
}
