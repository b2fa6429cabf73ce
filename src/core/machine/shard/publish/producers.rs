//! Makes publishes idempotent by tracking each producer's sequence and recent responses.
//!
//! A retried batch gets the original response, provided that its bytes are identical. A different batch with the same
//! producer sequence is rejected.
//!
//! The sequence alone is not enough, because a producer can restart and ask for its last sequence while a batch is
//! still in flight. Its next batch would reuse that batch's sequence, and be acknowledged as a duplicate without being
//! stored. Waiting does not help, because the batch may be queued on an unreachable node. Each response is therefore
//! stored with a 64-bit XXH3 digest of its batch.

mod records;
mod stored;

use std::collections::{BTreeSet, HashMap, VecDeque};

use bytes::Bytes;
use mainstem_protocol::feature::Feature;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use crate::machine::migrate::FrozenRule;
use crate::machine::outcome::PublishRejection;
use crate::model::limits::{PRODUCER_ANSWERS_MAX, PRODUCER_IDLE_PARTS};
use crate::model::{Sequence, Term, TimeUs};
use crate::wire::internal::v1 as pb;
use crate::wire::kafka::counts_records;

/// The stored response to a producer's batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BatchResponse {
    /// `count` messages were stored starting at `first`. If `count` is 0, all were duplicates, and `first` was the
    /// shard's next sequence.
    Stored {
        first: Sequence,
        count: u64,
        time: TimeUs,
        term: Term,
    },
    /// A rejection that consumed the producer sequence.
    Rejected(PublishRejection),
}

/// Identifies the batch that consumed a producer sequence. The digest is stored with the response, because the batch
/// itself may have been trimmed or rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Digest(u64);

impl Digest {
    /// Stands for a missing digest, and matches any batch. Feature level 1 stores no digests. An empty batch, which
    /// only consumes a producer sequence, may also have no digest.
    pub const UNKNOWN: Self = Self(0);

    /// Returns the digest of the batch that the producer sent, for a log entry at feature level `level`.
    pub fn of(level: u32, item: &pb::PublishItem) -> Self {
        match item.digest {
            _ if !FrozenRule::BatchDigests.is_active(level) => Self::UNKNOWN,
            Some(digest) => Self(digest),
            None if item.batch.is_empty() => Self::UNKNOWN,
            None => Self(batch_digest(&item.batch)),
        }
    }

    /// Returns the digest of a stored batch.
    pub fn of_batch(batch: &[u8]) -> Self {
        Self(batch_digest(batch))
    }

    /// Returns whether both digests can belong to the same batch.
    fn matches(self, other: Self) -> bool {
        self == other || self == Self::UNKNOWN || other == Self::UNKNOWN
    }
}

/// Returns the digest that identifies a retried batch. The digest is never 0 and is part of the disk format.
pub fn batch_digest(batch: &[u8]) -> u64 {
    xxh3_64(batch).max(1)
}

/// How long a producer that has closed its session is safe from eviction. None of its publishes can still be in flight
/// after this time, because forwarded requests time out sooner.
const CLOSED_EVICTION_DELAY_US: u64 = 20_000_000;

/// The limits on the producers that a shard tracks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ProducerLimits {
    /// Feature level of the log entry. Feature level 1 never evicts a producer to admit a new one.
    pub level: u32,
    pub max: u32,
    /// A producer expires after this idle time, even if the table is not full.
    pub idle_us: u64,
    /// The time of the cluster's slowest clock. The idle time of producers with an open session is measured against
    /// this time, which can stop advancing for hours.
    pub slowest: TimeUs,
}

/// The result of checking a batch's producer ID, epoch and sequence.
pub(crate) enum Check {
    /// The batch has the next sequence and should be applied.
    Next,
    /// The batch is a retry and gets this stored response.
    Retry(BatchResponse),
    /// The batch must not be applied.
    Rejected(PublishRejection),
}

