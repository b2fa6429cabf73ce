//! Rollups. A reader sees either a rollup message or the messages that it replaces, regardless of node failures.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use mainstem::client::proto::StreamSpec;
use mainstem::client::{Client, ClientConfig, Message, Rollup, Start};

use crate::harness::{Cluster, Node, Options, until};
use crate::streams::ttl::read_replica;

const ACCOUNTS: usize = 4;
/// Every Nth message of an account is a rollup.
const ROLLUP_EVERY: u64 = 7;

fn client_of(address: String) -> Client {
    Client::new(ClientConfig::new(vec![address])).unwrap()
}

/// Publishes the numbers 1 to `upto` for an account, with periodic rollups.
async fn count(client: Client, account: usize, upto: u64) {
    let publisher = client.publisher("accounts").open().await.unwrap();
    for n in 1..=upto {
        let message = Message::new(format!("accounts.{account}"), n.to_string());
        let message = match n % ROLLUP_EVERY {
            0 => message.with_rollup(Rollup::Subject),
            _ => message,
        };
        publisher.publish(&message).await.unwrap().await.unwrap();
    }
    publisher.close().await.unwrap();
}

/// Reads the whole stream and checks that an account's numbers skip only at a rollup.
async fn check(client: &Client) {
    let reader = client.reader("accounts").from(Start::Beginning).stop_at_tail();
    let mut reader = reader.open().await.unwrap();
    let mut last: BTreeMap<String, u64> = BTreeMap::new();
    loop {
        let message = match reader.next().await {
            Ok(Some(message)) => message,
            Ok(None) => break,
            // A concurrent rollup deleted the next messages.
            Err(error) if error.reason == "TRUNCATED" => continue,
            Err(error) => panic!("{error}"),
        };
        let n: u64 = std::str::from_utf8(&message.payload).unwrap().parse().unwrap();
        let before = last.insert(message.subject.clone(), n).unwrap_or(0);
        assert!(
            n.is_multiple_of(ROLLUP_EVERY) || n == before + 1,
            "{}: {n} after {before}",
            message.subject
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_see_a_rollup_or_its_parts_during_crashes() {
    let mut cluster = Cluster::networked(3, Options::plain()).await;
    let clients: Vec<Client> = cluster.addresses().into_iter().map(client_of).collect();
    let spec = StreamSpec {
        name: "accounts".into(),
        replicas: 3,
        shards: 2,
        allow_rollup: true,
        ..StreamSpec::default()
    };
    clients[0].create_stream(spec).await.unwrap();
    let upto = 40 * ROLLUP_EVERY + 3;
    let everyone = Client::new(ClientConfig::new(cluster.addresses())).unwrap();
    let writers: Vec<_> = (0..ACCOUNTS)
        .map(|account| tokio::spawn(count(everyone.clone(), account, upto)))
        .collect();
    let is_over = Arc::new(AtomicBool::new(false));
    let (reads, ends) = (everyone.clone(), is_over.clone());
    let reader = tokio::spawn(async move {
        let mut times = 0;
        while !ends.load(Ordering::Relaxed) {
            check(&reads).await;
            times += 1;
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
        times
    });
    tokio::time::sleep(std::time::Duration::from_millis(300)).await;
    let leader = cluster.wait().leader("accounts").await;
    cluster.kill(leader).await;
    cluster.nodes[leader].restart().await;
    for writer in writers {
        writer.await.unwrap();
    }
    is_over.store(true, Ordering::Relaxed);
    assert!(reader.await.unwrap() > 0);
    cluster.wait().healthy().await;
    let expected = read_replica(&cluster.addresses()[0], "accounts").await;
    assert_eq!(
        expected.len(),
        ACCOUNTS * 4,
        "each account has one rollup and three later messages"
    );
    for address in &cluster.addresses()[1..] {
        until("the replicas are identical", async || {
            read_replica(address, "accounts").await == expected
        })
        .await;
    }
    for account in 0..ACCOUNTS {
        let subject = format!("accounts.{account}");
        let by = mainstem::client::proto::get_request::By::LastBySubject(mainstem::client::proto::GetLastBySubject {
            subject,
        });
        let (last, _) = clients[0].get("accounts", by).await.unwrap();
        assert_eq!(last.payload, upto.to_string());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rollups_from_the_command_line() {
    let node = Node::start(Options::plain()).await;
    let says = |line: &str| node.cli_output(line);
    says("stream create s");
    let refused = says("pub s x --rollup subject");
    assert!(
        refused.contains("HEADER_NOT_ALLOWED") && refused.contains("--allow-rollup"),
        "{refused}"
    );
    says("stream edit s --allow-rollup");
    assert!(says("stream info s").contains("may replace earlier ones"));
    let denied = says("stream edit s --deny-purge --yes");
    assert!(
        denied.contains("BAD_SPEC") && denied.contains("--allow-rollup"),
        "{denied}"
    );
    let wrong = says("pub s x -H Mainstem-Rollup:sub");
    assert!(wrong.contains("BAD_MESSAGE") && wrong.contains("subject"), "{wrong}");
    assert!(says("pub s x --rollup all -H mainstem-rollup:all").contains("is set by both"));
    for n in 0..4 {
        says(&format!("pub s m{n} --subject s.{}", n % 2));
    }
    says("pub s sum --subject s.0 --rollup subject");
    let all = says("sub s");
    assert!(all.contains("m1") && all.contains("m3") && all.contains("sum"), "{all}");
    assert!(!all.contains("m0") && !all.contains("m2"), "{all}");
    says("pub s everything --rollup all");
    let all = says("sub s");
    assert!(all.contains("everything") && !all.contains("sum"), "{all}");
    says("stream edit s --allow-rollup=false --deny-purge --yes");
    assert!(says("pub s x --rollup all").contains("HEADER_NOT_ALLOWED"));

    says("stream create several --shards 2 --allow-rollup");
    let refused = says("pub several x --rollup all");
    assert!(
        refused.contains("BAD_MESSAGE") && refused.contains("2 shards"),
        "{refused}"
    );
    assert!(!says("pub several x --rollup subject").contains("BAD_MESSAGE"));
}

/// One batch may replace only a limited number of messages. The publisher splits a batch whose rollups exceed that
/// limit together.
#[tokio::test(flavor = "multi_thread")]
async fn publisher_splits_batches_with_large_rollups() {
    const MANY: usize = 5_000;
    let node = Node::start(Options::plain()).await;
    let client = client_of(node.client_addr());
    let spec = StreamSpec {
        name: "s".into(),
        allow_rollup: true,
        ..StreamSpec::default()
    };
    client.create_stream(spec).await.unwrap();
    let publisher = client.publisher("s").open().await.unwrap();
    for round in 0..2 {
        let mut acks = Vec::new();
        for n in 0..MANY {
            let message = Message::new(format!("s.{n}"), round.to_string());
            acks.push(publisher.publish(&message.with_rollup(Rollup::Subject)).await.unwrap());
        }
        for ack in acks {
            ack.await.unwrap();
        }
        let stream = client.get_stream("s").await.unwrap();
        assert_eq!(stream.shards[0].messages, MANY as u64);
    }
    let mut acks = Vec::new();
    for _ in 0..MANY {
        acks.push(publisher.publish(&Message::new("s.many", "x")).await.unwrap());
    }
    for ack in acks {
        ack.await.unwrap();
    }
    let sum = Message::new("s.many", "x").with_rollup(Rollup::Subject);
    let refused = publisher.publish(&sum).await.unwrap().await.unwrap_err();
    assert_eq!(refused.reason, "ROLLUP_TOO_LARGE");
    let all = Message::new("s.many", "x").with_rollup(Rollup::All);
    publisher.publish(&all).await.unwrap().await.unwrap();
    let stream = client.get_stream("s").await.unwrap();
    assert_eq!(stream.shards[0].messages, 1);
}
