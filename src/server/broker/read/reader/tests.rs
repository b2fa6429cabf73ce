#![allow(clippy::unwrap_used)]

use mainstem_harness::retained::{self, ReceivedEvent, Retained};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::machine::GroupOutcome;
use crate::read::get::MessageSelector;
use crate::testing::{MAX_AGE_US, SHARD, TIME, TestBroker};
use crate::wire::internal::{self as pb, group_command::Op};

impl TestBroker {
    /// Returns how many messages were removed.
    async fn purge(&self, before: Option<u64>, filter: &str) -> u64 {
        let purge = pb::Purge {
            shard_id: SHARD.get(),
            before_sequence: before,
            filter: filter.to_owned(),
            ..pb::Purge::default()
        };
        let GroupOutcome::Purged(Ok(done)) = self.apply(Op::Purge(purge)).await else {
            panic!("the purge failed");
        };
        assert_eq!(done.next, None, "the purge fits in one entry");
        done.messages
    }

    /// Expires the messages that were published up to time `upto`.
    async fn expire(&self, upto: u64) -> u64 {
        let expire = pb::Expire {
            shard_id: SHARD.get(),
            time_us: TIME + (upto + 1) * MAX_AGE_US,
            ..pb::Expire::default()
        };
        let GroupOutcome::Expired(expired) = self.apply(Op::Expire(expire)).await else {
            panic!("nothing expired");
        };
        expired.messages
    }

    fn positions(&self) -> Positions {
        self.broker.groups().directory().get(SHARD).unwrap().positions()
    }

    /// Returns a reader at the start of the shard, and a channel through which the test controls the tail and first
    /// retained sequence that the reader sees. This simulates a reader that works with outdated values.
    fn reader(&self, filter: Option<&str>) -> (ShardReader, tokio::sync::watch::Sender<Positions>) {
        let access = self.broker.shard(&self.broker.stream("", "s").unwrap(), 0).unwrap();
        let filters = filter.map(|filter| FilterSet::parse(&[filter.to_owned()]).unwrap());
        let mut reader = self.broker.replicas().reader(&access, Sequence::FIRST, filters);
        let shown = tokio::sync::watch::Sender::new(self.positions());
        reader.positions = shown.subscribe();
        (reader, shown)
    }
}

fn events(step: Step, since: u64) -> Vec<ReceivedEvent> {
    match step {
        Step::Deliver(delivery) => {
            let records = delivery.records().unwrap().into_iter();
            let message = |(sequence, record): (Sequence, OwnedRecord)| ReceivedEvent::Message {
                sequence: sequence.get(),
                subject: record.subject,
                since,
            };
            records.map(message).collect()
        }
        Step::Skipped => vec![],
        Step::Truncated { from, to } => vec![ReceivedEvent::Truncated(from.get()..to.get())],
        Step::AtTail(tail) => vec![ReceivedEvent::Tail(tail.get())],
    }
}

