//! Rollups, and their interaction with other deletions. The `shard` tests compare them with the reference model.

use mainstem::machine::{ItemOutcome, PublishRejection};
use mainstem::model::batch::Codec;
use mainstem::model::{Sequence, TimeUs};
use mainstem_core::wire::internal::v1::{self as pb, group_command::Op};
use mainstem_core::wire::v1::{ConsumerSpec, DiscardPolicy, Limits, RetentionPolicy};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::support::replica::Replica;
use crate::support::{Record, SHARD, encode};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Replaces {
    Nothing,
    Subject,
    All,
}
use Replaces::{All, Nothing, Subject};

fn record(subject: &str, id: Option<&str>) -> Record {
    Record {
        subject: subject.into(),
        id: id.map(str::to_owned),
        payload: 10,
    }
}

fn item(messages: &[(Record, Replaces)]) -> pb::PublishItem {
    let records: Vec<Record> = messages.iter().map(|(record, _)| record.clone()).collect();
    let runs = |wanted| {
        let of_kind = (0..).zip(messages).filter(|(_, (_, kind))| *kind == wanted);
        of_kind.flat_map(|(position, _)| [position, 1]).collect()
    };
    pb::PublishItem {
        batch: encode(&records, Codec::None),
        instructions: Some(pb::Instructions {
            replace_subject: runs(Subject),
            replace_all: runs(All),
            ..pb::Instructions::default()
        }),
        ..pb::PublishItem::default()
    }
}

fn allowing() -> pb::ShardConfig {
    pb::ShardConfig {
        allow_rollup: true,
        ..pb::ShardConfig::default()
    }
}

fn one(replica: &mut Replica, subject: &str, replaces: Replaces) -> ItemOutcome {
    let item = item(&[(record(subject, None), replaces)]);
    replica.publish_items(1, vec![item]).remove(0)
}

fn retained(replica: &Replica) -> Vec<(u64, String)> {
    replica.store.retained(replica.shard().floor())
}

fn run_history(seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let per_subject = if rng.random_bool(0.5) {
        rng.random_range(1..5)
    } else {
        0
    };
    let max_messages = rng.random_bool(0.3).then(|| rng.random_range(5..40));
    let mut replica = Replica::new(pb::ShardConfig {
        limits: Some(Limits {
            max_messages,
            ..Limits::default()
        }),
        max_per_subject: per_subject,
        ..allowing()
    });
    replica.level = 2 + (seed % 2) as u32;
    let mut kept: Vec<(u64, Record)> = Vec::new();
    let mut next = 1;
    for time in 1..60 {
        let mut items = Vec::new();
        for _ in 0..rng.random_range(1..4) {
            let count = if rng.random_bool(0.5) {
                1
            } else {
                rng.random_range(1..50)
            };
            let mut messages = Vec::new();
            for _ in 0..count {
                let message = Record {
                    payload: rng.random_range(0..200),
                    ..record(&format!("key.{}", rng.random_range(0..8)), None)
                };
                let replaces = match rng.random_range(0..100) {
                    0..2 => All,
                    2..20 => Subject,
                    _ => Nothing,
                };
                match replaces {
                    All => kept.clear(),
                    Subject => kept.retain(|(_, other)| other.subject != message.subject),
                    Nothing => {}
                }
                kept.push((next, message.clone()));
                next += 1;
                messages.push((message, replaces));
            }
            items.push(item(&messages));
        }
        replica.publish_items(time, items);
        let all = kept.clone();
        kept.retain(|(sequence, message)| {
            let newer = all
                .iter()
                .filter(|(at, other)| at > sequence && other.subject == message.subject);
            per_subject == 0 || newer.count() < per_subject as usize
        });
        kept.drain(..kept.len().saturating_sub(max_messages.unwrap_or(u64::MAX) as usize));
        if rng.random_bool(0.1) {
            let filter = format!("key.{}", rng.random_range(0..8));
            kept.retain(|(_, message)| message.subject != filter);
            replica.apply(Op::Purge(pb::Purge {
                shard_id: SHARD.get(),
                filter,
                ..pb::Purge::default()
            }));
        }
        if rng.random_bool(0.2) {
            replica.restart();
        }
        let expected: Vec<_> = kept
            .iter()
            .map(|(at, message)| (*at, message.subject.clone()))
            .collect();
        assert_eq!(retained(&replica), expected, "seed {seed}");
        assert_eq!(replica.shard().messages(), kept.len() as u64, "seed {seed}");
        let bytes: u64 = kept.iter().map(|(_, message)| message.size()).sum();
        assert_eq!(replica.shard().bytes(), bytes, "seed {seed}");
        for key in 0..8 {
            let subject = format!("key.{key}");
            let last = kept.iter().rfind(|(_, message)| message.subject == subject);
            let found = replica.shard().last_by_subject(&replica.store, &subject).unwrap();
            assert_eq!(found.map(Sequence::get), last.map(|(at, _)| *at), "seed {seed}");
        }
    }
}

