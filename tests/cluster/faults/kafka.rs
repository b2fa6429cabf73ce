//! Kafka load for fault schedules: idempotent producers, and a group of three.
//!
//! The value of each record is its expected offset, so any loss, duplicate or reordering is visible to any reader.

use std::io::Result;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::SeqCst};
use std::time::Duration;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestTopic;
use kafka_protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use kafka_protocol::messages::{
    FindCoordinatorRequest, HeartbeatRequest, JoinGroupRequest, OffsetCommitRequest, OffsetFetchRequest,
    SyncGroupRequest,
};
use kafka_protocol::protocol::StrBytes;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::harness::kafka::{Connection, check, record, text};
use crate::harness::{Cluster, Node, Options, until};

/// The name of the topic and of the group.
pub const NAME: &str = "topic";
const PARTITIONS: usize = 3;
const BATCH_RECORDS: i64 = 2;
const IN_FLIGHT: i64 = 3;
const PAUSE: Duration = Duration::from_millis(400);

#[derive(Default)]
struct Progress {
    ports_files: Vec<PathBuf>,
    acked: [AtomicI64; PARTITIONS],
    read: [AtomicI64; PARTITIONS],
    committed: [AtomicI64; PARTITIONS],
}

pub struct KafkaLoad {
    progress: Arc<Progress>,
    tasks: JoinSet<()>,
}

impl KafkaLoad {
    pub async fn start(cluster: &Cluster) -> Self {
        let api = cluster[0].api().await;
        until("the topic exists", async || {
            cluster[0].cli_output(&format!(
                "stream create {NAME} --replicas 3 --shards {PARTITIONS} --explicit-shards"
            ));
            api.stream(NAME).await.is_ok()
        })
        .await;
        let progress = Arc::new(Progress {
            ports_files: cluster.nodes.iter().map(|node| node.ports_file()).collect(),
            ..Default::default()
        });
        let mut tasks = JoinSet::new();
        for (index, is_producer) in (0..PARTITIONS).flat_map(|index| [(index, true), (index, false)]) {
            let (progress, mut member) = (progress.clone(), StrBytes::new());
            tasks.spawn(async move {
                for file in progress.ports_files.iter().cycle().skip(index) {
                    let _ = match Connection::to_node(file).await {
                        Ok(node) if is_producer => progress.produce(node, index).await,
                        Ok(node) => progress.consume(node, &mut member).await,
                        Err(error) => Err(error),
                    };
                    sleep(PAUSE).await;
                }
            });
        }
        let mut load = Self { progress, tasks };
        load.await_progress().await;
        load
    }

    /// Waits until the group has committed new records in every partition.
    pub async fn await_progress(&mut self) {
        for (acked, committed) in self
            .progress
            .acked
            .each_ref()
            .map(|acked| acked.load(SeqCst))
            .into_iter()
            .zip(&self.progress.committed)
        {
            until("the Kafka group commits new records", async || {
                self.tasks.try_join_next().transpose().unwrap();
                committed.load(SeqCst) > acked
            })
            .await;
        }
    }

    pub async fn finish(mut self) {
        self.await_progress().await;
    }
}

impl Progress {
    async fn produce(&self, mut node: Connection, partition: usize) -> Result<()> {
        loop {
            let starts = (0..IN_FLIGHT)
                .map(|batch| self.acked[partition].load(SeqCst) + batch * BATCH_RECORDS)
                .collect::<Vec<_>>();
            for &first in &starts {
                let records = Vec::from_iter(
                    (first..first + BATCH_RECORDS).map(|offset| record(1, offset as i32, offset.to_string())),
                );
                node.produce(NAME, partition as i32, &records).await?;
            }
            for first in starts {
                assert_eq!(node.ack().await?, first, "partition {partition}");
            }
            self.acked[partition].fetch_add(IN_FLIGHT * BATCH_RECORDS, SeqCst);
            sleep(PAUSE).await;
        }
    }

