//! Tailing readers while replicas move and nodes are partitioned or removed.

use std::time::Duration;

use mainstem::client::proto::{Consistency, StreamSpec};
use mainstem::client::{Client, ClientConfig, Message, ReadEvent, Reader, Start};
use mainstem::wire::v1;

use crate::harness::api::Event;
use crate::harness::net::Flow;
use crate::harness::{Cluster, Options, TIMEOUT, cli, until};

/// Returns a client that uses only this node.
fn client(address: String) -> Client {
    let mut config = ClientConfig::new([address]);
    config.learn_nodes = false;
    Client::new(config).unwrap()
}

async fn create(client: &Client, replicas: u32) {
    let spec = StreamSpec {
        name: "s".into(),
        replicas,
        dedicated: true,
        ..StreamSpec::default()
    };
    client.create_stream(spec).await.unwrap();
}

async fn put(client: &Client, text: &str) {
    let message = Message::new("s", text.to_owned()).with_message_id(text);
    client.publish("s", vec![message], None).await.unwrap();
}

/// Reads until the next `CaughtUp` event and returns the tail.
async fn caught_up(reader: &mut Reader) -> u64 {
    let tail = async {
        loop {
            if let ReadEvent::CaughtUp { tails, .. } = reader.next_event().await.unwrap().unwrap() {
                return tails[0].1;
            }
        }
    };
    tokio::time::timeout(TIMEOUT, tail)
        .await
        .expect("the reader catches up")
}

/// Returns the nodes that host the stream's replicas.
async fn hosts(client: &Client) -> Vec<u64> {
    let report = client.cluster_report(Some("s"), Vec::new()).await.unwrap();
    report.groups[0].replicas.iter().map(|r| r.node_id).collect()
}

/// The same session continues, without a reconnect.
#[tokio::test(flavor = "multi_thread")]
async fn tailing_reader_survives_a_replica_move() {
    let cluster = Cluster::start(3, Options::plain()).await;
    let all = client(cluster[0].client_addr());
    create(&all, 1).await;
    put(&all, "1").await;
    let before = hosts(&all).await;
    let mut at = 0;
    let mut ids = Vec::new();
    for (place, node) in cluster.nodes.iter().enumerate() {
        let id = client(node.client_addr()).server_info().await.unwrap().node_id;
        if before == [id] {
            at = place;
        }
        ids.push(id);
    }
    let api = cluster[at].api().await;
    let open = v1::ReadOpen {
        stream: "s".into(),
        ..v1::ReadOpen::default()
    };
    let mut session = api.read(open).await.unwrap();
    while !matches!(session.next().await.unwrap(), Some(Event::CaughtUp(_))) {}
    let to = (at + 1) % 3;
    let line = format!("shard move s/0 --from node-{} --to node-{}", at + 1, to + 1);
    let server = cluster[at].client_addr();
    let moved = cli(&server, cluster[at].place(), &line).output().unwrap();
    assert!(moved.status.success(), "{}", String::from_utf8_lossy(&moved.stderr));
    until("only the target node has a replica", async || {
        hosts(&all).await == [ids[to]]
    })
    .await;
    put(&all, "2").await;
    let tail = async {
        let mut is_read = false;
        loop {
            match session.next().await.unwrap() {
                Some(Event::Messages(messages)) => is_read |= messages.iter().any(|m| m.sequence == 2),
                Some(Event::CaughtUp(caught)) if is_read => return caught.tails[0].sequence,
                Some(Event::CaughtUp(_) | Event::Heartbeat(_)) => {}
                other => panic!("{other:?}"),
            }
        }
    };
    assert_eq!(
        tokio::time::timeout(TIMEOUT, tail)
            .await
            .expect("the reader catches up"),
        3
    );
}

/// A partitioned node can only report stale tails, so linearizable readers are redirected. Local readers accept stale
/// data and stay.
#[tokio::test(flavor = "multi_thread")]
async fn reader_on_partitioned_node_is_redirected() {
    let mut cluster = Cluster::networked(3, Options::plain()).await;
    let all = client(cluster[0].client_addr());
    create(&all, 3).await;
    put(&all, "1").await;
    cluster.wait().healthy().await;
    let cut = 2;
    let api = cluster[cut].api().await;
    let open = |consistency: Consistency| v1::ReadOpen {
        stream: "s".into(),
        consistency: consistency.into(),
        ..v1::ReadOpen::default()
    };
    let mut follower = api.read(open(Consistency::Linearizable)).await.unwrap();
    let mut local = api.read(open(Consistency::Local)).await.unwrap();
    let credit = v1::ReadCredit {
        messages: 100,
        bytes: 1 << 20,
    };
    let open = v1::ReadOpen {
        credit: Some(credit),
        ..open(Consistency::Linearizable)
    };
    let mut half_closed = api.read_half_closed(open).await.unwrap();
    let learner = Client::new(ClientConfig::new([cluster[cut].client_addr()])).unwrap();
    let mut reader = learner.reader("s").open().await.unwrap();
    assert_eq!(caught_up(&mut reader).await, 2);
    while !matches!(follower.next().await.unwrap(), Some(Event::CaughtUp(_))) {}
    while !matches!(local.next().await.unwrap(), Some(Event::CaughtUp(_))) {}
    while !matches!(half_closed.next().await.unwrap(), Some(Event::CaughtUp(_))) {}

    cluster.isolate(cut, Flow::Held);
    let mut others = vec![cluster[0].client_addr(), cluster[1].client_addr()];
    others.sort();
    for reader in [&mut follower, &mut half_closed] {
        let away = async {
            loop {
                match reader.next().await.unwrap() {
                    Some(Event::GoAway(away)) => return away,
                    Some(Event::Heartbeat(_) | Event::CaughtUp(_)) => {}
                    other => panic!("{other:?}"),
                }
            }
        };
        let away = tokio::time::timeout(Duration::from_secs(60), away).await;
        let mut named = away.expect("the reader receives GoAway").addresses;
        named.sort();
        assert_eq!(named, others);
    }
    // A client that knows other nodes reconnects automatically.
    let publisher = client(others[0].clone());
    put(&publisher, "2").await;
    let next = tokio::time::timeout(TIMEOUT, reader.next())
        .await
        .expect("the reader continues on another node");
    assert_eq!(next.unwrap().unwrap().sequence, 2);
    for _ in 0..2 {
        let event = tokio::time::timeout(TIMEOUT, local.next())
            .await
            .expect("the local reader still receives heartbeats");
        assert!(matches!(event.unwrap(), Some(Event::Heartbeat(_))));
    }
    cluster.reconnect();
}

