//! A shard that offloads its batches behaves like a twin that keeps them.

use std::collections::BTreeMap;

use bytes::Bytes;
use mainstem::machine::{FEATURE_LEVEL, GroupOutcome, UpdateOutcome};
use mainstem::model::batch::{BatchBuilder, BatchView, Codec, RecordFields, RecordView, erased_batch};
use mainstem::model::{Sequence, StoredBatch, schedule};
use mainstem_core::wire::internal::v1::{self as pb, group_command::Op};
use mainstem_core::wire::outline::{self, Segment, SegmentBuilder, SegmentName};
use mainstem_core::wire::v1::Limits;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::copies::tier::Recoverable;
use crate::support::replica::Replica;
use crate::support::{SHARD, cases};

fn replica(config: pb::ShardConfig) -> Replica {
    let mut replica = Replica::new(config);
    replica.level = FEATURE_LEVEL;
    replica
}

/// Builds a segment from the oldest local batches.
fn segment(replica: &Replica, batches: usize, per_frame: usize) -> Option<Segment> {
    let from = replica
        .shard()
        .floor()
        .max(Sequence::new(replica.shard().offloaded().end));
    let generation = replica.shard().offloaded().upload_generation;
    let (state, mut builder) = (replica.store.0.borrow(), SegmentBuilder::new(generation));
    for (n, batch) in state
        .batches
        .values()
        .filter(|batch| batch.end() > from)
        .take(batches)
        .enumerate()
    {
        if n % per_frame == 0 {
            builder.end_frame().unwrap();
        }
        let holes = state.holes.get(&batch.base).cloned().unwrap_or_default();
        builder.push(batch.clone(), holes, replica.shard().floor()).unwrap();
    }
    builder.finish().unwrap()
}

fn offload(replica: &mut Replica, segment: &Segment) -> bool {
    let op = Op::Offload(pb::Offload {
        shard_id: SHARD.get(),
        outlines: segment.outlines.clone(),
        losses: 0,
        generation: SegmentName::parse(&segment.name).unwrap().generation,
        adopts_head: true,
    });
    replica.apply(op) == GroupOutcome::Updated(UpdateOutcome::Applied)
}

/// Returns the outlines of a shard, each with its holes.
fn outlines(replica: &Replica) -> Vec<(StoredBatch, Vec<u32>)> {
    let state = replica.store.0.borrow();
    let with_holes = |record: &StoredBatch| {
        let holes = state.holes.range(record.base..record.end());
        let holes = holes.map(|(base, offsets)| (*base, offsets.clone()));
        (record.clone(), outline::join_holes(record, holes.collect()))
    };
    let records = state
        .batches
        .values()
        .filter(|record| outline::is_outline(&record.batch));
    records.map(with_holes).collect()
}

/// Stores a segment for some adjacent outlines, and returns the command that adopts it.
fn rewrite(replica: &Replica, objects: &mut BTreeMap<String, Bytes>, rng: &mut StdRng) -> Option<Op> {
    let generation = replica.shard().offloaded().generation + 1;
    let mut builder = SegmentBuilder::new(generation);
    for (record, holes) in outlines(replica).into_iter().skip(rng.random_range(0..3)).take(4) {
        let source = &objects[&outline::parse(&record).unwrap().object];
        builder
            .push_frame(record, &holes, replica.shard().floor(), source)
            .unwrap();
    }
    let segment = builder.finish().unwrap()?;
    objects.insert(segment.name, segment.content);
    Some(Op::Rewrite(pb::Rewrite {
        shard_id: SHARD.get(),
        outlines: segment.outlines,
        losses: 0,
        generation,
        rescans_tombstones: false,
    }))
}

/// Returns the batches of an outline. A frame without a retained message is no longer stored.
fn expand(record: &StoredBatch, objects: &BTreeMap<String, Bytes>) -> Vec<StoredBatch> {
    let place = outline::parse(record).unwrap();
    let frame = &objects[&place.object][place.offset as usize..][..place.length as usize];
    if frame.is_empty() {
        let erased = |skeleton: &StoredBatch| StoredBatch {
            batch: erased_batch(skeleton.record_count).unwrap(),
            ..skeleton.clone()
        };
        return outline::skeletons(record).unwrap().iter().map(erased).collect();
    }
    outline::decode_frame(record, frame).unwrap().to_vec()
}

