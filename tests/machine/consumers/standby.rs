//! Consumer checkpoints, their import, and standby consumers.

use std::collections::BTreeSet;

use mainstem::machine::{ConsumerStatus, GroupOutcome};
use mainstem::model::TimeUs;
use mainstem_core::wire::internal::v1::{self as pb, ImportStatus, SettledKind, group_command::Op};
use mainstem_core::wire::v1::{ConsumerSharing, ConsumerSpec, Limits, RetentionPolicy};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::{WAIT, claim, settled, spec};
use crate::support::SHARD;
use crate::support::replica::Replica;

const NOW: u64 = 1_000;

fn writer(retention: RetentionPolicy, messages: usize) -> Replica {
    let mut replica = Replica::keeping(retention);
    replica.level = 3;
    (0..messages)
        .step_by(1_000)
        .for_each(|at| replica.publish((messages - at).min(1_000), NOW));
    replica
}

fn set_role(replica: &mut Replica, follows: bool, consumers_follow: bool) {
    replica.apply(Op::UpdateShard(pb::UpdateShard {
        shard_id: SHARD.get(),
        revision: replica.shard().revision().get() + 1,
        config: Some(pb::ShardConfig {
            follows,
            consumers_follow,
            ..replica.shard().config().clone()
        }),
        rescued_revision: 0,
    }));
}

/// Returns a following shard that holds `messages` messages.
fn mirror(retention: RetentionPolicy, messages: usize) -> Replica {
    let mut replica = writer(retention, messages);
    set_role(&mut replica, true, true);
    replica
}

fn promote(replica: &mut Replica) {
    set_role(replica, false, true);
}

fn checkpoint(replica: &Replica, id: u64) -> Vec<pb::ConsumerCheckpoint> {
    replica.shard().consumer(id).unwrap().checkpoint()
}

fn digest(replica: &Replica) -> u64 {
    replica.shard().consumer(1).unwrap().portable_digest()
}

fn status(replica: &Replica, id: u64) -> ConsumerStatus {
    replica.shard().consumer(id).unwrap().status()
}

fn import_changes(replica: &mut Replica, changes: pb::ConsumerChanges) -> pb::ConsumersImported {
    let outcome = replica.apply(Op::ImportConsumers(pb::ImportConsumers {
        shard_id: SHARD.get(),
        revision: 0,
        changes: Some(changes),
    }));
    let GroupOutcome::ConsumersImported(imported) = outcome else {
        panic!("{outcome:?}")
    };
    imported
}

fn import(replica: &mut Replica, parts: &[pb::ConsumerCheckpoint]) -> pb::ConsumersImported {
    let checkpoints = parts.to_vec();
    import_changes(
        replica,
        pb::ConsumerChanges {
            version: None,
            existing: None,
            checkpoints,
            settings_only: false,
        },
    )
}

fn import_list(replica: &mut Replica, ids: &[u64]) {
    let existing = Some(pb::ConsumerIds { ids: ids.to_vec() });
    import_changes(
        replica,
        pb::ConsumerChanges {
            version: None,
            existing,
            checkpoints: vec![],
            settings_only: false,
        },
    );
}

fn entry(time_us: u64, settled: Vec<pb::Settled>, claims: Vec<pb::Claim>) -> pb::Consume {
    pb::Consume {
        shard_id: SHARD.get(),
        consumer: 1,
        time_us,
        settled,
        claims,
        ..pb::Consume::default()
    }
}

/// Applies an entry for consumer 1, and returns the claimed sequences.
fn claimed(replica: &mut Replica, consume: pb::Consume) -> Vec<u64> {
    let runs = replica.consume(consume).into_iter().flatten();
    runs.flat_map(|run| run.first.get()..run.first.get() + run.count)
        .collect()
}

fn take(replica: &mut Replica, time_us: u64, max: u64) -> Vec<u64> {
    claimed(replica, entry(time_us, vec![], vec![claim(0, 0, max)]))
}