fn message(sequence: u64, subject: &str) -> ReceivedEvent {
    let subject = subject.to_owned();
    ReceivedEvent::Message {
        sequence,
        subject,
        since: 0,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn trim_after_sampling_positions_is_reported_as_gap() {
    let lab = TestBroker::start(0).await;
    for _ in 0..3 {
        lab.publish(&["a", "b"], 0).await;
    }
    let (mut reader, _shown) = lab.reader(None);
    lab.purge(Some(5), "").await;
    assert_eq!(
        events(reader.step(9, 1 << 20).await.unwrap(), 0),
        [ReceivedEvent::Truncated(1..5)]
    );
    let next = events(reader.step(9, 1 << 20).await.unwrap(), 0);
    assert_eq!(next, [message(5, "a"), message(6, "b")]);
    // Now purge everything.
    let (mut reader, _shown) = lab.reader(None);
    lab.purge(None, "").await;
    for gap in [1..5, 5..7] {
        assert_eq!(
            events(reader.step(9, 1 << 20).await.unwrap(), 0),
            [ReceivedEvent::Truncated(gap)]
        );
    }
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bytes_of_trimmed_messages_are_not_delivered() {
    for recent_bytes in [0, 1 << 20] {
        let lab = TestBroker::start(recent_bytes).await;
        lab.publish(&["secret", "a", "b"], 0).await;
        lab.purge(Some(2), "").await;
        let (mut reader, _shown) = lab.reader(None);
        let gap = events(reader.step(9, 1 << 20).await.unwrap(), 0);
        assert_eq!(gap, [ReceivedEvent::Truncated(1..2)]);
        let Step::Deliver(delivery) = reader.step(9, 1 << 20).await.unwrap() else {
            panic!("nothing was delivered");
        };
        assert!(!delivery.batch.array_windows().any(|bytes| bytes == b"secret"));
        assert_eq!(events(Step::Deliver(delivery), 0), [message(2, "a"), message(3, "b")]);
        lab.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_messages_stay_hidden_when_prefetched_batch_is_trimmed() {
    for recent_bytes in [0, 1 << 20] {
        let lab = TestBroker::start(recent_bytes).await;
        lab.publish(&["a", "b"], 0).await;
        lab.purge(None, "a").await;
        for _ in 0..3 {
            lab.publish(&["a", "b"], 0).await;
        }
        lab.purge(None, "a").await;
        lab.publish(&["b"], 0).await;
        let (mut reader, _shown) = lab.reader(None);
        // The first retained sequence is that of the first message that was not deleted.
        assert_eq!(
            events(reader.step(1, 1).await.unwrap(), 0),
            [ReceivedEvent::Truncated(1..2)]
        );
        assert_eq!(events(reader.step(1, 1).await.unwrap(), 0), [message(2, "b")]);
        lab.purge(Some(7), "").await;
        assert_eq!(
            events(reader.step(1, 1).await.unwrap(), 0),
            [ReceivedEvent::Truncated(3..7)]
        );
        assert_eq!(events(reader.step(1, 1).await.unwrap(), 0), [message(8, "b")]);
        lab.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn point_read_hides_deleted_message_of_trimmed_batch() {
    use crate::machine::port::ShardView as _;

    let lab = TestBroker::start(0).await;
    lab.publish(&["a", "b", "a"], 0).await;
    lab.purge(None, "b").await;
    let (state, deleted) = (lab.store.state().clone(), Sequence::new(2));
    let batch = state.batch_at_or_before(SHARD, deleted).unwrap().unwrap();
    lab.publish(&["a"], 0).await;
    lab.purge(Some(4), "").await;
    assert!(!crate::read::get::is_retained(&state, SHARD, batch.base, deleted));
    drop(state);
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn get_many_stops_at_byte_limit() {
    let lab = TestBroker::start(0).await;
    lab.publish(&["a"], 0).await;
    let stream = lab.broker.stream("", "s").unwrap();
    let access = lab.broker.shard(&stream, 0).unwrap();
    // The first selector uses the fast path and the second uses a reader. The message has two bytes.
    for one in [
        MessageSelector::Sequence(Sequence::FIRST),
        MessageSelector::Next(Sequence::FIRST, None),
    ] {
        for (room, count) in [(0, 1), (9, 5), (1 << 20, 100)] {
            let wanted = vec![one.clone(); 100].into();
            let found = lab
                .broker
                .point_reads()
                .get_many(&stream, &access, wanted, room, Consistency::Local);
            assert_eq!(found.await.unwrap().len(), count, "{one:?}");
        }
    }
    drop(access);
    lab.shutdown().await;
}

/// A log entry that removes a message may also store its replacement.
#[tokio::test(flavor = "multi_thread")]
async fn tail_sync_waits_for_concurrent_apply() {
    let lab = TestBroker::start(0).await;
    lab.publish(&["a", "b"], 0).await;
    lab.purge(None, "b").await;
    let (mut reader, _shown) = lab.reader(Some("b"));
    while !matches!(reader.step(9, 1 << 20).await.unwrap(), Step::AtTail(_)) {}
    let groups = lab.broker.groups().clone();
    let (locked, is_locked) = tokio::sync::oneshot::channel();
    let (publish, published) = tokio::sync::oneshot::channel::<()>();
    let apply = tokio::task::spawn_blocking(move || {
        let _applying = groups.directory().lock(SHARD);
        locked.send(()).unwrap();
        let _ = published.blocking_recv();
    });
    is_locked.await.unwrap();
    let early = tokio::time::timeout(Duration::from_millis(100), reader.sync_tail()).await;
    drop(publish);
    assert!(early.is_err());
    reader.sync_tail().await;
    apply.await.unwrap();
    lab.shutdown().await;
}

/// Prefetched ranges are defined by sequence, so they start and end inside batches.
#[tokio::test(flavor = "multi_thread")]
async fn filter_finds_each_match_once_for_any_read_size() {
    let lab = TestBroker::start(0).await;
    let mut rng = StdRng::seed_from_u64(7);
    let mut all = Vec::new();
    for _ in 0..120 {
        let rare = [1, 2, 30][rng.random_range(0..3)];
        let subject = |_| if rng.random_ratio(1, rare) { "a.x" } else { "b" };
        let count = [1, 5, 90][all.len() % 3];
        let subjects: Vec<_> = (0..count).map(subject).collect();
        lab.publish(&subjects, 0).await;
        all.extend(subjects);
    }
    let matching = (1..).zip(&all).filter(|(_, subject)| **subject == "a.x");
    let expected: Vec<_> = matching.map(|(sequence, subject)| message(sequence, subject)).collect();
    for (fill_bytes, credit) in [(1, 1_000), (700, 1), (3_000, 7), (1 << 20, 1_000)] {
        let (mut reader, _shown) = lab.reader(Some("a.*"));
        reader.fill_bytes = fill_bytes;
        let mut received = Vec::new();
        loop {
            match reader.step(credit, 1 << 20).await.unwrap() {
                Step::AtTail(_) => break,
                step @ (Step::Deliver(_) | Step::Skipped | Step::Truncated { .. }) => received.extend(events(step, 0)),
            }
        }
        assert_eq!(received, expected, "{fill_bytes} bytes at a time");
    }
    lab.shutdown().await;
}

/// The subject index skips non-matching batches in one step.
#[tokio::test(flavor = "multi_thread")]
async fn subject_index_skips_unmatched_batches() {
    let lab = TestBroker::start(0).await;
    for subject in ["a.x", "c"] {
        for _ in 0..10 {
            lab.publish(&["b", "b.x.y"], 0).await;
        }
        lab.publish(&["b", subject, "b"], 0).await;
    }
    for (filter, stops) in [
        ("a.x", vec![22, 47]),
        ("a.*", vec![22, 47]),
        ("c", vec![45, 47]),
        (">", vec![1]),
    ] {
        let (mut reader, _shown) = lab.reader(Some(filter));
        let tail = reader.positions().tail;
        for stop in stops {
            assert!(reader.skip_to_next_match(tail).await.unwrap().is_none());
            assert_eq!(reader.next.get(), stop, "{filter}");
            reader.next = reader.next.plus(1).min(tail);
        }
    }
    lab.shutdown().await;
}

/// Reads while messages are published, trimmed, deleted by subject and expired.
#[tokio::test(flavor = "multi_thread")]
async fn readers_match_reference_model() {
    const SUBJECTS: [&str; 3] = ["a", "b", "c"];
    let first: u64 = std::env::var("SEED").map_or(1, |seed| seed.parse().unwrap());
    println!("SEED={first}");
    for (round, seed) in (first..first + 4).enumerate() {
        let mut rng = StdRng::seed_from_u64(seed);
        let lab = TestBroker::start([0, 400][round % 2]).await;
        let mut model = Retained::default();
        let kinds = [(None, 1), (None, 3), (None, 100), (Some("b"), 1), (Some("b"), 100)];
        let mut readers: Vec<_> = kinds
            .into_iter()
            .map(|(filter, credit)| (lab.reader(filter), filter, credit, 0, vec![]))
            .collect();
        for ((reader, _), ..) in &mut readers {
            reader.misses_before_index = [0, 1, 2, usize::MAX][rng.random_range(0..4)];
            reader.fill_bytes = [100, 1 << 20][rng.random_range(0..2)];
        }
        for time in 1..=250 {
            match rng.random_range(0..10) {
                0..=5 => {
                    let count = rng.random_range(1..6);
                    let subjects: Vec<_> = (0..count).map(|_| SUBJECTS[rng.random_range(0..3)]).collect();
                    subjects.iter().for_each(|subject| model.publish(subject, time));
                    lab.publish(&subjects, time).await;
                }
                6 | 7 => {
                    let below = (model.tail() + 2).saturating_sub(rng.random_range(0..40));
                    assert_eq!(lab.purge(Some(below), "").await, model.trim_below(below));
                }
                8 => {
                    let subject = SUBJECTS[rng.random_range(0..3)];
                    assert_eq!(lab.purge(None, subject).await, model.delete(subject));
                }
                _ => {
                    let upto = time - 1 - rng.random_range(0..time.min(12));
                    assert_eq!(lab.expire(upto).await, model.expire(upto));
                }
            }
            for ((reader, shown), _, credit, since, received) in &mut readers {
                if rng.random_ratio(1, 3) {
                    shown.send_replace(lab.positions());
                    *since = model.changes();
                }
                for _ in 0..rng.random_range(0..4) {
                    received.extend(events(reader.step(*credit, 1 << 20).await.unwrap(), *since));
                }
            }
        }
        for ((mut reader, shown), filter, credit, _, mut received) in readers {
            shown.send_replace(lab.positions());
            while received.last() != Some(&ReceivedEvent::Tail(model.tail())) {
                received.extend(events(reader.step(credit, 1 << 20).await.unwrap(), model.changes()));
            }
            retained::check(&model, filter, &received);
        }
        lab.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn prefetched_batches_are_taken_within_limits() {
    let lab = TestBroker::start(0).await;
    for subject in ["a", "a", "a", "a", "a", "b", "a"] {
        lab.publish(&[subject], 0).await;
    }
    let (mut reader, _shown) = lab.reader(None);
    assert_eq!(events(reader.step(9, 1 << 20).await.unwrap(), 0), [message(1, "a")]);
    let mut take = |batches, messages, bytes| -> Vec<u64> {
        let taken = reader.take_prefetched(batches, messages, bytes);
        taken.iter().map(|(delivery, _)| delivery.base.get()).collect()
    };
    assert!(take(9, 9, 1).is_empty());
    assert_eq!(take(9, 2, 1 << 20), [2, 3]);
    assert_eq!(take(1, 9, 1 << 20), [4]);
    lab.purge(None, "b").await;
    assert_eq!(take(9, 9, 1 << 20), [5, 7]);
    assert_eq!(reader.ahead_bytes(), 0);
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn subject_listing_examines_only_the_filters_prefixes() {
    let lab = TestBroker::start(0).await;
    lab.publish(&["a.1.x", "a.1.y", "a.10.x", "b", "c", "c.x"], 0).await;
    let filters = FilterSet::parse(["c", "a.1.>", "a.1.x"]).unwrap();
    // After its deadline, each call examines one subject.
    let examine = |after: &str| {
        let page = lab
            .store
            .state()
            .subjects(SHARD, Some(&filters), after, (9, Instant::now()));
        page.unwrap().1
    };
    let examined: Vec<String> = std::iter::successors(examine(""), |after| examine(after)).collect();
    assert_eq!(examined, ["a.1.x", "a.1.y", "c"]);
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_readers_wake_only_for_their_subjects() {
    use futures_util::FutureExt as _;

    let lab = TestBroker::start(0).await;
    let access = lab.broker.shard(&lab.broker.stream("", "s").unwrap(), 0).unwrap();
    let open = |subject: String| {
        let filters = FilterSet::parse([subject]).ok();
        lab.broker.replicas().reader(&access, Sequence::FIRST, filters)
    };
    let mut readers = Vec::from_iter((0..20).map(|key| open(format!("k{key}"))));
    let woken = |readers: &mut [ShardReader]| {
        let wakes = readers.iter_mut().map(|reader| reader.relevant_change().now_or_never());
        Vec::from_iter(wakes.enumerate().filter_map(|(index, wake)| wake.map(|()| index)))
    };
    // The first wait only subscribes.
    woken(&mut readers);
    for reader in &mut readers {
        reader.step(9, 1 << 20).await.unwrap();
    }
    lab.publish(&["k3", "other"], 0).await;
    lab.publish(&["k5"], 0).await;
    assert_eq!(woken(&mut readers), [3, 5]);
    assert_eq!(
        events(readers[5].step(9, 1 << 20).await.unwrap(), 0),
        [message(3, "k5")]
    );

    // Only the reader whose message is deleted has missed anything.
    lab.purge(None, "").await;
    lab.publish(&["k7"], 0).await;
    let mut step = async |index: usize| events(readers[index].step(9, 1 << 20).await.unwrap(), 0);
    assert_eq!(step(7).await, [message(4, "k7")]);
    assert_eq!(step(8).await, [ReceivedEvent::Tail(5)]);
    assert_eq!(step(3).await, [ReceivedEvent::Truncated(1..4)]);
    lab.shutdown().await;
}