fn recall(replica: &Replica, objects: &BTreeMap<String, Bytes>, frames: usize) -> Op {
    let all = outlines(replica);
    let last = &all[all.len().saturating_sub(frames)..];
    let batches = last.iter().flat_map(|(record, _)| expand(record, objects));
    Op::Recall(pb::Recall {
        shard_id: SHARD.get(),
        batches: batches.map(|batch| pb::MirroredBatch::new(batch, Vec::new())).collect(),
        losses: 0,
        generation: replica.shard().offloaded().generation + 1,
        rescans_tombstones: false,
    })
}

/// Returns the sequence, size and bytes of each retained message.
fn messages(replica: &Replica, objects: &BTreeMap<String, Bytes>) -> Vec<(u64, u32, Vec<u8>)> {
    let store = replica.store.snapshot();
    for record in replica.store.0.borrow().batches.values() {
        assert_eq!(
            outline::is_outline(&record.batch),
            replica.shard().offloaded().contains(record.base)
        );
        if outline::is_outline(&record.batch) {
            let batches = expand(record, objects);
            store
                .0
                .borrow_mut()
                .batches
                .extend(batches.iter().map(|batch| (batch.base, batch.clone())));
        }
    }
    let describe = |sequence, record: &RecordView<'_>| (sequence, record.size, record.raw.to_vec());
    store.retained_as(replica.shard().floor(), describe)
}

fn random_item(rng: &mut StdRng) -> pb::PublishItem {
    let (mut builder, mut instructions) = (BatchBuilder::new(), pb::Instructions::default());
    for position in 0..rng.random_range(1..6) {
        let mut headers: Vec<(&str, &[u8])> = vec![("trace", b"abc")];
        let runs = vec![position, 1];
        match rng.random_range(0..16) {
            0 | 1 => instructions.ttls.push(pb::TimeToLive {
                ttl_us: rng.random_range(1..300),
                runs,
            }),
            2 => instructions.replace_subject.extend(runs),
            3 => headers.push(("KV-Operation", b"DEL")),
            4 => {
                headers.push((schedule::SCHEDULE, b"@after 1s"));
                instructions.schedules.push(pb::Schedule {
                    after_us: rng.random_range(1..300),
                    runs,
                    ..Default::default()
                });
            }
            _ => {}
        }
        let id = rng.random_range(0..300).to_string();
        let fields = RecordFields {
            subject: &format!("s.{}", rng.random_range(0..20)),
            message_id: Some(&id),
            headers: &headers,
            payload: &vec![rng.random(); rng.random_range(0..300)],
            ..Default::default()
        };
        builder.push(&fields).unwrap();
    }
    let codec = [Codec::None, Codec::Lz4, Codec::Zstd][rng.random_range(0..3)];
    pb::PublishItem {
        batch: builder.build(codec).unwrap(),
        instructions: Some(instructions),
        ..Default::default()
    }
}

fn random_command(rng: &mut StdRng, time_us: u64, twin: &Replica) -> Op {
    let shard_id = SHARD.get();
    let sequence = Some(rng.random_range(twin.shard().floor().get()..=twin.shard().tail().get()));
    let purge = pb::Purge {
        shard_id,
        ..Default::default()
    };
    match rng.random_range(0..40) {
        0 => Op::Purge(pb::Purge {
            before_sequence: sequence,
            ..purge
        }),
        1 => Op::Purge(pb::Purge {
            keep: Some(rng.random_range(0..50)),
            ..purge
        }),
        2..5 => Op::Purge(pb::Purge {
            filter: format!("s.{}", rng.random_range(0..20)),
            keep: Some(rng.random_range(0..2)),
            ..purge
        }),
        5..9 => Op::Purge(pb::Purge {
            only_sequence: sequence,
            ..purge
        }),
        9..17 => Op::Expire(pb::Expire {
            shard_id,
            time_us,
            due_us: time_us,
            ..Default::default()
        }),
        _ => Op::Publish(pb::Publish {
            shard_id,
            time_us,
            items: vec![random_item(rng)],
            ..Default::default()
        }),
    }
}