fn acks(sequences: impl IntoIterator<Item = u64>) -> pb::Settled {
    pb::Settled {
        ranges: sequences.into_iter().flat_map(|at| [at, 1]).collect(),
        ..settled(SettledKind::Done, (0, 0))
    }
}

fn ack(replica: &mut Replica, sequences: impl IntoIterator<Item = u64>) {
    replica.consume(entry(NOW, vec![acks(sequences)], vec![]));
}

fn unlimited() -> ConsumerSpec {
    ConsumerSpec {
        max_ack_pending: 1_000_000,
        ..spec("c")
    }
}

/// Consumer 1 holds the odd sequences of 20,000 messages, which takes three checkpoint parts.
fn fragmented() -> Replica {
    let mut origin = writer(RetentionPolicy::Limits, 20_000);
    origin.set(1, 1, 1, unlimited());
    take(&mut origin, NOW, 20_000);
    ack(&mut origin, (2..=20_000).step_by(2));
    origin
}

#[test]
fn promoted_consumer_continues_with_attempts_delays_and_dead_letters() {
    let mut origin = writer(RetentionPolicy::Limits, 10);
    origin.set(1, 1, 1, spec("c"));
    take(&mut origin, NOW, 6);
    let dead = pb::Settled {
        reason: "poison".into(),
        ..settled(SettledKind::Dead, (3, 1))
    };
    let delayed = pb::Settled {
        delay_us: 50,
        ..settled(SettledKind::Returned, (4, 1))
    };
    origin.consume(entry(NOW, vec![acks([1, 5]), dead, delayed], vec![]));

    let mut copy = mirror(RetentionPolicy::Limits, 10);
    let imported = import(&mut copy, &checkpoint(&origin, 1));
    assert_eq!((imported.status(), imported.capped), (ImportStatus::Stored, false));
    copy.restart();
    assert_eq!(digest(&copy), digest(&origin));
    promote(&mut copy);
    copy.restart();
    let runs = copy.consume(entry(NOW, vec![], vec![claim(0, 0, 100)])).remove(0);
    let runs: Vec<_> = runs
        .iter()
        .map(|run| (run.first.get(), run.count, run.attempt))
        .collect();
    assert_eq!(runs, [(2, 1, 2), (6, 1, 2), (7, 4, 1)]);
    assert_eq!(take(&mut copy, NOW + 50, 100), [4]);
    let status = status(&copy, 1);
    assert_eq!(
        (status.dead, status.acknowledged, &*status.reasons[&3]),
        (1, 2, "poison")
    );
}

#[test]
fn standby_consumer_rejects_changes_until_the_shard_writes_again() {
    let mut replica = writer(RetentionPolicy::Limits, 5);
    replica.set(1, 1, 1, spec("c"));
    take(&mut replica, NOW, 2);
    let before = digest(&replica);
    set_role(&mut replica, true, true);
    replica.restart();
    let remove = pb::RemoveConsumer {
        shard_id: SHARD.get(),
        consumer: 1,
    };
    for op in [
        Op::Consume(entry(NOW, vec![acks([1])], vec![])),
        Op::RemoveConsumer(remove),
    ] {
        assert_eq!(replica.apply(op), GroupOutcome::Standby);
    }
    assert_eq!(replica.set(1, 2, 1, spec("c")), GroupOutcome::Standby);
    assert!(matches!(
        replica.set(1, 1, 1, spec("c")),
        GroupOutcome::ConsumerSet(Ok(_))
    ));
    assert_eq!(digest(&replica), before);

    // The promotion is aborted. The client still holds its messages and can acknowledge them.
    promote(&mut replica);
    ack(&mut replica, [1]);
    assert_eq!(take(&mut replica, NOW, 10), [3, 4, 5]);
    assert_eq!(import(&mut replica, &[]).status(), ImportStatus::NotFollowing);

    // The next writer runs an older release, so the consumer stays active here.
    set_role(&mut replica, true, false);
    assert_eq!(take(&mut replica, NOW + WAIT, 1), [2]);
}

