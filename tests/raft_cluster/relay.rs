//! The data plane across nodes. Every node accepts publishes and serves reads, whether it is the shard's leader, a
//! follower, or has no replica.

use std::assert_matches;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use mainstem::base::{Alarms, ByteBudget, Clock, RetryClass, Tasks};
use mainstem::broker::error::{PublishError, ReadError};
use mainstem::broker::publish::ingest::{Item, Outcome, ReplyTo};
use mainstem::broker::read::get::MessageSelector;
use mainstem::broker::read::lookup::{Consistency, Start};
use mainstem::broker::read::reader::Step;
use mainstem::broker::{Broker, ShardAccess};
use mainstem::control::view::{StreamView, View};
use mainstem::machine::{CLUSTER_VERSION, ItemOutcome, PublishRejection};
use mainstem::model::batch::{BatchBuilder, Codec, RecordFields};
use mainstem::model::subject::FilterSet;
use mainstem::model::{Sequence, ShardMap};
use mainstem::raft::{MetaChange, MetaObserver};
use mainstem_core::wire::{internal as pb, v1};
use tokio::sync::mpsc;

use crate::cluster::*;

/// Number of nodes with a replica.
const VOTERS: u64 = 3;
/// Index of the additional node that has no replica.
pub const OUTSIDER: usize = 3;

/// The data plane of one node.
pub struct DataPlane {
    pub broker: Arc<Broker>,
    tasks: Tasks,
}

fn catalog() -> Vec<MetaChange> {
    let group = pb::GroupRecord {
        group_id: GROUP.get(),
        replicas: (1..=VOTERS)
            .map(|n| pb::ReplicaRecord {
                replica_id: replica(GROUP, n).get(),
                node_id: n,
                ..pb::ReplicaRecord::default()
            })
            .collect(),
        ..pb::GroupRecord::default()
    };
    let stream = pb::StreamRecord {
        stream_id: format!("{:032x}", SHARD_OF(GROUP).get()),
        epoch: 1,
        revision: 1,
        state: v1::StreamState::Active.into(),
        spec: Some(v1::StreamSpec {
            namespace: "default".into(),
            name: "s".into(),
            subjects: vec![">".into()],
            shards: 1,
            ..v1::StreamSpec::default()
        }),
        map: Some(v1::ShardMap::from(&ShardMap::even(1).unwrap())),
        shards: vec![pb::ShardPlacement {
            index: 0,
            shard_id: SHARD_OF(GROUP).get(),
            group_id: GROUP.get(),
            ..pb::ShardPlacement::default()
        }],
        ..pb::StreamRecord::default()
    };
    let record = pb::ClusterRecord {
        cluster_version: CLUSTER_VERSION,
        ..pb::ClusterRecord::default()
    };
    vec![
        MetaChange::Cluster(Arc::new(record)),
        MetaChange::Group(Arc::new(group)),
        MetaChange::Stream(Arc::new(stream)),
    ]
}

impl DataPlane {
    fn start(node: &Node) -> DataPlane {
        let view = Arc::new(View::default());
        view.changed(&catalog());
        let tasks = Tasks::new("plane");
        let clock = Clock::system();
        let broker = Broker::start(
            view,
            node.groups.clone(),
            node.store.clone(),
            clock.clone(),
            Alarms::new(clock),
            tasks.clone(),
            ByteBudget::new("test_publishes", 64 << 20),
            Some(node.peers.clone()),
        );
        DataPlane { broker, tasks }
    }

    async fn stop(self) {
        self.tasks.cancel();
        // Calls to a dead peer may take a while to fail.
        let _ = self.tasks.drain(Duration::from_secs(30)).await;
    }

    fn stream(&self) -> Arc<StreamView> {
        self.broker.stream("", "s").unwrap()
    }

    pub fn access(&self) -> ShardAccess {
        self.broker.shard(&self.stream(), 0).unwrap()
    }

