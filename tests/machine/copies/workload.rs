//! The operations of clients and operators at the writer.

use mainstem::broker::publish::instructions::for_accepted_batch;
use mainstem::machine::{FEATURE_LEVEL, ItemOutcome};
use mainstem::model::batch::{BatchBuilder, Codec, KafkaBatch, RecordFields};
use mainstem::model::instruction::TTL;
use mainstem::model::schedule::SCHEDULE;
use mainstem_core::wire::internal::v1 as pb;
use mainstem_core::wire::v1::{ConsumerSpec, RetentionPolicy, StreamSpec};
use mainstem_protocol::records::{Batch, Encoder, Record};
use rand::prelude::*;

use super::model::{Cause, Fate, Message};
use super::shard::Content;
use super::world::{SHARDS, World};

const MAX_AGE_US: u64 = 2_500_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Stream,
    Bucket,
    Rollups,
    WorkQueue,
    Interest,
    Compacted,
    Timed,
    Counters,
    /// A topic that starts with one shard.
    Growing,
}

impl Kind {
    pub fn spec(self) -> StreamSpec {
        let mut spec = StreamSpec {
            name: "s".into(),
            duplicate_window_us: Some(3_600_000_000),
            ..Default::default()
        };
        match self {
            Self::Stream | Self::Timed => {}
            Self::Growing => spec.explicit_shards = true,
            Self::Bucket | Self::Counters => spec.max_per_subject = 1,
            Self::Rollups => spec.allow_rollup = true,
            Self::WorkQueue => spec.set_retention(RetentionPolicy::WorkQueue),
            Self::Interest => spec.set_retention(RetentionPolicy::Interest),
            Self::Compacted => spec.compact_after_us = Some(1_000_000),
        }
        spec.counters = self == Self::Counters;
        mainstem_core::wire::spec::normalise(&spec).unwrap()
    }

    /// Returns why publishes, edits and expiries delete messages.
    pub fn cause(self) -> Cause {
        match self {
            Self::Bucket | Self::Compacted | Self::Counters => Cause::Overwrite,
            Self::Rollups => Cause::Rollup,
            Self::Stream | Self::WorkQueue | Self::Interest | Self::Timed | Self::Growing => Cause::Removal,
        }
    }
}

/// Returns the messages in Kafka's encoding, if the listener would store them so.
fn kafka_batch(messages: &[Message]) -> Option<bytes::Bytes> {
    let (subject, mut encoder) = (&messages[0].content.subject, Encoder::default());
    for (offset, message) in (0..).zip(messages) {
        let content = &message.content;
        if message.id.is_some() || message.has_ttl || content.is_scheduled || content.subject != *subject {
            return None;
        }
        let record = Record {
            value: Some(&content.payload),
            ..Record::default()
        };
        encoder.push(offset, &record);
    }
    let encoded = encoder.finish(messages.len() as i64 - 1);
    let batch = Batch::parse(&encoded).unwrap();
    Some(KafkaBatch::encode(subject, &batch, &batch.body(1 << 20).unwrap()).unwrap())
}

impl World {
    pub fn use_writer(&mut self, shard: usize) {
        self.time_us += 250_000;
        let mut cause = self.kind.cause();
        match self.rng.random_range(0..24) {
            0 => {
                self.purge(shard);
                cause = Cause::Purge;
            }
            1 | 2 => self.edit(),
            3..6 => self.writer().shards[shard].borrow_mut().expire(self.time_us),
            6..11
                if matches!(
                    self.kind,
                    Kind::Stream | Kind::WorkQueue | Kind::Interest | Kind::Growing
                ) =>
            {
                self.consume(shard)
            }
            _ => self.publish(shard),
        }
        self.observe(shard, cause);
    }

    pub fn observe(&mut self, shard: usize, cause: Cause) {
        let has_age_limit = self
            .writer()
            .stream
            .spec
            .limits
            .unwrap_or_default()
            .max_age_us
            .is_some();
        if has_age_limit || self.models[shard].expired_until_us.is_some() {
            self.models[shard].expired_until_us = Some(self.time_us.saturating_sub(MAX_AGE_US));
        }
        let contents = self.writer().shards[shard].borrow().contents();
        trace!(
            "writer {shard} has {:?} for consumers {:?}",
            contents.keys(),
            self.writer().shards[shard].borrow().consumer_ids()
        );
        self.models[shard].observe(&contents, cause);
    }

    fn new_message(&mut self, position: usize, has_id: bool) -> Message {
        let name = format!("{}-{position}", self.time_us);
        // Only the larger batches are erased when their messages are deleted.
        let width = if self.rng.random_bool(0.5) { 0 } else { 150 };
        let is_scheduled = self.writer().stream.spec.allow_schedules && self.rng.random_bool(0.4);
        Message {
            content: Content {
                subject: format!("s.{}", self.rng.random_range(0..3)),
                payload: format!("{name:width$}").into_bytes(),
                is_scheduled,
            },
            id: has_id.then_some(name),
            has_ttl: !is_scheduled && self.writer().stream.spec.allow_ttl && self.rng.random_bool(0.7),
            interest: (self.kind == Kind::Interest).then(|| self.writer().shards[0].borrow().consumer_ids()),
            fate: Fate::Retained,
            purged_for: None,
            time_us: self.time_us,
        }
    }

