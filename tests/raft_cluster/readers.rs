//! Reads at every node while messages are being deleted.

use std::assert_matches;
use std::ops::ControlFlow;
use std::time::Duration;

use mainstem::broker::read::lookup::{Consistency, Start};
use mainstem::broker::read::reader::{ShardReader, Step};
use mainstem::machine::{GroupOutcome, ItemOutcome};
use mainstem::model::Sequence;
use mainstem::model::batch::{BatchBuilder, Codec, RecordFields};
use mainstem::model::subject::FilterSet;
use mainstem::raft::Applied;
use mainstem_core::wire::internal::{self as pb, group_command::Op};
use parking_lot::Mutex;

use super::relay::{DataPlane, OUTSIDER, retry_read, shutdown, start_cluster};
use super::retained::{ReceivedEvent, Retained, check};
use crate::cluster::*;

const SUBJECTS: [&str; 3] = ["a", "b", "c"];

async fn purge(cluster: &TestCluster, before: Option<u64>, filter: &str) {
    let purge = pb::Purge {
        shard_id: SHARD_OF(GROUP).get(),
        before_sequence: before,
        filter: filter.to_owned(),
        ..pb::Purge::default()
    };
    let (_, applied) = cluster.propose(GROUP, command(Op::Purge(purge))).await;
    assert_matches!(&applied, Applied::Command(GroupOutcome::Purged(Ok(done))) if done.next.is_none());
}

/// Publishes one batch and returns the sequence of its last message.
async fn publish(cluster: &TestCluster, subjects: &[&str]) -> u64 {
    let mut builder = BatchBuilder::new();
    for subject in subjects {
        let fields = RecordFields {
            subject,
            payload: b"x",
            ..RecordFields::default()
        };
        builder.push(&fields).unwrap();
    }
    let item = pb::PublishItem {
        batch: builder.build(Codec::None).unwrap(),
        ..pb::PublishItem::default()
    };
    let publish = pb::Publish {
        shard_id: SHARD_OF(GROUP).get(),
        time_us: 1,
        items: vec![item],
        ..pb::Publish::default()
    };
    let (_, applied) = cluster.propose(GROUP, command(Op::Publish(publish))).await;
    let Applied::Command(GroupOutcome::Published(outcomes)) = applied else {
        panic!("not a publish: {applied:?}");
    };
    let [ItemOutcome::Stored(stored)] = &outcomes[..] else {
        panic!("not stored: {outcomes:?}");
    };
    stored.last.get()
}

