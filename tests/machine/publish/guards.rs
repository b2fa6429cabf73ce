//! Stream restrictions: sealing, `deny_delete`, `deny_purge`, `discard_new_per_subject`, the first sequence, and atomic
//! batches.

use mainstem::machine::{GroupOutcome, ItemOutcome, PublishRejection, PurgeRejection, UpdateOutcome};
use mainstem::model::batch::Codec;
use mainstem::model::{Sequence, TimeUs};
use mainstem_core::wire::internal::v1::{self as pb, group_command::Op};
use mainstem_core::wire::v1::{DiscardPolicy, Expectation, Limits, SubjectExpectation};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::support::replica::Replica;
use crate::support::{Record, SHARD, encode};

fn record(subject: &str, id: Option<&str>) -> Record {
    Record {
        subject: subject.into(),
        id: id.map(str::to_owned),
        payload: 10,
    }
}

fn item(records: &[Record], number: Option<u64>) -> pb::PublishItem {
    pb::PublishItem {
        batch: encode(records, Codec::None),
        producer: number.map(|sequence| pb::ProducerStamp {
            producer_id: 5,
            epoch: 1,
            sequence,
        }),
        ..pb::PublishItem::default()
    }
}

fn purge(replica: &mut Replica, purge: pb::Purge) -> Result<u64, PurgeRejection> {
    let purge = pb::Purge {
        shard_id: SHARD.get(),
        ..purge
    };
    match replica.apply(Op::Purge(purge)) {
        GroupOutcome::Purged(outcome) => outcome.map(|done| done.messages),
        other => panic!("{other:?}"),
    }
}

fn only(sequence: u64) -> pb::Purge {
    pb::Purge {
        only_sequence: Some(sequence),
        ..pb::Purge::default()
    }
}

fn update(replica: &mut Replica, revision: u64, change: impl FnOnce(&mut pb::ShardConfig)) {
    let mut config = replica.shard().config().clone();
    change(&mut config);
    let update = pb::UpdateShard {
        shard_id: SHARD.get(),
        config: Some(config),
        revision,
        rescued_revision: 0,
    };
    let outcome = replica.apply(Op::UpdateShard(update));
    assert_eq!(outcome, GroupOutcome::Updated(UpdateOutcome::Applied));
}

/// Level 1 does not support deleting a single message.
#[test]
fn single_delete_never_removes_other_messages() {
    for (level, left) in [(1, 5), (2, 4)] {
        let mut replica = Replica::new(pb::ShardConfig::default());
        replica.publish(5, 10);
        let one = mainstem::control::PurgeUpto::Only(Sequence::new(3));
        replica.apply_at(level, Op::Purge(one.for_shard(SHARD, "", Sequence::new(6)).unwrap()));
        assert_eq!(replica.shard().messages(), left, "level {level}");
    }
}

#[test]
fn sealed_stream_rejects_all_changes() {
    let mut replica = Replica::new(pb::ShardConfig {
        limits: Some(Limits {
            max_age_us: Some(1_000),
            max_messages: Some(4),
            ..Limits::default()
        }),
        duplicate_window_us: 1 << 40,
        duplicate_ids_max: 100,
        ..pb::ShardConfig::default()
    });
    let numbered = item(&[record("a", None), record("b", None)], Some(1));
    let named = item(&[record("a", Some("x"))], None);
    let first = replica.publish_items(10, vec![numbered.clone(), named.clone()]);
    update(&mut replica, 1, |config| config.sealed = true);
    for _ in 0..2 {
        let more = vec![
            item(&[record("a", None)], None),
            item(&[record("a", None)], Some(2)),
            numbered.clone(),
            named.clone(),
            item(&[record("a", Some("x")), record("a", Some("y"))], None),
        ];
        let outcomes = replica.publish_items(50_000, more);
        let sealed = ItemOutcome::Rejected(PublishRejection::Sealed);
        assert_eq!(outcomes[..2], [sealed.clone(), sealed.clone()]);
        let (ItemOutcome::Stored(before), ItemOutcome::Stored(again)) = (&first[0], &outcomes[2]) else {
            panic!("{outcomes:?}");
        };
        assert!((before.first, before.last) == (again.first, again.last) && again.whole_duplicate);
        assert!(matches!(&outcomes[3], ItemOutcome::AllDuplicates(known) if known.duplicates[0].original.is_some()));
        assert_eq!(outcomes[4], sealed, "the batch contains a new message");
        replica.restart();
    }
    assert_eq!(purge(&mut replica, pb::Purge::default()), Err(PurgeRejection::Sealed));
    assert_eq!(purge(&mut replica, only(1)), Err(PurgeRejection::Sealed));
    assert_eq!(
        replica.shard().due().messages,
        None,
        "a sealed stream has no expiry deadline"
    );
    replica.apply(Op::Expire(pb::Expire {
        shard_id: SHARD.get(),
        time_us: 1 << 50,
        ..pb::Expire::default()
    }));
    let kept = [(1, "a".to_owned()), (2, "b".to_owned()), (3, "a".to_owned())];
    assert_eq!(replica.store.retained(Sequence::FIRST), kept);
    assert_eq!(replica.shard().messages(), 3);
}

