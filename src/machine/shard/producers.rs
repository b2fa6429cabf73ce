//! The producers that a shard remembers, so that a resent batch gets the same answer as the first time. The answer is
//! valid for the same bytes only: another batch under the same number is refused.

use std::collections::{BTreeSet, HashMap, VecDeque};

use prost::Message;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use crate::machine::LoadError;
use crate::machine::outcome::Refusal;
use crate::model::limits::{PRODUCER_ANSWERS_MAX, PRODUCER_IDLE_PARTS};
use crate::model::{Sequence, Term, TimeUs};
use crate::wire::internal::v1 as pb;

/// The answer to a producer's batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BatchAnswer {
    /// `count` messages from `first` on; with 0, all were duplicates, and `first` is the tail at that time.
    Stored {
        first: Sequence,
        count: u64,
        time: TimeUs,
        term: Term,
    },
    /// A refusal that uses up a number.
    Refused(Refusal),
}

/// Identifies the batch that a number was used for. The digest is stored with the answer, because the batch itself may
/// be trimmed, or was never stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Digest(u64);

impl Digest {
    /// For a batch of feature level 1, or an empty one that does not say what it stands for.
    pub const UNKNOWN: Self = Self(0);

    /// The digest of the batch that the producer sent, as an entry of this feature level carries it.
    pub fn of(level: u32, item: &pb::PublishItem) -> Self {
        match item.digest {
            _ if level < 2 => Self::UNKNOWN,
            Some(digest) => Self(digest),
            None if item.batch.is_empty() => Self::UNKNOWN,
            None => Self(batch_digest(&item.batch)),
        }
    }

    /// The digest of a stored batch.
    pub fn of_batch(batch: &[u8]) -> Self {
        Self(batch_digest(batch))
    }

    /// Whether both digests may be of the same batch.
    fn fits(self, other: Self) -> bool {
        self == other || self == Self::UNKNOWN || other == Self::UNKNOWN
    }
}

/// The digest by which a resent batch is recognised. Never 0. Disk format.
pub fn batch_digest(batch: &[u8]) -> u64 {
    xxh3_64(batch).max(1)
}

/// No attempt to publish a batch is under way for so long: nodes give up what another one does not answer.
const CLOSED_US: u64 = 20_000_000;

/// How many producers may be remembered.
#[derive(Debug, Clone, Copy)]
pub(super) struct Room {
    /// Feature level of the entry. At level 1 no producer was forgotten to make room.
    pub level: u32,
    pub max: u32,
    /// After this idle time a producer is forgotten even if no room is needed.
    pub idle_us: u64,
    /// The time by which producers that are not closed are idle: that of the slowest clock. It may stand still for hours.
    pub slowest: TimeUs,
}

/// The result of checking a batch's producer stamp.
pub(super) enum Check {
    /// The next number in order: apply the batch.
    Next,
    /// Sent before: repeat this answer.
    Again(BatchAnswer),
    /// The batch must not be applied.
    Refused(Refusal),
}

#[derive(Debug)]
struct Producer {
    epoch: u64,
    /// The last number that was used up.
    sequence: u64,
    time: TimeUs,
    /// The answers to `sequence`, `sequence` - 1, …: newest first, each with the digest of its batch.
    answers: VecDeque<(BatchAnswer, Digest)>,
    /// The producer has ended its session after all answers, and has sent nothing since.
    closed: bool,
    /// Changed by the publish being applied.
    dirty: bool,
}

#[derive(Debug, Default)]
pub(super) struct Producers {
    known: HashMap<u64, Producer>,
    by_time: BTreeSet<(TimeUs, u64)>,
    /// The closed producers.
    closed: BTreeSet<(TimeUs, u64)>,
    /// Forgotten to make room, but still on disk.
    displaced: Vec<u64>,
    /// In the order of their first change.
    dirty: Vec<u64>,
}