#[test]
fn messages_replace_earlier_ones() {
    for seed in crate::support::seeds(200) {
        run_history(seed);
    }
}

#[test]
fn rollup_is_limited_to_one_entry_of_work() {
    const MAX: u32 = 20;
    let mut replica = Replica::new(pb::ShardConfig {
        trim_batches_max: Some(MAX),
        ..allowing()
    });
    for n in 0..=MAX {
        one(&mut replica, "a", Nothing);
        one(&mut replica, &format!("b.{n}"), Nothing);
    }
    let before = retained(&replica);
    let rejected =
        |divisible, position| ItemOutcome::Rejected(PublishRejection::RollupTooLarge { position, divisible });
    assert_eq!(one(&mut replica, "a", Subject), rejected(false, 0));
    // The rollups would fit separately, so the rejection tells the client where to split the batch.
    let mut many: Vec<_> = (0..=MAX).map(|n| (record(&format!("b.{n}"), None), Subject)).collect();
    let together = pb::PublishItem {
        divisible: true,
        ..item(&many)
    };
    assert_eq!(replica.publish_items(1, vec![together]), [rejected(true, MAX)]);
    assert_eq!(retained(&replica), before);
    let last = many.split_off(MAX as usize);
    replica.publish_items(1, vec![item(&many), item(&last)]);
    assert_eq!(replica.shard().messages(), u64::from(2 * (MAX + 1)));
    // A whole-shard rollup does not read the messages that it deletes.
    let reads = |replica: &Replica| replica.store.0.borrow().reads;
    let before = reads(&replica);
    assert!(matches!(one(&mut replica, "c", All), ItemOutcome::Stored(_)));
    assert!(reads(&replica) - before < 5);
    assert_eq!(retained(&replica).len(), 1);
    assert_eq!(replica.store.0.borrow().postings.len(), 1);
}

/// An old message pins the floor while a key is rewritten many times. Looking up the key must not have to skip all its
/// former values.
#[test]
fn replaced_messages_leave_no_postings() {
    let mut replica = Replica::new(allowing());
    one(&mut replica, "old", Nothing);
    for _ in 0..100 {
        one(&mut replica, "key", Nothing);
        one(&mut replica, "key", Subject);
    }
    assert_eq!(retained(&replica), [(1, "old".to_owned()), (201, "key".to_owned())]);
    let postings = |replica: &Replica| replica.store.0.borrow().postings.len();
    assert_eq!(postings(&replica), 2);
    // A purge leaves the postings of deleted messages in place.
    for _ in 0..50 {
        one(&mut replica, "key", Nothing);
    }
    replica.apply(Op::Purge(pb::Purge {
        shard_id: SHARD.get(),
        filter: "key".into(),
        ..pb::Purge::default()
    }));
    assert!(postings(&replica) > 50);
    one(&mut replica, "key", Subject);
    assert_eq!(postings(&replica), 2);
}

/// If a replaced rollup is retried after a lost response, it is neither stored again nor applied again.
#[test]
fn retried_rollup_is_deduplicated() {
    let mut replica = Replica::new(pb::ShardConfig {
        duplicate_window_us: 1_000,
        duplicate_ids_max: 100,
        ..allowing()
    });
    let first = item(&[(record("a", Some("first")), All)]);
    replica.publish_items(1, vec![first.clone()]);
    one(&mut replica, "a", Subject);
    one(&mut replica, "b", Nothing);
    replica.restart();
    let again = replica.publish_items(2, vec![first]);
    assert!(matches!(again[0], ItemOutcome::AllDuplicates(_)), "{again:?}");
    assert_eq!(retained(&replica), [(2, "a".to_owned()), (3, "b".to_owned())]);
}

#[test]
fn disallowed_rollup_is_rejected_as_retriable() {
    let mut replica = Replica::new(pb::ShardConfig::default());
    for replaces in [Subject, All] {
        let outcome = one(&mut replica, "a", replaces);
        let is_rejected = matches!(outcome, ItemOutcome::Rejected(PublishRejection::StreamChanged { .. }));
        assert!(is_rejected, "{outcome:?}");
    }
}

#[test]
fn consumers_receive_only_unreplaced_messages() {
    for retention in [RetentionPolicy::WorkQueue, RetentionPolicy::Interest] {
        let mut replica = Replica::new(pb::ShardConfig {
            retention: retention.into(),
            ..allowing()
        });
        let spec = ConsumerSpec {
            name: "workers".into(),
            ..ConsumerSpec::default()
        };
        replica.set(5, 1, 1, spec);
        for subject in ["a", "b", "a"] {
            one(&mut replica, subject, Nothing);
        }
        let claim = |replica: &mut Replica, max| {
            replica.consume(pb::Consume {
                consumer: 5,
                time_us: 10,
                claims: vec![pb::Claim {
                    max,
                    ..pb::Claim::default()
                }],
                ..pb::Consume::default()
            })
        };
        claim(&mut replica, 1);
        // A worker now holds the first message.
        one(&mut replica, "a", Subject);
        assert_eq!(retained(&replica), [(2, "b".to_owned()), (4, "a".to_owned())]);
        claim(&mut replica, 10);
        replica.consume(pb::Consume {
            consumer: 5,
            time_us: 11,
            settled: vec![pb::Settled {
                kind: pb::SettledKind::Done.into(),
                ranges: vec![1, 4],
                ..pb::Settled::default()
            }],
            ..pb::Consume::default()
        });
        assert_eq!(replica.shard().messages(), 0);
        replica.restart();
    }
}