    /// Takes part in one generation of the group. An assignment has one byte per partition.
    async fn consume(&self, mut node: Connection, member: &mut StrBytes) -> Result<()> {
        let found = node
            .call(3, FindCoordinatorRequest::default().with_key(text(NAME)))
            .await?;
        check(found.error_code)?;
        let mut coordinator = Connection::open(&format!("{}:{}", found.host, found.port)).await?;
        let mut join = JoinGroupRequest::default()
            .with_group_id(text(NAME))
            .with_member_id(member.clone())
            .with_protocol_type(text("test"));
        (join.session_timeout_ms, join.protocols) =
            (5_000, vec![JoinGroupRequestProtocol::default().with_name(text("test"))]);
        let joined = coordinator.call(9, join).await?;
        *member = if joined.error_code == ResponseError::UnknownMemberId.code() {
            StrBytes::new()
        } else {
            joined.member_id
        };
        check(joined.error_code)?;
        let mut sync = SyncGroupRequest::default()
            .with_group_id(text(NAME))
            .with_member_id(member.clone())
            .with_generation_id(joined.generation_id);
        for (index, other) in (0..).zip(&joined.members) {
            let partitions = (index..PARTITIONS as u8).step_by(joined.members.len()).collect();
            sync.assignments.push(
                SyncGroupRequestAssignment::default()
                    .with_member_id(other.member_id.clone())
                    .with_assignment(partitions),
            );
        }
        let synced = coordinator.call(5, sync).await?;
        check(synced.error_code)?;
        loop {
            for partition in synced.assignment.iter().map(|index| i32::from(*index)) {
                let (read, committed) = (&self.read[partition as usize], &self.committed[partition as usize]);
                let (before, topic) = (
                    committed.load(SeqCst),
                    OffsetFetchRequestTopic::default()
                        .with_name(text(NAME))
                        .with_partition_indexes(vec![partition]),
                );
                let stored = coordinator
                    .call(
                        7,
                        OffsetFetchRequest::default()
                            .with_group_id(text(NAME))
                            .with_topics(Some(vec![topic])),
                    )
                    .await?;
                check(stored.error_code)?;
                let mut offset = stored.topics[0].partitions[0].committed_offset.max(0);
                // A delayed commit can move the offset back, but it must never be lost or skip records.
                assert!(
                    (before.min(1)..=read.load(SeqCst)).contains(&offset),
                    "offset {offset} after {before}"
                );
                for (expected, record) in (offset..).zip(node.fetch(NAME, partition, &mut offset).await?) {
                    assert_eq!(
                        (record.offset, record.value),
                        (expected, Some(expected.to_string().into()))
                    );
                    read.fetch_max(expected + 1, SeqCst);
                }
                if offset == 0 {
                    continue;
                }
                let position = OffsetCommitRequestPartition::default()
                    .with_partition_index(partition)
                    .with_committed_offset(offset);
                let mut commit = OffsetCommitRequest::default()
                    .with_group_id(text(NAME))
                    .with_member_id(member.clone())
                    .with_generation_id_or_member_epoch(joined.generation_id);
                commit.topics.push(
                    OffsetCommitRequestTopic::default()
                        .with_name(text(NAME))
                        .with_partitions(vec![position]),
                );
                check(coordinator.call(8, commit).await?.topics[0].partitions[0].error_code)?;
                committed.fetch_max(offset, SeqCst);
            }
            sleep(PAUSE).await;
            let heartbeat = HeartbeatRequest::default()
                .with_group_id(text(NAME))
                .with_member_id(member.clone())
                .with_generation_id(joined.generation_id);
            check(coordinator.call(4, heartbeat).await?.error_code)?;
        }
    }
}

#[tokio::test]
async fn unknown_producer_continues_only_with_a_retry() {
    let node = Node::start(Options::plain().flag("--kafka-listen", "127.0.0.1:0")).await;
    node.cli_output(&format!("stream create {NAME}"));
    let mut connection = Connection::to_node(&node.ports_file()).await.unwrap();
    for (sequence, expected) in [(7, None), (8, None), (7, Some(0)), (8, Some(1)), (7, Some(0))] {
        connection.produce(NAME, 0, &[record(1, sequence, "v")]).await.unwrap();
        assert_eq!(connection.ack().await.ok(), expected, "sequence {sequence}");
    }
}