#[derive(Debug)]
struct Producer {
    epoch: u64,
    /// The sequence of the producer's last batch that was stored or permanently rejected.
    sequence: u64,
    time: TimeUs,
    /// The responses to `sequence`, `sequence - 1`, and so on, each with the digest of its batch.
    responses: VecDeque<(BatchResponse, Digest)>,
    /// Whether the producer closed its session after receiving all responses, and has sent nothing since.
    closed: bool,
    /// Whether the current log entry has changed this producer, so that its record must be written.
    dirty: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Producers {
    known: HashMap<u64, Producer>,
    by_time: BTreeSet<(TimeUs, u64)>,
    /// The producers that have closed their session, by last activity time.
    closed: BTreeSet<(TimeUs, u64)>,
    /// Producers that were evicted but are still on disk.
    evicted: Vec<u64>,
    /// Changed producers, in the order of their first change.
    dirty: Vec<u64>,
    /// The IDs and encoded records of the producers that are stored in the shard's record, oldest first.
    embedded: Vec<(u64, Bytes)>,
}

impl Producers {
    pub fn len(&self) -> usize {
        self.known.len()
    }

    /// Returns a producer's current session epoch and the last batch sequence that it has used.
    pub fn get(&self, id: u64) -> Option<(u64, u64)> {
        self.known.get(&id).map(|producer| (producer.epoch, producer.sequence))
    }

    /// Decides from a batch's producer ID, epoch and sequence whether the batch is new, a retry, or must be rejected.
    ///
    /// A new producer or epoch is registered even if the batch later fails with a retriable error, so that the
    /// following batches are detected as out of order.
    pub fn check(&mut self, stamp: &pb::ProducerStamp, digest: Digest, time: TimeUs, limits: ProducerLimits) -> Check {
        let pb::ProducerStamp {
            producer_id,
            epoch,
            sequence,
        } = *stamp;
        if sequence == 0 {
            return Check::Rejected(PublishRejection::ProducerSequenceZero);
        }
        let Some(producer) = self.known.get_mut(&producer_id) else {
            if sequence != 1 {
                return Check::Rejected(PublishRejection::UnknownProducer);
            }
            if self.known.len() >= limits.max as usize && !self.evict_one(time, limits) {
                return Check::Rejected(PublishRejection::TooManyProducers { max: limits.max });
            }
            let producer = Producer {
                epoch,
                sequence: 0,
                time,
                responses: VecDeque::new(),
                closed: false,
                dirty: true,
            };
            self.known.insert(producer_id, producer);
            self.by_time.insert((time, producer_id));
            self.dirty.push(producer_id);
            return Check::Next;
        };
        if epoch < producer.epoch {
            return Check::Rejected(PublishRejection::Fenced { epoch: producer.epoch });
        }
        if epoch > producer.epoch {
            if sequence != 1 {
                return Check::Rejected(PublishRejection::OutOfOrder { expected: 1 });
            }
            producer.epoch = epoch;
            producer.sequence = 0;
            producer.responses.clear();
            self.touch(producer_id, time);
            return Check::Next;
        }
        let expected = producer.sequence + 1;
        if sequence > expected {
            return Check::Rejected(PublishRejection::OutOfOrder { expected });
        }
        if sequence == expected {
            return Check::Next;
        }
        let back = producer.sequence - sequence;
        match usize::try_from(back).ok().and_then(|back| producer.responses.get(back)) {
            Some((response, known)) if known.matches(digest) => Check::Retry(*response),
            Some(_) => Check::Rejected(PublishRejection::ProducerSequenceReused),
            None => Check::Rejected(PublishRejection::ResponseEvicted {
                oldest: expected - producer.responses.len() as u64,
            }),
        }
    }

    /// Consumes the sequence of a batch that passed [`Producers::check`], and stores its response.
    pub fn record_response(&mut self, id: u64, time: TimeUs, response: BatchResponse, digest: Digest) {
        let producer = self
            .known
            .get_mut(&id)
            .expect("a producer that passed the check is known");
        producer.sequence += 1;
        producer.responses.push_front((response, digest));
        producer.responses.truncate(PRODUCER_ANSWERS_MAX);
        self.touch(id, time);
    }

    /// Forgets a producer's responses before the next one is recorded. Every batch rewrites all of them.
    pub fn forget_responses(&mut self, id: u64) {
        if let Some(producer) = self.known.get_mut(&id) {
            producer.responses.clear();
        }
    }

