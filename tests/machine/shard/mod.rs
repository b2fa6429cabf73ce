//! Tests that drive a shard's state machine directly, without a Raft group.

mod clocks;
mod model;
mod steps;

use mainstem::machine::port::ShardSink;
use mainstem::machine::{FEATURE_LEVEL, ItemOutcome, ShardMachine};
use mainstem::model::batch::Codec;
use mainstem::model::{Sequence, Term, TimeUs};
use mainstem_core::wire::internal::v1 as pb;
use mainstem_core::wire::v1::Limits;

use crate::support::{Deferred, GROUP, Record, SHARD, Store, encode};

/// Returns an expiry command for `time`.
fn expire_at(time: TimeUs) -> pb::Expire {
    pb::Expire {
        time_us: time.get(),
        ..pb::Expire::default()
    }
}

/// A machine with its store.
struct Replica {
    machine: ShardMachine,
    store: Store,
    restarts: bool,
}

impl Replica {
    fn new(config: &pb::ShardConfig, restarts: bool) -> Self {
        let store = Store::new(restarts);
        let machine = ShardMachine::create(&mut store.clone(), SHARD, GROUP, config.clone());
        Self {
            machine,
            store,
            restarts,
        }
    }

    fn apply<T>(&mut self, f: impl FnOnce(&mut ShardMachine, &Store, &mut dyn ShardSink) -> T) -> T {
        if !self.restarts {
            return f(&mut self.machine, &self.store.clone(), &mut self.store.clone());
        }
        let mut sink = Deferred::default();
        let outcome = f(&mut self.machine, &self.store, &mut sink);
        sink.commit(&self.store);
        self.restart();
        outcome
    }

    fn restart(&mut self) {
        self.machine = self.store.load();
    }
}

fn plain_config(limits: Limits) -> pb::ShardConfig {
    pb::ShardConfig {
        limits: Some(limits),
        subject_in_one_shard: true,
        duplicate_ids_max: 1,
        producers_max: 10,
        producer_idle_us: 1 << 40,
        ..pb::ShardConfig::default()
    }
}

/// Publishes `count` batches of one message each, cycling through the subjects `s.0` to `s.9`.
fn fill(replica: &mut Replica, count: usize, time_us: u64) {
    for i in 0..count {
        let record = Record {
            subject: format!("s.{}", i % 10),
            id: None,
            payload: 10,
        };
        let publish = pb::Publish {
            shard_id: SHARD.get(),
            time_us,
            items: vec![pb::PublishItem {
                batch: encode(&[record], Codec::None),
                ..pb::PublishItem::default()
            }],
            ..pb::Publish::default()
        };
        replica.apply(|m, v, s| m.apply_publish(v, s, FEATURE_LEVEL, Term::new(1), &publish).unwrap());
    }
}

/// A publish at the size limit reads only the batches that it trims.
#[test]
fn publishing_at_the_limit_reads_little() {
    let config = plain_config(Limits {
        max_bytes: Some(50_000),
        ..Limits::default()
    });
    let mut replica = Replica::new(&config, false);
    let records = vec![
        Record {
            subject: "s".into(),
            id: None,
            payload: 97,
        };
        100
    ];
    let mut publish = pb::Publish {
        shard_id: SHARD.get(),
        time_us: 1,
        items: vec![pb::PublishItem {
            batch: encode(&records, Codec::None),
            ..pb::PublishItem::default()
        }],
        ..pb::Publish::default()
    };
    for _ in 0..10 {
        replica.apply(|m, v, s| m.apply_publish(v, s, FEATURE_LEVEL, Term::new(1), &publish).unwrap());
    }
    assert_eq!(replica.machine.bytes(), 50_000);
    let before = replica.store.0.borrow().reads;
    // With five records per publish, twenty publishes move the floor past one batch.
    publish.items[0].batch = encode(&records[..5], Codec::None);
    for _ in 0..20 {
        replica.apply(|m, v, s| m.apply_publish(v, s, FEATURE_LEVEL, Term::new(1), &publish).unwrap());
    }
    assert_eq!(replica.machine.bytes(), 50_000);
    let reads = replica.store.0.borrow().reads - before;
    assert!(reads <= 3, "{reads} reads");
}

