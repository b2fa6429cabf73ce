//! Filtered reads, which copy only the matching records.
//!
//! For literal filters, the subject index selects the blocks to read from a payload file. A batch is scanned whole if it
//! is inline or compressed, or if matches are dense.

use std::ops::Range;

use bytes::Bytes;
use rocksdb::{DBRawIterator, ReadOptions};

use super::StateDb;
use super::cursor::BatchCursor;
use super::next_match::next_of;
use crate::error::{Area, StorageError};
use crate::format::envelope::{self, Body};
use crate::format::pointer::{Block, Pointer};
use crate::format::record::corrupt;
use crate::keys;
use crate::model::batch::{BatchBuilder, Codec, select_few};
use crate::model::{FilterSet, Sequence, ShardId, StoredBatch};
use crate::payload::PayloadReader;
use crate::wire::outline::is_outline;

/// Maximum number of literal filters for which the subject index is used.
const INDEXED_FILTERS_MAX: usize = 16;
/// Matches are dense if they are in more than this many blocks of a batch, and in more than one in this many.
const SPARSE_BLOCKS: usize = 4;
/// The cost of skipping a batch, expressed as bytes read.
const SKIP_BYTES: usize = 4 << 10;

/// A stored batch, possibly reduced to the records that match a filter.
#[derive(Debug)]
pub struct Selected {
    pub batch: StoredBatch,
    /// Set if `batch` holds only the matching records. Lists the sequence of each matching record as an offset from the
    /// batch's first sequence, and is empty if no record matched.
    pub offsets: Option<Vec<u32>>,
    /// Approximate number of bytes that were read to find the matches.
    pub scanned_bytes: usize,
}

/// Returns a predicate that selects a batch's matching records and adds their offsets to `offsets`.
fn matcher(head: &StoredBatch, filters: &FilterSet, offsets: &mut Vec<u32>) -> impl FnMut(u32, &[u8]) -> bool {
    move |position, subject| {
        if !filters.matches_bytes(subject) {
            return false;
        }
        // Rejected records have no sequence.
        let rejected_before = head.rejected.binary_search(&position).err();
        offsets.extend(rejected_before.map(|rejected| position - rejected as u32));
        rejected_before.is_some()
    }
}

/// Scans a whole batch. `whole` returns `encoded` as owned bytes, which are needed if most records match.
fn scan(
    shard: ShardId,
    head: StoredBatch,
    encoded: &[u8],
    whole: impl FnOnce() -> Bytes,
    filters: &FilterSet,
) -> Result<Selected, StorageError> {
    let mut offsets = Vec::new();
    let few = if is_outline(encoded) {
        Ok(None)
    } else {
        select_few(encoded, matcher(&head, filters, &mut offsets))
    };
    let few = few.map_err(|error| corrupt(Area::State, &envelope::key(shard, head.base), error.to_string()))?;
    Ok(Selected {
        offsets: few.is_some().then_some(offsets),
        batch: StoredBatch {
            batch: few.unwrap_or_else(whole),
            ..head
        },
        scanned_bytes: encoded.len(),
    })
}

/// Selects the matching records of a shard's batches, which must be passed in order.
struct Selector<'a> {
    shard: ShardId,
    filters: &'a FilterSet,
    /// The subject index, if it can be used for these filters.
    postings: Option<DBRawIterator<'a>>,
    /// For each filter, the last result of an index lookup. `None` means that there is no further match.
    next: Vec<Option<Sequence>>,
}