    /// Records, on a mirror, a producer's batch that the origin has stored. If producer sequences are missing before
    /// it, the origin rejected those batches or found only duplicates in them. Their responses are unknown to the
    /// mirror.
    pub fn follow(
        &mut self,
        stamp: &pb::ProducerStamp,
        time: TimeUs,
        response: BatchResponse,
        digest: Digest,
        (level, max): (u32, u32),
    ) {
        let id = stamp.producer_id;
        while !self.known.contains_key(&id) && self.known.len() >= max.max(1) as usize {
            self.forget_oldest();
        }
        let producer = self.known.entry(id).or_insert_with(|| {
            self.by_time.insert((time, id));
            Producer {
                epoch: stamp.epoch,
                sequence: 0,
                time,
                responses: VecDeque::new(),
                closed: false,
                dirty: false,
            }
        });
        if FrozenRule::Kafka.is_active(level) && counts_records(stamp.epoch) {
            return self.add_records(stamp, time, response);
        }
        // Each batch is mirrored only once, so this is never a retry. If its producer sequence was already consumed
        // here, the origin has accepted that sequence again for a new batch.
        if stamp.epoch < producer.epoch || stamp.sequence == 0 {
            return;
        }
        if stamp.epoch > producer.epoch || stamp.sequence != producer.sequence + 1 {
            producer.responses.clear();
        }
        producer.epoch = stamp.epoch;
        producer.sequence = stamp.sequence - 1;
        self.record_response(id, time, response, digest);
    }

    /// Returns the remembered batches whose messages were stored from a sequence in `range`, in sequence order.
    pub fn stored_in(&self, range: std::ops::Range<u64>) -> Vec<pb::TrimmedBatch> {
        let mut batches = Vec::new();
        for (&producer_id, producer) in &self.known {
            let sequences: &mut dyn Iterator<Item = u64> = if counts_records(producer.epoch) {
                &mut producer.record_sequences()
            } else {
                &mut (1..=producer.sequence).rev()
            };
            for (sequence, (response, digest)) in sequences.zip(&producer.responses) {
                if let BatchResponse::Stored {
                    first,
                    count,
                    time,
                    term,
                } = *response
                    && count > 0
                    && range.contains(&first.get())
                {
                    batches.push(pb::TrimmedBatch {
                        producer: Some(pb::ProducerStamp {
                            producer_id,
                            epoch: producer.epoch,
                            sequence,
                        }),
                        first: first.get(),
                        count,
                        time_us: time.get(),
                        term: term.get(),
                        digest: digest.0,
                    });
                }
            }
        }
        batches.sort_unstable_by_key(|batch| batch.first);
        batches
    }

    /// Like [`follow`](Self::follow), for a batch that the origin trimmed before it was mirrored.
    pub fn follow_trimmed(&mut self, batch: &pb::TrimmedBatch, level: u32, max: u32) {
        let Some(stamp) = &batch.producer else { return };
        let time = TimeUs::new(batch.time_us);
        let response = BatchResponse::Stored {
            first: Sequence::new(batch.first),
            count: batch.count,
            time,
            term: Term::new(batch.term),
        };
        self.follow(stamp, time, response, Digest(batch.digest), (level, max));
    }

    fn forget_oldest(&mut self) {
        if let Some(&(time, id)) = self.by_time.first() {
            self.remove(time, id);
            self.evicted.push(id);
        }
    }

    /// Removes a producer that was last active at `time`. The caller must delete its separate record.
    fn remove(&mut self, time: TimeUs, id: u64) {
        self.by_time.remove(&(time, id));
        self.closed.remove(&(time, id));
        self.known.remove(&id);
        self.embedded.retain(|(embedded, _)| *embedded != id);
    }

    /// Marks a producer as closed, which makes it the first choice for eviction. `stamp` identifies the last batch for
    /// which the producer received a response before it ended its session.
    pub fn close(&mut self, stamp: &pb::ProducerStamp) {
        let Some(producer) = self.known.get_mut(&stamp.producer_id) else {
            return;
        };
        // Do not close a producer that the current log entry has changed, because it is active again.
        let is_last = (producer.epoch, producer.sequence) == (stamp.epoch, stamp.sequence);
        if is_last && !producer.closed && !producer.dirty {
            producer.closed = true;
            producer.dirty = true;
            self.closed.insert((producer.time, stamp.producer_id));
            self.dirty.push(stamp.producer_id);
        }
    }