#[test]
fn deny_purge_and_deny_delete_are_independent() {
    let mut replica = Replica::new(pb::ShardConfig {
        deny_purge: true,
        ..pb::ShardConfig::default()
    });
    replica.publish(5, 10);
    let all = pb::Purge {
        filter: "s.>".into(),
        ..pb::Purge::default()
    };
    assert_eq!(purge(&mut replica, all.clone()), Err(PurgeRejection::PurgeDenied));
    assert_eq!(purge(&mut replica, only(2)), Ok(1));
    assert_eq!(purge(&mut replica, only(2)), Ok(0), "the message was already deleted");
    update(&mut replica, 1, |config| {
        (config.deny_purge, config.deny_delete) = (false, true);
    });
    assert_eq!(purge(&mut replica, only(3)), Err(PurgeRejection::DeleteDenied));
    assert_eq!(purge(&mut replica, all), Ok(4));
}

/// Checks `discard_new_per_subject` against a model, while single messages are deleted at random.
fn run_history(seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let max = rng.random_range(1..4);
    let mut replica = Replica::new(pb::ShardConfig {
        limits: Some(Limits {
            discard: DiscardPolicy::New.into(),
            ..Limits::default()
        }),
        max_per_subject: max,
        discard_new_per_subject: true,
        ..pb::ShardConfig::default()
    });
    let (mut kept, mut next, mut number): (Vec<(u64, String)>, u64, u64) = (Vec::new(), 1, 1);
    for time in 1..80 {
        let mut items = Vec::new();
        let mut expected = Vec::new();
        for _ in 0..rng.random_range(1..4) {
            let count = rng.random_range(1..5);
            let records: Vec<Record> = (0..count)
                .map(|_| record(&format!("k.{}", rng.random_range(0..12)), None))
                .collect();
            let divisible = rng.random_bool(0.5);
            items.push(pb::PublishItem {
                divisible,
                ..item(&records, Some(number))
            });
            let mut now = kept.clone();
            let over = records.iter().position(|record| {
                now.push((0, record.subject.clone()));
                now.iter().filter(|(_, subject)| *subject == record.subject).count() > max as usize
            });
            let is_free = divisible && count > 1;
            match over {
                Some(position) => expected.push(ItemOutcome::Rejected(PublishRejection::SubjectFull {
                    position: position as u32,
                    divisible: is_free,
                })),
                None => {
                    kept.extend((next..).zip(records.iter().map(|record| record.subject.clone())));
                    next += records.len() as u64;
                }
            }
            number += u64::from(over.is_none() || !is_free);
        }
        let outcomes = replica.publish_items(time, items);
        let rejected = outcomes
            .into_iter()
            .filter(|one| matches!(one, ItemOutcome::Rejected(_)));
        assert_eq!(rejected.collect::<Vec<_>>(), expected, "seed {seed}");
        for _ in 0..rng.random_range(0..4) {
            let sequence = rng.random_range(0..next + 2);
            let was_there = kept
                .iter()
                .position(|(at, _)| *at == sequence)
                .map(|at| kept.remove(at));
            let removed = purge(&mut replica, only(sequence));
            assert_eq!(removed, Ok(u64::from(was_there.is_some())), "seed {seed}");
        }
        if rng.random_bool(0.2) {
            replica.restart();
        }
        assert_eq!(replica.store.retained(replica.shard().floor()), kept, "seed {seed}");
        assert_eq!(replica.shard().messages(), kept.len() as u64, "seed {seed}");
    }
}

#[test]
fn full_subject_rejects_until_a_message_is_deleted() {
    for seed in crate::support::seeds(200) {
        run_history(seed);
    }
}

#[test]
fn id_of_deleted_message_can_be_reused() {
    let mut replica = Replica::new(pb::ShardConfig {
        duplicate_window_us: 1 << 40,
        duplicate_ids_max: 100,
        ..pb::ShardConfig::default()
    });
    let records = [record("a", Some("x")), record("a", Some("y"))];
    replica.publish_items(10, vec![item(&records, None)]);
    assert_eq!(purge(&mut replica, only(2)), Ok(1));
    replica.restart();
    let outcomes = replica.publish_items(20, vec![item(&records, None)]);
    let [ItemOutcome::Stored(stored)] = &outcomes[..] else {
        panic!("{outcomes:?}");
    };
    assert_eq!((stored.first, stored.duplicates.len()), (Sequence::new(3), 1));
    assert_eq!(stored.append_time, TimeUs::new(20));
}