/// A busy session sends no heartbeats, which would otherwise detect the unreachable leader.
#[tokio::test(flavor = "multi_thread")]
async fn busy_reader_is_redirected_when_a_shard_is_unreachable() {
    let mut cluster = Cluster::networked(3, Options::plain()).await;
    let all = client(cluster[0].client_addr());
    let spec = StreamSpec {
        name: "s".into(),
        subjects: vec!["s.*".into()],
        replicas: 3,
        shards: 2,
        ..StreamSpec::default()
    };
    all.create_stream(spec).await.unwrap();
    let mut subjects = [String::new(), String::new()];
    for n in 0..20 {
        let subject = format!("s.{n}");
        let acks = all.publish("s", vec![Message::new(&subject, "x")], None).await.unwrap();
        subjects[acks[0].shard as usize] = subject;
    }
    cluster.wait().healthy().await;
    for shard in 0..2 {
        let line = format!("shard leader step-down s/{shard} --to {}", cluster[shard].name());
        let mut order = cli(&cluster[0].client_addr(), env!("CARGO_TARGET_TMPDIR"), &line);
        order.output().unwrap();
    }
    let open = v1::ReadOpen {
        stream: "s".into(),
        ..v1::ReadOpen::default()
    };
    let mut follower = cluster[2].api().await.read(open).await.unwrap();
    while !matches!(follower.next().await.unwrap(), Some(Event::CaughtUp(_))) {}

    cluster.cut(1, 2);
    cluster.cut(2, 1);
    let busy = async {
        loop {
            let _ = all.publish("s", vec![Message::new(&subjects[0], "x")], None).await;
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    let away = async { while !matches!(follower.next().await.unwrap().unwrap(), Event::GoAway(_)) {} };
    tokio::select! {
        _ = busy => {}
        away = tokio::time::timeout(Duration::from_secs(60), away) => away.expect("the reader receives GoAway"),
    }
    cluster.reconnect();
}

/// A read on a partitioned leader waits, just like a read on any other node.
#[tokio::test(flavor = "multi_thread")]
async fn read_on_isolated_leader_waits_for_a_new_leader() {
    let mut cluster = Cluster::networked(3, Options::plain()).await;
    let all = client(cluster[0].client_addr());
    create(&all, 3).await;
    put(&all, "1").await;
    cluster.wait().healthy().await;
    let leader = cluster.wait().leader("s").await;
    let (api, other) = (cluster[leader].api().await, cluster[(leader + 1) % 3].api().await);
    cluster.isolate(leader, Flow::Held);
    let read = tokio::spawn(async move { api.get("s", 0, 1).await });
    until("another node leads", async || {
        let stream = other.stream("s").await;
        let now = stream.ok().and_then(|stream| stream.shards[0].leader_node);
        now.is_some_and(|node| node as usize - 1 != leader)
    })
    .await;
    cluster.reconnect();
    assert_eq!(read.await.unwrap().unwrap().sequence, 1);
}

/// A removed node redirects its readers immediately, so they do not wait for a timeout.
#[tokio::test(flavor = "multi_thread")]
async fn readers_leave_a_removed_node() {
    let cluster = Cluster::start(3, Options::plain()).await;
    let all = client(cluster[0].client_addr());
    create(&all, 1).await;
    put(&all, "1").await;
    let last = Client::new(ClientConfig::new([cluster[2].client_addr()])).unwrap();
    last.nodes(false).await.unwrap();
    let mut reader = last.reader("s").from(Start::Beginning).open().await.unwrap();
    assert_eq!(caught_up(&mut reader).await, 2);
    let id = client(cluster[2].client_addr()).server_info().await.unwrap().node_id;
    all.drain_node(&id.to_string()).await.unwrap();
    until("the node is empty", async || {
        let nodes = all.nodes(false).await.unwrap();
        nodes.iter().any(|node| node.node_id == id && node.replicas == 0)
    })
    .await;
    all.remove_node(&id.to_string(), false, false).await.unwrap();
    put(&all, "2").await;
    let read = async {
        loop {
            if let ReadEvent::Batch(batch) = reader.next_event().await.unwrap().unwrap() {
                return batch.iter().next().unwrap().0;
            }
        }
    };
    let read = tokio::time::timeout(Duration::from_secs(4), read).await;
    assert_eq!(read.expect("another node serves the reader"), 2);
}
