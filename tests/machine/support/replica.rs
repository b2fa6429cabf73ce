//! A single shard in a Raft group, whose entries are applied one by one.

use mainstem::machine::{Claimed, GroupMachine, GroupOutcome, ItemOutcome, ShardMachine};
use mainstem::model::Term;
use mainstem::model::batch::Codec;
use mainstem_core::wire::internal::v1::{self as pb, group_command::Op};
use mainstem_core::wire::v1::{ConsumerSpec, Limits, RetentionPolicy};

use super::{Deferred, GROUP, Record, SHARD, Store, encode};

pub struct Replica {
    pub store: Store,
    machine: GroupMachine,
    /// The feature level of the entries.
    pub level: u32,
}

impl Replica {
    pub fn keeping(retention: RetentionPolicy) -> Self {
        Self::new(pb::ShardConfig {
            retention: retention.into(),
            ..pb::ShardConfig::default()
        })
    }

    pub fn new(config: pb::ShardConfig) -> Self {
        let config = pb::ShardConfig {
            limits: config.limits.or(Some(Limits::default())),
            subject_in_one_shard: true,
            producers_max: 10,
            producer_idle_us: 1 << 40,
            ..config
        };
        let mut store = Store::default();
        let shard = ShardMachine::create(&mut store, SHARD, GROUP, config);
        let machine = GroupMachine::data(GROUP, [shard]);
        Self {
            store,
            machine,
            level: 2,
        }
    }

    pub fn apply(&mut self, op: Op) -> GroupOutcome {
        self.apply_at(self.level, op)
    }

    pub fn apply_at(&mut self, feature_level: u32, op: Op) -> GroupOutcome {
        let command = pb::GroupCommand {
            feature_level,
            op: Some(op),
        };
        let mut sink = Deferred::default();
        let outcome = self
            .machine
            .apply(&self.store, &mut sink, Term::new(1), &command)
            .unwrap();
        sink.commit(&self.store);
        outcome
    }

    pub fn restart(&mut self) {
        let before = self.shard().digest();
        self.machine = GroupMachine::data(GROUP, [self.store.load()]);
        assert_eq!(self.shard().digest(), before, "a reloaded shard has the same digest");
    }

    pub fn shard(&self) -> &ShardMachine {
        self.machine.shard(SHARD).unwrap()
    }

    pub fn publish(&mut self, count: usize, time_us: u64) {
        let record = |n: usize| Record {
            subject: format!("s.{}", n % 3),
            id: None,
            payload: 5,
        };
        self.publish_all(&(0..count).map(record).collect::<Vec<_>>(), time_us);
    }

    pub fn publish_all(&mut self, records: &[Record], time_us: u64) {
        let item = pb::PublishItem {
            batch: encode(records, Codec::None),
            ..pb::PublishItem::default()
        };
        self.publish_items(time_us, vec![item]);
    }

    /// Publishes items in one entry.
    pub fn publish_items(&mut self, time_us: u64, items: Vec<pb::PublishItem>) -> Vec<ItemOutcome> {
        let publish = pb::Publish {
            shard_id: SHARD.get(),
            time_us,
            items,
            ..pb::Publish::default()
        };
        match self.apply(Op::Publish(publish)) {
            GroupOutcome::Published(outcomes) => outcomes,
            other => panic!("{other:?}"),
        }
    }

    /// Applies expiries until none is due, as the leader does. Returns the number of entries.
    pub fn expire(&mut self, now: u64, early: &[pb::EarlyStamp]) -> usize {
        for entries in 1..10_000 {
            let expired = self.apply(Op::Expire(pb::Expire {
                shard_id: SHARD.get(),
                time_us: now,
                due_us: now,
                early: early.to_vec(),
                ..pb::Expire::default()
            }));
            let GroupOutcome::Expired(expired) = expired else {
                panic!("{expired:?}")
            };
            if !expired.more {
                return entries;
            }
        }
        panic!("the expiry never finishes");
    }

    pub fn set(&mut self, id: u64, revision: u64, next: u64, spec: ConsumerSpec) -> GroupOutcome {
        self.apply(Op::SetConsumer(pb::SetConsumer {
            shard_id: SHARD.get(),
            consumer: Some(pb::ConsumerRecord {
                id,
                revision,
                spec: Some(spec),
                ..pb::ConsumerRecord::default()
            }),
            next,
            ..pb::SetConsumer::default()
        }))
    }

    pub fn consume(&mut self, consume: pb::Consume) -> Vec<Vec<Claimed>> {
        let consume = pb::Consume {
            shard_id: SHARD.get(),
            ..consume
        };
        match self.apply(Op::Consume(consume)) {
            GroupOutcome::Consumed(consumed) => consumed.claims,
            other => panic!("{other:?}"),
        }
    }
}