#[test]
fn random_histories_match_an_untiered_twin() {
    let (mut adopted, mut rejected, mut replaced) = (0, 0, 0);
    for seed in 0..cases(200) {
        let rng = &mut StdRng::seed_from_u64(seed.into());
        let config = pb::ShardConfig {
            limits: Some(Limits {
                max_age_us: rng.random_bool(0.4).then_some(400),
                max_bytes: rng.random_bool(0.3).then_some(8_000),
                max_messages: rng.random_bool(0.3).then_some(40),
                ..Default::default()
            }),
            max_per_subject: [0, 0, 1, 3][rng.random_range(0..4)],
            trim_batches_max: rng.random_bool(0.5).then_some(2),
            delete_marker_ttl_us: rng.random_range(0..2) * 100,
            duplicate_window_us: 300,
            duplicate_ids_max: 1_000,
            allow_ttl: true,
            allow_rollup: true,
            allow_schedules: true,
            ..Default::default()
        };
        let (mut tiered, mut twin) = (replica(config.clone()), replica(config));
        tiered.store.0.borrow_mut().quiet = true;
        twin.store.0.borrow_mut().quiet = true;
        let (mut objects, mut uploads) = (BTreeMap::new(), Vec::new());
        let mut replacements = Vec::new();
        let mut swept = Recoverable::of(&tiered);
        for step in 1..150 {
            let command = random_command(rng, step * 10, &twin);
            assert_eq!(
                tiered.apply(command.clone()),
                twin.apply(command),
                "seed {seed}, step {step}"
            );
            match rng.random_range(0..10) {
                0 => {
                    let built = segment(&tiered, rng.random_range(1..12), rng.random_range(1..5));
                    objects.extend(built.iter().map(|built| (built.name.clone(), built.content.clone())));
                    uploads.extend(built);
                    swept.describe(&tiered);
                }
                1 | 2 => match uploads.pop() {
                    Some(segment) if offload(&mut tiered, &segment) => adopted += 1,
                    Some(_) => rejected += 1,
                    None => {}
                },
                // A replacement is stored first. It is adopted after other commands, or never.
                4 if rng.random_bool(0.3) => replacements.push(recall(&tiered, &objects, rng.random_range(0..3))),
                4 => replacements.extend(rewrite(&tiered, &mut objects, rng)),
                5 | 6 => {
                    let outcome = replacements.pop().map(|op| tiered.apply(op));
                    replaced += u32::from(outcome == Some(GroupOutcome::Updated(UpdateOutcome::Applied)));
                }
                7 if uploads.is_empty() && replacements.is_empty() => {
                    swept = Recoverable::of(&tiered);
                    let needed = outlines(&tiered)
                        .into_iter()
                        .map(|(record, _)| outline::parse(&record).unwrap().object);
                    let needed = Vec::from_iter(needed);
                    objects.retain(|name, _| needed.contains(name));
                }
                3 => tiered.restart(),
                _ => {}
            }
            let state = |replica: &Replica| {
                let shard = replica.shard();
                (
                    shard.floor(),
                    shard.messages(),
                    shard.bytes(),
                    shard.due(),
                    shard.watch_version(),
                )
            };
            assert_eq!(state(&tiered), state(&twin), "seed {seed}, step {step}");
            if step % 4 == 0 {
                let (found, range) = (messages(&tiered, &objects), tiered.shard().offloaded());
                assert!(found == messages(&twin, &objects), "seed {seed}, step {step}");
                let offloaded = found.iter().filter(|message| range.contains(Sequence::new(message.0)));
                assert_eq!(
                    range.bytes,
                    offloaded.map(|message| u64::from(message.1)).sum::<u64>(),
                    "seed {seed}, step {step}"
                );
                if step % 24 == 0 {
                    swept.check(&objects, &found, range, &format!("seed {seed}, step {step}"));
                }
            }
        }
    }
    assert!(
        adopted > cases(200) * 5 && rejected > 0 && replaced > cases(200),
        "{adopted} adopted, {rejected} rejected, {replaced} replaced"
    );
}

