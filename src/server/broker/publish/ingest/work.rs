//! Estimates the work of applying a batch to a shard. A unit of work is roughly a microsecond.
//!
//! The shards of a Raft group share one apply loop, so a slow log entry delays unrelated streams. Bytes are a poor
//! measure of that time: a megabyte can hold one message, or 50,000 keys that each need an index lookup. The estimate
//! only decides how batches are grouped into log entries, and never affects what is stored.
//!
//! The limits apply per shard, so the delays from several busy shards in one group add up.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use crate::model::batch::{BatchHeader, BatchView};
use crate::model::limits::BATCH_WORK_MAX;
use crate::wire::{internal as pb, v1};

/// Number of records that make up one unit of work.
const RECORDS_PER_UNIT: u32 = 8;
/// Cost of storing a message ID.
const ID: u32 = 1;
/// Cost of writing an index record.
const INDEX_WRITE: u32 = 2;
/// Cost of finding and deleting the previous message of a subject.
const LOOKUP: u32 = 10;
/// Cost of a publish condition on a wildcard filter, which has to check many subjects.
const WILDCARD_LOOKUP: u32 = 256 * LOOKUP;
/// Cost of a batch with rollup messages, which may replace thousands of earlier messages unless the stream limits the
/// messages per subject.
const ROLLUP: u32 = 8_192;

/// With records of at least this size, a log entry reaches its byte limit before its work limit, so a rough work
/// estimate is enough. This does not hold if the records need index lookups.
const LARGE_RECORD_BYTES: u32 = 128;
/// Size of the hash table that is used to count the distinct subjects in a batch.
const SUBJECT_SLOTS: usize = 4_096;

/// The contents of a batch that determine its work.
#[derive(Debug, Clone, Copy)]
struct Counts {
    records: u32,
    ids: u32,
    /// Upper bound on the number of distinct subjects.
    subjects: u32,
}

impl Counts {
    /// Returns the worst case for a batch of `records` records: each has a message ID and its own subject.
    fn upper_bound(records: u32) -> Self {
        Self {
            records,
            ids: records,
            subjects: records,
        }
    }

    fn of(batch: &BatchView) -> Self {
        let mut counts = Self {
            records: batch.len(),
            ids: 0,
            subjects: 0,
        };
        let mut seen = vec![0u32; SUBJECT_SLOTS.min(batch.len() as usize * 4).next_power_of_two()];
        let mask = seen.len() - 1;
        let mut previous: &[u8] = &[];
        for record in batch.briefs().flatten() {
            counts.ids += u32::from(record.message_id.is_some());
            if record.subject != previous {
                previous = record.subject;
                let hash = xxh3_64(record.subject);
                let tag = (hash >> 32) as u32 | 1;
                counts.subjects += u32::from(std::mem::replace(&mut seen[hash as usize & mask], tag) != tag);
            }
        }
        counts
    }

    fn work(self, per_subject: u32) -> u32 {
        self.records.div_ceil(RECORDS_PER_UNIT) + self.ids * ID + self.subjects * per_subject
    }
}

/// Returns the work for each distinct subject in a batch.
fn subject_work(spec: &v1::StreamSpec, instructions: Option<&pb::Instructions>) -> u32 {
    let replaces = instructions.is_some_and(|asked| {
        !asked.replace_subject.is_empty() || asked.schedules.iter().any(|schedule| schedule.replaces)
    });
    if spec.max_per_subject > 0 || spec.counters || replaces {
        LOOKUP + spec.max_per_subject
    } else {
        INDEX_WRITE
    }
}

/// Returns the work of applying the records of a validated batch.
pub fn of_records(spec: &v1::StreamSpec, batch: &Bytes, instructions: Option<&pb::Instructions>) -> u32 {
    let Ok(header) = BatchHeader::peek(batch) else { return 0 };
    let per_subject = subject_work(spec, instructions);
    let upper_bound = Counts::upper_bound(header.count);
    let has_large_records = header.body_bytes / header.count >= LARGE_RECORD_BYTES;
    let is_cheap = per_subject == INDEX_WRITE && has_large_records && upper_bound.work(per_subject) <= BATCH_WORK_MAX;
    if header.count == 1 || is_cheap {
        return upper_bound.work(per_subject);
    }
    let counts = BatchView::trusted(batch.clone()).map_or(upper_bound, |view| Counts::of(&view));
    counts.work(per_subject)
}

/// Returns `true` if the batch alone would block its Raft group for too long. The producer should split it.
pub fn is_excessive(spec: &v1::StreamSpec, batch: &Bytes, instructions: Option<&pb::Instructions>) -> bool {
    let records = BatchHeader::peek(batch).map_or(0, |header| header.count);
    // Check the cheap upper bound first, so that the records are parsed only if the batch may exceed the limit.
    Counts::upper_bound(records).work(subject_work(spec, instructions)) > BATCH_WORK_MAX
        && of_records(spec, batch, instructions) > BATCH_WORK_MAX
}

/// Returns the work of applying one batch of a log entry, including its publish conditions, TTLs, schedules and
/// rollups.
pub(crate) fn of_item(spec: &v1::StreamSpec, item: &pb::PublishItem) -> u32 {
    let instructions = item.instructions.as_ref();
    let records = match item.work {
        0 => {
            let records = BatchHeader::peek(&item.batch).map_or(0, |header| header.count);
            Counts::upper_bound(records).work(subject_work(spec, instructions))
        }
        estimated => estimated,
    };
    let expected = item.expect.iter();
    let expected = expected.flat_map(|expect| expect.subject.iter().chain(&expect.subjects));
    let lookup = |expected: &v1::SubjectExpectation| {
        if expected.subject.ends_with('>') || expected.subject.contains('*') {
            WILDCARD_LOOKUP
        } else {
            LOOKUP
        }
    };
    let timers = instructions.map_or(0, |asked| asked.ttls.len() + asked.schedules.len()) as u32;
    let is_rollup = instructions.is_some_and(|asked| !asked.replace_subject.is_empty());
    let rollup = if is_rollup && spec.max_per_subject == 0 {
        ROLLUP
    } else {
        0
    };
    records.saturating_add(expected.map(lookup).sum::<u32>() + timers * INDEX_WRITE + rollup)
}
