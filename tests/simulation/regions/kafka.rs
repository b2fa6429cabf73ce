//! An idempotent Kafka producer per partition, and a classic group of two members, on a topic that gains a partition.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use bytes::{BufMut as _, Bytes, BytesMut};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestTopic;
use kafka_protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use kafka_protocol::messages::{
    ConsumerProtocolSubscription, FindCoordinatorRequest, HeartbeatRequest, JoinGroupRequest, OffsetCommitRequest,
    OffsetFetchRequest, SyncGroupRequest,
};
use kafka_protocol::protocol::{Encodable as _, StrBytes};
use mainstem::client::proto;
use mainstem_harness::kafka::{Connection, check, record, text};
use parking_lot::Mutex;

use super::api::Api;
use super::checks::eventually;
use super::node::KAFKA_PORT;
use super::sessions::Clients;
use super::world::World;
use crate::env::sockets::address;
use crate::invariants::{Verdict, violation};

const OFFSETS: &str = "a Kafka producer's records are stored once and in order";
const COMMITS: &str = "a confirmed commit is never undone";
const PROCESSED: &str = "a Kafka group processes every record";
const TOPIC: &str = "topic";
const GROUP: &str = "group";
const PARTITIONS: usize = 2;

/// A commit: the number of its assignment, and its offset. Later commits of a partition compare higher.
type Commit = (u64, i64);

#[derive(Default)]
struct Partition {
    /// The number of acknowledged records.
    acked: i64,
    processed: BTreeSet<i64>,
    /// The highest confirmed commit.
    confirmed: Commit,
}

#[derive(Default)]
struct Seen {
    /// The partitions that the topic is known to have.
    partitions: Vec<Partition>,
    /// The number of assignments that group leaders have computed.
    assignments: u64,
}

#[derive(Clone)]
struct Kafka {
    api: Api,
    clients: Clients,
    seen: Arc<Mutex<Seen>>,
}

/// A member of one generation.
struct Member {
    coordinator: Connection,
    id: StrBytes,
    generation: i32,
    assignment: u64,
    /// The next offset of each assigned partition.
    positions: BTreeMap<usize, i64>,
}

impl World {
    pub fn use_kafka_with_faults(&mut self, clients: &Clients) -> Verdict {
        let kafka = Kafka {
            api: self.api.clone(),
            clients: clients.clone(),
            seen: Arc::default(),
        };
        let producers = [0, 1].map(|partition| self.spawn_client(kafka.clone().produce(partition)));
        for _ in 0..2 {
            self.spawn_client(kafka.clone().consume());
        }
        self.run_until("first commit", || kafka.has_commit())?;
        self.inject_faults(self.scenario.chaos)?;
        self.api.history().is_quiet = true;
        self.heal();
        self.run_until("last records", || producers.iter().all(|task| task.is_finished()))?;
        self.complete("check of the topic", async move { eventually(|| kafka.check()).await })
    }
}

fn value(partition: usize, offset: i64) -> String {
    format!("{partition} {offset}")
}

fn subscription() -> Bytes {
    let mut bytes = BytesMut::new();
    bytes.put_i16(0);
    let subscription = ConsumerProtocolSubscription::default().with_topics(vec![text(TOPIC)]);
    subscription.encode(&mut bytes, 0).unwrap();
    bytes.freeze()
}

impl Kafka {
    fn has_commit(&self) -> bool {
        self.seen.lock().partitions.iter().any(|one| one.confirmed.1 > 0)
    }

    fn fail(&self, invariant: &'static str, what: String) {
        self.api.history().violation.get_or_insert(violation(invariant, what));
    }

    async fn connect(&self) -> io::Result<Connection> {
        let node = 1 + self.api.random(self.api.scenario.nodes[0] as u64) as usize;
        Connection::open(&address(node, KAFKA_PORT).to_string()).await
    }

    /// Creates the topic, or adds the partition during the faults.
    async fn add_partition(&self, partition: usize) -> Verdict {
        let client = self.clients.client()?;
        let spec = proto::StreamSpec {
            name: TOPIC.into(),
            replicas: 3,
            shards: partition as u32 + 1,
            explicit_shards: true,
            ..Default::default()
        };
        while self.seen.lock().partitions.len() < partition {
            self.api.pause(15_000).await;
        }
        eventually(|| async {
            if partition == 0 {
                client.create_stream(spec.clone()).await?;
            } else {
                client.update_stream(spec.clone(), vec!["shards".into()], None).await?;
            }
            Ok(())
        })
        .await?;
        self.seen.lock().partitions.push(Partition::default());
        Ok(())
    }