    /// Evicts a producer to admit a new one. Prefers the closed producer that has been idle longest. If no closed
    /// producer can be evicted, takes the producer that has been idle longest of all.
    ///
    /// Every producer is kept for a minimum time. An attempt of its first batch may still be in flight, and would be
    /// stored a second time if it arrived after the eviction. The minimum time is longer for a producer with an open
    /// session, because it may still retry the batch. A Kafka producer never closes its session, so it is the last
    /// choice after the shorter time.
    fn evict_one(&mut self, now: TimeUs, limits: ProducerLimits) -> bool {
        if !FrozenRule::ProducerEviction.is_active(limits.level) {
            return false;
        }
        let is_over = |&(time, _): &(TimeUs, u64)| {
            time.plus_us(CLOSED_EVICTION_DELAY_US.min(limits.idle_us / PRODUCER_IDLE_PARTS / 2)) <= now
        };
        let closed = self.closed.first().copied().filter(is_over);
        let is_idle = |&(time, _): &(TimeUs, u64)| time.plus_us(limits.idle_us / PRODUCER_IDLE_PARTS) <= limits.slowest;
        let idle = || self.by_time.first().copied().filter(is_idle);
        let is_kafka = |(_, id): &(TimeUs, u64)| self.get(*id).is_some_and(|(epoch, _)| counts_records(epoch));
        let kafka = || {
            let mut over = self.by_time.iter().copied().take_while(is_over);
            Feature::KafkaEviction
                .is_active(limits.level)
                .then(|| over.find(is_kafka))?
        };
        let Some((time, id)) = closed.or_else(idle).or_else(kafka) else {
            return false;
        };
        self.remove(time, id);
        self.evicted.push(id);
        true
    }

    fn touch(&mut self, id: u64, time: TimeUs) {
        let producer = self.known.get_mut(&id).expect("a producer that is touched is known");
        if std::mem::take(&mut producer.closed) {
            self.closed.remove(&(producer.time, id));
        }
        if producer.time != time {
            self.by_time.remove(&(producer.time, id));
            self.by_time.insert((time, id));
            producer.time = time;
        }
        if !producer.dirty {
            producer.dirty = true;
            self.dirty.push(id);
        }
    }

    /// Forgets producers that were idle for `idle_us`, and passes each to `dropped`.
    pub fn forget(&mut self, clock: TimeUs, idle_us: u64, mut dropped: impl FnMut(u64)) -> u64 {
        let mut count = 0;
        while let Some(&(time, id)) = self.by_time.first() {
            if time.plus_us(idle_us) > clock {
                break;
            }
            self.remove(time, id);
            dropped(id);
            count += 1;
        }
        count
    }

    /// Corrects the activity timestamps that a fast clock gave to producers, by moving those later than `time` back to
    /// `time`.
    pub fn backdate(&mut self, time: TimeUs) {
        let later: Vec<u64> = self.by_time.range((time.plus_us(1), 0)..).map(|(_, id)| *id).collect();
        for id in later {
            let is_closed = self.known.get(&id).is_some_and(|producer| producer.closed);
            self.touch(id, time);
            if is_closed && let Some(producer) = self.known.get_mut(&id) {
                producer.closed = true;
                self.closed.insert((time, id));
            }
        }
    }

    /// Adds each tracked producer to the shard's state digest.
    pub fn digest(&self, hash: &mut Xxh3) {
        for (time, id) in &self.by_time {
            let (epoch, sequence) = self.get(*id).unwrap_or_default();
            for number in [time.get(), *id, epoch, sequence] {
                hash.update(&number.to_le_bytes());
            }
        }
        for (_, id) in &self.closed {
            hash.update(&id.to_le_bytes());
        }
    }

    /// Returns the last activity time of the producer that has been idle longest.
    pub fn oldest(&self) -> Option<TimeUs> {
        self.by_time.first().map(|(time, _)| *time)
    }
}
