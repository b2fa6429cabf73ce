//! Scheduled messages. Each one must be delivered exactly once.

use std::assert_matches;
use std::collections::BTreeMap;

use mainstem::machine::{GroupOutcome, ItemOutcome, MirrorOutcome, Timing};
use mainstem::model::batch::{BatchBuilder, Codec, RecordFields};
use mainstem_core::wire::internal::v1::{self as pb, group_command::Op};
use mainstem_core::wire::v1::{ConsumerSpec, DiscardPolicy, Limits, RetentionPolicy};

use crate::support::SHARD;
use crate::support::copies::mirrored;
use crate::support::replica::Replica;

mod lasting;
mod model;

const AT: Timing = Timing {
    at_us: None,
    after_us: 0,
    repeats: false,
    replaces: false,
    ttl_us: 0,
};

/// A message with its payload and schedule.
#[derive(Debug, Clone, PartialEq)]
struct Sent {
    subject: String,
    payload: String,
    wait: Option<Timing>,
    target: Option<String>,
}

fn sent(subject: &str, payload: &str, wait: Option<Timing>) -> Sent {
    Sent {
        subject: subject.to_owned(),
        payload: payload.to_owned(),
        wait,
        target: None,
    }
}

fn after(after_us: u64) -> Option<Timing> {
    Some(Timing { after_us, ..AT })
}

/// Returns a named schedule, which a later schedule with the same name replaces.
fn named(name: &str, payload: &str, wait: Timing) -> Sent {
    Sent {
        target: Some("target".to_owned()),
        ..sent(name, payload, Some(Timing { replaces: true, ..wait }))
    }
}

/// Builds a publish item as the receiving node would.
fn item(messages: &[Sent]) -> pb::PublishItem {
    let mut builder = BatchBuilder::new();
    let mut schedules: BTreeMap<Timing, Vec<u32>> = BTreeMap::new();
    for (message, position) in messages.iter().zip(0..) {
        let mut headers: Vec<(&str, &[u8])> = vec![("kept", b"yes")];
        if let Some(wait) = message.wait {
            headers.push(("mainstem-schedule", b"whatever it was"));
            schedules.entry(wait).or_default().extend([position, 1]);
        }
        if let Some(target) = &message.target {
            headers.push(("Mainstem-Schedule-Target", target.as_bytes()));
        }
        let fields = RecordFields {
            subject: &message.subject,
            payload: message.payload.as_bytes(),
            message_id: Some(message.payload.as_str()).filter(|id| id.len() < 200),
            headers: &headers,
            ..RecordFields::default()
        };
        builder.push(&fields).unwrap();
    }
    pb::PublishItem {
        batch: builder.build(Codec::Lz4).unwrap(),
        instructions: Some(pb::Instructions {
            schedules: schedules.into_iter().map(|(wait, runs)| wait.with(runs)).collect(),
            ..pb::Instructions::default()
        }),
        ..pb::PublishItem::default()
    }
}

fn publish(replica: &mut Replica, time_us: u64, messages: &[Sent]) -> Vec<ItemOutcome> {
    replica.publish_items(time_us, vec![item(messages)])
}

/// Returns the sequence, subject and payload of each retained message, and whether it is scheduled.
fn retained(replica: &Replica) -> Vec<(u64, String, String, bool)> {
    replica.store.retained_as(replica.shard().floor(), |sequence, record| {
        assert_eq!(record.headers.get("kept"), Some(&b"yes"[..]));
        let waits = record.headers.get("mainstem-schedule").is_some();
        let payload = String::from_utf8(record.payload.to_vec()).unwrap();
        (sequence, record.subject.to_owned(), payload, waits)
    })
}

/// Returns the subject and payload of each delivered message.
fn delivered(replica: &Replica) -> Vec<(String, String)> {
    let all = retained(replica).into_iter().filter(|(.., waits)| !waits);
    all.map(|(_, subject, payload, _)| (subject, payload)).collect()
}

fn allowing() -> pb::ShardConfig {
    pb::ShardConfig {
        allow_schedules: true,
        allow_ttl: true,
        duplicate_window_us: 1 << 40,
        duplicate_ids_max: 1 << 20,
        ..pb::ShardConfig::default()
    }
}

