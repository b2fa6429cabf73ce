//! Loads and writes the records of a shard's producers.
//!
//! Every publish writes the shard's record. The small records of the latest producers are embedded in it, so that a
//! single message needs no further key for its producer. Any other producer has a separate record.
//!
//! Embedding a record leaves an outdated separate record in place, because deleting that would cost a write. The
//! embedded record takes precedence.
//!
//! The shard's record could instead be rebuilt from the batches at startup, but a damaged batch would then prevent its
//! shard from loading.

use std::collections::VecDeque;

use prost::Message as _;

use super::{BatchResponse, Digest, Producer, Producers};
use crate::machine::LoadError;
use crate::machine::migrate::FrozenRule;
use crate::machine::outcome::PublishRejection;
use crate::machine::port::ShardSink;
use crate::model::{Sequence, ShardId, Term, TimeUs};
use crate::wire::internal::v1 as pb;

/// The maximum number and size of embedded records. Every write of the shard's record repeats them. Both limits are
/// part of [`FrozenRule::EmbeddedProducers`], because the shard's digest depends on them.
const EMBEDDED_MAX: usize = 4;
const EMBEDDED_BYTES_MAX: usize = 128;

impl Producers {
    /// Loads the producers from a shard's record and from their separate records.
    pub fn load<'a>(
        shard: &pb::ShardRecord,
        separate: impl IntoIterator<Item = (u64, &'a [u8])>,
    ) -> Result<Self, LoadError> {
        let mut producers = Self::default();
        for bytes in &shard.producers {
            let (id, producer) = decode(bytes).map_err(|why| LoadError::new("an embedded producer", why))?;
            producers.insert(id, producer);
            producers.embedded.push((id, bytes.clone()));
        }
        for (key, bytes) in separate {
            let fail = |why: String| LoadError::new(format!("producer {key}"), why);
            let (id, producer) = decode(bytes).map_err(fail)?;
            if id != key {
                return Err(fail(format!("the record belongs to producer {id}")));
            }
            if !producers.known.contains_key(&id) {
                producers.insert(id, producer);
            }
        }
        Ok(producers)
    }

    fn insert(&mut self, id: u64, producer: Producer) {
        self.by_time.insert((producer.time, id));
        if producer.closed {
            self.closed.insert((producer.time, id));
        }
        self.known.insert(id, producer);
    }

    /// Adds the embedded records to the shard's record.
    pub fn save(&self, shard: &mut pb::ShardRecord) {
        shard.producers = self.embedded.iter().map(|(_, record)| record.clone()).collect();
    }

    /// Deletes the evicted producers from disk, and writes or embeds the record of each producer that has changed. The
    /// same log entry must then write the shard's record.
    pub fn write(&mut self, sink: &mut dyn ShardSink, shard: ShardId, level: u32, tail: Sequence, term: Term) {
        for id in self.evicted.drain(..) {
            sink.drop_producer(shard, id);
        }
        for id in self.dirty.drain(..) {
            // A producer that the current log entry closed may have been evicted since.
            let Some(producer) = self.known.get_mut(&id) else {
                continue;
            };
            producer.dirty = false;
            let record = encode(id, producer, tail, term);
            self.embedded.retain(|(embedded, _)| *embedded != id);
            if FrozenRule::EmbeddedProducers.is_active(level) && record.len() <= EMBEDDED_BYTES_MAX {
                if self.embedded.len() >= EMBEDDED_MAX {
                    let (oldest, record) = self.embedded.remove(0);
                    sink.put_producer(shard, oldest, &record);
                }
                self.embedded.push((id, record.into()));
            } else {
                sink.put_producer(shard, id, &record);
            }
        }
    }
}

fn encode(id: u64, producer: &Producer, tail: Sequence, term: Term) -> Vec<u8> {
    let mut record = pb::ProducerRecord {
        producer_id: id,
        epoch: producer.epoch,
        sequence: producer.sequence,
        time_us: producer.time.get(),
        answers: Vec::with_capacity(producer.responses.len() * 4),
        term: term.get(),
        tail: tail.get(),
        digests: Vec::new(),
        closed: producer.closed,
    };
    for (response, _) in &producer.responses {
        let numbers = encode_response(&record, response);
        record.answers.extend_from_slice(&numbers);
    }
    if producer.responses.iter().any(|(_, digest)| *digest != Digest::UNKNOWN) {
        record.digests = producer.responses.iter().map(|(_, digest)| digest.0).collect();
    }
    record.encode_to_vec()
}

fn decode(bytes: &[u8]) -> Result<(u64, Producer), String> {
    let record = pb::ProducerRecord::decode(bytes).map_err(|error| error.to_string())?;
    let digests = record.digests.len();
    if record.answers.len() % 4 != 0 || (digests != 0 && digests * 4 != record.answers.len()) {
        return Err("the record is malformed".into());
    }
    let digests = record.digests.iter().copied().chain(std::iter::repeat(0));
    let responses = record
        .answers
        .as_chunks()
        .0
        .iter()
        .zip(digests.map(Digest))
        .map(|(numbers, digest)| Some((decode_response(&record, numbers)?, digest)))
        .collect::<Option<VecDeque<_>>>()
        .ok_or("a stored response is of an unknown kind")?;
    let producer = Producer {
        epoch: record.epoch,
        sequence: record.sequence,
        time: TimeUs::new(record.time_us),
        responses,
        closed: record.closed,
        dirty: false,
    };
    Ok((record.producer_id, producer))
}

fn encode_response(record: &pb::ProducerRecord, response: &BatchResponse) -> [u64; 4] {
    match *response {
        BatchResponse::Stored {
            first,
            count,
            time,
            term,
        } => [
            count * 2,
            record.tail - first.get(),
            record.time_us.wrapping_sub(time.get()),
            // The subtraction can wrap after a shard move, because each Raft group counts its own terms.
            record.term.wrapping_sub(term.get()),
        ],
        BatchResponse::Rejected(rejection) => {
            let (code, value) = rejection
                .to_stored()
                .expect("only rejections that consume a sequence are stored");
            [code * 2 + 1, value, 0, 0]
        }
    }
}

fn decode_response(record: &pb::ProducerRecord, &[kind, value, time, term]: &[u64; 4]) -> Option<BatchResponse> {
    if kind % 2 == 1 {
        return PublishRejection::from_stored(kind / 2, value).map(BatchResponse::Rejected);
    }
    Some(BatchResponse::Stored {
        first: Sequence::new(record.tail.checked_sub(value)?),
        count: kind / 2,
        // The subtraction can wrap. The producer record's timestamp may have been moved back to correct a fast clock,
        // so the append time can be later.
        time: TimeUs::new(record.time_us.wrapping_sub(time)),
        term: Term::new(record.term.wrapping_sub(term)),
    })
}
