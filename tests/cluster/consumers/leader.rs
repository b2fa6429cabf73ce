//! A consumer opens its session at the stream's leader if it can.

use super::*;

/// Consumes through a follower's address. Checks the node that serves the session, and that no attempt was lost.
async fn consume_from_follower(options: Options, is_leader_reachable: bool) {
    let mut cluster = Cluster::start(3, options).await;
    let admin = client_of(cluster.addresses());
    admin.create_stream(stream(1, 3)).await.unwrap();
    let once = ConsumerSpec {
        max_deliver: 1,
        ack_wait_us: None,
        ..spec("workers")
    };
    admin.create_consumer("jobs", once).await.unwrap();
    publish(&admin, 0..20).await;
    cluster.wait().settled().await;
    let leader = cluster.wait().leader("jobs").await;
    let follower = (leader + 1) % 3;
    let client = client_of(vec![cluster[follower].client_addr()]);
    let mut consumer = client.consumer("jobs", "workers").open().await.unwrap();
    for number in 0..20 {
        assert_eq!(next(&mut consumer).await, (number, 1));
    }
    let serving = if is_leader_reachable { leader } else { follower };
    for node in 0..3 {
        let sessions = async || {
            cluster[node]
                .metric("mainstem_api_open_sessions{kind=\"consume\"}")
                .await
        };
        until("only one node has a session", async || {
            sessions().await == f64::from(node == serving)
        })
        .await;
    }
    consumer.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn session_moves_to_the_leader_without_counting_an_attempt() {
    consume_from_follower(Options::plain(), true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn session_stays_if_the_leader_is_unreachable() {
    // The socket is bound but does not listen, so connections are refused.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let advertised = socket.local_addr().unwrap().to_string();
    consume_from_follower(Options::plain().flag("--advertise-client", &advertised), false).await;
}