impl Producers {
    pub fn load<'a>(records: impl IntoIterator<Item = (u64, &'a [u8])>) -> Result<Self, LoadError> {
        let mut producers = Self::default();
        for (id, bytes) in records {
            let fail = |why: &str| LoadError::new(format!("producer {id}"), why);
            let record = pb::ProducerRecord::decode(bytes).map_err(|error| fail(&error.to_string()))?;
            let digests = record.digests.len();
            if record.producer_id != id
                || record.answers.len() % 4 != 0
                || (digests != 0 && digests * 4 != record.answers.len())
            {
                return Err(fail("the record is not of this producer, or malformed"));
            }
            let digests = record.digests.iter().copied().chain(std::iter::repeat(0));
            let answers = record
                .answers
                .chunks_exact(4)
                .zip(digests.map(Digest))
                .map(|(numbers, digest)| Some((decode_answer(&record, numbers)?, digest)))
                .collect::<Option<VecDeque<_>>>()
                .ok_or_else(|| fail("an answer is of an unknown kind"))?;
            let time = TimeUs::new(record.time_us);
            producers.by_time.insert((time, id));
            if record.closed {
                producers.closed.insert((time, id));
            }
            producers.known.insert(
                id,
                Producer {
                    epoch: record.epoch,
                    sequence: record.sequence,
                    time,
                    answers,
                    closed: record.closed,
                    dirty: false,
                },
            );
        }
        Ok(producers)
    }

    pub fn len(&self) -> usize {
        self.known.len()
    }

    /// Epoch and last sequence used up.
    pub fn get(&self, id: u64) -> Option<(u64, u64)> {
        self.known.get(&id).map(|producer| (producer.epoch, producer.sequence))
    }

    /// Whether a batch with this stamp has to be applied. Registers the producer or its new epoch in any case: even if
    /// the batch is then refused as not processed, later ones must be recognised as out of order.
    pub fn check(&mut self, stamp: &pb::ProducerStamp, digest: Digest, time: TimeUs, room: Room) -> Check {
        let pb::ProducerStamp {
            producer_id,
            epoch,
            sequence,
        } = *stamp;
        if sequence == 0 {
            return Check::Refused(Refusal::ProducerSequenceZero);
        }
        let Some(producer) = self.known.get_mut(&producer_id) else {
            if sequence != 1 {
                return Check::Refused(Refusal::UnknownProducer);
            }
            if self.known.len() >= room.max as usize && !self.make_room(time, room) {
                return Check::Refused(Refusal::TooManyProducers { max: room.max });
            }
            let producer = Producer {
                epoch,
                sequence: 0,
                time,
                answers: VecDeque::new(),
                closed: false,
                dirty: true,
            };
            self.known.insert(producer_id, producer);
            self.by_time.insert((time, producer_id));
            self.dirty.push(producer_id);
            return Check::Next;
        };
        if epoch < producer.epoch {
            return Check::Refused(Refusal::Fenced { epoch: producer.epoch });
        }
        if epoch > producer.epoch {
            if sequence != 1 {
                return Check::Refused(Refusal::OutOfOrder { expected: 1 });
            }
            producer.epoch = epoch;
            producer.sequence = 0;
            producer.answers.clear();
            self.touch(producer_id, time);
            return Check::Next;
        }
        let expected = producer.sequence + 1;
        if sequence > expected {
            return Check::Refused(Refusal::OutOfOrder { expected });
        }
        if sequence == expected {
            return Check::Next;
        }
        let back = producer.sequence - sequence;
        match usize::try_from(back).ok().and_then(|back| producer.answers.get(back)) {
            Some((answer, known)) if known.fits(digest) => Check::Again(*answer),
            Some(_) => Check::Refused(Refusal::ProducerSequenceReused),
            None => Check::Refused(Refusal::AnswerForgotten {
                oldest: expected - producer.answers.len() as u64,
            }),
        }
    }

    /// Records the answer to a batch that [`Producers::check`] let pass: its number is used up.
    pub fn use_up(&mut self, id: u64, time: TimeUs, answer: BatchAnswer, digest: Digest) {
        let producer = self
            .known
            .get_mut(&id)
            .expect("a producer that passed the check is known");
        producer.sequence += 1;
        producer.answers.push_front((answer, digest));
        producer.answers.truncate(PRODUCER_ANSWERS_MAX);
        self.touch(id, time);
    }

    /// Records a batch that another cluster's copy of the shard has stored. Numbers in between were refused there, or held
    /// only duplicates: their answers are not known here.
    pub fn follow(&mut self, stamp: &pb::ProducerStamp, time: TimeUs, answer: BatchAnswer, digest: Digest, max: u32) {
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
                answers: VecDeque::new(),
                closed: false,
                dirty: false,
            }
        });
        // Each batch comes once. A number that was used up here was given again by the other cluster.
        if stamp.epoch < producer.epoch || stamp.sequence == 0 {
            return;
        }
        if stamp.epoch > producer.epoch || stamp.sequence != producer.sequence + 1 {
            producer.answers.clear();
        }
        producer.epoch = stamp.epoch;
        producer.sequence = stamp.sequence - 1;
        self.use_up(id, time, answer, digest);
    }

    fn forget_oldest(&mut self) {
        if let Some((time, id)) = self.by_time.pop_first() {
            self.closed.remove(&(time, id));
            self.known.remove(&id);
            self.displaced.push(id);
        }
    }

    /// Closes a producer that has ended its session and got the answers to everything up to this stamp.
    pub fn close(&mut self, stamp: &pb::ProducerStamp) {
        let Some(producer) = self.known.get_mut(&stamp.producer_id) else {
            return;
        };
        // A producer that this very entry changes has come back.
        let is_last = (producer.epoch, producer.sequence) == (stamp.epoch, stamp.sequence);
        if is_last && !producer.closed && !producer.dirty {
            producer.closed = true;
            producer.dirty = true;
            self.closed.insert((producer.time, stamp.producer_id));
            self.dirty.push(stamp.producer_id);
        }
    }

    /// Forgets a producer to make room for a new one: the longest idle of the closed ones, or else of all. An attempt of its
    /// first batch may still be in flight and would then be stored twice, so it is kept for a minimum time; longer if it
    /// is not closed, as it may still resend that batch.
    fn make_room(&mut self, now: TimeUs, room: Room) -> bool {
        let is_over =
            |&(time, _): &(TimeUs, u64)| time.plus_us(CLOSED_US.min(room.idle_us / PRODUCER_IDLE_PARTS / 2)) <= now;
        let closed = self.closed.first().copied().filter(is_over);
        let is_idle = |&(time, _): &(TimeUs, u64)| time.plus_us(room.idle_us / PRODUCER_IDLE_PARTS) <= room.slowest;
        let idle = || self.by_time.first().copied().filter(is_idle);
        let Some(last_used) = closed.or_else(idle).filter(|_| room.level >= 2) else {
            return false;
        };
        self.by_time.remove(&last_used);
        self.closed.remove(&last_used);
        self.known.remove(&last_used.1);
        self.displaced.push(last_used.1);
        true
    }

    /// The forgotten producers, which the caller must remove from the disk before anything else is written.
    pub fn take_displaced(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.displaced)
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

    /// Passes the record of each producer that changed since the last call to `write`.
    pub fn write_dirty(&mut self, tail: Sequence, term: Term, mut write: impl FnMut(u64, &[u8])) {
        let mut buffer = Vec::new();
        for id in self.dirty.drain(..) {
            // A producer that was closed by this entry may have made room for another.
            let Some(producer) = self.known.get_mut(&id) else {
                continue;
            };
            producer.dirty = false;
            let mut record = pb::ProducerRecord {
                producer_id: id,
                epoch: producer.epoch,
                sequence: producer.sequence,
                time_us: producer.time.get(),
                answers: Vec::with_capacity(producer.answers.len() * 4),
                term: term.get(),
                tail: tail.get(),
                digests: Vec::new(),
                closed: producer.closed,
            };
            for (answer, _) in &producer.answers {
                let numbers = encode_answer(&record, answer);
                record.answers.extend_from_slice(&numbers);
            }
            if producer.answers.iter().any(|(_, digest)| *digest != Digest::UNKNOWN) {
                record.digests = producer.answers.iter().map(|(_, digest)| digest.0).collect();
            }
            buffer.clear();
            record.encode(&mut buffer).expect("a vector grows");
            write(id, &buffer);
        }
    }

    /// Forgets producers that were idle for `idle_us`, and passes each to `dropped`.
    pub fn forget(&mut self, clock: TimeUs, idle_us: u64, mut dropped: impl FnMut(u64)) -> u64 {
        let mut count = 0;
        while let Some(&(time, id)) = self.by_time.first() {
            if time.plus_us(idle_us) > clock {
                break;
            }
            self.by_time.pop_first();
            self.closed.remove(&(time, id));
            self.known.remove(&id);
            dropped(id);
            count += 1;
        }
        count
    }

    /// Treats producers that were last used after this time as used then.
    pub fn date_back(&mut self, time: TimeUs) {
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

    /// Adds each remembered producer to a digest.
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

    /// The last activity of the producer that has been idle longest.
    pub fn oldest(&self) -> Option<TimeUs> {
        self.by_time.first().map(|(time, _)| *time)
    }
}