fn update(replica: &mut Replica, change: impl FnOnce(&mut pb::ShardConfig)) {
    let mut config = replica.shard().config().clone();
    change(&mut config);
    replica.apply(Op::UpdateShard(pb::UpdateShard {
        shard_id: SHARD.get(),
        revision: replica.shard().revision().get() + 1,
        config: Some(config),
        rescued_revision: 0,
    }));
}

#[test]
fn entry_delivers_at_most_8_mib() {
    let mut replica = Replica::new(allowing());
    let payload = "x".repeat(1 << 20);
    for n in 0..6 {
        let messages: Vec<Sent> = (0..5)
            .map(|m| sent("s", &format!("{n}{m}{payload}"), after(10)))
            .collect();
        publish(&mut replica, 1, &messages);
    }
    assert_eq!(replica.expire(11, &[]), 4, "30 messages of 1 MiB at 8 MiB per entry");
    let all: Vec<_> = delivered(&replica)
        .into_iter()
        .map(|(_, payload)| payload[..2].to_owned())
        .collect();
    let expected: Vec<_> = (0..30).map(|n| format!("{}{}", n / 5, n % 5)).collect();
    assert_eq!(all, expected, "messages are delivered in order");
}

/// Each message has its own delivery time.
#[test]
fn batch_is_read_once_for_all_due_messages() {
    let mut replica = Replica::new(pb::ShardConfig {
        trim_batches_max: Some(3_002),
        ..allowing()
    });
    let all: Vec<Sent> = (0..3_000)
        .map(|n| {
            let at_us = Some(10_000 - n);
            sent("s", &n.to_string(), Some(Timing { at_us, ..AT }))
        })
        .collect();
    publish(&mut replica, 1, &all);
    assert_eq!(replica.expire(10_000, &[]), 1);
    let order: Vec<String> = delivered(&replica).into_iter().map(|(_, payload)| payload).collect();
    let expected: Vec<String> = (0..3_000).rev().map(|n| n.to_string()).collect();
    assert_eq!(order, expected, "messages are delivered in time order");
}

#[test]
fn slow_clock_does_not_cause_early_delivery() {
    let mut replica = Replica::new(allowing());
    let at = Some(Timing { at_us: Some(500), ..AT });
    publish(&mut replica, 50, &[sent("a", "after", after(100)), sent("a", "at", at)]);
    let early = [pb::EarlyStamp {
        from_us: 40,
        until_us: 60,
        by_us: 1_000,
    }];
    replica.expire(499, &early);
    assert_eq!(delivered(&replica), []);
    replica.restart();
    replica.expire(1_149, &early);
    assert_eq!(delivered(&replica), [("a".to_owned(), "at".to_owned())]);
    replica.expire(1_150, &early);
    assert_eq!(delivered(&replica).len(), 2);
}

#[test]
fn intervals_are_counted_from_the_start_time_at_level_3() {
    // Each message is stored at 1,030, and repeats every 100.
    for (level, start, expected) in [
        (3, 1_250, [1_250, 1_350, 1_450]),
        (3, 50, [1_050, 1_150, 1_250]),
        (2, 1_250, [1_250, 1_330, 1_430]),
    ] {
        let mut replica = Replica::new(allowing());
        let wait = Timing {
            at_us: Some(start),
            after_us: 100,
            repeats: true,
            ..AT
        };
        publish(&mut replica, 1_030, &[named("name", "tick", wait)]);
        let mut times = Vec::new();
        for now in (1_040..1_500).step_by(10) {
            let expire = pb::Expire {
                shard_id: SHARD.get(),
                time_us: now,
                due_us: now,
                ..pb::Expire::default()
            };
            replica.apply_at(level, Op::Expire(expire));
            replica.restart();
            times.resize(delivered(&replica).len(), now);
        }
        assert_eq!(times[..3], expected, "level {level}, start {start}");
    }
}

#[test]
fn full_stream_still_delivers_one_time_schedules() {
    let mut replica = Replica::new(pb::ShardConfig {
        limits: Some(Limits {
            max_messages: Some(3),
            max_message_bytes: Some(1_000),
            discard: DiscardPolicy::New.into(),
            ..Limits::default()
        }),
        ..allowing()
    });
    let every = Timing {
        after_us: 10,
        repeats: true,
        ..AT
    };
    let all = [
        sent("a", "1", after(15)),
        sent("a", "2", after(15)),
        named("name", "3", every),
    ];
    publish(&mut replica, 0, &all);
    update(&mut replica, |config| {
        let limits = config.limits.as_mut().unwrap();
        (limits.max_messages, limits.max_message_bytes) = (Some(2), Some(1));
    });
    replica.expire(15, &[]);
    let both = ["1", "2"].map(|payload| ("a".to_owned(), payload.to_owned()));
    assert_eq!(delivered(&replica), both, "the repeating message does not fit");
    update(&mut replica, |config| config.limits = Some(Limits::default()));
    replica.expire(19, &[]);
    assert_eq!(delivered(&replica), both);
    replica.expire(20, &[]);
    assert_eq!(delivered(&replica).len(), 3);
}