/// Returns the sequences of the next delivery.
async fn next(reader: &mut ShardReader, messages: u64) -> Vec<u64> {
    loop {
        match reader.step(messages, 1 << 20).await.unwrap() {
            Step::Deliver(delivery) => {
                let records = delivery.records().unwrap().into_iter();
                return records.map(|(sequence, _)| sequence.get()).collect();
            }
            Step::Skipped => {}
            other @ (Step::Truncated { .. } | Step::AtTail(_)) => panic!("{other:?}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_reader_leaves_a_stopped_replica() {
    let (cluster, planes) = start_cluster().await;
    publish(&cluster, &["a"]).await;
    let follower = planes[..OUTSIDER]
        .iter()
        .flatten()
        .find(|plane| !plane.broker.groups().get(GROUP).unwrap().is_leader());
    let (broker, access) = follower.map(|plane| (plane.broker.clone(), plane.access())).unwrap();
    retry_read(|| broker.replicas().barrier(&access)).await.unwrap();
    let mut reader = broker.replicas().reader(&access, Sequence::FIRST, None);
    assert_eq!(next(&mut reader, 1).await, [1]);
    let woken = tokio::time::timeout(TIMEOUT, reader.wait_for_message());
    let (woken, _) = tokio::join!(woken, broker.groups().stop(GROUP));
    woken.expect("the stopped replica will never receive a message");
    publish(&cluster, &["a"]).await;
    assert_eq!(next(&mut reader, 1).await, [2]);
    drop((reader, access, broker));
    shutdown(cluster, planes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn remote_reader_skips_prefetched_messages_after_deletion() {
    let (cluster, planes) = start_cluster().await;
    let plane = planes[OUTSIDER].as_ref().unwrap();
    for _ in 0..4 {
        publish(&cluster, &["a", "b"]).await;
    }
    let access = plane.access();
    retry_read(|| plane.broker.replicas().barrier(&access)).await.unwrap();
    let mut reader = plane.broker.replicas().reader(&access, Sequence::FIRST, None);
    assert_eq!(next(&mut reader, 2).await, [1, 2]);
    assert!(reader.ahead_bytes() > 0, "the remaining messages were prefetched");
    purge(&cluster, None, "a").await;
    // The deletion is reported before the long poll times out.
    let reported = async {
        while reader.positions().last_deletion < 4 {
            reader.changed().await;
        }
    };
    let reported = tokio::time::timeout(Duration::from_secs(8), reported).await;
    assert!(reported.is_ok(), "the deletions were not reported");
    assert_eq!(next(&mut reader, 2).await, [4]);
    assert_eq!(next(&mut reader, 2).await, [6]);
    shutdown(cluster, planes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_fetch_only_their_range_and_matches() {
    let (cluster, planes) = start_cluster().await;
    let mut matches = Vec::new();
    for unmatched in [0, 1, 30] {
        for _ in 0..unmatched {
            publish(&cluster, &["a"; 1_000]).await;
        }
        matches.push(publish(&cluster, &[&["a"; 99][..], &["b"]].concat()).await);
    }
    for node in [0, OUTSIDER] {
        let plane = planes[node].as_ref().unwrap();
        let (access, replicas) = (plane.access(), plane.broker.replicas());
        retry_read(|| replicas.barrier(&access)).await.unwrap();
        let mut reader = replicas.reader(&access, Sequence::FIRST, None);
        reader.read_range(Sequence::new(100), Sequence::new(101));
        assert_eq!(next(&mut reader, 9).await, [100]);
        assert_eq!(reader.ahead_bytes(), 0);
        let mut reader = replicas.reader(&access, Sequence::new(50), FilterSet::parse(["b"]).ok());
        for sequence in &matches {
            assert_eq!(next(&mut reader, 9).await, [*sequence]);
            assert!(node != OUTSIDER || reader.ahead_bytes() < 200);
        }
    }
    shutdown(cluster, planes).await;
}

/// Deleted messages do not count, whichever node serves the read.
#[tokio::test(flavor = "multi_thread")]
async fn last_n_start_skips_deleted_messages() {
    let (cluster, planes) = start_cluster().await;
    for _ in 0..5 {
        publish(&cluster, &["a", "b", "a", "a"]).await;
    }
    publish(&cluster, &["b", "b"]).await;
    assert_eq!(publish(&cluster, &["a", "a"]).await, 24);
    purge(&cluster, None, "a").await;
    for plane in planes.iter().flatten() {
        let access = plane.access();
        let now = Consistency::Linearizable;
        let ready = retry_read(|| plane.broker.replicas().ready(&access, now))
            .await
            .unwrap();
        for (last, first) in [(0, 25), (1, 22), (2, 21), (3, 18), (6, 6), (7, 2), (u64::MAX, 2)] {
            let start = retry_read(|| plane.broker.lookups().start_of(&ready, Start::Last(last), now)).await;
            assert_eq!(start.unwrap().get(), first, "the last {last}");
        }
    }
    shutdown(cluster, planes).await;
}

/// Reads from the beginning until `is_done` is set and the reader has reached the tail.
async fn read(
    plane: &DataPlane,
    filter: Option<&str>,
    credit: u64,
    model: &Mutex<Retained>,
    is_done: &Mutex<bool>,
) -> Vec<ReceivedEvent> {
    let access = plane.access();
    let filters = filter.map(|filter| FilterSet::parse(&[filter.to_owned()]).unwrap());
    let mut reader = plane.broker.replicas().reader(&access, Sequence::FIRST, filters);
    let mut events = Vec::new();
    let mut since = 0;
    for turn in 0u64.. {
        let is_over = *is_done.lock();
        // Like a new read, this must observe every earlier change.
        if is_over || turn.is_multiple_of(5) {
            let changes = model.lock().changes();
            retry_read(|| plane.broker.replicas().ready(&access, Consistency::Linearizable))
                .await
                .unwrap();
            since = changes;
        }
        match read_step(&mut reader, credit, since, &mut events).await {
            ControlFlow::Break(()) if is_over => break,
            ControlFlow::Break(()) => tokio::time::sleep(Duration::from_millis(1)).await,
            ControlFlow::Continue(()) => {}
        }
    }
    events
}

/// Takes one step. Returns `Break` at the tail.
async fn read_step(
    reader: &mut ShardReader,
    credit: u64,
    since: u64,
    events: &mut Vec<ReceivedEvent>,
) -> ControlFlow<()> {
    match reader.step(credit, 1 << 20).await {
        Ok(Step::Deliver(delivery)) => {
            let mut records = delivery.records().unwrap();
            for (delivery, _) in reader.take_prefetched(3, credit - delivery.messages, 1 << 20) {
                records.extend(delivery.records().unwrap());
            }
            for (sequence, record) in records {
                events.push(ReceivedEvent::Message {
                    sequence: sequence.get(),
                    subject: record.subject,
                    since,
                });
            }
        }
        Ok(Step::Truncated { from, to }) => events.push(ReceivedEvent::Truncated(from.get()..to.get())),
        Ok(Step::AtTail(tail)) => {
            events.push(ReceivedEvent::Tail(tail.get()));
            return ControlFlow::Break(());
        }
        Ok(Step::Skipped) => {}
        // An election interfered.
        Err(e) => assert_eq!(e.retry_class(), mainstem::base::RetryClass::DidNotHappen, "{e}"),
    }
    ControlFlow::Continue(())
}

/// Reads on nodes with and without a replica while messages are published and deleted.
#[tokio::test(flavor = "multi_thread")]
async fn readers_on_every_node_match_the_model() {
    use rand::{RngExt, SeedableRng};
    let seed = crate::seed("readers_on_every_node_match_the_model");
    let mut rng = rand::rngs::StdRng::seed_from_u64(seed);
    let (cluster, planes) = start_cluster().await;
    let (model, is_done) = (Mutex::new(Retained::default()), Mutex::new(false));
    let writing = async {
        for _ in 0..250 {
            match rng.random_range(0..8) {
                0..=5 => {
                    let count = rng.random_range(1..6);
                    let subjects: Vec<_> = (0..count).map(|_| SUBJECTS[rng.random_range(0..3)]).collect();
                    let last = publish(&cluster, &subjects).await;
                    let mut model = model.lock();
                    // A retried proposal may be stored twice.
                    while model.tail() <= last {
                        subjects.iter().for_each(|subject| model.publish(subject, 1));
                    }
                }
                6 => {
                    let below = model.lock().tail().saturating_sub(rng.random_range(0..20));
                    purge(&cluster, Some(below), "").await;
                    model.lock().trim_below(below);
                }
                _ => {
                    let subject = SUBJECTS[rng.random_range(0..3)];
                    purge(&cluster, None, subject).await;
                    model.lock().delete(subject);
                }
            }
        }
        *is_done.lock() = true;
    };
    let at = |node: usize| planes[node].as_ref().unwrap();
    let kinds = [
        (OUTSIDER, None, 1),
        (OUTSIDER, None, 100),
        (OUTSIDER, Some("b"), 2),
        (0, None, 1),
        (1, Some("b"), 100),
        (2, None, 100),
    ];
    let reading = kinds.map(|(node, filter, credit)| read(at(node), filter, credit, &model, &is_done));
    let ((), events) = tokio::join!(writing, futures_util::future::join_all(reading));
    let model = model.into_inner();
    for ((node, filter, credit), events) in kinds.iter().zip(events) {
        println!(
            "node {}, filter {filter:?}, credit {credit}: {} events",
            node + 1,
            events.len()
        );
        assert_eq!(events.last(), Some(&ReceivedEvent::Tail(model.tail())));
        check(&model, *filter, &events);
    }
    shutdown(cluster, planes).await;
}
