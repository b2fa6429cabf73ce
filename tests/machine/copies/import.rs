//! An import from Kafka, which can be interrupted after any entry, has the source's records at their offsets.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use kafka_protocol::records::{Compression, Record, RecordBatchEncoder, RecordEncodeOptions};
use mainstem::control::view::StreamView;
use mainstem::kafka::import::convert;
use mainstem::service::copying::{Step, encode_piece};
use mainstem_core::wire::internal::v1 as pb;
use mainstem_core::wire::v1::KafkaRecords;
use mainstem_harness::kafka::record;
use pb::shard_piece::Content;
use rand::prelude::*;

use super::backup::{Backup, apply, plan};
use super::workload::Kind;
use super::world::{mirror_config, view_of, writer_config};
use crate::support::copies::Copy;

/// A partition of the source. Compaction and transactions have left gaps.
#[derive(Default)]
struct Partition {
    start: u64,
    end: u64,
    /// The batches, by the offset that follows them.
    batches: BTreeMap<u64, Vec<Record>>,
}

impl Partition {
    fn append(&mut self, rng: &mut StdRng) {
        let offsets = self.end..self.end + rng.random_range(1..6);
        let kept = Vec::from_iter(offsets.clone().filter(|_| rng.random_bool(0.6)));
        let records = kept.into_iter().map(|offset| Record {
            key: Some(offset.to_string().into()),
            ..record(
                1,
                offset as i32,
                format!("{offset:0>width$}", width = rng.random_range(1..200)),
            )
        });
        self.batches.insert(offsets.end, records.collect());
        self.end = offsets.end
            + if rng.random_bool(0.05) {
                rng.random_range(0..3_000)
            } else {
                0
            };
    }

    /// Returns whole batches, so the first one can begin before `offset`.
    fn fetch(&self, offset: u64, count: usize) -> KafkaRecords {
        let found = Vec::from_iter(self.batches.range(offset + 1..).take(count));
        let encode = |records: &Vec<Record>| {
            let (mut batch, compression) = (BytesMut::new(), Compression::None);
            RecordBatchEncoder::encode(
                &mut batch,
                records,
                &RecordEncodeOptions {
                    version: 2,
                    compression,
                },
            )
            .unwrap();
            batch.freeze()
        };
        let batches = found.iter().filter(|(_, records)| !records.is_empty());
        KafkaRecords {
            first_offset: offset,
            leader_epoch: Some(1),
            end_offset: found.last().map_or(self.end, |(end, _)| **end),
            batches: batches.map(|(_, records)| encode(records)).collect(),
        }
    }

    /// Checks that a copy has exactly the records of its range, and has deleted none that the source retains.
    fn check(&self, copy: &Copy) {
        let offsets = copy.machine.floor().get() - 1..copy.machine.tail().get() - 1;
        let records = self.batches.values().flatten();
        let expected =
            records.filter(|record| (offsets.start.min(self.start)..offsets.end).contains(&(record.offset as u64)));
        let expected = Vec::from_iter(expected.map(|record| (record.offset as u64, record.value.clone().unwrap())));
        let stored = copy.contents().into_iter();
        let stored = Vec::from_iter(stored.map(|(sequence, content)| (sequence - 1, Bytes::from(content.payload))));
        assert_eq!(stored, expected);
    }
}

/// Returns the entries of the import's next call.
fn next_steps(source: &Partition, target: &Copy, stream: &StreamView, rng: &mut StdRng) -> Vec<Step> {
    let (floor, tail) = (source.start + 1, target.machine.tail().get());
    let content = if floor > target.machine.floor().get() {
        Content::State(pb::PieceState {
            floor,
            is_empty: floor >= tail,
            ..Default::default()
        })
    } else {
        // A call whose response was lost is repeated.
        let offset = (tail - 1).saturating_sub(rng.random_range(0..3)).max(source.start);
        let records = source.fetch(offset, rng.random_range(1..4));
        Content::Messages(pb::PieceMessages {
            batches: convert(stream, &records, tail, 1).unwrap().batches,
            ..Default::default()
        })
    };
    plan(target, stream, [&encode_piece(stream, 0, content)], None)
}

#[test]
fn imports() {
    for seed in crate::support::seeds(50) {
        let rng = &mut StdRng::seed_from_u64(seed);
        let stream = view_of(if rng.random() { Kind::Compacted } else { Kind::Growing }.spec());
        let (mut source, mut target) = (Partition::default(), Copy::unchecked(mirror_config(&stream, 0)));
        let mut appends = 30;
        while appends > 0 || target.machine.tail().get() <= source.end {
            if appends > 0 {
                (0..rng.random_range(0..4)).for_each(|_| source.append(rng));
                appends -= 1;
            }
            if appends > 0 && rng.random_bool(0.05) {
                source.start = rng.random_range(source.start..=source.end);
            }
            for step in next_steps(&source, &target, &stream, rng) {
                apply(&mut target, step);
                source.check(&target);
                if rng.random_bool(0.2) {
                    target = target.snapshot();
                    break;
                }
            }
        }
        target.configure(writer_config(&stream, 0, 0));
        target.expire(u64::from(u32::MAX));
        assert_eq!(target.machine.tail().get() - 1, source.end, "seed {seed}");
        source.check(&target);

        let (mut backup, mut restored) = (Backup::default(), Copy::unchecked(mirror_config(&stream, 0)));
        backup.run(&target, &stream);
        backup.restore(&mut restored, &stream);
        source.check(&restored);
    }
}