/// A purge by subject leaves the postings in place. A lookup must skip them without reading their batches.
#[test]
fn purged_subject_lookup_reads_no_batches() {
    let mut replica = Replica::new(&plain_config(Limits::default()), false);
    fill(&mut replica, 400, 1);
    let purge = pb::Purge {
        shard_id: SHARD.get(),
        filter: "s.1".into(),
        ..pb::Purge::default()
    };
    let purged = replica.apply(|m, v, s| m.apply_purge(v, s, FEATURE_LEVEL, &purge).unwrap().unwrap());
    assert_eq!(purged.messages, 40);
    let before = replica.store.0.borrow().reads;
    let last = |subject| replica.machine.last_by_subject(&replica.store, subject).unwrap();
    assert_eq!((last("s.1"), last("s.2")), (None, Some(Sequence::new(393))));
    assert_eq!(replica.store.0.borrow().reads, before);
}

/// A posting's size is bounded, even if an entry decompresses to very many records of one subject.
#[test]
fn postings_are_bounded() {
    let mut replica = Replica::new(&plain_config(Limits::default()), true);
    let record = Record {
        subject: "s".into(),
        id: None,
        payload: 0,
    };
    let item = pb::PublishItem {
        batch: encode(&vec![record; 100_000], Codec::Zstd),
        ..pb::PublishItem::default()
    };
    let publish = pb::Publish {
        shard_id: SHARD.get(),
        time_us: 1,
        items: vec![item; 6],
        ..pb::Publish::default()
    };
    replica.apply(|m, v, s| m.apply_publish(v, s, FEATURE_LEVEL, Term::new(1), &publish).unwrap());
    let lengths: Vec<usize> = replica.store.0.borrow().postings.values().map(Vec::len).collect();
    assert_eq!(lengths, [524_288, 600_000 - 524_288]);
    let last = replica.machine.last_by_subject(&replica.store, "s").unwrap();
    assert_eq!(last, Some(Sequence::new(600_000)));
}