fn encode_answer(record: &pb::ProducerRecord, answer: &BatchAnswer) -> [u64; 4] {
    match *answer {
        BatchAnswer::Stored {
            first,
            count,
            time,
            term,
        } => [
            count * 2,
            record.tail - first.get(),
            record.time_us.wrapping_sub(time.get()),
            // The term in the record can be the higher one if the shard came from another group, since each group
            // counts its own terms.
            record.term.wrapping_sub(term.get()),
        ],
        BatchAnswer::Refused(refusal) => {
            let (code, figure) = refusal
                .to_stored()
                .expect("only refusals that use up a number are kept");
            [code * 2 + 1, figure, 0, 0]
        }
    }
}

fn decode_answer(record: &pb::ProducerRecord, numbers: &[u64]) -> Option<BatchAnswer> {
    let &[kind, figure, time, term] = numbers else {
        return None;
    };
    if kind % 2 == 1 {
        return Refusal::from_stored(kind / 2, figure).map(BatchAnswer::Refused);
    }
    Some(BatchAnswer::Stored {
        first: Sequence::new(record.tail.checked_sub(figure)?),
        count: kind / 2,
        // The append time can be the later one: the producer's may have been dated back.
        time: TimeUs::new(record.time_us.wrapping_sub(time)),
        term: Term::new(record.term.wrapping_sub(term)),
    })
}