    fn publish(&mut self, shard: usize) {
        let has_producer = self.rng.random_bool(0.4);
        let count = self.rng.random_range(1..3);
        let mut messages = Vec::from_iter((0..count).map(|position| self.new_message(position, !has_producer)));
        let mut builder = BatchBuilder::new();
        for message in &messages {
            let schedule = message.content.is_scheduled.then_some((SCHEDULE, &b"in 1s"[..]));
            let ttl = message.has_ttl.then_some((TTL, &b"1s"[..]));
            let fields = RecordFields {
                subject: &message.content.subject,
                message_id: message.id.as_deref(),
                payload: &message.content.payload,
                headers: &Vec::from_iter(schedule.or(ttl)),
                ..Default::default()
            };
            builder.push(&fields).unwrap();
        }
        let kafka =
            kafka_batch(&messages).filter(|_| self.kind != Kind::Counters && self.time_us.is_multiple_of(500_000));
        let batch = kafka.clone().or(builder.build(Codec::None)).unwrap();
        let mut item = pb::PublishItem {
            // As in the listener, because a copy can have the converted batch.
            digest: kafka.map(|_| 0),
            instructions: for_accepted_batch(&self.writer().stream, &batch, true),
            batch,
            producer: has_producer.then(|| pb::ProducerStamp {
                producer_id: self.epoch + 1,
                epoch: 1,
                sequence: self.models[shard].batches.len() as u64 + 1,
            }),
            ..Default::default()
        };
        if self.kind == Kind::Counters {
            item.increments = vec![1; count];
        }
        if self.writer().stream.spec.allow_rollup && self.rng.random_bool(0.6) {
            item.instructions.get_or_insert_default().replace_subject = vec![0, count as u32];
        }
        let outcomes = self.writer().shards[shard]
            .borrow_mut()
            .publish(self.time_us, vec![item.clone()]);
        let [ItemOutcome::Stored(stored)] = &outcomes[..] else {
            panic!("{outcomes:?}")
        };
        for (message, total) in messages.iter_mut().zip(&stored.totals) {
            message.content.payload = total.to_string().into_bytes();
        }
        let sequences = stored.first.get()..stored.last.get() + 1;
        self.models[shard].messages.extend(sequences.clone().zip(messages));
        if has_producer {
            self.models[shard].batches.push((item, sequences));
        }
    }

    fn purge(&mut self, shard: usize) {
        let filter = if self.rng.random_bool(0.7) { "s.1" } else { "" };
        let mut next = Some(pb::Purge {
            filter: filter.into(),
            keep: Some(self.rng.random_range(0..3)),
            ..Default::default()
        });
        let mut copy = self.writer().shards[shard].borrow_mut();
        while let Some(purge) = next {
            next = copy
                .apply(|m, v, s| m.apply_purge(v, s, FEATURE_LEVEL, &purge).unwrap())
                .unwrap()
                .next;
        }
        drop(copy);
        // A purge also forgets the IDs of messages that were deleted earlier.
        let ids = self.writer().shards[shard].borrow().ids();
        let contents = self.writer().shards[shard].borrow().contents();
        let kept = contents.iter().find(|(_, kept)| kept.subject.starts_with(filter));
        for (sequence, message) in &mut self.models[shard].messages {
            message.id.take_if(|id| !ids.contains_key(id));
            if message.fate == Fate::Retained && !contents.contains_key(sequence) {
                message.purged_for = kept.map(|(kept, _)| *kept);
            }
        }
    }

    pub fn consume(&mut self, shard: usize) {
        let copy = self.writer().shards[shard].clone();
        let mut copy = copy.borrow_mut();
        if self.kind == Kind::Growing && shard > 0 {
            // An added shard receives the consumers when they are first used there.
            copy.adopt(&self.writer().shards[0].borrow());
        }
        let Some(&consumer) = copy.consumer_ids().choose(&mut self.rng) else {
            drop(copy);
            return self.create_consumer();
        };
        let mut sequences = copy.fetch(consumer, 6, self.time_us);
        sequences.retain(|_| self.rng.random_bool(0.9));
        copy.acknowledge(consumer, &sequences, self.time_us);
        let state = copy.machine.consumer(consumer).unwrap();
        for sequence in sequences {
            self.models[shard].finish(state, sequence);
        }
    }

    pub fn create_consumer(&mut self) {
        let shards = &self.writer().shards[..self.shards_in(self.writer())];
        let tails = shards.iter().map(|copy| copy.borrow().machine.tail().get());
        let record = pb::ConsumerRecord {
            id: self.time_us,
            revision: 1,
            starts: if self.kind == Kind::Growing {
                tails.collect()
            } else {
                Vec::new()
            },
            spec: Some(ConsumerSpec {
                name: format!("c{}", self.time_us),
                ack_wait_us: Some(1_000_000),
                ..Default::default()
            }),
            ..Default::default()
        };
        self.store_consumer(&record);
    }

    fn edit(&mut self) {
        let mut spec = self.writer().stream.spec.clone();
        match self.kind {
            Kind::Stream => {
                spec.limits.get_or_insert_default().max_age_us = self.rng.random_bool(0.5).then_some(MAX_AGE_US)
            }
            Kind::Bucket => spec.max_per_subject = self.rng.random_range(0..3),
            Kind::Growing => (spec.shards, spec.hashed_shards) = (SHARDS as u32, 1),
            Kind::Rollups => spec.allow_rollup ^= true,
            Kind::Interest => return self.create_consumer(),
            Kind::Timed if self.rng.random_bool(0.5) => spec.allow_ttl = true,
            Kind::Timed => spec.allow_schedules = true,
            Kind::WorkQueue | Kind::Compacted | Kind::Counters => return,
        }
        self.edit_writer(spec);
        for shard in 0..SHARDS {
            self.observe(shard, self.kind.cause());
        }
    }
}