/// A delete marker signals that a subject is empty, so the TTL of a replaced message must not create one.
#[test]
fn only_the_last_message_leaves_a_marker() {
    let mut replica = Replica::new(pb::ShardConfig {
        allow_ttl: true,
        delete_marker_ttl_us: 1_000,
        ..allowing()
    });
    let timed = |replaces, ttl_us| {
        let mut item = item(&[(record("a", None), replaces)]);
        item.instructions.get_or_insert_default().ttls = vec![pb::TimeToLive {
            ttl_us,
            runs: vec![0, 1],
        }];
        item
    };
    let expire = |replica: &mut Replica, now| {
        replica.apply(Op::Expire(pb::Expire {
            shard_id: SHARD.get(),
            time_us: now,
            due_us: now,
            ..pb::Expire::default()
        }))
    };
    replica.publish_items(1, vec![timed(Nothing, 50)]);
    replica.publish_items(2, vec![timed(Subject, 100)]);
    expire(&mut replica, 60);
    assert_eq!(retained(&replica), [(2, "a".to_owned())]);
    expire(&mut replica, 110);
    assert_eq!(retained(&replica), [(3, "a".to_owned())], "the marker");
    // A new value replaces the marker.
    replica.publish_items(120, vec![timed(Subject, 10_000)]);
    assert_eq!(retained(&replica), [(4, "a".to_owned())]);
    expire(&mut replica, 5_000);
    assert_eq!(retained(&replica), [(4, "a".to_owned())]);
    assert_eq!(replica.shard().due().timed, Some(TimeUs::new(10_120)));
}

#[test]
fn producers_outlive_the_messages_that_are_replaced() {
    let mut replica = Replica::new(allowing());
    let of = |producer_id, replaces| pb::PublishItem {
        producer: Some(pb::ProducerStamp {
            producer_id,
            epoch: 1,
            sequence: 1,
        }),
        ..item(&[(record("a", None), replaces)])
    };
    replica.publish_items(1, vec![of(5, Nothing)]);
    replica.publish_items(2, vec![of(6, All)]);
    replica.publish_items(3, vec![of(5, Nothing), of(6, All)]);
    assert_eq!(retained(&replica), [(2, "a".to_owned())]);
}

#[test]
fn full_shard_accepts_exactly_the_batches_that_fit_after_their_replacements() {
    for seed in 0..40 {
        let mut rng = StdRng::seed_from_u64(seed);
        let per_subject = seed as usize % 4;
        let limits = Limits {
            max_messages: Some(5),
            max_bytes: Some(300),
            discard: DiscardPolicy::New.into(),
            ..Limits::default()
        };
        let mut replica = Replica::new(pb::ShardConfig {
            limits: Some(limits),
            max_per_subject: per_subject as u32,
            ..allowing()
        });
        replica.level = 4;
        let mut kept: Vec<Record> = Vec::new();
        let bytes = |kept: &[Record]| kept.iter().map(Record::size).sum::<u64>();
        for time in 1..30 {
            let (mut items, mut expected) = (Vec::new(), Vec::new());
            for _ in 0..rng.random_range(1..6) {
                let (mut after, mut messages) = (kept.clone(), Vec::new());
                for _ in 0..rng.random_range(1..4) {
                    let subject = format!("k.{}", rng.random_range(0..6));
                    let (replaces, keep) = match rng.random_range(0..40) {
                        0 => (All, 0),
                        1..8 => (Subject, 0),
                        _ => (Nothing, per_subject.wrapping_sub(1)),
                    };
                    // The newest message is first.
                    let mut seen = 0;
                    after.retain(|old| {
                        seen += usize::from(old.subject == subject);
                        replaces != All && (old.subject != subject || seen <= keep)
                    });
                    let message = Record {
                        payload: rng.random_range(20..90),
                        ..record(&subject, None)
                    };
                    after.insert(0, message.clone());
                    messages.push((message, replaces));
                }
                let fits = after.len() <= 5 && bytes(&after) <= 300;
                if fits {
                    kept = after;
                }
                expected.push(fits);
                items.push(item(&messages));
            }
            let outcomes = replica.publish_items(time, items);
            let stored: Vec<_> = outcomes.iter().map(|it| matches!(it, ItemOutcome::Stored(_))).collect();
            assert_eq!(stored, expected, "seed {seed}: {outcomes:?}");
            assert_eq!(replica.shard().bytes(), bytes(&kept), "seed {seed}");
        }
    }
}