#[test]
fn position_is_capped_at_the_tail() {
    let mut origin = writer(RetentionPolicy::Limits, 10);
    origin.set(1, 1, 1, spec("c"));
    take(&mut origin, NOW, 10);
    ack(&mut origin, [1, 2, 3, 6, 7, 8]);
    let mut copy = mirror(RetentionPolicy::Limits, 4);
    assert!(import(&mut copy, &checkpoint(&origin, 1)).capped);
    assert_ne!(digest(&copy), digest(&origin));
    promote(&mut copy);
    copy.publish(3, NOW);
    assert_eq!(take(&mut copy, NOW, 10), [4, 5, 6, 7]);
}

#[test]
fn interrupted_import_skips_no_message() {
    let origin = fragmented();
    let parts = checkpoint(&origin, 1);
    assert_eq!(parts.len(), 3);
    for count in 1..=3 {
        let mut copy = mirror(RetentionPolicy::Limits, 20_000);
        for part in parts[..count].chunks(1) {
            // Each entry is applied twice, as after a lost response.
            for _ in 0..2 {
                assert_eq!(import(&mut copy, part).status(), ImportStatus::Stored);
            }
            copy.restart();
        }
        assert_eq!(digest(&copy) == digest(&origin), count == 3);
        promote(&mut copy);
        let covered = parts.get(count).map_or(u64::MAX, |part| part.from);
        let expected: Vec<u64> = (1..=20_000).filter(|at| at % 2 == 1 || *at >= covered).collect();
        assert_eq!(take(&mut copy, NOW, 20_000), expected);
    }
}

#[test]
fn parts_must_be_imported_in_order() {
    let mut origin = fragmented();
    let parts = checkpoint(&origin, 1);
    let mut copy = mirror(RetentionPolicy::Limits, 20_000);
    assert_eq!(import(&mut copy, &parts[1..]).status(), ImportStatus::OutOfOrder);
    assert!(copy.shard().consumer(1).is_none());
    import(&mut copy, &parts[..1]);
    assert_eq!(import(&mut copy, &parts[2..]).status(), ImportStatus::OutOfOrder);
    ack(&mut origin, [19_999]);
    let other_state = checkpoint(&origin, 1);
    assert_eq!(import(&mut copy, &other_state[1..]).status(), ImportStatus::OutOfOrder);
    assert_eq!(status(&copy, 1).next, parts[0].upto);

    // Parts beyond the tail are ignored.
    let mut short = mirror(RetentionPolicy::Limits, 100);
    let imported = import(&mut short, &parts);
    assert_eq!((imported.status(), imported.capped), (ImportStatus::Stored, true));
    assert_eq!((status(&short, 1).next, status(&short, 1).pending), (101, 50));
}

#[test]
fn local_consumer_keeps_its_name() {
    let mut origin = writer(RetentionPolicy::Limits, 5);
    origin.set(2, 1, 4, spec("c"));
    origin.set(3, 1, 1, spec("other"));
    let mut copy = mirror(RetentionPolicy::Limits, 5);
    copy.set(1, 1, 1, spec("c"));
    import(&mut copy, &[checkpoint(&origin, 2), checkpoint(&origin, 3)].concat());
    copy.restart();
    assert!(copy.shard().consumer(2).is_none());
    let shadowed = status(&copy, 1).shadowed.unwrap();
    assert_eq!((shadowed.id, shadowed.digest), (2, checkpoint(&origin, 2)[0].digest));
    assert_eq!(take(&mut copy, NOW, 2), [1, 2]);

    import_list(&mut copy, &[2, 3]);
    assert!(status(&copy, 3).standby && status(&copy, 1).shadowed.is_some());
    import_list(&mut copy, &[]);
    copy.restart();
    assert!(copy.shard().consumer(3).is_none() && status(&copy, 1).shadowed.is_none());
}

