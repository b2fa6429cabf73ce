//! Converts a broker's record batches to messages whose sequence is the offset plus one.

use std::collections::BTreeMap;

use crate::error::{Code, Error, Result};
use crate::message::Mapping;
use crate::model::batch::{BatchBuilder, Codec};
use crate::records::{Batch, Record};
use crate::service::StreamView;
use crate::service::import::{RANGE_SEQUENCES_MAX, gap_batch};
use crate::wire::{internal as pb, v1};

/// Maximum size of a batch after decompression.
const BODY_BYTES_MAX: usize = 64 << 20;
/// Size of the converted messages after which a call ends.
const CALL_BYTES: usize = 16 << 20;
/// Size after which a batch of messages ends.
const BATCH_BYTES: usize = 256 << 10;
/// Maximum number of reasons in the result of a check.
const PROBLEMS_MAX: usize = 5;

/// Calls `each` with the offset of each record of a batch.
fn visit(encoded: &[u8], mut each: impl FnMut(&Batch<'_>, u64, &Record<'_>) -> Result<()>) -> Result<()> {
    let batch = Batch::parse_stored(encoded)?;
    let body = batch.body(BODY_BYTES_MAX)?;
    batch.visit_with_offsets(&body, |offset, record| {
        let offset = u64::try_from(offset).map_err(|_| Error::new(Code::InvalidRecord, "a negative offset"))?;
        each(&batch, offset, record)
    })
}

/// Returns the sequence at which the first batch starts, or else the last sequence of the range.
pub fn first_sequence(records: &v1::KafkaRecords) -> u64 {
    let first = records.batches.first().and_then(|batch| batch.first_chunk());
    let first = first.map_or(u64::MAX, |offset| u64::from_be_bytes(*offset).saturating_add(1));
    first.min(records.end_offset)
}

fn at(offset: u64, error: &Error) -> Error {
    Error::new(error.code, format!("offset {offset}: {}", error.message))
}

/// Counts the records that cannot be converted.
pub fn check(stream: &StreamView, records: &v1::KafkaRecords) -> v1::ImportKafkaResponse {
    let mapping = Mapping::new(stream);
    let mut result = v1::ImportKafkaResponse {
        end_offset: records.end_offset,
        ..Default::default()
    };
    let size_max = stream.spec.limits.and_then(|limits| limits.max_message_bytes);
    let (size_max, mut bytes) = (size_max.unwrap_or(u32::MAX), 0);
    let mut reject = |error: Error| {
        result.rejected += 1;
        if result.problems.len() < PROBLEMS_MAX {
            result.problems.push(error.message);
        }
    };
    for encoded in &records.batches {
        let visited = visit(encoded, |_, offset, record| {
            if offset < records.first_offset {
                return Ok(());
            }
            match mapping.push(&mut BatchBuilder::new(), record, true) {
                Ok((size, _)) if size > size_max => {
                    let why = format!(
                        "a producer could not send this record again, because max.message.bytes applies to its {size} uncompressed bytes"
                    );
                    reject(at(offset, &Error::new(Code::MessageTooLarge, why)));
                }
                Ok((size, _)) => bytes += u64::from(size),
                Err(error) => reject(at(offset, &error)),
            }
            Ok(())
        });
        if let Err(error) = visited {
            let why = format!("a batch at or after offset {}: {}", records.first_offset, error.message);
            reject(Error::new(error.code, why));
        }
    }
    v1::ImportKafkaResponse { bytes, ..result }
}

/// The parts of a record that its conversion leaves unchanged.
#[derive(Clone, Copy)]
pub struct Fingerprint {
    payload: u64,
    time_ms: Option<u64>,
}

impl Fingerprint {
    pub fn new(payload: &[u8], time_ms: Option<u64>) -> Self {
        let payload = xxhash_rust::xxh3::xxh3_64(payload);
        Self { payload, time_ms }
    }

    /// Returns `true` for a tombstone or an empty value.
    pub fn is_empty(self) -> bool {
        self.payload == Self::new(&[], None).payload
    }

    pub fn matches(self, other: Self) -> bool {
        let times = self.time_ms.zip(other.time_ms);
        self.payload == other.payload && times.is_none_or(|(own, theirs)| own == theirs)
    }
}

pub struct Converted {
    /// Consecutive batches from the shard's tail on. They may end before the records do.
    pub batches: Vec<pb::MirroredBatch>,
    /// The records below the tail, by sequence.
    pub earlier: BTreeMap<u64, Fingerprint>,
}

/// Converts records for a shard whose next sequence is `tail`. `time_us` is their append time.
pub fn convert(stream: &StreamView, records: &v1::KafkaRecords, tail: u64, time_us: u64) -> Result<Converted> {
    let mapping = Mapping::new(stream);
    let mut output = Output {
        batches: Vec::new(),
        builder: BatchBuilder::new(),
        codec: Codec::None,
        next: tail,
        end: records.end_offset.saturating_add(1).min(tail + RANGE_SEQUENCES_MAX),
        bytes: 0,
        time_us,
    };
    let mut earlier = BTreeMap::new();
    for encoded in &records.batches {
        visit(encoded, |batch, offset, record| {
            if offset + 1 < tail {
                let time_ms = u64::try_from(record.timestamp_ms).ok();
                earlier.insert(offset + 1, Fingerprint::new(record.value.unwrap_or_default(), time_ms));
            }
            output.codec = mapping.codec(batch);
            output
                .add(&mapping, offset + 1, record)
                .map_err(|error| at(offset, &error))
        })?;
        if output.next >= output.end && output.next > tail {
            break;
        }
    }
    output.end_batch();
    output.skip_to(output.end);
    // The term of an imported batch holds its leader epoch. 0 means none.
    for batch in &mut output.batches {
        batch.term = records.leader_epoch.map_or(0, |epoch| u64::from(epoch) + 1);
    }
    Ok(Converted {
        batches: output.batches,
        earlier,
    })
}

struct Output {
    batches: Vec<pb::MirroredBatch>,
    builder: BatchBuilder,
    codec: Codec,
    /// The sequences that remain to be converted.
    next: u64,
    end: u64,
    bytes: usize,
    time_us: u64,
}

impl Output {
    fn add(&mut self, mapping: &Mapping<'_>, sequence: u64, record: &Record<'_>) -> Result<()> {
        if !(self.next..self.end).contains(&sequence) {
            return Ok(());
        }
        self.skip_to(sequence);
        if mapping.push(&mut self.builder, record, true).is_err() {
            // The record may fit in a batch of its own.
            self.end_batch();
            mapping.push(&mut self.builder, record, true)?;
        }
        self.next += 1;
        if self.builder.bytes() >= BATCH_BYTES {
            self.end_batch();
        }
        if self.bytes >= CALL_BYTES {
            self.end = self.next;
        }
        Ok(())
    }

    /// Adds deleted messages below `sequence`.
    fn skip_to(&mut self, sequence: u64) {
        while self.next < sequence {
            self.end_batch();
            let gap = gap_batch(self.next..sequence);
            self.next += u64::from(gap.record_count);
            self.batches.push(pb::MirroredBatch {
                append_time_us: self.time_us,
                ..gap
            });
        }
    }

    fn end_batch(&mut self) {
        let (record_count, bytes) = (self.builder.len(), self.builder.bytes());
        let Some(batch) = self.builder.build(self.codec) else {
            return;
        };
        self.bytes += bytes;
        self.batches.push(pb::MirroredBatch {
            base: self.next - u64::from(record_count),
            append_time_us: self.time_us,
            record_count,
            batch,
            ..Default::default()
        });
    }
}