    fn item(&self, batch: Bytes, tag: u64, channel: mpsc::Sender<(u64, Outcome)>) -> Item {
        let permit = self.broker.publish_memory().try_acquire(batch.len()).unwrap();
        let content = pb::PublishItem {
            batch,
            stream_revision: self.stream().revision.get(),
            ..pb::PublishItem::default()
        };
        Item::new(content, permit, ReplyTo::new(tag, Instant::now(), &channel))
    }

    fn submit_numbered(&self, producer_id: u64, sequence: u64, n: u64, channel: mpsc::Sender<(u64, Outcome)>) {
        let mut item = self.item(batch(n), n, channel);
        item.content.producer = Some(pb::ProducerStamp {
            producer_id,
            epoch: 1,
            sequence,
        });
        self.broker.publishes().submit(&self.access(), item);
    }

    /// Returns the last sequence number that the server reports to a resuming producer.
    async fn last_number(&self, producer: u64) -> u64 {
        let begun = Instant::now();
        loop {
            match self
                .broker
                .publishes()
                .producer_sequences(&self.stream(), producer, 1, false)
                .await
            {
                Ok(resumed) => return resumed.used.get(&0).copied().unwrap_or(0),
                Err(e) => {
                    assert_eq!(e.retry_class(), RetryClass::DidNotHappen, "{e}");
                    assert!(begun.elapsed() < TIMEOUT, "{e}");
                }
            }
        }
    }

    /// Publishes one message without a producer stamp and without retrying.
    pub async fn publish_once(&self, n: u64, expect: Option<v1::Expectation>) -> Outcome {
        let (tx, mut rx) = mpsc::channel(1);
        let mut item = self.item(batch(n), n, tx);
        item.content.expect = expect;
        self.broker.publishes().submit(&self.access(), item);
        let response = tokio::time::timeout(TIMEOUT, rx.recv()).await;
        response.expect("an outcome in time").expect("an outcome").1
    }

    /// Returns the sequence of message `n`, if it is stored.
    async fn find(&self, n: u64) -> Option<Sequence> {
        let access = self.access();
        retry_read(|| self.broker.replicas().barrier(&access)).await.unwrap();
        let stored = access.positions().tail.get() - 1;
        let all = self.read(Start::Beginning, stored as usize).await;
        let found = all.into_iter().find(|(_, payload)| *payload == text(n));
        found.map(|(sequence, _)| Sequence::new(sequence))
    }

    /// Like [`publish_once`](Self::publish_once), but retries until the message is stored exactly once.
    async fn publish(&self, n: u64) -> Sequence {
        let begun = Instant::now();
        loop {
            match self.publish_once(n, None).await {
                Ok(ItemOutcome::Stored(stored)) => {
                    assert_eq!(stored.first, stored.last);
                    return stored.first;
                }
                Ok(other) => panic!("not stored: {other:?}"),
                Err(e) => {
                    assert_ne!(e.retry_class(), RetryClass::CannotWork, "{e}");
                    assert!(begun.elapsed() < TIMEOUT, "{e}");
                    // An election interfered. A message that is not visible after a read barrier will never be stored,
                    // because it is either in the log by then or its leader has been deposed.
                    if e.retry_class() == RetryClass::MayHaveHappened
                        && let Some(sequence) = self.find(n).await
                    {
                        return sequence;
                    }
                }
            }
        }
    }

    /// Reads `count` messages starting at `from`, as (sequence, payload).
    async fn read(&self, from: Start, count: usize) -> Vec<(u64, String)> {
        let access = self.access();
        let begun = Instant::now();
        while let Err(e) = self.broker.replicas().barrier(&access).await {
            assert!(begun.elapsed() < TIMEOUT, "{e}");
        }
        let next = self
            .broker
            .lookups()
            .start_of(&access, from, Consistency::Linearizable)
            .await
            .unwrap();
        let mut reader = self.broker.replicas().reader(&access, next, None);
        let mut messages = Vec::new();
        while messages.len() < count {
            match reader.step(1_000, 1 << 20).await {
                Ok(Step::Deliver(delivery)) => {
                    for (sequence, record) in delivery.records().unwrap() {
                        let payload = String::from_utf8(record.payload.to_vec()).unwrap();
                        messages.push((sequence.get(), payload));
                    }
                }
                Ok(Step::Skipped) => {}
                Ok(Step::Truncated { from, to }) => panic!("truncated from {from} to {to}"),
                Ok(Step::AtTail(_)) => {
                    let changed = tokio::time::timeout(TIMEOUT, reader.changed()).await;
                    assert!(changed.is_ok(), "received only {} of {count} messages", messages.len());
                }
                Err(e) => {
                    assert_eq!(e.retry_class(), RetryClass::DidNotHappen, "{e}");
                    assert!(begun.elapsed() < TIMEOUT, "{e}");
                }
            }
        }
        messages
    }
}

