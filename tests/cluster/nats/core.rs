//! Core NATS across the nodes of a cluster.

use std::collections::BTreeSet;

use async_nats::RequestErrorKind;
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::select_all;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::{address, config, connect, jetstream, next, start_cluster, start_node, wait_for_route};
use crate::harness::until;

#[tokio::test(flavor = "multi_thread")]
async fn each_message_reaches_one_member_of_a_queue_group() {
    let cluster = start_cluster().await;
    let clients = join_all(cluster.nodes.iter().map(connect)).await;
    let (mut members, mut plain) = (Vec::new(), clients[2].subscribe("jobs.*").await.unwrap());
    for (node, filter) in ["jobs.*", "jobs.>", "jobs.a"].into_iter().enumerate() {
        let member = clients[node].queue_subscribe(filter, "workers".into()).await.unwrap();
        members.push(member.map(move |message| (node, message.payload)));
        wait_for_route(&clients[0], &clients[node]).await;
    }
    let (mut members, mut nodes) = (select_all(members), BTreeSet::new());
    for number in 0..200 {
        let payload = Bytes::from(number.to_string());
        clients[0].publish("jobs.a", payload.clone()).await.unwrap();
        let (node, received) = next(&mut members).await;
        assert_eq!([&received, &next(&mut plain).await.payload], [&payload; 2]);
        nodes.insert(node);
    }
    assert_eq!(nodes.len(), 3);
    assert_eq!(
        clients[1].request("jobs", "".into()).await.unwrap_err().kind(),
        RequestErrorKind::NoResponders
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_move_to_discovered_nodes_after_a_kill_and_a_shutdown() {
    let mut cluster = start_cluster().await;
    until("all routes are up", async || {
        connect(&cluster[0]).await.server_info().connect_urls.len() == 3
    })
    .await;
    let client = connect(&cluster[0]).await;
    let mut messages = client.subscribe("news").await.unwrap();
    let node_of = |ports: &[u16]| {
        ports
            .iter()
            .position(|port| *port == client.server_info().port)
            .unwrap()
    };
    let ports: Vec<_> = join_all(cluster.nodes.iter().map(connect))
        .await
        .iter()
        .map(|other| other.server_info().port)
        .collect();
    cluster.kill(0).await;
    until("the client has reconnected", async || node_of(&ports) != 0).await;
    let second = node_of(&ports);
    cluster[second].term();
    assert!(cluster[second].wait_exit().await.success());
    let publisher = connect(&cluster[3 - second]).await;
    wait_for_route(&publisher, &client).await;
    publisher.publish("news", "hello".into()).await.unwrap();
    assert_eq!(next(&mut messages).await.payload, "hello");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flood_disconnects_only_the_subscriber_that_does_not_read() {
    let mut cluster = start_cluster().await;
    let context = jetstream(&cluster[0]).await;
    context.create_stream(config("s", 3)).await.unwrap();
    cluster.wait().settled().await;
    let term = async || cluster[0].api().await.stream("s").await.unwrap().shards[0].term;
    let (term_before, clients) = (term().await, join_all(cluster.nodes.iter().map(connect)).await);
    let mut stuck = TcpStream::connect(address(&cluster[1].ports_file()).unwrap())
        .await
        .unwrap();
    stuck.write_all(b"CONNECT {}\r\nSUB flood.* 1\r\n").await.unwrap();
    let payload = Bytes::from(vec![0; 16 << 10]);
    let floods = (0..3).map(async |node| {
        let (publisher, subscriber, subject) = (&clients[node], &clients[(node + 1) % 3], format!("flood.{node}"));
        let mut messages = subscriber.subscribe(subject.clone()).await.unwrap();
        wait_for_route(publisher, subscriber).await;
        for _ in 0..24 {
            for _ in 0..512 {
                publisher.publish(subject.clone(), payload.clone()).await.unwrap();
            }
            context.publish("s.a", "".into()).await.unwrap().await.unwrap();
            for _ in 0..512 {
                next(&mut messages).await;
            }
        }
    });
    join_all(floods).await;
    assert_eq!(term().await, term_before);
    for (index, node) in cluster.nodes.iter().enumerate() {
        assert_eq!(
            node.metric("mainstem_nats_slow_consumers_total").await,
            f64::from(index == 1)
        );
        // 576 MiB were published.
        assert!(node.memory().0 < 400 << 20, "{:?}", node.memory());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_input_gets_an_error_and_closes_the_connection() {
    let node = start_node().await;
    for (input, error) in [
        ("PUB a 99999999999\r\n".to_owned(), "Maximum Payload Violation"),
        (
            format!("SUB {} 1\r\n", "a".repeat(5_000)),
            "maximum control line exceeded",
        ),
        ("PUB a 1\r\nabc\r\n".to_owned(), "Parser Error"),
        ("CONNECT {\r\n".to_owned(), "Parser Error"),
        ("GET / HTTP/1.1\r\n".to_owned(), "Unknown Protocol Operation"),
    ] {
        let (mut socket, mut output) = (
            TcpStream::connect(address(&node.ports_file()).unwrap()).await.unwrap(),
            String::new(),
        );
        socket.write_all(input.as_bytes()).await.unwrap();
        socket.read_to_string(&mut output).await.unwrap();
        assert!(output.ends_with(&format!("-ERR '{error}'\r\n")), "{output}");
    }
}