#[test]
fn former_writer_takes_its_consumers_from_the_new_writer() {
    let (mut former, mut new) = (writer(RetentionPolicy::Limits, 5), writer(RetentionPolicy::Limits, 5));
    for replica in [&mut former, &mut new] {
        replica.set(1, 1, 1, spec("c"));
        replica.set(2, 1, 1, spec("removed"));
    }
    // The new writer has received none of these changes.
    take(&mut former, NOW, 5);
    ack(&mut former, 1..=4);
    former.apply(Op::RemoveConsumer(pb::RemoveConsumer {
        shard_id: SHARD.get(),
        consumer: 2,
    }));
    former.set(3, 1, 1, spec("recreated"));
    new.set(4, 1, 1, spec("recreated"));

    set_role(&mut former, true, true);
    import(&mut former, &[1, 2, 4].map(|id| checkpoint(&new, id)).concat());
    former.restart();
    assert_eq!(
        former.shard().consumers().map(|(id, _)| id).collect::<Vec<_>>(),
        [1, 2, 4]
    );
    promote(&mut former);
    assert_eq!(take(&mut former, NOW, 9), [1, 2, 3, 4, 5]);
    assert!(matches!(
        former.set(2, 2, 1, spec("removed")),
        GroupOutcome::ConsumerSet(Ok(_))
    ));
}

#[test]
fn acknowledged_jobs_are_deleted_only_at_the_promotion() {
    let mut origin = writer(RetentionPolicy::WorkQueue, 5);
    origin.set(1, 1, 1, spec("c"));
    take(&mut origin, NOW, 5);
    ack(&mut origin, [1, 2, 4]);
    let mut copy = mirror(RetentionPolicy::WorkQueue, 5);
    import(&mut copy, &checkpoint(&origin, 1));
    assert_eq!(copy.shard().messages(), 5);
    promote(&mut copy);
    assert_eq!(copy.shard().messages(), 2);
}

#[test]
fn malformed_checkpoints_are_rejected() {
    let mut origin = writer(RetentionPolicy::Limits, 5);
    origin.set(1, 1, 1, spec("c"));
    take(&mut origin, NOW, 2);
    let damages: [fn(&mut pb::ConsumerCheckpoint); 9] = [
        |part| part.consumer = None,
        |part| part.next = 0,
        |part| part.upto = u64::MAX,
        |part| part.delivered = u64::MAX,
        |part| part.runs.push(1),
        |part| part.runs[0] = u64::MAX,
        |part| (part.next, part.runs[1]) = (1 << 50, 1 << 40),
        |part| part.runs[3] = 7 << 4,
        |part| part.deferred = vec![1, 1, 1, 1],
    ];
    let mut copy = mirror(RetentionPolicy::Limits, 5);
    for damage in damages {
        let mut parts = checkpoint(&origin, 1);
        damage(&mut parts[0]);
        assert_eq!(import(&mut copy, &parts).status(), ImportStatus::Invalid, "{parts:?}");
        assert!(copy.shard().consumer(1).is_none());
    }
}

/// Imports a changing consumer repeatedly, and then checks that exactly its unfinished messages are delivered.
#[test]
fn repeated_imports_converge() {
    const MESSAGES: u64 = 3_000;
    for seed in 0..10 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut origin = writer(RetentionPolicy::Limits, MESSAGES as usize);
        let mut copy = mirror(RetentionPolicy::Limits, MESSAGES as usize);
        origin.set(1, 1, 1, unlimited());
        let (mut held, mut unfinished) = (Vec::new(), (1..=MESSAGES).collect::<BTreeSet<_>>());
        for step in 0..60 {
            let time = NOW + step * 10;
            held.extend(take(&mut origin, time, random.random_range(1..300)));
            let mut reports = Vec::new();
            for at in held.extract_if(.., |_| random.random_bool(0.6)).collect::<Vec<_>>() {
                let kinds = [
                    SettledKind::Done,
                    SettledKind::Done,
                    SettledKind::Returned,
                    SettledKind::Dead,
                ];
                let kind = kinds[random.random_range(0..kinds.len())];
                if kind != SettledKind::Returned {
                    unfinished.remove(&at);
                }
                reports.push(pb::Settled {
                    reason: format!("step {step}"),
                    ..settled(kind, (at, 1))
                });
            }
            origin.consume(entry(time, reports, vec![]));
            if step == 59 || random.random_bool(0.3) {
                import(&mut copy, &checkpoint(&origin, 1));
                copy.restart();
                assert_eq!(checkpoint(&copy, 1), checkpoint(&origin, 1), "seed {seed}");
            }
        }
        promote(&mut copy);
        let delivered: BTreeSet<_> = take(&mut copy, NOW + 600, MESSAGES).into_iter().collect();
        assert_eq!(delivered, unfinished, "seed {seed}");
    }
}

