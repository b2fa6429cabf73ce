//! The work of the Kafka group coordinator follows the members and their topics.

use futures_util::future::join_all;
use kafka_protocol::messages::ConsumerGroupHeartbeatRequest;
use kafka_protocol::messages::consumer_group_heartbeat_request::TopicPartitions;
use mainstem::wire::v1;

use crate::harness::kafka::{Connection, check, text};
use crate::harness::{Node, Options, until};

/// A member of a group with `group.protocol=consumer`, which accepts each assignment immediately.
struct Member {
    connection: Connection,
    request: ConsumerGroupHeartbeatRequest,
}

impl Member {
    async fn new(node: &Node, id: usize, pattern: &str) -> Self {
        let request = ConsumerGroupHeartbeatRequest::default()
            .with_group_id(text("group"))
            .with_member_id(text(&format!("member-{id}")))
            .with_rebalance_timeout_ms(60_000)
            .with_subscribed_topic_regex(Some(text(pattern)))
            .with_topic_partitions(Some(Vec::new()));
        let connection = Connection::to_node(&node.ports_file()).await.unwrap();
        Self { connection, request }
    }

    /// Sends a heartbeat, and returns the number of assigned partitions.
    async fn heartbeat(&mut self) -> usize {
        let response = self.connection.call(1, self.request.clone()).await.unwrap();
        check(response.error_code).unwrap();
        let topics = response.assignment.unwrap().topic_partitions.into_iter();
        let owned = Vec::from_iter(topics.map(|topic| {
            TopicPartitions::default()
                .with_topic_id(topic.topic_id)
                .with_partitions(topic.partitions)
        }));
        let count = owned.iter().map(|topic| topic.partitions.len()).sum();
        self.request.member_epoch = response.member_epoch;
        self.request.topic_partitions = Some(owned);
        count
    }
}

async fn start() -> Node {
    let node = Node::start(Options::plain().flag("--kafka-listen", "127.0.0.1:0")).await;
    let mut connection = Connection::to_node(&node.ports_file()).await.unwrap();
    let request = kafka_protocol::messages::FindCoordinatorRequest::default().with_key(text("group"));
    let has_coordinator = async || connection.call(1, request.clone()).await.unwrap().error_code == 0;
    until("the node coordinates groups", has_coordinator).await;
    node
}

#[tokio::test(flavor = "multi_thread")]
async fn members_that_start_together_share_their_writes() {
    const MEMBERS: usize = 60;
    let node = start().await;
    let api = node.api().await;
    api.create_simple("orders", MEMBERS as u32).await;
    let mut members = join_all((0..MEMBERS).map(|id| Member::new(&node, id, "orders"))).await;
    let is_balanced = async || join_all(members.iter_mut().map(Member::heartbeat)).await == [1; MEMBERS];
    until("each member has one partition", is_balanced).await;

    let request = v1::GetStreamRequest {
        namespace: "mainstem.system".into(),
        name: "kafka-groups".into(),
    };
    let groups = api
        .streams()
        .get_stream(request)
        .await
        .unwrap()
        .into_inner()
        .stream
        .unwrap();
    let writes = groups.shards[0].tail - groups.spec.unwrap().first_sequence;
    // Each member changes the group at least twice.
    assert!(writes < MEMBERS as u64 * 3 / 2, "{writes} writes");
}

#[tokio::test(flavor = "multi_thread")]
async fn assignment_is_repeated_after_a_lost_response() {
    let node = start().await;
    node.api().await.create_simple("orders", 2).await;
    let mut member = Member::new(&node, 0, "orders").await;
    member.heartbeat().await;
    // This is all that librdkafka sends after a time-out.
    member.request.rebalance_timeout_ms = -1;
    member.request.subscribed_topic_regex = None;
    member.request.topic_partitions = None;
    assert_eq!(member.heartbeat().await, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn pattern_follows_new_and_removed_topics() {
    let node = start().await;
    let api = node.api().await;
    api.create_simple("orders_eu", 1).await;
    let mut member = Member::new(&node, 0, "orders_.*").await;
    assert_eq!(member.heartbeat().await, 1);
    api.create_simple("other", 4).await;
    api.create_simple("orders_us", 2).await;
    until("the new topic is assigned", async || member.heartbeat().await == 3).await;
    node.cli_output("stream rm orders_eu --now --yes");
    until("the removed topic is revoked", async || member.heartbeat().await == 2).await;
}
