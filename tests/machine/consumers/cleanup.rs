//! Under interest retention, removing a consumer deletes the messages that no other consumer needs.

use mainstem::model::{Sequence, TimeUs};
use mainstem_core::wire::internal::v1::{self as pb, SettledKind, group_command::Op};
use mainstem_core::wire::v1::{ConsumerSpec, RetentionPolicy};

use crate::consumers::{claim, settled, spec};
use crate::support::replica::Replica;
use crate::support::{NextExpiry as _, SHARD};

#[test]
fn interest_stream_without_consumers_keeps_nothing() {
    let mut replica = Replica::keeping(RetentionPolicy::Interest);
    replica.publish(5, 1_000);
    assert_eq!(replica.shard().messages(), 0);
    replica.set(1, 1, 0, spec("c"));
    replica.publish(5, 1_000);
    assert_eq!(replica.shard().messages(), 5);
    replica.apply(Op::RemoveConsumer(pb::RemoveConsumer {
        shard_id: SHARD.get(),
        consumer: 1,
    }));
    assert_eq!(replica.shard().messages(), 0);
}

/// In a large shard, both the cleanup after a consumer's removal and the advance of the floor take several entries.
#[test]
fn cleanup_is_bounded_per_entry() {
    for filter in [None, Some("s.1")] {
        let mut replica = Replica::new(pb::ShardConfig {
            retention: RetentionPolicy::Interest.into(),
            trim_batches_max: Some(4),
            ..pb::ShardConfig::default()
        });
        let filters = filter.map(str::to_owned).into_iter().collect();
        replica.set(1, 1, 1, spec("all"));
        replica.set(2, 1, 1, ConsumerSpec { filters, ..spec("c") });
        (0..40).for_each(|_| replica.publish(3, 1_000));
        // One consumer finishes all but the first messages, which pin the floor.
        replica.consume(pb::Consume {
            consumer: 2,
            time_us: 1_000,
            claims: vec![claim(7, 1, 120)],
            ..pb::Consume::default()
        });
        replica.consume(pb::Consume {
            consumer: 2,
            time_us: 1_000,
            settled: vec![settled(SettledKind::Done, (4, 117))],
            ..pb::Consume::default()
        });
        assert_eq!(replica.shard().messages(), 120);
        let remove = |consumer: u64| {
            Op::RemoveConsumer(pb::RemoveConsumer {
                shard_id: SHARD.get(),
                consumer,
            })
        };
        replica.apply(remove(1));
        assert!((100..120).contains(&replica.shard().messages()), "{filter:?}");
        let settle = |replica: &mut Replica| {
            let mut entries = 0;
            while replica.shard().needs_expiry(TimeUs::new(2_000)) {
                replica.restart();
                replica.apply(Op::Expire(pb::Expire {
                    shard_id: SHARD.get(),
                    time_us: 2_000,
                    ..pb::Expire::default()
                }));
                entries += 1;
            }
            entries
        };
        assert!(settle(&mut replica) >= 8, "{filter:?}");
        let left = if filter.is_some() { 1 } else { 3 };
        assert_eq!(replica.shard().messages(), left, "{filter:?}");
        replica.publish(3, 1_000);
        replica.consume(pb::Consume {
            consumer: 2,
            time_us: 1_000,
            settled: vec![settled(SettledKind::Done, (1, 3))],
            ..pb::Consume::default()
        });
        assert!(
            replica.shard().floor() < Sequence::new(121),
            "{filter:?}: the floor has not passed all deleted batches yet"
        );
        assert!(settle(&mut replica) >= 8, "{filter:?}");
        assert!(replica.shard().floor() >= Sequence::new(121), "{filter:?}");
    }
}

#[test]
fn forced_promotion_keeps_messages_for_a_consumer_that_arrives_late() {
    for (level, kept) in [(3, 0), (4, 2)] {
        let mut replica = Replica::new(pb::ShardConfig {
            retention: RetentionPolicy::Interest.into(),
            shard_index: 1,
            follows: true,
            ..pb::ShardConfig::default()
        });
        replica.level = level;
        replica.apply(Op::UpdateShard(pb::UpdateShard {
            shard_id: SHARD.get(),
            revision: 5,
            config: Some(pb::ShardConfig {
                follows: false,
                epoch_mark: 7,
                awaits_consumers: true,
                ..replica.shard().config().clone()
            }),
            ..pb::UpdateShard::default()
        }));
        let complete = |complete_at_revision| {
            Op::SetConsumer(pb::SetConsumer {
                shard_id: SHARD.get(),
                complete_at_revision,
                ..pb::SetConsumer::default()
            })
        };
        replica.apply(complete(4));
        replica.restart();
        replica.publish(6, 1_000);
        let filters = vec!["s.1".to_owned()];
        replica.set(
            1,
            1,
            1,
            ConsumerSpec {
                filters,
                ..spec("late")
            },
        );
        replica.apply(complete(5));
        replica.expire(2_000, &[]);
        assert_eq!(replica.shard().messages(), kept, "level {level}");
    }
}

/// Returns where a consumer with the recorded start 4 begins, in a shard that has stored six messages in each writer
/// epoch from `first_epoch` to 8.
fn start_after_promotions(starts_before_epoch: u64, starts_in_epoch: Option<u64>, first_epoch: u64) -> u64 {
    let mut replica = Replica::new(pb::ShardConfig {
        shard_index: 1,
        follows: true,
        ..pb::ShardConfig::default()
    });
    for epoch_mark in first_epoch..=8 {
        replica.apply(Op::UpdateShard(pb::UpdateShard {
            shard_id: SHARD.get(),
            revision: epoch_mark,
            config: Some(pb::ShardConfig {
                follows: false,
                epoch_mark,
                ..replica.shard().config().clone()
            }),
            ..pb::UpdateShard::default()
        }));
        replica.publish(6, 1_000);
    }
    let consumer = pb::ConsumerRecord {
        id: 1,
        revision: 1,
        spec: Some(spec("late")),
        starts_before_epoch,
        starts_in_epoch,
        ..pb::ConsumerRecord::default()
    };
    replica.apply(Op::SetConsumer(pb::SetConsumer {
        shard_id: SHARD.get(),
        consumer: Some(consumer),
        next: 4,
        undoes_lost_changes: true,
        ..pb::SetConsumer::default()
    }));
    replica.shard().consumer(1).unwrap().status().next
}

#[test]
fn consumer_starts_at_the_promotion_if_the_shard_missed_an_epoch() {
    assert_eq!(start_after_promotions(7, None, 8), 1);
}

#[test]
fn consumer_starts_at_the_promotion_that_the_first_shard_missed() {
    assert_eq!(start_after_promotions(8, Some(0), 7), 1);
}