impl Selector<'_> {
    fn select(
        &mut self,
        head: StoredBatch,
        body: Body<'_>,
        payload: &PayloadReader<'_>,
    ) -> Result<Selected, StorageError> {
        let pointer = match body {
            Body::Inline(bytes) => {
                return scan(self.shard, head, bytes, || Bytes::copy_from_slice(bytes), self.filters);
            }
            Body::External(pointer) => pointer,
        };
        let Some(blocks) = self.matching_blocks(&head, &pointer)? else {
            let bytes = payload.read(&[], &pointer)?;
            return scan(self.shard, head, &bytes, || bytes.clone(), self.filters);
        };
        let (mut records, mut offsets) = (BatchBuilder::new(), Vec::new());
        for block in &blocks {
            payload.select(
                &pointer,
                block,
                &mut records,
                matcher(&head, self.filters, &mut offsets),
            )?;
        }
        let batch = records.build(Codec::None).unwrap_or_default();
        Ok(Selected {
            batch: StoredBatch { batch, ..head },
            offsets: Some(offsets),
            scanned_bytes: SKIP_BYTES.max(blocks.iter().map(|block| block.bytes.len()).sum()),
        })
    }

    /// Returns the blocks that contain a match, in order, or `None` if the whole batch should be scanned.
    fn matching_blocks<'p>(
        &mut self,
        head: &StoredBatch,
        pointer: &'p Pointer,
    ) -> Result<Option<Vec<&'p Block>>, StorageError> {
        let Some(postings) = &mut self.postings else {
            return Ok(None);
        };
        let (mut blocks, mut from) = (Vec::new(), head.base);
        loop {
            for (filter, next) in self.filters.filters().iter().zip(&mut self.next) {
                if next.is_some_and(|next| next < from) {
                    *next = next_of(postings, self.shard, filter.literal_prefix(), from)?;
                }
            }
            let first = self.next.iter().flatten().min();
            let Some(position) = first.and_then(|first| head.position_of(*first)) else {
                return Ok(Some(blocks));
            };
            let Some(block) = pointer.block_of(position) else {
                return Ok(None);
            };
            if blocks.len() >= (pointer.blocks.len() / SPARSE_BLOCKS).max(SPARSE_BLOCKS) {
                // Expect dense matches in the next batches too.
                self.postings = None;
                return Ok(None);
            }
            blocks.push(block);
            let rejected = head.rejected.partition_point(|position| *position < block.records.end);
            from = head.base.plus(u64::from(block.records.end) - rejected as u64);
        }
    }
}

impl StateDb {
    /// Returns the first sequence of the retained batch that contains `sequence`, without reading a payload file.
    pub fn batch_base(&self, shard: ShardId, sequence: Sequence) -> Result<Option<Sequence>, StorageError> {
        let mut cursor = self.batch_cursor(shard, 0);
        cursor.iter.seek_for_prev(envelope::key(shard, sequence));
        let head = cursor.head()?.map(|(head, _)| head);
        Ok(head.filter(|head| head.end() > sequence).map(|head| head.base))
    }

    /// Reads the matching records of the batches whose first sequence is in `bases`. Stops after scanning about
    /// `bytes_max` bytes, or before a corrupt batch.
    pub fn select_batches(
        &self,
        shard: ShardId,
        bases: Range<Sequence>,
        filters: &FilterSet,
        bytes_max: usize,
    ) -> Result<Vec<Selected>, StorageError> {
        let payload = self.0.payload.reader(Area::State);
        // The index and the batches must be of the same instant, or a match could be skipped.
        let snapshot = self.0.db.snapshot();
        let mut options = self.batch_options(shard, bytes_max);
        options.set_iterate_upper_bound(envelope::key(shard, bases.end));
        let iter = snapshot.raw_iterator_cf_opt(self.0.batches(), options);
        let mut cursor = BatchCursor { iter, payload };
        let all = filters.filters();
        let is_indexed = (1..=INDEXED_FILTERS_MAX).contains(&all.len()) && all.iter().all(|filter| filter.is_literal());
        let mut selector = Selector {
            shard,
            filters,
            postings: is_indexed.then(|| {
                let (from, to) = keys::postings_of(shard, b"");
                let mut options = ReadOptions::default();
                options.set_iterate_range(from..to);
                snapshot.raw_iterator_opt(options)
            }),
            next: vec![Some(Sequence::new(0)); all.len()],
        };
        cursor.iter.seek(envelope::key(shard, bases.start));
        let (mut found, mut bytes) = (Vec::new(), 0);
        let mut read = || {
            while let Some((head, body)) = cursor.head()? {
                let selected = selector.select(head, body, &cursor.payload)?;
                bytes += selected.scanned_bytes;
                found.push(selected);
                if bytes >= bytes_max {
                    break;
                }
                cursor.iter.next();
            }
            Ok(())
        };
        // Damage is recorded when the reader repeats the read without a filter.
        match read() {
            Err(error) if found.is_empty() => Err(error),
            // Return the intact batches. The next read starts at the corrupt batch and gets the error.
            Ok(()) | Err(_) => Ok(found),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::batch::{BatchView, RecordFields};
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
            let of = |filter| {
                let filters = FilterSet::parse([filter]).expect("a filter");
                scan(
                    ShardId::new(1),
                    batch.clone(),
                    &batch.batch,
                    || batch.batch.clone(),
                    &filters,
                )
                .expect("intact")
            };
            let few = of("a");
            assert_eq!((few.offsets, few.batch.end()), (Some(vec![2, 100, 150]), batch.end()));
            assert_eq!(BatchView::parse(few.batch.batch).expect("a batch").len(), 3);
            assert_eq!(of("c").offsets, Some(Vec::new()));
            let most = of("b");
            assert_eq!((most.offsets, most.batch), (None, batch));
        }
    }
}