/// Retries a read that failed without effect, as a client would. An election can happen at any time.
pub async fn retry_read<T, F>(mut read: impl FnMut() -> F) -> Result<T, ReadError>
where
    F: Future<Output = Result<T, ReadError>>,
{
    let begun = Instant::now();
    loop {
        match read().await {
            Err(e) if e.retry_class() == RetryClass::DidNotHappen => assert!(begun.elapsed() < TIMEOUT, "{e}"),
            result => return result,
        }
    }
}

fn batch(n: u64) -> Bytes {
    let mut builder = BatchBuilder::new();
    builder
        .push(&RecordFields {
            subject: ["a.b", "a.c", "d"][(n % 3) as usize],
            key: None,
            message_id: None,
            event_time: None,
            headers: &[],
            payload: text(n).as_bytes(),
        })
        .unwrap();
    builder.build(Codec::None).unwrap()
}

/// Starts three nodes with a replica and one without.
pub async fn start_cluster() -> (TestCluster, Vec<Option<DataPlane>>) {
    let mut cluster = TestCluster::new(VOTERS as usize + 1, Settings::default()).await;
    cluster.bootstrap(GROUP, VOTERS).await;
    let planes = cluster.running().map(|node| Some(DataPlane::start(node))).collect();
    (cluster, planes)
}