    /// Each batch has one record, so a record's offset must equal its producer's sequence.
    async fn produce(self, partition: usize) -> Verdict {
        self.add_partition(partition).await?;
        let mut sent = 0;
        while let Err(error) = self.produce_on_one_connection(partition, &mut sent).await {
            self.api
                .note(format!("the producer of partition {partition} reconnects: {error}"));
            self.api.pause(300).await;
        }
        self.api.history().count("Kafka records", sent as u64);
        Ok(())
    }

    /// Sends the unacknowledged batches again, followed by new ones, with up to five in flight.
    async fn produce_on_one_connection(&self, partition: usize, sent: &mut i64) -> io::Result<()> {
        let mut connection = self.connect().await?;
        loop {
            let acked = self.seen.lock().partitions[partition].acked;
            if !self.api.is_quiet() || acked == 0 {
                *sent = (*sent).max(acked + 1 + self.api.random(5) as i64);
            } else if acked == *sent {
                return Ok(());
            }
            for sequence in acked..*sent {
                let batch = [record(
                    1 + partition as i64,
                    sequence as i32,
                    value(partition, sequence),
                )];
                connection.produce(TOPIC, partition as i32, &batch).await?;
            }
            for sequence in acked..*sent {
                let offset = connection.ack().await?;
                if offset != sequence {
                    self.fail(OFFSETS, format!("record {sequence} has offset {offset}"));
                }
                self.seen.lock().partitions[partition].acked += 1;
            }
            self.api.pause(500).await;
        }
    }

    async fn consume(self) -> Verdict {
        loop {
            let Err(error) = self.consume_as_new_member().await;
            self.api.note(format!("a member leaves: {error}"));
            self.api.pause(500).await;
        }
    }

    /// Keeps its member ID only across rebalances, so that no commit is in flight when it sends the next one.
    async fn consume_as_new_member(&self) -> io::Result<!> {
        let request = FindCoordinatorRequest::default().with_key(text(GROUP));
        let found = self.connect().await?.call(3, request).await?;
        check(found.error_code)?;
        let mut member = Member {
            coordinator: Connection::open(&format!("{}:{}", found.host, found.port)).await?,
            id: StrBytes::default(),
            generation: 0,
            assignment: 0,
            positions: BTreeMap::new(),
        };
        let mut broker = self.connect().await?;
        loop {
            let partitions = self.seen.lock().partitions.len();
            self.join(&mut member).await?;
            while partitions == self.seen.lock().partitions.len() && member.heartbeat().await? {
                for partition in Vec::from_iter(member.positions.keys().copied()) {
                    self.process(&mut member, &mut broker, partition).await?;
                }
                self.api.pause(400).await;
            }
        }
    }

    async fn join(&self, member: &mut Member) -> io::Result<()> {
        let protocol = JoinGroupRequestProtocol::default()
            .with_name(text("range"))
            .with_metadata(subscription());
        let request = JoinGroupRequest::default()
            .with_group_id(text(GROUP))
            .with_member_id(member.id.clone())
            .with_session_timeout_ms(3_000)
            .with_rebalance_timeout_ms(4_000)
            .with_protocol_type(text("consumer"))
            .with_protocols(vec![protocol]);
        let joined = member.coordinator.call(3, request).await?;
        check(joined.error_code)?;
        (member.id, member.generation) = (joined.member_id, joined.generation_id);
        let request = SyncGroupRequest::default()
            .with_group_id(text(GROUP))
            .with_member_id(member.id.clone())
            .with_generation_id(member.generation)
            .with_assignments(self.assign(Vec::from_iter(joined.members.into_iter().map(|one| one.member_id))));
        let synced = member.coordinator.call(3, request).await?;
        check(synced.error_code)?;
        let (assignment, partitions): (u64, Vec<usize>) = serde_json::from_slice(&synced.assignment)?;
        (member.assignment, member.positions) = (assignment, BTreeMap::new());
        for partition in partitions {
            let confirmed = self.seen.lock().partitions[partition].confirmed;
            let found = member.committed(partition).await?;
            if found < confirmed {
                self.fail(
                    COMMITS,
                    format!("partition {partition} has {found:?} after {confirmed:?}"),
                );
            }
            member.positions.insert(partition, found.1);
        }
        self.api.count("Kafka rebalances");
        Ok(())
    }

