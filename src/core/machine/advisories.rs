//! A shard's replicated queue of advisories about exhausted and terminated messages.
//!
//! The log entry that ends a message's deliveries also queues its advisory. The shard's leader removes the advisory once
//! a stream has stored it. The queue outlives the message, its dead letter and its consumer.
//!
//! Dead letters cannot serve as this queue, because a NATS `+TERM` leaves none. Backups and mirrors do not include the
//! queue.

use std::collections::VecDeque;

use bytes::Bytes;
use prost::Message as _;
use xxhash_rust::xxh3::Xxh3;

use super::LoadError;
use super::port::ShardSink;
use crate::model::ShardId;
use crate::wire::internal::v1 as pb;

/// The queue is stored as the records of this consumer ID, which no consumer has. Snapshots and shard moves therefore
/// include it.
pub const ADVISORY_QUEUE_ID: u64 = 0;
/// The number of the record with the queue's counters. Each advisory is stored under its own number, from 1.
const COUNTERS_PART: u64 = 0;
/// Size at which new advisories are dropped, so that an unavailable advisory stream cannot stop consumers.
const QUEUE_BYTES_MAX: usize = 16 << 20;
/// Approximate memory of a queued advisory besides its encoding.
const RECORD_OVERHEAD: usize = 64;

#[derive(Debug, Default)]
pub struct AdvisoryQueue {
    counters: pb::AdvisoryCounters,
    /// Encoded [`pb::DeliveryAdvisory`] records with consecutive numbers, up to `counters.last`.
    records: VecDeque<Bytes>,
    bytes: usize,
}

impl AdvisoryQueue {
    /// Loads the queue from its stored records, in the order of their numbers.
    pub fn load<'a>(records: impl IntoIterator<Item = (u64, &'a [u8])>) -> Result<Self, LoadError> {
        let mut queue = Self::default();
        for (part, record) in records {
            if part == COUNTERS_PART {
                queue.counters =
                    pb::AdvisoryCounters::decode(record).map_err(|error| LoadError::new("advisories", error))?;
            } else {
                queue.hold(Bytes::copy_from_slice(record));
            }
        }
        if queue.records.len() as u64 > queue.counters.last {
            return Err(LoadError::new("advisories", "the counters do not match the records"));
        }
        Ok(queue)
    }

    fn hold(&mut self, record: Bytes) {
        self.bytes += record.len() + RECORD_OVERHEAD;
        self.records.push_back(record);
    }

    pub fn counters(&self) -> pb::AdvisoryCounters {
        self.counters
    }

    /// Returns the number of the last advisory that was removed.
    fn removed(&self) -> u64 {
        self.counters.last - self.records.len() as u64
    }

    /// Returns the encoded advisories whose numbers are above `number`.
    pub fn after(&self, number: u64) -> impl Iterator<Item = &Bytes> {
        self.records.iter().skip(number.saturating_sub(self.removed()) as usize)
    }

    /// Numbers and queues advisories, as far as they fit.
    pub fn extend(&mut self, sink: &mut dyn ShardSink, shard: ShardId, advisories: Vec<pb::DeliveryAdvisory>) {
        if advisories.is_empty() {
            return;
        }
        for mut advisory in advisories {
            if self.bytes >= QUEUE_BYTES_MAX {
                self.counters.dropped += advisory.count;
                sink.report_overflow(advisory);
                continue;
            }
            self.counters.last += 1;
            advisory.number = self.counters.last;
            let record = advisory.encode_to_vec();
            sink.put_consumer(shard, ADVISORY_QUEUE_ID, advisory.number, Some(&record));
            self.hold(record.into());
        }
        let counters = self.counters.encode_to_vec();
        sink.put_consumer(shard, ADVISORY_QUEUE_ID, COUNTERS_PART, Some(&counters));
    }

    /// Removes the advisories whose numbers are below `until`.
    pub fn remove_below(&mut self, sink: &mut dyn ShardSink, shard: ShardId, until: u64) {
        for number in self.removed() + 1..until {
            let Some(record) = self.records.pop_front() else { break };
            self.bytes -= record.len() + RECORD_OVERHEAD;
            sink.put_consumer(shard, ADVISORY_QUEUE_ID, number, None);
        }
        if self.records.is_empty() {
            self.records = VecDeque::new();
        }
    }

    /// Adds nothing for a queue that was never used, so that older releases compute the same digest.
    pub fn digest(&self, hash: &mut Xxh3) {
        hash.update(&self.counters.encode_to_vec());
        self.records.iter().for_each(|record| hash.update(record));
    }
}
