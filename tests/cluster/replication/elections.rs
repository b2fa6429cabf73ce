//! Leader elections and leadership transfers.

use std::time::{Duration, Instant};

use mainstem::client::proto::StreamSpec;
use mainstem::client::{Client, Message};
use mainstem::wire::v1;

use crate::harness::net::Flow;
use crate::harness::{self, Cluster, Options};

/// Lower bound for a timeout-driven election in these clusters. A follower waits for the lease (800 ms) and the minimum
/// election timeout (400 ms), and the last heartbeat is at most 150 ms old when the leader is killed.
const TIMEOUT_ELECTION_MIN: Duration = Duration::from_millis(1_000);

#[tokio::test(flavor = "multi_thread")]
async fn killed_leader_is_replaced_before_its_lease_expires() {
    let mut cluster = Cluster::start(3, Options::plain()).await;
    let mut client = Client::connect(&cluster.addresses().join(",")).await.unwrap();
    let spec = StreamSpec {
        name: "s".into(),
        replicas: 3,
        ..StreamSpec::default()
    };
    client.create_stream(spec).await.unwrap();
    let mut sent = 0;
    // Try several times, because load or a lagging candidate can slow one election. Timeout-driven elections would all
    // be slow.
    let mut taken = Vec::new();
    for _ in 0..4 {
        let publisher = client.publisher("s").open().await.unwrap();
        let mut publish = async || {
            sent += 1;
            let message = Message::new("s.a", format!("{sent}"));
            let ack = publisher.publish(&message).await.unwrap().await.unwrap();
            assert_eq!(ack.sequence, Some(sent), "each message is stored exactly once");
            ack
        };
        let before = publish().await;
        let at = cluster.wait().leader("s").await;
        let begun = Instant::now();
        cluster[at].kill9().await;
        let mut ack = publish().await;
        while ack.term == before.term {
            ack = publish().await;
        }
        taken.push(begun.elapsed());
        publisher.close().await.unwrap();
        cluster[at].launch();
        cluster[at].ready().await;
        // The restarted node listens on a new port.
        client = Client::connect(&cluster.addresses().join(",")).await.unwrap();
        harness::until("all replicas are current again", async || {
            let report = client.cluster_report(None, Vec::new()).await;
            report.is_ok_and(|report| report.problems.is_empty() && report.summary.unwrap().live_nodes == 3)
        })
        .await;
    }
    println!("from kill -9 of a leader to the next acknowledged publish: {taken:?}");
    assert!(taken.iter().any(|taken| *taken < TIMEOUT_ELECTION_MIN), "{taken:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn isolated_leader_does_not_confirm_self_transfer() {
    let mut cluster = Cluster::networked(3, Options::plain()).await;
    cluster.wait().settled().await;
    let meta = cluster[0].api().await.report().await.unwrap().meta.unwrap();
    let leader = meta.leader_node.unwrap();
    let request = v1::StepDownRequest {
        target: Some(v1::step_down_request::Target::GroupId(meta.group_id)),
        to_node: leader.to_string(),
    };
    let api = cluster[leader as usize - 1].api().await;
    harness::until("the node leads", async || {
        let response = api.cluster().step_down(request.clone()).await;
        response.is_ok_and(|response| response.get_ref().to_node == leader)
    })
    .await;
    cluster.isolate(leader as usize - 1, Flow::Held);
    let response = api.cluster().step_down(request).await;
    assert!(response.is_err(), "{response:?}");
}