    /// Only the group's leader receives `members`.
    fn assign(&self, members: Vec<StrBytes>) -> Vec<SyncGroupRequestAssignment> {
        let mut seen = self.seen.lock();
        seen.assignments += 1;
        let assignment = |(index, id): (usize, &StrBytes)| {
            let partitions = Vec::from_iter((index..seen.partitions.len()).step_by(members.len()));
            SyncGroupRequestAssignment::default()
                .with_member_id(id.clone())
                .with_assignment(serde_json::to_vec(&(seen.assignments, partitions)).unwrap().into())
        };
        members.iter().enumerate().map(assignment).collect()
    }

    async fn process(&self, member: &mut Member, broker: &mut Connection, partition: usize) -> io::Result<()> {
        let first = member.positions[&partition];
        let mut next = first;
        for (expected, record) in (first..).zip(broker.fetch(TOPIC, partition as i32, &mut next).await?) {
            if record.offset != expected || record.value != Some(value(partition, expected).into()) {
                self.fail(OFFSETS, format!("offset {expected} has {record:?}"));
            }
            self.seen.lock().partitions[partition].processed.insert(expected);
        }
        member.positions.insert(partition, next);
        member.commit(partition, next).await?;
        let confirmed = &mut self.seen.lock().partitions[partition].confirmed;
        *confirmed = (member.assignment, next).max(*confirmed);
        Ok(())
    }

    async fn check(&self) -> Verdict {
        for partition in 0..PARTITIONS {
            let stored = async { self.connect().await?.read_all(TOPIC, partition as i32).await };
            let stored = stored.await.map_err(|error| violation(OFFSETS, error.to_string()))?;
            let seen = &self.seen.lock().partitions[partition];
            let expected = (0..seen.acked).map(|offset| Some(Bytes::from(value(partition, offset))));
            if !stored.into_iter().map(|record| record.value).eq(expected) {
                return Err(violation(OFFSETS, format!("partition {partition} has other records")));
            }
            if seen.processed.len() as i64 != seen.acked || seen.confirmed.1 != seen.acked {
                let (processed, acked) = (seen.processed.len(), seen.acked);
                return Err(violation(
                    PROCESSED,
                    format!("{processed} of {acked} in partition {partition}"),
                ));
            }
        }
        Ok(())
    }
}

impl Member {
    /// Returns `false` if the group is rebalancing.
    async fn heartbeat(&mut self) -> io::Result<bool> {
        let request = HeartbeatRequest::default()
            .with_group_id(text(GROUP))
            .with_member_id(self.id.clone())
            .with_generation_id(self.generation);
        match self.coordinator.call(3, request).await?.error_code {
            code if code == ResponseError::RebalanceInProgress.code() => Ok(false),
            code => check(code).map(|()| true),
        }
    }

    async fn commit(&mut self, partition: usize, offset: i64) -> io::Result<()> {
        let partition = OffsetCommitRequestPartition::default()
            .with_partition_index(partition as i32)
            .with_committed_offset(offset)
            .with_committed_metadata(Some(text(&self.assignment.to_string())));
        let topic = OffsetCommitRequestTopic::default()
            .with_name(text(TOPIC))
            .with_partitions(vec![partition]);
        let request = OffsetCommitRequest::default()
            .with_group_id(text(GROUP))
            .with_member_id(self.id.clone())
            .with_generation_id_or_member_epoch(self.generation)
            .with_topics(vec![topic]);
        check(self.coordinator.call(7, request).await?.topics[0].partitions[0].error_code)
    }

    async fn committed(&mut self, partition: usize) -> io::Result<Commit> {
        let topic = OffsetFetchRequestTopic::default()
            .with_name(text(TOPIC))
            .with_partition_indexes(vec![partition as i32]);
        let request = OffsetFetchRequest::default()
            .with_group_id(text(GROUP))
            .with_topics(Some(vec![topic]));
        let response = self.coordinator.call(5, request).await?;
        check(response.error_code)?;
        let found = &response.topics[0].partitions[0];
        check(found.error_code)?;
        let assignment = found.metadata.as_deref().and_then(|number| number.parse().ok());
        Ok((assignment.unwrap_or(0), found.committed_offset.max(0)))
    }
}