/// Returns a shard with three outlines, each for two batches of three messages.
fn offloaded_replica() -> (Replica, Segment) {
    let mut replica = replica(pb::ShardConfig::default());
    (1..=6).for_each(|time_us| replica.publish(3, time_us));
    let segment = segment(&replica, 6, 2).unwrap();
    assert!(offload(&mut replica, &segment) && !offload(&mut replica, &segment));
    (replica, segment)
}

#[test]
fn lost_frames_and_outlines_delete_only_their_messages() {
    for op in [Op::DropLostFrame, Op::DropLostBatch] {
        let (mut replica, _) = offloaded_replica();
        let purge = pb::Purge {
            shard_id: SHARD.get(),
            ..Default::default()
        };
        replica.apply(Op::Purge(pb::Purge {
            only_sequence: Some(5),
            ..purge.clone()
        }));
        replica.apply(Op::Purge(pb::Purge {
            before_sequence: Some(4),
            ..purge
        }));
        for (base, append_time_us, left) in [(7, 4, 8), (7, 4, 8), (1, 2, 6)] {
            replica.apply(op(pb::DropLostBatch {
                shard_id: SHARD.get(),
                base,
                count: 6,
                append_time_us,
                term: 1,
            }));
            assert_eq!(replica.shard().messages(), left);
        }
        replica.expire(10, &[]);
        assert_eq!(
            (replica.shard().floor().get(), replica.shard().offloaded().first),
            (13, 13)
        );
    }
}

#[test]
fn outlines_and_skeletons_are_not_valid_batches() {
    let record = offloaded_replica().1.outlines[0].to_stored();
    assert!(BatchView::trusted(record.batch.clone()).is_err());
    assert!(BatchView::parse(outline::skeletons(&record).unwrap()[0].batch.clone()).is_err());
}

#[test]
fn every_damaged_byte_of_a_frame_is_detected() {
    let (_, segment) = offloaded_replica();
    let record = segment.outlines[0].to_stored();
    let frame = &segment.content[..outline::parse(&record).unwrap().length as usize];
    assert_eq!(outline::decode_frame(&record, frame).unwrap().len(), 2);
    for at in 0..frame.len() {
        let mut damaged = frame.to_vec();
        damaged[at] ^= 1;
        assert!(
            outline::decode_frame(&record, &damaged).is_err() && outline::decode_frame(&record, &frame[..at]).is_err()
        );
    }
}

/// The files hold the segment of [`offloaded_replica`] in the format of cluster version 5. Never change them.
#[test]
fn golden_segment_is_readable() {
    let folder = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/support/golden");
    let [command, content] =
        ["tier-offload.bin", "tier-segment.bin"].map(|name| Bytes::from(std::fs::read(folder.join(name)).unwrap()));
    let command: pb::Offload = prost::Message::decode(command).unwrap();
    let name = outline::parse(&command.outlines[0].to_stored()).unwrap().object;
    assert_eq!(SegmentName::parse(&name).unwrap().sequences, 1..19);
    let (mut replica, objects) = (replica(pb::ShardConfig::default()), BTreeMap::from([(name, content)]));
    (1..=6).for_each(|time_us| replica.publish(3, time_us));
    let expected = messages(&replica, &objects);
    assert_eq!(
        replica.apply(Op::Offload(command)),
        GroupOutcome::Updated(UpdateOutcome::Applied)
    );
    replica.apply(Op::Purge(pb::Purge {
        shard_id: SHARD.get(),
        filter: "s.*".into(),
        keep: Some(10),
        ..Default::default()
    }));
    assert_eq!(messages(&replica, &objects), expected[8..]);
}

/// Compaction can keep the rest of the first batch forever, and a restore from the tier needs it.
#[test]
fn first_batch_is_offloaded_although_its_first_message_is_deleted() {
    let mut replica = replica(pb::ShardConfig::default());
    (1..=4).for_each(|time_us| replica.publish(3, time_us));
    replica.apply(Op::Purge(pb::Purge {
        shard_id: SHARD.get(),
        before_sequence: Some(2),
        ..Default::default()
    }));
    let segment = segment(&replica, 4, 2).unwrap();
    assert!(offload(&mut replica, &segment));
    let range = replica.shard().offloaded();
    assert_eq!((range.first, range.bytes), (1, replica.shard().bytes()));
}