/// One blocked key has more messages than a keyed consumer tracks, so some of them are deferred.
#[test]
fn deferred_messages_survive_an_import() {
    const MESSAGES: u64 = 70_000;
    let read = |from: u64, until: u64| {
        let count = (until - from).min(4_096) as u32;
        pb::Keys {
            from,
            upto: from + u64::from(count),
            offsets: (0..count).collect(),
            keys: vec![1; count as usize],
        }
    };
    let step = |replica: &mut Replica, done: Vec<u64>, max: u64| {
        let before = status(replica, 1);
        let consume = pb::Consume {
            keys: (before.next <= MESSAGES).then(|| read(before.next, MESSAGES + 1)),
            deferred_keys: before.refill_from.map(|from| read(from, before.next)),
            ..entry(NOW, vec![acks(done)], vec![claim(0, 0, max)])
        };
        claimed(replica, consume)
    };
    let mut origin = writer(RetentionPolicy::Limits, MESSAGES as usize);
    let keyed = ConsumerSpec {
        sharing: ConsumerSharing::Keyed.into(),
        ..unlimited()
    };
    origin.set(1, 1, 1, keyed);
    while status(&origin, 1).next <= MESSAGES {
        step(&mut origin, vec![], 1);
    }
    let parts = checkpoint(&origin, 1);
    assert!(!parts[0].deferred.is_empty());
    let mut copy = mirror(RetentionPolicy::Limits, MESSAGES as usize);
    import(&mut copy, &parts);
    copy.restart();
    assert_eq!(digest(&copy), digest(&origin));
    promote(&mut copy);
    let (mut delivered, mut held) = (Vec::new(), Vec::new());
    for _ in 0..100 {
        held = step(&mut copy, held, 2_000);
        delivered.extend(held.iter().copied());
    }
    assert!(delivered.into_iter().eq(1..=MESSAGES));
}

/// Promotes a mirror in a new writer epoch.
fn promote_in_epoch(replica: &mut Replica, epoch_mark: u64, limits: Limits) {
    replica.apply(Op::UpdateShard(pb::UpdateShard {
        shard_id: SHARD.get(),
        revision: replica.shard().revision().get() + 1,
        config: Some(pb::ShardConfig {
            follows: false,
            epoch_mark,
            limits: Some(limits),
            ..replica.shard().config().clone()
        }),
        rescued_revision: 0,
    }));
}

/// The first shard imported a consumer that starts at sequence 9 in another shard, which has only four messages.
#[test]
fn inherited_start_skips_no_message_of_the_new_writer() {
    for is_reset in [false, true] {
        let mut origin = writer(RetentionPolicy::Limits, 8);
        origin.set(1, 1, 9, spec("c"));
        let mut lagging = mirror(RetentionPolicy::Limits, 4);
        let mut parts = checkpoint(&origin, 1);
        if is_reset {
            import(&mut lagging, &parts);
        }
        let record = parts[0].consumer.as_mut().unwrap();
        record.starts = vec![9, 9];
        if is_reset {
            (record.revision, record.reset_revision) = (2, 2);
        }
        let mut first = mirror(RetentionPolicy::Limits, 8);
        import(&mut first, &parts);
        for shard in [&mut first, &mut lagging] {
            promote_in_epoch(shard, 7, Limits::default());
            shard.restart();
        }
        lagging.publish(6, NOW);
        lagging.apply(Op::SetConsumer(pb::SetConsumer {
            shard_id: SHARD.get(),
            consumer: Some(status(&first, 1).consumer),
            next: 9,
            ..pb::SetConsumer::default()
        }));
        assert_eq!(take(&mut lagging, NOW, 10), [5, 6, 7, 8, 9, 10], "reset: {is_reset}");
    }
}