pub async fn shutdown(cluster: TestCluster, planes: Vec<Option<DataPlane>>) {
    for plane in planes.into_iter().flatten() {
        plane.stop().await;
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_publish_is_visible_on_every_node() {
    let (cluster, planes) = start_cluster().await;
    let planes_ref: Vec<&DataPlane> = planes.iter().flatten().collect();
    let mut last = 0;
    for n in 0..24 {
        let at = n as usize % planes_ref.len();
        let sequence = planes_ref[at].publish(n).await;
        assert!(sequence.get() > last, "message {n} got {sequence} after {last}");
        last = sequence.get();
        // Another node must find the message by sequence, by subject and by time.
        let reader = planes_ref[(n as usize + 1 + n as usize / 4) % planes_ref.len()];
        let stream = reader.stream();
        let access = reader.broker.shard(&stream, 0).unwrap();
        let get = async |wanted: MessageSelector| {
            let now = Consistency::Linearizable;
            retry_read(|| reader.broker.point_reads().get(&stream, &access, wanted.clone(), now)).await
        };
        let found = get(MessageSelector::Sequence(sequence)).await.unwrap();
        assert_eq!(found.record.payload, text(n));
        let subject = ["a.b", "a.c", "d"][(n % 3) as usize];
        let newest = get(MessageSelector::LastBySubject(subject.into())).await.unwrap();
        assert_eq!((newest.sequence, newest.record.payload), (sequence, text(n).into()));
        let timed = get(MessageSelector::FirstAt(found.append_time)).await.unwrap();
        assert!(timed.sequence <= sequence);
        let next = MessageSelector::Next(sequence, FilterSet::parse([subject]).ok());
        assert_eq!(get(next).await.unwrap().sequence, sequence);
        let beyond = get(MessageSelector::Sequence(sequence.plus(1))).await;
        assert_eq!(beyond.unwrap_err().reason().word, "NOT_RETAINED");
    }
    assert_eq!(last, 24);
    for (at, plane) in planes_ref.iter().enumerate() {
        let all = plane.read(Start::Beginning, 24).await;
        let expected: Vec<_> = (0..24).map(|n| (n + 1, text(n))).collect();
        assert_eq!(all, expected, "node {}", at + 1);
        let tail = plane.read(Start::Last(3), 3).await;
        assert_eq!(tail, expected[21..], "node {}", at + 1);
    }
    // A rejection is the same on every node.
    for plane in &planes_ref {
        let expect = v1::Expectation {
            last_sequence: Some(7),
            ..v1::Expectation::default()
        };
        let rejected = plane.publish_once(99, Some(expect)).await.unwrap();
        let actual = Sequence::new(24);
        assert_eq!(
            rejected,
            ItemOutcome::Rejected(PublishRejection::LastSequence { actual })
        );
    }
    shutdown(cluster, planes).await;
}

/// Runs a producer session with a window of in-flight messages, and resends from the first failure as the client does.
/// Returns the stream sequence of each message, and checks that errors occur only after a long wait.
async fn session(plane: &DataPlane, producer: u64, count: u64) -> Vec<u64> {
    const WINDOW: u64 = 64;
    let mut sequences: Vec<u64> = Vec::new();
    let begun = Instant::now();
    while (sequences.len() as u64) < count {
        assert!(
            begun.elapsed() < TIMEOUT,
            "producer {producer} got {} acks",
            sequences.len()
        );
        let (tx, mut rx) = mpsc::channel(WINDOW as usize);
        let first = sequences.len() as u64 + 1;
        let (mut sent, mut completed, mut first_failure) = (first, first, None);
        while completed < sent || (first_failure.is_none() && completed <= count) {
            while first_failure.is_none() && sent <= count && sent - completed < WINDOW {
                let mut item = plane.item(batch(producer * 10_000 + sent), sent, tx.clone());
                item.content.producer = Some(pb::ProducerStamp {
                    producer_id: producer,
                    epoch: 1,
                    sequence: sent,
                });
                plane.broker.publishes().submit(&plane.access(), item);
                sent += 1;
                // Publish slowly enough that the leader is killed mid-session.
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            let response = tokio::time::timeout(TIMEOUT, rx.recv()).await;
            let (tag, outcome) = response.expect("an outcome in time").expect("an outcome");
            assert_eq!(tag, completed, "responses arrive in order");
            completed += 1;
            match outcome {
                Ok(ItemOutcome::Stored(stored)) if first_failure.is_none() => sequences.push(stored.first.get()),
                Ok(ItemOutcome::Rejected(PublishRejection::OutOfOrder { .. } | PublishRejection::UnknownProducer))
                    if first_failure.is_some() => {}
                Err(e) => {
                    println!("producer {producer}, number {tag}: {e}");
                    assert_ne!(e.retry_class(), RetryClass::CannotWork, "{e}");
                    first_failure.get_or_insert(tag);
                }
                Ok(other) => panic!("producer {producer}, number {tag}: {other:?} after {first_failure:?}"),
            }
        }
        if let Some(tag) = first_failure {
            let took = begun.elapsed();
            assert!(took > Duration::from_secs(2), "number {tag} failed after only {took:?}");
        }
    }
    sequences
}

#[tokio::test(flavor = "multi_thread")]
async fn remote_producers_survive_failover_exactly_once_in_order() {
    const COUNT: u64 = 600;
    let (mut cluster, mut planes) = start_cluster().await;
    let leader = cluster.leader(GROUP).await;
    let follower = (leader + 1) % VOTERS as usize;
    let other = (leader + 2) % VOTERS as usize;
    let victim = planes[leader].take().unwrap();
    let at = |at: usize| planes[at].as_ref().unwrap();
    let publishing = async {
        tokio::join!(
            session(at(follower), 1, COUNT),
            session(at(OUTSIDER), 2, COUNT),
            session(at(other), 3, COUNT),
        )
    };
    let reading = async {
        let all = 3 * COUNT as usize;
        tokio::join!(
            at(OUTSIDER).read(Start::Beginning, all),
            at(follower).read(Start::Beginning, all),
        )
    };
    let killing = async {
        tokio::time::sleep(Duration::from_millis(700)).await;
        victim.stop().await;
        cluster.kill(leader).await;
    };
    let (published, (outside, beside), ()) = tokio::join!(publishing, reading, killing);
    assert_eq!(
        outside.len(),
        3 * COUNT as usize,
        "every message is stored exactly once"
    );
    assert_eq!(outside, beside);
    for ((sequence, _), n) in outside.iter().zip(1..) {
        assert_eq!(*sequence, n, "sequences are dense");
    }
    for (sequences, producer) in [published.0, published.1, published.2].iter().zip(1..) {
        for (sequence, n) in sequences.iter().zip(1..) {
            let (found, payload) = &outside[*sequence as usize - 1];
            assert_eq!((*found, payload), (*sequence, &text(producer * 10_000 + n)));
        }
        assert!(sequences.is_sorted(), "producer {producer} lost its order");
    }
    shutdown(cluster, planes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn publish_without_quorum_is_rejected_on_every_node() {
    let (mut cluster, mut planes) = start_cluster().await;
    for at in [0, OUTSIDER] {
        planes[at].as_ref().unwrap().publish(at as u64).await;
    }
    let leader = cluster.leader(GROUP).await;
    let survivor = (leader + 1) % VOTERS as usize;
    for at in [leader, (leader + 2) % VOTERS as usize] {
        planes[at].take().unwrap().stop().await;
        cluster.kill(at).await;
    }
    for at in [survivor, OUTSIDER] {
        let plane = planes[at].as_ref().unwrap();
        let begun = Instant::now();
        loop {
            let error = plane.publish_once(7, None).await.unwrap_err();
            // Retry, because a publish may still have been in flight to the dead leader.
            if error.retry_class() == RetryClass::DidNotHappen
                && let PublishError::NoQuorum { reach, .. } = error
            {
                assert_eq!((reach.live, reach.needed, reach.replicas), (1, 2, 3));
                break;
            }
            assert!(begun.elapsed() < TIMEOUT, "{error}");
        }
        let access = plane.broker.shard(&plane.stream(), 0).unwrap();
        let (stream, first) = (plane.stream(), MessageSelector::Sequence(Sequence::FIRST));
        let read = plane
            .broker
            .point_reads()
            .get(&stream, &access, first, Consistency::Linearizable)
            .await;
        assert_eq!(read.unwrap_err().retry_class(), RetryClass::DidNotHappen);
    }
    // One node returns, which restores the quorum.
    cluster.restart(leader, GROUP).await;
    planes[leader] = Some(DataPlane::start(cluster.node(leader)));
    for at in [survivor, OUTSIDER, leader] {
        planes[at].as_ref().unwrap().publish(50 + at as u64).await;
    }
    let all = planes[OUTSIDER].as_ref().unwrap().read(Start::Beginning, 5).await;
    assert_eq!(all.len(), 5, "{all:?}");
    shutdown(cluster, planes).await;
}

/// Publishes a message with a producer stamp, and retries until the shard responds.
async fn numbered(plane: &DataPlane, producer_id: u64, sequence: u64, n: u64) -> ItemOutcome {
    let begun = Instant::now();
    loop {
        let (tx, mut rx) = mpsc::channel(1);
        plane.submit_numbered(producer_id, sequence, n, tx);
        let response = tokio::time::timeout(TIMEOUT, rx.recv()).await;
        match response.expect("an outcome in time").expect("an outcome").1 {
            Ok(outcome) => return outcome,
            Err(e) => {
                assert_ne!(e.retry_class(), RetryClass::CannotWork, "{e}");
                assert!(begun.elapsed() < TIMEOUT, "{e}");
            }
        }
    }
}

/// A session ends with batches in flight, and the next session resumes from the sequence number that the server
/// reports. That number is final: the new session's messages are stored and its acks refer to them. A batch whose
/// session had already ended is not stored.
#[tokio::test(flavor = "multi_thread")]
async fn producer_resumes_after_in_flight_batches() {
    const IN_FLIGHT: u64 = 5;
    let (cluster, planes) = start_cluster().await;
    let leader = cluster.leader(GROUP).await;
    let mut acked = Vec::new();
    let mut never = Vec::new();
    let mut n = 0;
    for (producer, at) in [(1, leader), (2, (leader + 1) % VOTERS as usize), (3, OUTSIDER)] {
        let plane = planes[at].as_ref().unwrap();
        let mut used = 0;
        for round in 0..12 {
            let (tx, rx) = mpsc::channel(IN_FLIGHT as usize);
            let session = (round % 3 != 0).then_some(rx);
            if session.is_none() {
                never.extend((1..=IN_FLIGHT).map(|left| text(n + left)));
            }
            for left in 1..=IN_FLIGHT {
                plane.submit_numbered(producer, used + left, n + left, tx.clone());
            }
            n += IN_FLIGHT;
            tokio::time::sleep(Duration::from_micros(300 * (round % 4))).await;
            drop(session);
            let reported = plane.last_number(producer).await;
            assert!((used..=used + IN_FLIGHT).contains(&reported), "{reported} after {used}");
            n += 1;
            match numbered(plane, producer, reported + 1, n).await {
                ItemOutcome::Stored(stored) => acked.push((stored.first.get(), text(n))),
                other @ (ItemOutcome::AllDuplicates(_) | ItemOutcome::Rejected(_)) => panic!("{other:?}"),
            }
            used = reported + 1;
        }
    }
    let plane = planes[OUTSIDER].as_ref().unwrap();
    let access = plane.access();
    retry_read(|| plane.broker.replicas().barrier(&access)).await.unwrap();
    let stored = access.positions().tail.get() - 1;
    let all = plane.read(Start::Beginning, stored as usize).await;
    for (sequence, payload) in acked {
        assert_eq!(all[sequence as usize - 1], (sequence, payload));
    }
    for payload in never {
        assert!(all.iter().all(|(_, stored)| *stored != payload), "{payload} is stored");
    }
    shutdown(cluster, planes).await;
}

/// A dedicated group is deleted with its stream, so no leader is left to reject the purge.
#[tokio::test(flavor = "multi_thread")]
async fn purge_of_removed_stream_reports_removal() {
    let (cluster, planes) = start_cluster().await;
    let plane = planes[OUTSIDER].as_ref().unwrap();
    let access = plane.access();
    let forgotten = [
        MetaChange::StreamForgotten(plane.stream().id),
        MetaChange::GroupForgotten(GROUP),
    ];
    plane.broker.view().changed(&forgotten);
    let purge = pb::Purge {
        shard_id: access.place.shard.get(),
        ..pb::Purge::default()
    };
    let result = plane.broker.purger().purge_at_leader(&access, purge).await;
    assert_matches!(result, Err(PublishError::Removed));
    shutdown(cluster, planes).await;
}

// With one thread, all shards queue their batches before the publish loop runs.
#[tokio::test]
async fn shards_share_a_forwarded_call_and_keep_their_outcomes() {
    let mut cluster = TestCluster::new(2, Settings::default()).await;
    cluster.bootstrap(GROUP, 1).await;
    let planes: Vec<_> = cluster.running().map(|node| Some(DataPlane::start(node))).collect();
    let plane = planes[1].as_ref().unwrap();
    let shard = mainstem::model::ShardId::new;
    for id in 1..=6 {
        cluster.propose(GROUP, create_shard(shard(id))).await;
        for n in 1..id {
            cluster.propose(GROUP, publish(shard(id), n, 10)).await;
        }
    }
    plane.publish(0).await;
    let last_index = || cluster.node(0).group(GROUP).log().last().unwrap().index;
    let (before, (tx, mut rx)) = (last_index(), mpsc::channel(6));
    for id in 1..=6 {
        let mut access = plane.access();
        access.place.shard = shard(id);
        plane
            .broker
            .publishes()
            .submit(&access, plane.item(batch(id), id, tx.clone()));
    }
    for _ in 1..=6 {
        let (id, outcome) = rx.recv().await.unwrap();
        assert_matches!(&outcome, Ok(ItemOutcome::Stored(stored)) if stored.first.get() == id);
    }
    assert_eq!(last_index(), before + 1);
    shutdown(cluster, planes).await;
}