#[test]
fn a_shard_begins_at_its_first_sequence() {
    let mut replica = Replica::new(pb::ShardConfig {
        first_sequence: 5_000,
        ..pb::ShardConfig::default()
    });
    assert_eq!(replica.shard().last_time(), None);
    let expecting = |last_sequence| pb::PublishItem {
        expect: Some(Expectation {
            last_sequence: Some(last_sequence),
            ..Expectation::default()
        }),
        ..item(&[record("a", None)], None)
    };
    let items = [1, 0, 0, 5_000].map(expecting).to_vec();
    let outcomes = replica.publish_items(10, items);
    let rejected = |actual| {
        ItemOutcome::Rejected(PublishRejection::LastSequence {
            actual: Sequence::new(actual),
        })
    };
    assert_eq!((&outcomes[0], &outcomes[2]), (&rejected(4_999), &rejected(5_000)));
    assert!(matches!(&outcomes[1], ItemOutcome::Stored(stored) if stored.first == Sequence::new(5_000)));
    assert!(matches!(&outcomes[3], ItemOutcome::Stored(stored) if stored.first == Sequence::new(5_001)));
    replica.restart();
    let kept = [(5_000, "a".to_owned()), (5_001, "a".to_owned())];
    assert_eq!(replica.store.retained(Sequence::FIRST), kept);
    assert_eq!(purge(&mut replica, pb::Purge::default()), Ok(2));
    assert_eq!(replica.shard().floor(), Sequence::new(5_002));
    update(&mut replica, 1, |config| config.duplicate_window_us = 5);
    assert_eq!(
        replica.shard().tail(),
        Sequence::new(5_002),
        "an update does not reset the sequence"
    );

    // A promoted mirror of an empty stream also starts at the first sequence.
    let mut mirror = Replica::new(pb::ShardConfig {
        first_sequence: 5_000,
        follows: true,
        ..pb::ShardConfig::default()
    });
    assert_eq!(mirror.shard().tail(), Sequence::FIRST);
    update(&mut mirror, 1, |config| config.follows = false);
    mirror.restart();
    assert_eq!(mirror.shard().tail(), Sequence::new(5_000));
}

#[test]
fn an_atomic_item_is_stored_whole_or_not_at_all() {
    let mut replica = Replica::new(pb::ShardConfig {
        duplicate_window_us: 1 << 40,
        duplicate_ids_max: 100,
        ..pb::ShardConfig::default()
    });
    let atomic = |ids: [&str; 3], expect: &[(&str, u64)]| {
        let records = [("a", ids[0]), ("b", ids[1]), ("a", ids[2])].map(|(subject, id)| record(subject, Some(id)));
        let subjects = expect.iter().map(|(subject, last_sequence)| SubjectExpectation {
            subject: (*subject).into(),
            last_sequence: *last_sequence,
        });
        pb::PublishItem {
            atomic: true,
            expect: Some(Expectation {
                subjects: subjects.collect(),
                ..Expectation::default()
            }),
            ..item(&records, None)
        }
    };
    let single = item(&[record("c", Some("single"))], None);
    let items = vec![
        single,
        atomic(["1", "2", "3"], &[("a", 0), ("b", 0), ("c", 1)]),
        // Expectations see the earlier items of the same entry.
        atomic(["4", "5", "6"], &[("a", 4), ("b", 2), ("c", 1)]),
        atomic(["4", "5", "6"], &[("a", 4), ("b", 3), ("c", 1)]),
        // A retry.
        atomic(["1", "2", "3"], &[("a", 0), ("b", 0)]),
        atomic(["7", "2", "8"], &[]),
        atomic(["7", "8", "7"], &[]),
        atomic(["single", "2", "3"], &[]),
        atomic(["1", "2", "single"], &[]),
    ];
    let outcomes = replica.publish_items(10, items);
    let rejected = |rejection| ItemOutcome::Rejected(rejection);
    let stored = |outcome: &ItemOutcome| match outcome {
        ItemOutcome::Stored(stored) => (stored.first.get(), stored.last.get()),
        other => panic!("{other:?}"),
    };
    assert_eq!((stored(&outcomes[1]), stored(&outcomes[3])), ((2, 4), (5, 7)));
    let actual = Sequence::new(3);
    assert_eq!(
        outcomes[2],
        rejected(PublishRejection::OneOfSubjects { index: 1, actual })
    );
    assert!(matches!(&outcomes[4], ItemOutcome::AllDuplicates(known) if known.duplicates.len() == 3));
    let parts = [1, 2, 1, 2].map(|position| rejected(PublishRejection::PartlyDuplicate { position }));
    assert_eq!(outcomes[5..], parts);
    assert_eq!(replica.shard().tail(), Sequence::new(8));

    // The rejection is stored and repeated after a restart.
    let number = |sequence| pb::PublishItem {
        producer: Some(pb::ProducerStamp {
            producer_id: 1,
            epoch: 1,
            sequence,
        }),
        ..atomic(["x", "y", "z"], &[("a", 7), ("c", 999)])
    };
    let first = replica.publish_items(11, vec![number(1)]);
    replica.restart();
    assert_eq!(replica.publish_items(12, vec![number(1)]), first);
    let actual = Sequence::new(1);
    assert_eq!(first, [rejected(PublishRejection::OneOfSubjects { index: 1, actual })]);
}