#[test]
fn aborted_promotion_leaves_start_positions_unchanged() {
    let mut replica = mirror(RetentionPolicy::Limits, 0);
    promote_in_epoch(&mut replica, 7, Limits::default());
    replica.set(1, 1, 1, spec("c"));
    set_role(&mut replica, true, true);
    promote(&mut replica);
    assert_eq!(status(&replica, 1).consumer.starts_before_epoch, 0);
}

/// The mirror holds ten messages, because it missed the deletion of four that made space for the last ones.
#[test]
fn promotion_deletes_no_message_to_meet_the_limits() {
    let message_bytes = writer(RetentionPolicy::Limits, 1).shard().bytes();
    for (max_messages, max_bytes) in [(Some(6), None), (None, Some(6 * message_bytes))] {
        let limits = Limits {
            max_messages,
            max_bytes,
            ..Limits::default()
        };
        let promoted = || {
            let mut copy = mirror(RetentionPolicy::Limits, 10);
            promote_in_epoch(&mut copy, 7, limits);
            copy.restart();
            copy.expire(NOW, &[]);
            copy
        };
        let retained = |copy: &Replica| (copy.shard().floor().get(), copy.shard().messages());
        let mut copy = promoted();
        assert_eq!(retained(&copy), (1, 10));
        copy.publish(2, NOW);
        assert_eq!(retained(&copy), (3, 10), "a publish displaces only as much as it adds");
        copy.publish(8, NOW);
        assert_eq!(retained(&copy), (15, 6), "the surplus ends with the inherited messages");

        let mut copy = promoted();
        copy.apply(Op::Purge(pb::Purge {
            shard_id: SHARD.get(),
            before_sequence: Some(5),
            ..pb::Purge::default()
        }));
        copy.publish(1, NOW);
        assert_eq!(retained(&copy), (6, 6), "deletions use up the surplus");

        let mut copy = promoted();
        let raised = Limits {
            max_messages: max_messages.map(|max| max + 1),
            max_bytes: max_bytes.map(|max| max + 1),
            max_message_bytes: Some(1_000),
            ..limits
        };
        copy.level = mainstem::machine::FEATURE_LEVEL;
        promote_in_epoch(&mut copy, 7, raised);
        assert_eq!(retained(&copy), (1, 10), "only a lowered limit deletes messages");

        let mut copy = promoted();
        let lowered = Limits {
            max_messages: Some(5),
            ..limits
        };
        promote_in_epoch(&mut copy, 7, lowered);
        assert_eq!(retained(&copy), (6, 5), "new limits apply in full");
    }
}

/// The origin's clock is ahead by less than the gap that is corrected after a leader change.
#[test]
fn imported_times_follow_the_local_clock() {
    const AHEAD: u64 = NOW + 11_000_000;
    let mut origin = writer(RetentionPolicy::Limits, 2);
    origin.set(1, 1, 1, spec("c"));
    take(&mut origin, AHEAD, 1);
    let delayed = pb::Settled {
        delay_us: 50,
        ..settled(SettledKind::Returned, (1, 1))
    };
    origin.consume(entry(AHEAD, vec![delayed], vec![]));
    let mut copy = mirror(RetentionPolicy::Limits, 2);
    import(&mut copy, &checkpoint(&origin, 1));
    promote(&mut copy);
    copy.restart();
    assert!(
        status(&copy, 1).is_due(TimeUs::new(NOW)),
        "the leader corrects the times"
    );
    assert_eq!(take(&mut copy, NOW, 10), [2]);
    assert!(!status(&copy, 1).is_due(TimeUs::new(NOW - 1)));
    assert_eq!(take(&mut copy, NOW + 50, 10), [1], "the delay has ended");
    assert_eq!(take(&mut copy, NOW + WAIT, 10), [2], "the ack wait has expired");
}