#[test]
fn ttl_starts_at_delivery() {
    let mut replica = Replica::new(allowing());
    let wait = Timing {
        after_us: 10,
        ttl_us: 5,
        ..AT
    };
    publish(&mut replica, 0, &[sent("a", "1", Some(wait))]);
    replica.expire(12, &[]);
    assert_eq!(delivered(&replica).len(), 1);
    replica.expire(16, &[]);
    assert_eq!(replica.shard().messages(), 1);
    replica.expire(17, &[]);
    assert_eq!((replica.shard().messages(), replica.shard().due().timed), (0, None));
}

#[test]
fn delivery_pauses_while_schedules_are_disallowed() {
    let mut replica = Replica::new(pb::ShardConfig::default());
    let outcome = publish(&mut replica, 0, &[sent("a", "1", after(10))]);
    assert!(format!("{outcome:?}").contains("StreamChanged"), "{outcome:?}");
    update(&mut replica, |config| config.allow_schedules = true);
    publish(&mut replica, 0, &[sent("a", "1", after(10))]);
    let changes: [fn(&mut pb::ShardConfig, bool); 2] = [
        |config, is_off| config.allow_schedules = !is_off,
        |config, is_off| config.closed = is_off,
    ];
    for change in changes {
        update(&mut replica, |config| change(config, true));
        replica.restart();
        assert_eq!(replica.shard().due().timed, None);
        replica.expire(1_000, &[]);
        assert_eq!(delivered(&replica), []);
        update(&mut replica, |config| change(config, false));
    }
    replica.expire(1_000, &[]);
    assert_eq!(delivered(&replica).len(), 1);
}

/// Copies the batches of `origin` from the mirror's tail on, without reporting any deletions.
fn follow(mirror: &mut Replica, origin: &Replica, instructions: &[pb::PublishItem]) {
    let tail = mirror.shard().tail();
    let state = origin.store.0.borrow();
    let new = state.batches.values().filter(|batch| batch.base >= tail);
    let batches = new.map(|batch| {
        let sent = instructions.iter().find(|item| item.batch == batch.batch);
        pb::MirroredBatch {
            instructions: sent.and_then(|item| item.instructions.clone()),
            ..mirrored(batch, vec![])
        }
    });
    let outcome = mirror.apply(Op::Mirror(pb::Mirror {
        shard_id: SHARD.get(),
        revision: mirror.shard().revision().get(),
        clock_us: origin.shard().last_time().unwrap().get(),
        floor: 1,
        batches: batches.collect(),
        ..pb::Mirror::default()
    }));
    assert_matches!(outcome, GroupOutcome::Mirrored(MirrorOutcome::Stored { .. }));
}

#[test]
fn promoted_mirror_resumes_schedules() {
    let mut origin = Replica::new(allowing());
    let mut mirror = Replica::new(pb::ShardConfig {
        follows: true,
        ..allowing()
    });
    let every = Timing {
        after_us: 100,
        repeats: true,
        ..AT
    };
    let all = [
        sent("stays", "0", None),
        sent("a", "1", after(110)),
        sent("a", "2", after(110)),
        sent("a", "3", after(150)),
        named("name", "4", every),
    ];
    publish(&mut origin, 0, &all);
    let known = [item(&all)];
    follow(&mut mirror, &origin, &known);
    mirror.expire(1_000, &[]);
    assert_eq!(
        (mirror.shard().tail().get(), mirror.shard().due().timed),
        (6, None),
        "a mirror does not deliver by itself"
    );
    origin.expire(110, &[]);
    // The mirror receives the delivered copies, but not yet the deletions.
    follow(&mut mirror, &origin, &known);
    assert_eq!(retained(&mirror), retained(&origin));
    update(&mut mirror, |config| (config.follows, config.epoch_mark) = (false, 7));
    mirror.restart();
    let before = delivered(&mirror);
    assert_eq!(before.len(), 4, "{before:?}");
    mirror.expire(149, &[]);
    assert_eq!(delivered(&mirror), before);
    mirror.expire(199, &[]);
    assert_eq!(delivered(&mirror).len(), 5);
    mirror.expire(200, &[]);
    assert_eq!(
        delivered(&mirror).last().unwrap().1,
        "4",
        "the repeating schedule keeps its phase"
    );
}