/// The view does not show the current entry's writes. A batch that is repeated within the entry, and a trim that
/// reaches into the entry, must both still work.
#[test]
fn apply_does_not_read_its_own_writes() {
    let config = plain_config(Limits {
        max_messages: Some(2),
        ..Limits::default()
    });
    let mut replica = Replica::new(&config, true);
    let record = Record {
        subject: "s".into(),
        id: None,
        payload: 1,
    };
    let item = |sequence| pb::PublishItem {
        batch: encode(&vec![record.clone(); 3], Codec::None),
        producer: Some(pb::ProducerStamp {
            producer_id: 1,
            epoch: 1,
            sequence,
        }),
        ..pb::PublishItem::default()
    };
    let publish = pb::Publish {
        shard_id: SHARD.get(),
        time_us: 1,
        items: vec![item(1), item(1), item(2)],
        ..pb::Publish::default()
    };
    let outcomes = replica.apply(|m, v, s| m.apply_publish(v, s, FEATURE_LEVEL, Term::new(1), &publish).unwrap());
    let firsts: Vec<(u64, bool)> = outcomes
        .iter()
        .map(|outcome| match outcome {
            ItemOutcome::Stored(stored) => (stored.first.get(), stored.whole_duplicate),
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(firsts, [(1, false), (1, true), (4, false)]);
    assert_eq!((replica.machine.floor().get(), replica.machine.messages()), (5, 2));
}

#[test]
fn inconsistent_records_fail_to_load() {
    let config = pb::ShardConfig {
        duplicate_window_us: 1 << 40,
        ..plain_config(Limits::default())
    };
    let mut replica = Replica::new(&config, false);
    fill(&mut replica, 3, 1);
    let record = replica.store.0.borrow().shard.clone().unwrap();
    let load = |record: &[u8], producers: &[(u64, &[u8])], ids: &[(Sequence, &[u8])]| {
        ShardMachine::load(SHARD, GROUP, record, producers.iter().copied(), ids.iter().copied())
    };
    assert!(load(&record, &[], &[]).is_ok());
    assert!(load(&[], &[], &[]).is_err());
    assert!(load(&record[..record.len() - 1], &[], &[]).is_err());
    assert!(load(&record, &[(1, &[1, 2, 3])], &[]).is_err());
    assert!(
        load(&record, &[(1, &[])], &[]).is_err(),
        "the record of another producer"
    );
    let at = Sequence::new(1);
    assert!(load(&record, &[], &[(at, &[0xff])]).is_err());
    assert!(load(&record, &[], &[(at, &[]), (at, &[])]).is_err());
}

/// `cargo test --release --test machine shard:: -- --ignored --nocapture`
#[test]
#[ignore = "benchmark that prints timings"]
fn publish_apply_benchmark() {
    struct NullSink;
    use mainstem::machine::port::{MetaKind, TimerKind};
    use mainstem::model::{GroupId, ShardId, StoredBatch};
    impl ShardSink for NullSink {
        fn put_batch(&mut self, _: ShardId, batch: &StoredBatch) {
            std::hint::black_box(batch);
        }
        fn replace_batch(&mut self, _: ShardId, batch: &StoredBatch) {
            std::hint::black_box(batch);
        }
        fn put_posting(&mut self, _: ShardId, subject: &str, _: Sequence, offsets: &[u32]) {
            std::hint::black_box((subject, offsets));
        }
        fn drop_posting(&mut self, _: ShardId, _: &str, _: Sequence) {}
        fn replace_range(&mut self, _: ShardId, _: std::ops::Range<Sequence>, _: &[StoredBatch]) {}
        fn put_holes(&mut self, _: ShardId, _: Sequence, _: &[u32]) {}
        fn put_ids(&mut self, _: ShardId, _: Sequence, block: &[u8]) {
            std::hint::black_box(block);
        }
        fn drop_ids(&mut self, _: ShardId, _: Sequence) {}
        fn put_producer(&mut self, _: ShardId, _: u64, record: &[u8]) {
            std::hint::black_box(record);
        }
        fn drop_producer(&mut self, _: ShardId, _: u64) {}
        fn put_consumer(&mut self, _: ShardId, _: u64, _: u64, _: Option<&[u8]>) {}
        fn drop_consumer(&mut self, _: ShardId, _: u64) {}
        fn put_due(&mut self, _: ShardId, _: TimerKind, _: TimeUs, _: Sequence, _: Option<&[u8]>) {}
        fn put_shard(&mut self, _: ShardId, _: GroupId, record: &[u8]) {
            std::hint::black_box(record);
        }
        fn drop_batches(&mut self, _: ShardId, _: Sequence, _: Sequence) {}
        fn drop_shard(&mut self, _: ShardId) {}
        fn put_meta(&mut self, _: MetaKind, _: &[u8], _: &[u8]) {}
        fn drop_meta(&mut self, _: MetaKind, _: &[u8]) {}
    }
    for (name, subjects, ids, per_batch, batches) in [
        ("1 subject", 1, false, 1_000, 10),
        ("1,000 subjects", 1_000, false, 1_000, 10),
        ("1,000 subjects, ids", 1_000, true, 1_000, 10),
        ("1 subject, 100 to a batch", 1, false, 100, 10),
        ("1,000 subjects, 1 to a batch", 1_000, false, 1, 1_000),
    ] {
        let config = pb::ShardConfig {
            duplicate_window_us: 50,
            duplicate_ids_max: 1_000_000,
            ..plain_config(Limits::default())
        };
        let mut machine = ShardMachine::create(&mut NullSink, SHARD, GROUP, config);
        let mut publishes = Vec::new();
        for round in 0..100u64 {
            let items = (0..batches).map(|batch| {
                let records: Vec<Record> = (0..per_batch)
                    .map(|i| Record {
                        subject: format!("orders.region.{}", (i * 7 + batch) % subjects),
                        id: ids.then(|| format!("message-id-{round}-{batch}-{i}")),
                        payload: 128,
                    })
                    .collect();
                pb::PublishItem {
                    batch: encode(&records, Codec::None),
                    producer: Some(pb::ProducerStamp {
                        producer_id: 1,
                        epoch: 1,
                        sequence: round * batches as u64 + batch as u64 + 1,
                    }),
                    ..pb::PublishItem::default()
                }
            });
            publishes.push(pb::Publish {
                shard_id: SHARD.get(),
                time_us: round,
                items: items.collect(),
                ..pb::Publish::default()
            });
        }
        let view = Store::new(false);
        let begun = std::time::Instant::now();
        for publish in &publishes {
            std::hint::black_box(
                machine
                    .apply_publish(&view, &mut NullSink, FEATURE_LEVEL, Term::new(1), publish)
                    .unwrap(),
            );
        }
        let records = (publishes.len() * per_batch * batches) as u128;
        assert_eq!(u128::from(machine.messages()), records);
        println!("{name}: {} ns/record", begun.elapsed().as_nanos() / records);
    }
}
