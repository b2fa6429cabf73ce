//! Verifies stored data in small steps. No iterator is held between steps, so a slow pass does not delay reclamation.

use std::ops::Range;

use rocksdb::ReadOptions;

use crate::error::{Area, StorageError};
use crate::format::envelope;
use crate::format::record::unframe;
use crate::model::{Sequence, ShardId};
use crate::shared::read_error;
use crate::state::StateDb;

/// The cost at which a step ends.
const STEP_BYTES: u64 = 512 << 10;
/// Each record costs at least this many bytes, so that a limit on the rate also limits the CPU time for small records.
const RECORD_BYTES_MIN: u64 = 512;

/// The work of one step.
#[derive(Debug, Default, Clone, Copy)]
pub struct Scrubbed {
    pub bytes: u64,
    /// The bytes that count towards a rate limit.
    pub cost: u64,
}

impl Scrubbed {
    fn add(&mut self, bytes: usize) {
        self.bytes += bytes as u64;
        self.cost += RECORD_BYTES_MIN.max(bytes as u64);
    }
}

impl StateDb {
    /// Begins a pass. Closes the cached payload files, because an open file stays readable after it has been deleted.
    pub fn begin_scrub(&self) {
        self.0.payload.reopen();
    }

    /// Verifies the first batches in `range`, and returns the sequence at which to continue. An unreadable batch is listed
    /// and skipped.
    pub fn scrub_batches(&self, shard: ShardId, range: Range<Sequence>) -> Result<(Scrubbed, Sequence), StorageError> {
        let (payload, mut done) = (self.0.payload.reader(Area::State), Scrubbed::default());
        let mut options = self.batch_options(shard, 0);
        options.fill_cache(false);
        let mut iter = self.0.db.raw_iterator_cf_opt(self.0.batches(), options);
        let mut next = range.start.max(self.batch_floor(shard));
        iter.seek_for_prev(envelope::key(shard, next));
        while next < range.end && done.cost < STEP_BYTES {
            let read = match (iter.item(), iter.status()) {
                (Some((key, value)), _) => payload.batch(key, value),
                (None, Err(error)) => Err(read_error(Area::State, "reading batches", &error)),
                (None, Ok(())) => return Ok((done, range.end)),
            };
            match read.map_err(|error| self.contain(shard, next, error)) {
                Ok(batch) => {
                    done.add(batch.batch.len());
                    next = batch.end();
                }
                Err((Some(batch), _)) => {
                    done.add(0);
                    return Ok((done, self.batch_end(batch).unwrap_or(range.end).max(next.plus(1))));
                }
                Err((None, error)) => return Err(error),
            }
            iter.next();
        }
        Ok((done, next))
    }

    /// Verifies the first index records from the key `from` on, and returns the key at which to continue.
    pub fn scrub_index(&self, from: &[u8]) -> Result<(Scrubbed, Option<Vec<u8>>), StorageError> {
        let (mut options, mut done) = (ReadOptions::default(), Scrubbed::default());
        options.fill_cache(false);
        let mut iter = self.0.db.raw_iterator_opt(options);
        iter.seek(from);
        while let Some((key, value)) = iter.item() {
            if done.cost >= STEP_BYTES {
                return Ok((done, Some(key.to_vec())));
            }
            self.0.shared.track_damage(unframe(Area::State, key, value))?;
            done.add(key.len() + value.len());
            iter.next();
        }
        let status = iter
            .status()
            .map_err(|e| read_error(Area::State, "scanning records", &e));
        self.0.shared.track_damage(status).map(|()| (done, None))
    }
}