#[test]
fn promoted_mirror_delivers_just_missed_message() {
    let mut origin = Replica::new(allowing());
    let mut mirror = Replica::new(pb::ShardConfig {
        follows: true,
        ..allowing()
    });
    let day = 86_400_000_000;
    let every = Timing {
        after_us: day,
        repeats: true,
        ..AT
    };
    let all = [named("name", "daily", every)];
    publish(&mut origin, 0, &all);
    publish(&mut origin, day + 1, &[sent("other", "x", None)]);
    follow(&mut mirror, &origin, &[item(&all)]);
    update(&mut mirror, |config| (config.follows, config.epoch_mark) = (false, 7));
    mirror.expire(day + 2, &[]);
    assert_eq!(delivered(&mirror).len(), 2, "the delivery is not skipped for a day");
    mirror.expire(2 * day - 1, &[]);
    assert_eq!(delivered(&mirror).len(), 2);
}

/// Removing a consumer deletes the messages that were retained only for it, except scheduled messages.
#[test]
fn scheduled_messages_survive_consumer_removal() {
    let mut replica = Replica::new(pb::ShardConfig {
        retention: RetentionPolicy::Interest.into(),
        ..allowing()
    });
    replica.set(1, 1, 1, ConsumerSpec::default());
    let all = [
        sent("a", "1", None),
        sent("a", "2", after(10)),
        sent("a", "3", after(20)),
        sent("a", "4", None),
        sent("a", "5", after(10)),
    ];
    publish(&mut replica, 0, &all);
    // This holds even while the stream does not allow new schedules.
    update(&mut replica, |config| config.allow_schedules = false);
    replica.apply(Op::RemoveConsumer(pb::RemoveConsumer {
        shard_id: SHARD.get(),
        consumer: 1,
    }));
    let left: Vec<u64> = retained(&replica).into_iter().map(|(sequence, ..)| sequence).collect();
    assert_eq!(left, [2, 3, 5]);
    update(&mut replica, |config| config.allow_schedules = true);
    replica.set(2, 1, 1, ConsumerSpec::default());
    replica.expire(10, &[]);
    let found = delivered(&replica).into_iter().map(|(_, payload)| payload);
    assert_eq!(found.collect::<Vec<_>>(), ["2", "5"]);
}

/// Consumers skip scheduled messages, and acked ranges can include them.
#[test]
fn consumers_do_not_delete_scheduled_messages() {
    for retention in [RetentionPolicy::WorkQueue, RetentionPolicy::Interest] {
        let mut replica = Replica::new(pb::ShardConfig {
            retention: retention.into(),
            ..allowing()
        });
        replica.set(1, 1, 1, ConsumerSpec::default());
        publish(
            &mut replica,
            0,
            &[sent("a", "1", None), sent("a", "2", after(10)), sent("a", "3", None)],
        );
        let settled = |kind: pb::SettledKind, ranges: &[u64]| pb::Settled {
            kind: kind.into(),
            ranges: ranges.to_vec(),
            ..pb::Settled::default()
        };
        let claim = pb::Claim {
            max: 3,
            ..pb::Claim::default()
        };
        let consume = |settled, claims| pb::Consume {
            consumer: 1,
            time_us: 1,
            settled,
            claims,
            ..pb::Consume::default()
        };
        replica.consume(consume(vec![], vec![claim]));
        let passed = settled(pb::SettledKind::Passed, &[2, 1]);
        replica.consume(consume(vec![passed, settled(pb::SettledKind::Done, &[1, 3])], vec![]));
        assert_eq!(
            retained(&replica),
            [(2, "a".to_owned(), "2".to_owned(), true)],
            "{retention:?}"
        );
        replica.expire(10, &[]);
        assert_eq!(retained(&replica), [(4, "a".to_owned(), "2".to_owned(), false)]);
    }
}
